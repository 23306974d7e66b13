//! Describes a group without knowing its protocol.

use sakia_protocol::api::ApiKey;
use sakia_protocol::api::error::ErrorCode;
use sakia_protocol::messages::consumer_group_describe::ConsumerGroupDescribeRequest;
use sakia_protocol::messages::describe_groups::DescribeGroupsRequest;

use crate::{Client, ClientError, GroupDescription, check};

impl Client {
    /// Describes a group of either type, or returns `None` if it does not exist. The connected broker must be the
    /// group's coordinator.
    pub fn describe_group(&mut self, group: &str) -> Result<Option<GroupDescription>, ClientError> {
        let request = DescribeGroupsRequest { groups: vec![group.to_owned()], ..Default::default() };
        let classic = self.call(&request)?.groups.pop().map(GroupDescription::from);
        // DescribeGroups reports a consumer group like a missing group.
        let mut found = classic.filter(|found| found.error != ErrorCode::GroupIdNotFound && found.state != "Dead");
        if found.is_none() && self.versions().highest(ApiKey::ConsumerGroupDescribe).is_some() {
            let request = ConsumerGroupDescribeRequest { group_ids: vec![group.to_owned()], ..Default::default() };
            let consumer = self.call(&request)?.groups.pop().map(GroupDescription::from);
            // Apache Kafka advertises the request even if the protocol is disabled.
            found = consumer
                .filter(|found| ![ErrorCode::GroupIdNotFound, ErrorCode::UnsupportedVersion].contains(&found.error));
        }
        if let Some(found) = &found {
            check(found.error.code(), &format!("group {group}"), found.error_message.as_deref())?;
        }
        Ok(found)
    }
}
