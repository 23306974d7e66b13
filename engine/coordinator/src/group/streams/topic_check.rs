//! Checks that the topics of a topology exist and have the numbers of partitions that it needs.
//!
//! 1. All source topics must exist.
//! 2. A repartition topic has a partition for each task that writes it, unless the application has fixed the number.
//! 3. Topics that are joined must be *co-partitioned*, so those repartition topics that can adapt to the others do.
//! 4. A changelog topic has a partition for each task of its subtopology.

use std::collections::BTreeMap;

use sakia_protocol::messages::create_topics::{CreatableTopic, CreatableTopicConfig};
use sakia_protocol::messages::streams_group_heartbeat::{CopartitionGroup, Status, Subtopology, TopicInfo};

use super::status::{INCORRECTLY_PARTITIONED_TOPICS, MISSING_INTERNAL_TOPICS, MISSING_SOURCE_TOPICS, list, status};
use super::topology::{Topology, is_fixed, select, task_count};

/// The replication factor with which `CreateTopics` asks for the broker's default.
const DEFAULT_REPLICATION_FACTOR: i16 = -1;

/// The reason why a group is not ready.
#[derive(Clone, Debug)]
pub(super) struct TopicProblem {
    pub(super) status: Status,
    /// The internal topics to create, if nothing else is wrong.
    pub(super) missing_topics: Vec<CreatableTopic>,
}

impl TopicProblem {
    fn new(code: i8, detail: String) -> Self {
        Self { status: status(code, detail), missing_topics: Vec::new() }
    }
}

/// The number of partitions that each input of a topology has or should have.
type PartitionCounts<'a> = BTreeMap<&'a str, i32>;

/// Checks the topics of a topology. `existing` returns the number of partitions of a topic that exists.
pub(super) fn check_topics(topology: &Topology, existing: impl Fn(&str) -> Option<i32>) -> Result<(), TopicProblem> {
    let mut counts = source_counts(topology, &existing)?;
    derive_repartition_counts(topology, &mut counts);
    let mut internal: BTreeMap<&str, (&TopicInfo, i32)> = BTreeMap::new();
    for subtopology in topology.subtopologies() {
        for group in &subtopology.copartition_groups {
            copartition(subtopology, group, &mut counts, &existing)?;
        }
        let tasks = task_count(subtopology, |topic| existing(topic).or(counts.get(topic).copied()));
        for topic in &subtopology.repartition_source_topics {
            internal.insert(&topic.name, (topic, counts[topic.name.as_str()]));
        }
        for topic in &subtopology.state_changelog_topics {
            internal.insert(&topic.name, (topic, tasks));
        }
    }
    let mut missing_topics = Vec::new();
    for (name, (topic, expected)) in internal {
        match existing(name) {
            None => missing_topics.push(creatable(topic, expected)),
            Some(found) if found == expected => {}
            Some(found) => {
                let detail = format!(
                    "Existing topic {name} has different number of partitions: expected {expected}, found {found}"
                );
                return Err(TopicProblem::new(INCORRECTLY_PARTITIONED_TOPICS, detail));
            }
        }
    }
    if missing_topics.is_empty() {
        return Ok(());
    }
    let names: Vec<&str> = missing_topics.iter().map(|topic| topic.name.as_str()).collect();
    let status = status(MISSING_INTERNAL_TOPICS, format!("Internal topics are missing: {}", list(&names, "topics")));
    Err(TopicProblem { status, missing_topics })
}

fn source_counts<'a>(
    topology: &'a Topology,
    existing: &impl Fn(&str) -> Option<i32>,
) -> Result<PartitionCounts<'a>, TopicProblem> {
    let mut counts = PartitionCounts::new();
    let mut missing = Vec::new();
    for topic in topology.subtopologies().iter().flat_map(|it| &it.source_topics).map(String::as_str) {
        if let Some(count) = existing(topic) {
            counts.insert(topic, count);
        } else {
            missing.push(topic);
        }
    }
    if missing.is_empty() {
        return Ok(counts);
    }
    missing.sort_unstable();
    Err(TopicProblem::new(MISSING_SOURCE_TOPICS, format!("Source topics {} are missing.", list(&missing, "topics"))))
}

fn derive_repartition_counts<'a>(topology: &'a Topology, counts: &mut PartitionCounts<'a>) {
    let topics = topology.subtopologies().iter().flat_map(|it| &it.repartition_source_topics);
    counts.extend(topics.filter(|topic| is_fixed(topic)).map(|topic| (topic.name.as_str(), topic.partitions)));
    for subtopology in topology.in_derivation_order() {
        let tasks = task_count(subtopology, |topic| counts.get(topic).copied());
        for topic in &subtopology.repartition_sink_topics {
            counts.entry(topic.as_str()).or_insert(tasks);
        }
    }
}

/// Gives the repartition topics of a group the number of partitions of its source topics. Without source topics, the
/// fixed repartition topics decide, and without those, the largest.
fn copartition<'a>(
    subtopology: &'a Subtopology,
    group: &CopartitionGroup,
    counts: &mut PartitionCounts<'a>,
    existing: &impl Fn(&str) -> Option<i32>,
) -> Result<(), TopicProblem> {
    let count = |topic: &str| existing(topic).unwrap_or(counts[topic]);
    let sources = select(&subtopology.source_topics, &group.source_topics).unwrap_or_default();
    let sources: PartitionCounts<'a> = sources.into_iter().map(|name| (name.as_str(), count(name))).collect();
    let mut fixed = PartitionCounts::new();
    let mut flexible = PartitionCounts::new();
    for topic in select(&subtopology.repartition_source_topics, &group.repartition_source_topics).unwrap_or_default() {
        let kind = if is_fixed(topic) { &mut fixed } else { &mut flexible };
        kind.insert(topic.name.as_str(), count(&topic.name));
    }
    let decided = common_count(if sources.is_empty() { &fixed } else { &sources })?;
    let Some(common) = decided.or(flexible.values().copied().max()) else { return Ok(()) };
    if let Some((name, partitions)) = fixed.iter().find(|(_, partitions)| **partitions != common) {
        let detail = format!(
            "Number of partitions [{partitions}] of repartition topic [{name}] doesn't match number of partitions \
             [{common}] of the source topic."
        );
        return Err(TopicProblem::new(INCORRECTLY_PARTITIONED_TOPICS, detail));
    }
    counts.extend(flexible.into_keys().map(|topic| (topic, common)));
    Ok(())
}

/// Returns the number of partitions that all of the topics have, or `None` if there are no topics.
fn common_count(topics: &PartitionCounts<'_>) -> Result<Option<i32>, TopicProblem> {
    let Some((first, &common)) = topics.first_key_value() else { return Ok(None) };
    let Some((other, count)) = topics.iter().find(|(_, count)| **count != common) else { return Ok(Some(common)) };
    let detail =
        format!("Following topics do not have the same number of partitions: [{{{first}={common}, {other}={count}}}]");
    Err(TopicProblem::new(INCORRECTLY_PARTITIONED_TOPICS, detail))
}

fn creatable(topic: &TopicInfo, num_partitions: i32) -> CreatableTopic {
    let configs = topic.topic_configs.iter();
    let configs = configs.map(|it| CreatableTopicConfig { name: it.key.clone(), value: Some(it.value.clone()) });
    CreatableTopic {
        name: topic.name.clone(),
        num_partitions,
        replication_factor: match topic.replication_factor {
            0 => DEFAULT_REPLICATION_FACTOR,
            chosen => chosen,
        },
        assignments: Vec::new(),
        configs: configs.collect(),
    }
}
