//! Tests of produce requests that have to wait for space in the log.

use sakia_protocol::batch::BatchProducer;
use sakia_protocol::ids::{ProducerEpoch, ProducerId};

use super::*;

/// Each of the two shards has half of this memory for log tails.
const TAIL_BYTES: usize = 16 << 20;
const BATCH_BYTES: usize = 900 << 10;
/// This many batches exceed a shard's memory.
const BATCHES: i32 = 12;

/// Returns a broker with little memory that leads `key`, whose log has one record.
fn leader_with_little_memory(key: TopicIdPartition) -> Harness {
    let mut config = test_config();
    config.memory.tail_bytes = TAIL_BYTES;
    let harness = Harness::with_config(config, None, 2, LogDirState::new("/data".into()));
    let broker = harness.broker.clone();
    harness.run(async move {
        broker.send_image(&[0, 1], &[create_topic(key, partition_image(LOCAL_BROKER, 1, 0, &[LOCAL_BROKER]))]).await;
        broker.produce(key, 1, Acks::Leader).await.expect("produce failed");
    });
    harness
}

/// Returns an idempotent producer's batch with one record of `bytes`.
fn batch_of(producer: i64, sequence: i32, bytes: usize) -> CheckedBatch {
    let id = ProducerId::new(producer);
    let epoch = ProducerEpoch::new(0);
    let producer = BatchProducer { id, epoch, base_sequence: Some(sequence) };
    let mut batch = BatchBuilder::new(Compression::None).producer(producer);
    batch.push(NewRecord { value: Some(&vec![7; bytes]), ..NewRecord::default() });
    batch.build()
}

async fn send(broker: &TestBroker, key: TopicIdPartition, batch: CheckedBatch, timeout: Duration) -> PendingResponse {
    broker.start_append(1, key, batch, Acks::Leader, timeout).await
}

/// Sends more batches of producer 1 than fit in memory. They alternate with small ones, which would fit.
async fn overload(broker: &TestBroker, key: TopicIdPartition) -> Vec<PendingResponse> {
    let mut responses = Vec::new();
    for sequence in 0..2 * BATCHES {
        let bytes = if sequence % 2 == 0 { BATCH_BYTES } else { 1 };
        responses.push(send(broker, key, batch_of(1, sequence, bytes), TEST_TIMEOUT).await);
    }
    responses
}

async fn base_offset(response: PendingResponse) -> Result<i64, ErrorCode> {
    let outcome = response.await.expect("the shard stopped").remove(0).outcome;
    outcome.map(|ack| ack.base_offset.get()).map_err(|error| error.code)
}

#[test]
fn slow_disk_delays_batches_without_errors_and_keeps_their_order() {
    let key = partition_on_shard(1, 1);
    let harness = leader_with_little_memory(key);
    let broker = harness.broker.clone();
    harness.machine.disk().slow(Duration::from_millis(200));
    harness.run(async move {
        for (offset, response) in (1..).zip(overload(&broker, key).await) {
            assert_eq!(base_offset(response).await, Ok(offset));
        }
    });
}

#[test]
fn blocked_batch_that_times_out_is_not_appended_and_is_not_overtaken_by_its_producer() {
    let key = partition_on_shard(1, 1);
    let harness = leader_with_little_memory(key);
    let broker = harness.broker.clone();
    let disk = harness.machine.disk();
    disk.slow(Duration::from_secs(10));
    harness.run(async move {
        let _earlier = overload(&broker, key).await;
        let sent_at = now();
        let short = Duration::from_millis(250);
        let first = send(&broker, key, batch_of(2, 0, 1), short).await;
        let second = send(&broker, key, batch_of(2, 1, 1), TEST_TIMEOUT).await;
        let other_producer = send(&broker, key, batch_of(3, 0, 1), TEST_TIMEOUT).await;
        assert_eq!(base_offset(first).await, Err(ErrorCode::RequestTimedOut));
        assert!((short..2 * short).contains(&(now() - sent_at)));
        let first_retry = send(&broker, key, batch_of(2, 0, 1), TEST_TIMEOUT).await;
        assert_eq!(base_offset(second).await, Err(ErrorCode::RequestTimedOut));
        let second_retry = send(&broker, key, batch_of(2, 1, 1), TEST_TIMEOUT).await;
        disk.heal();
        for (offset, response) in (i64::from(1 + 2 * BATCHES)..).zip([other_producer, first_retry, second_retry]) {
            assert_eq!(base_offset(response).await, Ok(offset));
        }
    });
}

/// The batch arrives in leader epoch 1. If the broker next leads epoch 3, another one may have led in between (R7).
#[test]
fn blocked_batch_is_appended_in_a_later_leader_epoch_only_if_the_leadership_was_not_interrupted() {
    for (leader_epoch, expected) in [(2, Ok(i64::from(1 + 2 * BATCHES))), (3, Err(ErrorCode::NotLeaderOrFollower))] {
        let key = partition_on_shard(1, 1);
        let harness = leader_with_little_memory(key);
        let broker = harness.broker.clone();
        harness.machine.disk().slow(Duration::from_millis(500));
        harness.run(async move {
            let _earlier = overload(&broker, key).await;
            let blocked = send(&broker, key, batch_of(2, 0, 1), TEST_TIMEOUT).await;
            let reelected =
                PartitionChanged { key, partition: partition_image(LOCAL_BROKER, leader_epoch, 1, &[LOCAL_BROKER]) };
            broker.send_delta(1, 3, vec![Event::from(reelected)]).await;
            assert_eq!(base_offset(blocked).await, expected);
        });
    }
}

#[test]
fn batch_that_can_never_fit_in_memory_is_rejected_and_blocks_nothing() {
    let key = partition_on_shard(1, 1);
    let harness = leader_with_little_memory(key);
    let broker = harness.broker.clone();
    harness.run(async move {
        let huge = send(&broker, key, batch_of(1, 0, TAIL_BYTES / 2), TEST_TIMEOUT).await;
        let small = send(&broker, key, batch_of(2, 0, 1), TEST_TIMEOUT).await;
        assert_eq!((base_offset(huge).await, base_offset(small).await), (Err(ErrorCode::MessageTooLarge), Ok(1)));
    });
}

#[test]
fn each_acks_all_request_times_out_at_its_own_deadline() {
    let harness = Harness::new(2, LogDirState::new("/data".into()));
    let broker = harness.broker.clone();
    let key = partition_on_shard(1, 1);
    harness.run(async move {
        let partition = partition_image(LOCAL_BROKER, 1, 0, &[LOCAL_BROKER, OTHER_BROKER]);
        broker.send_image(&[0, 1], &[create_topic(key, partition)]).await;
        broker.produce(key, 1, Acks::Leader).await.expect("produce failed");
        let sent_at = now();
        let mut responses = BTreeMap::new();
        for timeout in [2000, 500, 1000].map(Duration::from_millis) {
            let response = broker.start_append(1, key, batch(1), Acks::All, timeout).await;
            responses.insert(timeout, response);
        }
        for (timeout, response) in responses {
            assert_eq!(base_offset(response).await, Err(ErrorCode::RequestTimedOut));
            assert!((timeout..timeout + Duration::from_millis(100)).contains(&(now() - sent_at)));
        }
    });
}
