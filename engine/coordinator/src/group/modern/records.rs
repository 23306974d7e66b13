//! The records that store groups in `__consumer_offsets`, in Kafka's formats.
//!
//! A group has one record for each of its epochs and three for each member, and its type may add one more. A key is
//! `type i16 · group string`, followed by `member string` in the records of members. A value starts with version 0 as
//! an i16 and continues in compact form, so every struct ends with tagged fields. The `records` module of each type of
//! group lists its key types and values.

use std::collections::BTreeSet;

use bytes::Bytes;
use sakia_protocol::codec::{Encode, Form, Reader, Tagged, WireError, Writer};

use super::member::{CurrentAssignment, MemberMetadata, MemberState};
use super::protocol::GroupProtocol;
use crate::RecordError;
use crate::group::records::GroupRecord;

pub(crate) const VALUE_VERSION: i16 = 0;

/// A key type that has been obsolete since Kafka 4.1.
const PARTITION_METADATA: i16 = 4;

/// A record of one group. A value of `None` is a tombstone.
#[derive(Clone, PartialEq, Debug)]
pub enum ModernRecord<P: GroupProtocol> {
    /// The group epoch and the hash of the inputs of the assignment.
    GroupEpoch(Option<(i32, i64)>),
    /// The epoch of the target assignment and the time at which it was computed.
    AssignmentEpoch(Option<(i32, i64)>),
    /// The subscription and identity of a member.
    Member { member_id: String, metadata: Option<MemberMetadata<P::Details>> },
    /// A member's part of the target assignment.
    Target { member_id: String, items: Option<BTreeSet<P::Item>> },
    /// The epoch of a member and the items that it owns.
    Current { member_id: String, assignment: Option<CurrentAssignment<P::Item>> },
    /// What only this type of group stores.
    State(Option<P::Stored>),
    /// A record without effect, whose commit proves that all earlier records are committed. It is a tombstone of the
    /// obsolete type 4.
    Barrier,
}

/// The first field of the key of each kind of record.
pub(crate) struct KeyTypes {
    pub(crate) group_epoch: i16,
    pub(crate) member: i16,
    pub(crate) assignment_epoch: i16,
    pub(crate) target: i16,
    pub(crate) current: i16,
    pub(crate) state: Option<i16>,
}

/// The values of one type of group. Only the group epoch and the member metadata include their final tagged fields.
pub(crate) trait RecordFormat: GroupProtocol {
    const KEY_TYPES: KeyTypes;

    /// The code of [`MemberState::Stable`], which the codes of the other states follow.
    const FIRST_STATE_CODE: i8 = 0;

    fn write_group_epoch(w: &mut Writer, (epoch, hash): (i32, i64)) -> Result<(), WireError> {
        w.i32(epoch);
        w.i64(hash);
        w.no_tagged();
        Ok(())
    }

    fn read_group_epoch(r: &mut Reader<'_>) -> Result<(i32, i64), RecordError> {
        read_struct(r, |r| Ok((r.i32()?, r.i64()?)))
    }

    fn write_member(w: &mut Writer, member: &MemberMetadata<Self::Details>) -> Result<(), WireError>;
    fn read_member(r: &mut Reader<'_>) -> Result<MemberMetadata<Self::Details>, RecordError>;

    fn write_target(w: &mut Writer, items: &BTreeSet<Self::Item>) -> Result<(), WireError>;
    fn read_target(r: &mut Reader<'_>) -> Result<BTreeSet<Self::Item>, RecordError>;

    fn write_current(w: &mut Writer, current: &CurrentAssignment<Self::Item>) -> Result<(), WireError>;
    fn read_current(r: &mut Reader<'_>) -> Result<CurrentAssignment<Self::Item>, RecordError>;

    fn write_state(w: &mut Writer, stored: &Self::Stored) -> Result<(), WireError>;
    fn read_state(r: &mut Reader<'_>) -> Result<Self::Stored, RecordError>;
}

/// Returns the tombstones of a member, in the order in which Kafka writes them.
pub(super) fn member_tombstones<P: GroupProtocol>(member_id: &str) -> [ModernRecord<P>; 3] {
    [
        ModernRecord::Current { member_id: member_id.to_owned(), assignment: None },
        ModernRecord::Target { member_id: member_id.to_owned(), items: None },
        ModernRecord::Member { member_id: member_id.to_owned(), metadata: None },
    ]
}

pub(crate) fn write_key<P: RecordFormat>(
    w: &mut Writer,
    group_id: &str,
    record: &ModernRecord<P>,
) -> Result<(), WireError> {
    let types = P::KEY_TYPES;
    let (key_type, member_id) = match record {
        ModernRecord::GroupEpoch(_) => (types.group_epoch, None),
        ModernRecord::AssignmentEpoch(_) => (types.assignment_epoch, None),
        ModernRecord::Member { member_id, .. } => (types.member, Some(member_id)),
        ModernRecord::Target { member_id, .. } => (types.target, Some(member_id)),
        ModernRecord::Current { member_id, .. } => (types.current, Some(member_id)),
        ModernRecord::State(_) => (types.state.expect("only a type with a key for its state writes one"), None),
        ModernRecord::Barrier => (PARTITION_METADATA, None),
    };
    w.i16(key_type);
    w.string(group_id)?;
    member_id.map_or(Ok(()), |member_id| w.string(member_id))
}

pub(crate) fn encode_value<P: RecordFormat>(record: &ModernRecord<P>) -> Result<Option<Bytes>, WireError> {
    let mut w = Writer::new();
    w.i16(VALUE_VERSION);
    w.set_form(Form::of(VALUE_VERSION, VALUE_VERSION));
    match record {
        ModernRecord::GroupEpoch(Some(epoch)) => P::write_group_epoch(&mut w, *epoch)?,
        ModernRecord::AssignmentEpoch(Some(epoch)) => write_tagged_epoch(&mut w, *epoch)?,
        ModernRecord::Member { metadata: Some(metadata), .. } => P::write_member(&mut w, metadata)?,
        ModernRecord::Target { items: Some(items), .. } => write_struct(&mut w, |w| P::write_target(w, items))?,
        ModernRecord::Current { assignment: Some(current), .. } => {
            write_struct(&mut w, |w| P::write_current(w, current))?;
        }
        ModernRecord::State(Some(stored)) => write_struct(&mut w, |w| P::write_state(w, stored))?,
        _ => return Ok(None),
    }
    Ok(Some(w.into_bytes()))
}

/// Decodes a record whose key has been read up to its type. Returns `None` if it belongs to another type of group.
pub(crate) fn decode<P: RecordFormat>(
    key_type: i16,
    key: &mut Reader<'_>,
    value: Option<&Bytes>,
) -> Result<Option<GroupRecord>, RecordError> {
    let KeyTypes { group_epoch, member, assignment_epoch, target, current, state } = P::KEY_TYPES;
    if ![group_epoch, member, assignment_epoch, target, current].contains(&key_type) && state != Some(key_type) {
        return Ok(None);
    }
    let group_id = key.string()?;
    let record = if key_type == group_epoch {
        ModernRecord::GroupEpoch(read_value(value, P::read_group_epoch)?)
    } else if key_type == assignment_epoch {
        ModernRecord::AssignmentEpoch(read_value(value, read_tagged_epoch)?)
    } else if key_type == member {
        ModernRecord::Member { member_id: key.string()?, metadata: read_value(value, P::read_member)? }
    } else if key_type == target {
        ModernRecord::Target { member_id: key.string()?, items: read_value(value, |r| read_struct(r, P::read_target))? }
    } else if key_type == current {
        let member_id = key.string()?;
        ModernRecord::Current { member_id, assignment: read_value(value, |r| read_struct(r, P::read_current))? }
    } else {
        ModernRecord::State(read_value(value, |r| read_struct(r, P::read_state))?)
    };
    Ok(Some(P::group_record(group_id, record)))
}

/// Writes a struct that has no tagged fields.
pub(crate) fn write_struct(
    w: &mut Writer,
    write: impl FnOnce(&mut Writer) -> Result<(), WireError>,
) -> Result<(), WireError> {
    write(w)?;
    w.no_tagged();
    Ok(())
}

/// Reads a struct and skips its tagged fields.
pub(crate) fn read_struct<T>(
    r: &mut Reader<'_>,
    read: impl FnOnce(&mut Reader<'_>) -> Result<T, RecordError>,
) -> Result<T, RecordError> {
    let value = read(r)?;
    r.skip_tagged()?;
    Ok(value)
}

fn read_value<T>(
    value: Option<&Bytes>,
    read: impl FnOnce(&mut Reader<'_>) -> Result<T, RecordError>,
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
pub(crate) fn read_first_tag<T>(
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

/// Writes `epoch i32 · [tag 0] i64`.
pub(crate) fn write_tagged_epoch(w: &mut Writer, (epoch, tagged): (i32, i64)) -> Result<(), WireError> {
    w.i32(epoch);
    w.tagged(|tags| if tagged == 0 { Ok(()) } else { tags.field(0, |w| tagged.encode(w, VALUE_VERSION)) })
}

pub(crate) fn read_tagged_epoch(r: &mut Reader<'_>) -> Result<(i32, i64), RecordError> {
    Ok((r.i32()?, read_first_tag(r, |r| r.i64())?.unwrap_or(0)))
}

/// Writes `epoch i32 · previous epoch i32 · state i8`, with which every member assignment starts.
pub(crate) fn write_progress<P: RecordFormat>(w: &mut Writer, current: &CurrentAssignment<P::Item>) {
    w.i32(current.epoch);
    w.i32(current.previous_epoch);
    let position = match current.state {
        MemberState::Stable => 0,
        MemberState::Unrevoked => 1,
        MemberState::Unreleased => 2,
    };
    w.i8(P::FIRST_STATE_CODE + position);
}

/// Reads what [`write_progress`] writes, into an assignment without items.
pub(crate) fn read_progress<P: RecordFormat>(r: &mut Reader<'_>) -> Result<CurrentAssignment<P::Item>, RecordError> {
    let epoch = r.i32()?;
    let previous_epoch = r.i32()?;
    let code = r.i8()?;
    let state = match code.checked_sub(P::FIRST_STATE_CODE) {
        Some(0) => MemberState::Stable,
        Some(1) => MemberState::Unrevoked,
        Some(2) => MemberState::Unreleased,
        _ => return Err(RecordError::Invalid { field: "member state", value: i64::from(code) }),
    };
    Ok(CurrentAssignment { epoch, previous_epoch, state, ..CurrentAssignment::default() })
}
