//! A shard's part in moving a partition to another shard or log directory. `cluster::placement` runs the steps in
//! order.

use std::cell::Cell;
use std::io;
use std::rc::Rc;
use std::time::Duration;

use sakia_config::internal_topics::{is_coordinator_topic, is_internal};
use sakia_io::{TaskPriority, now, sleep, spawn, timeout};
use sakia_log::{SwitchError, is_resource_exhausted};
use sakia_protocol::ids::TopicIdPartition;

use super::append::BlockedBatches;
use super::log_manager::LogManager;
use super::messages::respond_later;
use super::producer_order::ProducerOrderGuard;
use super::reconcile_queue::ReconcileQueue;
use super::registry::PartitionRegistry;
use super::target_role::TargetRole;
use crate::cluster::placement::messages::{LogCopy, LogCopyOutcome, MoveError, PartitionWork, PlacementUpdate};
use crate::partition::{DetachedPartition, Partition};
use crate::placement::Router;
use crate::shard::ShardContext;
use crate::shard::fetcher_updates::FetcherMessage;

/// How often a step checks whether the partition is ready.
const POLL_INTERVAL: Duration = Duration::from_micros(500);

/// How long a step waits for the checkpoint files of the destination, which cannot be written while it is full.
const CHECKPOINT_TIMEOUT: Duration = Duration::from_secs(5);

/// Drains partitions, detaches them from this shard, and attaches them again.
pub(super) struct PartitionMover {
    pub(super) context: Rc<ShardContext>,
    pub(super) placement: Rc<Router>,
    pub(super) partitions: Rc<PartitionRegistry>,
    pub(super) logs: Rc<LogManager>,
    pub(super) reconcile_queue: Rc<ReconcileQueue>,
    /// A partition stays while it has blocked or rejected batches, because neither moves with it.
    pub(super) blocked_batches: Rc<BlockedBatches>,
    pub(super) producer_order: Rc<ProducerOrderGuard>,
}

impl PartitionMover {
    pub(super) fn apply(self: &Rc<Self>, update: PlacementUpdate) {
        let mover = self.clone();
        match update {
            PlacementUpdate::Table(placement) => self.placement.update(placement),
            PlacementUpdate::Survey { reply } => drop(reply.send(self.survey())),
            PlacementUpdate::CopyLog { mut copy, bytes_max, reply } => {
                let step = async move {
                    let outcome = mover.copy_log(&mut copy, bytes_max).await;
                    drop(reply.send(Ok((copy, outcome))));
                };
                spawn(TaskPriority::Background, step).detach();
            }
            PlacementUpdate::WaitUntilIdle { key, limit, reply } => respond_later(reply, async move {
                mover.wait_until(key, limit, |partition| mover.is_idle(partition)).await.map(drop)
            }),
            PlacementUpdate::Pause { key, access, reply } => {
                self.placement.pause(key, access);
                respond_later(reply, async move { mover.placement.wait_for_earlier_requests().await });
            }
            PlacementUpdate::Drain { key, limit, reply } => respond_later(reply, async move {
                // A coordinator appends without passing the router, so it is unloaded until the pause ends.
                if mover.hosts_coordinator(&key) {
                    mover.partitions.listeners.notify(|listener| listener.on_resign_leadership(key));
                }
                // A follower keeps appending until it is detached.
                let is_drained = |partition: &Partition| !partition.is_leader() || mover.is_drained(partition);
                mover.wait_until(key, limit, is_drained).await.map(drop)
            }),
            PlacementUpdate::Detach { key, to, limit, reply } => respond_later(reply, async move {
                let detached = mover.detach_if(key, limit, |_| true).await?;
                mover.placement.assign(key, to);
                Ok(detached)
            }),
            PlacementUpdate::Attach(detached) => self.attach(*detached),
            PlacementUpdate::SwitchLogDir { mut copy, limit, reply } => respond_later(reply, async move {
                let outcome = mover.switch_log_dir(&mut copy, limit).await;
                Ok((copy, outcome))
            }),
            PlacementUpdate::Resume => {
                if let Some(key) = self.placement.resume().filter(|key| self.hosts_coordinator(key)) {
                    self.request_reconcile(key);
                }
            }
        }
    }

    fn hosts_coordinator(&self, key: &TopicIdPartition) -> bool {
        self.partitions.get(key).is_some_and(|partition| is_coordinator_topic(partition.topic()))
    }

    /// Returns the work counter of every partition on this shard.
    pub(super) fn survey(&self) -> Vec<PartitionWork> {
        let work_of = |partition: &Rc<Partition>| PartitionWork {
            key: partition.key(),
            is_leader: partition.is_leader(),
            is_movable: !is_internal(partition.topic()),
            work: partition.replica().work.get(),
        };
        self.partitions.ordered().values().map(work_of).collect()
    }

    async fn wait_until(
        &self,
        key: TopicIdPartition,
        limit: Duration,
        is_ready: impl Fn(&Partition) -> bool,
    ) -> Result<Rc<Partition>, MoveError> {
        let deadline = now() + limit;
        loop {
            let partition = self.partitions.get(&key).ok_or(MoveError::NotOpen)?;
            if self.context.lifecycle.is_shutting_down() {
                return Err(MoveError::ShuttingDown);
            } else if is_ready(&partition) {
                return Ok(partition);
            } else if now() >= deadline {
                return Err(MoveError::Busy);
            }
            sleep(POLL_INTERVAL).await;
        }
    }

    /// Returns whether nothing is in progress that pausing the requests would not end.
    fn is_idle(&self, partition: &Partition) -> bool {
        let key = partition.key();
        partition.is_background_idle()
            && !partition.log_dir().state().has_failed()
            && !self.reconcile_queue.is_pending(&key)
            && !self.producer_order.has_rejections(&key, now())
            && self.partitions.listeners.all(|listener| listener.is_ready_to_move(partition))
    }

    fn is_drained(&self, partition: &Partition) -> bool {
        partition.prepare_detach() && !self.blocked_batches.contains(&partition.key()) && self.is_idle(partition)
    }

    /// Removes a partition from this shard once it is drained and `is_ready` holds.
    async fn detach_if(
        &self,
        key: TopicIdPartition,
        limit: Duration,
        is_ready: impl Fn(&Partition) -> bool,
    ) -> Result<DetachedPartition, MoveError> {
        // The generation in which this move stopped the follower. Any later role is not the move's to restore.
        let stopped_in = Cell::new(None);
        let is_drained = |partition: &Partition| {
            if !partition.is_leader() && self.is_idle(partition) {
                partition.go_offline();
                stopped_in.set(Some(partition.generation()));
            }
            self.is_drained(partition) && is_ready(partition)
        };
        let partition = self.wait_until(key, limit, is_drained).await.inspect_err(|_| {
            let stopped =
                self.partitions.get(&key).filter(|partition| stopped_in.get() == Some(partition.generation()));
            if let Some(partition) = stopped.filter(|partition| partition.is_background_idle()) {
                self.resume_following(&partition);
            }
            self.request_reconcile(key);
        })?;
        self.partitions.listeners.notify(|listener| listener.on_partition_removing(&partition));
        let detached = DetachedPartition::detach(&partition);
        self.partitions.remove(&partition);
        self.logs.locations.remove(&key);
        Ok(detached)
    }

    /// Both shards have the same metadata, because the control thread publishes none during the handoff.
    fn attach(&self, detached: DetachedPartition) {
        let key = detached.key;
        let log_dir = self.logs.handles[detached.log_dir].clone();
        let topic = self.context.metadata.with_image(|image| image.topic(&key.topic_id).cloned());
        let config = self.context.metadata.topic_config(&topic.expect("a partition moves only while its topic exists"));
        self.placement.assign(key, self.context.shard_id);
        self.logs.locations.adopt(key, log_dir.index);
        let partition = detached.attach(self.context.clone(), self.partitions.hooks.clone(), config, log_dir);
        self.partitions.insert(&partition);
        self.resume_following(&partition);
        self.request_reconcile(key);
    }

    /// Makes a partition that a move has stopped a follower again, before any request reaches it.
    fn resume_following(&self, partition: &Rc<Partition>) {
        if let TargetRole::Follower { record, leader } = TargetRole::of(&partition.key(), &self.context) {
            self.context.fetcher_updates.push(partition.replica().fetch_set(leader), FetcherMessage::Resend);
            partition.become_follower(&record, leader);
        }
    }

    fn request_reconcile(&self, key: TopicIdPartition) {
        self.reconcile_queue.request(key, &TargetRole::of(&key, &self.context));
    }

    async fn copy_log(&self, copy: &mut LogCopy, bytes_max: usize) -> LogCopyOutcome {
        let destination = &self.logs.handles[copy.to];
        let Some(partition) = self.partitions.get(&copy.key).filter(|partition| partition.log_dir().index != copy.to)
        else {
            return LogCopyOutcome::NotNeeded;
        };
        if destination.state().has_failed() {
            return LogCopyOutcome::Failed(io::Error::other("the log directory is offline"));
        }
        let is_name_taken = destination.state().pending_strays().contains_key(copy.future.partition());
        if is_name_taken || destination.state().full.is_raised() {
            return LogCopyOutcome::Failed(io::ErrorKind::StorageFull.into());
        }
        // The checkpoint files must not keep an entry of an earlier log with this name.
        if !copy.future.is_copy_of(partition.log())
            && timeout(CHECKPOINT_TIMEOUT, destination.write_checkpoint()).await != Ok(true)
        {
            return LogCopyOutcome::Busy;
        }
        match copy.future.copy_from(partition.log(), bytes_max).await {
            Ok(step) => LogCopyOutcome::Copied(step),
            Err(error) if is_transient(&error) => LogCopyOutcome::Busy,
            Err(error) => LogCopyOutcome::Failed(error),
        }
    }

    /// Detaches a drained partition, completes its copy, and attaches the partition in whichever directory has its log.
    async fn switch_log_dir(&self, copy: &mut LogCopy, limit: Duration) -> LogCopyOutcome {
        let key = copy.key;
        let destination = self.logs.handles[copy.to].clone();
        let is_copied = |partition: &Partition| copy.future.is_copy_of(partition.log());
        let Ok(mut detached) = self.detach_if(key, limit, is_copied).await else { return LogCopyOutcome::Busy };
        // A reconciliation would open the log a second time, and the shard must not stop without it.
        self.reconcile_queue.start(key);
        let source = self.logs.handles[detached.log_dir].clone();
        let result = detached.switch_to(&mut copy.future, &destination).await;
        self.attach(detached);
        self.reconcile_queue.finish(&key);
        let (failed, error) = match result {
            Ok(()) => {
                source.state().on_dir_removed(copy.future.partition());
                spawn(TaskPriority::Background, async move { destination.write_checkpoint().await }).detach();
                return LogCopyOutcome::Switched;
            }
            Err(SwitchError::Aborted(error)) => return LogCopyOutcome::Failed(error),
            Err(error @ SwitchError::SourceFailed(_)) => (source, error),
            Err(error @ SwitchError::DestinationFailed(_)) => (destination, error),
        };
        self.logs.log_dirs.fail(failed.state(), &error);
        self.logs.on_log_dir_failed(&self.reconcile_queue);
        LogCopyOutcome::LogDirFailed
    }
}

/// Returns whether a copy can continue after `error`. Files vanish or shrink when the log deletes or truncates them.
fn is_transient(error: &io::Error) -> bool {
    matches!(error.kind(), io::ErrorKind::NotFound | io::ErrorKind::UnexpectedEof) || is_resource_exhausted(error)
}
