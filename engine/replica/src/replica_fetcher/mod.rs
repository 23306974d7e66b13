//! Replica fetchers. See docs/design/placement.md.
//!
//! A broker has one *shared* fetcher per leader, which serves the partitions of all shards. A shard that receives many
//! records directly takes its partitions over into a group of *local* fetchers ([`crate::shard::fetcher_updates`]).
//!
//! Follower partitions send their fetch state to the [`ReplicaFetcherManager`] that runs their group. Each fetcher
//! keeps a fetch session open with the leader. It passes records to the shards that own the partitions, and references
//! to WAL objects to the downloader.
//!
//! Invariants:
//! - The fetch offset is the end of what the follower has written to its log (R1).
//! - A response is delivered with the partition generation for which it was requested (R7).
//! - A partition is in one fetcher at a time, whose session has a higher number than its earlier ones (R11).

pub mod download;
mod download_budget;
mod fetch_loop;
mod fetch_session;
mod group;
mod partitions;
mod reachability;
mod standby;

use std::cell::{Cell, RefCell};
use std::collections::BTreeMap;
use std::rc::Rc;
use std::sync::Arc;

use sakia_io::sync::notify::Notify;
use sakia_io::{LogRateLimiter, Sender, Task, TaskPriority, spawn};
use sakia_metrics::Counter;
use sakia_network::connection::ConnectionPlacement;
use sakia_protocol::ids::{BrokerId, TopicIdPartition};

use crate::placement::ShardId;
use crate::replica_manager::{ReplicaListener, ReplicaManager};
use crate::shard::fetcher_updates::{
    FetchSet, FetcherMessage, FetcherScope, FetcherUpdate, FollowedLeader, FollowedLeaders, PartitionFetchState,
};
use download::DownloadRequest;
pub use download_budget::{DownloadBudget, DownloadPermit};
use group::FetcherGroup;
use partitions::FetchedPartitions;

/// Runs the replica fetchers of one shard.
pub struct ReplicaFetcherManager {
    context: Rc<FetcherContext>,
    /// A local group is dropped when its set is released, and any group once it is idle and its leader is unregistered.
    groups: RefCell<BTreeMap<(BrokerId, FetcherScope), RunningGroup>>,
}

/// A group, and the task that probes its leader if it is shared, or maintains it if it is local.
type RunningGroup = (Rc<FetcherGroup>, Task<()>);

/// What the fetchers of a shard share.
struct FetcherContext {
    replicas: Rc<ReplicaManager>,
    /// The downloader's mailbox, or `None` if the remote WAL is disabled.
    downloads: Option<Sender<Vec<DownloadRequest>>>,
    sent_bytes: Counter,
    leaders: FollowedLeaders,
    connection_placement: ConnectionPlacement,
    local_failure_log: LogRateLimiter,
}

/// Fetches some or all of the partitions that one broker leads, over one connection.
struct Fetcher {
    context: Rc<FetcherContext>,
    leader: BrokerId,
    followed: Arc<FollowedLeader>,
    scope: FetcherScope,
    /// The leader keeps only the newest two sessions with this index on each of its shards.
    index: u8,
    partitions: RefCell<FetchedPartitions>,
    /// Notified when a partition's fetch state or the leader's address may have changed.
    state_changed: Notify,
    /// Set when a follower has dropped references, which the leader sends again only in a new session.
    needs_new_session: Cell<bool>,
    /// Set when the next full fetch must have a new session number, which has the same effect on the leader.
    needs_resend: Cell<bool>,
    /// Limits the downloads in flight. It outlives sessions.
    budget: DownloadBudget,
    /// The number of the current session and of the last fetch. The leader orders fetches by them (R11).
    session_number: Cell<u64>,
    fetches_sent: Cell<u64>,
    /// Partitions whose fetch offset is out of range and whose bounds must be requested from the leader.
    out_of_range: RefCell<BTreeMap<TopicIdPartition, PartitionFetchState>>,
    /// Whether a task is requesting those bounds.
    is_fetching_bounds: Cell<bool>,
}

impl Fetcher {
    fn new(group: &FetcherGroup, index: u8) -> Self {
        let context = &group.context;
        let download_bytes = context.replicas.context().uploads.bucket.download_bytes.clone();
        Self {
            context: context.clone(),
            leader: group.leader,
            followed: group.followed.clone(),
            scope: group.scope,
            index,
            partitions: RefCell::default(),
            state_changed: Notify::default(),
            needs_new_session: Cell::new(false),
            needs_resend: Cell::new(false),
            budget: DownloadBudget::new(download_bytes, context.replicas.config.memory.wal_download_bytes),
            session_number: Cell::new(0),
            fetches_sent: Cell::new(0),
            out_of_range: RefCell::default(),
            is_fetching_bounds: Cell::new(false),
        }
    }

    fn replicas(&self) -> &Rc<ReplicaManager> {
        &self.context.replicas
    }

    /// Returns the set of a local fetcher.
    fn local_set(&self) -> Option<FetchSet> {
        match self.scope {
            FetcherScope::Shared => None,
            FetcherScope::Local(class) => Some(FetchSet { leader: self.leader, class }),
        }
    }

    /// Has the shared fetcher take the partitions of a local one.
    fn return_partitions(&self) {
        if let Some(set) = self.local_set() {
            self.replicas().context().fetcher_updates.keep_shared(set);
        }
    }

    fn take_session_number(&self) {
        self.session_number.set(self.followed.next_session_number());
    }
}

impl ReplicaListener for ReplicaFetcherManager {
    fn on_brokers_changed(self: Rc<Self>) {
        self.groups.borrow_mut().retain(|(leader, _), (group, _)| {
            group.notify_all(|_| ());
            group.has_partitions() || self.context.replicas.with_image(|image| image.brokers.contains_key(leader))
        });
    }
}

impl ReplicaFetcherManager {
    pub fn new(
        replicas: Rc<ReplicaManager>,
        downloads: Option<Sender<Vec<DownloadRequest>>>,
        sent_bytes: Counter,
        leaders: FollowedLeaders,
        connection_placement: ConnectionPlacement,
    ) -> Self {
        let local_failure_log = LogRateLimiter::default();
        let context =
            FetcherContext { replicas, downloads, sent_bytes, leaders, connection_placement, local_failure_log };
        Self { context: Rc::new(context), groups: RefCell::default() }
    }

    pub fn handle(&self, update: FetcherUpdate) {
        match update {
            FetcherUpdate::Group { leader, scope, message } => self.group(leader, scope).handle(message),
            FetcherUpdate::Adopt { leader, scope, states } => {
                if !states.is_empty() {
                    self.context.replicas.context().metrics.replication.fetcher_handovers.increment();
                }
                self.group(leader, scope).adopt(states);
            }
            FetcherUpdate::Release { set, scope, owner, reply } => drop(reply.send(self.release(set, scope, owner))),
            FetcherUpdate::Reconnect(leader) => {
                for (group, _) in self.groups.borrow().values().filter(|(group, _)| group.leader == leader) {
                    group.handle(FetcherMessage::NewSession);
                }
            }
        }
    }

    /// Returns a group, which is started if necessary.
    fn group(&self, leader: BrokerId, scope: FetcherScope) -> Rc<FetcherGroup> {
        let mut groups = self.groups.borrow_mut();
        let (group, _) = groups.entry((leader, scope)).or_insert_with(|| {
            let group = FetcherGroup::start(self.context.clone(), leader, scope);
            let task = match scope {
                FetcherScope::Shared => spawn(TaskPriority::Foreground, reachability::run(group.clone())),
                FetcherScope::Local(_) => spawn(TaskPriority::Foreground, group.clone().run_maintenance_loop()),
            };
            (group, task)
        });
        group.clone()
    }

    fn release(&self, set: FetchSet, scope: FetcherScope, owner: ShardId) -> Vec<PartitionFetchState> {
        let mut groups = self.groups.borrow_mut();
        let Some((group, _)) = groups.get(&(set.leader, scope)) else { return Vec::new() };
        let released = group.release(|state| state.shard == owner && state.class == set.class);
        if scope != FetcherScope::Shared {
            assert!(!group.has_partitions(), "a local group has only the partitions of one set");
            groups.remove(&(set.leader, scope));
        }
        released
    }

    /// Ends all fetch sessions, so that the leaders do not keep serving a shard that is closing its logs.
    pub fn stop(&self) {
        for (group, _) in self.groups.take().into_values() {
            group.stop();
        }
    }
}
