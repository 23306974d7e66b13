//! Copies a log to another log directory while it is in use, and then switches to the copy (KIP-113).
//!
//! The copy, which Kafka calls a *future log*, is in `<topic>-<partition>.<hex>-future`. The switch takes three durable
//! steps while the log is detached:
//!
//! 1. The copy is completed, and the file `move-checkpoint` is written into it.
//! 2. The original is renamed for deletion. This commits the move.
//! 3. The copy is renamed to the partition's name.
//!
//! A partition therefore never has two live directories. After a crash, a complete copy takes the place of a missing
//! original, and any other copy is deleted.

use std::collections::BTreeMap;
use std::io;
use std::path::{Path, PathBuf};
use std::sync::Arc;

use sakia_io::{File, OpenOptions, fs, random_u64};
use sakia_protocol::ids::{Offset, TopicId};

use crate::cleaner::SegmentWriter;
use crate::deletion::{DELETE_SUFFIX, delete_files, remove_in_background};
use crate::files::{create_dir_durably, read_if_exists, read_or_warn};
use crate::limits::SCAN_BYTES;
use crate::log_dir::{PartitionDir, list_dirs, read_topic_id, rename_and_remove, suffixed_name};
use crate::segment::{FileKind, Position, SegmentStage};
use crate::segments::{LogSegments, remove_segment};
use crate::{DetachedLog, Journal, Log, RecoveryInfo};

const FUTURE_SUFFIX: &str = "-future";
const MOVE_CHECKPOINT_FILE: &str = "move-checkpoint";

/// The files that accompany a finalized segment and no longer change.
const SEGMENT_FILES: [FileKind; 4] =
    [FileKind::OffsetIndex, FileKind::TimeIndex, FileKind::TransactionIndex, FileKind::Snapshot];

/// A partial copy of a log in another log directory.
pub struct FutureLog {
    log_dir: PathBuf,
    partition: PartitionDir,
    name: String,
    /// The version of the log that is being copied, or `None` before the first step.
    version: Option<Arc<()>>,
    segments: BTreeMap<Offset, CopiedSegment>,
    end_offset: Offset,
}

/// The durable part of a segment's copy.
#[derive(Clone, Copy, Default, PartialEq, Eq)]
struct CopiedSegment {
    end: Position,
    /// Whether the segment is finalized, and its other files have been copied too.
    is_complete: bool,
}

#[derive(Clone, Copy, Debug)]
pub struct CopyStep {
    /// The number of segment bytes that were copied.
    pub bytes: usize,
    /// Whether the copy has everything that was in the segment files when the step began.
    pub is_caught_up: bool,
}

/// The reason why a log could not switch to its copy.
#[derive(Debug, thiserror::Error)]
pub enum SwitchError {
    /// The original is still the log, and the copy can be removed.
    #[error(transparent)]
    Aborted(io::Error),
    /// The source directory has failed, and the next startup decides which of the two is the log.
    #[error("failed to rename the directory of a log that is moving: {0}")]
    SourceFailed(io::Error),
    /// The copy is the log, but its log directory has failed.
    #[error("failed to rename the directory of a log that has moved: {0}")]
    DestinationFailed(io::Error),
}

impl FutureLog {
    /// Prepares a copy in `log_dir`. The first step creates its directory.
    pub fn new(log_dir: &Path, partition: PartitionDir) -> Self {
        let log_dir = log_dir.to_owned();
        let name = suffixed_name(&partition, random_u64(), FUTURE_SUFFIX);
        Self { log_dir, partition, name, version: None, segments: BTreeMap::new(), end_offset: Offset::ZERO }
    }

    pub fn partition(&self) -> &PartitionDir {
        &self.partition
    }

    /// Returns the number of segment bytes in the copy.
    pub fn bytes(&self) -> u64 {
        self.segments.values().map(|segment| segment.end.in_file()).sum()
    }

    /// Returns an offset below which the records have been copied, apart from those in the last disk block.
    pub fn end_offset(&self) -> Offset {
        self.end_offset
    }

    /// Returns whether the copy has begun, and `log` has not been truncated, compacted or reopened since.
    pub fn is_copy_of(&self, log: &Log) -> bool {
        self.version.as_ref().is_some_and(|version| Arc::ptr_eq(version, &log.reader().disk_reads.version()))
    }

    /// Copies at most `bytes_max` further bytes of the log's segments, which must be at least one disk block. The copy
    /// starts again unless it [is one of this log](Self::is_copy_of).
    ///
    /// # Errors
    /// Returns the I/O error of either disk. `NotFound` means that a segment was deleted meanwhile.
    pub async fn copy_from(&mut self, log: &Log, bytes_max: usize) -> io::Result<CopyStep> {
        if !self.is_copy_of(log) {
            self.remove().await?;
            create_dir_durably(&self.path()).await?;
            self.version = Some(log.reader().disk_reads.version());
        }
        let segments = stable_segments(&log.store().segments());
        let file_end_offset = log.store().segments().file_end().offset;
        let first = log.first_segment_base_offset();
        while let Some(deleted) = self.segments.first_entry().filter(|copied| *copied.key() < first) {
            let (base, _) = deleted.remove_entry();
            remove_segment(&self.path(), base).await?;
        }
        let mut bytes = 0;
        for (base, stable) in segments {
            let copied = self.segments.get(&base).copied().unwrap_or_default();
            // A finalized segment does not end at a block boundary, and grows again only after a truncation.
            if copied == stable || copied.end > stable.end {
                continue;
            }
            self.end_offset = base;
            let is_partial = stable.end.since(copied.end) > bytes_max - bytes;
            let end = if is_partial { copied.end.advance(bytes_max - bytes).block() } else { stable.end };
            self.copy_segment(log.dir(), base, end).await?;
            bytes += end.since(copied.end);
            if is_partial {
                return Ok(CopyStep { bytes, is_caught_up: false });
            }
            if stable.is_complete {
                self.copy_segment_files(log.dir(), base).await?;
                self.segments.insert(base, stable);
            }
        }
        self.end_offset = file_end_offset;
        Ok(CopyStep { bytes, is_caught_up: true })
    }

    /// Deletes the copy.
    ///
    /// # Errors
    /// Returns an I/O error if the disk fails. The next startup removes what remains.
    pub async fn remove(&mut self) -> io::Result<()> {
        self.version = None;
        self.segments = BTreeMap::new();
        self.end_offset = Offset::ZERO;
        let deleted = suffixed_name(&self.partition, random_u64(), DELETE_SUFFIX);
        rename_and_remove(&self.log_dir, &self.name, &deleted).await
    }

    /// Completes the copy and makes it the directory of `log`. The original is deleted in the background.
    /// `journal` is a journal of the new log directory.
    ///
    /// [`Self::is_copy_of`] must have held when the log was detached.
    ///
    /// # Errors
    /// Fails if a file operation in either log directory fails. The variant of [`SwitchError`] tells which directory
    /// holds the log afterwards.
    pub async fn switch(
        &mut self,
        log: &mut DetachedLog,
        high_watermark: Offset,
        journal: &Journal,
    ) -> Result<(), SwitchError> {
        self.complete(log, high_watermark, journal).await.map_err(SwitchError::Aborted)?;
        let source = log.id.dir.parent().expect("a partition directory is in a log directory");
        let original = source.join(suffixed_name(&self.partition, random_u64(), DELETE_SUFFIX));
        fs::rename(&log.id.dir, &original).await.map_err(|error| {
            if fs::is_disk_full(&error) { SwitchError::Aborted(error) } else { SwitchError::SourceFailed(error) }
        })?;
        fs::sync_dir(source).await.map_err(SwitchError::SourceFailed)?;
        log.id.dir = self.log_dir.join(self.partition.name());
        log.state.has_journal_entries = false;
        promote(&self.log_dir, &self.name, &self.partition).await.map_err(SwitchError::DestinationFailed)?;
        remove_in_background(original);
        Ok(())
    }

    fn path(&self) -> PathBuf {
        self.log_dir.join(&self.name)
    }

    async fn copy_segment(&mut self, dir: &Path, base: Offset, end: Position) -> io::Result<()> {
        let mut position = self.segments.get(&base).map_or(Position::ZERO, |copied| copied.end.min(end).block());
        let options = OpenOptions { direct: true, ..OpenOptions::default() };
        let source = File::open(&FileKind::Log.path(dir, base), options).await?;
        let mut writer = SegmentWriter::create_at(&FileKind::Log.path(&self.path(), base), position).await?;
        while position < end {
            let bytes = source.read(position.in_file(), end.since(position).min(SCAN_BYTES)).await?;
            if bytes.is_empty() {
                return Err(io::ErrorKind::UnexpectedEof.into());
            }
            writer.write(&bytes).await?;
            position = position.advance(bytes.len());
        }
        writer.finish().await?;
        self.segments.insert(base, CopiedSegment { end, is_complete: false });
        Ok(())
    }

    async fn copy_segment_files(&self, dir: &Path, base: Offset) -> io::Result<()> {
        for kind in SEGMENT_FILES {
            if let Some(content) = read_if_exists(&kind.path(dir, base)).await? {
                fs::replace_file(&kind.path(&self.path(), base), content).await?;
            }
        }
        Ok(())
    }

    /// Makes the copy equal to the log's directory, and marks it as complete.
    async fn complete(&mut self, log: &DetachedLog, high_watermark: Offset, journal: &Journal) -> io::Result<()> {
        let path = self.path();
        if fs::exists(&self.log_dir.join(self.partition.name())).await? {
            return Err(io::Error::new(io::ErrorKind::AlreadyExists, "another log has the partition's name"));
        }
        let existing = fs::list_dir(&path).await?.into_iter();
        let mut unmatched: BTreeMap<String, u64> = existing.map(|entry| (entry.name, entry.len)).collect();
        for entry in fs::list_dir(&log.id.dir).await? {
            let has_same_len = unmatched.remove(&entry.name) == Some(entry.len);
            let is_complete = |base| self.segments.get(&base).is_some_and(|copied| copied.is_complete);
            match FileKind::parse(&entry.name) {
                Some((base, _)) if has_same_len && is_complete(base) => {}
                Some((base, FileKind::Log)) => {
                    let end = Position::from_len(entry.len).ok_or(io::ErrorKind::FileTooLarge)?;
                    self.copy_segment(&log.id.dir, base, end).await?;
                }
                _ if entry.is_dir || entry.name == MOVE_CHECKPOINT_FILE => {}
                _ => {
                    let content = fs::read_file(&log.id.dir.join(&entry.name)).await?;
                    fs::replace_file(&path.join(&entry.name), content).await?;
                }
            }
        }
        let obsolete: Vec<PathBuf> = unmatched.keys().map(|name| path.join(name)).collect();
        delete_files(&path, &obsolete).await?;
        // The log may have been in this log directory before, and left entries in its journals. This write also syncs
        // the directory, so that the checkpoint cannot become durable before the other files.
        journal.fence().write(&path).await?;
        let checkpoint = MoveCheckpoint {
            partition: self.partition.clone(),
            recovery_point: log.state.durability.recovery_point,
            log_start: log.state.log_start_offset,
            high_watermark: high_watermark.min(log.state.log_end_offset),
        };
        fs::replace_file(&path.join(MOVE_CHECKPOINT_FILE), checkpoint.encode()).await
    }
}

/// Returns the part of each segment file that changes only if the log is truncated or compacted.
fn stable_segments(segments: &LogSegments) -> Vec<(Offset, CopiedSegment)> {
    let stable = segments.iter().map(|segment| {
        let is_complete = segment.stage == SegmentStage::Finalized;
        let end = segments.end_in_file(segment.base);
        (segment.base, CopiedSegment { end: if is_complete { end } else { end.block() }, is_complete })
    });
    stable.filter(|(_, segment)| segment.end > Position::ZERO).collect()
}

async fn promote(log_dir: &Path, name: &str, partition: &PartitionDir) -> io::Result<()> {
    fs::rename(&log_dir.join(name), &log_dir.join(partition.name())).await?;
    fs::sync_dir(log_dir).await
}

/// The file that marks a copy as complete. It stays in the log's directory, and supplies the offsets that the
/// checkpoint files of the new log directory do not have until they are written next.
///
/// ```text
/// 0           version
/// orders-3    the name of the partition directory, which the name of the copy may abbreviate
/// 900         recovery point
/// 100         log start offset
/// 950         high watermark
/// ```
#[derive(PartialEq, Eq, Debug)]
struct MoveCheckpoint {
    partition: PartitionDir,
    recovery_point: Offset,
    log_start: Offset,
    high_watermark: Offset,
}

impl MoveCheckpoint {
    fn encode(&self) -> Vec<u8> {
        let Self { partition, recovery_point, log_start, high_watermark } = self;
        format!("0\n{}\n{recovery_point}\n{log_start}\n{high_watermark}\n", partition.name()).into_bytes()
    }

    fn decode(bytes: &[u8]) -> Option<Self> {
        let mut lines = std::str::from_utf8(bytes).ok()?.strip_prefix("0\n")?.strip_suffix('\n')?.split('\n');
        let partition = PartitionDir::parse(lines.next()?)?;
        let mut offset = || Offset::from_wire(lines.next()?.parse().ok()?);
        Some(Self { partition, recovery_point: offset()?, log_start: offset()?, high_watermark: offset()? })
    }

    async fn read(dir: &Path) -> io::Result<Option<Self>> {
        read_or_warn(&dir.join(MOVE_CHECKPOINT_FILE), |bytes| Self::decode(bytes).ok_or("malformed")).await
    }
}

/// Completes `info` for a log that has moved into its log directory since the checkpoint files were written.
///
/// # Errors
/// Returns an I/O error if the checkpoint of the move exists but cannot be read. `info` is then unchanged.
pub async fn apply_move_checkpoint(dir: &Path, info: &mut RecoveryInfo) -> io::Result<()> {
    if [info.recovery_point, info.log_start, info.high_watermark].contains(&None)
        && let Some(moved) = MoveCheckpoint::read(dir).await?
    {
        info.recovery_point.get_or_insert(moved.recovery_point);
        info.log_start.get_or_insert(moved.log_start);
        info.high_watermark.get_or_insert(moved.high_watermark);
    }
    Ok(())
}

/// Resolves the moves into `log_dir` that the previous process did not finish. Returns whether a copy became a log.
///
/// `has_original` returns whether any log directory has the log of a partition, or `None` if that is unknown.
///
/// # Errors
/// Returns an I/O error if a copy cannot be listed, read, renamed or removed. Later moves stay unresolved.
pub async fn recover_future_logs(
    log_dir: &Path,
    has_original: impl Fn(&PartitionDir, TopicId) -> Option<bool>,
) -> io::Result<bool> {
    let mut has_promoted = false;
    for name in list_dirs(log_dir, |name| name.ends_with(FUTURE_SUFFIX).then(|| name.to_owned())).await? {
        let path = log_dir.join(&name);
        if let Some((MoveCheckpoint { partition, .. }, topic_id)) =
            MoveCheckpoint::read(&path).await?.zip(read_topic_id(&path).await?)
        {
            let Some(has_original) = has_original(&partition, topic_id) else { continue };
            // If the name is in use, the topic has been deleted and created again.
            if !has_original && !fs::exists(&log_dir.join(partition.name())).await? {
                tracing::info!(dir = %path.display(), "completing an interrupted move between log directories");
                promote(log_dir, &name, &partition).await?;
                has_promoted = true;
                continue;
            }
        }
        tracing::warn!(dir = %path.display(), "the restart has cancelled a move between log directories");
        rename_and_remove(log_dir, &name, &name.replace(FUTURE_SUFFIX, DELETE_SUFFIX)).await?;
    }
    Ok(has_promoted)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn move_checkpoint_round_trips_and_rejects_truncation() {
        let [recovery_point, log_start, high_watermark] = [900, 100, 950].map(Offset::new);
        let partition = PartitionDir::parse("orders-3").unwrap();
        let checkpoint = MoveCheckpoint { partition, recovery_point, log_start, high_watermark };
        let text = checkpoint.encode();
        assert_eq!(text, b"0\norders-3\n900\n100\n950\n");
        assert_eq!(MoveCheckpoint::decode(&text), Some(checkpoint));
        assert!((0..text.len()).all(|len| MoveCheckpoint::decode(&text[..len]).is_none()));
    }
}
