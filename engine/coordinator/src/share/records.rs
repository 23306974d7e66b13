//! The records of `__share_group_state`. They use Kafka's format for snapshots, so that Kafka's tools can read them.
//!
//! ```text
//! key    type i16 (0) · group string · topic ID uuid · partition i32
//! value  version i16 (0), and then in compact form:
//!        snapshot epoch i32 · state epoch i32 · leader epoch i32 · start offset i64 · created i64 ·
//!        written i64 · []{ first offset i64 · last offset i64 · delivery state i8 · delivery count i16 } ·
//!        [tag 0] complete records i32
//! ```
//! Kafka also writes updates, which have the key type 1 and refer to a snapshot by its epoch. Sakia writes a whole
//! snapshot each time, so the topic is compacted like any other, and the snapshot epoch is always 0.

use bytes::Bytes;
use sakia_protocol::codec::{Encode, Form, Reader, WireError, Writer};
use sakia_protocol::ids::{LeaderEpoch, Offset, PartitionIndex, TopicIdPartition};

use super::state::{SharePartitionKey, ShareSnapshot, ShareState};
use crate::{CoordinatorRecord, RecordError};

const SNAPSHOT_KEY_TYPE: i16 = 0;
const VALUE_VERSION: i16 = 0;

/// The size of a batch with its empty tagged fields.
const BATCH_BYTES: usize = 20;

#[derive(Clone, PartialEq, Debug)]
pub struct SnapshotRecord {
    pub key: SharePartitionKey,
    /// `None` in a tombstone.
    pub snapshot: Option<ShareSnapshot>,
    /// The time of the write in milliseconds since the Unix epoch, or 0 in a decoded tombstone.
    pub written_ms: i64,
}

impl CoordinatorRecord for SnapshotRecord {
    fn key(&self) -> Result<Bytes, WireError> {
        let mut w = Writer::new();
        w.i16(SNAPSHOT_KEY_TYPE);
        w.string(&self.key.group_id)?;
        w.uuid(self.key.partition.topic_id);
        w.i32(self.key.partition.partition.get());
        Ok(w.into_bytes())
    }

    fn value(&self) -> Result<Option<Bytes>, WireError> {
        let Some(ShareSnapshot { state_epoch, leader_epoch, state }) = &self.snapshot else { return Ok(None) };
        let mut w = Writer::new();
        w.i16(VALUE_VERSION);
        w.set_form(Form::of(VALUE_VERSION, VALUE_VERSION));
        w.i32(0);
        w.i32(*state_epoch);
        w.i32(LeaderEpoch::to_wire(*leader_epoch));
        w.i64(Offset::to_wire(state.start_offset));
        w.i64(self.written_ms);
        w.i64(self.written_ms);
        w.length(Some(state.deliveries.len()))?;
        for (first_offset, last_offset, delivery_state, delivery_count) in state.batches() {
            w.i64(first_offset);
            w.i64(last_offset);
            w.i8(delivery_state);
            w.i16(delivery_count);
            w.no_tagged();
        }
        let complete = i32::try_from(state.complete_count()).unwrap_or(i32::MAX);
        w.tagged(|tags| tags.field(0, |w| complete.encode(w, VALUE_VERSION)))?;
        Ok(Some(w.into_bytes()))
    }
}

impl SnapshotRecord {
    /// Decodes a record.
    ///
    /// # Errors
    /// A [`RecordError`] if the record is corrupt, or has an unsupported type or version.
    pub fn decode(key: &Bytes, value: Option<&Bytes>) -> Result<Self, RecordError> {
        let mut r = Reader::new(key);
        let key_type = r.i16()?;
        if key_type != SNAPSHOT_KEY_TYPE {
            return Err(RecordError::Invalid { field: "key type", value: key_type.into() });
        }
        let group_id = r.string()?;
        let topic_id = r.uuid()?;
        let index = r.i32()?;
        r.end()?;
        let partition =
            PartitionIndex::from_wire(index).ok_or(RecordError::Invalid { field: "partition", value: index.into() })?;
        let key = SharePartitionKey { group_id, partition: TopicIdPartition { topic_id, partition } };
        let Some(value) = value else { return Ok(Self { key, snapshot: None, written_ms: 0 }) };

        let mut r = Reader::new(value);
        let version = r.i16()?;
        if version != VALUE_VERSION {
            return Err(RecordError::Version { version });
        }
        r.set_form(Form::of(version, VALUE_VERSION));
        let _snapshot_epoch = r.i32()?;
        let state_epoch = r.i32()?;
        let leader_epoch = LeaderEpoch::from_wire(r.i32()?);
        let mut state = ShareState::starting_at(Offset::from_wire(r.i64()?));
        let _created_ms = r.i64()?;
        let written_ms = r.i64()?;
        for _ in 0..r.count(BATCH_BYTES)? {
            let first_offset = r.i64()?;
            state
                .add_batch(first_offset, r.i64()?, r.i8()?, r.i16()?)
                .ok_or(RecordError::Invalid { field: "state batch at offset", value: first_offset })?;
            r.skip_tagged()?;
        }
        r.skip_tagged()?;
        r.end()?;
        Ok(Self { key, snapshot: Some(ShareSnapshot { state_epoch, leader_epoch, state }), written_ms })
    }
}
