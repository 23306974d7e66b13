//! Checks that one object store belongs to the cluster and accepts this broker's writes.
//!
//! A store is checked at startup, after a failed request, when another broker reports a failure or the store's zone
//! loses its brokers, and then every second until it passes. Otherwise it is checked once an hour, and that check is
//! followed by a renewal of the ownership marker and a new reading of the bucket's settings.

use std::collections::BTreeMap;
use std::pin::pin;
use std::rc::Rc;
use std::time::Duration;

use bytes::Bytes;
use sakia_io::sync::select::{Either, either};
use sakia_io::{Task, TaskPriority, now, sleep, spawn};
use sakia_metadata::impairment::Impairments;
use sakia_metadata::store_claim::StoreClaim;
use sakia_protocol::ids::{BrokerEpoch, BrokerId, Uuid};
use sakia_remote::key::normalize_prefix;
use sakia_remote::owner::{MARKER_CONTENTS, marker_key, marker_name};
use sakia_remote::request::{CreateOnly, Put};
use sakia_remote::{ObjectKey, StoreError};
use sakia_store::ownership::renew_marker;
use sakia_store::renewal::{RENEWAL_INTERVAL, RenewalTimer};
use tracing::{debug, warn};

use super::handle::Ownership;
use super::problem_log::{Problem, ProblemLog};
use super::request::request;
use super::{MonitoredStore, POLL_INTERVAL, RECHECK_INTERVAL, STALL_TIMEOUT, STARTUP_POLL_INTERVAL};
use crate::cluster::context::ClusterContext;
use crate::cluster::lifecycle::BrokerLifecycle;

/// The time from the broker's start to its first renewal of the marker, whose age it does not know.
const FIRST_RENEWAL_DELAY: Duration = Duration::from_mins(10);

/// What the cluster metadata says about the store.
#[derive(Clone, PartialEq, Eq)]
enum Expectation {
    /// The broker has no metadata yet.
    Unknown,
    /// No broker has claimed the store, and this registration may do so.
    Unclaimed(BrokerEpoch),
    Claimed(StoreClaim),
}

pub(super) struct StoreChecker {
    store: Rc<MonitoredStore>,
    context: Rc<ClusterContext>,
    lifecycle: Rc<BrokerLifecycle>,
    log: ProblemLog,
    /// The marker that this broker has written and proposed, until the store is claimed.
    proposed: Option<ObjectKey>,
    /// The impairments of the other brokers at the last poll.
    peers: BTreeMap<BrokerId, Impairments>,
    /// Whether the store's zone had no active broker at the last poll.
    was_zone_down: bool,
    renewal: RenewalTimer,
    /// The latest task of [`Self::maybe_refresh`].
    refresh: Option<Task<()>>,
}

impl StoreChecker {
    pub(super) fn new(store: Rc<MonitoredStore>, context: Rc<ClusterContext>, lifecycle: Rc<BrokerLifecycle>) -> Self {
        Self {
            log: ProblemLog::new(store.clone()),
            store,
            context,
            lifecycle,
            proposed: None,
            peers: BTreeMap::new(),
            was_zone_down: true,
            renewal: RenewalTimer::new(FIRST_RENEWAL_DELAY),
            refresh: None,
        }
    }

    pub(super) async fn run(mut self) {
        let store = self.store.clone();
        let mut needs_probe = true;
        let mut reported = None;
        loop {
            let expectation = self.expectation();
            let started_at = now();
            let problem = {
                let mut check = pin!(self.check(&expectation, needs_probe));
                match either(check.as_mut(), sleep(STALL_TIMEOUT)).await {
                    Either::Left(result) => result.err(),
                    Either::Right(()) => {
                        store.handle.update(|status| status.is_failing = true);
                        check.await.err()
                    }
                }
            };
            store.handle.update(|status| status.is_failing = matches!(problem, Some(Problem::Unavailable(_))));
            self.log.update(problem.as_ref(), reported.take());
            needs_probe = problem.is_some();
            if let (Expectation::Claimed(claim), None) = (&expectation, &problem) {
                self.maybe_refresh(claim);
            }
            loop {
                let is_waiting = matches!(expectation, Expectation::Unknown | Expectation::Unclaimed(_));
                sleep(if is_waiting && !needs_probe { STARTUP_POLL_INTERVAL } else { POLL_INTERVAL }).await;
                reported = store.handle.take_failure().or(reported);
                needs_probe |= self.has_peer_failed() || reported.is_some();
                needs_probe |= self.has_zone_failed();
                let is_needed = needs_probe || (!is_waiting && self.renewal.is_due());
                if self.expectation() != expectation || (is_needed && now() - started_at >= RECHECK_INTERVAL) {
                    break;
                }
            }
        }
    }

    /// Renews the marker if that is due, and reads the bucket's settings then and after the first check.
    ///
    /// A failure does not impair the broker, and is retried at the next renewal. It may only mean that the store limits
    /// the writes to one key, which all brokers renew.
    fn maybe_refresh(&mut self, claim: &StoreClaim) {
        let is_renewal_due = self.renewal.is_due();
        if is_renewal_due {
            self.renewal.restart(RENEWAL_INTERVAL);
        } else if self.refresh.is_some() {
            return;
        }
        let store = self.store.clone();
        let key = marker_key(&store.prefix, &self.marker(claim.incarnation, claim.broker_epoch));
        self.refresh = Some(spawn(TaskPriority::Background, async move {
            let url = store.handle.url();
            if is_renewal_due && store.handle.is_owned() {
                match renew_marker(&*store.client, &key).await {
                    Ok(()) => {}
                    Err(error @ StoreError::Rejected { .. }) => warn!(
                        url, %error,
                        "failed to renew the ownership marker, so a lifecycle rule could delete it; allow this broker \
                         to list and overwrite objects"
                    ),
                    Err(error) => debug!(url, %error, "failed to renew the ownership marker; retrying later"),
                }
            }
            match request(|| store.client.settings()).await {
                Ok(settings) => store.handle.update(|status| status.settings = settings),
                Err(error) => debug!(url, %error, "failed to read the settings of a bucket; retrying later"),
            }
        }));
    }

    fn expectation(&self) -> Expectation {
        let image = self.context.image.borrow();
        if let Some(claim) = image.stores.get(&self.store.id) {
            return Expectation::Claimed(claim.clone());
        }
        match self.context.broker_epoch().filter(|epoch| image.index.get() >= epoch.get()) {
            None => Expectation::Unknown,
            Some(epoch) => Expectation::Unclaimed(epoch),
        }
    }

    /// Returns whether another broker has reported a new failure since the last call. An idle broker must find out
    /// whether it is affected too, before the controller makes it a successor.
    fn has_peer_failed(&mut self) -> bool {
        let mut peers = self.context.image.borrow().impairments.clone();
        peers.remove(&self.context.broker_id());
        let has_failed = peers.iter().any(|(broker, impairments)| self.peers.get(broker) != Some(impairments));
        self.peers = peers;
        has_failed
    }

    /// Returns whether the store's zone has lost its last active broker since the last call. An idle broker may have to
    /// take over from there, and must first find out whether its bucket was lost too.
    fn has_zone_failed(&mut self) -> bool {
        let is_down = self.store.is_zone_down(&self.context.image.borrow());
        !std::mem::replace(&mut self.was_zone_down, is_down) && is_down
    }

    async fn check(&mut self, expectation: &Expectation, needs_probe: bool) -> Result<(), Problem> {
        let result = self.check_ownership(expectation).await;
        let ownership = match &result {
            Ok(ownership) => *ownership,
            Err(Problem::Unavailable(_)) => Ownership::Unknown,
            Err(Problem::NoMarker { .. }) => Ownership::Foreign,
        };
        if ownership != Ownership::Unknown {
            self.store.handle.update(|status| status.location = ownership);
        }
        result?;
        if needs_probe {
            let broker = self.context.broker_id();
            let key = ObjectKey::new(&format!("{}probe/broker-{broker}", normalize_prefix(&self.store.prefix)));
            self.put(&key).await?;
            self.delete_later(key);
        }
        Ok(())
    }

    async fn check_ownership(&mut self, expectation: &Expectation) -> Result<Ownership, Problem> {
        match expectation {
            Expectation::Unknown => Ok(Ownership::Unknown),
            Expectation::Unclaimed(epoch) => {
                let incarnation = self.context.image.borrow().incarnation;
                let key = marker_key(&self.store.prefix, &self.marker(incarnation, *epoch));
                self.put(&key).await?;
                self.proposed = Some(key);
                self.lifecycle.claim_store(self.store.id, *epoch, self.store.handle.url());
                Ok(Ownership::Unknown)
            }
            Expectation::Claimed(claim) => {
                let marker = self.marker(claim.incarnation, claim.broker_epoch);
                let key = marker_key(&self.store.prefix, &marker);
                if let Some(superseded) = self.proposed.take().filter(|proposed| *proposed != key) {
                    self.delete_later(superseded);
                }
                if self.store.has_marker(&self.context).await? {
                    Ok(Ownership::Owned)
                } else {
                    Err(Problem::NoMarker { marker, claimed_url: claim.url.clone() })
                }
            }
        }
    }

    fn marker(&self, incarnation: Uuid, broker_epoch: BrokerEpoch) -> String {
        marker_name(&self.context.image.borrow().cluster_id, incarnation, &self.store.id.name(), broker_epoch)
    }

    async fn put(&self, key: &ObjectKey) -> Result<(), StoreError> {
        let put =
            Put { key: key.clone(), parts: vec![Bytes::from_static(MARKER_CONTENTS)], create_only: CreateOnly::No };
        request(|| self.store.client.put(put.clone())).await
    }

    /// Deletes an object that does no harm if it remains.
    fn delete_later(&self, key: ObjectKey) {
        let deletion = self.store.client.delete(vec![key]);
        spawn(TaskPriority::Background, async move { drop(deletion.await) }).detach();
    }
}
