//! How much processor time the host of a virtual machine gave to others during a run. A p99 says nothing where that nears one percent:
//! it may miss its target for it, or meet it because the spread has grown.

use crate::figures::{Figure, Target};

/// Ticks of all processors up to some moment.
#[derive(Clone, Copy, PartialEq, Debug)]
pub(crate) struct Steal {
    stolen: f64,
    all: f64,
}

impl Steal {
    pub(crate) fn now() -> Self {
        Self::parse(&std::fs::read_to_string("/proc/stat").unwrap_or_default())
    }

    /// The first line of /proc/stat: `cpu`, seven kinds of ticks, stolen ones, then those of guests, which were counted before.
    fn parse(text: &str) -> Self {
        let ticks: Vec<f64> = text.split_whitespace().skip(1).take(8).filter_map(|word| word.parse().ok()).collect();
        Self { stolen: ticks.get(7).copied().unwrap_or(f64::NAN), all: ticks.iter().sum() }
    }

    pub(crate) fn since(self, earlier: Self) -> Figure {
        let value = (self.stolen - earlier.stolen) / (self.all - earlier.all) * 100.0;
        Figure { name: "processor time that the host took away", value, unit: "%", target: Target::AtMost(1.0) }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn stolen_ticks_are_a_share_of_all_between_two_looks() {
        let [before, after] =
            ["cpu  10 0 5 80 0 0 0 5 9 0\ncpu0 1", "cpu  60 0 15 216 0 0 0 9 30 0\n"].map(Steal::parse);
        assert!((after.since(before).value - 2.0).abs() < 1e-9);
    }
}
