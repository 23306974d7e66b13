//! The simulator's only source of randomness: xoshiro256++, seeded with SplitMix64.
//!
//! A seed produces the same sequence on every machine and in every build, so a failing run can be replayed from its
//! seed. `fork` creates an independent stream, so that one component's draws do not affect another's.
//!
//! Both algorithms are in the public domain. See Blackman and Vigna, "Scrambled linear pseudorandom number generators".

use std::ops::Range;
use std::time::Duration;

use usize_cast::{FromUsize, IntoUsize};

/// A seeded pseudorandom generator. A clone repeats the same sequence, whereas `fork` starts a new one.
#[derive(Clone, Debug)]
pub struct Random {
    state: [u64; 4],
}

impl Random {
    pub fn seeded(seed: u64) -> Random {
        let mut splitting = seed;
        let state = std::array::from_fn(|_| split_mix(&mut splitting));
        Random { state }
    }

    /// Returns an independent generator seeded with this generator's next value.
    pub fn fork(&mut self) -> Random {
        Random::seeded(self.next_u64())
    }

    pub fn next_u64(&mut self) -> u64 {
        let state = &mut self.state;
        let drawn = state[0].wrapping_add(state[3]).rotate_left(23).wrapping_add(state[0]);
        let shifted = state[1] << 17;
        state[2] ^= state[0];
        state[3] ^= state[1];
        state[1] ^= state[2];
        state[0] ^= state[3];
        state[2] ^= shifted;
        state[3] = state[3].rotate_left(45);
        drawn
    }

    /// Returns a number in `0..bound` using multiply-shift. The bias is below 2^-32 for every bound in use.
    pub fn below(&mut self, bound: u64) -> u64 {
        assert!(bound > 0, "bound must be greater than zero");
        let wide = u128::from(self.next_u64()) * u128::from(bound);
        u64::try_from(wide >> 64).expect("upper half of a u128 fits in u64")
    }

    /// Returns an index in `0..len`.
    pub fn index(&mut self, len: usize) -> usize {
        self.below(u64::from_usize(len)).into_usize()
    }

    /// Returns a number in `range`, or its start if the range is empty.
    pub fn within(&mut self, range: Range<u64>) -> u64 {
        if range.is_empty() { range.start } else { range.start + self.below(range.end - range.start) }
    }

    /// Returns a duration in `range` with nanosecond resolution, or its start if the range is empty.
    pub fn duration(&mut self, range: &Range<Duration>) -> Duration {
        let nanos =
            |duration: Duration| u64::try_from(duration.as_nanos()).expect("duration in nanoseconds fits in u64");
        Duration::from_nanos(self.within(nanos(range.start)..nanos(range.end)))
    }

    /// Returns `true` with probability `numerator / denominator`.
    pub fn ratio(&mut self, numerator: u64, denominator: u64) -> bool {
        self.below(denominator) < numerator
    }

    pub fn pick<'a, T>(&mut self, list: &'a [T]) -> &'a T {
        &list[self.index(list.len())]
    }

    pub fn fill(&mut self, bytes: &mut [u8]) {
        for chunk in bytes.chunks_mut(8) {
            chunk.copy_from_slice(&self.next_u64().to_le_bytes()[..chunk.len()]);
        }
    }
}

fn split_mix(state: &mut u64) -> u64 {
    *state = state.wrapping_add(0x9e37_79b9_7f4a_7c15);
    let mut mixed = *state;
    mixed = (mixed ^ (mixed >> 30)).wrapping_mul(0xbf58_476d_1ce4_e5b9);
    mixed = (mixed ^ (mixed >> 27)).wrapping_mul(0x94d0_49bb_1331_11eb);
    mixed ^ (mixed >> 31)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn sequence_is_determined_by_seed() {
        let mut one = Random::seeded(7);
        let mut same = Random::seeded(7);
        let mut other = Random::seeded(8);
        let drawn: Vec<u64> = (0..100).map(|_| one.next_u64()).collect();
        assert_eq!(drawn, (0..100).map(|_| same.next_u64()).collect::<Vec<_>>());
        assert_ne!(drawn, (0..100).map(|_| other.next_u64()).collect::<Vec<_>>());
    }

    #[test]
    fn within_covers_exactly_its_range() {
        let mut random = Random::seeded(1);
        let drawn: Vec<u64> = (0..1000).map(|_| random.within(3..7)).collect();
        assert!(drawn.iter().all(|number| (3..7).contains(number)));
        assert!((3..7).all(|expected| drawn.contains(&expected)));
        assert_eq!(random.within(5..5), 5);
    }

    #[test]
    fn fork_differs_from_parent() {
        let mut parent = Random::seeded(1);
        let mut fork = parent.fork();
        assert_ne!(parent.next_u64(), fork.next_u64());
    }
}
