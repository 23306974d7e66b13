//! Lines about followers that get record bytes where references are the rule: when that begins, and when it has ended for good.
//!
//! Pure. While a bucket is tried again, a follower gets references for a few milliseconds and bytes for the next few; a line for each
//! change would hide all others. Counters are kept elsewhere, and see every change.

use std::collections::BTreeMap;
use std::time::Duration;

use sakia_protocol::ids::BrokerId;

/// How long references must have been given before the end of record bytes is told.
const STEADY: Duration = Duration::from_secs(2);

/// Followers whose record bytes were told to begin, each with the time from which it has had references only. Bounded by the replicas
/// of a partition.
#[derive(Default, Debug)]
pub(crate) struct ByteLines(BTreeMap<BrokerId, Option<Duration>>);

impl ByteLines {
    /// A follower gets bytes. Whether that is to be told.
    pub(crate) fn begin(&mut self, broker: BrokerId) -> bool {
        self.0.insert(broker, None).is_none()
    }

    /// A follower gets references again, or lacks nothing.
    pub(crate) fn end(&mut self, broker: BrokerId, now: Duration) {
        if let Some(since) = self.0.get_mut(&broker) {
            since.get_or_insert(now);
        }
    }

    /// The followers of which the end is to be told now.
    pub(crate) fn ended(&mut self, now: Duration) -> Vec<BrokerId> {
        let is_over = |since: &Option<Duration>| since.is_some_and(|since| now >= since + STEADY);
        self.0.extract_if(.., |_, since| is_over(since)).map(|(broker, _)| broker).collect()
    }

    /// The leadership ends, and with it what its followers get.
    pub(crate) fn forget(&mut self) {
        self.0.clear();
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_bucket_that_is_tried_again_and_again_is_one_beginning_and_one_end() {
        let mut lines = ByteLines::default();
        let broker = BrokerId::new(2);
        let mut told = Vec::new();
        for turn in 0..100 {
            let at = Duration::from_millis(turn * 20);
            if lines.begin(broker) {
                told.push((at, "begin"));
            }
            lines.end(broker, at + Duration::from_millis(10));
            told.extend(lines.ended(at).into_iter().map(|_| (at, "end")));
        }
        let last = Duration::from_millis(99 * 20 + 10);
        assert!(lines.ended(last + STEADY - Duration::from_millis(1)).is_empty());
        assert_eq!(lines.ended(last + STEADY), [broker]);
        assert_eq!(told, [(Duration::ZERO, "begin")]);
        assert!(lines.begin(broker), "the next outage");
    }
}
