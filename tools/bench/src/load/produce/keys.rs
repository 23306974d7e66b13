//! The keys of each partition, and each partition's share of the records.
//!
//! A key is its rank, from 0, as an 8-byte big-endian number. It belongs to the partition `rank % partitions`. Every
//! partition has a shuffled sample of its keys, so choosing a key takes one table lookup.

use usize_cast::{FromUsize, IntoUsize};

use crate::workload::KeyDistribution;

pub(super) const KEY_BYTES: usize = 8;
/// The approximate size of all samples together, which limits the number of distinct keys in a run.
const SAMPLED_KEYS: u64 = 1 << 18;

pub(super) struct KeySpace {
    shares: Vec<f64>,
    samples: Vec<Vec<u64>>,
}

impl KeySpace {
    /// Returns `None` if records have no keys.
    pub(super) fn new(distribution: KeyDistribution, partitions: usize) -> Option<Self> {
        let (keys, exponent) = match distribution {
            KeyDistribution::None => return None,
            KeyDistribution::Uniform { keys } => (keys.max(1), 0.0),
            KeyDistribution::Zipf { keys, exponent } => (keys.max(1), exponent),
        };
        let stride = u64::from_usize(partitions);
        let series = |first| KeySeries { first, stride, count: keys.saturating_sub(first).div_ceil(stride), exponent };
        let total: f64 = (0..stride).map(|first| series(first).weight()).sum();
        let shares: Vec<_> = (0..stride).map(|first| series(first).weight() / total).collect();
        let sampled_keys = SAMPLED_KEYS.min(keys.saturating_mul(64)) as f64;
        let mut rng = fastrand::Rng::with_seed(0);
        let sample = |(first, share): (u64, &f64)| {
            let mut sample = series(first).sample((share * sampled_keys).ceil().max(1.0) as u32);
            rng.shuffle(&mut sample);
            sample
        };
        Some(Self { samples: (0..).zip(&shares).map(sample).collect(), shares })
    }

    /// Returns the fraction of all records that go to a partition.
    pub(super) fn share(&self, partition: usize) -> f64 {
        self.shares[partition]
    }

    /// Returns the keys of a partition's records, beginning with the record that has the number `sequence`.
    pub(super) fn keys_from(&self, partition: usize, sequence: u64) -> impl Iterator<Item = [u8; KEY_BYTES]> {
        let sample = &self.samples[partition];
        let start = (sequence % u64::from_usize(sample.len())).into_usize();
        sample[start..].iter().chain(sample.iter().cycle()).map(|rank| rank.to_be_bytes())
    }
}

/// The `count` keys of one partition. The key of rank `r` has the weight `(r + 1)^-exponent`.
///
/// The first key has its exact weight. The weights of the others are approximated by an integral, so that the cost does
/// not depend on the number of keys.
struct KeySeries {
    first: u64,
    stride: u64,
    count: u64,
    exponent: f64,
}

impl KeySeries {
    fn weight(&self) -> f64 {
        if self.count == 0 {
            return 0.0;
        }
        self.first_weight() + (self.integral(self.count as f64 - 0.5) - self.integral(0.5))
    }

    fn first_weight(&self) -> f64 {
        (self.first as f64 + 1.0).powf(-self.exponent)
    }

    /// The power of the rank in the integral. It avoids zero, for which the integral would be a logarithm.
    fn power(&self) -> f64 {
        if (self.exponent - 1.0).abs() < 1e-6 { 1e-6 } else { 1.0 - self.exponent }
    }

    /// Integrates the weight up to the key with the fractional number `index` in this series.
    fn integral(&self, index: f64) -> f64 {
        let stride = self.stride as f64;
        (self.first as f64 + 1.0 + stride * index).powf(self.power()) / self.power() / stride
    }

    /// Returns the keys at `len` evenly spaced quantiles.
    fn sample(&self, len: u32) -> Vec<u64> {
        let first = self.first as f64;
        let stride = self.stride as f64;
        let weight = self.weight();
        let first_weight = self.first_weight();
        let integral_start = self.integral(0.5);
        let key_at = |quantile: u32| {
            let rest = (f64::from(quantile) + 0.5) / f64::from(len) * weight - first_weight;
            if rest <= 0.0 || self.count < 2 {
                return self.first;
            }
            let rank = ((integral_start + rest) * self.power() * stride).powf(self.power().recip()) - 1.0;
            self.first + self.stride * (((rank - first) / stride).round() as u64).clamp(1, self.count - 1)
        };
        (0..len).map(key_at).collect()
    }
}

#[cfg(test)]
mod tests {
    use std::collections::BTreeSet;

    use super::*;

    fn ranks(space: &KeySpace, partition: usize, len: usize) -> Vec<u64> {
        space.keys_from(partition, 5).take(len).map(u64::from_be_bytes).collect()
    }

    #[test]
    fn uniform_keys_all_occur_and_each_in_one_partition() {
        let space = KeySpace::new(KeyDistribution::Uniform { keys: 10 }, 4).unwrap();
        assert_eq!(BTreeSet::from_iter(ranks(&space, 1, 1000)), BTreeSet::from([1, 5, 9]));
        assert_eq!(BTreeSet::from_iter(ranks(&space, 3, 1000)), BTreeSet::from([3, 7]));
        assert!((space.share(1) - 0.3).abs() < 1e-9 && (space.share(3) - 0.2).abs() < 1e-9);
    }

    #[test]
    fn partitions_without_a_key_have_no_share() {
        let space = KeySpace::new(KeyDistribution::Uniform { keys: 2 }, 3).unwrap();
        assert_eq!([space.share(0), space.share(1), space.share(2)], [0.5, 0.5, 0.0]);
    }

    #[test]
    fn zipf_shares_and_frequencies_match_the_exact_sums() {
        for exponent in [0.5, 1.0, 1.5] {
            let space = KeySpace::new(KeyDistribution::Zipf { keys: 1000, exponent }, 8).unwrap();
            let weight = |rank: u32| f64::from(rank + 1).powf(-exponent);
            let total: f64 = (0..1000).map(weight).sum();
            for (partition, first) in (0..8).zip(0..) {
                let exact = (first..1000).step_by(8).map(weight).sum::<f64>() / total;
                assert!((space.share(partition) / exact - 1.0).abs() < 0.03, "{exponent} {partition}");
            }
            let ranks = ranks(&space, 0, space.samples[0].len());
            for rank in [0, 16] {
                let frequency = ranks.iter().filter(|key| **key == u64::from(rank)).count() as f64 / ranks.len() as f64;
                assert!((frequency * space.share(0) * total / weight(rank) - 1.0).abs() < 0.1, "{exponent} {rank}");
            }
        }
    }
}
