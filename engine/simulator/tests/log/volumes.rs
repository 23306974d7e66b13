//! Volumes that are mounted again without a reboot, and volumes that are missing when a node starts (R3).

use std::path::Path;
use std::rc::Rc;

use sakia_io::sim::{Crash, sample_seeds};
use sakia_io::{fs, sleep};
use sakia_protocol::api::error::ErrorCode;
use usize_cast::FromUsize;

use crate::checkers::checks::{self, RECOVERY_TIMEOUT};
use crate::checkers::history::{Acks, History, TopicPartition};
use crate::faults::volumes::{mount, on_disk, unmount};
use crate::harness::SECOND;
use crate::harness::client::KafkaClient;
use crate::harness::cluster::{Cluster, ClusterSpec, LOG_DIR};
use crate::harness::trace;
use crate::tests::log::log_dirs::produce_error;
use crate::workloads::producer::Workload;

const VOLUMES: [&str; 3] = ["/one", "/two", "/three"];

/// Holds an unclean election, as an operator does who knows that the last complete copy of a partition is gone.
pub fn accept_loss(cluster: &Cluster, tp: &TopicPartition) {
    let kafka = KafkaClient::new("operator", &cluster.hosts());
    let tp = tp.clone();
    let elected = cluster.run_client(RECOVERY_TIMEOUT, async move {
        while !matches!(kafka.elect_uncleanly(&tp).await, Ok(ErrorCode::None | ErrorCode::ElectionNotNeeded)) {
            sleep(SECOND / 10).await;
        }
    });
    elected.expect("the unclean election failed");
}

/// A cluster with a producer that writes to one partition, which the first broker leads.
struct Fixture {
    cluster: Cluster,
    history: Rc<History>,
    tp: TopicPartition,
}

impl Fixture {
    fn new(mut cluster: Cluster, replicas: &[i32], min_isr: &'static str) -> Self {
        cluster.start_missing();
        cluster.world.run_for(3 * SECOND);
        let kafka = KafkaClient::new("admin", &cluster.hosts());
        let assignments = vec![replicas.to_vec()];
        let configs = [("min.insync.replicas", min_isr), ("remote.wal.storage.enable", "false")];
        let creating = async move { kafka.create_assigned_topic("orders", assignments, &configs).await };
        cluster.run_client(RECOVERY_TIMEOUT, creating).expect("topic creation timed out");
        Self { cluster, history: History::new(), tp: ("orders".to_owned(), 0) }
    }

    fn produce(&self) {
        let cluster = &self.cluster;
        let history = &self.history;
        let workload = Workload::steady(&self.tp, "w", Acks::All);
        cluster.spawn_producer(history, workload);
        cluster.world.run_for(SECOND / 2);
    }

    /// Returns the one of `VOLUMES` in which the first broker has the partition.
    fn volume(&self) -> &'static str {
        let path = self.cluster.brokers[0].partition_dir(&self.tp).expect("the broker has the partition");
        VOLUMES.into_iter().find(|volume| path.starts_with(volume)).expect("the broker uses these log directories")
    }

    fn move_to(&self, broker: i32) {
        let kafka = KafkaClient::new("admin", &self.cluster.hosts());
        let tp = self.tp.clone();
        let moving = async move {
            assert_eq!(kafka.reassign(&tp, Some(vec![broker])).await, ErrorCode::None);
            while !kafka.reassignments().await.is_empty() {
                sleep(SECOND / 10).await;
            }
        };
        self.cluster.run_client(RECOVERY_TIMEOUT, moving).expect("the move timed out");
        self.cluster.world.run_for(SECOND);
    }

    /// Starts the first broker, and asserts that the partition remains without a leader.
    fn start_and_assert_offline(&mut self) {
        self.cluster.start_broker(0);
        self.cluster.world.run_for(3 * SECOND);
        let kafka = KafkaClient::new("asking", &self.cluster.hosts()[..1]);
        let asking = async move { kafka.partition("orders", 0).await };
        let view = self.cluster.run_client(RECOVERY_TIMEOUT, asking);
        assert_eq!(view.expect("request timed out").expect("the topic exists").1.leader, None);
    }

    /// Starts the first broker with two logs that it cannot choose between, and then removes the one in `outdated`.
    fn start_and_remove_duplicate(&mut self, outdated: &str) {
        let errors = trace::capture_warnings(|| {
            self.cluster.start_broker(0);
            self.cluster.world.run_for(SECOND);
        });
        assert!(errors.iter().any(|(_, line)| line.contains("has a log in both")), "{errors:?}");
        assert!(self.cluster.brokers[0].is_dead());
        self.cluster.crash_broker(0, Crash::Kill);
        let dir = format!("{outdated}/orders-0");
        on_disk(&self.cluster, &self.cluster.brokers[0], async move { fs::remove_dir_all(dir.as_ref()).await });
    }

    fn finish(mut self) {
        checks::finish(&mut self.cluster, &self.history, &[]);
    }
}

#[test]
fn remounted_leader_gives_way_to_a_replica_that_was_stopped_or_killed() {
    for seed in sample_seeds(1..=3) {
        for is_killed in [false, true] {
            let cluster = Cluster::new(seed, &ClusterSpec { brokers: 3, ..ClusterSpec::default() });
            let mut test = Fixture::new(cluster, &[1, 2, 3], "2");
            test.cluster.stop_broker(2);
            test.produce();
            if is_killed {
                test.cluster.crash_broker(1, Crash::Kill);
                test.cluster.world.run_for(SECOND / 2);
            } else {
                test.cluster.stop_broker(1);
            }
            test.cluster.crash_broker(0, Crash::PowerLoss);
            test.cluster.brokers[0].keep_boot_id();
            test.cluster.start_broker(1);
            test.cluster.world.run_for(SECOND / 10);
            test.cluster.start_broker(0);
            test.finish();
        }
    }
}

/// The broker cannot notice that its journal has lost its end.
#[test]
fn crashed_leader_waits_for_a_replica_that_is_known_to_be_complete() {
    let mut test = Fixture::new(Cluster::new(1, &ClusterSpec::default()), &[1, 2], "2");
    test.produce();
    test.cluster.stop_broker(1);
    test.cluster.crash_broker(0, Crash::Kill);
    on_disk(&test.cluster, &test.cluster.brokers[0], async {
        for entry in fs::list_dir(LOG_DIR.as_ref()).await?.iter().filter(|entry| entry.name.starts_with("journal.")) {
            fs::remove_dir_all(format!("{LOG_DIR}/{}", entry.name).as_ref()).await?;
        }
        Ok(())
    });
    test.start_and_assert_offline();
    test.finish();
}

/// Replaces the first broker's log directory with the files that it had when `files` was read.
fn put_back(cluster: &Cluster, files: Vec<(String, Vec<u8>)>) {
    on_disk(cluster, &cluster.brokers[0], async move {
        fs::remove_dir_all(LOG_DIR.as_ref()).await?;
        for (path, content) in files {
            fs::create_dir_all(Path::new(&path).parent().expect("the file is in a directory")).await?;
            fs::replace_file(path.as_ref(), content).await?;
        }
        Ok(())
    });
}

fn read_files(cluster: &Cluster, path: &str) -> Vec<(String, Vec<u8>)> {
    let disk = cluster.brokers[0].machine.disk();
    match disk.list_dir(path) {
        Ok(names) => names.iter().flat_map(|name| read_files(cluster, &format!("{path}/{name}"))).collect(),
        Err(_) => vec![(path.to_owned(), disk.content(path).expect("the file was just listed"))],
    }
}

/// The first broker is the only eligible replica, and returns with a snapshot of its volume. The third is even older.
#[test]
fn older_copy_of_the_last_eligible_replica_gives_way_to_the_most_complete_one() {
    for is_clean_copy in [true, false] {
        let configs = vec![("log.dir.reserved.bytes", "1048576".to_owned())];
        let cluster = Cluster::new(16, &ClusterSpec { brokers: 3, configs, ..ClusterSpec::default() });
        let mut test = Fixture::new(cluster, &[1, 3, 2], "1");
        test.produce();
        if is_clean_copy {
            test.cluster.stop_broker(0);
        }
        let snapshot = read_files(&test.cluster, LOG_DIR);
        test.cluster.start_if_down(0);
        checks::wait_full_isr(&test.cluster, std::slice::from_ref(&test.tp));
        test.cluster.world.run_for(SECOND);
        test.cluster.stop_broker(2);
        test.cluster.world.run_for(SECOND);
        test.cluster.stop_clients(&test.history);
        test.cluster.stop_broker(1);
        test.cluster.stop_broker(0);
        put_back(&test.cluster, snapshot);
        test.cluster.start_broker(2);
        // A broker that knows that the copy is old waits for any length of time. Any wait continues after a restart.
        for _ in 0..2 {
            test.cluster.start_broker(0);
            test.cluster.world.run_for(if is_clean_copy { 20 * SECOND } else { SECOND / 2 });
            assert_ne!(produce_error(&test.cluster, 0, &test.tp), ErrorCode::None);
            if is_clean_copy {
                test.cluster.stop_broker(0);
            } else {
                // A clean stop would last until the wait has ended.
                test.cluster.crash_broker(0, Crash::Kill);
            }
        }
        test.finish();
    }
}

#[test]
fn operator_ends_the_wait_of_an_older_copy_for_a_replica_that_is_gone() {
    let configs = vec![("log.dir.reserved.bytes", "1048576".to_owned())];
    let mut test = Fixture::new(Cluster::new(17, &ClusterSpec { configs, ..ClusterSpec::default() }), &[1, 2], "1");
    test.cluster.stop_broker(0);
    let snapshot = read_files(&test.cluster, LOG_DIR);
    test.cluster.start_broker(0);
    checks::wait_full_isr(&test.cluster, std::slice::from_ref(&test.tp));
    test.cluster.stop_broker(1);
    test.cluster.stop_broker(0);
    put_back(&test.cluster, snapshot);
    test.cluster.start_broker(0);
    test.cluster.world.run_for(20 * SECOND);
    assert_ne!(produce_error(&test.cluster, 0, &test.tp), ErrorCode::None);
    test.cluster.alter_topic("orders", "unclean.leader.election.enable", "true");
    test.cluster.world.run_for(SECOND);
    assert_eq!(produce_error(&test.cluster, 0, &test.tp), ErrorCode::None);
}

#[test]
fn replica_whose_last_journal_record_is_corrupt_gives_way() {
    for min_isr in ["1", "2"] {
        let spec = ClusterSpec { configs: vec![("log.journal.bytes", "4194304".to_owned())], ..ClusterSpec::default() };
        let mut test = Fixture::new(Cluster::new(18, &spec), &[1, 2], min_isr);
        test.produce();
        test.cluster.stop_clients(&test.history);
        test.cluster.crash_broker(1, Crash::Kill);
        test.cluster.world.run_for(SECOND / 2);
        test.cluster.crash_broker(0, Crash::Kill);
        let disk = test.cluster.brokers[0].machine.disk();
        let journal = disk.list_dir(LOG_DIR).unwrap().into_iter().find(|name| name.starts_with("journal.")).unwrap();
        assert_eq!(disk.list_dir(format!("{LOG_DIR}/{journal}")).unwrap(), ["00.journal"]);
        let path = format!("{LOG_DIR}/{journal}/00.journal");
        let content = disk.content(&path).unwrap();
        let position = content.windows(6).rposition(|bytes| bytes == b"orders").unwrap() + 20;
        disk.corrupt(&path, u64::from_usize(position), &[content[position] ^ 1]).unwrap();
        test.cluster.world.run_for(3 * SECOND);
        test.cluster.start_broker(0);
        test.cluster.world.run_for(20 * SECOND);
        assert_ne!(produce_error(&test.cluster, 0, &test.tp), ErrorCode::None, "min.insync.replicas={min_isr}");
        test.finish();
    }
}

#[test]
fn partition_is_offline_until_its_only_complete_copy_returns() {
    let cases: [(&[&str], &str, &[i32]); 4] = [
        (&[LOG_DIR], LOG_DIR, &[1]),
        (&[LOG_DIR], LOG_DIR, &[1, 2]),
        (&[LOG_DIR], "/data/orders-0", &[1]),
        (&["/one", "/two"], "/one", &[1]),
    ];
    for (log_dirs, mut missing, replicas) in cases {
        let mut cluster = Cluster::new(2, &ClusterSpec::default());
        cluster.brokers[0].set_log_dirs(log_dirs);
        let mut test = Fixture::new(cluster, replicas, "1");
        test.cluster.stop_broker(1);
        test.produce();
        test.cluster.stop_broker(0);
        if log_dirs.len() > 1 {
            missing = test.volume();
        }
        unmount(&test.cluster, &test.cluster.brokers[0], missing);
        test.cluster.start_broker(1);
        let errors = trace::capture_warnings(|| test.start_and_assert_offline());
        assert!(errors.iter().any(|(_, line)| line.contains("missing the only complete copy")), "{errors:?}");
        // By the second start, the mount point looks like a log directory that is in use.
        test.cluster.crash_broker(0, Crash::Kill);
        test.start_and_assert_offline();
        test.cluster.crash_broker(0, Crash::Kill);
        mount(&test.cluster, &test.cluster.brokers[0], missing);
        test.finish();
    }
}

#[test]
fn superseded_log_does_not_stand_in_for_a_missing_one() {
    let mut cluster = Cluster::new(7, &ClusterSpec::default());
    cluster.brokers[0].set_log_dirs(&["/one", "/two"]);
    let mut test = Fixture::new(cluster, &[1, 2], "1");
    test.produce();
    test.cluster.stop_broker(0);
    let older = test.volume();
    let newer = if older == "/one" { "/two" } else { "/one" };
    unmount(&test.cluster, &test.cluster.brokers[0], older);
    test.cluster.brokers[0].set_log_dirs(&[newer]);
    test.cluster.start_broker(0);
    checks::wait_full_isr(&test.cluster, std::slice::from_ref(&test.tp));
    test.cluster.stop_broker(0);
    mount(&test.cluster, &test.cluster.brokers[0], older);
    test.cluster.brokers[0].set_log_dirs(&["/one", "/two"]);
    test.cluster.start_broker(0);
    checks::wait_full_isr(&test.cluster, std::slice::from_ref(&test.tp));
    test.cluster.stop_broker(1);
    test.cluster.stop_broker(0);
    unmount(&test.cluster, &test.cluster.brokers[0], newer);
    test.cluster.start_broker(1);
    test.start_and_assert_offline();
    test.cluster.crash_broker(0, Crash::Kill);
    mount(&test.cluster, &test.cluster.brokers[0], newer);
    test.finish();
}

/// The directory with the superseded log is online while the other is missing, so it sees later metadata.
#[test]
fn later_metadata_does_not_decide_between_two_logs() {
    let mut cluster = Cluster::new(9, &ClusterSpec::default());
    cluster.brokers[0].set_log_dirs(&VOLUMES);
    let mut test = Fixture::new(cluster, &[1], "1");
    test.cluster.world.run_for(SECOND);
    test.cluster.stop_broker(0);
    let older = test.volume();
    let others: Vec<&str> = VOLUMES.into_iter().filter(|volume| *volume != older).collect();
    test.cluster.brokers[0].set_log_dirs(&others);
    test.start_and_assert_offline();
    accept_loss(&test.cluster, &test.tp);
    test.produce();
    assert_older_log_does_not_replace_unmounted_one(test, older);
}

/// No directory tells the broker that the log which returns has been replaced, so it uses that log again. The
/// directory with the replacement may be online once more after that, and then has the later metadata too.
#[test]
fn later_generation_does_not_decide_between_two_logs() {
    for has_later_metadata in [false, true] {
        let mut cluster = Cluster::new(11, &ClusterSpec::default());
        cluster.brokers[0].set_log_dirs(&VOLUMES);
        let mut test = Fixture::new(cluster, &[1, 2], "1");
        test.produce();
        test.cluster.stop_broker(0);
        let first = test.volume();
        let others: Vec<&str> = VOLUMES.into_iter().filter(|volume| *volume != first).collect();
        test.cluster.brokers[0].set_log_dirs(&others);
        test.cluster.start_broker(0);
        checks::wait_full_isr(&test.cluster, std::slice::from_ref(&test.tp));
        test.cluster.stop_broker(0);
        let second = test.volume();
        test.cluster.brokers[0].set_log_dirs(&[first]);
        test.cluster.start_broker(0);
        checks::wait_full_isr(&test.cluster, std::slice::from_ref(&test.tp));
        test.cluster.stop_broker(1);
        test.cluster.world.run_for(SECOND);
        test.cluster.stop_broker(0);
        if has_later_metadata {
            test.cluster.brokers[0].set_log_dirs(&others);
            test.start_and_assert_offline();
            test.cluster.stop_broker(0);
            // The internal partitions have two logs as well, and the operator keeps the ones that were used last.
            on_disk(&test.cluster, &test.cluster.brokers[0], async move {
                for entry in fs::list_dir(first.as_ref()).await?.iter().filter(|entry| entry.name.starts_with("__")) {
                    fs::remove_dir_all(format!("{first}/{}", entry.name).as_ref()).await?;
                }
                Ok(())
            });
        }
        test.cluster.brokers[0].set_log_dirs(&VOLUMES);
        test.start_and_remove_duplicate(second);
        test.start_and_assert_offline();
        accept_loss(&test.cluster, &test.tp);
        test.finish();
    }
}

/// The log is replaced in a directory that the broker has used before, or in a new one.
#[test]
fn log_that_was_replaced_in_a_sole_directory_is_not_discarded() {
    for is_new in [false, true] {
        let mut cluster = Cluster::new(13, &ClusterSpec::default());
        cluster.brokers[0].set_log_dirs(&["/one", "/two"]);
        let mut test = Fixture::new(cluster, &[1, 2], "1");
        test.produce();
        test.cluster.stop_broker(0);
        let older = test.volume();
        let used = if older == "/one" { "/two" } else { "/one" };
        let newer = if is_new { "/three" } else { used };
        test.cluster.brokers[0].set_log_dirs(&[newer]);
        test.cluster.start_broker(0);
        checks::wait_full_isr(&test.cluster, std::slice::from_ref(&test.tp));
        test.cluster.stop_clients(&test.history);
        test.cluster.stop_broker(0);
        test.cluster.stop_broker(1);
        test.cluster.brokers[0].set_log_dirs(&[older]);
        test.start_and_assert_offline();
        test.cluster.stop_broker(0);
        test.cluster.brokers[0].set_log_dirs(&[older, newer]);
        test.start_and_remove_duplicate(older);
        test.finish();
    }
}

#[test]
fn log_that_an_operator_has_moved_to_a_new_drive_is_not_superseded() {
    let mut cluster = Cluster::new(12, &ClusterSpec::default());
    cluster.start_missing();
    cluster.world.run_for(3 * SECOND);
    cluster.stop_broker(0);
    // The inventory is invalid after this change, so the new log gets a later generation.
    cluster.brokers[0].set_log_dirs(&[LOG_DIR, "/one"]);
    let mut test = Fixture::new(cluster, &[1], "1");
    test.produce();
    test.cluster.stop_broker(0);
    let dir = test.cluster.brokers[0].partition_dir(&test.tp).expect("the broker has the partition");
    on_disk(&test.cluster, &test.cluster.brokers[0], async move {
        fs::create_dir_all("/two".as_ref()).await?;
        fs::rename(dir.as_ref(), "/two/orders-0".as_ref()).await
    });
    test.cluster.brokers[0].set_log_dirs(&[LOG_DIR, "/one", "/two"]);
    test.finish();
}

/// The broker restarts while it has no replica of the partition.
#[test]
fn log_stays_superseded_after_the_replica_has_moved_away_and_back() {
    let mut cluster = Cluster::new(10, &ClusterSpec::default());
    cluster.brokers[0].set_log_dirs(&VOLUMES);
    let mut test = Fixture::new(cluster, &[1, 2], "1");
    test.produce();
    test.cluster.stop_broker(0);
    let older = test.volume();
    let others: Vec<&str> = VOLUMES.into_iter().filter(|volume| *volume != older).collect();
    test.cluster.brokers[0].set_log_dirs(&others);
    test.cluster.start_broker(0);
    checks::wait_full_isr(&test.cluster, std::slice::from_ref(&test.tp));
    test.move_to(2);
    test.cluster.stop_broker(0);
    test.cluster.start_broker(0);
    test.cluster.world.run_for(3 * SECOND);
    test.move_to(1);
    assert_older_log_does_not_replace_unmounted_one(test, older);
}

/// The volume hides the only complete copy, which the broker has written to the mount point.
#[test]
fn log_on_a_returning_volume_does_not_truncate_a_newer_replica() {
    let mut cluster = Cluster::new(8, &ClusterSpec::default());
    cluster.brokers[0].set_log_dirs(&["/one", "/two"]);
    let mut test = Fixture::new(cluster, &[1, 2], "1");
    test.produce();
    test.cluster.stop_broker(0);
    let volume = test.volume();
    unmount(&test.cluster, &test.cluster.brokers[0], volume);
    test.cluster.start_broker(0);
    checks::wait_full_isr(&test.cluster, std::slice::from_ref(&test.tp));
    assert_eq!(test.volume(), volume);
    test.cluster.stop_clients(&test.history);
    test.cluster.stop_broker(1);
    test.cluster.stop_broker(0);
    mount(&test.cluster, &test.cluster.brokers[0], volume);
    test.cluster.start_broker(1);
    for _ in 0..2 {
        test.start_and_assert_offline();
        test.cluster.stop_broker(0);
    }
    test.cluster.start_broker(0);
    accept_loss(&test.cluster, &test.tp);
    checks::wait_full_isr(&test.cluster, std::slice::from_ref(&test.tp));
    // The log has caught up, so it counts as complete again.
    test.cluster.stop_broker(1);
    test.cluster.stop_broker(0);
    test.finish();
}

#[test]
fn records_under_a_mount_point_are_recovered_by_unmounting_the_volume_again() {
    let mut test = Fixture::new(Cluster::new(15, &ClusterSpec::default()), &[1, 2], "1");
    test.produce();
    test.cluster.stop_broker(0);
    unmount(&test.cluster, &test.cluster.brokers[0], LOG_DIR);
    test.cluster.start_broker(0);
    checks::wait_full_isr(&test.cluster, std::slice::from_ref(&test.tp));
    test.cluster.stop_broker(1);
    test.cluster.world.run_for(2 * SECOND);
    test.cluster.stop_broker(0);
    on_disk(&test.cluster, &test.cluster.brokers[0], fs::rename(LOG_DIR.as_ref(), "/hidden".as_ref()));
    mount(&test.cluster, &test.cluster.brokers[0], LOG_DIR);
    test.cluster.start_broker(1);
    test.start_and_assert_offline();
    test.cluster.stop_broker(0);
    unmount(&test.cluster, &test.cluster.brokers[0], LOG_DIR);
    on_disk(&test.cluster, &test.cluster.brokers[0], fs::rename("/hidden".as_ref(), LOG_DIR.as_ref()));
    test.finish();
}

#[test]
fn operator_accepts_the_loss_of_the_only_copy() {
    for missing in [LOG_DIR, "/data/orders-0"] {
        let mut test = Fixture::new(Cluster::new(3, &ClusterSpec::default()), &[1], "1");
        test.cluster.world.run_for(SECOND);
        test.cluster.crash_broker(0, Crash::Kill);
        unmount(&test.cluster, &test.cluster.brokers[0], missing);
        test.start_and_assert_offline();
        accept_loss(&test.cluster, &test.tp);
        test.produce();
        test.finish();
    }
}

#[test]
fn only_replica_that_was_assigned_to_a_dead_broker_starts_empty() {
    let mut test = Fixture::new(Cluster::new(4, &ClusterSpec::default()), &[1], "1");
    test.cluster.crash_broker(0, Crash::PowerLoss);
    let kafka = KafkaClient::new("admin", &test.cluster.hosts()[1..]);
    let creating = async move { kafka.create_assigned_topic("late", vec![vec![1]], &[]).await };
    test.cluster.run_client(RECOVERY_TIMEOUT, creating).expect("request timed out");
    test.cluster.start_broker(0);
    checks::wait_full_isr(&test.cluster, &[("late".to_owned(), 0)]);
}

#[test]
fn sole_controller_without_its_volume_founds_no_cluster_while_brokers_know_one() {
    for restarts_brokers in [false, true] {
        let mut test = Fixture::new(Cluster::new(5, &ClusterSpec::default()), &[1, 2], "1");
        test.produce();
        test.cluster.crash_controller(0, Crash::Kill);
        unmount(&test.cluster, &test.cluster.controllers[0], LOG_DIR);
        (0..2).filter(|_| restarts_brokers).for_each(|broker| test.cluster.crash_broker(broker, Crash::Kill));
        (0..2).for_each(|broker| test.cluster.start_if_down(broker));
        test.cluster.world.run_for(5 * SECOND);
        test.cluster.start_controller(0);
        test.cluster.world.run_for(5 * SECOND);
        assert_eq!(test.cluster.active_controller(), None);
        assert!(test.cluster.brokers.iter().all(|broker| !broker.is_dead()));
        test.cluster.crash_controller(0, Crash::Kill);
        mount(&test.cluster, &test.cluster.controllers[0], LOG_DIR);
        test.finish();
    }
}

/// Only the last voter is contacted by a broker, and it restarts before the others are up.
#[test]
fn controllers_without_their_volumes_remember_that_a_cluster_exists() {
    for controllers in [1, 3] {
        let cluster = Cluster::new(14, &ClusterSpec { controllers, ..ClusterSpec::default() });
        let mut test = Fixture::new(cluster, &[1, 2], "1");
        test.produce();
        for number in 0..controllers {
            test.cluster.crash_controller(number, Crash::Kill);
            unmount(&test.cluster, &test.cluster.controllers[number], LOG_DIR);
        }
        test.cluster.start_controller(controllers - 1);
        test.cluster.world.run_for(5 * SECOND);
        (0..2).for_each(|broker| test.cluster.crash_broker(broker, Crash::Kill));
        test.cluster.crash_controller(controllers - 1, Crash::PowerLoss);
        (0..controllers).for_each(|number| test.cluster.start_controller(number));
        test.cluster.world.run_for(5 * SECOND);
        assert_eq!(test.cluster.active_controller(), None);
        for number in 0..controllers {
            test.cluster.crash_controller(number, Crash::Kill);
            mount(&test.cluster, &test.cluster.controllers[number], LOG_DIR);
        }
        test.finish();
    }
}

#[test]
fn broker_does_not_join_a_second_cluster_with_the_same_cluster_id() {
    let configs = vec![("cluster.id", "TMJjxJEhhjC2ZEAvfqc95g".to_owned())];
    let mut test = Fixture::new(Cluster::new(6, &ClusterSpec { configs, ..ClusterSpec::default() }), &[1], "1");
    test.produce();
    crate::tests::log::recovery::crash_everything(&mut test.cluster);
    unmount(&test.cluster, &test.cluster.controllers[0], LOG_DIR);
    test.cluster.start_controller(0);
    test.cluster.world.run_for(3 * SECOND);
    test.cluster.start_broker(0);
    test.cluster.world.run_for(SECOND);
    assert!(test.cluster.brokers[0].is_dead());
    test.cluster.crash_controller(0, Crash::Kill);
    mount(&test.cluster, &test.cluster.controllers[0], LOG_DIR);
    test.finish();
}

#[test]
fn combined_node_without_the_volume_of_its_metadata_log_founds_no_cluster() {
    let mut cluster = crate::tests::controller::deployment::combined_cluster(1);
    cluster.brokers[0].set_properties(&[("log.dirs", "/one,/two")]);
    let mut test = Fixture::new(cluster, &[1], "1");
    test.produce();
    test.cluster.stop_broker(0);
    unmount(&test.cluster, &test.cluster.brokers[0], "/one");
    let warnings = trace::capture_warnings(|| {
        test.cluster.start_broker(0);
        test.cluster.world.run_for(5 * SECOND);
    });
    assert!(warnings.iter().any(|(_, line)| line.contains("instead of founding a second cluster")), "{warnings:?}");
    test.cluster.stop_broker(0);
    mount(&test.cluster, &test.cluster.brokers[0], "/one");
    test.finish();
}

/// The survivor is unreachable at first. After its restart, it has a log but does not know its cluster ID.
#[test]
fn two_voters_without_their_volumes_found_no_cluster() {
    let mut cluster = Cluster::started(7, &ClusterSpec { controllers: 3, ..ClusterSpec::default() });
    (0..2).for_each(|broker| cluster.stop_broker(broker));
    (0..3).for_each(|number| cluster.crash_controller(number, Crash::Kill));
    (1..3).for_each(|number| unmount(&cluster, &cluster.controllers[number], LOG_DIR));
    for number in (0..3).rev() {
        cluster.start_controller(number);
        cluster.world.run_for(5 * SECOND);
        assert_eq!(cluster.active_controller(), None);
    }
    cluster.crash_controller(1, Crash::Kill);
    mount(&cluster, &cluster.controllers[1], LOG_DIR);
    cluster.start_missing();
    crate::faults::quorum_changes::check(&cluster);
}

fn assert_older_log_does_not_replace_unmounted_one(mut test: Fixture, older: &str) {
    test.cluster.stop_broker(0);
    let newer = test.volume();
    test.cluster.brokers[0].set_log_dirs(&VOLUMES);
    unmount(&test.cluster, &test.cluster.brokers[0], newer);
    test.start_and_assert_offline();
    test.cluster.stop_broker(0);
    mount(&test.cluster, &test.cluster.brokers[0], newer);
    test.start_and_remove_duplicate(older);
    test.finish();
}
