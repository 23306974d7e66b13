//! The quotas of a connection's client, and the time until which the connection is muted.

use std::cell::{Cell, RefCell};
use std::rc::Rc;
use std::sync::Arc;
use std::time::Duration;

use sakia_io::{Instant, now, sleep_until};
use sakia_metadata::client_quota::{ClientQuotas, QuotaKind};
use sakia_network::connection::Request;
use sakia_replica::partition::messages::RemoteClient;
use sakia_replica::replica_manager::ReplicaManager;
use sakia_security::Principal;
use sakia_security::quota::{Quota, QuotaManager};

/// How often a muted connection checks whether its client's quotas have changed.
const CHANGE_CHECK_INTERVAL: Duration = Duration::from_millis(250);

pub(crate) struct ClientQuotaSet {
    principal: Rc<Principal>,
    client_id: Option<Rc<str>>,
    /// The quotas in the metadata from which these were resolved.
    source: Arc<ClientQuotas>,
    pub(super) produce: Option<Quota>,
    pub(super) fetch: Option<Quota>,
    pub(super) request_time: Option<Quota>,
    /// The controller charges this quota. A broker only mutes the connection.
    pub(super) mutations: Option<Quota>,
    pub(super) remote: Arc<RemoteClient>,
}

impl ClientQuotaSet {
    fn new(manager: &QuotaManager, source: &Arc<ClientQuotas>, principal: Rc<Principal>, id: Option<Rc<str>>) -> Self {
        let name = id.as_deref().unwrap_or_default();
        let at = now().as_duration();
        let quota = |kind| manager.client_quota(source, kind, &principal, name, at);
        Self {
            produce: quota(QuotaKind::Produce),
            fetch: quota(QuotaKind::Fetch),
            request_time: quota(QuotaKind::RequestTime),
            mutations: quota(QuotaKind::ControllerMutations),
            remote: Arc::new(RemoteClient::new(principal.as_str(), name, quota(QuotaKind::RemoteFetch))),
            source: source.clone(),
            principal,
            client_id: id,
        }
    }

    /// Returns the quotas that can mute a connection.
    fn muting(&self) -> [Option<&Quota>; 4] {
        [&self.produce, &self.fetch, &self.request_time, &self.mutations].map(Option::as_ref)
    }
}

/// Mutes a connection because of one quota.
struct Mute {
    until: Instant,
    /// The quota, and the client that has exceeded it. The mute ends early if that client no longer has that quota.
    quota: Quota,
    client: Rc<ClientQuotaSet>,
}

impl Mute {
    fn remaining(&self) -> Duration {
        let at = now();
        self.until.max(at) - at
    }
}

#[derive(Default)]
pub(crate) struct ConnectionThrottle {
    /// The quotas of the latest request that needed them.
    client: RefCell<Option<Rc<ClientQuotaSet>>>,
    /// The mute that ends last. Concurrent reasons to throttle therefore overlap instead of adding up.
    mute: RefCell<Option<Mute>>,
    /// The time of all mutes that [`Self::take_muted_time`] has not returned, including what remains of `mute`.
    muted_time: Cell<Duration>,
    /// The number of fetches in a row that were throttled.
    pub(super) throttled_fetches: Cell<u32>,
}

impl ConnectionThrottle {
    /// Returns the quotas of a request's client if any of them can throttle the connection.
    pub(crate) fn limited_client(
        &self,
        manager: &QuotaManager,
        replicas: &ReplicaManager,
        request: &Request,
    ) -> Option<Rc<ClientQuotaSet>> {
        if replicas.with_image(|image| image.client_quotas.is_empty()) {
            return None;
        }
        Some(self.client(manager, replicas, request)).filter(|client| client.muting().iter().any(Option::is_some))
    }

    /// Returns the client to which a request's reads from tiered storage are charged.
    pub(crate) fn remote_client(
        &self,
        manager: &QuotaManager,
        replicas: &ReplicaManager,
        request: &Request,
    ) -> Arc<RemoteClient> {
        self.client(manager, replicas, request).remote.clone()
    }

    /// Returns the cached quotas, unless the client ID, the principal or the quotas in the metadata have changed.
    fn client(&self, manager: &QuotaManager, replicas: &ReplicaManager, request: &Request) -> Rc<ClientQuotaSet> {
        replicas.with_image(|image| {
            let quotas = &image.client_quotas;
            let mut cached = self.client.borrow_mut();
            let is_current = |client: &&Rc<ClientQuotaSet>| {
                Arc::ptr_eq(&client.source, quotas)
                    && client.principal == request.principal
                    && client.client_id == request.client_id
            };
            if let Some(client) = cached.as_ref().filter(is_current) {
                return client.clone();
            }
            let client = ClientQuotaSet::new(manager, quotas, request.principal.clone(), request.client_id.clone());
            cached.insert(Rc::new(client)).clone()
        })
    }

    /// Mutes the connection for `time` from now, and returns when that time ends.
    pub(super) fn mute(&self, client: &Rc<ClientQuotaSet>, quota: &Quota, time: Duration) -> Option<Instant> {
        if time.is_zero() {
            return None;
        }
        let at = now();
        let mut mute = self.mute.borrow_mut();
        let until = at + time;
        let muted_until = mute.as_ref().map_or(at, |mute| mute.until.max(at));
        if until > muted_until {
            quota.count_throttle(until - muted_until);
            self.muted_time.update(|time| time + (until - muted_until));
            *mute = Some(Mute { until, quota: quota.clone(), client: client.clone() });
        }
        Some(until)
    }

    /// Returns for how long the connection has been muted since the previous call.
    pub(crate) fn take_muted_time(&self) -> Duration {
        let remaining = self.mute.borrow().as_ref().map_or(Duration::ZERO, Mute::remaining);
        self.muted_time.replace(remaining).saturating_sub(remaining)
    }

    pub(crate) fn is_muted(&self) -> bool {
        let mut mute = self.mute.borrow_mut();
        mute.take_if(|mute| mute.until <= now());
        mute.is_some()
    }

    /// Waits until the mute has ended, or the quota that caused it has been changed or removed.
    pub(crate) async fn wait_until_unmuted(&self, manager: &QuotaManager, replicas: &ReplicaManager) {
        loop {
            replicas.with_image(|image| self.revalidate_mute(manager, &image.client_quotas));
            let until = self.mute.borrow().as_ref().map(|mute| mute.until);
            let Some(until) = until.filter(|until| *until > now()) else { return };
            sleep_until(until.min(now() + CHANGE_CHECK_INTERVAL)).await;
        }
    }

    fn revalidate_mute(&self, manager: &QuotaManager, quotas: &Arc<ClientQuotas>) {
        let mut slot = self.mute.borrow_mut();
        let Some(mute) = slot.take_if(|mute| !Arc::ptr_eq(&mute.client.source, quotas)) else { return };
        let client = ClientQuotaSet::new(manager, quotas, mute.client.principal.clone(), mute.client.client_id.clone());
        let is_same = |quota: &Quota| std::ptr::eq(quota.limiter(), mute.quota.limiter());
        if client.muting().into_iter().flatten().any(is_same) {
            *slot = Some(Mute { client: Rc::new(client), ..mute });
        } else {
            self.muted_time.update(|time| time.saturating_sub(mute.remaining()));
        }
    }
}
