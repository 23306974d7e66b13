//! From ready ranges to published objects.
//!
//! Path: `offer` (inbox) → `put_due` (freezes whatever is due, of the gapless stream too, while a PUT slot is free) → `upload` (one
//! task per object) → `Published` or `Returned` to the owner shards.
//!
//! Invariant: an object has one of the `slots` while it is put; while the bucket's breaker is open only single probes are
//! sent, and ranges older than the fallback delay go back to their shards (R12).

use std::collections::BTreeMap;
use std::rc::Rc;
use std::time::Duration;

use bytes::Bytes;
use sakia_io::{Class, Moment, blocking, now, random_bytes, spawn, wall_clock_ms};
use sakia_remote::frozen::Identity;
use sakia_remote::key::KeySpace;
use sakia_remote::object::ObjectId;
use sakia_remote::pack::{FrozenPlan, Offered, ReadyRange};
use sakia_remote::store::retry::RetryPolicy;
use sakia_remote::store::settled::{Again, Unsettled, put_settled};
use sakia_remote::{FrozenObject, ObjectReference, compress};
use sakia_replication::{Admission, IndexedSlice};
use tracing::{error, warn};

use super::bucket::Bucket;
use super::slots::Stream;
use super::{Combiner, Matter};
use crate::partition::messages::{PublishedSlice, ReturnedRange};
use crate::remote_wal::gc::by_age::passed_ms;
use crate::remote_wal::messages::{Announced, Announcement, LentRanges, RemoteWalMessage};

impl Combiner {
    /// Queues ranges; what does not fit goes back at once, and its followers get bytes.
    pub(crate) fn offer(self: &Rc<Self>, LentRanges { ranges, at }: LentRanges) {
        self.shards_count_on_a_look(at);
        let mut refused = Vec::new();
        {
            let mut packer = self.packer.borrow_mut();
            for range in ranges {
                if let Offered::Full(range) = packer.offer(range, at) {
                    refused.push(range);
                }
            }
        }
        self.give_back(refused);
    }

    /// A shard that has woken this thread does not do so again for a while.
    pub(crate) fn shards_count_on_a_look(&self, lent_at: Duration) {
        self.looks_by.set(self.looks_by.get().max(lent_at + self.settings.wal.interval));
    }

    /// Ends when nothing of the plain stream is in flight: what of the gapless one does not stand yet was not acknowledged, as leaders have
    /// waited for it.
    pub(crate) async fn finish(self: &Rc<Self>) {
        self.put_due();
        while self.slots.held(Stream::Plain) > 0 {
            self.wake.wait().await;
            self.put_due();
        }
        let rest = self.packer.borrow_mut().take_expired(Duration::MAX);
        self.give_back(rest);
    }

    /// Begins to put what is due, while a slot is free.
    pub(crate) fn put_due(self: &Rc<Self>) {
        self.expire(now().as_duration());
        let begins = |stream| match stream {
            Stream::Plain => self.put_next(),
            Stream::Gapless => self.put_next_gapless(),
        };
        while self.slots.free() > 0 && self.slots.order().into_iter().any(begins) {}
    }

    /// Begins to put the next object. Says whether one was due.
    pub(crate) fn put_next(self: &Rc<Self>) -> bool {
        let Some(plan) = self.next_plan() else { return false };
        self.slots.take(Stream::Plain);
        // Named at once: when its task begins, another upload may have ended the stream.
        let (bucket, space, identity) = self.identity();
        spawn(Class::Foreground, self.clone().upload(bucket, space, identity, plan)).detach();
        true
    }

    pub(crate) fn next_plan(&self) -> Option<FrozenPlan> {
        let at = now().as_duration();
        let bucket = self.open.borrow().as_ref()?.bucket.clone();
        let mut packer = self.packer.borrow_mut();
        packer.hold(self.ceiling.borrow().next_at());
        if packer.due(at)? > Duration::ZERO {
            return None;
        }
        match bucket.admit(at) {
            Admission::Refused { .. } => return None,
            Admission::Go | Admission::Probe => {}
        }
        let plan = packer.freeze(at, self.slots.free())?;
        self.note_sent(at);
        Some(plan)
    }

    /// Ranges that waited for the fallback delay go back: their followers get bytes (R12).
    pub(crate) fn expire(&self, at: Duration) {
        let Some(limit) = at.checked_sub(self.settings.wal.fallback_after) else { return };
        let expired = self.packer.borrow_mut().take_expired(limit);
        if !expired.is_empty() {
            if let Some(ranges) = self.quiet.more(Matter::Returned, expired.len(), at) {
                warn!(ranges, "ranges waited too long for the bucket; followers get record bytes");
            }
            self.give_back(expired);
        }
    }

    /// When to look again without being woken.
    pub(crate) fn next_look(&self) -> Option<Duration> {
        let at = now().as_duration();
        let counted_on = Some(self.looks_by.get()).filter(|by| *by > at).map(|by| by - at);
        [self.next_plain_look(at), self.next_gapless_look(at), counted_on].into_iter().flatten().min()
    }

    pub(crate) fn next_plain_look(&self, at: Duration) -> Option<Duration> {
        let packer = self.packer.borrow();
        let due = packer.due(at)?;
        let expires = packer.oldest_at().map(|oldest| (oldest + self.settings.wal.fallback_after).saturating_sub(at));
        let is_refused = self.open.borrow().as_ref().is_none_or(|open| open.bucket.is_refusing());
        let is_blocked = is_refused || self.slots.free() == 0;
        if !is_blocked {
            return Some(due);
        }
        // While the breaker is open or no slot is free: look a few times per window, and when the oldest range expires.
        Some(expires.unwrap_or(due).min(self.settings.wal.interval.max(Duration::from_millis(5))))
    }

    /// Puts one object and tells the shards what became of it.
    pub(crate) async fn upload(
        self: Rc<Self>,
        bucket: Rc<Bucket>,
        space: KeySpace,
        identity: Identity,
        plan: FrozenPlan,
    ) {
        let oldest_at = plan.oldest_at;
        let object = self.freeze(&space, identity, plan).await;
        let sent_at = now();
        let again = |why| self.note_again(why);
        let outcome = put_settled(&*bucket.wal, &object, self.patience(), &bucket.put_hedge, again).await;
        let answered_at = now();
        self.note_put(&object);
        self.slots.give_back(Stream::Plain);
        // The slot is free, whatever the shards do with the news.
        self.wake.wake();
        match outcome {
            Ok(_) => {
                bucket.works();
                self.note_written(&object, (sent_at, answered_at), oldest_at);
                self.publish(&object).await;
                self.announce(&object, Some(object.head().clone()));
            }
            Err(Unsettled::GaveUp { attempts, last }) => {
                bucket.fails();
                if let Some(objects) = self.quiet.more(Matter::Put, 1, answered_at.as_duration()) {
                    warn!(object = %object.key(), attempts, objects, "an object could not be put: {last}");
                }
                self.give_back_object(&object).await;
                self.announce(&object, None);
            }
            Err(fenced @ Unsettled::Fenced { .. }) => {
                // The bucket answered; until the next registration followers get bytes.
                error!("object stream ended: {fenced}");
                bucket.works();
                self.end_stream(object.reference().stream());
                self.give_back_object(&object).await;
            }
        }
    }

    /// Fixes an object's bytes, after its slices were compressed where that is wanted.
    pub(crate) async fn freeze(&self, space: &KeySpace, identity: Identity, mut plan: FrozenPlan) -> FrozenObject {
        if compress::is_wanted(&plan) {
            plan = blocking(move || {
                compress::shrink(&mut plan);
                plan
            })
            .await;
        }
        FrozenObject::new(space, identity, plan)
    }

    /// An object is put once more.
    pub(crate) fn note_again(&self, why: Again) {
        self.note_sent(now().as_duration());
        if why == Again::Hedged {
            self.counters.hedged.with(&["put"]).increment();
        }
    }

    /// An object stands: how long its put took, and how old its oldest byte is.
    pub(crate) fn note_written(
        &self,
        object: &FrozenObject,
        (sent_at, answered_at): (Moment, Moment),
        oldest_at: Duration,
    ) {
        self.counters.put_micros.record_time(answered_at - sent_at);
        self.counters.publish_micros.record_time(answered_at.as_duration().saturating_sub(oldest_at));
        self.count_object(object);
    }

    /// The next place in the stream. Panics if no stream is open: `next_plan` looked, and nothing ran since.
    pub(crate) fn identity(&self) -> (Rc<Bucket>, KeySpace, Identity) {
        let space = self.space().expect("a stream has names");
        let mut open = self.open.borrow_mut();
        let open = open.as_mut().expect("a plan is frozen only while a stream is open");
        let sequence = open.next_sequence;
        open.next_sequence += 1;
        open.garbage.note(sequence, passed_ms());
        let identity = Identity {
            object_id: ObjectId::from_bytes(random_bytes()),
            bucket: open.bucket.number,
            stream: open.stream,
            sequence,
            created_at_ms: wall_clock_ms(),
            metadata_index: self.applied(),
        };
        (open.bucket.clone(), space, identity)
    }

    /// The object is as old as the end of its put: an unknown outcome may still create it.
    pub(crate) fn note_put(&self, object: &FrozenObject) {
        if let Some(open) = self.open.borrow_mut().as_mut()
            && open.stream == object.reference().stream()
        {
            open.garbage.note(object.reference().sequence, passed_ms());
        }
    }

    /// Tells the metadata topic about objects whose turn it is (R24). Never waits: what finds no room is dropped there.
    pub(crate) fn announce(&self, object: &FrozenObject, head: Option<Bytes>) {
        let reference = object.reference();
        let ready = match self.open.borrow_mut().as_mut() {
            Some(open) if open.stream == reference.stream() => open.announcements.finish(reference.sequence, head),
            _ => return,
        };
        let ObjectReference { bucket, broker_epoch, .. } = reference;
        let created =
            |(sequence, head)| Announcement { bucket, broker_epoch, sequence, what: Announced::Created(head) };
        self.tell_metadata_topic(ready.into_iter().map(created).collect());
    }

    /// What finds no room is dropped.
    pub(crate) fn tell_metadata_topic(&self, objects: Vec<Announcement>) {
        if objects.is_empty() {
            return;
        }
        let count = u64::try_from(objects.len()).unwrap_or(u64::MAX);
        if self.shards[0].try_send(RemoteWalMessage::Announce(objects)).is_err() {
            self.counters.announcements_dropped.add(count);
        }
    }

    pub(crate) fn patience(&self) -> RetryPolicy {
        RetryPolicy { deadline: self.settings.wal.fallback_after, ..RetryPolicy::default() }
    }

    pub(crate) fn count_object(&self, object: &FrozenObject) {
        self.counters.objects.increment();
        self.counters.object_bytes.add(u64::from(object.reference().object_length));
        let first = object.slices().first().map(|slice| slice.header.key);
        if object.slices().iter().any(|slice| Some(slice.header.key) != first) {
            self.counters.objects_of_several.increment();
        }
    }

    pub(crate) async fn publish(&self, object: &FrozenObject) {
        let mut by_shard: BTreeMap<usize, Vec<PublishedSlice>> = BTreeMap::new();
        for slice in object.slices() {
            by_shard.entry(slice.shard).or_default().push(PublishedSlice {
                key: slice.header.key,
                generation: slice.generation,
                slice: IndexedSlice::new(object.reference(), &slice.header),
            });
        }
        for (shard, slices) in by_shard {
            let _ = self.shards[shard].send(RemoteWalMessage::Published(slices)).await;
        }
    }

    pub(crate) async fn give_back_object(&self, object: &FrozenObject) {
        let mut by_shard: BTreeMap<usize, Vec<ReturnedRange>> = BTreeMap::new();
        for slice in object.slices() {
            by_shard.entry(slice.shard).or_default().push(ReturnedRange {
                key: slice.header.key,
                generation: slice.generation,
                base: slice.header.base,
                next: slice.header.next,
            });
        }
        for (shard, ranges) in by_shard {
            let _ = self.shards[shard].send(RemoteWalMessage::Returned(ranges)).await;
        }
    }

    /// Gives ranges back from the inbox or the packing task, which must not wait: one task per shard does.
    pub(crate) fn give_back(&self, ranges: Vec<ReadyRange>) {
        let mut by_shard: BTreeMap<usize, Vec<ReturnedRange>> = BTreeMap::new();
        for ReadyRange { shard, key, generation, base, next, .. } in ranges {
            by_shard.entry(shard).or_default().push(ReturnedRange { key, generation, base, next });
        }
        for (shard, ranges) in by_shard {
            let shard = self.shards[shard].clone();
            spawn(Class::Foreground, async move {
                let _ = shard.send(RemoteWalMessage::Returned(ranges)).await;
            })
            .detach();
        }
    }
}
