//! Sends partition leaders' proposals to the controller: ISR changes, leadership transfers and ack mode switches.
//!
//! One AlterPartition request is in flight at a time, and the next one batches everything that was proposed meanwhile.
//! Only the newest proposal of each partition is queued. A stale proposal is harmless because the controller checks its
//! epochs. Accepted changes reach the shards as metadata events, so the error codes only decide whether to propose
//! again.

use std::cell::RefCell;
use std::collections::BTreeMap;
use std::rc::Rc;
use std::time::Duration;

use sakia_controller::command::FailedReplica;
use sakia_io::sync::notify::Notify;
use sakia_io::{OneshotSender, TaskPriority, spawn};
use sakia_protocol::api::error::ErrorCode;
use sakia_protocol::ids::{BrokerEpoch, BrokerId, PartitionIndex, TopicIdPartition};
use sakia_protocol::messages::alter_partition::{
    AckSwitch, AlterPartitionRequest, AlterPartitionResponse, BrokerState, LeadershipTransfer, PartitionData, TopicData,
};
use sakia_replication::{IsrProposal, ProposalKind};
use tracing::{debug, warn};

use super::context::ClusterContext;
use super::controller_client::Channel;

/// The maximum number of submissions that wait for the next request. Further ones fail with REQUEST_TIMED_OUT.
const PENDING_SUBMISSIONS_MAX: usize = 1024;

/// The maximum number of partitions in one request. The rest are sent in the next one.
pub(super) const PARTITIONS_PER_REQUEST_MAX: usize = 2_000;

/// The timeout of one request. Partition leaders retry failed proposals themselves.
pub(super) const ALTER_PARTITION_TIMEOUT: Duration = Duration::from_secs(10);

type ResultSender = OneshotSender<Vec<(TopicIdPartition, ErrorCode)>>;

/// Proposals, and the shards that wait for their results.
#[derive(Default)]
struct ProposalBatch {
    proposals: BTreeMap<TopicIdPartition, IsrProposal>,
    /// The partitions of each submission, and the sender for their results.
    replies: Vec<(Vec<TopicIdPartition>, ResultSender)>,
}

/// The proposals that have not been sent yet.
#[derive(Default)]
struct ProposalQueue {
    pending: RefCell<ProposalBatch>,
    not_empty: Notify,
}

impl ProposalQueue {
    fn push(&self, proposals: Vec<(TopicIdPartition, IsrProposal)>, reply: ResultSender) {
        let keys: Vec<TopicIdPartition> = proposals.iter().map(|(key, _)| *key).collect();
        let mut pending = self.pending.borrow_mut();
        if pending.replies.len() >= PENDING_SUBMISSIONS_MAX {
            drop(pending);
            let _ = reply.send(keys.iter().map(|key| (*key, ErrorCode::RequestTimedOut)).collect());
            return;
        }
        pending.proposals.extend(proposals);
        pending.replies.push((keys, reply));
        self.not_empty.notify();
    }

    /// Removes the proposals for one request. A submission that is split across requests completes with the last one.
    fn next_batch(&self) -> ProposalBatch {
        let mut pending = self.pending.borrow_mut();
        let mut batch = std::mem::take(&mut *pending);
        if let Some(&first_deferred) = batch.proposals.keys().nth(PARTITIONS_PER_REQUEST_MAX) {
            pending.proposals = batch.proposals.split_off(&first_deferred);
            (pending.replies, batch.replies) =
                batch.replies.into_iter().partition(|(keys, _)| keys.iter().any(|key| *key >= first_deferred));
            self.not_empty.notify();
        }
        batch
    }
}

/// Batches the proposals of all shards into AlterPartition requests.
pub(super) struct AlterPartitionManager {
    context: Rc<ClusterContext>,
    queue: ProposalQueue,
}

impl AlterPartitionManager {
    pub(super) fn new(context: Rc<ClusterContext>) -> Self {
        Self { context, queue: ProposalQueue::default() }
    }

    /// Queues proposals for the next request. `reply` receives an error code for each partition.
    pub(super) fn submit(&self, proposals: Vec<(TopicIdPartition, IsrProposal)>, reply: ResultSender) {
        self.queue.push(proposals, reply);
    }

    /// Reports failed replicas in requests of their own. The shard repeats the report until the metadata shows it, and
    /// has only one in flight.
    pub(super) fn fail_replicas(&self, epoch: BrokerEpoch, replicas: Vec<FailedReplica>, reply: OneshotSender<()>) {
        let context = self.context.clone();
        spawn(TaskPriority::Foreground, async move {
            for chunk in replicas.chunks(PARTITIONS_PER_REQUEST_MAX) {
                let request = build_failure_request(context.broker_id(), epoch, chunk);
                if let Err(error) =
                    context.controller.call(Channel::Internal, &request, 3, ALTER_PARTITION_TIMEOUT).await
                {
                    debug!(%error, replicas = replicas.len(), "failed to report failed replicas to the controller");
                    break;
                }
            }
            let _ = reply.send(());
        })
        .detach();
    }

    /// Sends queued proposals until the task is dropped.
    pub(super) async fn run(self: Rc<Self>) {
        loop {
            self.queue.not_empty.wait().await;
            let batch = self.queue.next_batch();
            if batch.proposals.is_empty() {
                continue;
            }
            let codes = self.send_request(batch.proposals).await;
            for (keys, reply) in batch.replies {
                // A partition without a code was sent in an earlier request, because its submission was split. Its
                // proposal stays pending until the metadata or the leader's timeout resolves it.
                let code_of = |key: &TopicIdPartition| codes.get(key).copied().unwrap_or(ErrorCode::None);
                // The shard may no longer be waiting for the results.
                let _ = reply.send(keys.iter().map(|key| (*key, code_of(key))).collect());
            }
        }
    }

    async fn send_request(
        &self,
        proposals: BTreeMap<TopicIdPartition, IsrProposal>,
    ) -> BTreeMap<TopicIdPartition, ErrorCode> {
        let fail_all = |code| proposals.keys().map(|key| (*key, code)).collect();
        let Some(epoch) = self.context.broker_epoch() else { return fail_all(ErrorCode::BrokerIdNotRegistered) };
        let request = build_request(self.context.broker_id(), epoch, &proposals);
        let response = match self.context.controller.call(Channel::Internal, &request, 3, ALTER_PARTITION_TIMEOUT).await
        {
            Ok(response) => response,
            Err(error) => {
                warn!(%error, partitions = proposals.len(), "AlterPartition request to the controller failed");
                return fail_all(ErrorCode::NetworkException);
            }
        };
        let code = ErrorCode::from_wire(response.error_code);
        if code != ErrorCode::None {
            debug!(code = code.name(), "the controller rejected an AlterPartition request");
            return fail_all(code);
        }
        let mut codes: BTreeMap<_, _> = fail_all(ErrorCode::UnknownServerError);
        codes.extend(partition_errors(&response).filter(|(key, _)| proposals.contains_key(key)));
        for (key, code) in codes.iter().filter(|(_, code)| !code.is_none()) {
            debug!(partition = %key, code = code.name(), "the controller rejected a partition change");
        }
        codes
    }
}

/// Builds a version 3 request. The map's order keeps the partitions of each topic together.
fn build_request(
    broker: BrokerId,
    epoch: BrokerEpoch,
    proposals: &BTreeMap<TopicIdPartition, IsrProposal>,
) -> AlterPartitionRequest {
    let mut topics: Vec<TopicData> = Vec::new();
    for (key, proposal) in proposals {
        let members =
            proposal.isr.iter().map(|(id, epoch)| BrokerState { broker_id: id.get(), broker_epoch: epoch.get() });
        let mut partition = PartitionData {
            partition_index: key.partition.get(),
            leader_epoch: proposal.leader_epoch.get(),
            new_isr_with_epochs: members.collect(),
            partition_epoch: proposal.partition_epoch.get(),
            ..PartitionData::default()
        };
        match proposal.kind {
            ProposalKind::Isr => {}
            ProposalKind::Leader(next) => {
                partition.leadership_transfer =
                    LeadershipTransfer { leader_id: next.to.get(), end_offset: next.end.get() };
            }
            ProposalKind::Ack(switch) => {
                partition.ack_switch =
                    AckSwitch { wal_ack: switch.to.number(), log_start_offset: switch.log_start.get() };
            }
        }
        match topics.last_mut() {
            Some(topic) if topic.topic_id == key.topic_id => topic.partitions.push(partition),
            _ => topics.push(TopicData { topic_id: key.topic_id, partitions: vec![partition] }),
        }
    }
    AlterPartitionRequest { broker_id: broker.get(), broker_epoch: epoch.get(), topics }
}

/// Builds a version 3 request that reports failed replicas, which must be ordered by topic.
fn build_failure_request(broker: BrokerId, epoch: BrokerEpoch, replicas: &[FailedReplica]) -> AlterPartitionRequest {
    let partition = |replica: &FailedReplica| PartitionData {
        partition_index: replica.key.partition.get(),
        partition_epoch: replica.partition_epoch.get(),
        replica_failure: replica.failure.number(),
        ..PartitionData::default()
    };
    let topics = replicas.chunk_by(|left, right| left.key.topic_id == right.key.topic_id).map(|replicas| TopicData {
        topic_id: replicas[0].key.topic_id,
        partitions: replicas.iter().map(partition).collect(),
    });
    AlterPartitionRequest { broker_id: broker.get(), broker_epoch: epoch.get(), topics: topics.collect() }
}

fn partition_errors(response: &AlterPartitionResponse) -> impl Iterator<Item = (TopicIdPartition, ErrorCode)> {
    response.topics.iter().flat_map(|topic| {
        topic.partitions.iter().filter_map(|result| {
            let partition = PartitionIndex::from_wire(result.partition_index)?;
            Some((TopicIdPartition { topic_id: topic.topic_id, partition }, ErrorCode::from_wire(result.error_code)))
        })
    })
}

#[cfg(test)]
mod tests {
    use sakia_io::oneshot;
    use sakia_protocol::ids::{LeaderEpoch, PartitionEpoch, Uuid};

    use super::*;

    fn proposal(topic: u8, partition: i32, partition_epoch: i32) -> (TopicIdPartition, IsrProposal) {
        let key =
            TopicIdPartition { topic_id: Uuid::from_bytes([topic; 16]), partition: PartitionIndex::new(partition) };
        let proposal = IsrProposal {
            leader_epoch: LeaderEpoch::new(4),
            partition_epoch: PartitionEpoch::new(partition_epoch),
            isr: vec![(BrokerId::new(1), BrokerEpoch::new(9))],
            kind: ProposalKind::Isr,
        };
        (key, proposal)
    }

    #[test]
    fn newer_proposal_replaces_the_queued_one() {
        let queue = ProposalQueue::default();
        for epoch in [6, 7] {
            queue.push(vec![proposal(1, 0, epoch), proposal(2, 3, epoch)], oneshot().0);
        }
        let batch = queue.next_batch();
        assert_eq!(batch.replies.len(), 2);
        let request = build_request(BrokerId::new(1), BrokerEpoch::new(9), &batch.proposals);
        assert_eq!(request.topics.len(), 2);
        for topic in &request.topics {
            assert_eq!(topic.partitions.len(), 1);
            assert_eq!(topic.partitions[0].partition_epoch, 7);
        }
    }

    #[test]
    fn excess_proposals_are_deferred_to_the_next_request() {
        let queue = ProposalQueue::default();
        let count = i32::try_from(PARTITIONS_PER_REQUEST_MAX).unwrap() + 5;
        queue.push((0..count).map(|partition| proposal(1, partition, 1)).collect(), oneshot().0);
        let first = queue.next_batch();
        assert_eq!((first.proposals.len(), first.replies.len()), (PARTITIONS_PER_REQUEST_MAX, 0));
        let second = queue.next_batch();
        assert_eq!((second.proposals.len(), second.replies.len()), (5, 1));
    }
}
