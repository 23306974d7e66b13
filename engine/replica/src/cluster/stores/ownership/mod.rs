//! Ensures that only one history of the cluster changes a store, even if its volumes were copied or rolled back, or it
//! was restored elsewhere.
//!
//! One [`OwnershipKeeper`] per store compares the store's ownership log with the metadata (`verdict`), and the
//! shards and the combiner reach the store through a [`FencedStore`]. The broker that has written the latest record is
//! the *watcher*: it responds to challenges, and records changes of the metadata so that an older copy is recognized.
//!
//! See docs/design/ownership.md.

mod fenced_store;
mod verdict;

use std::pin::pin;
use std::rc::Rc;
use std::time::Duration;

pub use fenced_store::FencedStore;
use sakia_io::sync::select::{Either, either};
use sakia_io::{Instant, RateLimiter, now, sleep, timeout};
use sakia_metadata::impairment::Impairments;
use sakia_remote::StoreError;
use sakia_remote::owner::record::{HistoryPoint, Owner, OwnershipRecord, Watcher, takeover_token};
use sakia_store::ownership::log::{CHECK_INTERVAL, ChallengeOutcome, LatestRecord, OwnershipLog};
use sakia_store::renewal::{RENEWAL_INTERVAL, RenewalTimer};
use tracing::{error, info};
use verdict::{LocalHistory, Verdict, decide};

use super::handle::Ownership;
use super::request::request;
use super::{MonitoredStore, POLL_INTERVAL, RECHECK_INTERVAL, STALL_TIMEOUT, STARTUP_POLL_INTERVAL};
use crate::cluster::context::{ClusterContext, METADATA_POLL_INTERVAL};
use crate::cluster::lifecycle::BrokerLifecycle;
use crate::cluster::producer_ids::allocate_block;

/// The watcher records this many metadata changes at once, and further ones at the [`CHECK_INTERVAL`].
const CHANGE_BURST: u32 = 20;

/// The interval at which the keeper looks for work while it owns the store. A deletion may wait this long for a check.
const OWNER_POLL_INTERVAL: Duration = Duration::from_millis(50);
const _: () = assert!(OWNER_POLL_INTERVAL.as_millis() <= POLL_INTERVAL.as_millis());

/// How long a broker waits to apply a metadata entry that it has caused.
const APPLY_TIMEOUT: Duration = Duration::from_secs(2);

pub(super) struct OwnershipKeeper {
    store: Rc<MonitoredStore>,
    context: Rc<ClusterContext>,
    lifecycle: Rc<BrokerLifecycle>,
    log: OwnershipLog,
    /// The latest record at the last check.
    latest: Option<LatestRecord>,
    checked_at: Instant,
    change_limiter: RateLimiter,
    renewal: RenewalTimer,
}

impl OwnershipKeeper {
    /// Runs until the task is dropped.
    pub(super) async fn run(store: Rc<MonitoredStore>, context: Rc<ClusterContext>, lifecycle: Rc<BrokerLifecycle>) {
        wait_for_marker(&store).await;
        let log = OwnershipLog::new(
            store.client.clone(),
            &store.prefix,
            &context.image.borrow().cluster_id,
            &store.id.name(),
        );
        let mut keeper = Self {
            store,
            context,
            lifecycle,
            log,
            latest: None,
            checked_at: now(),
            change_limiter: RateLimiter::with_interval(CHECK_INTERVAL, CHANGE_BURST),
            renewal: RenewalTimer::new(RENEWAL_INTERVAL),
        };
        loop {
            let result = keeper.check().await;
            keeper.store.handle.update(|status| status.is_log_failing = result.is_err());
            if let Err(error) = &result {
                keeper.latest = None;
                keeper.store.handle.report_failure(error);
            }
            if result == Ok(true) {
                sleep(OWNER_POLL_INTERVAL).await;
                while !keeper.is_check_due() {
                    sleep(OWNER_POLL_INTERVAL).await;
                }
            } else if keeper.ownership() == Ownership::Foreign {
                sleep(CHECK_INTERVAL).await;
            } else {
                sleep(RECHECK_INTERVAL).await;
            }
            wait_for_marker(&keeper.store).await;
        }
    }

    fn is_check_due(&self) -> bool {
        let is_watch_due = || self.is_watcher() && now() - self.checked_at >= CHECK_INTERVAL;
        self.store.handle.is_confirmation_awaited() || is_watch_due() || self.is_record_outdated()
    }

    /// Reads the log, and extends it if necessary. Returns whether that has confirmed the ownership.
    async fn check(&mut self) -> Result<bool, StoreError> {
        self.checked_at = now();
        if self.context.timeline().is_none() {
            // A controller that keeps no timelines is active during a rolling upgrade from its release.
            return Ok(self.ownership() != Ownership::Foreign && self.confirm());
        }
        self.refresh().await?;
        let mut is_caught_up = false;
        loop {
            let Some(latest) = self.latest.clone() else {
                // The store may have been emptied. Only an operator decides that the cluster continues in it.
                if !self.store.has_marker(&self.context).await? {
                    return Err(StoreError::NotFound);
                }
                if self.append().await?.is_none() {
                    return Ok(false);
                }
                continue;
            };
            let verdict = self.verdict(&latest.record.owner);
            let is_ours = matches!(verdict, Verdict::Owned | Verdict::Inherited);
            let may_append = match verdict {
                // The new entry is in no copy of this history, so the response shuts a challenger out for good.
                _ if is_ours && latest.record.is_challenged => self.commit_entry().await,
                Verdict::Owned if !self.is_record_outdated() => return Ok(self.confirm()),
                Verdict::Owned | Verdict::Inherited => true,
                Verdict::Contested => {
                    if !self.challenge(latest).await? {
                        continue;
                    }
                    true
                }
                Verdict::NeedsNewIncarnation => {
                    self.lifecycle.request_new_incarnation();
                    false
                }
                Verdict::Diverged if !is_caught_up && self.ownership() != Ownership::Foreign => {
                    is_caught_up = self.commit_entry().await;
                    if is_caught_up {
                        continue;
                    }
                    false
                }
                Verdict::Diverged | Verdict::Foreign => {
                    self.give_up();
                    false
                }
            };
            let appended = if may_append { self.append().await? } else { None };
            let Some(record) = appended else { return Ok(false) };
            if self.latest.as_ref().is_some_and(|latest| latest.record == record) {
                return Ok(self.confirm());
            }
            is_caught_up = false;
        }
    }

    async fn refresh(&mut self) -> Result<(), StoreError> {
        if let Some(latest) = &self.latest {
            let mut checking = pin!(request(async || self.log.is_current(latest).await));
            let is_current = match either(checking.as_mut(), sleep(STALL_TIMEOUT)).await {
                Either::Left(result) => result?,
                Either::Right(()) => {
                    // If the checker cannot reach the store either, another broker becomes the watcher.
                    self.store.handle.report_failure(&StoreError::timeout(STALL_TIMEOUT));
                    checking.await?
                }
            };
            if is_current {
                return Ok(());
            }
        }
        self.latest = request(async || self.log.read().await).await?;
        Ok(())
    }

    /// Returns whether the owner has stayed silent.
    async fn challenge(&mut self, latest: LatestRecord) -> Result<bool, StoreError> {
        info!(url = self.store.handle.url(), "waiting to see whether another copy of this cluster is using the store");
        match self.log.challenge(latest).await? {
            ChallengeOutcome::Vacant(latest) => {
                self.latest = Some(latest);
                Ok(true)
            }
            ChallengeOutcome::Superseded => self.refresh().await.map(|()| false),
        }
    }

    /// Tries to append this broker's position, and returns that record. Returns `None` while the broker registers again.
    async fn append(&mut self) -> Result<Option<OwnershipRecord>, StoreError> {
        let Some((point, watcher)) = self.position().zip(self.registration()) else { return Ok(None) };
        let record = OwnershipRecord::new(Owner::History(point, watcher));
        self.checked_at = now();
        self.latest = Some(request(async || self.log.append(self.latest.as_ref(), record).await).await?);
        self.change_limiter.record(1, now().as_duration());
        self.renewal.restart(RENEWAL_INTERVAL);
        Ok(Some(record))
    }

    /// Has the controller commit an entry, and returns whether this broker has applied it.
    ///
    /// Any entry will do, and an unused block of producer IDs has no other effect.
    async fn commit_entry(&self) -> bool {
        let Some(block) = allocate_block(&self.context).await else { return false };
        let applied = async {
            while self.context.image.borrow().next_producer_id < block.end {
                sleep(METADATA_POLL_INTERVAL).await;
            }
        };
        timeout(APPLY_TIMEOUT, applied).await.is_ok()
    }

    fn confirm(&self) -> bool {
        if self.ownership() == Ownership::Foreign {
            info!(url = self.store.handle.url(), "this cluster owns {} now", self.store.id);
        }
        self.store.handle.confirm_ownership();
        true
    }

    fn give_up(&self) {
        let Some(point) = self.position().filter(|_| self.ownership() != Ownership::Foreign) else { return };
        self.store.handle.update(|status| status.history = Ownership::Foreign);
        let id = self.store.id;
        let url = self.store.handle.url();
        let token = takeover_token(&self.context.image.borrow().cluster_id, &id.name(), point);
        error!(
            url,
            "{id} belongs to another history of this cluster, so this broker neither writes nor deletes there. These \
             volumes are a copy or were rolled back, or the cluster was restored elsewhere. Give a copy its own {}. \
             To continue from these volumes and give up the other history, run `sakia store claim '{url}' {token}`; \
             see docs/operations/buckets.md",
            id.config_key()
        );
    }

    fn ownership(&self) -> Ownership {
        self.store.handle.status().history
    }

    fn verdict(&self, owner: &Owner) -> Verdict {
        let image = self.context.image.borrow();
        let local = LocalHistory {
            incarnation: image.incarnation,
            timelines: &self.context.timelines.borrow(),
            restore_id: image.restore.map(|restore| restore.id),
            is_owner: self.ownership() == Ownership::Owned,
        };
        decide(owner, &local, |writer| {
            writer.broker == self.context.broker_id() && self.lifecycle.has_succeeded(writer.broker_epoch)
        })
    }

    fn position(&self) -> Option<HistoryPoint> {
        let image = self.context.image.borrow();
        Some(HistoryPoint { incarnation: image.incarnation, timeline: self.context.timeline()?, index: image.index })
    }

    fn registration(&self) -> Option<Watcher> {
        Some(Watcher { broker: self.context.broker_id(), broker_epoch: self.context.broker_epoch()? })
    }

    fn recorded(&self) -> Option<(HistoryPoint, Watcher)> {
        let Owner::History(point, watcher) = self.latest.as_ref()?.record.owner else { return None };
        Some((point, watcher))
    }

    fn is_watcher(&self) -> bool {
        self.recorded().is_some_and(|(_, watcher)| Some(watcher) == self.registration())
    }

    /// Returns whether this broker should replace the record of its own history.
    fn is_record_outdated(&self) -> bool {
        let Some((own, registration)) = self.position().zip(self.registration()) else { return false };
        let Some((recorded, watcher)) = self.recorded() else { return true };
        if own.index < recorded.index {
            return false;
        }
        if (own.incarnation, own.timeline) != (recorded.incarnation, recorded.timeline) {
            return true;
        }
        if watcher != registration {
            return !self.can_watch(watcher) && self.can_watch(registration);
        }
        let has_changed = self.context.last_change_index.get() > Some(recorded.index);
        self.renewal.is_due() || (has_changed && self.change_limiter.is_ready(now().as_duration()))
    }

    fn can_watch(&self, Watcher { broker, broker_epoch }: Watcher) -> bool {
        let image = self.context.image.borrow();
        image.broker_at(broker, broker_epoch).is_some_and(|broker| broker.is_active())
            && !image.impairments_of(broker).intersects(Impairments::of_store(self.store.id))
    }
}

/// Waits until the location is known to be the one that the cluster has claimed.
async fn wait_for_marker(store: &MonitoredStore) {
    while store.handle.status().location != Ownership::Owned {
        sleep(if store.handle.is_unusable() { POLL_INTERVAL } else { STARTUP_POLL_INTERVAL }).await;
    }
}
