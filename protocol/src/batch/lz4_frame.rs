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
//! The block structure is validated before decompression, because the `lz4_flex` decoder treats the end of its input as
//! the end of the frame and would accept a truncated frame. Bytes after the frame are rejected although Kafka ignores
//! them: no producer writes them, and librdkafka consumers get stuck on such a batch.

use std::io::{self, Read, Write};

use lz4_flex::frame::{BlockMode, BlockSize, FrameDecoder, FrameEncoder, FrameInfo};
use usize_cast::IntoUsize;

const MAGIC: u32 = 0x184d_2204;
const VERSION_BITS: u8 = 0b1100_0000;
const VERSION_1: u8 = 0b0100_0000;
const INDEPENDENT: u8 = 1 << 5;
const BLOCK_CHECKSUMS: u8 = 1 << 4;
const CONTENT_SIZE: u8 = 1 << 3;
const CONTENT_CHECKSUM: u8 = 1 << 2;
const RESERVED_OR_DICTIONARY: u8 = 0b11;
const UNCOMPRESSED_BLOCK: u32 = 1 << 31;

/// Kafka's default level, which selects the fast compressor. Every other level selects LZ4 HC at that level.
pub(super) const FAST_LEVEL: i32 = 9;
/// The lowest level at which liblz4's frame encoder uses LZ4 HC.
const HC_LEVEL_MIN: u32 = 2;

/// A decoder for exactly one LZ4 frame.
pub(super) struct Lz4Frame<'a> {
    reader: FrameDecoder<&'a [u8]>,
    ended: bool,
}

impl<'a> Lz4Frame<'a> {
    pub(super) fn new(input: &'a [u8]) -> io::Result<Self> {
        let len = frame_len(input).map_err(|reason| io::Error::new(io::ErrorKind::InvalidData, reason))?;
        if len < input.len() {
            return Err(io::Error::new(io::ErrorKind::InvalidData, "unexpected bytes after the frame"));
        }
        Ok(Self { reader: FrameDecoder::new(input), ended: false })
    }

    pub(super) fn read(&mut self, output: &mut [u8]) -> io::Result<usize> {
        if self.ended {
            return Ok(0);
        }
        let len = self.reader.read(output)?;
        // Remember the end, because another read would make the decoder look for a second frame.
        self.ended = len == 0;
        // The decoder also reports an empty block as the end. Data after such a block would bypass validation but still
        // reach consumers.
        if self.ended && !self.reader.get_ref().is_empty() {
            return Err(io::Error::new(io::ErrorKind::InvalidData, "empty block"));
        }
        Ok(len)
    }
}

/// Validates the block structure of the frame at the start of `input` and returns its length in bytes.
fn frame_len(input: &[u8]) -> Result<usize, &'static str> {
    let (magic, rest) = split(input)?;
    if u32::from_le_bytes(magic) != MAGIC {
        return Err("invalid frame magic");
    }
    let ([flags, block_descriptor], mut rest) = split(rest)?;
    if flags & VERSION_BITS != VERSION_1 || flags & RESERVED_OR_DICTIONARY != 0 {
        return Err("unsupported frame version or dictionary");
    }
    if flags & INDEPENDENT == 0 {
        return Err("linked blocks are not supported");
    }
    let block_len_max: usize = match block_descriptor {
        0x40 => 64 << 10,
        0x50 => 256 << 10,
        0x60 => 1 << 20,
        0x70 => 4 << 20,
        _ => return Err("unknown block size"),
    };
    if flags & CONTENT_SIZE != 0 {
        rest = skip(rest, 8)?;
    }
    rest = skip(rest, 1)?;
    let block_checksum_len = if flags & BLOCK_CHECKSUMS == 0 { 0 } else { 4 };
    loop {
        let (field, after) = split(rest)?;
        let field = u32::from_le_bytes(field);
        if field == 0 {
            rest = after;
            break;
        }
        let len = (field & !UNCOMPRESSED_BLOCK).into_usize();
        if len > block_len_max {
            return Err("block too large");
        }
        rest = skip(after, len + block_checksum_len)?;
    }
    if flags & CONTENT_CHECKSUM != 0 {
        rest = skip(rest, 4)?;
    }
    Ok(input.len() - rest.len())
}

fn split<const N: usize>(bytes: &[u8]) -> Result<([u8; N], &[u8]), &'static str> {
    bytes.split_first_chunk().map(|(head, rest)| (*head, rest)).ok_or("truncated frame")
}

fn skip(bytes: &[u8], len: usize) -> Result<&[u8], &'static str> {
    bytes.get(len..).ok_or("truncated frame")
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
    use super::super::compression::{Compression, DecompressError, compress, decompress};
    use super::*;
    use usize_cast::FromUsize;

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
