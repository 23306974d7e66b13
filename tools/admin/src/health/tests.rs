use sakia_protocol::ids::BrokerId;
use sakia_protocol::messages::describe_cluster::DescribeClusterResponse;

use super::*;
use crate::metadata::BrokerMetadata;
use crate::metadata::tests::{partition, topic};
use crate::metrics::{BrokerMetrics, ClusterMetrics};

/// Returns the verdict and the findings in one line.
fn assess(check: impl FnOnce(&mut Health)) -> String {
    let mut health = Health::default();
    check(&mut health);
    let findings = health.findings.iter().map(|it| format!("; {} {}", it.check.id, it.affected.join(",")));
    format!("{}{}", health.status.name(), findings.collect::<String>())
}

#[test]
fn verdict_is_that_of_the_worst_finding() {
    let report = assess(|health| {
        health.check_broker(1, BrokerStatus::Fenced);
        health.check_broker(2, BrokerStatus::Active);
        health.check_partition("t", 0, PartitionHealth::Offline);
        health.check_broker(3, BrokerStatus::Fenced);
    });
    assert_eq!(report, "unhealthy; offline_partitions t-0; fenced_brokers broker 1,broker 3");
}

#[test]
fn status_of_a_broker_follows_from_its_metrics() {
    let with_page = |page: Option<&str>| {
        let id = BrokerId::new(1);
        let metadata = ClusterMetadata { brokers: [(id, BrokerMetadata::default())].into(), ..Default::default() };
        let mut topology = Topology::new(&metadata);
        topology.apply_metrics(&metrics_of(page.map(str::to_owned).into_iter()), vec![id]);
        assess(|health| health.check_metadata(&metadata, &topology))
    };
    assert_eq!(with_page(Some("")), "healthy");
    assert_eq!(with_page(Some("sakia_broker_impaired 1")), "degraded; impaired_brokers broker 1");
    assert!(with_page(None).starts_with("unhealthy; no_broker"));
}

fn metrics_of(pages: impl Iterator<Item = String>) -> ClusterMetrics {
    let brokers = (1..).zip(pages).map(|(id, page)| BrokerMetrics { id, page, history: Default::default() });
    ClusterMetrics::new(brokers.collect(), Vec::new(), Duration::ZERO)
}

#[test]
fn probes_reveal_a_lost_controller_and_the_brokers_that_it_cannot_fence() {
    // Each responding broker says whether its heartbeats fail.
    let with_heartbeats = |failing: &[bool]| {
        let brokers = [1, 2].map(|id| (BrokerId::new(id), BrokerMetadata::default())).into();
        let topics = [("t".to_owned(), topic(vec![partition(&[1], &[1]), partition(&[1, 2], &[1, 2])]).into())].into();
        let mut metadata = ClusterMetadata { brokers, topics, ..Default::default() };
        let response =
            |failing: &bool| DescribeClusterResponse { is_heartbeat_failing: *failing, ..Default::default() };
        metadata.add_probes(&(1..).map(BrokerId::new).zip(failing.iter().map(response)).collect());
        let mut health = Health::default();
        health.check_metadata(&metadata, &Topology::new(&metadata));
        for (id, failing) in (1..).zip(failing) {
            health.check_metrics(id, &format!("{HEARTBEAT_FAILING} {}", u8::from(*failing)));
        }
        Vec::from_iter(health.findings.iter().map(|it| (it.check.id, it.affected.len())))
    };
    assert_eq!(with_heartbeats(&[false, false]), []);
    assert_eq!(with_heartbeats(&[true, true]), [("no_controller", 1)]);
    assert_eq!(with_heartbeats(&[false, true]), [("disconnected_brokers", 1)]);
    assert_eq!(
        with_heartbeats(&[true]),
        [("no_controller", 1), ("unreachable_brokers", 1), ("unresponsive_partitions", 1)]
    );
    assert_eq!(with_heartbeats(&[]), [("no_broker", 1), ("unreachable_brokers", 2), ("unresponsive_partitions", 2)]);
}

#[test]
fn replicas_that_are_being_opened_degrade_the_cluster() {
    let report = assess(|health| health.check_metrics(2, "sakia_replicas_opening 888"));
    assert_eq!(report, "degraded; opening_replicas 888 on broker 2");
}

#[test]
fn bucket_settings_are_notes_unless_they_delete_tiered_records() {
    for (family, store, reason, expected) in [
        (STORE_KEEPS_DELETED, "wal0", "versioning", "healthy; versioned_buckets"),
        (STORE_KEEPS_DELETED, "tiered", "soft_delete", "healthy; soft_delete_buckets"),
        (STORE_KEEPS_DELETED, "wal0", "assumed_soft_delete", "healthy; unknown_bucket_settings"),
        (STORE_EXPIRY_RULE, "wal1", "", "healthy; expiring_wal_buckets"),
        (STORE_EXPIRY_RULE, "tiered", "", "degraded; expiring_tiered_storage"),
    ] {
        let page = format!(r#"{family}{{store="{store}",reason="{reason}"}} 1"#);
        assert_eq!(assess(|health| health.check_metrics(2, &page)), format!("{expected} {store} from broker 2"));
    }
}

#[test]
fn starved_shard_degrades_the_cluster() {
    let page = format!("{STARVED}{{shard=\"0\"}} 0\n{STARVED}{{shard=\"1\"}} 1\n");
    assert_eq!(assess(|health| health.check_metrics(2, &page)), "degraded; starved_shards shard 1 of broker 2");
}

#[test]
fn disk_is_noted_only_below_the_level_that_eviction_keeps() {
    let with_free = |usable_bytes| {
        let dir = DescribeLogDirsResult { total_bytes: 5000, reserved_bytes: 4000, usable_bytes, ..Default::default() };
        assess(|health| health.check_log_dirs(1, &[dir]))
    };
    assert_eq!([with_free(150), with_free(100)], ["healthy"; 2]);
    assert!(with_free(99).starts_with("healthy; low_disk_space"));
}
