//! The in-memory tail of a log. Each batch is copied once into a chunk, which the journal, the segment writer, the
//! combiner, followers and consumers then share.
//! ```text
//! segment position  8192                 12288      16384
//! chunk             | carried | own data | own data | ...
//! carried: the previous chunk's last partial block, copied so that the block can be rewritten
//! ```
//! Chunks start at block boundaries of the segment. When a batch does not fit, a new chunk starts at the last partial
//! block, which costs an extra copy of up to one block. Without chunks, a log keeps only that partial block.
//!
//! Filled bytes of a chunk never change, and a released or truncated chunk stays valid while it is leased (R5). Chunks
//! are contiguous, and each chunk's own data starts at a batch boundary. In this module, *written* means written to the
//! segment file.
//!
//! [`LogWriter`] takes the batches from there to the journal (`commit`) and to the segments (`writer`, `write_queue`).
//! The chunks come from the shard's `memory`.

mod commit;
mod memory;
mod write_queue;
mod writer;

use std::collections::VecDeque;

use bytes::Bytes;
use sakia_io::prefetch::{Prefetch, prefetch_target};
use sakia_io::{ArenaFull, BLOCK, BlockLease, ChunkWriter, Instant, Lease, random_u64};
use sakia_protocol::batch::{BatchHeader, headers, slice_crc};
use sakia_protocol::ids::{LeaderEpoch, Offset};
use usize_cast::IntoUsize;

pub(crate) use commit::{Commit, JournalPin};
pub(crate) use memory::Activity;
pub use memory::TailMemory;
pub(crate) use write_queue::WriteQueue;
pub(crate) use writer::LogWriter;

use crate::limits::{TAIL_CHUNK_BYTES_MAX, TAIL_CHUNK_BYTES_MIN, TAIL_CHUNKS_UNWRITTEN_MAX};
use crate::segment::Position;
use crate::segments::LogPosition;

#[derive(Debug, thiserror::Error)]
pub enum TailFull {
    /// The shard's memory budget is exhausted.
    #[error(transparent)]
    Memory(#[from] ArenaFull),
    #[error("{0} tail chunks are waiting to be written")]
    Unwritten(usize),
    #[error("the overflow chunk for large replicated batches is in use")]
    Overflow,
}

/// Whole batches of one leader epoch, leased to the combiner for upload without copying.
#[derive(Debug, Clone)]
pub struct LeasedBatches {
    pub base: Offset,
    /// The offset after the last record.
    pub next: Offset,
    /// The leader epoch shared by all batches (R5).
    pub leader_epoch: LeaderEpoch,
    /// The largest timestamp (ms), or -1 if there is none.
    pub max_timestamp_ms: i64,
    pub bytes: Lease,
}

impl LeasedBatches {
    /// Takes the leading batches of a buffer that share a leader epoch, up to `bytes_max` but at least one batch.
    pub fn of(batches: &Lease, bytes_max: usize) -> Self {
        let first = BatchHeader::parse(batches).expect("tail must contain only whole batches");
        let leader_epoch = first.leader_epoch.expect("appended batch must have a leader epoch");
        let base = first.base_offset;
        let mut leased = Self { base, next: base, leader_epoch, max_timestamp_ms: -1, bytes: Lease::new() };
        let mut len = 0;
        for batch in headers(batches) {
            let end = batch.position + batch.header.len;
            let is_same_epoch = batch.header.leader_epoch == Some(leader_epoch);
            if !is_same_epoch || (len > 0 && end > bytes_max) {
                break;
            }
            leased.next = batch.header.next_offset();
            leased.max_timestamp_ms = leased.max_timestamp_ms.max(batch.header.max_timestamp_ms);
            len = end;
        }
        leased.bytes = batches.slice(..len);
        leased
    }

    /// Derives the CRC-32C of `bytes` from the batches' own checksums, without reading their records.
    pub fn crc32c(&self) -> u32 {
        slice_crc(&self.bytes).expect("tail must contain only whole batches")
    }
}

#[derive(Clone, Copy)]
pub(crate) struct AppendContext {
    pub(crate) now_ms: i64,
    pub(crate) now: Instant,
    /// Whether a leader has already accepted the batch, so that it cannot be rejected for its size.
    pub(crate) is_replicated: bool,
}

struct TailChunk {
    segment: Offset,
    /// The block-aligned segment position of the chunk's first byte.
    position: Position,
    /// The number of leading bytes copied from the previous chunk's partial block.
    carried: usize,
    /// The base offset of the first batch appended to this chunk.
    first: Offset,
    /// The offset after the chunk's last batch.
    next: Offset,
    /// The number of leading bytes that have been written to disk.
    written: usize,
    /// The value of [`TailMemory::allocated_bytes`] before the chunk was allocated.
    allocated_before: u64,
    is_replicated: bool,
    writer: ChunkWriter,
}

impl TailChunk {
    fn is_written(&self) -> bool {
        self.written == self.writer.filled()
    }

    fn end(&self) -> LogPosition {
        LogPosition { segment: self.segment, position: self.position.advance(self.writer.filled()), offset: self.next }
    }
}

/// One disk write, which covers all unwritten blocks of one chunk.
struct PendingWrite {
    /// The file position of the first block.
    position: u64,
    /// The end of the last batch in this write.
    end: LogPosition,
    filled: usize,
}

struct ChunkView {
    segment: Offset,
    /// The segment position of the first byte.
    position: Position,
    bytes: Bytes,
}

struct Tail {
    chunks: VecDeque<TailChunk>,
    /// The number of leading chunks that belong to the shard's cache. They are full and written.
    cached: usize,
    /// The last partial block, kept only while there are no chunks.
    partial: Vec<u8>,
    chunk_len: usize,
}

impl Tail {
    /// Creates a tail without chunks. `partial` holds the active segment's last partial block.
    fn new(partial: Vec<u8>) -> Self {
        assert!(partial.len() < BLOCK, "partial block must be shorter than a block");
        Self { chunks: VecDeque::new(), cached: 0, partial, chunk_len: TAIL_CHUNK_BYTES_MIN }
    }

    /// Returns whether `len` bytes can be appended at `end`.
    fn has_space(&self, end: LogPosition, len: usize) -> bool {
        self.last_of(end.segment).is_some_and(|chunk| chunk.writer.remaining() >= len)
    }

    /// Begins a chunk at `end` that has space for `len` bytes.
    #[cold]
    fn add_chunk(
        &mut self,
        memory: &TailMemory,
        is_replicated: bool,
        end: LogPosition,
        len: usize,
    ) -> Result<(), TailFull> {
        let unwritten = self.chunks.len() - self.first_unwritten();
        if unwritten >= TAIL_CHUNKS_UNWRITTEN_MAX {
            return Err(TailFull::Unwritten(unwritten));
        }
        let carried = self.carried(end);
        let needed = (carried.len() + len).next_multiple_of(BLOCK);
        let preferred_len = match self.chunks.back() {
            // Hundreds of logs may roll at once, and all of them then need a new chunk.
            Some(last) if last.segment != end.segment => (self.chunk_len / 4).max(TAIL_CHUNK_BYTES_MIN),
            Some(_) if memory.is_under_pressure() => (self.chunk_len / 2).max(TAIL_CHUNK_BYTES_MIN),
            Some(last) => memory.next_chunk_len(last.writer.capacity().next_power_of_two(), last.allocated_before),
            None => self.chunk_len,
        };
        // Logs with the same load would otherwise allocate, fill and write their chunks at the same moments.
        let chunk_len = if preferred_len > self.chunk_len { shorten_randomly(preferred_len) } else { preferred_len };
        let allocated_before = memory.allocated_bytes();
        // The arena rounds sizes up to a power of two, so the chunk might as well use that space.
        let needed = if needed < TAIL_CHUNK_BYTES_MAX { needed.next_power_of_two() } else { needed };
        // If memory is exhausted, fall back to the smallest chunk that fits rather than reject the batch.
        let mut writer = match memory.chunk(chunk_len.max(needed)).or_else(|_| memory.chunk(needed)) {
            Err(full) if is_replicated && full.requested > full.budget / 2 => {
                memory.overflow_chunk(needed).ok_or(TailFull::Overflow)?
            }
            allocated => allocated?,
        };
        writer.append(&carried).expect("a chunk holds at least a block");
        self.chunk_len = preferred_len;
        self.partial = Vec::new();
        self.chunks.push_back(TailChunk {
            segment: end.segment,
            position: end.position.block(),
            carried: carried.len(),
            first: end.offset,
            next: end.offset,
            written: carried.len(),
            allocated_before,
            is_replicated,
            writer,
        });
        Ok(())
    }

    /// Copies a batch's header and body to the end of the tail. The last chunk must have space for them.
    fn append(&mut self, head: &[u8], body: &[u8], end: LogPosition, next: Offset) {
        let chunk = self.chunks.back_mut().expect("space was reserved");
        assert_eq!(chunk.segment, end.segment, "the last chunk belongs to the active segment");
        assert_eq!(chunk.position.advance(chunk.writer.filled()), end.position, "batches must be contiguous");
        assert!(chunk.next <= end.offset && end.offset < next, "offsets must increase");
        chunk.writer.append_parts(&[head, body]).expect("space was reserved");
        chunk.next = next;
    }

    /// Returns the batches after `from`, with their end, for each chunk that has any.
    fn batches_after(&self, from: LogPosition) -> impl Iterator<Item = (LogPosition, &[u8])> {
        let first = self.first_ending_after(from.offset);
        (first..self.chunks.len()).map(move |index| {
            let chunk = &self.chunks[index];
            let start = if chunk.first < from.offset { from.position.since(chunk.position) } else { chunk.carried };
            (chunk.end(), &chunk.writer.as_slice()[start..])
        })
    }

    /// Returns the next write, for the oldest unwritten data, or `None` if everything is written.
    fn next_write(&self) -> Option<(PendingWrite, BlockLease)> {
        let chunk = self.chunks.get(self.first_unwritten())?;
        let filled = chunk.writer.filled();
        let start = chunk.written / BLOCK * BLOCK;
        let write = PendingWrite { position: chunk.position.advance(start).in_file(), end: chunk.end(), filled };
        Some((write, chunk.writer.blocks(start..filled)))
    }

    /// Marks the write that `next_write` returned as completed.
    fn complete(&mut self, write: &PendingWrite) {
        let index = self.first_unwritten();
        let chunk = &mut self.chunks[index];
        assert!(
            chunk.segment == write.end.segment && chunk.position.advance(write.filled) == write.end.position,
            "chunk must be retained while it is being written"
        );
        assert!(chunk.written < write.filled, "write must advance the chunk's written length");
        chunk.written = write.filled;
    }

    /// Returns the end offset of the oldest chunk with unwritten data, if that chunk or a later one is full.
    fn unwritten_full_chunk_end(&self) -> Option<Offset> {
        let index = self.first_unwritten();
        let chunk = self.chunks.get(index)?;
        let is_full = self.chunks.get(index + 1)?.segment == chunk.segment;
        (is_full || index + 2 < self.chunks.len()).then_some(chunk.next)
    }

    /// Assigns the next chunk to the cache if it is written and is not the last.
    fn take_cacheable(&mut self) -> Option<&TailChunk> {
        if self.cached + 1 >= self.chunks.len() || !self.chunks[self.cached].is_written() {
            return None;
        }
        self.cached += 1;
        self.chunks.get(self.cached - 1)
    }

    /// Releases the cached chunks that end at or below `offset`.
    fn evict_below(&mut self, offset: Offset) {
        while self.cached > 0 && self.chunks.pop_front_if(|chunk| chunk.next <= offset).is_some() {
            self.cached -= 1;
        }
    }

    /// Releases all chunks that end at or below `offset`, which must be the end of a finalized segment.
    fn discard_below(&mut self, offset: Offset) {
        while let Some(chunk) = self.chunks.pop_front_if(|chunk| chunk.next <= offset) {
            assert!(chunk.is_written(), "cannot discard an unwritten chunk");
            self.cached = self.cached.saturating_sub(1);
        }
    }

    fn first(&self) -> Option<Offset> {
        self.chunks.front().map(|chunk| chunk.first)
    }

    /// Returns whether `view` would find this offset, without creating a lease.
    fn contains(&self, offset: Offset) -> bool {
        self.chunk_with(offset).is_some()
    }

    /// Leases all batches of the chunk that contains `offset`, or that follows it if `offset` is in a compaction gap.
    fn view(&self, offset: Offset) -> Option<ChunkView> {
        let chunk = self.chunk_with(offset)?;
        Some(ChunkView {
            segment: chunk.segment,
            position: chunk.position.advance(chunk.carried),
            bytes: chunk.writer.lease(chunk.carried..chunk.writer.filled()),
        })
    }

    /// Releases all chunks and keeps only the last partial block. All data must have been written.
    fn release(&mut self, end: LogPosition) {
        if self.chunks.is_empty() {
            return;
        }
        assert!(self.next_write().is_none(), "cannot release unwritten chunks");
        let partial = self.carried(end).to_vec();
        *self = Self::new(partial);
    }

    fn chunk_with(&self, offset: Offset) -> Option<&TailChunk> {
        if offset < self.first()? {
            return None;
        }
        self.chunks.get(self.first_ending_after(offset))
    }

    /// Returns the index of the first chunk that ends after `offset`, or the number of chunks if there is none.
    fn first_ending_after(&self, offset: Offset) -> usize {
        match self.chunks.back() {
            // Commits and readers that keep up need the last chunk, and touch no other.
            Some(last) if (last.first..last.next).contains(&offset) => self.chunks.len() - 1,
            _ => self.chunks.partition_point(|chunk| chunk.next <= offset),
        }
    }

    /// Returns the index of the oldest chunk with unwritten data, or the number of chunks if there is none.
    fn first_unwritten(&self) -> usize {
        (self.cached..self.chunks.len()).find(|index| !self.chunks[*index].is_written()).unwrap_or(self.chunks.len())
    }

    fn last_of(&self, segment: Offset) -> Option<&TailChunk> {
        self.chunks.back().filter(|chunk| chunk.segment == segment)
    }

    /// Returns the contents of the partial block that precedes `end`.
    fn carried(&self, end: LogPosition) -> Bytes {
        let len = end.position.in_block();
        match self.last_of(end.segment) {
            Some(chunk) => {
                let filled = chunk.writer.filled();
                chunk.writer.lease(filled - len..filled)
            }
            // At a block boundary nothing is carried. Any saved partial block belongs to the previous segment.
            None if len == 0 => Bytes::new(),
            None => {
                assert_eq!(self.partial.len(), len, "partial block must end at the end of the log");
                Bytes::copy_from_slice(&self.partial)
            }
        }
    }
}

/// Returns a whole number of blocks that is more than half of `len`, and at most `len`.
fn shorten_randomly(len: usize) -> usize {
    len - random_u64().into_usize() % (len / 2) / BLOCK * BLOCK
}

impl Prefetch for Tail {
    #[inline(always)]
    fn prefetch(&self, depth: usize) {
        if let Some(last) = self.chunks.back() {
            prefetch_target(last, depth);
        }
    }
}

impl Prefetch for TailChunk {
    #[inline(always)]
    fn prefetch(&self, depth: usize) {
        self.writer.prefetch(depth);
    }
}
