//! Generates a random scenario from a seed: cluster size, topics, workloads and a few faults. This module performs no
//! I/O.
//!
//! Faults are combined so that every acknowledged record must survive. Any number of processes may be killed at any
//! time. A broker loses power at most once per run, only while all replicas are in sync, and only if every topic has
//! `min.insync.replicas=2`. `power_outages` adds the power loss of all nodes to scenarios that it prepares for it.

use std::ops::Range;
use std::time::Duration;

use sakia_io::sim::Random;
use sakia_protocol::transaction::TransactionVersion;
use usize_cast::FromUsize;

use crate::checkers::compaction_checker::TOMBSTONE_RETENTION;
use crate::harness::cluster::{ClusterSpec, TWO_BUCKETS};
use crate::harness::scenario::{
    COORDINATOR_TOPICS, Endpoint, Fault, RUN_DURATION, Scenario, Step, TIERED_TOPIC, Topic,
};
use crate::harness::txn_client::TRANSACTION_CONFIGS;
use crate::workloads::txn_workload::{Ending, TxnLoad};

/// Duration of a fault. Some end before the broker session expires, and others outlast the ISR shrink.
const FAULT_DURATION: Range<Duration> = Duration::from_millis(100)..Duration::from_millis(2500);

/// Separates the random stream of the backup config from that of the rest of a seed's scenario.
const BACKUP_STREAM: u64 = 0x6261_636b_7570;

/// Separates the random stream that selects the default replication settings from that of the rest of the scenario.
const DEFAULTS_STREAM: u64 = 0x64_6566_6175_6c74;

/// Broker configs that enable tiered storage and upload closed segments promptly.
pub const TIERED_STORAGE_CONFIGS: [(&str, &str); 6] = [
    ("remote.log.storage.system.enable", "true"),
    ("remote.log.storage.url", "s3://sakia-cold/tier"),
    ("remote.log.manager.task.interval.ms", "100"),
    ("remote.log.metadata.topic.num.partitions", "2"),
    ("remote.log.metadata.topic.replication.factor", "2"),
    ("log.retention.check.interval.ms", "200"),
];

impl Scenario {
    /// Generates a random scenario with two or three brokers.
    pub fn generate(random: &mut Random) -> Self {
        let brokers = if random.ratio(17, 20) { 3 } else { 2 };
        Self::generate_with_brokers(brokers, random)
    }

    pub fn generate_with_brokers(brokers: usize, random: &mut Random) -> Self {
        let mut spec = ClusterSpec {
            brokers,
            shards: if random.ratio(1, 3) { 2 } else { 1 },
            configs: random_broker_configs(random),
            ..ClusterSpec::default()
        };
        let mut topics: Vec<Topic> =
            (0..random.within(1..4)).map(|number| random_topic(number, brokers, random)).collect();
        let mut steps = Vec::new();
        let mut has_lost_power = false;
        for _ in 0..random.within(3..7) {
            let at = random.duration(&(Duration::from_millis(300)..RUN_DURATION));
            let fault = random_fault(brokers, &mut has_lost_power, random);
            let duration = random.duration(&FAULT_DURATION);
            steps.push((at, Step::Inject(fault.clone())));
            steps.push((at + duration, Step::Heal(fault)));
        }
        steps.sort_by_key(|(at, _)| *at);
        if has_lost_power {
            topics.iter_mut().for_each(Topic::set_min_isr_two);
            // The broker default also covers `__consumer_offsets`.
            spec.configs.push(("min.insync.replicas", "2".to_owned()));
        }
        let churn = random.ratio(1, 3).then(|| random.ratio(1, 2));
        let commits = random.ratio(1, 3);
        let damages = random.ratio(1, 4);
        if random.ratio(1, 3) {
            spec.controllers = 3;
            steps.extend(random_controller_faults(random));
            steps.sort_by_key(|(at, _)| *at);
        }
        if random.ratio(1, 2) {
            topics.push(random_object_ack_topic(brokers, random));
        }
        let elects = random.ratio(1, 4);
        if random.ratio(1, 3) {
            spec.configs.push(("leader.imbalance.check.interval.seconds", "1".to_owned()));
        }
        let scenario = Self {
            spec,
            topics,
            internal_topics: Vec::new(),
            fleets: Vec::new(),
            transactions: Vec::new(),
            group: None,
            share_group: None,
            streams_seed: None,
            client_config_seed: None,
            checks_progress: false,
            churn,
            commits,
            sends_corrupt_batches: damages,
            has_greedy_clients: false,
            has_lag_queries: false,
            runs_elections: elects,
            ack_switch_topic: None,
            is_planned: false,
            steps,
            duration: RUN_DURATION,
        };
        let mut scenario = if random.ratio(1, 8) { scenario.with_clean_restarts_only(random) } else { scenario };
        // Skip topics with one replica, because a power loss may lose what that replica alone acknowledged.
        let by_objects = scenario.topics.iter().find(|topic| topic.uses_object_acks() && topic.replicas > 1);
        scenario.ack_switch_topic = by_objects.filter(|_| random.ratio(1, 2)).map(|topic| topic.name.clone());
        if random.ratio(1, 4) {
            scenario.enable_adaptive_replication(random);
            for topic in scenario.topics.iter_mut().filter(|_| random.ratio(1, 4)) {
                topic.configs.push(("remote.wal.adaptive.enable", "false".to_owned()));
            }
        }
        // A small journal reuses its files and fills up within one run.
        if random.ratio(1, 2) {
            scenario.spec.configs.push(("log.journal.bytes", "65536".to_owned()));
        }
        scenario
    }

    /// Makes the topics adaptive, at prices that put the break-even size within the range of the workloads' objects.
    /// Short windows shorten the backoff, so that a broker can switch several times in one run.
    fn enable_adaptive_replication(&mut self, random: &mut Random) {
        let prices = format!("puts.1000:{},gets.1000:0", random.pick(&["0.000003", "0.00001", "0.00003"]));
        let configs = [
            ("remote.wal.adaptive.enable", "true"),
            ("remote.wal.price.overrides", prices.as_str()),
            ("remote.wal.log.manager.combiner.task.interval.ms", *random.pick(&["1", "2", "10"])),
        ];
        self.spec.configs.extend(configs.map(|(name, value)| (name, value.to_owned())));
    }

    /// Gives half of the scenarios the replication of a cluster that has a bucket URL and no other settings.
    pub fn with_random_default_replication(self, seed: u64) -> Self {
        let random = &mut Random::seeded(seed ^ DEFAULTS_STREAM);
        if random.ratio(1, 2) { self.with_default_replication(random) } else { self }
    }

    /// Lets the brokers choose between the remote WAL and direct replication for every topic.
    pub fn with_default_replication(mut self, random: &mut Random) -> Self {
        self.enable_adaptive_replication(random);
        for topic in &mut self.topics {
            topic
                .configs
                .retain(|(name, _)| !["remote.wal.storage.enable", "remote.wal.adaptive.enable"].contains(name));
        }
        self
    }

    /// Enables tiered storage and adds a topic whose closed segments are uploaded promptly.
    pub fn with_tier(mut self, random: &mut Random) -> Self {
        self.spec.configs.extend(TIERED_STORAGE_CONFIGS.map(|(name, value)| (name, value.to_owned())));
        if random.ratio(2, 3) && !self.spec.configs.iter().any(|(name, _)| *name == "remote.wal.retention.ms") {
            // This makes garbage collection of sequenced WAL streams run twice as often.
            self.spec.configs.push(("remote.wal.retention.ms", "1000".to_owned()));
        }
        let wal = random.ratio(2, 3);
        let by_objects = random.ratio(1, 2);
        let configs =
            [("remote.storage.enable", "true"), ("internal.segment.bytes", "20000"), ("local.retention.bytes", "5000")];
        let mut configs: Vec<_> = configs.map(|(name, value)| (name, value.to_owned())).into();
        configs.push(("remote.wal.storage.enable", wal.to_string()));
        if wal && by_objects {
            configs.push(("remote.wal.ack", "object".to_owned()));
        }
        if wal && !self.is_planned && random.ratio(1, 3) {
            self.ack_switch_topic = Some(TIERED_TOPIC.to_owned());
        }
        if let Some(required) = self.spec.configs.iter().find(|(name, _)| *name == "min.insync.replicas") {
            configs.push(required.clone());
        }
        self.topics.push(Topic { name: TIERED_TOPIC.to_owned(), partitions: 1, replicas: 2, configs });
        self
    }

    /// Adds transactions to half of the scenarios, and a compacted topic to half of them.
    pub fn with_random_workloads(mut self, random: &mut Random) -> Self {
        if random.ratio(1, 2) {
            self = self.with_transactions(random_txn_loads(random));
        }
        let policy = *random.pick(&["compact", "compact", "compact,delete"]);
        if random.ratio(1, 2) { self.with_compacted_topic(policy, random) } else { self }
    }

    /// Adds a read replica to some scenarios, and restarts it once.
    pub fn with_random_read_replica(mut self, random: &mut Random) -> Self {
        // Without an assigned follower, a consumer that is pinned to a follower would depend on the read replica, which
        // keeps only recent records.
        if random.ratio(1, 5) && self.topics.iter().all(|topic| topic.replicas > 1) {
            self.spec.read_replicas = 1;
            let at = random.duration(&(Duration::ZERO..RUN_DURATION));
            let fault = Fault::Kill(self.spec.brokers);
            let ends_at = at + random.duration(&FAULT_DURATION);
            self.steps.extend([(at, Step::Inject(fault)), (ends_at, Step::StartBroker(self.spec.brokers))]);
            self.steps.sort_by_key(|(at, _)| *at);
        }
        self
    }

    /// Enables backups in a third of the scenarios, which makes first WAL epochs wait for them (R28). Half of those
    /// with a compacted topic get frequent ones, so that they overlap with compaction and with the faults.
    pub fn with_random_backups(mut self, seed: u64) -> Self {
        let random = &mut Random::seeded(seed ^ BACKUP_STREAM);
        if random.ratio(1, 3) {
            self.spec.configs.push(("backup.interval.ms", random.pick(&["1000", "30000"]).to_string()));
        }
        if self.topics.iter().any(|topic| topic.name == "compacted") && random.ratio(1, 2) {
            self.spec.configs.push(("backup.interval.ms", "200".to_owned()));
        }
        self
    }

    /// Varies the settings of the clients, adds a consumer group, and requires that all of them make progress (I13).
    pub fn with_random_clients(mut self, seed: u64) -> Self {
        self.checks_progress = true;
        self.with_random_client_configs(seed).with_random_group(seed)
    }

    /// Adds transactional applications. The state of their transactions is as durable as the records.
    pub fn with_transactions(mut self, loads: Vec<TxnLoad>) -> Self {
        self.spec.configs.extend(TRANSACTION_CONFIGS.map(|(name, value)| (name, value.to_owned())));
        self.spec.configs.push(("transaction.state.log.min.isr", self.default_min_isr()));
        self.transactions = loads;
        self
    }

    /// Adds a compacted topic with small segments and an eager cleaner, which also compacts the coordinators' topics.
    pub fn with_compacted_topic(mut self, policy: &str, random: &mut Random) -> Self {
        self.spec.configs.push(("log.cleaner.backoff.ms", random.pick(&["20", "100", "400"]).to_string()));
        self.spec.configs.push(("log.retention.check.interval.ms", "200".to_owned()));
        // The smaller key maps fill up within one segment.
        let key_map_bytes = *random.pick(&["1", "480", "65536", "65536"]);
        self.spec.configs.push(("log.cleaner.dedupe.buffer.size", key_map_bytes.to_owned()));
        let compacted = |name: &str, policy: &str, segment_bytes: &str| {
            let configs = [
                ("cleanup.policy", policy),
                ("internal.segment.bytes", segment_bytes),
                ("min.cleanable.dirty.ratio", "0"),
            ];
            let configs = configs.map(|(name, value)| (name, value.to_owned())).into();
            Topic { name: name.to_owned(), partitions: 2, replicas: 2, configs }
        };
        if self.commits || !self.transactions.is_empty() {
            self.internal_topics = COORDINATOR_TOPICS.map(|name| compacted(name, "compact", "2000")).into();
        }
        let mut topic = compacted("compacted", policy, random.pick::<&str>(&["3000", "8000", "20000"]));
        topic.partitions = *random.pick(&[1, 1, 2]);
        topic.replicas = if self.spec.brokers > 2 && random.ratio(1, 2) { 3 } else { 2 };
        topic.configs.push(("delete.retention.ms", TOMBSTONE_RETENTION.as_millis().to_string()));
        // This must have no effect unless the policy includes `delete`.
        topic.configs.push(("retention.bytes", "12000".to_owned()));
        topic.configs.push(("remote.wal.storage.enable", random.ratio(2, 3).to_string()));
        self.topics.push(topic);
        let can_lose_data =
            |(_, step): &(_, Step)| matches!(step, Step::Inject(Fault::LosePower(_) | Fault::FailSync(_)));
        if !self.steps.iter().any(can_lose_data) {
            for _ in 0..3 {
                self.steps.push((random.duration(&(Duration::from_secs(1)..RUN_DURATION)), Step::ExpireTombstones));
            }
            self.steps.sort_by_key(|(at, _)| *at);
        }
        if !self.steps.iter().any(|(_, step)| matches!(step, Step::WaitFor(..))) {
            self.align_crashes_with_swaps(random);
        }
        self
    }

    /// Postpones half of the crashes a little, so that they interrupt the cleaner while it replaces segments.
    fn align_crashes_with_swaps(&mut self, random: &mut Random) {
        for (at, step) in std::mem::take(&mut self.steps) {
            if let Step::Inject(Fault::Kill(broker) | Fault::LosePower(broker)) = step
                && random.ratio(1, 2)
            {
                self.steps.push((at, Step::WaitForSwap(broker, Duration::from_millis(300))));
            }
            self.steps.push((at, step));
        }
    }

    pub fn default_min_isr(&self) -> String {
        let config = self.spec.configs.iter().rfind(|(name, _)| *name == "min.insync.replicas");
        config.map_or_else(|| "1".to_owned(), |(_, value)| value.clone())
    }

    /// Replaces all faults with clean restarts of one broker at a time.
    fn with_clean_restarts_only(mut self, random: &mut Random) -> Self {
        self.spec.controllers = 1;
        self.topics.iter_mut().for_each(Topic::set_min_isr_one);
        self.spec.configs.retain(|(name, _)| *name != "min.insync.replicas");
        self.steps.clear();
        let mut at = random.duration(&(Duration::from_millis(300)..Duration::from_millis(1500)));
        while at < RUN_DURATION {
            let stop = Fault::StopCleanly(random.index(self.spec.brokers));
            let starts = at + random.duration(&(Duration::from_millis(50)..Duration::from_millis(1500)));
            self.steps.extend([(at, Step::Inject(stop.clone())), (starts, Step::Heal(stop))]);
            at = starts + random.duration(&(Duration::from_millis(50)..Duration::from_millis(2500)));
        }
        self.runs_elections = true;
        self.is_planned = true;
        self
    }
}

impl Topic {
    /// Resets `min.insync.replicas` to 1. With 2, a leader that is alone in the ISR accepts acks=1 records that an
    /// eligible leader replica lacks, and that replica may lead next (KIP-966).
    fn set_min_isr_one(&mut self) {
        self.configs.retain(|(name, _)| *name != "min.insync.replicas");
    }

    /// Sets `min.insync.replicas` to 2. With 1, as in Kafka, only the replica that was fenced last may lead. If it lost
    /// power and the others died before the controller noticed, their records would be lost.
    fn set_min_isr_two(&mut self) {
        self.configs.retain(|(name, _)| *name != "min.insync.replicas");
        self.configs.push(("min.insync.replicas", "2".to_owned()));
    }
}

/// Generates one application for each version of the transaction protocol, and a third with either.
pub fn random_txn_loads(random: &mut Random) -> Vec<TxnLoad> {
    let versions = [TransactionVersion::V1, TransactionVersion::V2];
    let versions = [versions[0], versions[1], *random.pick(&versions)];
    let load = |version| {
        let timeout = Duration::from_millis(random.within(600..2000));
        TxnLoad { version, timeout, endings: Ending::MIXED }
    };
    versions.map(load).into()
}

fn random_broker_configs(random: &mut Random) -> Vec<(&'static str, String)> {
    let mut configs = Vec::new();
    if random.ratio(1, 3) {
        configs.push(("remote.wal.retention.ms", "2000".to_owned()));
    }
    if random.ratio(1, 4) {
        configs.push(("remote.wal.log.manager.combiner.task.interval.ms", "2".to_owned()));
    }
    if random.ratio(1, 4) {
        configs.push(("remote.wal.log.manager.combiner.thread.pool.size", "1".to_owned()));
    }
    if random.ratio(1, 6) {
        configs.push(("remote.wal.log.manager.combiner.task.upload.bytes", "4096".to_owned()));
    }
    if random.ratio(1, 4) {
        configs.push(("remote.wal.storage.url", TWO_BUCKETS.to_owned()));
    }
    configs
}

fn random_topic(number: u64, brokers: usize, random: &mut Random) -> Topic {
    let mut configs = vec![("remote.wal.storage.enable", (!random.ratio(1, 3)).to_string())];
    let replicas = if brokers >= 3 && random.ratio(1, 2) { 3 } else { 2 };
    if random.ratio(1, 2) {
        configs.push(("min.insync.replicas", "2".to_owned()));
    }
    if random.ratio(1, 2) {
        configs.push(("internal.segment.bytes", random.pick(&["20000", "65536", "300000"]).to_string()));
    }
    if random.ratio(1, 4) {
        configs.push(("flush.messages", "20".to_owned()));
    }
    if random.ratio(1, 3) {
        configs.push(("remote.wal.compression.type", random.pick(&["lz4", "zstd"]).to_string()));
    }
    let partitions = i32::try_from(random.within(1..4)).expect("value fits the target type");
    Topic { name: format!("topic-{number}"), partitions, replicas, configs }
}

/// Generates a topic with `remote.wal.ack=object`, which tolerates the loss of any disk.
fn random_object_ack_topic(brokers: usize, random: &mut Random) -> Topic {
    let mut configs = vec![("remote.wal.ack", "object".to_owned())];
    if random.ratio(1, 3) {
        configs.push(("internal.segment.bytes", "20000".to_owned()));
    }
    if random.ratio(1, 4) {
        configs.push(("remote.wal.compression.type", "zstd".to_owned()));
    }
    let replicas =
        i16::try_from(random.within(1..u64::from_usize(brokers.min(3)) + 1)).expect("value fits the target type");
    Topic { name: "in-objects".to_owned(), partitions: 2, replicas, configs }
}

/// Generates faults for a quorum of three controllers, in addition to those that `random_fault` generates for the first
/// controller.
fn random_controller_faults(random: &mut Random) -> Vec<(Duration, Step)> {
    let mut steps = Vec::new();
    for _ in 0..random.within(1..4) {
        let fault = match random.index(6) {
            0 | 1 => Fault::KillActiveController,
            2 | 3 => Fault::IsolateActiveController,
            4 => Fault::ControllerLosesPower(random.index(3)),
            _ => Fault::KillController(random.index(3)),
        };
        let at = random.duration(&(Duration::from_millis(300)..RUN_DURATION));
        let duration = random.duration(&FAULT_DURATION);
        steps.push((at, Step::Inject(fault.clone())));
        steps.push((at + duration, Step::Heal(fault)));
    }
    steps
}

fn random_fault(brokers: usize, has_lost_power: &mut bool, random: &mut Random) -> Fault {
    let broker = random.index(brokers);
    let endpoint = |random: &mut Random| match random.index(brokers + 2) {
        0 => Endpoint::Controller,
        1 => Endpoint::Clients,
        number => Endpoint::Broker(number - 2),
    };
    let ms = |random: &mut Random, range: Range<u64>| Duration::from_millis(random.within(range));
    match random.index(30) {
        0..=4 => Fault::Kill(broker),
        5 | 6 if !*has_lost_power => {
            *has_lost_power = true;
            Fault::LosePower(broker)
        }
        5..=7 => Fault::StopCleanly(broker),
        8 => Fault::KillEverything,
        9 => Fault::KillController(0),
        10 => Fault::ControllerLosesPower(0),
        11 => Fault::Disconnect(Endpoint::Broker(broker), endpoint(random)),
        12 => Fault::DisconnectOneWay(Endpoint::Broker(broker), endpoint(random)),
        13 => Fault::DisconnectOneWay(endpoint(random), Endpoint::Broker(broker)),
        14 => {
            let slow = ms(random, 5..300);
            Fault::Delay(Endpoint::Broker(broker), endpoint(random), slow / 2..slow)
        }
        15 => Fault::BucketDown,
        16 => Fault::BucketDownFor(broker),
        17 => Fault::HideNext(broker, random.within(1..6)),
        18 => match random.index(2) {
            0 => Fault::LosePutReplies(u32::try_from(random.within(1..4)).expect("value fits the target type")),
            _ => Fault::Conflicts(u32::try_from(random.within(1..4)).expect("value fits the target type")),
        },
        19 => Fault::SlowDowns(u32::try_from(random.within(100..900)).expect("value fits the target type")),
        20 => Fault::ShortGets(u32::try_from(random.within(100..900)).expect("value fits the target type")),
        21 => Fault::SlowBucket(ms(random, 20..800)),
        22 if random.ratio(1, 2) => Fault::SlowDeletions(broker, ms(random, 100..5000)),
        22 => Fault::SlowDisk(broker, ms(random, 2..200)),
        23 => Fault::FailWrite(broker),
        24 => Fault::FailSync(broker),
        25 => Fault::CorruptGets(u32::try_from(random.within(50..700)).expect("value fits the target type")),
        26 => Fault::CorruptBatches(broker, (broker + 1 + random.index(brokers - 1)) % brokers, random.within(50..700)),
        27 | 28 => Fault::Pause(broker),
        _ => match random.index(2) {
            0 => {
                let by = i64::try_from(random.within(0..600_000)).expect("value fits the target type");
                Fault::ClockJump(endpoint(random), by - 300_000)
            }
            _ => Fault::ClockDrift(
                endpoint(random),
                i64::try_from(random.within(0..200_000)).expect("value fits the target type") - 100_000,
            ),
        },
    }
}
