//! Transactions on a log: the checks that precede a leader's append, and the last stable offset.
//!
//! The open transactions are part of the producer state. See docs/design/transactions.md.

use std::collections::VecDeque;

use sakia_protocol::batch::{CheckedBatch, headers};
use sakia_protocol::ids::{LeaderEpoch, Offset};
use sakia_protocol::transaction::{TransactionVersion, TxnMarker, VerificationGuard};

use crate::Log;
use crate::limits::UNREPLICATED_TXNS_MAX;
use crate::producers::{CompletedTxn, ProducerError, ProducerState};

/// What a leader must check about a batch's transaction before it appends the batch.
#[derive(Clone, Copy, PartialEq, Eq, Debug, Default)]
pub enum AppendOrigin {
    /// The batch is not part of a transaction.
    #[default]
    NonTransactional,
    /// The batch comes from a client, or from the group coordinator on its behalf. Unless its transaction is already
    /// open in the log, it needs a guard from before the transaction coordinator was asked.
    Transactional {
        /// `None` if no verification took place.
        guard: Option<VerificationGuard>,
        /// The protocol of the request.
        version: TransactionVersion,
    },
    /// The batch is a transaction marker.
    Marker(TransactionVersion),
}

/// The transactions that have ended but still hold back the last stable offset, because their markers are not below the
/// high watermark.
///
/// Only a transaction that was the oldest open one matters. Each entry has its first offset and the offset of its
/// marker, and both increase from entry to entry.
#[derive(Clone, Default, Debug)]
pub(super) struct UnreplicatedTxns(VecDeque<(Offset, Offset)>);

impl UnreplicatedTxns {
    pub(super) fn add(&mut self, txn: &CompletedTxn) {
        if txn.last_stable < txn.first {
            return;
        }
        let is_full = self.0.len() >= UNREPLICATED_TXNS_MAX;
        match self.0.back_mut() {
            Some((_, marker)) if is_full => *marker = txn.marker,
            _ => self.0.push_back((txn.first, txn.marker)),
        }
    }

    /// Removes the transactions whose markers are at or after `end`.
    pub(super) fn truncate(&mut self, end: Offset) {
        self.0.truncate(self.count_below(end));
    }

    fn count_below(&self, offset: Offset) -> usize {
        self.0.partition_point(|(_, marker)| *marker < offset)
    }
}

impl Log {
    /// Calls `read` with the producer state at the log end offset.
    pub fn with_producers<T>(&self, read: impl FnOnce(&ProducerState) -> T) -> T {
        read(&self.0.state.borrow().producers)
    }

    /// Checks that a batch may be appended in `leader_epoch` as far as its transaction is concerned. The caller must
    /// append it without awaiting anything first.
    ///
    /// # Errors
    /// Returns a [`ProducerError`] if the batch must be rejected.
    ///
    /// # Panics
    /// Panics if the origin is a marker but the batch is not.
    pub fn check_origin(
        &self,
        batch: &CheckedBatch,
        origin: AppendOrigin,
        leader_epoch: LeaderEpoch,
    ) -> Result<(), ProducerError> {
        match (origin, batch.header().producer) {
            (AppendOrigin::Transactional { guard, version }, Some(producer)) => {
                // Another leader may have truncated a marker that the guard is meant to detect.
                let verified_at = guard.filter(|guard| guard.leader_epoch == leader_epoch);
                let verified_at = verified_at.map(|guard| guard.log_end_offset);
                self.with_producers(|producers| producers.check_verified(producer, verified_at, version))
            }
            (AppendOrigin::Marker(version), _) => {
                let marker = TxnMarker::from_batch(batch.bytes()).expect("the batch must be a transaction marker");
                self.with_producers(|producers| producers.check_marker(&marker, version))
            }
            (AppendOrigin::NonTransactional | AppendOrigin::Transactional { .. }, _) => Ok(()),
        }
    }

    /// Returns the offset below which every transaction has a marker below `high_watermark`, except for transactions
    /// whose first records were deleted. The result does not exceed `high_watermark`.
    #[must_use]
    pub fn last_stable_offset(&self, high_watermark: Offset) -> Offset {
        let state = self.0.state.borrow();
        let unreplicated = state.unreplicated.0.get(state.unreplicated.count_below(high_watermark));
        let first_unstable = unreplicated.map(|(first, _)| *first).or_else(|| state.producers.first_open_transaction());
        first_unstable.map_or(high_watermark, |first| first.max(state.log_start_offset).min(high_watermark))
    }

    /// Forgets the ended transactions whose markers are below the high watermark.
    pub fn on_high_watermark(&self, high_watermark: Offset) {
        let unreplicated = &mut self.0.state.borrow_mut().unreplicated;
        unreplicated.0.drain(..unreplicated.count_below(high_watermark));
    }
}

/// Returns whether any of these whole batches is part of a transaction or is a marker.
#[must_use]
pub fn has_transactional_batch(batches: &[u8]) -> bool {
    headers(batches).any(|batch| batch.header.attributes.is_transactional())
}
