//! The sequenced WAL stream, whose objects acknowledge the writes of topics with `remote.wal.ack=object` (R18).
//!
//! A leader first begins a WAL epoch in the stream and then enqueues ranges of record batches. One task per object
//! uploads it. Objects are published to the shards in order, and the shards then acknowledge the records.
//!
//! These topics cannot share the plain stream. That stream has gaps where uploads failed and its objects are deleted by
//! age, whereas a shared object would have to be kept as long as its longest-lived slice.
//!
//! # Invariants
//! - An object is published only after all objects before it.
//! - An upload is retried until it succeeds or the stream is closed. It delays all later objects, of which there are
//!   fewer than the most PUT slots that a broker can have, but it releases its slot during each backoff.
//! - Only ranges that belong to a WAL epoch of the open stream are accepted.
//! - No WAL epoch begins before the stream has a checkpoint. The first one is empty, and only shows that the stream
//!   exists (R16).

use std::cell::{Cell, Ref, RefCell};
use std::collections::{BTreeMap, BTreeSet, VecDeque};
use std::ops::Range;
use std::rc::Rc;
use std::time::Duration;

use bytes::Bytes;
use sakia_io::sync::notify::Notify;
use sakia_io::{Backoff, LogRateLimiter, OneshotSender, TaskPriority, now, sleep, spawn, with_jitter};
use sakia_protocol::ids::{TopicIdPartition, Uuid};
use sakia_remote::cost::SequencedWalUsage;
use sakia_remote::key::{KeySpace, SEQUENCED_BASE, StreamId};
use sakia_remote::request::{CreateOnly, Put};
use sakia_remote::wal::frozen::ObjectIdentity;
use sakia_remote::wal::object_ack::stream_checkpoint::{Checkpoint, LastSlice, LastSlices, LogStates, encode};
use sakia_remote::wal::pack::{EnqueueResult, FrozenPlan, Packer, PackerConfig};
use sakia_remote::{FrozenObject, ObjectKey, StoreError};
use sakia_replica::cluster::messages::WalStreamPosition;
use sakia_store::ObjectStore;
use sakia_store::upload::{PutError, ResendReason};
use tracing::{debug, error, warn};
use usize_cast::{FromUsize, IntoUsize};

use crate::combiner::bucket::Bucket;
use crate::combiner::context::CombinerContext;
use crate::combiner::object_writer::{ObjectWriter, freeze};
use crate::combiner::plain_stream::PlainStream;
use crate::combiner::slots::StreamKind;
use crate::messages::{CheckpointLogStates, UploadBatch, WalMetadataRecord, WalObjectEvent};

/// The maximum total size of the log states in one checkpoint. Partitions that do not fit are omitted, and a new leader
/// without a local log must then download all of the partition's records before it serves requests. A producer takes at
/// most 230 bytes in each partition. The limit thus holds at least 290,000 pairs of a producer and a partition.
pub(super) const CHECKPOINT_LOGS_BYTES: usize = 64 << 20;

/// A checkpoint is due early once this many objects, or this many bytes, have been published since the last one.
const CHECKPOINT_BACKLOG_OBJECTS: u64 = 128;
const CHECKPOINT_BACKLOG_BYTES: u64 = 32 << 20;

/// Those objects must also be this many times as large as the last checkpoint, which limits the cost of checkpoints.
const CHECKPOINT_BACKLOG_RATIO: u64 = 8;

/// The initial delay before an upload starts again after it has exhausted its retries.
const RETRY_BACKOFF: Duration = Duration::from_millis(100);

/// The longest such delay. It bounds how long `acks=all` producers keep waiting after the bucket has recovered.
const RETRY_BACKOFF_MAX: Duration = Duration::from_secs(2);

/// Identifies the sequenced stream of any broker, together with the bucket and key space that contain it.
#[derive(Clone)]
pub(crate) struct StreamLocation {
    pub bucket: Rc<Bucket>,
    /// The bucket's `recovery_store` or `gc_store`, which decides the purpose under which reads are counted.
    pub read_store: Rc<dyn ObjectStore>,
    pub space: KeySpace,
    pub id: StreamId,
}

impl StreamLocation {
    /// Locates a stream that is read to recover its records.
    pub fn for_recovery(bucket: Rc<Bucket>, space: KeySpace, id: StreamId) -> Self {
        Self { read_store: bucket.recovery_store.clone(), bucket, space, id }
    }

    /// Locates a stream that is read only for its checkpoints and garbage collection, such as a broker's open stream.
    pub fn for_maintenance(bucket: Rc<Bucket>, space: KeySpace, id: StreamId) -> Self {
        Self { read_store: bucket.gc_store.clone(), bucket, space, id }
    }

    /// Returns the key of an object. Objects are numbered from 0.
    pub fn object_key(&self, number: u64) -> ObjectKey {
        self.space.wal_object(self.id, SEQUENCED_BASE + number)
    }

    pub fn prefix(&self) -> String {
        self.space.sequenced_prefix(self.id)
    }

    /// Writes the encoded checkpoint that covers the objects below number `covers`.
    pub async fn put_checkpoint(&self, covers: u64, bytes: Bytes) -> Result<(), StoreError> {
        let put = Put { key: self.space.checkpoint(self.id, covers), parts: vec![bytes], create_only: CreateOnly::Yes };
        match self.bucket.gc_store.put(put).await {
            // An existing checkpoint comes from an attempt whose response was lost, and is equally valid.
            Err(StoreError::AlreadyExists) => Ok(()),
            result => result,
        }
    }
}

/// Queues, uploads and publishes the ranges of topics whose writes are acknowledged by the object store.
pub(crate) struct SequencedStream {
    context: Rc<CombinerContext>,
    writer: Rc<ObjectWriter>,
    /// The plain stream belongs to the same registration, so it is fenced together with this one.
    plain: Rc<PlainStream>,
    packer: RefCell<Packer>,
    /// `None` until a bucket is selected, and after the stream was fenced.
    open: RefCell<Option<OpenStream>>,
    /// Leaders that are waiting for the stream to open, with their generations. There is one per led partition.
    pending_epochs: RefCell<Vec<(TopicIdPartition, u64, OneshotSender<WalStreamPosition>)>>,
    /// Failed uploads that are waiting for a PUT slot. The upload window bounds their number.
    retry_queue: RefCell<VecDeque<Upload>>,
    /// Whether a task is publishing objects. Only one task may do so at a time, to preserve the order.
    is_publishing: Cell<bool>,
    /// Notified when a checkpoint is due early.
    checkpoint_backlog: Notify,
    omitted_states_log: LogRateLimiter,
    usage: Cell<SequencedWalUsage>,
    /// The total size of the published objects of the open stream that have not been deleted yet.
    stored_bytes: Cell<u64>,
}

/// The progress of a stream's first checkpoint. It is written on demand, because most brokers never begin a WAL epoch.
#[derive(Clone, Copy, PartialEq, Eq)]
enum FirstCheckpoint {
    NotNeeded,
    Writing,
    Durable,
}

/// The state of the stream in one stream epoch.
struct OpenStream {
    location: StreamLocation,
    incarnation: Uuid,
    /// Whether the broker is replacing the stream, so that new WAL epochs must wait for the next one (R31).
    is_retiring: bool,
    first_checkpoint: FirstCheckpoint,
    /// The number of the next object to be created.
    next: u64,
    /// All objects below this number have been uploaded and published.
    published: u64,
    /// All objects below this number are covered by the latest checkpoint.
    checkpointed: u64,
    /// The size of the published objects that the latest checkpoint does not cover.
    uncheckpointed_bytes: u64,
    /// The size of the latest checkpoint.
    checkpoint_bytes: u64,
    /// All objects below this number have been deleted.
    deleted: u64,
    /// Uploaded objects that cannot be published until an earlier upload has succeeded.
    unpublished: BTreeMap<u64, FrozenObject>,
    /// The partitions that have a WAL epoch in this stream. Only ranges with a higher generation than the stored one
    /// are accepted (R7).
    wal_epochs: BTreeMap<TopicIdPartition, u64>,
    /// The last published slice of each partition.
    last_slices: LastSlices,
    /// The latest log state of each partition. It outlasts the leadership, because the successor starts from it.
    log_states: LogStates,
}

impl OpenStream {
    /// Returns whether `object` has been created, and no upload of it has succeeded yet.
    fn is_awaiting(&self, object: &FrozenObject) -> bool {
        let number = object.reference().sequence - SEQUENCED_BASE;
        (self.published..self.next).contains(&number) && !self.unpublished.contains_key(&number)
    }

    fn has_checkpoint_backlog(&self) -> bool {
        let objects = self.published - self.checkpointed;
        (objects >= CHECKPOINT_BACKLOG_OBJECTS || self.uncheckpointed_bytes >= CHECKPOINT_BACKLOG_BYTES)
            && self.uncheckpointed_bytes >= CHECKPOINT_BACKLOG_RATIO * self.checkpoint_bytes
    }
}

/// An object that has not been uploaded successfully yet.
struct Upload {
    location: StreamLocation,
    object: FrozenObject,
    /// The time at which the object's oldest range was enqueued.
    oldest_at: Duration,
    backoff: Backoff,
}

pub(crate) struct PendingCheckpoint {
    pub location: StreamLocation,
    pub covers: u64,
    pub contents: Checkpoint,
    /// The number of objects that the previous checkpoint covers.
    pub previous: u64,
    /// The size of the objects that it does not cover, but this one does.
    covered_bytes: u64,
}

// The upload path.
impl SequencedStream {
    /// Creates a closed stream. Its queue has no limit of its own, because the shards reserve memory for every range.
    pub fn new(
        context: Rc<CombinerContext>,
        writer: Rc<ObjectWriter>,
        plain: Rc<PlainStream>,
        config: PackerConfig,
    ) -> Rc<Self> {
        Rc::new(Self {
            context,
            writer,
            plain,
            packer: RefCell::new(Packer::new(PackerConfig { queue_bytes_max: usize::MAX, ..config })),
            open: RefCell::default(),
            pending_epochs: RefCell::default(),
            retry_queue: RefCell::default(),
            is_publishing: Cell::default(),
            checkpoint_backlog: Notify::default(),
            omitted_states_log: LogRateLimiter::default(),
            usage: Cell::default(),
            stored_bytes: Cell::default(),
        })
    }

    /// Opens a new stream and responds to the leaders that are waiting for it. The previous one must have been closed.
    pub fn open(self: &Rc<Self>, location: StreamLocation, incarnation: Uuid) {
        location.bucket.handle.set_has_sequenced_stream(true);
        self.context.bucket_state.record_unsealed(now());
        *self.open.borrow_mut() = Some(OpenStream {
            location,
            incarnation,
            is_retiring: false,
            first_checkpoint: FirstCheckpoint::NotNeeded,
            next: 0,
            published: 0,
            checkpointed: 0,
            uncheckpointed_bytes: 0,
            checkpoint_bytes: 0,
            deleted: 0,
            unpublished: BTreeMap::new(),
            wal_epochs: BTreeMap::new(),
            last_slices: LastSlices::new(),
            log_states: LogStates::new(),
        });
        self.complete_pending_epochs();
    }

    /// Makes new WAL epochs wait for the next stream. Uploads continue until this one is closed.
    pub fn retire(&self) {
        if let Some(open) = self.open.borrow_mut().as_mut() {
            open.is_retiring = true;
        }
    }

    /// Closes the stream and releases the memory reserved for the ranges that will never be published.
    pub fn close(&self) {
        let open = self.open.take();
        self.stored_bytes.set(0);
        if let Some(open) = &open {
            open.location.bucket.handle.set_has_sequenced_stream(false);
        }
        for range in self.packer.borrow_mut().take_expired(Duration::MAX) {
            self.context.bucket_state.release(range.bytes.len());
        }
        let failed = self.retry_queue.take().into_iter().map(|upload| upload.object);
        for object in open.into_iter().flat_map(|open| open.unpublished.into_values()).chain(failed) {
            self.release_memory(&object);
        }
    }

    pub fn is_writing_to(&self, location: &StreamLocation) -> bool {
        let is_same = |open: &OpenStream| open.location.id == location.id && open.location.space == location.space;
        self.open.borrow().as_ref().is_some_and(is_same)
    }

    pub fn packer(&self) -> Ref<'_, Packer> {
        self.packer.borrow()
    }

    /// Begins a WAL epoch. The response is the position at or after which all of the epoch's objects will be written.
    /// It is delayed until the stream is open and has a checkpoint.
    pub fn begin_wal_epoch(
        self: &Rc<Self>,
        key: TopicIdPartition,
        generation: u64,
        reply: OneshotSender<WalStreamPosition>,
    ) {
        self.pending_epochs.borrow_mut().push((key, generation, reply));
        self.complete_pending_epochs();
    }

    fn complete_pending_epochs(self: &Rc<Self>) {
        let mut open = self.open.borrow_mut();
        let Some(open) = open.as_mut().filter(|open| !open.is_retiring) else { return };
        if open.first_checkpoint == FirstCheckpoint::NotNeeded && !self.pending_epochs.borrow().is_empty() {
            open.first_checkpoint = FirstCheckpoint::Writing;
            spawn(TaskPriority::Foreground, self.clone().write_first_checkpoint(open.location.clone())).detach();
        }
        if open.first_checkpoint != FirstCheckpoint::Durable {
            return;
        }
        for (key, generation, reply) in self.pending_epochs.take() {
            open.wal_epochs.insert(key, generation);
            // Ranges that an earlier leadership abandoned must not appear in the objects of this WAL epoch.
            for range in self.packer.borrow_mut().take_stale(key, generation) {
                self.context.bucket_state.release(range.bytes.len());
            }
            // The receiver is gone if the leadership has ended.
            let _ = reply.send(WalStreamPosition {
                bucket: open.location.bucket.index,
                stream_epoch: open.location.id.stream_epoch,
                incarnation: open.incarnation,
                first_object: open.next,
            });
        }
    }

    async fn write_first_checkpoint(self: Rc<Self>, location: StreamLocation) {
        let mut backoff = Backoff::new(RETRY_BACKOFF, RETRY_BACKOFF_MAX);
        loop {
            let result = location.put_checkpoint(0, encode(&Checkpoint::default())).await;
            if !self.is_writing_to(&location) {
                return;
            }
            match result {
                Ok(()) => break,
                Err(error) => location.bucket.handle.report_failure(&error),
            }
            sleep(with_jitter(backoff.next_delay())).await;
        }
        self.open.borrow_mut().as_mut().expect("the stream is open").first_checkpoint = FirstCheckpoint::Durable;
        self.complete_pending_epochs();
    }

    /// Queues the ranges that belong to a current WAL epoch. Other ranges come from a leadership or a stream that has
    /// ended, so no producer is waiting for them and they are dropped.
    pub fn enqueue(&self, UploadBatch { ranges, at, .. }: UploadBatch) {
        for range in ranges {
            let epoch_generation =
                self.open.borrow().as_ref().and_then(|open| open.wal_epochs.get(&range.key).copied());
            let is_current = epoch_generation.is_some_and(|generation| range.generation > generation);
            let bytes = range.bytes.len();
            let is_accepted =
                is_current && matches!(self.packer.borrow_mut().offer(range, at), EnqueueResult::Accepted);
            if !is_accepted {
                self.context.bucket_state.release(bytes);
            }
        }
    }

    /// Returns the time until the next object is due. Returns `None` if only an event can let an upload start: a
    /// released slot, a published object or a new range.
    pub fn poll_timeout(&self, at: Duration) -> Option<Duration> {
        let has_window = self.open.borrow().as_ref().is_some_and(|open| self.remaining_window(open) > 0);
        let due = self.packer.borrow().due(at)?;
        (has_window && self.writer.slots.available() > 0).then_some(due)
    }

    /// Starts an upload if there is one to start, and returns whether it did. A PUT slot must be free.
    ///
    /// Failed uploads go first, because all later objects are waiting for them.
    pub fn maybe_start_upload(self: &Rc<Self>) -> bool {
        let retry = self.retry_queue.borrow_mut().pop_front();
        if let Some(upload) = retry {
            self.writer.slots.acquire(StreamKind::Sequenced);
            self.writer.record_resend(&upload.location.bucket, ResendReason::Retried);
            spawn(TaskPriority::Foreground, self.clone().upload(upload)).detach();
            return true;
        }
        let Some((location, identity, plan)) = self.next_plan() else { return false };
        self.writer.slots.acquire(StreamKind::Sequenced);
        let stream = self.clone();
        spawn(TaskPriority::Foreground, async move {
            let oldest_at = plan.oldest_at;
            let object = freeze(&location.space, identity, plan).await;
            let backoff = Backoff::new(RETRY_BACKOFF, RETRY_BACKOFF_MAX);
            stream.upload(Upload { location, object, oldest_at, backoff }).await;
        })
        .detach();
        true
    }

    fn next_plan(&self) -> Option<(StreamLocation, ObjectIdentity, FrozenPlan)> {
        let at = now().as_duration();
        let mut open = self.open.borrow_mut();
        let open = open.as_mut()?;
        let mut packer = self.packer.borrow_mut();
        self.writer.pace(&mut packer, &open.location.bucket);
        let plan = packer.freeze(at, self.remaining_window(open).min(self.writer.startable_uploads()))?;
        assert!(self.remaining_window(open) > 0, "a writer must not run ahead of its upload window (R16)");
        assert!(
            plan.slices
                .iter()
                .all(|slice| open.wal_epochs.get(&slice.key).is_none_or(|begun| slice.generation > *begun)),
            "an object must not contain ranges from before the current WAL epoch (R7)"
        );
        self.writer.record_attempt(at);
        let identity = self.writer.new_identity(&open.location.bucket, open.location.id, SEQUENCED_BASE + open.next);
        open.next += 1;
        Some((open.location.clone(), identity, plan))
    }

    /// Returns how many more objects may be created before the oldest unpublished one is published.
    ///
    /// Sealing relies on this window: a writer is never further ahead than its number of PUT slots.
    fn remaining_window(&self, open: &OpenStream) -> usize {
        let unpublished = (open.next - open.published).into_usize();
        self.writer.slots.capacity().saturating_sub(unpublished)
    }

    /// Uploads one object. If its retries are exhausted, the upload backs off and then waits for a PUT slot again.
    async fn upload(self: Rc<Self>, mut upload: Upload) {
        if !self.is_writing_to(&upload.location) {
            self.writer.release_slot(StreamKind::Sequenced);
            return self.release_memory(&upload.object);
        }
        assert!(
            self.open.borrow().as_ref().is_some_and(|open| open.is_awaiting(&upload.object)),
            "an object must not be uploaded again after its upload has succeeded (R18)"
        );
        match self.writer.put(StreamKind::Sequenced, &upload.location.bucket, &upload.object, upload.oldest_at).await {
            Ok(()) => {
                // Only a heartbeat can show that this position was never sealed. Otherwise the stream is closed.
                while self.context.bucket_state.may_have_missed_seal(now()) && self.is_writing_to(&upload.location) {
                    sleep(RETRY_BACKOFF_MAX).await;
                }
                self.publish_in_order(&upload.location, upload.object).await;
            }
            Err(PutError::RetriesExhausted { attempts, last: error }) => {
                debug!(object = %upload.object.key(), attempts, %error, "failed to upload WAL object; retrying");
                sleep(with_jitter(upload.backoff.next_delay())).await;
                self.retry_queue.borrow_mut().push_back(upload);
                self.writer.notify.notify();
            }
            Err(error @ PutError::Fenced { .. }) => {
                self.fence(upload.location.id, &error);
                self.release_memory(&upload.object);
            }
        }
    }

    /// Closes both streams because a new leader has sealed this one, or another writer uses its keys. Nothing more is
    /// acknowledged under this registration (R16).
    fn fence(&self, id: StreamId, error: &PutError) {
        let is_open = self.open.borrow().as_ref().is_some_and(|open| open.location.id == id);
        if is_open {
            error!(%error, "sequenced WAL stream was fenced; registering the broker again");
            self.close();
            self.plain.fence();
        }
    }

    /// Records a successful upload, and publishes all objects that no longer wait for an earlier one.
    async fn publish_in_order(&self, location: &StreamLocation, object: FrozenObject) {
        let reference = object.reference();
        let is_open = self.is_writing_to(location);
        match self.open.borrow_mut().as_mut().filter(|_| is_open) {
            Some(open) => drop(open.unpublished.insert(reference.sequence - SEQUENCED_BASE, object)),
            // The stream was closed during the upload, so nothing in it is acknowledged any more.
            None => return self.release_memory(&object),
        }
        if self.is_publishing.replace(true) {
            return;
        }
        while let Some(object) = self.pop_publishable() {
            let reference = object.reference();
            self.record_stored(u64::from(reference.object_length));
            self.release_memory(&object);
            self.writer.notify.notify();
            self.writer.publish(&object).await;
            self.context.send_metadata_records(vec![WalMetadataRecord {
                bucket: reference.bucket,
                stream_epoch: reference.stream_epoch,
                sequence: reference.sequence,
                event: WalObjectEvent::Created(object.head().clone()),
            }]);
        }
        self.is_publishing.set(false);
    }

    fn pop_publishable(&self) -> Option<FrozenObject> {
        let mut open = self.open.borrow_mut();
        let open = open.as_mut()?;
        let object = open.unpublished.remove(&open.published)?;
        for slice in object.slices() {
            open.last_slices.insert(slice.header.key, LastSlice { object: open.published, end: slice.header.next });
        }
        assert!(open.published < open.next, "only objects of this stream may be published (R18)");
        open.published += 1;
        open.uncheckpointed_bytes += u64::from(object.reference().object_length);
        if open.has_checkpoint_backlog() {
            self.checkpoint_backlog.notify();
        }
        Some(object)
    }

    /// Releases the memory that the shards reserved for the object's ranges.
    fn release_memory(&self, object: &FrozenObject) {
        let bytes = object.slices().iter().map(|slice| slice.header.raw_length.into_usize()).sum();
        self.context.bucket_state.release(bytes);
    }
}

// Bookkeeping for checkpoints, garbage collection and cost metrics.
impl SequencedStream {
    /// Waits until so much has been published that the next checkpoint is due early.
    pub async fn wait_for_checkpoint_backlog(&self) {
        while !self.open.borrow().as_ref().is_some_and(OpenStream::has_checkpoint_backlog) {
            self.checkpoint_backlog.wait().await;
        }
    }

    /// Returns the next checkpoint without its log states, or `None` if the latest one covers all published objects.
    pub fn pending_checkpoint(&self) -> Option<PendingCheckpoint> {
        let open = self.open.borrow();
        let open = open.as_ref().filter(|open| open.published > open.checkpointed)?;
        Some(PendingCheckpoint {
            location: open.location.clone(),
            covers: open.published,
            contents: Checkpoint { last: open.last_slices.clone(), logs: LogStates::new() },
            previous: open.checkpointed,
            covered_bytes: open.uncheckpointed_bytes,
        })
    }

    /// Returns the open stream, if it has a checkpoint.
    pub fn checkpointed_location(&self) -> Option<StreamLocation> {
        let open = self.open.borrow();
        open.as_ref().filter(|open| open.first_checkpoint == FirstCheckpoint::Durable).map(|open| open.location.clone())
    }

    /// Applies the reports of all shards, and returns the log states for the next checkpoint.
    pub fn update_log_states(&self, reported: CheckpointLogStates) -> LogStates {
        let mut open = self.open.borrow_mut();
        let Some(open) = open.as_mut() else { return LogStates::new() };
        let omitted = merge_log_states(&mut open.log_states, reported, CHECKPOINT_LOGS_BYTES);
        report_omitted_states(omitted, &self.omitted_states_log);
        open.log_states.clone()
    }

    /// Records that a checkpoint of `length` bytes is durable.
    pub fn mark_checkpointed(&self, checkpoint: &PendingCheckpoint, length: usize) {
        if self.is_writing_to(&checkpoint.location)
            && let Some(open) = self.open.borrow_mut().as_mut()
        {
            assert!(checkpoint.previous == open.checkpointed, "checkpoints must be written one at a time (R21)");
            assert!(checkpoint.covers <= open.published, "a checkpoint must cover only published objects (R21)");
            open.checkpointed = checkpoint.covers;
            open.uncheckpointed_bytes = open.uncheckpointed_bytes.saturating_sub(checkpoint.covered_bytes);
            open.checkpoint_bytes = u64::from_usize(length);
        }
    }

    /// Returns the partitions that have begun a WAL epoch or published a slice in the stream.
    pub fn partitions(&self) -> Vec<TopicIdPartition> {
        let open = self.open.borrow();
        let keys = open.iter().flat_map(|open| open.wal_epochs.keys().chain(open.last_slices.keys()).copied());
        keys.collect::<BTreeSet<_>>().into_iter().collect()
    }

    /// Removes the partitions of deleted topics. Otherwise checkpoints would grow with every topic that ever existed.
    pub fn remove_partitions(&self, deleted: &[TopicIdPartition]) {
        if let Some(open) = self.open.borrow_mut().as_mut() {
            for key in deleted {
                open.wal_epochs.remove(key);
                open.last_slices.remove(key);
                open.log_states.remove(key);
            }
        }
    }

    /// Returns the numbers of the objects that a checkpoint covers and that have not been deleted yet.
    pub fn deletion_candidates(&self) -> Option<(StreamLocation, Range<u64>)> {
        let open = self.open.borrow();
        let open = open.as_ref().filter(|open| open.deleted < open.checkpointed)?;
        Some((open.location.clone(), open.deleted..open.checkpointed))
    }

    /// Records that the objects below number `below` have been deleted, which freed `bytes`.
    pub fn mark_deleted(&self, id: StreamId, below: u64, bytes: u64) {
        self.stored_bytes.set(self.stored_bytes.get().saturating_sub(bytes));
        if let Some(open) = self.open.borrow_mut().as_mut().filter(|open| open.location.id == id) {
            open.deleted = open.deleted.max(below);
        }
    }

    /// Adds the storage used during `elapsed`, the time since the previous call, and returns the cumulative usage.
    pub fn accrue_usage(&self, elapsed: Duration) -> SequencedWalUsage {
        let mut usage = self.usage.get();
        usage.byte_seconds += self.stored_bytes.get() as f64 * elapsed.as_secs_f64();
        self.usage.set(usage);
        usage
    }

    fn record_stored(&self, bytes: u64) {
        let usage = self.usage.get();
        self.usage.set(SequencedWalUsage { sent_bytes: usage.sent_bytes + bytes, ..usage });
        self.stored_bytes.set(self.stored_bytes.get() + bytes);
    }
}

/// Applies the shards' reports to `states`, and removes those that do not fit in `bytes_max`. The states of partitions
/// that are no longer led here go first, and then the largest ones. Returns how many led partitions have lost theirs.
pub(super) fn merge_log_states(states: &mut LogStates, reported: CheckpointLogStates, bytes_max: usize) -> usize {
    let led: BTreeSet<TopicIdPartition> = reported.keys().copied().collect();
    states.extend(reported.into_iter().filter_map(|(key, state)| Some((key, state?))));
    let mut sizes: Vec<_> =
        states.iter().map(|(key, state)| (!led.contains(key), state.encoded_length(), *key)).collect();
    sizes.sort_unstable();
    let mut total = 0;
    let mut omitted = 0;
    for (is_deposed, length, key) in sizes {
        if total + length <= bytes_max {
            total += length;
        } else {
            states.remove(&key);
            omitted += usize::from(!is_deposed);
        }
    }
    omitted
}

/// Warns if a checkpoint has omitted the states of some `partitions`.
pub(super) fn report_omitted_states(partitions: usize, limiter: &LogRateLimiter) {
    if partitions > 0 && limiter.record(1, now().as_duration()).is_some() {
        warn!(
            partitions,
            "the producer state is too large for WAL checkpoints, so a takeover has to download more records; reuse \
             producers, or lower producer.id.expiration.ms"
        );
    }
}

#[cfg(test)]
mod tests {
    use bytes::Bytes;
    use sakia_protocol::ids::{Offset, PartitionIndex};
    use sakia_remote::wal::object_ack::stream_checkpoint::LogState;

    use super::*;

    #[test]
    fn log_state_outlasts_its_leadership_until_its_space_is_needed() {
        let key = |number| TopicIdPartition { topic_id: Uuid::ZERO, partition: PartitionIndex::new(number) };
        let log = |bytes| LogState {
            end: Offset::new(9),
            start: Offset::ZERO,
            epochs: Vec::new(),
            producers: Bytes::from(vec![0_u8; bytes]),
        };
        let large = 2000;
        let mut logs = LogStates::new();
        let mut report = |reported: CheckpointLogStates| {
            merge_log_states(&mut logs, reported, 3000);
            logs.keys().copied().collect::<Vec<_>>()
        };
        assert_eq!(report([(key(0), Some(log(large)))].into()), [key(0)]);
        assert_eq!(report([(key(0), None), (key(1), Some(log(large)))].into()), [key(0)]);
        assert_eq!(report([(key(2), Some(log(100)))].into()), [key(0), key(2)]);
        assert_eq!(report([(key(1), Some(log(large)))].into()), [key(1), key(2)]);
    }
}
