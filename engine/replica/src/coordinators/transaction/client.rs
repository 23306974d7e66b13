//! Lets a partition leader add its partitions to a transaction, or verify that the producer has added them (KIP-890).

use std::collections::BTreeMap;
use std::rc::Rc;
use std::time::Duration;

use sakia_config::internal_topics::TRANSACTION_STATE_TOPIC;
use sakia_io::{TaskPriority, now, sleep};
use sakia_protocol::api::error::ErrorCode;
use sakia_protocol::messages::add_partitions_to_txn::{
    AddPartitionsToTxnRequest, AddPartitionsToTxnResponse, AddPartitionsToTxnTopic, AddPartitionsToTxnTransaction,
};
use sakia_protocol::transaction::TxnProducer;
use tracing::debug;

use super::group_by_topic;
use crate::coordinators::coordinator_partition;
use crate::replica_manager::{PeerPool, ReplicaManager};

/// The version of AddPartitionsToTxn that brokers send.
const REQUEST_VERSION: i16 = 5;

/// The timeout of one request. It exceeds the time that the coordinator waits for its own write.
const REQUEST_TIMEOUT: Duration = Duration::from_secs(10);

/// Sends AddPartitionsToTxn requests from one shard to the transaction coordinators.
pub struct TransactionClient {
    replicas: Rc<ReplicaManager>,
    peers: PeerPool,
}

impl TransactionClient {
    pub fn new(replicas: Rc<ReplicaManager>) -> Self {
        let peers =
            PeerPool::new(format!("sakia-txn-verification-{}", replicas.config.node_id), TaskPriority::Foreground);
        Self { replicas, peers }
    }

    /// Adds the partitions to the producer's transaction or, with `verify_only`, checks that it includes them. Returns
    /// one code per partition.
    ///
    /// An addition is retried for `add.partitions.to.txn.retry.backoff.max.ms` while the producer's previous
    /// transaction is still completing. If the coordinator does not respond, the code is `NETWORK_EXCEPTION`.
    pub async fn add_partitions(
        &self,
        transactional_id: &str,
        producer: TxnProducer,
        partitions: &[(String, i32)],
        verify_only: bool,
    ) -> Vec<ErrorCode> {
        let topics = group_by_topic(partitions.iter().cloned());
        let transaction = AddPartitionsToTxnTransaction {
            transactional_id: transactional_id.to_owned(),
            producer_id: producer.id.get(),
            producer_epoch: producer.epoch.get(),
            verify_only,
            topics: topics.map(|(name, partitions)| AddPartitionsToTxnTopic { name, partitions }).collect(),
        };
        let request = AddPartitionsToTxnRequest { transactions: vec![transaction], ..Default::default() };
        let config = &self.replicas.config.transactions;
        let deadline = now() + config.add_partitions_backoff_max;
        loop {
            let codes = match self.send(transactional_id, &request).await {
                Ok(response) => partition_codes(&response, partitions),
                Err(code) => vec![code; partitions.len()],
            };
            if verify_only || !codes.contains(&ErrorCode::ConcurrentTransactions) || now() >= deadline {
                return codes;
            }
            sleep(config.add_partitions_backoff).await;
        }
    }

    async fn send(
        &self,
        transactional_id: &str,
        request: &AddPartitionsToTxnRequest,
    ) -> Result<AddPartitionsToTxnResponse, ErrorCode> {
        let replicas = &self.replicas;
        let key = replicas.with_image(|image| coordinator_partition(image, TRANSACTION_STATE_TOPIC, transactional_id));
        let leader = key.and_then(|key| replicas.metadata().leader_of(&key));
        let client = leader.and_then(|(leader, _)| self.peers.client(replicas, leader));
        let client = client.ok_or(ErrorCode::CoordinatorNotAvailable)?;
        client.call(request, REQUEST_VERSION, REQUEST_TIMEOUT).await.map_err(|error| {
            debug!(transactional_id, %error, "failed to reach the transaction coordinator");
            ErrorCode::NetworkException
        })
    }
}

/// Returns the code of each partition. Produce has no `PRODUCER_FENCED`, so it becomes `INVALID_PRODUCER_EPOCH`.
fn partition_codes(response: &AddPartitionsToTxnResponse, partitions: &[(String, i32)]) -> Vec<ErrorCode> {
    if response.error_code == ErrorCode::ClusterAuthorizationFailed.code() {
        // The permission that is missing is this broker's, so Kafka does not pass the code on to the producer.
        return vec![ErrorCode::InvalidTxnState; partitions.len()];
    }
    let mut codes = BTreeMap::new();
    for topic in response.results_by_transaction.iter().flat_map(|result| &result.topic_results) {
        let results = topic.results_by_partition.iter();
        codes.extend(results.map(|result| ((&topic.name, result.partition_index), result.partition_error_code)));
    }
    let code = |(topic, index): &(String, i32)| match codes.get(&(topic, *index)).copied().map(ErrorCode::from_wire) {
        Some(ErrorCode::ProducerFenced) => ErrorCode::InvalidProducerEpoch,
        code => code.unwrap_or(ErrorCode::UnknownServerError),
    };
    partitions.iter().map(code).collect()
}
