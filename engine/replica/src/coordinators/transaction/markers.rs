//! Sends the markers of a prepared transaction to the leaders of its partitions.
//!
//! Each transaction has its own task, so the work is bounded by the number of transactional IDs. The requests of
//! different transactions are pipelined on one connection per broker, and none waits for a batch to fill.

use std::collections::{BTreeMap, BTreeSet};
use std::rc::Rc;
use std::time::Duration;

use sakia_coordinator::transaction::WriteMarkers;
use sakia_io::{Backoff, TaskPriority, maybe_yield, now, sleep, spawn, with_jitter};
use sakia_metadata::Image;
use sakia_network::peer::PeerClient;
use sakia_protocol::api::error::ErrorCode;
use sakia_protocol::ids::BrokerId;
use sakia_protocol::messages::write_txn_markers::{
    WritableTxnMarker, WritableTxnMarkerTopic, WriteTxnMarkersRequest, WriteTxnMarkersResponse,
};
use sakia_protocol::transaction::{TransactionVersion, TxnResult};
use tracing::{debug, warn};

use super::{TransactionRuntime, group_by_topic};
use crate::coordinators::runtime::CoordinatorId;
use crate::coordinators::step::OperationCost;

/// The version of WriteTxnMarkers that coordinators send.
const REQUEST_VERSION: i16 = 2;

/// The timeout of one request, after which the markers are sent to the partitions' current leaders.
const REQUEST_TIMEOUT: Duration = Duration::from_secs(10);

/// The bounds of the delay between two attempts.
const RETRY_BACKOFF_MIN: Duration = Duration::from_millis(20);
const RETRY_BACKOFF_MAX: Duration = Duration::from_secs(1);

/// How long markers may be missing before a warning is logged, once per task.
const WARNING_DELAY: Duration = Duration::from_secs(60);

/// The number of partitions whose markers one task sends. A larger transaction has several tasks.
const PARTITIONS_PER_TASK: usize = 1024;

/// A topic name and a partition index.
type NamedPartition = (String, i32);

/// Writes the marker of every partition, and then informs the coordinator unless it has been superseded.
pub(super) async fn write_markers(
    runtime: Rc<TransactionRuntime>,
    coordinator: CoordinatorId,
    mut command: WriteMarkers,
) {
    let mut partitions = std::mem::take(&mut command.partitions).into_iter();
    let mut tasks = Vec::new();
    while partitions.len() > 0 {
        let missing = partitions.by_ref().take(PARTITIONS_PER_TASK).collect();
        tasks.push(spawn(TaskPriority::Foreground, write_part(runtime.clone(), coordinator, command.clone(), missing)));
        maybe_yield().await;
    }
    let cost = if tasks.len() > 1 { OperationCost::Unbounded } else { OperationCost::Constant };
    for task in tasks {
        task.await;
    }
    let WriteMarkers { transactional_id, marker, .. } = command;
    runtime.update(coordinator, cost, move |machine, clock| machine.markers_written(&transactional_id, marker, clock));
}

/// Retries until every partition in `missing` has its marker or the coordinator is superseded.
async fn write_part(
    runtime: Rc<TransactionRuntime>,
    coordinator: CoordinatorId,
    command: WriteMarkers,
    mut missing: BTreeSet<NamedPartition>,
) {
    let mut backoff = Backoff::new(RETRY_BACKOFF_MIN, RETRY_BACKOFF_MAX);
    let mut warn_at = Some(now() + WARNING_DELAY);
    while runtime.is_current(coordinator) {
        let mut requests = Vec::new();
        for (leader, partitions) in runtime.replicas.with_image(|image| group_by_leader(image, &mut missing)) {
            let Some(client) = runtime.host.peers.client(&runtime.replicas, leader) else { continue };
            requests.push(spawn(TaskPriority::Foreground, send(client, request(&command, partitions))));
        }
        for request in requests {
            for finished in request.await {
                missing.remove(&finished);
            }
        }
        let Some((topic, partition)) = missing.first() else { return };
        if warn_at.take_if(|deadline| now() >= *deadline).is_some() {
            warn!(
                transactional_id = command.transactional_id,
                partitions = missing.len(),
                topic,
                partition,
                "a transaction cannot complete because partitions do not accept its marker; check that they have a \
                 leader and enough in-sync replicas"
            );
        }
        sleep(with_jitter(backoff.next_delay())).await;
    }
}

/// Returns the partitions that have a leader, and removes those of deleted topics from `missing`.
///
/// The image cannot be too old to have the topic. A coordinator either checked that it exists when it was added, or
/// was elected by a later metadata event.
fn group_by_leader(image: &Image, missing: &mut BTreeSet<NamedPartition>) -> BTreeMap<BrokerId, Vec<NamedPartition>> {
    let mut by_leader: BTreeMap<BrokerId, Vec<NamedPartition>> = BTreeMap::new();
    missing.retain(|(topic, index)| {
        let partition = image.topic_named(topic).and_then(|topic| topic.partitions.get(usize::try_from(*index).ok()?));
        if let Some(leader) = partition.and_then(|partition| partition.leader) {
            by_leader.entry(leader).or_default().push((topic.clone(), *index));
        }
        partition.is_some()
    });
    by_leader
}

fn request(command: &WriteMarkers, partitions: Vec<NamedPartition>) -> WriteTxnMarkersRequest {
    let topic = |(name, partition_indexes)| WritableTxnMarkerTopic { name, partition_indexes };
    let marker = WritableTxnMarker {
        producer_id: command.marker.producer.id.get(),
        producer_epoch: command.marker.producer.epoch.get(),
        transaction_result: command.marker.result == TxnResult::Commit,
        topics: group_by_topic(partitions).map(topic).collect(),
        coordinator_epoch: command.marker.coordinator_epoch,
        transaction_version: match command.version {
            TransactionVersion::V1 => 1,
            TransactionVersion::V2 => 2,
        },
    };
    WriteTxnMarkersRequest { markers: vec![marker] }
}

/// Sends one request, and returns the partitions that need no further attempt.
async fn send(client: Rc<PeerClient>, request: WriteTxnMarkersRequest) -> Vec<NamedPartition> {
    match client.call(&request, REQUEST_VERSION, REQUEST_TIMEOUT).await {
        Ok(response) => finished_partitions(response),
        Err(error) => {
            debug!(%error, "failed to send transaction markers");
            Vec::new()
        }
    }
}

/// `INVALID_PRODUCER_EPOCH` counts as finished: the partition has a later epoch of the producer, so the transaction has
/// already ended there, and no retry could succeed. So does `INVALID_TOPIC_EXCEPTION`, which means that the topic
/// cannot have transactions.
fn finished_partitions(response: WriteTxnMarkersResponse) -> Vec<NamedPartition> {
    let mut finished = Vec::new();
    for topic in response.markers.into_iter().flat_map(|marker| marker.topics) {
        for result in topic.partitions {
            let partition = result.partition_index;
            match ErrorCode::from_wire(result.error_code) {
                ErrorCode::None | ErrorCode::InvalidProducerEpoch | ErrorCode::InvalidTopicException => {
                    finished.push((topic.name.clone(), partition));
                }
                code => debug!(topic = topic.name, partition, code = code.name(), "a transaction marker was rejected"),
            }
        }
    }
    finished
}

#[cfg(test)]
mod tests {
    use sakia_protocol::messages::write_txn_markers::{
        WritableTxnMarkerPartitionResult, WritableTxnMarkerResult, WritableTxnMarkerTopicResult,
    };

    use super::*;

    #[test]
    fn marker_is_retried_only_if_it_can_still_succeed() {
        for (code, is_finished) in [
            (ErrorCode::None, true),
            (ErrorCode::InvalidProducerEpoch, true),
            (ErrorCode::InvalidTopicException, true),
            (ErrorCode::NotLeaderOrFollower, false),
            (ErrorCode::UnknownTopicOrPartition, false),
        ] {
            let partitions = vec![WritableTxnMarkerPartitionResult { partition_index: 0, error_code: code.code() }];
            let topics = vec![WritableTxnMarkerTopicResult { name: "t".to_owned(), partitions }];
            let markers = vec![WritableTxnMarkerResult { producer_id: 1, topics }];
            assert_eq!(finished_partitions(WriteTxnMarkersResponse { markers }).len(), usize::from(is_finished));
        }
    }
}
