//! The binary encoding of commands, events and images.
//!
//! Integers are big-endian. Strings and lists have a `u32` count prefix, an option has a one-byte tag (0 for none, 1
//! for some), a set is a sorted list, and a map is a list of pairs in key order. Equal values have identical encodings.
//!
//! Decoding checks each count against the remaining bytes before it allocates, and requires valid UTF-8 and strictly
//! ascending map keys. This module performs no I/O.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;

use sakia_protocol::ids::{
    BrokerEpoch, BrokerId, ControllerEpoch, LeaderEpoch, MetadataIndex, Offset, PartitionEpoch, PartitionIndex,
    TopicIdPartition, Uuid,
};

/// The reason why bytes cannot be decoded.
#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
pub enum WireError {
    /// The kind or version is unknown, probably because a newer release wrote it.
    #[error("unknown {type_name} {kind} version {version}")]
    Unknown {
        /// The type being decoded, such as "command" or "event".
        type_name: &'static str,
        /// The encoded kind.
        kind: u16,
        /// The encoded version.
        version: u16,
    },
    /// The kind of a command or event is unknown, probably because a newer release wrote it.
    #[error("unknown kind {kind} of {type_name}")]
    UnknownKind {
        /// The type being decoded.
        type_name: &'static str,
        /// The encoded kind.
        kind: u8,
    },
    /// The checksum does not match.
    #[error("checksum of {type_name} is {found:#x}, expected {expected:#x}")]
    Checksum {
        /// The type being decoded, such as "command" or "image".
        type_name: &'static str,
        /// The checksum computed from the bytes.
        found: u32,
        /// The checksum stored with the bytes.
        expected: u32,
    },
    /// The input is truncated, has trailing bytes or contains an out-of-range value.
    #[error("malformed {field}")]
    Malformed {
        /// The field or type being decoded.
        field: &'static str,
    },
}

pub const fn malformed(field: &'static str) -> WireError {
    WireError::Malformed { field }
}

/// A cursor over the bytes that remain to be decoded.
pub struct Cursor<'a> {
    rest: &'a [u8],
}

impl<'a> Cursor<'a> {
    pub const fn new(bytes: &'a [u8]) -> Self {
        Self { rest: bytes }
    }

    pub fn bytes(&mut self, len: usize, field: &'static str) -> Result<&'a [u8], WireError> {
        let (head, rest) = self.rest.split_at_checked(len).ok_or(malformed(field))?;
        self.rest = rest;
        Ok(head)
    }

    pub fn count(&mut self) -> Result<usize, WireError> {
        let count = usize::try_from(u32::take(self)?).map_err(|_| malformed("count"))?;
        if count > self.rest.len() {
            return Err(malformed("count")); // Every element occupies at least one byte.
        }
        Ok(count)
    }

    pub const fn remaining(&self) -> &'a [u8] {
        self.rest
    }

    pub const fn is_empty(&self) -> bool {
        self.rest.is_empty()
    }
}

/// A value with a binary encoding of at least one byte.
pub trait Wire: Sized {
    fn put(&self, out: &mut Vec<u8>);
    fn take(input: &mut Cursor<'_>) -> Result<Self, WireError>;
}

/// Decodes a value that must fill `bytes` exactly.
pub fn take_exact<T: Wire>(bytes: &[u8]) -> Result<T, WireError> {
    let mut cursor = Cursor::new(bytes);
    let value = T::take(&mut cursor)?;
    if cursor.is_empty() { Ok(value) } else { Err(malformed("trailing bytes")) }
}

pub fn put_count(count: usize, out: &mut Vec<u8>) {
    u32::try_from(count).expect("count should be within the metadata limits").put(out);
}

macro_rules! wire_numbers {
    ($($number:ty),*) => {$(
        impl Wire for $number {
            fn put(&self, out: &mut Vec<u8>) {
                out.extend_from_slice(&self.to_be_bytes());
            }
            fn take(input: &mut Cursor<'_>) -> Result<Self, WireError> {
                let bytes = input.bytes(size_of::<$number>(), stringify!($number))?;
                Ok(Self::from_be_bytes(bytes.try_into().expect("the slice has the requested length")))
            }
        }
    )*};
}
wire_numbers!(u8, u16, u32, u64, i16, i32, i64);

macro_rules! wire_ids {
    ($($id:ident: $number:ty),*) => {$(
        impl Wire for $id {
            fn put(&self, out: &mut Vec<u8>) {
                self.get().put(out);
            }
            fn take(input: &mut Cursor<'_>) -> Result<Self, WireError> {
                Self::from_wire(<$number>::take(input)?).ok_or(malformed(stringify!($id)))
            }
        }
    )*};
}
wire_ids!(
    BrokerId: i32, BrokerEpoch: i64, ControllerEpoch: i32, LeaderEpoch: i32, PartitionEpoch: i32, PartitionIndex: i32,
    MetadataIndex: i64, Offset: i64
);

impl Wire for bool {
    fn put(&self, out: &mut Vec<u8>) {
        out.push(u8::from(*self));
    }
    fn take(input: &mut Cursor<'_>) -> Result<Self, WireError> {
        match u8::take(input)? {
            0 => Ok(false),
            1 => Ok(true),
            _ => Err(malformed("boolean")),
        }
    }
}

impl Wire for Uuid {
    fn put(&self, out: &mut Vec<u8>) {
        out.extend_from_slice(self.as_bytes());
    }
    fn take(input: &mut Cursor<'_>) -> Result<Self, WireError> {
        let bytes = input.bytes(16, "uuid")?;
        Ok(Self::from_bytes(bytes.try_into().expect("the slice has 16 bytes")))
    }
}

impl Wire for String {
    fn put(&self, out: &mut Vec<u8>) {
        put_count(self.len(), out);
        out.extend_from_slice(self.as_bytes());
    }
    fn take(input: &mut Cursor<'_>) -> Result<Self, WireError> {
        let len = input.count()?;
        let bytes = input.bytes(len, "text")?;
        std::str::from_utf8(bytes).map(str::to_owned).map_err(|_| malformed("text"))
    }
}

impl<T: Wire> Wire for Option<T> {
    fn put(&self, out: &mut Vec<u8>) {
        match self {
            None => out.push(0),
            Some(value) => {
                out.push(1);
                value.put(out);
            }
        }
    }
    fn take(input: &mut Cursor<'_>) -> Result<Self, WireError> {
        match u8::take(input)? {
            0 => Ok(None),
            1 => T::take(input).map(Some),
            _ => Err(malformed("option")),
        }
    }
}

impl<T: Wire> Wire for Vec<T> {
    fn put(&self, out: &mut Vec<u8>) {
        put_count(self.len(), out);
        for value in self {
            value.put(out);
        }
    }
    fn take(input: &mut Cursor<'_>) -> Result<Self, WireError> {
        let count = input.count()?;
        let mut values = Self::with_capacity(count.min(1_024)); // Decoded elements can be much larger than their encoding.
        for _ in 0..count {
            values.push(T::take(input)?);
        }
        Ok(values)
    }
}

impl<A: Wire, B: Wire> Wire for (A, B) {
    fn put(&self, out: &mut Vec<u8>) {
        self.0.put(out);
        self.1.put(out);
    }
    fn take(input: &mut Cursor<'_>) -> Result<Self, WireError> {
        Ok((A::take(input)?, B::take(input)?))
    }
}

impl<K: Wire + Ord, V: Wire> Wire for BTreeMap<K, V> {
    fn put(&self, out: &mut Vec<u8>) {
        put_count(self.len(), out);
        for (key, value) in self {
            key.put(out);
            value.put(out);
        }
    }
    fn take(input: &mut Cursor<'_>) -> Result<Self, WireError> {
        let count = input.count()?;
        let mut map = Self::new();
        for _ in 0..count {
            let (key, value) = <(K, V)>::take(input)?;
            if map.last_key_value().is_some_and(|(last, _)| *last >= key) {
                return Err(malformed("map order"));
            }
            map.insert(key, value);
        }
        Ok(map)
    }
}

impl<T: Wire + Ord> Wire for BTreeSet<T> {
    fn put(&self, out: &mut Vec<u8>) {
        put_count(self.len(), out);
        for value in self {
            value.put(out);
        }
    }
    fn take(input: &mut Cursor<'_>) -> Result<Self, WireError> {
        let values = Vec::<T>::take(input)?;
        if !values.is_sorted_by(|first, second| first < second) {
            return Err(malformed("set order"));
        }
        Ok(values.into_iter().collect())
    }
}

impl<T: Wire> Wire for Arc<T> {
    fn put(&self, out: &mut Vec<u8>) {
        self.as_ref().put(out);
    }
    fn take(input: &mut Cursor<'_>) -> Result<Self, WireError> {
        T::take(input).map(Self::new)
    }
}

impl<T: Wire> Wire for Box<T> {
    fn put(&self, out: &mut Vec<u8>) {
        self.as_ref().put(out);
    }
    fn take(input: &mut Cursor<'_>) -> Result<Self, WireError> {
        T::take(input).map(Self::new)
    }
}

impl Wire for TopicIdPartition {
    fn put(&self, out: &mut Vec<u8>) {
        self.topic_id.put(out);
        self.partition.put(out);
    }
    fn take(input: &mut Cursor<'_>) -> Result<Self, WireError> {
        Ok(Self { topic_id: Uuid::take(input)?, partition: PartitionIndex::take(input)? })
    }
}

/// Implements `Wire` for a struct by encoding its fields in the listed order.
#[macro_export]
macro_rules! wire_struct {
    ($name:ident { $($field:ident),* $(,)? }) => {
        impl $crate::wire::Wire for $name {
            fn put(&self, out: &mut Vec<u8>) {
                $( $crate::wire::Wire::put(&self.$field, out); )*
            }
            fn take(input: &mut $crate::wire::Cursor<'_>) -> Result<Self, $crate::wire::WireError> {
                Ok(Self { $( $field: $crate::wire::Wire::take(input)? ),* })
            }
        }
    };
}
pub use wire_struct;

/// Implements `Wire` for a fieldless enum as one byte with the listed values.
#[macro_export]
macro_rules! wire_choice {
    ($name:ident { $($variant:ident = $number:literal),* $(,)? }) => {
        impl $crate::wire::Wire for $name {
            fn put(&self, out: &mut Vec<u8>) {
                out.push(match self { $( Self::$variant => $number ),* });
            }
            fn take(input: &mut $crate::wire::Cursor<'_>) -> Result<Self, $crate::wire::WireError> {
                match <u8 as $crate::wire::Wire>::take(input)? {
                    $( $number => Ok(Self::$variant), )*
                    _ => Err($crate::wire::malformed(stringify!($name))),
                }
            }
        }
    };
}
pub use wire_choice;

/// Implements `Wire` for an enum whose variants each wrap the struct of the same name, as a kind `u8` and that struct.
#[macro_export]
macro_rules! wire_kinds {
    ($name:ident { $($variant:ident = $kind:literal),* $(,)? }) => {
        impl $crate::wire::Wire for $name {
            fn put(&self, out: &mut Vec<u8>) {
                match self {
                    $( Self::$variant(body) => {
                        out.push($kind);
                        $crate::wire::Wire::put(body, out);
                    } )*
                }
            }
            fn take(input: &mut $crate::wire::Cursor<'_>) -> Result<Self, $crate::wire::WireError> {
                match <u8 as $crate::wire::Wire>::take(input)? {
                    $( $kind => $crate::wire::Wire::take(input).map(Self::$variant), )*
                    kind => Err($crate::wire::WireError::UnknownKind { type_name: stringify!($name), kind }),
                }
            }
        }

        $( impl From<$variant> for $name {
            fn from(body: $variant) -> Self {
                Self::$variant(body)
            }
        } )*
    };
}
pub use wire_kinds;

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn oversized_count_is_rejected_before_allocation() {
        assert_eq!(take_exact::<Vec<u8>>(&[0xff, 0xff, 0xff, 0xff, 1]), Err(malformed("count")));
    }

    #[test]
    fn trailing_bytes_and_unordered_maps_are_rejected() {
        assert_eq!(take_exact::<u16>(&[0, 1, 2]), Err(malformed("trailing bytes")));
        let bytes = [0, 0, 0, 2, 2, 9, 1, 9];
        assert_eq!(take_exact::<BTreeMap<u8, u8>>(&bytes), Err(malformed("map order")));
        assert_eq!(take_exact::<BTreeSet<u8>>(&[0, 0, 0, 2, 7, 7]), Err(malformed("set order")));
    }
}
