//! This broker's client for one WAL bucket.
//!
//! Each bucket has its own circuit breaker, pacing and hedging policies, so a slow or failing bucket does not affect
//! requests to the others.

use std::cell::{Cell, RefCell};
use std::rc::Rc;
use std::time::Duration;

use bytes::Bytes;
use sakia_config::{BrokerConfig, WalConfig};
use sakia_io::sync::join::join_all;
use sakia_io::sync::semaphore::Semaphore;
use sakia_io::{Instant, now, timeout};
use sakia_remote::StoreError;
use sakia_remote::cost::Purpose;
use sakia_remote::wal::pack::pacing::{Pace, UploadPacing};
use sakia_replica::cluster::stores::StoreHandle;
use sakia_replica::shard::bucket_state::BucketState;
use sakia_replication::{Admission, CircuitBreaker};
use sakia_store::hedge::HedgePolicy;
use sakia_store::hedged::{HedgeOutcome, hedged};
use sakia_store::{ObjectStore, StoreFuture};

use crate::metrics::RemoteWalMetrics;
use crate::recovery::object_cache::ObjectCache;
use crate::recovery::reader::DOWNLOAD_BYTES_MAX;
use crate::recovery::recent_heads::RecentHeads;

/// A WAL bucket. All `*_store` handles reach the same store and differ only in the `purpose` label under which their
/// requests are counted.
pub(crate) struct Bucket {
    /// The position of the bucket in `remote.wal.storage.url`. Object references and WAL epochs identify the bucket by
    /// this index (R13).
    pub index: u8,
    pub handle: StoreHandle,
    pub upload_store: Rc<dyn ObjectStore>,
    pub fill_store: Rc<dyn ObjectStore>,
    pub download_store: Rc<dyn ObjectStore>,
    pub relay_store: Rc<dyn ObjectStore>,
    pub recovery_store: Rc<dyn ObjectStore>,
    pub gc_store: Rc<dyn ObjectStore>,
    pub probe_store: Rc<dyn ObjectStore>,
    pub keepalive_store: Rc<dyn ObjectStore>,
    /// The objects and checkpoints that were read in the last seconds, mostly by recovery.
    pub recovery_cache: Rc<ObjectCache>,
    /// Has one unit for each byte that recovery or garbage collection is downloading.
    pub recovery_downloads: Rc<Semaphore>,
    pub recent_heads: RefCell<RecentHeads>,
    /// The time of the last successful upload or download.
    pub last_used_at: Cell<Option<Instant>>,
    pub pacing: RefCell<UploadPacing>,
    /// Decides when a slow PUT is sent a second time.
    pub put_hedge: RefCell<HedgePolicy>,
    /// Decides when a slow GET is sent a second time, both for replication and for relayed slices.
    pub get_hedge: RefCell<HedgePolicy>,
    breaker: RefCell<CircuitBreaker>,
    /// Makes the state of the circuit breaker visible to the shards.
    shared_state: BucketState,
}

impl Bucket {
    pub fn new(
        index: u8,
        store: &dyn ObjectStore,
        handle: StoreHandle,
        config: &BrokerConfig,
        shared_state: BucketState,
    ) -> Self {
        Self {
            index,
            handle,
            upload_store: store.with_purpose(Purpose::Wal),
            fill_store: store.with_purpose(Purpose::Fill),
            download_store: store.with_purpose(Purpose::Follower),
            relay_store: store.with_purpose(Purpose::Relay),
            recovery_store: store.with_purpose(Purpose::Recovery),
            gc_store: store.with_purpose(Purpose::Gc),
            probe_store: store.with_purpose(Purpose::Probe),
            keepalive_store: store.with_purpose(Purpose::Warm),
            recovery_cache: ObjectCache::new(shared_state.download_bytes.clone(), config.memory.wal_download_bytes),
            recovery_downloads: Semaphore::new(DOWNLOAD_BYTES_MAX),
            recent_heads: RefCell::new(RecentHeads::new(config.memory.budget_bytes)),
            last_used_at: Cell::new(None),
            pacing: RefCell::default(),
            put_hedge: RefCell::new(HedgePolicy::new(config.wal.put_hedge_percent)),
            // A restarted follower requests its backlog before it knows any latency, and one stalled GET would make all
            // its partitions fall back.
            get_hedge: RefCell::new(
                HedgePolicy::new(config.wal.get_hedge_percent).with_initial_delay(config.wal.fallback_after / 2),
            ),
            breaker: RefCell::new(CircuitBreaker::default()),
            shared_state,
        }
    }

    /// Returns the current size and frequency of requests that suit this bucket.
    pub fn pace(&self, wal: &WalConfig) -> Pace {
        self.pacing.borrow().pace(wal.upload_interval, wal.upload_bytes, now().as_duration())
    }

    pub fn admit(&self, at: Duration) -> Admission {
        self.breaker.borrow_mut().admit(at)
    }

    /// Returns whether the circuit breaker rejects all requests other than probes.
    pub fn is_breaker_open(&self) -> bool {
        self.breaker.borrow().is_open()
    }

    /// Sends the GETs that `gets` start in parallel, and hedges those that are slow. Returns their bytes in order. For
    /// the circuit breaker and the latency metric, they count as one request.
    ///
    /// # Errors
    /// The store's error, or [`StoreError::Transient`] if the circuit breaker is open. The caller decides whether to
    /// retry.
    pub async fn hedged_gets(
        &self,
        gets: impl IntoIterator<Item = impl Fn() -> StoreFuture<Bytes>>,
        limit: Duration,
        metrics: &RemoteWalMetrics,
    ) -> Result<Vec<Bytes>, StoreError> {
        let sent_at = now();
        if let Admission::Rejected { .. } = self.admit(sent_at.as_duration()) {
            return Err(StoreError::Transient { reason: "the bucket's circuit breaker is open".to_owned() });
        }
        // A hedged request would find the same missing or corrupt object.
        let is_final = |error: &StoreError| !matches!(error, StoreError::Transient { .. } | StoreError::Unknown { .. });
        let send = async |get| {
            let (sent, result) = hedged(&self.get_hedge, get, is_final).await;
            if sent == HedgeOutcome::Twice {
                metrics.hedged_requests.with(&["get"]).increment();
            }
            result
        };
        let result = match timeout(limit, join_all(gets.into_iter().map(&send))).await {
            Ok(results) => results.into_iter().collect(),
            Err(_) => Err(StoreError::timeout(limit)),
        };
        match &result {
            Ok(_) => {
                self.pacing.borrow_mut().on_success();
                self.record_success();
                metrics.get_micros.record_time(now() - sent_at);
            }
            Err(StoreError::NotFound | StoreError::OutOfRange { .. }) => self.record_success(),
            Err(error) => {
                if matches!(error, StoreError::Transient { .. }) {
                    self.pacing.borrow_mut().on_throttled(now().as_duration());
                }
                self.record_failure(error);
            }
        }
        result
    }

    /// Records a conclusive response, which closes the circuit breaker.
    pub fn record_success(&self) {
        self.breaker.borrow_mut().succeeded();
        self.shared_state.set_available(self.index);
        self.last_used_at.set(Some(now()));
    }

    /// Records a store or network failure, which may open the circuit breaker, and has the bucket checked.
    pub fn record_failure(&self, error: &StoreError) {
        self.handle.report_failure(error);
        let mut breaker = self.breaker.borrow_mut();
        breaker.failed(now().as_duration());
        if let Some(until) = breaker.open_until() {
            self.shared_state.set_unavailable_until(self.index, until);
        }
    }
}
