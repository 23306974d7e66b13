//! The table of a node's rate limiters, one for each quota that is in use.
//!
//! The limit is part of a limiter's key. A changed quota therefore starts without debt, and it does not matter that the
//! shards learn of the change at different times.
//!
//! Invariant: a limiter is removed only if no handle to it exists and its bucket is full, so removal forgives nothing.

use std::collections::BTreeMap;
use std::fmt;
use std::net::IpAddr;
use std::sync::{Arc, Mutex, PoisonError};
use std::time::Duration;

use sakia_metadata::client_quota::{ClientQuotas, EntityName, QuotaKind};
use sakia_metrics::{Counter, Counters, Description, Unit, declare_metrics, label_value, metric};
use sakia_rate_limiter::RateLimiter;
use usize_cast::FromUsize;

use super::QuotaWindow;
use super::rule::QuotaRule;
use crate::Principal;

/// The maximum number of client IDs or addresses that have a limiter of their own under one default quota of one user.
/// Further ones share one limiter. Idle limiters expire, so only active clients count.
pub(super) const CLIENTS_PER_GROUP_MAX: usize = 10_000;

/// With this many limiters, further client IDs and addresses share one, as above. With twice as many, further users do
/// too.
const LIMITERS_MAX: usize = 50_000;

/// Under a default quota, client IDs that agree in this many bytes share a limiter.
const CLIENT_ID_BYTES_MAX: usize = 256;

/// The minimum interval between two searches for idle limiters.
const EXPIRATION_INTERVAL: Duration = Duration::from_secs(5);

/// The maximum number of series of each metric. Further quotas share one series.
const SERIES_MAX: usize = 2_000;

/// The metric label of a client ID or an address that has no quota under its own name.
const DEFAULT_LABEL: &str = "<default>";

/// The microseconds of request time per second that one percent of `request_percentage` allows.
const MICROS_PER_PERCENT: f64 = 10_000.0;

const fn per_quota(name: &'static str) -> Description {
    metric(name).labels(&["quota", "user", "client"]).series_max(SERIES_MAX)
}

declare_metrics! {
    #[derive(Clone)]
    pub struct QuotaMetrics {
        /// Usage that was charged to a quota: bytes, microseconds of request time, partitions or connections. `client`
        /// is the client ID or the address that the quota names, or `<default>`.
        usage: Counters = per_quota("sakia_quota_usage_total"),
        /// Time for which clients were throttled because of a quota.
        throttle_time: Counters = per_quota("sakia_quota_throttle_seconds_total").unit(Unit::Millionth),
    }
}

/// A handle to the usage of one quota on this node. Amounts are bytes, microseconds of request time, partitions or
/// connections, depending on the [`QuotaKind`].
#[derive(Clone)]
pub struct Quota {
    limiter: Arc<RateLimiter>,
    usage: Counter,
    throttle_time: Counter,
}

impl Quota {
    /// Returns the limiter, which all handles to the quota share.
    pub fn limiter(&self) -> &RateLimiter {
        &self.limiter
    }

    /// Charges `amount`, and returns how long the client must wait.
    pub fn record(&self, amount: usize, now: Duration) -> Duration {
        self.usage.add(u64::from_usize(amount));
        self.limiter.record(amount, now)
    }

    /// Adds a delay that was imposed on a client to the metrics.
    pub fn count_throttle(&self, time: Duration) {
        if !time.is_zero() {
            self.throttle_time.add(u64::try_from(time.as_micros()).unwrap_or(u64::MAX));
        }
    }

    /// Returns the number of handles to the quota, which is about the number of connections that share it.
    pub fn handle_count(&self) -> usize {
        Arc::strong_count(&self.limiter) - 1
    }
}

impl fmt::Debug for Quota {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("Quota").field("limiter", &self.limiter).finish_non_exhaustive()
    }
}

#[derive(PartialEq, Eq, PartialOrd, Ord)]
struct GroupKey {
    kind: QuotaKind,
    limit_bits: u64,
    user: Option<Box<str>>,
}

#[derive(Default)]
struct LimiterTable {
    /// The limiters of each group by client ID or address. The one under `None` is shared.
    groups: BTreeMap<GroupKey, BTreeMap<Option<Box<str>>, Arc<RateLimiter>>>,
    len: usize,
    next_expiration_at: Duration,
}

impl LimiterTable {
    fn maybe_expire(&mut self, now: Duration) {
        if now < self.next_expiration_at {
            return;
        }
        self.next_expiration_at = now + EXPIRATION_INTERVAL;
        self.groups.retain(|_, group| {
            group.retain(|_, limiter| Arc::strong_count(limiter) > 1 || !limiter.is_idle(now));
            !group.is_empty()
        });
        self.len = self.groups.values().map(BTreeMap::len).sum();
    }

    /// Returns the limiter of `client`. The configuration bounds the number of names that match a rule exactly, so only
    /// those that match a default are subject to the bounds.
    fn get_or_insert(
        &mut self,
        mut key: GroupKey,
        matched: Option<&EntityName>,
        client: &str,
        create: impl FnOnce() -> RateLimiter,
    ) -> Arc<RateLimiter> {
        if self.len >= 2 * LIMITERS_MAX && !self.groups.contains_key(&key) {
            key.user = None;
        }
        let group = self.groups.entry(key).or_default();
        let name: Option<Box<str>> = match matched {
            None => None,
            Some(EntityName::Exact(_)) => Some(client.into()),
            Some(EntityName::Default) => {
                let name: Option<Box<str>> = Some(client[..client.floor_char_boundary(CLIENT_ID_BYTES_MAX)].into());
                let has_space = group.len() < CLIENTS_PER_GROUP_MAX && self.len < LIMITERS_MAX;
                if has_space || group.contains_key(&name) { name } else { None }
            }
        };
        self.len += usize::from(!group.contains_key(&name));
        group.entry(name).or_insert_with(|| Arc::new(create())).clone()
    }
}

/// Hands out the quotas of one node. All shards share one instance.
pub struct QuotaManager {
    window: QuotaWindow,
    metrics: QuotaMetrics,
    table: Mutex<LimiterTable>,
}

impl QuotaManager {
    pub fn new(window: QuotaWindow, metrics: QuotaMetrics) -> Self {
        Self { window, metrics, table: Mutex::default() }
    }

    /// Returns the windows from which the manager derives the size of bursts.
    pub fn window(&self) -> QuotaWindow {
        self.window
    }

    /// Returns a client's quota of one kind, or `None` if it is unlimited.
    pub fn client_quota(
        &self,
        quotas: &ClientQuotas,
        kind: QuotaKind,
        principal: &Principal,
        client_id: &str,
        now: Duration,
    ) -> Option<Quota> {
        let rule = QuotaRule::for_client(quotas, kind, principal.name(), client_id)?;
        Some(self.quota(kind, &rule, principal.name(), client_id, now))
    }

    /// Returns the connection rate quota of an address in canonical form, or `None` if it is unlimited.
    pub fn address_quota(&self, quotas: &ClientQuotas, address: IpAddr, now: Duration) -> Option<Quota> {
        let rule = QuotaRule::for_address(quotas, address)?;
        Some(self.quota(QuotaKind::ConnectionRate, &rule, "", &address.to_string(), now))
    }

    fn quota(&self, kind: QuotaKind, rule: &QuotaRule, user: &str, client: &str, now: Duration) -> Quota {
        let user = rule.is_per_user.then_some(user);
        let key = GroupKey { kind, limit_bits: rule.limit.to_bits(), user: user.map(Box::from) };
        let rate = if kind == QuotaKind::RequestTime { rule.limit * MICROS_PER_PERCENT } else { rule.limit };
        let create = || RateLimiter::with_fractional_rate(rate, self.burst(kind));
        let limiter = {
            let mut table = self.table.lock().unwrap_or_else(PoisonError::into_inner);
            table.maybe_expire(now);
            table.get_or_insert(key, rule.client.as_ref(), client, create)
        };
        let client = rule.client.as_ref().map(|name| if *name == EntityName::Default { DEFAULT_LABEL } else { client });
        let user = label_value(user.map(str::as_bytes));
        let client = label_value(client.map(str::as_bytes));
        let labels: [&str; 3] = [kind.key(), &user, &client];
        let QuotaMetrics { usage, throttle_time } = &self.metrics;
        Quota { limiter, usage: usage.with(&labels), throttle_time: throttle_time.with(&labels) }
    }

    /// Returns for how long unused quota accumulates. Kafka allows ten windows of traffic at once. Half a window keeps
    /// even a run of ten seconds close to the quota.
    fn burst(&self, kind: QuotaKind) -> Duration {
        match kind {
            QuotaKind::Produce | QuotaKind::Fetch | QuotaKind::RequestTime | QuotaKind::RemoteFetch => {
                self.window.size / 2
            }
            QuotaKind::ControllerMutations => self.window.total(),
            QuotaKind::ConnectionRate => self.window.complete(),
        }
    }

    #[cfg(test)]
    pub(super) fn limiter_count(&self) -> usize {
        self.table.lock().unwrap().len
    }
}
