//! Encodes fields into a growable buffer.
//!
//! A write fails with [`WireError::StringTooLong`] if a string exceeds [`STRING_BYTES_MAX`], and with
//! [`WireError::TooLarge`] if an array or a byte string has more than 2^31 - 1 elements.

use bytes::{BufMut, Bytes, BytesMut};

use super::{BYTES_PER_ELEMENT, Encode, Form, STRING_BYTES_MAX, WireError};
use crate::ids::Uuid;

/// The initial capacity of the buffers for tagged fields. Most fields fit, so the buffers rarely have to grow.
const INITIAL_FIELD_BYTES: usize = 128;

/// An encoder that appends fields to a buffer.
#[derive(Default, Debug)]
pub struct Writer {
    buffer: BytesMut,
    form: Form,
    /// The number of elements that may still be encoded, if it is limited.
    elements_left: Option<usize>,
}

/// Defines the method that writes each of these big-endian numbers. It has the name of the type.
macro_rules! write_numbers {
    ($($type:ident = $put:ident),*) => {$(
        #[inline]
        pub fn $type(&mut self, value: $type) {
            self.buffer.$put(value);
        }
    )*};
}

impl Writer {
    /// Creates an empty writer that uses [`Form::Plain`].
    pub fn new() -> Self {
        Self::with_buffer(BytesMut::new())
    }

    /// Creates a writer that appends to `buffer` and uses [`Form::Plain`].
    pub fn with_buffer(buffer: BytesMut) -> Self {
        Self { buffer, form: Form::Plain, elements_left: None }
    }

    /// Limits the number of [elements](super::REQUEST_ELEMENTS_MAX) that are encoded from now on.
    pub fn limit_elements(&mut self, count: usize) {
        self.elements_left = Some(count);
    }

    fn count_elements(&mut self, count: usize) -> Result<(), WireError> {
        if let Some(left) = &mut self.elements_left {
            *left = left.checked_sub(count).ok_or(WireError::TooManyElements)?;
        }
        Ok(())
    }

    /// Sets the encoding for subsequent writes.
    pub fn set_form(&mut self, form: Form) {
        self.form = form;
    }

    pub fn form(&self) -> Form {
        self.form
    }

    pub fn len(&self) -> usize {
        self.buffer.len()
    }

    pub fn is_empty(&self) -> bool {
        self.buffer.is_empty()
    }

    /// Returns the underlying buffer, for example to fill in a length prefix.
    pub fn buffer_mut(&mut self) -> &mut BytesMut {
        &mut self.buffer
    }

    pub fn into_buffer(self) -> BytesMut {
        self.buffer
    }

    pub fn into_bytes(self) -> Bytes {
        self.buffer.freeze()
    }

    write_numbers!(u8 = put_u8, u16 = put_u16, u32 = put_u32, u64 = put_u64);
    write_numbers!(i8 = put_i8, i16 = put_i16, i32 = put_i32, i64 = put_i64, f64 = put_f64);

    /// Writes bytes without a length prefix.
    pub fn raw(&mut self, value: &[u8]) {
        self.buffer.put_slice(value);
    }

    /// Writes a boolean as one byte, 0 or 1.
    pub fn bool(&mut self, value: bool) {
        self.buffer.put_u8(u8::from(value));
    }

    pub fn uuid(&mut self, value: Uuid) {
        self.buffer.put_slice(value.as_bytes());
    }

    /// Writes an unsigned varint of one to five bytes.
    pub fn uvarint(&mut self, value: u32) {
        self.uvarlong(u64::from(value));
    }

    /// Writes a zigzag varint of one to five bytes.
    pub fn varint(&mut self, value: i32) {
        self.uvarint((value << 1).cast_unsigned() ^ (value >> 31).cast_unsigned());
    }

    /// Writes a zigzag varlong of one to ten bytes.
    pub fn varlong(&mut self, value: i64) {
        self.uvarlong((value << 1).cast_unsigned() ^ (value >> 63).cast_unsigned());
    }

    fn uvarlong(&mut self, mut value: u64) {
        while value >= 0x80 {
            self.buffer.put_u8(value.to_le_bytes()[0] | 0x80);
            value >>= 7;
        }
        self.buffer.put_u8(value.to_le_bytes()[0]);
    }

    /// Writes the element count of an array or the length of a byte string. `None` means null.
    ///
    /// # Errors
    /// [`WireError::TooLarge`] if `len` exceeds `i32::MAX`. Nothing is written then.
    pub fn length(&mut self, len: Option<usize>) -> Result<(), WireError> {
        let len = match len {
            None => None,
            Some(len) => Some(i32::try_from(len).map_err(|_| WireError::TooLarge(len))?),
        };
        match self.form {
            Form::Plain => self.i32(len.unwrap_or(-1)),
            Form::Compact => self.uvarint(len.map_or(0, |len| len.cast_unsigned() + 1)),
        }
        Ok(())
    }

    /// # Errors
    /// [`WireError::StringTooLong`] above [`STRING_BYTES_MAX`], or [`WireError::TooManyElements`] if the string exceeds
    /// the element limit.
    pub fn nullable_string(&mut self, value: Option<&str>) -> Result<(), WireError> {
        let len = value.map(str::len);
        if let Some(len) = len.filter(|&len| len > STRING_BYTES_MAX) {
            return Err(WireError::StringTooLong(len));
        }
        match self.form {
            Form::Compact => self.length(len)?,
            Form::Plain => {
                let len = len.map_or(-1, |len| i16::try_from(len).expect("string length was checked to fit in i16"));
                self.i16(len);
            }
        }
        self.count_elements(len.unwrap_or(0) / BYTES_PER_ELEMENT)?;
        self.raw(value.unwrap_or_default().as_bytes());
        Ok(())
    }

    /// Writes a string with its length prefix.
    ///
    /// # Errors
    /// Returns the same errors as [`Self::nullable_string`].
    pub fn string(&mut self, value: &str) -> Result<(), WireError> {
        self.nullable_string(Some(value))
    }

    /// Writes a nullable byte string. `records` fields use this encoding.
    ///
    /// # Errors
    /// [`WireError::TooLarge`] above `i32::MAX` bytes, or [`WireError::TooManyElements`] if the value exceeds the
    /// element limit.
    pub fn nullable_bytes(&mut self, value: Option<&[u8]>) -> Result<(), WireError> {
        self.length(value.map(<[u8]>::len))?;
        self.count_elements(value.map_or(0, <[u8]>::len) / BYTES_PER_ELEMENT)?;
        self.raw(value.unwrap_or_default());
        Ok(())
    }

    /// Writes a byte string with its length prefix.
    ///
    /// # Errors
    /// Returns the same errors as [`Self::nullable_bytes`].
    pub fn bytes(&mut self, value: &[u8]) -> Result<(), WireError> {
        self.nullable_bytes(Some(value))
    }

    /// # Errors
    /// [`WireError::TooLarge`] above `i32::MAX` elements, [`WireError::TooManyElements`] above the element limit, or
    /// any error from encoding an element. Part of the array may have been written.
    pub fn nullable_array<T: Encode>(&mut self, list: Option<&[T]>, version: i16) -> Result<(), WireError> {
        self.length(list.map(<[T]>::len))?;
        self.count_elements(list.map_or(0, <[T]>::len))?;
        for element in list.unwrap_or_default() {
            element.encode(self, version)?;
        }
        Ok(())
    }

    /// Writes an array with its element count.
    ///
    /// # Errors
    /// Returns the same errors as [`Self::nullable_array`].
    pub fn array<T: Encode>(&mut self, list: &[T], version: i16) -> Result<(), WireError> {
        self.nullable_array(Some(list), version)
    }

    /// Writes a nullable struct, preceded by a marker byte: 1 if present and -1 if null.
    ///
    /// # Errors
    /// Returns the error from encoding the struct. The marker and part of the struct may have been written.
    pub fn nullable_struct<T: Encode>(&mut self, value: Option<&T>, version: i16) -> Result<(), WireError> {
        self.i8(if value.is_some() { 1 } else { -1 });
        value.map_or(Ok(()), |value| value.encode(self, version))
    }

    /// Writes the tagged fields at the end of a struct. `fill` must add them in ascending tag order. Does nothing in
    /// [`Form::Plain`].
    ///
    /// # Errors
    /// Returns the error from `fill`. Nothing is written then.
    pub fn tagged(&mut self, fill: impl FnOnce(&mut Tags) -> Result<(), WireError>) -> Result<(), WireError> {
        if self.form == Form::Plain {
            return Ok(());
        }
        let mut tags = Tags { count: 0, last: None, fields: Self { form: self.form, ..Self::new() } };
        fill(&mut tags)?;
        self.uvarint(tags.count);
        self.raw(&tags.fields.buffer);
        Ok(())
    }

    /// Ends a struct that has no tagged fields. Does nothing in [`Form::Plain`].
    #[inline]
    pub fn no_tagged(&mut self) {
        if self.form == Form::Compact {
            self.uvarint(0);
        }
    }
}

/// Collects the tagged fields of one struct for [`Writer::tagged`].
#[derive(Debug)]
pub struct Tags {
    count: u32,
    last: Option<u32>,
    fields: Writer,
}

impl Tags {
    /// Adds the field `tag`, whose value is encoded by `write`.
    ///
    /// # Errors
    /// [`WireError::TagOrder`] if `tag` is not greater than the previous tag, [`WireError::TooLarge`] if the size of
    /// the value exceeds 32 bits, or any error from `write`.
    pub fn field(
        &mut self,
        tag: u32,
        write: impl FnOnce(&mut Writer) -> Result<(), WireError>,
    ) -> Result<(), WireError> {
        if self.last.is_some_and(|last| tag <= last) {
            return Err(WireError::TagOrder(tag));
        }
        let buffer = BytesMut::with_capacity(INITIAL_FIELD_BYTES);
        let mut field = Writer { buffer, form: self.fields.form, elements_left: None };
        write(&mut field)?;
        let size = u32::try_from(field.len()).map_err(|_| WireError::TooLarge(field.len()))?;
        if self.count == 0 {
            self.fields.buffer.reserve(INITIAL_FIELD_BYTES);
        }
        self.fields.uvarint(tag);
        self.fields.uvarint(size);
        self.fields.raw(&field.buffer);
        self.last = Some(tag);
        self.count += 1;
        Ok(())
    }
}
