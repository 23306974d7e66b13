//! Bounds the number and size of the followers' fetch sessions on one shard.
//!
//! Any connection can claim to be a follower. A follower needs only one session per leader and fetcher, so a new
//! session evicts the oldest one of the same fetcher. Rejecting the new one instead would let connections that were
//! lost without notice lock the follower out.

use std::cell::{Cell, RefCell};
use std::collections::{BTreeMap, VecDeque};
use std::rc::{Rc, Weak};

use sakia_io::sync::notify::Notify;
use sakia_metadata::Image;
use sakia_protocol::fetch_view::FetchReplica;
use sakia_protocol::ids::BrokerId;

use super::ReplicaSession;

/// The number of sessions per fetcher of a registered broker. All other followers share the same number. A fetcher uses
/// only one session at a time.
const SESSIONS_PER_FETCHER_MAX: usize = 2;

/// How many more partitions than the cluster has a session may list, because the follower's metadata can be older or
/// newer than the leader's.
const UNKNOWN_PARTITIONS_MAX: usize = 25_000;

/// The broker and the index of a follower's fetcher. The broker is `None` if its epoch is not registered.
type FetcherKey = (Option<BrokerId>, u8);

/// A follower's session whose connection is moving to another shard.
pub struct DetachedReplicaSession {
    fetcher: FetcherKey,
    session: ReplicaSession,
}

/// Holds the fetch session of the follower at the other end of a connection. It stays empty on a client's connection.
#[derive(Default)]
pub struct ReplicaSessionSlot {
    /// The fetch handler takes the session out while it serves a request and puts it back afterwards.
    pub session: RefCell<ReplicaSession>,
    fetcher: Cell<Option<FetcherKey>>,
    is_evicted: Cell<bool>,
    evicted: Notify,
}

impl ReplicaSessionSlot {
    /// Returns whether the session has been evicted, after which the connection must serve no replica fetch.
    pub fn is_evicted(&self) -> bool {
        self.is_evicted.get()
    }

    /// Waits until the session has been evicted. This method is cancel safe.
    pub async fn wait_until_evicted(&self) {
        while !self.is_evicted() {
            self.evicted.wait().await;
        }
    }

    /// Takes the session out, if the connection has one.
    pub fn detach(&self) -> Option<DetachedReplicaSession> {
        Some(DetachedReplicaSession { fetcher: self.fetcher.take()?, session: self.session.take() })
    }

    fn evict(&self) {
        self.session.take();
        self.is_evicted.set(true);
        self.evicted.notify();
    }
}

/// The connections of one shard that have a replica fetch session.
#[derive(Default)]
pub struct ReplicaSessionRegistry {
    /// The sessions of each fetcher, oldest first.
    by_fetcher: BTreeMap<FetcherKey, VecDeque<Weak<ReplicaSessionSlot>>>,
}

/// A fetch lists far more partitions than the cluster has.
#[derive(Debug, thiserror::Error)]
#[error("the fetch lists {listed} partitions, but the cluster has only {known}")]
pub struct TooManyPartitions {
    listed: usize,
    known: usize,
}

impl ReplicaSessionRegistry {
    /// Admits a new session with this many partitions, which replaces the previous one in `slot`.
    ///
    /// # Errors
    /// [`TooManyPartitions`] if `partitions` is far above the number of partitions in `image`. The registry is then
    /// unchanged.
    pub fn admit(
        &mut self,
        slot: &Rc<ReplicaSessionSlot>,
        replica: FetchReplica,
        fetcher: u8,
        partitions: usize,
        image: &Image,
    ) -> Result<(), TooManyPartitions> {
        if partitions > UNKNOWN_PARTITIONS_MAX {
            let known = image.topics().map(|topic| topic.partitions.len()).sum();
            if partitions - UNKNOWN_PARTITIONS_MAX > known {
                return Err(TooManyPartitions { listed: partitions, known });
            }
        }
        let is_registered = replica.epoch.is_some_and(|epoch| image.broker_at(replica.id, epoch).is_some());
        self.register(slot, (is_registered.then_some(replica.id), fetcher));
        Ok(())
    }

    /// Continues a session that another shard has admitted.
    pub fn attach(&mut self, slot: &Rc<ReplicaSessionSlot>, detached: DetachedReplicaSession) {
        slot.session.replace(detached.session);
        self.register(slot, detached.fetcher);
    }

    fn register(&mut self, slot: &Rc<ReplicaSessionSlot>, fetcher: FetcherKey) {
        slot.fetcher.set(Some(fetcher));
        let slot = Rc::downgrade(slot);
        self.by_fetcher.retain(|_, slots| {
            slots.retain(|other| other.strong_count() > 0 && !other.ptr_eq(&slot));
            !slots.is_empty()
        });
        let slots = self.by_fetcher.entry(fetcher).or_default();
        if slots.len() == SESSIONS_PER_FETCHER_MAX
            && let Some(oldest) = slots.pop_front().as_ref().and_then(Weak::upgrade)
        {
            oldest.evict();
        }
        slots.push_back(slot);
    }
}
