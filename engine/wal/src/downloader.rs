//! Downloads WAL objects for followers, with one GET per object and broker.
//!
//! Replica fetchers request the objects that their leaders reference. One task per object downloads it and sends its
//! slices directly to the shards that own the partitions.
//!
//! Several responses can reference the same object, for example while a restarted broker opens its logs and adds them
//! to its fetch sessions. Their requests share a GET that is in flight (R26).
//!
//! The combiner thread reads only the object's manifest. Each shard verifies its own slices (`downloaded_slices`), so
//! the work per byte scales with the shards. If an object cannot be read, the partitions that need it are notified and
//! fall back to direct replication (R12).

use std::cell::RefCell;
use std::collections::BTreeMap;
use std::rc::Rc;
use std::time::Duration;

use bytes::Bytes;
use sakia_io::{LogRateLimiter, OneshotSender, TaskPriority, mailbox, now, oneshot, sleep, spawn};
use sakia_protocol::ids::TopicIdPartition;
use sakia_remote::wal::get::{FollowerPosition, GetError, SelectedSlices, select_slices};
use sakia_remote::{ObjectReference, StoreError};
use sakia_replica::partition::messages::{FetchedData, FollowerFetchResult};
use sakia_replica::replica_fetcher::download::{DownloadRequest, SliceRecipient};
use sakia_replication::{GetFailure, GetRetry, RetryDecision};
use tracing::warn;
use usize_cast::IntoUsize;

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

type GetResult = Result<Bytes, StoreError>;
type Waiters = Vec<OneshotSender<GetResult>>;

/// The GETs in flight by object and length, each with the other downloads that wait for it.
#[derive(Default)]
struct SharedGets(RefCell<BTreeMap<(ObjectReference, u32), Waiters>>);

impl SharedGets {
    /// Returns the first `length` bytes of an object. Unless a GET in flight covers them, calls `send` with the length
    /// to download. The future must not be cancelled.
    async fn get(&self, object: ObjectReference, length: u32, send: impl AsyncFnOnce(u32) -> GetResult) -> GetResult {
        let longest = self.0.borrow().range((object, 0)..=(object, u32::MAX)).next_back().map(|(key, _)| *key);
        let mut bytes = match longest {
            Some(key @ (_, in_flight)) if in_flight >= length => {
                let (waiter, result) = oneshot();
                self.0.borrow_mut().entry(key).or_default().push(waiter);
                let stopped = || Err(StoreError::Transient { reason: "the broker is stopping".to_owned() });
                result.await.unwrap_or_else(stopped)
            }
            _ => {
                // A second GET is for the whole object, so that no third one is needed.
                let key = (object, if longest.is_some() { object.object_length.max(length) } else { length });
                self.0.borrow_mut().insert(key, Vec::new());
                let result = send(key.1).await;
                for waiter in self.0.borrow_mut().remove(&key).expect("only this task removes its GET") {
                    let _ = waiter.send(result.clone());
                }
                result
            }
        }?;
        bytes.truncate(length.into_usize());
        Ok(bytes)
    }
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
            spawn(TaskPriority::Foreground, self.clone().download(request)).detach();
        }
    }

    async fn download(self: Rc<Self>, request: DownloadRequest) {
        let mut retry = GetRetry::new(now().as_duration(), self.context.config.wal.fallback_after);
        let bucket = self.context.bucket(request.object.object.bucket).ok();
        loop {
            let attempt_timeout = retry.attempt_timeout(now().as_duration());
            let Err(error) = self.try_download(&request, attempt_timeout).await else { return };
            self.context.metrics.get_failures.with(&[error.metric_label()]).increment();
            let is_breaker_open = bucket.is_none_or(|bucket| bucket.is_breaker_open());
            let time = now().as_duration();
            match retry.failed(error.kind(), is_breaker_open, time) {
                RetryDecision::Retry { after } => sleep(after).await,
                RetryDecision::Fallback => {
                    // The checker of the bucket logs the failures that do not concern a particular object.
                    let is_logged =
                        |bucket: &Rc<Bucket>| error.kind() == GetFailure::Other || bucket.handle.is_foreign();
                    if !bucket.is_some_and(is_logged)
                        && let Some(objects) = self.failure_log.record(1, time)
                    {
                        warn!(
                            object = ?request.object.object, objects, %error,
                            "failed to download WAL object; falling back to direct replication"
                        );
                    }
                    return self.report_failure(&request, error.kind()).await;
                }
            }
        }
    }

    /// Joins or sends one GET, hedged if it is slow, and delivers the slices that were requested.
    async fn try_download(&self, request: &DownloadRequest, attempt_timeout: Duration) -> Result<(), DownloadError> {
        let metrics = &self.context.metrics;
        let unavailable = |reason: &str| DownloadError::Store(StoreError::Transient { reason: reason.to_owned() });
        let space = self.context.space().ok_or_else(|| unavailable("the broker is not registered"))?;
        let bucket = self.context.bucket(request.object.object.bucket)?;
        let key = request.object.object.key(&space);
        let send = async |length: u32| {
            let length = u64::from(length);
            request.permit.grow_to(length);
            let result =
                bucket.hedged_get(|| bucket.download_store.get(&key, 0..length), attempt_timeout, metrics).await;
            result.inspect(|_| metrics.object_gets.increment())
        };
        let bytes = self.gets.get(request.object.object, request.object.get_end, send).await?;

        let position = |key: &TopicIdPartition| {
            let recipient = request.recipient(key)?;
            Some(FollowerPosition { from: recipient.written_offset, epoch: recipient.leader_epoch })
        };
        let selected = select_slices(&request.object, &bytes, position)?;
        let reference = &request.object.object;
        if reference.is_sequenced() {
            bucket.recent_heads.borrow_mut().insert(key, &bytes[..reference.head_length().into_usize()]);
        }
        request.permit.grow_to(u64::from(request.object.get_end) + selected.decompressed_bytes());
        Ok(self.deliver(request, selected).await?)
    }

    /// Sends slices to their shards, and waits until all shards have verified them or one has found corruption.
    ///
    /// The retry after corruption delivers the slices of all shards again. Followers ignore those that they have.
    async fn deliver(&self, request: &DownloadRequest, selected: SelectedSlices) -> Result<(), GetError> {
        let (errors, mut first_error) = mailbox(1);
        for (shard, slices) in selected.group_by(|slice| Some(request.recipient(&slice.key)?.shard)) {
            let slices = DownloadedSlices::new(request, slices, errors.clone());
            let _ = self.context.shards[shard.index()].send(RemoteWalMessage::Downloaded(slices)).await;
        }
        drop(errors);
        first_error.recv().await.map_or(Ok(()), Err)
    }

    /// Notifies the partitions for which the leader referenced the object. Other partitions are not affected.
    async fn report_failure(&self, request: &DownloadRequest, failure: GetFailure) {
        let mut by_shard: BTreeMap<usize, Vec<FollowerFetchResult>> = BTreeMap::new();
        for SliceRecipient { key, shard, generation, .. } in request.referenced.iter().copied() {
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
            let download = |length: u32| async move {
                let send = async |length: u32| {
                    sent.borrow_mut().push(length);
                    sleep(Duration::from_millis(5)).await;
                    Ok(Bytes::from(vec![0; length.into_usize()]))
                };
                let bytes = gets.get(reference, length, send).await.expect("the GET succeeds");
                assert_eq!(bytes.len(), length.into_usize());
            };
            join_all([20, 10, 20, 30, 40].into_iter().map(download)).await;
            download(10).await;
            assert_eq!(sent.take(), [20, reference.object_length, 10]);
        };
        world.block_on(&world.machine("one"), Duration::from_secs(1), test).expect("the test finishes in time");
    }
}
