use std::collections::BTreeMap;
use std::net::TcpListener;

use sakia_client::{Bootstrap, ClientError, OngoingReassignment};
use sakia_config::MIN_INSYNC_REPLICAS;
use sakia_metadata::image::WAL_ACK;
use sakia_protocol::api::ApiKey;
use sakia_protocol::api::error::ErrorCode;
use sakia_protocol::messages::describe_cluster::DescribeClusterBroker;
use sakia_protocol::messages::describe_log_dirs::DescribeLogDirsResult;
use sakia_protocol::messages::describe_quorum::{PartitionResult, ReplicaState};
use sakia_protocol::messages::metadata::{MetadataResponsePartition, MetadataResponseTopic};

use super::observation::BrokerStatus;
use super::*;

/// Checks a cluster of three brokers and voters, whose topic `t` has `min.insync.replicas=2`, after `change`. Returns
/// the verdict and the findings in one line.
fn assess(leader_id: i32, isr: &[i32], change: impl FnOnce(&mut Observation<'_>)) -> String {
    let brokers = [1, 2, 3].map(|broker_id| DescribeClusterBroker { broker_id, ..Default::default() });
    let replica_nodes = vec![1, 2, 3];
    let isr_nodes = isr.to_vec();
    let partitions = vec![MetadataResponsePartition { leader_id, replica_nodes, isr_nodes, ..Default::default() }];
    let topics = [MetadataResponseTopic { name: Some("t".to_owned()), partitions, ..Default::default() }];
    let voter = |replica_id| ReplicaState { replica_id, last_caught_up_timestamp: 60_000, ..Default::default() };
    let status = || BrokerStatus {
        is_read_replica: false,
        is_in_maintenance: false,
        zone_ranges: None,
        log_dirs: Ok(Vec::new()),
        metrics: Ok(String::new()),
    };
    let configs = BTreeMap::from([(MIN_INSYNC_REPLICAS.to_owned(), "2".to_owned())]);
    let mut seen = Observation {
        cluster_id: "c",
        brokers: &brokers,
        topics: &topics,
        quorum: Ok(PartitionResult { current_voters: [7, 8, 9].map(voter).into(), ..Default::default() }),
        reassignments: Ok(Vec::new()),
        topic_configs: Ok([("t".to_owned(), configs)].into()),
        statuses: [1, 2, 3].map(|id| (id, Ok(status()))).into(),
    };
    change(&mut seen);
    let report = Report::new(&seen, VOTER_LAG_MAX);
    let findings = report.health.findings.iter().map(|it| format!("; {} {}", it.check.id, it.affected.join(",")));
    format!("{}{}", report.health.status.name(), findings.collect::<String>())
}

fn assess_status(change: impl FnOnce(&mut BrokerStatus)) -> String {
    assess(1, &[1, 2, 3], |seen| change(seen.statuses[1].1.as_mut().unwrap()))
}

fn rejected(code: ErrorCode) -> ClientError {
    ClientError::Rejected { resource: "x".to_owned(), code, message: None }
}

#[test]
fn partitions_are_classified_by_their_leader_and_isr() {
    assert_eq!(assess(1, &[1, 2, 3], |_| {}), "healthy");
    assert_eq!(assess(1, &[1, 2], |_| {}), "degraded; under_replicated_partitions t-0");
    assert_eq!(assess(1, &[1], |_| {}), "unhealthy; under_min_isr_partitions t-0; under_replicated_partitions t-0");
    assert_eq!(assess(-1, &[1], |_| {}), "unhealthy; offline_partitions t-0");
}

#[test]
fn internal_topics_are_listed_last() {
    let topic = |name: &str| {
        let partitions = vec![MetadataResponsePartition { leader_id: -1, ..Default::default() }];
        MetadataResponseTopic { name: Some(name.to_owned()), partitions, ..Default::default() }
    };
    let report = assess(1, &[], |seen| seen.topics = vec![topic("__consumer_offsets"), topic("t")].leak());
    assert_eq!(report, "unhealthy; offline_partitions t-0,__consumer_offsets-0");
}

#[test]
fn zone_without_a_leader_is_only_a_note() {
    let broker =
        |broker_id| DescribeClusterBroker { broker_id, rack: Some(format!("az{broker_id}")), ..Default::default() };
    let partitions = [1, 2].map(|leader_id| MetadataResponsePartition { leader_id, ..Default::default() }).into();
    let topic = MetadataResponseTopic { name: Some("t".to_owned()), partitions, ..Default::default() };
    let report = assess(1, &[], |seen| {
        seen.brokers = Vec::from([1, 2, 3].map(broker)).leak();
        seen.topics = vec![topic].leak();
    });
    assert_eq!(report, "healthy; zones_without_leader t (az3)");
}

#[test]
fn mapped_zone_without_a_broker_is_only_a_note() {
    let report = assess_status(|status| status.zone_ranges = Some("10.0.1.0/24=us-east-1a".to_owned()));
    assert_eq!(report, "healthy; zones_without_broker us-east-1a");
}

#[test]
fn min_isr_ignores_read_replicas_and_object_acknowledgement() {
    let report = assess(1, &[1, 3], |seen| seen.statuses[2].1.as_mut().unwrap().is_read_replica = true);
    assert!(report.starts_with("unhealthy; under_min_isr"), "{report}");
    let report = assess(1, &[1], |seen| {
        seen.topic_configs.as_mut().unwrap().get_mut("t").unwrap().insert(WAL_ACK.to_owned(), "object".to_owned());
    });
    assert_eq!(report, "degraded; under_replicated_partitions t-0");
}

#[test]
fn new_replica_of_a_reassignment_is_only_a_note() {
    let topic = "t".to_owned();
    let replicas = vec![1, 2, 3];
    let ongoing = OngoingReassignment { topic, partition: 0, replicas, adding: vec![3], removing: vec![1] };
    let during = |isr: &[i32]| assess(1, isr, |seen| seen.reassignments = Ok(vec![ongoing.clone()]));
    assert_eq!([during(&[1, 2]), during(&[1, 3])], ["healthy; reassignments t-0"; 2]);
    assert!(during(&[1]).contains("under_replicated_partitions"));
}

#[test]
fn quorum_needs_a_leader_and_voters_in_sync() {
    let lag = |timestamp| {
        assess(1, &[1, 2, 3], |seen| {
            seen.quorum.as_mut().unwrap().current_voters[1].last_caught_up_timestamp = timestamp
        })
    };
    assert_eq!(lag(59_000), "healthy");
    assert_eq!([lag(50_000), lag(-1)], ["degraded; lagging_voters controller 8"; 2]);
    let fail = |code| assess(1, &[1, 2, 3], |seen| seen.quorum = Err(rejected(code)));
    assert!(fail(ErrorCode::RequestTimedOut).starts_with("unhealthy; no_controller"));
    assert!(fail(ErrorCode::ClusterAuthorizationFailed).starts_with("unknown; unchecked"));
}

#[test]
fn metrics_and_log_directories_reveal_problems() {
    for (page, expected) in [
        ("sakia_log_dirs_full 0\nkafka_server_kafkaserver_brokerstate 3", "healthy"),
        ("sakia_log_dirs_full 1", "degraded; full_log_dirs 1 on broker 2"),
        ("sakia_store_unavailable{store=\"wal0\"} 1", "degraded; unavailable_stores wal0 from broker 2"),
        ("sakia_mirror_stalled_partitions 3", "degraded; stalled_mirrors 3 on broker 2"),
        ("sakia_tier_partitions_with_gaps 3", "unhealthy; tiered_log_gaps 3 on broker 2"),
        ("sakia_limit_usage_ratio{setting=\"a.max\"} 0.79", "healthy"),
        ("sakia_limit_usage_ratio{setting=\"a.max\"} 0.8", "healthy; near_limits a.max on broker 2 (80%)"),
        ("sakia_limit_usage_ratio{setting=\"a.max\"} 1", "degraded; reached_limits a.max on broker 2"),
        ("sakia_wal_recovery_blocked{topic=\"orders\",partition=\"3\"} 1", "unhealthy; lost_wal_objects orders-3"),
        ("sakia_wal_backfill_blocked{topic=\"orders\",partition=\"3\"} 1", "unhealthy; blocked_backfills orders-3"),
        ("sakia_wal_single_zone_acknowledgement 1", "healthy; single_zone_acknowledgement broker 2"),
        ("sakia_wal_fallback_partitions 4", "healthy; fallback_partitions 4 on broker 2"),
        (
            "kafka_server_replicamanager_partitionswithlatetransactionscount 1",
            "degraded; hanging_transactions 1 on broker 2",
        ),
        ("kafka_server_kafkaserver_brokerstate 6", "degraded; brokers_not_running broker 2"),
        ("kafka_server_replicamanager_underreplicatedpartitions 2", "degraded; unlisted_partitions 2 on broker 2"),
    ] {
        assert_eq!(assess_status(|status| status.metrics = Ok(page.to_owned())), expected);
    }
    let failed = DescribeLogDirsResult { error_code: 56, log_dir: "/d".to_owned(), ..Default::default() };
    assert_eq!(assess_status(|status| status.log_dirs = Ok(vec![failed])), "degraded; offline_log_dirs /d on broker 2");
}

#[test]
fn denied_check_does_not_pass_but_a_missing_feature_does() {
    let denied = assess_status(|status| status.metrics = Err(rejected(ErrorCode::ClusterAuthorizationFailed)));
    assert!(denied.starts_with("unknown; unchecked broker 2"), "{denied}");
    let unsupported = ClientError::Unsupported { address: BrokerAddress::new("b", 1), api: ApiKey::DescribeMetrics };
    assert_eq!(assess_status(|status| status.metrics = Err(unsupported)), "healthy; no_metrics broker 2");
}

#[test]
fn hung_bootstrap_server_is_reported() {
    let silent = TcpListener::bind("127.0.0.1:0").unwrap();
    let address = BrokerAddress::from(silent.local_addr().unwrap());
    let bootstrap = Bootstrap { addresses: vec![address.clone()], ..Bootstrap::default() };
    let Err(error) = Survey::start(&bootstrap, Duration::from_millis(10)) else { panic!("nothing responds") };
    let text = Report::without_brokers(&error).to_text();
    assert!(is_unresponsive(&error) && text.contains("unhealthy") && text.contains(&address.to_string()), "{text}");
}
