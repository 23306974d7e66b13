//! Monitors the broker's object stores and disks, and reports its impairments to the controller.
//!
//! One `checker` per store verifies that the store belongs to the cluster and is available, and is the only place that
//! logs its failures. The code that uses a store reads the result from a [`StoreHandle`] and reports failed requests to
//! it. `ownership` lets only one history of the cluster change the store. See docs/design/store-failures.md.

mod checker;
mod handle;
mod owner_search;
mod ownership;
mod problem_log;
mod request;

use std::rc::Rc;
use std::time::Duration;

use sakia_config::BrokerConfig;
use sakia_io::{Instant, TaskPriority, now, sleep, spawn};
use sakia_metadata::Image;
use sakia_metadata::image::WalAck;
use sakia_metadata::impairment::Impairments;
use sakia_metadata::store_claim::StoreId;
use sakia_metrics::{Gauge, Gauges, declare_metrics, metric};
use sakia_remote::StoreError;
use sakia_remote::bucket_settings::{BucketSettings, KeepsDeleted};
use sakia_remote::cost::Purpose;
use sakia_remote::owner::{marker_key, marker_name};
use sakia_remote::url::{StorageUrl, zones};
use sakia_store::ObjectStore;
use sakia_store::ownership::exists;

use super::context::ClusterContext;
use super::lifecycle::BrokerLifecycle;
use crate::metrics::to_gauge_value;
use crate::shard::bucket_state::BucketState;
use checker::StoreChecker;
pub use handle::StoreHandle;
pub use owner_search::{ClusterExistsError, OwnerSearch};
pub use ownership::FencedStore;
use ownership::OwnershipKeeper;
use request::request;

/// The interval at which the monitor and the checkers look for changes. They send no requests to do so.
const POLL_INTERVAL: Duration = Duration::from_millis(200);

/// The minimum interval between the starts of two checks that failures cause.
const RECHECK_INTERVAL: Duration = Duration::from_secs(1);

/// The poll interval while the broker waits for metadata, which delays its first upload.
const STARTUP_POLL_INTERVAL: Duration = Duration::from_millis(10);

/// How long a check or the sequenced WAL stream may make no progress before the broker counts as impaired.
const STALL_TIMEOUT: Duration = Duration::from_secs(2);

/// One store of the broker, with a client for the control thread.
pub struct MonitoredStore {
    id: StoreId,
    client: Rc<dyn ObjectStore>,
    prefix: String,
    /// The zone for which `remote.wal.storage.url` lists the bucket, if it has one per zone.
    zone: Option<String>,
    pub handle: StoreHandle,
}

impl MonitoredStore {
    /// Describes the buckets of `remote.wal.storage.url`, given one client for each.
    pub fn wal(config: &BrokerConfig, clients: &[Rc<dyn ObjectStore>], prefix: &str) -> Vec<Self> {
        let urls = zones::split(&config.wal.url).expect("the config has been validated");
        let buckets = (0..).zip(urls.iter().zip(clients));
        buckets
            .map(|(index, (url, client))| Self {
                zone: url.zone.map(str::to_owned),
                ..Self::new(StoreId::Wal(index), url.url, &**client, prefix)
            })
            .collect()
    }

    /// Describes the store of `remote.log.storage.url`.
    pub fn tiered(config: &BrokerConfig, client: &dyn ObjectStore, prefix: &str) -> Self {
        Self::new(StoreId::Tiered, &config.tiered_storage.url, client, prefix)
    }

    fn new(id: StoreId, url: &str, client: &dyn ObjectStore, prefix: &str) -> Self {
        // The two kinds of store publish their request counts separately, so they cannot share a purpose.
        let purpose = if id == StoreId::Tiered { Purpose::Tier } else { Purpose::Probe };
        Self {
            id,
            client: client.with_purpose(purpose),
            prefix: prefix.to_owned(),
            zone: None,
            handle: StoreHandle::new(url),
        }
    }

    /// Returns whether the location has the marker that the cluster's claim names.
    async fn has_marker(&self, context: &ClusterContext) -> Result<bool, StoreError> {
        let name = {
            let image = context.image.borrow();
            let Some(claim) = image.stores.get(&self.id) else { return Ok(false) };
            marker_name(&image.cluster_id, claim.incarnation, &self.id.name(), claim.broker_epoch)
        };
        let key = marker_key(&self.prefix, &name);
        request(|| exists(&*self.client, &key)).await
    }

    /// Returns whether the bucket has a zone, and no broker there is active.
    fn is_zone_down(&self, image: &Image) -> bool {
        self.zone.is_some() && !image.brokers.values().any(|broker| broker.is_active() && broker.rack == self.zone)
    }
}

declare_metrics! {
    #[derive(Clone)]
    pub struct StoreHealthMetrics {
        /// 1 while this broker's requests to a WAL bucket (`wal0`, `wal1`, ...) or to tiered storage (`tiered`) fail or
        /// hang.
        unavailable: Gauges = metric("sakia_store_unavailable").labels(&["store"]),
        /// 1 while this broker's URL for a store points to a location that does not belong to the cluster, or that
        /// another history of the cluster owns.
        foreign: Gauges = metric("sakia_store_foreign").labels(&["store"]),
        /// 1 while this broker knows that its history of the cluster owns a store. It changes no objects there otherwise.
        owned: Gauges = metric("sakia_store_owned").labels(&["store"]),
        /// 1 while a store bills for deleted objects, because of `versioning` or `soft_delete`. The reason is
        /// `assumed_soft_delete` if the broker is denied access to the settings of a GCS bucket.
        keeps_deleted: Gauges = metric("sakia_store_keeps_deleted").labels(&["store", "reason"]),
        /// 1 while a lifecycle rule of a store is known to expire this broker's objects.
        expiry_rule: Gauges = metric("sakia_store_expiry_rule").labels(&["store"]),
        /// 1 while the broker cannot use an object store or has a full log directory. It then leads the affected
        /// partitions only if no other replica can.
        impaired: Gauge = metric("sakia_broker_impaired"),
        /// 1 while the broker's heartbeats fail, because it cannot reach an active controller.
        heartbeat_failing: Gauge = metric("sakia_broker_heartbeat_failing"),
        /// 1 while a shard is blocked or disk operations do not complete. Other replicas take over if this lasts for
        /// the session timeout.
        stalled: Gauge = metric("sakia_broker_stalled"),
        /// Unfenced brokers from which this broker has failed to fetch, and that it still cannot reach.
        unreachable_brokers: Gauge = metric("sakia_unreachable_brokers"),
        /// 1 while a topic has `remote.wal.ack=object`, and this broker's disk and the bucket that acknowledges its
        /// writes may be lost with one zone.
        single_zone: Gauge = metric("sakia_wal_single_zone_acknowledgement"),
    }
}

impl StoreHealthMetrics {
    fn publish_settings(&self, store: StoreId, settings: BucketSettings) {
        let store = store.name();
        let reason = settings.keeps_deleted.map(KeepsDeleted::name);
        for name in KeepsDeleted::NAMES {
            self.keeps_deleted.with(&[&store, name]).set(i64::from(reason == Some(name)));
        }
        self.expiry_rule.with(&[&store]).set(i64::from(settings.has_expiry_rule));
    }
}

/// Derives the broker's impairments from the state of its stores, its sequenced WAL stream and its log directories.
pub struct StoreMonitor {
    stores: Vec<Rc<MonitoredStore>>,
    bucket_state: BucketState,
    metrics: StoreHealthMetrics,
    /// The progress of the sequenced stream while it has records to upload, and when it last changed.
    upload_progress: Option<(u64, Instant)>,
}

impl StoreMonitor {
    pub fn new(stores: Vec<MonitoredStore>, bucket_state: BucketState, metrics: StoreHealthMetrics) -> Self {
        Self { stores: stores.into_iter().map(Rc::new).collect(), bucket_state, metrics, upload_progress: None }
    }

    pub(super) fn owner_search(&self, config: &BrokerConfig) -> OwnerSearch {
        OwnerSearch::new(self.stores.clone(), config)
    }

    /// Runs until the task is dropped.
    pub(super) async fn run(mut self, context: Rc<ClusterContext>, lifecycle: Rc<BrokerLifecycle>) {
        let check = |store: &Rc<MonitoredStore>| {
            spawn(TaskPriority::Foreground, StoreChecker::new(store.clone(), context.clone(), lifecycle.clone()).run())
        };
        let _checkers: Vec<_> = self.stores.iter().map(check).collect();
        let keep = |store: &Rc<MonitoredStore>| {
            spawn(TaskPriority::Foreground, OwnershipKeeper::run(store.clone(), context.clone(), lifecycle.clone()))
        };
        let _keepers: Vec<_> = self.stores.iter().map(keep).collect();
        let gauges = |store: &Rc<MonitoredStore>| {
            let metrics = &self.metrics;
            [&metrics.unavailable, &metrics.foreign, &metrics.owned].map(|family| family.with(&[&store.id.name()]))
        };
        let gauges: Vec<[Gauge; 3]> = self.stores.iter().map(gauges).collect();
        let mut published_settings = vec![None; self.stores.len()];
        let rack = context.config.rack.as_deref();
        let exposed: Vec<_> = self.stores.iter().filter(|store| self.may_share_zone(store, rack)).cloned().collect();
        loop {
            let is_single_zone = exposed.iter().any(|bucket| bucket.handle.has_sequenced_stream())
                && context.image.borrow().topics().any(|topic| topic.wal_ack() == WalAck::Object);
            self.metrics.single_zone.set(i64::from(is_single_zone));
            for (store, published) in self.stores.iter().zip(&mut published_settings) {
                let settings = store.handle.settings();
                if published.replace(settings) != Some(settings) {
                    self.metrics.publish_settings(store.id, settings);
                }
            }
            let mut impairments = Impairments::NONE;
            for (store, [unavailable, foreign, owned]) in self.stores.iter().zip(&gauges) {
                let status = store.handle.status();
                unavailable.set(i64::from(status.is_unavailable()));
                foreign.set(i64::from(status.is_foreign()));
                owned.set(i64::from(store.handle.is_owned()));
                if store.handle.is_unusable() {
                    impairments = impairments | Impairments::of_store(store.id);
                }
            }
            if self.is_stream_stalled() || self.has_no_usable_bucket() {
                impairments = impairments | Impairments::WAL_STREAM;
            }
            if context.log_dirs.online().any(|dir| dir.full.is_raised()) {
                impairments = impairments | Impairments::DISK_FULL;
            }
            self.metrics.impaired.set(i64::from(impairments != Impairments::NONE));
            self.metrics.heartbeat_failing.set(i64::from(lifecycle.is_heartbeat_failing()));
            self.metrics.stalled.set(i64::from(lifecycle.is_stalled()));
            self.metrics.unreachable_brokers.set(to_gauge_value(lifecycle.count_unreachable_brokers()));
            lifecycle.report_impairments(impairments);
            sleep(POLL_INTERVAL).await;
        }
    }

    /// Returns whether `bucket` may be in the zone of a broker in `rack`, or is the only bucket and in one zone.
    fn may_share_zone(&self, bucket: &MonitoredStore, rack: Option<&str>) -> bool {
        let Some(zone) = bucket.zone.as_deref() else {
            return StorageUrl::parse(bucket.handle.url()).is_ok_and(|url| url.is_zonal());
        };
        // A rack that the list does not name may be another name for any of its zones.
        let is_rack_listed = rack.is_some() && self.stores.iter().any(|store| store.zone.as_deref() == rack);
        !is_rack_listed || rack == Some(zone)
    }

    /// Detects what a check cannot, such as a network that drops only large requests.
    fn is_stream_stalled(&mut self) -> bool {
        let previous = self.upload_progress;
        let at = now();
        let since = |progress| previous.filter(|(known, _)| *known == progress).unwrap_or((progress, at));
        self.upload_progress = self.bucket_state.upload_progress().map(since);
        self.upload_progress.is_some_and(|(_, since)| at - since >= STALL_TIMEOUT)
    }

    /// A broker with any foreign bucket counts too, because it could not take over from the brokers that write there.
    fn has_no_usable_bucket(&self) -> bool {
        let buckets = || self.stores.iter().filter(|store| store.id != StoreId::Tiered).map(|store| &store.handle);
        if buckets().any(StoreHandle::is_foreign) {
            return true;
        }
        match buckets().find(|bucket| bucket.has_sequenced_stream()) {
            Some(bucket) => bucket.is_unusable(),
            None => buckets().next().is_some() && buckets().all(StoreHandle::is_unusable),
        }
    }
}
