//! The topics for which a share group may have state at the share coordinators.
//!
//! A topic is listed before any of its state is created, and until all of it is deleted. No state is therefore ever
//! forgotten, whenever a coordinator fails.

use std::collections::{BTreeMap, BTreeSet};

use sakia_protocol::ids::{TopicId, TopicIdPartition};

use crate::group::modern::partitions::of_topic;
use crate::memory::NAME_BYTES;

/// The estimated memory for a topic without partitions, apart from its name.
const TOPIC_BYTES: usize = 3 * NAME_BYTES;

/// The estimated memory for an initialized partition.
pub(super) const PARTITION_BYTES: usize = 12;

#[derive(Clone, PartialEq, Eq, Debug, Default)]
pub struct StateDirectory(pub BTreeMap<TopicId, TopicState>);

#[derive(Clone, PartialEq, Eq, Debug)]
pub struct TopicState {
    pub name: String,
    /// The partitions whose state is known to exist. The topic's other partitions may have state too.
    pub initialized: BTreeSet<i32>,
}

impl StateDirectory {
    /// Returns the partitions of a topic that can be assigned.
    pub(super) fn initialized(&self, topic_id: TopicId) -> impl Iterator<Item = TopicIdPartition> {
        of_topic(topic_id, self.0.get(&topic_id).into_iter().flat_map(|topic| topic.initialized.iter().copied()))
    }

    /// Lists a topic unless it is listed already.
    pub fn add(&mut self, topic_id: TopicId, name: &str) -> &mut TopicState {
        self.0.entry(topic_id).or_insert_with(|| TopicState { name: name.to_owned(), initialized: BTreeSet::new() })
    }

    pub(super) fn bytes(&self) -> usize {
        self.0.values().map(|topic| TOPIC_BYTES + topic.name.len() + topic.initialized.len() * PARTITION_BYTES).sum()
    }
}
