//! Per-partition commands: ISR changes and leadership transfers by the leader, and requested leader elections.
//!
//! `AlterPartition` is validated with Kafka's checks, in Kafka's order, including KIP-903. This module performs no I/O.

use sakia_metadata::event::{Event, LeaderWanted, PartitionChanged};
use sakia_metadata::image::{Image, LeaderRecovery, PartitionImage, TopicImage};
use sakia_protocol::ids::{BrokerId, LeaderEpoch, PartitionEpoch, PartitionKey};

use super::Decision;
use super::runs::without_missing;
use crate::command::{AlterPartition, ElectLeaders, Election, HandOver, HandedOver, IsrChange};
use crate::election::{Brokers, Happening, Rules, Unclean, settle};
use crate::error::CommandError;

pub(super) fn alter(image: &Image, command: &AlterPartition) -> Result<Decision, CommandError> {
    let AlterPartition { broker, broker_epoch, ref changes } = *command;
    image.broker_at(broker, broker_epoch).ok_or(CommandError::StaleBrokerEpoch { broker })?;
    let keys = changes.iter().map(|change| change.key);
    Ok(each(keys, |place| alter_one(image, command, changes.get(place).expect("one change per key"))))
}

pub(super) fn elect(image: &Image, command: &ElectLeaders) -> Decision {
    each(command.partitions.iter().copied(), |place| {
        let key = command.partitions.get(place).expect("one election per key");
        elect_one(image, key, command.election)
    })
}

pub(super) fn hand_over(image: &Image, command: &HandOver) -> Result<Decision, CommandError> {
    let HandOver { broker, broker_epoch, ref partitions } = *command;
    image.broker_at(broker, broker_epoch).ok_or(CommandError::StaleBrokerEpoch { broker })?;
    let keys = partitions.iter().map(|handed| handed.key);
    Ok(each(keys, |place| hand_over_one(image, broker, partitions.get(place).expect("one partition per key"))))
}

/// Evaluates each item of a batch independently.
///
/// A second item for the same partition is rejected, because it was built without knowing the result of the first.
pub(super) fn each(
    keys: impl Iterator<Item = PartitionKey>,
    mut decide: impl FnMut(usize) -> Result<Option<Event>, CommandError>,
) -> Decision {
    let mut decision = Decision::default();
    let mut seen = std::collections::BTreeSet::new();
    for (place, key) in keys.enumerate() {
        let twice = Err(CommandError::InvalidRequest { reason: "duplicate partition in request" });
        match if seen.insert(key) { decide(place) } else { twice } {
            Ok(event) => decision.events.extend(event),
            Err(error) => decision.refused.push((place, error)),
        }
    }
    decision
}

fn alter_one(image: &Image, command: &AlterPartition, change: &IsrChange) -> Result<Option<Event>, CommandError> {
    let (topic, before) = find(image, &change.key)?;
    check_epochs(command.broker, (change.leader_epoch, change.partition_epoch), before)?;
    check_isr(image, command, change, before)?;
    let (isr, recovery) = (change.isr.clone(), change.recovery);
    let happening = Happening::Isr { isr, recovery };
    let after = settle(before, happening, &Brokers::now(image), Rules::of(image, topic));
    Ok(after.map(|partition| changed(change.key, partition)))
}

fn hand_over_one(image: &Image, broker: BrokerId, handed: &HandedOver) -> Result<Option<Event>, CommandError> {
    let &HandedOver { key, leader_epoch, partition_epoch, end, to } = handed;
    let (topic, before) = find(image, &key)?;
    check_epochs(broker, (leader_epoch, partition_epoch), before)?;
    let brokers = Brokers::now(image);
    if to == broker || !before.in_isr(to) || brokers.candidate(to).is_none() {
        return Err(CommandError::IneligibleReplica { broker: to });
    }
    let mut left = before.clone();
    // The sender keeps using its WAL stream for other partitions, so the stream is not sealed. The sender reports the
    // end of the WAL epoch instead.
    if let Some(run) = left.runs.last_mut().filter(|run| run.leader_epoch == leader_epoch) {
        run.end = Some(end);
    }
    let after = settle(&left, Happening::Move { to }, &brokers, Rules::of(image, topic));
    Ok(after.map(|partition| changed(key, partition)))
}

/// Checks that the sender is the leader and has seen the current partition state.
pub(super) fn check_epochs(
    sender: BrokerId,
    (leader_epoch, partition_epoch): (LeaderEpoch, PartitionEpoch),
    before: &PartitionImage,
) -> Result<(), CommandError> {
    if leader_epoch > before.leader_epoch || partition_epoch > before.partition_epoch {
        return Err(CommandError::NotController); // The sender has newer metadata than this controller.
    }
    if leader_epoch < before.leader_epoch {
        return Err(CommandError::FencedLeaderEpoch);
    }
    if before.leader != Some(sender) {
        return Err(CommandError::InvalidRequest { reason: "the sender is not the leader" });
    }
    if partition_epoch < before.partition_epoch {
        return Err(CommandError::InvalidUpdateVersion);
    }
    Ok(())
}

fn check_isr(
    image: &Image,
    command: &AlterPartition,
    change: &IsrChange,
    before: &PartitionImage,
) -> Result<(), CommandError> {
    let invalid = |reason| Err(CommandError::InvalidRequest { reason });
    let members = || change.isr.iter().map(|member| member.broker);
    if members().enumerate().any(|(place, broker)| members().take(place).any(|earlier| earlier == broker)) {
        return invalid("duplicate broker in the proposed ISR");
    }
    if !members().all(|broker| before.replicas.contains(&broker)) {
        return invalid("the proposed ISR contains a broker that is not a replica");
    }
    if !members().any(|broker| broker == command.broker) {
        return invalid("the proposed ISR does not contain the leader");
    }
    if change.recovery == LeaderRecovery::Recovering {
        if before.recovery == LeaderRecovery::Recovered {
            return invalid("the leader recovery state cannot change from RECOVERED to RECOVERING");
        }
        if change.isr.len() > 1 {
            return invalid("the ISR of a recovering leader must contain only the leader");
        }
    }
    let eligible =
        |broker, epoch| image.broker_at(broker, epoch).is_some_and(sakia_metadata::image::BrokerImage::is_active);
    match change.isr.iter().find(|member| !eligible(member.broker, member.broker_epoch)) {
        Some(member) => Err(CommandError::IneligibleReplica { broker: member.broker }),
        None => Ok(()),
    }
}

fn elect_one(image: &Image, key: &PartitionKey, election: Election) -> Result<Option<Event>, CommandError> {
    let (topic, before) = find(image, key)?;
    let brokers = Brokers::now(image);
    match election {
        Election::Preferred => {
            let first = before.replicas.first().copied();
            if first.is_some() && first == before.leader {
                return Err(CommandError::ElectionNotNeeded);
            }
            let available = first.filter(|&to| before.in_isr(to) && brokers.candidate(to).is_some());
            let to = available.ok_or(CommandError::PreferredLeaderNotAvailable)?;
            // The leader performs the transfer, because only it knows which records it has acknowledged (R15).
            Ok(Some(LeaderWanted { key: *key, leader_epoch: before.leader_epoch, to }.into()))
        }
        Election::Unclean => {
            if let Some(after) = without_missing(before) {
                return Ok(Some(changed(*key, after)));
            }
            if before.leader.is_some() {
                return Err(CommandError::ElectionNotNeeded);
            }
            let rules = Rules { unclean: Unclean::Allowed, ..Rules::of(image, topic) };
            let after = settle(before, Happening::Brokers { without: None }, &brokers, rules);
            let after =
                after.filter(|after| after.leader.is_some()).ok_or(CommandError::EligibleLeadersNotAvailable)?;
            Ok(Some(changed(*key, after)))
        }
    }
}

pub(super) fn find<'a>(
    image: &'a Image,
    key: &PartitionKey,
) -> Result<(&'a TopicImage, &'a PartitionImage), CommandError> {
    let topic = image.topic(&key.topic_id).ok_or(CommandError::UnknownTopicId { topic_id: key.topic_id })?;
    let partition = topic.partitions.get(key.partition.index()).ok_or(CommandError::UnknownPartition)?;
    Ok((topic, partition))
}

pub(super) fn changed(key: PartitionKey, partition: PartitionImage) -> Event {
    Event::PartitionChanged(PartitionChanged { key, partition })
}
