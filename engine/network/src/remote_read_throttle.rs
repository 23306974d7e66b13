//! New records go before old ones: while some pass through a shard, its answers from the slow store rest. Pure.
//!
//! Path: the shard's inbox claims it at each hop of a batch → `connection` looks before each step of a cold answer.
//! A batch comes by several times in quick succession (appended, written, fetched, committed), and would meet a step each time.
//! Invariant: however many new records come, cold answers rest for no more than a third of the time, beyond one [`BURST`].

use std::cell::Cell;
use std::time::Duration;

use sakia_io::Moment;

/// About the time to the next hop: a write, or a round trip.
const CLAIM: Duration = Duration::from_micros(600);

/// A rest is paid for with so many times its length.
const PRICE: u32 = 3;

/// How far payment may lie in the future.
const BURST: Duration = Duration::from_millis(10);

/// Of one shard.
#[derive(Default, Debug)]
pub struct RightOfWay {
    until: Cell<Moment>,
    paid_at: Cell<Moment>,
}

impl RightOfWay {
    /// New records are passing.
    pub fn claim(&self, now: Moment) {
        if self.paid_at.get() > now + BURST {
            return;
        }
        let longer = (now + CLAIM) - self.until.replace(now + CLAIM).max(now);
        self.paid_at.set(self.paid_at.get().max(now) + longer * PRICE);
    }

    /// Until when cold answers rest; `None`: they go on.
    #[must_use]
    pub fn held(&self, now: Moment) -> Option<Moment> {
        Some(self.until.get()).filter(|until| now < *until)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    /// For each tenth of a millisecond of a second, whether cold answers rest.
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
    fn cold_answers_rest_from_the_first_hop_of_a_batch_until_after_its_last() {
        let rests = rests(|tick| [0, 4, 9].contains(&(tick % 100)));
        assert!(rests.iter().enumerate().all(|(tick, rests)| *rests == (tick % 100 < 15)));
    }

    #[test]
    fn new_records_without_end_leave_them_two_thirds_of_the_time() {
        let resting = rests(|_| true).into_iter().filter(|rests| *rests).count();
        assert!((3_300..3_400).contains(&resting), "{resting}");
    }
}
