//! What may be taken from the bytes of an object that a fetch reply named. Pure.
//!
//! Path: [`crate::wal_tag::WalResponse`] → one GET per object → [`find_wanted`] → [`FoundSlices::open`] → slices to owner shards.
//! Invariant: a slice that is opened lies in the object that the reference names, inside the bytes that
//! were asked for, and has the checksum, batch offsets and leader epoch that its manifest says (Rules: R5, R9, R12).
//! Continuity with the log is the owner shard's check.

use bytes::Bytes;
use sakia_protocol::batch::{Compression, crc};
use sakia_protocol::ids::{LeaderEpoch, Offset, PartitionKey};

use crate::batches;
use crate::compress::expand;
use crate::object::{HeadView, ObjectError, SliceHeader, read_head};
use crate::reference::{ObjectReference, ReferencedObject};

/// A slice with its bytes, checked against its manifest.
#[derive(Clone, PartialEq, Eq, Debug)]
pub struct SliceBytes {
    /// Offsets, epoch, positions.
    pub header: SliceHeader,
    /// Its record bytes: a part of the GET's bytes and no copy, unless they were compressed there.
    pub bytes: Bytes,
}

/// Why a GET's bytes may not be used. Each is counted, re-checked once and then answered by fallback (Rule: R12).
#[derive(Debug, Clone, PartialEq, Eq, thiserror::Error)]
pub enum GetError {
    /// The store gave another number of bytes than asked.
    #[error("{got} bytes of {asked}")]
    Length {
        /// Bytes that came.
        got: usize,
        /// Bytes asked for.
        asked: u32,
    },
    /// The head is damaged.
    #[error(transparent)]
    Head(#[from] ObjectError),
    /// A valid object, but not the one that was named.
    #[error("object is not the one referenced: {what} differs")]
    Another {
        /// What differs.
        what: &'static str,
    },
    /// Record bytes are damaged.
    #[error("slice {index} of {key} has checksum {found:#010x}, expected {expected:#010x}")]
    SliceChecksum {
        /// Its number.
        index: usize,
        /// Its partition.
        key: PartitionKey,
        /// Computed.
        found: u32,
        /// As the manifest says.
        expected: u32,
    },
    /// Record bytes cannot be expanded, or not to what the manifest says.
    #[error("slice {index} of {key} cannot be expanded: {why}")]
    Compressed {
        /// Its number.
        index: usize,
        /// Its partition.
        key: PartitionKey,
        /// What is wrong.
        why: String,
    },
    /// The batches in a slice are not what its manifest says.
    #[error("slice {index} of {key} {what}")]
    Batches {
        /// Its number.
        index: usize,
        /// Its partition.
        key: PartitionKey,
        /// Which rule is broken.
        what: &'static str,
    },
}

/// Slices in the bytes of a GET, found by its manifest and not yet looked at.
#[derive(Debug)]
pub struct FoundSlices {
    bytes: Bytes,
    /// With their numbers.
    slices: Vec<(usize, SliceHeader)>,
}

impl FoundSlices {
    /// Bytes that [`Self::open`] makes beside those of the GET: 0 if nothing is compressed. Otherwise it takes long.
    #[must_use]
    pub fn expanded_bytes(&self) -> u64 {
        let compressed = self.slices.iter().filter(|(_, slice)| slice.codec != Compression::None);
        compressed.map(|(_, slice)| u64::from(slice.raw_length)).sum()
    }

    /// Checks and expands them.
    ///
    /// Cost: one CRC pass; slices that are not compressed share the memory of the GET.
    pub fn open(self) -> Result<Vec<SliceBytes>, GetError> {
        self.slices.into_iter().map(|(index, header)| cut(index, header, &self.bytes)).collect()
    }
}

/// Opens the bytes `0..get_end` of an object: every slice that lies whole inside them and is not excluded.
pub fn open_object(object: &ReferencedObject, bytes: &Bytes) -> Result<Vec<SliceBytes>, GetError> {
    find(object, bytes, |_| true)?.open()
}

/// Finds the slices that [`open_object`] would open, if they continue a wanted partition.
///
/// Cost: one CRC pass over the manifest, and one question for each slice.
pub fn find_wanted(
    object: &ReferencedObject,
    bytes: &Bytes,
    wanted: impl Fn(&PartitionKey) -> Option<Wanted>,
) -> Result<FoundSlices, GetError> {
    find(object, bytes, |slice| wanted(&slice.key).is_some_and(|wanted| wanted.wants(slice)))
}

fn find(
    object: &ReferencedObject,
    bytes: &Bytes,
    wants: impl Fn(&SliceHeader) -> bool,
) -> Result<FoundSlices, GetError> {
    if u32::try_from(bytes.len()) != Ok(object.get_end) {
        return Err(GetError::Length { got: bytes.len(), asked: object.get_end });
    }
    let head = read_head(bytes)?;
    check_identity(&object.object, &head)?;
    let mut slices = Vec::new();
    for (index, header) in head.slices().enumerate() {
        if header.end > u64::from(object.get_end) {
            break;
        }
        let excluded = u32::try_from(index).is_ok_and(|number| object.excluded.binary_search(&number).is_ok());
        if excluded || !wants(&header) {
            continue;
        }
        slices.push((index, header));
    }
    Ok(FoundSlices { bytes: bytes.clone(), slices })
}

fn check_identity(reference: &ObjectReference, head: &HeadView<'_>) -> Result<(), GetError> {
    let prelude = head.prelude();
    let facts = [
        (prelude.manifest_crc32c == reference.manifest_crc32c, "manifest checksum"),
        (prelude.manifest_length == reference.manifest_length, "manifest length"),
        (prelude.object_length == u64::from(reference.object_length), "object length"),
        (head.stream() == reference.stream(), "stream"),
        (head.sequence() == reference.sequence, "sequence"),
    ];
    facts.iter().find(|(equal, _)| !equal).map_or(Ok(()), |(_, what)| Err(GetError::Another { what }))
}

fn cut(index: usize, header: SliceHeader, bytes: &Bytes) -> Result<SliceBytes, GetError> {
    let start = usize::try_from(header.start).expect("inside the bytes that came");
    let end = usize::try_from(header.end).expect("inside the bytes that came");
    check_slice(index, header, bytes.slice(start..end))
}

/// Checks the bytes of one slice, the `index`th of its object, against what the manifest says of it.
///
/// Cost: one CRC pass; the bytes are not copied unless they are compressed.
pub fn check_slice(index: usize, header: SliceHeader, part: Bytes) -> Result<SliceBytes, GetError> {
    let found = crc::crc32c(&part);
    if found != header.crc32c {
        return Err(GetError::SliceChecksum { index, key: header.key, found, expected: header.crc32c });
    }
    let part = expand(&header, part).map_err(|why| GetError::Compressed { index, key: header.key, why })?;
    batches::check(&part, header.base, header.next, header.leader_epoch).map_err(|what| GetError::Batches {
        index,
        key: header.key,
        what,
    })?;
    Ok(SliceBytes { header, bytes: part })
}

/// What a follower can append of one partition.
#[derive(Clone, Copy, Debug)]
pub struct Wanted {
    /// Its end.
    pub from: Offset,
    /// The leader epoch that it follows. Slices of earlier ones are taken, too: a leader hands out those of its lineage.
    pub epoch: LeaderEpoch,
}

impl Wanted {
    fn wants(self, slice: &SliceHeader) -> bool {
        slice.next > self.from && slice.leader_epoch <= self.epoch
    }
}

#[cfg(test)]
mod tests;
