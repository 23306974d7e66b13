//! Generates producer IDs from blocks that the controller allocates to this broker.
//!
//! No ID is issued twice: a block belongs to one process and is never persisted.

use std::ops::Range;
use std::rc::Rc;
use std::time::Duration;

use sakia_io::{OneshotSender, Receiver, Sender, TrySendError, mailbox};
use sakia_protocol::api::error::ErrorCode;
use sakia_protocol::messages::allocate_producer_ids::AllocateProducerIdsRequest;
use tracing::debug;

use super::context::ClusterContext;
use super::controller_client::Channel;

/// The timeout of one AllocateProducerIds request.
const ALLOCATE_TIMEOUT: Duration = Duration::from_secs(5);

/// The maximum number of requests that wait for a block. Further requests fail with COORDINATOR_LOAD_IN_PROGRESS.
const PENDING_REQUESTS_MAX: usize = 1024;

type ProducerIdSender = OneshotSender<Result<i64, ErrorCode>>;

/// Queues requests for producer IDs.
pub(super) struct ProducerIdManager(Sender<ProducerIdSender>);

impl ProducerIdManager {
    /// Returns the manager, and the task that serves its requests until the manager is dropped.
    pub(super) fn new(context: Rc<ClusterContext>) -> (Self, impl Future<Output = ()>) {
        let (sender, receiver) = mailbox(PENDING_REQUESTS_MAX);
        (Self(sender), serve(context, receiver))
    }

    /// Sends an unused producer ID to `reply`, or COORDINATOR_LOAD_IN_PROGRESS if none is available.
    pub(super) fn generate(&self, reply: ProducerIdSender) {
        if let Err(TrySendError::Full(reply) | TrySendError::Closed(reply)) = self.0.try_send(reply) {
            reject(reply);
        }
    }
}

/// Serves the queued requests in order, and fetches a new block when the current one is exhausted.
async fn serve(context: Rc<ClusterContext>, mut requests: Receiver<ProducerIdSender>) {
    let mut unused_ids = 0..0;
    while let Some(reply) = requests.recv().await {
        if unused_ids.is_empty() {
            let Some(block) = allocate_block(&context).await else {
                // Fail all queued requests, so that none of them waits for one timeout per request ahead of it.
                reject(reply);
                while let Some(queued) = requests.try_recv() {
                    reject(queued);
                }
                continue;
            };
            unused_ids = block;
        }
        let id = unused_ids.next().expect("the block is not empty");
        // If the client has disconnected, the ID is simply never used.
        let _ = reply.send(Ok(id));
    }
}

pub(super) async fn allocate_block(context: &ClusterContext) -> Option<Range<i64>> {
    let broker_epoch = context.broker_epoch()?.get();
    let request = AllocateProducerIdsRequest { broker_id: context.broker_id().get(), broker_epoch };
    match context.controller.call(Channel::Internal, &request, 0, ALLOCATE_TIMEOUT).await {
        Ok(response) if response.error_code == ErrorCode::None.code() => {
            let end = response.producer_id_start.checked_add(i64::from(response.producer_id_len));
            end.map(|end| response.producer_id_start..end).filter(|block| block.start >= 0 && !block.is_empty())
        }
        Ok(response) => {
            debug!(code = response.error_code, "the controller rejected a request for a block of producer IDs");
            None
        }
        Err(error) => {
            debug!(%error, "failed to allocate a block of producer IDs");
            None
        }
    }
}

fn reject(reply: ProducerIdSender) {
    let _ = reply.send(Err(ErrorCode::CoordinatorLoadInProgress));
}
