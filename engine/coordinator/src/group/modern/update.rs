//! The inputs and outputs of one operation on a group.

use sakia_protocol::api::error::ErrorCode;

use super::protocol::GroupProtocol;
use super::records::ModernRecord;
use super::subscriptions::MatchMemory;
use crate::Clock;
use crate::group::context::GroupContext;
use crate::group::metadata::{ClientPrincipal, EffectiveGroupConfig, GroupType, TopicCatalog};
use crate::group::records::GroupRecord;
use crate::group::request::{GroupCommand, GroupConfig};

/// The error code and message for a rejected request.
#[derive(Clone, PartialEq, Eq, Debug)]
pub struct Rejection {
    pub code: ErrorCode,
    pub message: String,
}

impl Rejection {
    pub fn new(code: ErrorCode, message: impl Into<String>) -> Self {
        Self { code, message: message.into() }
    }

    pub(crate) fn out_of_memory() -> Self {
        Self::new(ErrorCode::CoordinatorNotAvailable, "The broker has reached memory.coordinator.bytes.")
    }
}

impl From<Rejection> for ErrorCode {
    fn from(rejection: Rejection) -> Self {
        rejection.code
    }
}

/// The inputs and the accumulated output of one operation on a group. Its records form one append.
pub(crate) struct GroupUpdate<'a> {
    pub(crate) group_id: String,
    pub(crate) clock: Clock,
    pub(crate) config: EffectiveGroupConfig,
    pub(crate) broker_config: &'a GroupConfig,
    /// The group's memory before the operation.
    group_bytes: usize,
    pub(super) match_memory: MatchMemory<'a>,
    pub(crate) topics: &'a TopicCatalog,
    /// The sender of the request, if there is one and the broker has an authorizer.
    pub(crate) principal: Option<ClientPrincipal>,
    pub(crate) records: Vec<GroupRecord>,
    /// What the host does once the group's records are committed.
    pub(crate) commands: Vec<GroupCommand>,
    /// Whether a member was removed or replaced in a way that may have left only classic members.
    pub(crate) may_downgrade: bool,
}

impl<'a> GroupUpdate<'a> {
    pub(crate) fn new(group_type: GroupType, context: &GroupContext<'a>) -> Self {
        Self {
            group_id: context.group_id.clone(),
            clock: context.clock,
            config: context.topics.source().group_config(group_type, &context.group_id),
            broker_config: context.config,
            group_bytes: context.group_bytes,
            match_memory: MatchMemory::new(&context.config.memory),
            topics: context.topics,
            principal: None,
            records: Vec::new(),
            commands: Vec::new(),
            may_downgrade: false,
        }
    }

    pub(crate) fn write<P: GroupProtocol>(&mut self, record: ModernRecord<P>) {
        self.records.push(P::group_record(self.group_id.clone(), record));
    }

    /// Checks that the group's members and assignments may grow by `bytes`.
    pub(crate) fn check_memory(&self, bytes: usize) -> Result<(), Rejection> {
        if self.broker_config.memory.admits_rebalance(self.group_bytes, bytes) {
            Ok(())
        } else {
            Err(Rejection::out_of_memory())
        }
    }
}
