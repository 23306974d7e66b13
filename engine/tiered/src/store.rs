//! The tiered storage resources that all shards of a broker share.

use std::rc::Rc;
use std::sync::Arc;

use sakia_config::TieredStorageConfig;
use sakia_io::RateLimiter;
use sakia_replica::cluster::stores::StoreHandle;
use sakia_store::ObjectStore;

use crate::cost_attribution::CostAttribution;
use crate::metrics::TieredStorageMetrics;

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
pub struct TieredStorageResources {
    pub(crate) store: TieredStoreFactory,
    pub(crate) handle: StoreHandle,
    /// `None` if per-client cost attribution is disabled.
    pub(crate) costs: Option<Arc<CostAttribution>>,
    pub(crate) copy_quota: Arc<RateLimiter>,
    pub(crate) fetch_quota: Arc<RateLimiter>,
    pub(crate) metrics: Arc<TieredStorageMetrics>,
}

impl TieredStorageResources {
    pub fn new(
        store: TieredStoreFactory,
        handle: StoreHandle,
        config: &TieredStorageConfig,
        metrics: Arc<TieredStorageMetrics>,
    ) -> Self {
        let new_costs = || {
            Arc::new(CostAttribution::new(metrics.clients.clone(), config.max_client_sensors, config.prices.clone()))
        };
        Self {
            store,
            handle,
            costs: config.cost_attribution_enabled.then(new_costs),
            copy_quota: Arc::new(RateLimiter::new(config.copy_quota.bytes_per_second, config.copy_quota.window)),
            fetch_quota: Arc::new(RateLimiter::new(config.fetch_quota.bytes_per_second, config.fetch_quota.window)),
            metrics,
        }
    }

    /// Applies the dynamic quotas and prices.
    pub(crate) fn reconfigure(&self, config: &TieredStorageConfig) {
        self.copy_quota.set_rate(config.copy_quota.bytes_per_second);
        self.fetch_quota.set_rate(config.fetch_quota.bytes_per_second);
        if let Some(costs) = &self.costs {
            costs.set_prices(config.prices.clone());
        }
    }
}
