//! Reads and writes a single LZ4 frame, restricted to the features that Kafka's reader supports.
//!
//! ```text
//! 0  magic    u32 = 0x184d2204
//! 4  FLG      u8   bits 7-6 version 1, 5 independent blocks, 4 block checksums, 3 content size, 2 content checksum,
//!                  1 reserved, 0 dictionary id
//! 5  BD       u8   bits 6-4 largest block: 4 64 KiB, 5 256 KiB, 6 1 MiB, 7 4 MiB
//! 6  content size u64 if set · header checksum u8 · blocks: length u32 (bit 31 stored as is), bytes, checksum u32 if
//!    set · end mark u32 = 0 · content checksum u32 if set
//! ```
//! All fields are little-endian. Linked blocks and dictionaries are rejected because Java consumers cannot read them.
//!
//! The checksums are xxHash32 with seed 0. That of the header is the second byte of the hash of bytes 4 and up.
//!
//! `lz4_flex` only decompresses the blocks. Its frame decoder accepts a truncated frame, and copies each block twice.
//! Bytes after the frame are rejected although Kafka ignores them: no producer writes them, and librdkafka consumers
//! get stuck on such a batch.

use std::hash::Hasher;
use std::io::{self, Write};

use lz4_flex::block::{DecompressError as BlockError, decompress_into};
use lz4_flex::frame::{BlockMode, BlockSize, FrameEncoder, FrameInfo};
use twox_hash::XxHash32;
use usize_cast::{FromUsize, IntoUsize};

use super::compression::{Compression, DecompressError, OutputSpace};

const MAGIC: u32 = 0x184d_2204;
const VERSION_BITS: u8 = 0b1100_0000;
const VERSION_1: u8 = 0b0100_0000;
const INDEPENDENT: u8 = 1 << 5;
const BLOCK_CHECKSUMS: u8 = 1 << 4;
const CONTENT_SIZE: u8 = 1 << 3;
const CONTENT_CHECKSUM: u8 = 1 << 2;
const RESERVED_OR_DICTIONARY: u8 = 0b11;
const UNCOMPRESSED_BLOCK: u32 = 1 << 31;
const END_MARK: u32 = 0;
/// A bound on the compression ratio of a block. Each further byte of a match's length adds at most 255 to it.
const RATIO_MAX: usize = 255;

/// Kafka's default level, which selects the fast compressor. Every other level selects LZ4 HC at that level.
pub(super) const FAST_LEVEL: i32 = 9;
/// The lowest level at which liblz4's frame encoder uses LZ4 HC.
const HC_LEVEL_MIN: u32 = 2;

/// Returns a copy of a frame with the checksum that its header should have.
pub(super) fn with_valid_header_checksum(frame: &[u8]) -> Vec<u8> {
    let mut frame = frame.to_vec();
    let position = if frame.get(4).is_some_and(|flags| flags & CONTENT_SIZE != 0) { 14 } else { 6 };
    if position < frame.len() {
        frame[position] = XxHash32::oneshot(0, &frame[4..position]).to_le_bytes()[1];
    }
    frame
}

/// A decoder that decompresses exactly one LZ4 frame, one block at a time.
pub(super) struct Lz4Frame<'a> {
    rest: &'a [u8],
    block_len_max: usize,
    has_block_checksums: bool,
    declared_len: Option<u64>,
    produced: u64,
    /// Present if the frame ends with a checksum of its content.
    content_hasher: Option<XxHash32>,
    has_ended: bool,
}

impl<'a> Lz4Frame<'a> {
    /// Validates the frame's header.
    pub(super) fn new(input: &'a [u8]) -> Result<Self, DecompressError> {
        let mut rest = input;
        if take_u32(&mut rest)? != MAGIC {
            return Err(corrupt("invalid frame magic"));
        }
        let descriptor = rest;
        let [flags, block_descriptor] = take_array(&mut rest)?;
        if flags & VERSION_BITS != VERSION_1 || flags & RESERVED_OR_DICTIONARY != 0 {
            return Err(corrupt("unsupported frame version or dictionary"));
        }
        if flags & INDEPENDENT == 0 {
            return Err(corrupt("linked blocks are not supported"));
        }
        let block_len_max = match block_descriptor {
            0x40 => 64 << 10,
            0x50 => 256 << 10,
            0x60 => 1 << 20,
            0x70 => 4 << 20,
            _ => return Err(corrupt("unknown block size")),
        };
        let declared_len =
            if flags & CONTENT_SIZE == 0 { None } else { Some(u64::from_le_bytes(take_array(&mut rest)?)) };
        let hash = XxHash32::oneshot(0, &descriptor[..descriptor.len() - rest.len()]);
        if take_array(&mut rest)? != [hash.to_le_bytes()[1]] {
            return Err(corrupt("wrong header checksum"));
        }
        Ok(Self {
            rest,
            block_len_max,
            has_block_checksums: flags & BLOCK_CHECKSUMS != 0,
            declared_len,
            produced: 0,
            content_hasher: (flags & CONTENT_CHECKSUM != 0).then(|| XxHash32::with_seed(0)),
            has_ended: false,
        })
    }

    /// Decompresses the next block and returns its length, or 0 at the end of the frame. It takes at most `len_max`
    /// bytes of `output`.
    pub(super) fn next_block(&mut self, output: OutputSpace<'_>, len_max: usize) -> Result<usize, DecompressError> {
        if self.has_ended {
            return Ok(0);
        }
        let field = take_u32(&mut self.rest)?;
        if field == END_MARK {
            return self.finish().map(|()| 0);
        }
        let stored_len = (field & !UNCOMPRESSED_BLOCK).into_usize();
        if stored_len > self.block_len_max {
            return Err(corrupt("block too large"));
        }
        let block = self.rest.split_off(..stored_len).ok_or_else(truncated)?;
        if self.has_block_checksums && take_u32(&mut self.rest)? != XxHash32::oneshot(0, block) {
            return Err(corrupt("wrong block checksum"));
        }

        let too_large = DecompressError::TooLarge { output_len_max: len_max };
        let content = if field & UNCOMPRESSED_BLOCK == 0 {
            let valid_len_max = self.block_len_max.min(stored_len * RATIO_MAX);
            let output = output.take(valid_len_max.min(len_max));
            match decompress_into(block, output) {
                Ok(len) => &output[..len],
                Err(BlockError::OutputTooSmall { .. }) if len_max < valid_len_max => return Err(too_large),
                Err(error) => return Err(corrupt(error)),
            }
        } else if stored_len <= len_max {
            output.take(stored_len).copy_from_slice(block);
            block
        } else {
            return Err(too_large);
        };
        // Some readers take an empty block for the end of the frame, and others read on.
        if content.is_empty() {
            return Err(corrupt("empty block"));
        }
        if let Some(hasher) = &mut self.content_hasher {
            hasher.write(content);
        }
        self.produced += u64::from_usize(content.len());
        Ok(content.len())
    }

    /// Validates what follows the end mark.
    fn finish(&mut self) -> Result<(), DecompressError> {
        if self.declared_len.is_some_and(|len| len != self.produced) {
            return Err(corrupt("content does not have the declared size"));
        }
        if let Some(hasher) = &self.content_hasher
            && take_u32(&mut self.rest)? != hasher.finish_32()
        {
            return Err(corrupt("wrong content checksum"));
        }
        if !self.rest.is_empty() {
            return Err(corrupt("unexpected bytes after the frame"));
        }
        self.has_ended = true;
        Ok(())
    }
}

fn take_array<const N: usize>(bytes: &mut &[u8]) -> Result<[u8; N], DecompressError> {
    let (head, rest) = bytes.split_first_chunk().ok_or_else(truncated)?;
    *bytes = rest;
    Ok(*head)
}

fn take_u32(bytes: &mut &[u8]) -> Result<u32, DecompressError> {
    take_array(bytes).map(u32::from_le_bytes)
}

fn truncated() -> DecompressError {
    corrupt("truncated frame")
}

fn corrupt(reason: impl ToString) -> DecompressError {
    DecompressError::corrupt(Compression::Lz4, reason)
}

/// Writes the bytes that `write_input` produces as one frame with the options of Kafka's writer.
pub(super) fn compress_stream(
    level: i32,
    output: &mut dyn Write,
    write_input: impl FnOnce(&mut dyn Write) -> io::Result<()>,
) -> io::Result<()> {
    if level == FAST_LEVEL {
        let frame = FrameInfo::new().block_mode(BlockMode::Independent).block_size(BlockSize::Max64KB);
        let mut encoder = FrameEncoder::with_frame_info(frame, output);
        write_input(&mut encoder)?;
        return encoder.finish().map(drop).map_err(io::Error::other);
    }
    let mut encoder = lz4::EncoderBuilder::new()
        .level(level.unsigned_abs().max(HC_LEVEL_MIN))
        .block_mode(lz4::BlockMode::Independent)
        .block_size(lz4::BlockSize::Max64KB)
        .block_checksum(lz4::liblz4::BlockChecksum::NoBlockChecksum)
        .checksum(lz4::ContentChecksum::NoChecksum)
        .build(output)?;
    write_input(&mut encoder)?;
    encoder.finish().1
}

#[cfg(test)]
mod tests {
    use std::io::Read;

    use super::super::compression::{compress, decompress};
    use super::*;

    /// The header size of a frame written by `compress`.
    const HEADER_LEN: usize = 7;

    fn frame(info: FrameInfo, input: &[u8]) -> Vec<u8> {
        let mut encoder = FrameEncoder::with_frame_info(info, Vec::new());
        encoder.write_all(input).unwrap();
        encoder.finish().unwrap()
    }

    #[test]
    fn all_block_sizes_and_checksums_are_supported() {
        let input = b"lz4 blocks of a client, ".repeat(60_000);
        for size in [BlockSize::Max64KB, BlockSize::Max256KB, BlockSize::Max1MB, BlockSize::Max4MB] {
            let info = FrameInfo::new()
                .block_mode(BlockMode::Independent)
                .block_size(size)
                .block_checksums(true)
                .content_checksum(true)
                .content_size(Some(u64::from_usize(input.len())));
            let packed = frame(info, &input);
            assert_eq!(decompress(Compression::Lz4, &packed, input.len()).unwrap(), input);
        }
    }

    #[test]
    fn corrupt_frame_is_accepted_only_if_the_library_reads_the_same_content() {
        // The second input is stored uncompressed.
        for input in [&b"lz4 blocks of a client, ".repeat(9)[..], b"short"] {
            for options in 0..8 {
                let info = FrameInfo::new()
                    .block_mode(BlockMode::Independent)
                    .block_checksums(options & 1 != 0)
                    .content_checksum(options & 2 != 0)
                    .content_size((options & 4 != 0).then_some(u64::from_usize(input.len())));
                let packed = frame(info, input);
                for bit in 0..8 * packed.len() {
                    let mut corrupt = packed.clone();
                    corrupt[bit / 8] ^= 1 << (bit % 8);
                    if let Ok(output) = decompress(Compression::Lz4, &corrupt, 1 << 20) {
                        let mut expected = Vec::new();
                        lz4_flex::frame::FrameDecoder::new(&corrupt[..]).read_to_end(&mut expected).unwrap();
                        assert_eq!(output, expected, "options {options}, bit {bit}");
                    }
                }
            }
        }
    }

    #[test]
    fn block_with_the_highest_ratio_is_accepted_up_to_the_declared_block_size() {
        let zeros = vec![0; 4 << 20];
        let info = FrameInfo::new().block_mode(BlockMode::Independent).block_size(BlockSize::Max4MB);
        let packed = frame(info, &zeros);
        assert!(decompress(Compression::Lz4, &packed, zeros.len()).unwrap() == zeros);
        let result = decompress(Compression::Lz4, &packed, zeros.len() - 1);
        assert!(matches!(result, Err(DecompressError::TooLarge { .. })));

        let small_blocks = [&compress(Compression::Lz4, b"")[..HEADER_LEN], &packed[HEADER_LEN..]].concat();
        let result = decompress(Compression::Lz4, &small_blocks, zeros.len());
        assert!(matches!(result, Err(DecompressError::Corrupt { .. })));
    }

    #[test]
    fn linked_blocks_are_rejected() {
        let packed = frame(FrameInfo::new().block_mode(BlockMode::Linked), b"linked");
        let result = decompress(Compression::Lz4, &packed, 1 << 20);
        assert!(matches!(result, Err(DecompressError::Corrupt { .. })), "{result:?}");
    }

    #[test]
    fn trailing_bytes_and_second_frame_are_rejected() {
        let second = frame(FrameInfo::new().block_mode(BlockMode::Independent), b"second");
        for tail in [&second[..], &[0], &[0; 64]] {
            let packed = [&compress(Compression::Lz4, b"first"), tail].concat();
            assert!(decompress(Compression::Lz4, &packed, 1 << 20).is_err());
        }
    }

    #[test]
    fn frame_without_end_mark_is_rejected() {
        let packed = compress(Compression::Lz4, b"whole");
        assert!(decompress(Compression::Lz4, &packed[..packed.len() - 4], 1 << 20).is_err());
    }

    #[test]
    fn data_after_empty_block_is_rejected() {
        let packed = compress(Compression::Lz4, b"whole");
        let (blocks, end_mark) = packed.split_at(packed.len() - 4);
        // The two cases are a compressed block with one empty token and an uncompressed block of length zero.
        for empty in [&[1, 0, 0, 0, 0][..], &[0, 0, 0, 0x80]] {
            let hiding = [blocks, empty, &blocks[HEADER_LEN..], end_mark].concat();
            let result = decompress(Compression::Lz4, &hiding, 1 << 20);
            assert!(matches!(result, Err(DecompressError::Corrupt { .. })), "{result:?}");
        }
    }
}
