//! Handles the requests for transaction coordinators by routing each to the shard that owns the transactional ID's
//! partition of `__transaction_state`.
//!
//! The requests are InitProducerId, AddPartitionsToTxn, AddOffsetsToTxn, EndTxn, DescribeTransactions and
//! ListTransactions.

use std::collections::{BTreeMap, BTreeSet};
use std::rc::Rc;
use std::sync::Arc;
use std::time::Duration;

use sakia_config::internal_topics::{OFFSETS_TOPIC, TRANSACTION_STATE_TOPIC, is_internal};
use sakia_coordinator::transaction::{IdPattern, ListFilter, TransactionRequest, TransactionResponse};
use sakia_io::{maybe_yield, now, oneshot};
use sakia_metadata::Image;
use sakia_metadata::acl::{AclOperation, ResourceType};
use sakia_network::access_control::Access;
use sakia_network::connection::{LocalFuture, Request, Response};
use sakia_network::handler_memory::{ELEMENT_BYTES, INLINE_ELEMENTS_MAX};
use sakia_protocol::api::error::ErrorCode;
use sakia_protocol::codec::BYTES_PER_ELEMENT;
use sakia_protocol::ids::{ProducerEpoch, ProducerId, TopicIdPartition};
use sakia_protocol::messages::add_offsets_to_txn::{AddOffsetsToTxnRequest, AddOffsetsToTxnResponse};
use sakia_protocol::messages::add_partitions_to_txn::{
    AddPartitionsToTxnPartitionResult, AddPartitionsToTxnRequest, AddPartitionsToTxnResponse, AddPartitionsToTxnResult,
    AddPartitionsToTxnTopic, AddPartitionsToTxnTopicResult, AddPartitionsToTxnTransaction,
};
use sakia_protocol::messages::describe_transactions::{
    DescribeTransactionsRequest, DescribeTransactionsResponse, TransactionState,
};
use sakia_protocol::messages::end_txn::{EndTxnRequest, EndTxnResponse};
use sakia_protocol::messages::init_producer_id::{InitProducerIdRequest, InitProducerIdResponse};
use sakia_protocol::messages::list_transactions::{
    ListTransactionsRequest, ListTransactionsResponse, ListedTransaction,
};
use sakia_protocol::transaction::{TransactionVersion, TxnProducer, TxnResult};
use sakia_replica::cluster::messages::ControlMessage;
use sakia_replica::coordinators::{CoordinatorRequest, coordinator_partition, led_partitions};

use super::authorization::admit;
use super::find_coordinator::offsets_partition;
use super::repeats::respond_to_each;
use super::{ApiContext, offload_with_image_if, ready, resolve_partition};

/// The first version of AddPartitionsToTxn that brokers send. It can have several transactions.
pub(super) const ADD_PARTITIONS_BROKER_VERSION: i16 = 4;

/// How long ListTransactions may match its pattern before it gives up its memory to the requests that wait for it.
const MATCHING_GRACE_PERIOD: Duration = Duration::from_secs(1);

/// Represents a negative producer ID or epoch in InitProducerId. No transactional ID ever has this producer.
const UNKNOWN_PRODUCER: TxnProducer = TxnProducer { id: ProducerId::new(i64::MAX), epoch: ProducerEpoch::new(0) };

/// A producer without a transactional ID just gets an unused producer ID.
pub(super) async fn init_producer_id(
    context: &ApiContext,
    request: &Request,
    body: InitProducerIdRequest,
) -> InitProducerIdResponse {
    let init = async move {
        if (body.producer_id == -1) != (body.producer_epoch == -1) {
            return Err(ErrorCode::InvalidRequest);
        }
        let unused_producer_id = generate_producer_id(context).await?;
        let Some(transactional_id) = body.transactional_id else {
            return Ok(TxnProducer { id: ProducerId::new(unused_producer_id), epoch: ProducerEpoch::new(0) });
        };
        let key = partition_of(context, &transactional_id)?;
        let request = TransactionRequest::InitProducerId {
            transactional_id,
            timeout_ms: body.transaction_timeout_ms,
            expected: (body.producer_id != -1)
                .then(|| TxnProducer::from_wire(body.producer_id, body.producer_epoch).unwrap_or(UNKNOWN_PRODUCER)),
            unused_producer_id,
        };
        call_for_producer(context, key, request).await
    };
    let result = request.wait_for(init).await;
    let (error_code, producer_id, producer_epoch) = producer_fields(result, request.api_version >= 4);
    InitProducerIdResponse { error_code, producer_id, producer_epoch, ..Default::default() }
}

pub(super) async fn end_txn(context: &ApiContext, request: &Request, body: EndTxnRequest) -> EndTxnResponse {
    let version = if request.api_version >= 5 { TransactionVersion::V2 } else { TransactionVersion::V1 };
    let end = async move {
        let key = partition_of(context, &body.transactional_id)?;
        let producer = producer_of(body.producer_id, body.producer_epoch)?;
        let is_epoch_exhausted = body.producer_epoch >= i16::MAX - 1;
        let unused_producer_id = if is_epoch_exhausted { Some(generate_producer_id(context).await?) } else { None };
        let transactional_id = body.transactional_id;
        let result = TxnResult::from_committed(body.committed);
        let request = TransactionRequest::EndTxn { transactional_id, producer, result, version, unused_producer_id };
        call_for_producer(context, key, request).await
    };
    let result = request.wait_for(end).await;
    let (error_code, producer_id, producer_epoch) = producer_fields(result, request.api_version >= 2);
    EndTxnResponse { error_code, producer_id, producer_epoch, ..Default::default() }
}

/// Handles AddOffsetsToTxn, which adds the group's partition of `__consumer_offsets` to the transaction.
pub(super) async fn add_offsets(
    context: &ApiContext,
    request: &Request,
    body: AddOffsetsToTxnRequest,
) -> AddOffsetsToTxnResponse {
    let code = match offsets_partition(context, &body.group_id).await {
        Some(key) => {
            let transaction = AddPartitionsToTxnTransaction {
                transactional_id: body.transactional_id,
                producer_id: body.producer_id,
                producer_epoch: body.producer_epoch,
                ..Default::default()
            };
            let partitions = vec![(OFFSETS_TOPIC.to_owned(), key.partition.get())];
            let codes = submit_partitions(context, &transaction, partitions, TransactionVersion::V1).await;
            request.wait_for(codes).await[0]
        }
        None => ErrorCode::CoordinatorNotAvailable,
    };
    AddOffsetsToTxnResponse { error_code: wire_code(code, request.api_version >= 2), ..Default::default() }
}

/// Starts AddPartitionsToTxn. The coordinators get the request before the next one is read, so that the requests that
/// a broker pipelines for different producers are processed concurrently.
pub(super) async fn start_add_partitions(context: Rc<ApiContext>, mut request: Request) -> LocalFuture<Response> {
    let (body, responder) = match admit::<AddPartitionsToTxnRequest>(&context, &mut request).await {
        Ok(admitted) => admitted,
        Err(response) => return ready(response),
    };
    let is_from_broker = request.api_version >= ADD_PARTITIONS_BROKER_VERSION;
    let (transactions, version) = if is_from_broker {
        request.stats.mark_inter_broker();
        (body.transactions, TransactionVersion::V2)
    } else {
        let only = AddPartitionsToTxnTransaction {
            transactional_id: body.v3_and_below_transactional_id,
            producer_id: body.v3_and_below_producer_id,
            producer_epoch: body.v3_and_below_producer_epoch,
            verify_only: false,
            topics: body.v3_and_below_topics,
        };
        (vec![only], TransactionVersion::V1)
    };
    let mut pending = Vec::with_capacity(transactions.len());
    for transaction in transactions {
        maybe_yield().await;
        let is_large = has_many_elements(&transaction.topics);
        let check = move |image: &Image| {
            let distinct = distinct_partitions(&transaction.topics);
            (check_partitions(image, &distinct, is_from_broker), distinct, transaction)
        };
        let (checked, distinct, transaction) = offload_with_image_if(is_large, &context, &request, check).await;
        let is_added = checked.is_ok() && !transaction.verify_only;
        let codes = match checked {
            Ok(partitions) => submit_partitions(&context, &transaction, partitions, version).await,
            Err(codes) => Box::pin(std::future::ready(codes)),
        };
        pending.push((transaction, is_added, distinct, codes));
    }
    Box::pin(async move {
        let mut response = AddPartitionsToTxnResponse::default();
        for (AddPartitionsToTxnTransaction { transactional_id, topics, .. }, is_added, distinct, codes) in pending {
            let codes = request.wait_for(codes).await;
            let is_large = has_many_elements(&topics);
            let knows_producer_fenced = request.api_version >= 2;
            let build = move || {
                let mut codes = codes.into_iter().map(|code| wire_code(code, knows_producer_fenced));
                // An addition has one result, which Kafka reports for every entry of the request, even a repeated one.
                if is_added {
                    topic_results(topics, std::iter::repeat(codes.next().unwrap_or_default()))
                } else {
                    topic_results(distinct, codes)
                }
            };
            let topic_results = request.run_blocking_if(is_large, build).await;
            maybe_yield().await;
            if is_from_broker {
                response.results_by_transaction.push(AddPartitionsToTxnResult { transactional_id, topic_results });
            } else {
                response.results_by_topic_v3_and_below = topic_results;
            }
        }
        responder.respond(&context, &request, response).await
    })
}

fn has_many_elements(topics: &[AddPartitionsToTxnTopic]) -> bool {
    let elements = |topic: &AddPartitionsToTxnTopic| 1 + topic.name.len() / BYTES_PER_ELEMENT + topic.partitions.len();
    topics.iter().map(elements).sum::<usize>() > INLINE_ELEMENTS_MAX
}

/// Sorts the topics and their partitions, and removes repetitions. A name can be long, so it is neither copied nor
/// compared for each partition.
pub(super) fn distinct_partitions(topics: &[AddPartitionsToTxnTopic]) -> Vec<AddPartitionsToTxnTopic> {
    let mut by_name: BTreeMap<&str, BTreeSet<i32>> = BTreeMap::new();
    for topic in topics.iter().filter(|topic| !topic.partitions.is_empty()) {
        by_name.entry(&topic.name).or_default().extend(&topic.partitions);
    }
    let topic = |(name, indexes): (&str, BTreeSet<i32>)| AddPartitionsToTxnTopic {
        name: name.to_owned(),
        partitions: indexes.into_iter().collect(),
    };
    by_name.into_iter().map(topic).collect()
}

/// Lists the partitions if all of them exist and the sender may add them. Otherwise none is added, and the error has
/// one code per partition.
///
/// `__consumer_offsets` is the only internal topic that accepts markers, and only a broker may name it.
fn check_partitions(
    image: &Image,
    topics: &[AddPartitionsToTxnTopic],
    is_from_broker: bool,
) -> Result<Vec<(String, i32)>, Vec<ErrorCode>> {
    let is_allowed = |name: &str| !is_internal(name) || (is_from_broker && name == OFFSETS_TOPIC);
    if let Some(codes) = rejection_codes(image, topics, is_allowed) {
        return Err(codes);
    }
    Ok(topics.iter().flat_map(|topic| topic.partitions.iter().map(|index| (topic.name.clone(), *index))).collect())
}

/// Returns one code per partition, unless all partitions exist and their topics are allowed.
pub(super) fn rejection_codes(
    image: &Image,
    topics: &[AddPartitionsToTxnTopic],
    is_allowed: impl Fn(&str) -> bool,
) -> Option<Vec<ErrorCode>> {
    let mut codes = Vec::new();
    for AddPartitionsToTxnTopic { name, partitions } in topics {
        let is_allowed = is_allowed(name);
        let found = image.topic_named(name);
        codes.extend(partitions.iter().map(|index| match found {
            _ if !is_allowed => ErrorCode::TopicAuthorizationFailed,
            Some(topic) if resolve_partition(topic, *index).is_ok() => ErrorCode::OperationNotAttempted,
            _ => ErrorCode::UnknownTopicOrPartition,
        }));
    }
    codes.iter().any(|code| *code != ErrorCode::OperationNotAttempted).then_some(codes)
}

/// Passes an addition or verification to the coordinator. The returned future yields one code per partition.
async fn submit_partitions(
    context: &ApiContext,
    transaction: &AddPartitionsToTxnTransaction,
    partitions: Vec<(String, i32)>,
    version: TransactionVersion,
) -> LocalFuture<Vec<ErrorCode>> {
    let transactional_id = transaction.transactional_id.clone();
    let count = partitions.len();
    let producer = producer_of(transaction.producer_id, transaction.producer_epoch);
    let (key, producer) = match (partition_of(context, &transactional_id), producer) {
        (Ok(key), Ok(producer)) => (key, producer),
        (Err(code), _) | (_, Err(code)) => return Box::pin(std::future::ready(vec![code; count])),
    };
    let request = if transaction.verify_only {
        TransactionRequest::VerifyPartitions { transactional_id, producer, partitions }
    } else {
        TransactionRequest::AddPartitions { transactional_id, producer, partitions, version }
    };
    let response = submit(context, key, request).await;
    Box::pin(async move {
        match response.await {
            Some(TransactionResponse::Partitions(codes)) => codes,
            _ => vec![ErrorCode::NotCoordinator; count],
        }
    })
}

/// Gives each partition the next of `codes`.
pub(super) fn topic_results(
    topics: Vec<AddPartitionsToTxnTopic>,
    mut codes: impl Iterator<Item = i16>,
) -> Vec<AddPartitionsToTxnTopicResult> {
    let partition = |(partition_index, partition_error_code)| AddPartitionsToTxnPartitionResult {
        partition_index,
        partition_error_code,
    };
    let topic = |AddPartitionsToTxnTopic { name, partitions }| AddPartitionsToTxnTopicResult {
        name,
        results_by_partition: partitions.into_iter().zip(&mut codes).map(partition).collect(),
    };
    topics.into_iter().map(topic).collect()
}

pub(super) async fn describe(
    context: &ApiContext,
    request: &Request,
    body: DescribeTransactionsRequest,
) -> DescribeTransactionsResponse {
    let describe = |transactional_id: String| async move {
        let error = match partition_of(context, &transactional_id) {
            Ok(key) => {
                let describe = TransactionRequest::Describe { transactional_id: transactional_id.clone() };
                if let Some(TransactionResponse::Describe(state)) = submit(context, key, describe).await.await {
                    request.reserve_memory(state.topics.len() * ELEMENT_BYTES).await;
                    return state;
                }
                ErrorCode::NotCoordinator
            }
            Err(error) => error,
        };
        TransactionState { transactional_id, error_code: error.code(), ..Default::default() }
    };
    let states = respond_to_each(body.transactional_ids, request.api_version, String::clone, describe).await;
    DescribeTransactionsResponse { transaction_states: states, ..Default::default() }
}

/// Handles ListTransactions by querying every coordinator on this broker. Clients send the request to every broker.
///
/// Only the IDs that the client may describe are matched against its pattern.
pub(super) async fn list(
    context: &ApiContext,
    request: &Request,
    body: ListTransactionsRequest,
) -> Result<ListTransactionsResponse, Response> {
    let failed = |code: ErrorCode| ListTransactionsResponse { error_code: code.code(), ..Default::default() };
    let prepare = move || {
        let pattern = IdPattern::new(&body)?.map(Arc::new);
        let filter = ListFilter::new(&body);
        Ok((filter.unknown_states().to_vec(), filter, pattern))
    };
    let (unknown_state_filters, filter, pattern) = match request.run_blocking(prepare).await {
        Ok(prepared) => prepared,
        Err(code) => return Ok(failed(code)),
    };
    // An entry and its encoding take at most half as much as the state of its ID.
    let request_bytes = request.reserved_memory();
    request.reserve_memory(context.transactions.broker_state_bytes() / 2).await;
    let node_id = context.config.node_id;
    let mut listed = Vec::new();
    let mut error = None;
    for key in context.replicas.with_image(|image| led_partitions(image, TRANSACTION_STATE_TOPIC, node_id)) {
        maybe_yield().await;
        match submit(context, key, TransactionRequest::List(filter.clone())).await.await {
            Some(TransactionResponse::List(Ok(part))) => listed.push(part),
            // The image already names this broker as the leader, so the coordinator is about to be loaded.
            Some(_) => error = Some(ErrorCode::CoordinatorLoadInProgress),
            None => return Err(Response::Close("the broker is shutting down".to_owned())),
        }
    }
    let acls = context.replicas.with_image(|image| image.acls.clone());
    let authorize = move |access: Access<'_>| {
        drop(filter);
        let is_visible = |it: &ListedTransaction| {
            error.is_none()
                && access.is_allowed(AclOperation::Describe, ResourceType::TransactionalId, &it.transactional_id)
        };
        let visible: Vec<_> = listed.into_iter().flatten().filter(is_visible).collect();
        let bytes: usize = visible.iter().map(|it| ELEMENT_BYTES / 2 + 2 * it.transactional_id.len()).sum();
        (visible, bytes)
    };
    let (mut transaction_states, bytes) = context.access_control.check_blocking(acls, request, authorize).await;
    request.shrink_memory(request_bytes + bytes);
    if let Some(code) = error {
        return Ok(failed(code));
    }
    if let Some(pattern) = pattern {
        let Some(matches) = retain_matches(context, request, transaction_states, pattern).await else {
            // This is the only error after which the Java admin client repeats the request.
            return Ok(failed(ErrorCode::CoordinatorLoadInProgress));
        };
        transaction_states = matches;
    }
    Ok(ListTransactionsResponse { unknown_state_filters, transaction_states, ..Default::default() })
}

/// Matches in short calls, so that other requests get their turns and a closed connection ends the work.
///
/// A slow pattern can take minutes. Returns `None` if it would keep other requests waiting for handler memory.
async fn retain_matches(
    context: &ApiContext,
    request: &Request,
    listed: Vec<ListedTransaction>,
    pattern: Arc<IdPattern>,
) -> Option<Vec<ListedTransaction>> {
    let started = now();
    let mut remaining = listed.into_iter();
    let mut matches = Vec::new();
    while remaining.len() > 0 {
        if now() - started > MATCHING_GRACE_PERIOD && request.is_memory_contended() {
            return None;
        }
        let pattern = pattern.clone();
        let match_some = move || {
            let mut bytes = 0;
            while bytes < pattern.bytes_per_step()
                && let Some(transaction) = remaining.next()
            {
                bytes += transaction.transactional_id.len();
                if pattern.is_match(&transaction.transactional_id) {
                    matches.push(transaction);
                }
            }
            (remaining, matches)
        };
        (remaining, matches) = context.pattern_matching.run(match_some).await;
    }
    Some(matches)
}

/// Passes a request to the coordinator's shard. The returned future yields `None` if that shard has stopped.
async fn submit(
    context: &ApiContext,
    key: TopicIdPartition,
    request: TransactionRequest,
) -> impl Future<Output = Option<TransactionResponse>> + use<> {
    let (reply, response) = oneshot();
    context.transactions.deliver(CoordinatorRequest { key, request, reply }).await;
    response
}

async fn call_for_producer(
    context: &ApiContext,
    key: TopicIdPartition,
    request: TransactionRequest,
) -> Result<TxnProducer, ErrorCode> {
    match submit(context, key, request).await.await {
        Some(TransactionResponse::Producer(result)) => result,
        _ => Err(ErrorCode::NotCoordinator),
    }
}

/// Returns the partition of a transactional ID. Only FindCoordinator creates the topic.
fn partition_of(context: &ApiContext, transactional_id: &str) -> Result<TopicIdPartition, ErrorCode> {
    if transactional_id.is_empty() {
        return Err(ErrorCode::InvalidRequest);
    }
    let key =
        context.replicas.with_image(|image| coordinator_partition(image, TRANSACTION_STATE_TOPIC, transactional_id));
    key.ok_or(ErrorCode::NotCoordinator)
}

/// Converts the producer in a request. A negative epoch becomes one that the coordinator never issues.
fn producer_of(id: i64, epoch: i16) -> Result<TxnProducer, ErrorCode> {
    TxnProducer::from_wire(id, if epoch < 0 { i16::MAX } else { epoch }).ok_or(ErrorCode::InvalidProducerIdMapping)
}

/// Returns the error code, producer ID and producer epoch of a response.
fn producer_fields(result: Result<TxnProducer, ErrorCode>, knows_producer_fenced: bool) -> (i16, i64, i16) {
    match result {
        Ok(producer) => (ErrorCode::None.code(), producer.id.get(), producer.epoch.get()),
        Err(code) => (wire_code(code, knows_producer_fenced), -1, -1),
    }
}

/// Clients from before KIP-588 recognize that they are fenced only by `INVALID_PRODUCER_EPOCH`.
fn wire_code(code: ErrorCode, knows_producer_fenced: bool) -> i16 {
    match code {
        ErrorCode::ProducerFenced if !knows_producer_fenced => ErrorCode::InvalidProducerEpoch.code(),
        code => code.code(),
    }
}

async fn generate_producer_id(context: &ApiContext) -> Result<i64, ErrorCode> {
    let response = context.replicas.control.request(|reply| ControlMessage::GenerateProducerId { reply }).await;
    response.ok_or(ErrorCode::CoordinatorNotAvailable)?
}

#[cfg(test)]
mod tests {
    use sakia_config::internal_topics::WAL_METADATA_TOPIC;

    use super::*;

    fn topic(name: &str, partitions: impl IntoIterator<Item = i32>) -> AddPartitionsToTxnTopic {
        AddPartitionsToTxnTopic { name: name.to_owned(), partitions: partitions.into_iter().collect() }
    }

    #[test]
    fn rejected_partitions_are_reported_once_under_one_copy_of_their_name() {
        let long = "x".repeat(32_000);
        let topics = [topic(&long, 0..50_000), topic("empty", []), topic(OFFSETS_TOPIC, [1, 1]), topic(&long, [7, -1])];
        let distinct = distinct_partitions(&topics);
        assert!(distinct == [topic(OFFSETS_TOPIC, [1]), topic(&long, -1..50_000)]);
        let codes = check_partitions(&Image::default(), &distinct, false).unwrap_err();
        let results = topic_results(distinct, codes.into_iter().map(|code| code.code()));
        let summary = results.iter().map(|topic| &topic.results_by_partition);
        let summary: Vec<_> = summary.map(|results| (results.len(), results[0].partition_error_code)).collect();
        assert_eq!(summary, [(1, 29), (50_001, 3)]);
    }

    #[test]
    fn broker_may_add_no_internal_topic_other_than_the_offsets_topic() {
        let check = |name| check_partitions(&Image::default(), &[topic(name, [0])], true);
        for name in [TRANSACTION_STATE_TOPIC, WAL_METADATA_TOPIC] {
            assert_eq!(check(name), Err(vec![ErrorCode::TopicAuthorizationFailed]));
        }
        assert_eq!(check(OFFSETS_TOPIC), Err(vec![ErrorCode::UnknownTopicOrPartition]));
    }
}
