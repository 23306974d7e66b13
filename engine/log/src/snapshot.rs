//! The producer snapshot file, `<offset, 20 digits>.snapshot`, which holds the producer state as of that offset.
//!
//! This module performs no I/O. The format is Kafka's version 1, so Kafka's tools and KIP-405 remote storage can read
//! it:
//! ```text
//!  0  version          i16 = 1
//!  2  crc              u32   CRC-32C over 6..end
//!  6  entries          i32
//!     46 bytes for each retained batch of each producer, oldest first:
//!     producer_id i64 | epoch i16 | last_sequence i32 | last_offset i64 | offset_delta i32 | timestamp i64
//!     coordinator_epoch i32 | open_transaction i64 (-1: none)
//! ```
//! All fields are big-endian. Kafka writes only each producer's last batch, and keeps the last entry if it reads
//! several. Sakia writes every retained batch, so that a retry is still detected as a duplicate after recovery or
//! truncation.

use sakia_protocol::ids::{Offset, OffsetDelta, ProducerEpoch, ProducerId};
use smallvec::SmallVec;

use crate::limits::{PRODUCER_IDS_MAX, PRODUCER_WINDOW_BATCHES};
use crate::producers::{BatchMetadata, ProducerEntry, ProducerState};

const VERSION: i16 = 1;
const HEADER_BYTES: usize = 10;
const CRC_START: usize = 6;
const ENTRY_BYTES: usize = 46;

/// The reason that a producer snapshot failed validation.
#[derive(Clone, Copy, PartialEq, Eq, Debug, thiserror::Error)]
pub enum SnapshotError {
    /// The file is too short, or its size does not match its entry count.
    #[error("invalid snapshot size of {0} bytes")]
    Length(usize),
    /// The format version is not supported.
    #[error("unsupported snapshot version {0}, expected 1")]
    Version(i16),
    /// The CRC does not match the contents.
    #[error("checksum mismatch")]
    Checksum,
    /// An entry has an invalid negative field, is out of order, or refers to an offset beyond the snapshot's.
    #[error("entry {0} is invalid")]
    Entry(usize),
}

/// Serializes the producer state as a snapshot file.
#[must_use]
pub fn encode(producers: &ProducerState) -> Vec<u8> {
    let mut bytes = vec![0; HEADER_BYTES];
    let mut count: i32 = 0;
    for (id, producer) in producers.iter() {
        let (last, earlier) =
            producer.window.split_last().map_or((None, &[][..]), |(last, earlier)| (Some(last), earlier));
        for batch in earlier {
            push_entry(&mut bytes, id, producer, Some(batch), batch.timestamp_ms);
        }
        push_entry(&mut bytes, id, producer, last, producer.last_timestamp_ms);
        count += i32::try_from(earlier.len() + 1).expect("batch count fits in i32");
    }
    bytes[6..10].copy_from_slice(&count.to_be_bytes());
    let crc = crc32c::crc32c(&bytes[CRC_START..]);
    bytes[..2].copy_from_slice(&VERSION.to_be_bytes());
    bytes[2..6].copy_from_slice(&crc.to_be_bytes());
    bytes
}

fn push_entry(
    bytes: &mut Vec<u8>,
    id: ProducerId,
    producer: &ProducerEntry,
    batch: Option<&BatchMetadata>,
    timestamp_ms: i64,
) {
    let delta =
        batch.map_or(0, |batch| i32::try_from(batch.offset_delta.get()).expect("offset delta of a batch fits in i32"));
    bytes.extend_from_slice(&id.get().to_be_bytes());
    bytes.extend_from_slice(&producer.epoch.get().to_be_bytes());
    bytes.extend_from_slice(&batch.map_or(-1, |batch| batch.last_sequence).to_be_bytes());
    bytes.extend_from_slice(&Offset::to_wire(batch.map(|batch| batch.last_offset)).to_be_bytes());
    bytes.extend_from_slice(&delta.to_be_bytes());
    bytes.extend_from_slice(&timestamp_ms.to_be_bytes());
    bytes.extend_from_slice(&producer.coordinator_epoch.to_be_bytes());
    bytes.extend_from_slice(&Offset::to_wire(producer.open_transaction).to_be_bytes());
}

/// Parses a snapshot taken at offset `end`. A snapshot that refers to later offsets belongs to another log and is
/// rejected.
///
/// # Errors
/// Returns the failed check. The caller then uses an older snapshot and replays more of the log.
pub fn decode(bytes: &[u8], end: Offset) -> Result<ProducerState, SnapshotError> {
    let Some((head, entries)) = bytes.split_first_chunk::<HEADER_BYTES>() else {
        return Err(SnapshotError::Length(bytes.len()));
    };
    let &[v0, v1, c0, c1, c2, c3, n0, n1, n2, n3] = head;
    let version = i16::from_be_bytes([v0, v1]);
    if version != VERSION {
        return Err(SnapshotError::Version(version));
    }
    if crc32c::crc32c(&bytes[CRC_START..]) != u32::from_be_bytes([c0, c1, c2, c3]) {
        return Err(SnapshotError::Checksum);
    }
    let (entries, rest) = entries.as_chunks::<ENTRY_BYTES>();
    let count = usize::try_from(i32::from_be_bytes([n0, n1, n2, n3])).unwrap_or(usize::MAX);
    if !rest.is_empty() || entries.len() != count || count > PRODUCER_IDS_MAX * PRODUCER_WINDOW_BATCHES {
        return Err(SnapshotError::Length(bytes.len()));
    }
    let mut producers = ProducerState::default();
    for (at, entry) in entries.iter().enumerate() {
        let (id, producer) = decode_entry(entry).ok_or(SnapshotError::Entry(at))?;
        let last = producer.window.last().map(|batch| batch.last_offset).max(producer.open_transaction);
        if last >= Some(end) || !producers.restore(id, producer) {
            return Err(SnapshotError::Entry(at));
        }
    }
    Ok(producers)
}

fn decode_entry(entry: &[u8; ENTRY_BYTES]) -> Option<(ProducerId, ProducerEntry)> {
    let id = ProducerId::from_wire(i64::from_be_bytes(field(entry, 0)))?;
    let epoch = ProducerEpoch::from_wire(i16::from_be_bytes(field(entry, 8)))?;
    let last_sequence = i32::from_be_bytes(field(entry, 10));
    let last_offset = Offset::from_wire(i64::from_be_bytes(field(entry, 14)));
    let offset_delta = OffsetDelta::from_wire(i64::from(i32::from_be_bytes(field(entry, 22))))?;
    let timestamp_ms = i64::from_be_bytes(field(entry, 26));
    let mut window = SmallVec::new();
    if let (Some(last_offset), true) = (last_offset, last_sequence >= 0) {
        last_offset.since(Offset::new(offset_delta.get()))?;
        window.push(BatchMetadata { last_sequence, last_offset, offset_delta, timestamp_ms });
    }
    let coordinator_epoch = i32::from_be_bytes(field(entry, 34));
    let open_transaction = Offset::from_wire(i64::from_be_bytes(field(entry, 38)));
    Some((
        id,
        ProducerEntry {
            epoch,
            window,
            last_timestamp_ms: timestamp_ms,
            coordinator_epoch,
            open_transaction,
            last_marker: None,
        },
    ))
}

fn field<const N: usize>(entry: &[u8; ENTRY_BYTES], at: usize) -> [u8; N] {
    *entry[at..].first_chunk().expect("field must be within the entry")
}

#[cfg(test)]
mod tests {
    use super::*;

    const END: Offset = Offset::new(150);

    fn producers() -> ProducerState {
        let mut producers = ProducerState::default();
        for id in [0, 4000] {
            let written = BatchMetadata {
                last_sequence: 9,
                last_offset: Offset::new(109),
                offset_delta: OffsetDelta::new(9),
                timestamp_ms: 1_700_000_000_000,
            };
            let producer = ProducerEntry {
                epoch: ProducerEpoch::new(2),
                window: SmallVec::from_iter([written]),
                last_timestamp_ms: 1_700_000_000_000,
                coordinator_epoch: -1,
                open_transaction: (id > 0).then_some(Offset::new(100)),
                last_marker: None,
            };
            assert!(producers.restore(ProducerId::new(id), producer));
        }
        producers
    }

    /// Returns the state of one producer with `count` batches of ten records.
    fn with_window(count: i32) -> ProducerState {
        let mut producers = ProducerState::default();
        for number in 0..count {
            let written = BatchMetadata {
                last_sequence: 9 + number * 10,
                last_offset: Offset::new(109 + i64::from(number) * 10),
                offset_delta: OffsetDelta::new(9),
                timestamp_ms: i64::from(number),
            };
            let producer = ProducerEntry {
                epoch: ProducerEpoch::new(2),
                window: SmallVec::from_iter([written]),
                last_timestamp_ms: i64::from(number),
                coordinator_epoch: -1,
                open_transaction: None,
                last_marker: None,
            };
            producers.restore(ProducerId::new(7), producer);
        }
        producers
    }

    #[test]
    fn snapshot_round_trips() {
        assert_eq!(decode(&encode(&producers()), END), Ok(producers()));
        assert_eq!(decode(&encode(&ProducerState::default()), END), Ok(ProducerState::default()));
        assert_eq!(encode(&producers()).len(), HEADER_BYTES + 2 * ENTRY_BYTES);
    }

    #[test]
    fn snapshot_includes_all_retained_batches() {
        let producers = with_window(5);
        assert_eq!(producers.producer(ProducerId::new(7)).map(|producer| producer.window.len()), Some(5));
        assert_eq!(decode(&encode(&producers), END), Ok(producers));
    }

    #[test]
    fn out_of_order_entries_are_rejected() {
        let mut bytes = encode(&with_window(2));
        let (first, second) = bytes[HEADER_BYTES..].split_at_mut(ENTRY_BYTES);
        first.swap_with_slice(second);
        let crc = crc32c::crc32c(&bytes[CRC_START..]);
        bytes[2..6].copy_from_slice(&crc.to_be_bytes());
        assert_eq!(decode(&bytes, END), Err(SnapshotError::Entry(1)));
    }

    #[test]
    fn snapshot_of_longer_log_is_rejected() {
        let bytes = encode(&producers());
        assert_eq!(decode(&bytes, Offset::new(109)), Err(SnapshotError::Entry(0)));
        assert_eq!(decode(&bytes, Offset::new(110)), Ok(producers()));
    }

    #[test]
    fn encoding_matches_kafka_version_1() {
        let golden = include_bytes!("../testdata/two-producers.snapshot");
        assert_eq!(encode(&producers()), golden);
    }

    #[test]
    fn bit_flips_and_truncation_are_detected() {
        let bytes = encode(&producers());
        for len in 0..bytes.len() {
            assert!(decode(&bytes[..len], END).is_err(), "truncated at {len}");
        }
        for bit in 0..bytes.len() * 8 {
            let mut corrupt = bytes.clone();
            corrupt[bit / 8] ^= 1 << (bit % 8);
            assert!(decode(&corrupt, END).is_err(), "bit {bit}");
        }
    }
}
