//! Decides which change to the Raft membership is due. This module performs no I/O.
//!
//! Every change adds or removes at most one voter, so a majority before it always overlaps a majority after it.

use std::collections::{BTreeMap, BTreeSet};

use sakia_protocol::api::error::ErrorCode;
use sakia_protocol::ids::{BrokerId, Uuid};

use super::member::{Member, Members};
use crate::limits::QUORUM_MEMBERS_MAX;
use crate::node_types::ProposeError;

/// One entry in the history of the membership.
#[derive(Clone, PartialEq, Eq, Debug)]
pub(super) enum MembershipChange {
    /// Replaces the entries of existing members.
    Update(BTreeMap<BrokerId, Member>),
    AddObserver(BrokerId, Member),
    /// Makes an observer a voter.
    Promote(BrokerId),
    Remove(BrokerId),
}

/// What a controller has recently announced to the leader.
#[derive(Clone, Debug)]
pub(super) struct Applicant {
    pub(super) member: Member,
    /// Whether the controller asks to become a voter without an operator.
    pub(super) wants_vote: bool,
}

/// The leader's knowledge of the controllers.
#[derive(Default)]
pub(super) struct QuorumView {
    pub(super) members: Members,
    pub(super) applicants: BTreeMap<BrokerId, Applicant>,
    /// What is known about the initial voters from the configuration and from `voter_directories`.
    pub(super) initial: BTreeMap<BrokerId, Member>,
    /// The members that have responded recently, including the leader.
    pub(super) live: BTreeSet<BrokerId>,
    /// The live members that have all committed entries.
    pub(super) caught_up: BTreeSet<BrokerId>,
    /// The members that have not responded for so long that an observer is removed.
    pub(super) expired: BTreeSet<BrokerId>,
}

/// The reason why a voter was not added or removed.
#[derive(Clone, PartialEq, Eq, Debug, thiserror::Error)]
pub enum VoterChangeError {
    #[error("controller {0} is already a voter; to replace it, remove it first")]
    DuplicateVoter(BrokerId),
    #[error("no voter has node ID {0} and directory ID {1}")]
    VoterNotFound(BrokerId, Uuid),
    #[error("controller {0} is the only voter and cannot be removed")]
    LastVoter(BrokerId),
    #[error(
        "no observer has node ID {0} and directory ID {1}; start the controller with \
         controller.quorum.bootstrap.servers set to the addresses of the voters"
    )]
    ObserverNotFound(BrokerId, Uuid),
    /// The observer is unreachable or is missing committed entries.
    #[error("controller {0} has not caught up with the metadata log; check that its advertised listener is reachable")]
    Lagging(BrokerId),
    /// The change could not be committed, and no other entry could be either.
    #[error("after this change, a majority of the voters would be unreachable; start or remove those voters first")]
    NoMajority,
    /// Another change has not been committed yet.
    #[error("another change of the voters is in progress")]
    InProgress,
    /// The entry could not be written, or its outcome is unknown.
    #[error(transparent)]
    Propose(#[from] ProposeError),
}

impl VoterChangeError {
    /// Returns the error code with which Kafka responds in the same situation.
    pub fn code(&self) -> ErrorCode {
        match self {
            Self::DuplicateVoter(_) => ErrorCode::DuplicateVoter,
            Self::VoterNotFound(..) | Self::LastVoter(_) => ErrorCode::VoterNotFound,
            Self::ObserverNotFound(..) | Self::Lagging(_) | Self::NoMajority | Self::InProgress => {
                ErrorCode::RequestTimedOut
            }
            Self::Propose(ProposeError::NotActive { .. } | ProposeError::Stopped) => ErrorCode::NotLeaderOrFollower,
            Self::Propose(error) => error.code(),
        }
    }
}

impl QuorumView {
    /// Returns the next change that needs no operator.
    pub(super) fn automatic_change(&self) -> Option<MembershipChange> {
        let is_abandoned = |id: &BrokerId| self.expired.contains(id) && !self.applicants.contains_key(id);
        let abandoned = || self.members.observers().map(|(id, _)| id).find(is_abandoned);
        // Updates come first, so that no observer joins before the log identifies the initial voters.
        self.update()
            .or_else(|| self.applicants.iter().find_map(|(id, applicant)| self.admit(*id, applicant)))
            .or_else(|| abandoned().map(MembershipChange::Remove))
    }

    /// Completes the entries of initial voters, and records new endpoints and directory IDs.
    fn update(&self) -> Option<MembershipChange> {
        let updated = |(id, recorded): (&BrokerId, &Member)| {
            let mut member = recorded.clone();
            if let Some(initial) = self.initial.get(id) {
                member.storage = member.storage.or(initial.storage);
                member.endpoint = member.endpoint.or_else(|| initial.endpoint.clone());
            }
            if let Some(applicant) = self.applicants.get(id).filter(|found| found.member.storage == member.storage) {
                member = applicant.member.clone();
            }
            (member != *recorded).then_some((*id, member))
        };
        let updates: BTreeMap<_, _> = self.members.all.iter().filter_map(updated).collect();
        (!updates.is_empty()).then_some(MembershipChange::Update(updates))
    }

    /// Returns the next step that takes an applicant towards being an observer or, if it asks for that, a voter.
    fn admit(&self, id: BrokerId, applicant: &Applicant) -> Option<MembershipChange> {
        let Some(recorded) = self.members.all.get(&id) else {
            let is_below_limit = self.members.all.len() < QUORUM_MEMBERS_MAX;
            return is_below_limit.then(|| MembershipChange::AddObserver(id, applicant.member.clone()));
        };
        let is_same_storage = recorded.storage? == applicant.member.storage?;
        match (is_same_storage, self.members.voters.contains(&id)) {
            (true, false) if applicant.wants_vote => self.promote(id).ok(),
            (true, _) => None,
            // A second process with the same node ID must not evict a member that works.
            (false, _) if self.live.contains(&id) => None,
            (false, false) => Some(MembershipChange::Remove(id)),
            (false, true) if applicant.wants_vote => self.remove(id).ok(),
            (false, true) => None,
        }
    }

    /// Checks an operator's request to add a voter.
    pub(super) fn add_voter(&self, id: BrokerId, directory_id: Uuid) -> Result<MembershipChange, VoterChangeError> {
        if self.members.voters.contains(&id) {
            return Err(VoterChangeError::DuplicateVoter(id));
        }
        if self.members.all.get(&id).and_then(Member::directory_id) != Some(directory_id) {
            return Err(VoterChangeError::ObserverNotFound(id, directory_id));
        }
        self.promote(id)
    }

    /// Checks an operator's request to remove a voter. An initial voter that has never reported its directory ID is
    /// identified by its node ID alone.
    pub(super) fn remove_voter(&self, id: BrokerId, directory_id: Uuid) -> Result<MembershipChange, VoterChangeError> {
        let recorded = self.members.all.get(&id).and_then(Member::directory_id);
        if !self.members.voters.contains(&id) || recorded.is_some_and(|recorded| recorded != directory_id) {
            return Err(VoterChangeError::VoterNotFound(id, directory_id));
        }
        self.remove(id)
    }

    fn promote(&self, id: BrokerId) -> Result<MembershipChange, VoterChangeError> {
        if !self.caught_up.contains(&id) {
            return Err(VoterChangeError::Lagging(id));
        }
        self.require_live_majority(self.members.voters.iter().chain([&id]))?;
        Ok(MembershipChange::Promote(id))
    }

    fn remove(&self, id: BrokerId) -> Result<MembershipChange, VoterChangeError> {
        if self.members.voters.len() == 1 {
            return Err(VoterChangeError::LastVoter(id));
        }
        self.require_live_majority(self.members.voters.iter().filter(|voter| **voter != id))?;
        Ok(MembershipChange::Remove(id))
    }

    /// A membership takes effect when it is appended, so one without a live majority would stop the quorum.
    fn require_live_majority<'a>(&self, voters: impl Iterator<Item = &'a BrokerId>) -> Result<(), VoterChangeError> {
        let (live, unreachable): (Vec<&BrokerId>, Vec<&BrokerId>) = voters.partition(|id| self.live.contains(id));
        if live.len() > unreachable.len() { Ok(()) } else { Err(VoterChangeError::NoMajority) }
    }
}

#[cfg(test)]
mod tests {
    use super::MembershipChange::{AddObserver, Promote, Remove, Update};
    use super::*;
    use crate::quorum::member::Endpoint;
    use crate::quorum::voter_directories::StorageId;

    fn id(number: i32) -> BrokerId {
        BrokerId::new(number)
    }

    fn directory(disk: u8) -> Uuid {
        Uuid::from_bytes([disk; 16])
    }

    fn member(disk: u8, host: &str) -> Member {
        let endpoint = Endpoint { listener: "CONTROLLER".to_owned(), host: host.to_owned(), port: 9093 };
        Member::new(StorageId(disk.into()), directory(disk), endpoint)
    }

    /// Returns a view with the voters 1 to 3 and the observer 4, all caught up. Each has the disk with its own number.
    fn view() -> QuorumView {
        let all = (1..=4).map(|number| (id(number.into()), member(number, "old"))).collect();
        let live: BTreeSet<_> = (1..=4).map(id).collect();
        let members = Members { voters: (1..=3).map(id).collect(), all };
        QuorumView { members, caught_up: live.clone(), live, ..QuorumView::default() }
    }

    fn after_announcement(
        mut view: QuorumView,
        node: i32,
        member: Member,
        wants_vote: bool,
    ) -> Option<MembershipChange> {
        view.applicants.insert(id(node), Applicant { member, wants_vote });
        view.automatic_change()
    }

    fn without(node: i32) -> QuorumView {
        let mut view = view();
        view.live.remove(&id(node));
        view.caught_up.remove(&id(node));
        view
    }

    #[test]
    fn new_controller_becomes_an_observer_and_a_voter_only_on_request() {
        assert_eq!(view().automatic_change(), None);
        assert_eq!(after_announcement(view(), 5, member(5, "a"), true), Some(AddObserver(id(5), member(5, "a"))));
        assert_eq!(after_announcement(view(), 4, member(4, "old"), false), None);
        assert_eq!(after_announcement(view(), 4, member(4, "old"), true), Some(Promote(id(4))));
        assert_eq!(after_announcement(without(4), 4, member(4, "old"), true), None);
    }

    #[test]
    fn endpoint_is_updated_only_by_the_recorded_disk() {
        let moved = Update([(id(2), member(2, "new"))].into());
        assert_eq!(after_announcement(without(2), 2, member(2, "new"), false), Some(moved));
        assert_eq!(after_announcement(without(2), 2, member(9, "new"), false), None);
    }

    #[test]
    fn new_disk_replaces_only_an_unreachable_member() {
        assert_eq!(after_announcement(view(), 2, member(9, "new"), true), None);
        assert_eq!(after_announcement(without(2), 2, member(9, "new"), true), Some(Remove(id(2))));
        assert_eq!(after_announcement(without(4), 4, member(9, "new"), false), Some(Remove(id(4))));
    }

    #[test]
    fn only_observers_expire() {
        let expired = |node| QuorumView { expired: [id(node)].into(), ..without(node) }.automatic_change();
        assert_eq!((expired(4), expired(3)), (Some(Remove(id(4))), None));
    }

    #[test]
    fn operator_must_name_the_recorded_directory() {
        let code = |result: Result<_, VoterChangeError>| result.map_err(|error| error.code());
        assert_eq!(code(view().add_voter(id(4), directory(4))), Ok(Promote(id(4))));
        assert_eq!(code(view().add_voter(id(4), directory(9))), Err(ErrorCode::RequestTimedOut));
        assert_eq!(code(view().add_voter(id(3), directory(9))), Err(ErrorCode::DuplicateVoter));
        assert_eq!(code(view().remove_voter(id(3), directory(3))), Ok(Remove(id(3))));
        assert_eq!(code(view().remove_voter(id(3), directory(9))), Err(ErrorCode::VoterNotFound));
        assert_eq!(code(view().remove_voter(id(4), directory(4))), Err(ErrorCode::VoterNotFound));
    }

    #[test]
    fn change_that_would_leave_no_live_majority_is_rejected() {
        assert_eq!(without(3).remove_voter(id(2), directory(2)), Err(VoterChangeError::NoMajority));
        assert_eq!(without(3).remove_voter(id(3), directory(3)), Ok(Remove(id(3))));
        assert_eq!(without(3).add_voter(id(4), directory(4)), Ok(Promote(id(4))));
    }
}
