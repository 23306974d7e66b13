//! Log directory management: locking, listing partitions, and deleting or quarantining them.
//!
//! At startup the broker locks the directory, removes the clean shutdown marker, reads the offset checkpoints and opens
//! the logs that it finds. Directory names follow Kafka: `<topic>-<partition>` for a live partition,
//! `<topic>-<partition>.<hex>-delete` for one being deleted, and `<topic>-<partition>.<hex>-stray` for one unknown to
//! the cluster. In a stray name, `<hex>` is the time of the rename in milliseconds.
//!
//! A partition directory is renamed before its files are deleted, so a crash never leaves a partial log under a live
//! name.

use std::cell::RefCell;
use std::collections::BTreeMap;
use std::io;
use std::path::{Path, PathBuf};
use std::time::Duration;

use sakia_io::fs::DirLock;
use sakia_io::{fs, timeout};
use sakia_protocol::ids::{PartitionIndex, TopicId};
use sakia_protocol::topic_ref::TOPIC_NAME_LEN_MAX;

use crate::checkpoint::{
    BootId, CleanShutdownMarker, FAILED_FILE, HIGH_WATERMARK_FILE, LOG_START_FILE, OffsetCheckpoint, PARTITION_FILE,
    RECOVERY_POINT_FILE, decode_topic_id,
};
use crate::deletion::{DELETE_SUFFIX, remove_in_background};
use crate::files::{create_dir_durably, read_or_warn, remove_if_exists};
use crate::{RecoveryInfo, ShutdownKind, journal};

const STRAY_SUFFIX: &str = "-stray";

/// How long a startup or a shutdown waits for the files of a journal to be deleted, which may be queued behind logs.
const JOURNAL_DELETION_TIMEOUT: Duration = Duration::from_secs(1);

/// The file that holds the disk space which a broker releases when the log directory is full.
pub const RESERVE_FILE: &str = "sakia-reserved-space";

/// The name of a partition directory, `<topic>-<partition>`.
#[derive(Clone, PartialEq, Eq, PartialOrd, Ord, Debug)]
pub struct PartitionDir {
    pub topic: String,
    pub partition: PartitionIndex,
}

impl PartitionDir {
    pub fn name(&self) -> String {
        format!("{}-{}", self.topic, self.partition)
    }

    /// Parses a directory name. Returns `None` if it is not the name of a live partition.
    pub fn parse(name: &str) -> Option<Self> {
        let (topic, partition) = name.rsplit_once('-')?;
        let canonical = partition == "0" || !partition.starts_with('0');
        let digits = !partition.is_empty() && partition.bytes().all(|byte| byte.is_ascii_digit());
        let legal = |byte: u8| byte.is_ascii_alphanumeric() || matches!(byte, b'.' | b'_' | b'-');
        let named = (1..=TOPIC_NAME_LEN_MAX).contains(&topic.len()) && topic.bytes().all(legal);
        let partition = PartitionIndex::from_wire(partition.parse().ok()?)?;
        (canonical && digits && named).then(|| Self { topic: topic.to_owned(), partition })
    }
}

/// A partition directory that was renamed because the cluster does not know its partition.
#[derive(Clone, PartialEq, Eq, Debug)]
pub struct StrayDir {
    /// The directory name, including the `-stray` suffix.
    pub name: String,
    /// The wall-clock time at which the directory was marked as stray.
    pub since_ms: i64,
}

impl StrayDir {
    fn parse(name: &str) -> Option<Self> {
        let (_, since) = name.strip_suffix(STRAY_SUFFIX)?.rsplit_once('.')?;
        let since_ms = i64::from_str_radix(since, 16).ok()?;
        Some(Self { name: name.to_owned(), since_ms })
    }

    /// Returns whether the directory name matches `partition`. Only `partition.metadata` can confirm the topic id.
    pub fn belongs_to(&self, partition: &PartitionDir) -> bool {
        self.name == suffixed_name(partition, self.since_ms.cast_unsigned(), STRAY_SUFFIX)
    }
}

/// Builds the name of a deleted, stray or future directory. A long topic name is shortened, but the partition index is
/// always kept because it distinguishes the topic's directories.
pub(crate) fn suffixed_name(partition: &PartitionDir, number: u64, suffix: &str) -> String {
    let suffix = format!("-{}.{number:016x}{suffix}", partition.partition);
    let mut name = partition.topic.clone();
    name.truncate(TOPIC_NAME_LEN_MAX - suffix.len());
    name + &suffix
}

/// A log directory that this process has locked.
pub struct LogDir {
    path: PathBuf,
    _lock: DirLock,
    clean_shutdown: Option<CleanShutdownMarker>,
    boot: Option<BootId>,
    /// Whether the directory has the mount mark, which a broker sets once it has registered.
    same_mount: bool,
    has_failed: bool,
    recovery_points: OffsetCheckpoint,
    log_starts: OffsetCheckpoint,
    high_watermarks: OffsetCheckpoint,
    /// The content that this process has last written to each checkpoint file.
    written_checkpoints: RefCell<BTreeMap<&'static str, OffsetCheckpoint>>,
}

impl LogDir {
    /// Opens and locks the log directory, creating it if necessary.
    ///
    /// This removes the clean shutdown marker, replays the journals, resumes interrupted deletions, records the current
    /// boot id and reads the offset checkpoints.
    ///
    /// # Errors
    /// `WouldBlock` if another process holds the lock, or any other I/O error if the disk fails.
    pub async fn open(path: &Path) -> io::Result<Self> {
        if !fs::exists(path).await? {
            create_dir_durably(path).await?;
        }
        let lock = fs::lock(path).await?;
        // Remove the marker before any write, so that a later crash is detected as an unclean shutdown.
        let clean_shutdown = CleanShutdownMarker::take(path).await?;
        // Replay and recovery may need this space.
        release_reserve(path).await?;
        let boot = BootId::current().await;
        let last_boot = BootId::read(path).await?;
        let same_boot = boot.is_some() && boot == last_boot;
        let same_mount = same_boot && fs::has_mount_mark(path).await;
        let mut deleted = list_dirs(path, |name| name.ends_with(DELETE_SUFFIX).then(|| path.join(name))).await?;
        // Replay and recovery may need the space that these hold.
        while is_nearly_full(path).await?
            && let Some(dir) = deleted.pop()
        {
            fs::remove_dir_all(&dir).await?;
        }
        journal::replay(path, if same_mount { ShutdownKind::Killed } else { ShutdownKind::Crashed }).await?;
        for dir in deleted {
            remove_in_background(dir);
        }
        if !same_boot && let Some(boot) = &boot {
            boot.write(path).await?;
        }
        Ok(Self {
            recovery_points: OffsetCheckpoint::read(&path.join(RECOVERY_POINT_FILE)).await?,
            log_starts: OffsetCheckpoint::read(&path.join(LOG_START_FILE)).await?,
            high_watermarks: OffsetCheckpoint::read(&path.join(HIGH_WATERMARK_FILE)).await?,
            has_failed: fs::exists(&path.join(FAILED_FILE)).await?,
            written_checkpoints: RefCell::default(),
            path: path.to_owned(),
            _lock: lock,
            clean_shutdown,
            same_mount,
            boot,
        })
    }

    pub fn path(&self) -> &Path {
        &self.path
    }

    /// Returns the clean shutdown marker found at startup, or `None` after an unclean shutdown.
    pub fn clean_shutdown(&self) -> Option<CleanShutdownMarker> {
        self.clean_shutdown
    }

    /// Returns the current kernel boot id, or `None` if the system does not expose one.
    pub fn boot(&self) -> Option<&BootId> {
        self.boot.as_ref()
    }

    /// Returns whether the file system is known to have kept the writes that the previous process did not sync (R3).
    pub fn has_stayed_mounted(&self) -> bool {
        self.same_mount
    }

    /// Returns the checkpointed offsets and shutdown state needed to recover a partition's log.
    pub fn recovery_info(&self, partition: &PartitionDir) -> RecoveryInfo {
        let key = (partition.topic.clone(), partition.partition);
        RecoveryInfo {
            last_shutdown: match self.clean_shutdown {
                Some(_) => ShutdownKind::Clean,
                None if self.same_mount => ShutdownKind::Killed,
                None => ShutdownKind::Crashed,
            },
            recovery_point: self.recovery_points.offsets.get(&key).copied(),
            log_start: self.log_starts.offsets.get(&key).copied(),
            high_watermark: self.high_watermarks.offsets.get(&key).copied(),
            has_failed: self.has_failed,
            is_assumed_intact: false,
            is_topic_id_verified: false,
        }
    }

    /// Records that a write or sync failed, so that the next startup rewrites data that the kernel may have discarded.
    ///
    /// # Errors
    /// Returns an I/O error if the marker cannot be written durably. It may or may not exist afterwards.
    pub async fn write_failure_marker(path: &Path) -> io::Result<()> {
        let text = "A write or sync failed in this log directory. \
                    The next startup rewrites all data after the recovery points.\n";
        fs::replace_file(&path.join(FAILED_FILE), text.into()).await
    }

    /// Removes the failure marker. Call this only after every log has been synced and closed.
    ///
    /// # Errors
    /// Returns an I/O error if the marker cannot be removed durably. The next startup may then still find it.
    pub async fn clear_failure_marker(&self) -> io::Result<()> {
        if self.has_failed {
            fs::remove_file(&self.path.join(FAILED_FILE)).await?;
            fs::sync_dir(&self.path).await?;
        }
        Ok(())
    }

    /// Replaces the recovery point, log start offset and high watermark checkpoints. A file is skipped if this process
    /// has already written the same content. Calls must not overlap.
    ///
    /// The files are durable afterwards, except that a power loss may undo a rise of the high watermarks. They rise all
    /// the time under load, and the records below them are not synced either.
    ///
    /// # Errors
    /// Returns an I/O error if a write fails. Previous versions of the files may still be in place.
    pub async fn write_checkpoints(&self, checkpoints: &Checkpoints) -> io::Result<()> {
        self.write_if_changed(RECOVERY_POINT_FILE, &checkpoints.recovery_points).await?;
        self.write_if_changed(LOG_START_FILE, &checkpoints.log_starts).await?;
        self.write_if_changed(HIGH_WATERMARK_FILE, &checkpoints.high_watermarks).await
    }

    /// Like [`Self::write_checkpoints`], but the high watermarks are durable too.
    ///
    /// # Errors
    /// Returns the same errors as [`Self::write_checkpoints`].
    pub async fn write_final_checkpoints(&self, checkpoints: &Checkpoints) -> io::Result<()> {
        self.written_checkpoints.borrow_mut().remove(HIGH_WATERMARK_FILE);
        self.write_checkpoints(checkpoints).await
    }

    async fn write_if_changed(&self, name: &'static str, checkpoint: &OffsetCheckpoint) -> io::Result<()> {
        let path = self.path.join(name);
        // The entry is removed first, because the file may have either content after a failed write.
        let previous = self.written_checkpoints.borrow_mut().remove(name);
        match previous {
            Some(previous) if previous == *checkpoint => {}
            Some(previous) if name == HIGH_WATERMARK_FILE && checkpoint.has_only_risen_since(&previous) => {
                fs::replace_file_without_flush(&path, checkpoint.encode()).await?;
            }
            _ => fs::replace_file(&path, checkpoint.encode()).await?,
        }
        self.written_checkpoints.borrow_mut().insert(name, checkpoint.clone());
        Ok(())
    }
}

/// Returns whether less than a tenth of the file system is free.
async fn is_nearly_full(log_dir: &Path) -> io::Result<bool> {
    let space = fs::disk_space(log_dir).await?;
    Ok(space.usable_bytes < space.total_bytes / 10)
}

/// # Errors
/// Returns an I/O error if the reserve file exists but cannot be removed.
pub async fn release_reserve(log_dir: &Path) -> io::Result<()> {
    remove_if_exists(&log_dir.join(RESERVE_FILE)).await
}

/// Lists the live partition directories, sorted by name.
///
/// # Errors
/// Returns an I/O error if the log directory cannot be listed.
pub async fn partitions(log_dir: &Path) -> io::Result<Vec<PartitionDir>> {
    list_dirs(log_dir, PartitionDir::parse).await
}

/// # Errors
/// Returns an I/O error if the log directory cannot be listed.
pub async fn strays(log_dir: &Path) -> io::Result<Vec<StrayDir>> {
    list_dirs(log_dir, StrayDir::parse).await
}

pub(crate) async fn list_dirs<T>(log_dir: &Path, parse: impl Fn(&str) -> Option<T>) -> io::Result<Vec<T>> {
    let entries = fs::list_dir(log_dir).await?;
    Ok(entries.iter().filter(|entry| entry.is_dir).filter_map(|entry| parse(&entry.name)).collect())
}

/// Renames a partition directory to a stray name and keeps its contents. The log must not be open. Does nothing if the
/// directory does not exist.
///
/// # Errors
/// Returns an I/O error if the rename or the sync of `log_dir` fails. The directory may then have either name.
pub async fn mark_stray(log_dir: &Path, partition: &PartitionDir, now_ms: i64) -> io::Result<()> {
    let to = suffixed_name(partition, now_ms.max(0).cast_unsigned(), STRAY_SUFFIX);
    rename(log_dir, &partition.name(), &to).await.map(drop)
}

/// Renames a stray directory back to its partition's name. Does nothing if the directory does not exist.
///
/// # Errors
/// Returns an I/O error if the rename or the sync of `log_dir` fails. The directory may then have either name.
pub async fn restore_stray(log_dir: &Path, stray: &StrayDir, partition: &PartitionDir) -> io::Result<()> {
    rename(log_dir, &stray.name, &partition.name()).await.map(drop)
}

/// Durably renames a directory and returns whether it existed.
async fn rename(log_dir: &Path, from: &str, to: &str) -> io::Result<bool> {
    match fs::rename(&log_dir.join(from), &log_dir.join(to)).await {
        Err(error) if error.kind() == io::ErrorKind::NotFound => return Ok(false),
        renamed => renamed?,
    }
    fs::sync_dir(log_dir).await?;
    Ok(true)
}

/// Reads the topic id of a partition directory. Returns `None` if `partition.metadata` is missing or corrupt.
///
/// # Errors
/// Returns an I/O error if the file exists but cannot be read.
pub async fn read_topic_id(dir: &Path) -> io::Result<Option<TopicId>> {
    read_or_warn(&dir.join(PARTITION_FILE), decode_topic_id).await
}

/// Returns whether a partition directory has only files that [`crate::Log::open`] writes before the topic id. A crash
/// during the creation of a log leaves such a directory, which has no records.
///
/// # Errors
/// Returns an I/O error if `dir` cannot be listed, including `NotFound` if it does not exist.
pub async fn is_unclaimed(dir: &Path) -> io::Result<bool> {
    let precedes_topic_id = |name: &str| match name.strip_suffix(fs::TEMP_FILE_SUFFIX) {
        Some(unfinished) => unfinished == PARTITION_FILE || unfinished == journal::FENCE_FILE,
        None => name == journal::FENCE_FILE,
    };
    Ok(fs::list_dir(dir).await?.iter().all(|entry| precedes_topic_id(&entry.name)))
}

/// The offset checkpoints of a log directory. They cover the partitions of all shards.
#[derive(Clone, Default, PartialEq, Eq, Debug)]
pub struct Checkpoints {
    pub recovery_points: OffsetCheckpoint,
    pub log_starts: OffsetCheckpoint,
    pub high_watermarks: OffsetCheckpoint,
}

/// Durably renames a partition directory to a `-delete` name, and removes it in the background. The log must not be
/// open. `unique` distinguishes repeated deletions of the same partition name.
///
/// # Errors
/// Returns an I/O error if the disk fails. The next startup removes what remains of a renamed directory.
pub async fn delete_partition(log_dir: &Path, partition: &PartitionDir, unique: u64) -> io::Result<()> {
    rename_and_remove(log_dir, &partition.name(), &suffixed_name(partition, unique, DELETE_SUFFIX)).await
}

/// Removes the directory of a journal. A crash leaves either all of it or nothing under its name.
pub(crate) async fn delete_journal_dir(log_dir: &Path, name: &str) -> io::Result<()> {
    let to = format!("{name}{DELETE_SUFFIX}");
    if !rename(log_dir, name, &to).await? {
        return Ok(());
    }
    // The deletion continues after the timeout.
    timeout(JOURNAL_DELETION_TIMEOUT, fs::remove_dir_all(&log_dir.join(to))).await.unwrap_or(Ok(()))
}

pub(crate) async fn rename_and_remove(log_dir: &Path, name: &str, to: &str) -> io::Result<()> {
    if rename(log_dir, name, to).await? {
        remove_in_background(log_dir.join(to));
    }
    Ok(())
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn partition_dir_names_match_kafka() {
        let dir = |topic: &str, partition| PartitionDir {
            topic: topic.to_owned(),
            partition: PartitionIndex::new(partition),
        };
        assert_eq!(dir("a-b", 12).name(), "a-b-12");
        assert_eq!(PartitionDir::parse("a-b-12"), Some(dir("a-b", 12)));
        assert_eq!(PartitionDir::parse("__consumer_offsets-0"), Some(dir("__consumer_offsets", 0)));
        for name in [
            "orders",
            "orders-",
            "orders-01",
            "orders-+1",
            "-1",
            "orders.00000000000000ff-delete",
            "orders-0.00000000000000ff-stray",
            "lost+found",
            "remote-log-index-cache",
            "a b-1",
        ] {
            assert_eq!(PartitionDir::parse(name), None, "{name}");
        }
    }

    #[test]
    fn stray_dir_name_encodes_partition_and_time() {
        let dir = PartitionDir { topic: "t".repeat(249), partition: PartitionIndex::new(7) };
        for partition in [dir, PartitionDir::parse("orders-0").unwrap()] {
            let name = suffixed_name(&partition, 0x0191_2345_6789, STRAY_SUFFIX);
            assert!(name.len() <= 255);
            let stray = StrayDir::parse(&name).unwrap();
            assert_eq!(stray.since_ms, 0x0191_2345_6789);
            let next = PartitionDir { partition: PartitionIndex::new(8), ..partition.clone() };
            assert!(stray.belongs_to(&partition) && !stray.belongs_to(&next));
        }
        assert_eq!(StrayDir::parse("orders-0.00000000000000ff-delete"), None);
        assert_eq!(StrayDir::parse("orders-stray"), None);
    }
}
