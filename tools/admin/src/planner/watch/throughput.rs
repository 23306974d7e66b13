//! Estimates the rate at which each partition is written.
//!
//! Brokers report bytes per topic and offsets per partition. A partition's part of its topic's bytes is taken to be its
//! part of the new offsets. The estimate is the median of the recent samples, so a burst of any size counts
//! only if it lasts for half of them.

use std::collections::BTreeMap;

use crate::planner::Partition;

/// The number of samples of which the median is taken.
const SAMPLES: usize = 21;

/// What all brokers together report about a topic.
#[derive(Default)]
pub struct TopicSample {
    /// The bytes from producers per second.
    pub bytes_in_rate: f64,
    /// The log end offsets, by partition index.
    pub end_offsets: BTreeMap<i32, i64>,
}

#[derive(Default)]
pub struct Throughput {
    /// The partitions of the latest sample, by topic and index.
    topics: BTreeMap<String, BTreeMap<i32, History>>,
    sample_count: usize,
}

#[derive(Clone, Copy)]
struct History {
    end_offset: i64,
    /// The bytes per second, with the latest first.
    rates: [u64; SAMPLES],
}

impl Throughput {
    pub fn record(&mut self, sample: BTreeMap<String, TopicSample>) {
        let mut earlier_topics = std::mem::take(&mut self.topics);
        for (topic, TopicSample { bytes_in_rate, end_offsets }) in sample {
            let earlier = earlier_topics.remove(&topic).unwrap_or_default();
            let growth = |index, end: i64| earlier.get(&index).map_or(0, |it| (end - it.end_offset).max(0)) as f64;
            let total: f64 = end_offsets.iter().map(|(&index, &end)| growth(index, end)).sum();
            let histories = end_offsets.iter().map(|(&index, &end_offset)| {
                let mut rates = earlier.get(&index).map_or([0; SAMPLES], |history| history.rates);
                rates.rotate_right(1);
                rates[0] = (bytes_in_rate * growth(index, end_offset) / total.max(1.0)) as u64;
                (index, History { end_offset, rates })
            });
            self.topics.insert(topic, histories.collect());
        }
        self.sample_count += 1;
    }

    /// Returns the bytes per second of a partition in the latest sample.
    pub fn latest(&self, topic: &str, index: i32) -> u64 {
        self.rates(topic, index)[0]
    }

    /// Returns the smoothed bytes per second of each partition, or `None` if there are too few samples.
    pub fn smoothed(&self, partitions: &[Partition]) -> Option<Vec<u64>> {
        let median = |partition: &Partition| {
            let mut rates = self.rates(&partition.topic, partition.index);
            rates.sort_unstable();
            // Samples of more than twice the median belong to a burst. They are left out, because they would push the
            // median towards the upper end of the ordinary noise.
            let burst_threshold = rates[SAMPLES / 2].saturating_mul(2);
            let ordinary_count = rates.partition_point(|&rate| rate <= burst_threshold);
            rates[ordinary_count / 2]
        };
        (self.sample_count > SAMPLES).then(|| partitions.iter().map(median).collect())
    }

    fn rates(&self, topic: &str, index: i32) -> [u64; SAMPLES] {
        self.topics.get(topic).and_then(|topic| topic.get(&index)).map_or([0; SAMPLES], |history| history.rates)
    }
}
