//! Handles the requests with which other brokers reach the share coordinators of this one.

use std::rc::Rc;

use sakia_config::internal_topics::SHARE_STATE_TOPIC;
use sakia_coordinator::group::metadata::GroupType;
use sakia_coordinator::share::{ShareSnapshot, StateApi, StateRequest};
use sakia_io::{OneshotReceiver, maybe_yield, oneshot};
use sakia_network::connection::{LocalFuture, Request, Response};
use sakia_protocol::api::ApiKey;
use sakia_protocol::api::error::ErrorCode;
use sakia_protocol::messages::delete_share_group_state::DeleteShareGroupStateRequest;
use sakia_protocol::messages::initialize_share_group_state::InitializeShareGroupStateRequest;
use sakia_protocol::messages::read_share_group_state::ReadShareGroupStateRequest;
use sakia_protocol::messages::read_share_group_state_summary::ReadShareGroupStateSummaryRequest;
use sakia_protocol::messages::write_share_group_state::WriteShareGroupStateRequest;
use sakia_replica::coordinators::{CoordinatorRequest, coordinator_partition};

use crate::api::authorization::{Rule, admit};
use crate::api::groups::{check_enabled, is_leader};
use crate::api::{ApiContext, ready, unsupported};

pub(in crate::api) const APIS: [ApiKey; 5] = [
    ApiKey::InitializeShareGroupState,
    ApiKey::ReadShareGroupState,
    ApiKey::WriteShareGroupState,
    ApiKey::DeleteShareGroupState,
    ApiKey::ReadShareGroupStateSummary,
];

/// Delivers a request before the next one is read, so that the writes of one connection commit concurrently.
pub(in crate::api) async fn start(context: Rc<ApiContext>, request: Request) -> LocalFuture<Response> {
    match request.api_key {
        ApiKey::InitializeShareGroupState => start_as::<InitializeShareGroupStateRequest>(context, request).await,
        ApiKey::ReadShareGroupState => start_as::<ReadShareGroupStateRequest>(context, request).await,
        ApiKey::WriteShareGroupState => start_as::<WriteShareGroupStateRequest>(context, request).await,
        ApiKey::DeleteShareGroupState => start_as::<DeleteShareGroupStateRequest>(context, request).await,
        ApiKey::ReadShareGroupStateSummary => start_as::<ReadShareGroupStateSummaryRequest>(context, request).await,
        _ => ready(unsupported(&request)),
    }
}

async fn start_as<R: StateApi + Rule>(context: Rc<ApiContext>, mut request: Request) -> LocalFuture<Response> {
    let (body, responder) = match admit::<R>(&context, &mut request).await {
        Ok(admitted) => admitted,
        Err(response) => return ready(response),
    };
    request.stats.mark_inter_broker();
    let mut pending = Vec::new();
    for (partition, operation) in request.run_sized(move || body.into_requests()).await {
        pending.push((partition, deliver(&context, operation).await));
        maybe_yield().await;
    }
    Box::pin(async move {
        let mut results = Vec::with_capacity(pending.len());
        for (partition, delivered) in pending {
            let result = match delivered {
                Ok(response) => request.wait_for(response).await.unwrap_or(Err(ErrorCode::CoordinatorNotAvailable)),
                Err(error) => Err(error),
            };
            results.push((partition, result.map(|snapshot| snapshot.map(Into::into))));
            maybe_yield().await;
        }
        let response = request.run_sized(move || R::response(results)).await;
        responder.respond(&context, &request, response).await
    })
}

async fn deliver(
    context: &ApiContext,
    request: Option<StateRequest>,
) -> Result<OneshotReceiver<Result<Option<ShareSnapshot>, ErrorCode>>, ErrorCode> {
    check_enabled(context, GroupType::Share).map_err(|rejection| rejection.code)?;
    let request = request.ok_or(ErrorCode::InvalidRequest)?;
    let name = request.key.to_string();
    let key = context.replicas.with_image(|image| coordinator_partition(image, SHARE_STATE_TOPIC, &name));
    let key = key.filter(|key| is_leader(context, *key)).ok_or(ErrorCode::NotCoordinator)?;
    let (reply, response) = oneshot();
    context.shares.coordinators.deliver(CoordinatorRequest { key, request, reply }).await;
    Ok(response)
}
