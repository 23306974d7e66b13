//! Fetch sessions, which make the cost of a fetch proportional to the partitions that changed (KIP-227).
//!
//! A session remembers the partitions of a follower or a consumer, their fetch offsets, and the watermarks that were
//! last sent for them. It has one [`FetchWaiter`](crate::partition::FetchWaiter), which holds the set of partitions
//! that the next attempt of a fetch has to read. A partition enters that set when a request updates it, when it
//! changes, and when its last read left something to do. An idle partition is never read. See
//! `docs/design/fetch-sessions.md`.
//!
//! | file | contents |
//! | --- | --- |
//! | `replica` | a follower's session, which lives as long as its connection |
//! | `replica_registry` | the bounds on a shard's follower sessions |
//! | `consumer` | a consumer's session, which also serves fetches without a session |
//! | `cache` | a shard's consumer sessions: ids, epochs and eviction |
//!
//! This module performs no I/O. The handlers in `api` send the reads to the shards and encode the responses.

mod cache;
mod consumer;
mod metrics;
mod replica;
mod replica_registry;
#[cfg(test)]
mod tests;

pub use cache::{
    DetachedConsumerSession, FetchKind, FetchSessionCache, NO_SESSION_ID, is_full_fetch, is_sessionless_fetch,
};
pub use consumer::ConsumerSession;
pub use metrics::FetchSessionMetrics;
pub use replica::ReplicaSession;
pub use replica_registry::{DetachedReplicaSession, ReplicaSessionRegistry, ReplicaSessionSlot, TooManyPartitions};

use std::sync::Arc;

use sakia_protocol::ids::TopicId;
use sakia_protocol::topic_ref::TopicRef;

use crate::partition::messages::FetchPartitionData;

/// A topic as the requests of a session refer to it. The topic may not exist.
#[derive(Clone, PartialEq, Eq, PartialOrd, Ord, Debug)]
pub enum SessionTopic {
    Name(Arc<str>),
    Id(TopicId),
}

impl SessionTopic {
    fn name_bytes(&self) -> usize {
        match self {
            Self::Name(name) => name.len(),
            Self::Id(_) => 0,
        }
    }

    pub fn as_topic_ref(&self) -> TopicRef<'_> {
        match self {
            Self::Name(name) => TopicRef::Name(name),
            Self::Id(id) => TopicRef::Id(*id),
        }
    }
}

impl From<TopicRef<'_>> for SessionTopic {
    fn from(topic: TopicRef<'_>) -> Self {
        match topic {
            TopicRef::Name(name) => Self::Name(name.into()),
            TopicRef::Id(id) => Self::Id(id),
        }
    }
}

pub struct ResponsePartition {
    pub topic: SessionTopic,
    /// The partition index as the request sent it.
    pub partition: i32,
    pub data: FetchPartitionData,
}
