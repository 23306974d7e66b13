//! Sends the requests of pages to brokers, inside a ConsoleEnvelope that names the user.
//!
//! A broker responds to the requests of a connection in order, so each connection carries one request at a time.
//! Requests that may be slow have connections of their own, so they never delay the others.

mod requests;

use std::cell::RefCell;
use std::collections::BTreeMap;
use std::rc::Rc;
use std::time::Duration;

use sakia_config::{BrokerConfig, ProcessRole};
use sakia_io::sync::semaphore::Semaphore;
use sakia_io::{TaskPriority, now, timeout};
use sakia_metadata::Image;
use sakia_metadata::image::{BrokerState, Listener, SecurityProtocol};
use sakia_network::forwarded_client::ForwardedClient;
use sakia_network::node_security::NodeSecurity;
use sakia_network::peer::{PeerAddress, PeerClient, PeerConnector, RpcError};
use sakia_protocol::api::error::ErrorCode;
use sakia_protocol::client::decode_any_response;
use sakia_protocol::codec::WireError;
use sakia_protocol::header::{LENGTH_BYTES, RequestHeader, encode_request};
use sakia_protocol::ids::BrokerId;
use sakia_protocol::messages::console_envelope::ConsoleEnvelopeRequest;

pub(crate) use requests::ConsoleRequest;

/// How long a page waits for a broker, unless it expects the request to be slow.
pub(crate) const CALL_TIMEOUT: Duration = Duration::from_secs(1);

/// The client ID of the console's requests, to which quotas and cost attribution apply.
const CLIENT_ID: &str = "sakia-console";

/// The maximum number of connections in one pool. Further requests wait, subject to their timeouts.
const CONNECTIONS_MAX: usize = 4;

const RESPONSE_BYTES_MAX: usize = 64 << 20;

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
    #[error("the connection was closed, as happens during a restart")]
    Disconnected,
    #[error("listener {0} is not advertised; check inter.broker.listener.name")]
    NoListener(String),
    #[error(
        "this controller has no credentials for the inter-broker listener, which uses {0}; open the console of a \
         broker, or give the controller listener the same protocol in listener.security.protocol.map"
    )]
    NoCredentials(&'static str),
    #[error("the principal of this node lacks the ClusterAction permission; add it to super.users")]
    NodeNotAuthorized,
    #[error("only one of the two nodes has an authorizer; set authorizer.class.name on all nodes")]
    AuthorizerMismatch,
    #[error("the request was rejected with {0}")]
    Rejected(ErrorCode),
    #[error("the request or its response is malformed ({0})")]
    Malformed(String),
}

impl From<WireError> for BrokerError {
    fn from(error: WireError) -> Self {
        Self::Malformed(error.to_string())
    }
}

/// The listener through which the console reaches a broker.
#[derive(Clone, PartialEq, Eq)]
pub(crate) struct Endpoint {
    broker: BrokerId,
    listener: Listener,
}

/// The connections to one broker for one kind of request.
struct ConnectionPool {
    endpoint: Endpoint,
    slots: Rc<Semaphore>,
    idle: RefCell<Vec<PeerClient>>,
}

/// The connections of the console to all brokers.
pub(crate) struct BrokerClients {
    /// The inter-broker listener of this node, or `None` if it is only a controller.
    listener_name: Option<String>,
    /// The credentials of this node, and the security protocol that they are for.
    connector: PeerConnector,
    protocol: SecurityProtocol,
    /// The pools of the registered brokers, by whether they are for slow requests.
    pools: RefCell<BTreeMap<(BrokerId, bool), Rc<ConnectionPool>>>,
}

impl BrokerClients {
    /// A node that is only a controller has no settings for the inter-broker listener. It uses those with which it
    /// connects to other controllers.
    pub(crate) fn new(config: &BrokerConfig, security: &NodeSecurity) -> Self {
        let (listener_name, connector, settings) = if config.has_role(ProcessRole::Broker) {
            (Some(&config.inter_broker_listener), security.inter_broker(), &config.security.inter_broker)
        } else {
            (None, security.controller(), &config.security.controller)
        };
        Self {
            listener_name: listener_name.cloned(),
            connector: connector.clone(),
            protocol: settings.protocol(),
            pools: RefCell::default(),
        }
    }

    /// Looks up the endpoint of a broker, and closes the connections to brokers that have been unregistered.
    pub(crate) fn locate(&self, image: &Image, broker: BrokerId) -> Result<Endpoint, BrokerError> {
        self.pools.borrow_mut().retain(|(id, _), _| image.brokers.contains_key(id));
        let registration = image.brokers.get(&broker).ok_or(BrokerError::NotRegistered)?;
        if registration.state == BrokerState::Fenced {
            return Err(BrokerError::Fenced);
        }
        // A broker registers its inter-broker listener first.
        let name = self.listener_name.as_ref();
        let listener = registration.listeners.iter().find(|listener| name.is_none_or(|name| listener.name == *name));
        let listener = listener.ok_or_else(|| BrokerError::NoListener(name.cloned().unwrap_or_default()))?;
        if name.is_none() && ![SecurityProtocol::Plaintext, self.protocol].contains(&listener.protocol) {
            return Err(BrokerError::NoCredentials(listener.protocol.name()));
        }
        Ok(Endpoint { broker, listener: listener.clone() })
    }

    /// Sends a request in the name of `user`. The wait for a connection counts against `limit`.
    pub(crate) async fn call<R: ConsoleRequest>(
        &self,
        endpoint: Endpoint,
        user: &ForwardedClient,
        request: &R,
        limit: Duration,
    ) -> Result<R::Response, BrokerError> {
        let envelope = wrap(user, request)?;
        let deadline = now() + limit;
        let pool = self.pool(endpoint, limit > CALL_TIMEOUT);
        let _slot = timeout(limit, pool.slots.acquire_one()).await.map_err(|_| BrokerError::TimedOut(limit))?;
        let idle = pool.idle.borrow_mut().pop();
        let client = idle.unwrap_or_else(|| self.connect(&pool.endpoint.listener));
        let result = client.call(&envelope, 0, deadline - now().min(deadline)).await;
        // A client that has timed out may still complete its handshake. One that has failed would delay the next
        // request with its backoff.
        if matches!(result, Ok(_) | Err(RpcError::TimedOut { .. })) {
            pool.idle.borrow_mut().push(client);
        }
        let response = result.map_err(|error| match error {
            RpcError::Unreachable { reason, .. } => BrokerError::Unreachable(reason),
            RpcError::Disconnected { .. } => BrokerError::Disconnected,
            RpcError::TimedOut { .. } => BrokerError::TimedOut(limit),
            RpcError::Malformed { source, .. } => source.into(),
        })?;
        match ErrorCode::from_wire(response.error_code) {
            ErrorCode::None => {
                Ok(decode_any_response(&response.response_data.unwrap_or_default(), R::KEY, R::VERSION)?)
            }
            ErrorCode::ClusterAuthorizationFailed => Err(BrokerError::NodeNotAuthorized),
            ErrorCode::SecurityDisabled => Err(BrokerError::AuthorizerMismatch),
            other => Err(BrokerError::Rejected(other)),
        }
    }

    /// Returns the pool for an endpoint, which replaces that of the broker's previous address.
    fn pool(&self, endpoint: Endpoint, is_slow: bool) -> Rc<ConnectionPool> {
        let key = (endpoint.broker, is_slow);
        let mut pools = self.pools.borrow_mut();
        if let Some(pool) = pools.get(&key).filter(|pool| pool.endpoint == endpoint) {
            return pool.clone();
        }
        let pool = ConnectionPool { endpoint, slots: Semaphore::new(CONNECTIONS_MAX), idle: RefCell::default() };
        let pool = Rc::new(pool);
        pools.insert(key, pool.clone());
        pool
    }

    fn connect(&self, listener: &Listener) -> PeerClient {
        let address = PeerAddress {
            host: listener.host.clone(),
            port: listener.port,
            client_id: CLIENT_ID.to_owned(),
            max_response_bytes: RESPONSE_BYTES_MAX,
        };
        if self.listener_name.is_none() && listener.protocol == SecurityProtocol::Plaintext {
            PeerClient::new(address, TaskPriority::Background)
        } else {
            self.connector.client(address, TaskPriority::Background)
        }
    }
}

fn wrap<R: ConsoleRequest>(user: &ForwardedClient, request: &R) -> Result<ConsoleEnvelopeRequest, WireError> {
    let client_id = Some(CLIENT_ID.into());
    let header = RequestHeader { api_key: R::KEY, api_version: R::VERSION, correlation_id: 0, client_id };
    let envelope = user.wrap(encode_request(&header, request)?.slice(LENGTH_BYTES..))?;
    Ok(ConsoleEnvelopeRequest {
        request_data: envelope.request_data,
        request_principal: envelope.request_principal.unwrap_or_default(),
        client_host_address: envelope.client_host_address,
    })
}
