//! The leader's uploads to the remote WAL: turning appended records into ranges, and handling the results.
//!
//! This file covers best-effort uploads, which only serve replication. `object_ack` covers uploads that acknowledge
//! writes.

use std::ops::Range;
use std::time::Duration;

use sakia_config::internal_topics::is_internal;
use sakia_log::LeasedBatches;
use sakia_metadata::image::WalAck;
use sakia_protocol::ids::Offset;
use sakia_remote::cost::adaptive::LoadSample;
use sakia_remote::wal::pack::ReadyRange;
use sakia_replication::{FallbackReason, FollowerProgress, IndexedSlice, LeaderState, UploadProgress};
use usize_cast::FromUsize;

use super::LeaderWal;
use super::direct_replication::DirectReplication;
use super::object_ack::{DiskBacklog, WalEpochProgress};
use crate::partition::messages::{FailedUpload, ReplicationPath};
use crate::partition::{LocalReplica, clock};
use crate::shard::upload_queue::UploadStream;

/// The maximum size of one range. More appended data is split into several ranges.
pub const UPLOAD_RANGE_BYTES_MAX: usize = 1 << 20;

/// How long a partition is replicated directly after a batch of a producer that the bucket would throttle. The records
/// of other producers are included, because that producer's next batch is acknowledged only after them.
const BYPASS_PERIOD: Duration = Duration::from_secs(1);

/// Returns whether a leader uploads its records, given the number of assigned replicas.
///
/// A partition without followers needs no objects unless the bucket acknowledges its writes. Neither does an internal
/// topic, whose few small records would each cost a PUT on an otherwise idle broker (R24, R26).
pub fn should_upload(replica: &LocalReplica, wal_epoch: Option<WalEpochProgress>, replicas: usize) -> bool {
    let config = replica.config();
    let for_acks = wal_epoch.is_some_and(WalEpochProgress::takes_appends) || config.wal_ack == WalAck::Object;
    let for_replication = config.remote_wal_enabled && replicas > 1 && !is_internal(&replica.topic);
    replica.context.uploads.is_enabled() && (for_acks || for_replication)
}

/// Returns the upload state for uploads that start at the end of the log.
pub(super) fn begin_uploads(replica: &LocalReplica) -> UploadProgress {
    UploadProgress::new(replica.log.log_end_offset(), replica.context.config.wal.fallback_after)
}

/// Returns the number of `followers` for which an upload saves cross-zone traffic.
fn count_cross_zone<'a>(followers: impl IntoIterator<Item = &'a FollowerProgress>, replica: &LocalReplica) -> usize {
    let readers = followers.into_iter().filter(|follower| follower.accepts_references());
    replica.context.metadata.count_possibly_in_other_zone(readers.map(|follower| follower.broker))
}

impl LeaderWal {
    /// Puts the partition in the upload queue, unless it is already there or is not uploaded.
    pub fn schedule_upload(&mut self, replica: &LocalReplica) {
        if self.upload.is_some() && !self.is_upload_scheduled {
            self.is_upload_scheduled = true;
            replica.context.uploads.scheduled.push(replica.key);
        }
    }

    /// Applies a change of the topic config or of the replicas to future appends. Ranges that were already enqueued are
    /// still uploaded, and followers replicate directly until they reach the first uploaded record (R12).
    pub(in crate::partition) fn start_or_stop_uploads(&mut self, replica: &LocalReplica) {
        let metadata = &replica.context.metadata;
        let replicas = metadata.with_image(|image| image.partition(&replica.key).map(|record| record.replicas.len()));
        let should_upload = should_upload(replica, self.epoch, replicas.unwrap_or(0));
        if should_upload != self.upload.is_some() {
            // Direct replication counts as a fallback only while the partition is uploaded.
            self.direct_replication = DirectReplication::default();
            self.upload = should_upload.then(|| begin_uploads(replica));
            replica.wake_replica_fetches();
        }
    }

    /// Falls back to direct replication for records whose upload has taken too long (R12).
    pub(super) fn abandon_overdue_uploads(&mut self, replica: &LocalReplica, now: Duration) {
        if let Some(upload) = &mut self.upload
            && upload.abandon_if_overdue(replica.log.log_end_offset(), now)
        {
            replica.wake_replica_fetches();
        }
    }

    /// Object acknowledgement and read replicas need every record in the bucket.
    fn needs_bucket(&self, replica: &LocalReplica) -> bool {
        replica.config().wal_ack == WalAck::Object || self.epoch.is_some() || self.serves_read_replicas
    }

    /// Returns whether the leader may choose the path.
    fn is_adaptive(&self, replica: &LocalReplica) -> bool {
        replica.config().wal_adaptive && !self.needs_bucket(replica)
    }

    /// Returns whether the partition has records, and only its topic's config keeps the leader from choosing the path.
    pub(crate) fn has_adaptive_disabled(&self, replica: &LocalReplica) -> bool {
        self.upload.is_some()
            && !replica.config().wal_adaptive
            && !self.needs_bucket(replica)
            && replica.log.bytes() > 0
    }

    /// Replicates directly for a while, if the topic allows it, because the bucket would throttle a producer.
    pub(crate) fn on_limited_producer(&mut self) {
        self.bypass_until = Some(clock() + BYPASS_PERIOD);
    }

    /// Returns the path that is chosen for new records, whether or not the bucket is available.
    fn chosen_path(&self, replica: &LocalReplica) -> ReplicationPath {
        if !self.is_adaptive(replica) {
            return ReplicationPath::RemoteWalOnly;
        }
        ReplicationPath::adaptive(&replica.config(), self.bypass_until.is_some(), &replica.context.uploads)
    }

    /// Returns the path that new records take.
    pub(in crate::partition) fn replication_path(&self, replica: &LocalReplica) -> ReplicationPath {
        if self.uses_bucket() { self.chosen_path(replica) } else { ReplicationPath::Direct }
    }

    /// Enqueues the records that are in memory and have not been enqueued yet. Called for each scheduled partition.
    pub(in crate::partition) fn enqueue_uploads(
        &mut self,
        state: &mut LeaderState,
        replica: &LocalReplica,
    ) -> DiskBacklog {
        self.is_upload_scheduled = false;
        let backlog = self.catch_up_wal_epoch(state, replica);
        if self.epoch.is_some_and(WalEpochProgress::takes_appends) {
            return self.enqueue_sequenced(state, replica);
        }
        self.enqueue_best_effort(state, replica);
        backlog
    }

    fn enqueue_best_effort(&mut self, state: &LeaderState, replica: &LocalReplica) {
        let log = &replica.log;
        let context = &replica.context;
        self.bypass_until.take_if(|until| clock() >= *until);
        let path = self.chosen_path(replica);
        while let Some(upload) = &mut self.upload
            && let Some(lease) = log.lease(upload.enqueued_end(), UPLOAD_RANGE_BYTES_MAX)
        {
            assert!(
                lease.leader_epoch == state.leader_epoch(),
                "a best-effort upload must belong to the current leader epoch (R9)"
            );
            let bytes = lease.bytes.len();
            match path {
                ReplicationPath::RemoteWal | ReplicationPath::RemoteWalOnly => {
                    upload.on_enqueued(lease.next, clock());
                    context.uploads.push_range(UploadStream::BestEffort, self.ready_range(state, replica, lease));
                    continue;
                }
                ReplicationPath::Bypassed => {
                    upload.bypass_to(lease.next, FallbackReason::LimitedProducer);
                    let cross_zone = count_cross_zone(state.followers(), replica);
                    context.metrics.bypassed_bytes.add(u64::from_usize(bytes));
                    context.metrics.bypassed_cross_zone_bytes.add(u64::from_usize(bytes * cross_zone));
                }
                ReplicationPath::Direct => {
                    let is_too_slow = context.uploads.bucket.is_too_slow(clock());
                    let reason = if is_too_slow { FallbackReason::UploadLate } else { FallbackReason::Adaptive };
                    upload.bypass_to(lease.next, reason);
                    let interval = context.metadata.broker_config().current().wal.upload_interval;
                    let followers = state.followers().len();
                    let cross_zone = count_cross_zone(state.followers(), replica);
                    context.uploads.record_direct_load(LoadSample::new(
                        bytes,
                        followers,
                        cross_zone,
                        interval,
                        clock(),
                    ));
                }
            }
            // Records that are not written yet wake the fetches when they are.
            if lease.base < state.written_offset() {
                replica.wake_replica_fetches();
            }
        }
        let Some(upload) = &mut self.upload else { return };
        if upload.enqueued_end() < log.log_end_offset() {
            // The records have left memory. They are never uploaded, and followers receive them directly (R12).
            upload.skip_to(log.log_end_offset());
            replica.wake_replica_fetches();
        }
    }

    pub(super) fn ready_range(&self, state: &LeaderState, replica: &LocalReplica, lease: LeasedBatches) -> ReadyRange {
        assert!(lease.next <= replica.log.log_end_offset(), "only records of the local log may be uploaded (R8)");
        ReadyRange {
            key: replica.key,
            leader_epoch: lease.leader_epoch,
            generation: replica.generation(),
            base: lease.base,
            next: lease.next,
            max_timestamp_ms: lease.max_timestamp_ms,
            crc32c: lease.crc32c(),
            log_start: replica.log.log_start_offset(),
            bytes: lease.bytes,
            compression: replica.config().wal_compression,
            followers: state.followers().iter().map(|follower| follower.broker).collect(),
            cross_zone_followers: self.is_adaptive(replica).then(|| count_cross_zone(state.followers(), replica)),
            shard: replica.context.shard_id.index(),
            offered_at: clock(),
        }
    }

    /// Handles a slice that is durable in the bucket. `generation` is the one in which it was enqueued.
    pub(in crate::partition) fn on_slice_published(
        &mut self,
        state: &mut LeaderState,
        replica: &LocalReplica,
        generation: u64,
        slice: IndexedSlice,
    ) {
        // A WAL epoch that is catching up uploads old records, which no follower needs and which would evict new ones.
        let is_backlog = slice.object.is_sequenced() && self.epoch.is_some_and(WalEpochProgress::is_catching_up);
        if !is_backlog {
            replica.index_slice(generation, slice);
        }
        if generation != replica.generation() {
            return;
        }
        if let Some(upload) = &mut self.upload {
            upload.on_published(slice.base, slice.next);
        }
        // No follower can have a reference to the slice yet.
        let served = state.followers().iter().filter(|follower| follower.delivered_end() >= Some(slice.next));
        self.charge_resent_bytes(replica, served, u64::from(slice.raw_length));
        if slice.object.is_sequenced() {
            self.on_sequenced_slice_durable(state, replica, &slice);
        }
        replica.wake_replica_fetches();
    }

    /// Charges the uploaded slices that end within `offsets`, which `follower` is sent directly.
    pub(in crate::partition) fn charge_resent_slices(
        &self,
        replica: &LocalReplica,
        follower: Option<&FollowerProgress>,
        offsets: Range<Offset>,
    ) {
        if self.upload.is_some() {
            let index = replica.context.wal_index.borrow();
            let slices = index.slices_from(replica.key, offsets.start).take_while(|slice| slice.next <= offsets.end);
            self.charge_resent_bytes(replica, follower, slices.map(|slice| u64::from(slice.raw_length)).sum());
        }
    }

    /// Tells adaptive replication that the upload of `bytes` has saved nothing for `followers`.
    fn charge_resent_bytes<'a>(
        &self,
        replica: &LocalReplica,
        followers: impl IntoIterator<Item = &'a FollowerProgress>,
        bytes: u64,
    ) {
        let resent_bytes = bytes * u64::from_usize(count_cross_zone(followers, replica));
        if resent_bytes > 0 && self.is_adaptive(replica) {
            replica.context.uploads.bucket.add_resent_bytes(resent_bytes);
        }
    }

    /// Handles a range that will not be uploaded. Followers receive its records directly (R12).
    pub fn on_upload_failed(&mut self, replica: &LocalReplica, range: &FailedUpload) {
        if range.generation != replica.generation() {
            return;
        }
        if let Some(upload) = &mut self.upload {
            upload.on_failed(range.base, range.next);
        }
        replica.wake_replica_fetches();
    }

    /// Returns whether everything that was appended has been uploaded or abandoned.
    pub(in crate::partition) fn are_uploads_done(&self, state: &LeaderState, replica: &LocalReplica) -> bool {
        !self.is_upload_scheduled
            && self.upload.as_ref().is_none_or(|upload| upload.in_flight() == upload.enqueued_end())
            && !self.has_pending_object_ack_work(state, replica)
    }
}
