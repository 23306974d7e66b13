//! The binary format of a WAL object, version 1.
//!
//! An object combines slices of many partitions. Its *head* consists of a fixed prelude and a manifest. Integers are
//! little-endian, there is no padding, and positions are relative to the start of the object:
//! ```text
//!  0  magic            8 bytes  "SAKIAWAL"
//!  8  version          u16 = 1
//! 10  flags            u16 = 0, 2 in a fill object, or 4 in an object with relayed slices
//! 12  manifest_length  u32
//! 16  manifest_crc32c  u32
//! 20  object_length    u64
//! 28  prelude_crc32c   u32      over bytes 0..28
//! 32  manifest         rkyv: 81 bytes per slice, then 60 bytes of fixed fields
//!     the record batches of each slice, in manifest order
//!     the relayed slices, if the flags are 4
//! ```
//! [`read_head`] guarantees that the slices are contiguous from the end of the manifest to the end of the object or to
//! its relayed slices, that each has `base < next`, and that no ID or offset is negative. The compressed slices of an
//! object decompress to at most `OBJECT_BYTES_MAX` bytes in total.
//!
//! A *relayed slice* is a produce request on its way to a leader. The manifest does not list it, so no reader can take
//! it for a part of a log (R34). An object with relayed slices need not have any other.

use bytes::{Bytes, BytesMut};
use rkyv::rancor;
use rkyv::{Archive, Serialize};
use sakia_protocol::batch::Compression;
use sakia_protocol::ids::{
    BrokerEpoch, BrokerId, LeaderEpoch, MetadataIndex, Offset, PartitionIndex, TopicIdPartition, Uuid,
};
use usize_cast::IntoUsize;

use crate::key::StreamId;
use crate::limits::{OBJECT_BYTES_MAX, OBJECT_LENGTH_MAX, OBJECT_SLICES_MAX};

/// The magic bytes at the start of every WAL object.
pub const MAGIC: &[u8; 8] = b"SAKIAWAL";
pub const VERSION: u16 = 1;
/// The length of the prelude, which is also the position of the manifest.
pub const PRELUDE_LENGTH: u32 = 32;

/// The flags of a fill object. A seal has the flags 1.
const FILL_FLAGS: u16 = 2;

/// The flags of an object that ends with relayed slices.
const RELAY_FLAGS: u16 = 4;

pub(crate) const MANIFEST_FIXED_LENGTH: u32 = 60;
pub(crate) const SLICE_ENTRY_LENGTH: u32 = 81;

/// The random ID of an object. It lets a writer distinguish its own earlier upload from another writer's object (R13).
pub type ObjectId = Uuid;

/// The manifest entry of a slice: a contiguous range of record batches from one partition.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub struct SliceHeader {
    pub key: TopicIdPartition,
    /// The leader epoch of every batch in the slice (R5).
    pub leader_epoch: LeaderEpoch,
    /// The offset of the first record.
    pub base: Offset,
    /// The offset after the last record.
    pub next: Offset,
    /// The position of the slice's first byte in the object.
    pub start: u64,
    /// The position after the slice's last byte.
    pub end: u64,
    /// The CRC-32C of the stored bytes, after any compression.
    pub crc32c: u32,
    /// The largest record timestamp, or -1 if unknown.
    pub max_timestamp_ms: i64,
    /// The log start offset of the partition when the object was frozen.
    pub log_start: Offset,
    /// The codec applied to the whole slice. It is independent of the producer's batch compression.
    pub codec: Compression,
    /// The length of the slice before compression.
    pub raw_length: u32,
}

/// The decoded head of a WAL object.
#[derive(Clone, PartialEq, Eq, Debug)]
pub struct ObjectHead {
    pub object_id: ObjectId,
    /// The stream of the broker process that wrote the object.
    pub stream: StreamId,
    pub sequence: u64,
    /// The writer's wall-clock time, in milliseconds since the Unix epoch.
    pub created_at_ms: i64,
    /// The last metadata log index that the writer had applied.
    pub metadata_index: MetadataIndex,
    /// The slices, in the order in which they appear in the object.
    pub slices: Vec<SliceHeader>,
}

/// The reason why an object head cannot be decoded. Only [`ObjectError::Truncated`] can be resolved by reading more
/// bytes.
#[derive(Debug, Clone, Copy, PartialEq, Eq, thiserror::Error)]
pub enum ObjectError {
    #[error("object head is truncated: got {got} bytes, need {needed}")]
    Truncated { got: usize, needed: usize },
    #[error("not a Sakia WAL object: wrong magic bytes")]
    Magic,
    /// The version or the flags are unsupported, probably because a newer release wrote the object.
    #[error("unsupported object version {version} with flags {flags:#x}")]
    Version { version: u16, flags: u16 },
    #[error("prelude checksum {found:#010x}, expected {expected:#010x}")]
    PreludeChecksum { found: u32, expected: u32 },
    #[error("manifest checksum {found:#010x}, expected {expected:#010x}")]
    ManifestChecksum { found: u32, expected: u32 },
    /// The object is too long, or too short to contain its manifest.
    #[error("invalid lengths: manifest of {manifest_length} bytes in an object of {object_length} bytes")]
    Lengths { manifest_length: u32, object_length: u64 },
    /// The manifest is not a valid archive, or one of its fields is out of range.
    #[error("invalid manifest: {reason}")]
    Manifest { reason: &'static str },
    #[error("invalid slice {index}: {reason}")]
    Slice { index: usize, reason: &'static str },
}

#[derive(Archive, Serialize)]
struct Manifest {
    object_id: [u8; 16],
    broker: i32,
    stream_epoch: i64,
    sequence: u64,
    created_at_ms: i64,
    metadata_index: i64,
    slices: Vec<Slice>,
}

#[derive(Archive, Serialize)]
struct Slice {
    topic_id: [u8; 16],
    partition: i32,
    leader_epoch: i32,
    base_offset: i64,
    next_offset: i64,
    start: u64,
    end: u64,
    crc32c: u32,
    max_timestamp_ms: i64,
    codec: u8,
    raw_length: u32,
    log_start: i64,
}

const _: () = assert!(size_of::<ArchivedSlice>() == 81, "a slice entry is 81 bytes");
const _: () = assert!(size_of::<ArchivedManifest>() == 60, "a manifest without slices is 60 bytes");
const _: () = assert!(align_of::<ArchivedManifest>() == 1, "a manifest must be readable at any alignment");

/// Returns the length of a head with `slices` slices, which is also the position of the first record byte.
pub fn head_length(slices: usize) -> u32 {
    assert!(slices <= OBJECT_SLICES_MAX, "an object holds at most {OBJECT_SLICES_MAX} slices");
    let slices = u32::try_from(slices).expect("below OBJECT_SLICES_MAX");
    PRELUDE_LENGTH + MANIFEST_FIXED_LENGTH + SLICE_ENTRY_LENGTH * slices
}

/// Encodes the prelude and the manifest.
///
/// # Panics
/// If the slices violate the format's invariants, which indicates a bug in the caller.
pub fn encode_head(head: &ObjectHead) -> Bytes {
    encode_head_with_flags(head, 0, 0)
}

/// Like [`encode_head`], for an object that ends with `relayed_bytes` of relayed slices.
pub(crate) fn encode_relay_head(head: &ObjectHead, relayed_bytes: u64) -> Bytes {
    encode_head_with_flags(head, RELAY_FLAGS, relayed_bytes)
}

/// Like [`encode_head`], for a fill object (see [`Prelude::is_fill`]).
pub(crate) fn encode_fill_head(head: &ObjectHead) -> Bytes {
    assert_eq!(head.slices.len(), 1, "a fill object has one slice");
    encode_head_with_flags(head, FILL_FLAGS, 0)
}

fn encode_head_with_flags(head: &ObjectHead, flags: u16, relayed_bytes: u64) -> Bytes {
    assert!(!head.slices.is_empty() || relayed_bytes > 0, "an object has at least one slice");
    let length = head_length(head.slices.len());
    let object_length = head.slices.last().map_or(u64::from(length), |slice| slice.end) + relayed_bytes;
    assert!(object_length <= OBJECT_LENGTH_MAX, "an object has at most {OBJECT_LENGTH_MAX} bytes");
    let manifest = rkyv::to_bytes::<rancor::Error>(&to_archive(head)).expect("serializing integers cannot fail");
    assert_eq!(manifest.len() + 32, length.into_usize(), "the manifest length must match head_length");

    let mut out = BytesMut::with_capacity(manifest.len() + 32);
    out.extend_from_slice(MAGIC);
    out.extend_from_slice(&VERSION.to_le_bytes());
    out.extend_from_slice(&flags.to_le_bytes());
    out.extend_from_slice(&(length - PRELUDE_LENGTH).to_le_bytes());
    out.extend_from_slice(&crc32c::crc32c(&manifest).to_le_bytes());
    out.extend_from_slice(&object_length.to_le_bytes());
    let crc = crc32c::crc32c(&out);
    out.extend_from_slice(&crc.to_le_bytes());
    out.extend_from_slice(&manifest);
    let out = out.freeze();
    // Decode the head once, so that an invalid object is never uploaded.
    let checked = read_head(&out).expect("a newly encoded head is valid");
    assert_eq!(checked.object_id(), head.object_id, "the object ID must round-trip");
    out
}

fn to_archive(head: &ObjectHead) -> Manifest {
    let slices = head.slices.iter().map(|slice| Slice {
        topic_id: *slice.key.topic_id.as_bytes(),
        partition: slice.key.partition.get(),
        leader_epoch: slice.leader_epoch.get(),
        base_offset: slice.base.get(),
        next_offset: slice.next.get(),
        start: slice.start,
        end: slice.end,
        crc32c: slice.crc32c,
        max_timestamp_ms: slice.max_timestamp_ms,
        codec: slice.codec.bits(),
        raw_length: slice.raw_length,
        log_start: slice.log_start.get(),
    });
    Manifest {
        object_id: *head.object_id.as_bytes(),
        broker: head.stream.broker.get(),
        stream_epoch: head.stream.stream_epoch.get(),
        sequence: head.sequence,
        created_at_ms: head.created_at_ms,
        metadata_index: head.metadata_index.get(),
        slices: slices.collect(),
    }
}

/// The validated first 32 bytes of an object.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub struct Prelude {
    /// The length of the manifest in bytes.
    pub manifest_length: u32,
    pub manifest_crc32c: u32,
    /// The length of the whole object in bytes.
    pub object_length: u64,
    /// Whether this is a *fill object*, whose only slice a leader has copied from its log for a new replica. The slice
    /// may be older than those of earlier objects in the stream, and may belong to an earlier leader epoch (R30).
    pub is_fill: bool,
    /// Whether relayed slices follow those that the manifest lists.
    pub has_relayed_slices: bool,
}

/// Decodes and validates the prelude only.
///
/// # Errors
/// Fails if `bytes` is shorter than the 32-byte prelude, the magic or the checksum is wrong, the version or the flags
/// are unsupported, or the lengths are impossible.
pub fn read_prelude(bytes: &[u8]) -> Result<Prelude, ObjectError> {
    let Some(prelude) = bytes.first_chunk::<32>() else {
        return Err(ObjectError::Truncated { got: bytes.len(), needed: 32 });
    };
    if !prelude.starts_with(MAGIC) {
        return Err(ObjectError::Magic);
    }
    let expected = u32::from_le_bytes(array(prelude, 28));
    let found = crc32c::crc32c(&prelude[..28]);
    if found != expected {
        return Err(ObjectError::PreludeChecksum { found, expected });
    }
    let version = u16::from_le_bytes(array(prelude, 8));
    let flags = u16::from_le_bytes(array(prelude, 10));
    if version != VERSION || !matches!(flags, 0 | FILL_FLAGS | RELAY_FLAGS) {
        return Err(ObjectError::Version { version, flags });
    }
    let manifest_length = u32::from_le_bytes(array(prelude, 12));
    let object_length = u64::from_le_bytes(array(prelude, 20));
    if object_length > OBJECT_LENGTH_MAX || u64::from(manifest_length) + 32 > object_length {
        return Err(ObjectError::Lengths { manifest_length, object_length });
    }
    let manifest_crc32c = u32::from_le_bytes(array(prelude, 16));
    let is_fill = flags == FILL_FLAGS;
    let has_relayed_slices = flags == RELAY_FLAGS;
    Ok(Prelude { manifest_length, manifest_crc32c, object_length, is_fill, has_relayed_slices })
}

fn array<const N: usize>(bytes: &[u8; 32], at: usize) -> [u8; N] {
    *bytes[at..].first_chunk().expect("fields lie inside the prelude")
}

/// Validates the head of an object and returns a zero-copy view of it.
///
/// `bytes` must start at the beginning of the object and include the whole manifest.
///
/// # Errors
/// [`ObjectError::Truncated`] if more bytes are needed, or another [`ObjectError`] if the head is invalid.
pub fn read_head(bytes: &[u8]) -> Result<HeadView<'_>, ObjectError> {
    let prelude = read_prelude(bytes)?;
    let needed = prelude.manifest_length.into_usize() + 32;
    let Some(manifest) = bytes.get(32..needed) else {
        return Err(ObjectError::Truncated { got: bytes.len(), needed });
    };
    let found = crc32c::crc32c(manifest);
    if found != prelude.manifest_crc32c {
        return Err(ObjectError::ManifestChecksum { found, expected: prelude.manifest_crc32c });
    }
    let manifest = rkyv::access::<ArchivedManifest, rancor::Error>(manifest)
        .map_err(|_| ObjectError::Manifest { reason: "not a valid version 1 archive" })?;
    let view = HeadView { prelude, manifest };
    view.check_fields()?;
    view.check_slices()?;
    Ok(view)
}

/// A zero-copy view of a validated object head.
#[derive(Clone, Copy)]
pub struct HeadView<'a> {
    prelude: Prelude,
    manifest: &'a ArchivedManifest,
}

impl HeadView<'_> {
    fn check_fields(&self) -> Result<(), ObjectError> {
        let invalid = |reason| Err(ObjectError::Manifest { reason });
        if self.manifest.broker.to_native() < 0 {
            return invalid("broker is negative");
        }
        if self.manifest.stream_epoch.to_native() < 0 {
            return invalid("stream epoch is negative");
        }
        if self.manifest.metadata_index.to_native() < 0 {
            return invalid("metadata index is negative");
        }
        let slices_max = if self.prelude.is_fill { 1 } else { OBJECT_SLICES_MAX };
        let slices_min = if self.prelude.has_relayed_slices { 0 } else { 1 };
        if !(slices_min..=slices_max).contains(&self.manifest.slices.len()) {
            return invalid("number of slices is out of range");
        }
        if head_length(self.manifest.slices.len()) != self.prelude.manifest_length + PRELUDE_LENGTH {
            return invalid("length does not match the number of slices");
        }
        Ok(())
    }

    fn check_slices(&self) -> Result<(), ObjectError> {
        let mut position = u64::from(self.head_length());
        let mut expanded = 0;
        for (index, slice) in self.manifest.slices.iter().enumerate() {
            check_slice(slice, position, self.prelude.object_length)
                .map_err(|reason| ObjectError::Slice { index, reason })?;
            position = slice.end.to_native();
            if codec(slice) != Some(Compression::None) {
                expanded += u64::from(slice.raw_length.to_native());
            }
        }
        if usize::try_from(expanded).is_ok_and(|expanded| expanded > OBJECT_BYTES_MAX) {
            return Err(ObjectError::Manifest { reason: "decompressed slices would exceed the object size limit" });
        }
        match (position < self.prelude.object_length, self.prelude.has_relayed_slices) {
            (true, false) => Err(ObjectError::Manifest { reason: "slices do not extend to the end of the object" }),
            (false, true) => Err(ObjectError::Manifest { reason: "slices leave no space for the relayed slices" }),
            _ => Ok(()),
        }
    }

    pub fn prelude(&self) -> Prelude {
        self.prelude
    }

    /// Returns the length of the head, which is also the position of the first record byte.
    pub fn head_length(&self) -> u32 {
        self.prelude.manifest_length + PRELUDE_LENGTH
    }

    pub fn object_id(&self) -> ObjectId {
        Uuid::from_bytes(self.manifest.object_id)
    }

    pub fn stream(&self) -> StreamId {
        StreamId {
            broker: BrokerId::new(self.manifest.broker.to_native()),
            stream_epoch: BrokerEpoch::new(self.manifest.stream_epoch.to_native()),
        }
    }

    pub fn sequence(&self) -> u64 {
        self.manifest.sequence.to_native()
    }

    pub fn created_at_ms(&self) -> i64 {
        self.manifest.created_at_ms.to_native()
    }

    pub fn metadata_index(&self) -> MetadataIndex {
        MetadataIndex::new(self.manifest.metadata_index.to_native())
    }

    /// Returns the total length of the relayed slices.
    pub fn relayed_bytes(&self) -> u64 {
        let listed_end = self.manifest.slices.last().map_or(self.head_length().into(), |slice| slice.end.to_native());
        self.prelude.object_length - listed_end
    }

    pub fn slice_count(&self) -> usize {
        self.manifest.slices.len()
    }

    /// Iterates over the slices in the order in which they appear in the object.
    pub fn slices(&self) -> impl ExactSizeIterator<Item = SliceHeader> {
        self.manifest.slices.iter().map(slice_header)
    }

    /// Copies the view into an owned [`ObjectHead`], for tools and tests.
    pub fn to_head(&self) -> ObjectHead {
        ObjectHead {
            object_id: self.object_id(),
            stream: self.stream(),
            sequence: self.sequence(),
            created_at_ms: self.created_at_ms(),
            metadata_index: self.metadata_index(),
            slices: self.slices().collect(),
        }
    }
}

fn check_slice(slice: &ArchivedSlice, position: u64, object_length: u64) -> Result<(), &'static str> {
    let start = slice.start.to_native();
    let end = slice.end.to_native();
    let rules = [
        (start == position, "does not start where the previous slice ends"),
        (start < end, "has no bytes"),
        (end <= object_length, "extends beyond the object"),
        (slice.partition.to_native() >= 0, "partition is negative"),
        (slice.leader_epoch.to_native() >= 0, "leader epoch is negative"),
        (slice.base_offset.to_native() >= 0, "base offset is negative"),
        (slice.base_offset.to_native() < slice.next_offset.to_native(), "has no offsets"),
        (slice.log_start.to_native() >= 0, "log start is negative"),
        (codec(slice).is_some(), "unsupported codec"),
        (has_valid_raw_length(slice, end.saturating_sub(start)), "raw length is inconsistent with the codec"),
    ];
    rules.iter().find(|(holds, _)| !holds).map_or(Ok(()), |(_, reason)| Err(*reason))
}

/// Returns the codec of a slice, or `None` if the codec is not supported for slices.
fn codec(slice: &ArchivedSlice) -> Option<Compression> {
    let known = [Compression::None, Compression::Lz4, Compression::Zstd];
    Compression::from_bits(slice.codec).filter(|codec| known.contains(codec))
}

/// Checks the raw length. A slice is stored compressed only if that makes it shorter.
fn has_valid_raw_length(slice: &ArchivedSlice, stored: u64) -> bool {
    let raw = u64::from(slice.raw_length.to_native());
    if codec(slice) == Some(Compression::None) { stored == raw } else { stored < raw }
}

fn slice_header(slice: &ArchivedSlice) -> SliceHeader {
    SliceHeader {
        key: TopicIdPartition {
            topic_id: Uuid::from_bytes(slice.topic_id),
            partition: PartitionIndex::new(slice.partition.to_native()),
        },
        leader_epoch: LeaderEpoch::new(slice.leader_epoch.to_native()),
        base: Offset::new(slice.base_offset.to_native()),
        next: Offset::new(slice.next_offset.to_native()),
        start: slice.start.to_native(),
        end: slice.end.to_native(),
        crc32c: slice.crc32c.to_native(),
        max_timestamp_ms: slice.max_timestamp_ms.to_native(),
        log_start: Offset::new(slice.log_start.to_native()),
        codec: codec(slice).expect("read_head validated the codec"),
        raw_length: slice.raw_length.to_native(),
    }
}

#[cfg(test)]
mod tests;
