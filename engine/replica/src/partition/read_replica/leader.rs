//! The leader's part: which fetches of a read replica it accepts, and to which read replica it sends a consumer.

use sakia_log::Log;
use sakia_metadata::Image;
use sakia_protocol::ids::{BrokerId, LeaderEpoch, Offset};
use sakia_replication::read_replicas::ReadReplicaTracker;
use sakia_replication::truncation::EpochEndOffset;
use sakia_replication::{LeaderState, ReplicaFetch, ReplicaFetchError};

use crate::partition::clock;

/// Checks that a read replica may continue its log.
///
/// The cleaner does not wait for read replicas, so it may have removed tombstones and markers of records that this one
/// has. An end offset above its log makes it start again there.
pub(crate) fn check_not_compacted(
    fetch: &ReplicaFetch,
    log: &Log,
    epoch: LeaderEpoch,
) -> Result<(), ReplicaFetchError> {
    let has_records = fetch.log_start.is_some_and(|start| start < fetch.fetch_offset);
    if has_records && fetch.fetch_offset < log.compacted_end() {
        return Err(ReplicaFetchError::Diverging(EpochEndOffset { epoch, end: log.compacted_end() }));
    }
    Ok(())
}

/// Returns an active read replica in `rack` that is caught up and can serve `fetch_offset`.
pub(crate) fn find_in_rack(
    read_replicas: &ReadReplicaTracker,
    state: &LeaderState,
    image: &Image,
    rack: &str,
    fetch_offset: Offset,
) -> Option<BrokerId> {
    let is_in_rack = |id: BrokerId| {
        image.brokers.get(&id).is_some_and(|broker| broker.is_active() && broker.rack.as_deref() == Some(rack))
    };
    read_replicas.nearest(fetch_offset, state.written_offset(), clock(), is_in_rack)
}
