use usize_cast::FromUsize;

use super::*;
use crate::testing::{followed_by, key, plan, range};

const MS: Duration = Duration::from_millis(1);

fn packer() -> Packer {
    Packer::new(PackerConfig {
        upload_bytes: 1000,
        interval: 10 * MS,
        delay_max: 100 * MS,
        object_bytes_max: 3000,
        queue_bytes_max: 10_000,
    })
}

/// Builds a range of exactly `length` bytes.
fn sized(partition: i32, offset: i64, length: usize) -> ReadyRange {
    range(key(1, partition), offset..offset + 1, length - 61)
}

fn offer(packer: &mut Packer, range: ReadyRange, now: Duration) {
    assert!(matches!(packer.offer(range, now), EnqueueResult::Accepted));
}

#[test]
fn empty_queue_is_never_due() {
    let mut packer = packer();
    assert_eq!(packer.due(100 * MS), None);
    assert!(packer.freeze(100 * MS, 4).is_none());
}

#[test]
fn object_is_due_at_the_end_of_a_burst() {
    let mut packer = packer();
    offer(&mut packer, sized(0, 0, 100), 50 * MS);
    offer(&mut packer, sized(0, 1, 100), 50 * MS + MS / 2);
    assert_eq!(packer.due(51 * MS), Some(MS / 2));
    assert!(packer.freeze(51 * MS, 4).is_none());
    let plan = packer.freeze(52 * MS, 4).expect("due");
    assert_eq!((plan.oldest_at, plan.bytes), (50 * MS, 200));
    assert_eq!(packer.due(60 * MS), None);
    assert_eq!(packer.queued_bytes(), 0);
}

#[test]
fn only_objects_below_the_upload_threshold_use_up_the_early_uploads() {
    let mut packer = packer();
    let mut wait = |offset, length| {
        offer(&mut packer, sized(0, offset, length), Duration::ZERO);
        let due = packer.due(Duration::ZERO).expect("a range is queued");
        assert!(packer.freeze(due, 1).is_some());
        due
    };
    assert!((0..10).all(|offset| wait(offset, 1000).is_zero()));
    assert_eq!([10, 11, 12, 13, 14].map(|offset| wait(offset, 100)), [MS, MS, MS, MS, 10 * MS]);
}

#[test]
fn object_is_due_early_at_upload_threshold() {
    let mut packer = packer();
    offer(&mut packer, sized(0, 0, 999), Duration::ZERO);
    assert_eq!(packer.due(Duration::ZERO), Some(MS));
    offer(&mut packer, sized(1, 0, 61), Duration::ZERO);
    assert_eq!(packer.due(Duration::ZERO), Some(Duration::ZERO));
    assert_eq!(packer.freeze(Duration::ZERO, 1).expect("due").bytes, 1060);
}

#[test]
fn object_grows_to_size_limit_while_no_put_slot_is_free() {
    let mut packer = packer();
    for offset in 0..8 {
        offer(&mut packer, sized(0, offset, 500), Duration::ZERO);
    }
    assert!(packer.freeze(20 * MS, 0).is_none());
    assert_eq!(packer.freeze(20 * MS, 1).expect("due").bytes, 3000);
    assert_eq!(packer.freeze(20 * MS, 1).expect("due").bytes, 1000);
    assert!(packer.freeze(20 * MS, 1).is_none());
}

#[test]
fn backlog_is_divided_into_full_objects_among_the_free_slots() {
    for (slots, expected) in [(1, &[3000, 1500][..]), (2, &[2250, 2250]), (9, &[1000, 1000, 1250, 1250])] {
        let mut packer = packer();
        (0..18).for_each(|offset| offer(&mut packer, sized(0, offset, 250), Duration::ZERO));
        let free_slots = (1..=slots).rev().chain([1]);
        let sizes = free_slots.filter_map(|free| packer.freeze(Duration::ZERO, free)).map(|plan| plan.bytes);
        assert_eq!(sizes.collect::<Vec<_>>(), expected);
    }
}

#[test]
fn slowdown_delays_only_objects_that_are_not_full_and_only_up_to_the_limit() {
    let mut packer = packer();
    offer(&mut packer, sized(0, 0, 1500), Duration::ZERO);
    let mut due = |full_bytes, extra_wait| {
        packer.set_batching(10 * MS, Pace { full_bytes, extra_wait });
        packer.due(Duration::ZERO).expect("a range is queued")
    };
    assert_eq!([due(1500, 30 * MS), due(2000, 30 * MS), due(2000, 310 * MS)], [Duration::ZERO, 31 * MS, 100 * MS]);
}

#[test]
fn oversized_range_becomes_its_own_object() {
    let mut packer = packer();
    offer(&mut packer, sized(0, 0, 100), Duration::ZERO);
    offer(&mut packer, sized(1, 0, 5000), Duration::ZERO);
    offer(&mut packer, sized(2, 0, 100), Duration::ZERO);
    let sizes: Vec<_> = std::iter::from_fn(|| packer.freeze(20 * MS, 1)).map(|plan| plan.bytes).collect();
    assert_eq!(sizes, [100, 5000, 100]);
}

#[test]
fn full_queue_rejects_range() {
    let mut packer = packer();
    for offset in 0..10 {
        offer(&mut packer, sized(i32::try_from(offset).unwrap(), offset, 1000), Duration::ZERO);
    }
    let EnqueueResult::Full(back) = packer.offer(sized(7, 3, 61), Duration::ZERO) else { panic!("the queue is full") };
    assert_eq!((back.key, back.base), (key(1, 7), Offset::new(3)));
    assert_eq!((packer.queued_bytes(), packer.queued_ranges()), (10_000, 10));
}

#[test]
fn partition_cannot_use_more_of_queue_than_remains_free() {
    let mut packer = packer();
    let taken = (0..10)
        .take_while(|offset| matches!(packer.offer(sized(0, *offset, 1000), Duration::ZERO), EnqueueResult::Accepted));
    assert_eq!(taken.count(), 5);
    offer(&mut packer, sized(1, 0, 2000), Duration::ZERO);
    while packer.freeze(20 * MS, 1).is_some() {}
    offer(&mut packer, sized(0, 5, 1000), 20 * MS);
}

#[test]
fn merges_adjacent_ranges_and_combines_checksums() {
    let ranges = vec![range(key(1, 0), 5..7, 30), range(key(2, 0), 0..1, 10), range(key(1, 0), 7..8, 40)];
    let whole = [ranges[0].bytes.clone(), ranges[2].bytes.clone()].concat();
    let plan = plan(ranges);
    assert_eq!(plan.slices.len(), 2);
    let slice = &plan.slices[0];
    assert_eq!((slice.base, slice.next, slice.max_timestamp_ms), (Offset::new(5), Offset::new(8), 8));
    assert_eq!(slice.parts.concat(), whole);
    assert_eq!(slice.crc32c, crc32c::crc32c(&whole));
    assert_eq!(slice.length, u64::from_usize(whole.len()));
}

#[test]
fn slice_never_spans_offset_gap_generation_or_epoch() {
    let first = || range(key(1, 0), 0..2, 0);
    let slices = |second: ReadyRange| plan(vec![first(), second]).slices.len();
    assert_eq!(slices(range(key(1, 0), 2..3, 0)), 1);
    assert_eq!(slices(range(key(1, 0), 3..4, 0)), 2);
    let mut generation = range(key(1, 0), 2..3, 0);
    generation.generation = 2;
    assert_eq!(slices(generation), 2);
    let mut epoch = range(key(1, 0), 2..3, 0);
    epoch.leader_epoch = LeaderEpoch::new(5);
    epoch.bytes = crate::testing::batch(2, 1, 5, 0).into();
    epoch.crc32c = crc32c::crc32c(&epoch.bytes);
    assert_eq!(slices(epoch), 2);
}

#[test]
#[should_panic(expected = "another leader epoch")]
fn range_with_wrong_leader_epoch_panics() {
    let mut range = range(key(1, 0), 0..1, 0);
    range.leader_epoch = LeaderEpoch::new(3);
    let _ = packer().offer(range, Duration::ZERO);
}

#[test]
fn groups_slices_by_follower_set_with_unreplicated_partitions_last() {
    let one = |topic, partition, brokers: &[i32]| followed_by(range(key(topic, partition), 0..1, 0), brokers);
    let plan = plan(vec![
        one(1, 0, &[]),
        one(1, 1, &[3]),
        one(1, 2, &[2]),
        one(1, 3, &[3, 2]),
        one(2, 0, &[2]),
        one(0, 9, &[2, 3]),
        one(1, 4, &[3]),
    ]);
    let order: Vec<_> =
        plan.slices.iter().map(|slice| (slice.key.topic_id.as_bytes()[0], slice.key.partition.get())).collect();
    assert_eq!(order, [(1, 2), (2, 0), (0, 9), (1, 3), (1, 1), (1, 4), (1, 0)]);
}

#[test]
fn preserves_partition_order_when_followers_change() {
    let early = followed_by(range(key(1, 0), 0..1, 0), &[3]);
    let late = followed_by(range(key(1, 0), 5..6, 0), &[2]);
    let plan = plan(vec![early, late]);
    let bases: Vec<_> = plan.slices.iter().map(|slice| slice.base.get()).collect();
    assert_eq!(bases, [0, 5]);
}

#[test]
fn dequeues_oldest_ranges_first() {
    let mut packer = packer();
    // One partition floods the queue, and a small range of another partition follows.
    for offset in 0..4 {
        offer(&mut packer, sized(0, offset, 1000), Duration::ZERO);
    }
    offer(&mut packer, sized(9, 0, 61), MS);
    offer(&mut packer, sized(0, 4, 1000), 2 * MS);
    let first = packer.freeze(3 * MS, 1).expect("due");
    let second = packer.freeze(3 * MS, 1).expect("due");
    assert!(first.slices.iter().all(|slice| slice.key == key(1, 0)));
    assert!(second.slices.iter().any(|slice| slice.key == key(1, 9)), "in the second object at the latest");
}

#[test]
fn removes_expired_ranges() {
    let mut packer = packer();
    offer(&mut packer, sized(0, 0, 100), 10 * MS);
    offer(&mut packer, sized(1, 0, 100), 20 * MS);
    offer(&mut packer, sized(2, 0, 100), 30 * MS);
    assert_eq!(packer.take_expired(20 * MS).len(), 2);
    assert_eq!(packer.oldest_at(), Some(30 * MS));
    assert_eq!(packer.take_expired(30 * MS).len(), 1);
    assert_eq!((packer.queued_bytes(), packer.due(Duration::ZERO)), (0, None));
}

#[test]
fn enqueue_time_never_decreases() {
    let mut packer = packer();
    offer(&mut packer, sized(0, 0, 100), 50 * MS);
    offer(&mut packer, sized(0, 1, 100), 40 * MS);
    let _ = packer.take_expired(Duration::ZERO);
    assert_eq!(packer.oldest_at(), Some(50 * MS));
}

#[test]
fn delayed_object_grows_until_full_or_max_delay() {
    let mut packer = packer();
    packer.delay_until(70 * MS);
    offer(&mut packer, sized(0, 0, 500), 10 * MS);
    assert_eq!(packer.due(10 * MS), Some(60 * MS));
    offer(&mut packer, sized(0, 1, 1500), 10 * MS);
    assert_eq!(packer.due(10 * MS), Some(60 * MS), "reaching the upload threshold does not override the delay");
    packer.delay_until(500 * MS);
    assert_eq!(packer.due(10 * MS), Some(100 * MS));
    assert!(packer.freeze(109 * MS, 4).is_none());
    offer(&mut packer, sized(0, 2, 1000), 10 * MS);
    assert_eq!(packer.freeze(10 * MS, 1).expect("a full object is not delayed").bytes, 3000);
    packer.delay_until(Duration::ZERO);
    offer(&mut packer, sized(0, 3, 500), 20 * MS);
    assert_eq!(packer.due(20 * MS), Some(MS));
}
