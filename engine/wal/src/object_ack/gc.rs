//! Deletes the objects of sequenced WAL streams that are no longer needed (R16, R22).
//!
//! For the open stream, a task periodically reads the heads of the oldest objects, asks the shards whether their slices
//! are still needed, commits the new stream floor on the controller, and deletes the objects below it. A second, slower
//! task cleans up the broker's earlier streams and those of inactive brokers.
//!
//! # Invariants
//! - Objects are deleted in order, so only a prefix of a stream is ever missing.
//! - An object of the open stream is deleted only if a checkpoint covers it and it is below the floor that the
//!   controller has committed. A broker that seals the stream can therefore always find its end.
//! - The objects of a closed stream that no checkpoint covers are deleted only when none of them is needed. Above the
//!   last checkpoint, a restore or a late seal takes the first missing object for the end of the stream.
//! - A stream that a WAL epoch names keeps a checkpoint or all of its objects. Recovery can therefore tell a collected
//!   stream from a bucket that has come back empty.

use std::cell::RefCell;
use std::collections::BTreeMap;
use std::ops::Range;
use std::rc::Rc;
use std::time::Duration;

use sakia_io::{TaskPriority, now, sleep, spawn};
use sakia_protocol::api::error::ErrorCode;
use sakia_protocol::ids::TopicIdPartition;
use sakia_remote::ObjectKey;
use sakia_remote::key::{KeySpace, SEQUENCED_BASE, StreamId};
use sakia_remote::limits::{DELETE_KEYS_MAX, LIST_KEYS_MAX, SEAL_RETENTION};
use sakia_remote::request::{ListedObject, Listing};
use sakia_remote::wal::object_ack::seal::SEAL_LENGTH;
use sakia_store::label::modified_ms;

use super::checkpointer::checkpoint_interval;
use super::stream::{SequencedStream, StreamLocation};
use crate::combiner::bucket::Bucket;
use crate::combiner::context::CombinerContext;
use crate::gc::schedule::ListingSchedule;
use crate::gc::{GcError, WalGc};
use crate::messages::{ObjectSlices, RemoteWalMessage};
use crate::recovery::reader::{CONCURRENT_HEAD_READS, HeadReadError, READ_TIMEOUT, read_object_head};

/// The interval between passes over closed streams, while there are any. It is long because LIST requests cost money.
/// While a pass deletes whole pages of objects, the next one follows after [`BACKLOG_INTERVAL`].
const CLOSED_STREAMS_INTERVAL: Duration = Duration::from_mins(10);
const BACKLOG_INTERVAL: Duration = Duration::from_secs(10);

/// The outcome of one pass over all closed streams.
#[derive(Default)]
struct PassSummary {
    /// The largest number of objects that were deleted from a single stream.
    deleted_max: usize,
    /// Whether the pass found a stream that this broker has to collect, now or later.
    has_streams: bool,
    first_error: Option<GcError>,
}

impl PassSummary {
    fn record(&mut self, deleted: Result<usize, GcError>) {
        match deleted {
            Ok(count) => self.deleted_max = self.deleted_max.max(count),
            Err(error) => self.first_error = self.first_error.take().or(Some(error)),
        }
    }
}

/// Collects sequenced streams, on the combiner thread.
pub(crate) struct SequencedGc {
    context: Rc<CombinerContext>,
    sequenced: Rc<SequencedStream>,
    /// What is shared with the collection of plain streams.
    gc: Rc<WalGc>,
    /// The oldest object of the open stream if it was needed at the last pass. Until the shards release its slices, a
    /// pass sends no requests.
    oldest_needed: RefCell<Option<(ObjectKey, ObjectSlices)>>,
}

impl SequencedGc {
    pub fn new(context: Rc<CombinerContext>, sequenced: Rc<SequencedStream>, gc: Rc<WalGc>) -> Rc<Self> {
        Rc::new(Self { context, sequenced, gc, oldest_needed: RefCell::default() })
    }

    /// Periodically deletes the oldest objects of the stream that this broker is writing.
    pub async fn run_open_stream_loop(self: Rc<Self>) {
        loop {
            sleep(checkpoint_interval(&self.context)).await;
            while let Some((stream, numbers)) = self.sequenced.deletion_candidates() {
                let deleted = self.collect_oldest(&stream, numbers).await;
                if deleted.inspect_err(|error| self.gc.log_failure(error)).unwrap_or(0) < LIST_KEYS_MAX {
                    break;
                }
            }
        }
    }

    /// Periodically cleans up closed streams. This is a separate task so that it cannot delay the open stream:
    /// there may be many such streams, each with a page of heads to read.
    pub async fn run_closed_streams_loop(self: Rc<Self>) {
        let interval = CLOSED_STREAMS_INTERVAL.min(self.context.config.wal.retention);
        let mut delay = interval;
        let mut schedule = ListingSchedule::default();
        loop {
            sleep(delay).await;
            self.remove_deleted_partitions().await;
            if !self.gc.is_listing_due(&schedule) {
                continue;
            }
            let started_at = now().as_duration();
            let PassSummary { deleted_max, has_streams, first_error } = self.collect_closed_streams().await;
            // A full page may be followed by another one.
            delay = if deleted_max < LIST_KEYS_MAX { interval } else { interval.min(BACKLOG_INTERVAL) };
            match first_error {
                Some(error) => self.gc.log_failure(&error),
                None => schedule.record(has_streams, started_at),
            }
        }
    }

    /// Removes the partitions of deleted topics from future checkpoints.
    ///
    /// Only the owning shard is asked. It has led the partition, whereas another shard may not know of a new topic yet
    /// and would report it as deleted.
    async fn remove_deleted_partitions(&self) {
        for (shard, partitions) in self.group_by_shard(self.sequenced.partitions(), |key| *key) {
            let request = |reply| RemoteWalMessage::DeletedPartitions { partitions, reply };
            // A shard does not respond during shutdown.
            let deleted = self.context.shards[shard].request(request).await.unwrap_or_default();
            self.sequenced.remove_partitions(&deleted);
        }
    }

    /// Groups items by the index of the shard that owns their partition.
    fn group_by_shard<T>(&self, items: Vec<T>, key: impl Fn(&T) -> TopicIdPartition) -> BTreeMap<usize, Vec<T>> {
        let placement = self.context.placement.borrow();
        let mut by_shard: BTreeMap<usize, Vec<T>> = BTreeMap::new();
        for item in items {
            by_shard.entry(placement.owner(&key(&item)).index()).or_default().push(item);
        }
        by_shard
    }

    /// Deletes the unneeded objects at the start of `numbers` from the open stream, up to one page. Returns their
    /// count.
    async fn collect_oldest(&self, stream: &StreamLocation, numbers: Range<u64>) -> Result<usize, GcError> {
        let oldest = stream.object_key(numbers.start);
        let known = self.oldest_needed.borrow().clone().filter(|(key, _)| *key == oldest);
        if let Some((_, slices)) = known
            && !self.are_slices_unneeded(slices).await
        {
            return Ok(0);
        }
        let after = numbers.start.checked_sub(1).map(|previous| stream.object_key(previous));
        let page = stream.bucket.gc_store.list(&stream.prefix(), after.as_ref()).await?;
        let parse =
            |object: &ListedObject| Some((stream.space.parse_sequenced(stream.id, &object.key)?, object.length));
        let listed = page.objects.iter().filter_map(parse);
        let candidates: Vec<(u64, u64)> = listed.take_while(|(number, _)| numbers.contains(number)).collect();
        let deletable = self.deletable_prefix(stream, candidates.clone()).await?;
        let Some(last) = deletable.last() else { return Ok(0) };
        let floor = last + 1;
        assert!(floor <= numbers.end, "the stream floor must not pass the latest checkpoint (R16)");
        match self.context.set_stream_floor(stream.id, floor).await.ok_or(GcError::ShuttingDown)? {
            ErrorCode::None => {}
            code => return Err(GcError::FloorRejected(code)),
        }
        self.delete_objects(stream, &deletable).await?;
        let bytes = candidates.iter().filter(|(number, _)| *number < floor).map(|(_, length)| length).sum();
        self.sequenced.mark_deleted(stream.id, floor, bytes);
        Ok(deletable.len())
    }

    /// Deletes unneeded objects from this broker's closed streams and, on the elected collector, from those of inactive
    /// brokers (R23). A failure in one bucket or stream does not stop the pass.
    async fn collect_closed_streams(&self) -> PassSummary {
        let mut summary = PassSummary::default();
        if let Some(space) = self.context.space() {
            for bucket in &self.context.buckets {
                let result = self.collect_bucket(bucket, &space, &mut summary).await;
                summary.record(result.map(|()| 0));
            }
        }
        summary
    }

    async fn collect_bucket(
        &self,
        bucket: &Rc<Bucket>,
        space: &KeySpace,
        summary: &mut PassSummary,
    ) -> Result<(), GcError> {
        let local = self.context.config.node_id;
        let active = self.gc.active_brokers.borrow().clone();
        let prefix = if self.gc.is_elected_collector(space) {
            space.sequenced_root()
        } else {
            space.sequenced_broker_prefix(local)
        };
        let mut after: Option<ObjectKey> = None;
        loop {
            let page = bucket.gc_store.list(&prefix, after.as_ref()).await?;
            let first = page.objects.iter().find_map(|object| space.parse_sequenced_stream(&object.key));
            let Some(id) = first else { return Ok(()) };
            if id.broker != local && active.contains(&id.broker) {
                after = Some(ObjectKey::after_prefix(&space.sequenced_broker_prefix(id.broker)));
                continue;
            }
            // A pass handles only the first page of each stream, because one needed object retains all later ones.
            after = Some(ObjectKey::after_prefix(&space.sequenced_prefix(id)));
            let stream = StreamLocation::for_maintenance(bucket.clone(), space.clone(), id);
            if self.sequenced.is_writing_to(&stream) {
                continue;
            }
            summary.has_streams = true;
            if self.is_stream_closed(id).await {
                summary.record(self.collect_page(&stream, &page).await);
            }
        }
    }

    /// Deletes the unneeded objects at the start of a closed stream and returns their count. Once the stream has no
    /// data left, its seals and checkpoints are deleted after [`SEAL_RETENTION`].
    async fn collect_page(&self, stream: &StreamLocation, page: &Listing) -> Result<usize, GcError> {
        let StreamLocation { bucket, space, id, .. } = stream;
        let is_in_stream = |object: &&ListedObject| space.parse_sequenced_stream(&object.key) == Some(*id);
        let objects: Vec<&ListedObject> = page.objects.iter().filter(is_in_stream).collect();
        let parse = |object: &&ListedObject| Some((space.parse_sequenced(*id, &object.key)?, object.length));
        let data: Vec<(u64, u64)> =
            objects.iter().filter(|object| object.length != SEAL_LENGTH).filter_map(parse).collect();
        if !data.is_empty() {
            let deletable = self.deletable_prefix(stream, data).await?;
            return self.delete_from_closed_stream(stream, &deletable).await;
        }
        // The age is measured by the store's clock (R23). A wrong local clock must not unfence a paused writer.
        let now_ms = modified_ms(&*bucket.gc_store, space).await?;
        let newest = objects.iter().map(|object| object.modified_ms).max();
        let age_ms = now_ms.zip(newest).map_or(0, |(now_ms, newest)| now_ms.saturating_sub(newest));
        if age_ms > i64::try_from(SEAL_RETENTION.as_millis()).expect("the retention is one day")
            && !self.is_stream_referenced(*id).await
        {
            bucket.gc_store.delete(objects.iter().map(|object| object.key.clone()).collect()).await?;
        }
        Ok(0)
    }

    /// Deletes those objects of the unneeded prefix `deletable` that a checkpoint covers. If the prefix extends to the
    /// end of the stream, it deletes all other objects too. Returns the number of deleted objects.
    async fn delete_from_closed_stream(&self, stream: &StreamLocation, deletable: &[u64]) -> Result<usize, GcError> {
        let Some(last) = deletable.last() else { return Ok(0) };
        let (covers, _) = stream.latest_checkpoint().await?;
        let (covered, uncovered) = deletable.split_at(deletable.partition_point(|number| *number < covers));
        self.delete_objects(stream, covered).await?;
        if uncovered.is_empty() || (covers == 0 && self.is_stream_referenced(stream.id).await) {
            return Ok(covered.len());
        }
        let rest = stream.list(last + 1..u64::MAX).await?;
        let unneeded_rest =
            self.deletable_prefix(stream, rest.iter().map(|entry| (entry.number, entry.length)).collect()).await?;
        if unneeded_rest.len() < rest.len() {
            return Ok(covered.len());
        }
        self.delete_objects(stream, &[uncovered, &unneeded_rest].concat()).await?;
        Ok(deletable.len() + rest.len())
    }

    /// Takes objects as (number, length) pairs, and returns the numbers of those before the first object that is still
    /// needed or cannot be read.
    async fn deletable_prefix(&self, stream: &StreamLocation, objects: Vec<(u64, u64)>) -> Result<Vec<u64>, GcError> {
        let mut deletable = Vec::new();
        let mut remaining = objects.into_iter();
        let mut concurrency = 1;
        loop {
            let mut reads = Vec::new();
            for (number, length) in remaining.by_ref().take(concurrency) {
                reads.push((number, spawn(TaskPriority::Background, read_slices(stream.clone(), number, length))));
            }
            if reads.is_empty() {
                return Ok(deletable);
            }
            for (number, read) in reads {
                let is_deletable = match read.await {
                    Ok(Some(slices)) => {
                        let is_unneeded = self.are_slices_unneeded(slices.clone()).await;
                        if !is_unneeded && self.sequenced.is_writing_to(stream) {
                            self.oldest_needed.replace(Some((stream.object_key(number), slices)));
                        }
                        is_unneeded
                    }
                    Ok(None) => true,
                    // The next pass starts at this object and reports the error.
                    Err(_) if !deletable.is_empty() => false,
                    Err(error) => return Err(error),
                };
                if !is_deletable {
                    return Ok(deletable);
                }
                deletable.push(number);
            }
            // A deletable object is usually followed by more. Reading them one by one could be slower than the writer.
            concurrency = (concurrency * 2).min(CONCURRENT_HEAD_READS);
        }
    }

    /// Returns whether every owning shard confirms that it no longer needs its slices.
    async fn are_slices_unneeded(&self, slices: ObjectSlices) -> bool {
        for (shard, end_offsets) in self.group_by_shard(slices.end_offsets, |(key, _)| *key) {
            let slices = ObjectSlices { end_offsets, ..slices };
            let request = |reply| RemoteWalMessage::AreSlicesDeletable { slices, reply };
            if self.context.shards[shard].request(request).await != Some(true) {
                return false;
            }
        }
        true
    }

    async fn delete_objects(&self, stream: &StreamLocation, numbers: &[u64]) -> Result<(), GcError> {
        for chunk in numbers.chunks(DELETE_KEYS_MAX) {
            stream.bucket.gc_store.delete(chunk.iter().map(|number| stream.object_key(*number)).collect()).await?;
            self.gc.report_deleted(&stream.bucket, chunk.iter().map(|number| (stream.id, SEQUENCED_BASE + number)));
        }
        Ok(())
    }

    /// Returns whether a WAL epoch may name the stream.
    async fn is_stream_referenced(&self, stream: StreamId) -> bool {
        let request = |reply| RemoteWalMessage::IsStreamReferenced { stream, reply };
        self.context.shards[0].request(request).await != Some(false)
    }

    /// Returns whether no broker will write to the stream, or depend on sealing it, any more.
    async fn is_stream_closed(&self, stream: StreamId) -> bool {
        let request = |reply| RemoteWalMessage::IsStreamSuperseded { stream, reply };
        self.context.shards[0].request(request).await == Some(true)
    }
}

/// Reads an object's slices from its head. Returns `None` if the object is gone, which happens when an earlier delete
/// succeeded but its response was lost.
async fn read_slices(stream: StreamLocation, number: u64, length: u64) -> Result<Option<ObjectSlices>, GcError> {
    let key = stream.object_key(number);
    let deadline = now() + READ_TIMEOUT;
    let read = read_object_head(&stream.bucket, &*stream.read_store, &key, length, deadline, |head| ObjectSlices {
        stream: stream.id,
        metadata_index: head.metadata_index(),
        end_offsets: head.slices().map(|slice| (slice.key, slice.next)).collect(),
    });
    match read.await {
        Ok(slices) => Ok(Some(slices)),
        Err(HeadReadError::NotFound) => Ok(None),
        Err(error) => Err(GcError::Head { key, error }),
    }
}

#[cfg(test)]
mod tests {
    use std::cell::Cell;
    use std::collections::BTreeSet;
    use std::sync::Arc;
    use std::sync::atomic::AtomicI64;
    use std::time::Duration;

    use bytes::Bytes;
    use sakia_io::{Receiver, Sender, mailbox};
    use sakia_metrics::Registry;
    use sakia_protocol::ids::{BrokerEpoch, BrokerId, Offset, PartitionIndex, Uuid};
    use sakia_remote::wal::object_ack::stream_checkpoint::encode;
    use sakia_replica::cluster::messages::CombinerUpdate;
    use sakia_replica::shard::bucket_state::BucketState;
    use sakia_store::ObjectStore;
    use sakia_store::SimulatedBucket;

    use sakia_io::oneshot;
    use sakia_replica::cluster::messages::ControlMessage;

    use super::*;
    use crate::combiner::{CombinerArgs, run};
    use crate::messages::{CheckpointLogStates, CombinerMessage, UploadBatch};
    use crate::metrics::RemoteWalMetrics;
    use crate::recovery::test_support::{broker_config, object, range_at, run_with_bucket};

    const SECOND: Duration = Duration::from_secs(1);

    /// A real combiner with fake shards, and a fake controller that accepts every stream floor.
    struct Harness {
        combiner: Sender<CombinerMessage>,
        shards: Vec<Receiver<RemoteWalMessage>>,
        bucket_state: BucketState,
    }

    impl Harness {
        /// Starts the combiner and registers it as broker 1 with broker epoch 1.
        async fn start(bucket: &SimulatedBucket, shards: usize) -> Self {
            let (senders, shards): (Vec<_>, Vec<_>) = (0..shards).map(|_| mailbox::<RemoteWalMessage>(4096)).unzip();
            let (combiner, inbox) = mailbox(16);
            let (control, mut requests) = mailbox::<ControlMessage>(16);
            let bucket_state = BucketState::default();
            let start = CombinerArgs {
                config: Arc::new(broker_config()),
                inbox,
                shards: senders.into(),
                control,
                metrics: Arc::new(RemoteWalMetrics::new(&Registry::new())),
                metadata_index: Arc::new(AtomicI64::new(0)),
                prefix: "p".to_owned(),
                buckets: vec![sakia_replica::cluster::stores::StoreHandle::owned()],
                bucket_state: bucket_state.clone(),
            };
            let store: Rc<dyn ObjectStore> = Rc::new(bucket.client("one"));
            spawn(TaskPriority::Foreground, run(start, vec![store])).detach();
            let respond = async move {
                while let Some(message) = requests.recv().await {
                    if let ControlMessage::SetStreamFloor { reply, .. } = message {
                        let _ = reply.send(ErrorCode::None);
                    }
                }
            };
            spawn(TaskPriority::Foreground, respond).detach();
            let broker_epoch = BrokerEpoch::new(1);
            let incarnation = Uuid::ZERO;
            let registered = CombinerMessage::Cluster(CombinerUpdate::Registered {
                broker_epoch,
                incarnation,
                lost_incarnation: None,
            });
            assert!(combiner.send(registered).await.is_ok());
            Self { combiner, shards, bucket_state }
        }

        /// Spawns the first shard. It reports every stream as closed, and slices as unneeded if `is_free` says so.
        fn spawn_shard(&mut self, is_free: impl Fn(StreamId) -> bool + 'static) {
            let mut shard = self.shards.remove(0);
            let respond = async move {
                while let Some(message) = shard.recv().await {
                    match message {
                        RemoteWalMessage::AreSlicesDeletable { slices, reply } => {
                            let _ = reply.send(is_free(slices.stream));
                        }
                        RemoteWalMessage::IsStreamSuperseded { reply, .. } => drop(reply.send(true)),
                        RemoteWalMessage::IsStreamReferenced { reply, .. } => drop(reply.send(false)),
                        RemoteWalMessage::LogStates { reply } => drop(reply.send(CheckpointLogStates::new())),
                        _ => {}
                    }
                }
            };
            spawn(TaskPriority::Foreground, respond).detach();
        }

        async fn begin_wal_epoch(&self, key: TopicIdPartition) {
            let (reply, position) = oneshot();
            assert!(self.combiner.send(CombinerMessage::BeginWalEpoch { key, generation: 0, reply }).await.is_ok());
            assert!(position.await.is_some(), "the stream is open");
        }

        /// Enqueues one record for upload.
        async fn upload(&self, base: i64) {
            let range = range_at(Offset::new(base));
            assert!(self.bucket_state.try_reserve(range.bytes.len(), 0, usize::MAX));
            let batch = UploadBatch { ranges: vec![range], at: now().as_duration(), interval: Duration::ZERO };
            assert!(self.combiner.send(CombinerMessage::UploadSequenced(batch)).await.is_ok());
        }
    }

    /// A stream that an earlier registration of the broker has closed in the bucket.
    struct ClosedStream {
        bucket: SimulatedBucket,
        space: KeySpace,
        id: StreamId,
    }

    impl ClosedStream {
        /// Creates `count` objects with one record each.
        fn new(bucket: &SimulatedBucket, count: u64) -> Self {
            let space = KeySpace::new("p", &Uuid::ZERO.to_string());
            let id = StreamId { broker: BrokerId::new(1), stream_epoch: BrokerEpoch::new(0) };
            let closed = Self { bucket: bucket.clone(), space, id };
            let bytes = Bytes::from(object().0.put().parts.concat());
            (0..count).for_each(|number| bucket.overwrite(&closed.object(number), bytes.clone()));
            closed
        }

        fn object(&self, number: u64) -> ObjectKey {
            self.space.wal_object(self.id, SEQUENCED_BASE + number)
        }

        /// Returns the numbers of the objects that still exist.
        fn numbers(&self) -> Vec<u64> {
            self.bucket.keys().iter().filter_map(|key| self.space.parse_sequenced(self.id, key)).collect()
        }
    }

    /// Another shard may not know of a new topic yet and would report it as deleted, which would block its leader.
    #[test]
    fn only_the_owning_shard_is_asked_whether_a_partition_was_deleted() {
        run_with_bucket(Duration::from_hours(1), async |bucket| {
            let mut harness = Harness::start(&bucket, 2).await;
            for partition in 0..4 {
                let topic_id = Uuid::from_bytes([7; 16]);
                harness.begin_wal_epoch(TopicIdPartition { topic_id, partition: PartitionIndex::new(partition) }).await;
            }
            for (shard, inbox) in harness.shards.iter_mut().enumerate() {
                let queried = loop {
                    // All other requests are dropped without a response.
                    let message = inbox.recv().await.expect("the combiner runs");
                    if let RemoteWalMessage::DeletedPartitions { partitions, .. } = message {
                        break partitions;
                    }
                };
                assert_eq!(queried.len(), 2);
                assert!(
                    queried.iter().all(|key| sakia_replica::placement::Placement::new(2).owner(key).index() == shard)
                );
            }
        });
    }

    #[test]
    fn large_closed_stream_is_deleted_promptly() {
        run_with_bucket(Duration::from_hours(1), async |bucket| {
            let closed = ClosedStream::new(&bucket, 2500);
            let mut harness = Harness::start(&bucket, 1).await;
            harness.spawn_shard(|_| true);
            sleep(CLOSED_STREAMS_INTERVAL + BACKLOG_INTERVAL * 5).await;
            assert!(closed.numbers().is_empty());
        });
    }

    /// The object may have held the only copy of its records, so a replay must still be able to detect the loss.
    #[test]
    fn empty_object_stops_deletion() {
        run_with_bucket(Duration::from_hours(1), async |bucket| {
            let closed = ClosedStream::new(&bucket, 5);
            bucket.overwrite(&closed.object(2), Bytes::new());
            bucket.overwrite(&closed.space.checkpoint(closed.id, 5), encode(&Default::default()));
            let mut harness = Harness::start(&bucket, 1).await;
            harness.spawn_shard(|_| true);
            sleep(CLOSED_STREAMS_INTERVAL * 3).await;
            assert_eq!(closed.numbers(), [2, 3, 4]);
        });
    }

    #[test]
    fn collecting_closed_streams_does_not_delay_checkpoints() {
        run_with_bucket(Duration::from_hours(1), async |bucket| {
            let closed = ClosedStream::new(&bucket, 1000);
            let mut harness = Harness::start(&bucket, 1).await;
            harness.begin_wal_epoch(range_at(Offset::ZERO).key).await;
            let id = closed.id;
            harness.spawn_shard(move |stream| stream == id);
            sleep(CLOSED_STREAMS_INTERVAL).await;
            // Reading one page of heads now takes more than a minute.
            bucket.change_faults(|faults| faults.extra_latency = SECOND);
            let mut checkpoints = BTreeSet::new();
            for base in 0..50 {
                harness.upload(base).await;
                sleep(SECOND).await;
                checkpoints.extend(bucket.keys().into_iter().filter(|key| key.as_str().contains("/checkpoint-")));
            }
            assert!(checkpoints.len() > 2 && closed.numbers().len() == 1000, "{checkpoints:?}");
        });
    }

    /// Checkpoints bound the recovery time, because a new leader reads all objects after the last one.
    #[test]
    fn deletion_backlog_does_not_delay_checkpoints() {
        run_with_bucket(Duration::from_hours(1), async |bucket| {
            let mut harness = Harness::start(&bucket, 1).await;
            harness.begin_wal_epoch(range_at(Offset::ZERO).key).await;
            let are_free = Rc::new(Cell::new(false));
            let free = are_free.clone();
            harness.spawn_shard(move |_| free.get());
            for base in 0..2500 {
                harness.upload(base).await;
                sleep(SECOND / 60).await;
            }
            // Reading one page of heads now takes more than a minute.
            bucket.change_faults(|faults| faults.extra_latency = SECOND);
            are_free.set(true);
            let mut checkpoints = BTreeSet::new();
            for base in 2500..2650 {
                harness.upload(base).await;
                sleep(SECOND).await;
                checkpoints.extend(bucket.keys().into_iter().filter(|key| key.as_str().contains("/checkpoint-")));
            }
            assert!(checkpoints.len() > 2, "{checkpoints:?}");
        });
    }
}
