//! Keeps the sequenced stream in the best bucket that works, if the cluster has a bucket per zone (R31).
//!
//! The best bucket is that of the next zone, and the broker's own is the last resort. A stream cannot change buckets,
//! so the broker replaces it: it commits a new stream epoch, abandons the uploads in flight, and starts again at object
//! 0. The leaders learn of this from the metadata, and upload what they have not acknowledged again.
//!
//! The task sends no requests to find out which buckets work. It reads the results of their checkers.

use std::rc::Rc;
use std::time::Duration;

use sakia_io::{Backoff, now, sleep};
use sakia_protocol::api::error::ErrorCode;
use sakia_protocol::ids::BrokerEpoch;
use sakia_remote::key::StreamId;
use sakia_remote::url::zones;
use sakia_store::label::LabelError;
use tracing::{info, warn};

use super::stream::{SequencedStream, StreamLocation};
use crate::combiner::bucket::Bucket;
use crate::combiner::bucket_selection::check_label;
use crate::combiner::context::{CombinerContext, Registration};
use crate::gc::WalGc;

/// How long the current bucket must have failed, and another one must have worked, before the stream moves. The
/// controller waits longer before it moves leaderships.
const FAILOVER_DELAY: Duration = Duration::from_secs(1);

/// How long a better bucket must have worked before the stream returns to it. The delay doubles with every failover,
/// because a bucket that comes and goes would use up `max.wal.epochs.per.partition`.
const FAILBACK_DELAY: Duration = Duration::from_secs(10);
const FAILBACK_DELAY_MAX: Duration = Duration::from_mins(10);

/// The interval at which the task reads the results of the checkers, and repeats a request to the controller.
const POLL_INTERVAL: Duration = Duration::from_millis(200);

/// The interval at which a starting broker checks whether the ownership of a bucket has been verified.
const OWNERSHIP_POLL_INTERVAL: Duration = Duration::from_millis(10);

/// The delay after none of the candidates was writable.
const RETRY_DELAY: Duration = Duration::from_secs(1);

/// Whether a bucket works, and since when that has been so.
#[derive(Clone, Copy)]
struct BucketHealth {
    is_usable: bool,
    since: Duration,
}

/// Returns the buckets to which the stream should move, best first. Buckets are given by their position in `health`,
/// which is in order of preference.
fn candidates(health: &[BucketHealth], current: usize, failback_delay: Duration, at: Duration) -> Vec<usize> {
    let has_failed = !health[current].is_usable && at - health[current].since >= FAILOVER_DELAY;
    let (end, delay) = if has_failed { (health.len(), FAILOVER_DELAY) } else { (current, failback_delay) };
    (0..end).filter(|position| health[*position].is_usable && at - health[*position].since >= delay).collect()
}

/// Opens and replaces the sequenced streams of one registration.
pub(crate) struct BucketFailover {
    context: Rc<CombinerContext>,
    stream: Rc<SequencedStream>,
    gc: Rc<WalGc>,
    registration: Registration,
    /// All buckets, in order of preference.
    buckets: Vec<Rc<Bucket>>,
}

impl BucketFailover {
    pub fn new(
        context: Rc<CombinerContext>,
        stream: Rc<SequencedStream>,
        gc: Rc<WalGc>,
        registration: Registration,
    ) -> Self {
        let urls = zones::split(&context.config.wal.url).expect("the config has been validated");
        let order = zones::sequenced_write_order(&urls, context.config.rack.as_deref());
        let buckets = order.into_iter().map(|index| context.buckets[usize::from(index)].clone()).collect();
        Self { context, stream, gc, registration, buckets }
    }

    /// Runs until the task is dropped, which must happen before the next registration opens its stream.
    pub async fn run(self) {
        let all: Vec<usize> = (0..self.buckets.len()).collect();
        let mut current = loop {
            if let Some(position) = self.first_writable(&all).await {
                break position;
            }
        };
        let mut id = self.registration.stream;
        self.open(current, id);

        let mut health = vec![BucketHealth { is_usable: false, since: now().as_duration() }; self.buckets.len()];
        let mut failback_backoff = Backoff::new(FAILBACK_DELAY, FAILBACK_DELAY_MAX);
        let mut failback_delay = FAILBACK_DELAY;
        loop {
            sleep(POLL_INTERVAL).await;
            let at = now().as_duration();
            for (health, bucket) in health.iter_mut().zip(&self.buckets) {
                let is_usable = bucket.handle.is_owned() && !bucket.handle.is_unusable();
                if health.is_usable != is_usable {
                    *health = BucketHealth { is_usable, since: at };
                }
            }
            let candidates = candidates(&health, current, failback_delay, at);
            if candidates.is_empty() {
                continue;
            }
            let Some(next) = self.first_writable(&candidates).await else { continue };
            if !health[current].is_usable {
                let url = self.buckets[current].handle.url();
                warn!(url, "moving the sequenced WAL stream to another bucket until this one works again");
                failback_delay = failback_backoff.next_delay();
            }
            id = self.replace_stream(id).await;
            current = next;
            self.open(current, id);
        }
    }

    /// Returns the first of `positions` whose bucket is writable, or `None` after [`RETRY_DELAY`]. Waits for the first
    /// check of a bucket, so that a starting broker does not pass over one that is merely slower.
    async fn first_writable(&self, positions: &[usize]) -> Option<usize> {
        for &position in positions {
            let bucket = &self.buckets[position];
            while !bucket.handle.is_owned() && !bucket.handle.is_unusable() {
                sleep(OWNERSHIP_POLL_INTERVAL).await;
            }
            if bucket.handle.is_unusable() {
                continue;
            }
            match check_label(bucket, &self.registration.space).await {
                Ok(()) => return Some(position),
                Err(LabelError::Store(error)) => bucket.handle.report_failure(&error),
                // The selection for the plain stream logs wrong labels.
                Err(LabelError::IndexMismatch { .. } | LabelError::Unlabeled { .. }) => {}
            }
        }
        sleep(RETRY_DELAY).await;
        None
    }

    /// Commits a new stream on the controller, closes the `current` one, and returns the new one.
    ///
    /// It never gives up, because a request without a response may have replaced the stream. The current stream keeps
    /// acknowledging records meanwhile, if its bucket works.
    async fn replace_stream(&self, current: StreamId) -> StreamId {
        self.stream.retire();
        let latest_index = || BrokerEpoch::new(self.context.metadata_index().get());
        while latest_index() <= current.stream_epoch {
            sleep(POLL_INTERVAL).await;
        }
        let next = StreamId { stream_epoch: latest_index(), ..current };
        while self.context.set_stream_floor(next, 0).await != Some(ErrorCode::None) {
            sleep(POLL_INTERVAL).await;
        }
        self.stream.close();
        self.context.metrics.bucket_switches.increment();
        self.gc.on_membership_change();
        next
    }

    fn open(&self, position: usize, id: StreamId) {
        let bucket = self.buckets[position].clone();
        let location = StreamLocation::for_maintenance(bucket, self.registration.space.clone(), id);
        info!(url = location.bucket.handle.url(), prefix = location.prefix(), "opened sequenced WAL stream");
        self.stream.open(location, self.registration.incarnation);
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    /// Takes for each bucket whether it is usable, and for how many milliseconds that has been so.
    fn candidates_of(buckets: [(bool, u64); 3], current: usize) -> Vec<usize> {
        let at = Duration::from_hours(1);
        let health = buckets.map(|(is_usable, ms)| BucketHealth { is_usable, since: at - Duration::from_millis(ms) });
        candidates(&health, current, FAILBACK_DELAY, at)
    }

    #[test]
    fn stream_leaves_a_bucket_that_stays_down_for_one_that_stays_up() {
        assert_eq!(candidates_of([(false, 1000), (true, 5000), (true, 1000)], 0), [1, 2]);
        assert_eq!(candidates_of([(true, 1000), (false, 1000), (false, 5000)], 1), [0]);
        assert!(candidates_of([(false, 999), (true, 5000), (true, 5000)], 0).is_empty());
        assert!(candidates_of([(false, 5000), (true, 999), (false, 5000)], 0).is_empty());
    }

    #[test]
    fn stream_in_a_working_bucket_moves_only_to_a_better_one_after_the_failback_delay() {
        assert_eq!(candidates_of([(true, 10_000), (true, 60_000), (true, 60_000)], 1), [0]);
        assert!(candidates_of([(true, 9999), (true, 60_000), (true, 60_000)], 1).is_empty());
    }
}
