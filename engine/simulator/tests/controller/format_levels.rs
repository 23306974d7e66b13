//! An upgrade from level 1 of `sakia.version` to level 2.
#![expect(clippy::unwrap_used, reason = "a panic fails the test")]

use std::time::Duration;

use sakia_io::sim::Crash;
use sakia_io::sleep;
use sakia_metadata::feature::FORMAT_LEVELS;
use sakia_protocol::api::Request;
use sakia_protocol::api::error::ErrorCode;
use sakia_protocol::messages::api_versions::ApiVersionsRequest;
use sakia_protocol::messages::share_fetch::ShareFetchRequest;
use sakia_protocol::messages::update_features::{FeatureUpdateKey, UpdateFeaturesRequest};

use crate::harness::client::KafkaClient;
use crate::harness::cluster::{Cluster, ClusterSpec};

const TIMEOUT: Duration = Duration::from_secs(30);
const RESTART_TIME: Duration = Duration::from_secs(3);

const UPGRADE: i8 = 1;
const UNSAFE_DOWNGRADE: i8 = 3;

fn call<R: Request + 'static>(cluster: &Cluster, request: R, version: i16) -> R::Response {
    let kafka = KafkaClient::new("operator", &cluster.hosts());
    let call = async move {
        let response = kafka.any_peer().call(&request, version, TIMEOUT).await.unwrap();
        // This lets the brokers apply any change.
        sleep(Duration::from_millis(100)).await;
        response
    };
    cluster.run_client(TIMEOUT, call).unwrap()
}

fn set_level(cluster: &Cluster, max_version_level: i16, upgrade_type: i8, validate_only: bool) -> ErrorCode {
    let feature = "sakia.version".to_owned();
    let update = FeatureUpdateKey { feature, max_version_level, upgrade_type, allow_downgrade: false };
    let request = UpdateFeaturesRequest { timeout_ms: 10_000, feature_updates: vec![update], validate_only };
    ErrorCode::from_wire(call(cluster, request, 2).error_code)
}

/// Returns the finalized level of `sakia.version` and its epoch.
fn finalized_level(cluster: &Cluster) -> (i16, i64) {
    let request = ApiVersionsRequest {
        client_software_name: "test".to_owned(),
        client_software_version: "1".to_owned(),
        ..Default::default()
    };
    let response = call(cluster, request, 4);
    let feature = response.finalized_features.iter().find(|feature| feature.name == "sakia.version").unwrap();
    (feature.max_version_level, response.finalized_features_epoch)
}

fn fetch_as_share_member(cluster: &Cluster) -> ErrorCode {
    let request = ShareFetchRequest { group_id: Some("g".into()), member_id: Some("m".into()), ..Default::default() };
    ErrorCode::from_wire(call(cluster, request, 2).error_code)
}

/// Restarts a controller as a release that supports the levels up to `max_level`.
fn restart_controller(cluster: &mut Cluster, number: usize, max_level: i16) {
    cluster.crash_controller(number, Crash::Kill);
    cluster.controllers[number].edit_config(|config| config.quorum.format_levels.max = max_level);
    cluster.start_controller(number);
    cluster.world.run_for(RESTART_TIME);
}

/// Restarts a broker as a release that supports the levels up to `max_level`.
fn restart_broker(cluster: &mut Cluster, number: usize, max_level: i16) {
    cluster.stop_broker(number);
    cluster.brokers[number].edit_config(|config| config.quorum.format_levels.max = max_level);
    cluster.start_broker(number);
    cluster.world.run_for(RESTART_TIME);
}

#[test]
fn new_level_is_finalized_only_once_every_node_supports_it_and_is_never_undone() {
    let mut cluster = Cluster::new(2, &ClusterSpec { controllers: 3, ..ClusterSpec::default() });
    for node in cluster.controllers.iter_mut().chain(&mut cluster.brokers) {
        node.edit_config(|config| config.quorum.format_levels.max = 1);
    }
    cluster.start_missing();
    cluster.world.run_for(2 * RESTART_TIME);
    for number in 0..cluster.controllers.len() {
        assert_eq!(set_level(&cluster, 2, UPGRADE, false), ErrorCode::InvalidUpdateVersion);
        restart_controller(&mut cluster, number, 2);
    }
    for number in 0..cluster.brokers.len() {
        assert_eq!(set_level(&cluster, 2, UPGRADE, false), ErrorCode::InvalidUpdateVersion);
        restart_broker(&mut cluster, number, 2);
    }
    cluster.crash_controller(2, Crash::Kill);
    cluster.world.run_for(RESTART_TIME);
    assert_eq!(set_level(&cluster, 2, UPGRADE, false), ErrorCode::InvalidUpdateVersion, "a voter is unreachable");
    restart_controller(&mut cluster, 2, 2);

    assert_eq!(set_level(&cluster, 2, UPGRADE, true), ErrorCode::None);
    assert_eq!(fetch_as_share_member(&cluster), ErrorCode::UnsupportedVersion);
    let (before, epoch_before) = finalized_level(&cluster);
    assert_eq!(set_level(&cluster, 2, UPGRADE, false), ErrorCode::None);
    assert_eq!(set_level(&cluster, 1, UNSAFE_DOWNGRADE, false), ErrorCode::InvalidUpdateVersion);
    let (after, epoch_after) = finalized_level(&cluster);
    assert_eq!((before, after), (1, 2));
    assert!(epoch_after > epoch_before);
    assert_eq!(fetch_as_share_member(&cluster), ErrorCode::None);

    restart_broker(&mut cluster, 0, 1);
    assert!(cluster.brokers[0].is_dead(), "a broker cannot be rolled back");
    restart_controller(&mut cluster, 0, 1);
    assert!(cluster.controllers[0].is_dead(), "a controller cannot be rolled back");
}

#[test]
fn new_cluster_starts_at_the_latest_level() {
    let mut cluster = Cluster::new(3, &ClusterSpec::default());
    cluster.start_missing();
    cluster.world.run_for(2 * RESTART_TIME);
    assert_eq!(finalized_level(&cluster).0, FORMAT_LEVELS.max);
}
