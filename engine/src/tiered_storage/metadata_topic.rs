//! What a shard does for tiered storage: it reads `__remote_log_metadata` for the partitions that live here, tells it what becomes of their
//! segments, and has leaders copy and delete.
//!
//! Path: an event of a leader (`tell_tier`) → the metadata topic, acks=all → every broker with a replica reads it (`follow_tier`) → the
//! partition's index. The one who told it waits until it has come back, so what is known here is what the topic says, and nothing else.
//!
//! A partition's events lie in one partition of the topic, found by its key. That is read from the earliest event which a partition here
//! lacks: one that is new here has it read from the beginning, or from where it begins now: what was deleted of it tells nobody anything.

use std::cell::{Cell, RefCell};
use std::collections::BTreeMap;
use std::rc::Rc;
use std::sync::Arc;
use std::time::Duration;

use bytes::Bytes;
use sakia_config::Settings;
use sakia_io::sync::semaphore::Room;
use sakia_io::{Class, now, oneshot, sleep, spawn, timeout, wall_clock_ms};
use sakia_network::peer::{PEER_ANSWER_BYTES_MAX, Peer, PeerAddress};
use sakia_protocol::api::error::ErrorCode;
use sakia_protocol::batch::{check_replicated, for_each_record, headers};
use sakia_protocol::ids::{BrokerId, LeaderEpoch, Offset, PartitionIndex, PartitionKey};
use sakia_protocol::list_offsets::EARLIEST;
use sakia_protocol::messages::fetch::{EpochEndOffset, FetchPartition, FetchRequest, FetchTopic, PartitionData};
use sakia_protocol::messages::list_offsets::{ListOffsetsPartition, ListOffsetsRequest, ListOffsetsTopic};
use sakia_remote::store::Purpose;
use sakia_remote::store::pages::{clock_ms, delete_all};
use sakia_remote::tier::event::{PartitionState, Subject, decode, encode, place_of, produce_request};
use sakia_remote::tier::{SegmentChange, SegmentState, TIER_METADATA_TOPIC, TierEvent, TierSpace};
use sakia_remote::{ObjectKey, ObjectStore, StoreError};
use tracing::{info, warn};

use crate::cluster::messages::ControlMessage;
use crate::partition::Partition;
use crate::partition::leader::DECOMPRESSED_BYTES_MAX;
use crate::remote_wal::gc::incarnations::FORGOTTEN_KEPT;
use crate::replica_manager::ReplicaManager;
use crate::tiered_storage::limits::{
    TIER_CACHE_BYTES, TIER_CACHE_BYTES_PER_SHARD_MIN, TIER_METADATA_BYTES, TIER_METADATA_WAIT, TIER_SEARCHES_MAX,
    TIER_TELL_LIMIT,
};
use crate::tiered_storage::segment_catalog::Taken;
use crate::tiered_storage::{ContentsFiles, Quota, SharedTier, TierReads};

/// Versions that name topics by name.
const FETCH_VERSION: i16 = 12;
const PRODUCE_VERSION: i16 = 9;
const LIST_OFFSETS_VERSION: i16 = 8;

/// Longest wait for an answer, beside what the leader itself waits.
const ANSWER_MAX: Duration = Duration::from_secs(5);

/// Pause before something that failed is tried again.
const RETRY: Duration = Duration::from_millis(100);

/// The longest, before the metadata topic is asked for again.
const CREATE_PAUSE_MAX: Duration = Duration::from_secs(30);

/// The slow store as one shard uses it.
pub struct ShardTier {
    /// What readers get of it.
    pub reads: Rc<TierReads>,
    /// What is known of segments on the disk.
    files: Rc<ContentsFiles>,
    /// Where segments are copied to, and deleted.
    pub(crate) store: Rc<dyn ObjectStore>,
    /// What all names there begin with.
    prefix: String,
    /// Segments that are copied at once.
    pub(crate) copies: Rc<Room>,
    /// Searches for the record of a time that run at once: each reads parts that others need room for.
    pub(crate) searches: Rc<Room>,
    /// How much of them goes there.
    pub(crate) copy_quota: Arc<Quota>,
    /// A fetch waits for events, and what follows it on a connection waits with it: events are told over others.
    readers: Peers,
    writers: Peers,
    /// Bytes that stood there, times the seconds for which they did.
    pub(crate) byte_seconds: Cell<f64>,
}

/// Connections to brokers, by their addresses: as many as there are brokers.
#[derive(Default)]
struct Peers(RefCell<BTreeMap<BrokerId, Rc<Peer>>>);

impl ShardTier {
    /// For one of so many shards.
    #[must_use]
    pub(crate) fn new(shared: &SharedTier, settings: &Settings, shards: usize) -> Self {
        let cache = (TIER_CACHE_BYTES / shards).max(TIER_CACHE_BYTES_PER_SHARD_MIN);
        let SharedTier { store, costs, copy_quota, fetch_quota } = shared.clone();
        let client = (store.open)();
        let index_bytes = settings.tier.index_cache_bytes / u64::try_from(shards).expect("usize fits u64");
        let files = ContentsFiles::new(&settings.folder, index_bytes);
        Self {
            reads: TierReads::new(client.counting(Purpose::TierRead), cache, fetch_quota, files.clone(), costs),
            files,
            prefix: store.prefix,
            store: client.counting(Purpose::Tier),
            copies: Room::new(settings.tier.copies_max.div_ceil(shards)),
            searches: Room::new(TIER_SEARCHES_MAX),
            copy_quota,
            readers: Peers::default(),
            writers: Peers::default(),
            byte_seconds: Cell::default(),
        }
    }

    /// Before when (ms) something was written if it may go because nobody knows it. By the store's clock, since one here that is a week ahead
    /// would leave nobody the time to look. `prefix`: of what is looked at, which nobody else looks at now.
    pub(crate) async fn forgotten_ms(&self, prefix: &str) -> Result<i64, StoreError> {
        let now_ms = clock_ms(&*self.store, ObjectKey::new(&format!("{prefix}now"))).await?;
        Ok(now_ms - i64::try_from(FORGOTTEN_KEPT.as_millis()).expect("a week"))
    }
}

impl Peers {
    fn find(&self, shard: &ReplicaManager, broker: BrokerId) -> Option<Rc<Peer>> {
        let (_, host, port, _) = shard.addresses_of(vec![broker]).pop()?;
        let mut peers = self.0.borrow_mut();
        let known = peers.get(&broker).filter(|peer| (&peer.address().host, peer.address().port) == (&host, port));
        if let Some(peer) = known {
            return Some(peer.clone());
        }
        let client_id = format!("tier-{}", shard.settings.node_id);
        let address = PeerAddress { host, port, client_id, answer_bytes_max: PEER_ANSWER_BYTES_MAX };
        let peer = Rc::new(Peer::new(address, Class::Background));
        peers.insert(broker, peer.clone());
        Some(peer)
    }
}

impl ReplicaManager {
    fn tiered_partitions(&self) -> Vec<Rc<Partition>> {
        self.every_partition().into_iter().filter(|partition| partition.uses_tier()).collect()
    }

    /// Reads the metadata topic for the tiered partitions of this shard, for ever.
    pub(crate) async fn follow_tier(self: Rc<Self>) {
        let Some(tier) = &self.tier else { return };
        self.wait_for_cluster().await;
        tier.reads.begin(self.with_image(|image| TierSpace::new(&tier.prefix, &image.cluster_id)));
        // Before any segment is known, so before any is read.
        tier.files.open(|key| self.placement.owner(key) == self.id).await;
        let mut pause = RETRY;
        loop {
            let partitions = self.tiered_partitions();
            if partitions.is_empty() {
                sleep(TIER_METADATA_WAIT).await;
                continue;
            }
            let Some(by_leader) = self.metadata_leaders(&partitions) else {
                // What was never copied need not be deleted.
                if !partitions.iter().any(|partition| partition.is_tiered()) {
                    sleep(TIER_METADATA_WAIT).await;
                    continue;
                }
                pause = if self.create_tier_topic().await { RETRY } else { (pause * 2).min(CREATE_PAUSE_MAX) };
                sleep(pause).await;
                continue;
            };
            let begun = now();
            let asked: Vec<_> = by_leader
                .into_iter()
                .map(|(leader, wanted)| spawn(Class::Background, self.clone().read_tier_events(leader, wanted)))
                .collect();
            let mut is_whole = true;
            for reading in asked {
                is_whole &= reading.await;
            }
            // A leader that refuses, or none at all, must not be asked all the time.
            if !is_whole && now() - begun < RETRY {
                sleep(RETRY).await;
            }
        }
    }

    /// Who leads the partitions of the metadata topic that are wanted, and from where they are read; `None` if there is no such topic.
    fn metadata_leaders(&self, partitions: &[Rc<Partition>]) -> Option<BTreeMap<Option<BrokerId>, Wanted>> {
        self.with_image(|image| {
            let topic = image.topic_named(TIER_METADATA_TOPIC)?;
            let mut by_leader: BTreeMap<Option<BrokerId>, Wanted> = BTreeMap::new();
            for partition in partitions {
                let number = place_of(&partition.key(), topic.partitions.len());
                let leader = topic.partitions[number.index()].leader;
                let wanted = by_leader.entry(leader).or_default().entry(number).or_default();
                wanted.push(partition.clone());
            }
            Some(by_leader)
        })
    }

    /// Whether the metadata topic is there now, or soon.
    async fn create_tier_topic(&self) -> bool {
        let (reply, answer) = oneshot();
        let message = ControlMessage::AutoCreate { names: vec![TIER_METADATA_TOPIC.to_owned()], reply };
        let sent = self.control.send(message).await.is_ok();
        let codes = if sent { answer.await.unwrap_or_default() } else { Vec::new() };
        let refused = codes.iter().map(|(_, code)| *code).find(|code| *code != ErrorCode::None);
        if let Some(code) = refused {
            warn!(
                code = code.name(),
                "{TIER_METADATA_TOPIC} cannot be created, so nothing is tiered: are there as many brokers as remote.log.metadata.topic.replication.factor says?"
            );
        }
        refused.is_none()
    }

    /// One fetch from one leader; whether every partition of it was read.
    async fn read_tier_events(self: Rc<Self>, leader: Option<BrokerId>, wanted: Wanted) -> bool {
        let tier = self.tier.as_ref().expect("only then events are read");
        let Some(peer) = leader.and_then(|leader| tier.readers.find(&self, leader)) else { return false };
        let asked: BTreeMap<PartitionIndex, Offset> =
            wanted.iter().map(|(number, partitions)| (*number, first_lacked(partitions))).collect();
        let rows = asked.iter().map(|(number, from)| FetchPartition {
            partition: number.get(),
            current_leader_epoch: -1,
            fetch_offset: from.get(),
            last_fetched_epoch: LeaderEpoch::to_wire(epoch_before_lacked(&wanted[number])),
            log_start_offset: -1,
            partition_max_bytes: TIER_METADATA_BYTES,
            ..FetchPartition::default()
        });
        let topic =
            FetchTopic { topic: TIER_METADATA_TOPIC.to_owned(), partitions: rows.collect(), ..FetchTopic::default() };
        let request = FetchRequest {
            replica_id: -1,
            max_wait_ms: i32::try_from(TIER_METADATA_WAIT.as_millis()).expect("half a second"),
            min_bytes: 1,
            max_bytes: i32::MAX,
            session_epoch: -1,
            topics: vec![topic],
            ..FetchRequest::default()
        };
        let Ok(response) = peer.call(&request, FETCH_VERSION, TIER_METADATA_WAIT + ANSWER_MAX).await else {
            return false;
        };
        let (mut read, mut cut) = (0, Vec::new());
        for row in response.responses.into_iter().flat_map(|topic| topic.partitions) {
            let number = PartitionIndex::from_wire(row.partition_index);
            let Some((partitions, from)) = number.and_then(|number| wanted.get(&number).zip(asked.get(&number))) else {
                continue;
            };
            match ErrorCode::from_wire(row.error_code) {
                // Everything is to be read again since this was asked for: what it skips would never be known.
                ErrorCode::None if first_lacked(partitions) < *from => {}
                ErrorCode::None if row.diverging_epoch != EpochEndOffset::default() => {
                    read_from_the_beginning(row.partition_index, partitions);
                }
                ErrorCode::None => read += usize::from(self.take_tier_events(partitions, row)),
                ErrorCode::OffsetOutOfRange => cut.push(row.partition_index),
                _ => {}
            }
        }
        if !cut.is_empty() {
            follow_lost_events(&peer, &wanted, &cut).await;
        }
        read == wanted.len()
    }

    /// Hands events to their partitions. What is none is said and left out. `false`: the bytes are not what was written.
    fn take_tier_events(self: &Rc<Self>, partitions: &[Rc<Partition>], row: PartitionData) -> bool {
        let from = first_lacked(partitions);
        let mut next = from;
        let (mut odd, mut first_odd) = (0_usize, None);
        let records = row.records.unwrap_or_default();
        if let Some(why) = check_replicated(&records).find_map(Result::err) {
            warn!(offset = %from, partition = row.partition_index, "{TIER_METADATA_TOPIC} cannot be read: {why}");
            return false;
        }
        let read = for_each_record(&records, DECOMPRESSED_BYTES_MAX, |placed| {
            if placed.offset < from {
                return;
            }
            next = placed.offset.next();
            let value = placed.record.value.map(Bytes::copy_from_slice);
            let taken = value.as_ref().and_then(decode).map_or(Taken::Odd, |(subject, event)| {
                let partition = partitions.iter().find(|partition| partition.key() == subject.key);
                partition.map_or(Taken::Known, |partition| self.take_tier_event(partition, placed.offset, &event))
            });
            if taken == Taken::Odd {
                odd += 1;
                first_odd = first_odd.or(Some(placed.offset));
            }
        });
        if let Some(offset) = first_odd {
            warn!(%offset, partition = row.partition_index, records = odd, "records of {TIER_METADATA_TOPIC} are no events, or do not follow from those before them: left out");
        }
        if read.is_err() {
            return false;
        }
        let epoch = headers(&records).last().and_then(|batch| batch.header.leader_epoch);
        let end = Offset::from_wire(row.high_watermark).unwrap_or(next);
        for partition in partitions {
            partition.tier_events_read(next, epoch, end);
        }
        true
    }

    fn take_tier_event(&self, partition: &Partition, at: Offset, event: &TierEvent) -> Taken {
        let taken = partition.take_tier_event(at, event);
        if taken == Taken::Changed
            && let TierEvent::Changed(SegmentChange { id, state: SegmentState::DeleteFinished, .. }) = event
            && let Some(tier) = &self.tier
        {
            tier.files.forget_segment(partition.key(), *id);
        }
        taken
    }

    /// Tells what became of a segment, and waits until it is known here.
    pub(crate) async fn tell_tier(self: &Rc<Self>, partition: &Rc<Partition>, event: &TierEvent) -> Result<(), String> {
        let subject = Subject { key: partition.key(), topic: partition.topic().to_owned() };
        let value = encode(&subject, event, wall_clock_ms()).map_err(|error| error.to_string())?;
        let told = async {
            let at = loop {
                let seen = partition.tier_events_seen();
                match self.append_tier_event(&partition.key(), &value).await {
                    Some(at) => {
                        if at < seen {
                            self.forget_tier_events(&partition.key());
                        }
                        break at;
                    }
                    None => sleep(RETRY).await,
                }
            };
            while partition.tier_events_seen() <= at {
                sleep(RETRY / 10).await;
            }
        };
        timeout(TIER_TELL_LIMIT, told).await.map_err(|_| format!("{TIER_METADATA_TOPIC} does not take events"))
    }

    /// The metadata topic has lost what stood here, and would seem to be read this far: by all whose events stand in the same partition of
    /// it, since they are read together.
    fn forget_tier_events(&self, key: &PartitionKey) {
        let count = self.with_image(|image| image.topic_named(TIER_METADATA_TOPIC).map(|topic| topic.partitions.len()));
        let Some(count) = count else { return };
        for partition in self.tiered_partitions() {
            if place_of(&partition.key(), count) == place_of(key, count) {
                partition.forget_tier_events();
            }
        }
    }

    /// Nobody is to take the segments of a deleted topic for missing ones.
    async fn tell_tier_of_deletion(self: &Rc<Self>, subject: &Subject, state: PartitionState) {
        let event = TierEvent::Deleted { state, broker: self.settings.node_id };
        let Ok(value) = encode(subject, &event, wall_clock_ms()) else { return };
        let told = async {
            while self.append_tier_event(&subject.key, &value).await.is_none() {
                sleep(RETRY).await;
            }
        };
        if timeout(TIER_TELL_LIMIT, told).await.is_err() {
            warn!(topic = subject.topic, ?state, "{TIER_METADATA_TOPIC} was not told of a deleted topic");
        }
    }

    /// The offset at which it stands; `None` if nobody knows. Told twice it means the same.
    async fn append_tier_event(self: &Rc<Self>, key: &PartitionKey, value: &Bytes) -> Option<Offset> {
        let (number, leader) = self.with_image(|image| {
            let topic = image.topic_named(TIER_METADATA_TOPIC)?;
            let number = place_of(key, topic.partitions.len());
            Some((number, topic.partitions[number.index()].leader?))
        })?;
        let peer = self.tier.as_ref()?.writers.find(self, leader)?;
        let request = produce_request(number, value, wall_clock_ms(), TIER_TELL_LIMIT);
        let response = peer.call(&request, PRODUCE_VERSION, TIER_TELL_LIMIT).await.ok()?;
        let row = response.responses.into_iter().flat_map(|topic| topic.partition_responses).next()?;
        Offset::from_wire(row.base_offset).filter(|_| row.error_code == ErrorCode::None.code())
    }

    /// Has each leader copy what is closed, and delete what is old, for ever.
    pub(crate) async fn look_after_tier(self: Rc<Self>) {
        if self.tier.is_none() {
            return;
        }
        loop {
            sleep(self.settings.tier.interval).await;
            for partition in self.every_partition() {
                if partition.uses_tier() {
                    partition.begin_tiering(&self);
                }
                // Also of one that has left the slow store since the last look.
                partition.show_tier(&self);
            }
        }
    }

    /// A partition leaves this broker, and what is known of its segments with it. If it was led here and its topic is gone, they go from the slow
    /// store as well.
    pub(crate) fn delete_tiered(self: &Rc<Self>, partition: &Partition) {
        if let Some(tier) = &self.tier {
            tier.files.forget_partition(partition.key());
        }
        let is_gone = self.with_image(|image| image.topic(&partition.key().topic_id).is_none());
        let Some(tier) = self.tier.as_ref().filter(|_| is_gone && partition.uses_tier() && partition.is_leader())
        else {
            return;
        };
        let (store, prefix) = (tier.store.clone(), tier.reads.space().partition_prefix(&partition.key()));
        let subject = Subject { key: partition.key(), topic: partition.topic().to_owned() };
        let (topic, shard) = (partition.topic().to_owned(), self.clone());
        spawn(Class::Background, async move {
            for state in [PartitionState::DeleteMarked, PartitionState::DeleteStarted] {
                shard.tell_tier_of_deletion(&subject, state).await;
            }
            let mut pause = RETRY;
            while let Err(why) = delete_all(&*store, &prefix).await {
                warn!(topic, "segments of a deleted topic stay in the slow store for now: {why}");
                sleep(pause).await;
                pause = (pause * 2).min(Duration::from_mins(10));
            }
            info!(topic, prefix, "segments of a deleted topic are gone from the slow store");
            shard.tell_tier_of_deletion(&subject, PartitionState::DeleteFinished).await;
        })
        .detach();
    }
}

/// Partitions of the metadata topic, and those here whose events stand in each.
type Wanted = BTreeMap<PartitionIndex, Vec<Rc<Partition>>>;

/// For partitions of the metadata topic that were asked for events which they do not have. Where the first ones are gone, by retention, they
/// count as read.
async fn follow_lost_events(peer: &Peer, wanted: &Wanted, cut: &[i32]) {
    for (number, start) in starts_of(peer, cut).await {
        let Some(partitions) = wanted.get(&number) else { continue };
        if first_lacked(partitions) >= start {
            read_from_the_beginning(number.get(), partitions);
            continue;
        }
        warn!(partition = %number, %start, "{TIER_METADATA_TOPIC} has lost its first events: segments of which they told are not found");
        for partition in partitions {
            // What follows is still to be read.
            partition.tier_events_read(start, None, Offset::new(i64::MAX));
        }
    }
}

/// The newest events of a partition of the metadata topic are gone, since every replica lost its disk or power; others may stand in their place.
fn read_from_the_beginning(number: i32, partitions: &[Rc<Partition>]) {
    warn!(
        partition = number,
        "{TIER_METADATA_TOPIC} has lost its newest events: segments of which they told are not found, or are copied again"
    );
    partitions.iter().for_each(|partition| partition.forget_tier_events());
}

/// Where these partitions of the metadata topic begin, as far as their leader says.
async fn starts_of(peer: &Peer, partitions: &[i32]) -> Vec<(PartitionIndex, Offset)> {
    let rows = partitions.iter().map(|partition_index| ListOffsetsPartition {
        partition_index: *partition_index,
        current_leader_epoch: -1,
        timestamp: EARLIEST,
    });
    let topics = vec![ListOffsetsTopic { name: TIER_METADATA_TOPIC.to_owned(), partitions: rows.collect() }];
    let request = ListOffsetsRequest { replica_id: -1, topics, ..ListOffsetsRequest::default() };
    let Ok(response) = peer.call(&request, LIST_OFFSETS_VERSION, ANSWER_MAX).await else { return Vec::new() };
    let rows = response.topics.into_iter().flat_map(|topic| topic.partitions);
    let told = rows.filter(|row| row.error_code == ErrorCode::None.code());
    told.filter_map(|row| PartitionIndex::from_wire(row.partition_index).zip(Offset::from_wire(row.offset))).collect()
}

/// The earliest event that one of the partitions has not taken.
fn first_lacked(partitions: &[Rc<Partition>]) -> Offset {
    partitions.iter().map(|partition| partition.tier_events_seen()).min().unwrap_or(Offset::ZERO)
}

/// Leadership of the metadata topic that wrote the event before that one: by it whoever leads now sees whether the topic still holds what was read.
fn epoch_before_lacked(partitions: &[Rc<Partition>]) -> Option<LeaderEpoch> {
    partitions.iter().min_by_key(|partition| partition.tier_events_seen())?.tier_events_epoch()
}
