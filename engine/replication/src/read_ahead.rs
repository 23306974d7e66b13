//! Limits how far ahead a lagging follower is referred to WAL objects.
//!
//! This module performs no I/O. Each shard reports the objects that its partitions need to [`ReadAhead::update`], and
//! then references objects up to [`ReadAhead::limit`].
//!
//! A follower that was offline needs slices of the same objects for many partitions. If each partition advanced at its
//! own pace, the follower would download an object several times. Its lagging partitions therefore advance together,
//! and each object is referenced once for all its slices (R26). Caught-up partitions are exempt and get new references
//! immediately.
//!
//! A follower downloads one window of objects per latency of the bucket. The window starts small, so that a backlog
//! does not delay the caught-up partitions, and grows until the follower downloads twice as fast as the leader uploads.
//! The follower's memory bounds it. A follower that does not gain on the leader even then replicates all partitions
//! directly for a while (R12).
//!
//! A leader writes two WAL streams with separate sequence numbers, and each has its own window, so that lag in one does
//! not stall the other.

use std::time::Duration;

use sakia_remote::ReferencedObject;
use sakia_remote::key::SEQUENCED_BASE;
use usize_cast::FromUsize;

use super::catch_up::{DIRECT_PERIODS, Gain, PERIODS_WITHOUT_GAIN_MAX};
use super::limits::{InFlightLimit, READ_AHEAD_BYTES_MIN};

/// The highest object sequence number that may be referenced in each WAL stream.
#[derive(Clone, Copy, PartialEq, Eq, Default, Debug)]
pub struct ReadAheadLimit {
    /// The limit for the stream of topics in `replica` ack mode.
    pub plain: u64,
    /// The limit for the sequenced stream of topics in `object` ack mode.
    pub sequenced: u64,
    /// Whether nothing may be referenced, and records are sent directly instead.
    pub is_direct: bool,
}

impl ReadAheadLimit {
    pub const ALL: Self = Self { plain: u64::MAX, sequenced: u64::MAX, is_direct: false };

    /// Returns whether the object with this sequence number may be referenced.
    pub fn allows(self, sequence: u64) -> bool {
        let limit = if sequence < SEQUENCED_BASE { self.plain } else { self.sequenced };
        sequence <= limit && !self.is_direct
    }
}

/// The sequence numbers of the first and the last object that a lagging follower needs from one WAL stream.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub struct MissingObjects {
    pub first: u64,
    pub last: u64,
}

/// The read-ahead state of one fetch session. The limit starts at zero until the first update.
#[derive(Clone, Copy, Default, Debug)]
pub struct ReadAhead {
    plain: Window,
    sequenced: Window,
    /// The mean size of recently referenced objects.
    object_bytes: u64,
    direct_until: Option<Duration>,
}

/// The read-ahead in one WAL stream.
#[derive(Clone, Copy, Default, Debug)]
struct Window {
    last_allowed: u64,
    /// The number of objects that the follower has turned out to need in flight, or 0 if the smallest window suffices.
    needed_objects: u64,
    /// The start of the current period, and the objects that were missing then.
    period_start: Option<(Duration, MissingObjects)>,
    periods_without_gain: u32,
}

impl ReadAhead {
    pub fn limit(&self) -> ReadAheadLimit {
        let is_direct = self.direct_until.is_some();
        ReadAheadLimit { plain: self.plain.last_allowed, sequenced: self.sequenced.last_allowed, is_direct }
    }

    /// Returns the state for the connection's next session. It keeps what was learned about the follower's speed,
    /// because sessions can follow each other faster than that can be learned again.
    #[must_use]
    pub fn for_next_session(mut self) -> Self {
        self.plain.last_allowed = 0;
        self.sequenced.last_allowed = 0;
        self
    }

    /// Recomputes the limit from the objects that each lagging partition needs. Returns whether records that were held
    /// back may now be sent.
    ///
    /// `in_flight` is what the follower has memory for, and `period` is the time over which its progress is judged.
    #[must_use]
    pub fn update(
        &mut self,
        lagging: impl IntoIterator<Item = MissingObjects>,
        in_flight: InFlightLimit,
        period: Duration,
        now: Duration,
    ) -> bool {
        let before = self.limit();
        if self.direct_until.is_some_and(|until| now < until) {
            return false;
        }
        self.direct_until = None;
        let mut plain = None;
        let mut sequenced = None;
        for MissingObjects { first, last } in lagging {
            let all = if first < SEQUENCED_BASE { &mut plain } else { &mut sequenced };
            let known = all.get_or_insert(MissingObjects { first, last });
            *known = MissingObjects { first: known.first.min(first), last: known.last.max(last) };
        }
        let object_bytes = self.object_bytes.max(1);
        let objects_in = |bytes, max| (u64::from_usize(bytes) / object_bytes).clamp(1, u64::from_usize(max));
        let objects_min = objects_in(READ_AHEAD_BYTES_MIN, InFlightLimit::MIN.slices);
        let stream_bytes = if plain.is_some() && sequenced.is_some() { in_flight.bytes / 2 } else { in_flight.bytes };
        // The last quarter allows for objects that are larger than the mean.
        let objects_max = objects_in(stream_bytes / 4 * 3, in_flight.slices).max(objects_min);
        for (window, missing) in [(&mut self.plain, plain), (&mut self.sequenced, sequenced)] {
            let Some(missing) = missing else {
                window.reset_periods();
                continue;
            };
            let objects = |window: &Window| window.needed_objects.clamp(objects_min, objects_max);
            window.measure(missing, objects(window), objects_max, period, now);
            window.last_allowed = missing.first.saturating_add(objects(window) - 1);
            if window.periods_without_gain >= PERIODS_WITHOUT_GAIN_MAX {
                window.reset_periods();
                self.direct_until = Some(now + period * DIRECT_PERIODS);
            }
        }
        let limit = self.limit();
        limit.plain > before.plain || limit.sequenced > before.sequenced || limit.is_direct != before.is_direct
    }

    /// Updates the object size estimate from the objects that were just referenced. `raw_bytes` is the size of the
    /// referenced slices after decompression, which the follower has to buffer.
    pub fn on_referenced(&mut self, objects: &[ReferencedObject], raw_bytes: u64) {
        let lengths = objects.iter().map(|referenced| u64::from(referenced.object.object_length));
        let expansion = raw_bytes.saturating_sub(lengths.clone().sum());
        for length in lengths {
            let length = length + expansion / u64::from_usize(objects.len());
            self.object_bytes = if self.object_bytes == 0 { length } else { (self.object_bytes * 7 + length) / 8 };
        }
    }
}

impl Window {
    fn reset_periods(&mut self) {
        self.period_start = None;
        self.periods_without_gain = 0;
    }

    /// At the end of a period in which the window had `objects`, compares the follower's progress with the leader's.
    fn measure(&mut self, missing: MissingObjects, objects: u64, objects_max: u64, period: Duration, now: Duration) {
        // A partition that is further behind than the others starts a new period.
        let Some((started_at, earlier)) = self.period_start.filter(|(_, earlier)| earlier.first <= missing.first)
        else {
            self.period_start = Some((now, missing));
            return;
        };
        if now < started_at + period {
            return;
        }
        self.period_start = Some((now, missing));
        let downloaded = missing.first - earlier.first;
        let uploaded = missing.last.saturating_sub(earlier.last);
        // A follower whose window includes the newest object lags by the bucket's latency, and cannot gain.
        let is_held_back = missing.last.saturating_sub(missing.first) >= objects;
        let gain = Gain::new(downloaded, uploaded);
        let has_not_gained = is_held_back && gain == Gain::Negligible && objects == objects_max;
        self.periods_without_gain = if has_not_gained { self.periods_without_gain + 1 } else { 0 };
        if is_held_back && gain != Gain::Sufficient {
            self.needed_objects = (2 * objects).saturating_mul(uploaded).div_ceil(downloaded.max(1));
        }
    }
}

#[cfg(test)]
mod tests {
    use sakia_protocol::ids::{BrokerEpoch, BrokerId};
    use sakia_remote::ObjectReference;

    use super::*;

    const MS: Duration = Duration::from_millis(1);
    const PERIOD: Duration = Duration::from_secs(1);

    fn object_of(object_length: u32) -> ReferencedObject {
        ReferencedObject::whole(ObjectReference {
            bucket: 0,
            broker: BrokerId::new(1),
            stream_epoch: BrokerEpoch::new(1),
            sequence: 0,
            object_length,
            manifest_length: 141,
            manifest_crc32c: 0,
        })
    }

    fn with_objects_of(object_length: u32) -> ReadAhead {
        let mut ahead = ReadAhead::default();
        ahead.on_referenced(&[object_of(object_length)], 0);
        ahead
    }

    fn update(ahead: &mut ReadAhead, first: impl IntoIterator<Item = u64>) -> bool {
        let lagging = first.into_iter().map(|first| MissingObjects { first, last: first });
        ahead.update(lagging, InFlightLimit::MIN, PERIOD, Duration::ZERO)
    }

    #[test]
    fn first_window_is_bounded_by_object_count_and_size() {
        let window = |mut ahead: ReadAhead| {
            assert!(update(&mut ahead, [1000]) && !update(&mut ahead, [1000]) && !update(&mut ahead, []));
            ahead.limit().plain - 999
        };
        assert_eq!(window(ReadAhead::default()), 128);
        assert_eq!([1000, 8 << 20, 100 << 20].map(with_objects_of).map(window), [128, 3, 1]);
    }

    #[test]
    fn streams_advance_independently() {
        let mut ahead = ReadAhead::default();
        for first in [10, 5000, 1_000_000] {
            let sequenced = SEQUENCED_BASE + first / 10;
            assert!(update(&mut ahead, [first + 3, sequenced, first, sequenced + 1]));
            let limit = ahead.limit();
            let referenced = [first, first + 127, sequenced, sequenced + 127].map(|sequence| limit.allows(sequence));
            let held_back = [first + 128, sequenced + 128].map(|sequence| limit.allows(sequence));
            assert_eq!((referenced, held_back), ([true; 4], [false; 2]), "{limit:?}");
        }
    }

    /// A leader uploads 100 objects of 1 MiB per second, and a follower that starts 1,000 behind downloads one window
    /// per `latency_ms`. Returns when it catches up or falls back, its last window, and whether it has fallen back.
    fn catch_up(latency_ms: u32, memory_bytes: usize) -> (Duration, u64, bool) {
        let mut ahead = with_objects_of(1 << 20);
        let mut first = 0;
        for now in (0..1000).map(|round| round * latency_ms * MS) {
            let last = 1000 + u64::try_from(now.as_millis() / 10).unwrap();
            ahead = ahead.for_next_session();
            let _ = ahead.update([MissingObjects { first, last }], InFlightLimit::new(memory_bytes), PERIOD, now);
            let limit = ahead.limit();
            if limit.is_direct || limit.allows(last) {
                return (now, limit.plain + 1 - first, limit.is_direct);
            }
            first = limit.plain + 1;
        }
        panic!("the follower neither caught up nor fell back");
    }

    #[test]
    fn window_grows_only_as_far_as_the_latency_requires() {
        assert!(matches!(catch_up(10, 1 << 30), (_, 24, false)));
        for latency_ms in [300, 600] {
            let (took, window, is_direct) = catch_up(latency_ms, 1 << 30);
            assert_eq!((window, is_direct), (u64::from(latency_ms) / 5, false));
            assert!(took < 13 * PERIOD, "{took:?}");
        }
    }

    #[test]
    fn follower_falls_back_if_its_memory_is_too_small_for_the_latency() {
        assert_eq!(catch_up(500, 48 << 20), (4 * PERIOD, 36, true));
        // This window makes the follower 6 % faster than the leader.
        assert!(matches!(catch_up(340, 48 << 20), (_, 36, true)));
    }

    #[test]
    fn follower_that_the_window_does_not_hold_back_never_falls_back() {
        let mut ahead = with_objects_of(1 << 20);
        for seconds in 0..20 {
            let missing = MissingObjects { first: 10 * u64::from(seconds), last: 11 * u64::from(seconds) };
            let _ = ahead.update([missing], InFlightLimit::MIN, PERIOD, seconds * PERIOD);
            assert!(!ahead.limit().is_direct);
        }
    }

    #[test]
    fn direct_replication_ends_by_itself() {
        let mut ahead = with_objects_of(1 << 20);
        let is_direct = |seconds: u32| {
            let missing = MissingObjects { first: u64::from(seconds), last: 100 * u64::from(seconds) };
            let _ = ahead.update([missing], InFlightLimit::MIN, PERIOD, seconds * PERIOD);
            ahead.limit().is_direct
        };
        let expected = (0..15).map(|seconds| (3..13).contains(&seconds));
        assert!((0..15).map(is_direct).eq(expected));
    }

    #[test]
    fn window_of_compressed_objects_counts_their_decompressed_size() {
        let mut ahead = ReadAhead::default();
        ahead.on_referenced(&[object_of(1 << 20), object_of(1 << 20)], 8 << 20);
        assert!(update(&mut ahead, [1]));
        assert_eq!(ahead.limit().plain, 6);
    }
}
