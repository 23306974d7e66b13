//! Reads a partition's remote segments: record batches for consumers, timestamp lookups, and the auxiliary state with
//! which a replica starts its log after them.
//!
//! Invariant: a fetch never waits for the object store here. A cache miss starts a download and returns `Pending`, and
//! the partition's delayed fetches are woken when the download completes.

use std::cmp::Reverse;
use std::collections::BTreeMap;
use std::ops::Range;
use std::rc::Rc;
use std::sync::Arc;
use std::time::Duration;

use bytes::Bytes;
use sakia_io::sync::semaphore::Semaphore;
use sakia_io::{blocking, maybe_yield, sleep};
use sakia_log::producers::ProducerState;
use sakia_log::{AtLeastOne, LogReset, ReadBounds, TimestampQuery, snapshot};
use sakia_protocol::api::error::ErrorCode;
use sakia_protocol::batch::headers;
use sakia_protocol::epoch_cache::EpochCache;
use sakia_protocol::fetch_response::AbortedTransaction;
use sakia_protocol::ids::Offset;
use sakia_protocol::transaction::TxnMarker;
use sakia_remote::tiered::SegmentManifest;
use sakia_replica::partition::messages::RemoteClient;
use sakia_replica::partition::remote_reader::{
    RemoteAuxState, RemoteFetch, RemoteOffsetQuery, RemoteOffsetResult, RemoteRead,
};
use usize_cast::IntoUsize;

use crate::RemoteSegment;
use crate::batches::{BatchSelection, select_batches};
use crate::cost_attribution::BROKER_CLIENT_ID;
use crate::partitions::TieredPartition;
use crate::read_ahead::{ReadCursor, ReadCursors, read_ahead};
use crate::read_cache::{CacheLookup, Extent, RemoteReadCache, Requester, WakeCallback};

/// How often a lookup that may wait checks whether the metadata or a download has arrived.
const POLL_INTERVAL: Duration = Duration::from_millis(5);

/// The cache remembers a failed download for several seconds, and only then repeats it.
const FAILED_POLL_INTERVAL: Duration = Duration::from_secs(1);

/// The result of looking for the records at an offset.
enum ExtentLookup {
    /// The extent with the records, and the offset up to which its segment matches the log's epoch history.
    Cached(Rc<Extent>, Offset),
    /// The offset lies in a gap, for example one that compaction left. The log continues at this offset.
    Gap(Offset),
    /// The records are not cached. This is the result of a read that starts with them.
    Unavailable(RemoteRead),
}

/// Reads the remote segments of one partition on behalf of one client.
pub(crate) struct SegmentReader<'a> {
    pub(crate) cache: &'a Rc<RemoteReadCache>,
    pub(crate) state: &'a Rc<TieredPartition>,
    pub(crate) requester: Requester,
}

impl<'a> SegmentReader<'a> {
    /// Creates a reader whose downloads are attributed to a client (KIP-1267), or else to the broker itself.
    pub(crate) fn new(
        cache: &'a Rc<RemoteReadCache>,
        state: &'a Rc<TieredPartition>,
        client: Option<&Arc<RemoteClient>>,
    ) -> Self {
        let broker = || Arc::new(RemoteClient::new(BROKER_CLIENT_ID, BROKER_CLIENT_ID, None));
        let requester = Requester {
            key: state.key(),
            connection_id: None,
            client: client.cloned().unwrap_or_else(broker),
            topic: Arc::from(state.topic()),
            topic_metrics: state.partition.metrics().remote_reads.clone(),
        };
        Self { cache, state, requester }
    }

    /// Returns the consecutive cached batches within `bounds` that lie below the local log start offset.
    pub(crate) fn read(
        &self,
        mut bounds: ReadBounds,
        fetch: &RemoteFetch<'_>,
        cursors: &mut ReadCursors,
    ) -> RemoteRead {
        if !self.state.is_metadata_loaded() {
            return RemoteRead::MetadataUnavailable;
        }
        let cursor = cursors.get(&self.requester, bounds.from);
        if !cursor.begin_read(bounds) {
            self.cache.unpin_all(&self.requester);
        }
        let end = bounds.below.min(self.state.log().local_log_start_offset());
        let mut records: Vec<Bytes> = Vec::new();
        // The key is the offset of the abort marker, because every extent that a transaction spans lists it.
        let mut aborted: BTreeMap<Offset, AbortedTransaction> = BTreeMap::new();
        while bounds.from < end {
            // What follows the first records is left to read-ahead.
            let demand = records.is_empty().then_some((fetch, &*cursor));
            let (extent, valid_end) = match self.find_extent(bounds.from..end, demand) {
                ExtentLookup::Cached(extent, valid_end) => (extent, valid_end),
                ExtentLookup::Gap(next) => {
                    bounds.from = next;
                    continue;
                }
                ExtentLookup::Unavailable(result) if records.is_empty() => return result,
                ExtentLookup::Unavailable(_) => break,
            };
            // After an unclean election, the log may diverge from the segment before the segment ends.
            let extent_end = extent.offsets.end.min(valid_end);
            match select_batches(&extent.bytes, ReadBounds { below: bounds.below.min(valid_end), ..bounds }) {
                BatchSelection::Empty => bounds.from = extent_end,
                BatchSelection::Withheld if records.is_empty() => return RemoteRead::Withheld,
                BatchSelection::Withheld => break,
                BatchSelection::Batches(range, next) => {
                    bounds.bytes_max = bounds.bytes_max.saturating_sub(range.len());
                    bounds.at_least_one = AtLeastOne::No;
                    for txn in extent.aborted.iter().filter(|txn| txn.overlaps(&(bounds.from..next))) {
                        let entry = AbortedTransaction { producer_id: txn.producer_id, first_offset: txn.first };
                        aborted.entry(txn.marker).or_insert(entry);
                    }
                    bounds.from = next;
                    records.push(extent.bytes.slice(range));
                }
            }
            if bounds.from >= extent_end.min(end) {
                self.cache.unpin(&self.requester, &extent);
            }
        }
        if records.is_empty() && bounds.from < bounds.below {
            return RemoteRead::ContinueLocally(bounds.from);
        }
        let bytes = records.iter().map(Bytes::len).sum();
        fetch.returned_bytes.set(fetch.returned_bytes.get() + bytes);
        cursor.end_read(bounds.from, bytes);
        read_ahead(self, bounds.from..end, cursor.window_bytes(), cursor.fetch_bytes());
        RemoteRead::Records { records, aborted: aborted.into_values().collect() }
    }

    /// Finds the extent with the first record in `offsets`. On a miss, starts its download if there is a `demand`.
    fn find_extent(&self, offsets: Range<Offset>, demand: Option<(&RemoteFetch<'_>, &ReadCursor)>) -> ExtentLookup {
        let offset = offsets.start;
        let Some((remote, valid_end)) = self.state.segment_at(offset) else { return self.without_segment() };
        let result = match (self.cache.extent(&self.requester, &remote, offset, self.waker()), demand) {
            (Some(CacheLookup::Hit(extent)), _) => {
                let is_this_extent = |(_, id, at)| id == remote.metadata.id && extent.offsets.contains(&at);
                if self.state.unreadable.get().is_some_and(is_this_extent) {
                    self.state.unreadable.set(None);
                }
                return ExtentLookup::Cached(extent, valid_end);
            }
            (Some(CacheLookup::Lost), _) => self.report_lost(&remote, offset),
            (Some(CacheLookup::Failed), _) => RemoteRead::Failed,
            (_, None) => RemoteRead::Pending,
            (Some(CacheLookup::Pending), Some((fetch, cursor))) => self.wait(&remote, offsets, fetch, cursor),
            (None, Some((fetch, cursor))) => {
                match self.download(&remote, offset..offsets.end.min(valid_end), fetch, cursor) {
                    Some(RemoteRead::Pending) => self.wait(&remote, offsets, fetch, cursor),
                    // The fetch must not return before it has records, and must not wait when nothing would wake it.
                    Some(RemoteRead::Withheld) if fetch.pending_bytes.get() > 0 => RemoteRead::Pending,
                    Some(result) => result,
                    None => return ExtentLookup::Gap(valid_end),
                }
            }
        };
        ExtentLookup::Unavailable(result)
    }

    /// Starts to download what a fetch can take of `offsets`. Returns `None` if the segment has no such records.
    ///
    /// The first partition of a fetch is always served. A further one is withheld unless the response can hold its
    /// records and the cache has space to spare, because they may stay there until the consumer's next fetch.
    fn download(
        &self,
        remote: &RemoteSegment,
        offsets: Range<Offset>,
        fetch: &RemoteFetch<'_>,
        cursor: &ReadCursor,
    ) -> Option<RemoteRead> {
        let claimed = fetch.claimed_bytes();
        let is_first = claimed == 0;
        let is_allowed = |length: usize| {
            is_first
                || (claimed + length <= fetch.bytes_max
                    && !cursor.is_likely_to_pause()
                    && self.cache.has_spare(&self.requester, claimed, length))
        };
        let mut max_bytes = self.wanted_bytes(remote, cursor);
        if is_first {
            max_bytes = max_bytes.min(self.cache.fair_get_bytes());
        } else if !is_allowed(max_bytes) {
            return Some(RemoteRead::Withheld);
        }
        let manifest = match self.cache.manifest(&self.requester, remote, self.waker()) {
            CacheLookup::Hit(manifest) => manifest,
            CacheLookup::Pending => return Some(RemoteRead::Pending),
            CacheLookup::Failed => return Some(RemoteRead::Failed),
            CacheLookup::Lost => return Some(self.report_lost(remote, offsets.start)),
        };
        let range = self.cache.range_at(&self.requester, remote, &manifest, offsets, max_bytes)?;
        if !is_allowed(range.bytes.len()) {
            return Some(RemoteRead::Withheld);
        }
        self.cache.request_range(&self.requester, remote, &manifest, &range, Some(self.waker()));
        Some(RemoteRead::Pending)
    }

    /// Returns how much of a segment to download for one fetch.
    fn wanted_bytes(&self, remote: &RemoteSegment, cursor: &ReadCursor) -> usize {
        cursor.fetch_bytes().min(self.cache.max_get_bytes()).min(remote.metadata.length.into_usize())
    }

    /// Records that a fetch waits for the first records in `offsets`, and reads ahead in the meantime.
    fn wait(
        &self,
        remote: &RemoteSegment,
        offsets: Range<Offset>,
        fetch: &RemoteFetch<'_>,
        cursor: &ReadCursor,
    ) -> RemoteRead {
        let download = self.cache.peek(&self.requester, remote, offsets.start);
        let mut pending = download.map_or_else(|| self.wanted_bytes(remote, cursor), |(_, length)| length);
        if cursor.is_sequential() {
            // The records for one fetch may span several small segments.
            let space = fetch.bytes_max.saturating_sub(fetch.claimed_bytes());
            let demand = cursor.fetch_bytes().min(self.cache.max_get_bytes()).min(space);
            // The first partition's records are about to be returned, so the window can begin after them.
            let awaited = if fetch.claimed_bytes() == 0 { pending.min(demand) } else { 0 };
            let window = (awaited + cursor.window_bytes()).max(demand);
            let ahead = read_ahead(self, offsets, window, cursor.fetch_bytes());
            pending = pending.max(ahead.min(demand));
        }
        fetch.pending_bytes.set(fetch.pending_bytes.get() + pending);
        RemoteRead::Pending
    }

    fn report_lost(&self, remote: &RemoteSegment, offset: Offset) -> RemoteRead {
        self.state.unreadable.set(Some((self.state.generation(), remote.metadata.id, offset)));
        RemoteRead::Failed
    }

    /// Decides how a read continues at an offset for which the catalog has no segment.
    fn without_segment(&self) -> ExtentLookup {
        // The remote segments may have been deleted. Only the leader's local log proves that nothing is left.
        let local_start = self.state.log().local_log_start_offset();
        if !self.state.partition.is_leader() {
            ExtentLookup::Unavailable(RemoteRead::LeaderOnly)
        } else if !self.state.catalog.borrow().has_deleted(local_start) {
            ExtentLookup::Unavailable(RemoteRead::Failed)
        } else if self.state.has_scanned_as_leader() {
            ExtentLookup::Gap(local_start)
        } else {
            // A new leader waits for late metadata events.
            ExtentLookup::Unavailable(RemoteRead::MetadataUnavailable)
        }
    }

    /// Returns a callback that wakes the partition's delayed fetches. Callers that poll must pass it too, because the
    /// cache keeps only the latest callback for each download.
    fn waker(&self) -> WakeCallback {
        let state = self.state.clone();
        Box::new(move || state.partition.replica().wake_fetches())
    }

    /// Returns the leader epochs and the producer state of all records below `local_start`.
    pub(crate) fn aux_state(&self, log_start: Offset, local_start: Offset) -> RemoteAuxState {
        let without_history = || {
            let reset = LogReset { at: local_start, start: log_start, epochs: EpochCache::default(), producers: None };
            RemoteAuxState::Ready(Box::new(reset))
        };
        let remote = {
            let catalog = self.state.catalog.borrow();
            let last = if catalog.is_complete() { local_start.previous() } else { None };
            let remote = last.and_then(|last| catalog.find_latest_epoch(last));
            let is_deleted = catalog.has_deleted(local_start) || !self.state.partition.is_tiered();
            if remote.is_none() && catalog.is_complete() && is_deleted {
                // Only the leader advances the log start offset, and it waits for this replica to be in sync.
                return without_history();
            }
            remote
        };
        // The metadata may arrive later than the leader's fetch response. Without waiting for it, this log would appear
        // to start at `local_start`, and this replica would delete the remote segments once it became the leader.
        let Some(remote) = remote else { return RemoteAuxState::Pending };
        let manifest = match self.cache.manifest(&self.requester, &remote, self.waker()) {
            CacheLookup::Hit(manifest) => manifest,
            CacheLookup::Pending | CacheLookup::Failed => return RemoteAuxState::Pending,
            CacheLookup::Lost => return without_history(),
        };
        let epochs = manifest.epochs.iter().copied().collect();
        let producers = snapshot::verify(&manifest.producers).is_ok().then(|| manifest.producers.clone());
        RemoteAuxState::Ready(Box::new(LogReset { at: remote.metadata.next, start: log_start, epochs, producers }))
    }

    /// Replays the batches below `end` onto the latest producer snapshot before them, and returns the resulting one.
    pub(crate) async fn producer_snapshot(&self, end: Offset) -> Option<Bytes> {
        while !self.state.is_metadata_loaded() {
            sleep(POLL_INTERVAL).await;
        }
        let from_start = || (self.state.log().log_start_offset(), ProducerState::default());
        let (mut offset, mut producers) = self.latest_producer_state(end).await.unwrap_or_else(from_start);
        while offset < end {
            let (remote, valid_end) = self.state.segment_at(offset)?;
            if remote.metadata.base > offset {
                // The deleted records in between may have ended transactions, which would otherwise stay open.
                producers = ProducerState::default();
            }
            let offsets = offset..valid_end.min(end);
            offset = offsets.end;
            self.replay_segment(&remote, offsets, &mut producers).await?;
        }
        Some(blocking(move || snapshot::encode(&producers)).await.into())
    }

    /// Returns the latest offset up to `end` at which a manifest has a valid producer snapshot, and that state.
    async fn latest_producer_state(&self, end: Offset) -> Option<(Offset, ProducerState)> {
        for (remote, valid_end) in self.state.readable_segments().into_iter().rev() {
            if remote.metadata.next == valid_end
                && valid_end <= end
                && let Some(manifest) = self.download_manifest(&remote).await
                && let Ok(producers) = snapshot::load(manifest.producers.clone(), valid_end).await
            {
                return Some((valid_end, producers));
            }
        }
        None
    }

    /// Records the batches of a segment that end within `offsets`. Returns `None` if an object is lost.
    async fn replay_segment(
        &self,
        remote: &RemoteSegment,
        mut offsets: Range<Offset>,
        producers: &mut ProducerState,
    ) -> Option<()> {
        let manifest = self.download_manifest(remote).await?;
        // A segment that was compacted may have no block at its last offsets.
        while !offsets.is_empty() && manifest.range_at(offsets.clone(), 0).is_some() {
            let max_bytes = self.cache.fair_get_bytes().min(self.cache.max_get_bytes());
            let extent = retry_download(|| self.extent_at(remote, &manifest, offsets.clone(), max_bytes)).await?;
            self.cache.unpin(&self.requester, &extent);
            let is_wanted = |next: Offset| offsets.start < next && next <= offsets.end;
            for batch in headers(&extent.bytes).filter(|batch| is_wanted(batch.header.next_offset())) {
                let is_marker = batch.header.attributes.is_control();
                producers.record(&batch.header, if is_marker { TxnMarker::from_batch(batch.bytes) } else { None });
            }
            offsets.start = extent.offsets.end;
            maybe_yield().await;
        }
        Some(())
    }

    async fn download_manifest(&self, remote: &RemoteSegment) -> Option<Rc<SegmentManifest>> {
        retry_download(|| self.cache.manifest(&self.requester, remote, self.waker())).await
    }

    /// Finds the first remote record that matches `query`. The caller applies the timeout.
    pub(crate) async fn offset_for_timestamp(
        &self,
        query: &RemoteOffsetQuery<'_>,
        permits: &Rc<Semaphore>,
    ) -> RemoteOffsetResult {
        while !self.state.is_metadata_loaded() {
            sleep(POLL_INTERVAL).await;
        }
        if self.state.first_missing_offset().is_some() {
            // The matching record may be in the gap, and a later one would make the consumer skip it.
            return Err(ErrorCode::KafkaStorageError);
        }
        let local_start = self.state.log().local_log_start_offset();
        let mut segments = self.state.readable_segments();
        segments.retain(|(remote, _)| {
            remote.metadata.base < local_start && remote.metadata.max_timestamp_ms >= query.min_timestamp_ms
        });
        if segments.is_empty() {
            // The local log has the result. Do not queue for a permit behind lookups that wait for the store.
            return Ok(None);
        }
        let _permit = permits.acquire_one().await;
        let mut timestamp_ms = query.min_timestamp_ms;
        if query.query == TimestampQuery::Max {
            timestamp_ms = self.max_record_timestamp_ms(&segments, timestamp_ms).await?;
            segments.retain(|(remote, _)| remote.metadata.max_timestamp_ms >= timestamp_ms);
        }
        for (remote, valid_end) in &segments {
            let found = self.search_segment(remote, timestamp_ms).await?;
            if let Some(found) = found.filter(|(_, offset)| *offset < local_start.min(*valid_end)) {
                return Ok(Some(found));
            }
        }
        Ok(None)
    }

    /// Returns the largest record timestamp in `segments`, but at least `max_ms`. The metadata gives only an upper
    /// bound, because it has a modification time for a segment without timestamps.
    async fn max_record_timestamp_ms(
        &self,
        segments: &[(Rc<RemoteSegment>, Offset)],
        mut max_ms: i64,
    ) -> Result<i64, ErrorCode> {
        let mut newest_first: Vec<&Rc<RemoteSegment>> = segments.iter().map(|(remote, _)| remote).collect();
        newest_first.sort_by_key(|remote| Reverse(remote.metadata.max_timestamp_ms));
        for remote in newest_first {
            if remote.metadata.max_timestamp_ms <= max_ms {
                break;
            }
            let manifest = wait_for_download(|| self.cache.manifest(&self.requester, remote, self.waker())).await?;
            max_ms = max_ms.max(manifest.max_timestamp_ms().unwrap_or(max_ms));
        }
        Ok(max_ms)
    }

    async fn search_segment(&self, remote: &RemoteSegment, timestamp_ms: i64) -> RemoteOffsetResult {
        let manifest = wait_for_download(|| self.cache.manifest(&self.requester, remote, self.waker())).await?;
        for offset in manifest.blocks_since(timestamp_ms) {
            let extent = wait_for_download(|| self.extent_at(remote, &manifest, offset..offset, 0)).await?;
            self.cache.unpin(&self.requester, &extent);
            let found = self.state.log().search_batches(&extent.bytes, timestamp_ms).await;
            if let Some(found) = found.map_err(|_| ErrorCode::CorruptMessage)? {
                return Ok(Some(found));
            }
        }
        Ok(None)
    }

    /// Looks up the extent that contains `offsets.start`. On a miss, downloads that block, and as many of those up to
    /// `offsets.end` as fit `max_bytes`.
    fn extent_at(
        &self,
        remote: &RemoteSegment,
        manifest: &SegmentManifest,
        offsets: Range<Offset>,
        max_bytes: usize,
    ) -> CacheLookup<Rc<Extent>> {
        self.cache.extent(&self.requester, remote, offsets.start, self.waker()).unwrap_or_else(|| {
            let range = self.cache.range_at(&self.requester, remote, manifest, offsets, max_bytes);
            let range = range.expect("the segment has a block at or after the offset");
            self.cache.request_range(&self.requester, remote, manifest, &range, Some(self.waker()));
            CacheLookup::Pending
        })
    }
}

/// Polls the cache until it has the object or the download has failed.
async fn wait_for_download<T>(mut lookup: impl FnMut() -> CacheLookup<T>) -> Result<T, ErrorCode> {
    loop {
        match lookup() {
            CacheLookup::Hit(value) => return Ok(value),
            CacheLookup::Failed | CacheLookup::Lost => return Err(ErrorCode::KafkaStorageError),
            CacheLookup::Pending => sleep(POLL_INTERVAL).await,
        }
    }
}

/// Polls the cache until it has the object, however often the download fails. Returns `None` if the object is lost.
async fn retry_download<T>(mut lookup: impl FnMut() -> CacheLookup<T>) -> Option<T> {
    loop {
        match lookup() {
            CacheLookup::Hit(value) => return Some(value),
            CacheLookup::Lost => return None,
            CacheLookup::Pending => sleep(POLL_INTERVAL).await,
            CacheLookup::Failed => sleep(FAILED_POLL_INTERVAL).await,
        }
    }
}
