//! The reference to a WAL object that a leader sends to a follower instead of record bytes.
//!
//! After an upload completes, the leader adds the reference to its WAL index and includes it in fetch responses. The
//! encoding is big-endian, like the Kafka protocol:
//! ```text
//! bucket u8 · broker i32 · stream_epoch i64 · sequence u64 · object_length u32 · manifest_length u32 ·
//! get_start u32 · get_end u32 · manifest_crc32c u32
//! ```
//! Decoding guarantees that `get_start..get_end` is not empty and lies after the head and within the object, and that
//! the bucket index is below `BUCKETS_MAX`.

use sakia_protocol::binary::{Binary, Cursor, DecodeError};
use sakia_protocol::ids::{BrokerEpoch, BrokerId};

use crate::key::{KeySpace, ObjectKey, SEQUENCED_BASE, StreamId};
use crate::limits::{BUCKETS_MAX, OBJECT_LENGTH_MAX, OBJECT_SLICES_MAX};
use crate::wal::object::{PRELUDE_LENGTH, head_length};

/// Identifies a WAL object and carries the values that are needed to verify its head.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Debug)]
pub struct ObjectReference {
    /// The index of the bucket, which is fixed for a stream (R13).
    pub bucket: u8,
    pub broker: BrokerId,
    pub stream_epoch: BrokerEpoch,
    pub sequence: u64,
    /// The length of the whole object in bytes.
    pub object_length: u32,
    /// The length of the manifest in bytes, excluding the prelude.
    pub manifest_length: u32,
    pub manifest_crc32c: u32,
}

impl ObjectReference {
    pub fn stream(&self) -> StreamId {
        StreamId { broker: self.broker, stream_epoch: self.stream_epoch }
    }

    pub fn key(&self, space: &KeySpace) -> ObjectKey {
        space.wal_object(self.stream(), self.sequence)
    }

    /// Returns whether the object belongs to its writer's sequenced WAL stream.
    pub fn is_sequenced(&self) -> bool {
        self.sequence >= SEQUENCED_BASE
    }

    /// Returns the length of the head, which is also the position of the first record byte.
    pub fn head_length(&self) -> u32 {
        self.manifest_length + PRELUDE_LENGTH
    }
}

/// An object reference in a fetch response, specific to the follower that receives it.
#[derive(Clone, PartialEq, Eq, Debug)]
pub struct ReferencedObject {
    pub object: ObjectReference,
    /// The start position of the first slice that this follower needs.
    pub get_start: u32,
    /// The end position of the last slice that this follower needs.
    pub get_end: u32,
}

impl ReferencedObject {
    /// Returns a reference to all slices of an object.
    pub fn whole(object: ObjectReference) -> Self {
        Self { object, get_start: object.head_length(), get_end: object.object_length }
    }

    /// Returns the length of the head and of the range with the follower's slices.
    pub fn needed_bytes(&self) -> u64 {
        u64::from(self.object.head_length() + (self.get_end - self.get_start))
    }
}

/// The encoded length of a reference in bytes.
pub const REFERENCE_LENGTH: usize = 41;

impl Binary for ReferencedObject {
    fn put(&self, out: &mut Vec<u8>) {
        assert!(self.get_start >= self.object.head_length(), "the referenced range must lie after the head");
        assert!(self.get_end > self.get_start, "the referenced range must include at least one slice");
        assert!(self.get_end <= self.object.object_length, "the referenced range must lie within the object");
        self.object.bucket.put(out);
        self.object.broker.put(out);
        self.object.stream_epoch.put(out);
        self.object.sequence.put(out);
        self.object.object_length.put(out);
        self.object.manifest_length.put(out);
        self.get_start.put(out);
        self.get_end.put(out);
        self.object.manifest_crc32c.put(out);
    }

    fn take(input: &mut Cursor<'_>) -> Result<Self, DecodeError> {
        let bucket: u8 = input.read()?;
        let broker = input.read()?;
        let stream_epoch = input.read()?;
        let sequence = input.read()?;
        let object_length: u32 = input.read()?;
        let manifest_length: u32 = input.read()?;
        let get_start: u32 = input.read()?;
        let get_end: u32 = input.read()?;
        let manifest_crc32c = input.read()?;
        if usize::from(bucket) >= BUCKETS_MAX {
            return Err(DecodeError::Invalid("bucket"));
        }
        if manifest_length > head_length(OBJECT_SLICES_MAX) {
            return Err(DecodeError::Invalid("manifest length"));
        }
        if u64::from(object_length) > OBJECT_LENGTH_MAX {
            return Err(DecodeError::Invalid("object length"));
        }
        let object =
            ObjectReference { bucket, broker, stream_epoch, sequence, object_length, manifest_length, manifest_crc32c };
        if get_start < object.head_length() || get_end <= get_start || get_end > object_length {
            return Err(DecodeError::Invalid("referenced range"));
        }
        Ok(Self { object, get_start, get_end })
    }
}
