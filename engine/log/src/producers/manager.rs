//! The producer state at the log end offset, the checks that precede a leader's append, and the last stable offset.
//!
//! This module performs no I/O. See docs/design/transactions.md.

use std::collections::VecDeque;

use sakia_protocol::batch::{BatchHeader, CheckedBatch, headers};
use sakia_protocol::ids::{LeaderEpoch, Offset};
use sakia_protocol::transaction::{TransactionVersion, TxnMarker, VerificationGuard};

use super::{AbortedTxn, CompletedTxn, Expiration, ProducerError, ProducerState};
use crate::limits::UNREPLICATED_TXNS_MAX;

/// What a leader must check about a batch's transaction before it appends the batch.
#[derive(Clone, Copy, PartialEq, Eq, Debug, Default)]
pub enum AppendOrigin {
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
    Marker(TransactionVersion),
    /// The batch is a copy from another cluster, which has made all of these checks.
    Mirror {
        /// The CRC of the batch that precedes this one in its request, if any.
        previous_crc: Option<u32>,
    },
}

#[derive(Clone, Debug)]
pub(crate) struct ProducerStateManager {
    pub(crate) state: ProducerState,
    /// The transactions that have ended but still hold back the last stable offset, because their markers are not
    /// below the high watermark.
    ///
    /// Only a transaction that was the oldest open one matters. Each entry has its first offset and the offset of its
    /// marker, and both increase from entry to entry.
    unreplicated: VecDeque<(Offset, Offset)>,
    /// The log end offset at the last expiration check, or when the log was opened.
    pub(crate) last_expiration_offset: Offset,
    /// The check that the partition directory may record.
    pub(crate) recorded_expiration: Option<Expiration>,
}

impl ProducerStateManager {
    /// Begins with the producer state at offset `end`.
    pub(crate) fn new(state: ProducerState, end: Offset) -> Self {
        Self { state, unreplicated: VecDeque::new(), last_expiration_offset: end, recorded_expiration: None }
    }

    #[inline]
    pub(crate) fn check_origin(
        &self,
        batch: &CheckedBatch,
        origin: AppendOrigin,
        leader_epoch: LeaderEpoch,
    ) -> Result<(), ProducerError> {
        match (origin, batch.header().producer) {
            (AppendOrigin::Transactional { guard, version }, Some(producer)) => {
                // Another leader may have truncated a marker that the guard is meant to detect.
                let guard = guard.filter(|guard| guard.leader_epoch == leader_epoch);
                self.state.check_verified(producer, guard.map(|guard| guard.log_end_offset), version)
            }
            (AppendOrigin::Marker(version), _) => {
                let marker = TxnMarker::from_batch(batch.bytes()).expect("the batch must be a transaction marker");
                self.state.check_marker(&marker, version)
            }
            (AppendOrigin::NonTransactional | AppendOrigin::Transactional { .. } | AppendOrigin::Mirror { .. }, _) => {
                Ok(())
            }
        }
    }

    /// Records a batch, which consists of the bytes in `parts`. Returns the transaction that it aborts, if any.
    pub(crate) fn record(&mut self, batch: &BatchHeader, parts: &[&[u8]]) -> Option<AbortedTxn> {
        let marker = if batch.attributes.is_control() { TxnMarker::from_batch(&parts.concat()) } else { None };
        let completed = self.state.record(batch, marker)?;
        self.add_unreplicated(&completed);
        completed.as_aborted()
    }

    fn add_unreplicated(&mut self, txn: &CompletedTxn) {
        if txn.last_stable < txn.first {
            return;
        }
        let is_full = self.unreplicated.len() >= UNREPLICATED_TXNS_MAX;
        match self.unreplicated.back_mut() {
            Some((_, marker)) if is_full => *marker = txn.marker,
            _ => self.unreplicated.push_back((txn.first, txn.marker)),
        }
    }

    /// Returns the first offset of the oldest transaction that has no marker below `high_watermark`.
    pub(crate) fn first_unstable_offset(&self, high_watermark: Offset) -> Option<Offset> {
        let unreplicated = self.unreplicated.get(self.count_markers_below(high_watermark));
        unreplicated.map(|(first, _)| *first).or_else(|| self.state.first_open_transaction())
    }

    #[inline]
    pub(crate) fn on_high_watermark(&mut self, high_watermark: Offset) {
        while self.unreplicated.pop_front_if(|(_, marker)| *marker < high_watermark).is_some() {}
    }

    /// Continues with `state` at offset `end`, and forgets the transactions whose markers are not below `retained_end`.
    pub(crate) fn truncate(&mut self, state: ProducerState, end: Offset, retained_end: Offset) {
        self.state = state;
        self.unreplicated.truncate(self.count_markers_below(retained_end));
        self.last_expiration_offset = self.last_expiration_offset.min(end);
    }

    fn count_markers_below(&self, offset: Offset) -> usize {
        self.unreplicated.partition_point(|(_, marker)| *marker < offset)
    }
}

/// Returns whether any of these whole batches is part of a transaction or is a marker.
pub fn has_transactional_batch(batches: &[u8]) -> bool {
    headers(batches).any(|batch| batch.header.attributes.is_transactional())
}
