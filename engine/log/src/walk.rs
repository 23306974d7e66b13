//! Iterates over batches by header, splitting each into the header and body that an append takes.
//!
//! Checksums are not verified, so the input must come from this log or have been verified already.

use std::ops::Range;

use sakia_protocol::batch::{BatchHeader, HEADER_LEN, HeaderError};
use sakia_protocol::ids::Offset;

pub(crate) struct BatchIter<'a> {
    bytes: &'a [u8],
    position: usize,
}

pub(crate) struct BatchParts<'a> {
    pub(crate) header: BatchHeader,
    /// The position of the batch in the buffer.
    pub(crate) position: usize,
    pub(crate) head: &'a [u8; HEADER_LEN],
    pub(crate) body: &'a [u8],
}

/// Iterates over `bytes` until the end or the first incomplete batch.
pub(crate) fn walk(bytes: &[u8]) -> BatchIter<'_> {
    BatchIter { bytes, position: 0 }
}

impl BatchIter<'_> {
    pub(crate) fn position(&self) -> usize {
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

/// The reason why the bytes at a position in a segment are not the expected batch header.
#[derive(Clone, PartialEq, Eq, Debug, thiserror::Error)]
pub(crate) enum InvalidHeader {
    #[error(transparent)]
    Malformed(#[from] HeaderError),
    #[error("batch has unexpected base offset {0}")]
    UnexpectedBaseOffset(Offset),
}

/// Parses the first batch header in `bytes` and checks that the batch is within `offsets`. The checksum does not cover
/// the base offset, and a corrupt base offset would hide all later batches.
pub(crate) fn parse_header_in_range(bytes: &[u8], offsets: &Range<Offset>) -> Result<BatchHeader, InvalidHeader> {
    let batch = BatchHeader::parse(bytes)?;
    if batch.base_offset < offsets.start || batch.next_offset() > offsets.end {
        return Err(InvalidHeader::UnexpectedBaseOffset(batch.base_offset));
    }
    Ok(batch)
}
