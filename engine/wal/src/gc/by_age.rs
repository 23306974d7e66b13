//! Deletes the objects of plain WAL streams after `remote.wal.retention.ms` (R22).
//!
//! With `remote.wal.ack=replica` an object is never the only copy of its records, and a follower that needs a deleted
//! object falls back to direct replication. The keys of the open stream are known without listing the bucket. Orphaned
//! objects, which come from earlier registrations or from inactive brokers (R23), are found by an occasional listing.

use std::rc::Rc;
use std::time::Duration;

use sakia_io::{Backoff, now, sleep};
use sakia_remote::ObjectKey;
use sakia_remote::wal::gc::Deletion;
use sakia_store::label::modified_ms;

use super::schedule::ListingSchedule;
use super::{GcError, WalGc};
use crate::combiner::bucket::Bucket;
use crate::combiner::plain_stream::monotonic_ms;

/// The interval between checks for expired objects. It is a small fraction of any sensible retention time.
const CHECK_INTERVAL: Duration = Duration::from_millis(500);

/// The longest interval while deletes fail, which they may do until an operator grants the permission.
const RETRY_BACKOFF_MAX: Duration = Duration::from_secs(10);

/// The fewest checks between two searches for orphaned objects. They are rare because LIST requests cost money.
const CHECKS_PER_LISTING: u32 = 1200;

/// The state of the search for orphaned objects in one bucket.
#[derive(Clone, Default)]
struct OrphanSearch {
    schedule: ListingSchedule,
    /// The key after which an unfinished listing continues.
    cursor: Option<ObjectKey>,
}

impl WalGc {
    pub(super) async fn run_expiration_loop(self: Rc<Self>) {
        let mut checks: u32 = 0;
        let mut backoff = Backoff::new(CHECK_INTERVAL, RETRY_BACKOFF_MAX);
        let mut searches = vec![OrphanSearch::default(); self.context.buckets.len()];
        loop {
            sleep(backoff.next_delay()).await;
            match self.delete_expired().await {
                Ok(()) => backoff.reset(),
                Err(error) => self.log_failure(&error),
            }
            for (bucket, search) in self.context.buckets.iter().zip(&mut searches) {
                let is_due = checks.is_multiple_of(CHECKS_PER_LISTING) && self.is_listing_due(&search.schedule);
                if (is_due || search.cursor.is_some())
                    && !bucket.handle.is_foreign()
                    && let Err(error) = self.delete_orphans(bucket, search).await
                {
                    self.log_failure(&error);
                }
            }
            checks = checks.wrapping_add(1);
        }
    }

    /// Deletes the expired objects of the open stream.
    async fn delete_expired(&self) -> Result<(), GcError> {
        while let Some((bucket, deletion)) = self.next_expired() {
            self.delete_keys(&bucket, &deletion.keys).await?;
            self.plain.with_gc_planner(|_, planner| planner.mark_deleted(&deletion));
        }
        Ok(())
    }

    fn next_expired(&self) -> Option<(Rc<Bucket>, Deletion)> {
        self.plain.with_gc_planner(|bucket, planner| Some((bucket.clone(), planner.next_expired(monotonic_ms())?)))?
    }

    /// Deletes the expired orphans on the next page of the listing. A failure ends the listing.
    async fn delete_orphans(&self, bucket: &Bucket, search: &mut OrphanSearch) -> Result<(), GcError> {
        let started_at = now().as_duration();
        let after = search.cursor.take();
        let active = &self.active_brokers;
        let prefix = self.plain.with_gc_planner(|_, planner| planner.orphan_scan_prefix(&active.borrow()));
        let Some(prefix) = prefix else { return Ok(()) };
        let page = bucket.gc_store.list(&prefix, after.as_ref()).await?;
        if page.objects.is_empty() {
            search.schedule.record(false, started_at);
            return Ok(());
        }
        let Some(space) = self.context.space() else { return Ok(()) };
        let Some(now_ms) = modified_ms(&*bucket.gc_store, &space).await? else { return Ok(()) };
        let orphans =
            self.plain.with_gc_planner(|_, planner| planner.plan_orphan_deletion(&page, &active.borrow(), now_ms));
        let Some(orphans) = orphans else { return Ok(()) };
        search.schedule.record(orphans.has_orphans, started_at);
        if !orphans.keys.is_empty() {
            self.delete_keys(bucket, &orphans.keys).await?;
        }
        search.cursor = orphans.next_after;
        Ok(())
    }

    /// Deletes objects and reports them to the metadata topic. Keys whose upload failed are reported too; a reader of
    /// the topic can tell them apart, because they have no creation record.
    async fn delete_keys(&self, bucket: &Bucket, keys: &[ObjectKey]) -> Result<(), GcError> {
        bucket.gc_store.delete(keys.to_vec()).await?;
        if let Some(space) = self.context.space() {
            self.report_deleted(bucket, keys.iter().filter_map(|key| space.parse_wal_object(key)));
        }
        Ok(())
    }
}
