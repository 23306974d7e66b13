//! Follows each consumer's progress in a partition, and downloads the records that it will need next.
//!
//! Read-ahead is lost if the consumer seeks, stops or pauses for long. Its window is therefore at most a sixth of what
//! the consumer has read in sequence, which bounds the waste for any consumer. It continues across segment boundaries,
//! so that a new segment does not add round trips.

use std::collections::BTreeMap;
use std::ops::Range;
use std::time::Duration;

use sakia_io::{Instant, now};
use sakia_log::ReadBounds;
use sakia_protocol::ids::{Offset, TopicIdPartition};
use sakia_replica::lru::LruOrder;
use usize_cast::IntoUsize;

use crate::read_cache::{PIN_TIME, Requester};
use crate::reader::SegmentReader;

/// The number of bytes that a consumer must read in sequence for each byte of its window.
const BYTES_READ_PER_WINDOW_BYTE: u32 = 6;

/// The window is at most what the consumer reads in this time, so that a slow one leaves the cache to the others.
const WINDOW_TIME: Duration = Duration::from_secs(10);

/// The window of a fast consumer, which is eight whole parts.
const WINDOW_BYTES_MAX: usize = 32 << 20;

/// The number of extents and unknown segments that one read looks ahead. It bounds the GETs for small segments.
const STEPS_MAX: usize = 16;

/// A shard keeps at most one cursor for this many bytes of its read cache. A consumer whose cursor was evicted loses
/// its read-ahead. The cache holds fewer blocks than this allows cursors.
const CACHE_BYTES_PER_CURSOR: usize = 4 << 10;

/// For how long after a long pause a consumer is expected to pause again.
const RESUME_TIME: Duration = Duration::from_secs(2);

/// A consumer's current *run* of sequential reads in one partition.
pub(crate) struct ReadCursor {
    /// The offset at which the last read started.
    from: Offset,
    /// The offset after the records of the last read.
    next: Offset,
    /// The size of those records. They count once the consumer moves on, because a delayed fetch repeats its reads.
    last_bytes: usize,
    run_bytes: usize,
    run_started_at: Instant,
    used_at: Instant,
    /// Whether the run began after a pause that outlasted the pins of the cache.
    follows_pause: bool,
    /// The largest size limit of the run's reads. The limit of a single read is lower if the response is almost full.
    fetch_bytes: usize,
}

impl ReadCursor {
    fn new(from: Offset, follows_pause: bool) -> Self {
        let at = now();
        Self {
            from,
            next: from,
            last_bytes: 0,
            run_bytes: 0,
            run_started_at: at,
            used_at: at,
            follows_pause,
            fetch_bytes: 1,
        }
    }

    /// Moves the cursor to the start of a read. Returns `false` if the read begins a new run.
    pub fn begin_read(&mut self, bounds: ReadBounds) -> bool {
        let has_paused = now() - self.used_at > PIN_TIME;
        let is_sequential = !has_paused && (self.from..=self.next).contains(&bounds.from);
        if !is_sequential {
            *self = Self::new(bounds.from, has_paused);
        } else if bounds.from > self.from {
            self.run_bytes += std::mem::take(&mut self.last_bytes);
            self.from = bounds.from;
        }
        self.used_at = now();
        self.fetch_bytes = self.fetch_bytes.max(bounds.bytes_max);
        is_sequential
    }

    /// Records that the read has returned `bytes` of records below `next`.
    pub fn end_read(&mut self, next: Offset, bytes: usize) {
        self.next = next;
        self.last_bytes = bytes;
    }

    pub fn fetch_bytes(&self) -> usize {
        self.fetch_bytes
    }

    /// Whether the consumer has continued where an earlier read stopped.
    pub fn is_sequential(&self) -> bool {
        self.run_bytes > 0
    }

    /// Whether the consumer's next fetch may come too late for what is downloaded now.
    pub fn is_likely_to_pause(&self) -> bool {
        self.follows_pause && now() - self.run_started_at < RESUME_TIME
    }

    /// Returns how many bytes may be downloaded ahead of the consumer.
    pub fn window_bytes(&self) -> usize {
        let elapsed = (now() - self.run_started_at).max(WINDOW_TIME * BYTES_READ_PER_WINDOW_BYTE);
        let window = self.run_bytes / (elapsed.as_secs().div_ceil(WINDOW_TIME.as_secs())).into_usize();
        window.min(WINDOW_BYTES_MAX)
    }
}

/// A partition and a connection.
type CursorKey = (TopicIdPartition, Option<u64>);

/// The most recently used cursors of a shard.
pub(crate) struct ReadCursors {
    cursors: BTreeMap<CursorKey, ReadCursor>,
    lru: LruOrder<CursorKey>,
    max_cursors: usize,
}

impl ReadCursors {
    pub fn new(cache_bytes: usize) -> Self {
        Self { cursors: BTreeMap::new(), lru: LruOrder::default(), max_cursors: cache_bytes / CACHE_BYTES_PER_CURSOR }
    }

    /// Returns a consumer's cursor, which starts at `from` if it is new.
    pub fn get(&mut self, requester: &Requester, from: Offset) -> &mut ReadCursor {
        let key = (requester.key, requester.connection_id);
        self.lru.touch(&key);
        if self.lru.len() > self.max_cursors {
            let oldest = *self.lru.oldest_first().next().expect("a cursor has just been used");
            self.lru.remove(&oldest);
            self.cursors.remove(&oldest);
        }
        self.cursors.entry(key).or_insert_with(|| ReadCursor::new(from, false))
    }
}

/// Pins the first `window` bytes of the records in `offsets`, and starts to download those that are missing while the
/// cache has space to spare. Returns the size of those records, which is at most `window`.
///
/// A GET is as large as a fetch or half of the window, and is not sent until all of it fits into the window.
pub(crate) fn read_ahead(
    reader: &SegmentReader<'_>,
    mut offsets: Range<Offset>,
    window: usize,
    fetch_bytes: usize,
) -> usize {
    let SegmentReader { cache, state, requester } = reader;
    let get_bytes = fetch_bytes.max(window / 2).min(cache.max_get_bytes());
    let mut ahead = 0;
    for _ in 0..STEPS_MAX {
        // A segment's records cannot be requested without its manifest, so manifests are loaded twice as far ahead.
        if offsets.is_empty() || ahead >= 2 * window {
            break;
        }
        let Some((remote, valid_end)) = state.segment_at(offsets.start) else { break };
        let in_segment = offsets.start..offsets.end.min(valid_end);
        let (next, length) = if let Some((next, length)) = cache.peek(requester, &remote, offsets.start) {
            if ahead + length <= window {
                cache.pin(requester, &remote, offsets.start);
            }
            (next, length)
        } else if let Some(manifest) = cache.prefetch_manifest(requester, &remote) {
            match cache.range_at(requester, &remote, &manifest, in_segment, get_bytes) {
                Some(range) => {
                    let length = range.bytes.len();
                    if ahead + length <= window && cache.has_spare(requester, ahead, length) {
                        cache.request_range(requester, &remote, &manifest, &range, None);
                    }
                    (range.offsets.end, length)
                }
                None => (valid_end, 0),
            }
        } else {
            (valid_end, remote.metadata.length.into_usize())
        };
        offsets.start = next.min(valid_end);
        ahead += length;
    }
    ahead.min(window)
}
