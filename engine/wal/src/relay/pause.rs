//! Detects that the process has been suspended for long enough to be fenced (R36).
//!
//! The clients of a fenced relay retry their requests elsewhere and go on. When the relay resumes, it still has the
//! original requests in its memory and its sockets, and does not know yet that it was fenced. A leader cannot tell them
//! from new ones unless their producers are idempotent.
//!
//! The detector reads the clock instead of counting missed heartbeats. Heartbeats also fail while the controllers are
//! down, and relays must keep working during such an outage.

use std::cell::Cell;
use std::time::Duration;

use sakia_io::{Instant, now, sleep};

pub(super) struct PauseDetector {
    /// The shortest pause after which the broker may have been fenced.
    pause_min: Duration,
    /// How often the detector reads the clock, and how long the shard gets to read the requests in its sockets.
    interval: Duration,
    checked_at: Cell<Instant>,
    resuming_until: Cell<Instant>,
}

impl PauseDetector {
    /// `session_timeout` is `broker.session.timeout.ms`, which is at least two heartbeat intervals.
    pub fn new(session_timeout: Duration) -> Self {
        Self {
            pause_min: session_timeout / 2,
            interval: session_timeout / 10,
            checked_at: Cell::new(now()),
            resuming_until: Cell::default(),
        }
    }

    /// Reads the clock, and returns whether such a pause has just ended. [`Self::run`] must be running, or an idle
    /// period is taken for a pause.
    pub fn check_resuming(&self) -> bool {
        let at = now();
        if at - self.checked_at.replace(at) >= self.pause_min {
            self.resuming_until.set(at + self.interval);
        }
        at < self.resuming_until.get()
    }

    pub async fn run(&self) {
        loop {
            sleep(self.interval).await;
            self.check_resuming();
        }
    }
}
