//! Rebuilds the producer state, and finds the ended transactions, from a snapshot and the batches after it.

use std::io;
use std::ops::Range;
use std::path::Path;

use sakia_protocol::batch::{BatchHeader, headers, scan};
use sakia_protocol::ids::Offset;
use sakia_protocol::transaction::TxnMarker;

use crate::checkpoint::read_or_warn;
use crate::limits::SCAN_BYTES;
use crate::maintenance::list_snapshots;
use crate::producers::ProducerState;
use crate::segment::{FileKind, Position};
use crate::transactions::UnreplicatedTxns;
use crate::txn_index::{AbortedTxn, TxnIndex};
use crate::{AtLeastOne, Log, LogError, snapshot};

/// The state that results from the batches at and after an offset.
#[derive(Clone, Debug)]
pub(super) struct Replay {
    /// The offset at which the replay began.
    pub(super) from: Offset,
    pub(super) producers: ProducerState,
    pub(super) unreplicated: UnreplicatedTxns,
    aborted: Vec<AbortedTxn>,
    /// Whether any of the replayed offsets overlaps a transaction.
    has_transactions: bool,
}

impl Replay {
    /// Begins with the producer state at offset `from`.
    pub(super) fn new(from: Offset, producers: ProducerState) -> Self {
        let has_transactions = producers.first_open_transaction().is_some();
        Self { from, producers, unreplicated: UnreplicatedTxns::default(), aborted: Vec::new(), has_transactions }
    }

    /// Begins at `from` without any producers, because no earlier batch is available.
    pub(super) fn from_start(from: Offset) -> Self {
        Self::new(from, ProducerState::default())
    }

    /// Replays the batch at the start of `bytes`.
    pub(super) fn record(&mut self, batch: &BatchHeader, bytes: &[u8]) {
        self.has_transactions |= batch.attributes.is_transactional();
        let marker = batch.attributes.is_control().then(|| TxnMarker::from_batch(bytes)).flatten();
        if let Some(completed) = self.producers.record(batch, marker) {
            self.unreplicated.add(&completed);
            self.aborted.extend(completed.as_aborted());
        }
    }

    /// Returns the aborted transactions whose markers are in `offsets`.
    pub(super) fn aborted_in(&self, offsets: Range<Offset>) -> &[AbortedTxn] {
        let position = |offset| self.aborted.partition_point(|txn| txn.marker < offset);
        &self.aborted[position(offsets.start)..position(offsets.end)]
    }

    /// Returns the transaction index of the segment with `offsets`. The entries of its file, if it has one, supply the
    /// markers that precede the replay.
    pub(super) fn txn_index(&self, offsets: Range<Offset>, file: Option<Vec<AbortedTxn>>) -> TxnIndex {
        let mut index = match file {
            Some(entries) => TxnIndex::complete(offsets.start, entries),
            None => TxnIndex::starting_at(self.from),
        };
        index.truncate(self.from.min(offsets.end));
        index.entries.extend_from_slice(self.aborted_in(offsets));
        index.needs_file |= self.has_transactions;
        index
    }
}

impl Log {
    /// Rebuilds the producer state at offset `end` from the latest usable snapshot and the batches after it.
    pub(super) async fn producers_at(&self, end: Offset) -> Result<ProducerState, LogError> {
        let start = self.local_log_start_offset();
        let snapshot = self.offline_on_error(self.latest_snapshot(end).await)?;
        let mut replay = snapshot.unwrap_or_else(|| Replay::from_start(start));
        self.replay_until(&mut replay, end).await?;
        Ok(replay.producers)
    }

    /// Begins a replay at the latest valid snapshot between the local log start offset and `limit`.
    pub(super) async fn latest_snapshot(&self, limit: Offset) -> io::Result<Option<Replay>> {
        let usable = self.local_log_start_offset()..=limit;
        for offset in list_snapshots(&self.0.dir).await?.into_iter().rev().filter(|offset| usable.contains(offset)) {
            if let Some(producers) = read_snapshot(&self.0.dir, offset).await? {
                return Ok(Some(Replay::new(offset, producers)));
            }
        }
        Ok(None)
    }

    /// Continues a replay that has just begun with the batches below `end`.
    pub(super) async fn replay_until(&self, replay: &mut Replay, end: Offset) -> Result<(), LogError> {
        let mut from = replay.from;
        while from < end {
            let read = self.read(from, end, SCAN_BYTES, AtLeastOne::Yes).await?;
            if read.is_empty() {
                break;
            }
            for batch in read.bytes.iter().flat_map(|piece| headers(piece)) {
                // One changed bit would turn an abort into a commit.
                if batch.header.attributes.is_control() && scan(batch.bytes).next().is_none() {
                    let state = self.0.state.borrow();
                    let (offset, segment) = (batch.header.base_offset, state.segment_at(batch.header.base_offset));
                    let position = segment.index.as_ref().map_or(0, |index| index.position_before(offset));
                    let reason = format!("transaction marker at offset {offset} has an invalid checksum");
                    return Err(self.corruption_error(segment.base, Position::new(position), &reason));
                }
                // A batch that contains the log start offset is replayed too, because it may open a transaction.
                replay.record(&batch.header, batch.bytes);
            }
            from = read.next;
        }
        Ok(())
    }
}

/// Reads the producer snapshot at `offset`. Returns `None` if it is missing or corrupt.
pub(super) async fn read_snapshot(dir: &Path, offset: Offset) -> io::Result<Option<ProducerState>> {
    read_or_warn(&FileKind::Snapshot.path(dir, offset), |bytes| snapshot::decode(bytes, offset)).await
}
