//! Bounds the number of segment files that a shard keeps open.
//!
//! At the limit, the file that was opened first is closed, and its log opens it again when it needs it. Operations in
//! flight hold their own reference, so closing a file never interrupts them.

use std::cell::RefCell;
use std::collections::VecDeque;

use sakia_io::File;
use sakia_protocol::ids::Offset;

use crate::{Log, WeakLog};

/// The open segment files of one shard.
pub struct OpenFiles {
    capacity: usize,
    /// The logs and segment base offsets, in the order of opening. An entry may outlive its file.
    opened: RefCell<VecDeque<(WeakLog, Offset)>>,
}

impl OpenFiles {
    /// Creates a set of at most `capacity` files.
    #[must_use]
    pub fn new(capacity: usize) -> Self {
        Self { capacity, opened: RefCell::default() }
    }

    fn add(&self, log: &Log, base: Offset) {
        let mut opened = self.opened.borrow_mut();
        opened.push_back((log.downgrade(), base));
        if opened.len() > self.capacity
            && let Some((oldest, base)) = opened.pop_front()
            && let Some(oldest) = oldest.upgrade()
            && let Some(segment) = oldest.0.state.borrow_mut().segment_mut(base)
        {
            segment.file = None;
        }
    }
}

impl Log {
    /// Keeps a newly opened segment file for later use, and returns it. If another task has opened the file meanwhile,
    /// returns that task's file instead.
    pub(super) fn keep_open(&self, base: Offset, opened: File) -> File {
        match self.0.state.borrow_mut().segment_mut(base).map(|segment| &mut segment.file) {
            Some(Some(existing)) => return existing.clone(),
            Some(slot) => *slot = Some(opened.clone()),
            None => return opened,
        }
        self.0.resources.open_files.add(self, base);
        self.mark_active();
        opened
    }
}
