//! Validates a downloaded WAL object and extracts its slices.
//!
//! A follower downloads each object that a fetch response references according to a [`DownloadPlan`], selects slices
//! with [`select_slices`], and decodes them with [`SelectedSlices::open`]. This module performs no I/O.
//!
//! Every returned slice comes from the referenced object, lies within the requested range, and matches the checksum,
//! offsets and leader epoch in the manifest (R5, R9, R12). The shard that owns the partition checks that the slice is
//! contiguous with its log.

use std::collections::BTreeMap;
use std::ops::Range;

use bytes::Bytes;
use sakia_protocol::batch::{Compression, ScanEnd, crc, scan};
use sakia_protocol::ids::{LeaderEpoch, Offset, TopicIdPartition};
use smallvec::SmallVec;
use usize_cast::{FromUsize, IntoUsize};

use crate::limits::RANGES_PER_OBJECT_MAX;
use crate::wal::batches;
use crate::wal::compress::decompress_slice;
use crate::wal::object::{HeadView, ObjectError, SliceHeader, read_head};
use crate::wal::reference::{ObjectReference, ReferencedObject};

/// The part of an object to download: its head, and the bytes `start..end`.
///
/// Most downloads are one GET from position 0. A second request is worth its price and its own chance of being slow
/// only if it saves a transfer of about the size of a full object.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Debug)]
pub struct DownloadPlan {
    pub object: ObjectReference,
    /// 0 unless the slices between the head and this position are skipped.
    start: u64,
    end: u64,
}

impl DownloadPlan {
    /// Plans the download of the referenced slices, given the size of a full object for this bucket.
    pub fn new(referenced: &ReferencedObject, full_bytes: usize) -> Self {
        let unneeded_bytes = (referenced.get_start - referenced.object.head_length()).into_usize();
        let start = if unneeded_bytes > full_bytes / 2 { referenced.get_start } else { 0 };
        Self { object: referenced.object, start: u64::from(start), end: u64::from(referenced.get_end) }
    }

    pub fn whole(object: ObjectReference) -> Self {
        Self { object, start: 0, end: u64::from(object.object_length) }
    }

    /// Returns whether this download includes everything that `referenced` needs.
    pub fn covers(&self, referenced: &ReferencedObject) -> bool {
        self.object == referenced.object
            && self.start <= u64::from(referenced.get_start)
            && self.end >= u64::from(referenced.get_end)
    }

    /// Returns the ranges to request in parallel, in ascending order.
    pub fn ranges(&self, full_bytes: usize) -> Vec<Range<u64>> {
        let length = self.end - self.start;
        let count = u64::from_usize(range_count(length.into_usize(), full_bytes));
        let boundary = |index: u64| self.start + length * index / count;
        let head = (self.start > 0).then(|| 0..u64::from(self.object.head_length()));
        head.into_iter().chain((0..count).map(|index| boundary(index)..boundary(index + 1))).collect()
    }
}

/// Returns the number of parallel GETs for `bytes`. Each has about twice the size of a full object.
pub(crate) fn range_count(bytes: usize, full_bytes: usize) -> usize {
    ((bytes + full_bytes) / (2 * full_bytes)).clamp(1, RANGES_PER_OBJECT_MAX)
}

/// The downloaded ranges of an object, each with its start position, in ascending order. Clones share the buffers.
#[derive(Clone, Debug)]
pub struct DownloadedRanges(pub Vec<(u64, Bytes)>);

/// Consecutive bytes of an object. There are several buffers only if they cross the boundary between two GETs.
type Pieces = SmallVec<[Bytes; 1]>;

impl DownloadedRanges {
    /// Returns the head of the object, without validating it.
    pub fn head(&self, object: &ObjectReference) -> Option<Bytes> {
        self.pieces(0..u64::from(object.head_length())).map(join)
    }

    /// Returns `None` unless all of `range` was downloaded.
    fn pieces(&self, mut range: Range<u64>) -> Option<Pieces> {
        let mut pieces = Pieces::new();
        for (start, bytes) in &self.0 {
            let end = start + u64::from_usize(bytes.len());
            if !range.is_empty() && (*start..end).contains(&range.start) {
                let piece_end = range.end.min(end);
                pieces.push(bytes.slice((range.start - start).into_usize()..(piece_end - start).into_usize()));
                range.start = piece_end;
            }
        }
        range.is_empty().then_some(pieces)
    }
}

fn join(mut pieces: Pieces) -> Bytes {
    if pieces.len() == 1 { pieces.remove(0) } else { pieces.concat().into() }
}

/// The record batches of a slice, validated against the manifest.
#[derive(Clone, PartialEq, Eq, Debug)]
pub struct SliceBytes {
    pub header: SliceHeader,
    /// The record batches. They share the download buffer unless the slice was compressed or came in two GETs.
    pub bytes: Bytes,
}

/// The reason why a downloaded object is unusable.
///
/// The follower counts the error, retries once, and then falls back to direct replication (R12).
#[derive(Debug, Clone, PartialEq, Eq, thiserror::Error)]
pub enum GetError {
    #[error("the download does not include all referenced bytes")]
    Incomplete,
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
    /// The manifest index, the manifest entry and the stored bytes of each selected slice.
    slices: Vec<(usize, SliceHeader, Pieces)>,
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
        let compressed = self.headers().filter(|slice| slice.codec != Compression::None);
        compressed.map(|slice| u64::from(slice.raw_length)).sum()
    }

    /// Returns the manifest entries of the slices, in the order in which [`Self::open`] returns the slices.
    pub fn headers(&self) -> impl Iterator<Item = &SliceHeader> {
        self.slices.iter().map(|(_, header, _)| header)
    }

    /// Divides the slices into groups that can be opened independently. The slices of a group keep their order, and
    /// slices for which `group_of` returns `None` are dropped.
    pub fn group_by<K: Ord>(self, group_of: impl Fn(&SliceHeader) -> Option<K>) -> BTreeMap<K, Self> {
        let mut groups = BTreeMap::new();
        for (index, header, pieces) in self.slices {
            let Some(key) = group_of(&header) else { continue };
            let group = groups.entry(key).or_insert_with(|| Self { slices: Vec::new(), is_fill: self.is_fill });
            group.slices.push((index, header, pieces));
        }
        groups
    }

    /// Validates the slices and decompresses them if necessary. Uncompressed slices share the download buffer.
    ///
    /// # Errors
    /// Returns the error of [`check_slice`] for the first invalid slice.
    pub fn open(self) -> Result<Vec<SliceBytes>, GetError> {
        self.slices.into_iter().map(|(index, header, pieces)| check_slice(index, header, join(pieces))).collect()
    }
}

/// Validates the bytes `0..get_end` of an object and returns every slice that lies entirely within them.
///
/// # Errors
/// Fails if the head of the object is incomplete or invalid, the object does not match the reference, or a slice fails
/// [`check_slice`].
pub fn open_object(object: &ReferencedObject, bytes: &Bytes) -> Result<Vec<SliceBytes>, GetError> {
    select(object, &DownloadedRanges(vec![(0, bytes.clone())]), |_| true)?.open()
}

/// Selects the slices of a downloaded object that a follower needs, without validating their contents.
///
/// `follower_position` returns the follower's position in a partition, or `None` to skip the partition. Slices that
/// end after `get_end` are never selected. Those before `get_start` are, if they were downloaded.
///
/// # Errors
/// [`GetError::Incomplete`] if referenced bytes are missing, [`GetError::Head`] if the head is invalid, and
/// [`GetError::ReferenceMismatch`] if the object is not the referenced one.
pub fn select_slices(
    object: &ReferencedObject,
    downloaded: &DownloadedRanges,
    follower_position: impl Fn(&TopicIdPartition) -> Option<FollowerPosition>,
) -> Result<SelectedSlices, GetError> {
    select(object, downloaded, |slice| follower_position(&slice.key).is_some_and(|position| position.accepts(slice)))
}

fn select(
    object: &ReferencedObject,
    downloaded: &DownloadedRanges,
    wants: impl Fn(&SliceHeader) -> bool,
) -> Result<SelectedSlices, GetError> {
    downloaded.pieces(u64::from(object.get_start)..u64::from(object.get_end)).ok_or(GetError::Incomplete)?;
    let head_bytes = downloaded.head(&object.object).ok_or(GetError::Incomplete)?;
    let head = read_head(&head_bytes)?;
    check_identity(&object.object, &head)?;
    let mut slices = Vec::new();
    for (index, header) in head.slices().enumerate() {
        if header.end > u64::from(object.get_end) {
            break;
        }
        if wants(&header)
            && let Some(pieces) = downloaded.pieces(header.start..header.end)
        {
            slices.push((index, header, pieces));
        }
    }
    Ok(SelectedSlices { slices, is_fill: head.prelude().is_fill })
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

/// Validates the stored bytes of the slice at `index` against its manifest entry. The bytes are copied only if they are
/// compressed.
///
/// # Errors
/// [`GetError::SliceChecksum`] if the CRC differs, [`GetError::Decompression`] if the slice cannot be decompressed, or
/// [`GetError::Batches`] if its batches do not match the offsets or the leader epoch in `header`.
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
    // The checksum of a compressed slice says nothing about those of its batches, on which the journal relies.
    if header.codec != Compression::None
        && let end @ ScanEnd::Crc { .. } = scan(&bytes).finish()
    {
        return Err(GetError::Decompression { index, key, reason: end.to_string() });
    }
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
    /// The offset from which a lagging follower takes no slices.
    pub until: Option<Offset>,
    /// The current leader epoch. Slices of earlier epochs are accepted too, because the leader references only slices
    /// that are part of its own log.
    pub epoch: LeaderEpoch,
}

impl FollowerPosition {
    fn accepts(self, slice: &SliceHeader) -> bool {
        slice.next > self.from && self.until.is_none_or(|until| slice.base < until) && slice.leader_epoch <= self.epoch
    }
}

#[cfg(test)]
mod tests;
