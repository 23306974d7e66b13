//! The broker's connections to the controller quorum.
//!
//! All requests go to one controller. The client fails over to the next voter when that controller is unreachable or
//! responds with NOT_CONTROLLER. With a single voter there is no failover, and the connections' own reconnect backoff
//! paces the retries.

use std::cell::{Cell, RefCell};
use std::rc::Rc;
use std::time::Duration;

use bytes::Bytes;
use sakia_config::{BrokerConfig, Voter};
use sakia_io::sync::select::{Either, either};
use sakia_io::{Signal, TaskPriority};
use sakia_network::peer::{PeerAddress, PeerClient, RpcError};
use sakia_protocol::api::error::ErrorCode;
use sakia_protocol::api::{ApiKey, Request};
use sakia_protocol::codec::{Decode, Reader, decode_exact};
use sakia_protocol::header::{LENGTH_BYTES, decode_response_header};
use sakia_protocol::messages::allocate_producer_ids::AllocateProducerIdsResponse;
use sakia_protocol::messages::alter_configs::AlterConfigsResponse;
use sakia_protocol::messages::alter_partition::AlterPartitionResponse;
use sakia_protocol::messages::broker_heartbeat::BrokerHeartbeatResponse;
use sakia_protocol::messages::broker_registration::BrokerRegistrationResponse;
use sakia_protocol::messages::create_partitions::CreatePartitionsResponse;
use sakia_protocol::messages::create_topics::CreateTopicsResponse;
use sakia_protocol::messages::delete_topics::DeleteTopicsResponse;
use sakia_protocol::messages::describe_quorum::DescribeQuorumResponse;
use sakia_protocol::messages::elect_leaders::ElectLeadersResponse;
use sakia_protocol::messages::incremental_alter_configs::IncrementalAlterConfigsResponse;
use sakia_protocol::messages::metadata_stream::MetadataStreamResponse;
use sakia_protocol::messages::open_wal_epoch::OpenWalEpochResponse;
use sakia_protocol::messages::stream_floor::StreamFloorResponse;
use sakia_protocol::messages::unregister_broker::UnregisterBrokerResponse;

/// The delay before a request is sent to all controllers again after none of them was active.
pub(super) const NOT_CONTROLLER_RETRY_DELAY: Duration = Duration::from_millis(100);

/// The maximum delay before a retry while some controllers have not been tried yet.
const FAILOVER_RETRY_DELAY: Duration = Duration::from_millis(50);

/// The maximum size of a response on any channel other than [`Channel::Metadata`].
const RESPONSE_BYTES_MAX: usize = 64 << 20;

/// The maximum size of a metadata response. The image of a cluster with `CLUSTER_PARTITIONS_MAX` partitions takes about
/// 100 MB. A larger response closes the connection.
const METADATA_RESPONSE_BYTES_MAX: usize = 512 << 20;

/// Selects one of the connections to a controller. Requests on different channels do not delay each other.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub(super) enum Channel {
    /// Registration and heartbeats.
    Heartbeat,
    /// The long poll for metadata.
    Metadata,
    /// Requests on behalf of clients.
    Admin,
    /// The broker's own requests, such as AlterPartition.
    Internal,
}

/// The connections to one controller.
struct ControllerConnections {
    heartbeat: PeerClient,
    metadata: PeerClient,
    admin: PeerClient,
    internal: PeerClient,
}

impl ControllerConnections {
    fn new(config: &BrokerConfig, voter: &Voter) -> Self {
        let peer = |response_bytes_max: usize| {
            let address = PeerAddress {
                host: voter.host.clone(),
                port: voter.port,
                client_id: format!("broker-{}", config.node_id),
                max_response_bytes: response_bytes_max,
            };
            PeerClient::new(address, TaskPriority::Foreground)
        };
        Self {
            heartbeat: peer(RESPONSE_BYTES_MAX),
            metadata: peer(METADATA_RESPONSE_BYTES_MAX),
            admin: peer(RESPONSE_BYTES_MAX),
            internal: peer(RESPONSE_BYTES_MAX),
        }
    }

    fn peer(&self, channel: Channel) -> &PeerClient {
        match channel {
            Channel::Heartbeat => &self.heartbeat,
            Channel::Metadata => &self.metadata,
            Channel::Admin => &self.admin,
            Channel::Internal => &self.internal,
        }
    }
}

/// The controller that requests are sent to.
#[derive(Clone)]
struct SelectedController {
    /// The controller's position in `controller.quorum.voters`.
    index: usize,
    connections: Rc<ControllerConnections>,
    /// Raised when the client fails over to another controller. It stays raised.
    deselected: Signal,
}

impl SelectedController {
    /// Waits for `call`, or fails with [`RpcError::Disconnected`] as soon as the client fails over.
    async fn abort_on_failover<T>(&self, call: impl Future<Output = Result<T, RpcError>>) -> Result<T, RpcError> {
        match either(call, self.deselected.wait()).await {
            Either::Left(result) => result,
            Either::Right(()) => {
                // Waiting clears the signal, so raise it again for the other requests in flight.
                self.deselected.raise();
                let PeerAddress { host, port, .. } = self.connections.heartbeat.address().clone();
                Err(RpcError::Disconnected { host, port })
            }
        }
    }
}

/// Sends requests to the active controller.
pub(super) struct ControllerClient {
    controllers: Vec<Rc<ControllerConnections>>,
    selected: RefCell<SelectedController>,
    /// The number of failovers since the last request that did not cause one.
    failovers: Cell<usize>,
}

impl ControllerClient {
    pub(super) fn new(config: &BrokerConfig) -> Self {
        let connect = |voter| Rc::new(ControllerConnections::new(config, voter));
        let controllers: Vec<_> = config.voters.iter().map(connect).collect();
        let connections = controllers.first().expect("a valid config has at least one voter").clone();
        let selected = RefCell::new(SelectedController { index: 0, connections, deselected: Signal::new() });
        Self { controllers, selected, failovers: Cell::new(0) }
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
        let call = selected.connections.peer(channel).call(request, version, timeout);
        let result = selected.abort_on_failover(call).await;
        self.maybe_fail_over(&selected, channel, result.as_ref().map(ControllerResponse::is_not_controller));
        result
    }

    /// Forwards a client's request frame unchanged to the selected controller.
    ///
    /// # Errors
    /// The same as for [`Self::call`].
    pub(super) async fn forward(&self, request: Bytes, timeout: Duration) -> Result<ForwardOutcome, RpcError> {
        let selected = self.selected.borrow().clone();
        let prefix = request.first_chunk::<4>().copied().unwrap_or_default();
        let result = selected.abort_on_failover(selected.connections.admin.forward(request, timeout)).await;
        let is_not_controller = result.as_ref().map(|frame| is_not_controller_frame(prefix, frame).unwrap_or(false));
        self.maybe_fail_over(&selected, Channel::Admin, is_not_controller);
        let should_retry = matches!(is_not_controller, Ok(true)) && self.controllers.len() > 1;
        Ok(if should_retry { ForwardOutcome::NotController } else { ForwardOutcome::Response(result?) })
    }

    /// Returns the delay before the next attempt: `default`, or less while some controllers have not been tried yet.
    pub(super) fn retry_delay(&self, default: Duration) -> Duration {
        let has_tried_all = self.failovers.get().is_multiple_of(self.controllers.len());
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
        if !should_fail_over {
            self.failovers.set(0);
        } else if self.controllers.len() > 1 && !used.deselected.is_raised() {
            self.failovers.set(self.failovers.get() + 1);
            used.deselected.raise();
            let index = (used.index + 1) % self.controllers.len();
            let connections = self.controllers.get(index).expect("the index is below the number of voters").clone();
            *self.selected.borrow_mut() = SelectedController { index, connections, deselected: Signal::new() };
        }
    }
}

/// The outcome of forwarding a client's request.
pub(super) enum ForwardOutcome {
    /// The controller's response frame.
    Response(Bytes),
    /// The controller was not active and did nothing. The client has selected the next controller.
    NotController,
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
    CreateTopicsResponse of topics;
    DeleteTopicsResponse of responses;
    CreatePartitionsResponse of results;
    AlterConfigsResponse of responses;
    IncrementalAlterConfigsResponse of responses;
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
    let (key, version) = (ApiKey::from_wire(i16::from_be_bytes([k0, k1]))?, i16::from_be_bytes([v0, v1]));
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
        ApiKey::ElectLeaders => read::<ElectLeadersResponse>(&body, version),
        ApiKey::AlterConfigs => read::<AlterConfigsResponse>(&body, version),
        ApiKey::IncrementalAlterConfigs => read::<IncrementalAlterConfigsResponse>(&body, version),
        _ => None,
    }
}
