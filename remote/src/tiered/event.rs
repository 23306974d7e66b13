//! The records of `__remote_log_metadata`, which track the lifecycle of remote log segments.
//!
//! Record values use Kafka's format (KIP-405): frame version 1, the API key and the version as unsigned varints, then
//! the message in compact encoding.
//! ```text
//! key 0, RemoteLogSegmentMetadataRecord:
//!     segment id · first offset i64 · last offset i64 · broker i32 · largest timestamp i64 · time i64
//!     · epochs [epoch i32 · start i64] · length i32 · custom metadata bytes · state i8
//! key 1, RemoteLogSegmentMetadataUpdateRecord:
//!     segment id · broker i32 · time i64 · custom metadata bytes · state i8
//! key 2, RemotePartitionDeleteMetadataRecord:
//!     partition · broker i32 · time i64 · state i8
//! segment id:
//!     topic name · topic id uuid · partition i32 · id uuid
//! ```
//! The custom metadata of a finished copy contains the length of its record batches and the length of its manifest,
//! each as a big-endian `u32`.

use std::time::Duration;

use bytes::Bytes;
use sakia_protocol::batch::{BatchBuilder, Compression, NewRecord};
use sakia_protocol::binary::{self, Cursor, binary_struct};
use sakia_protocol::codec::{Form, Reader, WireError, Writer};
use sakia_protocol::ids::{BrokerId, LeaderEpoch, Offset, PartitionIndex, TopicIdPartition, Uuid};
use sakia_protocol::messages::produce::{PartitionProduceData, ProduceRequest, TopicProduceData};
use usize_cast::IntoUsize;

use super::TIER_METADATA_TOPIC;
use crate::wal::object_ack::stream_checkpoint::are_epochs_increasing;

const FRAME: u32 = 1;
const SEGMENT_RECORD: u32 = 0;
const SEGMENT_UPDATE_RECORD: u32 = 1;
const PARTITION_DELETE_RECORD: u32 = 2;
const VERSION: u32 = 0;

#[derive(Clone, PartialEq, Eq, Debug)]
pub struct RemoteSegmentMetadata {
    /// A random ID that is unique to each attempt to copy the segment.
    pub id: Uuid,
    /// The offset of the first record.
    pub base: Offset,
    /// The offset after the last record.
    pub next: Offset,
    /// The leader epochs in the segment, each with its first offset within the segment.
    pub epochs: Vec<(LeaderEpoch, Offset)>,
    /// The largest record timestamp in milliseconds. As in Kafka, it is the time of the segment's last modification if
    /// no record has one.
    pub max_timestamp_ms: i64,
    /// The length of the record batches in bytes, as known when the copy starts.
    pub length: u32,
    /// The broker that copies the segment.
    pub broker: BrokerId,
}

/// The lifecycle states of a remote segment, in order, with their numbers in a record.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Debug)]
pub enum SegmentState {
    /// The segment's objects are being uploaded.
    CopyStarted = 0,
    /// The upload is complete and the segment can be read.
    CopyFinished = 1,
    /// The segment's objects are being deleted.
    DeleteStarted = 2,
    /// All of the segment's objects have been deleted.
    DeleteFinished = 3,
}

/// The deletion states of a partition whose topic was deleted, in order, with their numbers in a record.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub enum PartitionDeleteState {
    DeleteMarked = 0,
    DeleteStarted = 1,
    DeleteFinished = 2,
}

/// The final sizes of a copied segment, stored as custom metadata.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub struct CopiedSizes {
    /// The length of the record batches in bytes.
    pub length: u32,
    /// The length of the segment's manifest object in bytes.
    pub manifest_length: u32,
}

binary_struct!(CopiedSizes { length, manifest_length });

/// A state transition of a remote segment.
#[derive(Clone, PartialEq, Eq, Debug)]
pub struct SegmentUpdate {
    pub id: Uuid,
    pub state: SegmentState,
    /// The final sizes, present when the copy has finished.
    pub copied: Option<CopiedSizes>,
    /// The broker that made the transition.
    pub broker: BrokerId,
}

/// One record of the remote log metadata topic.
#[derive(Clone, PartialEq, Eq, Debug)]
pub enum RemoteLogEvent {
    /// A broker has started to copy a segment.
    SegmentAdded(RemoteSegmentMetadata),
    SegmentUpdated(SegmentUpdate),
    /// The deletion of a partition has progressed after its topic was deleted.
    PartitionDeleted {
        state: PartitionDeleteState,
        /// The broker that made the transition.
        broker: BrokerId,
    },
}

#[derive(Clone, PartialEq, Eq, Debug)]
pub struct EventPartition {
    pub key: TopicIdPartition,
    /// The topic name, which is informational only.
    pub topic: String,
}

impl SegmentState {
    const ALL: [Self; 4] = [Self::CopyStarted, Self::CopyFinished, Self::DeleteStarted, Self::DeleteFinished];

    /// Returns whether KIP-405 allows the transition to `next`. A failed copy is deleted in the same way as an expired
    /// segment.
    pub fn can_transition_to(self, next: Self) -> bool {
        matches!(
            (self, next),
            (Self::CopyStarted, Self::CopyFinished | Self::DeleteStarted)
                | (Self::CopyFinished, Self::DeleteStarted)
                | (Self::DeleteStarted, Self::DeleteFinished)
        )
    }
}

impl PartitionDeleteState {
    const ALL: [Self; 3] = [Self::DeleteMarked, Self::DeleteStarted, Self::DeleteFinished];
}

/// Returns the partition of the metadata topic that holds the events for `key`, given the topic's partition count.
pub fn metadata_partition_for(key: &TopicIdPartition, partitions: usize) -> PartitionIndex {
    let sum = crc32c::crc32c(key.topic_id.as_bytes());
    let sum = crc32c::crc32c_append(sum, &key.partition.get().to_be_bytes());
    let number = sum.into_usize() % partitions.max(1);
    PartitionIndex::new(i32::try_from(number).expect("a partition index fits in i32"))
}

/// Encodes an event as a record value.
///
/// # Errors
/// [`WireError`] if the topic name or the segment length exceeds the limits of the format.
pub fn encode(subject: &EventPartition, event: &RemoteLogEvent, now_ms: i64) -> Result<Bytes, WireError> {
    let mut w = Writer::new();
    w.set_form(Form::Compact);
    w.uvarint(FRAME);
    match event {
        RemoteLogEvent::SegmentAdded(segment) => {
            w.uvarint(SEGMENT_RECORD);
            w.uvarint(VERSION);
            write_id(&mut w, subject, segment.id)?;
            w.i64(segment.base.get());
            w.i64(segment.next.get() - 1);
            w.i32(segment.broker.get());
            w.i64(segment.max_timestamp_ms);
            w.i64(now_ms);
            w.length(Some(segment.epochs.len()))?;
            for (epoch, start) in &segment.epochs {
                w.i32(epoch.get());
                w.i64(start.get());
                w.no_tagged();
            }
            w.i32(i32::try_from(segment.length).map_err(|_| WireError::TooLarge(usize::MAX))?);
            w.nullable_bytes(None)?;
            w.i8(SegmentState::CopyStarted as i8);
        }
        RemoteLogEvent::SegmentUpdated(change) => {
            w.uvarint(SEGMENT_UPDATE_RECORD);
            w.uvarint(VERSION);
            write_id(&mut w, subject, change.id)?;
            w.i32(change.broker.get());
            w.i64(now_ms);
            let custom = change.copied.as_ref().map(binary::encode);
            w.nullable_bytes(custom.as_deref())?;
            w.i8(change.state as i8);
        }
        RemoteLogEvent::PartitionDeleted { state, broker } => {
            w.uvarint(PARTITION_DELETE_RECORD);
            w.uvarint(VERSION);
            write_partition(&mut w, subject)?;
            w.i32(broker.get());
            w.i64(now_ms);
            w.i8(*state as i8);
        }
    }
    w.no_tagged();
    Ok(w.into_bytes())
}

/// Builds an `acks=all` Produce request that appends an encoded event to partition `number` of the metadata topic.
///
/// The request identifies the topic by name, so it must be sent with a Produce version that supports topic names.
pub fn produce_request(number: PartitionIndex, value: &[u8], now_ms: i64, timeout: Duration) -> ProduceRequest {
    let mut batch = BatchBuilder::new(Compression::None);
    batch.push(NewRecord { timestamp_ms: now_ms, key: None, value: Some(value), headers: &[] });
    let data = PartitionProduceData { index: number.get(), records: Some(batch.build().bytes().clone()) };
    let topic = TopicProduceData {
        name: TIER_METADATA_TOPIC.to_owned(),
        partition_data: vec![data],
        ..TopicProduceData::default()
    };
    let timeout_ms = i32::try_from(timeout.as_millis()).unwrap_or(i32::MAX);
    ProduceRequest { transactional_id: None, acks: -1, timeout_ms, topic_data: vec![topic] }
}

fn write_id(w: &mut Writer, subject: &EventPartition, id: Uuid) -> Result<(), WireError> {
    write_partition(w, subject)?;
    w.uuid(id);
    w.no_tagged();
    Ok(())
}

fn write_partition(w: &mut Writer, subject: &EventPartition) -> Result<(), WireError> {
    w.string(&subject.topic)?;
    w.uuid(subject.key.topic_id);
    w.i32(subject.key.partition.get());
    w.no_tagged();
    Ok(())
}

/// Decodes a record value. Returns `None` if it is malformed or has an unknown type or version.
pub fn decode(value: &Bytes) -> Option<(EventPartition, RemoteLogEvent)> {
    let mut r = Reader::new(value);
    r.set_form(Form::Compact);
    if r.uvarint().ok()? != FRAME {
        return None;
    }
    let kind = r.uvarint().ok()?;
    let version = r.uvarint().ok()?;
    let read = match (kind, version) {
        (SEGMENT_RECORD, VERSION) => read_segment(&mut r),
        (SEGMENT_UPDATE_RECORD, VERSION) => read_segment_update(&mut r),
        (PARTITION_DELETE_RECORD, VERSION) => read_partition_delete(&mut r),
        _ => None,
    }?;
    r.skip_tagged().ok()?;
    r.end().ok()?;
    Some(read)
}

fn read_segment(r: &mut Reader<'_>) -> Option<(EventPartition, RemoteLogEvent)> {
    let (subject, id) = read_id(r)?;
    let base = Offset::from_wire(r.i64().ok()?)?;
    let next = Offset::from_wire(r.i64().ok()?.checked_add(1)?)?;
    let broker = BrokerId::from_wire(r.i32().ok()?)?;
    let max_timestamp_ms = r.i64().ok()?;
    let _time = r.i64().ok()?;
    let count = r.count(13).ok()?;
    let mut epochs = Vec::new();
    for _ in 0..count {
        epochs.push((LeaderEpoch::from_wire(r.i32().ok()?)?, Offset::from_wire(r.i64().ok()?)?));
        r.skip_tagged().ok()?;
    }
    let length = u32::try_from(r.i32().ok()?).ok()?;
    let _custom = r.nullable_bytes().ok()?;
    // Readers advance from one leader epoch to the next, so the epochs must be increasing and lie within the segment.
    let are_inside =
        epochs.first().is_some_and(|(_, first)| *first >= base) && epochs.last().is_some_and(|(_, last)| *last < next);
    let is_valid = r.i8().ok()? == SegmentState::CopyStarted as i8 && are_inside && are_epochs_increasing(&epochs);
    let segment = RemoteSegmentMetadata { id, base, next, epochs, max_timestamp_ms, length, broker };
    is_valid.then_some((subject, RemoteLogEvent::SegmentAdded(segment)))
}

fn read_segment_update(r: &mut Reader<'_>) -> Option<(EventPartition, RemoteLogEvent)> {
    let (subject, id) = read_id(r)?;
    let broker = BrokerId::from_wire(r.i32().ok()?)?;
    let _time = r.i64().ok()?;
    let custom = r.nullable_bytes().ok()?;
    let copied = custom.and_then(|bytes| Cursor::new(&bytes).read::<CopiedSizes>().ok());
    if copied.is_some_and(|copied| copied.length == 0 || copied.manifest_length == 0) {
        return None;
    }
    let number = r.i8().ok()?;
    let state = SegmentState::ALL.into_iter().find(|state| *state as i8 == number)?;
    Some((subject, RemoteLogEvent::SegmentUpdated(SegmentUpdate { id, state, copied, broker })))
}

fn read_partition_delete(r: &mut Reader<'_>) -> Option<(EventPartition, RemoteLogEvent)> {
    let subject = read_partition(r)?;
    let broker = BrokerId::from_wire(r.i32().ok()?)?;
    let _time = r.i64().ok()?;
    let number = r.i8().ok()?;
    let state = PartitionDeleteState::ALL.into_iter().find(|state| *state as i8 == number)?;
    Some((subject, RemoteLogEvent::PartitionDeleted { state, broker }))
}

fn read_id(r: &mut Reader<'_>) -> Option<(EventPartition, Uuid)> {
    let subject = read_partition(r)?;
    let id = r.uuid().ok()?;
    r.skip_tagged().ok()?;
    Some((subject, id))
}

fn read_partition(r: &mut Reader<'_>) -> Option<EventPartition> {
    let topic = r.string().ok()?;
    let topic_id = r.uuid().ok()?;
    let partition = PartitionIndex::from_wire(r.i32().ok()?)?;
    r.skip_tagged().ok()?;
    Some(EventPartition { key: TopicIdPartition { topic_id, partition }, topic })
}

#[cfg(test)]
pub(crate) mod tests {
    use super::*;

    #[test]
    fn partition_delete_events_round_trip() {
        let key = TopicIdPartition { topic_id: Uuid::from_bytes([9; 16]), partition: PartitionIndex::new(3) };
        let subject = EventPartition { key, topic: "cold".to_owned() };
        for (number, state) in (0..).zip(PartitionDeleteState::ALL) {
            let event = RemoteLogEvent::PartitionDeleted { state, broker: BrokerId::new(7) };
            let mut value = encode(&subject, &event, 5).expect("event should encode").to_vec();
            assert_eq!(decode(&value.clone().into()), Some((subject.clone(), event)));
            let at = value.len() - 2;
            assert_eq!(value[at], number);
            value[at] = 3;
            assert_eq!(decode(&value.into()), None, "an unknown state must be rejected");
        }
    }

    #[test]
    fn metadata_partition_is_stable_and_well_distributed() {
        let key =
            |number| TopicIdPartition { topic_id: Uuid::from_bytes([9; 16]), partition: PartitionIndex::new(number) };
        assert_eq!(metadata_partition_for(&key(1), 50), metadata_partition_for(&key(1), 50));
        let used: std::collections::BTreeSet<_> =
            (0..200).map(|number| metadata_partition_for(&key(number), 50)).collect();
        assert!(used.len() > 40 && used.iter().all(|number| number.index() < 50));
    }

    pub(crate) fn segment(base: i64, next: i64) -> RemoteSegmentMetadata {
        RemoteSegmentMetadata {
            id: Uuid::from_bytes([7; 16]),
            base: Offset::new(base),
            next: Offset::new(next),
            epochs: vec![(LeaderEpoch::new(2), Offset::new(base)), (LeaderEpoch::new(5), Offset::new(base + 1))],
            max_timestamp_ms: 1_700_000_000_000,
            length: 4096,
            broker: BrokerId::new(3),
        }
    }

    fn subject() -> EventPartition {
        let key = TopicIdPartition { topic_id: Uuid::from_bytes([1; 16]), partition: PartitionIndex::new(3) };
        EventPartition { key, topic: "orders".to_owned() }
    }

    fn events() -> Vec<RemoteLogEvent> {
        let change = |state, copied| {
            RemoteLogEvent::SegmentUpdated(SegmentUpdate {
                id: Uuid::from_bytes([7; 16]),
                state,
                copied,
                broker: BrokerId::new(3),
            })
        };
        vec![
            RemoteLogEvent::SegmentAdded(segment(100, 200)),
            change(SegmentState::CopyFinished, Some(CopiedSizes { length: 70_000, manifest_length: 513 })),
            change(SegmentState::DeleteStarted, None),
            change(SegmentState::DeleteFinished, None),
        ]
    }

    #[test]
    fn events_round_trip_and_truncation_is_rejected() {
        for event in events() {
            let bytes = encode(&subject(), &event, 5).expect("short names");
            assert_eq!(decode(&bytes), Some((subject(), event)));
            for len in 0..bytes.len() {
                assert_eq!(decode(&bytes.slice(..len)), None, "truncated to {len} bytes");
            }
        }
    }

    /// Clients can produce to the metadata topic, so its records cannot be trusted.
    #[test]
    fn rejects_segment_with_invalid_leader_epochs() {
        let read = |epochs: &[(i32, i64)]| {
            let epochs = epochs.iter().map(|(epoch, start)| (LeaderEpoch::new(*epoch), Offset::new(*start)));
            let added =
                RemoteLogEvent::SegmentAdded(RemoteSegmentMetadata { epochs: epochs.collect(), ..segment(100, 200) });
            decode(&encode(&subject(), &added, 5).expect("short names")).is_some()
        };
        assert!(read(&[(2, 100)]) && read(&[(2, 100), (5, 199)]));
        let invalid: [&[(i32, i64)]; 6] =
            [&[], &[(2, 99)], &[(2, 200)], &[(2, 100), (2, 150)], &[(2, 150), (5, 150)], &[(2, 100), (5, 200)]];
        assert_eq!(invalid.map(read), [false; 6]);
    }

    #[test]
    fn encoding_matches_kafka_layout() {
        let change = &events()[1];
        let bytes = encode(&subject(), change, 5).expect("short names");
        let mut expected = vec![1, 1, 0, 7];
        expected.extend_from_slice(b"orders");
        expected.extend_from_slice(&[1; 16]);
        expected.extend_from_slice(&[0, 0, 0, 3, 0]);
        expected.extend_from_slice(&[7; 16]);
        expected.extend_from_slice(&[0, 0, 0, 0, 3, 0, 0, 0, 0, 0, 0, 0, 5, 9, 0, 1, 0x11, 0x70, 0, 0, 2, 1, 1, 0]);
        assert_eq!(&bytes[..], &expected[..]);
    }

    #[test]
    fn rejects_foreign_records() {
        for invalid in [&b""[..], b"\x00\x00\x00", b"\x01\x02\x00\x00", b"\x01\x00\x01", &[0xff; 40]] {
            assert_eq!(decode(&Bytes::copy_from_slice(invalid)), None);
        }
    }

    #[test]
    fn allows_only_kip_405_state_transitions() {
        let legal: Vec<(i8, i8)> = SegmentState::ALL
            .into_iter()
            .flat_map(|from| SegmentState::ALL.into_iter().map(move |to| (from, to)))
            .filter(|(from, to)| from.can_transition_to(*to))
            .map(|(from, to)| (from as i8, to as i8))
            .collect();
        assert_eq!(legal, [(0, 1), (0, 2), (1, 2), (2, 3)]);
    }
}
