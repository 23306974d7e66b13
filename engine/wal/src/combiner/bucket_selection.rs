//! Selects the bucket of a broker's plain stream after the broker has registered (R13).
//!
//! The broker prefers the bucket in its own zone, and accepts any other once that bucket has been unwritable for
//! [`LOCAL_BUCKET_TIMEOUT`]. It never selects a bucket that is not known to belong to the cluster. Followers use direct
//! replication until a bucket is selected. The selection holds until the next registration.

use std::rc::Rc;
use std::time::Duration;

use sakia_io::{Backoff, LogRateLimiter, now, sleep, with_jitter};
use sakia_remote::key::KeySpace;
use sakia_store::label::{LabelError, create_or_verify};
use tracing::error;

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

/// The interval at which the selection looks whether the ownership of a bucket has been verified.
const OWNERSHIP_POLL_INTERVAL: Duration = Duration::from_millis(10);

/// Retries until a bucket is writable. Returns `None` if the broker registers again in the meantime.
pub(super) async fn select_bucket(
    context: &CombinerContext,
    registration: &Registration,
    failure_log: &LogRateLimiter,
) -> Option<Rc<Bucket>> {
    let started_at = now();
    let is_current = || context.registration().is_some_and(|current| current.stream == registration.stream);
    let mut backoff = Backoff::new(RETRY_BACKOFF, RETRY_BACKOFF_MAX);
    while is_current() {
        let candidates = if now() - started_at < LOCAL_BUCKET_TIMEOUT { 1 } else { context.buckets.len() };
        let mut has_tried = false;
        let is_usable = |bucket: &&Rc<Bucket>| bucket.handle.is_owned() && !bucket.handle.is_unusable();
        for bucket in in_write_order(context).take(candidates).filter(is_usable) {
            match check_label(bucket, &registration.space).await {
                Ok(()) => return is_current().then(|| bucket.clone()),
                Err(LabelError::Store(error)) => bucket.handle.report_failure(&error),
                Err(error) if failure_log.record(1, now().as_duration()).is_some() => {
                    error!(url = bucket.handle.url(), "{error}");
                }
                Err(_) => {}
            }
            has_tried = true;
        }
        sleep(if has_tried { with_jitter(backoff.next_delay()) } else { OWNERSHIP_POLL_INTERVAL }).await;
    }
    None
}

/// Logs an error for each of the other buckets whose label shows that brokers list the buckets in different orders.
pub(super) async fn check_other_buckets(context: &CombinerContext, space: &KeySpace, selected: &Bucket) {
    for bucket in in_write_order(context).filter(|bucket| bucket.index != selected.index && bucket.handle.is_owned()) {
        if let Err(error @ LabelError::IndexMismatch { .. }) = check_label(bucket, space).await {
            error!(url = bucket.handle.url(), "{error}");
        }
    }
}

fn in_write_order(context: &CombinerContext) -> impl Iterator<Item = &Rc<Bucket>> {
    context.config.wal.write_order.iter().map(|index| &context.buckets[usize::from(*index)])
}

/// Creates or verifies the label, which also shows that the bucket is writable.
pub(crate) async fn check_label(bucket: &Bucket, space: &KeySpace) -> Result<(), LabelError> {
    create_or_verify(&*bucket.probe_store, space, bucket.index).await
}
