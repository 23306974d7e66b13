//! Decodes fields from a frame.
//!
//! Byte fields are returned as reference-counted slices of the frame, and strings as `&str` or `String`. Only owned
//! strings and arrays allocate.
//!
//! Every read fails with [`WireError::Short`] if too few bytes remain, and the read of a field that is not nullable
//! fails with [`WireError::Null`] if it is null.

use std::borrow::Cow;
use std::str;

use bytes::Bytes;
use usize_cast::IntoUsize;

use super::{BYTES_PER_ELEMENT, Decode, Form, LIST_RESERVE_MAX, STRING_BYTES_MAX, WireError};
use crate::ids::Uuid;

/// A forward-only cursor over a frame.
#[derive(Clone, Debug)]
pub struct Reader<'a> {
    frame: &'a Bytes,
    position: usize,
    end: usize,
    form: Form,
    /// The number of elements that may still be decoded.
    elements_left: usize,
}

/// Reports whether the callback of [`Reader::tagged`] recognized a tagged field.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub enum Tagged {
    /// The callback decoded the field and must have consumed all of its bytes.
    Known,
    /// The callback does not recognize the tag, so the field is skipped.
    Unknown,
}

/// Defines the method that reads each of these big-endian numbers. It has the name of the type.
macro_rules! read_numbers {
    ($($type:ident),*) => {$(
        /// # Errors
        /// [`WireError::Short`] if fewer bytes remain than the number occupies.
        #[inline]
        pub fn $type(&mut self) -> Result<$type, WireError> {
            self.fixed().map($type::from_be_bytes)
        }
    )*};
}

impl<'a> Reader<'a> {
    /// Creates a reader at the start of `frame` that uses [`Form::Plain`].
    pub fn new(frame: &'a Bytes) -> Self {
        Self { frame, position: 0, end: frame.len(), form: Form::Plain, elements_left: usize::MAX }
    }

    /// Limits the number of [elements](super::REQUEST_ELEMENTS_MAX) that are decoded from now on.
    pub fn limit_elements(&mut self, count: usize) {
        self.elements_left = count;
    }

    pub fn elements_left(&self) -> usize {
        self.elements_left
    }

    fn count_elements(&mut self, count: usize) -> Result<(), WireError> {
        self.elements_left = self.elements_left.checked_sub(count).ok_or(WireError::TooManyElements)?;
        Ok(())
    }

    /// Sets the encoding for subsequent reads.
    pub fn set_form(&mut self, form: Form) {
        self.form = form;
    }

    pub fn form(&self) -> Form {
        self.form
    }

    pub fn remaining(&self) -> usize {
        self.end - self.position
    }

    /// Returns the byte position relative to the start of the frame.
    pub fn position(&self) -> usize {
        self.position
    }

    /// Checks that the reader is at the end of its input.
    ///
    /// # Errors
    /// [`WireError::Trailing`] unless all input has been consumed.
    pub fn end(&self) -> Result<(), WireError> {
        match self.remaining() {
            0 => Ok(()),
            rest => Err(WireError::Trailing(rest)),
        }
    }

    /// Reads the next `len` bytes as a borrowed slice.
    ///
    /// # Errors
    /// [`WireError::Short`] if fewer than `len` bytes remain.
    #[inline]
    pub fn take(&mut self, len: usize) -> Result<&'a [u8], WireError> {
        let start = self.advance(len)?;
        Ok(&self.frame[start..start + len])
    }

    /// Reads the next `len` bytes as a reference-counted slice, which keeps the whole frame alive.
    ///
    /// # Errors
    /// [`WireError::Short`] if fewer than `len` bytes remain.
    pub fn slice(&mut self, len: usize) -> Result<Bytes, WireError> {
        let start = self.advance(len)?;
        Ok(self.frame.slice(start..start + len))
    }

    fn advance(&mut self, len: usize) -> Result<usize, WireError> {
        if len > self.remaining() {
            return Err(WireError::Short);
        }
        let start = self.position;
        self.position += len;
        Ok(start)
    }

    fn fixed<const N: usize>(&mut self) -> Result<[u8; N], WireError> {
        let bytes = self.take(N)?;
        Ok(*bytes.first_chunk().expect("slice has exactly N bytes"))
    }

    read_numbers!(u8, i8, i16, u16, i32, u32, i64, u64, f64);

    /// Reads a one-byte boolean. As in Kafka, any non-zero value is `true`.
    ///
    /// # Errors
    /// [`WireError::Short`] if no byte remains.
    pub fn bool(&mut self) -> Result<bool, WireError> {
        self.u8().map(|byte| byte != 0)
    }

    /// # Errors
    /// [`WireError::Short`] if fewer than 16 bytes remain.
    pub fn uuid(&mut self) -> Result<Uuid, WireError> {
        self.fixed().map(Uuid::from_bytes)
    }

    /// Reads an unsigned varint of one to five bytes, with seven bits per byte and the lowest bits first.
    ///
    /// # Errors
    /// [`WireError::Short`] if it is truncated, or [`WireError::VarintTooLong`] if it exceeds five bytes or 32 bits.
    pub fn uvarint(&mut self) -> Result<u32, WireError> {
        let value = self.uvarlong_within(5)?;
        u32::try_from(value).map_err(|_| WireError::VarintTooLong)
    }

    /// Reads a zigzag varint of one to five bytes.
    ///
    /// # Errors
    /// Returns the same errors as [`Self::uvarint`].
    pub fn varint(&mut self) -> Result<i32, WireError> {
        let value = self.uvarint()?;
        Ok((value >> 1).cast_signed() ^ -(value & 1).cast_signed())
    }

    /// Reads a zigzag varlong of one to ten bytes.
    ///
    /// # Errors
    /// [`WireError::Short`] if it is truncated, or [`WireError::VarintTooLong`] if it exceeds ten bytes or 64 bits.
    pub fn varlong(&mut self) -> Result<i64, WireError> {
        let value = self.uvarlong_within(10)?;
        Ok((value >> 1).cast_signed() ^ -(value & 1).cast_signed())
    }

    fn uvarlong_within(&mut self, bytes_max: u32) -> Result<u64, WireError> {
        let mut value = 0u64;
        for index in 0..bytes_max {
            let byte = self.u8()?;
            let shift = 7 * index;
            if shift == 63 && byte > 1 {
                return Err(WireError::VarintTooLong);
            }
            value |= u64::from(byte & 0x7f) << shift;
            if byte & 0x80 == 0 {
                return Ok(value);
            }
        }
        Err(WireError::VarintTooLong)
    }

    /// Reads a length or count in the current encoding. `None` means null.
    fn length(&mut self) -> Result<Option<u32>, WireError> {
        match self.form {
            Form::Compact => Ok(self.uvarint()?.checked_sub(1)),
            Form::Plain => match self.i32()? {
                -1 => Ok(None),
                value => u32::try_from(value).map(Some).map_err(|_| WireError::NegativeLength(value)),
            },
        }
    }

    fn string_length(&mut self) -> Result<Option<usize>, WireError> {
        let len = match self.form {
            Form::Compact => self.length()?.map(u32::into_usize),
            Form::Plain => match self.i16()? {
                -1 => None,
                value => Some(usize::try_from(value).map_err(|_| WireError::NegativeLength(i32::from(value)))?),
            },
        };
        match len {
            Some(len) if len > STRING_BYTES_MAX => Err(WireError::StringTooLong(len)),
            len => Ok(len),
        }
    }

    /// Reads a nullable string that borrows from the frame.
    ///
    /// # Errors
    /// A [`WireError`] if the string is truncated or not UTF-8, or its length is invalid or above [`STRING_BYTES_MAX`].
    pub fn nullable_str(&mut self) -> Result<Option<&'a str>, WireError> {
        let Some(len) = self.string_length()? else { return Ok(None) };
        let bytes = self.take(len)?;
        str::from_utf8(bytes).map(Some).map_err(|_| WireError::NotUtf8)
    }

    /// Reads a nullable string and replaces invalid UTF-8 with U+FFFD. The result is truncated to [`STRING_BYTES_MAX`],
    /// so that it can be encoded again.
    ///
    /// # Errors
    /// A [`WireError`] if the input ends within the string, or its length is invalid or above [`STRING_BYTES_MAX`].
    pub fn nullable_lossy_str(&mut self) -> Result<Option<Cow<'a, str>>, WireError> {
        let Some(len) = self.string_length()? else { return Ok(None) };
        let mut text = String::from_utf8_lossy(self.take(len)?);
        if let Cow::Owned(text) = &mut text {
            text.truncate(text.floor_char_boundary(STRING_BYTES_MAX));
        }
        Ok(Some(text))
    }

    /// Reads a string that borrows from the frame.
    ///
    /// # Errors
    /// [`WireError::Null`] if the string is null, or any error from [`Self::nullable_str`].
    pub fn str(&mut self) -> Result<&'a str, WireError> {
        self.nullable_str()?.ok_or(WireError::Null)
    }

    /// Reads a nullable string and copies it out of the frame.
    ///
    /// # Errors
    /// [`WireError::TooManyElements`] if the copy exceeds the element limit, or any error from [`Self::nullable_str`].
    pub fn nullable_string(&mut self) -> Result<Option<String>, WireError> {
        let Some(text) = self.nullable_str()? else { return Ok(None) };
        self.count_elements(text.len() / BYTES_PER_ELEMENT)?;
        Ok(Some(text.to_owned()))
    }

    /// Reads a string and copies it out of the frame.
    ///
    /// # Errors
    /// [`WireError::Null`] if the string is null, or any error from [`Self::nullable_string`].
    pub fn string(&mut self) -> Result<String, WireError> {
        self.nullable_string()?.ok_or(WireError::Null)
    }

    /// Reads a nullable byte string without copying it. `records` fields use this encoding.
    ///
    /// # Errors
    /// [`WireError::Short`] if the input is truncated, or another [`WireError`] if the length is invalid.
    pub fn nullable_bytes(&mut self) -> Result<Option<Bytes>, WireError> {
        let Some(len) = self.length()? else { return Ok(None) };
        self.slice(len.into_usize()).map(Some)
    }

    /// Reads a byte string without copying it.
    ///
    /// # Errors
    /// [`WireError::Null`] if the byte string is null, or any error from [`Self::nullable_bytes`].
    pub fn bytes(&mut self) -> Result<Bytes, WireError> {
        self.nullable_bytes()?.ok_or(WireError::Null)
    }

    /// Reads the element count of a nullable array whose elements take at least `size_min` bytes each.
    ///
    /// # Errors
    /// [`WireError::CountAboveFrame`] if the rest of the frame cannot contain that many elements, or another
    /// [`WireError`] if the count is truncated or invalid.
    pub fn nullable_count(&mut self, size_min: usize) -> Result<Option<usize>, WireError> {
        match self.length()? {
            Some(count) if count.into_usize() > self.remaining() / size_min.max(1) => {
                Err(WireError::CountAboveFrame(count))
            }
            count => Ok(count.map(u32::into_usize)),
        }
    }

    /// Reads the element count of an array whose elements take at least `size_min` bytes each.
    ///
    /// # Errors
    /// [`WireError::Null`] if the array is null, or any error from [`Self::nullable_count`].
    pub fn count(&mut self, size_min: usize) -> Result<usize, WireError> {
        self.nullable_count(size_min)?.ok_or(WireError::Null)
    }

    /// # Errors
    /// [`WireError::TooManyElements`] if the array exceeds the element limit, or any error from
    /// [`Self::nullable_count`] or from decoding an element.
    pub fn nullable_array<T: Decode>(&mut self, version: i16) -> Result<Option<Vec<T>>, WireError> {
        let Some(count) = self.nullable_count(T::SIZE_MIN)? else { return Ok(None) };
        self.count_elements(count)?;
        let mut list = Vec::with_capacity(count.min(LIST_RESERVE_MAX));
        while list.len() < count {
            if list.len() == list.capacity() {
                list.reserve_exact(list.len().min(count - list.len()));
            }
            list.push(T::decode(self, version)?);
        }
        Ok(Some(list))
    }

    /// # Errors
    /// [`WireError::Null`] if the array is null, or any error from [`Self::nullable_array`].
    pub fn array<T: Decode>(&mut self, version: i16) -> Result<Vec<T>, WireError> {
        self.nullable_array(version)?.ok_or(WireError::Null)
    }

    /// Reads a nullable struct, which is preceded by a marker byte: 1 if present and -1 if null.
    ///
    /// # Errors
    /// [`WireError::Short`] if the marker is missing, [`WireError::Marker`] if it has another value, or any error from
    /// decoding the struct.
    pub fn nullable_struct<T: Decode>(&mut self, version: i16) -> Result<Option<T>, WireError> {
        match self.i8()? {
            -1 => Ok(None),
            1 => T::decode(self, version).map(Some),
            other => Err(WireError::Marker(other)),
        }
    }

    /// Reads the tagged fields at the end of a struct, calling `field` with each tag and a reader limited to its value.
    /// Does nothing in [`Form::Plain`].
    ///
    /// # Errors
    /// [`WireError::TagOrder`] if the tags are not ascending, [`WireError::TagSize`] if a known field has unread bytes,
    /// [`WireError::Short`] if the input is truncated, or any error from `field`.
    pub fn tagged(
        &mut self,
        mut field: impl FnMut(u32, &mut Self) -> Result<Tagged, WireError>,
    ) -> Result<(), WireError> {
        if self.form == Form::Plain {
            return Ok(());
        }
        let mut previous_tag = None;
        for _ in 0..self.uvarint()? {
            self.count_elements(1)?;
            let tag = self.uvarint()?;
            if previous_tag.is_some_and(|previous| tag <= previous) {
                return Err(WireError::TagOrder(tag));
            }
            previous_tag = Some(tag);
            let size = self.uvarint()?.into_usize();
            let start = self.advance(size)?;
            let mut inner = Self { position: start, end: start + size, ..*self };
            if field(tag, &mut inner)? == Tagged::Known && inner.remaining() > 0 {
                return Err(WireError::TagSize(tag));
            }
            self.elements_left = inner.elements_left;
        }
        Ok(())
    }

    /// Skips the tagged fields at the end of a struct that defines none.
    ///
    /// # Errors
    /// [`WireError::TagOrder`] if the tags are not ascending, or another [`WireError`] if the fields are truncated,
    /// malformed or exceed the element limit.
    pub fn skip_tagged(&mut self) -> Result<(), WireError> {
        self.tagged(|_, _| Ok(Tagged::Unknown))
    }
}
