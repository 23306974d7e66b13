//! Planned leadership transfer to another in-sync replica, without losing any acknowledged record, even with acks=1
//! (R15).
//!
//! This module performs no I/O. A transfer starts when the controller requests another leader or the broker shuts down.
//! The leader waits until the ISR is nearly caught up, stops appending, waits until everything is committed, and
//! proposes its successor.
//!
//! After the proposal, nothing is appended until the outcome is known: either the controller rejects it, or the leader
//! sees a new partition epoch, after which it can no longer be applied.

use std::time::Duration;

use sakia_protocol::ids::{BrokerId, Offset};

use super::leader::{IsrProposal, LeaderState, ProposalKind};
use super::limits::{TRANSFER_CATCH_UP_TIMEOUT, TRANSFER_DRAIN_TIMEOUT, TRANSFER_LAG_MAX};
use super::progress::FollowerProgress;

/// A leader's proposal of its successor.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub struct LeadershipTransfer {
    /// The broker that should become the leader.
    pub to: BrokerId,
    /// The log end offset. All records below it are committed and present on the successor.
    pub end: Offset,
}

/// The stage of a leadership transfer.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
enum TransferStage {
    /// Appends continue until the followers are nearly caught up, to keep the interruption short.
    Requested,
    /// Appends are stopped while the followers replicate the remaining records.
    Draining,
    /// The successor has been proposed to the controller.
    Proposed,
}

/// A leadership transfer in progress.
#[derive(Clone, Copy, Debug)]
pub(super) struct TransferState {
    to: BrokerId,
    stage: TransferStage,
    since: Duration,
}

impl LeaderState {
    /// Starts a transfer to `to`, unless one is already in progress.
    pub fn request_transfer(&mut self, to: BrokerId, now: Duration) {
        if self.transfer.is_none() {
            self.transfer = Some(TransferState { to, stage: TransferStage::Requested, since: now });
        }
    }

    /// Stops appends immediately and starts a transfer to the first live in-sync follower, if there is one.
    pub fn transfer_for_shutdown(&mut self, now: Duration) {
        let successor =
            self.followers().iter().map(|follower| follower.broker).find(|broker| self.is_eligible_successor(*broker));
        if let Some(to) = successor.filter(|_| !self.is_draining()) {
            self.transfer = Some(TransferState { to, stage: TransferStage::Draining, since: now });
        }
    }

    /// Returns whether produce requests are rejected because of a leadership transfer.
    #[must_use]
    pub fn is_draining(&self) -> bool {
        self.transfer.is_some_and(|transfer| transfer.stage != TransferStage::Requested)
    }

    /// Advances the transfer, and returns the proposal when it is ready. Call this periodically and whenever an offset
    /// advances.
    pub fn poll_transfer(&mut self, log_end_offset: Offset, now: Duration) -> Option<IsrProposal> {
        let transfer = self.transfer?;
        let waited = now.saturating_sub(transfer.since);
        match transfer.stage {
            TransferStage::Requested if self.is_ready_for_transfer(transfer.to, now) => {
                self.transfer = Some(TransferState { stage: TransferStage::Draining, since: now, ..transfer });
            }
            TransferStage::Requested if waited < TRANSFER_CATCH_UP_TIMEOUT => return None,
            TransferStage::Draining if waited < TRANSFER_DRAIN_TIMEOUT && self.is_eligible_successor(transfer.to) => {}
            // The transfer is aborted and this broker remains the leader. The controller may request it again.
            TransferStage::Requested | TransferStage::Draining => {
                self.transfer = None;
                return None;
            }
            TransferStage::Proposed => return None,
        }
        // In object ack mode, the successor may be behind the high watermark.
        let has_all =
            || self.progress(transfer.to).and_then(FollowerProgress::end).is_some_and(|end| end >= log_end_offset);
        let is_committed = self.high_watermark() >= log_end_offset && has_all();
        if !is_committed || self.is_isr_pending() {
            return None;
        }
        let proposal = self.propose_with_current_isr(
            ProposalKind::Leader(LeadershipTransfer { to: transfer.to, end: log_end_offset }),
            now,
        )?;
        self.transfer = Some(TransferState { stage: TransferStage::Proposed, since: now, ..transfer });
        Some(proposal)
    }

    /// Clears a proposed transfer that is no longer pending, so that this broker resumes appends.
    pub(super) fn clear_finished_transfer(&mut self) {
        let is_open = self.pending.iter().any(|pending| matches!(pending.kind, ProposalKind::Leader(_)));
        self.transfer = self.transfer.filter(|transfer| transfer.stage != TransferStage::Proposed || is_open);
    }

    /// Returns whether the broker is a live follower in the ISR.
    #[must_use]
    pub fn is_eligible_successor(&self, broker: BrokerId) -> bool {
        let is_live = |broker| self.progress(broker).is_some_and(|follower| follower.live_epoch().is_some());
        self.isr().contains(&broker) && is_live(broker)
    }

    /// Returns whether the replicas are close enough that all appended records will be committed soon.
    fn is_ready_for_transfer(&self, to: BrokerId, now: Duration) -> bool {
        let is_near = |follower: &FollowerProgress| {
            let is_waited_for = match self.ack_rule().waits_for_replicas() {
                true => self.isr().contains(&follower.broker),
                false => follower.broker == to,
            };
            !is_waited_for || follower.is_caught_up(self.written_offset(), now, TRANSFER_LAG_MAX)
        };
        self.is_eligible_successor(to)
            && self.has_enough_replicas()
            && !self.is_isr_pending()
            && self.followers().iter().all(is_near)
    }
}
