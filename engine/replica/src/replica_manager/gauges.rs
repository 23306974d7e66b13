//! Publishes the gauges that describe a shard's partitions.
//!
//! The sums per shard and per topic are updated incrementally: only partitions that have changed are read again.

use std::cell::{Cell, RefCell};
use std::collections::{BTreeMap, BTreeSet};
use std::rc::Rc;
use std::time::Duration;

use sakia_config::MirrorState;
use sakia_io::{Instant, now, wall_clock_ms, yield_to_io};
use sakia_metadata::image::WAL_RECOVERY_GRACE_PERIOD;
use sakia_protocol::ids::{Offset, TopicId, TopicIdPartition};

use super::registry::PartitionRegistry;
use super::{PARTITIONS_PER_YIELD, ReplicaListener};
use crate::metrics::to_gauge_value;
use crate::partition::Partition;
use crate::partition::leader::MirrorProgress;
use crate::shard::ShardContext;
use crate::shard::metrics::LeaderStats;

/// How long a coordinator may take to abort a transaction that has timed out, even if it fails over.
const LATE_TRANSACTION_MARGIN: Duration = Duration::from_secs(30);

/// The period over which the throughput of partitions is averaged.
const THROUGHPUT_PERIOD: Duration = Duration::from_secs(10);

/// The largest mirror lag that a shard publishes. A client reports the lag, and the sum of all shards must not overflow.
const MIRROR_LAG_MAX: i64 = 1 << 50;

/// The oldest open transaction of a leader.
#[derive(Clone, Copy)]
struct OpenTransaction {
    first_offset: Offset,
    /// When this leader first found that the transaction is its oldest.
    seen_at: Instant,
    /// The timestamp of the producer's last batch, which the producer chooses.
    last_timestamp_ms: i64,
}

impl OpenTransaction {
    /// Returns whether the coordinator should have ended the transaction by now (KIP-664).
    ///
    /// Kafka judges by the timestamp alone. It survives a change of leader, but it can be missing or in the future, and
    /// it is old in every transaction of an application that processes old records.
    fn is_late(&self, max_timeout: Duration, now: Instant, now_ms: i64) -> bool {
        let seen_for = now - self.seen_at;
        let idle_ms = if self.last_timestamp_ms > 0 { now_ms - self.last_timestamp_ms } else { 0 };
        let age = seen_for.max(Duration::from_millis(u64::try_from(idle_ms).unwrap_or(0)));
        seen_for > LATE_TRANSACTION_MARGIN && age > max_timeout + LATE_TRANSACTION_MARGIN
    }
}

/// The leader of a partition that is being mirrored.
#[derive(Clone, Copy)]
struct MirroredLeader {
    lag: i64,
    healthy_until: Option<Instant>,
}

impl MirroredLeader {
    fn of(partition: &Partition) -> Option<Self> {
        let leader = partition.leader().filter(|_| partition.config().mirror_state == MirrorState::Mirroring)?;
        let progress = leader.mirror.progress();
        let source_end = progress.and_then(|progress| progress.source_end_offset);
        Some(Self {
            lag: source_end.map_or(0, |end| (end.get() - partition.high_watermark().get()).max(0)),
            healthy_until: progress.and_then(MirrorProgress::healthy_until),
        })
    }
}

/// What one partition contributes to the gauges, or the sum over several partitions.
#[derive(Clone, Copy, Default, PartialEq, Eq, Debug)]
struct Totals {
    bytes: i64,
    leaders: i64,
    offline: i64,
    reassigning: i64,
    nonadaptive: i64,
    leader: LeaderStats,
}

impl Totals {
    fn of(partition: &Partition) -> Self {
        Self {
            bytes: to_gauge_value(partition.log().bytes()),
            leaders: i64::from(partition.is_leader()),
            offline: i64::from(partition.log().is_offline()),
            reassigning: i64::from(partition.leader().is_some_and(|leader| leader.replication_status().is_reassigning)),
            nonadaptive: i64::from(
                partition.leader().is_some_and(|leader| leader.wal.has_adaptive_disabled(partition.replica())),
            ),
            leader: leader_stats(partition),
        }
    }

    /// Replaces one partition's contribution to this sum.
    fn replace(&mut self, old: Self, new: Self) {
        self.bytes += new.bytes - old.bytes;
        self.leaders += new.leaders - old.leaders;
        self.offline += new.offline - old.offline;
        self.reassigning += new.reassigning - old.reassigning;
        self.nonadaptive += new.nonadaptive - old.nonadaptive;
        self.leader.replace(old.leader, new.leader);
    }
}

/// The sums behind a shard's gauges. Each collection has at most one entry per open partition.
#[derive(Default)]
struct GaugeState {
    /// The partitions that may have changed since they were last published.
    stale: BTreeSet<TopicIdPartition>,
    partitions: BTreeMap<TopicIdPartition, Totals>,
    /// The changes that the sums of each topic, which all shards share, do not include yet.
    topic_changes: BTreeMap<TopicId, Totals>,
    shard: Totals,
    /// The lag of each replica that has one.
    lags: BTreeMap<TopicIdPartition, i64>,
    open_transactions: BTreeMap<TopicIdPartition, OpenTransaction>,
    mirrored: BTreeMap<TopicIdPartition, MirroredLeader>,
    /// Since when each replica that is recovering from the remote WAL has been doing so.
    recovering: BTreeMap<TopicIdPartition, Instant>,
}

impl GaugeState {
    fn set(&mut self, key: TopicIdPartition, totals: Totals, lag: i64) {
        let old = self.partitions.insert(key, totals).unwrap_or_default();
        self.topic_changes.entry(key.topic_id).or_default().replace(old, totals);
        self.shard.replace(old, totals);
        if lag > 0 {
            self.lags.insert(key, lag);
        } else {
            self.lags.remove(&key);
        }
    }

    fn remove(&mut self, key: TopicIdPartition) {
        self.set(key, Totals::default(), 0);
        self.partitions.remove(&key);
        self.stale.remove(&key);
        self.open_transactions.remove(&key);
        self.mirrored.remove(&key);
        self.recovering.remove(&key);
    }
}

/// Publishes the gauges of a shard's partitions, and their sums.
pub(super) struct ShardGauges {
    context: Rc<ShardContext>,
    partitions: Rc<PartitionRegistry>,
    state: RefCell<GaugeState>,
    throughput_period_start: Cell<Instant>,
}

impl ShardGauges {
    pub(super) fn new(context: Rc<ShardContext>, partitions: Rc<PartitionRegistry>) -> Self {
        Self { context, partitions, state: RefCell::default(), throughput_period_start: Cell::new(now()) }
    }

    /// Has the next call of [`Self::publish_stale_partitions`] read an open partition again.
    pub(super) fn invalidate(&self, key: TopicIdPartition) {
        self.state.borrow_mut().stale.insert(key);
    }

    /// Returns how many partitions were leaders when they were last read.
    pub(super) fn leader_count(&self) -> i64 {
        self.state.borrow().shard.leaders
    }

    pub(super) async fn publish_stale_partitions(&self) {
        let stale = Vec::from_iter(std::mem::take(&mut self.state.borrow_mut().stale));
        for keys in stale.chunks(PARTITIONS_PER_YIELD) {
            keys.chunk_by(|a, b| a.topic_id == b.topic_id).for_each(|keys| self.publish_partitions_of_topic(keys));
            yield_to_io().await;
        }
    }

    /// Updates the throughput of all partitions, if its period has ended.
    pub(super) async fn maybe_measure_throughput(&self) {
        let elapsed = now() - self.throughput_period_start.get();
        if elapsed < THROUGHPUT_PERIOD {
            return;
        }
        self.throughput_period_start.set(now());
        for (count, key) in (1usize..).zip(self.partitions.keys()) {
            if let Some(partition) = self.partitions.get(&key) {
                partition.replica().throughput.end_period(elapsed);
            }
            if count.is_multiple_of(PARTITIONS_PER_YIELD) {
                yield_to_io().await;
            }
        }
    }

    /// Publishes the lag of replicas and mirrors, and the number of transactions that should have ended.
    pub(super) fn publish_delays(&self) {
        let metrics = &self.context.metrics.replication;
        let shard = self.context.shard_id.index().to_string();
        let state = self.state.borrow();
        metrics.max_lag.with(&[&shard]).set(state.lags.values().copied().max().unwrap_or(0));
        let max_timeout = self.context.config.transactions.max_timeout;
        let now = now();
        let now_ms = wall_clock_ms();
        let late = state.open_transactions.values().filter(|open| open.is_late(max_timeout, now, now_ms));
        metrics.late_transactions.with(&[&shard]).set(to_gauge_value(late.count()));
        let mirrored = || state.mirrored.values();
        let lag = mirrored().fold(0, |sum, leader| leader.lag.saturating_add(sum).min(MIRROR_LAG_MAX));
        let stalled = mirrored().filter(|leader| leader.healthy_until.is_none_or(|until| until <= now));
        metrics.mirror_lag.with(&[&shard]).set(lag);
        metrics.stalled_mirrors.with(&[&shard]).set(to_gauge_value(stalled.count()));
    }

    fn publish_partitions_of_topic(&self, keys: &[TopicIdPartition]) {
        let gauges = &self.context.metrics.replication.per_partition;
        let mut last = None;
        for partition in keys.iter().filter_map(|key| self.partitions.get(key)) {
            self.update_totals(&partition);
            if self.context.config.partition_metrics_enabled {
                let label = partition.key().partition.to_string();
                let log = partition.log();
                let log_gauges = gauges.log(partition.topic(), &label);
                log_gauges.bytes.set(to_gauge_value(log.bytes()));
                log_gauges.segments.set(to_gauge_value(log.segments()));
                log_gauges.start.set(log.log_start_offset().get());
                log_gauges.end.set(log.written_offset().get());
                let last_stable_offset = partition.replica().last_stable_offset();
                log_gauges.last_stable_lag.set(partition.high_watermark().get() - last_stable_offset.get());
                gauges.set_leader(partition.topic(), &label, leader_stats(&partition));
            }
            last = Some(partition);
        }
        if let Some(partition) = last {
            self.publish_topic(&partition);
        }
    }

    /// Reads a partition's contribution to the sums again.
    pub(super) fn update_totals(&self, partition: &Partition) {
        let mut gauges = self.state.borrow_mut();
        gauges.set(partition.key(), Totals::of(partition), partition.replica().lag());
        if partition.is_recovering() && !partition.log().is_offline() {
            gauges.recovering.entry(partition.key()).or_insert_with(now);
        } else {
            gauges.recovering.remove(&partition.key());
        }
        match MirroredLeader::of(partition) {
            Some(leader) => gauges.mirrored.insert(partition.key(), leader),
            None => gauges.mirrored.remove(&partition.key()),
        };
        let oldest = partition.log().with_producers(|producers| {
            Some((producers.first_open_transaction()?, producers.oldest_open_producer()?.last_timestamp_ms))
        });
        let previous = gauges.open_transactions.remove(&partition.key());
        if let Some((first_offset, last_timestamp_ms)) = oldest
            && partition.is_leader()
        {
            let seen_at = previous.filter(|it| it.first_offset == first_offset).map_or_else(now, |it| it.seen_at);
            let open = OpenTransaction { first_offset, seen_at, last_timestamp_ms };
            gauges.open_transactions.insert(partition.key(), open);
        }
    }

    /// Adds the shard's changes to the sums of a partition's topic.
    fn publish_topic(&self, partition: &Partition) {
        let change = self.state.borrow_mut().topic_changes.remove(&partition.key().topic_id);
        if let Some(change) = change.filter(|_| !self.context.config.partition_metrics_enabled) {
            self.context.metrics.replication.per_partition.add_to_topic(partition.topic(), change.bytes, change.leader);
        }
    }

    /// Publishes the number of replicas that wait for their log.
    pub(super) fn publish_opening(&self, count: usize) {
        let shard = self.context.shard_id.index().to_string();
        self.context.metrics.replication.opening.with(&[&shard]).set(to_gauge_value(count));
    }

    /// Publishes the gauges that change with roles. `unopened` counts the replicas whose logs cannot be opened.
    pub(super) fn publish_roles(&self, unopened: usize) {
        let metrics = &self.context.metrics.replication;
        let is_overdue = |since: &&Instant| now() - **since >= WAL_RECOVERY_GRACE_PERIOD;
        let recovering = self.state.borrow().recovering.values().filter(is_overdue).count();
        let shard = self.context.shard_id.index().to_string();
        let totals = self.state.borrow().shard;
        metrics.partitions.with(&[&shard]).set(to_gauge_value(self.partitions.ordered().len()));
        metrics.leaders.with(&[&shard]).set(totals.leaders);
        metrics.under_replicated.with(&[&shard]).set(totals.leader.under_replicated);
        metrics.reassigning.with(&[&shard]).set(totals.reassigning);
        metrics.nonadaptive.with(&[&shard]).set(totals.nonadaptive);
        metrics.under_min_isr.with(&[&shard]).set(totals.leader.under_min_isr);
        metrics.at_min_isr.with(&[&shard]).set(totals.leader.at_min_isr);
        metrics.offline.with(&[&shard]).set(totals.offline + to_gauge_value(unopened + recovering));
    }
}

impl ReplicaListener for ShardGauges {
    /// Removes the series of the partition, and its part of the sums of its topic.
    fn on_partition_removed(self: Rc<Self>, partition: &Rc<Partition>) {
        self.state.borrow_mut().remove(partition.key());
        let gauges = &self.context.metrics.replication.per_partition;
        gauges.remove(partition.topic(), &partition.key().partition.to_string());
        self.publish_topic(partition);
    }
}

/// Returns zeros for a partition that is not led here.
fn leader_stats(partition: &Partition) -> LeaderStats {
    let Some(leader) = partition.leader() else { return LeaderStats::default() };
    let status = leader.replication_status();
    LeaderStats {
        replicas: to_gauge_value(status.replicas),
        at_min_isr: i64::from(status.spare_replicas == Some(0)),
        under_min_isr: i64::from(status.spare_replicas.is_some_and(|spare| spare < 0)),
        under_replicated: i64::from(status.is_under_replicated),
    }
}

#[cfg(test)]
mod tests {
    use sakia_protocol::ids::{PartitionIndex, Uuid};

    use super::*;

    #[test]
    fn sums_follow_changes_and_removals() {
        let key = |topic, index| TopicIdPartition {
            topic_id: Uuid::from_bytes([topic; 16]),
            partition: PartitionIndex::new(index),
        };
        let led = |bytes, under_replicated| {
            let leader = LeaderStats { replicas: 2, under_replicated, ..LeaderStats::default() };
            Totals { bytes, leaders: 1, leader, ..Totals::default() }
        };
        let mut state = GaugeState::default();
        state.set(key(1, 0), led(10, 1), 0);
        state.set(key(1, 1), led(20, 1), 7);
        state.set(key(2, 0), led(40, 1), 0);
        state.set(key(1, 0), led(15, 0), 0);
        assert_eq!((state.shard.bytes, state.shard.leaders, state.shard.leader.under_replicated), (75, 3, 2));
        state.remove(key(1, 1));
        assert_eq!(state.topic_changes[&key(1, 0).topic_id], led(15, 0));
        assert!(state.lags.is_empty());
        state.remove(key(1, 0));
        assert_eq!((state.shard, state.topic_changes[&key(1, 0).topic_id]), (led(40, 1), Totals::default()));
    }
}
