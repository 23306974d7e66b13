//! Lifecycle rules, versioning and soft delete do not take a cluster by surprise (docs/operations/buckets.md).

use std::time::Duration;

use sakia_admin::health::Health;
use sakia_io::sim::Crash;
use sakia_remote::bucket_settings::{BucketSettings, KeepsDeleted};
use sakia_remote::cost::GIB;
use sakia_remote::owner::parse_marker_name;
use sakia_store::SimulatedBucket;

use crate::harness::cluster::{Cluster, ClusterSpec};
use crate::harness::{HOUR, SECOND};
use crate::tests::log::recovery::start_everything;
use crate::tests::tiered::tier;
use crate::tests::wal::impaired_leaders::Fixture;

const DAY: Duration = Duration::from_hours(24);

/// Returns the IDs of the health checks that fail on the metrics of the first broker.
fn findings(cluster: &Cluster) -> Vec<&'static str> {
    let mut page = String::new();
    cluster.brokers[0].registry.render(&mut page);
    let mut health = Health::default();
    health.check_metrics(1, &page);
    health.findings.iter().map(|finding| finding.check.id).collect()
}

fn has_key(bucket: &SimulatedBucket, part: &str) -> bool {
    bucket.keys().iter().any(|key| key.as_str().contains(part))
}

#[test]
#[ignore = "slow"]
fn idle_cluster_restarts_after_a_rule_has_expired_everything_older_than_a_day() {
    // Labels are renewed after the retention time, which does not follow the wall clock.
    let configs = [("remote.wal.retention.ms", "10000"), ("backup.interval.ms", "1000")];
    let mut test = tier::Fixture::idle(1, 2, 2, &[("remote.wal.ack", "object")], &configs);
    let cluster = &mut test.cluster;
    assert!(cluster.poll_until(10 * SECOND, || has_key(&cluster.bucket, "/checkpoint-")));
    let buckets = [cluster.bucket.clone(), cluster.tier.clone()];
    cluster.world.run_for(5 * SECOND);
    for _ in 0..3 {
        buckets.iter().for_each(|bucket| bucket.age(DAY));
        cluster.advance_clocks(DAY);
        cluster.world.run_for(15 * SECOND);
        let buckets = buckets.clone();
        let expiring = async move { buckets.iter().for_each(|bucket| bucket.expire(DAY)) };
        cluster.run_client(SECOND, expiring).expect("this does not wait");
    }
    for part in ["/owners/", "/label", "/checkpoint-", "/metadata/"] {
        assert!(has_key(&cluster.bucket, part), "{part} has expired: {:?}", cluster.bucket.keys());
    }

    (0..2).for_each(|broker| cluster.crash_broker(broker, Crash::Kill));
    (0..2).for_each(|broker| cluster.start_broker(broker));
    cluster.world.run_for(10 * SECOND);
    test.write(&test.tp);
    test.wait_for_local_start(100);
    assert_eq!(test.cluster.metric("sakia_store_foreign", ""), 0);
    test.finish();
}

#[test]
fn deleted_marker_is_reported_within_an_hour_and_not_written_again() {
    let cluster = Cluster::started(2, &ClusterSpec::default());
    cluster.world.run_for(SECOND);
    let deleted: Vec<_> = cluster.bucket.keys().into_iter().filter(|key| key.as_str().contains("/owners/")).collect();
    for key in &deleted {
        cluster.bucket.remove(key);
    }
    assert!(!findings(&cluster).contains(&"foreign_stores"));
    cluster.advance_clocks(HOUR);
    cluster.world.run_for(SECOND);
    assert!(findings(&cluster).contains(&"foreign_stores"));
    // A record of the ownership log may have been on its way. Only a marker makes the location usable.
    let is_marker = |key: &str| key.find("owners/").is_some_and(|start| parse_marker_name(&key[start..]).is_some());
    assert!(deleted.iter().any(|key| is_marker(key.as_str())));
    assert!(!cluster.bucket.keys().iter().any(|key| is_marker(key.as_str())));
}

#[test]
fn versioning_is_reported_and_billed_until_it_is_suspended() {
    let mut cluster = Cluster::new(3, &ClusterSpec::default());
    let settings = BucketSettings { keeps_deleted: Some(KeepsDeleted::Versioning), has_expiry_rule: true };
    cluster.bucket.change_faults(|faults| faults.settings = settings);
    start_everything(&mut cluster);
    let cluster = Fixture::write_to(cluster).cluster;
    // Returns the dollars that are billed for each uploaded GiB during two seconds.
    let measure_price = || {
        let sum = |name, label| cluster.brokers.iter().map(|node| node.parsed_metric::<f64>(name, label)).sum::<f64>();
        let read = || (sum("sakia_cost_dollars_total", "wal_deleted"), sum("sakia_wal_store_sent_bytes_total", ""));
        let (dollars_before, bytes_before) = read();
        cluster.world.run_for(2 * SECOND);
        let (dollars, bytes) = read();
        (dollars - dollars_before) / (bytes - bytes_before) * GIB
    };
    let reported = || ["versioned_buckets", "expiring_wal_buckets"].map(|id| findings(&cluster).contains(&id));

    let ratio = measure_price() / cluster.brokers[0].config().wal.prices.storage_gib_month;
    assert!((0.95..1.05).contains(&ratio), "{ratio}");
    assert_eq!(reported(), [true, true]);

    cluster.bucket.change_faults(|faults| faults.settings = BucketSettings::default());
    cluster.advance_clocks(HOUR);
    cluster.world.run_for(SECOND);
    assert_eq!((measure_price(), reported()), (0.0, [false, false]));
}
