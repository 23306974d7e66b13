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

/// The number of sessions per fetcher of a registered broker. All other followers share the same number.
const SESSIONS_PER_FETCHER_MAX: usize = 2;

/// How many more partitions than the cluster has a session may list, because the follower's metadata can be older or
/// newer than the leader's.
const UNKNOWN_PARTITIONS_MAX: usize = 25_000;

/// Holds the fetch session of the follower at the other end of a connection. It stays empty on a client's connection.
#[derive(Default)]
pub struct ReplicaSessionSlot {
    /// The fetch handler takes the session out while it serves a request and puts it back afterwards.
    pub session: RefCell<ReplicaSession>,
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

    fn evict(&self) {
        self.session.take();
        self.is_evicted.set(true);
        self.evicted.notify();
    }
}

/// The connections of one shard that have a replica fetch session.
#[derive(Default)]
pub struct ReplicaSessionRegistry {
    /// The sessions by broker and fetcher, oldest first. The broker is `None` if its epoch is not registered.
    by_fetcher: BTreeMap<(Option<BrokerId>, u8), VecDeque<Weak<ReplicaSessionSlot>>>,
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
        let slot = Rc::downgrade(slot);
        self.by_fetcher.retain(|_, slots| {
            slots.retain(|other| other.strong_count() > 0 && !other.ptr_eq(&slot));
            !slots.is_empty()
        });
        let is_registered = replica.epoch.is_some_and(|epoch| image.broker_at(replica.id, epoch).is_some());
        let slots = self.by_fetcher.entry((is_registered.then_some(replica.id), fetcher)).or_default();
        if slots.len() == SESSIONS_PER_FETCHER_MAX
            && let Some(oldest) = slots.pop_front().as_ref().and_then(Weak::upgrade)
        {
            oldest.evict();
        }
        slots.push_back(slot);
        Ok(())
    }
}
