//! Derives the verdict on a cluster from what its nodes report, with the fix for each problem.
//!
//! The console and `sakia cluster health` pass everything that they can observe to a [`Health`]. The metrics come last,
//! because some of them only repeat what another check has found.

pub mod checks;
mod partition;
#[cfg(test)]
mod tests;

use std::cmp::Reverse;
use std::time::Duration;

use sakia_config::internal_topics::is_internal;
use sakia_metadata::store_claim::StoreId;
use sakia_metrics::{Limits, samples};
use sakia_protocol::messages::describe_log_dirs::DescribeLogDirsResult;
use sakia_protocol::messages::describe_quorum::{DescribeQuorumRequest, PartitionData, ReplicaState, TopicData};
use sakia_remote::bucket_settings::KeepsDeleted;
use serde::Serialize;

use self::checks::Check;
pub use self::partition::{PartitionHealth, ReplicaCounts, TopicHealth, affects_health, effective_min_isr};
use crate::format;
use crate::metadata::ClusterMetadata;
use crate::topology::{BrokerStatus, Topology};

pub(crate) const BROKER_STATE: &str = "kafka_server_kafkaserver_brokerstate";
pub(crate) const IMPAIRED: &str = "sakia_broker_impaired";
pub const HEARTBEAT_FAILING: &str = "sakia_broker_heartbeat_failing";
const UNDER_REPLICATED: &str = "kafka_server_replicamanager_underreplicatedpartitions";
const OFFLINE_REPLICAS: &str = "kafka_server_replicamanager_offlinereplicacount";
const OPENING_REPLICAS: &str = "sakia_replicas_opening";
const LATE_TRANSACTIONS: &str = "kafka_server_replicamanager_partitionswithlatetransactionscount";
const FULL_LOG_DIRS: &str = "sakia_log_dirs_full";
const STALLED: &str = "sakia_broker_stalled";
pub(crate) const STARVED: &str = "sakia_shard_starved";
const UNREACHABLE_PEERS: &str = "sakia_unreachable_brokers";
const STORE_UNAVAILABLE: &str = "sakia_store_unavailable";
const STORE_FOREIGN: &str = "sakia_store_foreign";
pub(crate) const STORE_KEEPS_DELETED: &str = "sakia_store_keeps_deleted";
const STORE_EXPIRY_RULE: &str = "sakia_store_expiry_rule";
pub(crate) const FALLBACK_PARTITIONS: &str = "sakia_wal_fallback_partitions";
const TIER_GAPS: &str = "sakia_tier_partitions_with_gaps";
const RECOVERY_BLOCKED: &str = "sakia_wal_recovery_blocked";
const BACKFILL_BLOCKED: &str = "sakia_wal_backfill_blocked";
const SINGLE_ZONE: &str = "sakia_wal_single_zone_acknowledgement";
const STALLED_MIRRORS: &str = "sakia_mirror_stalled_partitions";
const LIMIT_USAGE: &str = "sakia_limit_usage_ratio";

/// A voter that has not been in sync with the active controller for longer than this is reported.
pub const VOTER_LAG_MAX: Duration = Duration::from_secs(3);

/// Returns the request whose response has the voters for [`Health::check_voters`].
pub fn quorum_request() -> DescribeQuorumRequest {
    let partitions = vec![PartitionData { partition_index: 0 }];
    DescribeQuorumRequest { topics: vec![TopicData { topic_name: "__cluster_metadata".to_owned(), partitions }] }
}

/// The families that [`Health::check_metrics`] needs.
pub const METRICS: &[&str] = &[
    BROKER_STATE,
    IMPAIRED,
    HEARTBEAT_FAILING,
    UNDER_REPLICATED,
    OFFLINE_REPLICAS,
    OPENING_REPLICAS,
    LATE_TRANSACTIONS,
    FULL_LOG_DIRS,
    STALLED,
    STARVED,
    UNREACHABLE_PEERS,
    STORE_UNAVAILABLE,
    STORE_FOREIGN,
    STORE_KEEPS_DELETED,
    STORE_EXPIRY_RULE,
    FALLBACK_PARTITIONS,
    TIER_GAPS,
    RECOVERY_BLOCKED,
    BACKFILL_BLOCKED,
    SINGLE_ZONE,
    STALLED_MIRRORS,
    LIMIT_USAGE,
];

/// A log directory with less than this percentage of free space gets a note. Brokers evict tiered segments well
/// above it, so eviction could not free enough.
const LOW_SPACE_PERCENT: i64 = 10;

/// The value of [`BROKER_STATE`] while a broker is neither starting nor shutting down.
pub(crate) const STATE_RUNNING: f64 = 3.0;

/// The verdict on a cluster, which is that of its worst finding.
#[derive(Clone, Copy, Default, PartialEq, Eq, PartialOrd, Ord, Debug, Serialize)]
#[serde(rename_all = "snake_case")]
pub enum Severity {
    /// As a finding, this is a note.
    #[default]
    Healthy,
    /// A check could not be made.
    Unknown,
    /// Clients are served, but another failure may interrupt that.
    Degraded,
    /// Some requests fail.
    Unhealthy,
}

impl Severity {
    pub fn name(self) -> &'static str {
        match self {
            Self::Healthy => "healthy",
            Self::Unknown => "unknown",
            Self::Degraded => "degraded",
            Self::Unhealthy => "unhealthy",
        }
    }
}

/// One kind of problem, and everything that has it.
#[derive(Serialize)]
pub struct Finding {
    #[serde(flatten)]
    pub check: Check,
    pub affected: Vec<String>,
}

/// The verdict and its reasons, worst first.
#[derive(Default, Serialize)]
pub struct Health {
    pub status: Severity,
    pub findings: Vec<Finding>,
}

/// Returns the time since each voter was last in sync with the active controller.
pub fn voter_lags(voters: &[ReplicaState]) -> impl Iterator<Item = (&ReplicaState, Duration)> {
    // The leader is always in sync, so its timestamp is the current time by its own clock.
    let now_ms = voters.iter().map(|voter| voter.last_caught_up_timestamp).max().unwrap_or(0);
    voters.iter().map(move |voter| (voter, Duration::from_millis(now_ms.abs_diff(voter.last_caught_up_timestamp))))
}

impl Health {
    pub fn add(&mut self, check: Check, affected: String) {
        self.status = self.status.max(check.severity);
        if let Some(finding) = self.findings.iter_mut().find(|finding| finding.check.id == check.id) {
            finding.affected.push(affected);
        } else {
            self.findings.push(Finding { check, affected: vec![affected] });
            self.findings.sort_by_key(|finding| Reverse(finding.check.severity));
        }
    }

    /// Returns whether `check` has failed.
    pub fn has(&self, check: Check) -> bool {
        self.findings.iter().any(|finding| finding.check.id == check.id)
    }

    fn affects(&self, check: Check, name: &str) -> bool {
        self.findings.iter().any(|finding| finding.check.id == check.id && finding.affected.iter().any(|it| it == name))
    }

    /// Checks that each voter has been in sync with the active controller within the last `lag_max`.
    pub fn check_voters(&mut self, voters: &[ReplicaState], lag_max: Duration) {
        for (voter, lag) in voter_lags(voters) {
            if lag > lag_max {
                self.add(checks::LAGGING_VOTERS, format!("controller {}", voter.replica_id));
            }
        }
    }

    pub fn check_broker(&mut self, id: i32, status: BrokerStatus) {
        let check = match status {
            BrokerStatus::Active => return,
            BrokerStatus::ShuttingDown => checks::TRANSITIONING_BROKERS,
            BrokerStatus::Impaired => checks::IMPAIRED_BROKERS,
            BrokerStatus::Unresponsive => checks::UNREACHABLE_BROKERS,
            BrokerStatus::Fenced => checks::FENCED_BROKERS,
        };
        self.add(check, format!("broker {id}"));
    }

    /// As in Kafka, a partition below its minimum ISR is also under-replicated.
    pub fn check_partition(&mut self, topic: &str, index: i32, health: PartitionHealth) {
        let failed: &[Check] = match health {
            PartitionHealth::Healthy => &[],
            PartitionHealth::Unresponsive => &[checks::UNRESPONSIVE_PARTITIONS],
            PartitionHealth::UnderReplicated => &[checks::UNDER_REPLICATED_PARTITIONS],
            PartitionHealth::UnderMinIsr => &[checks::UNDER_MIN_ISR, checks::UNDER_REPLICATED_PARTITIONS],
            PartitionHealth::Offline => &[checks::OFFLINE_PARTITIONS],
        };
        for check in failed {
            self.add(*check, format!("{topic}-{index}"));
        }
    }

    /// Checks the brokers of `topology`, and the partitions of `metadata`.
    pub fn check_metadata(&mut self, metadata: &ClusterMetadata, topology: &Topology) {
        if topology.available_brokers() == 0 {
            self.add(checks::NO_BROKER, format!("{} registered", topology.brokers.len()));
        }
        if metadata.lacks_controller {
            self.add(checks::NO_CONTROLLER, "no broker is known to reach one".to_owned());
        }
        for broker in topology.brokers.values() {
            self.check_broker(broker.id, broker.status);
            if broker.is_in_maintenance {
                self.add(checks::MAINTENANCE, format!("broker {}", broker.id));
            }
        }
        let mut topics: Vec<_> = metadata.topics.values().collect();
        topics.sort_by_key(|topic| is_internal(&topic.name));
        for topic in topics.into_iter().filter(|topic| affects_health(&topic.name)) {
            let min_isr = topic.min_isr();
            for (index, partition) in (0..).zip(&topic.partitions) {
                self.check_partition(&topic.name, index, PartitionHealth::of(partition, min_isr));
            }
        }
    }

    pub fn check_log_dirs(&mut self, id: i32, log_dirs: &[DescribeLogDirsResult]) {
        for dir in log_dirs {
            let name = format!("{} on broker {id}", dir.log_dir);
            let total_bytes = capacity_bytes(dir);
            if dir.error_code != 0 {
                self.add(checks::OFFLINE_LOG_DIRS, name);
            } else if (0..total_bytes / 100 * LOW_SPACE_PERCENT).contains(&dir.usable_bytes) {
                self.add(checks::LOW_SPACE, format!("{name} ({} free)", format::bytes(dir.usable_bytes as f64)));
            }
        }
    }

    /// Checks the families in [`METRICS`] of one broker, which `page` has in the Prometheus text format.
    pub fn check_metrics(&mut self, id: i32, page: &str) {
        let broker = || format!("broker {id}");
        for sample in samples(page).filter(|sample| sample.value > 0.0) {
            let counted = || format!("{} on broker {id}", sample.value);
            let partition = || format!("{}-{}", sample.label("topic"), sample.label("partition"));
            let store = || format!("{} from broker {id}", sample.label("store"));
            match sample.family {
                BROKER_STATE
                    if sample.value != STATE_RUNNING && !self.affects(checks::TRANSITIONING_BROKERS, &broker()) =>
                {
                    self.add(checks::TRANSITIONING_BROKERS, broker())
                }
                HEARTBEAT_FAILING if !self.has(checks::NO_CONTROLLER) => {
                    self.add(checks::DISCONNECTED_BROKERS, broker())
                }
                UNDER_REPLICATED if !self.has(checks::UNDER_REPLICATED_PARTITIONS) => {
                    self.add(checks::UNLISTED_PARTITIONS, counted())
                }
                OFFLINE_REPLICAS => self.add(checks::OFFLINE_REPLICA_LOGS, counted()),
                OPENING_REPLICAS => self.add(checks::OPENING_REPLICAS, counted()),
                TIER_GAPS => self.add(checks::TIERED_LOG_GAPS, counted()),
                RECOVERY_BLOCKED => self.add(checks::LOST_WAL_OBJECTS, partition()),
                BACKFILL_BLOCKED => self.add(checks::BLOCKED_BACKFILLS, partition()),
                SINGLE_ZONE => self.add(checks::SINGLE_ZONE_ACKNOWLEDGEMENT, broker()),
                STALLED_MIRRORS => self.add(checks::STALLED_MIRRORS, counted()),
                LATE_TRANSACTIONS => self.add(checks::HANGING_TRANSACTIONS, counted()),
                FULL_LOG_DIRS => self.add(checks::NO_SPACE, counted()),
                STALLED => self.add(checks::STALLED_BROKERS, broker()),
                STARVED => self.add(checks::STARVED_SHARDS, format!("shard {} of broker {id}", sample.label("shard"))),
                UNREACHABLE_PEERS => self.add(checks::BROKEN_LINKS, format!("{} from broker {id}", sample.value)),
                STORE_UNAVAILABLE => self.add(checks::UNAVAILABLE_STORES, store()),
                STORE_FOREIGN => self.add(checks::FOREIGN_STORES, store()),
                STORE_KEEPS_DELETED => match sample.label("reason") {
                    KeepsDeleted::VERSIONING => self.add(checks::VERSIONED_BUCKETS, store()),
                    KeepsDeleted::SOFT_DELETE => self.add(checks::SOFT_DELETE, store()),
                    KeepsDeleted::ASSUMED_SOFT_DELETE => self.add(checks::UNKNOWN_BUCKET_SETTINGS, store()),
                    _ => {}
                },
                STORE_EXPIRY_RULE if sample.label("store") == StoreId::Tiered.name() => {
                    self.add(checks::EXPIRING_TIERED_STORAGE, store())
                }
                STORE_EXPIRY_RULE => self.add(checks::EXPIRING_WAL_BUCKETS, store()),
                FALLBACK_PARTITIONS => self.add(checks::FALLBACK, counted()),
                LIMIT_USAGE => self.check_limit(id, sample.label("setting"), (sample.value * 100.0).round()),
                _ => {}
            }
        }
    }

    fn check_limit(&mut self, id: i32, setting: &str, percent: f64) {
        if percent >= 100.0 {
            self.add(checks::REACHED_LIMITS, format!("{setting} on broker {id}"));
        } else if percent >= f64::from(Limits::WARNING_PERCENT) {
            self.add(checks::NEAR_LIMITS, format!("{setting} on broker {id} ({percent}%)"));
        }
    }
}

/// Returns the space of a log directory that is used or usable, which is negative if the broker does not report it.
pub fn capacity_bytes(dir: &DescribeLogDirsResult) -> i64 {
    dir.total_bytes.saturating_sub(dir.reserved_bytes)
}
