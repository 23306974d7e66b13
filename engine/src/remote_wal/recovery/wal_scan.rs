//! What in the bucket continues the logs of leaders that may lack records (Rule: R20).
//!
//! Path: `CombinerMessage::Search` → orders of some time together → one walk per broker that may have led them, its newest
//! objects first, heads alone → where time was short, further back for logs that were found there (`look_further`) → the chain of slices to
//! each owner shard → `ReadSlice`, one GET per slice.
//!
//! Invariant: what cannot be read is not passed over: a search either saw every object that may matter, or says why not. Only an empty log takes
//! what was found until then: the next search goes on from its end.
//! Objects that were deleted meanwhile are old, and hold nothing that is still looked for.

use std::collections::btree_map::Entry;
use std::collections::{BTreeMap, BTreeSet};
use std::rc::Rc;
use std::time::Duration;

use bytes::Bytes;
use sakia_io::{Class, Moment, Reply, blocking, half_by_chance, now, sleep, spawn, timeout};
use sakia_protocol::ids::{BrokerId, PartitionKey};
use sakia_remote::continuation::{Older, PlacedSlice, Search};
use sakia_remote::get::check_slice;
use sakia_remote::key::{KeySpace, ObjectPlace, StreamId};
use sakia_remote::limits::HEAD_BYTES;
use sakia_remote::object::{HeadView, ObjectError, SliceHeader, read_head};
use sakia_remote::store::ListedObject;
use sakia_remote::store::pages::Pages;
use sakia_remote::{ObjectKey, StoreError};
use tracing::{info, warn};

use crate::remote_wal::combiner::Combiner;
use crate::remote_wal::combiner::bucket::Bucket;
use crate::remote_wal::messages::{SearchOrder, SliceError};

/// How long a search waits for one answer of the bucket.
pub const SEARCH_ATTEMPT: Duration = Duration::from_secs(5);

/// See `SEARCH_RETRY`. Leaders that begin while a bucket is overloaded must not keep it so.
pub const SEARCH_RETRY_MAX: Duration = Duration::from_secs(5);
const _: () = assert!(SEARCH_RETRY_MAX.as_secs() < SEARCH_LIMIT.as_secs());

/// Pause before a search repeats what failed. It doubles up to the longest.
pub const SEARCH_RETRY: Duration = Duration::from_millis(100);

/// Heads of objects that a search reads at once.
pub const SEARCH_HEADS_AT_ONCE: usize = 16;

/// How long a search waits for others to go with it.
pub const SEARCH_GATHER: Duration = Duration::from_millis(50);

/// How long it may take to list these objects, to look at older ones for logs that were found, and to read what continues them, while the
/// bucket answers: a busy broker leaves some hundred pages of names in an hour. At the bound as above.
pub const SEARCH_MAX: Duration = Duration::from_mins(5);
const _: () = assert!(SEARCH_LIMIT.as_secs() < SEARCH_MAX.as_secs());

/// How long an uncleanly elected leader waits for an answer of the bucket, and looks at the newest objects of one broker, for what continues
/// its log. After it the leader serves what it has, unless something was found.
pub const SEARCH_LIMIT: Duration = Duration::from_secs(30);

/// An object of a stream, small: a walk holds all of a broker's.
struct Numbered {
    bucket: Rc<Bucket>,
    stream: StreamId,
    sequence: u64,
    length: u64,
}

/// Why the head of an object was not read.
#[derive(Debug, thiserror::Error)]
pub(crate) enum Unread {
    /// The bucket does not have it, or less of it than it was listed with.
    #[error("it is missing")]
    Gone,
    /// It is not what was written.
    #[error("it is damaged: {0}")]
    Damaged(ObjectError),
    /// The bucket does not answer.
    #[error(transparent)]
    Failed(StoreError),
}

/// A log that is to be continued.
struct Log {
    search: Search,
    /// Why it is not known what some broker left of it.
    searched: Result<(), String>,
    reply: Reply<Result<Vec<PlacedSlice>, String>>,
}

/// By partition.
type Logs = BTreeMap<PartitionKey, Log>;

impl Log {
    /// Tells what continues it, or why that is not known. The partition may have another leader by now.
    fn answer(self) {
        let chain = self.search.chain();
        let _ = self.reply.send(if chain.is_empty() { self.searched.map(|()| chain) } else { Ok(chain) });
    }
}

/// What one broker left, and partitions that may have more there.
struct Walk {
    space: KeySpace,
    broker: BrokerId,
    /// Those that were not looked at yet, the newest last.
    objects: Vec<Numbered>,
    keys: BTreeSet<PartitionKey>,
}

/// Slices of an object that some search looks for.
type Found = (ObjectPlace, Vec<(usize, SliceHeader)>);

impl Combiner {
    pub(crate) fn add_search(&self, order: SearchOrder) {
        self.searches.borrow_mut().push(order);
        self.search_wake.wake();
    }

    /// Walks through the bucket for whoever waits, for ever.
    pub(crate) async fn search_for_ever(self: Rc<Self>) {
        loop {
            self.search_wake.wait().await;
            // Partitions come back together: one walk for all of them.
            sleep(SEARCH_GATHER).await;
            let orders = self.searches.take();
            if orders.is_empty() {
                continue;
            }
            let (mut of_broker, mut logs) = (BTreeMap::<BrokerId, BTreeSet<PartitionKey>>::new(), Logs::new());
            for SearchOrder { key, replicas, end, epoch, reply } in orders {
                for broker in replicas {
                    of_broker.entry(broker).or_default().insert(key);
                }
                logs.insert(key, Log { search: Search::new(end, epoch), searched: Ok(()), reply });
            }
            match self.walk_all(of_broker, &mut logs).await {
                // Whoever comes later does not wait for it. It goes on only where this took `SEARCH_LIMIT`, so there are few at once.
                Ok(walks) => spawn(Class::Background, look_further(walks, logs)).detach(),
                Err(why) => logs.into_values().for_each(|log| Log { searched: Err(why.clone()), ..log }.answer()),
            }
        }
    }

    /// Answers for each log as soon as everything is known of it. Others may need every object of an hour.
    async fn walk_all(
        &self,
        of_broker: BTreeMap<BrokerId, BTreeSet<PartitionKey>>,
        logs: &mut Logs,
    ) -> Result<Vec<Walk>, String> {
        let deadline = now() + SEARCH_LIMIT;
        let space = loop {
            match self.space() {
                Some(space) => break space,
                None if now() >= deadline => return Err("the broker is not registered".to_owned()),
                None => sleep(SEARCH_RETRY).await,
            }
        };
        let mut walks: Vec<Walk> = Vec::new();
        for (broker, mut keys) in of_broker {
            keys.retain(|key| is_not_found(logs, key));
            if !keys.is_empty() {
                let mut walk = Walk::new(&space, broker, self.list(&space, broker).await?, keys);
                walk.go_on(logs, now() + SEARCH_LIMIT).await;
                for earlier in &mut walks {
                    earlier.keys.retain(|key| is_not_found(logs, key));
                }
                walks.push(walk);
            }
        }
        Ok(walks)
    }

    /// A broker's objects in all buckets: each of its processes may have written to another one.
    async fn list(&self, space: &KeySpace, broker: BrokerId) -> Result<Vec<Numbered>, String> {
        let mut found = Vec::new();
        for bucket in &self.buckets {
            let listed = bucket.objects_of(space, broker).await;
            found.extend(listed.map_err(|error| format!("bucket {}: {error}", bucket.number))?);
        }
        Ok(found)
    }

    /// Reads one slice.
    pub(crate) fn read_slice(self: &Rc<Self>, slice: PlacedSlice, reply: Reply<Result<Bytes, SliceError>>) {
        let combiner = self.clone();
        spawn(Class::Background, async move {
            let read = match combiner.bucket(slice.object.bucket) {
                Ok(bucket) => bucket.read_slice(&slice, now() + SEARCH_LIMIT).await,
                Err(error) => Err(SliceError::Unanswered(error.to_string())),
            };
            // The partition may have another leader by now.
            let _ = reply.send(read);
        })
        .detach();
    }
}

/// Whether any broker may have what continues a log. One alone led in its last epoch.
fn is_not_found(logs: &Logs, key: &PartitionKey) -> bool {
    logs.get(key).is_some_and(|log| !log.search.has_found())
}

/// Answers for logs of which everything is known, or nothing was found among the newest objects. Of the others there is more further back, and
/// these walks go on for them.
async fn look_further(mut walks: Vec<Walk>, logs: Logs) {
    let is_unfinished = |log: &Log| log.searched.is_err() && log.search.has_slices();
    let (mut logs, known): (Logs, Logs) = logs.into_iter().partition(|(_, log)| is_unfinished(log));
    known.into_values().for_each(Log::answer);
    logs.values_mut().for_each(|log| log.searched = Ok(()));
    let end = now() + SEARCH_MAX;
    for walk in &mut walks {
        walk.keys.retain(|key| logs.contains_key(key));
        walk.go_on(&mut logs, end).await;
    }
    logs.into_values().for_each(Log::answer);
}

impl Walk {
    fn new(space: &KeySpace, broker: BrokerId, mut objects: Vec<Numbered>, keys: BTreeSet<PartitionKey>) -> Self {
        objects.sort_by_key(|object| (object.stream, object.sequence));
        Self { space: space.clone(), broker, objects, keys }
    }

    /// Goes on where it came to. That may be too much to look at until `end`: what is looked for may be of another broker, and logs that need
    /// nothing more of this one are known as well as before.
    async fn go_on(&mut self, logs: &mut Logs, end: Moment) {
        if let Err(why) = self.look_back(logs, end).await {
            for key in &self.keys {
                if let Some(log) = logs.get_mut(key) {
                    log.searched = Err(why.clone());
                }
            }
        }
    }

    /// Looks at objects from the newest back, until none of these partitions can have more there. Leaves those that may.
    async fn look_back(&mut self, logs: &mut Logs, end: Moment) -> Result<(), String> {
        let (all, partitions) = (self.objects.len(), self.keys.len());
        while !self.objects.is_empty() && !self.keys.is_empty() {
            let first = self.objects.len().saturating_sub(SEARCH_HEADS_AT_ONCE);
            let (wanted, deadline) = (Rc::new(self.keys.clone()), end.min(now() + SEARCH_LIMIT));
            let read = |object: &Numbered| {
                let key = self.space.wal_object(object.stream, object.sequence);
                let read = object.bucket.clone().slices_of(key, object.length, wanted.clone(), deadline);
                spawn(Class::Background, read)
            };
            let reads: Vec<_> = self.objects[first..].iter().rev().map(read).collect();
            for read in reads {
                let (object, slices) = read.await?;
                let mut ended = Vec::new();
                for (number, header) in slices {
                    // A newer object may have told all that there is of it.
                    let Some(log) = logs.get_mut(&header.key) else { continue };
                    if log.search.offer(&object, number, &header) == Older::DoNotMatter {
                        ended.push(header.key);
                    }
                }
                for key in ended {
                    self.keys.remove(&key);
                    if let Entry::Occupied(log) = logs.entry(key)
                        && log.get().search.is_over()
                    {
                        Log { searched: Ok(()), ..log.remove() }.answer();
                    }
                }
            }
            self.objects.truncate(first);
        }
        let (broker, looked) = (self.broker, all - self.objects.len());
        if looked > 0 {
            info!(%broker, partitions, objects = all, looked, "the bucket was searched for what continues logs here");
        }
        Ok(())
    }
}

impl Bucket {
    /// A broker's objects here. Where a store can only list whole folders a page may take as long as all of them.
    async fn objects_of(self: &Rc<Self>, space: &KeySpace, broker: BrokerId) -> Result<Vec<Numbered>, StoreError> {
        let (prefix, end) = (space.broker_prefix(broker), now() + SEARCH_MAX);
        let (mut found, mut pages) = (Vec::new(), Pages::new(&*self.search, &prefix));
        loop {
            let deadline = end.min(now() + SEARCH_LIMIT);
            let page = again_within(SEARCH_LIMIT, deadline, async || pages.next().await).await?;
            let Some(page) = page else { return Ok(found) };
            let number = |object: &ListedObject| {
                let (stream, sequence) = space.parse_wal_object(&object.key)?;
                Some(Numbered { bucket: self.clone(), stream, sequence, length: object.length })
            };
            found.extend(page.iter().filter_map(number));
        }
    }

    /// The slices of these partitions in one object, by its head. An object that is gone or damaged has none.
    async fn slices_of(
        self: Rc<Self>,
        key: ObjectKey,
        length: u64,
        wanted: Rc<BTreeSet<PartitionKey>>,
        deadline: Moment,
    ) -> Result<Found, String> {
        let slices = match self.read_head_of(&key, length, deadline, |head| slices_in(head, &wanted)).await {
            Ok(slices) => slices,
            Err(Unread::Gone) => Vec::new(),
            Err(Unread::Damaged(error)) => {
                warn!(object = %key, "an object is damaged, what it held is not found: {error}");
                Vec::new()
            }
            Err(Unread::Failed(error)) => return Err(error.to_string()),
        };
        Ok((ObjectPlace { bucket: self.number, key }, slices))
    }

    /// Reads one slice. What comes damaged is read once more: a bit may have turned on its way.
    async fn read_slice(&self, slice: &PlacedSlice, deadline: Moment) -> Result<Bytes, SliceError> {
        let PlacedSlice { object, number, header } = slice;
        let (number, header) = (*number, *header);
        let lost = |why: String| SliceError::Lost(format!("object {}: {why}", object.key));
        let mut is_second = false;
        loop {
            let read = again(deadline, || self.search.get(&object.key, header.start..header.end)).await;
            let bytes = read.map_err(|error| match error {
                StoreError::Missing | StoreError::OutOfRange { .. } => lost(error.to_string()),
                error => SliceError::Unanswered(error.to_string()),
            })?;
            match blocking(move || check_slice(number, header, bytes)).await {
                Ok(slice) => return Ok(slice.bytes),
                Err(_) if !is_second => is_second = true,
                Err(damage) => return Err(lost(damage.to_string())),
            }
        }
    }

    /// Reads the head of an object of this length, for whoever needs every object. What comes damaged is read once more.
    pub(crate) async fn read_head_of<T>(
        &self,
        key: &ObjectKey,
        length: u64,
        deadline: Moment,
        read: impl Fn(HeadView<'_>) -> T,
    ) -> Result<T, Unread> {
        let mut needed = HEAD_BYTES.min(length);
        let mut is_second = false;
        loop {
            let bytes = match again(deadline, || self.search.get(key, 0..needed)).await {
                Ok(bytes) => bytes,
                Err(StoreError::Missing | StoreError::OutOfRange { .. }) => return Err(Unread::Gone),
                Err(error) => return Err(Unread::Failed(error)),
            };
            match read_head(&bytes) {
                Ok(head) => return Ok(read(head)),
                Err(ObjectError::Short { needed: more, .. })
                    if u64::try_from(more).is_ok_and(|more| more > needed && more <= length) =>
                {
                    needed = u64::try_from(more).expect("it was just compared");
                }
                Err(_) if !is_second => is_second = true,
                Err(error) => return Err(Unread::Damaged(error)),
            }
        }
    }
}

/// Slices of these partitions, with their numbers.
pub(crate) fn slices_in(head: HeadView<'_>, wanted: &BTreeSet<PartitionKey>) -> Vec<(usize, SliceHeader)> {
    head.slices().enumerate().filter(|(_, slice)| wanted.contains(&slice.key)).collect()
}

/// Tries until it succeeds, cannot succeed, or it is too late, more and more seldom.
pub(crate) async fn again<T>(
    deadline: Moment,
    attempt: impl AsyncFnMut() -> Result<T, StoreError>,
) -> Result<T, StoreError> {
    again_within(SEARCH_ATTEMPT, deadline, attempt).await
}

/// The same with another limit for each attempt.
async fn again_within<T>(
    limit: Duration,
    deadline: Moment,
    mut attempt: impl AsyncFnMut() -> Result<T, StoreError>,
) -> Result<T, StoreError> {
    let mut pause = SEARCH_RETRY;
    loop {
        let patience = (deadline - now()).min(limit);
        let unanswered = |_| Err(StoreError::late(patience));
        match timeout(patience, attempt()).await.unwrap_or_else(unanswered) {
            Ok(value) => return Ok(value),
            Err(error @ (StoreError::Missing | StoreError::OutOfRange { .. })) => return Err(error),
            Err(error) if now() + pause >= deadline => return Err(error),
            Err(_) => sleep(half_by_chance(pause)).await,
        }
        pause = (pause * 2).min(SEARCH_RETRY_MAX);
    }
}

#[cfg(test)]
pub(crate) mod tests {
    use std::cell::RefCell;

    use sakia_io::oneshot;
    use sakia_io::sim::World;
    use sakia_protocol::batch::{BatchBuilder, Compression, NewRecord, StampedTime};
    use sakia_protocol::ids::{BrokerEpoch, LeaderEpoch, MetadataIndex, Offset, PartitionIndex, Uuid};
    use sakia_remote::FrozenObject;
    use sakia_remote::frozen::Identity;
    use sakia_remote::pack::{BrokerSet, Offered, PackSettings, Packer, ReadyRange};
    use sakia_remote::store::simulated::Reach;
    use sakia_remote::store::{SimulatedBucket, Verb};

    use super::*;
    use crate::remote_wal::combiner::BucketState;
    use sakia_config::Settings;

    /// A range of one record.
    pub(crate) fn range_at(base: Offset) -> ReadyRange {
        let mut batch = BatchBuilder::new(Compression::None);
        batch.push(NewRecord { timestamp_ms: 5, key: None, value: Some(b"value"), headers: &[] });
        let epoch = LeaderEpoch::new(1);
        let bytes = batch.build().place(base, epoch, StampedTime::FromRecords).to_bytes();
        ReadyRange {
            key: PartitionKey { topic_id: Uuid::from_bytes([1; 16]), partition: PartitionIndex::new(0) },
            leader_epoch: epoch,
            generation: 1,
            base,
            next: base.next(),
            max_timestamp_ms: 5,
            crc32c: crc32c::crc32c(&bytes),
            log_start: Offset::ZERO,
            bytes,
            compression: Compression::None,
            followers: BrokerSet::new(),
            shard: 0,
            offered_at: Duration::ZERO,
        }
    }

    /// An object with one record, and the bytes of its slice.
    pub(crate) fn object() -> (FrozenObject, Bytes) {
        object_at(7, Offset::ZERO)
    }

    /// The same with this number, whose record has that offset.
    fn object_at(sequence: u64, base: Offset) -> (FrozenObject, Bytes) {
        let range = range_at(base);
        let bytes = range.bytes.clone();
        let mut packer = Packer::new(PackSettings::default());
        assert!(matches!(packer.offer(range, Duration::ZERO), Offered::Taken));
        let identity = Identity {
            object_id: Uuid::from_bytes([2; 16]),
            bucket: 0,
            stream: StreamId { broker: BrokerId::new(1), broker_epoch: BrokerEpoch::new(1) },
            sequence,
            created_at_ms: 0,
            metadata_index: MetadataIndex::ZERO,
        };
        let plan = packer.freeze(Duration::from_secs(1), 1).expect("it is due");
        (FrozenObject::new(&KeySpace::new("p", "i"), identity, plan), bytes)
    }

    /// The first answer of the bucket that is made from now on comes with a turned bit: within 3.2 ms, the next one after 4.8 ms or later.
    fn turn_first(bucket: &SimulatedBucket) {
        bucket.change_faults(|faults| faults.turned_gets_per_mille = 1000);
        let bucket = bucket.clone();
        let mending = async move {
            sleep(Duration::from_millis(4)).await;
            bucket.change_faults(|faults| faults.turned_gets_per_mille = 0);
        };
        spawn(Class::Background, mending).detach();
    }

    pub(crate) fn settings() -> Settings {
        let pairs = [
            ("node.id", "1"),
            ("log.dirs", "/data"),
            ("controller.quorum.voters", "3@127.0.0.1:9093"),
            ("listeners", "PLAINTEXT://127.0.0.1:9092"),
        ];
        let texts: BTreeMap<String, String> = pairs.map(|(name, text)| (name.to_owned(), text.to_owned())).into();
        Settings::from_properties(&texts).expect("valid").0
    }

    /// Case remote-wal-1.
    #[test]
    fn a_bucket_that_refuses_is_asked_more_and_more_seldom() {
        let world = World::new(1);
        let asking = async move {
            let asked = RefCell::new(Vec::new());
            let attempt = async || {
                asked.borrow_mut().push(now());
                Err::<(), _>(StoreError::Retry { why: "503 SlowDown".to_owned() })
            };
            let refused = again(now() + SEARCH_LIMIT, attempt).await;
            assert!(matches!(refused, Err(StoreError::Retry { .. })), "{refused:?}");
            let pauses: Vec<Duration> = asked.borrow().windows(2).map(|pair| pair[1] - pair[0]).collect();
            assert!((8..17).contains(&pauses.len()), "{pauses:?}");
            for (pause, longest_ms) in pauses.iter().zip([100, 200, 400, 800, 1600, 3200, 5000]) {
                let longest = Duration::from_millis(longest_ms);
                assert!((longest / 2..=longest).contains(pause), "{pauses:?}");
            }
        };
        world.block_on(&world.machine("one"), Duration::from_secs(60), asking).expect("it ends");
    }

    #[test]
    fn a_store_that_lists_slowly_has_objects_all_the_same() {
        let (world, bucket, wal) = (World::new(1), SimulatedBucket::new(1), settings().wal);
        let listing = async move {
            let (object, _) = object();
            bucket.overwrite(object.key(), Bytes::from_static(b"an object"));
            bucket.change_faults(|faults| faults.slow = SEARCH_ATTEMPT * 2);
            let seen = Rc::new(Bucket::new(0, &bucket.client("one"), &wal, BucketState::default()));
            let found = seen.objects_of(&KeySpace::new("p", "i"), BrokerId::new(1)).await;
            assert_eq!(found.map(|objects| objects.len()), Ok(1));
        };
        world.block_on(&world.machine("one"), Duration::from_secs(60), listing).expect("it ends");
    }

    #[test]
    fn a_page_of_names_that_did_not_come_is_asked_for_again_and_no_other() {
        let (world, bucket, wal) = (World::new(1), SimulatedBucket::new(1), settings().wal);
        let listing = async move {
            let space = KeySpace::new("p", "i");
            let stream = StreamId { broker: BrokerId::new(1), broker_epoch: BrokerEpoch::new(1) };
            for sequence in 0..2500 {
                bucket.overwrite(&space.wal_object(stream, sequence), Bytes::from_static(b"an object"));
            }
            bucket.change_faults(|faults| faults.slow_downs_per_mille = 800);
            let seen = Rc::new(Bucket::new(0, &bucket.client("one"), &wal, BucketState::default()));
            let found = seen.objects_of(&space, stream.broker).await.expect("the bucket answers now and then");
            let sequences: Vec<u64> = found.iter().map(|object| object.sequence).collect();
            assert_eq!(sequences, (0..2500).collect::<Vec<u64>>());
            let lists = bucket.requests("one", Verb::List);
            assert!(lists.carried_out == 3 && lists.sent > 3, "{lists:?}");
        };
        world.block_on(&world.machine("one"), Duration::from_secs(60), listing).expect("it ends");
    }

    #[test]
    fn what_one_log_needs_and_cannot_be_read_takes_nothing_from_another() {
        let (world, bucket, wal) = (World::new(1), SimulatedBucket::new(1), settings().wal);
        let searching = async move {
            let (object, _) = object();
            bucket.overwrite(object.key(), object.put().parts.concat().into());
            let seen = Rc::new(Bucket::new(0, &bucket.client("one"), &wal, BucketState::default()));
            let key =
                |topic| PartitionKey { topic_id: Uuid::from_bytes([topic; 16]), partition: PartitionIndex::new(0) };
            let log = || Log { search: Search::new(Offset::ZERO, None), searched: Ok(()), reply: oneshot().0 };
            let mut logs = Logs::from([(key(1), log()), (key(2), log())]);
            let (space, stream) = (KeySpace::new("p", "i"), object.reference().stream());
            let length = u64::from(object.reference().object_length);
            for (topic, reach) in [(1, Reach::Up), (2, Reach::Down)] {
                bucket.change_faults(|faults| faults.reach = reach);
                let objects = vec![Numbered { bucket: seen.clone(), stream, sequence: 7, length }];
                let mut walk = Walk::new(&space, stream.broker, objects, BTreeSet::from([key(topic)]));
                walk.go_on(&mut logs, now() + SEARCH_LIMIT).await;
            }
            let (first, second) = (logs.remove(&key(1)).expect("it is not over"), &logs[&key(2)]);
            assert_eq!((first.searched, first.search.chain().len()), (Ok(()), 1));
            assert!(second.searched.is_err(), "nobody knows what it has there");
        };
        world.block_on(&world.machine("one"), Duration::from_secs(60), searching).expect("it ends");
    }

    #[test]
    fn a_log_that_is_found_is_followed_back_while_others_are_answered_in_time() {
        let (world, bucket, wal) = (World::new(1), SimulatedBucket::new(1), settings().wal);
        let searching = async move {
            let seen = Rc::new(Bucket::new(0, &bucket.client("one"), &wal, BucketState::default()));
            let mut objects = Vec::new();
            for (sequence, base) in (0..400).zip(0..) {
                let (object, _) = object_at(sequence, Offset::new(base));
                bucket.overwrite(object.key(), object.put().parts.concat().into());
                let (stream, length) = (object.reference().stream(), u64::from(object.reference().object_length));
                objects.push(Numbered { bucket: seen.clone(), stream, sequence, length });
            }
            // It answers for less than 200 of them in the first half minute.
            bucket.change_faults(|faults| faults.slow = Duration::from_millis(2500));
            let key =
                |topic| PartitionKey { topic_id: Uuid::from_bytes([topic; 16]), partition: PartitionIndex::new(0) };
            let log = |reply| Log { search: Search::new(Offset::ZERO, None), searched: Ok(()), reply };
            let ((lost, found), (idle, unknown)) = (oneshot(), oneshot());
            let mut logs = Logs::from([(key(1), log(lost)), (key(2), log(idle))]);
            let keys = logs.keys().copied().collect();
            let mut walk = Walk::new(&KeySpace::new("p", "i"), BrokerId::new(1), objects, keys);
            let began = now();
            walk.go_on(&mut logs, began + SEARCH_LIMIT).await;
            spawn(Class::Background, look_further(vec![walk], logs)).detach();
            assert!(unknown.await.expect("it is answered").is_err(), "not everything was looked at");
            assert!(now() - began < SEARCH_LIMIT + Duration::from_secs(1));
            assert_eq!(found.await.expect("it is answered").map(|slices| slices.len()), Ok(400));
        };
        world.block_on(&world.machine("one"), Duration::from_secs(600), searching).expect("it ends");
    }

    #[test]
    fn an_empty_object_is_damaged_and_not_gone() {
        let (world, bucket, wal) = (World::new(1), SimulatedBucket::new(1), settings().wal);
        let reading = async move {
            let (object, _) = object();
            bucket.overwrite(object.key(), Bytes::new());
            let seen = Bucket::new(0, &bucket.client("one"), &wal, BucketState::default());
            let head = seen.read_head_of(object.key(), 0, now() + SEARCH_LIMIT, |head| head.sequence()).await;
            assert!(matches!(head, Err(Unread::Damaged(_))), "{head:?}");
        };
        world.block_on(&world.machine("one"), Duration::from_secs(60), reading).expect("it ends");
    }

    #[test]
    fn what_comes_with_a_turned_bit_is_not_given_up_before_it_was_read_again() {
        let settings = settings();
        for seed in 0..10 {
            let (world, bucket, wal) = (World::new(seed), SimulatedBucket::new(seed), settings.wal.clone());
            let reading = async move {
                let (object, slice) = object();
                bucket.overwrite(object.key(), object.put().parts.concat().into());
                let seen = Bucket::new(0, &bucket.client("one"), &wal, BucketState::default());
                let (length, deadline) = (u64::from(object.reference().object_length), now() + SEARCH_LIMIT);
                turn_first(&bucket);
                let head = seen.read_head_of(object.key(), length, deadline, |head| head.sequence()).await;
                assert_eq!(head.expect("it stands there whole"), 7, "seed {seed}");
                sleep(Duration::from_millis(4)).await;
                turn_first(&bucket);
                let place = ObjectPlace { bucket: 0, key: object.key().clone() };
                let placed = PlacedSlice { object: place, number: 0, header: object.slices()[0].header };
                assert_eq!(seen.read_slice(&placed, deadline).await, Ok(slice), "seed {seed}");
            };
            world.block_on(&world.machine("one"), Duration::from_secs(60), reading).expect("it ends");
        }
    }
}
