//! A bounds-checked cursor over encoded records.
//!
//! The codec's `Reader` requires a `Bytes` frame, but records may be in a decompression buffer. This cursor reads from
//! any byte slice and supports only the field types that occur in records.

use thiserror::Error;

/// Describes where and why encoded records failed to parse.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Error)]
#[error("{reason} at byte {position}")]
pub struct MalformedRecord {
    /// The byte position, relative to the record if the error is inside one and to the first record otherwise.
    pub position: usize,
    pub reason: &'static str,
}

/// A forward-only read position in a byte slice.
#[derive(Clone)]
pub(super) struct Cursor<'a> {
    bytes: &'a [u8],
    position: usize,
}

impl<'a> Cursor<'a> {
    pub(super) fn new(bytes: &'a [u8]) -> Self {
        Self { bytes, position: 0 }
    }

    pub(super) fn position(&self) -> usize {
        self.position
    }

    pub(super) fn remaining(&self) -> usize {
        self.bytes.len() - self.position
    }

    pub(super) fn error(&self, reason: &'static str) -> MalformedRecord {
        MalformedRecord { position: self.position, reason }
    }

    pub(super) fn take(&mut self, len: usize) -> Result<&'a [u8], MalformedRecord> {
        if len > self.remaining() {
            return Err(self.error("length exceeds the remaining bytes"));
        }
        let start = self.position;
        self.position += len;
        Ok(&self.bytes[start..self.position])
    }

    #[inline]
    pub(super) fn byte(&mut self) -> Result<u8, MalformedRecord> {
        let Some(&byte) = self.bytes.get(self.position) else { return Err(self.error("unexpected end of input")) };
        self.position += 1;
        Ok(byte)
    }

    pub(super) fn varint(&mut self) -> Result<i32, MalformedRecord> {
        read_varint(|| self.byte())?.ok_or_else(|| self.error("varint longer than 32 bits"))
    }

    pub(super) fn varlong(&mut self) -> Result<i64, MalformedRecord> {
        read_varlong(|| self.byte())?.ok_or_else(|| self.error("varint longer than 64 bits"))
    }

    /// Reads a byte string with a varint length prefix. A length of -1 means null.
    pub(super) fn varint_bytes(&mut self) -> Result<Option<&'a [u8]>, MalformedRecord> {
        match self.varint()? {
            -1 => Ok(None),
            len => {
                let len = usize::try_from(len).map_err(|_| self.error("negative length"))?;
                self.take(len).map(Some)
            }
        }
    }

    pub(super) fn finish(&self) -> Result<(), MalformedRecord> {
        if self.remaining() == 0 { Ok(()) } else { Err(self.error("unexpected trailing bytes")) }
    }
}

/// Reads a zigzag varint of one to five bytes. Returns `None` if the value exceeds 32 bits.
#[inline]
pub(super) fn read_varint<E>(mut byte: impl FnMut() -> Result<u8, E>) -> Result<Option<i32>, E> {
    let mut value = 0u32;
    for shift in (0..35).step_by(7) {
        let next = byte()?;
        // Only the low four bits of the fifth byte fit in a 32-bit value.
        if shift == 28 && next > 0x0f {
            break;
        }
        value |= u32::from(next & 0x7f) << shift;
        if next & 0x80 == 0 {
            return Ok(Some((value >> 1).cast_signed() ^ -(value & 1).cast_signed()));
        }
    }
    Ok(None)
}

/// Reads a zigzag varlong of one to ten bytes. Returns `None` if the value exceeds 64 bits.
///
/// # Errors
/// Returns the error of `byte`.
#[inline]
pub fn read_varlong<E>(mut byte: impl FnMut() -> Result<u8, E>) -> Result<Option<i64>, E> {
    let mut value = 0u64;
    for shift in (0..70).step_by(7) {
        let next = byte()?;
        if shift == 63 && next > 1 {
            break;
        }
        value |= u64::from(next & 0x7f) << shift;
        if next & 0x80 == 0 {
            return Ok(Some((value >> 1).cast_signed() ^ -(value & 1).cast_signed()));
        }
    }
    Ok(None)
}
