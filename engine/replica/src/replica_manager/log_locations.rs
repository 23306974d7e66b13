//! Which log directory holds each of a shard's replicas. This module performs no I/O.
//!
//! The controller does not know the locations. The broker therefore finds out by itself which replicas a failed or
//! missing directory affects, and `replica_failures` reports them. A replica that was assigned to this broker before
//! the process started gets an empty log only after the controller has recorded that its log is lost (R3), or if
//! the inventory shows that it never had one.

use std::cell::RefCell;
use std::collections::BTreeMap;
use std::path::Path;
use std::sync::Arc;
use std::sync::atomic::Ordering;

use sakia_controller::command::ReplicaFailure;
use sakia_log::log_dir::PartitionDir;
use sakia_protocol::ids::TopicIdPartition;

use crate::shard::log_dir::{LogDirOrigin, LogDirState, LogDirs};

#[derive(Clone, Copy, PartialEq, Eq, Debug)]
enum Location {
    /// The log is in the directory at this position of `log.dirs`, or is being created there.
    Dir(usize),
    /// The log was not found, but may be in a directory that could not be read.
    Unknown,
    /// The log is in no directory, although a superseded one may be.
    Lost,
}

/// The locations of one shard's replicas.
pub(super) struct LogLocations {
    dirs: Arc<LogDirs>,
    locations: RefCell<BTreeMap<TopicIdPartition, Location>>,
    /// The number of this shard's replicas in each directory.
    counts: RefCell<Vec<usize>>,
}

impl LogLocations {
    pub(super) fn new(dirs: Arc<LogDirs>) -> Self {
        Self { locations: RefCell::default(), counts: RefCell::new(vec![0; dirs.all().len()]), dirs }
    }

    /// Looks for the log of a replica that was assigned to this broker before the process started.
    pub(super) fn locate_existing(&self, key: TopicIdPartition, name: &PartitionDir) {
        let has_dir = |origin| self.dirs.all().iter().any(|dir| dir.at_startup.origin == origin);
        let location = match self.find(key, name) {
            Some(index) if !self.dirs.is_superseded(&self.dirs.all()[index], &key, name) => Location::Dir(index),
            _ if has_dir(LogDirOrigin::Unreadable) => Location::Unknown,
            Some(_) => Location::Lost,
            None if self.dirs.has_never_had_log(&key) => return,
            None if has_dir(LogDirOrigin::Existing) => Location::Lost,
            // The controller saw from the registration that every directory is new.
            None => return,
        };
        self.insert(key, location);
    }

    /// Records a replica's log as lost if [`Self::locate_existing`] has given it no location, unless it never existed.
    pub(super) fn mark_lost_if_missing(&self, key: TopicIdPartition) {
        if !self.dirs.has_never_had_log(&key) {
            self.locations.borrow_mut().entry(key).or_insert(Location::Lost);
        }
    }

    /// Returns the directory of a replica without a failure, and chooses one if the replica has no log yet.
    pub(super) fn assign(
        &self,
        key: TopicIdPartition,
        name: &PartitionDir,
        is_cordoned: impl Fn(&Path) -> bool,
    ) -> usize {
        self.dir_of(&key).unwrap_or_else(|| {
            let preferred = self.dirs.moves.take_preference(name).filter(|index| !self.dirs.all()[*index].has_failed());
            let index = self.find(key, name).or(preferred).unwrap_or_else(|| self.least_used(is_cordoned));
            self.insert(key, Location::Dir(index));
            index
        })
    }

    /// Records the directory of a replica that arrives from another shard.
    pub(super) fn adopt(&self, key: TopicIdPartition, index: usize) {
        self.insert(key, Location::Dir(index));
    }

    pub(super) fn remove(&self, key: &TopicIdPartition) {
        if let Some(Location::Dir(index)) = self.locations.borrow_mut().remove(key) {
            self.counts.borrow_mut()[index] -= 1;
            self.dirs.all()[index].partition_count.fetch_sub(1, Ordering::Relaxed);
        }
    }

    /// Returns why a replica's log cannot be opened, or `None` if it can.
    pub(super) fn failure(&self, key: &TopicIdPartition) -> Option<ReplicaFailure> {
        self.failure_at(*self.locations.borrow().get(key)?)
    }

    /// Returns the replicas that are offline because of a failed directory.
    pub(super) fn offline(&self) -> Vec<TopicIdPartition> {
        if !self.dirs.all().iter().any(LogDirState::has_failed) {
            return Vec::new();
        }
        let locations = self.locations.borrow();
        let offline = locations.iter().filter(|(_, at)| self.failure_at(**at) == Some(ReplicaFailure::Offline));
        offline.map(|(key, _)| *key).collect()
    }

    pub(super) fn keys(&self) -> Vec<TopicIdPartition> {
        self.locations.borrow().keys().copied().collect()
    }

    fn failure_at(&self, location: Location) -> Option<ReplicaFailure> {
        match location {
            Location::Dir(index) => self.dirs.all()[index].has_failed().then_some(ReplicaFailure::Offline),
            Location::Unknown => Some(ReplicaFailure::Offline),
            Location::Lost => Some(ReplicaFailure::Lost),
        }
    }

    /// Returns the position in `log.dirs` of a replica's directory, if it is known.
    pub(super) fn dir_of(&self, key: &TopicIdPartition) -> Option<usize> {
        if let Some(Location::Dir(index)) = self.locations.borrow().get(key) { Some(*index) } else { None }
    }

    fn insert(&self, key: TopicIdPartition, location: Location) {
        self.locations.borrow_mut().insert(key, location);
        if let Location::Dir(index) = location {
            self.counts.borrow_mut()[index] += 1;
            self.dirs.all()[index].partition_count.fetch_add(1, Ordering::Relaxed);
        }
    }

    /// Returns the directory that held a partition's log at startup. A partition directory without a topic id is taken
    /// to belong to the topic of its name.
    fn find(&self, key: TopicIdPartition, name: &PartitionDir) -> Option<usize> {
        let dirs = || self.dirs.all().iter();
        let with_topic_id = |topic_id| {
            dirs().position(|dir| dir.has_original_dir(name) && dir.at_startup.topic_ids.get(name) == topic_id)
        };
        with_topic_id(Some(&key.topic_id))
            .or_else(|| with_topic_id(None))
            .or_else(|| self.dirs.restorable_stray(&key, name).map(|(index, _)| index))
    }

    /// Returns the usable directory with the fewest partitions of this shard, so that every shard writes to every
    /// drive. Among those, it returns the one with the fewest partitions of all shards. A cordoned or full directory
    /// comes last.
    fn least_used(&self, is_cordoned: impl Fn(&Path) -> bool) -> usize {
        let counts = self.counts.borrow();
        let usage = |(index, dir): &(usize, &LogDirState)| {
            let objections = (dir.has_failed(), dir.full.is_raised(), is_cordoned(&dir.path));
            (objections, counts[*index], dir.partition_count.load(Ordering::Relaxed))
        };
        self.dirs.all().iter().enumerate().min_by_key(usage).expect("a broker has a log directory").0
    }
}

#[cfg(test)]
mod tests {
    use sakia_io::Signal;
    use sakia_log::RecoveryInfo;
    use sakia_protocol::ids::{PartitionIndex, Uuid};

    use super::*;
    use crate::shard::log_dir::LogDirContents;

    fn replica(topic: u8, partition: i32) -> (TopicIdPartition, PartitionDir) {
        let partition = PartitionIndex::new(partition);
        let key = TopicIdPartition { topic_id: Uuid::from_bytes([topic; 16]), partition };
        (key, PartitionDir { topic: "orders".to_owned(), partition })
    }

    fn dir(origin: LogDirOrigin, replicas: &[(TopicIdPartition, PartitionDir)]) -> LogDirState {
        let contents = LogDirContents {
            origin,
            partitions: replicas.iter().map(|(_, name)| (name.clone(), RecoveryInfo::default())).collect(),
            topic_ids: replicas.iter().map(|(key, name)| (name.clone(), key.topic_id)).collect(),
            ..LogDirContents::default()
        };
        LogDirState::with_contents("/data".into(), contents)
    }

    #[test]
    fn new_replicas_are_spread_over_the_usable_directories_of_each_shard() {
        let origins = [LogDirOrigin::New, LogDirOrigin::Unreadable, LogDirOrigin::New];
        let dirs = LogDirs::new(origins.map(|origin| dir(origin, &[])).into(), Signal::new());
        let shards = [LogLocations::new(dirs.clone()), LogLocations::new(dirs)];
        let assign = |(shard, partition): (usize, i32)| {
            let (key, name) = replica(1, partition);
            shards[shard].assign(key, &name, |_| false)
        };
        assert_eq!([(0, 0), (1, 1), (1, 2), (0, 3), (0, 0)].map(assign), [0, 2, 0, 2, 0]);
    }

    #[test]
    fn missing_log_is_lost_only_if_every_directory_could_be_read() {
        let deleted = replica(1, 0);
        let current = replica(2, 0);
        let missing = replica(2, 1);
        for (origin, failure) in
            [(LogDirOrigin::New, ReplicaFailure::Lost), (LogDirOrigin::Unreadable, ReplicaFailure::Offline)]
        {
            let existing = |replica: &(_, _)| dir(LogDirOrigin::Existing, std::slice::from_ref(replica));
            let dirs = vec![existing(&deleted), existing(&current), dir(origin, &[])];
            let locations = LogLocations::new(LogDirs::new(dirs, Signal::new()));
            locations.locate_existing(current.0, &current.1);
            locations.locate_existing(missing.0, &missing.1);
            assert_eq!((locations.failure(&current.0), locations.assign(current.0, &current.1, |_| false)), (None, 1));
            assert_eq!(locations.failure(&missing.0), Some(failure));
        }
    }

    #[test]
    fn superseded_log_is_lost_only_if_every_directory_could_be_read() {
        for (origin, failure) in
            [(LogDirOrigin::New, ReplicaFailure::Lost), (LogDirOrigin::Unreadable, ReplicaFailure::Offline)]
        {
            let (key, name) = replica(1, 0);
            let superseded = dir(LogDirOrigin::Existing, &[(key, name.clone())]);
            let mut witness = dir(LogDirOrigin::Existing, &[]);
            witness.at_startup.inventory.generations.insert(key, 1);
            let locations = LogLocations::new(LogDirs::new(vec![superseded, witness, dir(origin, &[])], Signal::new()));
            locations.locate_existing(key, &name);
            assert_eq!(locations.failure(&key), Some(failure));
        }
    }
}
