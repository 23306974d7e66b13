//! Gives each partition the role that the metadata assigns to it.
//!
//! Removals run first and one at a time, because a new topic may reuse the directory name of a deleted one. Role
//! changes run concurrently. When nothing is left, the shard publishes the metadata index that it has applied.
//!
//! A partition becomes leader only under an unfenced registration of this broker in the current image, so it never
//! leads in an epoch that was assigned to an earlier registration (R2). A removal waits only for the disk, so a task
//! that waits for its directory always gets it.

use std::rc::Rc;
use std::sync::Arc;
use std::sync::atomic::{AtomicI64, Ordering};

use sakia_config::internal_topics::wal_metadata_partition_of;
use sakia_io::{OneshotSender, TaskPriority, sleep, spawn};
use sakia_log::LogError;
use sakia_metadata::Image;
use sakia_metadata::image::PartitionImage;
use sakia_protocol::ids::{BrokerEpoch, BrokerId, LeaderEpoch, TopicIdPartition};
use tracing::error;

use super::ReplicaManager;
use crate::cluster::messages::ControlMessage;
use crate::partition::messages::FetcherMessage;
use crate::partition::{Partition, has_read_replicas};

/// The role that the metadata assigns to the local replica of a partition.
enum TargetRole {
    /// The topic was deleted, or this broker has neither a replica nor a read replica of the partition.
    Removed,
    /// The partition has no leader, this broker is its leader but is fenced, or a stand-in hosts this broker's
    /// partition of the WAL metadata topic.
    Offline,
    Leader {
        record: Box<PartitionImage>,
        broker_epoch: BrokerEpoch,
    },
    Follower {
        record: Box<PartitionImage>,
        leader: BrokerId,
    },
}

impl ReplicaManager {
    /// Reconciles queued partitions, and stores the index of each fully applied image in `applied_index`. Returns when
    /// the shard is stopping and no partition is being reconciled.
    pub(crate) async fn run_reconcile_loop(self: Rc<Self>, applied_index: Arc<AtomicI64>) {
        let (queue, lifecycle) = (&self.reconcile_queue, &self.context.lifecycle);
        loop {
            queue.wait().await;
            while !lifecycle.is_stopping() {
                if let Some(key) = queue.start_removal() {
                    self.clone().reconcile(key).await;
                } else if let Some(key) = queue.start_role_change() {
                    spawn(TaskPriority::Foreground, self.clone().reconcile(key)).detach();
                } else {
                    break;
                }
            }
            if lifecycle.is_stopping() {
                if !queue.has_work_in_progress() {
                    return;
                }
            } else if queue.is_idle() {
                let is_reported = !queue.has_data_loss() && self.unreported_failures.is_empty();
                if let Some(index) = self.metadata().index().filter(|_| is_reported) {
                    queue.set_caught_up();
                    applied_index.store(index.get(), Ordering::Release);
                }
                self.publish_role_gauges();
            }
        }
    }

    /// Reconciles a partition again although the metadata has not changed, for example after its recovery.
    pub(crate) fn request_reconcile(&self, key: TopicIdPartition) {
        self.queue_reconcile(key);
        self.reconcile_queue.wake();
    }

    /// Returns whether the metadata makes this broker the leader of a partition in `leader_epoch`.
    pub(crate) fn is_assigned_leader(&self, key: &TopicIdPartition, leader_epoch: LeaderEpoch) -> bool {
        matches!(self.target_role(key), TargetRole::Leader { record, .. } if record.leader_epoch == leader_epoch)
    }

    /// Queues a partition without waking the reconcile loop.
    pub(super) fn queue_reconcile(&self, key: TopicIdPartition) {
        match self.target_role(&key) {
            TargetRole::Removed => self.reconcile_queue.push_removal(key),
            _ => self.reconcile_queue.push_role_change(key),
        }
    }

    /// Responds once this shard no longer uses the partition's directory. Drops `reply` if the shard is stopping.
    pub(super) fn notify_when_released(&self, key: TopicIdPartition, reply: OneshotSender<()>) {
        if !self.context.lifecycle.is_stopping() {
            self.reconcile_queue.add_release_waiter(key, reply);
            self.notify_released();
        }
    }

    fn notify_released(&self) {
        self.reconcile_queue.notify_released(|key| self.partitions.borrow().contains_key(key));
    }

    async fn reconcile(self: Rc<Self>, key: TopicIdPartition) {
        let has_failed = self.check_replica_failure(key);
        let result = match self.target_role(&key) {
            TargetRole::Removed => self.remove_partition(key).await,
            // A retry or a recovery can request this after the partition has moved.
            _ if self.placement.owner(&key) != self.id => Ok(()),
            _ if has_failed => {
                self.close_offline_partition(key).await;
                Ok(())
            }
            TargetRole::Offline => {
                self.make_offline(key);
                Ok(())
            }
            TargetRole::Leader { record, broker_epoch } => self.make_leader(key, record, broker_epoch).await,
            TargetRole::Follower { record, leader } => self.make_follower(key, &record, leader).await,
        };
        self.reconcile_queue.clear_data_loss(&key);
        match result {
            Ok(()) => self.reconcile_queue.clear_failures(&key),
            Err(error) => self.on_reconcile_failed(key, &error),
        }
        if let Some(partition) = self.partition(&key) {
            self.update_totals(&partition);
        }
        self.reconcile_queue.finish(&key);
        self.notify_released();
        self.reconcile_queue.wake();
    }

    /// Makes a partition that a move has stopped a follower again, before any request reaches it.
    pub(super) fn resume_following(&self, partition: &Rc<Partition>) {
        if let TargetRole::Follower { record, leader } = self.target_role(&partition.key()) {
            self.context.fetcher_updates.push(leader, FetcherMessage::Resend);
            partition.become_follower(&record, leader);
        }
    }

    fn make_offline(&self, key: TopicIdPartition) {
        if let Some(partition) = self.partition(&key) {
            partition.go_offline();
            self.listeners.notify(|listener| listener.on_resign_leadership(key));
        }
    }

    async fn make_leader(
        self: &Rc<Self>,
        key: TopicIdPartition,
        record: Box<PartitionImage>,
        broker_epoch: BrokerEpoch,
    ) -> Result<(), LogError> {
        let Some(partition) = self.open_partition(key).await? else { return Ok(()) };
        partition.wait_for_truncation().await;
        if partition.is_recovering() {
            // The recovery requests another reconciliation when it ends.
        } else if !self.listeners.all(|listener| listener.is_ready_to_lead(&partition, &record)) {
            self.listeners.notify(|listener| listener.on_resign_leadership(key));
        } else if self.context.wal_hooks.needs_recovery(&partition, &record) {
            self.listeners.notify(|listener| listener.on_resign_leadership(key));
            self.context.wal_hooks.start_recovery(&partition, record);
        } else {
            partition.become_leader(&record, broker_epoch);
            self.listeners.notify(|listener| listener.on_become_leader(&partition, record.leader_epoch));
        }
        Ok(())
    }

    async fn make_follower(
        self: &Rc<Self>,
        key: TopicIdPartition,
        record: &PartitionImage,
        leader: BrokerId,
    ) -> Result<(), LogError> {
        let Some(partition) = self.open_partition(key).await? else { return Ok(()) };
        self.listeners.notify(|listener| listener.on_resign_leadership(key));
        partition.wait_for_truncation().await;
        if !partition.is_recovering() {
            partition.become_follower(record, leader);
        }
        Ok(())
    }

    /// Retries with backoff, unless the whole log directory has failed. Other partitions stay available, and an
    /// operator who repairs the files does not have to restart the broker.
    fn on_reconcile_failed(self: &Rc<Self>, key: TopicIdPartition, error: &LogError) {
        if self.context.lifecycle.is_stopping() {
            return;
        }
        if self.locations.failure(&key).is_some() {
            // The next attempt closes the replica and reports it as offline.
            return self.queue_reconcile(key);
        }
        let topic = self.with_image(|image| image.topic(&key.topic_id).map(|topic| topic.name.clone()));
        let (topic, partition) = (topic.unwrap_or_else(|| key.topic_id.to_string()), key.partition);
        let (attempts, retry_in) = self.reconcile_queue.record_failure(key);
        if matches!(error, LogError::DataLoss { .. }) {
            self.report_data_loss(key);
        }
        error!(topic, %partition, attempts, ?retry_in, %error, "failed to open or remove partition; retrying");
        let manager = self.clone();
        spawn(TaskPriority::Foreground, async move {
            sleep(retry_in).await;
            // A later attempt has either succeeded or scheduled its own retry.
            if manager.reconcile_queue.failed_attempts(&key) == attempts {
                manager.request_reconcile(key);
            }
        })
        .detach();
    }

    /// Makes the broker register again as one that may have lost records (R3). Until then the partition takes no role,
    /// and the shard reports no metadata as applied, so a starting broker stays fenced.
    fn report_data_loss(&self, key: TopicIdPartition) {
        self.reconcile_queue.record_data_loss(key);
        if let Some(broker_epoch) = self.metadata().broker_epoch() {
            // If the mailbox is full, the next attempt reports the loss again.
            let _ = self.control.try_send(ControlMessage::LogLost { broker_epoch });
        }
    }

    /// Returns whether the metadata assigns a replica or a read replica of the partition to this broker.
    pub(super) fn is_assigned(&self, key: &TopicIdPartition) -> bool {
        !matches!(self.target_role(key), TargetRole::Removed)
    }

    fn target_role(&self, key: &TopicIdPartition) -> TargetRole {
        let node_id = self.config.node_id;
        self.with_image(|image| {
            let Some(record) = image.partition(key) else { return TargetRole::Removed };
            if !record.replicas.contains(&node_id) && !self.has_read_replica_of(image, key) {
                let is_kept = wal_metadata_partition_of(image, node_id) == Some(*key);
                return if is_kept { TargetRole::Offline } else { TargetRole::Removed };
            }
            match (record.leader, self.metadata().unfenced_broker_epoch()) {
                (Some(leader), _) if leader != node_id => {
                    TargetRole::Follower { record: Box::new(record.clone()), leader }
                }
                (Some(_), Some(broker_epoch)) => TargetRole::Leader { record: Box::new(record.clone()), broker_epoch },
                _ => TargetRole::Offline,
            }
        })
    }

    fn has_read_replica_of(&self, image: &Image, key: &TopicIdPartition) -> bool {
        self.context.is_read_replica()
            && image
                .topic(&key.topic_id)
                .is_some_and(|topic| has_read_replicas(topic, &self.metadata().topic_config(topic)))
    }
}
