//! Tracks which records a replica may be missing for a legitimate reason. The checkers that read disks exempt exactly
//! those records, and check all later ones as if nothing had happened.
//!
//! - A disk that loses power, or is taken away, may lose the records that it has at that moment.
//! - A broker may delete a whole log during a reassignment or a backfill, as a read replica, or if the partition can be
//!   taken over. That excuses nothing until the deletion shows on the disk, and then only the offsets that have been
//!   assigned so far.

use std::cell::{RefCell, RefMut};
use std::collections::BTreeMap;

use sakia_io::sim::Machine;

use crate::checkers::history::TopicPartition;
use crate::harness::cluster::LOG_DIR;
use crate::harness::stored_log::{BACKFILL_MARKER, Journals, base_offset, dir_name};

/// A host name and the name of a partition directory.
type ReplicaId = (String, String);

#[derive(Default)]
pub struct LostRecords {
    /// The highest log end offset that each replica had when its disk lost data.
    lost_below: RefCell<BTreeMap<ReplicaId, i64>>,
    deletable_logs: RefCell<BTreeMap<ReplicaId, DeletableLog>>,
}

/// A log that its broker is or was allowed to delete.
struct DeletableLog {
    machine: Machine,
    /// The number of reasons for a deletion that have not ended, apart from a backfill.
    permits: usize,
    /// `None` if the log did not exist at the last observation.
    identity: Option<LogIdentity>,
    /// The highest log end offset of any replica when the identity last changed.
    deleted_below: i64,
}

impl DeletableLog {
    /// Returns whether the next change of the identity is excused. A deleted log may always start again.
    fn may_change(&self) -> bool {
        self.permits > 0 || self.identity.as_ref().is_none_or(|identity| identity.is_backfilling)
    }
}

/// Changes when a log is deleted or its backfill is discarded, even if it starts again before the next observation.
#[derive(PartialEq, Eq)]
struct LogIdentity {
    dir_inode: u64,
    is_backfilling: bool,
}

impl LogIdentity {
    fn read(machine: &Machine, dir: &str) -> Option<Self> {
        let path = format!("{LOG_DIR}/{dir}");
        let dir_inode = machine.disk().inode(&path).ok()?;
        let files = machine.disk().list_dir(&path).ok()?;
        let is_backfilling = files.iter().any(|name| name == BACKFILL_MARKER) && !is_discarded(machine, &path, &files);
        Some(Self { dir_inode, is_backfilling })
    }
}

/// Returns whether a log with a backfill marker consists of one empty segment at the marker's log start offset. A
/// broker that discards the log removes the marker last.
fn is_discarded(machine: &Machine, path: &str, files: &[String]) -> bool {
    let read = |name: &str| machine.disk().content(format!("{path}/{name}")).unwrap_or_default();
    let marker = String::from_utf8(read(BACKFILL_MARKER)).unwrap_or_default();
    let log_start = marker.lines().nth(1).and_then(|line| line.parse().ok());
    let mut segments = files.iter().filter(|name| name.ends_with(".log"));
    segments.all(|segment| Some(base_offset(segment)) == log_start && read(segment).is_empty())
}

impl LostRecords {
    /// Records that a disk is about to lose any part of its logs.
    pub fn on_data_loss(&self, machine: &Machine) {
        let journals = Journals::read(machine, LOG_DIR);
        let mut lost_below = self.lost_below.borrow_mut();
        for dir in machine.disk().list_dir(LOG_DIR).unwrap_or_default() {
            let end = journals.end_offset(&dir);
            let known = lost_below.entry((machine.name(), dir)).or_default();
            *known = end.max(*known);
        }
    }

    /// Allows a broker to delete its whole log of a partition, until a matching call of [`Self::forbid_deletion`].
    pub fn allow_deletion(&self, machine: &Machine, tp: &TopicPartition) {
        self.watch(machine, tp).permits += 1;
    }

    pub fn forbid_deletion(&self, machine: &Machine, tp: &TopicPartition) {
        self.watch(machine, tp).permits -= 1;
    }

    /// Allows a broker to discard a log until its backfill has ended.
    pub fn on_backfill(&self, machine: &Machine, tp: &TopicPartition) {
        self.watch(machine, tp);
    }

    /// Returns whether a log is being backfilled, and was not at the last observation.
    pub fn has_unobserved_backfill(&self, machine: &Machine, tp: &TopicPartition) -> bool {
        let dir = dir_name(tp);
        let current = LogIdentity::read(machine, &dir);
        let logs = self.deletable_logs.borrow();
        let observed = logs.get(&(machine.name(), dir)).and_then(|log| log.identity.as_ref());
        current.is_some_and(|current| current.is_backfilling && observed != Some(&current))
    }

    /// Returns the entry of a log, with the identity from which changes count.
    fn watch(&self, machine: &Machine, tp: &TopicPartition) -> RefMut<'_, DeletableLog> {
        let dir = dir_name(tp);
        let identity = || LogIdentity::read(machine, &dir);
        let new = || DeletableLog { machine: machine.clone(), permits: 0, identity: identity(), deleted_below: 0 };
        let key = (machine.name(), dir.clone());
        let mut log = RefMut::map(self.deletable_logs.borrow_mut(), |logs| logs.entry(key).or_insert_with(new));
        if !log.may_change() {
            log.identity = identity();
        }
        log
    }

    /// Looks for logs that were deleted since the last call. `disks` must have the journals of all brokers.
    pub fn observe_deletions(&self, disks: &[Journals]) {
        for ((_, dir), log) in self.deletable_logs.borrow_mut().iter_mut() {
            let identity = LogIdentity::read(&log.machine, dir);
            if log.may_change() && identity != log.identity {
                log.identity = identity;
                log.deleted_below = log.deleted_below.max(self.highest_end_offset(disks, dir));
            }
        }
    }

    /// Returns the highest log end offset of any replica, including one whose disk has been taken away.
    fn highest_end_offset(&self, disks: &[Journals], dir: &str) -> i64 {
        let lost_below = self.lost_below.borrow();
        let lost = lost_below.iter().filter(|((_, lost_dir), _)| lost_dir == dir).map(|(_, end)| *end);
        disks.iter().map(|disk| disk.end_offset(dir)).chain(lost).max().unwrap_or(0)
    }

    pub fn has_data_loss(&self) -> bool {
        !self.lost_below.borrow().is_empty()
    }

    /// Returns whether the disk may have lost the record at `offset`.
    pub fn may_be_lost(&self, machine: &Machine, tp: &TopicPartition, offset: i64) -> bool {
        self.lost_below.borrow().get(&(machine.name(), dir_name(tp))).is_some_and(|end| offset < *end)
    }

    /// Returns whether the broker may have had the record at `offset`, and deleted it with its log.
    pub fn may_be_deleted(&self, machine: &Machine, tp: &TopicPartition, offset: i64) -> bool {
        let dir = dir_name(tp);
        let logs = self.deletable_logs.borrow();
        let Some(log) = logs.get(&(machine.name(), dir.clone())) else { return false };
        let is_just_deleted =
            log.may_change() && log.identity.is_some() && LogIdentity::read(machine, &dir) != log.identity;
        offset < log.deleted_below || is_just_deleted
    }

    /// Returns whether a log may end below a high watermark that its broker has exposed. A broker that exposes a higher
    /// one than before its loss must have all records again.
    pub fn may_end_below(&self, machine: &Machine, tp: &TopicPartition, high_watermark: i64) -> bool {
        // A log may have been created and deleted between two observations.
        let is_absent =
            self.deletable_logs.borrow().get(&(machine.name(), dir_name(tp))).is_some_and(|log| log.identity.is_none());
        let last_offset = high_watermark - 1;
        is_absent || self.may_be_lost(machine, tp, last_offset) || self.may_be_deleted(machine, tp, last_offset)
    }
}
