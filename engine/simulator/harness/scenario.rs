//! Runs a scenario: a cluster, topics, a workload and a timeline of faults. `generator` and `large_scenarios` build
//! random scenarios, and `scenario_builder` hand-written ones.

use std::cell::Cell;
use std::collections::{BTreeMap, BTreeSet};
use std::ops::Range;
use std::rc::Rc;
use std::time::Duration;

use sakia_config::internal_topics::SHARE_STATE_TOPIC;
use sakia_io::sim::{Crash, DiskFault, Machine, NameService, Random};
use sakia_io::{Instant, sleep};
use sakia_protocol::api::error::ErrorCode;
use sakia_store::simulated::Availability;
use tracing::info;

use crate::checkers::backup_checker;
use crate::checkers::checks;
use crate::checkers::compaction_checker;
use crate::checkers::coverage;
use crate::checkers::durability_checker::DurabilityChecker;
use crate::checkers::history::{Acks, CleanupPolicy, History, Retention, TopicPartition};
use crate::checkers::pause_checker::PauseChecker;
use crate::checkers::prefix_checker;
use crate::checkers::prefix_checker::PrefixChecker;
use crate::checkers::progress_checker;
use crate::checkers::wal_checker::WalChecker;
use crate::faults::config_changes::ConfigChange;
use crate::faults::corruption;
use crate::faults::disk_pressure;
use crate::faults::quorum_changes::{self, QuorumChange};
use crate::faults::takeovers::Exit;
use crate::faults::unresponsive_brokers::LastingFault;
use crate::faults::volumes::VolumeChange;
use crate::harness::client::{IsolationLevel, KafkaClient};
use crate::harness::client_config::ClientConfigSource;
use crate::harness::cluster::{Cluster, ClusterSpec, LOG_DIR, object_key};
use crate::harness::path_steps::PathStep;
use crate::workloads::ack_switches;
use crate::workloads::consumer::{Consumer, FetchSource};
use crate::workloads::elections;
use crate::workloads::fleet::{self, Fleet};
use crate::workloads::greedy_clients;
use crate::workloads::group_workload::{self, GroupLoad};
use crate::workloads::lag_queries;
use crate::workloads::mirror;
use crate::workloads::odd_timestamps;
use crate::workloads::offset_commits;
use crate::workloads::producer;
use crate::workloads::producer::Workload;
use crate::workloads::shard_moves;
use crate::workloads::share_workload::{self, ShareLoad};
use crate::workloads::streams_workload;
use crate::workloads::topic_churn;
use crate::workloads::topic_creator;
use crate::workloads::txn_workload;
use crate::workloads::txn_workload::{Application, TxnLoad, TxnPartitions};

/// The duration of a small scenario, and the period in which its random faults start.
pub const RUN_DURATION: Duration = Duration::from_secs(5);
const TIMEOUT: Duration = Duration::from_secs(60);

/// Name of the topic that uses tiered storage. Its replicas have different local log start offsets.
pub const TIERED_TOPIC: &str = "in-tier";

/// The topics of the group and transaction coordinators. Each has two partitions.
pub const COORDINATOR_TOPICS: [&str; 2] = ["__consumer_offsets", "__transaction_state"];

/// A topic that the scenario creates.
#[derive(Clone, Debug)]
pub struct Topic {
    pub name: String,
    pub partitions: i32,
    pub replicas: i16,
    pub configs: Vec<(&'static str, String)>,
}

impl Topic {
    pub fn uses_object_acks(&self) -> bool {
        self.configs.iter().any(|(name, value)| *name == "remote.wal.ack" && value == "object")
    }

    fn segment_bytes(&self) -> Option<u64> {
        self.configs.iter().rfind(|(name, _)| *name == "internal.segment.bytes")?.1.parse().ok()
    }

    fn retention(&self) -> Option<Retention> {
        if self.policy().is_compacted() {
            return None;
        }
        self.configs.iter().find_map(|(name, value)| match *name {
            "retention.bytes" => value.parse().ok().map(Retention::Bytes),
            "retention.ms" => value.parse().ok().map(|ms| Retention::Time(Duration::from_millis(ms))),
            _ => None,
        })
    }

    fn policy(&self) -> CleanupPolicy {
        match self.configs.iter().find(|(name, _)| *name == "cleanup.policy").map(|(_, value)| value.as_str()) {
            Some("compact") => CleanupPolicy::Compact,
            Some("compact,delete") => CleanupPolicy::CompactAndDelete,
            _ => CleanupPolicy::Delete,
        }
    }

    pub fn topic_partitions(&self) -> impl Iterator<Item = TopicPartition> {
        (0..self.partitions).map(|partition| (self.name.clone(), partition))
    }
}

/// A fault to inject. A `usize` is the index of a broker or controller.
#[derive(Clone, PartialEq, Eq, Debug)]
pub enum Fault {
    Kill(usize),
    /// Cuts the broker's power if every replica is in sync, and otherwise only kills its process.
    LosePower(usize),
    StopCleanly(usize),
    KillEverything,
    /// Cuts the power of all brokers and controllers at once.
    PowerOutage,
    KillController(usize),
    KillActiveController,
    ControllerLosesPower(usize),
    /// Partitions the active controller from the other controllers, but not from the brokers.
    IsolateActiveController,
    /// Freezes the broker's process, like `SIGSTOP`.
    Pause(usize),
    Disconnect(Endpoint, Endpoint),
    DisconnectOneWay(Endpoint, Endpoint),
    Delay(Endpoint, Endpoint, Range<Duration>),
    BucketDown,
    BucketDownFor(usize),
    /// Makes the bucket of one zone hang or reject requests. The other faults of buckets affect the first zone.
    ZonalBucket(usize, Availability),
    /// Makes this many of the broker's next WAL objects appear missing.
    HideNext(usize, u64),
    LosePutReplies(u32),
    Conflicts(u32),
    SlowDowns(u32),
    ShortGets(u32),
    /// Flips a bit in this many of every 1,000 GET responses.
    CorruptGets(u32),
    /// Flips a bit in a record batch in this many of every 1,000 sends from one broker to another. Other bytes are left
    /// intact, because the Kafka protocol has checksums only for batches.
    CorruptBatches(usize, usize, u64),
    SlowBucket(Duration),
    SlowDisk(usize, Duration),
    /// Makes the broker's deletion of each file of more than one block take this long. No client may notice.
    SlowDeletions(usize, Duration),
    /// Leaves so little of the broker's disk free that it evicts tiered segments. No client may notice.
    LowSpace(usize),
    /// Leaves no space at all on the broker's disk, until the broker releases its reserve.
    FullDisk(usize),
    /// Fails the broker's next write to a log segment.
    FailWrite(usize),
    FailSync(usize),
    ClockJump(Endpoint, i64),
    ClockDrift(Endpoint, i64),
}

impl Fault {
    /// Returns whether a partition may stop acknowledging writes for a while because of this fault.
    fn can_pause_writes(&self) -> bool {
        !matches!(self, Self::SlowDeletions(..) | Self::LowSpace(_) | Self::ClockJump(..) | Self::ClockDrift(..))
    }

    /// Returns whether a broker may have to repeat successful requests to a bucket because of this fault.
    fn can_repeat_requests(&self) -> bool {
        matches!(self, Self::CorruptGets(_) | Self::HideNext(..))
    }
}

/// A machine that a network or clock fault affects.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub enum Endpoint {
    Broker(usize),
    /// The first controller.
    Controller,
    Clients,
}

/// An event on the timeline of a scenario.
#[derive(Clone, Debug)]
pub enum Step {
    Inject(Fault),
    Heal(Fault),
    /// Starts one broker if it is down. Other brokers stay down until their fault is healed.
    StartBroker(usize),
    /// Sets a config of the first topic.
    AlterConfig(&'static str, &'static str),
    /// Changes a dynamic broker config or a cluster default, unless a fault prevents it.
    AlterBrokerConfig(ConfigChange),
    /// Reassigns a partition to the brokers with these IDs, or cancels its reassignment.
    Reassign(TopicPartition, Option<Vec<i32>>),
    /// Delays the following steps until a batch of the first topic reaches this step of the write path, on a partition
    /// that this broker leads.
    WaitFor(PathStep, usize),
    /// Delays the following steps until this broker's cleaner is replacing segments, or for at most this long.
    WaitForSwap(usize, Duration),
    /// Lets `delete.retention.ms` pass if no replica can miss a tombstone as a result.
    ExpireTombstones,
    ChangeVolume(usize, VolumeChange),
    /// Creates this topic, and produces records with odd timestamps to it for the rest of the run.
    WriteOddTimestamps(Topic),
    /// Creates this topic, and mirrors a log into it.
    Mirror(Topic),
    ChangeQuorum(QuorumChange),
    /// Sets the name service of all nodes for the rest of the run.
    SetNameService(NameService),
    /// Heals all faults, keeps the leader of this partition from working, and checks that writes resume meanwhile.
    InjectLasting(usize, LastingFault),
    /// Ends the process of whichever broker leads this partition, and starts the others.
    EndLeader(TopicPartition, Exit),
}

impl Step {
    /// Returns whether a partition may stop acknowledging writes for a while because of this step. An operator's
    /// changes of configs and assignments are no reason, and neither is the name service.
    fn can_pause_writes(&self) -> bool {
        match self {
            Self::Inject(fault) | Self::Heal(fault) => fault.can_pause_writes(),
            Self::StartBroker(_)
            | Self::ChangeVolume(..)
            | Self::ChangeQuorum(_)
            | Self::InjectLasting(..)
            | Self::EndLeader(..) => true,
            _ => false,
        }
    }
}

/// The complete description of a run.
#[derive(Clone, Debug)]
pub struct Scenario {
    pub spec: ClusterSpec,
    /// Compacted topics get a keyed workload of their own.
    pub topics: Vec<Topic>,
    /// Internal topics that are created in advance, to give them segments that are small enough to be compacted.
    pub internal_topics: Vec<Topic>,
    /// Producers that write to many partitions. Their topics get no other workload.
    pub fleets: Vec<Fleet>,
    /// The transactional applications. They write to all other topics.
    pub transactions: Vec<TxnLoad>,
    /// A consumer group with members, which subscribes to the first topic.
    pub group: Option<GroupLoad>,
    pub share_group: Option<ShareLoad>,
    /// If set, a streams group reads the first topic, and its members draw their behavior from this seed.
    pub streams_seed: Option<u64>,
    /// If set, the settings of the producers and consumers are drawn from this seed.
    pub client_config_seed: Option<u64>,
    /// Whether every client must make progress soon after the last step (I13), and the run must be efficient (I14).
    pub checks_progress: bool,
    /// If set, a topic is repeatedly deleted and recreated. The value is its `remote.wal.storage.enable`.
    pub churn: Option<bool>,
    /// Whether a group commits offsets continuously.
    pub commits: bool,
    /// Whether a client sends corrupt batches continuously.
    pub sends_corrupt_batches: bool,
    /// Whether other clients continuously send wide requests, or leave responses unread.
    pub has_greedy_clients: bool,
    /// Whether a client continuously asks for the lag of offsets.
    pub has_lag_queries: bool,
    /// Whether preferred leader elections are triggered continuously.
    pub runs_elections: bool,
    /// The topic whose `remote.wal.ack` is toggled continuously.
    pub ack_switch_topic: Option<String>,
    /// Whether all leader changes are planned transfers. If so, acks=1 must not lose records either.
    pub is_planned: bool,
    pub steps: Vec<(Duration, Step)>,
    /// The workload runs for this long, or until the last step if that is later.
    pub duration: Duration,
}

impl Scenario {
    /// Returns whether a topic has `remote.wal.ack=object` for some or all of the run.
    fn may_use_object_acks(&self, topic: &Topic) -> bool {
        topic.uses_object_acks() || self.ack_switch_topic.as_ref() == Some(&topic.name)
    }

    /// Returns the names of the topics whose oldest local segments are deleted during the run.
    fn trimmed_topics(&self) -> BTreeSet<String> {
        let topics = self.topics.iter().filter(|topic| topic.name == TIERED_TOPIC || topic.retention().is_some());
        topics.map(|topic| topic.name.clone()).collect()
    }
}

/// Runs and checks the random scenario of `seed`, after `extend` has added to it. Returns the trace hash.
pub fn run(seed: u64, extend: impl FnOnce(Scenario, &mut Random) -> Scenario) -> u64 {
    let mut random = Random::seeded(seed).fork();
    let scenario = extend(Scenario::generate(&mut random), &mut random);
    run_with(seed, &scenario, Simulation::start_load)
}

/// Runs and checks `scenario`. Returns the trace hash.
pub fn run_with(seed: u64, scenario: &Scenario, start_load: impl FnOnce(&mut Simulation)) -> u64 {
    run_and_keep_cluster(seed, scenario, start_load).cluster.world.trace_hash()
}

/// Like [`run_with`], but returns the run with its cluster still up.
pub fn run_and_keep_cluster(seed: u64, scenario: &Scenario, start_load: impl FnOnce(&mut Simulation)) -> Simulation {
    let mut run = Simulation::new(seed, scenario);
    info!(?scenario, "seed {seed}");
    run.create_topics(scenario);
    run.install_durability_checker(scenario);
    run.install_wal_checker(scenario);
    run.install_prefix_checker(scenario);
    run.history.only_planned_transfers.set(scenario.is_planned);
    run.history.uses_relays.set(scenario.uses_relays());
    start_load(&mut run);
    if !scenario.fleets.is_empty() {
        fleet::start(&mut run, scenario);
    }
    run.start_keyed_load();
    run.start_transactions(&scenario.transactions);
    if let Some(load) = scenario.group {
        group_workload::start(&run, load, &scenario.topics[0]);
    }
    if let Some(load) = &scenario.share_group {
        share_workload::start(&run, load);
    }
    if let Some(seed) = scenario.streams_seed {
        streams_workload::start(&run, seed, &scenario.topics[0]);
    }
    if scenario.runs_elections {
        run.start_elections();
    }
    if let Some(topic) = &scenario.ack_switch_topic {
        run.start_ack_switches(topic);
    }
    if let Some(wal) = scenario.churn {
        run.start_churn(wal);
    }
    if scenario.commits {
        run.start_commits();
    }
    if scenario.sends_corrupt_batches {
        run.start_corrupt_producer();
    }
    if scenario.has_greedy_clients {
        greedy_clients::start(&run);
    }
    if scenario.has_lag_queries {
        lag_queries::start(&run);
    }
    // These two are too busy for a run of several minutes.
    let is_short = scenario.duration < Duration::from_mins(1);
    if scenario.spec.shards > 1 && is_short {
        run.start_shard_moves(scenario.spec.shards);
    }
    if scenario.spec.controllers > 1 && is_short {
        run.start_topic_creator();
    }
    let started_at = run.cluster.world.now();
    // Greedy clients take the memory that the requests of the producers need.
    if scenario.checks_progress && !scenario.has_greedy_clients {
        run.history.pause_checker.replace(Some(PauseChecker::new(scenario, started_at)));
    }
    for (at, step) in &scenario.steps {
        run.wait_until(started_at + *at);
        info!(?step, "at {:?}", run.cluster.world.now().as_duration());
        run.history.check_prefixes();
        run.check_requests(scenario);
        run.before_step(step);
        match step {
            Step::Inject(fault) => run.inject(fault),
            Step::Heal(fault) => run.heal(fault),
            Step::StartBroker(number) => run.cluster.start_if_down(*number),
            Step::AlterConfig(name, value) => run.alter(name, value),
            Step::AlterBrokerConfig(change) => {
                if change.name == "log.remote.wal.storage.enable" {
                    run.allow_read_replicas_to_delete_logs();
                }
                let kafka = KafkaClient::new("configuring", &run.cluster.hosts());
                run.cluster.spawn_awaited(&run.history, change.attempt(kafka));
            }
            Step::Reassign(tp, target) => {
                if let Some(target) = target {
                    run.allow_takeover(scenario, tp, target.len());
                }
                run.start_reassignment(tp, target.clone());
            }
            Step::ChangeQuorum(change) => run.change_quorum(*change),
            Step::SetNameService(service) => run.cluster.set_name_service(*service),
            Step::InjectLasting(number, fault) => run.inject_lasting(scenario, *number, *fault),
            Step::EndLeader(tp, exit) => run.end_leader(tp, *exit),
            Step::ChangeVolume(number, change) => run.change_volume(*number, *change),
            Step::WriteOddTimestamps(topic) => odd_timestamps::start(&run, topic),
            Step::Mirror(topic) => mirror::start(&run, topic),
            Step::WaitFor(step, leader) => step.wait_for(&run, *leader),
            Step::WaitForSwap(number, limit) => run.wait_for_swap(*number, *limit),
            Step::ExpireTombstones => compaction_checker::expire_tombstones(&run.cluster, &run.history, &run.compacted),
        }
        run.after_step(step);
        run.history.check_prefixes();
    }
    run.wait_until(started_at + scenario.duration);
    info!("healing at {:?}", run.cluster.world.now().as_duration());
    if scenario.checks_progress {
        progress_checker::check(&mut run, scenario);
    }
    if let Some(load) = &scenario.share_group {
        share_workload::check(&run, load);
    }
    checks::finish(&mut run.cluster, &run.history, &run.consumers);
    run.check_requests(scenario);
    backup_checker::check(&run.cluster, &run.history, &run.compacted);
    if scenario.steps.iter().any(|(_, step)| matches!(step, Step::ChangeQuorum(_))) {
        quorum_changes::check(&run.cluster);
    }
    if scenario.steps.iter().any(|(_, step)| matches!(step, Step::WriteOddTimestamps(_))) {
        odd_timestamps::check(&run.cluster);
    }
    if scenario.fills_all_disks() {
        disk_pressure::fill_all_disks(&run, scenario);
    }
    coverage::scrape_metrics();
    run
}

/// The state of a running scenario.
pub struct Simulation {
    pub cluster: Cluster,
    pub history: Rc<History>,
    client_configs: ClientConfigSource,
    /// The segment size of each topic that sets one. No batch may be larger.
    segment_bytes: BTreeMap<String, u64>,
    /// Whether the topics use adaptive replication by default.
    is_adaptive: bool,
    pub consumers: Vec<Rc<Consumer>>,
    /// The partitions of the scenario's topics that are not compacted and belong to no fleet.
    pub partitions: Vec<TopicPartition>,
    pub fleet_partitions: Vec<TopicPartition>,
    pub compacted: Vec<TopicPartition>,
    /// The partitions that hold the state of transactions and their offsets, if the scenario has any.
    internal: Vec<TopicPartition>,
    /// The faults that steps have injected and not yet healed.
    active_faults: Vec<Fault>,
    is_volume_missing: bool,
    /// Whether a step has begun a fault that no later step heals.
    has_lasting_fault: bool,
}

impl Simulation {
    /// Starts the cluster of `scenario`.
    fn new(seed: u64, scenario: &Scenario) -> Self {
        let segment_bytes = |topic: &Topic| Some((topic.name.clone(), topic.segment_bytes()?));
        let history = History::new();
        let mut cluster = Cluster::started(seed, &scenario.spec);
        cluster.history = Some(history.clone());
        Self {
            cluster,
            history,
            client_configs: ClientConfigSource::new(scenario.client_config_seed),
            segment_bytes: scenario.topics.iter().filter_map(segment_bytes).collect(),
            is_adaptive: scenario.spec.configs.contains(&("remote.wal.adaptive.enable", "true".to_owned())),
            consumers: Vec::new(),
            partitions: Vec::new(),
            fleet_partitions: Vec::new(),
            compacted: Vec::new(),
            internal: Vec::new(),
            active_faults: Vec::new(),
            is_volume_missing: false,
            has_lasting_fault: false,
        }
    }

    fn create_topics(&mut self, scenario: &Scenario) {
        let hosts = self.cluster.hosts();
        let wanted = [&scenario.topics[..], &scenario.internal_topics].concat();
        let created = self.cluster.world.block_on(&self.cluster.client_machine, TIMEOUT, async move {
            let kafka = KafkaClient::new("admin", &hosts);
            for topic in &wanted {
                let configs: Vec<(&str, &str)> =
                    topic.configs.iter().map(|(name, value)| (*name, value.as_str())).collect();
                kafka.create_topic(&topic.name, topic.partitions, topic.replicas, &configs).await;
            }
        });
        created.expect("topic creation timed out");
        for topic in &scenario.topics {
            for tp in topic.topic_partitions() {
                if topic.policy().is_compacted() {
                    self.history.with(&tp, |partition| partition.policy = topic.policy());
                    self.compacted.push(tp);
                } else if scenario.fleets.iter().any(|fleet| fleet.topics.contains(&topic.name)) {
                    self.history.with(&tp, |partition| partition.retention = topic.retention());
                    self.fleet_partitions.push(tp);
                } else {
                    self.partitions.push(tp);
                }
            }
        }
        if !scenario.transactions.is_empty() {
            self.internal =
                COORDINATOR_TOPICS.iter().flat_map(|name| [0, 1].map(|at| ((*name).to_owned(), at))).collect();
        }
    }

    fn all_partitions(&self) -> Vec<TopicPartition> {
        [&self.partitions[..], &self.fleet_partitions, &self.compacted, &self.internal].concat()
    }

    /// Installs the checker that inspects the disks after each durable acknowledgement.
    fn install_durability_checker(&self, scenario: &Scenario) {
        let required = scenario.topics.iter().map(|topic| {
            let configs = topic.configs.iter();
            let set = configs.rev().find(|(name, _)| *name == "min.insync.replicas").map(|(_, value)| value.parse());
            let wanted: usize = set.map_or(1, |value| value.expect("value should be a number"));
            // With object acks, only the leader must have the record on its disk.
            let wanted = if scenario.may_use_object_acks(topic) { 1 } else { wanted };
            (topic.name.clone(), wanted.min(usize::try_from(topic.replicas).expect("value fits the target type")))
        });
        let checker = DurabilityChecker::new(self.cluster.replica_disks(), required.collect());
        self.history.durability_checker.replace(Some(checker.with_trimmed_topics(scenario.trimmed_topics())));
    }

    /// Installs the checker that inspects the remote WAL after each acknowledgement.
    fn install_wal_checker(&self, scenario: &Scenario) {
        let is_checkable = |topic: &&Topic| {
            // Skip topics whose records may have been acknowledged by replicas.
            topic.uses_object_acks() && scenario.ack_switch_topic.as_ref() != Some(&topic.name)
        };
        let topics = scenario.topics.iter().filter(is_checkable).map(|topic| topic.name.clone());
        let checker = WalChecker::new(&self.cluster, topics.collect(), scenario.trimmed_topics());
        self.history.wal_checker.replace(Some(checker));
    }

    /// A read replica deletes the logs of topics that stop using the remote WAL, and starts again if they resume.
    fn allow_read_replicas_to_delete_logs(&self) {
        for node in self.cluster.brokers.iter().filter(|node| node.is_read_replica) {
            self.all_partitions().iter().for_each(|tp| self.history.lost_records.allow_deletion(&node.machine, tp));
        }
    }

    /// Lets every broker delete its log of `tp` if the partition can be taken over. A stand-in deletes its log when it
    /// returns the partition, and the replica does if the stand-in keeps it.
    fn allow_takeover(&self, scenario: &Scenario, tp: &TopicPartition, replicas: usize) {
        let topic = scenario.topics.iter().find(|topic| topic.name == tp.0);
        if replicas < scenario.spec.brokers && topic.is_some_and(|topic| scenario.may_use_object_acks(topic)) {
            self.allow_removal(tp, &[]);
        }
    }

    /// Installs the checker that compares the replicas' logs, and runs it periodically.
    fn install_prefix_checker(&self, scenario: &Scenario) {
        let disks = self.cluster.brokers.iter().map(|node| (node.id, node.machine.clone())).collect();
        let permanent_topics = scenario.topics.iter().map(|topic| topic.name.clone()).collect();
        let topics = scenario.topics.iter().filter(|topic| topic.policy().is_compacted());
        let compacted = topics.map(|topic| topic.name.clone()).chain(COORDINATOR_TOPICS.map(str::to_owned));
        let compacted = compacted.chain([SHARE_STATE_TOPIC.to_owned()]).collect();
        let checker = PrefixChecker::new(disks, permanent_topics).with_compacted_topics(compacted);
        for topic in &scenario.topics {
            let replicas = usize::try_from(topic.replicas).expect("the replication factor is positive");
            topic.topic_partitions().for_each(|tp| self.allow_takeover(scenario, &tp, replicas));
        }
        self.history.prefix_checker.replace(Some(checker));
        let history = self.history.clone();
        // A check reads all journals, which takes longer in a large scenario.
        let interval = if scenario.fleets.is_empty() { prefix_checker::CHECK_INTERVAL } else { scenario.duration / 20 };
        self.cluster.world.spawn_client(&self.cluster.client_machine, async move {
            loop {
                sleep(interval).await;
                history.check_prefixes();
            }
        });
    }

    pub fn start_load(&mut self) {
        let mut random = self.cluster.world.random();
        let hosts = self.cluster.hosts();
        let partitions = self.partitions.clone();
        for (number, tp) in partitions.iter().enumerate() {
            let acks = if random.ratio(1, 4) { Acks::Leader } else { Acks::All };
            let writer = format!("w{number}");
            let mut writing = Workload {
                in_flight: random.index(3) + 1,
                pause: Duration::from_millis(2)..Duration::from_millis(random.within(20..160)),
                value_bytes: 10..*random.pick(&[100, 300, 3000]),
                ..Workload::steady(tp, &writer, acks)
            };
            let config = self.client_configs.next_producer(&mut writing);
            let kafka = KafkaClient::with_config(&self.history.client_id(&writer), &hosts, config);
            if let Some(segment_bytes) = self.segment_bytes.get(&tp.0) {
                writing.limit_batch_bytes(*segment_bytes);
            }
            let running = producer::run(kafka, self.history.clone(), writing, random.fork());
            self.cluster.spawn_awaited(&self.history, running);
            if random.ratio(1, 6) {
                let kafka = KafkaClient::new(&self.history.client_id("unacknowledged"), &hosts);
                let writer = format!("u{number}");
                let running = producer::run_unacknowledged(kafka, self.history.clone(), tp.clone(), writer);
                self.cluster.spawn_awaited(&self.history, running);
            }
            let other = if random.ratio(1, 2) { FetchSource::Follower } else { FetchSource::Zone("az2".to_owned()) };
            for source in [FetchSource::Leader, other] {
                self.start_consumer(tp, source, IsolationLevel::ReadUncommitted);
            }
        }
        if self.is_adaptive && !partitions.is_empty() {
            self.start_limited_producer(random.pick(&partitions), random.fork());
        }
    }

    /// Starts a producer that sends each record as soon as the previous one is acknowledged. The bucket would throttle
    /// it, so its partition leaves the bucket for a while, and returns when the producer has finished.
    fn start_limited_producer(&mut self, tp: &TopicPartition, random: Random) {
        let pause = Duration::from_micros(10)..Duration::from_micros(20);
        // The records are large enough for the bucket to be the cheaper path at most of the scenarios' prices.
        let steady = Workload::steady(tp, "limited", Acks::All);
        let mut writing = Workload { records: 1..2, value_bytes: 100..2000, pause, records_max: 1000, ..steady };
        if let Some(segment_bytes) = self.segment_bytes.get(&tp.0) {
            writing.limit_batch_bytes(*segment_bytes);
        }
        let kafka = KafkaClient::new(&self.history.client_id("limited"), &self.cluster.hosts());
        self.cluster.spawn_awaited(&self.history, producer::run(kafka, self.history.clone(), writing, random));
    }

    /// Starts two idempotent producers on each compacted partition. A replica that catches up knows only the last batch
    /// of a producer whose records were removed, so they have one batch in flight.
    fn start_keyed_load(&mut self) {
        for (number, tp) in self.compacted.clone().iter().enumerate() {
            let mut random = self.cluster.world.random();
            for (writer, pause_max) in [(format!("k{number}.busy"), 20), (format!("k{number}.idle"), 600)] {
                let pause = Duration::from_millis(2)..Duration::from_millis(pause_max);
                let writing = Workload { pause, ..Workload::steady(tp, &writer, Acks::All) };
                let kafka = KafkaClient::new(&self.history.client_id(&writer), &self.cluster.hosts());
                let running = producer::run(kafka, self.history.clone(), writing, random.fork());
                self.cluster.spawn_awaited(&self.history, running);
            }
            self.start_consumer(tp, FetchSource::Leader, IsolationLevel::ReadUncommitted);
            self.start_committed_consumers(tp, &mut random);
        }
    }

    fn start_transactions(&mut self, loads: &[TxnLoad]) {
        if loads.is_empty() {
            return;
        }
        let hosts = self.cluster.hosts();
        let mut random = self.cluster.world.random();
        let partitions = TxnPartitions { uncompacted: self.partitions.clone(), compacted: self.compacted.clone() };
        for (number, load) in loads.iter().enumerate() {
            let name = format!("app{number}");
            let history = self.history.clone();
            let app = Application::new(name, hosts.clone(), history, load.clone(), partitions.clone(), random.fork());
            self.cluster.spawn_awaited(&self.history, app.run());
        }
        let kafka = KafkaClient::new("offsets", &hosts);
        self.cluster
            .spawn_awaited(&self.history, txn_workload::read_offsets(kafka, self.history.clone(), random.fork()));
        for tp in &partitions.uncompacted {
            self.start_committed_consumers(tp, &mut random);
        }
    }

    /// Starts `read_committed` consumers: one on a random assigned replica, and one in the zone of each read replica.
    fn start_committed_consumers(&mut self, tp: &TopicPartition, random: &mut Random) {
        let assigned = [FetchSource::Leader, FetchSource::Follower, FetchSource::Zone("az2".to_owned())];
        let read_replicas = self.cluster.brokers.iter().filter(|node| node.is_read_replica);
        let mut sources: Vec<_> = read_replicas.map(|node| FetchSource::Zone(node.machine.name())).collect();
        sources.push(random.pick(&assigned).clone());
        for source in sources {
            self.start_consumer(tp, source, IsolationLevel::ReadCommitted);
        }
    }

    pub fn start_consumer(&mut self, tp: &TopicPartition, source: FetchSource, isolation: IsolationLevel) {
        let config = self.client_configs.next_consumer();
        let client_id = match &source {
            FetchSource::Zone(zone) if !config.sends_rack => format!("reader,az={zone}"),
            _ => "reader".to_owned(),
        };
        let kafka = KafkaClient::with_config(&client_id, &self.cluster.hosts(), config);
        let consumer = Consumer::with_isolation(kafka, self.history.clone(), tp, source, isolation);
        self.cluster.world.spawn_client(&self.cluster.client_machine, consumer.clone().run());
        self.consumers.push(consumer);
    }

    fn start_churn(&self, wal: bool) {
        let kafka = KafkaClient::new("churn", &self.cluster.hosts());
        let random = self.cluster.world.random().fork();
        let running = topic_churn::run(kafka, self.history.clone(), "comes-and-goes".to_owned(), wal, random);
        self.cluster.spawn_awaited(&self.history, running);
    }

    fn start_commits(&self) {
        let kafka = KafkaClient::new("commits", &self.cluster.hosts());
        let random = self.cluster.world.random().fork();
        let running = offset_commits::run(
            kafka,
            self.history.clone(),
            "committing".to_owned(),
            self.partitions[0].clone(),
            random,
        );
        self.cluster.spawn_awaited(&self.history, running);
    }

    fn start_corrupt_producer(&self) {
        let kafka = KafkaClient::new(&self.history.client_id("damaging"), &self.cluster.hosts());
        let random = self.cluster.world.random().fork();
        let on_response = |code| assert_ne!(code, ErrorCode::None, "a corrupt batch was accepted");
        let running = corruption::produce_corrupt_batches(
            kafka,
            self.history.clone(),
            self.partitions[0].clone(),
            random,
            on_response,
        );
        self.cluster.spawn_awaited(&self.history, running);
    }

    fn start_shard_moves(&self, shards: usize) {
        let kafka = KafkaClient::new("mover", &self.cluster.hosts());
        let brokers = self.cluster.brokers.iter().map(|broker| broker.id).collect();
        let history = self.history.clone();
        let partitions = self.all_partitions();
        let random = self.cluster.world.random();
        let moving = shard_moves::run(kafka, history, brokers, shards, partitions, random);
        self.cluster.world.spawn_client(&self.cluster.client_machine, moving);
    }

    fn start_elections(&self) {
        let kafka = KafkaClient::new("electing", &self.cluster.hosts());
        let random = self.cluster.world.random().fork();
        self.cluster.spawn_awaited(&self.history, elections::run(kafka, self.history.clone(), random));
    }

    fn start_ack_switches(&self, topic: &str) {
        let kafka = KafkaClient::new("switching", &self.cluster.hosts());
        let random = self.cluster.world.random().fork();
        let running = ack_switches::run(kafka, self.history.clone(), topic.to_owned(), random);
        self.cluster.spawn_awaited(&self.history, running);
    }

    fn alter(&self, name: &'static str, value: &'static str) {
        let kafka = KafkaClient::new("altering", &self.cluster.hosts());
        let topic = self.partitions[0].0.clone();
        self.cluster.spawn_awaited(&self.history, async move { kafka.alter_topic(&topic, name, value).await });
    }

    fn start_topic_creator(&self) {
        let kafka = KafkaClient::new("creating", &self.cluster.hosts());
        let random = self.cluster.world.random().fork();
        self.cluster.spawn_awaited(&self.history, topic_creator::run(kafka, self.history.clone(), random));
    }

    /// Notifies the checkers that a broker's process exits or its machine loses power.
    pub fn on_broker_exit(&self, number: usize, crash: Crash) {
        let node = &self.cluster.brokers[number];
        // Check first, because time may have passed since the step began.
        self.history.check_prefixes();
        if let Some(prefixes) = &*self.history.prefix_checker.borrow() {
            prefixes.rewind(node.id);
        }
        if crash == Crash::PowerLoss {
            self.history.lost_records.on_data_loss(&node.machine);
        }
    }

    /// Checks the store requests since the previous step.
    fn check_requests(&self, scenario: &Scenario) {
        if scenario.checks_progress && !self.active_faults.iter().any(Fault::can_repeat_requests) {
            self.cluster.request_checker.check();
        } else {
            self.cluster.request_checker.reset();
        }
    }

    fn before_step(&self, step: &Step) {
        if let (true, Some(pauses)) = (step.can_pause_writes(), &*self.history.pause_checker.borrow()) {
            pauses.on_disruption(self.cluster.world.now());
            if matches!(step, Step::Inject(Fault::PowerOutage)) {
                pauses.begin_challenge(self.cluster.world.now());
            }
        }
    }

    /// Tracks the active faults, and tells the pause checker when the last one has ended.
    fn after_step(&mut self, step: &Step) {
        match step {
            Step::Inject(fault) => self.active_faults.push(fault.clone()),
            Step::Heal(fault) => self.active_faults.retain(|active| active != fault),
            Step::StartBroker(number) => self.active_faults.retain(|active| *active != Fault::Kill(*number)),
            Step::ChangeVolume(_, change) => self.is_volume_missing = matches!(change, VolumeChange::Forget),
            Step::InjectLasting(..) => self.has_lasting_fault = true,
            _ => {}
        }
        let is_disrupted = self.active_faults.iter().any(Fault::can_pause_writes)
            || self.is_volume_missing
            || self.has_lasting_fault
            || (0..self.cluster.brokers.len()).any(|number| !self.cluster.is_broker_up(number));
        if let (true, Some(pauses)) = (step.can_pause_writes() && !is_disrupted, &*self.history.pause_checker.borrow())
        {
            pauses.on_recovery(self.cluster.world.now());
        }
    }

    fn wait_until(&self, moment: Instant) {
        let now = self.cluster.world.now();
        if moment > now {
            self.cluster.world.run_for(moment - now);
        }
    }

    /// Runs until a random change to the directory of a compacted partition during a swap.
    fn wait_for_swap(&self, number: usize, limit: Duration) {
        let node = &self.cluster.brokers[number];
        let dirs: Vec<String> = self.compacted.iter().filter_map(|tp| node.partition_dir(tp)).collect();
        let files_during_swap = || {
            let mut listings = dirs.iter().filter_map(|dir| node.machine.disk().list_dir(dir).ok());
            listings.find(|files| files.iter().any(|file| file.ends_with(".swap")))
        };
        let mut seen = None;
        for _ in 0..self.cluster.world.random().within(1..8) {
            let _ = self.cluster.world.run_until(limit, |_| files_during_swap() != seen);
            seen = files_during_swap();
            if seen.is_none() {
                return;
            }
        }
    }

    fn machine(&self, endpoint: Endpoint) -> Machine {
        match endpoint {
            Endpoint::Broker(number) => self.cluster.brokers[number].machine.clone(),
            Endpoint::Controller => self.cluster.controllers[0].machine.clone(),
            Endpoint::Clients => self.cluster.client_machine.clone(),
        }
    }

    /// Returns the hosts of the brokers between which a fault holds up traffic, if it does.
    fn broker_link(&self, fault: &Fault) -> Option<[String; 2]> {
        let (Fault::Disconnect(one, other) | Fault::DisconnectOneWay(one, other) | Fault::Delay(one, other, _)) = fault
        else {
            return None;
        };
        let is_between_brokers = one != other && matches!((one, other), (Endpoint::Broker(_), Endpoint::Broker(_)));
        is_between_brokers.then(|| [self.machine(*one).name(), self.machine(*other).name()])
    }

    pub fn crash(&mut self, number: usize, crash: Crash) {
        self.on_broker_exit(number, crash);
        self.cluster.crash_broker(number, crash);
    }

    fn crash_everything(&mut self, crash: Crash) {
        for number in 0..self.cluster.controllers.len() {
            self.cluster.crash_controller(number, crash);
        }
        for number in 0..self.cluster.brokers.len() {
            self.crash(number, crash);
        }
    }

    pub fn inject(&mut self, fault: &Fault) {
        self.history.faulty_broker_links.borrow_mut().extend(self.broker_link(fault));
        let cluster = &mut self.cluster;
        match fault {
            Fault::Kill(number) => self.crash(*number, Crash::Kill),
            Fault::LosePower(number) => {
                let all_in_sync = checks::all_in_sync(&self.cluster, &self.all_partitions());
                let crash = if all_in_sync { Crash::PowerLoss } else { Crash::Kill };
                self.crash(*number, crash);
            }
            Fault::StopCleanly(number) => {
                cluster.stop_broker(*number);
                self.on_broker_exit(*number, Crash::Kill);
            }
            Fault::KillEverything => self.crash_everything(Crash::Kill),
            Fault::PowerOutage => self.crash_everything(Crash::PowerLoss),
            Fault::Pause(number) => cluster.brokers[*number].machine.pause(),
            Fault::KillController(number) => cluster.crash_controller(*number, Crash::Kill),
            Fault::KillActiveController => {
                let active = cluster.active_controller().unwrap_or(0);
                cluster.crash_controller(active, Crash::Kill);
            }
            Fault::ControllerLosesPower(number) => cluster.crash_controller(*number, Crash::PowerLoss),
            Fault::IsolateActiveController => {
                let cut = &cluster.controllers[cluster.active_controller().unwrap_or(0)];
                for other in cluster.controllers.iter().filter(|other| other.id != cut.id) {
                    cluster.world.network().partition(&cut.machine, &other.machine);
                }
            }
            Fault::Disconnect(one, other) if one != other => {
                self.cluster.world.network().partition(&self.machine(*one), &self.machine(*other));
            }
            Fault::DisconnectOneWay(from, to) if from != to => {
                self.cluster.world.network().partition_one_way(&self.machine(*from), &self.machine(*to));
            }
            Fault::Delay(one, other, latency) if one != other => {
                self.cluster.world.network().delay(&self.machine(*one), &self.machine(*other), latency.clone());
            }
            Fault::Disconnect(..) | Fault::DisconnectOneWay(..) | Fault::Delay(..) => {}
            Fault::BucketDown => cluster.bucket.change_faults(|faults| faults.availability = Availability::Down),
            Fault::BucketDownFor(number) => {
                let name = cluster.brokers[*number].machine.name();
                cluster.bucket.change_faults(|faults| {
                    faults.partitioned_clients.insert(name);
                });
            }
            Fault::ZonalBucket(zone, state) => cluster.buckets[*zone].change_faults(|f| f.availability = *state),
            Fault::HideNext(number, count) => self.hide_next(*number, *count),
            Fault::LosePutReplies(count) => cluster.bucket.change_faults(|f| f.next_lost_put_responses = *count),
            Fault::Conflicts(count) => cluster.bucket.change_faults(|f| f.next_conflicts = *count),
            Fault::SlowDowns(per_mille) => cluster.bucket.change_faults(|f| f.slow_downs_per_mille = *per_mille),
            Fault::ShortGets(per_mille) => cluster.bucket.change_faults(|f| f.short_gets_per_mille = *per_mille),
            Fault::CorruptGets(per_mille) => cluster.bucket.change_faults(|f| f.corrupt_gets_per_mille = *per_mille),
            Fault::CorruptBatches(from, to, per_mille) => {
                let random = cluster.world.random();
                let alter = corruption::batch_corrupter(*per_mille, random, Rc::new(Cell::new(0)));
                let from = self.machine(Endpoint::Broker(*from));
                let to = self.machine(Endpoint::Broker(*to));
                self.cluster.world.network().corrupt_one_way(&from, &to, Some(alter));
            }
            Fault::SlowBucket(by) => cluster.bucket.change_faults(|f| f.extra_latency = *by),
            Fault::SlowDisk(number, by) => cluster.brokers[*number].machine.disk().slow(*by),
            Fault::SlowDeletions(number, by) => cluster.brokers[*number].machine.disk().slow_deletions(*by),
            Fault::LowSpace(number) => {
                // The reserve takes a gigabyte, so this leaves far more space than a run writes.
                let disk = cluster.brokers[*number].machine.disk();
                disk.set_capacity(disk.used_bytes().max(1 << 30) / 10 * 11);
            }
            Fault::FullDisk(number) => {
                let disk = cluster.brokers[*number].machine.disk();
                disk.set_capacity(disk.used_bytes());
            }
            Fault::FailWrite(number) => {
                let files = if number.is_multiple_of(2) { ".journal" } else { ".log" };
                cluster.brokers[*number].machine.disk().fail_writes(DiskFault::next().on(files));
            }
            Fault::FailSync(number) => {
                cluster.brokers[*number].machine.disk().fail_syncs(DiskFault::next().on(LOG_DIR));
            }
            Fault::ClockJump(endpoint, by) => {
                self.history.transactions.has_clock_jumped.set(true);
                self.machine(*endpoint).clock().jump_ms(*by);
            }
            Fault::ClockDrift(endpoint, rate) => self.machine(*endpoint).clock().drift(*rate),
        }
    }

    fn heal(&mut self, fault: &Fault) {
        if let Some(link) = self.broker_link(fault) {
            self.history.faulty_broker_links.borrow_mut().remove(&link);
        }
        let cluster = &mut self.cluster;
        match fault {
            Fault::Kill(_)
            | Fault::LosePower(_)
            | Fault::StopCleanly(_)
            | Fault::KillEverything
            | Fault::PowerOutage
            | Fault::KillController(_)
            | Fault::KillActiveController
            | Fault::ControllerLosesPower(_) => cluster.start_missing(),
            Fault::IsolateActiveController => {
                for (number, one) in cluster.controllers.iter().enumerate() {
                    for other in &cluster.controllers[..number] {
                        cluster.world.network().heal(&one.machine, &other.machine);
                    }
                }
            }
            Fault::Disconnect(one, other) | Fault::DisconnectOneWay(one, other) => {
                self.cluster.world.network().heal(&self.machine(*one), &self.machine(*other));
            }
            Fault::Delay(one, other, _) => {
                let usual = Duration::from_micros(100)..Duration::from_micros(500);
                self.cluster.world.network().delay(&self.machine(*one), &self.machine(*other), usual);
            }
            Fault::Pause(number) => cluster.brokers[*number].machine.resume(),
            Fault::BucketDown => cluster.bucket.change_faults(|faults| faults.availability = Availability::Up),
            Fault::BucketDownFor(_) => cluster.bucket.change_faults(|faults| faults.partitioned_clients.clear()),
            Fault::ZonalBucket(zone, _) => cluster.buckets[*zone].change_faults(|f| f.availability = Availability::Up),
            Fault::HideNext(..) => {
                cluster.buckets.iter().for_each(|bucket| bucket.change_faults(|faults| faults.hidden.clear()));
            }
            Fault::SlowDowns(_) => cluster.bucket.change_faults(|faults| faults.slow_downs_per_mille = 0),
            Fault::ShortGets(_) => cluster.bucket.change_faults(|faults| faults.short_gets_per_mille = 0),
            Fault::CorruptGets(_) => cluster.bucket.change_faults(|faults| faults.corrupt_gets_per_mille = 0),
            Fault::CorruptBatches(from, to, _) => {
                let from = self.machine(Endpoint::Broker(*from));
                let to = self.machine(Endpoint::Broker(*to));
                self.cluster.world.network().corrupt_one_way(&from, &to, None);
            }
            Fault::SlowBucket(_) => cluster.bucket.change_faults(|faults| faults.extra_latency = Duration::ZERO),
            Fault::SlowDisk(number, _) => cluster.brokers[*number].machine.disk().slow(Duration::ZERO),
            Fault::SlowDeletions(number, _) => cluster.brokers[*number].machine.disk().slow_deletions(Duration::ZERO),
            Fault::LowSpace(number) => cluster.brokers[*number].machine.disk().set_capacity(1 << 40),
            Fault::FailWrite(number) | Fault::FailSync(number) | Fault::FullDisk(number) => {
                cluster.brokers[*number].machine.disk().heal();
                cluster.start_missing();
                self.on_broker_exit(*number, Crash::Kill);
            }
            Fault::ClockDrift(endpoint, _) => self.machine(*endpoint).clock().drift(0),
            Fault::LosePutReplies(_) | Fault::Conflicts(_) | Fault::ClockJump(..) => {}
        }
    }

    /// Makes the broker's next `count` WAL objects appear missing.
    fn hide_next(&self, number: usize, count: u64) {
        let Some((stream, sequence)) = self.cluster.last_object(number) else { return };
        for bucket in &self.cluster.buckets {
            let next = (sequence + 1)..=(sequence + count);
            bucket.change_faults(|faults| faults.hidden.extend(next.map(|next| object_key(&stream, next))));
        }
    }
}
