//! Tells a disk that hangs from one that is slow, without reading a clock for each operation.
//!
//! Operations are grouped into *rounds*. A round ends when it is polled and the previous round has no operation left in
//! flight. Only the completions of the previous round count as progress. A long queue that drains slowly thus makes
//! progress, whereas later operations, such as reads or writes to another drive, cannot hide one that never completes.

use crate::driver::{FsCall, Op, OpId};
use crate::executor::current;

/// Returns whether the current shard's disk operations have made progress since the previous call, or none is waiting.
/// Only one task per shard may call this.
pub fn poll_disk_progress() -> bool {
    current().disk_progress.borrow_mut().poll()
}

/// The disk operations that one shard has in flight.
#[derive(Default)]
pub(crate) struct DiskProgress {
    round: u64,
    /// The round of each operation in flight, by slot.
    rounds: Vec<Option<u64>>,
    current_in_flight: usize,
    previous_in_flight: usize,
    has_progressed: bool,
}

impl DiskProgress {
    pub(crate) fn on_submit(&mut self, id: OpId, op: &Op) {
        if !is_bounded_disk_operation(op) {
            return;
        }
        if self.rounds.len() <= id.slot() {
            self.rounds.resize(id.slot() + 1, None);
        }
        self.rounds[id.slot()] = Some(self.round);
        self.current_in_flight += 1;
    }

    pub(crate) fn on_complete(&mut self, id: OpId) {
        let Some(round) = self.rounds.get_mut(id.slot()).and_then(Option::take) else { return };
        if round == self.round {
            self.current_in_flight -= 1;
        } else {
            self.previous_in_flight -= 1;
            self.has_progressed = true;
        }
    }

    fn poll(&mut self) -> bool {
        let has_progressed = std::mem::take(&mut self.has_progressed);
        if self.previous_in_flight > 0 {
            return has_progressed;
        }
        self.round += 1;
        self.previous_in_flight = std::mem::take(&mut self.current_in_flight);
        true
    }
}

/// Excludes the calls that can take minutes on a healthy disk, because their work has no bound.
fn is_bounded_disk_operation(op: &Op) -> bool {
    match op {
        Op::Fs(call) => !matches!(call, FsCall::ReadFile(..) | FsCall::RemoveDirAll(_) | FsCall::SyncFileSystem(_)),
        Op::Open { .. }
        | Op::Size { .. }
        | Op::Read { .. }
        | Op::Write { .. }
        | Op::WriteBuffered { .. }
        | Op::Sync { .. }
        | Op::Truncate { .. }
        | Op::Allocate { .. } => true,
        Op::Close { .. }
        | Op::Accept { .. }
        | Op::Connect { .. }
        | Op::Recv { .. }
        | Op::Send { .. }
        | Op::Shutdown { .. }
        | Op::Blocking(_) => false,
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn submit(progress: &mut DiskProgress, slot: u32) -> OpId {
        let id = OpId::new(slot, 1);
        progress.on_submit(id, &Op::Fs(FsCall::SyncDir("/data".into())));
        id
    }

    #[test]
    fn later_operations_do_not_hide_one_that_hangs() {
        let mut progress = DiskProgress::default();
        let hanging = submit(&mut progress, 0);
        assert!(progress.poll());
        for _ in 0..3 {
            let later = submit(&mut progress, 1);
            progress.on_complete(later);
            assert!(!progress.poll());
        }
        progress.on_complete(hanging);
        assert!(progress.poll() && progress.poll());
    }

    #[test]
    fn long_queue_makes_progress_while_it_drains() {
        let mut progress = DiskProgress::default();
        let queued: Vec<OpId> = (0..10).map(|slot| submit(&mut progress, slot)).collect();
        for id in queued {
            assert!(progress.poll());
            progress.on_complete(id);
        }
    }
}
