//! The intended send time of every record of one producer.
//!
//! A producer emits its share of the rate as one steady stream of bytes. The schedule maps a position in a partition's
//! bytes to a position in that stream, and thereby to a time. It is a pure function, so nothing that the cluster does
//! can delay a record's intended send time or move it to a faster partition.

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
    /// Without keys, the stream goes to the partitions in turn, in stripes of this size.
    stripe_bytes: u64,
    /// The partition that gets the first stripe.
    first_partition: usize,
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
            first_partition: producer * plan.partitions / producers,
            plan,
        }
    }

    /// Returns the intended send time of the record that follows `position` bytes in a partition. It is
    /// [`Duration::MAX`] if the partition gets no records.
    pub(super) fn due(&self, partition: usize, position: u64) -> Duration {
        let partitions = self.plan.partitions;
        let stream_position = if let Some(keys) = &self.plan.keys {
            let phase = ((partition + self.producer * partitions) as f64 * GOLDEN_RATIO).fract();
            (position as f64 + phase * self.plan.pool.mean_record_bytes) / keys.share(partition)
        } else {
            let turn = u64::from_usize((partition + partitions - self.first_partition) % partitions);
            let stripe = position / self.stripe_bytes * u64::from_usize(partitions) + turn;
            (stripe * self.stripe_bytes + position % self.stripe_bytes) as f64
        };
        self.origin.saturating_add(seconds(stream_position / self.bytes_per_second))
    }
}

/// Converts seconds. A rate or a share of zero leads to a value that is not finite, which means never.
fn seconds(value: f64) -> Duration {
    Duration::try_from_secs_f64(value).unwrap_or(Duration::MAX)
}
