//! Backups, and restoring a cluster from its buckets after every disk of every node was lost.

mod compacted;
pub mod second_owners;

use std::collections::BTreeMap;
use std::rc::Rc;
use std::time::Duration;

use bytes::Bytes;
use sakia_io::sim::{Client, Crash, sample_seeds};
use sakia_io::{sleep, timeout};
use sakia_protocol::ids::{BrokerId, Uuid};
use sakia_protocol::list_offsets::{EARLIEST, LATEST};
use sakia_protocol::messages::delete_groups::DeleteGroupsRequest;
use sakia_protocol::messages::offset_commit::{
    OffsetCommitRequest, OffsetCommitRequestPartition, OffsetCommitRequestTopic,
};
use sakia_protocol::transaction::{TransactionVersion, TxnResult};
use sakia_remote::ObjectKey;
use sakia_remote::wal::object_ack::seal::seal;
use sakia_store::simulated::Availability;
use sakia_wal::restore::{
    BucketLocation, NewBroker, PartitionReport, RecordSource, RestoreBuckets, RestoreError, RestoreOptions,
    RestoreOutcome, RestoreReport, TopicLoss, restore,
};

use crate::checkers::checks;
use crate::checkers::history::{Acks, History, TopicPartition};
use crate::harness::client::{IsolationLevel, KafkaClient};
use crate::harness::cluster::{Cluster, ClusterSpec, Node, TWO_BUCKETS};
use crate::harness::trace::capture_warnings;
use crate::harness::txn_client::{TRANSACTION_CONFIGS, TxnClient};
use crate::harness::{MINUTE, MS, SECOND};
use crate::tests::object_ack::durability::count_objects;
use crate::tests::security::security_admin::{AUTHORIZER, SecurityMetadata};
use crate::tests::seeds::sample_cases;
use crate::tests::tiered::tier::TIERED_TOPIC_CONFIGS;
use crate::workloads::consumer::{Consumer, FetchSource};
use crate::workloads::producer::{self, Workload};

const OBJECT_ACK: (&str, &str) = ("remote.wal.ack", "object");

const CONFIGS: &[(&str, &str)] = &[
    ("backup.interval.ms", "2000"),
    ("remote.wal.retention.ms", "4000"),
    ("remote.log.storage.system.enable", "true"),
    ("remote.log.storage.url", "s3://sakia-cold/tier"),
    ("remote.log.manager.task.interval.ms", "500"),
    ("remote.log.metadata.topic.num.partitions", "2"),
    ("remote.log.metadata.topic.replication.factor", "2"),
    ("log.retention.check.interval.ms", "500"),
];

type RestoreResult = Result<(RestoreOutcome, RestoreReport), RestoreError>;

/// A cluster that writes backups, and the producers whose acknowledgements are checked after a restore.
struct Fixture {
    cluster: Cluster,
    history: Rc<History>,
    producers: Vec<Client<()>>,
    writers: usize,
}

fn partition(topic: &str) -> TopicPartition {
    (topic.to_owned(), 0)
}

/// Adds the configs of these tests, unless `spec` overrides them.
fn with_backups(mut spec: ClusterSpec) -> ClusterSpec {
    let configs = CONFIGS.iter().chain(&TRANSACTION_CONFIGS).map(|(name, value)| (*name, (*value).to_owned()));
    spec.configs.splice(..0, configs);
    spec
}

fn report_of<'a>(report: &'a RestoreReport, topic: &str) -> &'a PartitionReport {
    report.partitions.iter().find(|partition| partition.topic == topic).expect("the report lists every partition")
}

impl Fixture {
    fn new(seed: u64, spec: ClusterSpec) -> Self {
        Self::with(Cluster::started(seed, &with_backups(spec)))
    }

    fn with(cluster: Cluster) -> Self {
        Self { cluster, history: History::new(), producers: Vec::new(), writers: 0 }
    }

    /// Returns the nodes that have the controller role.
    fn controllers(&self) -> &[Node] {
        if self.cluster.controllers.is_empty() { &self.cluster.brokers } else { &self.cluster.controllers }
    }

    fn run<T: 'static, F: Future<Output = T> + 'static>(&self, task: impl FnOnce(Rc<KafkaClient>) -> F) -> T {
        let task = task(KafkaClient::new("admin", &self.cluster.hosts()));
        self.cluster.run_client(MINUTE, task).expect("the cluster is available")
    }

    /// Creates a topic with one partition and starts a producer.
    fn add_topic(&mut self, topic: &'static str, replicas: i16, configs: &[&[(&'static str, &'static str)]]) {
        let configs = configs.concat();
        self.run(|kafka| async move { kafka.create_topic(topic, 1, replicas, &configs).await });
        self.produce(&partition(topic));
    }

    fn produce(&mut self, tp: &TopicPartition) {
        self.writers += 1;
        let writer = format!("w{}", self.writers);
        let workload =
            Workload { value_bytes: 100..400, pause: 5 * MS..40 * MS, ..Workload::steady(tp, &writer, Acks::All) };
        let kafka = KafkaClient::new(&writer, &self.cluster.hosts());
        let producing = producer::run(kafka, self.history.clone(), workload, self.cluster.world.random());
        self.producers.push(self.cluster.world.spawn_client(&self.cluster.client_machine, producing));
    }

    /// Waits until another `count` records of the topic are acknowledged.
    fn wait_for_records(&self, topic: &str, count: usize) {
        let acknowledged = || self.history.with(&partition(topic), |history| history.acknowledged);
        let target = acknowledged() + count;
        let result = self.cluster.world.run_until(MINUTE, |_| acknowledged() >= target);
        result.unwrap_or_else(|stalled| panic!("{topic} accepts no records: {stalled}"));
    }

    /// Cuts the power of all nodes at the same instant and erases their disks. The producers do not survive either.
    fn lose_everything(&mut self) {
        let cluster = &mut self.cluster;
        (0..cluster.brokers.len()).for_each(|number| cluster.crash_broker(number, Crash::PowerLoss));
        (0..cluster.controllers.len()).for_each(|number| cluster.crash_controller(number, Crash::PowerLoss));
        cluster.world.run_for(SECOND);
        cluster.client_machine.crash(Crash::Kill);
        cluster.client_machine.power_on();
        self.producers.clear();
        (0..cluster.brokers.len()).for_each(|number| cluster.lose_disk(number));
        (0..cluster.controllers.len()).for_each(|number| cluster.lose_controller_disk(number));
    }

    /// Runs the restore for one controller. Returns `None` if it is interrupted after `limit`.
    fn try_restore(
        &self,
        controller: usize,
        limit: Duration,
        adjust: impl FnOnce(&mut RestoreOptions),
    ) -> Option<RestoreResult> {
        let restoring = self.spawn_restore(controller, limit, adjust);
        self.cluster.world.run_until(2 * limit, |_| restoring.is_done()).expect("the restore has a time limit");
        restoring.take().flatten()
    }

    fn spawn_restore(
        &self,
        controller: usize,
        limit: Duration,
        adjust: impl FnOnce(&mut RestoreOptions),
    ) -> Client<Option<RestoreResult>> {
        let node = &self.controllers()[controller];
        let mut options = RestoreOptions {
            config: node.config(),
            cluster_id: None,
            incarnation: None,
            brokers: Vec::new(),
            accepts_loss: true,
            is_rehearsal: false,
            is_dry_run: false,
        };
        adjust(&mut options);
        let locate = |bucket: &sakia_store::SimulatedBucket, prefix: &str| BucketLocation {
            store: Rc::new(bucket.client("restore")),
            prefix: prefix.to_owned(),
        };
        let wal =
            self.cluster.buckets.iter().filter(|_| options.config.wal.enabled).map(|bucket| locate(bucket, "wal"));
        let buckets = RestoreBuckets { wal: wal.collect(), tiered: Some(locate(&self.cluster.tier, "tier")) };
        let restoring = async move { timeout(limit, restore(&buckets, &options)).await.ok() };
        self.cluster.world.spawn_client(&node.machine, restoring)
    }

    fn restore_error(&self, adjust: impl FnOnce(&mut RestoreOptions)) -> RestoreError {
        self.try_restore(0, MINUTE, adjust).expect("the restore ends in time").expect_err("the restore must fail")
    }

    /// Restores every controller, and checks that all of them got the same result.
    fn restore_controllers(&self, adjust: impl Fn(&mut RestoreOptions)) -> RestoreReport {
        let results = (0..self.controllers().len()).map(|number| self.try_restore(number, MINUTE, &adjust));
        let results: Vec<_> = results.map(|result| result.expect("it ends in time").expect("it succeeds")).collect();
        assert!(
            results.iter().all(|result| *result == (RestoreOutcome::Restored, results[0].1.clone())),
            "{results:#?}"
        );
        results[0].1.clone()
    }

    fn restore_and_start(&mut self) -> RestoreReport {
        let report = self.restore_controllers(|_| {});
        self.cluster.start_missing();
        report
    }

    fn offset(&self, topic: &str, timestamp: i64, isolation: IsolationLevel) -> i64 {
        let topic = topic.to_owned();
        self.run(|kafka| async move {
            loop {
                let _ = kafka.refresh(&[&topic]).await;
                match kafka.offset_with_isolation(&topic, 0, timestamp, isolation).await {
                    Ok(offset) => return offset,
                    Err(_) => sleep(20 * MS).await,
                }
            }
        })
    }

    /// Checks that the log has the offsets that the report states, and the acknowledged record at each of them.
    fn assert_log_matches(&self, report: &PartitionReport) {
        let tp = partition(&report.topic);
        let start = report.log.start.get();
        let end = report.log.end.get();
        checks::wait_full_isr(&self.cluster, std::slice::from_ref(&tp));
        let bounds = || [EARLIEST, LATEST].map(|which| self.offset(&tp.0, which, IsolationLevel::ReadUncommitted));
        self.cluster.world.run_for(500 * MS);
        assert_eq!(bounds(), [start, end], "{report:?}");
        let kafka = KafkaClient::new("reader", &self.cluster.hosts());
        let consumer = Consumer::new(kafka, self.history.clone(), &tp, FetchSource::Leader);
        consumer.position.set(start);
        self.cluster.world.spawn_client(&self.cluster.client_machine, consumer.clone().run_until(end));
        let read = self.cluster.world.run_until(MINUTE, |_| consumer.position.get() >= end);
        read.unwrap_or_else(|stalled| panic!("{report:?} is stuck at {}: {stalled}", consumer.position.get()));
        // New records may reuse the offsets of lost ones.
        self.history.with(&tp, |history| history.committed.retain(|offset, _| *offset < end));
    }

    /// Checks that the log has every acknowledged record.
    fn assert_complete(&self, report: &PartitionReport) {
        let last = self.history.with(&partition(&report.topic), |history| history.committed.keys().last().copied());
        assert!(
            report.lost.is_empty() && report.log.start.get() == 0 && last < Some(report.log.end.get()),
            "the restored log is incomplete: {last:?} {report:?}"
        );
        self.assert_log_matches(report);
    }

    fn commit(&self, group: &'static str, topic: &str, offset: i64) {
        let tp = partition(topic);
        self.run(|kafka| async move {
            while kafka.commit(group, &tp, offset).await.is_err() {
                sleep(20 * MS).await;
            }
        });
    }

    fn committed(&self, group: &'static str, topic: &str) -> i64 {
        let tp = partition(topic);
        self.run(|kafka| async move {
            loop {
                match kafka.committed(group, &tp).await {
                    Ok(offset) => return offset,
                    Err(_) => sleep(20 * MS).await,
                }
            }
        })
    }

    fn corrupt(&self, key: &ObjectKey) {
        let bucket = self.cluster.bucket.clone();
        let key = key.clone();
        self.run(|_| async move { bucket.overwrite(&key, vec![0; 200].into()) });
    }

    /// Returns the keys in the first WAL bucket that contain `part`, in order.
    fn keys(&self, part: &str) -> Vec<ObjectKey> {
        self.cluster.bucket.keys().into_iter().filter(|key| key.as_str().contains(part)).collect()
    }

    fn bucket_contents(&self) -> BTreeMap<ObjectKey, Option<Bytes>> {
        let buckets = [&self.cluster.bucket, &self.cluster.tier];
        buckets
            .iter()
            .flat_map(|bucket| bucket.keys().into_iter().map(|key| (key.clone(), bucket.object(&key))))
            .collect()
    }
}

/// Failovers and a new topic shortly precede each loss, and no periodic backup follows them.
#[test]
#[ignore = "slow"]
fn acknowledged_records_survive_repeated_total_loss_at_random_moments() {
    for seed in sample_seeds(1..=6) {
        let mut configs = vec![("backup.interval.ms", "600000".to_owned())];
        configs.extend(seed.is_multiple_of(3).then(|| ("remote.wal.storage.url", TWO_BUCKETS.to_owned())));
        let controllers = if seed.is_multiple_of(2) { 3 } else { 1 };
        let shards = if seed.is_multiple_of(4) { 2 } else { 1 };
        let spec = ClusterSpec { controllers, brokers: 3, shards, configs, ..ClusterSpec::default() };
        let mut fixture = Fixture::new(seed, spec);
        let mut random = fixture.cluster.world.random();
        fixture.add_topic("ledger", 2, &[&[OBJECT_ACK]]);
        fixture.add_topic("tiered", 2, &[&[OBJECT_ACK], TIERED_TOPIC_CONFIGS]);
        fixture.add_topic("single", 1, &[&[OBJECT_ACK]]);
        for late in ["late0", "late1", "late2"] {
            fixture.cluster.world.run_for(random.duration(&(MS..6 * SECOND)));
            let victim = random.index(3);
            fixture.cluster.crash_broker(victim, Crash::Kill);
            fixture.cluster.world.run_for(random.duration(&(MS..2 * SECOND)));
            fixture.cluster.start_broker(victim);
            fixture.cluster.world.run_for(random.duration(&(MS..2 * SECOND)));
            fixture.add_topic(late, 2, &[&[OBJECT_ACK]]);
            fixture.wait_for_records(late, 1);
            fixture.cluster.world.run_for(random.duration(&(Duration::ZERO..100 * MS)));
            fixture.lose_everything();
            let mut report = fixture.restore_and_start();
            if random.ratio(1, 2) {
                // The restored cluster is lost again while its leaders recover.
                fixture.cluster.world.run_for(random.duration(&(MS..1500 * MS)));
                fixture.lose_everything();
                report = fixture.restore_and_start();
            }
            let topics: Vec<TopicPartition> = fixture.history.partitions.borrow().keys().cloned().collect();
            topics.iter().for_each(|tp| fixture.assert_complete(report_of(&report, &tp.0)));
            ["ledger", "tiered", "single"].into_iter().for_each(|topic| fixture.produce(&partition(topic)));
        }
    }
}

#[test]
#[ignore = "slow"]
fn configs_offsets_and_tiered_records_are_restored() {
    let mut fixture = Fixture::new(1, ClusterSpec::default());
    fixture.add_topic("ledger", 2, &[&[OBJECT_ACK], TIERED_TOPIC_CONFIGS]);
    fixture.add_topic("orders", 2, &[TIERED_TOPIC_CONFIGS]);
    fixture.add_topic("local", 2, &[&[("remote.wal.storage.enable", "false")]]);
    fixture.run(|kafka| async move { kafka.create_topic("deleted", 1, 2, &[OBJECT_ACK]).await });
    fixture.cluster.world.run_for(22 * SECOND);
    fixture.run(|kafka| async move {
        kafka.alter_topic("orders", "retention.ms", "123456789").await;
        kafka.delete_topic("deleted").await;
    });
    [("ledger", 40), ("orders", 50), ("local", 60)]
        .into_iter()
        .for_each(|(topic, at)| fixture.commit("billing", topic, at));
    let producer_id = |fixture: &Fixture| fixture.run(|kafka| async move { kafka.producer_id().await.unwrap().0 });
    let lost_producer_id = producer_id(&fixture);
    fixture.cluster.world.run_for(4 * SECOND);
    fixture.lose_everything();

    let before = fixture.bucket_contents();
    let dry_run = fixture.try_restore(0, MINUTE, |options| options.is_dry_run = true).unwrap().unwrap();
    assert!(dry_run.0 == RestoreOutcome::DryRun && fixture.bucket_contents() == before, "a dry run writes nothing");
    let report = fixture.restore_and_start();
    assert_eq!(report.partitions, dry_run.1.partitions);
    let sources = |topic| report_of(&report, topic).recovered.iter().map(|(_, source)| *source).collect::<Vec<_>>();
    let both = vec![RecordSource::TieredStorage, RecordSource::RemoteWal];
    assert_eq!(["ledger", "orders", "local"].map(sources), [both.clone(), both, Vec::new()]);
    assert_eq!(report.partitions.len(), 3, "the deleted topic stays deleted");
    fixture.assert_complete(report_of(&report, "ledger"));
    ["orders", "local"].into_iter().for_each(|topic| fixture.assert_log_matches(report_of(&report, topic)));

    assert_eq!(["ledger", "orders", "local"].map(|topic| fixture.committed("billing", topic)), [40, 50, 0]);
    assert_eq!(report.clamped_offsets.iter().map(|clamped| &*clamped.topic).collect::<Vec<_>>(), ["local"]);
    let retention = fixture.run(|kafka| async move { kafka.topic_config("orders", "retention.ms").await });
    assert_eq!(retention.unwrap().as_deref(), Some("123456789"));
    assert!(producer_id(&fixture) > lost_producer_id + 1_000_000);

    // Tiering continues after the restored segments.
    let tiered = fixture.cluster.tier.keys().len();
    fixture.produce(&partition("orders"));
    fixture.wait_for_records("orders", 1000);
    fixture.cluster.world.run_for(3 * SECOND);
    assert!(fixture.cluster.tier.keys().len() > tiered);
    fixture.lose_everything();
    let report = fixture.restore_and_start();
    assert_eq!(report_of(&report, "orders").log.start.get(), 0);
    fixture.assert_log_matches(report_of(&report, "orders"));
    assert_eq!(fixture.committed("billing", "orders"), 50);
}

/// Each coordinator's last backup has other offsets, and the newest ones are in objects of different brokers.
#[test]
#[ignore = "slow"]
fn newest_offsets_are_restored_after_coordinators_have_moved_and_groups_were_deleted() {
    const GROUPS: [&str; 8] = ["a", "b", "c", "d", "e", "f", "g", "h"];
    let configs = vec![("offsets.topic.num.partitions", "8".to_owned())];
    let mut fixture = Fixture::new(13, ClusterSpec { brokers: 3, shards: 2, configs, ..ClusterSpec::default() });
    fixture.add_topic("ledger", 3, &[&[OBJECT_ACK]]);
    fixture.wait_for_records("ledger", 20);
    let commit = |fixture: &Fixture, groups: &[&'static str], offset| {
        groups.iter().for_each(|group| fixture.commit(group, "ledger", offset));
        fixture.cluster.world.run_for(3 * SECOND);
    };
    commit(&fixture, &GROUPS, 1);
    // The brokers with the greatest keys write the oldest backups, and the last one never returns.
    fixture.cluster.stop_broker(1);
    commit(&fixture, &GROUPS, 2);
    fixture.cluster.start_broker(1);
    fixture.cluster.world.run_for(5 * SECOND);
    fixture.cluster.stop_broker(2);
    commit(&fixture, &GROUPS[..6], 1);
    fixture.run(|kafka| async move {
        let coordinator = kafka.coordinator("b").await.unwrap();
        let request = DeleteGroupsRequest { groups_names: vec!["b".to_owned()] };
        assert_eq!(coordinator.call(&request, 2, SECOND).await.unwrap().results[0].error_code, 0);
    });
    // The backups of one busy group must not displace those of the idle ones.
    (3..=9).for_each(|offset| commit(&fixture, &GROUPS[..1], offset));
    fixture.lose_everything();
    fixture.restore_and_start();
    assert_eq!(GROUPS.map(|group| fixture.committed(group, "ledger")), [9, -1, 1, 1, 1, 1, 2, 2]);
}

/// Nothing changes after the outage, so only a repair can bring the backups to the second bucket.
#[test]
fn bucket_that_missed_backups_receives_them_when_it_is_usable_again() {
    let configs = vec![("remote.wal.storage.url", TWO_BUCKETS.to_owned())];
    let mut fixture = Fixture::new(15, ClusterSpec { configs, ..ClusterSpec::default() });
    fixture.run(|kafka| async move { kafka.create_topic("orders", 1, 2, &[]).await });
    fixture.commit("early", "orders", 0);
    fixture.cluster.world.run_for(5 * SECOND);
    let second = fixture.cluster.buckets[1].clone();
    second.change_faults(|faults| faults.availability = Availability::Down);
    fixture.commit("late", "orders", 0);
    fixture.cluster.world.run_for(MINUTE);
    let backups = fixture.keys("/offsets/");
    fixture.cluster.world.run_for(MINUTE);
    assert_eq!(fixture.keys("/offsets/"), backups, "the outage causes no periodic uploads");
    second.change_faults(|faults| faults.availability = Availability::Up);
    fixture.cluster.world.run_for(15 * SECOND);
    fixture.lose_everything();
    fixture.keys("/backups/").iter().for_each(|key| fixture.cluster.bucket.remove(key));
    fixture.restore_and_start();
    assert_eq!(["early", "late"].map(|group| fixture.committed(group, "orders")), [0, 0]);
}

#[test]
fn emptied_bucket_receives_backups_when_it_is_claimed_again() {
    let mut fixture = Fixture::new(16, ClusterSpec::default());
    fixture.run(|kafka| async move { kafka.create_topic("orders", 1, 2, &[]).await });
    fixture.commit("billing", "orders", 0);
    fixture.cluster.world.run_for(5 * SECOND);
    let bucket = fixture.cluster.bucket.clone();
    let markers: Vec<_> = fixture.keys("/owners/").into_iter().map(|key| (bucket.object(&key).unwrap(), key)).collect();
    bucket.keys().iter().for_each(|key| bucket.remove(key));
    // The restarted broker checks the bucket, and its report makes the other one check too.
    fixture.cluster.stop_broker(0);
    fixture.cluster.world.run_for(10 * SECOND);
    fixture.keys("/backups/").iter().for_each(|key| bucket.remove(key));
    fixture.cluster.start_broker(0);
    fixture.cluster.world.run_for(10 * SECOND);
    fixture.run(|_| async move { markers.into_iter().for_each(|(bytes, key)| bucket.overwrite(&key, bytes)) });
    fixture.cluster.world.run_for(10 * SECOND);
    fixture.lose_everything();
    fixture.restore_and_start();
    assert_eq!(fixture.committed("billing", "orders"), 0);
}

/// The backups have the time of the first commit, because later commits of the same offset are not backed up.
#[test]
fn retention_of_restored_offsets_starts_with_the_restore() {
    let configs = [("offsets.retention.minutes", "60"), ("offsets.retention.check.interval.ms", "1000")];
    let configs = configs.map(|(name, value)| (name, value.to_owned()));
    let mut fixture = Fixture::new(14, ClusterSpec { configs: configs.into(), ..ClusterSpec::default() });
    fixture.add_topic("ledger", 2, &[&[OBJECT_ACK]]);
    fixture.commit("default", "ledger", 0);
    fixture.run(|kafka| async move {
        let partitions = vec![OffsetCommitRequestPartition::default()];
        let topics = vec![OffsetCommitRequestTopic { name: "ledger".to_owned(), partitions, ..Default::default() }];
        let request = OffsetCommitRequest {
            group_id: "own-retention".to_owned(),
            retention_time_ms: 3_600_000,
            topics,
            ..Default::default()
        };
        let response = kafka.coordinator(&request.group_id).await.unwrap().call(&request, 4, SECOND).await.unwrap();
        assert_eq!(response.topics[0].partitions[0].error_code, 0);
    });
    fixture.cluster.world.run_for(3 * SECOND);
    fixture.lose_everything();
    fixture.cluster.advance_clocks(120 * MINUTE);
    fixture.restore_and_start();
    fixture.cluster.world.run_for(10 * SECOND);
    assert_eq!(["default", "own-retention"].map(|group| fixture.committed(group, "ledger")), [0, 0]);
}

#[test]
fn acls_users_and_quotas_are_restored() {
    let users = ("initial.scram.users", "SCRAM-SHA-256=[name=deleted,password=secret]");
    let configs = [AUTHORIZER, ("super.users", "User:ANONYMOUS"), users].map(|(name, value)| (name, value.to_owned()));
    let mut fixture = Fixture::new(22, ClusterSpec { configs: configs.into(), ..ClusterSpec::default() });
    fixture.add_topic("orders", 2, &[&[OBJECT_ACK]]);
    let before = fixture.run(|kafka| async move { SecurityMetadata::populate(&kafka.any_peer()).await });
    fixture.cluster.world.run_for(4 * SECOND);
    fixture.lose_everything();
    fixture.restore_and_start();
    fixture.cluster.world.run_for(2 * SECOND);
    assert_eq!(fixture.run(|kafka| async move { SecurityMetadata::describe(&kafka.any_peer()).await }), before);
}

#[test]
fn cluster_without_remote_wal_is_restored_from_tiered_storage() {
    let configs = vec![("remote.log.wal.storage.system.enable", "false".to_owned())];
    let mut fixture = Fixture::new(2, ClusterSpec { configs, ..ClusterSpec::default() });
    fixture.add_topic("orders", 2, &[TIERED_TOPIC_CONFIGS]);
    fixture.wait_for_records("orders", 500);
    fixture.commit("billing", "orders", 7);
    fixture.cluster.world.run_for(3 * SECOND);
    fixture.lose_everything();
    let report = fixture.restore_and_start();
    assert!(report_of(&report, "orders").log.end.get() >= 400, "{report:?}");
    fixture.assert_log_matches(report_of(&report, "orders"));
    assert_eq!(fixture.committed("billing", "orders"), 7);
}

#[test]
fn restore_survives_interruptions_and_crashes_of_the_starting_brokers() {
    for seed in sample_seeds(1..=6) {
        let mut fixture = Fixture::new(seed, ClusterSpec { controllers: 3, ..ClusterSpec::default() });
        let mut random = fixture.cluster.world.random();
        fixture.add_topic("ledger", 2, &[&[OBJECT_ACK], TIERED_TOPIC_CONFIGS]);
        fixture.add_topic("orders", 2, &[TIERED_TOPIC_CONFIGS]);
        fixture.commit("billing", "orders", 7);
        fixture.cluster.world.run_for(4 * SECOND);
        fixture.lose_everything();
        let mut limit = MS;
        while fixture.try_restore(random.index(3), limit, |_| {}).is_none() {
            limit += random.duration(&(MS..limit / 4 + 50 * MS));
        }
        fixture.restore_and_start();
        fixture.cluster.world.run_for(random.duration(&(MS..2 * SECOND)));
        fixture.lose_everything();
        let report = fixture.restore_and_start();
        for _ in 0..4 {
            fixture.cluster.world.run_for(random.duration(&(MS..600 * MS)));
            fixture
                .cluster
                .crash_broker(random.index(2), if random.ratio(1, 2) { Crash::Kill } else { Crash::PowerLoss });
            fixture.cluster.start_missing();
        }
        fixture.assert_complete(report_of(&report, "ledger"));
        fixture.assert_log_matches(report_of(&report, "orders"));
        assert_eq!(fixture.committed("billing", "orders"), 7, "seed {seed}");
    }
}

/// A partition without new records consults its seed after every unclean election, however long ago the restore was.
#[test]
fn idle_restored_partition_survives_power_loss_after_the_lost_incarnation_is_deleted() {
    let mut fixture = Fixture::new(3, ClusterSpec::default());
    fixture.add_topic("orders", 2, &[&[("flush.ms", "100")]]);
    fixture.cluster.world.run_for(4 * SECOND);
    fixture.lose_everything();
    let report = fixture.restore_and_start();
    let orders = report_of(&report, "orders");
    assert!(orders.log.start < orders.log.end, "{orders:?}");
    fixture.assert_log_matches(orders);
    for kept in [&["owners/", "backups/"][..], &["owners/"][..]] {
        fixture.cluster.world.run_for(3 * SECOND);
        let mut keys = fixture.keys(&report.incarnation.to_string());
        keys.retain(|key| !kept.iter().any(|dir| key.as_str().contains(dir)));
        let bucket = fixture.cluster.bucket.clone();
        fixture.run(|_| async move { keys.iter().for_each(|key| bucket.remove(key)) });
        (0..fixture.cluster.brokers.len()).for_each(|number| fixture.cluster.crash_broker(number, Crash::PowerLoss));
        fixture.cluster.world.run_for(SECOND);
        fixture.cluster.start_missing();
        fixture.assert_log_matches(orders);
    }
}

#[test]
fn combined_nodes_are_restored() {
    let mut fixture =
        Fixture::with(Cluster::new(10, &with_backups(ClusterSpec { brokers: 3, ..ClusterSpec::default() })));
    fixture.cluster.controllers.clear();
    for node in &mut fixture.cluster.brokers {
        node.set_properties(&[
            ("process.roles", "broker,controller"),
            ("controller.quorum.voters", "1@az1:9093,2@az2:9093,3@az3:9093"),
            ("listeners", "PLAINTEXT://:9092,CONTROLLER://:9093"),
        ]);
    }
    fixture.cluster.start_missing();
    fixture.add_topic("ledger", 3, &[&[OBJECT_ACK]]);
    fixture.wait_for_records("ledger", 100);
    fixture.lose_everything();
    for node in &mut fixture.cluster.brokers {
        node.set_properties(&[("controller.quorum.founding.enable", "false")]);
    }
    let report = fixture.restore_and_start();
    fixture.assert_complete(report_of(&report, "ledger"));
}

#[test]
fn restored_voter_does_not_mix_with_an_empty_cluster_that_has_the_same_id() {
    let configs = vec![("cluster.id", "TMJjxJEhhjC2ZEAvfqc95g".to_owned())];
    let mut fixture = Fixture::new(11, ClusterSpec { controllers: 3, configs, ..ClusterSpec::default() });
    fixture.add_topic("ledger", 2, &[&[OBJECT_ACK]]);
    fixture.wait_for_records("ledger", 10);
    fixture.lose_everything();
    let cluster = &mut fixture.cluster;
    (0..3).for_each(|number| cluster.start_controller(number));
    cluster.world.run_until(MINUTE, |_| cluster.active_controller().is_some()).expect("the voters found a cluster");
    cluster.world.run_for(SECOND);
    cluster.lose_controller_disk(0);
    let (_, report) = fixture.try_restore(0, MINUTE, |_| {}).unwrap().unwrap();
    let cluster = &mut fixture.cluster;
    let warnings = capture_warnings(|| {
        cluster.start_controller(0);
        cluster.world.run_for(5 * SECOND);
    });
    assert!(warnings.iter().any(|(_, text)| text.contains("controllers are unrelated")), "{warnings:#?}");
    assert!(cluster.active_controller().is_some_and(|active| active > 0) && !cluster.controllers[0].is_dead());

    // The restored log is intact, and voters with empty logs receive it.
    (1..3).for_each(|number| cluster.lose_controller_disk(number));
    cluster.start_missing();
    fixture.assert_complete(report_of(&report, "ledger"));
}

/// The topic exists for too short a time to be in a periodic backup (R28).
#[test]
pub fn topic_that_was_created_just_before_the_loss_is_restored() {
    let mut fixture = Fixture::new(12, ClusterSpec::default());
    fixture.add_topic("early", 2, &[&[OBJECT_ACK]]);
    fixture.commit("billing", "early", 0);
    fixture.cluster.world.run_for(2 * SECOND);
    // The topic is created right after a periodic backup, so the next one is a second away.
    let backups = fixture.keys("/metadata/");
    fixture.run(|kafka| async move { kafka.alter_topic("early", "retention.ms", "123456789").await });
    assert!(fixture.cluster.poll_until(MINUTE, || fixture.keys("/metadata/") != backups), "no backup was written");
    fixture.add_topic("late", 2, &[&[OBJECT_ACK]]);
    fixture.wait_for_records("late", 1);
    fixture.lose_everything();
    let warnings = capture_warnings(|| {
        let report = fixture.restore_and_start();
        fixture.assert_complete(report_of(&report, "late"));
    });
    assert!(!warnings.iter().any(|(_, text)| text.contains("unclean leader election")), "{warnings:#?}");
}

#[test]
fn open_transaction_is_aborted_after_a_restore() {
    let mut fixture = Fixture::new(3, ClusterSpec::default());
    let begin = |kafka: Rc<KafkaClient>| async move {
        let mut client = TxnClient::init(kafka, "app", TransactionVersion::V2, 10 * MINUTE).await.unwrap();
        let offset = client.send(&partition("ledger"), &[Bytes::from_static(b"value")]).await.unwrap();
        (client, offset)
    };
    fixture.run(|kafka| async move {
        kafka.create_topic("ledger", 1, 2, &[OBJECT_ACK]).await;
        begin(kafka).await;
    });
    fixture.lose_everything();
    fixture.restore_and_start();
    let offset = fixture.run(|kafka| async move {
        let (mut client, offset) = begin(kafka).await;
        client.end(TxnResult::Commit).await.unwrap();
        offset
    });
    fixture.cluster.world.run_for(SECOND);
    assert_eq!(offset, 2, "an abort marker follows the first record");
    assert_eq!(fixture.offset("ledger", LATEST, IsolationLevel::ReadCommitted), 4);
}

#[test]
fn partitions_are_assigned_to_the_brokers_that_the_operator_names() {
    let mut fixture = Fixture::new(4, ClusterSpec { brokers: 3, ..ClusterSpec::default() });
    fixture.add_topic("ledger", 3, &[&[OBJECT_ACK]]);
    fixture.add_topic("orders", 3, &[TIERED_TOPIC_CONFIGS]);
    fixture.commit("billing", "ledger", 7);
    fixture.cluster.world.run_for(4 * SECOND);
    fixture.lose_everything();
    let brokers = [2, 3].map(|id| NewBroker { id: BrokerId::new(id), rack: None });
    let report = fixture.restore_controllers(|options| options.brokers = brokers.to_vec());
    assert!(
        report.warnings.iter().any(|warning| warning.starts_with("topic ledger has only 2 replicas")),
        "{report:?}"
    );
    assert!(matches!(fixture.restore_error(|_| {}), RestoreError::OtherBrokers { .. }));
    fixture.cluster.brokers.remove(0);
    fixture.cluster.start_missing();
    fixture.assert_complete(report_of(&report, "ledger"));
    fixture.assert_log_matches(report_of(&report, "orders"));
    assert_eq!(fixture.committed("billing", "ledger"), 7);
}

#[test]
fn restore_refuses_directories_with_data_and_running_brokers() {
    let mut fixture = Fixture::new(5, ClusterSpec::default());
    fixture.cluster.world.run_for(2 * SECOND);
    assert!(matches!(fixture.restore_error(|_| {}), RestoreError::NotEmpty { .. }));
    fixture.cluster.lose_controller_disk(0);
    assert!(matches!(fixture.restore_error(|_| {}), RestoreError::BrokerRunning { .. }));
    assert_eq!(fixture.keys("/plans/"), []);
}

#[test]
fn operator_chooses_between_the_lost_cluster_and_an_empty_one_on_the_same_prefix() {
    let mut fixture = Fixture::new(6, ClusterSpec::default());
    fixture.add_topic("ledger", 2, &[&[OBJECT_ACK], TIERED_TOPIC_CONFIGS]);
    fixture.wait_for_records("ledger", 300);
    fixture.lose_everything();
    let (_, lost) = fixture.try_restore(0, MINUTE, |options| options.is_dry_run = true).unwrap().unwrap();
    let set_cluster_id = |cluster: &mut Cluster, id| {
        let nodes = cluster.brokers.iter_mut().chain(&mut cluster.controllers);
        nodes.for_each(|node| node.set_properties(&[("cluster.id", id)]));
    };
    set_cluster_id(&mut fixture.cluster, "empty");
    fixture.cluster.start_missing();
    fixture.cluster.world.run_for(10 * SECOND);
    fixture.lose_everything();
    set_cluster_id(&mut fixture.cluster, "");
    assert!(matches!(fixture.restore_error(|_| {}), RestoreError::Ambiguous(clusters) if clusters.len() == 2));
    assert!(matches!(
        fixture.restore_error(|options| options.incarnation = Some(Uuid::ZERO)),
        RestoreError::NoMatch(_)
    ));
    let report = fixture.restore_controllers(|options| options.cluster_id = Some(lost.cluster_id.clone()));
    fixture.cluster.start_missing();
    fixture.assert_complete(report_of(&report, "ledger"));
}

#[test]
fn corrupt_backups_are_skipped_without_losing_records() {
    let mut fixture = Fixture::new(7, ClusterSpec::default());
    fixture.add_topic("ledger", 2, &[&[OBJECT_ACK]]);
    let [first_offsets, _] = [1, 2].map(|offset| {
        fixture.commit("billing", "ledger", offset);
        fixture.cluster.world.run_for(3 * SECOND);
        fixture.keys("/offsets/")
    });
    let before_failover = fixture.keys("/metadata/").pop();
    let leader = checks::leader_of(&fixture.cluster, &partition("ledger"));
    fixture.cluster.crash_broker(leader, Crash::Kill);
    fixture.cluster.world.run_for(5 * SECOND);
    fixture.wait_for_records("ledger", 50);
    fixture.lose_everything();
    let mut corrupt = fixture.keys("/metadata/");
    corrupt.retain(|key| Some(key) > before_failover.as_ref());
    corrupt.extend(fixture.keys("/offsets/").into_iter().filter(|key| !first_offsets.contains(key)));
    corrupt.iter().for_each(|key| fixture.corrupt(key));
    let (outcome, _) = fixture.try_restore(0, MINUTE, |it| it.accepts_loss = false).unwrap().unwrap();
    assert_eq!(outcome, RestoreOutcome::LossNotAccepted, "committed offsets are lost");
    let report = fixture.restore_and_start();
    assert!(corrupt.len() >= 2 && report.warnings.len() == corrupt.len(), "{corrupt:?} {report:?}");
    fixture.assert_complete(report_of(&report, "ledger"));
    assert_eq!(fixture.committed("billing", "ledger"), 1);
}

#[test]
fn missing_or_corrupt_wal_object_needs_the_operator_to_accept_the_loss() {
    for is_corrupt in [false, true] {
        let mut fixture = Fixture::new(8, ClusterSpec::default());
        fixture.add_topic("ledger", 2, &[&[OBJECT_ACK]]);
        fixture.cluster.world.run_for(5 * SECOND);
        fixture.lose_everything();
        let object = &fixture.keys("/gapless/")[20];
        if is_corrupt {
            fixture.corrupt(object)
        } else {
            fixture.cluster.bucket.remove(object)
        }
        let (outcome, report) = fixture.try_restore(0, MINUTE, |it| it.accepts_loss = false).unwrap().unwrap();
        let ledger = report_of(&report, "ledger");
        assert!(outcome == RestoreOutcome::LossNotAccepted && ledger.lost[0].start == ledger.log.end, "{report:?}");
        fixture.restore_controllers(|_| {});
        fixture.cluster.start_missing();
        fixture.assert_log_matches(ledger);
    }
}

#[test]
fn expected_loss_of_a_topic_with_replica_acks_is_reported_and_needs_no_acceptance() {
    let mut fixture = Fixture::new(8, ClusterSpec::default());
    fixture.add_topic("ledger", 2, &[&[OBJECT_ACK]]);
    fixture.add_topic("local", 2, &[&[("remote.wal.storage.enable", "false")]]);
    fixture.cluster.world.run_for(3 * SECOND);
    fixture.lose_everything();
    let before = fixture.bucket_contents();
    for (is_dry_run, expected) in [(true, RestoreOutcome::DryRun), (false, RestoreOutcome::Restored)] {
        assert_eq!(fixture.bucket_contents(), before);
        let adjust = |options: &mut RestoreOptions| (options.accepts_loss, options.is_dry_run) = (false, is_dry_run);
        let (outcome, report) = fixture.try_restore(0, MINUTE, adjust).unwrap().unwrap();
        let loss = TopicLoss { topic: "local", recovered: 0, lost: 0, may_have_lost_later_records: true };
        assert_eq!((outcome, report.losses().collect()), (expected, vec![loss]));
    }
}

#[test]
fn accepted_loss_does_not_cover_a_mistyped_tiered_storage() {
    let mut fixture = Fixture::new(8, ClusterSpec::default());
    fixture.add_topic("orders", 2, &[TIERED_TOPIC_CONFIGS]);
    fixture.cluster.world.run_for(3 * SECOND);
    fixture.lose_everything();
    fixture.cluster.tier = sakia_store::SimulatedBucket::new(1);
    assert!(matches!(fixture.restore_error(|it| it.accepts_loss = true), RestoreError::ForeignTieredStorage { .. }));
    assert_eq!(fixture.keys("/plans/"), []);
}

#[test]
#[ignore = "slow"]
fn backups_follow_changes_and_are_bounded() {
    let mut fixture = Fixture::new(9, ClusterSpec::default());
    fixture.add_topic("ledger", 2, &[&[OBJECT_ACK], TIERED_TOPIC_CONFIGS]);
    for round in 0..30 {
        fixture.commit("billing", "ledger", round);
        fixture
            .run(|kafka| async move { kafka.alter_topic("ledger", "retention.ms", &format!("9999{round:04}")).await });
        fixture.cluster.world.run_for(SECOND);
    }
    fixture.cluster.world.run_for(8 * SECOND);
    let backups = fixture.keys("/backups/");
    assert!(fixture.keys("/metadata/").len() == 10 && fixture.keys("/offsets/").len() == 3, "{backups:?}");
    fixture.cluster.world.run_for(12 * SECOND);
    assert_eq!(fixture.keys("/backups/"), backups, "records and their garbage collection change nothing");

    let age = |fixture: &Fixture| -> f64 {
        fixture
            .cluster
            .brokers
            .iter()
            .map(|node| node.parsed_metric::<f64>("sakia_backup_age_seconds", ""))
            .fold(0.0, f64::max)
    };
    assert_eq!(age(&fixture), 0.0);
    fixture.cluster.bucket.change_faults(|faults| faults.availability = Availability::Down);
    fixture.run(|kafka| async move { kafka.alter_topic("ledger", "retention.ms", "123456789").await });
    fixture.cluster.world.run_for(10 * SECOND);
    assert!(age(&fixture) > 8.0);
    fixture.cluster.heal();
    fixture.cluster.world.run_for(15 * SECOND);
    assert_eq!(age(&fixture), 0.0);
}

/// The stream has no checkpoint, so only its first missing object marks its end. If the objects of the deleted topic
/// were collected, the stream would appear to end before the records of the other topic (R16).
#[test]
fn records_after_unneeded_objects_of_a_closed_stream_are_restored() {
    // The longer stream takes more than one listing.
    for (seed, unneeded_objects) in sample_cases([(1, 20), (2, 1100)]) {
        let mut fixture = stream_with_unneeded_prefix(seed, unneeded_objects);
        fixture.lose_everything();
        let report = fixture.restore_and_start();
        fixture.assert_complete(report_of(&report, "kept"));
    }
}

#[test]
fn closed_stream_without_a_checkpoint_is_collected_once_no_object_is_needed() {
    for (seed, unneeded_objects) in sample_cases([(1, 20), (2, 1100)]) {
        let fixture = stream_with_unneeded_prefix(seed, unneeded_objects);
        fixture.run(|kafka| async move { kafka.delete_topic("kept").await });
        let is_collected = || count_objects(&fixture.cluster, "/gapless/1/") == 0;
        assert!(fixture.cluster.poll_until(5 * MINUTE, is_collected), "{unneeded_objects} objects");
    }
}

/// Another broker collects the stream of a fenced broker whose topics are gone. If the broker continued that stream,
/// the gap before its new objects would look like the end (R15).
#[test]
fn broker_whose_stream_was_collected_while_it_was_fenced_starts_a_new_stream() {
    let configs = vec![("remote.wal.retention.ms", "20000".to_owned())];
    let mut fixture = Fixture::new(1, ClusterSpec { configs, ..ClusterSpec::default() });
    write_on_first_broker(&fixture, "deleted", &[1], 5);
    let old_keys = fixture.keys("/gapless/1/");
    let (old_stream, _) = old_keys[0].as_str().rsplit_once('/').expect("a stream is a directory");
    let cluster = &fixture.cluster;
    cluster.world.network().partition(&cluster.brokers[0].machine, &cluster.controllers[0].machine);
    cluster.world.run_for(5 * SECOND);
    let kafka = KafkaClient::new("admin", &cluster.hosts()[1..]);
    let deleting = async move { kafka.delete_topic("deleted").await };
    cluster.run_client(MINUTE, deleting).expect("the other broker is available");
    assert!(cluster.poll_until(2 * MINUTE, || count_objects(cluster, old_stream) == 0));

    fixture.cluster.heal();
    fixture.cluster.world.run_for(5 * SECOND);
    write_on_first_broker(&fixture, "kept", &[1, 2], 5);
    assert_eq!(count_objects(&fixture.cluster, old_stream), 0);
    fixture.lose_everything();
    let report = fixture.restore_and_start();
    fixture.assert_complete(report_of(&report, "kept"));
}

/// A successor that was itself replaced can still write its seals, long after the objects at those positions were
/// collected (R16).
#[test]
fn seal_in_place_of_a_collected_object_does_not_end_the_stream() {
    let mut fixture = Fixture::new(1, ClusterSpec::default());
    fixture.add_topic("tiered", 2, &[&[OBJECT_ACK], TIERED_TOPIC_CONFIGS]);
    fixture.wait_for_records("tiered", 20);
    let oldest = fixture.keys("/gapless/").remove(0);
    let is_collected = || fixture.cluster.bucket.object(&oldest).is_none();
    assert!(fixture.cluster.poll_until(MINUTE, is_collected), "{oldest} should be collected");
    fixture.lose_everything();
    let bucket = fixture.cluster.bucket.clone();
    fixture.run(|_| async move { bucket.overwrite(&oldest, seal()) });
    let report = fixture.restore_and_start();
    fixture.assert_complete(report_of(&report, "tiered"));
}

/// Returns a cluster in which broker 1 has left a stream with neither a seal nor a checkpoint. Its first objects belong
/// to a deleted topic, and its last ones to the topic `kept`. Garbage collection has had time to visit it.
fn stream_with_unneeded_prefix(seed: u64, unneeded_objects: u64) -> Fixture {
    let configs = vec![("remote.wal.retention.ms", "20000".to_owned())];
    let mut fixture = Fixture::new(seed, ClusterSpec { configs, ..ClusterSpec::default() });
    write_on_first_broker(&fixture, "deleted", &[1, 2], unneeded_objects);
    write_on_first_broker(&fixture, "kept", &[1, 2], 5);
    fixture.cluster.stop_broker(0);
    fixture.keys("/checkpoint-").iter().for_each(|key| fixture.cluster.bucket.remove(key));
    fixture.cluster.start_broker(0);
    fixture.run(|kafka| async move { kafka.delete_topic("deleted").await });
    fixture.cluster.world.run_for(MINUTE);
    fixture
}

/// Creates a topic in object mode and writes `records_max` records to it, each of which gets its own object.
fn write_on_first_broker(fixture: &Fixture, topic: &'static str, replicas: &'static [i32], records_max: u64) {
    let workload = Workload { records: 1..2, records_max, ..Workload::steady(&partition(topic), topic, Acks::All) };
    let history = fixture.history.clone();
    let random = fixture.cluster.world.random();
    let kafka = KafkaClient::new(topic, &fixture.cluster.hosts());
    let producing = async move {
        kafka.create_assigned_topic(topic, vec![replicas.to_vec()], &[OBJECT_ACK]).await;
        producer::run(kafka, history, workload, random).await;
    };
    let produced = fixture.cluster.run_client(5 * MINUTE, producing);
    produced.expect("the records are acknowledged");
}
