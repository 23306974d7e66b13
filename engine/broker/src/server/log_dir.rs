//! One of a broker's log directories: its lock, its checkpoint files and the clean shutdown marker.
//!
//! The directory is locked before any other thread starts. Checkpoint files that have changed are rewritten
//! periodically, and the marker is written last during shutdown.
//!
//! Invariants:
//! - Until every log has been opened, the checkpoint files keep their previous entries for the unopened logs.
//! - The marker is written only if every log was closed cleanly, by this process or by an earlier one.

use std::cell::Cell;
use std::io;
use std::path::Path;
use std::rc::Rc;
use std::sync::Arc;
use std::sync::atomic::Ordering;
use std::time::Duration;

use sakia_config::BrokerConfig;
use sakia_io::sync::select::{Either, either};
use sakia_io::{OneshotSender, Receiver, Sender, Signal, Task, sleep, timeout};
use sakia_log::checkpoint::{CleanShutdownMarker, OffsetCheckpoint};
use sakia_log::log_dir::{Checkpoints, LogDir};
use sakia_log::{RecoveryInfo, is_resource_exhausted};
use sakia_protocol::ids::{BrokerEpoch, Offset, PartitionIndex};
use sakia_replica::cluster::placement::HandoffLock;
use sakia_replica::replica_manager::messages::{ReplicaMessage, ShardCheckpoint};
use sakia_replica::shard::log_dir::{LogDirState, LogDirs};
use tracing::warn;

use super::error::ServerError;
use super::{disk_reserve, eviction};

/// Capacity of the queue of checkpoint requests. Shards wait when it is full. One write completes all queued requests.
pub(super) const MAX_CHECKPOINT_REQUESTS: usize = 256;

/// Delay before a checkpoint write is retried when the system is out of memory or disk space.
const CHECKPOINT_RETRY_BACKOFF: Duration = Duration::from_secs(1);

pub(super) struct BrokerLogDir {
    dir: LogDir,
    /// The position of the directory in `log.dirs`.
    pub(super) index: usize,
    dirs: Arc<LogDirs>,
    closing: Signal,
    has_recorded_failure: Cell<bool>,
}

impl BrokerLogDir {
    pub(super) fn new(dir: LogDir, index: usize, dirs: Arc<LogDirs>) -> Self {
        Self { dir, index, dirs, closing: Signal::new(), has_recorded_failure: Cell::new(false) }
    }

    pub(super) fn state(&self) -> &LogDirState {
        &self.dirs.all()[self.index]
    }

    /// Writes checkpoints and manages the free disk space until the directory fails or is closed. After a failure,
    /// makes the shards take the directory's partitions offline.
    pub(super) async fn run(
        self: Rc<Self>,
        config: Arc<BrokerConfig>,
        shards: Arc<[Sender<ReplicaMessage>]>,
        requests: Receiver<OneshotSender<()>>,
        handoff_lock: HandoffLock,
    ) {
        let eviction = async {
            if config.tiered_storage.enabled {
                eviction::run(self.state(), self.index, &shards).await;
            }
            std::future::pending::<()>().await;
        };
        let loops = either(
            self.run_checkpoint_loop(config.replica.checkpoint_interval, &shards, requests, &handoff_lock),
            either(disk_reserve::run(self.state(), config.log_dir_reserved_bytes), eviction),
        );
        either(self.state().wait_for_failure(), loops).await;
        if self.state().has_failed() {
            for shard in shards.iter() {
                let _ = shard.send(ReplicaMessage::LogDirFailed).await;
            }
            self.record_failure().await;
        }
    }

    /// Leaves the failure marker in a directory that has failed, if the drive still accepts it (R6).
    pub(super) async fn record_failure(&self) {
        if self.state().has_failed() && !self.has_recorded_failure.get() {
            match LogDir::write_failure_marker(self.dir.path()).await {
                Ok(()) => self.has_recorded_failure.set(true),
                Err(error) => {
                    let log_dir = self.dir.path().display();
                    warn!(%log_dir, %error, "failed to record the failure in the log directory");
                }
            }
        }
    }

    /// Writes the final checkpoints and then the clean shutdown marker.
    pub(super) async fn close(&self, state: &ShardCheckpoint, epoch: Option<BrokerEpoch>) -> io::Result<()> {
        self.dir.write_final_checkpoints(&checkpoints(state, self.state())).await?;
        if state.is_complete {
            self.dir.clear_failure_marker().await?;
        } else if self.dir.clean_shutdown().is_none() {
            if !self.state().at_startup.partitions.is_empty() {
                warn!("some logs were not opened before shutdown; the next start will recover them");
            }
            return Ok(());
        }
        // A process that never registered has changed nothing, so the previous marker's epoch is still valid.
        let previous_epoch = self.dir.clean_shutdown().and_then(|marker| marker.broker_epoch);
        CleanShutdownMarker { broker_epoch: epoch.or(previous_epoch) }.write(self.dir.path()).await
    }

    /// Writes the checkpoint files every `interval` and on request, until a shard stops or
    /// [`Self::stop_checkpoint_loop`] is called.
    ///
    /// A shard requests a checkpoint after truncating a log, because the recovery point must not be above the records
    /// that it writes next.
    async fn run_checkpoint_loop(
        &self,
        interval: Duration,
        shards: &[Sender<ReplicaMessage>],
        mut requests: Receiver<OneshotSender<()>>,
        handoff_lock: &HandoffLock,
    ) {
        let mut replies = Vec::new();
        loop {
            let due = async {
                // Requests that are left from a failed write are served without waiting for more.
                if replies.is_empty() {
                    let more = requests.recv_many(&mut replies, MAX_CHECKPOINT_REQUESTS);
                    let _ = timeout(interval, more).await;
                }
                let _no_handoff = handoff_lock.prevent_handoff().await;
                let deleted = self.state().deleted_dirs.load(Ordering::Acquire);
                Some((deleted, collect_checkpoints(shards, self.index).await?))
            };
            let Either::Left(Some((deleted, state))) = either(due, self.closing.wait()).await else { return };
            if let Err(error) = self.dir.write_checkpoints(&checkpoints(&state, self.state())).await {
                let is_disk_full = self.state().full.raise_on(&error);
                if is_disk_full || is_resource_exhausted(&error) {
                    // The existing files remain valid, because a truncated log waits for its checkpoint.
                    if !is_disk_full {
                        warn!(%error, "failed to write the checkpoint files; retrying");
                    }
                    sleep(CHECKPOINT_RETRY_BACKOFF).await;
                    continue;
                }
                // A log truncated below its checkpointed recovery point must not accept writes again.
                return self.dirs.fail(self.state(), &format_args!("failed to write the checkpoint files: {error}"));
            }
            self.state().deleted_dirs_checkpointed.store(deleted, Ordering::Release);
            for reply in replies.drain(..) {
                // The requester may have changed its role and stopped waiting.
                let _ = reply.send(());
            }
        }
    }

    /// Stops the checkpoint loop and drops the queued requests. Returns `false` if the directory has failed.
    ///
    /// Waits for a write in flight, which must not overlap or overwrite the final checkpoint.
    pub(super) async fn stop_checkpoint_loop(&self, checkpoint_task: Task<()>) -> bool {
        self.closing.raise();
        checkpoint_task.await;
        !self.state().has_failed()
    }
}

/// Opens and locks a log directory, so that only one process uses it.
pub(super) async fn lock(path: &Path) -> Result<LogDir, ServerError> {
    LogDir::open(path).await.map_err(|source| match source.kind() {
        io::ErrorKind::WouldBlock => ServerError::LogDirLocked { path: path.to_owned() },
        _ => ServerError::OpenLogDir { path: path.to_owned(), source },
    })
}

/// Collects the checkpoint entries of all shards. Returns `None` if a shard has stopped.
async fn collect_checkpoints(shards: &[Sender<ReplicaMessage>], log_dir: usize) -> Option<ShardCheckpoint> {
    let mut merged = ShardCheckpoint { entries: Vec::new(), is_complete: true };
    for shard in shards {
        merge_checkpoint(&mut merged, shard.request(|reply| ReplicaMessage::Checkpoint { log_dir, reply }).await?);
    }
    Some(merged)
}

pub(super) fn merge_checkpoint(merged: &mut ShardCheckpoint, more: ShardCheckpoint) {
    merged.entries.extend(more.entries);
    merged.is_complete &= more.is_complete;
}

/// Builds the three checkpoint files from the shards' entries and, for unopened logs, the entries read at startup.
fn checkpoints(state: &ShardCheckpoint, start: &LogDirState) -> Checkpoints {
    let mut files = Checkpoints::default();
    if !state.is_complete {
        for (dir, opening) in start.at_startup.partitions.iter().filter(|(dir, _)| start.has_original_dir(dir)) {
            let RecoveryInfo { recovery_point, log_start, high_watermark, .. } = *opening;
            let key = (dir.topic.clone(), dir.partition);
            set(&mut files.recovery_points, &key, recovery_point);
            set(&mut files.log_starts, &key, log_start);
            set(&mut files.high_watermarks, &key, high_watermark);
        }
    }
    for entry in &state.entries {
        let key = (entry.topic.clone(), entry.partition);
        set(&mut files.recovery_points, &key, Some(entry.recovery_point));
        set(&mut files.log_starts, &key, Some(entry.log_start_offset));
        set(&mut files.high_watermarks, &key, Some(entry.high_watermark));
    }
    files
}

fn set(file: &mut OffsetCheckpoint, key: &(String, PartitionIndex), offset: Option<Offset>) {
    if let Some(offset) = offset {
        file.offsets.insert(key.clone(), offset);
    }
}

#[cfg(test)]
mod tests {
    use sakia_io::sim::{DiskFault, World};
    use sakia_io::{Sender, TaskPriority, mailbox, spawn};
    use sakia_replica::replica_manager::messages::CheckpointEntry;
    use sakia_replica::shard::log_dir::LogDirContents;

    use super::*;
    use sakia_io::oneshot;
    use sakia_log::log_dir::PartitionDir;

    fn state(is_complete: bool) -> ShardCheckpoint {
        let entry = CheckpointEntry {
            topic: "opened".to_owned(),
            partition: PartitionIndex::new(0),
            recovery_point: Offset::new(70),
            log_start_offset: Offset::new(10),
            high_watermark: Offset::new(80),
        };
        ShardCheckpoint { entries: vec![entry], is_complete }
    }

    fn start() -> LogDirState {
        let opening = RecoveryInfo {
            recovery_point: Some(Offset::new(5)),
            log_start: Some(Offset::new(2)),
            high_watermark: Some(Offset::new(7)),
            ..RecoveryInfo::default()
        };
        let dir = |topic: &str| PartitionDir { topic: topic.to_owned(), partition: PartitionIndex::new(0) };
        let partitions = ["opened", "waiting"].map(|topic| (dir(topic), opening));
        let contents = LogDirContents { partitions: partitions.into(), ..LogDirContents::default() };
        LogDirState::with_contents("/data".into(), contents)
    }

    #[test]
    fn checkpoints_keep_entries_of_unopened_logs() {
        let offset = |file: &OffsetCheckpoint, topic: &str| {
            file.offsets.get(&(topic.to_owned(), PartitionIndex::new(0))).map(|offset| offset.get())
        };
        let early = checkpoints(&state(false), &start());
        assert_eq!(offset(&early.recovery_points, "waiting"), Some(5));
        assert_eq!(offset(&early.log_starts, "waiting"), Some(2));
        assert_eq!(offset(&early.high_watermarks, "waiting"), Some(7));
        assert_eq!(offset(&early.recovery_points, "opened"), Some(70));
        let complete = checkpoints(&state(true), &start());
        assert_eq!(offset(&complete.recovery_points, "waiting"), None, "the log no longer exists");
        assert_eq!(offset(&complete.high_watermarks, "opened"), Some(80));
    }

    /// Starts a checkpoint loop that writes only on request, with one shard that responds immediately.
    async fn start_checkpoint_loop() -> (Rc<BrokerLogDir>, Task<()>, Sender<OneshotSender<()>>) {
        let dir = lock(Path::new("/data")).await.unwrap();
        let log_dir = Rc::new(BrokerLogDir::new(dir, 0, LogDirs::new(vec![start()], Signal::new())));
        let (shard, mut inbox) = mailbox(1);
        let responder = async move {
            while let Some(ReplicaMessage::Checkpoint { reply, .. }) = inbox.recv().await {
                let _ = reply.send(state(true));
            }
        };
        spawn(TaskPriority::Foreground, responder).detach();
        let (requester, requests) = mailbox(1);
        let mut config = crate::server::shard_tests::test_config();
        config.replica.checkpoint_interval = Duration::from_hours(1);
        let checkpoint_task = spawn(
            TaskPriority::Foreground,
            log_dir.clone().run(config.into(), [shard].into(), requests, HandoffLock::default()),
        );
        (log_dir, checkpoint_task, requester)
    }

    #[test]
    fn checkpoint_request_completes_after_memory_exhaustion() {
        let world = World::new(1);
        let machine = world.machine("broker");
        // Error 12 is `ENOMEM`.
        machine.disk().fail_writes(DiskFault::next().on("checkpoint").with(12));
        let requester = async {
            let (_log_dir, _task, requester) = start_checkpoint_loop().await;
            let (reply, response) = oneshot();
            requester.send(reply).await.unwrap();
            timeout(Duration::from_mins(1), response).await
        };
        let responded = world.block_on(&machine, Duration::from_mins(2), requester).unwrap();
        assert_eq!(responded, Ok(Some(())));
    }

    #[test]
    fn stopping_the_checkpoint_loop_waits_for_a_write_in_flight() {
        let world = World::new(1);
        let machine = world.machine("broker");
        let disk = machine.disk();
        let closing = async move {
            let (log_dir, checkpoint_task, requester) = start_checkpoint_loop().await;
            disk.slow(Duration::from_millis(500));
            let (reply, response) = oneshot();
            requester.send(reply).await.unwrap();
            sleep(Duration::from_millis(200)).await;
            (log_dir.stop_checkpoint_loop(checkpoint_task).await, response.await)
        };
        let left = world.block_on(&machine, Duration::from_mins(1), closing).unwrap();
        assert_eq!(left, (true, Some(())), "all three files were written");
    }
}
