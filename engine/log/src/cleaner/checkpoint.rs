//! The cleaner checkpoint, a file in the partition directory that holds the first dirty offset.
//! ```text
//! 0       version
//! 4500    first dirty offset
//! ```
//! A missing or corrupt checkpoint only makes the next pass longer. One that is too high would hide records from the
//! key map, so it is deleted before anything is appended below it.

use std::io;
use std::path::Path;

use sakia_io::fs;
use sakia_protocol::ids::Offset;

use crate::checkpoint::{CheckpointParseError, read_or_warn};
use crate::maintenance::remove_if_exists;
use crate::{Log, LogError};

/// The name of the file.
pub(crate) const CLEANER_CHECKPOINT_FILE: &str = "cleaner-checkpoint";

/// Returns the first dirty offset of a log that ends at `end`. Durably deletes a checkpoint that is corrupt or is
/// beyond `end`.
pub(crate) async fn read_first_dirty(dir: &Path, end: Offset) -> io::Result<Offset> {
    let path = dir.join(CLEANER_CHECKPOINT_FILE);
    match read_or_warn(&path, decode).await? {
        Some(first_dirty) if first_dirty <= end => Ok(first_dirty),
        _ => {
            remove_if_exists(&path).await?;
            fs::sync_dir(dir).await.map(|()| Offset::ZERO)
        }
    }
}

impl Log {
    /// Makes the whole log dirty if a truncation has removed clean records by discarding everything from `end` on. The
    /// caller must hold the maintenance lock, and must sync the directory before the next append.
    pub(crate) async fn truncate_cleaner_state(&self, end: Offset) -> Result<(), LogError> {
        {
            let cleaner = &mut self.0.state.borrow_mut().cleaner;
            cleaner.last_gap_end = cleaner.last_gap_end.min(end);
            if cleaner.first_dirty <= end {
                return Ok(());
            }
            cleaner.first_dirty = Offset::ZERO;
        }
        self.offline_on_error(remove_if_exists(&self.0.dir.join(CLEANER_CHECKPOINT_FILE)).await)
    }
}

/// Durably replaces the checkpoint.
pub(super) async fn write(dir: &Path, first_dirty: Offset) -> io::Result<()> {
    fs::replace_file(&dir.join(CLEANER_CHECKPOINT_FILE), encode(first_dirty)).await
}

fn encode(first_dirty: Offset) -> Vec<u8> {
    format!("0\n{first_dirty}\n").into_bytes()
}

fn decode(bytes: &[u8]) -> Result<Offset, CheckpointParseError> {
    let text = std::str::from_utf8(bytes).ok().and_then(|text| text.strip_prefix("0\n"));
    let offset = text.ok_or(CheckpointParseError { line: 1 })?.strip_suffix('\n');
    offset.and_then(|offset| offset.parse().ok()).and_then(Offset::from_wire).ok_or(CheckpointParseError { line: 2 })
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn checkpoint_round_trips_and_rejects_corruption() {
        let text = encode(Offset::new(4500));
        assert_eq!(text, b"0\n4500\n");
        assert_eq!(decode(&text), Ok(Offset::new(4500)));
        assert!((0..text.len()).all(|len| decode(&text[..len]).is_err()));
        assert!([&b"1\n4500\n"[..], b"0\n-1\n", b"0\n45\n\n"].iter().all(|text| decode(text).is_err()));
    }
}
