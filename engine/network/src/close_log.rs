//! Rate-limited logging of connections that the server closes or turns away.

use std::cell::Cell;
use std::net::SocketAddr;
use std::rc::Rc;
use std::time::Duration;

use sakia_io::{LogRateLimiter, TaskPriority, now, sleep, spawn};
use tracing::warn;

/// The minimum interval between two messages.
const LOG_INTERVAL: Duration = Duration::from_millis(200);

/// Logs closed connections. Suppressed messages are counted and reported even if no further connection is closed.
pub(crate) struct CloseLog {
    limiter: LogRateLimiter,
    has_unreported: Cell<bool>,
}

impl Default for CloseLog {
    fn default() -> Self {
        Self { limiter: LogRateLimiter::new(LOG_INTERVAL), has_unreported: Cell::new(false) }
    }
}

impl CloseLog {
    /// Logs that the connection from `peer` was closed, subject to the rate limit.
    pub(crate) fn warn(self: &Rc<Self>, peer: SocketAddr, reason: &str) {
        if let Some(count) = self.limiter.record(1, now().as_duration()) {
            self.has_unreported.set(false);
            warn!(%peer, suppressed = count - 1, "closed a connection: {reason}");
        } else if !self.has_unreported.replace(true) {
            spawn(TaskPriority::Background, self.clone().report_suppressed()).detach();
        }
    }

    /// Logs the number of suppressed messages after the interval, unless a later message has reported it.
    async fn report_suppressed(self: Rc<Self>) {
        sleep(LOG_INTERVAL).await;
        if self.has_unreported.get()
            && let Some(suppressed) = self.limiter.record(0, now().as_duration())
        {
            self.has_unreported.set(false);
            warn!(suppressed, "closed more connections without logging each one");
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn suppressed_messages_at_the_end_of_a_burst_are_reported() {
        let world = sakia_io::sim::World::new(1);
        let machine = world.machine("broker");
        let future = async {
            let log = Rc::new(CloseLog::default());
            for _ in 0..8 {
                log.warn(SocketAddr::from(([10, 0, 0, 1], 5)), "not a Kafka request");
            }
            let had_unreported = log.has_unreported.get();
            sleep(LOG_INTERVAL * 3).await;
            (had_unreported, log.has_unreported.get(), log.limiter.record(0, now().as_duration()))
        };
        assert_eq!(world.block_on(&machine, Duration::from_secs(10), future).unwrap(), (true, false, Some(0)));
    }
}
