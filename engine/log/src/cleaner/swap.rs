//! Replaces a group of consecutive segments with one cleaned segment, so that a crash leaves either of them.
//!
//! 1. The new segment and its indexes are written and synced under their names with the suffix `.cleaned`.
//! 2. The new segment is renamed to `<base offset>.<end offset>.swap`. This commits the swap.
//! 3. The other segments of the group are deleted, and the new indexes are renamed over the old ones.
//! 4. The swap file is renamed over the first segment of the group.
//!
//! The directory is synced after each step. Recovery repeats steps 3 and 4 if it finds a swap file, and otherwise
//! deletes the `.cleaned` files.

use std::io;
use std::ops::Range;
use std::path::{Path, PathBuf};

use sakia_io::fs;
use sakia_protocol::ids::Offset;

use super::filter::CleanedSegment;
use crate::maintenance::remove_if_exists;
use crate::segment::{FileKind, Position, Segment};
use crate::state::{LogPosition, LogState};
use crate::txn_index::{self, TxnIndex};
use crate::{Log, LogError, is_resource_exhausted};

const INDEX_KINDS: [FileKind; 3] = [FileKind::OffsetIndex, FileKind::TimeIndex, FileKind::TransactionIndex];

/// Returns the path under which a file of a cleaned segment is written.
pub(super) fn cleaned_path(dir: &Path, base: Offset, kind: FileKind) -> PathBuf {
    kind.path(dir, base).with_added_extension("cleaned")
}

fn swap_path(dir: &Path, offsets: &Range<Offset>) -> PathBuf {
    dir.join(format!("{:020}.{:020}.swap", offsets.start, offsets.end))
}

/// Returns the offsets of the segments that a swap file replaces, or `None` for any other file.
pub(crate) fn parse_swap_name(name: &str) -> Option<Range<Offset>> {
    let (base, next) = name.strip_suffix(".swap")?.split_once('.')?;
    let offsets = Offset::from_wire(base.parse().ok()?)?..Offset::from_wire(next.parse().ok()?)?;
    (swap_path(Path::new(""), &offsets) == Path::new(name)).then_some(offsets)
}

/// Completes a swap that has been committed. This can be repeated until it has renamed the swap file.
pub(crate) async fn complete_swap(dir: &Path, offsets: &Range<Offset>) -> io::Result<()> {
    fs::sync_dir(dir).await?;
    for entry in fs::list_dir(dir).await? {
        // A producer snapshot can have an open transaction whose marker the cleaned segment no longer has.
        let is_obsolete =
            |(offset, kind)| offset < offsets.end && (offset > offsets.start || kind == FileKind::Snapshot);
        if FileKind::parse(&entry.name).is_some_and(is_obsolete) {
            fs::remove_file(&dir.join(&entry.name)).await?;
        }
    }
    for kind in INDEX_KINDS {
        match fs::rename(&cleaned_path(dir, offsets.start, kind), &kind.path(dir, offsets.start)).await {
            Err(error) if error.kind() == io::ErrorKind::NotFound => {}
            renamed => renamed?,
        }
    }
    fs::sync_dir(dir).await?;
    fs::rename(&swap_path(dir, offsets), &FileKind::Log.path(dir, offsets.start)).await?;
    fs::sync_dir(dir).await
}

impl Log {
    /// Swaps in a cleaned segment whose file has been synced. The caller must hold the maintenance lock, and must have
    /// fenced the journal since the old segments were finalized.
    pub(super) async fn swap(&self, cleaned: CleanedSegment) -> Result<(), LogError> {
        let (dir, offsets) = (&self.0.dir, cleaned.index.base()..cleaned.next);
        let indexes =
            [cleaned.index.encode_offsets(), cleaned.index.encode_times(), txn_index::encode(&cleaned.aborted)];
        for (kind, content) in INDEX_KINDS.into_iter().zip(indexes) {
            let path = cleaned_path(dir, offsets.start, kind);
            fs::replace_file(&path, content).await.map_err(|error| self.on_cleaner_error(&path, &error))?;
        }
        // Readers keep the files that they have, but must not open any while the directory and the state disagree.
        let _txn_indexes = self.0.txn_index_lock.lock().await;
        let _opening = self.0.disk_reads.open_lock.lock().await;
        self.check_open()?;
        let (path, swap) = (cleaned_path(dir, offsets.start, FileKind::Log), swap_path(dir, &offsets));
        fs::rename(&path, &swap).await.map_err(|error| self.on_cleaner_error(&swap, &error))?;
        let completed = complete_swap(dir, &offsets).await;
        completed.map_err(|error| self.fail("completion", &swap, &error))?;
        self.0.state.borrow_mut().replace_segments(cleaned);
        self.0.disk_reads.invalidate_all();
        self.touch(offsets.start);
        self.mark_active();
        Ok(())
    }

    /// Deletes the files of a cleaned segment that is not swapped in.
    pub(super) async fn discard_cleaned(&self, base: Offset) -> Result<(), LogError> {
        let _maintenance = self.0.maintenance_lock.lock().await;
        // The directory of a closed log may belong to another log by now. Recovery deletes the files otherwise.
        self.check_open()?;
        for kind in [FileKind::Log].into_iter().chain(INDEX_KINDS) {
            let path = cleaned_path(&self.0.dir, base, kind);
            remove_if_exists(&path).await.map_err(|error| self.on_cleaner_error(&path, &error))?;
        }
        Ok(())
    }

    /// Handles a failed write of a file that the log does not depend on. A shortage only ends the pass, which frees the
    /// space again, so it does not mark the log directory as full. Any other error takes the log offline (R6).
    pub(super) fn on_cleaner_error(&self, file: &Path, error: &io::Error) -> LogError {
        if let Err(closed) = self.check_open() {
            closed
        } else if fs::is_disk_full(error) {
            LogError::DiskFull(format!("write of {} failed: {error}", file.display()))
        } else if is_resource_exhausted(error) {
            LogError::Unreadable { file: file.to_owned(), reason: error.to_string() }
        } else {
            self.fail("write", file, error)
        }
    }
}

impl LogState {
    fn replace_segments(&mut self, cleaned: CleanedSegment) {
        let CleanedSegment { next, len, index, aborted, .. } = cleaned;
        let base = index.base();
        let [first, end] = [base, next].map(|offset| self.segments.partition_point(|segment| segment.base < offset));
        assert!(self.segments[first].base == base && self.segments[end].base == next, "a swap replaces whole segments");
        let stable_end = self.segments[end - 1].txn_index.stable_end.or(Some(base));
        // Cleaning must not make records without timestamps younger.
        let modified_ms = self.segments[end - 1].modified_ms;
        self.segments.drain(first + 1..end);
        self.segments[first] = Segment {
            max_timestamp: index.max_timestamp(),
            max_timestamp_known: true,
            index: Some(index),
            txn_index: TxnIndex { stable_end, ..TxnIndex::complete(base, aborted) },
            ..Segment::existing(base, len, modified_ms)
        };
        self.open_finalized.retain(|(open, _)| !(base..next).contains(open));
        self.tail.discard_below(next);
        // While the next segment is empty, these positions still refer to the end of the last replaced one.
        for position in [&mut self.written, &mut self.file.end] {
            if position.segment < next {
                assert_eq!(position.offset, next, "a finalized segment is completely written");
                *position = LogPosition { segment: next, position: Position::ZERO, offset: next };
            }
        }
        // The pass may never finish and advance the first dirty offset.
        self.cleaner.last_gap_end = self.cleaner.last_gap_end.max(next);
        self.cleaner.swaps += 1;
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn swap_file_name_holds_the_replaced_offsets() {
        let (name, offsets) = ("00000000000000000010.00000000000000004500.swap", Offset::new(10)..Offset::new(4500));
        assert_eq!(swap_path(Path::new("/data"), &offsets), Path::new("/data").join(name));
        assert_eq!(parse_swap_name(name), Some(offsets));
        assert_eq!(["00000000000000000010.log.swap", "10.4500.swap"].map(parse_swap_name), [None, None]);
    }
}
