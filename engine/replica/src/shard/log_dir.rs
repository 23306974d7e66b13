//! The broker's log directories: the state that all threads share, and each shard's handle to a directory.
//!
//! A directory that has failed stays offline until the process exits (R6). The broker stops when none is left.

use std::collections::{BTreeMap, BTreeSet};
use std::fmt::Display;
use std::path::PathBuf;
use std::rc::Rc;
use std::sync::atomic::{AtomicBool, AtomicI64, AtomicU64, AtomicUsize, Ordering};
use std::sync::{Arc, Mutex, MutexGuard, PoisonError};

use sakia_io::{OneshotSender, Sender, Signal, oneshot};
use sakia_log::checkpoint::MetadataCheckpoint;
use sakia_log::inventory::{self, Inventory};
use sakia_log::log_dir::{PartitionDir, StrayDir};
use sakia_log::{DiskFullFlag, Journal, JournalRegistry, LogError, RecoveryInfo};
use sakia_protocol::ids::{BrokerEpoch, MetadataIndex, TopicId, TopicIdPartition, Uuid};
use tracing::{error, warn};

use super::log_dir_moves::LogDirMoves;

/// What a log directory was when the process started.
#[derive(Clone, Copy, PartialEq, Eq, Debug, Default)]
pub enum LogDirOrigin {
    /// The directory had no `meta.properties`.
    #[default]
    New,
    /// An earlier process of this broker has used the directory.
    Existing,
    /// The directory could not be opened, so its contents are unknown.
    Unreadable,
}

/// The contents of a log directory when the process started.
#[derive(Default)]
pub struct LogDirContents {
    pub origin: LogDirOrigin,
    /// `directory.id`, or zero if the directory is unreadable.
    pub directory_id: Uuid,
    /// The size of the file system, if it reports one.
    pub total_bytes: Option<u64>,
    /// Whether the file system may have been mounted again since an earlier process used the directory.
    pub may_be_remounted: bool,
    /// The broker epoch since which the directory is known to have kept all writes of earlier processes.
    pub intact_since: Option<BrokerEpoch>,
    /// The contents of `metadata-seen`.
    pub metadata_checkpoint: Option<MetadataCheckpoint>,
    /// How to recover each partition directory.
    pub partitions: BTreeMap<PartitionDir, RecoveryInfo>,
    /// The topic id of each partition directory that has a valid `partition.metadata`.
    pub topic_ids: BTreeMap<PartitionDir, TopicId>,
    /// What the directory knows about the logs in all directories.
    pub inventory: Inventory,
    /// The directories that an earlier process marked as stray, by topic id.
    pub strays: BTreeMap<TopicId, Vec<StrayDir>>,
}

/// What happens to a partition directory that no longer belongs to this broker.
#[derive(Clone, Copy)]
pub(crate) enum StrayAction {
    Delete,
    /// The directory is renamed, and deleted later.
    Mark,
}

/// The state that all threads share about one log directory.
pub struct LogDirState {
    pub path: PathBuf,
    pub at_startup: LogDirContents,
    /// The number of partitions that the shards have assigned to the directory.
    pub(crate) partition_count: AtomicUsize,
    /// The number of partition directories that have been deleted.
    pub deleted_dirs: AtomicU64,
    /// The partition directories in `at_startup` that have been deleted or moved since.
    removed_since_startup: Mutex<BTreeSet<PartitionDir>>,
    pending_strays: Mutex<BTreeMap<PartitionDir, StrayAction>>,
    /// How many of the deleted directories no longer have entries in the checkpoint files.
    pub deleted_dirs_checkpointed: AtomicU64,
    /// Raised while the directory has no space. `partition::disk_space` decides what is appended meanwhile.
    pub full: DiskFullFlag,
    /// While the directory is full, the part of the released reserve that is not kept for freeing space.
    pub spare_bytes: AtomicU64,
    pub(crate) journals: JournalRegistry,
    has_failed: AtomicBool,
    /// Wakes the control thread when the directory has failed.
    failed: Signal,
}

impl LogDirState {
    pub fn new(path: PathBuf) -> Self {
        Self::with_contents(path, LogDirContents::default())
    }

    /// Returns the state of a log directory that has just been read.
    pub fn with_contents(path: PathBuf, at_startup: LogDirContents) -> Self {
        Self {
            path,
            has_failed: AtomicBool::new(at_startup.origin == LogDirOrigin::Unreadable),
            at_startup,
            partition_count: AtomicUsize::new(0),
            // The checkpoint files of the previous process may have entries for directories that no longer exist.
            deleted_dirs: AtomicU64::new(1),
            deleted_dirs_checkpointed: AtomicU64::new(0),
            removed_since_startup: Mutex::default(),
            pending_strays: Mutex::default(),
            journals: JournalRegistry::default(),
            full: DiskFullFlag::default(),
            spare_bytes: AtomicU64::new(0),
            failed: Signal::new(),
        }
    }

    /// Records that a partition directory has been deleted, renamed or moved to another log directory.
    pub(crate) fn on_dir_removed(&self, dir: &PartitionDir) {
        self.deleted_dirs.fetch_add(1, Ordering::AcqRel);
        if self.at_startup.partitions.contains_key(dir) {
            self.removed_since_startup.lock().unwrap_or_else(PoisonError::into_inner).insert(dir.clone());
        }
    }

    /// Returns the stray directories that a full disk has left under their live names. Only the control thread changes
    /// the map, and no shard may put a log under such a name.
    pub(crate) fn pending_strays(&self) -> MutexGuard<'_, BTreeMap<PartitionDir, StrayAction>> {
        self.pending_strays.lock().unwrap_or_else(PoisonError::into_inner)
    }

    /// Returns whether a partition directory existed at startup and has not been removed since.
    pub fn has_original_dir(&self, dir: &PartitionDir) -> bool {
        self.at_startup.partitions.contains_key(dir)
            && !self.removed_since_startup.lock().unwrap_or_else(PoisonError::into_inner).contains(dir)
    }

    pub(crate) fn has_spare_bytes(&self) -> bool {
        self.spare_bytes.load(Ordering::Relaxed) > 0
    }

    /// Takes `bytes` from [`Self::spare_bytes`], or all that remain. Returns `false` if there were none.
    pub(crate) fn try_take_spare_bytes(&self, bytes: u64) -> bool {
        let take = |spare: u64| (spare > 0).then(|| spare.saturating_sub(bytes));
        self.spare_bytes.fetch_update(Ordering::Relaxed, Ordering::Relaxed, take).is_ok()
    }

    pub fn has_failed(&self) -> bool {
        self.has_failed.load(Ordering::SeqCst)
    }

    /// Waits until the directory has failed. Only one task may wait.
    pub async fn wait_for_failure(&self) {
        while !self.has_failed() {
            self.failed.wait().await;
        }
    }
}

/// All log directories of the broker, in the order of `log.dirs`.
pub struct LogDirs {
    dirs: Vec<LogDirState>,
    /// The first broker epoch in which the controller knows that logs may have lost records. Shards may repair such
    /// logs from this epoch on (R3).
    pub(crate) first_unclean_broker_epoch: AtomicI64,
    has_found_data_loss: AtomicBool,
    pub moves: LogDirMoves,
    /// Stops the process when raised.
    fatal_error: Signal,
}

impl LogDirs {
    /// Combines the directories. `fatal_error` is raised when the last of them fails.
    pub fn new(dirs: Vec<LogDirState>, fatal_error: Signal) -> Arc<Self> {
        Arc::new(Self {
            dirs,
            first_unclean_broker_epoch: AtomicI64::new(i64::MAX),
            has_found_data_loss: AtomicBool::new(false),
            moves: LogDirMoves::default(),
            fatal_error,
        })
    }

    pub(crate) fn on_data_loss(&self) {
        self.has_found_data_loss.store(true, Ordering::Release);
    }

    /// Returns whether any log has been found to lack records that no crash explains (R3).
    pub(crate) fn has_found_data_loss(&self) -> bool {
        self.has_found_data_loss.load(Ordering::Acquire)
    }

    /// Returns all directories, including the failed ones.
    pub fn all(&self) -> &[LogDirState] {
        &self.dirs
    }

    /// Returns the directories that have not failed.
    pub fn online(&self) -> impl Iterator<Item = &LogDirState> {
        self.dirs.iter().filter(|dir| !dir.has_failed())
    }

    /// Returns whether the inventories show that no earlier process has left a log for the replica, except perhaps a
    /// stray one (R3).
    pub(crate) fn has_never_had_log(&self, key: &TopicIdPartition) -> bool {
        self.dirs.iter().all(|dir| dir.at_startup.inventory.rules_out(key))
    }

    /// Returns the latest generation of a replica's log that any directory knew of at startup.
    pub(crate) fn latest_generation(&self, key: &TopicIdPartition) -> u64 {
        self.dirs.iter().map(|dir| dir.at_startup.inventory.generation(key)).max().unwrap_or(0)
    }

    /// Returns whether `dir` had a log of the replica at startup that the broker had replaced while `dir` was missing.
    ///
    /// The generation alone decides, because such a log is kept and only stops counting as a complete copy. The choice
    /// between two logs at startup (`has_newer_log`) needs more evidence.
    pub(crate) fn is_superseded(&self, dir: &LogDirState, key: &TopicIdPartition, name: &PartitionDir) -> bool {
        // A new directory has no generations. If it has a log, an operator has moved the current one there.
        dir.at_startup.origin == LogDirOrigin::Existing
            && dir.at_startup.topic_ids.get(name) == Some(&key.topic_id)
            && dir.at_startup.inventory.generation(key) < self.latest_generation(key)
    }

    /// Returns the position of the log directory with a stray log of the replica, and that log's directory.
    ///
    /// Returns `None` if the replica may have had another log since, because the stray one would then lack acknowledged
    /// records (R3).
    pub(crate) fn restorable_stray(&self, key: &TopicIdPartition, name: &PartitionDir) -> Option<(usize, &StrayDir)> {
        if !self.has_never_had_log(key) {
            return None;
        }
        self.dirs.iter().enumerate().find_map(|(index, dir)| {
            let strays = dir.at_startup.strays.get(&key.topic_id)?;
            Some((index, strays.iter().find(|stray| stray.belongs_to(name))?))
        })
    }

    /// Records that the log in `owner` is the replica's current one from the metadata at `index` on. If that fails, the
    /// next start lists the log.
    pub(crate) async fn add_to_inventory(&self, owner: &LogDirState, key: TopicIdPartition, index: MetadataIndex) {
        let may_have_listed = |LogDirState { at_startup, .. }: &LogDirState| {
            at_startup.origin == LogDirOrigin::Existing && !at_startup.inventory.rules_out(&key)
        };
        let latest = self.latest_generation(&key);
        let generation = if self.dirs.iter().any(may_have_listed) {
            // The metadata index can go backwards when a controller is restored from an older copy.
            index.get().cast_unsigned().max(latest + 1)
        } else {
            latest
        };
        // The owner comes first, because a later generation in another directory would supersede its log.
        for dir in [owner].into_iter().chain(self.online().filter(|dir| dir.path != owner.path)) {
            if let Err(error) = inventory::add(&dir.path, self.dirs.len(), key, generation).await {
                warn!(log_dir = %dir.path.display(), partition = %key, %error, "failed to add a log to the inventory");
                if dir.path == owner.path {
                    return;
                }
            }
        }
    }

    /// Removes a deleted log from the inventories.
    pub(crate) async fn remove_from_inventory(self: Arc<Self>, key: TopicIdPartition) {
        for dir in self.online() {
            // An entry that remains does no harm, and the next start removes it.
            let _ = inventory::remove(&dir.path, key).await;
        }
    }

    /// Takes one of the directories offline, and stops the process if it was the last one (R6).
    pub fn fail(&self, dir: &LogDirState, reason: &dyn Display) {
        if dir.has_failed.swap(true, Ordering::SeqCst) {
            return;
        }
        let log_dir = dir.path.display();
        if self.online().next().is_none() {
            error!(%log_dir, %reason, "log directory failed; stopping the broker");
            self.fatal_error.raise();
        } else {
            error!(
                %log_dir, %reason,
                "log directory failed; its partitions are offline until the drive is repaired or replaced and the \
                 broker is restarted"
            );
        }
        dir.failed.raise();
    }
}

/// What the partitions of one shard in one log directory share.
pub struct LogDirHandle {
    /// The position of the directory in `log.dirs`.
    pub(crate) index: usize,
    pub(crate) journal: Rc<Journal>,
    dirs: Arc<LogDirs>,
    /// Requests that the directory's checkpoint files be written.
    checkpoint_requests: Sender<OneshotSender<()>>,
}

impl LogDirHandle {
    pub(crate) fn new(
        index: usize,
        journal: Rc<Journal>,
        dirs: Arc<LogDirs>,
        checkpoint_requests: Sender<OneshotSender<()>>,
    ) -> Self {
        Self { index, journal, dirs, checkpoint_requests }
    }

    pub(crate) fn state(&self) -> &LogDirState {
        &self.dirs.all()[self.index]
    }

    /// Writes the checkpoint files now. Returns `false` if the directory fails or the process stops first.
    pub async fn write_checkpoint(&self) -> bool {
        let (reply, written) = oneshot();
        self.checkpoint_requests.send(reply).await.is_ok() && written.await.is_some()
    }

    /// Reports a log error, and takes the directory offline if a write or sync has failed (R6).
    pub(crate) fn report_error(&self, key: TopicIdPartition, error: &LogError) {
        match error {
            LogError::Closed => {}
            LogError::DiskFull(_) => self.state().full.raise(),
            LogError::Offline(reason) => self.dirs.fail(self.state(), reason),
            _ => warn!(partition = %key, %error, "log operation failed"),
        }
    }
}
