use std::collections::BTreeMap;

use sakia_protocol::ids::BrokerId;

use super::*;
use crate::testing::{followed_by, joined, key, object, range};
use crate::wal::frozen::FrozenObject;

fn sample() -> FrozenObject {
    object(
        3,
        vec![
            followed_by(range(key(1, 0), 10..12, 20), &[2]),
            followed_by(range(key(1, 0), 12..13, 30), &[2]),
            followed_by(range(key(2, 1), 5..6, 10), &[2, 3]),
            followed_by(range(key(3, 0), 0..9, 50), &[3]),
        ],
    )
}

fn referenced(object: &FrozenObject, broker: i32) -> ReferencedObject {
    let get_end = object.get_end(BrokerId::new(broker)).expect("the broker follows a partition in the object");
    ReferencedObject { get_end, ..ReferencedObject::whole(object.reference()) }
}

fn fetched(object: &FrozenObject, referenced: &ReferencedObject) -> Bytes {
    joined(object).slice(..referenced.get_end.into_usize())
}

#[test]
fn follower_reads_object_up_to_its_last_slice() {
    let object = sample();
    let to_two = referenced(&object, 2);
    let slices = open_object(&to_two, &fetched(&object, &to_two)).expect("valid");
    let keys: Vec<_> = slices.iter().map(|slice| slice.header.key).collect();
    assert_eq!(keys, [key(1, 0), key(2, 1)]);
    assert_eq!((slices[0].header.base, slices[0].header.next), (Offset::new(10), Offset::new(13)));
    let to_three = referenced(&object, 3);
    assert_eq!(open_object(&to_three, &fetched(&object, &to_three)).expect("valid").len(), 3);
    assert_eq!(to_three.get_end, object.reference().object_length);
}

#[test]
fn slices_share_the_download_buffer() {
    let object = sample();
    let referenced = referenced(&object, 3);
    let bytes = fetched(&object, &referenced);
    for slice in open_object(&referenced, &bytes).expect("valid") {
        let at = slice.header.start.into_usize();
        assert_eq!(slice.bytes.as_ptr(), bytes[at..].as_ptr());
    }
}

#[test]
fn skips_unneeded_slices() {
    let object = sample();
    let referenced = referenced(&object, 3);
    let bytes = fetched(&object, &referenced);
    let from =
        |offset, epoch| FollowerPosition { from: Offset::new(offset), until: None, epoch: LeaderEpoch::new(epoch) };
    let wanted = BTreeMap::from([(key(1, 0), from(12, 4)), (key(2, 1), from(6, 4)), (key(3, 0), from(0, 3))]);
    let wanted = |key: &TopicIdPartition| wanted.get(key).copied();
    let downloaded = DownloadedRanges(vec![(0, bytes.clone())]);
    let slices = select_slices(&referenced, &downloaded, wanted).and_then(SelectedSlices::open).expect("valid");
    assert_eq!(slices.len(), 1, "one slice is below the log end offset and one has a newer epoch");
    assert_eq!(slices[0].header.key, key(1, 0));
    let takes_slice = |until| {
        let position = |found: &TopicIdPartition| {
            (*found == key(1, 0)).then_some(FollowerPosition { until: Some(until), ..from(0, 4) })
        };
        select_slices(&referenced, &downloaded, position).expect("valid").headers().count() == 1
    };
    assert_eq!([slices[0].header.base, slices[0].header.next].map(takes_slice), [false, true]);
}

#[test]
fn detects_every_corrupt_byte() {
    let object = sample();
    let referenced = referenced(&object, 3);
    let bytes = fetched(&object, &referenced);
    for position in 0..bytes.len() {
        let mut corrupt = bytes.to_vec();
        corrupt[position] ^= 0x10;
        assert!(open_object(&referenced, &corrupt.into()).is_err(), "byte {position}");
    }
}

#[test]
fn rejects_response_that_is_too_short() {
    let object = sample();
    let referenced = referenced(&object, 2);
    for length in [0, 10, 31, 32, 33, referenced.get_end.into_usize() - 1] {
        let bytes = joined(&object).slice(..length);
        assert_eq!(open_object(&referenced, &bytes), Err(GetError::Incomplete));
    }
}

#[test]
fn every_plan_yields_the_referenced_slices() {
    let object = sample();
    let stored = joined(&object);
    let all = open_object(&ReferencedObject::whole(object.reference()), &stored).expect("valid");
    let get_start = u32::try_from(all[1].header.start).expect("the object is small");
    let referenced = ReferencedObject { get_start, ..referenced(&object, 3) };
    for full_bytes in 1..1000 {
        let ranges = DownloadPlan::new(&referenced, full_bytes).ranges(full_bytes);
        let get = |range: &Range<u64>| (range.start, stored.slice(range.start.into_usize()..range.end.into_usize()));
        let downloaded = DownloadedRanges(ranges.iter().map(get).collect());
        let slices = select(&referenced, &downloaded, |_| true).and_then(SelectedSlices::open).expect("valid");
        let is_first_skipped = all[0].bytes.len() > full_bytes / 2;
        assert_eq!(slices, all[usize::from(is_first_skipped)..], "{ranges:?}");
    }
}

#[test]
fn only_large_objects_and_long_gaps_need_more_than_one_get() {
    const MIB: u32 = 1 << 20;
    let object = ObjectReference { object_length: 100 * MIB, ..sample().reference() };
    let ranges = |get_start: u32, get_end| {
        let get_start = get_start.max(object.head_length());
        let referenced = ReferencedObject { get_start, get_end, ..ReferencedObject::whole(object) };
        let ranges = DownloadPlan::new(&referenced, 1 << 20).ranges(1 << 20);
        ranges.into_iter().map(|range| (range.start >> 20, range.end >> 20)).collect::<Vec<_>>()
    };
    assert_eq!(ranges(MIB / 2, 3 * MIB - 1), [(0, 2)]);
    assert_eq!(ranges(0, 8 * MIB), [(0, 2), (2, 4), (4, 6), (6, 8)]);
    assert_eq!(ranges(4 * MIB, 8 * MIB), [(0, 0), (4, 6), (6, 8)]);
    assert_eq!(ranges(0, 100 * MIB).len(), RANGES_PER_OBJECT_MAX);
}

/// The substituted object has valid checksums, so only the comparison with the reference can detect it.
#[test]
fn rejects_different_valid_object_under_same_key() {
    let (object, other) = (sample(), object(4, sample_ranges()));
    let requested = referenced(&object, 3);
    let mut bytes = joined(&other).to_vec();
    bytes.resize(requested.get_end.into_usize(), 0);
    assert_eq!(open_object(&requested, &bytes.into()), Err(GetError::ReferenceMismatch { field: "manifest checksum" }));
}

fn sample_ranges() -> Vec<crate::wal::pack::ReadyRange> {
    vec![range(key(1, 0), 10..12, 20)]
}

#[test]
fn rejects_batches_from_another_leader_epoch() {
    let object = sample();
    let referenced = referenced(&object, 2);
    let bytes = fetched(&object, &referenced);
    let head = read_head(&bytes).expect("valid");
    let mut header = head.slices().next().expect("a slice");
    header.leader_epoch = LeaderEpoch::new(9);
    let stored = bytes.slice(header.start.into_usize()..header.end.into_usize());
    assert!(matches!(check_slice(0, header, stored), Err(GetError::Batches { index: 0, .. })));
}
