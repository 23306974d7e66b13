//! Handles ConsoleEnvelope, in which the console of a node sends a read-only request in the name of its user.
//!
//! The inner request takes the path of any other: it is authorized for that user and charged to that user's quotas. It
//! has a connection state of its own, because one connection carries the requests of all users and is never muted.

use std::rc::Rc;

use bytes::{Buf, Bytes};
use sakia_network::connection::{LocalFuture, Request, Response};
use sakia_network::forwarded_client::ForwardedClient;
use sakia_protocol::api::ApiKey;
use sakia_protocol::api::error::ErrorCode;
use sakia_protocol::codec::{Reader, WireError, Writer};
use sakia_protocol::fetch_view::FetchView;
use sakia_protocol::header::{LENGTH_BYTES, encode_response, encode_response_header};
use sakia_protocol::messages::console_envelope::{ConsoleEnvelopeRequest, ConsoleEnvelopeResponse};
use sakia_protocol::messages::envelope::EnvelopeRequest;
use sakia_replica::fetch_session::NO_SESSION_ID;
use tracing::debug;

use super::authorization::admit;
use super::list_offsets::CONSUMER_REPLICA_ID;
use super::{ApiContext, ConnectionState};

/// The APIs that an envelope may contain. None of them changes anything or creates a topic.
const READ_ONLY_APIS: &[ApiKey] = &[
    ApiKey::Fetch,
    ApiKey::ListOffsets,
    ApiKey::OffsetFetch,
    ApiKey::DescribeGroups,
    ApiKey::ListGroups,
    ApiKey::DescribeConfigs,
    ApiKey::DescribeLogDirs,
    ApiKey::DescribeQuorum,
    ApiKey::ConsumerGroupDescribe,
    ApiKey::DescribeMetrics,
    ApiKey::DescribeReplicas,
    ApiKey::DescribeLag,
    ApiKey::DescribeGroupLag,
    ApiKey::DescribeAcls,
    ApiKey::DescribeClientQuotas,
    ApiKey::DescribeUserScramCredentials,
    ApiKey::ListTransactions,
    ApiKey::DescribeTransactions,
];

/// The session epoch of a fetch that neither uses nor creates a session.
const SESSIONLESS_EPOCH: i32 = -1;

pub(super) fn start(context: Rc<ApiContext>, mut request: Request) -> LocalFuture<Response> {
    Box::pin(async move {
        let envelope = match admit::<ConsoleEnvelopeRequest>(&context, &mut request).await {
            Ok((envelope, _)) => envelope,
            Err(response) => return response,
        };
        // The quotas of the sending node do not apply.
        request.stats.mark_inter_broker();
        let correlation_id = request.correlation_id;
        let stats = request.stats.clone();
        let result = match unwrap_request(&context, request, envelope) {
            Ok(inner) => {
                let response = super::start_with_quotas(&context, inner, &ConnectionState::default()).await;
                Ok(response.await)
            }
            Err(error) => Err(error),
        };
        let (response_data, budget) = match result {
            Ok(Response::Frame(parts)) => (Ok(parts), None),
            Ok(Response::BudgetedFrame(parts, permit, priority)) => (Ok(parts), Some((permit, priority))),
            Ok(Response::Close(reason)) => {
                debug!(reason, "rejected a request of a console");
                (Err(ErrorCode::InvalidRequest), None)
            }
            Ok(Response::NoResponse) => (Err(ErrorCode::UnknownServerError), None),
            Err(error) => (Err(error), None),
        };
        let frame = match response_data {
            Ok(parts) => wrap_response(correlation_id, parts),
            Err(error) => {
                stats.record_error(error.code());
                let body = ConsoleEnvelopeResponse { error_code: error.code(), response_data: None };
                encode_response(ApiKey::ConsoleEnvelope, 0, correlation_id, &body).map(|frame| vec![frame])
            }
        };
        match (frame, budget) {
            (Ok(frame), Some((permit, priority))) => Response::BudgetedFrame(frame, permit, priority),
            (Ok(frame), None) => Response::Frame(frame),
            (Err(error), _) => Response::Close(format!("failed to encode the ConsoleEnvelope response: {error}")),
        }
    })
}

/// Turns the frame of the inner response into that of a [`ConsoleEnvelopeResponse`], without copying its megabytes.
fn wrap_response(correlation_id: i32, mut parts: Vec<Bytes>) -> Result<Vec<Bytes>, WireError> {
    parts[0].advance(LENGTH_BYTES);
    let inner_bytes = parts.iter().map(Bytes::len).sum();
    let mut writer = Writer::new();
    encode_response_header(&mut writer, ApiKey::ConsoleEnvelope, 0, correlation_id);
    writer.set_form(ApiKey::ConsoleEnvelope.form(0)?);
    writer.length(Some(inner_bytes))?;
    let head_bytes = writer.len();
    writer.i16(ErrorCode::None.code());
    writer.no_tagged();
    let length = writer.len() + inner_bytes;
    let prefix = i32::try_from(length).map_err(|_| WireError::TooLarge(length))?.to_be_bytes();
    let fields = writer.into_bytes();
    parts.insert(0, Bytes::from([&prefix, &fields[..head_bytes]].concat()));
    parts.push(fields.slice(head_bytes..));
    parts.retain(|part| !part.is_empty());
    Ok(parts)
}

fn unwrap_request(context: &ApiContext, outer: Request, body: ConsoleEnvelopeRequest) -> Result<Request, ErrorCode> {
    let envelope = EnvelopeRequest {
        request_data: body.request_data,
        request_principal: Some(body.request_principal),
        client_host_address: body.client_host_address,
    };
    let user = ForwardedClient::from_envelope(&envelope)?;
    // A console without an authorizer requires no login, and a broker without one would ignore the user's ACLs.
    if user.needs_authorizer() != context.access_control.is_enabled() {
        return Err(ErrorCode::SecurityDisabled);
    }
    let inner = user.unwrap_request(outer, envelope.request_data, READ_ONLY_APIS)?;
    if is_from_consumer(&inner) {
        Ok(Request { stats: Rc::default(), ..inner })
    } else {
        Err(ErrorCode::InvalidRequest)
    }
}

/// Returns `false` for a request that would act as a replica or change a fetch session.
fn is_from_consumer(request: &Request) -> bool {
    match request.api_key {
        ApiKey::Fetch => {
            let mut view = FetchView::default();
            view.decode(&request.frame, request.body_start, request.api_version).is_ok()
                && view.replica().is_none()
                && (view.session_id(), view.session_epoch()) == (NO_SESSION_ID, SESSIONLESS_EPOCH)
        }
        // The replica ID is the first field in every version.
        ApiKey::ListOffsets => Reader::new(&request.body()).i32() == Ok(CONSUMER_REPLICA_ID),
        _ => true,
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn wrapped_parts_are_the_encoding_of_the_envelope() {
        let parts = vec![Bytes::from_static(b"\0\0\x01\x2ehi"), Bytes::from(vec![7; 300])];
        let response_data = Some(Bytes::from(parts.concat()).slice(LENGTH_BYTES..));
        let body = ConsoleEnvelopeResponse { error_code: 0, response_data };
        let expected = encode_response(ApiKey::ConsoleEnvelope, 0, 9, &body).unwrap();
        assert_eq!(wrap_response(9, parts).unwrap().concat(), expected);
    }
}
