//! Tests of the sessions and their cache, with the results of reads supplied by hand.

use std::cell::RefCell;
use std::ops::Range;
use std::rc::Rc;
use std::task::{Context, Poll, Waker};
use std::time::Duration;

use bytes::Bytes;
use sakia_io::Instant;
use sakia_metrics::Registry;
use sakia_protocol::api::ApiKey;
use sakia_protocol::api::error::ErrorCode;
use sakia_protocol::api::next_session_epoch;
use sakia_protocol::codec::Reader;
use sakia_protocol::fetch_view::{FetchReplica, FetchView};
use sakia_protocol::header::{LENGTH_BYTES, RequestHeader, encode_request};
use sakia_protocol::ids::{BrokerEpoch, BrokerId, Offset, OffsetDelta, PartitionIndex, TopicIdPartition, Uuid};
use sakia_protocol::messages::fetch::{FetchPartition, FetchRequest, FetchTopic, ForgottenTopic};
use sakia_remote::wal::fetch_tags::{FetchPreference, FetchSequence, FollowerFetchState, PartitionDelta, WalRequest};
use sakia_replication::fetch_session::SessionPartition;
use sakia_security::Principal;

use super::cache::EVICTION_AGE;
use super::consumer::PARTITION_BYTES;
use super::*;
use crate::partition::messages::{ConsumerReadResult, NextRead, PartitionRead, ReadStatus, ReplicaReadResult};
use crate::placement::ShardId;

const TOPIC: Uuid = Uuid::from_bytes([7; 16]);

/// Runs a step of a session that is too small to yield.
fn run<T>(step: impl Future<Output = T>) -> T {
    match std::pin::pin!(step).poll(&mut Context::from_waker(Waker::noop())) {
        Poll::Ready(output) => output,
        Poll::Pending => panic!("the step has yielded"),
    }
}

fn key(partition: i32) -> TopicIdPartition {
    TopicIdPartition { topic_id: TOPIC, partition: PartitionIndex::new(partition) }
}

fn data(read: &PartitionRead, high_watermark: i64, has_records: bool) -> FetchPartitionData {
    FetchPartitionData {
        high_watermark: Some(Offset::new(high_watermark)),
        log_start_offset: Some(Offset::ZERO),
        records: has_records.then(|| Bytes::from_static(b"batch")).into_iter().collect(),
        ..FetchPartitionData::error(read.request_index, ErrorCode::None)
    }
}

fn caught_up(read: &PartitionRead) -> ConsumerReadResult {
    ConsumerReadResult::new(data(read, 0, false), ReadStatus::CaughtUp)
}

fn request(session_id: i32, session_epoch: i32, partitions: Range<i32>) -> FetchRequest {
    let partitions = partitions.map(|partition| FetchPartition { partition, ..FetchPartition::default() }).collect();
    let topics = vec![FetchTopic { topic: "orders".to_owned(), topic_id: TOPIC, partitions }];
    FetchRequest { session_id, session_epoch, topics, ..FetchRequest::default() }
}

fn forgetting(partitions: &[i32], request: FetchRequest) -> FetchRequest {
    let forgotten = ForgottenTopic { topic: "orders".to_owned(), topic_id: TOPIC, partitions: partitions.to_vec() };
    FetchRequest { forgotten_topics_data: vec![forgotten], ..request }
}

/// The session id of a response, the partitions that were read for it, and those that it lists.
#[derive(Debug)]
struct Fetched {
    id: i32,
    read: Vec<i32>,
    listed: Vec<i32>,
}

struct Broker {
    cache: RefCell<FetchSessionCache>,
    registry: Registry,
    version: i16,
    principal: Rc<Principal>,
    now: Duration,
    last_id: u64,
}

impl Broker {
    fn new(slots: usize) -> Self {
        Self::with_memory(slots, 1 << 20)
    }

    fn with_memory(slots: usize, bytes: usize) -> Self {
        let registry = Registry::new();
        let metrics = FetchSessionMetrics::new(&registry);
        let cache = RefCell::new(FetchSessionCache::new(slots, bytes, ShardId::new(0), 1, &metrics));
        Self {
            cache,
            registry,
            version: 15,
            principal: Rc::new(Principal::user("alice")),
            now: Duration::ZERO,
            last_id: 0,
        }
    }

    fn view(&self, request: &FetchRequest) -> FetchView {
        let header =
            RequestHeader { api_key: ApiKey::Fetch, api_version: self.version, correlation_id: 1, client_id: None };
        let frame = encode_request(&header, request).unwrap().slice(LENGTH_BYTES..);
        let mut reader = Reader::new(&frame);
        let mut view = FetchView::default();
        RequestHeader::decode(&mut reader).unwrap();
        view.decode(&frame, reader.position(), self.version).unwrap();
        view
    }

    fn begin(&mut self, request: &FetchRequest) -> Result<(FetchKind, ConsumerSession), ErrorCode> {
        let now = Instant::from_duration(self.now);
        run(FetchSessionCache::begin_fetch(&self.cache, &self.view(request), self.version, &self.principal, now))
    }

    fn fetch_with(
        &mut self,
        request: &FetchRequest,
        result: impl FnMut(&PartitionRead) -> ConsumerReadResult,
    ) -> Result<Fetched, ErrorCode> {
        let (kind, mut session) = self.begin(request)?;
        let (reads, _) = run(session.take_reads(|_, partition| Ok(key(partition))));
        let listed =
            run(session.complete(reads.iter().map(result).collect())).iter().map(|entry| entry.partition).collect();
        let id =
            self.cache.get_mut().end_fetch(kind, session, &self.principal, Instant::from_duration(self.now), || {
                self.last_id += 1;
                self.last_id << 33
            });
        Ok(Fetched { id, read: reads.iter().map(|read| read.key.partition.get()).collect(), listed })
    }

    fn fetch(&mut self, request: &FetchRequest) -> Result<Fetched, ErrorCode> {
        self.fetch_with(request, caught_up)
    }

    /// Asks for a session with this many partitions, and returns its id.
    fn open(&mut self, partitions: i32) -> i32 {
        self.fetch(&request(0, 0, 0..partitions)).unwrap().id
    }

    fn resume(&mut self, id: i32, epoch: i32) -> Result<i32, ErrorCode> {
        Ok(self.fetch(&request(id, epoch, 0..0))?.id)
    }

    /// Returns the numbers of sessions, cached partitions and evictions.
    fn metrics(&self) -> [u64; 3] {
        let mut scrape = String::new();
        self.registry.render(&mut scrape);
        ["numincrementalfetchsessions", "numincrementalfetchpartitionscached", "incrementalfetchsessionevictions_total"]
            .map(|name| {
                let prefix = format!("kafka_server_fetchsessioncache_{name} ");
                scrape.lines().find_map(|line| line.strip_prefix(&prefix)).unwrap().parse().unwrap()
            })
    }
}

#[test]
fn restarted_session_lists_the_request_in_order_and_reads_only_what_has_changed() {
    let broker = Broker::new(1);
    let mut session = ConsumerSession::default();
    // Each entry is a partition and its fetch offset. Partition 9 always fails.
    let fetch = |session: &mut ConsumerSession, entries: &[(i32, i64)], high_watermark| {
        let mut request = request(0, -1, 0..0);
        let entry = |&(partition, fetch_offset)| FetchPartition { partition, fetch_offset, ..Default::default() };
        request.topics[0].partitions = entries.iter().map(entry).collect();
        run(session.restart(&broker.view(&request)));
        let (reads, _) = run(session.take_reads(|_, partition| Ok(key(partition))));
        let result = |read: &PartitionRead| match read.key.partition.get() {
            9 => FetchPartitionData::error(read.request_index, ErrorCode::NotLeaderOrFollower).into(),
            _ => {
                let last_stable_offset = Some(Offset::new(high_watermark - 1));
                let data = FetchPartitionData { last_stable_offset, ..data(read, high_watermark, false) };
                ConsumerReadResult::new(data, ReadStatus::CaughtUp)
            }
        };
        let listed = run(session.complete(reads.iter().map(result).collect()));
        let offsets = |entry: &ResponsePartition| {
            let FetchPartitionData { high_watermark, last_stable_offset, .. } = entry.data;
            assert_eq!(last_stable_offset, high_watermark.and_then(Offset::previous));
            (entry.partition, high_watermark.map_or(-1, Offset::get))
        };
        (Vec::from_iter(reads.iter().map(|read| read.key.partition.get())), Vec::from_iter(listed.iter().map(offsets)))
    };
    assert_eq!(fetch(&mut session, &[(0, 0), (1, 0), (9, 0)], 10), (vec![0, 1, 9], vec![(0, 10), (1, 10), (9, -1)]));
    let rotated = fetch(&mut session, &[(9, 0), (1, 0), (2, 0), (0, 5), (1, 0)], 20);
    assert_eq!(rotated, (vec![9, 1, 2, 0], vec![(9, -1), (1, 20), (2, 20), (0, 20)]), "a repeated entry is read");
    assert_eq!(fetch(&mut session, &[(2, 0), (0, 5)], 30), (vec![], vec![(2, 20), (0, 20)]));
    assert_eq!(session.bytes(), 2 * PARTITION_BYTES);
    assert_eq!(fetch(&mut session, &[(1, 0), (0, 5)], 40), (vec![1], vec![(1, 40), (0, 20)]), "1 was forgotten");
}

#[test]
fn retained_sessions_take_no_slot_and_at_most_half_of_the_memory() {
    let mut broker = Broker::with_memory(1, 10 * PARTITION_BYTES);
    let retain = |broker: &Broker, mut session: ConsumerSession, partitions| {
        run(session.restart(&broker.view(&request(0, -1, 0..partitions))));
        broker.cache.borrow().retain(session)
    };
    let first = retain(&broker, ConsumerSession::default(), 3).unwrap();
    assert!(retain(&broker, ConsumerSession::default(), 3).is_none());
    let second = retain(&broker, ConsumerSession::default(), 2).unwrap();
    assert_ne!(broker.open(5), NO_SESSION_ID);
    assert_eq!(broker.metrics(), [1, 5, 0]);
    drop((first, second));
    assert_eq!(broker.cache.get_mut().bytes_in_use(), 5 * PARTITION_BYTES);
}

#[test]
fn incremental_response_lists_only_new_and_changed_partitions() {
    let mut broker = Broker::new(1);
    let Fetched { id, listed, .. } = broker.fetch(&request(0, 0, 0..3)).unwrap();
    assert_eq!(listed, [0, 1, 2]);
    let fetched = broker.fetch(&request(id, 1, 2..4)).unwrap();
    assert_eq!((fetched.id, fetched.read, fetched.listed), (id, vec![2, 3], vec![3]));

    let failing =
        |read: &PartitionRead| FetchPartitionData::error(read.request_index, ErrorCode::OffsetOutOfRange).into();
    assert_eq!(broker.fetch_with(&request(id, 2, 0..2), failing).unwrap().listed, [0, 1]);
    assert_eq!(broker.fetch_with(&request(id, 3, 0..0), failing).unwrap().listed, [0, 1], "an error is repeated");
    assert_eq!(broker.fetch(&forgetting(&[0], request(id, 4, 0..0))).unwrap().listed, [1], "so is its end");
    assert!(broker.fetch(&request(id, 5, 0..0)).unwrap().read.is_empty());

    let committed = FetchRequest { isolation_level: 1, ..request(id, 6, 0..0) };
    assert_eq!(broker.fetch(&committed).unwrap().read, [1, 2, 3], "the isolation level affects every partition");
    assert_eq!(broker.metrics(), [1, 3, 0]);
    assert_eq!(broker.fetch(&forgetting(&[1, 2, 3], request(id, 7, 0..0))).unwrap().id, NO_SESSION_ID);
    assert_eq!(broker.metrics(), [0, 0, 0]);
}

#[test]
fn partitions_take_turns_when_a_response_holds_only_one() {
    let mut broker = Broker::new(1);
    let id = broker.open(3);
    let served = [1, 2, 3, 4].map(|epoch| {
        let mut is_full = false;
        let fetched = broker.fetch_with(&request(id, epoch, if epoch == 1 { 0..3 } else { 0..0 }), |read| {
            let fits = !std::mem::replace(&mut is_full, true);
            ConsumerReadResult::new(data(read, 9, fits), if fits { ReadStatus::Complete } else { ReadStatus::Withheld })
        });
        fetched.unwrap().read[0]
    });
    assert_eq!(served, [0, 1, 2, 0]);
}

#[test]
fn request_that_does_not_continue_its_session_is_rejected() {
    let mut broker = Broker::new(9);
    assert_eq!(broker.fetch(&request(0, -1, 0..1)).unwrap().id, NO_SESSION_ID);
    let id = broker.open(1);
    assert_eq!(broker.resume(id + 1, 1), Err(ErrorCode::FetchSessionIdNotFound));
    assert_eq!(broker.resume(id, 2), Err(ErrorCode::InvalidFetchSessionEpoch));
    broker.version = 12;
    assert_eq!(broker.resume(id, 1), Err(ErrorCode::FetchSessionTopicIdError));
    broker.version = 15;
    assert_eq!(broker.resume(id, 1), Ok(id), "the session survives rejected requests");
    assert_eq!(broker.resume(id, 1), Err(ErrorCode::InvalidFetchSessionEpoch), "a request is not served twice");

    drop(broker.begin(&request(id, 2, 0..0)).unwrap());
    assert_eq!(broker.resume(id, 3), Err(ErrorCode::InvalidFetchSessionEpoch), "the previous response was lost");
    let next = broker.fetch(&request(id, 0, 0..1)).unwrap().id;
    assert_eq!(broker.resume(id, 3), Err(ErrorCode::FetchSessionIdNotFound), "a full request closes the session");
    assert_eq!(broker.fetch(&request(next, -1, 0..0)).unwrap().id, NO_SESSION_ID);
    assert_eq!(broker.metrics(), [0, 0, 0]);
    assert_eq!(next_session_epoch(i32::MAX), 1);
}

#[test]
fn full_cache_evicts_unused_sessions_and_old_smaller_ones() {
    let mut broker = Broker::new(2);
    let unused = broker.open(20);
    let small = broker.open(2);
    broker.now = EVICTION_AGE;
    broker.resume(small, 1).unwrap();
    assert_eq!(broker.open(30), NO_SESSION_ID, "both sessions are recent");

    broker.now += Duration::from_millis(1);
    broker.resume(small, 2).unwrap();
    let recent = broker.open(1);
    assert_eq!(broker.resume(unused, 1), Err(ErrorCode::FetchSessionIdNotFound));
    assert_eq!(broker.open(2), NO_SESSION_ID, "a session of the same size evicts nothing");
    assert_ne!(broker.open(3), NO_SESSION_ID);
    assert_eq!(broker.resume(small, 3), Err(ErrorCode::FetchSessionIdNotFound));
    assert_eq!(broker.resume(recent, 1), Ok(recent));
    assert_eq!(broker.metrics(), [2, 4, 2]);
    assert_eq!(Broker::new(0).open(1), NO_SESSION_ID);
}

#[test]
fn memory_of_sessions_is_bounded() {
    let mut broker = Broker::with_memory(9, 10 * PARTITION_BYTES);
    let first = broker.open(6);
    let second = broker.open(3);
    assert_eq!(broker.open(2), NO_SESSION_ID);
    assert_eq!(broker.fetch(&request(second, 1, 3..4)).unwrap().id, second);
    assert_eq!(broker.fetch(&request(second, 2, 4..5)).unwrap_err(), ErrorCode::FetchSessionIdNotFound);
    broker.now = EVICTION_AGE * 2;
    assert_ne!(broker.open(10), NO_SESSION_ID);
    assert_eq!(broker.resume(first, 1), Err(ErrorCode::FetchSessionIdNotFound));
    assert_eq!(broker.metrics(), [1, 10, 2]);

    let mut broker = Broker::with_memory(9, 10 * PARTITION_BYTES);
    let mut oversized = request(0, 0, 0..1);
    broker.version = 12;
    oversized.topics[0].topic = "x".repeat(10 * PARTITION_BYTES);
    assert_eq!(broker.fetch(&oversized).unwrap().id, NO_SESSION_ID);
}

#[test]
fn closed_session_is_counted_until_its_waiting_fetch_ends() {
    let mut broker = Broker::with_memory(9, 10 * PARTITION_BYTES);
    let id = broker.open(10);
    let waiting = broker.begin(&request(id, 1, 0..0)).unwrap();
    assert_eq!(broker.fetch(&request(id, 0, 0..10)).unwrap().id, NO_SESSION_ID);
    drop(waiting);
    assert_ne!(broker.open(10), NO_SESSION_ID);
}

#[test]
fn replica_session_reads_updated_unfinished_and_due_partitions() {
    let partition = |index| SessionPartition::new(key(index), None, Offset::ZERO, FollowerFetchState::default());
    let mut session = ReplicaSession::begin((0..5).map(partition).collect(), 1);
    let mut number = 0;
    // Partition 1 has a deadline. Partitions 2 and 3 have more records than fit, and the first to be read is served.
    let mut fetch = |broker_epoch, changes: &[(u32, bool)], second| {
        number += 1;
        let change = |&(index, is_paused)| {
            let state = Some(FollowerFetchState { is_paused, ..FollowerFetchState::default() });
            PartitionDelta { index, offset_delta: OffsetDelta::ZERO, state }
        };
        let sequence = FetchSequence { session: 1, number };
        let wants = FetchPreference::Bytes;
        let replica = FetchReplica { id: BrokerId::new(2), epoch: Some(BrokerEpoch::new(broker_epoch)) };
        let changes = changes.iter().map(change).collect();
        session.apply(replica, &WalRequest { sequence, wants, fetcher: 0, download_mib: 0, changes }).unwrap();
        let reads = session.take_reads(1, Instant::from_duration(Duration::from_secs(second)));
        let mut is_full = false;
        let result = |read: &PartitionRead| {
            let (next_read, has_records) = match read.request_index {
                1 => (NextRead::At(Duration::from_secs(second + 5)), false),
                2 | 3 => (NextRead::NextAttempt, !std::mem::replace(&mut is_full, true)),
                _ => (NextRead::OnChange, false),
            };
            ReplicaReadResult { next_read, ..data(read, 0, has_records).into() }
        };
        session.on_results(&reads.iter().map(result).collect::<Vec<_>>());
        reads.iter().map(|read| read.request_index).collect::<Vec<_>>()
    };
    assert_eq!(fetch(1, &[], 0), [0, 1, 2, 3, 4]);
    assert_eq!(fetch(1, &[], 1), [3, 2]);
    assert_eq!(fetch(1, &[(4, false)], 2), [4, 2, 3]);
    assert_eq!(fetch(1, &[(2, true), (3, true)], 5), [1]);
    assert_eq!(fetch(1, &[(2, false)], 6), [2]);
    assert_eq!(fetch(2, &[], 7), [0, 1, 4, 2], "every partition must learn of a new broker epoch");
}

#[test]
fn another_principal_cannot_use_close_or_displace_a_session() {
    let mut broker = Broker::new(1);
    let id = broker.open(2);
    broker.now += cache::EVICTION_AGE * 2;
    broker.fetch(&request(id, 1, 0..0)).unwrap();
    let owner = std::mem::replace(&mut broker.principal, Rc::new(Principal::user("mallory")));
    assert_eq!(broker.fetch(&request(id, 2, 0..0)).unwrap_err(), ErrorCode::FetchSessionIdNotFound);
    assert_eq!(broker.fetch(&request(id, -1, 0..0)).unwrap().id, NO_SESSION_ID);
    assert_eq!(broker.fetch(&request(id, 0, 0..30)).unwrap().id, NO_SESSION_ID);
    broker.principal = owner;
    assert_eq!(broker.fetch(&request(id, 2, 0..0)).unwrap().id, id);
}
