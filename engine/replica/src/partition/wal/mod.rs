//! What a leader keeps for replication through the remote WAL. It performs no I/O; `sakia-wal` uploads the records.
//!
//! | module | responsibility |
//! | --- | --- |
//! | [`upload`] | Turns appended records into ranges, and chooses between the remote WAL and direct replication. |
//! | [`object_ack`] | Uploads the log without gaps while the bucket acknowledges writes. |
//! | `new_replicas` | Uploads older records as fill objects. |
//! | `direct_replication`, `deliveries` | Count what followers have received as records and as references. |
//!
//! This file has the state, and what the leader reports to it about metadata changes and its followers' fetches.

mod deliveries;
mod direct_replication;
mod new_replicas;
pub mod object_ack;
pub mod upload;

pub use new_replicas::FillRead;
pub(super) use new_replicas::is_new_replica;

use std::ops::Range;
use std::time::Duration;

use sakia_config::internal_topics::is_internal;
use sakia_metadata::image::PartitionImage;
use sakia_protocol::ids::{BrokerId, Offset};
use sakia_remote::wal::direct_replication::DirectReplicationReason;
use sakia_replication::{FallbackReason, LeaderState, UploadProgress};

use super::LocalReplica;
use deliveries::WalDeliveries;
use direct_replication::DirectReplication;
use new_replicas::ReplicaFills;
use object_ack::WalEpochProgress;
use upload::{begin_uploads, should_upload};

/// The part of a [`Leader`](super::Leader) that uses the remote WAL. It lasts for one leader epoch.
pub struct LeaderWal {
    /// The progress of uploads, or `None` if the partition is only replicated directly.
    pub(super) upload: Option<UploadProgress>,
    /// Whether the partition is in the shard's upload queue.
    is_upload_scheduled: bool,
    /// The time until which nothing is uploaded, because the bucket would throttle a producer.
    bypass_until: Option<Duration>,
    /// Whether any read replica follows the partition, and therefore needs every record in the bucket.
    pub(super) serves_read_replicas: bool,
    /// Present while the bucket acknowledges writes, or the ack mode is being switched.
    epoch: Option<WalEpochProgress>,
    pub(super) fills: ReplicaFills,
    pub(super) direct_replication: DirectReplication,
    deliveries: WalDeliveries,
}

impl LeaderWal {
    /// Creates the state for a leader epoch that starts at the end of the log.
    pub(super) fn start(replica: &LocalReplica, record: &PartitionImage) -> Self {
        let lost = replica.lost_wal_records.take().filter(|(leader_epoch, _)| *leader_epoch == record.leader_epoch);
        let epoch = WalEpochProgress::start(record, lost.map(|(_, from)| from));
        let mut fills = ReplicaFills::default();
        fills.update(record);
        Self {
            upload: should_upload(replica, epoch, record.replicas.len()).then(|| begin_uploads(replica)),
            is_upload_scheduled: false,
            bypass_until: None,
            serves_read_replicas: false,
            epoch,
            fills,
            direct_replication: DirectReplication::default(),
            deliveries: WalDeliveries::default(),
        }
    }

    /// Applies a partition record, which may open or close the WAL epoch, and start or end fills.
    pub(super) fn apply_record(&mut self, record: &PartitionImage) {
        self.epoch = WalEpochProgress::reconcile(self.epoch, record);
        self.fills.update(record);
    }

    /// Returns whether the partition is uploaded, and has not fallen back to direct replication.
    pub(super) fn uses_bucket(&self) -> bool {
        self.upload.as_ref().is_some_and(|upload| !upload.is_in_fallback())
    }

    /// Returns whether a follower receives the record at `offset` from the leader, and so need not wait for an upload.
    pub(super) fn is_sent_directly(&self, offset: Offset) -> bool {
        self.upload.as_ref().is_none_or(|upload| upload.is_in_fallback() || upload.bypass_reason(offset).is_some())
            || self.direct_replication.has_slow_follower()
    }

    /// Returns the referenced bytes that a fetch from `fetch_offset` confirms.
    pub(super) fn confirm_deliveries(&mut self, follower: BrokerId, fetch_offset: Offset) -> u64 {
        self.deliveries.confirm(follower, fetch_offset)
    }

    /// Records that `follower` is sent references to `offsets`, which have `bytes` of record batches.
    pub(super) fn on_references_sent(&mut self, follower: BrokerId, offsets: Range<Offset>, bytes: u64) {
        self.deliveries.on_referenced(follower, offsets, bytes);
    }

    /// Records that `follower` is sent the records from offset `from` on.
    pub(super) fn on_records_sent(
        &mut self,
        replica: &LocalReplica,
        follower: BrokerId,
        from: Offset,
        reason: FallbackReason,
    ) {
        if self.upload.is_some() {
            self.direct_replication.enter(replica, follower, reason);
        }
        self.deliveries.discard_from(follower, from);
    }

    /// Returns why followers are sent records, or `None` if they are sent only references.
    pub(super) fn direct_replication_reason(&self, replica: &LocalReplica) -> Option<DirectReplicationReason> {
        if self.upload.is_some() {
            self.direct_replication.reason(|follower| self.fills.contains(follower))
        } else if is_internal(&replica.topic) {
            Some(DirectReplicationReason::InternalTopic)
        } else if replica.context.uploads.is_enabled() {
            Some(DirectReplicationReason::TopicDisabled)
        } else {
            Some(DirectReplicationReason::BrokerDisabled)
        }
    }

    /// Resumes uploads that had to wait, abandons those that take too long, and logs the fallbacks that have ended.
    pub(super) fn run_maintenance(&mut self, replica: &LocalReplica, now: Duration) {
        self.schedule_backlog(replica);
        self.abandon_overdue_uploads(replica, now);
        self.direct_replication.log_ended_episodes(replica, now);
    }

    /// Returns the earliest time at which maintenance or a switch of the ack mode may have something to do.
    pub(super) fn next_deadline(&self, state: &LeaderState, replica: &LocalReplica, now: Duration) -> Option<Duration> {
        let deadlines = [
            self.has_pending_object_ack_work(state, replica).then_some(now),
            self.upload.as_ref().and_then(UploadProgress::deadline),
            self.direct_replication.next_episode_end(),
        ];
        deadlines.into_iter().flatten().min()
    }
}
