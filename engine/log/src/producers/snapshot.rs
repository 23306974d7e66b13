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

use bytes::Bytes;
use sakia_io::blocking;
use sakia_protocol::batch::crc::crc32c;
use sakia_protocol::binary::{Binary, Cursor, DecodeError, binary_struct};
use sakia_protocol::ids::{Offset, OffsetDelta, ProducerId};
use smallvec::SmallVec;

use crate::limits::{PRODUCER_WINDOW_BATCHES, PRODUCERS_ON_SHARD_MAX, PRODUCERS_PER_LOG_MAX};
use crate::producers::{BatchMetadata, ProducerEntry, ProducerState};

const VERSION: i16 = 1;
const HEADER_BYTES: usize = 10;
const CRC_START: usize = 6;
const ENTRY_BYTES: usize = 46;

const _: () = assert!(
    PRODUCERS_PER_LOG_MAX * PRODUCER_WINDOW_BATCHES * ENTRY_BYTES < 1 << 31,
    "a snapshot must leave space in a segment manifest, whose length is a u32"
);

struct Header {
    version: i16,
    crc: u32,
    count: i32,
}

binary_struct!(Header { version, crc, count });

#[derive(Clone, Copy, PartialEq, Eq, Debug, thiserror::Error)]
pub enum SnapshotError {
    /// The file is too short, or its size does not match its entry count.
    #[error("invalid snapshot size of {0} bytes")]
    Length(usize),
    #[error("unsupported snapshot version {0}, expected 1")]
    Version(i16),
    #[error("checksum mismatch")]
    Checksum,
    /// An entry has an invalid negative field, is out of order, or refers to an offset beyond the snapshot's.
    #[error("entry {0} is invalid")]
    Entry(usize),
}

/// Returns the length of what [`encode`] would return, in constant time.
pub fn encoded_len(producers: &ProducerState) -> usize {
    HEADER_BYTES + producers.snapshot_entries * ENTRY_BYTES
}

pub fn encode(producers: &ProducerState) -> Vec<u8> {
    let mut bytes = Vec::with_capacity(encoded_len(producers));
    bytes.resize(HEADER_BYTES, 0);
    let mut count: i32 = 0;
    for (id, producer) in producers.iter() {
        let producer = &producer;
        let (last, earlier) =
            producer.window.split_last().map_or((None, &[][..]), |(last, earlier)| (Some(last), earlier));
        for batch in earlier {
            push_entry(&mut bytes, id, producer, Some(batch), batch.timestamp_ms);
        }
        push_entry(&mut bytes, id, producer, last, producer.last_timestamp_ms);
        count += i32::try_from(earlier.len() + 1).expect("batch count fits in i32");
    }
    bytes[6..10].copy_from_slice(&count.to_be_bytes());
    let crc = crc32c(&bytes[CRC_START..]);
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
    id.put(bytes);
    producer.epoch.put(bytes);
    batch.map_or(-1, |batch| batch.last_sequence).put(bytes);
    Offset::to_wire(batch.map(|batch| batch.last_offset)).put(bytes);
    delta.put(bytes);
    timestamp_ms.put(bytes);
    producer.coordinator_epoch.put(bytes);
    Offset::to_wire(producer.open_transaction).put(bytes);
}

/// Checks the version, the size and the checksum of a snapshot, which takes a small part of the time to decode it.
///
/// # Errors
/// Returns the failed check.
pub fn verify(bytes: &[u8]) -> Result<(), SnapshotError> {
    verified_entries(bytes).map(drop)
}

fn verified_entries(bytes: &[u8]) -> Result<&[[u8; ENTRY_BYTES]], SnapshotError> {
    let wrong_length = SnapshotError::Length(bytes.len());
    let Header { version, crc, count } = Cursor::new(bytes).read().map_err(|_| wrong_length)?;
    if version != VERSION {
        return Err(SnapshotError::Version(version));
    }
    if crc32c(&bytes[CRC_START..]) != crc {
        return Err(SnapshotError::Checksum);
    }
    let (entries, rest) = bytes[HEADER_BYTES..].as_chunks::<ENTRY_BYTES>();
    let count = usize::try_from(count).unwrap_or(usize::MAX);
    if !rest.is_empty() || entries.len() != count {
        return Err(wrong_length);
    }
    Ok(entries)
}

/// Like [`decode`], but runs on the blocking pool if the snapshot is large.
///
/// # Errors
/// Returns the failed check.
pub async fn load(bytes: Bytes, end: Offset) -> Result<ProducerState, SnapshotError> {
    let is_large = bytes.len() > PRODUCERS_ON_SHARD_MAX * ENTRY_BYTES;
    if is_large { blocking(move || decode(&bytes, end)).await } else { decode(&bytes, end) }
}

/// Parses a snapshot taken at offset `end`. A snapshot that refers to later offsets belongs to another log and is
/// rejected.
///
/// # Errors
/// Returns the failed check. The caller then uses an older snapshot and replays more of the log.
pub fn decode(bytes: &[u8], end: Offset) -> Result<ProducerState, SnapshotError> {
    let entries = verified_entries(bytes)?;
    let mut producers = ProducerState::default();
    let mut previous: Option<ProducerEntry> = None;
    for (at, entry) in entries.iter().enumerate() {
        let invalid = SnapshotError::Entry(at);
        let (id, mut producer) = decode_entry(&mut Cursor::new(entry)).map_err(|_| invalid)?;
        if producer.last_offset().max(producer.open_transaction) >= Some(end) {
            return Err(invalid);
        }
        if let Some(previous) = previous.take() {
            let is_increasing = previous.epoch == producer.epoch && previous.last_offset() < producer.last_offset();
            if !is_increasing || previous.window.len() == PRODUCER_WINDOW_BATCHES {
                return Err(invalid);
            }
            producer.window.insert_many(0, previous.window);
        }
        let has_more_batches = entries.get(at + 1).is_some_and(|next| next.starts_with(&id.get().to_be_bytes()));
        if has_more_batches {
            previous = Some(producer);
        } else if !producers.restore(id, &producer) {
            return Err(invalid);
        }
    }
    Ok(producers)
}

fn decode_entry(input: &mut Cursor<'_>) -> Result<(ProducerId, ProducerEntry), DecodeError> {
    let invalid_delta = DecodeError::Invalid("offset delta");
    let id = input.read()?;
    let epoch = input.read()?;
    let last_sequence = input.read()?;
    let last_offset = Offset::from_wire(input.read()?);
    let offset_delta = OffsetDelta::from_wire(input.read::<i32>()?.into()).ok_or(invalid_delta)?;
    let timestamp_ms = input.read()?;
    let mut window = SmallVec::new();
    if let Some(last_offset) = last_offset
        && last_sequence >= 0
    {
        last_offset.since(Offset::new(offset_delta.get())).ok_or(invalid_delta)?;
        window.push(BatchMetadata { last_sequence, last_offset, offset_delta, timestamp_ms });
    }
    let producer = ProducerEntry {
        epoch,
        window,
        last_timestamp_ms: timestamp_ms,
        coordinator_epoch: input.read()?,
        open_transaction: Offset::from_wire(input.read()?),
        last_marker: None,
    };
    Ok((id, producer))
}

#[cfg(test)]
mod tests {
    use sakia_protocol::ids::ProducerEpoch;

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
            assert!(producers.restore(ProducerId::new(id), &producer));
        }
        producers
    }

    /// Returns the state of one producer with `count` batches of ten records.
    fn with_window(count: i32) -> ProducerState {
        let mut producer = ProducerEntry::new(ProducerEpoch::new(2));
        for number in 0..count {
            producer.last_timestamp_ms = i64::from(number);
            producer.window.push(BatchMetadata {
                last_sequence: 9 + number * 10,
                last_offset: Offset::new(109 + i64::from(number) * 10),
                offset_delta: OffsetDelta::new(9),
                timestamp_ms: i64::from(number),
            });
        }
        let mut producers = ProducerState::default();
        assert!(producers.restore(ProducerId::new(7), &producer));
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
        let crc = crc32c(&bytes[CRC_START..]);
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
        let golden = include_bytes!("../../testdata/two-producers.snapshot");
        assert_eq!(encode(&producers()), golden);
    }

    #[test]
    fn bit_flips_and_truncation_are_detected() {
        let bytes = encode(&producers());
        for len in 0..bytes.len() {
            assert!(decode(&bytes[..len], END).is_err(), "truncated at {len}");
            assert!(verify(&bytes[..len]).is_err(), "truncated at {len}");
        }
        for bit in 0..bytes.len() * 8 {
            let mut corrupt = bytes.clone();
            corrupt[bit / 8] ^= 1 << (bit % 8);
            assert!(decode(&corrupt, END).is_err(), "bit {bit}");
            assert!(verify(&corrupt).is_err(), "bit {bit}");
        }
    }
}
