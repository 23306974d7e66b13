//! Groups the metrics of a broker by shard.

use std::collections::BTreeMap;

use sakia_metrics::{Sample, samples};

/// The prefix of the families that have a series for each shard.
pub const SHARD_PREFIX: &str = "sakia_shard_";

/// The samples of one shard in one scrape.
#[derive(Default)]
pub struct ShardSamples<'a>(Vec<Sample<'a>>);

impl<'a> ShardSamples<'a> {
    pub fn by_shard(page: &'a str) -> BTreeMap<usize, Self> {
        let mut shards: BTreeMap<usize, Self> = BTreeMap::new();
        for sample in samples(page).filter(|sample| sample.family.starts_with(SHARD_PREFIX)) {
            if let Ok(shard) = sample.label("shard").parse() {
                shards.entry(shard).or_default().0.push(sample);
            }
        }
        shards
    }

    /// Returns the samples of a family, whose name is given without [`SHARD_PREFIX`].
    pub fn family(&self, name: &str) -> impl Iterator<Item = &Sample<'a>> {
        self.0.iter().filter(move |sample| sample.family.strip_prefix(SHARD_PREFIX) == Some(name))
    }

    /// Returns the sum of a family, or `None` if it has no series.
    pub fn gauge(&self, name: &str) -> Option<f64> {
        super::add_up(self.family(name).map(|sample| sample.value))
    }

    /// Adds up the series of a family that have the given label, or all of them.
    pub fn sum(&self, name: &str, label: Option<(&str, &str)>) -> f64 {
        let matching = self.family(name).filter(|sample| label.is_none_or(|(key, value)| sample.label(key) == value));
        matching.map(|sample| sample.value).sum()
    }
}
