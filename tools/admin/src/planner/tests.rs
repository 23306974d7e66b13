//! Tests of typical plans, and of the properties that every plan has in random clusters.

use std::collections::{BTreeMap, BTreeSet};

use sakia_io::sim::World;
use sakia_metadata::replica_sets::replica_sets;
use usize_cast::{FromUsize, IntoUsize};

use super::*;

const GIB: u64 = 1 << 30;

/// Returns a cluster without partitions. Broker N is in the rack that the Nth character names, or in none for `-`.
fn brokers(racks: &str) -> Cluster {
    let broker = |(id, rack)| Broker { id, rack: (rack != '-').then(|| String::from(rack)), role: Role::Target };
    Cluster { brokers: (0..).zip(racks.chars()).map(broker).collect(), partitions: Vec::new() }
}

fn add_topic(cluster: &mut Cluster, topic: &str, count: i32, bytes: u64, replicas: impl Fn(i32) -> Vec<i32>) {
    cluster.partitions.extend((0..count).map(|index| Partition {
        topic: topic.to_owned(),
        index,
        replicas: replicas(index),
        bytes,
        uses_remote_wal: !topic.starts_with("__"),
        ..Partition::default()
    }));
}

/// Places three replicas on consecutive brokers among the first `brokers`, as the controller does.
fn ring(brokers: i32) -> impl Fn(i32) -> Vec<i32> {
    move |index| (index..index + 3).map(|broker| broker % brokers).collect()
}

/// Returns the sum of `measure` for each broker. It is called with each partition and the position of the replica.
fn totals(cluster: &Cluster, measure: impl Fn(&Partition, usize) -> u64) -> Vec<u64> {
    let mut totals: BTreeMap<i32, u64> = cluster.brokers.iter().map(|broker| (broker.id, 0)).collect();
    for partition in &cluster.partitions {
        for (slot, id) in partition.replicas.iter().enumerate() {
            *totals.get_mut(id).unwrap() += measure(partition, slot);
        }
    }
    totals.into_values().collect()
}

fn bytes(cluster: &Cluster) -> Vec<u64> {
    totals(cluster, |partition, _| partition.bytes)
}

fn leaders(cluster: &Cluster) -> Vec<u64> {
    totals(cluster, |_, slot| u64::from(slot == 0))
}

fn links(cluster: &Cluster) -> usize {
    Layout::new(cluster).link_count()
}

fn moved_bytes(cluster: &Cluster, moves: &[Move]) -> u64 {
    let added = moves.iter().flat_map(|Move { partition, replicas }| {
        let before = &cluster.partitions[*partition];
        replicas.iter().filter(|id| !before.replicas.contains(id)).map(|_| before.bytes)
    });
    added.sum()
}

#[track_caller]
fn assert_even(totals: &[u64]) {
    let least = *totals.iter().min().unwrap();
    let most = *totals.iter().max().unwrap();
    assert!((most - least) * 10 <= most || most - least <= 1, "{totals:?}");
}

/// Returns the cluster after its plan, and checks that a second plan is empty.
#[track_caller]
fn balanced(cluster: &Cluster) -> Cluster {
    let after = cluster.after(&rebalance(cluster));
    assert_eq!(rebalance(&after), [], "the second plan must be empty");
    after
}

#[test]
fn balanced_cluster_has_an_empty_plan() {
    assert_eq!(rebalance(&Cluster::default()), []);
    for racks in ["------", "abcabc"] {
        let mut cluster = brokers(racks);
        add_topic(&mut cluster, "orders", 61, GIB, ring(6));
        add_topic(&mut cluster, "__consumer_offsets", 50, 0, ring(6));
        assert_eq!(rebalance(&cluster), []);
    }
}

#[test]
fn new_brokers_get_their_share_and_little_else_moves() {
    for (racks, old) in [("----", 3), ("-------", 6), ("abcabc", 3), ("abcabcabc", 6), ("abcabcabcabcabc", 12)] {
        let mut cluster = brokers(racks);
        add_topic(&mut cluster, "orders", 1260, GIB, ring(old));
        let after = balanced(&cluster);
        assert_even(&bytes(&after));
        assert_even(&leaders(&after));
        let needed: u64 = bytes(&after)[usize::try_from(old).unwrap()..].iter().sum();
        let moved = moved_bytes(&cluster, &rebalance(&cluster));
        assert!(moved * 10 <= needed * 15, "{racks}: {moved} bytes move, but {needed} would be enough");
        assert_eq!(links(&after), racks.len() * 2, "{racks}: each leader should have two follower brokers");
    }
}

/// Adds a topic to the first `count` brokers as the controller does, which keeps the existing links.
fn place_topic(cluster: &mut Cluster, count: usize, partitions: i32, replication: usize, bytes: u64) {
    let layout = Layout::new(cluster);
    let racks = Vec::from_iter((0..count).map(|broker| layout.rack(broker)));
    let sets = replica_sets(&racks, &Vec::from_iter(0..count), replication, |leader, to| layout.link(leader, to));
    let first = cluster.partitions.len();
    add_topic(cluster, "orders", partitions, bytes, |index| {
        let set = &sets[(first + usize::try_from(index).unwrap()) % count];
        set.iter().map(|&broker| i32::try_from(broker).unwrap()).collect()
    });
}

/// Rebalances the cluster, and returns the share of the data that has moved and the resulting fan-out.
fn apply_plan(cluster: &mut Cluster) -> (f64, f64) {
    let moves = rebalance(cluster);
    let moved = moved_bytes(cluster, &moves) as f64 / bytes(cluster).iter().sum::<u64>() as f64;
    *cluster = cluster.after(&moves);
    (moved, cluster.fan_out().unwrap().mean)
}

/// Checks the growth to `count` brokers by one broker in each of three racks, and the removal of three others.
fn check_growth_and_removal(count: usize, partitions: i32) {
    let ideal = 3.0 / count as f64;
    for (factors, lowest) in [([3, 3], 2.0), ([2, 2], 1.0), ([3, 2], 2.0)] {
        let mut cluster = brokers(&"abc".repeat(count / 3));
        for factor in factors {
            place_topic(&mut cluster, count - 3, partitions / 2, factor, GIB);
        }
        let (moved, fan_out) = apply_plan(&mut cluster);
        assert!(moved <= ideal * 1.1 && fan_out == lowest, "{factors:?}: {moved} moved, fan-out {fan_out}");
        assert_even(&bytes(&cluster));
        assert_even(&leaders(&cluster));

        for broker in [0, 4, 8] {
            cluster.brokers[broker].role = Role::Drain;
        }
        cluster = cluster.after(&drain(&cluster).unwrap());
        let (moved, fan_out) = apply_plan(&mut cluster);
        assert!(moved <= ideal * 2.0 && fan_out == lowest, "{factors:?}: {moved} moved, fan-out {fan_out}");
    }
}

#[test]
fn growth_and_removal_keep_the_lowest_fan_out() {
    check_growth_and_removal(15, 900);
}

#[test]
#[ignore = "slow"]
fn growth_to_ninety_brokers_and_removal_keep_the_lowest_fan_out() {
    check_growth_and_removal(90, 20_000);
}

#[test]
#[ignore = "slow"]
fn stepwise_growth_with_new_topics_of_different_sizes_moves_little_more_than_the_share_of_the_new_brokers() {
    let mut cluster = Cluster::default();
    for count in (6..=90).step_by(3) {
        cluster.brokers = brokers(&"abc".repeat(count / 3)).brokers;
        for size in 1..=3 {
            place_topic(&mut cluster, count, 230, 3, size * size * GIB);
        }
        assert_eq!(cluster.fan_out().unwrap().mean, 2.0);
        let (moved, fan_out) = apply_plan(&mut cluster);
        assert!(moved <= 1.3 * 3.0 / count as f64 && fan_out == 2.0, "{count}: {moved} moved, fan-out {fan_out}");
    }
}

#[test]
#[ignore = "slow"]
fn racks_of_different_sizes_cost_about_one_more_follower_broker() {
    let mut cluster = brokers(&("abc".repeat(25) + "ababababaaaa"));
    place_topic(&mut cluster, 87, 20_000, 3, GIB);
    let (_, fan_out) = apply_plan(&mut cluster);
    assert!(fan_out < 3.2, "{fan_out}");
    let in_last_rack = bytes(&cluster).into_iter().skip(2).step_by(3).take(25);
    assert_even(&Vec::from_iter(in_last_rack));
}

#[test]
fn resized_topic_spans_as_many_racks_as_possible_and_keeps_its_leaders() {
    let mut cluster = brokers("abcabc");
    add_topic(&mut cluster, "orders", 60, GIB, |index| vec![index % 6]);
    add_topic(&mut cluster, "other", 6, GIB, ring(6));
    for factor in [3, 5, 3, 2, 1] {
        let after = cluster.after(&resize(&cluster, "orders", factor).unwrap());
        for (old, new) in cluster.partitions.iter().zip(&after.partitions) {
            let count = if new.topic == "orders" { factor } else { 3 };
            let racks = BTreeSet::from_iter(new.replicas.iter().map(|id| id % 3)).len();
            let kept = new.replicas.iter().filter(|id| old.replicas.contains(id)).count();
            assert_eq!((new.replicas.len(), racks, kept), (count, count.min(3), count.min(old.replicas.len())));
            assert_eq!(new.replicas[0], old.replicas[0]);
        }
        assert_even(&bytes(&after));
        cluster = after;
    }
    assert!(resize(&cluster, "orders", 7).is_err());
}

#[test]
fn resized_topic_leaves_and_avoids_brokers_that_are_not_targets() {
    let mut cluster = brokers("----");
    cluster.brokers[0].role = Role::Keep;
    add_topic(&mut cluster, "orders", 1, GIB, ring(4));
    assert_eq!(resize(&cluster, "orders", 2).unwrap()[0].replicas, [1, 2]);
    cluster.brokers[3].role = Role::Keep;
    assert_eq!(resize(&cluster, "orders", 4), Err(TooFewBrokers { partition: 0 }));
}

#[test]
fn fourth_broker_shares_the_replicas_of_its_rack_and_a_quarter_of_the_leaders() {
    let mut cluster = brokers("abca");
    add_topic(&mut cluster, "orders", 12, GIB, ring(3));
    let after = balanced(&cluster);
    assert_eq!((bytes(&after), leaders(&after)), ([6, 12, 12, 6].map(|count| count * GIB).to_vec(), vec![3; 4]));
}

#[test]
fn empty_and_internal_topics_are_each_spread_by_count() {
    let mut cluster = brokers("----");
    let topics = [("full", 8, GIB), ("empty", 8, 0), ("__consumer_offsets", 48, 100)];
    topics.iter().for_each(|&(topic, count, bytes)| add_topic(&mut cluster, topic, count, bytes, ring(3)));
    let after = balanced(&cluster);
    for (topic, ..) in topics {
        assert_even(&totals(&after, |partition, _| u64::from(partition.topic == topic)));
        assert_even(&totals(&after, |partition, slot| u64::from(partition.topic == topic && slot == 0)));
    }
}

#[test]
fn bytes_are_evened_out_although_the_counts_are_equal() {
    let mut cluster = brokers("--");
    add_topic(&mut cluster, "big", 4, 10 * GIB, |_| vec![0]);
    add_topic(&mut cluster, "small", 4, GIB, |_| vec![1]);
    assert_eq!(bytes(&balanced(&cluster)), [22 * GIB; 2]);
}

#[test]
fn small_changes_of_size_cause_no_further_moves() {
    let mut cluster = brokers("-----");
    add_topic(&mut cluster, "orders", 500, GIB, ring(4));
    let mut after = balanced(&cluster);
    after.partitions.iter_mut().filter(|it| it.replicas.contains(&0)).for_each(|it| it.bytes += GIB / 25);
    assert_eq!(rebalance(&after), []);
}

#[test]
fn leaders_pass_through_other_brokers_and_move_no_data() {
    let mut cluster = brokers("----");
    for (topic, replicas) in [("a", [0, 1]), ("b", [1, 2]), ("c", [2, 3]), ("d", [0, 3])] {
        add_topic(&mut cluster, topic, 1, 0, |_| replicas.to_vec());
    }
    cluster.partitions[3].is_pinned = true;
    assert_eq!(leaders(&balanced(&cluster)), [1; 4]);
    assert_eq!(totals(&balanced(&cluster), |_, _| 1), [2; 4]);
}

#[test]
fn scattered_followers_are_consolidated_only_if_they_download_wal_objects() {
    let mut cluster = brokers("abcabcabc");
    let scattered =
        |index: i32| vec![index % 9, (index + 1 + index / 9 % 3 * 3) % 9, (index + 2 + index / 27 % 3 * 3) % 9];
    add_topic(&mut cluster, "orders", 162, GIB, scattered);
    let after = balanced(&cluster);
    assert_eq!((links(&cluster), links(&after)), (54, 18));
    assert_even(&bytes(&after));
    cluster.partitions.iter_mut().for_each(|partition| partition.uses_remote_wal = false);
    assert_eq!(rebalance(&cluster), []);
}

#[test]
fn leaders_move_into_the_preferred_rack_and_are_spread_within_it() {
    let mut cluster = brokers("abcc");
    add_topic(&mut cluster, "orders", 12, GIB, |_| vec![0, 1]);
    cluster.partitions.iter_mut().for_each(|partition| partition.leader_racks = "x,c,a".to_owned());
    assert_eq!(leaders(&balanced(&cluster)), [0, 0, 6, 6]);
}

#[test]
fn drain_moves_only_the_replicas_of_the_broker_and_keeps_them_in_their_rack() {
    let mut cluster = brokers("abcabcabc");
    add_topic(&mut cluster, "orders", 90, GIB, ring(9));
    cluster.brokers[0].role = Role::Drain;
    let moves = drain(&cluster).unwrap();
    assert_eq!(moved_bytes(&cluster, &moves), 30 * GIB);
    let after = bytes(&cluster.after(&moves));
    assert_eq!((after[0], after[3] + after[6]), (0, 90 * GIB));
    assert_even(&[after[3], after[6]]);
}

#[test]
fn drain_is_rejected_if_the_replication_factor_cannot_be_kept() {
    let mut cluster = brokers("abca");
    add_topic(&mut cluster, "pair", 1, GIB, |_| vec![0, 1]);
    add_topic(&mut cluster, "triple", 1, 0, ring(3));
    cluster.brokers[0].role = Role::Drain;
    cluster.brokers[3].role = Role::Keep;
    assert_eq!(drain(&cluster), Err(TooFewBrokers { partition: 1 }));
}

fn random_cluster(seed: u64, brokers_max: u64, partitions: u64) -> Cluster {
    let mut random = World::new(seed).random();
    let mut below = move |bound: u64| random.next_u64() % bound;
    let count = brokers_max - below(brokers_max.min(8));
    let racks = 1 + below(4);
    let rack = |number: u64| char::from(b"-abc"[number.into_usize()]);
    let mut cluster = brokers(&(0..count).map(|_| rack(below(racks))).collect::<String>());
    for broker in &mut cluster.brokers {
        broker.role = [Role::Keep, Role::Drain].get(below(12).into_usize()).copied().unwrap_or(Role::Target);
    }
    let occupied = count - below(count.div_ceil(3));
    for index in 0..partitions {
        let mut replicas = Vec::new();
        let wanted = (1 + below(4)).min(occupied);
        while u64::from_usize(replicas.len()) < wanted {
            let id = i32::try_from(below(occupied)).unwrap();
            replicas.extend(Some(id).filter(|id| !replicas.contains(id)));
        }
        cluster.partitions.push(Partition {
            topic: if below(5) == 0 { "__consumer_offsets" } else { "orders" }.to_owned(),
            index: i32::try_from(index).unwrap(),
            replicas,
            bytes: below(GIB) >> (below(4) * below(10)),
            leader_racks: if below(6) == 0 { "b,a" } else { "" }.to_owned(),
            uses_remote_wal: below(4) > 0,
            is_pinned: below(30) == 0,
        });
    }
    cluster
}

/// Checks what holds for the moves of every plan.
fn check_moves(cluster: &Cluster, moves: &[Move], seed: u64) {
    let broker = |id: &i32| &cluster.brokers[usize::try_from(*id).unwrap()];
    for Move { partition, replicas } in moves {
        let before = &cluster.partitions[*partition];
        let old = BTreeSet::from_iter(&before.replicas);
        let new = BTreeSet::from_iter(replicas);
        assert!(!before.is_pinned && before.replicas != *replicas, "seed {seed}");
        assert_eq!((new.len(), replicas.len()), (old.len(), old.len()), "seed {seed}");
        assert!(new.difference(&old).all(|id| broker(id).role == Role::Target), "seed {seed}");
        assert!(old.difference(&new).all(|id| broker(id).role != Role::Keep), "seed {seed}");
    }
}

#[test]
fn random_plans_are_valid_respect_racks_and_are_final() {
    for seed in 0..400 {
        let cluster = random_cluster(seed, 9, seed % 80);
        let moves = rebalance(&cluster);
        check_moves(&cluster, &moves, seed);
        let after = cluster.after(&moves);
        assert_eq!(rebalance(&after), [], "seed {seed}");
        let targets = || cluster.brokers.iter().filter(|broker| broker.role == Role::Target);
        let racks: BTreeSet<_> = targets().map(|broker| broker.rack.as_deref()).collect();
        for partition in after.partitions.iter().filter(|partition| !partition.is_pinned) {
            let hosts: Vec<_> =
                partition.replicas.iter().map(|id| &cluster.brokers[usize::try_from(*id).unwrap()]).collect();
            if hosts.iter().all(|broker| broker.role == Role::Target) {
                let used: BTreeSet<_> = hosts.iter().map(|broker| &broker.rack).collect();
                assert_eq!(used.len(), racks.len().min(hosts.len()), "seed {seed}: {partition:?}");
                let preferred = partition.leader_racks.split(',').find(|rack| racks.contains(&Some(rack)));
                assert!(preferred.is_none_or(|rack| hosts[0].rack.as_deref() == Some(rack)), "seed {seed}");
            } else if hosts.iter().any(|broker| broker.role == Role::Drain) {
                assert!(targets().all(|target| partition.replicas.contains(&target.id)), "seed {seed}");
            }
        }
    }
}

#[test]
fn random_drains_move_exactly_the_drained_replicas() {
    let mut drained = 0;
    for seed in 0..400 {
        let cluster = random_cluster(seed, 9, seed % 80);
        let Ok(moves) = drain(&cluster) else { continue };
        check_moves(&cluster, &moves, seed);
        let is_drained = |id: &i32| cluster.brokers[usize::try_from(*id).unwrap()].role == Role::Drain;
        for (before, after) in cluster.partitions.iter().zip(cluster.after(&moves).partitions) {
            let has_left = |id: &i32| is_drained(id) && !before.is_pinned;
            assert!(before.replicas.iter().all(|id| after.replicas.contains(id) != has_left(id)), "seed {seed}");
        }
        drained += moves.len();
    }
    assert!(drained > 1000, "{drained}");
}

#[test]
fn twenty_thousand_scattered_partitions_are_balanced() {
    let mut cluster = random_cluster(1, 30, 20_000);
    cluster.brokers.iter_mut().for_each(|broker| (broker.rack, broker.role) = (None, Role::Target));
    cluster.partitions.iter_mut().for_each(|partition| partition.is_pinned = false);
    let after = balanced(&cluster);
    assert_even(&bytes(&after));
    assert_even(&leaders(&after));
    assert!(links(&after) * 2 < links(&cluster));
}
