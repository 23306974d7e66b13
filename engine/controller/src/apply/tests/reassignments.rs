//! Tests for partition reassignments.

use super::*;

fn numbers(brokers: &[BrokerId]) -> Vec<i32> {
    brokers.iter().map(|broker| broker.get()).collect()
}

fn with_replicas(replicas: &[i32], configs: &[(&str, &str)]) -> Cluster {
    let mut cluster = Cluster::with_brokers(5);
    cluster.create_with(&[replicas], configs);
    cluster
}

impl Cluster {
    fn try_reassign(&mut self, target: Option<&[i32]>, allow_factor_change: bool) -> Result<(), CommandError> {
        let replicas = target.map(|target| target.iter().copied().map(id).collect());
        let partitions = vec![PartitionReassignment { key: key(0), replicas }];
        let decision =
            self.apply(ReassignPartitions { allow_replication_factor_change: allow_factor_change, partitions })?;
        decision.rejected.into_iter().next().map_or(Ok(()), |(_, error)| Err(error))
    }

    fn reassign(&mut self, target: &[i32]) {
        self.try_reassign(Some(target), true).unwrap();
    }

    fn cancel(&mut self) -> Result<(), CommandError> {
        self.try_reassign(None, true)
    }

    fn set_isr(&mut self, isr: &[i32]) {
        assert_eq!(self.apply(self.change(isr)).unwrap().rejected, []);
    }

    /// Checks the replicas, and those that are being added and removed.
    #[track_caller]
    fn assert_replicas(&self, replicas: &[i32], adding: &[i32], removing: &[i32]) {
        let partition = self.partition();
        let ongoing = partition.reassignment.as_ref().map(|found| (numbers(&found.adding), numbers(&found.removing)));
        let expected = (!adding.is_empty() || !removing.is_empty()).then(|| (adding.to_vec(), removing.to_vec()));
        assert_eq!((numbers(&partition.replicas), ongoing), (replicas.to_vec(), expected));
    }
}

#[test]
fn reassignment_completes_when_every_new_replica_is_in_sync() {
    let mut cluster = with_replicas(&[1, 2, 3], &[]);
    cluster.reassign(&[4, 1, 5]);
    cluster.assert_replicas(&[4, 1, 5, 2, 3], &[4, 5], &[2, 3]);
    assert!(!cluster.partition().is_under_replicated());
    assert_eq!(Image::decode(&cluster.image.encode()).unwrap(), cluster.image);
    cluster.set_isr(&[1, 2, 3, 4]);
    cluster.assert_replicas(&[4, 1, 5, 2, 3], &[4, 5], &[2, 3]);
    assert_eq!((cluster.leader_epoch(), numbers(&cluster.partition().wiped_replicas)), (0, vec![5]));
    cluster.set_isr(&[1, 2, 3, 4, 5]);
    cluster.assert_replicas(&[4, 1, 5], &[], &[]);
    assert_eq!((cluster.leader(), cluster.leader_epoch(), cluster.isr()), (Some(1), 1, vec![1, 4, 5]));
}

#[test]
fn reordering_and_adding_keep_the_leader_epoch() {
    let mut cluster = with_replicas(&[1, 2], &[]);
    cluster.reassign(&[2, 1]);
    cluster.assert_replicas(&[2, 1], &[], &[]);
    cluster.reassign(&[2, 1, 3]);
    cluster.set_isr(&[1, 2, 3]);
    cluster.assert_replicas(&[2, 1, 3], &[], &[]);
    assert_eq!((cluster.leader(), cluster.leader_epoch()), (Some(1), 0));
}

#[test]
fn lowering_the_replication_factor_waits_for_all_remaining_replicas() {
    let mut cluster = with_replicas(&[1, 2, 3], &[("min.insync.replicas", "3")]);
    cluster.set_isr(&[1]);
    cluster.reassign(&[1, 2]);
    cluster.assert_replicas(&[1, 2, 3], &[], &[3]);
    cluster.set_isr(&[1, 2]);
    cluster.assert_replicas(&[1, 2], &[], &[]);
    assert_eq!(cluster.partition().elr, []);
}

#[test]
fn leader_is_removed_only_after_a_transfer_or_a_failure() {
    for fails in [false, true] {
        let mut cluster = with_replicas(&[1, 2], &[]);
        cluster.reassign(&[3, 2]);
        cluster.set_isr(&[1, 2, 3]);
        cluster.assert_replicas(&[3, 2, 1], &[3], &[1]);
        assert!(cluster.partition().is_reassignment_caught_up());
        if fails {
            cluster.fence(1);
        } else {
            cluster.apply(cluster.transfer_leadership(3)).unwrap();
        }
        cluster.assert_replicas(&[3, 2], &[], &[]);
        assert_eq!((cluster.leader(), cluster.leader_epoch(), cluster.isr()), (Some(3), 1, vec![2, 3]));
    }
}

#[test]
fn cancellation_restores_the_replicas_from_before_all_replacements() {
    let mut cluster = with_replicas(&[1, 2, 3], &[]);
    assert_eq!(cluster.cancel(), Err(CommandError::NoReassignmentInProgress));
    cluster.reassign(&[4, 2, 1]);
    cluster.reassign(&[5, 2, 1]);
    cluster.assert_replicas(&[5, 2, 1, 3, 4], &[5], &[3, 4]);
    cluster.set_isr(&[1, 4]);
    cluster.cancel().unwrap();
    cluster.assert_replicas(&[1, 2, 3], &[], &[]);
    assert_eq!((cluster.isr(), cluster.partition().wiped_replicas.len(), cluster.leader_epoch()), (vec![1], 0, 1));
}

#[test]
fn cancellation_never_drops_the_only_replica_in_sync() {
    let mut cluster = with_replicas(&[1], &[(UNCLEAN_ELECTION, "true")]);
    cluster.reassign(&[2, 3]);
    cluster.set_isr(&[1, 2]);
    cluster.fence(1);
    assert!(matches!(cluster.cancel(), Err(CommandError::InvalidAssignment { .. })));
    cluster.unfence(1);
    cluster.set_isr(&[1, 2]);
    cluster.cancel().unwrap();
    cluster.assert_replicas(&[1, 2, 3], &[], &[2, 3]);
    cluster.apply(cluster.transfer_leadership(1)).unwrap();
    cluster.assert_replicas(&[1], &[], &[]);
}

#[test]
fn new_replica_is_not_elected_in_place_of_one_that_has_the_records() {
    let mut cluster = with_replicas(&[1], &[]);
    cluster.fence(1);
    cluster.reassign(&[2]);
    assert_eq!(cluster.leader(), None);
    cluster.assert_replicas(&[2, 1], &[2], &[1]);

    let mut cluster = with_replicas(&[1, 2], &[(UNCLEAN_ELECTION, "true")]);
    cluster.set_isr(&[1]);
    cluster.reassign(&[3, 4]);
    cluster.fence(1);
    assert_eq!(cluster.leader(), Some(2));
}

#[test]
fn removal_of_a_follower_waits_until_the_leader_has_ended_its_wal_epoch() {
    let mut cluster = with_replicas(&[1, 2], &[("remote.wal.ack", "object")]);
    cluster.open(0);
    let needless = cluster.apply(cluster.transfer_leadership(1)).unwrap();
    assert!(matches!(needless.rejected[..], [(0, CommandError::IneligibleReplica { .. })]));
    cluster.reassign(&[1]);
    cluster.assert_replicas(&[1, 2], &[], &[2]);
    cluster.apply(cluster.transfer_leadership(1)).unwrap();
    cluster.assert_replicas(&[1], &[], &[]);
    assert_eq!((cluster.leader(), cluster.leader_epoch()), (Some(1), 1));
    assert_eq!(cluster.partition().wal_epochs[0].end, Some(Offset::ZERO));
}

#[test]
fn offline_object_ack_partition_moves_at_once() {
    let mut cluster = with_replicas(&[1], &[("remote.wal.ack", "object")]);
    cluster.open(0);
    cluster.fence(1);
    cluster.reassign(&[2]);
    assert_eq!((cluster.leader(), cluster.partition().wal_epochs.len()), (Some(2), 1));
    cluster.assert_replicas(&[2, 1], &[2], &[1]);
    cluster.open(0);
    cluster.apply(cluster.transfer_leadership(2)).unwrap();
    cluster.assert_replicas(&[2], &[], &[]);
}

#[test]
fn invalid_targets_are_rejected() {
    let mut cluster = with_replicas(&[1, 2], &[]);
    let mut read_replica = registration(6, 6);
    read_replica.features.insert(READ_REPLICA_FEATURE.to_owned(), FeatureRange { min: 1, max: 1 });
    cluster.apply(read_replica).unwrap();
    for target in [&[][..], &[1, 1], &[1, 7], &[1, 6]] {
        let rejected = cluster.try_reassign(Some(target), true);
        assert!(matches!(rejected, Err(CommandError::InvalidAssignment { .. })), "{target:?}");
    }
    cluster.try_reassign(Some(&[3, 4]), false).unwrap();
    let rejected = cluster.try_reassign(Some(&[1, 2, 3, 4]), false);
    assert_eq!(rejected, Err(CommandError::ReplicationFactorChanged { from: 2, to: 4 }));
}

#[test]
fn partitions_created_during_a_reassignment_get_the_target_replication_factor() {
    let mut cluster = with_replicas(&[1, 2], &[]);
    cluster.reassign(&[3, 4]);
    let assignments = vec![vec![id(1), id(2)]];
    cluster.apply(CreatePartitions { topic_id: topic_id(1), first: PartitionIndex::new(1), assignments }).unwrap();
}
