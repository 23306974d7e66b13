//! Log directory management: locking, listing partitions, and deleting or quarantining them.
//!
//! At startup the broker locks the directory, removes the clean shutdown marker, reads the offset checkpoints and opens
//! the logs that it finds. Directory names follow Kafka: `<topic>-<partition>` for a live partition,
//! `<topic>-<partition>.<hex>-delete` for one being deleted, and `<topic>-<partition>.<hex>-stray` for one unknown to
//! the cluster. In a stray name, `<hex>` is the time of the rename in milliseconds.
//!
//! A partition directory is renamed before its files are deleted, so a crash never leaves a partial log under a live
//! name.

use std::io;
use std::path::{Path, PathBuf};

use sakia_io::fs;
use sakia_io::fs::FolderLock;
use sakia_protocol::ids::{PartitionIndex, TopicId};

use crate::checkpoint::{
    Boot, CleanStop, FAILED_FILE, HIGH_WATERMARK_FILE, LOG_START_FILE, OffsetCheckpoint, PARTITION_FILE,
    RECOVERY_POINT_FILE, decode_topic_id, read_or_warn,
};
use crate::recovery::create_folder;
use crate::{LastRun, Opening};

/// The longest topic name that Kafka allows. Names of deleted and stray directories are shortened to this length.
const TOPIC_LEN_MAX: usize = 249;
const DELETE_ENDING: &str = "-delete";
const STRAY_ENDING: &str = "-stray";

/// The name of a partition directory, `<topic>-<partition>`.
#[derive(Clone, PartialEq, Eq, PartialOrd, Ord, Debug)]
pub struct PartitionFolder {
    /// The topic name.
    pub topic: String,
    /// The partition index.
    pub partition: PartitionIndex,
}

impl PartitionFolder {
    /// Formats the directory name.
    #[must_use]
    pub fn name(&self) -> String {
        format!("{}-{}", self.topic, self.partition)
    }

    /// Parses a directory name. Returns `None` if it is not the name of a live partition.
    #[must_use]
    pub fn parse(name: &str) -> Option<Self> {
        let (topic, partition) = name.rsplit_once('-')?;
        let canonical = partition == "0" || !partition.starts_with('0');
        let digits = !partition.is_empty() && partition.bytes().all(|byte| byte.is_ascii_digit());
        let legal = |byte: u8| byte.is_ascii_alphanumeric() || matches!(byte, b'.' | b'_' | b'-');
        let named = (1..=TOPIC_LEN_MAX).contains(&topic.len()) && topic.bytes().all(legal);
        let partition =
            partition.parse().ok().filter(|_| canonical && digits && named).and_then(PartitionIndex::from_wire)?;
        Some(Self { topic: topic.to_owned(), partition })
    }
}

/// A partition directory that was renamed because the cluster does not know its partition.
#[derive(Clone, PartialEq, Eq, Debug)]
pub struct StrayFolder {
    /// The directory name, including the `-stray` suffix.
    pub name: String,
    /// The wall-clock time at which the directory was marked as stray.
    pub since_ms: i64,
}

impl StrayFolder {
    fn parse(name: &str) -> Option<Self> {
        let (_, since) = name.strip_suffix(STRAY_ENDING)?.rsplit_once('.')?;
        let since_ms = i64::from_str_radix(since, 16).ok()?;
        Some(Self { name: name.to_owned(), since_ms })
    }

    /// Returns whether the directory name matches `partition`. Only `partition.metadata` can confirm the topic id.
    #[must_use]
    pub fn was(&self, partition: &PartitionFolder) -> bool {
        self.name == aside(partition, self.since_ms.cast_unsigned(), STRAY_ENDING)
    }
}

/// Builds the name of a deleted or stray directory. A long topic name is shortened, but the partition index is always
/// kept because it distinguishes the topic's directories.
fn aside(partition: &PartitionFolder, number: u64, ending: &str) -> String {
    let ending = format!("-{}.{number:016x}{ending}", partition.partition);
    let mut name = partition.topic.clone();
    name.truncate(TOPIC_LEN_MAX - ending.len());
    name + &ending
}

/// A log directory that this process has locked.
pub struct DataFolder {
    path: PathBuf,
    _lock: FolderLock,
    clean_stop: Option<CleanStop>,
    boot: Option<Boot>,
    same_boot: bool,
    has_failed: bool,
    recovery_points: OffsetCheckpoint,
    log_starts: OffsetCheckpoint,
    high_watermarks: OffsetCheckpoint,
}

impl DataFolder {
    /// Opens and locks the log directory, creating it if necessary.
    ///
    /// This removes the clean shutdown marker, records the current boot id, completes interrupted deletions and reads
    /// the offset checkpoints.
    ///
    /// # Errors
    /// `WouldBlock` if another process holds the lock, or any other I/O error if the disk fails.
    pub async fn open(path: &Path) -> io::Result<Self> {
        if !fs::exists(path).await? {
            create_folder(path).await?;
        }
        let lock = fs::lock(path).await?;
        // Remove the marker before any write, so that a later crash is detected as an unclean shutdown.
        let clean_stop = CleanStop::take(path).await?;
        let boot = Boot::present().await;
        let last_boot = Boot::read(path).await?;
        if let Some(boot) = boot.as_ref().filter(|boot| last_boot.as_ref() != Some(*boot)) {
            boot.write(path).await?;
        }
        for entry in fs::list_dir(path).await? {
            if entry.is_dir && entry.name.ends_with(DELETE_ENDING) {
                fs::remove_dir_all(&path.join(&entry.name)).await?;
            }
        }
        Ok(Self {
            recovery_points: OffsetCheckpoint::read(&path.join(RECOVERY_POINT_FILE)).await?,
            log_starts: OffsetCheckpoint::read(&path.join(LOG_START_FILE)).await?,
            high_watermarks: OffsetCheckpoint::read(&path.join(HIGH_WATERMARK_FILE)).await?,
            has_failed: fs::exists(&path.join(FAILED_FILE)).await?,
            path: path.to_owned(),
            _lock: lock,
            clean_stop,
            same_boot: boot.is_some() && boot == last_boot,
            boot,
        })
    }

    /// Returns the path of the log directory.
    #[must_use]
    pub fn path(&self) -> &Path {
        &self.path
    }

    /// Returns the clean shutdown marker found at startup, or `None` after an unclean shutdown.
    #[must_use]
    pub fn clean_stop(&self) -> Option<CleanStop> {
        self.clean_stop
    }

    /// Returns the current kernel boot id, or `None` if the system does not expose one.
    #[must_use]
    pub fn boot(&self) -> Option<&Boot> {
        self.boot.as_ref()
    }

    /// Returns the checkpointed offsets and shutdown state needed to recover a partition's log.
    #[must_use]
    pub fn opening(&self, partition: &PartitionFolder) -> Opening {
        let key = (partition.topic.clone(), partition.partition);
        Opening {
            last_run: match self.clean_stop {
                Some(_) => LastRun::Closed,
                None if self.same_boot => LastRun::Killed,
                None => LastRun::Crashed,
            },
            recovery_point: self.recovery_points.offsets.get(&key).copied(),
            log_start: self.log_starts.offsets.get(&key).copied(),
            high_watermark: self.high_watermarks.offsets.get(&key).copied(),
            has_failed: self.has_failed,
            is_counted_on: false,
        }
    }

    /// Records that a write or sync failed, so that the next startup rewrites data that the kernel may have discarded.
    ///
    /// # Errors
    /// Returns an I/O error if the file cannot be written.
    pub async fn leave_failed(path: &Path) -> io::Result<()> {
        let text = "A write or sync failed in this log directory. \
                    The next startup rewrites all data after the recovery points.\n";
        fs::replace_file(&path.join(FAILED_FILE), text.into()).await
    }

    /// Removes the failure marker. Call this only after every log has been synced and closed.
    ///
    /// # Errors
    /// Returns an I/O error if a file system operation fails.
    pub async fn forget_failed(&self) -> io::Result<()> {
        if self.has_failed {
            fs::remove_file(&self.path.join(FAILED_FILE)).await?;
            fs::sync_dir(&self.path).await?;
        }
        Ok(())
    }

    /// Replaces the recovery point, log start offset and high watermark checkpoints.
    ///
    /// # Errors
    /// Returns an I/O error if a write fails. Previous versions of the files may still be in place.
    pub async fn write_checkpoints(&self, checkpoints: &Checkpoints) -> io::Result<()> {
        checkpoints.recovery_points.write(&self.path.join(RECOVERY_POINT_FILE)).await?;
        checkpoints.log_starts.write(&self.path.join(LOG_START_FILE)).await?;
        checkpoints.high_watermarks.write(&self.path.join(HIGH_WATERMARK_FILE)).await
    }
}

/// Lists the live partition directories, sorted by name.
///
/// # Errors
/// Returns an I/O error if a file system operation fails.
pub async fn partitions(data_folder: &Path) -> io::Result<Vec<PartitionFolder>> {
    folders(data_folder, PartitionFolder::parse).await
}

/// Lists the stray partition directories.
///
/// # Errors
/// Returns an I/O error if a file system operation fails.
pub async fn strays(data_folder: &Path) -> io::Result<Vec<StrayFolder>> {
    folders(data_folder, StrayFolder::parse).await
}

async fn folders<T>(data_folder: &Path, parse: impl Fn(&str) -> Option<T>) -> io::Result<Vec<T>> {
    let entries = fs::list_dir(data_folder).await?;
    Ok(entries.iter().filter(|entry| entry.is_dir).filter_map(|entry| parse(&entry.name)).collect())
}

/// Renames a partition directory to a stray name and keeps its contents. The log must not be open. Does nothing if the
/// directory does not exist.
///
/// # Errors
/// Returns an I/O error if a file system operation fails.
pub async fn set_aside(data_folder: &Path, partition: &PartitionFolder, now_ms: i64) -> io::Result<()> {
    let to = aside(partition, now_ms.max(0).cast_unsigned(), STRAY_ENDING);
    rename(data_folder, &partition.name(), &to).await.map(drop)
}

/// Renames a stray directory back to its partition's name. Does nothing if the directory does not exist.
///
/// # Errors
/// Returns an I/O error if a file system operation fails.
pub async fn take_back(data_folder: &Path, stray: &StrayFolder, partition: &PartitionFolder) -> io::Result<()> {
    rename(data_folder, &stray.name, &partition.name()).await.map(drop)
}

/// Durably renames a directory and returns whether it existed.
async fn rename(data_folder: &Path, from: &str, to: &str) -> io::Result<bool> {
    match fs::rename(&data_folder.join(from), &data_folder.join(to)).await {
        Err(error) if error.kind() == io::ErrorKind::NotFound => return Ok(false),
        renamed => renamed?,
    }
    fs::sync_dir(data_folder).await?;
    Ok(true)
}

/// Reads the topic id of a partition directory. Returns `None` if `partition.metadata` is missing or corrupt.
///
/// # Errors
/// Returns an I/O error if the file exists but cannot be read.
pub async fn topic_of(folder: &Path) -> io::Result<Option<TopicId>> {
    read_or_warn(&folder.join(PARTITION_FILE), decode_topic_id).await
}

/// The offset checkpoints of a log directory. They cover the partitions of all shards.
#[derive(Clone, Default, PartialEq, Eq, Debug)]
pub struct Checkpoints {
    /// The `Log::recovery_point` of each partition.
    pub recovery_points: OffsetCheckpoint,
    /// The `Log::log_start_offset` of each partition.
    pub log_starts: OffsetCheckpoint,
    /// The high watermark of each partition.
    pub high_watermarks: OffsetCheckpoint,
}

/// Renames a partition directory to a `-delete` name and then removes it. The log must not be open. `unique`
/// distinguishes repeated deletions of the same partition name.
///
/// # Errors
/// Returns an I/O error if the disk fails. The next startup removes what remains of a renamed directory.
pub async fn delete_partition(data_folder: &Path, partition: &PartitionFolder, unique: u64) -> io::Result<()> {
    let to = aside(partition, unique, DELETE_ENDING);
    if rename(data_folder, &partition.name(), &to).await? {
        fs::remove_dir_all(&data_folder.join(to)).await?;
    }
    Ok(())
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn partition_dir_names_match_kafka() {
        let folder = |topic: &str, partition| PartitionFolder {
            topic: topic.to_owned(),
            partition: PartitionIndex::new(partition),
        };
        assert_eq!(folder("a-b", 12).name(), "a-b-12");
        assert_eq!(PartitionFolder::parse("a-b-12"), Some(folder("a-b", 12)));
        assert_eq!(PartitionFolder::parse("__consumer_offsets-0"), Some(folder("__consumer_offsets", 0)));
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
            assert_eq!(PartitionFolder::parse(name), None, "{name}");
        }
    }

    #[test]
    fn stray_dir_name_encodes_partition_and_time() {
        let folder = PartitionFolder { topic: "t".repeat(249), partition: PartitionIndex::new(7) };
        for partition in [folder, PartitionFolder::parse("orders-0").unwrap()] {
            let name = aside(&partition, 0x0191_2345_6789, STRAY_ENDING);
            assert!(name.len() <= 255);
            let stray = StrayFolder::parse(&name).unwrap();
            assert_eq!(stray.since_ms, 0x0191_2345_6789);
            let next = PartitionFolder { partition: PartitionIndex::new(8), ..partition.clone() };
            assert!(stray.was(&partition) && !stray.was(&next));
        }
        assert_eq!(StrayFolder::parse("orders-0.00000000000000ff-delete"), None);
        assert_eq!(StrayFolder::parse("orders-stray"), None);
    }
}
