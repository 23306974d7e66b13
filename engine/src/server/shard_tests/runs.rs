//! Tests of WAL epochs that a leader opens while acks=all is still acknowledged by replicas (R19). Each test acts as
//! the controller and the combiner.

use sakia_controller::command::NewRun;
use sakia_metadata::event::ConfigsSet;
use sakia_metadata::image::{ConfigResource, Run};
use sakia_replication::Proposed;

use super::*;
use crate::cluster::messages::RunPlace;
use crate::replica_manager::messages::ReplicaMessage;

/// The WAL stream position at which every WAL epoch in these tests starts.
const PLACE: RunPlace =
    RunPlace { bucket: 0, broker_epoch: BrokerEpoch::new(1), incarnation: Uuid::ZERO, first_object: 0 };

/// Returns a partition whose leader and only replica is this broker.
fn led(partition_epoch: i32, runs: Vec<Run>) -> PartitionImage {
    PartitionImage { replicas: vec![ME], runs, ..record(ME, 1, partition_epoch, &[ME]) }
}

fn changed(key: PartitionKey, partition_epoch: i32, runs: Vec<Run>) -> Event {
    Event::from(PartitionChanged { key, partition: led(partition_epoch, runs) })
}

/// Returns an event that sets `remote.wal.ack` on the partition's topic.
fn confirmed_by(key: PartitionKey, value: &str) -> Event {
    let changes = vec![("remote.wal.ack".to_owned(), Some(value.to_owned()))];
    Event::from(ConfigsSet { resource: ConfigResource::Topic(key.topic_id), changes })
}

/// Returns the WAL epoch as the controller would record it.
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

/// Acts as a combiner with an open WAL stream, and responds to every request for a stream position.
async fn give_places(mut combiner: Receiver<CombinerMessage>) {
    while let Some(message) = combiner.recv().await {
        if let CombinerMessage::BeginRun { reply, .. } = message {
            let _ = reply.send(PLACE);
        }
    }
}

/// Waits until a leader asks the controller to open a WAL epoch.
async fn asked_run(control: &mut Receiver<ControlMessage>) -> (NewRun, Reply<ErrorCode>) {
    loop {
        let message = control.recv().await.expect("the shard stopped");
        if let ControlMessage::OpenRun { run, reply, .. } = message {
            return (run, reply);
        }
    }
}

/// Sends a DeleteRecords request and returns the new log start offset.
async fn delete(broker: &Broker, key: PartitionKey, before: i64) -> Result<Offset, Refusal> {
    let (reply, deleted) = oneshot();
    let (before, limit) = (Some(at(before)), Duration::from_secs(5));
    broker.tell(1, ReplicaMessage::DeleteRecords { key, before, limit, reply }).await;
    deleted.await.expect("the shard stopped")
}

/// Regression test: if a WAL epoch was closed before the task that opened it saw it, the task waited for as long as the
/// broker was the leader. That blocked DeleteRecords and all further WAL epochs.
#[test]
fn unneeded_wal_epoch_is_closed_only_after_its_opener_has_seen_it() {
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
        // The metadata update arrives before the controller's response.
        let answering = async move {
            sleep(Duration::from_millis(300)).await;
            reply.send(ErrorCode::None).unwrap();
        };
        spawn(Class::Foreground, answering).detach();
        let (closing, reply) = proposal(&mut control).await;
        assert!(matches!(closing.proposed, Proposed::Ack(switch) if switch.to == WalAck::Replica));
        reply.send(vec![(key, ErrorCode::None)]).unwrap();
        broker.delta(1, 5, vec![changed(key, 2, Vec::new())]).await;
        assert_eq!(delete(&broker, key, 0).await.expect("DeleteRecords should not wait for a WAL epoch"), at(0));
        broker.delta(1, 6, vec![confirmed_by(key, "object")]).await;
        let (another, _) = asked_run(&mut control).await;
        assert_eq!(another.start, at(0));
    });
}

#[test]
fn delete_records_succeeds_while_wal_epoch_waits_for_object_store() {
    let (combiner, mut places) = mailbox(16);
    let rig = Rig::beside(Some(combiner), 2, FolderState::new("/data".into()));
    let broker = rig.broker.clone();
    let key = key_on(1, 1);
    rig.run(async move {
        broker.image(&[0, 1], &[topic(key, led(0, Vec::new()))]).await;
        for _ in 0..3 {
            broker.produce(key, 1, Acks::All).await.expect("produce failed");
        }
        broker.delta(1, 3, vec![confirmed_by(key, "object")]).await;
        let unanswered = places.recv().await;
        assert!(matches!(unanswered, Some(CombinerMessage::BeginRun { .. })));
        assert_eq!(delete(&broker, key, 2).await.expect("DeleteRecords should succeed with replica acks"), at(2));
    });
}
