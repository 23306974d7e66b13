//! Schedules the uploads of a broker's two WAL streams.
//!
//! Topics with `remote.wal.ack=replica` use the [`PlainStream`], and topics with `remote.wal.ack=object` use the
//! [`SequencedStream`]. Both upload through one [`ObjectWriter`], so they share the PUT slots and the PUT rate limit.
//!
//! Nothing is uploaded before the broker is registered, because object keys contain the broker epoch. A stream that was
//! fenced stays closed until the next registration.

use std::cell::Cell;
use std::rc::Rc;
use std::time::Duration;

use sakia_config::WalConfig;
use sakia_io::{LogRateLimiter, TaskPriority, now, spawn};
use sakia_remote::cost::rate_limit::PutRateLimiter;
use sakia_remote::wal::pack::PackerConfig;
use tracing::info;

use super::bucket_selection::{check_other_buckets, select_bucket};
use super::context::{CombinerContext, Registration};
use super::object_writer::ObjectWriter;
use super::plain_stream::PlainStream;
use super::slots::StreamKind;
use crate::messages::UploadBatch;
use crate::object_ack::stream::{SequencedStream, StreamLocation};

/// Owns both WAL streams and decides when each uploads its next object.
pub(crate) struct Uploader {
    context: Rc<CombinerContext>,
    pub writer: Rc<ObjectWriter>,
    pub plain: Rc<PlainStream>,
    pub sequenced: Rc<SequencedStream>,
    /// A shard that has woken the combiner enqueues further ranges without waking it for one upload interval. The
    /// combiner must therefore check its inbox again by this time.
    inbox_deadline: Cell<Duration>,
    selection_log: LogRateLimiter,
}

impl Uploader {
    pub(super) fn new(context: &Rc<CombinerContext>) -> Rc<Self> {
        let wal = &context.config.wal;
        let packer_config = PackerConfig {
            upload_bytes: wal.upload_bytes,
            interval: wal.upload_interval,
            delay_max: wal.max_upload_delay(),
            queue_bytes_max: wal.queue_bytes.max(PackerConfig::default().object_bytes_max),
            ..PackerConfig::default()
        };
        let writer = ObjectWriter::new(context.clone());
        let plain = PlainStream::new(context.clone(), writer.clone(), packer_config);
        let sequenced = SequencedStream::new(context.clone(), writer.clone(), plain.clone(), packer_config);
        Rc::new(Self {
            context: context.clone(),
            writer,
            plain,
            sequenced,
            inbox_deadline: Cell::default(),
            selection_log: LogRateLimiter::default(),
        })
    }

    /// Applies the dynamic keys of the remote WAL. Queued ranges are kept.
    pub(super) fn reconfigure(&self, wal: &WalConfig) {
        let previous = self.context.wal_config.replace(wal.clone());
        if (previous.put_limit, &previous.prices) != (wal.put_limit, &wal.prices) {
            self.writer.rate_limiter.replace(PutRateLimiter::new(wal.put_limit));
        }
        self.plain.reconfigure(wal);
    }

    /// Closes the streams of the previous registration, whose leaderships have ended, and opens new streams as soon as
    /// a bucket is writable.
    pub(super) fn restart_streams(self: &Rc<Self>, registration: Registration) {
        self.plain.close();
        self.sequenced.close();
        spawn(TaskPriority::Foreground, self.clone().open_streams(registration)).detach();
    }

    async fn open_streams(self: Rc<Self>, registration: Registration) {
        let Some(bucket) = select_bucket(&self.context, &registration, &self.selection_log).await else { return };
        let Registration { stream, incarnation, space, .. } = registration;
        info!(url = bucket.handle.url(), prefix = space.stream_prefix(stream), "opened WAL stream");
        // With several buckets, `bucket_failover` places the sequenced stream.
        if self.context.buckets.len() == 1 {
            let location = StreamLocation::for_maintenance(bucket.clone(), space.clone(), stream);
            self.sequenced.open(location, incarnation);
        }
        self.plain.open(bucket.clone(), space.clone(), stream);
        self.writer.notify.notify();
        check_other_buckets(&self.context, &space, &bucket).await;
    }

    pub(super) fn enqueue_plain(&self, batch: UploadBatch) {
        self.extend_inbox_deadline(&batch);
        self.plain.enqueue(batch);
    }

    pub(super) fn enqueue_sequenced(&self, batch: UploadBatch) {
        self.extend_inbox_deadline(&batch);
        self.sequenced.enqueue(batch);
    }

    fn extend_inbox_deadline(&self, batch: &UploadBatch) {
        self.inbox_deadline.set(self.inbox_deadline.get().max(batch.at + batch.interval));
    }

    /// Returns expired ranges to their shards, and starts the uploads that are due while PUT slots are free.
    pub(super) fn poll(&self) {
        self.plain.expire(now().as_duration());
        let start_upload = |kind| match kind {
            StreamKind::Plain => self.plain.maybe_start_upload(),
            StreamKind::Sequenced => self.sequenced.maybe_start_upload(),
        };
        let slots = &self.writer.slots;
        loop {
            self.adjust_slots();
            if slots.available() == 0 || !slots.priority_order().into_iter().any(start_upload) {
                return;
            }
        }
    }

    fn adjust_slots(&self) {
        let plain = self.plain.packer();
        let sequenced = self.sequenced.packer();
        let backlog = plain.queued_bytes().max(sequenced.queued_bytes());
        self.writer.slots.set_backlog(backlog, plain.has_full_object() || sequenced.has_full_object());
    }

    /// Returns the time until [`Self::poll`] must be called even if no message or notification arrives.
    pub(super) fn poll_timeout(&self) -> Option<Duration> {
        let at = now().as_duration();
        let inbox = self.inbox_deadline.get().checked_sub(at).filter(|remaining| !remaining.is_zero());
        [self.plain.poll_timeout(at), self.sequenced.poll_timeout(at), inbox].into_iter().flatten().min()
    }

    /// Waits for the plain stream's in-flight uploads and returns its queued ranges to the shards.
    ///
    /// There is no need to wait for the sequenced stream, because leaders do not acknowledge its records before they
    /// are published.
    pub(super) async fn shut_down(&self) {
        self.poll();
        while self.writer.slots.in_use(StreamKind::Plain) > 0 {
            self.writer.notify.wait().await;
            self.poll();
        }
        self.plain.return_queued();
    }
}
