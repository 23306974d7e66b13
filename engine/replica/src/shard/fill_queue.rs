//! The queue through which leaders ask the remote WAL to upload their logs for new replicas (R30).

use std::cell::Cell;
use std::time::Duration;

use sakia_protocol::ids::{BrokerId, TopicIdPartition};

use super::outgoing::OutgoingQueue;

/// Identifies the fill of one replica in one leadership (R7).
#[derive(Clone, Copy, Debug)]
pub struct FillId {
    pub key: TopicIdPartition,
    pub(crate) generation: u64,
    pub(crate) follower: BrokerId,
}

/// The new replicas for which a shard's leaders have records to upload.
#[derive(Default)]
pub struct FillQueue {
    /// Has at most one entry per `ReplicaFill`.
    pub scheduled: OutgoingQueue<FillId>,
    /// No fill object is uploaded before this time, because an upload has failed. It applies to the whole shard, so
    /// that thousands of replicas do not each wait for a timeout of their own.
    suspended_until: Cell<Duration>,
}

impl FillQueue {
    pub(crate) fn is_suspended(&self, now: Duration) -> bool {
        now < self.suspended_until.get()
    }

    pub fn suspend_until(&self, until: Duration) {
        self.suspended_until.set(until);
    }
}
