//! The partition's interface to tiered storage (KIP-405).
//!
//! A partition knows nothing about remote segments. It calls a [`RemoteReader`] to read offsets below its local log
//! start offset, and to learn which of its records have been copied.
//!
//! Invariant: a local segment or a WAL object is deleted only if its remote copy is certain. While the remote segment
//! metadata is not loaded, nothing counts as copied.

use std::cell::Cell;
use std::pin::Pin;
use std::rc::Rc;
use std::sync::Arc;
use std::time::Duration;

use bytes::Bytes;
use sakia_log::{LogReset, ReadBounds, TimestampQuery};
use sakia_protocol::api::error::ErrorCode;
use sakia_protocol::fetch_response::AbortedTransaction;
use sakia_protocol::ids::Offset;

use super::LocalReplica;
use super::messages::{ConsumerFetchParams, RemoteClient, RemoteLookupParams};

pub enum RemoteRead {
    /// Whole record batches, and the aborted transactions that overlap them.
    Records { records: Vec<Bytes>, aborted: Vec<AbortedTransaction> },
    /// The records are being downloaded. The partition's readers are notified when they arrive.
    Pending,
    /// The segment metadata has not been loaded. That lasts for as long as its topic is offline.
    MetadataUnavailable,
    /// The next batch does not fit the [`ReadBounds`], or its download is left to a later fetch.
    Withheld,
    /// This follower knows no remote segment with the records. The leader's local log may still have them.
    LeaderOnly,
    /// The object is missing or corrupt, its download has failed, or its metadata is lost.
    Failed,
    /// Tiered storage has no more records in the range. The read continues in the local log at this offset.
    ContinueLocally(Offset),
}

/// What one attempt of a consumer's fetch has taken from tiered storage on this shard so far. The [`RemoteReader`]
/// updates it, so that a fetch of many partitions downloads no more than its response can hold.
pub struct RemoteFetch<'a> {
    pub consumer: &'a ConsumerFetchParams,
    /// This shard's share of the response.
    pub bytes_max: usize,
    /// The records that earlier partitions have returned.
    pub returned_bytes: Cell<usize>,
    /// The downloads that earlier partitions are waiting for.
    pub pending_bytes: Cell<usize>,
}

impl<'a> RemoteFetch<'a> {
    pub fn new(consumer: &'a ConsumerFetchParams, bytes_max: usize) -> Self {
        Self { consumer, bytes_max, returned_bytes: Cell::new(0), pending_bytes: Cell::new(0) }
    }

    pub fn claimed_bytes(&self) -> usize {
        self.returned_bytes.get() + self.pending_bytes.get()
    }
}

/// A timestamp lookup in the remote segments of a partition.
pub struct RemoteOffsetQuery<'a> {
    pub query: TimestampQuery,
    /// Records with a smaller timestamp are ignored.
    pub min_timestamp_ms: i64,
    pub timeout: Duration,
    /// The client to which the cost of the lookup is attributed.
    pub client: Option<&'a Arc<RemoteClient>>,
}

/// The timestamp and offset of the matching record, if there is one.
pub type RemoteOffsetResult = Result<Option<(i64, Offset)>, ErrorCode>;

/// The leader epochs and producer state that a replica needs to start its log after the remote segments.
pub enum RemoteAuxState {
    /// The segment metadata or the segment's index has not been loaded yet. The caller retries later.
    Pending,
    /// No earlier records are in tiered storage.
    NotTiered,
    /// The state with which to reset the log.
    Ready(Box<LogReset>),
}

/// Read access to the remote segments of a shard's partitions.
///
/// The methods that read segments may inspect the partition's role, so their callers must not hold a mutable borrow of
/// it.
pub trait RemoteReader {
    /// Records that the shard is handling produce or replication traffic, which takes priority over remote reads.
    fn on_live_traffic(&self);

    /// Whether the partition's remote segment metadata has been read to the end of the metadata topic.
    fn is_metadata_loaded(&self, replica: &LocalReplica) -> bool;

    /// Marks the partition's metadata as not loaded until the end of the metadata topic has been reached again.
    fn invalidate_metadata(&self, replica: &LocalReplica);

    /// Whether the partition's metadata is stored on enough replicas to survive the loss of a disk.
    fn is_metadata_replicated(&self, replica: &LocalReplica) -> bool;

    /// The offset up to which the log has been copied, according to the metadata that has been read so far.
    fn copied_end(&self, replica: &LocalReplica) -> Option<Offset>;

    /// The total size of the partition's readable segments, according to the metadata that has been read so far.
    fn remote_bytes(&self, replica: &LocalReplica) -> u64;

    /// Like [`copied_end`](Self::copied_end), but zero if there is any doubt. Deletion of other copies relies on it.
    fn confirmed_copied_end(&self, replica: &LocalReplica) -> Offset;

    /// Returns the batches that are cached and starts to download those that are not. It never waits for the store.
    fn read(&self, replica: &LocalReplica, fetch: &RemoteFetch<'_>, bounds: ReadBounds) -> RemoteRead;

    /// Finds the first remote record that matches a timestamp query.
    fn offset_for_timestamp<'a>(
        &'a self,
        replica: &'a LocalReplica,
        query: RemoteOffsetQuery<'a>,
    ) -> Pin<Box<dyn Future<Output = RemoteOffsetResult> + 'a>>;

    /// Estimates the timestamp (ms) of the record at `offset` from the segment metadata alone.
    fn estimate_timestamp(&self, replica: &LocalReplica, offset: Offset) -> Option<TimestampEstimate>;

    /// Returns the state for a log that starts at `log_start` and whose local segments are to start at `local_start`.
    fn aux_state(&self, replica: &LocalReplica, log_start: Offset, local_start: Offset) -> RemoteAuxState;

    /// Returns the producer snapshot at `end`, which need not be the end of a segment. It waits for as long as the
    /// store is unavailable, and returns `None` if records that it needs are lost.
    fn producer_snapshot<'a>(
        &'a self,
        replica: &'a LocalReplica,
        end: Offset,
    ) -> Pin<Box<dyn Future<Output = Option<Bytes>> + 'a>>;
}

/// The timestamp of a tiered record, as far as the metadata of the segments reveals it.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub struct TimestampEstimate {
    pub timestamp_ms: i64,
    /// Whether it is only the largest timestamp of the record's segment, so that the record may be much older.
    pub is_upper_bound: bool,
}

/// The part of one replica's log that is in tiered storage. On a broker without tiered storage, it is empty.
pub struct RemoteLog<'a> {
    replica: &'a LocalReplica,
}

impl<'a> RemoteLog<'a> {
    pub(super) fn of(replica: &'a LocalReplica) -> Self {
        Self { replica }
    }

    fn reader(&self) -> Option<Rc<dyn RemoteReader>> {
        self.replica.hooks.remote_reader.get()
    }

    fn is_tiered(&self) -> bool {
        self.replica.config().remote_storage_enabled
    }

    pub fn invalidate_metadata(&self) {
        if let Some(reader) = self.reader() {
            reader.invalidate_metadata(self.replica);
        }
    }

    pub fn is_metadata_loaded(&self) -> bool {
        self.reader().is_some_and(|reader| reader.is_metadata_loaded(self.replica))
    }

    pub(crate) fn copied_end(&self) -> Option<Offset> {
        self.reader()?.copied_end(self.replica)
    }

    /// Returns the size of the partition in tiered storage, or `None` while its segment metadata is not loaded.
    pub(crate) fn bytes(&self) -> Option<u64> {
        if !self.replica.config().may_have_remote_segments() {
            return Some(0);
        }
        let Some(reader) = self.reader() else { return (!self.is_tiered()).then_some(0) };
        reader.is_metadata_loaded(self.replica).then(|| reader.remote_bytes(self.replica))
    }

    pub(super) fn estimate_timestamp(&self, offset: Offset) -> Option<TimestampEstimate> {
        self.reader()?.estimate_timestamp(self.replica, offset)
    }

    /// The offset up to which tiered storage certainly has the records. It is beyond the log end if this replica lags.
    fn confirmed_copied_end(&self) -> Offset {
        let reader = self.reader().filter(|_| self.is_tiered());
        reader.map_or(Offset::ZERO, |reader| reader.confirmed_copied_end(self.replica))
    }

    fn copied_end_within_log(&self) -> Offset {
        within_log(self.confirmed_copied_end(), self.replica.log.written_offset())
    }

    /// The offset below which every record has been deleted or is in tiered storage, so the WAL need not receive it.
    pub fn first_untiered_offset(&self) -> Offset {
        self.copied_end_within_log().max(self.replica.log.log_start_offset())
    }

    /// Like [`Self::first_untiered_offset`], but `None` until the metadata of a tiered log has been loaded.
    pub fn known_untiered_offset(&self) -> Option<Offset> {
        (!self.is_tiered() || self.is_metadata_loaded()).then(|| self.first_untiered_offset())
    }

    /// The offset below which tiered storage replaces the WAL objects.
    ///
    /// A WAL object survives the loss of any disk, so a remote segment replaces it only if the segment's metadata does
    /// too. If the metadata partition has a single replica, WAL objects are kept until retention deletes their records.
    pub fn durably_tiered_end(&self) -> Offset {
        let is_metadata_replicated = self.reader().is_some_and(|reader| reader.is_metadata_replicated(self.replica));
        if is_metadata_replicated { self.copied_end_within_log() } else { Offset::ZERO }
    }

    /// The offset below which eviction may delete local segments.
    ///
    /// Unlike [`Self::local_deletion_limit`], it accepts a copy that extends beyond the log, because the leader epochs
    /// show that the records are the same. A follower whose disk is full could otherwise never catch up.
    pub(crate) fn eviction_limit(&self) -> Offset {
        self.confirmed_copied_end().min(self.replica.high_watermark()).max(self.replica.log.log_start_offset())
    }

    /// The offset below which retention may delete local segments.
    pub(crate) fn local_deletion_limit(&self) -> Offset {
        if !self.replica.config().may_have_remote_segments() {
            return self.replica.high_watermark();
        }
        self.first_untiered_offset().min(self.replica.high_watermark()).max(self.replica.log.log_start_offset())
    }

    pub(super) fn read(&self, fetch: &RemoteFetch<'_>, bounds: ReadBounds) -> RemoteRead {
        self.reader().map_or(RemoteRead::Failed, |reader| reader.read(self.replica, fetch, bounds))
    }

    pub fn aux_state(&self, log_start: Offset, local_start: Offset) -> RemoteAuxState {
        self.reader().map_or(RemoteAuxState::NotTiered, |reader| reader.aux_state(self.replica, log_start, local_start))
    }

    /// See [`RemoteReader::producer_snapshot`].
    pub(super) async fn producer_snapshot(&self, end: Offset) -> Option<Bytes> {
        if !self.replica.config().may_have_remote_segments() {
            return None;
        }
        self.reader()?.producer_snapshot(self.replica, end).await
    }

    /// Finds the first remote record with a timestamp of at least `min_timestamp_ms`. For [`TimestampQuery::Max`] it
    /// finds the first record with the largest such timestamp.
    ///
    /// # Errors
    /// `REQUEST_TIMED_OUT` if the lookup takes too long, and `KAFKA_STORAGE_ERROR` or `CORRUPT_MESSAGE` if a segment
    /// cannot be read.
    pub(super) async fn offset_for_timestamp(
        &self,
        query: TimestampQuery,
        min_timestamp_ms: i64,
        search: &RemoteLookupParams,
    ) -> RemoteOffsetResult {
        let log = &self.replica.log;
        if !self.replica.config().may_have_remote_segments() || log.local_log_start_offset() == log.log_start_offset() {
            return Ok(None);
        }
        let reader = self.reader().ok_or(ErrorCode::KafkaStorageError)?;
        let query =
            RemoteOffsetQuery { query, min_timestamp_ms, timeout: search.timeout, client: search.client.as_ref() };
        reader.offset_for_timestamp(self.replica, query).await
    }

    /// Returns whether a new replica leaves the records that are in tiered storage there (KIP-1023).
    pub(super) fn is_skipped_by_new_replicas(&self) -> bool {
        self.is_tiered() && self.replica.context.metadata.broker_config().current().replica.fetch_last_tiered_offset
    }

    /// Returns the first offset that a new replica copies, or `None` while the segment metadata is being loaded (R29).
    pub(super) fn first_offset_of_new_replica(&self) -> Option<Offset> {
        let local_start = self.replica.log.local_log_start_offset();
        if !self.is_skipped_by_new_replicas() {
            return Some(local_start);
        }
        self.is_metadata_loaded().then(|| self.first_untiered_offset().max(local_start))
    }
}

/// Returns `copied_end`, or zero if a log that ends at `log_end` is missing some of the copied records.
fn within_log(copied_end: Offset, log_end: Offset) -> Offset {
    if copied_end <= log_end { copied_end } else { Offset::ZERO }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn copy_beyond_log_end_allows_no_deletion() {
        let confirmed = |log_end| within_log(Offset::new(30), Offset::new(log_end)).get();
        assert_eq!([31, 30, 29, 10].map(confirmed), [30, 30, 0, 0]);
    }
}
