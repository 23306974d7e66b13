//! Bounds the number of segment files that a shard keeps open.
//!
//! At the limit, the file that was opened first is closed, and its log opens it again when it needs it. Operations in
//! flight hold their own reference, so closing a file never interrupts them.

use std::cell::RefCell;
use std::collections::VecDeque;
use std::io;
use std::path::Path;
use std::time::Duration;

use sakia_io::{Backoff, File, sleep};
use sakia_protocol::ids::Offset;

use crate::{Log, WeakLog, is_resource_exhausted};

const RETRY_BACKOFF_MIN: Duration = Duration::from_millis(10);
const RETRY_BACKOFF_MAX: Duration = Duration::from_secs(1);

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

/// Repeats an operation on `path` for as long as it fails for lack of file descriptors or memory. That is a temporary
/// condition, often caused by client connections, and must not take a log directory offline.
pub(super) async fn retry_while_exhausted<T, F: Future<Output = io::Result<T>>>(
    path: &Path,
    mut operation: impl FnMut() -> F,
) -> io::Result<T> {
    let mut backoff = None;
    loop {
        match operation().await {
            Err(error) if is_resource_exhausted(&error) => {
                let backoff = backoff.get_or_insert_with(|| {
                    let path = path.display();
                    tracing::warn!(%path, %error, "failed to open a file; retrying. Raise `ulimit -n` if this recurs");
                    Backoff::new(RETRY_BACKOFF_MIN, RETRY_BACKOFF_MAX)
                });
                sleep(backoff.next_delay()).await;
            }
            result => return result,
        }
    }
}
