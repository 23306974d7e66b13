//! Tests of broker and controller crashes, network partitions and conflicting identities.

use std::cell::RefCell;
use std::rc::Rc;
use std::sync::atomic::Ordering;
use std::time::Duration;

use sakia_controller::limits::RECENT_EVENTS_MAX;
use sakia_io::TaskPriority;
use sakia_io::sim::Crash;
use sakia_log::checkpoint::{CleanShutdownMarker, MetaProperties, MetadataCheckpoint};
use sakia_metadata::Event;
use sakia_metadata::image::{BrokerState, LeaderRecovery};
use sakia_metadata::store_capability::ObjectAckSupport;
use sakia_network::peer::PeerClient;
use sakia_protocol::api::error::ErrorCode;
use sakia_protocol::ids::BrokerId;
use sakia_protocol::messages::create_topics::{CreatableTopic, CreateTopicsRequest};

use super::harness::{Cluster, FakeBroker, SECOND, default_topic};
use crate::cluster::messages::ControlMessage;

/// Returns the leader of the topic's first partition, followed by the other broker.
fn leader_and_follower<'a>(topic: &str, one: &'a FakeBroker, two: &'a FakeBroker) -> (&'a FakeBroker, &'a FakeBroker) {
    let leader = one.partition(topic, 0).unwrap().1.leader;
    if leader == Some(BrokerId::new(1)) { (one, two) } else { (two, one) }
}

#[test]
fn crashed_broker_is_fenced_and_loses_leadership_in_the_same_entry() {
    let cluster = Cluster::new(11);
    let (one, two) = cluster.two_brokers();
    cluster.auto_create(&one, &["orders"]);
    cluster.run_until(|| two.partition("orders", 0).is_some());
    let (crashed, survivor) = leader_and_follower("orders", &one, &two);
    let crashed_id = crashed.partition("orders", 0).unwrap().1.leader.unwrap().get();
    let first_epoch = crashed.epoch();
    let before = survivor.partition("orders", 0).unwrap().1;
    crashed.machine.crash(Crash::Kill);
    let killed = cluster.world.now();
    cluster.run_until(|| matches!(survivor.broker_state(crashed_id), Some((_, BrokerState::Fenced))));
    let elapsed = cluster.world.now() - killed;
    assert!(elapsed > SECOND && elapsed < SECOND * 4, "the session timeout is 3 s, but fencing took {elapsed:?}");
    let after = survivor.partition("orders", 0).unwrap().1;
    assert_ne!(after.leader, before.leader);
    assert_eq!((after.leader_epoch.get(), after.isr.len()), (before.leader_epoch.get() + 1, 1));
    let together = survivor.observed(|observed| {
        let (_, events) = observed.deltas.last().cloned().unwrap();
        let fenced = events.iter().any(|event| matches!(event, Event::BrokerStateChanged(_)));
        fenced && events.iter().any(|event| matches!(event, Event::PartitionChanged(_)))
    });
    assert!(together);

    crashed.machine.power_on();
    let restarted_broker = cluster.start_broker(crashed_id, &crashed.machine.name());
    cluster.run_until(|| survivor.sees_active(crashed_id) && restarted_broker.sees_active(crashed_id));
    assert!(restarted_broker.epoch() > first_epoch);
    assert_eq!(
        restarted_broker.partition("orders", 0).unwrap().1.leader,
        after.leader,
        "the restart must not change the leader"
    );
}

#[test]
fn broker_restarted_on_the_same_log_dir_registers_immediately_with_a_new_epoch() {
    let cluster = Cluster::new(12);
    let (one, two) = cluster.two_brokers();
    let first = one.epoch();
    one.machine.crash(Crash::Kill);
    one.machine.power_on();
    let restarted = cluster.world.now();
    let restarted_broker = cluster.start_broker(1, "broker1");
    cluster.run_until(|| restarted_broker.sees_active(1) && two.broker_state(1) == restarted_broker.broker_state(1));
    assert!(cluster.world.now() - restarted < SECOND, "registration must not wait for the old session to expire");
    assert!(restarted_broker.epoch() > first);
}

#[test]
fn second_process_with_the_same_node_id_is_rejected() {
    let cluster = Cluster::new(13);
    let (one, two) = cluster.two_brokers();
    let intruder = cluster.start_broker(1, "elsewhere");
    cluster.world.run_for(SECOND * 20);
    assert!(two.sees_active(1));
    assert_eq!(two.broker_state(1), Some((one.epoch(), BrokerState::Active)));
    assert_eq!(
        intruder.observed(|observed| observed.image.index.get()),
        0,
        "the second process must receive no metadata"
    );
}

#[test]
fn broker_exits_if_its_id_was_taken_while_it_was_partitioned() {
    let cluster = Cluster::new(27);
    let (one, two) = cluster.two_brokers();
    cluster.world.network().partition(&one.machine, &cluster.controller);
    cluster.run_until(|| matches!(two.broker_state(1), Some((_, BrokerState::Fenced))));
    let other = cluster.start_broker(1, "elsewhere");
    cluster.run_until(|| other.sees_active(1) && two.sees_active(1));
    assert!(!one.failure.is_raised(), "the broker is still partitioned from the controller");
    cluster.world.network().heal_all();
    cluster.run_until(|| one.failure.is_raised());
    cluster.world.run_for(SECOND * 5);
    assert!(two.sees_active(1) && !other.failure.is_raised());
}

/// Covers R2.
#[test]
fn returning_broker_does_not_apply_metadata_of_another_process_with_its_id() {
    let cluster = Cluster::new(28);
    let (one, two) = cluster.two_brokers();
    let epoch = one.epoch();
    cluster.world.network().partition(&one.machine, &cluster.controller);
    cluster.run_until(|| matches!(two.broker_state(1), Some((_, BrokerState::Fenced))));
    let other = cluster.start_broker(1, "elsewhere");
    cluster.run_until(|| other.sees_active(1) && two.sees_active(1));
    other.machine.crash(Crash::Kill);
    cluster.run_until(|| matches!(two.broker_state(1), Some((_, BrokerState::Fenced))));
    // No live process holds the ID now.
    cluster.world.network().heal_all();
    cluster.run_until(|| one.failure.is_raised());
    assert_eq!(one.epoch(), epoch);
}

#[test]
fn acknowledged_topics_and_broker_registrations_survive_controller_crashes() {
    for seed in 100..108 {
        let cluster = Cluster::new(seed);
        let (one, two) = cluster.two_brokers();
        let epochs = (one.epoch(), two.epoch());
        let created = Rc::new(RefCell::new(Vec::new()));
        let names = created.clone();
        let address = cluster.controller_address();
        let load = cluster.world.spawn_client(&cluster.client, async move {
            let peer = PeerClient::new(address, TaskPriority::Foreground);
            for number in 0.. {
                // Create topics at the pace of an admin script instead of the pace of the simulated disk.
                sakia_io::sleep(Duration::from_millis(3)).await;
                let name = format!("topic-{number}");
                let request =
                    CreateTopicsRequest { topics: vec![default_topic(&name)], ..CreateTopicsRequest::default() };
                if let Ok(response) = peer.call(&request, 7, SECOND).await
                    && response.topics[0].error_code == ErrorCode::None.code()
                {
                    names.borrow_mut().push(name);
                }
            }
        });
        let mut random = cluster.world.random();
        for _ in 0..3 {
            cluster.world.run_for(Duration::from_micros(random.within(100_000..900_000)));
            cluster.kill_controller();
            cluster.world.run_for(Duration::from_micros(random.within(1_000..900_000)));
            cluster.start_controller();
        }
        let before = created.borrow().len();
        cluster.run_until(|| created.borrow().len() >= before + 5);
        assert!(before > 0, "seed {seed}: no topic was created between the crashes");
        let acknowledged = created.borrow().clone();
        let has_all = |broker: &FakeBroker| {
            broker.observed(|observed| acknowledged.iter().all(|name| observed.image.topic_named(name).is_some()))
        };
        cluster.run_until(|| has_all(&one) && has_all(&two));
        assert_eq!((one.epoch(), two.epoch()), epochs, "seed {seed}: brokers keep their registration");
        assert!(one.sees_active(2) && two.sees_active(1), "seed {seed}: no broker is fenced");
        drop(load);
    }
}

#[test]
fn brokers_survive_a_long_controller_outage() {
    let cluster = Cluster::new(14);
    let (one, two) = cluster.two_brokers();
    cluster.auto_create(&one, &["orders"]);
    let epochs = (one.epoch(), two.epoch());
    cluster.kill_controller();
    cluster.world.run_for(SECOND * 30);
    let codes = cluster.auto_create(&one, &["more"]);
    assert_eq!(codes, [("more".to_owned(), ErrorCode::LeaderNotAvailable)], "the broker responds without a controller");
    cluster.start_controller();
    // A new controller gives every broker a full session timeout.
    cluster.world.run_for(SECOND * 5);
    assert_eq!((one.epoch(), two.epoch()), epochs);
    assert!(one.sees_active(2) && two.sees_active(1));
    assert_eq!(cluster.auto_create(&two, &["more"]), [("more".to_owned(), ErrorCode::None)]);
}

#[test]
fn controlled_shutdown_transfers_leadership_and_writes_the_clean_shutdown_file() {
    let cluster = Cluster::new(15);
    let (one, two) = cluster.two_brokers();
    cluster.auto_create(&one, &["orders"]);
    cluster.run_until(|| two.partition("orders", 0).is_some());
    let (stopping, survivor) = leader_and_follower("orders", &one, &two);
    let id = stopping.partition("orders", 0).unwrap().1.leader.unwrap();
    let epoch = stopping.epoch();
    let started_at = cluster.world.now();
    cluster.call_broker(stopping, |reply| ControlMessage::Shutdown { reply });
    assert!(cluster.world.now() - started_at < SECOND, "shutdown is fast while the controller is available");
    cluster.run_until(|| stopping.observed(|observed| observed.stopped.is_some()));
    assert_eq!(stopping.observed(|observed| observed.stopped.unwrap().broker_epoch), Some(epoch));
    assert!(matches!(survivor.broker_state(id.get()), Some((_, BrokerState::Fenced | BrokerState::ShuttingDown))));
    assert_ne!(survivor.partition("orders", 0).unwrap().1.leader, Some(id));
    cluster.world.run_for(SECOND);
    let marker = stopping.machine.disk().content("/data/.kafka_cleanshutdown").unwrap();
    assert_eq!(CleanShutdownMarker::decode(&marker), Ok(CleanShutdownMarker { broker_epoch: Some(epoch) }));
    // The shutdown ended the session, so the next process can register immediately.
    let started_at = cluster.world.now();
    let restarted_broker = cluster.start_broker(id.get(), &stopping.machine.name());
    cluster.run_until(|| restarted_broker.sees_active(id.get()));
    assert!(cluster.world.now() - started_at < SECOND);
}

#[test]
fn shutdown_without_a_controller_times_out() {
    let cluster = Cluster::new(16);
    let (one, _two) = cluster.two_brokers();
    cluster.kill_controller();
    cluster.world.run_for(SECOND);
    let started_at = cluster.world.now();
    cluster.call_broker(&one, |reply| ControlMessage::Shutdown { reply });
    assert!(cluster.world.now() - started_at < SECOND * 3);
    let stopped = one.observed(|observed| observed.stopped);
    cluster.run_until(|| one.observed(|observed| observed.stopped.is_some()));
    assert!(stopped.is_none_or(|stopped| stopped.broker_epoch.is_some()));
}

#[test]
fn broker_exits_if_its_log_dir_belongs_to_another_cluster() {
    let cluster = Cluster::new(17);
    let (one, two) = cluster.two_brokers();
    let identity = MetaProperties::decode(&one.machine.disk().content("/data/meta.properties").unwrap()).unwrap();
    assert_eq!(identity.cluster, one.observed(|observed| observed.image.cluster_id.clone()));
    // The controller restarts with an empty log directory. No broker reaches it, so it creates a new cluster.
    cluster.world.network().isolate(&cluster.controller);
    cluster.controller.crash(Crash::Kill);
    cluster.controller.power_on();
    let wiping = async { sakia_io::fs::remove_dir_all("/data".as_ref()).await.unwrap() };
    cluster.world.block_on(&cluster.controller, SECOND * 10, wiping).unwrap();
    cluster.start_controller();
    cluster.world.run_for(SECOND * 3);
    cluster.world.network().heal_all();
    cluster.run_until(|| one.failure.is_raised() && two.failure.is_raised());
    assert_eq!(
        one.observed(|observed| observed.image.cluster_id.clone()),
        identity.cluster,
        "shards must receive no metadata of the new cluster"
    );
}

#[test]
fn partitioned_broker_is_fenced_and_then_unfenced_with_the_same_epoch() {
    let cluster = Cluster::new(18);
    let (one, two) = cluster.two_brokers();
    let epoch = one.epoch();
    cluster.world.network().partition(&one.machine, &cluster.controller);
    cluster.run_until(|| matches!(two.broker_state(1), Some((_, BrokerState::Fenced))));
    cluster.world.network().heal_all();
    cluster.run_until(|| two.sees_active(1) && one.sees_active(1));
    assert_eq!(one.epoch(), epoch);
    let index = one.observed(|observed| observed.image.index.get());
    assert!(one.metadata_index.load(Ordering::Acquire) >= index);
}

#[test]
fn ended_wal_stream_causes_reregistration_with_backoff() {
    let cluster = Cluster::new(23);
    let (one, two) = cluster.two_brokers();
    cluster.auto_create(&one, &["orders"]);
    cluster.run_until(|| two.partition("orders", 0).is_some());
    let (leader, other) = leader_and_follower("orders", &one, &two);
    let id = leader.partition("orders", 0).unwrap().1.leader.unwrap();
    let first = leader.epoch();
    let before = other.partition("orders", 0).unwrap().1;
    let stream_over = |broker_epoch| {
        let control = leader.control.clone();
        let sending = async move { assert!(control.send(ControlMessage::StreamFenced { broker_epoch }).await.is_ok()) };
        cluster.world.block_on(&leader.machine, SECOND, sending).unwrap();
    };
    let started_at = cluster.world.now();
    stream_over(first);
    cluster.run_until(|| leader.epoch() > first && other.sees_active(id.get()) && leader.sees_active(id.get()));
    assert!(cluster.world.now() - started_at < SECOND, "registration must not wait for the session to expire");
    let second = leader.epoch();
    assert_eq!(
        leader.observed(|observed| observed.registrations.clone()),
        [first, second],
        "the combiner starts a new WAL stream"
    );
    let after = other.partition("orders", 0).unwrap().1;
    assert!(after.leader != before.leader && after.leader_epoch > before.leader_epoch);
    cluster.run_until(|| leader.observed(|observed| observed.leadership_transfers == 0));

    // A repeated report for the first stream is ignored, and the report for the second stream waits for the backoff.
    stream_over(first);
    stream_over(second);
    cluster.world.run_for(SECOND * 9);
    assert_eq!(leader.epoch(), second);
    assert_eq!(
        leader.observed(|observed| observed.leadership_transfers),
        0,
        "the broker keeps its leaderships during the backoff"
    );
    cluster.world.run_for(SECOND * 2);
    assert!(leader.epoch() > second);
    for renewal in 3..8 {
        let epoch = leader.epoch();
        stream_over(epoch);
        cluster.world.run_for(SECOND * 11);
        assert!(leader.epoch() > epoch, "the backoff has grown before renewal {renewal}");
    }
    assert!(!leader.failure.is_raised(), "the broker must not be mistaken for another process");
}

#[test]
fn reregistration_starts_only_when_the_controller_is_reachable() {
    let cluster = Cluster::new(24);
    let (one, two) = cluster.two_brokers();
    let first = one.epoch();
    cluster.kill_controller();
    let control = one.control.clone();
    let sending = async move { control.send(ControlMessage::StreamFenced { broker_epoch: first }).await.is_ok() };
    assert!(cluster.world.block_on(&one.machine, SECOND, sending).unwrap());
    cluster.world.run_for(SECOND * 10);
    assert_eq!(one.epoch(), first);
    assert_eq!(
        one.observed(|observed| observed.leadership_transfers),
        0,
        "the broker keeps serving producers while the controller is down"
    );
    cluster.start_controller();
    cluster.run_until(|| one.epoch() > first && two.sees_active(1) && one.sees_active(1));
}

#[test]
fn lost_log_is_reported_even_if_the_registration_is_updated_in_between() {
    let cluster = Cluster::new(25);
    let (one, two) = cluster.two_brokers();
    cluster.auto_create(&one, &["orders"]);
    two.machine.crash(Crash::Kill);
    cluster.run_until(|| matches!(one.broker_state(2), Some((_, BrokerState::Fenced))));
    let send = |message: ControlMessage| {
        let control = one.control.clone();
        let sending = async move { assert!(control.send(message).await.is_ok()) };
        cluster.world.block_on(&one.machine, SECOND, sending).unwrap();
    };
    let record = || one.partition("orders", 0).unwrap().1;
    let first = one.epoch();
    send(ControlMessage::StreamFenced { broker_epoch: first });
    cluster.run_until(|| one.epoch() > first && record().leader == Some(BrokerId::new(1)));
    assert_eq!(record().recovery, LeaderRecovery::Recovered, "the broker lost no records");

    // The next registration waits for the backoff. Meanwhile the store probe finishes, which updates the current
    // registration.
    let second = one.epoch();
    send(ControlMessage::LogLost { broker_epoch: second });
    one.store_capabilities.set(ObjectAckSupport::ReplicatedTopics);
    cluster.run_until(|| one.epoch() > second && record().leader == Some(BrokerId::new(1)));
    assert_eq!(record().recovery, LeaderRecovery::Recovering, "the broker may be missing acknowledged records");
}

#[test]
fn log_dir_records_the_index_of_a_full_image() {
    let cluster = Cluster::new(26);
    let (one, two) = cluster.two_brokers();
    let num_partitions = i32::try_from(RECENT_EVENTS_MAX).unwrap();
    cluster.create_topics(vec![CreatableTopic { num_partitions, ..default_topic("orders") }]);
    cluster.run_until(|| one.partition("orders", 0).is_some());
    // Fencing emits one event per partition plus one for the broker. That overflows the event buffer, so the other
    // broker receives a full image.
    two.machine.crash(Crash::Kill);
    cluster.run_until(|| matches!(one.broker_state(2), Some((_, BrokerState::Fenced))));
    let (index, deltas) = one.observed(|observed| (observed.image.index, observed.deltas.len()));
    assert_eq!(deltas, 0, "the change arrived as a full image");
    let text = one.machine.disk().content("/data/metadata-seen").unwrap();
    assert!(MetadataCheckpoint::decode(&text).unwrap().index >= index);
}

#[test]
fn same_seed_produces_the_same_trace() {
    let run = |seed| {
        let cluster = Cluster::new(seed);
        let (one, two) = cluster.two_brokers();
        cluster.auto_create(&one, &["orders"]);
        cluster.kill_controller();
        cluster.start_controller();
        cluster.auto_create(&two, &["more"]);
        (cluster.world.trace_hash(), cluster.world.operations(), one.observed(|observed| observed.image.encode()))
    };
    for seed in 19..22 {
        let first = run(seed);
        assert!((0..3).all(|_| first == run(seed)), "seed {seed}");
    }
}
