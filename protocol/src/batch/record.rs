//! Decodes individual records, borrowing from the bytes of their batch.
//!
//! Record headers are an ordered list in which a key may repeat. Producers rely on both properties.

use super::cursor::{Cursor, MalformedRecord};

/// A decoded record that borrows its key, value and headers.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct Record<'a> {
    /// The offset of the record relative to the base offset of the batch.
    pub offset_delta: i32,
    /// The timestamp in milliseconds relative to the base timestamp of the batch.
    pub timestamp_delta: i64,
    /// The key. A null key (`None`) is distinct from an empty key.
    pub key: Option<&'a [u8]>,
    /// The value, or `None` for a tombstone.
    pub value: Option<&'a [u8]>,
    /// The headers, in their original order.
    pub headers: Headers<'a>,
}

/// A key-value header attached to a record.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct Header<'a> {
    /// The key. It is UTF-8 by convention, but this is not enforced.
    pub key: &'a [u8],
    /// The value, or `None` for a null value.
    pub value: Option<&'a [u8]>,
}

/// The validated headers of a record, which can be iterated in order without allocating.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Default)]
pub struct Headers<'a> {
    count: usize,
    bytes: &'a [u8],
}

impl<'a> Record<'a> {
    /// Decodes the record at the cursor and advances the cursor past it.
    pub(super) fn read(cursor: &mut Cursor<'a>) -> Result<Self, MalformedRecord> {
        let len = usize::try_from(cursor.varint()?).map_err(|_| cursor.error("negative record length"))?;
        let mut body = Cursor::new(cursor.take(len)?);
        body.byte()?;
        let timestamp_delta = body.varlong()?;
        let offset_delta = body.varint()?;
        let key = body.varint_bytes()?;
        let value = body.varint_bytes()?;
        let headers = Headers::read(&mut body)?;
        body.finish()?;
        Ok(Self { offset_delta, timestamp_delta, key, value, headers })
    }
}

impl<'a> Headers<'a> {
    pub fn len(&self) -> usize {
        self.count
    }

    pub fn is_empty(&self) -> bool {
        self.count == 0
    }

    fn read(cursor: &mut Cursor<'a>) -> Result<Self, MalformedRecord> {
        let count = usize::try_from(cursor.varint()?).map_err(|_| cursor.error("negative header count"))?;
        if count > cursor.remaining() / 2 {
            return Err(cursor.error("header count exceeds the record size"));
        }
        let mut ahead = cursor.clone();
        for _ in 0..count {
            Header::read(&mut ahead)?;
        }
        let bytes = cursor.take(ahead.position() - cursor.position())?;
        Ok(Self { count, bytes })
    }
}

impl<'a> IntoIterator for Headers<'a> {
    type Item = Header<'a>;
    type IntoIter = HeadersIter<'a>;

    fn into_iter(self) -> HeadersIter<'a> {
        HeadersIter { cursor: Cursor::new(self.bytes), remaining: self.count }
    }
}

pub struct HeadersIter<'a> {
    cursor: Cursor<'a>,
    remaining: usize,
}

impl<'a> Iterator for HeadersIter<'a> {
    type Item = Header<'a>;

    fn next(&mut self) -> Option<Header<'a>> {
        self.remaining = self.remaining.checked_sub(1)?;
        Some(Header::read(&mut self.cursor).expect("headers were validated when the record was decoded"))
    }

    fn size_hint(&self) -> (usize, Option<usize>) {
        (self.remaining, Some(self.remaining))
    }
}

impl<'a> Header<'a> {
    fn read(cursor: &mut Cursor<'a>) -> Result<Self, MalformedRecord> {
        let key = cursor.varint_bytes()?.ok_or_else(|| cursor.error("null header key"))?;
        Ok(Self { key, value: cursor.varint_bytes()? })
    }
}

pub(super) fn put_varint(out: &mut Vec<u8>, value: i32) {
    put_varlong(out, i64::from(value));
}

pub(super) fn put_varlong(out: &mut Vec<u8>, value: i64) {
    write_varlong(value, |byte| out.push(byte));
}

/// Passes the one to ten bytes of a zigzag varlong to `push`.
#[inline]
pub fn write_varlong(value: i64, mut push: impl FnMut(u8)) {
    let mut rest = ((value << 1) ^ (value >> 63)).cast_unsigned();
    while rest >= 0x80 {
        push(rest.to_le_bytes()[0] | 0x80);
        rest >>= 7;
    }
    push(rest.to_le_bytes()[0]);
}

pub(super) fn put_varint_bytes(out: &mut Vec<u8>, bytes: Option<&[u8]>) {
    match bytes {
        None => put_varint(out, -1),
        Some(bytes) => {
            put_varint(out, i32::try_from(bytes.len()).expect("field must be smaller than 2 GiB"));
            out.extend_from_slice(bytes);
        }
    }
}
