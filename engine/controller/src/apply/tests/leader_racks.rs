//! Tests of `preferred.leader.racks`. Broker N is in rack `azN`.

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
