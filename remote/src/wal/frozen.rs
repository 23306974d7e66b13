//! An immutable WAL object that is ready for upload.
//!
//! [`FrozenObject::new`] assigns the key, the head and the slice positions to a plan from the packer. The object never
//! changes afterwards, so every retry and hedged request sends identical bytes (R13).

use bytes::Bytes;
use sakia_protocol::ids::{BrokerId, MetadataIndex};
use usize_cast::FromUsize;

use crate::key::{KeySpace, ObjectKey, StreamId};
use crate::request::{CreateOnly, Put};
use crate::wal::object::{
    ObjectHead, ObjectId, SliceHeader, encode_fill_head, encode_head, encode_relay_head, head_length, read_prelude,
};
use crate::wal::pack::{BrokerSet, FrozenPlan, PlannedSlice};
use crate::wal::reference::ObjectReference;

/// The writer metadata that the broker adds to a plan to form an object.
#[derive(Clone, Copy, Debug)]
pub struct ObjectIdentity {
    /// A random ID that is unique to this object.
    pub object_id: ObjectId,
    /// The index of the destination bucket.
    pub bucket: u8,
    /// The stream of the broker process that writes the object.
    pub stream: StreamId,
    pub sequence: u64,
    /// The writer's wall-clock time, in milliseconds since the Unix epoch.
    pub created_at_ms: i64,
    /// The last metadata log index that the writer has applied.
    pub metadata_index: MetadataIndex,
}

/// A slice of a frozen object, with the routing information that is needed once the upload completes.
#[derive(Clone, Debug)]
pub struct FrozenSlice {
    pub header: SliceHeader,
    /// The generation of the partition when its shard enqueued the data.
    pub generation: u64,
    pub shard: usize,
    pub followers: BrokerSet,
}

/// A WAL object with its key, its encoded head and shared buffers of record batches.
#[derive(Clone, Debug)]
pub struct FrozenObject {
    key: ObjectKey,
    object_id: ObjectId,
    reference: ObjectReference,
    parts: Vec<Bytes>,
    slices: Vec<FrozenSlice>,
}

impl FrozenObject {
    /// Builds the object for `plan` by assigning slice positions and encoding the head.
    pub fn new(space: &KeySpace, identity: ObjectIdentity, plan: FrozenPlan) -> Self {
        let slices = assign_positions(&plan.slices);
        let head = ObjectHead {
            object_id: identity.object_id,
            stream: identity.stream,
            sequence: identity.sequence,
            created_at_ms: identity.created_at_ms,
            metadata_index: identity.metadata_index,
            slices: slices.iter().map(|slice| slice.header).collect(),
        };
        let head = match plan.relayed.iter().map(Bytes::len).sum() {
            0 if plan.is_fill => encode_fill_head(&head),
            0 => encode_head(&head),
            relayed_bytes => encode_relay_head(&head, u64::from_usize(relayed_bytes)),
        };
        let prelude = read_prelude(&head).expect("a newly encoded head is valid");
        let mut parts = vec![head];
        parts.extend(plan.slices.into_iter().flat_map(|slice| slice.parts));
        parts.extend(plan.relayed);
        let length: u64 = parts.iter().map(|part| u64::from_usize(part.len())).sum();
        assert_eq!(length, prelude.object_length, "the total length of the parts must match the prelude");
        let reference = ObjectReference {
            bucket: identity.bucket,
            broker: identity.stream.broker,
            stream_epoch: identity.stream.stream_epoch,
            sequence: identity.sequence,
            object_length: u32::try_from(length).expect("below OBJECT_LENGTH_MAX"),
            manifest_length: prelude.manifest_length,
            manifest_crc32c: prelude.manifest_crc32c,
        };
        Self { key: reference.key(space), object_id: identity.object_id, reference, parts, slices }
    }

    pub fn key(&self) -> &ObjectKey {
        &self.key
    }

    /// Returns the random ID that distinguishes this object from another writer's object with the same key.
    pub fn object_id(&self) -> ObjectId {
        self.object_id
    }

    /// Returns the reference that the leader sends to followers.
    pub fn reference(&self) -> ObjectReference {
        self.reference
    }

    /// Returns the encoded prelude and manifest. These bytes are also the value of the WAL metadata record.
    pub fn head(&self) -> &Bytes {
        self.parts.first().expect("the head is the first part")
    }

    /// Returns the slices in the order in which they appear in the object.
    pub fn slices(&self) -> &[FrozenSlice] {
        &self.slices
    }

    /// Returns the end position of the last slice that `broker` replicates, or `None` if there is no such slice.
    pub fn get_end(&self, broker: BrokerId) -> Option<u32> {
        let last = self.slices.iter().rfind(|slice| slice.followers.contains(&broker))?;
        Some(u32::try_from(last.header.end).expect("below OBJECT_LENGTH_MAX"))
    }

    /// Builds the create-only PUT request for one attempt. The request shares the object's buffers without copying
    /// them.
    pub fn put(&self) -> Put {
        Put { key: self.key.clone(), parts: self.parts.clone(), create_only: CreateOnly::Yes }
    }
}

fn assign_positions(slices: &[PlannedSlice]) -> Vec<FrozenSlice> {
    let mut start = u64::from(head_length(slices.len()));
    let mut frozen = Vec::with_capacity(slices.len());
    for slice in slices {
        let end = start + slice.length;
        frozen.push(FrozenSlice {
            header: SliceHeader {
                key: slice.key,
                leader_epoch: slice.leader_epoch,
                base: slice.base,
                next: slice.next,
                start,
                end,
                crc32c: slice.crc32c,
                max_timestamp_ms: slice.max_timestamp_ms,
                log_start: slice.log_start,
                codec: slice.codec,
                raw_length: u32::try_from(slice.raw_length).expect("below OBJECT_LENGTH_MAX"),
            },
            generation: slice.generation,
            shard: slice.shard,
            followers: slice.followers.clone(),
        });
        start = end;
    }
    frozen
}
