//! Reads a partition's remote segments: record batches for consumers, timestamp lookups, and the auxiliary state with
//! which a replica starts its log after them.
//!
//! Invariant: a fetch never waits for the object store here. A cache miss starts a download and returns `Pending`, and
//! the partition's delayed fetches are woken when the download completes.

use std::cmp::Reverse;
use std::collections::BTreeMap;
use std::rc::Rc;
use std::sync::Arc;
use std::time::Duration;

use bytes::Bytes;
use sakia_io::sleep;
use sakia_io::sync::semaphore::Semaphore;
use sakia_log::{AtLeastOne, LogReset, ReadBounds, TimestampQuery, snapshot};
use sakia_protocol::api::error::ErrorCode;
use sakia_protocol::epoch_cache::EpochCache;
use sakia_protocol::fetch_response::AbortedTransaction;
use sakia_protocol::ids::{Offset, Uuid};
use sakia_remote::tiered::SegmentManifest;
use sakia_replica::partition::messages::RemoteClient;
use sakia_replica::partition::remote_reader::{RemoteAuxState, RemoteOffsetQuery, RemoteOffsetResult, RemoteRead};

use crate::RemoteSegment;
use crate::batches::{BatchSelection, select_batches};
use crate::cost_attribution::BROKER_CLIENT_ID;
use crate::partitions::TieredPartition;
use crate::prefetch::prefetch;
use crate::read_cache::{Attribution, CacheLookup, PartLocation, RemoteReadCache};

/// How often a timestamp lookup checks whether the metadata or a download has arrived.
const POLL_INTERVAL: Duration = Duration::from_millis(5);

/// A part of a remote segment that is in the read cache.
struct CachedPart {
    bytes: Bytes,
    segment_id: Uuid,
    number: usize,
    manifest: Rc<SegmentManifest>,
    /// The offset after the last readable record of the part.
    end: Offset,
    /// The offset up to which the segment matches the log's epoch history.
    valid_end: Offset,
}

/// The result of looking for the part that contains an offset.
enum PartLookup {
    Cached(CachedPart),
    /// The part or the segment's manifest is being downloaded, or a new leader waits for late metadata events.
    Pending,
    /// The object is missing or corrupt, or the leader knows no segment for the offset.
    Lost,
    /// The offset lies in a gap, for example one that compaction left. The log continues at this offset.
    Gap(Offset),
    /// This follower knows no segment for the offset.
    LeaderOnly,
}

/// Reads the remote segments of one partition on behalf of one client.
pub(crate) struct SegmentReader<'a> {
    pub(crate) cache: &'a Rc<RemoteReadCache>,
    pub(crate) state: &'a Rc<TieredPartition>,
    pub(crate) attribution: Attribution,
}

impl<'a> SegmentReader<'a> {
    /// Creates a reader whose downloads are attributed to a client (KIP-1267), or else to the broker itself.
    pub(crate) fn new(
        cache: &'a Rc<RemoteReadCache>,
        state: &'a Rc<TieredPartition>,
        client: Option<&Arc<RemoteClient>>,
    ) -> Self {
        let broker = || Arc::new(RemoteClient::new(BROKER_CLIENT_ID, BROKER_CLIENT_ID, None));
        let attribution = Attribution {
            client: client.cloned().unwrap_or_else(broker),
            topic: Arc::from(state.topic()),
            topic_metrics: state.partition.metrics().remote_reads.clone(),
        };
        Self { cache, state, attribution }
    }

    /// Returns the consecutive cached batches within `bounds` that lie below the local log start offset.
    pub(crate) fn read(&self, mut bounds: ReadBounds) -> RemoteRead {
        if !self.state.is_metadata_loaded() {
            return RemoteRead::Pending;
        }
        let mut records: Vec<Bytes> = Vec::new();
        // The key is the offset of the abort marker, because every segment that a transaction spans lists it.
        let mut aborted: BTreeMap<Offset, AbortedTransaction> = BTreeMap::new();
        while bounds.from < self.state.log().local_log_start_offset() && bounds.from < bounds.below {
            let part = match self.find_part(bounds.from) {
                PartLookup::Cached(part) => part,
                PartLookup::Gap(next) => {
                    bounds.from = next;
                    continue;
                }
                _ if !records.is_empty() => break,
                PartLookup::Lost => return RemoteRead::Failed,
                PartLookup::LeaderOnly => return RemoteRead::LeaderOnly,
                PartLookup::Pending => return RemoteRead::Pending,
            };
            // After an unclean election, the log may diverge from the segment before the segment ends.
            match select_batches(&part.bytes, ReadBounds { below: bounds.below.min(part.valid_end), ..bounds }) {
                BatchSelection::Empty => bounds.from = part.end,
                BatchSelection::Withheld if records.is_empty() => return RemoteRead::Withheld,
                BatchSelection::Withheld => break,
                BatchSelection::Batches(range, next) => {
                    bounds.bytes_max = bounds.bytes_max.saturating_sub(range.len());
                    bounds.at_least_one = AtLeastOne::No;
                    for txn in part.manifest.aborted_in(bounds.from..next) {
                        let entry = AbortedTransaction { producer_id: txn.producer_id, first_offset: txn.first };
                        aborted.entry(txn.marker).or_insert(entry);
                    }
                    bounds.from = next;
                    records.push(part.bytes.slice(range));
                }
            }
            if bounds.from >= part.end {
                self.cache.release_part(part.segment_id, part.number);
            }
        }
        if records.is_empty() && bounds.from < bounds.below {
            RemoteRead::ContinueLocally(bounds.from)
        } else {
            RemoteRead::Records { records, aborted: aborted.into_values().collect() }
        }
    }

    /// Finds the part that contains `offset` or the next record after it, and starts the downloads that it needs.
    fn find_part(&self, offset: Offset) -> PartLookup {
        let key = &self.state.key();
        let Some((remote, valid_end)) = self.state.segment_at(offset) else { return self.without_segment() };
        let lost = || {
            self.state.unreadable.set(Some((self.state.generation(), remote.metadata.id, offset)));
            PartLookup::Lost
        };
        let manifest = match self.cache.manifest(key, &remote, &self.attribution, self.waker()) {
            CacheLookup::Hit(manifest) => manifest,
            CacheLookup::Pending => return PartLookup::Pending,
            CacheLookup::Lost => return lost(),
        };
        let Some(number) = manifest.part_at(offset) else { return PartLookup::Gap(valid_end) };
        let location = PartLocation { key, remote: &remote, manifest: &manifest, number };
        let part = self.cache.part(location, &self.attribution, self.waker());
        prefetch(self, location, valid_end);
        match part {
            CacheLookup::Hit(bytes) => {
                let is_this_part = |(_, id, at)| id == remote.metadata.id && manifest.part_at(at) == Some(number);
                if self.state.unreadable.get().is_some_and(is_this_part) {
                    self.state.unreadable.set(None);
                }
                let end = manifest.parts[number].next.min(valid_end);
                let segment_id = remote.metadata.id;
                PartLookup::Cached(CachedPart { bytes, segment_id, number, manifest, end, valid_end })
            }
            CacheLookup::Pending => PartLookup::Pending,
            CacheLookup::Lost => lost(),
        }
    }

    /// Decides how a read continues at an offset for which the catalog has no segment.
    fn without_segment(&self) -> PartLookup {
        // The remote segments may have been deleted. Only the leader's local log proves that nothing is left.
        let local_start = self.state.log().local_log_start_offset();
        if !self.state.partition.is_leader() {
            PartLookup::LeaderOnly
        } else if !self.state.catalog.borrow().has_deleted(local_start) {
            PartLookup::Lost
        } else if self.state.has_scanned_as_leader() {
            PartLookup::Gap(local_start)
        } else {
            PartLookup::Pending
        }
    }

    /// Returns a callback that wakes the partition's delayed fetches. Callers that poll must pass it too, because the
    /// cache keeps only the latest callback for each download.
    fn waker(&self) -> impl FnOnce() + 'static {
        let state = self.state.clone();
        move || state.partition.replica().wake_fetches()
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
            if remote.is_none()
                && catalog.has_deleted(local_start)
                && catalog.readable().any(|earlier| earlier.metadata.next < local_start)
            {
                // The segment before `local_start` was deleted by a repair, but earlier segments remain readable.
                return without_history();
            }
            remote
        };
        // The metadata may arrive later than the leader's fetch response. Without waiting for it, this log would appear
        // to start at `local_start`, and this replica would delete the remote segments once it became the leader.
        let Some(remote) = remote else { return RemoteAuxState::Pending };
        let manifest = match self.cache.manifest(&self.state.key(), &remote, &self.attribution, self.waker()) {
            CacheLookup::Hit(manifest) => manifest,
            CacheLookup::Pending => return RemoteAuxState::Pending,
            CacheLookup::Lost => return without_history(),
        };
        let epochs = manifest.epochs.iter().copied().collect();
        let producers = snapshot::decode(&manifest.producers, remote.metadata.next).ok();
        RemoteAuxState::Ready(Box::new(LogReset { at: remote.metadata.next, start: log_start, epochs, producers }))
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
        let key = &self.state.key();
        let mut newest_first: Vec<&Rc<RemoteSegment>> = segments.iter().map(|(remote, _)| remote).collect();
        newest_first.sort_by_key(|remote| Reverse(remote.metadata.max_timestamp_ms));
        for remote in newest_first {
            if remote.metadata.max_timestamp_ms <= max_ms {
                break;
            }
            let manifest =
                wait_for_download(|| self.cache.manifest(key, remote, &self.attribution, self.waker())).await?;
            max_ms = max_ms.max(manifest.max_timestamp_ms().unwrap_or(max_ms));
        }
        Ok(max_ms)
    }

    async fn search_segment(&self, remote: &RemoteSegment, timestamp_ms: i64) -> RemoteOffsetResult {
        let key = &self.state.key();
        let manifest = wait_for_download(|| self.cache.manifest(key, remote, &self.attribution, self.waker())).await?;
        let Some(first) = manifest.part_since(timestamp_ms) else { return Ok(None) };
        for number in first..manifest.parts.len() {
            let location = PartLocation { key, remote, manifest: &manifest, number };
            let bytes = wait_for_download(|| self.cache.part(location, &self.attribution, self.waker())).await?;
            self.cache.release_part(remote.metadata.id, number);
            let found = self.state.log().search_batches(&bytes, timestamp_ms).await;
            if let Some(found) = found.map_err(|_| ErrorCode::CorruptMessage)? {
                return Ok(Some(found));
            }
        }
        Ok(None)
    }
}

/// Polls the cache until it has the object or reports it as lost.
async fn wait_for_download<T>(mut lookup: impl FnMut() -> CacheLookup<T>) -> Result<T, ErrorCode> {
    loop {
        match lookup() {
            CacheLookup::Hit(value) => return Ok(value),
            CacheLookup::Lost => return Err(ErrorCode::KafkaStorageError),
            CacheLookup::Pending => sleep(POLL_INTERVAL).await,
        }
    }
}
