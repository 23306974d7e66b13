//! Selects the bucket that a broker writes to after it has registered (R13).
//!
//! The broker prefers the bucket in its own zone, and accepts any other once that bucket has been unwritable for
//! [`LOCAL_BUCKET_TIMEOUT`]. Followers use direct replication until a bucket is selected. The selection holds until the
//! next registration.

use std::rc::Rc;
use std::time::Duration;

use sakia_io::{Backoff, LogRateLimiter, now, sleep, timeout};
use sakia_remote::StoreError;
use sakia_remote::key::KeySpace;
use sakia_store::label::{LabelError, create_or_verify};
use tracing::{error, warn};

use super::bucket::Bucket;
use super::context::{CombinerContext, Registration};

/// How long a newly registered broker tries only the bucket in its own zone. Afterwards it selects the first bucket
/// that is writable.
pub const LOCAL_BUCKET_TIMEOUT: Duration = Duration::from_secs(5);

/// The initial delay before the buckets are tried again when none was writable.
const RETRY_BACKOFF: Duration = Duration::from_millis(100);

/// The longest such delay. It keeps starting brokers from prolonging an overload, and bounds the time that they need to
/// notice a recovered bucket.
const RETRY_BACKOFF_MAX: Duration = Duration::from_secs(2);

/// The timeout for creating or verifying the label of a bucket.
const LABEL_TIMEOUT: Duration = Duration::from_secs(2);

/// Retries until a bucket is writable. Returns `None` if the broker registers again in the meantime.
pub(super) async fn select_bucket(
    context: &CombinerContext,
    registration: &Registration,
    failure_log: &LogRateLimiter,
) -> Option<Rc<Bucket>> {
    let started_at = now();
    let mut backoff = Backoff::new(RETRY_BACKOFF, RETRY_BACKOFF_MAX);
    loop {
        let candidates = if now() - started_at < LOCAL_BUCKET_TIMEOUT { 1 } else { context.buckets.len() };
        for bucket in in_write_order(context).take(candidates) {
            let result = check_label(bucket, &registration.space).await;
            if context.registration().is_none_or(|current| current.stream != registration.stream) {
                return None;
            }
            let Err(error) = result else { return Some(bucket.clone()) };
            if failure_log.record(1, now().as_duration()).is_some() {
                warn!(bucket = bucket.index, %error, "WAL bucket is not writable yet; retrying");
            }
        }
        sleep(backoff.next_jittered_delay()).await;
    }
}

/// Logs an error for each of the other buckets whose label shows that brokers list the buckets in different orders.
pub(super) async fn check_other_buckets(context: &CombinerContext, space: &KeySpace, selected: &Bucket) {
    for bucket in in_write_order(context).filter(|bucket| bucket.index != selected.index) {
        if let Err(error @ LabelError::IndexMismatch { .. }) = check_label(bucket, space).await {
            error!("{error}");
        }
    }
}

fn in_write_order(context: &CombinerContext) -> impl Iterator<Item = &Rc<Bucket>> {
    context.config.wal.write_order.iter().map(|index| &context.buckets[usize::from(*index)])
}

async fn check_label(bucket: &Bucket, space: &KeySpace) -> Result<(), LabelError> {
    let timed_out = |_| Err(LabelError::Store(StoreError::timeout(LABEL_TIMEOUT)));
    timeout(LABEL_TIMEOUT, create_or_verify(&*bucket.probe_store, space, bucket.index)).await.unwrap_or_else(timed_out)
}
