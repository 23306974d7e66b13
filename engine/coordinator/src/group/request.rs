//! The inputs and outputs of a group coordinator.

use std::time::Duration;

use sakia_metrics::LimitGauge;
use sakia_protocol::api::error::ErrorCode;
use sakia_protocol::ids::Uuid;
use sakia_protocol::messages::consumer_group_describe;
use sakia_protocol::messages::consumer_group_heartbeat::{
    ConsumerGroupHeartbeatRequest, ConsumerGroupHeartbeatResponse,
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
use sakia_protocol::messages::sync_group::{SyncGroupRequest, SyncGroupResponse};
use sakia_protocol::transaction::{TransactionVersion, TxnMarker, TxnProducer, VerificationGuard};

use super::consumer::metadata::ClientPrincipal;
use super::membership::GroupState;
use super::records::GroupRecord;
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
    /// Joins, stays in or leaves a consumer group. It must have passed [`super::consumer::validate_heartbeat`].
    ConsumerHeartbeat(ConsumerGroupHeartbeatRequest),
    ConsumerDescribe {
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
            Self::Describe { group_id, .. } | Self::ConsumerDescribe { group_id } | Self::Delete { group_id } => {
                group_id
            }
            Self::List { .. } | Self::CompleteTxn { .. } => return None,
            Self::DeleteOffsets(request) => &request.group_id,
        })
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

/// The gauges for the use of the limits in [`GroupConfig`], and of `group.consumer.max.size`.
#[derive(Clone, Debug, Default)]
pub struct GroupLimitGauges {
    pub classic_group_size: LimitGauge,
    pub consumer_group_size: LimitGauge,
    pub offset_metadata_bytes: LimitGauge,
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
