//! The records that store consumer groups in `__consumer_offsets`, in Kafka's formats.
//!
//! These are the values of each key type. [`crate::group::modern::records`] describes the keys.
//! ```text
//! 3 group epoch       epoch i32 · [tag 0] metadata hash i64
//! 5 member metadata   instance ID string or null · rack string or null · client ID string · client host string ·
//!                     topics []string · regex string or null · rebalance timeout i32 · assignor string or null ·
//!                     [tag 0] null or { session timeout i32 · protocols []{ name string · metadata bytes } }
//! 6 assignment epoch  epoch i32 · [tag 0] timestamp i64
//! 7 member target     []{ topic ID uuid · partitions []i32 }
//! 8 member assignment epoch i32 · previous epoch i32 · state i8 · assigned · pending revocation, each
//!                     []{ topic ID uuid · partitions []i32 · [tag 0] assignment epochs []i32 or null }
//! ```
//! Type 4 is obsolete since Kafka 4.1, and type 16 caches the topics that match a regular expression. Both are skipped.

use std::convert::Infallible;

use sakia_protocol::codec::{Reader, WireError, Writer};
use sakia_protocol::ids::TopicIdPartition;
use sakia_protocol::messages::join_group::JoinGroupRequestProtocol;

use super::{ClassicMetadata, Consumer, ConsumerDetails, ConsumerMemberMetadata};
use crate::RecordError;
use crate::group::modern::member::{Assigned, CurrentAssignment};
use crate::group::modern::partitions::{Partitions, by_topic, of_topic, read_partitions, write_partitions};
use crate::group::modern::records::{
    KeyTypes, RecordFormat, VALUE_VERSION, read_first_tag, read_progress, read_tagged_epoch, write_progress,
    write_tagged_epoch,
};
use crate::state_machine::{millis, to_millis};

type AssignedPartitions = Assigned<TopicIdPartition>;

impl RecordFormat for Consumer {
    const KEY_TYPES: KeyTypes =
        KeyTypes { group_epoch: 3, member: 5, assignment_epoch: 6, target: 7, current: 8, state: None };

    fn write_group_epoch(w: &mut Writer, epoch: (i32, i64)) -> Result<(), WireError> {
        write_tagged_epoch(w, epoch)
    }

    fn read_group_epoch(r: &mut Reader<'_>) -> Result<(i32, i64), RecordError> {
        read_tagged_epoch(r)
    }

    fn write_member(w: &mut Writer, member: &ConsumerMemberMetadata) -> Result<(), WireError> {
        w.nullable_string(member.instance_id.as_deref())?;
        w.nullable_string(member.rack_id.as_deref())?;
        w.string(&member.client_id)?;
        w.string(&member.client_host)?;
        w.length(Some(member.topics.len()))?;
        member.topics.iter().try_for_each(|topic| w.string(topic))?;
        w.string(&member.regex)?;
        w.i32(member.rebalance_timeout_ms);
        w.nullable_string(member.details.assignor.as_deref())?;
        let classic = member.details.classic.as_ref();
        w.tagged(|tags| classic.map_or(Ok(()), |classic| tags.field(0, |w| write_classic(w, classic))))
    }

    fn read_member(r: &mut Reader<'_>) -> Result<ConsumerMemberMetadata, RecordError> {
        Ok(ConsumerMemberMetadata {
            instance_id: r.nullable_string()?,
            rack_id: r.nullable_string()?,
            client_id: r.string()?,
            client_host: r.string()?,
            topics: r.array::<String>(VALUE_VERSION)?.into_iter().collect(),
            regex: r.nullable_string()?.unwrap_or_default(),
            rebalance_timeout_ms: r.i32()?,
            details: ConsumerDetails {
                assignor: r.nullable_string()?,
                classic: read_first_tag(r, read_classic)?.flatten(),
            },
        })
    }

    fn write_target(w: &mut Writer, partitions: &Partitions) -> Result<(), WireError> {
        write_partitions(w, partitions)
    }

    fn read_target(r: &mut Reader<'_>) -> Result<Partitions, RecordError> {
        Ok(read_partitions(r)?)
    }

    fn write_current(w: &mut Writer, current: &CurrentAssignment<TopicIdPartition>) -> Result<(), WireError> {
        write_progress::<Self>(w, current);
        write_assigned(w, &current.assigned)?;
        write_assigned(w, &current.revoking)
    }

    fn read_current(r: &mut Reader<'_>) -> Result<CurrentAssignment<TopicIdPartition>, RecordError> {
        let mut current = read_progress::<Self>(r)?;
        current.assigned = read_assigned(r, current.epoch)?;
        current.revoking = read_assigned(r, current.epoch)?;
        Ok(current)
    }

    fn write_state(_: &mut Writer, stored: &Infallible) -> Result<(), WireError> {
        match *stored {}
    }

    fn read_state(_: &mut Reader<'_>) -> Result<Infallible, RecordError> {
        unreachable!("no key type selects the state of a consumer group")
    }
}

fn write_classic(w: &mut Writer, classic: &ClassicMetadata) -> Result<(), WireError> {
    // A nullable struct in a tagged field starts with 1 if it is present.
    w.uvarint(1);
    w.i32(to_millis(classic.session_timeout));
    w.length(Some(classic.protocols.len()))?;
    for protocol in &classic.protocols {
        w.string(&protocol.name)?;
        w.bytes(&protocol.metadata)?;
        w.no_tagged();
    }
    w.no_tagged();
    Ok(())
}

fn read_classic(r: &mut Reader<'_>) -> Result<Option<ClassicMetadata>, WireError> {
    if r.uvarint()? == 0 {
        return Ok(None);
    }
    let session_timeout = millis(r.i32()?);
    let mut protocols = Vec::new();
    for _ in 0..r.count(3)? {
        protocols.push(JoinGroupRequestProtocol { name: r.string()?, metadata: r.bytes()? });
        r.skip_tagged()?;
    }
    r.skip_tagged()?;
    Ok(Some(ClassicMetadata { session_timeout, protocols }))
}

fn write_assigned(w: &mut Writer, assigned: &AssignedPartitions) -> Result<(), WireError> {
    let topics = by_topic(assigned.keys());
    let mut all_epochs = assigned.values().copied();
    w.length(Some(topics.len()))?;
    for (topic_id, indexes) in topics {
        w.uuid(topic_id);
        w.array(&indexes, VALUE_VERSION)?;
        let epochs: Vec<i32> = all_epochs.by_ref().take(indexes.len()).collect();
        w.tagged(|tags| tags.field(0, |w| w.array(&epochs, VALUE_VERSION)))?;
    }
    Ok(())
}

/// Records from before Kafka 4.3 have no assignment epochs, so their partitions get the member epoch.
fn read_assigned(r: &mut Reader<'_>, member_epoch: i32) -> Result<AssignedPartitions, WireError> {
    let mut assigned = AssignedPartitions::new();
    for _ in 0..r.count(18)? {
        let partitions = of_topic(r.uuid()?, r.array::<i32>(VALUE_VERSION)?);
        let epochs = read_first_tag(r, |r| r.nullable_array::<i32>(VALUE_VERSION))?.flatten().unwrap_or_default();
        assigned.extend(partitions.zip(epochs.into_iter().chain(std::iter::repeat(member_epoch.max(0)))));
    }
    Ok(assigned)
}
