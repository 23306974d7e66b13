//! Decodes the batches of a fetch response into the entries of a page.
//!
//! This module runs on the blocking pool. Its memory and CPU time are bounded whatever the batches decompress to.

use std::cell::Cell;
use std::collections::VecDeque;
use std::ops::Range;
use std::sync::Arc;

use sakia_protocol::batch::{BatchHeader, BatchRecords, DecompressError, Record, RecordsError, headers};
use sakia_protocol::consumer::AbortedTransactions;
use sakia_protocol::messages::fetch::AbortedTransaction;
use serde::Serialize;

use super::Direction;
use super::payload::Payload;
use super::schemas::PageDecoder;
use super::search::Search;
use crate::templates::escaped_len;

/// A batch that decompresses to more than this is not shown. Decoding a response also stops after this many bytes.
const DECOMPRESSED_BYTES_MAX: usize = 8 << 20;

/// The least that a record or a header counts towards [`DECOMPRESSED_BYTES_MAX`].
const OVERHEAD_BYTES: usize = 8;

/// How much of a record is shown. Sizes are in bytes of HTML.
#[derive(Clone, Copy, Debug)]
pub(crate) struct DisplayLimits {
    key_bytes: usize,
    value_bytes: usize,
    headers: usize,
    /// The limit for the key or the value of one header, and that for all headers together.
    header_bytes: usize,
    all_header_bytes: usize,
}

impl DisplayLimits {
    pub(crate) const LIST: Self =
        Self { key_bytes: 500, value_bytes: 3000, headers: 6, header_bytes: 100, all_header_bytes: 1200 };
    /// The limits for a record on a page of its own.
    pub(crate) const SINGLE: Self =
        Self { key_bytes: 20_000, value_bytes: 120_000, headers: 250, header_bytes: 60_000, all_header_bytes: 60_000 };
}

/// A record, or a batch whose records cannot be shown.
#[derive(Debug, Serialize)]
pub(crate) struct Entry {
    pub(crate) partition: i32,
    pub(crate) offset: i64,
    pub(crate) next_offset: i64,
    /// Negative if the record has no timestamp.
    pub(crate) timestamp_ms: i64,
    pub(crate) compression: &'static str,
    pub(crate) is_aborted: bool,
    pub(crate) content: Content,
}

#[derive(Debug, Serialize)]
#[serde(rename_all = "snake_case")]
pub(crate) enum Content {
    Record(Box<RecordContent>),
    /// A sentence that says why the batch cannot be shown.
    Unreadable(String),
}

#[derive(Debug, Serialize)]
pub(crate) struct RecordContent {
    key: Option<Payload>,
    /// `None` for a tombstone.
    value: Option<Payload>,
    /// The first headers.
    headers: Vec<(Payload, Option<Payload>)>,
    header_count: usize,
    is_truncated: bool,
}

impl RecordContent {
    fn new(record: Record<'_>, limits: DisplayLimits, decoder: Option<&PageDecoder>) -> Self {
        // The value comes first, because binary keys can look like schema IDs and use up the lookups of the page.
        let value = record.value.map(|value| Payload::decode(value, limits.value_bytes, decoder));
        let key = record.key.map(|key| Payload::decode(key, limits.key_bytes, decoder));
        let remaining = Cell::new(limits.all_header_bytes);
        let part = |bytes: &[u8]| {
            let payload = Payload::new(bytes, limits.header_bytes.min(remaining.get()));
            remaining.update(|bytes| bytes - payload.text.chars().map(escaped_len).sum::<usize>());
            payload
        };
        let shown = record.headers.into_iter().take(limits.headers).take_while(|_| remaining.get() > 0);
        let headers: Vec<(Payload, Option<Payload>)> = shown.map(|it| (part(it.key), it.value.map(part))).collect();
        let header_parts = headers.iter().flat_map(|(key, value)| std::iter::once(key).chain(value));
        let is_truncated = headers.len() < record.headers.len()
            || key.iter().chain(&value).chain(header_parts).any(|payload| payload.is_truncated);
        Self { key, value, headers, header_count: record.headers.len(), is_truncated }
    }
}

/// The records to take from a response.
#[derive(Clone)]
pub(crate) struct Selection {
    pub(crate) partition: i32,
    pub(crate) offsets: Range<i64>,
    /// Whether the first or the last `limit` records in `offsets` are taken.
    pub(crate) direction: Direction,
    pub(crate) limit: usize,
    pub(crate) display: DisplayLimits,
    /// Selects only the matching records. The direction must be forward.
    pub(crate) search: Option<Search>,
    pub(crate) decoder: Option<Arc<PageDecoder>>,
}

/// The selected records of a response, in offset order.
pub(crate) struct Decoded {
    pub(crate) entries: VecDeque<Entry>,
    /// The offset up to which the response was examined.
    pub(crate) end: i64,
}

/// Decodes the batches of a `read_committed` fetch. Control batches are skipped, and aborted records are marked.
pub(crate) fn decode(batches: &[u8], aborted: Vec<AbortedTransaction>, selection: &Selection) -> Decoded {
    let mut aborted = AbortedTransactions::new(aborted);
    let mut decoded = Decoded { entries: VecDeque::new(), end: selection.offsets.start };
    let mut decompressed_bytes = 0;
    let time_slice = selection.search.as_ref().map(Search::start_time_slice);
    let is_out_of_time = || time_slice.as_ref().is_some_and(|is_over| is_over());
    for batch in headers(batches) {
        let header = &batch.header;
        if header.base_offset.get() >= selection.offsets.end {
            decoded.end = selection.offsets.end;
            break;
        }
        let is_aborted = aborted.is_aborted(header);
        let mut end = header.next_offset().get();
        if !header.attributes.is_control() {
            let records = decode_batch(batch.bytes, header, selection, is_out_of_time).unwrap_or_else(|error| {
                let content = Content::Unreadable(explain(&error));
                let entry = entry(header, selection, header.base_offset.get()..end, header.max_timestamp_ms, content);
                DecodedBatch { entries: vec![entry], size: DECOMPRESSED_BYTES_MAX / 4, end }
            });
            decoded.entries.extend(records.entries.into_iter().map(|entry| Entry { is_aborted, ..entry }));
            decompressed_bytes += records.size;
            end = records.end;
        }
        decoded.end = decoded.end.max(end);
        let excess = decoded.entries.len().saturating_sub(selection.limit);
        match selection.direction {
            Direction::Backward => drop(decoded.entries.drain(..excess)),
            Direction::Forward if decoded.entries.len() >= selection.limit => {
                decoded.entries.truncate(selection.limit);
                decoded.end = decoded.entries.back().map_or(decoded.end, |last| last.next_offset);
                break;
            }
            Direction::Forward => {}
        }
        if decompressed_bytes >= DECOMPRESSED_BYTES_MAX || is_out_of_time() {
            break;
        }
    }
    decoded.end = decoded.end.min(selection.offsets.end);
    decoded
}

/// The selected records of a batch.
struct DecodedBatch {
    entries: Vec<Entry>,
    /// The approximate size of the examined records after decompression.
    size: usize,
    /// The offset up to which the batch was examined.
    end: i64,
}

fn decode_batch(
    bytes: &[u8],
    header: &BatchHeader,
    selection: &Selection,
    is_out_of_time: impl Fn() -> bool,
) -> Result<DecodedBatch, RecordsError> {
    let batch = BatchRecords::open(bytes, DECOMPRESSED_BYTES_MAX)?;
    let mut selected = VecDeque::new();
    let mut size = 0;
    let mut end = header.next_offset().get();
    let decoder = selection.decoder.as_deref();
    for placed in &batch {
        let placed = placed?;
        size += approximate_size(placed.record);
        if !selection.offsets.contains(&placed.offset.get()) {
            continue;
        }
        if selection.search.as_ref().is_none_or(|search| search.matches(placed.record, decoder)) {
            selected.push_back(placed);
        }
        let is_full = selection.direction == Direction::Forward && selected.len() == selection.limit;
        if is_full || is_out_of_time() {
            end = placed.offset.get() + 1;
            break;
        }
        if selected.len() > selection.limit {
            selected.pop_front();
        }
    }
    let entries = selected.into_iter().map(|placed| {
        let content = Content::Record(Box::new(RecordContent::new(placed.record, selection.display, decoder)));
        entry(header, selection, placed.offset.get()..placed.offset.get() + 1, placed.timestamp_ms, content)
    });
    Ok(DecodedBatch { entries: entries.collect(), size, end })
}

fn approximate_size(record: Record<'_>) -> usize {
    let size = |key: Option<&[u8]>, value: Option<&[u8]>| {
        OVERHEAD_BYTES + key.map_or(0, <[u8]>::len) + value.map_or(0, <[u8]>::len)
    };
    size(record.key, record.value) + record.headers.into_iter().map(|it| size(Some(it.key), it.value)).sum::<usize>()
}

fn entry(
    header: &BatchHeader,
    selection: &Selection,
    offsets: Range<i64>,
    timestamp_ms: i64,
    content: Content,
) -> Entry {
    Entry {
        partition: selection.partition,
        offset: offsets.start,
        next_offset: offsets.end,
        timestamp_ms,
        compression: header.compression().name(),
        is_aborted: false,
        content,
    }
}

fn explain(error: &RecordsError) -> String {
    match error {
        RecordsError::Decompress(DecompressError::TooLarge { .. }) => format!(
            "The batch decompresses to more than {} MiB. Read it with sakia topic consume.",
            DECOMPRESSED_BYTES_MAX >> 20
        ),
        _ => format!("The batch cannot be decoded: {error}."),
    }
}

#[cfg(test)]
mod tests {
    use std::sync::atomic::{AtomicU64, Ordering};
    use std::time::Duration;

    use sakia_io::Instant;
    use sakia_protocol::batch::{BatchBuilder, BatchProducer, Compression, NewRecord, TimestampSource};
    use sakia_protocol::ids::{LeaderEpoch, Offset, ProducerEpoch, ProducerId};

    use super::*;

    fn batch(mut builder: BatchBuilder, base_offset: i64, values: &[&[u8]]) -> Vec<u8> {
        for &value in values {
            builder.push(NewRecord { timestamp_ms: 1, key: None, value: Some(value), headers: &[] });
        }
        let batch = builder.build();
        batch.place(Offset::new(base_offset), LeaderEpoch::new(0), TimestampSource::FromRecords).to_bytes().to_vec()
    }

    fn select(offsets: Range<i64>, direction: Direction) -> Selection {
        Selection {
            partition: 0,
            offsets,
            direction,
            limit: 3,
            display: DisplayLimits::LIST,
            search: None,
            decoder: None,
        }
    }

    fn offsets(decoded: &Decoded) -> (Vec<i64>, i64) {
        (decoded.entries.iter().map(|entry| entry.offset).collect(), decoded.end)
    }

    #[test]
    fn first_or_last_records_in_the_range_are_taken_across_gaps() {
        for codec in Compression::ALL {
            let log = [0, 4, 100].map(|base| batch(BatchBuilder::new(codec), base, &[&b"v"[..]; 4])).concat();
            let take = |range, direction| offsets(&decode(&log, Vec::new(), &select(range, direction)));
            assert_eq!(take(2..200, Direction::Forward), (vec![2, 3, 4], 5));
            assert_eq!(take(2..102, Direction::Backward), (vec![7, 100, 101], 102));
            assert_eq!(take(7..50, Direction::Backward), (vec![7], 50));
            assert_eq!(take(102..200, Direction::Forward), (vec![102, 103], 104));
        }
    }

    #[test]
    fn search_ends_after_the_last_match_that_fits_or_when_its_time_is_over() {
        let values: [&[u8]; 4] = [b"hay", b"a needle", b"Needle", b"needles"];
        let log = [0, 4].map(|base| batch(BatchBuilder::new(Compression::Lz4), base, &values)).concat();
        let search = |range, clock: fn() -> Instant| {
            let search = Some(Search::new("needle", clock));
            offsets(&decode(&log, Vec::new(), &Selection { search, ..select(range, Direction::Forward) }))
        };
        let stopped = || Instant::from_duration(Duration::ZERO);
        assert_eq!(search(0..8, stopped), (vec![1, 3, 5], 6));
        assert_eq!(search(4..7, stopped), (vec![5], 7));

        static SECONDS: AtomicU64 = AtomicU64::new(0);
        let racing = || Instant::from_duration(Duration::from_secs(SECONDS.fetch_add(1, Ordering::Relaxed)));
        assert_eq!(search(2..8, racing), (vec![], 3), "each response advances the search by at least one record");
    }

    #[test]
    fn only_the_records_of_an_aborted_transaction_are_marked() {
        let builder = |id| {
            let producer = BatchProducer { id: ProducerId::new(id), epoch: ProducerEpoch::new(0), base_sequence: None };
            BatchBuilder::new(Compression::None).producer(producer).transactional()
        };
        let builders =
            [builder(7), builder(7).control(), builder(7), builder(8), builder(7).control(), builder(7), builder(8)];
        let log: Vec<u8> = (0..).zip(builders).flat_map(|(base, builder)| batch(builder, base, &[b"v"])).collect();
        let aborted = vec![AbortedTransaction { producer_id: 7, first_offset: 2 }];
        let decoded = decode(&log, aborted, &Selection { limit: 10, ..select(0..7, Direction::Forward) });
        let marks: Vec<_> = decoded.entries.iter().map(|entry| (entry.offset, entry.is_aborted)).collect();
        assert_eq!(marks, [(0, false), (2, true), (3, false), (5, false), (6, false)]);
    }

    #[test]
    fn decompression_is_bounded_for_each_batch_and_for_the_response() {
        let zeros = vec![0; DECOMPRESSED_BYTES_MAX];
        let compressed = |base, value: &[u8]| batch(BatchBuilder::new(Compression::Zstd), base, &[value]);
        let selection = Selection { limit: 100, ..select(0..100, Direction::Forward) };
        let decoded = decode(&[compressed(0, &zeros), compressed(1, b"v")].concat(), Vec::new(), &selection);
        assert!(matches!(&decoded.entries[0].content, Content::Unreadable(reason) if reason.contains("8 MiB")));
        assert!(matches!(decoded.entries[1].content, Content::Record(_)));

        let halves: Vec<u8> = (0..4).flat_map(|base| compressed(base, &zeros[..zeros.len() / 2])).collect();
        assert_eq!(offsets(&decode(&halves, Vec::new(), &selection)), (vec![0, 1], 2));
    }
}
