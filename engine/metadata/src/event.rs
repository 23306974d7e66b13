//! Metadata events, which describe the effects of a metadata log entry.
//!
//! The controller produces events by applying commands, and brokers pass them to `Image::apply`. An event carries the
//! new state instead of a difference, so applying it twice is harmless.
//!
//! In the metadata stream each event has the index of its entry. All events with the same index form one atomic change.

use std::collections::BTreeMap;
use std::sync::Arc;

use sakia_protocol::binary::{self, DecodeError, binary_kinds, binary_struct};
use sakia_protocol::ids::{
    BrokerEpoch, BrokerId, ControllerEpoch, LeaderEpoch, PartitionIndex, TopicId, TopicIdPartition, Uuid,
};

use crate::acl::{AclBinding, Acls};
use crate::client_quota::QuotaChange;
use crate::image::{BrokerImage, BrokerState, ConfigResource, Configs, Listener, PartitionImage, TopicImage};
use crate::impairment::Impairments;
use crate::scram::ScramChange;
use crate::store_claim::{StoreClaim, StoreId};

/// A single change to the metadata image.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum Event {
    ControllerActivated(ControllerActivated),
    BrokerRegistered(BrokerRegistered),
    BrokerStateChanged(BrokerStateChanged),
    BrokerRemoved(BrokerRemoved),
    TopicCreated(TopicCreated),
    TopicDeleted(TopicDeleted),
    PartitionsAdded(PartitionsAdded),
    PartitionChanged(PartitionChanged),
    /// This event does not change the image.
    LeaderTransferRequested(LeaderTransferRequested),
    ConfigsSet(ConfigsSet),
    MetadataPartitionAssigned(MetadataPartitionAssigned),
    ProducerIdsAllocated(ProducerIdsAllocated),
    StreamFloorSet(StreamFloorSet),
    StoreClaimed(StoreClaimed),
    ImpairmentsChanged(ImpairmentsChanged),
    FeatureLevelSet(FeatureLevelSet),
    VotersChanged(VotersChanged),
    AclsChanged(AclsChanged),
    ScramCredentialsChanged(ScramCredentialsChanged),
    ClientQuotasChanged(ClientQuotasChanged),
}

/// A controller became active after applying all earlier entries, or the active controller started a new incarnation.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct ControllerActivated {
    pub controller: BrokerId,
    /// The controller epoch. An activation increments it, and a new incarnation does not.
    pub controller_epoch: ControllerEpoch,
    /// The cluster ID, which never changes after the first activation.
    pub cluster_id: String,
    /// The incarnation ID, which changes only when the metadata log is restored from an older copy.
    pub incarnation: Uuid,
}

/// A broker registered. A new registration starts out fenced, and its epoch is the index of this entry, unless the
/// same process registered again.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct BrokerRegistered {
    pub broker: BrokerId,
    pub registration: BrokerImage,
}

/// A broker was fenced or unfenced, or began a controlled shutdown.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct BrokerStateChanged {
    pub broker: BrokerId,
    pub broker_epoch: BrokerEpoch,
    pub state: BrokerState,
}

#[derive(Clone, Debug, PartialEq, Eq)]
pub struct BrokerRemoved {
    pub broker: BrokerId,
    pub broker_epoch: BrokerEpoch,
}

#[derive(Clone, Debug, PartialEq, Eq)]
pub struct TopicCreated {
    pub topic: Arc<TopicImage>,
}

#[derive(Clone, Debug, PartialEq, Eq)]
pub struct TopicDeleted {
    pub topic_id: TopicId,
    /// The name of the deleted topic, which can now be reused.
    pub name: String,
}

#[derive(Clone, Debug, PartialEq, Eq)]
pub struct PartitionsAdded {
    pub topic_id: TopicId,
    pub first: PartitionIndex,
    /// The new partitions, in index order.
    pub partitions: Vec<PartitionImage>,
}

/// A partition's leader, ISR or other state changed.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct PartitionChanged {
    pub key: TopicIdPartition,
    /// The partition's complete new state.
    pub partition: PartitionImage,
}

/// Asks the leader to transfer leadership to another in-sync replica once that replica has caught up (R15).
///
/// If the leader cannot complete the transfer or never sees this event, it remains the leader.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct LeaderTransferRequested {
    pub key: TopicIdPartition,
    /// The leader epoch that the request applies to.
    pub leader_epoch: LeaderEpoch,
    pub to: BrokerId,
}

/// The dynamic configuration of a resource changed.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct ConfigsSet {
    pub resource: ConfigResource,
    /// Each changed key with its new value. `None` removes the override.
    pub changes: Vec<(String, Option<String>)>,
}

/// A broker was assigned its partition of `__remote_wal_log_metadata` (R24).
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct MetadataPartitionAssigned {
    /// The broker that writes to the partition.
    pub broker: BrokerId,
    pub partition: PartitionIndex,
}

/// The producer IDs `first..first + count` were allocated to a broker.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct ProducerIdsAllocated {
    /// The broker that owns the block.
    pub broker: BrokerId,
    pub broker_epoch: BrokerEpoch,
    pub first: i64,
    pub count: i64,
}

/// The objects of a sequenced WAL stream below `floor` may now be deleted (R16). A new stream epoch replaces the
/// broker's stream (R31).
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct StreamFloorSet {
    /// The broker that writes the stream.
    pub broker: BrokerId,
    pub stream_epoch: BrokerEpoch,
    /// The sequence number of the first object to retain.
    pub floor: u64,
}

#[derive(Clone, Debug, PartialEq, Eq)]
pub struct StoreClaimed {
    pub store: StoreId,
    /// The ownership marker that identifies it from now on.
    pub claim: StoreClaim,
}

#[derive(Clone, Debug, PartialEq, Eq)]
pub struct ImpairmentsChanged {
    pub broker: BrokerId,
    /// The complete set, which replaces the previous one.
    pub impairments: Impairments,
}

/// The voters of the controller quorum or their endpoints changed (KIP-853).
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct VotersChanged {
    /// The controller listener of each voter.
    pub voters: BTreeMap<BrokerId, Listener>,
}

/// The level of a feature was finalized (KIP-584).
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct FeatureLevelSet {
    pub name: String,
    pub level: i16,
}

/// ACLs were created or deleted. One event has all ACLs of a request, so an image is copied only once.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct AclsChanged {
    /// The ACLs that no longer exist.
    pub deleted: Vec<AclBinding>,
    pub created: Vec<AclBinding>,
}

/// SCRAM credentials were set or deleted.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct ScramCredentialsChanged {
    /// Applied in order.
    pub changes: Vec<ScramChange>,
}

/// Client quotas were set or removed.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct ClientQuotasChanged {
    /// Applied in order.
    pub changes: Vec<QuotaChange>,
}

impl Event {
    /// Encodes the event as its kind and its fields.
    pub fn encode(&self) -> Vec<u8> {
        binary::encode(self)
    }

    /// Decodes the output of [`Event::encode`].
    ///
    /// # Errors
    /// Fails if the bytes are malformed or the kind is unknown. The caller must stop instead of skipping the event,
    /// because a newer release may have written it.
    pub fn decode(bytes: &[u8]) -> Result<Self, DecodeError> {
        binary::decode(bytes)
    }
}

impl AclsChanged {
    /// Applies the deletions and then the creations.
    pub fn apply_to(&self, acls: &mut Acls) {
        for acl in &self.deleted {
            acls.remove(acl);
        }
        acls.extend(self.created.iter().cloned());
    }
}

impl ConfigsSet {
    pub fn apply_to(&self, configs: &mut Configs) {
        for (name, value) in &self.changes {
            match value {
                Some(value) => configs.insert(name.clone(), value.clone()),
                None => configs.remove(name),
            };
        }
    }
}

impl ProducerIdsAllocated {
    /// Returns the first producer ID after the block.
    pub fn next(&self) -> i64 {
        self.first.checked_add(self.count).expect("producer ids stay below 2^63")
    }
}

binary_struct!(ControllerActivated { controller, controller_epoch, cluster_id, incarnation });
binary_struct!(BrokerRegistered { broker, registration });
binary_struct!(BrokerStateChanged { broker, broker_epoch, state });
binary_struct!(BrokerRemoved { broker, broker_epoch });
binary_struct!(TopicCreated { topic });
binary_struct!(TopicDeleted { topic_id, name });
binary_struct!(PartitionsAdded { topic_id, first, partitions });
binary_struct!(PartitionChanged { key, partition });
binary_struct!(LeaderTransferRequested { key, leader_epoch, to });
binary_struct!(ConfigsSet { resource, changes });
binary_struct!(MetadataPartitionAssigned { broker, partition });
binary_struct!(ProducerIdsAllocated { broker, broker_epoch, first, count });
binary_struct!(StoreClaimed { store, claim });
binary_struct!(ImpairmentsChanged { broker, impairments });
binary_struct!(StreamFloorSet { broker, stream_epoch, floor });
binary_struct!(FeatureLevelSet { name, level });
binary_struct!(VotersChanged { voters });
binary_struct!(AclsChanged { deleted, created });
binary_struct!(ScramCredentialsChanged { changes });
binary_struct!(ClientQuotasChanged { changes });

binary_kinds!(Event {
    ControllerActivated = 1,
    BrokerRegistered = 2,
    BrokerStateChanged = 3,
    BrokerRemoved = 4,
    TopicCreated = 5,
    TopicDeleted = 6,
    PartitionsAdded = 7,
    PartitionChanged = 8,
    ConfigsSet = 9,
    MetadataPartitionAssigned = 10,
    ProducerIdsAllocated = 11,
    LeaderTransferRequested = 12,
    StreamFloorSet = 13,
    FeatureLevelSet = 14,
    VotersChanged = 15,
    StoreClaimed = 16,
    ImpairmentsChanged = 17,
    AclsChanged = 18,
    ScramCredentialsChanged = 19,
    ClientQuotasChanged = 20,
});
