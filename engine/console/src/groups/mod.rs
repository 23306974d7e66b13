//! Gathers groups and their committed offsets from the coordinators.
//!
//! [`description`] presents groups of the classic and the consumer protocol (KIP-848) alike.

pub(crate) mod description;

use std::collections::BTreeSet;

use sakia_admin::lag::CommittedOffsets;
use sakia_config::internal_topics::OFFSETS_TOPIC;
use sakia_protocol::api::error::ErrorCode;
use sakia_protocol::ids::BrokerId;
use sakia_protocol::messages::offset_fetch::{OffsetFetchRequest, OffsetFetchRequestGroup, OffsetFetchRequestTopics};

use crate::{PageContext, PageError};

/// The brokers that coordinate groups.
pub(crate) struct Coordinators {
    /// The leaders of `__consumer_offsets`. It is empty until a client has used a group. Groups must not be described
    /// before that, because the request would create the topic.
    pub(crate) brokers: BTreeSet<BrokerId>,
    /// Whether some groups have no coordinator.
    pub(crate) has_offline_partitions: bool,
}

impl Coordinators {
    pub(crate) fn find(context: &PageContext) -> Result<Self, PageError> {
        context.with_image(|image| {
            let partitions = image.topic_named(OFFSETS_TOPIC).map_or(&[][..], |topic| &topic.partitions[..]);
            Self {
                brokers: partitions.iter().filter_map(|partition| partition.leader).collect(),
                has_offline_partitions: partitions.iter().any(|partition| partition.is_offline()),
            }
        })
    }
}

/// Fetches the offsets of groups from their coordinator, for `topics` or for all topics. Omits the groups for which
/// that fails.
pub(crate) async fn committed_offsets(
    context: &PageContext,
    coordinator: BrokerId,
    groups: &[&str],
    topics: Option<&[OffsetFetchRequestTopics]>,
) -> Vec<(String, CommittedOffsets)> {
    let groups = groups.iter().map(|id| OffsetFetchRequestGroup {
        group_id: (*id).to_owned(),
        topics: topics.map(<[_]>::to_vec),
        ..Default::default()
    });
    let request = OffsetFetchRequest { groups: groups.collect(), ..Default::default() };
    let responses = context.call_each(vec![(coordinator, request)]).await;
    let groups = responses.iter().flat_map(|(_, response)| &response.groups);
    let fetched = groups.filter(|group| group.error_code == ErrorCode::None.code());
    let offsets = context.with_image(|image| {
        fetched.map(|group| (group.group_id.clone(), CommittedOffsets::new(image, group))).collect()
    });
    offsets.unwrap_or_default()
}
