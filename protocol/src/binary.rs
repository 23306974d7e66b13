//! The codec for Sakia's own binary formats, and for Kafka's files. Kafka's messages use [`crate::codec`].
//!
//! Integers are big-endian. Strings, bytes and lists have a `u32` count prefix, an option has a one-byte tag (0 for
//! none, 1 for some), a set is a sorted list, and a map is a list of pairs in key order. A struct is its fields, and an
//! enum is a one-byte kind followed by the fields of its variant. Equal values have identical encodings. [`Format`]
//! adds a magic, a version and a checksum to a value that is stored on its own.
//!
//! Decoding never panics. It checks each count against the remaining bytes before it allocates, and requires valid
//! UTF-8, strictly ascending map keys, and IDs and offsets that are not negative.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;

use bytes::Bytes;
use usize_cast::FromUsize;

use crate::batch::crc::crc32c;
use crate::ids::{
    BrokerEpoch, BrokerId, ControllerEpoch, LeaderEpoch, MetadataIndex, Offset, PartitionEpoch, PartitionIndex,
    ProducerEpoch, ProducerId, TopicIdPartition, Uuid,
};

/// The reason why bytes cannot be decoded. An unknown kind or version usually means that a newer release wrote them.
#[derive(Clone, Copy, Debug, PartialEq, Eq, thiserror::Error)]
pub enum DecodeError {
    #[error("the data is truncated")]
    Truncated,
    #[error("{0} unexpected bytes after the last field")]
    Trailing(usize),
    /// The named field or type has a value that a correct writer never produces.
    #[error("invalid {0}")]
    Invalid(&'static str),
    /// The named enum has no variant of this kind.
    #[error("unknown kind {1} of {0}")]
    UnknownKind(&'static str, u8),
    /// This version of the named format is not supported.
    #[error("unsupported version {1} of the {0}")]
    UnknownVersion(&'static str, u16),
    /// The data in the named format is corrupt.
    #[error("the checksum of the {0} does not match")]
    Checksum(&'static str),
}

/// A value with a binary encoding of at least one byte.
pub trait Binary: Sized {
    /// Appends the encoding to `out`.
    fn put(&self, out: &mut Vec<u8>);

    /// Decodes a value and advances `input` past it.
    ///
    /// # Errors
    /// A [`DecodeError`] if the input is truncated or is not a valid encoding. The position of `input` is then
    /// unspecified.
    fn take(input: &mut Cursor<'_>) -> Result<Self, DecodeError>;
}

pub fn encode(value: &impl Binary) -> Vec<u8> {
    let mut out = Vec::new();
    value.put(&mut out);
    out
}

/// Decodes a value that must fill `bytes` exactly.
///
/// # Errors
/// [`DecodeError::Trailing`] if bytes remain after the value, or any error from [`Binary::take`].
pub fn decode<T: Binary>(bytes: &[u8]) -> Result<T, DecodeError> {
    Cursor::new(bytes).read_to_end(T::take)
}

/// The framing of a file or an object: `magic · version u16 · body · crc32c u32 over all preceding bytes`.
pub struct Format {
    /// What error messages call the format.
    pub name: &'static str,
    /// The first bytes, which identify the format.
    pub magic: &'static [u8],
    /// The version that is written, and the only one that is read.
    pub version: u16,
}

impl Format {
    /// Frames the body that `put_body` appends.
    pub fn encode(&self, put_body: impl FnOnce(&mut Vec<u8>)) -> Vec<u8> {
        let mut out = self.magic.to_vec();
        self.version.put(&mut out);
        put_body(&mut out);
        crc32c(&out).put(&mut out);
        out
    }

    /// Verifies the framing, and decodes the body with `take_body`, which must consume all of it.
    ///
    /// # Errors
    /// A [`DecodeError`] if `bytes` is truncated, has the wrong checksum, magic or version, or has bytes left after the
    /// body. An error from `take_body` is returned unchanged.
    pub fn decode<T>(
        &self,
        bytes: &[u8],
        take_body: impl FnOnce(&mut Cursor<'_>) -> Result<T, DecodeError>,
    ) -> Result<T, DecodeError> {
        let (checked, crc) = bytes.split_last_chunk().ok_or(DecodeError::Truncated)?;
        if crc32c(checked) != u32::from_be_bytes(*crc) {
            return Err(DecodeError::Checksum(self.name));
        }
        let mut input = Cursor::new(checked.strip_prefix(self.magic).ok_or(DecodeError::Invalid("magic"))?);
        let version = input.read()?;
        if version != self.version {
            return Err(DecodeError::UnknownVersion(self.name, version));
        }
        input.read_to_end(take_body)
    }
}

/// The bytes that remain to be decoded.
pub struct Cursor<'a> {
    rest: &'a [u8],
}

impl<'a> Cursor<'a> {
    pub const fn new(bytes: &'a [u8]) -> Self {
        Self { rest: bytes }
    }

    pub const fn is_empty(&self) -> bool {
        self.rest.is_empty()
    }

    /// # Errors
    /// Returns the error of [`Binary::take`] if the input is truncated or is not a valid encoding of `T`.
    pub fn read<T: Binary>(&mut self) -> Result<T, DecodeError> {
        T::take(self)
    }

    /// Decodes a value with `take`, and checks that no bytes remain.
    ///
    /// # Errors
    /// [`DecodeError::Trailing`] if bytes remain, or any error from `take`.
    pub fn read_to_end<T>(mut self, take: impl FnOnce(&mut Self) -> Result<T, DecodeError>) -> Result<T, DecodeError> {
        let value = take(&mut self)?;
        if self.is_empty() { Ok(value) } else { Err(DecodeError::Trailing(self.rest.len())) }
    }

    /// # Errors
    /// [`DecodeError::Truncated`] if fewer than `len` bytes remain. The cursor then does not advance.
    #[inline]
    pub fn bytes(&mut self, len: usize) -> Result<&'a [u8], DecodeError> {
        self.rest.split_off(..len).ok_or(DecodeError::Truncated)
    }

    pub fn rest(&mut self) -> &'a [u8] {
        std::mem::take(&mut self.rest)
    }

    /// Reads the `u32` count of the elements or bytes that follow.
    ///
    /// # Errors
    /// [`DecodeError::Truncated`] if the count is incomplete or exceeds the number of bytes that remain.
    pub fn count(&mut self) -> Result<usize, DecodeError> {
        let count: u32 = self.read()?;
        self.check_count(count.into())
    }

    /// Like [`Self::count`], for a count that is an unsigned varint.
    ///
    /// # Errors
    /// Returns the errors of [`Self::uvarint`], or [`DecodeError::Truncated`] if the count exceeds the number of bytes
    /// that remain.
    pub fn varint_count(&mut self) -> Result<usize, DecodeError> {
        let count = self.uvarint()?;
        self.check_count(count)
    }

    /// Reads the output of [`put_uvarint`].
    ///
    /// # Errors
    /// [`DecodeError::Truncated`] if the input ends within the varint, or [`DecodeError::Invalid`] if it exceeds 64
    /// bits.
    pub fn uvarint(&mut self) -> Result<u64, DecodeError> {
        let mut value = 0;
        for shift in (0..u64::BITS).step_by(7) {
            let byte: u8 = self.read()?;
            let bits = u64::from(byte & 0x7f);
            if bits << shift >> shift != bits {
                break;
            }
            value |= bits << shift;
            if byte & 0x80 == 0 {
                return Ok(value);
            }
        }
        Err(DecodeError::Invalid("varint"))
    }

    /// Every element occupies at least one byte, so a count cannot exceed the remaining length.
    fn check_count(&self, count: u64) -> Result<usize, DecodeError> {
        usize::try_from(count).ok().filter(|count| *count <= self.rest.len()).ok_or(DecodeError::Truncated)
    }
}

/// Appends the count that [`Cursor::count`] reads.
pub fn put_count(count: usize, out: &mut Vec<u8>) {
    u32::try_from(count).expect("every format limits its counts to less than 2^32").put(out);
}

/// Appends the count that [`Cursor::varint_count`] reads.
pub fn put_varint_count(count: usize, out: &mut Vec<u8>) {
    put_uvarint(u64::from_usize(count), out);
}

/// Appends Kafka's unsigned varint: seven bits per byte, lowest first, with the top bit set in all but the last byte.
pub fn put_uvarint(mut value: u64, out: &mut Vec<u8>) {
    while value >= 0x80 {
        out.push(value.to_le_bytes()[0] | 0x80);
        value >>= 7;
    }
    out.push(value.to_le_bytes()[0]);
}

/// Implements [`Binary`] for a struct by encoding its fields in the listed order.
#[macro_export]
macro_rules! binary_struct {
    ($name:ident { $($field:ident),* $(,)? }) => {
        impl $crate::binary::Binary for $name {
            fn put(&self, out: &mut Vec<u8>) {
                $( $crate::binary::Binary::put(&self.$field, out); )*
            }

            fn take(input: &mut $crate::binary::Cursor<'_>) -> Result<Self, $crate::binary::DecodeError> {
                Ok(Self { $( $field: input.read()? ),* })
            }
        }
    };
}
pub use binary_struct;

/// Implements [`Binary`] for an enum, given the kind of each variant: `Name { Unit = 0, Pair(first, second) = 1 }`.
#[macro_export]
macro_rules! binary_enum {
    ($name:ident { $( $variant:ident $(( $($field:ident),* ))? = $kind:literal ),* $(,)? }) => {
        impl $crate::binary::Binary for $name {
            fn put(&self, out: &mut Vec<u8>) {
                match self {
                    $( Self::$variant $(( $($field),* ))? => {
                        out.push($kind);
                        $($( $crate::binary::Binary::put($field, out); )*)?
                    } )*
                }
            }

            fn take(input: &mut $crate::binary::Cursor<'_>) -> Result<Self, $crate::binary::DecodeError> {
                match input.read::<u8>()? {
                    $( $kind => {
                        $($( let $field = input.read()?; )*)?
                        Ok(Self::$variant $(( $($field),* ))?)
                    } )*
                    kind => Err($crate::binary::DecodeError::UnknownKind(stringify!($name), kind)),
                }
            }
        }
    };
}
pub use binary_enum;

/// Like [`binary_enum`], for an enum whose variants each wrap the struct of the same name. It also implements `From`
/// for those structs.
#[macro_export]
macro_rules! binary_kinds {
    ($name:ident { $($variant:ident = $kind:literal),* $(,)? }) => {
        $crate::binary_enum!($name { $( $variant(body) = $kind ),* });

        $( impl From<$variant> for $name {
            fn from(body: $variant) -> Self {
                Self::$variant(body)
            }
        } )*
    };
}
pub use binary_kinds;

/// Implements [`Binary`] for types that are encoded as another type, given the conversions to it and from it. The
/// second conversion returns `None` for an invalid value.
#[macro_export]
macro_rules! binary_as {
    ($($name:ty),+ => $encoded:ty, $to:expr, $from:expr) => {$(
        impl $crate::binary::Binary for $name {
            #[inline]
            fn put(&self, out: &mut Vec<u8>) {
                let to: fn(Self) -> $encoded = $to;
                $crate::binary::Binary::put(&to(*self), out);
            }

            #[inline]
            fn take(input: &mut $crate::binary::Cursor<'_>) -> Result<Self, $crate::binary::DecodeError> {
                let from: fn($encoded) -> Option<Self> = $from;
                from(input.read()?).ok_or($crate::binary::DecodeError::Invalid(stringify!($name)))
            }
        }
    )+};
}
pub use binary_as;

impl<const N: usize> Binary for [u8; N] {
    fn put(&self, out: &mut Vec<u8>) {
        out.extend_from_slice(self);
    }

    fn take(input: &mut Cursor<'_>) -> Result<Self, DecodeError> {
        let (array, rest) = input.rest.split_first_chunk().ok_or(DecodeError::Truncated)?;
        input.rest = rest;
        Ok(*array)
    }
}

macro_rules! binary_integers {
    ($($integer:ty),*) => {$(
        binary_as!($integer => [u8; size_of::<$integer>()], Self::to_be_bytes, |bytes| Some(Self::from_be_bytes(bytes)));
    )*};
}
binary_integers!(u8, i8, u16, i16, u32, i32, u64, i64);
binary_as!(bool => u8, u8::from, |byte| (byte <= 1).then_some(byte == 1));
binary_as!(Uuid => [u8; 16], |id| *id.as_bytes(), |bytes| Some(Self::from_bytes(bytes)));
binary_as!(ProducerEpoch => i16, Self::get, Self::from_wire);
binary_as!(BrokerId, ControllerEpoch, LeaderEpoch, PartitionEpoch, PartitionIndex => i32, Self::get, Self::from_wire);
binary_as!(BrokerEpoch, MetadataIndex, Offset, ProducerId => i64, Self::get, Self::from_wire);
binary_struct!(TopicIdPartition { topic_id, partition });

impl Binary for Bytes {
    fn put(&self, out: &mut Vec<u8>) {
        put_count(self.len(), out);
        out.extend_from_slice(self);
    }

    fn take(input: &mut Cursor<'_>) -> Result<Self, DecodeError> {
        let len = input.count()?;
        input.bytes(len).map(Self::copy_from_slice)
    }
}

impl Binary for String {
    fn put(&self, out: &mut Vec<u8>) {
        put_count(self.len(), out);
        out.extend_from_slice(self.as_bytes());
    }

    fn take(input: &mut Cursor<'_>) -> Result<Self, DecodeError> {
        let len = input.count()?;
        str::from_utf8(input.bytes(len)?).map(str::to_owned).map_err(|_| DecodeError::Invalid("UTF-8"))
    }
}

impl<T: Binary> Binary for Option<T> {
    fn put(&self, out: &mut Vec<u8>) {
        self.is_some().put(out);
        if let Some(value) = self {
            value.put(out);
        }
    }

    fn take(input: &mut Cursor<'_>) -> Result<Self, DecodeError> {
        if input.read()? { input.read().map(Some) } else { Ok(None) }
    }
}

impl<A: Binary, B: Binary> Binary for (A, B) {
    fn put(&self, out: &mut Vec<u8>) {
        self.0.put(out);
        self.1.put(out);
    }

    fn take(input: &mut Cursor<'_>) -> Result<Self, DecodeError> {
        Ok((input.read()?, input.read()?))
    }
}

impl<T: Binary> Binary for Vec<T> {
    fn put(&self, out: &mut Vec<u8>) {
        put_count(self.len(), out);
        for value in self {
            value.put(out);
        }
    }

    fn take(input: &mut Cursor<'_>) -> Result<Self, DecodeError> {
        let count = input.count()?;
        // Decoded elements can be much larger than their encoding.
        let mut values = Self::with_capacity(count.min(1_024));
        for _ in 0..count {
            values.push(input.read()?);
        }
        Ok(values)
    }
}

impl<T: Binary + Ord> Binary for BTreeSet<T> {
    fn put(&self, out: &mut Vec<u8>) {
        put_count(self.len(), out);
        for value in self {
            value.put(out);
        }
    }

    fn take(input: &mut Cursor<'_>) -> Result<Self, DecodeError> {
        let values: Vec<T> = input.read()?;
        if !values.is_sorted_by(|first, second| first < second) {
            return Err(DecodeError::Invalid("set order"));
        }
        Ok(values.into_iter().collect())
    }
}

impl<K: Binary + Ord, V: Binary> Binary for BTreeMap<K, V> {
    fn put(&self, out: &mut Vec<u8>) {
        put_count(self.len(), out);
        for (key, value) in self {
            key.put(out);
            value.put(out);
        }
    }

    fn take(input: &mut Cursor<'_>) -> Result<Self, DecodeError> {
        let mut map = Self::new();
        for _ in 0..input.count()? {
            let (key, value): (K, V) = input.read()?;
            if map.last_key_value().is_some_and(|(last, _)| *last >= key) {
                return Err(DecodeError::Invalid("map order"));
            }
            map.insert(key, value);
        }
        Ok(map)
    }
}

macro_rules! binary_pointers {
    ($($pointer:ident),*) => {$(
        impl<T: Binary> Binary for $pointer<T> {
            fn put(&self, out: &mut Vec<u8>) {
                self.as_ref().put(out);
            }

            fn take(input: &mut Cursor<'_>) -> Result<Self, DecodeError> {
                input.read().map(Self::new)
            }
        }
    )*};
}
binary_pointers!(Arc, Box);

#[cfg(test)]
mod tests {
    use super::*;

    const FORMAT: Format = Format { name: "sample", magic: b"SK", version: 1 };

    #[derive(PartialEq, Debug)]
    enum Sample {
        Unit,
        Pair(Option<Offset>, String),
    }

    binary_enum!(Sample { Unit = 0, Pair(offset, text) = 7 });

    #[test]
    fn enum_is_its_kind_and_its_fields() {
        let pair = Sample::Pair(Some(Offset::new(2)), "a".to_owned());
        let bytes = [7, 1, 0, 0, 0, 0, 0, 0, 0, 2, 0, 0, 0, 1, b'a'];
        assert_eq!(encode(&pair), bytes);
        assert_eq!(decode(&bytes), Ok(pair));
        assert_eq!(decode(&[0]), Ok(Sample::Unit));
        assert_eq!(decode::<Sample>(&[1]), Err(DecodeError::UnknownKind("Sample", 1)));
    }

    #[test]
    fn oversized_count_is_rejected_before_allocation() {
        assert_eq!(decode::<Vec<u8>>(&[0xff, 0xff, 0xff, 0xff, 1]), Err(DecodeError::Truncated));
    }

    #[test]
    fn input_that_no_writer_produces_is_rejected() {
        assert_eq!(decode::<u16>(&[0, 1, 2]), Err(DecodeError::Trailing(1)));
        assert_eq!(decode::<bool>(&[2]), Err(DecodeError::Invalid("bool")));
        assert_eq!(decode::<BrokerId>(&[0xff; 4]), Err(DecodeError::Invalid("BrokerId")));
        assert_eq!(decode::<BTreeMap<u8, u8>>(&[0, 0, 0, 2, 2, 9, 1, 9]), Err(DecodeError::Invalid("map order")));
        assert_eq!(decode::<BTreeSet<u8>>(&[0, 0, 0, 2, 7, 7]), Err(DecodeError::Invalid("set order")));
    }

    #[test]
    fn varints_round_trip_and_overflow_is_rejected() {
        for value in [0, 0x7f, 0x80, 300, u64::MAX] {
            let mut bytes = Vec::new();
            put_uvarint(value, &mut bytes);
            assert_eq!(Cursor::new(&bytes).read_to_end(Cursor::uvarint), Ok(value));
        }
        assert_eq!(Cursor::new(&[0xff; 10]).uvarint(), Err(DecodeError::Invalid("varint")));
    }

    #[test]
    fn format_detects_corruption_and_other_versions() {
        let bytes = FORMAT.encode(|out| 9_u8.put(out));
        assert_eq!(bytes, [&b"SK\0\x01\x09"[..], &crc32c::crc32c(b"SK\0\x01\x09").to_be_bytes()].concat());
        assert_eq!(FORMAT.decode(&bytes, u8::take), Ok(9));
        for position in 0..bytes.len() {
            let mut corrupt = bytes.clone();
            corrupt[position] ^= 1;
            assert_eq!(FORMAT.decode(&corrupt, u8::take), Err(DecodeError::Checksum("sample")));
            assert!(FORMAT.decode(&bytes[..position], u8::take).is_err());
        }
        let newer = Format { version: 2, ..FORMAT }.encode(|out| 9_u8.put(out));
        assert_eq!(FORMAT.decode(&newer, u8::take), Err(DecodeError::UnknownVersion("sample", 2)));
    }
}
