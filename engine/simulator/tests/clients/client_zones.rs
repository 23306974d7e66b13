//! Brokers infer the zones of clients, direct consumers to a replica there, and count the traffic that crosses zones.

use bytes::Bytes;
use sakia_io::sleep;
use sakia_protocol::api::error::ErrorCode;
use sakia_protocol::batch::{BatchBuilder, Compression};
use sakia_protocol::messages::fetch::{FetchRequest, PartitionData};

use crate::checkers::checks;
use crate::faults::config_changes::ConfigChange;
use crate::harness::SECOND;
use crate::harness::client::{FetchParams, KafkaClient, REQUEST_TIMEOUT};
use crate::harness::client_config::{ClientConfig, JAVA_CLIENT};
use crate::harness::cluster::{Cluster, ClusterSpec};
use crate::workloads::producer::encode;

const RANGES: &str = "client.zone.address.ranges";
const TOPIC: &str = "orders";
const VALUE_BYTES: u64 = 50_000;
const NO_REPLICA: i32 = -1;

/// Starts a broker in each of `az1` to `az3`, and a topic with one record that broker 1 leads.
fn start(configs: &[(&'static str, &str)]) -> Cluster {
    let configs = configs.iter().map(|(name, value)| (*name, (*value).to_owned())).collect();
    let cluster = Cluster::started(1, &ClusterSpec { brokers: 3, shards: 2, configs, ..ClusterSpec::default() });
    run(&cluster, "admin", async |kafka| kafka.create_assigned_topic(TOPIC, vec![vec![1, 2, 3]], &[]).await);
    checks::wait_full_isr(&cluster, &[(TOPIC.to_owned(), 0)]);
    produce(&cluster, "admin");
    cluster.world.run_for(SECOND);
    cluster
}

fn java_config() -> ClientConfig {
    ClientConfig { software: Some(JAVA_CLIENT), ..ClientConfig::default() }
}

/// Runs a client with the given client ID, which keeps its connections until `call` returns.
fn run<T: 'static>(cluster: &Cluster, client_id: &str, call: impl AsyncFnOnce(&KafkaClient) -> T + 'static) -> T {
    let kafka = KafkaClient::with_config(client_id, &cluster.hosts(), java_config());
    let running = async move { call(&kafka).await };
    cluster.run_client(60 * SECOND, running).expect("the client timed out")
}

fn produce(cluster: &Cluster, client_id: &str) {
    run(cluster, client_id, async |kafka| send(kafka).await);
}

async fn send(kafka: &KafkaClient) {
    let value = (0..VALUE_BYTES).map(|_| b'x').collect::<Bytes>();
    kafka.send(TOPIC, &encode(BatchBuilder::new(Compression::None), &[value])).await;
}

async fn fetch(kafka: &KafkaClient, from: i32, offset: i64, rack: &str) -> PartitionData {
    let (id, view) = kafka.partition(TOPIC, 0).await.expect("the topic exists");
    let read = FetchParams { id, partition: 0, offset, leader_epoch: view.leader_epoch, bytes_max: 1, rack };
    kafka.fetch(from, read).await.expect("the broker responds")
}

fn has_records(entry: &PartitionData) -> bool {
    entry.records.as_ref().is_some_and(|records| !records.is_empty())
}

#[test]
fn rack_takes_precedence_over_client_id_and_client_id_over_address() {
    let cluster = start(&[(RANGES, "10.0.0.0/24=az2")]);
    for (client_id, rack, replica) in [
        ("app", "", 2),
        ("app,az=az3", "", 3),
        ("app,az=az1", "", NO_REPLICA),
        ("app,az=az1", "az3", 3),
        ("app,az=typo", "", NO_REPLICA),
    ] {
        run(&cluster, client_id, async move |kafka| {
            let entry = fetch(kafka, 1, 0, rack).await;
            assert_eq!(entry.preferred_read_replica, replica, "{client_id} with rack {rack:?}");
            let served = if replica == NO_REPLICA { entry } else { fetch(kafka, replica, 0, rack).await };
            assert!(has_records(&served), "{client_id} with rack {rack:?}");
        });
    }
}

#[test]
fn consumer_without_a_rack_is_redirected_only_if_its_software_recovers_from_a_follower_failure() {
    let cluster = start(&[(RANGES, "10.0.0.0/24=az2")]);
    for (software, rack, replica) in [
        (None, "", NO_REPLICA),
        (Some(["librdkafka", "2.0.2"]), "", NO_REPLICA),
        (Some(["librdkafka", "2.8.0"]), "", 2),
        (Some(["librdkafka", "2.0.2"]), "az2", 2),
        (None, "az2", 2),
    ] {
        for client_id in ["app", "app,az=az2"] {
            let config = ClientConfig { software, ..ClientConfig::default() };
            let kafka = KafkaClient::with_config(client_id, &cluster.hosts(), config);
            let fetching = async move { fetch(&kafka, 1, 0, rack).await };
            let entry = cluster.run_client(SECOND, fetching).expect("the broker responds");
            let outcome = (entry.preferred_read_replica, has_records(&entry));
            assert_eq!(outcome, (replica, replica == NO_REPLICA), "{client_id}, {software:?}, rack {rack:?}");
        }
    }
}

#[test]
fn changed_ranges_reach_open_connections_and_idle_sessions() {
    for uses_fetch_sessions in [false, true] {
        let cluster = start(&[]);
        let has_map = || cluster.brokers[0].metric("sakia_cost_tracking", "zone_map");
        assert_eq!(has_map(), 0);
        let config = ClientConfig { uses_fetch_sessions, ..java_config() };
        let kafka = KafkaClient::with_config("app", &cluster.hosts(), config);
        let changing = async move {
            for (ranges, is_valid) in
                [("10.0.0.0/24", false), ("10.0.0.0/24=az2,10.0.0.0/8=az3", false), ("10.0.0.0/24=az3", true)]
            {
                assert_eq!(fetch(&kafka, 1, 1, "").await.preferred_read_replica, NO_REPLICA);
                let code = ConfigChange::cluster_default(RANGES, ranges).send(&kafka).await.expect("it responds");
                assert_eq!(code == ErrorCode::None, is_valid, "{ranges}");
                sleep(2 * SECOND).await;
            }
            fetch(&kafka, 1, 1, "").await.preferred_read_replica
        };
        assert_eq!(cluster.run_client(60 * SECOND, changing).ok(), Some(3));
        assert_eq!(has_map(), 1);
    }
}

#[test]
fn leader_serves_consumers_that_cannot_follow_a_redirect() {
    let cluster = start(&[(RANGES, "10.0.0.0/24=az2")]);
    run(&cluster, "ignores-redirects", async |kafka| {
        for is_served in [false, false, true, true] {
            assert_eq!(has_records(&fetch(kafka, 1, 0, "").await), is_served);
        }
    });
    run(&cluster, "ignores-redirects-at-the-end", async |kafka| {
        for replica in [2, NO_REPLICA, NO_REPLICA, NO_REPLICA] {
            assert_eq!(fetch(kafka, 1, 1, "").await.preferred_read_replica, replica);
        }
        send(kafka).await;
        for is_served in [false, false, true] {
            assert_eq!(has_records(&fetch(kafka, 1, 1, "").await), is_served);
        }
    });
    let response = run(&cluster, "old-version", async |kafka| {
        kafka.refresh(&[TOPIC]).await.expect("the topic exists");
        let leader = kafka.peer(1).expect("the leader is known");
        leader.call(&FetchRequest::for_partition(TOPIC, 0, 0, 1), 10, REQUEST_TIMEOUT).await.expect("it responds")
    });
    assert!(response.into_partition().is_some_and(|entry| has_records(&entry)));
}

/// Like kafka-python, the consumer returns to the leader after each response of the follower.
#[test]
fn consumer_that_returns_from_an_idle_follower_is_redirected_when_records_arrive() {
    let cluster = start(&[]);
    run(&cluster, "app,az=az2", async |kafka| {
        for offset in 1..4 {
            assert_eq!(fetch(kafka, 1, offset, "").await.preferred_read_replica, 2);
            for from in [2, 1, 1, 1] {
                assert_eq!(fetch(kafka, from, offset, "").await.preferred_read_replica, NO_REPLICA);
            }
            send(kafka).await;
            sleep(SECOND).await;
            assert_eq!(fetch(kafka, 1, offset, "").await.preferred_read_replica, 2);
            assert!(has_records(&fetch(kafka, 2, offset, "").await));
        }
    });
}

#[test]
fn follower_that_leaves_the_isr_sends_its_consumers_to_the_leader() {
    for (uses_fetch_sessions, rack) in [(false, ""), (true, ""), (true, "az2")] {
        let cluster = start(&[]);
        let config = ClientConfig { uses_fetch_sessions, ..java_config() };
        let kafka = KafkaClient::with_config("app,az=az2", &cluster.hosts(), config);
        cluster.world.network().partition(&cluster.brokers[0].machine, &cluster.brokers[1].machine);
        let tailing = async move {
            assert_eq!(fetch(&kafka, 2, 1, rack).await.preferred_read_replica, NO_REPLICA);
            send(&kafka).await;
            sleep(SECOND).await;
            assert_eq!(fetch(&kafka, 2, 1, rack).await.preferred_read_replica, 1);
            assert!(has_records(&fetch(&kafka, 1, 1, rack).await));
        };
        cluster.run_client(60 * SECOND, tailing).expect("the client timed out");
        assert!(has_records(&run(&cluster, "no-zone", async |kafka| fetch(kafka, 2, 0, "").await)));
    }
}

#[test]
fn traffic_is_counted_by_zone_and_priced_with_and_without_the_remote_wal() {
    for has_wal in [true, false] {
        let no_wal = [("remote.log.wal.storage.system.enable", "false"), ("log.remote.wal.storage.enable", "false")];
        let cluster = start(if has_wal { &[] } else { &no_wal });
        for client_id in ["near,az=az1", "far,az=az2", "far,az=az2", "lost,az=typo"] {
            produce(&cluster, client_id);
        }
        for (client_id, rack) in [("near", "az2"), ("far", "az3"), ("far,az=az1", ""), ("anywhere", "")] {
            assert!(has_records(&run(&cluster, client_id, async move |kafka| fetch(kafka, 2, 0, rack).await)));
        }
        cluster.world.run_for(2 * SECOND);

        // Returns the number of records that the bytes amount to. Batches and frames add a little to each.
        let records = |name, labels: &str| {
            let bytes = cluster.metric(name, labels);
            assert!(bytes % VALUE_BYTES < 1000, "{name}{{{labels}}} is {bytes}");
            bytes / VALUE_BYTES
        };
        for (cause, expected) in [("produce", [1, 2, 2]), ("fetch", [1, 2, 1])] {
            let cause = format!("cause=\"{cause}\"");
            let in_zone = |zone| records("sakia_client_bytes_total", &format!("{cause},zone=\"{zone}\""));
            assert_eq!(["same", "other", "unknown"].map(in_zone), expected, "{cause}");
            assert_eq!(records("sakia_client_cross_zone_bytes_total", &cause), 2, "{cause}");

            let crossed = cluster.metric("sakia_cross_zone_bytes_total", &cause);
            assert_eq!(crossed, cluster.metric("sakia_client_bytes_total", &format!("{cause},zone=\"other\"")));
            assert!(crossed > cluster.metric("sakia_client_cross_zone_bytes_total", &cause), "frames count too");
            let brokers = cluster.brokers.iter();
            let dollars: f64 = brokers.map(|node| node.parsed_metric::<f64>("sakia_cost_dollars_total", &cause)).sum();
            let expected = cluster.brokers[0].config().wal.prices.cross_zone(crossed);
            assert!((dollars / expected - 1.0).abs() < 0.01, "{cause}: ${dollars} instead of ${expected}");
        }
        let far = "principal=\"User:ANONYMOUS\",client_id=\"far,az=az2\",topic=\"orders\",cause=\"produce\"";
        assert_eq!(records("sakia_client_cross_zone_bytes_total", far), 2);
    }
}

#[test]
#[ignore = "slow"]
fn new_clients_replace_only_idle_ones_and_all_bytes_are_kept_in_other() {
    let cluster = start(&[("remote.log.metrics.max.client.sensors", "2")]);
    let produce_as = |name| {
        produce(&cluster, &format!("{name},az=az2"));
        cluster.world.run_for(2 * SECOND);
    };
    let records = |labels| cluster.metric("sakia_client_cross_zone_bytes_total", labels) / VALUE_BYTES;
    let other = "topic=\"__other__\",cause=\"produce\"";
    ["app-0", "app-1", "app-2", "app-3", "app-4"].into_iter().for_each(produce_as);
    assert_eq!(["app-0", "app-1", other].map(records), [1, 1, 3]);
    cluster.world.run_for(60 * SECOND);
    ["app-0", "new", "new"].into_iter().for_each(produce_as);
    assert_eq!(["app-0", "app-1", "new", other].map(records), [2, 0, 1, 5]);
    run(&cluster, "admin", async |kafka| kafka.delete_topic(TOPIC).await);
    cluster.world.run_for(2 * SECOND);
    assert_eq!((records(TOPIC), records(other)), (0, 8));
}
