//! Tests when a new replica starts to copy, and when it may hold back the high watermark or join the ISR.

use super::*;
use crate::{FillStart, ReplicaFill};

#[test]
fn replica_skips_to_the_first_known_target_and_does_not_chase_later_ones() {
    let mut fill = ReplicaFill::new(OTHER);
    let mut check =
        |offset, target: Option<i64>| fill.check_start(&fetch(OTHER, (1, 1), offset), || target.map(at), ms(0));
    assert_eq!(check(0, None), FillStart::Wait);
    assert_eq!(check(0, Some(100)), FillStart::Skip);
    assert_eq!(check(100, Some(200)), FillStart::Proceed);
    let restarted = ReplicaFetch { broker_epoch: Some(BrokerEpoch::new(999)), ..fetch(OTHER, (1, 1), 0) };
    assert_eq!(fill.check_start(&restarted, || Some(at(200)), ms(0)), FillStart::Skip);
}

#[test]
fn replica_may_step_back_to_the_batch_that_contains_the_target() {
    let mut fill = ReplicaFill::new(OTHER);
    let check = |offset| fill.check_start(&fetch(OTHER, (1, 1), offset), || Some(at(150)), ms(0));
    assert_eq!([0, 150, 148].map(check), [FillStart::Skip, FillStart::Proceed, FillStart::Proceed]);
}

#[test]
fn replica_that_cannot_skip_proceeds_after_a_timeout_that_runs_only_while_it_fetches() {
    let mut fill = ReplicaFill::new(OTHER);
    let mut check = |now| fill.check_start(&fetch(OTHER, (1, 1), 0), || Some(at(100)), ms(now));
    assert_eq!([0, 60_000].map(&mut check), [FillStart::Skip; 2]);
    assert_eq!((60_100..80_000).step_by(100).find(|now| check(*now) == FillStart::Proceed), Some(69_000));
}

/// Returns a leader with 100 records and an out-of-sync follower that first fetches at time 0 and reaches those
/// records after `delay_ms`, when the leader has 200.
fn leader_with_trailing_follower(ack_rule: AckRule, delay_ms: u64) -> LeaderState {
    let mut leader = LeaderState::new(LeaderInit { isr: vec![ME], ack_rule, ..leadership(&[OTHER], 100) }, ms(0));
    leader.on_follower_fetch(&checked(fetch(OTHER, (1, 1), 0), &leader, 100), ms(0));
    leader.on_written(at(200), ms(delay_ms));
    leader.on_follower_fetch(&checked(fetch(OTHER, (1, 2), 100), &leader, 200), ms(delay_ms));
    leader
}

#[test]
fn high_watermark_waits_only_for_a_candidate_that_is_close() {
    let high_watermark = |delay_ms| {
        let mut leader = leader_with_trailing_follower(AckRule::Replicas, delay_ms);
        assert_eq!(leader.maybe_expand_isr(ms(delay_ms)), None);
        leader.on_written(at(300), ms(delay_ms));
        leader.high_watermark()
    };
    assert_eq!([100, 10_000].map(high_watermark), [at(200), at(300)]);
}

#[test]
fn follower_in_object_mode_joins_the_isr_when_it_is_close_unless_it_has_lost_its_log() {
    let rule = AckRule::Objects { uploaded_offset: at(200) };
    let joins = |delay_ms| leader_with_trailing_follower(rule, delay_ms).maybe_expand_isr(ms(delay_ms)).is_some();
    assert_eq!([100, 10_000].map(joins), [true, false]);
    let mut leader = leader_with_trailing_follower(rule, 100);
    leader.on_follower_fetch(&checked(fetch(OTHER, (2, 3), 0), &leader, 200), ms(200));
    assert_eq!(leader.maybe_expand_isr(ms(200)), None);
}
