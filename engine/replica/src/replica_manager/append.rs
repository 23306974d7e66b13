//! Appends the batches of a produce request to this shard's leader partitions, and finds the transactional batches
//! that must be verified first.
//!
//! A batch is appended at once unless its partition has no space for it. It is then *blocked*: it waits in a queue of
//! that partition, and so do all later batches for the partition, which preserves their order. Other partitions are not
//! affected. A blocked batch keeps its request's memory, so the queues are bounded by the memory for requests, and the
//! broker stops reading from sockets when they have used it up.
//!
//! A batch that is still blocked when its request times out is never appended.

use std::cell::RefCell;
use std::collections::{BTreeMap, VecDeque};
use std::rc::Rc;
use std::sync::Arc;
use std::time::Duration;

use sakia_io::prefetch::prefetch_ahead_of_append;
use sakia_io::{TaskPriority, now, should_yield, spawn, timeout, wall_clock_ms, yield_to_io};
use sakia_log::AppendOrigin;
use sakia_protocol::api::error::ErrorCode;
use sakia_protocol::batch::BatchProducer;
use sakia_protocol::ids::{LeaderEpoch, TopicIdPartition};
use sakia_protocol::transaction::TxnProducer;
use tracing::info;

use super::ReplicaManager;
use super::delayed_produce::DelayedProduce;
use super::messages::{AppendBatch, AppendRequest, ReplicaMessage, TxnBatch, VerificationResult};
use crate::partition::messages::{Acks, PartitionError};
use crate::partition::relay_route::ProduceRoute;
use crate::partition::{AckListener, Backpressure, LeaderAppendError, Partition};
use crate::placement::{Access, ByShard};

/// How often a queue of blocked batches is checked for expired requests and for the end of the leadership.
const BLOCKED_CHECK_INTERVAL: Duration = Duration::from_millis(100);

/// Batch `index` of a request, before it is appended.
#[derive(Clone, Copy)]
struct PendingBatch<'a> {
    produce: &'a Rc<DelayedProduce>,
    index: usize,
    append: &'a AppendBatch,
    route: &'a Option<Arc<ProduceRoute>>,
}

impl PendingBatch<'_> {
    /// Returns the producer that has sent the batch. That of a mirrored batch is a client of another cluster.
    fn sender(&self) -> Option<BatchProducer> {
        self.append.batch.header().producer.filter(|_| !matches!(self.append.origin, AppendOrigin::Mirror { .. }))
    }

    /// Returns whether the log would reject the batch if it had overtaken an earlier one. An unknown producer may start
    /// at any sequence number.
    fn is_sequenced(&self, partition: &Partition) -> bool {
        let Some(producer) = self.sender() else { return false };
        producer.base_sequence.is_some_and(|sequence| sequence == 0 || !partition.log().is_new_producer(producer))
    }
}

struct BlockedBatch {
    produce: Rc<DelayedProduce>,
    index: usize,
    append: AppendBatch,
    route: Option<Arc<ProduceRoute>>,
    /// The first epoch of the leadership in which the batch arrived. A later one must not append the batch (R7).
    first_leader_epoch: Option<LeaderEpoch>,
}

impl BlockedBatch {
    fn pending(&self) -> PendingBatch<'_> {
        PendingBatch { produce: &self.produce, index: self.index, append: &self.append, route: &self.route }
    }
}

/// The blocked batches of each partition that has any. Every queue has a task, which removes it when it is empty.
#[derive(Default)]
pub(super) struct BlockedBatches(RefCell<BTreeMap<TopicIdPartition, VecDeque<BlockedBatch>>>);

impl BlockedBatches {
    pub(super) fn contains(&self, key: &TopicIdPartition) -> bool {
        self.0.borrow().contains_key(key)
    }
}

impl ReplicaManager {
    /// Appends or queues all batches before it returns, which preserves the order of requests. The response is sent
    /// when all batches are acknowledged or rejected, or when the request times out.
    pub fn append_records(self: &Rc<Self>, request: AppendRequest) {
        let AppendRequest { batches, acks, timeout, is_limited, route, reply } = request;
        let partitions = self.partitions.get_all(batches.iter().map(|batch| batch.key));
        let produce = self.produce_purgatory.begin(&batches, acks, timeout, reply);
        let now_ms = wall_clock_ms();
        let mut needs_timer = false;
        for (index, append) in batches.iter().enumerate() {
            prefetch_ahead_of_append(&partitions, index);
            let pending = PendingBatch { produce: &produce, index, append, route: &route };
            let Some(partition) = &partitions[index] else {
                self.reject_as_not_leader(&pending);
                continue;
            };
            if is_limited {
                partition.with_leader(|leader, _| leader.wal.on_limited_producer());
            }
            // As in Kafka, the timeout does not apply to the leader's own write.
            needs_timer |= acks == Acks::All && partition.leader().is_some_and(|leader| !leader.commits_locally());
            self.append_or_block(partition, pending, now_ms);
        }
        if needs_timer {
            produce.start_timer();
        }
    }

    /// Returns whether batches for the partition are waiting for space in its log.
    pub(crate) fn has_blocked_batches(&self, key: &TopicIdPartition) -> bool {
        self.blocked_batches.contains(key)
    }

    fn append_or_block(self: &Rc<Self>, partition: &Partition, pending: PendingBatch, now_ms: i64) {
        let key = pending.append.key;
        partition.metrics().produce_requests.increment();
        let is_blocked = self.blocked_batches.contains(&key);
        if !is_blocked {
            if self.try_append(partition, &pending, now_ms).is_ok() {
                return;
            }
            spawn(TaskPriority::Foreground, self.clone().append_blocked_batches(key)).detach();
        }
        pending.produce.start_timer();
        let blocked = BlockedBatch {
            produce: pending.produce.clone(),
            index: pending.index,
            append: pending.append.clone(),
            route: pending.route.clone(),
            first_leader_epoch: partition.first_leader_epoch(),
        };
        self.blocked_batches.0.borrow_mut().entry(key).or_default().push_back(blocked);
    }

    /// Appends or rejects a batch, unless it has to wait.
    fn try_append(&self, partition: &Partition, pending: &PendingBatch, now_ms: i64) -> Result<(), Backpressure> {
        if self.reject_if_out_of_order(partition, pending) || self.reject_if_on_stale_route(partition, pending) {
            return Ok(());
        }
        let PendingBatch { produce, index, append: AppendBatch { batch, origin, .. }, .. } = *pending;
        if let Some(producer) = pending.sender()
            && partition.is_leader()
            && !partition.log().admit_producer(producer)
        {
            partition.metrics().failed_produce_requests.increment();
            // Every client retries after this error, and none changes its producer epoch.
            let code = ErrorCode::RequestTimedOut;
            let message = "The broker has no memory for another producer. Retry later.";
            self.producer_order.record_new_producer_rejection(pending.append.key, Some(producer), code, now());
            produce.set_result(index, Err(PartitionError::with_message(code, message)));
            return Ok(());
        }
        let is_in_log = |batch| partition.log().has_sequence(batch);
        if self.producer_order.may_follow_untracked(pending.append.key, pending.sender(), now, is_in_log)
            && partition.is_leader()
        {
            self.reject(pending, PartitionError::code(ErrorCode::RequestTimedOut));
            return Ok(());
        }
        match partition.append_as_leader(batch, *origin, produce.acks, now_ms) {
            Ok(ack) => partition.replica().notify_when_acknowledged(ack, produce.acks, produce.clone(), index),
            Err(LeaderAppendError::Rejected(error)) => {
                partition.metrics().failed_produce_requests.increment();
                self.reject(pending, error);
            }
            Err(LeaderAppendError::Blocked(cause)) => return Err(cause),
        }
        Ok(())
    }

    /// Appends a partition's blocked batches as space becomes available, until none is left.
    async fn append_blocked_batches(self: Rc<Self>, key: TopicIdPartition) {
        let mut last_check = now();
        loop {
            let mut queue = self.blocked_batches.0.borrow_mut().remove(&key).expect("only this task removes the queue");
            let Some(partition) = self.partition(&key) else {
                return queue.iter().for_each(|blocked| self.reject_as_not_leader(&blocked.pending()));
            };
            if now() - last_check >= BLOCKED_CHECK_INTERVAL {
                last_check = now();
                queue.retain(|blocked| {
                    !self.reject_if_stale(&partition, blocked)
                        && !self.reject_if_out_of_order(&partition, &blocked.pending())
                });
            }
            let appended = self.append_from_queue(&partition, &mut queue);
            if queue.is_empty() {
                return;
            }
            self.blocked_batches.0.borrow_mut().insert(key, queue);
            match appended {
                Ok(()) => yield_to_io().await,
                Err(cause) => drop(timeout(BLOCKED_CHECK_INTERVAL, cause.wait(partition.log())).await),
            }
        }
    }

    /// Appends or rejects batches from the front of the queue, until it is empty, a batch has to wait, or the task
    /// has used up its time slice.
    fn append_from_queue(&self, partition: &Partition, queue: &mut VecDeque<BlockedBatch>) -> Result<(), Backpressure> {
        let now_ms = wall_clock_ms();
        while let Some(blocked) = queue.front() {
            if !self.reject_if_stale(partition, blocked) {
                self.try_append(partition, &blocked.pending(), now_ms)?;
            }
            queue.pop_front();
            if should_yield() {
                break;
            }
        }
        Ok(())
    }

    /// Rejects a blocked batch if its request has timed out or the leadership has ended. Returns whether it did.
    fn reject_if_stale(&self, partition: &Partition, blocked: &BlockedBatch) -> bool {
        let pending = &blocked.pending();
        if pending.produce.has_expired() {
            self.reject(pending, PartitionError::code(ErrorCode::RequestTimedOut));
        } else if blocked.first_leader_epoch != partition.first_leader_epoch() {
            self.reject_as_not_leader(pending);
        } else {
            return false;
        }
        partition.metrics().failed_produce_requests.increment();
        true
    }

    /// Rejects a batch if an earlier batch of its producer was rejected and is still missing. Returns whether it did.
    ///
    /// Batches must be checked in the order of their arrival, because the retry of that batch ends the rejections.
    fn reject_if_out_of_order(&self, partition: &Partition, pending: &PendingBatch) -> bool {
        if self.producer_order.is_empty() {
            return false;
        }
        let producer = pending.sender();
        let is_in_log = |batch| partition.log().has_sequence(batch);
        let Some(code) = self.producer_order.check(pending.append.key, producer, now(), is_in_log) else {
            return false;
        };
        pending.produce.set_result(pending.index, Err(self.error_with_leader(&pending.append.key, code)));
        true
    }

    /// Rejects a batch that has not taken the current route of its zone (R36). Returns whether it did.
    fn reject_if_on_stale_route(&self, partition: &Partition, pending: &PendingBatch) -> bool {
        let Some(route) = pending.route.as_deref() else { return false };
        if partition.leader().is_none_or(|leader| self.with_image(|image| leader.relays.admits(image, route))) {
            return false;
        }
        if pending.is_sequenced(partition)
            && partition.leader().is_some_and(|leader| leader.relays.admits_sequenced(route, now().as_duration()))
        {
            return false;
        }
        partition.metrics().failed_produce_requests.increment();
        if let Some(batches) = self.stale_route_log.record(1, now().as_duration()) {
            info!(
                topic = partition.topic(), partition = %pending.append.key.partition, ?route, batches,
                "rejected batches that have not taken the current route of their zone. If this continues, the brokers \
                 disagree about the route: put az=ZONE in the client ID if a proxy replaces the client's address, and \
                 set remote.wal.relay.enable and client.zone.address.ranges with `sakia config alter --cluster`"
            );
        }
        let message = "The route from the client's zone to this partition has changed.";
        self.reject(pending, PartitionError::with_message(ErrorCode::NotLeaderOrFollower, message));
        true
    }

    /// Rejects a batch whose leader replica is not on this shard, or no longer is.
    fn reject_as_not_leader(&self, pending: &PendingBatch) {
        self.reject(
            pending,
            self.error_with_leader(&pending.append.key, self.logs.missing_partition_error(&pending.append.key)),
        );
    }

    fn reject(&self, pending: &PendingBatch, error: PartitionError) {
        self.producer_order.record_rejection(pending.append.key, pending.sender(), error.code, now());
        pending.produce.set_result(pending.index, Err(error));
    }

    /// Asks the leaders of partitions on any shard which batches need verification. Returns one result per batch.
    ///
    /// Each shard responds after it has handled the earlier requests of this shard, so a batch that continues the
    /// transaction of a pipelined predecessor needs no verification of its own.
    pub async fn begin_verification(self: &Rc<Self>, batches: &[TxnBatch]) -> Vec<VerificationResult> {
        let mut pending = Vec::new();
        {
            let includes = |key: &TopicIdPartition| batches.iter().any(|batch| batch.key == *key);
            let _route = self.placement.enter(Access::Append, includes).await;
            let mut by_shard = ByShard::default();
            for (index, batch) in batches.iter().enumerate() {
                by_shard.push(self.placement.owner(&batch.key), index);
            }
            for (owner, indexes) in by_shard.take() {
                let batches = indexes.iter().map(|index| batches[*index]).collect();
                let response =
                    self.send_request(owner, |reply| ReplicaMessage::BeginVerification { batches, reply }).await;
                pending.push((indexes, response));
            }
        }
        // A stopping shard does not respond.
        let mut results = vec![Err(PartitionError::code(ErrorCode::NotLeaderOrFollower)); batches.len()];
        for (indexes, response) in pending {
            for (index, result) in indexes.into_iter().zip(response.await.unwrap_or_default()) {
                results[index] = result;
            }
        }
        results
    }

    /// Reports a failed verification to the batch's leader, so that later batches cannot overtake its retry.
    pub async fn report_failed_verification(self: &Rc<Self>, batch: TxnBatch, code: ErrorCode) {
        let _route = self.placement.enter(Access::Read, |moving| *moving == batch.key).await;
        self.deliver(self.placement.owner(&batch.key), ReplicaMessage::VerificationFailed { batch, code }).await;
    }

    pub(super) fn begin_local_verification(&self, batch: TxnBatch) -> VerificationResult {
        let TxnBatch { key, producer } = batch;
        let partition = self.logs.partition_or_error(&key);
        let guard = partition.and_then(|partition| {
            let guard = partition.begin_verification(TxnProducer { id: producer.id, epoch: producer.epoch })?;
            // The order is checked before the verification too, because that can outlast the memory of a rejection.
            let is_in_log = |rejected| partition.log().has_sequence(rejected);
            let rejection = guard.and_then(|_| self.producer_order.check(key, Some(producer), now(), is_in_log));
            rejection.map_or(Ok(guard), Err)
        });
        guard.map_err(|code| {
            self.on_verification_failed(batch, code);
            self.error_with_leader(&key, code)
        })
    }

    pub(super) fn on_verification_failed(&self, batch: TxnBatch, code: ErrorCode) {
        self.producer_order.record_rejection(batch.key, Some(batch.producer), code, now());
    }

    /// Returns an error that names the current leader if it sends the producer to another broker (KIP-951).
    fn error_with_leader(&self, key: &TopicIdPartition, code: ErrorCode) -> PartitionError {
        let current_leader =
            if code == ErrorCode::NotLeaderOrFollower { self.metadata().current_leader(key) } else { None };
        PartitionError { current_leader, ..PartitionError::code(code) }
    }
}
