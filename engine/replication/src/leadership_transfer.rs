//! Planned leadership transfer to another in-sync replica, without losing any acknowledged record, even with acks=1
//! (R15).
//!
//! This module performs no I/O. A transfer starts when the controller requests another leader or the broker shuts down.
//! The leader waits until the ISR is nearly caught up, stops appending, waits until everything is committed, and
//! proposes its successor.
//!
//! After the proposal, nothing is appended until the outcome is known: either the controller rejects it, or the leader
//! sees a new partition epoch, after which it can no longer be applied.
//!
//! A leader transfers the partition to itself when its WAL epoch must end, because a follower is being removed (R27) or
//! because its broker has replaced the stream (R31).
//!
//! In a *takeover*, the successor is outside the ISR and recovers the log from the remote WAL (R32). The leader waits
//! until its whole log is uploaded and a WAL checkpoint has its state.
//!
//! A leader that cannot reach its bucket commits nothing with `remote.wal.ack=object`. It therefore waits only until
//! the successor has its whole log, and ends its WAL epoch after the last uploaded record. The high watermark stays
//! there until the outcome is known, even if more uploads complete. The successor uploads the remaining records.

use std::time::Duration;

use sakia_protocol::ids::{BrokerId, Offset};

use super::leader::{IsrProposal, LeaderState, ProposalKind};
use super::limits::{TRANSFER_CATCH_UP_TIMEOUT, TRANSFER_DRAIN_TIMEOUT, TRANSFER_LAG_MAX};
use super::progress::FollowerProgress;

#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub struct LeadershipTransfer {
    pub to: BrokerId,
    /// The end of the committed records, all of which are present on the successor. It is the log end offset unless
    /// uploads are stalled.
    pub end: Offset,
}

#[derive(Clone, Copy, PartialEq, Eq, Debug)]
enum TransferStage {
    /// Appends continue until the followers are nearly caught up, to keep the interruption short.
    Requested,
    /// Appends are stopped while the followers replicate the remaining records.
    Draining,
    /// The successor has been proposed to the controller.
    Proposed,
}

#[derive(Clone, Copy, Debug)]
pub(super) struct TransferState {
    to: BrokerId,
    stage: TransferStage,
    since: Duration,
    /// Whether the transfer proceeds without the uploads that are outstanding.
    skips_uploads: bool,
    /// `None` unless the transfer is a takeover.
    checkpoint: Option<CheckpointStage>,
}

#[derive(Clone, Copy, PartialEq, Eq, Debug)]
enum CheckpointStage {
    Needed,
    Requested,
    Finished,
}

impl TransferState {
    fn new(to: BrokerId, stage: TransferStage, since: Duration) -> Self {
        Self { to, stage, since, skips_uploads: false, checkpoint: None }
    }
}

impl LeaderState {
    /// Starts a transfer to `to`, unless one is already in progress.
    pub fn request_transfer(&mut self, to: BrokerId, now: Duration) {
        if self.transfer.is_none() {
            self.transfer = Some(TransferState::new(to, TransferStage::Requested, now));
        }
    }

    /// Stops appends immediately and starts a transfer to the live in-sync follower with the lowest `rank`, if there is
    /// one.
    pub fn transfer_for_shutdown<R: Ord>(&mut self, rank: impl Fn(BrokerId) -> R, now: Duration) {
        let followers = self.followers().iter().map(|follower| follower.broker);
        let successor =
            followers.filter(|broker| self.is_eligible_successor(*broker)).min_by_key(|broker| rank(*broker));
        if let Some(to) = successor
            && !self.is_draining()
        {
            self.transfer = Some(TransferState::new(to, TransferStage::Draining, now));
        }
    }

    /// Stops appends immediately and starts a takeover by `to`. Returns `false` if appends are already stopped for
    /// another transfer, or if `to` may not take over.
    pub fn start_takeover(&mut self, to: BrokerId, now: Duration) -> bool {
        let may_start = !self.is_draining() && self.may_take_over(to);
        if may_start {
            let checkpoint = Some(CheckpointStage::Needed);
            self.transfer = Some(TransferState { checkpoint, ..TransferState::new(to, TransferStage::Draining, now) });
        }
        may_start
    }

    /// A transfer to an ISR member tells the successor that its log has been verified, so a takeover must not name one.
    fn may_take_over(&self, broker: BrokerId) -> bool {
        !self.ack_rule().waits_for_replicas() && !self.isr().contains(&broker)
    }

    /// Returns whether a takeover needs a WAL checkpoint that has not been requested yet. The caller must request it,
    /// and call [`Self::on_checkpoint_finished`] when it has been written or has failed.
    pub fn take_checkpoint_request(&mut self) -> bool {
        self.advance_checkpoint(CheckpointStage::Needed, CheckpointStage::Requested)
    }

    pub fn on_checkpoint_finished(&mut self) {
        self.advance_checkpoint(CheckpointStage::Requested, CheckpointStage::Finished);
    }

    fn advance_checkpoint(&mut self, from: CheckpointStage, to: CheckpointStage) -> bool {
        let Some(transfer) = self.transfer.as_mut().filter(|transfer| transfer.checkpoint == Some(from)) else {
            return false;
        };
        transfer.checkpoint = Some(to);
        true
    }

    /// Ends a takeover that has not been proposed yet, so that appends resume.
    fn abort_takeover(&mut self) {
        self.transfer.take_if(|transfer| transfer.checkpoint.is_some() && transfer.stage != TransferStage::Proposed);
    }

    /// Returns the successor if a transfer to a follower in the ISR is in progress.
    pub fn in_sync_successor(&self) -> Option<BrokerId> {
        self.transfer.map(|transfer| transfer.to).filter(|to| *to != self.me && self.isr().contains(to))
    }

    /// Returns the successor if a takeover is in progress.
    pub fn takeover_successor(&self) -> Option<BrokerId> {
        self.transfer.filter(|transfer| transfer.checkpoint.is_some()).map(|transfer| transfer.to)
    }

    /// Returns whether a transfer is in progress that the controller would not replace with an equivalent election if
    /// this broker stopped now. That is a takeover, or a transfer after which this broker uploads records again.
    pub fn must_finish_transfer(&self) -> bool {
        self.takeover_successor().is_some() || self.transfer.is_some_and(|transfer| transfer.to == self.me)
    }

    /// Lets the transfer in progress complete without the outstanding uploads, because they may never succeed. A
    /// takeover is aborted instead, because its successor has no other source for those records.
    pub fn skip_uploads_in_transfer(&mut self) {
        self.abort_takeover();
        if let Some(transfer) = &mut self.transfer {
            transfer.skips_uploads = true;
        }
    }

    /// Returns the offset at which a proposed transfer ends the leader epoch. Nothing above it may be acknowledged,
    /// because later leaders do not look for such records in this broker's stream.
    pub(super) fn proposed_end(&self) -> Option<Offset> {
        self.pending.iter().find_map(|pending| match pending.kind {
            ProposalKind::Leader(transfer) => Some(transfer.end),
            ProposalKind::Isr | ProposalKind::Ack(_) => None,
        })
    }

    /// Returns whether produce requests are rejected because of a leadership transfer.
    pub fn is_draining(&self) -> bool {
        self.transfer.is_some_and(|transfer| transfer.stage != TransferStage::Requested)
    }

    /// Advances the transfer, and returns the proposal when it is ready. Call this periodically and whenever an offset
    /// advances.
    pub fn poll_transfer(&mut self, log_end_offset: Offset, now: Duration) -> Option<IsrProposal> {
        let transfer = self.transfer?;
        let waited = now.saturating_sub(transfer.since);
        let is_takeover = transfer.checkpoint.is_some();
        let is_eligible =
            if is_takeover { self.may_take_over(transfer.to) } else { self.is_eligible_successor(transfer.to) };
        match transfer.stage {
            TransferStage::Requested if self.is_ready_for_transfer(transfer.to, waited, now) => {
                self.transfer = Some(TransferState { stage: TransferStage::Draining, since: now, ..transfer });
            }
            TransferStage::Requested if waited < TRANSFER_CATCH_UP_TIMEOUT => return None,
            TransferStage::Draining if waited < TRANSFER_DRAIN_TIMEOUT && is_eligible => {}
            // The transfer is aborted and this broker remains the leader. The controller may request it again.
            TransferStage::Requested | TransferStage::Draining => {
                self.transfer = None;
                return None;
            }
            TransferStage::Proposed => return None,
        }
        let end = match self.ack_rule().uploaded_offset() {
            Some(uploaded_offset) if transfer.skips_uploads => uploaded_offset,
            _ => log_end_offset,
        };
        // In object ack mode, the successor may be behind the high watermark.
        let has_all =
            || self.progress(transfer.to).and_then(FollowerProgress::end).is_some_and(|end| end >= log_end_offset);
        let is_successor_ready = match transfer.checkpoint {
            Some(stage) => stage == CheckpointStage::Finished,
            None => transfer.to == self.me || has_all(),
        };
        let is_committed = self.high_watermark() >= end && is_successor_ready;
        if !is_committed || self.is_isr_pending() {
            return None;
        }
        let proposal =
            self.propose_with_current_isr(ProposalKind::Leader(LeadershipTransfer { to: transfer.to, end }), now)?;
        self.transfer = Some(TransferState { stage: TransferStage::Proposed, since: now, ..transfer });
        Some(proposal)
    }

    /// Clears a proposed transfer that is no longer pending, so that this broker resumes appends.
    pub(super) fn clear_finished_transfer(&mut self) {
        if self.proposed_end().is_none() {
            self.transfer.take_if(|transfer| transfer.stage == TransferStage::Proposed);
        }
    }

    /// Returns whether the broker is the leader itself or a live follower in the ISR.
    pub fn is_eligible_successor(&self, broker: BrokerId) -> bool {
        let is_live = |broker| self.progress(broker).is_some_and(|follower| follower.live_epoch().is_some());
        broker == self.me || (self.isr().contains(&broker) && is_live(broker))
    }

    /// Returns whether the replicas are close enough that all appended records will be committed soon.
    fn is_ready_for_transfer(&self, to: BrokerId, waited: Duration, now: Duration) -> bool {
        let lag_max = (*TRANSFER_LAG_MAX.start() + waited / 2).min(*TRANSFER_LAG_MAX.end());
        let is_near = |follower: &FollowerProgress| {
            let is_waited_for = if self.ack_rule().waits_for_replicas() {
                self.isr().contains(&follower.broker)
            } else {
                follower.broker == to
            };
            !is_waited_for || follower.is_caught_up(self.written_offset(), now, lag_max)
        };
        self.is_eligible_successor(to)
            && self.has_enough_replicas()
            && !self.is_isr_pending()
            && self.followers().iter().all(is_near)
    }
}
