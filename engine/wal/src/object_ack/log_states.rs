//! Collects the log states for WAL checkpoints, from which a leader without a log can start (R21).

use std::cell::RefCell;
use std::collections::BTreeMap;
use std::rc::Rc;
use std::time::Duration;

use sakia_io::{LogRateLimiter, TaskPriority, now, spawn, timeout};
use sakia_log::Log;
use sakia_protocol::ids::{Offset, TopicIdPartition};
use sakia_remote::wal::object_ack::stream_checkpoint::LogState;
use sakia_replica::partition::Partition;
use sakia_replica::replica_manager::ReplicaManager;
use tracing::warn;

use crate::RemoteWal;
use crate::messages::{CheckpointLogStates, CombinerMessage};

/// How long a takeover waits for its checkpoint. Without it, the successor has to read more objects.
const TAKEOVER_CHECKPOINT_TIMEOUT: Duration = Duration::from_millis(500);

/// The maximum encoded size of one log's state in a WAL checkpoint, which is enough for about 1,100 active
/// producers. A larger state is omitted.
pub(super) const LOG_STATE_BYTES: usize = 256 << 10;

/// What each leader of a shard has contributed to WAL checkpoints, with the generation of its leadership.
#[derive(Default)]
pub(crate) struct LogStateCollector(RefCell<BTreeMap<TopicIdPartition, (u64, CheckpointTracker)>>);

impl LogStateCollector {
    /// Returns the log states for the next WAL checkpoint. It covers the led partitions in object mode.
    pub(crate) fn collect(&self, replicas: &ReplicaManager) -> CheckpointLogStates {
        let mut trackers = self.0.borrow_mut();
        trackers.retain(|key, (generation, _)| {
            replicas.partition(key).is_some_and(|partition| partition.generation() == *generation)
        });
        let mut states = CheckpointLogStates::new();
        for partition in replicas.partitions() {
            if let Some(uploaded_offset) = partition.leader().and_then(|leader| leader.uploaded_offset()) {
                let (_, tracker) = trackers
                    .entry(partition.key())
                    .or_insert_with(|| (partition.generation(), CheckpointTracker::default()));
                states.insert(partition.key(), tracker.next_state(&partition, uploaded_offset));
            }
        }
        states
    }

    /// Forgets what a partition has contributed.
    pub(crate) fn remove(&self, key: &TopicIdPartition) {
        self.0.borrow_mut().remove(key);
    }
}

/// Has the final state of a leader's log written to a checkpoint, and then lets its takeover continue (R32).
pub(crate) fn checkpoint_for_takeover(wal: Rc<RemoteWal>, partition: Rc<Partition>) {
    if snapshot(partition.log()).encoded_length() > LOG_STATE_BYTES {
        // The partition would be offline while the successor downloads all untiered records.
        partition.with_leader(|leader, _| leader.abort_takeover());
        return;
    }
    // The tracker skips a state that was once too large until it has fewer producers, so it has to start afresh.
    wal.log_states.remove(&partition.key());
    let generation = partition.generation();
    let committed = partition.replica().watch_log_committed();
    spawn(TaskPriority::Foreground, async move {
        if let Some(committed) = committed {
            let _ = committed.await;
        }
        let written = wal.slice_reader.request(|reply| CombinerMessage::WriteCheckpoint { reply });
        let _ = timeout(TAKEOVER_CHECKPOINT_TIMEOUT, written).await;
        if partition.generation() == generation {
            partition.with_leader(|leader, replica| leader.on_checkpoint_finished(replica));
        }
    })
    .detach();
}

/// Chooses the log states for WAL checkpoints. A state qualifies only once all of its records are in the bucket.
#[derive(Default)]
struct CheckpointTracker {
    /// The log end offset of the last state that was returned.
    last_end: Option<Offset>,
    /// A state from the previous call whose records were not all in the bucket yet.
    candidate: Option<LogState>,
    /// The number of producers with which the state was too large. It is not encoded again until there are fewer.
    too_many_producers: Option<usize>,
    size_log: LogRateLimiter,
}

impl CheckpointTracker {
    fn next_state(&mut self, partition: &Partition, durable_end: Offset) -> Option<LogState> {
        let is_durable = |state: &LogState| state.end <= durable_end;
        let previous = self.candidate.take().filter(is_durable);
        let state = match self.changed_state(partition) {
            Some(current) if is_durable(&current) => Some(current),
            // The current state of a busy log is never durable yet, but it will be by the next call.
            current => {
                self.candidate = current;
                previous
            }
        };
        self.last_end = state.as_ref().map(|state| state.end).or(self.last_end);
        state
    }

    /// Returns the current state, unless it is unchanged or too large.
    fn changed_state(&mut self, partition: &Partition) -> Option<LogState> {
        let log = partition.log();
        let producers = log.producer_ids();
        let is_too_large = self.too_many_producers.is_some_and(|too_many| producers >= too_many);
        if is_too_large || self.last_end == Some(log.log_end_offset()) {
            return None;
        }
        let state = snapshot(log);
        if state.encoded_length() <= LOG_STATE_BYTES {
            self.too_many_producers = None;
            return Some(state);
        }
        if self.too_many_producers.replace(producers).is_none()
            && self.size_log.record(1, now().as_duration()).is_some()
        {
            warn!(
                topic = partition.topic(), partition = %partition.key().partition, producers,
                "the producer state is too large for WAL checkpoints, so a takeover has to download more records; \
                 reuse producers, or lower producer.id.expiration.ms"
            );
        }
        None
    }
}

fn snapshot(log: &Log) -> LogState {
    LogState {
        end: log.log_end_offset(),
        start: log.log_start_offset(),
        epochs: log.with_epochs(|epochs| epochs.entries().iter().map(|entry| (entry.epoch, entry.start)).collect()),
        producers: log.producer_snapshot().into(),
    }
}
