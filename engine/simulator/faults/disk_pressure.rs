//! Disks that run short of space, which makes brokers evict tiered segments, and disks that fill up.

use std::rc::Rc;
use std::time::Duration;

use sakia_io::sim::Random;
use sakia_protocol::transaction::TxnResult;

use crate::checkers::checks;
use crate::checkers::history::{Acks, History, TopicPartition};
use crate::harness::cluster::Cluster;
use crate::harness::open_transaction::OpenTransaction;
use crate::harness::scenario::{Fault, RUN_DURATION, Scenario, Simulation, Step, TIERED_TOPIC};
use crate::workloads::producer::Workload;

/// Separates the random stream of these faults from that of the rest of a seed's scenario.
const STREAM: u64 = 0x0073_7061_6365;

/// The configs of brokers whose disks will have only a few megabytes.
pub const SMALL_DISK_CONFIGS: [(&str, &str); 2] =
    [("log.dir.reserved.bytes", "1048576"), ("log.journal.bytes", "131072")];

/// The space that a small disk has beyond twice its contents.
const HEADROOM_BYTES: u64 = 4 << 20;
const RECORD_BYTES: u64 = 4000;
const STALL_MAX: Duration = Duration::from_secs(30);

/// A load that writes more to a tiered partition than the disk of any of its replicas can hold.
#[derive(Clone, Copy, Debug)]
pub struct Overfill {
    pub acks: Acks,
    /// Whether the leader's disk is so large that it would not roll its segment before the followers are full.
    pub has_larger_leader: bool,
    /// If set, a transaction is open until full disks stop the writes, and then ends like this.
    pub transaction: Option<TxnResult>,
}

impl Overfill {
    /// Shrinks the disks, and requires that all records are accepted and committed without any help.
    pub fn run(self, cluster: &Cluster, history: &Rc<History>, tp: &TopicPartition) {
        let partitions = std::slice::from_ref(tp);
        checks::wait_full_isr(cluster, partitions);
        let transaction = self.transaction.map(|result| (OpenTransaction::begin(cluster, tp.clone(), "open"), result));
        let leader = cluster.brokers[checks::leader_of(cluster, tp)].id;
        let replicas = checks::assigned(cluster, tp);
        let used_bytes = replicas.iter().map(|node| node.machine.disk().used_bytes()).max().unwrap_or(0);
        let capacity = 2 * used_bytes + HEADROOM_BYTES;
        for node in replicas {
            let factor = if self.has_larger_leader && node.id == leader { 10 } else { 1 };
            node.machine.disk().set_capacity(factor * capacity);
        }
        let records_max = 2 * capacity / RECORD_BYTES;
        let value_bytes = RECORD_BYTES - 500..RECORD_BYTES + 500;
        let steady = Workload::steady(tp, "overfill", self.acks);
        cluster.spawn_producer(history, Workload { value_bytes, records_max, ..steady });
        let acknowledged = || history.with(tp, |partition| partition.acknowledged);
        if let Some((transaction, result)) = transaction {
            // The pause outlasts `replica.lag.time.max.ms`, and the transfer of leadership away from a full disk.
            let mut before = None;
            while before.replace(acknowledged()) != Some(acknowledged()) {
                cluster.world.run_for(Duration::from_secs(8));
            }
            assert!(cluster.metric("sakia_log_dirs_full", "") > 0, "the writes have paused for another reason");
            transaction.end(cluster, result);
        }
        while history.running.get() > 0 {
            let before = acknowledged();
            assert!(
                cluster.poll_until(STALL_MAX, || acknowledged() > before || history.running.get() == 0),
                "full disks have stopped the writes after {before} of {records_max} records: {self:?}\n{}",
                checks::describe(cluster, partitions)
            );
        }
        checks::wait_full_isr(cluster, partitions);
    }
}

/// Returns whether the scenario of `seed` ends with an [`Overfill`] if it has a tiered topic.
pub fn draws_overfill(seed: u64) -> bool {
    Random::seeded(seed ^ STREAM).fork().ratio(1, 3)
}

/// Ends a scenario that [`Scenario::fills_all_disks`]. Its other clients must have stopped, because their topics would
/// fill the disks for good.
pub fn fill_all_disks(run: &Simulation, scenario: &Scenario) {
    let cluster = &run.cluster;
    run.history.prefix_checker.take();
    let mut random = cluster.world.random();
    let segment_bytes = *random.pick(&["1073741824", "1073741824", "3000000"]);
    let configs =
        [("remote.storage.enable", "true"), ("min.insync.replicas", "2"), ("internal.segment.bytes", segment_bytes)];
    let replicas = i16::try_from(scenario.spec.brokers).expect("value fits the target type");
    cluster.create_topic("overfilled", 1, replicas, &configs);
    let result = *random.pick(&[TxnResult::Commit, TxnResult::Abort]);
    let load = Overfill {
        acks: *random.pick(&[Acks::All, Acks::All, Acks::Leader]),
        has_larger_leader: random.ratio(1, 3),
        transaction: (!scenario.transactions.is_empty()).then_some(result),
    };
    let history = History::new();
    let tp = ("overfilled".to_owned(), 0);
    load.run(cluster, &history, &tp);
    let records = cluster.with_client("overfill-reader", async |kafka| kafka.records("overfilled").await);
    let acknowledged = history.with(&tp, |partition| partition.acknowledged);
    // A change of the leader may lose records that only the leader has acknowledged.
    let is_durable = load.acks == Acks::All;
    assert!(!is_durable || records[0].len() >= acknowledged, "{} of {acknowledged} records remain", records[0].len());
}

impl Scenario {
    /// Returns whether the scenario ends with an [`Overfill`].
    pub fn fills_all_disks(&self) -> bool {
        SMALL_DISK_CONFIGS.iter().all(|(name, value)| self.spec.configs.contains(&(name, (*value).to_owned())))
    }

    /// A third of the scenarios with a tiered topic end by filling the disks of all replicas. In half of the others,
    /// leaves it to eviction to delete that topic's local segments. In an eighth of the scenarios, fills one disk.
    pub fn with_random_disk_pressure(mut self, seed: u64) -> Self {
        if self.topics.iter().any(|topic| topic.name == TIERED_TOPIC) && draws_overfill(seed) {
            self.spec.configs.extend(SMALL_DISK_CONFIGS.map(|(name, value)| (name, value.to_owned())));
            return self;
        }
        let random = &mut Random::seeded(seed ^ STREAM);
        let mut faults = Vec::new();
        if let Some(topic) = self.topics.iter_mut().find(|topic| topic.name == TIERED_TOPIC)
            && random.ratio(1, 2)
        {
            topic.set("local.retention.bytes", "-2");
            faults.extend((0..self.spec.brokers).filter(|_| random.ratio(2, 3)).map(Fault::LowSpace));
        }
        if !self.is_planned && !self.has_power_outage() && !self.has_takeovers() && random.ratio(1, 8) {
            faults.push(Fault::FullDisk(random.index(self.spec.brokers)));
        }
        for fault in faults {
            let at = random.duration(&(Duration::ZERO..RUN_DURATION));
            let until = at + Duration::from_millis(random.within(500..3000));
            self.steps.extend([(at, Step::Inject(fault.clone())), (until, Step::Heal(fault))]);
        }
        self.steps.sort_by_key(|(at, _)| *at);
        self
    }
}
