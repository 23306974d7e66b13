//! The request handlers' part of relaying (docs/design/relay.md). The sessions are in [`sakia_wal::relay`].
//!
//! On the relay, `produce` sends batches to their leaders before the local ones are appended. All other requests are
//! handled locally first, and `queries` forwards the entries that need the leader. Fetches are never forwarded. On
//! the leader, this module handles Relay requests, and runs the requests in them as if their clients had sent them.

mod produce;
mod queries;

use std::rc::Rc;

use bytes::{Buf, Bytes};
use sakia_network::connection::{LocalFuture, Request, Response};
use sakia_network::forwarded_client::ForwardedClient;
use sakia_network::handler_memory::ELEMENT_BYTES;
use sakia_protocol::api::ApiKey;
use sakia_protocol::codec::{Reader, decode_exact};
use sakia_protocol::header::{LENGTH_BYTES, RequestHeader, decode_response_header, encode_request};
use sakia_protocol::messages::relay::RelayRequest;
use sakia_protocol::topic_ref::TopicRef;
use sakia_replica::fetch_session::ResponsePartition;
use sakia_replica::partition::messages::ReplicationPath;
use sakia_replica::partition::relay_route::RelayStamp;
use sakia_wal::relay::{OutgoingRequest, RelayedRequestHandler, RelayedResponse};

use super::authorization::serve;
use super::client_zone::ConnectionZone;
use super::{ApiContext, ClientConnection, ConnectionState, find_topic};
pub(super) use produce::RelayedProduce;
pub(super) use queries::serve_at_leaders;

/// The number of requests that a connection may have in flight once it has used the relay. It carries what the client
/// would otherwise send to several brokers, and each request takes twice as long.
pub(super) const REQUESTS_IN_FLIGHT_MAX: usize = 256;

/// Returns whether a topic exists and uses relays.
pub(super) fn is_enabled_for(context: &ApiContext, topic: TopicRef<'_>) -> bool {
    context.replicas.with_image(|image| find_topic(image, topic).is_ok_and(|topic| context.relay.is_enabled_for(topic)))
}

/// Removes the hints of KIP-951 for topics that use relays. They name the true leader, which may be in another zone,
/// and the client finds its relay in the next Metadata response instead.
pub(super) fn remove_leader_hints(context: &ApiContext, partitions: &mut [ResponsePartition]) {
    for entry in partitions.iter_mut().filter(|entry| entry.data.current_leader.is_some()) {
        if is_enabled_for(context, entry.topic.as_topic_ref()) {
            entry.data.current_leader = None;
        }
    }
}

/// Handles a Relay request.
pub(super) fn start(context: Rc<ApiContext>, request: Request, state: ConnectionState) -> LocalFuture<Response> {
    serve(context.clone(), request, async move |_: &ApiContext, request: &Request, body: RelayRequest| {
        // The relay has applied the quotas of the clients.
        request.stats.mark_inter_broker();
        state.leader_session.handle(&context.relay, context.clone(), request, body).await
    })
}

impl RelayedRequestHandler for ApiContext {
    fn start(
        self: Rc<Self>,
        request: Request,
        stamp: RelayStamp,
        is_limited: bool,
    ) -> LocalFuture<LocalFuture<RelayedResponse>> {
        Box::pin(start_relayed(self, request, stamp, is_limited))
    }
}

async fn start_relayed(
    context: Rc<ApiContext>,
    request: Request,
    stamp: RelayStamp,
    is_limited: bool,
) -> LocalFuture<RelayedResponse> {
    if request.api_key == ApiKey::Produce {
        let response = super::produce::start_relayed(context, request, stamp, is_limited).await;
        return Box::pin(async {
            let (response, path) = response.await;
            RelayedResponse { frame: without_length(response), path }
        });
    }
    // The relay applies the client's quotas.
    request.stats.mark_inter_broker();
    let state = Rc::new(ClientConnection { zone: ConnectionZone::relayed(), ..ClientConnection::default() });
    let response = super::start(context, request, state).await;
    Box::pin(async { RelayedResponse { frame: without_length(response.await), path: ReplicationPath::Direct } })
}

fn without_length(response: Response) -> Option<Bytes> {
    match response {
        Response::Frame(parts) | Response::BudgetedFrame(parts, ..) => {
            let mut frame = Bytes::from(parts.concat());
            frame.advance(LENGTH_BYTES);
            Some(frame)
        }
        Response::NoResponse => Some(Bytes::new()),
        Response::Close(_) => None,
    }
}

/// Encodes a request in the name of the client of `original`. `entries` is its number of topics and partitions.
fn outgoing<'a, R: sakia_protocol::api::Request>(
    original: &Request,
    stamp: RelayStamp,
    body: &R,
    entries: usize,
) -> Option<OutgoingRequest<'a>> {
    let client_id = original.client_id.as_deref().map(Into::into);
    let header = RequestHeader { api_key: R::KEY, api_version: original.api_version, correlation_id: 0, client_id };
    let frame = encode_request(&header, body).ok()?;
    // A request without entries needs memory too.
    let handler_bytes = (entries + 1) * ELEMENT_BYTES;
    Some(OutgoingRequest { stamp, client: ForwardedClient::of(original), frame, handler_bytes, produce: None })
}

fn decode_response<R: sakia_protocol::api::Request>(frame: &Bytes, api_version: i16) -> Option<R::Response> {
    let mut reader = Reader::new(frame);
    decode_response_header(&mut reader, R::KEY, api_version).ok()?;
    decode_exact(&frame.slice(reader.position()..), api_version).ok()
}
