//! Verifies downloaded slices on the shard that owns their partitions, and passes them to the followers.
//!
//! A follower receives a slice only after all of the shard's slices of that object have passed the checks in
//! `sakia_remote::wal::get`. The follower then decides whether the slice continues its log.

use std::collections::BTreeSet;
use std::rc::Rc;

use sakia_io::{Sender, TaskPriority, blocking, spawn};
use sakia_protocol::ids::TopicIdPartition;
use sakia_remote::ObjectReference;
use sakia_remote::wal::get::{GetError, SelectedSlices, SliceBytes};
use sakia_replica::partition::messages::{FetchedData, FollowerFetchResult};
use sakia_replica::replica_fetcher::download::{DownloadRequest, LONG_SLICE_BYTES, SliceRecipient};
use sakia_replica::replica_manager::ReplicaManager;
use sakia_replica::replica_manager::messages::ReplicaMessage;

/// The slices of one WAL object for the partitions of one shard. Their contents have not been verified.
pub struct DownloadedSlices {
    slices: SelectedSlices,
    delivery: Delivery,
}

/// The destination of the slices and of a verification error.
struct Delivery {
    object: ObjectReference,
    is_fill: bool,
    /// The follower of each slice, in the order of the slices.
    recipients: Vec<SliceRecipient>,
    /// The download is complete when all shards have dropped this sender without sending an error.
    errors: Sender<GetError>,
}

impl DownloadedSlices {
    /// Every slice must have a recipient in `request`.
    pub(crate) fn new(request: &DownloadRequest, slices: SelectedSlices, errors: Sender<GetError>) -> Self {
        let recipient = |key| request.recipient(key).expect("only slices with a recipient are selected");
        let recipients = slices.headers().map(|slice| recipient(&slice.key)).collect();
        let delivery = Delivery { object: request.object.object, is_fill: slices.is_fill(), recipients, errors };
        Self { slices, delivery }
    }

    /// Verifies and delivers the slices. Decompression is too slow for a shard and runs on the blocking pool.
    pub(crate) fn verify_and_deliver(self, replicas: &Rc<ReplicaManager>) {
        let Self { slices, delivery } = self;
        if slices.decompressed_bytes() == 0 {
            return delivery.complete(replicas, slices.open());
        }
        let replicas = replicas.clone();
        spawn(TaskPriority::Foreground, async move {
            delivery.complete(&replicas, blocking(move || slices.open()).await);
        })
        .detach();
    }
}

impl Delivery {
    /// Partitions that have only small slices go first, so that their writes do not wait behind those of a busy
    /// partition. The slices of each partition keep their order.
    fn complete(self, replicas: &Rc<ReplicaManager>, verified: Result<Vec<SliceBytes>, GetError>) {
        let slices = match verified {
            Ok(slices) => slices,
            // Sending fails if another shard has already reported an error.
            Err(error) => return drop(self.errors.try_send(error)),
        };
        let large = slices.iter().filter(|slice| u64::from(slice.header.raw_length) >= LONG_SLICE_BYTES);
        let busy: BTreeSet<TopicIdPartition> = large.map(|slice| slice.header.key).collect();
        let mut results: Vec<_> = (slices.into_iter().zip(self.recipients))
            .map(|(SliceBytes { header, bytes }, follower)| FollowerFetchResult {
                key: header.key,
                generation: follower.generation,
                data: FetchedData::Slice { object: self.object, header, bytes, is_fill: self.is_fill },
            })
            .collect();
        results.sort_by_key(|result| busy.contains(&result.key));
        replicas.handle(ReplicaMessage::FetchResults(results));
    }
}
