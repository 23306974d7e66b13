//! Newtypes for offsets, epochs and IDs.
//!
//! Distinct types make it a compile error to pass, for example, an `Offset` as a `BrokerEpoch`. Their values are never
//! negative. The protocol's -1 sentinel is converted to `None` by the `from_wire` constructors and nowhere else.

use std::fmt;

macro_rules! number {
    ($(#[$doc:meta])* $name:ident($inner:ty)) => {
        $(#[$doc])*
        #[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Hash)]
        pub struct $name($inner);

        impl $name {
            pub const ZERO: Self = Self(0);

            /// Wraps a value that is known to be non-negative. Use `from_wire` for untrusted input.
            ///
            /// # Panics
            /// If `value` is negative.
            #[must_use]
            #[inline]
            pub const fn new(value: $inner) -> Self {
                assert!(value >= 0, concat!(stringify!($name), " must not be negative"));
                Self(value)
            }

            /// Converts a protocol field, mapping any negative value to `None`.
            #[must_use]
            #[inline]
            pub const fn from_wire(value: $inner) -> Option<Self> {
                if value < 0 { None } else { Some(Self(value)) }
            }

            /// Converts to a protocol field, mapping `None` to -1.
            #[must_use]
            #[inline]
            pub fn to_wire(value: Option<Self>) -> $inner {
                value.map_or(-1, |v| v.0)
            }

            #[must_use]
            pub const fn get(self) -> $inner {
                self.0
            }
        }

        impl fmt::Display for $name {
            fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
                fmt::Display::fmt(&self.0, f)
            }
        }

        impl fmt::Debug for $name {
            fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
                write!(f, concat!(stringify!($name), "({})"), self.0)
            }
        }
    };
}

number!(
    /// The logical position of a record in a partition's log.
    #[derive(Default)]
    Offset(i64)
);
number!(
    /// The distance between two offsets.
    OffsetDelta(i64)
);
number!(
    /// Identifies one term of a partition's leader. Only the controller increments it.
    LeaderEpoch(i32)
);
number!(
    /// The version of a partition's metadata, such as its leader and ISR, in the controller log.
    PartitionEpoch(i32)
);
number!(
    /// The index of a partition within its topic.
    PartitionIndex(i32)
);
number!(
    /// The `node.id` of a broker or controller.
    BrokerId(i32)
);
number!(
    /// The controller log index of a broker's registration. Each broker process gets a new epoch.
    BrokerEpoch(i64)
);
number!(
    /// Identifies one term of the active controller.
    #[derive(Default)]
    ControllerEpoch(i32)
);
number!(
    /// The ID of an idempotent producer.
    ProducerId(i64)
);
number!(
    /// Distinguishes successive instances of a producer that share a producer ID.
    ProducerEpoch(i16)
);
number!(
    /// The index of an entry in the controller log.
    #[derive(Default)]
    MetadataIndex(i64)
);

impl MetadataIndex {
    /// The position of a broker that has taken a store from a later history of the cluster. How far that history has
    /// come is unknown, but it is beyond the end of this one.
    pub const LATER_HISTORY: Self = Self(i64::MAX);
}

impl Offset {
    /// Returns the offset plus `delta`. Panics on overflow.
    #[must_use]
    #[inline]
    pub fn advance(self, delta: OffsetDelta) -> Self {
        Self(self.0.checked_add(delta.0).expect("offset overflow"))
    }

    /// Returns the offset plus one. Panics on overflow.
    #[must_use]
    #[inline]
    pub fn next(self) -> Self {
        self.advance(OffsetDelta(1))
    }

    /// Returns the offset minus one, or `None` for offset 0.
    #[inline]
    pub fn previous(self) -> Option<Self> {
        Self::from_wire(self.0 - 1)
    }

    /// Returns `self - earlier`, or `None` if `earlier` is greater than `self`.
    #[inline]
    pub fn since(self, earlier: Self) -> Option<OffsetDelta> {
        OffsetDelta::from_wire(self.0.checked_sub(earlier.0)?)
    }
}

impl LeaderEpoch {
    /// Returns the next epoch. Panics on overflow.
    #[must_use]
    pub fn next(self) -> Self {
        Self(self.0.checked_add(1).expect("leader epoch overflow"))
    }
}

impl PartitionEpoch {
    /// Returns the next epoch. Panics on overflow.
    #[must_use]
    pub fn next(self) -> Self {
        Self(self.0.checked_add(1).expect("partition epoch overflow"))
    }
}

impl PartitionIndex {
    /// Returns the partition index as a `usize`, for indexing a list of partitions.
    #[inline]
    pub fn index(self) -> usize {
        usize::try_from(self.0).expect("a partition index is not negative")
    }
}

/// A 128-bit identifier. As in Kafka, its text form is URL-safe base64 without padding.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Hash, Default)]
pub struct Uuid([u8; 16]);

impl Uuid {
    /// The all-zero UUID, which the protocol uses to mean "no ID".
    pub const ZERO: Self = Self([0; 16]);

    /// Creates a UUID from its wire representation.
    pub const fn from_bytes(bytes: [u8; 16]) -> Self {
        Self(bytes)
    }

    /// Returns the wire representation.
    pub const fn as_bytes(&self) -> &[u8; 16] {
        &self.0
    }

    pub fn is_zero(&self) -> bool {
        self.0 == [0; 16]
    }

    /// Parses the 22-character base64 form, or returns `None` if `text` is invalid.
    pub fn parse(text: &str) -> Option<Self> {
        let mut bits: u32 = 0;
        let mut count = 0;
        let mut out = [0u8; 16];
        let mut filled = 0;
        if text.len() != 22 {
            return None;
        }
        for c in text.bytes() {
            let value = BASE64.iter().position(|&b| b == c)?;
            bits = (bits << 6) | u32::try_from(value).ok()?;
            count += 6;
            if count >= 8 {
                count -= 8;
                *out.get_mut(filled)? = u8::try_from((bits >> count) & 0xff).ok()?;
                filled += 1;
            }
        }
        (filled == 16).then_some(Self(out))
    }
}

const BASE64: &[u8; 64] = b"ABCDEFGHIJKLMNOPQRSTUVWXYZabcdefghijklmnopqrstuvwxyz0123456789-_";

impl fmt::Display for Uuid {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let mut text = String::with_capacity(22);
        for group in self.0.chunks(3) {
            let mut bits = 0u32;
            for index in 0..3 {
                bits = (bits << 8) | u32::from(group.get(index).copied().unwrap_or(0));
            }
            for index in 0..=group.len() {
                let shift = 18 - 6 * index;
                text.push(char::from(BASE64[((bits >> shift) & 63) as usize]));
            }
        }
        f.write_str(&text)
    }
}

impl fmt::Debug for Uuid {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        fmt::Display::fmt(self, f)
    }
}

/// The unique ID of a topic. A topic that is recreated with the same name gets a new ID.
pub type TopicId = Uuid;

/// Identifies a partition by topic ID and partition index. All partition maps use it as their key.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Hash, Debug)]
pub struct TopicIdPartition {
    pub topic_id: TopicId,
    pub partition: PartitionIndex,
}

impl fmt::Display for TopicIdPartition {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "{}-{}", self.topic_id, self.partition)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn uuid_text_form_matches_kafka() {
        let id = Uuid::from_bytes([0, 1, 2, 3, 4, 5, 6, 7, 8, 9, 10, 11, 12, 13, 14, 15]);
        assert_eq!(id.to_string(), "AAECAwQFBgcICQoLDA0ODw");
        assert_eq!(Uuid::parse(&id.to_string()), Some(id));
        assert_eq!(Uuid::parse("AAECAwQFBgcICQoLDA0OD"), None);
        assert_eq!(Uuid::parse("AAECAwQFBgcICQoLDA0OD!"), None);
    }

    #[test]
    fn negative_wire_values_are_none() {
        assert_eq!(Offset::from_wire(-1), None);
        assert_eq!(Offset::to_wire(None), -1);
        assert_eq!(Offset::new(3).advance(OffsetDelta::new(4)), Offset::new(7));
        assert_eq!(Offset::new(3).since(Offset::new(4)), None);
        assert_eq!([1, 0].map(|offset| Offset::new(offset).previous()), [Some(Offset::ZERO), None]);
    }
}
