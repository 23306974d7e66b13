//! Describes the replicas of one broker with Sakia's DescribeReplicas.

use sakia_protocol::messages::describe_replicas::{DescribeReplicasRequest, TopicReplicas};

use crate::{Client, ClientError, check};

impl Client {
    /// Returns the offsets, sizes and replication paths of the replicas on this broker. The error codes of the topics
    /// are not checked, and a `tiered_bytes` of -1 means that the size is not known yet.
    ///
    /// # Errors
    /// [`ClientError::Unsupported`] if the broker closes the connection, as Apache Kafka does. The
    /// connection must not be used again. Also fails if the request fails or is rejected as a whole.
    pub fn describe_replicas(&mut self, request: &DescribeReplicasRequest) -> Result<Vec<TopicReplicas>, ClientError> {
        let response = self.call_with_version(request, 0)?;
        check(response.error_code, "replicas", None)?;
        Ok(response.topics)
    }
}
