//! Lines about connections that are closed for what they sent, or turned away: a few per second, however many there are.

use std::cell::Cell;
use std::net::SocketAddr;
use std::rc::Rc;
use std::time::Duration;

use sakia_io::{Class, Moment, now, sleep_until, spawn};
use tracing::warn;

/// Lines per second that bad connections may write to the log; the rest is counted and told in one line.
const BAD_CONNECTION_LINES_PER_SECOND: u32 = 5;

const SECOND: Duration = Duration::from_secs(1);

/// At most some lines per second about bad connections; the rest is counted and told when the second is over.
#[derive(Default)]
pub struct LineLimit {
    second: Cell<Option<Moment>>,
    lines: Cell<u32>,
    suppressed: Cell<u64>,
}

impl LineLimit {
    /// Logs that a connection was closed, unless too many were.
    pub fn warn(self: &Rc<Self>, peer: SocketAddr, reason: &str) {
        let now = now();
        let fresh = self.second.get().is_none_or(|begun| now - begun >= SECOND);
        if fresh {
            self.second.set(Some(now));
            self.lines.set(0);
        }
        if self.lines.get() >= BAD_CONNECTION_LINES_PER_SECOND {
            if self.suppressed.replace(self.suppressed.get() + 1) == 0 {
                self.tell_rest(self.second.get().expect("set above") + SECOND);
            }
            return;
        }
        self.lines.set(self.lines.get() + 1);
        let suppressed = self.suppressed.take();
        warn!(%peer, suppressed, "closed a connection: {reason}");
    }

    /// Tells at that moment what no line has told by then.
    fn tell_rest(self: &Rc<Self>, at: Moment) {
        let lines = self.clone();
        let rest = async move {
            sleep_until(at).await;
            match lines.suppressed.take() {
                0 => {}
                suppressed => warn!(suppressed, "closed more connections in the last second"),
            }
        };
        spawn(Class::Background, rest).detach();
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_last_bad_connections_of_a_flood_are_told_though_no_other_follows() {
        let world = sakia_io::sim::World::new(1);
        let machine = world.machine("broker");
        let future = async {
            let lines = Rc::new(LineLimit::default());
            for _ in 0..BAD_CONNECTION_LINES_PER_SECOND + 7 {
                lines.warn(SocketAddr::from(([10, 0, 0, 1], 5)), "not a Kafka request");
            }
            let untold = lines.suppressed.get();
            sakia_io::sleep(Duration::from_millis(1001)).await;
            (untold, lines.suppressed.get())
        };
        assert_eq!(world.block_on(&machine, Duration::from_secs(10), future).unwrap(), (7, 0));
    }
}
