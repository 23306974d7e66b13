//! Kills the leader after each step of a segment's copy to tiered storage, and of its deletion.
//!
//! Each case closes one segment of two parts on an otherwise idle cluster, and kills the leader after the step. It
//! verifies from the objects and metadata events that the intended step was hit, and lets the other broker continue
//! until the records are only in tiered storage. In the end, each retained record must be in exactly one segment, with
//! no other objects left.

use std::time::Duration;

use bytes::Bytes;
use sakia_engine::tiered_storage::TierIndex;
use sakia_io::sim::Crash;
use sakia_protocol::batch::{BatchBuilder, Compression};
use sakia_protocol::ids::{BrokerId, Offset};
use sakia_protocol::list_offsets::EARLIEST;
use sakia_remote::cost::Verb;
use sakia_remote::limits::TIER_PART_BYTES;
use sakia_remote::tiered::{SegmentState, TIER_METADATA_TOPIC, TierEvent};

use crate::history::Promise;
use crate::kafka::Kafka;
use crate::tier::Rig;
use crate::{checks, producer};

const SECOND: Duration = Duration::from_secs(1);
const MINUTE: Duration = Duration::from_mins(1);

/// Five records fill a segment, and the sixth rolls it.
const VALUE_BYTES: usize = 900_000;
const SEGMENT_BYTES: &str = "5000000";
const CLOSED_END: i64 = 5;
const CLOSED_BYTES_MIN: usize = 5 * VALUE_BYTES;

const _: () = assert!(CLOSED_BYTES_MIN > TIER_PART_BYTES);

/// The last step that the leader completed, in the order of a segment's lifecycle.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Debug)]
enum Step {
    CopyStartedTold,
    FirstPartStands,
    PartsStand,
    ContentsStand,
    Checked,
    CopyFinishedTold,
    DeleteStartedTold,
    ObjectsDeleted,
    DeleteFinishedTold,
}

/// The objects of the segment that exist in tiered storage.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
enum Stands {
    Nothing,
    SomeParts,
    AllParts,
    Everything,
}

impl Step {
    /// Returns the objects and the last metadata event that a crash after this step leaves behind.
    fn leaves(self) -> (Stands, SegmentState) {
        match self {
            Self::CopyStartedTold => (Stands::Nothing, SegmentState::CopyStarted),
            Self::FirstPartStands => (Stands::SomeParts, SegmentState::CopyStarted),
            Self::PartsStand => (Stands::AllParts, SegmentState::CopyStarted),
            Self::ContentsStand | Self::Checked => (Stands::Everything, SegmentState::CopyStarted),
            Self::CopyFinishedTold => (Stands::Everything, SegmentState::CopyFinished),
            Self::DeleteStartedTold => (Stands::Everything, SegmentState::DeleteStarted),
            Self::ObjectsDeleted => (Stands::Nothing, SegmentState::DeleteStarted),
            Self::DeleteFinishedTold => (Stands::Nothing, SegmentState::DeleteFinished),
        }
    }
}

#[test]
fn crash_after_any_copy_step_leaves_no_gap_overlap_or_orphan() {
    let steps = [
        Step::CopyStartedTold,
        Step::FirstPartStands,
        Step::PartsStand,
        Step::ContentsStand,
        Step::Checked,
        Step::CopyFinishedTold,
    ];
    for (step, seed) in steps.into_iter().zip(1..) {
        kill_behind(step, seed);
    }
}

#[test]
fn crash_after_any_deletion_step_leaves_no_gap_overlap_or_orphan() {
    for (step, seed) in [Step::DeleteStartedTold, Step::ObjectsDeleted, Step::DeleteFinishedTold].into_iter().zip(1..) {
        kill_behind(step, seed);
    }
}

fn kill_behind(step: Step, seed: u64) {
    let mut rig = Rig::new(seed, 2, &[("segment.bytes", SEGMENT_BYTES)]);
    rig.cluster.end_clients(&rig.history);
    let places = [rig.place.clone(), (TIER_METADATA_TOPIC.to_owned(), 0), (TIER_METADATA_TOPIC.to_owned(), 1)];
    checks::wait_full_isr(&rig.cluster, &places);
    // Let the brokers finish their startup scan of tiered storage.
    rig.cluster.world.run_for(5 * SECOND);
    let leader = checks::leader_of(&rig.cluster, &rig.place);
    close_segment(&rig);
    run_to(&rig, leader, step);
    rig.cluster.crash_broker(leader, Crash::Kill);
    let (left, told) = step.leaves();
    assert_eq!(stands(&rig), left, "{step:?} was missed");
    rig.cluster.world.run_for(3 * SECOND);
    rig.cluster.start_broker(leader);
    checks::wait_full_isr(&rig.cluster, &places);
    rig.cluster.world.run_for(3 * SECOND);
    assert_eq!(last_told(&rig, leader), Some(told), "{step:?} was missed");

    rig.alter("local.retention.ms", "1000");
    rig.wait_for_local_start(CLOSED_END);
    // Abandoned copies are cleaned up after a minute.
    rig.cluster.world.run_for(if told == SegmentState::CopyStarted { MINUTE + 2 * SECOND } else { 2 * SECOND });
    check_segments(&rig, step);
    rig.check_owners();
    rig.check_store();
    rig.finish();
}

fn close_segment(rig: &Rig) {
    let (kafka, history, place) = (Kafka::new("large", &rig.cluster.hosts()), rig.history.clone(), rig.place.clone());
    let writing = async move {
        for offset in 0..=CLOSED_END {
            let mut value = format!("large:{offset} ").into_bytes();
            value.resize(VALUE_BYTES, b'a');
            let values = [Bytes::from(value)];
            let records = producer::encode(BatchBuilder::new(Compression::None), &values);
            assert_eq!(kafka.send(&place.0, &records).await, offset, "there should be no other producer");
            history.acknowledged(&place, offset, &values, Promise::All);
        }
    };
    rig.cluster.world.block_on(&rig.cluster.outside, MINUTE, writing).expect("partition should have a leader");
}

/// Runs until the leader has completed `step`, but before the next step has any effect.
fn run_to(rig: &Rig, leader: usize, step: Step) {
    let client = rig.cluster.brokers[leader].machine.name();
    let requests = |verb: Verb| rig.cluster.tier.requests(&client, verb);
    let until = |is_reached: &dyn Fn() -> bool| {
        let reached = rig.cluster.world.run_until(MINUTE, |_| is_reached());
        reached.unwrap_or_else(|stalled| panic!("{step:?} was not reached: {stalled}"));
    };
    if step >= Step::DeleteStartedTold {
        rig.wait_for_local_start(0);
        let kafka = Kafka::new("altering", &rig.cluster.hosts());
        // The limit is smaller than the last record. Do not wait for the response, because the step may happen first.
        let altering = async move { kafka.alter_topic("cold", "retention.bytes", "500000").await };
        rig.cluster.world.spawn_client(&rig.cluster.outside, altering);
    }
    let (left, told) = step.leaves();
    match step {
        // A request that has only just been sent is dropped when its sender is killed.
        Step::CopyStartedTold => until(&|| requests(Verb::Put).sent > 0),
        Step::DeleteStartedTold => until(&|| requests(Verb::Delete).sent > 0),
        Step::FirstPartStands | Step::PartsStand | Step::ContentsStand | Step::ObjectsDeleted => {
            until(&|| stands(rig) == left);
        }
        Step::Checked => {
            until(&|| stands(rig) == left);
            let before = requests(Verb::List).carried_out;
            until(&|| requests(Verb::List).carried_out > before);
        }
        Step::CopyFinishedTold | Step::DeleteFinishedTold => {
            until(&|| stands(rig) == left);
            // Each poll advances the simulation by a few milliseconds.
            assert!((0..1000).any(|_| last_told(rig, leader) == Some(told)), "{step:?} was not reached");
        }
    }
}

/// Returns which objects of the segment exist. The result is valid only until a second copy starts.
fn stands(rig: &Rig) -> Stands {
    let keys = rig.cluster.tier.keys();
    if keys.iter().any(|key| key.as_str().ends_with("/contents")) {
        return Stands::Everything;
    }
    match keys.iter().filter_map(|key| rig.cluster.tier.object(key)).map(|part| part.len()).sum::<usize>() {
        0 => Stands::Nothing,
        bytes if bytes < CLOSED_BYTES_MIN => Stands::SomeParts,
        _ => Stands::AllParts,
    }
}

/// Returns the state in the broker's last committed metadata event.
fn last_told(rig: &Rig, broker: usize) -> Option<SegmentState> {
    let broker = BrokerId::new(rig.cluster.brokers[broker].id);
    rig.events().into_iter().flatten().rev().find_map(|event| match event {
        TierEvent::Begun(segment) => (segment.broker == broker).then_some(SegmentState::CopyStarted),
        TierEvent::Changed(change) => (change.broker == broker).then_some(change.state),
        TierEvent::Deleted { .. } => None,
    })
}

/// Asserts that the remote segments cover the log contiguously, and that no copy or deletion is unfinished.
fn check_segments(rig: &Rig, step: Step) {
    let mut index = TierIndex::default();
    for (event, at) in rig.events().into_iter().flatten().zip(0..) {
        index.take(Offset::new(at), &event, Duration::ZERO);
    }
    let found: Vec<_> = index.readable().map(|tiered| (tiered.segment.base.get(), tiered.segment.next.get())).collect();
    let last = (CLOSED_END, CLOSED_END + 1);
    let kept = if step >= Step::DeleteStartedTold { vec![last] } else { vec![(0, CLOSED_END), last] };
    assert_eq!(found, kept, "{step:?}");
    assert_eq!(index.len(), kept.len(), "{step:?}: all copies and deletions should have finished");
    assert_eq!(rig.offset(EARLIEST), kept[0].0, "{step:?}");
}
