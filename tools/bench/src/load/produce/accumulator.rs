//! Forms the batches and requests of one producer, and keeps each partition's batches in order across retries.
//!
//! As in Kafka's producer, a batch is ready when it is full or its first record has waited for the linger time, and it
//! keeps growing until a request takes it. A partition's backlog is only the distance between its position and the
//! schedule.
//!
//! A partition has several batches in flight only while none fails. At the start, after a failure and after a leader
//! change, it sends one at a time until one is acknowledged, so a later batch cannot overtake one that must be retried.

use std::collections::BTreeSet;
use std::mem;
use std::sync::Arc;
use std::time::Duration;

use super::RecordPlan;
use super::schedule::{Schedule, Turns};
use crate::settings::IDEMPOTENT_IN_FLIGHT_MAX;
use crate::units::{to_f64, to_u64};

/// `max.request.size`, before compression. A larger batch is sent alone.
const REQUEST_BYTES_MAX: usize = 1 << 20;

/// A longer backlog of one partition, which only an absurd rate causes, counts as this many records.
const BACKLOG_RECORDS_MAX: u64 = 1 << 36;

/// Describes a batch completely, so that a retry encodes the same records again.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub(super) struct Batch {
    pub partition: usize,
    /// The batch consists of the first `records` records of this template.
    pub template: usize,
    pub records: u32,
    /// The size of the keys and values.
    pub bytes: u64,
    /// The number of records that the producer has written to the partition before.
    pub sequence: u64,
    pub epoch: SequenceEpoch,
    /// The intended send time of the first record.
    pub first_due: Duration,
    /// The intended send time of the last record.
    pub last_due: Duration,
    /// Whether the response to the current attempt has been handled.
    pub is_handled: bool,
}

/// Records of one partition that were due at even intervals, and have not been acknowledged.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub(super) struct DueRecords {
    pub records: u64,
    pub first_due: Duration,
    pub last_due: Duration,
}

impl From<&Batch> for DueRecords {
    fn from(batch: &Batch) -> Self {
        Self { records: batch.records.into(), first_due: batch.first_due, last_due: batch.last_due }
    }
}

/// The producer epoch of a partition. Kafka's sequence numbers restart with each epoch.
#[derive(Clone, Copy, PartialEq, Eq, Debug, Default)]
pub(super) struct SequenceEpoch {
    /// The number of epochs after the one that the cluster assigned.
    pub bumps: i16,
    /// The [`Batch::sequence`] at which the epoch began.
    pub start: u64,
}

#[derive(Default)]
struct PartitionState {
    /// The leader, or `None` until the next metadata refresh.
    broker: Option<usize>,
    /// The number of scheduled bytes that are in batches.
    position: u64,
    batches: usize,
    next_sequence: u64,
    epoch: SequenceEpoch,
    in_flight: usize,
    /// Whether several batches may be in flight.
    is_pipelined: bool,
    /// The batches to send again, in order.
    retries: Vec<Batch>,
    /// The partition's entries in the queue of `broker`.
    queued: Option<QueueEntry>,
}

#[derive(Clone, Copy)]
struct QueueEntry {
    ready_at: Duration,
    /// When the first record is due, if the batch may join another one's request before it is ready itself.
    opened_at: Option<Duration>,
}

/// The partitions of one broker that may send their next batch.
#[derive(Default)]
struct BrokerQueue {
    by_ready_time: BTreeSet<(Duration, usize)>,
    by_open_time: BTreeSet<(Duration, usize)>,
    is_used: bool,
}

pub(super) struct Accumulator {
    plan: Arc<RecordPlan>,
    producer: usize,
    /// `None` before the start and after the end, when only retries are sent.
    schedule: Option<Schedule>,
    turns: Turns,
    /// Without a rate, this takes the place of the current time.
    horizon: Option<Duration>,
    partitions: Vec<PartitionState>,
    queues: Vec<BrokerQueue>,
    unacknowledged: usize,
    /// The number of bytes after which no more batches are formed.
    remaining_bytes: u64,
}

impl Accumulator {
    pub(super) fn new(plan: Arc<RecordPlan>, producer: usize) -> Self {
        // Producers begin at different templates, so that they do not all send the same bytes.
        let partitions =
            (0..plan.partitions).map(|_| PartitionState { batches: producer, ..Default::default() }).collect();
        Self {
            turns: Turns::new(&plan, producer, (0..plan.partitions).collect()),
            plan,
            producer,
            schedule: None,
            horizon: None,
            partitions,
            queues: Vec::new(),
            unacknowledged: 0,
            remaining_bytes: u64::MAX,
        }
    }

    /// Stops forming batches once they add up to `bytes`.
    pub(super) fn set_byte_limit(&mut self, bytes: u64) {
        self.remaining_bytes = bytes;
    }

    /// Starts a schedule for the total `rate` of all producers, and discards any backlog.
    pub(super) fn start(&mut self, rate: Option<u64>, now: Duration) {
        self.schedule = Some(Schedule::new(Arc::clone(&self.plan), self.producer, rate, now));
        self.horizon = rate.is_none().then_some(Duration::MAX);
        self.partitions.iter_mut().for_each(|state| state.position = 0);
        self.advance_horizon();
        (0..self.partitions.len()).for_each(|partition| self.requeue(partition));
    }

    /// Stops forming batches.
    pub(super) fn stop(&mut self) {
        self.schedule = None;
        (0..self.partitions.len()).for_each(|partition| self.requeue(partition));
    }

    /// Returns the records that are due at `now`, but in no batch yet. Without a rate, there are none.
    pub(super) fn backlog(&self, now: Duration) -> Vec<DueRecords> {
        let (Some(schedule), None) = (&self.schedule, self.horizon) else { return Vec::new() };
        let record_bytes = self.plan.pool.mean_record_bytes.max(1.0);
        let backlog_of = |(partition, state): (usize, &PartitionState)| {
            let due =
                |index| schedule.due(&self.turns, partition, state.position + to_u64(to_f64(index) * record_bytes));
            let records = count_due(|index| due(index) <= now);
            (records > 0).then(|| DueRecords { records, first_due: due(0), last_due: due(records - 1) })
        };
        self.partitions.iter().enumerate().filter_map(backlog_of).collect()
    }

    /// Returns the failed batches that have not been sent again yet.
    pub(super) fn retries(&self) -> impl Iterator<Item = &Batch> {
        self.partitions.iter().flat_map(|state| &state.retries)
    }

    /// Sends new records without keys, including the backlog, only to `targets`. [`Self::route`] must be called next.
    pub(super) fn set_targets(&mut self, targets: Vec<usize>) {
        let turns = Turns::new(&self.plan, self.producer, targets);
        if turns == self.turns || self.plan.keys.is_some() {
            return;
        }
        self.turns = turns;
        let sent = self.partitions.iter_mut().map(|state| mem::take(&mut state.position)).sum();
        if let Some(schedule) = &mut self.schedule {
            schedule.skip(sent);
        }
    }

    /// Assigns the partitions to their leaders among `brokers` brokers, which also releases the pending retries.
    pub(super) fn route(&mut self, brokers: usize, leader: impl Fn(usize) -> Option<usize>) {
        self.queues = (0..brokers).map(|_| BrokerQueue::default()).collect();
        let is_round_robin = self.horizon.is_some() && self.plan.keys.is_none();
        for partition in 0..self.partitions.len() {
            let state = &mut self.partitions[partition];
            let broker = leader(partition);
            state.is_pipelined &= state.broker == broker;
            state.broker = broker;
            state.queued = None;
            if is_round_robin {
                // A partition from a slower broker must not starve the others while it catches up.
                state.position = 0;
            }
            if let Some(broker) = broker {
                let has_batches = state.in_flight > 0 || !state.retries.is_empty();
                self.queues[broker].is_used |= has_batches || self.turns.contains(partition);
            }
            self.requeue(partition);
        }
    }

    /// Without a rate, lets partitions with keys advance in the proportions of their keys. No partition gets far ahead
    /// of the slowest, as if they shared a producer's buffer.
    pub(super) fn advance_horizon(&mut self) {
        if let (Some(schedule), Some(horizon), Some(_)) = (&self.schedule, &mut self.horizon, &self.plan.keys) {
            let due = self
                .partitions
                .iter()
                .enumerate()
                .map(|(partition, state)| schedule.due(&self.turns, partition, state.position));
            *horizon = due.min().unwrap_or_default().saturating_add(Schedule::LOOKAHEAD);
        }
    }

    /// Returns `true` if the metadata names the broker as the leader of a partition that this producer writes to.
    pub(super) fn uses(&self, broker: usize) -> bool {
        self.queues[broker].is_used
    }

    pub(super) fn broker_of(&self, partition: usize) -> Option<usize> {
        self.partitions[partition].broker
    }

    pub(super) fn has_retries(&self, partition: usize) -> bool {
        !self.partitions[partition].retries.is_empty()
    }

    /// Returns `true` if no record of the partition is due or unacknowledged.
    pub(super) fn is_idle(&self, partition: usize, now: Duration) -> bool {
        let state = &self.partitions[partition];
        let is_due =
            |schedule: &Schedule| schedule.due(&self.turns, partition, state.position) <= self.horizon.unwrap_or(now);
        state.in_flight == 0 && state.retries.is_empty() && !self.schedule_of(partition).is_some_and(is_due)
    }

    pub(super) fn is_drained(&self) -> bool {
        self.unacknowledged == 0
    }

    /// Returns when [`Self::drain`] will next return batches for a broker.
    pub(super) fn ready_at(&self, broker: usize, now: Duration) -> Option<Duration> {
        let (ready_at, _) = *self.queues[broker].by_ready_time.first()?;
        self.horizon.map_or(Some(ready_at), |horizon| (ready_at <= horizon).then_some(now))
    }

    /// Takes the batches of one request, ordered by partition. Each must later be acknowledged or retried.
    pub(super) fn drain(&mut self, broker: usize, now: Duration) -> Vec<Batch> {
        let cutoff = self.horizon.unwrap_or(now);
        let mut batches = Vec::new();
        let mut request_bytes = 0;
        while batches.len() < self.plan.spec.batches_per_request.unwrap_or(usize::MAX) {
            let queue = &self.queues[broker];
            let ready = queue.by_ready_time.first().filter(|(at, _)| *at <= cutoff);
            let open = || queue.by_open_time.first().filter(|(at, _)| *at <= cutoff && !batches.is_empty());
            let Some(&(_, partition)) = ready.or_else(open) else { break };
            let batch = self.next_batch(partition, now);
            request_bytes += self.plan.pool.template(batch.template).batch_len(batch.records);
            if request_bytes > REQUEST_BYTES_MAX && !batches.is_empty() {
                break;
            }
            self.dequeue(partition);
            self.mark_sent(&batch);
            batches.push(batch);
            if self.remaining_bytes == 0 && self.schedule.is_some() {
                self.stop();
                break;
            }
        }
        batches.iter().for_each(|batch| self.requeue(batch.partition));
        batches.sort_unstable_by_key(|batch| batch.partition);
        batches
    }

    /// Returns the schedule if the partition gets new records.
    fn schedule_of(&self, partition: usize) -> Option<&Schedule> {
        self.schedule.as_ref().filter(|_| self.turns.contains(partition))
    }

    fn next_batch(&self, partition: usize, now: Duration) -> Batch {
        let state = &self.partitions[partition];
        if let Some(retry) = state.retries.first() {
            return Batch { epoch: state.epoch, ..*retry };
        }
        let schedule = self.schedule.as_ref().expect("a queued partition has a retry or a schedule");
        let index = self.plan.pool.choose(partition, state.batches);
        let template = self.plan.pool.template(index);
        let (records, first_due, last_due) = if self.horizon.is_some() {
            (template.record_count(), now, now)
        } else {
            let due = |bytes_before| schedule.due(&self.turns, partition, state.position + bytes_before);
            let records = template.count_while(|bytes_before| due(bytes_before) <= now).max(1);
            (records, due(0), due(template.payload_bytes(records - 1)))
        };
        Batch {
            partition,
            template: index,
            records,
            bytes: template.payload_bytes(records),
            sequence: state.next_sequence,
            epoch: state.epoch,
            first_due,
            last_due,
            is_handled: false,
        }
    }

    fn mark_sent(&mut self, batch: &Batch) {
        let state = &mut self.partitions[batch.partition];
        state.in_flight += 1;
        if state.retries.is_empty() {
            state.position += batch.bytes.max(1);
            state.next_sequence += u64::from(batch.records);
            state.batches += 1;
            self.remaining_bytes = self.remaining_bytes.saturating_sub(batch.bytes);
            self.unacknowledged += 1;
        } else {
            state.retries.remove(0);
        }
    }

    pub(super) fn acknowledge(&mut self, partition: usize) {
        let state = &mut self.partitions[partition];
        state.in_flight -= 1;
        state.is_pipelined |= state.in_flight == 0 && state.retries.is_empty();
        self.unacknowledged -= 1;
        if state.queued.is_none() {
            self.requeue(partition);
        }
    }

    /// Holds a failed batch, and its partition, until the next call of [`Self::route`].
    pub(super) fn retry(&mut self, batch: Batch) {
        self.dequeue(batch.partition);
        let state = &mut self.partitions[batch.partition];
        state.broker = None;
        state.is_pipelined = false;
        state.in_flight -= 1;
        let position = state.retries.partition_point(|earlier| earlier.sequence < batch.sequence);
        state.retries.insert(position, batch);
    }

    /// Retries a batch whose sequence number the leader did not expect. Unless an earlier batch has failed, the leader
    /// has lost records or the producer's state, and only a new epoch lets the partition continue (KIP-360).
    pub(super) fn retry_out_of_sequence(&mut self, batch: Batch) {
        self.retry(batch);
        let state = &mut self.partitions[batch.partition];
        if state.retries[0].sequence == batch.sequence {
            state.epoch = SequenceEpoch { bumps: state.epoch.bumps.saturating_add(1), start: batch.sequence };
        }
    }

    fn dequeue(&mut self, partition: usize) {
        let state = &mut self.partitions[partition];
        if let (Some(entry), Some(broker)) = (state.queued.take(), state.broker) {
            let queue = &mut self.queues[broker];
            queue.by_ready_time.remove(&(entry.ready_at, partition));
            if let Some(opened_at) = entry.opened_at {
                queue.by_open_time.remove(&(opened_at, partition));
            }
        }
    }

    fn requeue(&mut self, partition: usize) {
        self.dequeue(partition);
        if let (Some(broker), Some(entry)) = (self.partitions[partition].broker, self.queue_entry(partition)) {
            let queue = &mut self.queues[broker];
            queue.by_ready_time.insert((entry.ready_at, partition));
            queue.by_open_time.extend(entry.opened_at.map(|opened_at| (opened_at, partition)));
            self.partitions[partition].queued = Some(entry);
        }
    }

    /// Returns when the partition's next batch can be sent, or `None` if it must not send one.
    fn queue_entry(&self, partition: usize) -> Option<QueueEntry> {
        let state = &self.partitions[partition];
        let spec = &self.plan.spec;
        let is_at_limit = spec.idempotence && state.in_flight >= IDEMPOTENT_IN_FLIGHT_MAX;
        if is_at_limit || (state.in_flight > 0 && !state.is_pipelined) {
            return None;
        }
        if !state.retries.is_empty() {
            return Some(QueueEntry { ready_at: Duration::ZERO, opened_at: None });
        }
        let schedule = self.schedule_of(partition)?;
        let opened_at = schedule.due(&self.turns, partition, state.position);
        if self.horizon.is_some() || spec.linger.is_zero() {
            return Some(QueueEntry { ready_at: opened_at, opened_at: None });
        }
        let template = self.plan.pool.template(self.plan.pool.choose(partition, state.batches));
        let full_at =
            schedule.due(&self.turns, partition, state.position + template.payload_bytes(template.record_count() - 1));
        // With keys, many batches are open at once, and a request takes them all. Without keys, a batch that left early
        // would leave a remainder that never fills.
        let ready_at = full_at.min(opened_at.saturating_add(spec.linger));
        Some(QueueEntry { ready_at, opened_at: self.plan.keys.is_some().then_some(opened_at) })
    }
}

/// Returns the first index for which `is_due` is false, in logarithmic time. It must be false for all later ones too.
fn count_due(is_due: impl Fn(u64) -> bool) -> u64 {
    let mut step = 1;
    while step < BACKLOG_RECORDS_MAX && is_due(step - 1) {
        step *= 2;
    }
    let mut count = 0;
    while step > 1 {
        step /= 2;
        if is_due(count + step - 1) {
            count += step;
        }
    }
    count
}
