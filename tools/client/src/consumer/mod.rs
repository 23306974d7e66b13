//! A consumer of explicitly assigned partitions. It does not join a group.
//!
//! Each leader has at most one fetch in flight, on a thread of its own, so that an idle or unresponsive broker does not
//! delay the others. A partition is part of at most one fetch, and its position changes only on the caller's thread.

mod records;
#[cfg(test)]
mod tests;

use std::collections::{BTreeMap, BTreeSet};
use std::ops::ControlFlow;
use std::sync::mpsc::{self, Receiver, Sender};
use std::thread;
use std::time::{Duration, Instant};

use sakia_protocol::api::error::ErrorCode;
use sakia_protocol::batch::PlacedRecord;
use sakia_protocol::list_offsets::{EARLIEST, LATEST};
use sakia_protocol::messages::fetch::{FetchPartition, FetchRequest, FetchResponse, FetchTopic, PartitionData};

use crate::cluster::{BrokerHandle, SILENT_RETRIES};
use crate::{
    BrokerAddress, ClientError, ClusterClient, Isolation, PartitionOffsets, TopicPartition, check, group_by_topic,
    partition_name, topic_names,
};

const FETCH_WAIT_MS: i32 = 500;
const FETCH_BYTES_MAX: i32 = 16 << 20;
const PARTITION_BYTES_MAX: i32 = 1 << 20;

/// The longest time for which [`Consumer::poll`] waits for a response.
const POLL_TIMEOUT: Duration = Duration::from_millis(100);

/// The intervals between Metadata requests while a partition is failing, and otherwise.
const RETRY_INTERVAL: Duration = Duration::from_millis(250);
const REFRESH_INTERVAL: Duration = Duration::from_secs(5);

/// The interval between messages about a lasting failure.
const REPORT_INTERVAL: Duration = Duration::from_secs(30);

#[derive(Clone, Debug)]
pub enum ConsumerEnd {
    /// Before these offsets. The consumer fails if it makes no progress for the retry timeout of its client.
    Offsets(PartitionOffsets),
    /// Nowhere. The consumer waits for records, and for unavailable partitions, without a limit.
    Never {
        /// Whether partitions that are added to the topics are read too, from their start.
        includes_new_partitions: bool,
    },
}

#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
enum FetchState {
    #[default]
    Ready,
    InFlight,
    /// The last fetch has failed, and the next one waits for new metadata.
    AwaitingMetadata,
}

#[derive(Debug, Default)]
struct PartitionState {
    /// The offset of the next record to visit.
    position: i64,
    /// The offset at which to stop, or `i64::MAX`.
    end: i64,
    fetch: FetchState,
    /// When a fetch last returned records. A response is filled in the order of the request, so the partitions that
    /// have waited longest are requested first.
    served_at: Option<Instant>,
    failing_since: Option<Instant>,
}

struct CompletedFetch {
    broker: BrokerHandle,
    partitions: Vec<TopicPartition>,
    response: Result<FetchResponse, ClientError>,
}

/// Reads partitions from their leaders, in order within each partition.
///
/// It reports lasting failures, and records that were deleted before it could read them, on standard error.
pub struct Consumer {
    cluster: ClusterClient,
    isolation: Isolation,
    is_bounded: bool,
    includes_new_partitions: bool,
    partitions: BTreeMap<TopicPartition, PartitionState>,
    busy_brokers: BTreeSet<BrokerAddress>,
    /// The channel holds at most one fetch for each of `busy_brokers`.
    sender: Sender<CompletedFetch>,
    receiver: Receiver<CompletedFetch>,
    refreshed_at: Instant,
    progressed_at: Instant,
    stalled_for: Duration,
    reported_at: Option<Instant>,
    last_error: Option<ClientError>,
}

impl Consumer {
    /// Creates a consumer that starts at `positions`. `cluster` should have the metadata of the topics.
    pub fn new(cluster: ClusterClient, positions: PartitionOffsets, end: &ConsumerEnd, isolation: Isolation) -> Self {
        let partitions = positions.into_iter().map(|(partition, position)| {
            let end = match end {
                ConsumerEnd::Offsets(ends) => ends.get(&partition).copied().unwrap_or(position),
                ConsumerEnd::Never { .. } => i64::MAX,
            };
            (partition, PartitionState { position, end, ..PartitionState::default() })
        });
        let (sender, receiver) = mpsc::channel();
        Self {
            cluster,
            isolation,
            is_bounded: matches!(end, ConsumerEnd::Offsets(_)),
            includes_new_partitions: matches!(end, ConsumerEnd::Never { includes_new_partitions: true }),
            partitions: partitions.collect(),
            busy_brokers: BTreeSet::new(),
            sender,
            receiver,
            refreshed_at: Instant::now(),
            progressed_at: Instant::now(),
            stalled_for: Duration::ZERO,
            reported_at: None,
            last_error: None,
        }
    }

    /// Returns the client, for example to commit offsets.
    pub fn cluster(&mut self) -> &mut ClusterClient {
        &mut self.cluster
    }

    /// Returns the offset of the next record to visit in each partition.
    pub fn positions(&self) -> PartitionOffsets {
        self.partitions.iter().map(|(partition, state)| (partition.clone(), state.position)).collect()
    }

    /// Returns the number of offsets between the positions and the ends, or `None` if the consumer has no end.
    pub fn remaining(&self) -> Option<u64> {
        let remaining = |state: &PartitionState| u64::try_from(state.end - state.position).unwrap_or(0);
        self.is_bounded.then(|| self.partitions.values().map(remaining).sum())
    }

    /// Waits briefly for one response and visits its records. If `visit` breaks, the record counts as visited, and the
    /// later ones are left for the next call.
    ///
    /// # Errors
    /// Fails if an error is not retriable, a batch is corrupt, a topic has been deleted, a log has been truncated below
    /// the position, or a consumer with an end makes no progress.
    pub fn poll(
        &mut self,
        visit: impl FnMut(&TopicPartition, &PlacedRecord<'_>) -> ControlFlow<()>,
    ) -> Result<(), ClientError> {
        let started = Instant::now();
        self.receive(visit)?;
        // The time between calls does not count, because the caller may be blocked on its output.
        self.stalled_for =
            if self.progressed_at >= started { Duration::ZERO } else { self.stalled_for + started.elapsed() };
        self.check_progress()
    }

    fn receive(
        &mut self,
        mut visit: impl FnMut(&TopicPartition, &PlacedRecord<'_>) -> ControlFlow<()>,
    ) -> Result<(), ClientError> {
        self.maybe_refresh()?;
        self.start_fetches()?;
        let Ok(fetch) = self.receiver.recv_timeout(POLL_TIMEOUT) else { return Ok(()) };
        self.busy_brokers.remove(&fetch.broker.address);
        self.cluster.check_in(fetch.broker);
        self.set_fetch_state(&fetch.partitions, FetchState::Ready);
        let response = match fetch.response {
            Ok(response) => response,
            Err(error) => return self.fail(&fetch.partitions, error),
        };
        for topic in response.responses {
            for data in topic.partitions {
                let partition = (topic.topic.clone(), data.partition_index);
                if self.read_partition(partition, data, &mut visit)?.is_break() {
                    return Ok(());
                }
            }
        }
        Ok(())
    }

    fn set_fetch_state(&mut self, partitions: &[TopicPartition], fetch: FetchState) {
        for partition in partitions {
            if let Some(state) = self.partitions.get_mut(partition) {
                state.fetch = fetch;
            }
        }
    }

    fn maybe_refresh(&mut self) -> Result<(), ClientError> {
        let is_failing = self.partitions.values().any(|state| state.fetch == FetchState::AwaitingMetadata);
        if self.refreshed_at.elapsed() < if is_failing { RETRY_INTERVAL } else { REFRESH_INTERVAL } {
            return Ok(());
        }
        if is_failing || self.includes_new_partitions {
            let found = self.cluster.try_partitions(&topic_names(self.partitions.keys()))?;
            if self.includes_new_partitions {
                for partition in found {
                    self.partitions.entry(partition).or_insert(PartitionState { end: i64::MAX, ..Default::default() });
                }
            }
        }
        self.refreshed_at = Instant::now();
        for state in self.partitions.values_mut().filter(|state| state.fetch == FetchState::AwaitingMetadata) {
            state.fetch = FetchState::Ready;
        }
        Ok(())
    }

    fn start_fetches(&mut self) -> Result<(), ClientError> {
        let is_due = |state: &PartitionState| state.fetch == FetchState::Ready && state.position < state.end;
        let mut due: Vec<_> = self.partitions.iter().filter(|(_, state)| is_due(state)).collect();
        due.sort_by_key(|(_, state)| state.served_at);
        let mut by_leader: BTreeMap<BrokerAddress, Vec<(TopicPartition, FetchPartition)>> = BTreeMap::new();
        let mut leaderless = Vec::new();
        for (partition, state) in due {
            match self.cluster.leader(partition) {
                Ok(leader) if self.busy_brokers.contains(&leader.address) => {}
                Ok(leader) => {
                    let query = FetchPartition {
                        partition: partition.1,
                        // Without the epoch, a former leader would go on serving the partition as a follower.
                        current_leader_epoch: leader.epoch,
                        fetch_offset: state.position,
                        partition_max_bytes: PARTITION_BYTES_MAX,
                        ..Default::default()
                    };
                    by_leader.entry(leader.address.clone()).or_default().push((partition.clone(), query));
                }
                Err(error) => leaderless.push((partition.clone(), error)),
            }
        }
        for (address, queries) in by_leader {
            self.start_fetch(address, queries);
        }
        leaderless.into_iter().try_for_each(|(partition, error)| self.fail(&[partition], error))
    }

    fn start_fetch(&mut self, address: BrokerAddress, queries: Vec<(TopicPartition, FetchPartition)>) {
        let topics =
            group_by_topic(queries.iter().map(|(partition, query)| (partition, query)), |_, query| query.clone());
        let request = FetchRequest {
            max_wait_ms: FETCH_WAIT_MS,
            min_bytes: 1,
            max_bytes: FETCH_BYTES_MAX,
            isolation_level: self.isolation.to_wire(),
            topics: topics.map(|(topic, partitions)| FetchTopic { topic, partitions, ..Default::default() }).collect(),
            ..Default::default()
        };
        let partitions: Vec<_> = queries.into_iter().map(|(partition, _)| partition).collect();
        self.set_fetch_state(&partitions, FetchState::InFlight);
        let mut broker = self.cluster.check_out(&address);
        let sender = self.sender.clone();
        self.busy_brokers.insert(address);
        thread::spawn(move || {
            let response = broker.run(|client| {
                let response = client.fetch(&request)?;
                check(response.error_code, &format!("fetch from {}", client.address()), None).map(|()| response)
            });
            // The receiver is gone if the consumer has been dropped.
            let _ = sender.send(CompletedFetch { broker, partitions, response });
        });
    }

    fn read_partition(
        &mut self,
        partition: TopicPartition,
        data: PartitionData,
        visit: &mut impl FnMut(&TopicPartition, &PlacedRecord<'_>) -> ControlFlow<()>,
    ) -> Result<ControlFlow<()>, ClientError> {
        match check(data.error_code, &partition_name(&partition), None) {
            Ok(()) => {}
            Err(error) if error.code() == Some(ErrorCode::OffsetOutOfRange) => {
                return self.reset_position(&partition).map(ControlFlow::Continue);
            }
            Err(error) => return self.fail(&[partition], error).map(ControlFlow::Continue),
        }
        let Some(state) = self.partitions.get_mut(&partition) else { return Ok(ControlFlow::Continue(())) };
        let bytes = data.records.unwrap_or_default();
        let before = state.position;
        let aborted = match self.isolation {
            Isolation::ReadCommitted => data.aborted_transactions.unwrap_or_default(),
            Isolation::ReadUncommitted => Vec::new(),
        };
        let result =
            records::visit_records(&bytes, aborted, &mut state.position, state.end, |record| visit(&partition, record));
        state.failing_since = None;
        if state.position > before {
            self.progressed_at = Instant::now();
            state.served_at = Some(self.progressed_at);
        }
        result.map_err(|error| {
            let name = partition_name(&partition);
            let offset = state.position;
            ClientError::InvalidResponse(format!("{name}: cannot read the records at offset {offset}: {error}"))
        })
    }

    /// Handles `OFFSET_OUT_OF_RANGE`. It skips deleted records, but fails if the log now ends before the position.
    fn reset_position(&mut self, partition: &TopicPartition) -> Result<(), ClientError> {
        let mut lookup = |timestamp| {
            let offsets = self.cluster.list_offsets([partition], timestamp, Isolation::ReadUncommitted);
            offsets.complete().map(|offsets| offsets[partition])
        };
        let start = lookup(EARLIEST)?;
        let end = lookup(LATEST)?;
        let Some(state) = self.partitions.get_mut(partition) else { return Ok(()) };
        let name = partition_name(partition);
        let position = state.position;
        if position > end {
            let cause = "it was truncated, or the topic was created again";
            let message = Some(format!("offset {position} is beyond the end of the log at {end}; {cause}"));
            return Err(ClientError::Rejected { resource: name, code: ErrorCode::OffsetOutOfRange, message });
        }
        if position < start {
            eprintln!("warning: {name}: offsets {position} to {} were deleted before they were read", start - 1);
            state.position = start;
            self.progressed_at = Instant::now();
        }
        state.fetch = FetchState::AwaitingMetadata;
        Ok(())
    }

    /// Schedules another attempt for the partitions, or returns the error if it is not retriable.
    fn fail(&mut self, partitions: &[TopicPartition], error: ClientError) -> Result<(), ClientError> {
        if !error.is_retriable() {
            return Err(error);
        }
        let mut is_lasting = false;
        for partition in partitions {
            if let Some(state) = self.partitions.get_mut(partition) {
                state.fetch = FetchState::AwaitingMetadata;
                is_lasting |= state.failing_since.get_or_insert_with(Instant::now).elapsed() >= SILENT_RETRIES;
            }
        }
        if is_lasting && self.reported_at.is_none_or(|time| time.elapsed() >= REPORT_INTERVAL) {
            self.reported_at = Some(Instant::now());
            eprintln!("retrying: {error}");
        }
        self.last_error = Some(error);
        Ok(())
    }

    fn check_progress(&self) -> Result<(), ClientError> {
        let timeout = self.cluster.retry_timeout();
        if !self.is_bounded || self.stalled_for <= timeout {
            return Ok(());
        }
        let stalled = self.partitions.iter().find(|(_, state)| state.position < state.end);
        let Some((partition, state)) = stalled else { return Ok(()) };
        let cause = match &self.last_error {
            Some(error) if state.failing_since.is_some() => format!(": {error}"),
            _ => String::new(),
        };
        Err(ClientError::TimedOut(format!(
            "{}: no records at offset {} arrived within {} s{cause}",
            partition_name(partition),
            state.position,
            timeout.as_secs(),
        )))
    }
}
