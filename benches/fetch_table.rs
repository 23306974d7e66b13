//! Benchmarks the leader's decoding and encoding for a fetch of 1,000 partitions that all have new records.
//!
//! It compares the full Kafka encoding, which the first fetch on a connection uses, with the incremental session
//! encoding that later fetches use.

use std::hint::black_box;

use bytes::Bytes;
use divan::Bencher;
use divan::counter::ItemsCount;
use sakia_protocol::api::ApiKey;
use sakia_protocol::codec::Reader;
use sakia_protocol::fetch_response::{FetchResponseStart, FetchResponseWriter, FetchedPartition};
use sakia_protocol::fetch_view::FetchView;
use sakia_protocol::header::{LENGTH_BYTES, RequestHeader, encode_request};
use sakia_protocol::ids::{LeaderEpoch, Offset, OffsetDelta, PartitionIndex, TopicIdPartition, Uuid};
use sakia_protocol::messages::fetch::{FetchPartition, FetchRequest, FetchTopic};
use sakia_protocol::topic_ref::TopicRef;
use sakia_remote::wal::fetch_tags::{
    FetchPreference, FetchSequence, FollowerFetchState, PartitionDelta, ResponseMode, WalRequest, WalResponse,
};
use sakia_replication::fetch_session::{ReplicaFetchSession, SessionPartition};

const PARTITIONS: i32 = 1000;
const TOPIC: Uuid = Uuid::from_bytes([7; 16]);
const VERSION: i16 = 17;
/// The number of records appended to each partition since the previous fetch.
const GROWTH: OffsetDelta = OffsetDelta::new(3);

fn main() {
    divan::main();
}

#[divan::bench]
fn full_request(bencher: Bencher) {
    let (frame, body_at) = request();
    let mut view = FetchView::default();
    bencher.counter(ItemsCount::new(PARTITIONS.unsigned_abs())).bench_local(|| {
        view.decode(&frame, body_at, VERSION).expect("valid request");
        black_box(view.partition_count());
        black_box(encode_full_response());
    });
}

#[divan::bench]
fn incremental_request(bencher: Bencher) {
    let rows = (0..PARTITIONS).map(|number| {
        let key = TopicIdPartition { topic_id: TOPIC, partition: PartitionIndex::new(number) };
        SessionPartition::new(key, Some(LeaderEpoch::new(1)), Offset::ZERO, FollowerFetchState::default())
    });
    let mut session = ReplicaFetchSession::begin(rows.collect(), 1);
    let changes = changes();
    let mut number = 0;
    bencher.counter(ItemsCount::new(PARTITIONS.unsigned_abs())).bench_local(|| {
        number += 1;
        black_box(handle_incremental_fetch(&mut session, number, &changes));
    });
}

/// Encodes a follower's first fetch and returns the frame with the position of its body.
fn request() -> (Bytes, usize) {
    let row = |partition| FetchPartition { partition, partition_max_bytes: 1 << 20, ..FetchPartition::default() };
    let partitions = (0..PARTITIONS).map(row).collect();
    let topics = vec![FetchTopic { topic_id: TOPIC, partitions, ..FetchTopic::default() }];
    let request = FetchRequest { topics, ..FetchRequest::default() };
    let header = RequestHeader { api_key: ApiKey::Fetch, api_version: VERSION, correlation_id: 1, client_id: None };
    let frame = encode_request(&header, &request).expect("request must encode").slice(LENGTH_BYTES..);
    let mut reader = Reader::new(&frame);
    RequestHeader::decode(&mut reader).expect("valid header");
    let body_at = reader.position();
    (frame, body_at)
}

fn encode_full_response() -> Vec<Bytes> {
    let mut writer = FetchResponseWriter::new(VERSION, FetchResponseStart::default(), 1).expect("response must encode");
    writer
        .topic(TopicRef::Id(TOPIC), usize::try_from(PARTITIONS).expect("should fit in usize"))
        .expect("response must encode");
    for index in 0..PARTITIONS {
        let row = FetchedPartition { index, high_watermark: Some(Offset::new(7)), ..FetchedPartition::default() };
        writer.partition(&row, []).expect("response must encode");
    }
    writer.finish(&[], None).expect("response must encode")
}

/// Encodes the Sakia-specific tagged field of an incremental fetch.
fn changes() -> Bytes {
    let change = |row| PartitionDelta { index: row, offset_delta: GROWTH, state: None };
    let changes = (0..PARTITIONS.unsigned_abs()).map(change).collect();
    let wants = FetchPreference::References;
    WalRequest { sequence: FetchSequence::default(), wants, fetcher: 0, download_mib: 64, changes }.encode()
}

/// Applies an incremental fetch and encodes a response in which all reported offsets are committed.
fn handle_incremental_fetch(session: &mut ReplicaFetchSession, number: u64, request: &[u8]) -> Bytes {
    let request = WalRequest::decode(request).expect("valid request");
    session.apply_changes(number, &request.changes).expect("request must continue the session");
    let ends: Vec<Offset> = session.partitions().iter().map(|row| row.end).collect();
    let updates =
        ends.into_iter().enumerate().filter_map(|(row, end)| session.watermark_update(row, end, Offset::ZERO));
    let updates = updates.collect();
    let named = (0..PARTITIONS.unsigned_abs()).collect();
    WalResponse { mode: ResponseMode::References, objects: Vec::new(), referenced: named, lagging: Vec::new(), updates }
        .encode()
}
