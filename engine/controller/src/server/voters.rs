//! Handles AddRaftVoter and RemoveRaftVoter (KIP-853), and derives a node's part in the quorum from its configuration.

use std::sync::Arc;
use std::time::Duration;

use sakia_config::{BrokerConfig, ControllerAddress};
use sakia_protocol::api::error::ErrorCode;
use sakia_protocol::ids::BrokerId;
use sakia_protocol::messages::add_raft_voter::{AddRaftVoterRequest, AddRaftVoterResponse};
use sakia_protocol::messages::remove_raft_voter::{RemoveRaftVoterRequest, RemoveRaftVoterResponse};
use tracing::warn;

use super::{AdminContext, ApiError, invalid_request};
use crate::{Controller, ControllerConfig, Endpoint, VoterChangeError};

/// The longest time that a request waits for an observer to catch up or for another change to be committed.
const VOTER_CHANGE_WAIT_MAX: Duration = Duration::from_secs(5);

/// Sets the fields of `config` that determine how the node founds or joins a quorum.
pub(super) fn with_quorum_config(config: ControllerConfig, process: &BrokerConfig) -> ControllerConfig {
    let quorum = &process.quorum;
    let own = process.advertised_controller_listeners.first().expect("a controller has a controller listener");
    let endpoint = |host: &str, port| Endpoint { listener: own.name.clone(), host: host.to_owned(), port };
    let address = |address: &ControllerAddress| endpoint(&address.host, address.port);
    let mut initial_voters: std::collections::BTreeMap<_, _> =
        quorum.voters.iter().map(|voter| (voter.id, address(&voter.address))).collect();
    // The other nodes already reach a static voter at the address in their list.
    let static_endpoint = initial_voters.get(&process.node_id).cloned();
    let own_endpoint = static_endpoint.clone().unwrap_or_else(|| endpoint(&own.host, own.port));
    if quorum.is_standalone {
        initial_voters.insert(process.node_id, own_endpoint.clone());
    }
    ControllerConfig {
        initial_voters,
        bootstrap_servers: quorum.bootstrap_servers.iter().map(address).collect(),
        endpoint: own_endpoint,
        auto_join: quorum.auto_join,
        is_static_voter: static_endpoint.is_some(),
        format_levels: quorum.format_levels,
        founding_delay: quorum.founding_delay,
        ..config
    }
}

/// Warns once if this node was the only initial voter of a quorum that has grown, and cannot ask the others.
pub(super) async fn warn_about_founding_config(controller: Controller, config: Arc<BrokerConfig>) {
    let quorum = &config.quorum;
    let is_sole_static_voter = quorum.voters.len() == 1 && quorum.bootstrap_servers.is_empty();
    if quorum.founding_enabled != Some(true) || (!quorum.is_standalone && !is_sole_static_voter) {
        return;
    }
    while controller.image().voters.keys().all(|id| *id == config.node_id) {
        controller.wait_for_entry_after(controller.commit_index(), Duration::from_secs(60)).await;
    }
    warn!(
        "the quorum has other voters, but this controller's configuration names only itself. If it loses its disk \
         and no other node reaches it at startup, it founds a second cluster. List all controllers in \
         controller.quorum.bootstrap.servers, and remove controller.quorum.voters"
    );
}

/// The voter keeps the endpoint at which it has been replicating as an observer, which is known to work.
pub(super) async fn add(
    context: &AdminContext<'_>,
    config: &BrokerConfig,
    body: &AddRaftVoterRequest,
) -> Result<AddRaftVoterResponse, ApiError> {
    let controller = context.controller;
    let id = check_voter_request(controller, body.cluster_id.as_deref(), body.voter_id).await?;
    if body.voter_directory_id.is_zero() {
        return Err(invalid_request("The request has no directory ID."));
    }
    let name = config.advertised_controller_listeners.first().map_or("", |listener| &listener.name);
    if !body.listeners.iter().any(|listener| listener.name.eq_ignore_ascii_case(name)) {
        return Err(invalid_request(format!("The request has no endpoint for the listener {name}.")));
    }
    // Half of the client's timeout remains for the commit.
    let max_wait = Duration::from_millis(u64::try_from(body.timeout_ms / 2).unwrap_or(0));
    context.audit(format_args!("requested the addition of voter {id}"));
    controller.add_voter(id, body.voter_directory_id, max_wait.min(VOTER_CHANGE_WAIT_MAX)).await?;
    Ok(AddRaftVoterResponse { throttle_time_ms: 0, error_code: 0, error_message: None })
}

pub(super) async fn remove(
    context: &AdminContext<'_>,
    body: &RemoveRaftVoterRequest,
) -> Result<RemoveRaftVoterResponse, ApiError> {
    let controller = context.controller;
    let id = check_voter_request(controller, body.cluster_id.as_deref(), body.voter_id).await?;
    // DescribeQuorum reports zero for a voter that has never reported its directory ID.
    let has_no_directory = || controller.controllers().iter().any(|it| it.id == id && it.directory_id.is_none());
    if body.voter_directory_id.is_zero() && !has_no_directory() {
        return Err(invalid_request("The request has no directory ID."));
    }
    context.audit(format_args!("requested the removal of voter {id}"));
    controller.remove_voter(id, body.voter_directory_id, VOTER_CHANGE_WAIT_MAX).await?;
    Ok(RemoveRaftVoterResponse { throttle_time_ms: 0, error_code: 0, error_message: None })
}

async fn check_voter_request(
    controller: &Controller,
    cluster_id: Option<&str>,
    voter_id: i32,
) -> Result<BrokerId, ApiError> {
    controller.ensure_active().await.map_err(VoterChangeError::from)?;
    let own = controller.image().cluster_id.clone();
    if let Some(other) = cluster_id.filter(|id| *id != own) {
        let message = format!("The request is for cluster {other}, but this is cluster {own}.");
        return Err(ApiError::with_message(ErrorCode::InconsistentClusterId, message));
    }
    BrokerId::from_wire(voter_id).ok_or_else(|| invalid_request("The voter ID is negative."))
}
