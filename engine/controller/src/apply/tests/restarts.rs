//! Which replica leads after crashes, and after a broker has started without its log directories (R3).

use super::*;

const BOOT: Uuid = Uuid::from_bytes([5; 16]);

/// Creates partition 0 with `min.insync.replicas=2` on brokers that have reported their boot ID.
fn booted(replicas: &[i32]) -> Cluster {
    let mut cluster = Cluster::with_brokers(0);
    for &broker in replicas {
        cluster.apply(RegisterBroker { boot_id: BOOT, ..registration(broker, 1) }).unwrap();
        cluster.unfence(broker);
    }
    cluster.create_with(&[replicas], &[("min.insync.replicas", "2")]);
    cluster
}

/// Registers and unfences a new process under the same boot ID.
fn start(cluster: &mut Cluster, broker: i32, change: impl FnOnce(&mut RegisterBroker)) {
    let incarnation = Uuid::from_bytes([u8::try_from(cluster.image.index.get()).unwrap(); 16]);
    cluster.restart(broker, |command| {
        command.boot_id = BOOT;
        command.incarnation = incarnation;
        change(command);
    });
    cluster.unfence(broker);
    assert_eq!(Image::decode(&cluster.image.encode()).unwrap(), cluster.image);
}

fn start_after_crash(cluster: &mut Cluster, broker: i32) {
    start(cluster, broker, |_| {});
}

fn start_after_shutdown(cluster: &mut Cluster, broker: i32) {
    let epoch = cluster.epoch(broker);
    start(cluster, broker, |command| command.previous_broker_epoch = Some(epoch));
}

/// Broker 1 is the last ISR member, and broker 2 is in the ELR. Both are fenced.
fn with_two_eligible_replicas() -> Cluster {
    let mut cluster = booted(&[1, 2]);
    cluster.fence(2);
    cluster.fence(1);
    cluster
}

#[test]
fn crashed_replica_waits_for_an_eligible_one_that_has_not_crashed() {
    for (crashed, stopped) in [(1, 2), (2, 1)] {
        let mut cluster = with_two_eligible_replicas();
        start_after_crash(&mut cluster, crashed);
        start_after_shutdown(&mut cluster, crashed);
        assert_eq!(cluster.leader(), None, "a later shutdown does not restore what the crash may have lost");
        start_after_shutdown(&mut cluster, stopped);
        assert_eq!((cluster.leader(), cluster.partition().recovery), (Some(stopped), LeaderRecovery::Recovered));
        cluster.apply(cluster.change(&[1, 2])).unwrap();
        assert_eq!(cluster.partition().crashed_replicas, []);
    }
}

#[test]
fn crashed_replica_is_elected_cleanly_once_no_better_one_remains() {
    let endings: [fn(&mut Cluster); 5] = [
        |cluster| start_after_crash(cluster, 1),
        |cluster| start(cluster, 1, |command| command.boot_id = Uuid::ZERO),
        |cluster| start(cluster, 1, with_new_log_dir),
        |cluster| drop(cluster.apply(RemoveBroker { broker: id(1) }).unwrap()),
        Cluster::elect_uncleanly,
    ];
    for end_wait in endings {
        let mut cluster = with_two_eligible_replicas();
        start_after_crash(&mut cluster, 2);
        end_wait(&mut cluster);
        assert_eq!((cluster.leader(), cluster.partition().recovery), (Some(2), LeaderRecovery::Recovered));
    }
}

#[test]
fn clean_shutdown_of_an_earlier_epoch_is_an_unclean_restart() {
    let mut cluster = booted(&[1]);
    let earlier = cluster.epoch(1);
    start_after_crash(&mut cluster, 1);
    assert_eq!((cluster.leader(), cluster.partition().recovery), (Some(1), LeaderRecovery::Recovered));
    start(&mut cluster, 1, |command| command.previous_broker_epoch = Some(earlier));
    assert_eq!((cluster.leader(), cluster.partition().recovery), (Some(1), LeaderRecovery::Recovering));
}

#[test]
fn partition_without_any_copy_waits_for_the_log_directory_of_the_last_eligible_replica() {
    for replicas in [&[1][..], &[2, 1]] {
        let mut cluster = booted(replicas);
        replicas.iter().for_each(|broker| drop(cluster.fence(*broker)));
        replicas.iter().for_each(|broker| start(&mut cluster, *broker, with_new_log_dir));
        start(&mut cluster, 1, with_new_log_dir);
        start(&mut cluster, 1, |command| command.log_dirs = vec![Uuid::from_bytes([202; 16])]);
        assert_eq!(cluster.leader(), None, "other directories can have only an outdated log");

        let mut accepted = cluster.clone();
        accepted.elect_uncleanly();
        start_after_crash(&mut cluster, 1);
        assert_eq!((accepted.leader(), cluster.leader()), (Some(replicas[0]), Some(1)));
        assert_eq!((accepted.partition().awaited_log_dirs.len(), cluster.partition().awaited_log_dirs.len()), (0, 0));
    }
}
