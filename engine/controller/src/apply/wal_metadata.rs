//! Assigns the partitions of `__remote_wal_log_metadata` to brokers, and keeps them online (R24).
//!
//! Each partition has one replica and one writer, its owner. While the owner is not active, another broker, the
//! stand-in, hosts the partition with an empty log. The partition moves in the same entry that changes the state of the
//! broker, so no image shows it without a leader while any broker is active. This module performs no I/O.

use std::collections::BTreeSet;

use sakia_config::internal_topics::WAL_METADATA_TOPIC;
use sakia_metadata::event::{Event, MetadataPartitionAssigned};
use sakia_metadata::image::{Image, IsrMember, LeaderRecovery, PartitionImage};
use sakia_protocol::ids::{BrokerId, PartitionIndex, TopicIdPartition};

use super::partitions::partition_changed;
use crate::election::Brokers;

/// Assigns the broker a partition unless it has one.
///
/// Partition numbers are consecutive even if broker IDs have gaps. A new broker takes over the partition of an
/// unregistered one, so the topic does not grow when brokers are replaced.
pub(super) fn assign_partition(image: &Image, broker: BrokerId) -> Option<Event> {
    if image.metadata_partitions.contains_key(&broker) {
        return None;
    }
    let next = i32::try_from(image.metadata_partitions.len()).expect("the count is bounded by max.brokers");
    let partition = reusable_partition(image).unwrap_or(PartitionIndex::new(next));
    Some(MetadataPartitionAssigned { broker, partition }.into())
}

fn reusable_partition(image: &Image) -> Option<PartitionIndex> {
    let unowned = image.metadata_partitions.iter().filter(|(owner, _)| !image.brokers.contains_key(owner));
    unowned.map(|(_, partition)| *partition).min()
}

/// Adds the moves of partitions that the entry with these `events` makes necessary.
///
/// A partition that an operator has given more replicas, or is reassigning, is left to the ordinary elections.
pub(super) fn move_partitions(image: &Image, events: &mut Vec<Event>) {
    let Some(topic) = image.topic_named(WAL_METADATA_TOPIC) else { return };
    let Some(brokers) = brokers_after(image, events) else { return };
    let is_candidate = |id: &BrokerId| image.brokers.get(id).is_some_and(|broker| !broker.is_read_replica());
    let active = |id: BrokerId| if is_candidate(&id) { brokers.candidate(id) } else { None };
    let stand_ins: Vec<IsrMember> = image.brokers.keys().copied().filter_map(active).collect();
    let mut moved = BTreeSet::new();
    let mut moves = Vec::new();
    for (&owner, &partition) in &image.metadata_partitions {
        let Some(before) = topic.partitions.get(partition.index()) else { continue };
        let ([host], None) = (before.replicas.as_slice(), &before.reassignment) else { continue };
        let stand_in = || stand_ins.get(partition.index() % stand_ins.len().max(1)).copied();
        if let Some(to) = active(owner).or(active(*host)).or_else(stand_in).filter(|to| to.broker != *host) {
            let key = TopicIdPartition { topic_id: topic.id, partition };
            moved.insert(key);
            moves.push(partition_changed(key, hosted_by(before, to)));
        }
    }
    events.retain(|event| !matches!(event, Event::PartitionChanged(changed) if moved.contains(&changed.key)));
    events.extend(moves);
}

/// Returns the brokers as they are after `events`, or `None` if the events cannot require a move.
fn brokers_after<'a>(image: &'a Image, events: &[Event]) -> Option<Brokers<'a>> {
    events.iter().find_map(|event| match event {
        Event::BrokerStateChanged(event) => Some(Brokers::with(image, event.broker, event.broker_epoch, event.state)),
        Event::BrokerRemoved(event) => Some(Brokers::without(image, event.broker)),
        _ => None,
    })
}

fn hosted_by(before: &PartitionImage, host: IsrMember) -> PartitionImage {
    PartitionImage {
        replicas: vec![host.broker],
        isr: vec![host],
        elr: Vec::new(),
        last_known_leader: None,
        leader: Some(host.broker),
        leader_epoch: before.leader_epoch.next(),
        partition_epoch: before.partition_epoch.next(),
        recovery: LeaderRecovery::Recovered,
        wiped_replicas: Vec::new(),
        offline_replicas: Vec::new(),
        crashed_replicas: Vec::new(),
        awaited_log_dirs: Vec::new(),
        ..before.clone()
    }
}
