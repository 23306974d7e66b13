//! The tiered storage resources that all shards of a broker share.

use std::rc::Rc;
use std::sync::Arc;

use sakia_config::TierSettings;
use sakia_store::ObjectStore;

use super::cost_attribution::ClientCosts;
use super::metrics::TieredStorageMetrics;
use super::quota::Quota;

/// Describes how to reach tiered storage. Each shard opens its own client, and the clients share their request
/// counters.
#[derive(Clone)]
pub struct TierStore {
    /// Creates a client on the thread that will use it.
    pub open: Arc<dyn Fn() -> Rc<dyn ObjectStore> + Send + Sync>,
    /// The prefix of all object keys.
    pub prefix: String,
}

/// The store, quotas and metrics from which each shard creates its service.
#[derive(Clone)]
pub(crate) struct SharedTier {
    pub(super) store: TierStore,
    /// `None` if per-client cost attribution is disabled.
    pub(super) costs: Option<Arc<ClientCosts>>,
    pub(super) copy_quota: Arc<Quota>,
    pub(super) fetch_quota: Arc<Quota>,
    pub(super) metrics: Arc<TieredStorageMetrics>,
}

impl SharedTier {
    pub(crate) fn new(store: TierStore, config: &TierSettings, metrics: Arc<TieredStorageMetrics>) -> Self {
        let new_costs = |max| Arc::new(ClientCosts::new(metrics.clients.clone(), max, config.prices.clone()));
        Self {
            store,
            costs: config.clients_max.map(new_costs),
            copy_quota: Arc::new(Quota::new(config.copy_quota)),
            fetch_quota: Arc::new(Quota::new(config.fetch_quota)),
            metrics,
        }
    }
}
