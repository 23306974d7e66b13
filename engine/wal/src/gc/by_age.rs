//! Deletes the objects of plain WAL streams after `remote.wal.retention.ms` (R22).
//!
//! With `remote.wal.ack=replica` an object is never the only copy of its records, and a follower that needs a deleted
//! object falls back to direct replication. The keys of the open stream are known without listing the bucket. Orphaned
//! objects, which come from earlier registrations or from inactive brokers (R23), are found by an occasional listing.

use std::rc::Rc;
use std::time::Duration;

use sakia_io::{Backoff, sleep};
use sakia_remote::ObjectKey;
use sakia_remote::wal::gc::Deletion;
use sakia_store::label::modified_ms;

use super::{GcError, WalGc};
use crate::combiner::bucket::Bucket;
use crate::combiner::plain_stream::monotonic_ms;

/// The interval between checks for expired objects. It is a small fraction of any sensible retention time.
const CHECK_INTERVAL: Duration = Duration::from_millis(500);

/// The longest interval while deletes fail, which they may do until an operator grants the permission.
const RETRY_BACKOFF_MAX: Duration = Duration::from_secs(10);

/// The number of checks between two searches for orphaned objects. They are rare because LIST requests cost money.
const CHECKS_PER_LISTING: u32 = 1200;

impl WalGc {
    pub(super) async fn run_expiration_loop(self: Rc<Self>) {
        let mut checks: u32 = 0;
        let mut backoff = Backoff::new(CHECK_INTERVAL, RETRY_BACKOFF_MAX);
        // For each bucket, the key after which an unfinished listing continues.
        let mut cursors: Vec<Option<ObjectKey>> = vec![None; self.context.buckets.len()];
        loop {
            sleep(backoff.next_delay()).await;
            match self.delete_expired().await {
                Ok(()) => backoff.reset(),
                Err(error) => self.log_failure(&error),
            }
            for (bucket, cursor) in self.context.buckets.iter().zip(&mut cursors) {
                if (checks.is_multiple_of(CHECKS_PER_LISTING) || cursor.is_some()) && !bucket.handle.is_foreign() {
                    match self.delete_orphans(bucket, cursor.take()).await {
                        Ok(next) => *cursor = next,
                        Err(error) => self.log_failure(&error),
                    }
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

    /// Deletes the expired orphans on one page of the listing. Returns the key after which the listing continues, or
    /// `None` if it is finished.
    async fn delete_orphans(&self, bucket: &Bucket, after: Option<ObjectKey>) -> Result<Option<ObjectKey>, GcError> {
        let active = &self.active_brokers;
        let prefix = self.plain.with_gc_planner(|_, planner| planner.orphan_scan_prefix(&active.borrow()));
        let Some(prefix) = prefix else { return Ok(None) };
        let page = bucket.gc_store.list(&prefix, after.as_ref()).await?;
        if page.objects.is_empty() {
            return Ok(None);
        }
        let Some(space) = self.context.space() else { return Ok(None) };
        let Some(now_ms) = modified_ms(&*bucket.gc_store, &space).await? else { return Ok(None) };
        let orphans =
            self.plain.with_gc_planner(|_, planner| planner.plan_orphan_deletion(&page, &active.borrow(), now_ms));
        let Some(orphans) = orphans else { return Ok(None) };
        if !orphans.keys.is_empty() {
            self.delete_keys(bucket, &orphans.keys).await?;
        }
        Ok(orphans.next_after)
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
