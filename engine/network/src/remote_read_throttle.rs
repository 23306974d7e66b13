//! Throttles fetch responses served from tiered storage while a shard handles produce or replication traffic.
//!
//! A batch visits its shard several times in quick succession, as it is appended, written, fetched and committed, and
//! each visit could have to wait for a chunk of a remote response to be sent. The shard therefore pauses the throttle
//! at each visit, and connections check it before each chunk.
//!
//! However heavy the traffic is, remote responses are paused for at most a third of the time, plus one [`BURST`]. This
//! module performs no I/O.

use std::cell::Cell;
use std::time::Duration;

use sakia_io::Moment;

/// The length of one pause. It approximates the time until a batch's next visit: one disk write or one round trip.
const CLAIM: Duration = Duration::from_micros(600);

/// Each unit of paused time uses this many units of budget, and the budget refills in real time.
const PRICE: u32 = 3;

/// How far the budget may be overdrawn before further pauses are ignored.
const BURST: Duration = Duration::from_millis(10);

/// The throttle of one shard.
#[derive(Default, Debug)]
pub struct RightOfWay {
    until: Cell<Moment>,
    paid_at: Cell<Moment>,
}

impl RightOfWay {
    /// Pauses remote responses briefly because produce or replication traffic is passing, unless the budget is used up.
    pub fn claim(&self, now: Moment) {
        if self.paid_at.get() > now + BURST {
            return;
        }
        let longer = (now + CLAIM) - self.until.replace(now + CLAIM).max(now);
        self.paid_at.set(self.paid_at.get().max(now) + longer * PRICE);
    }

    /// Returns the end of the current pause, or `None` if remote responses may be sent.
    #[must_use]
    pub fn held(&self, now: Moment) -> Option<Moment> {
        Some(self.until.get()).filter(|until| now < *until)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    /// Returns whether the throttle is paused at each 0.1 ms tick of one second.
    fn rests(claims: impl Fn(u64) -> bool) -> Vec<bool> {
        let way = RightOfWay::default();
        let look = |tick| {
            let now = Moment::from_duration(Duration::from_micros(tick * 100));
            if claims(tick) {
                way.claim(now);
            }
            way.held(now).is_some()
        };
        (0..10_000).map(look).collect()
    }

    #[test]
    fn pause_covers_all_visits_of_a_batch() {
        let rests = rests(|tick| [0, 4, 9].contains(&(tick % 100)));
        assert!(rests.iter().enumerate().all(|(tick, rests)| *rests == (tick % 100 < 15)));
    }

    #[test]
    fn continuous_traffic_pauses_remote_reads_for_a_third_of_the_time() {
        let resting = rests(|_| true).into_iter().filter(|rests| *rests).count();
        assert!((3_300..3_400).contains(&resting), "{resting}");
    }
}
