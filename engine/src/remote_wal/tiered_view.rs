//! What the remote WAL needs to know about tiered storage.

use std::rc::Rc;

use sakia_protocol::ids::{LeaderEpoch, Offset};

use crate::partition::Partition;
use crate::tiered_storage::TieredStorage;

/// Queries the remote segments of partitions. A broker without tiered storage has none.
pub(super) struct TieredView {
    tiered: Option<Rc<TieredStorage>>,
}

impl TieredView {
    pub(super) fn new(tiered: Option<Rc<TieredStorage>>) -> Self {
        Self { tiered }
    }

    /// Returns whether every record below `offset` was in tiered storage and has been deleted there.
    pub(super) fn is_deleted_below(&self, partition: &Partition, offset: Offset) -> bool {
        self.tiered.as_ref().is_some_and(|tiered| tiered.is_deleted_below(partition, offset))
    }

    /// Returns the last leader epoch and the end offset of the newest remote segment.
    pub(super) fn newest_segment_end(&self, partition: &Partition) -> Option<(Option<LeaderEpoch>, Offset)> {
        let newest = self.tiered.as_ref()?.newest_segment(partition)?;
        Some((newest.metadata.epochs.last().map(|(epoch, _)| *epoch), newest.metadata.next))
    }
}
