//! Garbage collection of WAL objects.
//!
//! - `by_age` deletes the objects of plain streams after `remote.wal.retention.ms`.
//! - `incarnations` renews the labels of the incarnations in use, and warns about the objects of others.
//! - `schedule` spaces out the listings that find nothing to delete.
//! - `object_ack::gc` deletes the objects of sequenced streams once no partition needs them.
//!
//! Every broker deletes its own objects. One active broker, the elected collector, also deletes those of inactive
//! brokers (R23). The objects of other clusters and incarnations are never deleted.

mod by_age;
pub mod incarnations;
pub(crate) mod schedule;

use std::cell::{Cell, RefCell};
use std::collections::BTreeSet;
use std::rc::Rc;
use std::time::Duration;

use sakia_io::{LogRateLimiter, Task, TaskPriority, now, spawn};
use sakia_protocol::api::error::ErrorCode;
use sakia_protocol::ids::BrokerId;
use sakia_remote::key::{KeySpace, StreamId};
use sakia_remote::wal::gc::elect_collector;
use sakia_remote::{ObjectKey, StoreError};
use tracing::{debug, warn};

use super::combiner::bucket::Bucket;
use super::combiner::context::CombinerContext;
use super::combiner::plain_stream::PlainStream;
use super::object_ack::gc::SequencedGc;
use super::object_ack::stream::SequencedStream;
use super::recovery::WalReadError;
use super::recovery::reader::HeadReadError;
use crate::messages::{WalMetadataRecord, WalObjectEvent};
use schedule::ListingSchedule;

/// The reason why a garbage collection pass stopped early. The next pass tries again.
#[derive(Debug, thiserror::Error)]
pub(super) enum GcError {
    #[error(transparent)]
    Store(#[from] StoreError),
    #[error(transparent)]
    Stream(#[from] WalReadError),
    #[error("failed to read {key}: {error}")]
    Head { key: ObjectKey, error: HeadReadError },
    #[error("failed to advance the stream floor on the controller: {}", .0.name())]
    FloorRejected(ErrorCode),
    #[error("the broker is shutting down")]
    ShuttingDown,
}

/// The state that the garbage collection tasks on the combiner thread share.
pub(super) struct WalGc {
    context: Rc<CombinerContext>,
    plain: Rc<PlainStream>,
    /// The brokers that are currently active, and therefore delete their own objects.
    pub(super) active_brokers: RefCell<BTreeSet<BrokerId>>,
    /// The time at which `active_brokers` or this broker's registration last changed.
    membership_changed_at: Cell<Duration>,
    failure_log: LogRateLimiter,
}

impl WalGc {
    pub fn new(context: Rc<CombinerContext>, plain: Rc<PlainStream>) -> Rc<Self> {
        Rc::new(Self {
            context,
            plain,
            active_brokers: RefCell::default(),
            membership_changed_at: Cell::default(),
            failure_log: LogRateLimiter::default(),
        })
    }

    /// Spawns the garbage collection tasks. They run until the handles are dropped.
    pub fn spawn_tasks(self: &Rc<Self>, sequenced: Rc<SequencedStream>) -> Vec<Task<()>> {
        let sequenced_gc = SequencedGc::new(self.context.clone(), sequenced, self.clone());
        let mut tasks = vec![
            spawn(TaskPriority::Background, self.clone().run_expiration_loop()),
            spawn(TaskPriority::Background, sequenced_gc.clone().run_open_stream_loop()),
            spawn(TaskPriority::Background, sequenced_gc.run_closed_streams_loop()),
        ];
        for bucket in &self.context.buckets {
            tasks.push(spawn(TaskPriority::Background, incarnations::run(self.context.clone(), bucket.clone())));
        }
        tasks
    }

    pub fn set_active_brokers(&self, brokers: BTreeSet<BrokerId>) {
        *self.active_brokers.borrow_mut() = brokers;
        self.on_membership_change();
    }

    /// Resumes the listings, because a stream may have lost its writer or its collector.
    pub fn on_membership_change(&self) {
        self.membership_changed_at.set(now().as_duration());
    }

    pub(super) fn is_listing_due(&self, schedule: &ListingSchedule) -> bool {
        schedule.is_due(self.membership_changed_at.get(), now().as_duration())
    }

    /// Returns whether this broker is responsible for the objects of inactive brokers (R23).
    pub(super) fn is_elected_collector(&self, space: &KeySpace) -> bool {
        elect_collector(space, &self.active_brokers.borrow()) == Some(self.context.config.node_id)
    }

    /// Warns about a failed pass. Storage costs grow for as long as deletes fail, for example for lack of a permission.
    pub(super) fn log_failure(&self, error: &GcError) {
        let is_outage = match error {
            GcError::Store(StoreError::Rejected { .. }) => {
                self.context.buckets.iter().any(|bucket| bucket.handle.is_unusable())
            }
            GcError::Store(_) => true,
            GcError::Stream(_) | GcError::Head { .. } | GcError::FloorRejected(_) | GcError::ShuttingDown => false,
        };
        if is_outage {
            debug!(%error, "failed to delete old WAL objects; retrying later");
        } else if let Some(failures) = self.failure_log.record(1, now().as_duration()) {
            warn!(failures, %error, "failed to delete old WAL objects; retrying later");
        }
    }

    /// Sends a WAL metadata record for each deleted object, given by its stream and sequence number (R24).
    pub(super) fn report_deleted(&self, bucket: &Bucket, objects: impl Iterator<Item = (StreamId, u64)>) {
        let records = objects.map(|(stream, sequence)| WalMetadataRecord {
            bucket: bucket.index,
            stream_epoch: stream.stream_epoch,
            sequence,
            event: WalObjectEvent::Deleted,
        });
        self.context.send_metadata_records(records.collect());
    }
}
