//! Forwards clients' admin requests to the active controller. Requests and responses pass through unchanged.
//!
//! A request travels in an Envelope with the identity of its client (KIP-590). The response is held back until this
//! broker has applied the change, so that the client's next request sees it.

use std::rc::Rc;
use std::time::Duration;

use bytes::Bytes;
use sakia_io::{Instant, OneshotSender, TaskPriority, now, sleep, spawn};
use sakia_network::forwarded_client::ForwardedClient;
use sakia_network::peer::RpcError;
use sakia_protocol::ids::MetadataIndex;
use tracing::debug;

use super::context::ClusterContext;
use super::controller_client::{ForwardOutcome, NOT_CONTROLLER_RETRY_DELAY};

/// How long a response waits for this broker to apply the change. The change is committed in any case.
const METADATA_WAIT_MAX: Duration = Duration::from_secs(5);

/// Starts forwarding a request frame. `reply` receives the response frame, or `None` if the request failed.
pub(super) fn start(
    context: Rc<ClusterContext>,
    frame: Bytes,
    client: ForwardedClient,
    max_wait: Duration,
    reply: OneshotSender<Option<Bytes>>,
) {
    let deadline = now() + max_wait;
    let relay = async move {
        let (response, index) = forward_with_retry(&context, &frame, &client, deadline).await?;
        // Half of the remaining time is left unused, because a late response would be reported as a timeout.
        let deadline = now() + METADATA_WAIT_MAX.min((deadline - now()) / 2);
        if let Some(index) = index
            && !context.wait_for_metadata(index, deadline).await
        {
            debug!(%index, "responding to a forwarded request before this broker has applied its change");
        }
        Some(response)
    };
    spawn(TaskPriority::Foreground, async move {
        let _ = reply.send(relay.await);
    })
    .detach();
}

/// Returns the response frame, and the metadata index that includes the change, if the request can make one.
///
/// Retries only if the request cannot have taken effect, because it was never sent or reached an inactive controller.
pub(super) async fn forward_with_retry(
    context: &ClusterContext,
    frame: &Bytes,
    client: &ForwardedClient,
    deadline: Instant,
) -> Option<(Bytes, Option<MetadataIndex>)> {
    let controller = &context.controller;
    let has_authorizer = context.config.security.authorizer.is_some();
    let client = &client.clone().with_needs_authorizer(has_authorizer);
    loop {
        match controller.forward(frame.clone(), client, deadline - now()).await {
            Ok(ForwardOutcome::Response { frame, index }) => return Some((frame, index)),
            Ok(ForwardOutcome::NotController) if now() < deadline => {
                sleep(controller.retry_delay(NOT_CONTROLLER_RETRY_DELAY)).await;
            }
            Ok(ForwardOutcome::NotController) => return None,
            Ok(ForwardOutcome::Rejected(error)) => {
                debug!(code = error.name(), "the controller rejected the envelope of a forwarded request");
                return None;
            }
            Err(RpcError::Unreachable { .. }) if now() < deadline => {}
            Err(error) => {
                debug!(%error, "failed to forward a request to the controller");
                return None;
            }
        }
    }
}
