//! What a replica still does while its own disk or that of another replica is full.
//!
//! Space is freed by eviction, which needs a copy in tiered storage, and only committed records below the last stable
//! offset are copied. None of these steps may wait for space:
//!
//! - Transaction markers, the transaction log and the events of tiered storage are written to the reserved space.
//! - A marker commits only after the records before it. If that takes a full follower, the leader accepts no further
//!   records while a transaction is open, and the follower stores the remaining ones in the reserved space.
//! - A follower's segments end elsewhere than the leader's, so the leader copies everything that a full follower has.
//!
//! See docs/design/deletion.md.

use std::time::Duration;

use sakia_config::internal_topics::{TRANSACTION_STATE_TOPIC, is_internal};
use sakia_io::wall_clock_ms;
use sakia_metadata::Image;
use sakia_metadata::image::WalAck;
use sakia_metadata::impairment::Impairments;
use sakia_protocol::batch::headers;
use sakia_protocol::ids::{BrokerId, Offset};
use sakia_remote::tiered::TIER_METADATA_TOPIC;
use sakia_replication::{FollowerProgress, LeaderState};
use usize_cast::FromUsize;

use super::{LocalReplica, clock};

/// A broker is reported as full if any of its log directories is. The leader therefore rolls its segment for a follower
/// only if that has not caught up for this long, or if the segment has the age below.
const STALL_TIME: Duration = Duration::from_secs(1);
const IDLE_ROLL_AGE_MS: i64 = 60_000;

/// Returns whether appends other than markers have to stop because the log directory is full.
pub(super) fn is_out_of_space(replica: &LocalReplica) -> bool {
    let dir = replica.log_dir.state();
    if !dir.full.is_raised() {
        return false;
    }
    match replica.topic.as_str() {
        TIER_METADATA_TOPIC | TRANSACTION_STATE_TOPIC => false,
        topic => !is_internal(topic) || !dir.has_spare_bytes(),
    }
}

/// Returns whether a leader must reject batches other than markers.
pub(super) fn rejects_records(replica: &LocalReplica) -> bool {
    is_out_of_space(replica) || (needs_full_replica_for_marker(replica) && !is_internal(&replica.topic))
}

/// Returns whether a follower may append `batches`, and accounts for the reserved space that they take.
pub(super) fn try_admit_replicated(replica: &LocalReplica, batches: &[u8]) -> bool {
    if !is_out_of_space(replica) || headers(batches).all(|batch| batch.header.attributes.is_control()) {
        return true;
    }
    // Any other replica may be too far behind to reach the marker.
    replica.context.metadata.is_eligible_leader(&replica.key)
        && needs_full_replica_for_marker(replica)
        && replica.log_dir.state().try_take_spare_bytes(u64::from_usize(batches.len()))
}

/// Returns whether a transaction is open in the log, and its marker cannot be committed without a full replica.
fn needs_full_replica_for_marker(replica: &LocalReplica) -> bool {
    if replica.log.with_producers(|producers| producers.first_open_transaction().is_none()) {
        return false;
    }
    replica.context.metadata.with_image(|image| {
        let Some(record) = image.partition(&replica.key) else { return false };
        let is_full = |broker: &BrokerId| {
            if *broker == replica.context.config.node_id {
                replica.log_dir.state().full.is_raised()
            } else {
                has_full_disk(image, *broker)
            }
        };
        if record.wal_ack == WalAck::Object || !record.replicas.iter().any(is_full) {
            return false;
        }
        let is_active = |broker: &BrokerId| image.brokers.get(broker).is_some_and(|found| found.is_active());
        let with_space = record.replicas.iter().filter(|broker| is_active(broker) && !is_full(broker)).count();
        with_space < replica.config().min_insync_replicas.min(record.replicas.len())
    })
}

/// Returns the offset below which some replica is waiting for a copy in tiered storage, in order to evict its own.
pub(super) fn urgent_copy_end(replica: &LocalReplica, state: &LeaderState) -> Offset {
    let active_base = replica.log.active_segment_base_offset();
    let may_roll_for = |follower: &FollowerProgress| {
        !follower.is_caught_up(state.written_offset(), clock(), STALL_TIME)
            || wall_clock_ms().saturating_sub(replica.log.active_segment_created_ms()) >= IDLE_ROLL_AGE_MS
    };
    replica.context.metadata.with_image(|image| {
        let full = state.followers().iter().filter(|follower| has_full_disk(image, follower.broker));
        let ends = full.filter_map(|follower| {
            let end = follower.end()?;
            Some(if may_roll_for(follower) { end } else { end.min(active_base) })
        });
        ends.fold(replica.eviction_target.get().min(active_base), Offset::max)
    })
}

fn has_full_disk(image: &Image, broker: BrokerId) -> bool {
    image.impairments_of(broker).intersects(Impairments::DISK_FULL)
}
