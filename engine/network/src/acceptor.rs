//! Accepts connections, enforces the connection quotas, and authenticates and serves each one in its own task.

use std::cell::{Cell, RefCell};
use std::collections::BTreeMap;
use std::rc::Rc;
use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering};
use std::time::Duration;

use sakia_io::{Listener, Stream, TaskPriority, now, sleep, spawn, yield_now};
use sakia_security::Principal;
use tracing::warn;

use crate::authentication;
use crate::close_log::CloseLog;
use crate::connection::{
    CloseReason, Connection, ConnectionLimits, DetachedConnection, ListenerInfo, RequestHandler, serve,
};
use crate::connection_quotas::{ConnectionPermit, ConnectionPolicy, ConnectionQuotas, ConnectionRejection};
use crate::metrics::ConnectionMetrics;
use crate::request_memory::RequestMemory;
use crate::tls::HandshakeError;
use crate::transport::Transport;
use crate::unauthenticated::{Attempt, UnauthenticatedConnections};

/// The delay after a failed accept, which keeps a persistent error from occupying the shard.
const ACCEPT_BACKOFF: Duration = Duration::from_millis(20);

/// The maximum number of throttled connections that one shard holds open. Further ones are closed without a delay.
const DELAYED_CLOSES_MAX: usize = 64;

/// The limits and the process-wide state of an [`Acceptor`].
pub struct AcceptorConfig {
    pub limits: ConnectionLimits,
    /// The memory budget for the requests of all shards.
    pub request_memory: RequestMemory,
    /// Returns the current limits on the number and the rate of connections.
    pub connection_policy: Box<dyn Fn() -> ConnectionPolicy>,
    /// The connection counts and rates of all shards.
    pub connection_quotas: ConnectionQuotas,
    /// The ID of the next connection on any shard. A later connection always has a greater ID.
    pub next_connection_id: Arc<AtomicU64>,
    /// The connection metrics, if the process exports them.
    pub metrics: Option<ConnectionMetrics>,
}

/// Serves the listeners of one shard with one request handler.
pub struct Acceptor<H> {
    handler: Rc<H>,
    config: AcceptorConfig,
    close_log: Rc<CloseLog>,
    delayed_closes: Cell<usize>,
    /// The connections that are authenticating, by the name of their listener.
    unauthenticated: RefCell<BTreeMap<String, Rc<UnauthenticatedConnections>>>,
}

impl<H: RequestHandler> Acceptor<H> {
    /// Creates an acceptor. Spawn [`Self::run`] for each listener.
    pub fn new(handler: Rc<H>, config: AcceptorConfig) -> Rc<Self> {
        Rc::new(Self {
            handler,
            config,
            close_log: Rc::default(),
            delayed_closes: Cell::new(0),
            unauthenticated: RefCell::default(),
        })
    }

    /// Accepts connections until the future is dropped. Dropping it does not close the connections that are open.
    pub async fn run(self: Rc<Self>, listener: Listener, info: ListenerInfo) {
        let info = Rc::new(info);
        let unauthenticated = UnauthenticatedConnections::new(self.config.limits.authentication_timeout);
        self.unauthenticated.borrow_mut().entry(info.name.clone()).or_insert(unauthenticated);
        loop {
            match listener.accept().await {
                Ok((stream, _)) => self.admit(stream, info.clone()).await,
                Err(error) => {
                    warn!(address = %listener.local_addr(), %error, "failed to accept a connection");
                    sleep(ACCEPT_BACKOFF).await;
                }
            }
        }
    }

    /// Serves the connection if the connection quotas allow it, and closes it otherwise.
    async fn admit(self: &Rc<Self>, stream: Stream, listener: Rc<ListenerInfo>) {
        let policy = (self.config.connection_policy)();
        let admitted = loop {
            let address = stream.peer().ip();
            match self.config.connection_quotas.admit(&policy, &listener.name, address, now().as_duration()) {
                // The evicted connection releases its permit when its task runs.
                Err(rejection) if self.evict_for(rejection, &policy, &listener.name) => yield_now().await,
                admitted => break admitted,
            }
        };
        match admitted {
            Ok((permit, delay)) => {
                if !delay.is_zero() {
                    sleep(delay).await;
                }
                self.spawn_connection(stream, listener, permit);
            }
            Err(rejection) => {
                self.close_log.warn(stream.peer(), &rejection.to_string());
                match rejection {
                    ConnectionRejection::NodeFull | ConnectionRejection::ListenerFull => {
                        // Any peer can fill the limit, and one that counts as reached would degrade the health.
                        self.config.connection_quotas.gauge().record(99, 100);
                    }
                    ConnectionRejection::AddressFull(_) => {}
                    ConnectionRejection::AddressThrottled(delay) => self.close_after(stream, delay),
                }
            }
        }
    }

    /// Evicts an unauthenticated connection that counts towards the limit that has rejected a new one on `listener`.
    /// Peers without credentials could otherwise take all connections. Returns `false` if this shard has none.
    fn evict_for(&self, rejection: ConnectionRejection, policy: &ConnectionPolicy, listener: &str) -> bool {
        let is_eligible = |other: &str| match rejection {
            ConnectionRejection::NodeFull => other == listener || !policy.is_protected(other),
            ConnectionRejection::ListenerFull => other == listener,
            ConnectionRejection::AddressFull(_) | ConnectionRejection::AddressThrottled(_) => false,
        };
        let listeners = self.unauthenticated.borrow();
        let eligible = listeners.iter().filter(|(name, _)| is_eligible(name)).map(|(_, connections)| connections);
        eligible.max_by_key(|connections| connections.count()).is_some_and(|connections| connections.evict_one())
    }

    fn close_after(self: &Rc<Self>, stream: Stream, delay: Duration) {
        if self.delayed_closes.get() >= DELAYED_CLOSES_MAX {
            return;
        }
        self.delayed_closes.set(self.delayed_closes.get() + 1);
        let acceptor = self.clone();
        spawn(TaskPriority::Background, async move {
            sleep(delay).await;
            drop(stream);
            acceptor.delayed_closes.set(acceptor.delayed_closes.get() - 1);
        })
        .detach();
    }

    fn spawn_connection(self: &Rc<Self>, stream: Stream, listener: Rc<ListenerInfo>, permit: ConnectionPermit) {
        if let Some(metrics) = &self.config.metrics {
            metrics.record_opened();
        }
        let connection_id = self.config.next_connection_id.fetch_add(1, Ordering::Relaxed);
        let acceptor = self.clone();
        spawn(TaskPriority::Foreground, async move {
            match acceptor.establish(stream, listener, connection_id).await {
                // The box keeps the state of a served connection out of those that are authenticating.
                Some(connection) => Box::pin(acceptor.serve(connection, Default::default(), permit)).await,
                None => acceptor.config.metrics.iter().for_each(ConnectionMetrics::record_closed),
            }
        })
        .detach();
    }

    /// Continues to serve a connection that the handler of another shard has passed on.
    pub fn attach(self: &Rc<Self>, connection: DetachedConnection, state: H::ConnectionState) {
        let Some((connection, permit)) = connection.attach(self.config.limits) else { return };
        self.config.metrics.iter().for_each(ConnectionMetrics::record_attached);
        let acceptor = self.clone();
        spawn(TaskPriority::Foreground, async move { acceptor.serve(connection, state, permit).await }).detach();
    }

    /// Serves a connection until it is closed or moves to another shard.
    async fn serve(&self, connection: Connection, state: H::ConnectionState, permit: ConnectionPermit) {
        let Self { handler, config, close_log, .. } = self;
        let Some(shard) = serve(&connection, &state, handler, &config.request_memory, close_log).await else {
            return config.metrics.iter().for_each(ConnectionMetrics::record_closed);
        };
        config.metrics.iter().for_each(ConnectionMetrics::record_detached);
        handler.move_connection(shard, DetachedConnection::detach(connection, permit), state).await;
    }

    /// Returns the connection once its client has authenticated. A failure is logged and counted.
    async fn establish(&self, stream: Stream, listener: Rc<ListenerInfo>, id: u64) -> Option<Connection> {
        if !listener.is_secured() {
            let transport = Transport::plain(stream);
            return Some(Connection::new(transport, Principal::anonymous(), listener, id, self.config.limits));
        }
        let peer = stream.peer();
        let attempt = self.unauthenticated.borrow()[&listener.name].register(peer.ip(), id);
        // The box frees the state of the authentication before the connection is served.
        let authentication = Box::pin(self.authenticate(stream, listener.clone(), id, &attempt));
        let cause = match attempt.run(authentication).await {
            Ok(Ok(connection)) => {
                listener.metrics.iter().for_each(|metrics| metrics.successes.increment());
                // Any peer can time out at will, so only successes count, and none of them reaches the limit.
                listener.timeout_usage.record(attempt.timeout_usage_percent().min(99), 100);
                return Some(connection);
            }
            Ok(Err(CloseReason::Disconnected)) => return None,
            Ok(Err(CloseReason::Rejected(cause))) => cause,
            Err(reason) => reason.to_string(),
        };
        listener.metrics.iter().for_each(|metrics| metrics.failures.increment());
        self.close_log.warn(peer, &format!("authentication failed on listener {}: {cause}", listener.name));
        None
    }

    /// Performs the steps that the listener's security protocol requires. The future may be dropped at any time.
    async fn authenticate(
        &self,
        stream: Stream,
        listener: Rc<ListenerInfo>,
        id: u64,
        attempt: &Attempt,
    ) -> Result<Connection, CloseReason> {
        let (transport, principal) = match &listener.tls {
            Some(tls) => tls.accept(stream, attempt).await?,
            None => (Transport::plain(stream), Principal::anonymous()),
        };
        let mut connection = Connection::new(transport, principal, listener.clone(), id, self.config.limits);
        if let Some(sasl) = &listener.sasl {
            Box::pin(authentication::authenticate(sasl, &mut connection, &*self.handler, attempt)).await?;
        }
        Ok(connection)
    }
}

impl From<HandshakeError> for CloseReason {
    fn from(error: HandshakeError) -> Self {
        match error {
            HandshakeError::Disconnected => Self::Disconnected,
            error => Self::Rejected(error.to_string()),
        }
    }
}
