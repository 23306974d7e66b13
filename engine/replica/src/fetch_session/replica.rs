//! The leader's session with one follower: which partitions each attempt of a replica fetch reads.
//!
//! The session belongs to a connection. If a response is lost, the connection is lost too, and the follower starts a
//! new session in which every partition is read again.

use std::collections::BTreeSet;

use sakia_io::Instant;
use sakia_protocol::fetch_view::FetchReplica;
use sakia_remote::wal::fetch_tags::{FetchPreference, WalRequest};
use sakia_replication::SessionClock;
use sakia_replication::fetch_session::{FetchSessionError, ReplicaFetchSession, SessionPartition};
use usize_cast::IntoUsize;

use crate::partition::FetchWaiter;
use crate::partition::messages::{NextRead, PartitionRead, ReplicaReadResult};
use crate::shard::ReplicationQuota;

/// A follower's fetch session. It has no partitions until the follower starts it.
#[derive(Default)]
pub struct ReplicaSession {
    /// What the follower has reported, and the watermarks that it has been sent.
    pub state: ReplicaFetchSession,
    pub waiter: FetchWaiter,
    pub clock: SessionClock,
    /// Paces the throttled partitions at the follower's rate.
    pub quota: ReplicationQuota,
    /// The parameters of the previous fetch that affect every partition.
    params: Option<(FetchReplica, u64, FetchPreference)>,
    /// One entry per partition, by index.
    schedules: Vec<ReadSchedule>,
    /// The `read_at` times of all partitions, with their indexes.
    timers: BTreeSet<(Instant, usize)>,
    /// The indexes of the partitions whose follower was a new or throttled replica when they were last read.
    paced: BTreeSet<usize>,
    /// The number of attempts so far.
    attempts: u64,
}

/// When, and in which order, a partition is read.
#[derive(Clone, Copy, Default)]
struct ReadSchedule {
    /// When the partition is read even if it has not changed.
    read_at: Option<Instant>,
    /// The last attempt that returned records of the partition.
    last_served: u64,
}

impl ReplicaSession {
    /// Starts a session with these partitions. `number` is the sequence number of the fetch that starts it.
    pub fn begin(partitions: Vec<SessionPartition>, number: u64) -> Self {
        let schedules = vec![ReadSchedule::default(); partitions.len()];
        Self { state: ReplicaFetchSession::begin(partitions, number), schedules, ..Self::default() }
    }

    /// Applies a fetch, so that its first attempt reads the partitions that it updates.
    ///
    /// # Errors
    /// [`FetchSessionError`] if the fetch is out of sequence or a change is invalid. The session may be partly updated,
    /// so the connection must be closed.
    pub fn apply(&mut self, replica: FetchReplica, request: &WalRequest) -> Result<(), FetchSessionError> {
        self.state.apply_changes(request.sequence.number, &request.changes)?;
        let params = (replica, request.sequence.session, request.wants);
        if self.params.replace(params) == Some(params) {
            self.waiter.mark(request.changes.iter().map(|change| change.index.into_usize()));
        } else {
            self.mark_all();
        }
        Ok(())
    }

    /// Makes the next attempt read every partition.
    pub fn mark_all(&self) {
        self.waiter.mark(0..self.schedules.len());
    }

    /// Starts an attempt and returns its reads. The caller must pass their results to [`Self::on_results`].
    ///
    /// The partitions that were sent records longest ago come first, so that none starves when responses are full.
    pub fn take_reads(&mut self, bytes_max: usize, now: Instant) -> Vec<PartitionRead> {
        self.clock.record_fetch(now.as_duration());
        self.attempts += 1;
        while let Some(&(_, index)) = self.timers.first().filter(|(read_at, _)| *read_at <= now) {
            self.set_timer(index, None);
            self.waiter.mark([index]);
        }
        let mut indexes = self.waiter.take_changed();
        // A paused partition is read when a request resumes it.
        indexes.retain(|index| !self.state.partitions()[*index].state.is_paused);
        indexes.sort_by_key(|index| self.schedules[*index].last_served);
        let read = |index: usize| {
            let partition = &self.state.partitions()[index];
            PartitionRead {
                request_index: index,
                key: partition.key,
                fetch_offset: partition.end.get(),
                current_leader_epoch: partition.leader_epoch,
                last_fetched_epoch: partition.state.last_epoch,
                log_start_offset: partition.state.log_start,
                bytes_max,
                counted_bytes: 0,
                fallback_until: partition.state.fallback_until,
            }
        };
        indexes.into_iter().map(read).collect()
    }

    /// Schedules the next read of each partition that an attempt has read.
    pub fn on_results(&mut self, results: &[ReplicaReadResult]) {
        for result in results {
            let index = result.data.request_index;
            if !result.data.records.is_empty() {
                self.schedules[index].last_served = self.attempts;
            }
            if result.is_paced {
                self.paced.insert(index);
            } else {
                self.paced.remove(&index);
            }
            let read_at = match result.next_read {
                NextRead::At(time) | NextRead::NextAttemptBy(time) => Some(Instant::from_duration(time)),
                NextRead::OnChange | NextRead::NextAttempt => None,
            };
            self.set_timer(index, read_at);
        }
        let unfinished = results
            .iter()
            .filter(|result| matches!(result.next_read, NextRead::NextAttempt | NextRead::NextAttemptBy(_)));
        self.waiter.mark(unfinished.map(|result| result.data.request_index));
    }

    /// Returns the number of partitions of which the follower has a new or throttled replica.
    pub fn paced_partitions(&self) -> usize {
        self.paced.len()
    }

    /// Returns the time at which a waiting fetch must make another attempt even if it is not woken.
    pub fn next_timer(&self) -> Option<Instant> {
        self.timers.first().map(|(read_at, _)| *read_at)
    }

    fn set_timer(&mut self, index: usize, read_at: Option<Instant>) {
        if let Some(previous) = std::mem::replace(&mut self.schedules[index].read_at, read_at) {
            self.timers.remove(&(previous, index));
        }
        self.timers.extend(read_at.map(|read_at| (read_at, index)));
    }
}
