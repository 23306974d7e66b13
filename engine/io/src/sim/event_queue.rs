//! A priority queue of events, ordered by virtual time and then by insertion order.
//!
//! The order is deterministic: it never depends on addresses or hashes.

use std::cmp::Ordering;
use std::collections::BinaryHeap;

use crate::instant::Instant;

pub(crate) struct EventQueue<E> {
    entries: BinaryHeap<Entry<E>>,
    last_sequence: u64,
}

struct Entry<E> {
    at: Instant,
    sequence: u64,
    event: E,
}

impl<E> EventQueue<E> {
    pub(crate) fn new() -> EventQueue<E> {
        EventQueue { entries: BinaryHeap::new(), last_sequence: 0 }
    }

    pub(crate) fn push(&mut self, at: Instant, event: E) {
        self.last_sequence += 1;
        self.entries.push(Entry { at, sequence: self.last_sequence, event });
    }

    pub(crate) fn next_at(&self) -> Option<Instant> {
        self.entries.peek().map(|entry| entry.at)
    }

    /// Removes and returns the earliest event that is due at `now`.
    pub(crate) fn pop_due(&mut self, now: Instant) -> Option<E> {
        if self.next_at()? > now {
            return None;
        }
        self.entries.pop().map(|entry| entry.event)
    }
}

impl<E> Ord for Entry<E> {
    /// The order is reversed, because `BinaryHeap` is a max-heap and the earliest entry must come first.
    fn cmp(&self, other: &Self) -> Ordering {
        (other.at, other.sequence).cmp(&(self.at, self.sequence))
    }
}

impl<E> PartialOrd for Entry<E> {
    fn partial_cmp(&self, other: &Self) -> Option<Ordering> {
        Some(self.cmp(other))
    }
}

impl<E> PartialEq for Entry<E> {
    fn eq(&self, other: &Self) -> bool {
        self.sequence == other.sequence
    }
}

impl<E> Eq for Entry<E> {}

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
