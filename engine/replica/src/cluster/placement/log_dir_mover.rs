//! Moves replicas between log directories, one at a time. See docs/design/reassignment.md.
//!
//! The partition's shard copies the log in steps, which this task spaces out according to the throttle. When the copy
//! has caught up, the partition is paused as for a move between shards, and its shard switches to the copy.

use std::rc::Rc;
use std::time::Duration;

use sakia_io::{BLOCK, Backoff, sleep};
use sakia_log::FutureLog;
use sakia_log::log_dir::PartitionDir;
use sakia_protocol::ids::TopicIdPartition;
use tracing::{error, info, warn};

use super::PlacementManager;
use super::messages::{LogCopy, LogCopyOutcome, MoveError, PlacementUpdate};
use super::mover::HANDOFF_STEP_TIMEOUT;
use crate::placement::ShardId;

/// The dynamic broker config that limits the rate of copying.
const THROTTLE_KEY: &str = "replica.alter.log.dirs.io.max.bytes.per.second";

/// The maximum number of bytes that a shard copies in one step.
const STEP_BYTES_MAX: usize = 8 << 20;

/// How often a throttled move checks for a new rate and for its cancellation.
const THROTTLE_INTERVAL: Duration = Duration::from_millis(100);

/// The first and the longest delay after a failed attempt to switch, which may have paused the partition.
const RETRY_DELAY_MIN: Duration = Duration::from_millis(50);
const RETRY_DELAY_MAX: Duration = Duration::from_secs(5);

impl PlacementManager {
    /// Performs the requested moves until the task is dropped.
    pub(in crate::cluster) async fn run_log_dir_mover(self: Rc<Self>) {
        let moves = &self.context.log_dirs.moves;
        loop {
            let (key, to) = moves.next().await;
            let topic = self.context.image.borrow().topic(&key.topic_id).map(|topic| topic.name.clone());
            if let Some(topic) = topic
                && self.move_log(key, to, PartitionDir { topic, partition: key.partition }).await.is_err()
            {
                // A shard has stopped, so the process is exiting.
                return;
            }
            moves.finish(&key, to);
        }
    }

    /// Moves a log until it has arrived, has failed, or is no longer requested in the directory `to`.
    async fn move_log(&self, key: TopicIdPartition, to: usize, dir: PartitionDir) -> Result<(), MoveError> {
        let name = dir.name();
        let path = &self.context.log_dirs.all()[to].path;
        let mut copy = Box::new(LogCopy { key, to, future: FutureLog::new(path, dir) });
        let log_dir = path.display();
        let mut backoff = Backoff::new(RETRY_DELAY_MIN, RETRY_DELAY_MAX);
        while self.is_requested(&copy) {
            let mut outcome;
            (copy, outcome) = self.copy_step(copy).await?;
            self.context.log_dirs.moves.set_copied(&key, to, (copy.future.bytes(), copy.future.end_offset()));
            if let LogCopyOutcome::Copied(step) = outcome {
                // The switch copies whatever is appended during a wait, without the throttle. It must not follow one.
                if !self.throttle(&copy, step.bytes).await && step.is_caught_up && self.is_requested(&copy) {
                    (copy, outcome) = self.switch_log_dir(copy).await?;
                }
            }
            match outcome {
                LogCopyOutcome::Copied(_) => {}
                LogCopyOutcome::Busy => sleep(backoff.next_delay()).await,
                LogCopyOutcome::Switched => {
                    info!(partition = name, %log_dir, "moved replica to another log directory");
                    return Ok(());
                }
                LogCopyOutcome::LogDirFailed => return Ok(()),
                LogCopyOutcome::NotNeeded => break,
                LogCopyOutcome::Failed(error) => {
                    error!(partition = name, %log_dir, %error, "failed to move replica; it stays in its log directory");
                    break;
                }
            }
        }
        if let Err(error) = copy.future.remove().await {
            warn!(partition = name, %log_dir, %error, "failed to delete a partial copy; the next start will delete it");
        }
        Ok(())
    }

    fn is_requested(&self, copy: &LogCopy) -> bool {
        self.context.log_dirs.moves.get(&copy.key).is_some_and(|requested| requested.to == copy.to)
    }

    /// Returns the number of bytes that may be copied per [`THROTTLE_INTERVAL`].
    fn bytes_per_interval(&self) -> usize {
        let image = self.context.image.borrow();
        let rate =
            image.broker_config(self.context.broker_id(), THROTTLE_KEY).and_then(|rate| rate.trim().parse().ok());
        let bytes = rate.map_or(u128::MAX, |rate: u64| u128::from(rate) * THROTTLE_INTERVAL.as_millis() / 1000);
        usize::try_from(bytes).unwrap_or(usize::MAX).max(1)
    }

    /// Waits until the throttle has allowed `bytes`. Returns whether that took longer than one interval.
    async fn throttle(&self, copy: &LogCopy, mut bytes: usize) -> bool {
        let mut has_waited_long = false;
        while bytes > self.bytes_per_interval() && self.is_requested(copy) {
            bytes -= self.bytes_per_interval();
            has_waited_long = true;
            sleep(THROTTLE_INTERVAL).await;
        }
        let to_f64 = |bytes: usize| f64::from(u32::try_from(bytes).unwrap_or(u32::MAX));
        let share = to_f64(bytes) / to_f64(self.bytes_per_interval());
        sleep(THROTTLE_INTERVAL.mul_f64(share.min(1.0))).await;
        has_waited_long
    }

    async fn copy_step(&self, copy: Box<LogCopy>) -> Result<(Box<LogCopy>, LogCopyOutcome), MoveError> {
        let _moving = self.move_lock.lock().await;
        let owner = self.owner(&copy);
        let bytes_max = self.bytes_per_interval().clamp(BLOCK, STEP_BYTES_MAX);
        self.call(owner, |reply| PlacementUpdate::CopyLog { copy, bytes_max, reply }).await
    }

    async fn switch_log_dir(&self, copy: Box<LogCopy>) -> Result<(Box<LogCopy>, LogCopyOutcome), MoveError> {
        let _moving = self.move_lock.lock().await;
        let key = copy.key;
        let owner = self.owner(&copy);
        let limit = HANDOFF_STEP_TIMEOUT;
        if self.call(owner, |reply| PlacementUpdate::WaitUntilIdle { key, limit, reply }).await.is_err() {
            return Ok((copy, LogCopyOutcome::Busy));
        }
        let result = match self.pause_and_drain(key, owner).await {
            Ok(_handoff) => self.call(owner, |reply| PlacementUpdate::SwitchLogDir { copy, limit, reply }).await,
            Err(_) => Ok((copy, LogCopyOutcome::Busy)),
        };
        self.broadcast(|| PlacementUpdate::Resume).await;
        result
    }

    fn owner(&self, copy: &LogCopy) -> ShardId {
        self.placement.borrow().owner(&copy.key)
    }
}
