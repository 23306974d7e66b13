//! Reassigns offline `remote.wal.ack=object` partitions to live brokers (R21).
//!
//! Once such a partition has had no live replica for `remote.wal.object.move.after.ms`, the controller makes another
//! broker its leader. That broker seals the previous leader's WAL stream and recovers all records from the object
//! store. If the replaced broker returns, it is no longer a replica and deletes its copy of the partition.

use std::collections::BTreeMap;
use std::time::Duration;

use sakia_io::{Instant, now, sleep};
use sakia_metadata::Image;
use sakia_metadata::image::{Configs, WalAck};
use sakia_metadata::leader_ranking::LeaderRanking;
use sakia_metadata::store_capability::{OBJECT_ACK_FEATURE, required_level};
use sakia_protocol::ids::TopicIdPartition;
use tracing::{info, warn};

use crate::Controller;
use crate::command::{OfflineReassignment, ReassignOfflinePartitions};
use crate::placement::{PlacementRequest, assign_replicas, seed};
use crate::server::elect_leaders::ELECTIONS_PER_ENTRY_MAX;

/// The maximum interval between checks for offline partitions.
const CHECK_INTERVAL_MAX: Duration = Duration::from_secs(10);

/// Periodically reassigns the partitions that have been offline for `after`, while this controller is active.
pub(super) async fn run(controller: Controller, after: Duration) {
    let mut since: BTreeMap<TopicIdPartition, Instant> = BTreeMap::new();
    loop {
        sleep((after / 2).clamp(Duration::from_secs(1), CHECK_INTERVAL_MAX)).await;
        let image = controller.image();
        // If all brokers are down, the timers restart when the first one returns, so that the others have time to
        // follow.
        if !controller.is_active() || image.active_brokers().next().is_none() {
            since.clear();
            continue;
        }
        let at = now();
        let offline = image.partitions().filter(|(_, it)| it.leader.is_none() && it.wal_ack == WalAck::Object);
        since = offline.map(|(key, _)| (key, since.get(&key).copied().unwrap_or(at))).collect();
        let overdue = since.iter().filter(|(_, since)| at - **since >= after).map(|(key, _)| *key);
        let partitions: Vec<OfflineReassignment> =
            overdue.filter_map(|key| plan_reassignment(&image, key)).take(ELECTIONS_PER_ENTRY_MAX).collect();
        if partitions.is_empty() {
            continue;
        }
        let count = partitions.len();
        match controller.propose(ReassignOfflinePartitions { partitions }).await {
            Ok(committed) => {
                let moved = count - committed.rejected.len();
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

/// Chooses a new leader for a partition: the first broker in placement order whose object stores support it.
fn plan_reassignment(image: &Image, key: TopicIdPartition) -> Option<OfflineReassignment> {
    let record = image.partition(&key)?;
    let request =
        PlacementRequest { first: key.partition.index(), count: image.active_brokers().count(), replication: 1 };
    // Availability comes first, so the topic's preferred racks order the candidates instead of limiting them.
    let candidates = assign_replicas(image, request, &Configs::new(), seed(&key.topic_id)).ok()?.concat();
    let candidates = LeaderRanking::new(image, &image.topic(&key.topic_id)?.configs).order(&candidates);
    candidates.into_iter().filter(|to| !record.offline_replicas.contains(to)).find_map(|to| {
        let mut replicas = vec![to];
        let target = record.target_replicas();
        replicas.extend(target.iter().copied().filter(|broker| *broker != to).take(target.len() - 1));
        // Only the new replica is checked. The others passed the check when they were assigned, and one that crashed
        // soon after starting may not have reported its feature level again.
        let level = image.brokers.get(&to)?.features.get(OBJECT_ACK_FEATURE)?.max;
        let supports_object_ack = level >= required_level(replicas.len());
        supports_object_ack.then_some(OfflineReassignment { key, partition_epoch: record.partition_epoch, replicas })
    })
}

#[cfg(test)]
mod tests {
    use std::sync::Arc;

    use sakia_metadata::event::TopicCreated;
    use sakia_metadata::image::{BrokerImage, BrokerState, FeatureRange, LeaderRecovery, PartitionImage, TopicImage};
    use sakia_protocol::ids::{BrokerId, LeaderEpoch, MetadataIndex, Offset, PartitionEpoch, PartitionIndex, Uuid};

    use super::*;

    fn broker(state: BrokerState, level: i16) -> BrokerImage {
        let feature = (OBJECT_ACK_FEATURE.to_owned(), FeatureRange { min: 1, max: level });
        let features = (level > 0).then_some(feature).into_iter().collect();
        BrokerImage {
            epoch: sakia_protocol::ids::BrokerEpoch::new(1),
            incarnation: sakia_protocol::ids::Uuid::ZERO,
            boot_id: sakia_protocol::ids::Uuid::ZERO,
            log_dirs: Vec::new(),
            rack: None,
            listeners: Vec::new(),
            features,
            state,
        }
    }

    #[test]
    fn partition_is_reassigned_to_a_broker_that_supports_object_ack() {
        let [fenced, without, with] = [1, 2, 3].map(BrokerId::new);
        let mut image = Image::default();
        image.brokers.insert(fenced, broker(BrokerState::Fenced, 0));
        image.brokers.insert(without, broker(BrokerState::Active, 0));
        image.brokers.insert(with, broker(BrokerState::Active, 2));
        let record = PartitionImage {
            replicas: vec![fenced, BrokerId::new(4)],
            isr: Vec::new(),
            elr: Vec::new(),
            last_known_leader: None,
            leader: None,
            leader_epoch: LeaderEpoch::ZERO,
            partition_epoch: PartitionEpoch::ZERO,
            recovery: LeaderRecovery::Recovered,
            wiped_replicas: Vec::new(),
            offline_replicas: Vec::new(),
            crashed_replicas: Vec::new(),
            awaited_log_dirs: Vec::new(),
            reassignment: None,
            wal_epochs: Vec::new(),
            wal_ack: WalAck::Object,
            log_start: Offset::ZERO,
        };
        let id = Uuid::from_bytes([7; 16]);
        let partitions = vec![record; 2];
        let topic = Arc::new(TopicImage { id, name: "orders".to_owned(), configs: Configs::new(), partitions });
        image.apply(MetadataIndex::new(1), &TopicCreated { topic }.into());
        for partition in [0, 1].map(PartitionIndex::new) {
            let reassignment = plan_reassignment(&image, TopicIdPartition { topic_id: id, partition });
            assert_eq!(reassignment.map(|reassignment| reassignment.replicas), Some(vec![with, fenced]), "{partition}");
        }
    }
}
