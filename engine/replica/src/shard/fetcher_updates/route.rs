//! Decides whether a set of follower partitions has fetchers on its own shard. This module performs no I/O.
//!
//! Records should arrive on the shard that appends them. References should arrive in one session per leader, because
//! each further session would cost control traffic across zones, and GETs of objects that another one has read (R26).
//! Even an idle session costs traffic. A set therefore has local fetchers only while it receives records and no
//! references.

use std::time::Duration;

use sakia_io::{Instant, WindowedSum};
use usize_cast::FromUsize;

/// A set is busy if it receives this many bytes of records within a second. That is about thirty times the traffic of
/// an idle session.
const BUSY_BYTES_MIN: usize = 16 << 10;

/// How long a set counts as busy afterwards, so that a load with pauses keeps its connections.
const BUSY_TIME: Duration = Duration::from_secs(10);

/// Which fetchers a set has.
#[derive(Clone, Copy, PartialEq, Eq, Default, Debug)]
pub(super) enum Route {
    #[default]
    Shared,
    /// The shared fetcher keeps the partitions while a local one connects, so that handshakes delay no records.
    Connecting {
        is_ready: bool,
    },
    Local,
}

/// The route of one set, and the recent traffic that decides it.
#[derive(Default)]
pub(super) struct RouteSelector {
    route: Route,
    recent_bytes: WindowedSum,
    busy_until: Instant,
    shared_until: Instant,
}

impl RouteSelector {
    /// Counts records that have come directly from the leader.
    pub(super) fn on_records(&mut self, bytes: usize, now: Instant) {
        if self.recent_bytes.add(u64::from_usize(bytes), now.as_duration()) >= u64::from_usize(BUSY_BYTES_MIN) {
            self.busy_until = now + BUSY_TIME;
        }
    }

    /// Keeps the set with the shared fetcher, however busy it is.
    pub(super) fn keep_shared_until(&mut self, until: Instant) {
        self.shared_until = until;
    }

    pub(super) fn on_local_connected(&mut self) {
        if let Route::Connecting { is_ready } = &mut self.route {
            *is_ready = true;
        }
    }

    pub(super) fn route(&self) -> Route {
        self.route
    }

    /// Changes the route if that is due, and returns the new one. The caller must start or update the fetchers.
    pub(super) fn advance(&mut self, is_local_useful: bool, now: Instant) -> Option<Route> {
        let wants_local = is_local_useful && (self.shared_until..self.busy_until).contains(&now);
        self.route = match (self.route, wants_local) {
            (Route::Shared, true) => Route::Connecting { is_ready: false },
            (Route::Connecting { is_ready: true }, true) => Route::Local,
            (Route::Connecting { .. } | Route::Local, false) => Route::Shared,
            (Route::Connecting { is_ready: false } | Route::Local, true) | (Route::Shared, false) => return None,
        };
        Some(self.route)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    const CONNECTING: Route = Route::Connecting { is_ready: false };

    fn at(millis: u64) -> Instant {
        Instant::from_duration(Duration::from_millis(millis))
    }

    #[test]
    fn trickle_of_records_stays_with_the_shared_fetcher() {
        let mut selector = RouteSelector::default();
        for millis in (0..60_000).step_by(100) {
            selector.on_records(1000, at(millis));
            assert_eq!(selector.advance(true, at(millis)), None);
        }
    }

    #[test]
    fn busy_set_is_local_from_its_connection_until_it_has_been_quiet_for_a_while() {
        let mut selector = RouteSelector::default();
        selector.on_records(BUSY_BYTES_MIN, at(5000));
        assert_eq!(selector.advance(false, at(5000)), None);
        assert_eq!([5000, 6000].map(|millis| selector.advance(true, at(millis))), [Some(CONNECTING), None]);
        selector.on_local_connected();
        selector.on_records(1, at(9000));
        let routes = [9000, 14_999, 15_000].map(|millis| selector.advance(true, at(millis)));
        assert_eq!(routes, [Some(Route::Local), None, Some(Route::Shared)]);
    }

    #[test]
    fn references_outweigh_any_amount_of_records() {
        let mut selector = RouteSelector::default();
        selector.on_records(1 << 30, at(0));
        assert_eq!(selector.advance(true, at(0)), Some(CONNECTING));
        selector.keep_shared_until(at(3000));
        let routes = [1000, 2999, 3000].map(|millis| selector.advance(true, at(millis)));
        assert_eq!(routes, [Some(Route::Shared), None, Some(CONNECTING)]);
    }
}
