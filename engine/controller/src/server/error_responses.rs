//! Builds the response to a request that fails as a whole, because it is not authorized or no controller responds.

use std::collections::BTreeSet;

use sakia_protocol::api::Request;
use sakia_protocol::ids::Uuid;
use sakia_protocol::messages::{
    add_raft_voter, allocate_producer_ids, alter_client_quotas, alter_configs, alter_partition,
    alter_partition_reassignments, alter_user_scram_credentials, broker_heartbeat, broker_registration, create_acls,
    create_partitions, create_topics, delete_acls, delete_topics, describe_acls, describe_client_quotas,
    describe_cluster, describe_configs, describe_controllers, describe_quorum, describe_user_scram_credentials,
    elect_leaders, envelope, incremental_alter_configs, list_partition_reassignments, metadata_stream, open_wal_epoch,
    remove_raft_voter, stream_floor, unregister_broker, update_features,
};

/// A request to which a node can respond with one error, in the places where Kafka puts it.
pub trait ErrorResponse: Request<Response: Send + 'static> + Send + 'static {
    fn error_response(self, error_code: i16, error_message: Option<&str>) -> Self::Response;
}

/// Implements [`ErrorResponse`] for responses that have only a top-level error, with or without a message.
macro_rules! top_level_errors {
    ($($module:ident::{$request:ident, $response:ident} $($message:ident)?;)*) => {$(
        #[allow(clippy::needless_update, reason = "some responses have no other field")]
        impl ErrorResponse for $module::$request {
            fn error_response(self, error_code: i16, _message: Option<&str>) -> Self::Response {
                $module::$response { error_code, $($message: _message.map(str::to_owned),)? ..Default::default() }
            }
        }
    )*};
}

top_level_errors! {
    add_raft_voter::{AddRaftVoterRequest, AddRaftVoterResponse} error_message;
    allocate_producer_ids::{AllocateProducerIdsRequest, AllocateProducerIdsResponse};
    alter_partition::{AlterPartitionRequest, AlterPartitionResponse};
    broker_heartbeat::{BrokerHeartbeatRequest, BrokerHeartbeatResponse};
    broker_registration::{BrokerRegistrationRequest, BrokerRegistrationResponse};
    describe_acls::{DescribeAclsRequest, DescribeAclsResponse} error_message;
    describe_client_quotas::{DescribeClientQuotasRequest, DescribeClientQuotasResponse} error_message;
    describe_cluster::{DescribeClusterRequest, DescribeClusterResponse} error_message;
    describe_controllers::{DescribeControllersRequest, DescribeControllersResponse};
    describe_quorum::{DescribeQuorumRequest, DescribeQuorumResponse} error_message;
    envelope::{EnvelopeRequest, EnvelopeResponse};
    list_partition_reassignments::{ListPartitionReassignmentsRequest, ListPartitionReassignmentsResponse} error_message;
    metadata_stream::{MetadataStreamRequest, MetadataStreamResponse} error_message;
    open_wal_epoch::{OpenWalEpochRequest, OpenWalEpochResponse};
    remove_raft_voter::{RemoveRaftVoterRequest, RemoveRaftVoterResponse} error_message;
    stream_floor::{StreamFloorRequest, StreamFloorResponse};
    unregister_broker::{UnregisterBrokerRequest, UnregisterBrokerResponse} error_message;
    update_features::{UpdateFeaturesRequest, UpdateFeaturesResponse} error_message;
}

impl ErrorResponse for create_topics::CreateTopicsRequest {
    fn error_response(self, error_code: i16, message: Option<&str>) -> Self::Response {
        let entry = |topic: create_topics::CreatableTopic| create_topics::CreatableTopicResult {
            name: topic.name,
            error_code,
            error_message: message.map(str::to_owned),
            ..Default::default()
        };
        let topics = self.topics.into_iter().map(entry).collect();
        create_topics::CreateTopicsResponse { throttle_time_ms: 0, topics }
    }
}

impl ErrorResponse for delete_topics::DeleteTopicsRequest {
    fn error_response(self, error_code: i16, message: Option<&str>) -> Self::Response {
        let entry = |name, topic_id| delete_topics::DeletableTopicResult {
            name,
            topic_id,
            error_code,
            error_message: message.map(str::to_owned),
        };
        let by_name = self.topic_names.into_iter().map(|name| entry(Some(name), Uuid::ZERO));
        let responses = by_name.chain(self.topics.into_iter().map(|topic| entry(topic.name, topic.topic_id))).collect();
        delete_topics::DeleteTopicsResponse { throttle_time_ms: 0, responses }
    }
}

impl ErrorResponse for create_partitions::CreatePartitionsRequest {
    fn error_response(self, error_code: i16, message: Option<&str>) -> Self::Response {
        let entry = |topic: create_partitions::CreatePartitionsTopic| create_partitions::CreatePartitionsTopicResult {
            name: topic.name,
            error_code,
            error_message: message.map(str::to_owned),
        };
        let results = self.topics.into_iter().map(entry).collect();
        create_partitions::CreatePartitionsResponse { throttle_time_ms: 0, results }
    }
}

impl ErrorResponse for elect_leaders::ElectLeadersRequest {
    fn error_response(self, error_code: i16, message: Option<&str>) -> Self::Response {
        let entry = |partition_id| elect_leaders::PartitionResult {
            partition_id,
            error_code,
            error_message: message.map(str::to_owned),
        };
        let topic = |elect_leaders::TopicPartitions { topic, partitions }| elect_leaders::ReplicaElectionResult {
            topic,
            partition_result: partitions.into_iter().map(entry).collect(),
        };
        let replica_election_results = self.topic_partitions.into_iter().flatten().map(topic).collect();
        elect_leaders::ElectLeadersResponse { throttle_time_ms: 0, error_code, replica_election_results }
    }
}

impl ErrorResponse for alter_partition_reassignments::AlterPartitionReassignmentsRequest {
    fn error_response(self, error_code: i16, message: Option<&str>) -> Self::Response {
        use alter_partition_reassignments::{
            AlterPartitionReassignmentsResponse, ReassignablePartition, ReassignablePartitionResponse,
            ReassignableTopic, ReassignableTopicResponse,
        };
        let entry = |partition: ReassignablePartition| ReassignablePartitionResponse {
            partition_index: partition.partition_index,
            error_code,
            error_message: message.map(str::to_owned),
        };
        let topic = |ReassignableTopic { name, partitions }| ReassignableTopicResponse {
            name,
            partitions: partitions.into_iter().map(entry).collect(),
        };
        let error_message = message.map(str::to_owned);
        let responses = self.topics.into_iter().map(topic).collect();
        AlterPartitionReassignmentsResponse { error_code, error_message, responses, ..Default::default() }
    }
}

impl ErrorResponse for describe_configs::DescribeConfigsRequest {
    fn error_response(self, error_code: i16, message: Option<&str>) -> Self::Response {
        let entry = |resource: describe_configs::DescribeConfigsResource| describe_configs::DescribeConfigsResult {
            error_code,
            error_message: message.map(str::to_owned),
            resource_type: resource.resource_type,
            resource_name: resource.resource_name,
            configs: Vec::new(),
        };
        let results = self.resources.into_iter().map(entry).collect();
        describe_configs::DescribeConfigsResponse { throttle_time_ms: 0, results }
    }
}

impl ErrorResponse for alter_configs::AlterConfigsRequest {
    fn error_response(self, error_code: i16, message: Option<&str>) -> Self::Response {
        let entry = |resource: alter_configs::AlterConfigsResource| alter_configs::AlterConfigsResourceResponse {
            error_code,
            error_message: message.map(str::to_owned),
            resource_type: resource.resource_type,
            resource_name: resource.resource_name,
        };
        let responses = self.resources.into_iter().map(entry).collect();
        alter_configs::AlterConfigsResponse { throttle_time_ms: 0, responses }
    }
}

impl ErrorResponse for incremental_alter_configs::IncrementalAlterConfigsRequest {
    fn error_response(self, error_code: i16, message: Option<&str>) -> Self::Response {
        use incremental_alter_configs::{
            AlterConfigsResource, AlterConfigsResourceResponse, IncrementalAlterConfigsResponse,
        };
        let entry = |resource: AlterConfigsResource| AlterConfigsResourceResponse {
            error_code,
            error_message: message.map(str::to_owned),
            resource_type: resource.resource_type,
            resource_name: resource.resource_name,
        };
        let responses = self.resources.into_iter().map(entry).collect();
        IncrementalAlterConfigsResponse { throttle_time_ms: 0, responses }
    }
}

impl ErrorResponse for create_acls::CreateAclsRequest {
    fn error_response(self, error_code: i16, message: Option<&str>) -> Self::Response {
        let entry = create_acls::AclCreationResult { error_code, error_message: message.map(str::to_owned) };
        create_acls::CreateAclsResponse { throttle_time_ms: 0, results: vec![entry; self.creations.len()] }
    }
}

impl ErrorResponse for delete_acls::DeleteAclsRequest {
    fn error_response(self, error_code: i16, message: Option<&str>) -> Self::Response {
        let error_message = message.map(str::to_owned);
        let entry = delete_acls::DeleteAclsFilterResult { error_code, error_message, matching_acls: Vec::new() };
        delete_acls::DeleteAclsResponse { throttle_time_ms: 0, filter_results: vec![entry; self.filters.len()] }
    }
}

impl ErrorResponse for alter_user_scram_credentials::AlterUserScramCredentialsRequest {
    fn error_response(self, error_code: i16, message: Option<&str>) -> Self::Response {
        use alter_user_scram_credentials::{AlterUserScramCredentialsResponse, AlterUserScramCredentialsResult};
        let deleted = self.deletions.into_iter().map(|deletion| deletion.name);
        let users: BTreeSet<_> = deleted.chain(self.upsertions.into_iter().map(|upsertion| upsertion.name)).collect();
        let entry =
            |user| AlterUserScramCredentialsResult { user, error_code, error_message: message.map(str::to_owned) };
        AlterUserScramCredentialsResponse { throttle_time_ms: 0, results: users.into_iter().map(entry).collect() }
    }
}

impl ErrorResponse for describe_user_scram_credentials::DescribeUserScramCredentialsRequest {
    fn error_response(self, error_code: i16, message: Option<&str>) -> Self::Response {
        use describe_user_scram_credentials::{
            DescribeUserScramCredentialsResponse, DescribeUserScramCredentialsResult,
        };
        let error_message = message.map(str::to_owned);
        let entry = DescribeUserScramCredentialsResult {
            error_code,
            error_message: error_message.clone(),
            ..Default::default()
        };
        let results = vec![entry; self.users.map_or(0, |users| users.len())];
        DescribeUserScramCredentialsResponse { throttle_time_ms: 0, error_code, error_message, results }
    }
}

impl ErrorResponse for alter_client_quotas::AlterClientQuotasRequest {
    fn error_response(self, error_code: i16, message: Option<&str>) -> Self::Response {
        use alter_client_quotas::{
            AlterClientQuotasResponse, AlteredEntity, QuotaAlteration, QuotaAlterationResult, ResultEntity,
        };
        let component = |AlteredEntity { entity_type, entity_name }| ResultEntity { entity_type, entity_name };
        let entry = |alteration: QuotaAlteration| QuotaAlterationResult {
            error_code,
            error_message: message.map(str::to_owned),
            entity: alteration.entity.into_iter().map(component).collect(),
        };
        AlterClientQuotasResponse { throttle_time_ms: 0, entries: self.entries.into_iter().map(entry).collect() }
    }
}
