//! Appends the batches of a produce request to this shard's leader partitions.

use std::rc::Rc;

use sakia_io::{TaskPriority, now, spawn, timeout};
use sakia_metrics::GaugeGuard;
use sakia_protocol::api::error::ErrorCode;

use super::ReplicaManager;
use super::messages::{AppendBatch, AppendRequest, AppendResult};
use crate::partition::messages::{Acks, PartitionError};
use crate::partition::{Partition, PendingAppend};

impl ReplicaManager {
    /// Appends all batches before it returns, which preserves the order of requests. A task then waits for the
    /// acknowledgements and responds.
    pub(super) fn append_records(&self, request: AppendRequest) {
        let AppendRequest { batches, acks, timeout: max_wait, reply } = request;
        let appends: Vec<_> =
            batches.into_iter().map(|batch| (batch.request_index, self.append_batch(&batch, acks))).collect();
        let waiting = (acks == Acks::All).then(|| GaugeGuard::new(&self.metrics.delayed_produces));
        spawn(TaskPriority::Foreground, async move {
            let deadline = now() + max_wait;
            let mut results = Vec::with_capacity(appends.len());
            for (request_index, append) in appends {
                let outcome = match append {
                    Err(error) => Err(error),
                    Ok((partition, append)) if acks == Acks::All => {
                        timeout(deadline - now(), partition.wait_for_acks(append))
                            .await
                            .unwrap_or_else(|_| Err(PartitionError::code(ErrorCode::RequestTimedOut)))
                    }
                    Ok((partition, append)) => partition.wait_for_acks(append).await,
                };
                results.push(AppendResult { request_index, outcome });
            }
            drop(waiting);
            let _ = reply.send(results);
        })
        .detach();
    }

    fn append_batch(&self, batch: &AppendBatch, acks: Acks) -> Result<(Rc<Partition>, PendingAppend), PartitionError> {
        let AppendBatch { key, batch, .. } = batch;
        let error =
            |code| PartitionError { current_leader: self.metadata().leader_of(key), ..PartitionError::code(code) };
        let (producer, partition) = (batch.header().producer, self.partition(key));
        let is_in_log = |batch| partition.as_ref().is_some_and(|partition| partition.log().has_sequence(batch));
        if let Some(code) = self.producer_order.check(*key, producer, now(), is_in_log) {
            return Err(error(code));
        }
        let result = partition.ok_or_else(|| error(self.missing_partition_error(key))).and_then(|partition| {
            let metrics = partition.metrics();
            metrics.produce_requests.increment();
            let append =
                partition.append_as_leader(batch, acks).inspect_err(|_| metrics.failed_produce_requests.increment())?;
            Ok((partition, append))
        });
        result.inspect_err(|error| self.producer_order.record_rejection(*key, producer, error.code, now()))
    }
}
