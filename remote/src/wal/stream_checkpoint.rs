//! The checkpoint format of a sequenced WAL stream (R21).
//!
//! A checkpoint records the last slice of each partition in the stream, and the state of selected logs.
//!
//! ```text
//!  0  magic    8 bytes  "SAKIAEND"
//!  8  version  u16 = 2      little-endian
//! 10  count    u32
//! 14  slices   topic id 16 bytes · partition i32 · last object u64 · end i64   36 bytes each, sorted by partition
//!     count    u32                                                             this and logs: since version 2
//!     logs     topic id 16 bytes · partition i32 · log end offset i64 · log start offset i64
//!              epochs u32, each: leader epoch i32 · first offset i64
//!              length u32 · producer state snapshot in Kafka's format
//!     crc32c   u32 over all preceding bytes
//! ```
//! The key of a checkpoint ends with the number of objects that it covers, all of which were uploaded successfully.
//! Recovery reads the newest checkpoint and the objects after it instead of the whole stream. A checkpoint preserves a
//! partition's end offset after all of its objects have been deleted, and lets a broker without a local log resume from
//! the recorded log state.

use bytes::{BufMut, Bytes, BytesMut};
use sakia_protocol::ids::{LeaderEpoch, Offset, PartitionIndex, TopicIdPartition, Uuid};
use std::collections::BTreeMap;

const MAGIC: &[u8; 8] = b"SAKIAEND";
const VERSION: u16 = 2;

/// The first format version, which has no log states.
const VERSION_WITHOUT_LOGS: u16 = 1;

/// The last slice of a partition in a stream.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub struct LastSlice {
    /// The number of the object that contains the slice.
    pub object: u64,
    /// The offset after the slice's last record.
    pub end: Offset,
}

/// The state of a log at a point when all of its records had been uploaded. Another broker can resume the log from this
/// state.
#[derive(Clone, PartialEq, Eq, Debug)]
pub struct LogState {
    /// The log end offset.
    pub end: Offset,
    /// The log start offset.
    pub start: Offset,
    /// The leader epochs of the log with their start offsets, oldest first.
    pub epochs: Vec<(LeaderEpoch, Offset)>,
    /// The producer state snapshot at the log end offset, in the format of Kafka's `<offset>.snapshot` files.
    pub producers: Bytes,
}

/// The last slice of each partition.
pub type LastSlices = BTreeMap<TopicIdPartition, LastSlice>;

/// The checkpointed log state of each partition.
pub type LogStates = BTreeMap<TopicIdPartition, LogState>;

/// A decoded checkpoint of a sequenced WAL stream.
#[derive(Clone, Default, PartialEq, Eq, Debug)]
pub struct Checkpoint {
    /// The last slice of every partition that has appeared in the stream.
    pub last: LastSlices,
    /// The log states of the partitions that only one broker stores on disk.
    pub logs: LogStates,
}

impl LogState {
    /// Returns the number of bytes that this state occupies in a checkpoint.
    #[must_use]
    pub fn encoded_length(&self) -> usize {
        44 + 12 * self.epochs.len() + self.producers.len()
    }
}

/// Encodes a checkpoint in the current format version.
#[must_use]
pub fn encode(checkpoint: &Checkpoint) -> Bytes {
    let count = |len: usize| u32::try_from(len).expect("checkpoint counts and lengths fit in u32");
    let mut out = BytesMut::new();
    out.extend_from_slice(MAGIC);
    out.put_u16_le(VERSION);
    out.put_u32_le(count(checkpoint.last.len()));
    for (key, last) in &checkpoint.last {
        put_key(&mut out, key);
        out.put_u64_le(last.object);
        out.put_i64_le(last.end.get());
    }
    out.put_u32_le(count(checkpoint.logs.len()));
    for (key, log) in &checkpoint.logs {
        put_key(&mut out, key);
        out.put_i64_le(log.end.get());
        out.put_i64_le(log.start.get());
        out.put_u32_le(count(log.epochs.len()));
        for (epoch, start) in &log.epochs {
            out.put_i32_le(epoch.get());
            out.put_i64_le(start.get());
        }
        out.put_u32_le(count(log.producers.len()));
        out.extend_from_slice(&log.producers);
    }
    let crc = crc32c::crc32c(&out);
    out.put_u32_le(crc);
    out.freeze()
}

fn put_key(out: &mut BytesMut, key: &TopicIdPartition) {
    out.extend_from_slice(key.topic_id.as_bytes());
    out.put_i32_le(key.partition.get());
}

/// Decodes a checkpoint of the current or an earlier version. Returns `None` if it is corrupt or has an unknown
/// version.
#[must_use]
pub fn decode(bytes: &[u8]) -> Option<Checkpoint> {
    let (body, crc) = bytes.split_last_chunk::<4>()?;
    let mut rest = body.strip_prefix(MAGIC)?;
    if crc32c::crc32c(body) != u32::from_le_bytes(*crc) {
        return None;
    }
    let version = u16::from_le_bytes(take(&mut rest)?);
    let mut checkpoint = Checkpoint::default();
    for _ in 0..u32::from_le_bytes(take(&mut rest)?) {
        let key = take_key(&mut rest)?;
        let object = u64::from_le_bytes(take(&mut rest)?);
        checkpoint.last.insert(key, LastSlice { object, end: take_offset(&mut rest)? });
    }
    match version {
        VERSION_WITHOUT_LOGS => {}
        VERSION => {
            for _ in 0..u32::from_le_bytes(take(&mut rest)?) {
                checkpoint.logs.insert(take_key(&mut rest)?, take_log(&mut rest)?);
            }
        }
        _ => return None,
    }
    rest.is_empty().then_some(checkpoint)
}

fn take_log(rest: &mut &[u8]) -> Option<LogState> {
    let (end, start) = (take_offset(rest)?, take_offset(rest)?);
    let mut epochs = Vec::new();
    for _ in 0..u32::from_le_bytes(take(rest)?) {
        epochs.push((LeaderEpoch::from_wire(i32::from_le_bytes(take(rest)?))?, take_offset(rest)?));
    }
    let length = usize::try_from(u32::from_le_bytes(take(rest)?)).ok()?;
    let (producers, remainder) = rest.split_at_checked(length)?;
    *rest = remainder;
    are_epochs_increasing(&epochs).then(|| LogState {
        end,
        start,
        epochs,
        producers: Bytes::copy_from_slice(producers),
    })
}

/// Returns whether both the leader epochs and their start offsets are strictly increasing, as the log requires.
pub(crate) fn are_epochs_increasing(epochs: &[(LeaderEpoch, Offset)]) -> bool {
    epochs.is_sorted_by(|(epoch, start), (later, next)| epoch < later && start < next)
}

fn take_key(rest: &mut &[u8]) -> Option<TopicIdPartition> {
    let topic_id = Uuid::from_bytes(take(rest)?);
    let partition = PartitionIndex::from_wire(i32::from_le_bytes(take(rest)?))?;
    Some(TopicIdPartition { topic_id, partition })
}

fn take_offset(rest: &mut &[u8]) -> Option<Offset> {
    Offset::from_wire(i64::from_le_bytes(take(rest)?))
}

fn take<const N: usize>(rest: &mut &[u8]) -> Option<[u8; N]> {
    let (taken, remainder) = rest.split_first_chunk::<N>()?;
    *rest = remainder;
    Some(*taken)
}

#[cfg(test)]
mod tests {
    use super::*;

    fn key(number: i32) -> TopicIdPartition {
        TopicIdPartition { topic_id: Uuid::from_bytes([1; 16]), partition: PartitionIndex::new(number) }
    }

    fn checkpoint() -> Checkpoint {
        let last = |object, end| LastSlice { object, end: Offset::new(end) };
        let log = LogState {
            end: Offset::new(90),
            start: Offset::new(4),
            epochs: vec![(LeaderEpoch::new(0), Offset::ZERO), (LeaderEpoch::new(6), Offset::new(50))],
            producers: Bytes::from_static(b"snapshot"),
        };
        Checkpoint { last: [(key(0), last(7, 100)), (key(3), last(2, 5))].into(), logs: [(key(0), log)].into() }
    }

    /// Returns the encoded magic, version and last slices of the sample checkpoint.
    fn encoded_prefix(version: u8) -> Vec<u8> {
        let mut bytes = [b"SAKIAEND".as_slice(), &[version, 0, 2, 0, 0, 0]].concat();
        bytes.extend([[1; 16].as_slice(), &[0; 4], &[7, 0, 0, 0, 0, 0, 0, 0], &[100, 0, 0, 0, 0, 0, 0, 0]].concat());
        bytes
            .extend([[1; 16].as_slice(), &[3, 0, 0, 0], &[2, 0, 0, 0, 0, 0, 0, 0], &[5, 0, 0, 0, 0, 0, 0, 0]].concat());
        bytes
    }

    fn with_crc(mut bytes: Vec<u8>) -> Vec<u8> {
        let crc = crc32c::crc32c(&bytes);
        bytes.extend(crc.to_le_bytes());
        bytes
    }

    #[test]
    fn checkpoint_round_trips_and_corruption_is_detected() {
        for checkpoint in [checkpoint(), Checkpoint::default()] {
            assert_eq!(decode(&encode(&checkpoint)), Some(checkpoint));
        }
        let bytes = encode(&checkpoint());
        for position in 0..bytes.len() {
            let mut corrupt = bytes.to_vec();
            corrupt[position] ^= 1;
            assert_eq!(decode(&corrupt), None, "byte {position}");
            assert_eq!(decode(&bytes[..position]), None, "{position} bytes");
        }
    }

    #[test]
    fn rejects_leader_epochs_that_are_not_increasing() {
        for (epoch, start) in [(0, 50), (6, 0)] {
            let mut checkpoint = checkpoint();
            let log = checkpoint.logs.get_mut(&key(0)).expect("the sample has this log");
            log.epochs = vec![(LeaderEpoch::new(0), Offset::ZERO), (LeaderEpoch::new(epoch), Offset::new(start))];
            assert_eq!(decode(&encode(&checkpoint)), None);
        }
    }

    #[test]
    fn checkpoint_matches_golden_bytes() {
        let mut expected = encoded_prefix(2);
        expected.extend([1, 0, 0, 0]);
        let log = expected.len();
        expected.extend([[1; 16].as_slice(), &[0; 4], &[90, 0, 0, 0, 0, 0, 0, 0], &[4, 0, 0, 0, 0, 0, 0, 0]].concat());
        expected.extend([[2, 0, 0, 0].as_slice(), &[0; 12], &[6, 0, 0, 0, 50, 0, 0, 0, 0, 0, 0, 0]].concat());
        expected.extend([[8, 0, 0, 0].as_slice(), b"snapshot"].concat());
        assert_eq!(checkpoint().logs[&key(0)].encoded_length(), expected.len() - log);
        assert_eq!(encode(&checkpoint()), with_crc(expected));
    }

    #[test]
    fn decodes_version_1_and_rejects_unknown_version() {
        let known = Checkpoint { logs: LogStates::new(), ..checkpoint() };
        assert_eq!(decode(&with_crc(encoded_prefix(1))), Some(known));
        assert_eq!(decode(&with_crc(encoded_prefix(3))), None);
    }
}
