use std::collections::BTreeMap;

use sakia_protocol::ids::BrokerId;
use usize_cast::IntoUsize;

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
    ReferencedObject { object: object.reference(), get_end, excluded: Vec::new() }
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
fn skips_excluded_and_unneeded_slices() {
    let object = sample();
    let mut referenced = referenced(&object, 3);
    let bytes = fetched(&object, &referenced);
    let from = |offset, epoch| FollowerPosition { from: Offset::new(offset), epoch: LeaderEpoch::new(epoch) };
    let wanted = BTreeMap::from([(key(1, 0), from(12, 4)), (key(2, 1), from(6, 4)), (key(3, 0), from(0, 3))]);
    let wanted = |key: &TopicIdPartition| wanted.get(key).copied();
    let slices = select_slices(&referenced, &bytes, wanted).and_then(SelectedSlices::open).expect("valid");
    assert_eq!(slices.len(), 1, "one slice is below the log end offset and one has a newer epoch");
    assert_eq!(slices[0].header.key, key(1, 0));
    referenced.excluded = vec![0, 2];
    assert_eq!(open_object(&referenced, &bytes).expect("valid")[0].header.key, key(2, 1));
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
fn rejects_response_with_wrong_length() {
    let object = sample();
    let referenced = referenced(&object, 2);
    for length in [0, 10, 31, 32, 33, referenced.get_end.into_usize() - 1] {
        let bytes = joined(&object).slice(..length);
        let short = Err(GetError::Length { received: length, requested: referenced.get_end });
        assert_eq!(open_object(&referenced, &bytes), short);
    }
    let whole = joined(&object);
    assert!(matches!(open_object(&referenced, &whole), Err(GetError::Length { .. })));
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
    assert!(matches!(extract_slice(0, header, &bytes), Err(GetError::Batches { index: 0, .. })));
}
