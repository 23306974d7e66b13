//! The read path, which returns whole batches from the in-memory tail or from disk.
//!
//! A read starts at the batch that contains the requested offset, or at the next batch if compaction left a gap. Tail
//! reads lease the chunk without copying. `segment_reader` supplies the bytes of segment files.
//!
//! Nothing at or above the written offset is returned (R1), and a read that overlaps a truncation or a swap of
//! the cleaner is restarted with half its size limit. Corruption affects only nearby offsets: earlier batches are still
//! returned, and reading resumes at the next index entry. Cancelling a read is safe and at most leaves a file open.

use std::io;
use std::ops::Range;
use std::path::PathBuf;
use std::time::Duration;

use bytes::Bytes;
use sakia_io::{File, LogRateLimiter, OpenOptions, TaskPriority, fs, now, spawn};
use sakia_protocol::batch::{BatchHeader, HEADER_LEN, HeaderError};
use sakia_protocol::ids::Offset;

use crate::index::{IndexError, SegmentIndex};
use crate::limits::{OPEN_FINALIZED_SEGMENTS_MAX, SCAN_BYTES};
use crate::read_cache::{ReaderKind, SegmentVersion};
use crate::segment::{FileKind, Position, SegmentStage, indexed};
use crate::segment_reader::{Cursor, SegmentReader};
use crate::state::LogState;
use crate::{Log, LogError};

/// Whether to return the first batch even if it exceeds the size limit (KIP-74).
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub enum AtLeastOne {
    /// Return it, so that a consumer with a small limit makes progress.
    Yes,
    /// Enforce the limit, because another partition in the fetch has already returned data.
    No,
}

/// The batches returned by a read.
#[derive(Clone, PartialEq, Eq, Debug)]
pub struct LogRead {
    /// Whole batches, in consecutive buffers. The first batch may start below the requested offset.
    pub bytes: Vec<Bytes>,
    /// The offset after the last batch, or the requested offset if the read is empty.
    pub next: Offset,
}

impl LogRead {
    /// Returns the base offset of the first batch, which may be below the requested offset, or `None` if the read is
    /// empty.
    #[must_use]
    pub fn base(&self) -> Option<Offset> {
        self.bytes.first().and_then(|bytes| BatchHeader::parse(bytes).ok()).map(|batch| batch.base_offset)
    }

    /// Returns the total size of all buffers in bytes.
    #[must_use]
    pub fn len(&self) -> usize {
        self.bytes.iter().map(Bytes::len).sum()
    }

    /// Returns whether the read contains no batches.
    #[must_use]
    pub fn is_empty(&self) -> bool {
        self.bytes.is_empty()
    }
}

/// The source of the next buffer of a read.
enum Source {
    Memory(Bytes),
    Disk { segment: Offset },
    End,
}

/// The offset range and size limit of a read.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
struct ReadBounds {
    from: Offset,
    below: Offset,
    bytes_max: usize,
    at_least_one: AtLeastOne,
}

impl ReadBounds {
    /// Returns whether a batch of `len` bytes may be added after `taken` bytes.
    fn has_space_for(&self, taken: usize, len: usize) -> bool {
        taken + len <= self.bytes_max || (taken == 0 && self.at_least_one == AtLeastOne::Yes)
    }
}

/// How one attempt of a read uses the disk.
#[derive(Clone, Copy, Debug)]
struct DiskAccess {
    /// The client that the read serves, or `None` if the read bypasses the cache.
    reader: Option<ReaderKind>,
    /// The log's number of rewrites when the attempt began.
    rewrites: u64,
    /// The size limit of the whole read, if it continues an earlier one.
    sequential_bytes: Option<usize>,
}

#[derive(PartialEq, Eq, Debug)]
struct Selection {
    range: Range<usize>,
    next: Offset,
    stop: StopReason,
}

#[derive(Clone, PartialEq, Eq, Debug)]
enum StopReason {
    /// The offset limit or size limit was reached.
    LimitReached,
    /// The whole buffer was consumed.
    Exhausted,
    /// The buffer ends inside the batch at position `at`, which needs at least `need` bytes.
    Torn { at: usize, need: usize },
    /// The data at position `at` is not a batch, or has offsets that do not belong there.
    Corrupt { at: usize, reason: InvalidHeader },
}

/// The reason why the bytes at a position in a segment are not the expected batch header.
#[derive(Clone, PartialEq, Eq, Debug, thiserror::Error)]
pub(super) enum InvalidHeader {
    #[error(transparent)]
    Malformed(#[from] HeaderError),
    #[error("batch has unexpected base offset {0}")]
    UnexpectedBaseOffset(Offset),
}

impl Log {
    /// Reads whole batches, from the one that contains `from` to the last that ends at or below `below`, up to
    /// `bytes_max`.
    ///
    /// `at_least_one` decides whether an oversized first batch is returned. A read at the end of the log is empty.
    ///
    /// This method bypasses the read cache. It is for the broker's own scans, which read their data once.
    ///
    /// # Errors
    /// - [`LogError::OutOfRange`] if `from` is below the log start offset or above the log end offset.
    /// - [`LogError::InTieredStorage`] if `from` is below the first local segment.
    /// - [`LogError::Corrupt`] or [`LogError::Unreadable`] if the first batch cannot be read.
    /// - [`LogError::Closed`] or [`LogError::Offline`] if the log is closed or offline.
    pub async fn read(
        &self,
        from: Offset,
        below: Offset,
        bytes_max: usize,
        at_least_one: AtLeastOne,
    ) -> Result<LogRead, LogError> {
        self.read_for(None, ReadBounds { from, below, bytes_max, at_least_one }).await
    }

    /// Like [`Self::read`], but for a client: disk reads go through the shard's read cache, are limited in number, and
    /// run ahead of a sequential reader.
    ///
    /// # Errors
    /// The same as [`Self::read`].
    pub async fn read_cached(
        &self,
        reader: ReaderKind,
        from: Offset,
        below: Offset,
        bytes_max: usize,
        at_least_one: AtLeastOne,
    ) -> Result<LogRead, LogError> {
        self.read_for(Some(reader), ReadBounds { from, below, bytes_max, at_least_one }).await
    }

    async fn read_for(&self, reader: Option<ReaderKind>, mut bounds: ReadBounds) -> Result<LogRead, LogError> {
        loop {
            if let Some(read) = self.read_once(reader, bounds).await? {
                return Ok(read);
            }
            // A read of many segments might never fit between two swaps of a busy cleaner.
            bounds.bytes_max /= 2;
        }
    }

    /// Returns whether a read from this offset would start in a segment file rather than in the tail.
    #[must_use]
    pub fn is_cold(&self, from: Offset) -> bool {
        from < self.written_offset() && !self.0.state.borrow().tail.contains(from)
    }

    /// Returns whether the two ends of a range of local offsets are in different segments.
    #[must_use]
    pub fn spans_segments(&self, offsets: Range<Offset>) -> bool {
        let state = self.0.state.borrow();
        offsets.start < state.active().base && offsets.start < state.segment_at(offsets.end).base
    }

    /// Attempts a read. Returns `None` if the log was truncated, or a segment deleted or replaced, in the meantime.
    async fn read_once(&self, reader: Option<ReaderKind>, mut bounds: ReadBounds) -> Result<Option<LogRead>, LogError> {
        let rewrites = self.0.state.borrow().rewrites();
        let mut access = DiskAccess { reader, rewrites, sequential_bytes: None };
        let mut read = LogRead { bytes: Vec::new(), next: bounds.from };
        // If a segment ends in an offset gap, the read continues in the next segment with the same start offset.
        let mut segment = None;
        loop {
            self.check_open()?;
            bounds.below = bounds.below.min(self.written_offset());
            let source = choose_source(&self.0.state.borrow(), bounds, segment)?;
            let (bytes, selection) = match source {
                Source::End => return Ok(Some(read)),
                Source::Memory(bytes) => {
                    let selection = select(&bytes, bounds, &(Offset::ZERO..Offset::new(i64::MAX)));
                    assert!(
                        !matches!(selection.stop, StopReason::Corrupt { .. }),
                        "tail must contain only whole batches"
                    );
                    (bytes, selection)
                }
                Source::Disk { segment: base } => {
                    if read.is_empty() && self.0.disk_reads.cursor_at(bounds.from, rewrites).is_some() {
                        access.sequential_bytes = Some(bounds.bytes_max);
                    }
                    // Boxing keeps the state of a disk read out of every future that only reads the tail.
                    let found = Box::pin(self.read_segment(base, bounds, access)).await;
                    // The directory of a closed log may belong to another log by now.
                    self.check_open()?;
                    let is_deleted = self.0.state.borrow().segment(base).is_none();
                    if is_deleted || self.0.state.borrow().rewrites() != rewrites {
                        return Ok(None);
                    }
                    let found = match found {
                        // Return the valid batches read so far. The next read starts at the bad data and gets the
                        // error.
                        Err(LogError::Corrupt { .. } | LogError::Unreadable { .. }) if !read.is_empty() => {
                            return Ok(Some(read));
                        }
                        found => found?,
                    };
                    segment = self.0.state.borrow().next_segment(base);
                    match found {
                        Some(found) => found,
                        None if segment.is_some() => continue,
                        None => return Ok(Some(read)),
                    }
                }
            };
            let took = selection.range.len();
            if took > 0 {
                read.bytes.push(bytes.slice(selection.range));
                read.next = selection.next;
                bounds.from = selection.next;
                bounds.bytes_max = bounds.bytes_max.saturating_sub(took);
                bounds.at_least_one = AtLeastOne::No;
                // Look up the segment by offset again, since the next batch may be in the same one.
                segment = None;
            }
            if selection.stop == StopReason::LimitReached || (took == 0 && segment.is_none()) || bounds.bytes_max == 0 {
                return Ok(Some(read));
            }
        }
    }

    /// Reads batches from one segment file. Returns `None` if no batch in it ends after the requested offset.
    async fn read_segment(
        &self,
        base: Offset,
        bounds: ReadBounds,
        access: DiskAccess,
    ) -> Result<Option<(Bytes, Selection)>, LogError> {
        let version = SegmentVersion { rewrites: access.rewrites, base };
        let cursor = self.0.disk_reads.cursor_at(bounds.from, access.rewrites);
        let cursor = cursor.filter(|cursor| cursor.segment == version);
        if cursor.and_then(|cursor| cursor.batch_len).is_some_and(|len| !bounds.has_space_for(0, len)) {
            let nothing = Selection { range: 0..0, next: bounds.from, stop: StopReason::LimitReached };
            return Ok(Some((Bytes::new(), nothing)));
        }
        let segment = SegmentReader::open(self, version, access.reader).await?;
        let offsets = {
            let state = self.0.state.borrow();
            base..state.next_segment(base).unwrap_or(state.log_end_offset)
        };
        let Some((at, bytes, selection)) = self.find_batches(&segment, cursor, bounds, &offsets).await? else {
            return Ok(None);
        };
        if !selection.range.is_empty() {
            let (position, offset) = (at.advance(selection.range.end), selection.next);
            // A corrupt length leads to a position that is not a batch boundary, so a cursor needs a valid header.
            let rest = &bytes[selection.range.end..];
            let next_batch = parse_header_in_range(rest, &(offset..offsets.end)).ok();
            let batch_len = next_batch.map(|batch| batch.len).filter(|len| *len <= segment.limit().since(position));
            let is_boundary = batch_len.is_some() || rest.is_empty();
            let next = is_boundary.then_some(Cursor { segment: version, offset, position, batch_len });
            segment.mark_used(bounds.from, at..position, next);
            if let (Some(next), Some(fetch_bytes)) = (next, access.sequential_bytes) {
                segment.read_ahead(next, fetch_bytes);
            }
        }
        Ok(Some((bytes, selection)))
    }

    /// Searches a segment for the first batches of a read, from the cursor or else from the index. Returns the buffer
    /// that contains them, with its position. `offsets` is the segment's range, which starts at its base offset.
    async fn find_batches(
        &self,
        segment: &SegmentReader<'_>,
        cursor: Option<Cursor>,
        bounds: ReadBounds,
        offsets: &Range<Offset>,
    ) -> Result<Option<(Position, Bytes, Selection)>, LogError> {
        let (base, limit) = (offsets.start, segment.limit());
        let mut at = cursor.map_or_else(|| segment.position_before(bounds.from), |cursor| cursor.position);
        let mut needed = cursor.and_then(|cursor| cursor.batch_len).unwrap_or(HEADER_LEN);
        // Corruption that was skipped. The batch after it is usable only if it starts at or below the requested offset.
        let mut skipped_corruption: Option<(Position, String)> = None;
        while at < limit {
            let bytes = segment.read(at, needed, bounds.bytes_max).await;
            let bytes = bytes.map_err(|error| self.read_error(base, &error))?;
            if let Some((corruption, reason)) = skipped_corruption.take()
                && !BatchHeader::parse(&bytes).is_ok_and(|batch| batch.base_offset <= bounds.from)
            {
                return Err(self.corruption_error(base, corruption, &reason));
            }
            let selection = select(&bytes, bounds, offsets);
            if !selection.range.is_empty() {
                return Ok(Some((at, bytes, selection)));
            }
            let left = limit.since(at);
            let (corruption, reason) = match selection.stop {
                StopReason::LimitReached => return Ok(Some((at, bytes, selection))),
                StopReason::Corrupt { at: corrupt_at, reason } => (at.advance(corrupt_at), reason.to_string()),
                _ if bytes.len() < needed.min(left) => (at.advance(bytes.len()), "unexpected end of file".to_owned()),
                // A corrupt length field points past the segment, possibly beyond the range of `Position`.
                StopReason::Torn { at: torn, .. } if torn > left => {
                    (at, "batch extends past the end of the segment".to_owned())
                }
                // The batch is not fully in the buffer, so continue at its start.
                StopReason::Torn { at: torn, need } if torn == left || need <= left - torn => {
                    (at, needed) = (at.advance(torn), need);
                    continue;
                }
                StopReason::Torn { at: torn, .. } => {
                    (at.advance(torn), "batch extends past the end of the segment".to_owned())
                }
                StopReason::Exhausted => {
                    (at, needed) = (at.advance(bytes.len()), HEADER_LEN);
                    continue;
                }
            };
            segment.discard(corruption);
            match segment.index_entry_after(corruption) {
                Some(next) => (at, needed) = (next, HEADER_LEN),
                None => return Err(self.corruption_error(base, corruption, &reason)),
            }
            skipped_corruption = Some((corruption, reason));
        }
        Ok(None)
    }

    pub(super) async fn read_bytes(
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

    /// Returns a segment's open file and ensures that its index is loaded.
    pub(super) async fn open_for_read(&self, base: Offset) -> Result<File, LogError> {
        let file = match self.file_if_open(base) {
            Some(file) => file,
            None => {
                let _opening = self.0.disk_reads.open_lock.lock().await;
                self.check_open()?;
                let file = match self.file_of(base)? {
                    Some(file) => file,
                    None => self.open_segment(base).await?,
                };
                // The segment may have been deleted while it was opened.
                self.file_of(base)?;
                if self.0.state.borrow().segment(base).is_some_and(|segment| segment.index.is_none()) {
                    self.load_index(base, &file).await?;
                }
                file
            }
        };
        self.touch(base);
        Ok(file)
    }

    fn file_of(&self, base: Offset) -> Result<Option<File>, LogError> {
        let state = self.0.state.borrow();
        match state.segment(base) {
            Some(segment) => Ok(segment.file.clone()),
            None => {
                Err(LogError::OutOfRange { requested: base, start: state.log_start_offset, end: state.log_end_offset })
            }
        }
    }

    async fn open_segment(&self, base: Offset) -> Result<File, LogError> {
        let options = OpenOptions { create: false, direct: true, write: true };
        let opened =
            File::open(&self.segment_path(base), options).await.map_err(|error| self.read_error(base, &error))?;
        Ok(self.keep_open(base, opened))
    }

    /// Loads the indexes of a finalized segment, rebuilding them if they are missing or corrupt.
    async fn load_index(&self, base: Offset, file: &File) -> Result<(), LogError> {
        let version = SegmentVersion { rewrites: self.0.state.borrow().rewrites(), base };
        let end = self.0.state.borrow().segment(base).map_or(Position::ZERO, |segment| segment.end);
        let read = read_index(&self.0.dir, base, end).await.map_err(|error| self.read_error(base, &error))?;
        let index = match read {
            Some(index) => index,
            None => {
                let (rebuilt, corruption) = self.rebuild_index(base, file, end).await?;
                // An index that stops at corruption serves the batches before it, but is not persisted.
                if corruption.is_none() {
                    let store = self.clone().store_rebuilt_index(version, end, rebuilt.clone());
                    spawn(TaskPriority::Background, store).detach();
                }
                rebuilt
            }
        };
        // After a truncation, a new segment with an index of its own can have the same base offset.
        if let Some(segment) = self.0.state.borrow_mut().segment_mut(base).filter(|segment| segment.index.is_none()) {
            segment.max_timestamp = index.max_timestamp();
            segment.max_timestamp_known = true;
            segment.index = Some(index);
        }
        Ok(())
    }

    /// Writes a rebuilt index, unless its segment has been deleted or rewritten, or the log closed, in the meantime.
    ///
    /// This needs a task of its own, because a reader may be cancelled and may hold the maintenance lock.
    async fn store_rebuilt_index(self, version: SegmentVersion, end: Position, index: SegmentIndex) {
        let _maintenance = self.0.maintenance_lock.lock().await;
        let is_unchanged = {
            let state = self.0.state.borrow();
            state.rewrites() == version.rewrites && state.segment(version.base).is_some_and(|it| it.end == end)
        };
        if is_unchanged && self.check_open().is_ok() {
            self.warn_if_index_not_stored(write_index(&self.0.dir, version.base, &index).await);
        }
    }

    /// Logs a failed write of a rebuilt index. The log stays online, because the index can be rebuilt again.
    pub(super) fn warn_if_index_not_stored(&self, written: io::Result<()>) {
        if let Err(error) = written {
            tracing::warn!(dir = %self.0.dir.display(), %error, "failed to write a rebuilt index");
        }
    }

    /// Rebuilds a segment's index by scanning its batches. The scan stops at the first corruption, which is also
    /// returned.
    async fn rebuild_index(
        &self,
        base: Offset,
        file: &File,
        end: Position,
    ) -> Result<(SegmentIndex, Option<LogError>), LogError> {
        let mut index = SegmentIndex::new(base);
        let mut at = Position::ZERO;
        let mut len = SCAN_BYTES;
        let mut offsets = {
            let state = self.0.state.borrow();
            base..state.next_segment(base).unwrap_or(state.log_end_offset)
        };
        while at < end {
            let bytes = match self.read_bytes(file, base, at, len.min(end.since(at))).await {
                Err(corruption @ LogError::Corrupt { .. }) => return Ok((index, Some(corruption))),
                bytes => bytes?,
            };
            let mut taken = 0;
            while let Some(rest) = bytes.get(taken..).filter(|rest| rest.len() >= HEADER_LEN) {
                let batch = match parse_header_in_range(rest, &offsets) {
                    Ok(batch) => batch,
                    Err(reason) => {
                        return Ok((index, Some(self.corruption_error(base, at.advance(taken), &reason.to_string()))));
                    }
                };
                if batch.len > rest.len() {
                    len = len.max(batch.len);
                    break;
                }
                offsets.start = batch.next_offset();
                index.add(indexed(&batch, at.advance(taken)));
                taken += batch.len;
            }
            if taken == 0 && bytes.len() == end.since(at) {
                let corruption = self.corruption_error(base, at, "batch extends past the end of the segment");
                return Ok((index, Some(corruption)));
            }
            at = at.advance(taken);
        }
        Ok((index, None))
    }

    /// Marks a finalized segment as recently used, and closes the least recently used one if too many are open.
    pub(super) fn touch(&self, base: Offset) {
        let mut state = self.0.state.borrow_mut();
        if state.segment(base).is_none_or(|segment| segment.stage != SegmentStage::Finalized) {
            return;
        }
        state.open_finalized.retain(|(open, _)| *open != base);
        state.open_finalized.push_back((base, now()));
        if state.open_finalized.len() > OPEN_FINALIZED_SEGMENTS_MAX {
            state.close_least_recently_used();
        }
    }

    pub(super) fn segment_path(&self, base: Offset) -> PathBuf {
        FileKind::Log.path(&self.0.dir, base)
    }

    pub(super) fn read_error(&self, base: Offset, error: &io::Error) -> LogError {
        LogError::Unreadable { file: self.segment_path(base), reason: error.to_string() }
    }

    pub(super) fn corruption_error(&self, base: Offset, at: Position, reason: &str) -> LogError {
        let file = self.segment_path(base);
        if self.0.corruption_log_limiter.record_for((base, at.get()), 1, now().as_duration()).is_some() {
            tracing::error!(file = %file.display(), position = at.get(), reason, "detected corruption in log segment");
        }
        LogError::Corrupt { file, position: at.in_file(), reason: reason.to_owned() }
    }
}

/// Reads a segment's index files. Returns `None` and logs a warning if they are missing or corrupt.
pub(super) async fn read_index(dir: &std::path::Path, base: Offset, end: Position) -> io::Result<Option<SegmentIndex>> {
    let path = FileKind::OffsetIndex.path(dir, base);
    let mut files = Vec::with_capacity(2);
    for kind in [FileKind::OffsetIndex, FileKind::TimeIndex] {
        match fs::read_file(&kind.path(dir, base)).await {
            Ok(bytes) => files.push(bytes),
            Err(error) if error.kind() == io::ErrorKind::NotFound => {
                tracing::warn!(file = %kind.path(dir, base).display(), "index file is missing; rebuilding it");
                return Ok(None);
            }
            Err(error) => return Err(error),
        }
    }
    match SegmentIndex::decode(base, end.get(), &files[0], &files[1]) {
        Ok(index) => Ok(Some(index)),
        // An empty index is valid for a segment with one large batch but can also follow a power loss, so rebuild it
        // silently.
        Err(IndexError::Empty) => Ok(None),
        Err(corruption) => {
            tracing::warn!(file = %path.display(), %corruption, "index file is corrupt; rebuilding it");
            Ok(None)
        }
    }
}

/// Atomically replaces each of a segment's index files.
pub(super) async fn write_index(dir: &std::path::Path, base: Offset, index: &SegmentIndex) -> io::Result<()> {
    fs::replace_file(&FileKind::OffsetIndex.path(dir, base), index.encode_offsets()).await?;
    fs::replace_file(&FileKind::TimeIndex.path(dir, base), index.encode_times()).await
}

/// Chooses whether the next buffer is read from the tail or from a segment file.
fn choose_source(state: &LogState, bounds: ReadBounds, segment: Option<Offset>) -> Result<Source, LogError> {
    let ReadBounds { from, below, .. } = bounds;
    if from < state.log_start_offset || from > state.log_end_offset {
        return Err(LogError::OutOfRange { requested: from, start: state.log_start_offset, end: state.log_end_offset });
    }
    let local_start = state.segments.front().expect("a log has an active segment").base;
    if from < local_start {
        return Err(LogError::InTieredStorage { requested: from, local_start });
    }
    if from >= below {
        return Ok(Source::End);
    }
    if let Some(view) = state.tail.view(from) {
        let skipped = state.position_in(view.segment, view.position, &view.bytes, from);
        return Ok(Source::Memory(view.bytes.slice(skipped..)));
    }
    let base = segment.unwrap_or_else(|| state.segment_at(from).base);
    Ok(Source::Disk { segment: base })
}

/// Selects the batches in `bytes` that satisfy the read. `bytes` must start at a batch boundary, and batch offsets must
/// increase within `offsets`.
fn select(bytes: &[u8], bounds: ReadBounds, offsets: &Range<Offset>) -> Selection {
    let mut at = 0;
    let mut taken = 0..0;
    let mut next = bounds.from;
    let mut floor = offsets.start;
    let stop = loop {
        let rest = &bytes[at..];
        if rest.is_empty() {
            break StopReason::Exhausted;
        }
        if rest.len() < HEADER_LEN {
            break StopReason::Torn { at, need: HEADER_LEN };
        }
        let batch = match parse_header_in_range(rest, &(floor..offsets.end)) {
            Ok(batch) => batch,
            Err(reason) => break StopReason::Corrupt { at, reason },
        };
        floor = batch.next_offset();
        if batch.last_offset() < bounds.from {
            at += batch.len;
            if at > bytes.len() {
                break StopReason::Torn { at, need: HEADER_LEN };
            }
            taken = at..at;
            continue;
        }
        if batch.next_offset() > bounds.below || !bounds.has_space_for(taken.len(), batch.len) {
            break StopReason::LimitReached;
        }
        if batch.len > rest.len() {
            break StopReason::Torn { at, need: batch.len };
        }
        at += batch.len;
        taken.end = at;
        next = batch.next_offset();
    };
    Selection { range: taken, next, stop }
}

/// Parses the first batch header in `bytes` and checks that the batch is within `offsets`. The checksum does not cover
/// the base offset, and a corrupt base offset would hide all later batches.
pub(super) fn parse_header_in_range(bytes: &[u8], offsets: &Range<Offset>) -> Result<BatchHeader, InvalidHeader> {
    let batch = BatchHeader::parse(bytes)?;
    if batch.base_offset < offsets.start || batch.next_offset() > offsets.end {
        return Err(InvalidHeader::UnexpectedBaseOffset(batch.base_offset));
    }
    Ok(batch)
}

/// Returns a limiter that allows one corruption message every ten minutes for each segment base offset and position.
pub(super) fn corruption_log_limiter() -> LogRateLimiter<(Offset, u32)> {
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
