//! Sets and removes replication throttles, with the same configs as `kafka-reassign-partitions`.

use std::collections::BTreeMap;

use sakia_client::ClientError;

use super::executor::Task;
use super::session::Session;

/// The topic keys that list the throttled replicas on the sending and on the receiving side.
pub(super) const THROTTLED_REPLICAS: [&str; 2] =
    ["leader.replication.throttled.replicas", "follower.replication.throttled.replicas"];

pub(super) const THROTTLED_RATES: [&str; 2] =
    ["leader.replication.throttled.rate", "follower.replication.throttled.rate"];

/// Sets the rate of every live broker, or removes it for `None`.
pub(super) fn set_rate(session: &mut Session, rate: Option<u64>) -> Result<(), ClientError> {
    session.alter_brokers(|_| true, &THROTTLED_RATES.map(|key| (key, rate.map(|rate| rate.to_string()))))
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
