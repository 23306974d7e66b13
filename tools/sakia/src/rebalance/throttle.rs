//! Sets and removes replication throttles, with the same configs as `kafka-reassign-partitions`.

use std::collections::BTreeMap;

use bytesize::ByteSize;
use sakia_client::ClientError;

use super::executor::Task;
use super::session::Session;

/// The topic keys that list the throttled replicas on the sending and on the receiving side.
pub(super) const THROTTLED_REPLICAS: [&str; 2] =
    ["leader.replication.throttled.replicas", "follower.replication.throttled.replicas"];

const THROTTLED_RATES: [&str; 2] = ["leader.replication.throttled.rate", "follower.replication.throttled.rate"];

/// Parses a rate in bytes per second, such as `50MB` or `50MB/s`.
pub(super) fn parse_rate(text: &str) -> Result<ByteSize, String> {
    let rate = text.trim_end_matches("/s").parse::<ByteSize>().ok();
    let rate = rate.filter(|rate| i64::try_from(rate.as_u64()).is_ok_and(|bytes| bytes > 0));
    rate.ok_or_else(|| "expected a positive number of bytes per second, such as 50MB".to_owned())
}

/// Sets the rate of every live broker, or removes it for `None`.
pub(super) fn set_rate(session: &mut Session, rate: Option<ByteSize>) -> Result<(), ClientError> {
    session.alter_brokers(|_| true, &THROTTLED_RATES.map(|key| (key, rate.map(|rate| rate.as_u64().to_string()))))
}

/// Applies the rate to the replicas that send and receive the data of `tasks`.
pub(super) fn add_replicas(session: &mut Session, tasks: &[Task]) -> Result<(), ClientError> {
    let mut lists: BTreeMap<&str, [Vec<String>; 2]> = BTreeMap::new();
    for task in tasks {
        for (list, brokers) in lists.entry(&task.topic).or_default().iter_mut().zip([&task.sources, &task.adding]) {
            list.extend(brokers.iter().map(|broker| format!("{}:{broker}", task.partition)));
        }
    }
    let changes = |lists: [Vec<String>; 2]| [0, 1].map(|side| (THROTTLED_REPLICAS[side], Some(lists[side].join(","))));
    session.alter_topics(&Vec::from_iter(lists.into_iter().map(|(topic, lists)| (topic, changes(lists)))))
}

/// Removes the throttled replicas of the topics.
pub(super) fn remove_replicas<'a>(
    session: &mut Session,
    topics: impl Iterator<Item = &'a str>,
) -> Result<(), ClientError> {
    let changes: BTreeMap<_, _> = topics.map(|topic| (topic, THROTTLED_REPLICAS.map(|key| (key, None)))).collect();
    if changes.is_empty() { Ok(()) } else { session.alter_topics(&Vec::from_iter(changes)) }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn rate_is_a_positive_size_with_an_optional_unit() {
        let parse = |text| parse_rate(text).map(|rate| rate.as_u64()).ok();
        assert_eq!(["1000", "50MB", "2MiB/s"].map(parse), [1000, 50_000_000, 2 << 20].map(Some));
        assert_eq!(["0", "-1", "fast", "", "18000000000000000000"].map(parse), [None; 5]);
    }
}
