//! Tests which stalled and isolated brokers are fenced, together with the elections that follow.

use std::collections::BTreeSet;
use std::time::Duration;

use sakia_metadata::impairment::Impairments;

use super::*;
use crate::broker_health::{BrokerHealth, HealthReport};

const SESSION_TIMEOUT: Duration = Duration::from_secs(9);
const HEARTBEAT_INTERVAL: Duration = Duration::from_millis(500);
const EVERY_BROKER_LEADS: &[&[i32]] = &[&[1, 2, 3], &[2, 3, 1], &[3, 1, 2]];

/// The faults in a cluster of three brokers.
#[derive(Default)]
struct Faults<'a> {
    /// The pairs of a follower and a leader that it cannot reach.
    broken_links: &'a [(i32, i32)],
    /// The brokers that are stalled, and during which seconds.
    stalls: &'a [(i32, u64, u64)],
    /// The brokers that stop sending heartbeats after a second.
    dead: &'a [i32],
    /// The time at which all brokers rejoin the ISR of the first partition.
    rejoined_at: Option<Duration>,
    /// The time from which the broken links are no longer reported.
    withdrawn_at: Option<Duration>,
}

fn cluster_with(assignments: &[&[i32]]) -> Cluster {
    let mut cluster = Cluster::with_brokers(3);
    cluster.create_with(assignments, &[("min.insync.replicas", "2")]);
    cluster
}

/// Exchanges heartbeats for a minute, and returns the brokers in the order in which they were fenced.
fn fenced_brokers(cluster: &mut Cluster, faults: &Faults<'_>) -> Vec<i32> {
    let mut health = BrokerHealth::new(SESSION_TIMEOUT);
    let mut unreachable = BTreeMap::<i32, BTreeSet<BrokerId>>::new();
    let mut fenced = Vec::new();
    for (step, broker) in (0..120).flat_map(|step| [1, 2, 3].map(|broker| (step, broker))) {
        let now = HEARTBEAT_INTERVAL * step + Duration::from_millis(broker.try_into().unwrap());
        if step > 2 && faults.dead.contains(&broker) {
            continue;
        }
        let unreachable_leaders = unreachable.entry(broker).or_default();
        for (_, partition) in cluster.image.partitions().filter(|(_, it)| step > 4 && it.replicas.contains(&id(broker)))
        {
            unreachable_leaders.extend(partition.leader.filter(|it| faults.broken_links.contains(&(broker, it.get()))));
        }
        if faults.withdrawn_at.is_some_and(|at| now >= at) {
            unreachable_leaders.clear();
        }
        if broker == 1 && faults.rejoined_at == Some(HEARTBEAT_INTERVAL * step) {
            cluster.apply(cluster.change(&[1, 2, 3])).unwrap();
        }
        let stall = faults.stalls.iter().find(|it| it.0 == broker && (it.1 + 3..it.2).contains(&now.as_secs()));
        let stall = stall.map(|it| now - Duration::from_secs(it.1));
        let report = HealthReport { broker: id(broker), stall, unreachable_leaders: unreachable_leaders.clone() };
        let registration = cluster.image.brokers[&id(broker)].clone();
        let assessment = health.assess(&cluster.image, &registration, &report, now);
        if !assessment.must_be_fenced {
            cluster.unfence(broker);
        } else if registration.is_active() {
            cluster.fence(broker);
            fenced.push(broker);
        }
        let impairments = assessment.impairments;
        cluster.apply(SetImpairments { broker: id(broker), broker_epoch: registration.epoch, impairments }).unwrap();
    }
    fenced
}

#[test]
fn stalled_broker_is_fenced_until_it_recovers() {
    for (until, is_active) in [(30, true), (99, false)] {
        let mut cluster = cluster_with(EVERY_BROKER_LEADS);
        let stalls = &[(1, 0, until)];
        assert_eq!(fenced_brokers(&mut cluster, &Faults { stalls, ..Faults::default() }), [1]);
        assert_eq!((cluster.leader(), cluster.image.brokers[&id(1)].is_active()), (Some(2), is_active));
    }
}

#[test]
fn stall_fences_no_broker_if_it_is_short_or_shared_or_on_the_only_replica() {
    let fenced = |assignments, stalls| {
        fenced_brokers(&mut cluster_with(assignments), &Faults { stalls, ..Faults::default() }).len()
    };
    assert_eq!(fenced(EVERY_BROKER_LEADS, &[(1, 0, 8)]), 0);
    assert_eq!(fenced(EVERY_BROKER_LEADS, &[(1, 0, 30), (2, 1, 31), (3, 2, 30)]), 0);
    assert_eq!(fenced(&[&[1], &[2]], &[(1, 0, 99)]), 0);
}

#[test]
fn leader_that_no_follower_reaches_is_replaced_once() {
    let inbound: &[_] = &[(2, 1), (3, 1)];
    for broken_links in [inbound, &[(2, 1), (3, 1), (1, 2), (1, 3)]] {
        for assignments in [EVERY_BROKER_LEADS, &[&[1, 2, 3]]] {
            let mut cluster = cluster_with(assignments);
            assert_eq!(fenced_brokers(&mut cluster, &Faults { broken_links, ..Faults::default() }), [1]);
            assert_eq!((cluster.leader(), cluster.isr()), (Some(2), vec![2, 3]));
            assert_eq!(cluster.image.impairments, [(id(1), Impairments::ISOLATED)].into());
        }
    }
}

#[test]
fn unreachable_leader_is_replaced_only_by_a_replica_with_all_committed_records() {
    let faults = Faults { broken_links: &[(2, 1), (3, 1)], ..Faults::default() };
    let mut cluster = cluster_with(&[&[1, 2, 3]]);
    cluster.apply(cluster.change(&[1, 3])).unwrap();
    cluster.apply(cluster.change(&[1])).unwrap();
    assert_eq!((fenced_brokers(&mut cluster, &faults), cluster.leader()), (vec![1], Some(3)));

    let mut cluster = Cluster::with_brokers(3);
    cluster.create(&[&[1, 2, 3]]);
    cluster.apply(cluster.change(&[1])).unwrap();
    assert_eq!((fenced_brokers(&mut cluster, &faults), cluster.leader()), (vec![], Some(1)));
}

#[test]
fn leader_stays_if_its_follower_is_isolated_or_dead() {
    let broken_links = &[(2, 1), (1, 2), (2, 3), (3, 2)];
    for assignments in [EVERY_BROKER_LEADS, &[&[1, 2, 3]], &[&[1, 2]]] {
        let mut cluster = cluster_with(assignments);
        let fenced = fenced_brokers(&mut cluster, &Faults { broken_links, ..Faults::default() });
        assert_eq!((fenced, cluster.leader()), (vec![2], Some(1)));
    }
    let faults = Faults { broken_links: &[(1, 2), (1, 3)], dead: &[2, 3], ..Faults::default() };
    let mut cluster = cluster_with(EVERY_BROKER_LEADS);
    assert!(fenced_brokers(&mut cluster, &faults).is_empty() && cluster.image.impairments.is_empty());
}

#[test]
fn follower_that_rejoins_the_isr_is_fenced_again_only_if_it_keeps_reporting_its_leader() {
    for (withdrawn_at, expected) in [(32, vec![2]), (50, vec![2, 2])] {
        let faults = Faults {
            broken_links: &[(2, 1)],
            rejoined_at: Some(Duration::from_secs(30)),
            withdrawn_at: Some(Duration::from_secs(withdrawn_at)),
            ..Faults::default()
        };
        assert_eq!(fenced_brokers(&mut cluster_with(&[&[1, 2, 3]]), &faults), expected);
    }
}

#[test]
fn no_combination_of_broken_links_makes_leadership_flap() {
    let links = [(1, 2), (1, 3), (2, 1), (2, 3), (3, 1), (3, 2)];
    for mask in 0..1 << links.len() {
        for assignments in [EVERY_BROKER_LEADS, &[&[3, 2, 1]], &[&[1, 2], &[2, 3], &[3, 1]]] {
            let broken_links = (0..links.len()).filter(|bit| mask >> bit & 1 == 1).map(|bit| links[bit]);
            let broken_links = &Vec::from_iter(broken_links);
            let fenced = fenced_brokers(&mut cluster_with(assignments), &Faults { broken_links, ..Faults::default() });
            assert!(fenced.len() <= 3, "{broken_links:?} with {assignments:?} fenced {fenced:?}");
        }
    }
}
