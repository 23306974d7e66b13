//! Tests of broker and controller crashes, network partitions and conflicting identities.

use std::cell::RefCell;
use std::rc::Rc;
use std::sync::atomic::Ordering;
use std::time::Duration;

use sakia_controller::limits::RECENT_EVENTS_MAX;
use sakia_io::Class;
use sakia_io::sim::Crash;
use sakia_log::checkpoint::{CleanStop, FolderIdentity, MetadataSeen};
use sakia_metadata::Event;
use sakia_metadata::image::{LeaderRecovery, Standing};
use sakia_metadata::store_capability::Confirms;
use sakia_network::peer::Peer;
use sakia_protocol::api::error::ErrorCode;
use sakia_protocol::ids::BrokerId;
use sakia_protocol::messages::create_topics::{CreatableTopic, CreateTopicsRequest};

use super::harness::{Cluster, FakeBroker, SECOND, plain};
use crate::cluster::messages::ControlMessage;

/// Returns the leader of the topic's first partition, followed by the other broker.
fn by_leadership<'a>(topic: &str, one: &'a FakeBroker, two: &'a FakeBroker) -> (&'a FakeBroker, &'a FakeBroker) {
    let leader = one.partition(topic, 0).unwrap().1.leader;
    if leader == Some(BrokerId::new(1)) { (one, two) } else { (two, one) }
}

#[test]
fn crashed_broker_is_fenced_and_loses_leadership_in_the_same_entry() {
    let cluster = Cluster::new(11);
    let (one, two) = cluster.two_brokers();
    cluster.auto_create(&one, &["orders"]);
    cluster.until(|| two.partition("orders", 0).is_some());
    let (gone, left) = by_leadership("orders", &one, &two);
    let (gone_id, first_epoch) = (gone.partition("orders", 0).unwrap().1.leader.unwrap().get(), gone.epoch());
    let before = left.partition("orders", 0).unwrap().1;
    gone.machine.crash(Crash::Kill);
    let killed = cluster.world.now();
    cluster.until(|| matches!(left.standing(gone_id), Some((_, Standing::Fenced))));
    let took = cluster.world.now() - killed;
    assert!(took > SECOND && took < SECOND * 4, "the session timeout is 3 s, but fencing took {took:?}");
    let after = left.partition("orders", 0).unwrap().1;
    assert_ne!(after.leader, before.leader);
    assert_eq!((after.leader_epoch.get(), after.isr.len()), (before.leader_epoch.get() + 1, 1));
    let together = left.seen(|seen| {
        let (_, events) = seen.deltas.last().cloned().unwrap();
        let fenced = events.iter().any(|event| matches!(event, Event::BrokerStandingChanged(_)));
        fenced && events.iter().any(|event| matches!(event, Event::PartitionChanged(_)))
    });
    assert!(together);

    gone.machine.up();
    let back = cluster.start_broker(gone_id, &gone.machine.name());
    cluster.until(|| left.knows_active(gone_id) && back.knows_active(gone_id));
    assert!(back.epoch() > first_epoch);
    assert_eq!(back.partition("orders", 0).unwrap().1.leader, after.leader, "the restart must not change the leader");
}

#[test]
fn broker_restarted_on_the_same_log_dir_registers_immediately_with_a_new_epoch() {
    let cluster = Cluster::new(12);
    let (one, two) = cluster.two_brokers();
    let first = one.epoch();
    one.machine.crash(Crash::Kill);
    one.machine.up();
    let restarted = cluster.world.now();
    let back = cluster.start_broker(1, "broker1");
    cluster.until(|| back.knows_active(1) && two.standing(1) == back.standing(1));
    assert!(cluster.world.now() - restarted < SECOND, "registration must not wait for the old session to expire");
    assert!(back.epoch() > first);
}

#[test]
fn second_process_with_the_same_node_id_is_rejected() {
    let cluster = Cluster::new(13);
    let (one, two) = cluster.two_brokers();
    let intruder = cluster.start_broker(1, "elsewhere");
    cluster.world.run_for(SECOND * 20);
    assert!(two.knows_active(1));
    assert_eq!(two.standing(1), Some((one.epoch(), Standing::Active)));
    assert_eq!(intruder.seen(|seen| seen.image.index.get()), 0, "the second process must receive no metadata");
}

#[test]
fn broker_exits_if_its_id_was_taken_while_it_was_partitioned() {
    let cluster = Cluster::new(27);
    let (one, two) = cluster.two_brokers();
    cluster.world.network().cut(&one.machine, &cluster.controller);
    cluster.until(|| matches!(two.standing(1), Some((_, Standing::Fenced))));
    let other = cluster.start_broker(1, "elsewhere");
    cluster.until(|| other.knows_active(1) && two.knows_active(1));
    assert!(!one.failure.is_raised(), "the broker is still partitioned from the controller");
    cluster.world.network().heal_all();
    cluster.until(|| one.failure.is_raised());
    cluster.world.run_for(SECOND * 5);
    assert!(two.knows_active(1) && !other.failure.is_raised());
}

/// Covers R2.
#[test]
fn returning_broker_does_not_apply_metadata_of_another_process_with_its_id() {
    let cluster = Cluster::new(28);
    let (one, two) = cluster.two_brokers();
    let epoch = one.epoch();
    cluster.world.network().cut(&one.machine, &cluster.controller);
    cluster.until(|| matches!(two.standing(1), Some((_, Standing::Fenced))));
    let other = cluster.start_broker(1, "elsewhere");
    cluster.until(|| other.knows_active(1) && two.knows_active(1));
    other.machine.crash(Crash::Kill);
    cluster.until(|| matches!(two.standing(1), Some((_, Standing::Fenced))));
    // No live process holds the ID now.
    cluster.world.network().heal_all();
    cluster.until(|| one.failure.is_raised());
    assert_eq!(one.epoch(), epoch);
}

#[test]
fn acknowledged_topics_and_broker_registrations_survive_controller_crashes() {
    for seed in 100..108 {
        let cluster = Cluster::new(seed);
        let (one, two) = cluster.two_brokers();
        let epochs = (one.epoch(), two.epoch());
        let created = Rc::new(RefCell::new(Vec::new()));
        let (names, address) = (created.clone(), cluster.controller_address());
        let load = cluster.world.spawn_client(&cluster.client, async move {
            let peer = Peer::new(address, Class::Foreground);
            for number in 0.. {
                // Create topics at the pace of an admin script instead of the pace of the simulated disk.
                sakia_io::sleep(Duration::from_millis(3)).await;
                let name = format!("topic-{number}");
                let request = CreateTopicsRequest { topics: vec![plain(&name)], ..CreateTopicsRequest::default() };
                if let Ok(answer) = peer.call(&request, 7, SECOND).await
                    && answer.topics[0].error_code == ErrorCode::None.code()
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
        cluster.until(|| created.borrow().len() >= before + 5);
        assert!(before > 0, "seed {seed}: no topic was created between the crashes");
        let wanted = created.borrow().clone();
        let has_all =
            |broker: &FakeBroker| broker.seen(|seen| wanted.iter().all(|name| seen.image.topic_named(name).is_some()));
        cluster.until(|| has_all(&one) && has_all(&two));
        assert_eq!((one.epoch(), two.epoch()), epochs, "seed {seed}: brokers keep their registration");
        assert!(one.knows_active(2) && two.knows_active(1), "seed {seed}: no broker is fenced");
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
    assert!(one.knows_active(2) && two.knows_active(1));
    assert_eq!(cluster.auto_create(&two, &["more"]), [("more".to_owned(), ErrorCode::None)]);
}

#[test]
fn controlled_shutdown_transfers_leadership_and_writes_the_clean_shutdown_file() {
    let cluster = Cluster::new(15);
    let (one, two) = cluster.two_brokers();
    cluster.auto_create(&one, &["orders"]);
    cluster.until(|| two.partition("orders", 0).is_some());
    let (stopping, left) = by_leadership("orders", &one, &two);
    let id = stopping.partition("orders", 0).unwrap().1.leader.unwrap();
    let epoch = stopping.epoch();
    let began = cluster.world.now();
    cluster.tell(stopping, |reply| ControlMessage::Stop { reply });
    assert!(cluster.world.now() - began < SECOND, "shutdown is fast while the controller is available");
    cluster.until(|| stopping.seen(|seen| seen.stopped.is_some()));
    assert_eq!(stopping.seen(|seen| seen.stopped.unwrap().broker_epoch), Some(epoch));
    assert!(matches!(left.standing(id.get()), Some((_, Standing::Fenced | Standing::ShuttingDown))));
    assert_ne!(left.partition("orders", 0).unwrap().1.leader, Some(id));
    cluster.world.run_for(SECOND);
    let mark = stopping.machine.disk().content("/data/.kafka_cleanshutdown").unwrap();
    assert_eq!(CleanStop::decode(&mark), Ok(CleanStop { broker_epoch: Some(epoch) }));
    // The shutdown ended the session, so the next process can register immediately.
    let began = cluster.world.now();
    let back = cluster.start_broker(id.get(), &stopping.machine.name());
    cluster.until(|| back.knows_active(id.get()));
    assert!(cluster.world.now() - began < SECOND);
}

#[test]
fn shutdown_without_a_controller_times_out() {
    let cluster = Cluster::new(16);
    let (one, _two) = cluster.two_brokers();
    cluster.kill_controller();
    cluster.world.run_for(SECOND);
    let began = cluster.world.now();
    cluster.tell(&one, |reply| ControlMessage::Stop { reply });
    assert!(cluster.world.now() - began < SECOND * 3);
    let stopped = one.seen(|seen| seen.stopped);
    cluster.until(|| one.seen(|seen| seen.stopped.is_some()));
    assert!(stopped.is_none_or(|stopped| stopped.broker_epoch.is_some()));
}

#[test]
fn broker_exits_if_its_log_dir_belongs_to_another_cluster() {
    let cluster = Cluster::new(17);
    let (one, two) = cluster.two_brokers();
    let identity = FolderIdentity::decode(&one.machine.disk().content("/data/meta.properties").unwrap()).unwrap();
    assert_eq!(identity.cluster, one.seen(|seen| seen.image.cluster_id.clone()));
    // The controller restarts with an empty log directory and therefore creates a new cluster.
    cluster.controller.crash(Crash::Kill);
    cluster.controller.up();
    let wiping = async { sakia_io::fs::remove_dir_all("/data".as_ref()).await.unwrap() };
    cluster.world.block_on(&cluster.controller, SECOND * 10, wiping).unwrap();
    cluster.start_controller();
    cluster.until(|| one.failure.is_raised() && two.failure.is_raised());
    assert_eq!(
        one.seen(|seen| seen.image.cluster_id.clone()),
        identity.cluster,
        "shards must receive no metadata of the new cluster"
    );
}

#[test]
fn partitioned_broker_is_fenced_and_then_unfenced_with_the_same_epoch() {
    let cluster = Cluster::new(18);
    let (one, two) = cluster.two_brokers();
    let epoch = one.epoch();
    cluster.world.network().cut(&one.machine, &cluster.controller);
    cluster.until(|| matches!(two.standing(1), Some((_, Standing::Fenced))));
    cluster.world.network().heal_all();
    cluster.until(|| two.knows_active(1) && one.knows_active(1));
    assert_eq!(one.epoch(), epoch);
    let index = one.seen(|seen| seen.image.index.get());
    assert!(one.metadata_index.load(Ordering::Acquire) >= index);
}

#[test]
fn ended_wal_stream_causes_reregistration_with_backoff() {
    let cluster = Cluster::new(23);
    let (one, two) = cluster.two_brokers();
    cluster.auto_create(&one, &["orders"]);
    cluster.until(|| two.partition("orders", 0).is_some());
    let (leader, other) = by_leadership("orders", &one, &two);
    let (id, first) = (leader.partition("orders", 0).unwrap().1.leader.unwrap(), leader.epoch());
    let before = other.partition("orders", 0).unwrap().1;
    let stream_over = |broker_epoch| {
        let control = leader.control.clone();
        let telling = async move { assert!(control.send(ControlMessage::StreamOver { broker_epoch }).await.is_ok()) };
        cluster.world.block_on(&leader.machine, SECOND, telling).unwrap();
    };
    let began = cluster.world.now();
    stream_over(first);
    cluster.until(|| leader.epoch() > first && other.knows_active(id.get()) && leader.knows_active(id.get()));
    assert!(cluster.world.now() - began < SECOND, "registration must not wait for the session to expire");
    let second = leader.epoch();
    assert_eq!(leader.seen(|seen| seen.registrations.clone()), [first, second], "the combiner starts a new WAL stream");
    let after = other.partition("orders", 0).unwrap().1;
    assert!(after.leader != before.leader && after.leader_epoch > before.leader_epoch);
    cluster.until(|| leader.seen(|seen| seen.hand_overs == 0));

    // A repeated report for the first stream is ignored, and the report for the second stream waits for the backoff.
    stream_over(first);
    stream_over(second);
    cluster.world.run_for(SECOND * 9);
    assert_eq!(leader.epoch(), second);
    assert_eq!(leader.seen(|seen| seen.hand_overs), 0, "the broker keeps its leaderships during the backoff");
    cluster.world.run_for(SECOND * 2);
    assert!(leader.epoch() > second);
    assert!(!leader.failure.is_raised(), "the broker must not be mistaken for another process");
}

#[test]
fn reregistration_starts_only_when_the_controller_is_reachable() {
    let cluster = Cluster::new(24);
    let (one, two) = cluster.two_brokers();
    let first = one.epoch();
    cluster.kill_controller();
    let control = one.control.clone();
    let telling = async move { control.send(ControlMessage::StreamOver { broker_epoch: first }).await.is_ok() };
    assert!(cluster.world.block_on(&one.machine, SECOND, telling).unwrap());
    cluster.world.run_for(SECOND * 10);
    assert_eq!(one.epoch(), first);
    assert_eq!(one.seen(|seen| seen.hand_overs), 0, "the broker keeps serving producers while the controller is down");
    cluster.start_controller();
    cluster.until(|| one.epoch() > first && two.knows_active(1) && one.knows_active(1));
}

#[test]
fn lost_log_is_reported_even_if_the_registration_is_updated_in_between() {
    let cluster = Cluster::new(25);
    let (one, two) = cluster.two_brokers();
    cluster.auto_create(&one, &["orders"]);
    two.machine.crash(Crash::Kill);
    cluster.until(|| matches!(one.standing(2), Some((_, Standing::Fenced))));
    let tell = |message: ControlMessage| {
        let control = one.control.clone();
        let telling = async move { assert!(control.send(message).await.is_ok()) };
        cluster.world.block_on(&one.machine, SECOND, telling).unwrap();
    };
    let record = || one.partition("orders", 0).unwrap().1;
    let first = one.epoch();
    tell(ControlMessage::StreamOver { broker_epoch: first });
    cluster.until(|| one.epoch() > first && record().leader == Some(BrokerId::new(1)));
    assert_eq!(record().recovery, LeaderRecovery::Recovered, "the broker lost no records");

    // The next registration waits for the backoff. Meanwhile the store probe finishes, which updates the current
    // registration.
    let second = one.epoch();
    tell(ControlMessage::LogLost { broker_epoch: second });
    one.confirming.found(Confirms::WithReplicas);
    cluster.until(|| one.epoch() > second && record().leader == Some(BrokerId::new(1)));
    assert_eq!(record().recovery, LeaderRecovery::Recovering, "the broker may be missing acknowledged records");
}

#[test]
fn log_dir_records_the_index_of_a_full_image() {
    let cluster = Cluster::new(26);
    let (one, two) = cluster.two_brokers();
    let num_partitions = i32::try_from(RECENT_EVENTS_MAX).unwrap();
    cluster.create(vec![CreatableTopic { num_partitions, ..plain("orders") }]);
    cluster.until(|| one.partition("orders", 0).is_some());
    // Fencing emits one event per partition plus one for the broker. That overflows the event buffer, so the other
    // broker receives a full image.
    two.machine.crash(Crash::Kill);
    cluster.until(|| matches!(one.standing(2), Some((_, Standing::Fenced))));
    let (index, deltas) = one.seen(|seen| (seen.image.index, seen.deltas.len()));
    assert_eq!(deltas, 0, "the change arrived as a full image");
    let text = one.machine.disk().content("/data/metadata-seen").unwrap();
    assert!(MetadataSeen::decode(&text).unwrap().index >= index);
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
        (cluster.world.trace_hash(), cluster.world.operations(), one.seen(|seen| seen.image.encode()))
    };
    for seed in 19..22 {
        let first = run(seed);
        assert!((0..3).all(|_| first == run(seed)), "seed {seed}");
    }
}
