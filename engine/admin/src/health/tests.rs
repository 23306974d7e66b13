use sakia_metadata::event::{Event, TopicCreated};
use sakia_protocol::ids::BrokerId;
use sakia_protocol::messages::describe_metrics::DescribeMetricsResponse;

use super::*;
use crate::topology::Broker;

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
fn cluster_without_an_available_broker_is_unhealthy() {
    let with_broker = |status| {
        let listeners = Vec::new();
        let broker = Broker {
            id: 1,
            zone: None,
            listeners,
            status,
            is_read_replica: false,
            is_in_maintenance: false,
            impairments: None,
            replicas: 0,
            leaders: 0,
        };
        let topology = Topology { brokers: [(BrokerId::new(1), broker)].into(), counts: Default::default() };
        assess(|health| health.check_image(&Image::default(), &topology, |_| true))
    };
    assert_eq!(with_broker(BrokerStatus::Active), "healthy");
    assert_eq!(with_broker(BrokerStatus::Impaired), "degraded; impaired_brokers broker 1");
    assert!(with_broker(BrokerStatus::Unresponsive).starts_with("unhealthy; no_broker"));
}

#[test]
fn heartbeats_reveal_a_lost_controller() {
    let with_heartbeats = |is_leaderless, failing: &[u8]| {
        let broker = |(id, failing)| {
            let page = format!("{HEARTBEAT_FAILING} {failing}").into();
            BrokerMetrics::new(BrokerId::new(id), DescribeMetricsResponse { page, ..Default::default() }, 0)
        };
        let metrics = ClusterMetrics::new((1..).zip(failing).map(broker).collect(), Vec::new(), Duration::ZERO);
        assess(|health| {
            health.check_controller_contact(Some(&metrics), is_leaderless);
            metrics.brokers.iter().for_each(|broker| health.check_metrics(broker.id, &broker.page));
        })
    };
    assert_eq!([with_heartbeats(false, &[]), with_heartbeats(false, &[0, 0])], ["healthy"; 2]);
    let lost = "unhealthy; no_controller no broker is known to reach one";
    assert_eq!([with_heartbeats(false, &[1, 1]), with_heartbeats(true, &[])], [lost; 2]);
    assert!(with_heartbeats(true, &[0, 0]).starts_with("degraded; isolated_controller"));
    assert_eq!(with_heartbeats(false, &[0, 1]), "degraded; disconnected_brokers broker 2");
}

#[test]
fn gauges_neither_contradict_nor_repeat_the_image() {
    let mut partition = fixtures::partition(&[1, 2], &[1, 2]);
    partition.offline_replicas.push(BrokerId::new(2));
    let mut image = Image::default();
    image.apply(image.index, &Event::TopicCreated(TopicCreated { topic: fixtures::topic(vec![partition]).into() }));
    let topology = Topology::new(&image, true, |_| true);
    let with_gauge = |id, family| {
        assess(|health| {
            health.check_image(&image, &topology, |_| true);
            health.check_metrics(id, &format!("{family} 1"));
        })
    };
    let from_image = "unhealthy; no_broker 0 registered; offline_replicas orders-0";
    assert_eq!([with_gauge(1, UNDER_REPLICATED), with_gauge(2, OFFLINE_REPLICAS)], [from_image; 2]);
    assert_eq!(with_gauge(1, OFFLINE_REPLICAS), format!("{from_image},1 on broker 1"));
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
