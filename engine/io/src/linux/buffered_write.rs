//! Decides whether a write through the page cache runs on the shard's thread or on a pool.
//!
//! Such a write is normally just a copy, and passing it to another thread, as io_uring would on ext4, costs a third of
//! the broker's throughput with small batches. When dirty pages pile up, however, the kernel blocks writers for
//! hundreds of milliseconds. After one such write, the shard leaves its writes to the pool until they are fast again.

use std::fs::File;
use std::io;
use std::os::unix::fs::FileExt;
use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering};
use std::time::Duration;

use super::monotonic_now;
use crate::limits::{STALL_THRESHOLD, WRITE_OFFLOAD_PERIOD};

/// Remembers the latest slow write of one shard. Clones share that memory.
#[derive(Clone, Default)]
pub(super) struct BufferedWriter {
    /// The monotonic time in seconds until which writes belong on the pool.
    offload_until: Arc<AtomicU64>,
}

impl BufferedWriter {
    pub(super) fn should_offload(&self, now: Duration) -> bool {
        now.as_secs() < self.offload_until.load(Ordering::Relaxed)
    }

    /// Writes all of `bytes` on the calling thread.
    pub(super) fn write(&self, file: &File, bytes: &[u8], position: u64) -> io::Result<()> {
        let started_at = monotonic_now().as_duration();
        let result = file.write_all_at(bytes, position);
        self.record(started_at, monotonic_now().as_duration());
        result
    }

    pub(super) fn record(&self, started_at: Duration, finished_at: Duration) {
        if finished_at - started_at >= STALL_THRESHOLD {
            self.offload_until.store((finished_at + WRITE_OFFLOAD_PERIOD).as_secs(), Ordering::Relaxed);
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn writes_are_offloaded_from_a_slow_one_until_they_have_been_fast_for_a_while() {
        let writer = BufferedWriter::default();
        let at = Duration::from_secs;
        writer.record(at(1), at(1) + STALL_THRESHOLD / 2);
        assert!(!writer.should_offload(at(2)));
        writer.record(at(2), at(3));
        assert!(writer.should_offload(at(3)));
        writer.clone().record(at(4), at(5));
        writer.record(at(6), at(6));
        assert!(writer.should_offload(at(4) + WRITE_OFFLOAD_PERIOD));
        assert!(!writer.should_offload(at(5) + WRITE_OFFLOAD_PERIOD));
    }
}
