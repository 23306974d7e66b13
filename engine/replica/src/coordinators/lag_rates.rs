//! Publishes the rate at which each group advances in each topic, from successive reads of its committed offsets.

use std::collections::{BTreeMap, VecDeque};
use std::time::Duration;

use sakia_io::{Instant, maybe_yield, now};
use sakia_metrics::Gauges;
use sakia_protocol::ids::PartitionIndex;

use super::lag::{GroupTopic, TopicOffsets, labels};
use crate::metrics::to_gauge_value;

/// The number of periods between reads that a rate covers. Consumers commit every few seconds, so one would be erratic.
const PERIODS_MAX: usize = 3;

/// The recent progress of one group in one topic.
#[derive(Default)]
struct Progress {
    offsets: BTreeMap<PartitionIndex, i64>,
    completed: i64,
    /// The length of each period and the offsets by which the group has advanced in it, oldest first.
    periods: VecDeque<(Duration, i64)>,
}

impl Progress {
    /// Adds a read that follows the previous one after `elapsed`. A first commit and a move backward are no progress.
    fn record(&mut self, partitions: &[(PartitionIndex, i64)], completed: i64, elapsed: Duration) {
        let advances = partitions.iter().filter_map(|(index, offset)| Some((offset - self.offsets.get(index)?).max(0)));
        if let Some(advance) = advances.reduce(i64::saturating_add) {
            if self.periods.len() == PERIODS_MAX {
                self.periods.pop_front();
            }
            self.periods.push_back((elapsed, advance.saturating_add(completed - self.completed).max(0)));
        }
        self.offsets = partitions.iter().copied().collect();
        self.completed = completed;
    }

    /// Returns thousandths of an offset per second, or `None` before the second read.
    fn rate(&self) -> Option<i64> {
        let elapsed: Duration = self.periods.iter().map(|(elapsed, _)| *elapsed).sum();
        let advance: u128 = self.periods.iter().map(|(_, advance)| u128::from(advance.unsigned_abs())).sum();
        (advance * 1_000_000).checked_div(elapsed.as_millis()).map(to_gauge_value)
    }
}

pub(super) struct CommitRates {
    gauges: Gauges,
    /// The pairs that the last update has selected.
    progress: BTreeMap<GroupTopic, Progress>,
    updated_at: Instant,
}

impl CommitRates {
    pub(super) fn new(gauges: Gauges) -> Self {
        Self { gauges, progress: BTreeMap::new(), updated_at: now() }
    }

    /// Replaces the series with those of the `topics` whose labels are selected.
    pub(super) async fn update<'a>(
        &mut self,
        topics: impl Iterator<Item = (GroupTopic, &'a TopicOffsets)>,
        is_selected: impl Fn(&GroupTopic) -> bool,
    ) {
        let elapsed = now() - std::mem::replace(&mut self.updated_at, now());
        let mut previous = std::mem::take(&mut self.progress);
        for (names, offsets) in topics {
            maybe_yield().await;
            if offsets.partitions.is_empty() || !is_selected(&names) {
                continue;
            }
            let mut progress = previous.remove(&names).unwrap_or_default();
            progress.record(&offsets.partitions, offsets.completed, elapsed);
            if let Some(rate) = progress.rate() {
                self.gauges.with(&labels(&names)).set(rate);
            }
            self.progress.insert(names, progress);
        }
        for names in previous.keys() {
            self.gauges.remove(&labels(names));
            maybe_yield().await;
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn rate_covers_the_last_periods_and_ignores_first_commits_and_resets() {
        let mut progress = Progress::default();
        let mut rate_after = |offsets: &[i64], completed| {
            let partitions = Vec::from_iter((0..).map(PartitionIndex::new).zip(offsets.iter().copied()));
            progress.record(&partitions, completed, Duration::from_secs(10));
            progress.rate().map(|rate| rate / 1_000)
        };
        assert_eq!(rate_after(&[1_000], 0), None);
        assert_eq!(rate_after(&[1_300, 9_000], 0), Some(30));
        assert_eq!(rate_after(&[0, 9_100], 200), Some(30));
        assert_eq!([(); 3].map(|()| rate_after(&[0, 9_100], 200)), [20, 10, 0].map(Some));
    }
}
