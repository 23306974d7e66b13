//! Starts a new leader epoch whenever the route of a zone to a partition changes (R36).
//!
//! To a client, a relay is the leader. Clients ignore Metadata with an older leader epoch, so the new epoch keeps a
//! broker with stale metadata from sending them back to the old route. This module performs no I/O.

use std::collections::BTreeSet;

use sakia_config::ZoneRanges;
use sakia_config::internal_topics::is_internal;
use sakia_metadata::event::{ConfigsSet, Event};
use sakia_metadata::image::{ConfigResource, Image, PartitionImage, WAL_ACK, WalAck};
use sakia_metadata::relay::{RELAY_DEFAULT_FEATURE, RELAY_ENABLE, relays};
use sakia_protocol::ids::{BrokerId, Offset, TopicId, TopicIdPartition};

use super::partitions::partition_changed;

/// Raises the leader epoch of each partition whose routes the entry with these `events` changes.
pub(super) fn bump_leader_epochs(image: &Image, events: &mut Vec<Event>) {
    let mut configured: Option<Image> = None;
    let mut topics: BTreeSet<TopicId> = BTreeSet::new();
    let mut have_zones_changed = false;
    for event in events.iter() {
        let Event::ConfigsSet(ConfigsSet { resource, changes }) = event else { continue };
        let is_changed = |key: &str| changes.iter().any(|(name, _)| name == key);
        if ![RELAY_ENABLE, WAL_ACK, ZoneRanges::KEY].into_iter().any(is_changed) {
            continue;
        }
        have_zones_changed |= is_changed(ZoneRanges::KEY);
        configured.get_or_insert_with(|| image.clone()).apply(image.index, event);
        match resource {
            ConfigResource::Topic(id) => topics.extend([*id]),
            _ => topics.extend(image.topics().map(|topic| topic.id)),
        }
    }
    let configured = configured.as_ref().unwrap_or(image);
    let has_new_route = |key: TopicIdPartition, before: &PartitionImage, after: &PartitionImage| {
        let previous = relays_in_use(image, key, before);
        previous != relays_in_use(configured, key, after) || (have_zones_changed && !previous.is_empty())
    };

    let mut changed = BTreeSet::new();
    for event in events.iter_mut() {
        let Event::PartitionChanged(event) = event else { continue };
        let Some(before) = image.partition(&event.key) else { continue };
        changed.insert(event.key);
        if event.partition.leader_epoch == before.leader_epoch && has_new_route(event.key, before, &event.partition) {
            start_leader_epoch(&mut event.partition);
        }
    }
    for topic in topics.iter().filter_map(|id| image.topic(id)) {
        for (key, before) in topic.keys().zip(&topic.partitions) {
            if !changed.contains(&key) && has_new_route(key, before, before) {
                let mut partition = before.clone();
                partition.partition_epoch = before.partition_epoch.next();
                start_leader_epoch(&mut partition);
                events.push(partition_changed(key, partition));
            }
        }
    }
}

fn start_leader_epoch(partition: &mut PartitionImage) {
    partition.leader_epoch = partition.leader_epoch.next();
    if partition.wal_ack == WalAck::Replica {
        // These remain from a cancelled switch to object mode. The leader closes only a WAL epoch of its current leader
        // epoch, so they would keep their objects forever.
        partition.wal_epochs.clear();
        partition.log_start = Offset::ZERO;
    }
}

/// Returns the relays of a partition, of which there are none unless its topic uses relays.
///
/// They end as soon as a topic is configured for object mode. The switch itself could not start a new leader epoch,
/// because it relies on the WAL epoch of the current one.
fn relays_in_use(image: &Image, key: TopicIdPartition, partition: &PartitionImage) -> BTreeSet<BrokerId> {
    let Some(topic) = image.topic(&key.topic_id) else { return BTreeSet::new() };
    let is_enabled = match image.topic_config(topic, RELAY_ENABLE) {
        Some(value) => value.trim().eq_ignore_ascii_case("true"),
        None => {
            let leader = partition.leader.and_then(|id| image.brokers.get(&id));
            leader.is_some_and(|leader| leader.features.contains_key(RELAY_DEFAULT_FEATURE))
        }
    };
    if is_enabled && topic.wal_ack() == WalAck::Replica && !is_internal(&topic.name) {
        relays(image, partition).collect()
    } else {
        BTreeSet::new()
    }
}
