//! A shard's copy of the cluster metadata, and the broker and topic configs derived from it.
//!
//! Only the replica manager updates the cache, so that every change is followed by a reconciliation of roles.

use std::cell::{Cell, RefCell};
use std::collections::BTreeMap;
use std::path::Path;
use std::rc::Rc;
use std::sync::Arc;

use sakia_config::internal_topics::{
    OFFSETS_TOPIC, SHARE_STATE_TOPIC, TRANSACTION_STATE_TOPIC, WAL_METADATA_TOPIC, is_internal,
};
use sakia_config::{
    BrokerConfig, CORDONED_LOG_DIRS, CleanupPolicy, DynamicBrokerConfig, MirrorState, TopicConfig, absolute_log_dir,
};
use sakia_io::Signal;
use sakia_metadata::event::{ConfigsSet, TopicDeleted};
use sakia_metadata::image::{BrokerImage, BrokerState, ConfigResource, TopicImage, WalAck};
use sakia_metadata::{Event, Image};
use sakia_protocol::fetch_response::CurrentLeader;
use sakia_protocol::ids::{BrokerEpoch, BrokerId, LeaderEpoch, MetadataIndex, TopicId, TopicIdPartition};
use sakia_remote::cost::ZoneRelation;
use sakia_remote::tiered::{TIER_METADATA_MIN_INSYNC_REPLICAS, TIER_METADATA_TOPIC};
use tracing::warn;

use super::CutOff;

/// The cluster metadata as one shard has applied it.
pub struct MetadataCache {
    config: Arc<BrokerConfig>,
    broker_config: DynamicBrokerConfig,
    /// An update copies the image if a request still has a [snapshot](Self::snapshot) of it.
    image: RefCell<Arc<Image>>,
    /// The index of the last applied metadata entry, or `None` before the first image.
    index: Cell<Option<MetadataIndex>>,
    /// Raised when the first image arrives.
    loaded: Signal,
    /// The parsed configs of topics in the image. An entry is removed when its topic or a default changes.
    topic_configs: RefCell<BTreeMap<TopicId, Rc<TopicConfig>>>,
    /// Whether any topic has had `remote.wal.ack=object` since this process started.
    has_object_acks: Cell<bool>,
    /// The latest registration that was reported for lacking the inter-broker listener.
    warned_epoch: Cell<Option<BrokerEpoch>>,
    /// Whether the broker cannot reach an active controller, so that the image may be stale.
    pub is_heartbeat_failing: Cell<bool>,
    /// Set while the image is frozen because the broker has lost the cluster.
    cut_off: RefCell<Option<Arc<CutOff>>>,
}

impl MetadataCache {
    pub(crate) fn new(config: Arc<BrokerConfig>) -> Self {
        Self {
            broker_config: DynamicBrokerConfig::new(config.clone()),
            config,
            image: RefCell::default(),
            index: Cell::new(None),
            loaded: Signal::new(),
            topic_configs: RefCell::default(),
            has_object_acks: Cell::new(false),
            warned_epoch: Cell::new(None),
            is_heartbeat_failing: Cell::new(false),
            cut_off: RefCell::default(),
        }
    }

    /// Replaces the image and returns the previous one.
    pub(crate) fn replace_image(&self, index: MetadataIndex, image: Image) -> Image {
        if image.topics().any(|topic| topic.wal_ack() == WalAck::Object) {
            self.has_object_acks.set(true);
        }
        let previous = Arc::unwrap_or_clone(self.image.replace(Arc::new(image)));
        self.topic_configs.borrow_mut().clear();
        self.index.set(Some(index));
        self.loaded.raise();
        previous
    }

    /// Applies one event of the metadata entry at `index`. Call [`Self::set_index`] after the entry's last event.
    pub(crate) fn apply(&self, index: MetadataIndex, event: &Event) {
        Arc::make_mut(&mut self.image.borrow_mut()).apply(index, event);
        if let Event::ConfigsSet(ConfigsSet { resource: ConfigResource::Topic(topic_id), .. })
        | Event::TopicDeleted(TopicDeleted { topic_id, .. }) = event
        {
            self.topic_configs.borrow_mut().remove(topic_id);
        }
        let configured = match event {
            Event::TopicCreated(event) => event.topic.id,
            Event::ConfigsSet(ConfigsSet { resource: ConfigResource::Topic(id), .. }) => *id,
            _ => return,
        };
        let wal_ack = self.with_image(|image| image.topic(&configured).map(|topic| topic.wal_ack()));
        if wal_ack == Some(WalAck::Object) && !self.has_object_acks.replace(true) {
            self.topic_configs.borrow_mut().clear();
        }
    }

    /// Returns whether the topics of the coordinators are synced by default.
    ///
    /// Records with `remote.wal.ack=object` survive a power loss of all nodes, so the transactions that commit them and
    /// the offsets that refer to them must survive it too.
    pub(crate) fn syncs_coordinator_topics(&self) -> bool {
        self.has_object_acks.get()
    }

    /// Derives the broker's config from the image, and returns whether its dynamic values have changed.
    pub(crate) fn update_broker_config(&self) -> bool {
        // The metadata listener logs the skipped values, once for all threads.
        let has_changed = self.with_image(|image| self.broker_config.update(image).is_some());
        if has_changed {
            self.topic_configs.borrow_mut().clear();
        }
        has_changed
    }

    pub fn broker_config(&self) -> &DynamicBrokerConfig {
        &self.broker_config
    }

    pub(crate) fn set_index(&self, index: MetadataIndex) {
        self.index.set(Some(index));
    }

    /// Returns the index of the last applied metadata entry, or `None` before the first image.
    pub fn index(&self) -> Option<MetadataIndex> {
        self.index.get()
    }

    /// Waits for the first image. No request is served before then, because every topic would appear not to exist.
    pub async fn wait_until_loaded(&self) {
        if self.index.get().is_none() {
            self.loaded.wait().await;
            // Waiting consumes the signal, so pass it on to the next waiter.
            self.loaded.raise();
        }
    }

    pub fn with_image<T>(&self, read: impl FnOnce(&Image) -> T) -> T {
        read(&self.image.borrow())
    }

    /// Returns the current image, for work that yields or runs on another thread. Do not keep it during a long wait.
    pub fn snapshot(&self) -> Arc<Image> {
        self.image.borrow().clone()
    }

    pub fn topic_name(&self, id: &TopicId) -> Option<String> {
        self.with_image(|image| image.topic(id).map(|topic| topic.name.clone()))
    }

    /// Returns the effective config of a topic: its overrides on top of the broker's defaults.
    pub fn topic_config(&self, topic: &TopicImage) -> Rc<TopicConfig> {
        if let Some(cached) = self.topic_configs.borrow().get(&topic.id) {
            return cached.clone();
        }
        let config = Rc::new(self.resolve_topic_config(topic));
        // The caller may have the topic from an earlier image.
        let is_same = |current: &Arc<TopicImage>| {
            current.configs == topic.configs && current.was_tiering_disabled == topic.was_tiering_disabled
        };
        if self.with_image(|image| image.topic(&topic.id).is_some_and(is_same)) {
            self.topic_configs.borrow_mut().insert(topic.id, config.clone());
        }
        config
    }

    fn resolve_topic_config(&self, topic: &TopicImage) -> TopicConfig {
        let mut defaults = self.broker_config.current().topic_defaults.clone();
        if is_internal(&topic.name) {
            // `log.cleanup.policy` must not compact the metadata topics, whose records are not keyed for it.
            defaults.cleanup_policy = CleanupPolicy::Delete;
        }
        let flush_messages = if self.syncs_coordinator_topics() { 1 } else { defaults.flush_messages };
        let coordinator_topic = |segment_bytes| TopicConfig {
            cleanup_policy: CleanupPolicy::Compact,
            segment_bytes,
            flush_messages,
            ..defaults.clone()
        };
        let defaults = match topic.name.as_str() {
            // WAL metadata records are useful only as long as the objects that they describe exist.
            WAL_METADATA_TOPIC => defaults.with_retention(self.config.wal.retention),
            // The policy and the segment size are also these topics' own configs, unless an operator has created them.
            OFFSETS_TOPIC => coordinator_topic(self.config.groups.segment_bytes),
            SHARE_STATE_TOPIC => coordinator_topic(self.config.shares.segment_bytes),
            TRANSACTION_STATE_TOPIC => coordinator_topic(self.config.transactions.segment_bytes),
            // Remote segments cannot be found without their events, so only the topic's own config may expire them.
            TIER_METADATA_TOPIC => TopicConfig { retention: None, retention_bytes: None, ..defaults },
            _ => defaults,
        };
        // The controller validated every override, so any that is rejected here was written by a newer version.
        let (mut config, rejected) = defaults.with_committed_overrides(&topic.configs);
        config.was_tiering_disabled = topic.was_tiering_disabled;
        for error in rejected {
            warn!(topic = topic.name, %error, "ignoring a topic config that this broker does not support");
        }
        config.is_compaction_deferred =
            config.mirror_state != MirrorState::None && !topic.configs.contains_key("cleanup.policy");
        if config.cleanup_policy.has_compact() && !config.is_compacted() && !config.is_compaction_deferred {
            warn!(
                topic = topic.name,
                "not compacting a topic that uses tiered storage or remote.wal.ack=object; disable that to compact it"
            );
        }
        if topic.name == TIER_METADATA_TOPIC {
            // Other copies of records are deleted once an event is committed, so it must survive a power loss of all
            // replicas and the loss of one disk, whatever the topic config says (R22).
            config.flush_messages = 1;
            // A leader caps this at the partition's number of replicas.
            config.min_insync_replicas = config.min_insync_replicas.max(TIER_METADATA_MIN_INSYNC_REPLICAS);
        }
        config
    }

    /// Returns this broker's epoch, or `None` while the broker is fenced or unregistered.
    pub fn unfenced_broker_epoch(&self) -> Option<BrokerEpoch> {
        let image = self.image.borrow();
        let broker = image.brokers.get(&self.config.node_id)?;
        (broker.state != BrokerState::Fenced).then_some(broker.epoch)
    }

    /// Returns this broker's epoch even if the broker is fenced, or `None` while it is unregistered.
    pub(crate) fn broker_epoch(&self) -> Option<BrokerEpoch> {
        self.with_image(|image| Some(image.brokers.get(&self.config.node_id)?.epoch))
    }

    /// Returns the brokers that may join an ISR, which are those that are neither fenced nor shutting down.
    pub(crate) fn live_brokers(&self) -> BTreeMap<BrokerId, BrokerEpoch> {
        let image = self.image.borrow();
        let live = image.brokers.iter().filter(|(_, broker)| broker.state == BrokerState::Active);
        live.map(|(id, broker)| (*id, broker.epoch)).collect()
    }

    /// Returns the epoch of `broker` if it is one of the [`Self::live_brokers`].
    pub(crate) fn live_broker_epoch(&self, broker: BrokerId) -> Option<BrokerEpoch> {
        self.with_image(|image| Some(image.brokers.get(&broker).filter(|broker| broker.is_active())?.epoch))
    }

    /// Returns whether `broker` is registered as a read replica with this broker epoch.
    pub(crate) fn is_read_replica(&self, broker: BrokerId, epoch: Option<BrokerEpoch>) -> bool {
        let image = self.image.borrow();
        epoch.and_then(|epoch| image.broker_at(broker, epoch)).is_some_and(BrokerImage::is_read_replica)
    }

    pub fn zone_of(&self, broker: BrokerId) -> ZoneRelation {
        let image = self.image.borrow();
        match (&self.config.rack, image.brokers.get(&broker).and_then(|broker| broker.rack.as_ref())) {
            (Some(own), Some(other)) if own == other => ZoneRelation::Same,
            (Some(_), Some(_)) => ZoneRelation::Other,
            _ => ZoneRelation::Unknown,
        }
    }

    /// Counts the unfenced brokers among `brokers` that may be in another zone, which includes those without a rack.
    pub(crate) fn count_possibly_in_other_zone(&self, brokers: impl Iterator<Item = BrokerId>) -> usize {
        let is_remote = |broker: &&BrokerImage| {
            broker.state != BrokerState::Fenced && (broker.rack.is_none() || broker.rack != self.config.rack)
        };
        self.with_image(|image| brokers.filter_map(|id| image.brokers.get(&id)).filter(is_remote).count())
    }

    /// Returns the id, host, port and rack of each distinct broker in `brokers` that has registered `listener`.
    pub fn endpoints(
        &self,
        mut brokers: Vec<BrokerId>,
        listener: &str,
    ) -> Vec<(BrokerId, String, u16, Option<String>)> {
        brokers.sort_unstable();
        brokers.dedup();
        let image = self.image.borrow();
        let endpoints = brokers.iter().filter_map(|id| {
            let broker = image.brokers.get(id)?;
            let listener = broker.listener(listener)?;
            Some((*id, listener.host.clone(), listener.port, broker.rack.clone()))
        });
        endpoints.collect()
    }

    /// Returns the host and port of a broker's inter-broker listener, or `None` if it has not registered one.
    pub fn peer_address(&self, broker: BrokerId) -> Option<(String, u16)> {
        let image = self.image.borrow();
        let registration = image.brokers.get(&broker)?;
        let name = &self.config.inter_broker_listener;
        let listener = registration.listener(name);
        if listener.is_none() && self.warned_epoch.get() < Some(registration.epoch) {
            self.warned_epoch.set(Some(registration.epoch));
            warn!(
                %broker, listener = name,
                "cannot connect to a broker that does not advertise the inter-broker listener; add it to that \
                 broker's advertised.listeners, or change inter.broker.listener.name"
            );
        }
        listener.map(|listener| (listener.host.clone(), listener.port))
    }

    /// Returns the current leader of a partition and its leader epoch.
    pub fn leader_of(&self, key: &TopicIdPartition) -> Option<(BrokerId, LeaderEpoch)> {
        let image = self.image.borrow();
        let partition = image.partition(key)?;
        Some((partition.leader?, partition.leader_epoch))
    }

    /// Like [`Self::leader_of`], for a response (KIP-951), which has the epoch even if there is no leader.
    pub fn current_leader(&self, key: &TopicIdPartition) -> Option<CurrentLeader> {
        let image = self.image.borrow();
        let partition = image.partition(key).filter(|_| self.presumed_leader(key).is_none())?;
        Some(CurrentLeader { leader_id: partition.leader, leader_epoch: partition.leader_epoch })
    }

    /// Returns `None` unless this broker is cut off from the cluster.
    pub fn cut_off(&self) -> Option<Arc<CutOff>> {
        self.cut_off.borrow().clone()
    }

    /// Returns whether the value has changed.
    pub(crate) fn set_cut_off(&self, cut_off: Option<Arc<CutOff>>) -> bool {
        self.cut_off.replace(cut_off) != *self.cut_off.borrow()
    }

    /// Returns the broker to which this one sends the clients of a partition because it is cut off.
    pub fn presumed_leader(&self, key: &TopicIdPartition) -> Option<BrokerId> {
        self.cut_off.borrow().as_ref()?.presumed_leader(self.image.borrow().partition(key)?)
    }

    /// Returns whether the local replica rejects producers and consumers because this broker is cut off. The
    /// coordinators would not recover from a rejected write in the same leader epoch, so internal topics continue.
    pub(crate) fn is_cut_off_from(&self, topic: &str, key: &TopicIdPartition) -> bool {
        self.presumed_leader(key).is_some() && !is_internal(topic)
    }

    /// Returns whether the log directory of `broker`'s replica has failed.
    pub(crate) fn is_replica_offline(&self, key: &TopicIdPartition, broker: BrokerId) -> bool {
        self.with_image(|image| image.partition(key).is_some_and(|record| record.offline_replicas.contains(&broker)))
    }

    /// Returns whether one of this broker's log directories must get no new replicas (KIP-1066).
    pub fn is_log_dir_cordoned(&self, log_dir: &Path) -> bool {
        let config = self.broker_config.current();
        let cordoned = config.value(CORDONED_LOG_DIRS).unwrap_or_default();
        cordoned.split(',').map(str::trim).any(|item| item == "*" || log_dir == absolute_log_dir(item))
    }

    /// Returns whether the controller may assume that the local replica has every acknowledged record.
    pub(crate) fn is_eligible_leader(&self, key: &TopicIdPartition) -> bool {
        self.with_image(|image| image.partition(key).is_none_or(|record| record.is_eligible(self.config.node_id)))
    }
}
