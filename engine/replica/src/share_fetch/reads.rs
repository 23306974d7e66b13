//! Reads the logs for a share group, on the shards that own them and through the path of a consumer's fetch.
//!
//! The leader asks for a number of records, and a log is read by bytes. The size of a read is therefore estimated from
//! the first batch of the previous one. Too small an estimate costs another round.

use std::cell::{Cell, RefCell};
use std::collections::BTreeMap;
use std::rc::Rc;
use std::sync::Arc;
use std::time::Duration;

use sakia_coordinator::share::leader::{BatchCursor, LoadId, LogReadRequest, LogReadResult};
use sakia_io::{Instant, now, timeout};
use sakia_log::AtLeastOne;
use sakia_protocol::api::error::ErrorCode;
use sakia_protocol::batch::BatchHeader;
use sakia_protocol::fetch_view::Isolation;
use sakia_protocol::ids::{Offset, TopicIdPartition};

use super::ShareFetchManager;
use crate::partition::FetchWaiter;
use crate::partition::messages::{
    ConsumerFetchParams, ConsumerReadResult, OffsetQuery, OffsetQueryResult, PartitionRead, ReadStatus, RemoteClient,
};
use crate::replica_manager::ReplicaManager;
use crate::replica_manager::messages::ConsumerFetchRequest;

/// The most that one round reads, apart from one batch on each shard.
const ROUND_BYTES_MAX: usize = 16 << 20;

/// A round waits until the shard has this much response memory for it.
const ROUND_BYTES_MIN: usize = 256 << 10;

/// The longest wait for that memory, during which no fetch can end. The round then reads one batch on each shard.
const MEMORY_WAIT_MAX: Duration = Duration::from_millis(500);

/// The size of a read for which there is no estimate.
pub(super) const DEFAULT_READ_BYTES: usize = 2 << 20;

/// How long a read waits to be repeated if its records are elsewhere and nothing reports their arrival.
const PENDING_READ_RETRY: Duration = Duration::from_millis(100);

#[derive(Default)]
pub(super) struct LogReader {
    waiter: FetchWaiter,
    /// The partitions that have been read, with their indexes in the waiter.
    partitions: RefCell<BTreeMap<TopicIdPartition, ReadPartition>>,
    by_index: RefCell<BTreeMap<usize, TopicIdPartition>>,
    last_index: Cell<usize>,
    /// The partitions that count as changed at some time, even if their logs report nothing.
    retries: RefCell<BTreeMap<TopicIdPartition, Instant>>,
    /// The connection and the client of the latest fetch, in whose name tiered storage is read.
    client: RefCell<(u64, Option<Arc<RemoteClient>>)>,
}

struct ReadPartition {
    index: usize,
    /// The size and the number of offsets of the first batch in the latest read.
    first_batch: Option<(usize, usize)>,
    /// Whether that read was too small for its first batch.
    was_withheld: bool,
}

impl ReadPartition {
    /// A read may begin and end within a batch.
    fn estimate_bytes(&self, records: usize) -> usize {
        self.first_batch.map_or(DEFAULT_READ_BYTES, |(bytes, offsets)| bytes.saturating_mul(records / offsets + 2))
    }
}

impl LogReader {
    pub(super) fn set_client(&self, connection_id: u64, client: Option<Arc<RemoteClient>>) {
        self.client.replace((connection_id, client));
    }

    /// Forgets the partitions that `is_kept` rejects. They count as changed once more.
    pub(super) fn retain(&self, is_kept: impl Fn(&TopicIdPartition) -> bool) {
        for (key, removed) in self.partitions.borrow_mut().extract_if(.., |key, _| !is_kept(key)) {
            self.by_index.borrow_mut().remove(&removed.index);
            self.retries.borrow_mut().insert(key, now());
        }
    }

    /// Waits until [`Self::take_changed`] may return something.
    pub(super) async fn wait_for_change(&self) {
        let retry_at = self.retries.borrow().values().copied().min();
        match retry_at {
            Some(at) => drop(timeout(at - now(), self.waiter.wait()).await),
            None => self.waiter.wait().await,
        }
    }

    /// Returns the partitions that are worth reading again.
    pub(super) fn take_changed(&self) -> Vec<TopicIdPartition> {
        let by_index = self.by_index.borrow();
        let reported = self.waiter.take_changed().into_iter().filter_map(|index| by_index.get(&index).copied());
        let mut retries = self.retries.borrow_mut();
        reported.chain(retries.extract_if(.., |_, at| *at <= now()).map(|(key, _)| key)).collect()
    }

    /// Carries out the reads of a round, and subscribes to the next change of each log.
    pub(super) async fn read(
        &self,
        manager: &ShareFetchManager,
        requests: &[LogReadRequest],
        isolation: Isolation,
    ) -> Vec<Result<LogReadResult, ErrorCode>> {
        let reads: Vec<PartitionRead> = requests.iter().map(|request| self.plan(request)).collect();
        // Only the first read with records on a shard may exceed its size.
        let mut in_order = reads.clone();
        in_order.sort_by_cached_key(|read| !self.partitions.borrow()[&read.key].was_withheld);
        let results = self.read_logs(manager, &in_order, isolation, Some(&self.waiter)).await;
        let mut by_index: BTreeMap<usize, _> = results.into_iter().map(|it| (it.data.request_index, it)).collect();
        let mut converted = Vec::with_capacity(reads.len());
        for (request, read) in requests.iter().zip(&reads) {
            let result = by_index.remove(&read.request_index).expect("each read has a result");
            self.learn(read, &result);
            converted.push(convert(&manager.replicas, request, result, isolation).await);
        }
        converted
    }

    /// Reads logs without counting their bytes as consumed, because members may get only some of them.
    pub(super) async fn read_logs(
        &self,
        manager: &ShareFetchManager,
        reads: &[PartitionRead],
        isolation: Isolation,
        waiter: Option<&FetchWaiter>,
    ) -> Vec<ConsumerReadResult> {
        let (connection_id, client) = self.client.borrow().clone();
        let consumer = ConsumerFetchParams {
            connection_id,
            rack: None,
            client,
            isolation,
            is_leader_only: true,
            may_use_relay: false,
        };
        let request = |reads, bytes_max| ConsumerFetchRequest {
            reads,
            bytes_max,
            at_least_one: AtLeastOne::Yes,
            consumer: consumer.clone(),
            waiter: waiter.cloned(),
        };
        // The records then pass to the responses, which account for them.
        let semaphore = &manager.response_memory.semaphore;
        let memory = timeout(MEMORY_WAIT_MAX, semaphore.acquire(ROUND_BYTES_MAX, ROUND_BYTES_MIN)).await;
        let memory = memory.unwrap_or_else(|_| semaphore.empty_permit());
        manager.replicas.read_on_shards(reads, memory.amount(), request).await
    }

    fn plan(&self, request: &LogReadRequest) -> PartitionRead {
        let mut partitions = self.partitions.borrow_mut();
        let partition = partitions.entry(request.id.partition).or_insert_with(|| {
            self.last_index.update(|last| last + 1);
            self.by_index.borrow_mut().insert(self.last_index.get(), request.id.partition);
            ReadPartition { index: self.last_index.get(), first_batch: None, was_withheld: false }
        });
        partition_read(partition.index, request.id, request.from, partition.estimate_bytes(request.records))
    }

    /// Updates the estimate, and has a read repeated that has left out records which the log has.
    fn learn(&self, read: &PartitionRead, result: &ConsumerReadResult) {
        let header = result.data.records.first().and_then(|bytes| BatchHeader::parse(bytes).ok());
        let first_batch = header.map(|header| {
            let offsets = header.next_offset().get() - header.base_offset.get();
            (header.len, usize::try_from(offsets).unwrap_or(usize::MAX).max(1))
        });
        let is_withheld = result.status == ReadStatus::Withheld;
        if let Some(partition) = self.partitions.borrow_mut().get_mut(&read.key)
            && (first_batch.is_some() || is_withheld)
        {
            partition.first_batch = first_batch;
            partition.was_withheld = is_withheld;
        }
        if is_withheld {
            self.retries.borrow_mut().insert(read.key, now());
        } else if first_batch.is_none() && result.status != ReadStatus::CaughtUp {
            self.retries.borrow_mut().insert(read.key, now() + PENDING_READ_RETRY);
        }
    }
}

pub(super) fn partition_read(request_index: usize, id: LoadId, from: Offset, bytes_max: usize) -> PartitionRead {
    PartitionRead {
        request_index,
        key: id.partition,
        fetch_offset: from.get(),
        current_leader_epoch: Some(id.leader_epoch),
        last_fetched_epoch: None,
        log_start_offset: None,
        bytes_max,
        counted_bytes: usize::MAX,
        fallback_until: None,
    }
}

async fn convert(
    replicas: &Rc<ReplicaManager>,
    request: &LogReadRequest,
    ConsumerReadResult { data, .. }: ConsumerReadResult,
    isolation: Isolation,
) -> Result<LogReadResult, ErrorCode> {
    let log_start_offset = match data.error {
        ErrorCode::None => data.log_start_offset,
        ErrorCode::OffsetOutOfRange => query_offset(replicas, request.id, OffsetQuery::LogStart).await?,
        error => return Err(error),
    };
    let is_committed = isolation == Isolation::ReadCommitted;
    let readable_end = if is_committed { data.last_stable_offset } else { data.high_watermark };
    let log_start_offset = log_start_offset.unwrap_or(Offset::ZERO);
    let aborted = if is_committed { data.aborted_transactions } else { Vec::new() };
    Ok(LogReadResult {
        batches: BatchCursor::new(request.from, data.records, aborted),
        log_start_offset,
        // After a read below the log start offset, the next one finds the end.
        readable_end: readable_end.unwrap_or(Offset::new(i64::MAX)),
    })
}

pub(super) async fn query_offset(
    replicas: &Rc<ReplicaManager>,
    id: LoadId,
    query: OffsetQuery,
) -> Result<Option<Offset>, ErrorCode> {
    match replicas.query_offset(id.partition, Some(id.leader_epoch), query).await {
        OffsetQueryResult::Offset { offset, .. } => Ok(offset),
        OffsetQueryResult::Error(error) => Err(error.code),
        OffsetQueryResult::Epoch(_) => unreachable!("a share group does not query epochs"),
    }
}
