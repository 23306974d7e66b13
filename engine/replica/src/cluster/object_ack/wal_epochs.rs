//! Sends the requests that `remote.wal.ack=object` needs to the controller: opening WAL epochs (R14) and raising the
//! floor of the sequenced WAL stream (R16).
//!
//! One request to open WAL epochs is in flight at a time, and the next one batches everything submitted meanwhile. An
//! epoch is proposed only for the latest stream of the current broker epoch. Accepted epochs reach the shards as
//! metadata events, so the error codes only decide whether to retry.

use std::cell::RefCell;
use std::rc::Rc;

use sakia_controller::command::NewWalEpoch;
use sakia_io::sync::notify::Notify;
use sakia_io::{OneshotSender, TaskPriority, spawn};
use sakia_protocol::api::error::ErrorCode;
use sakia_protocol::ids::{BrokerEpoch, BrokerId};
use sakia_protocol::messages::open_wal_epoch;
use sakia_protocol::messages::open_wal_epoch::OpenWalEpochRequest;
use sakia_protocol::messages::stream_floor::StreamFloorRequest;
use tracing::warn;

use crate::cluster::alter_partition::{ALTER_PARTITION_TIMEOUT, PARTITIONS_PER_REQUEST_MAX};
use crate::cluster::context::ClusterContext;
use crate::cluster::controller_client::Channel;
use crate::cluster::messages::WalStreamPosition;

/// A WAL epoch that a partition leader wants to open.
struct PendingWalEpoch {
    position: WalStreamPosition,
    wal_epoch: NewWalEpoch,
    reply: OneshotSender<ErrorCode>,
}

/// Batches the WAL epochs of all shards into requests to the controller.
pub(in crate::cluster) struct WalEpochManager {
    context: Rc<ClusterContext>,
    /// The epochs that have not been sent yet. There is at most one for each partition that this broker leads.
    pending: RefCell<Vec<PendingWalEpoch>>,
    not_empty: Notify,
}

impl WalEpochManager {
    pub(in crate::cluster) fn new(context: Rc<ClusterContext>) -> Self {
        Self { context, pending: RefCell::default(), not_empty: Notify::default() }
    }

    /// Queues a WAL epoch that starts at `position`. `reply` receives the controller's error code.
    pub(in crate::cluster) fn submit(
        &self,
        position: WalStreamPosition,
        wal_epoch: NewWalEpoch,
        reply: OneshotSender<ErrorCode>,
    ) {
        self.pending.borrow_mut().push(PendingWalEpoch { position, wal_epoch, reply });
        self.not_empty.notify();
    }

    /// Removes the epochs for one request.
    fn next_batch(&self) -> Vec<PendingWalEpoch> {
        let mut pending = self.pending.borrow_mut();
        let count = pending.len().min(PARTITIONS_PER_REQUEST_MAX);
        let batch = pending.drain(..count).collect();
        if !pending.is_empty() {
            self.not_empty.notify();
        }
        batch
    }

    /// Sends queued WAL epochs until the task is dropped.
    pub(in crate::cluster) async fn run(self: Rc<Self>) {
        loop {
            self.not_empty.wait().await;
            let batch = self.next_batch();
            let stream_epochs = batch.iter().map(|pending| pending.position.stream_epoch);
            let latest = self.context.broker_epoch().and_then(|broker_epoch| stream_epochs.chain([broker_epoch]).max());
            let (current, stale): (Vec<_>, Vec<_>) =
                batch.into_iter().partition(|pending| Some(pending.position.stream_epoch) == latest);
            for pending in stale {
                let _ = pending.reply.send(ErrorCode::StaleBrokerEpoch);
            }
            let codes = self.send_request(&current).await;
            for (pending, code) in current.into_iter().zip(codes) {
                // The requester may have lost leadership meanwhile.
                let _ = pending.reply.send(code);
            }
        }
    }

    /// Requests the controller's permission to delete the objects numbered below `floor` from a sequenced WAL stream.
    pub(in crate::cluster) fn set_stream_floor(
        &self,
        broker_epoch: BrokerEpoch,
        stream_epoch: BrokerEpoch,
        floor: u64,
        reply: OneshotSender<ErrorCode>,
    ) {
        let context = self.context.clone();
        spawn(TaskPriority::Background, async move {
            let request = StreamFloorRequest {
                broker_id: context.broker_id().get(),
                broker_epoch: broker_epoch.get(),
                stream_epoch: stream_epoch.get(),
                floor: object_number_to_wire(floor),
            };
            let result = context.controller.call(Channel::Internal, &request, 0, ALTER_PARTITION_TIMEOUT).await;
            let code = result.map_or(ErrorCode::NetworkException, |response| ErrorCode::from_wire(response.error_code));
            // The combiner may be shutting down.
            let _ = reply.send(code);
        })
        .detach();
    }

    /// Returns one error code for each element of `batch`. An empty batch sends no request.
    async fn send_request(&self, batch: &[PendingWalEpoch]) -> Vec<ErrorCode> {
        let fail_all = |code| vec![code; batch.len()];
        let Some(request) = build_request(self.context.broker_id(), batch) else { return Vec::new() };
        match self.context.controller.call(Channel::Internal, &request, 0, ALTER_PARTITION_TIMEOUT).await {
            Ok(response) => match ErrorCode::from_wire(response.error_code) {
                ErrorCode::None if response.wal_epoch_error_codes.len() == batch.len() => {
                    response.wal_epoch_error_codes.into_iter().map(ErrorCode::from_wire).collect()
                }
                ErrorCode::None => fail_all(ErrorCode::UnknownServerError),
                code => fail_all(code),
            },
            Err(error) => {
                warn!(%error, partitions = batch.len(), "failed to open WAL epochs at the controller");
                fail_all(ErrorCode::NetworkException)
            }
        }
    }
}

fn object_number_to_wire(number: u64) -> i64 {
    i64::try_from(number).expect("object numbers are below 2^63")
}

/// Builds the request for WAL epochs that all belong to one stream. Returns `None` if `batch` is empty.
fn build_request(broker: BrokerId, batch: &[PendingWalEpoch]) -> Option<OpenWalEpochRequest> {
    let stream = batch.first()?.position;
    let entry = |PendingWalEpoch { position, wal_epoch, .. }: &PendingWalEpoch| open_wal_epoch::NewWalEpoch {
        topic_id: wal_epoch.key.topic_id,
        partition_index: wal_epoch.key.partition.get(),
        leader_epoch: wal_epoch.leader_epoch.get(),
        first_sequence: object_number_to_wire(position.first_object),
        start_offset: wal_epoch.start.get(),
        log_start_offset: wal_epoch.log_start.get(),
        tiered_offset: wal_epoch.tiered_end_offset.get(),
    };
    Some(OpenWalEpochRequest {
        broker_id: broker.get(),
        stream_epoch: stream.stream_epoch.get(),
        incarnation_id: stream.incarnation,
        bucket: i8::try_from(stream.bucket).expect("bucket numbers are below BUCKETS_MAX"),
        wal_epochs: batch.iter().map(entry).collect(),
    })
}
