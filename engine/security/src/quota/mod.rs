//! Quotas (KIP-13, KIP-55, KIP-124, KIP-599, KIP-612). See `docs/security/quotas.md`.
//!
//! `rule` finds the configured quota that applies to a client. A node's [`QuotaManager`] returns a [`Quota`] for it,
//! which is a handle to the `RateLimiter` that all connections under that quota share. The callers keep the handle,
//! so a request takes no lock. They also decide how a client is slowed down.

mod config;
mod manager;
mod rule;
#[cfg(test)]
mod tests;

pub use config::{ConnectionQuotaConfig, ListenerQuotaConfig, QuotaWindow};
pub use manager::{Quota, QuotaManager, QuotaMetrics};
