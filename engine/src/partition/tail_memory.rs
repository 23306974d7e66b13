//! The memory that a shard's logs share for their most recent batches.

use std::cell::{Cell, RefCell};
use std::collections::BTreeMap;
use std::rc::{Rc, Weak};
use std::time::Duration;

use sakia_io::{Arena, Instant, now};
use sakia_protocol::ids::TopicIdPartition;

use super::Partition;

/// When memory is exhausted, a log that has had no appends for this long releases its tail.
const IDLE_UNDER_PRESSURE: Duration = Duration::from_millis(250);

/// The minimum time between two attempts to reclaim memory. Each attempt visits every log of the shard.
const RECLAIM_INTERVAL: Duration = Duration::from_millis(20);

/// The arena from which log tails are allocated, and the partitions that use it.
pub(crate) struct TailMemory {
    arena: Arena,
    users: RefCell<BTreeMap<TopicIdPartition, Weak<Partition>>>,
    last_reclaim: Cell<Option<Instant>>,
}

impl TailMemory {
    pub(crate) fn new(capacity_bytes: usize) -> Self {
        Self { arena: Arena::new(capacity_bytes), users: RefCell::default(), last_reclaim: Cell::new(None) }
    }

    pub(crate) fn arena(&self) -> &Arena {
        &self.arena
    }

    pub(super) fn register(&self, partition: &Rc<Partition>) {
        self.users.borrow_mut().insert(partition.key, Rc::downgrade(partition));
    }

    pub(super) fn deregister(&self, key: &TopicIdPartition) {
        self.users.borrow_mut().remove(key);
    }

    /// Releases the tails of idle logs. Returns whether that freed memory, in which case a failed append may be
    /// retried.
    pub(super) fn reclaim(&self) -> bool {
        let now = now();
        if self.last_reclaim.get().is_some_and(|last| now - last < RECLAIM_INTERVAL) {
            return false;
        }
        self.last_reclaim.set(Some(now));
        let in_use = self.arena.in_use();
        for partition in self.users.borrow().values().filter_map(Weak::upgrade) {
            partition.log.release_if_idle(IDLE_UNDER_PRESSURE);
        }
        self.arena.in_use() < in_use
    }
}
