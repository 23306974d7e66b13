//! Scans stored or replicated bytes for complete batches with valid headers, matching CRCs and ascending offsets.
//!
//! Followers scan the data that they receive from the leader or the object store. Log recovery scans the end of a
//! segment to find where the valid data ends and why. [`headers`] skips CRC verification and is meant for data that was
//! verified earlier.
//!
//! A scan makes one CRC pass and does not allocate. [`slice_crc`] combines the CRCs of consecutive batches into the
//! checksum that a WAL object needs.

use thiserror::Error;

use super::crc;
use super::header::{BatchHeader, CRC_START, HEADER_LEN, HeaderError};
use crate::ids::Offset;

#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct StoredBatch<'a> {
    pub header: BatchHeader,
    /// The byte position of the batch in the scanned input.
    pub position: usize,
    /// The encoded batch, including its header.
    pub bytes: &'a [u8],
}

/// The reason why a scan stopped.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Error)]
pub enum ScanEnd {
    /// The input ends exactly after the last batch.
    #[error("end of input")]
    Complete,
    /// The next batch is incomplete. The caller should read more data, or truncate here if there is none.
    #[error("truncated batch: {have} of {need} bytes available")]
    Torn {
        have: usize,
        /// The size of the batch, or the size of a header if the header itself is incomplete.
        need: usize,
    },
    /// The next batch position contains zeros, which indicates space that was never written.
    #[error("found zeros instead of a batch header")]
    Zeros,
    #[error("invalid batch header: {0}")]
    Header(HeaderError),
    #[error("CRC mismatch in batch at offset {base}: stored {stated:08x}, computed {computed:08x}")]
    Crc { base: Offset, stated: u32, computed: u32 },
    /// The offsets of the batch overlap or precede those of the previous batch.
    #[error("out-of-order batch: base offset {base} is below the expected offset {expected}")]
    Offsets { base: Offset, expected: Offset },
}

/// An iterator over the batches in a buffer that stops at the first incomplete or invalid batch.
#[derive(Debug, Clone)]
pub struct Scan<'a> {
    bytes: &'a [u8],
    position: usize,
    next_offset: Option<Offset>,
    verifies_crc: bool,
    end: Option<ScanEnd>,
}

/// Scans `bytes`, verifying the header, CRC and offsets of each batch.
pub fn scan(bytes: &[u8]) -> Scan<'_> {
    Scan { bytes, position: 0, next_offset: None, verifies_crc: true, end: None }
}

/// Scans `bytes` without verifying CRCs. Use this only for data that has already been verified.
pub fn headers(bytes: &[u8]) -> Scan<'_> {
    Scan { verifies_crc: false, ..scan(bytes) }
}

/// Scans replicated data, which must consist entirely of complete, valid batches.
///
/// If `bytes` contains anything else, the last item of the iterator is an error.
pub fn check_replicated(bytes: &[u8]) -> impl Iterator<Item = Result<StoredBatch<'_>, ScanEnd>> {
    let mut batches = scan(bytes);
    std::iter::from_fn(move || {
        if batches.end.is_some() {
            return None;
        }
        match batches.next() {
            Some(batch) => Some(Ok(batch)),
            None => batches.end.filter(|end| *end != ScanEnd::Complete).map(Err),
        }
    })
}

impl<'a> Scan<'a> {
    /// Returns the total size in bytes of the batches returned so far.
    pub fn position(&self) -> usize {
        self.position
    }

    /// Returns the offset after the last batch returned, or `None` before the first batch.
    pub fn next_offset(&self) -> Option<Offset> {
        self.next_offset
    }

    /// Returns the reason why the scan stopped, or `None` if it has not stopped yet.
    pub fn end(&self) -> Option<ScanEnd> {
        self.end
    }

    /// Consumes the remaining batches and returns the reason why the scan stopped.
    pub fn finish(&mut self) -> ScanEnd {
        while self.next().is_some() {}
        self.end.expect("the iterator sets the end before it returns None")
    }

    fn step(&mut self) -> Result<StoredBatch<'a>, ScanEnd> {
        let rest = &self.bytes[self.position..];
        if rest.is_empty() {
            return Err(ScanEnd::Complete);
        }
        let header = parse_header(rest)?;
        let bytes = rest.get(..header.len).ok_or(ScanEnd::Torn { have: rest.len(), need: header.len })?;
        if let Some(expected) = self.next_offset
            && header.base_offset < expected
        {
            return Err(ScanEnd::Offsets { base: header.base_offset, expected });
        }
        if self.verifies_crc {
            let computed = crc::crc32c(&bytes[CRC_START..]);
            if computed != header.crc {
                return Err(ScanEnd::Crc { base: header.base_offset, stated: header.crc, computed });
            }
        }
        let position = self.position;
        self.position += header.len;
        self.next_offset = Some(header.next_offset());
        Ok(StoredBatch { header, position, bytes })
    }
}

impl<'a> Iterator for Scan<'a> {
    type Item = StoredBatch<'a>;

    fn next(&mut self) -> Option<StoredBatch<'a>> {
        if self.end.is_some() {
            return None;
        }
        let step = self.step();
        self.end = step.err();
        step.ok()
    }
}

/// Parses the next header, distinguishing a truncated header and unwritten space from an invalid header.
fn parse_header(rest: &[u8]) -> Result<BatchHeader, ScanEnd> {
    // A valid batch never has length 0, so an all-zero header indicates unwritten space rather than corruption.
    if rest.iter().take(HEADER_LEN).all(|&byte| byte == 0) {
        return Err(ScanEnd::Zeros);
    }
    if rest.len() < HEADER_LEN {
        return Err(ScanEnd::Torn { have: rest.len(), need: HEADER_LEN });
    }
    BatchHeader::parse(rest).map_err(ScanEnd::Header)
}

/// Returns the CRC-32C of a sequence of batches whose own CRCs have already been verified.
///
/// Only the headers are read, so the time depends on the number of batches and not on their size.
///
/// # Errors
/// The [`ScanEnd`] for the first position at which `bytes` does not contain a complete batch.
pub fn slice_crc(bytes: &[u8]) -> Result<u32, ScanEnd> {
    let mut walk = headers(bytes);
    let sum = walk.by_ref().fold(0, extend_crc);
    match walk.finish() {
        ScanEnd::Complete => Ok(sum),
        end => Err(end),
    }
}

/// Returns the CRC of `A ‖ batch` from the CRC of A, the header bytes that the batch CRC does not cover, and the batch
/// CRC.
fn extend_crc(crc_a: u32, batch: StoredBatch<'_>) -> u32 {
    crc::combine(crc::append(crc_a, &batch.bytes[..CRC_START]), batch.header.crc, batch.header.len - CRC_START)
}
