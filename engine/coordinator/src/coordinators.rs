//! The group coordinators of one shard, one for each `__consumer_offsets` partition that the shard leads.
//!
//! A request for any other partition fails with `NOT_COORDINATOR`, which makes the client send `FindCoordinator` again.
//! This module performs no I/O.

use std::collections::BTreeMap;
use std::time::Duration;

use sakia_protocol::api::error::ErrorCode;
use sakia_protocol::ids::PartitionIndex;

use super::coordinator::Coordinator;
use super::group::State;
use super::request::{AppendNumber, Clock, Effects, GroupConfig, GroupRequest, Ticket};

/// A shard's coordinators, by partition.
#[derive(Debug)]
pub struct Coordinators {
    config: GroupConfig,
    by_partition: BTreeMap<PartitionIndex, Coordinator>,
}

impl Coordinators {
    /// Creates an empty set of coordinators.
    #[must_use]
    pub fn new(config: GroupConfig) -> Self {
        Self { config, by_partition: BTreeMap::new() }
    }

    /// Creates the coordinator for a partition that this shard now leads.
    ///
    /// The caller replays the log into it and then calls [`Coordinator::finish_loading`].
    ///
    /// # Panics
    /// Panics if the partition's previous coordinator has not resigned.
    pub fn on_elected(&mut self, partition: PartitionIndex) -> &mut Coordinator {
        let before = self.by_partition.insert(partition, Coordinator::new(self.config.clone()));
        assert!(before.is_none(), "partition {partition} of __consumer_offsets already has a coordinator");
        self.by_partition.get_mut(&partition).expect("coordinator was just inserted")
    }

    /// Returns the partition's coordinator, if this shard leads the partition.
    pub fn get_mut(&mut self, partition: PartitionIndex) -> Option<&mut Coordinator> {
        self.by_partition.get_mut(&partition)
    }

    /// Returns the partitions that have a coordinator on this shard.
    pub fn partitions(&self) -> impl Iterator<Item = PartitionIndex> {
        self.by_partition.keys().copied()
    }

    /// Removes the partition's coordinator and fails its pending requests.
    pub fn resign(&mut self, partition: PartitionIndex) -> Effects {
        self.by_partition.remove(&partition).map(Coordinator::resign).unwrap_or_default()
    }

    /// Routes a request to the partition's coordinator.
    pub fn handle(
        &mut self,
        partition: PartitionIndex,
        ticket: Ticket,
        request: GroupRequest,
        clock: Clock,
    ) -> Effects {
        match self.by_partition.get_mut(&partition) {
            Some(coordinator) => coordinator.handle(ticket, request, clock),
            None => Effects::respond(ticket, request.body.error_response(ErrorCode::NotCoordinator)),
        }
    }

    /// Reports the result of an append to the partition's coordinator.
    pub fn append_finished(
        &mut self,
        partition: PartitionIndex,
        number: AppendNumber,
        result: Result<(), ErrorCode>,
        clock: Clock,
    ) -> Effects {
        let coordinator = self.by_partition.get_mut(&partition);
        coordinator.map(|coordinator| coordinator.append_finished(number, result, clock)).unwrap_or_default()
    }

    /// Returns the number of groups in each state, in the order of [`State::ALL`], and the number of committed offsets.
    #[must_use]
    pub fn count(&self) -> ([usize; 4], usize) {
        let groups = || self.by_partition.values().flat_map(|coordinator| coordinator.groups.values());
        let in_state = State::ALL.map(|state| groups().filter(|group| group.state() == state).count());
        (in_state, groups().map(|group| group.offsets.len()).sum())
    }

    /// Returns the earliest time at which [`Self::on_timer`] must be called.
    #[must_use]
    pub fn next_deadline(&self) -> Option<Duration> {
        self.by_partition.values().filter_map(Coordinator::next_deadline).min()
    }

    /// Fires all timers that are due, and returns the effects by partition.
    pub fn on_timer(&mut self, clock: Clock) -> Vec<(PartitionIndex, Effects)> {
        self.for_each(|coordinator| coordinator.on_timer(clock))
    }

    /// Deletes expired offsets, and returns the effects by partition.
    ///
    /// A coordinator that is still loading has incomplete state, so it is skipped until the next check.
    pub fn expire_offsets(&mut self, clock: Clock) -> Vec<(PartitionIndex, Effects)> {
        self.for_each(|coordinator| match coordinator.is_loading() {
            true => Effects::default(),
            false => coordinator.expire_offsets(clock),
        })
    }

    /// Deletes the offsets of a deleted topic. A coordinator that is still loading keeps them until they expire.
    pub fn on_topic_deleted(&mut self, topic: &str, clock: Clock) -> Vec<(PartitionIndex, Effects)> {
        self.for_each(|coordinator| match coordinator.is_loading() {
            true => Effects::default(),
            false => coordinator.on_topic_deleted(topic, clock),
        })
    }

    fn for_each(&mut self, mut operation: impl FnMut(&mut Coordinator) -> Effects) -> Vec<(PartitionIndex, Effects)> {
        let results = self.by_partition.iter_mut().map(|(partition, coordinator)| (*partition, operation(coordinator)));
        results.filter(|(_, effects)| !effects.is_empty()).collect()
    }
}

#[cfg(test)]
mod tests {
    use sakia_protocol::ids::Offset;

    use super::*;
    use crate::offsets::CommittedOffset;
    use crate::records::GroupRecord;

    #[test]
    fn loading_coordinator_deletes_no_offsets() {
        let partition = PartitionIndex::new(0);
        let committed = CommittedOffset {
            offset: Offset::new(9),
            leader_epoch: None,
            metadata: String::new(),
            committed_ms: 0,
            expires_ms: None,
        };
        let record = GroupRecord::Offset {
            group_id: "g".to_owned(),
            topic: "t".to_owned(),
            partition: 3,
            committed: Some(committed),
        };
        let late = Clock { now: Duration::ZERO, wall_ms: i64::MAX };
        let mut coordinators = Coordinators::new(GroupConfig::default());
        let loading = coordinators.on_elected(partition);
        loading.replay(&record.key().unwrap(), record.value().unwrap().as_ref()).unwrap();
        assert!(coordinators.expire_offsets(late).is_empty());
        assert!(coordinators.on_topic_deleted("t", late).is_empty());
        coordinators.get_mut(partition).unwrap().finish_loading(late);
        assert!(coordinators.on_topic_deleted("u", late).is_empty());
        let effects = coordinators.on_topic_deleted("t", late);
        assert_eq!(effects.len(), 1);
        assert_eq!((effects[0].0, effects[0].1.appends.len()), (partition, 1), "a tombstone is written");
    }
}
