//! The scenarios. Each starts its clusters, prints its figures, and returns the runs that are worth saving.

pub(crate) mod compare;
pub(crate) mod cpu_regression;
pub(crate) mod e2e;
pub(crate) mod queue;
pub(crate) mod shards;
pub(crate) mod sustained;
