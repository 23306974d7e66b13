//! The records that store streams groups in `__consumer_offsets`, in Kafka's formats.
//!
//! These are the values of each key type. [`crate::group::modern::records`] describes the keys.
//! ```text
//! 17 group epoch       epoch i32 · metadata hash i64
//! 19 member metadata   instance ID string or null · rack string or null · client ID string · client host string ·
//!                      rebalance timeout i32 · topology epoch i32 · process ID string ·
//!                      endpoint null or { host string · port u16 } · client tags []{ key string · value string }
//! 20 assignment epoch  epoch i32 · [tag 0] timestamp i64
//! 21 member target     tasks
//! 22 member assignment epoch i32 · previous epoch i32 · state i8 · assigned tasks · tasks pending revocation
//! 23 topology          as in a StreamsGroupHeartbeat request
//!
//! tasks                active · standby · warm-up, each
//!                      []{ subtopology ID string · partitions []i32 · [tag 0] assignment epochs []i32 or null }
//! ```
//! Only the active tasks of a member assignment have assignment epochs. Sakia omits the tagged fields of type 17: it
//! checks the topics again when it loads a group, and the metadata hash includes the config of the assignor.

use sakia_protocol::codec::{Reader, WireError, Writer};
use sakia_protocol::messages::streams_group_heartbeat::{TaskIds, Topology};

use super::task::{LISTED_ROLES, Role, TaskReplica, TaskReplicas, by_subtopology, of_subtopology};
use super::{Streams, StreamsDetails, StreamsMemberMetadata};
use crate::RecordError;
use crate::group::modern::member::{Assigned, CurrentAssignment};
use crate::group::modern::records::{
    KeyTypes, RecordFormat, VALUE_VERSION, read_first_tag, read_progress, read_struct, write_progress,
};

impl RecordFormat for Streams {
    const KEY_TYPES: KeyTypes =
        KeyTypes { group_epoch: 17, member: 19, assignment_epoch: 20, target: 21, current: 22, state: Some(23) };

    const FIRST_STATE_CODE: i8 = 1;

    fn write_member(w: &mut Writer, member: &StreamsMemberMetadata) -> Result<(), WireError> {
        w.nullable_string(member.instance_id.as_deref())?;
        w.nullable_string(member.rack_id.as_deref())?;
        w.string(&member.client_id)?;
        w.string(&member.client_host)?;
        w.i32(member.rebalance_timeout_ms);
        w.i32(member.details.topology_epoch);
        w.string(&member.details.process_id)?;
        w.nullable_struct(member.details.endpoint.as_ref(), VALUE_VERSION)?;
        w.array(&member.details.client_tags, VALUE_VERSION)?;
        w.no_tagged();
        Ok(())
    }

    fn read_member(r: &mut Reader<'_>) -> Result<StreamsMemberMetadata, RecordError> {
        read_struct(r, |r| {
            Ok(StreamsMemberMetadata {
                instance_id: r.nullable_string()?,
                rack_id: r.nullable_string()?,
                client_id: r.string()?,
                client_host: r.string()?,
                rebalance_timeout_ms: r.i32()?,
                details: StreamsDetails {
                    topology_epoch: r.i32()?,
                    process_id: r.str()?.into(),
                    endpoint: r.nullable_struct(VALUE_VERSION)?,
                    client_tags: r.array(VALUE_VERSION)?,
                },
                ..StreamsMemberMetadata::default()
            })
        })
    }

    fn write_target(w: &mut Writer, replicas: &TaskReplicas) -> Result<(), WireError> {
        w.array(&by_subtopology(replicas, Role::Active), VALUE_VERSION)?;
        w.array(&by_subtopology(replicas, Role::Standby), VALUE_VERSION)?;
        w.length(Some(0))
    }

    fn read_target(r: &mut Reader<'_>) -> Result<TaskReplicas, RecordError> {
        Ok(read_assigned(r, 0)?.into_keys().collect())
    }

    fn write_current(w: &mut Writer, current: &CurrentAssignment<TaskReplica>) -> Result<(), WireError> {
        write_progress::<Self>(w, current);
        write_assigned(w, &current.assigned)?;
        write_assigned(w, &current.revoking)
    }

    fn read_current(r: &mut Reader<'_>) -> Result<CurrentAssignment<TaskReplica>, RecordError> {
        let mut current = read_progress::<Self>(r)?;
        current.assigned = read_assigned(r, current.epoch)?;
        current.revoking = read_assigned(r, current.epoch)?;
        Ok(current)
    }

    fn write_state(w: &mut Writer, topology: &Topology) -> Result<(), WireError> {
        w.i32(topology.epoch);
        w.array(&topology.subtopologies, VALUE_VERSION)
    }

    fn read_state(r: &mut Reader<'_>) -> Result<Topology, RecordError> {
        Ok(Topology { epoch: r.i32()?, subtopologies: r.array(VALUE_VERSION)? })
    }
}

fn write_assigned(w: &mut Writer, assigned: &Assigned<TaskReplica>) -> Result<(), WireError> {
    let active = by_subtopology(assigned.keys(), Role::Active);
    // The active tasks come first in the map.
    let mut all_epochs = assigned.values().copied();
    w.length(Some(active.len()))?;
    for TaskIds { subtopology_id, partitions } in active {
        w.string(&subtopology_id)?;
        w.array(&partitions, VALUE_VERSION)?;
        let epochs: Vec<i32> = all_epochs.by_ref().take(partitions.len()).collect();
        w.tagged(|tags| tags.field(0, |w| w.array(&epochs, VALUE_VERSION)))?;
    }
    w.array(&by_subtopology(assigned.keys(), Role::Standby), VALUE_VERSION)?;
    w.length(Some(0))
}

/// Tasks without an assignment epoch get the member epoch.
fn read_assigned(r: &mut Reader<'_>, member_epoch: i32) -> Result<Assigned<TaskReplica>, WireError> {
    let mut assigned = Assigned::new();
    for role in LISTED_ROLES {
        for _ in 0..r.count(3)? {
            let ids = TaskIds { subtopology_id: r.string()?, partitions: r.array(VALUE_VERSION)? };
            let epochs = read_first_tag(r, |r| r.nullable_array::<i32>(VALUE_VERSION))?.flatten().unwrap_or_default();
            let epochs = epochs.into_iter().chain(std::iter::repeat(member_epoch.max(0)));
            assigned.extend(of_subtopology(&ids, role).zip(epochs));
        }
    }
    Ok(assigned)
}
