//! What the bucket holds of partitions that objects acknowledge, for leaders that open a run (R16, R17).
//!
//! Path: `CombinerMessage::History` → orders of some time together → per stream: sealed if its writer was fenced with a run open
//! (`seal`), then one walk over the heads of its objects, newest first, past its checkpoint only for partitions that lag so far → slices
//! to each owner shard → `ReadSlice`. Who has nothing of a log is told how it stood when a checkpoint was written, and what follows.
//!
//! Invariant: a stream is sealed only after the controller has fenced its writer, so what stands below the lowest seal is all that was
//! ever acknowledged from it. Nothing is passed over: what cannot be seen is an error, and the leader asks again. Only a leader that was
//! elected uncleanly goes on without what is missing, and only where the bucket says so.

use std::collections::{BTreeMap, BTreeSet};
use std::ops::Range;
use std::rc::Rc;
use std::time::Duration;

use sakia_config::PUTS_IN_FLIGHT_MAX;
use sakia_io::{Class, Moment, half_by_chance, now, sleep, spawn, timeout};
use sakia_metadata::image::Run;
use sakia_protocol::ids::{Offset, PartitionKey, Uuid};
use sakia_protocol::planted::{Planted, is_planted};
use sakia_remote::continuation::Older;
use sakia_remote::history::{Continued, RunSearch, Sought};
use sakia_remote::key::{KeySpace, ObjectPlace, StreamId};
use sakia_remote::limits::LIST_NAMES_MAX;
use sakia_remote::object::SliceHeader;
use sakia_remote::seal::{SEAL_LENGTH, is_seal, seal};
use sakia_remote::store::label::{LABEL_LENGTH, judge};
use sakia_remote::store::pages::Pages;
use sakia_remote::store::{CreateOnly, ListedObject, More, Put};
use sakia_remote::stream_checkpoint::{Checkpoint, LogState, LogStates, decode};
use sakia_remote::{ObjectKey, StoreError};
use tracing::{info, warn};

use super::wal_scan::{Unread, again, slices_in};
use crate::remote_wal::combiner::Combiner;
use crate::remote_wal::combiner::bucket::Bucket;
use crate::remote_wal::messages::{HistoryOrder, HistoryPart, Missing};
use crate::remote_wal::object_ack::stream::GaplessStream;
use crate::remote_wal::recovery::wal_scan::{
    SEARCH_ATTEMPT, SEARCH_GATHER, SEARCH_HEADS_AT_ONCE, SEARCH_RETRY, SEARCH_RETRY_MAX,
};

/// How long one request to the bucket is tried while a leader that opens its run reads what others left.
const HISTORY_PATIENCE: Duration = Duration::from_secs(30);

/// A stream, by its bucket and what its objects' names hold; and which of a partition's runs in it, since one broker may lead again.
type Walk = (u8, Uuid, StreamId, usize);

/// How logs stood by the newest checkpoints of streams that were looked at.
type Checkpoints = BTreeMap<(u8, Uuid, StreamId), Rc<LogStates>>;

/// One run of one order.
struct Leg {
    order: usize,
    /// Its place among the partition's runs.
    run: usize,
    first_object: u64,
    /// Objects below this number may be gone.
    floor: u64,
    is_last: bool,
    /// See `HistoryOrder::reached`.
    reached: Option<ObjectKey>,
    search: RunSearch,
}

/// An object of a gapless stream as it is listed.
struct Listed {
    number: u64,
    length: u64,
}

/// What stands under a number of a gapless stream.
#[derive(Clone, Copy, PartialEq, Eq)]
enum Slot {
    Sealed,
    Object,
}

impl Missing {
    /// Something is missing that must be there.
    pub(crate) fn accept(self, what: impl FnOnce() -> String) -> Result<(), String> {
        let what = what();
        match self {
            Self::Awaited => Err(format!("{what}; an unclean election has the partition go on without")),
            Self::GivenUp => {
                info!("a leader that was elected uncleanly goes on: {what}");
                Ok(())
            }
            Self::Older => {
                Err(format!("{what}; once DeleteRecords has given up what lies before, the log goes on without"))
            }
        }
    }
}

impl Combiner {
    pub(crate) fn add_history(&self, order: HistoryOrder) {
        self.histories.borrow_mut().push(order);
        self.history_wake.wake();
    }

    /// Reads for whoever opens, for ever.
    pub(crate) async fn read_histories_for_ever(self: Rc<Self>) {
        loop {
            self.history_wake.wait().await;
            // A broker that dies leaves many partitions at once: one walk for all of them.
            sleep(SEARCH_GATHER).await;
            // A bucket that does not answer delays only those that need it.
            let mut by_buckets: BTreeMap<(BTreeSet<u8>, Missing), Vec<HistoryOrder>> = BTreeMap::new();
            for order in self.histories.take() {
                let buckets = legs(0, &order).iter().map(|((bucket, ..), _)| *bucket).collect();
                by_buckets.entry((buckets, order.missing)).or_default().push(order);
            }
            for ((_, missing), orders) in by_buckets {
                spawn(Class::Foreground, self.clone().read_histories(orders, missing)).detach();
            }
        }
    }

    async fn read_histories(self: Rc<Self>, mut orders: Vec<HistoryOrder>, missing: Missing) {
        let mut walks: BTreeMap<Walk, BTreeMap<PartitionKey, Leg>> = BTreeMap::new();
        let (mut checkpoints, mut stood) = (Checkpoints::new(), Vec::new());
        for (number, order) in orders.iter_mut().enumerate() {
            stood.push(self.begin_where_it_stood(order, &mut checkpoints).await);
            if stood[number].is_ok() {
                for (walk, leg) in legs(number, order) {
                    walks.entry(walk).or_default().insert(order.key, leg);
                }
            }
        }
        let mut found: Vec<Result<BTreeMap<usize, Continued>, String>> =
            orders.iter().map(|_| Ok(BTreeMap::new())).collect();
        for ((bucket, incarnation, id, _), mut legs) in walks {
            let space = self.space_of(incarnation);
            let walked = match self.bucket(bucket) {
                Ok(bucket) => {
                    let stream = GaplessStream { bucket: bucket.clone(), space, id };
                    self.walk_runs(&stream, &mut legs, missing).await
                }
                Err(error) => Err(error.to_string()),
            };
            for leg in legs.into_values() {
                let searched = walked.clone().and_then(|()| {
                    let continued = leg.search.finish();
                    let accepted = continued.hole.map_or(Ok(()), |hole| missing.accept(|| hole.to_string()));
                    accepted.map(|()| continued)
                });
                match (searched, &mut found[leg.order]) {
                    (Ok(continued), Ok(runs)) => drop(runs.insert(leg.run, continued)),
                    (Err(why), found) => *found = Err(why),
                    (Ok(_), Err(_)) => {}
                }
            }
        }
        for ((order, found), stood) in orders.into_iter().zip(found).zip(stood) {
            let joined = stood.and_then(|stood| Ok(Continued { stood, ..join(found?, order.from) }));
            // The partition may have another leader by now.
            let _ = order.reply.send(joined);
        }
    }

    /// Has a search begin where the newest checkpoint that knows the log says how it stood, if that is wanted. Says how.
    async fn begin_where_it_stood(
        &self,
        order: &mut HistoryOrder,
        checkpoints: &mut Checkpoints,
    ) -> Result<Option<LogState>, String> {
        if order.part != HistoryPart::SinceCheckpoint {
            return Ok(None);
        }
        for run in order.runs.iter().rev() {
            let id = StreamId { broker: run.broker, broker_epoch: run.broker_epoch };
            let place = (run.bucket, run.incarnation, id);
            let logs = match checkpoints.get(&place) {
                Some(logs) => logs.clone(),
                None => {
                    let bucket = self.bucket(run.bucket).map_err(|error| error.to_string())?.clone();
                    let stream = GaplessStream { bucket, space: self.space_of(run.incarnation), id };
                    let logs = Rc::new(stream.newest_checkpoint().await?.1.logs);
                    checkpoints.insert(place, logs.clone());
                    logs
                }
            };
            if let Some(log) = logs.get(&order.key).filter(|log| log.end > order.from && is_of(&order.runs, log)) {
                order.from = log.end;
                return Ok(Some(log.clone()));
            }
        }
        Ok(None)
    }

    /// Looks at a stream's objects from the newest back, until none of these runs can have more there.
    async fn walk_runs(
        &self,
        stream: &GaplessStream,
        legs: &mut BTreeMap<PartitionKey, Leg>,
        missing: Missing,
    ) -> Result<(), String> {
        stream.is_in_its_bucket().await?;
        let partitions = legs.len();
        let floor = legs.values().map(|leg| leg.floor).max().unwrap_or(0);
        let (mut covers, Checkpoint { last: rows, .. }) = stream.newest_checkpoint().await?;
        if covers < floor {
            missing.accept(|| format!("the checkpoint of {floor} objects of {} is not found", stream.prefix()))?;
            covers = floor;
        }
        let end = match legs.values().any(|leg| leg.is_last) {
            true => self.seal(stream, covers).await?,
            false => u64::MAX,
        };
        let mut newest = stream.list(covers..u64::MAX).await?;
        newest.retain(|object| object.number < end && object.length != SEAL_LENGTH);
        if end != u64::MAX
            && let Some(number) = first_missing(covers..end, &newest)
        {
            missing.accept(|| format!("object {} is missing", stream.object(number)))?;
        }
        let mut wanted: BTreeSet<PartitionKey> = legs.keys().copied().collect();
        let is_beginning_gone = covers == 0 && end == u64::MAX && newest.first().is_none_or(|first| first.number > 0);
        let mut looked = stream.read_heads(newest, (&mut *legs, &mut wanted), missing).await?;
        if is_beginning_gone {
            // Of a stream that is over, and so short that it never had a checkpoint, or so old that nothing is left of it.
            legs.iter_mut().filter(|(key, _)| wanted.contains(key)).for_each(|(_, leg)| leg.search.older_are_gone());
        }
        // What the checkpoint does not name has no older slices.
        wanted.retain(|key| {
            let (leg, row) = (legs.get_mut(key), rows.get(key));
            leg.zip(row).is_some_and(|(leg, row)| leg.search.reaches(row.end) == Older::Matter)
        });
        let last = |key: &PartitionKey| {
            let (leg, row) = (legs.get(key)?, rows.get(key)?);
            Some(newest_wanted(row.object, (&stream.space, stream.id), leg.reached.as_ref()))
        };
        let mut below = wanted.iter().filter_map(last).max().map_or(0, |newest| newest + 1);
        while below > 0 && !wanted.is_empty() {
            let from = below.saturating_sub(u64::try_from(LIST_NAMES_MAX).expect("a small constant"));
            let page = stream.list(from..below).await?;
            let first = page.first().map_or(below, |object| object.number);
            let is_cut_short = end != u64::MAX && first > from.max(floor);
            if is_cut_short {
                missing.accept(|| format!("objects {from} to {first} of {} are not listed", stream.prefix()))?;
            }
            looked += stream.read_heads(page, (&mut *legs, &mut wanted), missing).await?;
            below = from;
            if is_cut_short {
                below = 0;
            } else if first > from && stream.begins_at(first).await? {
                // Retention took all before it.
                legs.iter_mut()
                    .filter(|(key, _)| wanted.contains(key))
                    .for_each(|(_, leg)| leg.search.older_are_gone());
                below = 0;
            }
        }
        info!(stream = stream.prefix(), partitions, looked, "what leaders here lack was looked for");
        Ok(())
    }

    /// Ends the stream of a fenced writer, and gives the number at which it ends: all below stand. Rule: R16.
    ///
    /// The writer may still live and go on putting, as many objects ahead as it has PUTs in flight: so twice as many numbers are sealed
    /// at once, and it cannot outrun them.
    async fn seal(&self, stream: &GaplessStream, covers: u64) -> Result<u64, String> {
        if self.gapless.is_open(stream) {
            return Err("the stream is this broker's own, and not over".to_owned());
        }
        let listed = stream.list(covers..u64::MAX).await?;
        let mut from = may_end_at(covers, &listed);
        if is_planted(Planted::SealedWhereCollected) {
            from = 0;
        }
        let width = u64::try_from(self.settings.wal.puts_in_flight * 2).expect("usize fits u64");
        if is_planted(Planted::SealedAtTheTop) {
            from = listed.last().map_or(covers, |last| last.number + 1 + width);
        }
        loop {
            let slots: Vec<_> = (from..from + width)
                .map(|number| {
                    let (key, bucket) = (stream.object(number), stream.bucket.clone());
                    (number, spawn(Class::Foreground, bucket.seal_slot(key)))
                })
                .collect();
            let mut lowest = None;
            for (number, slot) in slots {
                if slot.await? == Slot::Sealed {
                    lowest = lowest.or(Some(number));
                }
            }
            if let Some(end) = lowest {
                info!(stream = stream.prefix(), end, "a gapless object stream is sealed");
                return Ok(end);
            }
            from += width;
        }
    }
}

impl GaplessStream {
    /// In another bucket it would seem empty, and be sealed at its beginning.
    async fn is_in_its_bucket(&self) -> Result<(), String> {
        let key = self.space.label();
        let label = again(patience(), || self.bucket.search.get(&key, 0..LABEL_LENGTH)).await;
        judge(label, self.bucket.number).map_err(|why| why.to_string())
    }

    /// Reads the heads of these objects, the newest first, for as long as somebody wants more. Gives how many.
    async fn read_heads(
        &self,
        mut objects: Vec<Listed>,
        (legs, wanted): (&mut BTreeMap<PartitionKey, Leg>, &mut BTreeSet<PartitionKey>),
        missing: Missing,
    ) -> Result<usize, String> {
        let count = objects.len();
        while !objects.is_empty() && !wanted.is_empty() {
            let oldest = objects.len().saturating_sub(SEARCH_HEADS_AT_ONCE);
            let keys = Rc::new(wanted.clone());
            let reads: Vec<_> = objects
                .drain(oldest..)
                .rev()
                .map(|object| {
                    let (key, bucket) = (self.object(object.number), self.bucket.clone());
                    let read = bucket.slices_of_run(key, object.length, keys.clone(), missing);
                    (object.number, spawn(Class::Foreground, read))
                })
                .collect();
            for (number, read) in reads {
                let (object, slices) = read.await?;
                for (place, header) in slices {
                    let leg = legs.get_mut(&header.key).expect("only wanted partitions were read");
                    if number >= leg.first_object && leg.search.offer(&object, place, &header) == Older::DoNotMatter {
                        wanted.remove(&header.key);
                    }
                }
                wanted.retain(|key| legs.get(key).is_some_and(|leg| leg.first_object < number));
            }
        }
        Ok(count - objects.len())
    }

    /// The newest checkpoint of a stream, and how many objects it covers. A young stream has none. In place of a damaged one there is the one
    /// before it, or none: objects say the same, but for those that were deleted since.
    async fn newest_checkpoint(&self) -> Result<(u64, Checkpoint), String> {
        let prefix = self.space.checkpoint_prefix(self.id);
        let (mut listed, mut pages) = (Vec::new(), Pages::new(&*self.bucket.search, &prefix));
        // Those before it go one by one, and one whose deletion failed stays: in the end there may be pages of them.
        loop {
            let page = again(patience(), async || pages.next().await).await;
            let Some(page) = page.map_err(|error| error.to_string())? else { break };
            listed.extend(page);
        }
        for one in listed.iter().rev() {
            if let Some(found) = self.read_checkpoint(one).await? {
                return Ok(found);
            }
            warn!(checkpoint = %one.key, "a checkpoint is damaged: more of its stream has to be read");
        }
        Ok((0, Checkpoint::default()))
    }

    /// `None`: it is damaged. What comes so is read once more: a bit may have turned on its way.
    async fn read_checkpoint(&self, listed: &ListedObject) -> Result<Option<(u64, Checkpoint)>, String> {
        let covers = self.space.parse_checkpoint(self.id, &listed.key);
        for _ in 0..2 {
            let read = again(patience(), || self.bucket.search.get(&listed.key, 0..listed.length)).await;
            let bytes = read.map_err(|error| format!("checkpoint {}: {error}", listed.key))?;
            if let Some(found) = covers.zip(decode(&bytes)) {
                return Ok(Some(found));
            }
        }
        Ok(None)
    }

    /// Objects and seals with these numbers, in order.
    async fn list(&self, numbers: Range<u64>) -> Result<Vec<Listed>, String> {
        let (mut listed, mut from) = (Vec::new(), numbers.start);
        loop {
            let (page, more) = self.page(from).await?;
            from = page.last().map_or(from, |last| last.number + 1);
            let is_last = page.is_empty() || more == More::No || from >= numbers.end;
            listed.extend(page.into_iter().filter(|object| numbers.contains(&object.number)));
            if is_last {
                return Ok(listed);
            }
        }
    }

    /// Whether nothing older is left. Else something is missing in the midst of it, which retention does not take.
    async fn begins_at(&self, number: u64) -> Result<bool, String> {
        let (oldest, _) = self.page(0).await?;
        Ok(oldest.first().is_none_or(|oldest| oldest.number >= number))
    }

    async fn page(&self, from: u64) -> Result<(Vec<Listed>, More), String> {
        let (prefix, after) = (self.prefix(), from.checked_sub(1).map(|before| self.object(before)));
        let page = again(patience(), || self.bucket.search.list(&prefix, after.as_ref())).await;
        let page = page.map_err(|error| error.to_string())?;
        let listed = page.objects.iter().filter_map(|object| {
            Some(Listed { number: self.space.parse_gapless(self.id, &object.key)?, length: object.length })
        });
        Ok((listed.collect(), page.more))
    }
}

impl Bucket {
    async fn slices_of_run(
        self: Rc<Self>,
        key: ObjectKey,
        length: u64,
        wanted: Rc<BTreeSet<PartitionKey>>,
        missing: Missing,
    ) -> Result<(ObjectPlace, Vec<(usize, SliceHeader)>), String> {
        let slices = match self.read_head_of(&key, length, patience(), |head| slices_in(head, &wanted)).await {
            Ok(slices) => slices,
            Err(Unread::Failed(error)) => return Err(format!("object {key}: {error}")),
            Err(lost) => {
                missing.accept(|| format!("object {key}: {lost}"))?;
                Vec::new()
            }
        };
        Ok((ObjectPlace { bucket: self.number, key }, slices))
    }

    async fn seal_slot(self: Rc<Self>, key: ObjectKey) -> Result<Slot, String> {
        let (deadline, mut pause) = (patience(), SEARCH_RETRY);
        loop {
            let put = Put { key: key.clone(), parts: vec![seal()], create_only: CreateOnly::Yes };
            let unanswered = |_| Err(StoreError::late(SEARCH_ATTEMPT));
            let failed = match timeout(SEARCH_ATTEMPT, self.search.put(put)).await.unwrap_or_else(unanswered) {
                Ok(()) => return Ok(Slot::Sealed),
                Err(StoreError::Exists) => match again(deadline, || self.search.get(&key, 0..SEAL_LENGTH)).await {
                    Ok(bytes) if is_seal(&bytes) => return Ok(Slot::Sealed),
                    // Or something shorter than any seal: whoever reads the stream says so.
                    Ok(_) | Err(StoreError::OutOfRange { .. }) => return Ok(Slot::Object),
                    Err(error) => error,
                },
                Err(error) => error,
            };
            if now() + pause >= deadline {
                return Err(format!("{key} cannot be sealed: {failed}"));
            }
            sleep(half_by_chance(pause)).await;
            pause = (pause * 2).min(SEARCH_RETRY_MAX);
        }
    }
}

/// Until when one request is tried: a walk may take as long as it needs, while it gets on.
fn patience() -> Moment {
    now() + HISTORY_PATIENCE
}

/// The runs of an order that reach beyond its log, and in which stream each lies.
fn legs(number: usize, order: &HistoryOrder) -> Vec<(Walk, Leg)> {
    let mut legs: Vec<(Walk, Leg)> = Vec::new();
    for (place, run) in order.runs.iter().enumerate() {
        let below = run.end.or_else(|| order.runs.get(place + 1).map(|next| next.start));
        let is_forgotten = place + 1 < order.runs.len() && is_planted(Planted::EarlierRunsForgotten);
        if below.is_some_and(|below| below <= order.from) || is_forgotten {
            continue;
        }
        let stream = StreamId { broker: run.broker, broker_epoch: run.broker_epoch };
        let earlier = legs.iter().filter(|((.., other, _), _)| *other == stream).count();
        let sought = Sought { start: run.start, below, from: order.from };
        let leg = Leg {
            order: number,
            run: place,
            first_object: run.first_object,
            floor: if below.is_none() { order.floor } else { 0 },
            is_last: below.is_none(),
            reached: order.reached.clone(),
            search: if order.part == HistoryPart::Newest { RunSearch::newest(sought) } else { RunSearch::new(sought) },
        };
        legs.push(((run.bucket, run.incarnation, stream, earlier), leg));
    }
    legs
}

/// The newest object of a stream that may hold what is looked for, where this one holds the partition's last slice. Pure.
fn newest_wanted(last: u64, (space, stream): (&KeySpace, StreamId), reached: Option<&ObjectKey>) -> u64 {
    let reached = reached.and_then(|object| space.parse_gapless(stream, object));
    reached.map_or(last, |reached| reached.min(last))
}

/// Whether a log that stood so is one that these runs go on from: no later leadership began before its end. Pure.
fn is_of(runs: &[Run], log: &LogState) -> bool {
    let latest = log.epochs.last().map(|(epoch, _)| *epoch);
    let later = runs.iter().find(|run| Some(run.leader_epoch) > latest);
    log.start < log.end && later.is_none_or(|later| log.end <= later.start)
}

/// Where a stream may end: at the first number from `covers` on that does not stand. Not where so many objects stand behind it that it must
/// have stood, since no writer is further ahead: somebody deleted that one, and a seal in its place would end the stream before what
/// was acknowledged, and leave its writer free to go on.
fn may_end_at(covers: u64, listed: &[Listed]) -> u64 {
    let objects = || listed.iter().filter(|object| object.length != SEAL_LENGTH).map(|object| object.number);
    let ahead_max = u64::try_from(PUTS_IN_FLIGHT_MAX).expect("a small constant");
    let stood = objects().next_back().map_or(covers, |newest| covers.max((newest + 1).saturating_sub(ahead_max)));
    let standing =
        objects().skip_while(|number| *number < stood).zip(stood..).take_while(|(number, next)| number == next);
    stood + u64::try_from(standing.count()).expect("usize fits u64")
}

/// The first of these numbers without an object. Those that there are come in order.
fn first_missing(mut numbers: Range<u64>, objects: &[Listed]) -> Option<u64> {
    if is_planted(Planted::SealedAtTheTop) || is_planted(Planted::SealedWhereCollected) {
        return None;
    }
    let mut listed = objects.iter().map(|object| object.number);
    numbers.find(|number| listed.next() != Some(*number))
}

/// What was found in several runs, in the order of their offsets. Where objects are gone, so is what lies before them; behind a hole
/// nothing is taken, nor behind a run of which another search finds the rest.
fn join(runs: BTreeMap<usize, Continued>, from: Offset) -> Continued {
    let (slices, marks) = (Vec::new(), Vec::new());
    let mut joined = Continued { stood: None, end: from, begin: None, slices, marks, hole: None };
    for (_, run) in runs {
        if run.begin.is_some() {
            joined = run;
            continue;
        }
        if joined.hole.is_none() && !joined.is_cut() {
            joined.slices.extend(run.slices);
            (joined.marks, joined.hole) = (run.marks, run.hole);
        }
        joined.end = run.end;
    }
    joined
}

#[cfg(test)]
mod tests {
    use std::time::Duration;

    use bytes::Bytes;
    use sakia_io::sim::World;
    use sakia_protocol::batch::Compression;
    use sakia_protocol::ids::{BrokerEpoch, BrokerId, LeaderEpoch, PartitionIndex};
    use sakia_remote::continuation::PlacedSlice;
    use sakia_remote::key::GAPLESS;
    use sakia_remote::store::SimulatedBucket;
    use sakia_remote::stream_checkpoint::encode;

    use super::*;
    use crate::remote_wal::combiner::BucketState;
    use crate::remote_wal::recovery::wal_scan::tests::settings;

    #[test]
    fn the_newest_checkpoint_is_found_behind_more_old_ones_than_a_page_has() {
        let (world, bucket, wal) = (World::new(1), SimulatedBucket::new(1), settings().wal);
        let finding = async move {
            let id = StreamId { broker: BrokerId::new(1), broker_epoch: BrokerEpoch::new(1) };
            let seen = Rc::new(Bucket::new(0, &bucket.client("one"), &wal, BucketState::default()));
            let stream = GaplessStream { bucket: seen, space: KeySpace::new("p", "i"), id };
            assert_eq!(stream.newest_checkpoint().await, Ok((0, Checkpoint::default())));
            for covers in 1..=2100 {
                bucket.overwrite(&stream.space.checkpoint(id, covers), encode(&Checkpoint::default()));
            }
            assert_eq!(stream.newest_checkpoint().await, Ok((2100, Checkpoint::default())));
        };
        world.block_on(&world.machine("one"), Duration::from_secs(60), finding).expect("it ends");
    }

    #[test]
    fn a_damaged_checkpoint_is_passed_over_for_the_one_before_it_or_none() {
        let (world, bucket, wal) = (World::new(1), SimulatedBucket::new(1), settings().wal);
        let finding = async move {
            let id = StreamId { broker: BrokerId::new(1), broker_epoch: BrokerEpoch::new(1) };
            let seen = Rc::new(Bucket::new(0, &bucket.client("one"), &wal, BucketState::default()));
            let stream = GaplessStream { bucket: seen, space: KeySpace::new("p", "i"), id };
            let mut damaged = encode(&Checkpoint::default()).to_vec();
            damaged[10] ^= 1;
            bucket.overwrite(&stream.space.checkpoint(id, 7), encode(&Checkpoint::default()));
            bucket.overwrite(&stream.space.checkpoint(id, 9), damaged.clone().into());
            assert_eq!(stream.newest_checkpoint().await, Ok((7, Checkpoint::default())));
            bucket.overwrite(&stream.space.checkpoint(id, 7), damaged.into());
            assert_eq!(stream.newest_checkpoint().await, Ok((0, Checkpoint::default())));
        };
        world.block_on(&world.machine("one"), Duration::from_secs(60), finding).expect("it ends");
    }

    #[test]
    fn an_empty_object_is_neither_a_checkpoint_nor_a_seal() {
        let (world, bucket, wal) = (World::new(1), SimulatedBucket::new(1), settings().wal);
        let finding = async move {
            let id = StreamId { broker: BrokerId::new(1), broker_epoch: BrokerEpoch::new(1) };
            let seen = Rc::new(Bucket::new(0, &bucket.client("one"), &wal, BucketState::default()));
            let stream = GaplessStream { bucket: seen.clone(), space: KeySpace::new("p", "i"), id };
            bucket.overwrite(&stream.space.checkpoint(id, 7), encode(&Checkpoint::default()));
            bucket.overwrite(&stream.space.checkpoint(id, 9), Bytes::new());
            assert_eq!(stream.newest_checkpoint().await, Ok((7, Checkpoint::default())));
            bucket.overwrite(&stream.object(9), Bytes::new());
            assert!(matches!(seen.clone().seal_slot(stream.object(9)).await, Ok(Slot::Object)));
            assert!(matches!(seen.seal_slot(stream.object(10)).await, Ok(Slot::Sealed)));
        };
        world.block_on(&world.machine("one"), Duration::from_secs(60), finding).expect("it ends");
    }

    #[test]
    fn the_rest_of_a_run_that_is_left_to_another_search_is_not_stepped_over() {
        let slice = |(base, next): &(i64, i64)| PlacedSlice {
            object: ObjectPlace { bucket: 0, key: ObjectKey::new("o") },
            number: 0,
            header: SliceHeader {
                key: PartitionKey { topic_id: Uuid::ZERO, partition: PartitionIndex::new(0) },
                leader_epoch: LeaderEpoch::new(1),
                base: Offset::new(*base),
                next: Offset::new(*next),
                start: 0,
                end: 1,
                crc32c: 0,
                max_timestamp_ms: 0,
                log_start: Offset::ZERO,
                codec: Compression::None,
                raw_length: 1,
            },
        };
        let run = |end, slices: &[(i64, i64)]| {
            let (end, slices) = (Offset::new(end), slices.iter().map(slice).collect());
            Continued { stood: None, end, begin: None, slices, marks: Vec::new(), hole: None }
        };
        let joined = |first: &[(i64, i64)]| {
            let found = join([(0, run(40, first)), (1, run(90, &[(40, 90)]))].into(), Offset::ZERO);
            (found.end.get(), found.slices.len())
        };
        assert_eq!(joined(&[(0, 20), (20, 40)]), (90, 3));
        assert_eq!(joined(&[(0, 20)]), (90, 1), "the next search begins at 20");
        assert_eq!(joined(&[]), (90, 1), "the log holds all of the first run");
    }

    #[test]
    fn a_log_is_gone_on_from_where_it_stood_unless_a_later_leader_began_before_that() {
        let run = |epoch, start| Run {
            bucket: 0,
            broker: BrokerId::new(1),
            broker_epoch: BrokerEpoch::new(1),
            incarnation: Uuid::ZERO,
            first_object: 0,
            leader_epoch: LeaderEpoch::new(epoch),
            start: Offset::new(start),
            end: None,
        };
        let runs = [run(1, 0), run(3, 40)];
        let is_of = |epoch, start, end| {
            let epochs = vec![(LeaderEpoch::new(epoch), Offset::ZERO)];
            is_of(
                &runs,
                &LogState { end: Offset::new(end), start: Offset::new(start), epochs, producers: Bytes::new() },
            )
        };
        assert_eq!([is_of(1, 0, 40), is_of(1, 0, 41), is_of(3, 0, 90)], [true, false, true]);
        assert!(!is_of(3, 90, 90), "nothing would have to be read later");
    }

    #[test]
    fn a_search_goes_on_in_its_stream_where_the_one_before_it_came_to() {
        let space = KeySpace::new("p", "i");
        let stream = |epoch| StreamId { broker: BrokerId::new(1), broker_epoch: BrokerEpoch::new(epoch) };
        let reached = |epoch, number| space.wal_object(stream(epoch), GAPLESS + number);
        let newest = |reached: Option<ObjectKey>| newest_wanted(5000, (&space, stream(7)), reached.as_ref());
        assert_eq!([newest(None), newest(Some(reached(7, 1200)))], [5000, 1200]);
        assert_eq!(newest(Some(reached(8, 1200))), 5000, "it came to the end of a later one");
        assert_eq!(newest(Some(reached(7, 5001))), 5000, "which is newer than the checkpoint");
    }

    #[test]
    fn a_stream_ends_where_an_object_never_stood_and_not_where_one_was_deleted() {
        let end = |numbers: &mut dyn Iterator<Item = u64>| {
            let listed: Vec<Listed> = numbers.map(|number| Listed { number, length: 1000 }).collect();
            may_end_at(10, &listed)
        };
        assert_eq!(end(&mut (0..0)), 10);
        assert_eq!(end(&mut (10..20)), 20);
        assert_eq!(end(&mut (10..20).chain(21..24)), 20, "later ones were on their way too");
        assert_eq!(end(&mut (10..20).chain(21..84)), 20, "as many as any writer may have");
        assert_eq!(end(&mut (10..20).chain(21..85)), 85);
        assert_eq!(end(&mut (10..20).chain(21..90).chain(91..93)), 90);
    }

    #[test]
    fn the_first_object_that_is_missing_is_named() {
        let missing = |numbers: &[u64]| {
            let listed: Vec<Listed> = numbers.iter().map(|number| Listed { number: *number, length: 1000 }).collect();
            first_missing(3..7, &listed)
        };
        assert_eq!([missing(&[3, 4, 5, 6]), missing(&[3, 5, 6]), missing(&[3, 4, 5])], [None, Some(4), Some(6)]);
    }

    #[test]
    fn a_seal_stands_where_a_stream_ends() {
        let object = |number| Listed { number, length: 1000 };
        let seal = |number| Listed { number, length: SEAL_LENGTH };
        assert_eq!(may_end_at(0, &[object(0), object(1), seal(2), object(3), seal(4)]), 2);
    }
}
