//! The controller's metrics, which cover the state of the cluster and of the Raft quorum.

use std::collections::BTreeMap;
use std::time::Duration;

use sakia_io::{Instant, now};
use sakia_metadata::Image;
use sakia_metadata::image::WAL_RECOVERY_GRACE_PERIOD;
use sakia_metrics::{
    Counter, Declaration, Description, Gauge, Gauges, Histogram, LATENCY_MICROS, Registry, Unit, declare_metrics,
    metric,
};
use sakia_protocol::ids::{BrokerId, TopicIdPartition};

use crate::{CommitStats, Controller, ElectionStats};

/// How long the metrics task waits for a new entry before it updates the metrics anyway.
const IDLE_UPDATE_INTERVAL: Duration = Duration::from_secs(1);

const MIN_UPDATE_INTERVAL: Duration = Duration::from_millis(200);

declare_metrics! {
    /// The metrics of a controller process.
    pub(super) struct ControllerMetrics {
        /// 1 if this is the active controller, otherwise 0
        active: Gauge = metric("kafka_controller_kafkacontroller_activecontrollercount")
            .kafka("kafka.controller:type=KafkaController,name=ActiveControllerCount"),
        raft: RaftMetrics,
        /// Registered brokers that are not fenced
        active_brokers: Gauge = metric("kafka_controller_kafkacontroller_activebrokercount")
            .kafka("kafka.controller:type=KafkaController,name=ActiveBrokerCount"),
        /// Registered brokers that are fenced
        fenced_brokers: Gauge = metric("kafka_controller_kafkacontroller_fencedbrokercount")
            .kafka("kafka.controller:type=KafkaController,name=FencedBrokerCount"),
        /// Topics in the cluster
        topics: Gauge = metric("kafka_controller_kafkacontroller_globaltopiccount")
            .kafka("kafka.controller:type=KafkaController,name=GlobalTopicCount"),
        /// Partitions in the cluster
        partitions: Gauge = metric("kafka_controller_kafkacontroller_globalpartitioncount")
            .kafka("kafka.controller:type=KafkaController,name=GlobalPartitionCount"),
        /// Partitions that have no leader, or whose leader has been recovering its log from the remote WAL for more
        /// than 10 seconds
        offline_partitions: Gauge = metric("kafka_controller_kafkacontroller_offlinepartitionscount")
            .kafka("kafka.controller:type=KafkaController,name=OfflinePartitionsCount"),
        /// Partitions that are not led by their preferred replica
        imbalance: Gauge = metric("kafka_controller_kafkacontroller_preferredreplicaimbalancecount")
            .kafka("kafka.controller:type=KafkaController,name=PreferredReplicaImbalanceCount"),
        /// Index of the last applied entry in the metadata log
        applied_index: Gauge = metric("kafka_controller_kafkacontroller_lastappliedrecordoffset")
            .kafka("kafka.controller:type=KafkaController,name=LastAppliedRecordOffset"),
        /// Elections of a leader that may be missing acknowledged records
        unclean_elections: Counter = metric("kafka_controller_controllerstats_uncleanleaderelections_total")
            .kafka("kafka.controller:type=ControllerStats,name=UncleanLeaderElectionsPerSec"),
        /// Time from proposing a partition leader election to applying it, in milliseconds
        election_micros: Histogram = metric("kafka_controller_controllerstats_leaderelectionrateandtimems")
            .unit(Unit::Thousandth)
            .quantiles(LATENCY_MICROS)
            .kafka("kafka.controller:type=ControllerStats,name=LeaderElectionRateAndTimeMs"),
    }
}

impl ControllerMetrics {
    /// Updates the metrics from the controller's state until the future is dropped.
    pub(super) async fn run(mut self, controller: Controller, node: BrokerId) {
        let mut recorded = ElectionStats::default();
        let mut published_index = None;
        let mut offline = OfflinePartitions::default();
        loop {
            let elections = controller.elections();
            self.record_elections(recorded, elections);
            recorded = elections;
            let image = controller.image();
            // Counting visits every partition, so an unchanged image is not counted again.
            if published_index.replace(image.index) != Some(image.index) {
                self.update_from_image(&image);
                offline.update(&image, now());
            }
            let index = image.index;
            drop(image);
            self.offline_partitions.set(number(offline.count(now())));
            self.active.set(i64::from(controller.is_active()));
            self.raft.update(&controller, node);
            sakia_io::sleep(MIN_UPDATE_INTERVAL).await;
            controller.wait_for_entry_after(index, IDLE_UPDATE_INTERVAL).await;
        }
    }

    /// Records the elections since the previous update. Each is recorded with their mean latency, because they usually
    /// belong to one proposal.
    fn record_elections(&self, before: ElectionStats, now: ElectionStats) {
        self.unclean_elections.add(now.unclean - before.unclean);
        let count = now.count - before.count;
        if let Some(mean) = mean_micros(now.total_latency - before.total_latency, count) {
            (0..count).for_each(|_| self.election_micros.record(mean));
        }
    }

    fn update_from_image(&self, image: &Image) {
        let fenced = image.brokers.values().filter(|broker| broker.is_fenced()).count();
        self.active_brokers.set(number(image.brokers.len() - fenced));
        self.fenced_brokers.set(number(fenced));
        self.topics.set(number(image.topics().len()));
        let mut partitions = 0;
        let mut imbalance = 0;
        for topic in image.topics() {
            partitions += topic.partitions.len();
            imbalance += topic.partitions.iter().filter(|it| it.leader != image.preferred_leader(topic, it)).count();
        }
        self.partitions.set(number(partitions));
        self.imbalance.set(number(imbalance));
        self.applied_index.set(image.index.get());
    }
}

/// The partitions that cannot serve clients.
#[derive(Default)]
struct OfflinePartitions {
    /// For each of them, when it became unavailable and whether it has a leader, which is then recovering its log.
    partitions: BTreeMap<TopicIdPartition, (Instant, bool)>,
}

impl OfflinePartitions {
    fn update(&mut self, image: &Image, now: Instant) {
        let since = |key| self.partitions.get(&key).map_or(now, |(since, _)| *since);
        let offline = image.partitions().filter(|(_, partition)| partition.is_offline());
        self.partitions = offline.map(|(key, partition)| (key, (since(key), partition.leader.is_some()))).collect();
    }

    /// Counts the partitions that need attention, which excludes those whose leader has only just been elected.
    fn count(&self, now: Instant) -> usize {
        let is_overdue = |since: Instant| now - since >= WAL_RECOVERY_GRACE_PERIOD;
        self.partitions.values().filter(|(since, has_leader)| !has_leader || is_overdue(*since)).count()
    }
}

fn number(count: usize) -> i64 {
    i64::try_from(count).expect("metadata limits keep counts within i64")
}

/// Returns the mean in microseconds, or `None` if `count` is 0.
fn mean_micros(latency: Duration, count: u64) -> Option<u64> {
    latency.as_micros().checked_div(u128::from(count)).map(|mean| u64::try_from(mean).unwrap_or(u64::MAX))
}

/// A gauge that is exported under two names, which match Strimzi's and Confluent's JMX exporter rules.
struct AliasedGauge([Gauge; 2]);

impl AliasedGauge {
    fn set(&self, value: i64) {
        self.0.iter().for_each(|gauge| gauge.set(value));
    }
}

impl Declaration<AliasedGauge> for [Description; 2] {
    fn register(self, registry: &Registry, help: &'static str) -> AliasedGauge {
        AliasedGauge(self.map(|description| description.register(registry, help)))
    }
}

declare_metrics! {
    /// The metrics of the Raft quorum.
    struct RaftMetrics {
        /// The node.id of the Raft leader as known to this controller, or -1 if none is known
        leader: AliasedGauge =
            ["kafka_server_raftmetrics_current_leader", "kafka_server_raft_metrics_current_leader"]
                .map(|name| metric(name).kafka("kafka.server:type=raft-metrics,name=current-leader")),
        /// The current Raft term
        term: AliasedGauge =
            ["kafka_server_raftmetrics_current_epoch", "kafka_server_raft_metrics_current_epoch"]
                .map(|name| metric(name).kafka("kafka.server:type=raft-metrics,name=current-epoch")),
        /// The end offset of the metadata log entries that this controller has committed and applied
        high_watermark: AliasedGauge =
            ["kafka_server_raftmetrics_high_watermark", "kafka_server_raft_metrics_high_watermark"]
                .map(|name| metric(name).kafka("kafka.server:type=raft-metrics,name=high-watermark")),
        /// The end offset of this controller's metadata log
        log_end: AliasedGauge =
            ["kafka_server_raftmetrics_log_end_offset", "kafka_server_raft_metrics_log_end_offset"]
                .map(|name| metric(name).kafka("kafka.server:type=raft-metrics,name=log-end-offset")),
        /// Mean commit latency of the most recent entries in milliseconds, or 0 if this controller is not the leader
        commit_micros: AliasedGauge =
            ["kafka_server_raftmetrics_commit_latency_avg", "kafka_server_raft_metrics_commit_latency_avg"]
                .map(|name| metric(name).kafka("kafka.server:type=raft-metrics,name=commit-latency-avg"))
                .map(|description| description.unit(Unit::Thousandth)),
        /// 1 for this controller's Raft state: `leader`, `follower`, `observer`, or `unattached` if no leader is known
        state: Gauges = metric("kafka_server_raftmetrics_current_state")
            .labels(&["current_state"])
            .kafka("kafka.server:type=raft-metrics,name=current-state"),
        last_state: &'static str => |_| "",
        last_commits: CommitStats => |_| CommitStats::default(),
    }
}

const LEADER: &str = "leader";

impl RaftMetrics {
    fn update(&mut self, controller: &Controller, node: BrokerId) {
        let leadership = controller.leadership();
        self.leader.set(i64::from(BrokerId::to_wire(leadership.leader)));
        self.term.set(i64::try_from(leadership.term).expect("terms stay below 2^63"));
        self.high_watermark.set(controller.commit_index().get() + 1);
        self.log_end.set(controller.last_index(node).map_or(0, |last| last.get() + 1));
        self.set_state(match leadership.leader {
            Some(leader) if leader == node => LEADER,
            Some(_) if controller.is_voter() => "follower",
            Some(_) => "observer",
            None => "unattached",
        });
        self.update_commit_latency(controller.commits());
    }

    fn set_state(&mut self, state: &'static str) {
        if state != self.last_state {
            self.state.remove(&[self.last_state]);
            self.state.with(&[state]).set(1);
            self.last_state = state;
        }
    }

    fn update_commit_latency(&mut self, commits: CommitStats) {
        let CommitStats { count, total_latency: latency } = std::mem::replace(&mut self.last_commits, commits);
        match mean_micros(commits.total_latency - latency, commits.count - count) {
            _ if self.last_state != LEADER => self.commit_micros.set(0),
            Some(mean) => self.commit_micros.set(i64::try_from(mean).unwrap_or(i64::MAX)),
            None => {}
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn raft_metrics_show_one_state_and_the_latest_commit_latency() {
        let registry = Registry::new();
        let mut raft = RaftMetrics::new(&registry);
        let commits = |count, latency| CommitStats { count, total_latency: Duration::from_millis(latency) };
        let mut scrape = |state, commits| {
            raft.set_state(state);
            raft.update_commit_latency(commits);
            let mut page = String::new();
            registry.render(&mut page);
            let states = page.lines().filter(|line| line.contains("current_state=")).map(ToOwned::to_owned);
            let latency =
                page.lines().find_map(|line| line.strip_prefix("kafka_server_raftmetrics_commit_latency_avg "));
            (states.collect::<Vec<_>>(), latency.map(ToOwned::to_owned))
        };
        let expected = |state: &str, latency: &str| {
            (
                vec![format!("kafka_server_raftmetrics_current_state{{current_state=\"{state}\"}} 1")],
                Some(latency.to_owned()),
            )
        };
        assert_eq!(scrape("unattached", commits(0, 0)), expected("unattached", "0"));
        assert_eq!(scrape(LEADER, commits(2, 3)), expected(LEADER, "1.5"));
        assert_eq!(
            scrape(LEADER, commits(2, 3)),
            expected(LEADER, "1.5"),
            "the value is kept while nothing is committed"
        );
        assert_eq!(scrape("follower", commits(3, 9)), expected("follower", "0"));
    }
}
