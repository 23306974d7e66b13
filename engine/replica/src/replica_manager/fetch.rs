//! Performs one attempt of a consumer's or a follower's fetch, on the shards that own its partitions.
//!
//! Nothing here waits for new records. Each read subscribes the fetch's waiter to the partition's next change.

use std::rc::Rc;

use sakia_io::prefetch::prefetch_ahead;
use sakia_io::{OneshotSender, maybe_yield, yield_now};
use sakia_log::AtLeastOne;
use sakia_protocol::api::error::ErrorCode;
use sakia_protocol::ids::Offset;
use sakia_replication::ResponseBudget;
use usize_cast::FromUsize;

use super::ReplicaManager;
use super::messages::{ConsumerFetchRequest, ReplicaFetchRequest, ReplicaMessage};
use super::prefetch::PrefetchWindow;
use crate::pacing::pace;
use crate::partition::messages::{ConsumerReadResult, FetchPartitionData, PartitionRead, ReplicaReadResult};
use crate::partition::remote_reader::RemoteFetch;
use crate::partition::{ConsumerRead, Partition, ReplicaRead};
use crate::placement::{Access, ByShard};

/// The reads of one attempt of a fetch that belong to one shard.
pub trait ShardRead {
    type Result: Send + From<FetchPartitionData>;

    /// Performs the reads on the shard of `replicas`, and returns one result per read, in order.
    fn read(self, replicas: Rc<ReplicaManager>) -> impl Future<Output = Vec<Self::Result>>;

    fn into_message(self, reply: OneshotSender<Vec<Self::Result>>) -> ReplicaMessage;
}

impl ReplicaManager {
    /// Gives each shard its reads, with an equal share of `bytes_max`, and returns one result per read. The reads of a
    /// shard that is stopping fail with `NOT_LEADER_OR_FOLLOWER`.
    pub async fn read_on_shards<R: ShardRead>(
        self: &Rc<Self>,
        reads: &[PartitionRead],
        bytes_max: usize,
        request: impl Fn(Vec<PartitionRead>, usize) -> R,
    ) -> Vec<R::Result> {
        // The guard is held until the reads have completed, because they look up their partitions one by one.
        let _route = self.placement.enter(Access::Read, |key| reads.iter().any(|read| read.key == *key)).await;
        let mut by_shard = ByShard::expecting(reads.len(), self.shards.len());
        for (position, read) in reads.iter().enumerate() {
            pace(position).await;
            by_shard.push(self.placement.owner(&read.key), read.clone());
        }
        let share = bytes_max / by_shard.shard_count().max(1);
        let mut local = None;
        let mut responses = Vec::new();
        for (owner, reads) in by_shard.take() {
            let request = request(reads, share);
            if owner == self.id {
                local = Some(request);
            } else {
                responses.push((owner, self.send_request(owner, |reply| request.into_message(reply)).await));
            }
        }
        let mut results = Vec::new();
        if let Some(request) = local {
            if responses.is_empty() {
                // Nothing else need yield between the attempts of a fetch.
                maybe_yield().await;
            } else {
                // Like those of the other shards, these reads queue behind the notification of a new WAL object (R26).
                yield_now().await;
            }
            self.routes.local.increment();
            results = request.read(self.clone()).await;
        }
        for (owner, response) in responses {
            if let Some(shard_results) = response.await {
                results.extend(shard_results);
            } else {
                for read in reads.iter().filter(|read| self.placement.owner(&read.key) == owner) {
                    results.push(FetchPartitionData::error(read.request_index, ErrorCode::NotLeaderOrFollower).into());
                }
            }
        }
        results
    }
}

impl ShardRead for ConsumerFetchRequest {
    type Result = ConsumerReadResult;

    fn into_message(self, reply: OneshotSender<Vec<Self::Result>>) -> ReplicaMessage {
        ReplicaMessage::ConsumerFetch { request: self, reply }
    }

    async fn read(self, replicas: Rc<ReplicaManager>) -> Vec<Self::Result> {
        let ConsumerFetchRequest { reads, mut bytes_max, mut at_least_one, consumer, waiter } = self;
        let mut results = Vec::with_capacity(reads.len());
        let mut prefetches = PrefetchWindow::default();
        let remote = RemoteFetch::new(&consumer, bytes_max);
        let upcoming = replicas.partitions.get_all(reads.iter().map(|read| read.key));
        for (index, read) in reads.iter().enumerate() {
            pace(index).await;
            prefetch_ahead(&upcoming, index);
            let Some(partition) = replicas.partition(&read.key) else {
                results.push(
                    read.error(replicas.logs.missing_partition_error(&read.key), &replicas.context.metadata).into(),
                );
                continue;
            };
            if let Some(waiter) = &waiter {
                partition.replica().add_consumer_waiter(waiter, read.request_index);
            }
            let is_cold = partition.is_cold_read(read);
            if is_cold {
                prefetches.advance_to(index, &reads, bytes_max, &replicas.partitions).await;
            }
            let limit = read.bytes_max.min(bytes_max);
            let mut result = ConsumerRead { partition: &partition, read, consumer: &consumer, remote: &remote }
                .run(limit, at_least_one)
                .await;
            let is_far_back =
                || Offset::from_wire(read.fetch_offset).is_some_and(|from| partition.log().is_far_back_in_tail(from));
            result.is_catching_up = !result.data.records.is_empty() && (is_cold || is_far_back());
            count_fetch(&partition, &result.data);
            let len = result.data.record_bytes();
            if len > 0 {
                at_least_one = AtLeastOne::No;
            }
            bytes_max = bytes_max.saturating_sub(len);
            partition.replica().record_consumed(len.saturating_sub(read.counted_bytes));
            results.push(result);
        }
        results
    }
}

impl ShardRead for ReplicaFetchRequest {
    type Result = ReplicaReadResult;

    fn into_message(self, reply: OneshotSender<Vec<Self::Result>>) -> ReplicaMessage {
        ReplicaMessage::ReplicaFetch { request: self, reply }
    }

    async fn read(self, replicas: Rc<ReplicaManager>) -> Vec<Self::Result> {
        replicas.note_write_traffic();
        let ReplicaFetchRequest { reads, bytes_max, replica, waiter } = self;
        let mut budget = ResponseBudget::new(u64::from_usize(bytes_max)).shared(replicas.shards.len());
        let mut results = Vec::with_capacity(reads.len());
        let upcoming = replicas.partitions.get_all(reads.iter().map(|read| read.key));
        for (index, read) in reads.iter().enumerate() {
            pace(index).await;
            prefetch_ahead(&upcoming, index);
            let Some(partition) = replicas.partition(&read.key) else {
                results.push(
                    read.error(replicas.logs.missing_partition_error(&read.key), &replicas.context.metadata).into(),
                );
                continue;
            };
            let result = ReplicaRead { partition: &partition, read, params: &replica }.run(&waiter, &mut budget).await;
            count_fetch(&partition, &result.data);
            results.push(result);
        }
        results
    }
}

fn count_fetch(partition: &Partition, data: &FetchPartitionData) {
    partition.metrics().fetch_requests.increment();
    if data.record_bytes() > 0 {
        partition.replica().add_work(data.record_bytes());
    }
    if data.error != ErrorCode::None {
        partition.metrics().failed_fetch_requests.increment();
    }
}
