//! Makes a broker the leader of a partition in object mode without waiting for it to catch up (R32).
//!
//! A broker without a replica becomes a *stand-in*. It is recorded as a replica that a reassignment is removing, so it
//! returns the partition in the same way as any leader that is being removed. This module performs no I/O.

use sakia_metadata::Event;
use sakia_metadata::image::{Image, PartitionImage, Reassignment, WalAck};
use sakia_protocol::ids::{BrokerId, MetadataIndex};

use super::Decision;
use super::partitions::{decide_each, find_partition, partition_changed};
use crate::command::{TakeOverPartitions, Takeover};
use crate::election::{Brokers, ElectionConfig, PartitionTrigger, next_partition_state};
use crate::error::CommandError;

pub(super) fn take_over(image: &Image, index: MetadataIndex, command: &TakeOverPartitions) -> Decision {
    decide_each(&command.partitions, |takeover| takeover.key, |takeover| take_over_one(image, index, takeover))
}

fn take_over_one(image: &Image, index: MetadataIndex, takeover: &Takeover) -> Result<Option<Event>, CommandError> {
    let Takeover { key, partition_epoch, broker, is_permanent } = *takeover;
    let (topic, before) = find_partition(image, &key)?;
    if partition_epoch != before.partition_epoch {
        return Err(CommandError::InvalidUpdateVersion);
    }
    let trigger = if is_permanent && before.stand_in() == Some(broker) {
        let mut target = before.target_replicas().to_vec();
        target.pop();
        target.insert(0, broker);
        PartitionTrigger::Reassign { target, index }
    } else if !is_permanent && before.leader.is_none() {
        checked_trigger(image, before, broker)?
    } else {
        return Err(CommandError::ElectionNotNeeded);
    };
    let after = next_partition_state(before, trigger, &Brokers::current(image), ElectionConfig::of(image, topic));
    Ok(after.map(|partition| partition_changed(key, partition)))
}

/// Returns the trigger with which `to` takes over. The caller must ensure that no leader can acknowledge any more.
pub(super) fn checked_trigger(
    image: &Image,
    partition: &PartitionImage,
    to: BrokerId,
) -> Result<PartitionTrigger, CommandError> {
    let may_take_over = partition.wal_ack == WalAck::Object && image.can_take_over(partition, to);
    if may_take_over {
        Ok(PartitionTrigger::TakeOver { to })
    } else {
        Err(CommandError::IneligibleReplica { broker: to })
    }
}

/// Makes `broker` a replica that is being removed, unless it is a replica already.
pub(crate) fn add_stand_in(partition: &mut PartitionImage, broker: BrokerId) {
    if partition.replicas.contains(&broker) {
        return;
    }
    let original = partition.replicas.clone();
    let unchanged = Reassignment { adding: Vec::new(), removing: Vec::new(), original, added_at: MetadataIndex::ZERO };
    let reassignment = partition.reassignment.get_or_insert_with(|| Box::new(unchanged));
    reassignment.removing.push(broker);
    partition.replicas.push(broker);
}

/// Returns whether `broker`, once it is active, should replace a leader that has taken over and is still recovering.
///
/// That leader has acknowledged nothing. If the bucket has lost objects, only the original replicas have their records.
pub(super) fn replaces_new_leader(partition: &PartitionImage, broker: BrokerId) -> bool {
    partition.wal_ack == WalAck::Object
        && partition.is_led_by_new_replica()
        && !partition.has_leader_opened_last_wal_epoch()
        && partition.original_replicas().contains(&broker)
        && partition.replicas.contains(&broker)
        && !partition.wiped_replicas.contains(&broker)
        && !partition.offline_replicas.contains(&broker)
}
