//! The WAL stream of topics with `remote.wal.ack=replica`.
//!
//! Shards enqueue ranges of record batches, the packer combines them into objects, and one task per object uploads it.
//! Every range goes back to its shard exactly once, either as `Published` or as `Returned`. Followers receive returned
//! ranges by direct replication (R12), so this stream may have gaps.
//!
//! Fill objects for new replicas share the stream's sequence numbers and retention, but not its queue (R30). Relayed
//! slices have a queue of their own, and are appended to the next object (R34).
//!
//! While the bucket's circuit breaker is open, only single probe uploads are sent, and ranges that have waited for
//! `remote.wal.fallback.after.ms` are returned.

use std::cell::{Ref, RefCell};
use std::collections::BTreeMap;
use std::rc::Rc;
use std::time::Duration;

use bytes::Bytes;
use sakia_config::WalConfig;
use sakia_io::{LogRateLimiter, OneshotSender, TaskPriority, now, spawn};
use sakia_remote::FrozenObject;
use sakia_remote::cost::adaptive::LoadSample;
use sakia_remote::key::{KeySpace, StreamId};
use sakia_remote::wal::frozen::ObjectIdentity;
use sakia_remote::wal::gc::GcPlanner;
use sakia_remote::wal::pack::{EnqueueResult, FrozenPlan, Packer, PackerConfig, ReadyRange};
use sakia_replica::cluster::messages::ControlMessage;
use sakia_replica::partition::messages::FailedUpload;
use sakia_replication::{Admission, IndexedSlice};
use sakia_store::upload::PutError;
use tracing::{debug, error, warn};

use super::adaptive::AdaptiveReplication;
use super::bucket::Bucket;
use super::context::CombinerContext;
use super::object_writer::{ObjectWriter, freeze};
use super::slots::StreamKind;
use crate::messages::{RemoteWalMessage, UploadBatch, WalMetadataRecord, WalObjectEvent};
use crate::metadata_topic::ordering::ReorderBuffer;
use crate::relay::{PackedSlices, RelayQueue, RelayUpload};

/// The lower bound of the poll interval while uploads are blocked.
const BLOCKED_POLL_INTERVAL_MIN: Duration = Duration::from_millis(5);

/// Queues and uploads the ranges of topics whose writes are acknowledged by replicas.
pub(crate) struct PlainStream {
    context: Rc<CombinerContext>,
    writer: Rc<ObjectWriter>,
    packer: RefCell<Packer>,
    relayed: RefCell<RelayQueue>,
    adaptive: AdaptiveReplication,
    /// `None` until a bucket is selected, and after the stream was fenced.
    open: RefCell<Option<OpenStream>>,
    expiry_log: LogRateLimiter,
}

/// The state of the stream under one registration.
struct OpenStream {
    id: StreamId,
    /// The bucket does not change while the registration lasts (R13).
    bucket: Rc<Bucket>,
    next_sequence: u64,
    gc_planner: GcPlanner,
    metadata_order: ReorderBuffer,
}

impl PlainStream {
    pub(super) fn new(context: Rc<CombinerContext>, writer: Rc<ObjectWriter>, config: PackerConfig) -> Rc<Self> {
        Rc::new(Self {
            adaptive: AdaptiveReplication::new(context.clone()),
            relayed: RefCell::new(RelayQueue::new(config.queue_bytes_max)),
            context,
            writer,
            packer: RefCell::new(Packer::new(config)),
            open: RefCell::new(None),
            expiry_log: LogRateLimiter::default(),
        })
    }

    pub(super) fn open(&self, bucket: Rc<Bucket>, space: KeySpace, id: StreamId) {
        let gc_planner = GcPlanner::new(space, id, self.context.config.wal.retention);
        let metadata_order = ReorderBuffer::default();
        *self.open.borrow_mut() = Some(OpenStream { id, bucket, next_sequence: 0, gc_planner, metadata_order });
    }

    /// Stops uploading until the stream is opened again. Queued ranges stay queued until they expire.
    pub(super) fn close(&self) {
        *self.open.borrow_mut() = None;
    }

    /// Closes the stream because another writer uses the keys of the current registration, and asks the control thread
    /// to register the broker again (R13). Downloads are not affected.
    pub fn fence(&self) {
        self.close();
        let Some(registration) = self.context.registration() else { return };
        let control = self.context.control.clone();
        let message = ControlMessage::StreamFenced { broker_epoch: registration.broker_epoch() };
        spawn(TaskPriority::Foreground, async move {
            // Sending fails only while the process is exiting.
            let _ = control.send(message).await;
        })
        .detach();
    }

    pub fn packer(&self) -> Ref<'_, Packer> {
        self.packer.borrow()
    }

    /// Calls `f` with the stream's bucket and garbage collection planner. Returns `None` if the stream is closed.
    pub fn with_gc_planner<T>(&self, f: impl FnOnce(&Rc<Bucket>, &mut GcPlanner) -> T) -> Option<T> {
        self.open.borrow_mut().as_mut().map(|open| f(&open.bucket, &mut open.gc_planner))
    }

    /// Queues ranges for upload. Ranges that do not fit in the queue are returned immediately.
    pub(super) fn enqueue(&self, UploadBatch { ranges, at, .. }: UploadBatch) {
        let mut rejected = Vec::new();
        for range in ranges {
            if let EnqueueResult::Full(range) = self.packer.borrow_mut().offer(range, at) {
                rejected.push(range);
            }
        }
        self.return_ranges(rejected);
    }

    /// Queues a relayed slice for the next object. If the bucket is unavailable, the slice's reply is dropped, which
    /// makes its session send the request to the leader directly.
    pub(super) fn enqueue_relayed(&self, upload: RelayUpload) {
        let Some(bucket) = self.open.borrow().as_ref().map(|open| open.bucket.clone()) else { return };
        let mut packer = self.packer.borrow_mut();
        let upload = if !bucket.is_breaker_open() {
            upload
        } else if packer.oldest_at().is_none() {
            // Only an upload closes the circuit breaker, and this broker may have no records of its own for one.
            upload.into_probe()
        } else {
            return;
        };
        let mut relayed = self.relayed.borrow_mut();
        relayed.push(upload, packer.on_relayed_slice(now().as_duration()));
        packer.set_relay_backlog(relayed.backlog());
    }

    /// Drops the relayed slices that were enqueued at or before `cutoff`, so that their senders forward them directly.
    fn expire_relayed(&self, cutoff: Duration) {
        let mut relayed = self.relayed.borrow_mut();
        relayed.expire(cutoff);
        self.packer.borrow_mut().set_relay_backlog(relayed.backlog());
    }

    pub(super) fn reconfigure(&self, wal: &WalConfig) {
        self.adaptive.reconfigure(wal);
    }

    /// Considers uploading the adaptive topics that `sample` describes, provided that the stream is open.
    pub(super) fn on_direct_load(&self, sample: LoadSample) {
        let wal = self.context.wal_config.borrow();
        let put_interval = self.writer.rate_limiter.borrow().window(wal.upload_interval).min(wal.max_upload_delay());
        if self.open.borrow().is_some() {
            self.adaptive.on_sample(sample, put_interval);
        }
    }

    /// Returns the ranges that have waited for `remote.wal.fallback.after.ms` to their shards (R12).
    pub(super) fn expire(&self, at: Duration) {
        let Some(cutoff) = at.checked_sub(self.context.config.wal.fallback_after) else { return };
        self.expire_relayed(cutoff);
        let expired = self.packer.borrow_mut().take_expired(cutoff);
        if !expired.is_empty() {
            let is_explained = self.context.buckets.iter().any(|bucket| bucket.handle.is_unusable());
            if !is_explained && let Some(ranges) = self.expiry_log.record(expired.len(), at) {
                warn!(ranges, "records timed out in the WAL upload queue; falling back to direct replication");
            }
            self.return_ranges(expired);
        }
    }

    /// Returns all queued ranges to their shards.
    pub(super) fn return_queued(&self) {
        self.expire_relayed(Duration::MAX);
        let queued = self.packer.borrow_mut().take_expired(Duration::MAX);
        self.return_ranges(queued);
    }

    /// Returns the time until the stream needs to be polled again, or `None` if nothing is queued.
    pub(super) fn poll_timeout(&self, at: Duration) -> Option<Duration> {
        let packer = self.packer.borrow();
        let wal = self.context.wal_config.borrow();
        let due = packer.due(at)?;
        let is_unavailable = self.open.borrow().as_ref().is_none_or(|open| open.bucket.is_breaker_open());
        if !is_unavailable && self.writer.slots.available() > 0 {
            return Some(due);
        }
        // Uploads are blocked. Poll once per upload interval, and when the oldest range expires.
        let expiry = packer.oldest_at().map(|oldest| (oldest + wal.fallback_after).saturating_sub(at));
        Some(expiry.unwrap_or(due).min(wal.upload_interval.max(BLOCKED_POLL_INTERVAL_MIN)))
    }

    /// Starts to upload the next object if one is due, and returns whether it did. A PUT slot must be free.
    pub(super) fn maybe_start_upload(self: &Rc<Self>) -> bool {
        let Some((plan, relayed)) = self.next_plan() else { return false };
        self.writer.slots.acquire(StreamKind::Plain);
        // The identity is assigned here, because another upload may fence the stream before the new task runs.
        let (bucket, space, identity) = self.next_identity();
        spawn(TaskPriority::Foreground, self.clone().upload(bucket, space, identity, plan, relayed)).detach();
        true
    }

    fn next_plan(&self) -> Option<(FrozenPlan, PackedSlices)> {
        let at = now().as_duration();
        let bucket = self.open.borrow().as_ref()?.bucket.clone();
        let mut packer = self.packer.borrow_mut();
        self.writer.pace(&mut packer, &bucket);
        if packer.due(at)? > Duration::ZERO {
            return None;
        }
        if let Admission::Rejected { .. } = bucket.admit(at) {
            return None;
        }
        let mut plan = packer.freeze(at, self.writer.startable_uploads())?;
        let mut queue = self.relayed.borrow_mut();
        let relayed = queue.pack_into(&mut plan);
        packer.set_relay_backlog(queue.backlog());
        self.writer.record_attempt(at);
        self.adaptive.on_object(&plan, relayed.load());
        Some((plan, relayed))
    }

    /// Allocates the next sequence number. The stream must be open.
    fn next_identity(&self) -> (Rc<Bucket>, KeySpace, ObjectIdentity) {
        let space = self.context.space().expect("a stream is opened only after the broker has registered");
        let mut open = self.open.borrow_mut();
        let open = open.as_mut().expect("an object is planned only while the stream is open");
        let sequence = open.next_sequence;
        open.next_sequence += 1;
        open.gc_planner.record_upload(sequence, monotonic_ms());
        (open.bucket.clone(), space, self.writer.new_identity(&open.bucket, open.id, sequence))
    }

    /// Uploads one object and reports the outcome to the shards.
    async fn upload(
        self: Rc<Self>,
        bucket: Rc<Bucket>,
        space: KeySpace,
        identity: ObjectIdentity,
        plan: FrozenPlan,
        relayed: PackedSlices,
    ) {
        let oldest_at = plan.oldest_at;
        let object = freeze(&space, identity, plan).await;
        let result = self.writer.put(StreamKind::Plain, &bucket, &object, oldest_at).await;
        self.start_retention(&object);
        match result {
            Ok(()) => {
                relayed.publish(object.reference());
                self.writer.publish(&object).await;
            }
            Err(_) => self.return_object(&object).await,
        }
        self.finish_upload(&object, result);
    }

    /// Starts to upload a fill object. Responds with `None` at once if the stream is closed or its bucket unavailable.
    pub(super) fn start_fill_upload(
        self: &Rc<Self>,
        ranges: Vec<ReadyRange>,
        reply: OneshotSender<Option<IndexedSlice>>,
    ) {
        let at = now().as_duration();
        if self.open.borrow().as_ref().is_none_or(|open| matches!(open.bucket.admit(at), Admission::Rejected { .. })) {
            let _ = reply.send(None);
            return;
        }
        let stream = self.clone();
        let (bucket, space, identity) = self.next_identity();
        spawn(TaskPriority::Foreground, async move {
            let object = freeze(&space, identity, FrozenPlan::fill(ranges, at)).await;
            let result = stream.writer.put_fill(&bucket, &object).await;
            stream.start_retention(&object);
            let slice = result.is_ok().then(|| IndexedSlice::new(object.reference(), &object.slices()[0].header));
            let _ = reply.send(slice);
            stream.finish_upload(&object, result);
        })
        .detach();
    }

    /// Reports the outcome of an upload in the WAL metadata topic and the log.
    fn finish_upload(&self, object: &FrozenObject, result: Result<(), PutError>) {
        match result {
            Ok(()) => self.send_metadata_records(object, Some(object.head().clone())),
            Err(PutError::RetriesExhausted { attempts, last: error }) => {
                debug!(object = %object.key(), attempts, %error, "failed to upload WAL object");
                self.send_metadata_records(object, None);
            }
            Err(error @ PutError::Fenced { .. }) => {
                error!(%error, "WAL stream was fenced; using direct replication until the broker has registered again");
                // Another upload may have fenced the stream already, or the broker may have registered again.
                if self.open.borrow().as_ref().is_some_and(|open| open.id == object.reference().stream()) {
                    self.fence();
                }
            }
        }
    }

    /// Measures the object's age from the end of its PUT. This also applies to a failed PUT, which may still create the
    /// object.
    fn start_retention(&self, object: &FrozenObject) {
        if let Some(open) = self.open.borrow_mut().as_mut()
            && open.id == object.reference().stream()
        {
            open.gc_planner.record_upload(object.reference().sequence, monotonic_ms());
        }
    }

    /// Marks the object as finished, and sends the WAL metadata records that are next in sequence order (R24). `head`
    /// is `None` if the upload failed.
    fn send_metadata_records(&self, object: &FrozenObject, head: Option<Bytes>) {
        let reference = object.reference();
        let ready = match self.open.borrow_mut().as_mut() {
            Some(open) if open.id == reference.stream() => open.metadata_order.finish(reference.sequence, head),
            _ => return,
        };
        let created = |(sequence, head)| WalMetadataRecord {
            bucket: reference.bucket,
            stream_epoch: reference.stream_epoch,
            sequence,
            event: WalObjectEvent::Created(head),
        };
        self.context.send_metadata_records(ready.into_iter().map(created).collect());
    }

    /// Returns the ranges of an object that could not be uploaded to their shards.
    async fn return_object(&self, object: &FrozenObject) {
        let mut by_shard: BTreeMap<usize, Vec<FailedUpload>> = BTreeMap::new();
        for slice in object.slices() {
            by_shard.entry(slice.shard).or_default().push(FailedUpload {
                key: slice.header.key,
                generation: slice.generation,
                base: slice.header.base,
                next: slice.header.next,
            });
        }
        for (shard, ranges) in by_shard {
            let _ = self.context.shards[shard].send(RemoteWalMessage::Returned(ranges)).await;
        }
    }

    /// Returns ranges to their shards. It spawns one task per shard, because the dispatch loop must not wait for a full
    /// mailbox.
    fn return_ranges(&self, ranges: Vec<ReadyRange>) {
        let mut by_shard: BTreeMap<usize, Vec<FailedUpload>> = BTreeMap::new();
        for ReadyRange { shard, key, generation, base, next, .. } in ranges {
            by_shard.entry(shard).or_default().push(FailedUpload { key, generation, base, next });
        }
        for (shard, ranges) in by_shard {
            let shard = self.context.shards[shard].clone();
            spawn(TaskPriority::Foreground, async move {
                let _ = shard.send(RemoteWalMessage::Returned(ranges)).await;
            })
            .detach();
        }
    }
}

/// Returns the monotonic time in milliseconds. The age of this broker's own objects is measured with it, so that a
/// change of the wall clock cannot expire them early.
pub(crate) fn monotonic_ms() -> i64 {
    i64::try_from(now().as_duration().as_millis()).expect("the uptime in milliseconds fits in an i64")
}
