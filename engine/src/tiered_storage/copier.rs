//! What a leader does with closed segments: copies them to the slow store, and deletes there what is old (KIP-405).
//!
//! Path: the shard's clock → `begin_tiering` → segment by segment: the event that a copy begins, its parts, its contents, a look at what
//! stands there, the event that it is finished. Then the log starts higher where retention says so, and what lies below is deleted: event,
//! objects, event.
//!
//! Invariant: a segment counts as copied only after everything of it stands in the store. The log's start moves before anything below it is
//! deleted, and it has moved for good.
//! Whatever fails is left as it is: the next look goes on, and ends what others left.

use std::collections::BTreeMap;
use std::rc::Rc;
use std::time::Duration;

use bytes::Bytes;
use sakia_io::{Class, blocking, now, random_bytes, sleep, spawn, wall_clock_ms};
use sakia_log::retention::{RetentionSettings, is_far_ahead};
use sakia_log::{AtLeastOne, ClosedSegment};
use sakia_protocol::batch::{ScanEnd, crc, headers, scan};
use sakia_protocol::ids::{LeaderEpoch, Offset, Uuid};
use sakia_remote::limits::TIER_PART_BYTES;
use sakia_remote::store::pages::{Pages, delete_all, list_all};
use sakia_remote::store::{CreateOnly, ListedObject, Put};
use sakia_remote::tier::{Contents, Copied, Part, SegmentChange, SegmentState, TierEvent, TierSegment};
use sakia_remote::{ObjectKey, StoreError};
use tracing::{info, warn};

use crate::partition::{Partition, Role};
use crate::replica_manager::ReplicaManager;
use crate::server::shard_metrics::number;
use crate::tiered_storage::expiration::{Extent, start_after};
use crate::tiered_storage::limits::{TIER_SEGMENTS_MAX, TIER_SWEEP_EVERY, TIER_UNFINISHED_KEPT};
use crate::tiered_storage::metadata_topic::ShardTier;
use crate::tiered_storage::metrics::TierFigures;
use crate::tiered_storage::transactions::Transactions;
use crate::tiered_storage::{Tiered, patiently, segment_catalog as index};

/// Longest wait for the quota between looks whether this broker still leads.
const QUOTA_LOOK: Duration = Duration::from_secs(1);

impl Partition {
    /// Copies and deletes in the background, unless that is under way.
    pub(crate) fn begin_tiering(self: &Rc<Self>, shard: &Rc<ReplicaManager>) {
        // The oldest segments go first: not before they are here.
        let may_begin = self.is_leader() && self.tier.borrow().is_complete() && !self.log.expects_older();
        if !may_begin || self.is_tiering.replace(true) {
            return;
        }
        let (partition, shard, generation) = (self.clone(), shard.clone(), self.generation.get());
        spawn(Class::Background, async move {
            let tiering = Tiering { shard: &shard, partition: &partition, generation };
            if let Err(why) = tiering.run().await
                && tiering.goes_on()
            {
                warn!(topic = partition.topic, partition = %partition.key.partition, "tiering goes on later: {why}");
            }
            partition.is_tiering.set(false);
        })
        .detach();
    }
}

impl Partition {
    /// Whether it leads and has looked through the store since it does. By then events are here that were late when it began.
    pub(crate) fn has_looked_at_tier(&self) -> bool {
        self.is_leader() && self.tier_swept.get().is_some_and(|(generation, _)| generation == self.generation.get())
    }

    /// Shows what a leader knows of the store; nothing of a partition that is led elsewhere.
    pub(crate) fn show_tier(&self, shard: &ReplicaManager) {
        let figures = (self.is_tiered() && self.is_leader()).then(|| {
            let mut figures = TierFigures::default();
            let began = now();
            let index = self.tier.borrow();
            let (to_delete, bytes) = index.to_delete(self.log.start());
            (figures.delete_lag_segments, figures.delete_lag_bytes) =
                (number(to_delete), i64::try_from(bytes).unwrap_or(i64::MAX));
            figures.bytes = index.readable().map(|tiered| i64::from(tiered.segment.length)).sum();
            figures.segments = number(index.len());
            drop(index);
            // What is not to be copied lags behind nothing.
            let is_copied = self.settings.borrow().copies_to_tier();
            let mut from = self.uncopied_from();
            while let Some(closed) = self.log.closed_behind(from, self.high_watermark.get()).filter(|_| is_copied) {
                (figures.lag_bytes, figures.lag_segments) =
                    (figures.lag_bytes + i64::from(closed.bytes), figures.lag_segments + 1);
                from = closed.next;
            }
            figures.micros = i64::try_from((now() - began).as_micros()).unwrap_or(i64::MAX);
            figures
        });
        shard.counters.tier.change(&self.topic, self.tier_shown.replace(figures), figures);
    }
}

/// What was written of a segment.
struct Written {
    parts: Vec<Part>,
    objects: BTreeMap<ObjectKey, u64>,
    transactions: Transactions,
}

/// One look at a partition in one leadership.
struct Tiering<'a> {
    shard: &'a Rc<ReplicaManager>,
    partition: &'a Rc<Partition>,
    generation: u64,
}

impl Tiering<'_> {
    fn goes_on(&self) -> bool {
        self.partition.generation.get() == self.generation && self.partition.is_leader()
    }

    fn check(&self) -> Result<(), String> {
        if self.goes_on() { Ok(()) } else { Err("it leads no longer".to_owned()) }
    }

    fn tier(&self) -> &ShardTier {
        self.shard.tier.as_ref().expect("only then partitions are tiered")
    }

    /// Copies until nothing is left to be copied. That may never be: between two segments others get their turn, and what is old goes.
    async fn run(&self) -> Result<(), String> {
        loop {
            let _place = self.tier().copies.take_one().await;
            // What cannot be copied keeps nothing that is old, and what cannot be deleted keeps nothing from being copied.
            let copied = self.copy_next().await;
            self.check()?;
            let deleted = self.delete_old().await;
            if !copied? {
                return deleted;
            }
            if let Err(why) = deleted {
                self.check()?;
                let Partition { topic, key, .. } = &**self.partition;
                warn!(topic, partition = %key.partition, "old segments stay in the slow store for now: {why}");
            }
        }
    }

    /// Copies the next closed segment; returns whether there was one.
    async fn copy_next(&self) -> Result<bool, String> {
        let Some((segment, from)) = self.next_segment() else { return Ok(false) };
        self.check()?;
        if self.partition.tier.borrow().len() >= TIER_SEGMENTS_MAX {
            return Err(format!("it has {TIER_SEGMENTS_MAX} segments in the slow store: raise segment.bytes"));
        }
        let counters = &self.partition.counters;
        counters.tier_copies.increment();
        self.copy(segment, from).await.inspect_err(|_| counters.tier_copy_errors.increment())?;
        Ok(true)
    }

    async fn delete_old(&self) -> Result<(), String> {
        self.expire().await?;
        self.end_left_over().await?;
        self.sweep().await
    }

    /// Whether a later leadership wrote it, or copied it: then this broker was deposed and has not heard of it.
    fn is_of_later(&self, tiered: &Tiered) -> bool {
        let own = match &*self.partition.role.borrow() {
            Role::Leader(leader) => Some(leader.leader_epoch()),
            Role::Idle | Role::Follower(_) => None,
        };
        tiered.segment.epochs.last().map(|(epoch, _)| *epoch) > own
    }

    /// Deletes objects that belong to no segment: of copies whose end came after their deletion.
    async fn sweep(&self) -> Result<(), String> {
        let swept = self.partition.tier_swept.get().filter(|(generation, _)| *generation == self.generation);
        if swept.is_some_and(|(_, at)| now() - at < TIER_SWEEP_EVERY) {
            return Ok(());
        }
        let (key, space) = (&self.partition.key, self.tier().reads.space());
        let log = &self.partition.log;
        let first = log.start();
        let is_known = |offset| log.with_epochs(|epochs| self.partition.tier.borrow().at(offset, epochs).is_some());
        let last = log.local_start().previous();
        if first < log.local_start() && !(is_known(first) && last.is_some_and(is_known)) {
            let (topic, partition) = (&self.partition.topic, key.partition);
            warn!(topic, %partition, offset = %first, "nobody knows where records of the slow store are: has __remote_log_metadata lost something? Nothing is cleaned there");
            self.partition.tier_swept.set(Some((self.generation, now())));
            return Ok(());
        }
        let prefix = space.partition_prefix(key);
        let mut pages = Pages::new(&*self.tier().store, &prefix);
        let is_orphan = |object: &ListedObject| {
            space.segment_of(key, &object.key).is_some_and(|id| !self.partition.tier.borrow().knows(id))
        };
        while let Some(mut page) = pages.next().await.map_err(|error| error.to_string())? {
            self.check()?;
            if !page.iter().any(is_orphan) {
                continue;
            }
            // A copy may be late; and if the metadata topic has lost its disks, the store is all that is left.
            let old_ms = self.tier().forgotten_ms(&prefix).await.map_err(|error| error.to_string())?;
            self.check()?;
            page.retain(|object| object.modified_ms < old_ms && is_orphan(object));
            let orphans: Vec<ObjectKey> = page.into_iter().map(|object| object.key).collect();
            if !orphans.is_empty() {
                info!(
                    topic = self.partition.topic,
                    objects = orphans.len(),
                    "objects in the slow store belong to no segment and are deleted"
                );
                self.tier().store.delete(orphans).await.map_err(|error| error.to_string())?;
            }
        }
        self.partition.tier_swept.set(Some((self.generation, now())));
        Ok(())
    }

    /// The next closed segment that is committed and not copied, and from where on.
    fn next_segment(&self) -> Option<(ClosedSegment, Offset)> {
        if !self.partition.settings().copies_to_tier() {
            return None;
        }
        let log = &self.partition.log;
        let from = self.partition.uncopied_from();
        let stable = self.partition.stable_below(self.partition.high_watermark.get());
        log.closed_behind(from, stable).map(|segment| (segment, from.max(segment.base)))
    }

    async fn copy(&self, closed: ClosedSegment, base: Offset) -> Result<(), String> {
        let Partition { log, key, topic, .. } = &**self.partition;
        let copied_before = self.partition.copied_end();
        let max_timestamp_ms = log.newest_of(closed).await.map_err(|error| error.to_string())?.unwrap_or(-1);
        let epochs: Vec<(LeaderEpoch, Offset)> = log.with_epochs(|epochs| {
            let before = epochs.entries().iter().filter(|entry| entry.start < closed.next);
            before.map(|entry| (entry.epoch, entry.start)).collect()
        });
        let segment = TierSegment {
            id: Uuid::from_bytes(random_bytes()),
            base,
            next: closed.next,
            epochs: within(&epochs, base),
            max_timestamp_ms,
            length: closed.bytes,
            broker: self.shard.settings.node_id,
        };
        self.shard.tell_tier(self.partition, &TierEvent::Begun(segment.clone())).await?;
        self.check_goes_on(copied_before)?;
        let Written { parts, mut objects, transactions } = self.copy_parts(&segment).await?;
        let aborted = self.partition.aborted(transactions, closed.next).await.map_err(|error| error.to_string())?;
        let aborted = aborted.ok_or("the end of a transaction is not committed yet")?;
        let producers = log.snapshot_at(closed.next).await.map_err(|error| error.to_string())?;
        let length = parts.iter().map(|part| part.length).sum();
        let contents = Contents { base, parts, epochs, producers, aborted }.encode();
        let contents_length = u32::try_from(contents.len()).expect("a few numbers for each part");
        let name = self.tier().reads.space().contents(key, &segment);
        objects.insert(name.clone(), u64::from(contents_length));
        self.put(name, vec![contents]).await?;
        self.look_at(&segment, &objects).await?;
        self.check()?;
        self.check_goes_on(copied_before)?;
        let copied = Some(Copied { length, contents_length });
        self.tell(segment.id, SegmentState::CopyFinished, copied).await?;
        if self.partition.copied_end() < Some(closed.next) {
            return Err("a segment was copied, and somebody else has deleted it".to_owned());
        }
        self.partition.counters.tier_copy_bytes.add(u64::from(length));
        info!(topic, partition = %key.partition, %base, next = %closed.next, bytes = length, "a segment was copied to the slow store");
        if self.partition.settings().retention.is_some() && is_far_ahead(max_timestamp_ms, wall_clock_ms()) {
            warn!(topic, partition = %key.partition, %base, timestamp_ms = max_timestamp_ms, "a timestamp from the future keeps a segment, and all behind it, in the slow store until then: only retention.bytes takes them");
        }
        Ok(())
    }

    /// A record is in one segment, and none lies between two. The leader before may have ended its copy at the last moment, and this one began
    /// before it heard of that; or somebody has given up the segments before this one (`sakia tier repair`).
    fn check_goes_on(&self, copied_before: Option<Offset>) -> Result<(), String> {
        match self.partition.copied_end() == copied_before {
            true => Ok(()),
            false => Err("somebody else has copied or given up segments meanwhile".to_owned()),
        }
    }

    /// Writes the batches of a segment, part by part.
    async fn copy_parts(&self, segment: &TierSegment) -> Result<Written, String> {
        let (log, space) = (&self.partition.log, self.tier().reads.space());
        let (mut parts, mut objects, mut at) = (Vec::new(), BTreeMap::new(), segment.base);
        let mut transactions = Transactions::below(segment.next);
        while at < segment.next {
            self.wait_for_quota().await?;
            let read = log.read(at, segment.next, TIER_PART_BYTES, AtLeastOne::Yes).await;
            let read = read.map_err(|error| error.to_string())?;
            if read.is_empty() {
                // The segment ends in a gap.
                break;
            }
            let next = read.next;
            let (part, pieces, taken) = blocking(move || {
                let part = describe(&read.bytes, next);
                read.bytes.iter().for_each(|piece| transactions.take(piece));
                (part, read.bytes, transactions)
            })
            .await;
            let part = part?;
            transactions = taken;
            let name = space.part(&self.partition.key, segment, parts.len());
            objects.insert(name.clone(), u64::from(part.length));
            self.tier().copy_quota.add(usize::try_from(part.length).expect("32 bits fit"), now().as_duration());
            self.put(name, pieces).await?;
            parts.push(part);
            at = next;
        }
        if parts.is_empty() {
            return Err("a closed segment holds nothing".to_owned());
        }
        Ok(Written { parts, objects, transactions })
    }

    async fn wait_for_quota(&self) -> Result<(), String> {
        loop {
            self.check()?;
            let at = now().as_duration();
            let wait = self.tier().copy_quota.wait(at);
            if wait.is_zero() {
                return Ok(());
            }
            self.shard.counters.tier_work.copy_throttle.record(wait, at);
            sleep(wait.min(QUOTA_LOOK)).await;
        }
    }

    /// Puts one object, and tries again while the store does not say that it stands. Nobody else writes under this name.
    async fn put(&self, key: ObjectKey, parts: Vec<Bytes>) -> Result<(), String> {
        let put = async || {
            let put = Put { key: key.clone(), parts: parts.clone(), create_only: CreateOnly::Yes };
            self.tier().store.put(put).await
        };
        match patiently(put).await {
            Ok(()) | Err(StoreError::Exists) => Ok(()),
            Err(error) => Err(format!("the slow store does not take {key}: {error}")),
        }
    }

    /// Whether everything stands there as it was written, before anybody relies on it.
    async fn look_at(&self, segment: &TierSegment, expected: &BTreeMap<ObjectKey, u64>) -> Result<(), String> {
        let prefix = self.tier().reads.space().segment_prefix(&self.partition.key, segment);
        // Or one answer that did not come would have all of it written again.
        let found = patiently(async || list_all(&*self.tier().store, &prefix).await).await;
        let found = found.map_err(|error| error.to_string())?;
        let found: BTreeMap<ObjectKey, u64> = found.into_iter().map(|object| (object.key, object.length)).collect();
        if found == *expected { Ok(()) } else { Err(format!("{prefix} does not hold what was written there")) }
    }

    async fn tell(&self, id: Uuid, state: SegmentState, copied: Option<Copied>) -> Result<(), String> {
        let change = SegmentChange { id, state, copied, broker: self.shard.settings.node_id };
        self.shard.tell_tier(self.partition, &TierEvent::Changed(change)).await
    }

    /// Moves the start of the log as retention says over both tiers, and deletes what lies below it in the store; everything, if the topic
    /// leaves it.
    async fn expire(&self) -> Result<(), String> {
        let Partition { log, key, topic, .. } = &**self.partition;
        let settings = self.partition.settings();
        let segments = self.partition.readable_segments();
        let uncopied = log.bytes_from(self.partition.uncopied_from());
        let extent = Extent { start: log.start(), uncopied_bytes: uncopied };
        let limits = RetentionSettings { bytes: settings.retention_bytes, age: settings.retention };
        let mut start = start_after(&segments, limits, extent, wall_clock_ms());
        if self.partition.has_looked_at_tier() && self.partition.has_left_tier(log.local_start()) {
            // Or everything there was given up.
            start = start.max(log.local_start());
        }
        let start = start.min(self.partition.high_watermark.get());
        if start > log.start() {
            info!(topic, partition = %key.partition, %start, "old segments of the slow store are deleted");
            log.advance_start(start);
            self.partition.waiters.borrow_mut().replicas_changed();
        }
        let all: Vec<Rc<Tiered>> = self.partition.tier.borrow().readable().cloned().collect();
        // Or later leaders went on from before it.
        let is_ours = |tiered: &Tiered| log.with_epochs(|epochs| index::agreed_end(&tiered.segment, epochs)).is_some();
        let is_left = !self.partition.is_tiered();
        let is_gone = |tiered: &Rc<Tiered>| {
            !self.is_of_later(tiered) && (is_left || tiered.segment.next <= log.start() || !is_ours(tiered))
        };
        let gone: Vec<_> = all.into_iter().filter(is_gone).collect();
        if !gone.is_empty() && !self.shard.write_checkpoint().await {
            return Err("the new start of the log could not be written down".to_owned());
        }
        for tiered in gone {
            self.check()?;
            self.delete(&tiered).await?;
        }
        Ok(())
    }

    /// Ends copies and deletions that others began, or that failed here.
    async fn end_left_over(&self) -> Result<(), String> {
        let before = now().as_duration().saturating_sub(TIER_UNFINISHED_KEPT);
        let left: Vec<Rc<Tiered>> = self.partition.tier.borrow().left_over(before).collect();
        for tiered in left.into_iter().filter(|tiered| !self.is_of_later(tiered)) {
            self.check()?;
            self.delete(&tiered).await?;
        }
        Ok(())
    }

    async fn delete(&self, tiered: &Tiered) -> Result<(), String> {
        let counters = &self.partition.counters;
        counters.tier_deletes.increment();
        self.delete_objects(tiered).await.inspect_err(|_| counters.tier_delete_errors.increment())
    }

    async fn delete_objects(&self, tiered: &Tiered) -> Result<(), String> {
        let id = tiered.segment.id;
        if !self.partition.tier.borrow().is_being_deleted(id) {
            self.tell(id, SegmentState::DeleteStarted, None).await?;
        }
        let prefix = self.tier().reads.space().segment_prefix(&self.partition.key, &tiered.segment);
        delete_all(&*self.tier().store, &prefix).await.map_err(|error| error.to_string())?;
        self.tell(id, SegmentState::DeleteFinished, None).await
    }
}

/// The leaderships of records from `base` on, each with its first offset there.
fn within(epochs: &[(LeaderEpoch, Offset)], base: Offset) -> Vec<(LeaderEpoch, Offset)> {
    let first = epochs.iter().rposition(|(_, start)| *start <= base).unwrap_or(0);
    epochs[first..].iter().map(|(epoch, start)| (*epoch, (*start).max(base))).collect()
}

/// Looks at every batch of a part: what is damaged goes no further.
fn describe(pieces: &[Bytes], next: Offset) -> Result<Part, String> {
    let mut part = Part { next, length: 0, crc32c: 0, max_timestamp_ms: -1 };
    for piece in pieces {
        let end = scan(piece).finish();
        if end != ScanEnd::Complete {
            return Err(format!("records rotted on the disk and are not copied: {end}"));
        }
        part.length += u32::try_from(piece.len()).expect("a part is below 2 GiB");
        part.crc32c = crc::append(part.crc32c, piece);
        let newest = headers(piece).map(|batch| batch.header.max_timestamp_ms).max();
        part.max_timestamp_ms = part.max_timestamp_ms.max(newest.unwrap_or(-1));
    }
    Ok(part)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_segment_names_the_leaderships_of_its_own_records() {
        let epochs: Vec<_> = [(0, 0), (3, 40), (4, 70)].map(|(e, s)| (LeaderEpoch::new(e), Offset::new(s))).into();
        let of = |base| within(&epochs, Offset::new(base)).iter().map(|(e, s)| (e.get(), s.get())).collect::<Vec<_>>();
        assert_eq!(of(0), [(0, 0), (3, 40), (4, 70)]);
        assert_eq!(of(50), [(3, 50), (4, 70)]);
        assert_eq!(of(70), [(4, 70)]);
    }
}
