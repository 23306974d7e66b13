//! Planned changes of brokers: rolling restarts, unregistration, the reuse of an ID, and preferred leader racks.

use std::cell::Cell;
use std::rc::Rc;
use std::time::Duration;

use sakia_config::internal_topics::WAL_METADATA_TOPIC;
use sakia_io::sim::Crash;
use sakia_io::sleep;
use sakia_protocol::api::error::ErrorCode;
use sakia_protocol::messages::metadata::{MetadataRequest, MetadataResponse};
use sakia_protocol::messages::unregister_broker::UnregisterBrokerRequest;

use crate::checkers::checks;
use crate::checkers::history::{Acks, History, TopicPartition};
use crate::harness::client::KafkaClient;
use crate::harness::cluster::{Cluster, ClusterSpec};
use crate::harness::{MINUTE, SECOND};
use crate::tests::wal::wal_metadata::{CREATED, latest_entries};
use crate::workloads::producer::Workload;

const OFFLINE_PARTITIONS: &str = "kafka_controller_kafkacontroller_offlinepartitionscount";
const OBJECT_ACK: (&str, &str) = ("remote.wal.ack", "object");

fn three_brokers(seed: u64, configs: &[(&'static str, &str)]) -> Cluster {
    let configs = configs.iter().map(|(name, value)| (*name, (*value).to_owned())).collect();
    Cluster::started(seed, &ClusterSpec { brokers: 3, configs, ..ClusterSpec::default() })
}

fn run<T: 'static>(cluster: &Cluster, client: impl Future<Output = T> + 'static) -> T {
    cluster.run_client(MINUTE, client).expect("the client timed out")
}

/// Creates a topic with one partition, and starts a producer that writes to it with `acks=all`.
fn start_topic(
    cluster: &Cluster,
    history: &Rc<History>,
    name: &'static str,
    replicas: i16,
    configs: &[(&'static str, &'static str)],
) -> TopicPartition {
    let admin = KafkaClient::new("admin", &cluster.hosts());
    let configs = configs.to_vec();
    run(cluster, async move { admin.create_topic(name, 1, replicas, &configs).await });
    let tp = (name.to_owned(), 0);
    checks::wait_full_isr(cluster, std::slice::from_ref(&tp));
    let workload = Workload::steady(&tp, name, Acks::All);
    cluster.spawn_producer(history, workload);
    tp
}

/// Returns a client that bootstraps from the broker with index `number`.
fn client_of(cluster: &Cluster, number: usize) -> Rc<KafkaClient> {
    KafkaClient::new("admin", &cluster.hosts()[number..=number])
}

async fn all_metadata(kafka: &KafkaClient) -> Option<MetadataResponse> {
    kafka.any_peer().call(&MetadataRequest { topics: None, ..Default::default() }, 12, SECOND).await.ok()
}

fn metadata_from(cluster: &Cluster, number: usize) -> MetadataResponse {
    let kafka = client_of(cluster, number);
    run(cluster, async move { all_metadata(&kafka).await }).expect("the broker should respond")
}

fn has_leaderless_partition(metadata: &MetadataResponse) -> bool {
    metadata.topics.iter().flat_map(|topic| &topic.partitions).any(|partition| partition.leader_id < 0)
}

/// Sends UnregisterBroker for `broker_id` to the broker with index `via`.
fn unregister(cluster: &Cluster, via: usize, broker_id: i32) -> ErrorCode {
    let kafka = client_of(cluster, via);
    let response =
        run(cluster, async move { kafka.any_peer().call(&UnregisterBrokerRequest { broker_id }, 0, MINUTE).await });
    ErrorCode::from_wire(response.expect("the broker should respond").error_code)
}

#[test]
#[ignore = "slow"]
fn rolling_restart_shows_no_offline_partition_and_keeps_the_wal_metadata() {
    let mut cluster = three_brokers(1, &[]);
    let history = History::new();
    let partitions = [
        start_topic(&cluster, &history, "plain", 3, &[]),
        start_topic(&cluster, &history, "durable", 3, &[OBJECT_ACK]),
    ];
    cluster.world.run_for(2 * SECOND);
    let created =
        |cluster: &Cluster| run(cluster, latest_entries(KafkaClient::new("reader", &cluster.hosts()), CREATED));
    let before = created(&cluster);
    assert!(!before.is_empty());

    let kafka = KafkaClient::new("monitor", &cluster.hosts());
    let registry = cluster.controllers[0].registry.clone();
    let responses = Rc::new(Cell::new(0));
    let run_state = history.clone();
    let counted = responses.clone();
    cluster.spawn_awaited(&history, async move {
        while !run_state.should_stop.get() {
            let mut page = String::new();
            registry.render(&mut page);
            assert!(page.contains(&format!("\n{OFFLINE_PARTITIONS} 0\n")), "the controller reports offline partitions");
            if let Some(metadata) = all_metadata(&kafka).await {
                assert!(!has_leaderless_partition(&metadata), "{metadata:?}");
                counted.set(counted.get() + 1);
            }
            sleep(Duration::from_millis(20)).await;
        }
    });
    // A slow bucket makes the recovery of new leaders last long enough to be seen.
    cluster.bucket.change_faults(|faults| faults.extra_latency = Duration::from_millis(100));
    for number in 0..3 {
        cluster.stop_broker(number);
        for _ in 0..30 {
            assert_eq!(cluster.metric("kafka_server_replicamanager_offlinereplicacount", ""), 0);
            cluster.world.run_for(SECOND / 20);
        }
        cluster.start_broker(number);
        checks::wait_full_isr(&cluster, &partitions);
    }
    cluster.world.run_for(2 * SECOND);
    assert!(responses.get() > 20, "{} responses", responses.get());
    let after = created(&cluster);
    assert!(before.keys().all(|key| after.contains_key(key)), "the owners should have kept their records");
    assert!(after.keys().any(|(epoch, _)| before.keys().all(|(old, _)| old < epoch)), "the owners should write again");
    assert_eq!(cluster.metric("kafka_server_replicamanager_underreplicatedpartitions", ""), 0);
    assert_eq!(cluster.controllers[0].metric("kafka_controller_controllerstats_uncleanleaderelections_total", ""), 0);
    checks::finish(&mut cluster, &history, &[]);
}

#[test]
#[ignore = "slow"]
fn unregistered_broker_stays_out_and_its_objects_are_collected() {
    let mut cluster =
        three_brokers(2, &[("remote.wal.retention.ms", "1000"), ("log.retention.check.interval.ms", "500")]);
    let history = History::new();
    let in_first_rack = ("preferred.leader.racks", "az1");
    start_topic(&cluster, &history, "plain", 2, &[in_first_rack]);
    let configs = [OBJECT_ACK, in_first_rack, ("retention.ms", "10000"), ("segment.ms", "1000")];
    let tp = start_topic(&cluster, &history, "durable", 2, &configs);
    cluster.world.run_for(3 * SECOND);
    assert_eq!(unregister(&cluster, 1, 1), ErrorCode::None);
    for unknown in [1, 77, -1] {
        assert_eq!(unregister(&cluster, 1, unknown), ErrorCode::BrokerIdNotRegistered);
    }
    cluster.world.run_for(3 * SECOND);
    for number in 0..2 {
        let metadata = metadata_from(&cluster, number);
        assert!(metadata.brokers.iter().map(|broker| broker.node_id).eq([2, 3]), "{metadata:?}");
        assert!(!has_leaderless_partition(&metadata), "{metadata:?}");
    }
    assert!(!cluster.brokers[0].is_dead());
    assert_eq!(cluster.controllers[0].metric(OFFLINE_PARTITIONS, ""), 0);

    cluster.stop_broker(0);
    cluster.lose_disk(0);
    let objects =
        |cluster: &Cluster, stream: &str| crate::tests::object_ack::durability::count_objects(cluster, stream);
    assert!(objects(&cluster, "/gapless/1/") > 20, "the records of these objects are still retained");
    cluster.world.run_for(20 * SECOND);
    assert_eq!(objects(&cluster, "/gapless/1/"), 0);

    cluster.start_broker(0);
    checks::wait_full_isr(&cluster, std::slice::from_ref(&tp));
    let metadata = metadata_from(&cluster, 0);
    let topic = metadata.topics.iter().find(|topic| topic.name.as_deref() == Some(WAL_METADATA_TOPIC));
    let mut hosts: Vec<i32> = topic.expect("the topic exists").partitions.iter().map(|it| it.leader_id).collect();
    hosts.sort_unstable();
    assert_eq!(hosts, [1, 2, 3]);
    cluster.stop_clients(&history);
}

/// The unregistered broker was the last ISR member, but the other replica has more records than the new broker.
#[test]
fn empty_broker_that_reuses_an_id_does_not_erase_the_records_of_other_replicas() {
    let mut cluster = three_brokers(3, &[]);
    let history = History::new();
    let tp = start_topic(&cluster, &history, "orders", 2, &[("preferred.leader.racks", "az1")]);
    cluster.world.run_for(SECOND);
    cluster.stop_clients(&history);
    let end = checks::high_watermarks(&cluster, std::slice::from_ref(&tp))[&tp];
    assert!(end > 0);
    let follower = checks::assigned(&cluster, &tp).iter().map(|node| node.id).find(|id| *id != 1);
    let follower = cluster.brokers.iter().position(|node| Some(node.id) == follower).expect("two replicas");
    cluster.crash_broker(follower, Crash::Kill);
    cluster.world.run_for(3 * SECOND);
    cluster.lose_disk(0);
    assert_eq!(unregister(&cluster, 3 - follower, 1), ErrorCode::None);
    cluster.start_broker(0);
    cluster.world.run_for(3 * SECOND);
    assert!(has_leaderless_partition(&metadata_from(&cluster, 0)), "the empty replica must not lead");
    cluster.start_broker(follower);
    cluster.world.run_for(3 * SECOND);
    crate::tests::log::volumes::accept_loss(&cluster, &tp);
    checks::wait_full_isr(&cluster, std::slice::from_ref(&tp));
    assert_eq!(checks::high_watermarks(&cluster, std::slice::from_ref(&tp))[&tp], end);
}

#[test]
#[ignore = "slow"]
fn leadership_follows_the_preferred_racks_through_a_restart() {
    for (racks, first, second) in [("az1,az2", 0, 1), ("az1,az3", 0, 2)] {
        let mut cluster = three_brokers(4, &[("leader.imbalance.check.interval.seconds", "1")]);
        let history = History::new();
        let tp = start_topic(&cluster, &history, "orders", 3, &[("preferred.leader.racks", racks)]);
        assert_eq!(checks::leader_of(&cluster, &tp), first);
        cluster.world.run_for(SECOND);
        cluster.stop_broker(first);
        cluster.world.run_for(2 * SECOND);
        let kafka = client_of(&cluster, second);
        let (_, view) = run(&cluster, async move { kafka.partition("orders", 0).await }).expect("the topic exists");
        assert_eq!((view.leader, view.leader_epoch), (Some(cluster.brokers[second].id), 1), "one transfer is enough");
        cluster.start_broker(first);
        cluster.world.run_for(5 * SECOND);
        assert_eq!(checks::leader_of(&cluster, &tp), first);
        checks::finish(&mut cluster, &history, &[]);
    }
}
