//! Decides which bytes of a segment file to read, and when: on demand, for a fetch in progress, or ahead of a reader.
//!
//! Disk reads end at index entries, which are batch boundaries, so no batch is split between two reads. A read leaves a
//! *cursor* where it stopped. A later read that starts at a cursor is sequential: it needs no search, and it triggers
//! read-ahead, so that the disk works while the response is sent. Cursors are only hints, and belong to no client.

use std::cell::{OnceCell, RefCell};
use std::collections::VecDeque;
use std::io;
use std::ops::Range;
use std::rc::Rc;
use std::sync::Arc;

use bytes::Bytes;
use sakia_io::{BLOCK, File, Instant, now};
use sakia_protocol::batch::HEADER_LEN;
use sakia_protocol::ids::Offset;

use super::LogReader;
use super::cache::{Demand, EXPIRY_INTERVAL, LoadReason, LogCache, OpenSegment, ReadCache, ReaderKind, SegmentVersion};
use crate::LogError;
use crate::index::SegmentIndex;
use crate::limits::{CURSORS_MAX, EXTENT_BYTES_MAX, INDEX_SEARCH_BYTES, READ_AHEAD_BYTES_MAX, READ_AHEAD_BYTES_MIN};
use crate::segment::{FileKind, Position};

/// The place in a segment file at which a read stopped.
#[derive(Clone, Copy, Debug)]
pub(super) struct Cursor {
    pub(super) segment: SegmentVersion,
    /// The offset that the reader will request next.
    pub(super) offset: Offset,
    /// The position of the batch with that offset.
    pub(super) position: Position,
    /// The size of that batch, unless the read stopped at what was then the end of the file.
    pub(super) batch_len: Option<usize>,
}

/// The state that the disk reads of one log share.
#[derive(Default)]
pub(crate) struct DiskReads {
    cache: OnceCell<LogCache>,
    /// At most one cursor per offset, with the time at which it was left, oldest first.
    cursors: RefCell<VecDeque<(Cursor, Instant)>>,
    /// Replaced whenever earlier reads become invalid. Unlike a counter, it differs from that of any other log.
    version: RefCell<Arc<()>>,
}

impl DiskReads {
    pub(crate) fn set_cache(&self, cache: &Rc<ReadCache>) {
        self.cache.get_or_init(|| LogCache::new(cache.clone()));
    }

    /// Returns the cursor at `offset`, unless the log has been rewritten since it was left.
    pub(super) fn cursor_at(&self, offset: Offset, rewrites: u64) -> Option<Cursor> {
        let is_match = |cursor: &Cursor| cursor.offset == offset && cursor.segment.rewrites == rewrites;
        self.cursors.borrow().iter().rev().map(|(cursor, _)| *cursor).find(is_match)
    }

    /// Returns whether a read has recently stopped below `offset`.
    fn has_reader_behind(&self, offset: Offset) -> bool {
        let now = now();
        self.cursors.borrow().iter().any(|(cursor, left_at)| cursor.offset < offset && now - *left_at < EXPIRY_INTERVAL)
    }

    /// Replaces the cursor at `from`, if there is one, with `to`.
    fn move_cursor(&self, from: Offset, to: Cursor) {
        let mut cursors = self.cursors.borrow_mut();
        cursors.retain(|(cursor, _)| cursor.offset != from && cursor.offset != to.offset);
        if cursors.len() == CURSORS_MAX {
            cursors.pop_front();
        }
        cursors.push_back((to, now()));
    }

    /// Drops all cursors and cached data, because the log was truncated, cleaned or closed.
    pub(crate) fn invalidate_all(&self) {
        self.invalidate(|_| true);
        self.version.take();
    }

    /// Returns a pointer that stays the same for as long as bytes that were read from the segments remain valid.
    pub(crate) fn version(&self) -> Arc<()> {
        self.version.borrow().clone()
    }

    /// Drops the cursors and cached data of the segments below `base`, because they were deleted.
    pub(crate) fn invalidate_below(&self, base: Offset) {
        self.invalidate(|segment| segment.base < base);
    }

    fn invalidate(&self, is_removed: impl Fn(SegmentVersion) -> bool) {
        self.cursors.borrow_mut().retain(|(cursor, _)| !is_removed(cursor.segment));
        if let Some(cache) = self.cache.get() {
            cache.remove_segments(is_removed);
        }
    }
}

/// Reads one segment file, through the cache if the read serves a client.
pub(super) struct SegmentReader<'a> {
    log: &'a LogReader,
    segment: OpenSegment,
    cache: Option<(&'a LogCache, ReaderKind)>,
}

impl<'a> SegmentReader<'a> {
    pub(super) fn new(log: &'a LogReader, version: SegmentVersion, file: File, reader: Option<ReaderKind>) -> Self {
        let limit = log.store.segments().end_in_file(version.base);
        Self { log, segment: OpenSegment { version, file, limit }, cache: log.disk_reads.cache.get().zip(reader) }
    }

    /// Opens a segment. Without a `reader`, the cache and its limits are bypassed.
    pub(super) async fn open(
        log: &'a LogReader,
        version: SegmentVersion,
        reader: Option<ReaderKind>,
    ) -> Result<Self, LogError> {
        // Loading an index is disk I/O too, and rebuilding one scans the whole segment.
        let _permit = match log.disk_reads.cache.get().zip(reader) {
            Some((cache, reader)) if log.store.file_if_open(version.base).is_none() => {
                Some(cache.acquire_permit(reader).await)
            }
            _ => None,
        };
        log.store.health.check_open()?;
        let file = log.store.open_for_read(version.base).await?;
        if log.store.segments().rewrites() != version.rewrites {
            let reason = "the segment was rewritten while it was being opened".to_owned();
            return Err(LogError::Unreadable { file: log.store.path(FileKind::Log, version.base), reason });
        }
        Ok(Self::new(log, version, file, reader))
    }

    /// Returns the end of the batches that were in the file when it was opened.
    pub(super) fn limit(&self) -> Position {
        self.segment.limit
    }

    fn with_index(&self, find: impl FnOnce(&SegmentIndex) -> Option<u32>) -> Option<Position> {
        find(self.log.store.segments().index_of(self.segment.version.base)?).map(Position::new)
    }

    /// Returns the position from which to search for `offset`.
    pub(super) fn position_before(&self, offset: Offset) -> Position {
        self.log.store.segments().position_before(self.segment.version.base, offset)
    }

    /// Returns the first indexed batch position after `at` that is in the file.
    pub(super) fn index_entry_after(&self, at: Position) -> Option<Position> {
        self.with_index(|index| index.position_after(at.get())).filter(|next| *next < self.limit())
    }

    /// Returns the position `len` bytes after `at`, or the limit if that comes first.
    fn advance(&self, at: Position, len: usize) -> Position {
        at.advance(len.min(self.limit().since(at)))
    }

    /// Returns the last known batch boundary that is after `at` and at most `len` bytes or one extent away.
    fn boundary_within(&self, at: Position, len: usize) -> Option<Position> {
        let end = self.advance(at, len.min(EXTENT_BYTES_MAX));
        if end == self.limit() {
            return Some(end);
        }
        self.with_index(|index| Some(index.entry_at_or_below(end.get())?.1)).filter(|boundary| *boundary > at)
    }

    /// Returns the bytes from the batch boundary `at` on: about `wanted`, and at least `needed` unless the file ends
    /// first. `needed` is either the size of the batch at `at` or, if that is unknown, the size of a header.
    pub(super) async fn read(&self, at: Position, needed: usize, wanted: usize) -> io::Result<Bytes> {
        let needed_end = self.advance(at, needed);
        let wanted = wanted.saturating_add(INDEX_SEARCH_BYTES);
        let boundary = self.boundary_within(at, wanted).filter(|end| *end >= needed_end);
        let boundary = boundary.or((needed > HEADER_LEN).then_some(needed_end));
        if let Some(bytes) = self.read_from_cache(at, boundary).await
            && bytes.len() >= needed_end.since(at)
        {
            return Ok(bytes);
        }
        let end = boundary.unwrap_or_else(|| match self.index_entry_after(at) {
            // A large batch is near. Its header shows whether it is wanted at all.
            Some(_) => self.advance(at, INDEX_SEARCH_BYTES),
            None => self.advance(at, wanted.min(EXTENT_BYTES_MAX)),
        });
        let len = self.segment.read_len(&(at..end));
        let _permit = match self.cache {
            Some((cache, reader)) => {
                cache.count_disk_read(len);
                Some(cache.acquire_permit(reader).await)
            }
            None => None,
        };
        self.segment.file.read(at.in_file(), len).await
    }

    /// Returns the cached bytes from `at` on. On a miss, loads the bytes up to `end` if that boundary is known.
    async fn read_from_cache(&self, at: Position, end: Option<Position>) -> Option<Bytes> {
        let (cache, reader) = self.cache?;
        let cached = cache.get(self.segment.version, at);
        cache.count_lookup(cached.is_some());
        let extent = cached.or_else(|| cache.load(&self.segment, at..end?, LoadReason::Miss, reader))?;
        let mut bytes = extent.bytes_from(at).await?;
        // The extent may have been loaded after the segment grew.
        bytes.truncate(self.limit().since(at));
        Some(bytes)
    }

    /// Records that a read from offset `from` has used the bytes in `range`, and where it can continue.
    pub(super) fn mark_used(&self, from: Offset, range: Range<Position>, next: Option<Cursor>) {
        let reads = &self.log.disk_reads;
        if let Some(next) = next {
            reads.move_cursor(from, next);
        }
        if let Some((cache, _)) = self.cache {
            let demand = if reads.has_reader_behind(from) { Demand::Wanted } else { Demand::Consumed };
            cache.mark_used(self.segment.version, range, demand);
        }
    }

    /// Drops the cached bytes at `at` because they are corrupt. The disk may return them intact the next time.
    pub(super) fn discard(&self, at: Position) {
        if let Some((cache, _)) = self.cache {
            cache.remove_extent(self.segment.version, at);
        }
    }

    /// Starts to load the next two fetches of a sequential reader that takes `fetch_bytes` at a time.
    pub(super) fn read_ahead(&self, cursor: Cursor, fetch_bytes: usize) {
        if !self.log.is_cold(cursor.offset) {
            return;
        }
        let fetch_bytes = fetch_bytes.max(cursor.batch_len.unwrap_or(0));
        let window = fetch_bytes.saturating_mul(2).clamp(READ_AHEAD_BYTES_MIN, READ_AHEAD_BYTES_MAX);
        // Buffers are powers of two, and a disk read is rounded out to whole blocks at both ends.
        let extent_bytes = window.next_power_of_two() - 2 * BLOCK;
        self.load_range(cursor.position..self.advance(cursor.position, window), extent_bytes, LoadReason::ReadAhead);
    }

    pub(super) fn prefetch(&self, from: Offset, bytes_max: usize) {
        let version = self.segment.version;
        let cursor = self.log.disk_reads.cursor_at(from, version.rewrites);
        let start = match cursor.filter(|cursor| cursor.segment == version) {
            Some(cursor) if cursor.batch_len.is_some_and(|len| len > bytes_max) => return,
            Some(cursor) => cursor.position,
            None => self.position_before(from),
        };
        if start < self.limit() {
            let end = self.advance(start, bytes_max.saturating_add(INDEX_SEARCH_BYTES));
            self.load_range(start..end, 0, LoadReason::Prefetch);
        }
    }

    /// Starts to load the batches in `range` that are not cached, for as long as the cache admits them. The last extent
    /// continues beyond the range if it would otherwise be smaller than `extent_bytes`.
    fn load_range(&self, range: Range<Position>, extent_bytes: usize, reason: LoadReason) {
        let Some((cache, reader)) = self.cache else { return };
        let mut at = range.start;
        while at < range.end {
            let load = || {
                let large_batch_end = || self.index_entry_after(at).filter(|end| *end <= range.end);
                let end = self.boundary_within(at, range.end.since(at).max(extent_bytes)).or_else(large_batch_end)?;
                cache.load(&self.segment, at..end, reason, reader)
            };
            let Some(extent) = cache.get(self.segment.version, at).or_else(load) else { return };
            at = extent.range.end;
        }
    }
}
