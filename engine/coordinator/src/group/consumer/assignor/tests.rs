use sakia_protocol::ids::Uuid;

use super::*;
use crate::group::modern::partitions::{by_topic, of_topic};
use crate::group::tests::Random;

fn topic(number: usize, partitions: usize) -> TopicMetadata {
    let id = Uuid::from_bytes(u128::try_from(number + 1).unwrap().to_be_bytes());
    TopicMetadata { id, partitions: i32::try_from(partitions).unwrap() }
}

/// Runs an assignor and checks that every partition has exactly one owner, which subscribes to it.
fn assign(assignor: Assignor, subscriptions: &[Vec<TopicMetadata>], previous: &[Partitions]) -> Vec<Partitions> {
    let none = Partitions::new();
    let ids: Vec<String> = (0..subscriptions.len()).map(|number| format!("{number:05}")).collect();
    let members = subscriptions.iter().zip(&ids).zip(0..).map(|((topics, member_id), at)| Subscriber {
        member_id,
        instance_id: None,
        topics: topics.clone(),
        previous: previous.get::<usize>(at).unwrap_or(&none),
    });
    let targets = assignor.assign(&members.collect::<Vec<_>>());
    let topics: BTreeMap<_, _> = subscriptions.iter().flatten().map(|topic| (topic.id, topic.partitions)).collect();
    let mut assigned: Vec<_> = targets.iter().flatten().copied().collect();
    assigned.sort_unstable();
    assert!(assigned.into_iter().eq(topics.into_iter().flat_map(|(id, count)| of_topic(id, 0..count))));
    for (target, topics) in targets.iter().zip(subscriptions) {
        assert!(target.iter().all(|key| topics.iter().any(|topic| topic.id == key.topic_id)));
    }
    targets
}

fn moves(before: &[Partitions], after: &[Partitions]) -> usize {
    before.iter().zip(after).map(|(before, after)| before.difference(after).count()).sum()
}

#[test]
fn range_keeps_equal_partitions_together_and_orders_static_members_first() {
    let topics = vec![topic(0, 5), topic(1, 5)];
    let none = Partitions::new();
    let members = [("a", None), ("b", Some("z")), ("c", Some("y"))].map(|(member_id, instance_id)| Subscriber {
        member_id,
        instance_id,
        topics: topics.clone(),
        previous: &none,
    });
    let ranges: Vec<_> = Assignor::Range.assign(&members).iter().map(by_topic).collect();
    let both = |range: &[i32]| vec![(topics[0].id, range.to_vec()), (topics[1].id, range.to_vec())];
    assert_eq!(ranges, [both(&[4]), both(&[2, 3]), both(&[0, 1])]);
}

#[test]
fn uniform_moves_the_fewest_partitions_when_subscriptions_are_equal() {
    let topics: Vec<_> = (0..20).map(|number| topic(number, 500 + number)).collect();
    let mut targets = Vec::new();
    for size in [1, 2, 3, 200, 201, 200, 7] {
        targets.truncate(size);
        let next = assign(Assignor::Uniform, &vec![topics.clone(); size], &targets);
        let quota = 10_190 / size;
        let extra = 10_190 % size;
        assert!(next.iter().all(|target| (quota..=quota + 1).contains(&target.len())), "{size} members");
        let excess: Vec<usize> = targets.iter().filter_map(|target| target.len().checked_sub(quota + 1)).collect();
        let fewest = excess.iter().sum::<usize>() + excess.len().saturating_sub(extra);
        assert_eq!(moves(&targets, &next), fewest, "{size} members");
        targets = next;
    }
}

#[test]
fn uniform_gives_a_new_member_a_part_of_every_topic() {
    let topics = vec![topic(0, 4), topic(1, 4)];
    let alone = assign(Assignor::Uniform, std::slice::from_ref(&topics), &[]);
    let shared = assign(Assignor::Uniform, &[topics.clone(), topics.clone()], &alone);
    assert_eq!(by_topic(&shared[1]), [(topics[0].id, vec![2, 3]), (topics[1].id, vec![2, 3])]);
}

#[test]
fn uniform_balances_any_subscriptions_and_then_moves_nothing() {
    let mut random = Random::new(1);
    let mut targets = Vec::new();
    for round in 0..500 {
        let topics: Vec<_> = (0..6).map(|number| topic(number, 1 + random.below(30))).collect();
        let subscriptions: Vec<Vec<_>> = (0..1 + random.below(9))
            .map(|_| topics.iter().copied().filter(|_| random.below(2) == 0).collect())
            .collect();
        assign(Assignor::Range, &subscriptions, &targets);
        targets = assign(Assignor::Uniform, &subscriptions, &targets);
        for (receiver, topics) in targets.iter().zip(&subscriptions) {
            let donors = targets.iter().filter(|donor| donor.len() > receiver.len() + 1);
            let could_move = donors.flatten().any(|key| topics.iter().any(|topic| topic.id == key.topic_id));
            assert!(!could_move, "round {round} is unbalanced");
        }
        assert_eq!(assign(Assignor::Uniform, &subscriptions, &targets), targets, "round {round}");
    }
}

#[test]
fn uniform_gives_a_partition_with_two_previous_owners_to_one() {
    let both: Partitions = of_topic(topic(0, 2).id, [0, 1]).collect();
    let targets = assign(Assignor::Uniform, &[vec![topic(0, 2)], vec![topic(0, 2)]], &[both.clone(), both]);
    assert_eq!((targets[0].len(), targets[1].len()), (1, 1));
}
