//! The reasons for which a leader sends records to a follower instead of references to WAL objects.
//!
//! Brokers report a reason by its identifier in DescribeReplicas, and the console and the tools explain it. An
//! identifier never changes. Those of fallbacks equal the `reason` labels of `sakia_wal_fallbacks_total`.

/// Why a partition uses direct replication, as [`Self::description`] explains. The variants are ordered by increasing
/// severity.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Debug)]
pub enum DirectReplicationReason {
    InternalTopic,
    BrokerDisabled,
    TopicDisabled,
    Adaptive,
    LimitedProducer,
    Compacted,
    NewReplica,
    Behind,
    NoReferences,
    FollowerRequested,
    NoProgress,
    UploadLate,
}

impl DirectReplicationReason {
    /// Every reason, in order of increasing severity.
    pub const ALL: [Self; 12] = [
        Self::InternalTopic,
        Self::BrokerDisabled,
        Self::TopicDisabled,
        Self::Adaptive,
        Self::LimitedProducer,
        Self::Compacted,
        Self::NewReplica,
        Self::Behind,
        Self::NoReferences,
        Self::FollowerRequested,
        Self::NoProgress,
        Self::UploadLate,
    ];

    pub const fn id(self) -> &'static str {
        match self {
            Self::InternalTopic => "internal_topic",
            Self::BrokerDisabled => "broker_disabled",
            Self::TopicDisabled => "topic_disabled",
            Self::Adaptive => "adaptive",
            Self::LimitedProducer => "limited_producer",
            Self::Compacted => "compacted",
            Self::NewReplica => "new_replica",
            Self::Behind => "behind",
            Self::NoReferences => "no_references",
            Self::FollowerRequested => "follower_requested",
            Self::NoProgress => "no_progress",
            Self::UploadLate => "upload_late",
        }
    }

    /// Looks up an identifier. Returns `None` for one that a later release has added.
    pub fn from_id(id: &str) -> Option<Self> {
        Self::ALL.into_iter().find(|reason| reason.id() == id)
    }

    /// Returns whether the reason indicates a problem, rather than a configuration or an expected, temporary state.
    pub fn is_failure(self) -> bool {
        self >= Self::NoReferences
    }

    /// Returns a sentence that explains the reason to an operator.
    pub const fn description(self) -> &'static str {
        match self {
            Self::InternalTopic => "Internal topics are not uploaded, because each small record would cost a PUT.",
            Self::BrokerDisabled => "The remote WAL is not enabled on the leader.",
            Self::TopicDisabled => "The remote WAL is not enabled for the topic.",
            Self::Adaptive => {
                "Direct replication is cheaper, because the throughput is low or the followers are in the same zone."
            }
            Self::LimitedProducer => "The bucket's latency would throttle a producer that sends small batches.",
            Self::Compacted => "A follower needs records that have been compacted since they were uploaded.",
            Self::NewReplica => "A new replica is copying the log from the leader, because an upload for it failed.",
            Self::Behind => "A follower needs records that were not uploaded, are too old, or precede a leader change.",
            Self::NoReferences => "A follower has no remote WAL, or cannot use the leader's bucket.",
            Self::FollowerRequested => "A follower failed to read a WAL object and requested the records instead.",
            Self::NoProgress => "A follower received references but did not advance in time.",
            Self::UploadLate => "The leader's uploads fail or are too slow, or its upload queue is full.",
        }
    }

    /// Returns a sentence that says what the operator can do.
    pub const fn remedy(self) -> &'static str {
        match self {
            Self::InternalTopic => "No action is needed.",
            Self::BrokerDisabled => {
                "Set remote.wal.storage.url on the broker, and remove remote.log.wal.storage.system.enable=false."
            }
            Self::TopicDisabled => "If the topic should use the bucket, set remote.wal.storage.enable=true on it.",
            Self::Adaptive => "No action is needed. To always upload, set remote.wal.adaptive.enable=false.",
            Self::LimitedProducer => {
                "Raise the batch.size of the producer that the bill names, or set remote.wal.adaptive.priority=cost."
            }
            Self::Compacted | Self::Behind => "No action is needed. This ends when the follower has caught up.",
            Self::NewReplica => "Check the leader's log for bucket errors. This ends when the replica has caught up.",
            Self::NoReferences => "Check the follower's remote.wal.storage.url, and its access to the bucket.",
            Self::FollowerRequested => "Check the follower's log for GET errors, and its access to the bucket.",
            Self::NoProgress => "Check the follower's GET latency and its disk, or raise remote.wal.fallback.after.ms.",
            Self::UploadLate => "Check the leader's PUT latency and errors, and its access to the bucket.",
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn identifiers_are_distinct_and_ordered_by_severity() {
        for reason in DirectReplicationReason::ALL {
            assert_eq!(DirectReplicationReason::from_id(reason.id()), Some(reason));
        }
        assert!(DirectReplicationReason::ALL.is_sorted());
        assert_eq!(DirectReplicationReason::from_id("unknown"), None);
    }
}
