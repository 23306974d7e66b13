//! Decides when a slow request is hedged, that is, sent a second time.
//!
//! The caller reports latencies to [`HedgePolicy::record_latency`], and sends a duplicate if a request is still pending
//! after [`HedgePolicy::delay`]. This module performs no I/O.
//!
//! A token bucket limits hedges to `percent_max` percent of requests, plus a burst of `BURST`. This bounds the extra
//! load and cost when the store becomes slow for all requests. The delay is chosen so that a steady store uses half of
//! that budget. With a shorter one, requests that are only a little slow would leave nothing for the slowest.

use std::collections::VecDeque;
use std::time::Duration;

use usize_cast::IntoUsize;

/// The number of recent latencies from which the percentile is computed.
const SAMPLES: usize = 400;

/// The minimum number of samples for a meaningful percentile.
const SAMPLES_MIN: usize = 40;

/// The number of responses after which the percentile is recomputed.
const REFRESH: usize = 16;

/// The maximum number of hedges that can be sent in a burst.
const BURST: u64 = 4;

/// The minimum hedging delay. Shorter delays would react to scheduling noise.
const DELAY_MIN: Duration = Duration::from_millis(2);

/// Tracks the recent latencies and the hedging budget for one kind of request.
#[derive(Clone, Debug)]
pub struct HedgePolicy {
    percent_max: u64,
    latencies: VecDeque<Duration>,
    since_refresh: usize,
    delay: Option<Duration>,
    /// The remaining budget, in hundredths of a request.
    tokens: u64,
}

impl HedgePolicy {
    /// Creates a policy that hedges at most `percent_max` percent of requests. Zero disables hedging.
    pub fn new(percent_max: u64) -> Self {
        Self { percent_max, latencies: VecDeque::new(), since_refresh: 0, delay: None, tokens: 0 }
    }

    /// Starts with a full budget, and hedges after `delay` until enough latencies are known.
    #[must_use]
    pub fn with_initial_delay(self, delay: Duration) -> Self {
        Self { delay: Some(delay), tokens: BURST * 100, ..self }
    }

    /// Records the latency of a successful request, measured from its first attempt.
    pub fn record_latency(&mut self, latency: Duration) {
        self.tokens = (self.tokens + self.percent_max).min(BURST * 100);
        if self.latencies.len() == SAMPLES {
            self.latencies.pop_front();
        }
        self.latencies.push_back(latency);
        self.since_refresh += 1;
        if self.since_refresh >= REFRESH && self.latencies.len() >= SAMPLES_MIN {
            self.since_refresh = 0;
            let mut sorted: Vec<Duration> = self.latencies.iter().copied().collect();
            sorted.sort_unstable();
            let of_slowest = |per_mille: usize| sorted[sorted.len() - (sorted.len() * per_mille / 1000).max(1)];
            // If more requests stall than the budget covers, the higher percentile is itself a stall.
            self.delay = Some(of_slowest(self.percent_max.min(100).into_usize() * 5).min(2 * of_slowest(50)));
        }
    }

    /// Returns how long to wait before hedging a new request, or `None` if it must not be hedged.
    pub fn delay(&self) -> Option<Duration> {
        if self.percent_max == 0 {
            return None;
        }
        Some(self.delay?.max(DELAY_MIN))
    }

    /// Takes the budget for one hedge, and returns whether enough was available.
    pub fn try_acquire(&mut self) -> bool {
        let is_available = self.tokens >= 100;
        if is_available {
            self.tokens -= 100;
        }
        is_available
    }
}

#[cfg(test)]
mod tests {
    use sakia_io::sim::Random;
    use sakia_remote::cost::Verb;
    use sakia_remote::profile::StoreProfile;

    use super::*;

    fn ms(number: u64) -> Duration {
        Duration::from_millis(number)
    }

    #[test]
    fn delay_tracks_recent_latencies() {
        let mut hedge = HedgePolicy::new(5);
        assert_eq!(hedge.delay(), None, "there are no samples yet");
        for number in 0..400 {
            hedge.record_latency(if number % 10 == 0 { ms(40) } else { ms(5) });
        }
        assert_eq!(hedge.delay(), Some(ms(40)), "a tenth of the requests are slow");
        for _ in 0..SAMPLES + REFRESH {
            hedge.record_latency(ms(6));
        }
        assert_eq!(hedge.delay(), Some(ms(6)), "old samples are evicted");
        for _ in 0..SAMPLES + REFRESH {
            hedge.record_latency(Duration::from_micros(300));
        }
        assert_eq!(hedge.delay(), Some(DELAY_MIN));
    }

    #[test]
    fn initial_delay_allows_a_burst_and_applies_until_latencies_are_known() {
        let mut hedge = HedgePolicy::new(2).with_initial_delay(ms(500));
        assert_eq!(hedge.delay(), Some(ms(500)));
        assert_eq!((0..100).filter(|_| hedge.try_acquire()).count(), BURST.into_usize());
        (0..SAMPLES_MIN).for_each(|_| hedge.record_latency(ms(5)));
        assert_eq!(hedge.delay(), Some(ms(5)));
        assert_eq!(HedgePolicy::new(0).with_initial_delay(ms(500)).delay(), None);
    }

    #[test]
    fn budget_is_kept_for_the_slowest_requests() {
        let mut random = Random::seeded(1);
        let mut hedge = HedgePolicy::new(2);
        let mut requests = Vec::new();
        for _ in 0..20_000 {
            let latency = StoreProfile::S3_STANDARD.draw_latency(Verb::Get, 500_000, || random.next_u64());
            requests.push((latency, hedge.delay().is_some_and(|delay| latency > delay) && hedge.try_acquire()));
            hedge.record_latency(latency);
        }
        requests.sort_unstable();
        let hedged = |slowest| requests.iter().rev().take(slowest).filter(|(_, is_hedged)| *is_hedged).count();
        assert!(hedged(60) >= 54 && hedged(20_000) <= 250, "{} and {}", hedged(60), hedged(20_000));
    }

    #[test]
    fn frequent_stalls_do_not_raise_the_delay_to_their_own_length() {
        let mut hedge = HedgePolicy::new(2);
        (0..1000).for_each(|number| hedge.record_latency(if number % 50 == 0 { ms(1000) } else { ms(5) }));
        assert_eq!(hedge.delay(), Some(ms(10)));
    }

    #[test]
    fn hedges_stay_within_budget_when_all_requests_are_slow() {
        let mut hedge = HedgePolicy::new(2);
        let mut hedges = 0;
        for _ in 0..10_000 {
            hedge.record_latency(ms(500));
            hedges += u64::from(hedge.try_acquire());
        }
        assert!((190..=200).contains(&hedges), "{hedges}");
        let mut off = HedgePolicy::new(0);
        (0..1000).for_each(|_| off.record_latency(ms(5)));
        assert!(off.delay().is_none() && !off.try_acquire());
    }

    #[test]
    fn unused_budget_accumulates_only_up_to_burst() {
        let mut hedge = HedgePolicy::new(50);
        (0..1000).for_each(|_| hedge.record_latency(ms(5)));
        assert_eq!((0..100).filter(|_| hedge.try_acquire()).count(), BURST.into_usize());
    }
}
