//! An owner shard: one thread's connections, partitions and view of the cluster.
//!
//! Path: connections and other threads → `inbox` → `partition` → the outbox. Reading order: this file (what a shard
//! holds), `inbox` (messages in), `partition` (one partition's life), `reconcile` (metadata → roles), `folders` (logs are
//! opened and deleted), `upkeep` (clocks).
//!
//! Invariant: a shard owns its state; nothing here is locked or shared. No borrow lives across an await.

mod gauges;
pub mod isr_proposals;
pub mod listener;
pub mod log_dir;
pub mod maintenance;
pub mod messages;
pub mod outbox;
pub mod producer_order;
pub mod reconcile;
pub mod requests;

use std::cell::{Cell, RefCell};
use std::collections::BTreeMap;
use std::rc::Rc;
use std::sync::Arc;
use std::time::Duration;

use sakia_config::internal_topics::{OFFSETS_TOPIC, WAL_METADATA_TOPIC};
use sakia_config::{CleanupPolicy, Settings, TopicSettings};
use sakia_io::sync::semaphore::Room;
use sakia_io::{Arena, Moment, Reply, Sender, Signal, oneshot};
use sakia_log::segment::RollSettings;
use sakia_log::{LogSettings, Older};
use sakia_metadata::Image;
use sakia_metadata::image::{BrokerImage, Standing, TopicImage, WalAck};
use sakia_protocol::api::error::ErrorCode;
use sakia_protocol::ids::{BrokerEpoch, BrokerId, LeaderEpoch, MetadataIndex, PartitionKey, TopicId};
use sakia_remote::tier::{TIER_METADATA_MIN_INSYNC_REPLICAS, TIER_METADATA_TOPIC};
use sakia_replication::WalIndex;
use tracing::warn;

use crate::cluster::messages::ControlMessage;
use crate::partition::Partition;
use crate::partition::messages::{LogAnswer, Question, ReadResult, Refusal};
use crate::partition::metrics::ReplicaMetrics;
use crate::partition::remote_reader::RemoteReaderSlot;
use crate::placement::{Placement, ShardId};
use crate::remote_wal::combiner::BucketState;
use crate::replica_manager::messages::ReplicaMessage;
use crate::replica_manager::outbox::Outbox;
use listener::Listeners;

pub use listener::ReplicaListener;
pub use log_dir::FolderState;
pub use maintenance::Lending;

/// One owner shard.
pub struct ReplicaManager {
    /// Its number.
    pub id: ShardId,
    /// The process's settings.
    pub settings: Arc<Settings>,
    /// The replica managers of all shards, by shard number.
    pub(crate) shards: Arc<[Sender<ReplicaMessage>]>,
    pub(crate) control: Sender<ControlMessage>,
    pub(crate) listeners: Listeners,
    /// Who owns which partition.
    pub placement: Placement,
    /// Memory for log tails.
    pub arena: Arena,
    /// What is to be told to other threads.
    pub outbox: Rc<Outbox>,
    /// What is counted.
    pub counters: Arc<ReplicaMetrics>,
    /// References of recent objects (R8).
    pub index: RefCell<WalIndex>,
    /// Partitions with bytes to lend.
    pub lending: Lending,
    /// Producers that had a batch refused.
    pub(crate) in_turn: producer_order::InTurn,
    /// ISR changes to be proposed.
    pub(crate) proposals: isr_proposals::Proposals,
    /// Room for consumers' reads of cold segments.
    pub cold_reads: Rc<Room>,
    /// How partitions reach the remote WAL service.
    pub(crate) wal_hooks: crate::partition::wal_hooks::WalHooks,
    /// Raised when the log folder failed (R6): the process stops.
    pub failure: Signal,
    /// Raised for ever once the cluster is known here.
    pub(crate) knows_cluster: Signal,
    /// Asks for the checkpoint files to be written now.
    pub checkpoint: Sender<Reply<()>>,
    /// Whether the bucket can be read, as the combiner finds it.
    pub bucket: BucketState,
    /// The shard's tiered storage service, if the broker has one.
    pub(crate) remote_reader: RemoteReaderSlot,
    pub(crate) folder: FolderState,
    pub(crate) image: RefCell<Image>,
    pub(crate) metadata_index: Cell<Option<MetadataIndex>>,
    pub(crate) topic_settings: RefCell<BTreeMap<TopicId, Rc<TopicSettings>>>,
    pub(crate) partitions: RefCell<BTreeMap<PartitionKey, Rc<Partition>>>,
    pub(crate) pending: reconcile::Pending,
    pub(crate) generation: Cell<u64>,
    /// When logs last gave memory back because there was none.
    pub(crate) tails_freed_at: Cell<Option<Moment>>,
    /// Hand-overs under way: producers are sent to whoever leads next. That before a stop never ends.
    pub(crate) handing_over: Cell<u32>,
    /// The shard ends: no more roles are brought about.
    pub(crate) stopping: Cell<bool>,
}

impl ReplicaManager {
    /// Registers a listener. The caller keeps it alive.
    pub fn add_listener<L: ReplicaListener + 'static>(&self, listener: &Rc<L>) {
        self.listeners.add(Rc::<L>::downgrade(listener));
    }

    /// Reads the shard's view of the cluster.
    pub fn with_image<T>(&self, read: impl FnOnce(&Image) -> T) -> T {
        read(&self.image.borrow())
    }

    /// Returns once the cluster is known here. No request is answered before: clients take topics that are not known for topics
    /// that are not there.
    pub async fn wait_for_cluster(&self) {
        if self.metadata_index.get().is_none() {
            self.knows_cluster.wait().await;
            // Whoever else waits is to know it too.
            self.knows_cluster.raise();
        }
    }

    /// A partition that lives here.
    #[must_use]
    pub fn partition(&self, key: &PartitionKey) -> Option<Rc<Partition>> {
        self.partitions.borrow().get(key).cloned()
    }

    /// Settings of a topic: its own entries over the broker's. Kept until an entry of some topic changes.
    #[must_use]
    pub fn topic_settings(&self, topic: &TopicImage) -> Rc<TopicSettings> {
        if let Some(known) = self.topic_settings.borrow().get(&topic.id) {
            return known.clone();
        }
        let defaults = &self.settings.topic_defaults;
        let defaults = match topic.name.as_str() {
            // WAL metadata records are useful only as long as the objects that they describe exist.
            WAL_METADATA_TOPIC => defaults.kept_for(self.settings.wal.retention),
            // Kafka compacts this topic, so retention configs are accepted but never delete committed offsets.
            OFFSETS_TOPIC => TopicSettings { cleanup: CleanupPolicy::Retain, ..defaults.clone() },
            // Remote segments cannot be found without their events, so only the topic's own config may expire them.
            TIER_METADATA_TOPIC => TopicSettings { retention: None, retention_bytes: None, ..defaults.clone() },
            _ => defaults.clone(),
        };
        // The controller checked every entry before it was committed; only a newer version knows the others.
        let (mut settings, refused) = defaults.with_committed(&topic.configs);
        for error in refused {
            warn!(topic = topic.name, %error, "an entry of this topic has no effect here");
        }
        // The controller elects by its own value of this one; leaders acknowledge by the same.
        let min_insync = self.with_image(|image| image.topic_config(topic, "min.insync.replicas")?.parse().ok());
        settings.min_insync = min_insync.unwrap_or(settings.min_insync);
        if topic.name == TIER_METADATA_TOPIC {
            // No topic config may lower this. A leader caps it at the partition's number of replicas.
            settings.min_insync = settings.min_insync.max(TIER_METADATA_MIN_INSYNC_REPLICAS);
        }
        let settings = Rc::new(settings);
        self.topic_settings.borrow_mut().insert(topic.id, settings.clone());
        settings
    }

    /// This broker's registration, as the image knows it; `None` while it is fenced or unknown.
    #[must_use]
    pub fn broker_epoch(&self) -> Option<BrokerEpoch> {
        self.with_image(|image| {
            let me = image.brokers.get(&self.settings.node_id)?;
            (me.standing != Standing::Fenced).then_some(me.epoch)
        })
    }

    /// This broker's registration, fenced or not; `None` before the image holds one.
    #[must_use]
    pub fn registration(&self) -> Option<BrokerEpoch> {
        self.with_image(|image| Some(image.brokers.get(&self.settings.node_id)?.epoch))
    }

    /// Whether objects can be read at present: the combiner's breaker for their bucket is closed, or a probe is due; or nobody knows yet
    /// which bucket it is.
    #[must_use]
    pub fn can_read_objects(&self, bucket: Option<u8>) -> bool {
        let is_usable = |bucket| self.bucket.is_usable(bucket, sakia_io::now());
        self.outbox.has_combiner() && bucket.is_none_or(is_usable)
    }

    /// Whether bytes to a broker leave this one's zone. Not if one of the two has none.
    #[must_use]
    pub fn is_in_other_zone(&self, broker: BrokerId) -> bool {
        let Some(own) = &self.settings.rack else { return false };
        self.with_image(|image| {
            let zone = image.brokers.get(&broker).and_then(|broker| broker.rack.as_ref());
            zone.is_some_and(|zone| zone != own)
        })
    }

    /// Where brokers are reached: id, host, port, rack.
    #[must_use]
    pub fn addresses_of(&self, mut brokers: Vec<BrokerId>) -> Vec<(BrokerId, String, u16, Option<String>)> {
        brokers.sort_unstable();
        brokers.dedup();
        self.with_image(|image| {
            let known = brokers.iter().filter_map(|id| {
                let broker = image.brokers.get(id)?;
                let listener = broker.listeners.first()?;
                Some((*id, listener.host.clone(), listener.port, broker.rack.clone()))
            });
            known.collect()
        })
    }

    /// A number that no earlier state of any partition here had (R7).
    pub(crate) fn next_generation(&self) -> u64 {
        self.generation.set(self.generation.get() + 1);
        self.generation.get()
    }

    /// Delivers to an owner shard: at once if it is this one, else through its mailbox, waiting for room.
    /// `false` if that shard is gone.
    pub async fn deliver(self: &Rc<Self>, to: ShardId, message: ReplicaMessage) -> bool {
        if to == self.id {
            self.handle(message);
            return true;
        }
        let address: &Sender<ReplicaMessage> = &self.shards[to.index()];
        address.send(message).await.is_ok()
    }

    /// Asks the owner of a partition about its log.
    pub async fn ask(
        self: &Rc<Self>,
        key: PartitionKey,
        current_leader_epoch: Option<LeaderEpoch>,
        question: Question,
    ) -> LogAnswer {
        if self.with_image(|image| image.partition(&key).is_none()) {
            return LogAnswer::Refused(Refusal::code(ErrorCode::UnknownTopicOrPartition));
        }
        let (reply, answer) = oneshot();
        let message = ReplicaMessage::Ask { key, current_leader_epoch, question, reply };
        let unavailable = || LogAnswer::Refused(Refusal::code(ErrorCode::NotLeaderOrFollower));
        if !self.deliver(self.placement.owner(&key), message).await {
            return unavailable();
        }
        answer.await.unwrap_or_else(unavailable)
    }

    /// Whether a fetch under this registration comes from a read replica.
    #[must_use]
    pub fn is_read_replica(&self, broker: BrokerId, epoch: Option<BrokerEpoch>) -> bool {
        self.with_image(|image| {
            let broker = epoch.and_then(|epoch| image.broker_at(broker, epoch));
            broker.is_some_and(BrokerImage::is_read_replica)
        })
    }

    /// A topic's settings as its logs here want them. Copies are kept for a short time, in segments that go in time.
    pub(crate) fn log_settings(&self, settings: &TopicSettings) -> LogSettings {
        let sakia_config::RetentionLimits { bytes, age } = settings.kept_on_disks();
        let mut retention = sakia_log::retention::RetentionSettings { bytes, age };
        let mut segment_age = settings.segment_age;
        if let Some(kept) = self.settings.wal.copies_kept {
            retention.age = Some(retention.age.map_or(kept, |wanted| wanted.min(kept)));
            segment_age = segment_age.min(kept / 2);
        }
        // Objects go in their order, and only closed segments are copied: one record of a quiet partition keeps all that follow (R22).
        let keeps_objects = settings.wal_ack == WalAck::Object && settings.copies_to_tier();
        LogSettings {
            roll: RollSettings { bytes: u32::try_from(settings.segment_bytes).unwrap_or(u32::MAX), age: segment_age },
            open_max: keeps_objects.then_some(self.settings.wal.retention),
            retention,
            older: if settings.tier { Older::InTier } else { Older::Gone },
            deletes_copied_only: settings.copies_to_tier(),
            timestamp_type: settings.timestamp_type,
            flush_messages: (settings.flush_records != i64::MAX.unsigned_abs()).then_some(settings.flush_records),
            flush_age: (settings.flush_age != Duration::from_millis(i64::MAX.unsigned_abs()))
                .then_some(settings.flush_age),
        }
    }

    /// The answer to a read that is not served here: whose it is.
    pub(crate) fn redirect(&self, key: &PartitionKey, row: usize, code: ErrorCode) -> ReadResult {
        ReadResult { leader: self.leader_of(key), ..ReadResult::error(row, code) }
    }

    /// Who leads a partition, with the epoch, as the image knows it.
    #[must_use]
    pub fn leader_of(&self, key: &PartitionKey) -> Option<(BrokerId, LeaderEpoch)> {
        self.with_image(|image| {
            let partition = image.partition(key)?;
            Some((partition.leader?, partition.leader_epoch))
        })
    }
}
