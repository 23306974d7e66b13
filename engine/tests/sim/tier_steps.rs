//! A leader is killed behind each step of a copy to the slow store, and of a deletion there.
//!
//! Path: one segment of two parts is closed, and nothing else happens → the step → the kill → the store and the events show that it was
//! this step → the other broker goes on, until the store alone has the records.
//! Invariant: in the end each record that is kept lies in one segment, and the store holds nothing else.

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

/// Five records fill a segment, and the sixth closes it.
const VALUE_BYTES: usize = 900_000;
const SEGMENT_BYTES: &str = "5000000";
const CLOSED_END: i64 = 5;
const CLOSED_BYTES_MIN: usize = 5 * VALUE_BYTES;

const _: () = assert!(CLOSED_BYTES_MIN > TIER_PART_BYTES);

/// The last thing that a leader has done, in the order of a segment's life.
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

/// What the store has of the segment.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
enum Stands {
    Nothing,
    SomeParts,
    AllParts,
    Everything,
}

impl Step {
    /// What a leader leaves that ends behind it: in the store, and as its last event.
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
fn a_kill_behind_any_step_of_a_copy_leaves_no_gap_no_double_and_no_orphan() {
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
fn a_kill_behind_any_step_of_a_deletion_leaves_no_gap_no_double_and_no_orphan() {
    for (step, seed) in [Step::DeleteStartedTold, Step::ObjectsDeleted, Step::DeleteFinishedTold].into_iter().zip(1..) {
        kill_behind(step, seed);
    }
}

fn kill_behind(step: Step, seed: u64) {
    let mut rig = Rig::new(seed, 2, &[("segment.bytes", SEGMENT_BYTES)]);
    rig.cluster.end_clients(&rig.history);
    let places = [rig.place.clone(), (TIER_METADATA_TOPIC.to_owned(), 0), (TIER_METADATA_TOPIC.to_owned(), 1)];
    checks::wait_full_isr(&rig.cluster, &places);
    // Brokers look through the store when they begin.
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
    // Copies of which nothing is heard are ended after a minute.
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
            assert_eq!(kafka.send(&place.0, &records).await, offset, "nobody else writes");
            history.acknowledged(&place, offset, &values, Promise::All);
        }
    };
    rig.cluster.world.block_on(&rig.cluster.outside, MINUTE, writing).expect("somebody leads");
}

/// Lets time pass until the leader has done a step, and nothing has come of the next one.
fn run_to(rig: &Rig, leader: usize, step: Step) {
    let client = rig.cluster.brokers[leader].machine.name();
    let requests = |verb: Verb| rig.cluster.tier.requests(&client, verb);
    let until = |is_reached: &dyn Fn() -> bool| {
        let reached = rig.cluster.world.run_until(MINUTE, |_| is_reached());
        reached.unwrap_or_else(|stalled| panic!("{step:?} does not come: {stalled}"));
    };
    if step >= Step::DeleteStartedTold {
        rig.wait_for_local_start(0);
        let kafka = Kafka::new("altering", &rig.cluster.hosts());
        // Less than the last record alone. The answer is not waited for: the step may come first.
        let altering = async move { kafka.alter_topic("cold", "retention.bytes", "500000").await };
        rig.cluster.world.spawn_client(&rig.cluster.outside, altering);
    }
    let (left, told) = step.leaves();
    match step {
        // A request that was sent a moment ago ends with its sender.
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
            // Each look takes some milliseconds.
            assert!((0..1000).any(|_| last_told(rig, leader) == Some(told)), "{step:?} does not come");
        }
    }
}

/// Only while no second copy was begun.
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

/// The last event of a broker that is committed.
fn last_told(rig: &Rig, broker: usize) -> Option<SegmentState> {
    let broker = BrokerId::new(rig.cluster.brokers[broker].id);
    rig.events().into_iter().flatten().rev().find_map(|event| match event {
        TierEvent::Begun(segment) => (segment.broker == broker).then_some(SegmentState::CopyStarted),
        TierEvent::Changed(change) => (change.broker == broker).then_some(change.state),
        TierEvent::Deleted { .. } => None,
    })
}

/// Segments follow each other from the start of the log to its end, and none is left halfway.
fn check_segments(rig: &Rig, step: Step) {
    let mut index = TierIndex::default();
    for (event, at) in rig.events().into_iter().flatten().zip(0..) {
        index.take(Offset::new(at), &event, Duration::ZERO);
    }
    let found: Vec<_> = index.readable().map(|tiered| (tiered.segment.base.get(), tiered.segment.next.get())).collect();
    let last = (CLOSED_END, CLOSED_END + 1);
    let kept = if step >= Step::DeleteStartedTold { vec![last] } else { vec![(0, CLOSED_END), last] };
    assert_eq!(found, kept, "{step:?}");
    assert_eq!(index.len(), kept.len(), "{step:?}: every copy and every deletion has ended");
    assert_eq!(rig.offset(EARLIEST), kept[0].0, "{step:?}");
}
