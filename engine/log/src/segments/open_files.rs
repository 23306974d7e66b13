//! Bounds the number of segment files that a shard keeps open.
//!
//! At the limit, the file that was opened first is closed, and its log opens it again when it needs it. Operations in
//! flight hold their own reference, so closing a file never interrupts them.

use std::cell::RefCell;
use std::collections::VecDeque;
use std::rc::{Rc, Weak};

use sakia_protocol::ids::Offset;

use super::SegmentStore;

pub struct OpenFiles {
    capacity: usize,
    /// The logs and segment base offsets, in the order of opening. An entry may outlive its file.
    opened: RefCell<VecDeque<(Weak<SegmentStore>, Offset)>>,
}

impl OpenFiles {
    pub fn new(capacity: usize) -> Self {
        Self { capacity, opened: RefCell::default() }
    }

    pub(super) fn add(&self, store: &Rc<SegmentStore>, base: Offset) {
        let mut opened = self.opened.borrow_mut();
        opened.push_back((Rc::downgrade(store), base));
        if opened.len() > self.capacity
            && let Some((oldest, base)) = opened.pop_front()
            && let Some(oldest) = oldest.upgrade()
            && let Some(segment) = oldest.segments_mut().get_mut(base)
        {
            segment.file = None;
        }
    }
}
