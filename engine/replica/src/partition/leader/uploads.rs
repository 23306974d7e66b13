//! The steps of the remote WAL that involve the leader's followers, high watermark, throttles or transfers. `sakia-wal`
//! calls all other steps on [`Leader::wal`].

use sakia_log::LeasedBatches;
use sakia_protocol::ids::Offset;
use sakia_remote::wal::pack::ReadyRange;
use sakia_replication::AckSwitch;
use tracing::info;

use super::Leader;
use crate::partition::wal::FillRead;
use crate::partition::wal::object_ack::{DiskBacklog, QueueSpace};
use crate::partition::{LocalReplica, clock};
use crate::shard::fill_queue::FillId;

impl Leader {
    /// Enqueues the records that are in memory and have not been enqueued yet. Called for each scheduled partition.
    pub fn enqueue_uploads(&mut self, replica: &LocalReplica) -> DiskBacklog {
        self.wal.enqueue_uploads(&mut self.state, replica)
    }

    /// Enqueues the next range of the WAL epoch, unless the broker would then have more than `queue_bytes` in flight.
    pub fn try_enqueue(&mut self, replica: &LocalReplica, lease: LeasedBatches, queue_bytes: usize) -> QueueSpace {
        self.wal.try_enqueue(&self.state, replica, lease, queue_bytes)
    }

    /// Restarts the uploads of the WAL epoch at `offset`, unless something relies on the records below it.
    pub fn skip_deleted_records(&mut self, offset: Offset) -> QueueSpace {
        let space = self.wal.skip_deleted_records(offset);
        self.transfers.is_repairing_wal = self.wal.is_repairing();
        space
    }

    /// Returns the offset below which the bucket has the log, or `None` if acks=all does not wait for the bucket.
    pub fn uploaded_offset(&self) -> Option<Offset> {
        self.wal.uploaded_offset(&self.state)
    }

    /// Proposes to switch the ack mode if the bucket or the ISR is ready to take over. `epoch_start` is the start
    /// offset of the current WAL epoch.
    pub fn maybe_propose_ack_switch(&mut self, replica: &LocalReplica, switch: AckSwitch, epoch_start: Offset) {
        if let Some(proposal) = self.state.maybe_propose_ack_switch(switch, epoch_start, clock()) {
            info!(
                topic = %replica.topic, partition = %replica.key.partition, remote.wal.ack = switch.to.name(),
                "proposing to switch the ack mode"
            );
            replica.propose(proposal);
        }
    }

    /// Continues a takeover whose WAL checkpoint has been written, or has failed.
    pub fn on_checkpoint_finished(&mut self, replica: &LocalReplica) {
        self.state.on_checkpoint_finished();
        self.transfers.poll(&mut self.state, replica, clock());
    }

    /// Lets a reassignment remove followers before the backfill has finished, because the remote WAL has all records.
    pub fn on_backfill_verified(&mut self) {
        self.transfers.is_backfill_verified = true;
    }

    /// Returns what to read for a scheduled fill, after which the caller must call [`Self::begin_fill_upload`] or
    /// clear `is_scheduled` with `LeaderWal::update_fill`. Returns `None` if nothing may be uploaded now. A later fetch
    /// then schedules the fill again.
    pub fn next_fill_read(&mut self, replica: &LocalReplica, id: FillId) -> Option<FillRead> {
        let now = clock();
        let throttle = self.throttle(replica, id.follower, now);
        self.wal.next_fill_read(replica, id, throttle, now)
    }

    /// Returns the ranges to upload as one fill object, or `None` if the replica no longer needs them. The batches must
    /// be contiguous and belong to one leader epoch.
    pub fn begin_fill_upload(
        &mut self,
        replica: &LocalReplica,
        id: FillId,
        batches: Vec<LeasedBatches>,
    ) -> Option<Vec<ReadyRange>> {
        let now = clock();
        let ranges = self.wal.begin_fill_upload(&self.state, replica, id, batches)?;
        let bytes = ranges.iter().map(|range| range.bytes.len()).sum();
        self.throttle(replica, id.follower, now).record_leader_bytes(replica, bytes, now);
        Some(ranges)
    }
}
