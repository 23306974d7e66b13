//! The error codes after which every client tries again.

use crate::api::error::ErrorCode;

impl ErrorCode {
    /// Returns whether a request for a partition may succeed after a metadata refresh and a backoff.
    pub fn is_partition_unavailable(self) -> bool {
        matches!(
            self,
            Self::UnknownTopicOrPartition
                | Self::UnknownTopicId
                | Self::InconsistentTopicId
                | Self::LeaderNotAvailable
                | Self::NotLeaderOrFollower
                | Self::ReplicaNotAvailable
                | Self::OffsetNotAvailable
                | Self::FencedLeaderEpoch
                | Self::UnknownLeaderEpoch
                | Self::RequestTimedOut
                | Self::NetworkException
                | Self::KafkaStorageError
                | Self::NotEnoughReplicas
                | Self::NotEnoughReplicasAfterAppend
        )
    }

    /// Returns whether a request may succeed after a backoff and a new lookup of its coordinator.
    pub fn is_coordinator_unavailable(self) -> bool {
        matches!(self, Self::CoordinatorLoadInProgress | Self::CoordinatorNotAvailable | Self::NotCoordinator)
    }
}
