//! Older records of a leader that began without its log (`opening`): they are in the bucket alone, and come back to the disk.
//!
//! Path: a log that starts below its first segment → its slices are looked for, the newest first → a segment of them at a time is read and
//! put before the others, until the log is whole. Meanwhile consumers of what is missing get slices as they lie in the bucket.
//!
//! Invariant: the log starts where it always did, whatever its disk has, so the objects of earlier runs are not free (`collecting`) and their
//! runs not forgotten. Nothing is lost when this ends halfway: a restart goes on, and another broker begins in the same way.

use std::collections::VecDeque;
use std::ops::Range;
use std::rc::Rc;
use std::time::Duration;

use bytes::Bytes;
use sakia_io::{Backoff, Class, now, sleep, spawn};
use sakia_log::AtLeastOne;
use sakia_metadata::image::Run;
use sakia_protocol::batch::headers;
use sakia_protocol::ids::Offset;
use sakia_remote::continuation::PlacedSlice;
use tracing::{debug, info, warn};

use crate::partition::Partition;
use crate::partition::messages::ReadResult;
use crate::partition::remote_reader::ReadBounds;
use crate::remote_wal::messages::{CombinerMessage, HistoryOrder, HistoryPart, Missing};
use crate::remote_wal::service::{PartitionWalState, RemoteWal};
use crate::remote_wal::slice_reader::{READ_AHEAD_SLICES, WalRecoveryError};
use crate::tiered_storage::batches::{Found, select};

/// See `OLDER_RETRY`.
const OLDER_RETRY_MAX: Duration = Duration::from_mins(5);

/// Pause after which records that could not be read are looked for again. It doubles up to the longest: each search may read much.
const OLDER_RETRY: Duration = Duration::from_secs(2);

/// Bytes of these that are held for one log. At the bound those read first go, and are read again if somebody asks.
const OLDER_HELD_BYTES: usize = 16 << 20;

/// Bytes that are read at once for consumers of what has not come back (or one slice).
const OLDER_READ_BYTES: usize = 4 << 20;
const _: () = assert!(OLDER_READ_BYTES <= OLDER_HELD_BYTES);

/// Bytes of a segment that comes back (or one slice), held twice while it is written. At the bound the next segment begins.
const OLDER_SEGMENT_BYTES: usize = 16 << 20;

/// Logs of a shard that get back at once what their leaders began without: each knows up to `SEARCH_SLICES_MAX` slices, some 20 MB. The next
/// one waits.
pub(in crate::remote_wal) const MAX_CONCURRENT_BACKFILLS: usize = 2;

/// What is known of missing records while they come back.
#[derive(Default)]
pub(in crate::remote_wal) struct Backfill {
    /// Slices up to where the disk begins, in their order. None until they were looked for.
    slices: Vec<PlacedSlice>,
    /// The oldest one that is back.
    oldest: Option<PlacedSlice>,
    /// What consumers asked for, the latest last.
    held: VecDeque<Piece>,
    /// Something is being read for consumers.
    is_reading: bool,
}

/// Batches of a slice, up to where the next one begins.
struct Piece {
    offsets: Range<Offset>,
    bytes: Bytes,
}

impl Backfill {
    /// How many of the first of these slices have no more than so many bytes together: at least one, if there is any.
    fn count_within<'a>(slices: impl Iterator<Item = &'a PlacedSlice>, bytes_max: usize) -> usize {
        let mut bytes = 0;
        let fits = |slice: &&PlacedSlice| {
            let is_first = bytes == 0;
            bytes += usize::try_from(slice.header.raw_length).expect("32 bits fit");
            is_first || bytes <= bytes_max
        };
        slices.take_while(fits).count()
    }

    /// The slice that holds an offset and some that follow, and where these end; `None` if that is not known.
    fn around(&self, offset: Offset, end: Offset) -> Option<(Vec<PlacedSlice>, Offset)> {
        let behind = self.slices.partition_point(|slice| slice.header.base <= offset);
        let rest = &self.slices[behind.checked_sub(1)?..];
        let count = Self::count_within(rest.iter().take(READ_AHEAD_SLICES), OLDER_READ_BYTES);
        Some((rest[..count].to_vec(), rest.get(count).map_or(end, |next| next.header.base)))
    }

    fn hold(&mut self, pieces: Vec<Piece>) {
        self.held.extend(pieces);
        let mut bytes: usize = self.held.iter().map(|piece| piece.bytes.len()).sum();
        while bytes > OLDER_HELD_BYTES && self.held.len() > 1 {
            bytes -= self.held.pop_front().map_or(0, |piece| piece.bytes.len());
        }
    }
}

/// Starts backfilling a leader's log in the background, unless that is already in progress.
pub(in crate::remote_wal) fn start(wal: Rc<RemoteWal>, partition: Rc<Partition>) {
    let state = wal.state_or_default(&partition);
    if state.backfill.borrow().is_some() {
        return;
    }
    state.backfill.replace(Some(Backfill::default()));
    let generation = partition.generation();
    spawn(Class::Background, BackfillTask { wal, state, partition, generation }.run()).detach();
}

/// The task that restores the missing records of one log.
struct BackfillTask {
    wal: Rc<RemoteWal>,
    state: Rc<PartitionWalState>,
    partition: Rc<Partition>,
    /// The task ends when the partition leaves this generation.
    generation: u64,
}

impl BackfillTask {
    async fn run(self) {
        let mut backoff = Backoff::new(OLDER_RETRY, OLDER_RETRY_MAX);
        while let Err(error) = self.restore().await {
            if !self.is_leader() {
                break;
            }
            let (topic, index) = (self.partition.topic(), self.partition.key().partition);
            let log_start_offset = self.partition.log().start();
            warn!(topic, partition = %index, %log_start_offset, %error, "failed to backfill from the WAL; retrying");
            let until = now() + backoff.next_delay();
            // Sleep in short steps, so that the next leadership on this broker can start its own backfill promptly.
            while self.is_leader() && now() < until {
                sleep(OLDER_RETRY).await;
            }
        }
        self.state.backfill.take();
        self.partition.notify_readers();
    }

    fn is_leader(&self) -> bool {
        self.partition.generation() == self.generation
    }

    fn check_leader(&self) -> Result<(), WalRecoveryError> {
        if self.is_leader() { Ok(()) } else { Err(WalRecoveryError::NotLeader) }
    }

    /// Prepends segments to the log, newest first, until the log is complete.
    async fn restore(&self) -> Result<(), WalRecoveryError> {
        let (log, topic, index) = (self.partition.log(), self.partition.topic(), self.partition.key().partition);
        self.check_leader()?;
        let _permit = if log.lacks_older() { Some(self.wal.backfill_permits.take_one().await) } else { None };
        loop {
            self.check_leader()?;
            if log.older_is_back().await? {
                break;
            }
            let (slices, first_available) = self.scan().await?;
            if slices.is_empty() {
                let log_start_offset = first_available.ok_or(WalRecoveryError::RecordsNotFound)?;
                info!(topic, partition = %index, %log_start_offset, "skipping backfill of deleted records");
                log.advance_start(log_start_offset);
                continue;
            }
            if let Some(backfill) = self.state.backfill.borrow_mut().as_mut() {
                backfill.slices = slices;
            }
            self.partition.notify_readers();
            while let Some(slices) = self.next_segment().filter(|_| log.lacks_older()) {
                let count = slices.len();
                let pieces = read_pieces(&self.wal, slices, log.kept_from()).await?;
                self.check_leader()?;
                if !log.lacks_older() {
                    // Retention deleted these records during the read.
                    break;
                }
                log.put_before(pieces.into_iter().map(|piece| piece.bytes).collect()).await?;
                if let Some(backfill) = self.state.backfill.borrow_mut().as_mut() {
                    let remaining = backfill.slices.len() - count;
                    backfill.oldest = backfill.slices.drain(remaining..).next();
                }
            }
        }
        info!(topic, partition = %index, log_start_offset = %log.start(), "finished backfill from the WAL");
        Ok(())
    }

    /// Finds the newest missing slices, as many as one scan returns. If there are none, the second value is the
    /// offset at which the log now starts.
    async fn scan(&self) -> Result<(Vec<PlacedSlice>, Option<Offset>), WalRecoveryError> {
        let (key, from, below) = (self.partition.key(), self.partition.log().start(), self.partition.log().kept_from());
        let runs =
            self.wal.replicas.with_image(|image| image.partition(&key).map(|record| runs_below(&record.runs, below)));
        let reached = self.state.backfill.borrow().as_ref().and_then(|backfill| {
            let oldest = backfill.oldest.as_ref().filter(|slice| slice.header.base == below)?;
            Some(oldest.object.key.clone())
        });
        let request = |reply| {
            let (runs, part, missing) = (runs.unwrap_or_default(), HistoryPart::Newest, Missing::Older);
            CombinerMessage::History(HistoryOrder { key, runs, floor: 0, from, part, reached, missing, reply })
        };
        let found = self.wal.slice_reader.request(request).await?.map_err(WalRecoveryError::Scan)?;
        Ok((found.slices, found.begin))
    }

    /// Returns the newest missing slices that fit into one segment, or `None` if another scan is needed.
    fn next_segment(&self) -> Option<Vec<PlacedSlice>> {
        let segment_bytes = usize::try_from(self.partition.settings().segment_bytes).unwrap_or(usize::MAX);
        let backfill = self.state.backfill.borrow();
        let slices = &backfill.as_ref()?.slices;
        let count = Backfill::count_within(slices.iter().rev(), segment_bytes.min(OLDER_SEGMENT_BYTES));
        (count > 0).then(|| slices[slices.len() - count..].to_vec())
    }
}

/// Serves a consumer from the cache of records that are not on disk yet. A cache miss starts a read.
pub(in crate::remote_wal) fn read(
    wal: &Rc<RemoteWal>,
    partition: &Rc<Partition>,
    row: usize,
    mut wanted: ReadBounds,
) -> ReadResult {
    let mut result = partition.empty_row(row);
    let state = wal.state(&partition.key());
    if let Some(state) = &state
        && let Some(backfill) = &*state.backfill.borrow()
    {
        while let Some(piece) = backfill.held.iter().find(|piece| piece.offsets.contains(&wanted.from)) {
            let Found::Batches(range, next) = select(&piece.bytes, wanted) else {
                result.is_withheld = result.records.is_empty();
                break;
            };
            wanted.bytes_max = wanted.bytes_max.saturating_sub(range.len());
            wanted.at_least_one = AtLeastOne::No;
            wanted.from = next;
            result.records.push(piece.bytes.slice(range));
        }
    }
    if result.records.is_empty() && !result.is_withheld {
        result.awaits_tier = true;
        if let Some(state) = state {
            fill_cache(wal, state, partition, wanted.from);
        }
    }
    result
}

/// Starts reading the slices at `from` into the cache, and wakes the waiting consumers afterwards.
fn fill_cache(wal: &Rc<RemoteWal>, state: Rc<PartitionWalState>, partition: &Rc<Partition>, from: Offset) {
    let found = state.backfill.borrow_mut().as_mut().filter(|backfill| !backfill.is_reading).and_then(|backfill| {
        let found = backfill.around(from, partition.log().kept_from());
        backfill.is_reading = found.is_some();
        found
    });
    let Some((slices, end)) = found else { return };
    let (wal, partition) = (wal.clone(), partition.clone());
    spawn(Class::Foreground, async move {
        let read = read_pieces(&wal, slices, end).await.inspect_err(|error| {
            debug!(topic = partition.topic(), %error, "failed to read records from the WAL for a consumer");
        });
        let has_succeeded = read.is_ok();
        if let Some(backfill) = state.backfill.borrow_mut().as_mut() {
            backfill.is_reading = false;
            backfill.hold(read.unwrap_or_default());
        }
        // After a failure, consumers retry when their fetch times out.
        if has_succeeded {
            partition.notify_readers();
        }
    })
    .detach();
}

/// These runs as if the log ended there. Pure.
pub(super) fn runs_below(runs: &[Run], end: Offset) -> Vec<Run> {
    let mut runs: Vec<Run> = runs.iter().copied().filter(|run| run.start < end).collect();
    if let Some(last) = runs.last_mut() {
        last.end = Some(last.end.map_or(end, |known| known.min(end)));
    }
    runs
}

/// Reads slices that follow one another, several at once, up to an offset at which a batch ends.
async fn read_pieces(wal: &RemoteWal, slices: Vec<PlacedSlice>, end: Offset) -> Result<Vec<Piece>, WalRecoveryError> {
    let bases: Vec<Offset> = slices.iter().map(|slice| slice.header.base).collect();
    let ends = bases.iter().copied().skip(1).chain([end]);
    let mut slices = slices.into_iter();
    let (mut reads, mut pieces) = (VecDeque::new(), Vec::new());
    for (base, end) in bases.iter().copied().zip(ends) {
        let ahead = READ_AHEAD_SLICES - reads.len();
        let more = slices.by_ref().take(ahead);
        reads.extend(more.map(|slice| wal.slice_reader.spawn_read(slice)));
        let read = reads.pop_front().expect("one for each slice").await;
        let (bytes, _turn) = read?;
        pieces.push(Piece { offsets: base..end, bytes: up_to(&bytes, end)? });
    }
    Ok(pieces)
}

/// The batches of a slice up to an offset at which one ends: later leaders may have gone on from within it. Pure.
fn up_to(bytes: &Bytes, end: Offset) -> Result<Bytes, WalRecoveryError> {
    let last = headers(bytes).take_while(|batch| batch.header.next_offset() <= end).last();
    let last = last.filter(|batch| batch.header.next_offset() == end);
    let length = last.map(|batch| batch.position + batch.header.len);
    length.map(|length| bytes.slice(..length)).ok_or(WalRecoveryError::NoBatchBoundary(end))
}

#[cfg(test)]
mod tests {
    use sakia_protocol::batch::{BatchBuilder, Compression, NewRecord, StampedTime};
    use sakia_protocol::ids::{BrokerEpoch, BrokerId, LeaderEpoch, Uuid};

    use super::*;

    #[test]
    fn runs_of_a_log_that_ends_earlier_end_there() {
        let run = |start, end: Option<i64>| Run {
            bucket: 0,
            broker: BrokerId::new(1),
            broker_epoch: BrokerEpoch::new(1),
            incarnation: Uuid::ZERO,
            first_object: 0,
            leader_epoch: LeaderEpoch::new(1),
            start: Offset::new(start),
            end: end.map(Offset::new),
        };
        let runs = [run(0, Some(10)), run(10, None), run(30, None)];
        let below = |end| runs_below(&runs, Offset::new(end));
        assert_eq!(below(20), [run(0, Some(10)), run(10, Some(20))]);
        assert_eq!(below(10), [run(0, Some(10))]);
        assert_eq!(below(40)[2], run(30, Some(40)));
    }

    #[test]
    fn a_slice_is_taken_up_to_where_the_next_one_begins() {
        let (mut slice, mut ends) = (Vec::new(), Vec::new());
        for base in [10, 11, 12] {
            let mut batch = BatchBuilder::new(Compression::None);
            batch.push(NewRecord { timestamp_ms: 5, key: None, value: Some(b"value"), headers: &[] });
            let placed =
                batch.build().place(Offset::new(base), LeaderEpoch::new(1), StampedTime::FromRecords).to_bytes();
            slice.extend_from_slice(&placed);
            ends.push(slice.len());
        }
        let slice = Bytes::from(slice);
        let length = |end| up_to(&slice, Offset::new(end)).map(|bytes| bytes.len()).ok();
        assert_eq!([11, 12, 13].map(length), [Some(ends[0]), Some(ends[1]), Some(ends[2])]);
        assert_eq!([10, 14].map(length), [None, None], "no batch ends there");
    }
}
