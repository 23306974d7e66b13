//! Tests insertion, lookup and eviction in the WAL index (R8).

use super::super::wal_index::{InsertResult, LocalLogRange, WalIndex};
use super::*;

const BYTES: usize = 1 << 20;

fn insert(index: &mut WalIndex, slice: IndexedSlice, appended: i64) -> InsertResult {
    let epochs = one_epoch();
    let log_range = LocalLogRange { local_start: Offset::ZERO, log_end_offset: at(appended), epochs: &epochs };
    index.insert(key(), 1, slice, log_range, ms(0))
}

fn opened() -> WalIndex {
    let mut index = WalIndex::new(ME, BYTES);
    index.open(key(), 1);
    index
}

fn found(index: &WalIndex, from: i64) -> Vec<(i64, i64)> {
    index.references_from(key(), at(from)).map(|slice| (slice.base.get(), slice.next.get())).collect()
}

#[test]
fn slices_published_out_of_order_are_returned_in_order() {
    let mut index = opened();
    assert_eq!(insert(&mut index, slice(2, 10, 20), 30), InsertResult::Inserted);
    assert_eq!(found(&index, 0), []);
    assert_eq!(insert(&mut index, slice(1, 0, 10), 30), InsertResult::Inserted);
    assert_eq!(insert(&mut index, slice(3, 20, 30), 30), InsertResult::Inserted);
    assert_eq!(found(&index, 0), [(0, 10), (10, 20), (20, 30)]);
    assert_eq!(found(&index, 15), [(10, 20), (20, 30)], "the first slice contains the fetch offset");
    assert_eq!(found(&index, 30), []);
}

#[test]
fn partition_keeps_no_memory_after_its_slices_have_expired() {
    let mut index = opened();
    for (sequence, base) in (1..=5_000).zip((0..).step_by(10)) {
        assert_eq!(insert(&mut index, slice(sequence, base, base + 10), base + 10), InsertResult::Inserted);
    }
    assert!(index.capacity(key()) > 500);
    index.expire(ms(3_600_000));
    assert_eq!(index.capacity(key()), 0);
}

#[test]
fn lookup_stops_at_a_gap() {
    let mut index = opened();
    insert(&mut index, slice(1, 0, 10), 40);
    insert(&mut index, slice(3, 20, 30), 40);
    assert_eq!(found(&index, 5), [(0, 10)]);
    assert_eq!(found(&index, 10), []);
    assert_eq!(index.next_indexed_offset(key(), at(10)), Some(at(20)));
    assert_eq!(index.next_indexed_offset(key(), at(30)), None);
}

#[test]
fn slice_is_indexed_only_if_local_log_has_it_in_that_epoch() {
    let mut index = opened();
    assert_eq!(insert(&mut index, slice(1, 0, 10), 9), InsertResult::NotInLog);
    let mut old = slice(1, 0, 10);
    old.leader_epoch = LeaderEpoch::new(2);
    assert_eq!(insert(&mut index, old, 10), InsertResult::NotInLog);
    let epochs = EpochCache::of(&[(2, 0), (3, 5)]);
    let log_range = LocalLogRange { local_start: at(1), log_end_offset: at(10), epochs: &epochs };
    for (base, next, epoch, holds) in
        [(1, 5, 2, true), (0, 5, 2, false), (1, 6, 2, false), (5, 10, 3, true), (4, 10, 3, false), (5, 10, 4, false)]
    {
        assert_eq!(log_range.contains(at(base), at(next), LeaderEpoch::new(epoch)), holds, "{base}..{next} at {epoch}");
    }
    assert_eq!(insert(&mut index, slice(1, 0, 10), 10), InsertResult::Inserted);
    assert_eq!(insert(&mut index, slice(2, 5, 15), 20), InsertResult::Overlapping);
}

#[test]
fn truncation_removes_slices_and_stale_generations_are_rejected() {
    let mut index = opened();
    insert(&mut index, slice(1, 0, 10), 30);
    insert(&mut index, slice(2, 10, 20), 30);
    index.truncate_from_end(key(), at(15));
    assert_eq!(found(&index, 0), [(0, 10)]);
    index.open(key(), 2);
    assert_eq!(insert(&mut index, slice(3, 10, 20), 30), InsertResult::Stale);
}

#[test]
fn oldest_slices_are_evicted_at_budget_despite_truncation() {
    let mut index = WalIndex::new(ME, 4096);
    index.open(key(), 1);
    for number in 0..1000 {
        let base = i64::try_from(number).expect("should fit in i64") * 10;
        assert_eq!(insert(&mut index, slice(number, base, base + 10), 10_000), InsertResult::Inserted);
        if number == 500 {
            index.truncate_from_end(key(), at(5000));
            assert_eq!(insert(&mut index, slice(number, 5000, 5010), 10_000), InsertResult::Inserted);
        }
        assert!(index.bytes() <= 4096);
    }
    let kept = found(&index, 9990 - 50);
    assert_eq!(kept.last(), Some(&(9990, 10_000)));
    assert_eq!(found(&index, 0), []);
}

#[test]
fn slices_expire_before_their_objects_are_deleted() {
    let mut index = opened();
    let epochs = one_epoch();
    let log_range = LocalLogRange { local_start: Offset::ZERO, log_end_offset: at(100), epochs: &epochs };
    index.insert(key(), 1, slice(1, 0, 10), log_range, ms(1000));
    index.insert(key(), 1, slice(2, 10, 20), log_range, ms(2000));
    index.expire(ms(2000));
    assert_eq!(found(&index, 0), []);
    assert_eq!(found(&index, 10), [(10, 20)]);
}
