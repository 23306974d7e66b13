//! Stores snapshots of the metadata image on disk and retains the latest two.
//!
//! ```text
//! snapshot-<index, 20 digits>
//! magic "SKSN" · format version u16 = 1 · meta length u32 · meta (CBOR: log id, membership, timelines) · image ·
//! crc32c u32
//! ```
//! A snapshot is written to a temporary file, synced and renamed, and then the directory is synced. A checksum mismatch
//! therefore means corruption. The previous snapshot is then used, provided that the log still continues from it.

use std::collections::BTreeMap;
use std::io;
use std::path::{Path, PathBuf};

use bytes::Bytes;
use ciborium::Value;
use sakia_io::fs;
use sakia_metadata::image::Image;
use sakia_metadata::timeline::Timelines;
use sakia_protocol::binary::{self, Binary, DecodeError, Format};

use crate::limits::RETAINED_SNAPSHOTS;
use crate::raft_types::LogId;
use crate::version_check::UnsupportedMetadata;

const FORMAT: Format = Format { name: "metadata snapshot", magic: b"SKSN", version: 1 };
const PREFIX: &str = "snapshot-";

/// The optional field of the head that has the encoded [`Timelines`].
const TIMELINES_FIELD: &str = "timelines";

/// A snapshot's last log ID and the voters at that point.
pub(crate) type SnapshotMeta = openraft::type_config::alias::SnapshotMetaOf<crate::raft_types::Quorum>;

pub(crate) fn encode(meta: &SnapshotMeta, timelines: &Timelines, image: &Image) -> Vec<u8> {
    let mut head = Value::serialized(meta).expect("the metadata can be represented in CBOR");
    if timelines.last().is_some() {
        let fields = head.as_map_mut().expect("the metadata is a struct");
        fields.push((TIMELINES_FIELD.into(), Value::Bytes(binary::encode(timelines))));
    }
    let mut meta_bytes = Vec::new();
    ciborium::into_writer(&head, &mut meta_bytes).expect("serializing snapshot metadata to a Vec cannot fail");
    FORMAT.encode(|out| {
        meta_bytes.put(out);
        out.extend_from_slice(&image.encode());
    })
}

pub(crate) fn decode(bytes: Bytes) -> Result<LoadedSnapshot, DecodeError> {
    FORMAT.decode(&bytes, |input| {
        let meta_bytes: Vec<u8> = input.read()?;
        let meta = ciborium::from_reader(&meta_bytes[..]).map_err(|_| DecodeError::Invalid("snapshot metadata"))?;
        let encoded_image = bytes.slice_ref(input.rest());
        let timelines = decode_timelines(&meta_bytes)?;
        Ok(LoadedSnapshot {
            meta,
            timelines,
            image: Image::decode(&encoded_image)?,
            encoded_image,
            bytes: bytes.clone(),
        })
    })
}

fn decode_timelines(head: &[u8]) -> Result<Timelines, DecodeError> {
    let mut fields: BTreeMap<String, Value> =
        ciborium::from_reader(head).map_err(|_| DecodeError::Invalid("snapshot metadata"))?;
    match fields.remove(TIMELINES_FIELD) {
        None => Ok(Timelines::default()),
        Some(Value::Bytes(bytes)) => binary::decode(&bytes),
        Some(_) => Err(DecodeError::Invalid("timelines")),
    }
}

/// Returns whether a snapshot or an image is corrupt. After any other error, its checksum has matched, so it is what
/// some other release has written.
pub(crate) fn is_corruption(error: DecodeError) -> bool {
    // A file that is truncated, or filled with zeros, may not get as far as a wrong checksum.
    matches!(error, DecodeError::Checksum(_) | DecodeError::Truncated | DecodeError::Invalid("magic"))
}

/// Returns the file names of the snapshots in `dir`, oldest first.
async fn list_snapshots(dir: &Path) -> io::Result<Vec<String>> {
    let listed = fs::list_dir(dir).await?;
    Ok(listed.into_iter().map(|entry| entry.name).filter(|name| is_snapshot(name)).collect())
}

fn is_snapshot(name: &str) -> bool {
    name.strip_prefix(PREFIX).is_some_and(|index| index.parse::<u64>().is_ok())
}

/// Removes temporary snapshot files left by a crash, which later snapshots would not overwrite.
///
/// This must be called before any snapshot is written.
pub(crate) async fn remove_unfinished(dir: &Path) -> io::Result<()> {
    let is_unfinished = |name: &String| name.strip_suffix(fs::TEMP_FILE_SUFFIX).is_some_and(is_snapshot);
    for name in fs::list_dir(dir).await?.into_iter().map(|entry| entry.name).filter(is_unfinished) {
        fs::remove_file(&dir.join(name)).await?;
    }
    Ok(())
}

/// Writes a snapshot that covers the log up to `last`, then removes all but the newest `RETAINED_SNAPSHOTS`.
pub(crate) async fn save(dir: &Path, last: Option<LogId>, bytes: Vec<u8>) -> io::Result<()> {
    let index = last.map_or(0, |id| id.index);
    fs::replace_file(&dir.join(format!("{PREFIX}{index:020}")), bytes).await?;
    let file_names = list_snapshots(dir).await?;
    let surplus = file_names.len().saturating_sub(RETAINED_SNAPSHOTS);
    for name in file_names.iter().take(surplus) {
        match fs::remove_file(&dir.join(name)).await {
            Err(error) if error.kind() != io::ErrorKind::NotFound => return Err(error),
            _ => {} // A concurrent save of a snapshot from the leader may have removed the file.
        }
    }
    Ok(())
}

pub(crate) struct LoadedSnapshot {
    pub(crate) meta: SnapshotMeta,
    pub(crate) timelines: Timelines,
    pub(crate) image: Image,
    /// The part of `bytes` that holds the image.
    pub(crate) encoded_image: Bytes,
    pub(crate) bytes: Bytes,
}

/// Loads the newest valid snapshot. Corrupt snapshots are logged and skipped.
///
/// # Errors
/// An I/O error, which wraps [`UnsupportedMetadata`] if a later release has written the snapshot.
pub(crate) async fn load(dir: &Path) -> io::Result<Option<LoadedSnapshot>> {
    for name in list_snapshots(dir).await?.into_iter().rev() {
        let path: PathBuf = dir.join(name);
        let bytes = fs::read_file(&path).await?;
        match decode(bytes.into()) {
            Ok(loaded) => return Ok(Some(loaded)),
            Err(source) if !is_corruption(source) => {
                return Err(io::Error::other(UnsupportedMetadata::File { path, source }));
            }
            Err(error) => {
                tracing::error!(%error, path = %path.display(), "failed to decode metadata snapshot; trying the previous one")
            }
        }
    }
    Ok(None)
}

#[cfg(test)]
mod tests {
    use std::time::Duration;

    use sakia_io::sim::World;
    use sakia_io::{TaskPriority, spawn};
    use sakia_metadata::feature::FORMAT_LEVELS;

    use super::*;
    use crate::raft_types::Term;
    use crate::state_machine::StateMachine;

    #[test]
    fn concurrent_snapshot_saves_succeed() {
        for seed in 0..20 {
            let world = World::new(seed);
            let machine = world.machine("one");
            let saving = async {
                let dir = Path::new("/controller");
                fs::create_dir_all(dir).await.unwrap();
                let reaching = |index| Some(LogId { leader_id: Term::new(1), index });
                let begin = |index| spawn(TaskPriority::Foreground, save(dir, reaching(index), vec![7; 100]));
                let saves: Vec<_> = (1..=8).map(begin).collect();
                for save in saves {
                    save.await.expect("every save succeeds");
                }
                list_snapshots(dir).await.unwrap().len()
            };
            assert_eq!(
                world.block_on(&machine, Duration::from_secs(1), saving).unwrap(),
                RETAINED_SNAPSHOTS,
                "seed {seed}"
            );
        }
    }

    #[test]
    fn temporary_snapshot_files_are_removed_on_open() {
        let world = World::new(1);
        let machine = world.machine("one");
        let opening = async {
            let dir = Path::new("/controller");
            fs::create_dir_all(dir).await.unwrap();
            for name in ["snapshot-00000000000000000007.new", "snapshot-of-june.new", "known-voters"] {
                fs::replace_file(&dir.join(name), vec![7; 100]).await.unwrap();
            }
            StateMachine::open(dir, FORMAT_LEVELS).await.unwrap();
            fs::list_dir(dir).await.unwrap().into_iter().map(|entry| entry.name).collect::<Vec<_>>()
        };
        let left = world.block_on(&machine, Duration::from_secs(1), opening).unwrap();
        assert_eq!(left, ["known-voters", "snapshot-of-june.new"]);
    }
}
