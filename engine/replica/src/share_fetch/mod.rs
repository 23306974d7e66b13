//! Serves the members of share groups from the partitions that this broker leads. See docs/design/share-groups.md.
//!
//! A group has one [`sakia_coordinator::share::leader::ShareGroupLeader`] per broker, on the shard that its ID hashes
//! to. `group` runs it and carries out its commands: it `reads` the logs, loads and stores the `state`, and writes
//! `dead_letters`. A group exists here only while it has sessions or unfinished work. A `relay` also forwards requests
//! to other leaders, with each of which it has an `upstream` session.

mod dead_letters;
mod group;
mod metrics;
mod reads;
mod relay;
mod state;
mod upstream;

use std::cell::RefCell;
use std::collections::BTreeMap;
use std::rc::Rc;
use std::sync::Arc;
use std::sync::atomic::{AtomicUsize, Ordering};
use std::time::Duration;

use sakia_coordinator::StateBudget;
use sakia_coordinator::group::metadata::ClientPrincipal;
use sakia_coordinator::share::leader::{ShareRequest, ShareResponse};
use sakia_io::{LogRateLimiter, OneshotReceiver, OneshotSender, Sender, TaskPriority, maybe_yield, oneshot, spawn};
use sakia_network::response_memory::ResponseMemory;
use sakia_protocol::ids::TopicIdPartition;
use usize_cast::IntoUsize;

use self::group::LedGroup;
use crate::coordinators::share::ShareStateClient;
use crate::metrics::to_gauge_value;
use crate::partition::messages::RemoteClient;
use crate::placement::ByShard;
use crate::replica_manager::messages::ReplicaMessage;
use crate::replica_manager::{PeerPool, ReplicaManager};

pub use metrics::ShareMetrics;
pub use relay::RelayedClient;

/// A member's request, and who has sent it.
pub struct ShareCall {
    pub group_id: String,
    pub request: ShareRequest,
    /// `None` if there is no authorizer.
    pub principal: Option<ClientPrincipal>,
    /// The client to which reads from tiered storage are charged. `None` without tiered storage.
    pub remote_client: Option<Arc<RemoteClient>>,
    pub origin: ShareOrigin,
}

pub enum ShareOrigin {
    /// A member that has no relay in this broker's zone.
    Direct,
    /// A member in this broker's zone. Its metadata may name this broker as the leader of partitions that are led in
    /// another zone, and this broker relays the requests for those.
    SameZone(RelayedClient),
    /// A relay. The receiver completes when the fetch must stop waiting, because another leader has returned records.
    Relay(OneshotReceiver<()>),
}

pub struct ShareReply {
    pub response: ShareResponse,
    pub lock_duration: Duration,
}

pub struct ShareMessage {
    call: ShareCall,
    /// The first message of a connection to a shard has this, which completes when the connection closes.
    closed: Option<OneshotReceiver<()>>,
    reply: OneshotSender<ShareReply>,
}

/// The state of a client's connection. Dropping it ends the share sessions that the connection has opened.
#[derive(Default)]
pub struct ShareConnection {
    /// Has an entry for each shard that has received a request.
    shards: RefCell<BTreeMap<usize, OneshotSender<()>>>,
}

impl ShareConnection {
    /// Takes the state, for a connection that moves to another shard.
    #[must_use]
    pub fn take(&self) -> Self {
        Self { shards: RefCell::new(self.shards.take()) }
    }
}

/// The number of share sessions on all shards. It changes only when a session begins or ends.
#[derive(Clone, Default)]
pub struct ShareSessionCount(Arc<AtomicUsize>);

impl ShareSessionCount {
    fn get(&self) -> usize {
        self.0.load(Ordering::Relaxed)
    }

    /// Accounts for a group whose number of sessions has changed.
    fn replace(&self, before: usize, after: usize) {
        if after != before {
            self.0.fetch_add(after.wrapping_sub(before), Ordering::Relaxed);
        }
    }
}

/// The share groups whose IDs hash to one shard.
pub struct ShareFetchManager {
    replicas: Rc<ReplicaManager>,
    state: Rc<ShareStateClient>,
    /// The managers of all shards, by shard number.
    shards: Arc<[Sender<Box<ShareMessage>>]>,
    groups: RefCell<BTreeMap<String, Rc<LedGroup>>>,
    sessions: ShareSessionCount,
    memory: StateBudget,
    response_memory: Rc<ResponseMemory>,
    metrics: ShareMetrics,
    /// The delivered bytes that have not been added to the metrics of their partitions yet.
    delivered_bytes: RefCell<BTreeMap<TopicIdPartition, usize>>,
    dead_letter_peers: PeerPool,
    dead_letter_log: LogRateLimiter,
}

impl ShareFetchManager {
    pub fn new(
        replicas: Rc<ReplicaManager>,
        state: Rc<ShareStateClient>,
        shards: Arc<[Sender<Box<ShareMessage>>]>,
        sessions: ShareSessionCount,
        (memory, response_memory): (StateBudget, Rc<ResponseMemory>),
        metrics: ShareMetrics,
    ) -> Self {
        let client_id = format!("sakia-dead-letters-{}", replicas.config.node_id);
        Self {
            replicas,
            state,
            shards,
            groups: RefCell::default(),
            sessions,
            memory,
            response_memory,
            metrics,
            delivered_bytes: RefCell::default(),
            dead_letter_peers: PeerPool::new(client_id, TaskPriority::Background),
            dead_letter_log: LogRateLimiter::default(),
        }
    }

    /// Sends a request to the shard of its group. Returns `None` if that has stopped.
    pub async fn call(self: &Rc<Self>, connection: &ShareConnection, call: ShareCall) -> Option<ShareReply> {
        let shard = crc32c::crc32c(call.group_id.as_bytes()).into_usize() % self.shards.len();
        let mut closed = None;
        connection.shards.borrow_mut().entry(shard).or_insert_with(|| {
            let (sender, receiver) = oneshot();
            closed = Some(receiver);
            sender
        });
        let (reply, response) = oneshot();
        let message = ShareMessage { call, closed, reply };
        if shard == self.replicas.id.index() {
            self.handle(message);
        } else {
            self.shards[shard].send(Box::new(message)).await.ok()?;
        }
        response.await
    }

    /// Handles a request for a group of this shard.
    pub fn handle(self: &Rc<Self>, ShareMessage { call, closed, reply }: ShareMessage) {
        // The end of the connection may have been noticed already, so nothing would end a new session.
        if reply.is_closed() {
            return;
        }
        if let Some(closed) = closed {
            spawn(TaskPriority::Foreground, self.clone().watch_connection(call.request.connection_id, closed)).detach();
        }
        let known = self.groups.borrow().get(&call.group_id).cloned();
        let group = known.unwrap_or_else(|| {
            let group = LedGroup::start(self.clone(), call.group_id.clone());
            self.groups.borrow_mut().insert(call.group_id.clone(), group.clone());
            group
        });
        group.handle(call, reply);
    }

    fn is_full(&self) -> bool {
        self.sessions.get() >= self.replicas.config.shares.max_sessions
    }

    async fn watch_connection(self: Rc<Self>, connection_id: u64, closed: OneshotReceiver<()>) {
        closed.await;
        let groups: Vec<_> = self.groups.borrow().values().cloned().collect();
        for group in groups {
            group.on_connection_closed(connection_id);
            maybe_yield().await;
        }
    }

    /// Adds the delivered bytes to the metrics of their partitions, which do not count the reads themselves.
    pub async fn publish_metrics(&self) {
        if self.replicas.id.index() == 0 {
            self.metrics.sessions.set(to_gauge_value(self.sessions.get()));
            self.metrics.session_limit.record(self.sessions.get(), self.replicas.config.shares.max_sessions);
        }
        let mut by_shard = ByShard::default();
        for (key, bytes) in self.delivered_bytes.take() {
            by_shard.push(self.replicas.placement.owner(&key), (key, bytes));
        }
        for (shard, delivered) in by_shard.take() {
            self.replicas.deliver(shard, ReplicaMessage::CountConsumed(delivered)).await;
        }
    }
}
