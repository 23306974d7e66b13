//! Builds a frame that has records without copying them.
//!
//! All other fields are written to one buffer. The result is a list that interleaves slices of that buffer with the
//! original record buffers, ready for a vectored write to the socket. The length prefix is filled in last.

use bytes::{BufMut, Bytes};

use crate::codec::{WireError, Writer};
use crate::header::LENGTH_BYTES;

#[derive(Debug)]
pub(crate) struct SplicedFrame {
    /// Takes all fields except the records, and begins with the space for the length prefix.
    pub(crate) out: Writer,
    /// The length of the prefix of `out` that `chunks` already covers.
    chunked_len: usize,
    chunks: Vec<Chunk>,
    records_len: usize,
}

#[derive(Debug)]
enum Chunk {
    /// The bytes of `out` from the end of the previous such chunk up to this position.
    OutUpTo(usize),
    Records(Bytes),
}

impl SplicedFrame {
    pub(crate) fn new(out: Writer) -> Self {
        Self { out, chunked_len: 0, chunks: Vec::new(), records_len: 0 }
    }

    /// Allocates the list for `fields` more fields of records, each with one buffer.
    pub(crate) fn reserve_records(&mut self, fields: usize) {
        self.chunks.reserve(2 * fields + 1);
    }

    /// Writes a field that consists of the given buffers.
    pub(crate) fn records(
        &mut self,
        records: impl IntoIterator<Item = Bytes, IntoIter: Clone>,
    ) -> Result<(), WireError> {
        let records = records.into_iter();
        let len: usize = records.clone().map(|bytes| bytes.len()).sum();
        self.out.length(Some(len))?;
        if len > 0 {
            self.chunks.push(Chunk::OutUpTo(self.out.len()));
            self.chunked_len = self.out.len();
            self.chunks.extend(records.filter(|bytes| !bytes.is_empty()).map(Chunk::Records));
            self.records_len += len;
        }
        Ok(())
    }

    pub(crate) fn records_len(&self) -> usize {
        self.records_len
    }

    /// Returns the buffers to send, in order.
    pub(crate) fn finish(mut self) -> Result<Vec<Bytes>, WireError> {
        let len = self.out.len() - LENGTH_BYTES + self.records_len;
        let wire_len = i32::try_from(len).map_err(|_| WireError::TooLarge(len))?;
        let mut buffer = self.out.into_buffer();
        (&mut buffer[..LENGTH_BYTES]).put_i32(wire_len);
        if self.chunked_len < buffer.len() {
            self.chunks.push(Chunk::OutUpTo(buffer.len()));
        }
        let out = buffer.freeze();
        let mut start = 0;
        let chunks = self.chunks.into_iter().map(|chunk| match chunk {
            Chunk::Records(bytes) => bytes,
            Chunk::OutUpTo(end) => {
                let bytes = out.slice(start..end);
                start = end;
                bytes
            }
        });
        Ok(chunks.collect())
    }
}
