//! The records that store share groups in `__consumer_offsets`, in Kafka's formats.
//!
//! These are the values of each key type. [`crate::group::modern::records`] describes the keys.
//! ```text
//! 10 member metadata   rack string or null · client ID string · client host string · topics []string
//! 11 group epoch       epoch i32 · metadata hash i64
//! 12 assignment epoch  epoch i32 · [tag 0] timestamp i64
//! 13 member target     []{ topic ID uuid · partitions []i32 }
//! 14 member assignment epoch i32 · previous epoch i32 · state i8 · []{ topic ID uuid · partitions []i32 }
//! 15 state directory   initializing · initialized, each []{ topic ID uuid · name string · partitions []i32 } ·
//!                      deleting []{ topic ID uuid · name string }
//! ```
//! A topic that is being initialized and one that is being deleted are the same to Sakia: both may have state that
//! cannot be used. It writes them as initializing, without partitions.

use sakia_protocol::codec::{Reader, WireError, Writer};
use sakia_protocol::ids::TopicIdPartition;

use super::{Share, StateDirectory};
use crate::RecordError;
use crate::group::modern::member::{CurrentAssignment, MemberMetadata};
use crate::group::modern::partitions::{Partitions, read_partitions, write_partitions};
use crate::group::modern::records::{
    KeyTypes, RecordFormat, VALUE_VERSION, read_progress, read_struct, write_progress,
};

impl RecordFormat for Share {
    const KEY_TYPES: KeyTypes =
        KeyTypes { member: 10, group_epoch: 11, assignment_epoch: 12, target: 13, current: 14, state: Some(15) };

    fn write_member(w: &mut Writer, member: &MemberMetadata<()>) -> Result<(), WireError> {
        w.nullable_string(member.rack_id.as_deref())?;
        w.string(&member.client_id)?;
        w.string(&member.client_host)?;
        w.length(Some(member.topics.len()))?;
        member.topics.iter().try_for_each(|topic| w.string(topic))?;
        w.no_tagged();
        Ok(())
    }

    fn read_member(r: &mut Reader<'_>) -> Result<MemberMetadata<()>, RecordError> {
        read_struct(r, |r| {
            Ok(MemberMetadata {
                rack_id: r.nullable_string()?,
                client_id: r.string()?,
                client_host: r.string()?,
                topics: r.array::<String>(VALUE_VERSION)?.into_iter().collect(),
                ..MemberMetadata::default()
            })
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
        write_partitions(w, current.assigned.keys())
    }

    fn read_current(r: &mut Reader<'_>) -> Result<CurrentAssignment<TopicIdPartition>, RecordError> {
        let mut current = read_progress::<Self>(r)?;
        current.assigned = read_partitions(r)?.into_iter().map(|partition| (partition, current.epoch)).collect();
        Ok(current)
    }

    fn write_state(w: &mut Writer, directory: &StateDirectory) -> Result<(), WireError> {
        let (initializing, initialized): (Vec<_>, Vec<_>) =
            directory.0.iter().partition(|(_, topic)| topic.initialized.is_empty());
        for topics in [initializing, initialized] {
            w.length(Some(topics.len()))?;
            for (topic_id, topic) in topics {
                w.uuid(*topic_id);
                w.string(&topic.name)?;
                w.length(Some(topic.initialized.len()))?;
                topic.initialized.iter().for_each(|index| w.i32(*index));
                w.no_tagged();
            }
        }
        w.length(Some(0))
    }

    fn read_state(r: &mut Reader<'_>) -> Result<StateDirectory, RecordError> {
        let mut directory = StateDirectory::default();
        for is_initialized in [false, true] {
            for _ in 0..r.count(19)? {
                let topic = directory.add(r.uuid()?, r.str()?);
                let partitions = r.array::<i32>(VALUE_VERSION)?;
                if is_initialized {
                    topic.initialized.extend(partitions);
                }
                r.skip_tagged()?;
            }
        }
        for _ in 0..r.count(18)? {
            directory.add(r.uuid()?, r.str()?);
            r.skip_tagged()?;
        }
        Ok(directory)
    }
}
