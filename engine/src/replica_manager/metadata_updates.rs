//! Applies metadata updates from the control thread, and queues the affected partitions for reconciliation.
//!
//! Updates are applied synchronously and in order. Roles follow asynchronously, because a log may have to be opened.

use std::rc::Rc;

use sakia_io::poll_disk_progress;
use sakia_log::log_dir::PartitionDir;
use sakia_metadata::event::ConfigsSet;
use sakia_metadata::image::ConfigResource;
use sakia_metadata::{Event, Image};
use sakia_protocol::ids::{MetadataIndex, TopicIdPartition};

use super::{ReplicaListener, ReplicaManager};
use crate::cluster::messages::ClusterUpdate;

impl ReplicaManager {
    /// Applies an update from the control thread.
    pub(crate) fn apply_cluster_update(self: &Rc<Self>, update: ClusterUpdate) {
        match update {
            ClusterUpdate::Image { index, image } => self.apply_image(index, &image),
            ClusterUpdate::Delta { index, events } => self.apply_delta(index, &events),
            ClusterUpdate::PauseAndDrain { reply } => self.transfer_all_leaderships(reply),
            ClusterUpdate::CheckProgress { reply } => {
                // The control thread stops waiting when the process is exiting.
                let _ = reply.send(poll_disk_progress());
            }
            ClusterUpdate::Placement(update) => self.apply_placement_update(update),
            ClusterUpdate::Resume => self.context.lifecycle.end_leadership_transfer(),
        }
    }

    fn apply_image(&self, index: MetadataIndex, image: &Image) {
        let is_first = self.metadata().index().is_none();
        let previous = self.metadata().replace_image(index, image.clone());
        self.update_broker_config();
        if is_first {
            self.locate_existing_logs(image);
        }
        for topic in previous.topics().filter(|topic| image.topic(&topic.id).is_none()) {
            self.listeners.notify(|listener| listener.on_topic_deleted(&topic.name));
            self.on_topic_changed(&topic.name);
        }
        for topic in image.topics() {
            if previous.topic(&topic.id).is_none_or(|known| known.partitions.len() != topic.partitions.len()) {
                self.on_topic_changed(&topic.name);
            }
        }
        self.queue_owned(self.keys_in_image().into_iter().chain(self.locations.keys()));
        self.on_brokers_changed();
        self.reconcile_queue.wake();
    }

    /// Looks for the logs of the replicas in the first image. Only those can have been written by an earlier process.
    fn locate_existing_logs(&self, image: &Image) {
        for topic in image.topics() {
            for key in topic.keys().filter(|key| self.placement.owner(key) == self.id && self.is_assigned(key)) {
                let name = PartitionDir { topic: topic.name.clone(), partition: key.partition };
                self.locations.locate_existing(key, &name);
                // The controller cannot tell that the directories are new if this broker's ID was unregistered. It must
                // not elect the empty replica in the belief that it has the records of its predecessor (R3).
                if image.partition(&key).is_some_and(|record| record.leader.is_none()) {
                    self.locations.mark_lost_if_missing(key);
                }
            }
        }
    }

    fn apply_delta(&self, index: MetadataIndex, events: &[Event]) {
        let synced_coordinator_topics = self.metadata().syncs_coordinator_topics();
        for event in events {
            // A deletion's partitions are only in the old image, and a creation's only in the new one.
            let affected_before = self.affected_partitions(event);
            self.metadata().apply(index, event);
            match event {
                Event::TopicCreated(event) => self.on_topic_changed(&event.topic.name),
                Event::PartitionsAdded(event) => {
                    if let Some(topic) = self.with_image(|image| image.topic(&event.topic_id).cloned()) {
                        self.on_topic_changed(&topic.name);
                    }
                }
                Event::TopicDeleted(event) => {
                    self.listeners.notify(|listener| listener.on_topic_deleted(&event.name));
                    self.on_topic_changed(&event.name);
                }
                Event::ConfigsSet(ConfigsSet {
                    resource: ConfigResource::Cluster | ConfigResource::Broker(_), ..
                })
                | Event::BrokerRemoved(_) => self.update_broker_config(),
                Event::LeaderTransferRequested(request) => {
                    if let Some(partition) = self.partition(&request.key) {
                        partition.transfer_leadership(request);
                    }
                }
                _ => {}
            }
            self.queue_owned(affected_before.into_iter().chain(self.affected_partitions(event)));
            if matches!(event, Event::BrokerRegistered(_) | Event::BrokerStateChanged(_) | Event::BrokerRemoved(_)) {
                self.on_brokers_changed();
            }
        }
        if self.metadata().syncs_coordinator_topics() != synced_coordinator_topics {
            self.queue_owned(self.keys_in_image().into_iter());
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
            self.queue_owned(self.keys_in_image().into_iter());
        }
        self.reconfigure_cleaner(&config.cleaner);
        self.listeners.notify(|listener| listener.on_broker_config_changed(&config));
    }

    fn on_topic_changed(&self, topic: &str) {
        self.listeners.notify(|listener| listener.on_topic_changed(topic));
    }

    /// Queues those of `keys` that belong to this shard.
    fn queue_owned(&self, keys: impl Iterator<Item = TopicIdPartition>) {
        keys.filter(|key| self.placement.owner(key) == self.id).for_each(|key| self.queue_reconcile(key));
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
            _ => Vec::new(),
        }
    }

    fn keys_in_image(&self) -> Vec<TopicIdPartition> {
        self.with_image(|image| image.partitions().map(|(key, _)| key).collect())
    }

    pub(super) fn open_keys(&self) -> Vec<TopicIdPartition> {
        self.partitions.borrow().keys().copied().collect()
    }

    fn on_brokers_changed(&self) {
        let live = self.metadata().live_brokers();
        for partition in self.partitions.borrow().values() {
            partition.on_live_brokers_changed(&live);
        }
        self.listeners.notify(ReplicaListener::on_brokers_changed);
    }
}
