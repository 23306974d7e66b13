//! No replica forgets a producer for lack of memory, and a leader rejects new ones only when all of it is used.
//! A follower that has far more state than its memory is meant for pauses.

use std::ops::Range;
use std::rc::Rc;
use std::time::Duration;

use bytes::Bytes;
use sakia_config::BrokerConfig;
use sakia_io::sleep;
use sakia_protocol::api::error::ErrorCode;
use sakia_protocol::batch::{BatchBuilder, BatchProducer, Compression};
use sakia_protocol::ids::{ProducerEpoch, ProducerId};
use sakia_protocol::messages::describe_producers::{DescribeProducersRequest, TopicRequest};
use sakia_protocol::messages::produce::{PartitionProduceData, ProduceRequest, TopicProduceData};

use crate::harness::client::KafkaClient;
use crate::harness::cluster::{Cluster, ClusterSpec};
use crate::workloads::producer::encode;

const TOPIC: &str = "orders";
const TIMEOUT: Duration = Duration::from_mins(10);

/// What [`shrink`] leaves for producer state: three quarters of its own pool, and half of the tails.
const SMALL_LIMIT_BYTES: u64 = (48 + 272) << 10;

fn shrink(config: &mut BrokerConfig) {
    config.memory.client_state_bytes = 64 << 10;
    config.memory.tail_bytes = 544 << 10;
}

/// Starts two brokers with a topic that broker 1 leads and broker 2 follows. `small` lists those with little memory.
fn start(shards: usize, partitions: i32, small: &[usize], configs: &[(&'static str, &str)]) -> Cluster {
    let configs = configs.iter().map(|(key, value)| (*key, (*value).to_owned())).collect();
    let mut cluster = Cluster::started(35, &ClusterSpec { shards, configs, ..ClusterSpec::default() });
    for &broker in small {
        cluster.stop_broker(broker);
        cluster.brokers[broker].edit_config(shrink);
        cluster.start_broker(broker);
    }
    run(&cluster, async move |kafka| {
        while kafka.refresh(&[]).await.is_err() || kafka.brokers_known() < 2 {
            sleep(Duration::from_millis(100)).await;
        }
        kafka.create_assigned_topic(TOPIC, (0..partitions).map(|_| vec![1, 2]).collect(), &[]).await;
    });
    wait_for_partitions(&cluster, 1, 2);
    cluster
}

fn run<T: 'static>(cluster: &Cluster, client: impl AsyncFnOnce(Rc<KafkaClient>) -> T + 'static) -> T {
    let kafka = KafkaClient::new("client", &cluster.hosts());
    let client = async move {
        while kafka.refresh(&[]).await.is_err() {
            sleep(Duration::from_millis(100)).await;
        }
        client(kafka).await
    };
    cluster.run_client(TIMEOUT, client).expect("the client timed out")
}

fn wait_for_partitions(cluster: &Cluster, leader: i32, in_sync: usize) {
    run(cluster, async move |kafka| {
        loop {
            let _ = kafka.refresh(&[TOPIC]).await;
            let is_ready = kafka.topic(TOPIC).is_some_and(|topic| {
                topic.partitions.iter().all(|it| it.leader == Some(leader) && it.isr.len() == in_sync)
            });
            sleep(Duration::from_millis(500)).await;
            if is_ready {
                break;
            }
        }
    });
}

/// Sends one batch of each producer to each partition, and returns the base offsets or errors.
fn produce(
    cluster: &Cluster,
    leader: i32,
    producers: Range<i64>,
    partitions: i32,
    sequence: i32,
) -> Vec<Result<i64, ErrorCode>> {
    run(cluster, async move |kafka| {
        let batch = |id| {
            let producer =
                BatchProducer { id: ProducerId::new(id), epoch: ProducerEpoch::ZERO, base_sequence: Some(sequence) };
            encode(BatchBuilder::new(Compression::None).producer(producer), &[Bytes::from_static(b"v")])
        };
        let batches: Vec<Bytes> = producers.map(batch).collect();
        let mut results = Vec::new();
        for index in 0..partitions {
            let entry = |batch: &Bytes| PartitionProduceData { index, records: Some(batch.clone()) };
            let partition_data = batches.iter().map(entry).collect();
            let topic_data = vec![TopicProduceData { name: TOPIC.to_owned(), partition_data, ..Default::default() }];
            let request = ProduceRequest { transactional_id: None, acks: -1, timeout_ms: 30_000, topic_data };
            let peer = kafka.peer(leader).expect("the leader is known");
            let response = peer.call(&request, 9, TIMEOUT).await.expect("the request should complete");
            for entry in response.responses.into_iter().flat_map(|topic| topic.partition_responses) {
                let code = ErrorCode::from_wire(entry.error_code);
                results.push(if code.is_none() { Ok(entry.base_offset) } else { Err(code) });
            }
        }
        results
    })
}

fn state_bytes(cluster: &Cluster, broker: usize) -> u64 {
    run(cluster, async |_| sleep(Duration::from_secs(2)).await);
    cluster.brokers[broker].metric("sakia_shard_memory_bytes", "\"producer_state\"")
}

/// Has each producer write two batches to each partition, and repeats the first ones on the former follower and on a
/// leader that has recovered from its snapshots.
fn check_retries_after_leader_changes(cluster: &mut Cluster, producers: i64, partitions: i32) {
    let first = produce(cluster, 1, 0..producers, partitions, 0);
    let second = produce(cluster, 1, 0..producers, partitions, 1);
    assert!(first.iter().chain(&second).all(Result::is_ok));
    assert!(produce(cluster, 1, producers..producers + 1, partitions, 0).iter().all(Result::is_ok));

    cluster.stop_broker(0);
    wait_for_partitions(cluster, 2, 1);
    assert!(produce(cluster, 2, 0..producers, partitions, 0) == first, "the follower has forgotten a producer");

    cluster.start_broker(0);
    wait_for_partitions(cluster, 2, 2);
    cluster.stop_broker(1);
    wait_for_partitions(cluster, 1, 1);
    assert!(produce(cluster, 1, 0..producers, partitions, 0) == first, "the restart has forgotten a producer");
}

#[test]
fn follower_with_less_memory_than_its_leader_keeps_every_producer() {
    let mut cluster = start(1, 1, &[1], &[]);
    check_retries_after_leader_changes(&mut cluster, 10_000, 1);
    assert!(state_bytes(&cluster, 0) > SMALL_LIMIT_BYTES, "the follower should have exceeded its limit");
    let described = run(&cluster, async |kafka| {
        let topics = vec![TopicRequest { name: TOPIC.to_owned(), partition_indexes: vec![0] }];
        let mut response = kafka.peer(1).unwrap().call(&DescribeProducersRequest { topics }, 0, TIMEOUT).await.unwrap();
        response.topics.remove(0).partitions.remove(0).active_producers
    });
    assert!(described.iter().map(|producer| producer.producer_id).eq(0..=10_000));
}

#[test]
#[ignore = "slow"]
fn follower_far_above_its_limit_pauses_partitions_with_new_producers_until_others_expire() {
    let expiration = [("producer.id.expiration.ms", "200000"), ("producer.id.expiration.check.interval.ms", "5000")];
    let mut cluster = start(1, 2, &[1], &expiration);
    let isr_sizes = |cluster: &Cluster| {
        run(cluster, async |kafka| {
            kafka.refresh(&[TOPIC]).await.expect("the brokers respond");
            Vec::from_iter(kafka.topic(TOPIC).expect("the topic exists").partitions.iter().map(|it| it.isr.len()))
        })
    };
    assert!(produce(&cluster, 1, 0..10, 2, 0).iter().all(Result::is_ok));
    for first in (1000..37_000).step_by(1000) {
        assert!(produce(&cluster, 1, first..first + 1000, 1, 0).iter().all(Result::is_ok));
    }
    let bytes = state_bytes(&cluster, 1);
    let pause_bytes = 3 * SMALL_LIMIT_BYTES;
    assert!((pause_bytes..pause_bytes + 50_000).contains(&bytes), "{bytes} bytes");

    run(&cluster, async |_| sleep(Duration::from_secs(150)).await);
    let known = produce(&cluster, 1, 0..10, 2, 1);
    let new = produce(&cluster, 1, 10..20, 1, 0);
    assert!(known.iter().chain(&new).all(Result::is_ok));
    assert_eq!(isr_sizes(&cluster), [1, 2], "only the partition with new producers pauses");

    wait_for_partitions(&cluster, 1, 2);
    cluster.stop_broker(0);
    wait_for_partitions(&cluster, 2, 1);
    assert_eq!(produce(&cluster, 2, 0..10, 2, 1), known);
    assert_eq!(produce(&cluster, 2, 10..20, 1, 0), new);
}

#[test]
fn expired_producers_that_a_replica_copies_do_not_exhaust_its_memory() {
    let mut cluster = start(1, 1, &[1], &[("producer.id.expiration.ms", "5000")]);
    cluster.stop_broker(1);
    assert!(produce(&cluster, 1, 0..12_000, 1, 0).iter().all(Result::is_ok));
    run(&cluster, async |_| sleep(Duration::from_secs(6)).await);
    cluster.start_broker(1);
    wait_for_partitions(&cluster, 1, 2);
    assert!(state_bytes(&cluster, 0) > SMALL_LIMIT_BYTES, "the producers should not fit");
    assert!(state_bytes(&cluster, 1) < SMALL_LIMIT_BYTES);
}

#[test]
fn one_partition_can_use_the_memory_of_all_shards_and_only_expiration_frees_it() {
    let expiration = [("producer.id.expiration.ms", "30000"), ("producer.id.expiration.check.interval.ms", "5000")];
    let cluster = start(4, 1, &[0], &expiration);
    let results = produce(&cluster, 1, 0..12_000, 1, 0);
    let admitted = results.iter().take_while(|result| result.is_ok()).count();
    assert_eq!(results.last(), Some(&Err(ErrorCode::RequestTimedOut)));
    assert!(admitted > 8000, "{admitted} producers");
    let bytes = state_bytes(&cluster, 0);
    assert!((SMALL_LIMIT_BYTES..SMALL_LIMIT_BYTES + 4096).contains(&bytes), "{bytes} bytes");

    assert!(produce(&cluster, 1, 0..1000, 1, 0) == results[..1000], "retries are duplicates");
    assert!(produce(&cluster, 1, 0..1000, 1, 1).iter().all(Result::is_ok), "known producers continue");
    assert_eq!(produce(&cluster, 1, 20_000..20_001, 1, 0), [Err(ErrorCode::RequestTimedOut)]);

    run(&cluster, async |_| sleep(Duration::from_secs(40)).await);
    assert_eq!(state_bytes(&cluster, 0), 0);
    assert!(produce(&cluster, 1, 20_000..20_001, 1, 0)[0].is_ok());
}

#[test]
#[ignore = "slow"]
fn fleet_of_a_thousand_producers_on_two_hundred_partitions_survives_leader_changes() {
    let mut cluster = start(3, 200, &[], &[("memory.budget.bytes", "1073741824")]);
    check_retries_after_leader_changes(&mut cluster, 1000, 200);
    let bytes = state_bytes(&cluster, 0);
    assert!(bytes <= 200_000 * 50, "{bytes} bytes");
}
