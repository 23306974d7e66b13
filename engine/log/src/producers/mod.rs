//! Producer state of a partition: sequence validation, duplicate detection and open transactions.
//!
//! This module performs no I/O. A batch is checked before it is copied into the tail and recorded afterwards. The state
//! is rebuilt from a snapshot (see `snapshot`) and the batches after it, so it equals the result of replaying the log,
//! apart from the producers that have expired or been evicted.
//!
//! The rules are the same as in Kafka:
//! - A retry of one of a producer's last five batches gets the original offsets, once the original is acknowledged
//!   (R4). Unlike in Kafka, it is out of order if the original's transaction has ended.
//! - A batch with an older producer epoch is fenced.
//! - Sequence numbers are consecutive within an epoch and wrap from 2^31-1 to 0. A new epoch starts at 0.
//! - An unknown producer may start at any sequence number, except in a transaction of version 2.
//! - A transaction is open from its producer's first transactional batch until that producer's next marker. In between,
//!   the producer may write only transactional batches, and it is neither expired nor evicted.
//! - A marker with an older producer epoch or coordinator epoch is fenced.
//!
//! The state holds at most `PRODUCER_IDS_MAX` producers, each with at most five batches, oldest first.
//!
//! `manager` holds the state at the log end offset, and `replay` rebuilds it at an earlier offset from a [`snapshot`].
//! `aborted` searches the segments' [`txn_index`]. `memory` bounds the state of all logs of a shard.

pub(crate) mod aborted;
mod manager;
mod memory;
pub(crate) mod replay;
pub mod snapshot;
mod stored;
pub mod txn_index;

use std::borrow::Cow;
use std::collections::BTreeMap;

use sakia_io::Instant;
use sakia_protocol::batch::{BatchHeader, BatchProducer};
use sakia_protocol::ids::{Offset, OffsetDelta, ProducerEpoch, ProducerId};
use sakia_protocol::transaction::{TransactionVersion, TxnMarker, TxnProducer, TxnResult};
use smallvec::SmallVec;

pub(crate) use manager::ProducerStateManager;
pub use manager::{AppendOrigin, has_transactional_batch};
pub(crate) use memory::ProducerMemoryShare;
pub use memory::{NEW_PRODUCER_DELAY_MAX, ProducerMemory, ProducerThrottle};
use stored::{FULL_PRODUCER_BYTES, PRODUCER_BYTES, StoredProducer};

use crate::limits::{
    OPEN_TRANSACTIONS_MAX, PRODUCER_IDS_ADMITTED, PRODUCER_IDS_MAX, PRODUCER_IDS_RETAINED, PRODUCER_WINDOW_BATCHES,
};
use crate::txn_index::AbortedTxn;

/// Metadata of an appended batch, retained for duplicate detection.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub struct BatchMetadata {
    pub last_sequence: i32,
    pub last_offset: Offset,
    /// The last offset minus the base offset.
    pub offset_delta: OffsetDelta,
    /// The largest timestamp in the batch (ms).
    pub timestamp_ms: i64,
}

impl BatchMetadata {
    pub fn base(&self) -> Offset {
        Offset::new(self.last_offset.get() - self.offset_delta.get())
    }

    pub fn next(&self) -> Offset {
        self.last_offset.next()
    }

    fn first_sequence(&self) -> i32 {
        let first = (i64::from(self.last_sequence) - self.offset_delta.get()).rem_euclid(SEQUENCES);
        i32::try_from(first).expect("a value modulo 2^31 fits in i32")
    }
}

#[derive(Clone, PartialEq, Eq, Debug)]
pub struct ProducerEntry {
    pub epoch: ProducerEpoch,
    /// The most recent batches in that epoch, oldest first. Empty after a transaction marker bumps the epoch.
    pub window: SmallVec<[BatchMetadata; PRODUCER_WINDOW_BATCHES]>,
    /// The timestamp (ms) of the last batch or marker, which determines when the producer expires.
    pub last_timestamp_ms: i64,
    /// The epoch of the transaction coordinator that wrote the last marker, or -1 if there was none.
    pub coordinator_epoch: i32,
    /// The first offset of the producer's open transaction, if any.
    pub open_transaction: Option<Offset>,
    /// The offset of the last marker. Snapshots omit it, because it is needed only within one leader epoch.
    pub last_marker: Option<Offset>,
}

impl ProducerEntry {
    fn new(epoch: ProducerEpoch) -> Self {
        Self {
            epoch,
            window: SmallVec::new(),
            last_timestamp_ms: -1,
            coordinator_epoch: -1,
            open_transaction: None,
            last_marker: None,
        }
    }

    fn record(&mut self, batch: &BatchHeader, producer: BatchProducer, marker: Option<TxnMarker>) {
        if self.epoch != producer.epoch {
            self.epoch = producer.epoch;
            self.window.clear();
        }
        self.last_timestamp_ms = batch.max_timestamp_ms;
        if batch.attributes.is_control() {
            self.last_marker = Some(batch.base_offset);
            self.coordinator_epoch = marker.map_or(self.coordinator_epoch, |marker| marker.coordinator_epoch);
            self.open_transaction = None;
            return;
        }
        if batch.attributes.is_transactional() {
            self.open_transaction.get_or_insert(batch.base_offset);
        }
        // The batches that a coordinator writes for a producer have no sequence numbers.
        let Some(sequence) = producer.base_sequence else { return };
        if let Some(last) = self.last_offset() {
            assert!(last < batch.base_offset, "producer batches must be recorded in log order");
        }
        if self.window.len() == PRODUCER_WINDOW_BATCHES {
            self.window.remove(0);
        }
        self.window.push(BatchMetadata {
            last_sequence: advance_sequence(sequence, batch.last_offset_delta),
            last_offset: batch.last_offset(),
            offset_delta: batch.last_offset_delta,
            timestamp_ms: batch.max_timestamp_ms,
        });
    }

    fn last_offset(&self) -> Option<Offset> {
        self.window.last().map(|batch| batch.last_offset)
    }
}

/// A transaction that a marker has ended.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub struct CompletedTxn {
    producer_id: ProducerId,
    pub(crate) first: Offset,
    pub(crate) marker: Offset,
    /// The offset below which every transaction has now ended.
    pub(crate) last_stable: Offset,
    is_aborted: bool,
}

impl CompletedTxn {
    pub(crate) fn as_aborted(&self) -> Option<AbortedTxn> {
        let Self { producer_id, first, marker, last_stable, is_aborted } = *self;
        is_aborted.then_some(AbortedTxn { producer_id, first, marker, last_stable })
    }
}

#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub enum SequenceCheck {
    Append,
    /// The batch is already in the log. The response carries the original's offsets.
    Duplicate(BatchMetadata),
}

#[derive(Clone, Copy, PartialEq, Eq, Debug, thiserror::Error)]
pub enum ProducerError {
    /// The producer epoch is outdated. Maps to `INVALID_PRODUCER_EPOCH` (47).
    #[error("producer {id} epoch {epoch} is fenced by epoch {newest}")]
    Fenced { id: ProducerId, epoch: ProducerEpoch, newest: ProducerEpoch },
    /// The sequence number is not the next one. Maps to `OUT_OF_ORDER_SEQUENCE_NUMBER` (45).
    #[error("out-of-order sequence number for producer {id}: got {sequence}, expected {expected}")]
    OutOfOrder { id: ProducerId, sequence: i32, expected: i32 },
    /// A producer with an open transaction sent a non-transactional batch. Maps to `INVALID_TXN_STATE` (48).
    #[error("producer {id} sent a non-transactional batch during an open transaction")]
    InsideTransaction { id: ProducerId },
    /// The transaction of a batch is not open, and is not known to include the partition. Maps to `INVALID_TXN_STATE`
    /// (48). The message is Kafka's.
    #[error("Record was not part of an ongoing transaction")]
    NotInTransaction,
    /// A marker comes from an earlier transaction coordinator. Maps to `TRANSACTION_COORDINATOR_FENCED` (52).
    #[error("coordinator epoch {epoch} is older than the current epoch {newest}")]
    CoordinatorFenced {
        epoch: i32,
        /// The latest coordinator epoch seen for this producer.
        newest: i32,
    },
    /// The batch would open one transaction too many. Maps to `THROTTLING_QUOTA_EXCEEDED` (89), which is retriable.
    #[error("the partition has {OPEN_TRANSACTIONS_MAX} open transactions; retry when one of them has ended")]
    TooManyTransactions,
}

/// Sequence numbers range from 0 to 2^31-1 and then wrap around.
const SEQUENCES: i64 = 1 << 31;

#[derive(Clone, Default, Debug)]
pub struct ProducerState {
    entries: BTreeMap<ProducerId, StoredProducer>,
    /// The number of entries that are not compact.
    full_count: usize,
    /// The producers with an open transaction by its first offset, because every fetch needs the smallest.
    open: BTreeMap<Offset, ProducerId>,
    /// The second at which the producers of the next batches count as active.
    clock: u32,
    /// The `idle_since` of the last call of [`Self::admit_new_producer`] that searched for idle producers.
    last_idle_since: u32,
    /// Whether this broker leads the partition, and can thus reject new producers instead of evicting active ones.
    pub(crate) is_leader: bool,
}

impl PartialEq for ProducerState {
    fn eq(&self, other: &Self) -> bool {
        self.iter().eq(other.iter())
    }
}

impl ProducerState {
    /// Validates a batch's producer epoch and sequence number without modifying the state.
    pub fn check(&self, batch: &BatchHeader) -> Result<SequenceCheck, ProducerError> {
        let Some(BatchProducer { id, epoch, base_sequence }) = batch.producer else { return Ok(SequenceCheck::Append) };
        let known = self.unfenced(id, epoch)?;
        let known = known.as_deref();
        if let (Some(known), Some(sequence)) = (known, base_sequence) {
            let window = if epoch == known.epoch { &known.window[..] } else { &[] };
            let last_sequence = advance_sequence(sequence, batch.last_offset_delta);
            let repeated =
                |old: &&BatchMetadata| old.first_sequence() == sequence && old.last_sequence == last_sequence;
            // After an abort, librdkafka reuses the sequence numbers of batches whose response it has missed. New
            // records that were acknowledged as duplicates of aborted ones would be lost. Snapshots do not show how a
            // transaction has ended, but no client retries a batch after a commit either.
            let is_current = |old: &&BatchMetadata| {
                !batch.attributes.is_transactional()
                    || known.open_transaction.is_some_and(|first| first <= old.last_offset)
            };
            if let Some(original) = window.iter().find(repeated).filter(is_current) {
                return Ok(SequenceCheck::Duplicate(*original));
            }
            let expected = window.last().map_or(0, |last| advance_sequence(last.last_sequence, OffsetDelta::new(1)));
            check_sequence(id, sequence, expected)?;
        }
        let is_open = known.is_some_and(|known| known.open_transaction.is_some());
        if is_open && !batch.attributes.is_transactional() {
            return Err(ProducerError::InsideTransaction { id });
        }
        self.check_transaction_limit(batch).map(|()| SequenceCheck::Append)
    }

    /// Checks that a batch does not open one transaction too many.
    pub(crate) fn check_transaction_limit(&self, batch: &BatchHeader) -> Result<(), ProducerError> {
        let is_open = |id| self.producer(id).is_some_and(|known| known.open_transaction.is_some());
        let exceeds_limit = self.open.len() >= OPEN_TRANSACTIONS_MAX
            && batch.attributes.is_transactional()
            && !batch.attributes.is_control()
            && batch.producer.is_some_and(|producer| !is_open(producer.id));
        if exceeds_limit { Err(ProducerError::TooManyTransactions) } else { Ok(()) }
    }

    /// Returns whether the producer has an open transaction in this epoch.
    ///
    /// # Errors
    /// [`ProducerError::Fenced`] if the producer has a later epoch.
    pub fn has_open_transaction(&self, producer: TxnProducer) -> Result<bool, ProducerError> {
        let known = self.unfenced(producer.id, producer.epoch)?;
        Ok(known.is_some_and(|known| known.epoch == producer.epoch && known.open_transaction.is_some()))
    }

    /// Checks that a transactional batch continues an open transaction, or begins one that the coordinator has
    /// confirmed since the log ended at `verified_at` and that has not ended in the meantime (KIP-890).
    pub(crate) fn check_verified(
        &self,
        producer: BatchProducer,
        verified_at: Option<Offset>,
        version: TransactionVersion,
    ) -> Result<(), ProducerError> {
        let BatchProducer { id, epoch, base_sequence } = producer;
        if self.has_open_transaction(TxnProducer { id, epoch })? {
            return Ok(());
        }
        let known = self.producer(id);
        let known = known.as_deref();
        // In version 2, the transaction's own marker fences this epoch. A marker that does not ends the previous one.
        let last_marker =
            if version == TransactionVersion::V1 { known.and_then(|known| known.last_marker) } else { None };
        if verified_at.is_none() || last_marker >= verified_at {
            return Err(ProducerError::NotInTransaction);
        }
        match base_sequence {
            // Every transaction of this version has its own epoch, so its first batch cannot have expired.
            Some(sequence) if version == TransactionVersion::V2 && known.is_none() => check_sequence(id, sequence, 0),
            _ => Ok(()),
        }
    }

    /// Checks a marker's producer epoch and coordinator epoch.
    pub(crate) fn check_marker(&self, marker: &TxnMarker, version: TransactionVersion) -> Result<(), ProducerError> {
        let TxnProducer { id, epoch } = marker.producer;
        let Some(known) = self.unfenced(id, epoch)? else { return Ok(()) };
        // A marker of version 2 is one epoch ahead of its transaction, so one in the epoch of the open transaction is a
        // late copy of the previous marker (KIP-1228). The largest epoch is exempt, because it cannot be bumped.
        let is_late = epoch == known.epoch && known.open_transaction.is_some() && epoch.get() < i16::MAX;
        if version == TransactionVersion::V2 && is_late {
            return Err(ProducerError::Fenced { id, epoch, newest: known.epoch });
        }
        if marker.coordinator_epoch < known.coordinator_epoch {
            let newest = known.coordinator_epoch;
            return Err(ProducerError::CoordinatorFenced { epoch: marker.coordinator_epoch, newest });
        }
        Ok(())
    }

    /// Returns the state of a producer, unless it has a later epoch than `epoch`.
    fn unfenced(&self, id: ProducerId, epoch: ProducerEpoch) -> Result<Option<Cow<'_, ProducerEntry>>, ProducerError> {
        match self.producer(id) {
            Some(known) if epoch < known.epoch => Err(ProducerError::Fenced { id, epoch, newest: known.epoch }),
            known => Ok(known),
        }
    }

    /// Returns whether this base sequence, or a later one, has been recorded for the producer in the same epoch.
    pub fn has_sequence(&self, producer: BatchProducer) -> bool {
        let known = self.producer(producer.id).filter(|known| known.epoch == producer.epoch);
        let last = known.and_then(|known| known.window.last().map(|last| last.last_sequence));
        last.zip(producer.base_sequence).is_some_and(|(last, sequence)| is_at_or_after(last, sequence))
    }

    /// Records an appended batch with its final offsets, and returns the transaction that it ends. `marker` is the
    /// record of a control batch, unless compaction has removed it.
    ///
    /// Replicated and replayed batches are recorded without validation, because the log is authoritative.
    pub fn record(&mut self, batch: &BatchHeader, marker: Option<TxnMarker>) -> Option<CompletedTxn> {
        let producer = batch.producer?;
        let (was_open, is_open) = self.update(producer, |entry| {
            let was_open = entry.open_transaction;
            entry.record(batch, producer, marker);
            (was_open, entry.open_transaction)
        });
        if let (None, Some(first)) = (was_open, is_open) {
            self.open.insert(first, producer.id);
        }
        let (Some(first), None) = (was_open, is_open) else { return None };
        self.open.remove(&first);
        Some(CompletedTxn {
            producer_id: producer.id,
            first,
            marker: batch.base_offset,
            last_stable: self.stable_end(batch.next_offset()),
            is_aborted: marker.is_some_and(|marker| marker.result == TxnResult::Abort),
        })
    }

    /// Changes a producer's entry, which is created if necessary, and marks the producer as active.
    fn update<T>(&mut self, producer: BatchProducer, change: impl FnOnce(&mut ProducerEntry) -> T) -> T {
        let mut entry = match self.entries.get_mut(&producer.id) {
            Some(StoredProducer::Full { entry, active_at }) => {
                *active_at = self.clock;
                return change(entry);
            }
            Some(compact) => compact.entry().into_owned(),
            None => {
                let producers_max = if self.is_leader { PRODUCER_IDS_MAX } else { PRODUCER_IDS_RETAINED };
                if self.len() >= producers_max {
                    // Evicting in bulk amortizes the sort.
                    self.evict(self.bytes() / 8 * 7, u32::MAX);
                }
                ProducerEntry::new(producer.epoch)
            }
        };
        let output = change(&mut entry);
        self.insert(producer.id, entry);
        output
    }

    /// Returns whether a leader may accept another producer. If there are many, it first evicts some that were last
    /// active before the second `idle_since`.
    fn admit_new_producer(&mut self, idle_since: u32) -> bool {
        if self.len() >= PRODUCER_IDS_RETAINED && self.last_idle_since != idle_since {
            self.last_idle_since = idle_since;
            self.evict(self.bytes() / self.len() * (PRODUCER_IDS_RETAINED / 8 * 7), idle_since);
        }
        self.len() < PRODUCER_IDS_ADMITTED
    }

    /// Sets the time at which the producers of the next batches count as active.
    pub(crate) fn set_clock(&mut self, now: Instant) {
        self.clock = memory::to_second(now);
    }

    pub(crate) fn mark_active(&mut self, id: ProducerId, now: Instant) {
        if let Some(producer) = self.entries.get_mut(&id) {
            producer.set_active_at(memory::to_second(now));
        }
    }

    /// Marks all producers as active, because neither a snapshot nor the log shows when their batches were appended.
    pub(crate) fn mark_all_active(&mut self, now: Instant) {
        self.set_clock(now);
        self.entries.values_mut().for_each(|producer| producer.set_active_at(self.clock));
    }

    /// Evicts the least recently active producers until the state takes at most `bytes_max`. Only producers without an
    /// open transaction that were last active before the second `idle_since` are evicted.
    ///
    /// Producers with several batches may keep half of `bytes_max`, so that short-lived ones do not displace them.
    pub(crate) fn evict(&mut self, bytes_max: usize, idle_since: u32) {
        let rank = |(id, producer): (&ProducerId, &StoredProducer)| {
            Some((producer.eviction_rank(idle_since)?, *id, producer.is_full()))
        };
        let mut candidates: Vec<_> = self.entries.iter().filter_map(rank).collect();
        candidates.sort_unstable();
        for (_, id, is_full) in candidates {
            if self.bytes() <= bytes_max {
                break;
            }
            if !is_full || self.full_count * FULL_PRODUCER_BYTES > bytes_max / 2 {
                self.remove(id);
            }
        }
    }

    /// Removes producers whose last record is older than `after_ms` and that have no open transaction.
    ///
    /// A producer that appended at or above offset `recent` is kept regardless of its timestamps, because it may still
    /// retry.
    pub fn expire(&mut self, now_ms: i64, after_ms: i64, recent: Offset) {
        self.retain(|producer| {
            producer.open_transaction.is_some()
                || producer.last_offset().is_some_and(|last| last >= recent)
                || now_ms.saturating_sub(producer.last_timestamp_ms) < after_ms
        });
    }

    /// Removes producers whose last batch is below `start`, as a replay from `start` would.
    ///
    /// This is called only during recovery. A running leader keeps such producers so that it still detects their
    /// retries.
    pub fn remove_below(&mut self, start: Offset) {
        self.retain(|producer| {
            producer.open_transaction.is_some() || producer.last_offset().is_none_or(|last| last >= start)
        });
    }

    /// Returns the first offset of the oldest open transaction, which is an upper bound for the last stable offset.
    pub fn first_open_transaction(&self) -> Option<Offset> {
        self.open.keys().next().copied()
    }

    pub fn oldest_open_producer(&self) -> Option<Cow<'_, ProducerEntry>> {
        self.producer(*self.open.values().next()?)
    }

    /// Returns the offset below which every transaction has ended, given that the log ends at `end`.
    pub(crate) fn stable_end(&self, end: Offset) -> Offset {
        self.first_open_transaction().unwrap_or(end)
    }

    pub fn producer(&self, id: ProducerId) -> Option<Cow<'_, ProducerEntry>> {
        self.entries.get(&id).map(StoredProducer::entry)
    }

    /// Iterates over all producers in id order.
    pub fn iter(&self) -> impl Iterator<Item = (ProducerId, Cow<'_, ProducerEntry>)> {
        self.entries.iter().map(|(id, producer)| (*id, producer.entry()))
    }

    /// Returns an estimate of the memory that the state takes.
    pub fn bytes(&self) -> usize {
        (self.len() - self.full_count) * PRODUCER_BYTES + self.full_count * FULL_PRODUCER_BYTES
    }

    pub fn len(&self) -> usize {
        self.entries.len()
    }

    pub fn is_empty(&self) -> bool {
        self.entries.is_empty()
    }

    /// Restores one snapshot entry, which holds a producer and one of its batches. Returns `false` if the batch cannot
    /// follow those already restored for that producer.
    pub(crate) fn restore(&mut self, id: ProducerId, mut producer: ProducerEntry) -> bool {
        if let Some(before) = self.remove(id) {
            let is_increasing = before.epoch == producer.epoch && before.last_offset() < producer.last_offset();
            if !is_increasing || before.window.len() == PRODUCER_WINDOW_BATCHES {
                return false;
            }
            producer.window.insert_many(0, before.window);
        }
        self.open.extend(producer.open_transaction.map(|first| (first, id)));
        self.insert(id, producer);
        true
    }

    fn insert(&mut self, id: ProducerId, producer: ProducerEntry) {
        let stored = StoredProducer::new(producer, self.clock);
        self.full_count += usize::from(stored.is_full());
        let replaced = self.entries.insert(id, stored);
        assert!(replaced.is_none_or(|replaced| !replaced.is_full()), "a full entry must be changed in place");
    }

    fn remove(&mut self, id: ProducerId) -> Option<ProducerEntry> {
        let stored = self.entries.remove(&id)?;
        self.full_count -= usize::from(stored.is_full());
        let producer = stored.entry().into_owned();
        if let Some(first) = &producer.open_transaction {
            self.open.remove(first);
        }
        Some(producer)
    }

    /// Removes the producers that `keep` rejects, which must have no open transaction.
    fn retain(&mut self, keep: impl Fn(&ProducerEntry) -> bool) {
        self.entries.retain(|_, stored| {
            let is_kept = keep(&stored.entry());
            self.full_count -= usize::from(!is_kept && stored.is_full());
            is_kept
        });
    }
}

fn check_sequence(id: ProducerId, sequence: i32, expected: i32) -> Result<(), ProducerError> {
    if sequence == expected { Ok(()) } else { Err(ProducerError::OutOfOrder { id, sequence, expected }) }
}

fn advance_sequence(first: i32, offset_delta: OffsetDelta) -> i32 {
    let last = (i64::from(first) + offset_delta.get()).rem_euclid(SEQUENCES);
    i32::try_from(last).expect("a value modulo 2^31 fits in i32")
}

/// Returns whether `sequence` equals or follows `other`. Sequence numbers wrap, so a number that is ahead by half the
/// range or more counts as earlier.
pub fn is_at_or_after(sequence: i32, other: i32) -> bool {
    (i64::from(sequence) - i64::from(other)).rem_euclid(SEQUENCES) < SEQUENCES / 2
}

#[cfg(test)]
mod tests {
    use sakia_protocol::batch::Attributes;
    use sakia_protocol::ids::LeaderEpoch;

    use super::*;

    fn batch(id: i64, epoch: i16, sequence: i32, records: i64, base: i64) -> BatchHeader {
        BatchHeader {
            base_offset: Offset::new(base),
            len: 100,
            leader_epoch: Some(LeaderEpoch::ZERO),
            crc: 0,
            attributes: Attributes::default(),
            last_offset_delta: OffsetDelta::new(records - 1),
            base_timestamp_ms: 7,
            max_timestamp_ms: base,
            producer: Some(BatchProducer {
                id: ProducerId::new(id),
                epoch: ProducerEpoch::new(epoch),
                base_sequence: Some(sequence),
            }),
            record_count: u32::try_from(records).unwrap(),
        }
    }

    /// Returns the state after ten batches of ten records: sequences 0..100 at offsets 1000..1100, in epoch 3.
    fn ten() -> ProducerState {
        let mut producers = ProducerState::default();
        for number in 0..10 {
            producers.record(&batch(5, 3, number * 10, 10, 1000 + i64::from(number) * 10), None);
        }
        producers
    }

    fn code(result: Result<SequenceCheck, ProducerError>) -> i16 {
        match result {
            Ok(_) => 0,
            Err(ProducerError::OutOfOrder { .. }) => 45,
            Err(ProducerError::Fenced { .. }) => 47,
            Err(ProducerError::InsideTransaction { .. } | ProducerError::NotInTransaction) => 48,
            Err(ProducerError::CoordinatorFenced { .. }) => 52,
            Err(ProducerError::TooManyTransactions) => 89,
        }
    }

    #[test]
    fn epoch_and_sequence_validation_matches_kafka() {
        let cases = [
            ("the next sequence", batch(5, 3, 100, 4, 0), 0),
            ("a gap", batch(5, 3, 101, 4, 0), 45),
            ("older than the window", batch(5, 3, 40, 10, 0), 45),
            ("part of a batch in the window", batch(5, 3, 90, 5, 0), 45),
            ("an old epoch", batch(5, 2, 100, 1, 0), 47),
            ("an old epoch at zero", batch(5, 2, 0, 1, 0), 47),
            ("a new epoch at zero", batch(5, 4, 0, 1, 0), 0),
            ("a new epoch elsewhere", batch(5, 4, 100, 1, 0), 45),
            ("an unknown producer at any sequence", batch(6, 0, 30, 1, 0), 0),
        ];
        for (case, batch, expected) in cases {
            assert_eq!(code(ten().check(&batch)), expected, "{case}");
        }
    }

    #[test]
    fn last_five_batches_are_detected_as_duplicates() {
        for number in 5..10 {
            let again = ten().check(&batch(5, 3, number * 10, 10, 0)).unwrap();
            let SequenceCheck::Duplicate(original) = again else { panic!("{number} is a duplicate") };
            assert_eq!(original.base(), Offset::new(1000 + i64::from(number) * 10));
            assert_eq!(original.next(), Offset::new(1010 + i64::from(number) * 10));
        }
    }

    #[test]
    fn has_sequence_covers_only_recorded_sequences() {
        let sent = |epoch, sequence| batch(5, epoch, sequence, 1, 0).producer.unwrap();
        let past =
            [sent(3, 0), sent(3, 95), sent(3, 99), sent(3, 100), sent(4, 0)].map(|sent| ten().has_sequence(sent));
        assert_eq!(past, [true, true, true, false, false]);
    }

    #[test]
    fn batch_without_producer_id_is_always_appended() {
        let mut plain = batch(5, 3, 7, 1, 0);
        plain.producer = None;
        assert_eq!(ten().check(&plain), Ok(SequenceCheck::Append));
    }

    #[test]
    fn sequence_numbers_wrap_to_zero() {
        let mut producers = ProducerState::default();
        producers.record(&batch(5, 0, i32::MAX - 4, 5, 10), None);
        assert_eq!(code(producers.check(&batch(5, 0, 0, 1, 0))), 0);
        assert_eq!(code(producers.check(&batch(5, 0, i32::MAX, 1, 0))), 45);

        let mut inside = ProducerState::default();
        inside.record(&batch(5, 0, i32::MAX - 1, 5, 10), None);
        assert_eq!(code(inside.check(&batch(5, 0, 3, 1, 0))), 0);
        let again = inside.check(&batch(5, 0, i32::MAX - 1, 5, 0)).unwrap();
        assert!(matches!(again, SequenceCheck::Duplicate(original) if original.base() == Offset::new(10)));
    }

    #[test]
    fn epoch_bump_clears_retained_batches() {
        let mut producers = ten();
        producers.record(&batch(5, 4, 0, 10, 1100), None);
        assert_eq!(code(producers.check(&batch(5, 4, 90, 10, 0))), 45);
        assert_eq!(code(producers.check(&batch(5, 4, 10, 1, 0))), 0);
        assert_eq!(code(producers.check(&batch(5, 3, 90, 10, 0))), 47);
    }

    #[test]
    fn non_transactional_batch_is_rejected_during_transaction() {
        let mut producers = ProducerState::default();
        let mut first = batch(5, 0, 0, 1, 10);
        first.attributes = first.attributes.with_transactional();
        producers.record(&first, None);
        assert_eq!(producers.first_open_transaction(), Some(Offset::new(10)));
        assert_eq!(code(producers.check(&batch(5, 0, 1, 1, 0))), 48);

        let mut marker = batch(5, 0, 0, 1, 11);
        marker.attributes = marker.attributes.with_transactional().with_control();
        marker.producer = marker.producer.map(|producer| BatchProducer { base_sequence: None, ..producer });
        producers.record(&marker, None);
        assert_eq!(producers.first_open_transaction(), None);
        assert_eq!(code(producers.check(&batch(5, 0, 1, 1, 0))), 0);
    }

    #[test]
    fn open_transactions_are_bounded_and_never_expired_or_evicted() {
        let transactional = |id: i64| {
            let header = batch(id, 0, 0, 1, id);
            BatchHeader { attributes: header.attributes.with_transactional(), ..header }
        };
        let mut producers = ProducerState::default();
        let open = i64::try_from(OPEN_TRANSACTIONS_MAX).unwrap();
        let bound = i64::try_from(PRODUCER_IDS_RETAINED).unwrap();
        for id in 0..=bound {
            producers.record(&if id < open { transactional(id) } else { batch(id, 0, 0, 1, id) }, None);
        }
        assert!(producers.len() < PRODUCER_IDS_RETAINED);
        assert_eq!(code(producers.check(&transactional(bound + 1))), 89);
        assert_eq!(code(producers.check(&transactional(0))), 0);
        producers.evict(0, u32::MAX);
        producers.expire(i64::MAX, 1, Offset::new(i64::MAX));
        producers.remove_below(Offset::new(i64::MAX));
        assert_eq!((producers.len(), producers.first_open_transaction()), (OPEN_TRANSACTIONS_MAX, Some(Offset::ZERO)));
    }

    #[test]
    fn expired_producer_may_restart_at_any_sequence() {
        let mut producers = ten();
        producers.expire(1090 + 86_399_999, 86_400_000, Offset::new(i64::MAX));
        assert_eq!(producers.len(), 1);
        producers.expire(1090 + 86_400_000, 86_400_000, Offset::new(i64::MAX));
        assert!(producers.is_empty());
        assert_eq!(code(producers.check(&batch(5, 3, 77, 1, 0))), 0);
    }

    #[test]
    fn producers_below_log_start_offset_are_removed() {
        let mut producers = ten();
        producers.remove_below(Offset::new(1099));
        assert_eq!(producers.len(), 1);
        producers.remove_below(Offset::new(1100));
        assert!(producers.is_empty());
    }

    #[test]
    fn producer_with_one_batch_is_compact_and_its_retry_is_a_duplicate() {
        let mut producers = ProducerState::default();
        producers.record(&batch(5, 3, 0, 10, 1000), None);
        assert_eq!(producers.bytes(), PRODUCER_BYTES);
        let is_duplicate = |producers: &ProducerState| match producers.check(&batch(5, 3, 0, 10, 0)) {
            Ok(SequenceCheck::Duplicate(original)) => original.base() == Offset::new(1000),
            _ => false,
        };
        assert!(is_duplicate(&producers));
        producers.record(&batch(5, 3, 10, 10, 1010), None);
        assert_eq!(producers.bytes(), FULL_PRODUCER_BYTES);
        assert!(is_duplicate(&producers));
        producers.remove_below(Offset::new(2000));
        assert_eq!(producers.bytes(), 0);
    }

    #[test]
    fn eviction_goes_by_arrival_and_spares_active_and_long_lived_producers() {
        let mut producers = ten();
        for id in 100..200 {
            producers.set_clock(Instant::from_duration(std::time::Duration::from_secs(id)));
            let id = i64::try_from(id).unwrap();
            producers.record(&BatchHeader { max_timestamp_ms: -id, ..batch(id, 0, 0, 1, 2000 + id) }, None);
        }
        let oldest = |producers: &ProducerState| producers.iter().take(2).map(|(id, _)| id.get()).collect::<Vec<_>>();
        let bytes_max = FULL_PRODUCER_BYTES + 10 * PRODUCER_BYTES;
        producers.evict(bytes_max, 150);
        assert_eq!(oldest(&producers), [5, 150]);
        producers.evict(bytes_max, u32::MAX);
        assert_eq!(oldest(&producers), [5, 190]);
        producers.evict(0, 195);
        assert_eq!(oldest(&producers), [195, 196]);
    }

    #[test]
    fn producer_that_is_marked_active_is_not_evicted_as_idle() {
        let mut producers = ProducerState::default();
        for (id, sequence, offset) in [(1, 0, 10), (2, 0, 11), (2, 1, 12), (3, 0, 13)] {
            producers.record(&batch(id, 0, sequence, 1, offset), None);
        }
        for id in [1, 2, 4] {
            producers.mark_active(ProducerId::new(id), Instant::from_duration(std::time::Duration::from_secs(100)));
        }
        producers.evict(0, 100);
        assert_eq!(producers.iter().map(|(id, _)| id.get()).collect::<Vec<_>>(), [1, 2]);
        producers.evict(0, 101);
        assert!(producers.is_empty());
    }

    #[test]
    fn least_recently_active_producers_are_evicted_at_limit() {
        let mut producers = ProducerState::default();
        let bound = i64::try_from(PRODUCER_IDS_RETAINED).unwrap();
        for id in 0..=bound {
            producers.record(&batch(id, 0, 0, 1, id), None);
        }
        assert!(producers.len() <= PRODUCER_IDS_RETAINED);
        assert!(producers.producer(ProducerId::new(0)).is_none());
        assert!(producers.producer(ProducerId::new(bound)).is_some());
    }

    #[test]
    fn leader_rejects_new_producers_at_limit_until_others_are_idle() {
        let mut producers = ProducerState { is_leader: true, clock: 100, ..ProducerState::default() };
        for id in 0..i64::try_from(PRODUCER_IDS_ADMITTED).unwrap() {
            assert!(producers.admit_new_producer(100));
            producers.record(&batch(id, 0, 0, 1, id), None);
        }
        assert!(!producers.admit_new_producer(100));
        assert_eq!(producers.len(), PRODUCER_IDS_ADMITTED);
        assert!(producers.admit_new_producer(101));
        assert_eq!(producers.len(), PRODUCER_IDS_RETAINED / 8 * 7);
    }
}
