//! The inputs and outputs of a group coordinator.

use std::time::Duration;

use sakia_metrics::LimitGauge;
use sakia_protocol::api::error::ErrorCode;
use sakia_protocol::ids::Uuid;
use sakia_protocol::messages::alter_share_group_offsets::{
    AlterShareGroupOffsetsRequest, AlterShareGroupOffsetsResponse,
};
use sakia_protocol::messages::consumer_group_heartbeat::{
    ConsumerGroupHeartbeatRequest, ConsumerGroupHeartbeatResponse,
};
use sakia_protocol::messages::create_topics::CreatableTopic;
use sakia_protocol::messages::delete_share_group_offsets::{
    DeleteShareGroupOffsetsRequest, DeleteShareGroupOffsetsResponse,
};
use sakia_protocol::messages::describe_groups::DescribedGroup;
use sakia_protocol::messages::heartbeat::{HeartbeatRequest, HeartbeatResponse};
use sakia_protocol::messages::join_group::{JoinGroupRequest, JoinGroupResponse};
use sakia_protocol::messages::leave_group::{LeaveGroupRequest, LeaveGroupResponse};
use sakia_protocol::messages::list_groups::ListedGroup;
use sakia_protocol::messages::offset_commit::{
    OffsetCommitRequest, OffsetCommitResponse, OffsetCommitResponsePartition, OffsetCommitResponseTopic,
};
use sakia_protocol::messages::offset_delete::{OffsetDeleteRequest, OffsetDeleteResponse};
use sakia_protocol::messages::offset_fetch::{OffsetFetchRequestGroup, OffsetFetchResponseGroup};
use sakia_protocol::messages::share_group_heartbeat::{ShareGroupHeartbeatRequest, ShareGroupHeartbeatResponse};
use sakia_protocol::messages::streams_group_heartbeat::{StreamsGroupHeartbeatRequest, StreamsGroupHeartbeatResponse};
use sakia_protocol::messages::sync_group::{SyncGroupRequest, SyncGroupResponse};
use sakia_protocol::messages::{consumer_group_describe, share_group_describe, streams_group_describe};
use sakia_protocol::transaction::{TransactionVersion, TxnMarker, TxnProducer, VerificationGuard};

use super::membership::GroupState;
use super::metadata::{ClientPrincipal, GroupType};
use super::modern::Rejection;
use super::records::GroupRecord;
use super::share::{StateChange, StateDirectory};
use crate::StateBudget;
use crate::state_machine::millis;

/// A request for one group or, in the case of `List` and `CompleteTxn`, for all groups of a coordinator.
#[derive(Clone, Debug)]
pub struct GroupRequest {
    /// The client ID of the connection, or an empty string.
    pub client_id: String,
    /// The client's address in Kafka's format, such as `/10.0.0.1`.
    pub client_host: String,
    /// The identity of the client, if there is an authorizer.
    pub principal: Option<ClientPrincipal>,
    /// A random UUID, unique to this request, that becomes part of any new member ID.
    pub member_uuid: Uuid,
    /// The memory that the sender has for the response. A request that needs more gets [`GroupResponse::NeedsMemory`].
    pub response_bytes_max: usize,
    /// The API-specific part of the request.
    pub body: GroupRequestBody,
}

#[derive(Clone, PartialEq, Debug)]
pub enum GroupRequestBody {
    /// Joins the group or its next generation.
    Join {
        version: i16,
        request: JoinGroupRequest,
    },
    /// Fetches the member's assignment. The leader's request also provides all assignments.
    Sync(SyncGroupRequest),
    /// Renews a member's session.
    Heartbeat(HeartbeatRequest),
    /// Removes a member from the group or, since version 3, a list of members.
    Leave {
        version: i16,
        request: LeaveGroupRequest,
    },
    /// Commits offsets. Every topic must have both its name and its ID.
    Commit {
        version: i16,
        request: OffsetCommitRequest,
    },
    /// Like `Commit`, but the offsets become visible only when the producer's transaction is committed.
    TxnCommit {
        producer: TxnProducer,
        guard: Option<VerificationGuard>,
        version: TransactionVersion,
        request: OffsetCommitRequest,
    },
    /// Writes a transaction marker, and commits or discards the transaction's offsets.
    CompleteTxn {
        marker: TxnMarker,
        version: TransactionVersion,
    },
    /// Fetches the committed offsets of one group. Every topic must have its name.
    FetchOffsets {
        request: OffsetFetchRequestGroup,
        require_stable: bool,
    },
    /// Joins, stays in or leaves a consumer group. It must have passed [`Self::validate`].
    ConsumerHeartbeat(ConsumerGroupHeartbeatRequest),
    ConsumerDescribe {
        group_id: String,
    },
    /// Joins, stays in or leaves a share group. It must have passed [`Self::validate`].
    ShareHeartbeat(ShareGroupHeartbeatRequest),
    ShareDescribe {
        group_id: String,
    },
    /// Lists the partitions for which a share group has state.
    ShareTopics {
        group_id: String,
    },
    AlterShareOffsets(AlterShareGroupOffsetsRequest),
    DeleteShareOffsets(DeleteShareGroupOffsetsRequest),
    /// Joins, stays in or leaves a streams group. It must have passed [`Self::validate`].
    StreamsHeartbeat {
        version: i16,
        request: Box<StreamsGroupHeartbeatRequest>,
    },
    StreamsDescribe {
        group_id: String,
    },
    Describe {
        version: i16,
        group_id: String,
    },
    /// Lists this coordinator's groups that are in one of the given states.
    List {
        states: Vec<GroupState>,
    },
    Delete {
        group_id: String,
    },
    DeleteOffsets(OffsetDeleteRequest),
}

#[derive(Clone, PartialEq, Debug)]
pub enum GroupResponse {
    Join(JoinGroupResponse),
    Sync(SyncGroupResponse),
    Heartbeat(HeartbeatResponse),
    Leave(LeaveGroupResponse),
    /// The response to `OffsetCommit` or `TxnOffsetCommit`.
    Commit(OffsetCommitResponse),
    /// One partition's result in a `WriteTxnMarkers` response.
    CompleteTxn(ErrorCode),
    /// One group's part of an `OffsetFetch` response.
    FetchOffsets(OffsetFetchResponseGroup),
    ConsumerHeartbeat(ConsumerGroupHeartbeatResponse),
    /// One group's part of a `ConsumerGroupDescribe` response.
    ConsumerDescribe(consumer_group_describe::DescribedGroup),
    ShareHeartbeat(ShareGroupHeartbeatResponse),
    /// One group's part of a `ShareGroupDescribe` response.
    ShareDescribe(share_group_describe::DescribedGroup),
    ShareTopics(Result<StateDirectory, ErrorCode>),
    AlterShareOffsets(AlterShareGroupOffsetsResponse),
    DeleteShareOffsets(DeleteShareGroupOffsetsResponse),
    StreamsHeartbeat {
        response: Box<StreamsGroupHeartbeatResponse>,
        /// The internal topics that the broker must create with the permissions of the client.
        missing_topics: Vec<CreatableTopic>,
    },
    /// One group's part of a `StreamsGroupDescribe` response.
    StreamsDescribe(Box<streams_group_describe::DescribedGroup>),
    /// One group's part of a `DescribeGroups` response.
    Describe(DescribedGroup),
    /// One coordinator's part of a `ListGroups` response.
    List {
        error: ErrorCode,
        groups: Vec<ListedGroup>,
    },
    /// One group's result in a `DeleteGroups` response.
    Delete(ErrorCode),
    DeleteOffsets(OffsetDeleteResponse),
    /// Returns a request that reads more state than its `response_bytes_max`. The sender reserves `bytes` and sends it
    /// again.
    NeedsMemory {
        bytes: usize,
        body: Box<GroupRequestBody>,
    },
}

impl GroupResponse {
    /// Gives an error response the code and, if it has a field for one, the message of a rejection.
    pub(super) fn with_rejection(mut self, Rejection { code, message }: Rejection) -> Self {
        let (error_code, error_message) = match &mut self {
            Self::ConsumerHeartbeat(it) => (&mut it.error_code, &mut it.error_message),
            Self::ConsumerDescribe(it) => (&mut it.error_code, &mut it.error_message),
            Self::ShareHeartbeat(it) => (&mut it.error_code, &mut it.error_message),
            Self::ShareDescribe(it) => (&mut it.error_code, &mut it.error_message),
            Self::AlterShareOffsets(it) => (&mut it.error_code, &mut it.error_message),
            Self::DeleteShareOffsets(it) => (&mut it.error_code, &mut it.error_message),
            Self::StreamsHeartbeat { response: it, .. } => (&mut it.error_code, &mut it.error_message),
            Self::StreamsDescribe(it) => (&mut it.error_code, &mut it.error_message),
            Self::ShareTopics(_) => return Self::ShareTopics(Err(code)),
            Self::Delete(_) => return Self::Delete(code),
            other => unreachable!("the classic protocol has its own error responses: {other:?}"),
        };
        *error_code = code.code();
        *error_message = Some(message);
        self
    }
}

/// What a group coordinator needs its host to do, apart from appends.
#[derive(Clone, PartialEq, Eq, Debug)]
pub enum GroupCommand {
    /// The epoch of a modern group was incremented.
    CountRebalance(GroupType),
    /// A member was removed, because its session timeout or its rebalance timeout passed.
    LogTimeout { group_id: String, member_id: String, timeout: &'static str },
    /// A group with members was converted to the given type.
    LogConversion { group_id: String, group_type: &'static str },
    /// The host carries out the change, and then calls [`super::share::finish_state_change`].
    ChangeShareState { group_id: String, change: StateChange },
}

impl GroupRequestBody {
    /// Returns the request's group ID, or `None` if it concerns all groups.
    pub fn group_id(&self) -> Option<&str> {
        Some(match self {
            Self::Join { request, .. } => &request.group_id,
            Self::Sync(request) => &request.group_id,
            Self::Heartbeat(request) => &request.group_id,
            Self::Leave { request, .. } => &request.group_id,
            Self::Commit { request, .. } | Self::TxnCommit { request, .. } => &request.group_id,
            Self::FetchOffsets { request, .. } => &request.group_id,
            Self::ConsumerHeartbeat(request) => &request.group_id,
            Self::ShareHeartbeat(request) => &request.group_id,
            Self::AlterShareOffsets(request) => &request.group_id,
            Self::DeleteShareOffsets(request) => &request.group_id,
            Self::StreamsHeartbeat { request, .. } => &request.group_id,
            Self::Describe { group_id, .. }
            | Self::ConsumerDescribe { group_id }
            | Self::ShareDescribe { group_id }
            | Self::ShareTopics { group_id }
            | Self::StreamsDescribe { group_id }
            | Self::Delete { group_id } => group_id,
            Self::List { .. } | Self::CompleteTxn { .. } => return None,
            Self::DeleteOffsets(request) => &request.group_id,
        })
    }

    /// Returns the only type of group that the request is for, unless it is for classic groups or for all.
    pub fn group_type(&self) -> Option<GroupType> {
        match self {
            Self::ConsumerHeartbeat(_) | Self::ConsumerDescribe { .. } => Some(GroupType::Consumer),
            Self::ShareHeartbeat(_)
            | Self::ShareDescribe { .. }
            | Self::ShareTopics { .. }
            | Self::AlterShareOffsets(_)
            | Self::DeleteShareOffsets(_) => Some(GroupType::Share),
            Self::StreamsHeartbeat { .. } | Self::StreamsDescribe { .. } => Some(GroupType::Streams),
            _ => None,
        }
    }

    /// Checks the fields of a heartbeat for a modern group, which a broker does before it looks for the coordinator.
    ///
    /// # Errors
    /// `INVALID_REQUEST`, or an error about the topology of a streams group, with the reason.
    pub fn validate(&self, version: i16) -> Result<(), Rejection> {
        match self {
            Self::ConsumerHeartbeat(request) => super::consumer::validate_heartbeat(request, version),
            Self::ShareHeartbeat(request) => super::share::validate_heartbeat(request),
            Self::StreamsHeartbeat { request, .. } => super::streams::validate_heartbeat(request),
            _ => Ok(()),
        }
    }

    /// Returns the member epoch of a heartbeat for a modern group.
    pub(super) fn member_epoch(&self) -> Option<i32> {
        match self {
            Self::ConsumerHeartbeat(request) => Some(request.member_epoch),
            Self::ShareHeartbeat(request) => Some(request.member_epoch),
            Self::StreamsHeartbeat { request, .. } => Some(request.member_epoch),
            _ => None,
        }
    }

    /// Returns whether the request only reads the membership of one group.
    pub(super) fn is_description(&self) -> bool {
        matches!(
            self,
            Self::Describe { .. }
                | Self::ConsumerDescribe { .. }
                | Self::ShareDescribe { .. }
                | Self::ShareTopics { .. }
                | Self::StreamsDescribe { .. }
        )
    }

    /// Builds the response to a request for a modern group that has been rejected.
    pub fn rejection_response(&self, rejection: Rejection) -> GroupResponse {
        self.error_response(rejection.code).with_rejection(rejection)
    }

    pub fn error_response(&self, error: ErrorCode) -> GroupResponse {
        let error_code = error.code();
        match self {
            Self::Join { version, request } => {
                let member_id = if error == ErrorCode::InvalidGroupId { &request.member_id } else { "" };
                GroupResponse::Join(join_error_response(*version, member_id.to_owned(), error))
            }
            Self::Sync(_) => GroupResponse::Sync(SyncGroupResponse { error_code, ..Default::default() }),
            // The member gets a full session timeout after the load, so it has no reason to look for the coordinator.
            Self::Heartbeat(_) if error == ErrorCode::CoordinatorLoadInProgress => {
                GroupResponse::Heartbeat(HeartbeatResponse::default())
            }
            Self::Heartbeat(_) => GroupResponse::Heartbeat(HeartbeatResponse { error_code, ..Default::default() }),
            Self::Leave { .. } => GroupResponse::Leave(LeaveGroupResponse { error_code, ..Default::default() }),
            Self::CompleteTxn { .. } => GroupResponse::CompleteTxn(error),
            Self::Commit { request, .. } | Self::TxnCommit { request, .. } => {
                GroupResponse::Commit(commit_error_response(request, error))
            }
            Self::FetchOffsets { request, .. } => GroupResponse::FetchOffsets(OffsetFetchResponseGroup {
                group_id: request.group_id.clone(),
                error_code,
                ..Default::default()
            }),
            Self::Describe { group_id, .. } => {
                GroupResponse::Describe(DescribedGroup { error_code, group_id: group_id.clone(), ..Default::default() })
            }
            Self::ConsumerHeartbeat(_) => {
                GroupResponse::ConsumerHeartbeat(ConsumerGroupHeartbeatResponse { error_code, ..Default::default() })
            }
            Self::ConsumerDescribe { group_id } => {
                GroupResponse::ConsumerDescribe(consumer_group_describe::DescribedGroup {
                    error_code,
                    group_id: group_id.clone(),
                    ..Default::default()
                })
            }
            Self::ShareHeartbeat(_) => {
                GroupResponse::ShareHeartbeat(ShareGroupHeartbeatResponse { error_code, ..Default::default() })
            }
            Self::ShareDescribe { group_id } => GroupResponse::ShareDescribe(share_group_describe::DescribedGroup {
                error_code,
                group_id: group_id.clone(),
                ..Default::default()
            }),
            Self::ShareTopics { .. } => GroupResponse::ShareTopics(Err(error)),
            Self::AlterShareOffsets(_) => {
                GroupResponse::AlterShareOffsets(AlterShareGroupOffsetsResponse { error_code, ..Default::default() })
            }
            Self::DeleteShareOffsets(_) => {
                GroupResponse::DeleteShareOffsets(DeleteShareGroupOffsetsResponse { error_code, ..Default::default() })
            }
            Self::StreamsHeartbeat { .. } => {
                let response =
                    StreamsGroupHeartbeatResponse { error_code, status: Some(Vec::new()), ..Default::default() };
                GroupResponse::StreamsHeartbeat { response: Box::new(response), missing_topics: Vec::new() }
            }
            Self::StreamsDescribe { group_id } => {
                let group_id = group_id.clone();
                let group = streams_group_describe::DescribedGroup { error_code, group_id, ..Default::default() };
                GroupResponse::StreamsDescribe(Box::new(group))
            }
            Self::List { .. } => GroupResponse::List { error, groups: Vec::new() },
            Self::Delete { .. } => GroupResponse::Delete(error),
            Self::DeleteOffsets(_) => {
                GroupResponse::DeleteOffsets(OffsetDeleteResponse { error_code, ..Default::default() })
            }
        }
    }
}

/// Builds a `JoinGroup` error response. The protocol name is not nullable before version 7.
pub(super) fn join_error_response(version: i16, member_id: String, error: ErrorCode) -> JoinGroupResponse {
    JoinGroupResponse {
        error_code: error.code(),
        protocol_name: (version < 7).then(String::new),
        member_id,
        ..Default::default()
    }
}

/// Builds an `OffsetCommit` response that fails every partition with `error`.
pub fn commit_error_response(request: &OffsetCommitRequest, error: ErrorCode) -> OffsetCommitResponse {
    let topics = request.topics.iter().map(|topic| {
        let partitions = topic.partitions.iter().map(|partition| OffsetCommitResponsePartition {
            partition_index: partition.partition_index,
            error_code: error.code(),
        });
        OffsetCommitResponseTopic {
            name: topic.name.clone(),
            topic_id: topic.topic_id,
            partitions: partitions.collect(),
        }
    });
    OffsetCommitResponse { topics: topics.collect(), ..Default::default() }
}

/// The configuration that all of a broker's coordinators share.
#[derive(Clone, Debug)]
pub struct GroupConfig {
    /// How long the first rebalance of an empty group waits for more members (`group.initial.rebalance.delay.ms`).
    pub initial_rebalance_delay: Duration,
    /// The shortest allowed session timeout (`group.min.session.timeout.ms`).
    pub session_timeout_min: Duration,
    /// The longest allowed session timeout (`group.max.session.timeout.ms`).
    pub session_timeout_max: Duration,
    /// The maximum number of members in a group (`group.max.size`).
    pub group_size_max: usize,
    /// The maximum size of an offset's metadata (`offset.metadata.max.bytes`).
    pub offset_metadata_bytes_max: usize,
    /// How long unused offsets are retained (`offsets.retention.minutes`).
    pub offsets_retention: Duration,
    pub memory: StateBudget,
    pub gauges: GroupLimitGauges,
}

/// The gauges for the use of the limits in [`GroupConfig`], and of the maximum sizes of modern groups.
#[derive(Clone, Debug, Default)]
pub struct GroupLimitGauges {
    pub classic_group_size: LimitGauge,
    pub consumer_group_size: LimitGauge,
    pub share_group_size: LimitGauge,
    pub streams_group_size: LimitGauge,
    pub offset_metadata_bytes: LimitGauge,
}

impl GroupLimitGauges {
    pub(super) fn group_size(&self, group_type: GroupType) -> &LimitGauge {
        match group_type {
            GroupType::Consumer => &self.consumer_group_size,
            GroupType::Share => &self.share_group_size,
            GroupType::Streams => &self.streams_group_size,
        }
    }
}

impl GroupConfig {
    /// Returns whether a classic member may ask for the session timeout.
    pub(super) fn allows_session_timeout(&self, timeout_ms: i32) -> bool {
        let timeout = millis(timeout_ms);
        (self.session_timeout_min..=self.session_timeout_max).contains(&timeout)
    }
}

impl Default for GroupConfig {
    fn default() -> Self {
        Self {
            initial_rebalance_delay: Duration::from_secs(3),
            session_timeout_min: Duration::from_secs(6),
            session_timeout_max: Duration::from_secs(30 * 60),
            group_size_max: 10_000,
            offset_metadata_bytes_max: super::limits::OFFSET_METADATA_BYTES_MAX,
            offsets_retention: Duration::from_secs(7 * 24 * 60 * 60),
            memory: StateBudget::default(),
            gauges: GroupLimitGauges::default(),
        }
    }
}

/// A write to `__consumer_offsets`.
pub type Append = crate::Append<GroupRecord>;

/// The actions that the runtime must perform after a call to a group coordinator.
pub type Effects = crate::Effects<super::GroupCoordinator>;
