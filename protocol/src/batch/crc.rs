//! CRC-32C checksums, including the checksum of a concatenation computed from the checksums of its parts.
//!
//! Combining checksums gives the CRC of a WAL slice from the CRCs of its batches without reading the records again.
//!
//! A CRC is the remainder of a polynomial division, so the CRC of `A ‖ B` is the CRC of A multiplied by x^(8·len(B)),
//! plus the CRC of B. That takes one table lookup and one multiplication for each nonzero byte of the length. The
//! equivalent function in the `crc32c` crate squares 32×32 matrices, which is slower than a second pass over most
//! batches. The tests compare the two implementations.

/// The Castagnoli polynomial in reflected form, with the lowest power in the highest bit.
const POLYNOMIAL: u32 = 0x82f6_3b78;
/// The constant polynomial 1 in reflected form.
const ONE: u32 = 1 << 31;
/// `FACTORS[digit][value]` is x^(8·value·256^digit) modulo the polynomial.
static FACTORS: [[u32; 256]; size_of::<usize>()] = factors();
/// `REDUCTIONS[byte][value]` is the remainder of the polynomial `value << (8·byte)` times x^32.
static REDUCTIONS: [[u32; 256]; 4] = reductions();

#[inline]
pub fn crc32c(bytes: &[u8]) -> u32 {
    crc_fast::crc32_iscsi(bytes)
}

/// Returns the CRC-32C of `A ‖ bytes`, where `crc` is the CRC-32C of A.
pub fn append(crc: u32, bytes: &[u8]) -> u32 {
    combine(crc, crc32c(bytes), bytes.len())
}

/// Returns the CRC-32C of `A ‖ B`, given the CRCs of A and B and the length of B in bytes.
pub fn combine(crc_a: u32, crc_b: u32, len_b: usize) -> u32 {
    shift(crc_a, len_b) ^ crc_b
}

/// Multiplies `crc` by x^(8·len), which gives its contribution to a checksum after `len` more bytes.
pub(super) fn shift(crc: u32, len: usize) -> u32 {
    let digits = FACTORS.iter().zip(len.to_le_bytes()).filter(|(_, value)| *value != 0);
    digits.fold(crc, |product, (factors, value)| multiply(product, factors[usize::from(value)]))
}

fn multiply(a: u32, b: u32) -> u32 {
    // Integer products of operands that keep only every fourth bit leave room for their carries in between.
    const EVERY_FOURTH_BIT: u64 = 0x1111_1111_1111_1111;
    let part = |value: u32, phase: usize| u64::from(value) & EVERY_FOURTH_BIT << phase;
    let mut product = 0;
    for phase in 0..4 {
        let sum = (0..4).fold(0, |sum, first| sum ^ (part(a, first) * part(b, (phase + 4 - first) % 4)));
        product |= sum & EVERY_FOURTH_BIT << phase;
    }
    // In reflected form, the lower half of the product has the powers from x^32 on.
    let [high_powers @ .., b4, b5, b6, b7] = (product << 1).to_le_bytes();
    let remainders = REDUCTIONS.iter().zip(high_powers).map(|(table, value)| table[usize::from(value)]);
    remainders.fold(u32::from_le_bytes([b4, b5, b6, b7]), |sum, remainder| sum ^ remainder)
}

const fn multiply_bit_by_bit(a: u32, b: u32) -> u32 {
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

const fn factors() -> [[u32; 256]; size_of::<usize>()] {
    let mut tables = [[0; 256]; size_of::<usize>()];
    let mut step = ONE >> 8;
    let mut digit = 0;
    while digit < tables.len() {
        let mut factor = ONE;
        let mut value = 0;
        while value < 256 {
            tables[digit][value] = factor;
            factor = multiply_bit_by_bit(factor, step);
            value += 1;
        }
        step = factor;
        digit += 1;
    }
    tables
}

const fn reductions() -> [[u32; 256]; 4] {
    let mut tables = [[0; 256]; 4];
    let mut index = 0;
    while index < 4 * 256 {
        let (byte, value) = (index / 256, index % 256);
        let [low, ..] = usize::to_le_bytes(value);
        let mut bytes = [0; 4];
        bytes[byte] = low;
        // The remainder of x^32 is the polynomial without its highest power.
        tables[byte][value] = multiply_bit_by_bit(u32::from_le_bytes(bytes), POLYNOMIAL);
        index += 1;
    }
    tables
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
    fn shift_matches_crc32c_crate_for_every_digit_of_the_length() {
        for step in 0..2_000_u32 {
            let crc = crc32c(&step.to_le_bytes());
            let len = usize::try_from(crc.rotate_left(7) >> (step % 32)).unwrap();
            assert_eq!(shift(crc, len), crc32c::crc32c_combine(crc, 0, len), "length {len}");
            assert_eq!(multiply(crc, !crc), multiply_bit_by_bit(crc, !crc));
        }
        assert_eq!(multiply(u32::MAX, u32::MAX), multiply_bit_by_bit(u32::MAX, u32::MAX));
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
