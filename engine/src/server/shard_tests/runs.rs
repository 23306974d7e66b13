//! Runs that a leader opens while replicas confirm acks=all (R19). The test plays the controller and the combiner.

use sakia_controller::command::NewRun;
use sakia_metadata::event::ConfigsSet;
use sakia_metadata::image::{ConfigResource, Run};
use sakia_replication::Proposed;

use super::*;
use crate::cluster::messages::RunPlace;
use crate::replica_manager::messages::ReplicaMessage;

/// The place of every run.
const PLACE: RunPlace =
    RunPlace { bucket: 0, broker_epoch: BrokerEpoch::new(1), incarnation: Uuid::ZERO, first_object: 0 };

/// A partition that is led here and has no other replica.
fn led(partition_epoch: i32, runs: Vec<Run>) -> PartitionImage {
    PartitionImage { replicas: vec![ME], runs, ..record(ME, 1, partition_epoch, &[ME]) }
}

fn changed(key: PartitionKey, partition_epoch: i32, runs: Vec<Run>) -> Event {
    Event::from(PartitionChanged { key, partition: led(partition_epoch, runs) })
}

/// `remote.wal.ack` of its topic is set.
fn confirmed_by(key: PartitionKey, value: &str) -> Event {
    let changes = vec![("remote.wal.ack".to_owned(), Some(value.to_owned()))];
    Event::from(ConfigsSet { resource: ConfigResource::Topic(key.topic_id), changes })
}

/// As the controller writes it down.
fn opened(run: &NewRun) -> Run {
    Run {
        bucket: PLACE.bucket,
        broker: ME,
        broker_epoch: PLACE.broker_epoch,
        incarnation: PLACE.incarnation,
        first_object: run.first_object,
        leader_epoch: run.leader_epoch,
        start: run.start,
        end: None,
    }
}

/// A combiner that has a stream.
async fn give_places(mut combiner: Receiver<CombinerMessage>) {
    while let Some(message) = combiner.recv().await {
        if let CombinerMessage::BeginRun { reply, .. } = message {
            let _ = reply.send(PLACE);
        }
    }
}

/// Waits until a leader asks for its run.
async fn asked_run(control: &mut Receiver<ControlMessage>) -> (NewRun, Reply<ErrorCode>) {
    loop {
        let message = control.recv().await.expect("the shard runs");
        if let ControlMessage::OpenRun { run, reply, .. } = message {
            return (run, reply);
        }
    }
}

/// Where the log starts after DeleteRecords.
async fn delete(broker: &Broker, key: PartitionKey, before: i64) -> Result<Offset, Refusal> {
    let (reply, deleted) = oneshot();
    let (before, limit) = (Some(at(before)), Duration::from_secs(5));
    broker.tell(1, ReplicaMessage::DeleteRecords { key, before, limit, reply }).await;
    deleted.await.expect("the shard runs")
}

/// One that was closed before its opener looked was waited for as long as the broker led: no DeleteRecords was answered, no other run opened.
#[test]
fn a_run_that_nobody_wants_any_more_is_closed_after_whoever_asked_has_seen_it() {
    let (combiner, places) = mailbox(16);
    let mut rig = Rig::beside(Some(combiner), 2, FolderState::new("/data".into()));
    let (broker, mut control) = (rig.broker.clone(), rig.control.take().unwrap());
    let key = key_on(1, 1);
    rig.run(async move {
        spawn(Class::Foreground, give_places(places)).detach();
        broker.image(&[0, 1], &[topic(key, led(0, Vec::new()))]).await;
        broker.delta(1, 3, vec![confirmed_by(key, "object")]).await;
        let (run, reply) = asked_run(&mut control).await;
        broker.delta(1, 4, vec![changed(key, 1, vec![opened(&run)]), confirmed_by(key, "replica")]).await;
        // The metadata is faster than the answer.
        let answering = async move {
            sleep(Duration::from_millis(300)).await;
            reply.send(ErrorCode::None).unwrap();
        };
        spawn(Class::Foreground, answering).detach();
        let (closing, reply) = proposal(&mut control).await;
        assert!(matches!(closing.proposed, Proposed::Ack(switch) if switch.to == WalAck::Replica));
        reply.send(vec![(key, ErrorCode::None)]).unwrap();
        broker.delta(1, 5, vec![changed(key, 2, Vec::new())]).await;
        assert_eq!(delete(&broker, key, 0).await.expect("no run is awaited"), at(0));
        broker.delta(1, 6, vec![confirmed_by(key, "object")]).await;
        let (another, _) = asked_run(&mut control).await;
        assert_eq!(another.start, at(0));
    });
}

#[test]
fn records_are_deleted_while_a_run_cannot_be_opened_for_want_of_a_bucket() {
    let (combiner, mut places) = mailbox(16);
    let rig = Rig::beside(Some(combiner), 2, FolderState::new("/data".into()));
    let broker = rig.broker.clone();
    let key = key_on(1, 1);
    rig.run(async move {
        broker.image(&[0, 1], &[topic(key, led(0, Vec::new()))]).await;
        for _ in 0..3 {
            broker.produce(key, 1, Acks::All).await.expect("it is committed");
        }
        broker.delta(1, 3, vec![confirmed_by(key, "object")]).await;
        let unanswered = places.recv().await;
        assert!(matches!(unanswered, Some(CombinerMessage::BeginRun { .. })));
        assert_eq!(delete(&broker, key, 2).await.expect("replicas confirm"), at(2));
    });
}
