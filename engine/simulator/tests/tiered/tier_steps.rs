//! Kills the leader after each step of a segment's copy to tiered storage, and of its deletion.
//!
//! Each case closes one segment of two parts on an otherwise idle cluster, and kills the leader after the step. It
//! verifies from the objects and metadata events that the intended step was hit, and lets the other broker continue
//! until the records are only in tiered storage. In the end, each retained record must be in exactly one segment, with
//! no other objects left.

use std::time::Duration;

use bytes::Bytes;
use sakia_io::sim::Crash;
use sakia_protocol::batch::{BatchBuilder, Compression};
use sakia_protocol::ids::{BrokerId, Offset};
use sakia_protocol::list_offsets::EARLIEST;
use sakia_remote::cost::Verb;
use sakia_remote::limits::TIER_PART_BYTES;
use sakia_remote::tiered::{RemoteLogEvent, SegmentState, TIER_METADATA_TOPIC};
use sakia_tiered::SegmentCatalog;

use crate::checkers::checks;
use crate::checkers::history::Acks;
use crate::harness::client::KafkaClient;
use crate::harness::{MINUTE, SECOND};
use crate::tests::seeds::sample_cases;
use crate::tests::tiered::tier::Fixture;
use crate::workloads::producer;

/// Five records fill a segment, and the sixth rolls it.
const VALUE_BYTES: usize = 900_000;
const SEGMENT_BYTES: &str = "5000000";
const CLOSED_END: i64 = 5;
const CLOSED_BYTES_MIN: usize = 5 * VALUE_BYTES;

const _: () = assert!(CLOSED_BYTES_MIN > TIER_PART_BYTES);

/// The last step that the leader completed, in the order of a segment's lifecycle.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Debug)]
enum Step {
    CopyStartedPublished,
    FirstPartUploaded,
    PartsUploaded,
    ContentsUploaded,
    Verified,
    CopyFinishedPublished,
    DeleteStartedPublished,
    ObjectsDeleted,
    DeleteFinishedPublished,
}

/// The objects of the segment that exist in tiered storage.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
enum StoredObjects {
    Nothing,
    SomeParts,
    AllParts,
    Everything,
}

impl Step {
    /// Returns the objects and the last metadata event that a crash after this step leaves behind.
    fn expected_state(self) -> (StoredObjects, SegmentState) {
        match self {
            Self::CopyStartedPublished => (StoredObjects::Nothing, SegmentState::CopyStarted),
            Self::FirstPartUploaded => (StoredObjects::SomeParts, SegmentState::CopyStarted),
            Self::PartsUploaded => (StoredObjects::AllParts, SegmentState::CopyStarted),
            Self::ContentsUploaded | Self::Verified => (StoredObjects::Everything, SegmentState::CopyStarted),
            Self::CopyFinishedPublished => (StoredObjects::Everything, SegmentState::CopyFinished),
            Self::DeleteStartedPublished => (StoredObjects::Everything, SegmentState::DeleteStarted),
            Self::ObjectsDeleted => (StoredObjects::Nothing, SegmentState::DeleteStarted),
            Self::DeleteFinishedPublished => (StoredObjects::Nothing, SegmentState::DeleteFinished),
        }
    }
}

#[test]
fn crash_after_any_copy_step_leaves_no_gap_overlap_or_orphan() {
    let steps = [
        Step::CopyStartedPublished,
        Step::FirstPartUploaded,
        Step::PartsUploaded,
        Step::ContentsUploaded,
        Step::Verified,
        Step::CopyFinishedPublished,
    ];
    for (step, seed) in sample_cases(steps.into_iter().zip(1..)) {
        kill_after(step, seed);
    }
}

#[test]
fn crash_after_any_deletion_step_leaves_no_gap_overlap_or_orphan() {
    let steps = [Step::DeleteStartedPublished, Step::ObjectsDeleted, Step::DeleteFinishedPublished];
    for (step, seed) in sample_cases(steps.into_iter().zip(1..)) {
        kill_after(step, seed);
    }
}

fn kill_after(step: Step, seed: u64) {
    let mut fixture = Fixture::new(seed, 2, &[("internal.segment.bytes", SEGMENT_BYTES)]);
    fixture.cluster.stop_clients(&fixture.history);
    let partitions = [fixture.tp.clone(), (TIER_METADATA_TOPIC.to_owned(), 0), (TIER_METADATA_TOPIC.to_owned(), 1)];
    checks::wait_full_isr(&fixture.cluster, &partitions);
    // Let the brokers finish their startup scan of tiered storage.
    fixture.cluster.world.run_for(5 * SECOND);
    let leader = checks::leader_of(&fixture.cluster, &fixture.tp);
    run_to(&fixture, leader, step);
    fixture.cluster.crash_broker(leader, Crash::Kill);
    let (objects, state) = step.expected_state();
    assert_eq!(stored_objects(&fixture), objects, "{step:?} was missed");
    fixture.cluster.world.run_for(3 * SECOND);
    fixture.cluster.start_broker(leader);
    checks::wait_full_isr(&fixture.cluster, &partitions);
    fixture.cluster.world.run_for(3 * SECOND);
    assert_eq!(last_published_state(&fixture, leader), Some(state), "{step:?} was missed");

    fixture.alter("local.retention.ms", "1000");
    fixture.wait_for_local_start(CLOSED_END);
    // Abandoned copies are cleaned up after a minute.
    fixture.cluster.world.run_for(if state == SegmentState::CopyStarted { MINUTE + 2 * SECOND } else { 2 * SECOND });
    check_segments(&fixture, step);
    fixture.assert_no_overlaps();
    fixture.assert_store_matches_metadata();
    fixture.finish();
}

fn close_segment(fixture: &Fixture) {
    let history = fixture.history.clone();
    let tp = fixture.tp.clone();
    fixture.cluster.with_client("large", async move |kafka| {
        for offset in 0..=CLOSED_END {
            let mut value = format!("large:{offset} ").into_bytes();
            value.resize(VALUE_BYTES, b'a');
            let values = [Bytes::from(value)];
            let records = producer::encode(BatchBuilder::new(Compression::None), &values);
            assert_eq!(kafka.send(&tp.0, &records).await, offset, "there should be no other producer");
            history.on_ack(&tp, offset, &values, Acks::All);
        }
    });
}

/// Closes a segment and runs until the leader has completed `step`, but before the next step has any effect.
fn run_to(fixture: &Fixture, leader: usize, step: Step) {
    let client = fixture.cluster.brokers[leader].machine.name();
    let requests = |verb: Verb| fixture.cluster.tier.requests(&client, verb);
    let until = |is_reached: &dyn Fn() -> bool| {
        let reached = fixture.cluster.world.run_until(MINUTE, |_| is_reached());
        reached.unwrap_or_else(|stalled| panic!("{step:?} was not reached: {stalled}"));
    };
    // The broker has written and deleted an object at startup, to check the store.
    let puts = requests(Verb::Put).sent;
    let deletes = requests(Verb::Delete).sent;
    close_segment(fixture);
    if step >= Step::DeleteStartedPublished {
        fixture.wait_for_local_start(0);
        let kafka = KafkaClient::new("altering", &fixture.cluster.hosts());
        // The limit is smaller than the last record. Do not wait for the response, because the step may happen first.
        let altering = async move { kafka.alter_topic("cold", "retention.bytes", "500000").await };
        fixture.cluster.world.spawn_client(&fixture.cluster.client_machine, altering);
    }
    let (objects, state) = step.expected_state();
    match step {
        // A request that has only just been sent is dropped when its sender is killed.
        Step::CopyStartedPublished => until(&|| requests(Verb::Put).sent > puts),
        Step::DeleteStartedPublished => until(&|| requests(Verb::Delete).sent > deletes),
        Step::FirstPartUploaded | Step::PartsUploaded | Step::ContentsUploaded | Step::ObjectsDeleted => {
            until(&|| stored_objects(fixture) == objects);
        }
        Step::Verified => {
            until(&|| stored_objects(fixture) == objects);
            let before = requests(Verb::List).executed;
            until(&|| requests(Verb::List).executed > before);
        }
        Step::CopyFinishedPublished | Step::DeleteFinishedPublished => {
            until(&|| stored_objects(fixture) == objects);
            // Each poll advances the simulation by a few milliseconds.
            assert!(
                (0..1000).any(|_| last_published_state(fixture, leader) == Some(state)),
                "{step:?} was not reached"
            );
        }
    }
}

/// Returns which objects of the segment exist. The result is valid only until a second copy starts.
fn stored_objects(fixture: &Fixture) -> StoredObjects {
    let keys = fixture.cluster.tiered_objects();
    if keys.iter().any(|key| key.as_str().ends_with("/contents")) {
        return StoredObjects::Everything;
    }
    match keys.iter().filter_map(|key| fixture.cluster.tier.object(key)).map(|part| part.len()).sum::<usize>() {
        0 => StoredObjects::Nothing,
        bytes if bytes < CLOSED_BYTES_MIN => StoredObjects::SomeParts,
        _ => StoredObjects::AllParts,
    }
}

/// Returns the state in the broker's last committed metadata event.
fn last_published_state(fixture: &Fixture, broker: usize) -> Option<SegmentState> {
    let broker = BrokerId::new(fixture.cluster.brokers[broker].id);
    fixture.events().into_iter().flatten().rev().find_map(|event| match event {
        RemoteLogEvent::SegmentAdded(segment) => (segment.broker == broker).then_some(SegmentState::CopyStarted),
        RemoteLogEvent::SegmentUpdated(change) => (change.broker == broker).then_some(change.state),
        RemoteLogEvent::PartitionDeleted { .. } => None,
    })
}

/// Asserts that the remote segments cover the log contiguously, and that no copy or deletion is unfinished.
fn check_segments(fixture: &Fixture, step: Step) {
    let mut index = SegmentCatalog::default();
    for (event, at) in fixture.events().into_iter().flatten().zip(0..) {
        index.apply(Offset::new(at), &event, Duration::ZERO);
    }
    let found: Vec<_> =
        index.readable().map(|tiered| (tiered.metadata.base.get(), tiered.metadata.next.get())).collect();
    let last = (CLOSED_END, CLOSED_END + 1);
    let kept = if step >= Step::DeleteStartedPublished { vec![last] } else { vec![(0, CLOSED_END), last] };
    assert_eq!(found, kept, "{step:?}");
    assert_eq!(index.len(), kept.len(), "{step:?}: all copies and deletions should have finished");
    assert_eq!(fixture.offset(EARLIEST), kept[0].0, "{step:?}");
}
