//! The reasons for rejecting a command, and their Kafka error codes.
//!
//! A rejected command remains in the metadata log like any other entry, but does not change the image.

use sakia_metadata::cluster_limit::ClusterLimit;
use sakia_metadata::feature::FORMAT_FEATURE;
use sakia_protocol::api::error::ErrorCode;
use sakia_protocol::ids::{BrokerId, TopicId};

/// The reason why a command was rejected. Variants are grouped by how the sender should react.
///
/// The messages reach clients. Where Kafka sends the default text of an error code, the message starts with that text.
#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
pub enum CommandError {
    // The sender should retry later or on another controller.
    #[error("another controller is active")]
    NotController,
    /// Another process with this broker ID is alive. The sender must wait for that session to expire.
    #[error("broker {broker} is registered by another live process")]
    DuplicateRegistration { broker: BrokerId },
    /// The preferred replica is not in sync or not active.
    #[error("The preferred leader was not available.")]
    PreferredLeaderNotAvailable,
    #[error("Eligible topic partition leaders are not available.")]
    EligibleLeadersNotAvailable,
    /// An unclean election would give up records that a replica may still have.
    #[error("broker {broker} is down and may have the missing records; start it, or unregister it to give them up")]
    ReplicaWithLogIsDown { broker: BrokerId },
    /// A member of the proposed ISR is fenced, is shutting down or has a different broker epoch.
    #[error("broker {broker} is not eligible to join the ISR")]
    IneligibleReplica { broker: BrokerId },

    // The sender has stale metadata and should wait for an update.
    /// The broker has registered again with a newer epoch, or is not registered.
    #[error("broker epoch of broker {broker} is stale")]
    StaleBrokerEpoch { broker: BrokerId },
    #[error("broker {broker} is not registered")]
    BrokerNotRegistered { broker: BrokerId },
    #[error("leader epoch is fenced")]
    FencedLeaderEpoch,
    #[error("partition epoch is stale")]
    InvalidUpdateVersion,
    #[error("This server does not host this topic ID. The ID is {topic_id}.")]
    UnknownTopicId { topic_id: TopicId },
    #[error("This server does not host this topic-partition.")]
    UnknownPartition,
    /// The partition already has a suitable leader.
    #[error("Leader election not needed for topic partition.")]
    ElectionNotNeeded,
    #[error("No partition reassignment is in progress.")]
    NoReassignmentInProgress,

    // The request is invalid and should not be retried.
    #[error("topic {name} exists")]
    TopicExists { name: String },
    #[error("invalid topic name: {reason}")]
    InvalidTopic { reason: &'static str },
    /// The partition count is zero or does not match the topic.
    #[error("invalid number of partitions")]
    InvalidPartitions,
    #[error("invalid replica assignment: {reason}")]
    InvalidAssignment { reason: &'static str },
    /// The replication factor exceeds the number of brokers, or no broker is active.
    #[error("invalid replication factor: {known} broker(s) are available")]
    InvalidReplicationFactor {
        /// The number of registered brokers, or 0 if none is active.
        known: usize,
    },
    #[error("the reassignment would change the replication factor from {from} to {to}")]
    ReplicationFactorChanged { from: usize, to: usize },
    /// The configuration key or value is not allowed for this resource.
    #[error("invalid configuration: {reason}")]
    InvalidConfig { reason: &'static str },
    #[error("invalid request: {reason}")]
    InvalidRequest { reason: &'static str },
    #[error("broker {broker} runs a release that does not support {FORMAT_FEATURE}={level}; upgrade it")]
    FormatLevelUnsupported { broker: BrokerId, level: i16 },
    /// The command would exceed one of the [`crate::limits`].
    #[error("too many {resource}; the limit is {max}")]
    TooMany { resource: &'static str, max: usize },
    #[error("the change would exceed {}={max}; raise it with `sakia config alter --cluster`", limit.key())]
    LimitExceeded { limit: ClusterLimit, max: usize },
}

impl CommandError {
    pub const fn code(&self) -> ErrorCode {
        match self {
            Self::UnknownPartition => ErrorCode::UnknownTopicOrPartition,
            Self::InvalidTopic { .. } => ErrorCode::InvalidTopicException,
            Self::FormatLevelUnsupported { .. } => ErrorCode::UnsupportedVersion,
            Self::TopicExists { .. } => ErrorCode::TopicAlreadyExists,
            Self::InvalidPartitions => ErrorCode::InvalidPartitions,
            Self::InvalidReplicationFactor { .. } | Self::ReplicationFactorChanged { .. } => {
                ErrorCode::InvalidReplicationFactor
            }
            Self::InvalidAssignment { .. } => ErrorCode::InvalidReplicaAssignment,
            Self::InvalidConfig { .. } => ErrorCode::InvalidConfig,
            Self::NotController => ErrorCode::NotController,
            Self::InvalidRequest { .. } => ErrorCode::InvalidRequest,
            Self::TooMany { .. } | Self::LimitExceeded { .. } => ErrorCode::PolicyViolation,
            Self::FencedLeaderEpoch => ErrorCode::FencedLeaderEpoch,
            Self::StaleBrokerEpoch { .. } => ErrorCode::StaleBrokerEpoch,
            Self::PreferredLeaderNotAvailable => ErrorCode::PreferredLeaderNotAvailable,
            Self::EligibleLeadersNotAvailable | Self::ReplicaWithLogIsDown { .. } => {
                ErrorCode::EligibleLeadersNotAvailable
            }
            Self::ElectionNotNeeded => ErrorCode::ElectionNotNeeded,
            Self::NoReassignmentInProgress => ErrorCode::NoReassignmentInProgress,
            Self::InvalidUpdateVersion => ErrorCode::InvalidUpdateVersion,
            Self::UnknownTopicId { .. } => ErrorCode::UnknownTopicId,
            Self::DuplicateRegistration { .. } => ErrorCode::DuplicateBrokerRegistration,
            Self::BrokerNotRegistered { .. } => ErrorCode::BrokerIdNotRegistered,
            Self::IneligibleReplica { .. } => ErrorCode::IneligibleReplica,
        }
    }
}
