//! Decides how much of a batch a reused zstd context may decompress, so that it accepts what a new one accepts.
//!
//! The library notices a match outside the declared window, or content beyond the declared size, only once the output
//! has wrapped around in the context's buffers. Their size depends on earlier frames, so a reused context could accept
//! a batch that a consumer then fails to read. Output that fits in both declared sizes never wraps around.
//!
//! The frame header is described in RFC 8878, section 3.1.1.1:
//!
//! ```text
//! 0  magic              u32 = 0xfd2fb528, little-endian
//! 4  frame descriptor   u8   bit 5: single segment, whose window is its content size
//! 5  window descriptor  u8   unless single segment; bits 7-3 exponent, 2-0 mantissa
//! ```

use zstd::zstd_safe;

const MAGIC: [u8; 4] = 0xfd2f_b528_u32.to_le_bytes();
const SINGLE_SEGMENT: u8 = 1 << 5;
const WINDOW_LOG_MIN: u8 = 10;

/// Returns the number of output bytes up to which a reused context may be used, or `None` unless `input` is exactly one
/// frame.
pub(super) fn reusable_output_len(input: &[u8]) -> Option<usize> {
    let &[frame_descriptor, window_descriptor] = input.strip_prefix(&MAGIC)?.first_chunk()?;
    if zstd_safe::find_frame_compressed_size(input) != Ok(input.len()) {
        return None;
    }
    let mut len = zstd_safe::get_frame_content_size(input).ok()?.unwrap_or(u64::MAX);
    if frame_descriptor & SINGLE_SEGMENT == 0 {
        let base = 1_u64 << (WINDOW_LOG_MIN + (window_descriptor >> 3));
        len = len.min(base + base / 8 * u64::from(window_descriptor & 0b111));
    }
    usize::try_from(len).ok()
}

#[cfg(test)]
mod tests {
    use std::io::Write;

    use super::super::compression::{Compression, DecompressionBuffer, compress, decompress};
    use super::*;

    const LIMIT: usize = 4 << 20;

    /// Compresses like the Java client, which declares a window and no content size.
    fn streamed_frame(input: &[u8], window_log: u32) -> Vec<u8> {
        let mut encoder = zstd::stream::write::Encoder::new(Vec::new(), 3).unwrap();
        encoder.window_log(window_log).unwrap();
        encoder.long_distance_matching(true).unwrap();
        encoder.write_all(input).unwrap();
        encoder.finish().unwrap()
    }

    #[test]
    fn match_outside_the_window_is_rejected_after_a_frame_with_a_larger_window() {
        let noise: Vec<u8> = (0..250_000_u32).flat_map(|n| crc32c::crc32c(&n.to_le_bytes()).to_le_bytes()).collect();
        let input = noise.repeat(2);
        let valid = streamed_frame(&input, 21);
        let mut invalid = valid.clone();
        // The window shrinks to 128 KiB, while the second half still refers to the first.
        invalid[5] = 7 << 3;
        assert!(decompress(Compression::Zstd, &invalid, LIMIT).is_err());

        let mut buffer = DecompressionBuffer::default();
        for earlier in [valid.clone(), compress(Compression::Zstd, &input), valid.repeat(2)] {
            assert!(buffer.decompress(Compression::Zstd, &earlier, LIMIT).is_ok());
            assert!(buffer.decompress(Compression::Zstd, &invalid, LIMIT).is_err());
        }
        assert_eq!(buffer.decompress(Compression::Zstd, &valid, LIMIT).unwrap(), input);
    }

    /// Before version 1.6, the library accepted this frame and returned stale bytes of its buffers for the match.
    #[test]
    fn match_into_the_overwritten_part_of_the_buffer_is_rejected() {
        let noise = |n: u64| crc32c::crc32c(&(n * n).to_le_bytes()).to_le_bytes().map(|byte| byte % 64);
        let mut input: Vec<u8> = (0..132_000).flat_map(noise).collect();
        // The buffer holds three blocks of 128 KiB, and the literals of the fourth overwrite the first.
        input.copy_within(80 << 10..96 << 10, 384 << 10);
        let mut frame = streamed_frame(&input, 20);
        frame[5] = 7 << 3;
        assert!(decompress(Compression::Zstd, &frame, LIMIT).is_err());
    }

    #[test]
    fn content_beyond_the_declared_size_is_rejected_after_a_larger_frame() {
        // The frame declares 20,000 bytes, and has two blocks of that size and an empty last block.
        let invalid = b"\x28\xb5\x2f\xfd\xa0\x20\x4e\0\0\x02\x71\x02a\x02\x71\x02a\x01\0\0";
        assert!(decompress(Compression::Zstd, invalid, LIMIT).is_err());
        let mut buffer = DecompressionBuffer::default();
        assert!(buffer.decompress(Compression::Zstd, &streamed_frame(&[7; 200_000], 21), LIMIT).is_ok());
        assert!(buffer.decompress(Compression::Zstd, invalid, LIMIT).is_err());
    }

    #[test]
    fn frames_beyond_the_reusable_length_are_still_decompressed() {
        let input = [7; 200_000];
        let single_segment = compress(Compression::Zstd, &input);
        let cases = [
            (single_segment.clone(), Some(input.len())),
            (streamed_frame(&input, 21), Some(2 << 20)),
            (streamed_frame(&input, 10), Some(1 << 10)),
            ([compress(Compression::Zstd, b""), single_segment].concat(), None),
        ];
        let mut buffer = DecompressionBuffer::default();
        for (frames, reusable_len) in cases {
            assert_eq!(reusable_output_len(&frames), reusable_len);
            assert!(buffer.decompress(Compression::Zstd, &frames, LIMIT).unwrap() == input);
        }
    }
}
