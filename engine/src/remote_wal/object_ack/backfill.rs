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
use sakia_io::{Class, now, sleep, spawn};
use sakia_log::AtLeastOne;
use sakia_metadata::image::Run;
use sakia_protocol::batch::headers;
use sakia_protocol::ids::Offset;
use sakia_remote::continuation::PlacedSlice;
use tracing::{debug, info, warn};

use crate::messages::{CombinerMessage, HistoryOrder, HistoryPart, Missing, ReadResult};
use crate::partition::Partition;
use crate::remote_wal::unclean_recovery::{SLICES_READ_AHEAD, ask_combiner, read_slice};
use crate::replica_manager::ReplicaManager;
use crate::tiered_storage::batches::{Found, Wanted, select};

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
pub const OLDER_LOGS_MAX: usize = 2;

/// What is known of missing records while they come back.
#[derive(Default)]
pub(crate) struct OlderRecords {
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

impl OlderRecords {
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
        let count = Self::count_within(rest.iter().take(SLICES_READ_AHEAD), OLDER_READ_BYTES);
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

impl Partition {
    /// Brings back in the background what a leader's disk lacks, unless that is under way.
    pub(crate) fn bring_back_older(self: &Rc<Self>, shard: &Rc<ReplicaManager>) {
        if !self.log.expects_older() || !self.is_leader() || self.older.borrow().is_some() {
            return;
        }
        self.older.replace(Some(OlderRecords::default()));
        let (partition, shard, generation) = (self.clone(), shard.clone(), self.generation.get());
        spawn(Class::Background, async move {
            let goes_on = || partition.generation.get() == generation;
            let mut pause = OLDER_RETRY;
            while let Err(why) = partition.take_older(&shard, &goes_on).await {
                if !goes_on() {
                    break;
                }
                let (topic, number, start) = (&partition.topic, partition.key.partition, partition.log.start());
                warn!(topic, partition = %number, %start, "older records cannot be read again yet: {why}");
                let until = now() + pause;
                // The next leadership here begins at once.
                while goes_on() && now() < until {
                    sleep(OLDER_RETRY).await;
                }
                pause = (pause * 2).min(OLDER_RETRY_MAX);
            }
            partition.older.take();
            partition.waiters.borrow_mut().changed();
        })
        .detach();
    }

    async fn take_older(&self, shard: &Rc<ReplicaManager>, goes_on: &impl Fn() -> bool) -> Result<(), String> {
        let check = || if goes_on() { Ok(()) } else { Err("it leads no longer".to_owned()) };
        check()?;
        let _turn = if self.log.lacks_older() { Some(shard.older_logs.take_one().await) } else { None };
        loop {
            check()?;
            if self.log.older_is_back().await.map_err(|error| error.to_string())? {
                break;
            }
            let (slices, begin) = self.find_older(shard).await?;
            if slices.is_empty() {
                let start = begin.ok_or_else(|| "nobody knows where they are".to_owned())?;
                info!(topic = self.topic, partition = %self.key.partition, %start, "older records were deleted with their objects");
                self.log.advance_start(start);
                continue;
            }
            self.know_older(slices);
            while let Some(part) = self.newest_older().filter(|_| self.log.lacks_older()) {
                let count = part.len();
                let pieces = read_pieces(shard, part, self.log.kept_from()).await?;
                check()?;
                if !self.log.lacks_older() {
                    // Retention took it meanwhile.
                    break;
                }
                let batches = pieces.into_iter().map(|piece| piece.bytes).collect();
                self.log.put_before(batches).await.map_err(|error| error.to_string())?;
                if let Some(older) = self.older.borrow_mut().as_mut() {
                    let left = older.slices.len() - count;
                    older.oldest = older.slices.drain(left..).next();
                }
            }
        }
        info!(topic = self.topic, partition = %self.key.partition, start = %self.log.start(), "the log is whole again");
        Ok(())
    }

    /// Slices of what is missing, as many of the newest as one search holds; or where the log begins if there are none.
    async fn find_older(&self, shard: &ReplicaManager) -> Result<(Vec<PlacedSlice>, Option<Offset>), String> {
        let (from, below) = (self.log.start(), self.log.kept_from());
        let runs = shard.with_image(|image| image.partition(&self.key).map(|record| runs_below(&record.runs, below)));
        let reached = self.older.borrow().as_ref().and_then(|older| {
            let oldest = older.oldest.as_ref().filter(|slice| slice.header.base == below)?;
            Some(oldest.object.key.clone())
        });
        let order = |reply| {
            let (key, runs) = (self.key, runs.unwrap_or_default());
            let (part, missing) = (HistoryPart::Newest, Missing::Older);
            CombinerMessage::History(HistoryOrder { key, runs, floor: 0, from, part, reached, missing, reply })
        };
        let found = ask_combiner(shard, order).await?;
        Ok((found.slices, found.begin))
    }

    fn know_older(&self, slices: Vec<PlacedSlice>) {
        if let Some(older) = self.older.borrow_mut().as_mut() {
            older.slices = slices;
        }
        self.waiters.borrow_mut().changed();
    }

    /// The newest slices that are missing, for one segment; `None` if another search has to find more.
    fn newest_older(&self) -> Option<Vec<PlacedSlice>> {
        let segment_bytes = usize::try_from(self.settings().segment_bytes).unwrap_or(usize::MAX);
        let older = self.older.borrow();
        let slices = &older.as_ref()?.slices;
        let count = OlderRecords::count_within(slices.iter().rev(), segment_bytes.min(OLDER_SEGMENT_BYTES));
        (count > 0).then(|| slices[slices.len() - count..].to_vec())
    }

    /// What a consumer gets from an offset that is not on the disk again.
    pub(crate) fn read_older(
        self: &Rc<Self>,
        shard: &Rc<ReplicaManager>,
        row: usize,
        mut wanted: Wanted,
    ) -> ReadResult {
        let mut answer = self.empty_row(row);
        if let Some(older) = &*self.older.borrow() {
            while let Some(piece) = older.held.iter().find(|piece| piece.offsets.contains(&wanted.from)) {
                let Found::Batches(range, next) = select(&piece.bytes, wanted) else {
                    answer.is_withheld = answer.records.is_empty();
                    break;
                };
                wanted.bytes_max = wanted.bytes_max.saturating_sub(range.len());
                wanted.at_least_one = AtLeastOne::No;
                wanted.from = next;
                answer.records.push(piece.bytes.slice(range));
            }
        }
        if answer.records.is_empty() && !answer.is_withheld {
            answer.awaits_tier = true;
            self.read_for_consumers(shard, wanted.from);
        }
        answer
    }

    /// Begins to read what lies at an offset. Whoever waits for it is woken, and finds it held.
    fn read_for_consumers(self: &Rc<Self>, shard: &Rc<ReplicaManager>, from: Offset) {
        let found = self.older.borrow_mut().as_mut().filter(|older| !older.is_reading).and_then(|older| {
            let found = older.around(from, self.log.kept_from());
            older.is_reading = found.is_some();
            found
        });
        let Some((slices, end)) = found else { return };
        let (partition, shard) = (self.clone(), shard.clone());
        spawn(Class::Foreground, async move {
            let read = read_pieces(&shard, slices, end).await;
            let pieces = read.inspect_err(|why| debug!(topic = partition.topic, "older records cannot be read: {why}"));
            let (pieces, is_read) = pieces.map_or((Vec::new(), false), |pieces| (pieces, true));
            if let Some(older) = partition.older.borrow_mut().as_mut() {
                older.is_reading = false;
                older.hold(pieces);
            }
            // After a failure consumers come again in their own time.
            if is_read {
                partition.waiters.borrow_mut().changed();
            }
        })
        .detach();
    }
}

/// These runs as if the log ended there. Pure.
pub(crate) fn runs_below(runs: &[Run], end: Offset) -> Vec<Run> {
    let mut runs: Vec<Run> = runs.iter().copied().filter(|run| run.start < end).collect();
    if let Some(last) = runs.last_mut() {
        last.end = Some(last.end.map_or(end, |known| known.min(end)));
    }
    runs
}

/// Reads slices that follow one another, several at once, up to an offset at which a batch ends.
async fn read_pieces(shard: &Rc<ReplicaManager>, slices: Vec<PlacedSlice>, end: Offset) -> Result<Vec<Piece>, String> {
    let bases: Vec<Offset> = slices.iter().map(|slice| slice.header.base).collect();
    let ends = bases.iter().copied().skip(1).chain([end]);
    let mut slices = slices.into_iter();
    let (mut reads, mut pieces) = (VecDeque::new(), Vec::new());
    for (base, end) in bases.iter().copied().zip(ends) {
        let ahead = SLICES_READ_AHEAD - reads.len();
        let more = slices.by_ref().take(ahead);
        reads.extend(more.map(|slice| spawn(Class::Foreground, read_slice(shard.clone(), slice))));
        let read = reads.pop_front().expect("one for each slice").await;
        let (bytes, _turn) = read.map_err(|why| why.to_string())?;
        pieces.push(Piece { offsets: base..end, bytes: up_to(&bytes, end)? });
    }
    Ok(pieces)
}

/// The batches of a slice up to an offset at which one ends: later leaders may have gone on from within it. Pure.
fn up_to(bytes: &Bytes, end: Offset) -> Result<Bytes, String> {
    let last = headers(bytes).take_while(|batch| batch.header.next_offset() <= end).last();
    let last = last.filter(|batch| batch.header.next_offset() == end);
    let length = last.map(|batch| batch.position + batch.header.len);
    length.map(|length| bytes.slice(..length)).ok_or_else(|| format!("no batch ends at {end}"))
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
