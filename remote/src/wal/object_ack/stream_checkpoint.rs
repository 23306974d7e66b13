//! The checkpoint format of a sequenced WAL stream (R21).
//!
//! A checkpoint records the last slice of each partition in the stream, and the state of selected logs.
//!
//! ```text
//!  0  magic    8 bytes  "SAKIAEND"
//!  8  version  u16 = 1
//! 10  count    u32
//! 14  slices   topic id 16 bytes · partition i32 · last object u64 · end i64   36 bytes each, sorted by partition
//!     count    u32
//!     logs     topic id 16 bytes · partition i32 · log end offset i64 · log start offset i64
//!              epochs u32, each: leader epoch i32 · first offset i64
//!              length u32 · producer state snapshot in Kafka's format
//!     crc32c   u32 over all preceding bytes
//! ```
//! Integers are big-endian.
//!
//! The key of a checkpoint ends with the number of objects that it covers, all of which were uploaded successfully.
//! Recovery reads the newest checkpoint and the objects after it instead of the whole stream. A checkpoint preserves a
//! partition's end offset after all of its objects have been deleted, and lets a broker without a local log resume from
//! the recorded log state.

use std::collections::BTreeMap;

use bytes::Bytes;
use sakia_protocol::binary::{Binary, Format, binary_struct};
use sakia_protocol::ids::{LeaderEpoch, Offset, TopicIdPartition};

const FORMAT: Format = Format { name: "WAL checkpoint", magic: b"SAKIAEND", version: 1 };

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

pub type LastSlices = BTreeMap<TopicIdPartition, LastSlice>;

pub type LogStates = BTreeMap<TopicIdPartition, LogState>;

/// A decoded checkpoint of a sequenced WAL stream.
#[derive(Clone, Default, PartialEq, Eq, Debug)]
pub struct Checkpoint {
    /// The last slice of every partition that has appeared in the stream.
    pub last: LastSlices,
    /// The latest state of each log that has a WAL epoch in the stream, as far as they fit.
    pub logs: LogStates,
}

binary_struct!(LastSlice { object, end });
binary_struct!(LogState { end, start, epochs, producers });
binary_struct!(Checkpoint { last, logs });

impl LogState {
    /// Returns the number of bytes that this state occupies in a checkpoint.
    pub fn encoded_length(&self) -> usize {
        44 + 12 * self.epochs.len() + self.producers.len()
    }
}

pub fn encode(checkpoint: &Checkpoint) -> Bytes {
    FORMAT.encode(|out| checkpoint.put(out)).into()
}

/// Decodes a checkpoint. Returns `None` if it is corrupt or has an unknown version.
pub fn decode(bytes: &[u8]) -> Option<Checkpoint> {
    let checkpoint = FORMAT.decode(bytes, Checkpoint::take).ok()?;
    checkpoint.logs.values().all(|log| log.start <= log.end && are_epochs_increasing(&log.epochs)).then_some(checkpoint)
}

/// Returns whether both the leader epochs and their start offsets are strictly increasing, as the log requires.
pub(crate) fn are_epochs_increasing(epochs: &[(LeaderEpoch, Offset)]) -> bool {
    epochs.is_sorted_by(|(epoch, start), (later, next)| epoch < later && start < next)
}

#[cfg(test)]
mod tests {
    use sakia_protocol::ids::{PartitionIndex, Uuid};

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

    fn with_crc(mut bytes: Vec<u8>) -> Vec<u8> {
        let crc = crc32c::crc32c(&bytes);
        bytes.extend(crc.to_be_bytes());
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
    fn rejects_leader_epochs_and_offsets_that_are_out_of_order() {
        for (epoch, start, log_start) in [(0, 50, 4), (6, 0, 4), (6, 50, 91)] {
            let mut checkpoint = checkpoint();
            let log = checkpoint.logs.get_mut(&key(0)).expect("the sample has this log");
            log.epochs = vec![(LeaderEpoch::new(0), Offset::ZERO), (LeaderEpoch::new(epoch), Offset::new(start))];
            log.start = Offset::new(log_start);
            assert_eq!(decode(&encode(&checkpoint)), None);
        }
    }

    #[test]
    fn checkpoint_matches_golden_bytes() {
        let number = |value: u64| value.to_be_bytes();
        let head: &[&[u8]] = &[b"SAKIAEND", &[0, 1], &[0, 0, 0, 2]];
        let first: &[&[u8]] = &[&[1; 16], &[0; 4], &number(7), &number(100)];
        let second: &[&[u8]] = &[&[1; 16], &[0, 0, 0, 3], &number(2), &number(5)];
        let offsets: &[&[u8]] = &[&[1; 16], &[0; 4], &number(90), &number(4)];
        let epochs: &[&[u8]] = &[&[0, 0, 0, 2], &[0; 12], &[0, 0, 0, 6], &number(50)];
        let log = [offsets, epochs, &[&[0, 0, 0, 8], b"snapshot"]].concat().concat();
        assert_eq!(checkpoint().logs[&key(0)].encoded_length(), log.len());
        let expected = [head, first, second, &[&[0, 0, 0, 1], &log]].concat().concat();
        assert_eq!(encode(&checkpoint()), with_crc(expected));
    }

    #[test]
    fn rejects_unknown_version() {
        let empty = |version| with_crc([b"SAKIAEND".as_slice(), &[0, version], &[0; 8]].concat());
        assert_eq!(decode(&empty(1)), Some(Checkpoint::default()));
        assert_eq!(decode(&empty(2)), None);
    }
}
