//! Counts, and optionally verifies, the records that a fetch returned for one partition.

use std::collections::HashMap;

use sakia_protocol::batch::crc::crc32c;
use sakia_protocol::batch::{
    BatchHeader, BatchRecords, CRC_START, Compression, DECOMPRESSED_BYTES_MAX, HEADER_LEN, RecordsError,
};
use usize_cast::FromUsize;

use crate::load::verify::Ledger;

const KNOWN_BODIES_MAX: usize = 1 << 14;

/// A number of records and the size of their keys and values.
#[derive(Clone, Copy, PartialEq, Eq, Debug, Default)]
pub(super) struct RecordCount {
    pub records: u32,
    pub bytes: u64,
}

#[derive(Default)]
pub(super) struct RecordReader {
    /// The contents of compressed bodies by their CRC and length. Prebuilt bodies recur, and are decompressed once.
    known_bodies: HashMap<(u32, usize), RecordCount>,
}

impl RecordReader {
    /// Calls `on_batch` with the new records of each complete batch, and returns the next offset to fetch.
    ///
    /// The first batch may begin before `fetch_offset`. Any other record that repeats an offset is not new either, but
    /// it is passed to the ledger, which reports it as a duplicate.
    pub(super) fn read(
        &mut self,
        mut bytes: &[u8],
        fetch_offset: i64,
        mut ledger: Option<&mut Ledger>,
        mut on_batch: impl FnMut(&BatchHeader, RecordCount),
    ) -> Result<i64, RecordsError> {
        let mut next_offset = fetch_offset;
        while bytes.len() >= HEADER_LEN {
            let header = BatchHeader::parse(bytes)?;
            let Some((batch, rest)) = bytes.split_at_checked(header.len) else { break };
            bytes = rest;
            if !header.attributes.is_control() {
                let count = match ledger.as_deref_mut() {
                    Some(ledger) => verify(&header, batch, next_offset, next_offset == fetch_offset, ledger),
                    None => self.count(&header, batch, next_offset)?,
                };
                on_batch(&header, count);
            }
            next_offset = next_offset.max(header.next_offset().get());
        }
        Ok(next_offset)
    }

    fn count(&mut self, header: &BatchHeader, batch: &[u8], next_offset: i64) -> Result<RecordCount, RecordsError> {
        if header.compression() == Compression::None || header.base_offset.get() < next_offset {
            return visit_records(batch, next_offset, |_, _, _| {});
        }
        let key = (crc32c(&batch[HEADER_LEN..]), batch.len());
        if let Some(count) = self.known_bodies.get(&key) {
            return Ok(*count);
        }
        let count = visit_records(batch, next_offset, |_, _, _| {})?;
        if self.known_bodies.len() == KNOWN_BODIES_MAX {
            self.known_bodies.clear();
        }
        self.known_bodies.insert(key, count);
        Ok(count)
    }
}

fn verify(header: &BatchHeader, batch: &[u8], next_offset: i64, is_first: bool, ledger: &mut Ledger) -> RecordCount {
    let may_have_prefix = is_first && header.next_offset().get() > next_offset;
    let visited = visit_records(batch, next_offset, |offset, key, value| {
        if offset >= next_offset || !may_have_prefix {
            ledger.consume(offset, key, value);
        }
    });
    let offset = header.base_offset;
    match &visited {
        Err(error) => ledger.report_corrupt(|| format!("the batch at offset {offset} is corrupt: {error}")),
        Ok(_) if crc32c(&batch[CRC_START..]) != header.crc => {
            ledger.report_corrupt(|| format!("the batch at offset {offset} has the wrong CRC"));
        }
        Ok(_) => {}
    }
    visited.unwrap_or_default()
}

/// Calls `visit` with the offset, key and value of every record, and counts those from `next_offset` on.
fn visit_records(
    batch: &[u8],
    next_offset: i64,
    mut visit: impl FnMut(i64, &[u8], &[u8]),
) -> Result<RecordCount, RecordsError> {
    let mut count = RecordCount::default();
    for placed in &BatchRecords::open(batch, DECOMPRESSED_BYTES_MAX)? {
        let placed = placed?;
        let key = placed.record.key.unwrap_or_default();
        let value = placed.record.value.unwrap_or_default();
        visit(placed.offset.get(), key, value);
        if placed.offset.get() >= next_offset {
            count.records += 1;
            count.bytes += u64::from_usize(key.len() + value.len());
        }
    }
    Ok(count)
}

#[cfg(test)]
mod tests {
    use sakia_protocol::batch::{BatchBuilder, NewRecord};

    use super::*;
    use crate::load::cluster::PartitionTable;
    use crate::load::verify::{Stamp, Verifier};

    /// Builds a batch of two 20-byte records whose sequence numbers equal their offsets.
    fn batch(mut builder: BatchBuilder, base_offset: u64) -> Vec<u8> {
        for sequence in base_offset..base_offset + 2 {
            let mut value = [0; 20];
            Stamp { run_id: 1, producer: 0, sequence }.write(0, b"", &mut value);
            builder.push(NewRecord { value: Some(&value), ..Default::default() });
        }
        let mut bytes = builder.build().bytes().to_vec();
        bytes[..8].copy_from_slice(&base_offset.to_be_bytes());
        bytes
    }

    fn response(codec: Compression, base_offsets: &[u64]) -> Vec<u8> {
        base_offsets.iter().flat_map(|offset| batch(BatchBuilder::new(codec), *offset)).collect()
    }

    /// Verifies records 0 to 5, and returns the numbers of lost, duplicated and corrupt ones.
    fn verify_fetches(fetches: &[(i64, Vec<u8>)]) -> [u64; 3] {
        let verifier = Verifier::new(1, Some(1));
        verifier.ledger(0).acknowledge(0, 0..6, Some(0));
        for (offset, bytes) in fetches {
            RecordReader::default().read(bytes, *offset, Some(&mut verifier.ledger(0)), |_, _| {}).unwrap();
        }
        let result = verifier.report(&PartitionTable::new([("orders".to_owned(), 1)]), true);
        [result.lost, result.duplicated, result.corrupt]
    }

    #[test]
    fn prefix_control_batch_and_partial_batch_are_not_counted() {
        for codec in [Compression::None, Compression::Lz4] {
            let control = batch(BatchBuilder::new(Compression::None).control(), 4);
            let bytes = [response(codec, &[0, 2]), control, response(codec, &[6])].concat();
            let mut reader = RecordReader::default();
            for (fetch_offset, records) in [(0, 2), (1, 1), (0, 2)] {
                let mut counts = Vec::new();
                let next = reader.read(&bytes[..bytes.len() - 1], fetch_offset, None, |_, count| counts.push(count));
                let expected = [records, 2].map(|records| RecordCount { records, bytes: 20 * u64::from(records) });
                assert_eq!((next.unwrap(), counts), (6, expected.to_vec()));
            }
        }
    }

    #[test]
    fn dropped_repeated_and_altered_batches_are_violations() {
        let response = |base_offsets| response(Compression::None, base_offsets);
        assert_eq!(verify_fetches(&[(0, response(&[0])), (2, response(&[2, 4]))]), [0, 0, 0]);
        assert_eq!(verify_fetches(&[(0, response(&[0, 4]))]), [2, 0, 0]);
        assert_eq!(verify_fetches(&[(0, response(&[0, 2, 2, 4]))]), [0, 2, 0]);
        assert_eq!(verify_fetches(&[(0, response(&[0])), (2, response(&[0, 2, 4]))]), [0, 2, 0]);
        let mut altered = response(&[0, 2, 4]);
        altered[30] ^= 1;
        assert_eq!(verify_fetches(&[(0, altered)]), [0, 0, 1]);
    }

    #[test]
    fn prefix_before_the_fetch_offset_is_not_a_duplicate() {
        let response = |base_offsets| response(Compression::None, base_offsets);
        assert_eq!(verify_fetches(&[(0, response(&[0])), (2, response(&[1, 3, 5]))]), [0, 0, 0]);
    }
}
