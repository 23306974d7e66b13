//! Iterates over batches by header, splitting each into the header and body that an append takes.
//!
//! Checksums are not verified, so the input must come from this log or have been verified already.

use sakia_protocol::batch::{BatchHeader, HEADER_LEN};

/// An iterator over the complete batches at the start of a buffer.
pub(super) struct BatchIter<'a> {
    bytes: &'a [u8],
    position: usize,
}

/// A batch yielded by the iterator.
pub(super) struct BatchParts<'a> {
    pub(super) header: BatchHeader,
    /// The position of the batch in the buffer.
    pub(super) position: usize,
    pub(super) head: &'a [u8; HEADER_LEN],
    pub(super) body: &'a [u8],
}

/// Iterates over `bytes` until the end or the first incomplete batch.
pub(super) fn walk(bytes: &[u8]) -> BatchIter<'_> {
    BatchIter { bytes, position: 0 }
}

impl BatchIter<'_> {
    /// Returns the number of bytes consumed so far.
    pub(super) fn position(&self) -> usize {
        self.position
    }
}

impl<'a> Iterator for BatchIter<'a> {
    type Item = BatchParts<'a>;

    fn next(&mut self) -> Option<BatchParts<'a>> {
        let rest = &self.bytes[self.position..];
        let header = BatchHeader::parse(rest).ok()?;
        let (head, body) = rest.get(..header.len)?.split_first_chunk()?;
        let position = self.position;
        self.position += header.len;
        Some(BatchParts { header, position, head, body })
    }
}
