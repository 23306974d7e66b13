//! Tests for the share coordinator and its records.

use sakia_metrics::LimitGauge;

use super::*;
use crate::CoordinatorRecord;
use crate::group::tests::Random;

fn state(start_offset: i64, batches: &[(i64, i64, i8, i16)]) -> ShareState {
    let mut state = ShareState::starting_at(Offset::from_wire(start_offset));
    batches.iter().for_each(|&(first, last, code, count)| state.add_batch(first, last, code, count).unwrap());
    state
}

fn initialize(state_epoch: i32) -> StateOperation {
    StateOperation::Initialize { state_epoch, start_offset: None }
}

fn read(leader_epoch: i32) -> StateOperation {
    StateOperation::Read { leader_epoch: LeaderEpoch::new(leader_epoch) }
}

fn write(state_epoch: i32, leader_epoch: i32, state: ShareState) -> StateOperation {
    StateOperation::Write { state_epoch, leader_epoch: LeaderEpoch::new(leader_epoch), state }
}

#[test]
fn snapshot_has_kafkas_bytes_and_truncated_values_are_rejected() {
    let snapshot =
        ShareSnapshot { state_epoch: 2, leader_epoch: LeaderEpoch::from_wire(3), state: state(4, &[(5, 6, 2, 1)]) };
    let record = SnapshotRecord { key: key(7), snapshot: Some(snapshot), written_ms: 9 };
    let hex = |bytes: &Bytes| bytes.iter().map(|byte| format!("{byte:02x}")).collect::<String>();
    let key = record.key().unwrap();
    let value = record.value().unwrap().unwrap();
    assert_eq!(hex(&key), format!("0000000167{}00000007", "01".repeat(16)));
    assert_eq!(
        hex(&value),
        "0000000000000000000200000003000000000000000400000000000000090000000000000009\
         02000000000000000500000000000000060200010001000400000002"
    );
    assert_eq!(SnapshotRecord::decode(&key, Some(&value)), Ok(record));
    assert!((0..value.len()).all(|len| SnapshotRecord::decode(&key, Some(&value.slice(..len))).is_err()));
}

#[test]
fn coordinator_key_has_kafkas_form() {
    let key = SharePartitionKey { group_id: "a:b".to_owned(), partition: partition(3) };
    assert_eq!(key.to_string(), "a:b:AQEBAQEBAQEBAQEBAQEBAQ:3");
    assert_eq!(SharePartitionKey::parse(&key.to_string()), Some(key));
    for invalid in ["g", "g:3", ":AQEBAQEBAQEBAQEBAQEBAQ:3", "g:AQEB:3", "g:AQEBAQEBAQEBAQEBAQEBAQ:x"] {
        assert_eq!(SharePartitionKey::parse(invalid), None, "{invalid}");
    }
}

#[test]
fn writes_merge_to_the_same_state_in_any_order() {
    for seed in 0..300 {
        let mut random = Random::new(seed);
        let mut below = |bound| i16::try_from(random.below(bound)).unwrap();
        let mut batch =
            || (i64::from(below(20)), i64::from(below(8)), [0, 2, 3, 4][usize::try_from(below(4)).unwrap()], below(4));
        let mut random_state = || {
            let batches =
                [batch(), batch(), batch()].map(|(first, more, code, count)| (first, first + more, code, count));
            state(batch().1 - 1, &batches)
        };
        let writes = [random_state(), random_state(), random_state()];
        let merged = |order: &[usize]| {
            let mut merged = ShareState::default();
            order.iter().for_each(|at| merged.merge(&writes[*at]));
            merged
        };
        let all = merged(&[0, 1, 2]);
        assert_eq!(all, merged(&[2, 0, 2, 1, 0]), "seed {seed}");
        for offset in (0..30).map(Offset::new) {
            let latest = writes.iter().filter_map(|write| write.deliveries.get(&offset)).max();
            assert_eq!(all.deliveries.get(&offset), latest.filter(|_| Some(offset) >= all.start_offset), "seed {seed}");
        }
    }
}

#[test]
fn epochs_fence_earlier_leaders_and_earlier_states() {
    let coordinator = &mut new_coordinator(StateBudget::default());
    assert_eq!(call(coordinator, 0, read(0)), Err(ErrorCode::InvalidRequest));
    assert_eq!(call(coordinator, 100, initialize(2)), Err(ErrorCode::UnknownTopicOrPartition));
    call(coordinator, 0, initialize(2)).unwrap();
    call(coordinator, 0, read(5)).unwrap();
    call(coordinator, 0, write(2, 5, state(10, &[]))).unwrap();
    assert_eq!(call(coordinator, 0, read(4)), Err(ErrorCode::FencedLeaderEpoch));
    assert_eq!(call(coordinator, 0, write(2, 4, state(20, &[]))), Err(ErrorCode::FencedLeaderEpoch));
    assert_eq!(call(coordinator, 0, write(3, 5, state(20, &[]))), Err(ErrorCode::FencedStateEpoch));
    assert_eq!(call(coordinator, 0, initialize(1)), Err(ErrorCode::FencedStateEpoch));
    call(coordinator, 0, initialize(2)).unwrap();
    assert_eq!(call(coordinator, 0, read(5)).unwrap().unwrap().state, state(10, &[]));
    call(coordinator, 0, initialize(3)).unwrap();
    assert_eq!(call(coordinator, 0, write(2, 5, state(20, &[]))), Err(ErrorCode::FencedStateEpoch));
    assert_eq!(call(coordinator, 0, read(5)).unwrap().unwrap().state, state(-1, &[]));

    // A new group with the same ID can reach the same state epoch.
    call(coordinator, 0, StateOperation::Delete).unwrap();
    call(coordinator, 0, initialize(3)).unwrap();
    assert_eq!(call(coordinator, 0, write(3, 5, state(20, &[]))), Err(ErrorCode::FencedStateEpoch));
}

#[test]
fn request_that_changes_nothing_still_waits_for_the_snapshot_and_repeats_a_failed_one() {
    let mut coordinator = new_coordinator(StateBudget::default());
    call(&mut coordinator, 0, initialize(1)).unwrap();
    call(&mut coordinator, 0, read(0)).unwrap();
    let request = StateRequest { key: key(0), operation: write(1, 0, state(10, &[])) };
    let first = coordinator.handle(Ticket(1), request.clone(), CLOCK);
    assert!(coordinator.handle(Ticket(2), request.clone(), CLOCK).is_empty());
    let failed = coordinator.append_finished(first.appends[0].number, Err(ErrorCode::NotEnoughReplicas), CLOCK);
    assert_eq!(failed.responses, [1, 2].map(|ticket| (Ticket(ticket), Err(ErrorCode::CoordinatorNotAvailable))));
    let again = coordinator.handle(Ticket(3), request, CLOCK);
    assert!(again.responses.is_empty());
    assert_eq!(again.appends[0].records, first.appends[0].records);
    assert_eq!(coordinator.resign().responses, [(Ticket(3), Err(ErrorCode::NotCoordinator))]);
}

#[test]
fn state_of_deleted_topics_is_deleted_and_all_memory_is_returned() {
    let memory = StateBudget::new(1000, LimitGauge::default());
    let mut coordinator = new_coordinator(memory.clone());
    for index in [0, 1, 100] {
        let snapshot = ShareSnapshot { state_epoch: 1, leader_epoch: None, state: state(4, &[]) };
        let record = SnapshotRecord { key: key(index), snapshot: Some(snapshot), written_ms: 0 };
        coordinator.replay(&record.key().unwrap(), record.value().unwrap().as_ref(), None).unwrap();
    }
    assert_eq!(call(&mut coordinator, 2, initialize(1)), Err(ErrorCode::CoordinatorNotAvailable));
    let deletion = coordinator.finish_loading(CLOCK).appends.remove(0);
    assert_eq!(deletion.records, [SnapshotRecord { key: key(100), snapshot: None, written_ms: CLOCK.wall_ms }]);
    coordinator.append_finished(deletion.number, Err(ErrorCode::RequestTimedOut), CLOCK);
    assert_eq!(coordinator.delete_orphans(CLOCK).appends[0].records, deletion.records);
    (0..2).for_each(|index| assert_eq!(call(&mut coordinator, index, StateOperation::Delete), Ok(None)));
    assert_eq!((coordinator.snapshots().count(), memory.used_bytes()), (0, 0));
}
