//! A priority queue of events, ordered by virtual time and then by insertion order.
//!
//! The order is deterministic: it never depends on addresses or hashes.

use std::collections::BTreeMap;

use crate::instant::Instant;

pub(crate) struct EventQueue<E> {
    /// The events by time and sequence number.
    entries: BTreeMap<(Instant, u64), E>,
    last_sequence: u64,
}

impl<E> EventQueue<E> {
    pub(crate) fn new() -> EventQueue<E> {
        EventQueue { entries: BTreeMap::new(), last_sequence: 0 }
    }

    pub(crate) fn push(&mut self, at: Instant, event: E) {
        self.last_sequence += 1;
        self.entries.insert((at, self.last_sequence), event);
    }

    pub(crate) fn next_at(&self) -> Option<Instant> {
        self.entries.first_key_value().map(|((at, _), _)| *at)
    }

    /// Removes and returns the earliest event that is due at `now`.
    pub(crate) fn pop_due(&mut self, now: Instant) -> Option<E> {
        if self.next_at()? > now {
            return None;
        }
        self.entries.pop_first().map(|(_, event)| event)
    }
}

#[cfg(test)]
mod tests {
    use std::time::Duration;

    use super::*;

    #[test]
    fn events_are_ordered_by_time_then_insertion() {
        let at = |millis| Instant::START + Duration::from_millis(millis);
        let mut queue = EventQueue::new();
        for (millis, event) in [(3, 'd'), (1, 'a'), (2, 'b'), (2, 'c'), (9, 'z')] {
            queue.push(at(millis), event);
        }
        let due: String = std::iter::from_fn(|| queue.pop_due(at(3))).collect();
        assert_eq!(due, "abcd");
        assert_eq!(queue.next_at(), Some(at(9)));
    }
}
