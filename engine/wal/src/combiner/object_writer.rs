//! The upload steps that both WAL streams share: compression, the PUT with retries, and publication to the shards.
//!
//! An object other than a fill object holds one PUT slot from the moment its upload starts until its last attempt has
//! finished. Every attempt, including retries and hedged requests, counts against the PUT rate limit.

use std::cell::RefCell;
use std::collections::BTreeMap;
use std::rc::Rc;
use std::time::Duration;

use sakia_io::sync::notify::Notify;
use sakia_io::{LogRateLimiter, blocking, now, random_bytes, timeout, wall_clock_ms};
use sakia_remote::cost::rate_limit::{LimitStatus, PutRateLimiter};
use sakia_remote::key::{KeySpace, StreamId};
use sakia_remote::wal::compress;
use sakia_remote::wal::frozen::ObjectIdentity;
use sakia_remote::wal::object::ObjectId;
use sakia_remote::wal::pack::{FrozenPlan, Packer};
use sakia_remote::{FrozenObject, StoreError};
use sakia_replica::partition::messages::PublishedSlice;
use sakia_replication::IndexedSlice;
use sakia_replication::limits::FILL_TIMEOUT_FACTOR;
use sakia_store::hedge::HedgePolicy;
use sakia_store::upload::{PutError, ResendReason, put_with_retry};
use tracing::warn;
use usize_cast::IntoUsize;

use super::bucket::Bucket;
use super::context::CombinerContext;
use super::slots::{PutSlots, StreamKind};
use crate::messages::RemoteWalMessage;

/// Uploads WAL objects within the broker's limits on concurrent PUTs and on the PUT rate.
pub(crate) struct ObjectWriter {
    context: Rc<CombinerContext>,
    pub slots: PutSlots,
    pub rate_limiter: RefCell<PutRateLimiter>,
    /// Wakes the combiner when another upload may be able to start.
    pub notify: Notify,
    rate_limit_log: LogRateLimiter,
}

impl ObjectWriter {
    pub(super) fn new(context: Rc<CombinerContext>) -> Rc<Self> {
        Rc::new(Self {
            slots: PutSlots::new(context.config.wal.base_puts_in_flight, context.config.wal.max_puts_in_flight),
            rate_limiter: RefCell::new(PutRateLimiter::new(context.config.wal.put_limit)),
            notify: Notify::default(),
            rate_limit_log: LogRateLimiter::default(),
            context,
        })
    }

    /// Applies the current config, the speed of `bucket` and the PUT rate limit to a stream's packer.
    pub fn pace(&self, packer: &mut Packer, bucket: &Bucket) {
        let wal = self.context.wal_config.borrow();
        packer.set_batching(wal.upload_interval, bucket.pace(&wal));
        packer.delay_until(self.rate_limiter.borrow().next_at());
    }

    /// Returns the number of uploads that could start now.
    pub fn startable_uploads(&self) -> usize {
        let available = self.slots.available();
        if self.rate_limiter.borrow().is_unlimited() { available } else { available.min(1) }
    }

    /// Counts a PUT attempt against the rate limit. Objects that are full or cannot wait any longer may exceed it.
    pub fn record_attempt(&self, at: Duration) {
        if self.rate_limiter.borrow_mut().record_put(at) == LimitStatus::Exceeded {
            self.context.metrics.cost.puts_over_limit.increment();
            if let Some(puts) = self.rate_limit_log.record(1, at) {
                warn!(
                    puts,
                    "WAL PUT rate exceeds remote.wal.put.rate.max or the monthly budget, because objects are full or \
                     would wait longer than a quarter of remote.wal.fallback.after.ms"
                );
            }
        }
    }

    /// Counts a retry or a hedged request.
    pub fn record_resend(&self, bucket: &Bucket, reason: ResendReason) {
        self.record_attempt(now().as_duration());
        match reason {
            ResendReason::Hedged => self.context.metrics.hedged_requests.with(&["put"]).increment(),
            ResendReason::Throttled => bucket.pacing.borrow_mut().on_throttled(now().as_duration()),
            ResendReason::Retried => {}
        }
    }

    pub fn new_identity(&self, bucket: &Bucket, stream: StreamId, sequence: u64) -> ObjectIdentity {
        ObjectIdentity {
            object_id: ObjectId::from_bytes(random_bytes()),
            bucket: bucket.index,
            stream,
            sequence,
            created_at_ms: wall_clock_ms(),
            metadata_index: self.context.metadata_index(),
        }
    }

    /// Uploads an object, then releases the PUT slot that the caller acquired and updates the circuit breaker.
    ///
    /// `oldest_at` is the time at which the object's oldest range was enqueued.
    ///
    /// # Errors
    /// - [`PutError::RetriesExhausted`] if no attempt succeeded within `remote.wal.fallback.after.ms`. The object may
    ///   still be created later.
    /// - [`PutError::Fenced`] if a seal or another writer's object occupies the key.
    pub async fn put(
        &self,
        kind: StreamKind,
        bucket: &Bucket,
        object: &FrozenObject,
        oldest_at: Duration,
    ) -> Result<(), PutError> {
        let retry_for = self.context.config.wal.fallback_after;
        let sent_at = now();
        let on_resend = |reason| self.record_resend(bucket, reason);
        let result = put_with_retry(&*bucket.upload_store, object, retry_for, &bucket.put_hedge, on_resend).await;
        let finished_at = now();
        self.release_slot(kind);
        self.record_outcome(bucket, object, result.map(drop))?;

        let record_bytes: usize = object.slices().iter().map(|slice| slice.header.raw_length.into_usize()).sum();
        let bytes = record_bytes.max(object.reference().object_length.into_usize());
        let interval = self.context.wal_config.borrow().upload_interval;
        bucket.pacing.borrow_mut().on_uploaded(bytes, finished_at - sent_at, interval);

        let metrics = &self.context.metrics;
        metrics.put_micros.record_time(finished_at - sent_at);
        let to_ms = |duration: Duration| usize::try_from(duration.as_millis()).unwrap_or(usize::MAX);
        let request_timeout = self.context.config.wal.request_timeout;
        // A longer upload was retried, which the bucket's health reports.
        if finished_at - sent_at < request_timeout {
            metrics.timeout_limit.record(to_ms(finished_at - sent_at), to_ms(request_timeout));
        }
        metrics.publish_micros.record_time(finished_at.as_duration().saturating_sub(oldest_at));
        Ok(())
    }

    /// Like [`Self::put`], for a fill object. It takes no PUT slot, so that it never delays new records, and it has more
    /// time. It is not hedged, because no producer waits for it. The shards bound the number of these uploads.
    pub async fn put_fill(&self, bucket: &Bucket, object: &FrozenObject) -> Result<(), PutError> {
        let deadline = self.context.config.wal.fallback_after * FILL_TIMEOUT_FACTOR;
        let on_resend = |reason| self.record_resend(bucket, reason);
        self.record_attempt(now().as_duration());
        let no_hedging = RefCell::new(HedgePolicy::new(0));
        let put = put_with_retry(&*bucket.fill_store, object, deadline, &no_hedging, on_resend);
        let timed_out = |_| Err(PutError::RetriesExhausted { attempts: 1, last: StoreError::timeout(deadline) });
        self.record_outcome(bucket, object, timeout(deadline, put).await.unwrap_or_else(timed_out).map(drop))
    }

    /// Updates the circuit breaker and the counters, and returns `result`.
    fn record_outcome(
        &self,
        bucket: &Bucket,
        object: &FrozenObject,
        result: Result<(), PutError>,
    ) -> Result<(), PutError> {
        match &result {
            Ok(()) | Err(PutError::Fenced { .. }) => bucket.record_success(),
            Err(PutError::RetriesExhausted { last, .. }) => bucket.record_failure(last),
        }
        result?;
        let metrics = &self.context.metrics;
        metrics.objects.increment();
        metrics.object_bytes.add(u64::from(object.reference().object_length));
        metrics.object_sizes.record(u64::from(object.reference().object_length));
        let first = object.slices().first().map(|slice| slice.header.key);
        if object.slices().iter().any(|slice| Some(slice.header.key) != first) {
            metrics.multi_partition_objects.increment();
        }
        Ok(())
    }

    /// Releases a PUT slot and wakes the combiner, which may start the next upload.
    pub fn release_slot(&self, kind: StreamKind) {
        self.slots.release(kind);
        self.notify.notify();
    }

    /// Sends the slices of an uploaded object to the shards that own their partitions.
    pub async fn publish(&self, object: &FrozenObject) {
        let mut by_shard: BTreeMap<usize, Vec<PublishedSlice>> = BTreeMap::new();
        for slice in object.slices() {
            by_shard.entry(slice.shard).or_default().push(PublishedSlice {
                key: slice.header.key,
                generation: slice.generation,
                slice: IndexedSlice::new(object.reference(), &slice.header),
            });
        }
        for (shard, slices) in by_shard {
            let _ = self.context.shards[shard].send(RemoteWalMessage::Published(slices)).await;
        }
    }
}

/// Builds the final bytes of an object. Slices that are configured for compression are compressed on a blocking thread.
pub(crate) async fn freeze(space: &KeySpace, identity: ObjectIdentity, mut plan: FrozenPlan) -> FrozenObject {
    if compress::needs_compression(&plan) {
        plan = blocking(move || {
            compress::compress_plan(&mut plan);
            plan
        })
        .await;
    }
    FrozenObject::new(space, identity, plan)
}
