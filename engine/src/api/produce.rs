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
use sakia_config::TopicSettings;
use sakia_io::{Answer, Moment, now, oneshot, sleep, wall_clock_ms};
use sakia_metadata::image::{TopicImage, WalAck};
use sakia_network::connection::{LocalFuture, Request, Response};
use sakia_protocol::api::error::ErrorCode;
use sakia_protocol::batch::{BatchError, CheckLimits, CheckedBatch, NullKeys, RawBatch, TimestampRule, TimestampType};
use sakia_protocol::ids::{BrokerId, LeaderEpoch, PartitionKey};
use sakia_protocol::messages::produce::{
    BatchIndexAndErrorMessage, LeaderIdAndEpoch, NodeEndpoint, PartitionProduceResponse, ProduceResponse,
    TopicProduceResponse,
};
use sakia_protocol::produce_view::{PRODUCE_VERSIONS, ProduceView};
use sakia_protocol::topic_ref::TopicRef;

use super::metadata::INTERNAL_TOPICS;
use super::{ApiContext, name_and_id, note_trailing, partition_meant, ready, respond, topic_meant};
use crate::partition::DECOMPRESSED_BYTES_MAX;
use crate::partition::messages::{Acks, Produced, Refusal};
use crate::placement::ShardId;
use crate::replica_manager::messages::{ProduceBatch, ProduceOrder, ProduceResult, ReplicaMessage};

/// Validation that runs this long without yielding is throttled. Only unusual batches reach it: a megabyte of small
/// records takes about 5 ms.
///
/// The request then sleeps for as long as it ran. Such requests sleep one at a time on each shard, so together they use
/// at most half of its CPU time.
const CHECK_TIME_LONG: Duration = Duration::from_millis(20);
const _: () = assert!(CHECK_TIME_MAX.as_millis() < CHECK_TIME_LONG.as_millis());

/// How long a request may validate batches before it yields to the shard's other tasks.
const CHECK_TIME_MAX: Duration = Duration::from_millis(2);

/// One partition entry of the response.
struct Row {
    topic: usize,
    index: i32,
    outcome: Option<Result<Produced, Refusal>>,
}

/// The state of a dispatched produce request that is needed to build its response.
struct Answering {
    topics: Vec<TopicProduceResponse>,
    rows: Vec<Row>,
    orders: Vec<Answer<Vec<ProduceResult>>>,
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
    note_trailing(&request, view.trailing());
    let answering = hand_over(&context, &view, &request).await;
    Box::pin(async move { answer(context, request, answering).await })
}

async fn hand_over(context: &ApiContext, view: &ProduceView, request: &Request) -> Answering {
    let acks = view.acks();
    let timeout = Duration::from_millis(u64::try_from(view.timeout_ms()).unwrap_or(0));
    let mut answering =
        Answering { topics: Vec::new(), rows: Vec::new(), orders: Vec::new(), acks: acks.unwrap_or(Acks::Leader) };
    let mut by_shard: BTreeMap<ShardId, Vec<ProduceBatch>> = BTreeMap::new();
    let mut pace = Pace::new(context);
    for topic in view.topics() {
        let gate = Gate::find(context, topic.topic(), view);
        let number = answering.topics.len();
        let (name, topic_id) = name_and_id(topic.topic());
        answering.topics.push(TopicProduceResponse { name, topic_id, ..TopicProduceResponse::default() });
        for partition in topic.partitions() {
            let entry_index = answering.rows.len();
            pace.rest().await;
            let checked = gate.check(context, partition.index(), &partition.records(), (acks, request.api_version));
            let outcome = match checked {
                Ok((key, batch)) => {
                    by_shard.entry(context.replicas.placement.owner(&key)).or_default().push(ProduceBatch {
                        row: entry_index,
                        key,
                        batch,
                    });
                    None
                }
                Err(refusal) => Some(Err(refusal)),
            };
            answering.rows.push(Row { topic: number, index: partition.index(), outcome });
        }
    }
    for (owner, batches) in by_shard {
        let (reply, order) = oneshot();
        let acks = answering.acks;
        let order_message = ReplicaMessage::Produce(ProduceOrder { batches, acks, timeout, reply });
        if context.replicas.deliver(owner, order_message).await {
            answering.orders.push(order);
        }
    }
    pace.rest().await;
    answering
}

/// Lets the shard's other tasks run between the batch validations of a slow request.
///
/// Pausing does not reorder batches, because the connection does not start its next request in the meantime.
struct Pace<'a> {
    context: &'a ApiContext,
    begun: Moment,
}

impl<'a> Pace<'a> {
    fn new(context: &'a ApiContext) -> Self {
        Self { context, begun: now() }
    }

    /// Pauses if the request has used up its time slice. Call this between validations and after the last one.
    ///
    /// Even the short pause is a sleep, because a task that only yields can run again before the shard polls for I/O.
    async fn rest(&mut self) {
        let used = now() - self.begun;
        if used >= CHECK_TIME_LONG {
            let _turn = self.context.long_checks.take_one().await;
            sleep(used).await;
        } else if used >= CHECK_TIME_MAX {
            sleep(Duration::from_nanos(1)).await;
        } else {
            return;
        }
        self.begun = now();
    }
}

/// Validates the batches of one topic. It holds the topic and its config, or the error that rejects all of its batches.
struct Gate {
    topic: Result<(Arc<TopicImage>, Rc<TopicSettings>), Refusal>,
}

impl Gate {
    fn find(context: &ApiContext, wanted: TopicRef<'_>, view: &ProduceView) -> Self {
        if view.transactional_id().is_some() {
            return Self { topic: Err(no_transactions()) };
        }
        let topic = topic_meant(context, wanted).map_err(Refusal::code).map(|topic| {
            let settings = context.replicas.metadata().topic_config(&topic);
            (topic, settings)
        });
        Self { topic }
    }

    /// Validates one partition's batch. The checks run in Kafka's order (`KafkaApis`, `ReplicaManager`, `Partition`,
    /// then the log), so that a request with several faults gets the same error code.
    fn check(
        &self,
        context: &ApiContext,
        index: i32,
        records: &Bytes,
        (acks, version): (Option<Acks>, i16),
    ) -> Result<(PartitionKey, CheckedBatch), Refusal> {
        let (topic, settings) = self.topic.as_ref().map_err(Clone::clone)?;
        let key = partition_meant(topic, index).map_err(Refusal::code)?;
        let batch = RawBatch::new(records).framed(version).map_err(bad_batch)?;
        let acks = acks.ok_or_else(|| Refusal::code(ErrorCode::InvalidRequiredAcks))?;
        if INTERNAL_TOPICS.contains(&topic.name.as_str()) {
            let message = "Cannot append to an internal topic.";
            return Err(Refusal::with_message(ErrorCode::InvalidTopicException, message));
        }
        let image = &topic.partitions[key.partition.index()];
        let batch = batch.check(&limits(settings)).map_err(|error| {
            // The owning shard decides whether a valid batch can be appended. Leadership and ISR size are checked here
            // only because their errors take precedence over that of an invalid batch.
            let asks_replicas = image.wal_ack == WalAck::Replica;
            if image.leader != Some(context.config.node_id) {
                Refusal {
                    leader: context.replicas.metadata().leader_of(&key),
                    ..Refusal::code(ErrorCode::NotLeaderOrFollower)
                }
            } else if acks == Acks::All
                && asks_replicas
                && image.isr.len() < settings.min_insync.min(image.replicas.len())
            {
                Refusal::code(ErrorCode::NotEnoughReplicas)
            } else {
                bad_batch(error)
            }
        })?;
        if batch.header().attributes.is_transactional() {
            return Err(no_transactions());
        }
        Ok((key, batch))
    }
}

/// Returns the error that Kafka gives a transactional batch without a transactional id. Such a batch must be rejected
/// because nothing would ever commit or abort it.
fn no_transactions() -> Refusal {
    Refusal::with_message(ErrorCode::TransactionalIdAuthorizationFailed, "Transactions are not supported.")
}

fn bad_batch(error: BatchError) -> Refusal {
    Refusal {
        code: error.code,
        message: Some(error.message.into_owned()),
        records: error.records.into_iter().map(|fault| (fault.batch_index, Some(fault.message))).collect(),
        leader: None,
    }
}

fn limits(settings: &TopicSettings) -> CheckLimits {
    let timestamps = match settings.timestamp_type {
        TimestampType::LogAppendTime => TimestampRule::Replaced,
        TimestampType::CreateTime => {
            TimestampRule::within(wall_clock_ms(), settings.timestamp_before_max_ms, settings.timestamp_after_max_ms)
        }
    };
    CheckLimits {
        batch_bytes_max: settings.batch_bytes_max,
        decompressed_bytes_max: DECOMPRESSED_BYTES_MAX,
        timestamps,
        null_keys: NullKeys::Allowed,
    }
}

async fn answer(context: Rc<ApiContext>, request: Request, mut answering: Answering) -> Response {
    for order in answering.orders {
        let results = match answering.acks {
            Acks::All => request.wait_for(order).await,
            Acks::None | Acks::Leader => order.await,
        };
        // A stopping shard returns no results. Its entries keep no outcome and get `NOT_LEADER_OR_FOLLOWER` below.
        for result in results.unwrap_or_default() {
            answering.rows[result.row].outcome = Some(result.outcome);
        }
    }
    if answering.acks == Acks::None {
        return unanswered(&answering.rows);
    }
    let mut response = ProduceResponse { responses: answering.topics, ..ProduceResponse::default() };
    let mut leaders: Vec<BrokerId> = Vec::new();
    for row in answering.rows {
        let outcome = row.outcome.unwrap_or_else(|| Err(Refusal::code(ErrorCode::NotLeaderOrFollower)));
        if let Err(Refusal { leader: Some((leader, _)), .. }) = &outcome {
            leaders.push(*leader);
        }
        response.responses[row.topic].partition_responses.push(partition_response(row.index, outcome));
    }
    response.node_endpoints = endpoints(&context, leaders);
    respond(&request, &response)
}

/// Completes an `acks=0` request, which has no response. As in Kafka, an error closes the connection, because that is
/// the only way to notify the client.
fn unanswered(rows: &[Row]) -> Response {
    let failed = rows.iter().find_map(|row| match &row.outcome {
        Some(Err(refusal)) => Some(refusal.code),
        _ => None,
    });
    match failed {
        None => Response::Silent,
        Some(code) => Response::Close(format!("produce request with acks=0 failed: {}", code.name())),
    }
}

fn partition_response(index: i32, outcome: Result<Produced, Refusal>) -> PartitionProduceResponse {
    match outcome {
        Ok(produced) => PartitionProduceResponse {
            index,
            error_code: ErrorCode::None.code(),
            base_offset: produced.base.get(),
            log_append_time_ms: produced.log_append_time_ms.unwrap_or(-1),
            log_start_offset: produced.log_start.get(),
            ..PartitionProduceResponse::default()
        },
        Err(refusal) => PartitionProduceResponse {
            index,
            error_code: refusal.code.code(),
            base_offset: -1,
            log_append_time_ms: -1,
            log_start_offset: -1,
            record_errors: refusal
                .records
                .into_iter()
                .map(|(batch_index, message)| BatchIndexAndErrorMessage {
                    batch_index,
                    batch_index_error_message: message,
                })
                .collect(),
            error_message: refusal.message,
            current_leader: LeaderIdAndEpoch {
                leader_id: BrokerId::to_wire(refusal.leader.map(|(leader, _)| leader)),
                leader_epoch: LeaderEpoch::to_wire(refusal.leader.map(|(_, epoch)| epoch)),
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
