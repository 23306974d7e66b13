//! Tests for locks, acknowledgements and the limits of a fetch.

use sakia_metrics::LimitGauge;

use super::*;

#[test]
fn members_get_different_records_and_only_the_holder_acknowledges() {
    let mut harness = Harness::with_batches(CONFIG, &[10, 10, 10]);
    assert_eq!(harness.fetch(1, budget(15)), [(0, 20, 1)]);
    assert_eq!(harness.fetch(2, budget(15)), [(20, 30, 1)]);
    assert_eq!(harness.fetch(3, budget(15)), []);
    assert_eq!(harness.acknowledge(2, &[(19..30, ACCEPT)]), Some(ErrorCode::InvalidRecordState));
    assert_eq!(harness.acknowledge(2, &[(20..31, ACCEPT)]), Some(ErrorCode::InvalidRequest));
    assert_eq!(harness.acknowledge(2, &[(20..30, ACCEPT)]), None);
    assert_eq!(harness.acknowledge(2, &[(20..30, ACCEPT)]), Some(ErrorCode::InvalidRecordState));
    assert_eq!((harness.stored_start(), harness.stored(0).complete_count()), (0, 10));
    assert_eq!(harness.acknowledge(1, &[(0..5, GAP), (5..8, REJECT), (8..20, ACCEPT)]), None);
    assert_eq!(harness.stored(0), ShareState::starting_at(Some(Offset::new(30))));
}

#[test]
fn invalid_acknowledgement_undoes_the_others_of_its_partition() {
    let mut harness = Harness::with_batches(CONFIG, &[10, 10]);
    harness.fetch(1, budget(10));
    harness.fetch(2, budget(10));
    assert_eq!(harness.acknowledge(1, &[(0..10, ACCEPT), (12..13, ACCEPT)]), Some(ErrorCode::InvalidRecordState));
    assert_eq!(harness.acknowledge(1, &[(0..10, RELEASE)]), None);
    assert_eq!(harness.fetch(2, budget(10)), [(0, 10, 2)]);
}

#[test]
fn malformed_acknowledgements_are_rejected() {
    let parse = |batches: &[(i64, i64, &[i8])], may_renew| parse_acknowledgements(batches.iter().copied(), may_renew);
    let cases: [&[(i64, i64, &[i8])]; 8] = [
        &[(3, 2, &[1])],
        &[(-1, 2, &[1])],
        &[(0, i64::MAX, &[1])],
        &[(0, 2, &[])],
        &[(0, 2, &[1, 1])],
        &[(0, 0, &[5])],
        &[(0, 1, &[1, RENEW])],
        &[(0, 5, &[1]), (5, 6, &[1])],
    ];
    for batches in cases {
        assert_eq!(parse(batches, false), Err(ErrorCode::InvalidRequest), "{batches:?}");
    }
    let parsed = parse(&[(0, 2, &[1, 1, RENEW]), (3, 9, &[RENEW]), (11, 11, &[RENEW])], true).unwrap();
    let runs: Vec<_> = parsed.iter().map(|it| (it.offsets.start.get(), it.offsets.end.get(), it.kind)).collect();
    assert_eq!(
        runs,
        [(0, 2, AcknowledgeType::Accept), (2, 10, AcknowledgeType::Renew), (11, 12, AcknowledgeType::Renew)]
    );
}

#[test]
fn fetch_limits_cut_between_batches_unless_the_record_limit_is_strict() {
    let mut harness = Harness::with_batches(CONFIG, &[10; 10]);
    assert_eq!(harness.fetch(1, record_limit(3)), [(0, 3, 1)]);
    assert_eq!(harness.fetch(2, record_limit(12)), [(3, 15, 1)]);
    assert_eq!(harness.fetch(3, budget(1)), [(15, 20, 1)]);
    assert_eq!(harness.fetch(4, FetchBudget { bytes: 1, ..budget(500) }), [(20, 30, 1)]);
    assert_eq!(harness.fetch(5, FetchBudget { bytes: 2500, ..budget(500) }), [(30, 50, 1)]);
    assert_eq!(
        harness.fetch(6, FetchBudget { range_records: 15, ..budget(500) }),
        [(50, 70, 1), (70, 90, 1), (90, 100, 1)]
    );
}

#[test]
fn lock_expires_unless_it_is_renewed() {
    let mut harness = Harness::with_batches(CONFIG, &[10]);
    harness.fetch(1, budget(10));
    harness.advance(20);
    assert_eq!(harness.acknowledge(1, &[(5..10, RENEW)]), None);
    harness.advance(10);
    assert_eq!(harness.acknowledge(1, &[(0..1, ACCEPT)]), Some(ErrorCode::InvalidRecordState));
    assert_eq!(harness.fetch(2, budget(10)), [(0, 5, 2)]);
    harness.leader.set_config(DeliveryConfig { allows_renewal: false, ..CONFIG });
    assert_eq!(harness.acknowledge(1, &[(5..10, RENEW)]), Some(ErrorCode::InvalidRecordState));
    harness.advance(20);
    assert_eq!(harness.fetch(2, budget(10)), [(5, 10, 2)]);
}

#[test]
fn stuck_record_stops_the_partition_at_the_limit_on_locks() {
    let mut harness = Harness::with_batches(DeliveryConfig { max_locks: 25, ..CONFIG }, &[10; 5]);
    assert_eq!(harness.fetch(1, record_limit(1)), [(0, 1, 1)]);
    assert_eq!(harness.fetch(2, budget(500)), [(1, 30, 1)]);
    harness.acknowledge(2, &[(1..29, ACCEPT), (29..30, RELEASE)]);
    assert_eq!(harness.fetch(2, budget(500)), [(29, 30, 2)]);
    assert_eq!(harness.fetch(2, budget(500)), []);
    harness.acknowledge(1, &[(0..1, ACCEPT)]);
    assert_eq!(harness.fetch(2, budget(500)), [(30, 50, 1)]);
}

#[test]
fn record_that_always_fails_is_isolated_and_goes_to_the_dead_letter_queue() {
    let config = DeliveryConfig { delivery_limit: 10, has_dead_letter_queue: true, ..CONFIG };
    let mut harness = Harness::with_batches(config, &[512]);
    let mut sizes = Vec::new();
    for count in 1..=10 {
        let [(0, end, delivery_count)] = harness.fetch(1, budget(512))[..] else { panic!("attempt {count}") };
        assert_eq!(delivery_count, count);
        sizes.push(end);
        harness.acknowledge(1, &[(0..end, RELEASE)]);
    }
    assert_eq!(sizes, [512, 512, 512, 512, 512, 256, 128, 64, 32, 1]);
    assert_eq!(harness.fetch(1, budget(512)), [(1, 2, 10)]);
    harness.acknowledge(1, &[(1..2, REJECT)]);
    let letters =
        harness.dead_letters.iter().map(|(_, it)| (it.offsets.start.get(), it.delivery_count, it.is_rejected));
    assert_eq!(letters.collect::<Vec<_>>(), [(0, 10, false), (1, 10, true)]);
    assert_eq!(harness.stored_start(), 2);
}

#[test]
fn next_leader_finishes_a_dead_letter_and_repeats_only_what_was_not_acknowledged() {
    let config = DeliveryConfig { has_dead_letter_queue: true, ..CONFIG };
    let mut harness = Harness::with_batches(config, &[10]);
    harness.fetch(1, budget(10));
    let request = harness.request(1, &[(0..2, REJECT), (4..6, ACCEPT), (6..8, RELEASE)], None);
    harness.submit(request);
    harness.poll();
    assert_eq!(harness.commands.len(), 1, "the dead letters must wait until the rejection is stored");
    let write = harness.commands.pop_front().unwrap();
    harness.execute(write);
    harness.change_leader(config);
    assert_eq!(harness.fetch(2, budget(10)), [(2, 4, 1), (6, 8, 2), (8, 10, 1)]);
    assert_eq!((harness.dead_letters.len(), harness.stored_start()), (1, 2));
}

#[test]
fn aborted_compacted_and_deleted_records_are_passed() {
    let mut harness = Harness::with_batches(CONFIG, &[10, 10, 10]);
    harness.logs[0].append_transaction(5, true);
    harness.logs[0].append_transaction(5, false);
    harness.logs[0].batches.remove(1);
    harness.logs[0].start = 4;
    assert_eq!(harness.fetch(1, budget(500)), [(4, 10, 1), (20, 30, 1), (35, 42, 1)]);
    harness.acknowledge(1, &[(4..10, ACCEPT), (20..30, RELEASE), (35..42, ACCEPT)]);
    harness.logs[0].batches.remove(1);
    assert_eq!(harness.fetch(1, budget(500)), []);
    assert_eq!(harness.stored_start(), 42);
}

#[test]
fn acknowledgement_is_confirmed_only_when_it_is_stored_and_waiting_ones_share_a_write() {
    let mut harness = Harness::with_batches(CONFIG, &[1; 10]);
    (0..10).for_each(|member| assert_eq!(harness.fetch(member, budget(1)).len(), 1));
    harness.are_writes_paused = true;
    harness.writes = 0;
    let acknowledge =
        |member: u32| harness.send(member.into(), &[(member.into()..i64::from(member) + 1, ACCEPT)], None);
    let tickets: Vec<_> = (0..10).map(acknowledge).collect();
    assert!(harness.responses.is_empty());
    harness.are_writes_paused = false;
    harness.settle();
    assert!(tickets.into_iter().all(|ticket| harness.take(ticket).unwrap().acknowledge_error.is_none()));
    assert_eq!((harness.writes, harness.stored_start()), (2, 10));
}

#[test]
fn failed_write_pauses_deliveries_and_a_repeated_acknowledgement_still_waits() {
    let mut harness = Harness::with_batches(CONFIG, &[10, 10]);
    harness.fetch(1, budget(10));
    harness.are_writes_paused = true;
    let first = harness.send(1, &[(0..10, ACCEPT)], None);
    harness.fail_write();
    assert_eq!(harness.take(first).unwrap().acknowledge_error, Some(ErrorCode::CoordinatorNotAvailable));
    assert_eq!(harness.fetch(2, budget(10)), []);
    let second = harness.send(1, &[(0..10, ACCEPT)], None);
    assert_eq!(harness.take(second), None);
    harness.are_writes_paused = false;
    assert_eq!(harness.fetch(2, budget(10)), [(10, 20, 1)]);
    assert_eq!(harness.take(second).unwrap().acknowledge_error, None);
}

#[test]
fn leader_with_outdated_state_is_fenced_and_loads_it_again() {
    let mut harness = Harness::with_batches(CONFIG, &[10, 10]);
    harness.fetch(1, budget(10));
    let reset = StateOperation::Initialize { state_epoch: 2, start_offset: Some(Offset::new(15)) };
    call(&mut harness.coordinator, 0, reset).unwrap();
    assert_eq!(harness.acknowledge(1, &[(0..10, ACCEPT)]), Some(ErrorCode::NotLeaderOrFollower));
    assert_eq!(harness.fetch(1, budget(10)), [(15, 20, 1)]);

    // A new session gets nothing from the position before a reset.
    harness.acknowledge(1, &[(15..20, ACCEPT)]);
    harness.append(0, 10);
    let reset = StateOperation::Initialize { state_epoch: 3, start_offset: Some(Offset::ZERO) };
    call(&mut harness.coordinator, 0, reset).unwrap();
    harness.are_writes_paused = true;
    assert_eq!(harness.fetch(2, budget(10)), []);
    harness.are_writes_paused = false;
    harness.settle();
    assert_eq!(harness.fetch(2, budget(10)), [(0, 10, 1)]);
}

#[test]
fn group_without_memory_goes_on_with_one_batch_at_a_time() {
    let memory = StateBudget::new(64_000, LimitGauge::default());
    let mut harness = Harness::with_batches(CONFIG, &[10; 300]);
    harness.leader = ShareGroupLeader::new(CONFIG, memory.clone());
    assert_eq!(harness.fetch(1, budget(500)), [(0, 500, 1)]);
    assert_eq!(harness.fetch(1, budget(500)), []);
    let mut charge = memory.empty_charge();
    harness.acknowledge(1, &[(0..500, ACCEPT)]);
    charge.resize(60_000);
    assert_eq!(harness.fetch(1, budget(500)), [(500, 510, 1)]);
    let ticket = harness.send(2, &[], Some(fetching(budget(1))));
    assert_eq!(harness.responses[&ticket], Err(ErrorCode::ShareSessionLimitReached));
    harness.leader.on_connection_closed(1);
    harness.settle();
    assert!(harness.leader.is_unused());
    assert_eq!(memory.used_bytes(), charge.bytes());
}

#[test]
fn huge_batch_is_not_acquired_as_a_whole() {
    let mut harness = Harness::with_batches(CONFIG, &[20_000]);
    assert_eq!(harness.fetch(1, budget(500)), [(0, 16_884, 1)]);
    assert_eq!(harness.fetch(2, budget(500)), []);
}
