//! A cluster whose nodes connect to each other with SASL, in sessions that last two seconds.

use std::rc::Rc;
use std::time::Duration;

use sakia_io::sim::{Crash, World};

use crate::checkers::checks;
use crate::checkers::history::{Acks, History, TopicPartition};
use crate::harness::MINUTE;
use crate::harness::client::KafkaClient;
use crate::harness::cluster::{Cluster, ClusterSpec, Node};
use crate::harness::trace;
use crate::tests::seeds::sample_cases;
use crate::workloads::consumer::{Consumer, FetchSource};
use crate::workloads::producer::Workload;

const PASSWORD: &str = "node-secret";

/// Configures a node to authenticate with `mechanism` and `password`. Clients keep their plaintext listener.
fn enable_sasl(node: &mut Node, mechanism: &str, password: &str, is_broker: bool) {
    let advertised = format!("PLAINTEXT://{0}:9092,INTERNAL://{0}:9094", node.machine.name());
    let login = format!(
        "org.apache.kafka.common.security.plain.PlainLoginModule required username=\"node\" password=\"{password}\" \
         user_node=\"{PASSWORD}\";"
    );
    let [controller_key, internal_key] = ["controller", "internal"]
        .map(|name| format!("listener.name.{name}.{}.sasl.jaas.config", mechanism.to_lowercase()));
    let users = format!("SCRAM-SHA-512=[name=node,password={PASSWORD}]");
    let mut properties = vec![
        ("listener.security.protocol.map", "PLAINTEXT:PLAINTEXT,INTERNAL:SASL_PLAINTEXT,CONTROLLER:SASL_PLAINTEXT"),
        ("controller.listener.names", "CONTROLLER"),
        ("sasl.enabled.mechanisms", mechanism),
        ("sasl.mechanism.controller.protocol", mechanism),
        ("connections.max.reauth.ms", "2000"),
        (controller_key.as_str(), login.as_str()),
    ];
    if is_broker {
        properties.extend([
            ("listeners", "PLAINTEXT://:9092,INTERNAL://:9094"),
            ("advertised.listeners", advertised.as_str()),
            ("inter.broker.listener.name", "INTERNAL"),
            ("sasl.mechanism.inter.broker.protocol", mechanism),
            (internal_key.as_str(), login.as_str()),
        ])
    } else {
        properties.push(("initial.scram.users", users.as_str()))
    }
    node.set_properties(&properties);
}

fn new_cluster(controllers: usize, mechanism: &str) -> Cluster {
    let mut cluster = Cluster::new(1, &ClusterSpec { controllers, ..ClusterSpec::default() });
    cluster.controllers.iter_mut().for_each(|node| enable_sasl(node, mechanism, PASSWORD, false));
    cluster.brokers.iter_mut().for_each(|node| enable_sasl(node, mechanism, PASSWORD, true));
    cluster
}

/// Starts the nodes, and a producer and a consumer of one partition.
pub fn start_with_load(cluster: &mut Cluster) -> (TopicPartition, Rc<History>, Rc<Consumer>) {
    cluster.start_missing();
    let hosts = cluster.hosts();
    let tp = ("orders".to_owned(), 0);
    let history = History::new();
    let admin = KafkaClient::new("admin", &hosts);
    let create = async move {
        while admin.refresh(&[]).await.is_err() || admin.brokers_known() < 2 {
            sakia_io::sleep(Duration::from_millis(10)).await;
        }
        admin.create_topic("orders", 1, 2, &[("remote.wal.storage.enable", "false")]).await;
    };
    cluster.run_client(MINUTE, create).expect("the cluster should start");
    checks::wait_full_isr(cluster, std::slice::from_ref(&tp));
    let workload = Workload::steady(&tp, "w0", Acks::All);
    cluster.spawn_producer(&history, workload);
    let consumer = Consumer::new(KafkaClient::new("reader", &hosts), history.clone(), &tp, FetchSource::Follower);
    cluster.world.spawn_client(&cluster.client_machine, consumer.clone().run());
    (tp, history, consumer)
}

/// Replicates directly for three seconds, with enough load that connections move between two shards.
pub fn replicate_over_moved_connections(cluster: &mut Cluster) {
    cluster.brokers.iter_mut().for_each(|node| node.set_shards(2));
    let (tp, history, consumer) = start_with_load(cluster);
    cluster.create_topic("more", 8, 2, &[("remote.wal.storage.enable", "false")]);
    let partitions = Vec::from_iter((0..8).map(|partition| ("more".to_owned(), partition)).chain([tp]));
    checks::wait_full_isr(cluster, &partitions);
    for tp in &partitions[..8] {
        cluster.spawn_producer(&history, Workload::steady(tp, &format!("more{}", tp.1), Acks::All));
    }
    cluster.world.run_for(Duration::from_secs(3));
    assert!(cluster.metric("sakia_connection_moves_total", "") > 0);
    // A local fetcher whose connection had failed would have returned its partitions.
    assert_eq!(cluster.metric("sakia_replica_fetcher_handovers_total", ""), 4);
    checks::finish(cluster, &history, &[consumer]);
}

/// Returns the sum of one of Kafka's socket server metrics over `nodes`.
fn total(nodes: &[Node], name: &str) -> u64 {
    nodes.iter().map(|node| node.metric(&format!("kafka_server_socket_server_metrics_{name}_total"), "")).sum()
}

#[test]
fn sessions_are_renewed_under_load_and_the_whole_cluster_can_restart() {
    for mechanism in sample_cases(["SCRAM-SHA-512", "PLAIN"]) {
        let mut cluster = new_cluster(3, mechanism);
        let (tp, history, consumer) = start_with_load(&mut cluster);

        assert!(cluster.poll_until(MINUTE, || cluster.active_controller().is_some()));
        let controller = cluster.active_controller();
        let warnings = trace::capture_warnings(|| cluster.world.run_for(Duration::from_secs(5)));
        assert!(warnings.is_empty(), "{mechanism}: {warnings:#?}");
        assert_eq!(cluster.active_controller(), controller);
        assert_eq!(cluster.metric("kafka_server_replicamanager_isrshrinks_total", ""), 0);
        for nodes in [&cluster.brokers, &cluster.controllers] {
            assert!(total(nodes, "successful_reauthentication") >= 2, "{mechanism}");
            assert_eq!(total(nodes, "expired_connections_killed_count") + total(nodes, "failed_reauthentication"), 0);
        }

        (0..3).for_each(|number| cluster.crash_controller(number, Crash::Kill));
        (0..2).for_each(|number| cluster.crash_broker(number, Crash::Kill));
        let acknowledged = history.with(&tp, |partition| partition.acknowledged);
        cluster.start_missing();
        let progress = |_: &World| history.with(&tp, |partition| partition.acknowledged) > acknowledged + 100;
        cluster.world.run_until(MINUTE, progress).expect("writes should resume after the restart");
        checks::finish(&mut cluster, &history, &[consumer]);
    }
}

#[test]
fn sessions_are_renewed_after_their_connections_have_moved_between_shards() {
    let mut cluster = new_cluster(1, "SCRAM-SHA-512");
    replicate_over_moved_connections(&mut cluster);
    let brokers = &cluster.brokers;
    assert!(total(brokers, "successful_reauthentication") >= 4);
    assert_eq!(total(brokers, "expired_connections_killed_count") + total(brokers, "failed_reauthentication"), 0);
}

#[test]
fn both_nodes_log_a_wrong_password_without_showing_it() {
    let warnings = trace::capture_warnings(|| {
        let mut cluster = new_cluster(1, "SCRAM-SHA-512");
        enable_sasl(&mut cluster.brokers[0], "SCRAM-SHA-512", "stale-secret", true);
        cluster.start_controller(0);
        cluster.start_broker(0);
        cluster.world.run_for(Duration::from_secs(8));
        let attempts = total(&cluster.controllers, "failed_authentication");
        assert!((2..60).contains(&attempts), "{attempts} attempts; the broker should retry with a backoff");
    });
    let count = |part: &str| warnings.iter().filter(|(_, message)| message.contains(part)).count();
    assert!(count("on listener CONTROLLER: SCRAM-SHA-512: wrong password for user 'node'") > 0, "{warnings:#?}");
    assert_eq!(count("failed to authenticate with a node: the credentials were rejected"), 1, "{warnings:#?}");
    assert_eq!(count("-secret"), 0);
}
