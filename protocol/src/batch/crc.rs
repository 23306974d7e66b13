//! CRC-32C checksums, including the checksum of a concatenation computed from the checksums of its parts.
//!
//! Combining checksums gives the CRC of a WAL slice from the CRCs of its batches without reading the records again.
//!
//! A CRC is the remainder of a polynomial division, so the CRC of `A ‖ B` is the CRC of A multiplied by x^(8·len(B)),
//! plus the CRC of B. The multiplication takes a few hundred nanoseconds for any length. The equivalent function in the
//! `crc32c` crate squares 32×32 matrices, which is slower than a second pass over most batches. The tests compare the
//! two implementations.

use crc_fast::{CrcAlgorithm, Digest};

/// The Castagnoli polynomial in reflected form, with the lowest power in the highest bit.
const POLYNOMIAL: u32 = 0x82f6_3b78;
/// The constant polynomial 1 in reflected form.
const ONE: u32 = 1 << 31;
/// `POWERS[n]` is x^(2^n) modulo the polynomial.
const POWERS: [u32; 64] = powers();

pub fn crc32c(bytes: &[u8]) -> u32 {
    crc_fast::crc32_iscsi(bytes)
}

/// Returns the CRC-32C of `A ‖ bytes`, where `crc` is the CRC-32C of A.
pub fn append(crc: u32, bytes: &[u8]) -> u32 {
    // A finalized CRC is the bitwise complement of the digest's internal state.
    let mut digest = Digest::new_with_init_state(CrcAlgorithm::Crc32Iscsi, u64::from(!crc));
    digest.update(bytes);
    u32::try_from(digest.finalize()).expect("a CRC-32C fits in 32 bits")
}

/// Returns the CRC-32C of `A ‖ B`, given the CRCs of A and B and the length of B in bytes.
pub fn combine(crc_a: u32, crc_b: u32, len_b: usize) -> u32 {
    shift(crc_a, len_b) ^ crc_b
}

/// Multiplies `crc` by x^(8·len), which gives its contribution to a checksum after `len` more bytes.
pub(super) fn shift(crc: u32, len: usize) -> u32 {
    let mut factor = ONE;
    let mut rest = len;
    // The exponent is 8·len = len·2^3, so the lowest bit of `len` corresponds to `POWERS[3]`.
    let mut power = 3;
    while rest != 0 {
        if rest & 1 == 1 {
            factor = multiply(POWERS[power], factor);
        }
        rest >>= 1;
        power += 1;
        if power == POWERS.len() {
            power = 0;
        }
    }
    multiply(factor, crc)
}

const fn multiply(a: u32, b: u32) -> u32 {
    let mut product = 0;
    let mut shifted = b;
    let mut bit = 32;
    while bit > 0 {
        bit -= 1;
        // The mask is all ones if this bit of `a` is set. Masking avoids an unpredictable branch.
        let present = 0u32.wrapping_sub((a >> bit) & 1);
        product ^= shifted & present;
        let carry = 0u32.wrapping_sub(shifted & 1);
        shifted = (shifted >> 1) ^ (POLYNOMIAL & carry);
    }
    product
}

const fn powers() -> [u32; 64] {
    let mut table = [0; 64];
    let mut value = 1 << 30;
    let mut index = 0;
    while index < table.len() {
        table[index] = value;
        value = multiply(value, value);
        index += 1;
    }
    table
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn standard_check_value_matches() {
        assert_eq!(crc32c(b"123456789"), 0xe306_9283);
    }

    #[test]
    fn matches_crc32c_crate_at_every_length_and_alignment() {
        let bytes: Vec<u8> = (0..1_100u32).map(|n| n.wrapping_mul(2_654_435_761).to_be_bytes()[0]).collect();
        for part in (0..17).flat_map(|start| (start..bytes.len()).map(move |end| start..end)) {
            let part = &bytes[part];
            assert_eq!((crc32c(part), append(7, part)), (crc32c::crc32c(part), crc32c::crc32c_append(7, part)));
        }
    }

    #[test]
    fn combine_matches_crc32c_crate_and_single_pass() {
        let bytes: Vec<u8> = (0..70_000u32).map(|n| n.wrapping_mul(2_654_435_761).to_be_bytes()[0]).collect();
        for split in [0, 1, 2, 7, 20, 61, 255, 4096, 65_535, 70_000] {
            let (a, b) = bytes.split_at(split);
            let whole = crc32c(&bytes);
            assert_eq!(combine(crc32c(a), crc32c(b), b.len()), whole, "split at {split}");
            assert_eq!(crc32c::crc32c_combine(crc32c(a), crc32c(b), b.len()), whole, "split at {split}");
            assert_eq!(append(crc32c(a), b), whole);
        }
    }
}
