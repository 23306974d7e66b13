//! Lists, describes and aborts transactions, through their coordinators or on partition leaders (KIP-664).

use sakia_protocol::api::error::ErrorCode;
use sakia_protocol::messages::describe_producers::{DescribeProducersRequest, ProducerState, TopicRequest};
use sakia_protocol::messages::describe_transactions::{DescribeTransactionsRequest, TransactionState};
use sakia_protocol::messages::find_coordinator::FindCoordinatorRequest;
use sakia_protocol::messages::init_producer_id::InitProducerIdRequest;
use sakia_protocol::messages::list_transactions::ListTransactionsRequest;
use sakia_protocol::messages::write_txn_markers::{WritableTxnMarker, WritableTxnMarkerTopic, WriteTxnMarkersRequest};
use sakia_protocol::transaction::{TxnMarker, TxnProducer, TxnResult};

use crate::admin::empty_response;
use crate::{
    BrokerAddress, Client, ClientError, ClusterClient, PartitionResponses, TopicPartition, check, group_by_topic,
    partition_name,
};

/// Kafka's code for the type of a coordinator key that is a transactional ID.
const KEY_TRANSACTION: i8 = 1;

/// The number of transactional IDs that one request describes.
const IDS_PER_REQUEST: usize = 1_000;

/// A transaction that has records but no marker in one partition.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub struct OpenTransaction {
    pub first_offset: i64,
    /// The timestamp of the producer's last record, which the producer may have chosen, or -1.
    pub last_timestamp_ms: i64,
    pub abort_marker: TxnMarker,
}

impl OpenTransaction {
    fn of(state: &ProducerState) -> Option<Self> {
        let producer = TxnProducer::from_wire(state.producer_id, i16::try_from(state.producer_epoch).ok()?)?;
        let coordinator_epoch = state.coordinator_epoch.max(0);
        (state.current_txn_start_offset >= 0).then_some(Self {
            first_offset: state.current_txn_start_offset,
            last_timestamp_ms: state.last_timestamp,
            abort_marker: TxnMarker { producer, result: TxnResult::Abort, coordinator_epoch },
        })
    }
}

impl ClusterClient {
    /// Returns the state that the coordinator has for a transactional ID.
    ///
    /// # Errors
    /// Fails with `TRANSACTIONAL_ID_NOT_FOUND` if the ID was never used or has expired.
    pub fn describe_transaction(&mut self, id: &str) -> Result<TransactionState, ClientError> {
        let request = DescribeTransactionsRequest { transactional_ids: vec![id.to_owned()] };
        self.on_transaction_coordinator(id, |client| {
            let found = client.call(&request)?.transaction_states.pop().ok_or_else(|| empty_response(id))?;
            check_transaction(found.error_code, id).map(|()| found)
        })
    }

    /// Fences the producer of a transactional ID as a new instance of it would, and waits until its transaction has
    /// ended. The coordinator aborts the transaction, unless it has already decided to commit it.
    ///
    /// # Errors
    /// Fails if the coordinator cannot be reached or rejects the request, or if the transaction has not ended by the
    /// retry timeout. The producer may have been fenced nevertheless.
    pub fn fence_producer(&mut self, transaction: &TransactionState) -> Result<(), ClientError> {
        let id = &transaction.transactional_id;
        let request = InitProducerIdRequest {
            transactional_id: Some(id.clone()),
            transaction_timeout_ms: transaction.transaction_timeout_ms,
            ..Default::default()
        };
        self.on_transaction_coordinator(id, |it| check_transaction(it.call(&request)?.error_code, id))
    }

    fn on_transaction_coordinator<T>(
        &mut self,
        id: &str,
        operation: impl Fn(&mut Client) -> Result<T, ClientError>,
    ) -> Result<T, ClientError> {
        let request = FindCoordinatorRequest { key_type: KEY_TRANSACTION, ..FindCoordinatorRequest::for_group(id) };
        self.with_retries(|cluster| {
            let found = cluster.on_any_broker(|client| client.call(&request))?.into_coordinator();
            check_transaction(found.error_code, id)?;
            cluster.on_broker(&BrokerAddress::advertised(found.node_id, &found.host, found.port)?, &operation)
        })
    }
}

/// Describes the transactional IDs that the connected broker coordinates and that were in one of `states` when it
/// listed them, or all of them if `states` is empty. The broker omits the IDs that the user may not describe.
///
/// # Errors
/// Fails if a request fails, the listing is rejected, or a listed ID cannot be described. An ID that has expired since
/// the listing is omitted.
pub fn list(client: &mut Client, states: &[&str]) -> Result<Vec<TransactionState>, ClientError> {
    let state_filters = states.iter().map(|state| (*state).to_owned()).collect();
    let listed = client.call(&ListTransactionsRequest { state_filters, ..Default::default() })?;
    check(listed.error_code, "listing transactions", None)?;
    let mut transactions = Vec::new();
    for listed in listed.transaction_states.chunks(IDS_PER_REQUEST) {
        let transactional_ids = listed.iter().map(|it| it.transactional_id.clone()).collect();
        for transaction in client.call(&DescribeTransactionsRequest { transactional_ids })?.transaction_states {
            // An ID can expire between the two requests.
            if transaction.error_code != ErrorCode::TransactionalIdNotFound.code() {
                check_transaction(transaction.error_code, &transaction.transactional_id)?;
                transactions.push(transaction);
            }
        }
    }
    Ok(transactions)
}

/// Returns the transactions that are open in each partition, which the connected broker must lead.
///
/// # Errors
/// Fails if the request fails. The error code of a partition is reported in its result.
pub fn open_in<'a>(
    client: &mut Client,
    partitions: impl IntoIterator<Item = &'a TopicPartition>,
) -> Result<PartitionResponses<Vec<OpenTransaction>>, ClientError> {
    let topics = group_by_topic(partitions.into_iter().map(|partition| (partition, &())), |index, _: &()| index);
    let topics = topics.map(|(name, partition_indexes)| TopicRequest { name, partition_indexes }).collect();
    let mut responses = PartitionResponses::new();
    for topic in client.call(&DescribeProducersRequest { topics })?.topics {
        for row in topic.partitions {
            let partition = (topic.name.clone(), row.partition_index);
            let result = check(row.error_code, &partition_name(&partition), row.error_message.as_deref());
            let open = row.active_producers.iter().filter_map(OpenTransaction::of);
            responses.insert(partition, result.map(|()| open.collect()));
        }
    }
    Ok(responses)
}

/// Writes abort markers to a partition that the connected broker leads. No coordinator learns of them, so this
/// breaks the atomicity of a transaction that one still knows.
///
/// # Errors
/// Fails if the request fails or any marker is rejected. The other markers may have been written.
pub fn write_abort_markers(
    client: &mut Client,
    partition: &TopicPartition,
    transactions: &[OpenTransaction],
) -> Result<(), ClientError> {
    let markers = transactions.iter().map(|open| WritableTxnMarker {
        producer_id: open.abort_marker.producer.id.get(),
        producer_epoch: open.abort_marker.producer.epoch.get(),
        transaction_result: false,
        topics: vec![WritableTxnMarkerTopic { name: partition.0.clone(), partition_indexes: vec![partition.1] }],
        coordinator_epoch: open.abort_marker.coordinator_epoch,
        ..WritableTxnMarker::default()
    });
    let response = client.call(&WriteTxnMarkersRequest { markers: markers.collect() })?;
    let topics = response.markers.into_iter().flat_map(|marker| marker.topics);
    let resource = format!("aborting a transaction in {}", partition_name(partition));
    topics.flat_map(|topic| topic.partitions).try_for_each(|result| check(result.error_code, &resource, None))
}

fn check_transaction(code: i16, id: &str) -> Result<(), ClientError> {
    let hint = match ErrorCode::from_wire(code) {
        ErrorCode::TransactionalIdNotFound => Some("`sakia transaction list --all` shows the IDs"),
        ErrorCode::ConcurrentTransactions => Some("its markers are not written yet; check `sakia cluster health`"),
        _ => None,
    };
    check(code, &format!("transactional ID {id}"), hint)
}
