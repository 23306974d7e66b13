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
use super::request::{AppendNumber, Clock, Effects, GroupRequest, GroupSettings, Ticket};

/// A shard's coordinators, by partition.
#[derive(Debug)]
pub struct Coordinators {
    settings: GroupSettings,
    led: BTreeMap<PartitionIndex, Coordinator>,
}

impl Coordinators {
    /// Creates an empty set of coordinators.
    #[must_use]
    pub fn new(settings: GroupSettings) -> Self {
        Self { settings, led: BTreeMap::new() }
    }

    /// Creates the coordinator for a partition that this shard now leads.
    ///
    /// The caller replays the log into it and then calls [`Coordinator::finish_loading`].
    ///
    /// # Panics
    /// Panics if the partition's previous coordinator has not resigned.
    pub fn lead(&mut self, partition: PartitionIndex) -> &mut Coordinator {
        let before = self.led.insert(partition, Coordinator::new(self.settings.clone()));
        assert!(before.is_none(), "partition {partition} of __consumer_offsets already has a coordinator");
        self.led.get_mut(&partition).expect("it was just inserted")
    }

    /// Returns the partition's coordinator, if this shard leads the partition.
    pub fn get_mut(&mut self, partition: PartitionIndex) -> Option<&mut Coordinator> {
        self.led.get_mut(&partition)
    }

    /// Returns the partitions that have a coordinator on this shard.
    pub fn partitions(&self) -> impl Iterator<Item = PartitionIndex> {
        self.led.keys().copied()
    }

    /// Removes the partition's coordinator and fails its pending requests.
    pub fn resign(&mut self, partition: PartitionIndex) -> Effects {
        self.led.remove(&partition).map(Coordinator::resign).unwrap_or_default()
    }

    /// Routes a request to the partition's coordinator.
    pub fn handle(
        &mut self,
        partition: PartitionIndex,
        ticket: Ticket,
        request: GroupRequest,
        clock: Clock,
    ) -> Effects {
        match self.led.get_mut(&partition) {
            Some(coordinator) => coordinator.handle(ticket, request, clock),
            None => Effects::answer(ticket, request.body.refused(ErrorCode::NotCoordinator)),
        }
    }

    /// Reports the result of an append to the partition's coordinator.
    pub fn append_finished(
        &mut self,
        partition: PartitionIndex,
        number: AppendNumber,
        stored: Result<(), ErrorCode>,
        clock: Clock,
    ) -> Effects {
        let coordinator = self.led.get_mut(&partition);
        coordinator.map(|coordinator| coordinator.append_finished(number, stored, clock)).unwrap_or_default()
    }

    /// Returns the number of groups in each state, in the order of [`State::ALL`], and the number of committed offsets.
    #[must_use]
    pub fn count(&self) -> ([usize; 4], usize) {
        let groups = || self.led.values().flat_map(|coordinator| coordinator.groups.values());
        let in_state = State::ALL.map(|state| groups().filter(|group| group.state() == state).count());
        (in_state, groups().map(|group| group.offsets.len()).sum())
    }

    /// Returns the earliest time at which [`Self::on_timer`] must be called.
    #[must_use]
    pub fn next_deadline(&self) -> Option<Duration> {
        self.led.values().filter_map(Coordinator::next_deadline).min()
    }

    /// Fires all timers that are due, and returns the effects by partition.
    pub fn on_time(&mut self, clock: Clock) -> Vec<(PartitionIndex, Effects)> {
        self.each(|coordinator| coordinator.on_time(clock))
    }

    /// Deletes expired offsets, and returns the effects by partition.
    ///
    /// A coordinator that is still loading has incomplete state, so it is skipped until the next check.
    pub fn expire_offsets(&mut self, clock: Clock) -> Vec<(PartitionIndex, Effects)> {
        self.each(|coordinator| match coordinator.is_loading() {
            true => Effects::default(),
            false => coordinator.expire_offsets(clock),
        })
    }

    /// Deletes the offsets of a deleted topic. A coordinator that is still loading keeps them until they expire.
    pub fn on_topic_deleted(&mut self, topic: &str, clock: Clock) -> Vec<(PartitionIndex, Effects)> {
        self.each(|coordinator| match coordinator.is_loading() {
            true => Effects::default(),
            false => coordinator.on_topic_deleted(topic, clock),
        })
    }

    fn each(&mut self, mut act: impl FnMut(&mut Coordinator) -> Effects) -> Vec<(PartitionIndex, Effects)> {
        let turns = self.led.iter_mut().map(|(partition, coordinator)| (*partition, act(coordinator)));
        turns.filter(|(_, effects)| !effects.is_empty()).collect()
    }
}

#[cfg(test)]
mod tests {
    use sakia_protocol::ids::Offset;

    use super::*;
    use crate::offsets::Committed;
    use crate::records::GroupRecord;

    #[test]
    fn loading_coordinator_deletes_no_offsets() {
        let partition = PartitionIndex::new(0);
        let committed = Committed {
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
        let mut coordinators = Coordinators::new(GroupSettings::default());
        let loading = coordinators.lead(partition);
        loading.replay(&record.key().unwrap(), record.value().unwrap().as_ref()).unwrap();
        assert!(coordinators.expire_offsets(late).is_empty());
        assert!(coordinators.on_topic_deleted("t", late).is_empty());
        coordinators.get_mut(partition).unwrap().loaded(late);
        assert!(coordinators.on_topic_deleted("u", late).is_empty());
        let forgotten = coordinators.on_topic_deleted("t", late);
        assert_eq!(forgotten.len(), 1);
        assert_eq!((forgotten[0].0, forgotten[0].1.appends.len()), (partition, 1), "a tombstone is written");
    }
}
