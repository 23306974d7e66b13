//! Collects the log states for WAL checkpoints, from which a leader without a log can start (R21).

use std::cell::RefCell;
use std::collections::BTreeMap;
use std::rc::Rc;
use std::time::Duration;

use sakia_io::{LogRateLimiter, TaskPriority, maybe_yield, now, sleep, spawn, timeout};
use sakia_log::{Log, snapshot};
use sakia_protocol::ids::{Offset, TopicIdPartition};
use sakia_remote::wal::object_ack::stream_checkpoint::LogState;
use sakia_replica::partition::Partition;
use sakia_replication::limits::TRANSFER_DRAIN_TIMEOUT;

use super::stream::{CHECKPOINT_LOGS_BYTES, report_omitted_states};
use crate::RemoteWal;
use crate::messages::{CheckpointLogStates, CombinerMessage};

/// How long after its start a takeover stops waiting for its checkpoint. Without it, the successor has to read more
/// objects. The store gets all the time that the transfer has, except for a margin in which to propose it.
const TAKEOVER_CHECKPOINT_TIMEOUT: Duration = TRANSFER_DRAIN_TIMEOUT.saturating_sub(Duration::from_millis(500));

/// How long a checkpoint waits at most for the records below its log states to be uploaded. A state that takes longer
/// goes into the next checkpoint, which doubles the replay of a successor. The store gets all the time that a
/// takeover has, except for a margin in which to write the checkpoint.
const UPLOAD_TIMEOUT: Duration = TAKEOVER_CHECKPOINT_TIMEOUT.saturating_sub(Duration::from_millis(500));
const _: () = assert!(!UPLOAD_TIMEOUT.is_zero());

const UPLOAD_POLL_INTERVAL: Duration = Duration::from_millis(5);

/// What each leader of a shard has contributed to WAL checkpoints.
#[derive(Default)]
pub(crate) struct LogStateCollector {
    trackers: RefCell<BTreeMap<TopicIdPartition, CheckpointTracker>>,
    omitted_states_log: LogRateLimiter,
}

impl LogStateCollector {
    /// Returns the log states for the next WAL checkpoint. It covers those of `partitions` that lead in object mode.
    pub(crate) async fn collect(self: Rc<Self>, partitions: Vec<Rc<Partition>>) -> CheckpointLogStates {
        let mut previous = self.trackers.take();
        let mut leaders = Vec::new();
        let mut changed = Vec::new();
        for partition in partitions.iter().filter(|partition| uploaded_offset(partition).is_some()) {
            let generation = partition.generation();
            let tracker = previous.remove(&partition.key()).filter(|tracker| tracker.generation == generation);
            let tracker = tracker.unwrap_or(CheckpointTracker { generation, last_end: None, candidate: None });
            let log = partition.log();
            if tracker.last_end != Some(log.log_end_offset()) {
                changed.push((log.with_producers(snapshot::encoded_len), leaders.len()));
            }
            leaders.push((partition, None));
            self.trackers.borrow_mut().insert(partition.key(), tracker);
        }
        // A state that does not fit into the checkpoint is not encoded, because that takes more memory than the state.
        let omitted = retain_smallest(&mut changed, CHECKPOINT_LOGS_BYTES);
        report_omitted_states(omitted, &self.omitted_states_log);
        for (_, index) in changed {
            let (partition, state) = &mut leaders[index];
            if uploaded_offset(partition).is_some() {
                *state = Some(log_state(partition.log()).await);
                maybe_yield().await;
            }
        }
        let deadline = now() + UPLOAD_TIMEOUT;
        for (partition, state) in &leaders {
            let Some(state) = state else { continue };
            while uploaded_offset(partition).is_some_and(|uploaded| uploaded < state.end) && now() < deadline {
                sleep(UPLOAD_POLL_INTERVAL).await;
            }
        }
        let mut states = CheckpointLogStates::new();
        let mut trackers = self.trackers.borrow_mut();
        for (partition, state) in leaders {
            let Some(uploaded) = uploaded_offset(partition) else { continue };
            let tracker = trackers.get_mut(&partition.key()).filter(|it| it.generation == partition.generation());
            states.insert(partition.key(), tracker.and_then(|tracker| tracker.next_state(state, uploaded)));
        }
        states
    }

    /// Forgets what a partition has contributed.
    pub(crate) fn remove(&self, key: &TopicIdPartition) {
        self.trackers.borrow_mut().remove(key);
    }
}

/// Has the final state of a leader's log written to a checkpoint, and then lets its takeover continue (R32).
pub(crate) fn checkpoint_for_takeover(wal: Rc<RemoteWal>, partition: Rc<Partition>) {
    // An earlier checkpoint may have omitted the state, so it is reported even if it has not changed.
    wal.log_states.remove(&partition.key());
    let generation = partition.generation();
    let deadline = now() + TAKEOVER_CHECKPOINT_TIMEOUT;
    let committed = partition.replica().watch_log_committed();
    spawn(TaskPriority::Foreground, async move {
        if let Some(committed) = committed {
            let _ = committed.await;
        }
        let written = wal.slice_reader.request(|reply| CombinerMessage::WriteCheckpoint { reply });
        let _ = timeout(deadline - now(), written).await;
        if partition.generation() == generation {
            partition.with_leader(|leader, replica| leader.on_checkpoint_finished(replica));
        }
    })
    .detach();
}

/// Chooses the log states for WAL checkpoints. A state qualifies only once all of its records are in the bucket.
struct CheckpointTracker {
    /// The generation of the leadership.
    generation: u64,
    /// The log end offset of the last state that was returned.
    last_end: Option<Offset>,
    /// A state from the previous call whose records were not all in the bucket yet.
    candidate: Option<LogState>,
}

impl CheckpointTracker {
    /// Returns the newest state that qualifies. `current` is `None` if the log has not changed, or if its state does
    /// not fit. The checkpoint then keeps the earlier state, from which a successor replays more records.
    fn next_state(&mut self, current: Option<LogState>, durable_end: Offset) -> Option<LogState> {
        let is_durable = |state: &LogState| state.end <= durable_end;
        let previous = self.candidate.take().filter(is_durable);
        let state = match current {
            Some(current) if is_durable(&current) => Some(current),
            current => {
                self.candidate = current;
                previous
            }
        };
        self.last_end = state.as_ref().map(|state| state.end).or(self.last_end);
        state
    }
}

/// Keeps as many of the items, which are paired with their lengths, as fit in `bytes_max`. The smallest go first, so
/// that a large one displaces no others. Returns how many were removed.
fn retain_smallest<T>(items: &mut Vec<(usize, T)>, bytes_max: usize) -> usize {
    let before = items.len();
    items.sort_by_key(|(length, _)| *length);
    let mut total = 0;
    items.retain(|(length, _)| {
        total += length;
        total <= bytes_max
    });
    before - items.len()
}

fn uploaded_offset(partition: &Partition) -> Option<Offset> {
    partition.leader()?.uploaded_offset()
}

async fn log_state(log: &Log) -> LogState {
    LogState {
        end: log.log_end_offset(),
        start: log.log_start_offset(),
        epochs: log.with_epochs(|epochs| epochs.entries().iter().map(|entry| (entry.epoch, entry.start)).collect()),
        // This field comes last, because the log can change while it is encoded.
        producers: log.producer_snapshot().await.into(),
    }
}

#[cfg(test)]
mod tests {
    use bytes::Bytes;

    use super::*;

    #[test]
    fn large_state_displaces_no_smaller_ones() {
        for (bytes_max, expected) in [(9, ""), (59, "cd"), (60, "cdb"), (149, "cdb"), (150, "cdba")] {
            let mut items = vec![(90, 'a'), (30, 'b'), (10, 'c'), (20, 'd')];
            let omitted = retain_smallest(&mut items, bytes_max);
            assert_eq!(items.iter().map(|(_, name)| *name).collect::<String>(), expected);
            assert_eq!(omitted, 4 - expected.len());
        }
    }

    #[test]
    fn state_is_reported_only_once_its_records_are_uploaded() {
        let state =
            |end| LogState { end: Offset::new(end), start: Offset::ZERO, epochs: Vec::new(), producers: Bytes::new() };
        let mut tracker = CheckpointTracker { generation: 1, last_end: None, candidate: None };
        for (current, uploaded, expected, last_end) in [
            (Some(10), 10, Some(10), 10),
            (Some(20), 10, None, 10),
            (Some(30), 25, Some(20), 20),
            // The current state is omitted. The log still counts as changed, so the next checkpoint tries again.
            (None, 25, None, 20),
            (Some(40), 25, None, 20),
            (None, 50, Some(40), 40),
        ] {
            assert_eq!(tracker.next_state(current.map(state), Offset::new(uploaded)), expected.map(state));
            assert_eq!(tracker.last_end, Some(Offset::new(last_end)));
        }
    }
}
