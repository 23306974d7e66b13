//! The roles of a replica and the transitions between them.
//!
//! Each role owns its state, so leaving a role drops that state. The parent module shows the transitions.
//!
//! Recovery and truncation modify the log across `.await` points and must run to completion, so only the task that
//! began one of them ends it. The replica manager makes a partition a leader or a follower only when neither is in
//! progress.

use std::collections::BTreeMap;
use std::mem;

use sakia_io::{OneshotReceiver, OneshotSender, oneshot};
use sakia_protocol::ids::BrokerId;
use sakia_replication::ReplicaFetch;

use super::follower::Follower;
use super::leader::Leader;

pub(super) enum Role {
    /// The replica serves nothing: the partition has no leader, this broker is fenced, or the log is closed.
    Offline,
    /// The replica was elected, and restores its log from the remote WAL or compares it with the others before it
    /// leads (R3, R17, R20). It remembers the last fetch of each follower.
    Recovering(BTreeMap<BrokerId, ReplicaFetch>),
    /// The replica accepts writes and serves its followers.
    Leader(Box<Leader>),
    /// The replica copies the leader's log.
    Follower(Box<Follower>),
    /// The log is being truncated, and nothing may be appended.
    Truncating(Truncating),
}

/// The state of a replica whose log is being truncated.
pub(super) struct Truncating {
    resume_as: ResumeAs,
    /// Dropped at the end of the truncation, which wakes the tasks that wait for it.
    waiters: Vec<OneshotSender<()>>,
}

/// The role that a replica takes when its truncation ends.
enum ResumeAs {
    Offline,
    Recovering,
    /// The follower keeps serving consumers during the truncation. It accepts no fetch results, because its generation
    /// is behind that of the partition (R7).
    Follower(Box<Follower>),
}

impl From<ResumeAs> for Role {
    fn from(role: ResumeAs) -> Self {
        match role {
            ResumeAs::Offline => Self::Offline,
            ResumeAs::Recovering => Self::Recovering(BTreeMap::new()),
            ResumeAs::Follower(follower) => Self::Follower(follower),
        }
    }
}

impl Role {
    pub(super) fn leader(&self) -> Option<&Leader> {
        if let Self::Leader(leader) = self { Some(leader) } else { None }
    }

    pub(super) fn leader_mut(&mut self) -> Option<&mut Leader> {
        if let Self::Leader(leader) = self { Some(leader) } else { None }
    }

    /// Returns the follower state, including that of a follower that is truncating.
    pub(super) fn follower(&self) -> Option<&Follower> {
        match self {
            Self::Follower(follower) | Self::Truncating(Truncating { resume_as: ResumeAs::Follower(follower), .. }) => {
                Some(follower)
            }
            _ => None,
        }
    }

    /// Returns the follower state, including that of a follower that is truncating.
    pub(super) fn follower_mut(&mut self) -> Option<&mut Follower> {
        match self {
            Self::Follower(follower) | Self::Truncating(Truncating { resume_as: ResumeAs::Follower(follower), .. }) => {
                Some(follower)
            }
            _ => None,
        }
    }

    /// Returns whether a recovery is in progress, including a truncation that is part of it.
    pub(super) fn is_recovering(&self) -> bool {
        matches!(self, Self::Recovering(_) | Self::Truncating(Truncating { resume_as: ResumeAs::Recovering, .. }))
    }

    /// Stops leading or following, and returns the follower state if there was one. A recovery or truncation continues.
    pub(super) fn step_down(&mut self) -> Option<Box<Follower>> {
        let previous = match self {
            Self::Leader(_) | Self::Follower(_) => mem::replace(self, Self::Offline),
            Self::Truncating(Truncating { resume_as: resume_as @ ResumeAs::Follower(_), .. }) => {
                mem::replace(resume_as, ResumeAs::Offline).into()
            }
            Self::Offline | Self::Recovering(_) | Self::Truncating(_) => return None,
        };
        if let Self::Follower(follower) = previous { Some(follower) } else { None }
    }

    /// Goes offline if the replica is the leader, and returns the leader state so that another shard can resume it.
    pub(super) fn take_leader(&mut self) -> Option<Box<Leader>> {
        match mem::replace(self, Self::Offline) {
            Self::Leader(leader) => Some(leader),
            other => {
                *self = other;
                None
            }
        }
    }

    /// Takes a new role. The replica must be offline.
    pub(super) fn enter(&mut self, role: Self) {
        assert!(matches!(self, Self::Offline), "a replica must be offline before it takes a new role");
        *self = role;
    }

    pub(super) fn end_recovery(&mut self) {
        assert!(matches!(self, Self::Recovering(_)), "a recovery must end after its truncations, and only once");
        *self = Self::Offline;
    }

    /// Suspends the current role until [`Self::end_truncation`].
    pub(super) fn begin_truncation(&mut self) {
        let suspend = |resume_as| Truncating { resume_as, waiters: Vec::new() };
        *self = Self::Truncating(match mem::replace(self, Self::Offline) {
            Self::Offline => suspend(ResumeAs::Offline),
            Self::Recovering(_) => suspend(ResumeAs::Recovering),
            Self::Follower(follower) => suspend(ResumeAs::Follower(follower)),
            Self::Truncating(truncating) => truncating,
            Self::Leader(_) => panic!("a leader must not truncate its log"),
        });
    }

    /// Resumes the suspended role and wakes the tasks that wait for the truncation.
    pub(super) fn end_truncation(&mut self) {
        if let Self::Truncating(truncating) = self {
            *self = mem::replace(&mut truncating.resume_as, ResumeAs::Offline).into();
        }
    }

    /// Returns a future that completes when the current truncation ends, or `None` if there is none.
    pub(super) fn watch_truncation(&mut self) -> Option<OneshotReceiver<()>> {
        let Self::Truncating(truncating) = self else { return None };
        let (sender, receiver) = oneshot();
        truncating.waiters.push(sender);
        Some(receiver)
    }
}

#[cfg(test)]
mod tests {
    use sakia_protocol::ids::{LeaderEpoch, Offset};
    use sakia_replication::FollowerState;
    use sakia_replication::follower::FollowerInit;

    use super::*;

    fn follower() -> Role {
        Role::Follower(Box::new(Follower::new(FollowerState::new(FollowerInit {
            leader: BrokerId::new(1),
            leader_epoch: LeaderEpoch::new(1),
            generation: 1,
            log_end_offset: Offset::ZERO,
            written_offset: Offset::ZERO,
            high_watermark: Offset::ZERO,
        }))))
    }

    #[test]
    fn follower_resumes_after_truncation() {
        let mut role = follower();
        role.begin_truncation();
        assert!(role.follower().is_some(), "a truncating follower still serves consumers");
        role.end_truncation();
        assert!(matches!(role, Role::Follower(_)));
    }

    #[test]
    fn truncation_outlives_the_follower_that_began_it() {
        let mut role = follower();
        role.begin_truncation();
        assert!(role.step_down().is_some());
        assert!(role.follower().is_none() && role.watch_truncation().is_some());
        role.end_truncation();
        assert!(matches!(role, Role::Offline) && role.watch_truncation().is_none());
    }

    #[test]
    fn recovery_continues_through_stepping_down_and_truncation() {
        let mut role = Role::Recovering(BTreeMap::new());
        role.step_down();
        role.begin_truncation();
        role.step_down();
        assert!(role.is_recovering());
        role.end_truncation();
        assert!(matches!(role, Role::Recovering(_)));
    }
}
