//! Tests of `preferred.leader.racks`. Broker N is in rack `azN`.

use sakia_metadata::feature::FormatLevel;
use sakia_metadata::leader_ranking::PREFERRED_LEADER_RACKS;

use super::*;

fn cluster_with_racks(racks: &str) -> Cluster {
    let mut cluster = Cluster::with_brokers(4);
    cluster.create_with(&[&[1, 2, 3, 4]], &[(PREFERRED_LEADER_RACKS, racks)]);
    cluster
}

/// Returns the broker to which a preferred election would transfer the leadership.
fn preferred_election(cluster: &mut Cluster) -> Result<i32, CommandError> {
    let mut decision =
        cluster.apply(ElectLeaders { election: ElectionType::Preferred, partitions: vec![key(0)] }).unwrap();
    match decision.events.first() {
        Some(Event::LeaderTransferRequested(request)) => Ok(request.to.get()),
        _ => Err(decision.rejected.remove(0).1),
    }
}

#[test]
fn creation_and_failover_follow_the_order_of_the_racks() {
    let mut cluster = cluster_with_racks("az4, az3");
    for (leader, next) in [(4, 3), (3, 1)] {
        assert_eq!(cluster.leader(), Some(leader));
        cluster.fence(leader);
        assert_eq!(cluster.leader(), Some(next));
    }
}

#[test]
fn replica_in_a_preferred_rack_leads_only_if_it_is_in_sync() {
    let mut cluster = cluster_with_racks("az4,az3");
    cluster.apply(cluster.change(&[4, 1, 2])).unwrap();
    cluster.fence(4);
    cluster.unfence(4);
    assert_eq!(cluster.leader(), Some(1));
    assert_eq!(preferred_election(&mut cluster), Err(CommandError::ElectionNotNeeded));
    cluster.apply(cluster.change(&[1, 2, 3])).unwrap();
    assert_eq!(preferred_election(&mut cluster), Ok(3));
    cluster.apply(cluster.change(&[1, 2, 3, 4])).unwrap();
    assert_eq!(preferred_election(&mut cluster), Ok(4));
}

#[test]
fn preferred_racks_cannot_be_set_before_the_upgrade_is_finalized() {
    let set = |operation| {
        let change = ConfigChange { name: PREFERRED_LEADER_RACKS.to_owned(), operation, value: "az1".to_owned() };
        Command::from(SetConfigs { resource: ConfigResource::Topic(topic_id(1)), changes: vec![change] })
    };
    let configs = Configs::from([(PREFERRED_LEADER_RACKS.to_owned(), "az1".to_owned())]);
    let create = CreateTopic { topic_id: topic_id(1), name: "t".to_owned(), configs, assignments: Vec::new() };
    let commands = [create.into(), set(ConfigOperation::Set), set(ConfigOperation::Append)];
    assert!(commands.iter().all(|command| command.format_level() == FormatLevel::V2));
    assert_eq!(set(ConfigOperation::Delete).format_level(), FormatLevel::V1);
}
