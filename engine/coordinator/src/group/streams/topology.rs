//! The topology of a group: its subtopologies, and the topics that they read and write.
//!
//! A client chooses the topology, so everything here and in `topic_check` takes time that is nearly linear in its size.

use std::collections::{BTreeMap, BTreeSet};

use sakia_protocol::api::error::ErrorCode;
use sakia_protocol::messages::streams_group_heartbeat::{self as wire, CopartitionGroup, Subtopology, TopicInfo};

use super::pairs_bytes;
use crate::group::modern::update::Rejection;
use crate::memory::{NAME_BYTES, names_bytes};

/// The estimated memory for a subtopology, apart from its ID and its topics.
const SUBTOPOLOGY_BYTES: usize = 256;

/// A topology whose structure is valid, so the number of partitions of each internal topic follows from the source
/// topics.
#[derive(Clone, PartialEq, Debug)]
pub(super) struct Topology {
    /// The subtopologies are sorted by [`sort_key`], because clients send them in any order.
    definition: wire::Topology,
    /// The position of the one subtopology that reads each source topic and each repartition topic.
    readers: BTreeMap<String, usize>,
    derivation_order: Vec<usize>,
    bytes: usize,
}

impl Topology {
    pub(super) fn new(mut definition: wire::Topology) -> Result<Self, Rejection> {
        definition.subtopologies.sort_by(|a, b| sort_key(&a.subtopology_id).cmp(&sort_key(&b.subtopology_id)));
        let subtopologies = &definition.subtopologies;
        if let Some(pair) = subtopologies.windows(2).find(|pair| pair[0].subtopology_id == pair[1].subtopology_id) {
            return Err(invalid_topology(format!("Subtopology {} is defined twice.", pair[0].subtopology_id)));
        }
        let mut readers = BTreeMap::new();
        for (position, subtopology) in subtopologies.iter().enumerate() {
            check_subtopology(subtopology)?;
            for topic in inputs(subtopology) {
                // A group has one offset for each partition, so only one task can read it.
                if readers.insert(topic.clone(), position).is_some() {
                    return Err(invalid_topology(format!("Topic {topic} is read more than once.")));
                }
            }
        }
        let derivation_order = derivation_order(subtopologies, &readers)?;
        // The index of the readers and the requests for missing topics take at most as much as the definition.
        let bytes = 2 * definition_bytes(&definition);
        Ok(Self { definition, readers, derivation_order, bytes })
    }

    pub(super) fn definition(&self) -> &wire::Topology {
        &self.definition
    }

    pub(super) fn epoch(&self) -> i32 {
        self.definition.epoch
    }

    pub(super) fn bytes(&self) -> usize {
        self.bytes
    }

    pub(super) fn subtopologies(&self) -> &[Subtopology] {
        &self.definition.subtopologies
    }

    pub(super) fn subtopology(&self, id: &str) -> Option<&Subtopology> {
        let position = self.subtopologies().binary_search_by(|it| sort_key(&it.subtopology_id).cmp(&sort_key(id)));
        position.ok().map(|position| &self.subtopologies()[position])
    }

    pub(super) fn reader_of(&self, topic: &str) -> Option<&Subtopology> {
        self.readers.get(topic).map(|position| &self.subtopologies()[*position])
    }

    /// Returns the subtopologies in an order in which each has an input whose number of partitions is known, because it
    /// is a source topic, is fixed, or is written by an earlier subtopology.
    pub(super) fn in_derivation_order(&self) -> impl Iterator<Item = &Subtopology> {
        self.derivation_order.iter().map(|position| &self.subtopologies()[*position])
    }

    /// Returns the topics that must exist before the tasks can run.
    pub(super) fn required_topics(&self) -> BTreeSet<String> {
        let changelogs = self.subtopologies().iter().flat_map(|it| &it.state_changelog_topics);
        self.readers.keys().chain(changelogs.map(|topic| &topic.name)).cloned().collect()
    }
}

/// Returns all topic names in a topology, with repetitions. A member must be allowed to describe them.
pub fn topic_names(topology: &wire::Topology) -> impl Iterator<Item = &String> {
    topology.subtopologies.iter().flat_map(|subtopology| {
        let changelogs = subtopology.state_changelog_topics.iter().map(|topic| &topic.name);
        inputs(subtopology).chain(&subtopology.repartition_sink_topics).chain(changelogs)
    })
}

/// Returns the source topics and the repartition topics that a subtopology reads.
pub(super) fn inputs(subtopology: &Subtopology) -> impl Iterator<Item = &String> {
    subtopology.source_topics.iter().chain(subtopology.repartition_source_topics.iter().map(|topic| &topic.name))
}

/// Returns the number of tasks of a subtopology, which is the number of partitions of its largest input.
pub(super) fn task_count(subtopology: &Subtopology, partitions: impl Fn(&str) -> Option<i32>) -> i32 {
    inputs(subtopology).filter_map(|topic| partitions(topic.as_str())).max().unwrap_or(0)
}

/// Returns whether the application has chosen the number of partitions of a repartition topic.
pub(super) fn is_fixed(topic: &TopicInfo) -> bool {
    topic.partitions > 0
}

/// Returns the topics that a co-partition group selects from a list, or `None` if a position is outside the list.
pub(super) fn select<'a, T>(topics: &'a [T], positions: &[i16]) -> Option<Vec<&'a T>> {
    positions.iter().map(|position| topics.get(usize::try_from(*position).ok()?)).collect()
}

/// Estimates the memory for the definition of a topology, which also exceeds the size of its record.
pub(super) fn definition_bytes(topology: &wire::Topology) -> usize {
    let group_bytes = |group: &CopartitionGroup| {
        let positions = [&group.source_topics, &group.source_topic_regex, &group.repartition_source_topics];
        positions.into_iter().map(|list| NAME_BYTES + size_of_val(list.as_slice())).sum::<usize>()
    };
    let subtopologies = topology.subtopologies.iter().map(|subtopology| {
        let internal = subtopology.repartition_source_topics.iter().chain(&subtopology.state_changelog_topics);
        let configs: usize = internal.map(|topic| pairs_bytes(&topic.topic_configs)).sum();
        let groups: usize = subtopology.copartition_groups.iter().map(group_bytes).sum();
        SUBTOPOLOGY_BYTES + subtopology.subtopology_id.len() + configs + groups
    });
    subtopologies.sum::<usize>() + names_bytes(topic_names(topology))
}

pub(super) fn invalid_topology(message: impl Into<String>) -> Rejection {
    Rejection::new(ErrorCode::StreamsInvalidTopology, message)
}

/// Kafka Streams numbers its subtopologies in the order in which the application defines them. This key keeps that
/// order, in which a topic is usually written before it is read.
fn sort_key(id: &str) -> (usize, &str) {
    (id.len(), id)
}

fn check_subtopology(subtopology: &Subtopology) -> Result<(), Rejection> {
    let is_valid = |group: &CopartitionGroup| {
        select(&subtopology.source_topics, &group.source_topics).is_some()
            && select(&subtopology.repartition_source_topics, &group.repartition_source_topics).is_some()
    };
    let problem = if inputs(subtopology).next().is_none() {
        "reads no topic"
    } else if subtopology.repartition_source_topics.iter().any(|topic| topic.partitions < 0) {
        "has a repartition topic with a negative number of partitions"
    } else if !subtopology.copartition_groups.iter().all(is_valid) {
        "has a co-partition group with a topic that it does not read"
    } else {
        return Ok(());
    };
    Err(invalid_topology(format!("Subtopology {} {problem}.", subtopology.subtopology_id)))
}

/// Computes [`Topology::in_derivation_order`].
///
/// Kafka goes through all subtopologies repeatedly, and handles each as soon as one of its inputs is known. The result
/// depends on that order and must match topics that exist already, so the queue is sorted by pass and position.
fn derivation_order(subtopologies: &[Subtopology], readers: &BTreeMap<String, usize>) -> Result<Vec<usize>, Rejection> {
    let has_known_input =
        |it: &Subtopology| !it.source_topics.is_empty() || it.repartition_source_topics.iter().any(is_fixed);
    let mut is_queued: Vec<bool> = subtopologies.iter().map(has_known_input).collect();
    let first_pass = (0..subtopologies.len()).filter(|position| is_queued[*position]);
    let mut queue: BTreeSet<(usize, usize)> = first_pass.map(|position| (0, position)).collect();
    let mut order = Vec::new();
    let mut written: BTreeSet<&String> = BTreeSet::new();
    while let Some((pass, position)) = queue.pop_first() {
        order.push(position);
        for topic in &subtopologies[position].repartition_sink_topics {
            written.insert(topic);
            if let Some(&reader) = readers.get(topic)
                && !is_queued[reader]
            {
                is_queued[reader] = true;
                queue.insert((pass + usize::from(reader < position), reader));
            }
        }
    }
    let mut repartition_topics = subtopologies.iter().flat_map(|it| &it.repartition_source_topics);
    match repartition_topics.find(|topic| !is_fixed(topic) && !written.contains(&topic.name)) {
        None => Ok(order),
        Some(TopicInfo { name, .. }) => Err(invalid_topology(format!(
            "The number of partitions of repartition topic {name} is unknown, because no source topic leads to it."
        ))),
    }
}
