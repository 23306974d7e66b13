//! Passes fetch results to follower partitions, and resets a follower that has fallen behind its leader's local log.

use std::rc::Rc;

use sakia_io::prefetch::prefetch_ahead_of_append;
use sakia_protocol::ids::Offset;

use super::registry::PartitionRegistry;
use crate::partition::messages::FollowerFetchResult;
use crate::partition::remote_reader::RemoteAuxState;
use crate::partition::{BehindLeaderLog, Partition, Truncation};

pub(super) fn apply_fetch_results(partitions: &PartitionRegistry, results: Vec<FollowerFetchResult>) {
    let found = partitions.get_all(results.iter().map(|result| result.key));
    for (index, result) in results.into_iter().enumerate() {
        prefetch_ahead_of_append(&found, index);
        if let Some(partition) = &found[index]
            && let Some(behind) = partition.on_fetch_result(result)
        {
            reset_follower(partition, behind);
        }
    }
}

/// Restarts a follower's log where the leader's local log starts, or that of a new replica where tiered storage ends.
/// If earlier records are in tiered storage, the follower takes their leader epochs and producer state from there
/// (KIP-405, KIP-1023).
fn reset_follower(partition: &Rc<Partition>, behind: BehindLeaderLog) {
    let lookup = |offset| (offset, partition.remote_log().aux_state(behind.leader_log_start_offset, offset));
    let after_tiered = behind.tiered_end_offset.map(lookup).filter(|(offset, state)| may_skip_to(*offset, state));
    let Some((offset, state)) = after_tiered.or_else(|| behind.leader_local_log_start_offset.map(lookup)) else {
        return partition.update_fetcher();
    };
    let metrics = partition.metrics();
    match state {
        RemoteAuxState::NotTiered => partition.truncate_as_follower(Truncation::FullyAndStartAt(offset)),
        RemoteAuxState::Pending => {
            metrics.aux_state_requests.increment();
            // The next fetch is out of range again, which repeats the lookup.
            partition.update_fetcher();
        }
        RemoteAuxState::Ready(reset) => {
            metrics.aux_state_requests.increment();
            if reset.producers.is_none() {
                metrics.aux_state_errors.increment();
            }
            partition.truncate_as_follower(Truncation::Reset(reset));
        }
    }
}

/// Returns whether a new replica may start at `tiered_end`, or should wait to find out. The leader still has the
/// earlier records, so the replica skips them only if that loses no state (R29).
fn may_skip_to(tiered_end: Offset, state: &RemoteAuxState) -> bool {
    match state {
        RemoteAuxState::Pending => true,
        RemoteAuxState::NotTiered => false,
        RemoteAuxState::Ready(reset) => reset.at == tiered_end && reset.producers.is_some(),
    }
}
