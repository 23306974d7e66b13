use usize_cast::IntoUsize;

use super::*;
use crate::testing::{key, object, range};

fn head() -> ObjectHead {
    let slice = |partition, base: i64, start: u64, end: u64| SliceHeader {
        key: key(7, partition),
        leader_epoch: LeaderEpoch::new(5),
        base: Offset::new(base),
        next: Offset::new(base + 3),
        start,
        end,
        crc32c: 0x0102_0304,
        max_timestamp_ms: 1_700_000_000_123,
        log_start: Offset::new(1),
        codec: Compression::None,
        raw_length: u32::try_from(end - start).unwrap(),
    };
    let first = u64::from(head_length(2));
    ObjectHead {
        object_id: Uuid::from_bytes([0xab; 16]),
        stream: StreamId { broker: BrokerId::new(1), stream_epoch: BrokerEpoch::new(0x1122_3344_5566) },
        sequence: 42,
        created_at_ms: 1_700_000_000_456,
        metadata_index: MetadataIndex::new(17),
        slices: vec![slice(0, 100, first, first + 70), slice(3, 0x7fff_ffff_ffff, first + 70, first + 200)],
    }
}

/// Recomputes the checksums, so that a corrupted field reaches the validation that follows them.
fn recompute_checksums(bytes: &mut [u8]) {
    let length = u32::from_le_bytes(bytes[12..16].try_into().unwrap()).into_usize();
    if let Some(manifest) = bytes.get(32..32 + length) {
        let crc = crc32c::crc32c(manifest);
        bytes[16..20].copy_from_slice(&crc.to_le_bytes());
    }
    let crc = crc32c::crc32c(&bytes[..28]);
    bytes[28..32].copy_from_slice(&crc.to_le_bytes());
}

/// Returns the sample head with its second slice marked as compressed.
fn compressed_head() -> ObjectHead {
    let mut head = head();
    head.slices[1].codec = Compression::Zstd;
    head.slices[1].raw_length = 0x0001_0203;
    head
}

#[test]
fn heads_match_golden_bytes() {
    for (head, name) in [(head(), "object-head-1.bin"), (compressed_head(), "object-head-1-zstd.bin")] {
        let bytes = encode_head(&head);
        let path = std::path::Path::new(env!("CARGO_MANIFEST_DIR")).join("testdata").join(name);
        let golden = std::fs::read(&path).unwrap_or_else(|e| panic!("{}: {e}", path.display()));
        assert_eq!(bytes, golden, "{name}");
        assert_eq!(bytes.len(), 32 + 60 + 2 * 81);
        assert_eq!(read_head(&bytes).expect("valid").to_head(), head);
    }
}

#[test]
fn head_round_trips_at_any_alignment() {
    let bytes = encode_head(&head());
    for shift in 0..8 {
        let mut shifted = vec![0; shift];
        shifted.extend_from_slice(&bytes);
        let view = read_head(&shifted[shift..]).expect("valid");
        assert_eq!(view.to_head(), head());
        assert_eq!(view.slices().len(), view.slice_count());
    }
}

#[test]
fn ignores_record_bytes_after_head() {
    let mut bytes = encode_head(&head()).to_vec();
    bytes.extend_from_slice(&[0x5a; 200]);
    assert_eq!(read_head(&bytes).expect("valid").to_head(), head());
}

#[test]
fn detects_every_flipped_bit() {
    let bytes = encode_head(&head());
    for position in 0..bytes.len() {
        for bit in 0..8 {
            let mut corrupt = bytes.to_vec();
            corrupt[position] ^= 1 << bit;
            assert!(read_head(&corrupt).is_err(), "bit {bit} of byte {position}");
        }
    }
}

#[test]
fn detects_every_truncation() {
    let bytes = encode_head(&head());
    for end in 0..bytes.len() {
        assert!(matches!(read_head(&bytes[..end]), Err(ObjectError::Truncated { .. })), "{end}");
    }
}

#[test]
fn corruption_with_valid_checksums_never_panics_or_breaks_invariants() {
    let bytes = encode_head(&head());
    for position in 0..bytes.len() {
        for value in [0, 1, 0x7f, 0x80, 0xff] {
            let mut corrupt = bytes.to_vec();
            corrupt[position] = value;
            recompute_checksums(&mut corrupt);
            let Ok(view) = read_head(&corrupt) else { continue };
            let mut at = u64::from(view.head_length());
            for slice in view.slices() {
                assert_eq!(slice.start, at);
                assert!(slice.base < slice.next && slice.start < slice.end);
                at = slice.end;
            }
            assert_eq!(at, view.prelude().object_length);
        }
    }
}

#[test]
fn rejects_invalid_slice_entries() {
    let with = |slice: usize, field: usize, value: &[u8]| {
        let mut bytes = encode_head(&head()).to_vec();
        let at = 32 + 81 * slice + field;
        bytes[at..at + value.len()].copy_from_slice(value);
        recompute_checksums(&mut bytes);
        read_head(&bytes).map(|view| view.to_head()).expect_err("the slice entry must be rejected").to_string()
    };
    // Field sizes of a slice entry: topic ID 16, partition 4, epoch 4, base 8, next 8, start 8, end 8, CRC 4, timestamp
    // 8, codec 1, raw length 4, log start 8.
    assert!(with(0, 16, &(-1i32).to_le_bytes()).contains("partition is negative"));
    assert!(with(0, 20, &(-1i32).to_le_bytes()).contains("leader epoch is negative"));
    assert!(with(1, 24, &(-1i64).to_le_bytes()).contains("base offset is negative"));
    assert!(with(0, 32, &100i64.to_le_bytes()).contains("has no offsets"));
    assert!(with(1, 40, &0u64.to_le_bytes()).contains("does not start where"));
    assert!(with(1, 48, &u64::MAX.to_le_bytes()).contains("beyond the object"));
    assert!(with(0, 68, &[1]).contains("unsupported codec"), "gzip is not a slice codec");
    assert!(with(0, 68, &[4]).contains("raw length"), "a compressed slice must be shorter than its raw length");
    assert!(with(0, 69, &7u32.to_le_bytes()).contains("raw length"));
    let bomb = [&[4], &u32::MAX.to_le_bytes()[..]].concat();
    assert!(with(0, 68, &bomb).contains("exceed the object size limit"));
    assert!(with(0, 73, &(-5i64).to_le_bytes()).contains("log start"));
}

#[test]
fn distinguishes_unsupported_version_from_corruption() {
    let mut bytes = encode_head(&head()).to_vec();
    bytes[8] = 2;
    recompute_checksums(&mut bytes);
    assert_eq!(read_head(&bytes).err(), Some(ObjectError::Version { version: 2, flags: 0 }));
    bytes[0] = b'X';
    assert_eq!(read_head(&bytes).err(), Some(ObjectError::Magic));
}

#[test]
fn relayed_slices_follow_the_listed_ones_and_only_their_flag_allows_them() {
    for head in [head(), ObjectHead { slices: Vec::new(), ..head() }] {
        let listed_end = head.slices.last().map_or(u64::from(head_length(0)), |slice| slice.end);
        let encoded = encode_relay_head(&head, 100);
        let view = read_head(&encoded).unwrap();
        assert_eq!((encoded[10], view.prelude().object_length, view.to_head()), (4, listed_end + 100, head));
        let mut unmarked = encoded.to_vec();
        unmarked[10] = 0;
        recompute_checksums(&mut unmarked);
        assert!(matches!(read_head(&unmarked), Err(ObjectError::Manifest { .. })));
    }
    let mut without_space = encode_head(&head()).to_vec();
    without_space[10] = 4;
    recompute_checksums(&mut without_space);
    assert!(matches!(read_head(&without_space), Err(ObjectError::Manifest { .. })));
}

#[test]
fn fill_object_differs_only_in_its_flags_and_has_one_slice() {
    let mut single = head();
    single.slices.truncate(1);
    let start = u64::from(head_length(1));
    let length = single.slices[0].end - single.slices[0].start;
    single.slices[0].start = start;
    single.slices[0].end = start + length;
    let mark = |head: &ObjectHead| {
        let mut bytes = encode_head(head).to_vec();
        bytes[10] = 2;
        recompute_checksums(&mut bytes);
        bytes
    };
    let fill = encode_fill_head(&single);
    assert_eq!(fill, mark(&single));
    assert!(read_head(&fill).is_ok_and(|view| view.prelude().is_fill && view.to_head() == single));
    assert!(read_head(&encode_head(&single)).is_ok_and(|view| !view.prelude().is_fill));
    assert!(matches!(read_head(&mark(&head())), Err(ObjectError::Manifest { .. })));
}

#[test]
fn large_manifest_round_trips() {
    let ranges = (0..2000).map(|partition| range(key(1, partition), 0..1, 0)).collect();
    let object = object(1, ranges);
    let view = read_head(object.head()).expect("valid");
    assert_eq!(view.slice_count(), 2000);
    assert_eq!(view.head_length(), 32 + 60 + 81 * 2000);
}
