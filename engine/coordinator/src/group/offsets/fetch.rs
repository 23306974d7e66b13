//! Handles `OffsetFetch`.
//!
//! A consumer that takes over a partition requires stable offsets (KIP-447), so that it does not start before an offset
//! that the previous owner has already sent. Such a fetch waits for the group's commits in flight, and then gets
//! `UNSTABLE_OFFSET_COMMIT` for each partition that has a pending offset.

use std::collections::{BTreeMap, BTreeSet};

use sakia_protocol::api::error::ErrorCode;
use sakia_protocol::ids::TopicId;
use sakia_protocol::messages::offset_fetch::{
    OffsetFetchRequestGroup, OffsetFetchRequestTopics, OffsetFetchResponseGroup, OffsetFetchResponsePartitions,
    OffsetFetchResponseTopics,
};

use super::{Offsets, PartitionOffsets};
use crate::group::context::PendingAppends;
use crate::group::limits::REPEATED_PARTITIONS_MAX;
use crate::group::membership::Group;
use crate::group::request::{Effects, GroupResponse};
use crate::{AppendNumber, Ticket};

/// One group's part of an `OffsetFetch` request.
#[derive(Clone, Debug)]
pub(crate) struct OffsetQuery {
    pub(crate) ticket: Ticket,
    pub(crate) request: OffsetFetchRequestGroup,
    pub(crate) require_stable: bool,
}

impl OffsetQuery {
    /// Responds with the offsets of the requested partitions, or with all committed offsets if the topics are null. It
    /// is not an error if the group does not exist.
    ///
    /// The query waits only for commits before `position`, so that later ones cannot starve it.
    pub(in crate::group) fn run(
        self,
        groups: &BTreeMap<String, Group>,
        pending: &mut PendingAppends,
        position: AppendNumber,
    ) -> Effects {
        let group_id = self.request.group_id.clone();
        if self.require_stable
            && let Some((_, commit)) = pending.commits_before(position).rfind(|(id, _)| *id == group_id)
        {
            commit.waiting_fetches.push(self);
            return Effects::default();
        }
        let Self { ticket, request, require_stable } = self;
        let group = groups.get(&group_id);
        let no_offsets = Offsets::default();
        let offsets = group.map_or(&no_offsets, |group| &group.offsets);
        let validated =
            group.map(|group| group.membership.validate_fetch(request.member_id.as_deref(), request.member_epoch));
        let (error, topics) = match (validated, &request.topics) {
            (Some(Err(error)), _) => (error, Vec::new()),
            (_, Some(topics)) => (ErrorCode::None, offsets.fetch(topics, require_stable)),
            (_, None) => (ErrorCode::None, offsets.fetch_all(require_stable)),
        };
        let response = OffsetFetchResponseGroup { group_id, topics, error_code: error.code() };
        Effects::respond(ticket, GroupResponse::FetchOffsets(response))
    }
}

impl Offsets {
    fn fetch(&self, topics: &[OffsetFetchRequestTopics], require_stable: bool) -> Vec<OffsetFetchResponseTopics> {
        let mut seen = BTreeMap::<&str, BTreeSet<i32>>::new();
        let mut repeats = 0;
        let topics = topics.iter().map(|topic| {
            // A name can be long, so it is not looked up for each partition.
            let stored = self.topics.get(&topic.name);
            let seen = seen.entry(&topic.name).or_default();
            let admitted = topic.partition_indexes.iter().filter(|index| {
                let is_first = seen.insert(**index);
                repeats += usize::from(!is_first);
                is_first || repeats <= REPEATED_PARTITIONS_MAX
            });
            let partitions = admitted.map(|index| {
                entry(*index, stored.and_then(|it| it.get(index)).map(Box::as_ref), topic.topic_id, require_stable)
            });
            let partitions = partitions.collect();
            OffsetFetchResponseTopics { name: topic.name.clone(), topic_id: topic.topic_id, partitions }
        });
        topics.collect()
    }

    /// As in Kafka, this omits the partitions that have only pending offsets.
    fn fetch_all(&self, require_stable: bool) -> Vec<OffsetFetchResponseTopics> {
        let topics = self.topics.iter().map(|(name, partitions)| {
            let committed = partitions.iter().filter(|(_, offsets)| offsets.committed.is_some());
            let entries = committed.map(|(index, offsets)| entry(*index, Some(offsets), TopicId::ZERO, require_stable));
            OffsetFetchResponseTopics { name: name.clone(), topic_id: TopicId::ZERO, partitions: entries.collect() }
        });
        topics.filter(|topic| !topic.partitions.is_empty()).collect()
    }
}

/// Builds a partition's entry. If `topic_id` is set, an offset for an earlier topic with the same name is ignored.
fn entry(
    partition_index: i32,
    offsets: Option<&PartitionOffsets>,
    topic_id: TopicId,
    require_stable: bool,
) -> OffsetFetchResponsePartitions {
    let is_unstable = require_stable && offsets.is_some_and(|offsets| !offsets.pending.is_empty());
    let is_same_topic = |stored: TopicId| stored == topic_id || stored.is_zero() || topic_id.is_zero();
    let committed = offsets.and_then(PartitionOffsets::committed);
    let committed = committed.filter(|committed| !is_unstable && is_same_topic(committed.topic_id));
    OffsetFetchResponsePartitions {
        partition_index,
        committed_offset: committed.map_or(-1, |committed| committed.offset),
        committed_leader_epoch: committed.map_or(-1, |committed| committed.leader_epoch),
        metadata: Some(committed.map(|committed| committed.metadata.clone()).unwrap_or_default()),
        error_code: if is_unstable { ErrorCode::UnstableOffsetCommit } else { ErrorCode::None }.code(),
    }
}
