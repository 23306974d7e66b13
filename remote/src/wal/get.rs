//! Validates a downloaded WAL object and extracts its slices.
//!
//! A follower issues one GET for each object that a fetch response references, selects slices with [`select_slices`],
//! and decodes them with [`SelectedSlices::open`]. This module performs no I/O.
//!
//! Every returned slice comes from the referenced object, lies within the requested range, and matches the checksum,
//! offsets and leader epoch in the manifest (R5, R9, R12). The shard that owns the partition checks that the slice is
//! contiguous with its log.

use std::collections::BTreeMap;

use bytes::Bytes;
use sakia_protocol::batch::{Compression, crc};
use sakia_protocol::ids::{LeaderEpoch, Offset, TopicIdPartition};
use usize_cast::IntoUsize;

use crate::wal::batches;
use crate::wal::compress::decompress_slice;
use crate::wal::object::{HeadView, ObjectError, SliceHeader, read_head};
use crate::wal::reference::{ObjectReference, ReferencedObject};

/// The record batches of a slice, validated against the manifest.
#[derive(Clone, PartialEq, Eq, Debug)]
pub struct SliceBytes {
    pub header: SliceHeader,
    /// The record batches. They share the download buffer unless the slice was compressed.
    pub bytes: Bytes,
}

/// The reason why a downloaded object is unusable.
///
/// The follower counts the error, retries once, and then falls back to direct replication (R12).
#[derive(Debug, Clone, PartialEq, Eq, thiserror::Error)]
pub enum GetError {
    #[error("received {received} bytes, expected {requested}")]
    Length { received: usize, requested: u32 },
    #[error(transparent)]
    Head(#[from] ObjectError),
    /// The object is valid but does not match the reference.
    #[error("object does not match its reference: {field} differs")]
    ReferenceMismatch { field: &'static str },
    #[error("slice {index} of {key} has checksum {found:#010x}, expected {expected:#010x}")]
    SliceChecksum { index: usize, key: TopicIdPartition, found: u32, expected: u32 },
    /// A slice cannot be decompressed, or its decompressed length differs from the manifest.
    #[error("failed to decompress slice {index} of {key}: {reason}")]
    Decompression { index: usize, key: TopicIdPartition, reason: String },
    /// The batches in a slice do not match the offsets or the leader epoch in the manifest.
    #[error("slice {index} of {key} {reason}")]
    Batches { index: usize, key: TopicIdPartition, reason: &'static str },
}

/// Slices selected from a downloaded object whose contents have not been validated yet.
#[derive(Debug)]
pub struct SelectedSlices {
    bytes: Bytes,
    /// The manifest index and entry of each selected slice.
    slices: Vec<(usize, SliceHeader)>,
    is_fill: bool,
}

impl SelectedSlices {
    /// Returns whether the object is a fill object (R30).
    pub fn is_fill(&self) -> bool {
        self.is_fill
    }

    /// Returns the number of bytes that [`Self::open`] allocates for decompression. If it is not zero, opening is
    /// CPU-intensive.
    pub fn decompressed_bytes(&self) -> u64 {
        let compressed = self.slices.iter().filter(|(_, slice)| slice.codec != Compression::None);
        compressed.map(|(_, slice)| u64::from(slice.raw_length)).sum()
    }

    /// Returns the manifest entries of the slices, in the order in which [`Self::open`] returns the slices.
    pub fn headers(&self) -> impl Iterator<Item = &SliceHeader> {
        self.slices.iter().map(|(_, header)| header)
    }

    /// Divides the slices into groups that can be opened independently. The slices of a group keep their order, and
    /// slices for which `group_of` returns `None` are dropped.
    pub fn group_by<K: Ord>(self, group_of: impl Fn(&SliceHeader) -> Option<K>) -> BTreeMap<K, Self> {
        let mut groups = BTreeMap::new();
        for (index, header) in self.slices {
            let Some(key) = group_of(&header) else { continue };
            let group = groups.entry(key).or_insert_with(|| Self {
                bytes: self.bytes.clone(),
                slices: Vec::new(),
                is_fill: self.is_fill,
            });
            group.slices.push((index, header));
        }
        groups
    }

    /// Validates the slices and decompresses them if necessary. Uncompressed slices share the download buffer.
    pub fn open(self) -> Result<Vec<SliceBytes>, GetError> {
        self.slices.into_iter().map(|(index, header)| extract_slice(index, header, &self.bytes)).collect()
    }
}

/// Validates the bytes `0..get_end` of an object and returns every slice that lies entirely within them and is not
/// excluded.
pub fn open_object(object: &ReferencedObject, bytes: &Bytes) -> Result<Vec<SliceBytes>, GetError> {
    select(object, bytes, |_| true)?.open()
}

/// Selects the slices of a downloaded object that a follower needs, without validating their contents.
///
/// `follower_position` returns the follower's position in a partition, or `None` to skip the partition. Excluded slices
/// and slices that end after `get_end` are never selected.
///
/// # Errors
/// [`GetError::Length`] if `bytes` is not exactly the requested range, [`GetError::Head`] if the head is invalid, and
/// [`GetError::ReferenceMismatch`] if the object is not the referenced one.
pub fn select_slices(
    object: &ReferencedObject,
    bytes: &Bytes,
    follower_position: impl Fn(&TopicIdPartition) -> Option<FollowerPosition>,
) -> Result<SelectedSlices, GetError> {
    select(object, bytes, |slice| follower_position(&slice.key).is_some_and(|position| position.accepts(slice)))
}

fn select(
    object: &ReferencedObject,
    bytes: &Bytes,
    wants: impl Fn(&SliceHeader) -> bool,
) -> Result<SelectedSlices, GetError> {
    if u32::try_from(bytes.len()) != Ok(object.get_end) {
        return Err(GetError::Length { received: bytes.len(), requested: object.get_end });
    }
    let head = read_head(bytes)?;
    check_identity(&object.object, &head)?;
    let mut slices = Vec::new();
    for (index, header) in head.slices().enumerate() {
        if header.end > u64::from(object.get_end) {
            break;
        }
        let excluded = u32::try_from(index).is_ok_and(|number| object.excluded.binary_search(&number).is_ok());
        if !excluded && wants(&header) {
            slices.push((index, header));
        }
    }
    Ok(SelectedSlices { bytes: bytes.clone(), slices, is_fill: head.prelude().is_fill })
}

fn check_identity(reference: &ObjectReference, head: &HeadView<'_>) -> Result<(), GetError> {
    let prelude = head.prelude();
    let checks = [
        (prelude.manifest_crc32c == reference.manifest_crc32c, "manifest checksum"),
        (prelude.manifest_length == reference.manifest_length, "manifest length"),
        (prelude.object_length == u64::from(reference.object_length), "object length"),
        (head.stream() == reference.stream(), "stream"),
        (head.sequence() == reference.sequence, "sequence"),
    ];
    match checks.into_iter().find(|(is_equal, _)| !is_equal) {
        Some((_, field)) => Err(GetError::ReferenceMismatch { field }),
        None => Ok(()),
    }
}

fn extract_slice(index: usize, header: SliceHeader, bytes: &Bytes) -> Result<SliceBytes, GetError> {
    check_slice(index, header, bytes.slice(header.start.into_usize()..header.end.into_usize()))
}

/// Validates the stored bytes of the slice at `index` against its manifest entry. The bytes are copied only if they are
/// compressed.
pub fn check_slice(index: usize, header: SliceHeader, part: Bytes) -> Result<SliceBytes, GetError> {
    let key = header.key;
    let found = crc::crc32c(&part);
    if found != header.crc32c {
        return Err(GetError::SliceChecksum { index, key, found, expected: header.crc32c });
    }
    let bytes = decompress_slice(&header, part).map_err(|error| GetError::Decompression {
        index,
        key,
        reason: error.to_string(),
    })?;
    batches::validate(&bytes, header.base, header.next, header.leader_epoch).map_err(|reason| GetError::Batches {
        index,
        key,
        reason,
    })?;
    Ok(SliceBytes { header, bytes })
}

/// A follower's position in one partition, which determines the slices that it can append.
#[derive(Clone, Copy, Debug)]
pub struct FollowerPosition {
    /// The follower's log end offset.
    pub from: Offset,
    /// The current leader epoch. Slices of earlier epochs are accepted too, because the leader references only slices
    /// that are part of its own log.
    pub epoch: LeaderEpoch,
}

impl FollowerPosition {
    fn accepts(self, slice: &SliceHeader) -> bool {
        slice.next > self.from && slice.leader_epoch <= self.epoch
    }
}

#[cfg(test)]
mod tests;
