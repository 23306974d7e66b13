//! Converts a group between the classic and the consumer protocol while it has members.
//!
//! A classic group is upgraded when the first member of the consumer protocol joins, and a consumer group is downgraded
//! when the last one has gone. Members keep their IDs and partitions, and generations continue as epochs. The
//! tombstones of the old group and the records of the new one are in the same append.

use bytes::Bytes;
use sakia_protocol::api::error::ErrorCode;

use super::classic_members::protocol_bytes;
use super::classic_protocol::{read_assignment, read_subscription, write_assignment};
use super::{CONSUMER, ClassicMetadata, ConsumerDetails, ConsumerGroup, ConsumerMember, ConsumerMemberMetadata};
use crate::CoordinatorRecord;
use crate::group::classic::member::Member;
use crate::group::classic::{ClassicGroup, State};
use crate::group::context::GroupContext;
use crate::group::dispatch::end_classic_group;
use crate::group::limits::{DOWNGRADE_BYTES_MAX, MEMBER_METADATA_BYTES_MAX};
use crate::group::membership::CLASSIC;
use crate::group::modern::ModernState;
use crate::group::modern::member::{Assigned, CurrentAssignment, MemberState};
use crate::group::modern::partitions::Partitions;
use crate::group::modern::subscriptions::MatchMemory;
use crate::group::modern::update::{GroupUpdate, Rejection};
use crate::group::records::{GroupMetadata, MemberMetadata};
use crate::group::request::GroupCommand;
use crate::state_machine::to_millis;

/// Builds the consumer group that would replace a classic group.
pub(super) fn upgraded(classic: &ClassicGroup, update: &GroupUpdate<'_>) -> Result<ConsumerGroup, Rejection> {
    if classic.members.is_empty() {
        return Ok(ConsumerGroup::new(0));
    }
    let reject = |reason: &str| {
        let message = format!("Cannot upgrade classic group {} to consumer group because {reason}", update.group_id);
        Rejection::new(ErrorCode::GroupIdNotFound, message)
    };
    if !update.topics.source().consumer_config().allows_upgrade {
        return Err(reject("online upgrade is disabled."));
    }
    if classic.protocol_type.as_deref() != Some(CONSUMER) {
        return Err(reject("the group does not use the consumer embedded protocol."));
    }
    if classic.members.len() > update.config.max_size {
        return Err(reject("the group size exceeds the consumer group maximum size."));
    }
    let mut group = ConsumerGroup::new(classic.generation);
    for (member_id, member) in &classic.members {
        let member = upgraded_member(member, classic, update).map_err(reject)?;
        group.insert_member(member_id.clone(), member, update.topics);
    }
    group.subscriptions.refresh(update.topics, &mut MatchMemory::new(&update.broker_config.memory));
    group.metadata_hash = (classic.state == State::Stable).then(|| group.input_hash());
    group.verify_target();
    Ok(group)
}

fn upgraded_member(
    member: &Member,
    group: &ClassicGroup,
    update: &GroupUpdate<'_>,
) -> Result<ConsumerMember, &'static str> {
    const MALFORMED: &str = "the embedded consumer protocol is malformed.";
    let (partitions, has_user_data) = read_assignment(&member.assignment, update.topics).map_err(|_| MALFORMED)?;
    if has_user_data {
        return Err(
            "an unsupported custom assignor is in use. Please refer to the documentation or switch to a default \
                    assignor before re-attempting the upgrade.",
        );
    }
    if protocol_bytes(&member.protocols) > MEMBER_METADATA_BYTES_MAX {
        return Err("the subscription of a member is too large.");
    }
    // A group in its first rebalance has not selected a protocol yet.
    let selected = member.protocols.iter().find(|protocol| Some(&protocol.name) == group.protocol.as_ref());
    let protocol = selected.or(member.protocols.first()).ok_or(MALFORMED)?;
    let subscription = read_subscription(&protocol.metadata, update.topics).map_err(|_| MALFORMED)?;
    let classic = ClassicMetadata { session_timeout: member.session_timeout, protocols: member.protocols.clone() };
    let metadata = ConsumerMemberMetadata {
        instance_id: member.instance_id.clone(),
        rack_id: subscription.rack_id,
        client_id: member.client_id.clone(),
        client_host: member.client_host.clone(),
        topics: subscription.topics,
        rebalance_timeout_ms: to_millis(member.rebalance_timeout),
        details: ConsumerDetails { assignor: None, classic: Some(classic) },
        ..Default::default()
    };
    let epoch = group.generation;
    let assigned = partitions.iter().map(|partition| (*partition, epoch)).collect();
    // A cooperative member may still consume what its latest assignment took away. It joins again once it has stopped.
    let revoking: Assigned<_> = subscription.owned.difference(&partitions).map(|key| (*key, epoch)).collect();
    let state = if revoking.is_empty() { MemberState::Stable } else { MemberState::Unrevoked };
    let current = CurrentAssignment { epoch, previous_epoch: epoch, state, assigned, revoking };
    let mut upgraded = ConsumerMember::new(metadata, current, partitions);
    upgraded.renew_session(update.clock.now, update.config.session_timeout);
    Ok(upgraded)
}

/// Ends a classic group and writes the consumer group that replaces it.
pub(super) fn upgrade(
    classic: &mut ClassicGroup,
    group: &ConsumerGroup,
    update: &mut GroupUpdate<'_>,
    context: &mut GroupContext<'_>,
) {
    end_classic_group(classic, update, context);
    update.write(group.epoch_record());
    update.write(group.assignment_epoch_record());
    group.members.iter().flat_map(|(id, member)| member.records(id)).for_each(|record| update.write(record));
    if !group.is_empty() {
        update.commands.push(GroupCommand::LogConversion { group_id: update.group_id.clone(), group_type: CONSUMER });
    }
}

/// Writes and returns the classic group that replaces a consumer group, if all members are classic and the config
/// allows it.
pub(crate) fn downgrade(group: &ConsumerGroup, update: &mut GroupUpdate<'_>, max_size: usize) -> Option<ClassicGroup> {
    if !update.topics.source().consumer_config().allows_downgrade || !(1..=max_size).contains(&group.members.len()) {
        return None;
    }
    let members = group.members.iter().map(|(member_id, ConsumerMember { metadata, .. })| {
        Some(MemberMetadata {
            session_timeout: metadata.details.classic.as_ref()?.session_timeout,
            member_id: member_id.clone(),
            instance_id: metadata.instance_id.clone(),
            client_id: metadata.client_id.clone(),
            client_host: metadata.client_host.clone(),
            rebalance_timeout: metadata.rebalance_timeout(),
            subscription: Bytes::new(),
            assignment: Bytes::new(),
        })
    });
    // An unfinished reconciliation continues as a classic rebalance. Such a group is stored without a leader, which
    // tells a coordinator that loads it to rebalance as well.
    let is_stable = group.state() == ModernState::Stable;
    let mut classic = ClassicGroup::restore(GroupMetadata {
        protocol_type: CONSUMER.to_owned(),
        generation: group.assignment_epoch,
        protocol: None,
        leader: if is_stable { group.members.keys().next().cloned() } else { None },
        state_since_ms: Some(update.clock.wall_ms),
        members: members.collect::<Option<_>>()?,
    });
    for (member, consumer) in classic.members.values_mut().zip(group.members.values()) {
        member.protocols = consumer.metadata.details.classic.as_ref()?.protocols.clone();
    }
    let protocol = classic.select_protocol()?;
    for (member, consumer) in classic.members.values_mut().zip(group.members.values()) {
        // The stored assignment is what the member may be consuming, so that another upgrade finds the true owners.
        let owned: Partitions = consumer.current.owned().copied().collect();
        let subscription = member.metadata(&protocol);
        member.assignment = write_assignment(&owned, &subscription, update.topics);
    }
    classic.count_assignments();
    classic.protocol = Some(protocol);
    let record = classic.record(&update.group_id, None);
    if record.value().ok()??.len() > DOWNGRADE_BYTES_MAX {
        return None;
    }
    update.records.extend(group.tombstones(&update.group_id));
    update.records.push(record);
    update.commands.push(GroupCommand::LogConversion { group_id: update.group_id.clone(), group_type: CLASSIC });
    classic.resume(update.clock.now);
    Some(classic)
}
