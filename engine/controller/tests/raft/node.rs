//! Simulation tests for a single controller: activation, restarts, crashes, broker sessions and event replay.
#![expect(clippy::unwrap_used, reason = "a panic fails the test")]

use std::cell::RefCell;
use std::collections::BTreeMap;
use std::path::PathBuf;
use std::rc::Rc;
use std::time::Duration;

use bytes::Bytes;
use sakia_controller::command::{CreateTopic, DeleteTopic, RegisterBroker, UpdateFeatures};
use sakia_controller::limits::LOG_RECORD_BYTES_MAX;
use sakia_controller::{
    CommandError, Controller, ControllerConfig, Endpoint, Heartbeat, OpenError, PeerError, PeerMessage,
    PeerResponseFuture, Peers, ProposeError, TargetState,
};
use sakia_io::sim::{Crash, DiskFault, Machine, World, run_seeds};
use sakia_io::{ShardSpec, Spawner, TaskPriority, ThreadSpawner, now, sleep, spawn};
use sakia_metadata::feature::FORMAT_FEATURE;
use sakia_metadata::image::{BrokerState, Configs, FeatureRange, Image};
use sakia_protocol::api::error::ErrorCode;
use sakia_protocol::ids::{BrokerEpoch, BrokerId, MetadataIndex, TopicId, Uuid};

const MINUTE: Duration = Duration::from_secs(60);

/// The transport for a single-voter quorum, which fails every request.
struct NoPeers;

impl Peers for NoPeers {
    fn send(&self, to: &Endpoint, _: PeerMessage, _: Bytes, _: Duration) -> PeerResponseFuture {
        Box::pin(std::future::ready(Err(PeerError { reason: format!("no connection to {to} is configured") })))
    }
}

fn config() -> ControllerConfig {
    ControllerConfig {
        session_timeout: Duration::from_secs(3),
        segment_bytes: 256 * 1024,
        ..ControllerConfig::new(BrokerId::new(3), PathBuf::from("/data/meta"))
    }
}

fn registration(broker: i32, process: u8) -> RegisterBroker {
    RegisterBroker {
        broker: BrokerId::new(broker),
        incarnation: Uuid::from_bytes([process; 16]),
        previous_broker_epoch: None,
        boot_id: Uuid::ZERO,
        log_dirs: Vec::new(),
        rack: None,
        listeners: Vec::new(),
        features: BTreeMap::new(),
    }
}

fn topic_id(number: u64) -> TopicId {
    let mut bytes = [1; 16];
    bytes[..8].copy_from_slice(&number.to_be_bytes());
    Uuid::from_bytes(bytes)
}

fn topic(number: u64) -> CreateTopic {
    CreateTopic {
        topic_id: topic_id(number),
        name: format!("topic-{number}"),
        configs: Configs::new(),
        assignments: vec![vec![BrokerId::new(1)]],
    }
}

async fn active() -> Controller {
    active_with(config()).await
}

async fn active_with(config: ControllerConfig) -> Controller {
    let controller = Controller::open(config, Rc::new(NoPeers)).await.unwrap();
    controller.wait_active().await;
    controller
}

/// Registers a broker and unfences it.
async fn join(controller: &Controller, broker: i32, process: u8) -> BrokerEpoch {
    let epoch = controller.register(registration(broker, process)).await.unwrap();
    let response = send_heartbeat(controller, broker, epoch, TargetState::Active).await.unwrap();
    assert!(!response.is_fenced);
    epoch
}

async fn send_heartbeat(
    controller: &Controller,
    broker: i32,
    broker_epoch: BrokerEpoch,
    target_state: TargetState,
) -> Result<sakia_controller::HeartbeatOutcome, ProposeError> {
    let applied = controller.commit_index();
    controller.heartbeat(Heartbeat { broker: BrokerId::new(broker), broker_epoch, applied, target_state }).await
}

fn run<T: 'static>(seed: u64, test: impl Future<Output = T> + 'static) -> T {
    let world = World::new(seed);
    let machine = world.machine("controller");
    world.block_on(&machine, 10 * MINUTE, test).unwrap()
}

#[test]
fn new_node_activates_within_a_second_and_generates_cluster_id() {
    run(1, async {
        let started = now();
        let controller = active().await;
        assert!(now() - started < Duration::from_secs(1));
        let image = controller.image();
        assert_eq!((image.cluster_id.len(), image.controller_epoch.get()), (22, 1));
        assert_eq!(image.controller_id, Some(BrokerId::new(3)));
        assert_eq!(controller.leader(), Some(BrokerId::new(3)));
        assert!(!image.incarnation.is_zero());
    });
}

#[test]
fn command_that_does_not_fit_into_a_log_record_is_rejected() {
    run(1, async {
        let controller = active().await;
        join(&controller, 1, 1).await;
        let oversized = CreateTopic { name: "x".repeat(LOG_RECORD_BYTES_MAX), ..topic(1) };
        let outcome = controller.propose(oversized).await;
        assert!(matches!(outcome, Err(ProposeError::Rejected(CommandError::TooMany { .. }))));
        controller.propose(topic(1)).await.unwrap();
    });
}

#[test]
fn restart_keeps_metadata_and_bumps_controller_epoch() {
    run(2, async {
        let controller = active().await;
        join(&controller, 1, 1).await;
        for number in 0..20 {
            controller.propose(topic(number)).await.unwrap();
        }
        let before = controller.image();
        controller.shutdown().await;
        assert!(matches!(controller.propose(topic(99)).await, Err(ProposeError::NotActive { .. })));
        drop(controller);
        let controller = active().await;
        let after = controller.image();
        assert_eq!(after.controller_epoch.get(), 2);
        assert_eq!((&after.cluster_id, after.incarnation), (&before.cluster_id, before.incarnation));
        assert_eq!(after.topics().collect::<Vec<_>>(), before.topics().collect::<Vec<_>>());
        assert_eq!(after.brokers, before.brokers);
    });
}

#[test]
fn metadata_directory_is_locked() {
    run(3, async {
        let controller = active().await;
        let second = Controller::open(config(), Rc::new(NoPeers)).await;
        assert!(matches!(second, Err(OpenError::InUse { .. })));
        controller.shutdown().await;
    });
}

#[test]
fn snapshots_bound_the_log_and_are_loaded_on_restart() {
    run(4, async {
        let small = ControllerConfig { entries_per_snapshot: 50, retained_entries: 10, ..config() };
        let controller = active_with(small.clone()).await;
        join(&controller, 1, 1).await;
        for number in 0..300 {
            controller.propose(topic(number)).await.unwrap();
            controller.propose(DeleteTopic { topic_id: topic_id(number) }).await.unwrap();
        }
        controller.propose(topic(1000)).await.unwrap();
        sleep(Duration::from_secs(5)).await;
        let before = controller.image();
        controller.shutdown().await;
        drop(controller);
        let names = sakia_io::fs::list_dir("/data/meta".as_ref()).await.unwrap();
        let snapshots = names.iter().filter(|entry| entry.name.starts_with("snapshot-") && entry.len > 0);
        assert_eq!(snapshots.count(), 2);
        let logs = names.iter().filter(|entry| entry.name.ends_with(".log"));
        assert!(logs.count() <= 3, "purged segments are removed: {names:?}");
        let controller = active_with(small).await;
        let after = controller.image();
        assert_eq!(after.topics().collect::<Vec<_>>(), before.topics().collect::<Vec<_>>());
        assert_eq!(controller.events_after(MetadataIndex::ZERO), None, "events before the snapshot are unavailable");
    });
}

#[test]
fn a_follower_that_applies_the_events_has_the_same_image() {
    run(5, async {
        let controller = active().await;
        let mut copy = Image::clone(&controller.image());
        join(&controller, 1, 1).await;
        join(&controller, 2, 2).await;
        for number in 0..10 {
            controller.propose(topic(number)).await.unwrap();
        }
        controller.propose(DeleteTopic { topic_id: topic_id(3) }).await.unwrap();
        for (index, event) in controller.events_after(copy.index).unwrap() {
            copy.apply(index, &event);
        }
        copy.advance(controller.commit_index());
        assert_eq!(copy.encode(), controller.image().encode());
        assert_eq!(controller.events_after(copy.index), Some(Vec::new()));
    });
}

#[test]
fn wait_returns_on_next_entry_or_timeout() {
    run(6, async {
        let controller = active().await;
        join(&controller, 1, 1).await;
        // A new quorum commits entries of its own, which would end the waits.
        sleep(Duration::from_secs(1)).await;
        let index = controller.commit_index();
        let other = controller.clone();
        let started = now();
        spawn(TaskPriority::Foreground, async move {
            sleep(Duration::from_millis(100)).await;
            other.propose(topic(1)).await.unwrap();
        })
        .detach();
        controller.wait_for_entry_after(index, MINUTE).await;
        assert!(controller.commit_index() > index);
        assert!(now() - started < Duration::from_secs(1));
        let started = now();
        controller.wait_for_entry_after(controller.commit_index(), Duration::from_millis(300)).await;
        let waited = now() - started;
        assert!((Duration::from_millis(300)..Duration::from_millis(400)).contains(&waited), "{waited:?}");
    });
}

#[test]
fn broker_is_fenced_only_after_its_session_expires() {
    run(7, async {
        let controller = active().await;
        let one = join(&controller, 1, 1).await;
        let two = join(&controller, 2, 2).await;
        let state = |broker| controller.image().brokers[&BrokerId::new(broker)].state;
        for _ in 0..5 {
            send_heartbeat(&controller, 2, two, TargetState::Active).await.unwrap();
            sleep(Duration::from_millis(500)).await;
        }
        assert_eq!(state(1), BrokerState::Active, "the 3 s session should still be valid after 2.5 s");
        for _ in 0..3 {
            send_heartbeat(&controller, 2, two, TargetState::Active).await.unwrap();
            sleep(Duration::from_millis(500)).await;
        }
        assert_eq!((state(1), state(2)), (BrokerState::Fenced, BrokerState::Active));
        let response = send_heartbeat(&controller, 1, one, TargetState::Active).await.unwrap();
        assert!(!response.is_fenced, "the next heartbeat unfences the broker");
    });
}

/// Waits until at least `count` brokers are fenced.
async fn wait_fenced(controller: &Controller, count: usize) {
    let fenced = || controller.image().brokers.values().filter(|broker| broker.is_fenced()).count();
    while fenced() < count {
        controller.wait_for_entry_after(controller.commit_index(), MINUTE).await;
    }
}

#[test]
fn expired_brokers_are_fenced_concurrently() {
    run(12, async {
        let controller = active().await;
        let mut epochs = Vec::new();
        for process in 1..=40 {
            let broker = i32::from(process);
            epochs.push((broker, join(&controller, broker, process).await));
        }
        let began = now();
        for number in 0..10 {
            controller.propose(topic(number)).await.unwrap();
        }
        let ten = now() - began;
        for (broker, epoch) in epochs {
            send_heartbeat(&controller, broker, epoch, TargetState::Active).await.unwrap();
        }
        wait_fenced(&controller, 1).await;
        let first = now();
        wait_fenced(&controller, 40).await;
        assert!(now() - first < ten, "fencing appears to be sequential: {:?}", now() - first);
    });
}

#[test]
fn duplicate_registration_waits_for_session_expiry() {
    run(8, async {
        let controller = active().await;
        let first = join(&controller, 1, 1).await;
        let rejected = controller.register(registration(1, 2)).await;
        let duplicate = CommandError::DuplicateRegistration { broker: BrokerId::new(1) };
        assert_eq!(rejected, Err(ProposeError::Rejected(duplicate)));
        sleep(Duration::from_secs(3)).await;
        let second = controller.register(registration(1, 2)).await.unwrap();
        assert!(second > first);
        let stale = send_heartbeat(&controller, 1, first, TargetState::Active).await.unwrap_err();
        assert_eq!(stale.code(), ErrorCode::StaleBrokerEpoch);
    });
}

#[test]
fn restart_with_same_log_dirs_and_boot_id_registers_immediately() {
    run(11, async {
        let controller = active().await;
        let on_disk = |process| RegisterBroker {
            boot_id: Uuid::from_bytes([7; 16]),
            log_dirs: vec![Uuid::from_bytes([8; 16])],
            ..registration(1, process)
        };
        let first = controller.register(on_disk(1)).await.unwrap();
        send_heartbeat(&controller, 1, first, TargetState::Active).await.unwrap();
        controller.propose(topic(1)).await.unwrap();
        let second = controller.register(on_disk(2)).await.unwrap();
        assert!(second > first);
        send_heartbeat(&controller, 1, second, TargetState::Active).await.unwrap();
        let image = controller.image();
        let partition = &image.topic(&topic_id(1)).unwrap().partitions[0];
        assert_eq!(partition.leader, Some(BrokerId::new(1)));
        assert_eq!(partition.leader_epoch.get(), 2, "fencing and re-election each bump the epoch");
        let elsewhere = RegisterBroker { boot_id: Uuid::from_bytes([9; 16]), ..on_disk(3) };
        assert!(controller.register(elsewhere).await.is_err());
    });
}

#[test]
fn broker_can_register_immediately_after_controlled_shutdown() {
    run(9, async {
        let controller = active().await;
        let one = join(&controller, 1, 1).await;
        let two = join(&controller, 2, 2).await;
        controller.propose(topic(1)).await.unwrap();
        assert!(!send_heartbeat(&controller, 1, one, TargetState::Stopped).await.unwrap().should_shut_down);
        send_heartbeat(&controller, 2, two, TargetState::Active).await.unwrap();
        let response = send_heartbeat(&controller, 1, one, TargetState::Stopped).await.unwrap();
        assert!(response.should_shut_down && response.is_fenced);
        let again = RegisterBroker { previous_broker_epoch: Some(one), ..registration(1, 3) };
        controller.register(again).await.unwrap();
    });
}

#[test]
fn disk_failure_stops_node_without_acknowledging() {
    let world = World::new(10);
    let machine = world.machine("controller");
    let disk = machine.disk();
    let test = async move {
        let controller = active().await;
        join(&controller, 1, 1).await;
        disk.fail_syncs(DiskFault::all());
        let rejected = controller.propose(topic(1)).await;
        assert!(matches!(rejected, Err(ProposeError::Stopped | ProposeError::Unknown)), "{rejected:?}");
        controller.failed().await;
        assert!(!controller.is_active());
    };
    world.block_on(&machine, MINUTE, test).unwrap();
}

#[test]
fn a_node_on_a_real_disk_commits_many_commands_at_once_and_restarts() {
    let dir = std::env::temp_dir().join(format!("sakia-controller-node-{}", std::process::id()));
    let root = dir.clone();
    let main = async move || {
        let real = ControllerConfig { dir: root.join("meta"), ..config() };
        let controller = active_with(real.clone()).await;
        join(&controller, 1, 1).await;
        let tasks: Vec<_> = (0..200)
            .map(|number| {
                let controller = controller.clone();
                spawn(TaskPriority::Foreground, async move { controller.propose(topic(number)).await.unwrap() })
            })
            .collect();
        for task in tasks {
            task.await;
        }
        let before = controller.image();
        controller.shutdown().await;
        drop(controller);
        let controller = active_with(real).await;
        assert_eq!(controller.image().topics().collect::<Vec<_>>(), before.topics().collect::<Vec<_>>());
        controller.shutdown().await;
        sakia_io::fs::remove_dir_all(&root).await.unwrap();
    };
    let spec = ShardSpec { name: "controller".to_owned(), cpu: None };
    ThreadSpawner.start(spec, Box::new(move || Box::pin(async move { main().await }))).unwrap().join();
    assert!(!dir.exists(), "the test did not finish");
}

/// Creates topics forever from four tasks, and records each acknowledged topic.
async fn load(controller: Controller, acknowledged: Rc<RefCell<Vec<u64>>>, from: u64) {
    let tasks: Vec<_> = (0..4)
        .map(|task| {
            let controller = controller.clone();
            let acknowledged = Rc::clone(&acknowledged);
            spawn(TaskPriority::Foreground, async move {
                for number in (from + task..).step_by(4) {
                    controller.propose(topic(number)).await.unwrap();
                    acknowledged.borrow_mut().push(number);
                    sleep(Duration::from_millis(10)).await;
                }
            })
        })
        .collect();
    for task in tasks {
        task.await;
    }
}

fn crash_run(seed: u64) -> u64 {
    let world = World::new(seed);
    let machine: Machine = world.machine("controller");
    let mut random = world.random();
    let acknowledged: Rc<RefCell<Vec<u64>>> = Rc::default();
    for round in 0..5_u64 {
        let recorded = Rc::clone(&acknowledged);
        let client = world.spawn_client(&machine, async move {
            let small = ControllerConfig { entries_per_snapshot: 40, retained_entries: 10, ..config() };
            let controller = active_with(small).await;
            let image = controller.image();
            for number in recorded.borrow().iter() {
                assert!(image.topic(&topic_id(*number)).is_some(), "seed {seed} round {round}: topic {number} is lost");
            }
            if round == 0 {
                join(&controller, 1, 1).await;
            } else if let Some(broker) = image.brokers.get(&BrokerId::new(1)) {
                let epoch = broker.epoch;
                send_heartbeat(&controller, 1, epoch, TargetState::Active).await.unwrap();
            } else {
                join(&controller, 1, 1).await;
            }
            load(controller, recorded, round * 1_000_000).await;
        });
        world.run_for(random.duration(&(Duration::from_millis(50)..Duration::from_millis(1500))));
        assert!(!client.is_done());
        machine.crash(*random.pick(&[Crash::Kill, Crash::PowerLoss]));
        machine.power_on();
    }
    assert!(!acknowledged.borrow().is_empty(), "seed {seed}");
    world.trace_hash()
}

#[test]
fn crashes_lose_no_acknowledged_command() {
    run_seeds(1..=8, |seed| {
        crash_run(seed);
    });
}

#[test]
fn a_simulated_controller_replays_from_its_seed() {
    assert_eq!(crash_run(200), crash_run(200));
}

#[test]
fn log_or_snapshot_at_a_newer_format_level_is_refused() {
    for entries_per_snapshot in [1, 1_000] {
        let world = World::new(1);
        let opened = world.block_on(&world.machine("controller"), MINUTE, async move {
            let format_levels = FeatureRange { min: 1, max: 2 };
            let newer = active_with(ControllerConfig { format_levels, entries_per_snapshot, ..config() }).await;
            newer.propose(UpdateFeatures { levels: [(FORMAT_FEATURE.to_owned(), 2)].into() }).await.unwrap();
            sleep(Duration::from_secs(1)).await;
            newer.shutdown().await;
            drop(newer);
            let ControllerConfig { dir, node_id, .. } = config();
            sakia_controller::check_versions(&dir, node_id, format_levels).await.unwrap();
            let format_levels = FeatureRange { min: 1, max: 1 };
            let checked = sakia_controller::check_versions(&dir, node_id, format_levels).await;
            assert!(matches!(checked, Err(sakia_controller::UnsupportedMetadata::Level { level: 2, max: 1 })));
            Controller::open(ControllerConfig { format_levels, ..config() }, Rc::new(NoPeers)).await.err()
        });
        let error = opened.unwrap().expect("the older release must not start").to_string();
        assert!(error.contains("does not support sakia.version=2"), "{error}");
    }
}
