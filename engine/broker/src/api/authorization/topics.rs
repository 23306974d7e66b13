//! The rules of the requests that describe topics and their partitions, and of DeleteRecords.
//!
//! A topic's name is authorized before its existence is checked, so an error does not reveal whether it exists.

use sakia_config::internal_topics::is_marked_internal;
use sakia_controller::apply::check_topic_name;
use sakia_metadata::acl::AclOperation::{ClusterAction, Create, Delete, Describe, Read};
use sakia_metadata::acl::CLUSTER_NAME;
use sakia_metadata::acl::ResourceType::{Cluster, Topic};
use sakia_protocol::api::error::ErrorCode;
use sakia_protocol::ids::TopicId;
use sakia_protocol::messages::delete_records::{
    DeleteRecordsPartitionResult, DeleteRecordsRequest, DeleteRecordsResponse, DeleteRecordsTopic,
    DeleteRecordsTopicResult,
};
use sakia_protocol::messages::describe_lag::{DescribeLagRequest, DescribeLagResponse};
use sakia_protocol::messages::describe_producers::{
    self, DescribeProducersRequest, DescribeProducersResponse, PartitionResponse, TopicResponse,
};
use sakia_protocol::messages::describe_replicas::{
    DescribeReplicasRequest, DescribeReplicasResponse, ReplicaSelection, TopicReplicas,
};
use sakia_protocol::messages::describe_topic_partitions::{
    DescribeTopicPartitionsRequest, DescribeTopicPartitionsResponse, DescribeTopicPartitionsResponseTopic, TopicRequest,
};
use sakia_protocol::messages::list_offsets::{
    ListOffsetsRequest, ListOffsetsResponse, ListOffsetsTopic, ListOffsetsTopicResponse,
};
use sakia_protocol::messages::metadata::{
    MetadataRequest, MetadataRequestTopic, MetadataResponse, MetadataResponseTopic,
};
use sakia_protocol::messages::offset_for_leader_epoch::{
    OffsetForLeaderEpochRequest, OffsetForLeaderEpochResponse, OffsetForLeaderTopic, OffsetForLeaderTopicResult,
};
use sakia_remote::tiered::TIER_METADATA_TOPIC;

use super::{AdminChange, DeniedEntries, Rule, RuleContext, denial_code, describe_change};
use crate::api::describe_topic_partitions::has_valid_cursor;
use crate::api::list_offsets::CONSUMER_REPLICA_ID;
use crate::api::metadata::{RequestedTopics, is_for_all_topics, requested_topics, topic_error};
use crate::api::{deduplicate_by, list_offsets, offset_for_leader_epoch};

const DENIED: ErrorCode = ErrorCode::TopicAuthorizationFailed;

/// What must happen to the topics of a Metadata response.
pub(in crate::api) enum MetadataTopics {
    /// The request was for all topics, so those that have been deleted since it was authorized are removed.
    OmitMissing,
    /// The errors of the denied topics are added.
    Add(Vec<MetadataResponseTopic>),
}

impl Rule for MetadataRequest {
    type Denied = MetadataTopics;

    fn selects_all_topics(&self, version: i16) -> bool {
        is_for_all_topics(self.topics.as_deref(), version)
    }

    /// Lists the allowed topics in a request for all topics, so that the handler does no work for the others.
    fn authorize(&mut self, access: &RuleContext<'_>) -> Result<MetadataTopics, MetadataResponse> {
        let mut allowed = Vec::new();
        let mut denied = Vec::new();
        match requested_topics(self.topics.as_deref(), access.version) {
            // The handler rejects an invalid request.
            None => return Ok(MetadataTopics::Add(denied)),
            Some(RequestedTopics::All) => {
                let topics = access.image.topics_by_name();
                let visible = topics.filter(|topic| access.is_allowed(Describe, Topic, &topic.name));
                self.topics = Some(visible.map(|topic| named_topic(topic.name.clone())).collect());
                self.allow_auto_topic_creation = false;
                return Ok(MetadataTopics::OmitMissing);
            }
            Some(RequestedTopics::Ids(ids)) => {
                for topic_id in ids {
                    let topic = access.image.topic(&topic_id);
                    if topic.is_none_or(|topic| access.authorize(Describe, Topic, &topic.name)) {
                        allowed.push(MetadataRequestTopic { topic_id, name: None });
                    } else {
                        denied.push(topic_error(None, topic_id, DENIED));
                    }
                }
            }
            Some(RequestedTopics::Names(names)) => {
                let creates_topics = self.allow_auto_topic_creation && access.config.auto_create_topics;
                for name in names {
                    let error = |name| topic_error(Some(name), TopicId::ZERO, DENIED);
                    if !access.authorize(Describe, Topic, &name) {
                        denied.push(error(name));
                    } else if creates_topics && access.image.topic_named(&name).is_none() && !may_create(access, &name)
                    {
                        let is_internal = is_marked_internal(&name);
                        denied.push(MetadataResponseTopic { is_internal, ..error(name) });
                    } else {
                        allowed.push(named_topic(name));
                    }
                }
            }
        }
        self.topics = Some(allowed);
        Ok(MetadataTopics::Add(denied))
    }

    fn complete(change: MetadataTopics, response: &mut MetadataResponse, access: &RuleContext<'_>) {
        access.restrict_operations(&mut response.cluster_authorized_operations, Cluster, CLUSTER_NAME);
        match change {
            MetadataTopics::OmitMissing => response.topics.retain(|topic| topic.error_code == ErrorCode::None.code()),
            MetadataTopics::Add(denied) => response.topics.extend(denied),
        }
        for topic in &mut response.topics {
            let name = topic.name.as_deref().unwrap_or_default();
            access.restrict_operations(&mut topic.topic_authorized_operations, Topic, name);
        }
    }
}

fn named_topic(name: String) -> MetadataRequestTopic {
    MetadataRequestTopic { topic_id: TopicId::ZERO, name: Some(name) }
}

fn may_create(access: &RuleContext<'_>, topic: &str) -> bool {
    access.has_cluster_permission(Create) || access.authorize(Create, Topic, topic)
}

impl Rule for DescribeTopicPartitionsRequest {
    type Denied = DeniedEntries<DescribeTopicPartitionsResponseTopic>;

    fn selects_all_topics(&self, _version: i16) -> bool {
        self.topics.is_empty()
    }

    /// Lists the allowed topics in the request, so that no denied topic fills a page or appears in a cursor.
    fn authorize(&mut self, access: &RuleContext<'_>) -> Result<Self::Denied, DescribeTopicPartitionsResponse> {
        let mut denied = DeniedEntries::default();
        if !has_valid_cursor(self) {
            // The handler rejects the request.
            return Ok(denied);
        }
        let first = self.cursor.as_ref().map_or("", |cursor| cursor.topic_name.as_str());
        if self.topics.is_empty() {
            let names = access.image.topics_by_name().map(|topic| &topic.name);
            let visible = names.filter(|name| name.as_str() >= first && access.is_allowed(Describe, Topic, name));
            self.topics = visible.map(|name| TopicRequest { name: name.clone() }).collect();
        } else {
            self.topics = deduplicate_by(std::mem::take(&mut self.topics), |topic| topic.name.clone());
            self.topics.retain(|topic| topic.name.as_str() >= first);
            denied = DeniedEntries::take(
                &mut self.topics,
                |topic| access.authorize(Describe, Topic, &topic.name),
                |topic| DescribeTopicPartitionsResponseTopic {
                    error_code: DENIED.code(),
                    name: Some(topic.name),
                    ..Default::default()
                },
            );
        }
        if self.topics.is_empty() {
            // The handler would take the empty list for all topics.
            let mut response = DescribeTopicPartitionsResponse::default();
            denied.merge_into(&mut response.topics);
            return Err(response);
        }
        if !has_valid_cursor(self) {
            // The cursor's topic is gone, so the page starts with the next one.
            self.cursor = None;
        }
        Ok(denied)
    }

    fn complete(denied: Self::Denied, response: &mut DescribeTopicPartitionsResponse, access: &RuleContext<'_>) {
        for topic in &mut response.topics {
            let name = topic.name.as_deref().unwrap_or_default();
            access.restrict_operations(&mut topic.topic_authorized_operations, Topic, name);
        }
        response.topics.extend(denied.0.into_iter().map(|(_, topic)| topic));
    }
}

impl Rule for DescribeReplicasRequest {
    type Denied = DeniedReplicas;

    fn selects_all_topics(&self, _version: i16) -> bool {
        self.topics.is_none()
    }

    /// Lists the allowed topics in a request for all topics, so that no denied topic counts towards `max_partitions`.
    fn authorize(&mut self, access: &RuleContext<'_>) -> Result<DeniedReplicas, DescribeReplicasResponse> {
        if let Some(topics) = &mut self.topics {
            return Ok(DeniedReplicas::Add(DeniedEntries::take(
                topics,
                |topic| access.authorize(Describe, Topic, &topic.name),
                |topic| TopicReplicas { name: topic.name, error_code: DENIED.code(), ..Default::default() },
            )));
        }
        let allowed = access.image.topics().filter(|topic| access.is_allowed(Describe, Topic, &topic.name));
        self.topics = Some(allowed.map(|it| ReplicaSelection { name: it.name.clone(), partitions: None }).collect());
        Ok(DeniedReplicas::Omit { direct_replication_only: self.direct_replication_only })
    }

    fn complete(denied: DeniedReplicas, response: &mut DescribeReplicasResponse, _access: &RuleContext<'_>) {
        match denied {
            DeniedReplicas::Add(denied) => denied.merge_into(&mut response.topics),
            DeniedReplicas::Omit { direct_replication_only } => response.topics.retain(|topic| {
                topic.error_code == 0 && (!direct_replication_only || topic.direct_replication_count > 0)
            }),
        }
    }
}

/// What must happen to the topics of a DescribeReplicas response.
pub(in crate::api) enum DeniedReplicas {
    /// The errors of the denied topics are added.
    Add(DeniedEntries<TopicReplicas>),
    /// The request was for all topics, so the entries that the handler returns only for named topics are removed.
    Omit { direct_replication_only: bool },
}

impl Rule for DescribeLagRequest {
    type Denied = ();

    /// ClusterAction is enough for the requests that brokers send. A denied topic becomes one that does not exist.
    fn authorize(&mut self, access: &RuleContext<'_>) -> Result<(), DescribeLagResponse> {
        if access.has_cluster_permission(ClusterAction) {
            return Ok(());
        }
        for offsets in self.offsets.chunk_by_mut(|one, next| one.topic_id == next.topic_id) {
            let topic = access.image.topic(&offsets[0].topic_id);
            if !topic.is_some_and(|topic| access.authorize(Describe, Topic, &topic.name)) {
                offsets.iter_mut().for_each(|offset| offset.topic_id = TopicId::ZERO);
            }
        }
        Ok(())
    }
}

impl Rule for ListOffsetsRequest {
    type Denied = DeniedEntries<ListOffsetsTopicResponse>;

    /// ClusterAction is enough for the requests that brokers send.
    fn authorize(&mut self, access: &RuleContext<'_>) -> Result<Self::Denied, ListOffsetsResponse> {
        let is_from_replica = self.replica_id != CONSUMER_REPLICA_ID;
        let is_allowed = |topic: &ListOffsetsTopic| {
            ((is_from_replica || topic.name == TIER_METADATA_TOPIC) && access.has_cluster_permission(ClusterAction))
                || access.authorize(Describe, Topic, &topic.name)
        };
        Ok(DeniedEntries::take(&mut self.topics, is_allowed, |topic| ListOffsetsTopicResponse {
            partitions: topic.partitions.iter().map(|entry| list_offsets::error_entry(entry, DENIED)).collect(),
            name: topic.name,
        }))
    }

    fn complete(denied: Self::Denied, response: &mut ListOffsetsResponse, _access: &RuleContext<'_>) {
        denied.merge_into(&mut response.topics);
    }
}

impl Rule for OffsetForLeaderEpochRequest {
    type Denied = DeniedEntries<OffsetForLeaderTopicResult>;

    fn authorize(&mut self, access: &RuleContext<'_>) -> Result<Self::Denied, OffsetForLeaderEpochResponse> {
        if access.has_cluster_permission(ClusterAction) {
            return Ok(DeniedEntries::default());
        }
        let to_error = |topic: OffsetForLeaderTopic| {
            let partitions =
                topic.partitions.iter().map(|it| offset_for_leader_epoch::response_entry(it, DENIED, None));
            OffsetForLeaderTopicResult { partitions: partitions.collect(), topic: topic.topic }
        };
        Ok(DeniedEntries::take(&mut self.topics, |topic| access.authorize(Describe, Topic, &topic.topic), to_error))
    }

    fn complete(denied: Self::Denied, response: &mut OffsetForLeaderEpochResponse, _access: &RuleContext<'_>) {
        denied.merge_into(&mut response.topics);
    }
}

impl Rule for DescribeProducersRequest {
    type Denied = DeniedEntries<TopicResponse>;

    fn authorize(&mut self, access: &RuleContext<'_>) -> Result<Self::Denied, DescribeProducersResponse> {
        let to_error = |topic: describe_producers::TopicRequest| {
            let partitions = topic.partition_indexes.iter().map(|&partition_index| PartitionResponse {
                partition_index,
                error_code: denial_code(Topic),
                error_message: Some("Topic authorization failed.".to_owned()),
                active_producers: Vec::new(),
            });
            TopicResponse { partitions: partitions.collect(), name: topic.name }
        };
        Ok(DeniedEntries::take(
            &mut self.topics,
            // As in Kafka, the error for an invalid name takes precedence.
            |topic| check_topic_name(&topic.name).is_err() || access.authorize(Read, Topic, &topic.name),
            to_error,
        ))
    }

    fn complete(denied: Self::Denied, response: &mut DescribeProducersResponse, _access: &RuleContext<'_>) {
        denied.merge_into(&mut response.topics);
    }
}

impl Rule for DeleteRecordsRequest {
    type Denied = DeniedEntries<DeleteRecordsTopicResult>;

    fn authorize(&mut self, access: &RuleContext<'_>) -> Result<Self::Denied, DeleteRecordsResponse> {
        let to_error = |topic: DeleteRecordsTopic| {
            let partitions = topic.partitions.iter().map(|entry| DeleteRecordsPartitionResult {
                partition_index: entry.partition_index,
                low_watermark: -1,
                error_code: denial_code(Topic),
            });
            DeleteRecordsTopicResult { partitions: partitions.collect(), name: topic.name }
        };
        Ok(DeniedEntries::take(&mut self.topics, |topic| access.authorize(Delete, Topic, &topic.name), to_error))
    }

    fn complete(denied: Self::Denied, response: &mut DeleteRecordsResponse, _access: &RuleContext<'_>) {
        denied.merge_into(&mut response.topics);
    }

    fn admin_change(&self) -> Option<AdminChange> {
        let topics = self.topics.iter().map(|topic| {
            let offsets: Vec<_> = topic.partitions.iter().map(|entry| (entry.partition_index, entry.offset)).collect();
            format!("{} {offsets:?}", topic.name)
        });
        describe_change("requested the deletion of the records before (partition, offset) of", topics)
    }
}
