//! Reads this shard's partitions for one attempt of a consumer's or a follower's fetch.
//!
//! Nothing here waits for new records. Each read subscribes the fetch's waiter to the partition's next change.

use std::rc::Rc;

use sakia_io::prefetch::prefetch_ahead;
use sakia_log::AtLeastOne;
use sakia_protocol::api::error::ErrorCode;
use sakia_protocol::ids::Offset;
use sakia_replication::ResponseBudget;
use usize_cast::FromUsize;

use super::ReplicaManager;
use super::messages::{ConsumerFetchRequest, ReplicaFetchRequest};
use super::prefetch::PrefetchWindow;
use crate::pacing::pace;
use crate::partition::messages::FetchPartitionData;
use crate::partition::remote_reader::RemoteFetch;
use crate::partition::{ConsumerRead, Partition, ReplicaRead};

impl ReplicaManager {
    pub(super) async fn fetch_for_consumer(self: Rc<Self>, request: ConsumerFetchRequest) {
        let ConsumerFetchRequest { reads, mut bytes_max, mut at_least_one, consumer, waiter, reply } = request;
        let mut results = Vec::with_capacity(reads.len());
        let mut prefetches = PrefetchWindow::default();
        let remote = RemoteFetch::new(&consumer, bytes_max);
        let upcoming = self.partitions.get_all(reads.iter().map(|read| read.key));
        for (index, read) in reads.iter().enumerate() {
            pace(index).await;
            prefetch_ahead(&upcoming, index);
            let Some(partition) = self.partition(&read.key) else {
                results.push(read.error(self.logs.missing_partition_error(&read.key), &self.context.metadata).into());
                continue;
            };
            if let Some(waiter) = &waiter {
                partition.replica().add_consumer_waiter(waiter, read.request_index);
            }
            let is_cold = partition.is_cold_read(read);
            if is_cold {
                prefetches.advance_to(index, &reads, bytes_max, &self.partitions).await;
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
        let _ = reply.send(results);
    }

    pub(super) async fn fetch_for_replica(self: Rc<Self>, request: ReplicaFetchRequest) {
        let ReplicaFetchRequest { reads, bytes_max, replica, waiter, reply } = request;
        let mut budget = ResponseBudget::new(u64::from_usize(bytes_max)).shared(self.shards.len());
        let mut results = Vec::with_capacity(reads.len());
        let upcoming = self.partitions.get_all(reads.iter().map(|read| read.key));
        for (index, read) in reads.iter().enumerate() {
            pace(index).await;
            prefetch_ahead(&upcoming, index);
            let Some(partition) = self.partition(&read.key) else {
                results.push(read.error(self.logs.missing_partition_error(&read.key), &self.context.metadata).into());
                continue;
            };
            let result = ReplicaRead { partition: &partition, read, params: &replica }.run(&waiter, &mut budget).await;
            count_fetch(&partition, &result.data);
            results.push(result);
        }
        let _ = reply.send(results);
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
