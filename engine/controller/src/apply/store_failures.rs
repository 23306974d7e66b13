//! Claims of object stores, impairments of brokers, and the replacement of impaired leaders.
//!
//! See docs/design/store-failures.md. This module performs no I/O.

use sakia_metadata::event::{Event, ImpairmentsChanged, LeaderTransferRequested, StoreClaimed};
use sakia_metadata::image::Image;
use sakia_metadata::store_claim::StoreClaim;

use super::Decision;
use super::brokers::require_broker;
use super::partitions::{decide_each, find_partition, partition_changed};
use crate::command::{ClaimStore, LeaderReplacement, ReplaceImpairedLeaders, SetImpairments};
use crate::election::{Brokers, ElectionConfig, PartitionTrigger, next_partition_state};
use crate::error::CommandError;
use crate::limits::TEXT_BYTES_MAX;

pub(super) fn claim(image: &Image, command: &ClaimStore) -> Result<Vec<Event>, CommandError> {
    let ClaimStore { broker, broker_epoch, store, ref url } = *command;
    require_broker(image, broker, broker_epoch)?;
    if image.stores.contains_key(&store) {
        return Ok(Vec::new());
    }
    let url = url[..url.floor_char_boundary(TEXT_BYTES_MAX)].to_owned();
    Ok(vec![StoreClaimed { store, claim: StoreClaim { incarnation: image.incarnation, broker_epoch, url } }.into()])
}

pub(super) fn set_impairments(image: &Image, command: &SetImpairments) -> Result<Vec<Event>, CommandError> {
    let SetImpairments { broker, broker_epoch, impairments } = *command;
    require_broker(image, broker, broker_epoch)?;
    let has_changed = image.impairments_of(broker) != impairments;
    Ok(has_changed.then(|| ImpairmentsChanged { broker, impairments }.into()).into_iter().collect())
}

pub(super) fn replace_leaders(image: &Image, command: &ReplaceImpairedLeaders) -> Decision {
    decide_each(&command.partitions, |replacement| replacement.key, |replacement| replace_one(image, replacement))
}

fn replace_one(image: &Image, replacement: &LeaderReplacement) -> Result<Option<Event>, CommandError> {
    let LeaderReplacement { key, leader_epoch, to } = *replacement;
    let (topic, before) = find_partition(image, &key)?;
    if before.leader_epoch != leader_epoch || before.leader.is_none_or(|leader| leader == to) {
        return Err(CommandError::FencedLeaderEpoch);
    }
    let brokers = Brokers::current(image);
    if !before.replicas.contains(&to) || brokers.candidate_for(before, to).is_none() {
        return Err(CommandError::IneligibleReplica { broker: to });
    }
    if !before.is_offline() {
        // The leader performs the transfer, because only it knows which records it has acknowledged (R15).
        return Ok(Some(LeaderTransferRequested { key, leader_epoch, to }.into()));
    }
    // The leader has not opened a WAL epoch, so it has acknowledged nothing and any replica can repeat its recovery.
    let trigger = if before.in_isr(to) {
        PartitionTrigger::TransferLeader { to, may_remove_followers: false }
    } else {
        PartitionTrigger::TakeOver { to }
    };
    let after = next_partition_state(before, trigger, &brokers, ElectionConfig::of(image, topic));
    Ok(after.map(|partition| partition_changed(key, partition)))
}
