//! Decides when the requests of a relay session start (R35). It performs no I/O.
//!
//! Requests arrive in any order, because uploads and downloads overlap, and because a direct request overtakes those in
//! the bucket. Each one names its predecessor on the client's connection, so only that client waits for a late request.

use std::collections::{BTreeMap, BTreeSet};

/// The most request IDs above the first missing one. A relay sends a missing request within twice
/// `remote.wal.fallback.after.ms`, so only a faulty one reaches this bound.
const IDS_AHEAD_MAX: usize = 1 << 20;

/// A request that no correct relay sends.
#[derive(Clone, Copy, PartialEq, Eq, Debug, thiserror::Error)]
pub(super) enum SequenceError {
    #[error("request {0} has an invalid predecessor")]
    Predecessor(i64),
    #[error("request {0} has been missing for too long")]
    Missing(i64),
}

pub(super) struct Sequencer<T> {
    /// The lowest ID that has not arrived, and the higher ones that have.
    first_missing: i64,
    arrived_ahead: BTreeSet<i64>,
    /// The requests that have arrived and for which [`Self::on_started`] has not been called.
    unstarted: BTreeSet<i64>,
    /// The requests that wait, by the IDs of their predecessors.
    waiting: BTreeMap<i64, T>,
}

impl<T> Default for Sequencer<T> {
    fn default() -> Self {
        Self { first_missing: 1, arrived_ahead: BTreeSet::new(), unstarted: BTreeSet::new(), waiting: BTreeMap::new() }
    }
}

impl<T> Sequencer<T> {
    fn has_arrived(&self, id: i64) -> bool {
        id < self.first_missing || self.arrived_ahead.contains(&id)
    }

    /// Takes a request, and returns it if it can start now. A request that has arrived before is dropped.
    pub fn on_arrived(&mut self, id: i64, predecessor: Option<i64>, request: T) -> Result<Option<T>, SequenceError> {
        if self.has_arrived(id) {
            return Ok(None);
        }
        if predecessor.is_some_and(|predecessor| predecessor >= id || self.waiting.contains_key(&predecessor)) {
            return Err(SequenceError::Predecessor(id));
        }
        if self.arrived_ahead.len() >= IDS_AHEAD_MAX {
            return Err(SequenceError::Missing(self.first_missing));
        }
        self.arrived_ahead.insert(id);
        while self.arrived_ahead.remove(&self.first_missing) {
            self.first_missing += 1;
        }
        self.unstarted.insert(id);
        match predecessor {
            Some(predecessor) if !self.has_arrived(predecessor) || self.unstarted.contains(&predecessor) => {
                self.waiting.insert(predecessor, request);
                Ok(None)
            }
            _ => Ok(Some(request)),
        }
    }

    /// Records that a request has been started, and returns the one that has waited for it.
    pub fn on_started(&mut self, id: i64) -> Option<T> {
        assert!(self.unstarted.remove(&id), "request {id} was started twice");
        self.waiting.remove(&id)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn requests_of_a_client_start_once_and_in_order_however_they_arrive() {
        // The odd requests are those of one client, and the even ones those of another.
        for mut arrivals in 0..5_i64.pow(6) {
            let mut sequencer = Sequencer::default();
            let mut started = Vec::new();
            let drawn = std::iter::repeat_with(|| (arrivals % 5 + 1, arrivals /= 5).0).take(6);
            for id in drawn.chain(1..=5) {
                let mut next = sequencer.on_arrived(id, (id > 2).then_some(id - 2), id).unwrap();
                while let Some(id) = next {
                    started.push(id);
                    next = sequencer.on_started(id);
                }
            }
            let (odd, even): (Vec<i64>, Vec<i64>) = started.iter().partition(|id| *id % 2 == 1);
            assert_eq!((odd, even), (vec![1, 3, 5], vec![2, 4]));
            assert!(sequencer.arrived_ahead.is_empty() && sequencer.waiting.is_empty());
        }
    }

    #[test]
    fn request_waits_only_for_its_own_predecessor_to_be_started() {
        let mut sequencer = Sequencer::default();
        assert_eq!(sequencer.on_arrived(2, None, "other client"), Ok(Some("other client")));
        assert_eq!(sequencer.on_arrived(1, None, "first"), Ok(Some("first")));
        assert_eq!(sequencer.on_arrived(3, Some(1), "second"), Ok(None));
        assert_eq!(sequencer.on_started(1), Some("second"));
    }

    #[test]
    fn later_or_shared_predecessor_is_rejected() {
        let mut sequencer = Sequencer::default();
        assert_eq!(sequencer.on_arrived(2, Some(2), ()), Err(SequenceError::Predecessor(2)));
        assert_eq!(sequencer.on_arrived(2, Some(1), ()), Ok(None));
        assert_eq!(sequencer.on_arrived(3, Some(1), ()), Err(SequenceError::Predecessor(3)));
    }
}
