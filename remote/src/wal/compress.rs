//! Compresses and decompresses the slices of a WAL object.
//!
//! The leader calls [`compress_plan`] before an upload, and a follower calls [`decompress_slice`] after a download.
//! Decompression restores exactly the original bytes and never produces more than the manifest declares, so logs
//! contain the batches as producers sent them.
//!
//! Both functions take milliseconds of CPU time per MiB, so callers run them outside the shard threads
//! (`sakia_io::blocking`).

use std::borrow::Cow;

use bytes::Bytes;
use sakia_protocol::batch::{Compression, DecompressError, compress, decompress};
use usize_cast::IntoUsize;

use crate::limits::{COMPRESSED_BYTES_MIN, OBJECT_BYTES_MAX};
use crate::wal::batches;
use crate::wal::object::SliceHeader;
use crate::wal::pack::{FrozenPlan, PlannedSlice};

pub fn needs_compression(plan: &FrozenPlan) -> bool {
    plan.slices.iter().any(is_eligible)
}

/// Compresses each eligible slice with the codec that is configured for its topic.
///
/// The compressed form is used only if it is at least 10% smaller. Other slices keep sharing their original buffers.
pub fn compress_plan(plan: &mut FrozenPlan) {
    for slice in plan.slices.iter_mut().filter(|slice| is_eligible(slice)) {
        let raw = match &slice.parts[..] {
            [one] => Cow::Borrowed(&one[..]),
            parts => Cow::Owned(parts.concat()),
        };
        let compressed = compress(slice.configured_codec, &raw);
        if compressed.len() <= raw.len() / 10 * 9 {
            slice.set_compressed(slice.configured_codec, compressed.into());
        }
    }
}

/// A slice is eligible if its topic has a codec configured, none of its batches is already compressed, and its length
/// is between `COMPRESSED_BYTES_MIN` and `OBJECT_BYTES_MAX`.
fn is_eligible(slice: &PlannedSlice) -> bool {
    let fits = |length| (COMPRESSED_BYTES_MIN..=OBJECT_BYTES_MAX).contains(&length);
    slice.configured_codec != Compression::None
        && fits(slice.parts.iter().map(Bytes::len).sum())
        && slice.parts.iter().all(|part| batches::are_uncompressed(part))
}

#[derive(Debug, thiserror::Error)]
pub enum DecompressSliceError {
    #[error(transparent)]
    Codec(#[from] DecompressError),
    #[error("decompressed to {actual} bytes, expected {expected}")]
    LengthMismatch { actual: usize, expected: usize },
}

/// Returns the record batches of a slice, decompressing them if necessary. An uncompressed slice is not copied.
///
/// # Errors
/// [`DecompressSliceError::Codec`] if the bytes cannot be decompressed, or [`DecompressSliceError::LengthMismatch`] if
/// the result does not have the length in `header`.
pub fn decompress_slice(header: &SliceHeader, stored: Bytes) -> Result<Bytes, DecompressSliceError> {
    if header.codec == Compression::None {
        return Ok(stored);
    }
    let length = header.raw_length.into_usize();
    let raw = decompress(header.codec, &stored, length)?;
    if raw.len() == length {
        Ok(raw.into())
    } else {
        Err(DecompressSliceError::LengthMismatch { actual: raw.len(), expected: length })
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::testing::{identity, joined, key, plan, range, space};
    use crate::wal::frozen::FrozenObject;
    use crate::wal::get::{GetError, open_object};
    use crate::wal::reference::ReferencedObject;

    const BODY: usize = 4000;

    /// Builds an object with three partitions, and returns it with the uncompressed bytes of each slice.
    fn object(codec: Compression) -> (FrozenObject, Vec<Vec<u8>>) {
        let mut ranges = vec![
            range(key(1, 0), 0..2, BODY),
            range(key(1, 0), 2..5, BODY),
            range(key(2, 0), 0..1, 100),
            range(key(3, 0), 7..9, BODY),
        ];
        for range in &mut ranges[..3] {
            let mut bytes = range.bytes.to_vec();
            let batch_crc = crc32c::crc32c(&bytes[21..]);
            bytes[17..21].copy_from_slice(&batch_crc.to_be_bytes());
            range.crc32c = crc32c::crc32c(&bytes);
            range.bytes = bytes.into();
            range.compression = codec;
        }
        let mut plan = plan(ranges);
        let raw = plan.slices.iter().map(|slice| slice.parts.concat()).collect();
        assert!(needs_compression(&plan));
        compress_plan(&mut plan);
        (FrozenObject::new(&space(), identity(1), plan), raw)
    }

    #[test]
    fn compression_shrinks_object_and_restores_original_batches() {
        for codec in [Compression::Lz4, Compression::Zstd] {
            let (object, raw) = object(codec);
            let codecs: Vec<_> = object.slices().iter().map(|slice| slice.header.codec).collect();
            assert_eq!(
                codecs,
                [codec, Compression::None, Compression::None],
                "the second slice is too short and the third has no codec configured"
            );
            let header = object.slices()[0].header;
            assert!(header.end - header.start < u64::from(header.raw_length) / 4);
            let slices = open_object(&ReferencedObject::whole(object.reference()), &joined(&object)).expect("valid");
            let got: Vec<_> = slices.iter().map(|slice| slice.bytes.to_vec()).collect();
            assert_eq!(got, raw);
        }
    }

    #[test]
    fn detects_every_corrupt_byte_of_compressed_object() {
        let (object, _) = object(Compression::Zstd);
        let bytes = joined(&object);
        for position in 0..bytes.len() {
            let mut corrupt = bytes.to_vec();
            corrupt[position] ^= 0x10;
            assert!(
                open_object(&ReferencedObject::whole(object.reference()), &corrupt.into()).is_err(),
                "byte {position}"
            );
        }
    }

    #[test]
    fn rejects_compressed_slice_whose_batch_has_a_wrong_checksum() {
        let mut unchecked = range(key(1, 0), 0..2, BODY);
        unchecked.compression = Compression::Lz4;
        let mut plan = plan(vec![unchecked]);
        compress_plan(&mut plan);
        let object = FrozenObject::new(&space(), identity(1), plan);
        let opened = open_object(&ReferencedObject::whole(object.reference()), &joined(&object));
        assert!(matches!(opened, Err(GetError::Decompression { index: 0, .. })), "{opened:?}");
    }

    #[test]
    fn rejects_slice_with_wrong_decompressed_length() {
        let (object, _) = object(Compression::Lz4);
        let header = object.slices()[0].header;
        let to_index = |at: u64| at.into_usize();
        let stored = joined(&object).slice(to_index(header.start)..to_index(header.end));
        for raw_length in [header.raw_length - 1, header.raw_length + 1] {
            let header = SliceHeader { raw_length, ..header };
            let opened = crate::wal::get::check_slice(0, header, stored.clone());
            assert!(matches!(opened, Err(GetError::Decompression { index: 0, .. })), "{opened:?}");
        }
    }

    #[test]
    fn skips_precompressed_and_incompressible_slices() {
        let mut compressed = range(key(1, 0), 0..1, BODY);
        let mut bytes = compressed.bytes.to_vec();
        // The codec is in the low byte of the batch attributes.
        bytes[22] = Compression::Zstd.bits();
        compressed.crc32c = crc32c::crc32c(&bytes);
        compressed.bytes = bytes.into();
        compressed.compression = Compression::Lz4;
        assert!(!needs_compression(&plan(vec![compressed])));

        let mut random = range(key(1, 0), 0..1, BODY);
        let mut bytes = random.bytes.to_vec();
        let mut state = 1_u64;
        for byte in &mut bytes[61..] {
            state = state.wrapping_mul(6_364_136_223_846_793_005).wrapping_add(1_442_695_040_888_963_407);
            *byte = state.to_be_bytes()[0];
        }
        random.crc32c = crc32c::crc32c(&bytes);
        random.bytes = bytes.into();
        random.compression = Compression::Zstd;
        let mut plan = plan(vec![random]);
        let original = plan.slices[0].parts[0].clone();
        compress_plan(&mut plan);
        assert_eq!(plan.slices[0].parts[0].as_ptr(), original.as_ptr(), "the original buffer must not be copied");
    }
}
