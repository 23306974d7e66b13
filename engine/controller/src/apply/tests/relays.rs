//! Tests that the leader epoch rises with every change of a route, and with no other change of the same leader (R36).

use sakia_config::ZoneRanges;
use sakia_metadata::relay::{RELAY_DEFAULT_FEATURE, RELAY_ENABLE};

use super::*;

/// Returns whether the command starts a new leader epoch.
fn bumps(cluster: &mut Cluster, command: impl Into<Command>) -> bool {
    let before = cluster.partition().clone();
    assert_eq!(cluster.apply(command).unwrap().rejected, []);
    let after = cluster.partition();
    assert_eq!(after.leader, before.leader);
    let is_bumped = after.leader_epoch != before.leader_epoch;
    if is_bumped {
        assert_eq!(after.leader_epoch, before.leader_epoch.next());
        assert_eq!(after.partition_epoch, before.partition_epoch.next());
    }
    is_bumped
}

#[test]
fn isr_change_starts_a_leader_epoch_only_if_it_changes_a_relay() {
    for is_enabled in [false, true] {
        let mut cluster = Cluster::with_brokers(4);
        for (broker, rack) in [(3, "az2"), (4, "az1")] {
            cluster.restart(broker, |registration| registration.rack = Some(rack.to_owned()));
            cluster.unfence(broker);
        }
        cluster.create_with(&[&[1, 2, 3, 4]], &[(RELAY_ENABLE, &is_enabled.to_string())]);
        let steps: [(&[i32], bool); 5] =
            [(&[1, 2, 3], false), (&[1, 2], false), (&[1], true), (&[1, 3], true), (&[1, 2, 3], false)];
        for (isr, changes_relay) in steps {
            let change = cluster.change(isr);
            assert_eq!(bumps(&mut cluster, change), is_enabled && changes_relay, "{isr:?}");
        }
        let fence = FenceBroker { broker: id(3), broker_epoch: cluster.epoch(3) };
        assert_eq!(bumps(&mut cluster, fence), is_enabled);
    }
}

#[test]
fn order_of_an_isr_proposal_moves_no_relay() {
    let mut cluster = Cluster::with_brokers(3);
    cluster.restart(3, |registration| registration.rack = Some("az2".to_owned()));
    cluster.unfence(3);
    cluster.create_with(&[&[1, 3, 2]], &[(RELAY_ENABLE, "true")]);
    let change = cluster.change(&[1, 2, 3]);
    assert!(!bumps(&mut cluster, change));
    assert_eq!(cluster.isr(), [1, 3, 2]);
}

#[test]
fn config_change_starts_a_leader_epoch_only_if_it_changes_a_route() {
    let mut cluster = Cluster::with_brokers(2);
    cluster.create(&[&[1, 2]]);
    let topic = ConfigResource::Topic(topic_id(1));
    let steps = [
        (ConfigResource::Cluster, ZoneRanges::KEY, "10.0.0.0/24=az1", false),
        (ConfigResource::Cluster, RELAY_ENABLE, "true", true),
        (ConfigResource::Cluster, ZoneRanges::KEY, "10.0.0.0/24=az2", true),
        (topic.clone(), RELAY_ENABLE, "true", false),
        (ConfigResource::Cluster, RELAY_ENABLE, "false", false),
        (topic.clone(), WAL_ACK, "object", true),
        (topic.clone(), WAL_ACK, "replica", true),
        (topic, RELAY_ENABLE, "false", true),
    ];
    for (resource, name, value, expected) in steps {
        assert_eq!(bumps(&mut cluster, set_config(resource, name, value)), expected, "{name}={value}");
    }
}

#[test]
fn cancelled_switch_to_object_mode_leaves_no_wal_epoch() {
    let mut cluster = Cluster::with_brokers(2);
    cluster.create_with(&[&[1, 2]], &[(RELAY_ENABLE, "true")]);
    let ack_mode = |value| set_config(ConfigResource::Topic(topic_id(1)), WAL_ACK, value);
    assert!(bumps(&mut cluster, ack_mode("object")));
    assert_eq!(cluster.open(0).rejected, []);
    assert!(bumps(&mut cluster, ack_mode("replica")));
    assert_eq!(cluster.partition().wal_epochs, []);
}

#[test]
fn default_in_the_properties_of_the_leader_enables_relays() {
    let mut cluster = Cluster::with_brokers(2);
    let feature = (RELAY_DEFAULT_FEATURE.to_owned(), FeatureRange { min: 1, max: 1 });
    cluster.restart(1, |registration| registration.features.extend([feature]));
    cluster.unfence(1);
    cluster.create(&[&[1, 2]]);
    for isr in [&[1][..], &[1, 2]] {
        let change = cluster.change(isr);
        assert!(bumps(&mut cluster, change));
    }
    assert!(bumps(&mut cluster, set_config(ConfigResource::Cluster, RELAY_ENABLE, "false")));
}
