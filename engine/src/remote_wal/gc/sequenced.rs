//! Checkpoints of gapless streams, and the deletion of their oldest objects (R16, R21, R22).
//!
//! Path: every so often: shards say how logs stand → a checkpoint of that and of what was published → the heads of the oldest objects →
//! owner shards say whether anybody still asks for their slices → the controller is told the new floor → delete. Beside that, more seldom,
//! what earlier processes left.
//!
//! Invariant: objects go in their order, so only the beginning of a stream is ever missing. Nothing is deleted at or above the floor
//! that the controller has, nor what no checkpoint covers: whoever seals and reads the stream finds its end in any case.

use std::collections::BTreeMap;
use std::rc::Rc;
use std::time::Duration;

use sakia_io::{Class, now, oneshot, sleep, spawn};
use sakia_protocol::api::error::ErrorCode;
use sakia_protocol::ids::PartitionKey;
use sakia_protocol::planted::{Planted, is_planted};
use sakia_remote::garbage::cleaner;
use sakia_remote::key::{GAPLESS, KeySpace, StreamId};
use sakia_remote::limits::{DELETE_KEYS_MAX, LIST_NAMES_MAX};
use sakia_remote::seal::SEAL_LENGTH;
use sakia_remote::store::label::written_ms;
use sakia_remote::store::{CreateOnly, ListedObject, Listing, Put};
use sakia_remote::stream_checkpoint::encode;
use sakia_remote::{ObjectKey, StoreError};

use crate::cluster::messages::ControlMessage;
use crate::placement::Placement;
use crate::remote_wal::combiner::Combiner;
use crate::remote_wal::combiner::bucket::Bucket;
use crate::remote_wal::messages::{RemoteWalMessage, StoredSlices, ToldLogs};
use crate::remote_wal::object_ack::stream::{GaplessStream, Old};
use crate::remote_wal::recovery::wal_scan::{SEARCH_HEADS_AT_ONCE, SEARCH_LIMIT, Unread};

/// How long a seal stands after everything else of its stream was deleted: a writer that stood still for longer must find its
/// registration gone before it finds the place free.
const SEALS_KEPT: Duration = Duration::from_hours(24);

/// How often what earlier processes left of gapless streams is looked at: each listing is billed. As often as checkpoints are written while whole
/// pages of it are deleted.
const LEFT_STREAMS_EVERY: Duration = Duration::from_mins(10);

/// How often a gapless stream gets a checkpoint, and its oldest objects are looked at. Whoever opens a run reads all objects that came
/// after the last one.
const CHECKPOINT_EVERY: Duration = Duration::from_secs(10);

/// What came of a look at streams that earlier processes left.
#[derive(Default)]
struct Looked {
    /// Most objects that went from one of them.
    gone_max: usize,
    /// What failed first.
    failed: Option<String>,
}

impl Looked {
    fn note(&mut self, gone: Result<usize, String>) {
        match gone {
            Ok(count) => self.gone_max = self.gone_max.max(count),
            Err(why) => self.failed = self.failed.take().or(Some(why)),
        }
    }
}

impl Combiner {
    /// Looks after the stream that is written here, for ever.
    pub(crate) async fn collect_for_ever(self: Rc<Self>) {
        // Whoever has objects deleted soon has these looked at as often.
        let every = CHECKPOINT_EVERY.min(self.settings.wal.retention / 2);
        loop {
            sleep(every).await;
            let mut done = self.write_checkpoint().await;
            let began = now();
            while let (Ok(()), Some(old)) = (&done, self.gapless.old()) {
                match self.collect_oldest(old).await {
                    Ok(count) if count > 0 && now() - began < every => {}
                    // The next checkpoint is due, however much is left: whoever takes over reads all that came after the last one.
                    Ok(_) => break,
                    Err(why) => done = Err(why),
                }
            }
            if let Err(why) = done {
                self.tell_old_stay(&why);
            }
        }
    }

    /// Looks after streams that earlier processes left, for ever. No checkpoint waits for them: there may be many, each with a page to be read.
    pub(crate) async fn collect_left_for_ever(self: Rc<Self>) {
        let every = LEFT_STREAMS_EVERY.min(self.settings.wal.retention);
        let mut pause = every;
        loop {
            sleep(pause).await;
            self.forget_deleted().await;
            let Looked { gone_max, failed } = self.collect_left().await;
            // Behind a whole page there may be another one.
            pause = if gone_max < LIST_NAMES_MAX { every } else { every.min(CHECKPOINT_EVERY) };
            if let Some(why) = failed {
                self.tell_old_stay(&why);
            }
        }
    }

    /// Owner shards say how logs stand that whoever leads next may not have.
    async fn ask_how_logs_stand(&self) {
        let mut told = ToldLogs::new();
        for shard in self.shards.iter() {
            let (reply, answer) = oneshot();
            let asked = shard.send(RemoteWalMessage::LogStates { reply }).await;
            let answered = if asked.is_ok() { answer.await } else { None };
            // A shard that has ended says nothing of its logs: the broker is stopping.
            let Some(logs) = answered else { return };
            told.extend(logs);
        }
        self.gapless.logs_stand(told);
    }

    /// Checkpoints say nothing more of topics that were deleted. Only owner shards are asked: they knew what they led, and another may not have
    /// heard of a new topic yet.
    async fn forget_deleted(&self) {
        for (shard, partitions) in self.by_owner(self.gapless.partitions(), |key| *key) {
            let (reply, answer) = oneshot();
            if self.shards[shard].send(RemoteWalMessage::Deleted { partitions, reply }).await.is_ok() {
                // A shard that has ended says nothing: the broker is stopping.
                self.gapless.forget(&answer.await.unwrap_or_default());
            }
        }
    }

    /// What is about partitions, by the number of the shard that owns them.
    fn by_owner<T>(&self, rows: Vec<T>, key: impl Fn(&T) -> PartitionKey) -> BTreeMap<usize, Vec<T>> {
        let placement = Placement::new(self.shards.len());
        let mut by_shard: BTreeMap<usize, Vec<T>> = BTreeMap::new();
        for row in rows {
            by_shard.entry(placement.owner(&key(&row)).index()).or_default().push(row);
        }
        by_shard
    }

    async fn write_checkpoint(&self) -> Result<(), String> {
        if !self.gapless.is_checkpoint_due() {
            return Ok(());
        }
        self.ask_how_logs_stand().await;
        let Some(due) = self.gapless.due_checkpoint() else { return Ok(()) };
        let GaplessStream { bucket, space, id } = due.stream;
        let key = space.checkpoint(id, due.covers);
        let put = Put { key, parts: vec![encode(&due.says)], create_only: CreateOnly::Yes };
        match bucket.sweep.put(put).await {
            // It stands since an attempt whose answer was lost, and what it says is as true.
            Ok(()) | Err(StoreError::Exists) => self.gapless.covered(id, due.covers),
            Err(error) => return Err(error.to_string()),
        }
        if due.before > 0 {
            // One that stays is passed over by whoever looks for the newest.
            let _ = bucket.sweep.delete(vec![space.checkpoint(id, due.before)]).await;
        }
        Ok(())
    }

    /// Deletes the first of these objects, as far as they are free. Gives how many.
    async fn collect_oldest(&self, old: Old) -> Result<usize, String> {
        let Old { stream, numbers } = old;
        let page = page_of(&stream, numbers.start).await?;
        let listed: Vec<(u64, u64)> = page.into_iter().take_while(|(number, _)| numbers.contains(number)).collect();
        let free = self.free_of(&stream, listed.clone()).await?;
        let Some(last) = free.last() else { return Ok(0) };
        let floor = last + 1;
        let (reply, answer) = oneshot();
        let asked = ControlMessage::StreamFloor { broker_epoch: stream.id.broker_epoch, floor, reply };
        self.control.send(asked).await.map_err(|_| "the broker is stopping".to_owned())?;
        match answer.await.unwrap_or(ErrorCode::NetworkException) {
            ErrorCode::None => {}
            code => return Err(format!("the floor was refused: {}", code.name())),
        }
        self.delete_numbers(&stream, &free).await?;
        let bytes = listed.iter().filter(|(number, _)| *number < floor).map(|(_, length)| length).sum();
        self.gapless.deleted(stream.id, floor, bytes);
        Ok(free.len())
    }

    /// Deletes the beginning of what earlier processes of this broker left in streams that nobody will seal any more; and, at one broker,
    /// what those left that are gone (R23). A bucket that does not answer keeps nothing in the others, nor does an object that cannot be
    /// read in other streams.
    async fn collect_left(&self) -> Looked {
        let mut looked = Looked::default();
        if let Some(space) = self.space() {
            for bucket in &self.buckets {
                let listed = self.collect_left_in(bucket, &space, &mut looked).await;
                looked.note(listed.map(|()| 0));
            }
        }
        looked
    }

    async fn collect_left_in(&self, bucket: &Rc<Bucket>, space: &KeySpace, looked: &mut Looked) -> Result<(), String> {
        let (me, active) = (self.settings.node_id, self.active.borrow().clone());
        let is_cleaner = cleaner(space, &active) == Some(me);
        let prefix = if is_cleaner { space.gapless_root() } else { space.gapless_broker_prefix(me) };
        let mut after: Option<ObjectKey> = None;
        loop {
            let page = bucket.sweep.list(&prefix, after.as_ref()).await.map_err(|error| error.to_string())?;
            let first = page.objects.iter().find_map(|object| space.stream_of_gapless(&object.key));
            let Some(id) = first else { return Ok(()) };
            if id.broker != me && active.contains(&id.broker) {
                after = Some(ObjectKey::past(&space.gapless_broker_prefix(id.broker)));
                continue;
            }
            // One page of each stream at a time: what is not free keeps all that follows.
            after = Some(ObjectKey::past(&space.gapless_prefix(id)));
            let stream = GaplessStream { bucket: bucket.clone(), space: space.clone(), id };
            if !self.gapless.is_open(&stream) && self.is_over(id).await {
                looked.note(self.collect_page(&stream, &page).await);
            }
        }
    }

    /// Deletes what is free of the first objects of a stream that is over, and gives how many; long after the last of them, its seals and
    /// checkpoint.
    async fn collect_page(&self, stream: &GaplessStream, page: &Listing) -> Result<usize, String> {
        let GaplessStream { bucket, space, id } = stream;
        let of_stream = |object: &&ListedObject| space.stream_of_gapless(&object.key) == Some(*id);
        let objects: Vec<&ListedObject> = page.objects.iter().filter(of_stream).collect();
        let number = |object: &&ListedObject| Some((space.parse_gapless(*id, &object.key)?, object.length));
        let data: Vec<(u64, u64)> =
            objects.iter().filter(|object| object.length != SEAL_LENGTH).filter_map(number).collect();
        if is_planted(Planted::SealDeleted) {
            let seals = objects.iter().filter(|object| object.length == SEAL_LENGTH).map(|object| object.key.clone());
            let deleted = bucket.sweep.delete(seals.collect()).await;
            return deleted.map(|()| 0).map_err(|error| error.to_string());
        }
        if !data.is_empty() {
            let free = self.free_of(stream, data).await?;
            return self.delete_numbers(stream, &free).await.map(|()| free.len());
        }
        // By the bucket's clock (R23): one that is wrong here must not make room for a writer that stood still.
        let now_ms = written_ms(&*bucket.sweep, space).await.map_err(|error| error.to_string())?;
        let newest = objects.iter().map(|object| object.modified_ms).max();
        let age_ms = now_ms.zip(newest).map_or(0, |(now_ms, newest)| now_ms.saturating_sub(newest));
        if age_ms > i64::try_from(SEALS_KEPT.as_millis()).expect("a day") {
            let keys = objects.iter().map(|object| object.key.clone()).collect();
            bucket.sweep.delete(keys).await.map_err(|error| error.to_string())?;
        }
        Ok(0)
    }

    /// The numbers of the first of these objects, up to the first one that somebody may still ask for, or that cannot be read.
    async fn free_of(&self, stream: &GaplessStream, listed: Vec<(u64, u64)>) -> Result<Vec<u64>, String> {
        let (mut free, mut rest, mut at_once) = (Vec::new(), listed.into_iter(), 1);
        loop {
            let reads: Vec<_> = rest
                .by_ref()
                .take(at_once)
                .map(|(number, length)| (number, spawn(Class::Background, stream.clone().slices_of(number, length))))
                .collect();
            if reads.is_empty() {
                return Ok(free);
            }
            for (number, read) in reads {
                let is_free = match read.await {
                    Ok(Some(slices)) => self.are_free(slices).await,
                    Ok(None) => true,
                    // The next look begins with it, and says so.
                    Err(_) if !free.is_empty() => false,
                    Err(why) => return Err(why),
                };
                if !is_free {
                    return Ok(free);
                }
                free.push(number);
            }
            // Behind one that is free there are mostly more. One at a time they may take longer to read than to write.
            at_once = (at_once * 2).min(SEARCH_HEADS_AT_ONCE);
        }
    }

    async fn are_free(&self, slices: StoredSlices) -> bool {
        for (shard, ends) in self.by_owner(slices.ends, |(key, _)| *key) {
            let (reply, answer) = oneshot();
            let slices = StoredSlices { stream: slices.stream, metadata_index: slices.metadata_index, ends };
            let asked = self.shards[shard].send(RemoteWalMessage::AreFree { slices, reply }).await;
            if asked.is_err() || answer.await != Some(true) {
                return false;
            }
        }
        true
    }

    async fn delete_numbers(&self, stream: &GaplessStream, numbers: &[u64]) -> Result<(), String> {
        for some in numbers.chunks(DELETE_KEYS_MAX) {
            let keys = some.iter().map(|number| stream.object(*number)).collect();
            stream.bucket.sweep.delete(keys).await.map_err(|error| error.to_string())?;
            self.announce_deleted(&stream.bucket, some.iter().map(|number| (stream.id, GAPLESS + number)));
        }
        Ok(())
    }

    async fn is_over(&self, stream: StreamId) -> bool {
        let (reply, answer) = oneshot();
        let asked = self.shards[0].send(RemoteWalMessage::IsOver { stream, reply }).await;
        asked.is_ok() && answer.await == Some(true)
    }
}

impl GaplessStream {
    /// What an object holds, by its head. `None`: it was deleted by an attempt whose answer was lost.
    async fn slices_of(self, number: u64, length: u64) -> Result<Option<StoredSlices>, String> {
        let key = self.object(number);
        let read = self.bucket.read_head_of(&key, length, now() + SEARCH_LIMIT, |head| StoredSlices {
            stream: self.id,
            metadata_index: head.metadata_index(),
            ends: head.slices().map(|slice| (slice.key, slice.next)).collect(),
        });
        match read.await {
            Ok(slices) => Ok(Some(slices)),
            Err(Unread::Gone) => Ok(None),
            Err(why) => Err(format!("object {key}: {why}")),
        }
    }
}

async fn page_of(stream: &GaplessStream, from: u64) -> Result<Vec<(u64, u64)>, String> {
    let after = from.checked_sub(1).map(|before| stream.object(before));
    let page = stream.bucket.sweep.list(&stream.prefix(), after.as_ref()).await.map_err(|error| error.to_string())?;
    let number = |object: &ListedObject| Some((stream.space.parse_gapless(stream.id, &object.key)?, object.length));
    Ok(page.objects.iter().filter_map(number).collect())
}

#[cfg(test)]
mod tests {
    use std::cell::Cell;
    use std::collections::BTreeSet;
    use std::sync::Arc;
    use std::sync::atomic::AtomicI64;
    use std::time::Duration;

    use bytes::Bytes;
    use sakia_io::sim::World;
    use sakia_io::{Receiver, Sender, mailbox};
    use sakia_metrics::Registry;
    use sakia_protocol::ids::{BrokerEpoch, BrokerId, Offset, PartitionIndex, Uuid};
    use sakia_remote::ObjectStore;
    use sakia_remote::store::SimulatedBucket;

    use super::*;
    use crate::cluster::messages::CombinerUpdate;
    use crate::counters::BrokerCounters;
    use crate::remote_wal::combiner::{BucketState, CombinerStart, run};
    use crate::remote_wal::messages::{CombinerMessage, LentRanges};
    use crate::remote_wal::recovery::wal_scan::tests::{object, range_at, settings};

    const SECOND: Duration = Duration::from_secs(1);

    /// A combiner whose shards the test plays. Its controller takes every floor.
    struct Played {
        combiner: Sender<CombinerMessage>,
        shards: Vec<Receiver<RemoteWalMessage>>,
        room: BucketState,
    }

    impl Played {
        /// Registered as broker 1 in its first epoch.
        async fn begin(bucket: &SimulatedBucket, shards: usize) -> Self {
            let (senders, shards): (Vec<_>, Vec<_>) = (0..shards).map(|_| mailbox::<RemoteWalMessage>(4096)).unzip();
            let ((combiner, inbox), (control, mut asked)) = (mailbox(16), mailbox::<ControlMessage>(16));
            let room = BucketState::default();
            let start = CombinerStart {
                settings: Arc::new(settings()),
                inbox,
                shards: senders.into(),
                control,
                counters: Arc::new(BrokerCounters::new(&Registry::new())),
                metadata_index: Arc::new(AtomicI64::new(0)),
                prefix: "p".to_owned(),
                bucket: room.clone(),
            };
            let store: Rc<dyn ObjectStore> = Rc::new(bucket.client("one"));
            spawn(Class::Foreground, run(start, vec![store])).detach();
            let answering = async move {
                while let Some(message) = asked.recv().await {
                    if let ControlMessage::StreamFloor { reply, .. } = message {
                        let _ = reply.send(ErrorCode::None);
                    }
                }
            };
            spawn(Class::Foreground, answering).detach();
            let (broker_epoch, incarnation) = (BrokerEpoch::new(1), Uuid::ZERO);
            let registered =
                CombinerMessage::Cluster(CombinerUpdate::Registered { broker_epoch, incarnation, remembered: None });
            assert!(combiner.send(registered).await.is_ok());
            Self { combiner, shards, room }
        }

        /// Has the only shard say which streams hold nothing that is needed, and that all but the own one are over.
        fn answer(&mut self, is_free: impl Fn(StreamId) -> bool + 'static) {
            let mut shard = self.shards.remove(0);
            let answering = async move {
                while let Some(message) = shard.recv().await {
                    match message {
                        RemoteWalMessage::AreFree { slices, reply } => drop(reply.send(is_free(slices.stream))),
                        RemoteWalMessage::IsOver { reply, .. } => drop(reply.send(true)),
                        RemoteWalMessage::LogStates { reply } => drop(reply.send(ToldLogs::new())),
                        _ => {}
                    }
                }
            };
            spawn(Class::Foreground, answering).detach();
        }

        async fn begin_run(&self, key: PartitionKey) {
            let (reply, place) = oneshot();
            assert!(self.combiner.send(CombinerMessage::BeginRun { key, generation: 0, reply }).await.is_ok());
            assert!(place.await.is_some(), "there is a stream");
        }

        /// Has an object put for one record.
        async fn lend(&self, base: i64) {
            let range = range_at(Offset::new(base));
            assert!(self.room.take_room(range.bytes.len(), 0, usize::MAX));
            let lent = LentRanges { ranges: vec![range], at: now().as_duration() };
            assert!(self.combiner.send(CombinerMessage::Gapless(lent)).await.is_ok());
        }
    }

    /// What the process before left.
    struct Left {
        bucket: SimulatedBucket,
        space: KeySpace,
        id: StreamId,
    }

    impl Left {
        /// So many objects, with one record each.
        fn new(bucket: &SimulatedBucket, count: u64) -> Self {
            let space = KeySpace::new("p", &Uuid::ZERO.to_string());
            let id = StreamId { broker: BrokerId::new(1), broker_epoch: BrokerEpoch::new(0) };
            let left = Self { bucket: bucket.clone(), space, id };
            let bytes = Bytes::from(object().0.put().parts.concat());
            (0..count).for_each(|number| bucket.overwrite(&left.object(number), bytes.clone()));
            left
        }

        fn object(&self, number: u64) -> ObjectKey {
            self.space.wal_object(self.id, GAPLESS + number)
        }

        /// Those that are there.
        fn numbers(&self) -> Vec<u64> {
            self.bucket.keys().iter().filter_map(|key| self.space.parse_gapless(self.id, key)).collect()
        }
    }

    /// Another shard that has not heard of a new topic yet would take it for a deleted one, and its leader would wait for ever.
    #[test]
    fn only_its_owner_is_asked_whether_a_partition_is_gone_with_its_topic() {
        let (world, bucket) = (World::new(1), SimulatedBucket::new(1));
        let asking = async move {
            let mut played = Played::begin(&bucket, 2).await;
            for partition in 0..4 {
                let topic_id = Uuid::from_bytes([7; 16]);
                played.begin_run(PartitionKey { topic_id, partition: PartitionIndex::new(partition) }).await;
            }
            for (shard, inbox) in played.shards.iter_mut().enumerate() {
                let asked = loop {
                    // Whatever else is asked gets no answer.
                    let message = inbox.recv().await.expect("the combiner runs");
                    if let RemoteWalMessage::Deleted { partitions, .. } = message {
                        break partitions;
                    }
                };
                assert_eq!(asked.len(), 2);
                assert!(asked.iter().all(|key| Placement::new(2).owner(key).index() == shard));
            }
        };
        world.block_on(&world.machine("one"), Duration::from_hours(1), asking).expect("it ends");
    }

    #[test]
    fn thousands_of_objects_that_a_process_left_go_soon() {
        let (world, bucket) = (World::new(1), SimulatedBucket::new(1));
        let cleaning = async move {
            let left = Left::new(&bucket, 2500);
            let mut played = Played::begin(&bucket, 1).await;
            played.answer(|_| true);
            sleep(LEFT_STREAMS_EVERY + CHECKPOINT_EVERY * 5).await;
            assert!(left.numbers().is_empty());
        };
        world.block_on(&world.machine("one"), Duration::from_hours(1), cleaning).expect("it ends");
    }

    /// It may have held what lies nowhere else: whoever reads the stream has to hear of it.
    #[test]
    fn an_empty_object_is_not_taken_for_a_deleted_one() {
        let (world, bucket) = (World::new(1), SimulatedBucket::new(1));
        let cleaning = async move {
            let left = Left::new(&bucket, 5);
            bucket.overwrite(&left.object(2), Bytes::new());
            let mut played = Played::begin(&bucket, 1).await;
            played.answer(|_| true);
            sleep(LEFT_STREAMS_EVERY * 3).await;
            assert_eq!(left.numbers(), [2, 3, 4]);
        };
        world.block_on(&world.machine("one"), Duration::from_hours(1), cleaning).expect("it ends");
    }

    #[test]
    fn checkpoints_do_not_wait_for_what_earlier_processes_left() {
        let (world, bucket) = (World::new(1), SimulatedBucket::new(1));
        let cleaning = async move {
            let left = Left::new(&bucket, 1000);
            let mut played = Played::begin(&bucket, 1).await;
            played.begin_run(range_at(Offset::ZERO).key).await;
            let id = left.id;
            played.answer(move |stream| stream == id);
            sleep(LEFT_STREAMS_EVERY).await;
            // A page takes more than a minute now.
            bucket.change_faults(|faults| faults.slow = SECOND);
            let mut checkpoints = BTreeSet::new();
            for base in 0..50 {
                played.lend(base).await;
                sleep(SECOND).await;
                checkpoints.extend(bucket.keys().into_iter().filter(|key| key.as_str().contains("/checkpoint-")));
            }
            assert!(checkpoints.len() > 2 && left.numbers().len() == 1000, "{checkpoints:?}");
        };
        world.block_on(&world.machine("one"), Duration::from_hours(1), cleaning).expect("it ends");
    }

    /// Whoever takes a stream over reads everything behind its last checkpoint.
    #[test]
    fn checkpoints_come_in_time_however_many_objects_are_deleted() {
        let (world, bucket) = (World::new(1), SimulatedBucket::new(1));
        let deleting = async move {
            let mut played = Played::begin(&bucket, 1).await;
            played.begin_run(range_at(Offset::ZERO).key).await;
            let are_free = Rc::new(Cell::new(false));
            let free = are_free.clone();
            played.answer(move |_| free.get());
            for base in 0..2500 {
                played.lend(base).await;
                sleep(SECOND / 60).await;
            }
            // A page of them takes more than a minute now.
            bucket.change_faults(|faults| faults.slow = SECOND);
            are_free.set(true);
            let mut checkpoints = BTreeSet::new();
            for base in 2500..2650 {
                played.lend(base).await;
                sleep(SECOND).await;
                checkpoints.extend(bucket.keys().into_iter().filter(|key| key.as_str().contains("/checkpoint-")));
            }
            assert!(checkpoints.len() > 2, "{checkpoints:?}");
        };
        world.block_on(&world.machine("one"), Duration::from_hours(1), deleting).expect("it ends");
    }
}
