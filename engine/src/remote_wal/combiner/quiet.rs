//! Lines about a bucket that does not work, or costs too much: one in ten seconds of each matter, with the number of those that were kept back.
//! Pure.
//!
//! Thousands of ranges, objects and partitions meet the same trouble at once.

use std::time::Duration;

use sakia_io::log_rate_limiter::Told;

/// What a line is about.
#[derive(Clone, Copy, Debug)]
pub(crate) enum Matter {
    /// Ranges came back without an object.
    Returned,
    /// An object could not be put.
    Put,
    /// An object of the gapless stream could not be put.
    Gapless,
    /// An object could not be read.
    Get,
    /// More was put than the ceiling allows.
    Ceiling,
    /// A bucket could not be chosen.
    Choice,
    /// Old objects could not be deleted.
    Old,
}

/// What was told of each matter.
#[derive(Default, Debug)]
pub(crate) struct Quiet([Told; 7]);

impl Quiet {
    /// See [`Told::more`].
    pub(crate) fn more(&self, matter: Matter, amount: usize, now: Duration) -> Option<u64> {
        let told = match matter {
            Matter::Returned => &self.0[0],
            Matter::Put => &self.0[1],
            Matter::Get => &self.0[2],
            Matter::Ceiling => &self.0[3],
            Matter::Gapless => &self.0[4],
            Matter::Choice => &self.0[5],
            Matter::Old => &self.0[6],
        };
        told.more(amount, now)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_flood_becomes_a_few_lines_and_nothing_is_left_out_of_the_sum() {
        let quiet = Quiet::default();
        let told: Vec<u64> =
            (0..30).filter_map(|second| quiet.more(Matter::Returned, 2, Duration::from_secs(second))).collect();
        assert_eq!(told, [2, 20, 20]);
        assert_eq!(quiet.more(Matter::Get, 1, Duration::from_secs(29)), Some(1), "another matter");
    }
}
