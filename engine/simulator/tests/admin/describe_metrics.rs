//! DescribeMetrics: the selection of families.

use sakia_io::sim::Crash;
use sakia_protocol::api::error::ErrorCode;
use sakia_protocol::messages::describe_metrics::{DescribeMetricsRequest, DescribeMetricsResponse};

use crate::harness::cluster::{Cluster, ClusterSpec};
use crate::harness::{MINUTE, SECOND};
use crate::tests::security::authorization::run;

fn describe(cluster: &Cluster, prefixes: &[&str]) -> DescribeMetricsResponse {
    let name_prefixes = Some(prefixes.iter().map(|prefix| (*prefix).to_owned()).collect());
    let request = DescribeMetricsRequest { name_prefixes };
    run(cluster, async move |admin| admin.any_peer().call(&request, 0, MINUTE).await.expect("the broker responds"))
}

fn start() -> Cluster {
    Cluster::started(1, &ClusterSpec { brokers: 1, shards: 2, ..ClusterSpec::default() })
}

#[test]
fn page_has_only_the_selected_families() {
    let cluster = start();
    let response = describe(&cluster, &["sakia_shard_leaders", "sakia_wal_objects"]);
    let page = String::from_utf8_lossy(&response.page);
    let families: Vec<&str> = sakia_metrics::samples(&page).map(|sample| sample.family).collect();
    assert_eq!(families, ["sakia_shard_leaders", "sakia_shard_leaders", "sakia_wal_objects_total"]);
    assert_eq!(describe(&cluster, &["a"; 1_000]).error_code, ErrorCode::InvalidRequest.code());
}

#[test]
fn broker_reports_that_it_cannot_reach_a_controller() {
    let mut cluster = start();
    let is_failing = |cluster: &Cluster| cluster.metric("sakia_broker_heartbeat_failing", "") == 1;
    // The broker may have started before the controller, and the gauge is updated periodically.
    cluster.world.run_for(SECOND);
    assert!(!is_failing(&cluster));
    (0..cluster.controllers.len()).for_each(|number| cluster.crash_controller(number, Crash::Kill));
    assert!(cluster.poll_until(MINUTE, || is_failing(&cluster)));
    // A broker that is registering sends no heartbeats at all.
    cluster.crash_broker(0, Crash::Kill);
    cluster.start_broker(0);
    cluster.world.run_for(10 * SECOND);
    assert!(is_failing(&cluster));
    cluster.start_missing();
    assert!(cluster.poll_until(MINUTE, || !is_failing(&cluster)));
}
