//! Decides how the leader responds to a replica fetch for one partition: with object references, record batches,
//! nothing yet, or an error.
//!
//! This module performs no I/O. A fetch passes through [`check_fetch`], `LeaderState::on_follower_fetch` and [`plan`],
//! which runs again each time a delayed fetch wakes up. [`early_references`] may add to the plan, and
//! `LeaderState::on_response_sent` then records the response.
//!
//! A response carries either references or batches for a partition, never both (R9), and R12 decides which. Only slices
//! of the current leader epoch are sent as references, because they are certain to be in the leader's log and the
//! follower can identify them by their epoch. Records of older epochs use direct replication, unless
//! the follower is a new replica (see [`super::fill_plan`]).

use std::collections::BTreeSet;
use std::time::Duration;

use sakia_protocol::epoch_cache::EpochCache;
use sakia_protocol::ids::{BrokerEpoch, BrokerId, LeaderEpoch, Offset, TopicIdPartition};
use sakia_remote::ObjectReference;
use sakia_remote::wal::fetch_tags::{FetchPreference, FetchSequence};
use usize_cast::IntoUsize;

use super::leader::LeaderState;
use super::limits::{InFlightLimit, REFERENCES_PER_RESPONSE_MAX};
use super::progress::{DeliveryMode, FollowerProgress};
use super::read_ahead::{MissingObjects, ReadAheadLimit};
use super::truncation::{EpochEndOffset, EpochHistory, diverging_epoch};
use super::upload::UploadProgress;
use super::wal_index::{IndexedSlice, WalIndex};

/// One partition's entry in a follower's fetch request.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub struct ReplicaFetch {
    pub broker: BrokerId,
    pub broker_epoch: Option<BrokerEpoch>,
    /// Orders this fetch relative to the follower's other fetches.
    pub sequence: FetchSequence,
    /// The current leader epoch as known to the follower.
    pub leader_epoch: Option<LeaderEpoch>,
    /// The fetch offset, which is the follower's written offset (R1).
    pub fetch_offset: Offset,
    /// The leader epoch of the follower's last record.
    pub last_fetched_epoch: Option<LeaderEpoch>,
    pub log_start: Option<Offset>,
    /// Whether the follower accepts object references.
    pub wants: FetchPreference,
    /// The offset below which the follower requires direct replication.
    pub fallback_until: Option<Offset>,
}

/// A fetch that has been validated against the leader's epoch and log.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub struct CheckedFetch(ReplicaFetch);

impl CheckedFetch {
    pub fn fetch(&self) -> &ReplicaFetch {
        &self.0
    }
}

#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub enum ReplicaFetchError {
    /// `UNKNOWN_LEADER_EPOCH` (75): this broker's metadata is older than the follower's. The follower retries.
    UnknownLeaderEpoch,
    /// `FENCED_LEADER_EPOCH` (74): the follower's leader epoch is older or missing. It must refresh its metadata.
    FencedLeaderEpoch,
    /// The logs have diverged. The follower must truncate according to this diverging epoch and fetch again.
    Diverging(EpochEndOffset),
    /// `OFFSET_OUT_OF_RANGE` (1): the follower must reset its log to the leader's log start offset.
    OutOfRange,
}

/// The state of the leader's log against which a fetch is validated.
#[derive(Clone, Copy, Debug)]
pub struct LeaderLog<'a> {
    /// The base offset of the first local batch, or the log end offset if the log is empty. Followers copy whole
    /// batches, even if the log start offset is inside one.
    pub start: Offset,
    /// The log end offset. A follower may have written records that the leader has appended but not yet written (R1).
    pub log_end_offset: Offset,
    pub epochs: &'a EpochCache,
}

/// Validates a replica fetch's leader epoch, last fetched epoch and offset.
///
/// # Errors
/// Returns the reason for rejecting the fetch. A rejected fetch must not update the follower's progress, because the
/// follower's log may not be a prefix of the leader's.
pub fn check_fetch(
    fetch: ReplicaFetch,
    leader: &LeaderState,
    log: LeaderLog<'_>,
) -> Result<CheckedFetch, ReplicaFetchError> {
    match fetch.leader_epoch {
        Some(epoch) if epoch > leader.leader_epoch() => return Err(ReplicaFetchError::UnknownLeaderEpoch),
        Some(epoch) if epoch == leader.leader_epoch() => {}
        _ => return Err(ReplicaFetchError::FencedLeaderEpoch),
    }
    if fetch.fetch_offset < log.start {
        return Err(ReplicaFetchError::OutOfRange);
    }
    let history = EpochHistory {
        epochs: log.epochs,
        leader_epoch: leader.leader_epoch(),
        epoch_start: leader.epoch_start(),
        end: log.log_end_offset,
    };
    if let Some(last_epoch) = fetch.last_fetched_epoch
        && let Some(diverging_epoch) = diverging_epoch(history, last_epoch, fetch.fetch_offset)
    {
        return Err(ReplicaFetchError::Diverging(diverging_epoch));
    }
    if fetch.fetch_offset > log.log_end_offset {
        return Err(ReplicaFetchError::OutOfRange);
    }
    Ok(CheckedFetch(fetch))
}

/// The reason for using direct replication instead of references. It labels the cross-zone bytes metric.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub enum FallbackReason {
    /// The partition does not use the remote WAL, or the follower does not accept references.
    NoReferences,
    /// The follower requested direct replication up to an offset that it has not reached.
    FollowerRequested,
    /// The offset precedes the WAL index, falls in a gap between uploads, or belongs to an older epoch.
    Behind,
    /// The upload is overdue, or the upload queue is full.
    UploadLate,
    /// The follower received references but made no progress within the fallback time, or keeps falling behind.
    NoProgress,
    /// The records were not uploaded because direct replication is cheaper (`remote.wal.adaptive.enable`).
    Adaptive,
    /// The records were not uploaded because the bucket would throttle a producer.
    LimitedProducer,
    /// Compaction has processed the offset, so the WAL objects no longer match the log.
    Compacted,
}

#[derive(Clone, PartialEq, Eq, Debug)]
pub enum FetchPlan {
    /// Send references to these contiguous slices.
    References(Vec<IndexedSlice>),
    /// Send the record batches in `from..below` directly.
    Direct { from: Offset, below: Offset, reason: FallbackReason },
    /// Send nothing yet. Plan again after the next append, write or upload, and no later than `until`.
    Empty { until: Option<Duration> },
}

#[derive(Clone, Copy, Debug)]
pub struct FetchPlanContext<'a> {
    pub key: TopicIdPartition,
    pub leader: &'a LeaderState,
    /// The progress of the fetching replica. If it is `None`, nothing is sent.
    pub follower: Option<&'a FollowerProgress>,
    /// The partition's upload progress, or `None` if it does not use the remote WAL.
    pub upload: Option<&'a UploadProgress>,
    /// The offset below which the leader's log is compacted. No references are sent for earlier offsets (R9).
    pub compacted_end: Offset,
    pub index: &'a WalIndex,
    /// The size limit for the objects in a response.
    pub bytes_max: u64,
    /// The size limit for this partition's slices in a response, which a throttle may lower. One slice may exceed it.
    pub partition_bytes_max: u64,
    /// The last objects that may be referenced for a lagging partition (see `read_ahead`).
    pub read_ahead_limit: ReadAheadLimit,
    pub in_flight_limit: InFlightLimit,
    /// The value of `remote.wal.fallback.after.ms`.
    pub fallback_after: Duration,
    /// The current time since broker start.
    pub now: Duration,
}

/// Plans the response to an accepted fetch. References are charged to `budget` here. The caller charges record batches
/// after reading them.
pub fn plan(fetch: &CheckedFetch, context: FetchPlanContext<'_>, budget: &mut ResponseBudget) -> FetchPlan {
    let fetch = fetch.fetch();
    let written_offset = context.leader.written_offset();
    let Some(progress) = context.follower else { return FetchPlan::Empty { until: None } };
    let Some(upload) = context.upload.filter(|_| accepts_references(fetch, context)) else {
        let is_compacted = fetch.fetch_offset < context.compacted_end;
        let reason = if is_compacted { FallbackReason::Compacted } else { FallbackReason::NoReferences };
        return match sent_status(fetch.fetch_offset, progress, context) {
            // The follower fetched again before writing the previous batches. Resending them would double the traffic.
            SentStatus::InFlight { by: DeliveryMode::Direct, until, .. } => FetchPlan::Empty { until: Some(until) },
            SentStatus::InFlight { .. } | SentStatus::Nothing | SentStatus::TimedOut => {
                direct(fetch.fetch_offset, written_offset, reason)
            }
        };
    };
    let (from, until) = match sent_status(fetch.fetch_offset, progress, context) {
        SentStatus::Nothing => (fetch.fetch_offset, None),
        SentStatus::TimedOut => return direct(fetch.fetch_offset, written_offset, FallbackReason::NoProgress),
        SentStatus::InFlight { next, by: DeliveryMode::Reference, .. } if requires_direct(fetch) => {
            return direct(fetch.fetch_offset, written_offset.min(next), FallbackReason::FollowerRequested);
        }
        SentStatus::InFlight { by: DeliveryMode::Direct, until, .. } => return FetchPlan::Empty { until: Some(until) },
        SentStatus::InFlight { next, until, .. } if is_in_flight_limit_reached(fetch.fetch_offset, next, context) => {
            return FetchPlan::Empty { until: Some(until) };
        }
        SentStatus::InFlight { next, until, .. } => (next, Some(until)),
    };
    if requires_direct(fetch) {
        return direct(fetch.fetch_offset, written_offset, FallbackReason::FollowerRequested);
    }
    let is_limited = is_read_ahead_limited(progress, context);
    let read_ahead_limit = if is_limited { context.read_ahead_limit } else { ReadAheadLimit::ALL };
    if read_ahead_limit.is_direct && from == fetch.fetch_offset {
        return direct(from, written_offset, FallbackReason::NoProgress);
    }
    let epoch = context.leader.leader_epoch();
    let slices = context.index.references_from(context.key, from);
    let slices = slices.take_while(|slice| slice.leader_epoch == epoch);
    let mut slices = slices.take(context.in_flight_limit.slices).peekable();
    if slices.peek().is_some() {
        let due = slices.take_while(|slice| read_ahead_limit.allows(slice.object.sequence));
        let admitted = budget.admit(due, context);
        // Slices beyond the read-ahead limit or the response budget are left for the next fetch.
        return if admitted.is_empty() { FetchPlan::Empty { until } } else { FetchPlan::References(admitted) };
    }
    if from > fetch.fetch_offset {
        // References are in flight, and a direct response would duplicate them. Wait until they are written or time
        // out.
        return FetchPlan::Empty { until };
    }
    without_references(from, upload, context)
}

/// Returns the references that a response with `plan` carries for contiguous slices, leaving out those that the
/// follower has received early.
pub fn contiguous_references(plan: &FetchPlan, context: FetchPlanContext<'_>) -> Vec<IndexedSlice> {
    let (FetchPlan::References(slices), Some(progress)) = (plan, context.follower) else { return Vec::new() };
    slices.iter().filter(|slice| !progress.was_referenced_early(slice.base)).copied().collect()
}

/// Returns the slices to reference in addition to `plan`, and charges them to `budget`: those whose uploads have
/// overtaken an earlier one (R9).
///
/// The follower downloads them while the earlier upload is still in flight. It also downloads each object only once,
/// although some of its partitions can append their slices later than others (R26).
pub fn early_references(
    fetch: &CheckedFetch,
    plan: &FetchPlan,
    context: FetchPlanContext<'_>,
    budget: &mut ResponseBudget,
) -> Vec<IndexedSlice> {
    let fetch = fetch.fetch();
    let upload = context.upload.filter(|upload| upload.has_finished_early());
    let (Some(upload), Some(progress)) = (upload, context.follower) else { return Vec::new() };
    let is_direct = matches!(plan, FetchPlan::Direct { .. })
        || progress.in_flight().is_some_and(|in_flight| in_flight.mode == DeliveryMode::Direct);
    let is_limited = is_read_ahead_limited(progress, context);
    if is_direct || is_limited || !accepts_references(fetch, context) || requires_direct(fetch) {
        return Vec::new();
    }
    // The follower has to buffer these slices together with all earlier ones that it has not written. Each keeps its
    // whole object in memory, with the slices of the other partitions.
    let mut unwritten_bytes = 0;
    let unwritten = context.index.slices_from(context.key, fetch.fetch_offset).take(context.in_flight_limit.slices);
    let fitting = unwritten.take_while(|slice| {
        unwritten_bytes += slice.raw_length.max(slice.object.object_length).into_usize();
        unwritten_bytes <= context.in_flight_limit.bytes
    });
    // A follower that has received records directly can be beyond the first pending upload.
    let contiguous_end = match plan {
        FetchPlan::References(slices) => slices.last().map(|slice| slice.next),
        _ => progress.in_flight().map(|in_flight| in_flight.next),
    };
    let gap = upload.in_flight().max(contiguous_end.unwrap_or(fetch.fetch_offset));
    let early = fitting.filter(|slice| slice.base > gap && !progress.was_referenced_early(slice.base));
    budget.admit(early, context)
}

/// Returns whether the follower wants references, and the objects at its fetch offset still match the log (R9).
fn accepts_references(fetch: &ReplicaFetch, context: FetchPlanContext<'_>) -> bool {
    fetch.wants == FetchPreference::References && fetch.fetch_offset >= context.compacted_end
}

/// Returns whether the read-ahead limit applies to this partition. Direct replication includes the caught-up ones,
/// because their downloads would fill the follower's memory and stop its fetches for the lagging ones.
fn is_read_ahead_limited(progress: &FollowerProgress, context: FetchPlanContext<'_>) -> bool {
    context.read_ahead_limit.is_direct || is_behind(progress, context)
}

/// Returns whether the follower has lagged for longer than the fallback time.
fn is_behind(progress: &FollowerProgress, context: FetchPlanContext<'_>) -> bool {
    !progress.is_caught_up(context.leader.written_offset(), context.now, context.fallback_after)
}

/// Returns the objects that a lagging follower needs for this partition.
///
/// Returns `None` if the follower is caught up or uses direct replication. A partition that has stalled on earlier
/// references therefore holds back the other partitions for at most the fallback time.
pub fn missing_objects(fetch: &CheckedFetch, context: FetchPlanContext<'_>) -> Option<MissingObjects> {
    let fetch = fetch.fetch();
    let progress = context.follower.filter(|progress| is_behind(progress, context))?;
    if context.upload.is_none() || !accepts_references(fetch, context) || requires_direct(fetch) {
        return None;
    }
    match sent_status(fetch.fetch_offset, progress, context) {
        SentStatus::Nothing | SentStatus::InFlight { by: DeliveryMode::Reference, .. } => {}
        SentStatus::InFlight { .. } | SentStatus::TimedOut => return None,
    }
    let first = context.index.references_from(context.key, fetch.fetch_offset).next()?;
    let is_referenced = first.leader_epoch == context.leader.leader_epoch();
    let is_in_same_stream = |object: &ObjectReference| object.is_sequenced() == first.object.is_sequenced();
    let last = context.index.newest_object(context.key).filter(is_in_same_stream).unwrap_or(first.object);
    is_referenced.then_some(MissingObjects { first: first.object.sequence, last: last.sequence })
}

/// Returns whether the references in flight have reached the limit of what a follower can buffer.
fn is_in_flight_limit_reached(end: Offset, next: Offset, context: FetchPlanContext<'_>) -> bool {
    let slices = context.index.references_from(context.key, end).take_while(|slice| slice.base < next);
    let mut bytes = 0;
    let mut count = 0;
    for slice in slices {
        bytes += slice.raw_length.into_usize();
        count += 1;
        if bytes >= context.in_flight_limit.bytes || count >= context.in_flight_limit.slices {
            return true;
        }
    }
    false
}

pub(super) fn requires_direct(fetch: &ReplicaFetch) -> bool {
    fetch.fallback_until.is_some_and(|until| fetch.fetch_offset < until)
}

/// The status of data that was sent to the follower beyond its written offset.
pub(super) enum SentStatus {
    /// Everything that was sent has been written.
    Nothing,
    /// The records below `next` were sent, and time out at `until`.
    InFlight { next: Offset, by: DeliveryMode, until: Duration },
    /// The follower made no progress on the data within the fallback time.
    TimedOut,
}

pub(super) fn sent_status(end: Offset, progress: &FollowerProgress, context: FetchPlanContext<'_>) -> SentStatus {
    match progress.in_flight() {
        Some(in_flight) if in_flight.next > end => {
            let until = in_flight.at + context.fallback_after;
            if context.now >= until {
                return SentStatus::TimedOut;
            }
            SentStatus::InFlight { next: in_flight.next, by: in_flight.mode, until }
        }
        _ => SentStatus::Nothing,
    }
}

/// Plans the response when the index has no slice at `from`: either wait for an upload or fall back to direct
/// replication.
fn without_references(from: Offset, upload: &UploadProgress, context: FetchPlanContext<'_>) -> FetchPlan {
    let written_offset = context.leader.written_offset();
    // Computed lazily, because most partitions have nothing to send.
    let below = || {
        let indexed = context.index.next_indexed_offset(context.key, from).filter(|indexed| *indexed > from);
        written_offset.min(indexed.unwrap_or(written_offset))
    };
    if upload.is_in_fallback() {
        return direct(from, below(), FallbackReason::UploadLate);
    }
    let gap_reason = upload.bypass_reason(from).unwrap_or(FallbackReason::Behind);
    match upload.wait_until(from) {
        Some(until) if context.now < until => FetchPlan::Empty { until: Some(until) },
        Some(_) => direct(from, below(), FallbackReason::UploadLate),
        // Nothing is appended at this offset yet, or it will be enqueued for upload at the end of this event loop
        // iteration.
        None if from >= upload.enqueued_end() => FetchPlan::Empty { until: None },
        None if from < upload.in_flight() => direct(from, below().min(upload.in_flight()), gap_reason),
        None => direct(from, below(), gap_reason),
    }
}

pub(super) fn direct(from: Offset, below: Offset, reason: FallbackReason) -> FetchPlan {
    if from < below { FetchPlan::Direct { from, below, reason } } else { FetchPlan::Empty { until: None } }
}

/// The remaining capacity of a fetch response, in record bytes and in bytes of referenced objects (R9).
#[derive(Clone, Debug)]
pub struct ResponseBudget {
    bytes_left: u64,
    is_empty: bool,
    objects_max: usize,
    objects: BTreeSet<ObjectReference>,
    object_bytes: u64,
    /// Fill objects have a size limit of their own, so that they do not displace the objects of in-sync followers.
    fill_bytes: u64,
    /// The sequence number of the first object that did not fit. No later partition may reference it or any later
    /// object.
    first_rejected: Option<u64>,
}

impl ResponseBudget {
    /// Creates a budget of `bytes_max`. The first batch of the response may exceed it.
    pub fn new(bytes_max: u64) -> Self {
        Self {
            bytes_left: bytes_max,
            is_empty: true,
            objects_max: REFERENCES_PER_RESPONSE_MAX,
            objects: BTreeSet::new(),
            object_bytes: 0,
            fill_bytes: 0,
            first_rejected: None,
        }
    }

    /// Divides the object count limit among the shards that build the response, with one spare share for a shard that
    /// is queried twice.
    pub fn shared(self, shards: usize) -> Self {
        Self { objects_max: (REFERENCES_PER_RESPONSE_MAX / (shards + 1)).max(1), ..self }
    }

    /// Returns the remaining record bytes. The first partition with data may exceed this by one batch.
    pub fn bytes_left(&self) -> u64 {
        self.bytes_left
    }

    /// Returns whether the response has no record bytes yet, in which case the next batch is included whatever its
    /// size.
    pub fn is_empty(&self) -> bool {
        self.is_empty
    }

    pub fn consume_bytes(&mut self, bytes: u64) {
        self.bytes_left = self.bytes_left.saturating_sub(bytes);
        self.is_empty &= bytes == 0;
    }

    /// Admits slices while their objects fit. An object is charged in full at its first reference, so its other slices
    /// add no cost, and neither does a slice that was referenced early.
    fn admit(
        &mut self,
        slices: impl Iterator<Item = IndexedSlice>,
        context: FetchPlanContext<'_>,
    ) -> Vec<IndexedSlice> {
        let mut raw_left = context.partition_bytes_max;
        let mut admitted = Vec::new();
        for slice in slices {
            if context.follower.is_some_and(|progress| progress.was_referenced_early(slice.base)) {
                admitted.push(slice);
                continue;
            }
            let object = slice.object;
            let raw = u64::from(slice.raw_length);
            if self.first_rejected.is_some_and(|first_rejected| object.sequence >= first_rejected)
                || (raw > raw_left && !admitted.is_empty())
            {
                break;
            }
            if !self.objects.contains(&object) {
                let bytes = self.object_bytes + u64::from(object.object_length);
                let fits =
                    (bytes <= context.bytes_max || self.object_bytes == 0) && self.objects.len() < self.objects_max;
                if !fits && !self.objects.is_empty() {
                    self.first_rejected = Some(object.sequence);
                    break;
                }
                self.objects.insert(object);
                self.object_bytes = bytes;
            }
            raw_left = raw_left.saturating_sub(raw);
            admitted.push(slice);
        }
        admitted
    }

    /// Admits fill objects while they fit and at least half of the response's references remain. The first one may
    /// exceed the size limit.
    pub(super) fn admit_fill(
        &mut self,
        slices: impl Iterator<Item = IndexedSlice>,
        bytes_max: u64,
        mut raw_left: u64,
    ) -> Vec<IndexedSlice> {
        let mut admitted = Vec::new();
        for slice in slices {
            let raw = u64::from(slice.raw_length);
            let fits = (self.fill_bytes + raw <= bytes_max || self.fill_bytes == 0)
                && self.objects.len() < self.objects_max.div_ceil(2);
            if !fits || (raw > raw_left && !admitted.is_empty()) {
                break;
            }
            self.objects.insert(slice.object);
            self.fill_bytes += raw;
            raw_left = raw_left.saturating_sub(raw);
            admitted.push(slice);
        }
        admitted
    }
}
