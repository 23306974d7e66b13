//! The state that all threads of a load share.

use std::collections::BTreeMap;
use std::sync::atomic::{AtomicU8, AtomicU64, AtomicUsize, Ordering};
use std::sync::{Mutex, OnceLock};
use std::time::Duration;

use sakia_client::{Bootstrap, ClusterClient, Connector};

use super::clock::Clock;
use super::cluster::{Cluster, PartitionTable};
use super::connection::CLIENT_ID;
use super::consume::Progress;
use super::lock;
use super::pause::PauseLog;
use super::produce::ProducerPlan;
use super::send_times::SendTimes;
use super::verify::Verifier;
use crate::error::BenchError;
use crate::workload::{StartOffset, Workload};

/// How long new topics may take to get leaders, and a new cluster to hand out producer ids.
const SETUP_TIMEOUT: Duration = Duration::from_secs(30);

/// The subject of the warning that a broker has throttled a client.
const QUOTA_WARNING: &str = "quota";

pub(super) struct LoadContext {
    pub workload: Workload,
    pub clock: Clock,
    pub control: Control,
    pub partitions: PartitionTable,
    pub cluster: Cluster,
    pub connector: Connector,
    pub pauses: Mutex<PauseLog>,
    /// Present if the load produces.
    pub producers: Option<ProducerPlan>,
    /// The number of bytes after which the producers stop.
    pub byte_limit: u64,
    pub progress: Progress,
    /// Present if the load both produces and consumes.
    pub send_times: Option<SendTimes>,
    pub verifier: Option<Verifier>,
}

impl LoadContext {
    /// Builds the batches, and fetches the leaders, offsets and producer ids with blocking requests.
    pub(super) fn prepare(
        bootstrap: &Bootstrap,
        topics: &[String],
        workload: &Workload,
        byte_limit: u64,
    ) -> Result<Self, BenchError> {
        let produces = workload.producer.is_some();
        let consumes = workload.consumer.is_some();
        if workload.verify && !consumes {
            return Err(BenchError::invalid("verification needs a consumer"));
        }
        // A Produce request has no field for the rack, so brokers take the zone from the end of the client ID.
        let zone_suffix = workload.client_rack.as_ref().map(|rack| format!(",az={rack}")).unwrap_or_default();
        let connector = bootstrap.connector.with_default_client_id(&format!("{CLIENT_ID}{zone_suffix}"));
        let identified = Bootstrap { addresses: bootstrap.addresses.clone(), connector: connector.clone() };
        let mut client = ClusterClient::connect(&identified, SETUP_TIMEOUT)?;
        let metadata = client.wait_for_leaders(topics, SETUP_TIMEOUT)?;
        let partitions = PartitionTable::from_metadata(&metadata);
        if partitions.count() == 0 {
            return Err(BenchError::invalid("a load needs at least one topic"));
        }
        let rate = workload.producer.as_ref().and_then(|spec| spec.rate);
        let plan = |spec| ProducerPlan::new(spec, workload.verify, partitions.count(), &mut client);
        let producers = workload.producer.as_ref().map(plan).transpose()?;
        let progress = match &workload.consumer {
            Some(spec) => Progress::set_up(&mut client, spec, &partitions)?,
            None => Progress::default(),
        };
        Ok(Self {
            workload: workload.clone(),
            clock: Clock::new(),
            control: Control::new(rate),
            cluster: Cluster::new(&bootstrap.addresses, &metadata, &partitions),
            connector,
            pauses: Mutex::default(),
            producers,
            byte_limit,
            progress,
            send_times: (produces && consumes).then(SendTimes::new),
            verifier: workload.verify.then(|| Verifier::new(partitions.count(), produces.then(|| fastrand::u32(..)))),
            partitions,
        })
    }

    pub(super) fn producer_count(&self) -> usize {
        self.workload.producer.as_ref().map_or(0, |spec| spec.connections)
    }

    /// Returns whether the consumers read the producers' records while they are written.
    pub(super) fn measures_end_to_end(&self) -> bool {
        self.producers.is_some() && self.workload.consumer.as_ref().is_some_and(|spec| !spec.is_deferred)
    }

    /// Returns whether the load only consumes from the earliest offsets, and so ends at those that exist at its start.
    pub(super) fn is_catch_up(&self) -> bool {
        self.producers.is_none() && self.workload.consumer.as_ref().is_some_and(|it| it.start == StartOffset::Earliest)
    }

    pub(super) fn client_count(&self) -> usize {
        self.producer_count() + self.workload.consumer.as_ref().map_or(0, |spec| spec.consumers)
    }
}

/// The phases of a load, in order.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Debug)]
pub(super) enum Phase {
    Connecting,
    Running,
    /// The producers have been drained for the last time, and the consumers continue.
    Finishing,
    Stopping,
}

impl Phase {
    const ALL: [Self; 4] = [Self::Connecting, Self::Running, Self::Finishing, Self::Stopping];
}

/// What the producers of a running load are to do.
#[derive(Clone, Copy)]
pub(super) enum Pace {
    /// Send at this total rate in bytes per second, or as fast as the cluster accepts.
    Sending(Option<u64>),
    /// Finish the batches that have been sent, and then call [`Control::report_drained`].
    Draining,
}

/// The state that controls the clients, and their status. Tasks poll it, so that no thread wakes another's executor.
pub(super) struct Control {
    phase: AtomicU8,
    pace: Mutex<Pace>,
    /// It changes only while `pace` is locked.
    pace_version: AtomicU64,
    ready: AtomicUsize,
    drained: AtomicUsize,
    failure: OnceLock<String>,
    warnings: Mutex<BTreeMap<&'static str, String>>,
}

impl Control {
    /// The producers start at a total of `rate` bytes per second, or without a limit if it is `None`.
    fn new(rate: Option<u64>) -> Self {
        Self {
            phase: AtomicU8::new(Phase::Connecting as u8),
            pace: Mutex::new(Pace::Sending(rate)),
            pace_version: AtomicU64::new(0),
            ready: AtomicUsize::new(0),
            drained: AtomicUsize::new(0),
            failure: OnceLock::new(),
            warnings: Mutex::default(),
        }
    }

    pub(super) fn phase(&self) -> Phase {
        Phase::ALL[usize::from(self.phase.load(Ordering::Acquire))]
    }

    /// Advances to `phase`, unless the load is past it.
    pub(super) fn enter(&self, phase: Phase) {
        self.phase.fetch_max(phase as u8, Ordering::AcqRel);
    }

    /// Returns how long a task may wait before it polls again. The interval is short before the start, so that all
    /// clients begin together.
    pub(super) fn poll_interval(&self) -> Duration {
        Duration::from_millis(if self.phase() == Phase::Connecting { 2 } else { 20 })
    }

    /// Returns the pace if it has been set since `seen_version`, which is updated.
    pub(super) fn new_pace(&self, seen_version: &mut Option<u64>) -> Option<Pace> {
        if *seen_version == Some(self.pace_version.load(Ordering::Acquire)) {
            return None;
        }
        let pace = lock(&self.pace);
        *seen_version = Some(self.pace_version.load(Ordering::Acquire));
        Some(*pace)
    }

    pub(super) fn set_pace(&self, pace: Pace) {
        let mut current = lock(&self.pace);
        *current = pace;
        self.drained.store(0, Ordering::Release);
        self.pace_version.fetch_add(1, Ordering::AcqRel);
    }

    pub(super) fn is_draining(&self) -> bool {
        matches!(*lock(&self.pace), Pace::Draining)
    }

    /// Returns the number of clients that have connected.
    pub(super) fn ready(&self) -> usize {
        self.ready.load(Ordering::Acquire)
    }

    pub(super) fn report_ready(&self) {
        self.ready.fetch_add(1, Ordering::AcqRel);
    }

    /// Returns the number of producers that have drained since the pace was set.
    pub(super) fn drained(&self) -> usize {
        self.drained.load(Ordering::Acquire)
    }

    pub(super) fn report_drained(&self) {
        self.drained.fetch_add(1, Ordering::AcqRel);
    }

    /// Ends the load. The first failure is the one that is reported.
    pub(super) fn fail(&self, message: String) {
        self.failure.get_or_init(|| message);
        self.enter(Phase::Stopping);
    }

    pub(super) fn check(&self) -> Result<(), BenchError> {
        self.failure.get().map_or(Ok(()), |message| Err(BenchError::new(message.clone())))
    }

    /// Adds a warning, which replaces any earlier one with the same `subject`.
    pub(super) fn warn(&self, subject: &'static str, message: String) {
        lock(&self.warnings).insert(subject, message);
    }

    /// Returns how long a client must pause after a response with this `throttle_time_ms` (KIP-219), if at all.
    pub(super) fn throttle_time(&self, millis: i32) -> Option<Duration> {
        let millis = u64::try_from(millis).ok().filter(|millis| *millis > 0)?;
        let warning = "a broker throttled the clients, so the result shows a quota; see `sakia quota list`";
        self.warn(QUOTA_WARNING, warning.to_owned());
        Some(Duration::from_millis(millis))
    }

    pub(super) fn was_throttled(&self) -> bool {
        lock(&self.warnings).contains_key(QUOTA_WARNING)
    }

    pub(super) fn warnings(&self) -> Vec<String> {
        lock(&self.warnings).values().cloned().collect()
    }
}
