//! Limits the number of connections and the rate of new ones, per node, listener and address (KIP-402, KIP-612).
//!
//! The limits apply to a connection before any of its bytes are read. All shards of a node count together, under a lock
//! that is taken only when a connection opens or closes.
//!
//! | Limit | At the limit |
//! | --- | --- |
//! | Open connections of the node or the listener | The connection replaces an unauthenticated one, or is closed. |
//! | Open connections of the address | The connection is closed at once. |
//! | Connection rate of the address | The connection is closed after a delay, which slows down a client that retries. |
//! | Connection rate of the node or the listener | The connection waits, and so do those in the listen backlog. |

use std::collections::BTreeMap;
use std::net::IpAddr;
use std::sync::{Arc, Mutex, MutexGuard, PoisonError};
use std::time::Duration;

use sakia_io::RateLimiter;
use sakia_metadata::client_quota::ClientQuotas;
use sakia_metrics::LimitGauge;
use sakia_security::quota::{ConnectionQuotaConfig, ListenerQuotaConfig, QuotaManager};

/// The limits that are in effect when a connection is accepted.
#[derive(Clone, Default)]
pub struct ConnectionPolicy {
    /// `max.connections`.
    pub max_connections: usize,
    /// The number of connections at which even the protected listener accepts no more.
    pub max_connections_with_protected: usize,
    /// The listener that is exempt from the limits of the whole node, so that clients cannot lock other brokers out.
    pub protected_listener: Option<String>,
    /// The limits of listeners and addresses, and the node's connection rate.
    pub config: Arc<ConnectionQuotaConfig>,
    /// The quotas in the metadata, of which those of addresses apply.
    pub client_quotas: Arc<ClientQuotas>,
}

#[derive(Clone, Copy, PartialEq, Eq, Debug, thiserror::Error)]
pub(crate) enum ConnectionRejection {
    #[error("the connection limit (max.connections on a broker) is reached")]
    NodeFull,
    #[error("the connection limit of the listener (listener.name.<name>.max.connections) is reached")]
    ListenerFull,
    #[error("the address has reached its limit of {0} connections (max.connections.per.ip or its overrides)")]
    AddressFull(usize),
    /// Holds the time after which the connection is to be closed.
    #[error("the address has exceeded its connection_creation_rate quota")]
    AddressThrottled(Duration),
}

/// The connection counts and rates of a node. Clones share them.
#[derive(Clone)]
pub struct ConnectionQuotas {
    quotas: Arc<QuotaManager>,
    usage: Arc<Mutex<ConnectionUsage>>,
    gauge: LimitGauge,
}

#[derive(Default)]
struct ConnectionUsage {
    total: usize,
    by_listener: BTreeMap<String, usize>,
    /// Only addresses with open connections have an entry.
    by_address: BTreeMap<IpAddr, usize>,
    /// The connection rate of each listener, and that of the node under `None`.
    rates: BTreeMap<Option<String>, RateLimiter>,
}

/// Counts an open connection until it is dropped.
pub(crate) struct ConnectionPermit {
    usage: Arc<Mutex<ConnectionUsage>>,
    listener: String,
    address: IpAddr,
}

impl ConnectionQuotas {
    /// Creates the state of a node without connections.
    pub fn new(quotas: Arc<QuotaManager>) -> Self {
        Self { quotas, usage: Arc::default(), gauge: LimitGauge::default() }
    }

    /// Reports the use of `max.connections` to `gauge`.
    #[must_use]
    pub fn with_gauge(self, gauge: LimitGauge) -> Self {
        Self { gauge, ..self }
    }

    pub(crate) fn gauge(&self) -> &LimitGauge {
        &self.gauge
    }

    /// Returns the manager of the node's other quotas.
    pub fn manager(&self) -> &Arc<QuotaManager> {
        &self.quotas
    }

    /// Admits a connection. Also returns how long the listener must wait before it serves this one and accepts the next.
    /// A rejected connection counts towards no limit.
    pub(crate) fn admit(
        &self,
        policy: &ConnectionPolicy,
        listener: &str,
        address: IpAddr,
        now: Duration,
    ) -> Result<(ConnectionPermit, Duration), ConnectionRejection> {
        let address = address.to_canonical();
        let window = self.quotas.window();
        let address_quota = self.quotas.address_quota(&policy.client_quotas, address, now);
        let mut usage = lock(&self.usage);
        usage.check_counts(policy, listener, address)?;
        if let Some(quota) = address_quota {
            let delay = quota.limiter().throttle_time(now).min(window.size);
            if !delay.is_zero() {
                quota.count_throttle(delay);
                return Err(ConnectionRejection::AddressThrottled(delay));
            }
            quota.record(1, now);
        }
        let node_rate = policy.config.max_creation_rate;
        let listener_rate = policy.listener_limits(listener).max_creation_rate.or(node_rate);
        let node_rate = if policy.is_protected(listener) { None } else { node_rate };
        let mut delay = Duration::ZERO;
        for (scope, rate) in [(None, node_rate), (Some(listener), listener_rate)] {
            let Some(rate) = rate else { continue };
            let entry = usage.rates.entry(scope.map(str::to_owned));
            let limiter = entry.or_insert_with(|| RateLimiter::new(rate, window.complete()));
            limiter.set_rate(rate);
            delay = delay.max(limiter.record(1, now));
            limiter.limit_debt(window.total(), now);
        }
        // The counts exclude this connection, so the gauge stays below the limit, which any peer can fill.
        if !policy.is_protected(listener) {
            self.gauge.record(usage.total, policy.max_connections);
        }
        usage.total += 1;
        let of_listener = usage.by_listener.entry(listener.to_owned()).or_default();
        self.gauge.record(*of_listener, policy.listener_max(listener));
        *of_listener += 1;
        *usage.by_address.entry(address).or_default() += 1;
        let permit = ConnectionPermit { usage: self.usage.clone(), listener: listener.to_owned(), address };
        Ok((permit, delay.min(window.total())))
    }
}

impl ConnectionPolicy {
    pub(crate) fn is_protected(&self, listener: &str) -> bool {
        self.protected_listener.as_deref() == Some(listener)
    }

    fn listener_max(&self, listener: &str) -> usize {
        self.listener_limits(listener).max_connections.unwrap_or(self.max_connections)
    }

    fn listener_limits(&self, listener: &str) -> ListenerQuotaConfig {
        self.config.listeners.get(listener).copied().unwrap_or_default()
    }
}

impl ConnectionUsage {
    fn check_counts(
        &self,
        policy: &ConnectionPolicy,
        listener: &str,
        address: IpAddr,
    ) -> Result<(), ConnectionRejection> {
        let address_max = policy.config.address_overrides.get(&address).copied().or(policy.config.max_per_address);
        if let Some(max) = address_max.filter(|max| self.by_address.get(&address).copied().unwrap_or(0) >= *max) {
            return Err(ConnectionRejection::AddressFull(max));
        }
        let node_max =
            if policy.is_protected(listener) { policy.max_connections_with_protected } else { policy.max_connections };
        if self.total >= node_max {
            return Err(ConnectionRejection::NodeFull);
        }
        if self.by_listener.get(listener).copied().unwrap_or(0) >= policy.listener_max(listener) {
            return Err(ConnectionRejection::ListenerFull);
        }
        Ok(())
    }
}

impl Drop for ConnectionPermit {
    fn drop(&mut self) {
        let mut usage = lock(&self.usage);
        usage.total -= 1;
        decrement(&mut usage.by_listener, &self.listener);
        decrement(&mut usage.by_address, &self.address);
    }
}

fn decrement<K: Ord>(counts: &mut BTreeMap<K, usize>, key: &K) {
    match counts.get_mut(key) {
        Some(count) if *count > 1 => *count -= 1,
        _ => _ = counts.remove(key),
    }
}

fn lock(usage: &Mutex<ConnectionUsage>) -> MutexGuard<'_, ConnectionUsage> {
    usage.lock().unwrap_or_else(PoisonError::into_inner)
}

#[cfg(test)]
pub(crate) mod tests {
    use sakia_metadata::client_quota::{EntityName, QuotaEntity, QuotaKind, QuotaValue};
    use sakia_metrics::Registry;
    use sakia_security::quota::{QuotaMetrics, QuotaWindow};

    use super::ConnectionRejection::{AddressFull, AddressThrottled, ListenerFull, NodeFull};
    use super::*;

    const NOW: Duration = Duration::from_secs(100);

    pub(crate) fn quotas() -> ConnectionQuotas {
        ConnectionQuotas::new(Arc::new(QuotaManager::new(QuotaWindow::default(), QuotaMetrics::new(&Registry::new()))))
    }

    pub(crate) fn policy(max_connections: usize, config: ConnectionQuotaConfig) -> ConnectionPolicy {
        ConnectionPolicy {
            max_connections,
            max_connections_with_protected: 2 * max_connections - 1,
            protected_listener: Some("BROKERS".to_owned()),
            config: Arc::new(config),
            client_quotas: Arc::default(),
        }
    }

    fn address(host: u8) -> IpAddr {
        IpAddr::from([10, 0, 0, host])
    }

    /// Opens connections until one is rejected.
    fn fill(
        quotas: &ConnectionQuotas,
        policy: &ConnectionPolicy,
        listener: &str,
        address: IpAddr,
    ) -> (Vec<ConnectionPermit>, ConnectionRejection) {
        let mut permits = Vec::new();
        loop {
            match quotas.admit(policy, listener, address, NOW) {
                Ok((permit, _)) => permits.push(permit),
                Err(rejection) => return (permits, rejection),
            }
        }
    }

    #[test]
    fn clients_cannot_lock_out_the_protected_listener() {
        let limits = ListenerQuotaConfig { max_connections: Some(2), max_creation_rate: None };
        let config = ConnectionQuotaConfig { listeners: [("SMALL".to_owned(), limits)].into(), ..Default::default() };
        let quotas = quotas();
        let policy = policy(5, config);
        let filled = ["SMALL", "CLIENTS", "BROKERS"].map(|listener| fill(&quotas, &policy, listener, address(1)));
        let counts = filled.each_ref().map(|(permits, rejection)| (permits.len(), *rejection));
        assert_eq!(counts, [(2, ListenerFull), (3, NodeFull), (4, NodeFull)]);
        drop(filled);
        let usage = lock(&quotas.usage);
        assert_eq!((usage.total, usage.by_address.len(), usage.by_listener.len()), (0, 0, 0));
    }

    #[test]
    fn override_replaces_the_limit_of_an_address_in_either_form() {
        let address_overrides = [(address(2), 3), (address(3), 0)].into();
        let config = ConnectionQuotaConfig { max_per_address: Some(1), address_overrides, ..Default::default() };
        let quotas = quotas();
        let policy = policy(100, config);
        let addresses = [address(1), address(2), "::ffff:10.0.0.3".parse().unwrap()];
        let filled = addresses.map(|address| fill(&quotas, &policy, "CLIENTS", address));
        let counts = filled.each_ref().map(|(permits, rejection)| (permits.len(), *rejection));
        assert_eq!(counts, [(1, AddressFull(1)), (3, AddressFull(3)), (0, AddressFull(0))]);
    }

    #[test]
    fn address_over_its_rate_is_rejected_without_affecting_others() {
        let quotas = quotas();
        let mut policy = policy(100, ConnectionQuotaConfig::default());
        let limits = [(QuotaKind::ConnectionRate, QuotaValue::new(2.0).unwrap())].into();
        policy.client_quotas = Arc::new([(QuotaEntity::Ip(EntityName::Default), limits)].into());
        let delay = Duration::from_millis(500);
        for host in [1, 2] {
            let (permits, rejection) = fill(&quotas, &policy, "CLIENTS", address(host));
            assert_eq!((permits.len(), rejection), (21, AddressThrottled(delay)));
        }
        assert!(quotas.admit(&policy, "CLIENTS", address(1), NOW + delay).is_ok());
    }

    #[test]
    fn creation_rate_delays_all_listeners_but_the_protected_one() {
        let config = ConnectionQuotaConfig { max_creation_rate: Some(10), ..Default::default() };
        let quotas = quotas();
        let policy = policy(100, config);
        let delay = |listener| quotas.admit(&policy, listener, address(1), NOW).unwrap().1.as_millis();
        assert_eq!((0..100).map(|_| delay("CLIENTS")).max(), Some(0));
        assert_eq!([delay("CLIENTS"), delay("OTHER"), delay("BROKERS")], [100, 200, 0]);
    }
}
