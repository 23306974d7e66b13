//! Tests for stand-ins and other successors outside the ISR (R32).

use sakia_metadata::store_capability::OBJECT_ACK_FEATURE;

use super::*;

/// Returns a cluster in which broker 1 leads the only replica of a partition in object mode. The stores of broker 2 do
/// not support that mode, whereas those of broker 3 do.
fn with_sole_replica() -> Cluster {
    let mut cluster = Cluster::with_brokers(3);
    cluster.restart(3, |command| {
        command.features.insert(OBJECT_ACK_FEATURE.to_owned(), FeatureRange { min: 1, max: 2 });
    });
    cluster.unfence(3);
    cluster.create_with(&[&[1]], &[("remote.wal.ack", "object")]);
    cluster.open(0);
    cluster
}

impl Cluster {
    /// Returns the error with which the takeover was rejected, if any.
    fn take_over(&mut self, broker: i32, is_permanent: bool) -> Option<CommandError> {
        let partition_epoch = self.partition().partition_epoch;
        let takeover = Takeover { key: key(0), partition_epoch, broker: id(broker), is_permanent };
        self.apply(TakeOverPartitions { partitions: vec![takeover] }).unwrap().rejected.pop().map(|(_, error)| error)
    }

    fn return_broker(&mut self, broker: i32, change: impl FnOnce(&mut RegisterBroker)) {
        self.restart(broker, change);
        self.unfence(broker);
    }
}

#[test]
fn stand_in_needs_a_fenced_leader_and_suitable_stores() {
    let mut cluster = with_sole_replica();
    assert_eq!(cluster.take_over(3, false), Some(CommandError::ElectionNotNeeded));
    cluster.fence(1);
    assert_eq!(cluster.take_over(2, false), Some(CommandError::IneligibleReplica { broker: id(2) }));
    assert_eq!(cluster.take_over(3, true), Some(CommandError::ElectionNotNeeded));
    assert_eq!(cluster.image.choose_successor(&key(0), |_| None), Some(id(3)));
    assert_eq!(cluster.take_over(3, false), None);
    assert_eq!((cluster.partition().stand_in(), cluster.isr()), (Some(id(3)), vec![3]));
    assert!(cluster.partition().target_replicas() == [id(1)] && !cluster.partition().is_under_replicated());
}

#[test]
fn stand_in_returns_the_partition_once_the_replica_is_in_sync() {
    let mut cluster = with_sole_replica();
    cluster.apply(cluster.transfer_leadership(3)).unwrap();
    assert_eq!((cluster.partition().stand_in(), cluster.isr()), (Some(id(3)), vec![3]));
    cluster.open(0);
    cluster.return_broker(1, |_| {});
    assert!(cluster.leader() == Some(3) && !cluster.partition().is_reassignment_caught_up());
    cluster.apply(cluster.change(&[3, 1])).unwrap();
    assert!(cluster.partition().is_reassignment_caught_up());
    cluster.apply(cluster.transfer_leadership(1)).unwrap();
    assert_eq!((cluster.leader(), &cluster.partition().replicas[..]), (Some(1), &[id(1)][..]));
}

#[test]
fn recovering_stand_in_yields_only_to_a_replica_that_has_its_log() {
    for (has_log, leader) in [(true, 1), (false, 3)] {
        let mut cluster = with_sole_replica();
        cluster.fence(1);
        cluster.take_over(3, false);
        cluster.return_broker(1, |command| {
            if !has_log {
                with_new_log_dir(command);
            }
        });
        assert_eq!(cluster.leader(), Some(leader));
    }
}

#[test]
fn unclean_election_returns_the_partition_from_a_new_leader_that_cannot_recover() {
    let mut cluster = with_sole_replica();
    cluster.apply(cluster.transfer_leadership(3)).unwrap();
    cluster.elect_uncleanly();
    assert_eq!((cluster.leader(), cluster.partition().recovery), (Some(1), LeaderRecovery::Recovering));
}

#[test]
fn unclean_election_waits_for_a_replica_that_is_down_until_it_is_unregistered() {
    let mut cluster = with_sole_replica();
    cluster.fence(1);
    cluster.take_over(3, false);
    let decision = cluster.apply(ElectLeaders { election: ElectionType::Unclean, partitions: vec![key(0)] }).unwrap();
    assert_eq!(decision.rejected, [(0, CommandError::ReplicaWithLogIsDown { broker: id(1) })]);
    cluster.apply(RemoveBroker { broker: id(1) }).unwrap();
    cluster.elect_uncleanly();
    assert_eq!((cluster.leader(), cluster.partition().recovery), (Some(3), LeaderRecovery::Recovering));
}

#[test]
fn permanent_takeover_replaces_the_replica() {
    let mut cluster = with_sole_replica();
    cluster.fence(1);
    cluster.take_over(3, false);
    cluster.open(20);
    assert_eq!(cluster.take_over(3, true), None);
    cluster.apply(cluster.transfer_leadership(3)).unwrap();
    assert_eq!((cluster.partition().stand_in(), &cluster.partition().replicas[..]), (None, &[id(3)][..]));
}

/// R33: The bucket may have lost records that only the old replica has.
#[test]
fn move_completes_only_when_the_new_leader_asks_for_it() {
    let mut cluster = with_sole_replica();
    let partitions = vec![PartitionReassignment { key: key(0), replicas: Some(vec![id(3)]) }];
    cluster.apply(ReassignPartitions { partitions, allow_replication_factor_change: false }).unwrap();
    cluster.apply(cluster.transfer_leadership(3)).unwrap();
    cluster.fence(1);
    cluster.open(0);
    let stream_epoch = BrokerEpoch::new(cluster.image.index.get());
    cluster.apply(SetStreamFloor { broker: id(3), broker_epoch: cluster.epoch(3), stream_epoch, floor: 0 }).unwrap();
    cluster.apply(cluster.transfer_leadership(3)).unwrap();
    assert_eq!(cluster.partition().replicas, [id(3), id(1)], "the leader has only left a replaced stream");
    cluster.open(0);
    cluster.apply(cluster.transfer_leadership(3)).unwrap();
    assert_eq!(cluster.partition().replicas, [id(3)]);
}

#[test]
fn partition_in_replica_mode_is_never_taken_over() {
    let mut cluster = Cluster::with_brokers(2);
    cluster.create(&[&[1, 2]]);
    cluster.apply(cluster.change(&[1])).unwrap();
    let decision = cluster.apply(cluster.transfer_leadership(2)).unwrap();
    assert_eq!(decision.rejected, [(0, CommandError::IneligibleReplica { broker: id(2) })]);
    cluster.fence(1);
    assert_eq!(cluster.take_over(2, false), Some(CommandError::IneligibleReplica { broker: id(2) }));
}
