//! The format of journal files. This module performs no I/O.
//!
//! A file is a sequence of records, one per group commit. Integers are big-endian.
//! ```text
//! record  journal_id u64 | crc32c u32 | version u8 | length u32 | sequence u64 | first_live u64 | entries
//! entry   topic_id [16] | partition i32 | segment i64 | position u32 | is_durable u8
//!         | topic_length u8 | batches_length u32 | topic | batches
//! ```
//! `length` is the size of the entries, and the checksum covers everything after itself. Files are overwritten in
//! place, so the records of an earlier use can follow the current ones. `first_live` tells them apart.

use bytes::{BufMut, Bytes, BytesMut};
use sakia_io::BLOCK;
use sakia_protocol::batch::crc::{self, crc32c};
use sakia_protocol::batch::{BatchHeader, slice_crc};
use sakia_protocol::binary::{Cursor, DecodeError};
use sakia_protocol::ids::{Offset, TopicIdPartition};

use crate::segment::Position;

pub(super) const VERSION: u8 = 0;
const HEADER_BYTES: usize = 33;
const CRC_START: usize = 8;
const CRC_END: usize = 12;

/// The size of a batch from which it is faster to derive its part of a record's checksum from its own than to read it.
const DERIVED_CRC_BYTES_MIN: usize = 4096;

/// Identifies the journal of one shard in one log directory, for the lifetime of one process.
///
/// The ID also marks the start of each record. It is random and never leaves the broker, so a producer cannot send data
/// that passes for a record.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub(super) struct JournalId(pub(super) u64);

impl JournalId {
    const DIR_PREFIX: &str = "journal.";

    pub(super) fn dir_name(self) -> String {
        format!("{}{:016x}", Self::DIR_PREFIX, self.0)
    }

    /// Parses the name of a journal's directory. Returns `None` for any other name.
    pub(super) fn from_dir_name(name: &str) -> Option<Self> {
        let id = Self(u64::from_str_radix(name.strip_prefix(Self::DIR_PREFIX)?, 16).ok()?);
        (id.dir_name() == name).then_some(id)
    }
}

#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub(super) struct RecordHeader {
    pub(super) journal: JournalId,
    /// The number of the record. It increases by one with each record, across files.
    pub(super) sequence: u64,
    /// The sequence of the oldest record that is still needed. The batches of earlier records are in their segments.
    pub(super) first_live: u64,
}

/// States that a segment contains `batches` at `position`.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub(crate) struct Entry<'a> {
    pub(crate) key: TopicIdPartition,
    pub(crate) topic: &'a str,
    /// The base offset of the segment.
    pub(crate) segment: Offset,
    pub(crate) position: Position,
    /// Whether a sync of the journal may stand in for a sync of the segment. The segment must then be synced before the
    /// entry is discarded.
    pub(crate) is_durable: bool,
    pub(crate) batches: &'a [u8],
}

/// Encodes one record at a time. The buffer is reused once the previous record has been dropped.
#[derive(Default)]
pub(crate) struct RecordBuilder {
    buffer: BytesMut,
    /// The checksum of the record's entries up to the position `summed_end` in the buffer.
    entries_crc: u32,
    summed_end: usize,
}

impl RecordBuilder {
    /// Returns the size of the record so far, which is 0 until the first entry is added.
    pub(super) fn len(&self) -> usize {
        self.buffer.len()
    }

    pub(crate) fn add(&mut self, entry: &Entry<'_>) {
        self.reserve_header();
        let buffer = &mut self.buffer;
        buffer.put_slice(entry.key.topic_id.as_bytes());
        buffer.put_i32(entry.key.partition.get());
        buffer.put_i64(entry.segment.get());
        buffer.put_u32(entry.position.get());
        buffer.put_u8(entry.is_durable.into());
        buffer.put_u8(u8::try_from(entry.topic.len()).expect("a topic name has at most 249 bytes"));
        buffer.put_u32(u32::try_from(entry.batches.len()).expect("an entry is smaller than a segment"));
        buffer.put_slice(entry.topic.as_bytes());
        if entry.batches.len() >= DERIVED_CRC_BYTES_MIN
            && BatchHeader::parse(entry.batches).is_ok_and(|first| first.len >= DERIVED_CRC_BYTES_MIN)
            && let Ok(batches_crc) = slice_crc(entry.batches)
        {
            self.entries_crc = crc::combine(self.sum_entries(), batches_crc, entry.batches.len());
            self.summed_end = self.buffer.len() + entry.batches.len();
        }
        self.buffer.put_slice(entry.batches);
    }

    /// Returns the checksum of everything in the buffer after the header.
    fn sum_entries(&self) -> u32 {
        crc::append(self.entries_crc, &self.buffer[self.summed_end..])
    }

    /// Completes the record and begins the next one. Returns the bytes to write at `position`, and the record's size.
    ///
    /// If the record is the first to reach its last block, zeros follow it to the end of that block, and later records
    /// overwrite them. To write only a part of an evicted page, the kernel would first read it, which stalls the shard.
    pub(super) fn finish(&mut self, header: RecordHeader, position: usize) -> (Bytes, usize) {
        self.reserve_header();
        self.complete_header(0, header, self.sum_entries());
        self.take(position)
    }

    /// Like [`Self::finish`], but an empty record with `seal_sequence` follows. An interrupted write leaves only
    /// its first bytes, so if the seal is valid and the record is not, the record is corrupt rather than torn.
    pub(super) fn finish_with_seal(
        &mut self,
        header: RecordHeader,
        seal_sequence: u64,
        position: usize,
    ) -> (Bytes, usize) {
        self.reserve_header();
        self.complete_header(0, header, self.sum_entries());
        let seal_start = self.buffer.len();
        self.buffer.put_bytes(0, HEADER_BYTES);
        self.complete_header(seal_start, RecordHeader { sequence: seal_sequence, ..header }, crc32c(&[]));
        self.take(position)
    }

    /// Fills in the header of the record that extends from `start` to the end of the buffer.
    fn complete_header(&mut self, start: usize, header: RecordHeader, entries_crc: u32) {
        let record = &mut self.buffer[start..];
        let length = u32::try_from(record.len() - HEADER_BYTES).expect("a record is smaller than a segment");
        let mut fields = &mut record[..HEADER_BYTES];
        fields.put_u64(header.journal.0);
        fields.put_u32(0);
        fields.put_u8(VERSION);
        fields.put_u32(length);
        fields.put_u64(header.sequence);
        fields.put_u64(header.first_live);
        let crc = crc::combine(crc32c(&record[CRC_END..HEADER_BYTES]), entries_crc, record.len() - HEADER_BYTES);
        record[CRC_START..CRC_END].copy_from_slice(&crc.to_be_bytes());
    }

    fn take(&mut self, position: usize) -> (Bytes, usize) {
        let len = self.buffer.len();
        if position + len > position.next_multiple_of(BLOCK) {
            self.buffer.resize((position + len).next_multiple_of(BLOCK) - position, 0);
        }
        (self.buffer.split().freeze(), len)
    }

    fn reserve_header(&mut self) {
        if self.buffer.is_empty() {
            // Return to the start of the allocation, which is still in the CPU cache. Requesting more than the
            // remaining capacity is what makes `BytesMut` do so.
            let _ = self.buffer.try_reclaim(self.buffer.capacity() + 1);
            self.buffer.put_bytes(0, HEADER_BYTES);
            self.entries_crc = crc32c(&[]);
            self.summed_end = HEADER_BYTES;
        }
    }
}

/// A record with a valid checksum.
#[derive(Clone, PartialEq, Eq, Debug)]
pub(super) struct Record {
    pub(super) header: RecordHeader,
    pub(super) version: u8,
    pub(super) body: Bytes,
}

/// A record has a valid checksum but cannot be decoded.
#[derive(Clone, Copy, PartialEq, Eq, Debug, thiserror::Error)]
#[error(
    "journal record of version {0} cannot be decoded; start the version of Sakia that wrote it and stop it cleanly"
)]
pub(super) struct UnsupportedRecord(u8);

impl Record {
    pub(super) fn entries(&self) -> Result<Vec<Entry<'_>>, UnsupportedRecord> {
        let unsupported = UnsupportedRecord(self.version);
        if self.version != VERSION {
            return Err(unsupported);
        }
        let mut input = Cursor::new(&self.body);
        let mut entries = Vec::new();
        while !input.is_empty() {
            entries.push(decode_entry(&mut input).map_err(|_| unsupported)?);
        }
        Ok(entries)
    }
}

/// Returns the valid records in a file. Torn and corrupt data is skipped.
pub(super) fn valid_records(file: &Bytes, journal: JournalId) -> Vec<Record> {
    let marker = journal.0.to_be_bytes();
    let mut at = 0;
    let mut records = Vec::new();
    while let Some(skipped) = file[at..].windows(marker.len()).position(|window| window == marker) {
        at += skipped;
        match decode_record(&file.slice(at..)) {
            Ok(record) => {
                at += HEADER_BYTES + record.body.len();
                records.push(record);
            }
            Err(_) => at += 1,
        }
    }
    records
}

fn decode_record(bytes: &Bytes) -> Result<Record, DecodeError> {
    let mut input = Cursor::new(bytes);
    let journal = JournalId(input.read()?);
    let crc: u32 = input.read()?;
    let version = input.read()?;
    let len = input.count()?;
    let header = RecordHeader { journal, sequence: input.read()?, first_live: input.read()? };
    let body = bytes.slice_ref(input.bytes(len)?);
    if crc32c(&bytes[CRC_END..HEADER_BYTES + len]) != crc {
        return Err(DecodeError::Checksum("journal record"));
    }
    Ok(Record { header, version, body })
}

fn decode_entry<'a>(input: &mut Cursor<'a>) -> Result<Entry<'a>, DecodeError> {
    let key = input.read()?;
    let segment = input.read()?;
    let position = Position::from_len(input.read::<u32>()?.into()).ok_or(DecodeError::Invalid("position"))?;
    let is_durable = input.read()?;
    let topic_len: u8 = input.read()?;
    let batches_len = input.count()?;
    let topic = str::from_utf8(input.bytes(topic_len.into())?).map_err(|_| DecodeError::Invalid("topic"))?;
    Ok(Entry { key, topic, segment, position, is_durable, batches: input.bytes(batches_len)? })
}

#[cfg(test)]
mod tests {
    use sakia_protocol::batch::{BatchBuilder, Compression, NewRecord, TimestampSource};
    use sakia_protocol::ids::{LeaderEpoch, PartitionIndex, Uuid};

    use super::*;

    const JOURNAL: JournalId = JournalId(0x0102_0304_0506_0708);

    fn entry(batches: &[u8]) -> Entry<'_> {
        let key = TopicIdPartition { topic_id: Uuid::from_bytes([7; 16]), partition: PartitionIndex::new(3) };
        Entry { key, topic: "t", segment: Offset::new(9), position: Position::new(300), is_durable: true, batches }
    }

    fn record(sequence: u64, entries: &[Entry<'_>]) -> Bytes {
        let mut builder = RecordBuilder::default();
        entries.iter().for_each(|entry| builder.add(entry));
        let (bytes, len) = builder.finish(RecordHeader { journal: JOURNAL, sequence, first_live: 2 }, 0);
        bytes.slice(..len)
    }

    fn sequences(file: Vec<u8>) -> Vec<u64> {
        valid_records(&file.into(), JOURNAL).iter().map(|record| record.header.sequence).collect()
    }

    #[test]
    fn record_has_the_documented_layout() {
        let checked: &[&[u8]] = &[
            &[0, 0, 0, 0, 42],
            &[0, 0, 0, 0, 0, 0, 0, 5],
            &[0, 0, 0, 0, 0, 0, 0, 2],
            &[7; 16],
            &[0, 0, 0, 3],
            &[0, 0, 0, 0, 0, 0, 0, 9],
            &[0, 0, 1, 44],
            &[1, 1, 0, 0, 0, 3],
            b"tabc",
        ];
        let checked = checked.concat();
        let expected = [&[1, 2, 3, 4, 5, 6, 7, 8], &crc32c(&checked).to_be_bytes()[..], &checked].concat();
        assert_eq!(record(5, &[entry(b"abc")]), expected);
    }

    #[test]
    fn records_round_trip() {
        let entries = [entry(b"abc"), Entry { is_durable: false, topic: "orders", ..entry(&[1; 5000]) }];
        let records = valid_records(&[record(5, &entries), record(6, &[])].concat().into(), JOURNAL);
        assert_eq!(records[0].header, RecordHeader { journal: JOURNAL, sequence: 5, first_live: 2 });
        assert_eq!(records[0].entries().unwrap(), entries);
        assert_eq!((records.len(), records[1].entries().unwrap().len()), (2, 0));
    }

    #[test]
    fn checksum_that_is_derived_from_the_batches_equals_that_of_their_bytes() {
        let batch = |base, value_len| {
            let mut builder = BatchBuilder::new(Compression::None);
            builder.push(NewRecord { value: Some(&vec![7; value_len]), ..NewRecord::default() });
            builder
                .build()
                .place(Offset::new(base), LeaderEpoch::new(0), TimestampSource::FromRecords)
                .to_bytes()
                .to_vec()
        };
        let large = batch(0, DERIVED_CRC_BYTES_MIN);
        let several = [batch(1, 5000), batch(2, 1), batch(3, 70_000)].concat();
        assert!(slice_crc(&large).is_ok() && slice_crc(&several).is_ok());
        let small = batch(4, 10);
        let mut builder = RecordBuilder::default();
        for contents in [vec![&large], vec![&small, &several, &large, &small], vec![], vec![&small]] {
            contents.iter().for_each(|batches| builder.add(&entry(batches)));
            let header = RecordHeader { journal: JOURNAL, sequence: 5, first_live: 2 };
            assert_eq!(sequences(builder.finish_with_seal(header, 6, 0).0.to_vec()), [5, 6]);
        }
    }

    #[test]
    fn corruption_of_any_byte_affects_only_its_record() {
        let records = [5, 6, 7].map(|sequence| record(sequence, &[entry(b"abc")]));
        let len = records[0].len();
        for at in len..2 * len {
            let mut file = records.concat();
            file[at] ^= 0x40;
            assert_eq!(sequences(file), [5, 7], "byte {at}");
            assert_eq!(sequences(records.concat()[..at].to_vec()), [5], "torn at byte {at}");
        }
    }

    #[test]
    fn record_of_another_version_is_an_error() {
        let mut file = record(5, &[]).to_vec();
        file[CRC_END] = 1;
        let crc = crc32c(&file[CRC_END..]);
        file[CRC_START..CRC_END].copy_from_slice(&crc.to_be_bytes());
        assert_eq!(valid_records(&file.into(), JOURNAL)[0].entries(), Err(UnsupportedRecord(1)));
    }

    #[test]
    fn directory_name_round_trips() {
        assert_eq!(JournalId::from_dir_name("journal.0102030405060708"), Some(JOURNAL));
        for name in ["journal.0102030405060708-delete", "journal.1", "journal.a-0", "orders-0"] {
            assert_eq!(JournalId::from_dir_name(name), None, "{name}");
        }
    }

    #[test]
    fn first_write_to_a_block_covers_all_of_it() {
        let written_end = |position| {
            let header = RecordHeader { journal: JOURNAL, sequence: 1, first_live: 1 };
            let (bytes, len) = RecordBuilder::default().finish(header, position);
            assert!(len == HEADER_BYTES && bytes[len..].iter().all(|byte| *byte == 0));
            position + bytes.len()
        };
        let positions = [0, 100, BLOCK - HEADER_BYTES, BLOCK - 1, BLOCK];
        assert_eq!(positions.map(written_end), [BLOCK, 100 + HEADER_BYTES, BLOCK, 2 * BLOCK, 2 * BLOCK]);
    }
}
