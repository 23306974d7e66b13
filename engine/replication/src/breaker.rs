//! A per-bucket circuit breaker. It opens after consecutive failures, and then admits single probe requests to detect
//! recovery.
//!
//! This module performs no I/O. Call [`CircuitBreaker::admit`] before each GET or PUT, and
//! [`CircuitBreaker::succeeded`] or [`CircuitBreaker::failed`] after it.
//!
//! At most one probe is in flight. Probes are at most [`super::limits::BREAKER_OPEN_DURATION_MAX`] apart, which bounds
//! the time to detect the end of an outage.

use std::time::Duration;

use sakia_rate_limiter::Backoff;

use super::limits::{BREAKER_FAILURES, BREAKER_OPEN_DURATION_MAX, BREAKER_OPEN_MIN};

#[derive(Clone, Copy, PartialEq, Eq, Debug)]
#[must_use]
pub enum Admission {
    Allowed,
    /// The request may be sent as a probe. Its outcome decides whether the breaker closes.
    Probe,
    /// The request must not be sent. `until` is the time of the next probe, or `None` if a probe is in flight.
    Rejected {
        until: Option<Duration>,
    },
}

#[derive(Clone, Copy, PartialEq, Eq, Debug)]
enum BreakerState {
    Closed { failures: u32 },
    Open { until: Duration },
    Probing,
}

/// Tracks the health of one bucket as seen from this broker.
#[derive(Clone, Debug)]
pub struct CircuitBreaker {
    state: BreakerState,
    /// For how long the breaker stays open the next time.
    backoff: Backoff,
}

impl Default for CircuitBreaker {
    fn default() -> Self {
        Self {
            state: BreakerState::Closed { failures: 0 },
            backoff: Backoff::new(BREAKER_OPEN_MIN, BREAKER_OPEN_DURATION_MAX),
        }
    }
}

impl CircuitBreaker {
    /// Decides whether a request may be sent now. A caller that gets `Probe` must report the outcome.
    pub fn admit(&mut self, now: Duration) -> Admission {
        match self.state {
            BreakerState::Closed { .. } => Admission::Allowed,
            BreakerState::Open { until } if now >= until => {
                self.state = BreakerState::Probing;
                Admission::Probe
            }
            BreakerState::Open { until } => Admission::Rejected { until: Some(until) },
            BreakerState::Probing => Admission::Rejected { until: None },
        }
    }

    /// Returns whether requests other than probes are rejected. Followers use direct replication during this time.
    pub fn is_open(&self) -> bool {
        !matches!(self.state, BreakerState::Closed { .. })
    }

    /// Returns the time of the next probe, or `None` if the breaker is closed or a probe is in flight.
    pub fn open_until(&self) -> Option<Duration> {
        match self.state {
            BreakerState::Open { until } => Some(until),
            BreakerState::Closed { .. } | BreakerState::Probing => None,
        }
    }

    /// Records a successful request and closes the breaker. A 404 counts as a success, because the bucket responded.
    pub fn succeeded(&mut self) {
        *self = Self::default();
    }

    /// Records a failure of the bucket or the network. Late failures of earlier requests do not extend the open period.
    pub fn failed(&mut self, now: Duration) {
        self.state = match self.state {
            BreakerState::Closed { failures } if failures + 1 < BREAKER_FAILURES => {
                BreakerState::Closed { failures: failures + 1 }
            }
            BreakerState::Closed { .. } | BreakerState::Probing => {
                BreakerState::Open { until: now + self.backoff.next_delay() }
            }
            open @ BreakerState::Open { .. } => open,
        };
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn ms(value: u64) -> Duration {
        Duration::from_millis(value)
    }

    fn opened() -> CircuitBreaker {
        let mut breaker = CircuitBreaker::default();
        for _ in 0..BREAKER_FAILURES {
            assert_eq!(breaker.admit(ms(0)), Admission::Allowed);
            breaker.failed(ms(0));
        }
        breaker
    }

    #[test]
    fn opens_only_after_consecutive_failures() {
        let mut breaker = CircuitBreaker::default();
        for _ in 0..10 * BREAKER_FAILURES {
            breaker.failed(ms(0));
            breaker.succeeded();
        }
        assert!(!breaker.is_open());
        assert!(opened().is_open());
    }

    #[test]
    fn admits_one_probe_and_closes_on_success() {
        let mut breaker = opened();
        assert_eq!(breaker.admit(ms(499)), Admission::Rejected { until: Some(ms(500)) });
        assert_eq!(breaker.admit(ms(500)), Admission::Probe);
        assert_eq!(breaker.admit(ms(501)), Admission::Rejected { until: None });
        breaker.succeeded();
        assert_eq!(breaker.admit(ms(502)), Admission::Allowed);
    }

    #[test]
    fn failed_probes_back_off_exponentially_up_to_limit() {
        let mut breaker = opened();
        let mut now = ms(0);
        let mut backoffs = Vec::new();
        for _ in 0..6 {
            let Admission::Rejected { until: Some(until) } = breaker.admit(now) else {
                panic!("breaker should be open")
            };
            backoffs.push(until - now);
            now = until;
            assert_eq!(breaker.admit(now), Admission::Probe);
            breaker.failed(now);
        }
        assert_eq!(backoffs, [ms(500), ms(1000), ms(2000), ms(4000), ms(5000), ms(5000)]);
    }
}
