//! The traits through which partitions reach the remote WAL service.
//!
//! The service lives in a higher layer and owns the replica manager, so [`WalHooks`] refers to it weakly. The service
//! is absent only after its shard has stopped. Every hook then takes the safe choice: no leadership begins and no
//! acknowledgement mode changes.

use std::cell::OnceCell;
use std::pin::Pin;
use std::rc::{Rc, Weak};

use sakia_metadata::image::PartitionImage;
use sakia_protocol::api::error::ErrorCode;
use sakia_protocol::ids::TopicIdPartition;
use sakia_replication::IndexedSlice;

use super::Partition;
use super::messages::{ConsumerReadResult, FetchPartitionData};
use super::remote_reader::ReadBounds;

/// The future that [`WalWriter::commit_log_start`] returns.
pub(crate) type LogStartCommit = Pin<Box<dyn Future<Output = Result<(), ErrorCode>>>>;

/// Performs the remote WAL I/O that a partition asks for.
///
/// Only [`Self::slices_discarded`] may borrow a partition's role before it returns.
pub(crate) trait WalWriter {
    /// Returns whether a WAL epoch has been requested from the controller and is not in the metadata image yet.
    fn is_epoch_pending(&self, key: &TopicIdPartition) -> bool;

    /// Opens a WAL epoch in the background while replicas still acknowledge writes (R19).
    fn open_epoch(self: Rc<Self>, partition: &Rc<Partition>, record: Box<PartitionImage>);

    /// Records the log start offset in the cluster metadata, so that recovery does not restore deleted records (R17).
    fn commit_log_start(self: Rc<Self>, partition: &Rc<Partition>) -> LogStartCommit;

    /// Reports slices that are no longer part of the log's history to the WAL metadata topic (R24).
    fn slices_discarded(&self, slices: Vec<IndexedSlice>);
}

/// Restores and serves the older records of a leader that started without its log.
pub(crate) trait BackfillReader {
    /// Starts restoring the records below the first local segment, unless that is already in progress.
    fn start_backfill(self: Rc<Self>, partition: &Rc<Partition>);

    /// Serves a consumer from records that have not been restored yet. Never waits.
    fn read_backfill(
        self: Rc<Self>,
        partition: &Rc<Partition>,
        request_index: usize,
        bounds: ReadBounds,
    ) -> ConsumerReadResult;
}

/// Recovers a new leader's log from the remote WAL before the leader accepts writes.
pub(crate) trait LeaderRecoveryHandler {
    /// Returns whether the leadership that `record` describes must wait for recovery.
    fn needs_recovery(&self, partition: &Partition, record: &PartitionImage) -> bool;

    /// Starts recovery. The partition is reconciled again when recovery ends.
    fn start_recovery(self: Rc<Self>, partition: &Rc<Partition>, record: Box<PartitionImage>);
}

/// A shard's references to the remote WAL service. Each method forwards to the trait method of the same name.
#[derive(Default)]
pub(crate) struct WalHooks {
    writer: OnceCell<Weak<dyn WalWriter>>,
    backfill: OnceCell<Weak<dyn BackfillReader>>,
    recovery: OnceCell<Weak<dyn LeaderRecoveryHandler>>,
}

impl WalHooks {
    /// Connects the service.
    ///
    /// # Panics
    /// If a service is already connected.
    pub(crate) fn install<T: WalWriter + BackfillReader + LeaderRecoveryHandler + 'static>(&self, service: &Rc<T>) {
        let service = Rc::downgrade(service);
        let is_first = self.writer.set(service.clone()).is_ok()
            && self.backfill.set(service.clone()).is_ok()
            && self.recovery.set(service).is_ok();
        assert!(is_first, "a shard has only one remote WAL service");
    }

    pub(crate) fn is_epoch_pending(&self, key: &TopicIdPartition) -> bool {
        upgrade(&self.writer).is_none_or(|writer| writer.is_epoch_pending(key))
    }

    pub(crate) fn open_epoch(&self, partition: &Rc<Partition>, record: Box<PartitionImage>) {
        if let Some(writer) = upgrade(&self.writer) {
            writer.open_epoch(partition, record);
        }
    }

    pub(crate) async fn commit_log_start(&self, partition: &Rc<Partition>) -> Result<(), ErrorCode> {
        let writer = upgrade(&self.writer).ok_or(ErrorCode::NotLeaderOrFollower)?;
        writer.commit_log_start(partition).await
    }

    pub(crate) fn slices_discarded(&self, slices: Vec<IndexedSlice>) {
        if let Some(writer) = upgrade(&self.writer).filter(|_| !slices.is_empty()) {
            writer.slices_discarded(slices);
        }
    }

    pub(crate) fn start_backfill(&self, partition: &Rc<Partition>) {
        if let Some(backfill) = upgrade(&self.backfill) {
            backfill.start_backfill(partition);
        }
    }

    pub(crate) fn read_backfill(
        &self,
        partition: &Rc<Partition>,
        request_index: usize,
        bounds: ReadBounds,
    ) -> ConsumerReadResult {
        match upgrade(&self.backfill) {
            Some(backfill) => backfill.read_backfill(partition, request_index, bounds),
            None => FetchPartitionData::error(request_index, ErrorCode::NotLeaderOrFollower).into(),
        }
    }

    pub(crate) fn needs_recovery(&self, partition: &Partition, record: &PartitionImage) -> bool {
        upgrade(&self.recovery).is_none_or(|recovery| recovery.needs_recovery(partition, record))
    }

    pub(crate) fn start_recovery(&self, partition: &Rc<Partition>, record: Box<PartitionImage>) {
        if let Some(recovery) = upgrade(&self.recovery) {
            recovery.start_recovery(partition, record);
        }
    }
}

fn upgrade<T: ?Sized>(hook: &OnceCell<Weak<T>>) -> Option<Rc<T>> {
    hook.get()?.upgrade()
}
