//! Handles Envelope (KIP-590), in which a broker forwards a request together with the identity of its client.
//!
//! The inner request passes the authorization step with that identity.
//!
//! A broker that has an authorizer says so in a tagged field. A controller without one then rejects the request, because
//! it would otherwise let every client of that broker change the cluster.

use bytes::Bytes;
use sakia_network::connection::{Request, Response};
use sakia_network::forwarded_client::ForwardedClient;
use sakia_protocol::api::ApiKey;
use sakia_protocol::api::error::ErrorCode;
use sakia_protocol::header::{LENGTH_BYTES, encode_response};
use sakia_protocol::messages::envelope::{EnvelopeRequest, EnvelopeResponse};
use tracing::debug;

use super::Authorization;
use crate::Controller;
use crate::server::apis::is_alteration;
use crate::server::{FORWARDED_APIS, decode};

/// `handle_inner` handles the forwarded request once it has been admitted.
pub(crate) async fn handle(
    controller: &Controller,
    authorization: &Authorization,
    request: Request,
    handle_inner: impl AsyncFnOnce(&Request) -> Response,
) -> Response {
    let Request { api_version, correlation_id, .. } = request;
    let envelope = match decode(&request) {
        Ok(envelope) => envelope,
        Err(close) => return close,
    };
    let body = match serve_inner(controller, authorization, request, envelope, handle_inner).await {
        Ok(response) => response,
        Err(error) => EnvelopeResponse { error_code: error.code(), ..Default::default() },
    };
    match encode_response(ApiKey::Envelope, api_version, correlation_id, &body) {
        Ok(frame) => Response::Frame(vec![frame]),
        Err(error) => Response::Close(format!("failed to encode the Envelope response: {error}")),
    }
}

async fn serve_inner(
    controller: &Controller,
    authorization: &Authorization,
    outer: Request,
    envelope: EnvelopeRequest,
    handle_inner: impl AsyncFnOnce(&Request) -> Response,
) -> Result<EnvelopeResponse, ErrorCode> {
    let client = ForwardedClient::from_envelope(&envelope)?;
    let lacks_authorizer = client.needs_authorizer() && !authorization.access_control().is_enabled();
    let request = client.unwrap_request(outer, envelope.request_data, FORWARDED_APIS)?;
    // Only the active controller is certain to have the latest ACLs.
    controller.ensure_active().await.map_err(|_| ErrorCode::NotController)?;
    let response = match authorization.admit(controller, &request).await {
        Ok(()) if lacks_authorizer => authorization.reject_without_authorizer(&request).await,
        Ok(()) => handle_inner(&request).await,
        Err(response) => response,
    };
    match response {
        Response::Frame(parts) => Ok(EnvelopeResponse {
            response_data: Some(Bytes::from(parts.concat()).slice(LENGTH_BYTES..)),
            error_code: ErrorCode::None.code(),
            // An error such as TOPIC_ALREADY_EXISTS also tells the client about a change.
            metadata_index: if is_alteration(request.api_key) { controller.commit_index().get() } else { 0 },
        }),
        // The connection stays open, because the broker would otherwise fail over to another controller.
        Response::Close(reason) => {
            debug!(reason, "rejected a forwarded request");
            Err(ErrorCode::UnsupportedVersion)
        }
        Response::BudgetedFrame(..) | Response::NoResponse => Err(ErrorCode::UnknownServerError),
    }
}
