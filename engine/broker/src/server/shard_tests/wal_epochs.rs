//! Tests of WAL epochs, most of which a leader opens while acks=all is still acknowledged by replicas (R19). Each test
//! acts as the controller and the combiner.

use sakia_controller::command::NewWalEpoch;
use sakia_metadata::event::ConfigsSet;
use sakia_metadata::image::{ConfigResource, WalAck, WalEpoch};
use sakia_remote::ObjectReference;
use sakia_remote::key::SEQUENCED_BASE;
use sakia_replica::cluster::messages::WalStreamPosition;
use sakia_replica::partition::messages::PublishedSlice;
use sakia_replica::replica_manager::messages::ReplicaMessage;
use sakia_replication::{IndexedSlice, ProposalKind};
use sakia_wal::messages::RemoteWalMessage;

use super::*;

/// The WAL stream position at which every WAL epoch in these tests starts.
const STREAM_POSITION: WalStreamPosition =
    WalStreamPosition { bucket: 0, stream_epoch: BrokerEpoch::new(1), incarnation: Uuid::ZERO, first_object: 0 };

/// Returns a partition whose leader and only replica is this broker.
fn leader_partition(partition_epoch: i32, wal_epochs: Vec<WalEpoch>) -> PartitionImage {
    PartitionImage {
        replicas: vec![LOCAL_BROKER],
        wal_epochs,
        ..partition_image(LOCAL_BROKER, 1, partition_epoch, &[LOCAL_BROKER])
    }
}

fn partition_changed(key: TopicIdPartition, partition_epoch: i32, wal_epochs: Vec<WalEpoch>) -> Event {
    Event::from(PartitionChanged { key, partition: leader_partition(partition_epoch, wal_epochs) })
}

/// Returns an event that sets `remote.wal.ack` on the partition's topic.
fn set_wal_ack(key: TopicIdPartition, value: &str) -> Event {
    let changes = vec![("remote.wal.ack".to_owned(), Some(value.to_owned()))];
    Event::from(ConfigsSet { resource: ConfigResource::Topic(key.topic_id), changes })
}

/// Returns the WAL epoch as the controller would record it.
fn recorded_wal_epoch(wal_epoch: &NewWalEpoch) -> WalEpoch {
    WalEpoch {
        bucket: STREAM_POSITION.bucket,
        broker: LOCAL_BROKER,
        stream_epoch: STREAM_POSITION.stream_epoch,
        incarnation: STREAM_POSITION.incarnation,
        first_object: wal_epoch.first_object,
        leader_epoch: wal_epoch.leader_epoch,
        start: wal_epoch.start,
        end: None,
    }
}

/// Acts as a combiner with an open WAL stream, and responds to every request for a stream position.
async fn run_stub_combiner(mut combiner: Receiver<CombinerMessage>) {
    while let Some(message) = combiner.recv().await {
        if let CombinerMessage::BeginWalEpoch { reply, .. } = message {
            let _ = reply.send(STREAM_POSITION);
        }
    }
}

/// Waits until a leader asks the controller to open a WAL epoch.
async fn next_open_request(control: &mut Receiver<ControlMessage>) -> (NewWalEpoch, OneshotSender<ErrorCode>) {
    loop {
        let message = control.recv().await.expect("the shard stopped");
        if let ControlMessage::OpenWalEpoch { wal_epoch, reply, .. } = message {
            return (wal_epoch, reply);
        }
    }
}

/// Sends a DeleteRecords request and returns the new log start offset.
async fn delete_records(broker: &TestBroker, key: TopicIdPartition, before: i64) -> Result<Offset, PartitionError> {
    let (reply, deleted) = oneshot();
    let before = Some(at(before));
    let limit = Duration::from_secs(5);
    broker.send(1, ReplicaMessage::DeleteRecords { key, offset: before, max_wait: limit, reply }).await;
    deleted.await.expect("the shard stopped")
}

/// Regression test: if a WAL epoch was closed before the task that opened it saw it, the task waited for as long as the
/// broker was the leader. That blocked DeleteRecords and all further WAL epochs.
#[test]
fn unneeded_wal_epoch_is_closed_only_after_its_opener_has_seen_it() {
    let (combiner, combiner_inbox) = mailbox(16);
    let mut harness = Harness::with_combiner(Some(combiner), 2, LogDirState::new("/data".into()));
    let broker = harness.broker.clone();
    let mut control = harness.control.take().unwrap();
    let key = partition_on_shard(1, 1);
    harness.run(async move {
        spawn(TaskPriority::Foreground, run_stub_combiner(combiner_inbox)).detach();
        broker.send_image(&[0, 1], &[create_topic(key, leader_partition(0, Vec::new()))]).await;
        broker.send_delta(1, 3, vec![set_wal_ack(key, "object")]).await;
        let (wal_epoch, reply) = next_open_request(&mut control).await;
        broker
            .send_delta(
                1,
                4,
                vec![partition_changed(key, 1, vec![recorded_wal_epoch(&wal_epoch)]), set_wal_ack(key, "replica")],
            )
            .await;
        // The metadata update arrives before the controller's response.
        let responder = async move {
            sleep(Duration::from_millis(300)).await;
            reply.send(ErrorCode::None).unwrap();
        };
        spawn(TaskPriority::Foreground, responder).detach();
        let (closing, reply) = next_proposal(&mut control).await;
        assert!(matches!(closing.kind, ProposalKind::Ack(switch) if switch.to == WalAck::Replica));
        reply.send(vec![(key, ErrorCode::None)]).unwrap();
        broker.send_delta(1, 5, vec![partition_changed(key, 2, Vec::new())]).await;
        assert_eq!(
            delete_records(&broker, key, 0).await.expect("DeleteRecords should not wait for a WAL epoch"),
            at(0)
        );
        broker.send_delta(1, 6, vec![set_wal_ack(key, "object")]).await;
        let (another, _) = next_open_request(&mut control).await;
        assert_eq!(another.start, at(0));
    });
}

#[test]
fn delete_records_succeeds_while_wal_epoch_waits_for_object_store() {
    let (combiner, mut combiner_inbox) = mailbox(16);
    let harness = Harness::with_combiner(Some(combiner), 2, LogDirState::new("/data".into()));
    let broker = harness.broker.clone();
    let key = partition_on_shard(1, 1);
    harness.run(async move {
        broker.send_image(&[0, 1], &[create_topic(key, leader_partition(0, Vec::new()))]).await;
        for _ in 0..3 {
            broker.produce(key, 1, Acks::All).await.expect("produce failed");
        }
        broker.send_delta(1, 3, vec![set_wal_ack(key, "object")]).await;
        let pending = combiner_inbox.recv().await;
        assert!(matches!(pending, Some(CombinerMessage::BeginWalEpoch { .. })));
        assert_eq!(
            delete_records(&broker, key, 2).await.expect("DeleteRecords should succeed with replica acks"),
            at(2)
        );
    });
}

/// The combiner uploads to another stream if a leader has repeated its request after the stream was replaced (R31).
#[test]
fn only_the_stream_of_the_wal_epoch_acknowledges_records() {
    for (stream_epoch, expected) in [(1, Ok(())), (2, Err(ErrorCode::RequestTimedOut))] {
        let (combiner, mut combiner_inbox) = mailbox(16);
        let harness = Harness::with_combiner(Some(combiner), 2, LogDirState::new("/data".into()));
        let broker = harness.broker.clone();
        let key = partition_on_shard(1, 1);
        let publisher = broker.clone();
        let publish = async move {
            while let Some(message) = combiner_inbox.recv().await {
                let CombinerMessage::UploadSequenced(batch) = message else { continue };
                let range = &batch.ranges[0];
                let object = ObjectReference {
                    bucket: 0,
                    broker: LOCAL_BROKER,
                    stream_epoch: BrokerEpoch::new(stream_epoch),
                    sequence: SEQUENCED_BASE,
                    object_length: 200,
                    manifest_length: 100,
                    manifest_crc32c: 0,
                };
                let (base, next, leader_epoch) = (range.base, range.next, range.leader_epoch);
                let raw_length = range.bytes.len().try_into().unwrap();
                let slice = IndexedSlice { object, start: 100, end: 200, base, next, leader_epoch, raw_length };
                let published = vec![PublishedSlice { key, generation: range.generation, slice }];
                publisher.send(1, ShardMessage::RemoteWal(RemoteWalMessage::Published(published))).await;
            }
        };
        harness.run(async move {
            spawn(TaskPriority::Foreground, publish).detach();
            let wal_epoch = recorded_wal_epoch(&NewWalEpoch {
                key,
                leader_epoch: LeaderEpoch::new(1),
                first_object: 0,
                start: at(0),
                log_start: at(0),
                tiered_end_offset: at(0),
            });
            let record = PartitionImage { wal_ack: WalAck::Object, ..leader_partition(0, vec![wal_epoch]) };
            broker.send_image(&[0, 1], &[create_topic(key, record), set_wal_ack(key, "object")]).await;
            let outcome = broker.produce(key, 1, Acks::All).await;
            assert_eq!(outcome.map(drop).map_err(|error| error.code), expected);
        });
    }
}
