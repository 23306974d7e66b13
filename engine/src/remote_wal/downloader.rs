//! Downloads WAL objects for followers, with one GET per object and broker.
//!
//! Replica fetchers request the objects that their leaders reference. One task per object downloads it and sends its
//! slices directly to the shards that own the partitions.
//!
//! Every delivered slice has passed the checks in `sakia_remote::wal::get`; the shard decides whether the slice continues
//! its log. If an object cannot be read, the partitions that need it are notified and fall back to direct replication
//! (R12).

use std::collections::{BTreeMap, BTreeSet};
use std::rc::Rc;
use std::time::Duration;

use bytes::Bytes;
use sakia_io::{Class, LogRateLimiter, blocking, now, sleep, spawn, timeout};
use sakia_protocol::ids::PartitionKey;
use sakia_remote::StoreError;
use sakia_remote::wal::get::{GetError, SliceBytes, Wanted, find_wanted};
use sakia_replication::get_trouble::{BreakerView, FailureTime};
use sakia_replication::{Admission, GetFailure, GetTrouble, GetVerdict};
use sakia_store::hedged::{Sent, hedged};
use tracing::warn;

use super::combiner::context::CombinerContext;
use crate::partition::messages::{Replicated, ReplicatedBytes};
use crate::remote_wal::messages::RemoteWalMessage;
use crate::replica_fetcher::download::{LONG_SLICE_BYTES, Named, WantedObject, WantedSlice};

/// The failure of one download attempt.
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
            Self::Corrupt(_) => "damaged",
            Self::Store(StoreError::Missing) => "missing",
            Self::Store(StoreError::OutOfRange { .. }) => "too_short",
            Self::Store(StoreError::BadReply { .. }) => "bad_reply",
            Self::Store(StoreError::Refused { .. }) => "refused",
            Self::Store(_) => "unavailable",
        }
    }

    /// Classifies the error for the retry policy.
    fn kind(&self) -> GetFailure {
        match self {
            Self::Store(StoreError::Missing) => GetFailure::Missing,
            Self::Store(StoreError::OutOfRange { .. }) | Self::Corrupt(_) => GetFailure::Damaged,
            Self::Store(_) => GetFailure::Other,
        }
    }
}

/// Downloads the objects that this broker's replica fetchers request.
pub(super) struct Downloader {
    context: Rc<CombinerContext>,
    failure_log: LogRateLimiter,
}

impl Downloader {
    pub fn new(context: Rc<CombinerContext>) -> Rc<Self> {
        Rc::new(Self { context, failure_log: LogRateLimiter::default() })
    }

    /// Spawns one task per object. The fetchers bound the number of downloads in flight.
    pub fn start_downloads(self: &Rc<Self>, requests: Vec<WantedObject>) {
        self.context.bucket_state.begin_use();
        for request in requests {
            spawn(Class::Foreground, self.clone().download(request)).detach();
        }
    }

    async fn download(self: Rc<Self>, request: WantedObject) {
        let mut retry = GetTrouble::new(now().as_duration());
        let bucket = self.context.bucket(request.object.object.bucket).ok();
        loop {
            let attempt_timeout = retry.patience(self.failure_time());
            let error = match self.try_download(&request, attempt_timeout).await {
                Ok(slices) => return self.deliver(&request, slices).await,
                Err(error) => error,
            };
            self.context.metrics.get_failures.with(&[error.metric_label()]).increment();
            let is_breaker_open = bucket.is_none_or(|bucket| bucket.is_breaker_open());
            let breaker = if is_breaker_open { BreakerView::Open } else { BreakerView::Closed };
            let time = self.failure_time();
            match retry.failed(error.kind(), breaker, time) {
                GetVerdict::Again { after } => sleep(after).await,
                GetVerdict::Bytes => {
                    if let Some(objects) = self.failure_log.record(1, time.now) {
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

    fn failure_time(&self) -> FailureTime {
        FailureTime { now: now().as_duration(), fallback_after: self.context.config.wal.fallback_after }
    }

    /// Sends one GET, hedged if it is slow, and returns the validated slices that were requested.
    async fn try_download(
        &self,
        request: &WantedObject,
        attempt_timeout: Duration,
    ) -> Result<Vec<SliceBytes>, DownloadError> {
        let metrics = &self.context.metrics;
        let unavailable = |reason: &str| DownloadError::Store(StoreError::Retry { why: reason.to_owned() });
        let space = self.context.space().ok_or_else(|| unavailable("the broker is not registered"))?;
        let bucket = self.context.bucket(request.object.object.bucket)?;
        let sent_at = now();
        if let Admission::Refused { .. } = bucket.admit(sent_at.as_duration()) {
            return Err(unavailable("the bucket's circuit breaker is open"));
        }
        let (key, length) = (request.object.object.key(&space), u64::from(request.object.get_end));
        // A hedged request would find the same missing or corrupt object. The caller decides whether to retry.
        let is_final = |error: &StoreError| !matches!(error, StoreError::Retry { .. } | StoreError::Unknown { .. });
        let get = hedged(&bucket.get_hedge, || bucket.download_store.get(&key, 0..length), is_final);
        let timed_out = |_| (Sent::Once, Err(StoreError::late(attempt_timeout)));
        let (sent, result) = timeout(attempt_timeout, get).await.unwrap_or_else(timed_out);
        if sent == Sent::Twice {
            metrics.hedged.with(&["get"]).increment();
        }
        let finished_at = now();
        match &result {
            Ok(_) | Err(StoreError::Missing | StoreError::OutOfRange { .. }) => bucket.record_success(),
            Err(_) => bucket.record_failure(),
        }
        let bytes: Bytes = result?;
        metrics.object_gets.increment();
        metrics.get_micros.record_time(finished_at - sent_at);

        let position = |key: &PartitionKey| {
            request.wanted_of(key).map(|slice| Wanted { from: slice.stored, epoch: slice.leader_epoch })
        };
        let selected = find_wanted(&request.object, &bytes, position)?;
        let slices = match selected.expanded_bytes() {
            0 => selected.open(),
            decompressed_bytes => {
                request.place.grow_to(length + decompressed_bytes);
                blocking(move || selected.open()).await
            }
        };
        Ok(slices?)
    }

    /// Sends slices to their shards. Partitions that have only small slices go first, so that their writes do not wait
    /// behind those of a busy partition. The slices of each partition keep their order.
    async fn deliver(&self, request: &WantedObject, mut slices: Vec<SliceBytes>) {
        let large = slices.iter().filter(|slice| u64::from(slice.header.raw_length) >= LONG_SLICE_BYTES);
        let busy: BTreeSet<PartitionKey> = large.map(|slice| slice.header.key).collect();
        slices.sort_by_key(|slice| busy.contains(&slice.header.key));
        let mut by_shard: BTreeMap<usize, Vec<Replicated>> = BTreeMap::new();
        for slice in slices {
            let header = slice.header;
            let Some(follower) = request.wanted_of(&header.key) else { continue };
            by_shard.entry(follower.shard.index()).or_default().push(Replicated {
                key: header.key,
                generation: follower.generation,
                leader_epoch: follower.leader_epoch,
                what: ReplicatedBytes::Slice { object: request.object.object, header, bytes: slice.bytes },
            });
        }
        self.send_to_shards(by_shard).await;
    }

    /// Notifies the partitions for which the leader referenced the object. Other partitions are not affected.
    async fn report_failure(&self, request: &WantedObject, failure: GetFailure) {
        let mut by_shard: BTreeMap<usize, Vec<Replicated>> = BTreeMap::new();
        let affected = request.wanted.iter().filter(|follower| follower.named == Named::Yes);
        for WantedSlice { key, shard, generation, leader_epoch, .. } in affected.copied() {
            let what = ReplicatedBytes::ObjectFailed { object: request.object.object, failure };
            by_shard.entry(shard.index()).or_default().push(Replicated { key, generation, leader_epoch, what });
        }
        self.send_to_shards(by_shard).await;
    }

    async fn send_to_shards(&self, by_shard: BTreeMap<usize, Vec<Replicated>>) {
        for (shard, results) in by_shard {
            let _ = self.context.shards[shard].send(RemoteWalMessage::Downloaded(results)).await;
        }
    }
}
