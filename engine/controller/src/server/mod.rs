//! The controller process, which serves the CONTROLLER listener on top of the metadata quorum.
//!
//! This file starts the process. `apis` lists the requests with their authorization rules, `security` applies those
//! rules, and `dispatch` passes each request to a handler in one of four groups:
//!
//! - Requests from brokers: `registration`, `heartbeat`, `metadata_stream`, `alter_partition`, `object_ack` and
//!   `producer_ids`.
//! - Admin requests that brokers forward: `create_topics`, `delete_topics`, `create_partitions`, `alter_configs`,
//!   `elect_leaders`, `reassignments`, `describe_quorum`, `voters`, `features` and the alterations in `security`.
//! - Requests that each node handles by itself: `describe_cluster`, `describe_configs`, `describe_controllers` and the
//!   descriptions in `security`.
//! - Raft messages from other controllers: `peers`.
//!
//! A handler is a function that receives the [`Controller`], or an `AdminContext` if it acts for a client. State that
//! outlives a request belongs to a type of its own, such as `ConfigManager` or `InitialUsers`, and only the handlers
//! that use it receive it. `impaired_leaders` and `takeovers` are background tasks.
//!
//! A change is acknowledged only after it has been committed and applied, so it survives a controller crash.
//! `topic_batches` commits those of many topics together. Admin requests run at background priority and yield. The
//! requests of one connection are processed concurrently, and their responses are sent in request order.

mod alter_configs;
mod alter_partition;
mod apis;
mod config_manager;
mod context;
mod create_partitions;
mod create_topics;
mod delete_topics;
mod describe_cluster;
mod describe_configs;
mod describe_controllers;
mod describe_quorum;
mod dispatch;
mod elect_leaders;
mod error;
mod error_responses;
mod features;
mod founding_permit;
mod heartbeat;
mod impaired_leaders;
mod metadata_stream;
mod metrics;
mod mutation_quota;
mod object_ack;
mod peers;
mod producer_ids;
mod reassignments;
mod registration;
mod security;
mod takeovers;
mod topic_batches;
mod voters;

use std::cell::RefCell;
use std::collections::{BTreeMap, BTreeSet};
use std::net::SocketAddr;
use std::rc::Rc;
use std::sync::Arc;

use sakia_config::BrokerConfig;
use sakia_io::TaskPriority::{Background, Foreground};
use sakia_io::sync::select::{Either, either};
use sakia_io::sync::semaphore::Semaphore;
use sakia_io::{Listener, Signal, Task, maybe_yield, spawn};
use sakia_metadata::cluster_limit::ClusterLimit;
use sakia_metrics::Registry;
use sakia_network::acceptor::{Acceptor, AcceptorConfig};
use sakia_network::access_control::AccessControl;
use sakia_network::connection::ConnectionLimits;
use sakia_network::connection_quotas::{ConnectionPolicy, ConnectionQuotas};
use sakia_network::handler_memory::{HandlerMemory, HandlerResources};
use sakia_network::node_security::NodeSecurity;
use sakia_network::request_memory::RequestMemory;
use sakia_protocol::api::error::ErrorCode;
use sakia_protocol::codec::REQUEST_ELEMENTS_MAX;
use sakia_protocol::ids::{BrokerEpoch, BrokerId, Uuid};
use sakia_security::quota::{QuotaManager, QuotaMetrics};
use tracing::{info, warn};

use crate::broker_health::BrokerHealth;
use crate::controller::random_uuid;
use crate::limits::{PEER_MESSAGE_BYTES_MAX, run_usage_loop};
use crate::{Controller, ControllerConfig, FoundingCheck, OpenError};
pub use alter_configs::{AlterConfigsBody, preprocess_alter_configs};
pub use apis::{FORWARDED_APIS, required_cluster_operation};
use config_manager::ConfigManager;
use context::AdminContext;
pub use context::ClientAccess;
pub use create_partitions::deny_create_partitions;
pub use create_topics::deny_create_topics;
pub use delete_topics::deny_delete_topics;
pub use describe_cluster::ENDPOINT_CONTROLLERS;
pub use describe_configs::{ConfigRepository, describe_each_resource, estimate_described_bytes};
use dispatch::{ControllerApi, decode, handle_unsupported, respond};
use error::{ApiError, error_fields, invalid_assignment, invalid_config, invalid_request};
pub use error_responses::ErrorResponse;
use metadata_stream::BrokerProgress;
use metrics::ControllerMetrics;
use peers::VoterTransport;
use security::{Authorization, InitialUsers};
pub use security::{
    CLUSTER_DENIED, check_acl_codes, describe_acls, describe_client_quotas, describe_user_scram_credentials,
};

/// The number of connections that a controller accepts for each of `max.brokers`. A broker opens three for its own
/// requests, and up to eight for admin requests.
const CONNECTIONS_PER_BROKER: usize = 12;

/// The maximum number of admin requests in progress. Further ones wait.
const ADMIN_REQUESTS_MAX: usize = 1_024;

/// The maximum number of topics that one request creates, extends or deletes, as in Kafka.
const TOPICS_PER_REQUEST_MAX: usize = 10_000;

/// The directory of the metadata log within the log directory. Kafka uses the same name.
pub const METADATA_LOG_DIR: &str = "__cluster_metadata-0";

pub struct ControllerProcess {
    pub config: Arc<BrokerConfig>,
    pub security: NodeSecurity,
    /// The `directory.id` in the `meta.properties` of the metadata log directory.
    pub directory_id: Uuid,
    /// Whether any of the node's log directories has been used in a cluster, in which case it founds no other.
    pub has_used_log_dir: bool,
    pub founding_check: FoundingCheck,
    pub registry: Registry,
    /// Holds the controller while it runs, so that `/ready` can read it.
    pub running_controller: Rc<RefCell<Option<Controller>>>,
    /// Raising this signal starts a clean shutdown.
    pub stop: Signal,
}

/// The reason that a controller process failed.
#[derive(Debug, thiserror::Error)]
pub enum ControllerError {
    #[error(transparent)]
    Open(#[from] OpenError),
    /// The caller has not resolved the host name of a listener.
    #[error("the host of listener {0} is not an IP address")]
    Address(sakia_config::Listener),
    #[error("failed to listen on {address}: {source}")]
    Listen { address: SocketAddr, source: std::io::Error },
    /// The metadata log failed at run time (R6). No acknowledged change is lost, but no more can be made.
    #[error("the metadata log failed; see the preceding error")]
    LogFailed,
}

/// Registers the controller's metrics without running a controller, to generate the metrics reference.
pub fn register_metrics(registry: &Registry) {
    drop(ControllerMetrics::new(registry));
    drop(QuotaMetrics::new(registry));
    drop(AccessControl::register_metrics(registry));
}

/// Runs a controller until `stop` is raised. This is the main future of a controller's control shard.
///
/// # Errors
/// Returns an error if the controller cannot start or its metadata log fails.
pub async fn run(process: ControllerProcess) -> Result<(), ControllerError> {
    let ControllerProcess {
        config: process_config,
        security,
        directory_id,
        has_used_log_dir,
        founding_check,
        registry,
        running_controller,
        stop,
    } = process;
    let permit = founding_permit::find(&process_config).await;
    let config = ControllerConfig {
        founding_enabled: process_config.quorum.founding_enabled.unwrap_or(permit.is_some()),
        session_timeout: process_config.session_timeout,
        directory_id,
        cluster_id: process_config.cluster_id.clone(),
        ..ControllerConfig::new(process_config.node_id, process_config.metadata_log_dir.join(METADATA_LOG_DIR))
    };
    let config = voters::with_quorum_config(config, &process_config);
    if !config.initial_voters.is_empty() && config.initial_voters.len().is_multiple_of(2) {
        warn!(
            voters = config.initial_voters.len(),
            "an even number of controllers tolerates no more failures than one controller fewer"
        );
    }
    let peers = VoterTransport::new(process_config.node_id, security.controller().clone());
    let controller = Controller::open_with_founding_check(config, Rc::new(peers), founding_check).await?;
    if has_used_log_dir {
        controller.forbid_founding("a log directory of this node belongs to an existing cluster");
    }
    *running_controller.borrow_mut() = Some(controller.clone());
    let gauges = ControllerMetrics::new(&registry);
    let metrics_task = spawn(Background, gauges.run(controller.clone(), process_config.node_id));
    let configs = Rc::new(ConfigManager::new(controller.clone(), process_config.clone()));
    let api = Rc::new(ControllerApi {
        controller: controller.clone(),
        configs: configs.clone(),
        mutation_quotas: QuotaManager::new(process_config.controller_quota_window, QuotaMetrics::new(&registry)),
        authorization: Authorization::new(&process_config.security, &registry),
        initial_users: Rc::new(InitialUsers::new(&process_config.quorum.initial_scram_users)),
        broker_health: RefCell::new(BrokerHealth::new(process_config.session_timeout)),
        broker_progress: BrokerProgress::default(),
        registry: registry.clone(),
        admin_requests: Semaphore::new(ADMIN_REQUESTS_MAX),
        resources: Rc::new(HandlerResources::new(HandlerMemory::new(
            process_config.memory.handler_bytes,
            // A broker with a larger budget than this node forwards requests with more elements.
            process_config.memory.request_elements_max.max(REQUEST_ELEMENTS_MAX),
            registry.limits(),
        ))),
    });
    let measured = controller.clone();
    let measure = move |limit: ClusterLimit| (limit.usage(&measured.image()), limit.value(&measured.image()));
    let usage_task = spawn(Background, run_usage_loop(registry.clone(), measure));
    let rebalance_task = process_config
        .leader_rebalance_interval
        .map(|interval| spawn(Background, elect_leaders::run_rebalance_loop(controller.clone(), interval)));
    let takeover_task = process_config.wal.move_after.map(|move_after| {
        let wal = process_config.wal.clone();
        spawn(Background, takeovers::run(controller.clone(), process_config.session_timeout, move_after, wal))
    });
    let impairment_task = spawn(Background, impaired_leaders::run(controller.clone()));
    let defaults_task = spawn(Background, configs.clone().run_cluster_defaults_loop());
    let permit_task = permit.map(|path| spawn(Foreground, founding_permit::delete_when_used(controller.clone(), path)));
    let quorum_tasks = [
        spawn(Foreground, features::run_format_level_loop(controller.clone(), process_config.clone())),
        spawn(Foreground, api.initial_users.clone().run(controller.clone())),
        spawn(Background, configs.run_store_config_loop(security.clone())),
        spawn(Background, voters::warn_about_founding_config(controller.clone(), process_config)),
    ];
    let result = match listen(&security, &api, &registry) {
        Ok(_accept_tasks) => match either(stop.wait(), controller.failed()).await {
            Either::Left(()) => Ok(()),
            Either::Right(()) => Err(ControllerError::LogFailed),
        },
        Err(error) => Err(error),
    };
    drop((metrics_task, usage_task, rebalance_task, takeover_task, defaults_task, impairment_task, quorum_tasks));
    drop(permit_task);
    running_controller.borrow_mut().take();
    controller.shutdown().await;
    result
}

fn listen(
    security: &NodeSecurity,
    api: &Rc<ControllerApi>,
    registry: &Registry,
) -> Result<Vec<Task<()>>, ControllerError> {
    let process_config = api.configs.at_startup();
    let limits = ConnectionLimits {
        max_request_bytes: process_config.max_request_bytes.max(PEER_MESSAGE_BYTES_MAX),
        idle_timeout: process_config.connection_idle_timeout,
        authentication_timeout: process_config.authentication_timeout,
    };
    let quotas = QuotaManager::new(process_config.quota_window, QuotaMetrics::new(registry));
    let policy_source = api.clone();
    let current_policy = move || ConnectionPolicy {
        max_connections: max_connections(&policy_source.controller),
        max_connections_with_protected: max_connections(&policy_source.controller),
        protected_listener: None,
        config: policy_source.configs.current().connection_quotas.clone(),
        client_quotas: policy_source.controller.image().client_quotas.clone(),
    };
    let config = AcceptorConfig {
        limits,
        request_memory: RequestMemory::new(process_config.memory.request_bytes),
        connection_policy: Box::new(current_policy),
        connection_quotas: ConnectionQuotas::new(Arc::new(quotas)),
        next_connection_id: Arc::default(),
        metrics: None,
    };
    let acceptor = Acceptor::new(api.clone(), config);
    let mut accept_tasks = Vec::new();
    for configured in &process_config.controller_listeners {
        let address = configured.socket_address().ok_or_else(|| ControllerError::Address(configured.clone()))?;
        let listener = Listener::bind(address).map_err(|source| ControllerError::Listen { address, source })?;
        info!(address = %listener.local_addr(), "controller is listening");
        accept_tasks.push(spawn(Foreground, acceptor.clone().run(listener, security.listener(&configured.name))));
    }
    Ok(accept_tasks)
}

fn max_connections(controller: &Controller) -> usize {
    let limit = ClusterLimit::Brokers;
    limit.value(&controller.image()).max(limit.initial_value()) * CONNECTIONS_PER_BROKER
}

/// Keeps the first entry for each topic of a request. As in Kafka, it fails if the topic is repeated. Otherwise it gets
/// the result of `authorize`. An error in `request` takes precedence over both.
async fn admit_topics<T>(
    topics: Vec<T>,
    name: fn(&T) -> &str,
    request: Result<(), ApiError>,
    authorize: impl Fn(&str) -> Result<(), ApiError>,
) -> Vec<(T, Result<(), ApiError>)> {
    let mut positions = BTreeMap::new();
    let mut admitted: Vec<(T, Result<(), ApiError>)> = Vec::new();
    for topic in topics {
        maybe_yield().await;
        let position = *positions.entry(name(&topic).to_owned()).or_insert(admitted.len());
        match admitted.get_mut(position) {
            Some((_, outcome @ Ok(()))) => *outcome = Err(invalid_request("duplicate topic in request")),
            Some(_) => {}
            None => admitted.push((topic, request.clone())),
        }
    }
    for (topic, outcome) in admitted.iter_mut().filter(|(_, outcome)| outcome.is_ok()) {
        maybe_yield().await;
        *outcome = authorize(name(topic));
    }
    admitted
}

/// Like [`Iterator::any`], for the entries of a request.
async fn any_entry<T>(entries: &[T], predicate: impl Fn(&T) -> bool) -> bool {
    for entry in entries {
        maybe_yield().await;
        if predicate(entry) {
            return true;
        }
    }
    false
}

/// Returns the names that occur more than once.
fn duplicates<N: Ord + Clone>(names: impl Iterator<Item = N>) -> BTreeSet<N> {
    let mut seen = BTreeSet::new();
    names.filter(|name| !seen.insert(name.clone())).collect()
}

fn parse_sender(id: i32, epoch: i64) -> Result<(BrokerId, BrokerEpoch), ErrorCode> {
    BrokerId::from_wire(id).zip(BrokerEpoch::from_wire(epoch)).ok_or(ErrorCode::StaleBrokerEpoch)
}
