//! Leader recovery for `remote.wal.ack=object`: restores the log from the WAL and opens a WAL epoch (R14, R17).
//!
//! A new leader first truncates its log to what the earlier WAL epochs hold and appends the records that it is missing.
//! It then asks the controller to open its own WAL epoch. Once that epoch is in the metadata image, the partition is
//! reconciled again and the leader accepts writes. A leader without a log starts from the latest WAL checkpoint
//! instead, and backfills the older records while it leads (see [`super::backfill`]).
//!
//! When the WAL is the only record of what was acknowledged, no produced batch is appended before the WAL epoch is in
//! the metadata. Recovery never skips records that the WAL should hold, unless the election was unclean. In that case
//! the log is truncated at the first missing record, so it never has a gap.
//!
//! A leader may have the last records of the previous WAL epoch although the bucket has lost them. Its own WAL epoch
//! then starts above those records, so that a successor notices that they are missing. The leader uploads them again,
//! and only afterwards lowers the start of its WAL epoch to include them.

use std::rc::Rc;
use std::time::Duration;

use sakia_config::internal_topics::is_coordinator_topic;
use sakia_controller::command::NewWalEpoch;
use sakia_io::sync::select::{Either, either};
use sakia_io::{Backoff, TaskPriority, now, sleep, spawn, timeout};
use sakia_log::{AtLeastOne, LogReset, snapshot};
use sakia_metadata::image::{LeaderRecovery, PartitionImage, WalAck, WalEpoch};
use sakia_protocol::api::error::ErrorCode;
use sakia_protocol::epoch_cache::EpochCache;
use sakia_protocol::ids::{LeaderEpoch, Offset, TopicIdPartition, Uuid};
use sakia_remote::wal::object::SliceHeader;
use sakia_remote::wal::object_ack::epoch_scan::WalEpochScanResult;
use sakia_remote::wal::scan::LocatedSlice;
use sakia_replica::cluster::messages::{ControlMessage, WalStreamPosition};
use sakia_replica::partition::remote_reader::RemoteAuxState;
use sakia_replica::partition::{Partition, Truncation};
use tracing::{debug, info, warn};

use super::backfill::wal_epochs_below;
use crate::messages::{CombinerMessage, MissingDataPolicy, ReplayRange, ReplayRequest};
use crate::recovery::{MissingData, handle_missing};
use crate::service::{PartitionWalState, RemoteWal};
use crate::slice_reader::{LostSlice, WalRecoveryError};

/// How often recovery checks the condition that it is waiting for.
const POLL_INTERVAL: Duration = Duration::from_millis(10);

/// How often a leader that waits for the metadata checks without a notification, which a shutdown does not send. A
/// failover leaves thousands of leaders waiting at once, so a short interval would keep the shard busy.
const METADATA_RECHECK_INTERVAL: Duration = Duration::from_millis(500);

/// The longest delay between attempts to open a WAL epoch. Each attempt may list and read many objects.
const MAX_RETRY_BACKOFF: Duration = Duration::from_secs(10);

/// The first delay after a failed attempt to open a WAL epoch.
pub(crate) const INITIAL_RETRY_BACKOFF: Duration = Duration::from_millis(200);

/// How long an attempt waits for remote segment metadata before it fails.
const REMOTE_METADATA_TIMEOUT: Duration = Duration::from_secs(10);

/// Returns the offset at which a log may diverge from the WAL epochs, given its end offset and its last leader epoch.
///
/// A leader starts where the previous WAL epoch ends in the object store. Records of an earlier leader epoch beyond
/// that offset may have been kept or replaced.
fn divergence_offset(wal_epochs: &[WalEpoch], last_epoch: Option<LeaderEpoch>, end: Offset) -> Offset {
    let Some(last_epoch) = last_epoch else { return end };
    let later = wal_epochs.iter().find(|epoch| epoch.leader_epoch > last_epoch);
    later.map_or(end, |epoch| end.min(epoch.start))
}

/// Returns how far a log that matches the WAL up to `at` also matches a slice of leader epoch `epoch` that ends at
/// `next`.
///
/// A leader epoch and an offset identify a record. The start offsets of the WAL epochs are not enough to find a
/// divergence, because an epoch that was opened in the middle of a leadership also holds records of earlier leaders.
fn matching_end_offset(epochs: &EpochCache, end: Offset, at: Offset, epoch: LeaderEpoch, next: Offset) -> Offset {
    if at >= end || epochs.epoch_at(at) != Some(epoch) {
        return at;
    }
    let epoch_end = epochs.end_offset_for(epoch, end).map_or(at, |(_, end)| end);
    epoch_end.min(next)
}

/// Returns whether two logs have the same leader epochs below an offset, wherever both epoch caches have an entry.
fn epochs_match_below(one: &EpochCache, other: &EpochCache, below: Offset) -> bool {
    let starts = one.entries().iter().chain(other.entries()).map(|entry| entry.start);
    starts.filter(|start| *start < below).all(|start| match (one.epoch_at(start), other.epoch_at(start)) {
        (Some(one), Some(other)) => one == other,
        (None, _) | (_, None) => true,
    })
}

/// Opens a WAL epoch while replicas still acknowledge writes (R19).
///
/// The epoch starts where the log does, so the object store takes over only after the whole log has been uploaded.
pub(super) fn open_epoch_while_leading(wal: Rc<RemoteWal>, partition: Rc<Partition>, record: Box<PartitionImage>) {
    let state = wal.state_or_default(&partition);
    if state.is_opening_epoch.replace(true) {
        return;
    }
    spawn(TaskPriority::Background, async move {
        let opener = EpochOpener { wal: &wal, state: &state, partition: &partition, record: &record };
        let opened = async { opener.open_at(opener.first_required_batch().await?).await };
        if let Err(error) = opened.await {
            let index = partition.key().partition;
            debug!(topic = partition.topic(), partition = %index, %error, "failed to open a WAL epoch; retrying");
        }
        state.is_opening_epoch.set(false);
    })
    .detach();
}

/// Lowers the start of the open WAL epoch to `start`, from where the leader has uploaded lost records again.
pub(super) fn lower_epoch_start(wal: Rc<RemoteWal>, partition: &Partition, current: WalEpoch, start: Offset) {
    let state = wal.state_or_default(partition);
    if state.is_opening_epoch.replace(true) {
        return;
    }
    let key = partition.key();
    spawn(TaskPriority::Background, async move {
        // The leader's next maintenance visit repeats a request that has failed.
        update_epoch(&wal, key, WalEpoch { start, ..current }, Offset::ZERO, Offset::ZERO).await;
        state.is_opening_epoch.set(false);
    })
    .detach();
}

/// Returns whether the leadership that `record` describes must open a WAL epoch before it accepts writes.
pub(crate) fn is_needed(record: &PartitionImage) -> bool {
    record.wal_ack == WalAck::Object && record.current_wal_epoch().is_none()
}

/// Starts recovering the log and opening a WAL epoch. The partition is reconciled again when the epoch is open or
/// this broker has lost the leadership.
pub(crate) fn start(wal: Rc<RemoteWal>, partition: Rc<Partition>, record: Box<PartitionImage>) {
    let state = wal.state_or_default(&partition);
    partition.begin_recovery();
    spawn(TaskPriority::Foreground, async move {
        let opener = EpochOpener { wal: &wal, state: &state, partition: &partition, record: &record };
        let mut last_logged = String::new();
        let mut backoff = Backoff::new(INITIAL_RETRY_BACKOFF, MAX_RETRY_BACKOFF);
        let labels = [partition.topic(), &partition.key().partition.to_string()];
        let mut restored_end = None;
        while opener.is_still_opening() {
            if let Err(error) = opener.open(&mut restored_end).await {
                if matches!(&error, WalRecoveryError::Scan(error) if error.is_data_loss()) {
                    wal.metrics.recovery_blocked.with(&labels).set(1);
                }
                let error = error.to_string();
                if error != last_logged && opener.is_still_opening() {
                    warn!(
                        topic = partition.topic(), partition = %partition.key().partition, %error,
                        "failed to open a WAL epoch; the leader cannot accept writes yet"
                    );
                    last_logged = error;
                }
                let _ = opener.while_opening(sleep(backoff.next_delay())).await;
            }
        }
        wal.metrics.recovery_blocked.remove(&labels);
        state.recovered_epoch.set(None);
        partition.end_recovery();
        wal.replicas.request_reconcile(partition.key());
    })
    .detach();
}

/// Updates the open WAL epoch in the metadata. Its start can only decrease, and the log start offset only increase.
pub(super) async fn update_epoch(
    wal: &RemoteWal,
    key: TopicIdPartition,
    WalEpoch { bucket, stream_epoch, incarnation, first_object, leader_epoch, start, .. }: WalEpoch,
    log_start: Offset,
    tiered_end_offset: Offset,
) -> ErrorCode {
    let position = WalStreamPosition { bucket, stream_epoch, incarnation, first_object };
    let epoch = NewWalEpoch { key, leader_epoch, first_object, start, log_start, tiered_end_offset };
    request_epoch(wal, position, epoch).await
}

/// Asks the controller to open a WAL epoch, or to update it if it is already open.
async fn request_epoch(wal: &RemoteWal, position: WalStreamPosition, epoch: NewWalEpoch) -> ErrorCode {
    let request = |reply| ControlMessage::OpenWalEpoch { position, wal_epoch: epoch, reply };
    wal.replicas.control.request(request).await.unwrap_or(ErrorCode::NetworkException)
}

/// How the local records below the first WAL epoch compare with tiered storage.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
enum TieredPrefix {
    /// The leader epochs match wherever both are known.
    Matches,
    /// The local records belong to other leader epochs.
    Diverges,
    /// The records have been deleted from tiered storage.
    Deleted,
}

/// Recovers a log and opens the WAL epoch of one leadership.
struct EpochOpener<'a> {
    wal: &'a RemoteWal,
    state: &'a PartitionWalState,
    partition: &'a Rc<Partition>,
    record: &'a PartitionImage,
}

impl EpochOpener<'_> {
    /// Returns whether this broker still leads in this leader epoch and the WAL epoch is not open yet.
    fn is_still_opening(&self) -> bool {
        let key = self.partition.key();
        let replicas = &self.wal.replicas;
        replicas.is_assigned_leader(&key, self.record.leader_epoch)
            && !replicas.context().lifecycle.is_stopping()
            && replicas.with_image(|image| image.partition(&key).and_then(PartitionImage::current_wal_epoch).is_none())
    }

    /// Makes one attempt. `restored_end` keeps the result of the recovery, so that a retry requests the same start. The
    /// controller would take a lower one for a report that lost records have been uploaded again.
    async fn open(&self, restored_end: &mut Option<Offset>) -> Result<(), WalRecoveryError> {
        self.partition.wait_until_written().await;
        let start = match (self.record.wal_epochs.first(), *restored_end) {
            (None, _) => self.first_required_batch().await?,
            (Some(_), Some(end)) => end,
            (Some(first), None) => {
                let end = self.restore_log(first.start).await?;
                *restored_end = Some(end);
                end
            }
        };
        self.open_at(start).await
    }

    /// Returns the base offset of the first batch that the WAL must hold.
    ///
    /// The log start offset may lie inside that batch. Records in tiered storage need not be in the WAL as well.
    async fn first_required_batch(&self) -> Result<Offset, WalRecoveryError> {
        let log = self.partition.log();
        let start = self.partition.remote_log().first_untiered_offset().max(log.local_log_start_offset());
        let read = log.read(start, log.written_offset(), 1, AtLeastOne::Yes).await?;
        Ok(read.base().unwrap_or(start))
    }

    /// Opens the WAL epoch at `start`. Waits until the broker has a sequenced WAL stream, which requires a reachable
    /// bucket.
    async fn open_at(&self, start: Offset) -> Result<(), WalRecoveryError> {
        let position = self.stream_position().await?;
        self.wait_for_first_backup(position.incarnation).await?;
        self.state.is_epoch_pending.set(true);
        let result = self.request_and_await_epoch(position, start).await;
        self.state.is_epoch_pending.set(false);
        result
    }

    /// Waits until a backup of the metadata contains the partition, unless an earlier leader has done so (R28).
    async fn wait_for_first_backup(&self, incarnation: Uuid) -> Result<(), WalRecoveryError> {
        let is_first = self.record.wal_epochs.iter().all(|wal_epoch| wal_epoch.incarnation != incarnation);
        if !is_first {
            return Ok(());
        }
        let Some(backups) = &self.wal.backups else { return Ok(()) };
        let backup = backups.wait_for_backup(self.wal.replicas.with_image(|image| image.index));
        self.while_opening(backup).await?.ok_or(WalRecoveryError::ShuttingDown)?.map_err(WalRecoveryError::Backup)
    }

    /// Requests the WAL epoch and waits until it is in the metadata image. The leader must not close it before then.
    async fn request_and_await_epoch(
        &self,
        position: WalStreamPosition,
        start: Offset,
    ) -> Result<(), WalRecoveryError> {
        let log = self.partition.log();
        let epoch = NewWalEpoch {
            key: self.partition.key(),
            leader_epoch: self.record.leader_epoch,
            first_object: position.first_object,
            start,
            log_start: log.log_start_offset(),
            tiered_end_offset: self.partition.remote_log().durably_tiered_end(),
        };
        match request_epoch(self.wal, position, epoch).await {
            ErrorCode::None => {}
            code => return Err(WalRecoveryError::EpochRejected(code)),
        }
        self.state.opened_epoch.set(Some(self.record.leader_epoch));
        let index = self.partition.key().partition;
        let end = log.log_end_offset();
        info!(topic = self.partition.topic(), partition = %index, %start, %end, "opened WAL epoch");
        self.wait_until_no_longer_opening().await;
        Ok(())
    }

    /// Waits until the WAL epoch is in the metadata image or the leadership has ended.
    async fn wait_until_no_longer_opening(&self) {
        while self.is_still_opening() {
            let _ = timeout(METADATA_RECHECK_INTERVAL, self.state.metadata_changed.wait()).await;
        }
    }

    /// Returns the latest leader epoch whose leader is known to have had every record of this log.
    ///
    /// That is the epoch of the last record, unless this leadership began with a transfer, which verified the log
    /// (R15). The difference matters if the WAL epochs since that record are in a bucket that has failed (R31).
    ///
    /// A takeover verifies nothing. Unlike a transfer, it leaves the previous leader a replica outside the ISR.
    fn matched_epoch(&self) -> Option<LeaderEpoch> {
        // A restore also sets the end of a WAL epoch, but verifies no log.
        let incarnation = self.wal.replicas.with_image(|image| image.incarnation);
        let transferred = self.record.wal_epochs.last().filter(|last| {
            last.end.is_some()
                && last.leader_epoch.next() == self.record.leader_epoch
                && last.incarnation == incarnation
                && (self.record.in_isr(last.broker) || !self.record.replicas.contains(&last.broker))
        });
        self.partition.log().latest_epoch().max(transferred.map(|last| last.leader_epoch))
    }

    /// Returns whether this log has written and kept every record that was acknowledged in the last WAL epoch.
    fn is_log_complete(&self) -> bool {
        let log = self.partition.log();
        let broker = self.wal.replicas.config.node_id;
        let Some(last) = self.record.wal_epochs.last().filter(|last| last.broker == broker) else { return false };
        // A log that is empty or backfilling may have been lost, and reset by an earlier attempt to recover it.
        let has_survived_restart =
            self.partition.has_kept_writes_since(last.stream_epoch) && log.bytes() > 0 && !log.is_backfilling();
        (self.state.opened_epoch.get() == Some(last.leader_epoch) || has_survived_restart)
            && log.log_end_offset() >= last.start
    }

    fn missing_object_policy(&self) -> MissingDataPolicy {
        match self.record.recovery {
            LeaderRecovery::Recovered => MissingDataPolicy::Wait,
            LeaderRecovery::Recovering => MissingDataPolicy::Skip,
        }
    }

    /// Scans the WAL epochs from offset `from`, up to the slice `before` if an earlier scan stopped there.
    ///
    /// One scan returns a limited number of slices, so the result may be partial.
    async fn scan_wal(
        &self,
        from: Offset,
        range: ReplayRange,
        before: Option<&LocatedSlice>,
    ) -> Result<WalEpochScanResult, WalRecoveryError> {
        let wal_epochs = &self.record.wal_epochs;
        let wal_epochs =
            before.map_or_else(|| wal_epochs.clone(), |slice| wal_epochs_below(wal_epochs, slice.header.base));
        let resume_at = before.map(|slice| slice.object.key.clone());
        let request = |reply| {
            CombinerMessage::Replay(ReplayRequest {
                key: self.partition.key(),
                wal_epochs,
                floor: self.stream_floor(),
                from,
                range,
                resume_at,
                may_be_tiered: self.partition.is_tiered(),
                is_log_complete: self.is_log_complete(),
                needs_records: self.partition.log().bytes() == 0,
                on_missing: self.missing_object_policy(),
                reply,
            })
        };
        self.while_opening(self.wal.slice_reader.request(request)).await??.map_err(WalRecoveryError::Scan)
    }

    /// Makes the log match the WAL epochs: truncates what later leaders replaced and appends what is missing.
    ///
    /// Returns the end offset of the last WAL epoch, where the new one starts. Records of that epoch's leader beyond
    /// this offset are kept, and are the first to be uploaded.
    async fn restore_log(&self, first: Offset) -> Result<Offset, WalRecoveryError> {
        let log = self.partition.log();
        // The WAL has no records below this offset.
        let floor = first.max(self.record.log_start).max(log.log_start_offset());
        let divergence = divergence_offset(&self.record.wal_epochs, self.matched_epoch(), log.log_end_offset());
        let mut at = self.skip_to_checkpoint(divergence.max(floor)).await?;
        let is_from_checkpoint = at > divergence.max(floor);
        // A log that has just started from a checkpoint has the right leader epochs, and need not wait for tiering.
        let prefix = if is_from_checkpoint { TieredPrefix::Matches } else { self.compare_tiered_prefix(first).await? };
        // Deleted records need not match for consumers, but the producer state was built from them.
        let mut is_state_in_doubt =
            !is_from_checkpoint && self.may_diverge_in_deleted_records(divergence, floor, prefix);
        if at > log.log_end_offset() || prefix == TieredPrefix::Diverges {
            at = self.reset_log(at).await?;
            is_state_in_doubt = false;
        } else if log.is_backfilling() && at < log.local_log_start_offset() {
            // An unclean election has discarded the checkpoint at which this log started, and its producer state.
            at = self.reset_log(floor).await?;
            is_state_in_doubt = false;
        }
        // Deleted records stay deleted, whichever leader deleted them.
        let deleted = if prefix == TieredPrefix::Deleted { first } else { Offset::ZERO };
        let mut log_start = log.log_start_offset().max(self.record.log_start).max(deleted);
        // For a log that takes several scans, this stack holds the slices at which the remaining scans end.
        let mut marks = Vec::new();
        // The new WAL epoch starts at `start`, and the log matches the WAL up to `end`.
        let (start, end) = loop {
            let before = marks.pop();
            let found = match self.scan_wal(at, ReplayRange::Oldest, before.as_ref()).await {
                Ok(found) if found.gap.is_none() => found,
                // Tiered storage may hold the records that the WAL is missing.
                incomplete => match self.reset_after_newest_remote_segment(at).await? {
                    Some(further) => {
                        at = further;
                        is_state_in_doubt = false;
                        continue;
                    }
                    None => incomplete?,
                },
            };
            // One matching record shows that all earlier ones match too.
            if std::mem::take(&mut is_state_in_doubt)
                && found.slices.first().is_none_or(|slice| self.matching_end(at, slice) == at)
            {
                at = self.reset_log(at).await?;
                continue;
            }
            if before.is_some() && found.first_available.is_some() {
                // Only a scan of the whole range can distinguish deleted records from missing ones.
                marks.clear();
                continue;
            }
            if let Some(begin) = found.first_available {
                at = self.reset_log(begin).await?;
                if at > begin {
                    // The log now starts after a remote segment or at a checkpoint, so a shorter scan is enough.
                    continue;
                }
            }
            self.partition.set_lost_wal_records(self.record.leader_epoch, found.lost_from);
            marks.extend(found.resume_points);
            log_start = found.slices.iter().map(|slice| slice.header.log_start).fold(log_start, Offset::max);
            let (matched, lost) = self.apply_slices(found.slices, at).await?;
            at = matched;
            let hole = match lost {
                None => found.gap,
                Some(lost) => {
                    if let Some(further) = self.reset_after_newest_remote_segment(at).await? {
                        at = further;
                        continue;
                    }
                    handle_missing(self.missing_object_policy(), MissingData::Slice(lost.error))
                        .map_err(WalRecoveryError::Scan)?;
                    Some(lost.offsets)
                }
            };
            match hole {
                // The scan may have reached its limit on slices.
                None if at < found.end || before.is_some() => {}
                None => break (found.end, found.end),
                Some(_) if before.is_some() => marks.clear(),
                Some(hole) if log.log_start_offset() < log.log_end_offset() => {
                    self.log_data_loss(at, found.end);
                    break (hole.from, at);
                }
                Some(hole) => {
                    // The log holds no records before the gap, so it starts after the gap.
                    self.log_data_loss(at, hole.to);
                    self.truncate(Truncation::FullyAndStartAt(hole.to)).await?;
                    at = hole.to;
                }
            }
        };
        // A leader that could not reach its bucket has passed on records beyond the end of its WAL epoch (R15).
        let start = self.record.wal_epochs.last().and_then(|last| last.end).map_or(start, |end| end.min(start));
        let has_stale_tail = self.matched_epoch() < self.record.wal_epochs.last().map(|epoch| epoch.leader_epoch);
        if has_stale_tail {
            self.truncate_to(end).await?;
        }
        // Consumers may already have read up to `end`, and only written records are served.
        while log.written_offset() < end {
            self.check_still_opening()?;
            sleep(POLL_INTERVAL).await;
        }
        log.advance_log_start_offset(log_start.min(log.written_offset()));
        match self.record.recovery {
            LeaderRecovery::Recovered => Ok(start),
            // The gap in the WAL may begin below the start of the log.
            LeaderRecovery::Recovering => Ok(start.max(self.first_required_batch().await?)),
        }
    }

    /// Returns whether the log has records below `floor` that a later leader may have replaced and then deleted.
    fn may_diverge_in_deleted_records(&self, divergence: Offset, floor: Offset, prefix: TieredPrefix) -> bool {
        let is_floor_deleted = floor <= self.record.log_start || prefix == TieredPrefix::Deleted;
        // The WAL epochs that show where such a log diverges have been removed from the metadata.
        let predates_wal_epochs = self.matched_epoch() < self.record.wal_epochs.first().map(|epoch| epoch.leader_epoch);
        self.partition.log().log_start_offset() < floor
            && is_floor_deleted
            && (divergence < floor || predates_wal_epochs)
    }

    /// Returns how far the log, which matches the WAL up to `at`, also matches `slice`.
    fn matching_end(&self, at: Offset, slice: &LocatedSlice) -> Offset {
        let log = self.partition.log();
        let SliceHeader { leader_epoch, next, .. } = slice.header;
        log.with_epochs(|epochs| matching_end_offset(epochs, log.log_end_offset(), at, leader_epoch, next))
    }

    /// Continues the log, which matches the WAL up to `at`, with `slices`.
    ///
    /// Returns the offset up to which the log matches afterwards, and the first required slice that is lost.
    async fn apply_slices(
        &self,
        mut slices: Vec<LocatedSlice>,
        mut at: Offset,
    ) -> Result<(Offset, Option<LostSlice>), WalRecoveryError> {
        let log = self.partition.log();
        let first_missing = slices.iter().position(|slice| {
            at = self.matching_end(at, slice);
            at < slice.header.next
        });
        let Some(first) = first_missing else { return Ok((at, None)) };
        self.truncate_to(at).await?;
        let slices = slices.split_off(first);
        let base = slices[0].header.base;
        if log.bytes() == 0 && base < at && log.log_start_offset() == log.local_log_start_offset() {
            // The empty log would start inside a batch. This cannot happen after a remote segment.
            self.truncate(Truncation::FullyAndStartAt(base)).await?;
        }
        let end = slices.last().expect("the first missing slice is in the list").header.next;
        let lost = self.wal.slice_reader.append_slices(self.partition, slices, &|| self.check_still_opening()).await?;
        Ok((if lost.is_some() { log.log_end_offset() } else { end }, lost))
    }

    /// Discards the records at and above `at`.
    async fn truncate_to(&self, at: Offset) -> Result<(), WalRecoveryError> {
        let log = self.partition.log();
        if let Some(reset) = log.reset_below_local_start(at) {
            let reset = self.partition.with_tiered_producers(reset, || self.is_still_opening()).await;
            self.truncate(Truncation::Reset(Box::new(reset.ok_or(WalRecoveryError::NotLeader)?))).await?;
        } else if at < log.log_end_offset() {
            self.truncate(Truncation::To(at)).await?;
        }
        if log.log_end_offset() < at {
            // The log started inside a batch, and truncation removed that whole batch.
            self.truncate(Truncation::FullyAndStartAt(at)).await?;
        }
        Ok(())
    }

    /// Discards the whole log and restarts it at `at`, after the remote segment that holds the preceding record, or at
    /// a later WAL checkpoint.
    ///
    /// Returns the new log end offset.
    async fn reset_log(&self, at: Offset) -> Result<Offset, WalRecoveryError> {
        let had_records = self.partition.log().bytes() > 0;
        let start = self.partition.log().log_start_offset().max(self.record.log_start);
        let at = if let Some(reset) = self.tiered_initial_state(start, at).await? {
            // An unclean election may have discarded the end of that segment.
            let latest = reset.epochs.latest().map(|latest| latest.epoch);
            let common = divergence_offset(&self.record.wal_epochs, latest, reset.at).max(at).min(reset.at);
            self.truncate(Truncation::Reset(reset)).await?;
            self.truncate_to(common).await?;
            common
        } else {
            self.truncate(Truncation::FullyAndStartAt(at)).await?;
            at
        };
        // A log that was empty before has had its chance to start from a checkpoint.
        if had_records { self.skip_to_checkpoint(at).await } else { Ok(at) }
    }

    /// Restarts an empty log in the state that the latest WAL checkpoint recorded, if that is beyond `at` (R21).
    ///
    /// Returns the offset from which the log continues.
    async fn skip_to_checkpoint(&self, at: Offset) -> Result<Offset, WalRecoveryError> {
        let log = self.partition.log();
        // A coordinator reads its whole log before it serves anyway.
        let is_coordinator = is_coordinator_topic(self.partition.topic());
        if log.bytes() > 0 || self.record.recovery == LeaderRecovery::Recovering || is_coordinator {
            return Ok(at);
        }
        let checkpoint = match self.scan_wal(at, ReplayRange::Checkpoint, None).await {
            Ok(WalEpochScanResult { checkpoint_state: Some(checkpoint), .. }) => checkpoint,
            // The records of a bucket that has failed may be in tiered storage.
            Ok(_) | Err(WalRecoveryError::Scan(_)) => return Ok(at),
            Err(error) => return Err(error),
        };
        // The reset would continue without an invalid snapshot, which no leader may do.
        snapshot::load(checkpoint.producers.clone(), checkpoint.end)
            .await
            .map_err(|error| WalRecoveryError::CorruptCheckpoint(error.into()))?;
        let epochs = checkpoint.epochs.iter().copied().collect();
        let start = log.log_start_offset().max(self.record.log_start).max(checkpoint.start);
        log.begin_backfill(start).await?;
        let reset = LogReset { at: checkpoint.end, start, epochs, producers: Some(checkpoint.producers) };
        self.truncate(Truncation::Reset(Box::new(reset))).await?;
        Ok(checkpoint.end)
    }

    /// Returns the state that the log needs to start at or shortly after `at`, if older records are in tiered storage.
    async fn tiered_initial_state(&self, start: Offset, at: Offset) -> Result<Option<Box<LogReset>>, WalRecoveryError> {
        if !self.partition.is_tiered() {
            return Ok(None);
        }
        let found = self.await_remote_metadata(|| match self.partition.remote_log().aux_state(start, at) {
            RemoteAuxState::NotTiered => Some(None),
            RemoteAuxState::Ready(reset) => Some(Some(reset)),
            RemoteAuxState::Pending => None,
        });
        match found.await? {
            Some(found) => Ok(found),
            // Retention has deleted all remote segments below this offset.
            None if self.is_deleted_below(at) => Ok(None),
            None => Err(WalRecoveryError::RemoteSegmentUnknown(at)),
        }
    }

    /// Polls `query` until it returns a value. Returns `None` after [`REMOTE_METADATA_TIMEOUT`].
    async fn await_remote_metadata<T>(&self, query: impl Fn() -> Option<T>) -> Result<Option<T>, WalRecoveryError> {
        let until = now() + REMOTE_METADATA_TIMEOUT;
        loop {
            let result = query();
            if result.is_some() || now() >= until {
                return Ok(result);
            }
            sleep(POLL_INTERVAL).await;
            self.check_still_opening()?;
        }
    }

    async fn wait_until_remote_metadata_is_loaded(&self) -> Result<(), WalRecoveryError> {
        let loaded = self.await_remote_metadata(|| self.partition.remote_log().is_metadata_loaded().then_some(()));
        loaded.await?.ok_or(WalRecoveryError::RemoteMetadataIncomplete)
    }

    /// Restarts the log after the newest remote segment if that ends above `at`, and returns the new log end offset.
    async fn reset_after_newest_remote_segment(&self, at: Offset) -> Result<Option<Offset>, WalRecoveryError> {
        // The caller gives up the missing records if there is no such segment, so the metadata must be current.
        if self.partition.is_tiered() && self.missing_object_policy() == MissingDataPolicy::Skip {
            self.partition.remote_log().invalidate_metadata();
            self.wait_until_remote_metadata_is_loaded().await?;
        }
        let newest = self.wal.tiered.as_ref().and_then(|tiered| tiered.newest_segment(self.partition));
        let Some(newest) = newest else { return Ok(None) };
        let latest = newest.metadata.epochs.last().map(|(epoch, _)| *epoch);
        let end = divergence_offset(&self.record.wal_epochs, latest, newest.metadata.next);
        if end <= at { Ok(None) } else { self.reset_log(end).await.map(Some) }
    }

    /// Compares the local records below an offset with tiered storage.
    ///
    /// The WAL says nothing about leader epochs that are tiered or precede a switch to `remote.wal.ack=object`, and this
    /// replica may have diverged during them.
    async fn compare_tiered_prefix(&self, below: Offset) -> Result<TieredPrefix, WalRecoveryError> {
        let log = self.partition.log();
        if below <= log.log_start_offset().max(self.record.log_start) || !self.partition.is_tiered() {
            return Ok(TieredPrefix::Matches);
        }
        if log.latest_epoch() >= self.record.wal_epochs.first().map(|epoch| epoch.leader_epoch) {
            // A replica with a record of the first WAL epoch followed that leader and matches it below. No remote
            // segment has to be read, so this works while tiered storage is unavailable.
            if log.is_backfilling() {
                // The backfill finds out which earlier records still exist.
                return Ok(TieredPrefix::Matches);
            }
            self.wait_until_remote_metadata_is_loaded().await?;
            return Ok(if self.is_deleted_below(below) { TieredPrefix::Deleted } else { TieredPrefix::Matches });
        }
        let reset = self.tiered_initial_state(log.log_start_offset(), below).await?;
        Ok(match reset {
            None => TieredPrefix::Deleted,
            Some(reset) if log.with_epochs(|own| epochs_match_below(own, &reset.epochs, below)) => {
                TieredPrefix::Matches
            }
            Some(_) => TieredPrefix::Diverges,
        })
    }

    /// Returns whether every record below `offset` was in tiered storage and has been deleted there.
    fn is_deleted_below(&self, offset: Offset) -> bool {
        self.wal.tiered.as_ref().is_some_and(|tiered| tiered.is_deleted_below(self.partition, offset))
    }

    fn log_data_loss(&self, from: Offset, to: Offset) {
        warn!(
            topic = self.partition.topic(), partition = %self.partition.key().partition, %from, %to,
            "unclean election: records are missing from the WAL and are lost"
        );
    }

    async fn truncate(&self, truncation: Truncation) -> Result<(), WalRecoveryError> {
        let log = self.partition.log();
        let topic = self.partition.topic();
        let key = self.partition.key();
        info!(topic, partition = %key.partition, end = %log.log_end_offset(), %truncation, "truncating log to match the WAL");
        Ok(self.partition.truncate_for_recovery(truncation).await?)
    }

    fn check_still_opening(&self) -> Result<(), WalRecoveryError> {
        if self.is_still_opening() { Ok(()) } else { Err(WalRecoveryError::NotLeader) }
    }

    /// Returns the sequence number below which objects of the last WAL epoch's stream may have been deleted (R16).
    fn stream_floor(&self) -> u64 {
        let Some(last) = self.record.wal_epochs.last() else { return 0 };
        let stream = (last.broker, last.stream_epoch);
        self.wal.replicas.with_image(|image| image.stream_floors.get(&stream).copied().unwrap_or(0))
    }

    /// Returns the position in this broker's sequenced WAL stream at which the new WAL epoch begins.
    async fn stream_position(&self) -> Result<WalStreamPosition, WalRecoveryError> {
        // Only ranges of the current or a later generation belong to the new WAL epoch.
        let key = self.partition.key();
        let generation = self.partition.generation().saturating_sub(1);
        let request = self.wal.slice_reader.request(|reply| CombinerMessage::BeginWalEpoch { key, generation, reply });
        self.while_opening(request).await?
    }

    /// Awaits `future`, or fails as soon as the WAL epoch no longer has to be opened.
    async fn while_opening<T>(&self, future: impl Future<Output = T>) -> Result<T, WalRecoveryError> {
        match either(future, self.wait_until_no_longer_opening()).await {
            Either::Left(result) => Ok(result),
            Either::Right(()) => Err(WalRecoveryError::NotLeader),
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::recovery::test_support::wal_epoch;

    #[test]
    fn log_matches_wal_until_leader_epochs_diverge() {
        let epochs = EpochCache::of(&[(1, 0), (2, 40)]);
        let matching = |at, epoch, next| {
            matching_end_offset(&epochs, Offset::new(50), Offset::new(at), LeaderEpoch::new(epoch), Offset::new(next))
                .get()
        };
        assert_eq!(matching(10, 1, 30), 30);
        assert_eq!(matching(10, 1, 45), 40, "another leader continued from offset 40");
        assert_eq!(matching(40, 1, 45), 40);
        assert_eq!(matching(40, 2, 90), 50, "the log is missing the rest");
        assert_eq!(matching(50, 2, 90), 50);
    }

    #[test]
    fn logs_match_where_leader_epochs_match() {
        let matches =
            |one, other, below| epochs_match_below(&EpochCache::of(one), &EpochCache::of(other), Offset::new(below));
        assert!(matches(&[(1, 0), (2, 80)], &[(1, 0), (2, 80)], 100));
        assert!(!matches(&[(1, 0)], &[(1, 0), (2, 80)], 100), "another leader continued from offset 80");
        assert!(matches(&[(1, 0)], &[(1, 0), (2, 80)], 80));
        assert!(!matches(&[(1, 0), (2, 70)], &[(1, 0), (2, 80)], 100));
        assert!(matches(&[(2, 90)], &[(1, 0), (2, 80)], 100), "earlier leader epochs are no longer cached");
        assert!(matches(&[], &[(1, 0)], 100));
    }

    #[test]
    fn log_diverges_at_first_wal_epoch_it_did_not_follow() {
        let wal_epochs = [wal_epoch(0, 0), wal_epoch(3, 10), wal_epoch(5, 25)];
        let diverges_at =
            |epoch: i32, end| divergence_offset(&wal_epochs, Some(LeaderEpoch::new(epoch)), Offset::new(end)).get();
        assert_eq!(diverges_at(0, 8), 8, "the log is only behind");
        assert_eq!(diverges_at(0, 14), 10, "another leader continued from offset 10");
        assert_eq!(diverges_at(3, 40), 25);
        assert_eq!(diverges_at(5, 40), 40, "records of the last leader epoch are kept");
        assert_eq!(divergence_offset(&wal_epochs, None, Offset::new(7)), Offset::new(7), "an empty log");
    }
}
