//! Forwards clients' admin requests to the active controller. Requests and responses pass through unchanged.

use std::rc::Rc;
use std::time::Duration;

use bytes::Bytes;
use sakia_io::{OneshotSender, TaskPriority, now, sleep, spawn};
use sakia_network::peer::RpcError;
use tracing::debug;

use super::context::ClusterContext;
use super::controller_client::{ControllerClient, ForwardOutcome, NOT_CONTROLLER_RETRY_DELAY};
use super::in_flight::InFlightLimit;

/// The maximum number of forwarded requests in flight. Further requests fail immediately with REQUEST_TIMED_OUT.
const IN_FLIGHT_MAX: usize = 256;

/// Forwards each request in a task of its own.
pub(super) struct Forwarder {
    context: Rc<ClusterContext>,
    in_flight: InFlightLimit,
}

impl Forwarder {
    pub(super) fn new(context: Rc<ClusterContext>) -> Self {
        Self { context, in_flight: InFlightLimit::new(IN_FLIGHT_MAX) }
    }

    /// Starts forwarding a request frame. `reply` receives the response frame, or `None` if the request failed.
    pub(super) fn forward(&self, frame: Bytes, timeout: Duration, reply: OneshotSender<Option<Bytes>>) {
        let Some(permit) = self.in_flight.try_acquire() else {
            let _ = reply.send(None);
            return;
        };
        let context = self.context.clone();
        spawn(TaskPriority::Foreground, async move {
            let response = forward_with_retry(&context.controller, &frame, timeout).await;
            let _ = reply.send(response);
            drop(permit);
        })
        .detach();
    }
}

/// Retries only if the request cannot have taken effect, because it was never sent or reached an inactive controller.
async fn forward_with_retry(controller: &ControllerClient, frame: &Bytes, timeout: Duration) -> Option<Bytes> {
    let deadline = now() + timeout;
    loop {
        match controller.forward(frame.clone(), deadline - now()).await {
            Ok(ForwardOutcome::Response(response)) => return Some(response),
            Ok(ForwardOutcome::NotController) if now() < deadline => {
                sleep(controller.retry_delay(NOT_CONTROLLER_RETRY_DELAY)).await;
            }
            Ok(ForwardOutcome::NotController) => return None,
            Err(RpcError::Unreachable { .. }) if now() < deadline => {}
            Err(error) => {
                debug!(%error, "failed to forward a request to the controller");
                return None;
            }
        }
    }
}
