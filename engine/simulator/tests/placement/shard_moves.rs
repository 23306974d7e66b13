//! Placement of partitions on shards, and moves between them.

use std::time::Duration;

use sakia_io::sim::{Crash, sample_seeds};
use sakia_protocol::api::error::ErrorCode;
use sakia_protocol::messages::describe_placement::{DescribePlacementRequest, PlacedPartition};
use sakia_protocol::messages::move_partition::MovePartitionResponse;
use usize_cast::FromUsize;

use crate::checkers::checks;
use crate::checkers::history::{Acks, History, TopicPartition};
use crate::harness::client::KafkaClient;
use crate::harness::cluster::{Cluster, ClusterSpec};
use crate::harness::{MINUTE, SECOND};
use crate::tests::log::log_dirs::acknowledged;
use crate::workloads::consumer::{Consumer, FetchSource};
use crate::workloads::producer::Workload;
use crate::workloads::shard_moves::request_move;

const TOPIC: &str = "orders";

pub fn try_move(cluster: &Cluster, broker: usize, tp: &TopicPartition, shard: i32) -> MovePartitionResponse {
    let id = cluster.brokers[broker].id;
    let tp = tp.clone();
    cluster.with_client("mover", async move |kafka| request_move(&kafka, id, tp, shard).await).expect("no response")
}

/// Moves a partition to the other of two shards, and returns the pause.
pub fn move_to_other_shard(cluster: &Cluster, broker: usize, tp: &TopicPartition) -> Duration {
    let to = 1 - shard_of(cluster, broker, tp);
    let response = try_move(cluster, broker, tp, to);
    assert_eq!(response.error_code, 0, "{:?}", response.error_message);
    assert_eq!(shard_of(cluster, broker, tp), to);
    Duration::from_micros(response.pause_micros.unsigned_abs())
}

fn placement(cluster: &Cluster, broker: usize, topic: &str) -> Vec<PlacedPartition> {
    let id = cluster.brokers[broker].id;
    let request = DescribePlacementRequest { topic: Some(topic.to_owned()) };
    let response = cluster.with_client("asking", async move |kafka| {
        kafka.refresh(&[]).await.expect("metadata should be available");
        kafka.peer(id).expect("the broker is listed").call(&request, 0, MINUTE).await
    });
    response.expect("the broker should respond").partitions
}

pub fn shard_of(cluster: &Cluster, broker: usize, tp: &TopicPartition) -> i32 {
    let mut found = placement(cluster, broker, &tp.0);
    found.retain(|partition| partition.partition_index == tp.1);
    assert_eq!(found.len(), 1, "exactly one shard should have {tp:?}");
    found[0].shard
}

fn start(seed: u64, spec: ClusterSpec, partitions: i32, configs: &'static [(&str, &str)]) -> Cluster {
    let cluster = Cluster::started(seed, &ClusterSpec { shards: 2, ..spec });
    let replicas = cluster.brokers.len();
    let replicas = i16::try_from(replicas).expect("value fits the target type");
    cluster.create_topic(TOPIC, partitions, replicas, configs);
    cluster.world.run_for(SECOND / 2);
    cluster
}

fn partition(index: i32) -> TopicPartition {
    (TOPIC.to_owned(), index)
}

#[test]
fn leaders_and_followers_of_a_new_topic_are_spread_evenly() {
    let cluster = start(1, ClusterSpec::default(), 8, &[]);
    for broker in 0..2 {
        let mut kinds: Vec<_> = placement(&cluster, broker, TOPIC).iter().map(|at| (at.shard, at.is_leader)).collect();
        kinds.sort_unstable();
        assert_eq!(kinds, [[(0, false); 2], [(0, true); 2], [(1, false); 2], [(1, true); 2]].concat());
    }
}

#[test]
fn moves_under_load_pause_briefly_and_fail_no_request() {
    let modes: [&[(&str, &str)]; 4] = [
        &[("internal.segment.bytes", "20000")],
        &[("remote.wal.storage.enable", "false")],
        &[("remote.wal.ack", "object")],
        &[("flush.messages", "1")],
    ];
    for (seed, configs) in sample_seeds(1..=5).flat_map(|seed| modes.map(|configs| (seed, configs))) {
        let mut cluster = start(seed, ClusterSpec::default(), 1, configs);
        let history = History::new();
        let tp = partition(0);
        cluster.spawn_producer(&history, Workload { in_flight: 5, ..Workload::steady(&tp, "all", Acks::All) });
        cluster.spawn_producer(&history, Workload { in_flight: 5, ..Workload::steady(&tp, "leader", Acks::Leader) });
        let kafka = KafkaClient::new("reader", &cluster.hosts());
        let consumer = Consumer::new(kafka, history.clone(), &tp, FetchSource::Leader);
        cluster.world.spawn_client(&cluster.client_machine, consumer.clone().run());
        cluster.world.run_for(SECOND / 2);
        let failures = || {
            let failed =
                |kind| cluster.metric(&format!("kafka_server_brokertopicmetrics_failed{kind}requests_total"), "");
            (
                failed("produce"),
                failed("fetch"),
                cluster.metric("kafka_network_requestmetrics_errors_total", "NOT_LEADER"),
            )
        };
        let failures_before = failures();
        let acknowledged_before = acknowledged(&history, &tp);
        for round in 0..12 {
            let pause = move_to_other_shard(&cluster, round % 2, &tp);
            assert!(pause < SECOND / 10, "seed {seed}, {configs:?}: paused for {pause:?}");
            let before = acknowledged(&history, &tp);
            let has_resumed = cluster.world.run_until(SECOND / 10, |_| acknowledged(&history, &tp) > before + 30);
            assert!(has_resumed.is_ok(), "seed {seed}, {configs:?}: writes stalled after move {round}");
        }
        assert!(acknowledged(&history, &tp) > acknowledged_before + 50);
        assert_eq!(failures(), failures_before, "seed {seed}, {configs:?}");
        checks::finish(&mut cluster, &history, &[consumer]);
    }
}

/// Each round lets the move advance by one more operation before the crash, until it completes first.
#[test]
fn crash_at_any_step_of_a_move_loses_nothing() {
    for seed in sample_seeds(1..=4) {
        let (crash, configs): (_, &[(&str, &str)]) =
            if seed % 2 == 0 { (Crash::Kill, &[]) } else { (Crash::PowerLoss, &[("flush.messages", "1")]) };
        let mut cluster = start(seed, ClusterSpec { brokers: 1, ..ClusterSpec::default() }, 1, configs);
        let history = History::new();
        let tp = partition(0);
        cluster.spawn_producer(&history, Workload::steady(&tp, "writer", Acks::All));
        for operations in 1.. {
            assert!(operations < 200, "seed {seed}: the move should complete");
            let before = acknowledged(&history, &tp);
            cluster.world.run_until(MINUTE, |_| acknowledged(&history, &tp) > before + 5).expect("writes resume");
            let kafka = KafkaClient::new("mover", &cluster.hosts());
            let id = cluster.brokers[0].id;
            let moved = tp.clone();
            let to = 1 - shard_of(&cluster, 0, &tp);
            let moving = async move { request_move(&kafka, id, moved, to).await };
            let moving = cluster.world.spawn_client(&cluster.client_machine, moving);
            let end = cluster.world.operations() + operations;
            cluster.world.run_until(MINUTE, |world| world.operations() >= end).expect("the cluster is active");
            let has_completed = moving.take().flatten().is_some_and(|response| response.error_code == 0);
            cluster.crash_broker(0, crash);
            cluster.start_broker(0);
            if has_completed {
                assert!(operations > 10, "a move takes several operations");
                break;
            }
        }
        checks::finish(&mut cluster, &history, &[]);
    }
}

#[test]
fn balancer_evens_out_hot_partitions_that_share_a_shard() {
    for is_enabled in [true, false] {
        let spec = ClusterSpec {
            brokers: 1,
            configs: vec![("shard.balance.enable", is_enabled.to_string())],
            adjust_config: Some(|config| config.shard_balance_interval = SECOND * 3 / 10),
            ..ClusterSpec::default()
        };
        let mut cluster = start(2, spec, 8, &[]);
        let history = History::new();
        let hot: Vec<_> = (0..8).map(partition).filter(|tp| shard_of(&cluster, 0, tp) == 0).collect();
        for tp in &hot {
            let steady = Workload::steady(tp, &format!("w{}", tp.1), Acks::All);
            let records = 3..4;
            let value_bytes = 3000..3001;
            let pause = SECOND / 100..SECOND / 99;
            cluster.spawn_producer(&history, Workload { records, value_bytes, pause, ..steady });
        }
        cluster.world.run_for(2 * SECOND);
        let moved = hot.iter().filter(|tp| shard_of(&cluster, 0, tp) == 1).count();
        let expected = if is_enabled { 2 } else { 0 };
        assert_eq!((hot.len(), moved), (4, expected));
        assert_eq!(cluster.metric("sakia_shard_moves_total", "moved"), u64::from_usize(expected));
        checks::finish(&mut cluster, &history, &[]);
    }
}

#[test]
fn move_that_cannot_drain_is_abandoned_and_invalid_moves_are_rejected() {
    let mut cluster = start(3, ClusterSpec::default(), 1, &[]);
    let history = History::new();
    let tp = partition(0);
    let code = |tp: &TopicPartition, shard| ErrorCode::from_wire(try_move(&cluster, 0, tp, shard).error_code);
    assert_eq!([code(&tp, 2), code(&tp, -1)], [ErrorCode::InvalidRequest; 2]);
    assert_eq!([code(&partition(1), 0), code(&("none".to_owned(), 0), 0)], [ErrorCode::UnknownTopicOrPartition; 2]);

    cluster.spawn_producer(&history, Workload::steady(&tp, "writer", Acks::All));
    let leader = checks::leader_of(&cluster, &tp);
    let shard = shard_of(&cluster, leader, &tp);
    cluster.brokers[leader].machine.disk().slow(2 * SECOND);
    cluster.world.run_for(SECOND / 10);
    assert_eq!(try_move(&cluster, leader, &tp, 1 - shard).error_code, ErrorCode::RequestTimedOut.code());
    assert_eq!(shard_of(&cluster, leader, &tp), shard);
    checks::finish(&mut cluster, &history, &[]);
}
