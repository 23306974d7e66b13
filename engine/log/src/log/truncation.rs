//! The operations that remove or replace batches: truncation, when a follower's log has diverged from its leader's
//! (R5), and the swap of a cleaned segment.
//!
//! Truncation runs between two fetches. It writes the tail to the segments and fences off the log's journal entries,
//! reads what the shorter log needs from disk, switches all parts of the log in one step, and then updates the files.
//! Appending during a truncation is an assertion failure, and cancelling a truncation takes the log offline.

use bytes::Bytes;
use sakia_io::wall_clock_ms;
use sakia_protocol::epoch_cache::EpochCache;
use sakia_protocol::ids::Offset;
use tracing::warn;

use super::{Log, Parts};
use crate::cleaner::CleanedSegment;
use crate::cleaner::swap::swap_files;
use crate::epochs::LeaderEpochs;
use crate::producers::{Expiration, ProducerState};
use crate::segments::reset::{commit_reset, complete_reset, may_be_committed};
use crate::segments::{LogPosition, TruncationPoint};
use crate::txn_index::TxnIndex;
use crate::{LogError, snapshot};

/// The state with which a log restarts after all its local records are discarded.
#[derive(Clone)]
pub struct LogReset {
    /// The offset at which the next record will be appended.
    pub at: Offset,
    /// The log start offset. Records in `start..at` are in tiered storage.
    pub start: Offset,
    /// The leader epochs of the records below `at`.
    pub epochs: EpochCache,
    /// The producer snapshot at offset `at`, if there is one. It should have passed [`snapshot::verify`].
    pub producers: Option<Bytes>,
}

/// What a log needs from disk to continue after a truncation.
struct TruncationPlan {
    point: TruncationPoint,
    partial_block: Vec<u8>,
    producers: ProducerState,
    txn_index: TxnIndex,
}

impl Log {
    /// Removes the batch that contains `to` and everything after it.
    ///
    /// If `to` is below the log start offset, the log becomes empty and starts at `to`. This may lower the recovery
    /// point, so the caller must checkpoint it before appending again.
    ///
    /// # Errors
    /// [`LogError::Unreadable`] or [`LogError::Corrupt`] if the log cannot be read, [`LogError::DiskFull`] if it cannot
    /// be written, and [`LogError::InTieredStorage`] if the truncation needs [`Self::reset_below_local_start`]. Nothing
    /// is truncated in these cases.
    pub async fn truncate(&self, to: Offset) -> Result<(), LogError> {
        let Parts { health, store, writer, .. } = &*self.0;
        // Lock before reading any offset, because retention may advance past `to` while this call waits.
        let maintenance = store.maintenance_lock.lock().await;
        if to < self.log_start_offset() {
            drop(maintenance);
            return self.truncate_fully_and_start_at(to).await;
        }
        let local_start = self.local_log_start_offset();
        if to < local_start {
            return Err(LogError::InTieredStorage { requested: to, local_start });
        }
        let _write_guard = writer.write_lock.lock().await;
        health.check_open()?;
        if to >= self.log_end_offset() {
            return Ok(());
        }
        let guard = writer.begin_truncation().await?;
        let plan = match self.plan_truncation(to).await {
            Ok(plan) => plan,
            Err(error) => {
                guard.end();
                return Err(error);
            }
        };
        self.apply_truncation(plan).await.map_err(|error| health.fail_if_disk_full(error))?;
        guard.end();
        Ok(())
    }

    /// Returns the reset that truncates the log to `to`, if that is between the log start offset and the local log
    /// start offset. The local files do not have the producer state there, so the caller should add it.
    pub fn reset_below_local_start(&self, to: Offset) -> Option<LogReset> {
        let start = self.log_start_offset();
        if !(start..self.local_log_start_offset()).contains(&to) {
            return None;
        }
        let mut epochs = self.with_epochs(EpochCache::clone);
        epochs.truncate_from_end(to);
        Some(LogReset { at: to, start, epochs, producers: None })
    }

    async fn plan_truncation(&self, to: Offset) -> Result<TruncationPlan, LogError> {
        let point = self.0.store.find_truncation_point(to).await?;
        let partial_block = self.0.store.read_partial_block(point.end).await?;
        let producers = self.producers_at(point.end.offset).await?;
        let txn_index = self.0.txn_indexes.truncated_txn_index(point.end.segment, point.end.offset).await?;
        Ok(TruncationPlan { point, partial_block, producers, txn_index })
    }

    async fn apply_truncation(&self, plan: TruncationPlan) -> Result<(), LogError> {
        let Parts { store, flusher, writer, reader, epochs, cleaner, .. } = &*self.0;
        let end = plan.point.end;
        assert!(
            end.segment <= end.offset && end.offset <= self.written_offset(),
            "truncation offset must be within the written log"
        );
        writer.restart_at(end, plan.partial_block);
        let removed = store.segments_mut().truncate(plan.point, plan.txn_index);
        flusher.truncate_to(end.offset);
        epochs.borrow_mut().truncate(end.offset);
        self.replace_producers(plan.producers, end.offset, end.offset);
        reader.disk_reads.invalidate_all();

        self.debug_assert_offsets();
        self.forget_expiration_above(end.offset).await?;
        cleaner.truncate(store, end.offset).await?;
        store.truncate_files(end, &removed, self.with_epochs(EpochCache::encode)).await?;
        store.offline_on_error(self.0.log_start_file.lower_to(store.dir(), self.log_start_offset()).await)
    }

    /// Discards all records and restarts the log at `at`. A follower does this when its log ends below the leader's log
    /// start offset.
    ///
    /// # Errors
    /// Those of [`Self::reset`].
    pub async fn truncate_fully_and_start_at(&self, at: Offset) -> Result<(), LogError> {
        self.reset(LogReset { at, start: at, epochs: EpochCache::default(), producers: None }).await
    }

    /// Discards all local records and restarts the log after the records that are in tiered storage.
    ///
    /// # Errors
    /// [`LogError::DiskFull`] if the new state cannot be written. The log is then unchanged.
    pub async fn reset(&self, reset: LogReset) -> Result<(), LogError> {
        assert!(reset.start <= reset.at, "log start offset must not exceed the log end offset");
        let producers = self.load_producers(&reset).await;
        let snapshot = reset.producers.as_deref().filter(|_| producers.is_some());
        let Parts { health, store, writer, .. } = &*self.0;
        let _maintenance = store.maintenance_lock.lock().await;
        let _write_guard = writer.write_lock.lock().await;
        health.check_open()?;
        let guard = writer.begin_truncation().await?;
        let committed = commit_reset(store.dir(), reset.at, &reset.epochs, snapshot).await;
        if let Err(error) = store.offline_on_error(committed) {
            if may_be_committed(store.dir(), reset.at).await {
                return Err(health.fail_if_disk_full(error));
            }
            guard.end();
            return Err(error);
        }
        self.apply_reset(reset, producers.unwrap_or_default())
            .await
            .map_err(|error| health.fail_if_disk_full(error))?;
        guard.end();
        Ok(())
    }

    /// Returns the producer state of a reset, unless its snapshot is missing or invalid.
    async fn load_producers(&self, reset: &LogReset) -> Option<ProducerState> {
        let loaded = snapshot::load(reset.producers.clone()?, reset.at).await;
        if let Err(error) = &loaded {
            let dir = self.0.store.dir().display();
            warn!(%dir, offset = %reset.at, %error, "restarting the log without its invalid producer snapshot");
        }
        loaded.ok()
    }

    async fn apply_reset(&self, reset: LogReset, producers: ProducerState) -> Result<(), LogError> {
        let Parts { store, flusher, writer, reader, epochs, cleaner, .. } = &*self.0;
        writer.restart_at(LogPosition::start_of(reset.at), Vec::new());
        store.segments_mut().reset(reset.start, reset.at, wall_clock_ms());
        flusher.reset_to(reset.at);
        epochs.replace(LeaderEpochs::new(reset.epochs));
        self.replace_producers(producers, reset.at, Offset::ZERO);
        reader.disk_reads.invalidate_all();

        self.debug_assert_offsets();
        self.forget_expiration_above(reset.at).await?;
        cleaner.truncate(store, Offset::ZERO).await?;
        store.offline_on_error(complete_reset(store.dir(), reset.at).await)?;
        store.offline_on_error(self.0.log_start_file.write(store.dir(), reset.start).await)
    }

    async fn forget_expiration_above(&self, end: Offset) -> Result<(), LogError> {
        let forgotten = self.0.producers.borrow_mut().recorded_expiration.take_if(|check| check.recent > end);
        if forgotten.is_some() { self.0.store.offline_on_error(Expiration::remove(self.dir()).await) } else { Ok(()) }
    }

    fn replace_producers(&self, state: ProducerState, end: Offset, retained_end: Offset) {
        self.0.producer_share.resize(state.bytes());
        self.0.producers.borrow_mut().truncate(state, end, retained_end);
    }

    /// Swaps in a cleaned segment whose files are durable. The caller must hold the maintenance lock, and must have
    /// fenced the journal since the old segments were finalized.
    pub(crate) async fn swap_segments(&self, cleaned: CleanedSegment) -> Result<(), LogError> {
        let Parts { health, store, writer, reader, txn_indexes, cleaner, .. } = &*self.0;
        // Readers keep the files that they have, but must not open any while the directory and the state disagree.
        let _loading = txn_indexes.load_lock.lock().await;
        let _opening = store.open_lock.lock().await;
        health.check_open()?;
        let (segment, next) = swap_files(store, cleaned).await?;
        let base = segment.base;
        store.segments_mut().swap(segment, next);
        writer.on_swapped(next);
        // The pass may never finish and advance the first dirty offset.
        cleaner.on_gap(next);
        reader.disk_reads.invalidate_all();
        store.on_index_loaded(base);
        Ok(())
    }
}
