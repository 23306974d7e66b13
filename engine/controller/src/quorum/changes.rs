//! Changes the Raft membership on the leader, for operators and for controllers that announce themselves.
//!
//! A change is conditional on the membership from which it was planned, so concurrent changes need no lock.

use std::collections::{BTreeMap, BTreeSet};
use std::time::Duration;

use openraft::errors::{ClientWriteError, RaftError};
use openraft::raft::Precondition;
use openraft::{ChangeMembers, EntryPayload};
use sakia_io::{Instant, now, sleep, timeout};
use sakia_protocol::ids::{BrokerId, Uuid};
use tracing::{debug, info, warn};

use super::member::{Member, Members};
pub use super::plan::VoterChangeError;
use super::plan::{Applicant, MembershipChange, QuorumView};
use crate::controller::Controller;
use crate::limits::{
    MEMBER_LIVENESS_TIMEOUT, MEMBERSHIP_CHECK_INTERVAL, OBSERVER_EXPIRATION, QUORUM_MEMBERS_MAX,
    VOTER_CHANGE_RETRY_DELAY,
};
use crate::node_types::ProposeError;
use crate::raft_types::{Membership, raft_id};

/// The announcements that the leader has received within [`MEMBER_LIVENESS_TIMEOUT`].
#[derive(Default)]
pub(crate) struct Applicants(BTreeMap<BrokerId, (Instant, Applicant)>);

impl Applicants {
    /// Records an announcement. It is dropped if there are too many, and the sender repeats it.
    pub(super) fn insert(&mut self, id: BrokerId, applicant: Applicant) {
        self.0.retain(|_, (received_at, _)| now() - *received_at < MEMBER_LIVENESS_TIMEOUT);
        if self.0.len() < QUORUM_MEMBERS_MAX || self.0.contains_key(&id) {
            self.0.insert(id, (now(), applicant));
        }
    }

    pub(super) fn recent(&self) -> impl Iterator<Item = (BrokerId, &Applicant)> {
        let recent = self.0.iter().filter(|(_, (received_at, _))| now() - *received_at < MEMBER_LIVENESS_TIMEOUT);
        recent.map(|(id, (_, applicant))| (*id, applicant))
    }
}

impl Controller {
    /// Makes an observer a voter, and waits until the change is committed.
    ///
    /// # Errors
    /// A [`VoterChangeError`]. A condition that may pass, such as a lagging observer, is reported after `max_wait`.
    pub async fn add_voter(
        &self,
        id: BrokerId,
        directory_id: Uuid,
        max_wait: Duration,
    ) -> Result<(), VoterChangeError> {
        self.change_voters(max_wait, |view| view.add_voter(id, directory_id)).await
    }

    /// Removes a voter, and waits until the change is committed. A leader that removes itself then steps down.
    ///
    /// # Errors
    /// The same as for [`Controller::add_voter`].
    pub async fn remove_voter(
        &self,
        id: BrokerId,
        directory_id: Uuid,
        max_wait: Duration,
    ) -> Result<(), VoterChangeError> {
        self.change_voters(max_wait, |view| view.remove_voter(id, directory_id)).await
    }

    async fn change_voters(
        &self,
        max_wait: Duration,
        plan: impl Fn(&QuorumView) -> Result<MembershipChange, VoterChangeError>,
    ) -> Result<(), VoterChangeError> {
        use VoterChangeError::{InProgress, Lagging, NoMajority, ObserverNotFound};
        let deadline = now() + max_wait;
        loop {
            let attempt = async {
                self.check_may_change_membership()?;
                let membership = self.committed_membership().ok_or(InProgress)?;
                let change = plan(&self.quorum_view(&membership))?;
                self.change_membership(&membership, change).await
            };
            match attempt.await {
                Err(InProgress | Lagging(_) | NoMajority | ObserverNotFound(..)) if now() < deadline => {
                    sleep(VOTER_CHANGE_RETRY_DELAY).await;
                }
                result => return result,
            }
        }
    }

    /// Records controllers in the membership while this node is active.
    pub(crate) async fn run_membership_loop(self) {
        loop {
            self.record_progress();
            if let Some(membership) = self.committed_membership()
                && self.check_may_change_membership().is_ok()
                && let Some(change) = self.quorum_view(&membership).automatic_change()
            {
                match self.change_membership(&membership, change).await {
                    Ok(()) => debug!("changed the members of the controller quorum"),
                    Err(error) => debug!(%error, "failed to change the members of the controller quorum; retrying"),
                }
            }
            sleep(MEMBERSHIP_CHECK_INTERVAL).await;
        }
    }

    /// A leader that has removed itself makes no further changes. As an observer, Raft would let it keep leading.
    pub(super) fn check_may_change_membership(&self) -> Result<(), ProposeError> {
        if !self.is_active() || !self.is_voter() {
            return Err(self.not_active());
        }
        Ok(())
    }

    /// Returns the latest membership if it is committed.
    fn committed_membership(&self) -> Option<Membership> {
        let latest = self.0.voters.membership();
        (*latest.log_id() <= self.0.machine.applied()).then(|| (*latest).clone())
    }

    fn quorum_view(&self, membership: &Membership) -> QuorumView {
        let members = Members::of(membership);
        let voters = &self.0.voters;
        let mut applicants: BTreeMap<_, _> =
            self.0.applicants.borrow().recent().map(|(id, applicant)| (id, applicant.clone())).collect();
        applicants.insert(self.0.config.node_id, Applicant { member: self.own_member(), wants_vote: false });
        let initial = |id: &BrokerId| {
            let mut member = Member::default();
            member.storage = voters.directories.get(*id);
            member.endpoint = self.0.config.initial_voters.get(id).cloned();
            (*id, member)
        };
        let select = |predicate: &dyn Fn(BrokerId) -> bool| -> BTreeSet<BrokerId> {
            members.all.keys().copied().filter(|id| predicate(*id)).collect()
        };
        // A member that this leader has never reached has been silent at most since the leader became active.
        let silence = |id| now() - voters.contact(id).map_or(self.0.activated_at.get(), |contact| contact.at);
        QuorumView {
            applicants,
            initial: members.voters.iter().map(initial).collect(),
            live: select(&|id| voters.is_live(id)),
            caught_up: select(&|id| voters.is_live(id) && self.is_caught_up(id)),
            expired: select(&|id| silence(id).min(now() - self.0.activated_at.get()) > OBSERVER_EXPIRATION),
            members,
        }
    }

    /// Writes one change to `before`, and waits until it is committed.
    async fn change_membership(&self, before: &Membership, change: MembershipChange) -> Result<(), VoterChangeError> {
        let unchanged = [Precondition::LastMembershipLogId { last_membership_log_id: *before.log_id() }];
        let raft = &self.0.raft;
        let mut members = Members::of(before);
        let voters_before = members.voters.clone();
        let write = async {
            match &change {
                MembershipChange::Update(updates) => {
                    let nodes = updates.iter().map(|(id, member)| (raft_id(*id), member.clone())).collect();
                    return raft.change_membership_if(ChangeMembers::SetNodes(nodes), true, unchanged).await;
                }
                MembershipChange::AddObserver(id, member) => {
                    members.all.insert(*id, member.clone());
                }
                MembershipChange::Promote(id) => {
                    members.voters.insert(*id);
                }
                MembershipChange::Remove(id) => {
                    members.voters.remove(id);
                    members.all.remove(id);
                }
            }
            raft.append_membership(members.to_raft(), EntryPayload::Blank, unchanged).await
        };
        match timeout(self.0.config.propose_timeout, write).await.map_err(|_| ProposeError::Unknown)? {
            Ok(_) => {}
            Err(RaftError::APIError(ClientWriteError::ForwardToLeader(_))) => return Err(self.not_active().into()),
            Err(RaftError::APIError(ClientWriteError::ChangeMembershipError(_)))
            | Err(RaftError::APIError(ClientWriteError::PreconditionFailed(_))) => {
                return Err(VoterChangeError::InProgress);
            }
            Err(RaftError::APIError(_)) => return Err(ProposeError::Unknown.into()),
            Err(RaftError::Fatal(_)) => return Err(ProposeError::Stopped.into()),
        }

        let voters: Vec<i32> = members.voters.iter().map(|id| id.get()).collect();
        match &change {
            MembershipChange::Update(_) => {}
            MembershipChange::AddObserver(id, _) => info!(controller = %id, "added an observer to the quorum"),
            MembershipChange::Promote(id) => {
                // A request to join must not outlive its purpose, or it would undo a removal.
                self.0.applicants.borrow_mut().0.remove(id);
                info!(controller = %id, ?voters, "added a voter to the quorum");
            }
            MembershipChange::Remove(id) if voters_before.contains(id) => {
                info!(controller = %id, ?voters, "removed a voter from the quorum");
            }
            MembershipChange::Remove(id) => info!(controller = %id, "removed an unreachable observer from the quorum"),
        }
        if voters_before != members.voters && members.voters.len().is_multiple_of(2) {
            warn!(?voters, "an even number of voters tolerates no more failures than one voter fewer");
        }
        Ok(())
    }
}
