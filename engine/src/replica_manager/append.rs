//! Appends the batches of a produce request to this shard's leader partitions.

use std::rc::Rc;

use sakia_io::{Class, now, spawn, timeout};
use sakia_metrics::Waits;
use sakia_protocol::api::error::ErrorCode;

use super::ReplicaManager;
use super::messages::{ProduceBatch, ProduceOrder, ProduceResult};
use crate::partition::messages::{Acks, Refusal};
use crate::partition::{Partition, PendingAppend};

impl ReplicaManager {
    /// Appends all batches before it returns, which preserves the order of requests. A task then waits for the
    /// acknowledgements and responds.
    pub(super) fn append_records(&self, request: ProduceOrder) {
        let ProduceOrder { batches, acks, timeout: max_wait, reply } = request;
        let appends: Vec<_> = batches.into_iter().map(|batch| (batch.row, self.append_batch(&batch, acks))).collect();
        let waiting = (acks == Acks::All).then(|| Waits::new(&self.counters.delayed_produces));
        spawn(Class::Foreground, async move {
            let deadline = now() + max_wait;
            let mut results = Vec::with_capacity(appends.len());
            for (row, append) in appends {
                let outcome = match append {
                    Err(error) => Err(error),
                    Ok((partition, append)) if acks == Acks::All => {
                        timeout(deadline - now(), partition.wait_for_acks(append))
                            .await
                            .unwrap_or_else(|_| Err(Refusal::code(ErrorCode::RequestTimedOut)))
                    }
                    Ok((partition, append)) => partition.wait_for_acks(append).await,
                };
                results.push(ProduceResult { row, outcome });
            }
            drop(waiting);
            let _ = reply.send(results);
        })
        .detach();
    }

    fn append_batch(&self, batch: &ProduceBatch, acks: Acks) -> Result<(Rc<Partition>, PendingAppend), Refusal> {
        let ProduceBatch { key, batch, .. } = batch;
        let error = |code| Refusal { leader: self.metadata().leader_of(key), ..Refusal::code(code) };
        let (producer, partition) = (batch.header().producer, self.partition(key));
        let is_in_log = |batch| partition.as_ref().is_some_and(|partition| partition.log().is_past(batch));
        if let Some(code) = self.producer_order.check(*key, producer, now(), is_in_log) {
            return Err(error(code));
        }
        let result = partition.ok_or_else(|| error(ErrorCode::NotLeaderOrFollower)).and_then(|partition| {
            let metrics = partition.metrics();
            metrics.produce_requests.increment();
            let append =
                partition.append_as_leader(batch, acks).inspect_err(|_| metrics.failed_produce_requests.increment())?;
            Ok((partition, append))
        });
        result.inspect_err(|error| self.producer_order.record_rejection(*key, producer, error.code, now()))
    }
}
