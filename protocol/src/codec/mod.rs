//! Kafka's wire encoding of integers, strings, byte strings, arrays and tagged fields.
//!
//! [`Reader`] and [`Decode`] turn a frame into a message, and [`Writer`] and [`Encode`] do the reverse. The message
//! version selects one of two encodings ([`Form`]). The reader and the writer track the current encoding, so the same
//! calls work for both.
//!
//! Lengths and counts are untrusted. A value that exceeds the rest of the frame is rejected before any memory is
//! allocated for it.

mod error;
mod reader;
#[cfg(test)]
mod tests;
mod writer;

use bytes::Bytes;

pub use error::WireError;
pub use reader::{Reader, Tagged};
pub use writer::{Tags, Writer};

use crate::ids::Uuid;

/// The maximum length of a protocol string in bytes.
pub const STRING_BYTES_MAX: usize = 32_767;

/// The maximum number of array elements that are preallocated. A longer array grows as its elements are decoded.
pub const LIST_RESERVE_MAX: usize = 1024;

/// The highest default for the number of elements in a client's request. An element of one byte can take hundreds of
/// bytes once it has been decoded and has a response entry, so the size of the frame does not bound the memory.
///
/// The elements of a message are its array entries at any depth, its tagged fields, and every [`BYTES_PER_ELEMENT`] of
/// a string that is copied. Their number measures the memory and the time that the message takes.
pub const REQUEST_ELEMENTS_MAX: usize = 1_000_000;

/// The length of a string that counts as one element.
pub const BYTES_PER_ELEMENT: usize = 128;

/// The encoding of a message version.
#[derive(Clone, Copy, PartialEq, Eq, Default, Debug)]
pub enum Form {
    /// The encoding of non-flexible versions: lengths are `i16` or `i32`, and there are no tagged fields.
    #[default]
    Plain,
    /// The encoding of flexible versions (KIP-482): lengths are unsigned varints of length + 1, and every struct ends
    /// with tagged fields.
    Compact,
}

impl Form {
    /// Returns the encoding of `version` for a message whose first flexible version is `flexible_from`.
    pub const fn of(version: i16, flexible_from: i16) -> Self {
        if version >= flexible_from { Self::Compact } else { Self::Plain }
    }
}

pub trait Decode: Sized {
    /// The minimum encoded size over all versions. It is used to check array counts against the remaining bytes.
    const SIZE_MIN: usize = 1;

    /// Decodes the value using the layout of message version `version`.
    ///
    /// # Errors
    /// A [`WireError`] if the input is not a valid encoding. The position of the reader is then unspecified.
    fn decode(r: &mut Reader<'_>, version: i16) -> Result<Self, WireError>;
}

pub trait Encode {
    /// Encodes the value using the layout of message version `version`. Fields that do not exist in that version are
    /// omitted.
    ///
    /// # Errors
    /// A [`WireError`] if a string or array is too long, or a field is null but not nullable in `version`.
    fn encode(&self, w: &mut Writer, version: i16) -> Result<(), WireError>;
}

/// Decodes a value that must occupy all of `bytes`.
///
/// # Errors
/// [`WireError::Trailing`] if bytes remain after the value, or any error from [`Decode::decode`].
pub fn decode_exact<T: Decode>(bytes: &Bytes, version: i16) -> Result<T, WireError> {
    let mut r = Reader::new(bytes);
    let value = T::decode(&mut r, version)?;
    r.end()?;
    Ok(value)
}

/// Decodes the body of a client request and returns it with the number of trailing bytes.
///
/// Kafka ignores trailing bytes, and some clients send them (librdkafka does in a Metadata request for all topics). Use
/// [`decode_exact`] for messages between Sakia nodes.
///
/// # Errors
/// [`WireError::TooManyElements`] above [`REQUEST_ELEMENTS_MAX`], or any other error from [`Decode::decode`].
pub fn decode_leading<T: Decode>(bytes: &Bytes, version: i16) -> Result<(T, usize), WireError> {
    let mut r = Reader::new(bytes);
    r.limit_elements(REQUEST_ELEMENTS_MAX);
    let value = T::decode(&mut r, version)?;
    Ok((value, r.remaining()))
}

/// Encodes a value into a new buffer, without a length prefix.
///
/// # Errors
/// Returns the error of [`Encode::encode`] if a field is too long, or is null but not nullable in `version`.
pub fn encode_to_bytes<T: Encode>(value: &T, version: i16) -> Result<Bytes, WireError> {
    let mut w = Writer::new();
    value.encode(&mut w, version)?;
    Ok(w.into_bytes())
}

/// Implements `Decode` and `Encode` for fixed-size types so that they can be array elements.
macro_rules! fixed_elements {
    ($($type:ty => $method:ident),*) => {$(
        impl Decode for $type {
            const SIZE_MIN: usize = size_of::<$type>();

            fn decode(r: &mut Reader<'_>, _version: i16) -> Result<Self, WireError> {
                r.$method()
            }
        }

        impl Encode for $type {
            fn encode(&self, w: &mut Writer, _version: i16) -> Result<(), WireError> {
                w.$method(*self);
                Ok(())
            }
        }
    )*};
}

fixed_elements!(i8 => i8, i16 => i16, i32 => i32, i64 => i64, f64 => f64, Uuid => uuid);

/// Like `fixed_elements`, for the types that have a length prefix.
macro_rules! prefixed_elements {
    ($($type:ty => $method:ident),*) => {$(
        impl Decode for $type {
            fn decode(r: &mut Reader<'_>, _version: i16) -> Result<Self, WireError> {
                r.$method()
            }
        }

        impl Encode for $type {
            fn encode(&self, w: &mut Writer, _version: i16) -> Result<(), WireError> {
                w.$method(self)
            }
        }
    )*};
}

prefixed_elements!(String => string, Bytes => bytes);
