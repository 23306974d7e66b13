//! Decides whether a write through the page cache runs on the shard's thread or on a pool.
//!
//! Such a write is normally just a copy, and passing it to another thread, as io_uring would on ext4, costs a third of
//! the broker's throughput with small batches. When dirty pages pile up, however, the kernel blocks writers for
//! hundreds of milliseconds. Two signs of that move the writes to the pool for [`WRITE_OFFLOAD_PERIOD`]:
//!
//! - A monitor thread finds the host's dirty pages at the level where throttling begins. This applies to all shards,
//!   and normally precedes the first long pause.
//! - A write of the shard was slow. This covers what the monitor misses, such as the limit of a cgroup or of one drive.

use std::convert::Infallible;
use std::fs::File;
use std::io::{self, Read, Seek};
use std::os::unix::fs::FileExt;
use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering};
use std::time::Duration;

use procfs::{FromBufRead, VmStat};
use tracing::warn;

use super::monotonic_now;
use crate::limits::{DIRTY_PAGES_SAMPLE_INTERVAL, STALL_THRESHOLD, WRITE_OFFLOAD_PERIOD};

/// Follows the latest sample in which the host's dirty pages were at the level of throttling.
static AFTER_THROTTLING: OffloadPeriod = OffloadPeriod { until: AtomicU64::new(0) };

/// A period in which writes belong on the pool. It ends by itself unless it is renewed.
#[derive(Default)]
struct OffloadPeriod {
    /// The monotonic time in seconds.
    until: AtomicU64,
}

impl OffloadPeriod {
    fn renew(&self, now: Duration) {
        self.until.store((now + WRITE_OFFLOAD_PERIOD).as_secs(), Ordering::Relaxed);
    }

    fn contains(&self, now: Duration) -> bool {
        now.as_secs() < self.until.load(Ordering::Relaxed)
    }
}

/// Remembers the latest slow write of one shard. Clones share that memory.
#[derive(Clone, Default)]
pub(super) struct BufferedWriter {
    after_slow_write: Arc<OffloadPeriod>,
}

impl BufferedWriter {
    pub(super) fn should_offload(&self, now: Duration) -> bool {
        AFTER_THROTTLING.contains(now) || self.after_slow_write.contains(now)
    }

    /// Writes all of `bytes` on the calling thread. The write is timed from `now`.
    pub(super) fn write(&self, file: &File, bytes: &[u8], position: u64, now: Duration) -> io::Result<()> {
        let result = file.write_all_at(bytes, position);
        self.record(now, monotonic_now().as_duration());
        result
    }

    pub(super) fn record(&self, started_at: Duration, finished_at: Duration) {
        if finished_at - started_at >= STALL_THRESHOLD {
            self.after_slow_write.renew(finished_at);
        }
    }
}

/// Starts the thread that moves buffered writes off the shards while the kernel throttles writers. It runs on the
/// caller's CPUs. If it cannot read `/proc/vmstat`, it logs a warning and exits.
///
/// # Errors
/// If the thread cannot be spawned.
pub fn start_dirty_page_monitor() -> io::Result<()> {
    std::thread::Builder::new().name("dirty-pages".to_owned()).spawn(|| {
        let Err(error) = monitor_dirty_pages();
        warn!(%error, "failed to read /proc/vmstat; a shard may stall when the kernel begins to throttle writers");
    })?;
    Ok(())
}

fn monitor_dirty_pages() -> io::Result<Infallible> {
    // The file stays open, so that a shortage of descriptors does not end the thread.
    let mut file = File::open("/proc/vmstat")?;
    let mut vmstat = String::new();
    loop {
        vmstat.clear();
        file.rewind()?;
        file.read_to_string(&mut vmstat)?;
        if is_throttling(&vmstat)? {
            AFTER_THROTTLING.renew(monotonic_now().as_duration());
        }
        std::thread::sleep(DIRTY_PAGES_SAMPLE_INTERVAL);
    }
}

/// Returns whether the dirty pages in `vmstat` exceed the kernel's *freerun ceiling*, above which it pauses writers.
/// The ceiling is halfway between the threshold for background writeback and the hard limit.
fn is_throttling(vmstat: &str) -> io::Result<bool> {
    let VmStat(counters) = VmStat::from_buf_read(vmstat.as_bytes()).map_err(io::Error::other)?;
    let pages = |name: &str| counters.get(name).copied().ok_or_else(|| io::Error::other(format!("{name} is missing")));
    let ceiling = pages("nr_dirty_background_threshold")?.midpoint(pages("nr_dirty_threshold")?);
    Ok(pages("nr_dirty")? + pages("nr_writeback")? > ceiling)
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

    #[test]
    fn throttling_begins_when_dirty_and_writeback_pages_pass_the_middle_of_the_thresholds() {
        let with_pages = |dirty: u64, writeback: u64| {
            let thresholds = "nr_dirty_threshold 2000\nnr_dirty_background_threshold 1000\nnr_writeback_temp 9000";
            is_throttling(&format!("{thresholds}\nnr_dirty {dirty}\nnr_writeback {writeback}\n")).unwrap()
        };
        assert!(!with_pages(1500, 0));
        assert!(with_pages(1501, 0));
        assert!(!with_pages(700, 800));
        assert!(with_pages(700, 801));
    }

    #[test]
    fn vmstat_without_a_counter_is_an_error() {
        let vmstat = "nr_dirty 1\nnr_writeback 1\nnr_dirty_background_threshold 1\n";
        assert_eq!(is_throttling(vmstat).unwrap_err().to_string(), "nr_dirty_threshold is missing");
    }
}
