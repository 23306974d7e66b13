//! Derives the health of a cluster from an [`Observation`], and formats the report.
//!
//! A check that could not be made never counts as passed, unless the broker lacks the feature.

use std::collections::{BTreeMap, BTreeSet};
use std::fmt::Write as _;
use std::time::Duration;

use sakia_client::ClientError;
use sakia_client::metrics::samples;
use sakia_config::internal_topics::WAL_METADATA_TOPIC;
use sakia_protocol::api::error::ErrorCode;
use sakia_protocol::messages::describe_log_dirs::DescribeLogDirsResult;
use sakia_protocol::messages::describe_quorum::ReplicaState;
use sakia_remote::tiered::{TIER_METADATA_MIN_INSYNC_REPLICAS, TIER_METADATA_TOPIC};
use serde::Serialize;

use super::observation::{
    BROKER_STATE, FALLBACK_PARTITIONS, FULL_LOG_DIRS, LATE_TRANSACTIONS, MIN_ISR, OFFLINE_REPLICAS, Observation,
    STALLED, STORE_FOREIGN, STORE_UNAVAILABLE, TIER_GAPS, UNDER_REPLICATED, UNREACHABLE_PEERS, WAL_ACK,
};
use crate::output::{or_none, printable, quantity};

/// The number of affected objects that the text names per finding. The JSON has all of them.
const NAMES_MAX: usize = 6;

/// A log directory with less than this percentage of free space gets a note.
const LOW_SPACE_PERCENT: i64 = 5;

/// The value of [`BROKER_STATE`] while a broker is neither starting nor shutting down.
const STATE_RUNNING: f64 = 3.0;

/// The verdict on a cluster, which is that of its worst finding.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Debug, Serialize)]
#[serde(rename_all = "snake_case")]
pub(super) enum Severity {
    /// As a finding, this is a note.
    Healthy,
    /// A check could not be made.
    Unknown,
    /// Clients are served, but another failure may interrupt that.
    Degraded,
    /// Some requests fail.
    Unhealthy,
}

impl Severity {
    pub(super) fn name(self) -> &'static str {
        match self {
            Self::Healthy => "healthy",
            Self::Unknown => "unknown",
            Self::Degraded => "degraded",
            Self::Unhealthy => "unhealthy",
        }
    }
}

/// A kind of problem. `id` is stable, for scripts.
struct Check {
    id: &'static str,
    severity: Severity,
    problem: &'static str,
    fix: &'static str,
}

const fn check(id: &'static str, severity: Severity, problem: &'static str, fix: &'static str) -> Check {
    Check { id, severity, problem, fix }
}

const NO_BROKER: Check =
    check("no_broker", Severity::Unhealthy, "No broker responds", "Start the brokers, or check --bootstrap-server.");
const NO_CONTROLLER: Check = check(
    "no_controller",
    Severity::Unhealthy,
    "No controller is active, so leaders cannot fail over and this report may be stale",
    "Start a majority of the controllers, and check that the brokers can reach them.",
);
const LAGGING_VOTERS: Check = check(
    "lagging_voters",
    Severity::Degraded,
    "Controllers are down or behind",
    "Start them, or replace them with `sakia cluster quorum remove` and `add`.",
);
const FENCED_BROKERS: Check = check(
    "fenced_brokers",
    Severity::Degraded,
    "Brokers are fenced, which means that they are down or still starting",
    "Start them, or check their logs. Remove one that is gone for good with `sakia broker decommission`.",
);
const UNREACHABLE_BROKERS: Check = check(
    "unreachable_brokers",
    Severity::Degraded,
    "Brokers are not fenced but do not respond",
    "Check that they run, and that this machine can reach their advertised.listeners.",
);
const STALLED_BROKERS: Check = check(
    "stalled_brokers",
    Severity::Unhealthy,
    "Brokers are stalled, and no other replica has taken over",
    "Check the drives of their log directories, and the kernel log.",
);
const BROKEN_LINKS: Check = check(
    "unreachable_peers",
    Severity::Degraded,
    "Brokers cannot reach other brokers that are not fenced",
    "Their logs name those brokers. Check the network between them, and the inter-broker listener.",
);
const TRANSITIONING_BROKERS: Check =
    check("brokers_not_running", Severity::Degraded, "Brokers are starting or shutting down", "Wait for them.");
const OFFLINE_PARTITIONS: Check = check(
    "offline_partitions",
    Severity::Unhealthy,
    "Partitions have no leader",
    "Start the brokers of their replicas, with all their volumes mounted. If a broker last ran without a volume, its \
     latest records are under the mount point: start it that way again until the other replicas are in sync. If the \
     data is gone for good, accept the loss with `sakia cluster elect --unclean`.",
);
const UNDER_MIN_ISR: Check = check(
    "under_min_isr_partitions",
    Severity::Unhealthy,
    "Partitions have fewer in-sync replicas than min.insync.replicas, and reject acks=all",
    "Start the missing brokers, or lower min.insync.replicas (__remote_log_metadata always needs 2).",
);
const TIERED_LOG_GAPS: Check = check(
    "tiered_log_gaps",
    Severity::Unhealthy,
    "Partitions have tiered offsets that are in no known remote segment, and consumers cannot read them",
    "Leaders look for the segments in the store. If this persists, run `sakia tier repair`.",
);
const UNDER_REPLICATED_PARTITIONS: Check = check(
    "under_replicated_partitions",
    Severity::Degraded,
    "Partitions are under-replicated",
    "Wait until the followers are running and have caught up. Do not stop another broker until then.",
);
const UNLISTED_PARTITIONS: Check = check(
    "unlisted_partitions",
    Severity::Degraded,
    "Leaders report under-replicated partitions that are not in the metadata",
    "Check again. If this persists, connect as a user who may describe all topics.",
);
const OFFLINE_REPLICA_LOGS: Check = check(
    "offline_replicas",
    Severity::Degraded,
    "Replicas cannot be opened, or are still recovering from the remote WAL",
    "The broker's log names the replicas and the cause.",
);
const HANGING_TRANSACTIONS: Check = check(
    "hanging_transactions",
    Severity::Degraded,
    "Partitions have hanging transactions, which hold back read_committed consumers and compaction",
    "List them with `kafka-transactions.sh find-hanging`, and end them with `kafka-transactions.sh abort`.",
);
const OFFLINE_LOG_DIRS: Check = check(
    "offline_log_dirs",
    Severity::Degraded,
    "Log directories have failed",
    "Repair or replace the disk, and restart the broker.",
);
const NO_SPACE: Check = check(
    "full_log_dirs",
    Severity::Degraded,
    "Log directories are full and reject writes",
    "Free space, lower the retention, or add a broker and run `sakia cluster rebalance`.",
);
const LOW_SPACE: Check = check("low_disk_space", Severity::Healthy, "Log directories are almost full", NO_SPACE.fix);
const UNAVAILABLE_STORES: Check = check(
    "unavailable_stores",
    Severity::Degraded,
    "Requests to object stores fail or hang",
    "The broker's log has the error. Check the bucket, the credentials and the network.",
);
const FOREIGN_STORES: Check = check(
    "foreign_stores",
    Severity::Degraded,
    "Store URLs point to locations that do not belong to this cluster",
    "Correct the URL, or run the `sakia store claim` command in the broker's log.",
);
const FALLBACK: Check = check(
    "fallback_partitions",
    Severity::Healthy,
    "Partitions have fallen back to direct replication, which may cross zones",
    "This ends when the bucket and the followers keep up. sakia_wal_fallbacks_total has the reasons.",
);
const REASSIGNMENTS: Check = check(
    "reassignments",
    Severity::Healthy,
    "Partitions are being reassigned",
    "Wait for them. If they make no progress, check the throttles and the target brokers.",
);
const NO_METRICS: Check = check(
    "no_metrics",
    Severity::Healthy,
    "Object stores and full disks were not checked on brokers without DescribeMetrics",
    "None is needed for Apache Kafka. Upgrade older Sakia brokers.",
);
const UNCHECKED: Check = check(
    "unchecked",
    Severity::Unknown,
    "Checks could not be made",
    "Connect as a user who has Describe on the cluster, and Describe and DescribeConfigs on the topics.",
);

/// One kind of problem, and everything that has it.
#[derive(Serialize)]
pub(super) struct Finding {
    pub(super) check: &'static str,
    severity: Severity,
    pub(super) message: String,
    pub(super) affected: Vec<String>,
    fix: &'static str,
}

/// The numbers of nodes and partitions.
#[derive(Serialize, Default)]
struct Summary {
    brokers: usize,
    responding_brokers: usize,
    active_controller: Option<i32>,
    voters: Option<usize>,
    topics: usize,
    partitions: usize,
}

/// The verdict and its reasons, worst first.
#[derive(Serialize)]
pub(in crate::cluster) struct Report {
    pub(super) status: Severity,
    cluster_id: Option<String>,
    /// `None` if no broker responds.
    summary: Option<Summary>,
    pub(super) findings: Vec<Finding>,
}

impl Report {
    /// `voter_lag_max` is the time for which a voter may have been out of sync with the active controller.
    pub(super) fn new(seen: &Observation<'_>, voter_lag_max: Duration) -> Self {
        let quorum = seen.quorum.as_ref().ok();
        let summary = Summary {
            brokers: seen.brokers.len(),
            responding_brokers: seen.statuses.iter().filter(|(_, status)| status.is_ok()).count(),
            active_controller: quorum.map(|quorum| quorum.leader_id),
            voters: quorum.map(|quorum| quorum.current_voters.len()),
            topics: seen.topics.len(),
            partitions: seen.topics.iter().map(|topic| topic.partitions.len()).sum(),
        };
        let cluster_id = Some(seen.cluster_id.to_owned());
        let mut report = Self { status: Severity::Healthy, cluster_id, summary: Some(summary), findings: Vec::new() };
        report.check_controller(seen, voter_lag_max);
        for broker in seen.brokers.iter().filter(|broker| broker.is_fenced) {
            report.add(&FENCED_BROKERS, format!("broker {}", broker.broker_id));
        }
        report.check_partitions(seen);
        for (id, status) in &seen.statuses {
            match status {
                Ok(status) => {
                    report.check_log_dirs(*id, &status.log_dirs);
                    report.check_metrics(*id, &status.metrics);
                }
                Err(error) => report.add(&UNREACHABLE_BROKERS, format!("broker {id} ({})", cause(error))),
            }
        }
        report.findings.sort_by_key(|finding| std::cmp::Reverse(finding.severity));
        report
    }

    /// Returns the report on a cluster of which no bootstrap server responds.
    pub(in crate::cluster) fn without_brokers(error: &ClientError) -> Self {
        let mut report = Self { status: Severity::Healthy, cluster_id: None, summary: None, findings: Vec::new() };
        report.add(&NO_BROKER, cause(error));
        report
    }

    fn add(&mut self, check: &Check, affected: String) {
        self.status = self.status.max(check.severity);
        match self.findings.iter_mut().find(|finding| finding.check == check.id) {
            Some(finding) => finding.affected.push(affected),
            None => self.findings.push(Finding {
                check: check.id,
                severity: check.severity,
                message: check.problem.to_owned(),
                affected: vec![affected],
                fix: check.fix,
            }),
        }
    }

    fn has(&self, check: &Check) -> bool {
        self.findings.iter().any(|finding| finding.check == check.id)
    }

    fn check_controller(&mut self, seen: &Observation<'_>, voter_lag_max: Duration) {
        let quorum = match &seen.quorum {
            Ok(quorum) => quorum,
            Err(error @ ClientError::Unsupported { .. }) => return self.add(&UNCHECKED, cause(error)),
            Err(error) if error.code() == Some(ErrorCode::ClusterAuthorizationFailed) => {
                return self.add(&UNCHECKED, cause(error));
            }
            Err(error) => return self.add(&NO_CONTROLLER, cause(error)),
        };
        // The leader is always in sync, so its timestamp is the current time by its own clock.
        let now_ms = quorum.current_voters.iter().map(|voter| voter.last_caught_up_timestamp).max().unwrap_or(0);
        let lag = |voter: &ReplicaState| Duration::from_millis(now_ms.abs_diff(voter.last_caught_up_timestamp));
        for voter in quorum.current_voters.iter().filter(|voter| lag(voter) > voter_lag_max) {
            self.add(&LAGGING_VOTERS, format!("controller {}", voter.replica_id));
        }
        match &seen.reassignments {
            Ok(ongoing) => {
                ongoing.iter().for_each(|it| self.add(&REASSIGNMENTS, format!("{}-{}", it.topic, it.partition)))
            }
            Err(error) => self.add(&UNCHECKED, cause(error)),
        }
    }

    fn check_partitions(&mut self, seen: &Observation<'_>) {
        let adding: BTreeMap<_, _> =
            seen.reassignments.iter().flatten().map(|it| ((it.topic.as_str(), it.partition), &it.adding)).collect();
        // Metadata lists the read replicas as members of the ISR, but they do not count for acks=all.
        let read_replicas = seen.statuses.iter().filter(|(_, it)| it.as_ref().is_ok_and(|it| it.is_read_replica));
        let read_replicas: BTreeSet<i32> = read_replicas.map(|(id, _)| *id).collect();
        let count = |ids: &[i32]| ids.iter().filter(|id| !read_replicas.contains(id)).count();
        if let Err(error) = &seen.topic_configs {
            self.add(&UNCHECKED, cause(error));
        }
        // The text names only the first few partitions, so internal topics come last.
        let mut topics = Vec::from_iter(seen.topics);
        topics.sort_by_key(|topic| topic.name.as_deref().is_some_and(|name| name.starts_with("__")));
        for topic in topics {
            // Nothing depends on the WAL metadata topic (R24).
            let Some(name) = topic.name.as_deref().filter(|name| *name != WAL_METADATA_TOPIC) else { continue };
            let min_isr = seen.topic_configs.as_ref().ok().and_then(|all| min_isr(name, all.get(name)?)).unwrap_or(0);
            for partition in &topic.partitions {
                let label = || format!("{name}-{}", partition.partition_index);
                if partition.leader_id < 0 {
                    self.add(&OFFLINE_PARTITIONS, label());
                    continue;
                }
                if count(&partition.isr_nodes) < min_isr.min(count(&partition.replica_nodes)) {
                    self.add(&UNDER_MIN_ISR, label());
                }
                // As in Kafka, the replication factor excludes the new replicas, but the ISR includes them.
                let added = adding.get(&(name, partition.partition_index)).map_or(0, |ids| ids.len());
                if count(&partition.isr_nodes) + added < count(&partition.replica_nodes) {
                    self.add(&UNDER_REPLICATED_PARTITIONS, label());
                }
            }
        }
    }

    fn check_log_dirs(&mut self, id: i32, log_dirs: &Result<Vec<DescribeLogDirsResult>, ClientError>) {
        if let Err(error) = log_dirs {
            self.add(&UNCHECKED, format!("broker {id}, {}", cause(error)));
        }
        for dir in log_dirs.iter().flatten() {
            let name = format!("{} on broker {id}", dir.log_dir);
            if dir.error_code != 0 {
                self.add(&OFFLINE_LOG_DIRS, name);
            } else if (0..dir.total_bytes / 100 * LOW_SPACE_PERCENT).contains(&dir.usable_bytes) {
                let free = bytesize::ByteSize(dir.usable_bytes.unsigned_abs()).display().si();
                self.add(&LOW_SPACE, format!("{name} ({free} free)"));
            }
        }
    }

    fn check_metrics(&mut self, id: i32, metrics: &Result<String, ClientError>) {
        let broker = || format!("broker {id}");
        let page = match metrics {
            Ok(page) => page,
            Err(ClientError::Unsupported { .. }) => return self.add(&NO_METRICS, broker()),
            Err(error) => return self.add(&UNCHECKED, format!("broker {id}, {}", cause(error))),
        };
        for sample in samples(page).filter(|sample| sample.value > 0.0) {
            let counted = || format!("{} on broker {id}", sample.value);
            let store = || format!("{} from broker {id}", sample.label("store"));
            match sample.family {
                BROKER_STATE if sample.value != STATE_RUNNING => self.add(&TRANSITIONING_BROKERS, broker()),
                UNDER_REPLICATED if !self.has(&UNDER_REPLICATED_PARTITIONS) => {
                    self.add(&UNLISTED_PARTITIONS, counted())
                }
                OFFLINE_REPLICAS => self.add(&OFFLINE_REPLICA_LOGS, counted()),
                TIER_GAPS => self.add(&TIERED_LOG_GAPS, counted()),
                LATE_TRANSACTIONS => self.add(&HANGING_TRANSACTIONS, counted()),
                FULL_LOG_DIRS => self.add(&NO_SPACE, counted()),
                STALLED => self.add(&STALLED_BROKERS, broker()),
                UNREACHABLE_PEERS => self.add(&BROKEN_LINKS, format!("{} from broker {id}", sample.value)),
                STORE_UNAVAILABLE => self.add(&UNAVAILABLE_STORES, store()),
                STORE_FOREIGN => self.add(&FOREIGN_STORES, store()),
                FALLBACK_PARTITIONS => self.add(&FALLBACK, counted()),
                _ => {}
            }
        }
    }

    pub(in crate::cluster) fn to_text(&self) -> String {
        let mut text = format!("health      {}\n", self.status.name());
        if let Some(Summary { brokers, responding_brokers, active_controller, voters, topics, partitions }) =
            &self.summary
        {
            let controller = match active_controller.zip(*voters) {
                Some((id, voters)) => format!("node {id} is active, in a quorum of {voters}"),
                None => "unknown".to_owned(),
            };
            let _ = writeln!(text, "cluster     {}", printable(&or_none(self.cluster_id.as_deref())));
            let _ = writeln!(text, "controller  {controller}\nbrokers     {responding_brokers} of {brokers} respond");
            let _ = writeln!(text, "topics      {topics}, with {}", quantity(partitions, "partition"));
        }
        for Finding { severity, message, affected, fix, .. } in &self.findings {
            let label = if *severity == Severity::Healthy { "note" } else { severity.name() };
            let names: Vec<String> = affected.iter().take(NAMES_MAX).map(|name| printable(name)).collect();
            let has_causes = names.iter().any(|name| name.contains(": "));
            let mut names = if has_causes { names.join(&format!("\n{:12}", "")) } else { names.join(", ") };
            if affected.len() > NAMES_MAX {
                let _ = write!(names, " and {} more", affected.len() - NAMES_MAX);
            }
            let _ = writeln!(text, "\n{label:12}{message}:\n{:12}{names}\n{:12}Fix: {fix}", "", "");
        }
        text
    }
}

/// Returns the number of in-sync replicas that acks=all needs, or `None` if it does not wait for replicas.
fn min_isr(topic: &str, configs: &BTreeMap<String, String>) -> Option<usize> {
    let waits_for_replicas = configs.get(WAL_ACK).is_none_or(|ack| ack != "object");
    let configured: usize = configs.get(MIN_ISR).filter(|_| waits_for_replicas)?.parse().ok()?;
    Some(if topic == TIER_METADATA_TOPIC { configured.max(TIER_METADATA_MIN_INSYNC_REPLICAS) } else { configured })
}

/// Describes a failure without its advice, which the finding has.
fn cause(error: &ClientError) -> String {
    let without_advice = |text: String| text.split(';').next().unwrap_or_default().to_owned();
    match error {
        ClientError::Multiple(errors) => errors.iter().map(cause).collect::<Vec<_>>().join(", "),
        ClientError::Unreachable { address, source } => format!("{address}: {source}"),
        ClientError::Request { address, api, source } => {
            without_advice(format!("{} to {address}: {source}", api.name()))
        }
        ClientError::Rejected { resource, code, .. } => format!("{resource}: {code}"),
        _ => error.to_string(),
    }
}
