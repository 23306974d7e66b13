//! Copies of a cluster that reach its buckets but not its nodes: cloned volumes, rolled-back volumes and a rehearsed
//! restore (docs/design/ownership.md).

use std::collections::BTreeSet;
use std::path::Path;

use sakia_io::fs;
use sakia_io::sim::Random;
use sakia_remote::owner::record::{Owner, parse_takeover_token};
use sakia_store::ownership::log::{CHALLENGE_TIMEOUT, OwnershipLog};

use sakia_tiered::with_retry;
use usize_cast::FromUsize;

use super::*;
use crate::faults::volumes::on_disk;
use crate::harness::cluster::LOG_DIR;
use crate::harness::scenario::{Scenario, Step};

/// Separates the random stream of these faults from that of the rest of a seed's scenario.
const STREAM: u64 = 0x6f77_6e65_7273;

const OWNED: &str = "sakia_store_owned";
const FOREIGN: &str = "sakia_store_foreign";

const TOPIC: &str = "owned-ledger";

/// How a second history of the cluster comes about.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub enum SecondOwner {
    /// A copy of all volumes starts beside the cluster.
    Clone,
    /// The cluster is restored elsewhere while it runs.
    Rehearsal,
    /// A copy of all volumes replaces the cluster, acknowledges records, and is lost and restored.
    Rollback,
}

/// What the cluster does between the copy and the start of that copy.
#[derive(Clone, Copy, Debug)]
enum Interlude {
    Nothing,
    Writes,
    CreatesTopic,
    FailsOver,
}

const INTERLUDES: [Interlude; 4] =
    [Interlude::Nothing, Interlude::Writes, Interlude::CreatesTopic, Interlude::FailsOver];

/// Returns the second history with which a random scenario ends. Its cluster must be one that can be restored.
pub fn second_owner_of(seed: u64, scenario: &Scenario) -> Option<SecondOwner> {
    let has_backups = scenario.spec.configs.iter().any(|(name, _)| *name == "backup.interval.ms");
    let changes_nodes_or_stores = |step: &Step| matches!(step, Step::ChangeQuorum(_) | Step::AlterBrokerConfig(_));
    let is_fixed = !scenario.steps.iter().any(|(_, step)| changes_nodes_or_stores(step));
    let kinds = [SecondOwner::Clone, SecondOwner::Rehearsal, SecondOwner::Rollback];
    (has_backups && is_fixed && scenario.spec.controllers == 1)
        .then(|| *Random::seeded(seed ^ STREAM).fork().pick(&kinds))
}

/// Lets a second history meet the cluster of a random scenario that has ended.
pub fn run_after_scenario(cluster: Cluster, second: SecondOwner) {
    let mut random = cluster.world.random();
    run(Fixture::with(cluster), second, *random.pick(&INTERLUDES), random.ratio(1, 2));
}

fn run(mut original: Fixture, second: SecondOwner, interlude: Interlude, is_stopped_for_copy: bool) {
    tracing::info!(?second, ?interlude, is_stopped_for_copy, "starting a second history of the cluster");
    original.cluster.history = None;
    let is_tiered = original.cluster.brokers[0].config().tiered_storage.enabled;
    let mut configs = vec![OBJECT_ACK, ("remote.wal.storage.enable", "true"), ("cleanup.policy", "delete")];
    // Retention would remove what a rollback still needs from the WAL, which takes an unclean election to accept.
    if is_tiered && !matches!(second, SecondOwner::Rollback) {
        configs.extend(TIERED_TOPIC_CONFIGS);
    }
    original.cluster.create_topic(TOPIC, 1, 2, &configs);
    write(&mut original, 120);
    original.cluster.world.run_for(3 * SECOND);

    let mut copy = Fixture::with(original.cluster.twin());
    if !matches!(second, SecondOwner::Rehearsal) {
        copy_volumes(&mut original.cluster, &copy.cluster, is_stopped_for_copy);
    }
    if is_stopped_for_copy {
        // The original defends its buckets against the copy only while it runs, and slow DNS delays its restart.
        restart_until(&mut original.cluster, |cluster| cluster.metric(OWNED, "") == count_stores(cluster));
    }
    original.history.with(&partition(TOPIC), |copied| {
        copy.history.with(&partition(TOPIC), |history| history.committed.clone_from(&copied.committed));
    });
    copy.writers = 100;
    match interlude {
        Interlude::Nothing => {}
        Interlude::Writes => write(&mut original, 50),
        Interlude::CreatesTopic => original.cluster.create_topic("owned-later", 1, 2, &configs),
        Interlude::FailsOver => {
            // The leader epochs get ahead of those that the copy will use.
            for _ in 0..3 {
                checks::wait_full_isr(&original.cluster, &[partition(TOPIC)]);
                let leader = checks::leader_of(&original.cluster, &partition(TOPIC));
                original.cluster.crash_broker(leader, Crash::Kill);
                write(&mut original, 70);
                original.cluster.start_missing();
            }
            // With a slow name service, the last broker needs several seconds to start.
            checks::wait_full_isr(&original.cluster, &[partition(TOPIC)]);
        }
    }
    original.cluster.world.run_for(2 * SECOND);
    // The buckets limit their request rates by the clock of each client.
    copy.cluster.world.run_for(original.cluster.world.now() - copy.cluster.world.now());
    match second {
        SecondOwner::Clone => check_clone(&mut original, &mut copy),
        SecondOwner::Rehearsal => check_rehearsal(&mut original, &copy),
        SecondOwner::Rollback => check_rollback(&mut copy),
    }
}

fn check_clone(original: &mut Fixture, clone: &mut Fixture) {
    clone.cluster.start_missing();
    run_both(&original.cluster, &clone.cluster, || {
        assert_eq!(clone.cluster.metric(OWNED, ""), 0, "a clone has taken a store from the running cluster");
        clone.cluster.metric(FOREIGN, "") == count_stores(&clone.cluster)
    });
    // The original stands still from here on, so any change is the clone's, and no challenge gets a response.
    let objects = stored_objects(&original.cluster);
    clone.cluster.delete_topic(TOPIC);
    (0..clone.cluster.brokers.len()).for_each(|number| clone.cluster.crash_broker(number, Crash::Kill));
    clone.cluster.start_missing();
    clone.cluster.world.run_for(CHALLENGE_TIMEOUT + 5 * SECOND);
    assert_eq!(stored_objects(&original.cluster), objects, "a clone has changed the objects of the running cluster");
    assert_unharmed(original);
}

fn check_rehearsal(original: &mut Fixture, rehearsal: &Fixture) {
    let restoring = rehearsal.spawn_restore(0, 2 * MINUTE, |_| {});
    run_both(&original.cluster, &rehearsal.cluster, || restoring.is_done());
    let result = restoring.take().flatten().expect("the restore has ended in time");
    assert!(
        matches!(result, Err(RestoreError::ClusterRunning(_))),
        "a restore beside the running cluster was not rejected: {result:?}"
    );
    assert_eq!(original.keys("/plans/"), []);
    assert_unharmed(original);
}

/// The original is gone, because its world no longer runs.
fn check_rollback(rolled_back: &mut Fixture) {
    rolled_back.cluster.start_missing();
    take_over_stores(&mut rolled_back.cluster);
    write(rolled_back, 120);
    rolled_back.lose_everything();
    let report = rolled_back.restore_and_start();
    rolled_back.assert_complete(report_of(&report, TOPIC));
}

fn assert_unharmed(original: &mut Fixture) {
    write(original, 10);
    assert_eq!(original.cluster.metric(OWNED, ""), count_stores(&original.cluster));
}

/// Does what brokers advise if their stores belong to another history. Returns whether that was necessary.
pub fn take_over_stores(cluster: &mut Cluster) -> bool {
    let stores = count_stores(cluster);
    let warnings = capture_warnings(|| {
        (0..cluster.brokers.len()).for_each(|number| cluster.crash_broker(number, Crash::Kill));
        restart_until(cluster, |cluster| cluster.metric(OWNED, "") + cluster.metric(FOREIGN, "") == stores);
    });
    let words = warnings.iter().flat_map(|(_, line)| line.split([' ', '`']));
    let tokens = words.filter_map(parse_takeover_token).map(|(cluster_id, name, point)| ((cluster_id, name), point));
    let tokens: BTreeMap<_, _> = tokens.collect();
    for (&(cluster_id, name), &point) in &tokens {
        let (bucket, prefix) = match name.strip_prefix("wal") {
            Some(index) => (&cluster.buckets[index.parse::<usize>().expect("a bucket has a number")], "wal"),
            None => (&cluster.tier, "tier"),
        };
        let log = OwnershipLog::new(Rc::new(bucket.client("operator")), prefix, cluster_id, name);
        let claiming = async move {
            let latest = with_retry(async || log.read().await).await.ok().flatten().expect("the store has an owner");
            let vacant = with_retry(async || log.wait_until_vacant(latest.clone()).await).await;
            let vacant = vacant.ok().flatten().expect("the other history has ended");
            assert_eq!(with_retry(async || log.pass_to(&vacant, Owner::Successor(point)).await).await, Ok(true));
        };
        cluster.run_client(2 * MINUTE, claiming).expect("the store is available");
    }
    restart_until(cluster, |cluster| cluster.metric(OWNED, "") == stores);
    !tokens.is_empty()
}

/// Restarts the nodes that exit, as a supervisor does, until `condition` holds.
fn restart_until(cluster: &mut Cluster, condition: impl Fn(&Cluster) -> bool) {
    let deadline = cluster.world.now() + 2 * MINUTE;
    loop {
        cluster.start_missing();
        cluster.world.run_for(SECOND / 2);
        if condition(cluster) && !cluster.brokers.iter().any(Node::is_dead) {
            return;
        }
        assert!(cluster.world.now() < deadline, "the brokers have not settled who owns the stores");
    }
}

/// Advances both worlds in turns until `is_done` holds.
fn run_both(one: &Cluster, other: &Cluster, is_done: impl Fn() -> bool) {
    let deadline = one.world.now() + 2 * MINUTE;
    while !is_done() {
        assert!(one.world.now() < deadline, "the second history was neither admitted nor rejected");
        one.world.run_for(200 * MS);
        other.world.run_for(200 * MS);
    }
}

/// Returns the number of stores, counted once for each broker.
fn count_stores(cluster: &Cluster) -> u64 {
    let stores = cluster.buckets.len() + usize::from(cluster.brokers[0].config().tiered_storage.enabled);
    u64::from_usize(stores * cluster.brokers.len())
}

fn stored_objects(cluster: &Cluster) -> BTreeSet<ObjectKey> {
    let keys = cluster.buckets.iter().chain([&cluster.tier]).flat_map(sakia_store::SimulatedBucket::keys);
    keys.filter(|key| !key.as_str().contains("/probe/")).collect()
}

/// Has a new producer write `records_max` records with `acks=all`.
fn write(fixture: &mut Fixture, records_max: u64) {
    fixture.writers += 1;
    let writer = format!("owner{}", fixture.writers);
    let workload =
        Workload { value_bytes: 100..400, records_max, ..Workload::steady(&partition(TOPIC), &writer, Acks::All) };
    let kafka = KafkaClient::new(&writer, &fixture.cluster.hosts());
    let producing = producer::run(kafka, fixture.history.clone(), workload, fixture.cluster.world.random());
    fixture.cluster.run_client(2 * MINUTE, producing).expect("the records are acknowledged");
}

/// Copies all volumes at one instant, as snapshots do. The nodes can be stopped for that, and then start again.
fn copy_volumes(from: &mut Cluster, to: &Cluster, is_stopped: bool) {
    if is_stopped {
        (0..from.brokers.len()).for_each(|number| from.stop_broker(number));
        from.crash_controller(0, Crash::Kill);
    }
    for (from_node, to_node) in from.brokers.iter().zip(&to.brokers).chain(from.controllers.iter().zip(&to.controllers))
    {
        let mut dirs = vec![LOG_DIR.to_owned()];
        while let Some(dir) = dirs.pop() {
            let mut files = Vec::new();
            for name in from_node.machine.disk().list_dir(&dir).expect("it is no file") {
                let path = format!("{dir}/{name}");
                match from_node.machine.disk().content(&path) {
                    Ok(contents) => files.push((contents, path)),
                    Err(_) => dirs.push(path),
                }
            }
            on_disk(to, to_node, async move {
                fs::create_dir_all(dir.as_ref()).await?;
                fs::sync_dir(Path::new(&dir).parent().expect("it is not the root")).await?;
                for (contents, path) in files {
                    fs::replace_file(path.as_ref(), contents).await?;
                }
                Ok(())
            });
        }
    }
    from.start_missing();
}

fn check_all_cases(second: SecondOwner) {
    let cases = INTERLUDES.into_iter().rev().flat_map(|interlude| [(interlude, false), (interlude, true)]);
    for (seed, (interlude, is_stopped)) in sample_cases((1..).zip(cases)) {
        run(Fixture::new(seed, ClusterSpec::default()), second, interlude, is_stopped);
    }
}

#[test]
pub fn clone_of_the_volumes_changes_nothing_in_the_buckets() {
    check_all_cases(SecondOwner::Clone);
}

#[test]
pub fn restore_beside_the_running_cluster_is_rejected() {
    run(Fixture::new(1, ClusterSpec::default()), SecondOwner::Rehearsal, Interlude::Nothing, false);
}

#[test]
pub fn records_that_are_acknowledged_after_a_rollback_are_restored() {
    check_all_cases(SecondOwner::Rollback);
}

/// The elections of the rolled-back controllers put blank entries where the original has its last commands.
#[test]
fn rollback_by_a_single_metadata_entry_is_detected() {
    for controllers in [1, 3] {
        let mut original = Fixture::new(6, ClusterSpec { controllers, ..ClusterSpec::default() });
        original.cluster.create_topic(TOPIC, 1, 2, &[OBJECT_ACK]);
        original.cluster.world.run_for(3 * SECOND);
        let mut rolled_back = Fixture::with(original.cluster.twin());
        copy_volumes(&mut original.cluster, &rolled_back.cluster, false);
        original.cluster.alter_topic(TOPIC, "retention.ms", "-1");
        original.cluster.world.run_for(2 * SECOND);
        assert!(take_over_stores(&mut rolled_back.cluster), "{controllers} controllers");
    }
}

#[test]
fn topic_that_was_deleted_before_the_backup_is_no_loss() {
    let mut test = Fixture::new(7, ClusterSpec::default());
    test.cluster.create_topic(TOPIC, 1, 2, &[OBJECT_ACK]);
    write(&mut test, 20);
    test.cluster.delete_topic(TOPIC);
    test.cluster.world.run_for(5 * SECOND);
    assert_ne!(test.keys("/gapless/"), []);
    test.lose_everything();
    assert!(test.restore_and_start().is_lossless());
}

#[test]
fn every_rollback_to_the_same_volumes_begins_another_incarnation() {
    let mut original = Fixture::new(5, ClusterSpec::default());
    original.cluster.create_topic(TOPIC, 1, 2, &[OBJECT_ACK]);
    write(&mut original, 20);
    let copies = [original.cluster.twin(), original.cluster.twin()];
    copies.iter().for_each(|copy| copy_volumes(&mut original.cluster, copy, false));
    original.cluster.create_topic("later", 1, 2, &[]);
    original.cluster.world.run_for(2 * SECOND);
    for (earlier_incarnations, copy) in (1..).zip(copies) {
        let mut rolled_back = Fixture::with(copy);
        assert!(take_over_stores(&mut rolled_back.cluster));
        write(&mut rolled_back, 20);
        assert_eq!(rolled_back.keys("/label").len(), earlier_incarnations + 1);
    }
}

#[test]
fn restore_from_a_copy_of_the_buckets_leaves_the_running_cluster_alone() {
    let mut original = Fixture::new(2, ClusterSpec::default());
    original.cluster.create_topic(TOPIC, 1, 2, &[&[OBJECT_ACK], TIERED_TOPIC_CONFIGS].concat());
    write(&mut original, 300);
    original.cluster.world.run_for(3 * SECOND);
    let mut rehearsal = Fixture { history: original.history.clone(), ..Fixture::with(original.cluster.twin()) };
    let copy_of = |bucket: &sakia_store::SimulatedBucket| {
        let objects: Vec<_> = bucket.keys().into_iter().map(|key| (bucket.object(&key).unwrap(), key)).collect();
        let copy = sakia_store::SimulatedBucket::new(3);
        let target = copy.clone();
        original.run(|_| async move { objects.into_iter().for_each(|(bytes, key)| target.overwrite(&key, bytes)) });
        copy
    };
    rehearsal.cluster.bucket = copy_of(&original.cluster.bucket);
    rehearsal.cluster.buckets = vec![rehearsal.cluster.bucket.clone()];
    rehearsal.cluster.tier = copy_of(&original.cluster.tier);
    let report = rehearsal.restore_and_start();
    rehearsal.assert_complete(report_of(&report, TOPIC));

    // A rehearsal whose brokers are given the URLs of production by mistake can only read there.
    let objects = stored_objects(&original.cluster);
    (0..2).for_each(|number| rehearsal.cluster.crash_broker(number, Crash::Kill));
    rehearsal.cluster.buckets = original.cluster.buckets.clone();
    rehearsal.cluster.tier = original.cluster.tier.clone();
    rehearsal.cluster.start_missing();
    rehearsal.cluster.world.run_for(3 * SECOND);
    rehearsal.cluster.delete_topic(TOPIC);
    rehearsal.cluster.world.run_for(CHALLENGE_TIMEOUT + 5 * SECOND);
    assert_eq!(stored_objects(&original.cluster), objects);
}

#[test]
fn volumes_that_return_after_a_restore_do_not_get_the_buckets_back() {
    let mut fixture = Fixture::new(3, ClusterSpec::default());
    fixture.cluster.create_topic(TOPIC, 1, 2, &[OBJECT_ACK]);
    write(&mut fixture, 20);
    let mut returning = fixture.cluster.twin();
    copy_volumes(&mut fixture.cluster, &returning, false);
    fixture.lose_everything();
    fixture.restore_controllers(|_| {});
    returning.start_missing();
    returning.world.run_for(CHALLENGE_TIMEOUT + 5 * SECOND);
    assert_eq!([OWNED, FOREIGN].map(|name| returning.metric(name, "")), [0, count_stores(&returning)]);
}

#[test]
fn restart_on_the_same_volumes_waits_for_a_challenge_only_after_a_power_loss() {
    let mut cluster = Fixture::new(4, ClusterSpec::default()).cluster;
    for (crash, is_delayed) in [(None, false), (Some(Crash::Kill), false), (Some(Crash::PowerLoss), true)] {
        cluster.world.run_for(3 * SECOND);
        for number in 0..cluster.brokers.len() {
            match crash {
                Some(crash) => cluster.crash_broker(number, crash),
                None => cluster.stop_broker(number),
            }
        }
        cluster.crash_controller(0, Crash::Kill);
        let stopped_at = cluster.world.now();
        restart_until(&mut cluster, |cluster| cluster.metric(OWNED, "") == count_stores(cluster));
        assert_eq!(cluster.world.now() - stopped_at >= CHALLENGE_TIMEOUT, is_delayed, "{crash:?}");
    }
}
