//! Tells consumers, to the microsecond, when the records of a batch were meant to be sent.
//!
//! A batch header holds the intended send time of the first record in milliseconds. The rest is in a fixed-size table
//! in memory, so the records themselves need not change. The key is the batch's CRC, because a consumer can receive a
//! batch before its producer learns the offset. If the entry has been overwritten, or the broker has rewritten the
//! batch, the timestamp alone is used.

use std::sync::atomic::{AtomicU64, Ordering};
use std::time::Duration;

use usize_cast::{FromUsize, IntoUsize};

/// An entry consists of a tag, the microseconds that the timestamp lacks, and the time from the first record to the
/// last in microseconds.
const FRACTION_BITS: u32 = 10;
const SPAN_BITS: u32 = 32;
const TAG_SHIFT: u32 = FRACTION_BITS + SPAN_BITS;
/// The table takes 4 MiB, and covers several seconds at the highest rate of batches.
const INDEX_BITS: u32 = 19;

pub(super) struct SendTimes {
    entries: Box<[AtomicU64]>,
}

impl SendTimes {
    pub(super) fn new() -> Self {
        Self { entries: (0..1 << INDEX_BITS).map(|_| AtomicU64::new(0)).collect() }
    }

    /// Remembers the intended send times of a batch's first and last record, as times since the Unix epoch.
    pub(super) fn insert(&self, partition: usize, crc: u32, first: Duration, last: Duration) {
        let (entry, tag) = self.locate(partition, crc);
        let fraction = u64::from(first.subsec_micros() % 1000);
        let span = u32::try_from(last.saturating_sub(first).as_micros()).unwrap_or(u32::MAX);
        entry.store((tag << TAG_SHIFT) | (fraction << SPAN_BITS) | u64::from(span), Ordering::Relaxed);
    }

    /// Returns the intended send times of a batch's first and last record, as times since the Unix epoch.
    pub(super) fn get(&self, partition: usize, crc: u32, timestamp: Duration) -> (Duration, Duration) {
        let (entry, tag) = self.locate(partition, crc);
        let entry = entry.load(Ordering::Relaxed);
        if entry >> TAG_SHIFT != tag {
            return (timestamp, timestamp);
        }
        let first = timestamp + Duration::from_micros((entry >> SPAN_BITS) % (1 << FRACTION_BITS));
        (first, first + Duration::from_micros(entry % (1 << SPAN_BITS)))
    }

    fn locate(&self, partition: usize, crc: u32) -> (&AtomicU64, u64) {
        let hash = ((u64::from_usize(partition) << 32) | u64::from(crc)).wrapping_mul(0x9e37_79b9_7f4a_7c15);
        (&self.entries[(hash >> (u64::BITS - INDEX_BITS)).into_usize()], (hash << INDEX_BITS) >> TAG_SHIFT)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn known_batch_has_microseconds_and_unknown_batch_has_its_timestamp() {
        let times = SendTimes::new();
        let timestamp = Duration::from_millis(1_700_000_000_123);
        let first = Duration::from_micros(1_700_000_000_123_999);
        let last = first + Duration::from_micros(5_000_001);
        times.insert(3, 0xdead_beef, first, last);
        assert_eq!(times.get(3, 0xdead_beef, timestamp), (first, last));
        assert_eq!(times.get(4, 0xdead_beef, timestamp), (timestamp, timestamp));
    }
}
