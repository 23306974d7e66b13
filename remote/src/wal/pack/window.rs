//! Decides how long an object that is not full waits for more records.
//!
//! By default it waits until its *window* ends. That only adds latency if the producers have sent all they can and wait
//! for their acknowledgements. A broker does not know a client's limit of requests in flight, but such producers are
//! recognizable by their traffic: a *burst* of batches, followed by a pause of one round trip through the bucket. An
//! object is therefore due early at the end of a burst.
//!
//! - If the last two bursts had the same number of batches, that is the producers' limit, and a burst ends when it
//!   reaches that number. A delay within the burst does not split it, and its last batch does not wait at all.
//! - Otherwise a burst ends after a tenth of a window without a new batch. If that splits a burst, its parts return
//!   close to each other and count as one burst, so they are soon in one object again.
//! - Traffic that goes on for two windows without a pause is continuous, and always waits for the window.
//!
//! A token bucket keeps the average at or below one object per window. Full objects need no token.

use std::time::Duration;

use sakia_rate_limiter::RateLimiter;

/// The capacity of the token bucket. The spare tokens pay for bursts that are split into several objects.
const TOKENS_MAX: u32 = 4;

/// Divides the arrivals of batches into bursts.
#[derive(Clone, Copy, Debug)]
pub struct BurstDetector {
    interval: Duration,
    current: Option<Burst>,
    previous_batches: usize,
}

#[derive(Clone, Copy, Debug)]
struct Burst {
    first_at: Duration,
    last_at: Duration,
    batches: usize,
    /// The number of batches that are already in objects.
    frozen_batches: usize,
    /// The number of batches in each of the two previous bursts, if it was the same.
    expected_batches: Option<usize>,
}

impl BurstDetector {
    pub fn new(interval: Duration) -> Self {
        Self { interval, current: None, previous_batches: 0 }
    }

    /// Records the arrival of `batches` record batches. `at` must not decrease from call to call.
    pub fn record(&mut self, batches: usize, at: Duration) {
        let pause = self.interval / 4 * 3;
        if let Some(burst) = self.current.as_mut().filter(|burst| at < burst.last_at + pause) {
            burst.last_at = at;
            burst.batches += batches;
            return;
        }
        let ended = self.current.map(|burst| burst.batches);
        let expected_batches = ended.filter(|ended| *ended == self.previous_batches);
        self.previous_batches = ended.unwrap_or(0);
        self.current = Some(Burst { first_at: at, last_at: at, batches, frozen_batches: 0, expected_batches });
    }

    /// Returns whether the latest arrival belongs to traffic that has gone on for too long to be a burst.
    pub fn is_continuous(&self) -> bool {
        self.current.is_some_and(|burst| burst.last_at >= burst.first_at + self.interval * 2)
    }

    /// Returns the time at which the current burst ends unless another batch arrives, or `None` if more are expected.
    fn end(&self) -> Option<Duration> {
        if self.is_continuous() {
            return None;
        }
        let burst = self.current?;
        match burst.expected_batches.filter(|expected| burst.frozen_batches < *expected) {
            Some(expected) => (burst.batches >= expected).then_some(burst.last_at),
            None => Some(burst.last_at + self.interval / 10),
        }
    }
}

/// The timing of the objects of one WAL stream.
#[derive(Debug)]
pub(super) struct BatchingWindow {
    interval: Duration,
    bursts: BurstDetector,
    /// The time at which the previous object was frozen.
    frozen_at: Option<Duration>,
    tokens: RateLimiter,
}

impl BatchingWindow {
    pub(super) fn new(interval: Duration) -> Self {
        let tokens = RateLimiter::with_interval(interval, TOKENS_MAX);
        Self { interval, bursts: BurstDetector::new(interval), frozen_at: None, tokens }
    }

    pub(super) fn on_enqueued(&mut self, batches: usize, at: Duration) {
        self.bursts.record(batches, at);
    }

    pub(super) fn on_frozen(&mut self, now: Duration) {
        self.frozen_at = Some(now);
        if let Some(burst) = &mut self.bursts.current {
            burst.frozen_batches = burst.batches;
        }
    }

    /// Charges an object that was not full.
    pub(super) fn take_token(&mut self, now: Duration) {
        self.tokens.record(1, now);
    }

    /// Returns the time at which an object whose oldest range was enqueued at `oldest` is due.
    pub(super) fn due_at(&self, oldest: Duration) -> Duration {
        let window_end = self.window_start(oldest) + self.interval;
        self.bursts.end().filter(|end| self.tokens.is_ready(*end)).map_or(window_end, |end| end.min(window_end))
    }

    /// Returns the start of the window that contains `oldest`.
    ///
    /// Windows follow each other without a gap, so that records wait for half a window on average. A window starts with
    /// its first range instead if that range follows a pause or if no token is left. Consecutive windows would use up
    /// every new token, so two parts of a burst that alternate between them could never be uploaded early and reunite.
    fn window_start(&self, oldest: Duration) -> Duration {
        let follows_pause = self.bursts.current.is_some_and(|burst| burst.first_at == oldest);
        let is_previous = |frozen: &Duration| (*frozen..*frozen + self.interval).contains(&oldest);
        self.frozen_at
            .filter(|frozen| is_previous(frozen) && !follows_pause && self.tokens.is_ready(*frozen))
            .unwrap_or(oldest)
    }
}

#[cfg(test)]
mod tests {
    use std::collections::VecDeque;
    use usize_cast::IntoUsize;

    use super::*;

    const MS: Duration = Duration::from_millis(1);
    const INTERVAL: Duration = Duration::from_millis(10);

    /// Feeds single batches, given by their arrival times, to a window. Returns the time and the number of batches of
    /// each object within `length`. With a `round_trip`, every batch is followed by another that long after its object.
    fn upload(
        arrivals: impl IntoIterator<Item = Duration>,
        round_trip: Option<Duration>,
        length: Duration,
    ) -> Vec<(Duration, u32)> {
        let mut arrivals: VecDeque<Duration> = arrivals.into_iter().collect();
        let mut window = BatchingWindow::new(INTERVAL);
        let mut queue = Vec::new();
        let mut objects = Vec::new();
        loop {
            let due = queue.first().map_or(length, |oldest| window.due_at(*oldest));
            if let Some(at) = arrivals.front().copied().filter(|at| *at <= due) {
                arrivals.pop_front();
                window.on_enqueued(1, at);
                queue.push(at);
                continue;
            }
            if due >= length {
                return objects;
            }
            window.on_frozen(due);
            window.take_token(due);
            let batches = u32::try_from(queue.drain(..).len()).unwrap();
            objects.push((due, batches));
            arrivals
                .extend(round_trip.into_iter().flat_map(|after| (0..batches).map(move |n| due + after + n * MS / 10)));
            arrivals.make_contiguous().sort_unstable();
        }
    }

    fn upload_at(millis: &[u32]) -> Vec<(Duration, u32)> {
        upload(millis.iter().map(|at| *at * MS), None, 1000 * MS)
    }

    #[test]
    fn first_record_after_a_pause_waits_for_a_tenth_of_a_window() {
        assert_eq!(upload_at(&[50]), [(51 * MS, 1)]);
    }

    #[test]
    fn burst_of_the_usual_size_is_due_with_its_last_batch_despite_a_delay() {
        let objects = upload_at(&[0, 0, 0, 20, 20, 20, 40, 44, 45]);
        assert_eq!(objects, [(MS, 3), (21 * MS, 3), (45 * MS, 3)]);
    }

    #[test]
    fn burst_below_the_usual_size_waits_for_one_window() {
        assert_eq!(upload_at(&[0, 0, 20, 20, 40, 60])[2..], [(50 * MS, 1), (61 * MS, 1)]);
    }

    #[test]
    fn continuous_traffic_is_uploaded_once_per_window() {
        for gap in [MS / 5, 3 * MS, 7 * MS] {
            let objects = upload((0..).map(|n| n * gap).take_while(|at| *at < 2000 * MS), None, 2000 * MS);
            let settled: Vec<_> = objects.iter().map(|(at, _)| *at).filter(|at| *at > 500 * MS).collect();
            assert!(settled.len() >= 140 && settled.windows(2).all(|pair| pair[1] - pair[0] == INTERVAL), "{gap:?}");
        }
    }

    #[test]
    fn average_never_exceeds_one_object_per_window() {
        for round_trip in (1..=30).map(|millis| millis * MS) {
            for spread in [0, 2, 8].map(|millis| millis * MS) {
                let objects = upload((0..5).map(|n| n * spread), Some(round_trip), 5000 * MS).len();
                assert!(objects <= 500 + TOKENS_MAX.into_usize(), "{objects} at {round_trip:?}");
            }
        }
    }

    #[test]
    fn split_burst_is_reunited_wherever_its_second_part_starts() {
        // With a round trip just above the window, spare tokens accrue slowly, and this takes almost two seconds.
        for round_trip in [11, 12, 13, 14].map(|millis| millis * MS) {
            for offset in (1..28).map(|halves| halves * MS / 2) {
                let arrivals = [Duration::ZERO, Duration::ZERO, offset, offset, offset];
                let objects = upload(arrivals, Some(round_trip), 3000 * MS);
                let [.., (before, _), (last, batches)] = objects[..] else { panic!("too few objects") };
                assert_eq!((last - before, batches), (round_trip + 4 * MS / 10, 5), "{round_trip:?}, {offset:?}");
            }
        }
    }
}
