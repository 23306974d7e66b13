//! The part of a log reset that concerns the files. A reset is atomic.
//!
//! The old records must never meet the new leader epochs or producer state, which would hide where they diverge. The
//! new segment must never exist without that state, which recovery cannot rebuild. The reset therefore first commits
//! the state to one file, `<offset>.reset`. Recovery completes the reset if it finds that file.
//!
//! The file holds the new leader epoch checkpoint, which is text. If the reset has a producer snapshot, a zero byte and
//! the snapshot follow.

use std::io;
use std::path::{Path, PathBuf};

use sakia_io::{File, OpenOptions, fs};
use sakia_protocol::epoch_cache::{EPOCH_FILE, EpochCache};
use sakia_protocol::ids::Offset;

use crate::deletion::delete_files;
use crate::segment::FileKind;

const SNAPSHOT_SEPARATOR: u8 = 0;

fn reset_path(dir: &Path, at: Offset) -> PathBuf {
    dir.join(format!("{at:020}.reset"))
}

/// Returns the offset at which a reset file restarts the log, or `None` for any other file.
pub(crate) fn parse_reset_name(name: &str) -> Option<Offset> {
    let at = Offset::from_wire(name.strip_suffix(".reset")?.parse().ok()?)?;
    (reset_path(Path::new(""), at) == Path::new(name)).then_some(at)
}

/// Commits to replacing all segments with an empty one at `at`. `snapshot` is the encoded producer state there.
pub(crate) async fn commit_reset(
    dir: &Path,
    at: Offset,
    epochs: &EpochCache,
    snapshot: Option<&[u8]>,
) -> io::Result<()> {
    let mut state = epochs.encode();
    if let Some(snapshot) = snapshot {
        state.push(SNAPSHOT_SEPARATOR);
        state.extend_from_slice(snapshot);
    }
    fs::replace_file(&reset_path(dir, at), state).await
}

/// Returns whether a [`commit_reset`] that has failed can have taken effect.
pub(crate) async fn may_be_committed(dir: &Path, at: Offset) -> bool {
    fs::exists(&reset_path(dir, at)).await.unwrap_or(true)
}

/// Completes a reset whose file is durable. This can be repeated until it has removed the reset file.
pub(crate) async fn complete_reset(dir: &Path, at: Offset) -> io::Result<()> {
    let path = reset_path(dir, at);
    let state = fs::read_file(&path).await?;
    let mut parts = state.splitn(2, |byte| *byte == SNAPSHOT_SEPARATOR);
    let epochs = parts.next().unwrap_or_default();
    let snapshot = parts.next();

    // If an old segment has the same base offset, its file is emptied and kept. A concurrent read may already have
    // opened it for the new segment, and appends would otherwise go through that handle to a deleted file.
    let options = OpenOptions { create: true, direct: true, write: true };
    let segment = File::open(&FileKind::Log.path(dir, at), options).await?;
    segment.truncate(0).await?;
    segment.sync().await?;
    let entries = fs::list_dir(dir).await?;
    let mut files: Vec<_> = entries.iter().filter_map(|entry| FileKind::parse(&entry.name)).collect();
    // Deleting the oldest first means that the remaining segments never have a gap.
    files.sort_by_key(|(offset, _)| *offset);
    files.retain(|file| *file != (at, FileKind::Log));
    let paths: Vec<PathBuf> = files.into_iter().map(|(offset, kind)| kind.path(dir, offset)).collect();
    delete_files(dir, &paths).await?;

    if let Some(snapshot) = snapshot {
        fs::replace_file(&FileKind::Snapshot.path(dir, at), snapshot.to_vec()).await?;
    }
    // This also syncs the directory, so that everything above is durable before the reset file is removed.
    fs::replace_file(&dir.join(EPOCH_FILE), epochs.to_vec()).await?;
    // The reset file is as large as its snapshot, and appends are waiting.
    delete_files(dir, &[path]).await?;
    // A reset file that reappeared after a power loss would discard the records that are appended next.
    fs::sync_dir(dir).await
}
