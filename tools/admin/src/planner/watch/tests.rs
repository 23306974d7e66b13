//! Runs the watcher against a model cluster that applies its steps, and checks every step.

use sakia_io::sim::World;
use sakia_metadata::replica_sets::replica_sets;
use usize_cast::{FromUsize, IntoUsize};

use super::*;
use crate::planner::{Broker, Partition};

const GIB: u64 = 1 << 30;
const MB: u64 = 1_000_000;
const INTERVAL: Duration = Duration::from_secs(30);
const DEAD_AFTER: Duration = Duration::from_mins(15);
const STEP_BYTES: u64 = 8 * GIB;

fn watcher() -> Watcher {
    Watcher::new(DEAD_AFTER, STEP_BYTES)
}

fn random(seed: u64) -> impl FnMut(u64) -> u64 {
    let mut random = World::new(seed).random();
    move |bound| random.next_u64() % bound
}

fn at(id: i32) -> usize {
    usize::try_from(id).unwrap()
}

/// A cluster in which a broker's ID is its position, and each broker has one log directory.
struct Model {
    observed: Observation,
    disk_bytes: u64,
    /// For each broker, the bytes on its disk that belong to no replica.
    foreign_bytes: Vec<u64>,
    watcher: Watcher,
    now: Duration,
    reasons: Vec<String>,
}

impl Model {
    /// Places partitions of 1 GiB and 1 MB/s as the controller does. Each character is a broker's rack, or `-`.
    fn new(racks: &str, partitions: usize) -> Self {
        let mut model = Self {
            observed: Observation { rates: Some(vec![MB; partitions]), ..Observation::default() },
            disk_bytes: u64::from_usize(partitions * 20 / racks.len()) * GIB,
            foreign_bytes: Vec::new(),
            watcher: watcher(),
            now: Duration::ZERO,
            reasons: Vec::new(),
        };
        racks.chars().for_each(|rack| model.add_broker(rack));
        let racks = Vec::from_iter(racks.bytes().map(usize::from));
        let sets = replica_sets(&racks, &Vec::from_iter(0..racks.len()), 3, |_, _| 0);
        let partition = |(index, set): (i32, &Vec<usize>)| Partition {
            topic: "orders".to_owned(),
            index,
            replicas: set.iter().map(|&broker| i32::try_from(broker).unwrap()).collect(),
            bytes: GIB,
            uses_remote_wal: true,
            ..Partition::default()
        };
        model.observed.cluster.partitions = (0..).zip(sets.iter().cycle()).take(partitions).map(partition).collect();
        model
    }

    fn add_broker(&mut self, rack: char) {
        let brokers = &mut self.observed.cluster.brokers;
        let id = i32::try_from(brokers.len()).unwrap();
        brokers.push(Broker { id, rack: (rack != '-').then(|| rack.into()), role: Role::Target });
        self.foreign_bytes.push(0);
    }

    fn stop(&mut self, id: i32) {
        self.observed.cluster.brokers[at(id)].role = Role::Keep;
        self.observed.down.insert(id);
    }

    fn start(&mut self, id: i32) {
        self.observed.cluster.brokers[at(id)].role = Role::Target;
        self.observed.down.remove(&id);
    }

    fn enter_maintenance(&mut self, id: i32) {
        self.observed.cluster.brokers[at(id)].role = Role::Keep;
        self.observed.in_maintenance.insert(id);
    }

    fn fill_disk(&mut self, id: i32, free_percent: u64) {
        self.foreign_bytes[at(id)] += self.log_dir(id).free_bytes - self.disk_bytes * free_percent / 100;
    }

    /// Fails the disk of the first `count` replicas of a broker, and returns their partitions.
    fn fail_replicas(&mut self, id: i32, count: usize) -> Vec<usize> {
        let partitions = Vec::from_iter(self.log_dir(id).replicas.iter().take(count).map(|(at, _)| *at));
        self.observed.offline.extend(partitions.iter().map(|&at| (at, id)));
        self.observed.out_of_sync.extend(&self.observed.offline);
        partitions
    }

    /// Returns the size of a replica. One of a tiered partition has evicted all that it can.
    fn local_bytes(&self, partition: usize) -> u64 {
        let max = self.observed.untiered_bytes_max.get(&partition).copied().unwrap_or(u64::MAX);
        self.observed.cluster.partitions[partition].bytes.min(max)
    }

    fn heat(&mut self, leader: i32, factor: u64) {
        for (partition, rate) in self.observed.cluster.partitions.iter().zip(self.observed.rates.as_mut().unwrap()) {
            *rate *= if partition.replicas[0] == leader { factor } else { 1 };
        }
    }

    fn log_dir(&self, broker: i32) -> LogDir {
        let partitions = self.observed.cluster.partitions.iter().enumerate();
        let replicas: Vec<_> = partitions
            .filter(|(_, it)| it.replicas.contains(&broker))
            .map(|(at, _)| (at, self.local_bytes(at)))
            .collect();
        let used = self.foreign_bytes[at(broker)] + replicas.iter().map(|(_, bytes)| bytes).sum::<u64>();
        let total_bytes = self.disk_bytes;
        LogDir { broker, path: "/a".into(), total_bytes, free_bytes: total_bytes - used, is_cordoned: false, replicas }
    }

    fn running(&self) -> Vec<i32> {
        self.observed.cluster.brokers.iter().map(|it| it.id).filter(|id| !self.observed.down.contains(id)).collect()
    }

    fn count(&self, broker: i32) -> usize {
        self.log_dir(broker).replicas.len()
    }

    fn fan_out(&self) -> f64 {
        self.observed.cluster.fan_out().unwrap().mean
    }

    /// Returns the largest distance of a running broker's throughput from the mean, in percent.
    fn unevenness(&self) -> u64 {
        let partitions = self.observed.cluster.partitions.iter().zip(self.observed.rates.as_ref().unwrap());
        let load = |id: i32| partitions.clone().filter(|(it, _)| it.replicas[0] == id).map(|(_, rate)| rate).sum();
        let loads: Vec<u64> = self.running().into_iter().map(load).collect();
        let mean = loads.iter().sum::<u64>() / u64::from_usize(loads.len());
        loads.iter().map(|load| load.abs_diff(mean) * 100 / mean).max().unwrap()
    }

    fn decide(&mut self) -> Decision {
        self.now += INTERVAL;
        self.observed.log_dirs = self.running().into_iter().map(|id| self.log_dir(id)).collect();
        self.watcher.decide(&self.observed, self.now)
    }

    /// Checks what holds for every step, and applies it.
    fn apply(&mut self, moves: &[Move]) {
        let before = &self.observed.cluster;
        let after = before.after(moves);
        let broker = |id: &i32| &before.brokers[at(*id)];
        let racks = |replicas: &[i32]| BTreeSet::from_iter(replicas.iter().map(|id| &broker(id).rack)).len();
        let mut received = BTreeMap::<i32, Vec<u64>>::new();
        assert!((1..=100).contains(&moves.len()));
        for Move { partition, replicas } in moves {
            let old = &before.partitions[*partition];
            assert!(!self.observed.immovable.contains_key(partition));
            assert_eq!(BTreeSet::from_iter(replicas).len(), old.replicas.len());
            for id in replicas.iter().filter(|id| !old.replicas.contains(id)) {
                assert_eq!(broker(id).role, Role::Target);
                received.entry(*id).or_default().push(self.local_bytes(*partition));
            }
            let mut removed = old.replicas.iter().filter(|id| !replicas.contains(id));
            assert!(removed.all(|id| broker(id).role == Role::Target || self.observed.down.contains(id)));
            assert!(racks(replicas) >= racks(&old.replicas), "{old:?} to {replicas:?}");
            let is_preferred = |id: &i32| broker(id).rack.as_ref() == Some(&old.leader_racks);
            assert!(is_preferred(&replicas[0]) || !is_preferred(&old.replicas[0]), "{old:?} to {replicas:?}");
        }
        for (id, sizes) in received {
            let bytes: u64 = sizes.iter().sum();
            assert!(bytes - sizes.iter().max().unwrap() < STEP_BYTES);
            assert!(self.log_dir(id).free_bytes - bytes >= self.disk_bytes / 100 * 12);
        }
        self.observed.offline.retain(|(at, id)| after.partitions[*at].replicas.contains(id));
        self.observed.out_of_sync.retain(|(at, id)| after.partitions[*at].replicas.contains(id));
        self.observed.cluster = after;
        self.observed.reassigning.retain(|at, _| moves.iter().all(|it| it.partition != *at));
    }

    /// Runs until nothing has moved for longer than a broker may be down, and returns the reason for waiting.
    fn settle(&mut self) -> String {
        self.settle_with(|_| {})
    }

    fn settle_with(&mut self, mut after_step: impl FnMut(&mut Self)) -> String {
        let mut has_waited = false;
        for _ in 0..1000 {
            let Decision { action, reason } = self.decide();
            match action {
                Action::Wait if has_waited => return reason,
                Action::Wait => {
                    self.now += DEAD_AFTER;
                    has_waited = true;
                }
                Action::Reassign(moves) => {
                    self.apply(&moves);
                    self.reasons.push(reason);
                    after_step(self);
                    has_waited = false;
                }
                Action::ChangeLogDir { .. } => panic!("each broker has one log directory"),
            }
        }
        panic!("the steps do not end: {:#?}", &self.reasons[self.reasons.len() - 10..]);
    }

    #[track_caller]
    fn assert_waits(&mut self, expected: &str) {
        let steps = self.reasons.len();
        let reason = self.settle();
        assert!(reason.contains(expected) && self.reasons.len() == steps, "{reason} after {:?}", self.reasons);
    }
}

#[test]
fn replicas_are_restored_only_after_the_broker_has_been_down_for_the_whole_time() {
    let mut model = Model::new("abcabc", 120);
    for _ in 0..2 {
        model.start(0);
        model.decide();
        model.stop(0);
        for _ in 0..30 {
            assert_eq!(model.decide().action, Action::Wait);
        }
    }
    assert!(model.decide().reason.contains("restoring the replicas of dead broker 0"));
    model.settle();
    assert_eq!((model.count(0), model.count(3)), (0, 120));
    assert!(model.unevenness() <= 20 && model.fan_out() <= 2.4, "{} {}", model.unevenness(), model.fan_out());
}

#[test]
fn replacement_takes_over_the_replicas_and_leaderships_of_a_dead_broker() {
    let mut model = Model::new("abcabc", 120);
    model.stop(0);
    model.add_broker('a');
    assert_eq!(model.settle(), "nothing needs to move");
    assert!(model.count(6) >= 48 && model.unevenness() <= 20 && model.fan_out() <= 2.4, "{:#?}", model.reasons);
}

#[test]
fn only_copy_is_never_given_up() {
    let mut model = Model::new("abcabc", 120);
    model.observed.cluster.partitions[0].replicas = vec![0];
    model.observed.immovable.insert(0, Immovable::NoLeader);
    model.stop(0);
    assert!(model.settle().contains("orders-0: it has no leader"));
    assert_eq!(model.count(0), 1);
}

#[test]
fn nothing_moves_during_an_outage() {
    for (racks, down, reason) in [
        ("abcabc", &[0, 3][..], "in zone a are down"),
        ("abcdabcd", &[0, 4], "in zone a are down"),
        ("abcbc", &[0], "in zone a are down"),
        ("abcabcabcabc", &[0, 3, 6], "in zone a are down"),
        ("--------", &[0, 2, 4, 6], "half of the brokers are down"),
    ] {
        let mut model = Model::new(racks, 120);
        model.heat(1, 5);
        model.fill_disk(1, 5);
        down.iter().for_each(|&id| model.stop(id));
        model.assert_waits(reason);
    }
}

#[test]
fn brokers_get_the_full_time_to_return_after_an_outage() {
    let mut model = Model::new("abcabc", 120);
    model.stop(3);
    model.decide();
    model.stop(0);
    model.settle();
    model.start(0);
    assert!(model.decide().reason.starts_with("broker 3 is down"));
}

#[test]
fn only_broker_of_a_zone_is_restored_to_a_spare_zone_or_to_a_new_broker() {
    for (racks, added) in [("abcd", None), ("abc", Some('a')), ("----", None)] {
        let mut model = Model::new(racks, 120);
        model.stop(0);
        added.into_iter().for_each(|rack| model.add_broker(rack));
        model.settle();
        assert_eq!(model.count(0), 0, "{racks}");
    }
}

#[test]
fn replacement_of_a_zones_only_broker_does_not_restart_its_timer() {
    for has_waited in [true, false] {
        let mut model = Model::new("abc", 12);
        model.stop(0);
        assert!(model.decide().reason.contains("in zone a are down"));
        model.now += if has_waited { DEAD_AFTER } else { INTERVAL };
        model.add_broker('a');
        assert_eq!(model.decide().reason.starts_with("restoring"), has_waited);
    }
}

#[test]
fn timers_outlast_changes_of_other_topics() {
    let mut model = Model::new("abcabc", 12);
    let failed = model.fail_replicas(0, 1)[0];
    let other = Partition { topic: "churn".to_owned(), ..model.observed.cluster.partitions[failed].clone() };
    let is_restored = (1..=32).any(|created| {
        model.observed.cluster.partitions.insert(0, Partition { index: created, bytes: 0, ..other.clone() });
        model.observed.rates = None;
        model.observed.offline = [(failed + at(created), 0)].into();
        model.observed.reassigning = [((failed + 1) % 12 + at(created), Vec::new())].into();
        model.decide().reason.starts_with("restoring")
    });
    assert!(is_restored);
}

#[test]
fn broker_in_maintenance_is_left_alone_while_it_runs_and_after_it_stops() {
    let mut model = Model::new("abcabc", 120);
    model.enter_maintenance(0);
    model.fill_disk(0, 5);
    model.heat(0, 5);
    model.assert_waits("nothing needs to move");
    model.stop(0);
    model.watcher = watcher();
    model.assert_waits("broker 0 is stopped for maintenance");
}

#[test]
fn immovable_partition_stays_and_does_not_block_the_others() {
    for (cause, reason) in [
        (Immovable::UncleanElection, "unclean"),
        (Immovable::Rejected, "rejected"),
        (Immovable::Unthrottled, "AlterConfigs"),
    ] {
        let mut model = Model::new("abcabc", 120);
        model.observed.immovable = (0..120).step_by(6).map(|at| (at, cause)).collect();
        model.add_broker('b');
        model.stop(0);
        assert!(model.settle().contains(reason));
        assert!(model.count(0) == 20 && model.count(6) > 0);
    }
}

#[test]
fn mostly_lost_zone_is_restored_once_brokers_have_been_added() {
    let mut model = Model::new("abcabcabc", 120);
    model.stop(0);
    model.stop(3);
    model.assert_waits("in zone a are down");
    model.add_broker('a');
    model.settle();
    assert_eq!((model.count(0), model.count(3)), (0, 0));
}

#[test]
fn tiered_partition_is_restored_to_a_disk_that_eviction_keeps_at_its_threshold() {
    let mut model = Model::new("abcabc", 120);
    model.observed.cluster.partitions.iter_mut().for_each(|partition| partition.bytes = 20 * GIB);
    model.observed.untiered_bytes_max = (0..120).map(|at| (at, GIB)).collect();
    model.stop(0);
    model.fill_disk(3, 15);
    model.settle_with(|model| {
        model.foreign_bytes[3] = 0;
        model.fill_disk(3, 15);
    });
    assert_eq!(model.count(0), 0);
}

#[test]
fn one_full_disk_does_not_close_a_broker_and_is_not_filled_up() {
    let mut model = Model::new("abcabc", 120);
    model.stop(0);
    model.fill_disk(3, 11);
    model.assert_waits("has enough free space");
    let mut observed = model.observed.clone();
    let total_bytes = model.disk_bytes;
    observed.log_dirs.push(LogDir { broker: 3, total_bytes, free_bytes: total_bytes, ..LogDir::default() });
    let action = Watcher::new(Duration::ZERO, u64::MAX).decide(&observed, Duration::ZERO).action;
    // The disk has 44 GiB free.
    assert!(matches!(&action, Action::Reassign(moves) if moves.len() == 21), "{action:?}");
}

#[test]
fn restoration_uses_all_brokers_of_the_zone_at_once() {
    let mut model = Model::new(&"abc".repeat(5), 600);
    model.watcher = Watcher::new(Duration::ZERO, STEP_BYTES);
    model.stop(0);
    let Action::Reassign(moves) = model.decide().action else { panic!("nothing is restored") };
    assert_eq!(moves.len(), 4 * 8);
    model.apply(&moves);
}

#[test]
fn stuck_move_only_delays_the_urgent_goals() {
    let mut model = Model::new("abcabc", 120);
    let stuck = model.observed.cluster.partitions.iter().position(|it| !it.replicas.contains(&0)).unwrap();
    model.observed.reassigning.insert(stuck, vec![3]);
    model.stop(0);
    model.fill_disk(1, 9);
    assert_eq!(model.decide(), Decision::wait("replicas are moving"));
    let reason = model.settle_with(|model| {
        // The new step is awaited, so that steps do not pile up behind a low throttle.
        let other = (stuck + 1) % 120;
        model.observed.reassigning.insert(other, Vec::new());
        assert_eq!(model.decide(), Decision::wait("replicas are moving"));
        model.observed.reassigning.remove(&other);
    });
    assert!(reason.contains("throttle") && model.count(0) == 0 && !model.log_dir(1).is_filling(), "{reason}");
    assert!(model.reasons.iter().all(|it| it.starts_with("restoring") || it.starts_with("relieving")));
}

#[test]
fn replicas_of_a_failed_disk_are_restored_within_their_zone() {
    let mut model = Model::new("abcabc", 120);
    let failed = model.fail_replicas(0, 10);
    model.observed.reassigning.insert(failed[0], vec![0]);
    assert!(model.decide().reason.starts_with("broker 0 has offline replicas"));
    model.settle();
    assert_eq!(model.reasons[0], "restoring the replicas of a failed disk of broker 0");
    assert!(model.observed.offline.is_empty() && model.observed.reassigning.is_empty());

    let mut model = Model::new("abcbc", 120);
    model.fail_replicas(0, 10);
    model.assert_waits("no active broker in a suitable zone");
}

#[test]
fn only_urgent_goals_run_while_a_broker_is_behind_or_unresponsive() {
    for reason in ["broker 2 has replicas that are not in sync", "broker 2 does not respond"] {
        let mut model = Model::new("abcabc", 120);
        model.heat(1, 5);
        if reason.contains("sync") {
            model.observed.out_of_sync.insert((model.log_dir(2).replicas[0].0, 2));
        } else {
            model.observed.unresponsive.insert(2);
        }
        model.assert_waits(reason);
        model.stop(0);
        assert_eq!((model.settle().as_str(), model.count(0)), (reason, 0));
    }
}

#[test]
fn throughput_counts_for_the_replica_in_the_preferred_rack() {
    let mut model = Model::new("abc", 120);
    model.observed.cluster.partitions.iter_mut().for_each(|partition| partition.leader_racks = "b".to_owned());
    model.assert_waits("throughput is uneven, but no move helps");
}

#[test]
fn futile_plan_is_not_computed_on_every_check() {
    let mut model = Model::new("abcabc", 120);
    model.observed.rates = Some(vec![0; 120]);
    model.observed.immovable = (0..120).map(|at| (at, Immovable::Rejected)).collect();
    model.add_broker('a');
    model.decide();
    model.observed.immovable.clear();
    assert_eq!(model.decide().action, Action::Wait);
    model.now += FILL_BACKOFF;
    assert!(model.decide().reason.starts_with("filling"));
}

#[test]
fn reassignment_is_awaited_unless_it_adds_a_dead_broker() {
    let mut model = Model::new("abcabc", 120);
    model.heat(1, 5);
    model.observed.reassigning.insert(0, vec![0]);
    assert_eq!(model.decide(), Decision::wait("replicas are moving"));
    model.assert_waits("throttle");
    model.stop(0);
    model.settle();
    assert!(model.observed.reassigning.is_empty() && model.count(0) == 0);
}

#[test]
fn filling_disk_is_relieved_only_if_another_has_space() {
    let mut model = Model::new("abcabc", 120);
    model.fill_disk(0, 11);
    model.assert_waits("nothing needs to move");
    model.fill_disk(0, 9);
    model.fill_disk(3, 12);
    model.assert_waits("/a on broker 0 is filling");
    // Eviction keeps a healthy disk at 15 %.
    model.foreign_bytes[3] = 0;
    model.fill_disk(3, 15);
    model.settle();
    assert!(model.log_dir(0).free_bytes * 10 >= model.disk_bytes && model.count(0) >= 45);
}

/// Returns the decision for an observation that `adjust` has changed after the model has filled in the directories.
fn decide_with(model: &mut Model, adjust: impl FnOnce(&mut Observation)) -> Decision {
    model.observed.log_dirs = model.running().into_iter().map(|id| model.log_dir(id)).collect();
    adjust(&mut model.observed);
    model.watcher.decide(&model.observed, model.now);
    model.watcher.decide(&model.observed, model.now + SLOW_MOVE)
}

#[test]
fn slow_relief_is_not_repeated_while_it_would_free_enough() {
    let mut model = Model::new("aabbcc", 60);
    model.fill_disk(0, 9);
    let Action::Reassign(moves) = model.decide().action else { panic!("the disk is filling") };
    let decision = decide_with(&mut model, |observed| {
        observed.cluster = observed.cluster.after(&moves);
        observed.reassigning.extend(moves.iter().map(|it| (it.partition, vec![1])));
    });
    assert_eq!(decision.action, Action::Wait, "{}", decision.reason);
}

#[test]
fn tiered_replica_that_eviction_cannot_shrink_counts_with_its_whole_size() {
    let mut model = Model::new("aabbcc", 60);
    model.fill_disk(0, 9);
    let decision = decide_with(&mut model, |observed| {
        observed.untiered_bytes_max.extend((0..60).map(|at| (at, MB)));
        for dir in &mut observed.log_dirs[1..] {
            dir.free_bytes = dir.total_bytes / 100 * 12 + GIB / 2;
        }
    });
    assert!(decision.action == Action::Wait && decision.reason.contains("is filling"), "{decision:?}");
}

#[test]
fn restoration_avoids_a_broker_that_the_cluster_has_rejected() {
    let mut model = Model::new("aabbcc", 60);
    model.add_broker('a');
    model.stop(0);
    let decision = decide_with(&mut model, |observed| observed.rejected_targets.extend([6]));
    let Action::Reassign(moves) = decision.action else { panic!("{}", decision.reason) };
    assert!(moves[0].replicas.contains(&1), "{moves:?}");
}

#[test]
fn broker_that_the_cluster_has_rejected_gets_no_optional_move() {
    let mut model = Model::new("aabbcc", 60);
    model.add_broker('a');
    model.heat(0, 5);
    model.observed.rejected_targets.insert(6);
    model.settle();
    assert!(model.count(6) == 0 && !model.reasons.is_empty(), "{:#?}", model.reasons);
}

#[test]
fn slow_move_within_another_broker_does_not_count_as_relief() {
    let mut model = Model::new("aabbcc", 60);
    model.fill_disk(0, 9);
    for (broker, is_relieved) in [(0, false), (2, true)] {
        let moving = model.log_dir(0).replicas.into_iter().map(|(at, _)| (at, broker)).collect();
        let decision = decide_with(&mut model, |observed| observed.changing_log_dir = moving);
        assert_eq!(decision.reason.starts_with("relieving"), is_relieved, "{}", decision.reason);
    }
}

#[test]
fn filling_disk_is_relieved_within_its_broker_first() {
    let mut model = Model::new("abcabc", 120);
    // A move within a broker needs no throttle of the topic.
    model.observed.immovable.insert(0, Immovable::Unthrottled);
    model.fill_disk(0, 9);
    model.decide();
    let empty = LogDir { path: "/b".into(), total_bytes: 100 * GIB, free_bytes: 100 * GIB, ..LogDir::default() };
    for is_cordoned in [false, true] {
        let mut observed = model.observed.clone();
        observed.log_dirs.push(LogDir { is_cordoned, ..empty.clone() });
        let action = watcher().decide(&observed, Duration::ZERO).action;
        assert_eq!(action != Action::ChangeLogDir { partition: 0, broker: 0, path: "/b".into() }, is_cordoned);
    }
}

#[test]
fn new_brokers_are_filled_and_the_fan_out_is_kept() {
    for (racks, added) in [("abcabc", "abc"), ("abcabc", "a"), ("------", "-"), ("abcabcabcabc", "abc"), ("abc", "abc")]
    {
        let mut model = Model::new(racks, 360);
        model.observed.rates = Some(vec![0; 360]);
        added.chars().for_each(|rack| model.add_broker(rack));
        model.settle();
        let Cluster { brokers, partitions } = &model.observed.cluster;
        for broker in &brokers[racks.len()..] {
            let peers = brokers.iter().filter(|other| other.rack == broker.rack).count();
            let share = if broker.rack.is_some() { 360 / peers } else { 3 * 360 / peers };
            assert!(model.count(broker.id) * 100 >= share * 79, "{racks}+{added}: {}", model.count(broker.id));
            let leaders = partitions.iter().filter(|partition| partition.replicas[0] == broker.id).count();
            assert!(leaders * brokers.len() * 2 >= 360, "{racks}+{added}: {leaders} leaders");
        }
        assert!(model.fan_out() <= 2.5, "{racks}+{added}: {}", model.fan_out());
    }
}

#[test]
fn leaders_move_before_data_and_the_links_that_they_add_are_removed() {
    let mut model = Model::new("abcabcabc", 360);
    model.heat(0, 8);
    model.settle();
    assert!(model.reasons[0].starts_with("moving leaders"), "{:#?}", model.reasons);
    assert!(model.unevenness() <= 20 && model.fan_out() <= 3.0, "{} {}", model.unevenness(), model.fan_out());

    let mut model = Model::new("abc", 360);
    model.heat(0, 8);
    model.settle();
    assert!(model.unevenness() <= 20 && model.reasons.iter().all(|reason| reason.starts_with("moving leaders")));
}

#[test]
fn small_throughput_is_not_evened_out() {
    let mut model = Model::new("abcabc", 120);
    model.observed.rates = Some(vec![1000; 120]);
    model.heat(0, 10);
    model.assert_waits("nothing needs to move");
}

/// Returns a cluster with uneven partitions in which a broker has died, one is new, one is hot and a disk is filling.
fn troubled_cluster(seed: u64) -> Model {
    let mut below = random(seed);
    let racks = ["abcabc", "abcabcabc", "-------", "abcdabcd"][below(4).into_usize()];
    let mut model = Model::new(racks, 240);
    for (partition, rate) in model.observed.cluster.partitions.iter_mut().zip(model.observed.rates.as_mut().unwrap()) {
        partition.bytes = if below(5) == 0 { 0 } else { below(2 * GIB) };
        partition.uses_remote_wal = below(8) > 0;
        *rate = below(2 * MB);
    }
    model.stop(0);
    model.add_broker(racks.chars().nth(below(3).into_usize()).unwrap());
    model.heat(1 + i32::try_from(below(5)).unwrap(), 2 + below(4));
    model.fill_disk(1 + 3 * i32::try_from(below(2)).unwrap(), 9);
    model
}

fn check_goals_are_reached(seed: u64) {
    let mut model = troubled_cluster(seed);
    let reason = model.settle();
    assert_eq!(model.count(0), 0, "seed {seed}: {reason}");
    assert!(model.observed.log_dirs.iter().all(|dir| dir.free_bytes * 10 >= dir.total_bytes), "seed {seed}");
    assert!(model.unevenness() <= 20, "seed {seed}: {} %, {reason}", model.unevenness());
    // It is usually about 2.4. A broker that has only reached its fill level keeps its weak links, which can add more.
    assert!(model.fan_out() <= 3.3, "seed {seed}: {}", model.fan_out());
}

/// Adds constraints that may put the goals out of reach.
fn check_steps_end(seed: u64) {
    let mut below = random(seed + 1000);
    let mut model = troubled_cluster(seed);
    model.enter_maintenance(2);
    model.fill_disk(5, 5 + below(20));
    model.observed.rates.as_mut().unwrap()[7] *= 1 + below(200);
    for partition in &mut model.observed.cluster.partitions {
        partition.replicas.truncate(if below(10) == 0 { 2 } else { 3 });
        partition.leader_racks = if below(3) == 0 { "b" } else { "" }.to_owned();
    }
    model.settle();
}

#[test]
fn troubled_clusters_reach_all_goals() {
    (0..4).for_each(check_goals_are_reached);
}

#[test]
fn steps_end_whatever_constrains_them() {
    (0..4).for_each(check_steps_end);
}

#[test]
#[ignore = "slow"]
fn many_troubled_clusters_settle() {
    (4..200).for_each(check_goals_are_reached);
    (4..200).for_each(check_steps_end);
}

#[test]
fn restart_after_every_step_only_delays_the_same_steps() {
    for seed in 0..2 {
        let mut steady = troubled_cluster(seed);
        // Relief does not wait for a broker that is down, so a delay would change the order of the steps.
        steady.foreign_bytes.fill(0);
        steady.settle();
        let mut restarted = troubled_cluster(seed);
        restarted.foreign_bytes.fill(0);
        restarted.settle_with(|model| model.watcher = watcher());
        assert_eq!(restarted.reasons, steady.reasons);
        assert!(restarted.now > steady.now);
    }
}

#[test]
fn two_copies_with_different_timers_and_samples_do_not_undo_each_other() {
    let mut model = troubled_cluster(1);
    let mut below = random(2);
    let rates = model.observed.rates.clone().unwrap();
    let mut other_rates = Some(Vec::from_iter(rates.iter().map(|rate| rate * (90 + below(21)) / 100)));
    let mut other = watcher();
    let mut last_step = 0;
    for turn in 0..400 {
        if let Action::Reassign(moves) = model.decide().action {
            model.apply(&moves);
            last_step = turn;
        }
        // The second copy starts later.
        if turn >= 20 {
            std::mem::swap(&mut model.watcher, &mut other);
            std::mem::swap(&mut model.observed.rates, &mut other_rates);
        }
    }
    assert!(last_step < 300 && model.count(0) == 0 && model.unevenness() <= 20, "{last_step}");
}

/// Feeds the watcher through [`Throughput`] for a number of intervals, and returns the number of steps.
fn run_with_samples(model: &mut Model, intervals: u64, mut rate: impl FnMut(u64, usize) -> u64) -> usize {
    let mut throughput = Throughput::default();
    let mut offsets = vec![0; model.observed.cluster.partitions.len()];
    let mut steps = 0;
    for interval in 0..intervals {
        let rates = Vec::from_iter((0..offsets.len()).map(|partition| rate(interval, partition)));
        offsets.iter_mut().zip(&rates).for_each(|(offset, rate)| *offset += i64::try_from(rate / 100).unwrap());
        let bytes_in_rate = rates.iter().sum::<u64>() as f64;
        let sample = TopicSample { bytes_in_rate, end_offsets: (0..).zip(offsets.iter().copied()).collect() };
        throughput.record([("orders".to_owned(), sample)].into());
        model.observed.rates = throughput.smoothed(&model.observed.cluster.partitions);
        // Retention makes the partitions shrink and grow.
        for (phase, partition) in (0..).zip(&mut model.observed.cluster.partitions) {
            partition.bytes = GIB + GIB / 200 * ((interval + phase * 7) % 100);
        }
        if let Action::Reassign(moves) = model.decide().action {
            model.apply(&moves);
            steps += 1;
        }
    }
    steps
}

#[test]
fn steady_cluster_with_noise_and_bursts_makes_no_move_in_a_day() {
    let mut below = random(1);
    let steps = run_with_samples(&mut Model::new("abcabc", 60), 24 * 120, |interval, partition| {
        // The load follows the time of day, and the partitions of one broker have a burst of three minutes every hour.
        let base = MB + MB * interval.abs_diff(12 * 120) / 500;
        let is_burst = interval % 120 < 6 && u64::from_usize(partition % 6) == interval / 120 % 6;
        base * (70 + below(61)) / 100 * if is_burst { 50 } else { 1 }
    });
    assert_eq!(steps, 0);
}

#[test]
fn lasting_change_of_throughput_is_evened_out() {
    let mut model = Model::new("abcabc", 120);
    let mut below = random(1);
    let rate = |partition: usize| if partition.is_multiple_of(6) { 3 * MB } else { MB };
    assert!(run_with_samples(&mut model, 100, |_, partition| rate(partition) * (70 + below(61)) / 100) > 0);
    model.observed.rates = Some((0..120).map(rate).collect());
    assert!(model.unevenness() <= 20, "{}", model.unevenness());
}

#[test]
#[ignore = "slow"]
fn large_clusters_get_a_step_for_each_goal() {
    type Change = fn(&mut Model);
    let cases: [(usize, &str, Change); 7] = [
        (10, "nothing", |_| {}),
        (10, "restoring", |model| model.stop(0)),
        (10, "relieving", |model| model.fill_disk(0, 5)),
        (9, "filling", |model| "abc".chars().for_each(|rack| model.add_broker(rack))),
        (1, "filling", |model| "abc".repeat(9).chars().for_each(|rack| model.add_broker(rack))),
        (10, "moving leaders", |model| model.heat(0, 3)),
        (10, "moving leaders", |model| model.observed.rates.as_mut().unwrap()[0] *= 20_000),
    ];
    for (per_rack, reason, change) in cases {
        let mut model = Model::new(&"abc".repeat(per_rack), 20_000);
        let mut below = random(1);
        model.observed.cluster.partitions.iter_mut().for_each(|partition| partition.bytes = below(2 * GIB));
        model.watcher = Watcher::new(Duration::ZERO, STEP_BYTES);
        change(&mut model);
        let decision = model.decide();
        assert!(decision.reason.starts_with(reason), "{}", decision.reason);
    }
}
