//! The producer and consumer of `__remote_log_metadata` on one shard.
//!
//! A leader produces each segment event with `acks=all`, and every broker that has a replica of the partition consumes
//! it into that partition's catalog. The leader also waits until it has consumed its own event, so a catalog contains
//! exactly what the topic contains.
//!
//! All events of a partition go to one metadata partition. The consumer fetches that from the earliest offset that any
//! local partition still needs, so a newly assigned partition causes it to be read again from its log start offset.

use std::cell::RefCell;
use std::collections::BTreeMap;
use std::rc::Rc;
use std::time::Duration;

use bytes::Bytes;
use sakia_io::sync::notify::Notify;
use sakia_io::{Backoff, TaskPriority, now, random_u64, sleep, spawn, timeout, wall_clock_ms};
use sakia_network::peer::PeerClient;
use sakia_protocol::api::error::ErrorCode;
use sakia_protocol::batch::{DECOMPRESSED_BYTES_MAX, check_replicated, for_each_record, headers};
use sakia_protocol::ids::{BrokerId, LeaderEpoch, Offset, PartitionIndex, TopicIdPartition};
use sakia_protocol::list_offsets::EARLIEST;
use sakia_protocol::messages::fetch::{EpochEndOffset, FetchPartition, FetchRequest, FetchTopic, PartitionData};
use sakia_protocol::messages::list_offsets::{ListOffsetsPartition, ListOffsetsRequest, ListOffsetsTopic};
use sakia_remote::tiered::event::{
    EventPartition, PartitionDeleteState, decode, encode, metadata_partition_for, produce_request,
};
use sakia_remote::tiered::{
    RemoteLogEvent, SegmentState, SegmentUpdate, TIER_METADATA_MIN_INSYNC_REPLICAS, TIER_METADATA_TOPIC,
};
use sakia_replica::cluster::messages::ControlMessage;
use sakia_replica::replica_manager::{PeerPool, ReplicaManager};
use tracing::warn;
use usize_cast::IntoUsize;

use crate::error::TieringError;
use crate::index_cache::RemoteIndexCache;
use crate::partitions::{TieredPartition, TieredPartitions};
use crate::segment_catalog::ApplyOutcome;

/// API versions that identify topics by name. Fetch has `last_fetched_epoch` only from version 12 on.
const FETCH_VERSION: i16 = 12;
const PRODUCE_VERSION: i16 = 9;
const LIST_OFFSETS_VERSION: i16 = 8;

/// The size of a fetch. It is small enough to arrive within [`REQUEST_TIMEOUT`] over a slow link.
const FETCH_MAX_BYTES: i32 = 1 << 20;

/// The `max_wait_ms` of a fetch. A newly assigned partition waits up to this long before its metadata is requested.
const FETCH_MAX_WAIT: Duration = Duration::from_millis(500);

/// How long the consumer waits for a response, in addition to [`FETCH_MAX_WAIT`]. The connection is between brokers,
/// and a failed fetch is repeated.
pub(crate) const REQUEST_TIMEOUT: Duration = Duration::from_secs(5);

/// The time limit for producing an event and consuming it again. A failed attempt is repeated.
const PUBLISH_TIMEOUT: Duration = Duration::from_secs(30);

/// The delay before a failed request is retried.
const RETRY_BACKOFF: Duration = Duration::from_millis(100);

/// The longest delay between attempts to create the topic.
const MAX_CREATE_BACKOFF: Duration = Duration::from_secs(30);

/// For each metadata partition, the local partitions whose events it contains.
type Assignment = BTreeMap<PartitionIndex, Vec<Rc<TieredPartition>>>;

/// A shard's client for `__remote_log_metadata`.
pub(crate) struct MetadataTopic {
    replicas: Rc<ReplicaManager>,
    partitions: Rc<TieredPartitions>,
    index_cache: Rc<RemoteIndexCache>,
    consumer_connections: PeerPool,
    /// The producer has its own connections, because a waiting fetch blocks the requests behind it.
    producer_connections: PeerPool,
    /// The metadata partitions of each fetch in flight, by their leader.
    fetches: RefCell<BTreeMap<Option<BrokerId>, Vec<PartitionIndex>>>,
    fetch_finished: Notify,
}

impl MetadataTopic {
    pub(crate) fn new(
        replicas: Rc<ReplicaManager>,
        partitions: Rc<TieredPartitions>,
        index_cache: Rc<RemoteIndexCache>,
    ) -> Rc<Self> {
        let pool = || PeerPool::new(format!("tier-{}", replicas.config.node_id), TaskPriority::Background);
        Rc::new(Self {
            consumer_connections: pool(),
            producer_connections: pool(),
            fetches: RefCell::default(),
            fetch_finished: Notify::default(),
            replicas,
            partitions,
            index_cache,
        })
    }

    /// Whether the metadata partition for `key` has enough replicas to survive the loss of a disk.
    pub(crate) fn is_replicated(&self, key: &TopicIdPartition) -> bool {
        self.replicas.with_image(|image| {
            image.topic_named(TIER_METADATA_TOPIC).is_some_and(|topic| {
                let metadata_partition = &topic.partitions[metadata_partition_for(key, topic.partitions.len()).index()];
                let replicas = [metadata_partition.original_replicas(), metadata_partition.target_replicas()];
                replicas.iter().all(|replicas| replicas.len() >= TIER_METADATA_MIN_INSYNC_REPLICAS)
            })
        })
    }

    /// Consumes the events of this shard's partitions until the shard stops, and creates the topic if it is missing.
    pub(crate) async fn run_consumer(self: Rc<Self>) {
        let mut create_backoff = Backoff::new(RETRY_BACKOFF, MAX_CREATE_BACKOFF);
        loop {
            let partitions = self.partitions.using_tiered_storage();
            if partitions.is_empty() {
                sleep(FETCH_MAX_WAIT).await;
                continue;
            }
            let Some(leaders) = self.leaders() else {
                // Without the topic nothing was ever copied, so a partition that only awaits cleanup does not need it.
                if !partitions.iter().any(|state| state.partition.is_tiered()) {
                    sleep(FETCH_MAX_WAIT).await;
                    continue;
                }
                if self.create_topic().await {
                    create_backoff.reset();
                }
                sleep(create_backoff.next_delay()).await;
                continue;
            };
            let by_leader = group_by_leader(partitions, &leaders);
            let version = self.partitions.version();
            while self.partitions.version() == version && self.leaders().as_ref() == Some(&leaders) {
                for (leader, assignment) in &by_leader {
                    self.maybe_start_fetch(*leader, assignment);
                }
                self.fetch_finished.wait().await;
            }
        }
    }

    /// Starts a fetch from `leader` unless one is in flight. The leaders do not wait for each other, because a fetch
    /// from one without new events takes [`FETCH_MAX_WAIT`], and every copy and deletion waits for two events.
    fn maybe_start_fetch(self: &Rc<Self>, leader: Option<BrokerId>, assignment: &Assignment) {
        let mut fetches = self.fetches.borrow_mut();
        if fetches.contains_key(&leader) {
            return;
        }
        let mut assignment = assignment.clone();
        // A metadata partition may still be part of a fetch from its previous leader.
        assignment.retain(|index, _| !fetches.values().any(|indexes| indexes.contains(index)));
        if assignment.is_empty() {
            return;
        }
        fetches.insert(leader, assignment.keys().copied().collect());
        let this = self.clone();
        spawn(TaskPriority::Background, async move {
            let started = now();
            // Avoid a busy loop while a metadata partition has no leader or its leader returns errors.
            if !this.fetch_events(leader, assignment).await && now() - started < RETRY_BACKOFF {
                sleep(RETRY_BACKOFF).await;
            }
            this.fetches.borrow_mut().remove(&leader);
            this.fetch_finished.notify();
        })
        .detach();
    }

    /// Returns the leader of each metadata partition, or `None` if the topic does not exist.
    fn leaders(&self) -> Option<Vec<Option<BrokerId>>> {
        self.replicas.with_image(|image| {
            Some(image.topic_named(TIER_METADATA_TOPIC)?.partitions.iter().map(|partition| partition.leader).collect())
        })
    }

    /// Requests the creation of the topic. Returns `false` if the controller rejected the request.
    async fn create_topic(&self) -> bool {
        let names = vec![TIER_METADATA_TOPIC.to_owned()];
        let message = |reply| ControlMessage::AutoCreateTopics { names, requester: None, reply };
        let codes = self.replicas.control.request(message).await.unwrap_or_default();
        let error = codes.iter().map(|(_, code)| *code).find(|code| *code != ErrorCode::None);
        if let Some(code) = error {
            warn!(
                code = code.name(),
                "failed to create {TIER_METADATA_TOPIC}, so no segments are tiered. Check that the cluster has at \
                 least remote.log.metadata.topic.replication.factor brokers"
            );
        }
        error.is_none()
    }

    /// Sends one fetch to one leader and applies the events. Returns whether every assigned partition was read.
    async fn fetch_events(&self, leader: Option<BrokerId>, assignment: Assignment) -> bool {
        let Some(peer) = leader.and_then(|leader| self.consumer_connections.client(&self.replicas, leader)) else {
            return false;
        };
        let fetch_offsets: BTreeMap<PartitionIndex, Offset> =
            assignment.iter().map(|(index, partitions)| (*index, fetch_offset(partitions))).collect();
        let entries = fetch_offsets.iter().map(|(index, offset)| FetchPartition {
            partition: index.get(),
            current_leader_epoch: -1,
            fetch_offset: offset.get(),
            last_fetched_epoch: LeaderEpoch::to_wire(last_fetched_epoch(&assignment[index])),
            log_start_offset: -1,
            partition_max_bytes: FETCH_MAX_BYTES,
            ..FetchPartition::default()
        });
        // The first partition may fill the response, so each fetch starts with a random one.
        let mut partitions: Vec<FetchPartition> = entries.collect();
        partitions.rotate_left(random_u64().into_usize() % assignment.len());
        let topic = FetchTopic { topic: TIER_METADATA_TOPIC.to_owned(), partitions, ..FetchTopic::default() };
        let request = FetchRequest {
            replica_id: -1,
            max_wait_ms: i32::try_from(FETCH_MAX_WAIT.as_millis()).expect("the wait in milliseconds fits in i32"),
            min_bytes: 1,
            max_bytes: FETCH_MAX_BYTES,
            session_epoch: -1,
            topics: vec![topic],
            ..FetchRequest::default()
        };
        let Ok(response) = peer.call(&request, FETCH_VERSION, FETCH_MAX_WAIT + REQUEST_TIMEOUT).await else {
            return false;
        };
        let mut succeeded = 0;
        let mut out_of_range = Vec::new();
        for data in response.responses.into_iter().flat_map(|topic| topic.partitions) {
            let Some(index) = PartitionIndex::from_wire(data.partition_index) else { continue };
            let Some(partitions) = assignment.get(&index) else { continue };
            match ErrorCode::from_wire(data.error_code) {
                // A catalog was reset while the fetch was in flight. Applying the response would skip earlier events.
                ErrorCode::None if fetch_offset(partitions) < fetch_offsets[&index] => {}
                ErrorCode::None if data.diverging_epoch != EpochEndOffset::default() => {
                    reset_after_truncation(data.partition_index, partitions);
                }
                ErrorCode::None => succeeded += usize::from(self.apply_events(partitions, data)),
                ErrorCode::OffsetOutOfRange => out_of_range.push(data.partition_index),
                _ => {}
            }
        }
        if !out_of_range.is_empty() {
            handle_out_of_range(&peer, &assignment, &out_of_range).await;
        }
        succeeded == assignment.len()
    }

    /// Applies fetched events to their partitions. Invalid events are logged and skipped. Returns `false` if the
    /// record batches are corrupt.
    fn apply_events(&self, partitions: &[Rc<TieredPartition>], data: PartitionData) -> bool {
        let from = fetch_offset(partitions);
        let mut next = from;
        let mut invalid = 0_usize;
        let mut first_invalid = None;
        let records = data.records.unwrap_or_default();
        if let Some(error) = check_replicated(&records).find_map(Result::err) {
            warn!(offset = %from, partition = data.partition_index, %error, "failed to read {TIER_METADATA_TOPIC}");
            return false;
        }
        let decoded = for_each_record(&records, DECOMPRESSED_BYTES_MAX, |placed| {
            if placed.offset < from {
                return;
            }
            next = placed.offset.next();
            let value = placed.record.value.map(Bytes::copy_from_slice);
            let outcome = value.as_ref().and_then(decode).map_or(ApplyOutcome::Invalid, |(subject, event)| {
                let state = partitions.iter().find(|state| state.key() == subject.key);
                state.map_or(ApplyOutcome::Duplicate, |state| self.apply_event(state, placed.offset, &event))
            });
            if outcome == ApplyOutcome::Invalid {
                invalid += 1;
                first_invalid = first_invalid.or(Some(placed.offset));
            }
        });
        if let Some(offset) = first_invalid {
            warn!(
                %offset, partition = data.partition_index, records = invalid,
                "skipped {TIER_METADATA_TOPIC} records that are malformed or are invalid state transitions"
            );
        }
        if decoded.is_err() {
            return false;
        }
        let epoch = headers(&records).last().and_then(|batch| batch.header.leader_epoch);
        let high_watermark = Offset::from_wire(data.high_watermark).unwrap_or(next);
        for state in partitions {
            advance_position(state, next, epoch, high_watermark);
        }
        true
    }

    fn apply_event(&self, state: &TieredPartition, offset: Offset, event: &RemoteLogEvent) -> ApplyOutcome {
        let outcome = state.catalog.borrow_mut().apply(offset, event, now().as_duration());
        if outcome == ApplyOutcome::Applied
            && let RemoteLogEvent::SegmentUpdated(SegmentUpdate { id, state: SegmentState::DeleteFinished, .. }) = event
        {
            self.index_cache.remove_segment(state.key(), *id);
        }
        outcome
    }

    /// Produces a segment event and waits until the partition's catalog has consumed it.
    ///
    /// # Errors
    /// [`TieringError::PublishTimeout`] after [`PUBLISH_TIMEOUT`]. The event may have been written nevertheless.
    pub(crate) async fn publish(&self, state: &TieredPartition, event: &RemoteLogEvent) -> Result<(), TieringError> {
        let subject = EventPartition { key: state.key(), topic: state.topic().to_owned() };
        let value = encode(&subject, event, wall_clock_ms()).map_err(|error| TieringError::Encode(error.into()))?;
        let round_trip = async {
            let offset = loop {
                let position = position(state);
                if let Some(offset) = self.produce(&subject.key, &value).await {
                    if offset < position {
                        self.reset_catalogs(&subject.key);
                    }
                    break offset;
                }
                sleep(RETRY_BACKOFF).await;
            };
            while position(state) <= offset {
                sleep(RETRY_BACKOFF / 10).await;
            }
        };
        timeout(PUBLISH_TIMEOUT, round_trip).await.map_err(|_| TieringError::PublishTimeout)
    }

    /// Resets the catalogs of all partitions that share a metadata partition with `key`. That metadata partition has
    /// lost events and reuses their offsets, which the catalogs would otherwise skip as already consumed.
    fn reset_catalogs(&self, key: &TopicIdPartition) {
        let count = self.replicas.with_image(|image| Some(image.topic_named(TIER_METADATA_TOPIC)?.partitions.len()));
        let Some(count) = count else { return };
        for state in self.partitions.using_tiered_storage() {
            if metadata_partition_for(&state.key(), count) == metadata_partition_for(key, count) {
                state.reset_catalog();
            }
        }
    }

    /// Produces a partition deletion event, so that tools do not report the deleted segments as missing.
    pub(crate) async fn publish_partition_deletion(&self, subject: &EventPartition, state: PartitionDeleteState) {
        let event = RemoteLogEvent::PartitionDeleted { state, broker: self.replicas.config.node_id };
        let Ok(value) = encode(subject, &event, wall_clock_ms()) else { return };
        let produced = async {
            while self.produce(&subject.key, &value).await.is_none() {
                sleep(RETRY_BACKOFF).await;
            }
        };
        if timeout(PUBLISH_TIMEOUT, produced).await.is_err() {
            warn!(topic = subject.topic, ?state, "timed out publishing a topic deletion to {TIER_METADATA_TOPIC}");
        }
    }

    /// Produces one event and returns its offset, or `None` if the outcome is unknown. Events are idempotent, so the
    /// caller may retry.
    async fn produce(&self, key: &TopicIdPartition, value: &Bytes) -> Option<Offset> {
        let (index, leader) = self.replicas.with_image(|image| {
            let topic = image.topic_named(TIER_METADATA_TOPIC)?;
            let index = metadata_partition_for(key, topic.partitions.len());
            Some((index, topic.partitions[index.index()].leader?))
        })?;
        let peer = self.producer_connections.client(&self.replicas, leader)?;
        let request = produce_request(index, value, wall_clock_ms(), PUBLISH_TIMEOUT);
        let response = peer.call(&request, PRODUCE_VERSION, PUBLISH_TIMEOUT).await.ok()?;
        let result = response.responses.into_iter().flat_map(|topic| topic.partition_responses).next()?;
        if result.error_code == ErrorCode::None.code() { Offset::from_wire(result.base_offset) } else { None }
    }
}

/// Groups partitions by the leader of their metadata partition.
fn group_by_leader(
    partitions: Vec<Rc<TieredPartition>>,
    leaders: &[Option<BrokerId>],
) -> BTreeMap<Option<BrokerId>, Assignment> {
    let mut by_leader: BTreeMap<Option<BrokerId>, Assignment> = BTreeMap::new();
    for state in partitions {
        let index = metadata_partition_for(&state.key(), leaders.len());
        by_leader.entry(leaders[index.index()]).or_default().entry(index).or_default().push(state);
    }
    by_leader
}

/// The offset of the next event that the partition's catalog needs.
fn position(state: &TieredPartition) -> Offset {
    state.catalog.borrow().next_offset()
}

/// Records that all events below `next` are consumed, and wakes delayed fetches when the catalog has caught up.
fn advance_position(state: &TieredPartition, next: Offset, epoch: Option<LeaderEpoch>, high_watermark: Offset) {
    let was_loaded = state.is_metadata_loaded();
    state.catalog.borrow_mut().advance_to(next, epoch, high_watermark);
    if state.is_metadata_loaded() && !was_loaded {
        state.partition.replica().wake_fetches();
    }
}

/// Handles `OFFSET_OUT_OF_RANGE`. Events that retention has deleted are skipped. A position beyond the log end offset
/// means that the metadata partition was truncated.
async fn handle_out_of_range(peer: &PeerClient, assignment: &Assignment, out_of_range: &[i32]) {
    for (index, log_start) in list_log_start_offsets(peer, out_of_range).await {
        let Some(partitions) = assignment.get(&index) else { continue };
        if fetch_offset(partitions) >= log_start {
            reset_after_truncation(index.get(), partitions);
            continue;
        }
        warn!(
            partition = %index, log_start_offset = %log_start,
            "the oldest events of {TIER_METADATA_TOPIC} were deleted; the remote segments that they describe are \
             looked up in the store"
        );
        for state in partitions {
            // The remaining events are still unread, so the catalog must not count as loaded.
            advance_position(state, log_start, None, Offset::new(i64::MAX));
        }
    }
}

/// Resets catalogs after all replicas of their metadata partition lost its latest events, for example in a power
/// failure. Different events may now have the same offsets.
fn reset_after_truncation(index: i32, partitions: &[Rc<TieredPartition>]) {
    warn!(
        partition = index,
        "{TIER_METADATA_TOPIC} has lost its newest events; the remote segments that they describe are copied again or \
         looked up in the store"
    );
    for state in partitions {
        state.reset_catalog();
    }
}

/// Requests the log start offsets of metadata partitions. Partitions with an error are omitted.
async fn list_log_start_offsets(peer: &PeerClient, partitions: &[i32]) -> Vec<(PartitionIndex, Offset)> {
    let entries = partitions.iter().map(|partition_index| ListOffsetsPartition {
        partition_index: *partition_index,
        current_leader_epoch: -1,
        timestamp: EARLIEST,
    });
    let topics = vec![ListOffsetsTopic { name: TIER_METADATA_TOPIC.to_owned(), partitions: entries.collect() }];
    let request = ListOffsetsRequest { replica_id: -1, topics, ..ListOffsetsRequest::default() };
    let Ok(response) = peer.call(&request, LIST_OFFSETS_VERSION, REQUEST_TIMEOUT).await else { return Vec::new() };
    let results = response.topics.into_iter().flat_map(|topic| topic.partitions);
    results
        .filter(|result| result.error_code == ErrorCode::None.code())
        .filter_map(|result| PartitionIndex::from_wire(result.partition_index).zip(Offset::from_wire(result.offset)))
        .collect()
}

/// The earliest offset that any of the partitions still needs.
fn fetch_offset(partitions: &[Rc<TieredPartition>]) -> Offset {
    partitions.iter().map(|state| position(state)).min().unwrap_or(Offset::ZERO)
}

/// The leader epoch of the event before [`fetch_offset`], with which the leader detects divergence (KIP-595).
fn last_fetched_epoch(partitions: &[Rc<TieredPartition>]) -> Option<LeaderEpoch> {
    partitions.iter().min_by_key(|state| position(state))?.catalog.borrow().last_epoch()
}
