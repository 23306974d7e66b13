//! Reads this shard's partitions for one attempt of a consumer's or a follower's fetch.
//!
//! Nothing here waits for new records. Each read subscribes the fetch's waiter to the partition's next change.

use std::ops::ControlFlow;
use std::rc::Rc;

use sakia_log::{AtLeastOne, has_transactional_batch};
use sakia_protocol::api::error::ErrorCode;
use sakia_protocol::fetch_view::Isolation;
use sakia_protocol::ids::Offset;
use sakia_replication::ResponseBudget;

use super::ReplicaManager;
use super::messages::{ConsumerFetchRequest, ReplicaFetchRequest};
use super::prefetch::PrefetchWindow;
use crate::partition::Partition;
use crate::partition::messages::{
    ConsumerFetchParams, ConsumerReadResult, FetchPartitionData, PartitionRead, ReadStatus,
};
use crate::partition::remote_reader::{ReadBounds, RemoteRead};

impl ReplicaManager {
    pub(super) async fn fetch_for_consumer(self: Rc<Self>, request: ConsumerFetchRequest) {
        let ConsumerFetchRequest { reads, mut bytes_max, mut at_least_one, consumer, waiter, reply } = request;
        let mut results = Vec::with_capacity(reads.len());
        let mut prefetches = PrefetchWindow::default();
        for (index, read) in reads.iter().enumerate() {
            let Some(partition) = self.partition(&read.key) else {
                results.push(self.context.fetch_error(read, self.logs.missing_partition_error(&read.key)).into());
                continue;
            };
            if let Some(waiter) = &waiter {
                partition.add_consumer_waiter(waiter, read.request_index);
            }
            if partition.is_cold_read(read) {
                prefetches.advance_to(index, &reads, bytes_max, &self.partitions).await;
            }
            let limit = read.bytes_max.min(bytes_max);
            let result = self.read_for_consumer(&partition, read, &consumer, limit, at_least_one).await;
            count_fetch(&partition, &result.data);
            let len = result.data.record_bytes();
            if len > 0 {
                at_least_one = AtLeastOne::No;
            }
            bytes_max = bytes_max.saturating_sub(len);
            partition
                .metrics()
                .bytes_out
                .add(u64::try_from(len.saturating_sub(read.counted_bytes)).unwrap_or(u64::MAX));
            results.push(result);
        }
        let _ = reply.send(results);
    }

    pub(super) async fn fetch_for_replica(self: Rc<Self>, request: ReplicaFetchRequest) {
        let ReplicaFetchRequest { reads, bytes_max, replica, waiter, reply } = request;
        let mut budget = ResponseBudget::new(u64::try_from(bytes_max).unwrap_or(u64::MAX)).shared(self.shards.len());
        let mut results = Vec::with_capacity(reads.len());
        for read in &reads {
            let Some(partition) = self.partition(&read.key) else {
                results.push(self.context.fetch_error(read, self.logs.missing_partition_error(&read.key)).into());
                continue;
            };
            let result = partition.read_for_replica(read, &replica, &waiter, &mut budget).await;
            count_fetch(&partition, &result.data);
            results.push(result);
        }
        let _ = reply.send(results);
    }

    /// Reads from the local log, or from backfill or tiered storage if the offset is below it.
    async fn read_for_consumer(
        &self,
        partition: &Rc<Partition>,
        read: &PartitionRead,
        consumer: &ConsumerFetchParams,
        bytes_max: usize,
        at_least_one: AtLeastOne,
    ) -> ConsumerReadResult {
        let log = partition.log();
        let mut bounds = match partition.plan_consumer_read(read, consumer, bytes_max, at_least_one) {
            ControlFlow::Continue(bounds) => bounds,
            ControlFlow::Break(result) => return result,
        };
        if bounds.from < log.local_log_start_offset() {
            if log.needs_backfill() {
                return self.read_backfill(partition, read.request_index, consumer.isolation, bounds);
            }
            match read_tiered(partition, read.request_index, consumer, bounds) {
                ControlFlow::Continue(local_offset) => bounds.from = local_offset,
                ControlFlow::Break(result) => return result,
            }
        }
        partition.read_local(read, consumer, bounds).await
    }

    /// Reads records that are not backfilled yet from the remote WAL. The WAL has no transaction index, so a
    /// `read_committed` consumer that reaches a transaction waits until the backfill has finished.
    fn read_backfill(
        &self,
        partition: &Rc<Partition>,
        request_index: usize,
        isolation: Isolation,
        bounds: ReadBounds,
    ) -> ConsumerReadResult {
        let result = self.context.wal_hooks.read_backfill(partition, request_index, bounds);
        let has_transactions = || result.data.records.iter().any(|batches| has_transactional_batch(batches));
        if isolation == Isolation::ReadCommitted && has_transactions() {
            return partition.empty_result(request_index, ReadStatus::RemotePending);
        }
        result
    }
}

/// Reads from tiered storage. Continues with an offset in the local log if there are no remote records before it.
fn read_tiered(
    partition: &Partition,
    request_index: usize,
    consumer: &ConsumerFetchParams,
    bounds: ReadBounds,
) -> ControlFlow<ConsumerReadResult, Offset> {
    let storage_error = || FetchPartitionData::error(request_index, ErrorCode::KafkaStorageError);
    ControlFlow::Break(match partition.read_remote(consumer.client.as_ref(), bounds) {
        RemoteRead::ContinueLocally(offset) => return ControlFlow::Continue(offset),
        RemoteRead::Records { records, aborted } => ConsumerReadResult {
            data: FetchPartitionData {
                records,
                aborted_transactions: aborted,
                ..partition.empty_fetch_data(request_index)
            },
            status: ReadStatus::FromTieredStorage,
        },
        RemoteRead::Pending => partition.empty_result(request_index, ReadStatus::RemotePending),
        RemoteRead::Withheld => partition.empty_result(request_index, ReadStatus::Withheld),
        RemoteRead::LeaderOnly => {
            partition.redirect_to_leader(request_index, consumer).unwrap_or_else(storage_error).into()
        }
        RemoteRead::Failed => storage_error().into(),
    })
}

fn count_fetch(partition: &Partition, data: &FetchPartitionData) {
    partition.metrics().fetch_requests.increment();
    if data.record_bytes() > 0 {
        partition.add_work(data.record_bytes());
    }
    if data.error != ErrorCode::None {
        partition.metrics().failed_fetch_requests.increment();
    }
}
