//! The share-partitions of one group on one broker, with the indexes that spare a poll a visit to each of them.

use std::collections::{BTreeMap, BTreeSet};
use std::time::Duration;

use sakia_protocol::ids::{Offset, TopicIdPartition};

use super::messages::{LeaderCommand, LoadId};
use super::partition::{DeliveryConfig, Holder};
use super::slot::{LoadedPartition, SLOT_BYTES, Slot};

/// Where a share-partition would be read, and how many records that can be expected to give to fetches.
pub(super) struct ExpectedRead {
    pub(super) id: LoadId,
    pub(super) from: Offset,
    pub(super) records: usize,
}

#[derive(Debug, Default)]
pub(super) struct Slots {
    by_partition: BTreeMap<TopicIdPartition, Slot>,
    /// The slots that have changed since the last update.
    changed: BTreeSet<TopicIdPartition>,
    /// The slots that may have records for a fetch.
    readable: BTreeSet<TopicIdPartition>,
    /// The timers of the slots that have locks. An entry is obsolete if its slot has another timer.
    timers: BTreeSet<(Duration, TopicIdPartition)>,
    bytes: usize,
}

impl Slots {
    pub(super) fn is_empty(&self) -> bool {
        self.by_partition.is_empty()
    }

    pub(super) fn bytes(&self) -> usize {
        self.bytes
    }

    pub(super) fn get(&self, partition: &TopicIdPartition) -> Option<&Slot> {
        self.by_partition.get(partition)
    }

    /// Returns a slot in order to change it, and creates it if necessary.
    pub(super) fn change(&mut self, partition: TopicIdPartition) -> &mut Slot {
        self.changed.insert(partition);
        self.by_partition.entry(partition).or_default()
    }

    pub(super) fn change_all(&mut self) {
        self.changed.extend(self.by_partition.keys());
    }

    /// Returns a share-partition in order to change it, unless it has been unloaded since the load `id`.
    pub(super) fn change_loaded(&mut self, id: LoadId) -> Option<&mut LoadedPartition> {
        self.loaded(&id.partition).filter(|loaded| loaded.id == id)?;
        self.change(id.partition).loaded.as_mut()
    }

    /// Returns a share-partition without marking it as changed.
    pub(super) fn loaded(&mut self, partition: &TopicIdPartition) -> Option<&mut LoadedPartition> {
        self.by_partition.get_mut(partition)?.loaded.as_mut()
    }

    pub(super) fn on_log_changed(&mut self, partition: TopicIdPartition) {
        if let Some(loaded) = self.loaded(&partition) {
            loaded.has_log_changed = true;
            self.readable.insert(partition);
        }
    }

    /// Makes sure that the locks of a share-partition are checked at `deadline` or before.
    pub(super) fn start_timer(&mut self, partition: TopicIdPartition, deadline: Duration) {
        if let Some(loaded) = self.loaded(&partition).filter(|loaded| loaded.timer.is_none_or(|it| deadline < it)) {
            loaded.timer = Some(deadline);
            self.timers.insert((deadline, partition));
        }
    }

    pub(super) fn next_timer(&self) -> Option<Duration> {
        self.timers.first().map(|(timer, _)| *timer)
    }

    pub(super) fn expire_locks(&mut self, config: &DeliveryConfig, now: Duration) {
        while let Some((timer, partition)) = self.timers.first().copied().filter(|(timer, _)| *timer <= now) {
            self.timers.pop_first();
            let Some(loaded) = self.loaded(&partition).filter(|loaded| loaded.timer == Some(timer)) else { continue };
            loaded.records.release(|_, deadline| deadline <= now, config);
            loaded.timer = None;
            if let Some(deadline) = loaded.records.next_deadline() {
                self.start_timer(partition, deadline);
            }
            self.changed.insert(partition);
        }
    }

    /// Ends all locks of one member.
    pub(super) fn release(&mut self, holder: Holder, config: &DeliveryConfig) {
        let locked: Vec<TopicIdPartition> = self.timers.iter().map(|(_, partition)| *partition).collect();
        for partition in locked {
            if let Some(loaded) = self.loaded(&partition) {
                loaded.records.release(|owner, _| owner == holder, config);
                self.changed.insert(partition);
            }
        }
    }

    /// Starts the writes of the slots that have changed and counts their memory, or removes those that nothing needs.
    pub(super) fn update_changed(&mut self, commands: &mut Vec<LeaderCommand>) {
        for partition in std::mem::take(&mut self.changed) {
            let Some(slot) = self.by_partition.get_mut(&partition) else { continue };
            self.bytes -= slot.bytes;
            slot.bytes = SLOT_BYTES;
            if let Some(loaded) = &mut slot.loaded {
                loaded.start_writes(commands);
                slot.bytes += loaded.records.bytes();
                self.readable.insert(partition);
            }
            if slot.is_unused() {
                self.by_partition.remove(&partition);
                self.readable.remove(&partition);
            } else {
                self.bytes += slot.bytes;
            }
        }
    }

    /// Returns the share-partitions that can be expected to have records for a fetch.
    pub(super) fn expected_reads(&mut self, config: &DeliveryConfig) -> BTreeMap<TopicIdPartition, ExpectedRead> {
        let mut expected = BTreeMap::new();
        for partition in std::mem::take(&mut self.readable) {
            let Some(loaded) = self.loaded(&partition) else { continue };
            let Some((from, records)) = loaded.next_read(config) else { continue };
            expected.insert(partition, ExpectedRead { id: loaded.id, from, records });
            self.readable.insert(partition);
        }
        expected
    }
}
