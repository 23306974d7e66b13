//! Drains a shard's upload queue and sends its ranges to the combiner thread.
//!
//! A range that finds the combiner's mailbox full stays queued and is sent later, so none is lost or reordered.

use std::rc::Rc;
use std::time::Duration;

use sakia_io::{Instant, Sender, TaskPriority, TrySendError, now, sleep, spawn};
use sakia_remote::wal::pack::pacing::full_bytes_min;
use sakia_remote::wal::pack::window::BurstDetector;
use sakia_replica::partition::Leader;
use sakia_replica::partition::wal::object_ack::DiskBacklog;
use sakia_replica::shard::upload_queue::{UploadQueue, UploadStream};

use crate::fill_upload;
use crate::messages::{CombinerMessage, UploadBatch};
use crate::object_ack::disk_upload;
use crate::service::RemoteWal;

/// The delay before ranges are offered again to a mailbox that was full.
const RETRY_DELAY: Duration = Duration::from_millis(50);

/// Spawns the tasks that drain the upload queue for as long as the shard runs.
pub fn start(wal: &Rc<RemoteWal>, combiner: Sender<CombinerMessage>) {
    spawn(TaskPriority::Foreground, run_send_loop(wal.clone(), combiner)).detach();
    spawn(TaskPriority::Foreground, run_enqueue_loop(wal.clone())).detach();
    spawn(TaskPriority::Background, fill_upload::run_upload_loop(wal.clone())).detach();
}

/// Has each scheduled partition turn its new records into ranges.
async fn run_enqueue_loop(wal: Rc<RemoteWal>) {
    loop {
        for key in wal.replicas.context().uploads.scheduled.drain().await {
            if let Some(partition) = wal.replicas.partition(&key)
                && partition.with_leader(Leader::enqueue_uploads) == Some(DiskBacklog::Pending)
            {
                disk_upload::start(wal.clone(), partition);
            }
        }
    }
}

async fn run_send_loop(wal: Rc<RemoteWal>, combiner: Sender<CombinerMessage>) {
    let queue = &wal.replicas.context().uploads;
    let batching = || {
        let config = wal.replicas.current_config();
        let full_bytes = full_bytes_min(config.wal.upload_interval, config.wal.upload_bytes);
        (config.wal.upload_interval, full_bytes / wal.replicas.placement.shard_count())
    };
    let senders = |(interval, wake_bytes)| {
        [UploadStream::BestEffort, UploadStream::Sequenced].map(|stream| StreamSender {
            stream,
            interval,
            wake_bytes,
            bursts: BurstDetector::new(interval),
            last_wake: None,
            bytes_since_wake: 0,
        })
    };
    let [mut best_effort, mut sequenced] = senders(batching());
    loop {
        queue.wait_for_ranges().await;
        if batching() != (sequenced.interval, sequenced.wake_bytes) {
            [best_effort, sequenced] = senders(batching());
        }
        if let Some(sample) = queue.take_sample() {
            // A lost sample only makes one estimate less accurate.
            let _ = combiner.try_send(CombinerMessage::DirectLoad(sample));
        }
        while [best_effort.try_send(queue, &combiner), sequenced.try_send(queue, &combiner)].contains(&false) {
            sleep(RETRY_DELAY).await;
        }
    }
}

/// Sends the ranges of one stream, and wakes the combiner thread only when that is necessary.
///
/// The combiner has to be woken for the first range of an upload interval, when the ranges may fill an object, and for
/// every range of a burst, whose end makes an object due. It finds the other ranges in its mailbox when the interval
/// ends.
struct StreamSender {
    stream: UploadStream,
    /// The upload interval. For three quarters of it after being woken, the combiner is certain to check its mailbox
    /// again by itself.
    interval: Duration,
    /// This shard's share of the bytes that fill an object on the slowest store.
    wake_bytes: usize,
    /// If this shard's traffic is continuous, then so is the broker's.
    bursts: BurstDetector,
    last_wake: Option<Instant>,
    bytes_since_wake: usize,
}

impl StreamSender {
    /// Returns `false` if the ranges stay queued because the mailbox is full.
    fn try_send(&mut self, queue: &UploadQueue, combiner: &Sender<CombinerMessage>) -> bool {
        let ranges = queue.take_ranges(self.stream);
        let sent_at = now();
        if ranges.is_empty() {
            return true;
        }
        let bytes = self.bytes_since_wake + ranges.iter().map(|range| range.bytes.len()).sum::<usize>();
        self.bursts.record(ranges.len(), sent_at.as_duration());
        let is_silent =
            self.bursts.is_continuous() && self.is_combiner_due_to_check(sent_at) && bytes < self.wake_bytes;
        let ranges = UploadBatch { ranges, at: sent_at.as_duration(), interval: self.interval };
        let message = match self.stream {
            UploadStream::BestEffort => CombinerMessage::Upload(ranges),
            UploadStream::Sequenced => CombinerMessage::UploadSequenced(ranges),
        };
        let result = if is_silent { combiner.try_send_without_wake(message) } else { combiner.try_send(message) };
        if let Err(TrySendError::Full(CombinerMessage::Upload(unsent) | CombinerMessage::UploadSequenced(unsent))) =
            result
        {
            queue.requeue_ranges(self.stream, unsent.ranges);
            return false;
        }
        if is_silent {
            if self.is_combiner_due_to_check(now()) {
                self.bytes_since_wake = bytes;
                return true;
            }
            // This thread was delayed while sending, so the combiner may have checked just before the message arrived.
            combiner.wake_receiver();
        }
        self.last_wake = Some(sent_at);
        self.bytes_since_wake = 0;
        true
    }

    fn is_combiner_due_to_check(&self, now: Instant) -> bool {
        self.last_wake.is_some_and(|last_wake| now - last_wake < self.interval / 4 * 3)
    }
}
