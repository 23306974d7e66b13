//! Handles TxnOffsetCommit, which is an offset commit that takes effect when the producer's transaction is committed.
//!
//! As for Produce, the transaction coordinator must know the partition before anything is written to it. Otherwise no
//! marker would follow, and the offsets would remain pending forever.

use sakia_coordinator::group::GroupRequestBody;
use sakia_coordinator::group::coordinator::group_error;
use sakia_coordinator::group::request::commit_error_response;
use sakia_metadata::Image;
use sakia_network::connection::Request;
use sakia_protocol::api::error::ErrorCode;
use sakia_protocol::ids::TopicIdPartition;
use sakia_protocol::messages::offset_commit::{
    OffsetCommitRequest, OffsetCommitRequestPartition, OffsetCommitRequestTopic, OffsetCommitResponsePartition,
    OffsetCommitResponseTopic,
};
use sakia_protocol::messages::txn_offset_commit::{
    TxnOffsetCommitRequest, TxnOffsetCommitResponse, TxnOffsetCommitResponsePartition, TxnOffsetCommitResponseTopic,
};
use sakia_protocol::transaction::{TransactionVersion, TxnProducer, VerificationGuard};

use super::groups::{call_coordinator_at, locate_coordinator};
use super::offsets::{committed_topics, merge_commit, resolve_commit};
use super::txn_verification::verify_partition;
use super::{ApiContext, offload_with_image_if};

/// The first version whose clients understand `TRANSACTION_ABORTABLE`.
const ABORTABLE_VERSION: i16 = 4;

/// The first version that adds the offsets partition to the transaction (KIP-890).
const TRANSACTION_V2_VERSION: i16 = 5;

/// The first version that identifies topics by ID, and has the same group errors as OffsetCommit (KIP-1319).
pub(super) const TXN_TOPIC_IDS_VERSION: i16 = 6;

pub(super) async fn handle(
    context: &ApiContext,
    request: &Request,
    mut txn: TxnOffsetCommitRequest,
) -> TxnOffsetCommitResponse {
    let by_id = request.api_version >= TXN_TOPIC_IDS_VERSION;
    let resolve = move |image: &Image| {
        let mut body = take_commit(&mut txn);
        (resolve_commit(image, &mut body, by_id), body, txn)
    };
    let (unknown, body, txn) = offload_with_image_if(request.is_large(), context, request, resolve).await;
    let mut committed = Vec::new();
    if !body.topics.is_empty() {
        let is_v2 = request.api_version >= TRANSACTION_V2_VERSION;
        let version = if is_v2 { TransactionVersion::V2 } else { TransactionVersion::V1 };
        committed = match verify_transaction(context, &txn, version).await {
            Ok((key, producer, guard)) => {
                let body = GroupRequestBody::TxnCommit { producer, guard, version, request: body };
                committed_topics(call_coordinator_at(context, request, key, body).await)
            }
            Err(error) => request.run_sized(move || commit_error_response(&body, error)).await.topics,
        };
    }
    let api_version = request.api_version;
    request.run_sized(move || to_response(merge_commit(unknown, committed), api_version)).await
}

fn to_response(topics: Vec<OffsetCommitResponseTopic>, api_version: i16) -> TxnOffsetCommitResponse {
    let convert = |entry: OffsetCommitResponsePartition| {
        let error_code = downgrade_error(ErrorCode::from_wire(entry.error_code), api_version).code();
        TxnOffsetCommitResponsePartition { partition_index: entry.partition_index, error_code }
    };
    let topics = topics.into_iter().map(|topic| TxnOffsetCommitResponseTopic {
        name: topic.name,
        topic_id: topic.topic_id,
        partitions: topic.partitions.into_iter().map(convert).collect(),
    });
    TxnOffsetCommitResponse { topics: topics.collect(), ..Default::default() }
}

/// Checks that the group's partition is part of the producer's transaction, or adds it.
async fn verify_transaction(
    context: &ApiContext,
    txn: &TxnOffsetCommitRequest,
    version: TransactionVersion,
) -> Result<(TopicIdPartition, TxnProducer, Option<VerificationGuard>), ErrorCode> {
    let key = locate_coordinator(context, &txn.group_id, false).await?;
    let invalid =
        if txn.producer_id < 0 { ErrorCode::InvalidProducerIdMapping } else { ErrorCode::InvalidProducerEpoch };
    let producer = TxnProducer::from_wire(txn.producer_id, txn.producer_epoch).ok_or(invalid)?;
    let verify_only = version == TransactionVersion::V1;
    let guard = verify_partition(context, &txn.transactional_id, producer, key, verify_only).await;
    Ok((key, producer, guard.map_err(group_error)?))
}

/// Moves the member and the offsets of a transactional commit into an ordinary one.
fn take_commit(txn: &mut TxnOffsetCommitRequest) -> OffsetCommitRequest {
    let topics = std::mem::take(&mut txn.topics).into_iter().map(|topic| {
        let partitions = topic.partitions.into_iter().map(|entry| OffsetCommitRequestPartition {
            partition_index: entry.partition_index,
            committed_offset: entry.committed_offset,
            committed_leader_epoch: entry.committed_leader_epoch,
            committed_metadata: entry.committed_metadata,
        });
        OffsetCommitRequestTopic { name: topic.name, topic_id: topic.topic_id, partitions: partitions.collect() }
    });
    OffsetCommitRequest {
        group_id: txn.group_id.clone(),
        generation_id_or_member_epoch: txn.generation_id,
        member_id: std::mem::take(&mut txn.member_id),
        group_instance_id: txn.group_instance_id.take(),
        topics: topics.collect(),
        ..Default::default()
    }
}

/// Replaces the errors that the clients of a version do not handle.
fn downgrade_error(error: ErrorCode, version: i16) -> ErrorCode {
    match error {
        // Old Java producers treat this code as fatal (KAFKA-7296).
        ErrorCode::CoordinatorLoadInProgress if version < 2 => ErrorCode::CoordinatorNotAvailable,
        ErrorCode::TransactionAbortable if version < ABORTABLE_VERSION => ErrorCode::InvalidTxnState,
        ErrorCode::GroupIdNotFound | ErrorCode::StaleMemberEpoch if version < TXN_TOPIC_IDS_VERSION => {
            ErrorCode::IllegalGeneration
        }
        other => other,
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn verification_errors_are_converted_by_version() {
        let codes = |error| [1, 2, 3, 4, 5].map(|version| downgrade_error(group_error(error), version).code());
        assert_eq!(codes(ErrorCode::NetworkException), [15, 14, 14, 14, 14]);
        assert_eq!(codes(ErrorCode::TransactionAbortable), [48, 48, 48, 120, 120]);
        assert_eq!(codes(ErrorCode::NotLeaderOrFollower), [16; 5]);
        assert_eq!(codes(ErrorCode::InvalidProducerEpoch), [47; 5]);
    }

    #[test]
    fn unknown_group_and_stale_epoch_are_an_illegal_generation_before_version_6() {
        for error in [ErrorCode::GroupIdNotFound, ErrorCode::StaleMemberEpoch] {
            assert_eq!([5, 6].map(|version| downgrade_error(error, version)), [ErrorCode::IllegalGeneration, error]);
        }
    }
}
