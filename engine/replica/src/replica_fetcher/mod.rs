//! Replica fetchers. There is one per leader broker, on the shard that [`crate::placement`] assigns to it.
//!
//! Follower partitions send their fetch state to the [`ReplicaFetcherManager`] of that shard. The fetcher keeps a fetch
//! session open with the leader. It passes records to the shards that own the partitions, and references to WAL objects
//! to the downloader.
//!
//! Invariants:
//! - The fetch offset is the end of what the follower has written to its log (R1).
//! - A response is delivered with the partition generation for which it was requested (R7).

pub mod download;
mod download_budget;
mod fetch_loop;
mod fetch_session;
mod partitions;
mod reachability;

use std::cell::{Cell, RefCell};
use std::collections::BTreeMap;
use std::rc::Rc;

use sakia_io::sync::notify::Notify;
use sakia_io::{Sender, Task, TaskPriority, now, spawn};
use sakia_metrics::Counter;
use sakia_protocol::ids::{BrokerId, TopicIdPartition};

use crate::replica_manager::{ReplicaListener, ReplicaManager};
use crate::shard::fetcher_updates::{FetcherMessage, FetcherUpdate, PartitionFetchState};
use download::DownloadRequest;
pub use download_budget::{DownloadBudget, DownloadPermit};
use partitions::FetchedPartitions;

/// Runs the replica fetchers of one shard, one per leader broker.
pub struct ReplicaFetcherManager {
    replicas: Rc<ReplicaManager>,
    /// The downloader's mailbox, or `None` if the remote WAL is disabled.
    downloads: Option<Sender<Vec<DownloadRequest>>>,
    sent_bytes: Counter,
    /// A fetcher and its tasks are dropped once they are idle and their broker has been unregistered.
    by_leader: RefCell<BTreeMap<BrokerId, RunningFetcher>>,
}

/// A fetcher, and the tasks that fetch from its leader and probe it.
type RunningFetcher = (Rc<Fetcher>, [Task<()>; 2]);

struct Fetcher {
    replicas: Rc<ReplicaManager>,
    leader: BrokerId,
    downloads: Option<Sender<Vec<DownloadRequest>>>,
    sent_bytes: Counter,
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
    /// The numbers of sessions started and of fetches sent. The leader orders fetches by them (R11).
    sessions_started: Cell<u64>,
    fetches_sent: Cell<u64>,
    /// Partitions whose fetch offset is out of range and whose bounds must be requested from the leader.
    out_of_range: RefCell<BTreeMap<TopicIdPartition, PartitionFetchState>>,
    /// Whether a task is requesting those bounds.
    is_fetching_bounds: Cell<bool>,
}

impl ReplicaListener for ReplicaFetcherManager {
    fn on_brokers_changed(self: Rc<Self>) {
        self.by_leader.borrow_mut().retain(|leader, (fetcher, _)| {
            fetcher.state_changed.notify();
            !fetcher.partitions.borrow().is_empty()
                || self.replicas.with_image(|image| image.brokers.contains_key(leader))
        });
    }
}

impl ReplicaFetcherManager {
    pub fn new(
        replicas: Rc<ReplicaManager>,
        downloads: Option<Sender<Vec<DownloadRequest>>>,
        sent_bytes: Counter,
    ) -> Self {
        Self { replicas, downloads, sent_bytes, by_leader: RefCell::default() }
    }

    /// Applies an update from a follower partition, and starts the fetcher for its leader if necessary.
    pub fn handle(&self, FetcherUpdate { leader, message }: FetcherUpdate) {
        let fetcher = self.fetcher_for(leader);
        match message {
            FetcherMessage::Follow(fetch_state) => fetcher.partitions.borrow_mut().follow(fetch_state, now()),
            FetcherMessage::Unfollow { key, generation } => fetcher.partitions.borrow_mut().unfollow(&key, generation),
            FetcherMessage::NewSession => fetcher.needs_new_session.set(true),
            FetcherMessage::Resend => fetcher.needs_resend.set(true),
        }
        fetcher.state_changed.notify();
    }

    /// Ends all fetch sessions, so that the leaders do not keep serving a shard that is closing its logs.
    pub fn stop(&self) {
        self.by_leader.take();
    }

    fn fetcher_for(&self, leader: BrokerId) -> Rc<Fetcher> {
        let mut fetchers = self.by_leader.borrow_mut();
        let (fetcher, _) = fetchers.entry(leader).or_insert_with(|| {
            let fetcher = Rc::new(Fetcher {
                replicas: self.replicas.clone(),
                leader,
                downloads: self.downloads.clone(),
                sent_bytes: self.sent_bytes.clone(),
                partitions: RefCell::default(),
                state_changed: Notify::default(),
                has_response: Cell::new(false),
                needs_new_session: Cell::new(false),
                needs_resend: Cell::new(false),
                budget: DownloadBudget::new(
                    self.replicas.context().uploads.bucket.download_bytes.clone(),
                    self.replicas.config.memory.wal_download_bytes,
                ),
                bucket: Cell::new(None),
                sessions_started: Cell::new(0),
                fetches_sent: Cell::new(0),
                out_of_range: RefCell::default(),
                is_fetching_bounds: Cell::new(false),
            });
            let tasks = [
                spawn(TaskPriority::Foreground, fetch_loop::run(fetcher.clone())),
                spawn(TaskPriority::Foreground, reachability::run(fetcher.clone())),
            ];
            (fetcher, tasks)
        });
        fetcher.clone()
    }
}
