//! Kafka's deployment shapes: named listeners, combined nodes, and directories that Kafka has written to.

use std::path::Path;
use std::time::Duration;

use sakia_io::sim::{Crash, World};
use sakia_io::{TaskPriority, fs};
use sakia_network::peer::{PeerAddress, PeerClient};
use sakia_protocol::api::Request;
use sakia_protocol::api::error::ErrorCode;
use sakia_protocol::messages::describe_cluster::DescribeClusterRequest;
use sakia_protocol::messages::describe_topic_partitions::{DescribeTopicPartitionsRequest, TopicRequest};
use sakia_protocol::messages::fetch::{FetchPartition, FetchRequest, FetchTopic};
use sakia_protocol::messages::find_coordinator::FindCoordinatorRequest;
use sakia_protocol::messages::metadata::{MetadataRequest, MetadataRequestTopic};

use crate::checkers::checks;
use crate::checkers::history::{Acks, History, TopicPartition};
use crate::harness::MINUTE;
use crate::harness::client::{KafkaClient, REQUEST_TIMEOUT};
use crate::harness::cluster::{Cluster, ClusterSpec};
use crate::workloads::producer::{self, Workload};

const CLIENT_PORT: u16 = 9092;
const EXTERNAL_PORT: u16 = 9094;

/// What `kafka-storage format` writes for node 1.
const FORMATTED: [(&str, &str); 3] = [
    (
        "/data/meta.properties",
        "#\n#Mon Jan 05 10:00:00 UTC 2026\ncluster.id=q1Sh-9_ISia_zwGINzRvyQ\ndirectory.id=b8tRS7h4TJ2Vt43Dp85v2A\n\
         node.id=1\nversion=1\n",
    ),
    ("/data/bootstrap.checkpoint", "records"),
    ("/data/__cluster_metadata-0/00000000000000000000-0000000000.checkpoint", "records"),
];

/// Creates a cluster of combined nodes without starting it. The hosts of the EXTERNAL listener cannot be reached.
pub fn combined_cluster(nodes: usize) -> Cluster {
    let mut cluster = Cluster::new(1, &ClusterSpec { brokers: nodes, ..ClusterSpec::default() });
    cluster.controllers.clear();
    let voters: Vec<String> = (1..=nodes).map(|id| format!("{id}@az{id}:9093")).collect();
    for node in &mut cluster.brokers {
        let id = node.id;
        node.set_properties(&[
            ("process.roles", "broker,controller"),
            ("controller.quorum.voters", &voters.join(",")),
            ("listeners", "EXTERNAL://:9094,CLIENT://:9092,INTERNAL://:9091,CONTROLLER://:9093"),
            ("advertised.listeners", &format!("EXTERNAL://public{id}:443,CLIENT://az{id}:9092,INTERNAL://az{id}:9091")),
            ("inter.broker.listener.name", "INTERNAL"),
            (
                "listener.security.protocol.map",
                "EXTERNAL:PLAINTEXT,CLIENT:PLAINTEXT,INTERNAL:PLAINTEXT,CONTROLLER:PLAINTEXT",
            ),
        ]);
    }
    cluster
}

fn call<R: Request + 'static>(cluster: &Cluster, host: &str, port: u16, request: R, version: i16) -> R::Response {
    let address =
        PeerAddress { host: host.to_owned(), port, client_id: "test".to_owned(), max_response_bytes: 1 << 20 };
    let calling = async move {
        PeerClient::new(address, TaskPriority::Foreground).call(&request, version, REQUEST_TIMEOUT).await
    };
    cluster.run_client(MINUTE, calling).expect("the request timed out").expect("the broker should respond")
}

/// Starts all nodes, and creates a topic with a replica on each of them.
fn start_with_topic(cluster: &mut Cluster, partitions: i32) -> Vec<TopicPartition> {
    cluster.start_missing();
    cluster.world.run_for(Duration::from_secs(5));
    let replicas = cluster.brokers.len().try_into().expect("few nodes");
    cluster.create_topic("orders", partitions, replicas, &[]);
    let partitions: Vec<_> = (0..partitions).map(|index| ("orders".to_owned(), index)).collect();
    checks::wait_full_isr(cluster, &partitions);
    partitions
}

fn write_files(cluster: &Cluster, files: &[(&'static str, &'static str)]) {
    let files = files.to_vec();
    let writing = async move {
        for (path, content) in files {
            fs::create_dir_all(Path::new(path).parent().expect("the path is absolute")).await.expect("the disk works");
            fs::replace_file(Path::new(path), content.into()).await.expect("the disk works");
        }
    };
    cluster.world.block_on(&cluster.brokers[0].machine, MINUTE, writing).expect("writing timed out");
}

fn cluster_id(cluster: &Cluster) -> String {
    call(cluster, "az1", CLIENT_PORT, DescribeClusterRequest::default(), 1).cluster_id
}

/// Starts the first node with changed properties, and returns whether it keeps running.
fn restarts_with(cluster: &mut Cluster, pairs: &[(&str, &str)]) -> bool {
    cluster.stop_broker(0);
    cluster.brokers[0].set_properties(pairs);
    cluster.start_broker(0);
    cluster.world.run_for(Duration::from_secs(5));
    !cluster.brokers[0].is_dead()
}

#[test]
#[ignore = "slow"]
fn combined_nodes_lose_nothing_in_restarts_and_power_failures() {
    let mut cluster = combined_cluster(3);
    cluster.brokers[2].set_properties(&[("metadata.log.dir", "/metadata")]);
    let tp = start_with_topic(&mut cluster, 1).remove(0);
    let history = History::new();
    let kafka = KafkaClient::new("w0", &cluster.hosts());
    let writer = producer::run(kafka, history.clone(), Workload::steady(&tp, "w0", Acks::All), cluster.world.random());
    let _writer = cluster.spawn_awaited(&history, writer);
    for (number, is_clean) in (0..3).flat_map(|number| [(number, true), (number, false)]) {
        if is_clean {
            cluster.stop_broker(number);
            assert!(cluster.brokers[number].machine.disk().content("/data/.kafka_cleanshutdown").is_ok());
        } else {
            cluster.crash_broker(number, Crash::PowerLoss);
        }
        let before = history.with(&tp, |partition| partition.acknowledged);
        let progress = |_: &World| history.with(&tp, |partition| partition.acknowledged) > before + 20;
        cluster.world.run_until(Duration::from_secs(20), progress).expect("two nodes should accept writes");
        cluster.start_broker(number);
        cluster.world.run_for(Duration::from_secs(1));
        checks::wait_full_isr(&cluster, std::slice::from_ref(&tp));
    }
    let has_metadata_log = |number: usize, dir| {
        cluster.brokers[number].machine.disk().list_dir(format!("{dir}/__cluster_metadata-0")).is_ok()
    };
    assert!(has_metadata_log(0, "/data") && has_metadata_log(2, "/metadata") && !has_metadata_log(2, "/data"));
    checks::finish(&mut cluster, &history, &[]);
}

#[test]
fn responses_have_the_addresses_of_the_listener_of_the_request() {
    let mut cluster = combined_cluster(3);
    cluster.brokers[2].set_properties(&[("advertised.listeners", "CLIENT://az3:9092,INTERNAL://az3:9091")]);
    start_with_topic(&mut cluster, 3);
    let metadata = |port, version| {
        let topics = Some(vec![MetadataRequestTopic { name: Some("orders".to_owned()), ..Default::default() }]);
        call(&cluster, "az1", port, MetadataRequest { topics, ..Default::default() }, version)
    };
    let addresses =
        |port| -> Vec<_> { metadata(port, 12).brokers.iter().map(|b| format!("{}:{}", b.host, b.port)).collect() };
    assert_eq!(addresses(CLIENT_PORT), ["az1:9092", "az2:9092", "az3:9092"]);
    assert_eq!(addresses(EXTERNAL_PORT), ["public1:443", "public2:443"]);
    let described = call(&cluster, "az3", EXTERNAL_PORT, DescribeClusterRequest::default(), 1);
    assert_eq!(described.brokers.iter().map(|broker| &broker.host).collect::<Vec<_>>(), ["public1", "public2"]);
    assert_eq!(described.controller_id, 1);

    let topic = metadata(CLIENT_PORT, 12).topics.remove(0);
    let led_by = |broker| topic.partitions.iter().position(|partition| partition.leader_id == broker).unwrap();
    for (version, error) in [(5, ErrorCode::LeaderNotAvailable), (6, ErrorCode::ListenerNotFound)] {
        let partitions = metadata(EXTERNAL_PORT, version).topics.remove(0).partitions;
        assert_eq!((partitions[led_by(3)].leader_id, partitions[led_by(3)].error_code), (-1, error.code()));
        assert_eq!((partitions[led_by(2)].leader_id, &partitions[led_by(2)].offline_replicas[..]), (2, &[3][..]));
    }
    let topics = vec![TopicRequest { name: "orders".to_owned() }];
    let request = DescribeTopicPartitionsRequest { topics, response_partition_limit: 10, cursor: None };
    assert_eq!(call(&cluster, "az1", EXTERNAL_PORT, request, 0).topics[0].partitions[led_by(3)].leader_id, -1);

    // A stale leader epoch makes the broker name the leader and its address (KIP-951).
    cluster.stop_broker(1);
    let index = led_by(2).try_into().unwrap();
    let partitions = vec![FetchPartition { partition: index, current_leader_epoch: 0, ..Default::default() }];
    let fetch = FetchRequest {
        topics: vec![FetchTopic { topic_id: topic.topic_id, partitions, ..Default::default() }],
        ..Default::default()
    };
    for (port, hosts) in [(CLIENT_PORT, ["az1", "az3"].map(Some)), (EXTERNAL_PORT, [Some("public1"), None])] {
        let response = call(&cluster, "az1", port, fetch.clone(), 16);
        let leader = response.responses[0].partitions[0].current_leader.leader_id;
        assert!(leader == 1 || leader == 3, "{response:?}");
        assert_eq!(response.node_endpoints.first().map(|node| node.host.as_str()), hosts[usize::from(leader == 3)]);
    }

    cluster.start_broker(1);
    cluster.world.run_for(Duration::from_secs(3));
    for group in ["a", "b"] {
        let find = |port| {
            let response =
                call(&cluster, "az1", port, FindCoordinatorRequest { key: group.to_owned(), ..Default::default() }, 3);
            (response.error_code == 0).then_some((response.node_id, response.host))
        };
        let (coordinator, host) = find(CLIENT_PORT).expect("the group should have a coordinator");
        assert_eq!(host, format!("az{coordinator}"));
        assert_eq!(find(EXTERNAL_PORT), (coordinator != 3).then(|| (coordinator, format!("public{coordinator}"))));
    }
}

#[test]
fn directory_that_kafka_has_only_formatted_is_adopted_with_its_cluster_id() {
    let mut cluster = combined_cluster(1);
    write_files(&cluster, &FORMATTED);
    let partitions = start_with_topic(&mut cluster, 1);
    assert_eq!(cluster_id(&cluster), "q1Sh-9_ISia_zwGINzRvyQ");
    assert!(restarts_with(&mut cluster, &[("cluster.id", "q1Sh-9_ISia_zwGINzRvyQ")]));
    checks::wait_full_isr(&cluster, &partitions);
}

#[test]
fn directory_with_data_of_kafka_is_rejected_and_left_unchanged() {
    for data in ["/data/orders-0/00000000000000000000.log", "/data/__cluster_metadata-0/leader-epoch-checkpoint"] {
        let mut cluster = combined_cluster(1);
        write_files(&cluster, &[&FORMATTED[..], &[(data, "records"), ("/data/.kafka_cleanshutdown", "{}")]].concat());
        let disk = cluster.brokers[0].machine.disk();
        let before = disk.list_dir("/data").unwrap();
        assert!(!restarts_with(&mut cluster, &[]), "{data}");
        assert_eq!(disk.list_dir("/data").unwrap(), before);
    }
}

#[test]
fn node_does_not_start_with_another_cluster_id_or_without_its_metadata_log() {
    let mut cluster = combined_cluster(1);
    assert!(restarts_with(&mut cluster, &[("cluster.id", "first")]));
    assert_eq!(cluster_id(&cluster), "first");
    assert!(!restarts_with(&mut cluster, &[("cluster.id", "second")]));
    assert!(!restarts_with(&mut cluster, &[("cluster.id", "first"), ("log.dirs", "/new,/data")]));
    assert!(restarts_with(&mut cluster, &[("metadata.log.dir", "/data")]));
    assert_eq!(cluster_id(&cluster), "first");
}
