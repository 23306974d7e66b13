//! Limits how far ahead a lagging follower is referred to WAL objects.
//!
//! This module performs no I/O. Each shard reports the first object that its partitions need to [`ReadAhead::update`],
//! and then references objects up to [`ReadAhead::limit`].
//!
//! A follower that was offline needs slices of the same objects for many partitions. If each partition advanced at its
//! own pace, the follower would download an object several times. Its lagging partitions therefore advance together,
//! and each object is referenced once for all its slices (R26). Caught-up partitions are exempt and get new references
//! immediately.
//!
//! A leader writes two WAL streams with separate sequence numbers, and each has its own limit, so that lag in one does
//! not stall the other. The read-ahead is bounded in objects and, based on recent object sizes, in bytes.

use sakia_remote::ReferencedObject;
use sakia_remote::key::SEQUENCED_BASE;
use usize_cast::{FromUsize, IntoUsize};

use super::limits::{READ_AHEAD_BYTES, READ_AHEAD_OBJECTS_MAX};

/// The highest object sequence number that may be referenced in each WAL stream.
#[derive(Clone, Copy, PartialEq, Eq, Default, Debug)]
pub struct ReadAheadLimit {
    /// The limit for the stream of topics in `replica` ack mode.
    pub plain: u64,
    /// The limit for the sequenced stream of topics in `object` ack mode.
    pub sequenced: u64,
}

impl ReadAheadLimit {
    pub const ALL: Self = Self { plain: u64::MAX, sequenced: u64::MAX };

    /// Returns whether the object with this sequence number may be referenced.
    pub fn allows(self, sequence: u64) -> bool {
        let limit = if sequence < SEQUENCED_BASE { self.plain } else { self.sequenced };
        sequence <= limit
    }
}

/// The read-ahead state of one follower. The limit starts at zero until the first update.
#[derive(Clone, Copy, Default, Debug)]
pub struct ReadAhead {
    limit: ReadAheadLimit,
    /// The mean size of recently referenced objects.
    object_bytes: usize,
}

impl ReadAhead {
    pub fn limit(&self) -> ReadAheadLimit {
        self.limit
    }

    /// Recomputes the limit from the first object needed by each lagging partition that is making progress.
    /// Returns whether the limit was raised, so that objects that were held back may now be referenced.
    #[must_use]
    pub fn update(&mut self, first_missing: impl IntoIterator<Item = u64>) -> bool {
        let mut plain = None;
        let mut sequenced = None;
        for first in first_missing {
            let lowest = if first < SEQUENCED_BASE { &mut plain } else { &mut sequenced };
            *lowest = Some(lowest.map_or(first, |lowest: u64| lowest.min(first)));
        }
        let fitting = READ_AHEAD_BYTES.checked_div(self.object_bytes).unwrap_or(READ_AHEAD_OBJECTS_MAX);
        let ahead = u64::from_usize(fitting.clamp(1, READ_AHEAD_OBJECTS_MAX));
        let before = self.limit;
        for (lowest, limit) in [(plain, &mut self.limit.plain), (sequenced, &mut self.limit.sequenced)] {
            if let Some(first) = lowest {
                *limit = first.saturating_add(ahead - 1);
            }
        }
        self.limit.plain > before.plain || self.limit.sequenced > before.sequenced
    }

    /// Updates the object size estimate from the objects that were just referenced.
    pub fn on_referenced(&mut self, objects: &[ReferencedObject]) {
        let length = |referenced: &ReferencedObject| referenced.object.object_length.into_usize();
        let bytes: usize = objects.iter().map(length).sum();
        self.object_bytes = bytes.checked_div(objects.len()).unwrap_or(self.object_bytes);
    }
}

#[cfg(test)]
mod tests {
    use sakia_protocol::ids::{BrokerEpoch, BrokerId};
    use sakia_remote::ObjectReference;

    use super::*;

    fn objects(count: u64, object_length: u32) -> Vec<ReferencedObject> {
        let object = |sequence| ObjectReference {
            bucket: 0,
            broker: BrokerId::new(1),
            stream_epoch: BrokerEpoch::new(1),
            sequence,
            object_length,
            manifest_length: 141,
            manifest_crc32c: 0,
        };
        let referenced = |sequence| ReferencedObject { object: object(sequence), get_end: 200, excluded: Vec::new() };
        (0..count).map(referenced).collect()
    }

    #[test]
    fn read_ahead_is_bounded_by_object_count_and_size() {
        let mut ahead = ReadAhead::default();
        let update = |ahead: &mut ReadAhead, first: Option<u64>| (ahead.update(first), ahead.limit().plain);
        assert_eq!(update(&mut ahead, Some(1000)), (true, 1127));
        assert_eq!(update(&mut ahead, Some(1000)), (false, 1127));
        ahead.on_referenced(&objects(5, 8 << 20));
        assert_eq!(update(&mut ahead, Some(1001)), (false, 1003), "three objects of 8 MiB");
        ahead.on_referenced(&[]);
        assert_eq!(update(&mut ahead, Some(2000)), (true, 2002), "an empty response keeps the size estimate");
        ahead.on_referenced(&objects(1, 100 << 20));
        assert_eq!(update(&mut ahead, Some(2001)), (false, 2001), "at least one object is always allowed");
        assert_eq!(update(&mut ahead, None), (false, 2001));
    }

    #[test]
    fn streams_advance_independently() {
        let mut ahead = ReadAhead::default();
        for first in [10, 5000, 1_000_000] {
            let sequenced = SEQUENCED_BASE + first / 10;
            assert!(ahead.update([first + 3, sequenced, first, sequenced + 1]));
            let limit = ahead.limit();
            let referenced = [first, first + 127, sequenced, sequenced + 127].map(|sequence| limit.allows(sequence));
            let held_back = [first + 128, sequenced + 128].map(|sequence| limit.allows(sequence));
            assert_eq!((referenced, held_back), ([true; 4], [false; 2]), "{limit:?}");
        }
    }
}
