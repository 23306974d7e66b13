//! ISR expansion and shrinking on the leader.
//!
//! [`LeaderState`] decides when to propose a change. The proposal is queued here, the
//! replica manager sends it to the controller in an AlterPartition request, and the change takes effect when the new
//! partition record arrives in the metadata. A successful response alone changes nothing (R11).

use std::time::Duration;

use sakia_io::LogRateLimiter;
use sakia_metadata::image::PartitionImage;
use sakia_protocol::api::error::ErrorCode;
use sakia_protocol::ids::{BrokerId, Offset};
use sakia_replication::leader::PartitionChange;
use sakia_replication::{IsrProposal, LeaderState};
use tracing::{debug, info};

use crate::partition::{LocalReplica, clock};

/// What the controller's response says about a proposal.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub enum ProposalOutcome {
    /// The change was committed and will appear in the metadata.
    Accepted,
    /// The change was rejected and will never be applied.
    Rejected(ErrorCode),
    /// The change may have been applied, or may be applied later. The proposal is sent again.
    Unknown,
}

/// Proposes to shrink the ISR, and repeats any proposal until its outcome is known.
#[derive(Default)]
pub(super) struct IsrProposer {
    /// Set when the outcome of a proposal is unknown. The next maintenance visit sends it again.
    must_retry: bool,
    log_limiter: LogRateLimiter,
}

impl IsrProposer {
    pub(super) fn must_retry(&self) -> bool {
        self.must_retry
    }

    /// Proposes removing the followers that lag, or else repeats a proposal whose outcome is unknown.
    pub(super) fn maybe_shrink(&mut self, state: &mut LeaderState, replica: &LocalReplica, now: Duration) {
        if let Some(proposal) = state.maybe_shrink_isr(now) {
            replica.context.metrics.replication.isr_shrinks.increment();
            if self.log_limiter.record(1, now).is_some() {
                let proposed: Vec<BrokerId> = proposal.isr.iter().map(|(broker, _)| *broker).collect();
                info!(
                    topic = %replica.topic,
                    partition = %replica.key.partition,
                    lagging = ?difference(state.isr(), &proposed),
                    high_watermark = %state.high_watermark(),
                    log_end_offset = %replica.log.log_end_offset(),
                    "proposing to shrink ISR: followers exceeded replica.lag.time.max.ms"
                );
            }
            replica.propose(proposal);
        } else if let Some(proposal) = state.maybe_bump_partition_epoch(now) {
            replica.propose(proposal);
        } else if std::mem::take(&mut self.must_retry)
            && let Some(proposal) = state.retry_isr_proposal()
        {
            replica.propose(proposal);
        }
    }

    pub(super) fn on_outcome(
        &mut self,
        state: &mut LeaderState,
        replica: &LocalReplica,
        proposal: &IsrProposal,
        outcome: ProposalOutcome,
    ) {
        match outcome {
            ProposalOutcome::Accepted => {}
            ProposalOutcome::Rejected(code) => {
                let partition = replica.key.partition;
                debug!(topic = %replica.topic, %partition, error = code.name(), "controller rejected an ISR change");
                replica.context.metrics.replication.failed_isr_updates.increment();
                // The response can overtake the metadata with the new leader epoch. If this broker leads that epoch too,
                // it continues a transfer that is still pending.
                if code != ErrorCode::FencedLeaderEpoch {
                    replica.advance_high_watermark(state.on_proposal_rejected(proposal, clock()));
                }
            }
            ProposalOutcome::Unknown => self.must_retry = true,
        }
    }
}

/// Proposes adding the followers that have caught up. Called for every replica fetch.
pub(super) fn maybe_expand(state: &mut LeaderState, replica: &LocalReplica, now: Duration) {
    if let Some(proposal) = state.maybe_expand_isr(now) {
        replica.context.metrics.replication.isr_expands.increment();
        replica.propose(proposal);
    }
}

/// Applies the ISR and the replicas of a new partition record. Returns the high watermark if it advanced.
pub(super) fn apply_record(state: &mut LeaderState, replica: &LocalReplica, record: &PartitionImage) -> Option<Offset> {
    let previous = state.isr().to_vec();
    let partition_epoch = record.partition_epoch;
    let change = PartitionChange { partition_epoch, isr: isr_members(record), replicas: record.replicas.clone() };
    let high_watermark = state.on_partition_change(change, clock());

    let partition = replica.key.partition;
    let isr = broker_ids(state.isr());
    let removed = difference(&previous, state.isr());
    if !removed.is_empty() {
        log_state_change!(&replica.topic, %partition, ?removed, ?isr, %partition_epoch, "shrank ISR");
    }
    let added = difference(state.isr(), &previous);
    if !added.is_empty() {
        log_state_change!(&replica.topic, %partition, ?added, ?isr, %partition_epoch, "expanded ISR");
    }
    high_watermark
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
