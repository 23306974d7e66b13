//! The records of `__consumer_offsets`. They use Kafka's formats, so that Kafka's tools can read them.
//!
//! Integers are big-endian, and both key and value start with their version:
//! ```text
//! key 0, 1   version i16 · group string · topic string · partition i32
//!   value 0    offset i64 · metadata string · commit time i64
//!   value 1    offset i64 · metadata string · commit time i64 · expiry time i64
//!   value 2    offset i64 · metadata string · commit time i64
//!   value 3    offset i64 · leader epoch i32 · metadata string · commit time i64
//! key 2      version i16 · group string
//!   value 0-3  protocol type string · generation i32 · protocol string or null · leader string or null ·
//!              [2+] state since i64 · members: count i32, each { id string · [3+] instance id string or null ·
//!              client id string · client host string · [1+] rebalance timeout i32 · session timeout i32 ·
//!              subscription bytes · assignment bytes }
//! ```
//! Version 4 of both values has the same fields in compact form, and an offset has its topic ID as tagged field 0.
//! Like Kafka, Sakia writes groups in version 3 and offsets in version 4, or in version 1 if the client has specified
//! an expiry. A null value is a tombstone. The records of the other types of groups are described in
//! [`super::modern::records`].

use std::time::Duration;

use bytes::Bytes;
use sakia_protocol::codec::{Form, Reader, Tagged, WireError, Writer};
use sakia_protocol::ids::TopicId;

use super::consumer::Consumer;
use super::modern::records::{self as modern, ModernRecord};
use super::offsets::CommittedOffset;
use super::share::Share;
use super::streams::Streams;
use crate::state_machine::to_millis;
use crate::{CoordinatorRecord, RecordError};

const OFFSET_KEY_VERSION: i16 = 1;
const GROUP_KEY_VERSION: i16 = 2;
const VALUE_VERSION: i16 = 3;
const EXPIRING_OFFSET_VERSION: i16 = 1;
const COMPACT_VERSION: i16 = 4;
const TOPIC_ID_TAG: u32 = 0;

/// A record of `__consumer_offsets`.
#[derive(Clone, PartialEq, Debug)]
pub enum GroupRecord {
    /// A committed offset, or its tombstone if `committed` is `None`.
    Offset {
        group_id: String,
        topic: String,
        partition: i32,
        committed: Option<CommittedOffset>,
    },
    /// The metadata of a group, or its tombstone if `state` is `None`.
    Group {
        group_id: String,
        state: Option<GroupMetadata>,
    },
    Consumer {
        group_id: String,
        record: ModernRecord<Consumer>,
    },
    Share {
        group_id: String,
        record: ModernRecord<Share>,
    },
    Streams {
        group_id: String,
        record: ModernRecord<Streams>,
    },
}

/// The persistent metadata of a group.
#[derive(Clone, PartialEq, Debug)]
pub struct GroupMetadata {
    /// The protocol type, such as `consumer` or `connect`. It is empty for a group that only commits offsets.
    pub protocol_type: String,
    pub generation: i32,
    pub protocol: Option<String>,
    pub leader: Option<String>,
    /// The time of the last state change, in milliseconds since the Unix epoch.
    pub state_since_ms: Option<i64>,
    pub members: Vec<MemberMetadata>,
}

/// The persistent metadata of a group member.
#[derive(Clone, PartialEq, Debug)]
pub struct MemberMetadata {
    pub member_id: String,
    /// The `group.instance.id` of a static member.
    pub instance_id: Option<String>,
    pub client_id: String,
    pub client_host: String,
    /// The time that the member has to rejoin during a rebalance.
    pub rebalance_timeout: Duration,
    /// The time without a heartbeat after which the member is removed.
    pub session_timeout: Duration,
    /// The member's metadata for the selected protocol.
    pub subscription: Bytes,
    pub assignment: Bytes,
}

impl CoordinatorRecord for GroupRecord {
    fn key(&self) -> Result<Bytes, WireError> {
        let mut w = Writer::new();
        match self {
            Self::Offset { group_id, topic, partition, .. } => {
                w.i16(OFFSET_KEY_VERSION);
                w.string(group_id)?;
                w.string(topic)?;
                w.i32(*partition);
            }
            Self::Consumer { group_id, record } => modern::write_key(&mut w, group_id, record)?,
            Self::Share { group_id, record } => modern::write_key(&mut w, group_id, record)?,
            Self::Streams { group_id, record } => modern::write_key(&mut w, group_id, record)?,
            Self::Group { group_id, .. } => {
                w.i16(GROUP_KEY_VERSION);
                w.string(group_id)?;
            }
        }
        Ok(w.into_bytes())
    }

    fn value(&self) -> Result<Option<Bytes>, WireError> {
        let mut w = Writer::new();
        match self {
            Self::Offset { committed: Some(committed), .. } => write_offset(&mut w, committed)?,
            Self::Consumer { record, .. } => return modern::encode_value(record),
            Self::Share { record, .. } => return modern::encode_value(record),
            Self::Streams { record, .. } => return modern::encode_value(record),
            Self::Group { state: Some(state), .. } => write_group(&mut w, state)?,
            Self::Offset { committed: None, .. } | Self::Group { state: None, .. } => return Ok(None),
        }
        Ok(Some(w.into_bytes()))
    }
}

impl GroupRecord {
    /// Decodes a record. Returns `None` for record types that Sakia does not use.
    ///
    /// # Errors
    /// A [`RecordError`] if the record is corrupt or has an unsupported version.
    pub fn decode(key: &Bytes, value: Option<&Bytes>) -> Result<Option<Self>, RecordError> {
        let mut r = Reader::new(key);
        let record = match r.i16()? {
            0 | OFFSET_KEY_VERSION => Self::Offset {
                group_id: r.string()?,
                topic: r.string()?,
                partition: r.i32()?,
                committed: value.map(read_offset).transpose()?,
            },
            GROUP_KEY_VERSION => Self::Group { group_id: r.string()?, state: value.map(read_group).transpose()? },
            key_type => {
                let decoders = [modern::decode::<Consumer>, modern::decode::<Share>, modern::decode::<Streams>];
                let decoded = decoders.into_iter().find_map(|decode| decode(key_type, &mut r, value).transpose());
                let Some(record) = decoded else { return Ok(None) };
                record?
            }
        };
        r.end()?;
        Ok(Some(record))
    }
}

fn write_offset(w: &mut Writer, committed: &CommittedOffset) -> Result<(), WireError> {
    let version = if committed.expires_ms.is_some() { EXPIRING_OFFSET_VERSION } else { COMPACT_VERSION };
    w.i16(version);
    w.set_form(Form::of(version, COMPACT_VERSION));
    w.i64(committed.offset);
    if version >= 3 {
        w.i32(committed.leader_epoch);
    }
    w.string(&committed.metadata)?;
    w.i64(committed.committed_ms);
    if let Some(expires_ms) = committed.expires_ms {
        w.i64(expires_ms);
        return Ok(());
    }
    w.tagged(|tags| {
        if committed.topic_id.is_zero() {
            return Ok(());
        }
        tags.field(TOPIC_ID_TAG, |w| {
            w.uuid(committed.topic_id);
            Ok(())
        })
    })
}

fn read_version(r: &mut Reader<'_>) -> Result<i16, RecordError> {
    let version = r.i16()?;
    if !(0..=COMPACT_VERSION).contains(&version) {
        return Err(RecordError::Version { version });
    }
    r.set_form(Form::of(version, COMPACT_VERSION));
    Ok(version)
}

fn read_offset(value: &Bytes) -> Result<CommittedOffset, RecordError> {
    let mut r = Reader::new(value);
    let version = read_version(&mut r)?;
    let mut committed = CommittedOffset {
        offset: r.i64()?,
        leader_epoch: if version >= 3 { r.i32()? } else { -1 },
        metadata: r.string()?,
        committed_ms: r.i64()?,
        expires_ms: if version == 1 { Some(r.i64()?).filter(|expires_ms| *expires_ms != -1) } else { None },
        topic_id: TopicId::ZERO,
    };
    r.tagged(|tag, r| {
        if tag != TOPIC_ID_TAG {
            return Ok(Tagged::Unknown);
        }
        committed.topic_id = r.uuid()?;
        Ok(Tagged::Known)
    })?;
    r.end()?;
    Ok(committed)
}

fn write_group(w: &mut Writer, state: &GroupMetadata) -> Result<(), WireError> {
    w.i16(VALUE_VERSION);
    w.string(&state.protocol_type)?;
    w.i32(state.generation);
    w.nullable_string(state.protocol.as_deref())?;
    w.nullable_string(state.leader.as_deref())?;
    w.i64(state.state_since_ms.unwrap_or(-1));
    w.length(Some(state.members.len()))?;
    for member in &state.members {
        w.string(&member.member_id)?;
        w.nullable_string(member.instance_id.as_deref())?;
        w.string(&member.client_id)?;
        w.string(&member.client_host)?;
        w.i32(to_millis(member.rebalance_timeout));
        w.i32(to_millis(member.session_timeout));
        w.bytes(&member.subscription)?;
        w.bytes(&member.assignment)?;
    }
    Ok(())
}

fn read_group(value: &Bytes) -> Result<GroupMetadata, RecordError> {
    let mut r = Reader::new(value);
    let version = read_version(&mut r)?;
    let protocol_type = r.string()?;
    let generation = r.i32()?;
    let protocol = r.nullable_string()?;
    let leader = r.nullable_string()?;
    let state_since_ms = if version >= 2 { Some(r.i64()?).filter(|since_ms| *since_ms >= 0) } else { None };
    let count = r.count(14)?;
    let members = (0..count).map(|_| read_member(&mut r, version)).collect::<Result<Vec<_>, _>>()?;
    r.skip_tagged()?;
    r.end()?;
    Ok(GroupMetadata { protocol_type, generation, protocol, leader, state_since_ms, members })
}

fn read_member(r: &mut Reader<'_>, version: i16) -> Result<MemberMetadata, RecordError> {
    let member_id = r.string()?;
    let instance_id = if version >= 3 { r.nullable_string()? } else { None };
    let client_id = r.string()?;
    let client_host = r.string()?;
    let rebalance_timeout = if version >= 1 { Some(from_millis(r.i32()?, "rebalance timeout")?) } else { None };
    let session_timeout = from_millis(r.i32()?, "session timeout")?;
    let member = MemberMetadata {
        member_id,
        instance_id,
        client_id,
        client_host,
        rebalance_timeout: rebalance_timeout.unwrap_or(session_timeout),
        session_timeout,
        subscription: r.bytes()?,
        assignment: r.bytes()?,
    };
    r.skip_tagged()?;
    Ok(member)
}

fn from_millis(value: i32, field: &'static str) -> Result<Duration, RecordError> {
    let millis = u64::try_from(value).map_err(|_| RecordError::Invalid { field, value: i64::from(value) })?;
    Ok(Duration::from_millis(millis))
}
