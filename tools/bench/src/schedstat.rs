//! Reads the scheduler's statistics of a thread. Unlike `stat`, they count nanoseconds.

use std::fs;
use std::path::Path;
use std::time::Duration;

/// The times of a thread since it started.
#[derive(Clone, Copy, PartialEq, Eq, Debug, Default)]
pub struct ThreadTimes {
    /// The time on a CPU.
    pub running: Duration,
    /// The time for which the thread was ready to run, but had no CPU.
    pub waiting: Duration,
}

impl ThreadTimes {
    /// `task` is the thread's directory in `/proc`. Returns `None` if the thread has exited, or if the kernel keeps no
    /// statistics.
    pub fn read(task: &Path) -> Option<Self> {
        let text = fs::read_to_string(task.join("schedstat")).ok()?;
        let mut fields = text.split(' ').map(|field| field.parse().ok().map(Duration::from_nanos));
        Some(Self { running: fields.next()??, waiting: fields.next()?? })
    }
}
