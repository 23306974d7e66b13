//! Runs the object store conformance suite against a real bucket, to check that it behaves as brokers require.
//!
//! ```text
//! cargo run --release -p sakia-bucket --example conform 's3://bucket/prefix?endpoint=http://host:port'
//! ```
//!
//! S3 credentials come from `AWS_ACCESS_KEY_ID` and `AWS_SECRET_ACCESS_KEY`. The URL may also be `gs://bucket/prefix`,
//! `az://account/container/prefix` or `file:///dir`. The suite writes under a unique sub-prefix and deletes its objects
//! when it passes. It stops at the first failed check.

#[path = "../tests/stores/every_store/suite.rs"]
mod suite;

use std::time::{Duration, SystemTime};

use sakia_remote::url::StorageUrl;
use sakia_store::cloud::CloudConfig;
use sakia_store::file::FileStoreConfig;
use sakia_store::s3::{S3Config, S3Credentials};
use sakia_store::{ObjectStore, ThreadedStore, cloud, file, s3};

use suite::Clients;

/// The timeout of one request. It is generous, because the suite checks correctness and not speed.
const REQUEST_TIMEOUT: Duration = Duration::from_secs(60);

fn main() -> Result<(), String> {
    let text = std::env::args().nth(1).ok_or("missing bucket URL: expected s3://…, gs://…, az://… or file://…")?;
    let url = StorageUrl::parse(&text).map_err(|error| error.to_string())?;
    let started = SystemTime::now().duration_since(SystemTime::UNIX_EPOCH).map_err(|error| error.to_string())?;
    let own = format!("conformance-{}-{}/", started.as_millis(), std::process::id());
    let prefix = if url.prefix().is_empty() { own } else { format!("{}/{own}", url.prefix()) };
    let (one, two) = (open(&url)?, open(&url)?);
    let runtime =
        tokio::runtime::Builder::new_current_thread().enable_all().build().map_err(|error| error.to_string())?;
    runtime.block_on(Clients { one: &one, two: &two, prefix: &prefix }.conform());
    let counts = one.metrics().counts();
    println!("{url} passed the conformance suite; requests sent by the first client: {counts:?}");
    Ok(())
}

fn open(url: &StorageUrl) -> Result<ThreadedStore, String> {
    let cloud_config =
        || CloudConfig { attempt_timeout: REQUEST_TIMEOUT, ..CloudConfig::new(std::env::vars().collect()) };
    let opened = match url {
        StorageUrl::Gs(url) => cloud::open_gs(url, &cloud_config()),
        StorageUrl::Az(url) => cloud::open_az(url, &cloud_config()),
        StorageUrl::File(url) => file::open(&FileStoreConfig::new(url.clone())),
        StorageUrl::S3(url) => {
            let keys = S3Credentials::from_environment(|name| std::env::var(name).ok());
            let keys = keys.ok_or("AWS_ACCESS_KEY_ID and AWS_SECRET_ACCESS_KEY must be set")?;
            s3::open(&S3Config { attempt_timeout: REQUEST_TIMEOUT, ..S3Config::new(url.clone(), keys) })
        }
    };
    opened.map_err(|error| error.to_string())
}
