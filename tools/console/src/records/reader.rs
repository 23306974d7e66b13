//! Fetches the records of one partition that are nearest to a position.
//!
//! A log can only be read forward, and compaction leaves gaps in its offsets. A backward read therefore fetches a
//! window of offsets that ends at the position. It widens the window while that contains too few records, and narrows
//! it if one response does not cover it.

use std::collections::VecDeque;
use std::ops::Range;
use std::sync::Arc;
use std::time::Duration;

use sakia_io::{Instant, blocking, now};
use sakia_protocol::api::error::ErrorCode;
use sakia_protocol::ids::BrokerId;
use sakia_protocol::messages::fetch::FetchRequest;

use super::decode::{Decoded, DisplayLimits, Selection, decode};
use super::schemas::PageDecoder;
use super::search::Search;
use super::{Direction, PartitionRecords};
use crate::{Level, PageContext};

/// The wire value of the isolation level `read_committed`. Only such a fetch lists the aborted transactions.
pub(crate) const READ_COMMITTED: i8 = 1;

/// The size of a response. The first batch is returned even if it is larger.
const FETCH_BYTES: i32 = 256 << 10;

/// The most fetches for one partition. A page that needs more shows fewer records.
const FETCHES_MAX: usize = 16;

/// The size of a response in a search, and the most fetches for all partitions of its page.
const SEARCH_FETCH_BYTES: i32 = 1 << 20;
const SEARCH_FETCHES_MAX: usize = 64;

/// The time limit of a request that may read from tiered storage.
pub(crate) const REMOTE_TIMEOUT: Duration = Duration::from_secs(5);

/// How much a backward read widens a window that contains no records.
const WINDOW_GROWTH: i64 = 16;

/// The readable part of a partition.
#[derive(Clone, Debug)]
pub(crate) struct PartitionLog {
    pub(crate) partition: i32,
    pub(crate) leader: BrokerId,
    /// From the log start offset to the last stable offset.
    pub(crate) offsets: Range<i64>,
}

/// The parameters that the reads of one page share.
pub(crate) struct RecordReader<'a> {
    pub(crate) context: &'a PageContext,
    pub(crate) topic: &'a str,
    pub(crate) direction: Direction,
    pub(crate) limit: usize,
    pub(crate) display: DisplayLimits,
    pub(crate) search: Option<Search>,
    pub(crate) decoder: Option<Arc<PageDecoder>>,
    /// The number of partitions that the page reads.
    pub(crate) partitions: usize,
    /// After this time, a search ends, and a partition that has yielded any records is not read further.
    pub(crate) deadline: Instant,
}

impl RecordReader<'_> {
    /// Reads from `position`, which must be within the log. A failure ends the read, and adds a notice to the page.
    pub(crate) async fn read(&self, log: &PartitionLog, position: i64) -> PartitionRecords {
        let mut read = PartitionRecords { partition: log.partition, entries: VecDeque::new(), reached: position };
        let mut window = Window::new(self.limit);
        let fetches = if self.search.is_some() { SEARCH_FETCHES_MAX / self.partitions } else { FETCHES_MAX };
        for _ in 0..fetches {
            let offsets = match self.direction {
                Direction::Forward => read.reached..log.offsets.end,
                Direction::Backward => read.reached.saturating_sub(window.size).max(log.offsets.start)..read.reached,
            };
            let limit = self.limit - read.entries.len();
            let is_late = now() >= self.deadline && (self.search.is_some() || !read.entries.is_empty());
            if offsets.is_empty() || limit == 0 || is_late {
                break;
            }
            let Some(decoded) = self.fetch(log, offsets.clone(), limit).await else { break };
            match self.direction {
                Direction::Forward => {
                    read.reached = decoded.end;
                    read.entries.extend(decoded.entries);
                }
                Direction::Backward if decoded.end < offsets.end => window.narrow(&offsets, decoded.end),
                Direction::Backward => {
                    let first = decoded.entries.front().map_or(offsets.start, |entry| entry.offset);
                    read.reached = if decoded.entries.len() < limit { first.min(offsets.start) } else { first };
                    window.widen(decoded.entries.len());
                    read.entries.extend(decoded.entries.into_iter().rev());
                }
            }
        }
        read
    }

    /// Returns `None` if the response brings no progress.
    async fn fetch(&self, log: &PartitionLog, offsets: Range<i64>, limit: usize) -> Option<Decoded> {
        let partition = log.partition;
        let fetch_offset = offsets.start;
        let max_bytes = if self.search.is_some() { SEARCH_FETCH_BYTES } else { FETCH_BYTES };
        let request = FetchRequest {
            max_wait_ms: 500,
            min_bytes: 1,
            isolation_level: READ_COMMITTED,
            ..FetchRequest::for_partition(self.topic, partition, fetch_offset, max_bytes)
        };
        let response = self.context.call_within(log.leader, &request, REMOTE_TIMEOUT).await;
        let response = response.inspect_err(|error| self.context.report(log.leader, error)).ok()?;
        let data = response.into_partition().unwrap_or_default();
        let error = ErrorCode::from_wire(data.error_code);
        let batches = data.records.unwrap_or_default();
        let aborted = data.aborted_transactions.unwrap_or_default();
        let selection = Selection {
            partition,
            offsets,
            direction: self.direction,
            limit,
            display: self.display,
            search: self.search.clone(),
            decoder: None,
        };
        let decoded = if let Some(decoder) = self.decoder.clone() {
            let job = move |decoder| decode(&batches, aborted, &Selection { decoder: Some(decoder), ..selection });
            decoder.run(&self.context.services().schema_lock, job).await
        } else {
            blocking(move || decode(&batches, aborted, &selection)).await
        };
        if decoded.end > fetch_offset {
            return Some(decoded);
        }
        let cause = if error == ErrorCode::None { "it returned no records".to_owned() } else { error.to_string() };
        let text = format!("Broker {} failed to read partition {partition} at offset {fetch_offset}", log.leader);
        self.context.notice(Level::Warning, format!("{text}: {cause}. Reload the page to try again."));
        None
    }
}

/// The number of offsets that the next fetch of a backward read covers.
#[derive(Debug)]
struct Window {
    size: i64,
    /// The number of offsets in the last response that was too small for its window.
    response_size: i64,
}

impl Window {
    fn new(limit: usize) -> Self {
        Self { size: i64::try_from(limit).unwrap_or(1), response_size: i64::MAX }
    }

    /// Adapts to a response that has covered `offsets` only up to `end`.
    fn narrow(&mut self, offsets: &Range<i64>, end: i64) {
        self.response_size = end - offsets.start;
        self.size = self.response_size.min(offsets.end - end);
    }

    /// Adapts to a window that has contained `records` records, which was not enough.
    fn widen(&mut self, records: usize) {
        let widened = self.size.saturating_mul(WINDOW_GROWTH);
        self.size = if records == 0 { widened } else { widened.min(self.response_size) };
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn window_grows_over_gaps_and_otherwise_stays_within_one_response() {
        let mut window = Window::new(25);
        window.widen(0);
        assert_eq!(window.size, 400);
        window.narrow(&(600..1000), 603);
        window.widen(3);
        assert_eq!(window.size, 3, "large records are read without discarding a response");
        window.narrow(&(600..1000), 990);
        assert_eq!(window.size, 10, "the next window starts where the response has ended");
        (0..FETCHES_MAX).for_each(|_| window.widen(0));
        assert_eq!(window.size, i64::MAX);
    }
}
