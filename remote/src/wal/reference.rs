//! The reference to a WAL object that a leader sends to a follower instead of record bytes.
//!
//! After an upload completes, the leader adds the reference to its WAL index and includes it in fetch responses. The
//! encoding is big-endian, like the Kafka protocol:
//! ```text
//! bucket u8 · broker i32 · broker_epoch i64 · sequence u64 · object_length u32 · manifest_length u32 · get_end u32 ·
//! manifest_crc32c u32 · excluded: count uvarint, u32 each (indexes of slices that are not in the leader's log)
//! ```
//! Decoding guarantees that `get_end` lies after the head and within the object, and that the bucket index is below
//! `BUCKETS_MAX`.

use bytes::{BufMut, BytesMut};
use sakia_protocol::ids::{BrokerEpoch, BrokerId};

use crate::key::{KeySpace, ObjectKey, SEQUENCED_BASE, StreamId};
use crate::limits::{BUCKETS_MAX, EXCLUDED_SLICES_MAX, OBJECT_LENGTH_MAX, OBJECT_SLICES_MAX};
use crate::wal::object::{PRELUDE_LENGTH, head_length};
use crate::wal::wire::{Cursor, WalTagError, put_count};

/// Identifies a WAL object and carries the values that are needed to verify its head.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Debug)]
pub struct ObjectReference {
    /// The index of the bucket, which is fixed for a broker epoch (R13).
    pub bucket: u8,
    /// The broker that wrote the object.
    pub broker: BrokerId,
    /// The broker epoch of the writing process.
    pub broker_epoch: BrokerEpoch,
    /// The sequence number of the object in its stream.
    pub sequence: u64,
    /// The length of the whole object in bytes.
    pub object_length: u32,
    /// The length of the manifest in bytes, excluding the prelude.
    pub manifest_length: u32,
    /// The CRC-32C of the manifest.
    pub manifest_crc32c: u32,
}

impl ObjectReference {
    /// Returns the stream that the object belongs to.
    #[must_use]
    pub fn stream(&self) -> StreamId {
        StreamId { broker: self.broker, broker_epoch: self.broker_epoch }
    }

    /// Returns the key of the object in its bucket.
    #[must_use]
    pub fn key(&self, space: &KeySpace) -> ObjectKey {
        space.wal_object(self.stream(), self.sequence)
    }

    /// Returns whether the object belongs to its writer's sequenced WAL stream.
    #[must_use]
    pub fn is_sequenced(&self) -> bool {
        self.sequence >= SEQUENCED_BASE
    }

    /// Returns the length of the head, which is also the position of the first record byte.
    #[must_use]
    pub fn head_length(&self) -> u32 {
        self.manifest_length + PRELUDE_LENGTH
    }
}

/// An object reference in a fetch response, specific to the follower that receives it.
#[derive(Clone, PartialEq, Eq, Debug)]
pub struct ReferencedObject {
    /// The referenced object.
    pub object: ObjectReference,
    /// The end position of the last slice that this follower needs. The follower downloads `0..get_end`.
    pub get_end: u32,
    /// The indexes of the slices that the follower must not append, in ascending order.
    pub excluded: Vec<u32>,
}

/// The encoded length of a reference without excluded slices.
pub const REFERENCE_LENGTH_MIN: usize = 38;

impl ReferencedObject {
    pub(crate) fn encode(&self, out: &mut BytesMut) {
        assert!(self.excluded.len() <= EXCLUDED_SLICES_MAX, "too many excluded slices");
        assert!(self.excluded.is_sorted(), "excluded slices must be sorted");
        assert!(self.get_end > self.object.head_length(), "the referenced range must include at least one slice");
        assert!(self.get_end <= self.object.object_length, "the referenced range must lie within the object");
        out.put_u8(self.object.bucket);
        out.put_i32(self.object.broker.get());
        out.put_i64(self.object.broker_epoch.get());
        out.put_u64(self.object.sequence);
        out.put_u32(self.object.object_length);
        out.put_u32(self.object.manifest_length);
        out.put_u32(self.get_end);
        out.put_u32(self.object.manifest_crc32c);
        put_count(out, self.excluded.len());
        for slice in &self.excluded {
            out.put_u32(*slice);
        }
    }

    pub(crate) fn decode(cursor: &mut Cursor<'_>) -> Result<Self, WalTagError> {
        let bucket = cursor.u8("bucket")?;
        if usize::from(bucket) >= BUCKETS_MAX {
            return Err(WalTagError::Invalid { field: "bucket" });
        }
        let broker = BrokerId::from_wire(cursor.i32("broker")?).ok_or(WalTagError::Invalid { field: "broker" })?;
        let broker_epoch = BrokerEpoch::from_wire(cursor.i64("broker epoch")?)
            .ok_or(WalTagError::Invalid { field: "broker epoch" })?;
        let sequence = cursor.u64("sequence")?;
        let object_length = cursor.u32("object length")?;
        let manifest_length = cursor.u32("manifest length")?;
        let get_end = cursor.u32("get end")?;
        let manifest_crc32c = cursor.u32("manifest checksum")?;
        if manifest_length > head_length(OBJECT_SLICES_MAX) {
            return Err(WalTagError::Invalid { field: "manifest length" });
        }
        if u64::from(object_length) > OBJECT_LENGTH_MAX {
            return Err(WalTagError::Invalid { field: "object length" });
        }
        let object =
            ObjectReference { bucket, broker, broker_epoch, sequence, object_length, manifest_length, manifest_crc32c };
        if get_end <= object.head_length() || get_end > object_length {
            return Err(WalTagError::Invalid { field: "get end" });
        }
        let count = cursor.count("excluded slices", 4, EXCLUDED_SLICES_MAX)?;
        let excluded = (0..count).map(|_| cursor.u32("excluded slices")).collect::<Result<Vec<_>, _>>()?;
        if !excluded.is_sorted() {
            return Err(WalTagError::Invalid { field: "excluded slices" });
        }
        Ok(Self { object, get_end, excluded })
    }
}
