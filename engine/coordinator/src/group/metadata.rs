//! The cluster metadata and the configs that groups depend on.
//!
//! A change of a topic is only noted here, in constant time. Each group catches up with the noted changes at its next
//! heartbeat, so a group without members costs nothing, and a regular expression is matched only against changes.

use std::collections::{BTreeSet, VecDeque};
use std::fmt;
use std::net::IpAddr;
use std::sync::Arc;
use std::time::Duration;

use sakia_protocol::ids::{PartitionIndex, TopicId, TopicIdPartition};

use super::consumer::ConsumerConfig;
use super::streams::StreamsConfig;

/// The number of topic changes that are remembered. A group that has missed more reads all topics again.
pub(crate) const TOPIC_CHANGES_MAX: usize = 4096;

/// The host's view of the cluster, which includes at least the changes that the host has reported.
///
/// The host calls [`crate::group::GroupCoordinator::on_topic_changed`] after a topic was created, extended or deleted.
pub trait MetadataSource: Send + Sync {
    fn topic(&self, name: &str) -> Option<TopicMetadata>;

    fn topic_name(&self, id: TopicId) -> Option<String>;

    /// Returns the topic names from `first` on, in ascending order.
    fn topic_names_from(&self, first: &str) -> Box<dyn Iterator<Item = String> + '_>;

    /// Returns whether the current step may match a regular expression against one more name. Once this is false, it
    /// stays false for the step, and each group continues at its next heartbeat.
    fn has_time_to_match(&self) -> bool;

    /// Returns a value that changes with every change of the metadata, including leaders and configs.
    fn version(&self) -> i64;

    /// Returns the rack of a partition's leader, if it has a leader with a rack.
    fn leader_rack(&self, partition: &TopicIdPartition) -> Option<String>;

    /// Returns the broker's config for a type of group with the overrides of one group.
    fn group_config(&self, group_type: GroupType, group_id: &str) -> EffectiveGroupConfig;

    fn consumer_config(&self) -> ConsumerConfig;

    fn streams_config(&self, group_id: &str) -> StreamsConfig;

    /// Returns a value that changes whenever the ACLs change, or `None` if there is no authorizer.
    fn acl_version(&self) -> Option<u64>;

    /// Returns those of `topics` that a client may not describe.
    fn denied_topics(&self, principal: &ClientPrincipal, topics: &BTreeSet<String>) -> BTreeSet<String>;
}

/// The identity to which ACLs apply.
#[derive(Clone, Debug)]
pub struct ClientPrincipal {
    /// The principal, in the form `type:name`.
    pub name: String,
    pub address: IpAddr,
}

/// What an assignment needs to know about a topic.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Debug)]
pub struct TopicMetadata {
    pub id: TopicId,
    pub partitions: i32,
}

/// The types of groups whose assignment the coordinator computes.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Debug)]
pub enum GroupType {
    /// KIP-848.
    Consumer,
    /// KIP-932.
    Share,
    /// KIP-1071.
    Streams,
}

impl GroupType {
    pub const ALL: [Self; 3] = [Self::Consumer, Self::Share, Self::Streams];

    /// Returns Kafka's name for the type, which is also the protocol type of its groups.
    pub const fn name(self) -> &'static str {
        match self {
            Self::Consumer => "consumer",
            Self::Share => "share",
            Self::Streams => "streams",
        }
    }
}

/// The configs that every [`GroupType`] has. Their keys start with the name of the type.
#[derive(Clone, Copy, Debug)]
pub struct EffectiveGroupConfig {
    /// The time without a heartbeat after which a member is removed (`*.session.timeout.ms`).
    pub session_timeout: Duration,
    /// The interval at which members must send heartbeats (`*.heartbeat.interval.ms`).
    pub heartbeat_interval: Duration,
    /// The least time between two target assignments (`*.assignment.interval.ms`).
    pub assignment_interval: Duration,
    /// The maximum number of members (`group.*.max.size`).
    pub max_size: usize,
}

/// A [`MetadataSource`] and the names of the topics that changed most recently.
#[derive(Default)]
pub(crate) struct TopicCatalog {
    source: Option<Arc<dyn MetadataSource>>,
    changed: VecDeque<String>,
    /// The number of changes so far.
    version: u64,
}

impl TopicCatalog {
    pub(crate) fn set_source(&mut self, source: Option<Arc<dyn MetadataSource>>) {
        self.source = source;
    }

    pub(crate) fn source(&self) -> &dyn MetadataSource {
        self.source.as_deref().expect("the host sets the metadata before each call")
    }

    pub(crate) fn note_change(&mut self, topic: &str) {
        if self.changed.len() == TOPIC_CHANGES_MAX {
            self.changed.pop_front();
        }
        self.changed.push_back(topic.to_owned());
        self.version += 1;
    }

    pub(crate) fn version(&self) -> u64 {
        self.version
    }

    /// Returns the topics that changed after `version`, or `None` if they are no longer remembered.
    pub(crate) fn changes_since(&self, version: u64) -> Option<impl Iterator<Item = &String>> {
        let count = usize::try_from(self.version - version).ok()?;
        Some(self.changed.range(self.changed.len().checked_sub(count)?..))
    }

    pub(crate) fn topic_id(&self, name: &str) -> Option<TopicId> {
        self.source().topic(name).map(|topic| topic.id)
    }

    /// Looks up a partition by topic name and index.
    pub(crate) fn partition(&self, topic: &str, index: i32) -> Option<TopicIdPartition> {
        let topic = self.source().topic(topic).filter(|topic| index < topic.partitions)?;
        Some(TopicIdPartition { topic_id: topic.id, partition: PartitionIndex::from_wire(index)? })
    }
}

impl fmt::Debug for TopicCatalog {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("TopicCatalog").field("version", &self.version).finish_non_exhaustive()
    }
}
