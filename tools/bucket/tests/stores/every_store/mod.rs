//! Runs the conformance suite against the simulated store, S3 and S3 Express on the embedded bucket, a fake GCS and the
//! file store.
//!
//! `tools/system-tests/test_object_stores.py` runs it against an Azure emulator, SeaweedFS and MinIO.

mod google;

use std::future::Future;
use std::path::PathBuf;
use std::time::Duration;

use sakia_bucket::{BucketConfig, start};
use sakia_io::sim::World;
use sakia_remote::profile::StoreProfile;
use sakia_remote::url::{FileUrl, StorageUrl};
use sakia_store::cloud::CloudConfig;
use sakia_store::conformance::{Check, ConformanceSuite};
use sakia_store::file::FileStoreConfig;
use sakia_store::s3::{S3Config, S3Credentials};
use sakia_store::{ObjectStore, SimulatedBucket, cloud, file, s3};

/// A temporary directory that is removed on drop.
struct TempDir(PathBuf);

impl TempDir {
    fn new(name: &str) -> Self {
        let path = std::env::temp_dir().join(format!("sakia-every-store-{}-{name}", std::process::id()));
        let _ = std::fs::remove_dir_all(&path);
        std::fs::create_dir_all(&path).expect("a writable directory");
        Self(path)
    }
}

impl Drop for TempDir {
    fn drop(&mut self) {
        let _ = std::fs::remove_dir_all(&self.0);
    }
}

fn wait<T>(future: impl Future<Output = T>) -> T {
    tokio::runtime::Builder::new_current_thread().enable_all().build().expect("runtime should start").block_on(future)
}

async fn conform(one: &dyn ObjectStore, two: &dyn ObjectStore) {
    let suite = ConformanceSuite { one, two, prefix: "conformance/" };
    for check in Check::ALL {
        assert_eq!(suite.run(check).await, Ok(()), "{check:?}");
    }
    assert_eq!(suite.clean_up().await, Ok(()));
}

#[test]
fn the_simulated_store_conforms_under_several_seeds() {
    for seed in 0..4 {
        let world = World::new(seed);
        let bucket = SimulatedBucket::new(seed);
        let one = bucket.client("one");
        let two = bucket.client("two");
        let suite = async move { conform(&one, &two).await };
        world.block_on(&world.machine("one"), Duration::from_secs(600), suite).expect("suite finishes in time");
    }
}

#[test]
fn s3_over_the_embedded_bucket_conforms() {
    embedded_bucket_conforms("sakia-wal");
}

#[test]
fn s3_express_over_the_embedded_bucket_conforms() {
    embedded_bucket_conforms("sakia--use1-az1--x-s3");
}

fn embedded_bucket_conforms(name: &str) {
    let dir = TempDir::new(name);
    let mut config = BucketConfig::new(dir.0.clone());
    config.buckets = vec![name.to_owned()];
    config.listen = ([127, 0, 0, 1], 0).into();
    config.profile = StoreProfile::ideal(Duration::from_millis(1), Duration::from_millis(1));
    let bucket = start(config).expect("a free port and a writable directory");
    let url = format!("s3://{name}/p?endpoint=http://{}&region=us-east-1", bucket.address());
    let open = || {
        let StorageUrl::S3(url) = StorageUrl::parse(&url).expect("valid") else { panic!("{url}") };
        let credentials = S3Credentials {
            access_key: "sakia".to_owned(),
            secret_key: "sakia-secret".to_owned(),
            session_token: None,
        };
        s3::open(&S3Config::new(url, credentials)).expect("threads should start")
    };
    wait(conform(&open(), &open()));
}

#[test]
fn google_cloud_storage_conforms() {
    let service = google::start();
    let url = StorageUrl::parse(&format!("gs://{}/p?endpoint=http://{service}", google::BUCKET));
    let Ok(StorageUrl::Gs(url)) = url else { panic!("{url:?}") };
    let open = || cloud::open_gs(&url, &CloudConfig::new(Vec::new())).expect("threads should start");
    wait(conform(&open(), &open()));
}

#[test]
fn file_store_conforms() {
    let dir = TempDir::new("file");
    let config = FileStoreConfig::new(FileUrl { dir: dir.0.clone() });
    let open = || file::open(&config).expect("threads should start");
    wait(conform(&open(), &open()));
}
