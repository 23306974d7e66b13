//! Handles Produce.
//!
//! The handler decodes the frame into a borrowed `ProduceView` and validates each batch once: its framing, its CRC and
//! its records. It then sends one append request to each shard that owns a partition, and builds the response from the
//! results. Record bytes are never copied.
//!
//! Batches from one connection reach their shards in request order, because the append requests are dispatched before
//! the next request is read. A rejected batch writes nothing and does not affect the other batches of the request.

use std::collections::BTreeMap;
use std::rc::Rc;
use std::sync::Arc;
use std::time::Duration;

use bytes::Bytes;
use sakia_config::TopicConfig;
use sakia_io::{Instant, OneshotReceiver, now, oneshot, sleep, wall_clock_ms};
use sakia_metadata::image::{TopicImage, WalAck};
use sakia_network::connection::{LocalFuture, Request, Response};
use sakia_protocol::api::error::ErrorCode;
use sakia_protocol::batch::{BatchError, CheckLimits, CheckedBatch, NullKeys, RawBatch, TimestampRule, TimestampType};
use sakia_protocol::ids::{BrokerId, LeaderEpoch, TopicIdPartition};
use sakia_protocol::messages::produce::{
    BatchIndexAndErrorMessage, LeaderIdAndEpoch, NodeEndpoint, PartitionProduceResponse, ProduceResponse,
    TopicProduceResponse,
};
use sakia_protocol::produce_view::{PRODUCE_VERSIONS, ProduceView};
use sakia_protocol::topic_ref::TopicRef;

use super::metadata::INTERNAL_TOPICS;
use super::{ApiContext, log_trailing_bytes, name_and_id, ready, resolve_partition, resolve_topic, respond};
use crate::partition::DECOMPRESSED_BYTES_MAX;
use crate::partition::messages::{Acks, PartitionError, ProduceAck};
use crate::placement::ShardId;
use crate::replica_manager::messages::{AppendBatch, AppendRequest, AppendResult, ReplicaMessage};

/// Validation that runs this long without yielding is throttled. Only unusual batches reach it: a megabyte of small
/// records takes about 5 ms.
///
/// The request then sleeps for as long as it ran. Such requests sleep one at a time on each shard, so together they use
/// at most half of its CPU time.
const SLOW_VALIDATION_THRESHOLD: Duration = Duration::from_millis(20);
const _: () = assert!(VALIDATION_TIME_SLICE.as_millis() < SLOW_VALIDATION_THRESHOLD.as_millis());

/// How long a request may validate batches before it yields to the shard's other tasks.
const VALIDATION_TIME_SLICE: Duration = Duration::from_millis(2);

/// One partition entry of the response.
struct PartitionEntry {
    topic_index: usize,
    index: i32,
    outcome: Option<Result<ProduceAck, PartitionError>>,
}

/// The state of a dispatched produce request that is needed to build its response.
struct PendingProduce {
    topics: Vec<TopicProduceResponse>,
    entries: Vec<PartitionEntry>,
    appends: Vec<OneshotReceiver<Vec<AppendResult>>>,
    acks: Acks,
}

/// Validates the batches, dispatches them to their shards, and returns a future that resolves to the response.
pub(super) async fn start(context: Rc<ApiContext>, request: Request) -> LocalFuture<Response> {
    if !PRODUCE_VERSIONS.contains(&request.api_version) {
        let reason = format!(
            "Produce version {} is not supported; it is advertised only for compatibility with old clients",
            request.api_version
        );
        return ready(Response::Close(reason));
    }
    let mut view = ProduceView::new();
    if let Err(error) = view.decode(&request.frame, request.body_start, request.api_version) {
        let reason = format!("invalid Produce request version {}: {error}", request.api_version);
        return ready(Response::Close(reason));
    }
    log_trailing_bytes(&request, view.trailing());
    let pending = dispatch_batches(&context, &view, &request).await;
    Box::pin(async move { await_response(context, request, pending).await })
}

async fn dispatch_batches(context: &ApiContext, view: &ProduceView, request: &Request) -> PendingProduce {
    let acks = view.acks();
    let timeout = Duration::from_millis(u64::try_from(view.timeout_ms()).unwrap_or(0));
    let mut pending = PendingProduce {
        topics: Vec::new(),
        entries: Vec::new(),
        appends: Vec::new(),
        acks: acks.unwrap_or(Acks::Leader),
    };
    let mut by_shard: BTreeMap<ShardId, Vec<AppendBatch>> = BTreeMap::new();
    let mut pacer = ValidationPacer::new(context);
    for topic in view.topics() {
        let validator = TopicValidator::new(context, topic.topic(), view);
        let topic_index = pending.topics.len();
        let (name, topic_id) = name_and_id(topic.topic());
        pending.topics.push(TopicProduceResponse { name, topic_id, ..TopicProduceResponse::default() });
        for partition in topic.partitions() {
            let entry_index = pending.entries.len();
            pacer.maybe_pause().await;
            let checked =
                validator.validate(context, partition.index(), &partition.records(), (acks, request.api_version));
            let outcome = match checked {
                Ok((key, batch)) => {
                    by_shard.entry(context.replicas.placement.owner(&key)).or_default().push(AppendBatch {
                        request_index: entry_index,
                        key,
                        batch,
                    });
                    None
                }
                Err(error) => Some(Err(error)),
            };
            pending.entries.push(PartitionEntry { topic_index, index: partition.index(), outcome });
        }
    }
    for (owner, batches) in by_shard {
        let (reply, receiver) = oneshot();
        let acks = pending.acks;
        let message = ReplicaMessage::Produce(AppendRequest { batches, acks, timeout, reply });
        if context.replicas.deliver(owner, message).await {
            pending.appends.push(receiver);
        }
    }
    pacer.maybe_pause().await;
    pending
}

/// Lets the shard's other tasks run between the batch validations of a slow request.
///
/// Pausing does not reorder batches, because the connection does not start its next request in the meantime.
struct ValidationPacer<'a> {
    context: &'a ApiContext,
    slice_start: Instant,
}

impl<'a> ValidationPacer<'a> {
    fn new(context: &'a ApiContext) -> Self {
        Self { context, slice_start: now() }
    }

    /// Pauses if the request has used up its time slice. Call this between validations and after the last one.
    ///
    /// Even the short pause is a sleep, because a task that only yields can run again before the shard polls for I/O.
    async fn maybe_pause(&mut self) {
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

/// Validates the batches of one topic. It holds the topic and its config, or the error that rejects all of its batches.
struct TopicValidator {
    topic: Result<(Arc<TopicImage>, Rc<TopicConfig>), PartitionError>,
}

impl TopicValidator {
    fn new(context: &ApiContext, requested: TopicRef<'_>, view: &ProduceView) -> Self {
        if view.transactional_id().is_some() {
            return Self { topic: Err(transactions_unsupported()) };
        }
        let topic = resolve_topic(context, requested).map_err(PartitionError::code).map(|topic| {
            let config = context.replicas.metadata().topic_config(&topic);
            (topic, config)
        });
        Self { topic }
    }

    /// Validates one partition's batch. The checks run in Kafka's order (`KafkaApis`, `ReplicaManager`, `Partition`,
    /// then the log), so that a request with several faults gets the same error code.
    fn validate(
        &self,
        context: &ApiContext,
        index: i32,
        records: &Bytes,
        (acks, version): (Option<Acks>, i16),
    ) -> Result<(TopicIdPartition, CheckedBatch), PartitionError> {
        let (topic, config) = self.topic.as_ref().map_err(Clone::clone)?;
        let key = resolve_partition(topic, index).map_err(PartitionError::code)?;
        let batch = RawBatch::new(records).framed(version).map_err(invalid_batch_error)?;
        let acks = acks.ok_or_else(|| PartitionError::code(ErrorCode::InvalidRequiredAcks))?;
        if INTERNAL_TOPICS.contains(&topic.name.as_str()) {
            let message = "Cannot append to an internal topic.";
            return Err(PartitionError::with_message(ErrorCode::InvalidTopicException, message));
        }
        let image = &topic.partitions[key.partition.index()];
        let batch = batch.check(&validation_limits(config)).map_err(|error| {
            // The owning shard decides whether a valid batch can be appended. Leadership and ISR size are checked here
            // only because their errors take precedence over that of an invalid batch.
            let needs_replica_acks = image.wal_ack == WalAck::Replica;
            if image.leader != Some(context.config.node_id) {
                PartitionError {
                    current_leader: context.replicas.metadata().leader_of(&key),
                    ..PartitionError::code(ErrorCode::NotLeaderOrFollower)
                }
            } else if acks == Acks::All
                && needs_replica_acks
                && image.isr.len() < config.min_insync_replicas.min(image.replicas.len())
            {
                PartitionError::code(ErrorCode::NotEnoughReplicas)
            } else {
                invalid_batch_error(error)
            }
        })?;
        if batch.header().attributes.is_transactional() {
            return Err(transactions_unsupported());
        }
        Ok((key, batch))
    }
}

/// Returns the error that Kafka gives a transactional batch without a transactional id. Such a batch must be rejected
/// because nothing would ever commit or abort it.
fn transactions_unsupported() -> PartitionError {
    PartitionError::with_message(ErrorCode::TransactionalIdAuthorizationFailed, "Transactions are not supported.")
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
        batch_bytes_max: config.max_batch_bytes,
        decompressed_bytes_max: DECOMPRESSED_BYTES_MAX,
        timestamps,
        null_keys: NullKeys::Allowed,
    }
}

async fn await_response(context: Rc<ApiContext>, request: Request, mut pending: PendingProduce) -> Response {
    for receiver in pending.appends {
        let results = match pending.acks {
            Acks::All => request.wait_for(receiver).await,
            Acks::None | Acks::Leader => receiver.await,
        };
        // A stopping shard returns no results. Its entries keep no outcome and get `NOT_LEADER_OR_FOLLOWER` below.
        for result in results.unwrap_or_default() {
            pending.entries[result.request_index].outcome = Some(result.outcome);
        }
    }
    if pending.acks == Acks::None {
        return complete_without_response(&pending.entries);
    }
    let mut response = ProduceResponse { responses: pending.topics, ..ProduceResponse::default() };
    let mut leaders: Vec<BrokerId> = Vec::new();
    for entry in pending.entries {
        let outcome = entry.outcome.unwrap_or_else(|| Err(PartitionError::code(ErrorCode::NotLeaderOrFollower)));
        if let Err(PartitionError { current_leader: Some((leader, _)), .. }) = &outcome {
            leaders.push(*leader);
        }
        response.responses[entry.topic_index].partition_responses.push(partition_response(entry.index, outcome));
    }
    response.node_endpoints = endpoints(&context, leaders);
    respond(&request, &response)
}

/// Completes an `acks=0` request, which has no response. As in Kafka, an error closes the connection, because that is
/// the only way to notify the client.
fn complete_without_response(entries: &[PartitionEntry]) -> Response {
    let failed = entries.iter().find_map(|entry| match &entry.outcome {
        Some(Err(error)) => Some(error.code),
        _ => None,
    });
    match failed {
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
