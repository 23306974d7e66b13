//! A share-partition in the memory of its leader.
//!
//! ```text
//!               acquire                accept
//!   Available ───────────► Acquired ───────────► Acknowledged
//!       ▲                    │   │   reject, or no delivery is left
//!       └────────────────────┘   └──────────────────────────────────► (Archiving) ──► Archived
//!        release, or the lock ends
//! ```
//!
//! # Invariants
//! - Only an available record is acquired, and only its holder can acknowledge it.
//! - The start offset passes a record only if that is complete, or no longer in the log.
//! - The version changes whenever [`SharePartition::to_stored`] has something new to store.

use std::ops::Range;
use std::time::Duration;

use bytes::Bytes;
use rangemap::RangeMap;
use sakia_protocol::api::error::ErrorCode;
use sakia_protocol::ids::Offset;

use super::acknowledgement::{AcknowledgeType, Acknowledgement};
use super::cursor::{BatchCursor, Selection};
use crate::share::state::{DeliveryState, RANGE_BYTES, ShareState, StoredDelivery, count_offsets, offset_after};

/// The most records that a fetch acquires beyond its limits in order to finish a batch. A client chooses the
/// number of records in a batch, and each can become a range of the stored state.
const FINISHED_BATCH_RECORDS_MAX: usize = 16_384;

/// The configs of a share group that its leaders apply.
#[derive(Clone, Copy, Debug)]
pub struct DeliveryConfig {
    /// `share.record.lock.duration.ms`.
    pub lock_duration: Duration,
    /// `share.delivery.count.limit`.
    pub delivery_limit: i16,
    /// The distance from the start offset within which records are acquired (`share.partition.max.record.locks`).
    pub max_locks: usize,
    /// `share.renew.acknowledge.enable`.
    pub allows_renewal: bool,
    /// Whether `errors.deadletterqueue.topic.name` is set.
    pub has_dead_letter_queue: bool,
}

/// Identifies a member among those that fetch from this leader.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub(super) struct Holder(pub(super) u64);

/// What a fetch may still acquire, in all of its partitions together.
#[derive(Clone, Copy, Debug)]
pub struct FetchBudget {
    pub records: usize,
    /// The limit on the bytes. The first batch of a response may exceed it.
    pub bytes: usize,
    /// Whether `records` must not be exceeded even in order to finish a batch (KIP-1206).
    pub is_record_limit: bool,
    /// The number of records after which the next batch starts a new range.
    pub range_records: usize,
}

/// Adjacent offsets that a fetch has acquired.
#[derive(Clone, PartialEq, Eq, Debug)]
pub struct AcquiredRange {
    pub offsets: Range<Offset>,
    pub delivery_count: i16,
}

/// The records that a fetch has acquired in one partition.
#[derive(Clone, PartialEq, Eq, Debug, Default)]
pub struct AcquiredRecords {
    pub ranges: Vec<AcquiredRange>,
    /// The whole batches that overlap the ranges.
    pub batches: Vec<Bytes>,
    batches_end: Option<Offset>,
}

impl AcquiredRecords {
    /// Wraps what another broker has acquired.
    pub fn relayed(ranges: Vec<AcquiredRange>, batches: Bytes) -> Self {
        Self { ranges, batches: vec![batches], batches_end: None }
    }

    /// Returns whether a later read from this offset would keep the ranges and the batches in ascending order.
    pub(super) fn is_before(&self, offset: Offset) -> bool {
        self.batches_end <= Some(offset)
    }

    pub(super) fn extend(&mut self, later: Self) {
        self.ranges.extend(later.ranges);
        self.batches.extend(later.batches);
        self.batches_end = later.batches_end;
    }
}

/// One fetch, as it acquires records in one partition after another.
#[derive(Debug)]
pub(super) struct Acquirer {
    pub(super) holder: Holder,
    pub(super) budget: FetchBudget,
    pub(super) acquired_bytes: usize,
}

/// Records that must be written to the dead-letter queue.
#[derive(Clone, PartialEq, Eq, Debug)]
pub struct DeadLetters {
    pub offsets: Range<Offset>,
    pub delivery_count: i16,
    /// Whether a member has rejected them. Otherwise they have reached the delivery limit.
    pub is_rejected: bool,
}

#[derive(Clone, Copy, PartialEq, Eq, Debug)]
enum RecordState {
    /// `attempted` is the number of records that were first acquired together with this one.
    Available {
        attempted: usize,
    },
    Acquired {
        attempted: usize,
        holder: Holder,
        deadline: Duration,
    },
    Acknowledged,
    /// `version` is the first version that has this state.
    Archiving {
        is_rejected: bool,
        version: u64,
    },
    Archived,
}

#[derive(Clone, Copy, PartialEq, Eq, Debug)]
struct Delivery {
    count: i16,
    state: RecordState,
}

impl Delivery {
    /// Ends a lock without completing the record, unless it has no delivery left.
    fn released(self, config: &DeliveryConfig) -> Self {
        let RecordState::Acquired { attempted, .. } = self.state else { return self };
        if self.count >= config.delivery_limit {
            return self.abandoned(false, config);
        }
        Self { state: RecordState::Available { attempted }, ..self }
    }

    fn abandoned(self, is_rejected: bool, config: &DeliveryConfig) -> Self {
        let state = if config.has_dead_letter_queue {
            RecordState::Archiving { is_rejected, version: 0 }
        } else {
            RecordState::Archived
        };
        Self { state, ..self }
    }
}

/// Adjacent available offsets that have been delivered equally often.
struct AvailableRange {
    offsets: Range<Offset>,
    count: i16,
    attempted: usize,
}

impl AvailableRange {
    /// Returns how many records may be acquired at once, if they have failed so often that one of them may be the
    /// cause.
    ///
    /// As in Kafka, each attempt from half of the limit on has half as many, and the last attempt has only one. The
    /// records that merely shared a batch with the culprit therefore get through.
    fn isolation_limit(&self, config: &DeliveryConfig) -> Option<usize> {
        let threshold = ((config.delivery_limit + 1) / 2).max(2);
        let halvings = u32::try_from(self.count - threshold).ok()? + 1;
        let is_last = self.count >= config.delivery_limit - 1;
        Some(if is_last { 1 } else { self.attempted.checked_shr(halvings).unwrap_or(0).max(1) })
    }
}

#[derive(Debug)]
pub(super) struct SharePartition {
    start_offset: Offset,
    /// The offsets from the start offset on that have ever been acquired or archived. All others are available.
    deliveries: RangeMap<Offset, Delivery>,
    /// No offset from the start offset up to this one is available.
    search_from: Offset,
    version: u64,
}

impl SharePartition {
    pub(super) fn new(start_offset: Offset, stored: &ShareState, config: &DeliveryConfig) -> Self {
        let deliveries = stored.deliveries.iter().map(|(offsets, &StoredDelivery { count, state })| {
            let state = match state {
                DeliveryState::Available => RecordState::Available { attempted: count_offsets(offsets) },
                DeliveryState::Acknowledged => RecordState::Acknowledged,
                DeliveryState::Archiving => {
                    RecordState::Archiving { is_rejected: count < config.delivery_limit, version: 0 }
                }
                DeliveryState::Archived => RecordState::Archived,
            };
            (offsets.clone(), Delivery { count, state })
        });
        let mut partition =
            Self { start_offset, deliveries: deliveries.collect(), search_from: start_offset, version: 0 };
        partition.advance_start();
        partition
    }

    pub(super) fn version(&self) -> u64 {
        self.version
    }

    /// Starts a new version although nothing has changed, so that the state is written again.
    pub(super) fn touch(&mut self) {
        self.version += 1;
    }

    pub(super) fn to_stored(&self) -> ShareState {
        let deliveries = self.deliveries.iter().filter_map(|(offsets, &Delivery { count, state })| {
            let (count, state) = match state {
                RecordState::Available { .. } => (count, DeliveryState::Available),
                RecordState::Acquired { .. } if count == 1 => return None,
                RecordState::Acquired { .. } => (count - 1, DeliveryState::Available),
                RecordState::Acknowledged => (count, DeliveryState::Acknowledged),
                RecordState::Archiving { .. } => (count, DeliveryState::Archiving),
                RecordState::Archived => (count, DeliveryState::Archived),
            };
            Some((offsets.clone(), StoredDelivery { count, state }))
        });
        ShareState { start_offset: Some(self.start_offset), deliveries: deliveries.collect() }
    }

    /// Estimates the memory. Every locked record counts as a range, because its acknowledgement can make it one.
    pub(super) fn bytes(&self) -> usize {
        let ranges = self.deliveries.iter().map(|(offsets, delivery)| match delivery.state {
            RecordState::Acquired { .. } => count_offsets(offsets),
            _ => 1,
        });
        ranges.sum::<usize>() * RANGE_BYTES
    }

    /// Returns the time at which the first lock expires, if there is any lock.
    pub(super) fn next_deadline(&self) -> Option<Duration> {
        let deadlines = self.deliveries.iter().filter_map(|(_, delivery)| match delivery.state {
            RecordState::Acquired { deadline, .. } => Some(deadline),
            _ => None,
        });
        deadlines.min()
    }

    /// Returns the records that are stored as archiving. Any others could still be delivered again by the next leader.
    pub(super) fn dead_letters(&self, stored_version: u64) -> Vec<DeadLetters> {
        let letters = self.deliveries.iter().filter_map(|(offsets, delivery)| {
            let RecordState::Archiving { is_rejected, version } = delivery.state else { return None };
            let letters = DeadLetters { offsets: offsets.clone(), delivery_count: delivery.count, is_rejected };
            (version <= stored_version).then_some(letters)
        });
        letters.collect()
    }

    /// Returns the first offset that can be acquired, and how many offsets from it on the limit on locks allows.
    pub(super) fn next_fetch(&mut self, config: &DeliveryConfig) -> Option<(Offset, usize)> {
        let offset = self.next_available(self.search_from).offsets.start;
        self.search_from = offset;
        let lockable = count_offsets(&(offset..self.window_end(config)));
        (lockable > 0).then_some((offset, lockable))
    }

    fn end_offset(&self) -> Offset {
        self.deliveries.last_range_value().map_or(self.start_offset, |(offsets, _)| offsets.end)
    }

    /// Returns the offset from which nothing can be acquired, except in order to finish a batch.
    fn window_end(&self, config: &DeliveryConfig) -> Offset {
        offset_after(self.start_offset, config.max_locks).max(self.end_offset())
    }

    fn next_available(&self, from: Offset) -> AvailableRange {
        let mut start = from.max(self.search_from);
        let unbounded = offset_after(start, usize::MAX);
        for (offsets, delivery) in self.deliveries.overlapping(&(start..unbounded)) {
            if start < offsets.start {
                return AvailableRange { offsets: start..offsets.start, count: 0, attempted: 0 };
            }
            if let RecordState::Available { attempted } = delivery.state {
                return AvailableRange { offsets: start..offsets.end, count: delivery.count, attempted };
            }
            start = offsets.end;
        }
        AvailableRange { offsets: start..unbounded, count: 0, attempted: 0 }
    }

    /// Locks the available records of a read, as far as the fetch's budget allows. On its way, it archives the offsets
    /// that compaction has removed and those of aborted transactions.
    pub(super) fn acquire(
        &mut self,
        cursor: &mut BatchCursor,
        fetch: &mut Acquirer,
        config: &DeliveryConfig,
        now: Duration,
    ) -> AcquiredRecords {
        let mut ranges = Vec::new();
        let mut selection = Selection::default();
        let mut position = cursor.floor();
        while fetch.budget.records > 0 {
            let available = self.next_available(position);
            let start = available.offsets.start;
            let lockable = count_offsets(&(start..self.window_end(config)));
            let Some(batch) = cursor.seek(start).filter(|_| lockable > 0) else { break };
            if start < batch.offsets.start || batch.is_aborted {
                position =
                    available.offsets.end.min(if batch.is_aborted { batch.offsets.end } else { batch.offsets.start });
                self.set(start..position, Delivery { count: available.count, state: RecordState::Archived });
                self.advance_start();
                continue;
            }
            let isolation_limit = available.isolation_limit(config);
            if isolation_limit.is_some() && !ranges.is_empty() {
                break;
            }
            let wanted = fetch.budget.records.min(lockable);
            let (soft_limit, hard_limit) = if fetch.budget.is_record_limit {
                (wanted, wanted.min(isolation_limit.unwrap_or(usize::MAX)))
            } else {
                (
                    wanted.min(fetch.budget.range_records.max(1)),
                    isolation_limit.unwrap_or(wanted + FINISHED_BATCH_RECORDS_MAX),
                )
            };
            let end = available.offsets.end.min(offset_after(start, hard_limit));
            position = select(cursor, start..offset_after(start, soft_limit).min(end), fetch, &mut selection).min(end);
            let offsets = start..position;
            if offsets.is_empty() {
                // The response is full.
                fetch.budget.records = 0;
                break;
            }
            fetch.budget.records = fetch.budget.records.saturating_sub(count_offsets(&offsets));
            let attempted = if available.count == 0 { count_offsets(&offsets) } else { available.attempted };
            let state = RecordState::Acquired { attempted, holder: fetch.holder, deadline: now + config.lock_duration };
            let delivery_count = available.count.saturating_add(1);
            self.deliveries.insert(offsets.clone(), Delivery { count: delivery_count, state });
            ranges.push(AcquiredRange { offsets, delivery_count });
            if isolation_limit.is_some() {
                break;
            }
        }
        AcquiredRecords { ranges, batches_end: selection.end, batches: cursor.slices(selection).collect() }
    }

    /// Applies all of a member's acknowledgements, or none. Those below the start offset are ignored.
    pub(super) fn acknowledge(
        &mut self,
        holder: Holder,
        acknowledgements: &[Acknowledgement],
        config: &DeliveryConfig,
        now: Duration,
    ) -> Result<(), ErrorCode> {
        let mut changes = Vec::new();
        for Acknowledgement { offsets, kind } in acknowledgements.iter().filter(|it| it.offsets.end > self.start_offset)
        {
            let offsets = offsets.start.max(self.start_offset)..offsets.end;
            if offsets.end > self.end_offset() && !self.deliveries.is_empty() {
                return Err(ErrorCode::InvalidRequest);
            }
            if self.deliveries.gaps(&offsets).next().is_some() {
                return Err(ErrorCode::InvalidRecordState);
            }
            for (known, &delivery) in self.deliveries.overlapping(&offsets) {
                let attempted = match delivery.state {
                    RecordState::Acquired { attempted, holder: owner, .. } if owner == holder => attempted,
                    _ => return Err(ErrorCode::InvalidRecordState),
                };
                let next = match kind {
                    AcknowledgeType::Gap => Delivery { state: RecordState::Archived, ..delivery },
                    AcknowledgeType::Accept => Delivery { state: RecordState::Acknowledged, ..delivery },
                    AcknowledgeType::Release => delivery.released(config),
                    AcknowledgeType::Reject => delivery.abandoned(true, config),
                    AcknowledgeType::Renew if config.allows_renewal => {
                        let deadline = now + config.lock_duration;
                        Delivery { state: RecordState::Acquired { attempted, holder, deadline }, ..delivery }
                    }
                    AcknowledgeType::Renew => return Err(ErrorCode::InvalidRecordState),
                };
                changes.push((known.start.max(offsets.start)..known.end.min(offsets.end), next));
            }
        }
        self.apply(changes);
        Ok(())
    }

    /// Ends the locks whose holder and deadline `is_ended` accepts.
    pub(super) fn release(&mut self, is_ended: impl Fn(Holder, Duration) -> bool, config: &DeliveryConfig) {
        let ended = self.deliveries.iter().filter(|(_, delivery)| {
            matches!(delivery.state, RecordState::Acquired { holder, deadline, .. } if is_ended(holder, deadline))
        });
        self.apply(ended.map(|(offsets, delivery)| (offsets.clone(), delivery.released(config))).collect());
    }

    /// Completes records that are in the dead-letter queue now.
    pub(super) fn archive(&mut self, letters: &[DeadLetters]) {
        let archived = letters.iter().filter(|letters| letters.offsets.end > self.start_offset).map(|letters| {
            let offsets = letters.offsets.start.max(self.start_offset)..letters.offsets.end;
            (offsets, Delivery { count: letters.delivery_count, state: RecordState::Archived })
        });
        self.apply(archived.collect());
    }

    /// Forgets the records that retention or an administrator has deleted.
    pub(super) fn follow_log_start(&mut self, log_start_offset: Offset) {
        if log_start_offset > self.start_offset {
            self.move_start(log_start_offset);
            self.advance_start();
        }
    }

    fn apply(&mut self, changes: Vec<(Range<Offset>, Delivery)>) {
        changes.into_iter().for_each(|(offsets, delivery)| self.set(offsets, delivery));
        self.advance_start();
    }

    fn set(&mut self, offsets: Range<Offset>, mut delivery: Delivery) {
        assert!(offsets.start >= self.start_offset, "complete records never change");
        self.version += u64::from(!matches!(delivery.state, RecordState::Acquired { .. }));
        match &mut delivery.state {
            RecordState::Available { .. } => self.search_from = self.search_from.min(offsets.start),
            RecordState::Archiving { version, .. } => *version = self.version,
            _ => {}
        }
        self.deliveries.insert(offsets, delivery);
    }

    fn advance_start(&mut self) {
        while let Some((offsets, delivery)) = self.deliveries.first_range_value()
            && offsets.start == self.start_offset
            && matches!(delivery.state, RecordState::Acknowledged | RecordState::Archived)
        {
            self.move_start(offsets.end);
        }
    }

    fn move_start(&mut self, start_offset: Offset) {
        self.deliveries.remove(self.start_offset..start_offset);
        self.start_offset = start_offset;
        self.search_from = self.search_from.max(start_offset);
        self.version += 1;
    }
}

/// Selects adjacent batches from the one that has the first of `offsets`, until they cover all of them, the next one
/// cannot be delivered, or it does not fit into the response. Returns the end of the last one.
fn select(cursor: &mut BatchCursor, offsets: Range<Offset>, fetch: &mut Acquirer, selection: &mut Selection) -> Offset {
    let mut end = offsets.start;
    while end < offsets.end
        && let Some(batch) = cursor.seek(end).filter(|batch| batch.offsets.start <= end && !batch.is_aborted)
    {
        if !selection.ends_with(&batch) {
            let bytes = fetch.acquired_bytes + batch.bytes.len();
            if fetch.acquired_bytes > 0 && bytes > fetch.budget.bytes {
                break;
            }
            fetch.acquired_bytes = bytes;
            selection.push(&batch);
        }
        end = batch.offsets.end;
    }
    end
}
