//! The slow store of a process: how its shards reach it, and what they share of it.
//!
//! Path: `process` is given one → each owner shard has a client of its own, and what it reads and copies counts together.

use std::rc::Rc;
use std::sync::Arc;

use sakia_remote::ObjectStore;

use super::quota::Quota;
use crate::tiered_storage::metrics::ClientCosts;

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
    pub(crate) store: TierStore,
    /// Who reads it, where clients are told apart.
    pub(crate) costs: Option<Arc<ClientCosts>>,
    pub(crate) copy_quota: Arc<Quota>,
    pub(crate) fetch_quota: Arc<Quota>,
}
