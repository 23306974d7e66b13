//! Brokers with several shards: changes of their number, their metrics, and downloads and uploads on their behalf.

use std::rc::Rc;
use std::time::Duration;

use bytes::Bytes;
use sakia_config::BrokerConfig;
use sakia_io::sim::Crash;
use sakia_protocol::batch::{BatchBuilder, Compression};
use sakia_remote::cost::Verb;
use usize_cast::FromUsize;

use crate::checkers::checks;
use crate::checkers::history::{Acks, History, TopicPartition};
use crate::harness::client::{KafkaClient, ProduceParams};
use crate::harness::cluster::{Cluster, ClusterSpec};
use crate::tests::object_ack::durability::count_sequenced_objects;
use crate::workloads::producer;
use crate::workloads::producer::Workload;

const PARTITIONS: i32 = 8;

fn ms(ms: u64) -> Duration {
    Duration::from_millis(ms)
}

/// Starts two brokers with four shards each, and creates a topic that both of them replicate.
fn start(seed: u64, adjust_config: Option<fn(&mut BrokerConfig)>) -> (Cluster, Vec<TopicPartition>) {
    let cluster = Cluster::started(seed, &ClusterSpec { shards: 4, adjust_config, ..ClusterSpec::default() });
    cluster.create_topic("orders", PARTITIONS, 2, &[("min.insync.replicas", "2")]);
    let partitions: Vec<_> = (0..PARTITIONS).map(|partition| ("orders".to_owned(), partition)).collect();
    checks::wait_full_isr(&cluster, &partitions);
    (cluster, partitions)
}

fn disable_get_hedging(config: &mut BrokerConfig) {
    config.wal.get_hedge_percent = 0;
}

fn produce(cluster: &Cluster, history: &Rc<History>, workload: Workload) {
    let kafka = KafkaClient::new(&workload.writer, &cluster.hosts());
    cluster.spawn_awaited(history, producer::run(kafka, history.clone(), workload, cluster.world.random().fork()));
}

fn produce_steadily(cluster: &Cluster, history: &Rc<History>, partitions: &[TopicPartition]) {
    for tp in partitions {
        produce(cluster, history, Workload::steady(tp, &format!("w{}", tp.1), Acks::All));
    }
}

#[test]
fn broker_restarts_with_another_number_of_shards() {
    let (mut cluster, partitions) = start(1, None);
    let history = History::new();
    produce_steadily(&cluster, &history, &partitions);
    let acknowledged = || partitions.iter().map(|tp| history.with(tp, |log| log.acknowledged)).collect::<Vec<_>>();
    cluster.world.run_for(ms(300));
    for (shards, is_clean) in [(1, false), (3, true), (5, false)] {
        for number in 0..2 {
            if is_clean {
                cluster.stop_broker(number);
            } else {
                cluster.crash_broker(number, Crash::Kill);
            }
        }
        for number in 0..2 {
            cluster.brokers[number].set_shards(shards);
            cluster.start_broker(number);
        }
        let before = acknowledged();
        let has_progressed = (0..300).any(|_| {
            cluster.world.run_for(ms(100));
            acknowledged().iter().zip(&before).all(|(now, before)| *now > before + 20)
        });
        assert!(has_progressed, "some partitions accept no writes with {shards} shards");
    }
    checks::finish(&mut cluster, &history, &[]);
}

#[test]
fn metrics_attribute_traffic_to_the_shard_of_the_connection_and_memory_to_the_owner() {
    const REQUESTS: u64 = 40;
    const VALUE_BYTES: usize = 10_000;
    let cluster = Cluster::started(4, &ClusterSpec { shards: 4, ..ClusterSpec::default() });
    let [admin, kafka] = ["admin", "writer"].map(|name| KafkaClient::new(name, &cluster.hosts()));
    // A single replica causes no fetches by followers.
    let creating = async move { admin.create_topic("single", 1, 1, &[]).await };
    cluster.run_client(ms(60_000), creating).expect("topic creation timed out");
    cluster.world.run_for(ms(2000));
    let writing = async move {
        kafka.refresh(&["single"]).await.expect("metadata should be available");
        let (id, view) = kafka.partition("single", 0).await.expect("metadata should be available");
        let leader = view.leader.expect("the partition should have a leader");
        let records = producer::encode(BatchBuilder::new(Compression::None), &[Bytes::from(vec![7; VALUE_BYTES])]);
        for _ in 0..REQUESTS {
            let batch = ProduceParams { topic: "single", id, partition: 0, acks: -1, records: &records };
            assert_eq!(kafka.produce(leader, batch).await.expect("the request should complete").error_code, 0);
        }
        // The connection stays open until the shards have published their gauges.
        sakia_io::sleep(ms(1100)).await;
        leader
    };
    let leader = cluster.run_client(ms(60_000), writing).expect("the writes timed out");
    let broker = cluster.brokers.iter().find(|broker| broker.id == leader).expect("the leader is a broker");
    let by_shard = |name: &str, label: &str| {
        [0, 1, 2, 3].map(|shard| broker.metric(&format!("sakia_shard_{name}"), &format!("shard=\"{shard}\"{label}")))
    };
    let only_shard = |values: [u64; 4], at_least: u64| {
        let shards: Vec<usize> = (0..4).filter(|shard| values[*shard] >= at_least).collect();
        assert_eq!(shards.len(), 1, "{values:?}");
        shards[0]
    };
    let written_bytes = REQUESTS * u64::from_usize(VALUE_BYTES);
    let receiver = only_shard(by_shard("received_bytes_total", ""), written_bytes);
    let owner = only_shard(by_shard("memory_bytes", ",pool=\"tail\""), 1);
    // The broker also leads one partition of the WAL metadata topic, which is placed on another shard.
    for counts in [by_shard("partitions", ""), by_shard("leaders", "")] {
        assert_eq!((counts[owner], counts.iter().sum::<u64>()), (1, 2), "{counts:?}");
    }
    assert!(by_shard("connections", "")[receiver] >= 1 && by_shard("sent_bytes_total", "")[receiver] >= REQUESTS);
    let route = if receiver == owner { ",route=\"local\"" } else { ",route=\"cross_shard\"" };
    assert_eq!(only_shard(by_shard("partition_requests_total", route), REQUESTS), receiver);
    assert_eq!(broker.metric("sakia_shard_partition_requests_total", ""), REQUESTS);

    let seconds = |shard: usize, state: &str| -> f64 {
        broker.parsed_metric("sakia_shard_time_seconds_total", &format!("shard=\"{shard}\",state=\"{state}\""))
    };
    let uptime = cluster.world.now().as_duration().as_secs_f64();
    for shard in 0..4 {
        let busy = seconds(shard, "busy");
        let idle = seconds(shard, "idle");
        assert!(0.0 < busy && busy < 0.1 && 2.0 < idle && busy + idle <= uptime, "{busy} s busy, {idle} s idle");
        assert!(shard == owner || shard == receiver || busy < seconds(owner, "busy"), "shard {shard} has no load");
    }
}

#[test]
fn most_requests_for_partitions_on_four_shards_cross_shards() {
    let (mut cluster, partitions) = start(5, None);
    let history = History::new();
    produce_steadily(&cluster, &history, &partitions);
    cluster.world.run_for(ms(1100));
    let requests = |route| cluster.metric("sakia_shard_partition_requests_total", route);
    let local = requests("local");
    let cross_shard = requests("cross_shard");
    assert!(0 < local && local < cross_shard, "{local} local and {cross_shard} cross-shard requests");
    assert!(cluster.metric("sakia_shard_mailbox_peak_messages", "") > 0);
    checks::finish(&mut cluster, &history, &[]);
}

/// Covers R26.
#[test]
fn shards_share_one_download_of_each_object_and_detect_its_corruption() {
    let (mut cluster, partitions) = start(2, Some(disable_get_hedging));
    let history = History::new();
    produce_steadily(&cluster, &history, &partitions);
    cluster.world.run_for(ms(300));
    let requests = || [Verb::Put, Verb::Get].map(|verb| cluster.attempts(verb).completed);
    let before = requests();
    cluster.world.run_for(ms(1000));
    let [puts, gets] = [0, 1].map(|verb| requests()[verb] - before[verb]);
    assert!(puts > 50 && puts.abs_diff(gets) <= 8, "{gets} GETs for {puts} PUTs");

    cluster.bucket.change_faults(|faults| faults.corrupt_gets_per_mille = 200);
    cluster.world.run_for(ms(1000));
    cluster.bucket.change_faults(|faults| faults.corrupt_gets_per_mille = 0);
    assert!(cluster.metric("sakia_wal_get_failures_total", "corrupt") > 5);
    checks::finish(&mut cluster, &history, &[]);
}

/// The broker starts a new fetch session for each group of logs that it has opened. Covers R26.
#[test]
fn restarted_follower_shares_gets_between_its_fetch_sessions() {
    let spec = ClusterSpec { shards: 4, adjust_config: Some(disable_get_hedging), ..ClusterSpec::default() };
    let mut cluster = Cluster::started(4, &spec);
    let admin = KafkaClient::new("admin", &cluster.hosts());
    let configs = &[("remote.wal.ack", "object")];
    let creating = async move { admin.create_assigned_topic("orders", vec![vec![1, 2]; 24], configs).await };
    cluster.run_client(ms(60_000), creating).expect("topic creation timed out");
    let partitions: Vec<_> = (0..24).map(|partition| ("orders".to_owned(), partition)).collect();
    checks::wait_full_isr(&cluster, &partitions);
    cluster.crash_broker(1, Crash::Kill);
    let history = History::new();
    produce_steadily(&cluster, &history, &partitions);
    cluster.world.run_for(ms(600));
    cluster.stop_clients(&history);

    cluster.start_broker(1);
    cluster.world.run_for(ms(2000));
    let objects = u64::from_usize(count_sequenced_objects(&cluster));
    let gets = cluster.brokers[1].metric("sakia_wal_object_gets_total", "");
    println!("{gets} GETs for {objects} objects");
    assert!(objects > 20 && (objects..=2 * objects).contains(&gets), "{gets} GETs for {objects} objects");
    checks::finish(&mut cluster, &history, &[]);
}

/// Covers R26.
#[test]
fn concurrent_uploads_follow_the_load() {
    let (mut cluster, partitions) = start(3, Some(|config| config.wal.put_hedge_percent = 0));
    let history = History::new();
    cluster.world.run_for(ms(2000));
    cluster.bucket.change_faults(|faults| faults.extra_latency = ms(100));
    let peak_during = |time| {
        let peak = || cluster.hosts().iter().map(|host| cluster.bucket.take_peak_concurrent_puts(host)).max();
        peak();
        cluster.world.run_for(time);
        peak().expect("the cluster has brokers")
    };
    for tp in &partitions {
        produce(&cluster, &history, Workload::steady(tp, &format!("small{}", tp.1), Acks::Leader));
    }
    assert_eq!(peak_during(ms(500)), 4, "small objects use only the base number of slots");
    for tp in &partitions {
        let steady = Workload::steady(tp, &format!("large{}", tp.1), Acks::Leader);
        produce(
            &cluster,
            &history,
            Workload { records: 1..2, value_bytes: 200_000..200_001, records_max: 8, ..steady },
        );
    }
    let peak = peak_during(ms(500));
    assert!((6..=16).contains(&peak), "{peak} concurrent PUTs");
    checks::finish(&mut cluster, &history, &[]);
}
