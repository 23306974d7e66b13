//! What the remote WAL needs to know about tiered storage.

use std::rc::Rc;

use sakia_protocol::ids::{LeaderEpoch, Offset};

use crate::partition::Partition;
use crate::replica_manager::ReplicaManager;
use crate::tiered_storage::reader::Beginning;

/// Answers questions about a partition's remote segments, also on a broker without tiered storage.
pub(super) struct TieredView {
    replicas: Rc<ReplicaManager>,
}

impl TieredView {
    pub(super) fn new(replicas: Rc<ReplicaManager>) -> Self {
        Self { replicas }
    }

    /// Looks up the state that a log needs to start at or shortly after `offset`.
    pub(super) fn initial_state(&self, partition: &Rc<Partition>, log_start: Offset, offset: Offset) -> Beginning {
        partition.begin_behind_tier(&self.replicas, log_start, offset)
    }

    /// Returns whether the partition's remote segment metadata has been read completely.
    pub(super) fn is_metadata_complete(&self, partition: &Partition) -> bool {
        partition.tier.borrow().is_complete()
    }

    /// Returns whether every record below `offset` was in tiered storage and has been deleted there.
    pub(super) fn is_deleted_below(&self, partition: &Partition, offset: Offset) -> bool {
        partition.has_left_tier(offset)
    }

    /// Returns the last leader epoch and the end offset of the newest remote segment.
    pub(super) fn newest_segment_end(&self, partition: &Partition) -> Option<(Option<LeaderEpoch>, Offset)> {
        let newest = partition.newest_in_tier()?;
        Some((newest.segment.epochs.last().map(|(epoch, _)| *epoch), newest.segment.next))
    }
}
