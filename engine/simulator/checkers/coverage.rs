//! Reports which checks and which replication rules the random scenarios reach. A check that never runs, or a rule
//! whose situation never arises, passes in every seed and proves nothing.
//!
//! The checkers report themselves. A rule counts as reached if a node logs or counts the event that the rule governs.
//! If that message or metric is renamed, its row drops to zero.

use std::cell::RefCell;
use std::collections::{BTreeMap, BTreeSet};
use std::fmt;

use sakia_metrics::Registry;

use crate::harness::trace;

/// A comparison that a checker has made with actual data.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Debug)]
pub enum Check {
    AckOnDisks,
    AckOnDisksAfterLoss,
    AckInWal,
    ReplicasAgree,
    FollowerRead,
    RetriedBatch,
    UnretriedOrder,
    PlannedAcks1,
    Retention,
    LogInWal,
    StableBatch,
    LastValueOfKey,
    ExpiredTombstone,
    KeyInBackup,
    Progress,
    RequestsPerObject,
    Pause,
    PauseAfterFault,
    Redelivery,
    QueueDrained,
    TaskMoved,
}

enum Evidence {
    Check(Check),
    /// The beginning of a log message.
    Log(&'static str),
    /// A counter that is not zero.
    Metric(&'static str),
}

/// The rows of the report. Rules that have no event of their own are missing, such as R5 and R7.
const ROWS: &[(&str, Evidence)] = &[
    ("I1 ack is on disks (R1)", Evidence::Check(Check::AckOnDisks)),
    ("I1 the same after data loss", Evidence::Check(Check::AckOnDisksAfterLoss)),
    ("I1 retention keeps enough", Evidence::Check(Check::Retention)),
    ("I1 ack is in the WAL (R18)", Evidence::Check(Check::AckInWal)),
    ("I2 replicas agree", Evidence::Check(Check::ReplicasAgree)),
    ("I3 read from a follower (R25)", Evidence::Check(Check::FollowerRead)),
    ("I4 retried batch (R4)", Evidence::Check(Check::RetriedBatch)),
    ("I4 order without idempotence", Evidence::Check(Check::UnretriedOrder)),
    ("I4 connection moved", Evidence::Metric("sakia_connection_moves_total")),
    ("I5 acks=1 in planned runs", Evidence::Check(Check::PlannedAcks1)),
    ("I6 log is in the WAL (R22)", Evidence::Check(Check::LogInWal)),
    ("I11 stable batch has a marker", Evidence::Check(Check::StableBatch)),
    ("I12 last value of a key", Evidence::Check(Check::LastValueOfKey)),
    ("I12 expired tombstone", Evidence::Check(Check::ExpiredTombstone)),
    ("I12 last value in the backup", Evidence::Check(Check::KeyInBackup)),
    ("I13 progress after faults", Evidence::Check(Check::Progress)),
    ("I14 requests per object (R26)", Evidence::Check(Check::RequestsPerObject)),
    ("I14 pause", Evidence::Check(Check::Pause)),
    ("I14 pause after a fault", Evidence::Check(Check::PauseAfterFault)),
    ("I15 record delivered again", Evidence::Check(Check::Redelivery)),
    ("I15 queue drained", Evidence::Check(Check::QueueDrained)),
    ("I15 dead letter", Evidence::Metric("sakia_share_dead_letters_total")),
    ("I16 task changed its owner", Evidence::Check(Check::TaskMoved)),
    ("R1 journal replayed", Evidence::Log("replayed the journal")),
    ("R2 broker fenced", Evidence::Log("broker session expired")),
    ("R3 torn log", Evidence::Log("found invalid data after the last valid batch")),
    ("R3 missing log", Evidence::Log("found no log for an assigned replica")),
    ("R6 log directory failed", Evidence::Log("log directory failed")),
    ("R6 log directory full", Evidence::Log("log directory is full")),
    ("R8 divergent log truncated", Evidence::Log("truncating log where it diverges")),
    ("R9 references sent", Evidence::Metric("sakia_references_out_total")),
    ("R10 ISR shrunk", Evidence::Metric("kafka_server_replicamanager_isrshrinks_total")),
    ("R11 ISR expanded", Evidence::Metric("kafka_server_replicamanager_isrexpands_total")),
    ("R11 ISR change rejected", Evidence::Metric("kafka_server_replicamanager_failedisrupdates_total")),
    ("R11 fetcher changed", Evidence::Metric("sakia_replica_fetcher_handovers_total")),
    ("R12 fallback", Evidence::Metric("sakia_wal_fallbacks_total")),
    ("R12 adaptive switch", Evidence::Metric("sakia_wal_adaptive_switches_total")),
    ("R13 hedged request", Evidence::Metric("sakia_wal_hedged_requests_total")),
    ("R13 stream fenced", Evidence::Log("sequenced WAL stream was fenced")),
    ("R14 WAL epoch opened", Evidence::Log("opened WAL epoch")),
    ("R15 controlled shutdown", Evidence::Log("controlled shutdown is complete")),
    ("R15 impaired leader", Evidence::Log("moving leadership to healthier brokers")),
    ("R16 stream sealed", Evidence::Log("sealed sequenced WAL stream")),
    ("R17 log matched to the WAL", Evidence::Log("truncating log to match the WAL")),
    ("R19 ack mode switched", Evidence::Log("proposing to switch the ack mode")),
    ("R20 unclean recovery", Evidence::Log("finished WAL scan for unclean leader recovery")),
    ("R21 backfill finished", Evidence::Log("finished backfill from the WAL")),
    ("R21 backfill discarded", Evidence::Log("discarding partly backfilled log")),
    ("R22 tiered segment evicted", Evidence::Metric("sakia_log_evicted_bytes_total")),
    ("R23 objects deleted", Evidence::Metric("sakia_wal_delete_requests_total")),
    ("R27 replica removed", Evidence::Log("deleting the log of a replica that was moved")),
    (
        "R29 start at tiered storage",
        Evidence::Metric("kafka_server_brokertopicmetrics_buildremotelogauxstaterequests_total"),
    ),
    ("R30 filled from the WAL", Evidence::Metric("kafka_server_remote_wal_reassignment_fetch_bytes_total")),
    ("R31 bucket changed", Evidence::Metric("sakia_wal_bucket_switches_total")),
    ("R32 takeover", Evidence::Log("other brokers are taking over partitions")),
    ("R34 relayed slice", Evidence::Metric("sakia_cost_relayed_bytes_total")),
    ("R35 relayed directly", Evidence::Metric("sakia_relay_direct_bytes_total")),
    ("R35 relay session failed", Evidence::Metric("sakia_relay_session_failures_total")),
];

/// What a run leaves behind, apart from its log.
#[derive(Default)]
struct Recording {
    checks: BTreeSet<Check>,
    /// The metrics of every process that was started.
    registries: Vec<Registry>,
    /// The scrapes of those metrics, in the Prometheus format.
    scrapes: String,
}

thread_local! {
    /// A run takes place on one thread. This is `None` unless its coverage is measured.
    static RECORDING: RefCell<Option<Recording>> = const { RefCell::new(None) };
}

/// Records that the current run has made a check.
pub fn on_check(check: Check) {
    RECORDING.with_borrow_mut(|recording| {
        if let Some(recording) = recording {
            recording.checks.insert(check);
        }
    });
}

/// Records the metrics of a process that the current run starts.
pub fn on_process_start(registry: &Registry) {
    RECORDING.with_borrow_mut(|recording| {
        if let Some(recording) = recording {
            recording.registries.push(registry.clone());
        }
    });
}

/// Records the current values of the metrics. The series of a topic disappear when its brokers stop.
pub fn scrape_metrics() {
    let is_evidence = |name: &str| ROWS.iter().any(|(_, it)| matches!(it, Evidence::Metric(metric) if *metric == name));
    RECORDING.with_borrow_mut(|recording| {
        let Some(recording) = recording else { return };
        for registry in &recording.registries {
            let mut scrape = registry.scrape_selected(sakia_metrics::Format::Prometheus, is_evidence);
            while scrape.write(&mut recording.scrapes) {}
        }
    });
}

/// Calls `run`, and returns the names of the rows that it has reached.
pub fn measure(run: impl FnOnce()) -> Vec<&'static str> {
    RECORDING.set(Some(Recording::default()));
    let messages = trace::capture_node_log(run);
    scrape_metrics();
    let Recording { checks, scrapes, .. } = RECORDING.take().expect("the recording was started");
    // Every broker deletes an object when it probes its bucket.
    let samples = sakia_metrics::samples(&scrapes).filter(|sample| sample.label("purpose") != "probe");
    let counted: BTreeSet<&str> = samples.filter(|sample| sample.value > 0.0).map(|sample| sample.family).collect();
    let is_reached = |evidence: &Evidence| match evidence {
        Evidence::Check(check) => checks.contains(check),
        Evidence::Log(start) => messages.iter().any(|message| message.starts_with(start)),
        Evidence::Metric(name) => counted.contains(name),
    };
    ROWS.iter().filter(|(_, evidence)| is_reached(evidence)).map(|(name, _)| *name).collect()
}

/// The number of runs that have reached each row.
#[derive(Default)]
pub struct Report {
    runs: usize,
    reached: BTreeMap<&'static str, usize>,
}

impl Report {
    pub fn add(&mut self, reached: Vec<&'static str>) {
        self.runs += 1;
        for name in reached {
            *self.reached.entry(name).or_default() += 1;
        }
    }
}

impl fmt::Display for Report {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        const COLUMNS: usize = 3;
        writeln!(f, "Of {} runs that passed, so many reached each check and rule:", self.runs)?;
        let lines = ROWS.len().div_ceil(COLUMNS);
        for line in 0..lines {
            for (name, _) in ROWS.iter().skip(line).step_by(lines) {
                write!(f, "{:>6} {name:<31}", self.reached.get(name).unwrap_or(&0))?;
            }
            writeln!(f)?;
        }
        Ok(())
    }
}
