//! Coordinators with much state or expensive requests: the memory limit, and the steps that leave the shard.

use sakia_io::sim::Crash;
use sakia_io::{TaskPriority, now, sleep, spawn};
use sakia_metadata::acl::AclOperation::Describe;
use sakia_metadata::acl::Permission::Allow;
use sakia_metadata::acl::ResourceType::TransactionalId;
use sakia_network::peer::PeerClient;
use sakia_protocol::api::Request;
use sakia_protocol::api::error::ErrorCode;
use sakia_protocol::messages::consumer_group_heartbeat::ConsumerGroupHeartbeatRequest;
use sakia_protocol::messages::init_producer_id::InitProducerIdRequest;
use sakia_protocol::messages::list_transactions::ListTransactionsRequest;
use sakia_protocol::messages::offset_commit::{
    OffsetCommitRequest, OffsetCommitRequestPartition, OffsetCommitRequestTopic,
};
use sakia_protocol::messages::offset_fetch::OffsetFetchRequest;

use crate::harness::SECOND;
use crate::harness::client::{CoordinatorType, KafkaClient};
use crate::harness::cluster::{Cluster, ClusterSpec};
use crate::tests::security::authorization::{AUTHORIZER_CONFIGS, add_acls, add_users_listener, connect, run};

/// Starts one broker, with one partition for each kind of coordinator and the topic `orders`.
fn start(coordinator_bytes: usize) -> Cluster {
    let coordinator_bytes = coordinator_bytes.to_string();
    let single = [
        ("memory.coordinator.bytes", coordinator_bytes.as_str()),
        ("offsets.topic.num.partitions", "1"),
        ("offsets.topic.replication.factor", "1"),
        ("transaction.state.log.num.partitions", "1"),
        ("transaction.state.log.replication.factor", "1"),
        ("transaction.state.log.min.isr", "1"),
    ];
    let configs = single.iter().map(|(name, value)| (*name, (*value).to_owned()));
    let configs = configs.chain(AUTHORIZER_CONFIGS.map(|(name, value)| (name, value.to_owned()))).collect();
    let mut cluster = Cluster::new(35, &ClusterSpec { brokers: 1, shards: 2, configs, ..ClusterSpec::default() });
    add_users_listener(&mut cluster.brokers[0]);
    cluster.start_missing();
    run(&cluster, async |admin| {
        admin.create_topic("orders", 1, 1, &[]).await;
        while admin.commit("g", &("orders".to_owned(), 0), 0).await.is_err() {
            sleep(SECOND / 4).await;
        }
        while !init(&admin, "first").await.is_none() {
            let _ = admin.find_coordinator(CoordinatorType::Transaction, "first").await;
            sleep(SECOND / 4).await;
        }
    });
    cluster
}

async fn call<R: Request>(peer: &PeerClient, request: &R, version: i16) -> R::Response {
    peer.call(request, version, SECOND * 60).await.expect("the broker should respond")
}

async fn init(client: &KafkaClient, id: &str) -> ErrorCode {
    let transactional_id = Some(id.to_owned());
    let request = InitProducerIdRequest { transactional_id, transaction_timeout_ms: 60_000, ..Default::default() };
    ErrorCode::from_wire(call(&client.any_peer(), &request, 4).await.error_code)
}

fn long_id(number: usize) -> String {
    format!("{number:x<1000}")
}

/// Returns a commit that has each of `offsets` for the only partition.
fn commit_request(offsets: std::ops::Range<i64>, metadata: &str) -> OffsetCommitRequest {
    let entry = |committed_offset| OffsetCommitRequestPartition {
        committed_offset,
        committed_metadata: Some(metadata.to_owned()),
        ..Default::default()
    };
    let partitions = offsets.map(entry).collect();
    let topics = vec![OffsetCommitRequestTopic { name: "orders".to_owned(), partitions, ..Default::default() }];
    OffsetCommitRequest { group_id: "g".to_owned(), topics, ..Default::default() }
}

#[test]
fn pattern_is_matched_only_against_the_ids_that_the_client_may_describe() {
    run(&start(64 << 20), async |admin| {
        for number in 0..400 {
            assert_eq!(init(&admin, &long_id(number)).await, ErrorCode::None);
        }
        let list = async |peer: &PeerClient, pattern: &str| {
            let transactional_id_pattern = Some(pattern.to_owned());
            let started = now();
            let response =
                call(peer, &ListTransactionsRequest { transactional_id_pattern, ..Default::default() }, 2).await;
            assert_eq!(response.error_code, 0);
            (response.transaction_states.len(), now() - started)
        };
        let alice = connect("alice").await;
        list(&alice, "").await;
        // Each call on the blocking pool takes simulated time, so the time shows how many IDs were matched. A call
        // matches only a few IDs if the compiled pattern is large, so the first pattern is padded with `y{300}`.
        let (count, all_matched) = list(&admin.any_peer(), "39.x*|y{300}").await;
        assert_eq!(count, 11);
        let (count, none_matched) = list(&alice, "(?:.*){300}y").await;
        assert_eq!(count, 0);
        assert!(none_matched * 2 < all_matched, "{none_matched:?} and {all_matched:?}");
        add_acls(&admin, "alice", &[(Allow, Describe, TransactionalId, &long_id(391))]).await;
        assert_eq!(list(&alice, "39.x*").await.0, 1);
    });
}

#[test]
fn regex_subscription_is_matched_over_several_heartbeats_and_survives_a_restart() {
    // The simulated clock lets one step match about 50 names.
    const TOPICS: usize = 120;
    let mut cluster = start(64 << 20);
    // Sends a heartbeat with all fields, and returns the next one, which owns the assigned partitions.
    let heartbeat = async |client: &KafkaClient, request: ConsumerGroupHeartbeatRequest| loop {
        sleep(SECOND * 2).await;
        let Ok(response) = client.any_peer().call(&request, 1, SECOND).await else { continue };
        if let Some(assignment) = response.assignment {
            let topic_partitions = Some(assignment.topic_partitions);
            break ConsumerGroupHeartbeatRequest { member_epoch: response.member_epoch, topic_partitions, ..request };
        }
    };
    let owned = |request: &ConsumerGroupHeartbeatRequest| request.topic_partitions.as_ref().map_or(0, Vec::len);
    let mut request = ConsumerGroupHeartbeatRequest {
        group_id: "regex".to_owned(),
        member_id: "member".to_owned(),
        rebalance_timeout_ms: 60_000,
        subscribed_topic_regex: Some("events-.*".to_owned()),
        topic_partitions: Some(Vec::new()),
        ..Default::default()
    };
    let mut request = run(&cluster, async move |admin| {
        for number in 0..TOPICS {
            admin.create_topic(&format!("events-{number}"), 1, 1, &[]).await;
        }
        request = heartbeat(&admin, request).await;
        assert!((1..TOPICS).contains(&owned(&request)), "the first step assigned {} topics", owned(&request));
        for _ in 0..3 {
            request = heartbeat(&admin, request).await;
        }
        assert_eq!(owned(&request), TOPICS);
        request
    });
    cluster.crash_broker(0, Crash::Kill);
    cluster.start_missing();
    run(&cluster, async move |admin| {
        for _ in 0..4 {
            request = heartbeat(&admin, request).await;
            assert_eq!(owned(&request), TOPICS);
        }
    });
}

#[test]
fn full_broker_reports_its_limit_serves_existing_clients_and_expires_idle_ids() {
    let cluster = start(2 << 20);
    run(&cluster, async |admin| {
        let mut accepted = 0;
        while init(&admin, &long_id(accepted)).await.is_none() {
            accepted += 1;
            assert!(accepted < 1000);
        }
        assert_eq!(init(&admin, &long_id(accepted)).await, ErrorCode::CoordinatorNotAvailable);
        assert_eq!(init(&admin, "first").await, ErrorCode::None);
        admin.commit("g", &("orders".to_owned(), 0), 1).await.unwrap();
        sleep(SECOND * 5).await;
    });
    let usage: f64 = cluster.brokers[0].parsed_metric("sakia_limit_usage_ratio", "memory.coordinator.bytes");
    assert!(usage >= 1.0, "{usage}");
    cluster.brokers[0].machine.clock().jump_ms(61 * 60_000);
    cluster.world.run_for(SECOND * 31);
    run(&cluster, async |admin| assert_eq!(init(&admin, &long_id(1000)).await, ErrorCode::None));
}

#[test]
fn large_commits_are_written_in_order_and_loaded_again() {
    let mut cluster = start(64 << 20);
    let fetch = async |client: &KafkaClient| loop {
        let request = OffsetFetchRequest { group_id: "g".to_owned(), topics: None, ..Default::default() };
        match client.any_peer().call(&request, 7, SECOND).await {
            Ok(response) if response.error_code == 0 => break response.topics[0].partitions[0].committed_offset,
            _ => sleep(SECOND / 4).await,
        }
    };
    let hosts = cluster.hosts();
    let before = run(&cluster, async move |admin| {
        // Small commits arrive while the coordinator is on the blocking pool with large ones.
        let committers = [0..5000, 5000..5001, 6000..11_000, 11_000..11_001].map(|offsets| {
            let peer = KafkaClient::new("committer", &hosts).any_peer();
            spawn(TaskPriority::Foreground, async move {
                let count = if offsets.end - offsets.start > 1 { 3 } else { 30 };
                for _ in 0..count {
                    let response = call(&peer, &commit_request(offsets.clone(), "metadata"), 8).await;
                    assert!(response.topics[0].partitions.iter().all(|entry| entry.error_code == 0));
                }
            })
        });
        for committer in committers {
            committer.await;
        }
        fetch(&admin).await
    });
    assert!([4999, 5000, 10_999, 11_000].contains(&before), "{before}");
    cluster.crash_broker(0, Crash::Kill);
    cluster.start_missing();
    assert_eq!(run(&cluster, async move |admin| fetch(&admin).await), before);
}
