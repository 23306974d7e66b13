//! Tests of the replication state machines, including randomized comparisons with simple reference models.

mod ack_switches;
mod caught_up;
mod compact_tier;
mod divergence;
mod fallback;
mod fill;
mod follower_state;
mod index;
mod plans;
mod read_replicas;
mod transfer;
mod watermark;

use std::time::Duration;

use sakia_protocol::epoch_cache::EpochCache;
use sakia_protocol::ids::{
    BrokerEpoch, BrokerId, LeaderEpoch, Offset, PartitionEpoch, PartitionIndex, TopicIdPartition, Uuid,
};
use sakia_remote::ObjectReference;
use sakia_remote::wal::fetch_tags::{FetchPreference, FetchSequence};
use usize_cast::IntoUsize;

use super::fetch_plan::{CheckedFetch, LeaderLog, ReplicaFetch, check_fetch};
use super::leader::{LeaderInit, LeaderState};
use super::object_ack::AckRule;
use super::progress::FollowerProgress;
use super::wal_index::IndexedSlice;

const LAG_MAX: Duration = Duration::from_secs(30);
const EPOCH: LeaderEpoch = LeaderEpoch::new(3);
const ME: BrokerId = BrokerId::new(1);
const OTHER: BrokerId = BrokerId::new(2);
const THIRD: BrokerId = BrokerId::new(3);

fn at(offset: i64) -> Offset {
    Offset::new(offset)
}

fn ms(value: u64) -> Duration {
    Duration::from_millis(value)
}

fn key() -> TopicIdPartition {
    TopicIdPartition { topic_id: Uuid::from_bytes([7; 16]), partition: PartitionIndex::ZERO }
}

fn registration(broker: BrokerId) -> BrokerEpoch {
    BrokerEpoch::new(100 + i64::from(broker.get()))
}

/// Returns the epoch cache of a log written entirely in epoch 3.
fn one_epoch() -> EpochCache {
    EpochCache::of(&[(3, 0)])
}

/// Returns the initial state of broker 1 leading epoch 3 from offset 0, with these followers alive and in the ISR.
fn leadership(followers: &[BrokerId], written_offset: i64) -> LeaderInit {
    let all: Vec<BrokerId> = std::iter::once(ME).chain(followers.iter().copied()).collect();
    LeaderInit {
        me: ME,
        my_epoch: registration(ME),
        leader_epoch: EPOCH,
        epoch_start: Offset::ZERO,
        partition_epoch: PartitionEpoch::new(10),
        generation: 1,
        replicas: all.clone(),
        isr: all.clone(),
        live: all.iter().map(|broker| (*broker, registration(*broker))).collect(),
        min_insync: 1,
        lag_max: LAG_MAX,
        high_watermark: Offset::ZERO,
        written_offset: at(written_offset),
        ack_rule: AckRule::Replicas,
    }
}

fn fetch(broker: BrokerId, session: (u64, u64), end: i64) -> ReplicaFetch {
    ReplicaFetch {
        broker,
        broker_epoch: Some(registration(broker)),
        sequence: FetchSequence { session: session.0, number: session.1 },
        leader_epoch: Some(EPOCH),
        fetch_offset: at(end),
        last_fetched_epoch: (end > 0).then_some(EPOCH),
        log_start: Some(Offset::ZERO),
        wants: FetchPreference::References,
        fallback_until: None,
    }
}

fn checked(fetch: ReplicaFetch, leader: &LeaderState, log_end_offset: i64) -> CheckedFetch {
    let epochs = one_epoch();
    let log = LeaderLog { start: Offset::ZERO, log_end_offset: at(log_end_offset), epochs: &epochs };
    check_fetch(fetch, leader, log).expect("fetch is valid")
}

fn object(sequence: u64) -> ObjectReference {
    ObjectReference {
        bucket: 0,
        broker: ME,
        stream_epoch: registration(ME),
        sequence,
        object_length: 100_000,
        manifest_length: 141,
        manifest_crc32c: 0,
    }
}

/// Returns the first slice of an object, starting at byte 200 with 10 bytes per record.
fn slice(sequence: u64, base: i64, next: i64) -> IndexedSlice {
    let len = u32::try_from(next - base).expect("slice length should fit in u32") * 10;
    IndexedSlice {
        object: object(sequence),
        start: 200,
        end: 200 + len,
        base: at(base),
        next: at(next),
        leader_epoch: EPOCH,
        raw_length: len,
    }
}

/// A small seeded xorshift generator. The seed printed by a failing test reproduces it.
struct TestRng(u64);

impl TestRng {
    fn new(seed: u64) -> Self {
        Self(seed.wrapping_mul(0x9e37_79b9_7f4a_7c15) | 1)
    }

    fn below(&mut self, bound: usize) -> usize {
        self.0 ^= self.0 << 13;
        self.0 ^= self.0 >> 7;
        self.0 ^= self.0 << 17;
        ((self.0 >> 11) % u64::try_from(bound).expect("should fit in u64")).into_usize()
    }
}
