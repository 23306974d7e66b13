//! Commands that the active controller proposes to the metadata log.
//!
//! A command is validated when it is applied, in `apply`. The proposer resolves everything that needs a clock,
//! randomness or a choice of brokers, so applying a command is a pure function of the image, the log index and the
//! command.

use std::collections::BTreeMap;

use sakia_metadata::acl::AclBinding;
use sakia_metadata::client_quota::QuotaChange;
use sakia_metadata::image::{ConfigResource, Configs, FeatureRange, IsrMember, LeaderRecovery, Listener, WalAck};
use sakia_metadata::impairment::Impairments;
use sakia_metadata::scram::ScramChange;
use sakia_metadata::store_claim::StoreId;
use sakia_protocol::binary::{Binary, DecodeError, Format, binary_enum, binary_kinds, binary_struct};
use sakia_protocol::ids::{
    BrokerEpoch, BrokerId, ControllerEpoch, LeaderEpoch, Offset, PartitionEpoch, PartitionIndex, TopicId,
    TopicIdPartition, Uuid,
};

const FORMAT: Format = Format { name: "metadata command", magic: b"SKCM", version: 1 };

/// A command with its envelope, which together form one entry of the metadata log.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Proposal {
    /// The proposer's controller epoch. The command is rejected if the epoch has changed when it is applied. An
    /// activation is accepted in any epoch, and has a marker for the migration of early logs here.
    pub controller_epoch: ControllerEpoch,
    /// The time of the proposal in milliseconds since the Unix epoch. It is used only for diagnostics and metrics.
    pub wall_clock_ms: i64,
    pub command: Command,
}

/// A requested change to the cluster metadata.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum Command {
    ActivateController(ActivateController),
    BeginIncarnation(BeginIncarnation),
    RegisterBroker(RegisterBroker),
    FenceBroker(FenceBroker),
    UnfenceBroker(UnfenceBroker),
    ControlledShutdown(ControlledShutdown),
    RemoveBroker(RemoveBroker),
    CreateTopic(CreateTopic),
    DeleteTopic(DeleteTopic),
    CreatePartitions(CreatePartitions),
    AlterPartition(AlterPartition),
    ElectLeaders(ElectLeaders),
    TransferLeadership(TransferLeadership),
    SetConfigs(SetConfigs),
    AllocateProducerIds(AllocateProducerIds),
    AssignMetadataPartition(AssignMetadataPartition),
    OpenWalEpoch(OpenWalEpoch),
    SetStreamFloor(SetStreamFloor),
    SwitchAckMode(SwitchAckMode),
    TakeOverPartitions(TakeOverPartitions),
    ClaimStore(ClaimStore),
    SetImpairments(SetImpairments),
    ReplaceImpairedLeaders(ReplaceImpairedLeaders),
    FailReplicas(FailReplicas),
    UpdateFeatures(UpdateFeatures),
    ReassignPartitions(ReassignPartitions),
    AlterAcls(AlterAcls),
    AlterScramCredentials(AlterScramCredentials),
    CreateInitialScramUsers(CreateInitialScramUsers),
    AlterClientQuotas(AlterClientQuotas),
    TopicBatch(TopicBatch),
}

impl Command {
    /// Returns the topic that the command creates, deletes or alters, which makes it eligible for a [`TopicBatch`].
    pub(crate) fn topic_id(&self) -> Option<TopicId> {
        match *self {
            Self::CreateTopic(CreateTopic { topic_id, .. })
            | Self::DeleteTopic(DeleteTopic { topic_id })
            | Self::CreatePartitions(CreatePartitions { topic_id, .. })
            | Self::SetConfigs(SetConfigs { resource: ConfigResource::Topic(topic_id), .. }) => Some(topic_id),
            _ => None,
        }
    }

    pub(crate) fn new_partition_count(&self) -> usize {
        match self {
            Self::CreateTopic(CreateTopic { assignments, .. })
            | Self::CreatePartitions(CreatePartitions { assignments, .. }) => assignments.len(),
            _ => 0,
        }
    }

    /// Returns whether clients choose the size and the number of such commands.
    pub(crate) fn is_admin_change(&self) -> bool {
        self.topic_id().is_some()
            || matches!(
                self,
                Self::TopicBatch(_)
                    | Self::SetConfigs(_)
                    | Self::ElectLeaders(_)
                    | Self::ReassignPartitions(_)
                    | Self::AlterAcls(_)
                    | Self::AlterScramCredentials(_)
                    | Self::AlterClientQuotas(_)
            )
    }
}

/// Activates a controller and increments the controller epoch.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct ActivateController {
    /// The ID of the Raft leader.
    pub node: BrokerId,
    /// The cluster ID. Only the first activation uses it.
    pub cluster_id: String,
    /// A random incarnation ID. Only the first activation uses it.
    pub incarnation: Uuid,
}

/// Starts a new incarnation because the metadata log was restored from an older copy (R13).
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct BeginIncarnation {
    /// The incarnation that the proposer considers current.
    pub before: Uuid,
    /// The new, random incarnation ID.
    pub incarnation: Uuid,
}

/// Registers a broker process. The log index of this entry becomes its broker epoch (R2, R3).
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct RegisterBroker {
    /// The broker's `node.id`.
    pub broker: BrokerId,
    /// A random ID that identifies the process.
    pub incarnation: Uuid,
    /// The broker epoch of the last clean shutdown, if every log directory has its clean shutdown marker.
    pub previous_broker_epoch: Option<BrokerEpoch>,
    /// The kernel boot ID, or zero if it is unknown.
    pub boot_id: Uuid,
    /// The IDs of the broker's log directories, with zero for a directory that could not be read.
    pub log_dirs: Vec<Uuid>,
    /// The broker's rack, usually its availability zone.
    pub rack: Option<String>,
    pub listeners: Vec<Listener>,
    pub features: BTreeMap<String, FeatureRange>,
}

impl RegisterBroker {
    /// Returns whether the process has one of these log directories.
    pub(crate) fn has_any_log_dir(&self, log_dirs: &[Uuid]) -> bool {
        self.log_dirs.iter().any(|log_dir| !log_dir.is_zero() && log_dirs.contains(log_dir))
    }
}

/// Fences a broker and moves its leaderships in the same log entry.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct FenceBroker {
    pub broker: BrokerId,
    pub broker_epoch: BrokerEpoch,
}

/// Unfences a broker and elects it for the leaderless partitions that it is eligible to lead.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct UnfenceBroker {
    pub broker: BrokerId,
    pub broker_epoch: BrokerEpoch,
}

/// Starts a controlled shutdown, which moves leaderships away from the broker. A later [`FenceBroker`] completes it.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct ControlledShutdown {
    pub broker: BrokerId,
    pub broker_epoch: BrokerEpoch,
}

/// Unregisters a broker. Its replicas stay assigned to its ID.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct RemoveBroker {
    pub broker: BrokerId,
}

#[derive(Clone, Debug, PartialEq, Eq)]
pub struct CreateTopic {
    /// A random ID for the new topic.
    pub topic_id: TopicId,
    /// The topic name, which must follow Kafka's naming rules.
    pub name: String,
    /// The topic's configuration overrides. The proposer has validated the values.
    pub configs: Configs,
    /// The replicas of each partition in partition order, with the preferred leader first.
    pub assignments: Vec<Vec<BrokerId>>,
}

#[derive(Clone, Debug, PartialEq, Eq)]
pub struct DeleteTopic {
    pub topic_id: TopicId,
}

#[derive(Clone, Debug, PartialEq, Eq)]
pub struct CreatePartitions {
    pub topic_id: TopicId,
    /// The index of the first new partition, which must equal the current partition count.
    pub first: PartitionIndex,
    /// The replicas of each new partition.
    pub assignments: Vec<Vec<BrokerId>>,
}

/// Creates, deletes, extends or configures distinct topics. Each command is accepted or rejected independently.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct TopicBatch {
    pub commands: Vec<Command>,
}

/// Changes the ISRs of a leader's partitions. Each change is accepted or rejected independently.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct AlterPartition {
    /// The leader that sends the request.
    pub broker: BrokerId,
    pub broker_epoch: BrokerEpoch,
    pub changes: Vec<IsrChange>,
}

#[derive(Clone, Debug, PartialEq, Eq)]
pub struct IsrChange {
    pub key: TopicIdPartition,
    pub leader_epoch: LeaderEpoch,
    /// The partition epoch on which the change is based.
    pub partition_epoch: PartitionEpoch,
    /// The proposed ISR, with the broker epoch from each follower's fetch requests (KIP-903).
    pub isr: Vec<IsrMember>,
    /// The leader recovery state. `Recovered` ends the recovery that follows an unclean election.
    pub recovery: LeaderRecovery,
}

/// Runs leader elections for an administrator. Each partition succeeds or fails independently.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct ElectLeaders {
    pub election: ElectionType,
    pub partitions: Vec<TopicIdPartition>,
}

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum ElectionType {
    /// Type 0 elects the preferred replica if it is in sync. The controller asks the leader to transfer leadership.
    Preferred,
    /// Type 1 elects any live replica of a leaderless partition, or lets a leader that is blocked in WAL recovery skip
    /// the missing objects. This can lose records.
    Unclean,
}

/// Transfers leaderships to in-sync replicas that have all acknowledged records (R15).
///
/// Each transfer is accepted or rejected independently.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct TransferLeadership {
    pub broker: BrokerId,
    pub broker_epoch: BrokerEpoch,
    pub partitions: Vec<LeadershipTransfer>,
}

#[derive(Clone, Debug, PartialEq, Eq)]
pub struct LeadershipTransfer {
    pub key: TopicIdPartition,
    pub leader_epoch: LeaderEpoch,
    /// The partition epoch on which the transfer is based.
    pub partition_epoch: PartitionEpoch,
    /// The end of the sender's committed records. The sender acknowledges nothing more in this leader epoch.
    pub end: Offset,
    pub to: BrokerId,
}

/// Changes dynamic configuration. The proposer has validated the keys and values.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct SetConfigs {
    pub resource: ConfigResource,
    /// The changes, with at most one per key.
    pub changes: Vec<ConfigChange>,
}

#[derive(Clone, Debug, PartialEq, Eq)]
pub struct ConfigChange {
    pub name: String,
    pub operation: ConfigOperation,
    /// The new value, or the list elements to append or subtract. It is empty for `Delete`.
    pub value: String,
}

/// The operations of Kafka's `IncrementalAlterConfigs`.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum ConfigOperation {
    /// Operation 0 sets the value.
    Set,
    /// Operation 1 removes the override.
    Delete,
    /// Operation 2 appends the elements that a comma-separated list does not contain yet.
    ///
    /// The proposer checks that the key is a list. Without an override the list starts empty, so the proposer uses
    /// `Set` to extend a default value.
    Append,
    /// Operation 3 removes elements from a comma-separated list.
    Subtract,
}

/// Records the ownership marker that a broker has written to an object store. The first claim of a store wins.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct ClaimStore {
    /// The broker that wrote the marker.
    pub broker: BrokerId,
    /// The broker's current epoch, which is part of the marker's key.
    pub broker_epoch: BrokerEpoch,
    pub store: StoreId,
    /// The broker's URL for the store.
    pub url: String,
}

/// Records the conditions that limit which partitions a broker can lead.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct SetImpairments {
    pub broker: BrokerId,
    pub broker_epoch: BrokerEpoch,
    /// The complete set, which replaces the previous one.
    pub impairments: Impairments,
}

/// Moves leaderships away from impaired brokers. Each partition succeeds or fails independently.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct ReplaceImpairedLeaders {
    pub partitions: Vec<LeaderReplacement>,
}

/// The successor of one impaired leader.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct LeaderReplacement {
    pub key: TopicIdPartition,
    /// The leader epoch of the impaired leader.
    pub leader_epoch: LeaderEpoch,
    pub to: BrokerId,
}

/// Allocates the next block of producer IDs.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct AllocateProducerIds {
    /// The broker that receives the block.
    pub broker: BrokerId,
    pub broker_epoch: BrokerEpoch,
}

/// Assigns a broker a partition of `__remote_wal_log_metadata` unless it already has one (R24).
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct AssignMetadataPartition {
    pub broker: BrokerId,
}

/// Opens WAL epochs, which a leader needs before it appends with object acknowledgement (R14).
///
/// Each WAL epoch is accepted or rejected independently.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct OpenWalEpoch {
    /// The leader that sends the request.
    pub broker: BrokerId,
    /// The epoch of the leader's current sequenced WAL stream.
    pub stream_epoch: BrokerEpoch,
    /// The cluster incarnation in the stream's object keys.
    pub incarnation: Uuid,
    /// The number of the bucket that stores the stream.
    pub bucket: u8,
    pub wal_epochs: Vec<NewWalEpoch>,
}

/// Permits deletion of the oldest objects in a broker's sequenced WAL stream (R16).
///
/// The command is rejected once the broker is fenced. A broker that seals the stream can therefore distinguish deleted
/// objects from objects that were never written. A stream epoch above the current one replaces the stream (R31).
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct SetStreamFloor {
    pub broker: BrokerId,
    pub broker_epoch: BrokerEpoch,
    pub stream_epoch: BrokerEpoch,
    /// The sequence number of the first object to retain.
    pub floor: u64,
}

#[derive(Clone, Debug, PartialEq, Eq)]
pub struct NewWalEpoch {
    pub key: TopicIdPartition,
    pub leader_epoch: LeaderEpoch,
    /// The sequence number of the next object in the stream.
    pub first_object: u64,
    /// The first offset, which is the end of the previous WAL epoch, or the log end offset if the leader has been
    /// appending without one. For a WAL epoch that is already open, a lower value replaces the recorded one.
    pub start: Offset,
    pub log_start: Offset,
    /// Records below this offset are in tiered storage or no longer readable, so WAL epochs that end at or below it are
    /// pruned.
    pub tiered_end_offset: Offset,
}

/// Completes a change of `remote.wal.ack` for a leader's partitions (R19).
///
/// The leader sends this once the new acknowledging side has all acknowledged records. Each switch is accepted or
/// rejected independently.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct SwitchAckMode {
    /// The leader that sends the request.
    pub broker: BrokerId,
    pub broker_epoch: BrokerEpoch,
    pub switches: Vec<AckModeSwitch>,
}

#[derive(Clone, Debug, PartialEq, Eq)]
pub struct AckModeSwitch {
    pub key: TopicIdPartition,
    pub leader_epoch: LeaderEpoch,
    /// The partition epoch whose ISR has all records below the high watermark.
    pub partition_epoch: PartitionEpoch,
    pub to: WalAck,
    pub log_start: Offset,
}

/// Starts, replaces or cancels partition reassignments. Each partition is accepted or rejected independently.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct ReassignPartitions {
    /// Whether a partition may get a different number of replicas (KIP-860).
    pub allow_replication_factor_change: bool,
    pub partitions: Vec<PartitionReassignment>,
}

#[derive(Clone, Debug, PartialEq, Eq)]
pub struct PartitionReassignment {
    pub key: TopicIdPartition,
    /// The new replicas with the preferred leader first, or `None` to cancel the reassignment in progress.
    pub replicas: Option<Vec<BrokerId>>,
}

/// Has other brokers take over object-acknowledged partitions that have no live replica (R32).
///
/// The new leader recovers the log from the object store. Each takeover is accepted or rejected independently.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct TakeOverPartitions {
    pub partitions: Vec<Takeover>,
}

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Takeover {
    pub key: TopicIdPartition,
    /// The partition epoch on which the decision is based.
    pub partition_epoch: PartitionEpoch,
    pub broker: BrokerId,
    /// Whether the broker, which must be the stand-in, replaces an assigned replica. Otherwise it becomes the stand-in.
    pub is_permanent: bool,
}

/// Records that some of a broker's replicas are offline or have lost their logs (R3, R6).
///
/// Each replica is accepted or rejected independently.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct FailReplicas {
    pub broker: BrokerId,
    pub broker_epoch: BrokerEpoch,
    /// One entry per partition.
    pub replicas: Vec<FailedReplica>,
}

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct FailedReplica {
    pub key: TopicIdPartition,
    /// The partition epoch on which the report is based. It keeps a delayed report from affecting a replica that has
    /// caught up since.
    pub partition_epoch: PartitionEpoch,
    pub failure: ReplicaFailure,
}

/// Why a replica can no longer be relied on.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum ReplicaFailure {
    /// The replica's log directory has failed. The log may return when the broker restarts.
    Offline,
    /// The replica's log is in none of the broker's log directories. The broker creates an empty one once the
    /// partition has a leader.
    Lost,
}

/// Finalizes feature levels (KIP-584). The proposer has checked that all controllers support them.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct UpdateFeatures {
    pub levels: BTreeMap<String, i16>,
}

/// Creates and deletes ACLs atomically. Creating an existing ACL or deleting a missing one has no effect.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct AlterAcls {
    /// The ACLs to delete. The proposer has evaluated the filters.
    pub deleted: Vec<AclBinding>,
    pub created: Vec<AclBinding>,
}

/// Sets and deletes SCRAM credentials atomically.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct AlterScramCredentials {
    /// Applied in order.
    pub changes: Vec<ScramChange>,
}

/// Creates the first SCRAM users. It has no effect if the cluster has ever had one, so a deleted user does not return.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct CreateInitialScramUsers {
    /// Applied in order.
    pub changes: Vec<ScramChange>,
}

/// Sets and removes client quotas atomically.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct AlterClientQuotas {
    /// Applied in order.
    pub changes: Vec<QuotaChange>,
}

impl ReplicaFailure {
    /// Returns the failure's encoding in `AlterPartition` requests.
    pub const fn number(self) -> i8 {
        match self {
            Self::Offline => 1,
            Self::Lost => 2,
        }
    }

    pub const fn from_number(number: i8) -> Option<Self> {
        match number {
            1 => Some(Self::Offline),
            2 => Some(Self::Lost),
            _ => None,
        }
    }
}

binary_enum!(ReplicaFailure { Offline = 1, Lost = 2 });
binary_enum!(ElectionType { Preferred = 0, Unclean = 1 });
binary_enum!(ConfigOperation { Set = 0, Delete = 1, Append = 2, Subtract = 3 });
binary_struct!(ClaimStore { broker, broker_epoch, store, url });
binary_struct!(SetImpairments { broker, broker_epoch, impairments });
binary_struct!(LeaderReplacement { key, leader_epoch, to });
binary_struct!(ReplaceImpairedLeaders { partitions });
binary_struct!(ConfigChange { name, operation, value });
binary_struct!(IsrChange { key, leader_epoch, partition_epoch, isr, recovery });
binary_struct!(ActivateController { node, cluster_id, incarnation });
binary_struct!(UpdateFeatures { levels });
binary_struct!(BeginIncarnation { before, incarnation });
binary_struct!(RegisterBroker {
    broker,
    incarnation,
    previous_broker_epoch,
    boot_id,
    log_dirs,
    rack,
    listeners,
    features
});
binary_struct!(FenceBroker { broker, broker_epoch });
binary_struct!(UnfenceBroker { broker, broker_epoch });
binary_struct!(ControlledShutdown { broker, broker_epoch });
binary_struct!(RemoveBroker { broker });
binary_struct!(CreateTopic { topic_id, name, configs, assignments });
binary_struct!(DeleteTopic { topic_id });
binary_struct!(CreatePartitions { topic_id, first, assignments });
binary_struct!(TopicBatch { commands });
binary_struct!(AlterPartition { broker, broker_epoch, changes });
binary_struct!(ElectLeaders { election, partitions });
binary_struct!(LeadershipTransfer { key, leader_epoch, partition_epoch, end, to });
binary_struct!(TransferLeadership { broker, broker_epoch, partitions });
binary_struct!(SetConfigs { resource, changes });
binary_struct!(AllocateProducerIds { broker, broker_epoch });
binary_struct!(AssignMetadataPartition { broker });
binary_struct!(NewWalEpoch { key, leader_epoch, first_object, start, log_start, tiered_end_offset });
binary_struct!(AckModeSwitch { key, leader_epoch, partition_epoch, to, log_start });
binary_struct!(SwitchAckMode { broker, broker_epoch, switches });
binary_struct!(PartitionReassignment { key, replicas });
binary_struct!(ReassignPartitions { allow_replication_factor_change, partitions });
binary_struct!(Takeover { key, partition_epoch, broker, is_permanent });
binary_struct!(TakeOverPartitions { partitions });
binary_struct!(FailedReplica { key, partition_epoch, failure });
binary_struct!(FailReplicas { broker, broker_epoch, replicas });
binary_struct!(SetStreamFloor { broker, broker_epoch, stream_epoch, floor });
binary_struct!(OpenWalEpoch { broker, stream_epoch, incarnation, bucket, wal_epochs });
binary_struct!(AlterAcls { deleted, created });
binary_struct!(AlterScramCredentials { changes });
binary_struct!(CreateInitialScramUsers { changes });
binary_struct!(AlterClientQuotas { changes });

binary_kinds!(Command {
    ActivateController = 1,
    RegisterBroker = 2,
    FenceBroker = 3,
    UnfenceBroker = 4,
    ControlledShutdown = 5,
    RemoveBroker = 6,
    CreateTopic = 7,
    DeleteTopic = 8,
    CreatePartitions = 9,
    AlterPartition = 10,
    ElectLeaders = 11,
    TransferLeadership = 12,
    SetConfigs = 13,
    AllocateProducerIds = 14,
    AssignMetadataPartition = 15,
    BeginIncarnation = 16,
    OpenWalEpoch = 17,
    SetStreamFloor = 18,
    SwitchAckMode = 19,
    TakeOverPartitions = 20,
    FailReplicas = 21,
    UpdateFeatures = 22,
    ReassignPartitions = 23,
    ClaimStore = 24,
    SetImpairments = 25,
    ReplaceImpairedLeaders = 26,
    AlterAcls = 27,
    AlterScramCredentials = 28,
    CreateInitialScramUsers = 29,
    AlterClientQuotas = 30,
    TopicBatch = 31,
});
binary_struct!(Proposal { controller_epoch, wall_clock_ms, command });

impl Proposal {
    /// Encodes the proposal as the payload of a log entry.
    pub fn encode(&self) -> Vec<u8> {
        FORMAT.encode(|out| self.put(out))
    }

    /// Decodes the output of [`Proposal::encode`].
    ///
    /// # Errors
    /// A [`DecodeError`] if the bytes are corrupt or have an unknown magic, command or version. The caller must stop
    /// instead of skipping the entry, because a newer release may have written it.
    pub fn decode(bytes: &[u8]) -> Result<Self, DecodeError> {
        FORMAT.decode(bytes, Self::take)
    }
}
