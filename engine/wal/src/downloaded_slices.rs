//! Verifies downloaded slices on the shard that owns their partitions, and passes them to the followers.
//!
//! A follower receives a slice only after all of the shard's slices of that object have passed the checks in
//! `sakia_remote::wal::get`. The follower then decides whether the slice continues its log.

use std::collections::BTreeSet;
use std::rc::Rc;
use std::sync::{Arc, Mutex};

use sakia_io::{TaskPriority, blocking, spawn};
use sakia_protocol::ids::TopicIdPartition;
use sakia_remote::ObjectReference;
use sakia_remote::wal::get::{GetError, SelectedSlices, SliceBytes};
use sakia_replica::partition::messages::{FetchedData, FollowerFetchResult};
use sakia_replica::replica_fetcher::download::{DownloadRequest, LONG_SLICE_BYTES, SliceRecipient};
use sakia_replica::replica_manager::messages::ReplicaMessage;

use crate::downloader::Download;
use crate::messages::CombinerMessage;
use crate::service::RemoteWal;

/// A download whose slices the shards are verifying. The first shard that finds corruption takes it.
type SharedDownload = Arc<Mutex<Option<Download>>>;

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
    download: SharedDownload,
}

impl DownloadedSlices {
    /// Every slice must have a recipient in `request`.
    pub(crate) fn new(request: &DownloadRequest, slices: SelectedSlices, download: SharedDownload) -> Self {
        let recipient = |key| request.recipient(key).expect("only slices with a recipient are selected");
        let recipients = slices.headers().map(|slice| recipient(&slice.key)).collect();
        let delivery = Delivery { object: request.object.object, is_fill: slices.is_fill(), recipients, download };
        Self { slices, delivery }
    }

    /// Verifies and delivers the slices. Decompression is too slow for a shard and runs on the blocking pool.
    pub(crate) fn verify_and_deliver(self, wal: &Rc<RemoteWal>) {
        let Self { slices, delivery } = self;
        if slices.decompressed_bytes() == 0 {
            return delivery.complete(wal, slices.open());
        }
        let wal = wal.clone();
        spawn(TaskPriority::Foreground, async move {
            delivery.complete(&wal, blocking(move || slices.open()).await);
        })
        .detach();
    }
}

impl Delivery {
    /// Partitions that have only small slices go first, so that their writes do not wait behind those of a busy
    /// partition. The slices of each partition keep their order.
    fn complete(self, wal: &RemoteWal, verified: Result<Vec<SliceBytes>, GetError>) {
        let slices = match verified {
            Ok(slices) => slices,
            Err(error) => return self.report_corruption(wal, error),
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
        wal.replicas.handle(ReplicaMessage::FetchResults(results));
    }

    fn report_corruption(self, wal: &RemoteWal, error: GetError) {
        let download = self.download.lock().expect("no thread panics while it holds the lock").take();
        if let Some((download, combiner)) = download.zip(wal.combiner.clone()) {
            let message = CombinerMessage::DownloadCorrupt(Box::new(download), error);
            // Sending fails only while the process is exiting.
            spawn(TaskPriority::Foreground, async move { drop(combiner.send(message).await) }).detach();
        }
    }
}
