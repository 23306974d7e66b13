//! Tests each command rule, the image invariants under random commands, and the binary formats.

use std::collections::BTreeMap;
use std::sync::Arc;

use sakia_config::UNCLEAN_ELECTION;
use sakia_metadata::cluster_limit::ClusterLimit;
use sakia_metadata::event::{Event, LeaderTransferRequested};
use sakia_metadata::image::*;
use sakia_metadata::producer_ids::future_producer_ids;
use sakia_metadata::read_replica::READ_REPLICA_FEATURE;
use sakia_protocol::api::error::ErrorCode;
use sakia_protocol::batch::crc::crc32c;
use sakia_protocol::binary::DecodeError;
use sakia_protocol::ids::{
    BrokerEpoch, BrokerId, LeaderEpoch, MetadataIndex, Offset, PartitionEpoch, PartitionIndex, TopicId,
    TopicIdPartition, Uuid,
};

use super::{Decision, decide};
use crate::command::*;
use crate::error::CommandError;
use crate::limits::{PRODUCER_ID_BLOCK, TEXT_BYTES_MAX};

mod broker_health;
mod features;
mod leader_racks;
mod migration;
mod reassignments;
mod relays;
mod restarts;
mod security;
mod takeovers;
mod topic_batches;
mod wal_epochs;
mod wal_metadata;

/// A metadata image to which tests apply commands.
#[derive(Clone)]
struct Cluster {
    image: Image,
}

fn id(number: i32) -> BrokerId {
    BrokerId::new(number)
}

fn topic_id(number: u8) -> TopicId {
    Uuid::from_bytes([number; 16])
}

fn key(number: i32) -> TopicIdPartition {
    TopicIdPartition { topic_id: topic_id(1), partition: PartitionIndex::new(number) }
}

fn registration(broker: i32, process: u8) -> RegisterBroker {
    RegisterBroker {
        broker: id(broker),
        incarnation: Uuid::from_bytes([process; 16]),
        previous_broker_epoch: None,
        boot_id: Uuid::ZERO,
        log_dirs: vec![Uuid::from_bytes([200; 16])],
        rack: Some(format!("az{broker}")),
        listeners: vec![Listener {
            name: "PLAINTEXT".to_owned(),
            host: "localhost".to_owned(),
            port: 9092,
            protocol: SecurityProtocol::Plaintext,
        }],
        features: BTreeMap::new(),
    }
}

impl Cluster {
    /// Creates a cluster with `count` active brokers, numbered from 1.
    fn with_brokers(count: i32) -> Self {
        let mut cluster = Self { image: Image::default() };
        let activation =
            ActivateController { node: id(9), cluster_id: "abc".to_owned(), incarnation: Uuid::from_bytes([1; 16]) };
        cluster.apply(activation).unwrap();
        for broker in 1..=count {
            cluster.apply(registration(broker, u8::try_from(broker).unwrap())).unwrap();
            cluster.unfence(broker);
        }
        cluster
    }

    fn apply(&mut self, command: impl Into<Command>) -> Result<Decision, CommandError> {
        let index = MetadataIndex::new(self.image.index.get() + 1);
        let result = decide(&self.image, index, &command.into());
        for event in result.iter().flat_map(|decision| &decision.events) {
            self.image.apply(index, event);
        }
        self.image.advance(index);
        result
    }

    fn epoch(&self, broker: i32) -> BrokerEpoch {
        self.image.brokers[&id(broker)].epoch
    }

    fn fence(&mut self, broker: i32) -> Decision {
        let broker_epoch = self.epoch(broker);
        self.apply(FenceBroker { broker: id(broker), broker_epoch }).unwrap()
    }

    fn unfence(&mut self, broker: i32) -> Decision {
        let broker_epoch = self.epoch(broker);
        self.apply(UnfenceBroker { broker: id(broker), broker_epoch }).unwrap()
    }

    /// Creates topic 1 with the given replica assignments.
    fn create(&mut self, assignments: &[&[i32]]) {
        self.create_with(assignments, &[]);
    }

    fn create_with(&mut self, assignments: &[&[i32]], configs: &[(&str, &str)]) {
        let assignments = assignments.iter().map(|replicas| replicas.iter().copied().map(id).collect()).collect();
        let configs = configs.iter().map(|(name, value)| ((*name).to_owned(), (*value).to_owned())).collect();
        self.apply(CreateTopic { topic_id: topic_id(1), name: "orders".to_owned(), configs, assignments }).unwrap();
    }

    fn partition(&self) -> &PartitionImage {
        self.image.partition(&key(0)).unwrap()
    }

    fn isr(&self) -> Vec<i32> {
        self.partition().isr.iter().map(|member| member.broker.get()).collect()
    }

    fn leader(&self) -> Option<i32> {
        self.partition().leader.map(BrokerId::get)
    }

    fn leader_epoch(&self) -> i32 {
        self.partition().leader_epoch.get()
    }

    /// Builds the request that the current leader would send to set this ISR.
    fn change(&self, isr: &[i32]) -> AlterPartition {
        let partition = self.partition();
        let leader = partition.leader.unwrap();
        let member = |&broker: &i32| IsrMember { broker: id(broker), broker_epoch: self.epoch(broker) };
        AlterPartition {
            broker: leader,
            broker_epoch: self.epoch(leader.get()),
            changes: vec![IsrChange {
                key: key(0),
                leader_epoch: partition.leader_epoch,
                partition_epoch: partition.partition_epoch,
                isr: isr.iter().map(member).collect(),
                recovery: LeaderRecovery::Recovered,
            }],
        }
    }

    /// Builds the request that the current leader would send to transfer leadership to `to`.
    fn transfer_leadership(&self, to: i32) -> TransferLeadership {
        let partition = self.partition();
        let leader = partition.leader.unwrap();
        let transfer = LeadershipTransfer {
            key: key(0),
            leader_epoch: partition.leader_epoch,
            partition_epoch: partition.partition_epoch,
            end: Offset::ZERO,
            to: id(to),
        };
        TransferLeadership { broker: leader, broker_epoch: self.epoch(leader.get()), partitions: vec![transfer] }
    }

    fn rejection(&mut self, command: AlterPartition) -> CommandError {
        let decision = self.apply(command).unwrap();
        assert_eq!(decision.events, []);
        decision.rejected.into_iter().next().unwrap().1
    }

    fn elect_uncleanly(&mut self) {
        let decision = self.apply(ElectLeaders { election: ElectionType::Unclean, partitions: vec![key(0)] }).unwrap();
        assert_eq!(decision.rejected, []);
    }

    /// Fences a broker and registers a new process with the same ID.
    fn restart(&mut self, broker: i32, change: impl FnOnce(&mut RegisterBroker)) {
        self.fence(broker);
        let mut command = registration(broker, 100);
        change(&mut command);
        self.apply(command).unwrap();
    }
}

#[test]
fn activation_raises_the_controller_epoch_and_keeps_the_cluster_id() {
    let mut cluster = Cluster::with_brokers(0);
    let other = ActivateController { node: id(8), cluster_id: "other".to_owned(), incarnation: Uuid::ZERO };
    cluster.apply(other).unwrap();
    assert_eq!(cluster.image.controller_epoch.get(), 2);
    assert_eq!((cluster.image.controller_id, cluster.image.cluster_id.as_str()), (Some(id(8)), "abc"));
    assert_eq!(cluster.image.incarnation, Uuid::from_bytes([1; 16]));
}

#[test]
fn new_incarnation_skips_epochs_and_producer_ids_that_may_have_been_issued() {
    let mut cluster = Cluster::with_brokers(2);
    cluster.create(&[&[1, 2]]);
    let before = cluster.image.incarnation;
    let after = Uuid::from_bytes([77; 16]);
    let old = cluster.leader_epoch();
    let leader = cluster.leader();
    let producer_id = future_producer_ids(&cluster.image).start;
    cluster.apply(BeginIncarnation { before, incarnation: after }).unwrap();
    assert_eq!((cluster.image.incarnation, cluster.image.cluster_id.as_str()), (after, "abc"));
    assert_eq!((cluster.image.controller_id, cluster.image.controller_epoch.get()), (Some(id(9)), 1));
    assert_eq!((cluster.leader_epoch(), cluster.leader()), (old + 65_536, leader));
    assert_eq!(cluster.image.next_producer_id, producer_id + 65_536_000);
    let again = cluster.apply(BeginIncarnation { before, incarnation: Uuid::from_bytes([78; 16]) });
    assert_eq!(again.unwrap_err().code(), ErrorCode::InvalidRequest, "concurrent requests start only one incarnation");
    assert_eq!(cluster.image.incarnation, after);
}

#[test]
fn read_replica_and_partition_assignment_are_mutually_exclusive() {
    let mut cluster = Cluster::with_brokers(2);
    let features = BTreeMap::from([(READ_REPLICA_FEATURE.to_owned(), FeatureRange { min: 1, max: 1 })]);
    let reader = |broker, process| RegisterBroker { features: features.clone(), ..registration(broker, process) };
    cluster.apply(reader(3, 3)).unwrap();
    cluster.unfence(3);
    assert!(!cluster.image.metadata_partitions.contains_key(&id(3)), "a read replica uploads no WAL objects");
    assert_eq!(cluster.image.read_replicas().collect::<Vec<_>>(), [id(3)]);
    let assignments = vec![vec![id(1), id(3)]];
    let topic_id = topic_id(1);
    let name = "orders".to_owned();
    let configs = BTreeMap::new();
    let rejected = cluster.apply(CreateTopic { topic_id, name, configs, assignments });
    assert_eq!(rejected.unwrap_err().code(), ErrorCode::InvalidReplicaAssignment);
    cluster.create(&[&[1, 2]]);
    cluster.fence(2);
    assert_eq!(cluster.apply(reader(2, 100)).unwrap_err().code(), ErrorCode::InvalidRequest);
    cluster.fence(3);
    assert_eq!(cluster.image.read_replicas().count(), 0);
    cluster.apply(registration(3, 101)).unwrap();
    assert_eq!(cluster.image.metadata_partitions[&id(3)].get(), 2, "the broker is now a regular broker");
}

#[test]
fn proposal_from_deposed_controller_is_rejected() {
    let cluster = Cluster::with_brokers(0);
    let proposal = |epoch| Proposal {
        controller_epoch: sakia_protocol::ids::ControllerEpoch::new(epoch),
        wall_clock_ms: 0,
        command: registration(1, 1).into(),
    };
    let index = MetadataIndex::new(50);
    assert_eq!(super::decide_proposal(&cluster.image, index, &proposal(0)), Err(CommandError::NotController));
    assert!(super::decide_proposal(&cluster.image, index, &proposal(1)).is_ok());
}

#[test]
fn the_broker_epoch_is_the_index_of_the_registration_and_the_broker_is_fenced() {
    let mut cluster = Cluster::with_brokers(0);
    cluster.apply(registration(1, 1)).unwrap();
    assert_eq!(cluster.epoch(1).get(), cluster.image.index.get());
    assert!(cluster.image.brokers[&id(1)].is_fenced());
}

#[test]
fn the_same_process_may_register_again_and_keeps_its_epoch() {
    let mut cluster = Cluster::with_brokers(1);
    let epoch = cluster.epoch(1);
    let decision = cluster.apply(registration(1, 1)).unwrap();
    assert_eq!(decision.events.len(), 1);
    assert_eq!(cluster.epoch(1), epoch);
    assert!(cluster.image.brokers[&id(1)].is_active(), "broker should stay unfenced");
}

#[test]
fn duplicate_registration_is_rejected_while_broker_is_unfenced() {
    let mut cluster = Cluster::with_brokers(1);
    let rejected = cluster.apply(registration(1, 2));
    assert_eq!(rejected, Err(CommandError::DuplicateRegistration { broker: id(1) }));
    assert_eq!(rejected.unwrap_err().code(), ErrorCode::DuplicateBrokerRegistration);
}

#[test]
fn wal_metadata_partitions_are_consecutive_and_permanent() {
    let mut cluster = Cluster::with_brokers(0);
    for broker in [7, 3, 50] {
        cluster.apply(registration(broker, 1)).unwrap();
    }
    cluster.apply(RemoveBroker { broker: id(3) }).unwrap();
    cluster.apply(registration(3, 2)).unwrap();
    assert_eq!(cluster.apply(AssignMetadataPartition { broker: id(3) }).unwrap().events, []);
    let numbers: Vec<i32> = cluster.image.metadata_partitions.values().map(|number| number.get()).collect();
    assert_eq!(numbers, [1, 0, 2], "brokers 3, 7, 50");
}

#[test]
fn fencing_moves_every_leadership_in_replica_order_in_one_entry() {
    let mut cluster = Cluster::with_brokers(3);
    cluster.create(&[&[1, 3, 2], &[2, 1, 3], &[1, 2, 3]]);
    let decision = cluster.fence(1);
    assert_eq!(decision.events.len(), 4, "expected one fencing event and three partition changes");
    let leaders: Vec<_> = cluster.image.partitions().map(|(_, partition)| partition.leader).collect();
    assert_eq!(leaders, [Some(id(3)), Some(id(2)), Some(id(2))]);
    let epochs: Vec<_> = cluster.image.partitions().map(|(_, partition)| partition.leader_epoch.get()).collect();
    assert_eq!(epochs, [1, 0, 1], "an unchanged leader keeps its epoch");
    assert!(cluster.image.partitions().all(|(_, partition)| !partition.in_isr(id(1))));
    assert!(cluster.image.partitions().all(|(_, partition)| partition.partition_epoch.get() == 1));
}

#[test]
fn last_isr_member_stays_in_isr_when_fenced_and_leads_when_unfenced() {
    let mut cluster = Cluster::with_brokers(2);
    cluster.create(&[&[1, 2]]);
    cluster.fence(2);
    cluster.fence(1);
    assert_eq!((cluster.isr(), cluster.leader()), (vec![1], None));
    assert_eq!(cluster.partition().last_known_leader, Some(id(1)));
    cluster.unfence(2);
    assert_eq!(cluster.leader(), None, "a replica that is not in sync does not lead");
    let before = cluster.leader_epoch();
    cluster.unfence(1);
    assert_eq!((cluster.leader(), cluster.leader_epoch()), (Some(1), before + 1));
    assert_eq!(cluster.partition().last_known_leader, None);
}

#[test]
fn fencing_is_idempotent_and_rejects_stale_broker_epoch() {
    let mut cluster = Cluster::with_brokers(1);
    cluster.fence(1);
    assert_eq!(cluster.fence(1).events, []);
    let stale = FenceBroker { broker: id(1), broker_epoch: BrokerEpoch::new(1) };
    assert_eq!(cluster.apply(stale), Err(CommandError::StaleBrokerEpoch { broker: id(1) }));
}

#[test]
fn a_controlled_shutdown_moves_leaderships_and_a_sole_replica_is_left_without_leader() {
    let mut cluster = Cluster::with_brokers(3);
    cluster.create(&[&[1, 2], &[1, 3]]);
    cluster.fence(3);
    let broker_epoch = cluster.epoch(1);
    cluster.apply(ControlledShutdown { broker: id(1), broker_epoch }).unwrap();
    assert_eq!(cluster.image.brokers[&id(1)].state, BrokerState::ShuttingDown);
    let leaders: Vec<_> = cluster.image.partitions().map(|(_, partition)| partition.leader).collect();
    assert_eq!(leaders, [Some(id(2)), None]);
    assert!(cluster.image.partition(&key(1)).unwrap().in_isr(id(1)));
}

#[test]
fn stopping_broker_stays_in_isr_until_fenced() {
    let mut cluster = Cluster::with_brokers(2);
    cluster.create(&[&[1, 2]]);
    let broker_epoch = cluster.epoch(1);
    cluster.apply(ControlledShutdown { broker: id(1), broker_epoch }).unwrap();
    assert_eq!((cluster.isr(), cluster.leader()), (vec![1, 2], Some(2)));
    let mut alive = cluster.clone();
    alive.fence(1);
    assert_eq!((alive.isr(), alive.leader()), (vec![2], Some(2)));
    // The new leader had already lost power, but its session had not expired yet.
    cluster.fence(2);
    assert_eq!((cluster.isr(), cluster.leader()), (vec![1], None));
    cluster.fence(1);
    cluster.restart(2, |_| {});
    cluster.unfence(2);
    assert_eq!((cluster.isr(), cluster.leader()), (vec![1], None), "a broker is not elected after an unclean restart");
    let broker_epoch = cluster.epoch(1);
    cluster.restart(1, |command| command.previous_broker_epoch = Some(broker_epoch));
    cluster.unfence(1);
    assert_eq!((cluster.isr(), cluster.leader()), (vec![1], Some(1)));
}

#[test]
fn broker_restart_bumps_leader_epoch() {
    // R2 also applies when the same broker is the only candidate and is elected again.
    let mut cluster = Cluster::with_brokers(1);
    cluster.create(&[&[1]]);
    let before = cluster.leader_epoch();
    let broker_epoch = cluster.epoch(1);
    cluster.restart(1, |command| command.previous_broker_epoch = Some(broker_epoch));
    assert_eq!(cluster.leader(), None);
    cluster.unfence(1);
    assert_eq!(cluster.leader(), Some(1));
    assert!(cluster.leader_epoch() > before);
    assert_eq!(cluster.partition().recovery, LeaderRecovery::Recovered);
    assert_eq!(cluster.partition().isr, [IsrMember { broker: id(1), broker_epoch: cluster.epoch(1) }]);
}

#[test]
fn unclean_restart_removes_broker_from_isr_and_elr() {
    // This test covers R3.
    let mut cluster = Cluster::with_brokers(2);
    cluster.create_with(&[&[1, 2]], &[("min.insync.replicas", "2")]);
    cluster.fence(2);
    assert_eq!(cluster.partition().elr, [id(2)], "the high watermark does not advance below min ISR");
    cluster.restart(2, |_| {});
    assert_eq!((cluster.isr(), cluster.partition().elr.len()), (vec![1], 0));
    cluster.restart(1, |_| {});
    assert_eq!((cluster.isr(), cluster.leader()), (vec![], None));
    assert_eq!(cluster.partition().last_known_leader, Some(id(1)));
    cluster.unfence(2);
    assert_eq!(cluster.leader(), None, "only the last known leader can be elected");
    cluster.unfence(1);
    assert_eq!((cluster.isr(), cluster.leader()), (vec![1], Some(1)));
    assert_eq!(cluster.partition().recovery, LeaderRecovery::Recovering);
}

#[test]
fn elr_member_is_elected_after_unclean_restart_of_leader() {
    let mut cluster = Cluster::with_brokers(2);
    cluster.create_with(&[&[1, 2]], &[("min.insync.replicas", "2")]);
    cluster.fence(2);
    cluster.unfence(2);
    cluster.restart(1, |_| {});
    assert_eq!((cluster.isr(), cluster.leader()), (vec![2], Some(2)), "leader should be elected from the ELR");
    assert_eq!(cluster.partition().recovery, LeaderRecovery::Recovered);
    assert_eq!(cluster.partition().elr, []);
}

/// Creates partition 0 on brokers 1 and 2, both fenced, with only broker 1 in the ISR.
fn with_both_replicas_fenced() -> Cluster {
    let mut cluster = Cluster::with_brokers(2);
    cluster.create(&[&[1, 2]]);
    cluster.fence(2);
    cluster.fence(1);
    assert_eq!((cluster.isr(), cluster.leader()), (vec![1], None));
    cluster
}

fn with_new_log_dir(command: &mut RegisterBroker) {
    command.log_dirs = vec![Uuid::from_bytes([201; 16])];
}

fn unclean(before: &PartitionImage, cluster: &Cluster) -> bool {
    crate::election::is_unclean(before, cluster.partition())
}

/// Builds the report that the broker would send about its replica of partition 0.
fn replica_failure(cluster: &Cluster, broker: i32, failure: ReplicaFailure) -> FailReplicas {
    let replica = FailedReplica { key: key(0), partition_epoch: cluster.partition().partition_epoch, failure };
    FailReplicas { broker: id(broker), broker_epoch: cluster.epoch(broker), replicas: vec![replica] }
}

#[test]
fn offline_replica_loses_leadership_and_stays_out_of_the_isr_until_its_broker_restarts() {
    let mut cluster = Cluster::with_brokers(2);
    cluster.create(&[&[1, 2], &[1, 2]]);
    cluster.apply(replica_failure(&cluster, 1, ReplicaFailure::Offline)).unwrap();
    assert_eq!((cluster.isr(), cluster.leader()), (vec![2], Some(2)));
    assert_eq!(cluster.image.partition(&key(1)).unwrap().leader, Some(id(1)), "other partitions are unaffected");
    assert_eq!(Image::decode(&cluster.image.encode()).unwrap(), cluster.image);
    let rejected = cluster.apply(cluster.change(&[2, 1])).unwrap().rejected;
    assert_eq!(rejected, [(0, CommandError::IneligibleReplica { broker: id(1) })]);
    cluster.restart(1, |_| {});
    cluster.unfence(1);
    cluster.apply(cluster.change(&[2, 1])).unwrap();
    assert_eq!(cluster.isr(), [2, 1]);
}

#[test]
fn partition_waits_for_its_last_isr_member_while_that_replica_is_offline() {
    let mut cluster = Cluster::with_brokers(2);
    cluster.create(&[&[1, 2]]);
    cluster.apply(cluster.change(&[1])).unwrap();
    cluster.apply(replica_failure(&cluster, 1, ReplicaFailure::Offline)).unwrap();
    assert_eq!((cluster.isr(), cluster.leader()), (vec![], None));
    cluster.restart(1, |_| {});
    cluster.unfence(1);
    assert_eq!((cluster.leader(), cluster.partition().recovery), (Some(1), LeaderRecovery::Recovering));
}

#[test]
fn losing_one_of_several_log_dirs_wipes_only_the_reported_replicas() {
    let mut cluster = Cluster::with_brokers(2);
    let kept = Uuid::from_bytes([200; 16]);
    let lost = Uuid::from_bytes([201; 16]);
    cluster.restart(1, |command| command.log_dirs = vec![kept, lost]);
    cluster.unfence(1);
    cluster.create(&[&[1, 2], &[1, 2]]);
    cluster.fence(2);
    let previous_epoch = cluster.epoch(1);
    cluster
        .restart(1, |command| (command.log_dirs, command.previous_broker_epoch) = (vec![kept], Some(previous_epoch)));
    let report = replica_failure(&cluster, 1, ReplicaFailure::Lost);
    cluster.apply(report.clone()).unwrap();
    cluster.unfence(1);
    assert_eq!((cluster.leader(), &cluster.partition().wiped_replicas[..]), (None, &[id(1)][..]));
    let other = cluster.image.partition(&key(1)).unwrap();
    assert_eq!((other.leader, other.recovery), (Some(id(1)), LeaderRecovery::Recovered));
    cluster.unfence(2);
    cluster.elect_uncleanly();
    cluster.apply(cluster.change(&[2, 1])).unwrap();
    assert_eq!(cluster.apply(report).unwrap().rejected, [(0, CommandError::InvalidUpdateVersion)], "a delayed copy");
}

#[test]
fn unclean_election_prefers_intact_replica_over_wiped_last_leader() {
    let mut cluster = with_both_replicas_fenced();
    cluster.restart(1, with_new_log_dir);
    cluster.unfence(1);
    cluster.unfence(2);
    assert_eq!((cluster.isr(), cluster.leader()), (vec![], None), "only the missing log is known to be complete");
    assert_eq!(cluster.partition().wiped_replicas, [id(1)]);
    let before = cluster.partition().clone();
    cluster.elect_uncleanly();
    assert_eq!((cluster.isr(), cluster.leader()), (vec![2], Some(2)));
    assert!(unclean(&before, &cluster));
    assert_eq!(cluster.partition().recovery, LeaderRecovery::Recovering);
    cluster.apply(cluster.change(&[2, 1])).unwrap();
    assert_eq!(cluster.partition().wiped_replicas, [], "the replica has caught up");
}

#[test]
fn unclean_election_prefers_replica_whose_volume_has_returned_over_wiped_last_leader() {
    let mut cluster = with_both_replicas_fenced();
    cluster.restart(2, with_new_log_dir);
    cluster.restart(1, with_new_log_dir);
    cluster.restart(2, |command| command.incarnation = Uuid::from_bytes([200; 16]));
    cluster.unfence(1);
    cluster.unfence(2);
    assert_eq!(cluster.leader(), None);
    cluster.elect_uncleanly();
    assert_eq!(cluster.leader(), Some(2));
}

#[test]
fn replica_wiped_outside_isr_is_not_treated_as_intact() {
    let mut cluster = with_both_replicas_fenced();
    cluster.restart(2, with_new_log_dir);
    cluster.unfence(2);
    assert_eq!((cluster.isr(), cluster.leader()), (vec![1], None));
    cluster.restart(1, |_| {});
    assert_eq!(cluster.leader(), None, "broker 2 is wiped");
    let before = cluster.partition().clone();
    cluster.unfence(1);
    assert_eq!(cluster.leader(), Some(1), "its log directory survived the unclean shutdown");
    assert!(unclean(&before, &cluster));
}

#[test]
fn electing_eligible_replica_is_clean() {
    let mut cluster = Cluster::with_brokers(2);
    cluster.create(&[&[1, 2]]);
    let before = cluster.partition().clone();
    cluster.fence(1);
    assert_eq!(cluster.leader(), Some(2));
    assert!(!unclean(&before, &cluster));
}

#[test]
fn wiped_replicas_round_trip_through_image_encoding() {
    let mut cluster = with_both_replicas_fenced();
    cluster.restart(1, with_new_log_dir);
    let image = Image::decode(&cluster.image.encode()).unwrap();
    assert_eq!(image, cluster.image);
    assert_eq!(image.partition(&key(0)).unwrap().wiped_replicas, [id(1)]);
}

/// Regression test for seed 1291: delayed heartbeats unfenced a dead broker, it was elected, and the last in-sync
/// replica lost its eligibility.
#[test]
fn the_last_in_sync_replica_stays_eligible_when_another_eligible_one_is_elected() {
    let mut cluster = Cluster::with_brokers(2);
    cluster.create_with(&[&[1, 2]], &[("min.insync.replicas", "2")]);
    cluster.fence(1);
    assert_eq!((cluster.leader(), cluster.isr(), cluster.partition().elr.clone()), (Some(2), vec![2], vec![id(1)]));
    cluster.unfence(1);
    cluster.fence(2);
    assert_eq!((cluster.leader(), cluster.isr(), cluster.partition().elr.clone()), (Some(1), vec![1], vec![id(2)]));
    let stopped = cluster.epoch(2);
    cluster.restart(2, |command| command.previous_broker_epoch = Some(stopped));
    cluster.fence(1);
    assert_eq!(cluster.leader(), None);
    cluster.unfence(2);
    assert_eq!((cluster.leader(), cluster.isr()), (Some(2), vec![2]));
}

#[test]
fn clean_restart_keeps_elr_membership() {
    let mut cluster = Cluster::with_brokers(2);
    cluster.create_with(&[&[1, 2]], &[("min.insync.replicas", "2")]);
    let broker_epoch = cluster.epoch(2);
    cluster.restart(2, |command| command.previous_broker_epoch = Some(broker_epoch));
    assert_eq!(cluster.partition().elr, [id(2)]);
    cluster.unfence(2);
    cluster.fence(1);
    assert_eq!(cluster.leader(), Some(2));
}

#[test]
fn unclean_election_is_immediate_when_enabled() {
    let mut cluster = Cluster::with_brokers(2);
    cluster.create_with(&[&[1, 2]], &[("unclean.leader.election.enable", "true")]);
    cluster.fence(2);
    cluster.unfence(2);
    cluster.fence(1);
    assert_eq!((cluster.leader(), cluster.isr()), (Some(2), vec![2]));
    assert_eq!(cluster.partition().recovery, LeaderRecovery::Recovering);
}

fn set_config(resource: ConfigResource, name: &str, value: &str) -> SetConfigs {
    let change = ConfigChange { name: name.to_owned(), operation: ConfigOperation::Set, value: value.to_owned() };
    SetConfigs { resource, changes: vec![change] }
}

#[test]
fn enabling_unclean_elections_elects_a_leader_for_an_offline_partition() {
    for resource in [ConfigResource::Topic(topic_id(1)), ConfigResource::Cluster] {
        let mut cluster = Cluster::with_brokers(2);
        cluster.create(&[&[1, 2]]);
        cluster.fence(2);
        cluster.unfence(2);
        cluster.fence(1);
        cluster.apply(set_config(resource.clone(), UNCLEAN_ELECTION, "false")).unwrap();
        assert_eq!(cluster.leader(), None);
        let before = cluster.partition().clone();
        cluster.apply(set_config(resource, UNCLEAN_ELECTION, " TRUE")).unwrap();
        assert_eq!((cluster.leader(), cluster.partition().recovery), (Some(2), LeaderRecovery::Recovering));
        assert!(unclean(&before, &cluster));
    }
}

#[test]
fn topic_can_opt_out_of_the_cluster_default_for_unclean_elections() {
    let mut cluster = Cluster::with_brokers(2);
    cluster.create_with(&[&[1, 2]], &[(UNCLEAN_ELECTION, "false")]);
    cluster.apply(set_config(ConfigResource::Cluster, UNCLEAN_ELECTION, "true")).unwrap();
    cluster.fence(2);
    cluster.unfence(2);
    cluster.fence(1);
    assert_eq!(cluster.leader(), None);
}

#[test]
fn eligible_replica_takes_precedence_over_an_unclean_election() {
    let mut cluster = Cluster::with_brokers(3);
    cluster.create_with(&[&[1, 2, 3]], &[(UNCLEAN_ELECTION, "true"), ("min.insync.replicas", "2")]);
    for broker in [2, 3] {
        cluster.fence(broker);
        cluster.unfence(broker);
    }
    assert_eq!(cluster.partition().elr, [id(3)]);
    cluster.fence(1);
    assert_eq!((cluster.leader(), cluster.partition().recovery), (Some(3), LeaderRecovery::Recovered));
}

#[test]
fn group_configs_are_bounded_and_can_always_shrink() {
    let mut cluster = Cluster::with_brokers(1);
    let value = "1".repeat(TEXT_BYTES_MAX);
    let mut set = |group: usize, value: &str| {
        cluster.apply(set_config(ConfigResource::Group(group.to_string()), "key", value)).map(drop)
    };
    let full = ClusterLimit::GroupConfigBytes.initial_value() / TEXT_BYTES_MAX - 1;
    (0..full).for_each(|group| set(group, &value).unwrap());
    assert!(matches!(set(full, &value), Err(CommandError::LimitExceeded { .. })));
    set(0, "1").unwrap();
    set(full, &value).unwrap();
    assert_eq!(Image::decode(&cluster.image.encode()).unwrap().group_configs("0").unwrap()["key"], "1");
}

#[test]
fn isr_change_bumps_partition_epoch() {
    let mut cluster = Cluster::with_brokers(3);
    cluster.create(&[&[1, 2, 3]]);
    let command = cluster.change(&[1, 2]);
    cluster.apply(command).unwrap();
    assert_eq!((cluster.isr(), cluster.leader_epoch()), (vec![1, 2], 0));
    assert_eq!(cluster.partition().partition_epoch.get(), 1);
    let command = cluster.change(&[1, 2, 3]);
    cluster.apply(command).unwrap();
    assert_eq!(cluster.isr(), [1, 2, 3]);
}

#[test]
fn unchanged_isr_bumps_only_partition_epoch() {
    // The bump invalidates an earlier proposal whose outcome the leader does not know (R11).
    let mut cluster = Cluster::with_brokers(2);
    cluster.create(&[&[1, 2]]);
    let lost = cluster.change(&[1]);
    let command = cluster.change(&[1, 2]);
    cluster.apply(command).unwrap();
    assert_eq!((cluster.isr(), cluster.partition().partition_epoch.get()), (vec![1, 2], 1));
    assert_eq!(cluster.rejection(lost), CommandError::InvalidUpdateVersion);
}

#[test]
fn invalid_isr_changes_are_rejected_as_in_kafka() {
    let mut cluster = Cluster::with_brokers(4);
    cluster.create(&[&[1, 2, 3]]);
    let good = cluster.change(&[1, 2]);
    cluster.apply(good.clone()).unwrap();
    let invalid = |error: CommandError| assert_eq!(error.code(), ErrorCode::InvalidRequest, "{error}");
    assert_eq!(cluster.rejection(good), CommandError::InvalidUpdateVersion);
    let with = |cluster: &Cluster, isr: &[i32], change: &dyn Fn(&mut IsrChange)| {
        let mut command = cluster.change(isr);
        change(&mut command.changes[0]);
        command
    };
    let newer = with(&cluster, &[1], &|change| change.partition_epoch = PartitionEpoch::new(9));
    assert_eq!(cluster.rejection(newer), CommandError::NotController);
    let newer = with(&cluster, &[1], &|change| change.leader_epoch = LeaderEpoch::new(1));
    assert_eq!(cluster.rejection(newer), CommandError::NotController);
    let foreign = with(&cluster, &[1, 4], &|_| {});
    invalid(cluster.rejection(foreign));
    let headless = with(&cluster, &[2], &|_| {});
    invalid(cluster.rejection(headless));
    let double = with(&cluster, &[1, 2, 2], &|_| {});
    invalid(cluster.rejection(double));
    let recovering = with(&cluster, &[1], &|change| change.recovery = LeaderRecovery::Recovering);
    invalid(cluster.rejection(recovering));
    let stale = with(&cluster, &[1, 3], &|change| change.isr[1].broker_epoch = BrokerEpoch::new(1));
    assert_eq!(cluster.rejection(stale), CommandError::IneligibleReplica { broker: id(3) });
    let mut follower = cluster.change(&[1, 2]);
    follower.broker = id(2);
    follower.broker_epoch = cluster.epoch(2);
    invalid(cluster.rejection(follower));
    cluster.fence(3);
    let fenced = with(&cluster, &[1, 3], &|_| {});
    assert_eq!(cluster.rejection(fenced), CommandError::IneligibleReplica { broker: id(3) });
    let old = cluster.change(&[1, 2]);
    cluster.apply(cluster.transfer_leadership(2)).unwrap();
    assert_eq!(cluster.rejection(old), CommandError::FencedLeaderEpoch);
}

#[test]
fn partitions_are_rejected_individually_but_stale_broker_epoch_rejects_all() {
    let mut cluster = Cluster::with_brokers(2);
    cluster.create(&[&[1, 2]]);
    let mut command = cluster.change(&[1]);
    let mut unknown = command.changes[0].clone();
    unknown.key.partition = PartitionIndex::new(7);
    let twice = command.changes[0].clone();
    command.changes = vec![unknown, command.changes[0].clone(), twice];
    let decision = cluster.apply(command.clone()).unwrap();
    assert_eq!(decision.events.len(), 1);
    assert_eq!(decision.rejected[0], (0, CommandError::UnknownPartition));
    assert_eq!(decision.rejected[1].0, 2, "duplicate partition");
    command.broker_epoch = BrokerEpoch::new(1);
    assert_eq!(cluster.apply(command), Err(CommandError::StaleBrokerEpoch { broker: id(1) }));
}

#[test]
fn leader_ends_recovery_with_alter_partition() {
    let mut cluster = Cluster::with_brokers(1);
    cluster.create(&[&[1]]);
    cluster.restart(1, |_| {});
    cluster.unfence(1);
    assert_eq!(cluster.partition().recovery, LeaderRecovery::Recovering);
    let command = cluster.change(&[1]);
    cluster.apply(command).unwrap();
    assert_eq!(cluster.partition().recovery, LeaderRecovery::Recovered);
}

#[test]
fn admin_requests_preferred_and_unclean_elections() {
    let mut cluster = Cluster::with_brokers(3);
    cluster.create(&[&[1, 2]]);
    let elect = |election| ElectLeaders { election, partitions: vec![key(0)] };
    let rejection = |decision: Decision| decision.rejected.into_iter().next().unwrap().1;
    let needless = cluster.apply(elect(ElectionType::Preferred)).unwrap();
    assert_eq!(rejection(needless), CommandError::ElectionNotNeeded);
    cluster.fence(1);
    let impossible = cluster.apply(elect(ElectionType::Preferred)).unwrap();
    assert_eq!(rejection(impossible), CommandError::PreferredLeaderNotAvailable);
    cluster.unfence(1);
    let command = cluster.change(&[2, 1]);
    cluster.apply(command).unwrap();
    let before = cluster.leader_epoch();
    let leader_epoch = cluster.partition().leader_epoch;
    let events = cluster.apply(elect(ElectionType::Preferred)).unwrap().events;
    assert_eq!(events, [LeaderTransferRequested { key: key(0), leader_epoch, to: id(1) }.into()]);
    assert_eq!(
        (cluster.leader(), cluster.leader_epoch()),
        (Some(2), before),
        "only the leader can transfer leadership"
    );
    cluster.apply(cluster.transfer_leadership(1)).unwrap();
    assert_eq!((cluster.leader(), cluster.leader_epoch()), (Some(1), before + 1));
    cluster.fence(2);
    cluster.fence(1);
    let no_leader = cluster.apply(elect(ElectionType::Unclean)).unwrap();
    assert_eq!(rejection(no_leader), CommandError::EligibleLeadersNotAvailable);
    cluster.unfence(2);
    cluster.apply(elect(ElectionType::Unclean)).unwrap();
    assert_eq!((cluster.leader(), cluster.partition().recovery), (Some(2), LeaderRecovery::Recovering));
}

#[test]
fn leadership_transfer_requires_active_isr_member_and_current_epochs() {
    let mut cluster = Cluster::with_brokers(3);
    cluster.create(&[&[1, 2, 3]]);
    let old = cluster.transfer_leadership(2);
    cluster.fence(3);
    let rejection =
        |cluster: &mut Cluster, command: TransferLeadership| cluster.apply(command).unwrap().rejected.remove(0).1;
    assert_eq!(rejection(&mut cluster, old), CommandError::InvalidUpdateVersion, "the partition epoch has changed");
    let fenced = cluster.transfer_leadership(3);
    assert_eq!(rejection(&mut cluster, fenced), CommandError::IneligibleReplica { broker: id(3) });
    let itself = cluster.transfer_leadership(1);
    assert_eq!(rejection(&mut cluster, itself), CommandError::IneligibleReplica { broker: id(1) });
    let good = cluster.transfer_leadership(2);
    let late = cluster.transfer_leadership(2);
    cluster.apply(good).unwrap();
    assert_eq!((cluster.leader(), cluster.isr()), (Some(2), vec![1, 2]));
    assert_eq!(rejection(&mut cluster, late), CommandError::FencedLeaderEpoch);
}

#[test]
fn topic_names_follow_kafkas_rules() {
    let long = "x".repeat(250);
    for name in ["", ".", "..", "a b", "ä", "a/b", long.as_str()] {
        assert_eq!(super::check_topic_name(name).unwrap_err().code(), ErrorCode::InvalidTopicException, "{name}");
    }
    let longest = "x".repeat(249);
    for name in ["a", "...", "__consumer_offsets", "A-1_b.c", longest.as_str()] {
        super::check_topic_name(name).unwrap();
    }
}

#[test]
fn create_topic_rejects_name_conflicts_and_invalid_assignments() {
    let mut cluster = Cluster::with_brokers(2);
    let create = |name: &str, number, replicas: &[&[i32]]| CreateTopic {
        topic_id: topic_id(number),
        name: name.to_owned(),
        configs: Configs::new(),
        assignments: replicas.iter().map(|ids| ids.iter().copied().map(id).collect()).collect(),
    };
    cluster.apply(create("a.b", 1, &[&[1, 2]])).unwrap();
    let mut code = |command| cluster.apply(command).unwrap_err().code();
    assert_eq!(code(create("a.b", 2, &[&[1]])), ErrorCode::TopicAlreadyExists);
    assert_eq!(code(create("a_b", 2, &[&[1]])), ErrorCode::InvalidTopicException);
    assert_eq!(code(create("c", 1, &[&[1]])), ErrorCode::InvalidRequest, "the id is in use");
    assert_eq!(code(create("c", 2, &[])), ErrorCode::InvalidPartitions);
    assert_eq!(code(create("c", 2, &[&[]])), ErrorCode::InvalidReplicaAssignment);
    assert_eq!(code(create("c", 2, &[&[1, 1]])), ErrorCode::InvalidReplicaAssignment);
    assert_eq!(code(create("c", 2, &[&[1], &[1, 2]])), ErrorCode::InvalidReplicaAssignment);
    assert_eq!(code(create("c", 2, &[&[3]])), ErrorCode::InvalidReplicaAssignment, "not registered");
    cluster.fence(2);
    assert_eq!(
        cluster.apply(create("c", 2, &[&[2]])).unwrap_err().code(),
        ErrorCode::InvalidReplicaAssignment,
        "not live"
    );
    cluster.apply(create("c", 2, &[&[2, 1]])).unwrap();
    let partition = &cluster.image.topic_named("c").unwrap().partitions[0];
    assert_eq!((partition.leader, partition.isr.len()), (Some(id(1)), 1), "the active replica is the leader");
}

#[test]
fn a_deleted_topic_frees_its_name() {
    let mut cluster = Cluster::with_brokers(1);
    cluster.create(&[&[1]]);
    cluster.apply(DeleteTopic { topic_id: topic_id(1) }).unwrap();
    assert!(cluster.image.topic_named("orders").is_none());
    assert_eq!(cluster.apply(DeleteTopic { topic_id: topic_id(1) }).unwrap_err().code(), ErrorCode::UnknownTopicId);
    cluster.create(&[&[1]]);
}

#[test]
fn create_partitions_requires_current_partition_count() {
    let mut cluster = Cluster::with_brokers(2);
    cluster.create(&[&[1, 2]]);
    let add = |first, replicas: &[i32]| CreatePartitions {
        topic_id: topic_id(1),
        first: PartitionIndex::new(first),
        assignments: vec![replicas.iter().copied().map(id).collect()],
    };
    cluster.apply(add(1, &[2, 1])).unwrap();
    assert_eq!(cluster.image.partition(&key(1)).unwrap().leader, Some(id(2)));
    assert_eq!(cluster.apply(add(1, &[2, 1])), Err(CommandError::InvalidPartitions));
    assert_eq!(
        cluster.apply(add(2, &[2])).unwrap_err().code(),
        ErrorCode::InvalidReplicaAssignment,
        "a different replication factor should be rejected"
    );
}

#[test]
fn configuration_is_changed_incrementally_in_log_order() {
    let mut cluster = Cluster::with_brokers(1);
    let set = |operation, name: &str, value: &str| SetConfigs {
        resource: ConfigResource::Cluster,
        changes: vec![ConfigChange { name: name.to_owned(), operation, value: value.to_owned() }],
    };
    cluster.apply(set(ConfigOperation::Append, "list", "a,b")).unwrap();
    cluster.apply(set(ConfigOperation::Append, "list", "b, c")).unwrap();
    assert_eq!(cluster.image.configs[&ConfigResource::Cluster]["list"], "a,b,c");
    cluster.apply(set(ConfigOperation::Subtract, "list", "b")).unwrap();
    assert_eq!(cluster.image.configs[&ConfigResource::Cluster]["list"], "a,c");
    assert_eq!(cluster.apply(set(ConfigOperation::Set, "list", "a,c")).unwrap().events, []);
    cluster.apply(set(ConfigOperation::Delete, "list", "")).unwrap();
    assert!(!cluster.image.configs.contains_key(&ConfigResource::Cluster), "empty maps are not kept");
}

#[test]
fn a_lower_min_insync_empties_the_elr_in_the_same_entry() {
    let mut cluster = Cluster::with_brokers(2);
    cluster.create_with(&[&[1, 2]], &[("min.insync.replicas", "2")]);
    cluster.fence(2);
    assert_eq!(cluster.partition().elr, [id(2)]);
    let set = |resource| SetConfigs {
        resource,
        changes: vec![ConfigChange {
            name: "min.insync.replicas".to_owned(),
            operation: ConfigOperation::Set,
            value: "1".to_owned(),
        }],
    };
    assert_eq!(cluster.apply(set(ConfigResource::Broker(id(1)))).unwrap_err().code(), ErrorCode::InvalidConfig);
    let decision = cluster.apply(set(ConfigResource::Topic(topic_id(1)))).unwrap();
    assert_eq!(decision.events.len(), 2);
    assert_eq!(cluster.partition().elr, []);
    cluster.unfence(2);
    cluster.fence(1);
    assert_eq!(cluster.leader(), None, "broker 2 may be missing acknowledged records");
}

#[test]
fn producer_id_blocks_do_not_overlap() {
    let mut cluster = Cluster::with_brokers(1);
    let broker_epoch = cluster.epoch(1);
    let request = AllocateProducerIds { broker: id(1), broker_epoch };
    let first = |decision: Decision| match &decision.events[..] {
        [Event::ProducerIdsAllocated(block)] => block.first,
        other => panic!("{other:?}"),
    };
    let start = future_producer_ids(&cluster.image).start;
    assert_eq!(first(cluster.apply(request.clone()).unwrap()), start);
    assert_eq!(first(cluster.apply(request).unwrap()), start + PRODUCER_ID_BLOCK);
    let stale = AllocateProducerIds { broker: id(1), broker_epoch: BrokerEpoch::new(1) };
    assert_eq!(cluster.apply(stale).unwrap_err().code(), ErrorCode::StaleBrokerEpoch);
}

#[test]
fn removed_broker_loses_leadership_and_registration() {
    let mut cluster = Cluster::with_brokers(2);
    cluster.create(&[&[1, 2]]);
    cluster.apply(RemoveBroker { broker: id(1) }).unwrap();
    assert_eq!((cluster.leader(), cluster.isr()), (Some(2), vec![2]));
    assert!(!cluster.image.brokers.contains_key(&id(1)));
    assert_eq!(cluster.apply(RemoveBroker { broker: id(1) }).unwrap_err().code(), ErrorCode::BrokerIdNotRegistered);
}

/// A deterministic pseudorandom number generator.
struct TestRng(u64);

impl TestRng {
    fn below(&mut self, bound: u64) -> u64 {
        self.0 = self.0.wrapping_mul(6_364_136_223_846_793_005).wrapping_add(1_442_695_040_888_963_407);
        (self.0 >> 33) % bound
    }

    fn broker(&mut self) -> BrokerId {
        id(i32::try_from(self.below(5)).unwrap())
    }

    fn byte(&mut self, bound: u64) -> u8 {
        u8::try_from(self.below(bound)).unwrap()
    }
}

fn random_command(rng: &mut TestRng, image: &Image) -> Command {
    let broker = rng.broker();
    let epoch = |broker| image.brokers.get(&broker).map_or(BrokerEpoch::ZERO, |found| found.epoch);
    let broker_epoch = epoch(broker);
    let topic = topic_id(rng.byte(6) + 1);
    let some_key = TopicIdPartition { topic_id: topic, partition: PartitionIndex::new(i32::from(rng.byte(3))) };
    let replicas = |rng: &mut TestRng| vec![rng.broker(), rng.broker()];
    match rng.below(26) {
        0..3 => {
            let process = rng.byte(200);
            let mut command = RegisterBroker { broker, ..registration(broker.get(), process) };
            command.previous_broker_epoch = (rng.below(2) == 0).then_some(broker_epoch);
            if rng.below(4) == 0 {
                command.log_dirs = vec![Uuid::from_bytes([process; 16])];
            }
            command.into()
        }
        3..6 => UnfenceBroker { broker, broker_epoch }.into(),
        6..9 => FenceBroker { broker, broker_epoch }.into(),
        9 => ControlledShutdown { broker, broker_epoch }.into(),
        10 if rng.below(5) == 0 => RemoveBroker { broker }.into(),
        10 | 11 => {
            let name = format!("topic-{topic}");
            let ack = *["replica", "object"].get(usize::from(rng.byte(2))).unwrap();
            let configs = [("min.insync.replicas", (rng.below(3) + 1).to_string()), ("remote.wal.ack", ack.to_owned())];
            let configs = configs.into_iter().map(|(name, value)| (name.to_owned(), value)).collect();
            let assignments = vec![replicas(rng), replicas(rng)];
            CreateTopic { topic_id: topic, name, configs, assignments }.into()
        }
        12 if rng.below(4) == 0 => DeleteTopic { topic_id: topic }.into(),
        12 => {
            CreatePartitions { topic_id: topic, first: PartitionIndex::new(2), assignments: vec![replicas(rng)] }.into()
        }
        13..16 => {
            let Some(partition) = image.partition(&some_key) else {
                return AllocateProducerIds { broker, broker_epoch }.into();
            };
            let leader = partition.leader.unwrap_or(broker);
            let members = partition.replicas.iter().filter(|member| **member == leader || rng.below(2) == 0);
            let isr = members.map(|&broker| IsrMember { broker, broker_epoch: epoch(broker) }).collect();
            let leader_epoch = partition.leader_epoch;
            let partition_epoch = partition.partition_epoch;
            let recovery = LeaderRecovery::Recovered;
            let change = IsrChange { key: some_key, leader_epoch, partition_epoch, isr, recovery };
            AlterPartition { broker: leader, broker_epoch: epoch(leader), changes: vec![change] }.into()
        }
        16 => {
            let election = if rng.below(3) == 0 { ElectionType::Unclean } else { ElectionType::Preferred };
            ElectLeaders { election, partitions: vec![some_key] }.into()
        }
        17 => {
            let Some(partition) = image.partition(&some_key) else {
                return AssignMetadataPartition { broker }.into();
            };
            let leader = partition.leader.unwrap_or(broker);
            let leader_epoch = partition.leader_epoch;
            let partition_epoch = partition.partition_epoch;
            let transfer =
                LeadershipTransfer { key: some_key, leader_epoch, partition_epoch, end: Offset::ZERO, to: broker };
            TransferLeadership { broker: leader, broker_epoch: epoch(leader), partitions: vec![transfer] }.into()
        }
        18 => SetConfigs {
            resource: if rng.below(2) == 0 { ConfigResource::Cluster } else { ConfigResource::Topic(topic) },
            changes: vec![ConfigChange {
                name: "min.insync.replicas".to_owned(),
                operation: if rng.below(2) == 0 { ConfigOperation::Set } else { ConfigOperation::Delete },
                value: (rng.below(2) + 1).to_string(),
            }],
        }
        .into(),
        19 | 20 => random_wal_epoch(rng, image, some_key, broker).into(),
        21 => {
            let stream_epoch = if rng.below(2) == 0 { broker_epoch } else { BrokerEpoch::new(image.index.get()) };
            SetStreamFloor { broker, broker_epoch, stream_epoch, floor: rng.below(50) }.into()
        }
        22 => {
            let value = if rng.below(2) == 0 { "object" } else { "replica" }.to_owned();
            let change = ConfigChange { name: "remote.wal.ack".to_owned(), operation: ConfigOperation::Set, value };
            SetConfigs { resource: ConfigResource::Topic(topic), changes: vec![change] }.into()
        }
        23 | 24 => random_switch(rng, image, some_key, broker).into(),
        _ => AssignMetadataPartition { broker }.into(),
    }
}

fn random_wal_epoch(rng: &mut TestRng, image: &Image, key: TopicIdPartition, otherwise: BrokerId) -> OpenWalEpoch {
    let found = image.partition(&key);
    let broker = found.and_then(|found| found.leader).unwrap_or(otherwise);
    let wal_epoch = NewWalEpoch {
        key,
        leader_epoch: found.map_or(LeaderEpoch::ZERO, |found| found.leader_epoch),
        first_object: rng.below(100),
        start: Offset::new(found.map_or(0, |found| found.wal_epochs.len()).try_into().unwrap()),
        log_start: Offset::ZERO,
        tiered_end_offset: Offset::ZERO,
    };
    let stream_epoch = image.stream_epoch(broker).unwrap_or(BrokerEpoch::ZERO);
    OpenWalEpoch { broker, stream_epoch, incarnation: image.incarnation, bucket: 1, wal_epochs: vec![wal_epoch] }
}

fn random_switch(rng: &mut TestRng, image: &Image, key: TopicIdPartition, otherwise: BrokerId) -> SwitchAckMode {
    let found = image.partition(&key);
    let broker = found.and_then(|found| found.leader).unwrap_or(otherwise);
    let switch = AckModeSwitch {
        key,
        leader_epoch: found.map_or(LeaderEpoch::ZERO, |found| found.leader_epoch),
        partition_epoch: found.map_or(PartitionEpoch::ZERO, |found| found.partition_epoch),
        to: if rng.below(2) == 0 { WalAck::Object } else { WalAck::Replica },
        log_start: Offset::new(9),
    };
    let broker_epoch = image.brokers.get(&broker).map_or(BrokerEpoch::ZERO, |found| found.epoch);
    SwitchAckMode { broker, broker_epoch, switches: vec![switch] }
}

/// Asserts the invariants that must hold after every command.
fn check_invariants(before: &Image, after: &Image, index: MetadataIndex) {
    for (key, partition) in after.partitions() {
        assert!(partition.isr.iter().all(|member| partition.replicas.contains(&member.broker)));
        assert!(partition.elr.iter().all(|broker| !partition.in_isr(*broker)), "ELR and ISR share no member");
        assert!(
            partition.wiped_replicas.iter().all(|broker| !partition.in_isr(*broker)),
            "an ISR member must not be marked as wiped"
        );
        assert!(partition.wiped_replicas.iter().all(|broker| !partition.elr.contains(broker)));
        if let Some(leader) = partition.leader {
            let broker = &after.brokers[&leader];
            // A leader with an open WAL epoch keeps the partition until it is fenced, even in controlled shutdown.
            let is_live = broker.is_active() || (partition.unsealed_wal_epoch().is_some() && !broker.is_fenced());
            assert!(is_live && partition.in_isr(leader), "{key} at {index}: a leader is live and in sync");
            assert!(broker.epoch.get() <= index.get());
            let member = partition.isr.iter().find(|member| member.broker == leader).unwrap();
            assert_eq!(member.broker_epoch, broker.epoch, "the ISR must have the leader's current broker epoch");
        }
        for member in &partition.isr {
            let sole = partition.isr.len() == 1;
            let broker = after.brokers.get(&member.broker);
            assert!(sole || broker.is_some_and(|broker| !broker.is_fenced()), "only the last ISR member may be fenced");
            assert!(sole || broker.is_some_and(|broker| broker.epoch == member.broker_epoch));
        }
        let Some(old) = before.partition(&key).filter(|_| before.topic(&key.topic_id).is_some()) else { continue };
        assert!(partition.leader_epoch >= old.leader_epoch && partition.partition_epoch >= old.partition_epoch);
        let holds = |wal_epoch: &&WalEpoch| {
            let owner = after.brokers.get(&wal_epoch.broker);
            owner.is_some_and(|owner| owner.epoch <= wal_epoch.stream_epoch && !owner.is_fenced())
        };
        let gave = |wal_epoch: &&WalEpoch| {
            partition.wal_epochs.iter().any(|now| now.start == wal_epoch.start && now.end.is_some())
        };
        if let Some(wal_epoch) = old.unsealed_wal_epoch().filter(holds).filter(|wal_epoch| !gave(wal_epoch)) {
            assert_eq!(
                partition.leader,
                Some(wal_epoch.broker),
                "R15: {key} moved away from an unfenced leader at {index}"
            );
        }
        assert!(partition.wal_epochs.windows(2).all(|pair| pair[0].leader_epoch < pair[1].leader_epoch));
        if partition != old {
            assert_eq!(partition.partition_epoch, old.partition_epoch.next());
        }
        if partition.leader != old.leader {
            assert_eq!(partition.leader_epoch, old.leader_epoch.next());
        } else if let Some(leader) = partition.leader {
            let same = before.brokers[&leader].epoch == after.brokers[&leader].epoch;
            assert!(same, "R2: a restarted leader must have a new leader epoch");
        }
    }
}

#[test]
fn random_commands_keep_the_invariants_and_give_equal_bytes_on_every_node() {
    for seed in 0..60 {
        let mut rng = TestRng(seed);
        let mut one = Image::default();
        let mut follower = Image::default();
        for number in 1..400 {
            let index = MetadataIndex::new(number);
            let command = random_command(&mut rng, &one);
            let proposal = Proposal {
                controller_epoch: sakia_protocol::ids::ControllerEpoch::ZERO,
                wall_clock_ms: number,
                command,
            };
            let proposal = Proposal::decode(&proposal.encode()).unwrap();
            let before = one.clone();
            let result = decide(&one, index, &proposal.command);
            assert_eq!(result, decide(&follower, index, &proposal.command));
            for event in result.iter().flat_map(|decision| &decision.events) {
                one.apply(index, event);
                let received = Event::decode(&event.encode()).unwrap();
                follower.apply(index, &received);
                follower.apply(index, &received);
            }
            one.advance(index);
            follower.advance(index);
            check_invariants(&before, &one, index);
        }
        assert_eq!(one.encode(), follower.encode(), "seed {seed}");
        assert_eq!(Image::decode(&one.encode()).unwrap(), one);
    }
}

#[test]
fn corrupt_image_is_rejected() {
    let mut cluster = Cluster::with_brokers(2);
    cluster.create(&[&[1, 2]]);
    let bytes = cluster.image.encode();
    for position in 0..bytes.len() {
        let mut corrupt = bytes.clone();
        corrupt[position] ^= 4;
        assert!(Image::decode(&corrupt).is_err(), "byte {position}");
        assert!(Image::decode(&bytes[..position]).is_err(), "truncated at {position}");
    }
}

#[test]
fn corrupt_proposal_and_unknown_kind_are_rejected() {
    let proposal = Proposal {
        controller_epoch: sakia_protocol::ids::ControllerEpoch::new(3),
        wall_clock_ms: 5,
        command: DeleteTopic { topic_id: topic_id(1) }.into(),
    };
    let bytes = proposal.encode();
    for position in 0..bytes.len() {
        let mut corrupt = bytes.clone();
        corrupt[position] ^= 4;
        assert!(Proposal::decode(&corrupt).is_err(), "byte {position}");
    }
    let mut newer = bytes[..bytes.len() - 4].to_vec();
    newer[18] = 200;
    newer.extend_from_slice(&crc32c(&newer).to_be_bytes());
    let error = Proposal::decode(&newer).unwrap_err();
    assert_eq!(error, DecodeError::UnknownKind("Command", 200));
}

#[test]
fn golden_bytes_of_a_proposal() {
    let command = FenceBroker { broker: id(1), broker_epoch: BrokerEpoch::new(2) }.into();
    let epoch = sakia_protocol::ids::ControllerEpoch::new(3);
    let bytes = Proposal { controller_epoch: epoch, wall_clock_ms: 4, command }.encode();
    let head = *b"SKCM\0\x01\0\0\0\x03\0\0\0\0\0\0\0\x04\x03\0\0\0\x01\0\0\0\0\0\0\0\x02";
    assert_eq!(bytes[..bytes.len() - 4], head);
    assert_eq!(bytes[bytes.len() - 4..], crc32c(&head).to_be_bytes());
}

fn hex(bytes: &[u8]) -> String {
    bytes.iter().map(|byte| format!("{byte:02x}")).collect()
}

/// Returns a cluster that populates every image field, and the events that built it.
fn populated_cluster() -> (Cluster, Vec<Event>) {
    let mut cluster = Cluster::with_brokers(0);
    let activation = ActivateController { node: id(9), cluster_id: String::new(), incarnation: Uuid::ZERO };
    let mut events = cluster.apply(activation).unwrap().events;
    let features = [("sakia.wal".to_owned(), FeatureRange { min: 0, max: 1 })].into();
    let first = RegisterBroker { boot_id: Uuid::from_bytes([6; 16]), features, ..registration(1, 1) };
    events.extend(cluster.apply(first).unwrap().events);
    events.extend(cluster.unfence(1).events);
    cluster.apply(registration(2, 2)).unwrap();
    cluster.unfence(2);
    let assignments = vec![vec![id(1), id(2)]];
    let configs = [("min.insync.replicas".to_owned(), "2".to_owned())].into();
    let create = CreateTopic { topic_id: topic_id(1), name: "orders".to_owned(), configs, assignments };
    events.extend(cluster.apply(create).unwrap().events);
    let add = CreatePartitions {
        topic_id: topic_id(1),
        first: PartitionIndex::new(1),
        assignments: vec![vec![id(2), id(1)]],
    };
    events.extend(cluster.apply(add).unwrap().events);
    events.extend(cluster.fence(2).events);
    cluster.fence(1);
    let change = ConfigChange { name: "a".to_owned(), operation: ConfigOperation::Set, value: "b".to_owned() };
    let set = SetConfigs { resource: ConfigResource::Group("g".to_owned()), changes: vec![change] };
    events.extend(cluster.apply(set).unwrap().events);
    let broker_epoch = cluster.epoch(1);
    events.extend(cluster.apply(AllocateProducerIds { broker: id(1), broker_epoch }).unwrap().events);
    let mut other = Cluster { image: cluster.image.clone() };
    events.extend(other.apply(DeleteTopic { topic_id: topic_id(1) }).unwrap().events);
    events.extend(other.apply(RemoveBroker { broker: id(2) }).unwrap().events);
    events.push(LeaderTransferRequested { key: key(1), leader_epoch: LeaderEpoch::new(1), to: id(2) }.into());
    (cluster, events)
}

#[test]
fn golden_bytes_of_an_image() {
    let (cluster, _) = populated_cluster();
    let golden = include_str!("../../testdata/image-1.hex").trim();
    assert_eq!(hex(&cluster.image.encode()), golden);
}

#[test]
fn golden_bytes_of_every_event() {
    let (_, events) = populated_cluster();
    let lines: Vec<String> = events
        .iter()
        .map(|event| {
            let bytes = event.encode();
            assert_eq!(Event::decode(&bytes).as_ref(), Ok(event));
            assert!(Event::decode(&bytes[..bytes.len() - 1]).is_err());
            hex(&bytes)
        })
        .collect();
    let kinds: std::collections::BTreeSet<u8> = events.iter().map(|event| event.encode()[0]).collect();
    assert_eq!(kinds.len(), 12, "the kinds up to LeaderTransferRequested");
    let golden: Vec<&str> = include_str!("../../testdata/events-1.txt").lines().collect();
    assert_eq!(lines, golden);
}

#[test]
fn cloned_image_is_unaffected_by_later_commands() {
    let mut cluster = Cluster::with_brokers(2);
    cluster.create(&[&[1, 2]]);
    let seen = Arc::new(cluster.image.clone());
    cluster.fence(1);
    assert_eq!(seen.partition(&key(0)).unwrap().leader, Some(id(1)));
}
