//! Follower fetching (KIP-392): the leader's choice of a preferred read replica, and how a follower responds to
//! consumers.
//!
//! This module performs no I/O. A follower never serves records above the high watermark that the current leader
//! reported (R25).

use std::cmp::Reverse;
use std::collections::BTreeMap;
use std::time::Duration;

use sakia_protocol::ids::{BrokerId, Offset};

use super::leader::LeaderState;
use super::progress::FollowerProgress;

/// How long the leader serves a consumer that returned from a replica. librdkafka ignores redirects for this long.
const STAY_ON_LEADER: Duration = Duration::from_mins(1);

/// The number of redirected consumers tracked per partition. At the limit, the leader serves further consumers until an
/// entry expires, because an untracked consumer that ignores redirects would never get records.
const REDIRECTS_MAX: usize = 256;

/// How long a redirected consumer has to return before its entry may be evicted.
const RETURN_TIMEOUT: Duration = Duration::from_secs(10);

/// Selects the preferred read replica for a consumer, or returns `None` if the leader should serve it.
///
/// The replica must be alive, in the ISR and in the consumer's rack, and must have the fetch offset. Ties go to the
/// highest end offset, and then to the lowest broker id.
pub fn preferred_replica<'a>(
    leader: &LeaderState,
    consumer_rack: &str,
    leader_rack: Option<&str>,
    fetch_offset: Offset,
    rack_of: impl Fn(BrokerId) -> Option<&'a str>,
) -> Option<BrokerId> {
    if consumer_rack.is_empty() || leader_rack == Some(consumer_rack) {
        return None;
    }
    let fits = |follower: &&FollowerProgress| {
        follower.live_epoch().is_some()
            && leader.isr().contains(&follower.broker)
            && rack_of(follower.broker) == Some(consumer_rack)
            && follower.end().is_some_and(|end| end >= fetch_offset)
            && follower.log_start().is_none_or(|start| start <= fetch_offset)
    };
    let candidates = leader.followers().iter().filter(fits);
    candidates.min_by_key(|follower| (Reverse(follower.end()), follower.broker)).map(|follower| follower.broker)
}

/// Tracks the consumers that the leader redirected to a replica.
///
/// A consumer that keeps returning with the same offset could not be served there, for example because of corruption or
/// a stalled disk, or it ignores redirects. The leader then serves it, to break the redirect loop.
///
/// A return proves nothing if there were no records to read: kafka-python returns after every response of a replica,
/// even an empty one. Such a consumer waits at the leader, and is redirected again when there are records.
#[derive(Default, Debug)]
pub struct RedirectTracker(BTreeMap<u64, RedirectEntry>);

#[derive(Debug)]
struct RedirectEntry {
    fetch_offset: Offset,
    /// Whether the leader had records at `fetch_offset` when it redirected the consumer.
    had_records: bool,
    returned: ReturnState,
    expires_at: Duration,
}

#[derive(Debug)]
enum ReturnState {
    No,
    Once,
    /// The leader serves the consumer until the entry expires.
    Stays,
}

/// How the leader responds to a consumer that has a replica in its zone.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub enum RedirectDecision {
    Redirect,
    /// Respond immediately without records. librdkafka sends one more fetch before it switches, and discards the
    /// result.
    RespondEmpty,
    Serve,
}

impl RedirectTracker {
    /// Decides whether to redirect the consumer on connection `session` that fetches at the given offset.
    /// `has_records` is whether the leader has records there that the consumer may read.
    pub fn decide(&mut self, session: u64, fetch_offset: Offset, has_records: bool, now: Duration) -> RedirectDecision {
        if let Some(sent) = self.0.get_mut(&session) {
            match sent.returned {
                ReturnState::Stays if now < sent.expires_at => return RedirectDecision::Serve,
                ReturnState::No if sent.fetch_offset == fetch_offset => {
                    sent.returned = ReturnState::Once;
                    sent.expires_at = now + RETURN_TIMEOUT;
                    return RedirectDecision::RespondEmpty;
                }
                ReturnState::Once if sent.fetch_offset == fetch_offset && !has_records => {
                    return RedirectDecision::Serve;
                }
                ReturnState::Once if sent.fetch_offset == fetch_offset && sent.had_records => {
                    sent.returned = ReturnState::Stays;
                    sent.expires_at = now + STAY_ON_LEADER;
                    return RedirectDecision::Serve;
                }
                _ => {}
            }
        }
        if self.0.len() >= REDIRECTS_MAX && !self.0.contains_key(&session) {
            self.0.retain(|_, sent| now < sent.expires_at);
            if self.0.len() >= REDIRECTS_MAX {
                return RedirectDecision::Serve;
            }
        }
        self.0.insert(
            session,
            RedirectEntry {
                fetch_offset,
                had_records: has_records,
                returned: ReturnState::No,
                expires_at: now + RETURN_TIMEOUT,
            },
        );
        RedirectDecision::Redirect
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use RedirectDecision::{Redirect, RespondEmpty, Serve};

    #[test]
    fn consumer_returning_with_same_offset_stays_on_leader_for_a_minute() {
        let mut sent = RedirectTracker::default();
        let mut direct = |session, fetch_offset, second| {
            sent.decide(session, Offset::new(fetch_offset), true, Duration::from_secs(second))
        };
        assert_eq!(direct(1, 5, 0), Redirect, "first fetch");
        assert_eq!(direct(1, 5, 0), RespondEmpty, "the consumer may not have switched yet");
        assert_eq!(direct(1, 9, 10), Redirect, "the replica served the consumer");
        assert_eq!(direct(1, 9, 11), RespondEmpty);
        assert_eq!(direct(1, 9, 11), Serve, "the replica did not serve the consumer");
        assert_eq!(direct(2, 9, 11), Redirect, "another consumer");
        assert_eq!(direct(1, 30, 70), Serve);
        assert_eq!(direct(1, 30, 71), Redirect, "after a minute");
        assert_eq!(direct(1, 30, 72), RespondEmpty);
        assert_eq!(direct(1, 30, 72), Serve);
    }

    #[test]
    fn any_number_of_consumers_that_ignore_redirects_is_served() {
        let mut sent = RedirectTracker::default();
        let mut count_served =
            || (0..1000).filter(|id| sent.decide(*id, Offset::ZERO, true, Duration::ZERO) == Serve).count();
        let untracked = 1000 - REDIRECTS_MAX;
        assert_eq!([count_served(), count_served(), count_served()], [untracked, untracked, 1000]);
        assert_eq!(sent.0.len(), REDIRECTS_MAX);
    }

    #[test]
    fn consumers_beyond_the_limit_are_redirected_once_earlier_ones_have_left() {
        let mut sent = RedirectTracker::default();
        let mut waiting: Vec<u64> = (0..1000).collect();
        for round in 0..4 {
            waiting.retain(|id| sent.decide(*id, Offset::ZERO, true, RETURN_TIMEOUT * round) != Redirect);
        }
        assert_eq!(waiting, [0_u64; 0]);
    }
}
