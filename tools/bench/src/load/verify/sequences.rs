//! A set of sequence numbers that is small if they are mostly consecutive.

use std::ops::Range;

#[derive(Default)]
pub(super) struct SequenceSet {
    /// Ascending ranges that neither overlap nor touch.
    ranges: Vec<Range<u64>>,
}

impl SequenceSet {
    /// Returns the number after the highest one in the set.
    pub(super) fn end(&self) -> u64 {
        self.ranges.last().map_or(0, |range| range.end)
    }

    pub(super) fn contains(&self, sequence: u64) -> bool {
        self.ranges.iter().any(|range| range.contains(&sequence))
    }

    pub(super) fn insert(&mut self, mut new: Range<u64>) {
        if let Some(last) = self.ranges.last_mut().filter(|last| last.end == new.start) {
            last.end = new.end;
            return;
        }
        let start = self.ranges.partition_point(|range| range.end < new.start);
        let end = self.ranges.partition_point(|range| range.start <= new.end);
        for touched in self.ranges.drain(start..end) {
            new = new.start.min(touched.start)..new.end.max(touched.end);
        }
        self.ranges.insert(start, new);
    }

    /// If there are more than `gaps_max` gaps between the ranges, adds the lowest gap to the set and returns it.
    pub(super) fn close_oldest_gap_beyond(&mut self, gaps_max: usize) -> Option<Range<u64>> {
        if self.ranges.len() <= gaps_max + 1 {
            return None;
        }
        let gap = self.ranges[0].end..self.ranges[1].start;
        self.insert(gap.clone());
        Some(gap)
    }

    /// Returns the numbers that are not in `other`.
    pub(super) fn without(&self, other: &Self) -> Vec<Range<u64>> {
        let mut remaining = Vec::new();
        for range in &self.ranges {
            let mut start = range.start;
            for removed in other.ranges.iter().filter(|removed| removed.start < range.end) {
                remaining.push(start..removed.start);
                start = start.max(removed.end);
            }
            remaining.push(start..range.end);
        }
        remaining.retain(|range| !range.is_empty());
        remaining
    }
}

#[cfg(test)]
mod tests {
    use std::collections::BTreeSet;

    use super::*;

    #[test]
    fn agrees_with_a_set_of_numbers() {
        let mut rng = fastrand::Rng::with_seed(1);
        let mut random_set = || {
            let mut set = SequenceSet::default();
            let mut model = BTreeSet::new();
            for _ in 0..12 {
                let start = rng.u64(..50);
                let range = start..start + rng.u64(1..5);
                set.insert(range.clone());
                model.extend(range);
            }
            assert!(set.ranges.is_sorted_by(|left, right| left.end < right.start));
            assert!((0..60).all(|sequence| set.contains(sequence) == model.contains(&sequence)));
            (set, model)
        };
        for _ in 0..200 {
            let (left, left_model) = random_set();
            let (right, right_model) = random_set();
            assert!(left.without(&right).into_iter().flatten().eq(left_model.difference(&right_model).copied()));
        }
    }
}
