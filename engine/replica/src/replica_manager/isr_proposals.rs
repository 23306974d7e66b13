//! Sends the leaders' proposals to the controller in AlterPartition requests, and returns the outcomes to them.
//!
//! `partition::leader::isr` decides when to expand or shrink an ISR. Leadership transfers and ack mode switches take
//! the same path.

use std::collections::BTreeMap;
use std::rc::Rc;

use sakia_io::{Sender, TaskPriority, spawn};
use sakia_protocol::api::error::ErrorCode;
use sakia_protocol::ids::TopicIdPartition;
use sakia_replication::IsrProposal;

use super::registry::PartitionRegistry;
use crate::cluster::messages::ControlMessage;
use crate::partition::ProposalOutcome;
use crate::shard::ShardContext;

/// Sends all queued proposals as one batch, without waiting for the response to the previous batch.
pub(super) async fn run_send_loop(
    context: Rc<ShardContext>,
    partitions: Rc<PartitionRegistry>,
    control: Sender<ControlMessage>,
) {
    loop {
        let proposals = context.isr_proposals.drain().await;
        spawn(TaskPriority::Foreground, alter_partitions(proposals, partitions.clone(), control.clone())).detach();
    }
}

async fn alter_partitions(
    proposals: Vec<(TopicIdPartition, IsrProposal)>,
    partitions: Rc<PartitionRegistry>,
    control: Sender<ControlMessage>,
) {
    let response =
        control.request(|reply| ControlMessage::AlterPartition { proposals: proposals.clone(), reply }).await;
    let codes = BTreeMap::from_iter(response.unwrap_or_default());
    for (key, proposal) in proposals {
        if let Some(partition) = partitions.get(&key) {
            partition.with_leader(|leader, replica| {
                leader.on_proposal_outcome(replica, &proposal, outcome(codes.get(&key).copied()))
            });
        }
    }
}

/// Classifies the controller's error code for one proposal. `None` means that there was no response.
fn outcome(code: Option<ErrorCode>) -> ProposalOutcome {
    match code {
        Some(ErrorCode::None) => ProposalOutcome::Accepted,
        Some(
            code @ (ErrorCode::FencedLeaderEpoch
            | ErrorCode::InvalidUpdateVersion
            | ErrorCode::InvalidRequest
            | ErrorCode::IneligibleReplica
            | ErrorCode::StaleBrokerEpoch
            | ErrorCode::UnknownTopicId
            | ErrorCode::UnknownTopicOrPartition
            // This broker is not registered, so the request was never sent.
            | ErrorCode::BrokerIdNotRegistered),
        ) => ProposalOutcome::Rejected(code),
        _ => ProposalOutcome::Unknown,
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn proposal_counts_as_rejected_only_if_it_can_never_be_applied() {
        assert_eq!(outcome(Some(ErrorCode::None)), ProposalOutcome::Accepted);
        for code in [ErrorCode::InvalidUpdateVersion, ErrorCode::IneligibleReplica, ErrorCode::FencedLeaderEpoch] {
            assert_eq!(outcome(Some(code)), ProposalOutcome::Rejected(code));
        }
        for code in [
            None,
            Some(ErrorCode::NetworkException),
            Some(ErrorCode::RequestTimedOut),
            Some(ErrorCode::NotController),
            Some(ErrorCode::UnknownServerError),
        ] {
            assert_eq!(outcome(code), ProposalOutcome::Unknown, "{code:?}");
        }
    }
}
