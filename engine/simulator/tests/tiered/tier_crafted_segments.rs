//! Tiered segments with crafted contents. Transactions are written directly into a local log without transaction
//! indexes, from which the leader uploads them. Offset gaps are written directly into tiered storage.

use std::collections::BTreeSet;
use std::ops::Range;
use std::rc::Rc;
use std::time::Duration;

use bytes::Bytes;
use sakia_io::sim::Crash;
use sakia_io::{fs, sleep, wall_clock_ms};
use sakia_protocol::api::error::ErrorCode;
use sakia_protocol::batch::{
    BatchBuilder, BatchProducer, BatchRecords, CheckedBatch, Compression, NewRecord, ScanEnd, StoredBatch,
    TimestampSource, scan,
};
use sakia_protocol::ids::{
    BrokerId, LeaderEpoch, Offset, PartitionIndex, ProducerEpoch, ProducerId, TopicIdPartition, Uuid,
};
use sakia_protocol::list_offsets::{EARLIEST, EARLIEST_LOCAL, LATEST, LATEST_TIERED};
use sakia_protocol::messages::fetch::{AbortedTransaction, FetchPartition, FetchRequest, FetchTopic, PartitionData};
use sakia_protocol::messages::list_offsets::{ListOffsetsPartition, ListOffsetsRequest, ListOffsetsTopic};
use sakia_remote::ObjectKey;
use sakia_remote::cost::Verb;
use sakia_remote::tiered::event::{EventPartition, encode, metadata_partition_for, produce_request};
use sakia_remote::tiered::{
    CopiedSizes, RemoteLogEvent, RemoteSegmentMetadata, SegmentManifest, SegmentState, SegmentUpdate,
    TIER_METADATA_TOPIC, TieredKeySpace,
};
use usize_cast::FromUsize;

use crate::checkers::checks;
use crate::harness::client::{KafkaClient, check_error_code};
use crate::harness::cluster::LOG_DIR;
use crate::harness::{MINUTE, SECOND};
use crate::tests::tiered::tier::Fixture;

const RECORDS_BYTES_MAX: usize = 1 << 20;

/// Kafka's `READ_UNCOMMITTED` isolation level.
pub const READ_UNCOMMITTED: i8 = 0;
const READ_COMMITTED: i8 = 1;

/// Sends one fetch for the topic `cold` to its leader.
pub async fn fetch(kafka: &KafkaClient, offset: i64, isolation_level: i8, bytes_max: i32) -> PartitionData {
    let (topic_id, view) = kafka.partition("cold", 0).await.expect("metadata should be available");
    let partition =
        FetchPartition { fetch_offset: offset, partition_max_bytes: bytes_max, ..FetchPartition::default() };
    let request = FetchRequest {
        replica_id: -1,
        max_wait_ms: 100,
        min_bytes: 1,
        max_bytes: bytes_max,
        isolation_level,
        topics: vec![FetchTopic { topic_id, partitions: vec![partition], ..FetchTopic::default() }],
        ..FetchRequest::default()
    };
    let leader =
        kafka.peer(view.leader.expect("partition should have a leader")).expect("broker address should be known");
    loop {
        let response = leader.call(&request, 15, 3 * SECOND).await.expect("leader should respond");
        let mut partitions = response.responses.into_iter().flat_map(|topic| topic.partitions);
        let response = partitions.next().expect("response should contain the requested partition");
        // As in Kafka, a consumer has to retry while a restarted broker loads the segment metadata.
        if ErrorCode::from_wire(response.error_code) != ErrorCode::ReplicaNotAvailable {
            check_error_code(response.error_code).unwrap_or_else(|error| panic!("offset {offset}: {error:?}"));
            return response;
        }
        sleep(Duration::from_millis(100)).await;
    }
}

/// Returns the offsets of the visible records from `from` to `end`, filtering aborted transactions as a Kafka consumer
/// does.
async fn read(kafka: Rc<KafkaClient>, from: i64, end: i64, isolation: i8) -> Vec<i64> {
    let mut found = Vec::new();
    let mut at = from;
    while at < end {
        let response = fetch(&kafka, at, isolation, 30_000).await;
        assert_eq!(response.aborted_transactions.is_some(), isolation == READ_COMMITTED);
        let mut listed: Vec<AbortedTransaction> = response.aborted_transactions.unwrap_or_default();
        listed.sort_by_key(|one| one.first_offset);
        let mut listed = listed.into_iter().peekable();
        let mut aborted = BTreeSet::new();
        for batch in scan(&response.records.unwrap_or_default()) {
            while let Some(one) = listed.next_if(|one| one.first_offset <= batch.header.last_offset().get()) {
                aborted.insert(one.producer_id);
            }
            let producer = batch.header.producer.map(|producer| producer.id.get());
            let records = BatchRecords::open(batch.bytes, RECORDS_BYTES_MAX).expect("batch should be valid");
            if batch.header.attributes.is_control() {
                let marker =
                    records.iter().next().expect("control batch has a record").expect("record should be valid");
                if marker.record.key == Some(&marker_key(TxnResult::Abort)[..]) {
                    aborted.remove(&producer.expect("marker should have a producer ID"));
                }
            } else if !producer.is_some_and(|id| aborted.contains(&id)) {
                let offsets = records.iter().map(|record| record.expect("record should be valid").offset.get());
                found.extend(offsets.filter(|offset| *offset >= at));
            }
            at = batch.header.next_offset().get();
        }
    }
    found
}

#[derive(Clone, Copy, PartialEq, Eq)]
enum TxnResult {
    Abort,
    Commit,
}

fn marker_key(result: TxnResult) -> [u8; 4] {
    [0, 0, 0, u8::from(result == TxnResult::Commit)]
}

const TRANSACTIONS: usize = 100;
/// Number of concurrently open transactions, each from a different producer.
const OPEN_TRANSACTIONS: usize = 4;
const SEGMENT_BYTES: usize = 5_000;

/// Builds log segments with transactions of ten records each. Odd-numbered transactions are aborted.
struct TxnLogBuilder {
    now_ms: i64,
    epoch: LeaderEpoch,
    next: i64,
    /// Segments that have not been written to disk yet, with their base offsets.
    segments: Vec<(i64, Vec<u8>)>,
    /// Offsets of the records that a `READ_COMMITTED` consumer sees.
    committed: Vec<i64>,
    written: Vec<i64>,
}

impl TxnLogBuilder {
    fn push(&mut self, batch: &CheckedBatch) -> Range<i64> {
        if self.segments.last().is_none_or(|(_, bytes)| bytes.len() > SEGMENT_BYTES) {
            self.segments.push((self.next, Vec::new()));
        }
        let placed = batch.place(Offset::new(self.next), self.epoch, TimestampSource::FromRecords);
        let (_, segment) = self.segments.last_mut().expect("a segment was just added");
        segment.extend_from_slice(&placed.to_bytes());
        let offsets = self.next..placed.header().next_offset().get();
        self.next = offsets.end;
        offsets
    }

    /// Appends two records to transaction `number`.
    fn write(&mut self, number: usize, round: usize) {
        let sequence = number / OPEN_TRANSACTIONS * 10 + round * 2;
        let mut batch = of_producer(number, Some(i32::try_from(sequence).expect("value fits the target type")));
        // Every second group of transactions has large values, so that it spans segments.
        let value = vec![b'v'; if (number / OPEN_TRANSACTIONS).is_multiple_of(2) { 400 } else { 10 }];
        for _ in 0..2 {
            batch.push(NewRecord { timestamp_ms: self.now_ms, key: None, value: Some(&value), headers: &[] });
        }
        let offsets = self.push(&batch.build());
        self.written.extend(offsets.clone());
        if number.is_multiple_of(2) {
            self.committed.extend(offsets);
        }
    }

    fn end(&mut self, number: usize) {
        let mut marker = of_producer(number, None).control();
        let key = marker_key(if number.is_multiple_of(2) { TxnResult::Commit } else { TxnResult::Abort });
        marker.push(NewRecord { timestamp_ms: self.now_ms, key: Some(&key), value: Some(&[0; 6]), headers: &[] });
        self.push(&marker.build());
    }

    /// Stops the only replica, writes the new segments to its disk and restarts it.
    fn store(&mut self, fixture: &mut Fixture) {
        let leader = checks::leader_of(&fixture.cluster, &fixture.tp);
        fixture.cluster.crash_broker(leader, Crash::Kill);
        let machine = &fixture.cluster.brokers[leader].machine;
        machine.power_on();
        let segments = std::mem::take(&mut self.segments);
        let writing = async move {
            for (base, bytes) in segments {
                let path = format!("{LOG_DIR}/cold-0/{base:020}.log");
                fs::replace_file(path.as_ref(), bytes).await.expect("disk operation should succeed");
            }
        };
        fixture.cluster.world.block_on(machine, MINUTE, writing).expect("disk operation timed out");
        fixture.cluster.start_broker(leader);
        checks::wait_full_isr(&fixture.cluster, std::slice::from_ref(&fixture.tp));
        assert_eq!(fixture.offset(LATEST), self.next, "the log should include the added segments");
        self.epoch = view(fixture).1;
    }
}

fn of_producer(number: usize, base_sequence: Option<i32>) -> BatchBuilder {
    let id = ProducerId::new(i64::try_from(number % OPEN_TRANSACTIONS).expect("value fits the target type") + 1000);
    let producer = BatchProducer { id, epoch: ProducerEpoch::new(0), base_sequence };
    BatchBuilder::new(Compression::None).producer(producer).transactional()
}

/// The last marker is in the local log, while its transaction's records are in tiered storage.
#[test]
fn read_committed_filters_aborted_records_in_tiered_storage() {
    let mut fixture = Fixture::with_replicas(1, 2, 1, &[], &[]);
    fixture.alter("local.retention.bytes", "1");
    fixture.cluster.world.run_for(2 * SECOND);
    fixture.cluster.stop_clients(&fixture.history);
    let plain = fixture.offset(LATEST);
    let epoch = view(&fixture).1;
    let offsets: Vec<i64> = (0..plain).collect();
    let now = async { wall_clock_ms() };
    let now_ms = fixture.cluster.run_client(SECOND, now).expect("task should complete immediately");
    let committed = offsets.clone();
    let written = offsets;
    let mut log = TxnLogBuilder { now_ms, epoch, next: plain, segments: Vec::new(), committed, written };
    let mut last_begins = 0;
    for first in (0..TRANSACTIONS).step_by(OPEN_TRANSACTIONS) {
        for round in 0..5 {
            for number in first..first + OPEN_TRANSACTIONS {
                if round == 0 {
                    last_begins = log.next;
                }
                log.write(number, round);
            }
        }
        let ended = first..(first + OPEN_TRANSACTIONS).min(TRANSACTIONS - 1);
        ended.for_each(|number| log.end(number));
    }
    let holds_last = log
        .segments
        .iter()
        .rposition(|(base, _)| *base <= last_begins)
        .expect("a segment should contain the last transaction");
    let stable = log.segments[holds_last].0;
    assert!(holds_last + 2 < log.segments.len(), "closed segments should follow the open transaction");
    log.store(&mut fixture);
    fixture.wait_for_local_start(stable - 1);
    fixture.cluster.world.run_for(10 * SECOND);
    assert_eq!(fixture.offset(LATEST_TIERED), stable - 1, "segments with an open transaction must not be tiered");
    check_stable(&fixture, &log, last_begins);

    log.segments.push((log.next, Vec::new()));
    let marker = log.next;
    log.end(TRANSACTIONS - 1);
    fixture.alter("local.retention.bytes", "-2");
    log.store(&mut fixture);
    assert_eq!(fixture.offset(EARLIEST_LOCAL), stable, "aborted records should be in both tiers");
    check_stable(&fixture, &log, log.next);
    fixture.alter("local.retention.bytes", "1");
    fixture.wait_for_local_start(marker - 1);
    let segments = fixture.cluster.tiered_objects().iter().filter(|key| key.as_str().ends_with("/contents")).count();
    let before = fixture.cluster.tier.ledger();
    let read_from = |from: i64, isolation| {
        let reading = read(KafkaClient::new("reader", &fixture.cluster.hosts()), from, log.next, isolation);
        fixture.cluster.run_client(MINUTE, reading).expect("read timed out")
    };
    assert_eq!(log.committed.len() - offsets_below(&log.committed, plain), 500);
    assert_eq!(read_from(0, READ_COMMITTED), log.committed);
    let gets = fixture.cluster.tier.ledger().since(&before).attempts(Verb::Get);
    let most = 2 * u64::from_usize(segments);
    assert!(
        gets <= most,
        "{gets} GETs for {segments} segments; expected at most one for the records and one for the index of each"
    );
    assert_eq!(read_from(0, READ_UNCOMMITTED), log.written);
    let mut random = fixture.cluster.world.random();
    for _ in 0..20 {
        let from = i64::try_from(random.below(log.next.unsigned_abs())).expect("value fits the target type");
        let tail = &log.committed[offsets_below(&log.committed, from)..];
        assert_eq!(read_from(from, READ_COMMITTED), tail, "reading from offset {from}");
    }
}

/// Asserts that a `READ_COMMITTED` consumer receives all committed records below the last stable offset, from either
/// tier, and none above it.
fn check_stable(fixture: &Fixture, log: &TxnLogBuilder, stable: i64) {
    let kafka = KafkaClient::new("reader", &fixture.cluster.hosts());
    // Start just below the local log start offset, so that most remote segments are not cached yet.
    let from = fixture.offset(EARLIEST_LOCAL) - 30;
    let reading = async move {
        let latest = latest_stable(&kafka).await;
        (
            read(kafka.clone(), from, stable, READ_COMMITTED).await,
            fetch(&kafka, stable, READ_COMMITTED, 30_000).await,
            latest,
        )
    };
    let (found, at_stable, latest) = fixture.cluster.run_client(MINUTE, reading).expect("read timed out");
    assert_eq!(found, log.committed[offsets_below(&log.committed, from)..offsets_below(&log.committed, stable)]);
    assert_eq!((at_stable.last_stable_offset, latest, at_stable.high_watermark), (stable, stable, log.next));
    assert!(at_stable.records.unwrap_or_default().is_empty());
}

/// Returns the latest offset for a `READ_COMMITTED` consumer.
async fn latest_stable(kafka: &KafkaClient) -> i64 {
    let (_, view) = kafka.partition("cold", 0).await.expect("metadata should be available");
    let partitions = vec![ListOffsetsPartition { partition_index: 0, current_leader_epoch: -1, timestamp: LATEST }];
    let topics = vec![ListOffsetsTopic { name: "cold".to_owned(), partitions }];
    let request = ListOffsetsRequest { replica_id: -1, isolation_level: READ_COMMITTED, topics, ..Default::default() };
    let leader =
        kafka.peer(view.leader.expect("partition should have a leader")).expect("broker address should be known");
    leader.call(&request, 8, 3 * SECOND).await.expect("leader should respond").topics[0].partitions[0].offset
}

fn offsets_below(offsets: &[i64], bound: i64) -> usize {
    offsets.partition_point(|offset| *offset < bound)
}

/// Returns the topic ID and the current leader epoch.
fn view(fixture: &Fixture) -> (Uuid, LeaderEpoch) {
    let (id, view) = fixture.cluster.with_client("asking", async move |kafka| {
        kafka.partition("cold", 0).await.expect("metadata should be available")
    });
    (id, LeaderEpoch::new(view.leader_epoch))
}

/// Returns the offset range and the byte range of each batch.
fn batches(bytes: &[u8]) -> Vec<(Range<i64>, Range<usize>)> {
    let ranges = |batch: StoredBatch<'_>| {
        let offsets = batch.header.base_offset.get()..batch.header.next_offset().get();
        (offsets, batch.position..batch.position + batch.bytes.len())
    };
    scan(bytes).map(ranges).collect()
}

/// Removes the last batch from a single-part segment. Returns the remaining bytes and the resulting offset gap.
fn drop_last_batch(contents: &mut SegmentManifest, bytes: &Bytes) -> (Bytes, Range<i64>) {
    let batches = batches(bytes);
    let (gap, location) = batches.last().expect("part should not be empty").clone();
    assert!(batches.len() > 1 && contents.parts.len() == 1, "expected a single-part segment with several batches");
    let remaining = bytes.slice(..location.start);
    let part = &mut contents.parts[0];
    part.next = Offset::new(gap.start);
    part.crc32c = crc32c::crc32c(&remaining);
    part.length = u32::try_from(remaining.len()).expect("value fits the target type");
    (remaining, gap)
}

/// Uploads `bytes` without the last batch as a remote segment, and publishes its metadata as a broker would. Returns
/// the offset gap.
fn publish(
    fixture: &Fixture,
    segment: RemoteSegmentMetadata,
    mut contents: SegmentManifest,
    bytes: &Bytes,
) -> Range<i64> {
    let (remaining, gap) = drop_last_batch(&mut contents, bytes);
    contents.base = segment.base;
    let keys = fixture.cluster.tiered_objects();
    let cluster_id = keys[0].as_str().split('/').nth(1).expect("key should contain the cluster ID");
    let space = TieredKeySpace::new("tier", cluster_id);
    let key = TopicIdPartition { topic_id: view(fixture).0, partition: PartitionIndex::new(0) };
    let encoded = contents.encode();
    let copied = CopiedSizes {
        length: contents.parts[0].length,
        manifest_length: u32::try_from(encoded.len()).expect("value fits the target type"),
    };
    let objects = [(space.part(&key, &segment, 0), remaining), (space.manifest(&key, &segment), encoded)];
    let id = segment.id;
    let broker = segment.broker;
    let tier = fixture.cluster.tier.clone();
    fixture.cluster.with_client("telling", async move |kafka| {
        objects.into_iter().for_each(|(name, bytes)| tier.overwrite(&name, bytes));
        let finished = SegmentUpdate { id, state: SegmentState::CopyFinished, copied: Some(copied), broker };
        for event in [RemoteLogEvent::SegmentAdded(segment), RemoteLogEvent::SegmentUpdated(finished)] {
            let subject = EventPartition { key, topic: "cold".to_owned() };
            let value = encode(&subject, &event, wall_clock_ms()).expect("event should encode");
            let location = metadata_partition_for(&key, 2);
            let (_, view) =
                kafka.partition(TIER_METADATA_TOPIC, location.index()).await.expect("metadata should be available");
            let leader = kafka
                .peer(view.leader.expect("partition should have a leader"))
                .expect("broker address should be known");
            let request = produce_request(location, &value, wall_clock_ms(), SECOND);
            let response = leader.call(&request, 9, 3 * SECOND).await.expect("leader should respond");
            check_error_code(response.responses[0].partition_responses[0].error_code)
                .expect("event should be accepted");
        }
    });
    gap
}

/// Every remote segment lacks its last batch. One range also has a segment from a deposed leader whose
/// end diverges from the next leader's log.
#[test]
fn fetch_skips_offset_gap_at_end_of_remote_segment() {
    // Each segment is a single block.
    let mut fixture = Fixture::new(2, 2, &[("internal.segment.bytes", "15000")]);
    fixture.wait_for_local_start(100);
    let first = view(&fixture).1;
    let gone = checks::leader_of(&fixture.cluster, &fixture.tp);
    fixture.cluster.crash_broker(gone, Crash::Kill);
    fixture.wait_for_more(1);
    fixture.cluster.start_broker(gone);
    checks::wait_full_isr(&fixture.cluster, std::slice::from_ref(&fixture.tp));
    fixture.wait_for_local_start(fixture.offset(LATEST));
    fixture.cluster.stop_clients(&fixture.history);
    fixture.cluster.world.run_for(5 * SECOND);
    let local_start = fixture.offset(EARLIEST_LOCAL);
    let end = fixture.offset(LATEST);

    let tier = fixture.cluster.tier.clone();
    let mut gaps: Vec<Range<i64>> = Vec::new();
    let mut diverged = 0;
    for key in tier.keys().into_iter().filter(|key| key.as_str().ends_with("/contents")) {
        let whole =
            SegmentManifest::decode(&tier.object(&key).expect("key was listed")).expect("index should be valid");
        let part = ObjectKey::new(&key.as_str().replace("/contents", "/000000"));
        let bytes = tier.object(&part).expect("segment should have a part");
        let mut contents = whole.clone();
        let (remaining, gap) = drop_last_batch(&mut contents, &bytes);
        let encoded = contents.encode();
        let store = tier.clone();
        let changed = [(key, encoded), (part, remaining)];
        let changing = async move { changed.into_iter().for_each(|(key, bytes)| store.overwrite(&key, bytes)) };
        fixture.cluster.run_client(MINUTE, changing).expect("task should complete immediately");
        let next = whole.parts[0].next;
        let change = whole.epochs.iter().find(|(epoch, start)| *epoch > first && whole.base < *start && *start < next);
        let Some((epoch, change)) = change.copied() else {
            gaps.push(gap);
            continue;
        };
        // The first leader's segment claims offsets beyond the epoch change, and has a gap just before it.
        diverged += 1;
        let at = batches(&bytes)
            .iter()
            .find(|(offsets, _)| offsets.start == change.get())
            .expect("a batch should start at the epoch change")
            .1
            .start;
        let segment = |id, base, epoch, length| RemoteSegmentMetadata {
            id: Uuid::from_bytes([id; 16]),
            base,
            next,
            epochs: vec![(epoch, base)],
            max_timestamp_ms: whole.parts[0].max_timestamp_ms,
            length: u32::try_from(length).expect("value fits the target type"),
            broker: BrokerId::new(1),
        };
        let older = segment(0xff, whole.base, first, at);
        gaps.push(publish(&fixture, older, whole.clone(), &bytes.slice(..at)));
        let newer = segment(0xfe, change, epoch, bytes.len() - at);
        gaps.push(publish(&fixture, newer, whole.clone(), &bytes.slice(at..)));
    }
    assert_eq!(diverged, 1, "the leader should have changed within a segment");
    fixture.cluster.world.run_for(SECOND);
    assert!(gaps.iter().any(|gap| gap.end == local_start), "a gap should end at the local log start offset");

    // Offsets that are also in the local log are read from there, without gaps.
    let expected: Vec<Range<i64>> = gaps.iter().filter(|gap| gap.end <= local_start).cloned().collect();
    let kafka = KafkaClient::new("reader", &fixture.cluster.hosts());
    let reading = async move {
        for offset in 0..end {
            let records = fetch(&kafka, offset, READ_UNCOMMITTED, 1).await.records.unwrap_or_default();
            assert_eq!(scan(&records).finish(), ScanEnd::Complete);
            let (found, _) =
                batches(&records).first().unwrap_or_else(|| panic!("no batch returned at offset {offset}")).clone();
            match expected.iter().find(|gap| gap.contains(&offset)) {
                Some(gap) => assert_eq!(found.start, gap.end, "offset {offset} is in gap {gap:?}"),
                None => assert!(found.contains(&offset), "{offset} is not in {found:?}"),
            }
        }
    };
    fixture.cluster.run_client(10 * MINUTE, reading).expect("read timed out");

    fixture.alter("retention.bytes", "60000");
    fixture.cluster.world.run_for(10 * SECOND);
    let start = fixture.offset(EARLIEST);
    assert!(gaps.iter().any(|gap| gap.end == start), "log start offset {start} should be a segment boundary: {gaps:?}");
}
