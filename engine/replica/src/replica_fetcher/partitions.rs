//! The partitions that one fetcher fetches, and what has changed about them since its last fetch.
//!
//! This module performs no I/O. Nothing that runs once per fetch visits a partition that has not changed.

use std::collections::{BTreeMap, BTreeSet};
use std::time::Duration;

use sakia_io::{Backoff, Instant};
use sakia_protocol::ids::TopicIdPartition;

use crate::shard::fetcher_updates::PartitionFetchState;

/// The initial backoff of a partition whose fetch failed, usually because one of the two brokers has stale metadata. It
/// doubles with each failure and is reset by an update from the partition.
pub(super) const INITIAL_PARTITION_BACKOFF: Duration = Duration::from_millis(50);
const MAX_PARTITION_BACKOFF: Duration = Duration::from_secs(1);

/// The longest pause of throttled partitions before the quota is checked again, so that a new rate soon applies.
const MAX_THROTTLE_PAUSE: Duration = Duration::from_millis(200);

/// Both brokers visit every partition for a full fetch. While replicas outside the ISR keep being added, the next one
/// therefore waits this long per partition of the previous one, up to a limit.
const FULL_FETCH_INTERVAL_PER_PARTITION: Duration = Duration::from_micros(100);
const MAX_FULL_FETCH_INTERVAL: Duration = Duration::from_secs(1);

/// That wait ends early once no partition has been added for this long.
const ADDITION_LINGER: Duration = Duration::from_millis(50);

/// A partition that a fetcher fetches, and its backoff after errors.
pub(super) struct FetchedPartition {
    pub(super) fetch_state: PartitionFetchState,
    pub(super) backoff_until: Option<Instant>,
    backoff: Backoff,
}

#[derive(Default)]
pub(super) struct FetchedPartitions {
    entries: BTreeMap<TopicIdPartition, FetchedPartition>,
    /// The partitions whose state may differ from what the leader was last sent.
    changed: BTreeSet<TopicIdPartition>,
    /// The `backoff_until` times of all entries.
    backoffs: BTreeSet<(Instant, TopicIdPartition)>,
    /// The entries with `is_throttled`, and the end of their last pause.
    throttled: BTreeSet<TopicIdPartition>,
    throttled_until: Option<Instant>,
    /// The number of entries with `has_pending_write`.
    pending_writes: usize,
    /// Set by a change that an incremental fetch cannot express.
    needs_full_fetch: bool,
    /// The deadline for a full fetch that includes the newly added partitions. Only additions may wait: every fetch
    /// confirms the fetch offsets of all partitions in its session (R10), and these are not in the session yet.
    additions_due_at: Option<Instant>,
    /// Whether a partition or a generation has been added since the last full fetch.
    has_additions: bool,
    /// The end of the interval after the last full fetch.
    paced_until: Option<Instant>,
}

impl FetchedPartitions {
    pub(super) fn is_empty(&self) -> bool {
        self.entries.is_empty()
    }

    /// Iterates over all partitions in ascending order.
    pub(super) fn iter(&self) -> impl Iterator<Item = &FetchedPartition> {
        self.entries.values()
    }

    /// Adds a partition or replaces its state, unless the state belongs to an earlier generation.
    pub(super) fn follow(&mut self, fetch_state: PartitionFetchState, now: Instant) {
        let key = fetch_state.key;
        let backoff = Backoff::new(INITIAL_PARTITION_BACKOFF, MAX_PARTITION_BACKOFF);
        let PartitionFetchState { has_pending_write, is_throttled, is_in_isr, .. } = fetch_state;
        match self.entries.get_mut(&key) {
            Some(entry) if entry.fetch_state.generation > fetch_state.generation => return,
            Some(entry) if entry.fetch_state.generation == fetch_state.generation => {
                let previous = std::mem::replace(&mut entry.fetch_state, fetch_state);
                entry.backoff = backoff;
                self.pending_writes -= usize::from(previous.has_pending_write);
                self.needs_full_fetch |= previous.leader_epoch != entry.fetch_state.leader_epoch
                    || previous.fetch_offset > entry.fetch_state.fetch_offset;
                if previous.is_throttled && !is_throttled {
                    self.throttled.remove(&key);
                    if let Some(until) = entry.backoff_until.take_if(|until| Some(*until) == self.throttled_until) {
                        self.backoffs.remove(&(until, key));
                    }
                }
            }
            // A new generation ends the backoff, because the failed fetch belonged to the previous one. Removing the
            // previous one also ends the session.
            _ => {
                self.remove(&key);
                self.entries.insert(key, FetchedPartition { fetch_state, backoff_until: None, backoff });
                self.has_additions = true;
                if is_in_isr {
                    self.needs_full_fetch = true;
                } else {
                    let paced_until = self.paced_until.unwrap_or(now);
                    self.additions_due_at = Some(paced_until.min(now + ADDITION_LINGER));
                }
            }
        }
        if is_throttled {
            self.throttled.insert(key);
        }
        self.pending_writes += usize::from(has_pending_write);
        self.changed.insert(key);
    }

    /// Removes a partition, unless it has been followed in a later generation.
    pub(super) fn unfollow(&mut self, key: &TopicIdPartition, generation: u64) {
        if self.entries.get(key).is_some_and(|entry| entry.fetch_state.generation <= generation) {
            self.remove(key);
        }
    }

    /// Removes the partitions that `is_removed` accepts, and returns their states.
    pub(super) fn remove_if(&mut self, is_removed: impl Fn(&PartitionFetchState) -> bool) -> Vec<PartitionFetchState> {
        let states = self.iter().map(|entry| &entry.fetch_state);
        let removed: Vec<_> = states.filter(|state| is_removed(state)).cloned().collect();
        for state in &removed {
            self.remove(&state.key);
        }
        removed
    }

    fn remove(&mut self, key: &TopicIdPartition) {
        let Some(entry) = self.entries.remove(key) else { return };
        if let Some(until) = entry.backoff_until {
            self.backoffs.remove(&(until, *key));
        }
        self.pending_writes -= usize::from(entry.fetch_state.has_pending_write);
        self.throttled.remove(key);
        self.changed.remove(key);
        self.needs_full_fetch = true;
    }

    /// Notes that records are being delivered to a partition, which sends an update once it has written them.
    pub(super) fn expect_write(&mut self, key: &TopicIdPartition, generation: u64) {
        if let Some(entry) = self.entries.get_mut(key).filter(|entry| entry.fetch_state.generation == generation) {
            self.pending_writes += usize::from(!std::mem::replace(&mut entry.fetch_state.has_pending_write, true));
        }
    }

    /// Returns whether more updates are imminent: a write is pending, or the set of partitions is changing.
    pub(super) fn expects_more_updates(&self) -> bool {
        self.pending_writes > 0 || self.needs_full_fetch || self.additions_due_at.is_some()
    }

    /// Pauses a partition until its backoff ends or its generation changes.
    pub(super) fn back_off(&mut self, key: TopicIdPartition, generation: u64, now: Instant) {
        let Some(entry) = self.entries.get_mut(&key).filter(|entry| entry.fetch_state.generation == generation) else {
            return;
        };
        let until = now + entry.backoff.next_delay();
        if let Some(previous) = entry.backoff_until.replace(until) {
            self.backoffs.remove(&(previous, key));
        }
        self.backoffs.insert((until, key));
        self.changed.insert(key);
    }

    /// Pauses the throttled partitions if `throttle_time` reports that the broker's follower quota is exhausted. The
    /// other partitions of the session continue.
    pub(super) fn pause_throttled(&mut self, now: Instant, throttle_time: impl FnOnce() -> Option<Duration>) {
        if self.throttled.is_empty() || self.throttled_until.is_some_and(|until| now < until) {
            return;
        }
        self.throttled_until =
            throttle_time().map(|wait| now + wait.clamp(INITIAL_PARTITION_BACKOFF, MAX_THROTTLE_PAUSE));
        let Some(until) = self.throttled_until else { return };
        for key in &self.throttled {
            let entry = self.entries.get_mut(key).expect("a removed partition is not throttled");
            if entry.backoff_until.is_none() {
                entry.backoff_until = Some(until);
                self.backoffs.insert((until, *key));
                self.changed.insert(*key);
            }
        }
    }

    /// Returns the earliest time at which [`Self::expire_deadlines`] has something to do.
    pub(super) fn next_deadline(&self) -> Option<Instant> {
        self.backoffs.first().map(|(until, _)| *until).into_iter().chain(self.additions_due_at).min()
    }

    /// Ends the backoffs that have expired, and requests a full fetch if added partitions have waited long enough.
    pub(super) fn expire_deadlines(&mut self, now: Instant) {
        self.needs_full_fetch |= self.additions_due_at.take_if(|due_at| *due_at <= now).is_some();
        while let Some(&(_, key)) = self.backoffs.first().filter(|(until, _)| *until <= now) {
            self.backoffs.pop_first();
            self.entries.get_mut(&key).expect("a removed partition has no backoff").backoff_until = None;
            self.changed.insert(key);
        }
    }

    /// Returns whether at least one partition is not backing off.
    pub(super) fn has_active_partition(&self) -> bool {
        self.backoffs.len() < self.entries.len()
    }

    /// Returns whether added partitions are due, or a partition was removed or has changed its generation or leader
    /// epoch or lowered its fetch offset, since the last call of [`Self::on_full_fetch`].
    pub(super) fn needs_full_fetch(&self) -> bool {
        self.needs_full_fetch
    }

    pub(super) fn has_additions(&self) -> bool {
        self.has_additions
    }

    /// Records the start of a session. All partitions count as changed, because the standard partition entries of its
    /// first fetch express only part of their state.
    pub(super) fn on_full_fetch(&mut self, now: Instant) {
        self.needs_full_fetch = false;
        self.has_additions = false;
        self.additions_due_at = None;
        let interval = FULL_FETCH_INTERVAL_PER_PARTITION * u32::try_from(self.entries.len()).unwrap_or(u32::MAX);
        self.paced_until = Some(now + interval.min(MAX_FULL_FETCH_INTERVAL));
        self.changed = self.entries.keys().copied().collect();
    }

    /// Returns the partitions that have changed since the last call, in ascending order.
    pub(super) fn take_changed(&mut self) -> impl Iterator<Item = &FetchedPartition> {
        std::mem::take(&mut self.changed).into_iter().map(|key| &self.entries[&key])
    }
}
