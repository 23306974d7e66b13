//! A cache of recent metadata events for brokers that follow the log.

use std::collections::VecDeque;

use sakia_metadata::event::Event;
use sakia_protocol::ids::MetadataIndex;

use crate::limits::RECENT_EVENTS_MAX;

/// A bounded queue of events. The events of one log entry are added and evicted together.
#[derive(Debug)]
pub(crate) struct RecentEvents {
    /// The queue contains every event after this index.
    after: MetadataIndex,
    events: VecDeque<(MetadataIndex, Event)>,
}

impl RecentEvents {
    /// Creates an empty queue for the events after index `after`.
    pub(crate) const fn new(after: MetadataIndex) -> Self {
        Self { after, events: VecDeque::new() }
    }

    /// Adds all events of one log entry, and evicts the oldest entries if the queue is full.
    pub(crate) fn add(&mut self, index: MetadataIndex, events: Vec<Event>) {
        let last = self.events.back().map_or(self.after, |(last, _)| *last);
        assert!(index > last || events.is_empty(), "events for index {index} added after index {last}");
        self.events.extend(events.into_iter().map(|event| (index, event)));
        while self.events.len() > RECENT_EVENTS_MAX
            && let Some(&(oldest, _)) = self.events.front()
        {
            while self.events.front().is_some_and(|(index, _)| *index == oldest) {
                self.events.pop_front();
            }
            self.after = oldest;
        }
    }

    /// Returns all events after `index`, or `None` if some have been evicted.
    pub(crate) fn after(&self, index: MetadataIndex) -> Option<Vec<(MetadataIndex, Event)>> {
        if index < self.after {
            return None;
        }
        let start = self.events.partition_point(|(other, _)| *other <= index);
        Some(self.events.range(start..).cloned().collect())
    }
}

#[cfg(test)]
mod tests {
    use sakia_protocol::ids::{BrokerId, PartitionIndex};

    use super::*;
    use sakia_metadata::event::MetadataPartitionAssigned;

    fn some(count: usize) -> Vec<Event> {
        let event = MetadataPartitionAssigned { broker: BrokerId::new(1), partition: PartitionIndex::new(0) };
        vec![event.into(); count]
    }

    #[test]
    fn events_of_one_entry_are_evicted_together() {
        let mut recent = RecentEvents::new(MetadataIndex::new(5));
        recent.add(MetadataIndex::new(6), some(3));
        recent.add(MetadataIndex::new(7), some(RECENT_EVENTS_MAX - 2));
        assert_eq!(recent.after(MetadataIndex::new(5)), None);
        assert_eq!(recent.after(MetadataIndex::new(6)).map(|events| events.len()), Some(RECENT_EVENTS_MAX - 2));
        assert_eq!(recent.after(MetadataIndex::new(9)), Some(Vec::new()));
    }

    #[test]
    fn oversized_entry_is_not_cached() {
        let mut recent = RecentEvents::new(MetadataIndex::ZERO);
        recent.add(MetadataIndex::new(1), some(RECENT_EVENTS_MAX + 1));
        assert_eq!(recent.after(MetadataIndex::ZERO), None);
        assert_eq!(recent.after(MetadataIndex::new(1)), Some(Vec::new()));
    }
}
