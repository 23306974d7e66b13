//! A leader that cannot use its bucket or its disk hands over to a replica that can (docs/design/store-failures.md).

use std::rc::Rc;
use std::time::Duration;

use sakia_io::sim::{Crash, Random, sample_seeds};
use sakia_protocol::api::error::ErrorCode;
use sakia_store::simulated::Availability;

use crate::checkers::checks;
use crate::checkers::history::{Acks, History, TopicPartition};
use crate::faults::config_changes::ConfigChange;
use crate::harness::SECOND;
use crate::harness::client::KafkaClient;
use crate::harness::cluster::{Cluster, ClusterSpec};
use crate::harness::scenario::Fault;
use crate::harness::scenario_builder::{Load, MinIsr, ScenarioBuilder};
use crate::harness::trace;
use crate::workloads::producer::Workload;

/// The documented time after which writes resume.
pub const HANDOVER_BOUND: Duration = Duration::from_secs(12);

/// A cluster with one continuously written partition, which has a replica on every broker.
pub struct Fixture {
    pub cluster: Cluster,
    pub history: Rc<History>,
    pub tp: TopicPartition,
}

impl Fixture {
    /// Starts a cluster that checks the balance of leaders every second, and a topic with `remote.wal.ack=object`.
    pub fn start(seed: u64, brokers: usize, configs: &[(&'static str, &str)]) -> Self {
        let configs = configs.iter().chain(&[("leader.imbalance.check.interval.seconds", "1")]);
        let configs = configs.map(|(name, value)| (*name, (*value).to_owned())).collect();
        Self::write_to(Cluster::started(seed, &ClusterSpec { brokers, configs, ..ClusterSpec::default() }))
    }

    pub fn write_to(cluster: Cluster) -> Self {
        let tp = ("ledger".to_owned(), 0);
        let history = History::new();
        let replicas = cluster.brokers.len().try_into().expect("there are few brokers");
        cluster.create_topic("ledger", 1, replicas, &[("remote.wal.ack", "object")]);
        let workload = Workload { pause: SECOND / 50..SECOND / 10, ..Workload::steady(&tp, "writer", Acks::All) };
        cluster.spawn_producer(&history, workload);
        let fixture = Self { cluster, history, tp };
        fixture.assert_writes_resume(HANDOVER_BOUND);
        fixture
    }

    pub fn leader(&self) -> usize {
        checks::leader_of(&self.cluster, &self.tp)
    }

    pub fn acknowledged(&self) -> usize {
        crate::tests::log::log_dirs::acknowledged(&self.history, &self.tp)
    }

    #[track_caller]
    pub fn assert_writes_resume(&self, within: Duration) {
        // A response that is already on its way does not count.
        let before = self.acknowledged();
        self.cluster.world.run_until(within, |_| self.acknowledged() > before + 10).expect("writes should resume");
    }

    pub fn finish(mut self) {
        checks::finish(&mut self.cluster, &self.history, &[]);
    }

    fn cut_off(&self, broker: usize) {
        let name = self.cluster.brokers[broker].machine.name();
        self.cluster.bucket.change_faults(|faults| faults.partitioned_clients = [name].into());
    }

    fn set_maintenance(&self, broker: usize, is_enabled: bool) {
        let change = ConfigChange::maintenance(i32::try_from(broker + 1).expect("there are few brokers"), is_enabled);
        let kafka = KafkaClient::new("admin", &self.cluster.hosts());
        let sending = async move { change.send(&kafka).await.ok() };
        let code = self.cluster.run_client(60 * SECOND, sending);
        assert_eq!(code.expect("the request timed out"), Some(ErrorCode::None));
    }

    fn assert_leader_stays(&self, leader: usize, seconds: u32) {
        for second in 0..seconds {
            self.cluster.world.run_for(SECOND);
            assert_eq!(self.leader(), leader, "after {second} s");
        }
    }
}

#[test]
fn leader_without_bucket_hands_over_and_returns_after_it_has_recovered() {
    for seed in sample_seeds(1..=3) {
        let test = Fixture::start(seed, 3, &[]);
        let preferred = test.leader();
        let messages = trace::capture_warnings(|| {
            test.cut_off(preferred);
            test.assert_writes_resume(HANDOVER_BOUND);
            assert_ne!(test.leader(), preferred);
            test.assert_leader_stays(test.leader(), 15);
        });
        let reports: Vec<_> = messages.iter().filter(|(_, line)| line.contains("bucket")).collect();
        let about_url = reports.iter().filter(|(_, line)| line.contains("remote.wal.storage.url")).count();
        assert_eq!(about_url, 1, "seed {seed}: {reports:?}");
        assert_eq!(test.cluster.metric("sakia_broker_impaired", ""), 1);

        test.cluster.bucket.change_faults(|faults| faults.partitioned_clients.clear());
        test.cluster.world.run_for(10 * SECOND);
        assert_eq!((test.leader(), test.cluster.metric("sakia_broker_impaired", "")), (preferred, 0), "seed {seed}");
        test.assert_writes_resume(2 * SECOND);
        test.finish();
    }
}

#[test]
fn broker_in_maintenance_mode_leads_only_as_a_last_resort() {
    let mut test = Fixture::start(5, 2, &[]);
    let drained = test.leader();
    let other = 1 - drained;
    test.set_maintenance(drained, true);
    test.cluster.world.run_for(10 * SECOND);
    test.assert_leader_stays(other, 3);

    test.cluster.stop_broker(drained);
    test.cluster.start_broker(drained);
    checks::wait_full_isr(&test.cluster, std::slice::from_ref(&test.tp));
    test.assert_leader_stays(other, 8);

    test.cluster.crash_broker(other, Crash::Kill);
    test.assert_writes_resume(30 * SECOND);
    test.cluster.start_broker(other);
    test.cluster.world.run_for(15 * SECOND);
    assert_eq!(test.leader(), other);

    test.set_maintenance(drained, false);
    test.cluster.world.run_for(3 * SECOND);
    assert_eq!(test.leader(), drained);
    test.finish();
}

#[test]
fn leadership_stays_while_no_broker_can_reach_the_bucket() {
    for availability in [Availability::Down, Availability::Denied] {
        let test = Fixture::start(4, 3, &[("auto.leader.rebalance.enable", "false")]);
        let leader = test.leader();
        test.cluster.bucket.change_faults(|faults| faults.availability = availability);
        test.assert_leader_stays(leader, 20);
        assert_eq!(test.cluster.metric("sakia_store_unavailable", ""), 3, "idle brokers should notice too");
        test.cluster.bucket.change_faults(|faults| faults.availability = Availability::Up);
        test.assert_leader_stays(leader, 12);
        test.assert_writes_resume(2 * SECOND);
        test.finish();
    }
}

/// The uploads that the first leader abandoned complete around the time of the transfer. The later leaders then have
/// nothing but the bucket.
#[test]
#[ignore = "slow"]
fn abandoned_uploads_that_complete_late_lose_no_records() {
    for seed in sample_seeds(1..=4) {
        let random = &mut Random::seeded(seed);
        let broker = random.index(3);
        let until = random.within(7500..10_000);
        let pause = SECOND / 50..SECOND / 10;
        let load = Load { leader_writers: 1, in_flight: 3, pause, ..Load::default() };
        let killed_at = until + random.within(0..3000);
        ScenarioBuilder::new(3, MinIsr::One)
            .topic_config("remote.wal.ack", "object")
            .broker_config("leader.imbalance.check.interval.seconds", "1")
            .load(load)
            .during(1000..until, &Fault::BucketDownFor(broker))
            .during(killed_at..killed_at + 2500, &Fault::Kill((broker + 1) % 3))
            .during(killed_at + 4000..killed_at + 6000, &Fault::Kill(broker))
            .run(seed);
    }
}

#[test]
fn elected_leader_that_cannot_seal_is_replaced() {
    let mut test = Fixture::start(6, 3, &[]);
    let first = test.leader();
    // The next replica in the assignment becomes the leader, before anybody knows that it has lost the bucket.
    let second = checks::assigned(&test.cluster, &test.tp)
        .into_iter()
        .map(|node| node.id)
        .find(|id| *id != test.cluster.brokers[first].id);
    let second =
        test.cluster.brokers.iter().position(|node| Some(node.id) == second).expect("there are three replicas");
    test.cluster.crash_broker(first, sakia_io::sim::Crash::Kill);
    test.cluster.world.run_for(SECOND / 2);
    test.cut_off(second);
    test.assert_writes_resume(HANDOVER_BOUND + 2 * SECOND);
    assert_eq!(test.leader(), 3 - first - second);
    test.finish();
}
