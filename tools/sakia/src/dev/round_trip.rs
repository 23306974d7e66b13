//! Measures the bucket's PUT and GET latency for a typical object, using the same client as the brokers.

use std::time::Duration;

use bytes::Bytes;
use sakia_cli::error::CliError;
use sakia_cli::store;
use sakia_io::now;
use sakia_remote::key::ObjectKey;
use sakia_remote::request::{CreateOnly, Put, StoreError};
use sakia_remote::url::StorageUrl;
use sakia_store::ObjectStore;
use sakia_store::s3::{self, S3Config, S3Credentials};
use usize_cast::FromUsize;

use super::layout::{ACCESS_KEY, Layout};
use super::secure;

/// The size of the probe object, which matches a WAL object under medium load.
pub(super) const OBJECT_BYTES: usize = 400_000;
/// The number of probes. The first one opens the connection and is not counted.
const ROUNDS: usize = 6;

#[derive(Clone, Copy, Debug)]
pub(super) struct RoundTrip {
    pub(super) put: Duration,
    pub(super) get: Duration,
}

/// Writes, reads and deletes an object several times, and returns the median latencies.
pub(super) fn measure(layout: &Layout) -> Result<RoundTrip, CliError> {
    let secret_key = secure::bucket_key(layout)?.expose().to_owned();
    let credentials = S3Credentials { access_key: ACCESS_KEY.to_owned(), secret_key, session_token: None };
    let StorageUrl::S3(url) = StorageUrl::parse(&layout.storage_url()).map_err(CliError::failed)? else {
        unreachable!("the development bucket has an S3 URL");
    };
    let bucket = s3::open(&S3Config { threads: 1, ..S3Config::new(url, credentials) }).map_err(CliError::failed)?;
    let rounds = store::block_on_shard(move || async move {
        let mut rounds = Vec::new();
        for _ in 0..ROUNDS {
            // Like the store that it imitates, the bucket fails an occasional request.
            let times = match round(&bucket).await {
                Ok(times) => times,
                Err(_) => round(&bucket).await?,
            };
            rounds.push(times);
        }
        Ok::<_, StoreError>(rounds)
    })?;
    let rounds = rounds.map_err(|error| CliError::failed(format!("the bucket is not responding: {error}")))?;
    let median = |one: fn(&RoundTrip) -> Duration| {
        let mut times: Vec<Duration> = rounds.iter().skip(1).map(one).collect();
        times.sort_unstable();
        times[times.len() / 2]
    };
    Ok(RoundTrip { put: median(|round| round.put), get: median(|round| round.get) })
}

async fn round(store: &dyn ObjectStore) -> Result<RoundTrip, StoreError> {
    let key = ObjectKey::new("dev/round-trip");
    let parts = vec![Bytes::from(vec![b'x'; OBJECT_BYTES])];
    let started = now();
    store.put(Put { key: key.clone(), parts, create_only: CreateOnly::No }).await?;
    let written = now();
    store.get(&key, 0..u64::from_usize(OBJECT_BYTES)).await?;
    let read = now();
    store.delete(vec![key]).await?;
    Ok(RoundTrip { put: written - started, get: read - written })
}
