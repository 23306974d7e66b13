//! Applies metadata updates from the control thread, and gives each partition the role that the metadata assigns to it.
//!
//! Updates are applied synchronously and in order. They queue the affected partitions for *reconciliation*, which is
//! asynchronous because a log may have to be opened.
//!
//! Removals run first and one at a time, because a new topic may reuse the directory name of a deleted one. A removal
//! waits only for the rename of the directory, so a task that waits for that name always gets it. Role changes run
//! concurrently. When nothing is left, the shard publishes the metadata index that it has applied.

use std::collections::BTreeSet;
use std::rc::Rc;
use std::sync::Arc;
use std::sync::atomic::{AtomicI64, Ordering};
use std::time::Duration;

use sakia_io::{OneshotSender, TaskPriority, maybe_yield, poll_disk_progress, sleep, spawn};
use sakia_log::LogError;
use sakia_metadata::event::ConfigsSet;
use sakia_metadata::image::{ConfigResource, PartitionImage, WalAck};
use sakia_metadata::{Event, Image};
use sakia_protocol::ids::{BrokerEpoch, BrokerId, LeaderEpoch, MetadataIndex, TopicIdPartition};
use tracing::error;

use super::messages::ReplicaMessage;
use super::target_role::TargetRole;
use super::{ReplicaListener, ReplicaManager};
use crate::cluster::messages::{ClusterUpdate, ControlMessage};
use crate::partition::Partition;

/// How often a shard that is giving up its leaderships checks whether they have drained.
const DRAIN_POLL_INTERVAL: Duration = Duration::from_millis(5);

impl ReplicaManager {
    pub fn apply_cluster_update(self: &Rc<Self>, update: ClusterUpdate) {
        match update {
            ClusterUpdate::Image { index, image } => self.apply_image(index, &image),
            ClusterUpdate::Delta { index, events } => self.apply_delta(index, &events),
            ClusterUpdate::Barrier { reply } => {
                let _ = reply.send(());
            }
            ClusterUpdate::PauseAndDrain { reply } => self.transfer_all_leaderships(reply),
            ClusterUpdate::CheckProgress { unfenced_at, is_heartbeat_failing, cut_off, reply } => {
                self.context.metadata.is_heartbeat_failing.set(is_heartbeat_failing);
                if self.context.metadata.set_cut_off(cut_off) {
                    self.partitions().iter().for_each(|partition| partition.replica().on_cut_off_changed());
                }
                self.context.unfenced_at.set(unfenced_at);
                if let Some(unfenced_at) = unfenced_at {
                    self.context.uploads.bucket.record_unsealed(unfenced_at);
                }
                // The control thread stops waiting when the process is exiting.
                let _ = reply.send(poll_disk_progress());
            }
            ClusterUpdate::Placement(update) => self.mover.apply(update),
            ClusterUpdate::Resume => {
                self.context.lifecycle.end_leadership_transfer();
                // The replicas that were taken over have not followed their new leaders yet.
                self.queue_owned(self.keys_in_image());
                self.reconcile_queue.wake();
            }
        }
    }

    fn apply_image(&self, index: MetadataIndex, image: &Image) {
        let is_first = self.metadata().index().is_none();
        let previous = self.metadata().replace_image(index, image.clone());
        self.update_broker_config();
        if is_first {
            self.logs.locate_existing_logs(image, |key| self.should_host(key));
        }
        let deleted = previous.topics().filter(|topic| image.topic(&topic.id).is_none());
        self.on_topics_deleted(deleted.map(|topic| topic.name.clone()).collect());
        for topic in image.topics() {
            if previous.topic(&topic.id).is_none_or(|known| known.partitions.len() != topic.partitions.len()) {
                self.on_topic_changed(&topic.name);
            }
        }
        self.queue_owned(self.keys_in_image().into_iter().chain(self.logs.locations.keys()));
        self.on_brokers_changed();
        self.partitions.listeners.notify(ReplicaListener::on_topic_configs_changed);
        self.reconcile_queue.wake();
    }

    fn apply_delta(&self, index: MetadataIndex, events: &[Event]) {
        let synced_coordinator_topics = self.metadata().syncs_coordinator_topics();
        let mut deleted = BTreeSet::new();
        for event in events {
            // A deletion's partitions are only in the old image, and a creation's only in the new one.
            let affected_before = self.affected_partitions(event);
            self.metadata().apply(index, event);
            match event {
                Event::TopicCreated(event) => self.on_topic_changed(&event.topic.name),
                Event::PartitionsAdded(event) => {
                    if let Some(topic) = self.metadata().topic_name(&event.topic_id) {
                        self.on_topic_changed(&topic);
                    }
                }
                Event::TopicDeleted(event) => {
                    deleted.insert(event.name.clone());
                }
                Event::ConfigsSet(ConfigsSet { resource: ConfigResource::Topic(_), .. }) => {
                    self.partitions.listeners.notify(ReplicaListener::on_topic_configs_changed);
                }
                Event::ConfigsSet(ConfigsSet {
                    resource: ConfigResource::Cluster | ConfigResource::Broker(_), ..
                })
                | Event::BrokerRemoved(_) => self.update_broker_config(),
                Event::LeaderTransferRequested(request) => {
                    if let Some(partition) = self.partition(&request.key) {
                        partition.with_leader(|leader, replica| leader.transfer_leadership(replica, request));
                    }
                }
                _ => {}
            }
            self.queue_owned(affected_before.into_iter().chain(self.affected_partitions(event)));
            if matches!(event, Event::BrokerRegistered(_) | Event::BrokerStateChanged(_) | Event::BrokerRemoved(_)) {
                self.on_brokers_changed();
            }
        }
        self.on_topics_deleted(deleted);
        if self.metadata().syncs_coordinator_topics() != synced_coordinator_topics {
            self.queue_owned(self.keys_in_image());
        }
        self.metadata().set_index(index);
        self.reconcile_queue.wake();
    }

    /// Applies the broker's dynamic config if it has changed.
    fn update_broker_config(&self) {
        let previous = self.metadata().broker_config().snapshot();
        if !self.metadata().update_broker_config() {
            return;
        }
        let config = self.metadata().broker_config().snapshot();
        if config.topic_defaults != previous.topic_defaults {
            // This includes logs that are still being opened, and read replicas that the new defaults add.
            self.queue_owned(self.keys_in_image());
            self.partitions.listeners.notify(ReplicaListener::on_topic_configs_changed);
        }

        self.partitions.listeners.notify(|listener| listener.on_broker_config_changed(&config));
    }

    fn on_topic_changed(&self, topic: &str) {
        self.partitions.listeners.notify(|listener| listener.on_topic_changed(topic));
    }

    fn on_topics_deleted(&self, topics: BTreeSet<String>) {
        if !topics.is_empty() {
            let topics = Arc::new(topics);
            self.partitions.listeners.notify(|listener| listener.on_topics_deleted(topics.clone()));
            topics.iter().for_each(|topic| self.on_topic_changed(topic));
        }
    }

    fn queue_owned(&self, keys: impl IntoIterator<Item = TopicIdPartition>) {
        for key in keys.into_iter().filter(|key| self.placement.owner(key) == self.id) {
            self.reconcile_queue.push(key, &self.target_role(&key));
        }
    }

    /// Returns the partitions in the current image whose role or config `event` may change.
    fn affected_partitions(&self, event: &Event) -> Vec<TopicIdPartition> {
        let keys_of =
            |id| self.with_image(|image| image.topic(id).map(|topic| topic.keys().collect())).unwrap_or_default();
        match event {
            Event::TopicCreated(event) => event.topic.keys().collect(),
            Event::TopicDeleted(event) => keys_of(&event.topic_id),
            Event::PartitionsAdded(event) => keys_of(&event.topic_id),
            // The replication factor of the first partition determines whether read replicas follow a topic.
            Event::PartitionChanged(event) if event.key.partition.index() == 0 && self.context.is_read_replica() => {
                keys_of(&event.key.topic_id)
            }
            Event::PartitionChanged(event) => vec![event.key],
            Event::ConfigsSet(event) => match &event.resource {
                ConfigResource::Topic(id) => keys_of(id),
                ConfigResource::Cluster | ConfigResource::Broker(_) | ConfigResource::Group(_) => Vec::new(),
            },
            // A broker leads only while it is registered and unfenced.
            Event::BrokerRegistered(event) if event.broker == self.config.node_id => self.keys_in_image(),
            Event::BrokerStateChanged(event) if event.broker == self.config.node_id => self.keys_in_image(),
            // The leaders must leave a stream that has been replaced (R31).
            Event::StreamFloorSet(event) if event.broker == self.config.node_id && event.floor == 0 => {
                let is_replaced = self.with_image(|image| image.has_replaced_stream(event.broker));
                if is_replaced { self.keys_in_image() } else { Vec::new() }
            }
            _ => Vec::new(),
        }
    }

    fn keys_in_image(&self) -> Vec<TopicIdPartition> {
        self.with_image(|image| image.partitions().map(|(key, _)| key).collect())
    }

    fn on_brokers_changed(&self) {
        let live = self.metadata().live_brokers();
        for partition in self.partitions.ordered().values() {
            partition.with_leader(|leader, replica| leader.on_live_brokers_changed(replica, &live));
        }
        self.partitions.listeners.notify(ReplicaListener::on_brokers_changed);
    }

    /// Stops accepting produces and transfers each leadership as soon as a successor is ready, because the broker is
    /// shutting down or registering again.
    ///
    /// Responds once everything that was appended is committed, so that not even acks=1 records are lost. The
    /// controller elects leaders for the partitions that are still led here when the broker leaves.
    fn transfer_all_leaderships(self: &Rc<Self>, reply: OneshotSender<()>) {
        self.context.lifecycle.begin_leadership_transfer();
        let mut draining: Vec<_> = self.partitions().into_iter().map(|partition| (partition, None)).collect();
        let manager = self.clone();
        let mut poll = move || {
            draining.retain_mut(|(partition, relinquished)| !manager.poll_drain(partition, relinquished));
            draining.is_empty() && manager.partitions.listeners.all(|listener| listener.is_drained())
        };
        let mut is_drained = poll();
        spawn(TaskPriority::Foreground, async move {
            while !is_drained && !reply.is_closed() {
                sleep(DRAIN_POLL_INTERVAL).await;
                is_drained = poll();
            }
            let _ = reply.send(());
        })
        .detach();
    }

    /// Starts to transfer the partition unless that was done in its current leader epoch, which `relinquished` records.
    /// Returns whether the broker may stop as far as this partition is concerned.
    ///
    /// A leader that is replacing its WAL stream passes through a recovery with records that are not committed (R31).
    fn poll_drain(&self, partition: &Partition, relinquished: &mut Option<LeaderEpoch>) -> bool {
        let Some(epoch) = partition.leader_epoch() else {
            let has_uncommitted = partition.high_watermark() < partition.log().log_end_offset();
            let will_lead = || matches!(self.target_role(&partition.key()), TargetRole::Leader { .. });
            return !has_uncommitted || partition.log().is_offline() || !will_lead();
        };
        if relinquished.replace(epoch) != Some(epoch) {
            partition.with_leader(|leader, replica| leader.relinquish_leadership(replica));
        }
        partition.leader().is_none_or(|leader| leader.is_drained(partition.replica()))
    }

    /// Reconciles queued partitions, and stores the index of each fully applied image in `applied_index`. Returns when
    /// the shard is stopping and no partition is being reconciled.
    pub async fn run_reconcile_loop(self: Rc<Self>, applied_index: Arc<AtomicI64>) {
        let queue = &self.reconcile_queue;
        let lifecycle = &self.context.lifecycle;
        let mut was_idle = true;
        loop {
            queue.wait().await;
            // The periodic update would let a health check pass just after a topic has been created.
            if was_idle {
                self.publish_role_gauges();
            }
            while !lifecycle.is_stopping() {
                if let Some(key) = queue.start_removal() {
                    self.clone().reconcile(key).await;
                    // The removal of a partition that was never here does not wait for anything.
                    maybe_yield().await;
                } else if let Some(key) = queue.start_role_change() {
                    spawn(TaskPriority::Foreground, self.clone().reconcile(key)).detach();
                } else {
                    break;
                }
            }
            was_idle = queue.is_idle();
            if lifecycle.is_stopping() {
                if !queue.has_work_in_progress() {
                    return;
                }
            } else if was_idle {
                let is_reported = !queue.has_data_loss() && !self.failures.has_unreported();
                if is_reported && let Some(index) = self.metadata().index() {
                    queue.set_caught_up();
                    applied_index.store(index.get(), Ordering::Release);
                }
                self.publish_role_gauges();
            }
        }
    }

    /// Reconciles a partition again although the metadata has not changed, for example after its recovery.
    pub fn request_reconcile(&self, key: TopicIdPartition) {
        self.reconcile_queue.request(key, &self.target_role(&key));
    }

    /// Returns whether the metadata makes this broker the leader of a partition in `leader_epoch`.
    pub fn is_assigned_leader(&self, key: &TopicIdPartition, leader_epoch: LeaderEpoch) -> bool {
        matches!(self.target_role(key), TargetRole::Leader { record, .. } if record.leader_epoch == leader_epoch)
    }

    /// Responds once this shard no longer uses the partition's directory. Drops `reply` if the shard is stopping.
    pub(super) fn notify_when_released(&self, key: TopicIdPartition, reply: OneshotSender<()>) {
        if !self.context.lifecycle.is_stopping() {
            self.reconcile_queue.add_release_waiter(key, reply);
            self.notify_released();
        }
    }

    fn notify_released(&self) {
        self.reconcile_queue.notify_released(|key| self.partitions.contains(key));
    }

    async fn reconcile(self: Rc<Self>, key: TopicIdPartition) {
        let has_failed = self.failures.check(key);
        let result = match self.target_role(&key) {
            TargetRole::Removed => self.logs.remove_partition(key).await,
            // A retry or a recovery can request this after the partition has moved.
            _ if self.placement.owner(&key) != self.id => Ok(()),
            _ if has_failed => {
                self.logs.close_offline_partition(key).await;
                Ok(())
            }
            TargetRole::Offline => {
                if let Some(partition) = self.partition(&key) {
                    partition.go_offline();
                    self.partitions.listeners.notify(|listener| listener.on_resign_leadership(key));
                }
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
            self.gauges.update_totals(&partition);
        }
        self.reconcile_queue.finish(&key);
        self.notify_released();
        self.reconcile_queue.wake();
    }

    async fn make_leader(
        self: &Rc<Self>,
        key: TopicIdPartition,
        record: Box<PartitionImage>,
        broker_epoch: BrokerEpoch,
    ) -> Result<(), LogError> {
        let Some(partition) = self.open_partition(key).await? else { return Ok(()) };
        partition.wait_for_truncation().await;
        let wal = self.hooks().wal.get();
        if partition.is_recovering() {
            // The recovery requests another reconciliation when it ends.
        } else if !self.partitions.listeners.all(|listener| listener.is_ready_to_lead(&partition, &record)) {
            self.partitions.listeners.notify(|listener| listener.on_resign_leadership(key));
        } else if wal.as_ref().is_none_or(|wal| wal.needs_recovery(&partition, &record)) {
            self.partitions.listeners.notify(|listener| listener.on_resign_leadership(key));
            if let Some(wal) = wal {
                wal.start_recovery(&partition, record);
            }
        } else {
            partition.become_leader(&record, broker_epoch);
            self.partitions.listeners.notify(|listener| listener.on_become_leader(&partition, record.leader_epoch));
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
        self.partitions.listeners.notify(|listener| listener.on_resign_leadership(key));
        partition.wait_for_truncation().await;
        let was_taken_over = record.wal_ack == WalAck::Object && !record.in_isr(self.config.node_id);
        if was_taken_over && self.context.lifecycle.is_transferring_leadership() {
            // A stand-in would return the partition as soon as this replica had caught up.
            partition.go_offline();
        } else if !partition.is_recovering() {
            partition.become_follower(record, leader);
        }
        Ok(())
    }

    async fn open_partition(self: &Rc<Self>, key: TopicIdPartition) -> Result<Option<Rc<Partition>>, LogError> {
        self.logs.open_partition(key, async |deleted| self.wait_for_release(deleted).await).await
    }

    /// Waits until the shard that owns a deleted topic's partition no longer uses its directory.
    ///
    /// This cannot deadlock. That partition's removal was queued before the new topic was created, and waits at most
    /// for the partition to finish opening. A chain of waits therefore leads to ever older topics.
    async fn wait_for_release(self: &Rc<Self>, key: TopicIdPartition) -> Result<(), LogError> {
        let released =
            self.send_request(self.placement.owner(&key), |reply| ReplicaMessage::Release { key, reply }).await;
        released.await.ok_or(LogError::Closed)
    }

    /// Retries with backoff, unless the whole log directory has failed. Other partitions stay available, and an
    /// operator who repairs the files does not have to restart the broker.
    fn on_reconcile_failed(self: &Rc<Self>, key: TopicIdPartition, error: &LogError) {
        if self.context.lifecycle.is_stopping() {
            return;
        }
        if self.logs.locations.failure(&key).is_some() {
            // The next attempt closes the replica and reports it as offline.
            return self.reconcile_queue.push(key, &self.target_role(&key));
        }
        let topic = self.metadata().topic_name(&key.topic_id).unwrap_or_else(|| key.topic_id.to_string());
        let partition = key.partition;
        let (attempts, retry_in) = self.reconcile_queue.record_failure(key);
        if matches!(error, LogError::DataLoss { .. }) {
            // The broker registers again as one that may have lost records (R3). Until then the partition takes no
            // role, and the shard reports no metadata as applied, so a starting broker stays fenced.
            self.reconcile_queue.record_data_loss(key);
            if let Some(broker_epoch) = self.metadata().broker_epoch() {
                // If the mailbox is full, the next attempt reports the loss again.
                let _ = self.control.try_send(ControlMessage::LogLost { broker_epoch });
            }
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

    /// Returns whether this broker keeps a replica of the partition, and keeps it on this shard.
    pub(super) fn should_host(&self, key: &TopicIdPartition) -> bool {
        self.placement.owner(key) == self.id && self.target_role(key).is_assigned()
    }

    pub(super) fn target_role(&self, key: &TopicIdPartition) -> TargetRole {
        TargetRole::of(key, &self.context)
    }
}
