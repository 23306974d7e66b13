//! The leader's side of filling a new replica from tiered storage and the remote WAL (R29, R30).
//!
//! [`ReplicaFill`] makes the decisions. A fetch puts the replica in the shard's fill queue, and the remote WAL
//! service reads and uploads the records. See docs/design/reassignment.md.

use std::time::Duration;

use sakia_log::LeasedBatches;
use sakia_metadata::image::PartitionImage;
use sakia_protocol::ids::{BrokerId, Offset};
use sakia_remote::wal::fetch_tags::FetchPreference;
use sakia_replication::fetch_plan::FetchPlanContext;
use sakia_replication::{FetchPlan, FillStart, ReplicaFetch, ReplicaFill, ResponseBudget};

use crate::partition::LocalReplica;
use crate::partition::remote_reader::RemoteLog;
use crate::shard::fill_queue::FillId;

/// Returns whether `broker` has a new replica: one that a reassignment adds or that has lost its log, and that has not
/// been in sync since.
pub(crate) fn is_new_replica(record: &PartitionImage, broker: BrokerId) -> bool {
    record.wiped_replicas.contains(&broker) && !record.is_eligible(broker)
}

/// The records to read for the next fill object.
#[derive(Clone, Copy, Debug)]
pub struct FillRead {
    pub from: Offset,
    pub bytes_max: usize,
}

/// The new replicas of a partition. The list is almost always empty.
#[derive(Default)]
pub(super) struct ReplicaFills(Vec<ReplicaFill>);

impl ReplicaFills {
    /// Starts and ends fills according to a partition record.
    pub(super) fn update(&mut self, record: &PartitionImage) {
        self.0.retain(|fill| is_new_replica(record, fill.broker));
        for &broker in &record.wiped_replicas {
            if is_new_replica(record, broker) && !self.contains(broker) {
                self.0.push(ReplicaFill::new(broker));
            }
        }
    }

    pub(super) fn contains(&self, broker: BrokerId) -> bool {
        self.0.iter().any(|fill| fill.broker == broker)
    }

    pub(super) fn is_uploading(&self) -> bool {
        self.0.iter().any(ReplicaFill::is_uploading)
    }

    pub(super) fn get_mut(&mut self, broker: BrokerId) -> Option<&mut ReplicaFill> {
        self.0.iter_mut().find(|fill| fill.broker == broker)
    }

    /// Decides whether a follower may copy from its fetch offset (R29).
    pub(super) fn check_start(&mut self, replica: &LocalReplica, fetch: &ReplicaFetch, now: Duration) -> FillStart {
        let Some(fill) = self.get_mut(fetch.broker) else { return FillStart::Proceed };
        fill.check_start(fetch, || RemoteLog::of(replica).first_offset_of_new_replica(), now)
    }

    /// Plans the response to a new replica and schedules the uploads that it needs. Returns `None` for other followers,
    /// and while fill objects cannot be used (R30).
    ///
    /// `memory_bytes` is the replica's share of the follower's memory, or `None` if it is throttled.
    pub(super) fn plan(
        &mut self,
        replica: &LocalReplica,
        fetch: &ReplicaFetch,
        context: FetchPlanContext<'_>,
        memory_bytes: Option<usize>,
        budget: &mut ResponseBudget,
    ) -> Option<FetchPlan> {
        let fill = self.get_mut(fetch.broker)?;
        if context.upload.is_none()
            || fetch.wants != FetchPreference::References
            || fetch.fetch_offset < context.compacted_end
            || replica.context.fills.is_suspended(context.now)
        {
            return None;
        }
        let plan = fill.plan(fetch, context, budget);
        fill.keep_pace(replica.metrics.bytes_in.local_value(), memory_bytes, context.fallback_after, context.now);
        schedule(fill, replica);
        Some(plan)
    }
}

/// Starts the upload of `batches`, unless the replica has received them directly while they were read. Returns whether
/// they are to be uploaded.
pub(super) fn begin_upload(fill: &mut ReplicaFill, replica: &LocalReplica, batches: &[LeasedBatches]) -> bool {
    fill.is_scheduled = false;
    let Some((first, last)) = batches.first().zip(batches.last()) else { return false };
    let offsets = first.base..last.next;
    let is_needed = fill.next_upload(replica.log.written_offset()).is_some_and(|from| offsets.contains(&from));
    if is_needed {
        fill.on_upload_started(offsets);
    }
    schedule(fill, replica);
    is_needed
}

fn schedule(fill: &mut ReplicaFill, replica: &LocalReplica) {
    if !fill.is_scheduled && fill.next_upload(replica.log.written_offset()).is_some() {
        fill.is_scheduled = true;
        let id = FillId { key: replica.key, generation: replica.generation(), follower: fill.broker };
        replica.context.fills.scheduled.push(id);
    }
}
