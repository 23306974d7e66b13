//! A consumer's fetch session: which partitions each attempt of a fetch reads, and which ones its response lists.
//!
//! A fetch without a session uses one of which the client knows nothing, so that it too reads only the changed
//! partitions when it is woken. Its connection may retain that session for the next such fetch.
//!
//! Invariant: a partition is left out of an attempt only if its last read found the consumer caught up, and neither the
//! partition nor the consumer's parameters for it have changed since. The responses are therefore the same as if every
//! partition were read each time, which is what Kafka does.

use std::collections::BTreeMap;
use std::sync::Arc;

use sakia_io::sync::semaphore::Permit;
use sakia_protocol::api::error::ErrorCode;
use sakia_protocol::fetch_view::{FetchPartition, FetchView, Isolation};
use sakia_protocol::ids::{Offset, TopicIdPartition};
use sakia_protocol::topic_ref::TopicRef;
use sakia_security::authorizer::AclWatcher;

use super::{ResponsePartition, SessionTopic};
use crate::pacing::pace;
use crate::partition::FetchWaiter;
use crate::partition::messages::{ConsumerReadResult, FetchPartitionData, PartitionRead, ReadStatus};

/// The memory of one partition in the two maps, whose nodes are about half full, in the waiter and in a subscription.
pub(super) const PARTITION_BYTES: usize = 400;

/// The partitions that one consumer fetches from this broker.
#[derive(Default)]
pub struct ConsumerSession {
    pub waiter: FetchWaiter,
    /// Detects that the idle partitions must be authorized again.
    pub acls: AclWatcher,
    /// The partitions by index. Indexes are not reused, so a change of a forgotten partition is ignored.
    partitions: BTreeMap<usize, CachedPartition>,
    indexes: BTreeMap<(SessionTopic, i32), usize>,
    /// The source of indexes and positions.
    next_position: usize,
    /// The partitions before this position have not been listed since the last [`Self::restart`].
    first_listed_position: usize,
    isolation: Isolation,
    rack: Option<Arc<str>>,
    /// The latest results of the current fetch that its response may have to list.
    results: Vec<FetchPartitionData>,
    /// The most record bytes that an earlier attempt of the current fetch has read, for the partitions that had any.
    counted_bytes: BTreeMap<usize, usize>,
    /// Whether the full response has been built, after which responses list only changes.
    is_incremental: bool,
    /// The sum of the lengths of the partitions' topic names.
    name_bytes: usize,
    /// The session's part of the cache's memory. It stays counted if the session is evicted while a fetch uses it.
    pub(super) memory: Option<Permit>,
}

/// What another shard needs in order to continue a [`ConsumerSession`] between two fetches.
pub(super) struct SessionContents {
    partitions: BTreeMap<usize, CachedPartition>,
    indexes: BTreeMap<(SessionTopic, i32), usize>,
    next_position: usize,
    is_incremental: bool,
    name_bytes: usize,
}

impl From<ConsumerSession> for SessionContents {
    fn from(session: ConsumerSession) -> Self {
        assert!(session.results.is_empty(), "a session moves only between two fetches");
        let ConsumerSession { partitions, indexes, next_position, is_incremental, name_bytes, .. } = session;
        Self { partitions, indexes, next_position, is_incremental, name_bytes }
    }
}

impl From<SessionContents> for ConsumerSession {
    /// The next fetch reads every partition, and its response lists those that have changed.
    fn from(contents: SessionContents) -> Self {
        let SessionContents { partitions, indexes, next_position, is_incremental, name_bytes } = contents;
        let session = Self { partitions, indexes, next_position, is_incremental, name_bytes, ..Self::default() };
        session.waiter.mark(session.partitions.keys().copied());
        session
    }
}

struct CachedPartition {
    topic: SessionTopic,
    params: FetchPartition,
    /// Partitions are read and listed in ascending order of position.
    position: usize,
    /// The high watermark and log start offset that the consumer was last sent. `None` after an error.
    last_sent: Option<(Offset, Offset)>,
    /// The last stable offset that was sent with them. A change of it alone is no reason to list the partition.
    last_stable_offset: Option<Offset>,
    /// Where the partition is in the session's `results`.
    result_slot: Option<usize>,
}

impl ConsumerSession {
    pub fn len(&self) -> usize {
        self.partitions.len()
    }

    pub fn is_empty(&self) -> bool {
        self.partitions.is_empty()
    }

    /// Sets the consumer's zone. After a change, every partition is read again, because it may redirect the consumer.
    pub fn set_rack(&mut self, rack: Option<&Arc<str>>) {
        if self.rack.as_ref() != rack {
            self.rack = rack.cloned();
            self.waiter.mark(self.partitions.keys().copied());
        }
    }

    /// Returns an estimate of the memory that the session takes.
    pub fn bytes(&self) -> usize {
        self.len() * PARTITION_BYTES + self.name_bytes
    }

    /// Adds or updates the partitions of a request that `includes` accepts, given the position of their topic and their
    /// index. As in Kafka, the last of several entries for a partition applies.
    pub async fn update(&mut self, request: &FetchView, includes: impl Fn(usize, i32) -> bool) {
        if self.isolation != request.isolation() {
            self.isolation = request.isolation();
            self.waiter.mark(self.partitions.keys().copied());
        }
        let mut updated = Vec::with_capacity(request.partition_count());
        for (position, entry) in request.topics().enumerate() {
            pace(position).await;
            let mut topic = None;
            for (number, &params) in entry.partitions.iter().enumerate() {
                pace(number).await;
                if includes(position, params.index) {
                    updated.extend(self.insert(topic.get_or_insert_with(|| entry.topic.into()), params));
                }
            }
        }
        self.waiter.mark(updated);
    }

    /// Makes this the session of another full request, which must be small. Its response lists all partitions, but
    /// those that were idle in the previous response are read only if they have changed.
    pub async fn restart(&mut self, request: &FetchView) {
        assert!(self.results.is_empty(), "a session restarts only between two fetches");
        self.is_incremental = false;
        self.first_listed_position = self.next_position + 1;
        self.update(request, |_, _| true).await;
        self.partitions.retain(|&index, partition| {
            if partition.position < self.first_listed_position {
                self.name_bytes -= partition.topic.name_bytes();
                self.indexes.remove(&(partition.topic.clone(), partition.params.index));
                return false;
            }
            if let Some((high_watermark, log_start_offset)) = partition.last_sent {
                partition.result_slot = Some(self.results.len());
                self.results.push(FetchPartitionData {
                    high_watermark: Some(high_watermark),
                    last_stable_offset: partition.last_stable_offset,
                    log_start_offset: Some(log_start_offset),
                    ..FetchPartitionData::error(index, ErrorCode::None)
                });
            }
            true
        });
    }

    /// Adds or updates a partition. Returns its index, unless a restart repeats it with the same parameters.
    fn insert(&mut self, topic: &SessionTopic, params: FetchPartition) -> Option<usize> {
        let index = *self.indexes.entry((topic.clone(), params.index)).or_insert_with(|| {
            self.name_bytes += topic.name_bytes();
            self.next_position += 1;
            self.next_position
        });
        let partition = self.partitions.entry(index).or_insert_with(|| CachedPartition {
            topic: topic.clone(),
            params,
            position: index,
            last_sent: None,
            last_stable_offset: None,
            result_slot: None,
        });
        let previous = std::mem::replace(&mut partition.params, params);
        if partition.position >= self.first_listed_position {
            return Some(index);
        }
        self.next_position += 1;
        partition.position = self.next_position;
        (params != previous).then_some(index)
    }

    /// Removes the partitions that an incremental request lists as forgotten.
    pub(super) async fn forget(&mut self, request: &FetchView) {
        for (position, entry) in request.forgotten_topics().enumerate() {
            pace(position).await;
            let topic = SessionTopic::from(entry.topic);
            for (number, &partition) in entry.partitions.iter().enumerate() {
                pace(number).await;
                if let Some(index) = self.indexes.remove(&(topic.clone(), partition)) {
                    self.name_bytes -= topic.name_bytes();
                    self.partitions.remove(&index);
                }
            }
        }
    }

    /// Makes the next attempt read all partitions of the selected topics.
    pub async fn mark_topics(&self, is_selected: impl Fn(TopicRef<'_>) -> bool) {
        for (position, (index, partition)) in self.partitions.iter().enumerate() {
            pace(position).await;
            if is_selected(partition.topic.as_topic_ref()) {
                self.waiter.mark([*index]);
            }
        }
    }

    /// Starts an attempt. Returns its reads in order of priority, and the results of the partitions that `resolve`
    /// rejects. The caller must pass all results to [`Self::defer`] or [`Self::complete`].
    pub async fn take_reads(
        &self,
        resolve: impl Fn(TopicRef<'_>, i32) -> Result<TopicIdPartition, ErrorCode>,
    ) -> (Vec<PartitionRead>, Vec<ConsumerReadResult>) {
        let changed = self.waiter.take_changed().into_iter();
        let mut changed: Vec<_> = changed.filter_map(|index| Some((index, self.partitions.get(&index)?))).collect();
        changed.sort_unstable_by_key(|(_, partition)| partition.position);
        let mut reads = Vec::with_capacity(changed.len());
        let mut rejected = Vec::new();
        for (position, (index, CachedPartition { topic, params, .. })) in changed.into_iter().enumerate() {
            pace(position).await;
            match resolve(topic.as_topic_ref(), params.index) {
                Ok(key) => reads.push(PartitionRead {
                    request_index: index,
                    key,
                    fetch_offset: params.fetch_offset,
                    current_leader_epoch: params.current_leader_epoch,
                    last_fetched_epoch: params.last_fetched_epoch,
                    log_start_offset: params.log_start_offset,
                    bytes_max: usize::try_from(params.partition_max_bytes).unwrap_or(0),
                    counted_bytes: self.counted_bytes.get(&index).copied().unwrap_or(0),
                    fallback_until: None,
                }),
                Err(code) => rejected.push(FetchPartitionData::error(index, code).into()),
            }
        }
        (reads, rejected)
    }

    /// Returns the bytes that count towards `fetch.min.bytes`. As in Kafka, these are the bytes that each partition has
    /// for the consumer up to its own limit, which whole batches rarely reach, and an older segment is always enough.
    pub fn available_bytes(&self, results: &[ConsumerReadResult]) -> usize {
        let available = |ConsumerReadResult { data, status, .. }: &ConsumerReadResult| match status {
            ReadStatus::FromOlderSegment => usize::MAX,
            ReadStatus::Partial | ReadStatus::Withheld => {
                let limit = self.partitions[&data.request_index].params.partition_max_bytes;
                usize::try_from(limit).unwrap_or(0).max(data.record_bytes())
            }
            _ => data.record_bytes(),
        };
        results.iter().map(available).fold(0, usize::saturating_add)
    }

    /// Ends an attempt after which the fetch waits. Records are dropped, and the next attempt reads them again.
    pub async fn defer(&mut self, results: Vec<ConsumerReadResult>) {
        self.mark_unfinished(&results);
        if !self.is_incremental {
            self.results.reserve(self.len() - self.results.len());
        }
        for (position, ConsumerReadResult { data, status, .. }) in results.into_iter().enumerate() {
            pace(position).await;
            if !data.records.is_empty() {
                let counted = self.counted_bytes.entry(data.request_index).or_default();
                *counted = data.record_bytes().max(*counted);
            }
            if status == ReadStatus::CaughtUp {
                self.keep(data);
            }
        }
    }

    /// Keeps a result for the response, in place of the partition's earlier one.
    fn keep(&mut self, data: FetchPartitionData) {
        let partition = self.partitions.get_mut(&data.request_index).expect("only session partitions are read");
        match partition.result_slot {
            Some(slot) => self.results[slot] = data,
            None if self.is_incremental && !partition.has_news(&data) => {}
            None => {
                partition.result_slot = Some(self.results.len());
                self.results.push(data);
            }
        }
    }

    /// Ends the last attempt of a throttled fetch, whose response is empty. The next fetch reports its changes.
    pub async fn withhold(&mut self, results: Vec<ConsumerReadResult>) {
        self.defer(results).await;
        for (position, FetchPartitionData { request_index, .. }) in
            std::mem::take(&mut self.results).into_iter().enumerate()
        {
            pace(position).await;
            self.partitions.get_mut(&request_index).expect("only session partitions are read").result_slot = None;
            self.waiter.mark([request_index]);
        }
    }

    /// Ends the last attempt of a fetch, and returns the partition entries of its response.
    ///
    /// A partition for which an incremental response has records moves behind the others, so that none starves when
    /// responses are full.
    pub async fn complete(&mut self, results: Vec<ConsumerReadResult>) -> Vec<ResponsePartition> {
        self.mark_unfinished(&results);
        self.counted_bytes.clear();
        self.results.reserve(results.len());
        for (position, result) in results.into_iter().enumerate() {
            pace(position).await;
            self.keep(result.data);
        }
        let mut results = std::mem::take(&mut self.results);
        results.sort_by_cached_key(|data| self.partitions[&data.request_index].position);
        let mut entries = Vec::with_capacity(results.len());
        for (position, data) in results.into_iter().enumerate() {
            pace(position).await;
            let partition = self.partitions.get_mut(&data.request_index).expect("only session partitions are read");
            partition.result_slot = None;
            if self.is_incremental && !partition.has_news(&data) {
                continue;
            }
            partition.last_sent = data.high_watermark.zip(data.log_start_offset);
            partition.last_stable_offset = data.last_stable_offset;
            if self.is_incremental && !data.records.is_empty() {
                self.next_position += 1;
                partition.position = self.next_position;
            }
            entries.push(ResponsePartition { topic: partition.topic.clone(), partition: partition.params.index, data });
        }
        self.is_incremental = true;
        entries
    }

    /// Makes the next attempt read every partition that had records, an error or anything else to report.
    fn mark_unfinished(&self, results: &[ConsumerReadResult]) {
        let unfinished = results.iter().filter(|result| result.status != ReadStatus::CaughtUp);
        self.waiter.mark(unfinished.map(|result| result.data.request_index));
    }
}

impl CachedPartition {
    /// Returns whether an incremental response must list this result.
    fn has_news(&self, data: &FetchPartitionData) -> bool {
        self.last_sent != data.high_watermark.zip(data.log_start_offset)
            || !data.records.is_empty()
            || data.error != ErrorCode::None
            || data.preferred_replica.is_some()
            || data.diverging_epoch.is_some()
    }
}
