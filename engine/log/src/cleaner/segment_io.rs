//! Sequential reads and writes of whole segment files, which bypass the read cache and the tail.

use std::io;
use std::path::Path;

use bytes::{Buf, Bytes};
use sakia_io::{Arena, BLOCK, ChunkWriter, File, OpenOptions};
use sakia_protocol::batch::{BatchHeader, Compression, HEADER_LEN};
use sakia_protocol::ids::Offset;

use super::cleanable::SegmentSpan;
use crate::LogError;
use crate::limits::{BATCH_BYTES_MAX, EXTENT_BYTES_MAX, SCAN_BYTES};
use crate::segment::{FileKind, Position};
use crate::segments::SegmentStore;
use crate::walk::parse_header_in_range;

/// The size at which a run of uncompressed batches ends. The shard's requests wait for at most one run.
const RUN_BYTES: usize = 32 * 1024;

/// Consecutive whole batches that are processed without yielding. Their CRCs have not been verified.
pub(super) struct BatchRun {
    pub(super) position: Position,
    pub(super) batches: Bytes,
    pub(super) has_compressed: bool,
    pub(super) has_transactional: bool,
}

/// Divides a segment file into runs of batches, and checks the offsets of its batches, which the CRC does not cover.
pub(super) struct SegmentScanner<'a> {
    store: &'a SegmentStore,
    file: File,
    span: SegmentSpan,
    /// The position of the first batch that has not been returned, where `buffer` begins.
    position: Position,
    /// The offset after the last batch that was returned.
    pub(super) next_offset: Offset,
    buffer: Bytes,
}

impl<'a> SegmentScanner<'a> {
    pub(super) async fn open(store: &'a SegmentStore, span: SegmentSpan) -> Result<Self, LogError> {
        let options = OpenOptions { direct: true, ..OpenOptions::default() };
        let file = File::open(&store.path(FileKind::Log, span.base), options).await;
        let file = file.map_err(|error| store.read_error(span.base, &error))?;
        Ok(Self { store, file, span, position: Position::ZERO, next_offset: span.base, buffer: Bytes::new() })
    }

    /// Takes the next run from the buffer. Returns `None` if the buffer does not begin with a whole batch.
    pub(super) fn take_run(&mut self) -> Result<Option<BatchRun>, LogError> {
        let mut len = 0;
        let mut has_compressed = false;
        let mut has_transactional = false;
        // A run with compressed batches leaves the shard, so it need not be short.
        while (len < RUN_BYTES || has_compressed) && self.buffer.len() - len >= HEADER_LEN {
            let batch = parse_header_in_range(&self.buffer[len..], &(self.next_offset..self.span.next));
            let batch = batch.map_err(|reason| self.corruption(self.position.advance(len), &reason.to_string()))?;
            if batch.len > self.buffer.len() - len {
                break;
            }
            has_compressed |= batch.compression() != Compression::None;
            has_transactional |= batch.attributes.is_transactional();
            len += batch.len;
            self.next_offset = batch.next_offset();
        }
        let run =
            BatchRun { position: self.position, batches: self.buffer.slice(..len), has_compressed, has_transactional };
        self.buffer.advance(len);
        self.position = self.position.advance(len);
        Ok((len > 0).then_some(run))
    }

    /// Returns how many bytes to read for the next run, or `None` at the end of the segment.
    pub(super) fn next_read_len(&self) -> Result<Option<usize>, LogError> {
        let left = self.span.len.since(self.position);
        let needed = BatchHeader::parse(&self.buffer).map_or(HEADER_LEN, |batch| batch.len);
        if left == 0 && self.next_offset == self.span.next {
            return Ok(None);
        } else if left == 0 {
            return Err(self.corruption(self.position, "segment ends below the base offset of the next one"));
        } else if needed > left.min(BATCH_BYTES_MAX) {
            return Err(self.corruption(self.position, "batch extends past the end of the segment"));
        }
        // The incomplete batch at the end of a read is read again, so large batches are read one at a time.
        let len = if needed > EXTENT_BYTES_MAX / 4 { needed + HEADER_LEN } else { EXTENT_BYTES_MAX };
        Ok(Some(len.min(left)))
    }

    pub(super) async fn read(&mut self, len: usize) -> Result<(), LogError> {
        self.buffer = Bytes::new();
        self.buffer = self.store.read_bytes(&self.file, self.span.base, self.position, len).await?;
        Ok(())
    }

    pub(super) fn corruption(&self, at: Position, reason: &str) -> LogError {
        self.store.corruption_error(self.span.base, at, reason)
    }
}

/// Writes a new segment file with direct I/O.
pub(crate) struct SegmentWriter {
    file: File,
    arena: Arena,
    chunk: Option<ChunkWriter>,
    /// The file position of the chunk.
    position: Position,
}

impl SegmentWriter {
    /// Opens the file. Any content that an abandoned pass has left in it is replaced.
    pub(super) async fn create(path: &Path) -> io::Result<Self> {
        Self::create_at(path, Position::ZERO).await
    }

    /// Opens the file, and keeps its content below `position`, which must be at a block boundary.
    pub(crate) async fn create_at(path: &Path, position: Position) -> io::Result<Self> {
        let file = File::open(path, OpenOptions { create: true, direct: true, write: true }).await?;
        Ok(Self { file, arena: Arena::new(2 * SCAN_BYTES), chunk: None, position })
    }

    pub(crate) async fn write(&mut self, mut bytes: &[u8]) -> io::Result<()> {
        while !bytes.is_empty() {
            let chunk = match &mut self.chunk {
                Some(chunk) => chunk,
                empty => empty.insert(self.arena.chunk(SCAN_BYTES).map_err(io::Error::other)?),
            };
            let (now, later) = bytes.split_at(bytes.len().min(chunk.remaining()));
            chunk.append(now).expect("the bytes fit in the chunk");
            bytes = later;
            if chunk.remaining() == 0 {
                self.write_chunk().await?;
            }
        }
        Ok(())
    }

    /// Writes the remaining bytes, removes the padding of the last block and makes the content durable.
    pub(crate) async fn finish(mut self) -> io::Result<()> {
        self.write_chunk().await?;
        self.file.truncate(self.position.in_file()).await?;
        self.file.sync().await
    }

    async fn write_chunk(&mut self) -> io::Result<()> {
        const _: () = assert!(SCAN_BYTES.is_multiple_of(BLOCK));
        let Some(chunk) = self.chunk.take() else { return Ok(()) };
        self.file.write_range(chunk.blocks(0..chunk.filled()), self.position.in_file()).await?;
        self.position = self.position.advance(chunk.filled());
        Ok(())
    }
}
