//! Keeps the order of one client connection's batches when their destination changes (R36).
//!
//! Kafka's clients rely on a connection to deliver a partition's batches in order, and to fail all of them together. At
//! a relay, the next batch may go elsewhere without the client noticing: to a new leader, to a new session after a
//! failure, or to the local replica. Two rules restore what clients expect:
//!
//! - All pending batches of a partition have the same [`Route`]. A batch for another route waits for them.
//! - After a batch of an idempotent producer was rejected, so are its successors, until it is retried.

use std::cell::{Cell, RefCell};
use std::collections::BTreeMap;
use std::collections::btree_map::Entry;

use sakia_io::now;
use sakia_io::sync::notify::Notify;
use sakia_protocol::api::error::ErrorCode;
use sakia_protocol::batch::BatchProducer;
use sakia_protocol::ids::{BrokerId, TopicIdPartition};

use super::Relay;

/// Where a batch goes.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Debug)]
pub enum Route {
    /// To this broker's replica, which rejects it unless it is the leader.
    Local,
    /// To a leader, in the session with this ID.
    Session(i64),
    /// Nowhere, because the leader cannot be reached or this broker is shutting down.
    Unreachable,
}

/// What a relay keeps for one client connection. The limits on its requests in flight bound the entries.
#[derive(Default)]
pub struct RelayConnection {
    /// The route and the number of each partition's pending batches.
    in_flight: RefCell<BTreeMap<TopicIdPartition, (Route, usize)>>,
    /// Notified when a partition has no more pending batches.
    drained: Notify,
    /// The session ID and the request ID of the last produce request for each leader.
    last_requests: RefCell<BTreeMap<BrokerId, (i64, i64)>>,
    /// The error of a request with `acks=0`, for which the connection is about to be closed.
    failure: Cell<Option<ErrorCode>>,
    depends_on_shard: Cell<bool>,
}

impl RelayConnection {
    /// Returns whether a produce request of the connection has ever been relayed.
    pub fn has_relayed(&self) -> bool {
        !self.last_requests.borrow().is_empty()
    }

    /// Returns whether the order of later batches may depend on this shard's relay, because an earlier batch was routed
    /// to another broker or was rejected.
    pub fn depends_on_shard(&self) -> bool {
        self.depends_on_shard.get()
    }

    /// Returns the route of the partition's pending batches, if there are any.
    pub fn current_route(&self, key: &TopicIdPartition) -> Option<Route> {
        self.in_flight.borrow().get(key).map(|(route, _)| *route)
    }

    /// Waits until the last pending batch of any partition has finished. It may return early.
    pub async fn wait_for_drained_partition(&self) {
        self.drained.wait().await;
    }

    /// Registers a batch. Returns the error with which it must be rejected instead of taking its route, if any.
    ///
    /// # Panics
    /// If the partition has pending batches on another route.
    pub async fn begin(
        &self,
        relay: &Relay,
        key: TopicIdPartition,
        producer: Option<BatchProducer>,
        route: Route,
    ) -> Option<ErrorCode> {
        self.depends_on_shard.update(|before| before || route != Route::Local);
        let order_error = relay.check_producer_order(key, producer).await;
        let mut in_flight = self.in_flight.borrow_mut();
        let (current, batches) = in_flight.entry(key).or_insert((route, 0));
        assert_eq!(*current, route, "a batch must not overtake earlier ones on another route");
        *batches += 1;
        let rejection = order_error.or(self.failure.get());
        rejection.or((route == Route::Unreachable).then_some(ErrorCode::NotLeaderOrFollower))
    }

    /// Records the outcome of a batch that was registered with [`Self::begin`], before the client learns it.
    pub fn finish(&self, relay: &Relay, key: TopicIdPartition, producer: Option<BatchProducer>, code: ErrorCode) {
        self.depends_on_shard.update(|before| before || code.is_retriable());
        relay.producer_order.record_rejection(key, producer, code, now());
        let mut in_flight = self.in_flight.borrow_mut();
        let Entry::Occupied(mut entry) = in_flight.entry(key) else { unreachable!("the batch was registered") };
        entry.get_mut().1 -= 1;
        if entry.get().1 == 0 {
            entry.remove();
            self.drained.notify();
        }
    }

    /// Takes the error of a finished request with `acks=0`, if it has one. Returns the error for which the connection
    /// must be closed now.
    ///
    /// The connection accepts no more batches after such an error, but stays open until the relayed ones have
    /// finished. The batches of the client's next connection could otherwise overtake them.
    pub fn check_failure(&self, error: Option<ErrorCode>) -> Option<ErrorCode> {
        self.failure.set(self.failure.get().or(error));
        self.failure.get().filter(|_| self.in_flight.borrow().is_empty())
    }

    /// Makes a request the last one for `leader`. Returns the previous one if it belongs to the same session.
    pub(super) fn replace_last_request(&self, leader: BrokerId, session_id: i64, request_id: i64) -> Option<i64> {
        let (session, request) = self.last_requests.borrow_mut().insert(leader, (session_id, request_id))?;
        (session == session_id).then_some(request)
    }
}
