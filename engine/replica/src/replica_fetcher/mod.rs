//! Replica fetchers. There is one group of them per leader broker, on the shard that [`crate::placement`] assigns to
//! it.
//!
//! Follower partitions send their fetch state to the [`ReplicaFetcherManager`] of that shard. Each fetcher keeps a
//! fetch session open with the leader. It passes records to the shards that own the partitions, and references to WAL
//! objects to the downloader.
//!
//! Invariants:
//! - The fetch offset is the end of what the follower has written to its log (R1).
//! - A response is delivered with the partition generation for which it was requested (R7).

pub mod download;
mod download_budget;
mod fetch_loop;
mod fetch_session;
mod group;
mod partitions;
mod reachability;

use std::cell::{Cell, RefCell};
use std::collections::BTreeMap;
use std::rc::Rc;

use sakia_io::sync::notify::Notify;
use sakia_io::{Sender, Task, TaskPriority, spawn};
use sakia_metrics::Counter;
use sakia_protocol::ids::{BrokerId, TopicIdPartition};

use crate::replica_manager::{ReplicaListener, ReplicaManager};
use crate::shard::fetcher_updates::{FetcherUpdate, PartitionFetchState};
use download::DownloadRequest;
pub use download_budget::{DownloadBudget, DownloadPermit};
use group::FetcherGroup;
use partitions::FetchedPartitions;

/// Runs the replica fetchers of one shard.
pub struct ReplicaFetcherManager {
    context: Rc<FetcherContext>,
    /// A group and its tasks are dropped once they are idle and their broker has been unregistered.
    by_leader: RefCell<BTreeMap<BrokerId, RunningGroup>>,
}

/// A group, and the tasks that resize it and probe its leader.
type RunningGroup = (Rc<FetcherGroup>, [Task<()>; 2]);

/// What the fetchers of a shard share.
struct FetcherContext {
    replicas: Rc<ReplicaManager>,
    /// The downloader's mailbox, or `None` if the remote WAL is disabled.
    downloads: Option<Sender<Vec<DownloadRequest>>>,
    sent_bytes: Counter,
    /// Numbers the sessions, so that a partition's next session has a higher number even in another fetcher (R11).
    sessions_started: Cell<u64>,
}

/// Fetches some or all of the partitions that one broker leads, over one connection.
struct Fetcher {
    context: Rc<FetcherContext>,
    leader: BrokerId,
    /// The position in its group.
    index: u8,
    partitions: RefCell<FetchedPartitions>,
    /// Notified when a partition's fetch state or the leader's address may have changed.
    state_changed: Notify,
    /// Set by every fetch response, and cleared by [`reachability`].
    has_response: Cell<bool>,
    /// Set when a follower has dropped references, which the leader sends again only in a new session.
    needs_new_session: Cell<bool>,
    /// Set when the next full fetch must have a new session number, which has the same effect on the leader.
    needs_resend: Cell<bool>,
    /// Limits the downloads in flight. It outlives sessions.
    budget: DownloadBudget,
    /// The bucket of the newest referenced object. A probe detects when the leader has moved to another bucket.
    bucket: Cell<Option<u8>>,
    /// The number of the current session and of the last fetch. The leader orders fetches by them (R11).
    session_number: Cell<u64>,
    fetches_sent: Cell<u64>,
    /// The bytes received as records and as references since the group last looked.
    direct_bytes: Cell<u64>,
    referenced_bytes: Cell<u64>,
    /// Partitions whose fetch offset is out of range and whose bounds must be requested from the leader.
    out_of_range: RefCell<BTreeMap<TopicIdPartition, PartitionFetchState>>,
    /// Whether a task is requesting those bounds.
    is_fetching_bounds: Cell<bool>,
}

impl Fetcher {
    fn new(context: &Rc<FetcherContext>, leader: BrokerId, index: u8) -> Self {
        let download_bytes = context.replicas.context().uploads.bucket.download_bytes.clone();
        Self {
            context: context.clone(),
            leader,
            index,
            partitions: RefCell::default(),
            state_changed: Notify::default(),
            has_response: Cell::new(false),
            needs_new_session: Cell::new(false),
            needs_resend: Cell::new(false),
            budget: DownloadBudget::new(download_bytes, context.replicas.config.memory.wal_download_bytes),
            bucket: Cell::new(None),
            session_number: Cell::new(0),
            fetches_sent: Cell::new(0),
            direct_bytes: Cell::new(0),
            referenced_bytes: Cell::new(0),
            out_of_range: RefCell::default(),
            is_fetching_bounds: Cell::new(false),
        }
    }

    fn replicas(&self) -> &Rc<ReplicaManager> {
        &self.context.replicas
    }

    fn take_session_number(&self) {
        self.context.sessions_started.update(|started| started + 1);
        self.session_number.set(self.context.sessions_started.get());
    }
}

impl ReplicaListener for ReplicaFetcherManager {
    fn on_brokers_changed(self: Rc<Self>) {
        self.by_leader.borrow_mut().retain(|leader, (group, _)| {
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
    ) -> Self {
        let context = FetcherContext { replicas, downloads, sent_bytes, sessions_started: Cell::new(0) };
        Self { context: Rc::new(context), by_leader: RefCell::default() }
    }

    /// Applies an update from a follower partition, and starts the fetchers for its leader if necessary.
    pub fn handle(&self, FetcherUpdate { leader, message }: FetcherUpdate) {
        let mut groups = self.by_leader.borrow_mut();
        let (group, _) = groups.entry(leader).or_insert_with(|| {
            let group = FetcherGroup::start(self.context.clone(), leader);
            let tasks = [
                spawn(TaskPriority::Foreground, group.clone().run_resize_loop()),
                spawn(TaskPriority::Foreground, reachability::run(group.clone())),
            ];
            (group, tasks)
        });
        group.handle(message);
    }

    /// Ends all fetch sessions, so that the leaders do not keep serving a shard that is closing its logs.
    pub fn stop(&self) {
        for (group, _) in self.by_leader.take().into_values() {
            group.stop();
        }
    }
}
