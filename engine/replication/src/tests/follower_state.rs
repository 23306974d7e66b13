//! Tests the follower state (ordering, buffer limits and high watermark) and follower fetching.

use bytes::Bytes;

use super::super::follower::{
    BatchSpan, DropReason, FetchedSlice, FollowerInit, FollowerState, OfferResult, SliceMismatch, first_needed,
};
use super::super::follower_fetching::preferred_replica;
use super::super::limits::InFlightLimit;
use super::*;

fn following(end: i64) -> FollowerState {
    FollowerState::new(FollowerInit {
        leader: ME,
        leader_epoch: EPOCH,
        generation: 5,
        log_end_offset: at(end),
        written_offset: at(end),
        high_watermark: at(end),
    })
}

fn part(base: i64, next: i64) -> FetchedSlice {
    FetchedSlice {
        generation: 5,
        slice_epoch: Some(EPOCH),
        base: at(base),
        next: at(next),
        bytes: Bytes::from_static(b"batches"),
    }
}

#[test]
fn out_of_order_slices_are_buffered() {
    let mut follower = following(10);
    assert_eq!(follower.offer(part(30, 40)), OfferResult::Buffered);
    assert_eq!(follower.offer(part(20, 30)), OfferResult::Buffered);
    assert_eq!(follower.offer(part(20, 30)), OfferResult::Dropped(DropReason::AlreadyBuffered));
    assert_eq!(follower.take_ready(), None);
    assert_eq!(follower.offer(part(10, 20)), OfferResult::Append(part(10, 20)));
    follower.on_appended(at(20));
    assert_eq!(follower.take_ready(), Some(part(20, 30)));
    follower.on_appended(at(30));
    assert_eq!(follower.take_ready(), Some(part(30, 40)));
    follower.on_appended(at(40));
    assert_eq!(follower.take_ready(), None);
    assert_eq!(follower.buffered_bytes(), 0);
}

#[test]
fn reordered_and_duplicated_slices_are_appended_once() {
    for seed in 0..300 {
        let mut rng = TestRng::new(seed);
        let mut follower = following(0);
        let mut log = Vec::new();
        let mut parts: Vec<i64> = (0..20).chain(0..20).collect();
        while !parts.is_empty() {
            let number = parts.swap_remove(rng.below(parts.len()));
            let mut next = match follower.offer(part(number * 5, number * 5 + 5)) {
                OfferResult::Append(slice) => Some(slice),
                _ => None,
            };
            while let Some(slice) = next {
                let end = log.len();
                let from = usize::try_from(slice.base.get()).expect("should fit in usize");
                let to = usize::try_from(slice.next.get()).expect("should fit in usize");
                assert!(from <= end, "a gap, seed {seed}");
                log.extend(end.max(from)..to);
                follower.on_appended(slice.next);
                next = follower.take_ready();
            }
        }
        assert_eq!(log, (0..100).collect::<Vec<_>>(), "seed {seed}");
    }
}

#[test]
fn slices_of_other_generation_or_epoch_are_dropped() {
    let mut follower = following(10);
    let mut stale = part(10, 20);
    stale.generation = 4;
    assert_eq!(follower.offer(stale), OfferResult::Dropped(DropReason::Stale));
    let mut foreign = part(10, 20);
    foreign.slice_epoch = Some(LeaderEpoch::new(2));
    assert_eq!(follower.offer(foreign), OfferResult::Dropped(DropReason::OtherEpoch));
    assert_eq!(follower.offer(part(0, 10)), OfferResult::Dropped(DropReason::AlreadyAppended));
    assert_eq!(follower.offer(part(5, 20)), OfferResult::Append(part(5, 20)));
    follower.on_truncated(at(3), 6);
    assert_eq!(follower.offer(part(3, 9)), OfferResult::Dropped(DropReason::Stale));
    assert_eq!((follower.written_offset(), follower.high_watermark()), (at(3), at(3)));
}

#[test]
fn reorder_buffer_is_bounded_in_count_and_bytes() {
    let mut follower = following(0);
    let mut number = 0;
    let mut base = 10;
    while follower.offer(part(base, base + 1)) == OfferResult::Buffered {
        base += 1;
        number += 1;
    }
    assert_eq!(number, 256);
    let mut follower = following(0);
    let large = FetchedSlice { bytes: Bytes::from(vec![0; InFlightLimit::MIN.bytes + 1]), ..part(10, 20) };
    assert_eq!(follower.offer(large.clone()), OfferResult::Buffered);
    let second = FetchedSlice { base: at(20), next: at(30), ..large };
    assert_eq!(follower.offer(second.clone()), OfferResult::BufferFull);
    assert_eq!(follower.with_in_flight_limit(InFlightLimit::new(40 << 20)).offer(second), OfferResult::Buffered);
}

#[test]
fn high_watermark_is_minimum_of_leader_value_and_written_offset() {
    let mut follower = following(10);
    assert_eq!(follower.on_leader_watermarks(at(30), at(2)), None);
    follower.on_appended(at(40));
    assert_eq!(follower.on_written(at(25)), Some(at(25)));
    assert_eq!(follower.on_written(at(40)), Some(at(30)));
    assert_eq!(follower.on_leader_watermarks(at(20), at(1)), None, "a stale response is ignored");
    assert_eq!(follower.leader_log_start(), Some(at(2)));
}

#[test]
fn records_replacing_truncated_ones_are_not_committed() {
    let mut follower = following(10);
    follower.on_truncated(at(5), 6);
    follower.on_appended(at(12));
    assert_eq!(follower.on_written(at(12)), None, "the uncleanly elected leader has not reported a high watermark");
    assert_eq!(follower.on_leader_watermarks(at(7), at(0)), Some(at(7)));
}

#[test]
fn fallback_lasts_until_batch_after_last_failure_is_written() {
    let mut follower = following(10);
    follower.request_fallback();
    assert_eq!(follower.fallback_until(), Some(at(11)));
    follower.on_appended(at(30));
    follower.request_fallback();
    assert_eq!(follower.fallback_until(), Some(at(31)));
    follower.on_written(at(30));
    assert_eq!(follower.fallback_until(), Some(at(31)));
    follower.on_appended(at(31));
    follower.on_written(at(31));
    assert_eq!(follower.fallback_until(), None);
}

#[test]
fn existing_batches_are_skipped_and_the_rest_must_be_contiguous() {
    let span = |base, next| BatchSpan { base: at(base), next: at(next), leader_epoch: EPOCH };
    let batches = [span(0, 5), span(5, 8), span(8, 12)];
    assert_eq!(first_needed(batches, at(0), Some(EPOCH)), Ok(0));
    assert_eq!(first_needed(batches, at(8), Some(EPOCH)), Ok(2));
    assert_eq!(first_needed(batches, at(12), Some(EPOCH)), Ok(3));
    let inside = first_needed(batches, at(6), Some(EPOCH));
    assert_eq!(inside, Err(SliceMismatch::Base { base: at(5), next: at(8), end: at(6) }));
    let gap = first_needed([span(0, 5), span(6, 8)], at(0), None);
    assert_eq!(gap, Err(SliceMismatch::Base { base: at(6), next: at(8), end: at(5) }));
    let other = first_needed(batches, at(0), Some(LeaderEpoch::new(2)));
    assert_eq!(other, Err(SliceMismatch::Epoch { base: at(0), found: EPOCH, slice: LeaderEpoch::new(2) }));
}

#[test]
fn preferred_replica_is_in_rack_in_sync_and_has_the_offset() {
    let mut leader = LeaderState::new(leadership(&[OTHER, THIRD], 100), ms(0));
    for (broker, end) in [(OTHER, 80), (THIRD, 90)] {
        let request = checked(fetch(broker, (1, 1), end), &leader, 100);
        leader.on_follower_fetch(&request, ms(1));
    }
    let rack = |broker: BrokerId| if broker == ME { Some("a") } else { Some("b") };
    let to = |leader: &LeaderState, consumer: &str, fetch_offset: i64| {
        preferred_replica(leader, consumer, Some("a"), at(fetch_offset), rack)
    };
    assert_eq!(to(&leader, "b", 80), Some(THIRD), "the highest end offset wins");
    assert_eq!(to(&leader, "b", 95), None, "no replica in the rack has the offset");
    assert_eq!(to(&leader, "a", 50), None);
    assert_eq!(to(&leader, "c", 50), None);
    leader.on_broker_change(THIRD, None);
    assert_eq!(to(&leader, "b", 80), Some(OTHER));
}

#[test]
fn follower_fetches_only_after_earlier_records_are_written() {
    let mut follower = FollowerState::new(FollowerInit {
        leader: ME,
        leader_epoch: EPOCH,
        generation: 5,
        log_end_offset: at(20),
        written_offset: at(10),
        high_watermark: at(10),
    });
    assert!(!follower.can_fetch());
    follower.on_written(at(15));
    assert!(!follower.can_fetch(), "a fetch at 15 would not check 15..20 for divergence");
    follower.on_written(at(20));
    assert!(follower.can_fetch());
    follower.on_truncated(at(12), 6);
    follower.on_appended(at(30));
    assert!(follower.can_fetch(), "records from the current leader need no divergence check");
}

#[test]
fn follower_serves_nothing_until_current_leader_reports_high_watermark() {
    let mut follower = following(10);
    assert_eq!(follower.high_watermark(), at(10));
    assert_eq!(follower.readable_end(), None);
    assert_eq!(follower.on_leader_watermarks(at(4), at(0)), None);
    assert_eq!(follower.readable_end(), Some(at(4)), "an unclean election may have discarded the rest");
    assert_eq!(follower.on_leader_watermarks(at(20), at(0)), None);
    assert_eq!(follower.readable_end(), Some(at(10)), "reads are capped at the written offset");
    follower.on_truncated(at(8), 6);
    assert_eq!(follower.readable_end(), None);
}
