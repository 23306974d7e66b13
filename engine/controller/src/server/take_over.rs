//! Reassigns offline `remote.wal.ack=object` partitions to live brokers (R21).
//!
//! Once such a partition has had no live replica for `remote.wal.object.move.after.ms`, the controller makes another
//! broker its leader. That broker seals the previous leader's WAL stream and recovers all records from the object
//! store. If the replaced broker returns, it is no longer a replica and deletes its copy of the partition.

use std::collections::BTreeMap;
use std::rc::Rc;
use std::time::Duration;

use sakia_io::{Moment, now, sleep};
use sakia_metadata::Image;
use sakia_metadata::image::WalAck;
use sakia_metadata::store_capability::{CONFIRMING_FEATURE, level_needed};
use sakia_protocol::ids::PartitionKey;
use tracing::{info, warn};

use super::ControllerApi;
use crate::command::{TakeOver, TakenOver};
use crate::placement::{Wanted, place, seed};
use crate::server::elect_leaders::ELECTIONS_PER_ENTRY_MAX;

/// The maximum interval between checks for offline partitions.
const TAKE_OVER_LOOK: Duration = Duration::from_secs(10);

impl ControllerApi {
    /// Periodically reassigns the partitions that have been offline for `after`, while this controller is active.
    pub(super) async fn take_over(self: Rc<Self>, after: Duration) {
        let mut since: BTreeMap<PartitionKey, Moment> = BTreeMap::new();
        loop {
            sleep((after / 2).clamp(Duration::from_secs(1), TAKE_OVER_LOOK)).await;
            let image = self.controller.image();
            // If all brokers are down, the timers restart when the first one returns, so that the others have time to
            // follow.
            if !self.controller.is_active() || image.active_brokers().next().is_none() {
                since.clear();
                continue;
            }
            let at = now();
            since = left_alone(&image).map(|key| (key, since.get(&key).copied().unwrap_or(at))).collect();
            let overdue = since.iter().filter(|(_, since)| at - **since >= after).map(|(key, _)| *key);
            let partitions: Vec<TakenOver> =
                overdue.filter_map(|key| taken_over(&image, key)).take(ELECTIONS_PER_ENTRY_MAX).collect();
            if partitions.is_empty() {
                continue;
            }
            let count = partitions.len();
            match self.controller.propose(TakeOver { partitions }).await {
                Ok(committed) => {
                    let moved = count - committed.refused.len();
                    warn!(
                        partitions = moved,
                        ?after,
                        "reassigned offline partitions to other brokers, which will recover them from the \
                             remote WAL"
                    );
                }
                Err(error) => info!(%error, partitions = count, "failed to reassign offline partitions"),
            }
        }
    }
}

/// Returns the leaderless partitions that can be recovered from the object store.
fn left_alone(image: &Image) -> impl Iterator<Item = PartitionKey> {
    image
        .partitions()
        .filter(|(_, record)| record.leader.is_none() && record.wal_ack == WalAck::Object)
        .map(|(key, _)| key)
}

/// Chooses a new leader for a partition: the first broker in placement order whose object stores support it.
fn taken_over(image: &Image, key: PartitionKey) -> Option<TakenOver> {
    let record = image.partition(&key)?;
    let wanted = Wanted { first: key.partition.index(), count: image.active_brokers().count(), replication: 1 };
    let in_turn = place(image, wanted, seed(&key.topic_id)).ok()?;
    in_turn.into_iter().flatten().find_map(|to| {
        let mut replicas = vec![to];
        replicas.extend(record.replicas.iter().copied().filter(|broker| *broker != to).take(record.replicas.len() - 1));
        // Only the new replica is checked. The others passed the check when they were assigned, and one that crashed
        // soon after starting may not have reported its feature level again.
        let level = image.brokers.get(&to)?.features.get(CONFIRMING_FEATURE)?.max;
        let may_confirm = level >= level_needed(replicas.len());
        may_confirm.then_some(TakenOver { key, partition_epoch: record.partition_epoch, replicas })
    })
}

#[cfg(test)]
mod tests {
    use std::sync::Arc;

    use sakia_metadata::event::TopicCreated;
    use sakia_metadata::image::{
        BrokerImage, Configs, FeatureRange, LeaderRecovery, PartitionImage, Standing, TopicImage,
    };
    use sakia_protocol::ids::{BrokerId, LeaderEpoch, MetadataIndex, Offset, PartitionEpoch, PartitionIndex, Uuid};

    use super::*;

    fn broker(standing: Standing, level: i16) -> BrokerImage {
        let feature = (CONFIRMING_FEATURE.to_owned(), FeatureRange { min: 1, max: level });
        let features = Some(feature).filter(|_| level > 0).into_iter().collect();
        BrokerImage {
            epoch: sakia_protocol::ids::BrokerEpoch::new(1),
            incarnation: sakia_protocol::ids::Uuid::ZERO,
            boot_id: sakia_protocol::ids::Uuid::ZERO,
            log_folders: Vec::new(),
            rack: None,
            listeners: Vec::new(),
            features,
            standing,
        }
    }

    #[test]
    fn partition_is_reassigned_to_a_broker_that_supports_object_ack() {
        let [gone, without, with] = [1, 2, 3].map(BrokerId::new);
        let mut image = Image::default();
        image.brokers.insert(gone, broker(Standing::Fenced, 0));
        image.brokers.insert(without, broker(Standing::Active, 0));
        image.brokers.insert(with, broker(Standing::Active, 2));
        let record = PartitionImage {
            replicas: vec![gone, BrokerId::new(4)],
            isr: Vec::new(),
            elr: Vec::new(),
            last_known_leader: None,
            leader: None,
            leader_epoch: LeaderEpoch::ZERO,
            partition_epoch: PartitionEpoch::ZERO,
            recovery: LeaderRecovery::Recovered,
            emptied: Vec::new(),
            runs: Vec::new(),
            wal_ack: WalAck::Object,
            log_start: Offset::ZERO,
        };
        let id = Uuid::from_bytes([7; 16]);
        let partitions = vec![record; 2];
        let topic = Arc::new(TopicImage { id, name: "orders".to_owned(), configs: Configs::new(), partitions });
        image.apply(MetadataIndex::new(1), &TopicCreated { topic }.into());
        for partition in [0, 1].map(PartitionIndex::new) {
            let taken = taken_over(&image, PartitionKey { topic_id: id, partition });
            assert_eq!(taken.map(|taken| taken.replicas), Some(vec![with, gone]), "{partition}");
        }
    }
}
