//! Handles AlterConfigs and IncrementalAlterConfigs.
//!
//! As in Kafka, a broker changes its own log levels, and checks broker configs against its `server.properties`. It
//! forwards the resources that this does not settle to the controller, and merges the results.

use std::borrow::Cow;
use std::rc::Rc;

use bytes::Bytes;
use sakia_config::DynamicScope;
use sakia_controller::server::{AlterConfigsBody, preprocess_alter_configs};
use sakia_network::connection::{Request, Response};
use sakia_protocol::client::decode_any_response;
use sakia_protocol::codec::{Reader, WireError};
use sakia_protocol::header::{LENGTH_BYTES, RequestHeader, encode_request};

use super::authorization::Delegated;
use super::errors::ErrorCodes;
use super::{ApiContext, decode, forward, respond};

pub(super) async fn handle<R>(context: Rc<ApiContext>, mut request: Request) -> Response
where
    R: AlterConfigsBody<Response: ErrorCodes> + Delegated,
{
    let mut body: R = match forward::check_size(&request).and_then(|()| decode(&request)) {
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
    if local.iter().all(Option::is_none) {
        return forward::relay(&context, &request).await;
    }
    let api_key = request.api_key;
    let api_version = request.api_version;
    let failed =
        |error| Response::Close(format!("failed to forward a part of the {} request: {error}", api_key.name()));
    let mut forwarded = Vec::new().into_iter();
    if local.iter().any(Option::is_none) {
        let client_id = request.client_id.as_deref().map(Cow::Borrowed);
        let header = RequestHeader { api_key, api_version, correlation_id: request.correlation_id, client_id };
        let frame = match replace_body(&header, &body) {
            Ok(frame) => frame,
            Err(error) => return failed(error),
        };
        (request.frame, request.body_start) = frame;
        let frame = match forward::relay(&context, &request).await {
            Response::Frame(parts) => Bytes::from(parts.concat()),
            other => return other,
        };
        forwarded = match decode_any_response::<R::Response>(&frame.slice(LENGTH_BYTES..), api_key, api_version) {
            Ok(response) => R::results(response).into_iter(),
            Err(error) => return failed(error),
        };
    }
    let results = local.into_iter().filter_map(|result| result.or_else(|| forwarded.next()));
    respond(&request, &R::response(results.collect()))
}

/// Encodes a request without its length prefix. Also returns the position of its body.
fn replace_body(header: &RequestHeader<'_>, body: &impl AlterConfigsBody) -> Result<(Bytes, usize), WireError> {
    let frame = encode_request(header, body)?.slice(LENGTH_BYTES..);
    let mut reader = Reader::new(&frame);
    RequestHeader::decode(&mut reader)?;
    let body_start = frame.len() - reader.remaining();
    Ok((frame, body_start))
}
