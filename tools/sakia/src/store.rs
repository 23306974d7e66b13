//! The buckets of a process: from `remote.wal.storage.url` and the environment to stores.

use std::future::Future;
use std::rc::Rc;
use std::sync::atomic::{AtomicUsize, Ordering};
use std::sync::{Arc, mpsc};
use std::thread;
use std::time::Duration;

use sakia_config::Settings;
use sakia_engine::cluster::store_capabilities::Confirming;
use sakia_io::{ShardSpec, Spawner, Threads, random_u64};
use sakia_metadata::store_capability::Confirms;
use sakia_remote::ObjectStore;
use sakia_remote::key::ObjectKey;
use sakia_remote::store::open::Opened;
use sakia_remote::store::probe::{Lack, Probed, probe};
use sakia_remote::store::s3::{S3Credentials, S3Settings};
use sakia_remote::store::{Purpose, ThreadedStore, open, s3};
use sakia_remote::url::S3Url;
use tracing::{info, warn};

use crate::failure::Failure;
use crate::properties::variables;

/// Pause before a bucket that did not answer is probed again.
const PROBE_AGAIN: Duration = Duration::from_secs(30);

/// How long one request of a tool may take: it may run far from the store.
const TOOL_ATTEMPT_TIMEOUT: Duration = Duration::from_secs(20);

/// Opens one bucket for a tool.
pub(crate) fn open(url: &str) -> Result<Opened, Failure> {
    open::open(url, 1, TOOL_ATTEMPT_TIMEOUT, variables()).map_err(Failure::refused)
}

/// Opens the slow store of a broker.
pub(crate) fn open_tier(Settings { tier, wal, .. }: &Settings) -> Result<Opened, Failure> {
    open::open(&tier.url, wal.store_threads, tier.request_timeout, variables()).map_err(Failure::refused)
}

/// Opens each bucket that `remote.wal.storage.url` names, by their numbers.
pub(crate) fn open_all(urls: &str, threads: usize) -> Result<Vec<Opened>, Failure> {
    open::open_all(urls, threads, &variables()).map_err(Failure::refused)
}

/// Opens a bucket of S3 with these keys.
pub(crate) fn open_s3(url: S3Url, threads: usize, credentials: S3Credentials) -> Result<ThreadedStore, Failure> {
    let settings = S3Settings { threads, ..S3Settings::new(url, credentials) };
    s3::open(&settings).map_err(Failure::failed)
}

/// Asks each bucket in the background whether it does what the log needs, and tells what it does not; one that does not answer is asked
/// again later. If all of them create atomically they may confirm what they are said to.
pub(crate) fn probe_in_background(buckets: &[Opened], confirming: (Confirming, Confirms)) -> std::io::Result<()> {
    let unconfirmed = Arc::new(AtomicUsize::new(buckets.len()));
    for (number, bucket) in buckets.iter().enumerate() {
        let (store, prefix) = (bucket.store.counting(Purpose::Probe), bucket.prefix.clone());
        let (unconfirmed, (confirming, confirms)) = (unconfirmed.clone(), confirming.clone());
        thread::Builder::new().name(format!("probe-{number}")).spawn(move || {
            if probe_one(number, &store, &prefix) && unconfirmed.fetch_sub(1, Ordering::AcqRel) == 1 {
                confirming.found(confirms);
            }
        })?;
    }
    Ok(())
}

/// Waits until a bucket has answered. Whether it creates atomically, and gives back what was written.
fn probe_one(bucket: usize, store: &ThreadedStore, prefix: &str) -> bool {
    let root = if prefix.is_empty() { "probe".to_owned() } else { format!("{prefix}/probe") };
    let mut told = String::new();
    loop {
        let (store, root) = (store.clone(), root.clone());
        let probed = on_a_shard(move || async move {
            let key = ObjectKey::new(&format!("{root}/{:016x}", random_u64()));
            probe(&store, &key).await
        });
        match probed {
            Ok(Ok(Probed { trips, lacks })) => {
                info!(bucket, "the bucket answers: PUT {:?}, GET {:?} for a small object", trips.put, trips.get);
                lacks.iter().for_each(|lack| warn!(bucket, "{lack}"));
                return lacks.iter().all(|lack| matches!(lack, Lack::Delete { .. }));
            }
            Ok(Err(error)) if told == error.to_string() => {}
            Ok(Err(error)) => {
                warn!(bucket, "the bucket could not be probed, followers take record bytes until it answers: {error}");
                told = error.to_string();
            }
            Err(Failure::Refused(why) | Failure::Failed(why)) => {
                warn!(bucket, "the bucket could not be probed: {why}");
                return false;
            }
        }
        thread::sleep(PROBE_AGAIN);
    }
}

/// Runs a future on a shard of its own and gives its result.
pub(crate) fn on_a_shard<T, F>(make: impl FnOnce() -> F + Send + 'static) -> Result<T, Failure>
where
    T: Send + 'static,
    F: Future<Output = T> + 'static,
{
    let (told, result) = mpsc::channel();
    let spec = ShardSpec { name: "tool".to_owned(), cpu: None };
    let main = Box::new(move || {
        let future = make();
        let ended: std::pin::Pin<Box<dyn Future<Output = ()>>> = Box::pin(async move {
            told.send(future.await).expect("the caller waits");
        });
        ended
    });
    Threads.start(spec, main).map_err(Failure::failed)?.join();
    result.recv().map_err(|_| Failure::failed("the shard ended without a result"))
}

/// Buckets as the shard that uses them holds them.
pub(crate) fn shared(buckets: Vec<Opened>) -> Vec<Rc<dyn ObjectStore>> {
    let mut stores: Vec<Rc<dyn ObjectStore>> = Vec::new();
    for bucket in buckets {
        stores.push(Rc::new(bucket.store));
    }
    stores
}
