//! Moves partitions between shards in every scenario whose brokers have several.

use std::rc::Rc;
use std::time::Duration;

use sakia_io::sim::Random;
use sakia_io::sleep;
use sakia_protocol::messages::move_partition::{MovePartitionRequest, MovePartitionResponse};

use crate::checkers::history::{History, TopicPartition};
use crate::harness::SECOND;
use crate::harness::client::KafkaClient;

/// Moves random partitions to random shards of random brokers until the run ends. A move may fail.
pub async fn run(
    kafka: Rc<KafkaClient>,
    history: Rc<History>,
    brokers: Vec<i32>,
    shards: usize,
    partitions: Vec<TopicPartition>,
    mut random: Random,
) {
    while !history.should_stop.get() {
        sleep(random.duration(&(Duration::from_millis(5)..Duration::from_millis(150)))).await;
        let broker = *random.pick(&brokers);
        let tp = random.pick(&partitions).clone();
        let shard = random.index(shards);
        request_move(&kafka, broker, tp, i32::try_from(shard).expect("value fits the target type")).await;
    }
}

pub async fn request_move(
    kafka: &KafkaClient,
    broker: i32,
    tp: TopicPartition,
    shard: i32,
) -> Option<MovePartitionResponse> {
    if kafka.peer(broker).is_err() {
        kafka.refresh(&[]).await.ok()?;
    }
    let request = MovePartitionRequest { topic: tp.0, partition_index: tp.1, shard };
    kafka.peer(broker).ok()?.call(&request, 0, 10 * SECOND).await.ok()
}
