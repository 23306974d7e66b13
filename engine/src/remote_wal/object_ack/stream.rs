//! The gapless stream: objects that acknowledge what they hold, once all before them stand (R18).
//!
//! Path: `begin_gapless` (a registration has its bucket) → `begin_run` (a leader opens) → `offer_gapless` (its ranges) → `pack` (in `put`) →
//! `put_gapless` (one task per object, until it stands or the stream is sealed) → `publish_in_order` → `Published` to the owner shards,
//! which acknowledge.
//!
//! It is a stream of its own, beside that of topics which replicas acknowledge: those leave holes where the bucket fails, and their
//! objects go by age; in one object both would live as long as the longer-lived.
//! Invariant: an object is published only after every object before it. No object is given up: one that does not stand holds up
//! all that follow, of which there are fewer than `combiner.thread.pool.size`; between its attempts others have its slot. Only ranges of a
//! run of this stream are taken.

use std::cell::{Cell, RefCell};
use std::collections::{BTreeMap, BTreeSet, VecDeque};
use std::ops::Range;
use std::rc::Rc;
use std::time::Duration;

use sakia_io::{Class, Reply, half_by_chance, now, random_bytes, sleep, spawn, wall_clock_ms};
use sakia_protocol::ids::{PartitionKey, Uuid};
use sakia_protocol::planted::{Planted, is_planted};
use sakia_remote::cost::Confirming;
use sakia_remote::frozen::Identity;
use sakia_remote::key::{GAPLESS, KeySpace, StreamId};
use sakia_remote::object::ObjectId;
use sakia_remote::pack::{FrozenPlan, Offered, PackSettings, Packer};
use sakia_remote::store::settled::{Again, Unsettled, put_settled};
use sakia_remote::stream_checkpoint::{Checkpoint, LastSlice, LastSlices, LogStates};
use sakia_remote::{FrozenObject, ObjectKey};
use tracing::{error, warn};

use crate::cluster::messages::RunPlace;
use crate::remote_wal::combiner::bucket::Bucket;
use crate::remote_wal::combiner::slots::Stream;
use crate::remote_wal::combiner::{Combiner, Matter};
use crate::remote_wal::messages::{Announced, Announcement, LentRanges, ToldLogs};

/// Bytes of a checkpoint that say how logs stood, all together. At the bound logs are left out: whoever takes one of these over without it
/// reads all of it before it serves.
const CHECKPOINT_LOGS_BYTES: usize = 4 << 20;
const _: () = assert!(crate::partition::object_ack::LOG_STATE_BYTES <= CHECKPOINT_LOGS_BYTES);

/// See `GAPLESS_RETRY`. Whoever waits for acks=all gets them no later than this once the bucket works.
const GAPLESS_RETRY_MAX: Duration = Duration::from_secs(2);

/// Pause before an object of the gapless stream is put again after all attempts at it have failed. It doubles up to the longest.
const GAPLESS_RETRY: Duration = Duration::from_millis(100);

/// What the combiner holds of the gapless stream.
pub(crate) struct Gapless {
    pub(crate) packer: RefCell<Packer>,
    open: RefCell<Option<Open>>,
    /// Leaders that wait for the stream: one for each partition that is led here.
    beginning: RefCell<Vec<(PartitionKey, u64, Reply<RunPlace>)>>,
    kept: Cell<Confirming>,
    /// Bytes of objects that this process published and did not delete.
    standing_bytes: Cell<u64>,
    is_publishing: Cell<bool>,
    /// Objects that could not be put and wait for a slot again: no more than may be ahead of one that is missing.
    failed: RefCell<VecDeque<Coming>>,
}

/// An object that does not stand yet.
struct Coming {
    stream: GaplessStream,
    object: FrozenObject,
    /// When its oldest range was offered.
    oldest_at: Duration,
    /// For how long it rests at most if it cannot be put.
    rest: Duration,
}

/// A gapless stream, and where it lies: who reads it may not be who writes it.
#[derive(Clone)]
pub(crate) struct GaplessStream {
    pub(crate) bucket: Rc<Bucket>,
    pub(crate) space: KeySpace,
    pub(crate) id: StreamId,
}

impl GaplessStream {
    /// The name of the object with this number.
    pub(crate) fn object(&self, number: u64) -> ObjectKey {
        self.space.wal_object(self.id, GAPLESS + number)
    }

    /// What names in it begin with.
    pub(crate) fn prefix(&self) -> String {
        self.space.gapless_prefix(self.id)
    }
}

/// The stream of one registration.
struct Open {
    stream: GaplessStream,
    incarnation: Uuid,
    /// Number of the next object.
    next: u64,
    /// All objects below this number stand, and were published.
    published: u64,
    /// Objects that stand, while an earlier one does not.
    standing: BTreeMap<u64, FrozenObject>,
    /// Partitions with a run in this stream, each with a generation: only ranges of later ones are taken (R7).
    runs: BTreeMap<PartitionKey, u64>,
    /// What the published objects hold last of each.
    last: LastSlices,
    /// How logs stood that are led here and lie on no other disk.
    logs: LogStates,
    /// How many objects the newest checkpoint covers.
    covered: u64,
    /// Objects below were deleted.
    low: u64,
}

impl Open {
    /// Whether objects were published since the last checkpoint.
    fn has_uncovered(&self) -> bool {
        self.published > self.covered
    }
}

/// A checkpoint that is due.
pub(crate) struct DueCheckpoint {
    pub(crate) stream: GaplessStream,
    pub(crate) covers: u64,
    pub(crate) says: Checkpoint,
    /// What the one before it covers.
    pub(crate) before: u64,
}

/// Objects that may be deleted if nobody asks for them.
pub(crate) struct Old {
    pub(crate) stream: GaplessStream,
    pub(crate) numbers: Range<u64>,
}

impl Gapless {
    /// No stream yet. Shards bound what waits (`BucketState`), so the queue does not.
    pub(crate) fn new(settings: PackSettings) -> Self {
        let packer = Packer::new(PackSettings { queue_bytes_max: usize::MAX, ..settings });
        Self {
            packer: RefCell::new(packer),
            open: RefCell::default(),
            beginning: RefCell::default(),
            is_publishing: Cell::default(),
            kept: Cell::default(),
            standing_bytes: Cell::default(),
            failed: RefCell::default(),
        }
    }

    /// Whether there is something to be written down.
    pub(crate) fn is_checkpoint_due(&self) -> bool {
        self.open.borrow().as_ref().is_some_and(Open::has_uncovered)
    }

    /// What that is.
    pub(crate) fn due_checkpoint(&self) -> Option<DueCheckpoint> {
        let open = self.open.borrow();
        let open = open.as_ref().filter(|open| open.has_uncovered())?;
        Some(DueCheckpoint {
            stream: open.stream.clone(),
            covers: open.published,
            says: Checkpoint { last: open.last.clone(), logs: open.logs.clone() },
            before: open.covered,
        })
    }

    /// All shards say how logs stand.
    pub(crate) fn logs_stand(&self, told: ToldLogs) {
        if let Some(open) = self.open.borrow_mut().as_mut() {
            renew(&mut open.logs, told);
        }
    }

    /// Partitions that the stream has, or had, something of.
    pub(crate) fn partitions(&self) -> Vec<PartitionKey> {
        let open = self.open.borrow();
        let known = open.iter().flat_map(|open| open.runs.keys().chain(open.last.keys()).copied());
        known.collect::<BTreeSet<_>>().into_iter().collect()
    }

    /// Nobody will ask how far these came: checkpoints would grow by every topic that ever was.
    pub(crate) fn forget(&self, deleted: &[PartitionKey]) {
        if let Some(open) = self.open.borrow_mut().as_mut() {
            for key in deleted {
                open.runs.remove(key);
                open.last.remove(key);
            }
        }
    }

    /// A checkpoint stands.
    pub(crate) fn covered(&self, stream: StreamId, covers: u64) {
        if let Some(open) = self.open.borrow_mut().as_mut().filter(|open| open.stream.id == stream) {
            open.covered = open.covered.max(covers);
        }
    }

    /// Objects that a checkpoint covers and that were not deleted.
    pub(crate) fn old(&self) -> Option<Old> {
        let open = self.open.borrow();
        let open = open.as_ref().filter(|open| open.low < open.covered)?;
        Some(Old { stream: open.stream.clone(), numbers: open.low..open.covered })
    }

    /// What its objects cost beyond their requests: `since` is the time since this was asked last.
    pub(crate) fn kept_for(&self, since: Duration) -> Confirming {
        let mut kept = self.kept.get();
        kept.byte_seconds += self.standing_bytes.get() as f64 * since.as_secs_f64();
        self.kept.set(kept);
        kept
    }

    fn note_standing(&self, bytes: u64) {
        let kept = self.kept.get();
        self.kept.set(Confirming { sent_bytes: kept.sent_bytes + bytes, ..kept });
        self.standing_bytes.set(self.standing_bytes.get() + bytes);
    }

    /// Objects below this number were deleted, which had so many bytes.
    pub(crate) fn deleted(&self, stream: StreamId, below: u64, bytes: u64) {
        self.standing_bytes.set(self.standing_bytes.get().saturating_sub(bytes));
        if let Some(open) = self.open.borrow_mut().as_mut().filter(|open| open.stream.id == stream) {
            open.low = open.low.max(below);
        }
    }

    /// Whether this is the stream that is written now.
    pub(crate) fn is_open(&self, stream: &GaplessStream) -> bool {
        let is_it = |open: &Open| open.stream.id == stream.id && open.stream.space == stream.space;
        self.open.borrow().as_ref().is_some_and(is_it)
    }
}

impl Combiner {
    /// A registration has its bucket.
    pub(crate) fn begin_gapless(&self, stream: GaplessStream, incarnation: Uuid) {
        let (standing, runs) = (BTreeMap::new(), BTreeMap::new());
        let (last, logs, covered, low) = (LastSlices::new(), LogStates::new(), 0, 0);
        let open = Open { stream, incarnation, next: 0, published: 0, standing, runs, last, logs, covered, low };
        *self.gapless.open.borrow_mut() = Some(open);
        self.begin_runs();
    }

    /// The stream is over: gives back the room of what will never be published.
    pub(crate) fn drop_gapless(&self) {
        let open = self.gapless.open.take();
        for range in self.gapless.packer.borrow_mut().take_expired(Duration::MAX) {
            self.state.give_room(range.bytes.len());
        }
        let failed = self.gapless.failed.take().into_iter().map(|coming| coming.object);
        for object in open.into_iter().flat_map(|open| open.standing.into_values()).chain(failed) {
            self.state.give_room(lent_bytes(&object));
        }
    }

    /// A leader opens a run: everything of it will stand at this place or behind it. While there is no stream the leader waits.
    pub(crate) fn begin_run(&self, key: PartitionKey, generation: u64, reply: Reply<RunPlace>) {
        self.gapless.beginning.borrow_mut().push((key, generation, reply));
        self.begin_runs();
    }

    fn begin_runs(&self) {
        let mut open = self.gapless.open.borrow_mut();
        let Some(open) = open.as_mut() else { return };
        for (key, generation, reply) in self.gapless.beginning.take() {
            open.runs.insert(key, generation);
            // The partition may have another leader by now.
            let _ = reply.send(RunPlace {
                bucket: open.stream.bucket.number,
                broker_epoch: open.stream.id.broker_epoch,
                incarnation: open.incarnation,
                first_object: open.next,
            });
        }
    }

    /// Queues ranges of runs. Others are of leaderships that ended, or of a stream that did: nobody waits for them.
    pub(crate) fn offer_gapless(&self, LentRanges { ranges, at }: LentRanges) {
        self.shards_count_on_a_look(at);
        for range in ranges {
            let is_in_run = self
                .gapless
                .open
                .borrow()
                .as_ref()
                .is_some_and(|open| open.runs.get(&range.key).is_some_and(|before| range.generation > *before));
            let bytes = range.bytes.len();
            let taken = is_in_run && matches!(self.gapless.packer.borrow_mut().offer(range, at), Offered::Taken);
            if !taken {
                self.state.give_room(bytes);
            }
        }
    }

    /// Begins to put the next object: one that failed before, since all others wait for it, or what is due. Says whether there was one.
    pub(crate) fn put_next_gapless(self: &Rc<Self>) -> bool {
        let failed = self.gapless.failed.borrow_mut().pop_front();
        if let Some(coming) = failed {
            self.slots.take(Stream::Gapless);
            self.note_again(Again::Retried);
            spawn(Class::Foreground, self.clone().put_gapless(coming)).detach();
            return true;
        }
        let Some((stream, identity, plan)) = self.next_gapless() else { return false };
        self.slots.take(Stream::Gapless);
        let combiner = self.clone();
        spawn(Class::Foreground, async move {
            let oldest_at = plan.oldest_at;
            let object = combiner.freeze(&stream.space, identity, plan).await;
            combiner.put_gapless(Coming { stream, object, oldest_at, rest: GAPLESS_RETRY }).await;
        })
        .detach();
        true
    }

    fn next_gapless(&self) -> Option<(GaplessStream, Identity, FrozenPlan)> {
        let at = now().as_duration();
        let mut open = self.gapless.open.borrow_mut();
        let open = open.as_mut()?;
        let mut packer = self.gapless.packer.borrow_mut();
        packer.hold(self.ceiling.borrow().next_at());
        let plan = packer.freeze(at, self.places_ahead(open))?;
        self.note_sent(at);
        let identity = Identity {
            object_id: ObjectId::from_bytes(random_bytes()),
            bucket: open.stream.bucket.number,
            stream: open.stream.id,
            sequence: GAPLESS + open.next,
            created_at_ms: wall_clock_ms(),
            metadata_index: self.applied(),
        };
        open.next += 1;
        Some((open.stream.clone(), identity, plan))
    }

    /// How many more objects may be ahead of the first that is missing: a sealer reckons with no more than there are slots.
    fn places_ahead(&self, open: &Open) -> usize {
        let ahead = usize::try_from(open.next - open.published).expect("bounded by the slots");
        self.settings.wal.puts_in_flight.saturating_sub(ahead)
    }

    /// When to look again without being woken: by a slot that came free, by an object that was published, or by ranges.
    pub(crate) fn next_gapless_look(&self, at: Duration) -> Option<Duration> {
        let open = self.gapless.open.borrow();
        let has_place = open.as_ref().is_some_and(|open| self.places_ahead(open) > 0);
        self.gapless.packer.borrow().due(at).filter(|_| has_place && self.slots.free() > 0)
    }

    /// Puts one object. One that does not stand after all attempts rests, and waits for a slot again.
    async fn put_gapless(self: Rc<Self>, mut coming: Coming) {
        if !self.gapless.is_open(&coming.stream) {
            self.end_put();
            return self.state.give_room(lent_bytes(&coming.object));
        }
        let (bucket, object) = (&coming.stream.bucket, &coming.object);
        let sent_at = now();
        let again = |why| self.note_again(why);
        let outcome = put_settled(&*bucket.wal, object, self.patience(), &bucket.put_hedge, again).await;
        let answered_at = now();
        self.end_put();
        match outcome {
            Ok(_) => {
                bucket.works();
                self.note_written(object, (sent_at, answered_at), coming.oldest_at);
                self.publish_in_order(coming.object).await;
            }
            Err(Unsettled::GaveUp { attempts, last }) => {
                bucket.fails();
                if let Some(objects) = self.quiet.more(Matter::Gapless, 1, answered_at.as_duration()) {
                    warn!(object = %object.key(), attempts, objects, "acks=all waits for an object that could not be put: {last}");
                }
                sleep(half_by_chance(coming.rest)).await;
                coming.rest = (coming.rest * 2).min(GAPLESS_RETRY_MAX);
                self.gapless.failed.borrow_mut().push_back(coming);
                self.wake.wake();
            }
            Err(fenced @ Unsettled::Fenced { .. }) => {
                bucket.works();
                self.end_gapless(coming.stream.id, &fenced);
                self.state.give_room(lent_bytes(&coming.object));
            }
        }
    }

    fn end_put(&self) {
        self.slots.give_back(Stream::Gapless);
        self.wake.wake();
    }

    /// R16: a successor has sealed the stream, or a stranger writes in it. Nothing more is acknowledged under this registration.
    fn end_gapless(&self, stream: StreamId, why: &Unsettled) {
        let is_open = self.gapless.open.borrow().as_ref().is_some_and(|open| open.stream.id == stream);
        if is_open {
            error!("the gapless object stream is over, the broker registers anew: {why}");
            self.drop_gapless();
            self.end_stream(stream);
        }
    }

    /// An object stands: it is published, and those that waited for it, in order.
    async fn publish_in_order(&self, object: FrozenObject) {
        let reference = object.reference();
        match self.gapless.open.borrow_mut().as_mut().filter(|open| open.stream.id == reference.stream()) {
            Some(open) => drop(open.standing.insert(reference.sequence - GAPLESS, object)),
            // A later registration has begun: the leaderships of this one are over.
            None => return self.state.give_room(lent_bytes(&object)),
        }
        if self.gapless.is_publishing.replace(true) {
            return;
        }
        while let Some(object) = self.next_standing() {
            self.gapless.note_standing(u64::from(object.reference().object_length));
            self.state.give_room(lent_bytes(&object));
            self.wake.wake();
            self.publish(&object).await;
            let (reference, what) = (object.reference(), Announced::Created(object.head().clone()));
            let (bucket, broker_epoch, sequence) = (reference.bucket, reference.broker_epoch, reference.sequence);
            self.tell_metadata_topic(vec![Announcement { bucket, broker_epoch, sequence, what }]);
        }
        self.gapless.is_publishing.set(false);
    }

    fn next_standing(&self) -> Option<FrozenObject> {
        let mut open = self.gapless.open.borrow_mut();
        let open = open.as_mut()?;
        if is_planted(Planted::ObjectOvertakes) {
            open.published = open.next.min(open.published + 1);
            return open.standing.pop_first().map(|(_, object)| object);
        }
        let object = open.standing.remove(&open.published)?;
        for slice in object.slices() {
            open.last.insert(slice.header.key, LastSlice { object: open.published, end: slice.header.next });
        }
        open.published += 1;
        Some(object)
    }
}

/// Brings what checkpoints say of logs up to date. What is told of no more gives up its room, and what finds none is left out. Pure.
fn renew(logs: &mut LogStates, told: ToldLogs) {
    logs.retain(|key, _| told.contains_key(key));
    logs.extend(told.into_iter().filter_map(|(key, log)| Some((key, log?))));
    let mut room = CHECKPOINT_LOGS_BYTES;
    logs.retain(|_, log| {
        let rest = room.checked_sub(log.encoded_length());
        room = rest.unwrap_or(room);
        rest.is_some()
    });
}

/// Bytes that shards have lent for an object.
fn lent_bytes(object: &FrozenObject) -> usize {
    object.slices().iter().map(|slice| usize::try_from(slice.header.raw_length).expect("32 bits fit")).sum()
}

#[cfg(test)]
mod tests {
    use bytes::Bytes;
    use sakia_protocol::ids::{Offset, PartitionIndex};
    use sakia_remote::stream_checkpoint::LogState;

    use super::*;

    #[test]
    fn a_log_has_room_in_checkpoints_for_as_long_as_it_is_told_of() {
        let key = |number| PartitionKey { topic_id: Uuid::ZERO, partition: PartitionIndex::new(number) };
        let log = |bytes| LogState {
            end: Offset::new(9),
            start: Offset::ZERO,
            epochs: Vec::new(),
            producers: Bytes::from(vec![0_u8; bytes]),
        };
        let large = CHECKPOINT_LOGS_BYTES / 3 * 2;
        let mut logs = LogStates::new();
        let mut tell = |told: ToldLogs| {
            renew(&mut logs, told);
            logs.keys().copied().collect::<Vec<_>>()
        };
        assert_eq!(tell([(key(0), Some(log(large)))].into()), [key(0)]);
        assert_eq!(tell([(key(0), None), (key(1), Some(log(large)))].into()), [key(0)]);
        assert_eq!(tell([(key(1), Some(log(large)))].into()), [key(1)]);
    }
}
