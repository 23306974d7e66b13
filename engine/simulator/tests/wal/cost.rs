//! The bill of running brokers, and the cost model against the requests that a bucket really receives.

use std::cell::Cell;
use std::rc::Rc;
use std::time::Duration;

use bytes::Bytes;
use sakia_admin::bill::{Attribution, Bill, BrokerUsage, Verdict};
use sakia_io::{TaskPriority, now, sleep_until, spawn};
use sakia_protocol::batch::{BatchBuilder, Compression};
use sakia_protocol::messages::produce::{PartitionProduceData, ProduceRequest, TopicProduceData};
use sakia_remote::cost::model::{ObjectCut, Workload, replication_costs};
use sakia_remote::cost::{MONTH_SECONDS, Verb};
use sakia_remote::profile::StoreProfile;

use crate::checkers::checks;
use crate::checkers::history::TopicPartition;
use crate::harness::SECOND;
use crate::harness::client::KafkaClient;
use crate::harness::cluster::{Cluster, ClusterSpec, Node};
use crate::workloads::producer;

const TOPIC: &str = "load";
const UPLOAD_BYTES: &str = "remote.wal.log.manager.combiner.task.upload.bytes";

/// The mean latencies of the simulator's default bucket.
const STORE: StoreProfile = StoreProfile::ideal(Duration::from_millis(6), Duration::from_millis(5));

/// The largest relative error of the model, for each request count, each byte count and the total cost.
const TOLERANCE: f64 = 0.05;

/// A cluster in which broker 1 leads all partitions of one topic.
struct Fixture {
    cluster: Cluster,
    partitions: i32,
    is_producing: Rc<Cell<bool>>,
}

fn spec(brokers: usize, configs: &[(&'static str, &str)]) -> ClusterSpec {
    let configs = configs.iter().map(|(name, value)| (*name, (*value).to_owned())).collect();
    ClusterSpec { brokers, configs, ..ClusterSpec::default() }
}

impl Fixture {
    fn new(cluster: Cluster, replicas: &[&[i32]], topic_configs: &'static [(&str, &str)]) -> Self {
        let partitions = i32::try_from(replicas.len()).expect("there are few partitions");
        let replicas = replicas.iter().map(|ids| ids.to_vec());
        let replicas: Vec<Vec<i32>> = replicas.collect();
        cluster
            .with_client("admin", async move |kafka| kafka.create_assigned_topic(TOPIC, replicas, topic_configs).await);
        let all: Vec<TopicPartition> = (0..partitions).map(|partition| (TOPIC.to_owned(), partition)).collect();
        checks::wait_full_isr(&cluster, &all);
        cluster.world.run_for(SECOND);
        Self { cluster, partitions, is_producing: Rc::new(Cell::new(true)) }
    }

    /// Starts two brokers with these racks, and a topic with a replica on each.
    fn with_racks(racks: [Option<&str>; 2]) -> Self {
        let mut cluster = Cluster::new(1, &ClusterSpec::default());
        for (node, rack) in cluster.brokers.iter_mut().zip(racks) {
            node.edit_config(|config| config.rack = rack.map(str::to_owned));
        }
        cluster.start_missing();
        cluster.world.run_for(3 * SECOND);
        Self::new(cluster, &[&[1, 2]], &[])
    }

    /// Sends `per_second` batches to the partitions in turn, without waiting for responses. Returns their size.
    fn start_producer(&self, value_bytes: usize, per_second: u32) -> f64 {
        let value = Bytes::from(vec![7; value_bytes]);
        let encoding = async move { producer::encode(BatchBuilder::new(Compression::None), &[value]) };
        let records = self.cluster.run_client(SECOND, encoding).expect("no I/O");
        let kafka = KafkaClient::new("writer", &self.cluster.hosts());
        let partitions = self.partitions;
        let batch_bytes = records.len() as f64;
        let is_producing = self.is_producing.clone();
        self.cluster.world.spawn_client(&self.cluster.client_machine, async move {
            kafka.refresh(&[TOPIC]).await.expect("metadata should be available");
            let topic_id = kafka.topic(TOPIC).expect("metadata should be available").id;
            let mut next_at = now();
            for index in (0..partitions).cycle().take_while(|_| is_producing.get()) {
                let partition_data = vec![PartitionProduceData { index, records: Some(records.clone()) }];
                let topic_data = vec![TopicProduceData { name: TOPIC.to_owned(), topic_id, partition_data }];
                let request = ProduceRequest { transactional_id: None, acks: 1, timeout_ms: 2500, topic_data };
                let peer = kafka.peer(1).expect("metadata should be available");
                spawn(TaskPriority::Foreground, async move { drop(peer.call(&request, 13, 3 * SECOND).await) })
                    .detach();
                next_at = next_at + SECOND / per_second;
                sleep_until(next_at).await;
            }
        });
        batch_bytes
    }

    /// Produces enough for a verdict, and waits until everything is replicated and priced.
    fn produce(&self, value_bytes: usize) -> Bill {
        self.start_producer(value_bytes, 100);
        self.cluster.world.run_for(2 * SECOND);
        self.is_producing.set(false);
        self.cluster.world.run_for(2 * SECOND);
        Bill::new(&self.usages())
    }

    fn usages(&self) -> Vec<BrokerUsage> {
        let usage = |node: &Node| {
            let mut page = String::new();
            node.registry.render(&mut page);
            BrokerUsage::parse(&page)
        };
        self.cluster.brokers.iter().map(usage).collect()
    }

    fn produced_bytes(&self) -> f64 {
        self.cluster.metric("kafka_server_brokertopicmetrics_bytesin_total", TOPIC) as f64
    }

    /// Runs a steady load, and compares the model with the bucket's ledger and with the brokers' bill.
    fn assert_model_matches(&self, value_bytes: usize, per_second: u32, shape: Workload, cut: ObjectCut) {
        let cluster = &self.cluster;
        let request_bytes = self.start_producer(value_bytes, per_second);
        let bytes_per_second = request_bytes * f64::from(per_second);
        let partitions = self.partitions.unsigned_abs();
        let workload = Workload { bytes_per_second, request_bytes, partitions, ..shape };
        let wal = cluster.brokers[0].config().wal.clone();
        let traffic = workload.traffic(&wal.upload_settings(), &wal.prices);
        assert_eq!(traffic.cut, cut);

        cluster.world.run_for(SECOND / 2);
        let ledger = cluster.bucket.ledger();
        let usages = self.usages();
        // The period has at least 100 objects, and is a multiple of the interval at which brokers publish their costs.
        let period = SECOND / 5 * (500.0 / traffic.objects).ceil() as u32;
        cluster.world.run_for(period);
        let ledger = cluster.bucket.ledger().since(&ledger);
        let since = |(later, earlier): (BrokerUsage, &BrokerUsage)| later.since(earlier).expect("no broker restarted");
        let bill = Bill::new(&self.usages().into_iter().zip(&usages).map(since).collect::<Vec<_>>());

        let seconds = period.as_secs_f64();
        let costs = replication_costs(&traffic, &wal.prices).total();
        let months = seconds / MONTH_SECONDS;
        let comparisons = [
            ("PUTs", traffic.puts * seconds, ledger.attempts(Verb::Put) as f64),
            ("GETs", traffic.gets * seconds, ledger.attempts(Verb::Get) as f64),
            ("bytes written", traffic.written_bytes * seconds, ledger.sent_bytes as f64),
            ("bytes read", traffic.read_bytes * seconds, ledger.received_bytes as f64),
            ("cost of the remote WAL", costs.remote_wal * months, bill.wal.per_month * months),
            ("cost of direct replication", costs.direct * months, bill.avoided.per_month * months),
        ];
        let errors = comparisons.map(|(name, modeled, measured)| (name, modeled / measured - 1.0));
        println!("{cut:?}: {errors:.3?}");
        assert!(errors.iter().all(|(_, error)| error.abs() <= TOLERANCE), "{comparisons:?}");
    }
}

fn two_brokers(configs: &[(&'static str, &str)]) -> Fixture {
    Fixture::new(Cluster::started(1, &spec(2, configs)), &[&[1, 2], &[1, 2]], &[])
}

fn one_follower() -> Workload {
    Workload { store: STORE, ..Workload::new(1.0, 1) }
}

#[test]
fn model_matches_when_each_request_becomes_an_object() {
    two_brokers(&[]).assert_model_matches(1000, 25, one_follower(), ObjectCut::Request);
}

#[test]
fn model_matches_when_the_interval_cuts_objects() {
    two_brokers(&[]).assert_model_matches(10_000, 500, one_follower(), ObjectCut::Interval);
}

#[test]
fn objects_grow_with_the_load_so_that_the_put_rate_stays_the_same() {
    let fixture = two_brokers(&[]);
    let cluster = &fixture.cluster;
    fixture.start_producer(100_000, 1500);
    cluster.world.run_for(SECOND / 5);
    let before = cluster.bucket.ledger();
    cluster.world.run_for(SECOND / 2);
    let ledger = cluster.bucket.ledger().since(&before);
    let bytes_per_second = 2 * ledger.sent_bytes;
    let puts_per_second = 2 * ledger.attempts(Verb::Put);
    assert!(bytes_per_second > 135_000_000, "only {bytes_per_second} of 150 MB per second were uploaded");
    assert!((90..=110).contains(&puts_per_second), "{puts_per_second} PUTs per second");
}

#[test]
#[ignore = "slow"]
fn model_matches_when_the_size_limit_cuts_objects() {
    two_brokers(&[(UPLOAD_BYTES, "524288")]).assert_model_matches(100_000, 1500, one_follower(), ObjectCut::Size);
}

#[test]
fn model_matches_when_objects_wait_for_concurrent_uploads() {
    let wal_store = StoreProfile::ideal(Duration::from_millis(100), Duration::from_millis(4));
    let cluster = Cluster::started(1, &ClusterSpec { wal_store, ..spec(2, &[]) });
    let fixture = Fixture::new(cluster, &[&[1, 2], &[1, 2]], &[]);
    let store = StoreProfile { put: STORE.slowed(20).put, ..STORE };
    fixture.assert_model_matches(2000, 500, Workload { store, ..one_follower() }, ObjectCut::Concurrency);
}

#[test]
fn model_matches_under_a_put_limit() {
    let fixture = two_brokers(&[("remote.wal.put.rate.max", "40")]);
    fixture.assert_model_matches(2000, 400, one_follower(), ObjectCut::PutLimit);
}

#[test]
fn model_matches_when_followers_are_spread_over_more_brokers() {
    let cluster = Cluster::started(1, &ClusterSpec { shards: 2, ..spec(4, &[]) });
    let fixture = Fixture::new(cluster, &[&[1, 2, 3], &[1, 2, 4], &[1, 3, 4]], &[]);
    let shape = Workload { follower_brokers: 3, store: STORE, ..Workload::new(1.0, 2) };
    fixture.assert_model_matches(5000, 600, shape, ObjectCut::Interval);
}

#[test]
#[ignore = "slow"]
fn every_byte_is_avoided_once_for_each_replica_in_another_zone() {
    let object_ack: &[(&str, &str)] = &[("remote.wal.ack", "object")];
    for (read_replicas, topic_configs) in [(0, &[][..]), (0, object_ack), (1, &[][..])] {
        let cluster = Cluster::started(1, &ClusterSpec { read_replicas, ..spec(3, &[]) });
        let fixture = Fixture::new(cluster, &[&[1, 2, 3]], topic_configs);
        let bill = fixture.produce(60_000);
        assert_eq!(bill.avoided_bytes().so_far, fixture.produced_bytes() * (2.0 + read_replicas as f64));
        assert_eq!(bill.verdict, Verdict::Saves, "{}", bill.summary());
        let [topic] = &Attribution::new(&bill).topics()[..] else { panic!("one topic was uploaded") };
        assert_eq!((topic.topic.as_str(), topic.charges.wal, topic.avoided), (TOPIC, bill.wal, bill.avoided));
    }
}

#[test]
fn wal_compression_shrinks_the_objects_but_not_the_avoided_traffic() {
    let cluster = Cluster::started(1, &spec(2, &[]));
    let fixture = Fixture::new(cluster, &[&[1, 2]], &[("remote.wal.compression.type", "lz4")]);
    let bill = fixture.produce(5000);
    assert_eq!(bill.avoided_bytes().so_far, fixture.produced_bytes());
    assert!(Attribution::new(&bill).topics()[0].uploaded_bytes.so_far < fixture.produced_bytes() / 10.0);
    assert!(bill.verdict == Verdict::Loses && bill.advice()[0].contains("break-even"), "{:?}", bill.advice());
}

#[test]
fn advice_to_enable_adaptive_replication_ends_when_it_is_followed() {
    let cluster = Cluster::started(1, &spec(2, &[]));
    let fixture = Fixture::new(cluster, &[&[1, 2]], &[("remote.wal.adaptive.enable", "false")]);
    let is_advised = |bill: Bill| bill.advice().concat().contains("remote.wal.adaptive.enable=true");
    assert!(is_advised(fixture.produce(1000)));
    let cluster = &fixture.cluster;
    cluster.alter_topic(TOPIC, "remote.wal.adaptive.enable", "true");
    cluster.world.run_for(3 * SECOND);
    assert!(!is_advised(Bill::new(&fixture.usages())));
}

#[test]
fn records_that_a_follower_cannot_download_save_nothing() {
    let fixture = two_brokers(&[]);
    fixture.cluster.bucket.change_faults(|faults| faults.corrupt_gets_per_mille = 1000);
    let bill = fixture.produce(60_000);
    assert!(fixture.cluster.metric("sakia_references_out_total", "") > 0);
    assert_eq!((bill.verdict, bill.avoided_bytes().so_far), (Verdict::Loses, 0.0));
    assert!(bill.advice()[0].contains("sakia_wal_fallbacks_total"), "{:?}", bill.advice());
}

#[test]
fn verdict_says_why_nothing_is_saved() {
    let same_zone = Fixture::with_racks([Some("az1"), Some("az1")]).produce(1000);
    assert!(same_zone.verdict == Verdict::NoCrossZoneReplicas && same_zone.saving().unwrap().so_far < 0.0);
    for racks in [[None, Some("az2")], [Some("az1"), None]] {
        let bill = Fixture::with_racks(racks).produce(1000);
        assert_eq!((bill.verdict, bill.saving(), bill.kafka_total()), (Verdict::ZonesUnknown, None, None));
    }
    let single = |configs| Fixture::new(Cluster::started(1, &spec(2, &[])), &[&[1]], configs).produce(1000).verdict;
    assert_eq!(single(&[]), Verdict::TooLittleTraffic);
    assert_eq!(single(&[("remote.wal.ack", "object")]), Verdict::NoCrossZoneReplicas);
}

#[test]
fn direct_replication_costs_what_the_remote_wal_claims_to_avoid() {
    let direct = two_brokers(&[("log.remote.wal.storage.enable", "false")]).produce(60_000);
    assert_eq!(direct.verdict, Verdict::Even);
    let records = direct.causes().into_iter().find(|cause| cause.name == "records").expect("records cross zones");
    let avoided = two_brokers(&[]).produce(60_000).avoided;
    assert!((avoided.so_far / records.dollars.so_far - 1.0).abs() < 0.02, "{avoided:?} against {records:?}");
}
