//! The uniform assignor.
//!
//! 1. Members keep their previous partitions. If all have the same subscription, each keeps at most its equal share.
//! 2. Every other partition goes to the subscriber that has the fewest partitions.
//! 3. Within each topic, partitions move from the most to the least loaded subscriber while they differ by two or more.
//!
//! With equal subscriptions, step 3 has nothing to do, and the result has the fewest possible moves. A pass over all
//! topics takes time proportional to the subscriptions and partitions, times the logarithm of the number of members.

use std::cmp::Reverse;
use std::collections::{BTreeMap, BTreeSet, BinaryHeap};

use sakia_protocol::ids::TopicId;

use super::{Subscriber, subscribers_by_topic};
use crate::group::modern::partitions::{Partitions, by_topic, of_topic};

/// Bounds the time for step 3. Only long chains of overlapping subscriptions need more passes, and the next assignment
/// continues where this one has stopped.
const BALANCING_PASSES_MAX: usize = 16;

/// The assignment of one topic. Members are identified by their positions.
struct TopicAssignment {
    id: TopicId,
    subscribers: Vec<usize>,
    /// The partitions of each member that has any. Those that it would lose first come last.
    held: BTreeMap<usize, Vec<i32>>,
    is_assigned: Vec<bool>,
}

pub(super) fn assign(members: &[Subscriber<'_>]) -> Vec<Partitions> {
    let topics = subscribers_by_topic(members, 0..members.len()).into_iter().map(|(topic, subscribers)| {
        let is_assigned = vec![false; usize::try_from(topic.partitions).unwrap_or(0)];
        TopicAssignment { id: topic.id, subscribers, held: BTreeMap::new(), is_assigned }
    });
    let mut topics: Vec<TopicAssignment> = topics.collect();
    // Topics with few subscribers leave the least choice, so they are assigned first.
    topics.sort_by_key(|topic| topic.subscribers.len());
    let is_homogeneous = topics.iter().all(|topic| topic.subscribers.len() == members.len());
    let mut loads = retain(members, &mut topics, is_homogeneous);
    topics.iter_mut().for_each(|topic| topic.assign_remaining(&mut loads));
    let passes = if is_homogeneous { 0 } else { BALANCING_PASSES_MAX };
    for _ in 0..passes {
        if topics.iter_mut().map(|topic| topic.balance(&mut loads)).sum::<usize>() == 0 {
            break;
        }
    }
    let mut targets = vec![Partitions::new(); members.len()];
    for topic in topics {
        topic.held.into_iter().for_each(|(member, indexes)| targets[member].extend(of_topic(topic.id, indexes)));
    }
    targets
}

/// Gives members their previous partitions, and returns the number that each has.
fn retain(members: &[Subscriber<'_>], topics: &mut [TopicAssignment], is_homogeneous: bool) -> Vec<usize> {
    let positions: BTreeMap<TopicId, usize> = topics.iter().zip(0..).map(|(topic, at)| (topic.id, at)).collect();
    let total: usize = topics.iter().map(|topic| topic.is_assigned.len()).sum();
    let quota = total / members.len().max(1);
    let mut extra = total % members.len().max(1);
    let mut loads = vec![0; members.len()];
    for (member, load) in loads.iter_mut().enumerate() {
        // Ordering by rank within the topic makes a member that has too many give up a similar number of each topic.
        let mut candidates = Vec::new();
        for (topic_id, indexes) in by_topic(members[member].previous) {
            let position =
                positions.get(&topic_id).filter(|at| topics[**at].subscribers.binary_search(&member).is_ok());
            if let Some(position) = position {
                candidates.extend(indexes.into_iter().enumerate().map(|(rank, index)| (rank, *position, index)));
            }
        }
        candidates.sort_unstable();
        let limit = if is_homogeneous { quota + extra.min(1) } else { total };
        for (_, position, index) in candidates {
            if *load < limit && topics[position].claim(member, index) {
                *load += 1;
            }
        }
        extra = extra.saturating_sub(usize::from(*load > quota));
    }
    loads
}

impl TopicAssignment {
    /// Gives a partition to a member, unless it does not exist or has an owner.
    fn claim(&mut self, member: usize, index: i32) -> bool {
        let is_assigned = usize::try_from(index).ok().and_then(|index| self.is_assigned.get_mut(index));
        let is_available = is_assigned.is_some_and(|is_assigned| !std::mem::replace(is_assigned, true));
        if is_available {
            self.held.entry(member).or_default().push(index);
        }
        is_available
    }

    fn assign_remaining(&mut self, loads: &mut [usize]) {
        let mut by_load: BinaryHeap<_> = self.subscribers.iter().map(|at| Reverse((loads[*at], *at))).collect();
        for (index, _) in (0..).zip(&self.is_assigned).filter(|(_, is_assigned)| !**is_assigned) {
            let mut least = by_load.peek_mut().expect("every topic has a subscriber");
            let Reverse((load, member)) = &mut *least;
            *load += 1;
            loads[*member] = *load;
            self.held.entry(*member).or_default().push(index);
        }
    }

    /// Returns the number of partitions that it has moved.
    fn balance(&mut self, loads: &mut [usize]) -> usize {
        let mut donors: BTreeSet<(usize, usize)> = self.held.keys().map(|at| (loads[*at], *at)).collect();
        let mut receivers: BTreeSet<(usize, usize)> = self.subscribers.iter().map(|at| (loads[*at], *at)).collect();
        let mut moved = 0;
        while let (Some(&(most, donor)), Some(&(least, receiver))) = (donors.last(), receivers.first())
            && most > least + 1
        {
            let indexes = self.held.get_mut(&donor).expect("every donor has partitions");
            let index = indexes.pop().expect("every donor has partitions");
            if indexes.is_empty() {
                self.held.remove(&donor);
            }
            self.held.entry(receiver).or_default().push(index);
            for (member, load) in [(donor, most - 1), (receiver, least + 1)] {
                donors.remove(&(loads[member], member));
                receivers.remove(&(loads[member], member));
                loads[member] = load;
                donors.extend(self.held.contains_key(&member).then_some((load, member)));
                receivers.insert((load, member));
            }
            moved += 1;
        }
        moved
    }
}
