//! Handles Produce.
//!
//! The handler decodes the frame into a borrowed `ProduceView` and validates each batch once: its framing, its CRC and
//! its records. It then sends one append request to each shard that owns a partition, and builds the response from the
//! results. Record bytes are copied only if the batch must be converted, and the frame is released as soon as its
//! batches have been appended.
//!
//! Batches from one connection reach their shards in request order, because the append requests are dispatched before
//! the next request is read. A rejected batch writes nothing and does not affect the other batches of the request.
//! The wait for the transaction coordinator also precedes the next request, so it delays only the same connection.
//!
//! A relay first sends the batches for leaders in other zones to them, and skips those here (`relay`).
//!
//! A large request reserves handler memory for its entries, and is dispatched in parts, because a shard appends the
//! batches of one append request without yielding.

use std::collections::BTreeMap;
use std::rc::Rc;
use std::sync::Arc;
use std::time::Duration;

use sakia_config::internal_topics::is_marked_internal;
use sakia_io::{OneshotReceiver, maybe_yield, oneshot};
use sakia_log::AppendOrigin;
use sakia_metadata::image::WalAck;
use sakia_network::connection::{LocalFuture, Request, Response};
use sakia_network::handler_memory::ELEMENT_BYTES;
use sakia_protocol::api::error::ErrorCode;
use sakia_protocol::batch::{BatchError, CheckedBatch, FramedBatch, RawBatch};
use sakia_protocol::codec::WireError;
use sakia_protocol::ids::{BrokerId, LeaderEpoch, Offset, PartitionIndex, TopicId, TopicIdPartition};
use sakia_protocol::messages::produce::{
    BatchIndexAndErrorMessage, LeaderIdAndEpoch, NodeEndpoint, PartitionProduceResponse, ProduceResponse,
    TopicProduceResponse,
};
use sakia_protocol::produce_view::{PRODUCE_VERSIONS, ProduceView};
use sakia_protocol::topic_ref::TopicRef;
use sakia_remote::cost::ZoneRelation;
use sakia_replica::pacing::pace;
use sakia_replica::partition::messages::{
    Acks, OffsetQuery, OffsetQueryResult, PartitionError, ProduceAck, ReplicationPath,
};
use sakia_replica::partition::relay_route::{ProduceRoute, RelayStamp};
use sakia_replica::placement::{Access, ByShard};
use sakia_replica::replica_manager::messages::{AppendBatch, AppendRequest, AppendResult, ReplicaMessage};
use sakia_wal::relay::RelayConnection;
use smallvec::SmallVec;
use usize_cast::FromUsize;

use super::authorization::{DeniedTopics, authorize_produce, is_transactional};
use super::client_zone::ConnectionZone;
use super::metering::{RequestShape, WrittenBytes};
use super::produce_validation::{BatchRules, BatchValidator, Validation};
use super::relay::{self, RelayedProduce};
use super::txn_verification::ProduceVerification;
use super::{ApiContext, ConnectionState, find_topic, log_trailing_bytes, ready, respond_with};

/// The collected batches of a request are dispatched when they reach this number or size.
const DISPATCH_BATCHES_MAX: usize = 512;
const DISPATCH_BYTES_MAX: usize = 4 << 20;

/// The largest request that is decoded on the shard.
const INLINE_DECODE_BYTES_MAX: usize = 2 << 20;

/// The number of topics and partitions up to which a request keeps its view while it waits for handler memory.
const SMALL_VIEW_ENTRIES_MAX: usize = 1024;

/// The size of a response's error messages after which further errors have only their codes. The messages about one
/// small batch can be ten times its size.
const ERROR_DETAIL_BYTES_MAX: usize = 64 << 10;

/// The state of a dispatched produce request that is needed to build its response.
struct PendingProduce {
    acks: Acks,
    /// The response. The entry of a dispatched batch has `NOT_LEADER_OR_FOLLOWER` until its result arrives, because a
    /// stopping shard returns no results.
    topics: Vec<TopicProduceResponse>,
    /// The request index of each topic's first partition entry.
    topic_starts: SmallVec<[usize; 4]>,
    /// The leaders that the response refers to (KIP-951).
    leaders: Vec<BrokerId>,
    appends: SmallVec<[OneshotReceiver<Vec<AppendResult>>; 4]>,
    /// The request indexes and partitions of the errors that are reported with the log start offset.
    needs_log_start: Vec<(usize, TopicIdPartition)>,
    error_detail_bytes: usize,
    shape: RequestShape,
    /// The slowest path that the response waits for.
    path: ReplicationPath,
    relayed: Option<Box<RelayedProduce>>,
    route: Option<Arc<ProduceRoute>>,
}

impl PendingProduce {
    fn new(
        view: &ProduceView,
        shape: RequestShape,
        relayed: Option<Box<RelayedProduce>>,
        route: Option<Arc<ProduceRoute>>,
    ) -> Self {
        Self {
            acks: view.acks().unwrap_or(Acks::Leader),
            topics: Vec::with_capacity(view.topics().len()),
            topic_starts: SmallVec::new(),
            leaders: Vec::new(),
            appends: SmallVec::new(),
            needs_log_start: Vec::new(),
            error_detail_bytes: 0,
            shape,
            path: ReplicationPath::Direct,
            relayed,
            route,
        }
    }

    fn set_ack(&mut self, request_index: usize, ack: ProduceAck) {
        if self.acks == Acks::All {
            self.path = self.path.max(ack.path);
        }
        let entry = self.entry_mut(request_index);
        entry.error_code = ErrorCode::None.code();
        entry.base_offset = ack.base_offset.get();
        entry.log_append_time_ms = ack.log_append_time_ms.unwrap_or(-1);
        entry.log_start_offset = ack.log_start_offset.get();
    }

    fn set_error(&mut self, request_index: usize, mut error: PartitionError) {
        let leader = error.current_leader.and_then(|current| current.leader_id);
        self.leaders.extend(leader.filter(|id| !self.leaders.contains(id)));
        if self.error_detail_bytes >= ERROR_DETAIL_BYTES_MAX {
            error.message = None;
            error.record_errors = Vec::new();
        }
        let messages = error.record_errors.iter().map(|(_, message)| message).chain([&error.message]);
        self.error_detail_bytes += messages.flatten().map(String::len).sum::<usize>();
        let entry = self.entry_mut(request_index);
        *entry = error_response(entry.index, error);
    }

    /// Sets the error of a batch that got as far as the checks of the partition and its log.
    fn set_append_error(&mut self, request_index: usize, key: TopicIdPartition, error: PartitionError) {
        if reports_log_start(error.code) {
            self.needs_log_start.push((request_index, key));
        }
        self.set_error(request_index, error);
    }

    fn entry_mut(&mut self, request_index: usize) -> &mut PartitionProduceResponse {
        let topic = self.topic_starts.partition_point(|start| *start <= request_index) - 1;
        &mut self.topics[topic].partition_responses[request_index - self.topic_starts[topic]]
    }

    async fn reject_all(&mut self, entries: usize, code: ErrorCode) {
        let error = match code {
            ErrorCode::InvalidProducerIdMapping => {
                PartitionError::with_message(code, "The transactional batches have different producer IDs or epochs.")
            }
            _ => PartitionError::code(code),
        };
        self.error_detail_bytes = 0;
        for request_index in 0..entries {
            pace(request_index).await;
            self.set_error(request_index, error.clone());
        }
    }
}

/// Collects the valid batches of a request by shard.
struct Dispatcher<'a> {
    context: &'a ApiContext,
    timeout: Duration,
    by_shard: ByShard<AppendBatch>,
    /// The number and the size of the batches in `by_shard`.
    batch_count: usize,
    batch_bytes: usize,
    /// The error that rejects the whole request.
    request_error: Option<ErrorCode>,
}

impl Dispatcher<'_> {
    fn push(
        &mut self,
        request_index: usize,
        key: TopicIdPartition,
        batch: CheckedBatch,
        txn_origin: Option<AppendOrigin>,
    ) {
        let origin = match txn_origin {
            _ if !batch.header().attributes.is_transactional() => AppendOrigin::NonTransactional,
            Some(origin) => origin,
            // Without a transactional ID, nothing would ever commit or abort the batch.
            None => {
                self.request_error.get_or_insert(ErrorCode::TransactionalIdAuthorizationFailed);
                return;
            }
        };
        let owner = self.context.replicas.placement.owner(&key);
        self.batch_count += 1;
        self.batch_bytes += batch.len();
        self.by_shard.push(owner, AppendBatch { request_index, key, batch, origin });
    }

    fn is_full(&self) -> bool {
        self.batch_count >= DISPATCH_BATCHES_MAX || self.batch_bytes >= DISPATCH_BYTES_MAX
    }

    /// Sends the collected batches to their shards, or drops them if the request is rejected.
    async fn send(&mut self, pending: &mut PendingProduce) {
        if self.request_error.is_some() {
            self.by_shard = ByShard::default();
        }
        self.batch_count = 0;
        self.batch_bytes = 0;
        for (owner, batches) in self.by_shard.take() {
            let (reply, receiver) = oneshot();
            let is_limited = pending.shape.needs_direct_replication();
            let route = pending.route.clone();
            let request =
                AppendRequest { batches, acks: pending.acks, timeout: self.timeout, is_limited, route, reply };
            if self.context.replicas.deliver(owner, ReplicaMessage::Produce(request)).await {
                pending.appends.push(receiver);
            }
        }
    }
}

/// Validates the batches, dispatches them to their shards, and returns a future that resolves to the response.
pub(super) async fn start(
    context: Rc<ApiContext>,
    mut request: Request,
    state: &ConnectionState,
    zone: ZoneRelation,
) -> LocalFuture<Response> {
    let view = match admit(&context, &request).await {
        Ok(view) => view,
        Err(error) => return ready(close(&request, error)),
    };
    let (metered, mut shape) = context.meter.begin_produce(&state.meter, zone, &request, &view).await;
    log_trailing_bytes(&request, view.trailing());
    let denied = authorize_produce(&context, &request, &view).await;
    let verification = verify(&context, &request, &view, &denied).await;
    let mut relayed = None;
    if zone == ZoneRelation::Same
        && verification.is_ok()
        && RelayedProduce::is_needed(&context, &view, &state.relay).await
    {
        // Boxing keeps this future out of the state of every other request.
        let starting = RelayedProduce::start(&context, &request, &view, &denied, &state.relay, &mut shape);
        relayed = Some(Box::new(Box::pin(starting).await));
    }
    let route = if zone == ZoneRelation::Other { context.zones.direct_route(&state.zone, &request) } else { None };
    let mut pending = PendingProduce::new(&view, shape, relayed, route);
    let attribute = |topic, bytes| context.meter.attribute_write(&request, topic, bytes);
    dispatch_batches(&context, &view, &denied, request.api_version, verification, &mut pending, attribute).await;
    recycle(&context, view);
    request.release_frame();
    let relay_connection = state.relay.clone();
    Box::pin(async move {
        let response = await_response(&context, &request, &mut pending, &relay_connection, zone).await;
        context.meter.complete_produce(metered, pending.shape, pending.path, &request, &response);
        response
    })
}

/// Like [`start`], for a request from a relay, which measures the client itself. The future also returns the slowest
/// path that the response has waited for.
pub(super) async fn start_relayed(
    context: Rc<ApiContext>,
    mut request: Request,
    stamp: RelayStamp,
    is_limited: bool,
) -> LocalFuture<(Response, ReplicationPath)> {
    let view = match admit(&context, &request).await {
        Ok(view) => view,
        Err(error) => return Box::pin(std::future::ready((close(&request, error), ReplicationPath::Direct))),
    };
    let denied = authorize_produce(&context, &request, &view).await;
    let verification = verify(&context, &request, &view, &denied).await;
    // Only a producer with `acks=all` waits for replication.
    let shape = RequestShape::relayed(is_limited && view.acks() == Some(Acks::All));
    let zone = context.zones.relay_zone(&ConnectionZone::default(), &request);
    let mut pending = PendingProduce::new(&view, shape, None, Some(Arc::new(ProduceRoute::Relayed { zone, stamp })));
    dispatch_batches(&context, &view, &denied, request.api_version, verification, &mut pending, |_, _| ()).await;
    recycle(&context, view);
    request.release_frame();
    Box::pin(async move {
        let connection = RelayConnection::default();
        (await_response(&context, &request, &mut pending, &connection, ZoneRelation::Unknown).await, pending.path)
    })
}

/// Closes the connection of a request that cannot be decoded.
fn close(request: &Request, error: WireError) -> Response {
    let version = request.api_version;
    Response::Close(if PRODUCE_VERSIONS.contains(&version) {
        format!("invalid Produce request version {version}: {error}")
    } else {
        format!("Produce version {version} is not supported; it is advertised only for compatibility with old clients")
    })
}

/// Verifies the partitions of a transactional request.
///
/// # Errors
/// Returns the error that rejects the whole request.
async fn verify(
    context: &ApiContext,
    request: &Request,
    view: &ProduceView,
    denied: &DeniedTopics,
) -> Result<Option<ProduceVerification>, ErrorCode> {
    match view.transactional_id() {
        // Boxing keeps this future out of the state of every other request.
        Some(id) => {
            Box::pin(request.wait_for(ProduceVerification::run(context, id, view, denied, request.api_version)))
                .await
                .map(Some)
        }
        // A request that is dispatched in parts must be rejected before the first one.
        None if (view.partition_count() > DISPATCH_BATCHES_MAX || request.frame.len() > DISPATCH_BYTES_MAX)
            && is_transactional(view).await =>
        {
            Err(ErrorCode::TransactionalIdAuthorizationFailed)
        }
        None => Ok(None),
    }
}

/// Decodes a request, and waits for the handler memory that it holds until its response has been sent.
async fn admit(context: &ApiContext, request: &Request) -> Result<ProduceView, WireError> {
    let view = decode(context, request).await?;
    let entries = view.partition_count() + view.topics().len();
    let partitions = view.topics().flat_map(|topic| topic.partitions());
    let record_bytes: usize = partitions.map(|partition| partition.records_bytes().len()).sum();
    let entry_bytes = request.frame.len() - record_bytes;
    request.check_size(entry_bytes)?;
    // The response repeats the topic names, first as strings and then encoded.
    let bytes = entries * ELEMENT_BYTES + 2 * entry_bytes;
    if entries <= SMALL_VIEW_ENTRIES_MAX {
        request.reserve_memory(bytes).await;
        return Ok(view);
    }
    // A large view is not kept during the wait, because no budget covers it yet.
    recycle(context, view);
    request.reserve_memory(bytes).await;
    // The reservation may not have waited, and decoding a frame of empty entries twice would stall the shard.
    maybe_yield().await;
    decode(context, request).await
}

async fn decode(context: &ApiContext, request: &Request) -> Result<ProduceView, WireError> {
    let Request { body_start, api_version, .. } = *request;
    let frame = request.frame.clone();
    let mut view = context.spare_produce_view.take();
    let decode = move || view.decode(&frame, body_start, api_version).map(|()| view);
    request.run_blocking_if(request.frame.len() > INLINE_DECODE_BYTES_MAX, decode).await
}

fn recycle(context: &ApiContext, mut view: ProduceView) {
    view.clear();
    context.spare_produce_view.set(view);
}

/// `attribute` receives the size of each topic's batches that are valid or relayed.
async fn dispatch_batches(
    context: &ApiContext,
    view: &ProduceView,
    denied: &DeniedTopics,
    version: i16,
    verification: Result<Option<ProduceVerification>, ErrorCode>,
    pending: &mut PendingProduce,
    attribute: impl Fn(TopicId, WrittenBytes),
) {
    let request_error = verification.as_ref().err().copied();
    let verification = verification.ok().flatten();
    let placement = &context.replicas.placement;
    let _route = placement.enter(Access::Append, |key| includes_partition(context, view, key)).await;
    let mut dispatcher = Dispatcher {
        context,
        timeout: Duration::from_millis(u64::try_from(view.timeout_ms()).unwrap_or(0)),
        by_shard: ByShard::expecting(view.partition_count().min(DISPATCH_BATCHES_MAX), placement.shard_count()),
        batch_count: 0,
        batch_bytes: 0,
        request_error,
    };
    let mut validator = BatchValidator::new(&context.validation);
    let mut topic_start = 0;
    for (position, topic) in view.topics().enumerate().filter(|(_, topic)| topic.partitions().len() > 0) {
        let allowed = denied.check(position).map_err(PartitionError::code);
        let target = allowed.and_then(|()| TargetTopic::new(context, topic.topic(), view, version));
        // The response identifies a topic only in the way that the request did.
        let (name, topic_id) = match topic.topic() {
            TopicRef::Name(name) => (name.to_owned(), TopicId::ZERO),
            TopicRef::Id(id) => (String::new(), id),
        };
        let partition_responses = Vec::with_capacity(topic.partitions().len());
        pending.topics.push(TopicProduceResponse { name, topic_id, partition_responses });
        pending.topic_starts.push(topic_start);
        let mut written = WrittenBytes::default();
        for (request_index, partition) in (topic_start..).zip(topic.partitions()) {
            if dispatcher.is_full() {
                Box::pin(dispatcher.send(pending)).await;
                validator.record_unknown_cost();
            }
            validator.maybe_yield().await;
            let not_leader = PartitionError::code(ErrorCode::NotLeaderOrFollower);
            let entries = &mut pending.topics.last_mut().expect("the topic was just added").partition_responses;
            entries.push(error_response(partition.index(), not_leader));
            if let Some(code) = pending.relayed.as_ref().and_then(|relayed| relayed.error(request_index)) {
                let bytes = u64::from_usize(partition.records_bytes().len());
                written.all += bytes;
                written.relayed += bytes;
                pending.set_error(request_index, PartitionError::code(code));
                continue;
            }
            let admitted = target.as_ref().map_err(Clone::clone).and_then(|target| {
                Ok((target, target.admit(context, partition.index(), partition.raw_batch(), verification.as_ref())?))
            });
            let (target, (key, batch, txn_origin)) = match admitted {
                Ok(admitted) => admitted,
                Err(error) => {
                    validator.record_unknown_cost();
                    pending.set_error(request_index, error);
                    continue;
                }
            };
            let checked = match validator.start(batch, partition.records_bytes().len(), &target.rules) {
                Validation::Done(checked) => checked,
                Validation::Deferred(work) => {
                    Box::pin(validator.finish(work, target.rules, async || dispatcher.send(pending).await)).await
                }
            };
            match checked {
                Ok(batch) => {
                    written.all += u64::from_usize(batch.len());
                    pending.shape.add_batch(key, batch.len(), batch.header().record_count);
                    dispatcher.push(request_index, key, batch, txn_origin);
                }
                Err(error) => {
                    let error = target.partition_error(context, &key).unwrap_or_else(|| reject(context, &key, error));
                    pending.set_append_error(request_index, key, error);
                }
            }
        }
        if let Ok(target) = &target {
            attribute(target.topic_id, written);
        }
        topic_start += topic.partitions().len();
    }
    if let Some(code) = dispatcher.request_error {
        pending.needs_log_start.clear();
        pending.reject_all(view.partition_count(), code).await;
    }
    dispatcher.send(pending).await;
    validator.maybe_yield().await;
}

/// Returns whether a request has a batch for a partition.
fn includes_partition(context: &ApiContext, view: &ProduceView, key: &TopicIdPartition) -> bool {
    let id_of = |topic| context.replicas.with_image(|image| find_topic(image, topic).map(|topic| topic.id));
    let mut topics = view.topics().filter(|topic| id_of(topic.topic()) == Ok(key.topic_id));
    topics.any(|topic| topic.partitions().any(|partition| partition.index() == key.partition.get()))
}

struct TargetTopic {
    topic_id: TopicId,
    partition_count: usize,
    is_internal: bool,
    min_insync_replicas: usize,
    rules: BatchRules,
    /// `None` if the request's `acks` is invalid.
    acks: Option<Acks>,
    version: i16,
}

impl TargetTopic {
    /// Returns the topic, or the error that rejects all batches of the topic.
    fn new(
        context: &ApiContext,
        requested: TopicRef<'_>,
        view: &ProduceView,
        version: i16,
    ) -> Result<Self, PartitionError> {
        context.replicas.with_image(|image| {
            let topic = find_topic(image, requested).map_err(PartitionError::code)?;
            let config = context.replicas.metadata().topic_config(topic);
            Ok(Self {
                topic_id: topic.id,
                partition_count: topic.partitions.len(),
                is_internal: is_marked_internal(&topic.name),
                min_insync_replicas: config.min_insync_replicas,
                rules: BatchRules::new(&context.replicas.current_config(), &config),
                acks: view.acks(),
                version,
            })
        })
    }

    /// Runs the checks that precede the validation of a batch's contents, and returns the origin that the batch has if
    /// it is transactional. The checks run in Kafka's order (`KafkaApis`, `ReplicaManager`, `Partition`, then the log),
    /// so that a request with several faults gets the same error code.
    fn admit(
        &self,
        context: &ApiContext,
        index: i32,
        records: RawBatch<'_>,
        verification: Option<&ProduceVerification>,
    ) -> Result<(TopicIdPartition, FramedBatch, Option<AppendOrigin>), PartitionError> {
        let partition = PartitionIndex::from_wire(index).filter(|partition| partition.index() < self.partition_count);
        let partition = partition.ok_or_else(|| PartitionError::code(ErrorCode::UnknownTopicOrPartition))?;
        let key = TopicIdPartition { topic_id: self.topic_id, partition };
        let batch = records.framed(self.version).map_err(|error| reject(context, &key, error))?;
        let txn_origin = verification.map(|verification| verification.origin(&key)).transpose()?;
        if self.acks.is_none() {
            return Err(PartitionError::code(ErrorCode::InvalidRequiredAcks));
        }
        if self.is_internal {
            return Err(PartitionError::code(ErrorCode::InvalidTopicException));
        }
        Ok((key, batch, txn_origin))
    }

    /// Returns the error about leadership or ISR size that takes precedence over that of an invalid batch. For a valid
    /// batch, the owning shard makes these checks.
    fn partition_error(&self, context: &ApiContext, key: &TopicIdPartition) -> Option<PartitionError> {
        context.replicas.with_image(|image| {
            let Some(record) = image.partition(key).filter(|record| record.leader == Some(context.config.node_id))
            else {
                let current_leader = context.replicas.metadata().current_leader(key);
                return Some(PartitionError { current_leader, ..PartitionError::code(ErrorCode::NotLeaderOrFollower) });
            };
            let has_too_few_replicas = self.acks == Some(Acks::All)
                && record.wal_ack == WalAck::Replica
                && record.isr.len() < self.min_insync_replicas.min(record.replicas.len());
            has_too_few_replicas.then(|| PartitionError::code(ErrorCode::NotEnoughReplicas))
        })
    }
}

fn reject(context: &ApiContext, key: &TopicIdPartition, error: BatchError) -> PartitionError {
    context.replicas.with_image(|image| {
        let topic = image.topic(&key.topic_id).map_or("", |topic| &topic.name);
        context.validation.reject(topic, key.partition.get(), error)
    })
}

/// Returns whether Kafka reports the log start offset when a partition rejects a batch with this code.
fn reports_log_start(code: ErrorCode) -> bool {
    matches!(
        code,
        ErrorCode::InvalidRecord
            | ErrorCode::InvalidTimestamp
            | ErrorCode::NotEnoughReplicas
            | ErrorCode::OutOfOrderSequenceNumber
            | ErrorCode::InvalidProducerEpoch
            | ErrorCode::InvalidTxnState
    )
}

async fn add_log_start_offsets(context: &ApiContext, pending: &mut PendingProduce) {
    let mut offsets = BTreeMap::new();
    for (position, (request_index, key)) in std::mem::take(&mut pending.needs_log_start).into_iter().enumerate() {
        pace(position).await;
        let offset = match offsets.get(&key) {
            Some(offset) => *offset,
            None => match context.replicas.query_offset(key, None, OffsetQuery::LogStart).await {
                OffsetQueryResult::Offset { offset, .. } => offset,
                OffsetQueryResult::Epoch(_) | OffsetQueryResult::Error(_) => None,
            },
        };
        offsets.insert(key, offset);
        pending.entry_mut(request_index).log_start_offset = Offset::to_wire(offset);
    }
}

async fn add_relayed_results(
    context: &ApiContext,
    request: &Request,
    pending: &mut PendingProduce,
    relayed: &mut RelayedProduce,
) {
    let set_entry = |request_index, entry| {
        *pending.entry_mut(request_index) = PartitionProduceResponse { current_leader: Default::default(), ..entry };
    };
    let path = relayed.wait_for_leaders(request, set_entry).await;
    pending.path = pending.path.max(path);
    relayed.finish(context, |request_index| ErrorCode::from_wire(pending.entry_mut(request_index).error_code)).await;
}

/// Removes the hints of KIP-951 for topics that use relays, because they could send the client to another zone.
fn remove_leader_hints(context: &ApiContext, topics: &mut [TopicProduceResponse]) {
    for topic in topics {
        let named = if topic.topic_id.is_zero() { TopicRef::Name(&topic.name) } else { TopicRef::Id(topic.topic_id) };
        if relay::is_enabled_for(context, named) {
            topic.partition_responses.iter_mut().for_each(|entry| entry.current_leader = LeaderIdAndEpoch::default());
        }
    }
}

async fn await_response(
    context: &ApiContext,
    request: &Request,
    pending: &mut PendingProduce,
    connection: &RelayConnection,
    zone: ZoneRelation,
) -> Response {
    let mut count = 0;
    for receiver in std::mem::take(&mut pending.appends) {
        let results = match pending.acks {
            Acks::All => request.wait_for(receiver).await,
            Acks::None | Acks::Leader => receiver.await,
        };
        for result in results.unwrap_or_default() {
            pace(count).await;
            count += 1;
            match result.outcome {
                Ok(ack) => pending.set_ack(result.request_index, ack),
                Err(error) => pending.set_append_error(result.request_index, result.key, error),
            }
        }
    }
    if let Some(mut relayed) = pending.relayed.take() {
        Box::pin(add_relayed_results(context, request, pending, &mut relayed)).await;
    }
    // As in Kafka, an error with acks=0 closes the connection, because that is the only way to notify the client.
    let mut failure = None;
    if pending.acks == Acks::None {
        let entries = pending.topics.iter().flat_map(|topic| &topic.partition_responses);
        failure = entries.map(|entry| ErrorCode::from_wire(entry.error_code)).find(|code| *code != ErrorCode::None);
    }
    if let Some(code) = connection.check_failure(failure) {
        return Response::Close(format!("produce request with acks=0 failed: {}", code.name()));
    }
    if pending.acks == Acks::None {
        return Response::NoResponse;
    }
    if !pending.needs_log_start.is_empty() {
        Box::pin(add_log_start_offsets(context, pending)).await;
    }
    if zone != ZoneRelation::Unknown && !pending.leaders.is_empty() {
        remove_leader_hints(context, &mut pending.topics);
    }
    let leaders = context.replicas.metadata().endpoints(std::mem::take(&mut pending.leaders), &request.listener.name);
    let node_endpoints = leaders
        .into_iter()
        .map(|(id, host, port, rack)| NodeEndpoint { node_id: id.get(), host, port: port.into(), rack })
        .collect();
    let responses = std::mem::take(&mut pending.topics);
    let body = ProduceResponse { responses, throttle_time_ms: 0, node_endpoints };
    respond_with(request, body).await
}

#[inline]
fn error_response(index: i32, error: PartitionError) -> PartitionProduceResponse {
    let record_error =
        |(batch_index, batch_index_error_message)| BatchIndexAndErrorMessage { batch_index, batch_index_error_message };
    PartitionProduceResponse {
        index,
        error_code: error.code.code(),
        base_offset: -1,
        log_append_time_ms: -1,
        log_start_offset: -1,
        record_errors: error.record_errors.into_iter().map(record_error).collect(),
        error_message: error.message,
        current_leader: LeaderIdAndEpoch {
            leader_id: BrokerId::to_wire(error.current_leader.and_then(|current| current.leader_id)),
            leader_epoch: LeaderEpoch::to_wire(error.current_leader.map(|current| current.leader_epoch)),
        },
    }
}
