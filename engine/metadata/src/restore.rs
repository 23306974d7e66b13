//! What the metadata records about a restore from the object store.

use sakia_protocol::binary::binary_struct;
use sakia_protocol::ids::{LeaderEpoch, MetadataIndex, Uuid};

/// The boundary between a lost cluster and the cluster that was restored from its backups.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct RestorePoint {
    /// A random ID that is part of the keys of the objects that the restore has written.
    pub id: Uuid,
    /// The incarnation of the lost cluster.
    pub source_incarnation: Uuid,
    /// The metadata index of the restored backup.
    pub source_index: MetadataIndex,
    /// The leader epoch that all restored partitions start with. Restored records have lower ones.
    pub first_leader_epoch: LeaderEpoch,
    /// The first producer ID of the restored cluster. No coordinator knows the transactions of lower ones.
    pub first_producer_id: i64,
}

binary_struct!(RestorePoint { id, source_incarnation, source_index, first_leader_epoch, first_producer_id });
