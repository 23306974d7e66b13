//! Reads and writes Snappy as Kafka clients use it: blocks in the framing of the xerial Java library, or one raw block.
//!
//! ```text
//!  0  magic       8 bytes  82 "SNAPPY" 00
//!  8  version     i32      1
//! 12  compatible  i32      1
//! 16  blocks: length i32, then one raw snappy block of that many bytes
//! ```
//! All fields are big-endian. Input that does not start with the magic bytes is treated as one raw block.

use std::io::{self, BufWriter, Write};

use super::compression::{Compression, DecompressError, OutputSpace};

const MAGIC: [u8; 8] = *b"\x82SNAPPY\0";
const HEADER_LEN: usize = 16;
/// The lowest framing version that the Java library accepts.
const VERSION_MIN: i32 = 1;
/// The uncompressed size of the blocks that are written. It matches the Java library.
const BLOCK_LEN: usize = 32 << 10;
/// A bound on the compression ratio of a valid block. The most efficient element encodes 64 bytes in three.
const RATIO_MAX: usize = 22;

/// A decoder that decompresses a Snappy stream one block at a time.
pub(super) struct SnappyBlocks<'a> {
    rest: RemainingInput<'a>,
}

enum RemainingInput<'a> {
    Framed(&'a [u8]),
    Raw(&'a [u8]),
    Corrupt(&'static str),
}

impl<'a> SnappyBlocks<'a> {
    pub(super) fn new(input: &'a [u8]) -> Self {
        let rest = match input.strip_prefix(&MAGIC) {
            None => RemainingInput::Raw(input),
            Some(_) if input.len() < HEADER_LEN => RemainingInput::Corrupt("truncated header"),
            // Java consumers would get stuck on a batch with this version.
            Some(rest) if rest.first_chunk().is_none_or(|version| i32::from_be_bytes(*version) < VERSION_MIN) => {
                RemainingInput::Corrupt("unsupported framing version")
            }
            Some(_) => RemainingInput::Framed(&input[HEADER_LEN..]),
        };
        Self { rest }
    }

    /// Decompresses the next block and returns its length, or 0 at the end of the stream. The declared length of the
    /// block is checked against `len_max` before any memory is allocated.
    pub(super) fn next_block(&mut self, output: OutputSpace<'_>, len_max: usize) -> Result<usize, DecompressError> {
        let mut decoder = snap::raw::Decoder::new();
        while let Some(block) = self.next_compressed_block()? {
            let len = snap::raw::decompress_len(block).map_err(corrupt)?;
            if len > len_max {
                return Err(DecompressError::TooLarge { output_len_max: len_max });
            }
            if len / RATIO_MAX > block.len() {
                return Err(corrupt("block is too short for its declared length"));
            }
            if len > 0 {
                return decoder.decompress(block, output.take(len)).map_err(corrupt);
            }
            // An empty block must be valid too, but it is not the end of the stream.
            decoder.decompress(block, &mut []).map_err(corrupt)?;
        }
        Ok(0)
    }

    fn next_compressed_block(&mut self) -> Result<Option<&'a [u8]>, DecompressError> {
        match self.rest {
            RemainingInput::Corrupt(reason) => Err(corrupt(reason)),
            RemainingInput::Raw([]) | RemainingInput::Framed([]) => Ok(None),
            RemainingInput::Raw(block) => {
                self.rest = RemainingInput::Raw(&[]);
                Ok(Some(block))
            }
            RemainingInput::Framed(bytes) => {
                let (len, after) = bytes.split_first_chunk().ok_or_else(|| corrupt("truncated block length"))?;
                let len = usize::try_from(i32::from_be_bytes(*len)).map_err(|_| corrupt("negative block length"))?;
                let (block, after) = after.split_at_checked(len).ok_or_else(|| corrupt("truncated block"))?;
                self.rest = RemainingInput::Framed(after);
                Ok(Some(block))
            }
        }
    }
}

fn corrupt(reason: impl ToString) -> DecompressError {
    DecompressError::corrupt(Compression::Snappy, reason)
}

/// Writes the bytes that `write_input` produces in xerial framing.
pub(super) fn compress_stream(
    output: &mut dyn Write,
    write_input: impl FnOnce(&mut dyn Write) -> io::Result<()>,
) -> io::Result<()> {
    output.write_all(&MAGIC)?;
    output.write_all(&1i32.to_be_bytes())?;
    output.write_all(&1i32.to_be_bytes())?;
    let mut blocks = BufWriter::with_capacity(BLOCK_LEN, BlockWriter { output, encoder: snap::raw::Encoder::new() });
    write_input(&mut blocks)?;
    blocks.flush()
}

/// Compresses each write into one block.
struct BlockWriter<'a> {
    output: &'a mut dyn Write,
    encoder: snap::raw::Encoder,
}

impl Write for BlockWriter<'_> {
    fn write(&mut self, input: &[u8]) -> io::Result<usize> {
        let block = &input[..input.len().min(BLOCK_LEN)];
        let packed = self.encoder.compress_vec(block).map_err(io::Error::other)?;
        let len = i32::try_from(packed.len()).expect("a compressed 32 KiB block fits in an i32 length");
        self.output.write_all(&len.to_be_bytes())?;
        self.output.write_all(&packed)?;
        Ok(block.len())
    }

    fn flush(&mut self) -> io::Result<()> {
        Ok(())
    }
}

#[cfg(test)]
mod tests {
    use super::super::compression::{compress, decompress};
    use super::*;

    #[test]
    fn unframed_block_is_accepted() {
        let input = b"raw snappy, as librdkafka may write it, it it it it".repeat(30);
        let packed = snap::raw::Encoder::new().compress_vec(&input).unwrap();
        assert_eq!(decompress(Compression::Snappy, &packed, 1 << 20).unwrap(), input);
    }

    #[test]
    fn oversized_declared_length_is_rejected_before_allocating() {
        // A raw block starts with its uncompressed length as a varint, here 2^32 - 1.
        let raw = [0xff, 0xff, 0xff, 0xff, 0x0f, 0x00, 0x41];
        let mut output = Vec::new();
        let result = SnappyBlocks::new(&raw).next_block(OutputSpace { buffer: &mut output, start: 0 }, 1 << 20);
        assert!(matches!(result, Err(DecompressError::TooLarge { .. })));
        let result = SnappyBlocks::new(&raw).next_block(OutputSpace { buffer: &mut output, start: 0 }, usize::MAX);
        assert!(matches!(result, Err(DecompressError::Corrupt { .. })));
        assert_eq!(output.capacity(), 0);

        let mut framed = compress(Compression::Snappy, &[]);
        framed.extend_from_slice(&7i32.to_be_bytes());
        framed.extend_from_slice(&raw);
        assert!(matches!(decompress(Compression::Snappy, &framed, 1 << 20), Err(DecompressError::TooLarge { .. })));
    }

    #[test]
    fn invalid_block_lengths_are_rejected() {
        for len in [-1, i32::MIN, 1, i32::MAX] {
            let mut framed = compress(Compression::Snappy, &[]);
            framed.extend_from_slice(&len.to_be_bytes());
            assert!(matches!(decompress(Compression::Snappy, &framed, 1 << 20), Err(DecompressError::Corrupt { .. })));
        }
    }

    #[test]
    fn framing_versions_unsupported_by_java_are_rejected() {
        for (version, is_read) in [(i32::MIN, false), (0, false), (1, true), (2, true)] {
            let mut framed = compress(Compression::Snappy, b"value");
            framed[MAGIC.len()..][..4].copy_from_slice(&version.to_be_bytes());
            assert_eq!(decompress(Compression::Snappy, &framed, 1 << 20).is_ok(), is_read, "version {version}");
        }
    }
}
