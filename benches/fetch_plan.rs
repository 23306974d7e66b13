//! Benchmarks the leader's decision logic for a follower fetch of 100 partitions: validation, follower state update and
//! planning, with and without new WAL object references.

use std::hint::black_box;
use std::time::Duration;

use divan::Bencher;
use divan::counter::ItemsCount;
use sakia_protocol::epoch_cache::EpochCache;
use sakia_protocol::ids::{
    BrokerEpoch, BrokerId, LeaderEpoch, Offset, PartitionEpoch, PartitionIndex, TopicIdPartition, Uuid,
};
use sakia_remote::ObjectReference;
use sakia_remote::wal::fetch_tags::{FetchPreference, FetchSequence};
use sakia_replication::fetch_plan::{FetchPlan, FetchPlanContext, LeaderLog, ReplicaFetch, check_fetch, plan};
use sakia_replication::limits::InFlightLimit;
use sakia_replication::read_ahead::ReadAheadLimit;
use sakia_replication::wal_index::LocalLogRange;
use sakia_replication::{AckRule, IndexedSlice, LeaderInit, LeaderState, ResponseBudget, UploadProgress, WalIndex};
use usize_cast::FromUsize;

const PARTITIONS: i32 = 100;
const LEADER: BrokerId = BrokerId::new(1);
const FOLLOWER: BrokerId = BrokerId::new(2);
const EPOCH: LeaderEpoch = LeaderEpoch::new(1);
const BROKER_EPOCH: BrokerEpoch = BrokerEpoch::new(100);
const FALLBACK: Duration = Duration::from_secs(1);
const NOW: Duration = Duration::from_secs(10);
/// The number of records in each partition. They are divided into slices of `SLICE` records.
const RECORDS: i64 = 1000;
const SLICE: i64 = 10;

struct LeaderPartition {
    key: TopicIdPartition,
    leader: LeaderState,
    upload: UploadProgress,
}

fn main() {
    divan::main();
}

#[divan::bench(args = [0, 1])]
fn new_slices_per_partition(bencher: Bencher, slices: i64) {
    let mut epochs = EpochCache::default();
    let _ = epochs.assign(EPOCH, Offset::ZERO);
    let mut index = WalIndex::new(LEADER, 64 << 20);
    let mut partitions: Vec<LeaderPartition> =
        (0..PARTITIONS).map(|number| leader_partition(number, &mut index, &epochs)).collect();
    let end = Offset::new(RECORDS - slices * SLICE);
    let mut request = 0;
    bencher.counter(ItemsCount::new(partitions.len())).bench_local(|| {
        request += 1;
        let planned = plan_fetch(&mut partitions, &index, &epochs, request, end);
        assert_eq!(planned > 0, slices > 0, "references are returned only when there is new data");
    });
}

/// Validates, applies and plans all partitions of one fetch, and returns the number of references. Each call uses a new
/// session, so that references that were already sent are planned again.
fn plan_fetch(
    partitions: &mut [LeaderPartition],
    index: &WalIndex,
    epochs: &EpochCache,
    request: u64,
    end: Offset,
) -> usize {
    let mut budget = ResponseBudget::new(10 << 20);
    let mut references = 0;
    for partition in partitions {
        let fetch = ReplicaFetch {
            broker: FOLLOWER,
            broker_epoch: Some(BROKER_EPOCH),
            sequence: FetchSequence { session: request, number: 1 },
            leader_epoch: Some(EPOCH),
            fetch_offset: end,
            last_fetched_epoch: Some(EPOCH),
            log_start: Some(Offset::ZERO),
            wants: FetchPreference::References,
            fallback_until: None,
        };
        let log = LeaderLog { start: Offset::ZERO, log_end_offset: Offset::new(RECORDS), epochs };
        let checked = check_fetch(fetch, &partition.leader, log).expect("fetch must be consistent with the log");
        black_box(partition.leader.on_follower_fetch(&checked, NOW));
        let situation = FetchPlanContext {
            key: partition.key,
            leader: &partition.leader,
            follower: partition.leader.progress(FOLLOWER),
            upload: Some(&partition.upload),
            compacted_end: Offset::ZERO,
            index,
            bytes_max: 1 << 20,
            partition_bytes_max: 1 << 20,
            read_ahead_limit: ReadAheadLimit::ALL,
            in_flight_limit: InFlightLimit::MIN,
            fallback_after: FALLBACK,
            now: NOW,
        };
        if let FetchPlan::References(slices) = plan(&checked, situation, &mut budget) {
            references += slices.len();
        }
    }
    references
}

fn leader_partition(number: i32, index: &mut WalIndex, epochs: &EpochCache) -> LeaderPartition {
    let key = TopicIdPartition { topic_id: Uuid::from_bytes([7; 16]), partition: PartitionIndex::new(number) };
    let leadership = LeaderInit {
        me: LEADER,
        my_epoch: BROKER_EPOCH,
        leader_epoch: EPOCH,
        epoch_start: Offset::ZERO,
        partition_epoch: PartitionEpoch::new(1),
        generation: 1,
        replicas: vec![LEADER, FOLLOWER],
        isr: vec![LEADER, FOLLOWER],
        live: vec![(LEADER, BROKER_EPOCH), (FOLLOWER, BROKER_EPOCH)],
        min_insync: 1,
        lag_max: Duration::from_secs(30),
        high_watermark: Offset::ZERO,
        written_offset: Offset::new(RECORDS),
        ack_rule: AckRule::Replicas,
    };
    let mut upload = UploadProgress::new(Offset::ZERO, FALLBACK);
    upload.on_enqueued(Offset::new(RECORDS), NOW);
    index.open(key, 1);
    let held = LocalLogRange { local_start: Offset::ZERO, log_end_offset: Offset::new(RECORDS), epochs };
    for (sequence, base) in (0..RECORDS).step_by(usize::try_from(SLICE).expect("should fit in usize")).enumerate() {
        let slice = slice(u64::from_usize(sequence), number, base);
        let _ = index.insert(key, 1, slice, held, NOW);
        upload.on_published(slice.base, slice.next);
    }
    LeaderPartition { key, leader: LeaderState::new(leadership, Duration::ZERO), upload }
}

/// Returns the slice of one partition in a WAL object that contains one slice per partition.
fn slice(sequence: u64, number: i32, base: i64) -> IndexedSlice {
    let slice = u32::try_from(number).expect("below 100");
    let start = 9_000 + slice * 1_000;
    let object = ObjectReference {
        bucket: 0,
        broker: LEADER,
        stream_epoch: BROKER_EPOCH,
        sequence,
        object_length: 109_000,
        manifest_length: 8_160,
        manifest_crc32c: 0,
    };
    let (base, next) = (Offset::new(base), Offset::new(base + SLICE));
    IndexedSlice { object, start, end: start + 1_000, base, next, leader_epoch: EPOCH, raw_length: 1_000 }
}
