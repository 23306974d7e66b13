//! Dynamic broker configs and cluster defaults take effect on a running cluster, and survive restarts.

use std::time::Duration;

use bytes::Bytes;
use sakia_io::sim::Crash;
use sakia_protocol::api::error::ErrorCode;
use sakia_protocol::batch::{BatchBuilder, Compression};
use sakia_protocol::messages::describe_producers::{DescribeProducersRequest, TopicRequest};

use crate::checkers::checks;
use crate::checkers::history::{Acks, History};
use crate::faults::config_changes::ConfigChange;
use crate::harness::SECOND;
use crate::harness::client::{KafkaClient, ProduceParams, REQUEST_TIMEOUT};
use crate::harness::cluster::{Cluster, ClusterSpec};
use crate::workloads::producer::{Workload, encode};

const MIN_INSYNC: &str = "min.insync.replicas";
const INTERVAL: &str = "remote.wal.log.manager.combiner.task.interval.ms";

/// Runs a client that bootstraps from the running brokers.
pub fn run<T: 'static>(cluster: &Cluster, client: impl AsyncFnOnce(&KafkaClient) -> T + 'static) -> T {
    let hosts = cluster.hosts().into_iter().enumerate().filter(|(number, _)| cluster.is_broker_up(*number));
    let kafka = KafkaClient::new("client", &hosts.map(|(_, host)| host).collect::<Vec<_>>());
    let running = async move { client(&kafka).await };
    cluster.run_client(60 * SECOND, running).expect("the client timed out")
}

/// Sends a change, and gives the brokers time to apply it.
pub fn try_alter(cluster: &Cluster, change: ConfigChange) -> ErrorCode {
    let code = run(cluster, async move |kafka| change.send(kafka).await).expect("the broker responds");
    cluster.world.run_for(SECOND / 5);
    code
}

pub fn set_default(cluster: &Cluster, name: &'static str, value: &'static str) {
    assert_eq!(try_alter(cluster, ConfigChange::cluster_default(name, value)), ErrorCode::None, "{name}");
}

/// Starts two brokers with two shards each, and creates `orders` with one partition on both.
fn start(configs: &[(&'static str, &str)], topic_configs: &'static [(&str, &str)]) -> Cluster {
    let configs = configs.iter().map(|(name, value)| (*name, (*value).to_owned())).collect();
    let cluster = Cluster::started(3, &ClusterSpec { configs, shards: 2, ..ClusterSpec::default() });
    run(&cluster, async move |kafka| kafka.create_topic("orders", 1, 2, topic_configs).await);
    wait_full_isr(&cluster);
    cluster
}

fn wait_full_isr(cluster: &Cluster) {
    checks::wait_full_isr(cluster, &[("orders".to_owned(), 0)]);
}

fn batch(value_bytes: usize) -> Bytes {
    encode(BatchBuilder::new(Compression::None), &[Bytes::from(vec![b'x'; value_bytes])])
}

/// Makes one attempt to produce a record with acks=all.
fn produce(cluster: &Cluster, value_bytes: usize) -> ErrorCode {
    run(cluster, async move |kafka| {
        let (id, view) = kafka.partition("orders", 0).await.expect("the topic exists");
        let params = ProduceParams { topic: "orders", id, partition: 0, acks: -1, records: &batch(value_bytes) };
        let response = kafka.produce(view.leader.expect("the partition has a leader"), params).await;
        ErrorCode::from_wire(response.expect("the leader responds").error_code)
    })
}

fn restart_controller(cluster: &mut Cluster) {
    cluster.crash_controller(0, Crash::Kill);
    cluster.start_controller(0);
    cluster.world.run_for(3 * SECOND);
}

#[test]
fn topic_default_applies_to_an_existing_partition_with_kafkas_precedence_and_survives_a_restart() {
    const KEY: &str = "message.max.bytes";
    let mut cluster = start(&[(KEY, "1500")], &[]);
    let accepted = |cluster: &Cluster| {
        [1000, 2000, 3000, 4000].into_iter().filter(|bytes| produce(cluster, *bytes) == ErrorCode::None).max()
    };
    let set_on_both = |cluster: &Cluster, value| {
        for via in [1, 2] {
            let change = ConfigChange { via, is_per_broker: true, name: KEY, value };
            assert_eq!(try_alter(cluster, change), ErrorCode::None);
        }
    };
    assert_eq!(accepted(&cluster), Some(1000));
    set_default(&cluster, KEY, "3500");
    assert_eq!(accepted(&cluster), Some(3000));
    set_on_both(&cluster, Some("2500"));
    assert_eq!(accepted(&cluster), Some(2000));

    (0..2).for_each(|number| cluster.crash_broker(number, Crash::Kill));
    restart_controller(&mut cluster);
    cluster.start_missing();
    wait_full_isr(&cluster);
    cluster.world.run_for(SECOND);
    assert_eq!(accepted(&cluster), Some(2000));
    set_on_both(&cluster, None);
    assert_eq!(accepted(&cluster), Some(3000));
    run(&cluster, async |kafka| kafka.alter_topic("orders", "max.message.bytes", "4500").await);
    cluster.world.run_for(SECOND);
    assert_eq!(accepted(&cluster), Some(4000));
}

#[test]
fn retention_default_deletes_the_segments_of_an_open_log() {
    let cluster = start(&[("log.retention.check.interval.ms", "200")], &[("internal.segment.bytes", "2000")]);
    (0..10).for_each(|_| assert_eq!(produce(&cluster, 1000), ErrorCode::None));
    let log_start = || {
        cluster.world.run_for(4 * SECOND);
        run(&cluster, async |kafka| kafka.offset("orders", 0, -2).await).expect("the leader responds")
    };
    assert_eq!(log_start(), 0);
    set_default(&cluster, "log.retention.bytes", "2500");
    assert!(log_start() >= 6);
}

#[test]
fn min_insync_default_replaces_the_static_value_of_every_node_for_good() {
    let mut cluster = start(&[(MIN_INSYNC, "2")], &[]);
    cluster.stop_broker(1);
    cluster.world.run_for(SECOND);
    assert_eq!(produce(&cluster, 1), ErrorCode::NotEnoughReplicas);
    let lowered = ConfigChange::cluster_default(MIN_INSYNC, "1");
    for forbidden in [ConfigChange { is_per_broker: true, ..lowered }, ConfigChange { value: None, ..lowered }] {
        assert_eq!(try_alter(&cluster, forbidden), ErrorCode::InvalidConfig);
    }
    assert_eq!(try_alter(&cluster, lowered), ErrorCode::None);
    assert_eq!(produce(&cluster, 1), ErrorCode::None);
    restart_controller(&mut cluster);
    assert_eq!(produce(&cluster, 1), ErrorCode::None, "the controller must not publish its static value again");

    // Broker 2 was eligible while the minimum was 2, but has since missed acknowledged records.
    cluster.crash_broker(0, Crash::Kill);
    cluster.start_broker(1);
    cluster.world.run_for(5 * SECOND);
    assert_eq!(run(&cluster, async |kafka| kafka.partition("orders", 0).await).expect("it exists").1.leader, None);
}

#[test]
fn default_that_conflicts_with_the_file_of_one_broker_is_skipped_only_there() {
    let mut cluster = start(&[], &[]);
    cluster.stop_broker(1);
    cluster.brokers[1].edit_config(|config| config.wal.fallback_after = Duration::from_millis(40));
    cluster.start_broker(1);
    wait_full_isr(&cluster);
    let change = ConfigChange::cluster_default(INTERVAL, "100");
    assert_eq!(try_alter(&cluster, ConfigChange { via: 2, ..change }), ErrorCode::InvalidRequest);
    assert_eq!(try_alter(&cluster, change), ErrorCode::None);
    let unrelated = ConfigChange { via: 2, ..ConfigChange::cluster_default("message.max.bytes", "500") };
    assert_eq!(try_alter(&cluster, unrelated), ErrorCode::None);
    cluster.stop_broker(1);
    cluster.start_broker(1);
    wait_full_isr(&cluster);
    let window = |number: usize| cluster.brokers[number].parsed_metric::<f64>("sakia_wal_window_seconds", "");
    assert!(window(0) > 0.09 && window(1) < 0.011, "{} and {}", window(0), window(1));
    cluster.stop_broker(0);
    cluster.world.run_for(SECOND);
    assert_eq!([produce(&cluster, 100), produce(&cluster, 1000)], [ErrorCode::None, ErrorCode::MessageTooLarge]);
}

#[test]
fn upload_interval_and_put_rate_limit_change_the_rate_of_objects_under_load() {
    let cluster = start(&[], &[]);
    let history = History::new();
    let tp = ("orders".to_owned(), 0);
    let pause = Duration::from_millis(2)..Duration::from_millis(4);
    let workload = Workload { pause, ..Workload::steady(&tp, "w0", Acks::Leader) };
    cluster.spawn_producer(&history, workload);
    let objects_per_second = || {
        let before = cluster.metric("sakia_wal_objects_total", "");
        cluster.world.run_for(SECOND);
        cluster.metric("sakia_wal_objects_total", "") - before
    };
    assert!(objects_per_second() > 60);
    set_default(&cluster, INTERVAL, "100");
    assert!((8..=14).contains(&objects_per_second()));
    set_default(&cluster, INTERVAL, "10");
    assert!(objects_per_second() > 60);
    set_default(&cluster, "remote.wal.put.rate.max", "20");
    assert!((17..=22).contains(&objects_per_second()));
}

#[test]
fn connection_limit_applies_to_new_connections() {
    let cluster = start(&[], &[]);
    let hosts = cluster.hosts();
    let limit = ConfigChange::cluster_default("max.connections", "1");
    let admitted = run(&cluster, async move |admin| {
        let mut admitted = Vec::new();
        admin.refresh(&[]).await.expect("the broker responds");
        for change in [limit, ConfigChange { value: None, ..limit }] {
            assert_eq!(change.send(admin).await.expect("the connection stays open"), ErrorCode::None);
            sakia_io::sleep(SECOND).await;
            admitted.push(KafkaClient::new("new", &hosts).refresh(&[]).await.is_ok());
        }
        admitted
    });
    assert_eq!(admitted, [false, true]);
}

#[test]
fn producer_id_expiration_forgets_an_idle_producer() {
    let cluster = start(&[("producer.id.expiration.check.interval.ms", "200")], &[]);
    let history = History::new();
    let tp = ("orders".to_owned(), 0);
    let workload = Workload::steady(&tp, "w0", Acks::All);
    cluster.spawn_producer(&history, workload);
    cluster.world.run_for(SECOND);
    cluster.stop_clients(&history);
    let producers = || {
        cluster.world.run_for(4 * SECOND);
        run(&cluster, async |kafka| {
            let leader = kafka.partition("orders", 0).await.expect("the topic exists").1.leader.expect("it is online");
            let topics = vec![TopicRequest { name: "orders".to_owned(), partition_indexes: vec![0] }];
            let peer = kafka.peer(leader).expect("it is known");
            let request = DescribeProducersRequest { topics };
            let response = peer.call(&request, 0, REQUEST_TIMEOUT).await.expect("the leader responds");
            response.topics[0].partitions[0].active_producers.len()
        })
    };
    assert!(producers() > 0);
    set_default(&cluster, "producer.id.expiration.ms", "1000");
    assert_eq!(producers(), 0);
}
