//! Handles AlterConfigs and IncrementalAlterConfigs.
//!
//! A broker rejects the resources that the client may not alter. As in Kafka, it changes its own log levels, and checks
//! broker configs against its `server.properties`. It forwards the remaining resources to the controller, and merges
//! the results.

use std::borrow::Cow;
use std::rc::Rc;

use bytes::Bytes;
use sakia_config::DynamicScope;
use sakia_controller::server::{AlterConfigsBody, ErrorResponse, preprocess_alter_configs};
use sakia_network::connection::{Request, Response};
use sakia_protocol::client::decode_any_response;
use sakia_protocol::codec::{Reader, WireError};
use sakia_protocol::header::{LENGTH_BYTES, RequestHeader, encode_request};
use sakia_protocol::messages::alter_configs::AlterConfigsRequest;
use sakia_protocol::messages::incremental_alter_configs::IncrementalAlterConfigsRequest;

use super::authorization::Delegated;
use super::errors::ErrorCodes;
use super::forward::{DEFAULT_TIMEOUT_MS, relay};
use super::{ApiContext, decode, respond_with};

impl Delegated for AlterConfigsRequest {}

impl Delegated for IncrementalAlterConfigsRequest {}

pub(super) async fn handle<R>(context: Rc<ApiContext>, mut request: Request) -> Response
where
    R: AlterConfigsBody + ErrorResponse<Response: ErrorCodes> + Delegated,
{
    let mut body: R = match decode(&request).await {
        Ok(body) => body,
        Err(close) => return close,
    };
    let metadata = context.replicas.metadata();
    let authorize = |operation, kind, name: &str| context.authorize(&request, operation, kind, name);
    let stored = |scope: DynamicScope| metadata.with_image(|image| scope.values(image));
    let local = preprocess_alter_configs(&mut body, metadata.broker_config(), stored, authorize).await;
    // The only resource that succeeds without the controller is the broker's loggers.
    if !body.is_validate_only() && local.iter().flatten().any(|result| result.error_code == 0) {
        let node = context.config.node_id;
        context.access_control.log_change(&request, format_args!("altered the log levels of node {node}"));
    }
    let Request { api_key, api_version, correlation_id, .. } = request;
    let failed =
        |error| Response::Close(format!("failed to forward a part of the {} request: {error}", api_key.name()));
    let remaining_count = local.iter().filter(|result| result.is_none()).count();
    let mut frame = None;
    if remaining_count > 0 {
        if remaining_count == local.len() {
            request.run_sized(move || drop((body, local))).await;
            request.shrink_memory(0);
            return relay::<R>(&context, &request, remaining_count, DEFAULT_TIMEOUT_MS).await;
        }
        let client_id = request.client_id.as_deref().map(|id| Cow::Owned(id.to_owned()));
        let header = RequestHeader { api_key, api_version, correlation_id, client_id };
        (request.frame, request.body_start) = match request.run_sized(move || replace_body(&header, &body)).await {
            Ok(replaced) => replaced,
            Err(error) => return failed(error),
        };
        frame = match relay::<R>(&context, &request, remaining_count, DEFAULT_TIMEOUT_MS).await {
            Response::Frame(parts) => Some(Bytes::from(parts.concat()).slice(LENGTH_BYTES..)),
            other => return other,
        };
    }
    let merge = move || {
        let response = frame.map(|frame| decode_any_response::<R::Response>(&frame, api_key, api_version));
        let mut forwarded = response.transpose()?.map(R::results).unwrap_or_default().into_iter();
        Ok(R::response(local.into_iter().filter_map(|result| result.or_else(|| forwarded.next())).collect()))
    };
    match request.run_sized(merge).await {
        Ok(response) => respond_with(&request, response).await,
        Err(error) => failed(error),
    }
}

/// Encodes a request without its length prefix. Also returns the position of its body.
fn replace_body(header: &RequestHeader<'_>, body: &impl AlterConfigsBody) -> Result<(Bytes, usize), WireError> {
    let frame = encode_request(header, body)?.slice(LENGTH_BYTES..);
    let mut reader = Reader::new(&frame);
    RequestHeader::decode(&mut reader)?;
    let body_start = frame.len() - reader.remaining();
    Ok((frame, body_start))
}
