//! Opens the object stores of a process from their URLs and the environment, and probes their capabilities.

use std::sync::Arc;
use std::sync::atomic::{AtomicUsize, Ordering};
use std::thread;
use std::time::Duration;

pub use sakia_bench::executor::block_on_shard;
use sakia_config::BrokerConfig;
use sakia_io::random_u64;
use sakia_metadata::store_capability::ObjectAckSupport;
use sakia_remote::cost::Purpose;
use sakia_remote::key::ObjectKey;
use sakia_remote::url::zones;
use sakia_replica::cluster::object_ack::store_capabilities::StoreCapabilities;
use sakia_store::open::{OpenError, OpenedStore};
use sakia_store::probe::{MissingCapability, ProbeReport, probe};
use sakia_store::{ThreadedStore, open};
use tracing::{debug, info, warn};

use crate::error::CliError;
use crate::properties::variables;

/// The delay before an unreachable bucket is probed again.
const PROBE_RETRY_DELAY: Duration = Duration::from_secs(5);

/// The request timeout of admin commands, which may run far from the object store.
pub(crate) const TOOL_ATTEMPT_TIMEOUT: Duration = Duration::from_secs(20);

/// Opens one bucket for an admin command.
pub(crate) fn open(url: &str) -> Result<OpenedStore, CliError> {
    open::open(url, "store".to_owned(), 1, TOOL_ATTEMPT_TIMEOUT, variables()).map_err(open_error("invalid store URL"))
}

/// Returns a conversion to an error that begins with the place where the URL was given.
fn open_error(origin: &'static str) -> impl Fn(OpenError) -> CliError {
    move |error| match error {
        OpenError::Url(error) => CliError::invalid(format!("{origin}: {}", error.reason())),
        OpenError::Store(error) => CliError::invalid(format!("{origin}: {error}")),
        OpenError::PrefixMismatch | OpenError::EncryptionVariable(_) => CliError::invalid(error),
    }
}

/// Opens a broker's tiered storage.
///
/// # Errors
/// Fails if `remote.log.storage.url` is invalid, or if the store cannot be set up from it and the environment.
pub fn open_tier(config: &BrokerConfig) -> Result<OpenedStore, CliError> {
    let tier = &config.tiered_storage;
    open::open(&tier.url, "store-tier".to_owned(), config.wal.store_threads, tier.request_timeout, variables())
        .map_err(open_error("remote.log.storage.url"))
}

/// Opens the buckets in `remote.wal.storage.url`, in the order of their indexes.
///
/// # Errors
/// Fails if a URL is invalid, the key prefixes differ, or a store cannot be set up from its URL and the environment.
pub fn open_all(config: &BrokerConfig) -> Result<Vec<OpenedStore>, CliError> {
    let wal = &config.wal;
    open::open_all(&wal.url, wal.store_threads, wal.request_timeout, &variables())
        .map_err(open_error("remote.wal.storage.url"))
}

/// Opens the buckets in `remote.wal.storage.url` for an admin command, in the order of their indexes.
pub(crate) fn open_all_for_tool(urls: &str) -> Result<Vec<OpenedStore>, CliError> {
    zones::split(urls).map_err(CliError::invalid)?.into_iter().map(|bucket| open(bucket.url)).collect()
}

/// Probes each bucket in the background and logs missing capabilities. An unreachable bucket is probed again later. The
/// broker advertises the given acknowledgement capability once all buckets are known to support conditional writes.
///
/// # Errors
/// Returns the OS error if a probe thread cannot be started. The probes that have started keep running.
pub fn probe_in_background(
    buckets: &[OpenedStore],
    capabilities: &StoreCapabilities,
    ack_capability: ObjectAckSupport,
) -> std::io::Result<()> {
    let unverified = Arc::new(AtomicUsize::new(buckets.len()));
    for (number, bucket) in buckets.iter().enumerate() {
        let store = bucket.store.with_purpose(Purpose::Probe);
        let prefix = bucket.prefix.clone();
        let url = bucket.url.clone();
        let unverified = unverified.clone();
        let capabilities = capabilities.clone();
        thread::Builder::new().name(format!("probe-{number}")).spawn(move || {
            if !probe_one(&url, &store, &prefix) {
                capabilities.set(ObjectAckSupport::Unsupported);
            } else if unverified.fetch_sub(1, Ordering::AcqRel) == 1 {
                capabilities.set(ack_capability);
            }
        })?;
    }
    Ok(())
}

/// Probes a bucket until it responds. Returns whether it supports conditional writes and reads back what was written.
fn probe_one(url: &str, store: &ThreadedStore, prefix: &str) -> bool {
    let root = if prefix.is_empty() { "probe".to_owned() } else { format!("{prefix}/probe") };
    loop {
        let store = store.clone();
        let root = root.clone();
        let probed = block_on_shard(move || async move {
            let key = ObjectKey::new(&format!("{root}/{:016x}", random_u64()));
            probe(&store, &key).await
        });
        match probed {
            Ok(Ok(ProbeReport { latency, missing })) => {
                info!(url, "bucket is reachable: PUT {:?}, GET {:?} for a small object", latency.put, latency.get);
                missing.iter().for_each(|missing| warn!(url, "{missing}"));
                return missing.iter().all(|missing| matches!(missing, MissingCapability::Delete { .. }));
            }
            // The broker's own check of the bucket logs the cause.
            Ok(Err(error)) => debug!(url, %error, "failed to probe the bucket"),
            Err(reason) => {
                warn!(url, "failed to probe the bucket: {reason}");
                return false;
            }
        }
        thread::sleep(PROBE_RETRY_DELAY);
    }
}
