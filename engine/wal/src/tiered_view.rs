//! What the remote WAL needs to know about tiered storage.

use std::rc::Rc;

use sakia_protocol::ids::{LeaderEpoch, Offset};
use sakia_replica::partition::Partition;
use sakia_tiered::TieredStorage;

/// Queries the remote segments of partitions. A broker without tiered storage has none.
pub(crate) struct TieredView {
    tiered: Option<Rc<TieredStorage>>,
}

impl TieredView {
    pub(crate) fn new(tiered: Option<Rc<TieredStorage>>) -> Self {
        Self { tiered }
    }

    /// Returns whether every record below `offset` was in tiered storage and has been deleted there.
    pub(crate) fn is_deleted_below(&self, partition: &Partition, offset: Offset) -> bool {
        self.tiered.as_ref().is_some_and(|tiered| tiered.is_deleted_below(partition, offset))
    }

    /// Returns the last leader epoch and the end offset of the newest remote segment.
    pub(crate) fn newest_segment_end(&self, partition: &Partition) -> Option<(Option<LeaderEpoch>, Offset)> {
        let newest = self.tiered.as_ref()?.newest_segment(partition)?;
        Some((newest.metadata.epochs.last().map(|(epoch, _)| *epoch), newest.metadata.next))
    }
}
