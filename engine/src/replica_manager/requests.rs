//! Messages into a shard, and what each begins.
//!
//! Path: mailbox or connection → `handle` → partitions. `handle` never waits: what needs waiting becomes a task, after
//! everything that must happen in the order of the messages has happened.

use std::rc::Rc;

use sakia_io::{Class, now, spawn, timeout};
use sakia_log::AtLeastOne;
use sakia_metrics::Waits;
use sakia_protocol::api::error::ErrorCode;
use sakia_protocol::ids::Offset;
use sakia_replication::{FetchRefusal, HandedBy, Plan, ReplyBudget};

use super::ReplicaManager;
use crate::cluster::messages::ClusterUpdate;
use crate::partition::messages::{
    Acks, ConsumerReader, LogAnswer, PartitionRead, ReadResult, Refusal, ReplicaReader, SliceReference, Waiting,
};
use crate::partition::{Appending, Partition, ReplicaRow, read_error};
use crate::replica_manager::messages::{FetchOrder, ProduceBatch, ProduceOrder, ProduceResult, Reader, ReplicaMessage};

/// A batch that was appended, or why it was not.
type Begun = Result<(Rc<Partition>, Appending), Refusal>;

impl ReplicaManager {
    /// Applies an update from the control thread.
    pub(crate) fn apply_cluster_update(self: &Rc<Self>, update: ClusterUpdate) {
        match update {
            ClusterUpdate::Image { index, image } => self.replace_image(index, &image),
            ClusterUpdate::Delta { index, events } => self.apply_events(index, &events),
            ClusterUpdate::HandOver { reply } => self.hand_over(reply),
            ClusterUpdate::Resume => self.resume(),
        }
    }

    /// Records that the shard is handling produce or replication traffic, which takes priority over tiered reads.
    pub(crate) fn note_write_traffic(&self) {
        self.remote_reader.on_live_traffic();
    }

    /// Handles a request without waiting.
    pub(crate) fn handle(self: &Rc<Self>, message: ReplicaMessage) {
        if moves_new_records(&message) {
            self.note_write_traffic();
        }
        match message {
            ReplicaMessage::Produce(order) => self.produce(order),
            ReplicaMessage::Fetch(order) => self.fetch(order),
            ReplicaMessage::Ask { key, current_leader_epoch, question, reply } => {
                let partition = self.partition(&key);
                spawn(Class::Foreground, async move {
                    let answer = match partition {
                        Some(partition) => partition.answer(current_leader_epoch, question).await,
                        None => LogAnswer::Refused(Refusal::code(ErrorCode::NotLeaderOrFollower)),
                    };
                    let _ = reply.send(answer);
                })
                .detach();
            }
            ReplicaMessage::Replicated(rows) => {
                for row in rows {
                    if let Some(partition) = self.partition(&row.key) {
                        partition.replicated(self, row);
                    }
                }
            }
            ReplicaMessage::Release { key, reply } => self.release(key, reply),
            ReplicaMessage::Checkpoint { reply } => drop(reply.send(self.checkpoint_state())),
            ReplicaMessage::LogSizes { reply } => drop(reply.send(self.log_sizes())),
            ReplicaMessage::DeleteRecords { key, before, limit, reply } => {
                let (partition, shard) = (self.partition(&key), self.clone());
                spawn(Class::Foreground, async move {
                    let deleted = match partition {
                        Some(partition) => partition.delete_records(shard, before, limit).await,
                        None => Err(Refusal::code(ErrorCode::NotLeaderOrFollower)),
                    };
                    let _ = reply.send(deleted);
                })
                .detach();
            }
        }
    }

    /// Appends at once, in order; then waits for the rule in a task of its own.
    fn produce(self: &Rc<Self>, order: ProduceOrder) {
        let mut pending: Vec<(usize, Begun)> = Vec::new();
        for batch in order.batches {
            pending.push((batch.row, self.begin(&batch, order.acks)));
        }
        let (acks, limit, reply) = (order.acks, order.timeout, order.reply);
        let waits = (acks == Acks::All).then(|| Waits::new(&self.counters.delayed_produces));
        spawn(Class::Foreground, async move {
            let deadline = now() + limit;
            let mut results = Vec::with_capacity(pending.len());
            for (row, begun) in pending {
                let outcome = match begun {
                    Err(refusal) => Err(refusal),
                    Ok((partition, appending)) if acks == Acks::All => {
                        match timeout(deadline - now(), partition.settle(appending)).await {
                            Ok(outcome) => outcome,
                            Err(_) => Err(Refusal::code(ErrorCode::RequestTimedOut)),
                        }
                    }
                    Ok((partition, appending)) => partition.settle(appending).await,
                };
                results.push(ProduceResult { row, outcome });
            }
            drop(waits);
            let _ = reply.send(results);
        })
        .detach();
    }

    fn begin(self: &Rc<Self>, batch: &ProduceBatch, acks: Acks) -> Begun {
        let refused = |code| Refusal { leader: self.leader_of(&batch.key), ..Refusal::code(code) };
        let producer = batch.batch.header().producer;
        let partition = self.partition(&batch.key);
        let is_past = |first| partition.as_ref().is_some_and(|partition| partition.log().is_past(first));
        if let Some(code) = self.in_turn.refusal(batch.key, producer, now(), is_past) {
            return Err(refused(code));
        }
        let begun = match partition {
            Some(partition) => {
                let begun = partition.produce(self, &batch.batch, acks);
                partition.counters().produce_requests.increment();
                if begun.is_err() {
                    partition.counters().failed_produce_requests.increment();
                }
                begun.map(|appending| (partition, appending))
            }
            None => Err(refused(ErrorCode::NotLeaderOrFollower)),
        };
        begun.inspect_err(|refusal| self.in_turn.note(batch.key, producer, refusal.code, now()))
    }

    fn fetch(self: &Rc<Self>, order: FetchOrder) {
        let shard = self.clone();
        spawn(Class::Foreground, async move {
            let FetchOrder { reads, bytes_max, first, reader, waiter, reply } = order;
            let results = match reader {
                Reader::Consumer(consumer) => {
                    shard.consumer_fetch(&reads, bytes_max, first, &consumer, waiter.as_ref()).await
                }
                Reader::Replica(replica) => shard.replica_fetch(&reads, bytes_max, &replica, waiter.as_ref()).await,
            };
            let _ = reply.send(results);
        })
        .detach();
    }

    async fn consumer_fetch(
        self: &Rc<Self>,
        reads: &[PartitionRead],
        bytes_max: usize,
        mut first: AtLeastOne,
        consumer: &ConsumerReader,
        waiter: Option<&Waiting>,
    ) -> Vec<ReadResult> {
        let mut left = bytes_max;
        let mut results = Vec::with_capacity(reads.len());
        for read in reads {
            let Some(partition) = self.partition(&read.key) else {
                results.push(self.redirect(&read.key, read.row, ErrorCode::NotLeaderOrFollower));
                continue;
            };
            if let Some(waiter) = waiter {
                partition.add_reader(waiter.clone());
            }
            let limit = read.bytes_max.min(left);
            let result = partition.consumer_read(self, read, consumer, limit, first).await;
            count_read(&partition, &result);
            let len = result.record_bytes();
            if len > 0 {
                first = AtLeastOne::No;
            }
            left = left.saturating_sub(len);
            partition.counters().bytes_out.add(u64::try_from(len).unwrap_or(u64::MAX));
            results.push(result);
        }
        results
    }

    /// A follower's fetch: first every row's state is taken and planned, then record bytes are read.
    async fn replica_fetch(
        self: &Rc<Self>,
        reads: &[PartitionRead],
        bytes_max: usize,
        replica: &ReplicaReader,
        waiter: Option<&Waiting>,
    ) -> Vec<ReadResult> {
        let mut budget = ReplyBudget::new(u64::try_from(bytes_max).unwrap_or(u64::MAX)).shared(self.shards.len());
        let mut results = Vec::with_capacity(reads.len());
        for read in reads {
            let Some(partition) = self.partition(&read.key) else {
                results.push(self.redirect(&read.key, read.row, ErrorCode::NotLeaderOrFollower));
                continue;
            };
            let row = partition.replica_fetch(self, read, replica, &mut budget);
            // Only now: what this fetch itself has changed is no reason to look again.
            if let Some(waiter) = waiter {
                partition.add_replica(waiter.clone());
            }
            let (result, given) = self.replica_row(&partition, read, replica, row, &mut budget).await;
            count_read(&partition, &result);
            // A row that gives something ends the wait, so it goes out.
            if let Some(given) = given {
                partition.replica_handed(replica, given);
            }
            results.push(result);
        }
        results
    }

    async fn replica_row(
        &self,
        partition: &Partition,
        read: &PartitionRead,
        replica: &ReplicaReader,
        row: ReplicaRow,
        budget: &mut ReplyBudget,
    ) -> (ReadResult, Option<(Offset, HandedBy)>) {
        let (plan, lacks) = match row {
            ReplicaRow::Error(code) => return (self.redirect(&read.key, read.row, code), None),
            ReplicaRow::Refused(refusal) => return (self.refused(partition, read, refusal), None),
            ReplicaRow::Planned(plan, lacks) => (plan, lacks),
        };
        let empty = ReadResult { lacks, ..partition.empty_row(read.row) };
        match plan {
            Plan::Empty { until } => (ReadResult { again_at: until, ..empty }, None),
            Plan::References(slices) => {
                self.counters.references_out.add(u64::try_from(slices.len()).unwrap_or(u64::MAX));
                let next = slices.last().map(|slice| (slice.next, HandedBy::Reference));
                let references = slices.iter().map(|s| SliceReference { object: s.object, end: s.end }).collect();
                (ReadResult { references, ..empty }, next)
            }
            Plan::Bytes { from, below, why } => {
                let left = usize::try_from(budget.bytes_left()).unwrap_or(usize::MAX);
                let share = self.settings.replica.partition_bytes;
                let first = if budget.is_empty() { AtLeastOne::Yes } else { AtLeastOne::No };
                // A follower may lack the batch in which this log now starts.
                let from = from.max(partition.log().local_start());
                match partition.log().read(from, below, read.bytes_max.min(left).min(share), first).await {
                    Ok(found) => {
                        let len = u64::try_from(found.len()).unwrap_or(u64::MAX);
                        budget.take_bytes(len);
                        if len > 0 {
                            partition.counters().replication_bytes_out.add(len);
                            partition.bytes_go_to(self, replica.broker, why);
                        }
                        let next = (len > 0).then_some((found.next, HandedBy::Bytes));
                        (ReadResult { records: found.bytes, ..empty }, next)
                    }
                    Err(error) => (ReadResult::error(read.row, read_error(&error)), None),
                }
            }
        }
    }

    fn refused(&self, partition: &Partition, read: &PartitionRead, refusal: FetchRefusal) -> ReadResult {
        let code = match refusal {
            FetchRefusal::UnknownLeaderEpoch => ErrorCode::UnknownLeaderEpoch,
            FetchRefusal::FencedLeaderEpoch => ErrorCode::FencedLeaderEpoch,
            FetchRefusal::OutOfRange => ErrorCode::OffsetOutOfRange,
            FetchRefusal::Diverging(parting) => {
                let diverging = Some((parting.epoch, parting.end));
                return ReadResult { diverging, ..partition.empty_row(read.row) };
            }
        };
        self.redirect(&read.key, read.row, code)
    }
}

fn count_read(partition: &Partition, result: &ReadResult) {
    partition.counters().fetch_requests.increment();
    if result.error != ErrorCode::None {
        partition.counters().failed_fetch_requests.increment();
    }
}

/// Whether it is a hop of batches on their way to being committed.
fn moves_new_records(message: &ReplicaMessage) -> bool {
    match message {
        ReplicaMessage::Produce(_) | ReplicaMessage::Replicated(_) => true,
        ReplicaMessage::Fetch(order) => matches!(order.reader, Reader::Replica(_)),
        _ => false,
    }
}
