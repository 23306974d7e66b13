//! The intended send time of every record of one producer.
//!
//! A producer emits its share of the rate as one steady stream of bytes. The schedule maps a position in a partition's
//! bytes to a position in that stream, and thereby to a time. It is a pure function, so nothing that the cluster does
//! can delay a record's intended send time or move it to a faster partition. Only a rack-aware producer changes its
//! partitions, when their leaders move.

use std::sync::Arc;
use std::time::Duration;

use usize_cast::FromUsize;

use super::RecordPlan;

/// The longest that records without keys stick to one partition, so that a low rate still reaches all of them.
const STICKY_SECONDS_MAX: f64 = 0.1;
/// Without a rate, the schedule only orders the batches, and one nanosecond stands for one byte.
const NOMINAL_BYTES_PER_SECOND: f64 = 1e9;
/// Multiples of the golden ratio spread evenly over the unit interval.
const GOLDEN_RATIO: f64 = 1.618_033_988_749_895;

pub(super) struct Schedule {
    plan: Arc<RecordPlan>,
    producer: usize,
    origin: Duration,
    bytes_per_second: f64,
    /// Without keys, the stream goes to the target partitions in turn, in stripes of this size.
    stripe_bytes: u64,
}

/// The order in which the partitions get the stripes of a stream without keys.
#[derive(PartialEq, Eq)]
pub(super) struct Turns {
    /// The position of each partition in a round, or `None` if it is not a target.
    by_partition: Vec<Option<u64>>,
    /// The number of stripes in a round.
    count: u64,
}

impl Turns {
    /// Orders the partitions in `targets`. The producers begin at different ones.
    pub(super) fn new(plan: &RecordPlan, producer: usize, mut targets: Vec<usize>) -> Self {
        let count = targets.len();
        targets.rotate_left(producer * count / plan.spec.connections);
        let mut by_partition = vec![None; plan.partitions];
        for (turn, partition) in (0..).zip(targets) {
            by_partition[partition] = Some(turn);
        }
        Self { by_partition, count: u64::from_usize(count) }
    }

    pub(super) fn contains(&self, partition: usize) -> bool {
        self.by_partition[partition].is_some()
    }
}

impl Schedule {
    /// Without a rate, how far the stream may run ahead of its slowest partition: 8 MiB at the nominal rate.
    pub(super) const LOOKAHEAD: Duration = Duration::from_nanos(8 << 20);

    /// Creates the schedule of one producer from `now` on. `rate` is the total of all producers.
    pub(super) fn new(plan: Arc<RecordPlan>, producer: usize, rate: Option<u64>, now: Duration) -> Self {
        let producers = plan.spec.connections;
        let record_bytes = plan.pool.mean_record_bytes;
        let full_records = plan.pool.mean_batch_records;
        let bytes_per_second = rate.map_or(NOMINAL_BYTES_PER_SECOND, |rate| rate as f64 / producers as f64);
        let record_seconds = record_bytes / bytes_per_second;
        // A stripe is a whole number of batches, because Kafka's producer changes the partition only between batches.
        let batch_records = match rate {
            Some(_) => full_records.min((plan.spec.linger.as_secs_f64() / record_seconds).floor() + 1.0),
            None => full_records,
        };
        let sticky_records = full_records.min(STICKY_SECONDS_MAX / record_seconds);
        let stripe_records = batch_records * (sticky_records / batch_records).floor().max(1.0);
        // The producers take turns instead of sending their batches at the same moment.
        let stagger = seconds(batch_records * record_seconds * producer as f64 / producers as f64);
        Self {
            producer,
            origin: now.saturating_add(stagger),
            bytes_per_second,
            stripe_bytes: (stripe_records * record_bytes).round().max(1.0) as u64,
            plan,
        }
    }

    /// Removes the first `bytes` from the stream, so that the rest keeps its times when the positions restart at zero.
    pub(super) fn skip(&mut self, bytes: u64) {
        self.origin = self.origin.saturating_add(seconds(bytes as f64 / self.bytes_per_second));
    }

    /// Returns the intended send time of the record that follows `position` bytes in a partition. It is
    /// [`Duration::MAX`] if the partition gets no records.
    pub(super) fn due(&self, turns: &Turns, partition: usize, position: u64) -> Duration {
        let partitions = self.plan.partitions;
        let stream_position = if let Some(keys) = &self.plan.keys {
            let phase = ((partition + self.producer * partitions) as f64 * GOLDEN_RATIO).fract();
            (position as f64 + phase * self.plan.pool.mean_record_bytes) / keys.share(partition)
        } else {
            let Some(turn) = turns.by_partition[partition] else { return Duration::MAX };
            let stripe = position / self.stripe_bytes * turns.count + turn;
            (stripe * self.stripe_bytes + position % self.stripe_bytes) as f64
        };
        self.origin.saturating_add(seconds(stream_position / self.bytes_per_second))
    }
}

/// Converts seconds. A rate or a share of zero leads to a value that is not finite, which means never.
fn seconds(value: f64) -> Duration {
    Duration::try_from_secs_f64(value).unwrap_or(Duration::MAX)
}
