//! The observations of a histogram in some period, merged over brokers.

/// A number of observations for each bucket.
#[derive(Default)]
pub struct Distribution {
    /// Each upper bound with the number of observations up to it, in ascending order. The last bound is infinite.
    cumulative: Vec<(f64, f64)>,
}

impl Distribution {
    /// Adds the cumulative counts of one broker. A bound that not every broker has is dropped, because its count would
    /// be incomplete. That happens only while brokers run different releases.
    pub(super) fn merge(&mut self, mut cumulative: Vec<(f64, f64)>) {
        cumulative.sort_by(|a, b| a.0.total_cmp(&b.0));
        if self.cumulative.is_empty() {
            self.cumulative = cumulative;
        } else if !cumulative.is_empty() {
            self.cumulative.retain_mut(|(bound, count)| {
                let position = cumulative.binary_search_by(|(other, _)| other.total_cmp(bound));
                position.inspect(|position| *count += cumulative[*position].1).is_ok()
            });
        }
    }

    pub fn count(&self) -> f64 {
        self.cumulative.last().map_or(0.0, |(_, count)| *count)
    }

    /// Returns the lower bound, the upper bound and the number of observations of each bucket.
    pub fn buckets(&self) -> impl Iterator<Item = (f64, f64, f64)> {
        let previous = [(0.0, 0.0)].into_iter().chain(self.cumulative.iter().copied());
        previous.zip(&self.cumulative).map(|((lower, below), (upper, count))| (lower, *upper, (count - below).max(0.0)))
    }

    /// Estimates a quantile by linear interpolation within its bucket, as Prometheus does. The result is at most the
    /// highest finite bound, and `None` without observations.
    pub fn quantile(&self, level: f64) -> Option<f64> {
        let mut rank = self.count() * level;
        for (lower, upper, count) in self.buckets().filter(|(_, _, count)| *count > 0.0) {
            if upper.is_infinite() {
                return Some(lower);
            }
            if rank <= count {
                return Some(lower + (upper - lower) * rank / count);
            }
            rank -= count;
        }
        None
    }
}
