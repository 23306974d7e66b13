//! Finds the aborted transactions of an offset range, and loads or rebuilds the transaction indexes for that.
//!
//! An append only adds to the index in memory. The file is written before each producer snapshot inside or at the end
//! of its segment, so a file that exists lists every marker below that snapshot. Recovery takes the later ones from its
//! replay. If a segment has no file, the index knows only those later markers, and the rest is rebuilt when a read of
//! transactional batches needs it. A log without transactions therefore has no index files and never rebuilds one.

use std::io;
use std::ops::Range;
use std::path::Path;

use sakia_io::{TaskPriority, fs, oneshot, spawn};
use sakia_protocol::ids::Offset;

use crate::checkpoint::read_or_warn;
use crate::maintenance::remove_if_exists;
use crate::replay::{Replay, read_snapshot};
use crate::segment::{FileKind, SegmentStage};
use crate::state::LogState;
use crate::txn_index::{self, AbortedTxn, TxnIndex, UNBOUNDED};
use crate::{AtLeastOne, Log, LogError, LogRead, ReaderKind, has_transactional_batch, snapshot};

/// The part of a segment's transaction index that is not in memory.
#[derive(Clone, PartialEq, Eq, Debug)]
struct MissingIndex {
    /// The offsets of the missing markers, from the segment's base offset on.
    offsets: Range<Offset>,
    /// Whether the segment is finalized, in which case `offsets` covers all of it.
    is_finalized: bool,
    rewrites: u64,
}

impl LogState {
    /// Returns what has to be loaded before the markers at and after `from` can be searched in their segment.
    fn missing_txn_index(&self, from: Offset) -> Option<MissingIndex> {
        let segment = self.segment_at(from);
        if segment.txn_index.start <= from.max(segment.base) {
            return None;
        }
        let next = self.next_segment(segment.base).filter(|_| segment.stage == SegmentStage::Finalized);
        let offsets = segment.base..next.unwrap_or(segment.txn_index.start);
        Some(MissingIndex { offsets, is_finalized: next.is_some(), rewrites: self.rewrites() })
    }
}

impl Log {
    /// Like [`Self::read_cached`] for a consumer, but also returns the aborted transactions that overlap the batches.
    /// `below` must not exceed the last stable offset.
    ///
    /// # Errors
    /// Those of [`Self::read`] and [`Self::aborted_transactions`].
    pub async fn read_committed(
        &self,
        from: Offset,
        below: Offset,
        mut bytes_max: usize,
        at_least_one: AtLeastOne,
    ) -> Result<(LogRead, Vec<AbortedTxn>), LogError> {
        loop {
            let rewrites = self.0.state.borrow().rewrites();
            let read = self.read_cached(ReaderKind::Consumer, from, below, bytes_max, at_least_one).await?;
            if !read.bytes.iter().any(|batches| has_transactional_batch(batches)) {
                return Ok((read, Vec::new()));
            }
            let aborted = self.aborted_transactions(from..read.next).await?;
            if self.0.state.borrow().rewrites() == rewrites {
                return Ok((read, aborted));
            }
            // A shorter read is more likely to end before the next swap.
            bytes_max /= 2;
        }
    }

    /// Returns the aborted transactions that overlap `range`, in the order of their markers.
    ///
    /// Call this only if the range has a transactional batch, because the index of a segment without transactions may
    /// have to be rebuilt by reading that segment.
    ///
    /// # Errors
    /// - [`LogError::OutOfRange`] or [`LogError::InTieredStorage`] if the range starts below the first local segment.
    /// - [`LogError::AwaitingBackfill`] if the result depends on records that have not been backfilled yet.
    /// - [`LogError::Corrupt`] or [`LogError::Unreadable`] if an index can be neither read nor rebuilt.
    /// - [`LogError::Closed`] or [`LogError::Offline`] if the log is closed or offline.
    pub async fn aborted_transactions(&self, range: Range<Offset>) -> Result<Vec<AbortedTxn>, LogError> {
        let (mut found, mut from) = (Vec::new(), range.start);
        let mut rewrites = self.0.state.borrow().rewrites();
        loop {
            self.check_open()?;
            {
                let state = self.0.state.borrow();
                if std::mem::replace(&mut rewrites, state.rewrites()) != state.rewrites() {
                    (found, from) = (Vec::new(), range.start);
                }
                let (start, local_start) = (state.log_start_offset, state.segment_at(Offset::ZERO).base);
                if from < local_start.min(start) {
                    return Err(LogError::OutOfRange { requested: from, start, end: state.log_end_offset });
                } else if from < local_start {
                    return Err(LogError::InTieredStorage { requested: from, local_start });
                }
                while state.missing_txn_index(from).is_none() {
                    let segment = state.segment_at(from);
                    let flow = segment.txn_index.collect(&(from..range.end), &mut found);
                    match state.next_segment(segment.base) {
                        Some(next) if flow.is_continue() => from = next,
                        _ => return Ok(found),
                    }
                }
            }
            Box::pin(self.load_txn_index(from)).await?;
        }
    }

    /// Completes the index of the segment that contains `from`, unless that segment changes in the meantime.
    async fn load_txn_index(&self, from: Offset) -> Result<(), LogError> {
        let _loading = self.0.txn_index_lock.lock().await;
        let Some(missing) = self.0.state.borrow().missing_txn_index(from) else { return Ok(()) };
        let loaded = match self.read_txn_index(&missing).await {
            Ok(Some(index)) => Ok(index),
            Ok(None) => self.rebuild_txn_index(&missing).await,
            Err(error) => Err(self.state_file_error(&error)),
        };
        if self.0.state.borrow().missing_txn_index(from).as_ref() != Some(&missing) {
            return Ok(());
        }
        let (base, mut loaded) = (missing.offsets.start, loaded?);
        if let Some(segment) = self.0.state.borrow_mut().segment_mut(base) {
            if !missing.is_finalized {
                loaded.entries.append(&mut segment.txn_index.entries);
                loaded.stable_end = segment.txn_index.stable_end;
            }
            segment.txn_index = loaded;
        }
        self.touch(base);
        self.mark_active();
        Ok(())
    }

    /// Reads the index of a finalized segment. Returns `None` if its file is missing or corrupt.
    async fn read_txn_index(&self, missing: &MissingIndex) -> io::Result<Option<TxnIndex>> {
        if !missing.is_finalized {
            return Ok(None);
        }
        let Range { start: base, end } = missing.offsets;
        let path = FileKind::TransactionIndex.path(&self.0.dir, base);
        let Some(entries) = read_or_warn(&path, |bytes| txn_index::decode(bytes, base..end)).await? else {
            return Ok(None);
        };
        let mut stable_end = self.0.state.borrow().segment(base).and_then(|segment| segment.txn_index.stable_end);
        if stable_end.is_none() {
            stable_end = read_snapshot(&self.0.dir, end).await?.map(|producers| producers.stable_end(end));
        }
        Ok(Some(TxnIndex { stable_end, ..TxnIndex::complete(base, entries) }))
    }

    /// Replays the missing part of a segment, starting from the producer state at its base offset.
    async fn rebuild_txn_index(&self, missing: &MissingIndex) -> Result<TxnIndex, LogError> {
        let Range { start: base, end } = missing.offsets;
        let (topic, partition) = (&self.0.topic, self.0.key.partition);
        let (is_backfilling, start) = (self.needs_backfill(), self.local_log_start_offset());
        let mut replay = match self.latest_snapshot(base).await.map_err(|error| self.state_file_error(&error))? {
            Some(replay) => replay,
            // Any transaction may have begun in the records that are still missing.
            None if is_backfilling => return Err(LogError::AwaitingBackfill),
            None => Replay::from_start(start),
        };
        self.replay_until(&mut replay, end).await?;
        let stable_end = Some(replay.producers.stable_end(end));
        let index = TxnIndex { stable_end, ..TxnIndex::complete(base, replay.aborted_in(base..end).to_vec()) };
        tracing::info!(%topic, %partition, %base, aborted = index.entries.len(), "rebuilt the transaction index");
        // A crash can lower the log start offset again, so an index that omits deleted records is not stored.
        if missing.is_finalized && start <= base {
            // The write has a task of its own, so that it keeps the maintenance lock if the reader is cancelled.
            let (log, missing, index) = (self.clone(), missing.clone(), index.clone());
            let (done, finished) = oneshot::<()>();
            let store = async move {
                log.store_rebuilt_txn_index(&missing, &index, &replay).await;
                drop(done);
            };
            spawn(TaskPriority::Foreground, store).detach();
            finished.await;
        }
        Ok(index)
    }

    /// Writes a rebuilt index, unless its segment has changed or the log is busy or closed.
    async fn store_rebuilt_txn_index(&self, missing: &MissingIndex, index: &TxnIndex, replay: &Replay) {
        // The reader may hold the maintenance lock, so this must not wait for it.
        if self.0.maintenance_lock.is_locked() {
            return;
        }
        let _maintenance = self.0.maintenance_lock.lock().await;
        let is_unchanged = self.0.state.borrow().missing_txn_index(missing.offsets.start).as_ref() == Some(missing);
        if is_unchanged && self.check_open().is_ok() {
            self.warn_if_index_not_stored(store_rebuilt(&self.0.dir, missing.offsets.clone(), index, replay).await);
        }
    }

    /// Writes the index file of a segment that is not finalized yet, if it needs one.
    pub(super) async fn write_txn_index(&self, base: Offset) -> Result<(), LogError> {
        let contents = self.0.state.borrow().segment(base).and_then(|segment| segment.txn_index.file_contents(base));
        let Some(contents) = contents else { return Ok(()) };
        self.offline_on_error(fs::replace_file(&FileKind::TransactionIndex.path(&self.0.dir, base), contents).await)
    }

    /// Returns the index that the segment at `base` has after a truncation to `end`.
    pub(super) async fn truncated_txn_index(&self, base: Offset, end: Offset) -> Result<TxnIndex, LogError> {
        let mut index = self.0.state.borrow().segment_at(base).txn_index.clone();
        if index.start > base
            && let Some(entries) = self.offline_on_error(read_or_remove(&self.0.dir, base).await)?
        {
            index = TxnIndex::complete(base, entries);
        }
        index.truncate(end);
        Ok(index)
    }

    fn state_file_error(&self, error: &io::Error) -> LogError {
        LogError::Unreadable { file: self.0.dir.clone(), reason: error.to_string() }
    }
}

/// Writes a rebuilt index, and the snapshot at the end of its segment if that is unusable. The next segment's index can
/// then be rebuilt without replaying this one.
async fn store_rebuilt(dir: &Path, offsets: Range<Offset>, index: &TxnIndex, replay: &Replay) -> io::Result<()> {
    fs::replace_file(&FileKind::TransactionIndex.path(dir, offsets.start), txn_index::encode(&index.entries)).await?;
    if read_snapshot(dir, offsets.end).await?.is_none() {
        fs::replace_file(&FileKind::Snapshot.path(dir, offsets.end), snapshot::encode(&replay.producers)).await?;
    }
    Ok(())
}

/// Reads the index file of a segment whose end is about to change. A corrupt file is durably deleted, because the
/// segment may never write another.
pub(super) async fn read_or_remove(dir: &Path, base: Offset) -> io::Result<Option<Vec<AbortedTxn>>> {
    let path = FileKind::TransactionIndex.path(dir, base);
    let entries = read_or_warn(&path, |bytes| txn_index::decode(bytes, base..UNBOUNDED)).await?;
    if entries.is_none() && fs::exists(&path).await? {
        remove_if_exists(&path).await?;
        fs::sync_dir(dir).await?;
    }
    Ok(entries)
}
