//! The broker's connections to the controller quorum.
//!
//! All requests go to one controller. The client fails over to the next voter when that controller is unreachable or
//! responds with NOT_CONTROLLER. With a single voter there is no failover, and the connections' own reconnect backoff
//! paces the retries.
//!
//! The voters come from the metadata image. The configured addresses are used until the image lists voters, and
//! whenever none of those is reachable. If no known controller is active, the client asks one of them for the leader.

use std::cell::{Cell, RefCell};
use std::rc::Rc;
use std::time::Duration;

use bytes::Bytes;
use sakia_config::{BrokerConfig, ControllerAddress};
use sakia_controller::server::ENDPOINT_CONTROLLERS;
use sakia_io::sync::select::{Either, either};
use sakia_io::sync::semaphore::Semaphore;
use sakia_io::{Signal, TaskPriority, blocking, now};
use sakia_metadata::Image;
use sakia_metadata::image::Listener;
use sakia_network::forwarded_client::ForwardedClient;
use sakia_network::peer::{PeerAddress, PeerClient, PeerConnector, RpcError};
use sakia_protocol::api::error::ErrorCode;
use sakia_protocol::api::{ApiKey, Request};
use sakia_protocol::codec::{Decode, Reader, decode_exact};
use sakia_protocol::header::{LENGTH_BYTES, decode_response_header};
use sakia_protocol::ids::{BrokerId, MetadataIndex};
use sakia_protocol::messages::add_raft_voter::AddRaftVoterResponse;
use sakia_protocol::messages::allocate_producer_ids::AllocateProducerIdsResponse;
use sakia_protocol::messages::alter_client_quotas::AlterClientQuotasResponse;
use sakia_protocol::messages::alter_configs::AlterConfigsResponse;
use sakia_protocol::messages::alter_partition::AlterPartitionResponse;
use sakia_protocol::messages::alter_partition_reassignments::AlterPartitionReassignmentsResponse;
use sakia_protocol::messages::alter_user_scram_credentials::AlterUserScramCredentialsResponse;
use sakia_protocol::messages::broker_heartbeat::BrokerHeartbeatResponse;
use sakia_protocol::messages::broker_registration::BrokerRegistrationResponse;
use sakia_protocol::messages::create_acls::CreateAclsResponse;
use sakia_protocol::messages::create_partitions::CreatePartitionsResponse;
use sakia_protocol::messages::create_topics::CreateTopicsResponse;
use sakia_protocol::messages::delete_acls::DeleteAclsResponse;
use sakia_protocol::messages::delete_topics::DeleteTopicsResponse;
use sakia_protocol::messages::describe_cluster::DescribeClusterRequest;
use sakia_protocol::messages::describe_quorum::DescribeQuorumResponse;
use sakia_protocol::messages::elect_leaders::ElectLeadersResponse;
use sakia_protocol::messages::envelope::EnvelopeResponse;
use sakia_protocol::messages::incremental_alter_configs::IncrementalAlterConfigsResponse;
use sakia_protocol::messages::list_partition_reassignments::ListPartitionReassignmentsResponse;
use sakia_protocol::messages::metadata_stream::MetadataStreamResponse;
use sakia_protocol::messages::open_wal_epoch::OpenWalEpochResponse;
use sakia_protocol::messages::remove_raft_voter::RemoveRaftVoterResponse;
use sakia_protocol::messages::stream_floor::StreamFloorResponse;
use sakia_protocol::messages::unregister_broker::UnregisterBrokerResponse;
use sakia_protocol::messages::update_features::UpdateFeaturesResponse;

/// The delay before a request is sent to all controllers again after none of them was active.
pub(super) const NOT_CONTROLLER_RETRY_DELAY: Duration = Duration::from_millis(100);

/// The maximum delay before a retry while some controllers have not been tried yet.
const FAILOVER_RETRY_DELAY: Duration = Duration::from_millis(50);

/// The timeout for asking an inactive controller for the leader.
const DISCOVERY_TIMEOUT: Duration = Duration::from_millis(250);

/// The maximum size of a response to one of the broker's own requests. A larger response closes the connection.
const RESPONSE_BYTES_MAX: usize = 64 << 20;

/// The maximum size of a response with metadata or for a client. The image of a cluster with the highest possible
/// `max.partitions` takes up to about 650 MB.
const LARGE_RESPONSE_BYTES_MAX: usize = 1 << 30;

/// A larger response for a client is inspected on the blocking pool, so that it does not delay heartbeats.
const INLINE_RESPONSE_BYTES_MAX: usize = 256 << 10;

/// The maximum number of admin requests that a broker has in flight to one controller. Further ones wait.
const ADMIN_CONNECTIONS_MAX: usize = 8;

/// Selects one of the connections to a controller. Requests on different channels do not delay each other.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub(super) enum Channel {
    /// Registration and heartbeats.
    Heartbeat,
    /// The long poll for metadata.
    Metadata,
    /// Admin requests, most of them on behalf of clients. Each has a connection to itself while it is in flight.
    Admin,
    /// The broker's own requests, such as AlterPartition.
    Internal,
}

struct ControllerConnections {
    address: ControllerAddress,
    heartbeat: PeerClient,
    metadata: PeerClient,
    internal: PeerClient,
    /// Asks for the leader. Its short timeout closes the connection, so no other request may share it.
    discovery: PeerClient,
    connect_admin: Box<dyn Fn() -> PeerClient>,
    idle_admin: RefCell<Vec<PeerClient>>,
    admin_permits: Rc<Semaphore>,
}

impl ControllerConnections {
    fn new(connector: &PeerConnector, broker: BrokerId, address: ControllerAddress) -> Self {
        let peer = |response_bytes_max| connect(connector, broker, &address, response_bytes_max);
        let admin_connector = connector.clone();
        let admin_address = address.clone();
        let connect_admin = move || connect(&admin_connector, broker, &admin_address, LARGE_RESPONSE_BYTES_MAX);
        Self {
            heartbeat: peer(RESPONSE_BYTES_MAX),
            metadata: peer(LARGE_RESPONSE_BYTES_MAX),
            internal: peer(RESPONSE_BYTES_MAX),
            discovery: peer(RESPONSE_BYTES_MAX),
            connect_admin: Box::new(connect_admin),
            idle_admin: RefCell::default(),
            admin_permits: Semaphore::new(ADMIN_CONNECTIONS_MAX),
            address,
        }
    }

    async fn call<R: Request>(
        &self,
        channel: Channel,
        request: &R,
        version: i16,
        timeout: Duration,
    ) -> Result<R::Response, RpcError> {
        let peer = match channel {
            Channel::Heartbeat => &self.heartbeat,
            Channel::Metadata => &self.metadata,
            Channel::Internal => &self.internal,
            Channel::Admin => return self.call_admin(request, version, timeout).await,
        };
        peer.call(request, version, timeout).await
    }

    /// Sends an admin request on a connection that no other request is using. On a shared connection, a slow request
    /// would delay all later responses, and one that times out would fail all others.
    async fn call_admin<R: Request>(
        &self,
        request: &R,
        version: i16,
        limit: Duration,
    ) -> Result<R::Response, RpcError> {
        let deadline = now() + limit;
        let Ok(_permit) = sakia_io::timeout(limit, self.admin_permits.acquire_one()).await else {
            let ControllerAddress { host, port } = self.address.clone();
            return Err(RpcError::TimedOut { host, port, limit });
        };
        let peer = self.idle_admin.borrow_mut().pop().unwrap_or_else(&self.connect_admin);
        let result = peer.call(request, version, deadline - now()).await;
        match &result {
            // The controller may have crashed, in which case the idle connections are broken too.
            Err(RpcError::Disconnected { .. } | RpcError::TimedOut { .. }) => self.idle_admin.borrow_mut().clear(),
            _ => self.idle_admin.borrow_mut().push(peer),
        }
        result
    }
}

/// The controller that requests are sent to.
#[derive(Clone)]
struct SelectedController {
    connections: Rc<ControllerConnections>,
    /// Raised when the client fails over to another controller. It stays raised.
    deselected: Signal,
    /// Like `deselected`, but raised only if a heartbeat has timed out. After a refused or closed connection, other
    /// requests fail by themselves, with an error that shows whether they were sent.
    unresponsive: Signal,
}

impl SelectedController {
    fn new(connections: Rc<ControllerConnections>) -> Self {
        Self { connections, deselected: Signal::new(), unresponsive: Signal::new() }
    }

    /// Waits for `call`, or fails with [`RpcError::Disconnected`] as soon as `signal` is raised.
    async fn abort_on<T>(
        &self,
        signal: &Signal,
        call: impl Future<Output = Result<T, RpcError>>,
    ) -> Result<T, RpcError> {
        match either(call, signal.wait()).await {
            Either::Left(result) => result,
            Either::Right(()) => {
                // Waiting clears the signal, so raise it again for the other requests in flight.
                signal.raise();
                let ControllerAddress { host, port } = self.connections.address.clone();
                Err(RpcError::Disconnected { host, port })
            }
        }
    }
}

fn connect(
    connector: &PeerConnector,
    broker: BrokerId,
    address: &ControllerAddress,
    max_response_bytes: usize,
) -> PeerClient {
    let ControllerAddress { host, port } = address.clone();
    let client_id = format!("broker-{broker}");
    connector.client(PeerAddress { host, port, client_id, max_response_bytes }, TaskPriority::Foreground)
}

/// Sends requests to the active controller.
pub(super) struct ControllerClient {
    broker: BrokerId,
    connector: PeerConnector,
    configured: Vec<Rc<ControllerConnections>>,
    /// The voters in the latest image.
    voters: RefCell<Vec<Rc<ControllerConnections>>>,
    /// The cluster ID in the latest image, or empty before the first one.
    cluster_id: RefCell<String>,
    selected: RefCell<SelectedController>,
    /// The number of failovers since the last request that did not cause one.
    failovers: Cell<usize>,
    /// The number of failovers since the last response from any controller.
    unanswered: Cell<usize>,
}

impl ControllerClient {
    pub(super) fn new(config: &BrokerConfig, connector: PeerConnector) -> Self {
        let mut configured: Vec<Rc<ControllerConnections>> = Vec::new();
        for address in config.quorum.addresses() {
            if configured.iter().all(|known| known.address != *address) {
                configured.push(Rc::new(ControllerConnections::new(&connector, config.node_id, address.clone())));
            }
        }
        let connections = configured.first().expect("a valid config has at least one controller").clone();
        Self {
            broker: config.node_id,
            connector,
            configured,
            voters: RefCell::default(),
            cluster_id: RefCell::default(),
            selected: RefCell::new(SelectedController::new(connections)),
            failovers: Cell::new(0),
            unanswered: Cell::new(0),
        }
    }

    /// Adopts the voters in `image`. The selected controller stays in use for as long as it is active.
    pub(super) fn update_voters(&self, image: &Image) {
        let addresses = image.voters.values().map(|it| ControllerAddress { host: it.host.clone(), port: it.port });
        let voters: Vec<_> = addresses.map(|address| self.connections_to(address)).collect();
        self.voters.replace(voters);
        self.cluster_id.borrow_mut().clone_from(&image.cluster_id);
    }

    /// Returns the existing connections to `address`, or new ones.
    fn connections_to(&self, address: ControllerAddress) -> Rc<ControllerConnections> {
        let voters = self.voters.borrow();
        let selected = self.selected.borrow();
        let mut known = voters.iter().chain(&self.configured).chain([&selected.connections]);
        let existing = known.find(|known| known.address == address).cloned();
        existing.unwrap_or_else(|| Rc::new(ControllerConnections::new(&self.connector, self.broker, address)))
    }

    /// Returns the controllers to try in turn. The configured addresses may belong to machines that no longer exist,
    /// and waiting for those during an election could cost the broker its session.
    fn candidates(&self) -> Vec<Rc<ControllerConnections>> {
        let mut candidates = self.voters.borrow().clone();
        if self.unanswered.get() >= candidates.len() {
            let is_voter = |it: &Rc<_>| self.voters.borrow().iter().any(|voter| Rc::ptr_eq(voter, it));
            candidates.extend(self.configured.iter().filter(|it| !is_voter(it)).cloned());
        }
        candidates
    }

    /// Fails over from a controller that is active in another cluster. Returns `false` if there is no other to try.
    ///
    /// A voter that has lost its disk may have founded that cluster, while the rest of the quorum is intact.
    pub(super) fn skip_foreign_controller(&self) -> bool {
        let has_others = self.voters.borrow().len() > 1;
        let selected = self.selected.borrow().clone();
        self.maybe_fail_over(&selected, Channel::Heartbeat, Ok(true));
        has_others
    }

    /// Asks an inactive controller for the leader, and selects the leader if this client would not otherwise try it.
    async fn discover_leader(&self, asked: &ControllerConnections) -> Option<()> {
        let request = DescribeClusterRequest { endpoint_type: ENDPOINT_CONTROLLERS, ..Default::default() };
        let response = asked.discovery.call(&request, 1, DISCOVERY_TIMEOUT).await.ok()?;
        let leader = response.brokers.into_iter().find(|node| node.broker_id == response.controller_id)?;
        let leader = self.connections_to(ControllerAddress { host: leader.host, port: leader.port.try_into().ok()? });
        let is_own_cluster = ["", &response.cluster_id].contains(&self.cluster_id.borrow().as_str());
        let is_new = self.candidates().iter().all(|candidate| !Rc::ptr_eq(candidate, &leader));
        if !is_own_cluster || !is_new {
            return None;
        }
        self.select(leader);
        Some(())
    }

    fn select(&self, connections: Rc<ControllerConnections>) {
        self.selected.replace(SelectedController::new(connections)).deselected.raise();
    }

    /// Sends a request to the selected controller. If that controller is inactive or unreachable, selects the next one
    /// for later requests. The request itself is not retried.
    ///
    /// # Errors
    /// Any error of [`PeerClient::call`]. [`RpcError::Disconnected`] is also returned if another request causes a
    /// failover, because the previous controller may never respond.
    pub(super) async fn call<R>(
        &self,
        channel: Channel,
        request: &R,
        version: i16,
        timeout: Duration,
    ) -> Result<R::Response, RpcError>
    where
        R: Request,
        R::Response: ControllerResponse,
    {
        let selected = self.selected.borrow().clone();
        let call = selected.connections.call(channel, request, version, timeout);
        let result = selected.abort_on(&selected.deselected, call).await;
        let is_not_controller = result.as_ref().map(ControllerResponse::is_not_controller);
        self.maybe_fail_over(&selected, channel, is_not_controller);
        let is_refused = channel == Channel::Heartbeat && matches!(is_not_controller, Ok(true));
        if is_refused && self.failovers.get() >= self.candidates().len() {
            self.discover_leader(&selected.connections).await;
        }
        result
    }

    /// Sends an admin request to one voter, whether or not it is active.
    pub(super) async fn call_voter<R: Request>(
        &self,
        voter: &Listener,
        request: &R,
        version: i16,
        timeout: Duration,
    ) -> Result<R::Response, RpcError> {
        let connections = self.connections_to(ControllerAddress { host: voter.host.clone(), port: voter.port });
        connections.call(Channel::Admin, request, version, timeout).await
    }

    /// Forwards a client's request frame to the selected controller in an Envelope.
    ///
    /// # Errors
    /// The same as for [`Self::call`], but a failover aborts the request only if the controller is unresponsive.
    pub(super) async fn forward(
        &self,
        request: Bytes,
        client: &ForwardedClient,
        timeout: Duration,
    ) -> Result<ForwardOutcome, RpcError> {
        let selected = self.selected.borrow().clone();
        let connections = &selected.connections;
        let prefix = request.first_chunk::<4>().copied().unwrap_or_default();
        let exchange = async {
            match client.wrap(request.clone()) {
                Ok(envelope) => connections.call_admin(&envelope, 0, timeout).await.map(ForwardOutcome::from_envelope),
                Err(_) => Ok(ForwardOutcome::Rejected(ErrorCode::PrincipalDeserializationFailure)),
            }
        };
        // A client's request cannot be repeated once its outcome is unknown. It therefore outlasts the rejections of
        // other requests during an election, which this controller may still win.
        let result = selected.abort_on(&selected.unresponsive, exchange).await;
        let is_not_controller = match &result {
            Ok(ForwardOutcome::Response { frame, .. }) => {
                let is_large = frame.len() > INLINE_RESPONSE_BYTES_MAX;
                let frame = frame.clone();
                let inspect = move || is_not_controller_frame(prefix, &frame).unwrap_or(false);
                Ok(if is_large { blocking(inspect).await } else { inspect() })
            }
            Ok(ForwardOutcome::NotController) => Ok(true),
            Ok(ForwardOutcome::Rejected(_)) => Ok(false),
            Err(error) => Err(error),
        };
        self.maybe_fail_over(&selected, Channel::Admin, is_not_controller);
        let should_retry = matches!(is_not_controller, Ok(true)) && selected.deselected.is_raised();
        if should_retry { Ok(ForwardOutcome::NotController) } else { result }
    }

    /// Returns the delay before the next attempt: `default`, or less while some controllers have not been tried yet.
    pub(super) fn retry_delay(&self, default: Duration) -> Duration {
        let has_tried_all = self.failovers.get().is_multiple_of(self.candidates().len());
        if has_tried_all { default } else { default.min(FAILOVER_RETRY_DELAY) }
    }

    fn maybe_fail_over(&self, used: &SelectedController, channel: Channel, is_not_controller: Result<bool, &RpcError>) {
        let should_fail_over = match is_not_controller {
            Ok(is_not_controller) => is_not_controller,
            Err(RpcError::Unreachable { .. } | RpcError::Disconnected { .. }) => true,
            // Requests on the other channels can be slow even if the controller is healthy.
            Err(RpcError::TimedOut { .. }) => channel == Channel::Heartbeat,
            Err(RpcError::Malformed { .. }) => false,
        };
        if is_not_controller.is_ok() {
            self.unanswered.set(0);
        }
        if !should_fail_over {
            self.failovers.set(0);
        } else if Rc::ptr_eq(&used.connections, &self.selected.borrow().connections) && !used.deselected.is_raised() {
            self.failovers.set(self.failovers.get() + 1);
            self.unanswered.set(self.unanswered.get() + usize::from(is_not_controller.is_err()));
            let candidates = self.candidates();
            let position = candidates.iter().position(|candidate| Rc::ptr_eq(candidate, &used.connections));
            let next = &candidates[position.map_or(0, |position| (position + 1) % candidates.len())];
            if !Rc::ptr_eq(next, &used.connections) {
                self.select(next.clone());
                if matches!(is_not_controller, Err(RpcError::TimedOut { .. })) {
                    used.unresponsive.raise();
                }
            }
        }
    }
}

pub(super) enum ForwardOutcome {
    /// The metadata at `index` includes the change. It is `None` if the API changes nothing.
    Response { frame: Bytes, index: Option<MetadataIndex> },
    /// The controller was not active and did nothing. The client has selected the next controller.
    NotController,
    /// The controller rejected the Envelope and did nothing.
    Rejected(ErrorCode),
}

impl ForwardOutcome {
    fn from_envelope(response: EnvelopeResponse) -> Self {
        match (ErrorCode::from_wire(response.error_code), response.response_data) {
            (ErrorCode::None, Some(data)) => {
                let length = u32::try_from(data.len()).expect("bounded by LARGE_RESPONSE_BYTES_MAX").to_be_bytes();
                let index = MetadataIndex::from_wire(response.metadata_index).filter(|index| index.get() > 0);
                Self::Response { frame: [&length[..], &data[..]].concat().into(), index }
            }
            (ErrorCode::NotController, _) => Self::NotController,
            (error, _) => Self::Rejected(error),
        }
    }
}

/// A response that shows whether it came from the active controller.
pub(super) trait ControllerResponse {
    /// Returns whether the request was rejected with NOT_CONTROLLER, in which case it had no effect.
    fn is_not_controller(&self) -> bool;
}

const NOT_CONTROLLER: i16 = ErrorCode::NotController.code();

/// Implements [`ControllerResponse`] from the top-level error code, or from those of the list named after `of`.
macro_rules! impl_controller_response {
    ($($response:ident $(of $items:ident)?;)*) => {
        $(
            impl ControllerResponse for $response {
                fn is_not_controller(&self) -> bool {
                    impl_controller_response!(@ self $($items)?)
                }
            }
        )*
    };
    (@ $value:ident) => { $value.error_code == NOT_CONTROLLER };
    (@ $value:ident $items:ident) => {
        !$value.$items.is_empty() && $value.$items.iter().all(|item| item.error_code == NOT_CONTROLLER)
    };
}

impl_controller_response! {
    BrokerRegistrationResponse;
    BrokerHeartbeatResponse;
    MetadataStreamResponse;
    AlterPartitionResponse;
    AllocateProducerIdsResponse;
    OpenWalEpochResponse;
    StreamFloorResponse;
    UnregisterBrokerResponse;
    DescribeQuorumResponse;
    UpdateFeaturesResponse;
    CreateTopicsResponse of topics;
    DeleteTopicsResponse of responses;
    CreatePartitionsResponse of results;
    AlterConfigsResponse of responses;
    IncrementalAlterConfigsResponse of responses;
    AlterPartitionReassignmentsResponse;
    ListPartitionReassignmentsResponse;
    CreateAclsResponse of results;
    DeleteAclsResponse of filter_results;
    AlterUserScramCredentialsResponse of results;
    AlterClientQuotasResponse of entries;
}

// As in Kafka, the requests that change the voters report an inactive controller with the error code of Raft.
impl ControllerResponse for AddRaftVoterResponse {
    fn is_not_controller(&self) -> bool {
        self.error_code == ErrorCode::NotLeaderOrFollower.code()
    }
}

impl ControllerResponse for RemoveRaftVoterResponse {
    fn is_not_controller(&self) -> bool {
        self.error_code == ErrorCode::NotLeaderOrFollower.code()
    }
}

impl ControllerResponse for ElectLeadersResponse {
    fn is_not_controller(&self) -> bool {
        // Version 0 has no top-level error code.
        let mut results = self.replica_election_results.iter().flat_map(|topic| &topic.partition_result);
        self.error_code == NOT_CONTROLLER || results.any(|result| result.error_code == NOT_CONTROLLER)
    }
}

/// Returns whether the response `frame` is a NOT_CONTROLLER rejection, or `None` if it cannot be decoded. The first
/// argument is the start of the request, which holds its API key and version.
fn is_not_controller_frame([k0, k1, v0, v1]: [u8; 4], frame: &Bytes) -> Option<bool> {
    fn read<R: Decode + ControllerResponse>(body: &Bytes, version: i16) -> Option<bool> {
        decode_exact::<R>(body, version).ok().map(|response| response.is_not_controller())
    }
    let key = ApiKey::from_wire(i16::from_be_bytes([k0, k1]))?;
    let version = i16::from_be_bytes([v0, v1]);
    let response = frame.slice(LENGTH_BYTES.min(frame.len())..);
    let mut reader = Reader::new(&response);
    decode_response_header(&mut reader, key, version).ok()?;
    let body = response.slice(reader.position()..);
    match key {
        ApiKey::CreateTopics => read::<CreateTopicsResponse>(&body, version),
        ApiKey::DeleteTopics => read::<DeleteTopicsResponse>(&body, version),
        ApiKey::CreatePartitions => read::<CreatePartitionsResponse>(&body, version),
        ApiKey::UnregisterBroker => read::<UnregisterBrokerResponse>(&body, version),
        ApiKey::DescribeQuorum => read::<DescribeQuorumResponse>(&body, version),
        ApiKey::AddRaftVoter => read::<AddRaftVoterResponse>(&body, version),
        ApiKey::RemoveRaftVoter => read::<RemoveRaftVoterResponse>(&body, version),
        ApiKey::UpdateFeatures => read::<UpdateFeaturesResponse>(&body, version),
        ApiKey::ElectLeaders => read::<ElectLeadersResponse>(&body, version),
        ApiKey::AlterConfigs => read::<AlterConfigsResponse>(&body, version),
        ApiKey::IncrementalAlterConfigs => read::<IncrementalAlterConfigsResponse>(&body, version),
        ApiKey::AlterPartitionReassignments => read::<AlterPartitionReassignmentsResponse>(&body, version),
        ApiKey::ListPartitionReassignments => read::<ListPartitionReassignmentsResponse>(&body, version),
        ApiKey::CreateAcls => read::<CreateAclsResponse>(&body, version),
        ApiKey::DeleteAcls => read::<DeleteAclsResponse>(&body, version),
        ApiKey::AlterUserScramCredentials => read::<AlterUserScramCredentialsResponse>(&body, version),
        ApiKey::AlterClientQuotas => read::<AlterClientQuotasResponse>(&body, version),
        _ => None,
    }
}
