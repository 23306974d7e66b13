//! The assignors, which distribute the partitions of the subscribed topics among the members.
//!
//! An assignor gives every partition to exactly one member that subscribes to its topic. Its result depends only on its
//! input.

mod range;
mod uniform;

#[cfg(test)]
mod tests;

use std::collections::BTreeMap;

use crate::group::metadata::TopicMetadata;
use crate::group::modern::partitions::Partitions;

/// An algorithm that computes target assignments.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub enum Assignor {
    /// Balances the total number of partitions per member and moves as few as possible.
    Uniform,
    /// Gives each member a contiguous range of every topic, so that equal partitions of different topics stay together.
    Range,
}

/// A member as an assignor sees it.
pub(super) struct Subscriber<'a> {
    pub(super) member_id: &'a str,
    pub(super) instance_id: Option<&'a str>,
    /// The subscribed topics. All members list them in the same order.
    pub(super) topics: Vec<TopicMetadata>,
    /// The member's previous target, which may contain partitions that it can no longer have.
    pub(super) previous: &'a Partitions,
}

impl Assignor {
    /// Returns the name with which clients ask for the assignor.
    pub fn name(self) -> &'static str {
        match self {
            Self::Uniform => "uniform",
            Self::Range => "range",
        }
    }

    /// Returns the target of each member, in the order of `members`.
    pub(super) fn assign(self, members: &[Subscriber<'_>]) -> Vec<Partitions> {
        match self {
            Self::Uniform => uniform::assign(members),
            Self::Range => range::assign(members),
        }
    }
}

/// Returns the positions of each topic's subscribers, in the given order of members.
fn subscribers_by_topic(
    members: &[Subscriber<'_>],
    order: impl IntoIterator<Item = usize>,
) -> BTreeMap<TopicMetadata, Vec<usize>> {
    let mut subscribers: BTreeMap<TopicMetadata, Vec<usize>> = BTreeMap::new();
    for member in order {
        members[member].topics.iter().for_each(|topic| subscribers.entry(*topic).or_default().push(member));
    }
    subscribers
}
