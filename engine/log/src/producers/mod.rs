//! Producer state of a partition: sequence validation, duplicate detection and open transactions.
//!
//! This module performs no I/O. A batch is checked before it is copied into the tail and recorded afterwards. The state
//! is rebuilt from a snapshot (see `snapshot`) and the batches after it, so it equals the result of replaying the log,
//! apart from the producers that have expired. Nothing else removes a producer.
//!
//! The rules are the same as in Kafka:
//! - A retry of one of a producer's last five batches gets the original offsets, once the original is acknowledged
//!   (R4). Unlike in Kafka, it is out of order if the original's transaction has ended.
//! - A batch with an older producer epoch is fenced.
//! - Sequence numbers are consecutive within an epoch and wrap from 2^31-1 to 0. A new epoch starts at 0.
//! - An unknown producer may start at any sequence number, except in a transaction of version 2.
//! - A transaction is open from its producer's first transactional batch until that producer's next marker. In between,
//!   the producer may write only transactional batches, and it does not expire.
//! - A marker with an older producer epoch or coordinator epoch is fenced.
//!
//! `manager` holds the state at the log end offset, and `replay` rebuilds it at an earlier offset from a [`snapshot`].
//! `aborted` searches the segments' [`txn_index`]. `table` stores the producers compactly, and `memory` bounds the
//! state of all logs of a broker. `expiration` keeps a rebuilt state from having producers that had expired.

pub(crate) mod aborted;
mod expiration;
mod manager;
mod memory;
pub(crate) mod replay;
pub mod snapshot;
mod table;
pub mod txn_index;

use std::collections::BTreeMap;

use sakia_io::blocking;
use sakia_io::prefetch::Prefetch;
use sakia_protocol::batch::{BatchHeader, BatchProducer};
use sakia_protocol::ids::{Offset, OffsetDelta, ProducerEpoch, ProducerId};
use sakia_protocol::transaction::{TransactionVersion, TxnMarker, TxnProducer, TxnResult};
use smallvec::SmallVec;

pub(crate) use expiration::{EXPIRATION_FILE, Expiration};
pub(crate) use manager::ProducerStateManager;
pub use manager::{AppendOrigin, has_transactional_batch};
pub(crate) use memory::ProducerMemoryShare;
pub use memory::{ProducerBudget, ProducerMemory};
use table::ProducerTable;

use crate::limits::{OPEN_TRANSACTIONS_MAX, PRODUCER_WINDOW_BATCHES, PRODUCERS_ON_SHARD_MAX};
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

    /// Returns how many entries of a snapshot the producer takes.
    fn snapshot_entries(&self) -> usize {
        self.window.len().max(1)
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

/// The memory of an open transaction in its B-tree, whose nodes are about half full.
const OPEN_TRANSACTION_BYTES: usize = 40;

/// A clone is cheap, because it shares the entries with the original until either changes them.
#[derive(Clone, Default, PartialEq, Eq, Debug)]
pub struct ProducerState {
    entries: ProducerTable,
    /// The producers with an open transaction by its first offset, because every fetch needs the smallest.
    open: BTreeMap<Offset, ProducerId>,
    /// The sum of [`ProducerEntry::snapshot_entries`].
    snapshot_entries: usize,
}

impl Prefetch for ProducerState {
    #[inline(always)]
    fn prefetch(&self, depth: usize) {
        self.entries.prefetch(depth);
    }
}

impl ProducerState {
    /// Validates a batch's producer epoch and sequence number without modifying the state.
    ///
    /// # Errors
    /// - [`ProducerError::Fenced`] if the producer has a later epoch.
    /// - [`ProducerError::OutOfOrder`] if the batch is neither the next one nor a recent duplicate.
    /// - [`ProducerError::InsideTransaction`] if a non-transactional batch interrupts an open transaction.
    /// - [`ProducerError::TooManyTransactions`] if the batch would open one transaction too many.
    pub fn check(&self, batch: &BatchHeader) -> Result<SequenceCheck, ProducerError> {
        let Some(BatchProducer { id, epoch, base_sequence }) = batch.producer else { return Ok(SequenceCheck::Append) };
        let known = self.unfenced(id, epoch)?;
        let known = known.as_ref();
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
        let known = known.as_ref();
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
    fn unfenced(&self, id: ProducerId, epoch: ProducerEpoch) -> Result<Option<ProducerEntry>, ProducerError> {
        match self.producer(id) {
            Some(known) if epoch < known.epoch => Err(ProducerError::Fenced { id, epoch, newest: known.epoch }),
            known => Ok(known),
        }
    }

    /// Returns whether this base sequence, or a later one, has been recorded for the producer in the same epoch.
    pub fn has_sequence(&self, producer: BatchProducer) -> bool {
        self.has_sequence_below(producer, Offset::new(i64::MAX))
    }

    /// Like [`Self::has_sequence`], but considers only the remembered batches below offset `end`.
    pub fn has_sequence_below(&self, producer: BatchProducer, end: Offset) -> bool {
        let Some(known) = self.producer(producer.id).filter(|known| known.epoch == producer.epoch) else {
            return false;
        };
        let last = known.window.iter().rfind(|batch| batch.last_offset < end).map(|batch| batch.last_sequence);
        last.zip(producer.base_sequence).is_some_and(|(last, sequence)| is_at_or_after(last, sequence))
    }

    /// Records an appended batch with its final offsets, and returns the transaction that it ends. `marker` is the
    /// record of a control batch, unless compaction has removed it.
    ///
    /// Replicated and replayed batches are recorded without validation, because the log is authoritative.
    pub fn record(&mut self, batch: &BatchHeader, marker: Option<TxnMarker>) -> Option<CompletedTxn> {
        let producer = batch.producer?;
        let known = self.producer(producer.id);
        self.snapshot_entries -= known.as_ref().map_or(0, ProducerEntry::snapshot_entries);
        let mut entry = known.unwrap_or_else(|| ProducerEntry::new(producer.epoch));
        let was_open = entry.open_transaction;
        entry.record(batch, producer, marker);
        let is_open = entry.open_transaction;
        self.entries.insert(producer.id, &entry);
        self.snapshot_entries += entry.snapshot_entries();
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

    /// Removes producers whose last record is older than `after_ms` and that have no open transaction. One call checks
    /// only a few producers around the ID `from`, and returns the ID with which the next call continues.
    ///
    /// A producer that appended at or above offset `recent` is kept regardless of its timestamps, because it may still
    /// retry.
    pub(crate) fn expire(
        &mut self,
        from: ProducerId,
        now_ms: i64,
        after_ms: i64,
        recent: Offset,
    ) -> Option<ProducerId> {
        self.entries.retain_page(from, |producer| {
            let is_kept = producer.open_transaction.is_some()
                || producer.last_offset().is_some_and(|last| last >= recent)
                || now_ms.saturating_sub(producer.last_timestamp_ms) < after_ms;
            if !is_kept {
                self.snapshot_entries -= producer.snapshot_entries();
            }
            is_kept
        })
    }

    /// Returns the first offset of the oldest open transaction, which is an upper bound for the last stable offset.
    #[inline]
    pub fn first_open_transaction(&self) -> Option<Offset> {
        self.open.keys().next().copied()
    }

    pub fn oldest_open_producer(&self) -> Option<ProducerEntry> {
        self.producer(*self.open.values().next()?)
    }

    /// Returns the offset below which every transaction has ended, given that the log ends at `end`.
    pub(crate) fn stable_end(&self, end: Offset) -> Offset {
        self.first_open_transaction().unwrap_or(end)
    }

    pub fn producer(&self, id: ProducerId) -> Option<ProducerEntry> {
        self.entries.get(id)
    }

    /// Iterates over all producers in id order.
    pub fn iter(&self) -> impl Iterator<Item = (ProducerId, ProducerEntry)> {
        self.entries.iter()
    }

    /// Calls `visit`, whose time grows with the number of producers. If there are many, it runs on the blocking pool.
    pub(crate) async fn walk<T: Send + 'static>(self, visit: fn(&Self) -> T) -> T {
        if self.len() > PRODUCERS_ON_SHARD_MAX { blocking(move || visit(&self)).await } else { visit(&self) }
    }

    /// Returns the memory that the state takes.
    pub fn bytes(&self) -> usize {
        self.entries.bytes() + self.open.len() * OPEN_TRANSACTION_BYTES
    }

    pub fn len(&self) -> usize {
        self.entries.len()
    }

    pub fn is_empty(&self) -> bool {
        self.len() == 0
    }

    /// Adds a producer from a snapshot. Returns `false` if the state has it already.
    pub(crate) fn restore(&mut self, id: ProducerId, producer: &ProducerEntry) -> bool {
        let len = self.len();
        self.open.extend(producer.open_transaction.map(|first| (first, id)));
        self.entries.insert(id, producer);
        self.snapshot_entries += producer.snapshot_entries();
        self.len() > len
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

    fn expire(producers: &mut ProducerState, now_ms: i64, after_ms: i64) {
        let mut next = Some(ProducerId::ZERO);
        while let Some(from) = next {
            next = producers.expire(from, now_ms, after_ms, Offset::new(i64::MAX));
        }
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
        let last_offset = ten().producer(ProducerId::new(5)).unwrap().last_offset().unwrap();
        assert_eq!([89, 90].map(|sequence| ten().has_sequence_below(sent(3, sequence), last_offset)), [true, false]);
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
    fn open_transactions_are_bounded_and_never_expire() {
        let transactional = |id: i64| {
            let header = batch(id, 0, 0, 1, id);
            BatchHeader { attributes: header.attributes.with_transactional(), ..header }
        };
        let mut producers = ProducerState::default();
        let open = i64::try_from(OPEN_TRANSACTIONS_MAX).unwrap();
        let bound = open + 1000;
        for id in 0..=bound {
            producers.record(&if id < open { transactional(id) } else { batch(id, 0, 0, 1, id) }, None);
        }
        assert_eq!(code(producers.check(&transactional(bound + 1))), 89);
        assert_eq!(code(producers.check(&transactional(0))), 0);
        expire(&mut producers, i64::MAX, 1);
        assert_eq!((producers.len(), producers.first_open_transaction()), (OPEN_TRANSACTIONS_MAX, Some(Offset::ZERO)));
    }

    #[test]
    fn expired_producer_may_restart_at_any_sequence() {
        let mut producers = ten();
        expire(&mut producers, 1090 + 86_399_999, 86_400_000);
        assert_eq!(producers.len(), 1);
        expire(&mut producers, 1090 + 86_400_000, 86_400_000);
        assert!(producers.is_empty());
        assert_eq!(code(producers.check(&batch(5, 3, 77, 1, 0))), 0);
    }

    #[test]
    fn snapshot_length_is_known_without_encoding() {
        let check = |producers: &ProducerState| {
            let encoded = snapshot::encode(producers);
            assert_eq!(snapshot::encoded_len(producers), encoded.len());
            assert_eq!(snapshot::encoded_len(&snapshot::decode(&encoded, Offset::new(2000)).unwrap()), encoded.len());
        };
        let mut producers = ten();
        check(&producers);
        // A batch without a sequence number leaves the window of its new epoch empty.
        let mut unsequenced = batch(5, 5, 0, 1, 1103);
        unsequenced.producer = unsequenced.producer.map(|producer| BatchProducer { base_sequence: None, ..producer });
        for header in [batch(6, 0, 0, 1, 1100), batch(6, 0, 1, 1, 1101), batch(5, 4, 0, 1, 1102), unsequenced] {
            producers.record(&header, None);
            check(&producers);
        }
        for (now_ms, remaining) in [(1102, 1), (1104, 0)] {
            expire(&mut producers, now_ms, 1);
            assert_eq!(producers.len(), remaining);
            check(&producers);
        }
    }

    #[test]
    fn no_number_of_producers_displaces_another_in_the_state_or_its_snapshot() {
        const PRODUCERS: i64 = 150_000;
        let mut producers = ProducerState::default();
        for id in 0..PRODUCERS {
            producers.record(&batch(id, 0, 0, 1, id), None);
        }
        let restored = snapshot::decode(&snapshot::encode(&producers), Offset::new(PRODUCERS)).unwrap();
        for id in 0..PRODUCERS {
            let retry = restored.check(&batch(id, 0, 0, 1, 0));
            assert!(matches!(retry, Ok(SequenceCheck::Duplicate(original)) if original.base().get() == id), "{id}");
        }
    }
}
