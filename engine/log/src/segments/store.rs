//! The files in a partition directory: opening segments, loading their indexes, and writing and deleting state files.
//!
//! A failed read affects only its caller. A failed write is reported to [`LogHealth`], which takes the log offline
//! unless the disk is merely full.

use std::cell::{Cell, Ref, RefCell, RefMut};
use std::io;
use std::path::{Path, PathBuf};
use std::rc::Rc;
use std::time::Duration;

use bytes::Bytes;
use sakia_io::prefetch::Prefetch;
use sakia_io::sync::local_mutex::{LocalMutex, LocalMutexGuard};
use sakia_io::{File, LogRateLimiter, OpenOptions, TaskPriority, fs, now, spawn};
use sakia_protocol::batch::HEADER_LEN;
use sakia_protocol::ids::Offset;

use super::{LogSegments, OpenFiles};
use crate::deletion::{PendingDeletion, delete_files};
use crate::files::{read_if_exists, remove_if_exists};
use crate::health::LogHealth;
use crate::index::{IndexError, SegmentIndex};
use crate::limits::SCAN_BYTES;
use crate::segment::{FileKind, Position, Segment, indexed};
use crate::tail::Activity;
use crate::walk::parse_header_in_range;
use crate::{LogError, LogResources};

pub(crate) struct SegmentStore {
    pub(crate) health: Rc<LogHealth>,
    segments: RefCell<LogSegments>,
    /// Held while syncing, writing state files, or adding and removing segments.
    pub(crate) maintenance_lock: LocalMutex,
    /// Held while a segment is opened and its index is loaded. Concurrent readers therefore load or rebuild an index
    /// once, and the cleaner can replace files without a reader pairing an old one with a new one.
    pub(crate) open_lock: LocalMutex,
    /// Has the shard close the files and drop the indexes once they are no longer used.
    pub(crate) activity: Activity,
    /// Whether recovery left the active segment without padding and offset index, and no segment has been opened for
    /// writing since.
    pub(crate) is_active_segment_untouched: Cell<bool>,
    open_files: Rc<OpenFiles>,
    sync_micros: sakia_metrics::Histogram,
    corruption_log_limiter: Box<LogRateLimiter<(Offset, u32)>>,
}

impl Prefetch for SegmentStore {
    #[inline(always)]
    fn prefetch(&self, depth: usize) {
        self.segments.prefetch(depth);
    }
}

impl SegmentStore {
    pub(crate) fn new(health: Rc<LogHealth>, segments: LogSegments, resources: &LogResources) -> Self {
        Self {
            health,
            segments: RefCell::new(segments),
            maintenance_lock: LocalMutex::default(),
            open_lock: LocalMutex::default(),
            activity: Activity::new(resources.memory.clone()),
            is_active_segment_untouched: Cell::new(false),
            open_files: resources.open_files.clone(),
            sync_micros: resources.journal.metrics.sync_micros.clone(),
            corruption_log_limiter: Box::new(corruption_log_limiter()),
        }
    }

    #[inline]
    pub(crate) fn segments(&self) -> Ref<'_, LogSegments> {
        self.segments.borrow()
    }

    pub(crate) fn segments_mut(&self) -> RefMut<'_, LogSegments> {
        self.segments.borrow_mut()
    }

    pub(crate) fn dir(&self) -> &Path {
        &self.health.id.dir
    }

    pub(crate) fn path(&self, kind: FileKind, offset: Offset) -> PathBuf {
        kind.path(self.dir(), offset)
    }

    /// Acquires the maintenance lock, and fails if the log is no longer open by then.
    pub(crate) async fn lock_for_maintenance(&self) -> Result<LocalMutexGuard<'_>, LogError> {
        let guard = self.maintenance_lock.lock().await;
        self.health.check_open()?;
        Ok(guard)
    }

    /// Returns a segment's file for writing, creating it on the first write.
    pub(crate) async fn open_for_write(self: &Rc<Self>, base: Offset) -> Result<File, LogError> {
        self.is_active_segment_untouched.set(false);
        if let Some(file) = self.segments().get(base).and_then(|segment| segment.file.clone()) {
            return Ok(file);
        }
        let path = self.path(FileKind::Log, base);
        let opened = File::open(&path, OpenOptions { create: true, direct: true, write: true }).await;
        let opened = opened.map_err(|error| self.health.on_write_error("open", &path, &error))?;
        Ok(self.keep_open(base, opened))
    }

    /// Returns a segment's open file and ensures that its index is loaded.
    pub(crate) async fn open_for_read(self: &Rc<Self>, base: Offset) -> Result<File, LogError> {
        if let Some(file) = self.file_if_open(base) {
            self.segments_mut().touch(base, now());
            return Ok(file);
        }
        let opening = self.open_lock.lock().await;
        self.health.check_open()?;
        let file = match self.file_of(base)? {
            Some(file) => file,
            None => {
                let options = OpenOptions { create: false, direct: true, write: true };
                let opened = File::open(&self.path(FileKind::Log, base), options).await;
                self.keep_open(base, opened.map_err(|error| self.read_error(base, &error))?)
            }
        };
        // The segment may have been deleted while it was opened.
        self.file_of(base)?;
        if self.segments().index_of(base).is_none() {
            self.load_index(base, &file).await?;
        }
        drop(opening);
        self.segments_mut().touch(base, now());
        Ok(file)
    }

    /// Returns a segment's file if it can be read without opening it or loading its index.
    pub(crate) fn file_if_open(&self, base: Offset) -> Option<File> {
        self.segments().get(base).filter(|segment| segment.index.is_some())?.file.clone()
    }

    fn file_of(&self, base: Offset) -> Result<Option<File>, LogError> {
        let segments = self.segments();
        segments.get(base).map(|segment| segment.file.clone()).ok_or_else(|| segments.out_of_range(base))
    }

    /// Keeps a newly opened segment file for later use, and returns it. If another task has opened the file meanwhile,
    /// returns that task's file instead.
    fn keep_open(self: &Rc<Self>, base: Offset, opened: File) -> File {
        match self.segments_mut().get_mut(base).map(|segment| &mut segment.file) {
            Some(Some(existing)) => return existing.clone(),
            Some(slot) => *slot = Some(opened.clone()),
            None => return opened,
        }
        self.open_files.add(self, base);
        self.activity.mark_active();
        opened
    }

    /// Records that an index of a segment has been loaded, so that it is dropped again once it is no longer used.
    pub(crate) fn on_index_loaded(&self, base: Offset) {
        self.segments_mut().touch(base, now());
        self.activity.mark_active();
    }

    /// Loads the indexes of a finalized segment, rebuilding them if they are missing or corrupt.
    async fn load_index(self: &Rc<Self>, base: Offset, file: &File) -> Result<(), LogError> {
        let rewrites = self.segments().rewrites();
        let end = self.segments().get(base).map_or(Position::ZERO, |segment| segment.end);
        let index = match read_index(self.dir(), base, end).await.map_err(|error| self.read_error(base, &error))? {
            Some(index) => index,
            None => {
                let mut index = SegmentIndex::new(base);
                match self.rebuild_index(&mut index, file, end).await {
                    Ok(()) => {
                        let store = self.clone().store_rebuilt_index(index.clone(), end, rewrites);
                        spawn(TaskPriority::Background, store).detach();
                    }
                    // An index that stops at corruption serves the batches before it, but is not persisted.
                    Err(LogError::Corrupt { .. }) => {}
                    Err(error) => return Err(error),
                }
                index
            }
        };
        // After a truncation, a new segment with an index of its own can have the same base offset.
        if let Some(segment) = self.segments_mut().get_mut(base).filter(|segment| segment.index.is_none()) {
            segment.set_index(index);
        }
        Ok(())
    }

    /// Adds a segment's batches to an empty index, up to `end` or the first corruption.
    async fn rebuild_index(&self, index: &mut SegmentIndex, file: &File, end: Position) -> Result<(), LogError> {
        let base = index.base();
        let mut offsets = self.segments().offsets_of(base);
        let mut at = Position::ZERO;
        let mut len = SCAN_BYTES;
        while at < end {
            let bytes = self.read_bytes(file, base, at, len.min(end.since(at))).await?;
            let mut taken = 0;
            while let Some(rest) = bytes.get(taken..).filter(|rest| rest.len() >= HEADER_LEN) {
                let batch = parse_header_in_range(rest, &offsets)
                    .map_err(|reason| self.corruption_error(base, at.advance(taken), &reason.to_string()))?;
                if batch.len > rest.len() {
                    len = len.max(batch.len);
                    break;
                }
                offsets.start = batch.next_offset();
                index.add(indexed(&batch, at.advance(taken)));
                taken += batch.len;
            }
            if taken == 0 && bytes.len() == end.since(at) {
                return Err(self.corruption_error(base, at, "batch extends past the end of the segment"));
            }
            at = at.advance(taken);
        }
        Ok(())
    }

    /// Writes a rebuilt index, unless its segment has been deleted or rewritten, or the log closed, in the meantime.
    ///
    /// This needs a task of its own, because a reader may be cancelled and may hold the maintenance lock.
    async fn store_rebuilt_index(self: Rc<Self>, index: SegmentIndex, end: Position, rewrites: u64) {
        let _maintenance = self.maintenance_lock.lock().await;
        let has_same_end = self.segments().get(index.base()).is_some_and(|segment| segment.end == end);
        if has_same_end && self.segments().rewrites() == rewrites && self.health.is_open() {
            self.warn_if_index_not_stored(write_index(self.dir(), &index).await);
        }
    }

    /// Logs a failed write of a rebuilt index. The log stays online, because the index can be rebuilt again.
    pub(crate) fn warn_if_index_not_stored(&self, written: io::Result<()>) {
        if let Err(error) = written {
            tracing::warn!(dir = %self.dir().display(), %error, "failed to write a rebuilt index");
        }
    }

    /// Returns a segment's largest timestamp, loading its index if necessary. Returns `None` if the segment has no
    /// timestamps or has been deleted.
    pub(crate) async fn max_timestamp_of(self: &Rc<Self>, base: Offset) -> Result<Option<i64>, LogError> {
        if self.segments().get(base).is_some_and(|segment| !segment.max_timestamp_known) {
            self.open_for_read(base).await?;
        }
        Ok(self.segments().get(base).and_then(|segment| segment.max_timestamp).map(|max| max.timestamp_ms))
    }

    /// Returns the time (ms) from which a segment's age is measured, or `None` if the segment has been deleted.
    pub(crate) async fn largest_timestamp_ms(self: &Rc<Self>, base: Offset) -> Result<Option<i64>, LogError> {
        self.max_timestamp_of(base).await?;
        Ok(self.segments().get(base).and_then(Segment::largest_timestamp_ms))
    }

    pub(crate) async fn read_bytes(
        &self,
        file: &File,
        base: Offset,
        at: Position,
        len: usize,
    ) -> Result<Bytes, LogError> {
        let bytes = file.read(at.in_file(), len).await.map_err(|error| self.read_error(base, &error))?;
        if bytes.len() < len {
            return Err(self.corruption_error(base, at.advance(bytes.len()), "unexpected end of file"));
        }
        Ok(bytes)
    }

    pub(crate) fn read_error(&self, base: Offset, error: &io::Error) -> LogError {
        LogError::Unreadable { file: self.path(FileKind::Log, base), reason: error.to_string() }
    }

    pub(crate) fn corruption_error(&self, base: Offset, at: Position, reason: &str) -> LogError {
        let file = self.path(FileKind::Log, base);
        if self.corruption_log_limiter.record_for((base, at.get()), 1, now().as_duration()).is_some() {
            tracing::error!(file = %file.display(), position = at.get(), reason, "detected corruption in log segment");
        }
        LogError::Corrupt { file, position: at.in_file(), reason: reason.to_owned() }
    }

    /// Syncs a segment's file. A failure takes the log offline.
    pub(crate) async fn sync_file(&self, file: &File, base: Offset) -> Result<(), LogError> {
        let started = now();
        file.sync().await.map_err(|error| self.health.fail("sync", &self.path(FileKind::Log, base), &error))?;
        self.sync_micros.record_time(now() - started);
        // The kernel reports a writeback error only once, so a concurrent or later sync can succeed although data was
        // lost.
        if self.health.is_offline() { self.health.check_open() } else { Ok(()) }
    }

    pub(crate) async fn sync_dir(&self) -> Result<(), LogError> {
        fs::sync_dir(self.dir()).await.map_err(|error| self.health.fail("sync", self.dir(), &error))
    }

    /// Writes the index files of a segment that is not finalized yet. With a `synced_end`, the offset and time indexes
    /// omit the batches from that position on.
    pub(crate) async fn write_indexes(&self, base: Offset, synced_end: Option<Position>) -> Result<(), LogError> {
        let mut index =
            self.segments().index_of(base).expect("a segment keeps its index until it is finalized").clone();
        if let Some(end) = synced_end {
            index.truncate(end.get());
        }
        self.offline_on_error(write_index(self.dir(), &index).await)?;
        let contents = self.segments().get(base).and_then(|segment| segment.txn_index.file_contents(base));
        let Some(contents) = contents else { return Ok(()) };
        self.replace_file(&self.path(FileKind::TransactionIndex, base), contents).await
    }

    pub(crate) async fn replace_file(&self, path: &Path, contents: Vec<u8>) -> Result<(), LogError> {
        self.offline_on_error(fs::replace_file(path, contents).await)
    }

    pub(crate) async fn remove_file(&self, path: &Path) -> Result<(), LogError> {
        self.offline_on_error(remove_if_exists(path).await)
    }

    /// Handles a failure to write a state file or to delete a file like that of any other write (R6).
    pub(crate) fn offline_on_error<T>(&self, result: io::Result<T>) -> Result<T, LogError> {
        result.map_err(|error| self.health.on_write_error("write of a state file", self.dir(), &error))
    }
}

/// Reads a segment's index files. Returns `None` and logs a warning if they are missing or corrupt.
pub(crate) async fn read_index(dir: &Path, base: Offset, end: Position) -> io::Result<Option<SegmentIndex>> {
    let paths = [FileKind::OffsetIndex, FileKind::TimeIndex].map(|kind| kind.path(dir, base));
    let mut files = Vec::with_capacity(paths.len());
    for path in &paths {
        let Some(bytes) = read_if_exists(path).await? else {
            tracing::warn!(file = %path.display(), "index file is missing; rebuilding it");
            return Ok(None);
        };
        files.push(bytes);
    }
    match SegmentIndex::decode(base, end.get(), &files[0], &files[1]) {
        Ok(index) => Ok(Some(index)),
        // An empty index is valid for a segment with one large batch but can also follow a power loss, so rebuild it
        // silently.
        Err(IndexError::Empty) => Ok(None),
        Err(corruption) => {
            tracing::warn!(file = %paths[0].display(), %corruption, "index file is corrupt; rebuilding it");
            Ok(None)
        }
    }
}

/// Atomically replaces each of a segment's index files.
pub(crate) async fn write_index(dir: &Path, index: &SegmentIndex) -> io::Result<()> {
    fs::replace_file(&FileKind::OffsetIndex.path(dir, index.base()), index.encode_offsets()).await?;
    fs::replace_file(&FileKind::TimeIndex.path(dir, index.base()), index.encode_times()).await
}

/// Deletes a segment, its indexes and the producer snapshot at its base offset. Missing files are ignored.
pub(crate) async fn remove_segment(dir: &Path, base: Offset) -> io::Result<PendingDeletion> {
    delete_files(dir, &FileKind::ALL.map(|kind| kind.path(dir, base))).await
}

/// Lists the offsets of the producer snapshots in a directory, in ascending order.
pub(crate) async fn list_snapshots(dir: &Path) -> io::Result<Vec<Offset>> {
    let entries = fs::list_dir(dir).await?;
    let parsed = entries.iter().filter_map(|entry| FileKind::parse(&entry.name));
    let mut offsets: Vec<Offset> =
        parsed.filter(|(_, kind)| *kind == FileKind::Snapshot).map(|(offset, _)| offset).collect();
    offsets.sort_unstable();
    Ok(offsets)
}

/// Returns a limiter that allows one corruption message every ten minutes for each segment base offset and position.
fn corruption_log_limiter() -> LogRateLimiter<(Offset, u32)> {
    LogRateLimiter::new(Duration::from_mins(10))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn corruption_messages_are_rate_limited_per_location() {
        let limiter = corruption_log_limiter();
        let is_logged = |location, now| limiter.record_for(location, 1, now).is_some();
        let at = |minutes| Duration::from_mins(minutes);
        let location = |position| (Offset::ZERO, position);
        let lines: Vec<u64> = (0..25).filter(|minute| is_logged(location(7), at(*minute))).collect();
        assert_eq!(lines, [0, 10, 20]);
        assert!(is_logged(location(8), at(25)), "a different location is logged");
        assert_eq!((100..200).filter(|position| is_logged(location(*position), at(26))).count(), 14);
    }
}
