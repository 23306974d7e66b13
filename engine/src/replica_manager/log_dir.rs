//! Folders of partitions: from what the data folder says of a log to the open partition, and to its deletion.
//!
//! Path: `reconcile` finds a partition that belongs here → `open` → its log with what the last run left; it belongs here no longer → `remove`.
//!
//! Invariant: what the data folder said at the start is believed only of the log that it was said of: a name may have had another topic.

use std::collections::BTreeMap;
use std::io;
use std::path::PathBuf;
use std::rc::Rc;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, AtomicI64, AtomicU64, Ordering};

use sakia_config::TopicSettings;
use sakia_io::{oneshot, random_u64, wall_clock_ms};
use sakia_log::folder::{PartitionFolder, StrayFolder, delete_partition, set_aside, take_back, topic_of};
use sakia_log::{Log, LogError, Opening};
use sakia_protocol::ids::{Offset, PartitionKey};
use tracing::{info, warn};

use super::ReplicaManager;
use crate::partition::Partition;
use crate::replica_manager::messages::ReplicaMessage;

/// What is wrong with a tiered topic on a broker without the slow store.
const NO_TIER: &str =
    "the topic is tiered: set remote.log.storage.system.enable=true and remote.log.storage.url on this broker";

/// What the data folder said at start, and what its owners tell each other of it.
#[derive(Clone)]
pub struct FolderState {
    /// The folder.
    pub path: PathBuf,
    /// How each partition that has a folder is opened.
    pub partitions: Arc<BTreeMap<PartitionFolder, Opening>>,
    /// A write or sync in the folder has failed.
    pub has_failed: Arc<AtomicBool>,
    /// From this broker epoch on the controller knows that logs may lack what they held (R3).
    pub unclean_from: Arc<AtomicI64>,
    /// Folders of partitions that were deleted so far, and how many of these the checkpoint files hold no row of any more.
    pub deleted: Arc<AtomicU64>,
    /// See `deleted`.
    pub forgotten: Arc<AtomicU64>,
    /// Folders that an earlier run had set aside.
    pub strays: Arc<[StrayFolder]>,
}

impl FolderState {
    /// A folder that said nothing of any partition.
    #[must_use]
    pub fn new(path: PathBuf) -> Self {
        Self {
            path,
            partitions: Arc::default(),
            has_failed: Arc::default(),
            unclean_from: Arc::new(AtomicI64::new(i64::MAX)),
            // The files of the last run may hold rows of folders that are gone.
            deleted: Arc::new(AtomicU64::new(1)),
            forgotten: Arc::default(),
            strays: Arc::default(),
        }
    }
}

impl ReplicaManager {
    /// The partition, opened if it is not; `None` if its topic went meanwhile.
    pub(crate) async fn open(self: &Rc<Self>, key: PartitionKey) -> Result<Option<Rc<Partition>>, LogError> {
        let topic = self.with_image(|image| image.topic(&key.topic_id).cloned());
        let Some(topic) = topic else { return Ok(None) };
        if topic.is_tiered() && !self.remote_reader.is_set() {
            // Without the slow store the log would seem to start where this disk begins, and be taken for that by whoever leads later.
            let (file, what) = (self.folder.path.join(&topic.name), NO_TIER.to_owned());
            return Err(LogError::Unreadable { file, what });
        }
        let settings = self.topic_settings(&topic);
        if let Some(partition) = self.partition(&key) {
            partition.set_settings(self, settings);
            self.listeners.notify(|listener| listener.on_config_applied(&partition));
            return Ok(Some(partition));
        }
        let folder = PartitionFolder { topic: topic.name.clone(), partition: key.partition };
        let (log, opening) = self.open_log(&folder, key, &settings).await?;
        let high_watermark = opening.and_then(|opening| opening.high_watermark).unwrap_or(Offset::ZERO);
        let partition = Partition::new(self, key, &topic.name, settings, log, high_watermark);
        self.partitions.borrow_mut().insert(key, partition.clone());
        self.listeners.notify(|listener| listener.on_partition_added(&partition));
        if opening.is_none() {
            self.overwrite_last_owner(&folder).await?;
        }
        Ok(Some(partition))
    }

    /// Opens a log; also what the data folder said of it, if it said anything. A folder that an earlier topic of the same name
    /// left is set aside first; one that was set aside and is this topic's after all is taken back. What the data folder said
    /// at the start is true only for the log that it was said of.
    async fn open_log(
        self: &Rc<Self>,
        folder: &PartitionFolder,
        key: PartitionKey,
        settings: &TopicSettings,
    ) -> Result<(Log, Option<Opening>), LogError> {
        let path = self.folder.path.join(folder.name());
        let failed = |why| LogError::at_opening(&path, &why);
        let opening = match topic_of(&path).await.map_err(failed)? {
            Some(found) if found == key.topic_id => Some(self.opening(folder, key)),
            Some(found) => {
                self.wait_for_release(PartitionKey { topic_id: found, ..key }).await?;
                // Whoever deleted that topic here has deleted its folder too; else it was deleted behind this broker's back.
                if topic_of(&path).await.map_err(failed)?.is_some() {
                    warn!(folder = %path.display(), topic = %found, "setting aside what an earlier topic of this name left");
                    set_aside(&self.folder.path, folder, wall_clock_ms()).await.map_err(failed)?;
                    self.folder.deleted.fetch_add(1, Ordering::AcqRel);
                }
                None
            }
            None => {
                self.take_back(folder, key).await.map_err(failed)?;
                None
            }
        };
        let log = Log::open(
            &path,
            &folder.topic,
            key,
            self.log_settings(settings),
            self.arena.clone(),
            opening.unwrap_or_default(),
        )
        .await?;
        Ok((log, opening))
    }

    /// What the data folder says of a log. It is held to it only while the controller counts on it.
    fn opening(&self, folder: &PartitionFolder, key: PartitionKey) -> Opening {
        let opening = self.folder.partitions.get(folder).copied().unwrap_or_default();
        let unclean_from = self.folder.unclean_from.load(Ordering::Acquire);
        let is_believed = self.registration().is_some_and(|own| own.get() < unclean_from);
        Opening { is_counted_on: is_believed && self.may_be_elected(&key), ..opening }
    }

    /// The checkpoint files name partitions, not topics: before a log takes a role, what they say under its name must not be of
    /// an earlier owner of that name, or the next start would believe it of this log.
    async fn overwrite_last_owner(&self, folder: &PartitionFolder) -> Result<(), LogError> {
        let deleted = self.folder.deleted.load(Ordering::Acquire);
        let may_be_named =
            self.folder.forgotten.load(Ordering::Acquire) < deleted || self.folder.partitions.contains_key(folder);
        if may_be_named && !self.write_checkpoint().await { Err(LogError::Closed) } else { Ok(()) }
    }

    /// The cluster did not know this topic once, and knows it again: its controller had been restored from an old copy.
    async fn take_back(&self, folder: &PartitionFolder, key: PartitionKey) -> io::Result<()> {
        for stray in self.folder.strays.iter().filter(|stray| stray.was(folder)) {
            if topic_of(&self.folder.path.join(&stray.name)).await? == Some(key.topic_id) {
                warn!(folder = stray.name, "the cluster knows this topic again, taking its folder back");
                return take_back(&self.folder.path, stray, folder).await;
            }
        }
        Ok(())
    }

    /// Waits until the owner of an earlier topic's partition, here or on another shard, has let its folder go. Its removal was
    /// told before the topic that is opened here, and waits for an opening of that earlier partition at most: so a chain of
    /// waits leads to ever earlier topics, and ends.
    ///
    /// # Errors
    /// The owner ends, with the process.
    async fn wait_for_release(self: &Rc<Self>, key: PartitionKey) -> Result<(), LogError> {
        let (reply, released) = oneshot();
        let delivered = self.deliver(self.placement.owner(&key), ReplicaMessage::Release { key, reply }).await;
        if delivered && released.await.is_some() { Ok(()) } else { Err(LogError::Closed) }
    }

    async fn delete_folder(&self, folder: &PartitionFolder) -> Result<(), LogError> {
        let failed = |why| LogError::Offline(format!("deleting {} failed: {why}", folder.name()));
        delete_partition(&self.folder.path, folder, random_u64()).await.map_err(failed)
    }

    /// Stops a partition and deletes its folder: its topic is gone, or its replica was moved away.
    pub(crate) async fn remove(self: &Rc<Self>, key: PartitionKey) -> Result<(), LogError> {
        let Some(partition) = self.partition(&key) else { return Ok(()) };
        info!(topic = partition.topic(), partition = %key.partition, "deleting a partition");
        self.listeners.notify(|listener| listener.on_partition_removing(&partition));
        self.listeners.notify(|listener| listener.on_resign_leadership(key));
        partition.stop(self);
        partition.cut_ended().await;
        match partition.log().close().await {
            // What a failed disk keeps is deleted all the same, if it can be.
            Ok(()) | Err(LogError::Closed | LogError::Offline(_)) => {}
            Err(error) => return Err(error),
        }
        let folder = PartitionFolder { topic: partition.topic().to_owned(), partition: key.partition };
        self.delete_folder(&folder).await?;
        // Until here the folder is in use (`release`).
        self.partitions.borrow_mut().remove(&key);
        self.wal_hooks.partition_removed(&key);
        self.hide(&partition);
        self.listeners.notify(|listener| listener.on_partition_removed(&partition));
        self.folder.deleted.fetch_add(1, Ordering::AcqRel);
        Ok(())
    }
}
