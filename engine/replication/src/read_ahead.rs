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
use sakia_remote::key::GAPLESS;

use super::limits::{OBJECTS_AHEAD_MAX, READ_AHEAD_BYTES};

/// The highest object sequence number that may be referenced in each WAL stream.
#[derive(Clone, Copy, PartialEq, Eq, Default, Debug)]
pub struct Through {
    /// The limit for the stream of topics in `replica` ack mode.
    pub plain: u64,
    /// The limit for the sequenced stream of topics in `object` ack mode.
    pub gapless: u64,
}

impl Through {
    /// A limit that allows every object.
    pub const ALL: Self = Self { plain: u64::MAX, gapless: u64::MAX };

    /// Returns whether the object with this sequence number may be referenced.
    #[must_use]
    pub fn reaches(self, sequence: u64) -> bool {
        sequence <= if sequence < GAPLESS { self.plain } else { self.gapless }
    }
}

/// The read-ahead state of one follower. The limit starts at zero until the first update.
#[derive(Clone, Copy, Default, Debug)]
pub struct ReadAhead {
    through: Through,
    /// The mean size of recently referenced objects.
    object_bytes: usize,
}

/// Whether an update raised the read-ahead limit.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
#[must_use]
pub enum Reach {
    /// Objects that were held back may now be referenced.
    Further,
    /// No additional objects may be referenced.
    Same,
}

impl ReadAhead {
    /// Returns the current read-ahead limit.
    #[must_use]
    pub fn through(&self) -> Through {
        self.through
    }

    /// Recomputes the limit from the first object needed by each lagging partition that is making progress.
    pub fn look(&mut self, lacked: impl IntoIterator<Item = u64>) -> Reach {
        let (mut plain, mut gapless) = (None, None);
        for first in lacked {
            let lowest = if first < GAPLESS { &mut plain } else { &mut gapless };
            *lowest = Some(lowest.map_or(first, |lowest: u64| lowest.min(first)));
        }
        let fitting = READ_AHEAD_BYTES.checked_div(self.object_bytes).unwrap_or(OBJECTS_AHEAD_MAX);
        let ahead = u64::try_from(fitting.clamp(1, OBJECTS_AHEAD_MAX)).expect("usize fits u64");
        let before = self.through;
        for (lowest, through) in [(plain, &mut self.through.plain), (gapless, &mut self.through.gapless)] {
            if let Some(first) = lowest {
                *through = first.saturating_add(ahead - 1);
            }
        }
        let is_further = self.through.plain > before.plain || self.through.gapless > before.gapless;
        if is_further { Reach::Further } else { Reach::Same }
    }

    /// Updates the object size estimate from the objects that were just referenced.
    pub fn named(&mut self, objects: &[ReferencedObject]) {
        let length = |named: &ReferencedObject| usize::try_from(named.object.object_length).expect("u32 fits in usize");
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
            broker_epoch: BrokerEpoch::new(1),
            sequence,
            object_length,
            manifest_length: 141,
            manifest_crc32c: 0,
        };
        let named = |sequence| ReferencedObject { object: object(sequence), get_end: 200, excluded: Vec::new() };
        (0..count).map(named).collect()
    }

    #[test]
    fn read_ahead_is_bounded_by_object_count_and_size() {
        let mut ahead = ReadAhead::default();
        let look = |ahead: &mut ReadAhead, first: Option<u64>| (ahead.look(first), ahead.through().plain);
        assert_eq!(look(&mut ahead, Some(1000)), (Reach::Further, 1127));
        assert_eq!(look(&mut ahead, Some(1000)), (Reach::Same, 1127));
        ahead.named(&objects(5, 8 << 20));
        assert_eq!(look(&mut ahead, Some(1001)), (Reach::Same, 1003), "three objects of 8 MiB");
        ahead.named(&[]);
        assert_eq!(look(&mut ahead, Some(2000)), (Reach::Further, 2002), "an empty response keeps the size estimate");
        ahead.named(&objects(1, 100 << 20));
        assert_eq!(look(&mut ahead, Some(2001)), (Reach::Same, 2001), "at least one object is always allowed");
        assert_eq!(look(&mut ahead, None), (Reach::Same, 2001));
    }

    #[test]
    fn streams_advance_independently() {
        let mut ahead = ReadAhead::default();
        for first in [10, 5000, 1_000_000] {
            let gapless = GAPLESS + first / 10;
            assert_eq!(ahead.look([first + 3, gapless, first, gapless + 1]), Reach::Further);
            let through = ahead.through();
            let named = [first, first + 127, gapless, gapless + 127].map(|sequence| through.reaches(sequence));
            let held_back = [first + 128, gapless + 128].map(|sequence| through.reaches(sequence));
            assert_eq!((named, held_back), ([true; 4], [false; 2]), "{through:?}");
        }
    }
}
