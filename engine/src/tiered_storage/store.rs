//! The slow store of a process: how its shards reach it, and what they share of it.
//!
//! Path: `process` is given one → each owner shard has a client of its own, and what it reads and copies counts together.

use std::rc::Rc;
use std::sync::Arc;

use sakia_config::TierSettings;
use sakia_remote::ObjectStore;

use super::cost_attribution::ClientCosts;
use super::metrics::TieredStorageMetrics;
use super::quota::Quota;

/// The slow store of a process: each owner shard has a client of its own.
#[derive(Clone)]
pub struct TierStore {
    /// Makes a client on the thread that uses it.
    pub open: Arc<dyn Fn() -> Rc<dyn ObjectStore> + Send + Sync>,
    /// What all names in it begin with.
    pub prefix: String,
}

/// The slow store with what the shards of a process share of it.
#[derive(Clone)]
pub(crate) struct SharedTier {
    pub(super) store: TierStore,
    /// Who reads it, where clients are told apart.
    pub(super) costs: Option<Arc<ClientCosts>>,
    pub(super) copy_quota: Arc<Quota>,
    pub(super) fetch_quota: Arc<Quota>,
    pub(super) metrics: Arc<TieredStorageMetrics>,
}

impl SharedTier {
    pub(crate) fn new(store: TierStore, config: &TierSettings, metrics: TieredStorageMetrics) -> Self {
        let new_costs = |max| Arc::new(ClientCosts::new(metrics.clients.clone(), max, config.prices.clone()));
        Self {
            store,
            costs: config.clients_max.map(new_costs),
            copy_quota: Arc::new(Quota::new(config.copy_quota)),
            fetch_quota: Arc::new(Quota::new(config.fetch_quota)),
            metrics: Arc::new(metrics),
        }
    }
}
