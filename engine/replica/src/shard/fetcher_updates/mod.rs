//! Updates from follower partitions to the replica fetchers, which may run on other shards.
//!
//! A partition never waits for a fetcher. It queues its update, and one task per shard sends the queue. An update that
//! finds the mailbox full stays queued, so none is lost. The queue holds at most one update per leader and partition.
//!
//! The same task hands each [`FetchSet`] over between the leader's shared fetcher and fetchers on this shard, as
//! `route` decides. It sends no update meanwhile, so a partition is never in two fetchers, and its updates stay in
//! order.

mod leaders;
mod messages;
mod route;

use std::cell::RefCell;
use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;
use std::time::Duration;

use sakia_config::BrokerConfig;
use sakia_io::sync::notify::Notify;
use sakia_io::{Sender, TrySendError, poll_started_at, sleep};
use sakia_protocol::ids::{BrokerId, TopicIdPartition};
use sakia_replication::catch_up::DIRECT_PERIODS;

use crate::placement::ShardId;
pub(crate) use leaders::FollowedLeader;
pub use leaders::FollowedLeaders;
pub use messages::{FetchClass, FetchSet, FetcherMessage, FetcherScope, FetcherUpdate, PartitionFetchState};
use route::{Route, RouteSelector};

/// The delay before updates are offered again to a mailbox that was full.
const RETRY_DELAY: Duration = Duration::from_millis(50);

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

/// The unsent updates of one set, and where they go.
#[derive(Default)]
struct SetQueue {
    updates: BTreeMap<Subject, FetcherMessage>,
    selector: RouteSelector,
    /// Caches the shard of the shared fetcher, whose lookup takes a lock.
    shared_shard: Option<ShardId>,
}

/// The fetchers of all shards, as one shard sees them.
pub struct FetcherMailboxes {
    pub own_shard: ShardId,
    /// Indexed by shard.
    pub senders: Arc<[Sender<FetcherUpdate>]>,
    pub leaders: FollowedLeaders,
}

/// A mailbox is closed only when the broker is stopping, so these methods ignore that.
impl FetcherMailboxes {
    fn shard_of(&self, leader: BrokerId, scope: FetcherScope) -> ShardId {
        match scope {
            FetcherScope::Shared => self.leaders.get(leader, self.senders.len()).shard,
            FetcherScope::Local(_) => self.own_shard,
        }
    }

    /// Starts, fills or ends the local group of a set whose route has changed.
    async fn apply(&self, set: FetchSet, route: Route) {
        let local = FetcherScope::Local(set.class);
        let (scope, states) = match route {
            Route::Connecting { .. } => (local, Vec::new()),
            Route::Local => (local, self.release(set, FetcherScope::Shared).await),
            Route::Shared => (FetcherScope::Shared, self.release(set, local).await),
        };
        let adopt = FetcherUpdate::Adopt { leader: set.leader, scope, states };
        let _ = self.senders[self.shard_of(set.leader, scope).index()].send(adopt).await;
    }

    async fn release(&self, set: FetchSet, scope: FetcherScope) -> Vec<PartitionFetchState> {
        let release = |reply| FetcherUpdate::Release { set, scope, owner: self.own_shard, reply };
        self.senders[self.shard_of(set.leader, scope).index()].request(release).await.unwrap_or_default()
    }
}

/// The updates that a shard has not yet sent to replica fetchers.
pub(crate) struct FetcherUpdateQueue {
    sets: RefCell<BTreeMap<FetchSet, SetQueue>>,
    reconnects: RefCell<BTreeSet<BrokerId>>,
    changed: Notify,
    /// How long a set stays with the shared fetcher after a reference, or after a local fetcher has failed. New
    /// connections would end the fallback of a lagging follower early, so this outlasts it.
    shared_time: Duration,
}

impl FetcherUpdateQueue {
    pub(crate) fn new(config: &BrokerConfig) -> Self {
        Self {
            sets: RefCell::default(),
            reconnects: RefCell::default(),
            changed: Notify::default(),
            shared_time: config.wal.fallback_after * DIRECT_PERIODS * 3 / 2,
        }
    }

    pub(crate) fn push(&self, set: FetchSet, message: FetcherMessage) {
        let subject = match &message {
            FetcherMessage::Follow(state) => Subject::Partition(state.key),
            FetcherMessage::Unfollow { key, .. } => Subject::Partition(*key),
            FetcherMessage::NewSession => Subject::Session,
            FetcherMessage::Resend => Subject::Resend,
        };
        self.sets.borrow_mut().entry(set).or_default().updates.insert(subject, message);
        self.changed.notify();
    }

    /// Makes the fetchers for `leader` reconnect, on all shards.
    pub(crate) fn reconnect(&self, leader: BrokerId) {
        self.reconnects.borrow_mut().insert(leader);
        self.changed.notify();
    }

    /// Counts records that a partition has received directly. The update after their write applies the result.
    pub(crate) fn on_records(&self, set: FetchSet, bytes: usize) {
        self.sets.borrow_mut().entry(set).or_default().selector.on_records(bytes, poll_started_at());
    }

    /// Returns a set to the shared fetcher, or keeps it there, for a while.
    pub(crate) fn keep_shared(&self, set: FetchSet) {
        let mut sets = self.sets.borrow_mut();
        let queue = sets.entry(set).or_default();
        queue.selector.keep_shared_until(poll_started_at() + self.shared_time);
        if queue.selector.route() != Route::Shared {
            self.changed.notify();
        }
    }

    /// Reports that a local fetcher has a working connection.
    pub(crate) fn on_local_connected(&self, set: FetchSet) {
        self.sets.borrow_mut().entry(set).or_default().selector.on_local_connected();
        self.changed.notify();
    }

    /// Has the routes checked although no update is queued, so that an idle set returns to the shared fetcher.
    pub(crate) fn check_routes(&self) {
        self.changed.notify();
    }

    /// Sends queued updates for as long as the shard runs. `is_local_useful` returns whether local fetchers would
    /// differ from the shared one.
    pub(crate) async fn run_send_loop(&self, fetchers: FetcherMailboxes, is_local_useful: impl Fn() -> bool) {
        loop {
            self.changed.wait().await;
            while !self.try_send_all(&fetchers) {
                sleep(RETRY_DELAY).await;
            }
            while let Some((set, route)) = self.advance_any_route(is_local_useful()) {
                fetchers.apply(set, route).await;
            }
            for leader in self.reconnects.take() {
                for sender in fetchers.senders.iter() {
                    let _ = sender.send(FetcherUpdate::Reconnect(leader)).await;
                }
            }
        }
    }

    /// Returns `false` if some updates stay queued because a mailbox is full.
    fn try_send_all(&self, fetchers: &FetcherMailboxes) -> bool {
        let mut is_done = true;
        for (&FetchSet { leader, class }, queue) in self.sets.borrow_mut().iter_mut() {
            let (shard, scope) = if queue.selector.route() == Route::Local {
                (fetchers.own_shard, FetcherScope::Local(class))
            } else {
                let scope = FetcherScope::Shared;
                (*queue.shared_shard.get_or_insert_with(|| fetchers.shard_of(leader, scope)), scope)
            };
            while let Some((subject, message)) = queue.updates.pop_first() {
                let sent = fetchers.senders[shard.index()].try_send(FetcherUpdate::Group { leader, scope, message });
                if let Err(TrySendError::Full(FetcherUpdate::Group { message, .. })) = sent {
                    queue.updates.insert(subject, message);
                    is_done = false;
                    break;
                }
            }
        }
        is_done
    }

    /// Changes the route of one set, if any is due, which directs its later updates to the new group.
    fn advance_any_route(&self, is_local_useful: bool) -> Option<(FetchSet, Route)> {
        let now = poll_started_at();
        let mut sets = self.sets.borrow_mut();
        sets.iter_mut().find_map(|(&set, queue)| Some((set, queue.selector.advance(is_local_useful, now)?)))
    }
}
