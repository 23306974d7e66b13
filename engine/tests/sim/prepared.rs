//! Tiered segments with what brokers cannot write yet: transactions, put into a log on a disk, from where the leader copies them, and gaps
//! such as compaction leaves, put into the slow store (cases tiering-2 and tiering-3).

use std::collections::BTreeSet;
use std::ops::Range;
use std::rc::Rc;
use std::time::Duration;

use bytes::Bytes;
use sakia_io::sim::Crash;
use sakia_io::{fs, wall_clock_ms};
use sakia_protocol::batch::{
    BatchBuilder, BatchProducer, BatchRecords, CheckedBatch, Compression, NewRecord, ScanEnd, StampedTime, StoredBatch,
    scan,
};
use sakia_protocol::ids::{
    BrokerId, LeaderEpoch, Offset, PartitionIndex, PartitionKey, ProducerEpoch, ProducerId, Uuid,
};
use sakia_protocol::list_offsets::{EARLIEST, EARLIEST_LOCAL, LATEST, LATEST_TIERED};
use sakia_protocol::messages::fetch::{AbortedTransaction, FetchPartition, FetchRequest, FetchTopic, PartitionData};
use sakia_protocol::messages::list_offsets::{ListOffsetsPartition, ListOffsetsRequest, ListOffsetsTopic};
use sakia_remote::ObjectKey;
use sakia_remote::cost::Verb;
use sakia_remote::tiered::event::{Subject, encode, place_of, produce_request};
use sakia_remote::tiered::{
    Contents, Copied, SegmentChange, SegmentState, TIER_METADATA_TOPIC, TierEvent, TierSegment, TierSpace,
};

use crate::checks;
use crate::cluster::FOLDER;
use crate::kafka::{Kafka, checked};
use crate::tier::Rig;

const SECOND: Duration = Duration::from_secs(1);
const MINUTE: Duration = Duration::from_mins(1);
const RECORDS_BYTES_MAX: usize = 1 << 20;

/// Kafka's isolation levels.
pub const UNCOMMITTED: i8 = 0;
const COMMITTED: i8 = 1;

/// One fetch of the topic at its leader.
pub async fn fetch(kafka: &Kafka, offset: i64, isolation_level: i8, bytes_max: i32) -> PartitionData {
    let (topic_id, view) = kafka.partition("cold", 0).await.expect("metadata is given");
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
    let leader = kafka.peer(view.leader.expect("somebody leads")).expect("its address is known");
    let answer = leader.call(&request, 15, 3 * SECOND).await.expect("the leader answers");
    let row = answer.responses.into_iter().flat_map(|topic| topic.partitions).next().expect("an answer has its rows");
    checked(row.error_code).unwrap_or_else(|error| panic!("offset {offset}: {error:?}"));
    row
}

/// Offsets of records from one on, as Kafka's consumers find out which count.
async fn read(kafka: Rc<Kafka>, from: i64, end: i64, isolation: i8) -> Vec<i64> {
    let (mut found, mut at) = (Vec::new(), from);
    while at < end {
        let row = fetch(&kafka, at, isolation, 30_000).await;
        assert_eq!(row.aborted_transactions.is_some(), isolation == COMMITTED);
        let mut listed: Vec<AbortedTransaction> = row.aborted_transactions.unwrap_or_default();
        listed.sort_by_key(|one| one.first_offset);
        let mut listed = listed.into_iter().peekable();
        let mut aborted = BTreeSet::new();
        for batch in scan(&row.records.unwrap_or_default()) {
            while let Some(one) = listed.next_if(|one| one.first_offset <= batch.header.last_offset().get()) {
                aborted.insert(one.producer_id);
            }
            let producer = batch.header.producer.map(|producer| producer.id.get());
            let records = BatchRecords::open(batch.bytes, RECORDS_BYTES_MAX).expect("a whole batch");
            if batch.header.attributes.is_control() {
                let marker = records.iter().next().expect("a marker is a record").expect("a whole record");
                if marker.record.key == Some(&marker_key(Ending::Abort)[..]) {
                    aborted.remove(&producer.expect("a marker has a producer"));
                }
            } else if !producer.is_some_and(|id| aborted.contains(&id)) {
                let offsets = records.iter().map(|record| record.expect("a whole record").offset.get());
                found.extend(offsets.filter(|offset| *offset >= at));
            }
            at = batch.header.next_offset().get();
        }
    }
    found
}

#[derive(Clone, Copy, PartialEq, Eq)]
enum Ending {
    Abort,
    Commit,
}

fn marker_key(ending: Ending) -> [u8; 4] {
    [0, 0, 0, u8::from(ending == Ending::Commit)]
}

const TRANSACTIONS: usize = 100;
/// So many are open at once, each of another producer.
const AT_ONCE: usize = 4;
const SEGMENT_BYTES: usize = 5_000;

/// A log that goes on with transactions, of ten records each: those of odd numbers are aborted.
struct Prepared {
    now_ms: i64,
    epoch: LeaderEpoch,
    next: i64,
    /// Segments that are not on the disk yet, by their first offset.
    segments: Vec<(i64, Vec<u8>)>,
    /// Offsets of records that count.
    committed: Vec<i64>,
    written: Vec<i64>,
}

impl Prepared {
    fn push(&mut self, batch: &CheckedBatch) -> Range<i64> {
        if self.segments.last().is_none_or(|(_, bytes)| bytes.len() > SEGMENT_BYTES) {
            self.segments.push((self.next, Vec::new()));
        }
        let placed = batch.place(Offset::new(self.next), self.epoch, StampedTime::FromRecords);
        let (_, segment) = self.segments.last_mut().expect("there is one");
        segment.extend_from_slice(&placed.to_bytes());
        let offsets = self.next..placed.header().next_offset().get();
        self.next = offsets.end;
        offsets
    }

    /// Two records of a transaction.
    fn write(&mut self, number: usize, round: usize) {
        let sequence = number / AT_ONCE * 10 + round * 2;
        let mut batch = of_producer(number, Some(i32::try_from(sequence).expect("a few")));
        // Every other group of them spans segments.
        let value = vec![b'v'; if (number / AT_ONCE).is_multiple_of(2) { 400 } else { 10 }];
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
        let key = marker_key(if number.is_multiple_of(2) { Ending::Commit } else { Ending::Abort });
        marker.push(NewRecord { timestamp_ms: self.now_ms, key: Some(&key), value: Some(&[0; 6]), headers: &[] });
        self.push(&marker.build());
    }

    /// Puts new segments on the disk of the one replica, while that is down.
    fn store(&mut self, rig: &mut Rig) {
        let leader = checks::leader_of(&rig.cluster, &rig.place);
        rig.cluster.crash_broker(leader, Crash::Kill);
        let machine = &rig.cluster.brokers[leader].machine;
        machine.up();
        let segments = std::mem::take(&mut self.segments);
        let writing = async move {
            for (base, bytes) in segments {
                let path = format!("{FOLDER}/cold-0/{base:020}.log");
                fs::replace_file(path.as_ref(), bytes).await.expect("the disk works");
            }
        };
        rig.cluster.world.block_on(machine, MINUTE, writing).expect("nothing else runs");
        rig.cluster.start_broker(leader);
        checks::wait_full_isr(&rig.cluster, std::slice::from_ref(&rig.place));
        assert_eq!(rig.offset(LATEST), self.next, "the log goes on with what was put there");
        self.epoch = view(rig).1;
    }
}

fn of_producer(number: usize, base_sequence: Option<i32>) -> BatchBuilder {
    let id = ProducerId::new(i64::try_from(number % AT_ONCE).expect("a few") + 1000);
    let producer = BatchProducer { id, epoch: ProducerEpoch::new(0), base_sequence };
    BatchBuilder::new(Compression::None).producer(producer).transactional()
}

/// Case tiering-2. The last marker stands on the disk, and what it ends in the store.
#[test]
fn aborted_records_of_the_store_do_not_count_wherever_their_transaction_ends() {
    let mut rig = Rig::on_some(1, (2, 1), &[], &[]);
    rig.alter("local.retention.bytes", "1");
    rig.cluster.world.run_for(2 * SECOND);
    rig.cluster.end_clients(&rig.history);
    let (plain, epoch) = (rig.offset(LATEST), view(&rig).1);
    let offsets: Vec<i64> = (0..plain).collect();
    let now = async { wall_clock_ms() };
    let now_ms = rig.cluster.world.block_on(&rig.cluster.outside, SECOND, now).expect("at once");
    let (committed, written) = (offsets.clone(), offsets);
    let mut log = Prepared { now_ms, epoch, next: plain, segments: Vec::new(), committed, written };
    let mut last_begins = 0;
    for first in (0..TRANSACTIONS).step_by(AT_ONCE) {
        for round in 0..5 {
            for number in first..first + AT_ONCE {
                if round == 0 {
                    last_begins = log.next;
                }
                log.write(number, round);
            }
        }
        let ended = first..(first + AT_ONCE).min(TRANSACTIONS - 1);
        ended.for_each(|number| log.end(number));
    }
    let holds_last = log.segments.iter().rposition(|(base, _)| *base <= last_begins).expect("it is there");
    let stable = log.segments[holds_last].0;
    assert!(holds_last + 2 < log.segments.len(), "closed segments follow that could be copied");
    log.store(&mut rig);
    rig.wait_for_local_start(stable - 1);
    rig.cluster.world.run_for(10 * SECOND);
    assert_eq!(rig.offset(LATEST_TIERED), stable - 1, "an open transaction keeps its segments on the disk");
    check_stable(&rig, &log, last_begins);

    log.segments.push((log.next, Vec::new()));
    let marker = log.next;
    log.end(TRANSACTIONS - 1);
    rig.alter("local.retention.bytes", "-2");
    log.store(&mut rig);
    assert_eq!(rig.offset(EARLIEST_LOCAL), stable, "aborted records lie on both sides of the border");
    check_stable(&rig, &log, log.next);
    rig.alter("local.retention.bytes", "1");
    rig.wait_for_local_start(marker - 1);
    let segments = rig.cluster.tier.keys().iter().filter(|key| key.as_str().ends_with("/contents")).count();
    let before = rig.cluster.tier.ledger();
    let read_from = |from: i64, isolation| {
        let reading = read(Kafka::new("reader", &rig.cluster.hosts()), from, log.next, isolation);
        rig.cluster.world.block_on(&rig.cluster.outside, MINUTE, reading).expect("it is read to the end")
    };
    assert_eq!(log.committed.len() - offsets_below(&log.committed, plain), 500);
    assert_eq!(read_from(0, COMMITTED), log.committed);
    let gets = rig.cluster.tier.ledger().since(&before).attempts(Verb::Get);
    let most = 2 * u64::try_from(segments).expect("a few");
    assert!(gets <= most, "{gets} GETs: each of {segments} segments has its records and one object about them");
    assert_eq!(read_from(0, UNCOMMITTED), log.written);
    let mut random = rig.cluster.world.random();
    for _ in 0..20 {
        let from = i64::try_from(random.below(log.next.unsigned_abs())).expect("it was one");
        let tail = &log.committed[offsets_below(&log.committed, from)..];
        assert_eq!(read_from(from, COMMITTED), tail, "from {from} on");
    }
}

/// A consumer of what is committed gets that up to the last stable offset, wherever it lies, and nothing from there on.
fn check_stable(rig: &Rig, log: &Prepared, stable: i64) {
    let kafka = Kafka::new("reader", &rig.cluster.hosts());
    // From shortly before the disk: the rest of the store stays unread.
    let from = rig.offset(EARLIEST_LOCAL) - 30;
    let reading = async move {
        let latest = latest_stable(&kafka).await;
        (read(kafka.clone(), from, stable, COMMITTED).await, fetch(&kafka, stable, COMMITTED, 30_000).await, latest)
    };
    let (found, behind, latest) =
        rig.cluster.world.block_on(&rig.cluster.outside, MINUTE, reading).expect("it is read");
    assert_eq!(found, log.committed[offsets_below(&log.committed, from)..offsets_below(&log.committed, stable)]);
    assert_eq!((behind.last_stable_offset, latest, behind.high_watermark), (stable, stable, log.next));
    assert!(behind.records.unwrap_or_default().is_empty());
}

/// Case tiering-1: the latest offset for such a consumer.
async fn latest_stable(kafka: &Kafka) -> i64 {
    let (_, view) = kafka.partition("cold", 0).await.expect("metadata is given");
    let partitions = vec![ListOffsetsPartition { partition_index: 0, current_leader_epoch: -1, timestamp: LATEST }];
    let topics = vec![ListOffsetsTopic { name: "cold".to_owned(), partitions }];
    let request = ListOffsetsRequest { replica_id: -1, isolation_level: COMMITTED, topics, ..Default::default() };
    let leader = kafka.peer(view.leader.expect("somebody leads")).expect("its address is known");
    leader.call(&request, 8, 3 * SECOND).await.expect("the leader answers").topics[0].partitions[0].offset
}

fn offsets_below(offsets: &[i64], bound: i64) -> usize {
    offsets.partition_point(|offset| *offset < bound)
}

/// The topic's id and the epoch of its leadership.
fn view(rig: &Rig) -> (Uuid, LeaderEpoch) {
    let kafka = Kafka::new("asking", &rig.cluster.hosts());
    let asking = async move { kafka.partition("cold", 0).await.expect("metadata is given") };
    let (id, view) = rig.cluster.world.block_on(&rig.cluster.outside, MINUTE, asking).expect("it is answered");
    (id, LeaderEpoch::new(view.leader_epoch))
}

/// Where batches begin and end, as offsets and as places in their bytes.
fn batches(bytes: &[u8]) -> Vec<(Range<i64>, Range<usize>)> {
    let place = |batch: StoredBatch<'_>| {
        let offsets = batch.header.base_offset.get()..batch.header.next_offset().get();
        (offsets, batch.position..batch.position + batch.bytes.len())
    };
    scan(bytes).map(place).collect()
}

/// The one part of a segment without its last batch, and the gap that this leaves.
fn cut(contents: &mut Contents, bytes: &Bytes) -> (Bytes, Range<i64>) {
    let batches = batches(bytes);
    let (gap, place) = batches.last().expect("a part has batches").clone();
    assert!(batches.len() > 1 && contents.parts.len() == 1, "a small segment of several batches");
    let left = bytes.slice(..place.start);
    let part = &mut contents.parts[0];
    (part.next, part.crc32c) = (Offset::new(gap.start), crc32c::crc32c(&left));
    part.length = u32::try_from(left.len()).expect("it is small");
    (left, gap)
}

/// Puts a segment of these batches into the store, and tells of it as brokers do.
fn publish(rig: &Rig, segment: TierSegment, mut contents: Contents, bytes: &Bytes) -> Range<i64> {
    let (left, gap) = cut(&mut contents, bytes);
    contents.base = segment.base;
    let keys = rig.cluster.tier.keys();
    let cluster_id = keys[0].as_str().split('/').nth(1).expect("names begin with the prefix and the cluster");
    let space = TierSpace::new("tier", cluster_id);
    let key = PartitionKey { topic_id: view(rig).0, partition: PartitionIndex::new(0) };
    let encoded = contents.encode();
    let copied = Copied {
        length: contents.parts[0].length,
        contents_length: u32::try_from(encoded.len()).expect("it is small"),
    };
    let objects = [(space.part(&key, &segment, 0), left), (space.contents(&key, &segment), encoded)];
    let (id, broker, tier) = (segment.id, segment.broker, rig.cluster.tier.clone());
    let kafka = Kafka::new("telling", &rig.cluster.hosts());
    let telling = async move {
        objects.into_iter().for_each(|(name, bytes)| tier.overwrite(&name, bytes));
        let finished = SegmentChange { id, state: SegmentState::CopyFinished, copied: Some(copied), broker };
        for event in [TierEvent::Begun(segment), TierEvent::Changed(finished)] {
            let subject = Subject { key, topic: "cold".to_owned() };
            let value = encode(&subject, &event, wall_clock_ms()).expect("a short name");
            let place = place_of(&key, 2);
            let (_, view) = kafka.partition(TIER_METADATA_TOPIC, place.index()).await.expect("it exists");
            let leader = kafka.peer(view.leader.expect("somebody leads")).expect("its address is known");
            let request = produce_request(place, &value, wall_clock_ms(), SECOND);
            let answer = leader.call(&request, 9, 3 * SECOND).await.expect("the leader answers");
            checked(answer.responses[0].partition_responses[0].error_code).expect("an event is written");
        }
    };
    rig.cluster.world.block_on(&rig.cluster.outside, MINUTE, telling).expect("it is told");
    gap
}

/// Case tiering-3. Each segment in the store lacks its last batch; one was also copied by a leader on whose end the next did not build.
#[test]
fn behind_a_gap_at_the_end_of_a_segment_reading_goes_on_where_the_log_does() {
    let mut rig = Rig::new(2, 2, &[]);
    rig.wait_for_local_start(100);
    let first = view(&rig).1;
    let gone = checks::leader_of(&rig.cluster, &rig.place);
    rig.cluster.crash_broker(gone, Crash::Kill);
    rig.wait_for_more(1);
    rig.cluster.start_broker(gone);
    checks::wait_full_isr(&rig.cluster, std::slice::from_ref(&rig.place));
    rig.wait_for_local_start(rig.offset(LATEST));
    rig.cluster.end_clients(&rig.history);
    rig.cluster.world.run_for(5 * SECOND);
    let (local_start, end) = (rig.offset(EARLIEST_LOCAL), rig.offset(LATEST));

    let tier = rig.cluster.tier.clone();
    let mut gaps: Vec<Range<i64>> = Vec::new();
    let mut diverged = 0;
    for key in tier.keys().into_iter().filter(|key| key.as_str().ends_with("/contents")) {
        let whole = Contents::decode(&tier.object(&key).expect("it was listed")).expect("a broker wrote it");
        let part = ObjectKey::new(&key.as_str().replace("/contents", "/000000"));
        let bytes = tier.object(&part).expect("a segment has a part");
        let mut contents = whole.clone();
        let (left, gap) = cut(&mut contents, &bytes);
        let encoded = contents.encode();
        let (store, changed) = (tier.clone(), [(key, encoded), (part, left)]);
        let changing = async move { changed.into_iter().for_each(|(key, bytes)| store.overwrite(&key, bytes)) };
        rig.cluster.world.block_on(&rig.cluster.outside, MINUTE, changing).expect("at once");
        let next = whole.parts[0].next;
        let change = whole.epochs.iter().find(|(epoch, start)| *epoch > first && whole.base < *start && *start < next);
        let Some((epoch, change)) = change.copied() else {
            gaps.push(gap);
            continue;
        };
        // What the first of both leaders copied reaches beyond the change, and has nothing directly before it.
        diverged += 1;
        let at = batches(&bytes).iter().find(|(offsets, _)| offsets.start == change.get()).expect("it begins").1.start;
        let segment = |id, base, epoch, length| TierSegment {
            id: Uuid::from_bytes([id; 16]),
            base,
            next,
            epochs: vec![(epoch, base)],
            max_timestamp_ms: whole.parts[0].max_timestamp_ms,
            length: u32::try_from(length).expect("it is small"),
            broker: BrokerId::new(1),
        };
        let older = segment(0xff, whole.base, first, at);
        gaps.push(publish(&rig, older, whole.clone(), &bytes.slice(..at)));
        let newer = segment(0xfe, change, epoch, bytes.len() - at);
        gaps.push(publish(&rig, newer, whole.clone(), &bytes.slice(at..)));
    }
    assert_eq!(diverged, 1, "leaders changed within a segment");
    rig.cluster.world.run_for(SECOND);
    assert!(gaps.iter().any(|gap| gap.end == local_start), "one lies directly before what the disk has");

    // What the disk has too is read there, whole.
    let expected: Vec<Range<i64>> = gaps.iter().filter(|gap| gap.end <= local_start).cloned().collect();
    let kafka = Kafka::new("reader", &rig.cluster.hosts());
    let reading = async move {
        for offset in 0..end {
            let records = fetch(&kafka, offset, UNCOMMITTED, 1).await.records.unwrap_or_default();
            assert_eq!(scan(&records).finish(), ScanEnd::Complete);
            let (found, _) = batches(&records).first().unwrap_or_else(|| panic!("nothing at {offset}")).clone();
            match expected.iter().find(|gap| gap.contains(&offset)) {
                Some(gap) => assert_eq!(found.start, gap.end, "{offset} lies in {gap:?}"),
                None => assert!(found.contains(&offset), "{offset} is not in {found:?}"),
            }
        }
    };
    rig.cluster.world.block_on(&rig.cluster.outside, 10 * MINUTE, reading).expect("it is read to the end");

    rig.alter("retention.bytes", "60000");
    rig.cluster.world.run_for(10 * SECOND);
    let start = rig.offset(EARLIEST);
    assert!(gaps.iter().any(|gap| gap.end == start), "the log starts at {start}, where a segment does: {gaps:?}");
}
