//! Backs up the compacted logs that a shard leads, up to their high watermarks.
//!
//! An incremental backup adds the batches after the end of the chain. If compaction has removed any of their records,
//! it may have removed a tombstone or a marker too, so the leader starts a new chain with a full backup instead. It
//! also does that once the chain has become much larger than the log.

use std::cell::{Cell, RefCell};
use std::collections::BTreeMap;
use std::ops::Range;
use std::rc::Rc;
use std::time::Duration;

use bytes::Bytes;
use sakia_config::internal_topics::is_internal;
use sakia_io::sync::semaphore::Semaphore;
use sakia_io::{
    Backoff, Instant, LogRateLimiter, RateLimiter, Task, TaskPriority, blocking, maybe_yield, now, random_u64, sleep,
    spawn, wall_clock_ms,
};
use sakia_log::{AtLeastOne, Log, LogError};
use sakia_metrics::Counter;
use sakia_protocol::batch::{ScanEnd, check_replicated};
use sakia_protocol::ids::{LeaderEpoch, Offset, TopicIdPartition};
use sakia_remote::StoreError;
use sakia_remote::request::{CreateOnly, ListedObject, Put};
use sakia_replica::partition::Partition;
use sakia_replica::replica_manager::{ReplicaListener, ReplicaManager};
use sakia_store::pages::list_all;
use sakia_tiered::with_retry;
use tracing::warn;
use usize_cast::FromUsize;

use super::chain::{ChainId, LogVersion, Part, PartName, complete_chains};
use crate::backup::format::{BackupObject, LogPart};
use crate::backup::metrics::AgeGauge;
use crate::backup::retention::delete;
use crate::backup::{BackupKeySpace, BackupMetrics, BackupStores, CHECK_INTERVAL};

/// The size from which a part is uploaded. A part that has only one batch can be larger.
const PART_BYTES: usize = 4 << 20;

/// The number of parts and listings that a shard has in flight, which bounds its memory.
const CONCURRENT_REQUESTS: usize = 2;

/// The full backups of larger logs wait for each other. Otherwise, they would all finish last, and none of the logs
/// would be compacted until then.
const LARGE_LOG_BYTES: u64 = 64 << 20;

/// A backup that has uploaded a part retries a later one this often, before it starts again from the beginning.
const PART_RETRIES: u32 = 30;
const PART_RETRY_DELAY: Duration = Duration::from_secs(10);

/// The number of logs that a shard backs up per `backup.interval.ms`, after a burst. This bounds the cost of requests.
/// If more logs keep changing, their backups are throttled.
const BACKUPS_PER_INTERVAL: u32 = 32;
const BURST: u32 = 1000;

/// A chain is replaced when it weighs this much more than twice the log. A part weighs its size but at least
/// [`PART_WEIGHT_MIN`], so this also bounds the number of parts.
const CHAIN_SLACK_BYTES: u64 = 16 << 20;
const PART_WEIGHT_MIN: u64 = 256 << 10;

/// A chain is listed again after this time before it is continued, in case it has lost a part.
const LISTING_AGE_MAX: Duration = Duration::from_hours(1);

/// The longest delay after failures. A full backup of a corrupt log uploads everything up to the corruption each time.
const RETRY_DELAY_MAX: Duration = Duration::from_mins(30);

#[derive(Debug, thiserror::Error)]
enum BackupError {
    #[error(transparent)]
    Store(#[from] StoreError),
    #[error(transparent)]
    Log(#[from] LogError),
    #[error("the log is corrupt: {0}")]
    Corrupt(#[from] ScanEnd),
}

/// Writes a shard's backups of compacted logs.
pub struct LogBackupWriter {
    replicas: Rc<ReplicaManager>,
    stores: Rc<BackupStores>,
    interval: Duration,
    logs: RefCell<BTreeMap<TopicIdPartition, TrackedLog>>,
    limiter: RateLimiter,
    requests: Rc<Semaphore>,
    large_backups: Rc<Semaphore>,
    failures: Counter,
    failure_log: LogRateLimiter,
}

struct TrackedLog {
    state: Rc<LogState>,
    /// Writes one backup, and then waits until the next one may start. Dropping it cancels the backup.
    task: Option<Task<()>>,
}

/// What a leader knows about the backups of its log.
struct LogState {
    partition: Rc<Partition>,
    /// The log start offset and the high watermark that the bucket is known to have.
    backed_up: Cell<(Offset, Offset)>,
    /// The chain that the next backup can continue, or `None` if the bucket must be listed first.
    chain: Cell<Option<OpenChain>>,
    outdated_since: Cell<Option<Instant>>,
    backoff: Cell<Backoff>,
}

#[derive(Clone, Copy)]
struct OpenChain {
    id: ChainId,
    version: LogVersion,
    /// The total weight of its parts, in bytes.
    weight: u64,
    listed_at: Instant,
}

/// A part that is ready to be uploaded.
struct EncodedPart {
    bytes: Bytes,
    offsets: Range<Offset>,
    /// The leader epoch of the last batch, if there is one.
    last_epoch: Option<LeaderEpoch>,
    /// Whether every offset has its record.
    is_dense: bool,
}

impl LogBackupWriter {
    /// Creates the writer, registers it with the replica manager, and spawns its task, which runs until the shard stops.
    pub fn start(replicas: Rc<ReplicaManager>, stores: Rc<BackupStores>, interval: Duration, metrics: &BackupMetrics) {
        let age = metrics.age_of("logs", replicas.id.index());
        let writer = Rc::new(Self {
            replicas,
            stores,
            interval,
            logs: RefCell::default(),
            limiter: RateLimiter::with_interval(interval / BACKUPS_PER_INTERVAL, BURST),
            requests: Semaphore::new(CONCURRENT_REQUESTS),
            large_backups: Semaphore::new(CONCURRENT_REQUESTS),
            failures: metrics.failures_of("logs"),
            failure_log: LogRateLimiter::default(),
        });
        writer.replicas.add_listener(&writer);
        spawn(TaskPriority::Background, writer.run(age)).detach();
    }

    async fn run(self: Rc<Self>, age: AgeGauge) {
        loop {
            sleep(CHECK_INTERVAL.min(self.interval)).await;
            let keys = Vec::from_iter(self.logs.borrow().keys().copied());
            let mut outdated_since = None;
            for key in keys {
                outdated_since = self.check(&key).into_iter().chain(outdated_since).min();
                maybe_yield().await;
            }
            age.publish(outdated_since);
        }
    }

    /// Starts a backup of the log if one is due. Returns since when the log has changes that are in no backup.
    fn check(self: &Rc<Self>, key: &TopicIdPartition) -> Option<Instant> {
        let mut logs = self.logs.borrow_mut();
        let TrackedLog { state, task } = logs.get_mut(key).filter(|log| log.state.partition.is_leader())?;
        if self.stores.first_handle().is_foreign() {
            // The bucket has been emptied or replaced.
            *task = None;
            state.chain.set(None);
            state.backed_up.set((Offset::ZERO, Offset::ZERO));
        }
        if state.is_current() {
            state.outdated_since.set(None);
            return None;
        }
        state.outdated_since.update(|since| since.or_else(|| Some(now())));
        if self.stores.is_first_usable() && task.as_ref().is_none_or(Task::is_finished) {
            *task = Some(spawn(TaskPriority::Background, self.clone().back_up_and_wait(state.clone())));
        }
        state.outdated_since.get()
    }

    async fn back_up_and_wait(self: Rc<Self>, state: Rc<LogState>) {
        let started_at = now();
        let mut backoff = state.backoff.get();
        let delay = match self.back_up(&state).await {
            Ok(()) => {
                backoff.reset();
                self.interval.saturating_sub(now() - started_at)
            }
            Err(error) => {
                self.on_failure(&state.partition, &error);
                backoff.next_delay()
            }
        };
        state.backoff.set(backoff);
        sleep(delay).await;
    }

    fn on_failure(&self, partition: &Partition, error: &BackupError) {
        match error {
            BackupError::Log(LogError::Closed) => return,
            BackupError::Store(error) => self.stores.first_handle().report_failure(error),
            BackupError::Log(_) | BackupError::Corrupt(_) => {}
        }
        self.failures.increment();
        if let Some(failures) = self.failure_log.record(1, now().as_duration()) {
            let topic = partition.topic();
            let partition = partition.key().partition;
            warn!(topic, %partition, failures, %error, "failed to back up a compacted log; retrying");
        }
    }

    async fn back_up(&self, state: &LogState) -> Result<(), BackupError> {
        let partition = &*state.partition;
        // After a failure, the chain stays unknown, so the next attempt lists the bucket and deletes what this one left.
        let chain = match state.chain.take().filter(|chain| now() - chain.listed_at < LISTING_AGE_MAX) {
            Some(chain) => Some(chain),
            None => self.list_and_prune(partition).await?,
        };
        if let Some(OpenChain { version, .. }) = chain {
            state.backed_up.set((version.log_start, version.end));
            if state.is_current() {
                state.chain.set(chain);
                return Ok(());
            }
        }
        let throttle_time = self.limiter.throttle_time(now().as_duration());
        self.limiter.record(1, now().as_duration());
        sleep(throttle_time).await;

        // A new leader's high watermark can be below the offset that its predecessor has backed up.
        let end_min = chain.map_or(Offset::ZERO, |chain| chain.version.end);
        if let Some(chain) = chain.filter(|chain| chain.can_continue(partition.log()))
            && let Some((version, weight)) = self.upload(state, chain.id, Some(chain.version), end_min).await?
        {
            state.chain.set(Some(OpenChain { version, weight: chain.weight + weight, ..chain }));
            return Ok(());
        }
        let is_large = partition.log().bytes() > LARGE_LOG_BYTES;
        let _permit = if is_large { Some(self.large_backups.acquire_one().await) } else { None };
        // Compaction removes a record in favor of a later one, which must not be beyond the end of the backup.
        if partition.replica().last_stable_offset() < partition.log().compacted_end() {
            return Ok(());
        }
        let pause = partition.replica().pause_compaction();
        let id = ChainId { index: self.replicas.with_image(|image| image.index), nonce: random_u64() };
        self.upload(state, id, None, end_min).await?;
        drop(pause);
        // A part may have been deleted during the upload, so the backup counts only once a listing has shown all of it.
        let uploaded = state.backed_up.replace((Offset::ZERO, Offset::ZERO));
        let chain = self.list_and_prune(partition).await?;
        if chain.is_some_and(|chain| chain.id == id) {
            state.backed_up.set(uploaded);
        }
        state.chain.set(chain);
        Ok(())
    }

    /// Uploads one backup up to the high watermark, or to `end_min` if that is higher. The backup is incremental if the
    /// chain has the version `previous`.
    ///
    /// Returns the new version and the weight of the parts, or `None` if compaction has removed a record that an
    /// incremental backup needs.
    async fn upload(
        &self,
        state: &LogState,
        chain: ChainId,
        previous: Option<LogVersion>,
        end_min: Offset,
    ) -> Result<Option<(LogVersion, u64)>, BackupError> {
        let partition = &state.partition;
        let log = partition.log();
        let target = partition.high_watermark().max(end_min);
        let taken_at = now();
        let taken_at_ms = wall_clock_ms();
        let mut position = previous.map(|version| (version.last_epoch, version.end));
        let mut weight = 0;
        loop {
            let _permit = self.requests.acquire_one().await;
            let from = position.map_or_else(|| log.log_start_offset().min(target), |(_, end)| end);
            let (batches, is_last) = read_part(log, from..target).await?;
            let part = blocking(move || encode_part(&batches, from, taken_at_ms)).await?;
            if previous.is_some() && !part.is_dense {
                return Ok(None);
            }
            let previous_epoch = position.map(|(epoch, _)| epoch);
            // An empty log has no batch whose epoch could order this backup after the earlier ones.
            let last_epoch = part.last_epoch.or(previous_epoch).or(log.latest_epoch()).unwrap_or(LeaderEpoch::ZERO);
            let Range { start, end } = part.offsets;
            let log_start = is_last.then(|| log.log_start_offset().min(end));
            let name = PartName { chain, start, previous_epoch, end, last_epoch, log_start };
            let retries = if weight == 0 { 0 } else { PART_RETRIES };
            weight += u64::from_usize(part.bytes.len()).max(PART_WEIGHT_MIN);
            // Parts with the same key have the same records, so the PUT need not be conditional.
            let key = self.key_space().log_part(&partition.key(), &name);
            let put = Put { key, parts: vec![part.bytes], create_only: CreateOnly::No };
            self.put_part(partition, put, retries).await?;
            if let Some(version) = name.version() {
                state.backed_up.set((version.log_start, target));
                state.outdated_since.set(Some(taken_at));
                return Ok(Some((version, weight)));
            }
            position = Some((last_epoch, end));
        }
    }

    async fn put_part(&self, partition: &Partition, put: Put, retries: u32) -> Result<(), StoreError> {
        let send = async || with_retry(async || self.stores.first().put(put.clone()).await).await.map(drop);
        for _ in 0..retries {
            match send().await {
                result @ (Ok(()) | Err(StoreError::Rejected { .. })) => return result,
                Err(error) => self.on_failure(partition, &error.into()),
            }
            sleep(PART_RETRY_DELAY).await;
        }
        send().await
    }

    /// Returns the newest chain that has the history of this log, and deletes the chains that are no longer needed.
    ///
    /// Two chains are kept, in case one is corrupt. So is the one with the highest end offset, which can be the only
    /// copy of records that the log has lost in an unclean election.
    async fn list_and_prune(&self, partition: &Partition) -> Result<Option<OpenChain>, StoreError> {
        let _permit = self.requests.acquire_one().await;
        let space = self.key_space();
        let prefix = space.log_prefix(&partition.key());
        let listed = with_retry(async || list_all(self.stores.first(), &prefix).await).await?;
        let parse = |object: ListedObject| Some(Part { name: space.parse_log_part(&object.key)?.1, object });
        let parts: Vec<Part> = listed.into_iter().filter_map(parse).collect();
        let chains = complete_chains(&parts);
        let current = chains.iter().find(|chain| has_history(partition.log(), chain.version));
        let others = chains.iter().filter(|chain| current.is_none_or(|current| current.id != chain.id));
        let longest = chains.iter().max_by_key(|chain| (chain.version.end, chain.version, chain.id));
        let kept: Vec<ChainId> =
            current.into_iter().chain(others).take(2).chain(longest).map(|chain| chain.id).collect();
        let index = self.replicas.with_image(|image| image.index);
        let obsolete =
            parts.into_iter().filter(|part| !kept.contains(&part.name.chain) && part.name.chain.index <= index);
        let deleted = delete(self.stores.first(), obsolete.map(|part| part.object.key).collect()).await;
        if let Err(error) = deleted
            && let Some(failures) = self.failure_log.record(1, now().as_duration())
        {
            warn!(prefix, failures, %error, "failed to delete old backups; they remain until the next full backup");
        }
        Ok(current.map(|chain| {
            let weight = chain.parts.iter().map(|part| part.object.length.max(PART_WEIGHT_MIN)).sum();
            OpenChain { id: chain.id, version: chain.version, weight, listed_at: now() }
        }))
    }

    fn key_space(&self) -> BackupKeySpace {
        self.replicas.with_image(|image| BackupKeySpace::of(&self.stores.prefix, image))
    }

    /// Starts or stops tracking a partition, according to its role and its config.
    fn update(&self, partition: &Rc<Partition>) {
        let mut logs = self.logs.borrow_mut();
        if partition.is_leader() && partition.config().is_compacted() && !is_internal(partition.topic()) {
            let state = || Rc::new(LogState::new(partition.clone(), self.interval));
            logs.entry(partition.key()).or_insert_with(|| TrackedLog { state: state(), task: None });
        } else {
            logs.remove(&partition.key());
        }
    }
}

impl ReplicaListener for LogBackupWriter {
    fn on_become_leader(self: Rc<Self>, partition: &Rc<Partition>, _epoch: LeaderEpoch) {
        self.update(partition);
    }

    fn on_config_applied(self: Rc<Self>, partition: &Rc<Partition>) {
        self.update(partition);
    }

    fn on_resign_leadership(self: Rc<Self>, key: TopicIdPartition) {
        self.logs.borrow_mut().remove(&key);
    }

    fn on_partition_removed(self: Rc<Self>, partition: &Rc<Partition>) {
        self.logs.borrow_mut().remove(&partition.key());
    }
}

impl LogState {
    fn new(partition: Rc<Partition>, interval: Duration) -> Self {
        Self {
            partition,
            backed_up: Cell::new((Offset::ZERO, Offset::ZERO)),
            chain: Cell::default(),
            outdated_since: Cell::default(),
            backoff: Cell::new(Backoff::new(interval, interval.max(RETRY_DELAY_MAX))),
        }
    }

    fn is_current(&self) -> bool {
        let (log_start, end) = self.backed_up.get();
        self.partition.log().log_start_offset() <= log_start && self.partition.high_watermark() <= end
    }
}

impl OpenChain {
    fn can_continue(&self, log: &Log) -> bool {
        self.version.end > log.log_start_offset()
            && has_history(log, self.version)
            && self.weight <= 2 * log.bytes() + CHAIN_SLACK_BYTES
    }
}

/// Returns whether `version` is a state that the log has or has had.
fn has_history(log: &Log, version: LogVersion) -> bool {
    if version.end <= log.log_start_offset() {
        // Nothing is left to compare, so only the backup of an empty log is of any use.
        return version.log_start == log.log_start_offset();
    }
    version.end <= log.log_end_offset()
        && version.end.previous().and_then(|last| log.epoch_at(last)) == Some(version.last_epoch)
}

/// Reads about [`PART_BYTES`] from the start of `offsets`. Returns the batches, and whether they are the last ones.
async fn read_part(log: &Log, mut offsets: Range<Offset>) -> Result<(Vec<Bytes>, bool), LogError> {
    let mut batches = Vec::new();
    let mut bytes = 0;
    while !offsets.is_empty() && bytes < PART_BYTES {
        let read = log.read(offsets.start, offsets.end, PART_BYTES - bytes, AtLeastOne::Yes).await?;
        if read.is_empty() {
            // The remaining offsets are a gap.
            return Ok((batches, true));
        }
        offsets.start = read.next;
        bytes += read.bytes.iter().map(Bytes::len).sum::<usize>();
        batches.extend(read.bytes);
    }
    Ok((batches, offsets.is_empty()))
}

/// Verifies and encodes batches that were read from the offset `from` on. The first one may start below it.
fn encode_part(batches: &[Bytes], from: Offset, taken_at_ms: i64) -> Result<EncodedPart, ScanEnd> {
    let batches = Bytes::from(batches.concat());
    let mut offsets = from..from;
    let mut last_epoch = None;
    let mut is_dense = true;
    for batch in check_replicated(&batches) {
        let header = batch?.header;
        let offset_count = header.next_offset().get() - header.base_offset.get();
        is_dense &= header.base_offset == offsets.end && i64::from(header.record_count) == offset_count;
        offsets = offsets.start.min(header.base_offset)..header.next_offset();
        last_epoch = header.leader_epoch;
    }
    Ok(EncodedPart { bytes: LogPart { taken_at_ms, batches }.encode(), offsets, last_epoch, is_dense })
}
