//! Finds the acknowledged records of `remote.wal.ack=object` partitions in the sequenced streams of their previous
//! leaders (R16, R17).
//!
//! Requests are batched, and each stream is processed once per batch. A stream whose writer was fenced during an open
//! WAL epoch is sealed first. The heads of its objects are then read from newest to oldest, going beyond the latest
//! checkpoint only for partitions that lag that far. A leader without a local log can instead start from the log state
//! in a checkpoint (R21).
//!
//! # Invariants
//! - A stream is sealed only after the controller has fenced its writer. The objects below the lowest seal therefore
//!   contain every record that was ever acknowledged from the stream.
//! - Data that cannot be read is an error, and the leader retries. Only an uncleanly elected leader skips data, and
//!   only data that the store confirms to be missing or corrupt.
//! - A lost object stops only the partitions that may need it: those whose slices have a gap above their log end
//!   offset, and those whose last acknowledged records it may have held.

use std::cell::RefCell;
use std::collections::btree_map::Entry;
use std::collections::{BTreeMap, BTreeSet};
use std::ops::Range;
use std::rc::Rc;
use std::time::Duration;

use bytes::Bytes;
use sakia_config::PUTS_IN_FLIGHT_MAX;
use sakia_io::sync::join::join_all;
use sakia_io::{Backoff, Instant, TaskPriority, blocking, now, sleep, spawn, timeout, with_jitter};
use sakia_metadata::image::WalEpoch;
use sakia_protocol::ids::{Offset, TopicIdPartition, Uuid};
use sakia_remote::key::{KeySpace, ObjectLocation, StreamId};
use sakia_remote::limits::{HEAD_BYTES, LIST_KEYS_MAX, OBJECT_BYTES_MAX};
use sakia_remote::request::{CreateOnly, ListedObject, More, Put};
use sakia_remote::wal::object_ack::epoch_scan::{ScanRange, WalEpochScan, WalEpochScanResult};
use sakia_remote::wal::object_ack::seal::{SEAL_LENGTH, is_seal, seal};
use sakia_remote::wal::object_ack::stream_checkpoint::{Checkpoint, LogState, LogStates, decode};
use sakia_remote::wal::scan::ScanControl;
use sakia_remote::{ObjectKey, StoreError};
use sakia_store::corruption::CorruptionCheck;
use sakia_store::label::{LABEL_LENGTH, LabelError, verify};
use sakia_store::pages::Pages;
use tracing::{info, warn};
use usize_cast::FromUsize;

use super::stream::{SequencedStream, StreamLocation};
use crate::combiner::bucket::Bucket;
use crate::combiner::context::CombinerContext;
use crate::messages::{MissingDataPolicy, ReplayRange, ReplayRequest};
use crate::recovery::reader::{
    ATTEMPT_TIMEOUT, CONCURRENT_OBJECT_READS, RETRY_BACKOFF, RETRY_BACKOFF_MAX, ReadExtent, download, find_slices,
    with_retries,
};
use crate::recovery::window::OrderedTasks;
use crate::recovery::{BATCH_DELAY, MissingData, WalReadError, handle_missing};

/// How long one store request is retried. A replay as a whole has no time limit while it makes progress.
const REQUEST_TIMEOUT: Duration = Duration::from_secs(30);

/// How many objects below the checkpoint the first replay of a request reads. A request that needs more is repeated in
/// another group, so that a log that is far behind does not keep the others offline.
const SHORT_REPLAY_OBJECTS: u64 = 256;

/// Identifies a sequenced stream across all buckets and incarnations.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
pub(super) struct StreamKey {
    bucket: u8,
    incarnation: Uuid,
    id: StreamId,
}

impl StreamKey {
    pub(super) fn of(epoch: &WalEpoch) -> Self {
        let id = StreamId { broker: epoch.broker, stream_epoch: epoch.stream_epoch };
        Self { bucket: epoch.bucket, incarnation: epoch.incarnation, id }
    }

    pub(super) fn locate(self, context: &CombinerContext) -> Result<StreamLocation, WalReadError> {
        let bucket = context.bucket(self.bucket)?.clone();
        Ok(StreamLocation::for_recovery(bucket, context.space_of(self.incarnation), self.id))
    }
}

/// Identifies the requests that are batched together. Groups are processed concurrently, so that an unavailable bucket,
/// a backfill or an earlier failover delays no other recovery.
#[derive(Clone, PartialEq, Eq, PartialOrd, Ord)]
struct ReplayGroup {
    buckets: BTreeSet<u8>,
    /// The stream of the last WAL epoch, which may have to be sealed.
    last_stream: Option<StreamKey>,
    range: ReplayRange,
    policy: MissingDataPolicy,
    depth: ReplayDepth,
}

/// How far a replay reads below the checkpoint.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
enum ReplayDepth {
    /// [`SHORT_REPLAY_OBJECTS`].
    Short,
    Unlimited,
}

impl ReplayGroup {
    fn of(request: &ReplayRequest, depth: ReplayDepth) -> Self {
        let streams: Vec<StreamKey> = plan_replays(0, request).into_iter().map(|(stream, ..)| stream).collect();
        let buckets = streams.iter().map(|stream| stream.bucket).collect();
        Self { buckets, last_stream: streams.last().copied(), range: request.range, policy: request.on_missing, depth }
    }
}

/// A partition, and the position of one of its WAL epochs. A stream has several WAL epochs of a partition if its broker
/// has led that partition several times.
type EpochKey = (TopicIdPartition, usize);

/// The log states in the latest checkpoint of each stream that a batch has read so far.
type CheckpointCache = BTreeMap<StreamKey, Result<LogStates, WalReadError>>;

struct EpochReplay {
    /// The position of the request in its batch.
    request_index: usize,
    first_object: u64,
    /// The first object of the partition's next WAL epoch in the same stream, if there is one.
    below_object: Option<u64>,
    /// Objects below this number may have been garbage collected.
    floor: u64,
    /// Whether the end offset of the epoch is still unknown, so that its stream must be sealed.
    needs_seal: bool,
    may_be_tiered: bool,
    needs_records: bool,
    /// The object at which an earlier replay stopped. Newer objects of its stream need not be read again.
    resume_at: Option<ObjectKey>,
    scan: WalEpochScan,
    /// Whether the end offset of the WAL epoch is still unknown. The scan runs from newest to oldest, so it learns the
    /// end from the first slice of the partition that it finds, or else from the checkpoint.
    is_end_unknown: bool,
    /// The end offset of the local log, if that has all acknowledged records.
    complete_log_end: Option<Offset>,
    /// The newest lost object that the scan has reached.
    lost: Option<MissingData>,
    /// Whether the scan reached a missing or corrupt object before it knew the end offset of the WAL epoch. That object
    /// may have held the partition's last acknowledged records. No gap would reveal them, because no slice follows.
    is_end_lost: bool,
}

impl EpochReplay {
    fn may_have_slices_in(&self, objects: Range<u64>) -> bool {
        self.first_object < objects.end && self.below_object.is_none_or(|below| objects.start < below)
    }

    fn finish(self, policy: MissingDataPolicy) -> Result<WalEpochScanResult, WalReadError> {
        let mut result = self.scan.finish();
        // The oldest records may only seem to have been collected.
        let mut is_incomplete = result.gap.is_some() || result.first_available.is_some();
        if self.is_end_lost {
            match self.complete_log_end {
                Some(end) if end > result.end => {
                    result.lost_from = Some(result.end);
                    result.end = end;
                }
                Some(_) => {}
                None => is_incomplete = true,
            }
        }
        let lost = self.lost.filter(|_| is_incomplete);
        if let Some(missing) = lost.or(result.gap.map(MissingData::Offsets)) {
            handle_missing(policy, missing)?;
        }
        Ok(result)
    }
}

/// The WAL epochs that one pass over a stream reads.
type EpochReplays = BTreeMap<EpochKey, EpochReplay>;

/// An object or a seal in the listing of a sequenced stream.
pub(crate) struct StreamEntry {
    pub number: u64,
    pub length: u64,
}

/// What occupies a position in a sequenced stream after an attempt to seal it.
#[derive(Clone, Copy, PartialEq, Eq)]
enum Occupant {
    Seal,
    Object,
}

/// Serves the replay requests of recovering leaders, on the combiner thread.
pub(crate) struct WalReplayer {
    context: Rc<CombinerContext>,
    /// This broker's own stream, which must not be sealed while it is open.
    own_stream: Rc<SequencedStream>,
    /// The next batch of each group that has a task. A led partition waits for at most one replay.
    replays: RefCell<BTreeMap<ReplayGroup, Vec<ReplayRequest>>>,
}

impl WalReplayer {
    pub fn new(context: Rc<CombinerContext>, own_stream: Rc<SequencedStream>) -> Rc<Self> {
        Rc::new(Self { context, own_stream, replays: RefCell::default() })
    }

    pub fn enqueue_replay(self: &Rc<Self>, request: ReplayRequest) {
        self.enqueue(request, ReplayDepth::Short);
    }

    /// Queues a request for the next batch of its group.
    fn enqueue(self: &Rc<Self>, request: ReplayRequest, depth: ReplayDepth) {
        let group = ReplayGroup::of(&request, depth);
        let mut replays = self.replays.borrow_mut();
        if !replays.contains_key(&group) {
            spawn(TaskPriority::Foreground, self.clone().run_batches(group.clone())).detach();
        }
        replays.entry(group).or_default().push(request);
    }

    /// Processes one batch of the group at a time, until no request is left.
    ///
    /// A restarted broker sends its requests only as fast as it opens its logs. Concurrent batches would each seal and
    /// read the same stream, and could overload the bucket until all of them time out.
    async fn run_batches(self: Rc<Self>, group: ReplayGroup) {
        loop {
            sleep(BATCH_DELAY).await;
            let mut requests = self.replays.borrow_mut().remove(&group).expect("only this task removes the queue");
            requests.retain(|request| !request.reply.is_closed());
            if requests.is_empty() {
                return;
            }
            self.replays.borrow_mut().insert(group.clone(), Vec::new());
            if group.range == ReplayRange::Checkpoint {
                self.find_log_states(requests).await;
            } else {
                self.replay_batch(requests, &group).await;
            }
        }
    }

    async fn replay_batch(self: &Rc<Self>, requests: Vec<ReplayRequest>, group: &ReplayGroup) {
        let mut unfinished = BTreeSet::new();
        let mut passes: BTreeMap<StreamKey, EpochReplays> = BTreeMap::new();
        for (index, request) in requests.iter().enumerate() {
            for (stream, key, replay) in plan_replays(index, request) {
                passes.entry(stream).or_default().insert(key, replay);
            }
        }
        let mut results: Vec<Result<BTreeMap<usize, WalEpochScanResult>, WalReadError>> =
            requests.iter().map(|_| Ok(BTreeMap::new())).collect();
        for (stream, mut replays) in passes {
            let mut pending = replays.keys().copied().collect();
            let status = match stream.locate(&self.context) {
                Ok(stream) => self.replay_stream(&stream, &mut replays, &mut pending, group).await,
                Err(error) => Err(error),
            };
            for (key @ (_, epoch_index), replay) in replays {
                // An unreadable object does not concern the WAL epochs whose slices are all in newer objects.
                let status = if pending.contains(&key) { status.clone() } else { Ok(ScanControl::Stop) };
                if status == Ok(ScanControl::Continue) {
                    unfinished.insert(replay.request_index);
                    continue;
                }
                let request_index = replay.request_index;
                match (status.and_then(|_| replay.finish(group.policy)), &mut results[request_index]) {
                    (Ok(epoch), Ok(epochs)) => drop(epochs.insert(epoch_index, epoch)),
                    (Err(error), result) => *result = Err(error),
                    (Ok(_), Err(_)) => {}
                }
            }
        }
        for (index, (request, epochs)) in requests.into_iter().zip(results).enumerate() {
            if unfinished.contains(&index) {
                self.enqueue(request, ReplayDepth::Unlimited);
                continue;
            }
            let response = epochs.map(|epochs| merge_epochs(epochs, request.from));
            // The receiver is gone if the leadership has ended.
            let _ = request.reply.send(response);
        }
    }

    async fn find_log_states(&self, requests: Vec<ReplayRequest>) {
        let mut checkpoints = CheckpointCache::new();
        for request in requests {
            let found = self.find_log_state(&request, &mut checkpoints).await;
            let response = found.map(|checkpoint_state| WalEpochScanResult { checkpoint_state, ..Default::default() });
            // The receiver is gone if the leadership has ended.
            let _ = request.reply.send(response);
        }
    }

    /// Returns the newest checkpointed state of the log that ends above the start offset of the request.
    async fn find_log_state(
        &self,
        request: &ReplayRequest,
        checkpoints: &mut CheckpointCache,
    ) -> Result<Option<LogState>, WalReadError> {
        // The bucket of a WAL epoch without missing records may be unavailable.
        for (stream, ..) in plan_replays(0, request).into_iter().rev() {
            let states = match checkpoints.entry(stream) {
                Entry::Occupied(cached) => cached.into_mut(),
                Entry::Vacant(entry) => {
                    let latest = stream.locate(&self.context)?.latest_checkpoint().await;
                    entry.insert(latest.map(|(_, checkpoint)| checkpoint.logs))
                }
            };
            let is_usable = |state: &&LogState| state.end > request.from && is_valid_prefix(&request.wal_epochs, state);
            if let Some(state) = states.as_ref().map_err(Clone::clone)?.get(&request.key).filter(is_usable) {
                return Ok(Some(state.clone()));
            }
        }
        Ok(None)
    }

    /// Seals the stream if necessary, then reads its objects from newest to oldest until no WAL epoch can have more
    /// slices in older objects. A WAL epoch is removed from `pending` as soon as all its slices have been found.
    ///
    /// Returns [`ScanControl::Continue`] if the pending WAL epochs need objects beyond the depth of the group.
    async fn replay_stream(
        &self,
        stream: &StreamLocation,
        replays: &mut EpochReplays,
        pending: &mut BTreeSet<EpochKey>,
        &ReplayGroup { policy, depth, .. }: &ReplayGroup,
    ) -> Result<ScanControl, WalReadError> {
        let started_at = now();
        stream.verify_bucket().await?;
        let floor = replays.values().map(|replay| replay.floor).max().unwrap_or(0);
        let needs_seal = replays.values().any(|replay| replay.needs_seal);
        let checkpoint = stream.find_latest_checkpoint().await?;
        // Sealing would take a stream that has vanished for one that was never written (R16).
        if needs_seal && floor == 0 && checkpoint.is_none() && stream.has_nothing_below(1).await? {
            handle_missing(policy, MissingData::Stream { prefix: stream.prefix() })?;
        }
        let (mut covers, Checkpoint { last: last_slices, .. }) = checkpoint.unwrap_or_default();
        if covers < floor {
            handle_missing(policy, MissingData::Checkpoint { prefix: stream.prefix(), covers: floor })?;
            covers = floor;
        }
        let sealed_at = if needs_seal { Some(self.seal_stream(stream, covers).await?) } else { None };

        // Read the objects that the checkpoint does not cover.
        let mut recent = stream.list(covers..u64::MAX).await?;
        recent.retain(|entry| sealed_at.is_none_or(|end| entry.number < end));
        if let Some(end) = sealed_at {
            recent = with_missing_entries(covers..end, recent);
        }
        // A stream that was collected while a WAL epoch names it has a checkpoint (R22). Without one, the bucket may
        // have come back empty, and every replica would delete the records if they counted as collected.
        let is_start_deleted = sealed_at.is_none()
            && recent.first().is_none_or(|first| first.number > covers)
            && covers > 0
            && stream.has_nothing_below(covers).await?;
        let mut objects = stream.read_heads(recent, replays, pending).await?;
        replays.values_mut().for_each(|replay| replay.is_end_unknown = false);
        if is_start_deleted {
            // The stream has ended, and garbage collection has gone beyond its last checkpoint.
            mark_older_deleted(replays, pending);
        }

        // Read older objects. A partition that is absent from the checkpoint has no slices in them.
        pending.retain(|key @ (partition, _)| {
            let (Some(replay), Some(last)) = (replays.get_mut(key), last_slices.get(partition)) else { return false };
            // A slice from before the WAL epoch may reach beyond its start, if a transfer abandoned the upload.
            last.object >= replay.first_object && replay.scan.extend_to(last.end) == ScanControl::Continue
        });
        let newest_of = |key @ (partition, _): &EpochKey| {
            let replay = replays.get(key)?;
            let last = last_slices.get(partition)?;
            Some(newest_object_to_read(last.object, &stream.space, stream.id, replay.resume_at.as_ref()))
        };
        let mut below = pending.iter().filter_map(newest_of).max().map_or(0, |newest| newest + 1);
        let lowest = if depth == ReplayDepth::Short { below.saturating_sub(SHORT_REPLAY_OBJECTS) } else { 0 };
        while below > 0 && !pending.is_empty() {
            if below == lowest {
                return Ok(ScanControl::Continue);
            }
            let from = below.saturating_sub(u64::from_usize(LIST_KEYS_MAX)).max(lowest);
            let page = stream.list(from..below).await?;
            let first = page.first().map_or(below, |entry| entry.number);
            objects += stream.read_heads(page, replays, pending).await?;
            let is_oldest = first > from && stream.has_nothing_below(first).await?;
            // Garbage collection cannot explain a gap above the floor of a stream that was still open.
            let gap_start = if is_oldest { floor } else { from.max(floor) };
            if sealed_at.is_some() && gap_start < first {
                let missing = MissingData::Objects { prefix: stream.prefix(), from: gap_start, to: first };
                mark_lost(replays, pending, gap_start..first, &missing);
                if is_oldest {
                    pending.retain(|key| !replays[key].may_have_slices_in(gap_start..first));
                }
            }
            if is_oldest {
                // Garbage collection has deleted the older objects of the remaining WAL epochs.
                mark_older_deleted(replays, pending);
                break;
            }
            below = from;
        }
        let elapsed = now() - started_at;
        info!(stream = stream.prefix(), wal_epochs = replays.len(), objects, ?elapsed, "finished WAL recovery scan");
        Ok(ScanControl::Stop)
    }

    /// Seals the stream of a fenced writer (R16), and returns the number of the lowest seal, which is the end of the
    /// stream.
    ///
    /// The writer may still be alive, and it can be as many objects ahead as it has PUT slots. The first round seals
    /// twice the base number of slots concurrently. Each further round seals twice as many positions, up to twice the
    /// most slots that a writer can have, so that the writer cannot outrun the seals.
    async fn seal_stream(&self, stream: &StreamLocation, covers: u64) -> Result<u64, WalReadError> {
        if self.own_stream.is_writing_to(stream) {
            return Err(WalReadError::StreamStillOpen);
        }
        let entries = stream.list(covers..u64::MAX).await?;
        let mut from = first_seal_position(covers, &entries);
        let mut width = u64::from_usize(self.context.config.wal.base_puts_in_flight * 2);
        loop {
            let start_seal =
                |number| spawn(TaskPriority::Foreground, put_seal(stream.bucket.clone(), stream.object_key(number)));
            let attempts: Vec<_> = (from..from + width).map(|number| (number, start_seal(number))).collect();
            let mut lowest = None;
            for (number, attempt) in attempts {
                if attempt.await? == Occupant::Seal {
                    lowest = lowest.or(Some(number));
                }
            }
            if let Some(end) = lowest {
                info!(stream = stream.prefix(), end, "sealed sequenced WAL stream");
                return Ok(end);
            }
            from += width;
            width = 2 * width.min(PUTS_IN_FLIGHT_MAX.unsigned_abs());
        }
    }
}

impl StreamLocation {
    /// Verifies the bucket's label. In the wrong bucket the stream would appear empty and be sealed at its start.
    pub(super) async fn verify_bucket(&self) -> Result<(), WalReadError> {
        let key = self.space.label();
        let get = async || {
            let label = self.read_store.get(&key, 0..LABEL_LENGTH).await;
            label.inspect_err(|error| self.bucket.handle.report_failure(error))
        };
        let label = with_retries(request_deadline(), get).await;
        if self.bucket.handle.is_foreign() {
            return Err(LabelError::Unlabeled { ours: self.bucket.index }.into());
        }
        Ok(verify(label, self.bucket.index)?)
    }

    /// Reads the heads of `entries` from newest to oldest, and removes WAL epochs from `pending` as they complete.
    /// Returns the number of heads read. These reads always count as recovery.
    async fn read_heads(
        &self,
        entries: Vec<StreamEntry>,
        replays: &mut EpochReplays,
        pending: &mut BTreeSet<EpochKey>,
    ) -> Result<usize, WalReadError> {
        let partitions: Rc<BTreeSet<_>> = Rc::new(pending.iter().map(|(partition, _)| *partition).collect());
        let needs_records = pending.iter().any(|key| replays[key].needs_records);
        let extent = if needs_records { ReadExtent::WholeIfCacheable } else { ReadExtent::Head };
        let reads = entries.into_iter().rev().map(|StreamEntry { number, length }| {
            let bucket = self.bucket.clone();
            let object = ObjectLocation { bucket: bucket.index, key: self.object_key(number) };
            let partitions = partitions.clone();
            async move {
                let found = find_slices(&bucket, &object.key, length, &partitions, extent).await;
                (number, object, found)
            }
        });
        let mut reads = OrderedTasks::new(TaskPriority::Foreground, CONCURRENT_OBJECT_READS, reads);
        let newest_start = replays.values().map(|replay| replay.first_object).max().unwrap_or(0);
        let mut complete = Vec::new();
        let mut has_logged = false;
        let mut count = 0;
        while !pending.is_empty()
            && let Some((number, object, found)) = reads.next().await
        {
            count += 1;
            let slices = match found? {
                Ok((slices, _)) => slices,
                Err(missing) => {
                    if !std::mem::replace(&mut has_logged, true) {
                        warn!(reason = %missing, "a WAL object is lost; recovering the logs that do not need it");
                    }
                    mark_lost(replays, pending, number..number + 1, &missing);
                    Vec::new()
                }
            };
            for (index, header) in slices {
                for (key, replay) in replays.range_mut((header.key, 0)..=(header.key, usize::MAX)) {
                    if !pending.contains(key) || number < replay.first_object {
                        continue;
                    }
                    replay.is_end_unknown = false;
                    if replay.scan.offer(&object, index, &header) == ScanControl::Stop {
                        complete.push(*key);
                    }
                }
            }
            // An object can have several slices of a partition, and lists the oldest one first.
            for key in complete.drain(..) {
                pending.remove(&key);
            }
            if number <= newest_start {
                pending.retain(|key| replays.get(key).is_some_and(|replay| replay.first_object < number));
            }
        }
        Ok(count)
    }

    /// Like [`Self::find_latest_checkpoint`], but returns an empty checkpoint if there is none.
    pub(super) async fn latest_checkpoint(&self) -> Result<(u64, Checkpoint), WalReadError> {
        Ok(self.find_latest_checkpoint().await?.unwrap_or_default())
    }

    /// Returns the latest valid checkpoint and the number of objects that it covers.
    ///
    /// A corrupt checkpoint can be skipped, because the objects hold the same information unless they have been
    /// deleted.
    pub(super) async fn find_latest_checkpoint(&self) -> Result<Option<(u64, Checkpoint)>, WalReadError> {
        let prefix = self.space.checkpoint_prefix(self.id);
        let mut checkpoints = Vec::new();
        let mut pages = Pages::new(&*self.read_store, &prefix);
        // The deletion of an old checkpoint is not retried, so there may be several pages of them.
        while let Some(page) = with_retries(request_deadline(), async || pages.next().await).await? {
            checkpoints.extend(page);
        }
        for listed in checkpoints.iter().rev() {
            if let Some(checkpoint) = self.read_checkpoint(listed).await? {
                return Ok(Some(checkpoint));
            }
            warn!(checkpoint = %listed.key, "skipping corrupt WAL checkpoint; recovery has to read more objects");
        }
        Ok(None)
    }

    /// Returns `None` if the checkpoint is corrupt.
    async fn read_checkpoint(&self, listed: &ListedObject) -> Result<Option<(u64, Checkpoint)>, WalReadError> {
        let Some(covers) = self.space.parse_checkpoint(self.id, &listed.key) else { return Ok(None) };
        let cache = &self.bucket.recovery_cache;
        if let Some(bytes) = cache.get(&listed.key) {
            return Ok(blocking(move || decode(&bytes)).await.map(|checkpoint| (covers, checkpoint)));
        }
        let mut corruption = CorruptionCheck::default();
        loop {
            let parts = self.download_in_parts(listed).await?;
            let (checkpoint, bytes) = blocking(move || {
                let bytes = Bytes::from(parts.concat());
                (decode(&bytes), bytes)
            })
            .await;
            if let Some(checkpoint) = checkpoint {
                if let Some(reservation) = cache.reserve(listed.length) {
                    cache.insert(listed.key.clone(), bytes, reservation);
                }
                return Ok(Some((covers, checkpoint)));
            }
            if corruption.confirm(&bytes).map_err(|error| WalReadError::Read { key: listed.key.clone(), error })? {
                return Ok(None);
            }
        }
    }

    /// Downloads an object with concurrent GETs, none of which takes longer than that of a WAL object.
    async fn download_in_parts(
        &self,
        ListedObject { key, length, .. }: &ListedObject,
    ) -> Result<Vec<Bytes>, WalReadError> {
        let parts = (0..*length).step_by(OBJECT_BYTES_MAX).map(|start| {
            let end = (start + u64::from_usize(OBJECT_BYTES_MAX)).min(*length);
            download(&self.bucket, &*self.read_store, key, start..end, request_deadline())
        });
        let parts: Result<Vec<Bytes>, StoreError> = join_all(parts).await.into_iter().collect();
        parts.map_err(|error| WalReadError::Read { key: key.clone(), error })
    }

    /// Lists the objects in `numbers`, in ascending order.
    ///
    /// Seals are left out. They can be anywhere, because a successor that has itself been replaced may still write them
    /// in place of objects that have been collected since.
    pub(super) async fn list(&self, numbers: Range<u64>) -> Result<Vec<StreamEntry>, WalReadError> {
        let mut entries = Vec::new();
        let mut from = numbers.start;
        loop {
            let (page, more) = self.list_page(from).await?;
            from = page.last().map_or(from, |last| last.number + 1);
            let is_last = page.is_empty() || more == More::No || from >= numbers.end;
            let objects = page.into_iter().filter(|entry| entry.length != SEAL_LENGTH);
            entries.extend(objects.filter(|entry| numbers.contains(&entry.number)));
            if is_last {
                return Ok(entries);
            }
        }
    }

    /// Returns whether the stream has no objects below `number`. Garbage collection deletes only from the start of a
    /// stream, so it cannot explain a gap that has older objects below it.
    pub(super) async fn has_nothing_below(&self, number: u64) -> Result<bool, WalReadError> {
        let mut from = 0;
        loop {
            let (page, more) = self.list_page(from).await?;
            if let Some(oldest) = page.iter().find(|entry| entry.length != SEAL_LENGTH) {
                return Ok(oldest.number >= number);
            }
            match page.last() {
                Some(last) if more == More::Yes => from = last.number + 1,
                _ => return Ok(true),
            }
        }
    }

    async fn list_page(&self, from: u64) -> Result<(Vec<StreamEntry>, More), WalReadError> {
        let prefix = self.prefix();
        let after = from.checked_sub(1).map(|previous| self.object_key(previous));
        let page = with_retries(request_deadline(), || self.read_store.list(&prefix, after.as_ref())).await?;
        let entries = page.objects.iter().filter_map(|object| {
            Some(StreamEntry { number: self.space.parse_sequenced(self.id, &object.key)?, length: object.length })
        });
        Ok((entries.collect(), page.more))
    }
}

/// Records the loss of `objects` in the pending WAL epochs that may have had slices in them.
fn mark_lost(replays: &mut EpochReplays, pending: &BTreeSet<EpochKey>, objects: Range<u64>, missing: &MissingData) {
    for (_, replay) in replays.iter_mut().filter(|(key, _)| pending.contains(key)) {
        if replay.may_have_slices_in(objects.clone()) {
            replay.lost.get_or_insert_with(|| missing.clone());
            replay.is_end_lost |= replay.is_end_unknown;
        }
    }
}

fn mark_older_deleted(replays: &mut EpochReplays, pending: &BTreeSet<EpochKey>) {
    for (_, replay) in replays.iter_mut().filter(|(key, replay)| replay.may_be_tiered && pending.contains(key)) {
        replay.scan.mark_older_deleted();
    }
}

/// Writes a seal at `key` unless the key already exists, and returns what occupies the key afterwards.
async fn put_seal(bucket: Rc<Bucket>, key: ObjectKey) -> Result<Occupant, WalReadError> {
    let store = &bucket.recovery_store;
    let deadline = request_deadline();
    let mut backoff = Backoff::new(RETRY_BACKOFF, RETRY_BACKOFF_MAX);
    let mut limit = ATTEMPT_TIMEOUT;
    loop {
        let put = Put { key: key.clone(), parts: vec![seal()], create_only: CreateOnly::Yes };
        let result = timeout(limit, store.put(put)).await.unwrap_or_else(|_| {
            let error = StoreError::timeout(limit);
            limit *= 2;
            Err(error)
        });
        let error = match result {
            Ok(()) => return Ok(Occupant::Seal),
            Err(StoreError::AlreadyExists) => match read_occupant(&bucket, &key, deadline).await {
                Ok(occupant) => return Ok(occupant),
                Err(error) => error,
            },
            Err(error) => error,
        };
        let delay = backoff.next_delay();
        if now() + delay >= deadline {
            return Err(WalReadError::Seal { key, error });
        }
        sleep(with_jitter(delay)).await;
    }
}

async fn read_occupant(bucket: &Bucket, key: &ObjectKey, deadline: Instant) -> Result<Occupant, StoreError> {
    let mut corruption = CorruptionCheck::default();
    loop {
        match with_retries(deadline, || bucket.recovery_store.get(key, 0..SEAL_LENGTH)).await {
            Ok(bytes) if is_seal(&bytes) => return Ok(Occupant::Seal),
            // A seal that is taken for an object would let this leader read beyond the end that another has found.
            Ok(bytes) if !corruption.confirm(&bytes)? => {}
            // An object that is shorter than a seal is corrupt, which is reported when its head is read.
            Ok(_) | Err(StoreError::OutOfRange { .. }) => return Ok(Occupant::Object),
            Err(error) => return Err(error),
        }
    }
}

fn request_deadline() -> Instant {
    now() + REQUEST_TIMEOUT
}

/// Plans a replay for each WAL epoch of the request that extends beyond the request's start offset.
fn plan_replays(request_index: usize, request: &ReplayRequest) -> Vec<(StreamKey, EpochKey, EpochReplay)> {
    let mut replays = Vec::new();
    for (epoch_index, epoch) in request.wal_epochs.iter().enumerate() {
        let end = epoch.end.or_else(|| request.wal_epochs.get(epoch_index + 1).map(|next| next.start));
        if end.is_some_and(|end| end <= request.from) {
            continue;
        }
        let range = ScanRange { start: epoch.start, below: end, from: request.from };
        let replay = EpochReplay {
            request_index,
            first_object: epoch.first_object,
            below_object: next_first_object(&request.wal_epochs, epoch_index),
            floor: if end.is_none() { request.floor } else { 0 },
            needs_seal: end.is_none(),
            may_be_tiered: request.may_be_tiered,
            needs_records: request.needs_records,
            resume_at: request.resume_at.clone(),
            scan: WalEpochScan::new(range),
            is_end_unknown: end.is_none(),
            complete_log_end: request.is_log_complete.then_some(request.from),
            lost: None,
            is_end_lost: false,
        };
        replays.push((StreamKey::of(epoch), (request.key, epoch_index), replay));
    }
    replays
}

/// Returns the first object of the WAL epoch that follows the one at `index` in the same stream.
pub(super) fn next_first_object(wal_epochs: &[WalEpoch], index: usize) -> Option<u64> {
    let stream = StreamKey::of(&wal_epochs[index]);
    let next = wal_epochs[index + 1..].iter().find(|later| StreamKey::of(later) == stream)?;
    Some(next.first_object)
}

/// Returns the number of the newest object that needs to be read, given that object `last` holds the partition's last
/// slice. `resume_at` lowers the result only if it belongs to the same stream.
fn newest_object_to_read(last: u64, space: &KeySpace, stream: StreamId, resume_at: Option<&ObjectKey>) -> u64 {
    let resume_at = resume_at.and_then(|key| space.parse_sequenced(stream, key));
    resume_at.map_or(last, |number| number.min(last))
}

/// Returns whether a checkpointed log state describes a non-empty prefix of the log that `epochs` define. It does not
/// if a later leader epoch starts, or a transfer has ended the last WAL epoch, below the state's end offset.
fn is_valid_prefix(epochs: &[WalEpoch], state: &LogState) -> bool {
    let latest = state.epochs.last().map(|(leader_epoch, _)| *leader_epoch);
    let next = epochs.iter().find(|epoch| Some(epoch.leader_epoch) > latest);
    let end = next.map(|next| next.start).or_else(|| epochs.last()?.end);
    state.start < state.end && end.is_none_or(|end| state.end <= end)
}

/// Returns the position at which sealing starts: the first number at or above `covers` that has no object.
///
/// A gap is skipped if the objects after it reach further than any writer can be ahead. The missing object must then
/// have existed and been deleted. A seal in its place would cut off acknowledged records and would not stop the writer.
pub(crate) fn first_seal_position(covers: u64, entries: &[StreamEntry]) -> u64 {
    let objects = || entries.iter().filter(|entry| entry.length != SEAL_LENGTH).map(|entry| entry.number);
    let window = u64::try_from(PUTS_IN_FLIGHT_MAX).expect("limit should fit in u64");
    let published = objects().next_back().map_or(covers, |newest| covers.max((newest + 1).saturating_sub(window)));
    let contiguous =
        objects().skip_while(|number| *number < published).zip(published..).take_while(|(number, next)| number == next);
    published + u64::from_usize(contiguous.count())
}

/// Returns an entry for each of `numbers`, given the listed ones in ascending order. An object that is not listed is
/// then found to be missing when its head is read.
fn with_missing_entries(numbers: Range<u64>, entries: Vec<StreamEntry>) -> Vec<StreamEntry> {
    let mut listed = entries.into_iter().peekable();
    let entry =
        |number| listed.next_if(|entry| entry.number == number).unwrap_or(StreamEntry { number, length: HEAD_BYTES });
    numbers.map(entry).collect()
}

/// Concatenates the results of several WAL epochs in offset order.
///
/// If the start of an epoch has been garbage collected, the epochs before it are dropped. No slices are added after a
/// gap, or after a partial result whose remainder the next replay will find.
fn merge_epochs(epochs: BTreeMap<usize, WalEpochScanResult>, from: Offset) -> WalEpochScanResult {
    let mut merged = WalEpochScanResult { end: from, ..WalEpochScanResult::default() };
    for epoch in epochs.into_values() {
        if epoch.first_available.is_some() {
            merged = epoch;
            continue;
        }
        if merged.gap.is_none() && !merged.is_partial() {
            merged.slices.extend(epoch.slices);
            merged.resume_points = epoch.resume_points;
            merged.gap = epoch.gap;
        }
        merged.end = epoch.end;
        merged.lost_from = epoch.lost_from;
    }
    merged
}

#[cfg(test)]
mod tests {
    use std::time::Duration;

    use sakia_protocol::batch::Compression;
    use sakia_protocol::ids::{BrokerEpoch, BrokerId, LeaderEpoch, PartitionIndex};
    use sakia_remote::key::SEQUENCED_BASE;
    use sakia_remote::wal::object::SliceHeader;
    use sakia_remote::wal::object_ack::stream_checkpoint::encode;
    use sakia_remote::wal::scan::LocatedSlice;

    use super::*;
    use crate::recovery::test_support::{connect, run_with_bucket, wal_epoch};

    #[test]
    fn latest_checkpoint_is_found_across_listing_pages() {
        run_with_bucket(Duration::from_secs(60), async |bucket| {
            let id = StreamId { broker: BrokerId::new(1), stream_epoch: BrokerEpoch::new(1) };
            let client = connect(&bucket);
            let stream = StreamLocation::for_recovery(client, KeySpace::new("p", "i"), id);
            assert_eq!(stream.latest_checkpoint().await, Ok((0, Checkpoint::default())));
            for covers in 1..=2100 {
                bucket.overwrite(&stream.space.checkpoint(id, covers), encode(&Checkpoint::default()));
            }
            assert_eq!(stream.latest_checkpoint().await, Ok((2100, Checkpoint::default())));
        });
    }

    #[test]
    fn corrupt_checkpoint_falls_back_to_the_previous_one_or_none() {
        run_with_bucket(Duration::from_secs(60), async |bucket| {
            let id = StreamId { broker: BrokerId::new(1), stream_epoch: BrokerEpoch::new(1) };
            let client = connect(&bucket);
            let stream = StreamLocation::for_recovery(client, KeySpace::new("p", "i"), id);
            let mut corrupt = encode(&Checkpoint::default()).to_vec();
            corrupt[10] ^= 1;
            bucket.overwrite(&stream.space.checkpoint(id, 7), encode(&Checkpoint::default()));
            bucket.overwrite(&stream.space.checkpoint(id, 9), corrupt.clone().into());
            assert_eq!(stream.latest_checkpoint().await, Ok((7, Checkpoint::default())));
            bucket.overwrite(&stream.space.checkpoint(id, 7), corrupt.into());
            let stream = StreamLocation::for_recovery(connect(&bucket), stream.space, id);
            assert_eq!(stream.latest_checkpoint().await, Ok((0, Checkpoint::default())));
        });
    }

    #[test]
    fn empty_object_is_neither_a_checkpoint_nor_a_seal() {
        run_with_bucket(Duration::from_secs(60), async |bucket| {
            let id = StreamId { broker: BrokerId::new(1), stream_epoch: BrokerEpoch::new(1) };
            let client = connect(&bucket);
            let stream = StreamLocation::for_recovery(client.clone(), KeySpace::new("p", "i"), id);
            bucket.overwrite(&stream.space.checkpoint(id, 7), encode(&Checkpoint::default()));
            bucket.overwrite(&stream.space.checkpoint(id, 9), Bytes::new());
            assert_eq!(stream.latest_checkpoint().await, Ok((7, Checkpoint::default())));
            bucket.overwrite(&stream.object_key(9), Bytes::new());
            assert!(matches!(put_seal(client.clone(), stream.object_key(9)).await, Ok(Occupant::Object)));
            assert!(matches!(put_seal(client, stream.object_key(10)).await, Ok(Occupant::Seal)));
        });
    }

    #[test]
    fn seal_is_recognized_despite_corrupt_responses() {
        run_with_bucket(Duration::from_secs(60), async |bucket| {
            bucket.change_faults(|faults| faults.corrupt_gets_per_mille = 500);
            let client = connect(&bucket);
            for _ in 0..10 {
                assert!(matches!(put_seal(client.clone(), ObjectKey::new("p/9")).await, Ok(Occupant::Seal)));
            }
        });
    }

    #[test]
    fn merge_stops_after_a_partial_epoch() {
        let slice = |(base, next): &(i64, i64)| LocatedSlice {
            object: ObjectLocation { bucket: 0, key: ObjectKey::new("o") },
            number: 0,
            header: SliceHeader {
                key: TopicIdPartition { topic_id: Uuid::ZERO, partition: PartitionIndex::new(0) },
                leader_epoch: LeaderEpoch::new(1),
                base: Offset::new(*base),
                next: Offset::new(*next),
                start: 0,
                end: 1,
                crc32c: 0,
                max_timestamp_ms: 0,
                log_start: Offset::ZERO,
                codec: Compression::None,
                raw_length: 1,
            },
        };
        let scanned = |end, slices: &[(i64, i64)]| {
            let end = Offset::new(end);
            let slices = slices.iter().map(slice).collect();
            WalEpochScanResult { end, slices, ..WalEpochScanResult::default() }
        };
        let merged = |first: &[(i64, i64)]| {
            let result = merge_epochs([(0, scanned(40, first)), (1, scanned(90, &[(40, 90)]))].into(), Offset::ZERO);
            (result.end.get(), result.slices.len())
        };
        assert_eq!(merged(&[(0, 20), (20, 40)]), (90, 3));
        assert_eq!(merged(&[(0, 20)]), (90, 1), "the next replay starts at 20");
        assert_eq!(merged(&[]), (90, 1), "the log holds all of the first WAL epoch");
    }

    #[test]
    fn checkpointed_log_state_is_rejected_if_its_wal_epoch_ends_below_it() {
        let wal_epochs = [wal_epoch(1, 0), wal_epoch(3, 40)];
        let is_valid_prefix = |epoch, start, end| {
            let epochs = vec![(LeaderEpoch::new(epoch), Offset::ZERO)];
            is_valid_prefix(
                &wal_epochs,
                &LogState { end: Offset::new(end), start: Offset::new(start), epochs, producers: Bytes::new() },
            )
        };
        assert_eq!(
            [is_valid_prefix(1, 0, 40), is_valid_prefix(1, 0, 41), is_valid_prefix(3, 0, 90)],
            [true, false, true]
        );
        assert!(!is_valid_prefix(3, 90, 90), "the state of an empty log saves no reads");

        let transferred = [WalEpoch { end: Some(Offset::new(40)), ..wal_epoch(1, 0) }];
        let state = |end| LogState {
            end: Offset::new(end),
            start: Offset::ZERO,
            epochs: vec![(LeaderEpoch::new(1), Offset::ZERO)],
            producers: Bytes::new(),
        };
        assert_eq!([40, 41].map(|end| super::is_valid_prefix(&transferred, &state(end))), [true, false]);
    }

    #[test]
    fn replay_resumes_only_within_the_same_stream() {
        let space = KeySpace::new("p", "i");
        let stream = |epoch| StreamId { broker: BrokerId::new(1), stream_epoch: BrokerEpoch::new(epoch) };
        let resume_at = |epoch, number| space.wal_object(stream(epoch), SEQUENCED_BASE + number);
        let newest = |resume_at: Option<ObjectKey>| newest_object_to_read(5000, &space, stream(7), resume_at.as_ref());
        assert_eq!([newest(None), newest(Some(resume_at(7, 1200)))], [5000, 1200]);
        assert_eq!(newest(Some(resume_at(8, 1200))), 5000, "the resume point is in a later stream");
        assert_eq!(newest(Some(resume_at(7, 5001))), 5000, "the resume point is newer than the checkpoint");
    }

    #[test]
    fn sealing_skips_gaps_left_by_deleted_objects() {
        let end = |numbers: &mut dyn Iterator<Item = u64>| {
            let listed: Vec<StreamEntry> = numbers.map(|number| StreamEntry { number, length: 1000 }).collect();
            first_seal_position(10, &listed)
        };
        assert_eq!(end(&mut (0..0)), 10);
        assert_eq!(end(&mut (10..20)), 20);
        assert_eq!(end(&mut (10..20).chain(21..24)), 20, "the later objects were uploaded concurrently");
        assert_eq!(end(&mut (10..20).chain(21..84)), 20, "the gap is within the largest upload window");
        assert_eq!(end(&mut (10..20).chain(21..85)), 85);
        assert_eq!(end(&mut (10..20).chain(21..90).chain(91..93)), 90);
    }

    #[test]
    fn objects_that_are_not_listed_get_an_entry() {
        let listed = [4, 5].map(|number| StreamEntry { number, length: 1000 }).into();
        let entries: Vec<_> =
            with_missing_entries(3..7, listed).iter().map(|entry| (entry.number, entry.length)).collect();
        assert_eq!(entries, [(3, HEAD_BYTES), (4, 1000), (5, 1000), (6, HEAD_BYTES)]);
    }

    #[test]
    fn sealing_starts_at_an_existing_seal() {
        let object = |number| StreamEntry { number, length: 1000 };
        let seal = |number| StreamEntry { number, length: SEAL_LENGTH };
        assert_eq!(first_seal_position(0, &[object(0), object(1), seal(2), object(3), seal(4)]), 2);
    }
}
