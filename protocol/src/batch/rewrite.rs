//! Rewrites a stored batch with some of its records, for log compaction.
//!
//! The result keeps the batch's offset range, leader epoch, producer fields, flags and codec. Records are copied in
//! their encoded form. It has a new CRC, so the caller must have verified the old one.

use std::ops::Range;

use super::compression::{Compression, compress};
use super::cursor::{Cursor, MalformedRecord};
use super::header::{Attributes, BatchHeader, HEADER_LEN, NO_TIMESTAMP_MS};
use super::record::{put_varint, put_varlong};
use super::records::{BatchRecords, PlacedRecord, RecordsError};

/// The records of one batch that [`BatchRecords::select`] has chosen. Reusing the value avoids allocations.
#[derive(Debug, Default)]
pub struct RecordSelection {
    /// The positions of each run of chosen records in the decompressed body.
    runs: Vec<Range<usize>>,
    count: u32,
    max_timestamp_ms: i64,
}

impl RecordSelection {
    pub fn count(&self) -> u32 {
        self.count
    }
}

impl BatchRecords<'_> {
    /// Replaces `selection` with the records for which `is_chosen` returns `true`.
    ///
    /// # Errors
    /// A [`RecordsError`] if a record cannot be parsed. `selection` then holds only the records chosen before it.
    pub fn select(
        &self,
        selection: &mut RecordSelection,
        mut is_chosen: impl FnMut(&PlacedRecord<'_>) -> bool,
    ) -> Result<(), RecordsError> {
        selection.runs.clear();
        selection.count = 0;
        selection.max_timestamp_ms = NO_TIMESTAMP_MS;
        let mut records = self.iter();
        let mut start = 0;
        while let Some(record) = records.next() {
            let record = record?;
            let end = records.position();
            if is_chosen(&record) {
                match selection.runs.last_mut() {
                    Some(run) if run.end == start => run.end = end,
                    _ => selection.runs.push(start..end),
                }
                selection.count += 1;
                selection.max_timestamp_ms = selection.max_timestamp_ms.max(record.timestamp_ms);
            }
            start = end;
        }
        Ok(())
    }

    /// Appends a batch with the selected records of this one to `out`, and returns its header. With
    /// `delete_horizon_ms`, the batch gets that delete horizon (KIP-534).
    ///
    /// # Panics
    /// Panics if `selection` is empty or belongs to another batch.
    pub fn rewrite(
        &self,
        selection: &RecordSelection,
        delete_horizon_ms: Option<i64>,
        out: &mut Vec<u8>,
    ) -> BatchHeader {
        assert!(selection.count > 0, "a batch without records must be written with `write_empty_batch`");
        let old = self.header();
        let mut header =
            BatchHeader { record_count: selection.count, max_timestamp_ms: selection.max_timestamp_ms, ..*old };
        let start = out.len();
        out.extend_from_slice(&[0; HEADER_LEN]);
        let runs = selection.runs.iter().map(|run| &self.body[run.clone()]);
        if let Some(horizon_ms) = delete_horizon_ms {
            header.attributes = old.attributes.with_delete_horizon();
            header.base_timestamp_ms = horizon_ms;
            for run in runs {
                rebase_timestamps(run, old.base_timestamp_ms, horizon_ms, out).expect("selected records are valid");
            }
        } else {
            runs.for_each(|run| out.extend_from_slice(run));
        }
        if old.compression() != Compression::None {
            let compressed = compress(old.compression(), &out[start + HEADER_LEN..]);
            out.truncate(start + HEADER_LEN);
            out.extend_from_slice(&compressed);
        }
        header.seal(&mut out[start..])
    }
}

/// Appends a batch without records to `out`, and returns its header. It keeps the offset range, leader epoch, largest
/// timestamp and producer fields of `old`, and is transactional only if it has a producer.
pub fn write_empty_batch(old: &BatchHeader, out: &mut Vec<u8>) -> BatchHeader {
    let mut attributes = Attributes::default().with_timestamp_type(old.attributes.timestamp_type());
    if old.attributes.is_transactional() && old.producer.is_some() {
        attributes = attributes.with_transactional();
    }
    let start = out.len();
    out.extend_from_slice(&[0; HEADER_LEN]);
    BatchHeader { attributes, base_timestamp_ms: NO_TIMESTAMP_MS, record_count: 0, ..*old }.seal(&mut out[start..])
}

/// Appends encoded records to `out`, with timestamp deltas that are relative to `to_ms` instead of `from_ms`.
fn rebase_timestamps(records: &[u8], from_ms: i64, to_ms: i64, out: &mut Vec<u8>) -> Result<(), MalformedRecord> {
    let mut records = Cursor::new(records);
    let mut delta = Vec::new();
    while records.remaining() > 0 {
        let mut record = Cursor::new(records.varint_bytes()?.unwrap_or_default());
        let attributes = record.byte()?;
        delta.clear();
        put_varlong(&mut delta, from_ms.saturating_add(record.varlong()?).saturating_sub(to_ms));
        let rest = record.take(record.remaining())?;
        put_varint(out, i32::try_from(1 + delta.len() + rest.len()).expect("record must be smaller than 2 GiB"));
        out.push(attributes);
        out.extend_from_slice(&delta);
        out.extend_from_slice(rest);
    }
    Ok(())
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::batch::{BatchBuilder, BatchProducer, Header, NewRecord, TimestampSource, scan};
    use crate::ids::{LeaderEpoch, Offset, ProducerEpoch, ProducerId};

    /// Returns a transactional batch at offsets 100..105 with the timestamps 1000 to 1004.
    fn stored(codec: Compression) -> bytes::Bytes {
        let producer = BatchProducer { id: ProducerId::new(7), epoch: ProducerEpoch::new(2), base_sequence: Some(30) };
        let mut builder = BatchBuilder::new(codec).producer(producer).transactional();
        let headers = [Header { key: b"h", value: None }];
        for number in 0..5_u8 {
            let timestamp_ms = 1000 + i64::from(number);
            builder.push(NewRecord { timestamp_ms, key: Some(&[number]), value: Some(b"v"), headers: &headers });
        }
        builder.build().place(Offset::new(100), LeaderEpoch::new(3), TimestampSource::FromRecords).to_bytes()
    }

    #[test]
    fn rewritten_batch_keeps_its_identity_and_the_selected_records() {
        let contents = |record: PlacedRecord<'_>| {
            (
                record.offset.get(),
                record.timestamp_ms,
                record.record.key.map(<[u8]>::to_vec),
                record.record.headers.len(),
            )
        };
        for codec in Compression::ALL {
            for horizon_ms in [None, Some(90_000_000), Some(i64::MAX)] {
                let bytes = stored(codec);
                let batch = BatchRecords::open(&bytes, 1000).unwrap();
                let mut selection = RecordSelection::default();
                batch.select(&mut selection, |record| matches!(record.offset.get(), 100 | 102 | 103)).unwrap();
                let mut out = vec![9];
                let header = batch.rewrite(&selection, horizon_ms, &mut out);
                assert_eq!(scan(&out[1..]).next().unwrap().header, header);
                let identity =
                    |h: &BatchHeader| (h.base_offset, h.next_offset(), h.leader_epoch, h.producer, h.compression());
                assert_eq!(identity(&header), identity(batch.header()));
                assert_eq!((header.max_timestamp_ms, header.delete_horizon_ms()), (1003, horizon_ms));
                let rewritten = BatchRecords::open(&out[1..], 1000).unwrap();
                let records: Vec<_> = rewritten.iter().map(|record| contents(record.unwrap())).collect();
                assert_eq!(records, [0, 2, 3].map(|n| (100 + i64::from(n), 1000 + i64::from(n), Some(vec![n]), 1)));
            }
        }
    }

    #[test]
    fn empty_batch_is_transactional_only_with_its_producer() {
        let old = BatchHeader::parse(&stored(Compression::Zstd)).unwrap();
        for producer in [old.producer, None] {
            let mut out = Vec::new();
            let header = write_empty_batch(&BatchHeader { producer, ..old }, &mut out);
            assert_eq!(scan(&out).next().unwrap().header, header);
            assert_eq!(
                (header.len, header.next_offset(), header.max_timestamp_ms),
                (HEADER_LEN, Offset::new(105), 1004)
            );
            assert_eq!(
                (header.attributes.is_transactional(), header.compression()),
                (producer.is_some(), Compression::None)
            );
        }
    }
}
