//! Deletion of combined objects by age (R22, `replica` mode: an object is never the only copy).
//!
//! Path: age marks of the running stream → delete requests; then, page by page, what older registrations of this broker
//! left, and at one broker what those left that are gone (R23). What was deleted is told to the metadata topic (R24). A late reader gets bytes from its leader.

use std::fmt::Display;
use std::rc::Rc;
use std::time::Duration;

use sakia_io::{now, sleep};
use sakia_remote::garbage::Deletion;
use sakia_remote::key::StreamId;
use sakia_remote::store::label::written_ms;
use sakia_remote::{ObjectKey, StoreError};
use tracing::warn;

use crate::remote_wal::combiner::bucket::Bucket;
use crate::remote_wal::combiner::{Combiner, Matter};
use crate::remote_wal::messages::{Announced, Announcement};

/// How often the age marks are looked at; a small part of any sensible retention.
const LOOK: Duration = Duration::from_millis(500);

/// The same while nothing can be deleted: that may be so until somebody gives the right to, and doubles up to here.
const LOOK_MAX: Duration = Duration::from_secs(10);

/// Looks between two listings of what is left over: each listing is billed.
const LOOKS_PER_LISTING: u32 = 1200;

/// The clock by which a broker's own objects grow old: nobody sets it.
pub(crate) fn passed_ms() -> i64 {
    i64::try_from(now().as_duration().as_millis()).expect("no machine runs for so long")
}

impl Combiner {
    /// Deletes what is old, for ever.
    pub(crate) async fn sweep(self: Rc<Self>) {
        let mut looks: u32 = 0;
        let mut pause = LOOK;
        // Where the listing of each bucket goes on.
        let mut afters: Vec<Option<ObjectKey>> = vec![None; self.buckets.len()];
        loop {
            sleep(pause).await;
            pause = match self.sweep_own().await {
                Ok(()) => LOOK,
                Err(error) => {
                    self.tell_old_stay(&error);
                    (pause * 2).min(LOOK_MAX)
                }
            };
            for (bucket, after) in self.buckets.iter().zip(&mut afters) {
                if looks.is_multiple_of(LOOKS_PER_LISTING) || after.is_some() {
                    *after = self.sweep_leftovers(bucket, after.take()).await;
                }
            }
            looks = looks.wrapping_add(1);
        }
    }

    async fn sweep_own(&self) -> Result<(), StoreError> {
        while let Some((bucket, deletion)) = self.due() {
            bucket.sweep.delete(deletion.keys.clone()).await?;
            self.announce_swept(&bucket, &deletion.keys);
            if let Some(open) = self.open.borrow_mut().as_mut() {
                open.garbage.deleted(&deletion);
            }
        }
        Ok(())
    }

    fn due(&self) -> Option<(Rc<Bucket>, Deletion)> {
        let open = self.open.borrow();
        let open = open.as_ref()?;
        Some((open.bucket.clone(), open.garbage.due(passed_ms())?))
    }

    /// One page of a listing; gives the name after which to go on.
    async fn sweep_leftovers(&self, bucket: &Bucket, after: Option<ObjectKey>) -> Option<ObjectKey> {
        let prefix = self.open.borrow().as_ref()?.garbage.sweep_prefix(&self.active.borrow());
        let page = match bucket.sweep.list(&prefix, after.as_ref()).await {
            Ok(page) => page,
            Err(error) => {
                self.tell_old_stay(&error);
                return None;
            }
        };
        if page.objects.is_empty() {
            return None;
        }
        let now_ms = match written_ms(&*bucket.sweep, &self.space()?).await {
            Ok(written) => written?,
            Err(error) => {
                self.tell_old_stay(&error);
                return None;
            }
        };
        let sweep = self.open.borrow().as_ref()?.garbage.sweep(&page, &self.active.borrow(), now_ms);
        if !sweep.keys.is_empty() {
            if let Err(error) = bucket.sweep.delete(sweep.keys.clone()).await {
                self.tell_old_stay(&error);
                return None;
            }
            self.announce_swept(bucket, &sweep.keys);
        }
        sweep.next_after
    }

    /// Whoever withdraws the right to delete pays for every object until somebody reads this.
    pub(crate) fn tell_old_stay(&self, why: &dyn Display) {
        if let Some(times) = self.quiet.more(Matter::Old, 1, now().as_duration()) {
            warn!(times, "old objects could not be deleted, trying again later: {why}");
        }
    }

    /// Names between two that were written may never have been: whoever reads the topic knows which were.
    fn announce_swept(&self, bucket: &Bucket, keys: &[ObjectKey]) {
        let Some(space) = self.space() else { return };
        self.announce_deleted(bucket, keys.iter().filter_map(|key| space.parse_wal_object(key)));
    }

    /// Tells the metadata topic that objects are gone, each by its stream and sequence.
    pub(crate) fn announce_deleted(&self, bucket: &Bucket, objects: impl Iterator<Item = (StreamId, u64)>) {
        let objects = objects.map(|(stream, sequence)| {
            let (bucket, broker_epoch) = (bucket.number, stream.broker_epoch);
            Announcement { bucket, broker_epoch, sequence, what: Announced::Deleted }
        });
        self.tell_metadata_topic(objects.collect());
    }
}
