//! The connections of one user to the brokers.
//!
//! A broker responds to the requests of a connection in order, so each connection carries one request at a time.
//! Requests that may be slow have connections of their own, so they never delay the others.

pub(crate) mod bootstrap;
mod requests;

use std::cell::RefCell;
use std::collections::BTreeMap;
use std::rc::Rc;
use std::time::Duration;

use sakia_io::sync::semaphore::Semaphore;
use sakia_io::{TaskPriority, now, timeout};
use sakia_network::peer::{PeerAddress, PeerClient, PeerConnector, RpcError};

pub(crate) use requests::ConsoleRequest;

/// How long a page waits for a broker, unless it expects the request to be slow.
pub(crate) const CALL_TIMEOUT: Duration = Duration::from_secs(1);

/// How long a page waits for a request that the broker forwards to the controller, which may be in an election.
pub(crate) const CONTROLLER_TIMEOUT: Duration = Duration::from_secs(2);

/// Quotas and cost attribution apply to this client ID. Metadata names the true leaders to it, and never a relay.
const CLIENT_ID: &str = "sakia-console";

/// The maximum number of connections in one pool. Further requests wait, subject to their timeouts.
const CONNECTIONS_MAX: usize = 4;

const RESPONSE_BYTES_MAX: usize = 64 << 20;

/// The host and the port of a broker.
pub(crate) type Address = (String, u16);

/// The reason that a page has no response from a broker. The `Display` output can follow a colon.
#[derive(Clone, PartialEq, Eq, Debug, thiserror::Error)]
pub(crate) enum BrokerError {
    #[error("not registered with the controller")]
    NotRegistered,
    #[error("fenced by the controller")]
    Fenced,
    #[error("no response within {0:?}")]
    TimedOut(Duration),
    #[error("the connection failed ({0})")]
    Unreachable(String),
    #[error("the connection was closed, as happens during a restart, or if security.protocol is not the listener's")]
    Disconnected,
    #[error("the request or its response is malformed ({0})")]
    Malformed(String),
}

/// The connections to one broker for one kind of request.
struct ConnectionPool {
    slots: Rc<Semaphore>,
    idle: RefCell<Vec<PeerClient>>,
}

pub(crate) struct BrokerClients {
    connector: PeerConnector,
    /// The pools of each address, by whether they are for slow requests.
    pools: RefCell<BTreeMap<(Address, bool), Rc<ConnectionPool>>>,
}

impl BrokerClients {
    pub(crate) fn new(connector: PeerConnector) -> Self {
        Self { connector, pools: RefCell::default() }
    }

    pub(crate) fn connector(&self) -> &PeerConnector {
        &self.connector
    }

    /// Closes each connection once it is idle. Later requests authenticate again.
    pub(crate) fn close_connections(&self) {
        self.pools.borrow_mut().clear();
    }

    /// Closes the connections to the addresses that `is_retained` does not select.
    pub(crate) fn retain(&self, is_retained: impl Fn(&Address) -> bool) {
        self.pools.borrow_mut().retain(|(address, _), _| is_retained(address));
    }

    /// Sends a request. The wait for a connection counts against `limit`.
    pub(crate) async fn call<R: ConsoleRequest>(
        &self,
        address: &Address,
        request: &R,
        limit: Duration,
    ) -> Result<R::Response, BrokerError> {
        let deadline = now() + limit;
        let pool = self.pool(address, limit > CALL_TIMEOUT);
        let _slot = timeout(limit, pool.slots.acquire_one()).await.map_err(|_| BrokerError::TimedOut(limit))?;
        let idle = pool.idle.borrow_mut().pop();
        let client = idle.unwrap_or_else(|| self.connect(address));
        let result = client.call(request, R::VERSION, deadline - now().min(deadline)).await;
        // A client that has timed out may still complete its handshake. One that has failed would delay the next
        // request with its backoff.
        if matches!(result, Ok(_) | Err(RpcError::TimedOut { .. })) {
            pool.idle.borrow_mut().push(client);
        }
        result.map_err(|error| match error {
            RpcError::Unreachable { reason, .. } => BrokerError::Unreachable(reason),
            RpcError::Disconnected { .. } => BrokerError::Disconnected,
            RpcError::TimedOut { .. } => BrokerError::TimedOut(limit),
            RpcError::Malformed { source, .. } => BrokerError::Malformed(source.to_string()),
        })
    }

    fn pool(&self, address: &Address, is_slow: bool) -> Rc<ConnectionPool> {
        let new = || Rc::new(ConnectionPool { slots: Semaphore::new(CONNECTIONS_MAX), idle: RefCell::default() });
        self.pools.borrow_mut().entry((address.clone(), is_slow)).or_insert_with(new).clone()
    }

    fn connect(&self, (host, port): &Address) -> PeerClient {
        let address = PeerAddress {
            host: host.clone(),
            port: *port,
            client_id: CLIENT_ID.to_owned(),
            max_response_bytes: RESPONSE_BYTES_MAX,
        };
        self.connector.client(address, TaskPriority::Background)
    }
}
