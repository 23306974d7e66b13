//! Consumers. Each runs one `fetcher` task per broker, and a `group` member if it belongs to a group. In a
//! `share_group`, that task works through a `queue` instead.
//!
//! The fetch positions are in the load's [`Progress`] rather than in the consumers. A rebalance therefore neither skips
//! nor repeats records, and every violation that verification finds is the cluster's. The modules `session`, `reader`
//! and `assignor` perform no I/O.

mod assignor;
mod fetcher;
mod group;
mod link;
mod queue;
mod reader;
mod session;
mod share_group;

use std::cell::RefCell;
use std::collections::BTreeMap;
use std::rc::Rc;
use std::sync::atomic::{AtomicI64, Ordering};
use std::sync::{Arc, Mutex, MutexGuard};
use std::time::Duration;

use glommio::timer::sleep;
use sakia_client::{ClusterClient, share_groups};
use sakia_protocol::api::error::ErrorCode;
use sakia_protocol::batch::BatchHeader;
use sakia_protocol::ids::Uuid;
use sakia_protocol::list_offsets::{EARLIEST, LATEST};

use self::fetcher::Fetcher;
pub(super) use self::group::GroupMember;
use self::link::Link;
use self::queue::QueueFetcher;
use self::session::FetchTarget;
use super::cluster::{PartitionTable, Routing};
use super::connection::Connection;
use super::context::Phase;
use super::lock;
use super::pause::{PauseLog, PausedPartitions};
use super::stats::BatchLatency;
use super::worker::Worker;
use crate::error::BenchError;
use crate::workload::{ConsumerSpec, StartOffset};

/// `retry.backoff.ms`.
const RETRY_BACKOFF: Duration = Duration::from_millis(100);

/// How far a partition has been consumed.
#[derive(Clone, Copy, Default, Debug)]
pub(super) struct Position {
    pub next_offset: i64,
    /// The high watermark in the latest response.
    pub high_watermark: i64,
    /// The high watermark when the load started.
    initial_end: i64,
}

/// The state that all consumers of a load share.
#[derive(Default)]
pub(super) struct Progress {
    positions: Vec<Mutex<Position>>,
    /// The offset that follows the acknowledged records of each partition.
    acknowledged_ends: Vec<AtomicI64>,
    /// The group generation in which each consumer has its assignment.
    generations: Mutex<Vec<Option<i32>>>,
    /// The members of a share group hold a clone for each delivery whose acceptance is not confirmed yet.
    deliveries: Arc<()>,
    /// Takes the consumers' pauses if the load reports those of its producers.
    unreported_pauses: Mutex<PauseLog>,
}

impl Progress {
    /// Asks the leaders for the offsets at which to start, and gives them to the share group if there is one.
    pub(super) fn set_up(
        client: &mut ClusterClient,
        spec: &ConsumerSpec,
        table: &PartitionTable,
    ) -> Result<Self, BenchError> {
        let topics = table.topic_names();
        let ends = client.topic_offsets(&topics, LATEST)?;
        let starts = match spec.start {
            StartOffset::Earliest => client.topic_offsets(&topics, EARLIEST)?,
            StartOffset::Latest => ends.clone(),
        };
        if let (Some(group), Some(_)) = (&spec.group, spec.queue) {
            let reset = client.on_coordinator(group, |it| share_groups::reset_offsets(it, group, &starts));
            reset.map_err(|error| BenchError::with_context("failed to create the share group for --queue", error))?;
        }
        let mut positions = Vec::new();
        for partition in 0..table.count() {
            let (topic, index) = table.locate(partition);
            let key = (topic.to_owned(), index);
            let (Some(&next_offset), Some(&end)) = (starts.get(&key), ends.get(&key)) else {
                return Err(BenchError::new(format!("the cluster returned no offset for {topic}-{index}")));
            };
            positions.push(Mutex::new(Position { next_offset, high_watermark: end, initial_end: end }));
        }
        Ok(Self {
            acknowledged_ends: positions.iter().map(|position| AtomicI64::new(lock(position).initial_end)).collect(),
            positions,
            generations: Mutex::new(vec![None; spec.consumers]),
            ..Self::default()
        })
    }

    /// Notes an acknowledged batch, unless the load has no consumers. One without an offset, as with `acks=0`, is
    /// assumed to follow the earlier ones.
    pub(super) fn acknowledge(&self, partition: usize, base_offset: Option<i64>, records: u32) {
        let Some(end) = self.acknowledged_ends.get(partition) else { return };
        match base_offset {
            Some(base_offset) => end.fetch_max(base_offset.saturating_add(records.into()), Ordering::Relaxed),
            None => end.fetch_add(records.into(), Ordering::Relaxed),
        };
    }

    /// Returns the number of records that this load has had acknowledged, and that its consumers have yet to read.
    pub(super) fn unread_records(&self) -> u64 {
        let unread = |(end, position): (&AtomicI64, &Mutex<Position>)| {
            let position = lock(position);
            u64::try_from(end.load(Ordering::Relaxed) - position.next_offset.max(position.initial_end)).unwrap_or(0)
        };
        self.acknowledged_ends.iter().zip(&self.positions).map(unread).sum()
    }

    pub(super) fn position(&self, partition: usize) -> MutexGuard<'_, Position> {
        lock(&self.positions[partition])
    }

    /// Moves a position forward. The members of a share group receive their records in any order.
    fn advance(&self, partition: usize, next_offset: i64) {
        let mut position = self.position(partition);
        position.next_offset = position.next_offset.max(next_offset);
    }

    pub(super) fn has_caught_up(&self) -> bool {
        self.positions.iter().map(lock).all(|position| position.next_offset >= position.initial_end)
            && Arc::strong_count(&self.deliveries) == 1
    }

    /// Returns a number that changes when any consumer makes progress.
    pub(super) fn offset_sum(&self) -> i128 {
        self.positions.iter().map(|position| i128::from(lock(position).next_offset)).sum()
    }

    /// Returns `true` if all consumers have their assignments from the same rebalance.
    fn is_group_stable(&self) -> bool {
        let generations = lock(&self.generations);
        generations.iter().all(|generation| generation.is_some() && *generation == generations[0])
    }
}

/// Where and when to fetch an assigned partition.
#[derive(Clone, Copy, Default)]
struct Source {
    /// The broker to which the leader has referred the consumer (KIP-392).
    preferred_replica: Option<usize>,
    retry_at: Duration,
}

pub(super) struct Consumer {
    worker: Worker,
    index: usize,
    /// A member of a share group chooses its own ID.
    share_member_id: String,
    assignment: RefCell<BTreeMap<usize, Source>>,
    paused: RefCell<PausedPartitions>,
}

impl Consumer {
    pub(super) fn new(worker: Worker, index: usize) -> Self {
        let share_member_id = Uuid::from_bytes(fastrand::u128(..).to_be_bytes()).to_string();
        let consumer =
            Self { worker, index, share_member_id, assignment: RefCell::default(), paused: RefCell::default() };
        if consumer.spec().group.is_none() {
            consumer.assign((index..consumer.worker.load.partitions.count()).step_by(consumer.spec().consumers));
        }
        consumer
    }

    /// Connects to the leaders, and then fetches until the task is cancelled.
    pub(super) async fn run(self: Rc<Self>) -> Result<(), BenchError> {
        let load = &*self.worker.load;
        while self.spec().group.is_some() && !load.progress.is_group_stable() {
            sleep(load.control.poll_interval()).await;
        }
        let routing = load.cluster.routing();
        let mut connections = BTreeMap::new();
        for (index, broker) in routing.brokers.iter().enumerate() {
            if !self.targets(index, &routing).is_empty() {
                let opened = Connection::open(load.connector.clone(), broker.address.clone()).await;
                connections.insert(index, opened.map_err(|error| BenchError::new(broker.describe_failure(&error)))?);
            }
        }
        load.control.report_ready();
        let first_phase = if self.spec().is_deferred { Phase::Finishing } else { Phase::Running };
        while load.control.phase() < first_phase {
            sleep(load.control.poll_interval()).await;
        }
        let mut fetchers = Vec::new();
        loop {
            let routing = load.cluster.routing();
            for broker in fetchers.len()..routing.brokers.len() {
                let link = Link { consumer: Rc::clone(&self), broker, connection: connections.remove(&broker) };
                fetchers.push(match self.spec().queue {
                    Some(acks) => self.worker.spawn_task(QueueFetcher::new(link, acks).run()),
                    None => self.worker.spawn_task(Fetcher::new(link).run()),
                });
            }
            self.review_pauses(&routing)?;
            sleep(RETRY_BACKOFF).await;
        }
    }

    fn spec(&self) -> &ConsumerSpec {
        self.worker.load.workload.consumer.as_ref().expect("a load with consumers has their settings")
    }

    fn assign(&self, partitions: impl IntoIterator<Item = usize>) {
        let assignment = partitions.into_iter().map(|partition| (partition, Source::default())).collect();
        self.assignment.replace(assignment).into_keys().for_each(|partition| self.resume(partition));
    }

    /// Returns the partitions to fetch from a broker now, in ascending order.
    fn targets(&self, broker: usize, routing: &Routing) -> Vec<FetchTarget> {
        let load = &*self.worker.load;
        let now = load.clock.now();
        let target = |(&partition, source): (&usize, &Source)| {
            let leader = routing.leaders[partition];
            if source.preferred_replica.or(leader.broker) != Some(broker) || now < source.retry_at {
                return None;
            }
            let offset = load.progress.position(partition).next_offset;
            Some(FetchTarget { partition, offset, leader_epoch: leader.epoch })
        };
        self.assignment.borrow().iter().filter_map(target).collect()
    }

    /// Changes the source of a partition, and returns `false` if the partition is no longer assigned.
    fn set_source(&self, partition: usize, source: Source) -> bool {
        self.assignment.borrow_mut().get_mut(&partition).map(|current| *current = source).is_some()
    }

    /// Fetches a partition from its leader again after a backoff.
    fn retry(&self, partition: usize, cause: &str) {
        let load = &*self.worker.load;
        let now = load.clock.now();
        if self.set_source(partition, Source { preferred_replica: None, retry_at: now + RETRY_BACKOFF }) {
            self.paused.borrow_mut().pause(self.pause_log(), partition, now, cause);
            load.cluster.request_refresh();
        }
    }

    fn retry_unless_fatal(&self, partition: usize, code: ErrorCode) -> Result<(), BenchError> {
        if !code.is_retriable() {
            let name = self.worker.load.partitions.name(partition);
            return Err(BenchError::new(format!("failed to fetch from {name}: {code}")));
        }
        self.retry(partition, code.name());
        Ok(())
    }

    /// Returns the time from the sending of a batch's records until `received_at`, if this load has produced them.
    fn latency(
        &self,
        partition: usize,
        header: &BatchHeader,
        initial_end: i64,
        received_at: Duration,
    ) -> Option<BatchLatency> {
        let load = &*self.worker.load;
        let send_times = load.send_times.as_ref().filter(|_| header.base_offset.get() >= initial_end)?;
        let timestamp = Duration::from_millis(u64::try_from(header.base_timestamp_ms).ok()?);
        let (first_due, last_due) = send_times.get(partition, header.crc, timestamp);
        Some(BatchLatency::until(load.clock.unix_time(received_at), first_due, last_due))
    }

    fn resume(&self, partition: usize) {
        let mut paused = self.paused.borrow_mut();
        if !paused.is_empty() {
            paused.resume(self.pause_log(), partition, self.worker.load.clock.now());
        }
    }

    fn review_pauses(&self, routing: &Routing) -> Result<(), BenchError> {
        let load = &*self.worker.load;
        let is_leaderless = |partition: &usize| routing.leaders[*partition].broker.is_none();
        let leaderless: Vec<_> = self.assignment.borrow().keys().copied().filter(is_leaderless).collect();
        leaderless.into_iter().for_each(|partition| self.retry(partition, ErrorCode::LeaderNotAvailable.name()));
        self.paused.borrow().check(&load.partitions, load.clock.now())
    }

    fn pause_log(&self) -> &Mutex<PauseLog> {
        let load = &*self.worker.load;
        if load.producers.is_some() { &load.progress.unreported_pauses } else { &load.pauses }
    }
}
