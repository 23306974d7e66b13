//! Separates the time that a peer takes for a step of its authentication from the time that the node takes.

use std::time::Duration;

use sakia_io::Instant;

/// Times the current step. A step starts when the message arrives that completes the previous one.
#[derive(Default)]
pub(super) struct StepTimer {
    started_at: Instant,
    /// The part of the step in which the peer waited for the node, without the current pause.
    paused_for: Duration,
    /// The start of the latest pause, which is when the peer's latest message arrived.
    paused_at: Instant,
    is_paused: bool,
    /// The longest time that the peer has taken for a completed step.
    longest_step: Duration,
}

impl StepTimer {
    pub(super) fn new(now: Instant) -> Self {
        Self { started_at: now, ..Self::default() }
    }

    pub(super) fn started_at(&self) -> Instant {
        self.started_at
    }

    pub(super) fn longest_step(&self) -> Duration {
        self.longest_step
    }

    /// Returns for how long the node has waited for the peer in this step.
    pub(super) fn peer_time(&self, now: Instant) -> Duration {
        let end = if self.is_paused { self.paused_at } else { now };
        (end - self.started_at).saturating_sub(self.paused_for)
    }

    pub(super) fn pause(&mut self, now: Instant) {
        self.paused_at = now;
        self.is_paused = true;
    }

    pub(super) fn resume(&mut self, now: Instant) {
        self.paused_for += now - self.paused_at;
        self.is_paused = false;
    }

    /// Starts the next step, as of the start of the latest pause. Returns the peer's time for the completed one.
    pub(super) fn start_next_step(&mut self, now: Instant) -> Duration {
        let peer_time = self.peer_time(now);
        self.longest_step = self.longest_step.max(peer_time);
        self.started_at = self.paused_at;
        self.paused_for = now - self.paused_at;
        peer_time
    }
}
