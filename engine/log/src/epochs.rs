//! The leader epochs of a log.

use sakia_io::prefetch::{Prefetch, prefetch_leaf};
use sakia_protocol::epoch_cache::EpochCache;
use sakia_protocol::ids::{LeaderEpoch, Offset};

#[derive(Clone, Default)]
pub(crate) struct LeaderEpochs {
    /// The epochs that have records.
    pub(crate) cache: EpochCache,
    /// The epoch in which this broker leads. It may have no records yet.
    pub(crate) leading: Option<LeaderEpoch>,
}

impl Prefetch for LeaderEpochs {
    #[inline(always)]
    fn prefetch(&self, depth: usize) {
        if let Some(latest) = self.cache.entries().last() {
            prefetch_leaf(latest, depth);
        }
    }
}

impl LeaderEpochs {
    pub(crate) fn new(cache: EpochCache) -> Self {
        Self { cache, leading: None }
    }

    /// Returns the leader epoch of the last record.
    pub(crate) fn latest(&self) -> Option<LeaderEpoch> {
        self.cache.latest().map(|latest| latest.epoch)
    }

    pub(crate) fn begin(&mut self, epoch: LeaderEpoch) {
        assert!(self.latest() <= Some(epoch), "new leader epoch must not be below the log's latest epoch");
        self.leading = Some(epoch);
    }

    /// Returns the largest epoch at or below `epoch` and its end offset, which is at most `end`.
    pub(crate) fn end_offset_for(&self, epoch: LeaderEpoch, end: Offset) -> Option<(LeaderEpoch, Offset)> {
        let empty_epoch = self.leading.filter(|leading| self.latest() < Some(*leading));
        if empty_epoch == Some(epoch) {
            return Some((epoch, end));
        }
        match self.cache.end_offset_for(epoch, end) {
            Some((found, found_end)) => Some((found, found_end.min(end))),
            None if Some(epoch) < empty_epoch => Some((self.latest().unwrap_or(epoch), end)),
            None => None,
        }
    }

    /// Removes the epochs that start at or after `end`. A log that is truncated does not lead.
    pub(crate) fn truncate(&mut self, end: Offset) {
        self.cache.truncate_from_end(end);
        self.leading = None;
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn epoch_without_records_counts_as_the_latest() {
        let mut epochs = LeaderEpochs::default();
        let _ = epochs.cache.assign(LeaderEpoch::new(1), Offset::ZERO);
        epochs.begin(LeaderEpoch::new(4));
        let end = Offset::new(10);
        let end_of = |epoch| epochs.end_offset_for(LeaderEpoch::new(epoch), end);
        assert_eq!(end_of(4), Some((LeaderEpoch::new(4), end)));
        assert_eq!(end_of(3), Some((LeaderEpoch::new(1), end)));
        assert_eq!(end_of(5), None);
    }
}
