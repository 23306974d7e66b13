//! ISR expansion and shrinking on the leader.
//!
//! [`LeaderState`](sakia_replication::LeaderState) decides when to propose a change. The proposal is queued here, the
//! replica manager sends it to the controller in an AlterPartition request, and the change takes effect when the new
//! partition record arrives in the metadata. A successful response alone changes nothing (R11).

use std::time::Duration;

use sakia_metadata::image::PartitionImage;
use sakia_protocol::api::error::ErrorCode;
use sakia_protocol::ids::{BrokerId, Offset};
use sakia_replication::IsrProposal;
use sakia_replication::leader::PartitionChange;
use tracing::{debug, info};

use super::leader::Leader;
use super::{Partition, clock};

/// What the controller's response says about a proposal.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub(crate) enum ProposalOutcome {
    /// The change was committed and will appear in the metadata.
    Accepted,
    /// The change was rejected and will never be applied.
    Rejected(ErrorCode),
    /// The change may have been applied, or may be applied later. The proposal is sent again.
    Unknown,
}

impl Leader {
    /// Proposes adding the followers that have caught up. Called for every replica fetch.
    pub(super) fn maybe_expand_isr(&mut self, partition: &Partition, now: Duration) {
        if let Some(proposal) = self.state.maybe_expand_isr(now) {
            partition.context.metrics.replication.isr_expands.increment();
            partition.propose(proposal);
        }
    }

    /// Proposes removing the followers that lag, or else repeats a proposal whose outcome is unknown.
    pub(super) fn maybe_shrink_isr(&mut self, partition: &Partition, now: Duration) {
        if let Some(proposal) = self.state.maybe_shrink_isr(now) {
            partition.context.metrics.replication.isr_shrinks.increment();
            if self.isr_log_limiter.record(1, now).is_some() {
                let proposed: Vec<BrokerId> = proposal.isr.iter().map(|(broker, _)| *broker).collect();
                info!(
                    topic = %partition.topic,
                    partition = %partition.key.partition,
                    lagging = ?difference(self.state.isr(), &proposed),
                    high_watermark = %self.state.high_watermark(),
                    log_end_offset = %partition.log.log_end_offset(),
                    "proposing to shrink ISR: followers exceeded replica.lag.time.max.ms"
                );
            }
            partition.propose(proposal);
        } else if let Some(proposal) =
            self.state.maybe_bump_partition_epoch(now).or_else(|| self.take_proposal_to_retry())
        {
            partition.propose(proposal);
        }
    }

    fn take_proposal_to_retry(&mut self) -> Option<IsrProposal> {
        std::mem::take(&mut self.must_retry_proposal).then(|| self.state.retry_isr_proposal()).flatten()
    }

    /// Applies the ISR and the replicas of a new partition record. Returns the high watermark if it advanced.
    pub(super) fn update_isr(&mut self, partition: &Partition, record: &PartitionImage) -> Option<Offset> {
        let previous = self.state.isr().to_vec();
        let (partition_epoch, replicas) = (record.partition_epoch, record.replicas.clone());
        let change = PartitionChange { partition_epoch, isr: isr_members(record), replicas };
        let high_watermark = self.state.on_partition_change(change, clock());

        let (topic, partition, isr) = (&partition.topic, partition.key.partition, self.state.isr());
        let (removed, added) = (difference(&previous, isr), difference(isr, &previous));
        if !removed.is_empty() {
            log_state_change!(topic, %partition, ?removed, isr = ?broker_ids(isr), %partition_epoch, "shrank ISR");
        }
        if !added.is_empty() {
            log_state_change!(topic, %partition, ?added, isr = ?broker_ids(isr), %partition_epoch, "expanded ISR");
        }
        high_watermark
    }
}

impl Partition {
    /// Queues a proposal for the controller.
    pub(super) fn propose(&self, proposal: IsrProposal) {
        self.context.isr_proposals.push((self.key, proposal));
    }

    /// Handles the controller's response to a proposal. Ignored if the leader epoch has ended since.
    pub(crate) fn on_proposal_outcome(&self, proposal: &IsrProposal, outcome: ProposalOutcome) {
        let leader = self.leader_mut().filter(|leader| leader.state.leader_epoch() == proposal.leader_epoch);
        let Some(mut leader) = leader else { return };
        match outcome {
            ProposalOutcome::Accepted => {}
            ProposalOutcome::Rejected(code) => {
                let (topic, partition) = (&self.topic, self.key.partition);
                debug!(%topic, %partition, error = code.name(), "controller rejected an ISR change");
                self.context.metrics.replication.failed_isr_updates.increment();
                self.advance_high_watermark(leader.state.on_proposal_rejected(proposal, clock()));
            }
            ProposalOutcome::Unknown => leader.must_retry_proposal = true,
        }
    }
}

pub(super) fn isr_members(record: &PartitionImage) -> Vec<BrokerId> {
    record.isr.iter().map(|member| member.broker).collect()
}

/// Returns plain ids for a log field.
pub(super) fn broker_ids(brokers: &[BrokerId]) -> Vec<i32> {
    brokers.iter().map(|broker| broker.get()).collect()
}

/// Returns the ids that are in `brokers` but not in `others`.
fn difference(brokers: &[BrokerId], others: &[BrokerId]) -> Vec<i32> {
    brokers.iter().filter(|broker| !others.contains(broker)).map(|broker| broker.get()).collect()
}
