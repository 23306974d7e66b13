//! Builds the requests that several clients send, and reads their responses.
//!
//! Where versions differ in the field that holds a value, a request sets all of them, and the encoder writes the one
//! that applies.

use crate::messages::fetch::{FetchPartition, FetchRequest, FetchResponse, FetchTopic, PartitionData};
use crate::messages::find_coordinator::{Coordinator, FindCoordinatorRequest, FindCoordinatorResponse};
use crate::messages::list_offsets::{
    ListOffsetsPartition, ListOffsetsPartitionResponse, ListOffsetsRequest, ListOffsetsResponse, ListOffsetsTopic,
};
use crate::messages::metadata::{MetadataRequest, MetadataRequestTopic};

impl MetadataRequest {
    /// Asks for the brokers and for `topics`, or for all topics if that is `None`. It never creates a topic.
    pub fn for_topics(topics: Option<&[String]>) -> Self {
        let named = |name: &String| MetadataRequestTopic { name: Some(name.clone()), ..Default::default() };
        let topics = topics.map(|names| names.iter().map(named).collect());
        Self { topics, allow_auto_topic_creation: false, ..Self::default() }
    }
}

impl FindCoordinatorRequest {
    pub fn for_group(group: &str) -> Self {
        Self { key: group.to_owned(), coordinator_keys: vec![group.to_owned()], ..Self::default() }
    }
}

impl FindCoordinatorResponse {
    /// Returns the result of [`FindCoordinatorRequest::for_group`], which versions below 4 have at the top level.
    pub fn into_coordinator(mut self) -> Coordinator {
        self.coordinators.pop().unwrap_or(Coordinator {
            key: String::new(),
            node_id: self.node_id,
            host: self.host,
            port: self.port,
            error_code: self.error_code,
            error_message: self.error_message,
        })
    }
}

impl ListOffsetsRequest {
    /// Asks for one offset as a consumer. With a `current_leader_epoch` of -1, the broker does not check the epoch.
    pub fn for_partition(topic: &str, partition_index: i32, current_leader_epoch: i32, timestamp: i64) -> Self {
        let partitions = vec![ListOffsetsPartition { partition_index, current_leader_epoch, timestamp }];
        let topics = vec![ListOffsetsTopic { name: topic.to_owned(), partitions }];
        Self { replica_id: -1, topics, ..Self::default() }
    }
}

impl ListOffsetsResponse {
    /// Returns the result of [`ListOffsetsRequest::for_partition`], unless the broker has omitted it.
    pub fn into_partition(self) -> Option<ListOffsetsPartitionResponse> {
        self.topics.into_iter().flat_map(|topic| topic.partitions).next()
    }
}

impl FetchRequest {
    /// Reads one partition as a consumer without a session. The request does not wait for records.
    pub fn for_partition(topic: &str, partition: i32, fetch_offset: i64, max_bytes: i32) -> Self {
        let entry = FetchPartition { partition, fetch_offset, partition_max_bytes: max_bytes, ..Default::default() };
        let topics = vec![FetchTopic { topic: topic.to_owned(), partitions: vec![entry], ..Default::default() }];
        Self { max_bytes, topics, ..Self::default() }
    }
}

impl FetchResponse {
    /// Returns the result of [`FetchRequest::for_partition`], unless the broker has omitted it. An error of the whole
    /// request is returned as that of the partition.
    pub fn into_partition(self) -> Option<PartitionData> {
        if self.error_code != 0 {
            return Some(PartitionData { error_code: self.error_code, ..PartitionData::default() });
        }
        self.responses.into_iter().flat_map(|topic| topic.partitions).next()
    }
}
