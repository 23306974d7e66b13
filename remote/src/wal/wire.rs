//! Encoding primitives for Sakia's tagged fields in Fetch requests and responses.
//!
//! The input comes from the network, so every count is checked against the remaining bytes before memory is allocated.

use bytes::{BufMut, BytesMut};

/// The reason why the remote WAL tagged field of a Fetch request or response cannot be decoded.
#[derive(Debug, Clone, Copy, PartialEq, Eq, thiserror::Error)]
pub enum WalTagError {
    /// The version is unsupported, probably because the peer runs a newer release.
    #[error("unsupported version {version} of the remote WAL fetch tag")]
    Version {
        /// The version that the peer sent.
        version: u8,
    },
    /// The input ends in the middle of a field.
    #[error("remote WAL fetch tag is truncated in {field}")]
    Truncated {
        /// The name of the incomplete field.
        field: &'static str,
    },
    /// A field has a value that a correct peer never sends.
    #[error("remote WAL fetch tag has an invalid {field}")]
    Invalid {
        /// The name of the invalid field.
        field: &'static str,
    },
    /// The input continues after the last field.
    #[error("remote WAL fetch tag has {count} trailing bytes")]
    Trailing {
        /// The number of trailing bytes.
        count: usize,
    },
}

pub(crate) struct Cursor<'a> {
    rest: &'a [u8],
}

impl<'a> Cursor<'a> {
    pub(crate) fn new(bytes: &'a [u8]) -> Self {
        Self { rest: bytes }
    }

    fn take<const N: usize>(&mut self, field: &'static str) -> Result<[u8; N], WalTagError> {
        let (head, rest) = self.rest.split_first_chunk::<N>().ok_or(WalTagError::Truncated { field })?;
        self.rest = rest;
        Ok(*head)
    }

    pub(crate) fn u8(&mut self, field: &'static str) -> Result<u8, WalTagError> {
        Ok(u8::from_be_bytes(self.take(field)?))
    }

    pub(crate) fn u32(&mut self, field: &'static str) -> Result<u32, WalTagError> {
        Ok(u32::from_be_bytes(self.take(field)?))
    }

    pub(crate) fn u64(&mut self, field: &'static str) -> Result<u64, WalTagError> {
        Ok(u64::from_be_bytes(self.take(field)?))
    }

    pub(crate) fn i32(&mut self, field: &'static str) -> Result<i32, WalTagError> {
        Ok(i32::from_be_bytes(self.take(field)?))
    }

    pub(crate) fn i64(&mut self, field: &'static str) -> Result<i64, WalTagError> {
        Ok(i64::from_be_bytes(self.take(field)?))
    }

    pub(crate) fn uvarint(&mut self, field: &'static str) -> Result<u64, WalTagError> {
        let mut value = 0u64;
        for shift in (0..u64::BITS).step_by(7) {
            let byte = self.u8(field)?;
            let bits = u64::from(byte & 0x7f);
            if bits << shift >> shift != bits {
                break;
            }
            value |= bits << shift;
            if byte & 0x80 == 0 {
                return Ok(value);
            }
        }
        Err(WalTagError::Invalid { field })
    }

    /// Reads an element count of at most `bound`, and checks that `element_bytes` remain for each element.
    pub(crate) fn count(
        &mut self,
        field: &'static str,
        element_bytes: usize,
        bound: usize,
    ) -> Result<usize, WalTagError> {
        let count = usize::try_from(self.uvarint(field)?).map_err(|_| WalTagError::Invalid { field })?;
        if count > bound {
            return Err(WalTagError::Invalid { field });
        }
        self.ensure_remaining(field, count, element_bytes)?;
        Ok(count)
    }

    /// Fails unless enough input remains for `count` elements of at least `element_bytes` each.
    pub(crate) fn ensure_remaining(
        &self,
        field: &'static str,
        count: usize,
        element_bytes: usize,
    ) -> Result<(), WalTagError> {
        if count.saturating_mul(element_bytes) > self.rest.len() {
            Err(WalTagError::Truncated { field })
        } else {
            Ok(())
        }
    }

    pub(crate) fn finish(self) -> Result<(), WalTagError> {
        if self.rest.is_empty() { Ok(()) } else { Err(WalTagError::Trailing { count: self.rest.len() }) }
    }
}

pub(crate) fn put_count(out: &mut BytesMut, count: usize) {
    put_uvarint(out, u64::try_from(count).expect("a count fits in u64"));
}

pub(crate) fn put_uvarint(out: &mut BytesMut, value: u64) {
    let mut rest = value;
    while rest >= 0x80 {
        out.put_u8(u8::try_from(rest & 0x7f).expect("seven bits") | 0x80);
        rest >>= 7;
    }
    out.put_u8(u8::try_from(rest).expect("seven bits"));
}
