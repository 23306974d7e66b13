//! Records of `__remote_wal_log_metadata`: one when a combined object was written, one when it was deleted, in the partition of
//! the broker that wrote it; one when a slice turned out to be in no log any more, in that of whoever found it (Rule: R24).
//!
//! ```text
//! key                kind u8 (0: created, 1: slices deleted) · bucket u8 · broker epoch i64 · sequence u64      big-endian
//! value of kind 0    prelude and manifest of the object
//!          kind 1    count u32 · where the slices end in the object, u32 each      big-endian; none: the whole object is gone
//! ```
//! Path: combiner → shard 0 → the shard that owns the partition → its log, acks=1, never waited for. No safety rule reads
//! this topic: what cannot be written now is dropped and counted.

use std::rc::Rc;

use bytes::{BufMut, Bytes, BytesMut};
use sakia_io::{TrySendError, wall_clock_ms};
use sakia_protocol::batch::{BatchBuilder, Compression, NewRecord};
use sakia_protocol::ids::PartitionKey;

use crate::messages::{Acks, Announced, Announcement, ShardMessage};
use crate::replica_manager::ReplicaManager;

/// The topic of combined objects.
pub(crate) const WAL_METADATA_TOPIC: &str = "__remote_wal_log_metadata";

const KIND_CREATED: u8 = 0;
const KIND_DELETED: u8 = 1;
/// No slice is named: all are meant.
const WHOLE_OBJECT: [u8; 4] = 0u32.to_be_bytes();

impl ReplicaManager {
    /// Sends objects to the owner of this broker's partition of the topic, or drops them.
    pub(crate) fn announce(self: &Rc<Self>, objects: Vec<Announcement>) {
        let count = u64::try_from(objects.len()).unwrap_or(u64::MAX);
        let Some(key) = self.metadata_partition() else {
            self.counters.announcements_dropped.add(count);
            return;
        };
        let owner = self.placement.owner(&key);
        if owner == self.id {
            self.write_announcements(key, &objects);
            return;
        }
        let message = ShardMessage::WriteAnnouncements { key, objects };
        if let Err(TrySendError::Full(_) | TrySendError::Closed(_)) =
            self.addresses.shards[owner.index()].try_send(message)
        {
            self.counters.announcements_dropped.add(count);
        }
    }

    fn metadata_partition(&self) -> Option<PartitionKey> {
        self.with_image(|image| {
            let topic = image.topic_named(WAL_METADATA_TOPIC)?;
            let partition = *image.metadata_partitions.get(&self.settings.node_id)?;
            (partition.index() < topic.partitions.len()).then_some(PartitionKey { topic_id: topic.id, partition })
        })
    }

    /// Appends records; a broker that does not lead its partition at present drops them.
    pub(crate) fn write_announcements(self: &Rc<Self>, key: PartitionKey, objects: &[Announcement]) {
        let timestamp_ms = wall_clock_ms();
        let mut batch = BatchBuilder::new(Compression::None);
        for object in objects {
            let (kind, value) = match &object.what {
                Announced::Created(head) => (KIND_CREATED, head.clone()),
                Announced::Deleted => (KIND_DELETED, Bytes::from_static(&WHOLE_OBJECT)),
                Announced::SliceGone(end) => (KIND_DELETED, [1u32.to_be_bytes(), end.to_be_bytes()].concat().into()),
            };
            let key = record_key(kind, object);
            batch.push(NewRecord { timestamp_ms, key: Some(&key), value: Some(&value), headers: &[] });
        }
        let appended = self.partition(&key).is_some_and(|partition| {
            batch.record_count() > 0 && partition.produce(self, &batch.build(), Acks::None).is_ok()
        });
        if !appended {
            self.counters.announcements_dropped.add(u64::try_from(objects.len()).unwrap_or(u64::MAX));
        }
    }
}

fn record_key(kind: u8, object: &Announcement) -> Bytes {
    let mut key = BytesMut::with_capacity(18);
    key.put_u8(kind);
    key.put_u8(object.bucket);
    key.put_i64(object.broker_epoch.get());
    key.put_u64(object.sequence);
    key.freeze()
}
