//! Tests the compact tier of the WAL index against a model that keeps every slice in a vector (R8).

use super::super::wal_index::{InsertResult, LocalLogRange, WalIndex};
use super::*;

const PARTITIONS: usize = 5;

/// An index and its model, which holds every inserted slice that has not been truncated.
struct Fixture {
    index: WalIndex,
    bytes_max: usize,
    epochs: EpochCache,
    published: Vec<(TopicIdPartition, IndexedSlice)>,
    ends: [i64; PARTITIONS],
    /// Slices that are held back to be published out of order.
    late: Vec<(TopicIdPartition, IndexedSlice)>,
}

impl Fixture {
    fn new(bytes_max: usize) -> Self {
        let mut index = WalIndex::new(ME, bytes_max);
        for number in 0..PARTITIONS {
            index.open(partition(number), 1);
        }
        Self { index, bytes_max, epochs: one_epoch(), published: Vec::new(), ends: [0; PARTITIONS], late: Vec::new() }
    }

    fn publish(&mut self, (key, slice): (TopicIdPartition, IndexedSlice)) {
        let log_range = LocalLogRange { local_start: Offset::ZERO, log_end_offset: at(i64::MAX), epochs: &self.epochs };
        assert_eq!(self.index.insert(key, 1, slice, log_range, ms(0)), InsertResult::Inserted);
        assert!(self.index.bytes() <= self.bytes_max);
        self.published.push((key, slice));
    }

    /// Publishes an object with slices for most partitions. Occasionally a slice follows a gap or the object is
    /// delayed.
    fn put(&mut self, sequence: u64, rng: &mut TestRng) {
        let is_late = rng.below(20) == 0;
        for number in 0..PARTITIONS {
            if rng.below(4) == 0 {
                continue;
            }
            let base = self.ends[number] + if rng.below(50) == 0 { 7 } else { 0 };
            self.ends[number] = base + 1 + i64::try_from(rng.below(200)).expect("should fit in i64");
            let slice = (partition(number), distinct(slice(sequence, base, self.ends[number])));
            if is_late { self.late.push(slice) } else { self.publish(slice) }
        }
        if rng.below(10) == 0 {
            self.publish_late();
        }
    }

    fn publish_late(&mut self) {
        for slice in std::mem::take(&mut self.late) {
            self.publish(slice);
        }
    }

    /// Returns the model's contiguous slices starting at `from`.
    fn model(&self, key: TopicIdPartition, from: i64) -> Vec<IndexedSlice> {
        let of_partition = self.published.iter().filter(|(owner, slice)| *owner == key && slice.next > at(from));
        let mut slices: Vec<IndexedSlice> = of_partition.map(|(_, slice)| *slice).collect();
        slices.sort_unstable_by_key(|slice| slice.base);
        let mut next = at(from);
        let follows = |slice: &IndexedSlice| slice.base <= std::mem::replace(&mut next, slice.next);
        slices.into_iter().take_while(follows).collect()
    }

    /// Compares a lookup at `from` with the model, and returns the slice counts of the index and the model.
    fn compare_lookup(&self, key: TopicIdPartition, from: i64) -> (usize, usize) {
        let found = self.index.references_from(key, at(from));
        let expected = self.model(key, from);
        let mut count = 0;
        for (found, expected) in found.zip(&expected) {
            let facts = |slice: &IndexedSlice| (slice.object, slice.base, slice.next, slice.leader_epoch);
            assert_eq!(facts(&found), facts(expected));
            assert!(found.start <= expected.start && expected.end <= found.end, "the byte range must cover the slice");
            count += 1;
        }
        assert!(
            self.index.references_from(key, at(from)).count() <= expected.len(),
            "the index must not return extra slices"
        );
        (count, expected.len())
    }
}

fn partition(number: usize) -> TopicIdPartition {
    TopicIdPartition { partition: PartitionIndex::new(i32::try_from(number).expect("should fit in i32")), ..key() }
}

/// Gives the slice's object a unique length and checksum, so that mixed-up objects are detected.
fn distinct(slice: IndexedSlice) -> IndexedSlice {
    let crc = u32::try_from(slice.object.sequence).expect("should fit in u32");
    let object = ObjectReference { object_length: 100_000 + crc, manifest_crc32c: crc, ..slice.object };
    IndexedSlice { object, ..slice }
}

#[test]
fn compact_slices_match_model_for_any_publication_order() {
    for seed in 0..30 {
        let mut fixture = Fixture::new(64 << 10);
        let mut rng = TestRng::new(seed);
        for sequence in 0..400 {
            fixture.put(sequence, &mut rng);
        }
        fixture.publish_late();
        for _ in 0..100 {
            let number = rng.below(PARTITIONS);
            let from = rng.below(usize::try_from(fixture.ends[number]).expect("positive") + 10);
            let (found, expected) =
                fixture.compare_lookup(partition(number), i64::try_from(from).expect("should fit in i64"));
            assert_eq!(found, expected, "seed {seed}, partition {number} from {from}");
        }
    }
}

#[test]
fn truncated_slices_are_never_returned() {
    for seed in 0..10 {
        let mut fixture = Fixture::new(64 << 10);
        let mut rng = TestRng::new(seed);
        for sequence in 0..300 {
            fixture.put(sequence, &mut rng);
        }
        fixture.publish_late();
        let truncated = partition(0);
        let end = fixture.ends[0] / 2 + i64::try_from(rng.below(1000)).expect("should fit in i64");
        fixture.index.truncate_from_end(truncated, at(end));
        fixture.published.retain(|(key, slice)| *key != truncated || slice.next <= at(end));
        fixture.ends[0] = end;
        for sequence in 300..400 {
            fixture.put(sequence, &mut rng);
        }
        fixture.publish_late();
        // Truncation removes whole blocks, so some slices below its offset may be missing too.
        for from in (0..fixture.ends[0]).step_by(499) {
            let (found, expected) = fixture.compare_lookup(truncated, from);
            assert!(
                found == expected || from < end,
                "seed {seed}: slices added after the truncation are missing from {from}"
            );
        }
        assert_eq!(fixture.compare_lookup(truncated, fixture.ends[0] - 1), (1, 1), "seed {seed}");
    }
}

#[test]
fn thousand_objects_of_hundred_partitions_fit_in_256_kib() {
    let epochs = one_epoch();
    let bytes_max = 256 << 10;
    let log_range = LocalLogRange { local_start: Offset::ZERO, log_end_offset: at(i64::MAX), epochs: &epochs };
    let mut index = WalIndex::new(ME, bytes_max);
    for number in 0..100 {
        index.open(partition(number), 1);
    }
    for sequence in 0..2000 {
        let base = i64::try_from(sequence).expect("should fit in i64") * 10;
        for number in 0..100 {
            index.insert(partition(number), 1, slice(sequence, base, base + 10), log_range, ms(0));
        }
        assert!(index.bytes() <= bytes_max);
        if sequence == 999 {
            assert!((0..100).all(|number| index.references_from(partition(number), at(0)).count() == 1000));
        }
    }
    assert_eq!(index.references_from(partition(0), at(0)).count(), 0, "the oldest slices are evicted");
    assert!((0..100).all(|number| index.references_from(partition(number), at(11_000)).count() == 900));
}

#[test]
fn compact_slices_expire_before_their_objects_are_deleted() {
    let epochs = one_epoch();
    let log_range = LocalLogRange { local_start: Offset::ZERO, log_end_offset: at(1000), epochs: &epochs };
    let mut index = WalIndex::new(ME, 4096);
    index.open(key(), 1);
    for second in 0..20 {
        let base = i64::try_from(second).expect("should fit in i64") * 10;
        index.insert(key(), 1, slice(second, base, base + 10), log_range, ms(second * 1000));
    }
    assert_eq!(index.references_from(key(), at(0)).count(), 20);
    index.expire(ms(10_000));
    assert_eq!(index.references_from(key(), at(100)).count(), 0);
    assert_eq!(index.references_from(key(), at(110)).count(), 9);
    assert_eq!(index.next_indexed_offset(key(), at(0)), Some(at(110)));
}

#[test]
fn compact_tier_keeps_only_objects_of_current_broker_epoch() {
    let epochs = one_epoch();
    let log_range = LocalLogRange { local_start: Offset::ZERO, log_end_offset: at(1000), epochs: &epochs };
    let mut index = WalIndex::new(ME, 4096);
    index.open(key(), 1);
    for (broker, sequences) in [(OTHER, 0..20), (ME, 20..40)] {
        for sequence in sequences {
            let base = i64::try_from(sequence).expect("should fit in i64") * 10;
            let written = slice(sequence, base, base + 10);
            let object = ObjectReference { broker, ..written.object };
            index.insert(key(), 1, IndexedSlice { object, ..written }, log_range, ms(0));
        }
    }
    assert_eq!(index.next_indexed_offset(key(), at(0)), Some(at(200)));
    for sequence in 40..60 {
        let base = i64::try_from(sequence).expect("should fit in i64") * 10;
        let written = slice(sequence, base, base + 10);
        let object = ObjectReference { stream_epoch: BrokerEpoch::new(500), ..written.object };
        index.insert(key(), 1, IndexedSlice { object, ..written }, log_range, ms(0));
    }
    assert_eq!(index.next_indexed_offset(key(), at(0)), Some(at(400)));
}

#[test]
fn compact_tier_keeps_objects_of_two_streams_in_different_buckets() {
    let epochs = one_epoch();
    let log_range = LocalLogRange { local_start: Offset::ZERO, log_end_offset: at(1000), epochs: &epochs };
    let mut index = WalIndex::new(ME, 4096);
    index.open(key(), 1);
    let mut objects = Vec::new();
    for sequence in 0..40 {
        let base = i64::try_from(sequence).expect("should fit in i64") * 10;
        let written = slice(sequence, base, base + 10);
        let sequenced = ObjectReference {
            bucket: written.object.bucket + 1,
            stream_epoch: BrokerEpoch::new(500),
            sequence: sakia_remote::key::SEQUENCED_BASE + sequence,
            ..written.object
        };
        let object = if sequence % 2 == 0 { written.object } else { sequenced };
        index.insert(key(), 1, IndexedSlice { object, ..written }, log_range, ms(0));
        objects.push(object);
    }
    assert_eq!(index.references_from(key(), at(0)).map(|slice| slice.object).collect::<Vec<_>>(), objects);
}
