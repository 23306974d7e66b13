//! The steps of transaction verification that run on a partition's shard, and the producers for DescribeProducers.

use std::collections::BTreeMap;
use std::rc::Rc;

use sakia_io::{now, oneshot};
use sakia_log::producers::ProducerEntry;
use sakia_protocol::api::error::ErrorCode;
use sakia_protocol::ids::{Offset, ProducerId, TopicIdPartition};
use sakia_protocol::messages::describe_producers::ProducerState;
use sakia_protocol::transaction::TxnProducer;

use super::ReplicaManager;
use super::messages::{ReplicaMessage, TxnBatch, VerificationResult};
use crate::partition::messages::PartitionError;
use crate::placement::{Access, ShardId};

impl ReplicaManager {
    /// Asks the leaders of partitions on any shard which batches need verification. Returns one result per batch.
    ///
    /// Each shard responds after it has handled the earlier requests of this shard, so a batch that continues the
    /// transaction of a pipelined predecessor needs no verification of its own.
    pub(crate) async fn begin_verification(self: &Rc<Self>, batches: &[TxnBatch]) -> Vec<VerificationResult> {
        let mut pending = Vec::new();
        {
            let includes = |key: &TopicIdPartition| batches.iter().any(|batch| batch.key == *key);
            let _route = self.placement.enter(Access::Append, includes).await;
            let mut by_shard: BTreeMap<ShardId, Vec<usize>> = BTreeMap::new();
            for (index, batch) in batches.iter().enumerate() {
                by_shard.entry(self.placement.owner(&batch.key)).or_default().push(index);
            }
            for (owner, indexes) in by_shard {
                let (batches, (reply, response)) = (indexes.iter().map(|index| batches[*index]).collect(), oneshot());
                if self.deliver(owner, ReplicaMessage::BeginVerification { batches, reply }).await {
                    pending.push((indexes, response));
                }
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

    pub(super) fn begin_local_verification(&self, batch: TxnBatch) -> VerificationResult {
        let TxnBatch { key, producer } = batch;
        let partition = self.partition(&key).ok_or_else(|| self.missing_partition_error(&key));
        let guard = partition.and_then(|partition| {
            let guard = partition.begin_verification(TxnProducer { id: producer.id, epoch: producer.epoch })?;
            // The order is checked before the verification too, because that can outlast the memory of a rejection.
            let is_in_log = |rejected| partition.log().has_sequence(rejected);
            let rejection = guard.and_then(|_| self.producer_order.check(key, Some(producer), now(), is_in_log));
            rejection.map_or(Ok(guard), Err)
        });
        guard.map_err(|code| {
            self.on_verification_failed(batch, code);
            if code == ErrorCode::NotLeaderOrFollower {
                self.error_with_leader(&key, code)
            } else {
                PartitionError::code(code)
            }
        })
    }

    pub(super) fn on_verification_failed(&self, batch: TxnBatch, code: ErrorCode) {
        self.producer_order.record_rejection(batch.key, Some(batch.producer), code, now());
    }

    /// Lists the producers of a replica on this shard. As in Kafka, the replica need not be the leader.
    pub(super) fn describe_producers(&self, key: &TopicIdPartition) -> Result<Vec<ProducerState>, ErrorCode> {
        let partition = self.partition(key).ok_or_else(|| self.missing_partition_error(key))?;
        Ok(partition.log().with_producers(|producers| producers.iter().map(describe_producer).collect()))
    }
}

fn describe_producer((id, producer): (ProducerId, &ProducerEntry)) -> ProducerState {
    ProducerState {
        producer_id: id.get(),
        producer_epoch: producer.epoch.get().into(),
        last_sequence: producer.window.last().map_or(-1, |batch| batch.last_sequence),
        last_timestamp: producer.last_timestamp_ms,
        coordinator_epoch: producer.coordinator_epoch,
        current_txn_start_offset: Offset::to_wire(producer.open_transaction),
    }
}
