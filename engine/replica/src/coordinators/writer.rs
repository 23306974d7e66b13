//! Writes the records of a coordinator to its partition.

use std::rc::Rc;
use std::time::Duration;

use bytes::Bytes;
use sakia_coordinator::{Append, AppendKind, AppendNumber, CoordinatorRecord};
use sakia_io::oneshot;
use sakia_log::AppendOrigin;
use sakia_protocol::api::error::ErrorCode;
use sakia_protocol::batch::{BatchBuilder, BatchProducer, CheckedBatch, Compression, NewRecord};
use sakia_protocol::ids::TopicIdPartition;

use crate::partition::messages::Acks;
use crate::replica_manager::ReplicaManager;
use crate::replica_manager::messages::{AppendBatch, AppendRequest};

/// The maximum record bytes in one batch. A larger append is split into several batches. A single larger record is
/// rejected with `MESSAGE_TOO_LARGE`, because followers could not fetch it. A classic group is stored in one record,
/// which Kafka limits to 1 MiB by default.
const MAX_BATCH_BYTES: usize = 16 << 20;
const _: () = assert!(MAX_BATCH_BYTES < sakia_network::peer::PEER_RESPONSE_BYTES_MAX / 2);

/// An [`Append`] whose records have been encoded.
pub(super) struct EncodedAppend {
    pub(super) number: AppendNumber,
    origin: AppendOrigin,
    batches: Result<Vec<CheckedBatch>, ErrorCode>,
}

impl EncodedAppend {
    pub(super) fn new(append: &Append<impl CoordinatorRecord>, timestamp_ms: i64) -> Self {
        let origin = match append.kind {
            AppendKind::Plain => AppendOrigin::NonTransactional,
            AppendKind::Transactional { guard, version, .. } => AppendOrigin::Transactional { guard, version },
            AppendKind::Marker { version, .. } => AppendOrigin::Marker(version),
        };
        Self { number: append.number, origin, batches: build_batches(&append.records, append.kind, timestamp_ms) }
    }
}

/// Appends the records to the partition's log, or queues them if the log has no space, before it returns. The returned
/// future resolves when they are committed or `timeout` has passed.
pub(super) fn append_to_log(
    replicas: &Rc<ReplicaManager>,
    key: TopicIdPartition,
    EncodedAppend { origin, batches, .. }: EncodedAppend,
    timeout: Duration,
) -> impl Future<Output = Result<(), ErrorCode>> + use<> {
    let submitted = batches.map(|batches| {
        let batches = batches.into_iter().enumerate();
        let batches = batches.map(|(request_index, batch)| AppendBatch { request_index, key, batch, origin }).collect();
        let (reply, response) = oneshot();
        replicas.append_records(AppendRequest {
            batches,
            acks: Acks::All,
            timeout,
            is_limited: false,
            route: None,
            reply,
        });
        response
    });
    async move {
        let results = submitted?.await.ok_or(ErrorCode::NotCoordinator)?;
        results.into_iter().try_for_each(|result| result.outcome.map(drop).map_err(|error| error.code))
    }
}

fn build_batches(
    records: &[impl CoordinatorRecord],
    kind: AppendKind,
    timestamp_ms: i64,
) -> Result<Vec<CheckedBatch>, ErrorCode> {
    let empty = match kind {
        AppendKind::Plain => BatchBuilder::new(Compression::None),
        AppendKind::Transactional { producer, .. } => BatchBuilder::new(Compression::None)
            .producer(BatchProducer { id: producer.id, epoch: producer.epoch, base_sequence: None })
            .transactional(),
        AppendKind::Marker { marker, .. } => return Ok(vec![marker.to_batch(timestamp_ms)]),
    };
    let mut batch = empty.clone();
    let mut batches = Vec::new();
    for record in records {
        let key = record.key().map_err(|_| ErrorCode::UnknownServerError)?;
        let value = record.value().map_err(|_| ErrorCode::UnknownServerError)?;
        let len = key.len() + value.as_ref().map_or(0, Bytes::len);
        if len > MAX_BATCH_BYTES {
            return Err(ErrorCode::MessageTooLarge);
        }
        if batch.records_len() + len > MAX_BATCH_BYTES {
            batches.push(std::mem::replace(&mut batch, empty.clone()).build());
        }
        batch.push(NewRecord { timestamp_ms, key: Some(&key), value: value.as_deref(), headers: &[] });
    }
    batches.push(batch.build());
    Ok(batches)
}

#[cfg(test)]
mod tests {
    use std::time::Duration;

    use super::*;
    use sakia_coordinator::group::records::{GroupMetadata, GroupRecord, MemberMetadata};

    fn group_of(subscription: Bytes) -> GroupRecord {
        let member = MemberMetadata {
            member_id: "m".to_owned(),
            instance_id: None,
            client_id: "c".to_owned(),
            client_host: "/10.0.0.1".to_owned(),
            rebalance_timeout: Duration::ZERO,
            session_timeout: Duration::ZERO,
            subscription,
            assignment: Bytes::new(),
        };
        let state = GroupMetadata {
            protocol_type: "consumer".to_owned(),
            generation: 1,
            protocol: None,
            leader: None,
            state_since_ms: None,
            members: vec![member],
        };
        GroupRecord::Group { group_id: "g".to_owned(), state: Some(state) }
    }

    #[test]
    fn large_append_is_split_and_oversized_record_is_rejected() {
        let record = group_of(Bytes::from(vec![7; MAX_BATCH_BYTES / 4]));
        let records: Vec<GroupRecord> = std::iter::repeat_n(record, 10).collect();
        let batches = build_batches(&records, AppendKind::Plain, 1000).unwrap();
        let counts = batches.iter().map(|batch| batch.header().record_count);
        assert_eq!(counts.collect::<Vec<_>>(), [3, 3, 3, 1]);
        let too_large = group_of(Bytes::from(vec![7; MAX_BATCH_BYTES]));
        let error = build_batches(&[too_large], AppendKind::Plain, 1000).map(drop).unwrap_err();
        assert_eq!(error, ErrorCode::MessageTooLarge);
    }
}
