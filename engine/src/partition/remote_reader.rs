//! The partition's interface to tiered storage (KIP-405).
//!
//! A partition knows nothing about remote segments. It calls a [`RemoteReader`] to read offsets below its local log
//! start offset, and to learn which of its records have been copied.
//!
//! Invariant: a local segment or a WAL object is deleted only if its remote copy is certain. While the remote segment
//! metadata is not loaded, nothing counts as copied.

use std::cell::OnceCell;
use std::pin::Pin;
use std::rc::{Rc, Weak};
use std::sync::Arc;
use std::time::Duration;

use bytes::Bytes;
use sakia_config::TopicConfig;
use sakia_log::{AtLeastOne, LogReset, TimestampQuery};
use sakia_protocol::api::error::ErrorCode;
use sakia_protocol::fetch_response::AbortedTransaction;
use sakia_protocol::ids::Offset;

use super::Partition;
use super::messages::{RemoteClient, RemoteLookupParams};

/// The offset range and the size limit of a read.
#[derive(Clone, Copy, Debug)]
pub struct ReadBounds {
    /// The first offset to read. If it lies in a gap, the read starts at the next record.
    pub from: Offset,
    /// The exclusive upper bound. A batch that extends beyond it is not returned.
    pub below: Offset,
    /// The maximum total size of the returned batches.
    pub bytes_max: usize,
    /// Whether the first batch is returned even if it exceeds `bytes_max` (KIP-74).
    pub at_least_one: AtLeastOne,
}

/// The result of a read below the local log start offset.
pub(crate) enum RemoteRead {
    /// Whole record batches, and the aborted transactions that overlap them.
    Records { records: Vec<Bytes>, aborted: Vec<AbortedTransaction> },
    /// The records or their metadata are not in memory yet. The partition's readers are notified when they arrive.
    Pending,
    /// The next batch does not fit the [`ReadBounds`].
    Withheld,
    /// This follower knows no remote segment with the records. The leader's local log may still have them.
    LeaderOnly,
    /// The object is missing or corrupt, or its metadata is lost.
    Failed,
    /// Tiered storage has no more records in the range. The read continues in the local log at this offset.
    ContinueLocally(Offset),
}

/// A timestamp lookup in the remote segments of a partition.
pub(crate) struct RemoteOffsetQuery<'a> {
    pub(crate) query: TimestampQuery,
    /// Records with a smaller timestamp are ignored.
    pub(crate) min_timestamp_ms: i64,
    pub(crate) timeout: Duration,
    /// The client to which the cost of the lookup is attributed.
    pub(crate) client: Option<&'a Arc<RemoteClient>>,
}

/// The timestamp and offset of the matching record, if there is one.
pub(crate) type RemoteOffsetResult = Result<Option<(i64, Offset)>, ErrorCode>;

/// The leader epochs and producer state that a replica needs to start its log after the remote segments.
pub(crate) enum RemoteAuxState {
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
pub(crate) trait RemoteReader {
    /// Records that the shard is handling produce or replication traffic, which takes priority over remote reads.
    fn on_live_traffic(&self);

    /// Whether the partition's remote segment metadata has been read to the end of the metadata topic.
    fn is_metadata_loaded(&self, partition: &Partition) -> bool;

    /// Marks the partition's metadata as not loaded, because nothing consumed it while tiering was disabled.
    fn invalidate_metadata(&self, partition: &Partition);

    /// Whether the partition's metadata is stored on enough replicas to survive the loss of a disk.
    fn is_metadata_replicated(&self, partition: &Partition) -> bool;

    /// The offset up to which the log has been copied, according to the metadata that has been read so far.
    fn copied_end(&self, partition: &Partition) -> Option<Offset>;

    /// The total size of the partition's readable segments, according to the metadata that has been read so far.
    fn remote_bytes(&self, partition: &Partition) -> u64;

    /// Like [`copied_end`](Self::copied_end), but zero if there is any doubt. Deletion of other copies relies on it.
    fn confirmed_copied_end(&self, partition: &Partition) -> Offset;

    /// Returns the batches that are cached and starts to download those that are not. It never waits for the store.
    fn read(&self, partition: &Partition, client: Option<&Arc<RemoteClient>>, bounds: ReadBounds) -> RemoteRead;

    /// Finds the first remote record that matches a timestamp query.
    fn offset_for_timestamp<'a>(
        &'a self,
        partition: &'a Partition,
        query: RemoteOffsetQuery<'a>,
    ) -> Pin<Box<dyn Future<Output = RemoteOffsetResult> + 'a>>;

    /// Returns the state for a log that starts at `log_start` and whose local segments are to start at `local_start`.
    fn aux_state(&self, partition: &Partition, log_start: Offset, local_start: Offset) -> RemoteAuxState;
}

/// The shard's [`RemoteReader`]. The slot stays empty on a broker without tiered storage.
#[derive(Default)]
pub(crate) struct RemoteReaderSlot(OnceCell<Weak<dyn RemoteReader>>);

impl RemoteReaderSlot {
    /// Installs the reader. This must happen once, before the first partition is opened.
    pub(crate) fn set(&self, reader: Weak<dyn RemoteReader>) {
        assert!(self.0.set(reader).is_ok(), "a shard has only one remote reader");
    }

    /// Whether the broker has tiered storage.
    pub(crate) fn is_set(&self) -> bool {
        self.0.get().is_some()
    }

    /// See [`RemoteReader::on_live_traffic`].
    pub(crate) fn on_live_traffic(&self) {
        if let Some(reader) = self.get() {
            reader.on_live_traffic();
        }
    }

    fn get(&self) -> Option<Rc<dyn RemoteReader>> {
        self.0.get()?.upgrade()
    }
}

impl Partition {
    fn remote_reader(&self) -> Option<Rc<dyn RemoteReader>> {
        self.context.remote_reader.get()
    }

    /// Whether the topic has `remote.storage.enable=true`.
    #[must_use]
    pub fn is_tiered(&self) -> bool {
        self.config.borrow().remote_storage_enabled
    }

    /// Whether tiered storage has, or may still have, segments of this partition.
    #[must_use]
    pub fn uses_tiered_storage(&self) -> bool {
        self.config.borrow().may_have_remote_segments()
    }

    /// Prepares for a change of the topic config. If tiering is disabled, the log start offset advances to the local
    /// log start offset.
    pub(crate) fn prepare_tiering_config_change(&self, next: &TopicConfig) {
        if self.is_tiered() && !next.remote_storage_enabled && !self.log.needs_backfill() {
            self.advance_log_start(self.log.local_log_start_offset());
        }
        if !self.uses_tiered_storage()
            && next.may_have_remote_segments()
            && let Some(reader) = self.remote_reader()
        {
            reader.invalidate_metadata(self);
        }
    }

    /// See [`RemoteReader::is_metadata_loaded`].
    pub(crate) fn is_remote_metadata_loaded(&self) -> bool {
        self.remote_reader().is_some_and(|reader| reader.is_metadata_loaded(self))
    }

    /// See [`RemoteReader::copied_end`].
    pub(crate) fn copied_end(&self) -> Option<Offset> {
        self.remote_reader()?.copied_end(self)
    }

    /// Returns the size of the partition in tiered storage, or `None` while its segment metadata is not loaded.
    pub(crate) fn remote_bytes(&self) -> Option<u64> {
        if !self.uses_tiered_storage() {
            return Some(0);
        }
        let Some(reader) = self.remote_reader() else { return (!self.is_tiered()).then_some(0) };
        reader.is_metadata_loaded(self).then(|| reader.remote_bytes(self))
    }

    fn confirmed_copied_end(&self) -> Offset {
        self.remote_reader().map_or(Offset::ZERO, |reader| reader.confirmed_copied_end(self))
    }

    /// The offset below which every record has been deleted or is in tiered storage, so the WAL need not receive it.
    #[must_use]
    pub(crate) fn first_untiered_offset(&self) -> Offset {
        let copied = if self.is_tiered() { self.confirmed_copied_end() } else { Offset::ZERO };
        copied.max(self.log.log_start_offset())
    }

    /// The first offset whose WAL objects must be kept.
    ///
    /// A WAL object survives the loss of any disk, so a remote segment replaces it only if the segment's metadata does
    /// too. If the metadata partition has a single replica, WAL objects are kept until retention deletes their records.
    #[must_use]
    pub(crate) fn wal_retained_from(&self) -> Offset {
        let is_metadata_replicated = self.remote_reader().is_some_and(|reader| reader.is_metadata_replicated(self));
        if is_metadata_replicated { self.first_untiered_offset() } else { self.log.log_start_offset() }
    }

    /// The offset below which retention may delete local segments.
    #[must_use]
    pub(crate) fn local_deletion_limit(&self) -> Offset {
        if !self.is_tiered() {
            return self.high_watermark.get();
        }
        self.confirmed_copied_end().min(self.high_watermark.get()).max(self.log.log_start_offset())
    }

    /// See [`RemoteReader::read`].
    pub(crate) fn read_remote(&self, client: Option<&Arc<RemoteClient>>, bounds: ReadBounds) -> RemoteRead {
        self.remote_reader().map_or(RemoteRead::Failed, |reader| reader.read(self, client, bounds))
    }

    /// See [`RemoteReader::aux_state`].
    pub(crate) fn remote_aux_state(&self, log_start: Offset, local_start: Offset) -> RemoteAuxState {
        self.remote_reader().map_or(RemoteAuxState::NotTiered, |reader| reader.aux_state(self, log_start, local_start))
    }

    /// Finds the first remote record with a timestamp of at least `min_timestamp_ms`. For [`TimestampQuery::Max`] it
    /// finds the first record with the largest such timestamp.
    ///
    /// # Errors
    /// `REQUEST_TIMED_OUT` if the lookup takes too long, and `KAFKA_STORAGE_ERROR` or `CORRUPT_MESSAGE` if a segment
    /// cannot be read.
    pub(crate) async fn remote_offset_for_timestamp(
        &self,
        query: TimestampQuery,
        min_timestamp_ms: i64,
        search: &RemoteLookupParams,
    ) -> RemoteOffsetResult {
        if !self.is_tiered() || self.log.local_log_start_offset() == self.log.log_start_offset() {
            return Ok(None);
        }
        let reader = self.remote_reader().ok_or(ErrorCode::KafkaStorageError)?;
        let (timeout, client) = (search.timeout, search.client.as_ref());
        reader.offset_for_timestamp(self, RemoteOffsetQuery { query, min_timestamp_ms, timeout, client }).await
    }
}
