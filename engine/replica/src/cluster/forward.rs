//! Forwards clients' admin requests to the active controller. Requests and responses pass through unchanged.
//!
//! A request travels in an Envelope with the identity of its client (KIP-590).

use std::rc::Rc;
use std::time::Duration;

use bytes::Bytes;
use sakia_io::sync::semaphore::Semaphore;
use sakia_io::{OneshotSender, TaskPriority, now, sleep, spawn};
use sakia_network::forwarded_client::ForwardedClient;
use sakia_network::peer::RpcError;
use tracing::debug;

use super::context::ClusterContext;
use super::controller_client::{ForwardOutcome, NOT_CONTROLLER_RETRY_DELAY};

/// The maximum number of forwarded requests in flight. Further requests fail immediately with REQUEST_TIMED_OUT.
const IN_FLIGHT_MAX: usize = 256;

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
        timeout: Duration,
        reply: OneshotSender<Option<Bytes>>,
    ) {
        let Some(permit) = self.in_flight.try_acquire_one() else {
            let _ = reply.send(None);
            return;
        };
        let context = self.context.clone();
        spawn(TaskPriority::Foreground, async move {
            let response = forward_with_retry(&context, &frame, &client, timeout).await;
            let _ = reply.send(response);
            drop(permit);
        })
        .detach();
    }
}

/// Retries only if the request cannot have taken effect, because it was never sent or reached an inactive controller.
pub(super) async fn forward_with_retry(
    context: &ClusterContext,
    frame: &Bytes,
    client: &ForwardedClient,
    timeout: Duration,
) -> Option<Bytes> {
    let controller = &context.controller;
    let deadline = now() + timeout;
    let has_authorizer = context.config.security.authorizer.is_some();
    let client = &client.clone().with_needs_authorizer(has_authorizer);
    loop {
        match controller.forward(frame.clone(), client, deadline - now()).await {
            Ok(ForwardOutcome::Response(response)) => return Some(response),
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
