//! The data folder of a broker process: what it said at the start, what it is to say, and the mark of a clean stop.
//!
//! Path: taken before any thread starts → its checkpoint files are replaced every so often → the mark is left at the very
//! end.
//!
//! Invariant: until every log was opened, the files go on saying what they said of the others; and the mark is left only
//! if what it claims holds for every log: closed by this process, or closed before and not touched since.

use std::collections::BTreeMap;
use std::io;
use std::rc::Rc;
use std::sync::Arc;
use std::sync::atomic::Ordering;
use std::time::Duration;

use sakia_config::Settings;
use sakia_io::sync::select::{Either, either};
use sakia_io::{Receiver, Reply, Sender, Signal, Task, oneshot, random_bytes, sleep, timeout};
use sakia_log::checkpoint::{FolderRole, OffsetCheckpoint};
use sakia_log::folder::{Checkpoints, DataFolder};
use sakia_log::{Opening, folder, is_want};
use sakia_protocol::ids::{BrokerEpoch, Offset, PartitionIndex, Uuid};
use tracing::{error, warn};

use super::{log_dir_owner as owner, take_folder};
use crate::cluster as broker;
use crate::replica_manager::FolderState;
use crate::replica_manager::messages::{ReplicaMessage, ShardCheckpoint};
use crate::server::STOP_LIMIT;

/// Requests for a checkpoint that wait. At the bound shards wait: one write answers all of them.
pub const CHECKPOINTS_ASKED: usize = 256;

/// Pause when the system has no file or no memory left for the checkpoints.
const WANT_PAUSE: Duration = Duration::from_secs(1);

/// The data folder, taken.
pub(super) struct Home {
    folder: DataFolder,
    /// What owner shards need to know of it.
    pub(super) state: FolderState,
    /// `directory.id`.
    pub(super) directory: Uuid,
    /// `cluster.id`; `None` for a new folder.
    pub(super) cluster_id: Option<String>,
    /// Raised when no more checkpoints are to be saved but the last ones.
    leaving: Signal,
}

impl Home {
    /// Takes the folder of a process.
    pub(super) async fn open(settings: &Settings) -> Result<Self, String> {
        let path = settings.folder.display();
        let unreadable = |why: io::Error| format!("cannot read the data folder {path}: {why}");
        let identity = owner::check(settings, FolderRole::Broker).await?;
        let folder = take_folder(&settings.folder).await?;
        let state = folder_state(&folder).await.map_err(unreadable)?;
        let (directory, cluster_id) = match identity {
            Some(identity) => (identity.directory, Some(identity.cluster)),
            None => (Uuid::from_bytes(random_bytes()), None),
        };
        Ok(Self { folder, state, directory, cluster_id, leaving: Signal::new() })
    }

    /// The kernel's boot id, as text.
    pub(super) fn boot_id(&self) -> Option<String> {
        self.folder.boot().map(|boot| boot.as_str().to_owned())
    }

    /// The broker epoch that stopped cleanly last (R3).
    pub(super) fn previous_epoch(&self) -> Option<BrokerEpoch> {
        self.folder.clean_stop().and_then(|mark| mark.broker_epoch)
    }

    /// Everything that makes the next start quick and the stop a clean one, the mark last. `None`: some shard did not say
    /// what it holds, so nothing is claimed.
    pub(super) async fn leave(&self, state: Option<ShardCheckpoint>, epoch: Option<BrokerEpoch>) -> io::Result<()> {
        let Some(state) = state else { return Ok(()) };
        self.write(&state).await?;
        if state.is_complete {
            self.folder.forget_failed().await?;
        } else if self.folder.clean_stop().is_none() {
            if !self.state.partitions.is_empty() {
                warn!("logs of an earlier run were not opened in this one; the next start recovers");
            }
            return Ok(());
        }
        // A process that was never registered changed nothing: the epoch that stopped cleanly before it still did.
        broker::leave_clean_stop(self.folder.path(), epoch.or(self.previous_epoch())).await
    }

    async fn write(&self, state: &ShardCheckpoint) -> io::Result<()> {
        self.folder.write_checkpoints(&checkpoints(state, &self.state)).await
    }

    /// Saves checkpoints every so often, and whenever a shard asks (a log was truncated: its recovery point must not stand
    /// above what is written there next). Ends when a shard does not answer any more, or with `end_saving`.
    pub(super) async fn save_for_ever(
        self: Rc<Self>,
        interval: Duration,
        shards: Arc<[Sender<ReplicaMessage>]>,
        failure: Signal,
        mut asked: Receiver<Reply<()>>,
    ) {
        let mut replies = Vec::new();
        loop {
            let due = async {
                // Who asked before a write that could not be made waits already.
                if replies.is_empty() {
                    let more = asked.recv_many(&mut replies, CHECKPOINTS_ASKED);
                    let _ = timeout(interval, more).await;
                }
                let deleted = self.state.deleted.load(Ordering::Acquire);
                Some((deleted, gather(&shards).await?))
            };
            let Either::Left(Some((deleted, state))) = either(due, self.leaving.wait()).await else { return };
            if let Err(why) = self.write(&state).await {
                if is_want(&why) {
                    // The files that stand are still true of the logs: whoever cut one waits.
                    warn!("checkpoints cannot be written for now, trying again: {why}");
                    sleep(WANT_PAUSE).await;
                    continue;
                }
                // A log that was cut below its recovery point must not grow again while the file says otherwise.
                error!("the log folder failed: checkpoints could not be written: {why}");
                self.state.has_failed.store(true, Ordering::Relaxed);
                failure.raise();
                return;
            }
            self.state.forgotten.store(deleted, Ordering::Release);
            for reply in replies.drain(..) {
                // Whoever asked may have lost its role meanwhile.
                let _ = reply.send(());
            }
        }
    }

    /// Ends `save_for_ever`, after a write that is under way: one that nobody waits for would end behind the last one, or in the midst of it.
    /// Whoever waits for a checkpoint gets none. `false`: the disk does not end the write.
    pub(super) async fn end_saving(&self, saving: Task<()>) -> bool {
        self.leaving.raise();
        let is_over = timeout(STOP_LIMIT, saving).await.is_ok();
        if !is_over {
            warn!("checkpoints could not be written in time; the next start recovers");
        }
        is_over
    }
}

async fn gather(shards: &[Sender<ReplicaMessage>]) -> Option<ShardCheckpoint> {
    let mut whole = ShardCheckpoint { rows: Vec::new(), is_complete: true };
    for shard in shards {
        let (reply, answer) = oneshot();
        shard.send(ReplicaMessage::Checkpoint { reply }).await.ok()?;
        join(&mut whole, answer.await?);
    }
    Some(whole)
}

/// What two shards hold together.
pub(super) fn join(whole: &mut ShardCheckpoint, more: ShardCheckpoint) {
    whole.rows.extend(more.rows);
    whole.is_complete &= more.is_complete;
}

/// The three files: what shards say, and of logs that are not opened yet what was said at the start. Pure.
fn checkpoints(state: &ShardCheckpoint, start: &FolderState) -> Checkpoints {
    let mut files = Checkpoints::default();
    if !state.is_complete {
        for (folder, opening) in start.partitions.iter() {
            let Opening { recovery_point, log_start, high_watermark, .. } = *opening;
            let key = (folder.topic.clone(), folder.partition);
            set(&mut files.recovery_points, &key, recovery_point);
            set(&mut files.log_starts, &key, log_start);
            set(&mut files.high_watermarks, &key, high_watermark);
        }
    }
    for row in &state.rows {
        let key = (row.topic.clone(), row.partition);
        set(&mut files.recovery_points, &key, Some(row.recovery_point));
        set(&mut files.log_starts, &key, Some(row.log_start));
        set(&mut files.high_watermarks, &key, Some(row.high_watermark));
    }
    files
}

fn set(file: &mut OffsetCheckpoint, key: &(String, PartitionIndex), offset: Option<Offset>) {
    if let Some(offset) = offset {
        file.offsets.insert(key.clone(), offset);
    }
}

async fn folder_state(folder: &DataFolder) -> io::Result<FolderState> {
    let mut partitions = BTreeMap::new();
    for partition in folder::partitions(folder.path()).await? {
        let opening = folder.opening(&partition);
        partitions.insert(partition, opening);
    }
    let strays = folder::strays(folder.path()).await?.into();
    Ok(FolderState { partitions: Arc::new(partitions), strays, ..FolderState::new(folder.path().to_owned()) })
}

#[cfg(test)]
mod tests {
    use std::path::Path;

    use sakia_io::sim::{Failing, World};
    use sakia_io::{Class, Sender, mailbox, spawn};

    use super::*;
    use crate::replica_manager::messages::CheckpointRow;
    use sakia_log::folder::PartitionFolder;

    fn state(is_complete: bool) -> ShardCheckpoint {
        let row = CheckpointRow {
            topic: "opened".to_owned(),
            partition: PartitionIndex::new(0),
            recovery_point: Offset::new(70),
            log_start: Offset::new(10),
            high_watermark: Offset::new(80),
        };
        ShardCheckpoint { rows: vec![row], is_complete }
    }

    fn start() -> FolderState {
        let opening = Opening {
            recovery_point: Some(Offset::new(5)),
            log_start: Some(Offset::new(2)),
            high_watermark: Some(Offset::new(7)),
            ..Opening::default()
        };
        let folder = |topic: &str| PartitionFolder { topic: topic.to_owned(), partition: PartitionIndex::new(0) };
        let partitions = ["opened", "waiting"].map(|topic| (folder(topic), opening));
        FolderState { partitions: Arc::new(partitions.into()), ..FolderState::new("/data".into()) }
    }

    #[test]
    fn what_was_known_of_a_log_that_is_not_opened_yet_stays_in_the_files() {
        let offset = |file: &OffsetCheckpoint, topic: &str| {
            file.offsets.get(&(topic.to_owned(), PartitionIndex::new(0))).map(|offset| offset.get())
        };
        let early = checkpoints(&state(false), &start());
        assert_eq!(offset(&early.recovery_points, "waiting"), Some(5));
        assert_eq!(offset(&early.log_starts, "waiting"), Some(2));
        assert_eq!(offset(&early.high_watermarks, "waiting"), Some(7));
        assert_eq!(offset(&early.recovery_points, "opened"), Some(70));
        let complete = checkpoints(&state(true), &start());
        assert_eq!(offset(&complete.recovery_points, "waiting"), None, "it has no log any more");
        assert_eq!(offset(&complete.high_watermarks, "opened"), Some(80));
    }

    /// A folder whose checkpoints are saved when somebody asks, of a shard that answers at once.
    async fn saved() -> (Rc<Home>, Task<()>, Sender<Reply<()>>) {
        let folder = take_folder(Path::new("/data")).await.unwrap();
        let leaving = Signal::new();
        let home = Rc::new(Home { folder, state: start(), directory: Uuid::ZERO, cluster_id: None, leaving });
        let (shard, mut inbox) = mailbox(1);
        let answering = async move {
            while let Some(ReplicaMessage::Checkpoint { reply }) = inbox.recv().await {
                let _ = reply.send(state(true));
            }
        };
        spawn(Class::Foreground, answering).detach();
        let (asks, asked) = mailbox(1);
        let hour = Duration::from_hours(1);
        let saving = spawn(Class::Foreground, home.clone().save_for_ever(hour, [shard].into(), Signal::new(), asked));
        (home, saving, asks)
    }

    #[test]
    fn who_asked_for_a_checkpoint_gets_it_as_soon_as_there_are_files_again() {
        let world = World::new(1);
        let machine = world.machine("broker");
        machine.disk().fail_writes(Failing::next().on("checkpoint").with(24));
        let asking = async {
            let (_home, _saving, asks) = saved().await;
            let (reply, answer) = oneshot();
            asks.send(reply).await.unwrap();
            timeout(Duration::from_mins(1), answer).await
        };
        let answered = world.block_on(&machine, Duration::from_mins(2), asking).unwrap();
        assert_eq!(answered, Ok(Some(())));
    }

    #[test]
    fn a_write_that_is_under_way_is_over_before_the_last_one() {
        let world = World::new(1);
        let machine = world.machine("broker");
        let disk = machine.disk();
        let leaving = async move {
            let (home, saving, asks) = saved().await;
            disk.slow(Duration::from_millis(500));
            let (reply, answer) = oneshot();
            asks.send(reply).await.unwrap();
            sleep(Duration::from_millis(200)).await;
            (home.end_saving(saving).await, answer.await)
        };
        let left = world.block_on(&machine, Duration::from_mins(1), leaving).unwrap();
        assert_eq!(left, (true, Some(())), "all three files were written");
    }
}
