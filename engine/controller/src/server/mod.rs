//! The controller process: the CONTROLLER listener over the metadata quorum.
//!
//! Path: `connection` → here → `sakia_controller` (propose, apply) → the answer. Reading order: this file (process,
//! dispatch), `registration` and `heartbeat` (brokers come, stay and go), `metadata_stream` (what they are told),
//! `alter_partition`, `open_run` and `producer_ids` (what they ask), `create_topics`, `delete_topics`, `create_partitions`, `alter_configs`,
//! `elect_leaders`, `describe_quorum` (what administrators ask, forwarded by brokers as received), `peers` (the other controllers).
//!
//! Invariant: whatever is answered as done is committed and applied here: a controller killed at any moment loses
//! nothing that it answered. Requests of one connection are worked on at once; their answers leave in order.

mod alter_configs;
mod alter_partition;
mod create_partitions;
mod create_topics;
mod delete_topics;
mod describe_quorum;
mod elect_leaders;
mod error;
mod gauges;
mod heartbeat;
mod metadata_stream;
mod open_run;
mod peers;
mod producer_ids;
mod registration;
mod take_over;

use std::cell::RefCell;
use std::collections::BTreeSet;
use std::future::{Future, ready};
use std::net::SocketAddr;
use std::rc::Rc;
use std::sync::Arc;
use std::time::Duration;

use error::ApiError;
use sakia_config::Settings;
use sakia_io::sync::select::{Either, either};
use sakia_io::{Class, Listener, Signal, Task, random_bytes, spawn, timeout};
use sakia_metadata::image::TopicImage;
use sakia_metadata::{Event, Image};
use sakia_metrics::Registry;
use sakia_network::acceptor::{Acceptor, AcceptorConfig};
use sakia_network::connection::{ConnectionLimits, Dispatch, LocalFuture, Request, Response};
use sakia_protocol::api::error::ErrorCode;
use sakia_protocol::api::{ApiKey, Request as WireRequest};
use sakia_protocol::codec::{Encode, decode_exact, decode_leading};
use sakia_protocol::header::encode_response;
use sakia_protocol::ids::{MetadataIndex, Uuid};
use sakia_protocol::messages::api_versions::{ApiVersion, ApiVersionsRequest, ApiVersionsResponse};
use tracing::{info, warn};

use crate::limits::PEER_MESSAGE_BYTES_MAX;
use crate::{
    Command, CommandError, Controller, ControllerConfig, Decision, OpenError, PeerMessage, ProposeError, decide,
};
use gauges::ControllerGauges;
use peers::VoterLines;

/// Requests of clients that brokers send to the controller as they were received.
pub const FORWARDED: [ApiKey; 6] = [
    ApiKey::CreateTopics,
    ApiKey::DeleteTopics,
    ApiKey::CreatePartitions,
    ApiKey::DescribeQuorum,
    ApiKey::ElectLeaders,
    ApiKey::IncrementalAlterConfigs,
];

/// Open connections of a controller's listener. Above it new ones are closed.
const CONTROLLER_CONNECTIONS_MAX: usize = 4_000;

/// How long a request waits for a controller that has just started to become active.
const ACTIVATION_MAX: Duration = Duration::from_secs(5);

/// Topics in one admin request. Above it the request is refused.
const TOPICS_PER_REQUEST_MAX: usize = 10_000;

/// Requests of the CONTROLLER listener with the versions served there.
pub const SUPPORTED: &[(ApiKey, i16, i16)] = &[
    (ApiKey::ApiVersions, 0, 4),
    (ApiKey::CreateTopics, 2, 7),
    (ApiKey::DeleteTopics, 1, 6),
    (ApiKey::CreatePartitions, 0, 3),
    (ApiKey::ElectLeaders, 0, 2),
    (ApiKey::IncrementalAlterConfigs, 0, 1),
    (ApiKey::DescribeQuorum, 0, 2),
    (ApiKey::AlterPartition, 2, 3),
    (ApiKey::BrokerRegistration, 0, 4),
    (ApiKey::BrokerHeartbeat, 0, 1),
    (ApiKey::AllocateProducerIds, 0, 0),
    (ApiKey::MetadataStream, 0, 0),
    (ApiKey::OpenRun, 0, 0),
    (ApiKey::StreamFloor, 0, 0),
    (ApiKey::RaftAppendEntries, 0, 0),
    (ApiKey::RaftVote, 0, 0),
    (ApiKey::RaftPreVote, 0, 0),
    (ApiKey::RaftInstallSnapshot, 0, 0),
    (ApiKey::RaftTransferLeader, 0, 0),
];

/// Folder of the controller's log in the data folder: Kafka's name.
pub const LOG_FOLDER: &str = "__cluster_metadata-0";

/// What a controller process starts with.
pub struct ControllerProcess {
    /// The process's settings.
    pub settings: Arc<Settings>,
    /// Where it is counted.
    pub registry: Registry,
    /// Holds the controller while it is open, for the status page.
    pub opened: Rc<RefCell<Option<Controller>>>,
    /// Asks it to stop cleanly when raised.
    pub stop: Signal,
}

/// Why a controller process ends.
#[derive(Debug, thiserror::Error)]
pub enum ControllerError {
    /// Its folder cannot be used.
    #[error(transparent)]
    Open(#[from] OpenError),
    /// A listener is no address.
    #[error("listener {name}: `{host}` is no IP address; name hosts in controller.quorum.voters")]
    Address { name: String, host: String },
    /// Its port cannot be used.
    #[error("the controller cannot listen on {address}: {source}")]
    Listen { address: SocketAddr, source: std::io::Error },
    /// Its log failed while it ran (R6): nothing that was answered is lost, nothing more can be answered.
    #[error("the log of the controller failed")]
    LogFailed,
}

/// Registers what a controller shows, for the page that lists it.
pub fn register_gauges(registry: &Registry) {
    drop(ControllerGauges::new(registry));
}

/// Runs a controller until it is asked to stop. Main future of the control shard.
///
/// # Errors
/// A sentence: it could not start, or its log failed.
pub async fn run(process: ControllerProcess) -> Result<(), String> {
    serve_until_stopped(process).await.map_err(|error| error.to_string())
}

async fn serve_until_stopped(process: ControllerProcess) -> Result<(), ControllerError> {
    let ControllerProcess { settings, registry, opened, stop } = process;
    let addresses: Vec<SocketAddr> = settings.controller_listeners.iter().map(address).collect::<Result<_, _>>()?;
    let config = ControllerConfig {
        session_timeout: settings.session_timeout,
        voters: settings.voters.iter().map(|voter| voter.id).collect(),
        ..ControllerConfig::new(settings.node_id, settings.folder.join(LOG_FOLDER))
    };
    if config.voters.len().is_multiple_of(2) {
        warn!(voters = config.voters.len(), "an even number of controllers bears no more failures than one less");
    }
    let controller = Controller::open(config, Rc::new(VoterLines::new(&settings))).await?;
    *opened.borrow_mut() = Some(controller.clone());
    let gauges = ControllerGauges::new(&registry);
    let counting = spawn(Class::Background, gauges.follow(controller.clone(), settings.node_id));
    let (balance_interval, move_after) = (settings.leader_balance_interval, settings.wal.object_move_after);
    let api = Rc::new(ControllerApi { controller: controller.clone(), settings });
    let balancing = balance_interval.map(|interval| spawn(Class::Background, api.clone().balance_leaders(interval)));
    let taking_over = move_after.map(|after| spawn(Class::Background, api.clone().take_over(after)));
    let ended = match listen(api, addresses) {
        Ok(accepting) => {
            let ended = match either(stop.wait(), controller.failed()).await {
                Either::Left(()) => Ok(()),
                Either::Right(()) => Err(ControllerError::LogFailed),
            };
            drop(accepting);
            ended
        }
        Err(error) => Err(error),
    };
    drop((counting, balancing, taking_over));
    opened.borrow_mut().take();
    controller.shutdown().await;
    ended
}

/// A host name is not looked up: a listener binds an address or every address.
fn address(listener: &sakia_config::Listener) -> Result<SocketAddr, ControllerError> {
    let host = match listener.host.as_str() {
        "" => "0.0.0.0",
        "localhost" => "127.0.0.1",
        host => host,
    };
    let unknown = |_| ControllerError::Address { name: listener.name.clone(), host: host.to_owned() };
    Ok(SocketAddr::new(host.parse().map_err(unknown)?, listener.port))
}

fn listen(api: Rc<ControllerApi>, addresses: Vec<SocketAddr>) -> Result<Vec<Task<()>>, ControllerError> {
    let limits = ConnectionLimits {
        request_bytes_max: api.settings.request_bytes_max.max(PEER_MESSAGE_BYTES_MAX),
        idle_max: api.settings.idle_max,
    };
    let config = AcceptorConfig {
        limits,
        max_connections: CONTROLLER_CONNECTIONS_MAX,
        open_connections: Arc::default(),
        next_connection_id: Arc::default(),
        metrics: None,
    };
    let acceptor = Acceptor::new(api, config);
    let mut accepting = Vec::new();
    for address in addresses {
        let listener = Listener::bind(address).map_err(|source| ControllerError::Listen { address, source })?;
        info!(address = %listener.local_addr(), "controller listens");
        accepting.push(spawn(Class::Foreground, acceptor.clone().run(listener)));
    }
    Ok(accepting)
}

/// The requests of the CONTROLLER listener.
struct ControllerApi {
    controller: Controller,
    settings: Arc<Settings>,
}

impl Dispatch for ControllerApi {
    type ConnectionState = ();

    fn start(self: Rc<Self>, request: Request, (): &()) -> LocalFuture<LocalFuture<Response>> {
        // A task of its own: what waits for the log does not keep the next request of the connection from it.
        let answer: LocalFuture<Response> = Box::pin(spawn(Class::Foreground, self.answer(request)));
        Box::pin(ready(answer))
    }
}

impl ControllerApi {
    async fn answer(self: Rc<Self>, request: Request) -> Response {
        let (key, version) = (request.api_key, request.api_version);
        let is_served = SUPPORTED.iter().any(|(k, min, max)| *k == key && (*min..=*max).contains(&version));
        if !is_served {
            return unserved(&request);
        }
        match key {
            ApiKey::ApiVersions => {
                with(&request, |_: ApiVersionsRequest| ready(versions(SUPPORTED, ErrorCode::None))).await
            }
            ApiKey::BrokerRegistration => with(&request, |body| self.register_broker(body)).await,
            ApiKey::BrokerHeartbeat => with(&request, |body| self.heartbeat(body)).await,
            ApiKey::AlterPartition => with(&request, |body| self.alter_partition(body, version)).await,
            ApiKey::AllocateProducerIds => with(&request, |body| self.allocate_producer_ids(body)).await,
            ApiKey::MetadataStream => with(&request, |body| self.metadata_stream(body)).await,
            ApiKey::OpenRun => with(&request, |body| self.open_run(body)).await,
            ApiKey::StreamFloor => with(&request, |body| self.stream_floor(body)).await,
            ApiKey::RaftAppendEntries => self.answer_peer(&request, PeerMessage::AppendEntries).await,
            ApiKey::RaftVote => self.answer_peer(&request, PeerMessage::Vote).await,
            ApiKey::RaftPreVote => self.answer_peer(&request, PeerMessage::PreVote).await,
            ApiKey::RaftInstallSnapshot => self.answer_peer(&request, PeerMessage::InstallSnapshot).await,
            ApiKey::RaftTransferLeader => self.answer_peer(&request, PeerMessage::TransferLeader).await,
            ApiKey::CreateTopics => with(&request, |body| self.create_topics(body)).await,
            ApiKey::DeleteTopics => with(&request, |body| self.delete_topics(body, version)).await,
            ApiKey::CreatePartitions => with(&request, |body| self.create_partitions(body)).await,
            ApiKey::ElectLeaders => with(&request, |body| self.elect_leaders(body)).await,
            ApiKey::DescribeQuorum => with(&request, |body| self.describe_quorum(body)).await,
            ApiKey::IncrementalAlterConfigs => with(&request, |body| self.alter_configs(body)).await,
            _ => unserved(&request),
        }
    }

    /// Waits, not long, until this node is the active controller, or another leads: where they have just started one soon will.
    async fn activation(&self) -> Result<(), ProposeError> {
        let decided = either(self.controller.wait_active(), self.controller.wait_other_leader());
        match timeout(ACTIVATION_MAX, decided).await {
            // One that is cut off from the others knows nothing of what another decides by now.
            Ok(Either::Left(())) if self.controller.is_active() => Ok(()),
            _ => Err(ProposeError::NotActive { leader: self.controller.leader() }),
        }
    }

    /// What the command would do now. A command that is refused as things stand does not get into the log.
    fn decision(&self, command: &Command) -> Result<Decision, CommandError> {
        let image = self.controller.image();
        decide(&image, MetadataIndex::new(image.index.get() + 1), command)
    }

    fn outcome(&self, command: &Command) -> Result<Vec<Event>, CommandError> {
        self.decision(command).map(|decision| decision.events)
    }

    /// Whether the command would be accepted now.
    fn check(&self, command: &Command) -> Result<(), CommandError> {
        self.outcome(command).map(drop)
    }

    /// Proposes what an administrator asked for, if it would be accepted now; returns when it is applied.
    async fn propose(&self, command: impl Into<Command>) -> Result<(), ApiError> {
        let command = command.into();
        self.check(&command).map_err(|error| refusal(&error))?;
        self.controller.propose(command).await.map(|_| ()).map_err(|error| unproposed(&error))
    }
}

/// Decodes a request, answers it, encodes the answer. A body that cannot be read closes the connection, as in Kafka.
async fn with<R, F>(request: &Request, act: impl FnOnce(R) -> F) -> Response
where
    R: WireRequest,
    F: Future<Output = R::Response>,
{
    // What a broker forwards is a client's, whose trailing bytes are ignored; what brokers send themselves has none.
    let decoded = match FORWARDED.contains(&request.api_key) {
        true => decode_leading(&request.body(), request.api_version).map(|(body, _)| body),
        false => decode_exact(&request.body(), request.api_version),
    };
    match decoded {
        Ok(body) => encoded(request, request.api_version, &act(body).await),
        Err(error) => {
            let (name, version) = (request.api_key.name(), request.api_version);
            Response::Close(format!("bad {name} request version {version}: {error}"))
        }
    }
}

fn encoded(request: &Request, version: i16, body: &impl Encode) -> Response {
    match encode_response(request.api_key, version, request.correlation_id, body) {
        Ok(frame) => Response::Pieces(vec![frame]),
        Err(error) => Response::Close(format!("could not encode the {} answer: {error}", request.api_key.name())),
    }
}

/// An unknown version of ApiVersions gets our range in a form that every client reads; all else closes the connection.
fn unserved(request: &Request) -> Response {
    match request.api_key {
        ApiKey::ApiVersions => encoded(request, 0, &versions(&SUPPORTED[..1], ErrorCode::UnsupportedVersion)),
        key => Response::Close(format!("{} version {} is not served by a controller", key.name(), request.api_version)),
    }
}

/// Private keys are not listed: tools would not know them.
fn versions(rows: &[(ApiKey, i16, i16)], error: ErrorCode) -> ApiVersionsResponse {
    let listed = rows.iter().filter(|(key, ..)| !key.is_private());
    ApiVersionsResponse {
        error_code: error.code(),
        api_keys: listed
            .map(|(key, min, max)| ApiVersion { api_key: key.key(), min_version: *min, max_version: *max })
            .collect(),
        ..ApiVersionsResponse::default()
    }
}

fn refusal(error: &CommandError) -> ApiError {
    ApiError::with_message(ErrorCode::from_wire(error.code()), error.to_string())
}

fn unproposed(error: &ProposeError) -> ApiError {
    ApiError::with_message(ErrorCode::from_wire(error.code()), error.to_string())
}

/// A random id whose text does not begin with a dash, which a command line would take for an option.
fn random_uuid() -> Uuid {
    loop {
        let id = Uuid::from_bytes(random_bytes());
        if !id.is_zero() && !id.to_string().starts_with('-') {
            return id;
        }
    }
}

/// Names that occur more than once.
fn repeated<N: Ord + Clone>(names: impl Iterator<Item = N>) -> BTreeSet<N> {
    let mut seen = BTreeSet::new();
    names.filter(|name| !seen.insert(name.clone())).collect()
}

/// The topic that a request names.
fn named_topic<'a>(image: &'a Image, name: &str) -> Result<&'a Arc<TopicImage>, ApiError> {
    let unknown = || ApiError::with_message(ErrorCode::UnknownTopicOrPartition, format!("no topic is named {name}"));
    image.topic_named(name).ok_or_else(unknown)
}

fn invalid_request(why: &str) -> ApiError {
    ApiError::with_message(ErrorCode::InvalidRequest, why)
}
