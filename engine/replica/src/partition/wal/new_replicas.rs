//! The leader's side of filling a new replica from tiered storage and the remote WAL (R29, R30).
//!
//! [`ReplicaFill`] makes the decisions. A fetch puts the replica in the shard's fill queue, and the remote WAL
//! service reads and uploads the records. See docs/design/reassignment.md.

use std::time::Duration;

use sakia_log::LeasedBatches;
use sakia_metadata::image::PartitionImage;
use sakia_protocol::ids::{BrokerId, Offset};
use sakia_remote::wal::fetch_tags::FetchPreference;
use sakia_remote::wal::pack::ReadyRange;
use sakia_replication::fetch_plan::FetchPlanContext;
use sakia_replication::limits::FILL_OBJECT_BYTES;
use sakia_replication::{FetchPlan, FillStart, LeaderState, ReplicaFetch, ReplicaFill, ResponseBudget};

use super::LeaderWal;
use crate::partition::LocalReplica;
use crate::partition::remote_reader::RemoteLog;
use crate::partition::throttle::SendThrottle;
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
pub(in crate::partition) struct ReplicaFills(Vec<ReplicaFill>);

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

    pub(in crate::partition) fn contains(&self, broker: BrokerId) -> bool {
        self.0.iter().any(|fill| fill.broker == broker)
    }

    pub(in crate::partition) fn is_uploading(&self) -> bool {
        self.0.iter().any(ReplicaFill::is_uploading)
    }

    fn get_mut(&mut self, broker: BrokerId) -> Option<&mut ReplicaFill> {
        self.0.iter_mut().find(|fill| fill.broker == broker)
    }

    /// Decides whether a follower may copy from its fetch offset (R29).
    pub(in crate::partition) fn check_start(
        &mut self,
        replica: &LocalReplica,
        fetch: &ReplicaFetch,
        now: Duration,
    ) -> FillStart {
        let Some(fill) = self.get_mut(fetch.broker) else { return FillStart::Proceed };
        fill.check_start(fetch, || RemoteLog::of(replica).first_offset_of_new_replica(), now)
    }

    /// Plans the response to a new replica and schedules the uploads that it needs. Returns `None` for other followers,
    /// and while fill objects cannot be used (R30).
    ///
    /// `memory_bytes` is the replica's share of the follower's memory, or `None` if it is throttled.
    pub(in crate::partition) fn plan(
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
        fill.keep_pace(replica.throughput.produced_bytes.get(), memory_bytes, context.fallback_after, context.now);
        schedule(fill, replica);
        Some(plan)
    }
}

impl LeaderWal {
    /// See [`Leader::next_fill_read`](crate::partition::Leader::next_fill_read).
    pub(in crate::partition) fn next_fill_read(
        &mut self,
        replica: &LocalReplica,
        id: FillId,
        throttle: SendThrottle,
        now: Duration,
    ) -> Option<FillRead> {
        let may_upload = !replica.context.fills.is_suspended(now) && throttle.leader_delay(replica, now).is_none();
        let fill = self.fill(replica, id)?;
        let from = if may_upload { fill.next_upload(replica.log.written_offset()) } else { None };
        fill.is_scheduled = from.is_some();
        Some(FillRead { from: from?, bytes_max: throttle.limit_send(FILL_OBJECT_BYTES) })
    }

    /// See [`Leader::begin_fill_upload`](crate::partition::Leader::begin_fill_upload).
    pub(in crate::partition) fn begin_fill_upload(
        &mut self,
        state: &LeaderState,
        replica: &LocalReplica,
        id: FillId,
        batches: Vec<LeasedBatches>,
    ) -> Option<Vec<ReadyRange>> {
        let is_needed = begin_upload(self.fill(replica, id)?, replica, &batches);
        is_needed.then(|| batches.into_iter().map(|lease| self.ready_range(state, replica, lease)).collect())
    }

    /// Reports the outcome of a read or an upload to a fill, unless the fill has ended.
    pub fn update_fill(&mut self, replica: &LocalReplica, id: FillId, update: impl FnOnce(&mut ReplicaFill)) {
        if let Some(fill) = self.fill(replica, id) {
            update(fill);
            replica.wake_replica_fetches();
        }
    }

    fn fill(&mut self, replica: &LocalReplica, id: FillId) -> Option<&mut ReplicaFill> {
        if id.generation == replica.generation() { self.fills.get_mut(id.follower) } else { None }
    }
}

/// Starts the upload of `batches`, unless the replica has received them directly while they were read. Returns whether
/// they are to be uploaded.
fn begin_upload(fill: &mut ReplicaFill, replica: &LocalReplica, batches: &[LeasedBatches]) -> bool {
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
