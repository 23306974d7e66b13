//! The messages that a shard sends to replica fetchers.

use std::sync::Arc;

use sakia_io::OneshotSender;
use sakia_protocol::ids::{BrokerId, LeaderEpoch, Offset, TopicIdPartition};

use crate::placement::ShardId;

/// How a replica was expected to receive its records when it was opened. Either class can receive both records and
/// references. The classes only keep the references of one topic from holding another at the shared fetcher.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Debug)]
pub enum FetchClass {
    RemoteWal,
    Direct,
}

/// The partitions of one class that a shard follows from one leader. They always have the same group of fetchers.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Debug)]
pub struct FetchSet {
    pub leader: BrokerId,
    pub class: FetchClass,
}

/// Selects one of a shard's groups of fetchers for a leader.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Debug)]
pub enum FetcherScope {
    /// The broker's one fetcher for the partitions of all shards.
    Shared,
    /// The fetchers for one set of the shard's own partitions.
    Local(FetchClass),
}

/// A message to the fetchers of a shard.
pub enum FetcherUpdate {
    /// Updates a group of fetchers, which is started if necessary.
    Group { leader: BrokerId, scope: FetcherScope, message: FetcherMessage },
    /// Removes a set of `owner` from its group, and responds with the last state of each partition. The fetches in
    /// flight may still deliver records, which the partitions ignore if they have them.
    Release { set: FetchSet, scope: FetcherScope, owner: ShardId, reply: OneshotSender<Vec<PartitionFetchState>> },
    /// Gives a group the partitions that another has released. A local group that is started without any connects to
    /// the leader in advance.
    Adopt { leader: BrokerId, scope: FetcherScope, states: Vec<PartitionFetchState> },
    /// Makes all fetchers for a leader reconnect, because a relay has failed to connect to it.
    Reconnect(BrokerId),
}

/// An update from follower partitions to their group of fetchers.
pub enum FetcherMessage {
    /// Starts or continues fetching a partition, and replaces its previous state.
    Follow(PartitionFetchState),
    /// Stops fetching a partition. The sender can tell that this has happened when `pending` has been dropped.
    Unfollow { key: TopicIdPartition, generation: u64, pending: Arc<()> },
    /// Starts a new fetch session on a new connection, because the follower has dropped data that the leader sends only
    /// once per session.
    NewSession,
    /// Makes the leader send again what was in flight, without reconnecting. It takes effect with the next full fetch,
    /// so it suits a partition that begins a new generation, such as after a move to another shard or a reset.
    Resend,
}

/// The state of a follower partition from which its fetch request entry is built.
#[derive(Clone, Debug)]
pub struct PartitionFetchState {
    pub key: TopicIdPartition,
    /// The shard that owns the partition.
    pub shard: ShardId,
    pub class: FetchClass,
    /// The partition's generation, which is returned with every result (R7).
    pub generation: u64,
    pub leader_epoch: LeaderEpoch,
    /// The follower's written offset (R1).
    pub fetch_offset: Offset,
    /// The leader epoch of the record before the fetch offset.
    pub last_fetched_epoch: Option<LeaderEpoch>,
    pub log_start_offset: Offset,
    /// The offset up to which the follower requests direct replication (R12).
    pub fallback_until: Option<Offset>,
    /// Whether more records are being written. Another update follows when that write completes.
    pub has_pending_write: bool,
    /// Whether the partition must not be fetched while the broker exceeds `follower.replication.throttled.rate`.
    pub is_throttled: bool,
    /// Whether the replica is in the ISR, so that producers wait for its fetches.
    pub is_in_isr: bool,
}
