//! Asks the transaction coordinator to verify or add partitions before a transaction's first batch is appended to them
//! (KIP-890). See docs/design/transactions.md.
//!
//! Without this step, a batch that arrives after its transaction has ended would open a hanging transaction,
//! or become part of the producer's next one.

use std::collections::{BTreeMap, BTreeSet};

use sakia_config::internal_topics::is_internal;
use sakia_log::AppendOrigin;
use sakia_protocol::api::error::ErrorCode;
use sakia_protocol::batch::{BatchHeader, BatchProducer};
use sakia_protocol::ids::TopicIdPartition;
use sakia_protocol::produce_view::ProduceView;
use sakia_protocol::transaction::{TransactionVersion, TxnProducer, VerificationGuard};
use sakia_replica::pacing::pace;
use sakia_replica::partition::messages::PartitionError;
use sakia_replica::replica_manager::messages::{TxnBatch, VerificationResult};

use super::authorization::DeniedTopics;
use super::{ApiContext, resolve_partition, resolve_topic};

/// The first version of Produce whose clients understand `TRANSACTION_ABORTABLE`.
const PRODUCE_ABORTABLE_VERSION: i16 = 11;

/// The first version of Produce whose clients leave it to the broker to add partitions.
const PRODUCE_ADD_PARTITION_VERSION: i16 = 12;

/// The outcome of verifying the transactional batches of a produce request.
pub(super) struct ProduceVerification {
    version: TransactionVersion,
    results: BTreeMap<TopicIdPartition, VerificationResult>,
}

impl ProduceVerification {
    /// Verifies the batches of a request that has a transactional ID.
    ///
    /// # Errors
    /// Fails if the batches come from different producers, which rejects the whole request.
    pub(super) async fn run(
        context: &ApiContext,
        transactional_id: &str,
        view: &ProduceView,
        denied: &DeniedTopics,
        api_version: i16,
    ) -> Result<Self, ErrorCode> {
        let is_v2 = api_version >= PRODUCE_ADD_PARTITION_VERSION;
        let version = if is_v2 { TransactionVersion::V2 } else { TransactionVersion::V1 };
        let batches = transactional_batches(context, view, denied).await?;
        let to_error = |code| produce_error(code, api_version);
        let results = verify(context, transactional_id, &batches, !is_v2, to_error).await;
        Ok(Self { version, results: batches.iter().map(|batch| batch.key).zip(results).collect() })
    }

    /// Returns the origin for a transactional batch of the partition, or the error that rejects the partition.
    pub(super) fn origin(&self, key: &TopicIdPartition) -> Result<AppendOrigin, PartitionError> {
        let guard = self.results.get(key).cloned().unwrap_or(Ok(None))?;
        Ok(AppendOrigin::Transactional { guard, version: self.version })
    }
}

/// Verifies or adds the partition to which a coordinator is about to write for the producer. Returns the guard for that
/// write, or `None` if no verification was needed.
///
/// # Errors
/// Returns the unconverted error code of the transaction coordinator or the partition.
pub(super) async fn verify_partition(
    context: &ApiContext,
    transactional_id: &str,
    producer: TxnProducer,
    key: TopicIdPartition,
    verify_only: bool,
) -> Result<Option<VerificationGuard>, ErrorCode> {
    let batch =
        TxnBatch { key, producer: BatchProducer { id: producer.id, epoch: producer.epoch, base_sequence: None } };
    let mut results = verify(context, transactional_id, &[batch], verify_only, PartitionError::code).await;
    results.remove(0).map_err(|error| error.code)
}

/// Lists the first transactional batch of each existing, allowed partition. As in Kafka, they are not yet validated.
async fn transactional_batches(
    context: &ApiContext,
    view: &ProduceView,
    denied: &DeniedTopics,
) -> Result<Vec<TxnBatch>, ErrorCode> {
    let mut batches: Vec<TxnBatch> = Vec::new();
    let mut seen = BTreeSet::new();
    for (position, entry) in view.topics().enumerate() {
        pace(position).await;
        let topic = denied.check(position).and_then(|()| resolve_topic(context, entry.topic()));
        let Some(topic) = topic.ok().filter(|topic| !is_internal(&topic.name)) else { continue };
        for (number, partition) in entry.partitions().enumerate() {
            pace(number).await;
            let Ok(header) = BatchHeader::parse(partition.records_bytes()) else { continue };
            let Some(producer) = header.producer.filter(|_| header.attributes.is_transactional()) else { continue };
            let Ok(key) = resolve_partition(&topic, partition.index()) else { continue };
            if batches.first().is_some_and(|first| txn_producer(first.producer) != txn_producer(producer)) {
                return Err(ErrorCode::InvalidProducerIdMapping);
            }
            if seen.insert(key) {
                batches.push(TxnBatch { key, producer });
            }
        }
    }
    Ok(batches)
}

/// Returns one result for each of the batches, which must have the same producer. `to_error` converts the error codes
/// of the coordinator.
async fn verify(
    context: &ApiContext,
    transactional_id: &str,
    batches: &[TxnBatch],
    verify_only: bool,
    to_error: impl Fn(ErrorCode) -> PartitionError,
) -> Vec<VerificationResult> {
    if verify_only && !context.replicas.current_config().transactions.verification_enabled {
        return vec![Ok(None); batches.len()];
    }
    let mut results = context.replicas.begin_verification(batches).await;
    let unverified: Vec<usize> = (0..batches.len()).filter(|index| matches!(results[*index], Ok(Some(_)))).collect();
    if unverified.is_empty() {
        return results;
    }
    let partitions: Vec<(String, i32)> = context.replicas.with_image(|image| {
        // If a topic has just been deleted, the coordinator rejects the empty name.
        let name = |key: &TopicIdPartition| image.topic(&key.topic_id).map(|topic| topic.name.clone());
        let keys = unverified.iter().map(|index| batches[*index].key);
        keys.map(|key| (name(&key).unwrap_or_default(), key.partition.get())).collect()
    });
    let producer = txn_producer(batches[0].producer);
    let codes = context.txn_client.add_partitions(transactional_id, producer, &partitions, verify_only).await;
    for (index, code) in unverified.into_iter().zip(codes).filter(|(_, code)| !code.is_none()) {
        let error = to_error(code);
        context.replicas.report_failed_verification(batches[index], error.code).await;
        results[index] = Err(error);
    }
    results
}

fn txn_producer(producer: BatchProducer) -> TxnProducer {
    TxnProducer { id: producer.id, epoch: producer.epoch }
}

/// Converts an error of the coordinator to one that a client of this Produce version handles, as Kafka does.
fn produce_error(code: ErrorCode, api_version: i16) -> PartitionError {
    match code {
        ErrorCode::TransactionAbortable if api_version >= PRODUCE_ABORTABLE_VERSION => PartitionError::code(code),
        ErrorCode::TransactionAbortable | ErrorCode::InvalidTxnState => {
            PartitionError::with_message(ErrorCode::InvalidTxnState, "Partition was not added to the transaction")
        }
        ErrorCode::ConcurrentTransactions if api_version >= PRODUCE_ADD_PARTITION_VERSION => PartitionError::code(code),
        // Every client retries after `NOT_ENOUGH_REPLICAS`, and none refreshes its metadata first.
        ErrorCode::ConcurrentTransactions
        | ErrorCode::NetworkException
        | ErrorCode::CoordinatorLoadInProgress
        | ErrorCode::CoordinatorNotAvailable
        | ErrorCode::NotCoordinator => PartitionError::with_message(
            ErrorCode::NotEnoughReplicas,
            format!(
                "Unable to verify the partition has been added to the transaction. Underlying error: {}",
                code.name()
            ),
        ),
        _ => PartitionError::code(code),
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn coordinator_errors_are_converted_by_produce_version() {
        let codes = |code| [10, 11, 12].map(|version| produce_error(code, version).code.code());
        assert_eq!(codes(ErrorCode::TransactionAbortable), [48, 120, 120]);
        assert_eq!(codes(ErrorCode::ConcurrentTransactions), [19, 19, 51]);
        assert_eq!(codes(ErrorCode::NotCoordinator), [19; 3]);
        assert_eq!(codes(ErrorCode::InvalidProducerEpoch), [47; 3]);
    }
}
