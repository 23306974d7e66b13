//! A shard's part in moving a partition to another shard. `cluster::placement` runs the steps in order.

use std::cell::Cell;
use std::rc::Rc;
use std::time::Duration;

use sakia_config::internal_topics::{is_coordinator_topic, is_internal};
use sakia_io::{TaskPriority, now, sleep, spawn};
use sakia_protocol::ids::TopicIdPartition;

use super::ReplicaManager;
use super::dispatch::respond_later;
use crate::cluster::placement::messages::{MoveError, PartitionWork, PlacementUpdate};
use crate::partition::{DetachedPartition, Partition};
use crate::placement::ShardId;

/// How often a step checks whether the partition is ready.
const POLL_INTERVAL: Duration = Duration::from_micros(500);

impl ReplicaManager {
    pub(super) fn apply_placement_update(self: &Rc<Self>, update: PlacementUpdate) {
        let manager = self.clone();
        match update {
            PlacementUpdate::Table(placement) => self.placement.update(placement),
            PlacementUpdate::Survey { reply } => drop(reply.send(self.survey())),
            PlacementUpdate::CopyLog { mut copy, bytes_max, reply } => {
                let step = async move {
                    let outcome = manager.copy_log(&mut copy, bytes_max).await;
                    drop(reply.send(Ok((copy, outcome))));
                };
                spawn(TaskPriority::Background, step).detach();
            }
            PlacementUpdate::WaitUntilIdle { key, limit, reply } => respond_later(reply, async move {
                manager.wait_until(key, limit, |partition| manager.is_idle(partition)).await.map(drop)
            }),
            PlacementUpdate::Pause { key, access, reply } => {
                self.placement.pause(key, access);
                respond_later(reply, async move { manager.placement.wait_for_earlier_requests().await });
            }
            PlacementUpdate::Drain { key, limit, reply } => respond_later(reply, async move {
                // A coordinator appends without passing the router, so it is unloaded until the pause ends.
                if manager.hosts_coordinator(&key) {
                    manager.listeners.notify(|listener| listener.on_resign_leadership(key));
                }
                // A follower keeps appending until it is detached.
                let is_drained = |partition: &Partition| !partition.is_leader() || manager.is_drained(partition);
                manager.wait_until(key, limit, is_drained).await.map(drop)
            }),
            PlacementUpdate::Detach { key, to, limit, reply } => {
                respond_later(reply, async move { manager.detach(key, to, limit).await });
            }
            PlacementUpdate::Attach(detached) => self.attach(*detached),
            PlacementUpdate::SwitchLogDir { mut copy, limit, reply } => respond_later(reply, async move {
                let outcome = manager.switch_log_dir(&mut copy, limit).await;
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
        self.partition(key).is_some_and(|partition| is_coordinator_topic(partition.topic()))
    }

    /// Returns the work counter of every partition on this shard.
    pub(super) fn survey(&self) -> Vec<PartitionWork> {
        let work_of = |partition: &Rc<Partition>| PartitionWork {
            key: partition.key(),
            is_leader: partition.is_leader(),
            is_movable: !is_internal(partition.topic()),
            work: partition.work(),
        };
        self.partitions.borrow().values().map(work_of).collect()
    }

    async fn wait_until(
        &self,
        key: TopicIdPartition,
        limit: Duration,
        is_ready: impl Fn(&Partition) -> bool,
    ) -> Result<Rc<Partition>, MoveError> {
        let deadline = now() + limit;
        loop {
            let partition = self.partition(&key).ok_or(MoveError::NotOpen)?;
            if self.is_shutting_down() {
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
            && self.listeners.all(|listener| listener.is_ready_to_move(partition))
    }

    fn is_drained(&self, partition: &Partition) -> bool {
        partition.prepare_detach() && !self.blocked_batches.contains(&partition.key()) && self.is_idle(partition)
    }

    async fn detach(
        self: &Rc<Self>,
        key: TopicIdPartition,
        to: ShardId,
        limit: Duration,
    ) -> Result<DetachedPartition, MoveError> {
        let detached = self.detach_if(key, limit, |_| true).await?;
        self.placement.assign(key, to);
        Ok(detached)
    }

    /// Removes a partition from this shard once it is drained and `is_ready` holds.
    pub(super) async fn detach_if(
        self: &Rc<Self>,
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
            let stopped = self.partition(&key).filter(|partition| stopped_in.get() == Some(partition.generation()));
            if let Some(partition) = stopped.filter(|partition| partition.is_background_idle()) {
                self.resume_following(&partition);
            }
            self.request_reconcile(key);
        })?;
        self.listeners.notify(|listener| listener.on_partition_removing(&partition));
        let detached = partition.detach();
        self.forget_partition(&partition);
        self.locations.remove(&key);
        Ok(detached)
    }

    /// Both shards have the same metadata, because the control thread publishes none during the handoff.
    pub(super) fn attach(self: &Rc<Self>, detached: DetachedPartition) {
        let (key, log_dir) = (detached.key, self.log_dir_handles[detached.log_dir].clone());
        let topic = self.with_image(|image| image.topic(&key.topic_id).cloned());
        let config = self.metadata().topic_config(&topic.expect("a partition moves only while its topic exists"));
        self.placement.assign(key, self.id);
        self.locations.adopt(key, log_dir.index);
        let partition = detached.attach(&self.context, config, log_dir);
        self.partitions.borrow_mut().insert(key, partition.clone());
        self.listeners.notify(|listener| listener.on_partition_added(&partition));
        self.resume_following(&partition);
        self.request_reconcile(key);
    }
}
