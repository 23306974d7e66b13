//! `read_committed` from each source of records, and the verification of transactional batches on a partition.

use std::collections::BTreeSet;
use std::rc::Rc;
use std::time::Duration;

use bytes::Bytes;
use sakia_io::sim::Crash;
use sakia_io::{TaskPriority, sleep, spawn};
use sakia_protocol::api::error::ErrorCode;
use sakia_protocol::batch::{BatchBuilder, BatchHeader, Compression, headers};
use sakia_protocol::ids::{PartitionIndex, TopicIdPartition};
use sakia_protocol::list_offsets::{EARLIEST_LOCAL, LATEST};
use sakia_protocol::messages::end_txn::EndTxnRequest;
use sakia_protocol::messages::fetch::PartitionData;
use sakia_protocol::messages::write_txn_markers::{WritableTxnMarker, WritableTxnMarkerTopic, WriteTxnMarkersRequest};
use sakia_protocol::transaction::TransactionVersion::{self, V1, V2};
use sakia_protocol::transaction::{TxnMarker, TxnResult};
use sakia_remote::wal::read_committed::ReadCommittedFilter;
use sakia_store::direct::{self, DirectReadItem};
use sakia_store::simulated::Availability;

use crate::checkers::checks;
use crate::checkers::history::TopicPartition;
use crate::harness::client::{ClientError, CoordinatorType, FetchParams, IsolationLevel, KafkaClient, ProduceParams};
use crate::harness::cluster::{Cluster, ClusterSpec};
use crate::harness::txn_client::{TRANSACTION_CONFIGS, TxnClient};
use crate::harness::{MINUTE, SECOND};
use crate::workloads::producer::encode;

const TOPIC: &str = "orders";

fn tp() -> TopicPartition {
    (TOPIC.to_owned(), 0)
}

/// A cluster and a topic with one partition of small segments.
struct Fixture {
    cluster: Cluster,
}

/// What a `read_committed` consumer must see after [`Fixture::write`].
#[derive(Clone)]
struct Expected {
    /// The base offsets of the committed batches below the last stable offset.
    committed: Vec<i64>,
    last_stable: i64,
}

impl Fixture {
    fn new(mut spec: ClusterSpec, replicas: i16, configs: &[(&'static str, &'static str)]) -> Self {
        spec.configs.extend(TRANSACTION_CONFIGS.map(|(name, value)| (name, value.to_owned())));
        let fixture = Self { cluster: Cluster::started(1, &spec) };
        let configs = [configs, &[("internal.segment.bytes", "5000")]].concat();
        fixture.run(move |kafka| async move { kafka.create_topic(TOPIC, 1, replicas, &configs).await });
        checks::wait_full_isr(&fixture.cluster, &[tp()]);
        fixture
    }

    /// A request to a broker that has lost power takes seconds to time out, which is enough for a backfill to finish.
    fn live_hosts(&self) -> Vec<String> {
        self.cluster.brokers.iter().filter(|node| node.machine.is_up()).map(|node| node.machine.name()).collect()
    }

    fn run<T: 'static, F: Future<Output = T> + 'static>(&self, client: impl FnOnce(Rc<KafkaClient>) -> F) -> T {
        let running = client(KafkaClient::new("client", &self.live_hosts()));
        self.cluster.run_client(3 * MINUTE, running).expect("the client timed out")
    }

    /// Interleaves short and long transactions of both versions, and aborts every second one. The last transaction
    /// stays open, and is followed by a committed one that consumers must not see yet.
    fn write(&self) -> Expected {
        self.run(|kafka| async move {
            let mut short = init(&kafka, "short", V1).await;
            let mut long = init(&kafka, "long", V2).await;
            let mut committed = Vec::new();
            let mut pending = Vec::new();
            for round in 0..24 {
                pending.push(send(&mut long).await);
                let offset = send(&mut short).await;
                short.end(TxnResult::from_committed(round % 2 == 0)).await.expect("the transaction ends");
                committed.extend((round % 2 == 0).then_some(offset));
                if round % 6 == 5 {
                    long.end(TxnResult::from_committed(round % 12 == 5)).await.expect("the transaction ends");
                    committed.extend(pending.drain(..).filter(|_| round % 12 == 5));
                }
            }
            let last_stable = send(&mut long).await;
            send(&mut short).await;
            short.end(TxnResult::Commit).await.expect("the transaction ends");
            sleep(SECOND).await;
            committed.sort_unstable();
            Expected { committed, last_stable }
        })
    }

    /// Checks reads from the start and from inside transactions, from the broker with this index in `Cluster::brokers`.
    fn check(&self, broker: usize, expected: &Expected) {
        let broker = self.cluster.brokers[broker].id;
        let Expected { committed, last_stable } = expected.clone();
        self.run(move |kafka| async move {
            for from in [0, last_stable / 3, last_stable - 9] {
                let mut visible = Vec::new();
                let mut next = from;
                while next < last_stable {
                    next = add_visible(fetch(&kafka, broker, next).await, next, &mut visible);
                }
                let tail = &committed[committed.partition_point(|offset| *offset < from)..];
                assert_eq!((&visible[..], next), (tail, last_stable), "from offset {from} on broker {broker}");
            }
            let at_end = fetch(&kafka, broker, last_stable).await;
            assert!(at_end.last_stable_offset == last_stable && at_end.high_watermark > last_stable, "{at_end:?}");
            assert!(at_end.records.unwrap_or_default().is_empty());
        });
    }

    /// Writes one batch of a transaction, and returns the request that commits it.
    fn open_transaction(&self) -> EndTxnRequest {
        self.run(|kafka| async move {
            let mut producer = init(&kafka, "open", V1).await;
            send(&mut producer).await;
            let TxnClient { producer_id, epoch: producer_epoch, .. } = producer;
            EndTxnRequest { transactional_id: "open".to_owned(), producer_id, producer_epoch, committed: true }
        })
    }

    /// Sends `request` to the coordinator until it succeeds.
    fn end_transaction(&self, request: EndTxnRequest) {
        self.run(|kafka| async move {
            loop {
                // The response may wait for an ISR change, and a retry fails until the markers are written.
                if let Ok(peer) = kafka.find_coordinator(CoordinatorType::Transaction, &request.transactional_id).await
                    && peer.call(&request, 4, 5 * SECOND).await.is_ok_and(|response| response.error_code == 0)
                {
                    return;
                }
                sleep(SECOND / 10).await;
            }
        });
    }

    /// Lets the cluster recover, and returns the visible batches of one fetch from the broker with this ID.
    fn visible_after_recovery(&self, broker: i32) -> Vec<i64> {
        self.cluster.world.run_for(10 * SECOND);
        let mut visible = Vec::new();
        add_visible(self.run(move |kafka| async move { fetch(&kafka, broker, 0).await }), 0, &mut visible);
        visible
    }

    fn leader(&self) -> usize {
        checks::leader_according_to(&self.cluster, &self.live_hosts(), &tp())
    }

    /// Returns the leader's result for a `read_committed` ListOffsets request.
    fn offset(&self, timestamp: i64) -> i64 {
        self.run(move |kafka| async move {
            loop {
                let _ = kafka.refresh(&[TOPIC]).await;
                match kafka.offset_with_isolation(TOPIC, 0, timestamp, IsolationLevel::ReadCommitted).await {
                    Ok(offset) => return offset,
                    Err(_) => sleep(SECOND / 10).await,
                }
            }
        })
    }
}

async fn init(kafka: &Rc<KafkaClient>, id: &str, version: TransactionVersion) -> TxnClient {
    TxnClient::init(kafka.clone(), id, version, 10 * MINUTE).await.expect("the producer starts")
}

fn value() -> [Bytes; 1] {
    [Bytes::from(vec![b'v'; 500])]
}

async fn send(producer: &mut TxnClient) -> i64 {
    producer.send(&tp(), &value()).await.expect("the batch is accepted")
}

/// Fetches a few batches from a broker, retrying until there is no error.
async fn fetch(kafka: &KafkaClient, broker: i32, offset: i64) -> PartitionData {
    loop {
        if let Ok((id, _)) = kafka.partition(TOPIC, 0).await {
            let read = FetchParams { id, partition: 0, offset, leader_epoch: -1, bytes_max: 3000, rack: "" };
            match kafka.fetch_with_isolation(broker, read, IsolationLevel::ReadCommitted).await {
                Ok(response) if response.error_code == 0 => return response,
                _ => {}
            }
        }
        sleep(SECOND / 10).await;
        let _ = kafka.refresh(&[TOPIC]).await;
    }
}

/// Adds the offsets of the batches that a Kafka consumer passes to its application. Returns the next fetch offset.
fn add_visible(response: PartitionData, mut next: i64, visible: &mut Vec<i64>) -> i64 {
    let mut listed = response.aborted_transactions.unwrap_or_default();
    let mut aborted = BTreeSet::new();
    for batch in headers(&response.records.unwrap_or_default()) {
        let base = batch.header.base_offset.get();
        let producer = batch.header.producer.map(|producer| producer.id.get());
        aborted.extend(listed.extract_if(.., |txn| txn.first_offset <= base).map(|txn| Some(txn.producer_id)));
        match TxnMarker::from_batch(batch.bytes).map(|marker| marker.result) {
            Some(TxnResult::Abort) => aborted.retain(|id| *id != producer),
            None if !aborted.contains(&producer) => visible.push(base),
            Some(TxnResult::Commit) | None => {}
        }
        next = batch.header.next_offset().get();
    }
    next
}

fn spec(brokers: usize, configs: &[(&'static str, &str)]) -> ClusterSpec {
    let configs = configs.iter().map(|(name, value)| (*name, (*value).to_owned())).collect();
    ClusterSpec { brokers, configs, ..ClusterSpec::default() }
}

#[test]
fn leader_follower_and_read_replica_agree_before_and_after_a_crash() {
    let mut fixture = Fixture::new(ClusterSpec { read_replicas: 1, shards: 2, ..ClusterSpec::default() }, 2, &[]);
    let expected = fixture.write();
    (0..3).for_each(|broker| fixture.check(broker, &expected));
    for crash in [Crash::Kill, Crash::PowerLoss] {
        let leader = fixture.leader();
        fixture.cluster.crash_broker(leader, crash);
        fixture.cluster.world.run_for(10 * SECOND);
        fixture.cluster.start_broker(leader);
        checks::wait_full_isr(&fixture.cluster, &[tp()]);
        fixture.cluster.world.run_for(2 * SECOND);
        assert_eq!(fixture.offset(LATEST), expected.last_stable);
        (0..3).for_each(|broker| fixture.check(broker, &expected));
    }
}

/// An operator's abort reaches only the leader, which then crashes. The transaction commits on its successor.
#[test]
pub fn truncated_abort_marker_hides_no_records() {
    let mut fixture = Fixture::new(spec(2, &[]), 2, &[]);
    let leader = fixture.leader();
    let commit = fixture.open_transaction();
    let EndTxnRequest { producer_id, producer_epoch, .. } = commit;
    let node = &fixture.cluster.brokers[leader];
    fixture.cluster.world.network().partition(&node.machine, &fixture.cluster.brokers[1 - leader].machine);
    let id = node.id;
    let kafka = KafkaClient::new("operator", &[node.machine.name()]);
    fixture.run(move |_| async move {
        let topics = vec![WritableTxnMarkerTopic { name: TOPIC.to_owned(), partition_indexes: vec![0] }];
        let abort = WritableTxnMarker { producer_id, producer_epoch, topics, ..WritableTxnMarker::default() };
        kafka.refresh(&[]).await.expect("the leader responds");
        let leader = kafka.peer(id).expect("the leader is listed");
        let request = WriteTxnMarkersRequest { markers: vec![abort] };
        leader.call(&request, 1, SECOND / 20).await.expect_err("the marker cannot be replicated");
    });
    assert_eq!(checks::read_replica_log(node, &tp()).map(|log| log.end), Some(2), "the leader has the marker");
    fixture.cluster.crash_broker(leader, Crash::Kill);
    fixture.cluster.world.run_for(3 * SECOND);
    fixture.cluster.heal();
    fixture.end_transaction(commit);
    assert_eq!(fixture.visible_after_recovery(id), [0], "the committed batch is hidden");
}

#[test]
pub fn restarted_coordinator_sends_the_remaining_markers() {
    let mut fixture = Fixture::new(spec(2, &[]), 1, &[]);
    let leader = fixture.leader();
    let commit = fixture.open_transaction();
    fixture.cluster.crash_broker(leader, Crash::Kill);
    fixture.end_transaction(commit);
    fixture.cluster.crash_broker(1 - leader, Crash::Kill);
    fixture.cluster.start_missing();
    let id = fixture.cluster.brokers[leader].id;
    assert_eq!(fixture.visible_after_recovery(id), [0], "the committed batch is hidden");
}

#[test]
fn replica_that_starts_after_the_tiered_segments_knows_their_transactions() {
    let configs = [
        ("remote.log.storage.system.enable", "true"),
        ("remote.log.storage.url", "s3://sakia-cold/tier"),
        ("remote.log.manager.task.interval.ms", "500"),
        ("remote.log.metadata.topic.num.partitions", "2"),
        ("remote.log.metadata.topic.replication.factor", "2"),
        ("log.retention.check.interval.ms", "500"),
    ];
    // The new replica starts after the remote segments even if the leader still has them.
    for local_retention in ["1", "-2"] {
        let topic_configs = [("remote.storage.enable", "true"), ("local.retention.bytes", local_retention)];
        let mut fixture = Fixture::new(spec(2, &configs), 2, &topic_configs);
        let expected = fixture.write();
        fixture.cluster.world.run_for(15 * SECOND);
        let tiered = expected.last_stable / 2..=expected.last_stable;
        assert_eq!(tiered.contains(&fixture.offset(EARLIEST_LOCAL)), local_retention == "1");
        let follower = 1 - fixture.leader();
        fixture.cluster.lose_disk(follower);
        fixture.cluster.world.run_for(10 * SECOND);
        fixture.cluster.start_broker(follower);
        checks::wait_full_isr(&fixture.cluster, &[tp()]);
        let log = checks::read_replica_log(&fixture.cluster.brokers[follower], &tp()).expect("the replica has a log");
        assert!(tiered.contains(&log.start), "{}", log.start);
        (0..2).for_each(|broker| fixture.check(broker, &expected));
    }
}

#[test]
pub fn consumer_reads_only_committed_records_during_a_backfill() {
    let configs = [("remote.wal.retention.ms", "2000")];
    let mut fixture = Fixture::new(spec(3, &configs), 1, &[("remote.wal.ack", "object")]);
    let expected = fixture.write();
    fixture.cluster.world.run_for(15 * SECOND);
    fixture.cluster.bucket.change_faults(|faults| faults.extra_latency = Duration::from_millis(300));
    let lost = fixture.leader();
    fixture.cluster.crash_broker(lost, Crash::Kill);
    assert_eq!(fixture.offset(LATEST), expected.last_stable, "the WAL checkpoint has the open transaction");
    // The backfill has time to restore a few segments, which have no transaction indexes yet.
    let leader = fixture.leader();
    fixture.cluster.brokers[leader].machine.disk().slow(SECOND / 20);
    while fixture.offset(EARLIEST_LOCAL) > expected.last_stable * 2 / 3 {
        fixture.cluster.world.run_for(SECOND / 20);
    }
    crate::tests::object_ack::takeovers::pause_backfill(&fixture.cluster.brokers[leader]);
    fixture.cluster.bucket.change_faults(|faults| faults.extra_latency = Duration::ZERO);
    fixture.check(leader, &expected);
    assert!(fixture.offset(EARLIEST_LOCAL) > 0, "the backfill should still be in progress");
}

/// A broker fails with an open transaction, followed by records that it has not uploaded. Its stand-in writes the marker
/// in their place, and deletes its records below `deleted`. The broker returns as the leader or as a follower.
fn return_after_marker_was_deleted(lost_records: usize, deleted: i64, is_elected: bool) {
    let configs = [("log.retention.check.interval.ms", "500")];
    let mut fixture = Fixture::new(spec(3, &configs), 1, &[("remote.wal.ack", "object")]);
    let produce = |fixture: &Fixture, acks, batches| {
        fixture.run(move |kafka| async move {
            let (id, view) = kafka.partition(TOPIC, 0).await.expect("the topic exists");
            let records = encode(BatchBuilder::new(Compression::None), &value());
            for _ in 0..batches {
                let batch = ProduceParams { topic: TOPIC, id, partition: 0, acks, records: &records };
                let response = kafka.produce(view.leader.expect("it has a leader"), batch).await;
                assert_eq!(response.expect("the leader responds").error_code, 0);
            }
        });
    };
    let commit = fixture.open_transaction();
    let home = fixture.leader();
    fixture.cluster.bucket.change_faults(|faults| faults.availability = Availability::Denied);
    produce(&fixture, 1, lost_records);
    fixture.cluster.crash_broker(home, Crash::Kill);
    fixture.cluster.bucket.change_faults(|faults| faults.availability = Availability::Up);
    fixture.end_transaction(commit);
    fixture.cluster.world.run_for(5 * SECOND);
    produce(&fixture, -1, 20);
    let result = fixture.run(move |kafka| async move { kafka.delete_records(&tp(), deleted).await });
    assert_eq!(result.expect("the leader responds").low_watermark, deleted);
    fixture.cluster.world.run_for(3 * SECOND);
    produce(&fixture, -1, 3);
    if is_elected {
        (0..3).for_each(|broker| fixture.cluster.crash_broker(broker, Crash::Kill));
        fixture.cluster.world.run_for(3 * SECOND);
        fixture.cluster.start_broker(home);
        fixture.cluster.world.run_for(3 * SECOND);
    }
    fixture.cluster.start_missing();
    fixture.cluster.world.run_for(10 * SECOND);
    assert_eq!(fixture.leader(), home);
    assert_eq!(fixture.offset(LATEST), 25, "a committed transaction is still open");
}

#[test]
#[ignore = "slow"]
pub fn leader_forgets_a_transaction_whose_marker_was_deleted_while_it_was_away() {
    for (lost_records, deleted) in [(40, 5), (40, 22), (16, 22), (21, 22)] {
        return_after_marker_was_deleted(lost_records, deleted, true);
    }
}

#[test]
#[ignore = "slow"]
pub fn follower_forgets_a_transaction_whose_marker_was_deleted_while_it_was_away() {
    for (lost_records, deleted) in [(40, 5), (40, 22), (16, 22), (21, 22)] {
        return_after_marker_was_deleted(lost_records, deleted, false);
    }
}

#[test]
fn direct_read_returns_only_committed_records() {
    let mut fixture = Fixture::new(ClusterSpec::default(), 1, &[("remote.wal.ack", "object")]);
    let expected = fixture.write();
    let stores = fixture.cluster.bucket_readers();
    let visible = fixture.run(|kafka| async move {
        let committed = kafka.committed_log(TOPIC, 0).await.expect("the leader responds");
        let topic_id = kafka.topic(TOPIC).expect("the metadata is cached").id;
        let partitions = [(TopicIdPartition { topic_id, partition: PartitionIndex::ZERO }, committed)].into();
        let mut filter = ReadCommittedFilter::new(1 << 20);
        let mut visible = Vec::new();
        let reading = direct::read(&stores, "wal", partitions, |_, item| {
            let DirectReadItem::Records(batches) = item else { panic!("the bucket should have {item:?}") };
            let emit = |batch: &[u8]| visible.push(BatchHeader::parse(batch).expect("it is valid").base_offset.get());
            filter.add_batches(&batches, emit).expect("the transactions are short");
        });
        reading.await.expect("the bucket is available");
        visible
    });
    assert_eq!(visible, expected.committed);
}

#[test]
fn batch_that_arrives_after_the_abort_opens_no_transaction() {
    let fixture = Fixture::new(ClusterSpec { shards: 2, ..ClusterSpec::default() }, 2, &[]);
    fixture.run(|kafka| async move {
        for (version, code) in [(V1, ErrorCode::TransactionAbortable), (V2, ErrorCode::InvalidProducerEpoch)] {
            let mut producer = init(&kafka, &format!("{version:?}"), version).await;
            send(&mut producer).await;
            let late = producer.prepare(&tp(), &value()).await.expect("the transaction is ongoing");
            producer.end(TxnResult::Abort).await.expect("the transaction ends");
            sleep(SECOND).await;
            let result = late.try_send(&kafka).await;
            assert!(matches!(result, Err(ClientError::Code(found)) if found == code), "{version:?}: {result:?}");
        }
    });
    assert_eq!(fixture.offset(LATEST), 4, "two batches and two markers");
}

#[test]
fn pipelined_batches_keep_their_order_while_the_first_is_verified() {
    let fixture = Fixture::new(ClusterSpec { shards: 2, ..ClusterSpec::default() }, 2, &[]);
    let offsets = fixture.run(|kafka| async move {
        let mut producer = init(&kafka, "pipelined", V2).await;
        let mut batches = Vec::new();
        kafka.refresh(&[TOPIC]).await.expect("the metadata is available");
        for _ in 0..5 {
            batches.push((kafka.clone(), producer.prepare(&tp(), &value()).await.expect("no request is needed")));
        }
        let sends = batches.into_iter().map(|(kafka, batch)| async move { batch.try_send(&kafka).await });
        let mut offsets = Vec::new();
        for task in sends.map(|sending| spawn(TaskPriority::Foreground, sending)).collect::<Vec<_>>() {
            offsets.push(task.await.expect("the batch is accepted"));
        }
        offsets
    });
    assert_eq!(offsets, [0, 1, 2, 3, 4]);
}
