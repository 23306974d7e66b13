//! The placement of connections and replica fetchers on shards.

use std::rc::Rc;

use sakia_io::sim::{Crash, sample_seeds};
use sakia_remote::cost::Verb;

use crate::checkers::checks;
use crate::checkers::history::{Acks, History, TopicPartition};
use crate::harness::client::KafkaClient;
use crate::harness::cluster::{Cluster, ClusterSpec, Node};
use crate::harness::{MS, SECOND};
use crate::tests::log::log_dirs::acknowledged;
use crate::tests::placement::shard_moves::{shard_of, try_move};
use crate::workloads::producer::Workload;

const SHARDS: usize = 4;
const DIRECT: (&str, &str) = ("remote.wal.storage.enable", "false");

fn start(seed: u64, brokers: usize) -> Cluster {
    let adjust_config = Some((|config| config.wal.get_hedge_percent = 0) as fn(&mut sakia_config::BrokerConfig));
    Cluster::started(seed, &ClusterSpec { brokers, shards: SHARDS, adjust_config, ..ClusterSpec::default() })
}

/// Creates a topic with one partition per shard, all of which the first broker leads.
fn create_topic(cluster: &Cluster, name: &'static str, configs: &'static [(&str, &str)]) -> Vec<TopicPartition> {
    let replicas = Vec::from_iter(cluster.brokers.iter().map(|node| node.id));
    cluster.with_client("admin", async move |kafka| {
        kafka.create_assigned_topic(name, vec![replicas; SHARDS], configs).await;
    });
    let partitions = Vec::from_iter((0..).take(SHARDS).map(|partition| (name.to_owned(), partition)));
    checks::wait_full_isr(cluster, &partitions);
    partitions
}

/// Starts a producer for each partition, which pipelines about 2 MB per second.
fn produce(cluster: &Cluster, history: &Rc<History>, partitions: &[TopicPartition], acks: Acks) {
    for tp in partitions {
        let steady = Workload::steady(tp, &format!("w-{}-{}", tp.0, tp.1), acks);
        let pause = 10 * MS..11 * MS;
        cluster.spawn_producer(
            history,
            Workload { in_flight: 5, records: 3..4, value_bytes: 3000..3001, pause, ..steady },
        );
    }
}

/// Returns how much a counter of each shard grows in a second.
fn rates_by_shard(cluster: &Cluster, node: &Node, name: &str) -> [u64; SHARDS] {
    let read = || -> [u64; SHARDS] { std::array::from_fn(|shard| node.metric(name, &format!("shard=\"{shard}\""))) };
    let before = read();
    cluster.world.run_for(SECOND);
    let after = read();
    std::array::from_fn(|shard| after[shard] - before[shard])
}

#[track_caller]
fn assert_even(rates: [u64; SHARDS]) {
    let least = *rates.iter().min().expect("a broker has a shard");
    assert!(least > 100_000 && rates.iter().all(|rate| *rate < least * 7 / 4), "{rates:?}");
}

fn connections(node: &Node) -> u64 {
    node.metric("sakia_shard_connections", "")
}

#[test]
#[ignore = "slow"]
fn busy_producers_get_a_shard_each_among_idle_connections_and_keep_their_order() {
    for (seed, acks) in sample_seeds(1..=5).flat_map(|seed| [(seed, Acks::All), (seed, Acks::Leader)]) {
        let mut cluster = start(seed, 1);
        let partitions = create_topic(&cluster, "orders", &[DIRECT]);
        let idle = Vec::from_iter((0..20).map(|number| KafkaClient::new(&format!("idle{number}"), &cluster.hosts())));
        cluster.world.spawn_client(&cluster.client_machine, async move {
            for kafka in &idle {
                kafka.refresh(&["orders"]).await.unwrap();
            }
            std::future::pending::<()>().await;
        });
        let history = History::new();
        produce(&cluster, &history, &partitions, acks);
        cluster.world.run_for(SECOND);
        assert_even(rates_by_shard(&cluster, &cluster.brokers[0], "sakia_shard_received_bytes_total"));
        assert_eq!(
            connections(&cluster.brokers[0]),
            cluster.metric("kafka_server_socket_server_metrics_connection_count", "")
        );
        checks::finish(&mut cluster, &history, &[]);
    }
}

#[test]
#[ignore = "slow"]
fn direct_replication_uses_every_shard_of_both_brokers_while_another_topic_uses_the_bucket() {
    for seed in sample_seeds(1..=5) {
        let mut cluster = start(seed, 2);
        let history = History::new();
        let direct = create_topic(&cluster, "direct", &[DIRECT]);
        let uploaded = create_topic(&cluster, "uploaded", &[]);
        produce(&cluster, &history, &direct, Acks::All);
        produce(&cluster, &history, &uploaded, Acks::All);
        cluster.world.run_for(2 * SECOND);
        assert_eq!(cluster.brokers[1].metric("sakia_replica_fetcher_handovers_total", ""), 4);
        let before = cluster.bucket.ledger();
        assert_even(rates_by_shard(&cluster, &cluster.brokers[0], "sakia_shard_sent_bytes_total"));
        let requests = cluster.bucket.ledger().since(&before);
        assert!(requests.attempts(Verb::Get) <= requests.attempts(Verb::Put) + 5, "{requests:?}");
        checks::finish(&mut cluster, &history, &[]);
    }
}

#[test]
fn switch_from_local_fetchers_to_the_bucket_costs_few_extra_gets() {
    for seed in sample_seeds(1..=5) {
        let mut cluster = start(seed, 2);
        let history = History::new();
        let partitions = create_topic(&cluster, "orders", &[DIRECT]);
        produce(&cluster, &history, &partitions, Acks::All);
        let has_handed_over = |count| cluster.brokers[1].metric("sakia_replica_fetcher_handovers_total", "") >= count;
        assert!(cluster.poll_until(10 * SECOND, || has_handed_over(4)), "seed {seed}");
        let before = cluster.bucket.ledger();
        cluster.alter_topic("orders", DIRECT.0, "true");
        cluster.world.run_for(SECOND);
        assert!(has_handed_over(8), "seed {seed}");
        let requests = cluster.bucket.ledger().since(&before);
        let puts = requests.attempts(Verb::Put);
        assert!(puts > 30 && requests.attempts(Verb::Get) <= puts + 12, "seed {seed}: {requests:?}");
        checks::finish(&mut cluster, &history, &[]);
    }
}

#[test]
#[ignore = "slow"]
fn follower_replicates_without_a_pause_if_the_leader_refuses_further_connections() {
    let mut cluster = start(1, 2);
    let history = History::new();
    let partitions = create_topic(&cluster, "orders", &[DIRECT]);
    cluster.world.network().refuse_connections(&cluster.brokers[1].machine, &cluster.brokers[0].machine);
    produce(&cluster, &history, &partitions, Acks::All);
    for _ in 0..40 {
        let before = partitions.iter().map(|tp| acknowledged(&history, tp)).collect::<Vec<_>>();
        cluster.world.run_for(200 * MS);
        assert!(partitions.iter().zip(before).all(|(tp, before)| acknowledged(&history, tp) > before));
    }
    assert_eq!(cluster.metric("sakia_replica_fetcher_handovers_total", ""), 0);
    assert_eq!(cluster.metric("kafka_server_replicamanager_isrshrinks_total", ""), 0);
    cluster.world.network().heal_all();
    checks::finish(&mut cluster, &history, &[]);
}

#[test]
fn idle_follower_returns_to_one_connection() {
    let cluster = start(1, 2);
    let history = History::new();
    let partitions = create_topic(&cluster, "orders", &[DIRECT]);
    cluster.world.run_for(SECOND);
    let fetches_per_second = || {
        let fetches = || cluster.metric("kafka_network_requestmetrics_requests_total", "\"Fetch\"");
        let before = fetches();
        cluster.world.run_for(SECOND);
        fetches() - before
    };
    let at_rest = fetches_per_second();
    produce(&cluster, &history, &partitions, Acks::All);
    cluster.world.run_for(SECOND);
    cluster.stop_clients(&history);
    assert!(fetches_per_second() >= 3 * at_rest);
    cluster.world.run_for(12 * SECOND);
    assert!(fetches_per_second() <= at_rest + 1);
    assert_eq!(cluster.metric("kafka_server_replicamanager_isrshrinks_total", ""), 0);
}

#[test]
#[ignore = "slow"]
fn follower_stays_in_sync_while_its_partitions_change_their_path_and_their_shard() {
    for seed in sample_seeds(1..=3) {
        let mut cluster = start(seed, 2);
        let history = History::new();
        let partitions = create_topic(&cluster, "orders", &[DIRECT]);
        let mut random = cluster.world.random();
        produce(&cluster, &history, &partitions, Acks::All);
        for (uses_bucket, handovers) in [("false", 4), ("true", 8), ("false", 12)] {
            cluster.alter_topic("orders", DIRECT.0, uses_bucket);
            let has_switched = || cluster.brokers[1].metric("sakia_replica_fetcher_handovers_total", "") >= handovers;
            assert!(cluster.poll_until(10 * SECOND, has_switched), "seed {seed}");
            // Two partitions trade their shards, again and again, so that no shard is left without one.
            for _ in 0..5 {
                let pair = [random.pick(&partitions).clone(), random.pick(&partitions).clone()];
                let shards = pair.each_ref().map(|tp| shard_of(&cluster, 1, tp));
                for (tp, shard) in pair.iter().zip([shards[1], shards[0]]) {
                    assert_eq!(try_move(&cluster, 1, tp, shard).error_code, 0, "seed {seed}");
                }
                cluster.world.run_for(400 * MS);
            }
        }
        assert_eq!(cluster.metric("kafka_server_replicamanager_isrshrinks_total", ""), 0, "seed {seed}");
        cluster.crash_broker(0, Crash::Kill);
        checks::finish(&mut cluster, &history, &[]);
    }
}
