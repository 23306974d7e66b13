//! The share sessions of one group on one broker.
//!
//! A session belongs to a member rather than to a connection, because clients may fetch and acknowledge on different
//! connections. It ends with the connection that has opened it.

use std::collections::{BTreeMap, BTreeSet};

use sakia_protocol::api::error::ErrorCode;
use sakia_protocol::api::next_session_epoch;
use sakia_protocol::ids::TopicIdPartition;

use super::messages::ShareRequest;
use super::partition::Holder;
use crate::Ticket;

pub(super) const OPEN_EPOCH: i32 = 0;
pub(super) const CLOSE_EPOCH: i32 = -1;

/// The estimated memory for a session and its waiting fetch, apart from its member ID and its partitions.
const SESSION_BYTES: usize = 1024;

/// The estimated memory for a partition in a session and in its waiting fetch.
const PARTITION_BYTES: usize = 64;

#[derive(Debug)]
pub(super) struct Session {
    /// A session that replaces another one inherits its holder, and thereby its locks.
    pub(super) holder: Holder,
    connection_id: u64,
    /// The epoch that the next request must have.
    next_epoch: i32,
    pub(super) partitions: BTreeSet<TopicIdPartition>,
    /// The latest fetch, which may still be waiting.
    pub(super) fetch: Option<Ticket>,
    /// The number of fetches that could acquire records.
    pub(super) turns: usize,
}

impl Session {
    /// Returns the partitions in an order that changes with each turn, so that a busy one cannot starve the others.
    pub(super) fn rotated_partitions(&self) -> Vec<TopicIdPartition> {
        let mut partitions: Vec<_> = self.partitions.iter().copied().collect();
        let first = self.turns.checked_rem(partitions.len());
        partitions.rotate_left(first.unwrap_or(0));
        partitions
    }
}

/// The partitions that a session has gained and lost.
#[derive(Default)]
pub(super) struct SessionChange {
    pub(super) added: Vec<TopicIdPartition>,
    pub(super) removed: Vec<TopicIdPartition>,
}

#[derive(Debug, Default)]
pub(super) struct Sessions {
    by_member: BTreeMap<String, Session>,
    last_holder: u64,
    bytes: usize,
}

impl Sessions {
    pub(super) fn len(&self) -> usize {
        self.by_member.len()
    }

    pub(super) fn bytes(&self) -> usize {
        self.bytes
    }

    pub(super) fn get(&self, member_id: &str) -> Option<&Session> {
        self.by_member.get(member_id)
    }

    pub(super) fn members_of_connection(&self, connection_id: u64) -> Vec<String> {
        let sessions = self.by_member.iter().filter(|(_, session)| session.connection_id == connection_id);
        sessions.map(|(member_id, _)| member_id.clone()).collect()
    }

    /// Checks the epoch of a request. Returns the partitions that its session would gain, and the memory for the
    /// session if that is new.
    pub(super) fn check(&self, request: &ShareRequest) -> Result<(Vec<TopicIdPartition>, usize), ErrorCode> {
        let session = self.by_member.get(&request.member_id);
        match (request.session_epoch, session) {
            (OPEN_EPOCH, _) if request.fetch.is_none() => return Err(ErrorCode::InvalidShareSessionEpoch),
            (OPEN_EPOCH, _) if !request.acknowledgements.is_empty() => return Err(ErrorCode::InvalidRequest),
            (OPEN_EPOCH, _) => {}
            (_, None) => return Err(ErrorCode::ShareSessionNotFound),
            (CLOSE_EPOCH, _) => return Ok((Vec::new(), 0)),
            (epoch, Some(session)) if epoch != session.next_epoch => return Err(ErrorCode::InvalidShareSessionEpoch),
            _ => {}
        }
        let listed = request.fetch.iter().flat_map(|fetch| fetch.added.iter().copied());
        let gained: Vec<_> =
            listed.filter(|it| session.is_none_or(|session| !session.partitions.contains(it))).collect();
        let session_bytes = if session.is_some() { 0 } else { SESSION_BYTES + request.member_id.len() };
        let bytes = session_bytes + gained.len() * PARTITION_BYTES;
        Ok((gained, bytes))
    }

    /// Applies a request that has passed [`Self::check`].
    pub(super) fn advance(&mut self, request: &ShareRequest) -> (&mut Session, SessionChange) {
        let session = self.by_member.entry(request.member_id.clone()).or_insert_with(|| {
            self.last_holder += 1;
            self.bytes += SESSION_BYTES + request.member_id.len();
            let holder = Holder(self.last_holder);
            Session {
                holder,
                connection_id: 0,
                next_epoch: OPEN_EPOCH,
                partitions: BTreeSet::new(),
                fetch: None,
                turns: 0,
            }
        });
        session.next_epoch = next_session_epoch(request.session_epoch);
        let mut change = SessionChange::default();
        if request.session_epoch == OPEN_EPOCH {
            session.connection_id = request.connection_id;
            change.removed.extend(std::mem::take(&mut session.partitions));
        }
        if let Some(fetch) = request.fetch.as_ref().filter(|_| request.session_epoch != CLOSE_EPOCH) {
            change.added.extend(fetch.added.iter().filter(|partition| session.partitions.insert(**partition)));
            change.removed.extend(fetch.forgotten.iter().filter(|partition| session.partitions.remove(partition)));
        }
        self.bytes = self.bytes + change.added.len() * PARTITION_BYTES - change.removed.len() * PARTITION_BYTES;
        (session, change)
    }

    pub(super) fn remove(&mut self, member_id: &str) -> Option<Session> {
        let session = self.by_member.remove(member_id)?;
        self.bytes -= SESSION_BYTES + member_id.len() + session.partitions.len() * PARTITION_BYTES;
        Some(session)
    }
}
