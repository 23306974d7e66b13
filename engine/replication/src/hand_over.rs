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
use sakia_protocol::planted::{Planted, is_planted};

use super::leader::{IsrProposal, LeaderState, Proposed};
use super::limits::{HAND_OVER_CLOSED_MAX, HAND_OVER_NEAR, HAND_OVER_PATIENCE};
use super::progress::Progress;

/// A leader's proposal of its successor.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub struct HandOver {
    /// The broker that should become the leader.
    pub to: BrokerId,
    /// The log end offset. All records below it are committed and present on the successor.
    pub end: Offset,
}

/// The stage of a leadership transfer.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
enum Stage {
    /// Appends continue until the followers are nearly caught up, to keep the interruption short.
    Wanted,
    /// Appends are stopped while the followers replicate the remaining records.
    Closed,
    /// The successor has been proposed to the controller.
    Proposed,
}

/// A leadership transfer in progress.
#[derive(Clone, Copy, Debug)]
pub(super) struct Move {
    to: BrokerId,
    stage: Stage,
    since: Duration,
}

impl LeaderState {
    /// Starts a transfer to `to`, unless one is already in progress.
    pub fn want_leader(&mut self, to: BrokerId, now: Duration) {
        if self.planned.is_none() {
            self.planned = Some(Move { to, stage: Stage::Wanted, since: now });
        }
    }

    /// Stops appends immediately and starts a transfer to the first live in-sync follower, if there is one.
    pub fn leave(&mut self, now: Duration) {
        let heir = self.followers().iter().map(|follower| follower.broker).find(|broker| self.may_lead(*broker));
        if let Some(to) = heir.filter(|_| !self.is_closed()) {
            self.planned = Some(Move { to, stage: Stage::Closed, since: now });
        }
    }

    /// Returns whether produce requests are rejected because of a leadership transfer.
    #[must_use]
    pub fn is_closed(&self) -> bool {
        self.planned.is_some_and(|planned| planned.stage != Stage::Wanted)
    }

    /// Advances the transfer, and returns the proposal when it is ready. Call this periodically and whenever an offset
    /// advances.
    pub fn hand_over(&mut self, appended: Offset, now: Duration) -> Option<IsrProposal> {
        let planned = self.planned?;
        let waited = now.saturating_sub(planned.since);
        match planned.stage {
            Stage::Wanted if self.is_near(planned.to, now) => {
                self.planned = Some(Move { stage: Stage::Closed, since: now, ..planned });
            }
            Stage::Wanted if waited < HAND_OVER_PATIENCE => return None,
            Stage::Closed if waited < HAND_OVER_CLOSED_MAX && self.may_lead(planned.to) => {}
            // The transfer is aborted and this broker remains the leader. The controller may request it again.
            Stage::Wanted | Stage::Closed => {
                self.planned = None;
                return None;
            }
            Stage::Proposed => return None,
        }
        // In object ack mode, the successor may be behind the high watermark.
        let has_all = || self.progress(planned.to).and_then(Progress::end).is_some_and(|end| end >= appended);
        let is_committed = self.high_watermark() >= appended && has_all();
        if !(is_committed || is_planted(Planted::HandedOverEarly)) || self.is_isr_pending() {
            return None;
        }
        let proposal = self.propose_beside(Proposed::Leader(HandOver { to: planned.to, end: appended }), now)?;
        self.planned = Some(Move { stage: Stage::Proposed, since: now, ..planned });
        Some(proposal)
    }

    /// Clears a proposed transfer that is no longer pending, so that this broker resumes appends.
    pub(super) fn settle_move(&mut self) {
        let is_open = self.pending.iter().any(|pending| matches!(pending.proposed, Proposed::Leader(_)));
        self.planned = self.planned.filter(|planned| planned.stage != Stage::Proposed || is_open);
    }

    fn may_lead(&self, broker: BrokerId) -> bool {
        let is_live = |broker| self.progress(broker).is_some_and(|follower| follower.live_epoch().is_some());
        self.isr().contains(&broker) && is_live(broker)
    }

    /// Returns whether the replicas are close enough that all appended records will be committed soon.
    fn is_near(&self, to: BrokerId, now: Duration) -> bool {
        let is_near = |follower: &Progress| {
            let is_waited_for = match self.ack_rule().asks_replicas() {
                true => self.isr().contains(&follower.broker),
                false => follower.broker == to,
            };
            !is_waited_for || follower.is_caught_up(self.stored(), now, HAND_OVER_NEAR)
        };
        self.may_lead(to)
            && self.has_enough_replicas()
            && !self.is_isr_pending()
            && self.followers().iter().all(is_near)
    }
}
