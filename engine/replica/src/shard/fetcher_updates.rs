//! Updates from follower partitions to the replica fetchers, which may run on other shards.
//!
//! A partition never waits for a fetcher. It queues its update, and one task per shard sends the queue. An update that
//! finds the mailbox full stays queued, so none is lost. The queue holds at most one update per leader and partition.

use std::cell::RefCell;
use std::collections::BTreeMap;
use std::sync::Arc;
use std::time::Duration;

use sakia_io::sync::notify::Notify;
use sakia_io::{Sender, TrySendError, sleep};
use sakia_protocol::ids::{BrokerId, LeaderEpoch, Offset, TopicIdPartition};

use crate::placement::{Placement, ShardId};

/// The delay before updates are offered again to a mailbox that was full.
const RETRY_DELAY: Duration = Duration::from_millis(50);

/// An update from a follower partition to the fetcher for its leader.
pub enum FetcherMessage {
    /// Starts or continues fetching a partition, and replaces its previous state.
    Follow(PartitionFetchState),
    /// Stops fetching a partition.
    Unfollow { key: TopicIdPartition, generation: u64 },
    /// Starts a new fetch session on a new connection. The follower has dropped data that the leader sends only once
    /// per session, or a relay has failed to connect to the leader.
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

/// A [`FetcherMessage`] addressed to the shard that runs the fetcher for `leader`.
pub struct FetcherUpdate {
    pub leader: BrokerId,
    pub message: FetcherMessage,
}

/// What an update refers to. A newer update with the same subject supersedes an older one.
///
/// `Session` sorts last, so that a new fetch session starts from the offsets that were queued with it. `Resend` sorts
/// first, so that it applies to the full fetch that a new partition causes.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Debug)]
enum Subject {
    Resend,
    Partition(TopicIdPartition),
    Session,
}

/// The updates that a shard has not yet sent to replica fetchers.
#[derive(Default)]
pub(crate) struct FetcherUpdateQueue {
    updates: RefCell<BTreeMap<BrokerId, BTreeMap<Subject, FetcherMessage>>>,
    pushed: Notify,
}

impl FetcherUpdateQueue {
    pub(crate) fn push(&self, leader: BrokerId, message: FetcherMessage) {
        let subject = match &message {
            FetcherMessage::Follow(state) => Subject::Partition(state.key),
            FetcherMessage::Unfollow { key, .. } => Subject::Partition(*key),
            FetcherMessage::NewSession => Subject::Session,
            FetcherMessage::Resend => Subject::Resend,
        };
        self.updates.borrow_mut().entry(leader).or_default().insert(subject, message);
        self.pushed.notify();
    }

    /// Sends queued updates for as long as the shard runs. `fetchers` has one sender per shard.
    pub(crate) async fn run_send_loop(&self, fetchers: Arc<[Sender<FetcherUpdate>]>, placement: Placement) {
        loop {
            self.pushed.wait().await;
            while !self.try_send_all(&fetchers, &placement) {
                sleep(RETRY_DELAY).await;
            }
        }
    }

    /// Returns `false` if some updates stay queued because a mailbox is full.
    fn try_send_all(&self, fetchers: &[Sender<FetcherUpdate>], placement: &Placement) -> bool {
        let mut is_done = true;
        for (&leader, updates) in self.updates.borrow_mut().iter_mut() {
            let mailbox = &fetchers[placement.fetcher(leader).index()];
            while let Some((subject, message)) = updates.pop_first() {
                if let Err(TrySendError::Full(update)) = mailbox.try_send(FetcherUpdate { leader, message }) {
                    updates.insert(subject, update.message);
                    is_done = false;
                    break;
                }
            }
        }
        is_done
    }
}
