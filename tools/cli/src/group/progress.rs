//! Reads how far a group has come. The offsets of a share group are its start offsets, which have requests of their own.

use std::collections::BTreeMap;

use sakia_admin::lag::lag;
use sakia_client::{Client, ClientError, ClusterClient, PartitionOffsets, TopicPartition, share_groups};
use sakia_protocol::api::error::ErrorCode;
use sakia_protocol::client::{CLASSIC, SHARE};

#[derive(Default)]
pub(super) struct Progress {
    pub(super) is_share: bool,
    pub(super) offsets: PartitionOffsets,
    /// The lags that the coordinator has reported. A share group may have finished records above its offsets.
    lags: BTreeMap<TopicPartition, i64>,
}

impl Progress {
    /// Reads the progress of a group of a known type from its coordinator.
    pub(super) fn read(coordinator: &mut Client, group: &str, group_type: &str) -> Result<Self, ClientError> {
        if !group_type.eq_ignore_ascii_case(SHARE) {
            return coordinator.committed_offsets(group).map(Self::committed);
        }
        let shared = share_groups::offsets(coordinator, group)?;
        let lags = shared.iter().filter_map(|(partition, it)| Some((partition.clone(), it.lag?))).collect();
        Ok(Self { is_share: true, offsets: shared.into_iter().map(|(key, it)| (key, it.start_offset)).collect(), lags })
    }

    /// Reads the progress of any group. One that does not exist has no offsets.
    ///
    /// A group with committed offsets is not described, which fails for a user who may not describe all of its topics.
    pub(super) fn find(cluster: &mut ClusterClient, group: &str) -> Result<Self, ClientError> {
        cluster.on_coordinator(group, |client| match client.committed_offsets(group) {
            Ok(offsets) if !offsets.is_empty() => Ok(Self::committed(offsets)),
            Err(error) if error.code() != Some(ErrorCode::GroupIdNotFound) => Err(error),
            _ => {
                let group_type = client.describe_group(group)?.map_or(CLASSIC, |found| found.group_type);
                Self::read(client, group, group_type)
            }
        })
    }

    pub(super) fn committed(offsets: PartitionOffsets) -> Self {
        Self { offsets, ..Self::default() }
    }

    /// Returns the lag in a partition, unless the group has no offset there or the end of the log is unknown.
    pub(super) fn lag(&self, partition: &TopicPartition, end_offsets: &PartitionOffsets) -> Option<i64> {
        let difference = lag(*self.offsets.get(partition)?, *end_offsets.get(partition)?);
        Some(self.lags.get(partition).copied().unwrap_or(difference))
    }
}
