//! Partitions whose brokers are all gone, and whose records the bucket has: another broker takes them over (R21).
//!
//! Path: this controller's own look → a partition without a live replica for `remote.wal.object.move.after.ms` → the metadata log → the
//! new replica finds itself leader, seals the stream of the last one and reads what it lacks, which is everything.
//! Invariant: only where objects confirm acks=all. The replica that makes room is none any more when it comes back, and deletes its folder.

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

/// How often the controller looks for partitions without a live replica that the bucket holds.
const TAKE_OVER_LOOK: Duration = Duration::from_secs(10);

impl ControllerApi {
    /// Gives partitions without a live replica to other brokers, for ever.
    pub(super) async fn take_over(self: Rc<Self>, after: Duration) {
        let mut since: BTreeMap<PartitionKey, Moment> = BTreeMap::new();
        loop {
            sleep((after / 2).clamp(Duration::from_secs(1), TAKE_OVER_LOOK)).await;
            let image = self.controller.image();
            // Where all brokers were stopped, the others get their time once the first is back.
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
                        "no replica was live for so long: other brokers take over from the bucket"
                    );
                }
                Err(why) => info!("partitions without a live replica stay: {why}"),
            }
        }
    }
}

/// Partitions that nobody leads although the bucket has all of them. Pure.
fn left_alone(image: &Image) -> impl Iterator<Item = PartitionKey> {
    image
        .partitions()
        .filter(|(_, record)| record.leader.is_none() && record.wal_ack == WalAck::Object)
        .map(|(key, _)| key)
}

/// The next leader of one, if there is a broker whose bucket may confirm it: the one whose turn it is, else the next that may. Pure.
fn taken_over(image: &Image, key: PartitionKey) -> Option<TakenOver> {
    let record = image.partition(&key)?;
    let wanted = Wanted { first: key.partition.index(), count: image.active_brokers().count(), replication: 1 };
    let in_turn = place(image, wanted, seed(&key.topic_id)).ok()?;
    in_turn.into_iter().flatten().find_map(|to| {
        let mut replicas = vec![to];
        replicas.extend(record.replicas.iter().copied().filter(|broker| *broker != to).take(record.replicas.len() - 1));
        // The others were asked when they got it. One that has ended soon after its last start had not found that out again.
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
    fn a_partition_goes_to_a_broker_whose_bucket_may_confirm_it_whoever_is_next() {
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
