//! Looks into the buckets for what they confirm (`remote.wal.ack=object`). Disks hold the same, so neither logs nor consumers show that
//! an object is missing, until somebody needs it.
//!
//! Invariants: acks=all is answered once objects hold the records and all objects before these stand in their stream, since whoever leads
//! next seals it at the first that is missing (R16, R18). They stay as long as nothing else holds them for good (R22, DESIGN 13.6): in the
//! end a log is in the buckets from its start on, or from where the slow store ends, batch by batch as its leaderships wrote it.
//! Cost: each object is read once while a run lasts, and once more for each partition in the end.

use std::cell::RefCell;
use std::collections::{BTreeMap, BTreeSet};
use std::ops::Range;
use std::time::Duration;

use bytes::Bytes;
use sakia_io::{now, sleep};
use sakia_protocol::batch::for_each_record;
use sakia_protocol::ids::{Offset, PartitionIndex, PartitionKey};
use sakia_protocol::list_offsets::LATEST_TIERED;
use sakia_remote::key::{GAPLESS, KeySpace, StreamId};
use sakia_remote::wal::assembler::{Assembly, Committed};
use sakia_remote::wal::get::SliceBytes;
use sakia_remote::wal::seal::is_seal;
use sakia_store::SimulatedBucket;

use crate::checks::open_whole;
use crate::cluster::{Cluster, is_label, key_space};
use crate::history::{History, Place, name_of};
use crate::kafka::{Kafka, Trouble};

const SECOND: Duration = Duration::from_secs(1);
const PATIENCE: Duration = Duration::from_secs(60);

/// Gapless streams as far as they stand: up to the first number that is free or sealed.
struct Streams {
    buckets: Vec<SimulatedBucket>,
    found: BTreeMap<StreamId, Stream>,
}

/// One of them.
struct Stream {
    bucket: SimulatedBucket,
    space: KeySpace,
    /// Numbers of the objects that were read.
    read: Range<u64>,
}

impl Streams {
    fn new(cluster: &Cluster) -> Self {
        Self { buckets: cluster.buckets.clone(), found: BTreeMap::new() }
    }

    /// Looks for those that were begun since, and for the oldest object of each: the first may come after the second, and what is deleted goes
    /// in its order.
    fn find(&mut self) {
        for bucket in &self.buckets {
            let keys = bucket.keys();
            // Nobody has written to it yet.
            if !keys.iter().any(is_label) {
                continue;
            }
            let (space, mut oldest) = (key_space(bucket), BTreeMap::new());
            for key in &keys {
                if let Some(id) = space.stream_of_gapless(key)
                    && let Some(number) = space.parse_gapless(id, key)
                {
                    oldest.entry(id).or_insert(number);
                }
            }
            for (id, number) in oldest {
                let begun = || Stream { bucket: bucket.clone(), space: space.clone(), read: number..number };
                let stream = self.found.entry(id).or_insert_with(begun);
                if !(stream.read.start..=stream.read.end).contains(&number) {
                    stream.read = number..number;
                }
            }
        }
    }

    /// What stands there since the last look. An object that fails its check holds nothing for anybody.
    fn read_on(&mut self) -> Vec<SliceBytes> {
        let mut slices = Vec::new();
        for (id, Stream { bucket, space, read }) in &mut self.found {
            let at = |number: u64| bucket.object(&space.wal_object(*id, GAPLESS + number));
            while let Some(object) = at(read.end).filter(|object| !is_seal(object)) {
                slices.extend(open_whole(&object).unwrap_or_default());
                read.end += 1;
            }
        }
        slices
    }
}

/// What the buckets of a run hold, at the moment at which a client is told that they do.
pub struct Confirmed {
    /// Topics that nobody else ever confirms, and that do not leave the buckets for the slow store.
    topics: BTreeSet<String>,
    streams: RefCell<Streams>,
    /// Values by partition and offset. They name their writers, so topics need not be told apart.
    held: RefCell<BTreeMap<(i32, i64), Vec<Bytes>>>,
}

impl Confirmed {
    pub fn new(cluster: &Cluster, topics: BTreeSet<String>) -> Self {
        Self { topics, streams: RefCell::new(Streams::new(cluster)), held: RefCell::default() }
    }

    /// acks=all was answered for these values.
    pub fn acknowledged(&self, place: &Place, base: i64, values: &[Bytes]) {
        if !self.topics.contains(&place.0) {
            return;
        }
        let are_there = self.hold(place.1, base, values) || {
            self.streams.borrow_mut().find();
            self.hold(place.1, base, values)
        };
        assert!(
            are_there,
            "{place:?} from {base} on ({:?}) is acknowledged, and the bucket does not hold it, at {:?}",
            values.first().map(|value| name_of(value)),
            now().as_duration()
        );
    }

    fn hold(&self, partition: i32, base: i64, values: &[Bytes]) -> bool {
        let mut held = self.held.borrow_mut();
        let slices = self.streams.borrow_mut().read_on();
        for SliceBytes { header, bytes } in slices {
            let read = for_each_record(&bytes, 64 << 20, |placed| {
                let value = placed.record.value.map_or_else(Bytes::new, Bytes::copy_from_slice);
                held.entry((header.key.partition.get(), placed.offset.get())).or_default().push(value);
            });
            read.expect("it has passed its check");
        }
        let mut offsets = (base..).zip(values);
        offsets.all(|(offset, value)| held.get(&(partition, offset)).is_some_and(|found| found.contains(value)))
    }
}

/// What is committed lies in the buckets, if these are to confirm it. Where they were to do so only lately, they may still have to get what is
/// older.
pub fn check(cluster: &Cluster, history: &History, place: &Place) {
    let mut lacking = lacks(cluster, history, place);
    for _ in 0..PATIENCE.as_secs() {
        if lacking.is_none() {
            return;
        }
        cluster.world.run_for(SECOND);
        lacking = lacks(cluster, history, place);
    }
    assert_eq!(lacking, None, "{place:?}: the bucket does not hold what it is to confirm");
}

/// The first offsets that are missing there.
fn lacks(cluster: &Cluster, history: &History, place: &Place) -> Option<Range<Offset>> {
    let (kafka, asked) = (Kafka::new("bucket", &cluster.hosts()), place.clone());
    let asking = async move {
        loop {
            let _ = kafka.refresh(&[&asked.0]).await;
            match wanted(&kafka, &asked).await {
                Ok(answer) => return answer,
                Err(_) => sleep(Duration::from_millis(50)).await,
            }
        }
    };
    let answered = cluster.world.block_on(&cluster.outside, PATIENCE, asking);
    let (key, committed) = answered.expect("the leader answers")?;
    let mut streams = Streams::new(cluster);
    streams.find();
    let mut slices = streams.read_on();
    slices.retain(|slice| slice.header.key == key);
    // What was put again after others had confirmed may be cut otherwise: of slices that begin together the longest is kept.
    slices.sort_by_key(|slice| slice.header.next);
    let (mut next, end) = (committed.start.get(), committed.high_watermark.get());
    let mut log = Assembly::new(committed);
    slices.into_iter().for_each(|slice| log.offer(slice));
    while let Some(records) = log.take() {
        next = history.read(place, "who leads next", next, end, &records);
    }
    log.gap()
}

/// What the buckets are to hold of a partition; `None` if replicas confirm it.
async fn wanted(kafka: &Kafka, (topic, partition): &Place) -> Result<Option<(PartitionKey, Committed)>, Trouble> {
    if kafka.setting(topic, "remote.wal.ack").await?.as_deref() != Some("object") {
        return Ok(None);
    }
    let index = usize::try_from(*partition).expect("not negative");
    let mut committed = kafka.committed_log(topic, index).await?;
    let in_tier = Offset::new(kafka.offset(topic, index, LATEST_TIERED).await? + 1);
    committed.start = committed.start.max(in_tier);
    let (topic_id, _) = kafka.partition(topic, index).await?;
    Ok(Some((PartitionKey { topic_id, partition: PartitionIndex::new(*partition) }, committed)))
}
