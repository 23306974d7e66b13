//! Decides which record batches go into the next WAL object, and when.
//!
//! Shards enqueue [`ReadyRange`]s, and the [`Packer`] groups them into a [`FrozenPlan`]. It reads batch headers but
//! never records, and performs no I/O.
//!
//! - An object is due when it is full (see [`pacing`]), when its window of length `interval` ends, or earlier if
//!   waiting is unlikely to add records (see [`window`]). An idle broker uploads nothing.
//! - An object is frozen only when a PUT slot is free. Until then it keeps growing (R26). A backlog of several full
//!   objects is divided among the free slots.
//! - While the PUT rate limit delays uploads ([`Packer::delay_until`]), the object grows until it is full or its oldest
//!   range has waited for `delay_max`.
//! - Ranges leave the queue in FIFO order, which preserves each partition's order and bounds the wait by the PUTs ahead
//!   of a range.
//! - A partition may not use more of the queue than remains free, so a busy partition cannot starve the others.
//! - A range is never split, so neither is a batch. Adjacent ranges of one partition are merged into one slice.
//! - Slices are ordered by follower set, then by topic ID and partition, which keeps the data for one follower
//!   together.
//! - Relayed slices make an object due like any others. Their queue belongs to the caller, who adds them to the plan.

mod merge;
pub mod pacing;
pub mod window;

use std::collections::btree_map::Entry;
use std::collections::{BTreeMap, VecDeque};
use std::time::Duration;

use bytes::Bytes;
use sakia_protocol::batch::{Compression, crc};
use sakia_protocol::ids::{BrokerId, LeaderEpoch, Offset, TopicIdPartition};
use smallvec::{SmallVec, smallvec};
use usize_cast::FromUsize;

use crate::limits::{OBJECT_BYTES_MAX, OBJECT_SLICES_MAX, QUEUE_BYTES_MAX, UPLOAD_BYTES};
use crate::wal::batches;
use pacing::Pace;
use window::BatchingWindow;

/// The IDs of a partition's followers, in ascending order.
pub type BrokerSet = SmallVec<[BrokerId; 2]>;

/// Record batches of one partition and leader epoch that the owning shard has enqueued for upload.
#[derive(Clone, Debug)]
pub struct ReadyRange {
    pub key: TopicIdPartition,
    /// The leader epoch of every batch in the range.
    pub leader_epoch: LeaderEpoch,
    /// The generation of the partition on its shard, used to discard stale results (R7).
    pub generation: u64,
    /// The offset of the first record.
    pub base: Offset,
    /// The offset after the last record.
    pub next: Offset,
    /// The largest record timestamp, or -1 if unknown.
    pub max_timestamp_ms: i64,
    /// The CRC-32C of `bytes`.
    pub crc32c: u32,
    pub log_start: Offset,
    /// One or more whole record batches.
    pub bytes: Bytes,
    /// The codec that the topic configures for its WAL slices.
    pub compression: Compression,
    pub followers: BrokerSet,
    /// The number of followers to which direct replication would cost money, or `None` if the records are uploaded
    /// regardless of cost.
    pub cross_zone_followers: Option<usize>,
    pub shard: usize,
    /// The time at which the range was enqueued. [`Packer::offer`] sets it and ensures that it never decreases along
    /// the queue.
    pub offered_at: Duration,
}

/// Size and time limits of the [`Packer`].
#[derive(Clone, Copy, Debug)]
pub struct PackerConfig {
    /// The number of queued bytes at which an object is due.
    pub upload_bytes: usize,
    /// The length of a batching window.
    pub interval: Duration,
    /// The longest time for which the PUT rate limit may delay a range.
    pub delay_max: Duration,
    /// The maximum record bytes per object. A single larger range becomes an object of its own.
    pub object_bytes_max: usize,
    /// The maximum number of queued bytes. An empty queue accepts a single larger range.
    pub queue_bytes_max: usize,
}

impl Default for PackerConfig {
    fn default() -> Self {
        Self {
            upload_bytes: UPLOAD_BYTES,
            interval: Duration::from_millis(10),
            delay_max: Duration::from_millis(250),
            object_bytes_max: OBJECT_BYTES_MAX,
            queue_bytes_max: QUEUE_BYTES_MAX,
        }
    }
}

#[derive(Debug)]
#[must_use = "a rejected range must be returned to its shard"]
pub enum EnqueueResult {
    Accepted,
    /// The queue has no space for the range. The caller returns it to its shard, and the followers use direct
    /// replication.
    Full(ReadyRange),
}

/// A slice of a planned object, before it has a position.
#[derive(Clone, Debug)]
pub struct PlannedSlice {
    pub key: TopicIdPartition,
    /// The leader epoch of every batch in the slice.
    pub leader_epoch: LeaderEpoch,
    /// The generation of the partition on its shard, used to discard stale results (R7).
    pub generation: u64,
    /// The offset of the first record.
    pub base: Offset,
    /// The offset after the last record.
    pub next: Offset,
    /// The largest record timestamp, or -1 if unknown.
    pub max_timestamp_ms: i64,
    /// The CRC-32C of the concatenated `parts`.
    pub crc32c: u32,
    pub log_start: Offset,
    /// The shared buffers of the merged ranges in order, or a single buffer after compression.
    pub parts: SmallVec<[Bytes; 1]>,
    /// The total length of `parts`.
    pub length: u64,
    /// The codec that the topic configures for its WAL slices.
    pub configured_codec: Compression,
    /// The codec that has actually been applied to `parts`.
    pub codec: Compression,
    /// The length of the slice before compression.
    pub raw_length: u64,
    pub followers: BrokerSet,
    /// The number of followers to which direct replication would cost money, or `None` if the records are uploaded
    /// regardless of cost.
    pub cross_zone_followers: Option<usize>,
    pub shard: usize,
}

impl PlannedSlice {
    /// Replaces the slice's buffers with their compressed form.
    pub(crate) fn set_compressed(&mut self, codec: Compression, bytes: Bytes) {
        self.codec = codec;
        self.crc32c = crc::crc32c(&bytes);
        self.length = u64::from_usize(bytes.len());
        self.parts = smallvec![bytes];
    }
}

/// The contents of the next WAL object.
#[derive(Debug)]
pub struct FrozenPlan {
    /// The slices in the order in which they will appear in the object.
    pub slices: Vec<PlannedSlice>,
    /// The buffers of the relayed slices, which follow the others. There is at least one slice of either kind.
    pub relayed: Vec<Bytes>,
    /// The total record bytes of all slices, before compression.
    pub bytes: u64,
    /// The time at which the oldest range was enqueued.
    pub oldest_at: Duration,
    /// Whether this becomes a fill object (R30).
    pub is_fill: bool,
}

impl FrozenPlan {
    /// Plans a fill object, which does not pass through the [`Packer`].
    ///
    /// # Panics
    /// Unless the ranges are adjacent and belong to one partition and leader epoch.
    pub fn fill(ranges: Vec<ReadyRange>, now: Duration) -> Self {
        let slices = merge::slices(ranges);
        assert_eq!(slices.len(), 1, "the ranges of a fill object must form one slice");
        Self { bytes: slices[0].length, slices, relayed: Vec::new(), oldest_at: now, is_fill: true }
    }
}

/// The relayed slices that wait for an object.
#[derive(Clone, Copy, Debug)]
pub struct RelayBacklog {
    pub bytes: usize,
    /// The time at which the oldest one was enqueued.
    pub oldest_at: Duration,
}

/// A broker's queue of ranges that are waiting to be packed into WAL objects.
#[derive(Debug)]
pub struct Packer {
    config: PackerConfig,
    queue: VecDeque<ReadyRange>,
    queued_bytes: usize,
    bytes_by_partition: BTreeMap<TopicIdPartition, usize>,
    relay_backlog: Option<RelayBacklog>,
    latest: Duration,
    delayed_until: Duration,
    /// See [`Pace::extra_wait`].
    extra_wait: Duration,
    window: BatchingWindow,
}

impl Packer {
    /// Creates a packer with an empty queue.
    ///
    /// # Panics
    /// Unless `0 < upload_bytes <= object_bytes_max <= queue_bytes_max`.
    pub fn new(config: PackerConfig) -> Self {
        assert!(config.upload_bytes > 0, "upload_bytes must be positive");
        assert!(config.upload_bytes <= config.object_bytes_max, "upload_bytes must not exceed object_bytes_max");
        assert!(config.object_bytes_max <= config.queue_bytes_max, "object_bytes_max must not exceed queue_bytes_max");
        Self {
            config,
            queue: VecDeque::new(),
            queued_bytes: 0,
            bytes_by_partition: BTreeMap::new(),
            relay_backlog: None,
            latest: Duration::ZERO,
            delayed_until: Duration::ZERO,
            extra_wait: Duration::ZERO,
            window: BatchingWindow::new(config.interval),
        }
    }

    /// Changes the length of a batching window and the pace, also for the queued ranges.
    ///
    /// # Panics
    /// Unless `0 < pace.full_bytes <= object_bytes_max`.
    pub fn set_batching(&mut self, interval: Duration, pace: Pace) {
        let Pace { full_bytes: upload_bytes, extra_wait } = pace;
        assert!((1..=self.config.object_bytes_max).contains(&upload_bytes), "upload_bytes must fit in an object");
        self.extra_wait = extra_wait;
        if interval != self.config.interval {
            self.window = BatchingWindow::new(interval);
        }
        self.config = PackerConfig { interval, upload_bytes, ..self.config };
    }

    /// Enqueues a range, unless the queue is full or the partition already uses as much of it as would remain free.
    ///
    /// # Panics
    /// If the range is empty or its batches do not match its offsets and leader epoch (R5).
    pub fn offer(&mut self, mut range: ReadyRange, now: Duration) -> EnqueueResult {
        assert!(range.base < range.next, "a ready range must contain offsets");
        assert!(!range.bytes.is_empty(), "a ready range must contain bytes");
        debug_assert_eq!(
            crc32c::crc32c(&range.bytes),
            range.crc32c,
            "the checksum of a ready range must match its bytes"
        );
        let batches = batches::validate(&range.bytes, range.base, range.next, range.leader_epoch);
        assert!(batches.is_ok(), "ready range {}..{} of {}: {batches:?}", range.base, range.next, range.key);
        let after = self.queued_bytes + range.bytes.len();
        let own = self.bytes_by_partition.get(&range.key).copied().unwrap_or(0);
        if after + own > self.config.queue_bytes_max && !self.queue.is_empty() {
            return EnqueueResult::Full(range);
        }
        self.latest = self.latest.max(now);
        range.offered_at = self.latest;
        self.window.on_enqueued(batches.unwrap_or(1), self.latest);
        range.followers.sort_unstable();
        self.queued_bytes = after;
        *self.bytes_by_partition.entry(range.key).or_default() += range.bytes.len();
        self.queue.push_back(range);
        EnqueueResult::Accepted
    }

    /// Counts the arrival of a relayed slice in the batching window. Returns the time at which it counts as enqueued.
    pub fn on_relayed_slice(&mut self, now: Duration) -> Duration {
        self.latest = self.latest.max(now);
        self.window.on_enqueued(1, self.latest);
        self.latest
    }

    /// Sets the relayed slices that wait. The caller must add at least one of them to the next plan.
    pub fn set_relay_backlog(&mut self, backlog: Option<RelayBacklog>) {
        self.relay_backlog = backlog;
    }

    /// Returns the time until the next object is due, which is zero if it is due now, or `None` if the queue is empty.
    pub fn due(&self, now: Duration) -> Option<Duration> {
        let oldest = self.oldest_at()?;
        if self.queued_bytes() >= self.config.object_bytes_max || self.queue.len() >= OBJECT_SLICES_MAX {
            // The object is full, so waiting would not save a PUT.
            return Some(Duration::ZERO);
        }
        let (due, extra_wait) = if self.has_full_object() {
            (oldest, Duration::ZERO)
        } else {
            (self.window.due_at(oldest), self.extra_wait)
        };
        let delayed = self.delayed_until.max(due + extra_wait).min(oldest + self.config.delay_max);
        Some(due.max(delayed).saturating_sub(now))
    }

    /// Returns whether enough is queued for an object that does not wait for its window.
    pub fn has_full_object(&self) -> bool {
        self.queued_bytes() >= self.config.upload_bytes
    }

    /// Dequeues the next object if one is due and a PUT slot is free. `slots_free` is the number of uploads that could
    /// start now.
    pub fn freeze(&mut self, now: Duration, slots_free: usize) -> Option<FrozenPlan> {
        if slots_free == 0 || self.due(now)? > Duration::ZERO {
            return None;
        }
        let oldest_at = self.oldest_at()?;
        self.window.on_frozen(now);
        if !self.has_full_object() {
            self.window.take_token(now);
        }
        let ranges = self.take_oldest(slots_free);
        let bytes = u64::from_usize(ranges.iter().map(|range| range.bytes.len()).sum());
        let slices = merge::slices(ranges);
        let merged_bytes: u64 = slices.iter().map(|slice| slice.length).sum();
        assert_eq!(merged_bytes, bytes, "merging must preserve the total length");
        Some(FrozenPlan { slices, relayed: Vec::new(), bytes, oldest_at, is_fill: false })
    }

    /// Dequeues as many of the oldest ranges as fit into one object's share of the queue, and at least one if there is
    /// any.
    fn take_oldest(&mut self, slots_free: usize) -> Vec<ReadyRange> {
        let objects = (self.queued_bytes / self.config.upload_bytes).clamp(1, slots_free);
        let bytes_max = (self.queued_bytes / objects).min(self.config.object_bytes_max);
        let mut bytes = 0;
        let fitting = self.queue.iter().take(OBJECT_SLICES_MAX).take_while(|range| {
            bytes += range.bytes.len();
            bytes <= bytes_max
        });
        let count = fitting.count().max(1).min(self.queue.len());
        self.dequeue(count)
    }

    fn dequeue(&mut self, count: usize) -> Vec<ReadyRange> {
        let ranges: Vec<ReadyRange> = self.queue.drain(..count).collect();
        for range in &ranges {
            self.queued_bytes -= range.bytes.len();
            let Entry::Occupied(mut own) = self.bytes_by_partition.entry(range.key) else {
                unreachable!("every queued range is accounted for")
            };
            *own.get_mut() -= range.bytes.len();
            if *own.get() == 0 {
                own.remove();
            }
        }
        ranges
    }

    /// Dequeues the ranges that were enqueued at or before `limit`. Their followers fall back to direct replication.
    pub fn take_expired(&mut self, limit: Duration) -> Vec<ReadyRange> {
        let count = self.queue.iter().take_while(|range| range.offered_at <= limit).count();
        self.dequeue(count)
    }

    /// Dequeues the ranges of a partition whose generation is at most `generation`.
    pub fn take_stale(&mut self, key: TopicIdPartition, generation: u64) -> Vec<ReadyRange> {
        if !self.bytes_by_partition.contains_key(&key) {
            return Vec::new();
        }
        let (mut stale, mut rest): (VecDeque<_>, VecDeque<_>) =
            self.queue.drain(..).partition(|range| range.key == key && range.generation <= generation);
        let count = stale.len();
        stale.append(&mut rest);
        self.queue = stale;
        self.dequeue(count)
    }

    /// Delays the next object until `until` to meet the PUT rate limit.
    pub fn delay_until(&mut self, until: Duration) {
        self.delayed_until = until;
    }

    /// Returns the size of the queued ranges and relayed slices.
    pub fn queued_bytes(&self) -> usize {
        self.queued_bytes + self.relay_backlog.map_or(0, |backlog| backlog.bytes)
    }

    pub fn queued_ranges(&self) -> usize {
        self.queue.len()
    }

    /// Returns the time at which the oldest queued range or relayed slice was enqueued.
    pub fn oldest_at(&self) -> Option<Duration> {
        let range = self.queue.front().map(|range| range.offered_at);
        range.into_iter().chain(self.relay_backlog.map(|backlog| backlog.oldest_at)).min()
    }
}

#[cfg(test)]
mod tests;
