//! Relays: followers that pass the requests of their zone's clients to leaders in other zones (docs/design/relay.md).
//!
//! Metadata names a relay as the leader. The relay adds each produce request to its next WAL object, and sends the
//! leader a reference. The leader downloads the request and handles it like one that the client had sent to it, so it
//! alone validates batches, checks sequences and assigns offsets. A request that cannot use the bucket is sent directly.
//!
//! | module | runs on | responsibility |
//! | --- | --- | --- |
//! | `connection` | relay's shard | keeps the order of a client's batches when their destination changes (R36) |
//! | `session` | relay's shard | delivers each request to one leader, through the bucket or directly |
//! | `upload` | relay's combiner | appends relayed slices to WAL objects (R34) |
//! | `request` | both | the format of a relayed request |
//! | `leader` | leader's shard | receives the requests of a session, runs them and returns their results |
//! | `sequencer` | leader's shard | starts each request once, and after its predecessor (R35) |
//! | `download` | leader's combiner | downloads relayed slices |
//!
//! This module does not interpret requests. The broker's `api::relay` splits them by leader and merges the responses.
//! [`sakia_metadata::relay`] chooses the relays.

mod connection;
mod download;
mod leader;
mod request;
mod sequencer;
mod session;
mod upload;

use std::cell::RefCell;
use std::collections::BTreeMap;
use std::rc::{Rc, Weak};
use std::sync::Arc;
use std::time::Duration;

use sakia_config::TopicConfig;
use sakia_io::{
    Instant, LogRateLimiter, OneshotReceiver, OneshotSender, Sender, TaskPriority, now, oneshot, spawn, timeout,
};
use sakia_log::producers::is_at_or_after;
use sakia_metadata::image::TopicImage;
use sakia_metrics::{Counter, Counters, Gauges, declare_metrics, metric};
use sakia_protocol::api::error::ErrorCode;
use sakia_protocol::batch::BatchProducer;
use sakia_protocol::ids::{BrokerId, TopicIdPartition};
use sakia_replica::partition::messages::ReplicationPath;
use sakia_replica::partition::relay_route::{self, RelayStamp};
use sakia_replica::replica_manager::messages::ReplicaMessage;
use sakia_replica::replica_manager::{PeerPool, ProducerOrderGuard, ReplicaListener, ReplicaManager};
use tracing::warn;

pub use connection::{RelayConnection, Route};
pub(crate) use download::RelayDownloader;
pub use download::RelayedRange;
pub use leader::{LeaderSession, RelayedRequestHandler};
pub use request::RelayedResponse;
pub use session::{OutgoingRequest, RelaySession};
pub use upload::RelayUpload;
pub(crate) use upload::{PackedSlices, RelayQueue};

use leader::LeaderMemory;

use crate::messages::CombinerMessage;
use crate::metrics::RemoteWalMetrics;

/// How long requests wait for a session to open, counted from the start of the attempt.
const OPEN_WAIT: Duration = Duration::from_secs(2);

/// Replaces `OPEN_WAIT` after a failure. It is short because the wait delays the client's other partitions too.
const REOPEN_WAIT: Duration = Duration::from_millis(100);

/// The shortest time between two reconnections of a replica fetcher that a shard requests.
const FETCHER_RECONNECT_INTERVAL: Duration = Duration::from_secs(5);

declare_metrics! {
    pub struct RelayMetrics {
        /// Bytes of produce requests that this relay has sent to leaders directly instead of through the bucket,
        /// because that was cheaper (`adaptive`), because the bucket would have throttled their producer
        /// (`limited_producer`), or because it was slow or unavailable (`fallback`).
        direct_bytes: Counters = metric("sakia_relay_direct_bytes_total").labels(&["reason"]),
        /// Open relay sessions in which this broker is the `relay` or the `leader`.
        sessions: Gauges = metric("sakia_relay_sessions").labels(&["role"]),
        /// Relay sessions that could not be opened or have failed. Their clients retry the pending requests.
        session_failures: Counter = metric("sakia_relay_session_failures_total"),
    }
}

/// The relay service of one shard, both for its own clients and as the leader for other relays.
pub struct Relay {
    replicas: Rc<ReplicaManager>,
    /// `None` on a broker without the remote WAL.
    combiner: Option<Sender<CombinerMessage>>,
    metrics: Arc<RemoteWalMetrics>,
    peers: PeerPool,
    /// At most one entry per registered broker.
    links: RefCell<BTreeMap<BrokerId, Link>>,
    /// The memory for the pending requests of all sessions in which the shard has the same role.
    windows_bytes: usize,
    leader_memory: LeaderMemory,
    producer_order: ProducerOrderGuard,
    failure_log: LogRateLimiter<BrokerId>,
    fetcher_reconnects: LogRateLimiter<BrokerId>,
}

/// A shard's relationship with one leader.
enum Link {
    Opening {
        /// The time after which requests no longer wait.
        deadline: Instant,
        /// At most one per client connection. Dropping them ends their wait.
        waiters: Vec<OneshotSender<()>>,
    },
    /// The session's task owns it.
    Open(Weak<RelaySession>),
    Failed,
}

impl Link {
    fn session(&self) -> Option<Rc<RelaySession>> {
        match self {
            Self::Open(session) => session.upgrade(),
            Self::Opening { .. } | Self::Failed => None,
        }
    }
}

impl Relay {
    pub fn new(
        replicas: Rc<ReplicaManager>,
        combiner: Option<Sender<CombinerMessage>>,
        metrics: Arc<RemoteWalMetrics>,
    ) -> Rc<Self> {
        let peers = PeerPool::new(format!("relay-{}", replicas.config.node_id), TaskPriority::Foreground);
        let windows_bytes = replicas.config.memory.request_bytes / 2 / replicas.placement.shard_count();
        Rc::new(Self {
            leader_memory: LeaderMemory::new(windows_bytes, replicas.config.max_request_bytes),
            peers: peers.with_sent_bytes_counter(metrics.cost.produce_bytes.clone()),
            replicas,
            combiner,
            metrics,
            links: RefCell::default(),
            windows_bytes,
            producer_order: ProducerOrderGuard::default(),
            failure_log: LogRateLimiter::default(),
            fetcher_reconnects: LogRateLimiter::new(FETCHER_RECONNECT_INTERVAL),
        })
    }

    /// Returns whether the clients of a topic use relays.
    pub fn is_enabled_for(&self, topic: &TopicImage) -> bool {
        relay_route::uses_relays(&self.replicas.config, &topic.name, &self.replicas.metadata().topic_config(topic))
    }

    /// Returns the leader of a partition of a topic that uses relays, if this broker is the relay of its zone.
    pub fn remote_leader(&self, key: &TopicIdPartition) -> Option<BrokerId> {
        self.replicas.with_image(|image| relay_route::remote_leader(image, key, self.replicas.config.node_id))
    }

    /// Returns the stamp for a request that this broker has just read.
    pub fn stamp(&self) -> RelayStamp {
        let metadata_index = self.replicas.metadata().index().expect("requests wait for the first image");
        RelayStamp { relay: self.replicas.config.node_id, metadata_index }
    }

    /// Returns the path to the leader for a topic's batches. `is_limited` says whether the bucket would throttle their
    /// producer.
    pub fn path(&self, config: &TopicConfig, is_limited: bool) -> ReplicationPath {
        if config.wal_adaptive {
            ReplicationPath::adaptive(config, is_limited, &self.replicas.context().uploads)
        } else {
            ReplicationPath::RemoteWalOnly
        }
    }

    /// Returns the session with `leader`, which is opened if necessary, or `None` if the leader cannot be reached or
    /// this broker is shutting down.
    pub async fn session(self: &Rc<Self>, leader: BrokerId) -> Option<Rc<RelaySession>> {
        if let Some((deadline, attempt_finished)) = self.join_attempt(leader) {
            let _ = timeout(deadline - now(), attempt_finished).await;
        }
        if self.replicas.context().lifecycle.is_shutting_down() {
            return None;
        }
        self.links.borrow().get(&leader)?.session()
    }

    /// Starts to open a session if necessary. Returns until when, and for what, the caller should wait.
    fn join_attempt(self: &Rc<Self>, leader: BrokerId) -> Option<(Instant, OneshotReceiver<()>)> {
        let mut links = self.links.borrow_mut();
        let link = links.entry(leader).or_insert_with(|| self.open(leader, OPEN_WAIT));
        if matches!(link, Link::Failed) {
            *link = self.open(leader, REOPEN_WAIT);
        }
        match link {
            Link::Opening { deadline, waiters } if now() < *deadline => {
                let (waiter, attempt_finished) = oneshot();
                waiters.push(waiter);
                Some((*deadline, attempt_finished))
            }
            _ => None,
        }
    }

    fn open(self: &Rc<Self>, leader: BrokerId, wait: Duration) -> Link {
        spawn(TaskPriority::Foreground, self.clone().run_session(leader)).detach();
        Link::Opening { deadline: now() + wait, waiters: Vec::new() }
    }

    /// Opens a session and runs it until it fails or has become idle.
    async fn run_session(self: Rc<Self>, leader: BrokerId) {
        let result = match RelaySession::open(self.clone(), leader).await {
            Ok(session) => {
                self.links.borrow_mut().insert(leader, Link::Open(Rc::downgrade(&session)));
                session.run().await
            }
            Err(error) => {
                self.reconnect_fetcher(leader);
                Err(error)
            }
        };
        let mut links = self.links.borrow_mut();
        links.remove(&leader);
        let Err(error) = result else { return };
        links.insert(leader, Link::Failed);
        links.retain(|id, link| !matches!(link, Link::Failed) || self.replicas.with_image(|image| image.is_live(*id)));
        self.metrics.relay.session_failures.increment();
        if let Some(failures) = self.failure_log.record_for(leader, 1, now().as_duration()) {
            warn!(%leader, %error, failures, "relay session failed; clients retry their pending requests");
        }
    }

    /// Returns the error for a batch that would overtake a rejected batch of its producer.
    ///
    /// The rejection no longer counts if every record before this batch is committed. That is the case if the producer
    /// has retried on another route, and this broker has since become its relay again.
    async fn check_producer_order(&self, key: TopicIdPartition, batch: Option<BatchProducer>) -> Option<ErrorCode> {
        self.producer_order.check(key, batch, now(), |_| false)?;
        let sequence = batch?.base_sequence?;
        let previous = if sequence > 0 { sequence - 1 } else { i32::MAX };
        let producer = BatchProducer { base_sequence: Some(previous), ..batch? };
        let message = |reply| ReplicaMessage::IsSequenceCommitted { key, producer, reply };
        let response = self.replicas.send_to_owner(key, message).await;
        let is_previous_committed = response.await == Some(true);
        // A later batch may have been rejected on another connection in the meantime.
        let is_committed = |rejected: BatchProducer| {
            is_previous_committed && rejected.base_sequence.is_some_and(|first| is_at_or_after(previous, first))
        };
        self.producer_order.check(key, batch, now(), is_committed)
    }

    /// Makes this broker leave the ISRs of a leader to which it can no longer connect. An older fetch connection may
    /// still work, and would keep it the route of its zone although it cannot relay anything (R36).
    fn reconnect_fetcher(&self, leader: BrokerId) {
        let is_live = self.replicas.with_image(|image| image.is_live(leader));
        if is_live && self.fetcher_reconnects.record_for(leader, 1, now().as_duration()).is_some() {
            warn!(%leader, "failed to open a relay session; reconnecting the replica fetcher to check the leader");
            self.replicas.reconnect_fetcher(leader);
        }
    }

    /// Returns the window of one session if the shard has `sessions` of them in the same role.
    fn window_bytes(&self, sessions: usize) -> usize {
        self.windows_bytes / sessions.max(1)
    }
}

impl ReplicaListener for Relay {
    /// A client that gets no response repeats its batch, which duplicates it unless the producer is idempotent.
    fn is_drained(&self) -> bool {
        !self.links.borrow().values().filter_map(Link::session).any(|session| session.has_pending_requests())
    }
}
