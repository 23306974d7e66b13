//! Deletes remote segments that have expired, were never finished, or belong to a deleted topic.
//!
//! A deletion publishes `DELETE_SEGMENT_STARTED`, deletes the objects, and publishes `DELETE_SEGMENT_FINISHED`.
//!
//! Invariant: the new log start offset is checkpointed before any segment below it is deleted. In object mode, it is
//! also recorded in the cluster metadata first, where a leader without a log finds it (R22).

use std::rc::Rc;
use std::time::Duration;

use sakia_config::RetentionLimits;
use sakia_io::{Backoff, TaskPriority, now, sleep, spawn, wall_clock_ms};
use sakia_log::retention::RetentionConfig;
use sakia_remote::tiered::SegmentState;
use sakia_remote::tiered::event::{EventPartition, PartitionDeleteState};
use sakia_replica::partition::Partition;
use sakia_store::pages::delete_all;
use tracing::info;

use crate::error::TieringError;
use crate::leader_task::LeaderTask;
use crate::partitions::TieredPartition;
use crate::retention::{LogExtent, log_start_after_retention};
use crate::{RemoteSegment, TieredStorage, disabling, matching_end_offset};

/// How long an unfinished copy is left alone, because the previous leader may still finish it.
const UNFINISHED_COPY_GRACE_PERIOD: Duration = Duration::from_mins(1);

/// The backoff between attempts to delete the objects of a deleted topic.
const INITIAL_DELETE_BACKOFF: Duration = Duration::from_millis(100);
const MAX_DELETE_BACKOFF: Duration = Duration::from_mins(10);

/// Applies retention to the local and remote log together, and deletes the remote segments below the new log start
/// offset.
pub(crate) async fn delete_expired_segments(task: &LeaderTask) -> Result<(), TieringError> {
    let state = &task.state;
    let log = state.log();
    let extent =
        LogExtent { start: log.log_start_offset(), uncopied_bytes: log.bytes_from(state.first_uncopied_offset()) };
    let RetentionLimits { bytes, age } = state.partition.config().retention_limits();
    let start =
        log_start_after_retention(&state.readable_segments(), RetentionConfig { bytes, age }, extent, wall_clock_ms());
    let start = start.min(state.partition.high_watermark());
    if start > log.log_start_offset() {
        let topic = state.topic();
        let partition = state.key().partition;
        info!(topic, %partition, log_start_offset = %start, "deleting remote segments due to retention");
        state.partition.replica().advance_log_start(start);
    }
    // After an unclean election, a segment may hold only records that later leaders do not have.
    let is_diverged =
        |remote: &RemoteSegment| log.with_epochs(|epochs| matching_end_offset(&remote.metadata, epochs)).is_none();
    let is_expired = |remote: &&Rc<RemoteSegment>| {
        !is_from_later_epoch(state, remote) && (remote.metadata.next <= log.log_start_offset() || is_diverged(remote))
    };
    let expired: Vec<_> = state.catalog.borrow().readable().filter(is_expired).cloned().collect();
    if expired.is_empty() {
        return Ok(());
    }
    persist_log_start(state).await?;
    for remote in expired {
        task.check_leader()?;
        delete_segment(task, &remote).await?;
    }
    Ok(())
}

/// Starts the log at the first record that belongs on the replicas' disks, if tiering was disabled or the remote
/// segments are gone already, as after `sakia tier repair`. In the first case, it deletes them once no replica needs
/// them.
pub(crate) async fn release_remote_log(task: &LeaderTask) -> Result<(), TieringError> {
    let state = &task.state;
    let log = state.log();
    let was_tiered = state.partition.is_tiered();
    let is_due = if was_tiered {
        let is_deleted = state.has_scanned_as_leader() && state.is_deleted_below(log.local_log_start_offset());
        state.has_remote_prefix() && is_deleted
    } else {
        state.has_remote_prefix() || state.catalog.borrow().readable().next().is_some()
    };
    if !is_due {
        return Ok(());
    }
    let local_starts = disabling::local_log_starts(&task.service, state).await?;
    task.check_leader()?;
    if state.partition.is_tiered() != was_tiered {
        return Err(TieringError::ConcurrentChange);
    }
    let start = if was_tiered { local_starts.lowest } else { disabling::first_kept_offset(state, &local_starts) };
    let start = start.min(state.partition.high_watermark());
    if start > log.log_start_offset() {
        let topic = state.topic();
        let partition = state.key().partition;
        info!(topic, %partition, log_start_offset = %start, "deleting the records that are only in tiered storage");
        state.partition.replica().advance_log_start(start);
    }
    persist_log_start(state).await?;
    if was_tiered || local_starts.highest.is_none_or(|highest| highest > log.log_start_offset()) {
        return Ok(());
    }
    // If tiering is enabled again, everything below the last remaining segment counts as copied, so that goes first.
    let segments: Vec<_> = state.catalog.borrow().readable().rev().cloned().collect();
    for remote in segments.iter().filter(|remote| !is_from_later_epoch(state, remote)) {
        task.check_leader()?;
        if state.partition.is_tiered() {
            break;
        }
        delete_segment(task, remote).await?;
    }
    Ok(())
}

async fn persist_log_start(state: &TieredPartition) -> Result<(), TieringError> {
    if !state.partition.write_log_start().await {
        return Err(TieringError::Checkpoint);
    }
    state.partition.commit_log_start().await.map_err(TieringError::LogStartCommit)
}

/// Cleans up after copies and deletions that failed on this broker or that an earlier leader did not finish.
pub(crate) async fn delete_unfinished_segments(task: &LeaderTask) -> Result<(), TieringError> {
    let started_before = now().as_duration().saturating_sub(UNFINISHED_COPY_GRACE_PERIOD);
    let unfinished: Vec<Rc<RemoteSegment>> = task.state.catalog.borrow().unfinished(started_before).collect();
    for remote in unfinished.into_iter().filter(|remote| !is_from_later_epoch(&task.state, remote)) {
        task.check_leader()?;
        // In a log with a gap, a copy may look unfinished only because its last event is missing.
        let is_being_deleted = task.state.catalog.borrow().is_being_deleted(remote.metadata.id);
        if is_being_deleted || task.state.first_missing_offset().is_none() {
            delete_segment(task, &remote).await?;
        }
    }
    Ok(())
}

/// Whether the segment has records of a later leader epoch, which means that this broker is a stale leader.
fn is_from_later_epoch(state: &TieredPartition, remote: &RemoteSegment) -> bool {
    remote.metadata.epochs.last().map(|(epoch, _)| *epoch) > state.partition.leader_epoch()
}

async fn delete_segment(task: &LeaderTask, remote: &RemoteSegment) -> Result<(), TieringError> {
    let metrics = task.state.partition.metrics();
    metrics.remote_delete_requests.increment();
    delete_segment_objects(task, remote).await.inspect_err(|_| metrics.remote_delete_errors.increment())
}

async fn delete_segment_objects(task: &LeaderTask, remote: &RemoteSegment) -> Result<(), TieringError> {
    let id = remote.metadata.id;
    if !task.state.catalog.borrow().is_being_deleted(id) {
        task.publish_state(id, SegmentState::DeleteStarted, None).await?;
    }
    let prefix = task.service.key_space().segment_prefix(&task.state.key(), &remote.metadata);
    delete_all(&*task.service.store, &prefix).await?;
    task.publish_state(id, SegmentState::DeleteFinished, None).await
}

/// Deletes all remote objects of a partition whose topic was deleted. The task retries until it succeeds.
pub(crate) fn spawn_partition_deletion(service: &TieredStorage, partition: &Partition) {
    let store = service.store.clone();
    let metadata_topic = service.metadata_topic.clone();
    let handle = service.handle.clone();
    let prefix = service.key_space().partition_prefix(&partition.key());
    let subject = EventPartition { key: partition.key(), topic: partition.topic().to_owned() };
    spawn(TaskPriority::Background, async move {
        for state in [PartitionDeleteState::DeleteMarked, PartitionDeleteState::DeleteStarted] {
            metadata_topic.publish_partition_deletion(&subject, state).await;
        }
        let mut backoff = Backoff::new(INITIAL_DELETE_BACKOFF, MAX_DELETE_BACKOFF);
        while let Err(error) = delete_all(&*store, &prefix).await {
            handle.report_failure(&error);
            sleep(backoff.next_delay()).await;
        }
        info!(topic = subject.topic, prefix, "deleted remote segments of a deleted topic");
        metadata_topic.publish_partition_deletion(&subject, PartitionDeleteState::DeleteFinished).await;
    })
    .detach();
}
