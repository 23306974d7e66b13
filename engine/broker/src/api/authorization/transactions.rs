//! The rules of the requests for transaction coordinators, and of transaction markers.

use sakia_config::internal_topics::is_internal;
use sakia_metadata::acl::AclOperation::{Alter, ClusterAction, Describe, IdempotentWrite, Read, Write};
use sakia_metadata::acl::CLUSTER_NAME;
use sakia_metadata::acl::ResourceType::{Cluster, Group, Topic, TransactionalId};
use sakia_protocol::messages::add_offsets_to_txn::{AddOffsetsToTxnRequest, AddOffsetsToTxnResponse};
use sakia_protocol::messages::add_partitions_to_txn::{AddPartitionsToTxnRequest, AddPartitionsToTxnResponse};
use sakia_protocol::messages::describe_transactions::{
    DescribeTransactionsRequest, DescribeTransactionsResponse, TransactionState,
};
use sakia_protocol::messages::end_txn::{EndTxnRequest, EndTxnResponse};
use sakia_protocol::messages::init_producer_id::{InitProducerIdRequest, InitProducerIdResponse};
use sakia_protocol::messages::list_transactions::{ListTransactionsRequest, ListTransactionsResponse};
use sakia_protocol::messages::write_txn_markers::{
    WritableTxnMarkerPartitionResult, WritableTxnMarkerResult, WritableTxnMarkerTopic, WritableTxnMarkerTopicResult,
    WriteTxnMarkersRequest, WriteTxnMarkersResponse,
};

use super::{DeniedEntries, Rule, RuleContext, denial_code};
use crate::api::transactions::{ADD_PARTITIONS_BROKER_VERSION, distinct_partitions, rejection_codes, topic_results};

impl Rule for InitProducerIdRequest {
    type Denied = ();

    fn authorize(&mut self, access: &RuleContext<'_>) -> Result<(), InitProducerIdResponse> {
        let allowed = match &self.transactional_id {
            Some(transactional_id) => access.require(Write, TransactionalId, transactional_id),
            None if access.has_cluster_permission(IdempotentWrite) || access.is_allowed_on_any(Write, Topic) => Ok(()),
            None => access.require(IdempotentWrite, Cluster, CLUSTER_NAME),
        };
        allowed.map_err(|error_code| InitProducerIdResponse { error_code, producer_epoch: -1, ..Default::default() })
    }
}

impl Rule for AddPartitionsToTxnRequest {
    type Denied = ();

    fn authorize(&mut self, access: &RuleContext<'_>) -> Result<(), AddPartitionsToTxnResponse> {
        if access.version >= ADD_PARTITIONS_BROKER_VERSION {
            let allowed = access.require(ClusterAction, Cluster, CLUSTER_NAME);
            return allowed.map_err(|error_code| AddPartitionsToTxnResponse { error_code, ..Default::default() });
        }
        let results = match access.require(Write, TransactionalId, &self.v3_and_below_transactional_id) {
            Err(error_code) => {
                topic_results(std::mem::take(&mut self.v3_and_below_topics), std::iter::repeat(error_code))
            }
            Ok(()) => {
                // One denied topic keeps all partitions from being added.
                let topics = distinct_partitions(&self.v3_and_below_topics);
                let is_allowed = |name: &str| !is_internal(name) && access.authorize(Write, Topic, name);
                let Some(codes) = rejection_codes(access.image, &topics, is_allowed) else { return Ok(()) };
                topic_results(topics, codes.into_iter().map(|code| code.code()))
            }
        };
        Err(AddPartitionsToTxnResponse { results_by_topic_v3_and_below: results, ..Default::default() })
    }
}

impl Rule for AddOffsetsToTxnRequest {
    type Denied = ();

    fn authorize(&mut self, access: &RuleContext<'_>) -> Result<(), AddOffsetsToTxnResponse> {
        access
            .require(Write, TransactionalId, &self.transactional_id)
            .and_then(|()| access.require(Read, Group, &self.group_id))
            .map_err(|error_code| AddOffsetsToTxnResponse { error_code, ..Default::default() })
    }
}

impl Rule for EndTxnRequest {
    type Denied = ();

    fn authorize(&mut self, access: &RuleContext<'_>) -> Result<(), EndTxnResponse> {
        access
            .require(Write, TransactionalId, &self.transactional_id)
            .map_err(|error_code| EndTxnResponse { error_code, ..Default::default() })
    }
}

impl Rule for WriteTxnMarkersRequest {
    type Denied = ();

    /// Alter lets an operator abort a hanging transaction (KIP-1037).
    fn authorize(&mut self, access: &RuleContext<'_>) -> Result<(), WriteTxnMarkersResponse> {
        if access.has_cluster_permission(Alter) || access.authorize_cluster(ClusterAction) {
            return Ok(());
        }
        let error_code = denial_code(Cluster);
        let partition = |partition_index| WritableTxnMarkerPartitionResult { partition_index, error_code };
        let topic = |topic: WritableTxnMarkerTopic| WritableTxnMarkerTopicResult {
            name: topic.name,
            partitions: topic.partition_indexes.into_iter().map(partition).collect(),
        };
        let markers = self.markers.drain(..).map(|marker| WritableTxnMarkerResult {
            producer_id: marker.producer_id,
            topics: marker.topics.into_iter().map(topic).collect(),
        });
        Err(WriteTxnMarkersResponse { markers: markers.collect() })
    }
}

impl Rule for DescribeTransactionsRequest {
    type Denied = DeniedEntries<TransactionState>;

    fn authorize(&mut self, access: &RuleContext<'_>) -> Result<Self::Denied, DescribeTransactionsResponse> {
        let error_code = denial_code(TransactionalId);
        Ok(DeniedEntries::take(
            &mut self.transactional_ids,
            |transactional_id| access.authorize(Describe, TransactionalId, transactional_id),
            |transactional_id| TransactionState { transactional_id, error_code, ..Default::default() },
        ))
    }

    fn complete(denied: Self::Denied, response: &mut DescribeTransactionsResponse, access: &RuleContext<'_>) {
        for state in &mut response.transaction_states {
            state.topics.retain(|topic| access.is_allowed(Describe, Topic, &topic.topic));
        }
        denied.merge_into(&mut response.transaction_states);
    }
}

impl Rule for ListTransactionsRequest {
    type Denied = ();

    /// The handler hides the denied IDs itself, because it must do so before it matches the client's pattern.
    fn authorize(&mut self, _access: &RuleContext<'_>) -> Result<(), ListTransactionsResponse> {
        Ok(())
    }
}
