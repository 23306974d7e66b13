//! Detects that the process has been suspended for long enough to be fenced (R36).
//!
//! The clients of a fenced relay retry their requests elsewhere and go on. When the relay resumes, it still has the
//! original requests in its memory and its sockets, and does not know yet that it was fenced. A leader cannot tell them
//! from new ones unless their producers are idempotent.
//!
//! Missed heartbeats would show a pause too, but also an outage of the controllers, which relays must outlast.

use std::cell::Cell;
use std::rc::Rc;
use std::time::Duration;

use sakia_io::{Instant, TaskPriority, now, sleep, spawn};

pub(super) struct PauseDetector {
    /// The shortest pause after which the broker may have been fenced.
    pause_min: Duration,
    /// How often the detector reads the clock, and how long the shard gets to read the requests in its sockets.
    interval: Duration,
    /// `None` until the shard first relays a request.
    checked_at: Cell<Option<Instant>>,
    resuming_until: Cell<Instant>,
}

impl PauseDetector {
    /// `session_timeout` is `broker.session.timeout.ms`, which is at least two heartbeat intervals.
    pub fn new(session_timeout: Duration) -> Rc<Self> {
        Rc::new(Self {
            pause_min: session_timeout / 2,
            interval: session_timeout / 10,
            checked_at: Cell::default(),
            resuming_until: Cell::default(),
        })
    }

    /// Returns whether such a pause has just ended. The first call starts the task that watches the clock.
    pub fn is_resuming(self: &Rc<Self>) -> bool {
        let at = now();
        match self.checked_at.replace(Some(at)) {
            None => spawn(TaskPriority::Foreground, self.clone().run()).detach(),
            Some(previous) if at - previous >= self.pause_min => self.resuming_until.set(at + self.interval),
            Some(_) => {}
        }
        at < self.resuming_until.get()
    }

    async fn run(self: Rc<Self>) {
        loop {
            sleep(self.interval).await;
            self.is_resuming();
        }
    }
}
