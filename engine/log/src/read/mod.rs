//! The read path, which returns whole batches from the in-memory tail or from disk.
//!
//! A read starts at the batch that contains the requested offset, or at the next batch if compaction left a gap. Tail
//! reads lease the chunk without copying. `segment_reader` supplies the bytes of segment files.
//!
//! Nothing at or above the written offset is returned (R1), and a read that overlaps a truncation or a swap of
//! the cleaner is restarted with half its size limit. Corruption affects only nearby offsets: earlier batches are still
//! returned, and reading resumes at the next index entry. Cancelling a read is safe and at most leaves a file open.

pub(crate) mod cache;
mod salvage;
mod search;
mod segment_reader;

use std::ops::Range;
use std::rc::Rc;

use bytes::Bytes;
use sakia_io::{Task, TaskPriority, spawn};
use sakia_protocol::batch::{BatchHeader, HEADER_LEN, StoredBatch, headers};
use sakia_protocol::ids::Offset;

pub use cache::{ReadCache, ReadCacheMetrics, ReaderKind};
pub(crate) use salvage::salvage_batches;
pub use search::TimestampQuery;
pub(crate) use search::TimestampSearch;

use crate::LogError;
use crate::limits::SCAN_BYTES;
use crate::segment::Position;
use crate::segments::SegmentStore;
use crate::tail::LogWriter;
use crate::walk::{InvalidHeader, parse_header_in_range};
use cache::SegmentVersion;
use segment_reader::{Cursor, DiskReads, SegmentReader};

/// Whether to return the first batch even if it exceeds the size limit (KIP-74).
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub enum AtLeastOne {
    /// Return it, so that a consumer with a small limit makes progress.
    Yes,
    /// Enforce the limit, because another partition in the fetch has already returned data.
    No,
}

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
    pub fn base(&self) -> Option<Offset> {
        self.bytes.first().and_then(|bytes| BatchHeader::parse(bytes).ok()).map(|batch| batch.base_offset)
    }

    pub fn len(&self) -> usize {
        self.bytes.iter().map(Bytes::len).sum()
    }

    pub fn is_empty(&self) -> bool {
        self.bytes.is_empty()
    }

    pub(crate) fn batches(&self) -> impl Iterator<Item = StoredBatch<'_>> {
        self.bytes.iter().flat_map(|piece| headers(piece))
    }
}

enum Source {
    Memory(Bytes),
    Disk { segment: Offset },
    End,
}

/// The offset range and the size limit of a read.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub struct ReadBounds {
    /// The first offset to read. If it lies in a gap, the read starts at the next record.
    pub from: Offset,
    /// The exclusive upper bound. A batch that extends beyond it is not returned.
    pub below: Offset,
    /// The maximum total size of the returned batches.
    pub bytes_max: usize,
    /// Whether the first batch is returned even if it exceeds `bytes_max` (KIP-74).
    pub at_least_one: AtLeastOne,
}

impl ReadBounds {
    /// Returns whether a batch of `len` bytes may be added after `taken` bytes.
    pub fn has_space_for(&self, taken: usize, len: usize) -> bool {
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

/// Reads the batches of one log, and remembers where its readers have stopped.
pub(crate) struct LogReader {
    pub(crate) store: Rc<SegmentStore>,
    writer: Rc<LogWriter>,
    pub(crate) disk_reads: DiskReads,
}

impl LogReader {
    pub(crate) fn new(store: Rc<SegmentStore>, writer: Rc<LogWriter>) -> Self {
        Self { store, writer, disk_reads: DiskReads::default() }
    }

    /// Reads whole batches. Without a `reader`, the read cache and its limits are bypassed.
    pub(crate) async fn read(&self, reader: Option<ReaderKind>, mut bounds: ReadBounds) -> Result<LogRead, LogError> {
        loop {
            if let Some(read) = self.read_once(reader, bounds).await? {
                return Ok(read);
            }
            // A read of many segments might never fit between two swaps of a busy cleaner.
            bounds.bytes_max /= 2;
        }
    }

    /// Reads the next batches of a sequential scan of the log, which is complete once the result is empty.
    pub(crate) async fn scan(&self, from: Offset, below: Offset) -> Result<LogRead, LogError> {
        self.read(None, ReadBounds { from, below, bytes_max: SCAN_BYTES, at_least_one: AtLeastOne::Yes }).await
    }

    /// Returns whether a read from this offset would start in a segment file rather than in the tail.
    pub(crate) fn is_cold(&self, from: Offset) -> bool {
        from < self.writer.written_offset() && !self.writer.is_in_memory(from)
    }

    /// Starts the disk reads for a consumer. If the segment has to be opened first, that happens in the returned task.
    pub(crate) fn read_ahead(self: &Rc<Self>, from: Offset, bytes_max: usize) -> Option<Task<()>> {
        let version = {
            let segments = self.store.segments();
            if !self.store.health.is_open() || from < segments.local_log_start_offset() || !self.is_cold(from) {
                return None;
            }
            SegmentVersion { rewrites: segments.rewrites(), base: segments.containing(from).base }
        };
        let reader = Some(ReaderKind::Consumer);
        if let Some(file) = self.store.file_if_open(version.base) {
            SegmentReader::new(self, version, file, reader).prefetch(from, bytes_max);
            return None;
        }
        let log = self.clone();
        Some(spawn(TaskPriority::Foreground, async move {
            if let Ok(segment) = SegmentReader::open(&log, version, reader).await {
                segment.prefetch(from, bytes_max);
            }
        }))
    }

    /// Chooses whether the next buffer is read from the tail or from a segment file.
    fn choose_source(&self, bounds: ReadBounds) -> Result<Source, LogError> {
        let ReadBounds { from, below, .. } = bounds;
        let segments = self.store.segments();
        if from < segments.log_start_offset() || from > segments.log_end_offset() {
            return Err(segments.out_of_range(from));
        }
        if from < segments.first_base() {
            return Err(LogError::InTieredStorage { requested: from, local_start: segments.first_base() });
        }
        if from >= below {
            return Ok(Source::End);
        }
        Ok(match self.writer.batches_from(from) {
            Some(batches) => Source::Memory(batches),
            None => Source::Disk { segment: segments.containing(from).base },
        })
    }

    /// Attempts a read. Returns `None` if the log was truncated, or a segment deleted or replaced, in the meantime.
    async fn read_once(&self, reader: Option<ReaderKind>, mut bounds: ReadBounds) -> Result<Option<LogRead>, LogError> {
        let rewrites = self.store.segments().rewrites();
        let mut access = DiskAccess { reader, rewrites, sequential_bytes: None };
        let mut read = LogRead { bytes: Vec::new(), next: bounds.from };
        loop {
            self.store.health.check_open()?;
            bounds.below = bounds.below.min(self.writer.written_offset());
            let source = self.choose_source(bounds)?;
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
                    if read.is_empty() && self.disk_reads.cursor_at(bounds.from, rewrites).is_some() {
                        access.sequential_bytes = Some(bounds.bytes_max);
                    }
                    // Boxing keeps the state of a disk read out of every future that only reads the tail.
                    let found = Box::pin(self.read_segment(base, bounds, access)).await;
                    // The directory of a closed log may belong to another log by now.
                    self.store.health.check_open()?;
                    let is_deleted = self.store.segments().get(base).is_none();
                    if is_deleted || self.store.segments().rewrites() != rewrites {
                        return Ok(None);
                    }
                    match found {
                        // Return the valid batches read so far. The next read starts at the bad data and gets the
                        // error.
                        Err(LogError::Corrupt { .. } | LogError::Unreadable { .. }) if !read.is_empty() => {
                            return Ok(Some(read));
                        }
                        Err(error) => return Err(error),
                        Ok(Some(found)) => found,
                        Ok(None) => return Ok(Some(read)),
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
            }
            if selection.stop == StopReason::LimitReached || took == 0 || bounds.bytes_max == 0 {
                return Ok(Some(read));
            }
        }
    }

    /// Reads batches from one segment file. Returns `None` if the next batch is not in the file yet.
    async fn read_segment(
        &self,
        base: Offset,
        bounds: ReadBounds,
        access: DiskAccess,
    ) -> Result<Option<(Bytes, Selection)>, LogError> {
        let version = SegmentVersion { rewrites: access.rewrites, base };
        let cursor = self.disk_reads.cursor_at(bounds.from, access.rewrites);
        let cursor = cursor.filter(|cursor| cursor.segment == version);
        if cursor.and_then(|cursor| cursor.batch_len).is_some_and(|len| !bounds.has_space_for(0, len)) {
            let nothing = Selection { range: 0..0, next: bounds.from, stop: StopReason::LimitReached };
            return Ok(Some((Bytes::new(), nothing)));
        }
        let segment = SegmentReader::open(self, version, access.reader).await?;
        let offsets = self.store.segments().offsets_of(base);
        let is_written = offsets.end <= self.store.segments().file_end().offset;
        let Some((at, bytes, selection)) = self.find_batches(&segment, cursor, bounds, &offsets).await? else {
            // Even the cleaner keeps the last batch of a segment, so the file has lost its end.
            if is_written {
                return Err(self.store.corruption_error(base, segment.limit(), "the segment's last batch is missing"));
            }
            return Ok(None);
        };
        if !selection.range.is_empty() {
            let position = at.advance(selection.range.end);
            let offset = selection.next;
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
        let base = offsets.start;
        let limit = segment.limit();
        let mut at = cursor.map_or_else(|| segment.position_before(bounds.from), |cursor| cursor.position);
        let mut needed = cursor.and_then(|cursor| cursor.batch_len).unwrap_or(HEADER_LEN);
        // Corruption that was skipped. The batch after it is usable only if it starts at or below the requested offset.
        let mut skipped_corruption: Option<(Position, String)> = None;
        while at < limit {
            let bytes = segment.read(at, needed, bounds.bytes_max).await;
            let bytes = bytes.map_err(|error| self.store.read_error(base, &error))?;
            if let Some((corruption, reason)) = skipped_corruption.take()
                && !BatchHeader::parse(&bytes).is_ok_and(|batch| batch.base_offset <= bounds.from)
            {
                return Err(self.store.corruption_error(base, corruption, &reason));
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
                    at = at.advance(torn);
                    needed = need;
                    continue;
                }
                StopReason::Torn { at: torn, .. } => {
                    (at.advance(torn), "batch extends past the end of the segment".to_owned())
                }
                StopReason::Exhausted => {
                    at = at.advance(bytes.len());
                    needed = HEADER_LEN;
                    continue;
                }
            };
            segment.discard(corruption);
            let Some(next) = segment.index_entry_after(corruption) else {
                return Err(self.store.corruption_error(base, corruption, &reason));
            };
            at = next;
            needed = HEADER_LEN;
            skipped_corruption = Some((corruption, reason));
        }
        Ok(None)
    }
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
