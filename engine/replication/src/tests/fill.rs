//! Tests when a new replica starts to copy, and when it may hold back the high watermark or join the ISR.

use super::plans::{Case, FALLBACK};
use super::*;
use crate::limits::FILL_OBJECT_BYTES;
use crate::{FillStart, ReplicaFill, ResponseBudget};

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

/// Runs one period for each element of `copied_max`, and returns the size of the window in each period.
///
/// In a period, the leader appends the bytes of `appended_objects` fill objects. The replica copies the objects of its
/// window, up to that period's element of `copied_max`.
fn windows<const N: usize>(memory_objects: Option<usize>, appended_objects: u64, copied_max: [i64; N]) -> [i64; N] {
    let case = Case::new(1_000_000);
    let object_bytes = u32::try_from(FILL_OBJECT_BYTES).unwrap();
    let mut fill = ReplicaFill::new(OTHER);
    assert_eq!(fill.check_start(&fetch(OTHER, (1, 1), 0), || Some(at(0)), ms(0)), FillStart::Proceed);
    let mut copied = 0;
    let mut periods = 0..;
    copied_max.map(|copied_max| {
        let period = periods.next().unwrap();
        let context = case.context(period * 5000);
        let _ = fill.plan(&fetch(OTHER, (1, 1), copied), context, &mut ResponseBudget::new(1 << 20));
        let memory_bytes = memory_objects.map(|objects| objects * FILL_OBJECT_BYTES);
        fill.keep_pace(period * appended_objects * u64::from(object_bytes), memory_bytes, FALLBACK, context.now);
        let mut uploaded = copied;
        while let Some(from) = fill.next_upload(at(1_000_000)) {
            uploaded = from.get() + 1;
            fill.on_upload_started(from..at(uploaded));
            fill.on_uploaded(IndexedSlice { raw_length: object_bytes, ..slice(1, from.get(), uploaded) });
        }
        let window = uploaded - copied;
        copied += window.min(copied_max);
        window
    })
}

#[test]
fn window_grows_until_the_replica_gains_and_direct_replication_follows_if_it_cannot() {
    assert_eq!(windows(Some(1000), 30, [100; 6]), [16, 32, 64, 64, 64, 64]);
    assert_eq!(windows(Some(40), 30, [100; 6]), [16, 32, 40, 40, 40, 40]);
    assert_eq!(windows(Some(32), 30, [100; 6]), [16, 32, 32, 32, 0, 0]);
}

#[test]
fn window_stops_growing_if_bandwidth_limits_the_replica() {
    assert_eq!(windows(Some(1000), 30, [36; 6]), [16, 32, 64, 64, 64, 64]);
    assert_eq!(windows(Some(1000), 30, [24; 9]), [16, 32, 64, 64, 64, 0, 0, 64, 64]);
}

#[test]
fn window_grows_again_when_the_bucket_becomes_slower() {
    assert_eq!(windows(Some(1000), 20, [16, 32, 18, 36]), [16, 32, 32, 64]);
}

#[test]
fn window_stays_small_if_the_replica_is_throttled_or_does_not_use_it() {
    assert_eq!(windows(None, 30, [100; 6]), [16; 6]);
    assert_eq!(windows(Some(1000), 30, [8; 6]), [16; 6]);
    assert_eq!(windows(Some(16), 30, [8; 6]), [16; 6]);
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
