//! The tiered storage resources that all shards of a broker share.

use std::rc::Rc;
use std::sync::Arc;

use sakia_config::TieredStorageConfig;
use sakia_io::RateLimiter;
use sakia_store::ObjectStore;

use super::cost_attribution::CostAttribution;
use super::metrics::TieredStorageMetrics;
use crate::cluster::stores::StoreHandle;

/// Describes how to reach tiered storage. Each shard opens its own client, and the clients share their request
/// counters.
#[derive(Clone)]
pub struct TieredStoreFactory {
    /// Creates a client on the thread that will use it.
    pub open: Arc<dyn Fn() -> Rc<dyn ObjectStore> + Send + Sync>,
    /// The prefix of all object keys.
    pub prefix: String,
}

/// The store, quotas and metrics from which each shard creates its service.
#[derive(Clone)]
pub(crate) struct TieredStorageResources {
    pub(super) store: TieredStoreFactory,
    pub(super) handle: StoreHandle,
    /// `None` if per-client cost attribution is disabled.
    pub(super) costs: Option<Arc<CostAttribution>>,
    pub(super) copy_quota: Arc<RateLimiter>,
    pub(super) fetch_quota: Arc<RateLimiter>,
    pub(super) metrics: Arc<TieredStorageMetrics>,
}

impl TieredStorageResources {
    pub(crate) fn new(
        store: TieredStoreFactory,
        handle: StoreHandle,
        config: &TieredStorageConfig,
        metrics: Arc<TieredStorageMetrics>,
    ) -> Self {
        let new_costs = |max| Arc::new(CostAttribution::new(metrics.clients.clone(), max, config.prices.clone()));
        Self {
            store,
            handle,
            costs: config.max_client_sensors.map(new_costs),
            copy_quota: Arc::new(RateLimiter::new(config.copy_quota.bytes_per_second, config.copy_quota.window)),
            fetch_quota: Arc::new(RateLimiter::new(config.fetch_quota.bytes_per_second, config.fetch_quota.window)),
            metrics,
        }
    }

    /// Applies the dynamic quotas and prices.
    pub(super) fn reconfigure(&self, config: &TieredStorageConfig) {
        self.copy_quota.set_rate(config.copy_quota.bytes_per_second);
        self.fetch_quota.set_rate(config.fetch_quota.bytes_per_second);
        if let Some(costs) = &self.costs {
            costs.set_prices(config.prices.clone());
        }
    }
}
