//! Writes the records of `__remote_wal_log_metadata` (R24).
//!
//! A broker writes a record to its own partition of the topic when it has created a WAL object, when it has deleted
//! one, and when it finds that a slice is no longer part of any log. All integers are big-endian.
//!
//! ```text
//! key              kind u8 (0: created, 1: slices deleted) · bucket u8 · stream epoch i64 · sequence u64
//! value of kind 0  prelude and manifest of the object
//! value of kind 1  count u32 · end position of each slice in the object, u32 each (count 0: the whole object)
//! ```
//!
//! The combiner thread sends records to shard 0, which forwards them to the shard that owns the partition. Nothing
//! waits for the append. No safety rule depends on this topic, so records that cannot be written at once are dropped
//! and counted.

use bytes::Bytes;
use sakia_config::internal_topics::wal_metadata_partition_of;
use sakia_io::wall_clock_ms;
use sakia_log::AppendOrigin;
use sakia_protocol::batch::{BatchBuilder, Compression, NewRecord};
use sakia_protocol::binary::{self, Binary};
use sakia_protocol::ids::TopicIdPartition;
use sakia_replica::partition::messages::Acks;
use sakia_replication::IndexedSlice;
use usize_cast::FromUsize;

use crate::RemoteWal;
use crate::messages::{RemoteWalMessage, WalMetadataRecord, WalObjectEvent};

const KIND_CREATED: u8 = 0;
const KIND_DELETED: u8 = 1;
/// A slice count of zero, which means that the whole object was deleted.
const WHOLE_OBJECT: [u8; 4] = 0u32.to_be_bytes();

/// Reports slices that are no longer part of their log's history.
pub(crate) fn report_discarded(wal: &RemoteWal, slices: Vec<IndexedSlice>) {
    let records = slices.into_iter().map(|IndexedSlice { object, end, .. }| WalMetadataRecord {
        bucket: object.bucket,
        stream_epoch: object.stream_epoch,
        sequence: object.sequence,
        event: WalObjectEvent::SliceDiscarded(end),
    });
    submit(wal, records.collect());
}

/// Passes records to the shard that owns this broker's partition of the topic. Drops them if its mailbox is full.
pub(crate) fn submit(wal: &RemoteWal, records: Vec<WalMetadataRecord>) {
    let replicas = &wal.replicas;
    let count = u64::from_usize(records.len());
    let Some(key) = replicas.with_image(|image| wal_metadata_partition_of(image, replicas.config.node_id)) else {
        wal.metrics.metadata_records_dropped.add(count);
        return;
    };
    let owner = replicas.placement.owner(&key);
    if owner == replicas.id {
        append(wal, key, &records);
        return;
    }
    let message = RemoteWalMessage::AppendMetadataRecords { key, records };
    if wal.shards[owner.index()].try_send(message).is_err() {
        wal.metrics.metadata_records_dropped.add(count);
    }
}

/// Appends records to a partition of this shard. Drops them if this broker does not lead the partition.
pub(crate) fn append(wal: &RemoteWal, key: TopicIdPartition, records: &[WalMetadataRecord]) {
    let timestamp_ms = wall_clock_ms();
    let mut batch = BatchBuilder::new(Compression::None);
    for record in records {
        let (kind, value) = match &record.event {
            WalObjectEvent::Created(head) => (KIND_CREATED, head.clone()),
            WalObjectEvent::Deleted => (KIND_DELETED, Bytes::from_static(&WHOLE_OBJECT)),
            WalObjectEvent::SliceDiscarded(end) => (KIND_DELETED, binary::encode(&vec![*end]).into()),
        };
        let mut key = vec![kind, record.bucket];
        record.stream_epoch.put(&mut key);
        record.sequence.put(&mut key);
        batch.push(NewRecord { timestamp_ms, key: Some(&key), value: Some(&value), headers: &[] });
    }
    let appended = wal.replicas.partition(&key).is_some_and(|partition| {
        batch.record_count() > 0
            && partition
                .append_as_leader(&batch.build(), AppendOrigin::NonTransactional, Acks::None, timestamp_ms)
                .is_ok()
    });
    if !appended {
        wal.metrics.metadata_records_dropped.add(u64::from_usize(records.len()));
    }
}
