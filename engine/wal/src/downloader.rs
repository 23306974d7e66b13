//! Downloads WAL objects for followers, once per object and broker.
//!
//! Replica fetchers request the objects that their leaders reference. One task per object downloads it and sends its
//! slices directly to the shards that own the partitions. A large object is read in parallel ranges.
//!
//! Several responses can reference the same object, for example while a restarted broker opens its logs and adds them
//! to its fetch sessions. Their requests share a download that is in flight (R26).
//!
//! The combiner thread reads only the object's manifest. Each shard verifies its own slices (`downloaded_slices`), so
//! the work per byte scales with the shards, and the combiner hears of the download again only if one is corrupt. If
//! an object cannot be read, the partitions that need it are notified and fall back to direct replication (R12).

use std::cell::RefCell;
use std::collections::BTreeMap;
use std::rc::Rc;
use std::sync::{Arc, Mutex};
use std::time::Duration;

use sakia_io::{LogRateLimiter, OneshotReceiver, OneshotSender, TaskPriority, now, oneshot, sleep, spawn};
use sakia_protocol::ids::TopicIdPartition;
use sakia_remote::wal::get::{
    DownloadPlan, DownloadedRanges, FollowerPosition, GetError, SelectedSlices, select_slices,
};
use sakia_remote::{ObjectReference, ReferencedObject, StoreError};
use sakia_replica::partition::messages::{FetchedData, FollowerFetchResult};
use sakia_replica::replica_fetcher::download::{DownloadRequest, SliceRecipient};
use sakia_replication::{GetFailure, GetRetry};
use tracing::warn;
use usize_cast::FromUsize;

use crate::combiner::bucket::Bucket;
use crate::combiner::context::CombinerContext;
use crate::downloaded_slices::DownloadedSlices;
use crate::messages::RemoteWalMessage;

#[derive(Debug, thiserror::Error)]
enum DownloadError {
    #[error(transparent)]
    Store(#[from] StoreError),
    #[error(transparent)]
    Corrupt(#[from] GetError),
}

impl DownloadError {
    /// Returns the `reason` label of `sakia_wal_get_failures_total`.
    fn metric_label(&self) -> &'static str {
        match self {
            Self::Corrupt(_) => "corrupt",
            Self::Store(StoreError::NotFound) => "missing",
            Self::Store(StoreError::OutOfRange { .. }) => "truncated",
            Self::Store(StoreError::InvalidResponse { .. }) => "invalid_response",
            Self::Store(StoreError::Rejected { .. }) => "rejected",
            Self::Store(_) => "unavailable",
        }
    }

    /// Classifies the error for the retry policy.
    fn kind(&self) -> GetFailure {
        match self {
            Self::Store(StoreError::NotFound) => GetFailure::Missing,
            Self::Store(StoreError::OutOfRange { .. }) | Self::Corrupt(_) => GetFailure::Corrupt,
            Self::Store(_) => GetFailure::Other,
        }
    }
}

type GetResult = Result<DownloadedRanges, StoreError>;
type Waiters = Vec<OneshotSender<GetResult>>;

/// The downloads in flight, each with the other requests that wait for it. An object has at most two.
#[derive(Default)]
struct SharedGets(RefCell<BTreeMap<ObjectReference, BTreeMap<DownloadPlan, Waiters>>>);

impl SharedGets {
    /// Returns at least the referenced bytes of an object. Unless a download in flight covers them, calls `send` with
    /// `plan` or a larger one. The future must not be cancelled.
    async fn get(
        &self,
        referenced: &ReferencedObject,
        plan: DownloadPlan,
        send: impl AsyncFnOnce(DownloadPlan) -> GetResult,
    ) -> GetResult {
        if let Some(result) = self.join(referenced) {
            let stopped = || Err(StoreError::Transient { reason: "the broker is stopping".to_owned() });
            return result.await.unwrap_or_else(stopped);
        }
        let object = referenced.object;
        // A second download is for the whole object, so that no third one is needed.
        let plan = if self.0.borrow().contains_key(&object) { DownloadPlan::whole(object) } else { plan };
        self.0.borrow_mut().entry(object).or_default().insert(plan, Vec::new());
        let result = send(plan).await;
        let mut objects = self.0.borrow_mut();
        let downloads = objects.entry(object).or_default();
        for waiter in downloads.remove(&plan).expect("only this task removes its download") {
            let _ = waiter.send(result.clone());
        }
        if downloads.is_empty() {
            objects.remove(&object);
        }
        result
    }

    fn join(&self, referenced: &ReferencedObject) -> Option<OneshotReceiver<GetResult>> {
        let mut objects = self.0.borrow_mut();
        let (_, waiters) = objects.get_mut(&referenced.object)?.iter_mut().find(|(plan, _)| plan.covers(referenced))?;
        let (waiter, result) = oneshot();
        waiters.push(waiter);
        Some(result)
    }
}

/// A request and the state of its attempts. Dropping it releases the request's share of the download memory.
pub struct Download {
    pub(crate) request: DownloadRequest,
    retry: GetRetry,
}

/// Downloads the objects that this broker's replica fetchers request.
pub(crate) struct Downloader {
    context: Rc<CombinerContext>,
    gets: SharedGets,
    failure_log: LogRateLimiter,
}

impl Downloader {
    pub fn new(context: Rc<CombinerContext>) -> Rc<Self> {
        Rc::new(Self { context, gets: SharedGets::default(), failure_log: LogRateLimiter::default() })
    }

    /// Spawns one task per object. The fetchers bound the number of downloads in flight.
    pub fn start_downloads(self: &Rc<Self>, requests: Vec<DownloadRequest>) {
        for request in requests {
            let retry = GetRetry::new(now().as_duration(), self.context.config.wal.fallback_after);
            spawn(TaskPriority::Foreground, self.clone().run(Download { request, retry })).detach();
        }
    }

    /// Repeats a download in which a shard has found a corrupt slice, if the retry policy allows that. All shards then
    /// receive their slices again, and followers ignore those that they have.
    pub fn on_corrupt(self: &Rc<Self>, mut download: Download, error: GetError) {
        let downloader = self.clone();
        spawn(TaskPriority::Foreground, async move {
            if downloader.wait_to_retry(&mut download, error.into()).await {
                downloader.run(download).await;
            }
        })
        .detach();
    }

    async fn run(self: Rc<Self>, mut download: Download) {
        loop {
            let attempt_timeout = download.retry.attempt_timeout(now().as_duration());
            let error = match self.try_download(&download.request, attempt_timeout).await {
                Ok(selected) => return self.deliver(download, selected).await,
                Err(error) => error,
            };
            if !self.wait_to_retry(&mut download, error).await {
                return;
            }
        }
    }

    /// Waits until the next attempt is due. If there is none, reports the failure and returns `false`.
    async fn wait_to_retry(&self, Download { request, retry }: &mut Download, error: DownloadError) -> bool {
        self.context.metrics.get_failures.with(&[error.metric_label()]).increment();
        let bucket = self.context.bucket(request.object.object.bucket).ok();
        let is_breaker_open = bucket.is_none_or(|bucket| bucket.is_breaker_open());
        let time = now().as_duration();
        if let Some(delay) = retry.failed(error.kind(), is_breaker_open, time) {
            sleep(delay).await;
            return true;
        }
        // The checker of the bucket logs the failures that do not concern a particular object.
        let is_logged = |bucket: &Rc<Bucket>| error.kind() == GetFailure::Other || bucket.handle.is_foreign();
        if !bucket.is_some_and(is_logged)
            && let Some(objects) = self.failure_log.record(1, time)
        {
            warn!(
                object = ?request.object.object, objects, %error,
                "failed to download WAL object; falling back to direct replication"
            );
        }
        self.report_failure(request, error.kind()).await;
        false
    }

    /// Joins or starts one download, and returns the slices that were requested.
    async fn try_download(
        &self,
        request: &DownloadRequest,
        attempt_timeout: Duration,
    ) -> Result<SelectedSlices, DownloadError> {
        let metrics = &self.context.metrics;
        let unavailable = |reason: &str| DownloadError::Store(StoreError::Transient { reason: reason.to_owned() });
        let space = self.context.space().ok_or_else(|| unavailable("the broker is not registered"))?;
        let bucket = self.context.bucket(request.object.object.bucket)?;
        let key = request.object.object.key(&space);
        let full_bytes = bucket.pace(&self.context.wal_config.borrow()).full_bytes;
        let send = async |plan: DownloadPlan| {
            let ranges = plan.ranges(full_bytes);
            request.permit.grow_to(ranges.iter().map(|range| range.end - range.start).sum());
            let gets = ranges.iter().map(|range| || bucket.download_store.get(&key, range.clone()));
            let parts = bucket.hedged_gets(gets, attempt_timeout, metrics).await?;
            metrics.object_gets.add(u64::from_usize(parts.len()));
            Ok(DownloadedRanges(ranges.iter().map(|range| range.start).zip(parts).collect()))
        };
        let downloaded = self.gets.get(&request.object, DownloadPlan::new(&request.object, full_bytes), send).await?;

        let position = |key: &TopicIdPartition| {
            let recipient = request.recipient(key)?;
            Some(FollowerPosition {
                from: recipient.written_offset,
                until: recipient.until,
                epoch: recipient.leader_epoch,
            })
        };
        let selected = select_slices(&request.object, &downloaded, position)?;
        if selected.is_fill() {
            let bytes = downloaded.0.iter().map(|(_, part)| part.len()).sum();
            metrics.cost.fill_gets.add(u64::from_usize(downloaded.0.len()));
            metrics.cost.fill_received_bytes.add(u64::from_usize(bytes));
        }
        let reference = &request.object.object;
        if reference.is_sequenced()
            && let Some(head) = downloaded.head(reference)
        {
            bucket.recent_heads.borrow_mut().insert(key, &head);
        }
        request.permit.grow_to(request.object.needed_bytes() + selected.decompressed_bytes());
        Ok(selected)
    }

    /// Sends slices to their shards, which keep the download until all of them have verified theirs.
    async fn deliver(&self, download: Download, selected: SelectedSlices) {
        let shared = Arc::new(Mutex::new(None));
        let request = &download.request;
        let by_shard = selected.group_by(|slice| Some(request.recipient(&slice.key)?.shard)).into_iter();
        let messages: Vec<_> =
            by_shard.map(|(shard, slices)| (shard, DownloadedSlices::new(request, slices, shared.clone()))).collect();
        *shared.lock().expect("no other thread has the lock yet") = Some(download);
        for (shard, slices) in messages {
            let _ = self.context.shards[shard.index()].send(RemoteWalMessage::Downloaded(slices)).await;
        }
    }

    /// Notifies the partitions for which the leader referenced the object.
    async fn report_failure(&self, request: &DownloadRequest, failure: GetFailure) {
        let mut by_shard: BTreeMap<usize, Vec<FollowerFetchResult>> = BTreeMap::new();
        for SliceRecipient { key, shard, generation, .. } in request.recipients.iter().copied() {
            let data = FetchedData::DownloadFailed { object: request.object.object, failure };
            let result = FollowerFetchResult { key, generation, data };
            by_shard.entry(shard.index()).or_default().push(result);
        }
        for (shard, results) in by_shard {
            let _ = self.context.shards[shard].send(RemoteWalMessage::DownloadFailed(results)).await;
        }
    }
}

#[cfg(test)]
mod tests {
    use sakia_io::sim::World;
    use sakia_io::sync::join::join_all;

    use super::*;
    use crate::recovery::test_support::object;

    #[test]
    fn concurrent_downloads_of_an_object_need_at_most_two_gets() {
        let world = World::new(1);
        let test = async {
            let reference = object().0.reference();
            let gets = &SharedGets::default();
            let sent = &RefCell::new(Vec::new());
            let download = |slice_bytes: u32| async move {
                let get_end = reference.head_length() + slice_bytes;
                let referenced = ReferencedObject { get_end, ..ReferencedObject::whole(reference) };
                let send = async |plan: DownloadPlan| {
                    sent.borrow_mut().push(plan.ranges(1 << 20)[0].end - u64::from(reference.head_length()));
                    sleep(Duration::from_millis(5)).await;
                    Ok(DownloadedRanges(Vec::new()))
                };
                gets.get(&referenced, DownloadPlan::new(&referenced, 1 << 20), send).await.expect("the GET succeeds");
            };
            join_all([20, 10, 20, 30, 40].into_iter().map(download)).await;
            download(10).await;
            assert_eq!(sent.take(), [20, u64::from(reference.object_length - reference.head_length()), 10]);
            assert!(gets.0.borrow().is_empty());
        };
        world.block_on(&world.machine("one"), Duration::from_secs(1), test).expect("the test finishes in time");
    }
}
