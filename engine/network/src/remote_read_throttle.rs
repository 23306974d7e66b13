//! Throttles fetch responses served from tiered storage while a shard handles produce or replication traffic.
//!
//! A batch visits its shard several times in quick succession, as it is appended, written, fetched and committed, and
//! each visit could have to wait for a chunk of a remote response to be sent. The shard therefore pauses the throttle
//! at each visit, and connections check it before each chunk.
//!
//! However heavy the traffic is, remote responses are paused for at most a third of the time, plus one `BURST`. This
//! module performs no I/O.

use std::cell::Cell;
use std::time::Duration;

use sakia_io::Instant;

/// The length of one pause. It approximates the time until a batch's next visit: one disk write or one round trip.
const PAUSE: Duration = Duration::from_micros(600);

/// Each unit of paused time uses this many units of budget, and the budget refills in real time.
const PAUSE_COST_FACTOR: u32 = 3;

/// How far the budget may be overdrawn before further pauses are ignored.
const BURST: Duration = Duration::from_millis(10);

/// The throttle of one shard.
#[derive(Default, Debug)]
pub struct RemoteReadThrottle {
    until: Cell<Instant>,
    budget_restored_at: Cell<Instant>,
}

impl RemoteReadThrottle {
    /// Pauses remote responses briefly because produce or replication traffic is passing, unless the budget is used up.
    pub fn pause(&self, now: Instant) {
        if self.budget_restored_at.get() > now + BURST {
            return;
        }
        let extension = (now + PAUSE) - self.until.get().max(now);
        self.until.set(now + PAUSE);
        self.budget_restored_at.set(self.budget_restored_at.get().max(now) + extension * PAUSE_COST_FACTOR);
    }

    /// Returns the end of the current pause, or `None` if remote responses may be sent.
    pub fn paused_until(&self, now: Instant) -> Option<Instant> {
        let until = self.until.get();
        (now < until).then_some(until)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    /// Returns whether the throttle is paused at each 0.1 ms tick of one second.
    fn pauses(has_traffic: impl Fn(u64) -> bool) -> Vec<bool> {
        let throttle = RemoteReadThrottle::default();
        let is_paused = |tick| {
            let now = Instant::from_duration(Duration::from_micros(tick * 100));
            if has_traffic(tick) {
                throttle.pause(now);
            }
            throttle.paused_until(now).is_some()
        };
        (0..10_000).map(is_paused).collect()
    }

    #[test]
    fn pause_covers_all_visits_of_a_batch() {
        let pauses = pauses(|tick| [0, 4, 9].contains(&(tick % 100)));
        assert!(pauses.iter().enumerate().all(|(tick, pauses)| *pauses == (tick % 100 < 15)));
    }

    #[test]
    fn continuous_traffic_pauses_remote_reads_for_a_third_of_the_time() {
        let paused_ticks = pauses(|_| true).into_iter().filter(|pauses| *pauses).count();
        assert!((3_300..3_400).contains(&paused_ticks), "{paused_ticks}");
    }
}
