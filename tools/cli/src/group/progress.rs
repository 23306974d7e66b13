//! Reads how far a group has come. The offsets of a share group are its start offsets, which have requests of their own.

use std::collections::BTreeMap;

use sakia_client::{Client, ClientError, ClusterClient, PartitionOffsets, TopicPartition, share_groups};
use sakia_protocol::api::error::ErrorCode;
use sakia_protocol::client::{CLASSIC, SHARE};
use sakia_protocol::messages::list_groups::ListedGroup;

#[derive(Default)]
pub(super) struct Progress {
    pub(super) is_share: bool,
    pub(super) offsets: PartitionOffsets,
    /// The lags that the coordinator has reported. A share group may have finished records above its offsets.
    pub(super) lags: BTreeMap<TopicPartition, i64>,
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

    /// Reads the progress of the groups that a coordinator has listed, by group ID. A user may be allowed to list a
    /// group but not to describe it, and such a group is left out.
    pub(super) fn read_all(
        coordinator: &mut Client,
        groups: &[ListedGroup],
    ) -> Result<BTreeMap<String, Self>, ClientError> {
        let (shared, others): (Vec<_>, Vec<_>) =
            groups.iter().partition(|it| it.group_type.eq_ignore_ascii_case(SHARE));
        let ids: Vec<&str> = others.iter().map(|group| group.group_id.as_str()).collect();
        let mut all = BTreeMap::new();
        for (id, committed) in coordinator.committed_offsets_of_groups(&ids, false)? {
            let Ok(committed) = committed else { continue };
            all.insert(id, Self::committed(committed.into_iter().map(|(key, it)| (key, it.offset)).collect()));
        }
        for group in shared {
            match Self::read(coordinator, &group.group_id, SHARE) {
                Err(error) if error.code().is_some() => {}
                progress => drop(all.insert(group.group_id.clone(), progress?)),
            }
        }
        Ok(all)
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

    fn committed(offsets: PartitionOffsets) -> Self {
        Self { offsets, ..Self::default() }
    }
}
