//! The range assignor, which gives the same results as Kafka's.

use super::{Subscriber, subscribers_by_topic};
use crate::group::modern::partitions::{Partitions, of_topic};

pub(super) fn assign(members: &[Subscriber<'_>]) -> Vec<Partitions> {
    // Static members come first and are ordered by instance ID, so that a restart does not move their ranges.
    let mut order: Vec<usize> = (0..members.len()).collect();
    order.sort_by_key(|position| {
        let member = &members[*position];
        (member.instance_id.is_none(), member.instance_id, member.member_id)
    });
    let mut targets = vec![Partitions::new(); members.len()];
    for (topic, subscribers) in subscribers_by_topic(members, order) {
        let count = usize::try_from(topic.partitions).unwrap_or(0);
        let quota = count / subscribers.len();
        let extra = count % subscribers.len();
        let mut partitions = of_topic(topic.id, 0..topic.partitions);
        for (rank, member) in subscribers.into_iter().enumerate() {
            targets[member].extend(partitions.by_ref().take(quota + usize::from(rank < extra)));
        }
    }
    targets
}
