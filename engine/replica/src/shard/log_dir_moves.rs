//! The requests to place replicas in particular log directories, which all threads of a broker share.
//!
//! Requests are kept only in memory. `cluster::placement` performs the moves, one at a time.

use std::collections::BTreeMap;
use std::sync::{Mutex, MutexGuard, PoisonError};

use sakia_controller::limits::ADMIN_ENTRIES_MAX;
use sakia_io::Signal;
use sakia_log::log_dir::PartitionDir;
use sakia_protocol::ids::{Offset, TopicIdPartition};

/// The maximum number of preferred directories. Clients can name any partition, so the first is dropped at the limit.
/// An entry lasts only until its replica is created.
const PREFERENCES_MAX: usize = ADMIN_ENTRIES_MAX;

#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub(crate) struct LogDirMove {
    /// The position of the destination in `log.dirs`.
    pub(crate) to: usize,
    /// The size and the end offset of the copy, once it has begun.
    pub(crate) copied: Option<(u64, Offset)>,
}

#[derive(Default)]
struct State {
    /// At most one entry per replica that the broker has had open.
    moves: BTreeMap<TopicIdPartition, LogDirMove>,
    /// The directories for replicas that do not exist yet.
    preferences: BTreeMap<PartitionDir, usize>,
}

/// The requested moves and preferred directories of a broker.
#[derive(Default)]
pub struct LogDirMoves {
    state: Mutex<State>,
    requested: Signal,
}

impl LogDirMoves {
    /// Requests that a replica be in the directory `to`. This replaces an earlier request, so naming the replica's
    /// current directory cancels its move.
    pub fn request(&self, key: TopicIdPartition, to: usize) {
        if self.get(&key).is_none_or(|requested| requested.to != to) {
            self.lock().moves.insert(key, LogDirMove { to, copied: None });
            self.requested.raise();
        }
    }

    pub(crate) fn get(&self, key: &TopicIdPartition) -> Option<LogDirMove> {
        self.lock().moves.get(key).copied()
    }

    /// Waits for a request, and returns it with its destination. Only one task may wait.
    pub(crate) async fn next(&self) -> (TopicIdPartition, usize) {
        loop {
            if let Some(next) = self.lock().moves.first_key_value().map(|(key, first)| (*key, first.to)) {
                return next;
            }
            self.requested.wait().await;
        }
    }

    /// Records the progress of a move, unless another request has replaced it.
    pub(crate) fn set_copied(&self, key: &TopicIdPartition, to: usize, copied: (u64, Offset)) {
        if let Some(requested) = self.lock().moves.get_mut(key).filter(|requested| requested.to == to) {
            requested.copied = Some(copied);
        }
    }

    /// Removes a request that has succeeded or failed, unless another one has replaced it.
    pub(crate) fn finish(&self, key: &TopicIdPartition, to: usize) {
        let moves = &mut self.lock().moves;
        if moves.get(key).is_some_and(|requested| requested.to == to) {
            moves.remove(key);
        }
    }

    /// Sets the directory in which a replica's log is to be created.
    pub fn prefer(&self, partition: PartitionDir, log_dir: usize) {
        let preferences = &mut self.lock().preferences;
        if preferences.len() >= PREFERENCES_MAX {
            preferences.pop_first();
        }
        preferences.insert(partition, log_dir);
    }

    pub(crate) fn take_preference(&self, partition: &PartitionDir) -> Option<usize> {
        self.lock().preferences.remove(partition)
    }

    fn lock(&self) -> MutexGuard<'_, State> {
        // No caller code runs under this lock, so poisoning is ignored.
        self.state.lock().unwrap_or_else(PoisonError::into_inner)
    }
}
