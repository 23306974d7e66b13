//! Rebuilds the producer state, and finds the ended transactions, from a snapshot and the batches after it.

use std::io;
use std::ops::{Range, RangeBounds};
use std::path::Path;

use sakia_protocol::batch::{BatchHeader, scan};
use sakia_protocol::ids::Offset;

use super::txn_index::{AbortedTxn, TxnIndex};
use super::{ProducerState, ProducerStateManager, snapshot};
use crate::LogError;
use crate::files::{ok_or_warn, read_if_exists};
use crate::read::LogReader;
use crate::segment::FileKind;
use crate::segments::{SegmentStore, list_snapshots};

/// The state that results from the batches at and after an offset.
#[derive(Clone, Debug)]
pub(crate) struct Replay {
    pub(crate) from: Offset,
    pub(crate) producers: ProducerStateManager,
    aborted: Vec<AbortedTxn>,
    /// Whether any of the replayed offsets overlaps a transaction.
    has_transactions: bool,
}

impl Replay {
    /// Begins with the producer state at offset `from`.
    fn new(from: Offset, producers: ProducerState) -> Self {
        let has_transactions = producers.first_open_transaction().is_some();
        Self { from, producers: ProducerStateManager::new(producers, from), aborted: Vec::new(), has_transactions }
    }

    /// Begins at `from` without any producers, because no earlier batch is available.
    pub(crate) fn from_start(from: Offset) -> Self {
        Self::new(from, ProducerState::default())
    }

    /// Begins at the latest valid snapshot whose offset is in `usable`. `snapshots` is in ascending order.
    pub(crate) async fn from_snapshot(
        dir: &Path,
        snapshots: &[Offset],
        usable: impl RangeBounds<Offset>,
    ) -> io::Result<Option<Self>> {
        for offset in snapshots.iter().rev().filter(|offset| usable.contains(offset)) {
            if let Some(producers) = read_snapshot(dir, *offset).await? {
                return Ok(Some(Self::new(*offset, producers)));
            }
        }
        Ok(None)
    }

    /// Begins at the latest valid snapshot between the local log start offset and `limit`.
    pub(super) async fn from_local_snapshot(store: &SegmentStore, limit: Offset) -> io::Result<Option<Self>> {
        let start = store.segments().local_log_start_offset();
        Self::from_snapshot(store.dir(), &list_snapshots(store.dir()).await?, start..=limit).await
    }

    pub(crate) fn record(&mut self, batch: &BatchHeader, bytes: &[u8]) {
        self.has_transactions |= batch.attributes.is_transactional();
        self.aborted.extend(self.producers.record(batch, &[bytes]));
    }

    /// Continues a replay that has just begun with the batches below `end`.
    pub(super) async fn read_until(&mut self, reader: &LogReader, end: Offset) -> Result<(), LogError> {
        let mut from = self.from;
        while from < end {
            let read = reader.scan(from, end).await?;
            if read.is_empty() {
                break;
            }
            for batch in read.batches() {
                // One changed bit would turn an abort into a commit.
                if batch.header.attributes.is_control() && scan(batch.bytes).next().is_none() {
                    let segments = reader.store.segments();
                    let offset = batch.header.base_offset;
                    let base = segments.containing(offset).base;
                    let reason = format!("transaction marker at offset {offset} has an invalid checksum");
                    return Err(reader.store.corruption_error(base, segments.position_before(base, offset), &reason));
                }
                // A batch that contains the log start offset is replayed too, because it may open a transaction.
                self.record(&batch.header, batch.bytes);
            }
            from = read.next;
        }
        Ok(())
    }

    /// Returns the aborted transactions whose markers are in `offsets`.
    pub(crate) fn aborted_in(&self, offsets: Range<Offset>) -> &[AbortedTxn] {
        let position = |offset| self.aborted.partition_point(|txn| txn.marker < offset);
        &self.aborted[position(offsets.start)..position(offsets.end)]
    }

    /// Returns the transaction index of the segment with `offsets`. The entries of its file, if it has one, supply the
    /// markers that precede the replay.
    pub(crate) fn txn_index(&self, offsets: Range<Offset>, file: Option<Vec<AbortedTxn>>) -> TxnIndex {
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

/// Rebuilds the producer state at offset `end` from the latest usable snapshot and the batches after it.
pub(crate) async fn producers_at(reader: &LogReader, end: Offset) -> Result<ProducerState, LogError> {
    let start = reader.store.segments().local_log_start_offset();
    let snapshot = reader.store.offline_on_error(Replay::from_local_snapshot(&reader.store, end).await)?;
    let mut replay = snapshot.unwrap_or_else(|| Replay::from_start(start));
    replay.read_until(reader, end).await?;
    Ok(replay.producers.state)
}

/// Reads the producer snapshot at `offset`. Returns `None` if it is missing or corrupt.
pub(crate) async fn read_snapshot(dir: &Path, offset: Offset) -> io::Result<Option<ProducerState>> {
    let path = FileKind::Snapshot.path(dir, offset);
    let Some(bytes) = read_if_exists(&path).await? else { return Ok(None) };
    let loaded = snapshot::load(bytes.into(), offset).await;
    Ok(ok_or_warn(&path, loaded))
}
