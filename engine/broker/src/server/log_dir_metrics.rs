//! Publishes the size and the free space of each log directory's file system.
//!
//! A scrape only reads the gauges. A drive that hangs keeps its last values, and occupies one thread of the file system
//! pool, because each directory has at most one call in flight.

use std::time::Duration;

use sakia_io::sync::select::either;
use sakia_io::{fs, sleep};
use sakia_metrics::{Gauges, declare_metrics, metric};
use sakia_replica::metrics::to_gauge_value;
use sakia_replica::shard::log_dir::LogDirState;

const SAMPLE_INTERVAL: Duration = Duration::from_secs(10);

declare_metrics! {
    pub(super) struct LogDirMetrics {
        /// The size of the log directory's file system.
        total: Gauges = metric("sakia_log_dir_size_bytes").labels(&["log_dir"]),
        /// The space that is available to the broker on the log directory's file system.
        free: Gauges = metric("sakia_log_dir_free_bytes").labels(&["log_dir"]),
    }
}

impl LogDirMetrics {
    /// Updates the series of a directory until it fails, and then removes them.
    pub(super) async fn run_sample_loop(&self, log_dir: &LogDirState) {
        let path = log_dir.path.to_string_lossy();
        let sample = async {
            loop {
                if let Ok(space) = fs::disk_space(&log_dir.path).await {
                    self.free.with(&[&path]).set(to_gauge_value(space.usable_bytes));
                    self.total.with(&[&path]).set(to_gauge_value(space.size_bytes()));
                }
                sleep(SAMPLE_INTERVAL).await;
            }
        };
        either(log_dir.wait_for_failure(), sample).await;
        self.free.remove(&[&path]);
        self.total.remove(&[&path]);
    }
}
