//! Log truncation, used when a follower's log has diverged from its leader's (R5).
//!
//! Truncation runs between two fetches. It waits for the write in flight, reads what the shorter log needs from disk
//! (the truncation position, the last partial block and the producer state), switches the in-memory state in one step,
//! and then updates the files. Segments are deleted newest first, so a crash leaves a prefix of the log and never a
//! gap.
//!
//! Leased memory is never modified: later appends go to a new chunk. Appending during a truncation is an assertion
//! failure, and cancelling a truncation takes the log offline.

use std::collections::BTreeSet;

use sakia_io::fs;
use sakia_protocol::batch::BatchHeader;
use sakia_protocol::epoch_cache::{EPOCH_FILE, EpochCache};
use sakia_protocol::ids::Offset;

use crate::checkpoint::read_or_warn;
use crate::index::SegmentIndex;
use crate::limits::SCAN_BYTES;
use crate::producers::Producers;
use crate::segment::{FileKind, Position, Segment, Stage, indexed};
use crate::state::State;
use crate::upkeep::{list_snapshots, remove_if_there, remove_segment};
use crate::walk::walk;
use crate::{AtLeastOne, Health, Log, LogError, snapshot};

/// The state with which a log restarts after all its local records are discarded.
pub struct Anew {
    /// The offset at which the next record will be appended.
    pub at: Offset,
    /// The log start offset. Records in `start..at` are in tiered storage.
    pub start: Offset,
    /// The leader epochs of the records below `at`.
    pub epochs: EpochCache,
    /// The producer state at offset `at`, if known.
    pub producers: Option<Producers>,
}

/// The log's end position, index, last partial block and producer state after a truncation.
struct Cut {
    segment: Offset,
    position: Position,
    end: Offset,
    index: SegmentIndex,
    partial: Vec<u8>,
    producers: Producers,
}

impl Log {
    /// Removes the batch that contains `to` and everything after it.
    ///
    /// If `to` is below the log start offset, the log becomes empty and starts at `to`. This may lower the recovery
    /// point, so the caller must checkpoint it before appending again.
    ///
    /// # Errors
    /// [`LogError::Unreadable`] or [`LogError::Corrupt`] if the log cannot be read; nothing is truncated.
    /// [`LogError::Closed`] or [`LogError::Offline`] if the log is closed or offline.
    pub async fn truncate(&self, to: Offset) -> Result<(), LogError> {
        // Lock before reading any offset, because retention may advance past `to` while this call waits.
        let upkeep = self.0.upkeep.take().await;
        if to < self.local_start() {
            drop(upkeep);
            if to < self.start() {
                return self.restart_empty(to).await;
            }
            let mut epochs = self.with_epochs(EpochCache::clone);
            epochs.cut_end(to);
            return self.restart(Anew { at: to, start: self.start(), epochs, producers: None }).await;
        }
        let _pen = self.0.pen.take().await;
        self.check_open()?;
        if to >= self.appended() {
            return Ok(());
        }
        // Write buffered records below `to` first, so that the truncation can be planned from the disk alone.
        while self.stored() < to {
            self.write_round_with_pen().await?;
        }
        let cutting = Cutting::begin(self);
        let cut = match self.plan_cut(to).await {
            Ok(cut) => cut,
            Err(error) => {
                cutting.end();
                return Err(error);
            }
        };
        let (base, position, end) = (cut.segment, cut.position, cut.end);
        let gone = self.0.state.borrow_mut().cut(cut);
        self.cut_files(base, position, end, &gone).await?;
        cutting.end();
        Ok(())
    }

    /// Discards all records and restarts the log at `at`. A follower does this when its log ends below the leader's log
    /// start offset.
    ///
    /// # Errors
    /// [`LogError::Closed`] or [`LogError::Offline`] if the log is closed or offline.
    pub async fn restart_empty(&self, at: Offset) -> Result<(), LogError> {
        self.restart(Anew { at, start: at, epochs: EpochCache::default(), producers: None }).await
    }

    /// Discards all local records and restarts the log after the records that are in tiered storage.
    ///
    /// # Errors
    /// [`LogError::Closed`] or [`LogError::Offline`] if the log is closed or offline.
    pub async fn restart(&self, anew: Anew) -> Result<(), LogError> {
        let at = anew.at;
        assert!(anew.start <= at, "log start offset must not exceed the log end offset");
        let _upkeep = self.0.upkeep.take().await;
        let _pen = self.0.pen.take().await;
        self.check_open()?;
        let cutting = Cutting::begin(self);
        let now_ms = sakia_io::wall_clock_ms();
        let old: Vec<Offset> = {
            let mut state = self.0.state.borrow_mut();
            let old = state.segments.iter().map(|segment| segment.base).collect();
            state.restart(&anew, now_ms);
            old
        };
        self.remove_snapshots_from(Offset::ZERO).await?;
        if let Some(producers) = &anew.producers {
            let path = FileKind::Snapshot.path(&self.0.folder, at);
            self.written(fs::replace_file(&path, snapshot::encode(producers)).await)?;
        }
        let file = self.writable(at).await?;
        file.truncate(0).await.map_err(|error| self.fail("truncation", &self.segment_path(at), &error))?;
        self.sync_file(&file, at).await?;
        self.sync_folder().await?;
        self.written(fs::replace_file(&self.0.folder.join(EPOCH_FILE), self.epoch_text()).await)?;
        for base in old.into_iter().rev().filter(|base| *base != at) {
            self.written(remove_segment(&self.0.folder, base).await)?;
        }
        self.sync_folder().await?;
        cutting.end();
        Ok(())
    }

    async fn plan_cut(&self, to: Offset) -> Result<Cut, LogError> {
        let segment = {
            let state = self.0.state.borrow();
            // Truncating to a segment's base offset removes that segment, so the previous one becomes active.
            let found = state.segments.partition_point(|segment| segment.base < to);
            state.segments[found.saturating_sub(1)].base
        };
        // The segment has no file yet if none of its batches has been written.
        self.writable(segment).await?;
        let (index, position, end) = self.find_cut(segment, to).await?;
        let file = self.readable(segment).await?;
        let block = position.block();
        let partial = self.read_bytes(&file, segment, block, position.since(block)).await?.to_vec();
        let producers = self.producers_at(end).await?;
        Ok(Cut { segment, position, end, index, partial, producers })
    }

    /// Returns the truncated segment's index and length, and the new log end offset.
    async fn find_cut(&self, segment: Offset, to: Offset) -> Result<(SegmentIndex, Position, Offset), LogError> {
        let file = self.readable(segment).await?;
        let (mut index, limit) = {
            let state = self.0.state.borrow();
            let index = state.segment(segment).and_then(|segment| segment.index.clone());
            (index.unwrap_or_else(|| SegmentIndex::new(segment)), state.stored_end(segment))
        };
        // Keep the index entry itself, because its batch ends below the truncation offset.
        index.cut(index.position_before(to.previous().unwrap_or(Offset::ZERO)).saturating_add(1));
        let mut at = index.last_entry().map_or(Position::ZERO, |(_, position)| Position::new(position));
        let mut len = SCAN_BYTES;
        while at < limit {
            let bytes = self.read_bytes(&file, segment, at, len.min(limit.since(at))).await?;
            let mut batches = walk(&bytes);
            for batch in batches.by_ref() {
                let here = at.advance(batch.position);
                if batch.header.next_offset() > to {
                    return Ok((index, here, batch.header.base_offset.min(to)));
                }
                index.add_again(indexed(&batch.header, here));
            }
            if batches.position() == 0 {
                let need = BatchHeader::parse(&bytes).map_or(0, |batch| batch.len);
                if need <= bytes.len() || need > limit.since(at) {
                    return Err(self.damaged(segment, at, "incomplete batch"));
                }
                len = need;
            }
            at = at.advance(batches.position());
        }
        Ok((index, limit, to))
    }

    /// Rebuilds the producer state at offset `end` from the latest usable snapshot and the batches after it.
    pub(super) async fn producers_at(&self, end: Offset) -> Result<Producers, LogError> {
        let start = self.local_start();
        let listed = self.written(list_snapshots(&self.0.folder).await)?;
        let mut from = start;
        let mut producers = Producers::default();
        for offset in listed.into_iter().rev().filter(|offset| *offset <= end && *offset >= start) {
            let path = FileKind::Snapshot.path(&self.0.folder, offset);
            if let Some(read) = self.written(read_or_warn(&path, |bytes| snapshot::decode(bytes, offset)).await)? {
                (from, producers) = (offset, read);
                break;
            }
        }
        while from < end {
            let read = self.read(from, end, SCAN_BYTES, AtLeastOne::Yes).await?;
            if read.is_empty() {
                break;
            }
            for piece in &read.bytes {
                walk(piece)
                    .filter(|batch| batch.header.base_offset >= from)
                    .for_each(|batch| producers.record(&batch.header));
            }
            from = read.next;
        }
        Ok(producers)
    }

    async fn cut_files(&self, base: Offset, position: Position, end: Offset, gone: &[Offset]) -> Result<(), LogError> {
        self.remove_snapshots_from(end.next()).await?;
        for base in gone.iter().rev() {
            self.written(remove_segment(&self.0.folder, *base).await)?;
        }
        self.sync_folder().await?;
        let file = self.writable(base).await?;
        file.truncate(position.in_file())
            .await
            .map_err(|error| self.fail("truncation", &self.segment_path(base), &error))?;
        self.sync_file(&file, base).await?;
        self.written(fs::replace_file(&self.0.folder.join(EPOCH_FILE), self.epoch_text()).await)
    }

    async fn remove_snapshots_from(&self, from: Offset) -> Result<(), LogError> {
        for offset in self.written(list_snapshots(&self.0.folder).await)?.into_iter().filter(|offset| *offset >= from) {
            self.written(remove_if_there(&FileKind::Snapshot.path(&self.0.folder, offset)).await)?;
        }
        Ok(())
    }

    fn epoch_text(&self) -> Vec<u8> {
        self.0.state.borrow().epochs.encode()
    }
}

impl State {
    /// Applies a truncation to the in-memory state and returns the base offsets of the removed segments.
    fn cut(&mut self, cut: Cut) -> Vec<Offset> {
        assert!(cut.segment <= cut.end && cut.end <= self.stored, "truncation offset must be within the written log");
        self.cuts += 1;
        // This lowers the log start offset only if it was inside a removed batch.
        self.start = self.start.min(cut.end);
        self.tail.cut(cut.partial);
        let kept = self.segments.partition_point(|segment| segment.base <= cut.segment);
        let gone = self.segments.drain(kept..).map(|segment| segment.base).collect();
        let active = self.active_mut();
        active.stage = Stage::Active;
        active.end = cut.position;
        active.max_timestamp = cut.index.max_timestamp();
        active.max_timestamp_known = true;
        active.index = Some(cut.index);
        if cut.position == Position::ZERO {
            active.first_timestamp_ms = None;
        }
        self.epochs.cut_end(cut.end);
        self.producers = cut.producers;
        self.ends_are(cut.end, (cut.segment, cut.position));
        gone
    }

    fn restart(&mut self, anew: &Anew, now_ms: i64) {
        let at = anew.at;
        self.cuts += 1;
        self.tail.cut(Vec::new());
        self.segments = [Segment::begin(at, now_ms)].into();
        self.epochs = anew.epochs.clone();
        self.producers = anew.producers.clone().unwrap_or_default();
        self.start = anew.start;
        self.recovery_point = at;
        self.synced = at;
        self.ends_are(at, (at, Position::ZERO));
    }

    fn ends_are(&mut self, end: Offset, at: (Offset, Position)) {
        self.stored = end;
        self.told = end;
        self.appended = end;
        self.stored_at = at;
        self.recovery_point = self.recovery_point.min(end);
        self.synced = self.synced.min(end);
        self.producers_looked_at = self.producers_looked_at.min(end);
        self.begun_epoch = None;
        let bases: BTreeSet<Offset> = self.segments.iter().map(|segment| segment.base).collect();
        let active = self.active().base;
        self.open_settled.retain(|base| bases.contains(base) && *base != active);
    }
}

/// Marks a truncation as in progress. Dropping the guard without calling `end` takes the log offline.
struct Cutting<'a> {
    log: &'a Log,
    ended: bool,
}

impl<'a> Cutting<'a> {
    fn begin(log: &'a Log) -> Self {
        log.0.state.borrow_mut().cutting = true;
        Self { log, ended: false }
    }

    fn end(mut self) {
        self.ended = true;
    }
}

impl Drop for Cutting<'_> {
    fn drop(&mut self) {
        self.log.0.state.borrow_mut().cutting = false;
        let mut health = self.log.0.health.borrow_mut();
        if !self.ended && *health == Health::Open {
            *health = Health::Offline("a truncation was cancelled".to_owned());
        }
    }
}
