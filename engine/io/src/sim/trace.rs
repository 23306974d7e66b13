//! A running hash of every completed operation and its virtual time, used to check that runs are deterministic.
//!
//! The hash is not cryptographic. It mixes in each word by multiplication and rotation.

use usize_cast::FromUsize;

use crate::instant::Instant;

#[derive(Clone, Copy, Debug)]
pub(crate) struct Trace {
    hash: u64,
    operations: u64,
}

impl Trace {
    pub(crate) fn new() -> Trace {
        Trace { hash: 0x243f_6a88_85a3_08d3, operations: 0 }
    }

    pub(crate) fn operation(&mut self, at: Instant, shard: usize, kind: &'static str, result: u64) {
        self.operations += 1;
        self.mix(at.as_nanos());
        self.mix(u64::from_usize(shard));
        self.mix(u64::from_le_bytes(std::array::from_fn(|index| kind.as_bytes().get(index).copied().unwrap_or(0))));
        self.mix(result);
    }

    pub(crate) fn hash(self) -> u64 {
        self.hash
    }

    pub(crate) fn operations(self) -> u64 {
        self.operations
    }

    fn mix(&mut self, word: u64) {
        let mixed = (self.hash ^ word).wrapping_mul(0x9e37_79b9_7f4a_7c15);
        self.hash = (mixed ^ (mixed >> 32)).rotate_left(17);
    }
}
