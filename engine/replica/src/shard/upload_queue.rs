//! The queue through which leaders hand appended records to the remote WAL.
//!
//! An append only schedules its partition. The remote WAL service takes the scheduled partitions after the shard has
//! handled its current requests, so that consecutive appends become one range. It then has each partition enqueue its
//! ranges, and sends the ranges of all partitions to the combiner in one message per stream.
//!
//! A leader is scheduled at most once. A range is a lease on the log's tail, so tail memory bounds the queued ranges.

use std::cell::{Cell, RefCell};
use std::sync::atomic::Ordering;
use std::time::Duration;

use sakia_io::Instant;
use sakia_io::sync::notify::Notify;
use sakia_protocol::ids::TopicIdPartition;
use sakia_remote::cost::adaptive::LoadSample;
use sakia_remote::wal::pack::ReadyRange;

use super::bucket_state::BucketState;
use super::outgoing::OutgoingQueue;

/// The stream of WAL objects to which a range is uploaded.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub enum UploadStream {
    /// A failed upload is abandoned, and followers receive its records directly (R12).
    BestEffort,
    /// Every range must reach the bucket, in order, because the bucket acknowledges writes (R18).
    Sequenced,
}

/// The partitions and ranges of one shard that wait to be uploaded.
#[derive(Default)]
pub struct UploadQueue {
    is_enabled: bool,
    pub(crate) bucket: BucketState,
    pub scheduled: OutgoingQueue<TopicIdPartition>,
    best_effort: RefCell<Vec<ReadyRange>>,
    sequenced: RefCell<Vec<ReadyRange>>,
    /// The records of adaptive topics that were cheaper to send directly in the current sampling period.
    current_sample: RefCell<LoadSample>,
    ended_sample: Cell<Option<LoadSample>>,
    range_pushed: Notify,
    /// The number of released reservations that `stalled_for` last saw, and when it first saw that number.
    last_progress: Cell<Option<(u64, Instant)>>,
}

impl UploadQueue {
    /// Creates an empty queue. `is_enabled` is `false` on a broker without a remote WAL.
    pub fn new(is_enabled: bool, bucket: BucketState) -> Self {
        Self { is_enabled, bucket, ..Self::default() }
    }

    pub fn is_enabled(&self) -> bool {
        self.is_enabled
    }

    /// Returns for how long the sequenced stream is known to have made no progress. Call this only while it is full.
    pub(crate) fn stalled_for(&self, now: Instant) -> Duration {
        let releases = self.bucket.releases.load(Ordering::Relaxed);
        let since = self.last_progress.get().filter(|(seen, _)| *seen == releases).map_or(now, |(_, since)| since);
        self.last_progress.set(Some((releases, since)));
        now - since
    }

    pub(crate) fn push_range(&self, stream: UploadStream, range: ReadyRange) {
        self.ranges(stream).borrow_mut().push(range);
        self.range_pushed.notify();
    }

    /// Records a range that is not uploaded because direct replication is cheaper.
    pub fn record_direct_load(&self, range: LoadSample) {
        if let Some(ended) = self.current_sample.borrow_mut().merge(range) {
            self.ended_sample.set(Some(ended));
            self.range_pushed.notify();
        }
    }

    /// Removes the sample of the last sampling period that has ended.
    pub fn take_sample(&self) -> Option<LoadSample> {
        self.ended_sample.take()
    }

    /// Waits until a range has been pushed or a sampling period has ended since the previous call.
    pub async fn wait_for_ranges(&self) {
        self.range_pushed.wait().await;
    }

    /// Removes the ranges of a stream, in the order in which they were pushed.
    pub fn take_ranges(&self, stream: UploadStream) -> Vec<ReadyRange> {
        self.ranges(stream).take()
    }

    /// Returns ranges that could not be sent to the front of the queue.
    pub fn requeue_ranges(&self, stream: UploadStream, ranges: Vec<ReadyRange>) {
        self.ranges(stream).borrow_mut().splice(..0, ranges);
    }

    fn ranges(&self, stream: UploadStream) -> &RefCell<Vec<ReadyRange>> {
        match stream {
            UploadStream::BestEffort => &self.best_effort,
            UploadStream::Sequenced => &self.sequenced,
        }
    }
}
