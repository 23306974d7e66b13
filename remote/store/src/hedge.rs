//! Decides when a slow request is hedged, that is, sent a second time.
//!
//! The caller reports latencies to [`HedgePolicy::record_latency`], and sends a duplicate if a request is still pending
//! after [`HedgePolicy::delay`]. This module performs no I/O.
//!
//! A token bucket limits hedges to `percent_max` percent of requests, plus a burst of `BURST`. This bounds the extra
//! load and cost when the store becomes slow for all requests.

use std::collections::VecDeque;
use std::time::Duration;

/// The number of recent latencies from which the percentile is computed.
const SAMPLES: usize = 256;

/// The minimum number of samples for a meaningful 95th percentile.
const SAMPLES_MIN: usize = 40;

/// The number of responses after which the percentile is recomputed.
const REFRESH: usize = 16;

/// The maximum number of hedges that can be sent in a burst.
const BURST: u64 = 4;

/// The minimum hedging delay. Shorter delays would react to scheduling noise.
const DELAY_MIN: Duration = Duration::from_millis(2);

/// Tracks the moving 95th percentile latency and the hedging budget for one kind of request.
#[derive(Clone, Debug)]
pub struct HedgePolicy {
    percent_max: u64,
    latencies: VecDeque<Duration>,
    since_refresh: usize,
    p95: Option<Duration>,
    /// The remaining budget, in hundredths of a request.
    tokens: u64,
}

impl HedgePolicy {
    /// Creates a policy that hedges at most `percent_max` percent of requests. Zero disables hedging.
    pub fn new(percent_max: u64) -> Self {
        Self { percent_max, latencies: VecDeque::new(), since_refresh: 0, p95: None, tokens: 0 }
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
            self.p95 = Some(sorted[sorted.len() * 95 / 100]);
        }
    }

    /// Returns how long to wait before hedging a new request, or `None` if it must not be hedged.
    pub fn delay(&self) -> Option<Duration> {
        if self.percent_max == 0 {
            return None;
        }
        Some(self.p95?.max(DELAY_MIN))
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
    use super::*;
    use usize_cast::IntoUsize;

    fn ms(number: u64) -> Duration {
        Duration::from_millis(number)
    }

    #[test]
    fn delay_tracks_moving_95th_percentile() {
        let mut hedge = HedgePolicy::new(5);
        assert_eq!(hedge.delay(), None, "there are no samples yet");
        for number in 0..400 {
            hedge.record_latency(if number % 10 == 0 { ms(40) } else { ms(5) });
        }
        assert_eq!(hedge.delay(), Some(ms(40)), "a tenth of the requests are slow, which sets the 95th percentile");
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
