//! The leader's side of filling a new replica from tiered storage and the remote WAL (R29, R30).
//!
//! [`ReplicaFill`] makes the decisions. A fetch puts the replica in the shard's [`FillQueue`], and the remote WAL
//! service reads and uploads the records. See docs/design/reassignment.md.

use std::cell::Cell;
use std::ops::Range;
use std::time::Duration;

use sakia_log::LeasedBatches;
use sakia_metadata::image::PartitionImage;
use sakia_protocol::ids::{BrokerId, Offset, TopicIdPartition};
use sakia_remote::wal::fetch_tags::FetchPreference;
use sakia_remote::wal::pack::ReadyRange;
use sakia_replication::fetch_plan::FetchPlanContext;
use sakia_replication::limits::{FILL_OBJECT_BYTES, FILL_TIMEOUT_FACTOR};
use sakia_replication::{FetchPlan, FillStart, IndexedSlice, ReplicaFetch, ReplicaFill, ResponseBudget};

use super::leader::Leader;
use super::outgoing::OutgoingQueue;
use super::{Partition, clock};

/// Returns whether `broker` has a new replica: one that a reassignment adds or that has lost its log, and that has not
/// been in sync since.
pub(super) fn is_new_replica(record: &PartitionImage, broker: BrokerId) -> bool {
    record.wiped_replicas.contains(&broker) && !record.is_eligible(broker)
}

/// Identifies the fill of one replica in one leadership (R7).
#[derive(Clone, Copy, Debug)]
pub(crate) struct FillId {
    pub(crate) key: TopicIdPartition,
    generation: u64,
    follower: BrokerId,
}

/// The new replicas for which a shard's leaders have records to upload.
#[derive(Default)]
pub(crate) struct FillQueue {
    /// Has at most one entry per [`ReplicaFill`].
    pub(crate) scheduled: OutgoingQueue<FillId>,
    /// No fill object is uploaded before this time, because an upload has failed. It applies to the whole shard, so
    /// that thousands of replicas do not each wait for a timeout of their own.
    suspended_until: Cell<Duration>,
}

impl FillQueue {
    fn is_suspended(&self, now: Duration) -> bool {
        now < self.suspended_until.get()
    }
}

/// The records to read for the next fill object.
#[derive(Clone, Copy, Debug)]
pub(crate) struct FillRead {
    pub(crate) from: Offset,
    pub(crate) bytes_max: usize,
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

    fn get_mut(&mut self, broker: BrokerId) -> Option<&mut ReplicaFill> {
        self.0.iter_mut().find(|fill| fill.broker == broker)
    }

    /// Decides whether a follower may copy from its fetch offset (R29).
    pub(super) fn check_start(&mut self, partition: &Partition, fetch: &ReplicaFetch, now: Duration) -> FillStart {
        let Some(fill) = self.get_mut(fetch.broker) else { return FillStart::Proceed };
        fill.check_start(fetch, || partition.first_offset_of_new_replica(), now)
    }

    /// Plans the response to a new replica and schedules the uploads that it needs. Returns `None` for other followers,
    /// and while fill objects cannot be used (R30).
    pub(super) fn plan(
        &mut self,
        partition: &Partition,
        fetch: &ReplicaFetch,
        context: FetchPlanContext<'_>,
        budget: &mut ResponseBudget,
    ) -> Option<FetchPlan> {
        let fill = self.get_mut(fetch.broker)?;
        if context.upload.is_none()
            || fetch.wants != FetchPreference::References
            || fetch.fetch_offset < context.compacted_end
            || partition.context.fills.is_suspended(context.now)
        {
            return None;
        }
        let plan = fill.plan(fetch, context, budget);
        partition.schedule_fill(fill);
        Some(plan)
    }
}

impl Leader {
    fn fill(&mut self, id: FillId) -> Option<&mut ReplicaFill> {
        self.fills.get_mut(id.follower).filter(|_| id.generation == self.state.generation())
    }
}

impl Partition {
    /// Returns whether a new replica leaves the records that are in tiered storage there (KIP-1023).
    pub(super) fn skips_tiered_records(&self) -> bool {
        self.is_tiered() && self.context.metadata.broker_config().current().replica.fetch_last_tiered_offset
    }

    /// Returns `None` while the remote segment metadata is being loaded.
    fn first_offset_of_new_replica(&self) -> Option<Offset> {
        let local_start = self.log.local_log_start_offset();
        if !self.skips_tiered_records() {
            return Some(local_start);
        }
        self.is_remote_metadata_loaded().then(|| self.first_untiered_offset().max(local_start))
    }

    fn schedule_fill(&self, fill: &mut ReplicaFill) {
        if !fill.is_scheduled && fill.next_upload(self.log.written_offset()).is_some() {
            fill.is_scheduled = true;
            let id = FillId { key: self.key, generation: self.generation.get(), follower: fill.broker };
            self.context.fills.scheduled.push(id);
        }
    }

    /// Returns what to read for a scheduled fill, after which the caller must call [`Self::begin_fill_upload`] or
    /// [`Self::send_fill_directly`]. Returns `None` if nothing may be uploaded now. A later fetch then schedules the
    /// fill again.
    pub(crate) fn next_fill_read(&self, id: FillId) -> Option<FillRead> {
        let (mut leader, now) = (self.leader_mut()?, clock());
        let throttle = leader.throttle(self, id.follower, now);
        let may_upload = !self.context.fills.is_suspended(now) && throttle.leader_delay(self, now).is_none();
        let fill = leader.fill(id)?;
        let from = fill.next_upload(self.log.written_offset()).filter(|_| may_upload);
        fill.is_scheduled = from.is_some();
        Some(FillRead { from: from?, bytes_max: throttle.limit_send(FILL_OBJECT_BYTES) })
    }

    /// Returns the ranges to upload as one fill object, or `None` if the replica no longer needs them. The batches must
    /// be contiguous and belong to one leader epoch.
    pub(crate) fn begin_fill_upload(&self, id: FillId, batches: Vec<LeasedBatches>) -> Option<Vec<ReadyRange>> {
        let (mut leader, now) = (self.leader_mut()?, clock());
        let fill = leader.fill(id)?;
        fill.is_scheduled = false;
        let offsets: Range<Offset> = batches.first()?.base..batches.last()?.next;
        // The replica may have received the records directly during the read.
        let is_needed = fill.next_upload(self.log.written_offset()).is_some_and(|from| offsets.contains(&from));
        if is_needed {
            fill.on_upload_started(offsets);
        }
        self.schedule_fill(fill);
        if !is_needed {
            return None;
        }
        let bytes = batches.iter().map(|lease| lease.bytes.len()).sum();
        leader.throttle(self, id.follower, now).record_leader_bytes(self, bytes, now);
        Some(batches.into_iter().map(|lease| leader.ready_range(self, lease)).collect())
    }

    /// Has a new replica receive the records below `end` directly, because they cannot become a fill object.
    pub(crate) fn send_fill_directly(&self, id: FillId, end: Offset) {
        self.update_fill(id, |fill| {
            fill.is_scheduled = false;
            fill.send_directly_below(end);
        });
    }

    /// Handles a fill object that is durable in the bucket.
    pub(crate) fn on_fill_uploaded(&self, id: FillId, slice: IndexedSlice) {
        self.update_fill(id, |fill| fill.on_uploaded(slice));
    }

    /// Handles the failed upload of the fill object that starts at `base`. For twice as long as an upload may take, the
    /// shard's new replicas are served like other followers, which includes direct replication (R12).
    pub(crate) fn on_fill_upload_failed(&self, id: FillId, base: Offset) {
        let pause = self.context.config.wal.fallback_after * FILL_TIMEOUT_FACTOR * 2;
        self.context.fills.suspended_until.set(clock() + pause);
        self.update_fill(id, |fill| fill.on_upload_failed(base));
    }

    fn update_fill(&self, id: FillId, update: impl FnOnce(&mut ReplicaFill)) {
        if let Some(fill) = self.leader_mut().as_mut().and_then(|leader| leader.fill(id)) {
            update(fill);
            self.wake_replica_fetches();
        }
    }
}
