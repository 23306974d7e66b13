//! Chooses what goes into the next combined object. Pure.
//!
//! Path: ready ranges lent by the owner shards → queue → [`FrozenPlan`] → [`crate::frozen::FrozenObject`].
//! - Due when `upload_bytes` wait or its window of `interval` ends. One window follows the other while each has bytes, so these wait
//!   for half of it on average, however they come. After an empty one the next begins with its first byte: an idle broker sends nothing.
//! - Frozen only when a PUT slot is free; until then the object grows (Rule: R26).
//! - Where puts are held back ([`Packer::hold`], cost ceiling) it grows too, until it is full or its oldest range is `held_max` old.
//! - Oldest first: a range leaves with the first object that has room, so its age is bounded by the PUTs before it.
//! - A partition never has more of the queue than is left for all others, so a hot one cannot keep them out.
//! - A range is never split, so neither is a batch. Adjacent ranges of one partition become one slice.
//! - Slices are ordered by follower set, then topic id and partition: what one follower broker wants lies together.
//!
//! Invariant: ranges of one partition leave in the order in which they were offered.
//! Cost: per range one queue entry and one map look-up, per batch a look at its header; records are not touched.

mod merge;

use std::collections::btree_map::Entry;
use std::collections::{BTreeMap, VecDeque};
use std::time::Duration;

use bytes::Bytes;
use sakia_io::planted::{Planted, is_planted};
use sakia_protocol::batch::{Compression, crc};
use sakia_protocol::ids::{BrokerId, LeaderEpoch, Offset, PartitionKey};
use smallvec::{SmallVec, smallvec};

use crate::batches;
use crate::limits::{OBJECT_BYTES_MAX, OBJECT_SLICES_MAX, QUEUE_BYTES_MAX, UPLOAD_BYTES};

/// Brokers that follow a partition, ascending.
pub type BrokerSet = SmallVec<[BrokerId; 2]>;

/// Bytes of one partition at one leader epoch, lent by its owner shard.
#[derive(Clone, Debug)]
pub struct ReadyRange {
    /// Whose.
    pub key: PartitionKey,
    /// Leader epoch of every batch in it.
    pub leader_epoch: LeaderEpoch,
    /// Generation of the partition on its shard (Rule: R7).
    pub generation: u64,
    /// First offset.
    pub base: Offset,
    /// Offset after the last.
    pub next: Offset,
    /// Largest record timestamp, -1 if unknown.
    pub max_timestamp_ms: i64,
    /// CRC-32C of `bytes`.
    pub crc32c: u32,
    /// Log start of the partition.
    pub log_start: Offset,
    /// Whole batches.
    pub bytes: Bytes,
    /// What they are to go through in the object.
    pub compression: Compression,
    /// Who will want them.
    pub followers: BrokerSet,
    /// Which shard lent them.
    pub shard: usize,
    /// When it was lent, as [`Packer::offer`] was told; never before those that were offered earlier.
    pub offered_at: Duration,
}

/// The packer's settings.
#[derive(Clone, Copy, Debug)]
pub struct PackSettings {
    /// Due at this many bytes.
    pub upload_bytes: usize,
    /// Length of a window.
    pub interval: Duration,
    /// Not held back beyond this age.
    pub held_max: Duration,
    /// An object does not grow beyond it, except for one single longer range.
    pub object_bytes_max: usize,
    /// The queue does not grow beyond it, except for one single longer range.
    pub queue_bytes_max: usize,
}

impl Default for PackSettings {
    fn default() -> Self {
        Self {
            upload_bytes: UPLOAD_BYTES,
            interval: Duration::from_millis(10),
            held_max: Duration::from_millis(250),
            object_bytes_max: OBJECT_BYTES_MAX,
            queue_bytes_max: QUEUE_BYTES_MAX,
        }
    }
}

/// What became of an offer.
#[derive(Debug)]
#[must_use = "a range given back must be returned to its shard"]
pub enum Offered {
    /// It waits in the queue.
    Taken,
    /// The queue is full: the range goes back, its followers get bytes.
    Full(ReadyRange),
}

/// One slice of an object to be.
#[derive(Clone, Debug)]
pub struct PlannedSlice {
    /// Whose.
    pub key: PartitionKey,
    /// Leader epoch of every batch in it.
    pub leader_epoch: LeaderEpoch,
    /// Generation of the partition on its shard (Rule: R7).
    pub generation: u64,
    /// First offset.
    pub base: Offset,
    /// Offset after the last.
    pub next: Offset,
    /// Largest record timestamp, -1 if unknown.
    pub max_timestamp_ms: i64,
    /// CRC-32C over all parts.
    pub crc32c: u32,
    /// Log start of the partition.
    pub log_start: Offset,
    /// Lent bytes in order, not joined; or what they became.
    pub parts: SmallVec<[Bytes; 1]>,
    /// Their length.
    pub length: u64,
    /// What they are to go through.
    pub wanted: Compression,
    /// What they went through.
    pub codec: Compression,
    /// Their length before that.
    pub raw_length: u64,
    /// Who will want them.
    pub followers: BrokerSet,
    /// Which shard lent them.
    pub shard: usize,
}

impl PlannedSlice {
    /// Replaces the lent bytes by what they became.
    pub(crate) fn store(&mut self, codec: Compression, bytes: Bytes) {
        self.codec = codec;
        self.crc32c = crc::crc32c(&bytes);
        self.length = u64::try_from(bytes.len()).expect("usize fits u64");
        self.parts = smallvec![bytes];
    }
}

/// An object to be: slices in the order of their bytes.
#[derive(Debug)]
pub struct FrozenPlan {
    /// At least one.
    pub slices: Vec<PlannedSlice>,
    /// Record bytes of all of them.
    pub bytes: u64,
    /// When the oldest of them was offered.
    pub oldest_at: Duration,
}

/// The queue of ready ranges of one broker.
#[derive(Debug)]
pub struct Packer {
    settings: PackSettings,
    queue: VecDeque<ReadyRange>,
    queued_bytes: usize,
    /// Of each partition that waits.
    waiting: BTreeMap<PartitionKey, usize>,
    latest: Duration,
    held_until: Duration,
    /// When the last object was frozen.
    frozen_at: Option<Duration>,
}

impl Packer {
    /// An empty queue.
    #[must_use]
    pub fn new(settings: PackSettings) -> Self {
        assert!(settings.upload_bytes > 0, "an object has bytes");
        assert!(settings.upload_bytes <= settings.object_bytes_max, "an object that is due fits the object");
        assert!(settings.object_bytes_max <= settings.queue_bytes_max, "the queue holds a whole object");
        let (queue, waiting) = (VecDeque::new(), BTreeMap::new());
        let (latest, held_until) = (Duration::ZERO, Duration::ZERO);
        Self { settings, queue, queued_bytes: 0, waiting, latest, held_until, frozen_at: None }
    }

    /// Takes a range, unless the queue is full, or its partition has as much of it as is left for all others. Panics unless its batches fit its offsets and epoch (Rule: R5).
    pub fn offer(&mut self, mut range: ReadyRange, now: Duration) -> Offered {
        assert!(range.base < range.next, "a ready range has offsets");
        assert!(!range.bytes.is_empty(), "a ready range has bytes");
        debug_assert_eq!(crc32c::crc32c(&range.bytes), range.crc32c, "a ready range carries its own checksum");
        let batches = batches::check(&range.bytes, range.base, range.next, range.leader_epoch);
        let fits = batches.is_ok() || is_planted(Planted::SliceOverEpochEnd);
        assert!(fits, "ready range {}..{} of {}: {batches:?}", range.base, range.next, range.key);
        let after = self.queued_bytes + range.bytes.len();
        let own = self.waiting.get(&range.key).copied().unwrap_or(0);
        if after + own > self.settings.queue_bytes_max && !self.queue.is_empty() {
            return Offered::Full(range);
        }
        self.latest = self.latest.max(now);
        range.offered_at = self.latest;
        range.followers.sort_unstable();
        self.queued_bytes = after;
        *self.waiting.entry(range.key).or_default() += range.bytes.len();
        self.queue.push_back(range);
        Offered::Taken
    }

    /// How long until an object is due: zero if it is, `None` if nothing waits.
    #[must_use]
    pub fn due(&self, now: Duration) -> Option<Duration> {
        let oldest = self.queue.front()?.offered_at;
        if self.queued_bytes >= self.settings.object_bytes_max || self.queue.len() >= OBJECT_SLICES_MAX {
            // It cannot grow: waiting would save no put.
            return Some(Duration::ZERO);
        }
        let due = if self.queued_bytes >= self.settings.upload_bytes { oldest } else { self.window_end(oldest) };
        let held = self.held_until.min(oldest + self.settings.held_max);
        Some(due.max(held).saturating_sub(now))
    }

    /// The end of the window whose first range was offered then.
    fn window_end(&self, first: Duration) -> Duration {
        let interval = self.settings.interval;
        self.frozen_at.filter(|frozen| (*frozen..*frozen + interval).contains(&first)).unwrap_or(first) + interval
    }

    /// Takes the next object out of the queue if one is due and a PUT slot is free.
    pub fn freeze(&mut self, now: Duration, slots_free: usize) -> Option<FrozenPlan> {
        if slots_free == 0 || self.due(now)? > Duration::ZERO {
            return None;
        }
        let oldest_at = self.queue.front()?.offered_at;
        self.frozen_at = Some(now);
        let ranges = self.take_oldest();
        let bytes = ranges.iter().map(|range| range.bytes.len()).sum::<usize>();
        let slices = merge::slices(ranges);
        let bytes = u64::try_from(bytes).expect("usize fits u64");
        assert_eq!(slices.iter().map(|slice| slice.length).sum::<u64>(), bytes, "no byte is lost by merging");
        Some(FrozenPlan { slices, bytes, oldest_at })
    }

    /// The longest run of oldest ranges that fits an object; at least one.
    fn take_oldest(&mut self) -> Vec<ReadyRange> {
        let mut bytes = 0;
        let fitting = self.queue.iter().take(OBJECT_SLICES_MAX).take_while(|range| {
            bytes += range.bytes.len();
            bytes <= self.settings.object_bytes_max
        });
        let count = fitting.count().max(1);
        self.take_out(count)
    }

    fn take_out(&mut self, count: usize) -> Vec<ReadyRange> {
        let ranges: Vec<ReadyRange> = self.queue.drain(..count).collect();
        for range in &ranges {
            self.queued_bytes -= range.bytes.len();
            let Entry::Occupied(mut own) = self.waiting.entry(range.key) else { unreachable!("what waits is counted") };
            *own.get_mut() -= range.bytes.len();
            if *own.get() == 0 {
                own.remove();
            }
        }
        ranges
    }

    /// Takes ranges offered at or before `limit` out of the queue: they waited too long and their followers get bytes.
    pub fn take_expired(&mut self, limit: Duration) -> Vec<ReadyRange> {
        let count = self.queue.iter().take_while(|range| range.offered_at <= limit).count();
        self.take_out(count)
    }

    /// Holds objects back until then (cost ceiling).
    pub fn hold(&mut self, until: Duration) {
        self.held_until = until;
    }

    /// Bytes that wait.
    #[must_use]
    pub fn queued_bytes(&self) -> usize {
        self.queued_bytes
    }

    /// Ranges that wait.
    #[must_use]
    pub fn queued_ranges(&self) -> usize {
        self.queue.len()
    }

    /// When the oldest waiting range was offered.
    #[must_use]
    pub fn oldest_at(&self) -> Option<Duration> {
        self.queue.front().map(|range| range.offered_at)
    }
}

#[cfg(test)]
mod tests;
