//! Forwards clients' admin requests to the active controller. Requests and responses pass through unchanged.
//!
//! A request travels in an Envelope with the identity of its client (KIP-590). The response is held back until this
//! broker has applied the change, so that the client's next request sees it.

use std::rc::Rc;
use std::time::Duration;

use bytes::Bytes;
use sakia_io::sync::semaphore::Semaphore;
use sakia_io::{Instant, OneshotSender, TaskPriority, now, sleep, spawn, timeout};
use sakia_network::forwarded_client::ForwardedClient;
use sakia_network::peer::RpcError;
use sakia_protocol::ids::MetadataIndex;
use tracing::debug;

use super::context::ClusterContext;
use super::controller_client::{ForwardOutcome, NOT_CONTROLLER_RETRY_DELAY};

/// The maximum number of forwarded requests in flight. Further ones wait within their timeouts, and the budget for
/// requests bounds those.
const IN_FLIGHT_MAX: usize = 256;

/// How long a response waits for this broker to apply the change. The change is committed in any case.
const METADATA_WAIT_MAX: Duration = Duration::from_secs(5);

/// Forwards each request in a task of its own.
pub(super) struct Forwarder {
    context: Rc<ClusterContext>,
    in_flight: Rc<Semaphore>,
}

impl Forwarder {
    pub(super) fn new(context: Rc<ClusterContext>) -> Self {
        Self { context, in_flight: Semaphore::new(IN_FLIGHT_MAX) }
    }

    /// Starts forwarding a request frame. `reply` receives the response frame, or `None` if the request failed.
    pub(super) fn forward(
        &self,
        frame: Bytes,
        client: ForwardedClient,
        max_wait: Duration,
        reply: OneshotSender<Option<Bytes>>,
    ) {
        let context = self.context.clone();
        let in_flight = self.in_flight.clone();
        let deadline = now() + max_wait;
        let relay = async move {
            let permit = timeout(max_wait, in_flight.acquire_one()).await.ok()?;
            let (response, index) = forward_with_retry(&context, &frame, &client, deadline).await?;
            drop(permit);
            // The rest of the time is a margin, because a late response would be reported as a timeout.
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
