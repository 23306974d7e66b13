//! Clients write to and read from a follower in their own zone, which relays requests to the leader (R34 to R36).

use std::cell::{Cell, RefCell};
use std::collections::{BTreeMap, BTreeSet};
use std::rc::Rc;
use std::time::Duration;

use bytes::Bytes;
use sakia_io::sim::{Crash, run_seeds, sample_seeds};
use sakia_io::{TaskPriority, now, sleep, spawn};
use sakia_metadata::acl::{AclOperation, CLUSTER_NAME, Permission, ResourceType};
use sakia_network::peer::PeerClient;
use sakia_protocol::api::ApiKey;
use sakia_protocol::api::error::ErrorCode;
use sakia_protocol::batch::crc::crc32c;
use sakia_protocol::batch::{BatchBuilder, BatchProducer, Compression};
use sakia_protocol::header::{RequestHeader, encode_request};
use sakia_protocol::ids::{ProducerEpoch, ProducerId};
use sakia_protocol::list_offsets::{EARLIEST, LATEST};
use sakia_protocol::messages::describe_producers::{DescribeProducersRequest, TopicRequest};
use sakia_protocol::messages::fetch::{FetchPartition, FetchRequest, FetchTopic, PartitionData};
use sakia_protocol::messages::produce::{
    PartitionProduceData, PartitionProduceResponse, ProduceRequest, TopicProduceData,
};
use sakia_protocol::messages::relay::{DirectRequest, RelayObject, RelayRequest, RelayResponse, RelayedSlice};
use sakia_store::simulated::{Availability, Faults};

use crate::checkers::checks;
use crate::faults::config_changes::ConfigChange;
use crate::harness::client::{FetchParams, KafkaClient, ProduceParams, REQUEST_TIMEOUT};
use crate::harness::cluster::{Cluster, ClusterSpec, LOG_DIR};
use crate::harness::scenario::Fault;
use crate::harness::scenario_builder::{Load, MinIsr, ScenarioBuilder};
use crate::harness::{MS, SECOND};
use crate::tests::security::authorization::{AUTHORIZER_CONFIGS, add_acls, add_users_listener, connect};
use crate::workloads::producer::encode;
use crate::workloads::relays::RELAY;

const TOPIC: &str = "orders";
const RELAYED_BYTES: &str = "sakia_cost_relayed_bytes_total";
const DIRECT_BYTES: &str = "sakia_relay_direct_bytes_total";

/// Starts at least three brokers, each in its own zone, and a topic with relays whose partitions have these replicas.
fn start(replicas: Vec<Vec<i32>>, configs: &[(&'static str, &str)]) -> Cluster {
    start_with(1, 2, replicas, configs)
}

fn start_with(seed: u64, shards: usize, replicas: Vec<Vec<i32>>, configs: &[(&'static str, &str)]) -> Cluster {
    let configs = configs.iter().map(|(name, value)| (*name, (*value).to_owned())).collect();
    let last_id = replicas.iter().flatten().copied().fold(3, i32::max);
    let brokers = usize::try_from(last_id).expect("IDs are positive");
    let cluster = Cluster::started(seed, &ClusterSpec { brokers, shards, configs, ..ClusterSpec::default() });
    create_topic(&cluster, replicas);
    cluster
}

/// Like [`start`], with five brokers, of which 2 and 3 share `az2`.
fn start_with_shared_zone(seed: u64, replicas: Vec<Vec<i32>>) -> Cluster {
    let mut cluster = Cluster::new(seed, &ClusterSpec { brokers: 5, shards: 2, ..ClusterSpec::default() });
    cluster.brokers[2].edit_config(|config| config.rack = Some("az2".to_owned()));
    cluster.start_missing();
    cluster.world.run_for(3 * SECOND);
    create_topic(&cluster, replicas);
    cluster
}

fn create_topic(cluster: &Cluster, replicas: Vec<Vec<i32>>) {
    let partitions: Vec<_> = (0..).take(replicas.len()).map(|index| (TOPIC.to_owned(), index)).collect();
    cluster.with_client("app", async |kafka| kafka.create_assigned_topic(TOPIC, replicas, &[(RELAY, "true")]).await);
    checks::wait_full_isr(cluster, &partitions);
    cluster.world.run_for(SECOND);
}

/// Returns a batch without a producer ID, whose only value starts with `number`.
fn numbered(number: usize, bytes: usize) -> Bytes {
    let mut value = number.to_string().into_bytes();
    value.resize(bytes, b' ');
    encode(BatchBuilder::new(Compression::None), &[value.into()])
}

async fn produce(kafka: Rc<KafkaClient>, to: i32, partition: i32, records: Bytes) -> PartitionProduceResponse {
    let id = kafka.topic(TOPIC).expect("the metadata is cached").id;
    let batch = ProduceParams { topic: TOPIC, id, partition, acks: -1, records: &records };
    kafka.produce(to, batch).await.expect("the broker responds")
}

/// Sends a batch to a partition's supposed leader every `pause`, without waiting for responses. Panics unless each one
/// is acknowledged with the offset after that of the previous one.
async fn pipeline(kafka: Rc<KafkaClient>, partition: usize, batches: usize, bytes: usize, pause: Duration) {
    let (_, view) = kafka.partition(TOPIC, partition).await.expect("the topic exists");
    let to = view.leader.expect("the partition has a leader");
    let partition = i32::try_from(partition).expect("the index is small");
    let mut responses = Vec::new();
    for number in 0..batches {
        responses.push(spawn(TaskPriority::Foreground, produce(kafka.clone(), to, partition, numbered(number, bytes))));
        sleep(pause).await;
    }
    let mut previous = -1;
    for response in responses {
        let response = response.await;
        assert_eq!(response.error_code, 0, "{response:?}");
        assert!(response.base_offset > previous, "a batch has overtaken an earlier one of its connection");
        previous = response.base_offset;
    }
}

async fn leaders(kafka: &KafkaClient) -> Vec<Option<i32>> {
    kafka.refresh(&[TOPIC]).await.expect("the broker responds");
    kafka.topic(TOPIC).expect("the topic exists").partitions.iter().map(|partition| partition.leader).collect()
}

#[test]
fn metadata_names_a_follower_in_the_zone_except_to_admins_and_clients_without_one() {
    let mut cluster = start(vec![vec![1, 2], vec![2, 3], vec![3, 1]], &[]);
    let seen_by = |cluster: &Cluster, client_id| cluster.with_client(client_id, async |kafka| leaders(&kafka).await);
    let true_leaders = [Some(1), Some(2), Some(3)];
    assert_eq!(seen_by(&cluster, "app,az=az1"), [Some(1), Some(2), Some(1)]);
    assert_eq!(seen_by(&cluster, "app,az=az2"), [Some(2), Some(2), Some(3)]);
    for client_id in ["app", "app,az=az9", "adminclient-1,az=az1", "streams,az=az1,-admin"] {
        assert_eq!(seen_by(&cluster, client_id), true_leaders, "{client_id}");
    }
    cluster.with_client("app", async |kafka| kafka.alter_topic(TOPIC, RELAY, "false").await);
    cluster.world.run_for(SECOND);
    assert_eq!(seen_by(&cluster, "app,az=az1"), true_leaders);

    cluster.with_client("app", async |kafka| kafka.alter_topic(TOPIC, RELAY, "true").await);
    cluster.crash_broker(1, Crash::Kill);
    cluster.world.run_for(3 * SECOND);
    assert_eq!(seen_by(&cluster, "app,az=az2"), [Some(1), Some(3), Some(3)]);
}

/// Writes to a partition as librdkafka does without idempotence, with `retries=0` and one request in flight per
/// connection: after a metadata refresh, it uses the new route without waiting for the old one.
#[derive(Default)]
struct UnsequencedProducer {
    should_stop: Cell<bool>,
    /// The brokers that have a request in flight.
    busy: RefCell<BTreeSet<i32>>,
    /// The broker and the offset of each acknowledged batch, in the order in which they were sent.
    acknowledged: RefCell<BTreeMap<usize, (i32, i64)>>,
}

impl UnsequencedProducer {
    async fn run(self: Rc<Self>, kafka: Rc<KafkaClient>, partition: usize, acks: i16) {
        for number in (0..).take_while(|_| !self.should_stop.get()) {
            sleep(20 * MS).await;
            let Some(to) = leaders(&kafka).await[partition] else { continue };
            if self.busy.borrow_mut().insert(to) {
                let partition = i32::try_from(partition).expect("the index is small");
                spawn(TaskPriority::Foreground, self.clone().send(kafka.clone(), to, partition, acks, number)).detach();
            }
        }
        while !self.busy.borrow().is_empty() {
            sleep(20 * MS).await;
        }
    }

    async fn send(self: Rc<Self>, kafka: Rc<KafkaClient>, to: i32, partition: i32, acks: i16, number: usize) {
        let id = kafka.topic(TOPIC).expect("the metadata is cached").id;
        let batch = ProduceParams { topic: TOPIC, id, partition, acks, records: &numbered(number, 9) };
        if let Ok(response) = kafka.produce(to, batch).await
            && response.error_code == 0
        {
            self.acknowledged.borrow_mut().insert(number, (to, response.base_offset));
        }
        self.busy.borrow_mut().remove(&to);
    }

    /// Asserts that the log has the acknowledged batches in order, and returns the brokers that they went to in turn.
    fn check_order(&self) -> Vec<i32> {
        let acknowledged = self.acknowledged.borrow();
        let is_in_order = acknowledged.values().is_sorted_by_key(|(_, offset)| *offset);
        assert!(is_in_order, "an acknowledged batch has overtaken one on another route: {acknowledged:?}");
        let mut routes: Vec<i32> = acknowledged.values().map(|(broker, _)| *broker).collect();
        routes.dedup();
        routes
    }
}

/// Runs `change` while producers in `az2` write to partitions that have two, one and no followers there. Each of them
/// must use the brokers that `expected_routes` lists for its partition.
fn check_order_during(client_id: &str, expected_routes: [&[i32]; 3], change: impl Fn(&mut Cluster) + Sync) {
    run_seeds(sample_seeds(1..=3), |seed| {
        let mut cluster = start_with_shared_zone(seed, vec![vec![1, 2, 3], vec![1, 2, 4], vec![1, 4, 5]]);
        cluster.bucket.change_faults(|faults| faults.extra_latency = 80 * MS);
        let mut producers = Vec::new();
        for (partition, acks) in [0, 1, 2].into_iter().flat_map(|partition| [(partition, 1), (partition, -1)]) {
            let producer = Rc::new(UnsequencedProducer::default());
            let kafka = KafkaClient::new(client_id, &["az1".to_owned(), "az4".to_owned()]);
            cluster.world.spawn_client(&cluster.client_machine, producer.clone().run(kafka, partition, acks));
            producers.push((partition, acks, producer));
        }
        cluster.world.run_for(SECOND);
        change(&mut cluster);
        cluster.world.run_for(4 * SECOND);
        producers.iter().for_each(|(.., producer)| producer.should_stop.set(true));
        cluster.world.run_for(SECOND);
        for (partition, acks, producer) in producers {
            // A follower joins the ISR at the high watermark, and may leave it again before it has caught up.
            let routes = producer.check_order();
            let expected = expected_routes[partition];
            let is_expected = routes.starts_with(expected) && routes.last() == expected.last();
            assert!(is_expected, "partition {partition} with acks={acks} took the routes {routes:?}");
        }
    });
}

/// A producer without idempotence would otherwise write the batch again.
#[test]
fn relay_that_shuts_down_acknowledges_every_batch_that_was_appended() {
    let mut cluster = start(vec![vec![1, 2, 3]], &[]);
    cluster.bucket.change_faults(|faults| faults.extra_latency = 80 * MS);
    let producers: [Rc<UnsequencedProducer>; 8] = Default::default();
    for producer in &producers {
        let kafka = KafkaClient::new("app,az=az2", &["az1".to_owned()]);
        cluster.world.spawn_client(&cluster.client_machine, producer.clone().run(kafka, 0, -1));
        cluster.world.run_for(50 * MS);
    }
    cluster.world.run_for(SECOND);
    cluster.stop_broker(1);
    cluster.world.run_for(2 * SECOND);
    producers.iter().for_each(|producer| producer.should_stop.set(true));
    cluster.world.run_for(SECOND);

    assert!(producers.iter().all(|producer| producer.check_order() == [2, 1]));
    let acknowledged = producers.iter().map(|producer| producer.acknowledged.borrow().len()).sum();
    let tp = (TOPIC.to_owned(), 0);
    let end = checks::list_offsets(&cluster, std::slice::from_ref(&tp), LATEST)[&tp];
    assert_eq!(usize::try_from(end), Ok(acknowledged));
}

#[test]
#[ignore = "slow"]
fn acknowledged_batches_keep_their_order_while_a_relay_restarts() {
    let stops: [fn(&mut Cluster); 2] =
        [|cluster| cluster.stop_broker(1), |cluster| cluster.crash_broker(1, Crash::Kill)];
    for stop in stops {
        check_order_during("app,az=az2", [&[2, 3], &[2, 1, 2], &[1]], |cluster| {
            stop(cluster);
            cluster.world.run_for(2 * SECOND);
            cluster.start_broker(1);
        });
    }
}

#[test]
fn acknowledged_batches_keep_their_order_while_relays_are_turned_off_and_on() {
    check_order_during("app,az=az2", [&[2, 1, 2], &[2, 1, 2], &[1]], |cluster| {
        for value in ["false", "true"] {
            cluster.with_client("app", async move |kafka| kafka.alter_topic(TOPIC, RELAY, value).await);
            cluster.world.run_for(SECOND);
        }
    });
}

/// The producers also get their metadata from the leader, which names the old route for as long as it accepts it.
#[test]
fn acknowledged_batches_keep_their_order_while_the_leader_has_stale_metadata() {
    check_order_during("app,az=az2", [&[2, 1, 2], &[2, 1, 2], &[1]], |cluster| {
        cluster.world.network().delay(&cluster.brokers[0].machine, &cluster.controllers[0].machine, 150 * MS..151 * MS);
        for value in ["false", "true"] {
            cluster.with_client("app", async move |kafka| kafka.alter_topic(TOPIC, RELAY, value).await);
            cluster.world.run_for(SECOND);
        }
    });
}

/// Batches wait for the high watermark or are in the bucket when the new leader epochs begin.
#[test]
fn route_change_in_one_zone_fails_no_batch_of_another() {
    let mut cluster = start(vec![vec![1, 2, 3]], &[]);
    cluster.bucket.change_faults(|faults| faults.extra_latency = 50 * MS);
    let leader_epoch = |cluster: &Cluster| {
        cluster
            .with_client("app", async |kafka| kafka.partition(TOPIC, 0).await.expect("the topic exists").1.leader_epoch)
    };
    let first_epoch = leader_epoch(&cluster);
    let producers = ["app,az=az1", "app,az=az2"].map(|client_id| {
        let kafka = KafkaClient::new(client_id, &cluster.hosts());
        cluster.world.spawn_client(&cluster.client_machine, pipeline(kafka, 0, 150, 9, 40 * MS))
    });
    cluster.world.run_for(SECOND / 2);
    cluster.crash_broker(2, Crash::Kill);
    cluster.world.run_for(2 * SECOND);
    cluster.start_broker(2);
    assert!(cluster.poll_until(20 * SECOND, || producers.iter().all(|producer| producer.is_done())));
    assert!(leader_epoch(&cluster) >= first_epoch + 2, "the relay of az3 has not left and returned");
}

/// The route changes before the leader's proposal of its successor reaches the controller. The seed decides whether the
/// rejection or the new leader epoch reaches the leader first.
#[test]
fn preferred_election_survives_a_route_change() {
    sample_seeds(1..=8).for_each(elect_preferred_leader_during_a_route_change);
}

fn elect_preferred_leader_during_a_route_change(seed: u64) {
    let mut cluster = start_with(seed, 2, vec![vec![1, 2, 3]], &[]);
    cluster.stop_broker(0);
    cluster.start_broker(0);
    checks::wait_full_isr(&cluster, &[(TOPIC.to_owned(), 0)]);
    cluster.world.run_for(SECOND);
    cluster.world.network().delay(&cluster.brokers[1].machine, &cluster.controllers[0].machine, 100 * MS..101 * MS);
    cluster.with_client("app", async |_| {
        let [elector, admin] = ["elector", "admin"].map(|name| KafkaClient::new(name, &["az3".to_owned()]));
        assert_eq!(leaders(&admin).await, [Some(2)]);
        let election = spawn(TaskPriority::Foreground, async move { elector.elect_preferred().await });
        sleep(50 * MS).await;
        admin.alter_topic(TOPIC, RELAY, "false").await;
        let results = election.await.expect("the broker responds");
        assert!(results.iter().all(|result| result.error_code == 0), "{results:?}");
        sleep(SECOND).await;
        assert_eq!(leaders(&admin).await, [Some(1)]);
    });
}

/// The high watermark cannot reach the start of the new leader epoch, but it has never gone back either.
#[test]
fn end_offset_is_available_after_the_loss_of_a_relay_leaves_too_few_replicas() {
    let mut cluster = start(vec![vec![1, 2]], &[("min.insync.replicas", "2")]);
    cluster.with_client("app", async |kafka| pipeline(kafka, 0, 1, 9, MS).await);
    cluster.crash_broker(1, Crash::Kill);
    let kafka = KafkaClient::new("app", &["az1".to_owned()]);
    cluster.with_client("app", async move |_| {
        leaders(&kafka).await;
        assert_eq!(produce(kafka.clone(), 1, 0, numbered(1, 9)).await.error_code, ErrorCode::RequestTimedOut.code());
        leaders(&kafka).await;
        assert_eq!(kafka.offset(TOPIC, 0, LATEST).await.ok(), Some(1));
    });
}

#[test]
fn acknowledged_batches_keep_their_order_while_the_zone_of_their_address_changes() {
    check_order_during("app", [&[1, 2, 1], &[1, 2, 1], &[1]], |cluster| {
        for ranges in ["10.0.0.0/24=az2", "192.168.0.0/24=az2"] {
            let change = ConfigChange::cluster_default("client.zone.address.ranges", ranges);
            let code = cluster.with_client("app", async move |kafka| change.send(&kafka).await.ok());
            assert_eq!(code, Some(ErrorCode::None));
            cluster.world.run_for(SECOND);
        }
    });
}

#[test]
fn zone_with_a_relay_reaches_the_leader_in_no_other_way() {
    let cluster = start_with_shared_zone(1, vec![vec![1, 2, 3]]);
    let rejected = ErrorCode::NotLeaderOrFollower.code();
    cluster.with_client("app,az=az2", async move |kafka| {
        assert_eq!(leaders(&kafka).await, [Some(2)]);
        for (broker, code) in [(1, rejected), (2, 0), (3, rejected), (4, rejected)] {
            assert_eq!(produce(kafka.clone(), broker, 0, numbered(0, 9)).await.error_code, code, "broker {broker}");
        }
        let (producer, _) = kafka.producer_id().await.expect("the broker responds");
        assert_eq!(produce(kafka, 1, 0, idempotent(producer, 0)).await.error_code, rejected);
    });
    for client_id in ["app", "app,az=az1", "adminclient-1,az=az2"] {
        cluster.with_client(client_id, async |kafka| pipeline(kafka, 0, 1, 9, MS).await);
    }
}

/// A client takes the wrong route if a proxy makes the broker that it asks for metadata see another zone.
#[test]
fn batches_that_their_sequence_numbers_order_may_take_any_route() {
    let cluster = start(vec![vec![1, 2]], &[]);
    cluster.world.run_for(5 * SECOND);
    let rejected = ErrorCode::NotLeaderOrFollower.code();
    cluster.with_client("app,az=az2", async move |kafka| {
        assert_eq!(leaders(&kafka).await, [Some(2)]);
        let (producer, _) = kafka.producer_id().await.expect("the broker responds");
        for (sequence, code) in [(1, rejected), (0, 0), (1, 0), (3, ErrorCode::OutOfOrderSequenceNumber.code())] {
            let response = produce(kafka.clone(), 1, 0, idempotent(producer, sequence)).await;
            assert_eq!(response.error_code, code, "sequence {sequence}");
        }
        assert_eq!(produce(kafka, 1, 0, numbered(0, 9)).await.error_code, rejected);
    });
}

#[test]
fn batch_that_was_held_up_while_its_relay_lost_and_regained_the_role_is_rejected() {
    let cluster = start(vec![vec![1, 2]], &[("remote.wal.fallback.after.ms", "4000")]);
    cluster.bucket.change_faults(|faults| faults.extra_latency = SECOND / 2);
    let code = cluster.with_client("app,az=az2", async |kafka| {
        leaders(&kafka).await;
        let held = spawn(TaskPriority::Foreground, produce(kafka.clone(), 2, 0, numbered(0, 9)));
        let admin = KafkaClient::new("admin", &["az1".to_owned()]);
        for value in ["false", "true"] {
            sleep(100 * MS).await;
            admin.alter_topic(TOPIC, RELAY, value).await;
        }
        held.await.error_code
    });
    assert_eq!(code, ErrorCode::NotLeaderOrFollower.code());
}

/// The partition is idle, so the relay has every record. Its zone cannot write any that it would lack.
#[test]
fn relay_that_cannot_reach_the_leader_is_replaced() {
    let cluster = start_with_shared_zone(1, vec![vec![1, 2, 3], vec![1, 2, 4]]);
    let routes = || cluster.with_client("app,az=az2", async |kafka| leaders(&kafka).await);
    cluster.world.run_for(5 * SECOND);
    assert_eq!(cluster.metric("kafka_server_replicamanager_isrshrinks_total", ""), 0);
    assert_eq!(routes(), [Some(2), Some(2)]);

    cluster.world.network().partition(&cluster.brokers[0].machine, &cluster.brokers[1].machine);
    cluster.world.run_for(2 * SECOND);
    assert_eq!(routes(), [Some(3), Some(1)]);
    cluster.with_client("app,az=az2", async |kafka| {
        for partition in [0, 1] {
            pipeline(kafka.clone(), partition, 3, 9, MS).await;
        }
        let (id, view) = kafka.partition(TOPIC, 0).await.expect("the topic exists");
        for rack in ["", "az2"] {
            let read =
                FetchParams { id, partition: 0, offset: 0, leader_epoch: view.leader_epoch, bytes_max: 99, rack };
            let entry = kafka.fetch(2, read).await.expect("the broker responds");
            assert_eq!(entry.error_code, ErrorCode::NotLeaderOrFollower.code(), "the consumer stays on its old relay");
        }
    });

    cluster.world.network().heal_all();
    checks::wait_full_isr(&cluster, &[(TOPIC.to_owned(), 0), (TOPIC.to_owned(), 1)]);
    cluster.world.run_for(SECOND);
    assert_eq!(routes(), [Some(3), Some(2)]);
}

/// Returns the error with which broker 2 responds to a consumer in its zone at the start of a partition.
async fn fetch_error(kafka: &KafkaClient, partition: i32) -> ErrorCode {
    let (id, view) = kafka.cached_partition(&(TOPIC.to_owned(), partition)).expect("the metadata is cached");
    let read = FetchParams { id, partition, offset: 0, leader_epoch: view.leader_epoch, bytes_max: 99, rack: "" };
    ErrorCode::from_wire(kafka.fetch(2, read).await.expect("the broker responds").error_code)
}

/// The client asks only broker 2 for metadata, like a Java client that has no other connection.
#[test]
fn broker_that_has_lost_the_cluster_sends_its_clients_elsewhere() {
    for reaches_brokers in [false, true] {
        let cluster = start(vec![vec![1, 2, 3], vec![2, 3, 1], vec![2, 3, 1]], &[]);
        let shrink = async |kafka: Rc<KafkaClient>| kafka.reassign(&(TOPIC.to_owned(), 2), Some(vec![2])).await;
        assert_eq!(cluster.with_client("admin", shrink), ErrorCode::None);
        cluster.world.run_for(SECOND);
        let victim = &cluster.brokers[1].machine;
        let others = [&cluster.controllers[0].machine, &cluster.brokers[0].machine, &cluster.brokers[2].machine];
        let cut = &others[..if reaches_brokers { 1 } else { 3 }];
        cut.iter().for_each(|other| cluster.world.network().partition(victim, other));
        cluster.with_client("app", async move |_| {
            let kafka = KafkaClient::new("app,az=az2", &["az2".to_owned()]);
            assert_eq!(leaders(&kafka).await, [Some(2); 3]);
            sleep(SECOND * 3 / 4).await;
            let waiting = spawn(TaskPriority::Foreground, produce(kafka.clone(), 2, 1, numbered(0, 9)));
            sleep(2 * SECOND).await;
            assert_eq!(leaders(&kafka).await, [Some(1), Some(3), Some(2)]);
            assert!(reaches_brokers || waiting.await.error_code == ErrorCode::NotLeaderOrFollower.code());
            for partition in [0, 1] {
                assert_eq!(fetch_error(&kafka, partition).await, ErrorCode::NotLeaderOrFollower);
            }
            let rejected = produce(kafka.clone(), 2, 1, numbered(0, 9)).await;
            assert_eq!((rejected.error_code, rejected.current_leader.leader_id), (6, -1));
            for partition in 0..3 {
                pipeline(kafka.clone(), partition, 3, 9, MS).await;
            }
        });

        cluster.world.network().heal_all();
        checks::wait_full_isr(&cluster, &[(TOPIC.to_owned(), 0), (TOPIC.to_owned(), 1)]);
        cluster.world.run_for(2 * SECOND);
        assert_eq!(cluster.with_client("app,az=az2", async |kafka| leaders(&kafka).await), [Some(2); 3]);
    }
}

#[test]
fn outage_of_the_controllers_changes_no_route_even_if_a_broker_fails_too() {
    let mut cluster = start(vec![vec![1, 2], vec![2, 1], vec![2, 3]], &[]);
    cluster.crash_controller(0, Crash::Kill);
    cluster.crash_broker(2, Crash::Kill);
    cluster.world.run_for(5 * SECOND);
    cluster.with_client("app", async |_| {
        let kafka = KafkaClient::new("app,az=az2", &["az2".to_owned()]);
        assert_eq!(leaders(&kafka).await, [Some(2); 3]);
        for partition in [0, 1] {
            pipeline(kafka.clone(), partition, 3, 9, MS).await;
        }
        assert_eq!(fetch_error(&kafka, 2).await, ErrorCode::None);
    });
}

#[test]
fn leader_keeps_serving_after_all_other_processes_have_ended() {
    let mut cluster = start(vec![vec![2, 1, 3]], &[]);
    cluster.crash_controller(0, Crash::Kill);
    cluster.crash_broker(0, Crash::Kill);
    cluster.crash_broker(2, Crash::Kill);
    cluster.world.run_for(5 * SECOND);
    // Without a controller, this broker accepts connections but serves nothing.
    cluster.start_broker(0);
    cluster.world.run_for(5 * SECOND);
    cluster.with_client("app", async |_| {
        let kafka = KafkaClient::new("app,az=az2", &["az2".to_owned()]);
        assert_eq!(leaders(&kafka).await, [Some(2)]);
        assert_eq!(fetch_error(&kafka, 0).await, ErrorCode::None);
    });
}

#[test]
fn relay_that_still_fetches_but_cannot_open_a_session_is_replaced() {
    let cluster = start_with_shared_zone(1, vec![vec![1, 2, 3]]);
    cluster.world.network().refuse_connections(&cluster.brokers[1].machine, &cluster.brokers[0].machine);
    cluster.world.run_for(3 * SECOND);
    cluster.with_client("app,az=az2", async |kafka| {
        assert_eq!(leaders(&kafka).await, [Some(2)]);
        let response = produce(kafka.clone(), 2, 0, numbered(0, 9)).await;
        assert_eq!(response.error_code, ErrorCode::NotLeaderOrFollower.code());
        sleep(3 * SECOND).await;
        assert_eq!(leaders(&kafka).await, [Some(3)]);
        pipeline(kafka, 0, 3, 9, MS).await;
    });
}

#[test]
#[ignore = "slow"]
fn records_do_not_cross_zones_and_share_the_objects_of_the_relay() {
    let measure = |client_ids: [&'static str; 3]| {
        let cluster = start(vec![vec![1, 2, 3], vec![2, 3, 1], vec![3, 1, 2]], &[]);
        let hosts = cluster.hosts();
        cluster.with_client("app", async move |_| {
            let producers = client_ids.into_iter().flat_map(|client_id| {
                let kafka = KafkaClient::new(client_id, &hosts);
                [0, 1, 2]
                    .map(|index| spawn(TaskPriority::Foreground, pipeline(kafka.clone(), index, 200, 10_000, 5 * MS)))
            });
            for producer in Vec::from_iter(producers) {
                producer.await;
            }
        });
        cluster.world.run_for(SECOND);
        cluster
    };
    let produced = 9 * 200 * 10_000;
    let relayed = measure(["a,az=az1", "b,az=az2", "c,az=az3"]);
    assert!(relayed.metric(RELAYED_BYTES, "") > produced / 3 * 2);
    assert!(relayed.metric("sakia_cross_zone_bytes_total", "produce") < produced / 50);
    assert_eq!(relayed.metric(DIRECT_BYTES, ""), 0);
    let objects = |cluster: &Cluster| cluster.metric("sakia_wal_objects_total", "");
    let without_relays = objects(&measure(["a", "b", "c"]));
    assert!(objects(&relayed) < without_relays * 11 / 10, "{} of {without_relays} objects", objects(&relayed));
}

#[test]
pub fn batches_without_a_producer_id_keep_their_order_while_the_bucket_fails() {
    let outages: [fn(&mut Faults); 5] = [
        |faults| faults.availability = Availability::Down,
        |faults| faults.partitioned_clients = ["az1".to_owned()].into(),
        |faults| faults.partitioned_clients = ["az2".to_owned()].into(),
        |faults| faults.corrupt_gets_per_mille = 500,
        |faults| faults.stalls_per_mille = 700,
    ];
    for (number, outage) in outages.into_iter().enumerate() {
        let cluster = start(vec![vec![1, 2]], &[]);
        let bucket = cluster.bucket.clone();
        cluster.with_client("app,az=az2", async move |kafka| {
            let producer = spawn(TaskPriority::Foreground, pipeline(kafka.clone(), 0, 150, 100, 10 * MS));
            sleep(300 * MS).await;
            bucket.change_faults(outage);
            sleep(SECOND).await;
            bucket.change_faults(|faults| *faults = Faults::default());
            producer.await;
            assert_eq!(kafka.offset(TOPIC, 0, LATEST).await.ok(), Some(150), "outage {number}");
        });
        assert!(cluster.metric(DIRECT_BYTES, "fallback") > 0, "outage {number}");
        let before = cluster.metric(RELAYED_BYTES, "");
        cluster.with_client("app,az=az2", async |kafka| pipeline(kafka, 0, 100, 100, 100 * MS).await);
        assert!(
            cluster.metric(RELAYED_BYTES, "") > before,
            "the relay has not returned to the bucket after outage {number}"
        );
    }
}

#[test]
#[ignore = "slow"]
fn relay_sends_directly_if_that_is_cheaper_or_the_bucket_would_throttle_the_producer() {
    let cluster = start(vec![vec![1, 2]], &[("remote.wal.adaptive.enable", "true")]);
    cluster.with_client("small,az=az2", async |kafka| pipeline(kafka, 0, 100, 100, 10 * MS).await);
    assert_eq!(cluster.metric(RELAYED_BYTES, ""), 0);
    assert!(cluster.metric(DIRECT_BYTES, "adaptive") > 10_000);

    let hosts = cluster.hosts();
    let latency = cluster.with_client("large,az=az2", async move |kafka| {
        let bulk = spawn(TaskPriority::Foreground, pipeline(kafka, 0, 600, 100_000, 4 * MS));
        sleep(SECOND).await;
        let limited = KafkaClient::new("limited,az=az2", &hosts);
        leaders(&limited).await;
        let deadline = now() + SECOND;
        let mut latency = Duration::ZERO;
        while now() < deadline {
            let sent_at = now();
            assert_eq!(produce(limited.clone(), 2, 0, numbered(0, 100)).await.error_code, 0);
            latency = now() - sent_at;
        }
        bulk.await;
        latency
    });
    assert!(cluster.metric(RELAYED_BYTES, "") > 30_000_000);
    assert!(cluster.metric(DIRECT_BYTES, "limited_producer") > 0 && latency < 5 * MS, "{latency:?}");
}

#[test]
fn stalled_partition_delays_no_other_client_of_the_session() {
    let configs = [("replica.lag.time.max.ms", "30000"), ("broker.session.timeout.ms", "30000")];
    let cluster = start_with(1, 1, vec![vec![1, 2, 3], vec![1, 2, 4]], &configs);
    cluster.brokers[2].machine.pause();
    let hosts = ["az2".to_owned()];
    cluster.with_client("app", async move |_| {
        let mut clients = Vec::new();
        for _ in 0..4 {
            clients.push(KafkaClient::new("app,az=az2", &hosts));
            leaders(&clients[clients.len() - 1]).await;
        }
        let stall =
            |kafka: &Rc<KafkaClient>| spawn(TaskPriority::Foreground, produce(kafka.clone(), 2, 0, numbered(0, 9)));
        let stalled: Vec<_> = clients[..3].iter().map(stall).collect();
        sleep(100 * MS).await;
        let sent_at = now();
        assert_eq!(produce(clients[3].clone(), 2, 1, numbered(0, 9)).await.error_code, 0);
        assert!(now() - sent_at < 100 * MS);
        for response in stalled {
            assert_eq!(response.await.error_code, ErrorCode::RequestTimedOut.code());
        }
    });
}

async fn fetch_v10(kafka: &KafkaClient, from: i32, fetch_offset: i64) -> PartitionData {
    let partitions = vec![FetchPartition { fetch_offset, partition_max_bytes: 1 << 20, ..FetchPartition::default() }];
    let topics = vec![FetchTopic { topic: TOPIC.to_owned(), partitions, ..FetchTopic::default() }];
    let request = FetchRequest { topics, max_wait_ms: 500, min_bytes: 1, max_bytes: 1000, ..FetchRequest::default() };
    let peer = kafka.peer(from).expect("the broker is known");
    peer.call(&request, 10, REQUEST_TIMEOUT).await.expect("the broker responds").responses[0].partitions[0].clone()
}

#[test]
fn relay_serves_consumers_from_its_replica_without_asking_the_leader() {
    let cluster = start(vec![vec![1, 2]], &[]);
    cluster.with_client("app", async |kafka| pipeline(kafka, 0, 1, 9, MS).await);
    cluster.world.run_for(SECOND);
    cluster.with_client("app,az=az2", async |kafka| {
        assert_eq!(kafka.offset(TOPIC, 0, EARLIEST).await.ok(), Some(0));
        assert!(fetch_v10(&kafka, 2, 0).await.records.is_some_and(|records| !records.is_empty()));
        assert_eq!(fetch_v10(&kafka, 2, 2).await.error_code, ErrorCode::OffsetOutOfRange.code());
    });
    assert_eq!(cluster.metric("sakia_relay_sessions", ""), 0);
}

#[test]
fn relay_that_cannot_read_a_record_sends_any_consumer_to_the_leader() {
    let mut cluster = start(vec![vec![1, 2]], &[]);
    cluster.with_client("app", async |kafka| pipeline(kafka, 0, 200, 9, 10 * MS).await);
    // After a clean shutdown, startup validates only the end of a log, and so misses the first batch's invalid length.
    cluster.stop_broker(1);
    cluster.brokers[1].machine.disk().corrupt(format!("{LOG_DIR}/{TOPIC}-0/{:020}.log", 0), 8, &[0xff; 4]).unwrap();
    cluster.start_broker(1);
    checks::wait_full_isr(&cluster, &[(TOPIC.to_owned(), 0)]);
    cluster.world.run_for(SECOND);
    cluster.with_client("app,az=az2", async |kafka| {
        let (id, view) = kafka.partition(TOPIC, 0).await.expect("the topic exists");
        let fetch = async |from| {
            let leader_epoch = view.leader_epoch;
            let read = FetchParams { id, partition: 0, offset: 0, leader_epoch, bytes_max: 99, rack: "" };
            kafka.fetch(from, read).await.expect("the broker responds")
        };
        assert_eq!(fetch(2).await.preferred_read_replica, 1);
        assert!(fetch(1).await.records.is_some_and(|records| !records.is_empty()));
    });
}

fn idempotent(id: i64, sequence: i32) -> Bytes {
    let producer =
        BatchProducer { id: ProducerId::new(id), epoch: ProducerEpoch::new(0), base_sequence: Some(sequence) };
    encode(BatchBuilder::new(Compression::None).producer(producer), &[Bytes::from_static(b"value")])
}

#[test]
fn relay_responds_like_the_leader() {
    let (relay, zone) = (2, "az2");
    let cluster = start(vec![vec![1, 2]], &[]);
    cluster.with_client(&format!("app,az={zone}"), async move |kafka| {
        assert_eq!(leaders(&kafka).await, [Some(relay)]);
        let (producer, _) = kafka.producer_id().await.expect("the broker responds");
        for (sequence, offset) in [(0, 0), (1, 1), (1, 1), (2, 2), (9, -1)] {
            let response = produce(kafka.clone(), relay, 0, idempotent(producer, sequence)).await;
            assert_eq!(response.base_offset, offset, "{response:?}");
        }
        let corrupt = produce(kafka.clone(), relay, 0, numbered(0, 100).slice(..120)).await;
        assert_eq!(corrupt.error_code, produce(kafka.clone(), 1, 0, numbered(0, 100).slice(..120)).await.error_code);

        let deleted = kafka.delete_records(&(TOPIC.to_owned(), 0), 1).await.expect("the broker responds");
        assert_eq!((deleted.error_code, deleted.low_watermark), (0, 1));
        assert_eq!(kafka.offset(TOPIC, 0, EARLIEST).await.ok(), Some(1));
        let log = kafka.committed_log(TOPIC, 0).await.expect("the relay asks the leader");
        assert_eq!((log.high_watermark.get(), log.epochs.len()), (3, 1));
        let topics = vec![TopicRequest { name: TOPIC.to_owned(), partition_indexes: vec![0] }];
        let peer = kafka.peer(relay).expect("the broker is known");
        let described = peer.call(&DescribeProducersRequest { topics }, 0, REQUEST_TIMEOUT).await.expect("it responds");
        assert_eq!(described.topics[0].partitions[0].active_producers[0].last_sequence, 2);

        let (id, view) = kafka.partition(TOPIC, 0).await.expect("the topic exists");
        let fetch = async |offset, rack| {
            let read = FetchParams { id, partition: 0, offset, leader_epoch: view.leader_epoch, bytes_max: 99, rack };
            kafka.fetch(relay, read).await.expect("the broker responds")
        };
        let has_records = |entry: &PartitionData| entry.records.as_ref().is_some_and(|it| !it.is_empty());
        let entry = fetch(1, zone).await;
        assert_eq!((entry.error_code, entry.preferred_read_replica, has_records(&entry)), (0, -1, true));
        assert!(has_records(&fetch(1, "").await) && has_records(&fetch_v10(&kafka, relay, 1).await));
        for offset in [0, 4] {
            assert_eq!(fetch(offset, zone).await.error_code, ErrorCode::OffsetOutOfRange.code());
            assert_eq!(fetch_v10(&kafka, relay, offset).await.error_code, ErrorCode::OffsetOutOfRange.code());
        }
    });
}

#[test]
fn errors_do_not_name_a_leader_in_another_zone() {
    let cluster = start(vec![vec![1, 2]], &[]);
    for (client_id, hint) in [("app", 1), ("app,az=az3", -1)] {
        let response = cluster.with_client(client_id, async |kafka| {
            leaders(&kafka).await;
            produce(kafka, 2, 0, numbered(0, 9)).await
        });
        assert_eq!(
            (response.error_code, response.current_leader.leader_id),
            (ErrorCode::NotLeaderOrFollower.code(), hint)
        );
    }
}

/// A new producer may start at any sequence number, so only the relay can keep its second batch behind the first.
#[test]
pub fn batch_does_not_overtake_one_that_failed_with_an_earlier_session() {
    for pause in [MS, 100 * MS] {
        let mut cluster = start(vec![vec![1, 2, 3]], &[("remote.wal.fallback.after.ms", "4000")]);
        // The first batch is still being uploaded when its leader stops.
        cluster.bucket.change_faults(|faults| faults.extra_latency = 2 * SECOND);
        let kafka = KafkaClient::new("app,az=az3", &["az3".to_owned()]);
        let producing = cluster.world.spawn_client(&cluster.client_machine, async move {
            let (producer, _) = kafka.producer_id().await.expect("the broker responds");
            leaders(&kafka).await;
            let send = |sequence| {
                spawn(TaskPriority::Foreground, produce(kafka.clone(), 3, 0, idempotent(producer, sequence)))
            };
            let first = send(0);
            let watcher = KafkaClient::new("app", &["az3".to_owned()]);
            while leaders(&watcher).await != [Some(2)] {
                sleep(pause).await;
            }
            let second = send(1);
            [first.await.error_code, second.await.error_code]
        });
        cluster.world.run_for(100 * MS);
        cluster.bucket.change_faults(|faults| faults.extra_latency = Duration::ZERO);
        cluster.stop_broker(0);
        assert!(cluster.poll_until(10 * SECOND, || producing.is_done()));
        let codes = producing.take().expect("the producer has finished");
        assert_eq!(codes, [ErrorCode::NotLeaderOrFollower.code(); 2], "a batch has overtaken a rejected one");
    }
}

#[test]
fn returning_relay_does_not_wait_for_a_batch_that_was_retried_on_another_route() {
    let cluster = start(vec![vec![1, 2], vec![1, 2]], &[]);
    cluster.with_client("app,az=az2", async |kafka| {
        let (producer, _) = kafka.producer_id().await.expect("the broker responds");
        leaders(&kafka).await;
        for partition in [0, 1] {
            let send = async |to, sequence| {
                let response = produce(kafka.clone(), to, partition, idempotent(producer, sequence)).await;
                ErrorCode::from_wire(response.error_code)
            };
            kafka.alter_topic(TOPIC, RELAY, "false").await;
            sleep(200 * MS).await;
            assert_eq!(send(2, 0).await, ErrorCode::NotLeaderOrFollower);
            assert_eq!(send(1, 0).await, ErrorCode::None);
            kafka.alter_topic(TOPIC, RELAY, "true").await;
            sleep(200 * MS).await;
            assert_eq!(send(2, 2).await, ErrorCode::NotLeaderOrFollower, "its predecessor is missing");
            assert_eq!(send(2, 1).await, ErrorCode::None);
        }
    });
}

/// A new leader may truncate that retry, and would then accept the later batch as the producer's first one.
#[test]
fn returning_relay_waits_until_a_retry_on_another_route_is_committed() {
    // Each request has a new connection, and a shard knows only its own rejections.
    let mut cluster = Cluster::started(1, &ClusterSpec { brokers: 3, shards: 1, ..ClusterSpec::default() });
    create_topic(&cluster, vec![vec![1, 2, 3]]);
    let producer = cluster.with_client("app", async |kafka| kafka.producer_id().await.expect("the broker responds").0);
    let send = |cluster: &Cluster, to: i32, sequence, acks| {
        cluster.with_client(&format!("app,az=az{to}"), async move |kafka| {
            while kafka.refresh(&[TOPIC]).await.is_err() {}
            let id = kafka.topic(TOPIC).expect("the metadata is cached").id;
            let records = idempotent(producer, sequence);
            let batch = ProduceParams { topic: TOPIC, id, partition: 0, acks, records: &records };
            ErrorCode::from_wire(kafka.produce(to, batch).await.expect("the broker responds").error_code)
        })
    };
    cluster.with_client("app", async |kafka| kafka.alter_topic(TOPIC, RELAY, "false").await);
    cluster.world.run_for(200 * MS);
    assert_eq!(send(&cluster, 2, 0, -1), ErrorCode::NotLeaderOrFollower);
    cluster.with_client("app", async |kafka| kafka.alter_topic(TOPIC, RELAY, "true").await);
    cluster.world.run_for(200 * MS);

    // Nothing is committed until this broker has been fenced.
    cluster.crash_broker(2, Crash::Kill);
    assert_eq!(send(&cluster, 1, 0, 1), ErrorCode::None);
    cluster.world.run_for(300 * MS);
    assert_eq!(send(&cluster, 2, 1, -1), ErrorCode::NotLeaderOrFollower);
    cluster.world.run_for(3 * SECOND);
    assert_eq!(send(&cluster, 2, 1, -1), ErrorCode::None);
}

/// Their producer has given up on the batches, and may have written newer values of their keys since.
#[test]
fn batches_that_a_suspended_relay_has_or_finds_are_rejected() {
    let cluster = start(vec![vec![1, 2]], &[]);
    let kafka = KafkaClient::new("app,az=az2", &["az2".to_owned()]);
    let producing = cluster.world.spawn_client(&cluster.client_machine, async move {
        let start = now();
        pipeline(kafka.clone(), 0, 1, 9, MS).await;
        sleep(start + 499 * MS - now()).await;
        let held = spawn(TaskPriority::Foreground, produce(kafka.clone(), 2, 0, idempotent(7, 0)));
        sleep(100 * MS).await;
        [produce(kafka, 2, 0, numbered(2, 9)).await.error_code, held.await.error_code]
    });
    cluster.world.run_for(500 * MS);
    cluster.brokers[1].machine.pause();
    cluster.world.run_for(3 * SECOND / 2);
    cluster.brokers[1].machine.resume();
    cluster.world.run_for(2 * SECOND);
    assert_eq!(producing.take(), Some([ErrorCode::NotLeaderOrFollower.code(); 2]));
    cluster.with_client("app,az=az2", async |kafka| {
        pipeline(kafka.clone(), 0, 1, 9, MS).await;
        assert_eq!(kafka.offset(TOPIC, 0, LATEST).await.ok(), Some(2));
    });
}

#[test]
fn relay_requests_stay_within_a_small_request_size_limit() {
    let cluster = start(vec![vec![1, 2]], &[("socket.request.max.bytes", "60000")]);
    // All requests fall back at about the same time.
    cluster.bucket.change_faults(|faults| faults.availability = Availability::Down);
    cluster.with_client("app,az=az2", async |kafka| {
        pipeline(kafka.clone(), 0, 200, 16_000, Duration::ZERO).await;
        pipeline(kafka, 0, 3, 59_000, Duration::ZERO).await;
    });
}

/// Returns a produce request of `User:alice` as broker 2 relays it.
fn relayed_produce(session_id: i64, request_id: i64) -> DirectRequest {
    relayed_batches(session_id, request_id, 0, vec![numbered(0, 9)])
}

/// Like [`relayed_produce`], for any number of batches for partition 0. A `predecessor_id` of 0 names none.
fn relayed_batches(session_id: i64, request_id: i64, predecessor_id: i64, batches: Vec<Bytes>) -> DirectRequest {
    let partition_data = batches.into_iter().map(|it| PartitionProduceData { index: 0, records: Some(it) }).collect();
    let topic_data = vec![TopicProduceData { name: TOPIC.to_owned(), partition_data, ..TopicProduceData::default() }];
    let body = ProduceRequest { transactional_id: None, acks: -1, timeout_ms: 3000, topic_data };
    let client_id = Some("az=az2".into());
    let header = RequestHeader { api_key: ApiKey::Produce, api_version: 9, correlation_id: 0, client_id };
    let frame = encode_request(&header, &body).expect("the request is small");
    let ids = [session_id, request_id, predecessor_id].map(i64::to_be_bytes).concat();
    let client = b"\x01\x10\0\0\x05User\x06alice\0\0\x05\x0a\0\0\x07\0";
    let head = Bytes::from([&ids[..], &2_i32.to_be_bytes(), &i64::MAX.to_be_bytes(), &[0], client].concat());
    DirectRequest { request_id, crc32c: crc32c(&[&head[..], &frame].concat()).cast_signed(), head, frame }
}

async fn call(peer: &PeerClient, request: RelayRequest) -> RelayResponse {
    peer.call(&request, 0, REQUEST_TIMEOUT).await.expect("the broker responds")
}

#[test]
pub fn forged_repeated_and_late_requests_append_nothing() {
    let configs = AUTHORIZER_CONFIGS.iter().map(|(name, value)| (*name, (*value).to_owned())).collect();
    let mut cluster = Cluster::new(1, &ClusterSpec { brokers: 2, configs, ..ClusterSpec::default() });
    add_users_listener(&mut cluster.brokers[0]);
    cluster.start_missing();
    cluster.world.run_for(3 * SECOND);
    cluster.with_client("admin", async |admin| {
        admin.create_assigned_topic(TOPIC, vec![vec![1, 2]], &[(RELAY, "true")]).await;
        let grant = async |user, operation, kind, name| {
            add_acls(&admin, user, &[(Permission::Allow, operation, kind, name)]).await
        };
        grant("broker", AclOperation::ClusterAction, ResourceType::Cluster, CLUSTER_NAME).await;
        let denied = call(&connect("alice").await, RelayRequest::default()).await;
        assert_eq!(denied.error_code, ErrorCode::ClusterAuthorizationFailed.code());
        let direct = |session_id, request| direct(session_id, vec![request]);
        let end = async || admin.offset(TOPIC, 0, LATEST).await.expect("the broker responds");

        let peer = connect("broker").await;
        let session = call(&peer, RelayRequest::default()).await.session_id;
        assert_eq!(call(&peer, direct(session, relayed_produce(session, 1))).await.results.len(), 1);
        assert_eq!(end().await, 0, "the client may not write");
        grant("alice", AclOperation::Write, ResourceType::Topic, TOPIC).await;
        for results in [1, 0] {
            let response = call(&peer, direct(session, relayed_produce(session, 2))).await;
            assert_eq!((end().await, response.results.len()), (1, results), "a repeated request was appended");
        }
        let corrupt = DirectRequest { crc32c: 0, ..relayed_produce(session, 3) };
        assert_eq!(call(&peer, direct(session, corrupt)).await.unreadable_request_ids, [3]);

        let slices = vec![RelayedSlice { request_id: 3, start: 0, length: 50, crc32c: 0 }];
        let missing = RelayObject { broker_id: 1, sequence: 77, end: 50, slices, ..RelayObject::default() };
        let reference = |object| RelayRequest { session_id: session, requests: Vec::new(), objects: vec![object] };
        assert_eq!(call(&peer, reference(missing.clone())).await.unreadable_request_ids, [3]);

        let other = connect("broker").await;
        assert_ne!(call(&other, direct(session, relayed_produce(session, 3))).await.error_code, 0);
        let later = call(&other, RelayRequest::default()).await.session_id;
        let response = call(&other, direct(later, relayed_produce(session, 2))).await;
        assert_eq!(end().await, 1, "a repeated request was appended");
        assert_ne!(response.error_code, 0);
        assert_ne!(call(&peer, reference(RelayObject { end: i32::MAX, ..missing })).await.error_code, 0);
    });
}

/// Gives the relayed requests of the only shard windows of 1 MiB, and the downloads of the broker as much.
const SMALL_MEMORY: [(&str, &str); 4] = [
    ("queued.max.request.bytes", "2097152"),
    ("socket.request.max.bytes", "1048576"),
    ("replica.lag.time.max.ms", "30000"),
    ("broker.session.timeout.ms", "30000"),
];

/// Opens a session with the first broker, on a new connection.
async fn open_session() -> (Rc<PeerClient>, i64) {
    let peer = KafkaClient::new("relay", &["az1".to_owned()]).any_peer();
    let session_id = call(&peer, RelayRequest::default()).await.session_id;
    (peer, session_id)
}

fn direct(session_id: i64, requests: Vec<DirectRequest>) -> RelayRequest {
    RelayRequest { session_id, requests, objects: Vec::new() }
}

#[test]
fn request_that_arrives_after_its_relay_may_have_timed_out_appends_nothing() {
    start(vec![vec![1, 2]], &[]).with_client("app", async |kafka| {
        let (peer, session) = open_session().await;
        for (id, delay, is_rejected) in [(1, 3 * SECOND, false), (2, 5 * SECOND, true)] {
            sleep(delay).await;
            let response = call(&peer, direct(session, vec![relayed_produce(session, id)])).await;
            assert_eq!(response.error_code != 0, is_rejected);
            assert_eq!(kafka.offset(TOPIC, 0, LATEST).await.ok(), Some(1));
        }
    });
}

#[test]
fn sessions_share_one_bound_on_their_pending_requests() {
    start_with(1, 1, vec![vec![1]], &SMALL_MEMORY).with_client("app", async |_| {
        // Each request waits for a predecessor that never arrives.
        let send_stuck_request = async || {
            let (peer, session) = open_session().await;
            let stuck = relayed_batches(session, 2, 1, vec![numbered(0, 900_000)]);
            (call(&peer, direct(session, vec![stuck])).await.error_code == 0).then_some(peer)
        };
        let mut peers = Vec::new();
        for _ in 0..3 {
            peers.push(send_stuck_request().await.expect("the request fits"));
        }
        assert!(send_stuck_request().await.is_none());
        peers.pop();
        sleep(SECOND).await;
        assert!(send_stuck_request().await.is_some(), "a closed session has kept its memory");
    });
}

#[test]
fn small_request_that_decodes_into_much_memory_delays_the_next_one() {
    let cluster = start_with(1, 1, vec![vec![1, 2]], &SMALL_MEMORY);
    cluster.brokers[1].machine.pause();
    cluster.with_client("app", async |_| {
        let (peer, session) = open_session().await;
        // The first batch waits for the follower until it times out.
        let mut batches = vec![Bytes::new(); 3000];
        batches[0] = numbered(0, 9);
        let large = relayed_batches(session, 1, 0, batches);
        assert_eq!(call(&peer, direct(session, vec![large])).await.results.len(), 0);
        let invalid = relayed_batches(session, 2, 0, vec![Bytes::new()]);
        assert_eq!(call(&peer, direct(session, vec![invalid])).await.results.len(), 0);
        sleep(2 * SECOND).await;
        assert_eq!(call(&peer, direct(session, Vec::new())).await.results.len(), 2);
    });
}

#[test]
fn waiting_request_does_not_start_after_its_relay_may_have_timed_out() {
    let cluster = start_with(1, 1, vec![vec![1, 2]], &SMALL_MEMORY);
    cluster.brokers[1].machine.pause();
    cluster.with_client("app", async |_| {
        let (peer, session) = open_session().await;
        // Each request takes all handler memory and waits three seconds for the follower. The fourth request therefore
        // gets its turn after six seconds, when its relay may have timed out.
        let mut batches = vec![Bytes::new(); 3000];
        batches[0] = numbered(0, 9);
        let requests = (1..=4).map(|id| relayed_batches(session, id, id - 1, batches.clone())).collect();
        call(&peer, direct(session, requests)).await;
        sleep(10 * SECOND).await;
    });
    cluster.brokers[1].machine.resume();
    cluster.world.run_for(5 * SECOND);
    assert_eq!(cluster.with_client("app", async |kafka| kafka.offset(TOPIC, 0, LATEST).await.ok()), Some(3));
}

#[test]
fn references_to_small_slices_of_large_ranges_start_a_bounded_number_of_downloads() {
    let cluster = start_with(1, 1, vec![vec![1]], &SMALL_MEMORY);
    cluster.bucket.change_faults(|faults| faults.extra_latency = 100 * MS);
    cluster.with_client("app", async |_| {
        let (peer, session_id) = open_session().await;
        let reference = |id| {
            let slices = vec![RelayedSlice { request_id: id, start: 0, length: 1, crc32c: 0 }];
            RelayObject { broker_id: 2, sequence: id, end: 512 << 10, slices, ..RelayObject::default() }
        };
        for round in 0..2 {
            let objects = (1..=10).map(reference).collect();
            let sent_at = now();
            let mut response = call(&peer, RelayRequest { session_id, requests: Vec::new(), objects }).await;
            let mut rejected = Vec::new();
            while now() - sent_at < 100 * MS {
                rejected.extend(response.unreadable_request_ids);
                response = call(&peer, direct(session_id, Vec::new())).await;
            }
            rejected.sort_unstable();
            assert_eq!(rejected, Vec::from_iter(3..=10), "round {round}");
            sleep(SECOND).await;
            call(&peer, direct(session_id, Vec::new())).await;
        }
    });
}

#[test]
#[ignore = "slow"]
fn relayed_producers_lose_nothing_when_relays_leaders_and_the_bucket_fail() {
    run_seeds(sample_seeds(1..=20), |seed| {
        let load = Load { writers: 3, in_flight: 4, pause: 5 * MS..40 * MS, ..Load::default() };
        ScenarioBuilder::new(3, MinIsr::Two)
            .broker_config(RELAY, "true")
            .load(load)
            .during(500..1800, &Fault::Kill(0))
            .during(2200..2900, &Fault::BucketDown)
            .during(3400..4000, &Fault::StopCleanly(1))
            .run(seed);
    });
}
