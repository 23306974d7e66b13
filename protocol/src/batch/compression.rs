//! Compression and size-limited decompression for the four record batch codecs.
//!
//! Compressed input is untrusted. A size declared in the stream is accepted only up to the caller's limit, and output
//! is produced in chunks until that limit is reached. In addition to the output, gzip and zstd need memory for a window
//! (zstd reserves up to 128 MiB of address space but touches only the bytes it produces). A chunk of LZ4 or Snappy is
//! one block.
//!
//! [`DecompressionBuffer`] keeps all chunks, and `Decompressor` only the latest. Both get them from the same `Decoder`,
//! so they accept the same input.

use std::io::{self, Read, Write};

use thiserror::Error;
use zstd::zstd_safe::{DCtx, ResetDirective};

use super::gzip::GzipMembers;
use super::lz4_frame::Lz4Frame;
use super::snappy::SnappyBlocks;
use super::zstd_context::reusable_output_len;

/// The limit with which stored batches are decompressed. Only corrupt data reaches it.
///
/// It does not depend on the config, because a batch must stay readable after `message.max.decompressed.bytes` has been
/// lowered. It is three times the maximum of that key, because new offset deltas and a delete horizon enlarge records.
pub const DECOMPRESSED_BYTES_MAX: usize = 3 << 30;

/// The amount of output up to which a latency-sensitive thread decompresses a batch itself. That takes a few
/// milliseconds for ordinary records. The size of the input says nothing about the cost.
pub const INLINE_DECOMPRESSION_BYTES_MAX: usize = 4 << 20;

/// The highest zstd level that is not one of the "ultra" levels, and the base-2 logarithm of its window size.
const ZSTD_REGULAR_LEVEL_MAX: i32 = 19;
const ZSTD_WINDOW_LOG_MAX: u32 = 23;

/// The compression codec of a record batch.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Hash, Debug, Default)]
pub enum Compression {
    /// Codec 0: no compression.
    #[default]
    None,
    /// Codec 1: gzip.
    Gzip,
    /// Codec 2: Snappy in xerial framing. Unframed Snappy is also accepted when reading.
    Snappy,
    /// Codec 3: a single LZ4 frame of independent blocks.
    Lz4,
    /// Codec 4: Zstandard.
    Zstd,
}

impl Compression {
    pub const ALL: [Self; 5] = [Self::None, Self::Gzip, Self::Snappy, Self::Lz4, Self::Zstd];

    /// Converts the three codec bits of the batch attributes, or returns `None` for an unknown codec.
    #[inline]
    pub fn from_bits(bits: u8) -> Option<Self> {
        Self::ALL.into_iter().find(|codec| codec.bits() == bits)
    }

    /// Returns the value of the three codec bits in the batch attributes.
    pub const fn bits(self) -> u8 {
        match self {
            Self::None => 0,
            Self::Gzip => 1,
            Self::Snappy => 2,
            Self::Lz4 => 3,
            Self::Zstd => 4,
        }
    }

    /// Returns the name of the codec as used in `compression.type`.
    pub const fn name(self) -> &'static str {
        match self {
            Self::None => "uncompressed",
            Self::Gzip => "gzip",
            Self::Snappy => "snappy",
            Self::Lz4 => "lz4",
            Self::Zstd => "zstd",
        }
    }
}

#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub struct CompressionLevel {
    pub codec: Compression,
    /// The level, with the meaning and range of Kafka's `compression.<codec>.level`. Snappy has no levels.
    pub level: i32,
}

impl CompressionLevel {
    /// Returns the codec at Kafka's default level.
    pub const fn default_for(codec: Compression) -> Self {
        let level = match codec {
            Compression::None | Compression::Snappy => 0,
            Compression::Gzip => -1,
            Compression::Lz4 => super::lz4_frame::FAST_LEVEL,
            Compression::Zstd => zstd::DEFAULT_COMPRESSION_LEVEL,
        };
        Self { codec, level }
    }

    /// Compresses the `input_len` bytes that `write_input` writes into `output`, without collecting them in memory.
    pub(super) fn compress_stream(
        self,
        input_len: usize,
        output: &mut dyn Write,
        write_input: impl FnOnce(&mut dyn Write) -> io::Result<()>,
    ) -> io::Result<()> {
        match self.codec {
            Compression::None => write_input(output),
            Compression::Gzip => {
                let level = u32::try_from(self.level).map(flate2::Compression::new).unwrap_or_default();
                let mut encoder = flate2::write::GzEncoder::new(output, level);
                write_input(&mut encoder)?;
                encoder.finish().map(drop)
            }
            Compression::Snappy => super::snappy::compress_stream(output, write_input),
            Compression::Lz4 => super::lz4_frame::compress_stream(self.level, output, write_input),
            Compression::Zstd => {
                let mut encoder = zstd::stream::write::Encoder::new(output, self.level)?;
                // zstd sizes its tables by the input and the window. Without either limit, level 22 takes 700 MiB.
                encoder.set_pledged_src_size(u64::try_from(input_len).ok())?;
                if self.level > ZSTD_REGULAR_LEVEL_MAX {
                    encoder.window_log(ZSTD_WINDOW_LOG_MAX)?;
                }
                write_input(&mut encoder)?;
                encoder.finish().map(drop)
            }
        }
    }
}

#[derive(Debug, Error)]
pub enum DecompressError {
    /// The actual or declared size of the output exceeds the limit.
    #[error("decompressed size exceeds the limit of {output_len_max} bytes")]
    TooLarge { output_len_max: usize },
    #[error("corrupt {codec} stream: {reason}")]
    Corrupt { codec: &'static str, reason: String },
}

impl DecompressError {
    pub(super) fn corrupt(codec: Compression, reason: impl ToString) -> Self {
        Self::Corrupt { codec: codec.name(), reason: reason.to_string() }
    }
}

/// Decompresses `input` into a new buffer of at most `output_len_max` bytes.
///
/// # Errors
/// A [`DecompressError`] if the stream is corrupt or truncated, or exceeds the limit.
pub fn decompress(codec: Compression, input: &[u8], output_len_max: usize) -> Result<Vec<u8>, DecompressError> {
    // The read that finds the end of the stream needs space too.
    let mut output = Vec::with_capacity(input.len().saturating_mul(4).min(output_len_max) + CHUNK_LEN);
    let len = Decoder::new(codec, input, output_len_max, None)?.read_to_end(&mut output)?;
    output.truncate(len);
    Ok(output)
}

/// Compresses `input` at the codec's default level.
pub fn compress(codec: Compression, input: &[u8]) -> Vec<u8> {
    let mut output = Vec::new();
    CompressionLevel::default_for(codec)
        .compress_stream(input.len(), &mut output, |encoder| encoder.write_all(input))
        .expect("writing to memory does not fail");
    output
}

/// Decompresses one batch after the other, and keeps its memory in between.
///
/// It retains as much as the largest output, and as much again for the window of zstd. It allocates nothing before its
/// first use.
#[derive(Default)]
pub struct DecompressionBuffer {
    bytes: Vec<u8>,
    zstd: Option<DCtx<'static>>,
}

impl DecompressionBuffer {
    /// Returns the whole output of `input`, which replaces that of the previous call.
    ///
    /// # Errors
    /// A [`DecompressError`] if the stream is corrupt or truncated, or exceeds `output_len_max` bytes.
    pub fn decompress(
        &mut self,
        codec: Compression,
        input: &[u8],
        output_len_max: usize,
    ) -> Result<&[u8], DecompressError> {
        if codec == Compression::Zstd
            && let Some(reusable_len) = reusable_output_len(input)
        {
            let context = self.zstd.get_or_insert_with(DCtx::create);
            // The previous frame may have been abandoned halfway.
            context.reset(ResetDirective::SessionOnly).expect("a session can always be reset");
            let decoder = Decoder::new(codec, input, reusable_len.min(output_len_max), Some(context))?;
            match decoder.read_to_end(&mut self.bytes) {
                Err(DecompressError::TooLarge { .. }) if reusable_len < output_len_max => {}
                result => return result.map(|len| &self.bytes[..len]),
            }
        }
        let len = Decoder::new(codec, input, output_len_max, None)?.read_to_end(&mut self.bytes)?;
        Ok(&self.bytes[..len])
    }
}

/// A streaming decompressor that yields its output in chunks and enforces a size limit.
pub(super) struct Decompressor<'a> {
    decoder: Decoder<'a>,
    /// The current output chunk, of which `chunk[used..filled]` has not been consumed yet.
    chunk: Vec<u8>,
    used: usize,
    filled: usize,
}

impl<'a> Decompressor<'a> {
    pub(super) fn new(codec: Compression, input: &'a [u8], output_len_max: usize) -> Result<Self, DecompressError> {
        let decoder = Decoder::new(codec, input, output_len_max, None)?;
        Ok(Self { decoder, chunk: Vec::new(), used: 0, filled: 0 })
    }

    /// Returns the unconsumed output, decompressing more if necessary. An empty slice marks the end of the stream.
    #[inline]
    pub(super) fn fill(&mut self) -> Result<&[u8], DecompressError> {
        if self.used == self.filled {
            self.filled = self.decoder.read_chunk(&mut self.chunk, 0)?;
            self.used = 0;
        }
        Ok(&self.chunk[self.used..self.filled])
    }

    #[inline]
    pub(super) fn consume(&mut self, len: usize) {
        self.used += len;
        assert!(self.used <= self.filled, "consumed more bytes than were decompressed");
    }

    /// Returns the number of output bytes that have been consumed.
    pub(super) fn position(&self) -> usize {
        self.decoder.produced - (self.filled - self.used)
    }
}

/// The size of an output chunk in bytes, for the codecs that do not deliver whole blocks.
const CHUNK_LEN: usize = 16 << 10;

/// The decoder of any codec, with the limit on its output.
struct Decoder<'a> {
    codec: Compression,
    stream: Stream<'a>,
    produced: usize,
    output_len_max: usize,
}

enum Stream<'a> {
    Plain(&'a [u8]),
    Gzip(GzipMembers<'a>),
    Snappy(SnappyBlocks<'a>),
    Lz4(Lz4Frame<'a>),
    Zstd(zstd::stream::read::Decoder<'a, &'a [u8]>),
}

impl<'a> Decoder<'a> {
    fn new(
        codec: Compression,
        input: &'a [u8],
        output_len_max: usize,
        zstd_context: Option<&'a mut DCtx<'static>>,
    ) -> Result<Self, DecompressError> {
        let stream = match codec {
            Compression::None => Stream::Plain(input),
            Compression::Gzip => Stream::Gzip(GzipMembers::new(input)),
            Compression::Snappy => Stream::Snappy(SnappyBlocks::new(input)),
            Compression::Lz4 => Stream::Lz4(Lz4Frame::new(input)?),
            Compression::Zstd => Stream::Zstd(match zstd_context {
                Some(context) => zstd::stream::read::Decoder::with_context(input, context),
                None => zstd::stream::read::Decoder::with_buffer(input)
                    .map_err(|error| DecompressError::corrupt(codec, error))?,
            }),
        };
        Ok(Self { codec, stream, produced: 0, output_len_max })
    }

    /// Writes the whole output to the start of `buffer`, and returns its length. The buffer may be longer.
    fn read_to_end(mut self, buffer: &mut Vec<u8>) -> Result<usize, DecompressError> {
        while self.read_chunk(buffer, self.produced)? > 0 {}
        Ok(self.produced)
    }

    /// Writes the next chunk to `buffer` from position `start`, and returns its length, or 0 at the end of the stream.
    fn read_chunk(&mut self, buffer: &mut Vec<u8>, start: usize) -> Result<usize, DecompressError> {
        let codec = self.codec;
        let corrupt = |error: io::Error| DecompressError::corrupt(codec, error);
        let remaining = self.output_len_max - self.produced;
        let output = OutputSpace { buffer, start };
        let result = match &mut self.stream {
            Stream::Plain(rest) => rest.read(output.take(CHUNK_LEN)).map_err(corrupt),
            Stream::Gzip(members) => members.read(output.take(CHUNK_LEN)).map_err(corrupt),
            Stream::Snappy(blocks) => blocks.next_block(output, remaining),
            Stream::Lz4(frame) => frame.next_block(output, remaining),
            Stream::Zstd(frames) => frames.read(output.take(CHUNK_LEN)).map_err(corrupt),
        };
        match result {
            Ok(len) if len <= remaining => {
                self.produced += len;
                Ok(len)
            }
            Ok(_) | Err(DecompressError::TooLarge { .. }) => {
                Err(DecompressError::TooLarge { output_len_max: self.output_len_max })
            }
            Err(corrupt) => Err(corrupt),
        }
    }
}

/// The place in a buffer at which a decoder writes its next chunk.
pub(super) struct OutputSpace<'a> {
    pub(super) buffer: &'a mut Vec<u8>,
    pub(super) start: usize,
}

impl<'a> OutputSpace<'a> {
    /// Returns `len` bytes of any content. The buffer never shrinks, so that each of its bytes is zeroed only once.
    pub(super) fn take(self, len: usize) -> &'a mut [u8] {
        let end = self.start + len;
        if self.buffer.len() < end {
            self.buffer.resize(end, 0);
        }
        &mut self.buffer[self.start..end]
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn text() -> Vec<u8> {
        (0..20_000u32).flat_map(|n| format!("record {} of many; ", n % 700).into_bytes()).collect()
    }

    #[test]
    fn every_codec_round_trips() {
        for codec in Compression::ALL {
            for input in [Vec::new(), b"a".to_vec(), text()] {
                let compressed = compress(codec, &input);
                assert_eq!(decompress(codec, &compressed, input.len()).expect("own output"), input, "{codec:?}");
                if codec != Compression::None && input.len() > 1000 {
                    assert!(compressed.len() < input.len() / 2, "{codec:?}");
                }
            }
        }
    }

    #[test]
    fn decompression_bomb_stops_at_limit() {
        let zeros = vec![0; 64 << 20];
        for codec in [Compression::Gzip, Compression::Snappy, Compression::Lz4, Compression::Zstd] {
            let bomb = compress(codec, &zeros);
            let bound = 1 << 20;
            match decompress(codec, &bomb, bound) {
                Err(DecompressError::TooLarge { output_len_max }) => assert_eq!(output_len_max, bound),
                other => panic!("{codec:?}: {other:?}"),
            }
        }
    }

    #[test]
    fn truncated_stream_is_rejected() {
        let input = text();
        let short = &input[..3000];
        for codec in [Compression::Gzip, Compression::Snappy, Compression::Lz4, Compression::Zstd] {
            let compressed = compress(codec, short);
            // Some codecs treat empty input as an empty stream. So does Snappy with a header and no blocks, because its
            // framing has no end mark. Record validation rejects those cases instead.
            let first = if codec == Compression::Snappy { 17 } else { 1 };
            for len in first..compressed.len() {
                let truncated = decompress(codec, &compressed[..len], 1 << 20);
                assert!(truncated.is_err(), "{codec:?} truncated to {len} of {}", compressed.len());
            }
        }
    }

    #[test]
    fn corrupt_stream_does_not_panic_or_exceed_limit() {
        let input = text();
        for codec in [Compression::Gzip, Compression::Snappy, Compression::Lz4, Compression::Zstd] {
            let compressed = compress(codec, &input[..2000]);
            for position in 0..compressed.len() {
                for flip in [0x01, 0x80, 0xff] {
                    let mut corrupt = compressed.clone();
                    corrupt[position] ^= flip;
                    if let Ok(output) = decompress(codec, &corrupt, 100_000) {
                        assert!(output.len() <= 100_000);
                    }
                }
            }
        }
    }

    #[test]
    fn reused_buffer_agrees_with_the_streaming_decompressor_after_any_failure() {
        fn stream(codec: Compression, input: &[u8], limit: usize) -> Result<Vec<u8>, DecompressError> {
            let mut decompressor = Decompressor::new(codec, input, limit)?;
            let mut output = Vec::new();
            while let chunk @ [_, ..] = decompressor.fill()? {
                output.extend_from_slice(chunk);
                decompressor.consume(output.len() - decompressor.position());
            }
            Ok(output)
        }

        let input = &text()[..150_000];
        let mut buffer = DecompressionBuffer::default();
        for codec in Compression::ALL {
            let compressed = compress(codec, input);
            for position in (0..compressed.len()).step_by(compressed.len() / 40) {
                let mut corrupt = compressed.clone();
                corrupt[position] ^= 0x55;
                let cases = [
                    (&corrupt[..], input.len()),
                    (&compressed[..position], input.len()),
                    (&compressed[..], position),
                    (&compressed[..], input.len()),
                ];
                for (bytes, limit) in cases {
                    let buffered = buffer.decompress(codec, bytes, limit).map(<[u8]>::to_vec);
                    let streamed = stream(codec, bytes, limit);
                    let [buffered, streamed] = [buffered, streamed].map(|it| it.map_err(|error| error.to_string()));
                    assert!(buffered == streamed, "{codec:?} at {position}: {:?}", [buffered.err(), streamed.err()]);
                }
            }
        }
    }

    #[test]
    fn higher_level_produces_smaller_output() {
        let input: Vec<u8> =
            (0..5000u64).flat_map(|n| format!("user {} of {}; ", n * n % 97, n % 89).into_bytes()).collect();
        // As in Kafka, LZ4's default level 9 selects the fast compressor.
        for (codec, levels) in
            [(Compression::Gzip, &[1, 9][..]), (Compression::Lz4, &[9, 4, 17]), (Compression::Zstd, &[-131_072, 1, 22])]
        {
            let sizes = levels.iter().map(|&level| {
                let mut output = Vec::new();
                CompressionLevel { codec, level }
                    .compress_stream(input.len(), &mut output, |to| to.write_all(&input))
                    .unwrap();
                assert_eq!(decompress(codec, &output, input.len()).unwrap(), input, "{codec:?} {level}");
                output.len()
            });
            let sizes: Vec<usize> = sizes.collect();
            assert!(sizes.is_sorted_by(|low, high| low > high), "{codec:?}: {sizes:?}");
        }
    }
}
