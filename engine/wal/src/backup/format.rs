//! The formats of backups. This module performs no I/O.
//!
//! ```text
//!  0  magic    8 bytes  "SAKIABAK"
//!  8  version  u16 = 1
//! 10  kind     u8
//! 11  body              in the encoding of `sakia_protocol::binary`
//!     crc32c   u32      over all preceding bytes
//! ```

use std::collections::BTreeMap;

use bytes::Bytes;
use sakia_metadata::Image;
use sakia_metadata::feature::FORMAT_LEVELS;
use sakia_protocol::binary::{Binary, Cursor, DecodeError, Format, binary_struct};
use sakia_protocol::ids::{LeaderEpoch, Offset, PartitionIndex};

const FORMAT: Format = Format { name: "backup", magic: b"SAKIABAK", version: 1 };

/// The body of an object in the backup key space.
pub trait BackupObject: Binary {
    /// The number that identifies the type of the body.
    const KIND: u8;

    fn encode(&self) -> Bytes {
        let bytes = FORMAT.encode(|out| {
            Self::KIND.put(out);
            self.put(out);
        });
        bytes.into()
    }

    /// Decodes the output of [`Self::encode`].
    ///
    /// # Errors
    /// A [`DecodeError`] if the object is corrupt, or has another kind or an unknown version.
    fn decode(bytes: &[u8]) -> Result<Self, DecodeError> {
        FORMAT.decode(bytes, |input| match input.read()? {
            kind if kind == Self::KIND => input.read(),
            kind => Err(DecodeError::UnknownKind("backup", kind)),
        })
    }
}

/// A record of an internal topic, in that topic's format.
#[derive(Clone, PartialEq, Eq, Debug)]
pub struct StoredRecord {
    pub key: Option<Bytes>,
    pub value: Bytes,
}

/// A backup of the cluster metadata.
#[derive(Clone, PartialEq, Eq, Debug)]
pub struct MetadataBackup {
    /// The number of buckets in `remote.wal.storage.url`, all of which a restore must read.
    pub wal_buckets: u8,
    pub image: Image,
}

impl Binary for MetadataBackup {
    fn put(&self, out: &mut Vec<u8>) {
        self.wal_buckets.put(out);
        Bytes::from(self.image.encode()).put(out);
    }

    fn take(input: &mut Cursor<'_>) -> Result<Self, DecodeError> {
        let wal_buckets = input.read()?;
        let image = Image::decode(&Bytes::take(input)?)?;
        let level = image.format_level();
        if !FORMAT_LEVELS.contains(level) {
            return Err(DecodeError::UnknownVersion("feature sakia.version", level.unsigned_abs()));
        }
        Ok(Self { wal_buckets, image })
    }
}

impl BackupObject for MetadataBackup {
    const KIND: u8 = 1;
}

/// A backup of those partitions of `__consumer_offsets` that one broker leads and that have changed.
#[derive(Clone, PartialEq, Eq, Debug)]
pub struct OffsetsBackup {
    pub partitions: BTreeMap<PartitionIndex, PartitionOffsets>,
}

/// All committed offsets in one partition of `__consumer_offsets`.
#[derive(Clone, PartialEq, Eq, Debug)]
pub struct PartitionOffsets {
    pub version: OffsetsVersion,
    /// One record for each committed offset. It is empty if the partition's groups have been deleted.
    pub records: Vec<StoredRecord>,
}

/// Orders the backups of one partition of `__consumer_offsets`. Of two with the same version, the one with the greater
/// key is newer.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Debug)]
pub struct OffsetsVersion {
    pub epoch: LeaderEpoch,
    /// The log end offset.
    pub end: Offset,
}

pub(super) type OffsetsVersions = BTreeMap<PartitionIndex, OffsetsVersion>;

impl OffsetsBackup {
    pub(super) fn versions(&self) -> OffsetsVersions {
        self.partitions.iter().map(|(partition, offsets)| (*partition, offsets.version)).collect()
    }
}

impl BackupObject for OffsetsBackup {
    const KIND: u8 = 2;
}

/// One part of the backup of a compacted log. Its key has its offsets.
#[derive(Clone, PartialEq, Eq, Debug)]
pub struct LogPart {
    /// When the log had the high watermark at which the backup ends, in milliseconds since the Unix epoch.
    pub taken_at_ms: i64,
    /// Record batches, as they are in the log.
    pub batches: Bytes,
}

impl BackupObject for LogPart {
    const KIND: u8 = 5;
}

binary_struct!(LogPart { taken_at_ms, batches });
binary_struct!(StoredRecord { key, value });
binary_struct!(OffsetsVersion { epoch, end });
binary_struct!(PartitionOffsets { version, records });
binary_struct!(OffsetsBackup { partitions });

#[cfg(test)]
pub(crate) mod tests {
    use std::fmt::Debug;

    use super::*;

    /// Asserts that `object` has the encoding `golden`, which is given in hexadecimal, that it survives a round trip,
    /// and that every truncation and every changed byte is detected.
    pub(crate) fn assert_format<T: BackupObject + PartialEq + Debug>(object: &T, golden: &str) {
        let bytes = object.encode();
        let hex: String = bytes.iter().map(|byte| format!("{byte:02x}")).collect();
        assert_eq!(hex, golden.split_whitespace().collect::<String>());
        assert_eq!(T::decode(&bytes).as_ref(), Ok(object));
        for position in 0..bytes.len() {
            let mut changed = bytes.to_vec();
            changed[position] ^= 0x10;
            assert!(T::decode(&changed).is_err() && T::decode(&bytes[..position]).is_err(), "byte {position}");
        }
    }

    #[test]
    fn metadata_backup_has_a_stable_format() {
        let mut image = Image::default();
        image.cluster_id = "id".to_owned();
        image.next_producer_id = 1000;
        assert_format(
            &MetadataBackup { wal_buckets: 2, image },
            "53414b494142414b0001010200000067534b494d00010000000000000000000000026964000000000000000000000000
             00000000000000000000000000000000000000000000000000000003e800000000000000000000000000000000000000
             0000000000000000000000000000000000000020656e06886cba56",
        );
    }

    #[test]
    fn offsets_backup_has_a_stable_format() {
        let record = StoredRecord { key: Some("key".into()), value: "value".into() };
        let version = OffsetsVersion { epoch: LeaderEpoch::new(3), end: Offset::new(4) };
        let offsets = PartitionOffsets { version, records: vec![record] };
        assert_format(
            &OffsetsBackup { partitions: [(PartitionIndex::new(12), offsets)].into() },
            "53414b494142414b000102000000010000000c0000000300000000000000040000000101000000036b65790000000576
             616c7565635ca143",
        );
    }

    #[test]
    fn log_part_has_a_stable_format() {
        let part = LogPart { taken_at_ms: 7, batches: "batches".into() };
        assert_format(&part, "53414b494142414b000105000000000000000700000007626174636865732cf44b87");
    }

    #[test]
    fn other_kinds_and_later_versions_are_rejected() {
        let offsets = OffsetsBackup { partitions: BTreeMap::new() }.encode();
        assert!(matches!(MetadataBackup::decode(&offsets), Err(DecodeError::UnknownKind(_, 2))));
        let mut later = offsets[..offsets.len() - 4].to_vec();
        later[9] = 2;
        crc32c::crc32c(&later).put(&mut later);
        assert!(matches!(OffsetsBackup::decode(&later), Err(DecodeError::UnknownVersion(_, 2))));
    }

    #[test]
    fn backup_at_a_later_format_level_is_rejected() {
        let mut image = Image::default();
        image.features.insert("sakia.version".to_owned(), 7);
        let error = MetadataBackup::decode(&MetadataBackup { wal_buckets: 1, image }.encode()).unwrap_err();
        assert_eq!(error.to_string(), "unsupported version 7 of the feature sakia.version");
    }
}
