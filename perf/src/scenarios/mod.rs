//! The scenarios. Each starts its clusters, prints its figures, and returns the runs that are worth saving.

pub(crate) mod attribution;
pub(crate) mod behind;
pub(crate) mod compaction;
pub(crate) mod compare;
pub(crate) mod console;
pub(crate) mod cost;
pub(crate) mod cpu_regression;
pub(crate) mod e2e;
pub(crate) mod failover;
pub(crate) mod fairness;
pub(crate) mod mirror;
pub(crate) mod offsets;
pub(crate) mod queue;
pub(crate) mod reads;
pub(crate) mod retention;
pub(crate) mod security;
pub(crate) mod shards;
pub(crate) mod sustained;
pub(crate) mod tier;
pub(crate) mod transactions;
