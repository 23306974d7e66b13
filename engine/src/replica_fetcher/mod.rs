//! Fetchers: one per leader broker, on the shard that placement picks.
//!
//! Path: owner shards say where their followers stand (`tell`) → `session` keeps a replica fetch at the leader (`table`: what
//! it says and is told) → record bytes go to the owner shards, references to the combiner (`reading`: no more than memory bears).
//!
//! Invariant: a fetcher fetches only from stored ends (Rule: R1), and hands on a row only under the generation for which it was
//! asked (R7).

pub mod download;
mod reading;
mod session;
mod table;

use std::cell::{Cell, RefCell};
use std::collections::BTreeMap;
use std::rc::Rc;

use sakia_io::sync::notify::Wake;
use sakia_io::{Backoff, Class, Moment, Sender, spawn};
use sakia_protocol::ids::{BrokerId, PartitionKey};

use crate::partition::messages::{FetcherMessage, FetcherUpdate, Followed};
use crate::replica_manager::{ReplicaListener, ReplicaManager};
use download::WantedObject;

pub use reading::Place;
use reading::Reading;

/// Runs the replica fetchers of one shard, one per leader broker.
pub struct ReplicaFetcherManager {
    replicas: Rc<ReplicaManager>,
    /// The downloader's mailbox, or `None` if the remote WAL is disabled.
    downloads: Option<Sender<Vec<WantedObject>>>,
    by_leader: RefCell<BTreeMap<BrokerId, Rc<Fetcher>>>,
}

/// One followed partition, and whether it rests after an error.
struct Entry {
    followed: Followed,
    resting_until: Option<Moment>,
    backoff: Backoff,
}

/// The fetcher of one leader.
struct Fetcher {
    leader: BrokerId,
    downloads: Option<Sender<Vec<WantedObject>>>,
    entries: RefCell<BTreeMap<PartitionKey, Entry>>,
    /// Raised when an entry changed, or the leader's address may have.
    wake: Wake,
    /// The session is to be ended: what it handed out was dropped here.
    anew: Cell<bool>,
    /// What is read from buckets, over all sessions.
    reading: Reading,
    /// Where the newest object lies that the leader named: if it writes to another one now, a probe finds that.
    bucket: Cell<Option<u8>>,
    /// Sessions begun, and fetches sent in all of them: the leader tells by them which fetch is the younger one (R11).
    sessions: Cell<u64>,
    fetches: Cell<u64>,
    /// Partitions whose end lies outside the leader's log, which is to be asked where that begins and ends.
    out_of_range: RefCell<BTreeMap<PartitionKey, Followed>>,
    /// It is being asked.
    finds_ranges: Cell<bool>,
}

impl ReplicaListener for ReplicaFetcherManager {
    fn on_brokers_changed(self: Rc<Self>) {
        for fetcher in self.by_leader.borrow().values() {
            fetcher.wake.wake();
        }
    }
}

impl ReplicaFetcherManager {
    #[must_use]
    pub fn new(replicas: Rc<ReplicaManager>, downloads: Option<Sender<Vec<WantedObject>>>) -> Self {
        Self { replicas, downloads, by_leader: RefCell::default() }
    }

    /// Applies an update from a follower partition, and starts the fetcher for its leader if necessary.
    pub fn handle(&self, FetcherUpdate { leader, message }: FetcherUpdate) {
        let fetcher = self.fetcher_for(leader);
        match message {
            FetcherMessage::Follow(followed) => {
                let mut entries = fetcher.entries.borrow_mut();
                let known = entries.get(&followed.key);
                if known.is_some_and(|known| known.followed.generation > followed.generation) {
                    return;
                }
                // A new leadership or generation ends a rest: what was refused was asked under the old one.
                let resting_until = known.and_then(|known| {
                    let same = known.followed.generation == followed.generation;
                    known.resting_until.filter(|_| same)
                });
                entries.insert(followed.key, Entry { followed, resting_until, backoff: session::partition_backoff() });
            }
            FetcherMessage::Unfollow { key, generation } => {
                let mut entries = fetcher.entries.borrow_mut();
                if entries.get(&key).is_some_and(|known| known.followed.generation <= generation) {
                    entries.remove(&key);
                }
            }
            FetcherMessage::NewSession => fetcher.anew.set(true),
        }
        fetcher.wake.wake();
    }

    fn fetcher_for(&self, leader: BrokerId) -> Rc<Fetcher> {
        let mut fetchers = self.by_leader.borrow_mut();
        let fetcher = fetchers.entry(leader).or_insert_with(|| {
            let fetcher = Rc::new(Fetcher {
                leader,
                downloads: self.downloads.clone(),
                entries: RefCell::default(),
                wake: Wake::default(),
                anew: Cell::new(false),
                reading: Reading::default(),
                bucket: Cell::new(None),
                sessions: Cell::new(0),
                fetches: Cell::new(0),
                out_of_range: RefCell::default(),
                finds_ranges: Cell::new(false),
            });
            spawn(Class::Foreground, session::run(self.replicas.clone(), fetcher.clone())).detach();
            fetcher
        });
        fetcher.clone()
    }
}
