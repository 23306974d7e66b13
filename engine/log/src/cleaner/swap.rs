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

use sakia_io::{File, OpenOptions, fs};
use sakia_protocol::ids::Offset;

use super::filter::CleanedSegment;
use crate::deletion::delete_files;
use crate::segment::{FileKind, Segment};
use crate::segments::SegmentStore;
use crate::txn_index::{self, TxnIndex};
use crate::{LogError, is_resource_exhausted};

const INDEX_KINDS: [FileKind; 3] = [FileKind::OffsetIndex, FileKind::TimeIndex, FileKind::TransactionIndex];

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
    // A producer snapshot can have an open transaction whose marker the cleaned segment no longer has.
    let is_obsolete = |(offset, kind)| offset < offsets.end && (offset > offsets.start || kind == FileKind::Snapshot);
    let mut entries = fs::list_dir(dir).await?;
    entries.retain(|entry| FileKind::parse(&entry.name).is_some_and(is_obsolete));
    let obsolete: Vec<PathBuf> = entries.iter().map(|entry| dir.join(&entry.name)).collect();
    delete_files(dir, &obsolete).await?;
    for kind in INDEX_KINDS {
        match fs::rename(&cleaned_path(dir, offsets.start, kind), &kind.path(dir, offsets.start)).await {
            Err(error) if error.kind() == io::ErrorKind::NotFound => {}
            renamed => renamed?,
        }
    }
    fs::sync_dir(dir).await?;
    let first = FileKind::Log.path(dir, offsets.start);
    // While the old file is open, the rename does not free its blocks. The close does that in the background.
    let _replaced = File::open(&first, OpenOptions::default()).await;
    fs::rename(&swap_path(dir, offsets), &first).await?;
    fs::sync_dir(dir).await
}

/// Writes the indexes of a cleaned segment whose file has been synced (step 1).
pub(super) async fn write_cleaned_indexes(store: &SegmentStore, cleaned: &CleanedSegment) -> Result<(), LogError> {
    let indexes = [cleaned.index.encode_offsets(), cleaned.index.encode_times(), txn_index::encode(&cleaned.aborted)];
    for (kind, content) in INDEX_KINDS.into_iter().zip(indexes) {
        let path = cleaned_path(store.dir(), cleaned.index.base(), kind);
        fs::replace_file(&path, content).await.map_err(|error| on_cleaner_error(store, &path, &error))?;
    }
    Ok(())
}

/// Replaces the files of the old segments (steps 2 to 4). Returns the new segment and the offset at which it ends.
pub(crate) async fn swap_files(store: &SegmentStore, cleaned: CleanedSegment) -> Result<(Segment, Offset), LogError> {
    let CleanedSegment { next, len, index, aborted, .. } = cleaned;
    let base = index.base();
    let path = cleaned_path(store.dir(), base, FileKind::Log);
    let swap = swap_path(store.dir(), &(base..next));
    fs::rename(&path, &swap).await.map_err(|error| on_cleaner_error(store, &swap, &error))?;
    complete_swap(store.dir(), &(base..next)).await.map_err(|error| store.health.fail("completion", &swap, &error))?;
    let mut segment = Segment { txn_index: TxnIndex::complete(base, aborted), ..Segment::existing(base, len, 0) };
    segment.set_index(index);
    Ok((segment, next))
}

/// Deletes the files of a cleaned segment that is not swapped in.
pub(super) async fn discard_cleaned(store: &SegmentStore, base: Offset) -> Result<(), LogError> {
    // The directory of a closed log may belong to another log by now. Recovery deletes the files otherwise.
    let _maintenance = store.lock_for_maintenance().await?;
    let kinds = [FileKind::Log].into_iter().chain(INDEX_KINDS);
    let files: Vec<PathBuf> = kinds.map(|kind| cleaned_path(store.dir(), base, kind)).collect();
    delete_files(store.dir(), &files).await.map_err(|error| on_cleaner_error(store, &files[0], &error))?;
    Ok(())
}

/// Handles a failed write of a file that the log does not depend on. A shortage only ends the pass, which frees the
/// space again, so it does not mark the log directory as full. Any other error takes the log offline (R6).
pub(super) fn on_cleaner_error(store: &SegmentStore, file: &Path, error: &io::Error) -> LogError {
    if let Err(closed) = store.health.check_open() {
        closed
    } else if fs::is_disk_full(error) {
        LogError::DiskFull(format!("write of {} failed: {error}", file.display()))
    } else if is_resource_exhausted(error) {
        LogError::Unreadable { file: file.to_owned(), reason: error.to_string() }
    } else {
        store.health.fail("write", file, error)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn swap_file_name_holds_the_replaced_offsets() {
        let name = "00000000000000000010.00000000000000004500.swap";
        let offsets = Offset::new(10)..Offset::new(4500);
        assert_eq!(swap_path(Path::new("/data"), &offsets), Path::new("/data").join(name));
        assert_eq!(parse_swap_name(name), Some(offsets));
        assert_eq!(["00000000000000000010.log.swap", "10.4500.swap"].map(parse_swap_name), [None, None]);
    }
}
