//! The records that store consumer groups in `__consumer_offsets`, in Kafka's formats.
//!
//! A key is `type i16 · group string`, followed by `member string` for types 5, 7 and 8. A value starts with version 0
//! as an i16 and continues in compact form, so every struct ends with tagged fields:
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

use bytes::Bytes;
use sakia_protocol::codec::{Encode, Form, Reader, Tagged, WireError, Writer};
use sakia_protocol::messages::join_group::JoinGroupRequestProtocol;

use super::member::{
    AssignedPartitions, ClassicMetadata, ConsumerMemberMetadata, CurrentAssignment, MemberState, Partitions, by_topic,
    of_topic,
};
use crate::RecordError;
use crate::state_machine::{millis, to_millis};

const GROUP_EPOCH: i16 = 3;
const PARTITION_METADATA: i16 = 4;
const MEMBER: i16 = 5;
const ASSIGNMENT_EPOCH: i16 = 6;
const TARGET: i16 = 7;
const CURRENT: i16 = 8;
const VALUE_VERSION: i16 = 0;

/// A record of one consumer group. A value of `None` is a tombstone.
#[derive(Clone, PartialEq, Debug)]
pub enum ConsumerGroupRecord {
    /// The group epoch and the hash of the subscribed topics.
    GroupEpoch(Option<(i32, i64)>),
    /// The epoch of the target assignment and the time at which it was computed.
    AssignmentEpoch(Option<(i32, i64)>),
    /// The subscription and identity of a member.
    Member { member_id: String, metadata: Option<ConsumerMemberMetadata> },
    /// A member's part of the target assignment.
    Target { member_id: String, partitions: Option<Partitions> },
    /// The epoch of a member and the partitions that it owns.
    Current { member_id: String, assignment: Option<CurrentAssignment> },
    /// A record without effect, whose commit proves that all earlier records are committed. It is a tombstone of the
    /// obsolete type 4.
    Barrier,
}

impl ConsumerGroupRecord {
    /// Returns the tombstones of a member, in the order in which Kafka writes them.
    pub(super) fn member_tombstones(member_id: &str) -> [Self; 3] {
        [
            Self::Current { member_id: member_id.to_owned(), assignment: None },
            Self::Target { member_id: member_id.to_owned(), partitions: None },
            Self::Member { member_id: member_id.to_owned(), metadata: None },
        ]
    }

    pub(crate) fn write_key(&self, group_id: &str, w: &mut Writer) -> Result<(), WireError> {
        let (key_type, member_id) = match self {
            Self::GroupEpoch(_) => (GROUP_EPOCH, None),
            Self::AssignmentEpoch(_) => (ASSIGNMENT_EPOCH, None),
            Self::Member { member_id, .. } => (MEMBER, Some(member_id)),
            Self::Target { member_id, .. } => (TARGET, Some(member_id)),
            Self::Current { member_id, .. } => (CURRENT, Some(member_id)),
            Self::Barrier => (PARTITION_METADATA, None),
        };
        w.i16(key_type);
        w.string(group_id)?;
        member_id.map_or(Ok(()), |member_id| w.string(member_id))
    }

    pub(crate) fn value(&self) -> Result<Option<Bytes>, WireError> {
        let mut w = Writer::new();
        w.i16(VALUE_VERSION);
        w.set_form(Form::of(VALUE_VERSION, VALUE_VERSION));
        match self {
            Self::GroupEpoch(Some(epoch)) | Self::AssignmentEpoch(Some(epoch)) => write_epoch(&mut w, *epoch)?,
            Self::Member { metadata: Some(metadata), .. } => write_member(&mut w, metadata)?,
            Self::Target { partitions: Some(partitions), .. } => write_target(&mut w, partitions)?,
            Self::Current { assignment: Some(assignment), .. } => write_current(&mut w, assignment)?,
            _ => return Ok(None),
        }
        Ok(Some(w.into_bytes()))
    }

    /// Decodes a record whose key has been read up to its type. Returns the group ID and the record, or `None` for any
    /// other type.
    pub(crate) fn decode(
        key_type: i16,
        key: &mut Reader<'_>,
        value: Option<&Bytes>,
    ) -> Result<Option<(String, Self)>, RecordError> {
        if ![GROUP_EPOCH, MEMBER, ASSIGNMENT_EPOCH, TARGET, CURRENT].contains(&key_type) {
            return Ok(None);
        }
        let group_id = key.string()?;
        let record = match key_type {
            GROUP_EPOCH => Self::GroupEpoch(read_value(value, read_epoch)?),
            ASSIGNMENT_EPOCH => Self::AssignmentEpoch(read_value(value, read_epoch)?),
            MEMBER => Self::Member { member_id: key.string()?, metadata: read_value(value, read_member)? },
            TARGET => Self::Target { member_id: key.string()?, partitions: read_value(value, read_target)? },
            _ => Self::Current { member_id: key.string()?, assignment: read_value(value, read_current)? },
        };
        Ok(Some((group_id, record)))
    }
}

fn read_value<T>(
    value: Option<&Bytes>,
    read: fn(&mut Reader<'_>) -> Result<T, RecordError>,
) -> Result<Option<T>, RecordError> {
    let Some(value) = value else { return Ok(None) };
    let mut r = Reader::new(value);
    let version = r.i16()?;
    if version != VALUE_VERSION {
        return Err(RecordError::Version { version });
    }
    r.set_form(Form::of(version, VALUE_VERSION));
    let decoded = read(&mut r)?;
    r.end()?;
    Ok(Some(decoded))
}

/// Reads the tagged fields at the end of a struct that knows only tag 0.
fn read_first_tag<T>(
    r: &mut Reader<'_>,
    read: impl Fn(&mut Reader<'_>) -> Result<T, WireError>,
) -> Result<Option<T>, WireError> {
    let mut value = None;
    r.tagged(|tag, r| {
        if tag != 0 {
            return Ok(Tagged::Unknown);
        }
        value = Some(read(r)?);
        Ok(Tagged::Known)
    })?;
    Ok(value)
}

fn write_epoch(w: &mut Writer, (epoch, tagged): (i32, i64)) -> Result<(), WireError> {
    w.i32(epoch);
    w.tagged(|tags| if tagged == 0 { Ok(()) } else { tags.field(0, |w| tagged.encode(w, VALUE_VERSION)) })
}

fn read_epoch(r: &mut Reader<'_>) -> Result<(i32, i64), RecordError> {
    Ok((r.i32()?, read_first_tag(r, |r| r.i64())?.unwrap_or(0)))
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
    w.nullable_string(member.assignor.as_deref())?;
    w.tagged(|tags| member.classic.as_ref().map_or(Ok(()), |classic| tags.field(0, |w| write_classic(w, classic))))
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

fn read_member(r: &mut Reader<'_>) -> Result<ConsumerMemberMetadata, RecordError> {
    Ok(ConsumerMemberMetadata {
        instance_id: r.nullable_string()?,
        rack_id: r.nullable_string()?,
        client_id: r.string()?,
        client_host: r.string()?,
        topics: r.array::<String>(VALUE_VERSION)?.into_iter().collect(),
        regex: r.nullable_string()?.unwrap_or_default(),
        rebalance_timeout_ms: r.i32()?,
        assignor: r.nullable_string()?,
        classic: read_first_tag(r, read_classic)?.flatten(),
    })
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

fn write_target(w: &mut Writer, partitions: &Partitions) -> Result<(), WireError> {
    let topics = by_topic(partitions);
    w.length(Some(topics.len()))?;
    for (topic_id, indexes) in topics {
        w.uuid(topic_id);
        w.array(&indexes, VALUE_VERSION)?;
        w.no_tagged();
    }
    w.no_tagged();
    Ok(())
}

fn read_target(r: &mut Reader<'_>) -> Result<Partitions, RecordError> {
    let mut partitions = Partitions::new();
    for _ in 0..r.count(18)? {
        partitions.extend(of_topic(r.uuid()?, r.array::<i32>(VALUE_VERSION)?));
        r.skip_tagged()?;
    }
    r.skip_tagged()?;
    Ok(partitions)
}

fn write_current(w: &mut Writer, current: &CurrentAssignment) -> Result<(), WireError> {
    w.i32(current.epoch);
    w.i32(current.previous_epoch);
    w.i8(match current.state {
        MemberState::Stable => 0,
        MemberState::UnrevokedPartitions => 1,
        MemberState::UnreleasedPartitions => 2,
    });
    write_assigned(w, &current.assigned)?;
    write_assigned(w, &current.revoking)?;
    w.no_tagged();
    Ok(())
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

fn read_current(r: &mut Reader<'_>) -> Result<CurrentAssignment, RecordError> {
    let epoch = r.i32()?;
    let previous_epoch = r.i32()?;
    let state = match r.i8()? {
        0 => MemberState::Stable,
        1 => MemberState::UnrevokedPartitions,
        2 => MemberState::UnreleasedPartitions,
        other => return Err(RecordError::Invalid { field: "member state", value: i64::from(other) }),
    };
    let assigned = read_assigned(r, epoch)?;
    let revoking = read_assigned(r, epoch)?;
    r.skip_tagged()?;
    Ok(CurrentAssignment { epoch, previous_epoch, state, assigned, revoking })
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
