//! The metadata image, which is the state of the cluster at one index of the metadata log.
//!
//! Controllers and brokers share this code. An image changes only by applying events in log order. Applying the events
//! of an index twice has no effect, so a reader that reconnects may repeat the last index. Equal images have identical
//! encodings.
//!
//! This module performs no I/O.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;
use std::time::Duration;

use sakia_protocol::binary::{Binary, Cursor, DecodeError, Format, binary_enum, binary_struct};
use sakia_protocol::ids::{
    BrokerEpoch, BrokerId, ControllerEpoch, LeaderEpoch, MetadataIndex, Offset, PartitionEpoch, PartitionIndex,
    TopicId, TopicIdPartition, Uuid,
};

use crate::acl::Acls;
use crate::client_quota::ClientQuotas;
use crate::cordon::{CORDONED_FEATURE, CORDONED_LOG_DIRS, covers_all_log_dirs};
use crate::event::{ConfigsSet, Event};
use crate::impairment::{Handicap, Impairments, MAINTENANCE_MODE};
use crate::migration::take_was_tiering_disabled;
use crate::read_replica::is_read_replica;
use crate::restore::RestorePoint;
use crate::scram::ScramCredentials;
use crate::store_claim::{StoreClaim, StoreId};

const FORMAT: Format = Format { name: "metadata image", magic: b"SKIM", version: 1 };

/// The topic configuration key that selects the acknowledgement mode for `acks=all`.
pub const WAL_ACK: &str = "remote.wal.ack";

/// The topic configuration key that enables tiered storage.
pub const TIERED: &str = "remote.storage.enable";

/// How long a new leader may recover its log from the remote WAL before the metrics count the partition as offline.
/// Every change of leader involves such a recovery, which normally takes a few requests to the object store.
pub const WAL_RECOVERY_GRACE_PERIOD: Duration = Duration::from_secs(10);

pub type Configs = BTreeMap<String, String>;

/// The cluster metadata at one log index.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct Image {
    /// The index of the last entry that this image includes.
    pub index: MetadataIndex,
    /// The 22-character cluster ID. It is empty until the first controller becomes active.
    pub cluster_id: String,
    /// A random ID for this history of the metadata log. It is part of the object keys in the bucket.
    pub incarnation: Uuid,
    pub controller_id: Option<BrokerId>,
    /// The number of controller activations so far.
    pub controller_epoch: ControllerEpoch,
    pub brokers: BTreeMap<BrokerId, BrokerImage>,
    /// The dynamic configuration of brokers, groups and the cluster. Topic configuration is in [`TopicImage`].
    pub configs: BTreeMap<ConfigResource, Configs>,
    /// Each broker's partition of `__remote_wal_log_metadata`. An unregistered broker keeps it until a new broker needs
    /// one (R24).
    pub metadata_partitions: BTreeMap<BrokerId, PartitionIndex>,
    /// The end of the producer IDs that have been allocated. See [`crate::producer_ids`].
    pub next_producer_id: i64,
    /// For each sequenced WAL stream, the sequence number below which objects may be deleted at any time (R16). A
    /// stream gets its entry with its first WAL epoch, or when it replaces another one (R31).
    pub stream_floors: BTreeMap<(BrokerId, BrokerEpoch), u64>,
    /// The features for which a level has been finalized. See [`Image::format_level`].
    pub features: BTreeMap<String, i16>,
    /// The object stores that the cluster has claimed.
    pub stores: BTreeMap<StoreId, StoreClaim>,
    /// The brokers that have reported impairments in their current broker epoch.
    pub impairments: BTreeMap<BrokerId, Impairments>,
    /// The controller listener of each voter.
    pub voters: BTreeMap<BrokerId, Listener>,
    /// The latest restore from the object store, if the cluster has had one. No event changes it.
    pub restore: Option<RestorePoint>,
    /// The ACLs. Like the next two fields, they are copied on write, so an unchanged pointer means no change.
    pub acls: Arc<Acls>,
    pub scram_credentials: Arc<ScramCredentials>,
    /// The quotas of users, client IDs and IP addresses.
    pub client_quotas: Arc<ClientQuotas>,
    /// Whether the cluster has ever had a SCRAM credential. From then on, controllers ignore their initial users.
    pub has_had_scram_users: bool,
    topics: TopicIndex,
}

#[derive(Clone, Debug, Default, PartialEq, Eq)]
struct TopicIndex {
    by_id: BTreeMap<TopicId, Arc<TopicImage>>,
    ids_by_name: BTreeMap<String, TopicId>,
    /// The [`metric_name`] of each topic whose name contains a dot.
    dotted_names: BTreeSet<String>,
    partition_count: usize,
}

impl TopicIndex {
    fn insert(&mut self, topic: Arc<TopicImage>) {
        self.remove(&topic.id);
        self.ids_by_name.insert(topic.name.clone(), topic.id);
        if topic.name.contains('.') {
            self.dotted_names.insert(metric_name(&topic.name));
        }
        self.partition_count += topic.partitions.len();
        self.by_id.insert(topic.id, topic);
    }

    fn remove(&mut self, id: &TopicId) {
        let Some(topic) = self.by_id.remove(id) else { return };
        self.ids_by_name.remove(&topic.name);
        if topic.name.contains('.') {
            self.dotted_names.remove(&metric_name(&topic.name));
        }
        self.partition_count -= topic.partitions.len();
    }
}

/// Returns the name of a topic in Kafka's metrics, in which `.` becomes `_`. No two topics may have the same one.
pub fn metric_name(topic: &str) -> String {
    topic.replace('.', "_")
}

/// The registration of one broker process.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct BrokerImage {
    /// The broker epoch, which is the log index of the registration.
    pub epoch: BrokerEpoch,
    /// A random ID that identifies the process.
    pub incarnation: Uuid,
    /// The kernel boot ID, or zero if it is unknown (R3).
    pub boot_id: Uuid,
    /// The IDs of the broker's log directories, with zero for a directory that could not be read (R3).
    pub log_dirs: Vec<Uuid>,
    /// The broker's rack, usually its availability zone.
    pub rack: Option<String>,
    pub listeners: Vec<Listener>,
    /// The feature levels that the broker supports, such as `sakia.version`.
    pub features: BTreeMap<String, FeatureRange>,
    pub state: BrokerState,
}

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum BrokerState {
    /// The broker has no session or has not caught up. It cannot lead partitions or join an ISR.
    Fenced,
    /// The broker can lead partitions and join ISRs.
    Active,
    /// The broker is in controlled shutdown. It is unfenced, but cannot be elected or join an ISR.
    ShuttingDown,
}

#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Listener {
    /// The listener name, such as `PLAINTEXT`.
    pub name: String,
    /// The host name or address that clients connect to.
    pub host: String,
    pub port: u16,
    pub protocol: SecurityProtocol,
}

/// The security protocol of a listener. The discriminant is Kafka's ID for it.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum SecurityProtocol {
    Plaintext = 0,
    Tls = 1,
    SaslPlaintext = 2,
    SaslTls = 3,
}

/// The inclusive range of supported levels of a feature.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct FeatureRange {
    pub min: i16,
    pub max: i16,
}

/// A resource that has dynamic configuration.
#[derive(Clone, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub enum ConfigResource {
    /// The defaults for all brokers, which Kafka models as a broker resource with an empty name.
    Cluster,
    Broker(BrokerId),
    /// A topic. This variant is never a key in `Image::configs`.
    Topic(TopicId),
    Group(String),
}

#[derive(Clone, Debug, PartialEq, Eq)]
pub struct TopicImage {
    pub id: TopicId,
    /// The topic name, which is unique within an image.
    pub name: String,
    /// The topic's configuration overrides, without defaults.
    pub configs: Configs,
    /// Whether tiered storage was ever disabled for the topic. It may then still have remote segments, and local logs
    /// that start at different offsets, whatever its configuration has been changed to since.
    pub was_tiering_disabled: bool,
    /// The partitions, in index order.
    pub partitions: Vec<PartitionImage>,
}

#[derive(Clone, Debug, PartialEq, Eq)]
pub struct PartitionImage {
    /// The assigned replicas, with the preferred leader first.
    pub replicas: Vec<BrokerId>,
    /// The in-sync replicas, in the order in which they joined. The choice of relays depends on that order.
    pub isr: Vec<IsrMember>,
    /// The eligible leader replicas (KIP-966), which are never members of `isr`.
    ///
    /// They left the ISR while it was below `min.insync.replicas`, so they have all records below the high watermark.
    pub elr: Vec<BrokerId>,
    /// The last leader or last eligible replica. It is set only while the partition has no leader.
    pub last_known_leader: Option<BrokerId>,
    /// The leader, which is always an ISR member.
    pub leader: Option<BrokerId>,
    /// Increases whenever `leader` changes, and when a replica is removed while no WAL epoch is open.
    pub leader_epoch: LeaderEpoch,
    /// Increases whenever any field changes.
    pub partition_epoch: PartitionEpoch,
    /// Whether the leader is recovering from an unclean election.
    pub recovery: LeaderRecovery,
    /// The replicas that are new or have lost their log, and have not been in sync since. They are assumed to have no
    /// records.
    pub wiped_replicas: Vec<BrokerId>,
    /// The replicas whose log directory has failed. They cannot be elected or join the ISR until their broker obtains
    /// a new broker epoch (R6).
    pub offline_replicas: Vec<BrokerId>,
    /// The eligible replicas whose process has crashed since they were last in sync. They are only presumed to be
    /// complete, so every other eligible replica takes precedence, even while its broker is down (R3).
    pub crashed_replicas: Vec<BrokerId>,
    /// While the partition waits for the missing log of `last_known_leader`, the IDs of the log directories that the
    /// broker had before. The log can be back when the broker registers with one of them (R3).
    pub awaited_log_dirs: Vec<Uuid>,
    /// The WAL epochs that locate the records in the object store, oldest first (R14). The list is empty if the
    /// partition relies only on its replicas.
    pub wal_epochs: Vec<WalEpoch>,
    /// The acknowledgement mode in effect, which determines where all `acks=all` records are guaranteed to be (R19).
    pub wal_ack: WalAck,
    /// The offset at which recovery from the object store starts. WAL objects may still contain deleted records below
    /// it. It is 0 if there are no WAL epochs.
    pub log_start: Offset,
    /// The reassignment in progress. Until it completes, `replicas` contains both the old and the new replicas.
    pub reassignment: Option<Box<Reassignment>>,
}

/// A change of a partition's replicas that waits for the new replicas to join the ISR.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Reassignment {
    /// The replicas that the partition did not have before.
    pub adding: Vec<BrokerId>,
    /// The replicas that are removed when the reassignment completes. They are the last entries of `replicas`.
    pub removing: Vec<BrokerId>,
    /// The replicas before the reassignment, in their order. A cancellation restores them.
    pub original: Vec<BrokerId>,
    /// The index of the log entry that last added a replica. An older log of a new replica is from an earlier assignment.
    pub added_at: MetadataIndex,
}

/// The acknowledgement mode for `acks=all` (`remote.wal.ack`).
#[derive(Clone, Copy, Default, Debug, PartialEq, Eq)]
pub enum WalAck {
    /// A write is acknowledged once all in-sync replicas have it.
    #[default]
    Replica,
    /// A write is acknowledged once the object store has it, so any assigned replica can be elected (R18).
    Object,
}

/// The part of a broker's sequenced WAL stream that holds one leader epoch of a partition.
///
/// A WAL epoch ends where the next one starts.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct WalEpoch {
    /// The number of the bucket that stores the stream (R13).
    pub bucket: u8,
    /// The leader that writes the stream.
    pub broker: BrokerId,
    /// The leader's [stream epoch](Image::stream_epoch).
    pub stream_epoch: BrokerEpoch,
    /// The cluster incarnation when the WAL epoch was opened, which is part of the object keys.
    pub incarnation: Uuid,
    /// The sequence number of the first object that may contain records of this WAL epoch.
    pub first_object: u64,
    /// The leader epoch in which the records were written.
    pub leader_epoch: LeaderEpoch,
    /// The first offset.
    pub start: Offset,
    /// The end offset, if the leader transferred leadership. Otherwise the next leader finds the end by scanning the
    /// stream (R15).
    pub end: Option<Offset>,
}

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct IsrMember {
    pub broker: BrokerId,
    /// The replica's broker epoch when it joined the ISR (KIP-903).
    pub broker_epoch: BrokerEpoch,
}

/// Kafka's leader recovery state (KIP-704).
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum LeaderRecovery {
    /// State 0: the leader was elected cleanly or has finished recovery.
    Recovered,
    /// State 1: the leader was elected uncleanly and must first recover records from the object store (R20).
    Recovering,
}

impl Image {
    /// Returns all topics, ordered by ID.
    pub fn topics(&self) -> impl ExactSizeIterator<Item = &Arc<TopicImage>> {
        self.topics.by_id.values()
    }

    /// Returns all topics, ordered by name.
    pub fn topics_by_name(&self) -> impl ExactSizeIterator<Item = &Arc<TopicImage>> {
        self.topics.ids_by_name.values().map(|id| self.topics.by_id.get(id).expect("each name belongs to a topic"))
    }

    /// Returns the topic names that are not less than `first`, in ascending order.
    pub fn topic_names_from(&self, first: String) -> impl Iterator<Item = &String> {
        self.topics.ids_by_name.range(first..).map(|(name, _)| name)
    }

    pub fn topic(&self, id: &TopicId) -> Option<&Arc<TopicImage>> {
        self.topics.by_id.get(id)
    }

    pub fn topic_named(&self, name: &str) -> Option<&Arc<TopicImage>> {
        self.topics.by_id.get(self.topics.ids_by_name.get(name)?)
    }

    /// Returns whether a topic has the same [`metric_name`] as `name`.
    pub fn has_colliding_topic(&self, name: &str) -> bool {
        let name = metric_name(name);
        self.topics.ids_by_name.contains_key(&name) || self.topics.dotted_names.contains(&name)
    }

    pub fn partition_count(&self) -> usize {
        self.topics.partition_count
    }

    /// Looks up a partition by topic ID and index.
    pub fn partition(&self, key: &TopicIdPartition) -> Option<&PartitionImage> {
        self.topics.by_id.get(&key.topic_id)?.partitions.get(key.partition.index())
    }

    /// Returns the partitions of all topics, ordered by topic ID and index.
    pub fn partitions(&self) -> impl Iterator<Item = (TopicIdPartition, &PartitionImage)> {
        self.topics.by_id.values().flat_map(|topic| topic.keys().zip(&topic.partitions))
    }

    /// Returns the broker's registration if `epoch` is its current broker epoch.
    pub fn broker_at(&self, id: BrokerId, epoch: BrokerEpoch) -> Option<&BrokerImage> {
        self.brokers.get(&id).filter(|broker| broker.epoch == epoch)
    }

    /// Returns the epoch of a registered broker's current sequenced WAL stream. It is the broker epoch until the broker
    /// replaces its stream, and always lower than the broker's next epoch (R31).
    pub fn stream_epoch(&self, id: BrokerId) -> Option<BrokerEpoch> {
        let broker_epoch = self.brokers.get(&id)?.epoch;
        let streams = self.stream_floors.range((id, broker_epoch)..).take_while(|((broker, _), _)| *broker == id);
        Some(streams.last().map_or(broker_epoch, |((_, stream_epoch), _)| *stream_epoch))
    }

    /// Returns whether the broker has replaced a sequenced WAL stream in its current broker epoch (R31).
    pub fn has_replaced_stream(&self, id: BrokerId) -> bool {
        self.stream_epoch(id) != self.brokers.get(&id).map(|broker| broker.epoch)
    }

    /// Returns whether the broker is registered and not fenced.
    pub fn is_live(&self, id: BrokerId) -> bool {
        self.brokers.get(&id).is_some_and(|broker| !broker.is_fenced())
    }

    /// Returns the brokers that can lead partitions, ordered by ID.
    pub fn active_brokers(&self) -> impl Iterator<Item = BrokerId> {
        self.brokers.iter().filter(|(_, broker)| broker.is_active() && !broker.is_read_replica()).map(|(id, _)| *id)
    }

    /// Returns the active read replicas, ordered by ID.
    pub fn read_replicas(&self) -> impl Iterator<Item = BrokerId> {
        let active = self.brokers.iter().filter(|(_, broker)| broker.is_active() && broker.is_read_replica());
        active.map(|(id, _)| *id)
    }

    /// Returns whether the broker is registered and all of its log directories are cordoned.
    pub fn is_cordoned(&self, id: BrokerId) -> bool {
        self.brokers.get(&id).is_some_and(|broker| match self.broker_config(id, CORDONED_LOG_DIRS) {
            Some(value) => covers_all_log_dirs(value, broker.log_dirs.len()),
            None => broker.features.contains_key(CORDONED_FEATURE),
        })
    }

    /// Returns what the broker has reported in its current broker epoch.
    pub fn impairments_of(&self, broker: BrokerId) -> Impairments {
        self.impairments.get(&broker).copied().unwrap_or_default()
    }

    pub fn is_in_maintenance(&self, broker: BrokerId) -> bool {
        self.broker_config(broker, MAINTENANCE_MODE).is_some_and(|value| value.trim().eq_ignore_ascii_case("true"))
    }

    /// Returns the broker's handicap as the leader of a partition whose acknowledgement mode is `wal_ack`.
    pub fn handicap(&self, broker: BrokerId, wal_ack: WalAck, is_tiered: bool) -> Handicap {
        let least = if self.is_in_maintenance(broker) { Handicap::Maintenance } else { Handicap::None };
        self.impairments_of(broker).handicap(wal_ack, is_tiered).max(least)
    }

    /// Returns the topic's override for `name`, or else the dynamic cluster default.
    pub fn topic_config<'a>(&'a self, topic: &'a TopicImage, name: &str) -> Option<&'a str> {
        let cluster = || self.configs.get(&ConfigResource::Cluster)?.get(name);
        topic.configs.get(name).or_else(cluster).map(String::as_str)
    }

    /// Returns the broker's dynamic override for `name`, or else the dynamic cluster default.
    pub fn broker_config(&self, broker: BrokerId, name: &str) -> Option<&str> {
        let get = |resource| self.configs.get(&resource)?.get(name);
        get(ConfigResource::Broker(broker)).or_else(|| get(ConfigResource::Cluster)).map(String::as_str)
    }

    /// Returns the config overrides of a group, or `None` if it has none.
    pub fn group_configs(&self, group_id: &str) -> Option<&Configs> {
        self.configs.get(&ConfigResource::Group(group_id.to_owned()))
    }

    /// Returns the groups that have config overrides, ordered by group ID.
    pub fn configured_groups(&self) -> impl Iterator<Item = (&str, &Configs)> {
        self.configs.iter().filter_map(|(resource, configs)| match resource {
            ConfigResource::Group(group_id) => Some((group_id.as_str(), configs)),
            _ => None,
        })
    }

    /// Applies one event of the log entry at `index`. An entry can have several events.
    ///
    /// # Panics
    /// Panics if `index` is below the image's index, which means that events were reordered.
    pub fn apply(&mut self, index: MetadataIndex, event: &Event) {
        self.advance(index);
        match event {
            Event::ControllerActivated(event) => {
                self.controller_id = Some(event.controller);
                self.controller_epoch = event.controller_epoch;
                self.cluster_id.clone_from(&event.cluster_id);
                self.incarnation = event.incarnation;
            }
            Event::BrokerRegistered(event) => {
                let previous = self.brokers.insert(event.broker, event.registration.clone());
                if previous.is_some_and(|previous| previous.epoch != event.registration.epoch) {
                    self.impairments.remove(&event.broker);
                }
                self.prune_stream_floors(event.broker);
            }
            Event::BrokerStateChanged(event) => {
                if let Some(broker) = self.brokers.get_mut(&event.broker) {
                    broker.state = event.state;
                }
            }
            Event::BrokerRemoved(event) => {
                self.brokers.remove(&event.broker);
                self.configs.remove(&ConfigResource::Broker(event.broker));
                self.impairments.remove(&event.broker);
                self.prune_stream_floors(event.broker);
            }
            Event::TopicCreated(event) => self.topics.insert(Arc::clone(&event.topic)),
            Event::TopicDeleted(event) => self.topics.remove(&event.topic_id),
            Event::PartitionsAdded(event) => {
                let topic = self.topic_mut(&event.topic_id);
                let previous_count = topic.partitions.len();
                topic.partitions.truncate(event.first.index());
                topic.partitions.extend(event.partitions.iter().cloned());
                let count = topic.partitions.len();
                self.topics.partition_count = self.topics.partition_count + count - previous_count;
            }
            Event::PartitionChanged(event) => {
                let topic = self.topic_mut(&event.key.topic_id);
                let slot = topic.partitions.get_mut(event.key.partition.index());
                slot.expect("changed partition should exist").clone_from(&event.partition);
            }
            Event::LeaderTransferRequested(_) => {}
            Event::ConfigsSet(event @ ConfigsSet { resource: ConfigResource::Topic(id), .. }) => {
                let topic = self.topic_mut(id);
                let was_tiered = topic.is_tiered();
                event.apply_to(&mut topic.configs);
                topic.was_tiering_disabled |= was_tiered && !topic.is_tiered();
            }
            Event::ConfigsSet(event) => {
                let entries = self.configs.entry(event.resource.clone()).or_default();
                event.apply_to(entries);
                if entries.is_empty() {
                    self.configs.remove(&event.resource);
                }
            }
            Event::MetadataPartitionAssigned(event) => {
                self.metadata_partitions.retain(|_, partition| *partition != event.partition);
                self.metadata_partitions.insert(event.broker, event.partition);
            }
            Event::ProducerIdsAllocated(event) => self.next_producer_id = event.next(),
            Event::StreamFloorSet(event) => {
                if self.stream_floors.insert((event.broker, event.stream_epoch), event.floor).is_none() {
                    self.prune_stream_floors(event.broker);
                }
            }
            Event::StoreClaimed(event) => {
                self.stores.insert(event.store, event.claim.clone());
            }
            Event::ImpairmentsChanged(event) if event.impairments == Impairments::NONE => {
                self.impairments.remove(&event.broker);
            }
            Event::ImpairmentsChanged(event) => {
                self.impairments.insert(event.broker, event.impairments);
            }
            Event::FeatureLevelSet(event) => {
                self.features.insert(event.name.clone(), event.level);
            }
            Event::VotersChanged(event) => self.voters.clone_from(&event.voters),
            Event::AclsChanged(event) => event.apply_to(Arc::make_mut(&mut self.acls)),
            Event::ScramCredentialsChanged(event) => {
                self.has_had_scram_users = true;
                let credentials = Arc::make_mut(&mut self.scram_credentials);
                for change in &event.changes {
                    change.apply_to(credentials);
                }
            }
            Event::ClientQuotasChanged(event) => {
                let quotas = Arc::make_mut(&mut self.client_quotas);
                for change in &event.changes {
                    change.apply_to(quotas);
                }
            }
        }
    }

    /// Advances the image to `index`, which also accounts for entries that have no events.
    ///
    /// # Panics
    /// Panics if `index` is below the image's index.
    pub fn advance(&mut self, index: MetadataIndex) {
        assert!(index >= self.index, "metadata index moved backwards from {} to {index}", self.index);
        self.index = index;
    }

    /// Removes the floors of the broker's old streams that hold no partition's latest WAL epoch. Such streams will
    /// never be sealed, so their floors are not needed. This includes the streams of unregistered brokers.
    fn prune_stream_floors(&mut self, broker: BrokerId) {
        let current_epoch = self.stream_epoch(broker);
        let mut retained = std::mem::take(&mut self.stream_floors);
        retained.retain(|stream, _| {
            let is_last = |partition: &PartitionImage| {
                partition.wal_epochs.last().is_some_and(|last| (last.broker, last.stream_epoch) == *stream)
            };
            (stream.0 != broker && self.brokers.contains_key(&stream.0))
                || Some(stream.1) == current_epoch
                || self.partitions().any(|(_, partition)| is_last(partition))
        });
        self.stream_floors = retained;
    }

    fn topic_mut(&mut self, id: &TopicId) -> &mut TopicImage {
        Arc::make_mut(self.topics.by_id.get_mut(id).expect("event should refer to an existing topic"))
    }

    pub fn encode(&self) -> Vec<u8> {
        FORMAT.encode(|out| self.put(out))
    }

    /// Decodes the output of [`Image::encode`].
    ///
    /// # Errors
    /// A [`DecodeError`] if the format version is unknown, the checksum does not match or the bytes are malformed.
    pub fn decode(bytes: &[u8]) -> Result<Self, DecodeError> {
        FORMAT.decode(bytes, Self::take)
    }
}

impl TopicImage {
    /// Returns a topic without configuration overrides.
    pub fn new(id: TopicId, name: impl Into<String>, partitions: Vec<PartitionImage>) -> Self {
        Self { id, name: name.into(), configs: Configs::new(), was_tiering_disabled: false, partitions }
    }

    /// Returns the IDs of the topic's partitions, in index order.
    pub fn keys(&self) -> impl Iterator<Item = TopicIdPartition> + use<> {
        let topic_id = self.id;
        let count = i32::try_from(self.partitions.len()).expect("bounded by max.partitions.per.topic");
        (0..count).map(move |number| TopicIdPartition { topic_id, partition: PartitionIndex::new(number) })
    }

    /// Returns the configured acknowledgement mode.
    ///
    /// After a change, each partition switches separately, once the new acknowledging side has all its records (R19).
    pub fn wal_ack(&self) -> WalAck {
        WalAck::from_configs(&self.configs)
    }

    /// Returns whether the topic uses tiered storage (KIP-405).
    pub fn is_tiered(&self) -> bool {
        self.configs.get(TIERED).is_some_and(|value| value.trim().eq_ignore_ascii_case("true"))
    }
}

impl PartitionImage {
    /// Returns an empty partition in replica mode and in its first epochs, with no leader and no ISR yet.
    pub fn new(replicas: Vec<BrokerId>) -> Self {
        Self {
            replicas,
            isr: Vec::new(),
            elr: Vec::new(),
            last_known_leader: None,
            leader: None,
            leader_epoch: LeaderEpoch::ZERO,
            partition_epoch: PartitionEpoch::ZERO,
            recovery: LeaderRecovery::Recovered,
            wiped_replicas: Vec::new(),
            offline_replicas: Vec::new(),
            crashed_replicas: Vec::new(),
            awaited_log_dirs: Vec::new(),
            wal_epochs: Vec::new(),
            wal_ack: WalAck::Replica,
            log_start: Offset::ZERO,
            reassignment: None,
        }
    }

    pub fn in_isr(&self, broker: BrokerId) -> bool {
        self.isr.iter().any(|member| member.broker == broker)
    }

    /// Returns the WAL epoch of the current leader epoch, if the leader has opened one.
    pub fn current_wal_epoch(&self) -> Option<&WalEpoch> {
        self.wal_epochs.last().filter(|wal_epoch| wal_epoch.leader_epoch == self.leader_epoch)
    }

    /// Returns the current WAL epoch if a successor would have to seal the stream to find its end (R15).
    ///
    /// No other replica can be elected until the owner of this WAL epoch is fenced.
    pub fn unsealed_wal_epoch(&self) -> Option<&WalEpoch> {
        self.current_wal_epoch().filter(|wal_epoch| self.wal_ack == WalAck::Object && wal_epoch.end.is_none())
    }

    /// Whether the partition cannot serve clients: it has no leader, or it has `remote.wal.ack=object` and its leader
    /// has not finished recovering the log from the remote WAL.
    pub fn is_offline(&self) -> bool {
        self.leader.is_none() || (self.wal_ack == WalAck::Object && self.current_wal_epoch().is_none())
    }

    /// Returns whether the broker is in the ISR or the ELR, and therefore has all acknowledged records.
    pub fn is_eligible(&self, broker: BrokerId) -> bool {
        self.in_isr(broker) || self.elr.contains(&broker)
    }
}

impl WalAck {
    /// Returns the mode that a topic's configuration selects.
    pub fn from_configs(configs: &Configs) -> Self {
        configs.get(WAL_ACK).map_or(Self::Replica, |value| Self::from_name(value.trim()))
    }

    /// Parses a value of `remote.wal.ack`. Values are validated when they are set, so an unknown one maps to `Replica`.
    pub fn from_name(name: &str) -> Self {
        if name == Self::Object.name() { Self::Object } else { Self::Replica }
    }

    /// Returns the mode's encoding in `AlterPartition` requests.
    pub const fn number(self) -> i8 {
        match self {
            Self::Replica => 0,
            Self::Object => 1,
        }
    }

    pub const fn from_number(number: i8) -> Option<Self> {
        match number {
            0 => Some(Self::Replica),
            1 => Some(Self::Object),
            _ => None,
        }
    }

    /// Returns the mode as a value of `remote.wal.ack`.
    pub const fn name(self) -> &'static str {
        match self {
            Self::Replica => "replica",
            Self::Object => "object",
        }
    }
}

impl FeatureRange {
    pub const fn contains(self, level: i16) -> bool {
        self.min <= level && level <= self.max
    }
}

impl BrokerImage {
    /// Returns a registration without a rack, listeners, log directories or features.
    pub fn new(epoch: BrokerEpoch, state: BrokerState) -> Self {
        Self {
            epoch,
            incarnation: Uuid::ZERO,
            boot_id: Uuid::ZERO,
            log_dirs: Vec::new(),
            rack: None,
            listeners: Vec::new(),
            features: BTreeMap::new(),
            state,
        }
    }

    pub fn listener(&self, name: &str) -> Option<&Listener> {
        self.listeners.iter().find(|listener| listener.name == name)
    }

    /// Returns whether the broker can be elected or join an ISR.
    pub fn is_active(&self) -> bool {
        self.state == BrokerState::Active
    }

    /// Returns whether the broker is a read replica, which is never assigned partitions.
    pub fn is_read_replica(&self) -> bool {
        is_read_replica(&self.features)
    }

    pub fn is_fenced(&self) -> bool {
        self.state == BrokerState::Fenced
    }
}

impl SecurityProtocol {
    pub const ALL: [Self; 4] = [Self::Plaintext, Self::Tls, Self::SaslPlaintext, Self::SaslTls];

    /// Returns Kafka's name for the protocol.
    pub const fn name(self) -> &'static str {
        match self {
            Self::Plaintext => "PLAINTEXT",
            Self::Tls => "SSL",
            Self::SaslPlaintext => "SASL_PLAINTEXT",
            Self::SaslTls => "SASL_SSL",
        }
    }

    /// Looks up a protocol by its name in any letter case.
    pub fn from_name(name: &str) -> Option<Self> {
        Self::ALL.into_iter().find(|protocol| protocol.name().eq_ignore_ascii_case(name))
    }

    pub const fn has_tls(self) -> bool {
        matches!(self, Self::Tls | Self::SaslTls)
    }

    pub const fn has_sasl(self) -> bool {
        matches!(self, Self::SaslPlaintext | Self::SaslTls)
    }

    /// Returns Kafka's ID for the protocol.
    pub const fn to_wire(self) -> i16 {
        self as i16
    }

    /// Returns the protocol with the given Kafka ID.
    pub fn from_wire(number: i16) -> Option<Self> {
        Self::ALL.into_iter().find(|protocol| protocol.to_wire() == number)
    }
}

binary_enum!(BrokerState { Fenced = 0, Active = 1, ShuttingDown = 2 });
binary_enum!(SecurityProtocol { Plaintext = 0, Tls = 1, SaslPlaintext = 2, SaslTls = 3 });
binary_enum!(LeaderRecovery { Recovered = 0, Recovering = 1 });
binary_struct!(FeatureRange { min, max });
binary_struct!(Listener { name, host, port, protocol });
binary_struct!(BrokerImage { epoch, incarnation, boot_id, log_dirs, rack, listeners, features, state });
binary_struct!(IsrMember { broker, broker_epoch });
binary_struct!(Reassignment { adding, removing, original, added_at });
binary_enum!(WalAck { Replica = 0, Object = 1 });
binary_struct!(WalEpoch { bucket, broker, stream_epoch, incarnation, first_object, leader_epoch, start, end });
binary_struct!(PartitionImage {
    replicas,
    isr,
    elr,
    last_known_leader,
    leader,
    leader_epoch,
    partition_epoch,
    recovery,
    wiped_replicas,
    offline_replicas,
    crashed_replicas,
    awaited_log_dirs,
    wal_epochs,
    wal_ack,
    log_start,
    reassignment
});
binary_struct!(Image {
    index,
    cluster_id,
    incarnation,
    controller_id,
    controller_epoch,
    brokers,
    configs,
    metadata_partitions,
    next_producer_id,
    stream_floors,
    features,
    stores,
    impairments,
    voters,
    restore,
    acls,
    scram_credentials,
    client_quotas,
    has_had_scram_users,
    topics
});
binary_enum!(ConfigResource { Cluster = 0, Broker(id) = 1, Topic(id) = 2, Group(name) = 3 });

impl Binary for TopicImage {
    fn put(&self, out: &mut Vec<u8>) {
        self.id.put(out);
        self.name.put(out);
        self.configs.put(out);
        self.was_tiering_disabled.put(out);
        self.partitions.put(out);
    }

    fn take(input: &mut Cursor<'_>) -> Result<Self, DecodeError> {
        let id = input.read()?;
        let name = input.read()?;
        let configs = input.read()?;
        let was_tiering_disabled = take_was_tiering_disabled(input, &configs)?;
        Ok(Self { id, name, configs, was_tiering_disabled, partitions: input.read()? })
    }
}

impl Binary for TopicIndex {
    fn put(&self, out: &mut Vec<u8>) {
        self.by_id.put(out);
    }

    fn take(input: &mut Cursor<'_>) -> Result<Self, DecodeError> {
        let mut index = Self::default();
        for (id, topic) in input.read::<BTreeMap<TopicId, Arc<TopicImage>>>()? {
            if topic.id != id || index.ids_by_name.contains_key(&topic.name) {
                return Err(DecodeError::Invalid("topic identity"));
            }
            index.insert(topic);
        }
        Ok(index)
    }
}
