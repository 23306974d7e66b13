//! Schedules the segment writes of one shard in one log directory, and bounds how many are in flight.
//!
//! A log has no task of its own. It enters the queue when a write is due, and one of a few workers performs that write.

use std::cell::RefCell;
use std::collections::VecDeque;
use std::rc::{Rc, Weak};

use sakia_io::{RateLimiter, TaskPriority, now, spawn};

use super::LogWriter;
use crate::limits::{ROLLED_WRITE_BURST, ROLLED_WRITE_INTERVAL, SEGMENT_WRITES_IN_FLIGHT_MAX};

#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub(super) enum WritePriority {
    /// Producers are waiting for the write, because their batches bypass the journal.
    Commit,
    /// The write only frees memory and journal space.
    WriteBehind,
}

pub(crate) struct WriteQueue {
    state: RefCell<QueueState>,
    rolled_writes: RateLimiter,
}

impl Default for WriteQueue {
    fn default() -> Self {
        let rolled_writes = RateLimiter::with_interval(ROLLED_WRITE_INTERVAL, ROLLED_WRITE_BURST);
        Self { state: RefCell::default(), rolled_writes }
    }
}

/// Each log is in at most one of the queues, or with a worker.
#[derive(Default)]
struct QueueState {
    commits: VecDeque<Weak<LogWriter>>,
    write_behind: VecDeque<Weak<LogWriter>>,
    /// The two queues take turns, so that a commit does not wait for a long backlog and the backlog still shrinks.
    is_write_behind_next: bool,
    workers: usize,
}

impl WriteQueue {
    pub(super) fn push(self: &Rc<Self>, log: &Rc<LogWriter>, priority: WritePriority) {
        let mut state = self.state.borrow_mut();
        match priority {
            WritePriority::Commit => state.commits.push_back(Rc::downgrade(log)),
            WritePriority::WriteBehind => state.write_behind.push_back(Rc::downgrade(log)),
        }
        if state.workers < SEGMENT_WRITES_IN_FLIGHT_MAX {
            state.workers += 1;
            spawn(TaskPriority::Foreground, self.clone().run_worker()).detach();
        }
    }

    /// Returns whether a log may write the end of a rolled segment now, and counts the write if so.
    pub(super) fn try_admit_rolled_write(&self) -> bool {
        let now = now().as_duration();
        let is_ready = self.rolled_writes.is_ready(now);
        if is_ready {
            self.rolled_writes.record(1, now);
        }
        is_ready
    }

    async fn run_worker(self: Rc<Self>) {
        while let Some(log) = self.pop() {
            if let Some(log) = log.upgrade() {
                log.run_scheduled_write().await;
            }
        }
        self.state.borrow_mut().workers -= 1;
    }

    fn pop(&self) -> Option<Weak<LogWriter>> {
        let QueueState { commits, write_behind, is_write_behind_next, .. } = &mut *self.state.borrow_mut();
        let (first, second) = if *is_write_behind_next { (write_behind, commits) } else { (commits, write_behind) };
        *is_write_behind_next = !*is_write_behind_next;
        first.pop_front().or_else(|| second.pop_front())
    }
}
