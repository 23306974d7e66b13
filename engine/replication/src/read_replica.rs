//! Follower fetching (KIP-392): the leader's choice of a preferred read replica, and how a follower responds to
//! consumers.
//!
//! This module performs no I/O. A consumer never gets `OFFSET_OUT_OF_RANGE` because a follower lags, since it would
//! reset its position. A follower never serves records above the high watermark that the current leader reported (R25).

use std::collections::BTreeMap;
use std::time::Duration;

use sakia_protocol::ids::{BrokerId, Offset};

use super::leader::LeaderState;

/// How long the leader serves a consumer that returned from a replica. librdkafka ignores redirects for this long.
const STAY: Duration = Duration::from_mins(1);

/// The number of redirected consumers tracked per partition. At the limit, the one with the lowest connection id is
/// evicted and may be redirected again.
const SENT_AWAY_MAX: usize = 256;

/// Selects the preferred read replica for a consumer, or returns `None` if the leader should serve it.
///
/// The replica must be alive, in the ISR and in the consumer's rack, and must have the fetch offset. Ties go to the
/// highest end offset, and then to the lowest broker id.
pub fn preferred_replica<'a>(
    leader: &LeaderState,
    consumer_rack: &str,
    leader_rack: Option<&str>,
    asked: Offset,
    rack_of: impl Fn(BrokerId) -> Option<&'a str>,
) -> Option<BrokerId> {
    if consumer_rack.is_empty() || leader_rack == Some(consumer_rack) {
        return None;
    }
    let fits = |broker: BrokerId, end: Offset, log_start: Option<Offset>| {
        leader.isr().contains(&broker)
            && rack_of(broker) == Some(consumer_rack)
            && end >= asked
            && log_start.is_none_or(|start| start <= asked)
    };
    let candidates = leader.followers().iter().filter(|follower| follower.live_epoch().is_some());
    let ends = candidates.filter_map(|follower| Some((follower.broker, follower.end()?, follower.log_start())));
    let fitting = ends.filter(|(broker, end, log_start)| fits(*broker, *end, *log_start));
    fitting.min_by_key(|(broker, end, _)| (std::cmp::Reverse(*end), *broker)).map(|(broker, ..)| broker)
}

/// How a follower responds to a consumer fetch.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub enum FollowerRead {
    /// Serve the records below the high watermark, if there are any.
    Serve,
    /// Return `OFFSET_NOT_AVAILABLE` (78), because the leader may have the offset.
    NotAvailable,
    /// Return `OFFSET_OUT_OF_RANGE` (1), because the offset is below the log start offset.
    OutOfRange,
}

/// Decides how a follower responds to a consumer fetch at the given offset.
#[must_use]
pub fn follower_read(asked: Offset, log_start: Offset, high_watermark: Offset) -> FollowerRead {
    if asked < log_start {
        FollowerRead::OutOfRange
    } else if asked <= high_watermark {
        FollowerRead::Serve
    } else {
        FollowerRead::NotAvailable
    }
}

/// Tracks the consumers that the leader redirected to a replica.
///
/// A consumer that keeps returning with the same offset could not be served there, for example because of corruption or
/// a stalled disk. The leader then serves it, to break the redirect loop.
#[derive(Default, Debug)]
pub struct SentAway(BTreeMap<u64, Sent>);

#[derive(Debug)]
struct Sent {
    asked: Offset,
    came_back: CameBack,
}

#[derive(Debug)]
enum CameBack {
    No,
    Once,
    StaysUntil(Duration),
}

/// How the leader responds to a consumer that has a replica in its zone.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub enum Direction {
    /// Redirect the consumer to the replica.
    Away,
    /// Respond immediately without records. librdkafka sends one more fetch before it switches, and discards the
    /// result.
    AskAgain,
    /// Serve the consumer from the leader.
    Stay,
}

impl SentAway {
    /// Decides whether to redirect the consumer on connection `session` that fetches at the given offset.
    pub fn direct(&mut self, session: u64, asked: Offset, now: Duration) -> Direction {
        if let Some(sent) = self.0.get_mut(&session) {
            match sent.came_back {
                CameBack::StaysUntil(until) if now < until => return Direction::Stay,
                CameBack::No if sent.asked == asked => {
                    sent.came_back = CameBack::Once;
                    return Direction::AskAgain;
                }
                CameBack::Once if sent.asked == asked => {
                    sent.came_back = CameBack::StaysUntil(now + STAY);
                    return Direction::Stay;
                }
                _ => {}
            }
        }
        if self.0.len() >= SENT_AWAY_MAX && !self.0.contains_key(&session) {
            self.0.pop_first();
        }
        self.0.insert(session, Sent { asked, came_back: CameBack::No });
        Direction::Away
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use Direction::{AskAgain, Away, Stay};

    #[test]
    fn consumer_returning_with_same_offset_stays_on_leader_for_a_minute() {
        let mut sent = SentAway::default();
        let mut direct = |session, asked, second| sent.direct(session, Offset::new(asked), Duration::from_secs(second));
        assert_eq!(direct(1, 5, 0), Away, "first fetch");
        assert_eq!(direct(1, 5, 0), AskAgain, "the consumer may not have switched yet");
        assert_eq!(direct(1, 9, 10), Away, "the replica served the consumer");
        assert_eq!(direct(1, 9, 11), AskAgain);
        assert_eq!(direct(1, 9, 11), Stay, "the replica did not serve the consumer");
        assert_eq!(direct(2, 9, 11), Away, "another consumer");
        assert_eq!(direct(1, 30, 70), Stay);
        assert_eq!(direct(1, 30, 71), Away, "after a minute");
        assert_eq!(direct(1, 30, 72), AskAgain);
        assert_eq!(direct(1, 30, 72), Stay);
    }

    #[test]
    fn redirect_tracking_is_bounded() {
        let mut sent = SentAway::default();
        assert!((0..1000).all(|session| sent.direct(session, Offset::ZERO, Duration::ZERO) == Away));
        assert_eq!(sent.0.len(), SENT_AWAY_MAX);
        assert_eq!(sent.direct(999, Offset::ZERO, Duration::ZERO), AskAgain);
        assert_eq!(sent.direct(0, Offset::ZERO, Duration::ZERO), Away, "the entry was evicted");
    }
}
