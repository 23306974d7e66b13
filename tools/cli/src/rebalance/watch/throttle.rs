//! Sets and removes the throttles of the watch loop, and leaves all others as they are.
//!
//! The loop keeps no state, so its throttles carry marks by which any later process recognizes them. In a topic's
//! lists, the broker ID has a leading zero, as in `3:012`. So has a rate, which also ends in [`MARK_DIGITS`].
//!
//! The rates are set as the cluster's defaults. That covers brokers that are down, and a broker's own rate prevails.

use std::collections::{BTreeMap, BTreeSet};

use sakia_admin::planner::Move;
use sakia_client::ClientError;
use usize_cast::FromUsize;

use crate::rebalance::session::Session;
use crate::rebalance::snapshot::Snapshot;
use crate::rebalance::throttle::{THROTTLED_RATES, THROTTLED_REPLICAS};

const MARK_DIGITS: u64 = 417;

const RATES: [&str; 3] = [THROTTLED_RATES[0], THROTTLED_RATES[1], "replica.alter.log.dirs.io.max.bytes.per.second"];

/// The index of a partition, and the brokers on which it is throttled.
type Listed<'a> = (i32, &'a [i32]);

/// A partition that is copied to other brokers.
pub(super) struct Transfer {
    /// The position in the snapshot.
    pub partition: usize,
    pub adding: Vec<i32>,
}

impl Transfer {
    pub(super) fn of(snapshot: &Snapshot, planned: &Move) -> Self {
        let mut adding = planned.replicas.clone();
        adding.retain(|id| !snapshot.current_replicas(planned.partition).contains(id));
        Self { partition: planned.partition, adding }
    }
}

/// Returns whether a watch loop has throttled the partition at this position.
pub(super) fn is_own(snapshot: &Snapshot, partition: usize) -> bool {
    let (topic, index) = snapshot.key(partition);
    let prefix = format!("{index}:");
    let lists = snapshot.throttled_topics.get(&topic).into_iter().flatten();
    lists.flat_map(|list| entries(list)).any(|entry| entry.starts_with(&prefix) && is_marked(&entry))
}

/// Returns the most that new records add to the throttled traffic of one broker. `moving` has the brokers and the
/// produce rate of each partition. Any of the brokers may lead, and then sends the records to all others.
pub(super) fn allowance(moving: impl IntoIterator<Item = (BTreeSet<i32>, u64)>) -> Option<u64> {
    let mut traffic = BTreeMap::<i32, u64>::new();
    for (brokers, rate) in moving {
        let copies = u64::from_usize(brokers.len().saturating_sub(1).max(1));
        for broker in brokers {
            let sum = traffic.entry(broker).or_default();
            *sum = sum.saturating_add(rate.saturating_mul(copies));
        }
    }
    traffic.into_values().max()
}

/// Returns the topics whose throttles cannot be changed, for example because the user lacks the permission.
pub(super) fn unalterable_topics(session: &mut Session, snapshot: &Snapshot) -> Result<BTreeSet<String>, ClientError> {
    let mut topics = Vec::from_iter(snapshot.cluster.partitions.iter().map(|partition| partition.topic.as_str()));
    topics.dedup();
    session.unalterable_topics(&topics, &THROTTLED_REPLICAS.map(|key| (key, Some("0:0".to_owned()))))
}

/// Makes `transfers` the only replicas that a watch loop throttles, in all topics but the `unalterable` ones.
pub(super) fn set_replicas(
    session: &mut Session,
    snapshot: &Snapshot,
    transfers: &[Transfer],
    unalterable: &BTreeSet<String>,
) -> Result<(), ClientError> {
    let mut wanted: BTreeMap<&str, [Vec<Listed<'_>>; 2]> =
        snapshot.throttled_topics.keys().map(|topic| (topic.as_str(), Default::default())).collect();
    for Transfer { partition: at, adding } in transfers {
        let partition = &snapshot.cluster.partitions[*at];
        let [sending, receiving] = wanted.entry(&partition.topic).or_default();
        sending.push((partition.index, snapshot.current_replicas(*at)));
        receiving.push((partition.index, adding));
    }
    let mut changes = Vec::new();
    for (topic, wanted) in wanted {
        let old = snapshot.throttled_topics.get(topic).cloned().unwrap_or_default().map(|list| entries(&list));
        let new = [0, 1].map(|side| with_own_entries(&old[side], &wanted[side]));
        if new != old && !unalterable.contains(topic) {
            let value = |side: usize| Some(Vec::from_iter(new[side].clone()).join(",")).filter(|it| !it.is_empty());
            changes.push((topic, [0, 1].map(|side| (THROTTLED_REPLICAS[side], value(side)))));
        }
    }
    if changes.is_empty() { Ok(()) } else { session.alter_topics(&changes) }
}

fn entries(list: &str) -> BTreeSet<String> {
    list.split(',').map(str::trim).filter(|entry| !entry.is_empty()).map(str::to_owned).collect()
}

fn is_marked(entry: &str) -> bool {
    entry.split_once(':').is_some_and(|(_, broker)| broker.starts_with('0') && broker != "0")
}

/// Replaces the marked entries of a list by the brokers of the `wanted` partitions.
fn with_own_entries(list: &BTreeSet<String>, wanted: &[Listed<'_>]) -> BTreeSet<String> {
    let mut new = list.clone();
    new.retain(|entry| !is_marked(entry));
    if !new.contains("*") {
        for (index, brokers) in wanted {
            new.extend(brokers.iter().map(|broker| format!("{index}:0{broker}")));
        }
    }
    new
}

/// Sets the cluster's default rates, or removes them for `None`. Unless `may_add` is set, a missing rate stays missing.
pub(super) fn set_rate(session: &mut Session, rate: Option<u64>, may_add: bool) -> Result<(), ClientError> {
    let current = session.run(|client| client.default_broker_configs(&RATES))?;
    let mut changes = Vec::new();
    for key in RATES {
        let current = current.get(key).map(String::as_str);
        if (may_add || current.is_some()) && needs_change(current, rate) {
            changes.push((key, rate.map(|rate| format!("0{}", mark(rate)))));
        }
    }
    if changes.is_empty() { Ok(()) } else { session.alter_broker_defaults(&changes) }
}

/// Returns a rate that is within 1,000 bytes per second of `rate` and fits into Kafka's `long`.
fn mark(rate: u64) -> u64 {
    rate.min(i64::MAX.unsigned_abs()) / 1000 * 1000 + MARK_DIGITS
}

/// Each change is a record in the metadata log, so a rate that is nearly right stays.
fn needs_change(current: Option<&str>, wanted: Option<u64>) -> bool {
    let Some(current) = current else { return wanted.is_some() };
    let own = current.strip_prefix('0').and_then(|rate| rate.parse().ok()).filter(|rate| *rate == mark(*rate));
    own.is_some_and(|own| wanted.is_none_or(|wanted| mark(wanted).abs_diff(own) > own / 20))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn entries_of_an_operator_outlast_those_of_the_loop() {
        for (original, expected) in
            [("", "1:04,1:05"), ("11:3, 2:0", "11:3,2:0,1:04,1:05"), ("1:4", "1:4,1:04,1:05"), ("*", "*")]
        {
            let during = with_own_entries(&entries(original), &[(1, &[4, 5])]);
            assert_eq!(during, entries(expected));
            assert_eq!(with_own_entries(&during, &[(1, &[4, 5])]), during);
            assert_eq!(with_own_entries(&during, &[]), entries(original));
        }
    }

    #[test]
    fn allowance_is_that_of_the_busiest_broker() {
        assert_eq!(allowance([([1, 2, 3].into(), 10), ([3, 4].into(), 5), ([5, 6, 7].into(), 12)]), Some(25));
        assert_eq!(allowance([]), None);
    }

    #[test]
    fn rate_of_an_operator_is_neither_changed_nor_removed() {
        for rate in ["1000000", "1000417", "417", "01000000", "0"] {
            assert!(!needs_change(Some(rate), None) && !needs_change(Some(rate), Some(5_000)), "{rate}");
        }
        let own = Some("01000417");
        assert!(needs_change(own, None) && needs_change(own, Some(2_000_000)) && !needs_change(own, Some(1_010_000)));
        assert!(needs_change(None, Some(1)) && !needs_change(None, None));
    }
}
