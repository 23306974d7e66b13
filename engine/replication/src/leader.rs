//! The leader state of a partition: the ISR, the high watermark and acks=all.
//!
//! This module performs no I/O. Local writes and follower fetches advance the high watermark, which releases acks=all
//! responses and exposes records to consumers. How it is computed depends on the ack mode:
//! - In `replica` mode, it is the minimum written offset over every replica that is in the ISR, is in a pending ISR, or
//!   is eligible to join (R11).
//! - In `object` mode, it is the end of the records in the bucket, and the ISR has no effect (R18).
//! - During a switch between the modes, it is the smaller of the two (R19).
//!
//! The high watermark never decreases within a leader epoch. In `replica` mode it never exceeds the written offset of
//! an ISR member, whichever pending ISR change is committed.

use std::time::Duration;

use sakia_protocol::ids::{BrokerEpoch, BrokerId, LeaderEpoch, Offset, PartitionEpoch};
use sakia_remote::wal::fetch_tags::FetchSequence;

use super::fetch_plan::CheckedFetch;
use super::leadership_transfer::{LeadershipTransfer, TransferState};
use super::limits::{ISR_CANDIDATE_LAG_MAX, ISR_PROPOSAL_TIMEOUT, PENDING_ISR_MAX};
use super::object_ack::{AckRule, AckSwitch};
use super::progress::{DeliveryMode, FetchOutcome, FollowerProgress, SessionClock};
use super::wal_index::IndexedSlice;

#[derive(Clone, Debug)]
pub struct LeaderInit {
    pub me: BrokerId,
    pub my_epoch: BrokerEpoch,
    pub leader_epoch: LeaderEpoch,
    /// The log end offset at the start of the leader epoch.
    pub epoch_start: Offset,
    /// The version of the partition's metadata record.
    pub partition_epoch: PartitionEpoch,
    /// The partition's generation, which identifies stale results (R7).
    pub generation: u64,
    /// The assigned replicas, including this broker.
    pub replicas: Vec<BrokerId>,
    /// The ISR as committed by the controller.
    pub isr: Vec<BrokerId>,
    /// The brokers that are neither fenced nor shutting down, with their broker epochs.
    pub live: Vec<(BrokerId, BrokerEpoch)>,
    /// The value of `min.insync.replicas`.
    pub min_insync: usize,
    /// The value of `replica.lag.time.max.ms`.
    pub lag_max: Duration,
    /// The last high watermark known to this replica.
    pub high_watermark: Offset,
    pub written_offset: Offset,
    /// Where records must be written before acks=all is acknowledged.
    pub ack_rule: AckRule,
}

#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub enum AcksAllStatus {
    /// The high watermark has not reached the records yet.
    Waiting,
    /// The records are committed and can be acknowledged.
    Ready,
    /// The records are committed, but the ISR has shrunk below the minimum: `NOT_ENOUGH_REPLICAS_AFTER_APPEND` (20).
    NotEnoughReplicas,
}

/// A partition change to send to the controller in an AlterPartition request.
#[derive(Clone, PartialEq, Eq, Debug)]
pub struct IsrProposal {
    pub leader_epoch: LeaderEpoch,
    /// The partition epoch on which the change is based. The controller rejects the change if it is outdated.
    pub partition_epoch: PartitionEpoch,
    /// The proposed ISR in ascending order, with broker epochs.
    pub isr: Vec<(BrokerId, BrokerEpoch)>,
    pub kind: ProposalKind,
}

#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub enum ProposalKind {
    Isr,
    /// Transfer leadership to another ISR member.
    Leader(LeadershipTransfer),
    Ack(AckSwitch),
}

#[derive(Clone, Debug)]
pub(super) struct PendingIsr {
    pub(super) members: Vec<BrokerId>,
    pub(super) kind: ProposalKind,
    pub(super) sent: u32,
    pub(super) since: Duration,
}

/// The state of a leader in one leader epoch.
#[derive(Clone, Debug)]
pub struct LeaderState {
    pub(super) me: BrokerId,
    my_epoch: BrokerEpoch,
    leader_epoch: LeaderEpoch,
    epoch_start: Offset,
    partition_epoch: PartitionEpoch,
    generation: u64,
    isr: Vec<BrokerId>,
    pub(super) pending: Vec<PendingIsr>,
    pub(super) transfer: Option<TransferState>,
    followers: Vec<FollowerProgress>,
    min_insync: usize,
    lag_max: Duration,
    /// Whether a follower must keep fetching to stay in the ISR, even if it has every record.
    requires_idle_fetches: bool,
    written_offset: Offset,
    ack_rule: AckRule,
    high_watermark: Offset,
}

impl LeaderState {
    /// Creates the state for a new leader epoch. Follower offsets start out unknown, so the high watermark does not
    /// advance until every ISR member has fetched.
    pub fn new(init: LeaderInit, now: Duration) -> Self {
        let me = init.me;
        assert!(init.isr.contains(&me), "leader must be in the ISR");
        assert!(init.replicas.contains(&me), "leader must be an assigned replica");
        let mut state = Self {
            me,
            my_epoch: init.my_epoch,
            leader_epoch: init.leader_epoch,
            epoch_start: init.epoch_start,
            partition_epoch: init.partition_epoch,
            generation: init.generation,
            isr: sorted(init.isr),
            pending: Vec::new(),
            transfer: None,
            followers: Vec::new(),
            min_insync: init.min_insync,
            lag_max: init.lag_max,
            requires_idle_fetches: false,
            written_offset: init.written_offset,
            ack_rule: init.ack_rule,
            // After a power loss, the log may end below the checkpointed high watermark.
            high_watermark: init.high_watermark.min(init.written_offset),
        };
        state.set_replicas(&init.replicas, now);
        for (broker, epoch) in init.live {
            state.on_broker_change(broker, Some(epoch));
        }
        state.maybe_advance_high_watermark(now);
        state
    }

    /// Keeps the lag of the followers that were in the ISR in this leader's previous epoch. Each new epoch would
    /// otherwise give a stalled follower another `replica.lag.time.max.ms`.
    pub fn inherit_lag(&mut self, previous: &Self) {
        for follower in &mut self.followers {
            if let Some(known) = previous.progress(follower.broker)
                && previous.isr.contains(&follower.broker)
                && self.isr.contains(&follower.broker)
            {
                follower.inherit_lag(known, previous.written_offset);
            }
        }
    }

    pub fn leader_epoch(&self) -> LeaderEpoch {
        self.leader_epoch
    }

    pub fn epoch_start(&self) -> Offset {
        self.epoch_start
    }

    pub fn generation(&self) -> u64 {
        self.generation
    }

    /// Returns the committed ISR in ascending order.
    pub fn isr(&self) -> &[BrokerId] {
        &self.isr
    }

    pub fn written_offset(&self) -> Offset {
        self.written_offset
    }

    /// Returns the offset below which records are committed and visible to consumers.
    pub fn high_watermark(&self) -> Offset {
        self.high_watermark
    }

    /// Returns the progress of every assigned replica other than this one.
    pub fn followers(&self) -> &[FollowerProgress] {
        &self.followers
    }

    pub fn progress(&self, broker: BrokerId) -> Option<&FollowerProgress> {
        self.followers.iter().find(|follower| follower.broker == broker)
    }

    /// Returns the smallest log start offset of this replica (`own`) and the live followers. DeleteRecords waits for it
    /// to advance.
    pub fn low_watermark(&self, own: Offset) -> Offset {
        let alive = self.followers.iter().filter(|follower| follower.registered.is_some());
        alive.map(|follower| follower.log_start().unwrap_or(Offset::ZERO)).fold(own, Offset::min)
    }

    /// Records a completed local write. Returns the high watermark if it advanced.
    pub fn on_written(&mut self, written_offset: Offset, now: Duration) -> Option<Offset> {
        assert!(
            written_offset >= self.written_offset,
            "leader's written offset must not decrease: {written_offset} after {}",
            self.written_offset
        );
        for follower in &mut self.followers {
            follower.on_leader_write(self.written_offset, now);
        }
        self.written_offset = written_offset;
        self.maybe_advance_high_watermark(now)
    }

    /// Records that all records below `end`, and all earlier objects in the WAL stream, are in the bucket. Returns the
    /// high watermark if it advanced.
    pub fn on_uploaded(&mut self, end: Offset, now: Duration) -> Option<Offset> {
        let before = self.ack_rule.uploaded_offset();
        assert!(
            before.is_some_and(|before| before <= end),
            "uploaded offset must not decrease: {end} after {before:?}"
        );
        self.ack_rule = self.ack_rule.with_uploaded_offset(end);
        self.maybe_advance_high_watermark(now)
    }

    pub fn ack_rule(&self) -> AckRule {
        self.ack_rule
    }

    /// Changes the ack rule. Returns the high watermark if it advanced.
    pub fn set_ack_rule(&mut self, ack_rule: AckRule, now: Duration) -> Option<Offset> {
        self.ack_rule = ack_rule;
        self.maybe_advance_high_watermark(now)
    }

    /// Updates a follower's progress from a validated fetch, unless the fetch is stale (R11).
    pub fn on_follower_fetch(&mut self, fetch: &CheckedFetch, now: Duration) -> FetchOutcome {
        assert_eq!(
            fetch.fetch().leader_epoch,
            Some(self.leader_epoch),
            "fetch must have been validated in this leader epoch"
        );
        let written_offset = self.written_offset;
        let Some(follower) = self.progress_mut(fetch.fetch().broker) else { return FetchOutcome::NotAReplica };
        if !follower.on_fetch(fetch, written_offset, now) {
            return FetchOutcome::Stale;
        }
        FetchOutcome::Accepted { high_watermark: self.maybe_advance_high_watermark(now) }
    }

    /// Records the fetch session in which a follower's fetch was just accepted.
    pub fn set_follower_session(&mut self, broker: BrokerId, clock: &SessionClock) {
        if let Some(follower) = self.progress_mut(broker) {
            follower.set_session(clock);
        }
    }

    /// Records that a fetch response covered everything below `next`. Ignored if the follower has sent a newer fetch
    /// since.
    pub fn on_response_sent(
        &mut self,
        broker: BrokerId,
        fetch_sequence: FetchSequence,
        next: Offset,
        by: DeliveryMode,
        now: Duration,
    ) {
        if let Some(follower) = self.progress_mut(broker) {
            follower.on_sent(fetch_sequence, next, by, now);
        }
    }

    /// Records that a fetch response refers to slices that do not yet continue what was sent (R9).
    pub fn on_referenced_early(&mut self, broker: BrokerId, fetch_sequence: FetchSequence, slices: &[IndexedSlice]) {
        if let Some(follower) = self.progress_mut(broker) {
            follower.on_referenced_early(fetch_sequence, slices);
        }
    }

    /// Updates a follower's broker epoch from the cluster metadata. `None` means that it is fenced, shutting down or
    /// unregistered.
    pub fn on_broker_change(&mut self, broker: BrokerId, registered: Option<BrokerEpoch>) {
        if let Some(follower) = self.progress_mut(broker) {
            follower.registered = registered;
        }
    }

    /// Applies a new partition record with the same leader epoch. Returns the high watermark if it advanced.
    ///
    /// This clears all pending proposals. Each was based on an older partition epoch, so it either caused this change
    /// or will be rejected.
    pub fn on_partition_change(&mut self, change: PartitionChange, now: Duration) -> Option<Offset> {
        if change.partition_epoch <= self.partition_epoch {
            return None;
        }
        assert!(change.isr.contains(&self.me), "leader must remain in the ISR");
        self.partition_epoch = change.partition_epoch;
        for follower in &mut self.followers {
            follower.is_silent_since_removal |=
                self.isr.contains(&follower.broker) && !change.isr.contains(&follower.broker);
        }
        self.isr = sorted(change.isr);
        self.pending.clear();
        self.clear_finished_transfer();
        self.set_replicas(&change.replicas, now);
        self.maybe_advance_high_watermark(now)
    }

    /// Applies a new `min.insync.replicas`. Returns the high watermark if it advanced.
    pub fn set_min_insync(&mut self, min_insync: usize, now: Duration) -> Option<Offset> {
        self.min_insync = min_insync;
        self.maybe_advance_high_watermark(now)
    }

    /// Sets whether a follower that has every record leaves the ISR after `replica.lag.time.max.ms` without a fetch.
    /// A relay that is cut off would otherwise never fall behind, if all writes have to pass through it (R36).
    pub fn set_requires_idle_fetches(&mut self, is_required: bool) {
        self.requires_idle_fetches = is_required;
    }

    /// Returns the time after which an ISR member that has every record is removed unless it fetches again.
    fn idle_fetch_deadline(&self, follower: &FollowerProgress) -> Option<Duration> {
        if !self.requires_idle_fetches || !self.isr.contains(&follower.broker) {
            return None;
        }
        Some(follower.last_idle_fetch()?.saturating_add(self.lag_max))
    }

    /// Re-evaluates the high watermark, which may have been waiting for an ISR candidate that has since fallen behind.
    /// Returns it if it advanced.
    pub fn on_time(&mut self, now: Duration) -> Option<Offset> {
        self.maybe_advance_high_watermark(now)
    }

    /// Returns the earliest time after which the passing of time alone may change the ISR, the high watermark or a
    /// leadership transfer. A time that is not after `now` means that the caller should keep polling.
    ///
    /// A follower that has every written record has no deadline. As in Kafka, it stays in the ISR until it is fenced.
    /// The exception is [`Self::set_requires_idle_fetches`].
    pub fn next_deadline(&self, now: Duration) -> Option<Duration> {
        let is_behind = |follower: &&FollowerProgress| follower.end().is_none_or(|end| end < self.written_offset);
        let lag_deadlines = self.followers.iter().filter(is_behind).filter_map(|follower| {
            let expiry = |lag_max| follower.last_caught_up().map(|time| time.saturating_add(lag_max));
            if self.isr.contains(&follower.broker) {
                expiry(self.lag_max).or(Some(now))
            } else {
                // The high watermark waits for an ISR candidate until then.
                expiry(self.candidate_lag_max()).filter(|expiry| *expiry >= now)
            }
        });
        let proposal_deadline = self.pending.last().map(|last| last.since + ISR_PROPOSAL_TIMEOUT);
        let idle_deadlines = self.followers.iter().filter_map(|follower| self.idle_fetch_deadline(follower));
        lag_deadlines.chain(idle_deadlines).chain(proposal_deadline).chain(self.transfer.map(|_| now)).min()
    }

    /// Returns whether an acks=all append is allowed. If not, it fails with `NOT_ENOUGH_REPLICAS` (19).
    pub fn has_enough_replicas(&self) -> bool {
        self.spare_replicas().is_none_or(|spare| spare >= 0)
    }

    /// Returns the ISR size minus the size that acks=all requires, which is negative below the minimum. Returns `None`
    /// if acks=all does not wait for replicas.
    pub fn spare_replicas(&self) -> Option<isize> {
        let needed = self.min_insync.min(self.followers.len() + 1);
        self.ack_rule.waits_for_replicas().then(|| self.isr.len().cast_signed() - needed.cast_signed())
    }

    /// Returns the status of an acks=all request whose records end at `end`.
    pub fn acks_all(&self, end: Offset) -> AcksAllStatus {
        if self.high_watermark < end {
            AcksAllStatus::Waiting
        } else if self.has_enough_replicas() {
            AcksAllStatus::Ready
        } else {
            AcksAllStatus::NotEnoughReplicas
        }
    }

    /// Proposes removing the followers that have lagged for longer than `replica.lag.time.max.ms`. Returns `None` if
    /// there are none or a proposal is pending.
    pub fn maybe_shrink_isr(&mut self, now: Duration) -> Option<IsrProposal> {
        let is_caught_up = |follower: &FollowerProgress| {
            follower.is_caught_up(self.written_offset, now, self.lag_max)
                && self.idle_fetch_deadline(follower).is_none_or(|deadline| now <= deadline)
        };
        let stays = |broker: &BrokerId| *broker == self.me || self.progress(*broker).is_some_and(is_caught_up);
        // Avoid allocating in the common case, because this runs ten times a second for each busy partition.
        if self.isr.iter().all(stays) {
            return None;
        }
        let members = self.isr.iter().copied().filter(stays).collect();
        self.propose(members, now)
    }

    /// Proposes adding the followers that have reached both the high watermark and the start of this epoch, and that
    /// fetch with their current broker epoch. Returns `None` if there are none or a proposal is pending.
    ///
    /// In `object` mode the high watermark waits for no follower, so under continuous load none may ever reach it. A
    /// follower that was recently caught up then joins as well (R18).
    ///
    /// The high watermark is constant while the ISR is too small, so even a stalled follower has reached it. One that
    /// lags enough to be removed again joins only if that commits records.
    pub fn maybe_expand_isr(&mut self, now: Duration) -> Option<IsrProposal> {
        let goal = |follower: &FollowerProgress| {
            let is_close_enough =
                !self.ack_rule.waits_for_replicas() && follower.trails_by_at_most(self.candidate_lag_max() / 2, now);
            if is_close_enough { self.epoch_start } else { self.high_watermark.max(self.epoch_start) }
        };
        let is_candidate = |follower: &&FollowerProgress| {
            !self.isr.contains(&follower.broker)
                && !follower.is_silent_since_removal
                && follower.live_epoch().is_some()
                && follower.end().is_some_and(|end| end >= goal(follower))
        };
        let candidates = || self.followers.iter().filter(is_candidate);
        let has_uncommitted = |follower: &&FollowerProgress| follower.end() > Some(self.high_watermark);
        let ahead = candidates().filter(has_uncommitted).count();
        let would_commit = self.spare_replicas().is_some_and(|spare| ahead >= spare.min(0).unsigned_abs());
        let is_useful = |follower: &&FollowerProgress| {
            self.has_enough_replicas()
                || follower.is_caught_up(self.written_offset, now, self.lag_max)
                || (would_commit && has_uncommitted(follower))
        };
        let joiners: Vec<BrokerId> = candidates().filter(is_useful).map(|follower| follower.broker).collect();
        if joiners.is_empty() {
            return None;
        }
        self.propose(self.isr.iter().copied().chain(joiners).collect(), now)
    }

    /// Returns the latest pending proposal whose members are all alive, to resend after a lost response. Only a new
    /// partition epoch shows whether it was applied.
    pub fn retry_isr_proposal(&mut self) -> Option<IsrProposal> {
        let mut candidates = self.pending.iter().enumerate().rev();
        let (index, proposal) =
            candidates.find_map(|(index, pending)| Some((index, self.proposal(&pending.members)?)))?;
        self.pending[index].sent += 1;
        Some(proposal)
    }

    /// Proposes the unchanged ISR if a proposal has been unresolved for longer than [`ISR_PROPOSAL_TIMEOUT`]. This
    /// bumps the partition epoch, which resolves all pending proposals.
    pub fn maybe_bump_partition_epoch(&mut self, now: Duration) -> Option<IsrProposal> {
        let overdue = self.pending.last().is_some_and(|last| now.saturating_sub(last.since) > ISR_PROPOSAL_TIMEOUT);
        if !overdue || self.pending.len() >= PENDING_ISR_MAX {
            return None;
        }
        self.propose_with_current_isr(ProposalKind::Isr, now)
    }

    /// Handles the controller's definitive rejection of a proposal, as opposed to a network failure. A proposal that
    /// was sent more than once stays pending, because another copy may still be applied (R11).
    pub fn on_proposal_rejected(&mut self, proposal: &IsrProposal, now: Duration) -> Option<Offset> {
        if proposal.partition_epoch != self.partition_epoch || proposal.leader_epoch != self.leader_epoch {
            return None;
        }
        let members: Vec<BrokerId> = proposal.isr.iter().map(|(broker, _)| *broker).collect();
        let is_match = |pending: &PendingIsr| pending.members == members && pending.kind == proposal.kind;
        self.pending.retain(|pending| !is_match(pending) || pending.sent > 1);
        self.clear_finished_transfer();
        self.maybe_advance_high_watermark(now)
    }

    /// Returns whether a proposal is waiting for a new partition epoch.
    pub fn is_isr_pending(&self) -> bool {
        !self.pending.is_empty()
    }

    fn propose(&mut self, members: Vec<BrokerId>, now: Duration) -> Option<IsrProposal> {
        if !self.pending.is_empty() {
            return None;
        }
        let members = sorted(members);
        let proposal = self.proposal(&members)?;
        self.pending.push(PendingIsr { members, kind: ProposalKind::Isr, sent: 1, since: now });
        Some(proposal)
    }

    /// Proposes a change together with the current ISR, so that it is applied only if the ISR is still the same.
    pub(super) fn propose_with_current_isr(&mut self, kind: ProposalKind, now: Duration) -> Option<IsrProposal> {
        let members = self.isr.clone();
        let proposal = self.proposal(&members)?;
        self.pending.push(PendingIsr { members, kind, sent: 1, since: now });
        Some(IsrProposal { kind, ..proposal })
    }

    /// Builds a proposal for `members`. Returns `None` if one of them is fenced, since the controller is about to
    /// remove it.
    pub(super) fn proposal(&self, members: &[BrokerId]) -> Option<IsrProposal> {
        let with_epoch = |broker: &BrokerId| {
            let epoch = if *broker == self.me { Some(self.my_epoch) } else { self.progress(*broker)?.registered };
            Some((*broker, epoch?))
        };
        let isr = members.iter().map(with_epoch).collect::<Option<Vec<_>>>()?;
        let leader_epoch = self.leader_epoch;
        let partition_epoch = self.partition_epoch;
        Some(IsrProposal { leader_epoch, partition_epoch, isr, kind: ProposalKind::Isr })
    }

    fn set_replicas(&mut self, replicas: &[BrokerId], now: Duration) {
        self.followers.retain(|follower| replicas.contains(&follower.broker));
        for broker in replicas.iter().copied().filter(|broker| *broker != self.me) {
            if self.progress(broker).is_none() {
                let caught_up = self.isr.contains(&broker).then_some(now);
                self.followers.push(FollowerProgress::unknown(broker, caught_up));
            }
        }
    }

    fn progress_mut(&mut self, broker: BrokerId) -> Option<&mut FollowerProgress> {
        self.followers.iter_mut().find(|follower| follower.broker == broker)
    }

    fn candidate_lag_max(&self) -> Duration {
        self.lag_max.min(ISR_CANDIDATE_LAG_MAX)
    }

    /// Returns whether the high watermark must wait for this follower in `replica` mode.
    pub fn gates_high_watermark(&self, follower: &FollowerProgress, now: Duration) -> bool {
        let broker = follower.broker;
        let may_be_member =
            self.isr.contains(&broker) || self.pending.iter().any(|pending| pending.members.contains(&broker));
        let joins_soon = || {
            follower.live_epoch().is_some() && follower.is_caught_up(self.written_offset, now, self.candidate_lag_max())
        };
        may_be_member || joins_soon()
    }

    /// Returns the minimum written offset of this replica and all followers that the high watermark waits for. Returns
    /// `None` if one of them has not fetched in this epoch.
    pub(super) fn min_replicated_offset(&self, now: Duration) -> Option<Offset> {
        let mut counted = self.followers.iter().filter(|follower| self.gates_high_watermark(follower, now));
        counted.try_fold(self.written_offset, |min_offset, follower| Some(min_offset.min(follower.end()?)))
    }

    fn maybe_advance_high_watermark(&mut self, now: Duration) -> Option<Offset> {
        if !self.has_enough_replicas() {
            return None;
        }
        // Cap at the local written offset, because consumers are served from this log.
        let mut reached =
            self.ack_rule.uploaded_offset().map_or(self.written_offset, |end| end.min(self.written_offset));
        if self.ack_rule.waits_for_replicas() {
            reached = reached.min(self.min_replicated_offset(now)?);
        }
        reached = self.proposed_end().map_or(reached, |end| end.min(reached));
        if reached <= self.high_watermark {
            return None;
        }
        self.high_watermark = reached;
        Some(reached)
    }
}

#[derive(Clone, Debug)]
pub struct PartitionChange {
    pub partition_epoch: PartitionEpoch,
    /// The ISR as committed by the controller.
    pub isr: Vec<BrokerId>,
    /// The assigned replicas, including the leader.
    pub replicas: Vec<BrokerId>,
}

fn sorted(mut brokers: Vec<BrokerId>) -> Vec<BrokerId> {
    brokers.sort_unstable();
    brokers.dedup();
    brokers
}
