//! Builds the metadata image of the restored cluster from that of the backup. This module performs no I/O.
//!
//! The image keeps the cluster ID, the topics, the configs, the ACLs, the SCRAM users and the quotas. It has no
//! registered brokers, no leaders and no incarnation, which the first active controller chooses. Leader epochs,
//! producer IDs and broker epochs skip beyond any that the lost cluster may have issued (R13).

use std::sync::Arc;

use sakia_config::BrokerConfig;
use sakia_config::internal_topics::WAL_METADATA_TOPIC;
use sakia_controller::limits::{LOST_EPOCHS_MAX, PRODUCER_ID_BLOCK};
use sakia_controller::placement::{PlacementRequest, assign_replicas, seed};
use sakia_metadata::event::TopicCreated;
use sakia_metadata::feature::{FORMAT_FEATURE, FORMAT_LEVELS};
use sakia_metadata::image::{BrokerImage, BrokerState, Configs, PartitionImage, TopicImage};
use sakia_metadata::producer_ids::future_producer_ids;
use sakia_metadata::restore::RestorePoint;
use sakia_metadata::{Event, Image};
use sakia_protocol::ids::{BrokerEpoch, BrokerId, LeaderEpoch, MetadataIndex, TopicId, Uuid};
use sakia_replica::cluster::creatable_topic;

use super::streams::WalContents;
use super::{NewBroker, RestoreError};

/// The restored image while its topics are added.
pub(super) struct ImageBuilder {
    image: Image,
    /// An image that has only the brokers on which partitions are placed.
    brokers: Image,
    keeps_replicas: bool,
    leader_epoch: LeaderEpoch,
}

impl ImageBuilder {
    /// Starts an image without topics. If `brokers` is empty, the partitions keep their replicas.
    pub(super) fn new(backup: &Image, wal: &WalContents, brokers: &[NewBroker], restore_id: Uuid) -> Self {
        let in_wal = wal.partitions.values().filter_map(|partition| Some(partition.newest?.0));
        let last_epoch = backup.partitions().map(|(_, partition)| partition.leader_epoch).chain(in_wal).max();
        let leader_epoch = last_epoch.map_or(0, LeaderEpoch::get).checked_add(LOST_EPOCHS_MAX);
        let leader_epoch = LeaderEpoch::new(leader_epoch.expect("leader epochs stay below 2^31"));

        let mut image = Image::default();
        // A broker epoch is a metadata index, and identifies a stream even without its incarnation.
        let last_index = backup.index.get().max(wal.last_stream_epoch.map_or(0, BrokerEpoch::get));
        image.index = MetadataIndex::new(last_index + i64::from(LOST_EPOCHS_MAX));
        image.cluster_id.clone_from(&backup.cluster_id);
        image.controller_epoch = backup.controller_epoch;
        image.configs.clone_from(&backup.configs);
        image.acls.clone_from(&backup.acls);
        image.scram_credentials.clone_from(&backup.scram_credentials);
        image.has_had_scram_users = backup.has_had_scram_users;
        image.client_quotas.clone_from(&backup.client_quotas);
        image.next_producer_id = future_producer_ids(backup).start + PRODUCER_ID_BLOCK * i64::from(LOST_EPOCHS_MAX);
        // A broker with a mistyped URL must not claim another location.
        image.stores.clone_from(&backup.stores);
        image.features.clone_from(&backup.features);
        image.features.insert(FORMAT_FEATURE.to_owned(), FORMAT_LEVELS.max);
        image.restore = Some(RestorePoint {
            id: restore_id,
            source_incarnation: backup.incarnation,
            source_index: backup.index,
            first_leader_epoch: leader_epoch,
            first_producer_id: image.next_producer_id,
        });

        let mut placement = Image::default();
        placement.brokers = if brokers.is_empty() {
            let replicas = backup.brokers.iter().filter(|(_, broker)| !broker.is_read_replica());
            replicas.map(|(id, broker)| (*id, active_broker(broker.rack.clone()))).collect()
        } else {
            brokers.iter().map(|broker| (broker.id, active_broker(broker.rack.clone()))).collect()
        };
        Self { image, brokers: placement, keeps_replicas: brokers.is_empty(), leader_epoch }
    }

    /// Returns a topic of the backup with empty partitions, or `None` if the brokers create the topic again.
    pub(super) fn restored_topic(&self, topic: &TopicImage) -> Result<Option<TopicImage>, RestoreError> {
        if topic.name == WAL_METADATA_TOPIC {
            return Ok(None);
        }
        let mut partitions = Vec::with_capacity(topic.partitions.len());
        for (index, partition) in topic.partitions.iter().enumerate() {
            // No data has to move, so a reassignment in progress is complete.
            let mut replicas = partition.target_replicas().to_vec();
            if !self.keeps_replicas {
                replicas = self.place(&topic.name, topic.id, &topic.configs, index, replicas.len())?;
            }
            partitions.push(empty_partition(replicas, self.leader_epoch));
        }
        Ok(Some(TopicImage { name: topic.name.clone(), configs: topic.configs.clone(), partitions, ..*topic }))
    }

    /// Returns an internal topic that was created after the backup, as `config` would have a broker create it.
    pub(super) fn internal_topic(
        &self,
        name: &str,
        id: TopicId,
        config: &BrokerConfig,
    ) -> Result<TopicImage, RestoreError> {
        let request = creatable_topic(name, config);
        let replication = usize::try_from(request.replication_factor).unwrap_or(1);
        let configs: Configs =
            request.configs.into_iter().filter_map(|config| Some((config.name, config.value?))).collect();
        let mut partitions = Vec::new();
        for index in 0..usize::try_from(request.num_partitions).unwrap_or(1) {
            partitions.push(empty_partition(self.place(name, id, &configs, index, replication)?, self.leader_epoch));
        }
        Ok(TopicImage { id, name: name.to_owned(), configs, was_tiering_disabled: false, partitions })
    }

    /// Chooses the replicas of a partition. There are fewer than `replication` if there are not enough brokers.
    fn place(
        &self,
        name: &str,
        id: TopicId,
        configs: &Configs,
        index: usize,
        replication: usize,
    ) -> Result<Vec<BrokerId>, RestoreError> {
        let request =
            PlacementRequest { first: index, count: 1, replication: replication.min(self.brokers.brokers.len()) };
        let placed = assign_replicas(&self.brokers, request, configs, seed(&id)).ok();
        placed.and_then(|mut placed| placed.pop()).ok_or_else(|| RestoreError::NoBrokers { topic: name.to_owned() })
    }

    pub(super) fn add(&mut self, topic: TopicImage) {
        self.image.apply(self.image.index, &Event::TopicCreated(TopicCreated { topic: Arc::new(topic) }));
    }

    pub(super) fn image(&self) -> &Image {
        &self.image
    }
}

/// Returns a partition that waits for no particular replica, so that the first one to return is elected (R3).
pub(super) fn empty_partition(replicas: Vec<BrokerId>, leader_epoch: LeaderEpoch) -> PartitionImage {
    PartitionImage { wiped_replicas: replicas.clone(), leader_epoch, ..PartitionImage::new(replicas) }
}

fn active_broker(rack: Option<String>) -> BrokerImage {
    BrokerImage { rack, ..BrokerImage::new(BrokerEpoch::ZERO, BrokerState::Active) }
}
