//! Handles Produce.
//!
//! The handler decodes the frame into a borrowed `ProduceView` and validates each batch once: its framing, its CRC and
//! its records. It then sends one append request to each shard that owns a partition, and builds the response from the
//! results. Record bytes are never copied, and the frame is released as soon as its batches have been appended.
//!
//! Batches from one connection reach their shards in request order, because the append requests are dispatched before
//! the next request is read. A rejected batch writes nothing and does not affect the other batches of the request.
//! The wait for the transaction coordinator also precedes the next request, so it delays only the same connection.

use std::rc::Rc;
use std::time::Duration;

use bytes::Bytes;
use sakia_config::TopicConfig;
use sakia_io::{Instant, OneshotReceiver, now, oneshot, sleep, wall_clock_ms};
use sakia_log::AppendOrigin;
use sakia_metadata::image::WalAck;
use sakia_network::connection::{LocalFuture, Request, Response};
use sakia_protocol::api::error::ErrorCode;
use sakia_protocol::batch::{
    BatchError, CheckLimits, CheckedBatch, Compression, NullKeys, RawBatch, TimestampRule, TimestampType,
};
use sakia_protocol::ids::{BrokerId, LeaderEpoch, PartitionIndex, TopicId, TopicIdPartition};
use sakia_protocol::messages::produce::{
    BatchIndexAndErrorMessage, LeaderIdAndEpoch, NodeEndpoint, PartitionProduceResponse, ProduceResponse,
    TopicProduceResponse,
};
use sakia_protocol::produce_view::{PRODUCE_VERSIONS, ProduceView};
use sakia_protocol::topic_ref::TopicRef;
use smallvec::SmallVec;

use super::metadata::INTERNAL_TOPICS;
use super::txn_verification::ProduceVerification;
use super::{ApiContext, find_topic, log_trailing_bytes, name_and_id, ready, respond};
use crate::partition::DECOMPRESSED_BYTES_MAX;
use crate::partition::messages::{Acks, PartitionError, ProduceAck};
use crate::placement::{Access, ShardId};
use crate::replica_manager::messages::{AppendBatch, AppendRequest, AppendResult, ReplicaMessage};

/// Validation that runs this long without yielding is throttled. Only unusual batches reach it: a megabyte of small
/// records takes a few milliseconds.
///
/// The request then sleeps for as long as it ran. Such requests sleep one at a time on each shard, so together they use
/// at most half of its CPU time.
const SLOW_VALIDATION_THRESHOLD: Duration = Duration::from_millis(20);
const _: () = assert!(VALIDATION_TIME_SLICE.as_millis() < SLOW_VALIDATION_THRESHOLD.as_millis());

/// How long a request may validate batches before it yields to the shard's other tasks.
const VALIDATION_TIME_SLICE: Duration = Duration::from_millis(2);

/// How many bytes of uncompressed batches are validated between two readings of the clock. They take well under a
/// millisecond.
const VALIDATION_CLOCK_INTERVAL_BYTES: usize = 64 << 10;

/// The maximum number of batches per shard for which memory is reserved before they are known to be valid.
const RESERVED_BATCHES_MAX: usize = 1024;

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
}

impl PendingProduce {
    fn set_outcome(&mut self, request_index: usize, outcome: Result<ProduceAck, PartitionError>) {
        if let Err(PartitionError { current_leader: Some((leader, _)), .. }) = &outcome {
            self.leaders.push(*leader);
        }
        let topic = self.topic_starts.partition_point(|start| *start <= request_index) - 1;
        let entry = &mut self.topics[topic].partition_responses[request_index - self.topic_starts[topic]];
        *entry = partition_response(entry.index, outcome);
    }

    fn reject_all(&mut self, code: ErrorCode) {
        for entry in self.topics.iter_mut().flat_map(|topic| &mut topic.partition_responses) {
            *entry = partition_response(entry.index, Err(PartitionError::code(code)));
        }
    }
}

/// Validates the batches, dispatches them to their shards, and returns a future that resolves to the response.
pub(super) async fn start(context: Rc<ApiContext>, mut request: Request) -> LocalFuture<Response> {
    if !PRODUCE_VERSIONS.contains(&request.api_version) {
        let reason = format!(
            "Produce version {} is not supported; it is advertised only for compatibility with old clients",
            request.api_version
        );
        return ready(Response::Close(reason));
    }
    let mut view = context.spare_produce_view.take();
    if let Err(error) = view.decode(&request.frame, request.body_start, request.api_version) {
        let reason = format!("invalid Produce request version {}: {error}", request.api_version);
        return ready(Response::Close(reason));
    }
    log_trailing_bytes(&request, view.trailing());
    let verification = match view.transactional_id() {
        // Boxing keeps this future out of the state of every other request.
        Some(id) => Box::pin(request.wait_for(ProduceVerification::run(&context, id, &view, request.api_version)))
            .await
            .map(Some),
        None => Ok(None),
    };
    let pending = dispatch_batches(&context, &view, request.api_version, verification).await;
    view.clear();
    context.spare_produce_view.set(view);
    request.release_frame();
    Box::pin(await_response(context, request, pending))
}

async fn dispatch_batches(
    context: &ApiContext,
    view: &ProduceView,
    version: i16,
    verification: Result<Option<ProduceVerification>, ErrorCode>,
) -> PendingProduce {
    let mut pending = PendingProduce {
        acks: view.acks().unwrap_or(Acks::Leader),
        topics: Vec::with_capacity(view.topics().len()),
        topic_starts: SmallVec::new(),
        leaders: Vec::new(),
        appends: SmallVec::new(),
    };
    let (mut request_error, verification) = (verification.as_ref().err().copied(), verification.ok().flatten());
    let placement = &context.replicas.placement;
    let _route = placement.enter(Access::Append, |key| includes_partition(context, view, key)).await;
    let reserved_batches = view.partition_count().div_ceil(placement.shard_count()).min(RESERVED_BATCHES_MAX);
    let mut by_shard: SmallVec<[(ShardId, Vec<AppendBatch>); 4]> = SmallVec::new();
    let (mut pacer, mut topic_start) = (ValidationPacer::new(context), 0);
    for topic in view.topics() {
        let validator = TopicValidator::new(context, topic.topic(), view, version);
        let (name, topic_id) = name_and_id(topic.topic());
        let not_leader = |index| partition_response(index, Err(PartitionError::code(ErrorCode::NotLeaderOrFollower)));
        let partition_responses = topic.partitions().map(|partition| not_leader(partition.index())).collect();
        pending.topics.push(TopicProduceResponse { name, topic_id, partition_responses });
        pending.topic_starts.push(topic_start);
        for (request_index, partition) in (topic_start..).zip(topic.partitions()) {
            if pacer.is_check_due() {
                pacer.maybe_pause().await;
            }
            let validator = validator.as_ref().map_err(Clone::clone);
            let checked = validator.and_then(|topic| {
                topic.validate(context, partition.index(), &partition.records(), verification.as_ref())
            });
            pacer.record(checked.as_ref().ok().map(|(_, batch, _)| batch));
            match checked {
                Ok((key, batch, origin)) => {
                    let owner = placement.owner(&key);
                    let slot = by_shard.binary_search_by_key(&owner, |(shard, _)| *shard).unwrap_or_else(|slot| {
                        by_shard.insert(slot, (owner, Vec::with_capacity(reserved_batches)));
                        slot
                    });
                    by_shard[slot].1.push(AppendBatch { request_index, key, batch, origin });
                }
                Err(error) if error.code == ErrorCode::TransactionalIdAuthorizationFailed => {
                    request_error = Some(error.code)
                }
                Err(error) => pending.set_outcome(request_index, Err(error)),
            }
        }
        topic_start += topic.partitions().len();
    }
    if let Some(code) = request_error {
        by_shard.clear();
        pending.reject_all(code);
    }
    let timeout = Duration::from_millis(u64::try_from(view.timeout_ms()).unwrap_or(0));
    for (owner, batches) in by_shard {
        let (reply, receiver) = oneshot();
        let message = ReplicaMessage::Produce(AppendRequest { batches, acks: pending.acks, timeout, reply });
        if context.replicas.deliver(owner, message).await {
            pending.appends.push(receiver);
        }
    }
    if pacer.is_check_due() {
        pacer.maybe_pause().await;
    }
    pending
}

/// Returns whether a request has a batch for a partition.
fn includes_partition(context: &ApiContext, view: &ProduceView, key: &TopicIdPartition) -> bool {
    let id_of = |topic| context.replicas.with_image(|image| find_topic(image, topic).map(|topic| topic.id));
    let mut topics = view.topics().filter(|topic| id_of(topic.topic()) == Ok(key.topic_id));
    topics.any(|topic| topic.partitions().any(|partition| partition.index() == key.partition.get()))
}

/// Lets the shard's other tasks run between the batch validations of a slow request.
///
/// Pausing does not reorder batches, because the connection does not start its next request in the meantime.
struct ValidationPacer<'a> {
    context: &'a ApiContext,
    slice_start: Instant,
    /// The bytes that were validated since the clock was last read.
    unchecked_bytes: usize,
}

impl<'a> ValidationPacer<'a> {
    fn new(context: &'a ApiContext) -> Self {
        Self { context, slice_start: now(), unchecked_bytes: 0 }
    }

    /// Accounts for one validation. The size of a compressed or rejected (`None`) batch does not bound its cost.
    fn record(&mut self, batch: Option<&CheckedBatch>) {
        let uncompressed = batch.filter(|batch| batch.header().attributes.compression() == Some(Compression::None));
        self.unchecked_bytes += uncompressed.map_or(VALIDATION_CLOCK_INTERVAL_BYTES, CheckedBatch::len);
    }

    /// Returns whether [`Self::maybe_pause`] must be called. Check this between validations and after the last one.
    fn is_check_due(&self) -> bool {
        self.unchecked_bytes >= VALIDATION_CLOCK_INTERVAL_BYTES
    }

    /// Pauses if the request has used up its time slice.
    ///
    /// Even the short pause is a sleep, because a task that only yields can run again before the shard polls for I/O.
    async fn maybe_pause(&mut self) {
        self.unchecked_bytes = 0;
        let elapsed = now() - self.slice_start;
        if elapsed >= SLOW_VALIDATION_THRESHOLD {
            let _permit = self.context.slow_validation_permit.acquire_one().await;
            sleep(elapsed).await;
        } else if elapsed >= VALIDATION_TIME_SLICE {
            sleep(Duration::from_nanos(1)).await;
        } else {
            return;
        }
        self.slice_start = now();
    }
}

/// Validates the batches of one topic in a request.
struct TopicValidator {
    topic_id: TopicId,
    partition_count: usize,
    is_internal: bool,
    min_insync_replicas: usize,
    limits: CheckLimits,
    /// `None` if the request's `acks` is invalid.
    acks: Option<Acks>,
    version: i16,
}

impl TopicValidator {
    /// Returns the validator, or the error that rejects all batches of the topic.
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
                is_internal: INTERNAL_TOPICS.contains(&topic.name.as_str()),
                min_insync_replicas: config.min_insync_replicas,
                limits: validation_limits(&config),
                acks: view.acks(),
                version,
            })
        })
    }

    /// Validates one partition's batch. The checks run in Kafka's order (`KafkaApis`, `ReplicaManager`, `Partition`,
    /// then the log), so that a request with several faults gets the same error code.
    fn validate(
        &self,
        context: &ApiContext,
        index: i32,
        records: &Bytes,
        verification: Option<&ProduceVerification>,
    ) -> Result<(TopicIdPartition, CheckedBatch, AppendOrigin), PartitionError> {
        let partition = PartitionIndex::from_wire(index).filter(|partition| partition.index() < self.partition_count);
        let partition = partition.ok_or_else(|| PartitionError::code(ErrorCode::UnknownTopicOrPartition))?;
        let key = TopicIdPartition { topic_id: self.topic_id, partition };
        let batch = RawBatch::new(records).framed(self.version).map_err(invalid_batch_error)?;
        let txn_origin = verification.map(|verification| verification.origin(&key)).transpose()?;
        if self.acks.is_none() {
            return Err(PartitionError::code(ErrorCode::InvalidRequiredAcks));
        }
        if self.is_internal {
            let message = "Cannot append to an internal topic.";
            return Err(PartitionError::with_message(ErrorCode::InvalidTopicException, message));
        }
        let batch = batch
            .check(&self.limits)
            .map_err(|error| self.partition_error(context, &key).unwrap_or_else(|| invalid_batch_error(error)))?;
        if !batch.header().attributes.is_transactional() {
            return Ok((key, batch, AppendOrigin::NonTransactional));
        }
        // Without a transactional ID, nothing would ever commit or abort the batch. Kafka rejects the whole request.
        let origin = txn_origin.ok_or_else(|| PartitionError::code(ErrorCode::TransactionalIdAuthorizationFailed))?;
        Ok((key, batch, origin))
    }

    /// Returns the error about leadership or ISR size that takes precedence over that of an invalid batch. For a valid
    /// batch, the owning shard makes these checks.
    fn partition_error(&self, context: &ApiContext, key: &TopicIdPartition) -> Option<PartitionError> {
        context.replicas.with_image(|image| {
            let Some(record) = image.partition(key).filter(|record| record.leader == Some(context.config.node_id))
            else {
                let current_leader = context.replicas.metadata().leader_of(key);
                return Some(PartitionError { current_leader, ..PartitionError::code(ErrorCode::NotLeaderOrFollower) });
            };
            let has_too_few_replicas = self.acks == Some(Acks::All)
                && record.wal_ack == WalAck::Replica
                && record.isr.len() < self.min_insync_replicas.min(record.replicas.len());
            has_too_few_replicas.then(|| PartitionError::code(ErrorCode::NotEnoughReplicas))
        })
    }
}

fn invalid_batch_error(error: BatchError) -> PartitionError {
    PartitionError {
        code: error.code,
        message: Some(error.message.into_owned()),
        record_errors: error.records.into_iter().map(|fault| (fault.batch_index, Some(fault.message))).collect(),
        current_leader: None,
    }
}

fn validation_limits(config: &TopicConfig) -> CheckLimits {
    let timestamps = match config.timestamp_type {
        TimestampType::LogAppendTime => TimestampRule::Replaced,
        TimestampType::CreateTime => {
            TimestampRule::within(wall_clock_ms(), config.timestamp_before_max_ms, config.timestamp_after_max_ms)
        }
    };
    CheckLimits {
        batch_bytes_max: config.max_batch_bytes.min(sakia_log::limits::PRODUCED_BATCH_BYTES_MAX),
        decompressed_bytes_max: DECOMPRESSED_BYTES_MAX,
        timestamps,
        null_keys: if config.cleanup_policy.has_compact() { NullKeys::Rejected } else { NullKeys::Allowed },
    }
}

async fn await_response(context: Rc<ApiContext>, request: Request, mut pending: PendingProduce) -> Response {
    for receiver in std::mem::take(&mut pending.appends) {
        let results = match pending.acks {
            Acks::All => request.wait_for(receiver).await,
            Acks::None | Acks::Leader => receiver.await,
        };
        for result in results.unwrap_or_default() {
            pending.set_outcome(result.request_index, result.outcome);
        }
    }
    if pending.acks == Acks::None {
        return complete_without_response(&pending.topics);
    }
    let node_endpoints = endpoints(&context, pending.leaders);
    respond(&request, &ProduceResponse { responses: pending.topics, throttle_time_ms: 0, node_endpoints })
}

/// Completes an `acks=0` request, which has no response. As in Kafka, an error closes the connection, because that is
/// the only way to notify the client.
fn complete_without_response(topics: &[TopicProduceResponse]) -> Response {
    let entries = topics.iter().flat_map(|topic| &topic.partition_responses);
    match entries.map(|entry| ErrorCode::from_wire(entry.error_code)).find(|code| *code != ErrorCode::None) {
        None => Response::NoResponse,
        Some(code) => Response::Close(format!("produce request with acks=0 failed: {}", code.name())),
    }
}

fn partition_response(index: i32, outcome: Result<ProduceAck, PartitionError>) -> PartitionProduceResponse {
    match outcome {
        Ok(ack) => PartitionProduceResponse {
            index,
            error_code: ErrorCode::None.code(),
            base_offset: ack.base_offset.get(),
            log_append_time_ms: ack.log_append_time_ms.unwrap_or(-1),
            log_start_offset: ack.log_start_offset.get(),
            ..PartitionProduceResponse::default()
        },
        Err(error) => PartitionProduceResponse {
            index,
            error_code: error.code.code(),
            base_offset: -1,
            log_append_time_ms: -1,
            log_start_offset: -1,
            record_errors: error
                .record_errors
                .into_iter()
                .map(|(batch_index, message)| BatchIndexAndErrorMessage {
                    batch_index,
                    batch_index_error_message: message,
                })
                .collect(),
            error_message: error.message,
            current_leader: LeaderIdAndEpoch {
                leader_id: BrokerId::to_wire(error.current_leader.map(|(leader, _)| leader)),
                leader_epoch: LeaderEpoch::to_wire(error.current_leader.map(|(_, epoch)| epoch)),
            },
        },
    }
}

fn endpoints(context: &ApiContext, leaders: Vec<BrokerId>) -> Vec<NodeEndpoint> {
    let endpoint = |(id, host, port, rack): (BrokerId, _, u16, _)| NodeEndpoint {
        node_id: id.get(),
        host,
        port: i32::from(port),
        rack,
    };
    context.replicas.metadata().endpoints(leaders).into_iter().map(endpoint).collect()
}
