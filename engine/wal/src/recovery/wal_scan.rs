//! Scans plain WAL streams for records that continue the log of an uncleanly elected leader (R20).
//!
//! For a batch of requests, the scan visits every broker that may have led one of the partitions and reads the heads of
//! its objects from newest to oldest. If the time for a broker runs out, the scan continues in the background for the
//! partitions that already have slices. Each response is a contiguous chain of slices.
//!
//! A store failure is never mistaken for the absence of records. A scan that has found no chain either saw every
//! relevant object or returns an error. Only an empty log accepts a partial result, and its next scan continues from
//! the new log end offset. Objects that are deleted during a scan have expired and hold nothing that is still needed.

use std::collections::btree_map::Entry;
use std::collections::{BTreeMap, BTreeSet};
use std::rc::Rc;
use std::time::Duration;

use sakia_io::{Instant, OneshotSender, TaskPriority, now, sleep, spawn};
use sakia_protocol::ids::{BrokerId, TopicIdPartition};
use sakia_remote::key::{KeySpace, ObjectLocation, StreamId};
use sakia_remote::request::ListedObject;
use sakia_remote::wal::scan::{LocatedSlice, ScanControl, SliceScan};
use sakia_remote::{ObjectKey, StoreError};
use sakia_store::pages::Pages;
use tracing::{info, warn};

use super::reader::{
    CONCURRENT_HEAD_READS, HeadReadError, ObjectSlices, READ_TIMEOUT, RETRY_BACKOFF, filter_slices, read_object_head,
    with_retries_and_timeout,
};
use super::{BATCH_DELAY, WalReadError, WalRecovery};
use crate::combiner::bucket::Bucket;
use crate::messages::ScanRequest;

/// How long the first pass reads the newest objects of one broker. If it finds nothing for a partition, the leader
/// starts to serve with the log that it has.
const FIRST_PASS_TIMEOUT: Duration = Duration::from_secs(30);

/// The limit for each long phase of a recovery while the bucket keeps responding: listing the objects, the second pass,
/// and downloading the slices. A busy broker writes several hundred pages of keys per hour.
pub(crate) const SCAN_TIMEOUT: Duration = Duration::from_mins(5);
const _: () = assert!(FIRST_PASS_TIMEOUT.as_secs() < SCAN_TIMEOUT.as_secs());

/// A listed object. It omits the key to save memory, because a scan holds all objects of a broker.
struct StreamObject {
    bucket: Rc<Bucket>,
    stream: StreamId,
    sequence: u64,
    length: u64,
}

struct PartitionScan {
    slices: SliceScan,
    /// An error if some objects that may contain the partition's records have not been read.
    status: Result<(), WalReadError>,
    reply: OneshotSender<Result<Vec<LocatedSlice>, WalReadError>>,
}

type PartitionScans = BTreeMap<TopicIdPartition, PartitionScan>;

impl PartitionScan {
    /// Responds with the chain of slices or, if there is none and the scan is incomplete, with the error.
    fn respond(self) {
        let chain = self.slices.into_chain();
        // The receiver is gone if the leadership has ended.
        let _ = self.reply.send(if chain.is_empty() { self.status.map(|()| chain) } else { Ok(chain) });
    }
}

/// The progress of the scan through one broker's objects.
struct BrokerScan {
    space: KeySpace,
    broker: BrokerId,
    /// The objects that have not been read yet, oldest first.
    objects: Vec<StreamObject>,
    /// The partitions that may have more slices in those objects.
    partitions: BTreeSet<TopicIdPartition>,
}

impl WalRecovery {
    pub(crate) async fn run_scan_loop(self: Rc<Self>) {
        loop {
            self.scan_enqueued.wait().await;
            sleep(BATCH_DELAY).await;
            let requests = self.scans.take();
            if requests.is_empty() {
                continue;
            }
            let mut by_broker = BTreeMap::<BrokerId, BTreeSet<TopicIdPartition>>::new();
            let mut scans = PartitionScans::new();
            for ScanRequest { key, replicas, log_end_offset: end, last_epoch: epoch, reply } in requests {
                for broker in replicas {
                    by_broker.entry(broker).or_default().insert(key);
                }
                scans.insert(key, PartitionScan { slices: SliceScan::new(end, epoch), status: Ok(()), reply });
            }
            match self.first_pass(by_broker, &mut scans).await {
                // Later requests do not wait for the second pass. It has work only if the first pass timed out, so few
                // of these tasks run at the same time.
                Ok(brokers) => spawn(TaskPriority::Background, second_pass(brokers, scans)).detach(),
                Err(error) => {
                    scans.into_values().for_each(|scan| PartitionScan { status: Err(error.clone()), ..scan }.respond());
                }
            }
        }
    }

    /// Scans each broker's objects for up to [`FIRST_PASS_TIMEOUT`]. A partition gets its response as soon as its own
    /// scan is complete, because other partitions may need an hour's worth of objects.
    async fn first_pass(
        &self,
        by_broker: BTreeMap<BrokerId, BTreeSet<TopicIdPartition>>,
        scans: &mut PartitionScans,
    ) -> Result<Vec<BrokerScan>, WalReadError> {
        let deadline = now() + FIRST_PASS_TIMEOUT;
        let space = loop {
            match self.context.space() {
                Some(space) => break space,
                None if now() >= deadline => return Err(WalReadError::NotRegistered),
                None => sleep(RETRY_BACKOFF).await,
            }
        };
        let mut brokers: Vec<BrokerScan> = Vec::new();
        for (broker, mut partitions) in by_broker {
            partitions.retain(|key| is_last_leader_unknown(scans, key));
            if partitions.is_empty() {
                continue;
            }
            // Each of the broker's registrations may have selected a different bucket.
            let mut objects = Vec::new();
            for bucket in &self.context.buckets {
                let listed = list_objects(bucket, &space, broker).await;
                objects.extend(listed.map_err(|error| WalReadError::List { bucket: bucket.index, error })?);
            }
            let mut scan = BrokerScan::new(&space, broker, objects, partitions);
            scan.resume(scans, now() + FIRST_PASS_TIMEOUT).await;
            for earlier in &mut brokers {
                earlier.partitions.retain(|key| is_last_leader_unknown(scans, key));
            }
            brokers.push(scan);
        }
        Ok(brokers)
    }
}

/// Returns whether the broker that wrote the log's last leader epoch has yet to be found. An epoch has only one leader,
/// so the other brokers can be skipped afterwards.
fn is_last_leader_unknown(scans: &PartitionScans, key: &TopicIdPartition) -> bool {
    scans.get(key).is_some_and(|scan| !scan.slices.has_seen_epoch())
}

/// Responds to the partitions whose scan is complete or has found nothing, then scans older objects for the others.
async fn second_pass(mut brokers: Vec<BrokerScan>, scans: PartitionScans) {
    let is_unfinished = |scan: &PartitionScan| scan.status.is_err() && scan.slices.has_slices();
    let (mut scans, finished): (PartitionScans, PartitionScans) =
        scans.into_iter().partition(|(_, scan)| is_unfinished(scan));
    finished.into_values().for_each(PartitionScan::respond);
    scans.values_mut().for_each(|scan| scan.status = Ok(()));
    let deadline = now() + SCAN_TIMEOUT;
    for broker in &mut brokers {
        broker.partitions.retain(|key| scans.contains_key(key));
        broker.resume(&mut scans, deadline).await;
    }
    scans.into_values().for_each(PartitionScan::respond);
}

impl BrokerScan {
    fn new(
        space: &KeySpace,
        broker: BrokerId,
        mut objects: Vec<StreamObject>,
        partitions: BTreeSet<TopicIdPartition>,
    ) -> Self {
        objects.sort_by_key(|object| (object.stream, object.sequence));
        Self { space: space.clone(), broker, objects, partitions }
    }

    /// Continues the scan until `deadline`. A failure or timeout is recorded only for the partitions that may still
    /// have slices in this broker's objects.
    async fn resume(&mut self, scans: &mut PartitionScans, deadline: Instant) {
        if let Err(error) = self.read_heads(scans, deadline).await {
            for key in &self.partitions {
                if let Some(scan) = scans.get_mut(key) {
                    scan.status = Err(error.clone());
                }
            }
        }
    }

    /// Reads object heads from newest to oldest, until no partition can have more slices in older objects.
    async fn read_heads(&mut self, scans: &mut PartitionScans, deadline: Instant) -> Result<(), WalReadError> {
        let objects = self.objects.len();
        let partitions = self.partitions.len();
        let started_at = now();
        while !self.objects.is_empty() && !self.partitions.is_empty() {
            let first = self.objects.len().saturating_sub(CONCURRENT_HEAD_READS);
            let keys = Rc::new(self.partitions.clone());
            let read_deadline = deadline.min(now() + READ_TIMEOUT);
            let start_read = |object: &StreamObject| {
                let key = self.space.wal_object(object.stream, object.sequence);
                let read = find_slices(object.bucket.clone(), key, object.length, keys.clone(), read_deadline);
                spawn(TaskPriority::Background, read)
            };
            let reads: Vec<_> = self.objects[first..].iter().rev().map(start_read).collect();
            for read in reads {
                let (object, slices) = read.await?;
                let mut finished = Vec::new();
                for (index, header) in slices {
                    // A newer object may already have completed the partition's scan.
                    let Some(scan) = scans.get_mut(&header.key) else { continue };
                    if scan.slices.offer(&object, index, &header) == ScanControl::Stop {
                        finished.push(header.key);
                    }
                }
                for key in finished {
                    self.partitions.remove(&key);
                    if let Entry::Occupied(scan) = scans.entry(key)
                        && scan.get().slices.is_complete()
                    {
                        PartitionScan { status: Ok(()), ..scan.remove() }.respond();
                    }
                }
            }
            self.objects.truncate(first);
        }
        let broker = self.broker;
        let scanned = objects - self.objects.len();
        let elapsed = now() - started_at;
        if scanned > 0 {
            info!(%broker, partitions, objects, scanned, ?elapsed, "finished WAL scan for unclean leader recovery");
        }
        Ok(())
    }
}

/// Lists a broker's objects in one bucket.
///
/// Each attempt gets the full read timeout, because a store that can only list whole directories may take as long for
/// one page as for all of them.
async fn list_objects(
    bucket: &Rc<Bucket>,
    space: &KeySpace,
    broker: BrokerId,
) -> Result<Vec<StreamObject>, StoreError> {
    let prefix = space.broker_prefix(broker);
    let deadline = now() + SCAN_TIMEOUT;
    let mut objects = Vec::new();
    let mut pages = Pages::new(&*bucket.recovery_store, &prefix);
    loop {
        let page_deadline = deadline.min(now() + READ_TIMEOUT);
        let page = with_retries_and_timeout(READ_TIMEOUT, page_deadline, async || pages.next().await).await?;
        let Some(page) = page else { return Ok(objects) };
        let parse = |object: &ListedObject| {
            let (stream, sequence) = space.parse_wal_object(&object.key)?;
            Some(StreamObject { bucket: bucket.clone(), stream, sequence, length: object.length })
        };
        objects.extend(page.iter().filter_map(parse));
    }
}

/// Returns an object's slices of `partitions`. A deleted or corrupt object has none.
async fn find_slices(
    bucket: Rc<Bucket>,
    key: ObjectKey,
    length: u64,
    partitions: Rc<BTreeSet<TopicIdPartition>>,
    deadline: Instant,
) -> Result<ObjectSlices, WalReadError> {
    let store = &*bucket.recovery_store;
    let read = read_object_head(&bucket, store, &key, length, deadline, |head| filter_slices(head, &partitions));
    let slices = match read.await {
        Ok(slices) => slices,
        Err(HeadReadError::NotFound) => Vec::new(),
        Err(HeadReadError::Corrupt(error)) => {
            warn!(object = %key, %error, "skipping corrupt WAL object; its records cannot be recovered");
            Vec::new()
        }
        Err(HeadReadError::Store(error)) => return Err(WalReadError::Read { key, error }),
    };
    Ok((ObjectLocation { bucket: bucket.index, key }, slices))
}

#[cfg(test)]
mod tests {
    use bytes::Bytes;
    use sakia_io::oneshot;
    use sakia_protocol::ids::{BrokerEpoch, Offset, PartitionIndex, Uuid};
    use sakia_remote::cost::Verb;
    use sakia_store::simulated::Availability;

    use super::*;
    use crate::recovery::reader::ATTEMPT_TIMEOUT;
    use crate::recovery::test_support::{connect, object, object_at, run_with_bucket};

    #[test]
    fn listing_tolerates_high_latency() {
        run_with_bucket(Duration::from_secs(60), async |bucket| {
            let (object, _) = object();
            bucket.overwrite(object.key(), Bytes::from_static(b"an object"));
            bucket.change_faults(|faults| faults.extra_latency = ATTEMPT_TIMEOUT * 2);
            let client = connect(&bucket);
            let found = list_objects(&client, &KeySpace::new("p", "i"), BrokerId::new(1)).await;
            assert_eq!(found.map(|objects| objects.len()), Ok(1));
        });
    }

    #[test]
    fn listing_retries_only_the_failed_page() {
        run_with_bucket(Duration::from_secs(60), async |bucket| {
            let space = KeySpace::new("p", "i");
            let stream = StreamId { broker: BrokerId::new(1), stream_epoch: BrokerEpoch::new(1) };
            for sequence in 0..2500 {
                bucket.overwrite(&space.wal_object(stream, sequence), Bytes::from_static(b"an object"));
            }
            bucket.change_faults(|faults| faults.slow_downs_per_mille = 800);
            let client = connect(&bucket);
            let found = list_objects(&client, &space, stream.broker).await.expect("some attempts succeed");
            let sequences: Vec<u64> = found.iter().map(|object| object.sequence).collect();
            assert_eq!(sequences, (0..2500).collect::<Vec<u64>>());
            let lists = bucket.requests("one", Verb::List);
            assert!(lists.executed == 3 && lists.sent > 3, "{lists:?}");
        });
    }

    #[test]
    fn read_failure_affects_only_the_partitions_that_need_the_object() {
        run_with_bucket(Duration::from_secs(60), async |bucket| {
            let (object, _) = object();
            bucket.overwrite(object.key(), object.put().parts.concat().into());
            let client = connect(&bucket);
            let key =
                |topic| TopicIdPartition { topic_id: Uuid::from_bytes([topic; 16]), partition: PartitionIndex::new(0) };
            let log =
                || PartitionScan { slices: SliceScan::new(Offset::ZERO, None), status: Ok(()), reply: oneshot().0 };
            let mut scans = PartitionScans::from([(key(1), log()), (key(2), log())]);
            let space = KeySpace::new("p", "i");
            let stream = object.reference().stream();
            let length = u64::from(object.reference().object_length);
            for (topic, reach) in [(1, Availability::Up), (2, Availability::Down)] {
                bucket.change_faults(|faults| faults.availability = reach);
                let objects = vec![StreamObject { bucket: client.clone(), stream, sequence: 7, length }];
                let mut broker = BrokerScan::new(&space, stream.broker, objects, BTreeSet::from([key(topic)]));
                broker.resume(&mut scans, now() + FIRST_PASS_TIMEOUT).await;
            }
            let first = scans.remove(&key(1)).expect("the scan has not responded yet");
            let second = &scans[&key(2)];
            assert_eq!((first.status, first.slices.into_chain().len()), (Ok(()), 1));
            assert!(second.status.is_err(), "the second partition could not be scanned");
        });
    }

    #[test]
    fn second_pass_continues_for_found_partitions_without_delaying_others() {
        run_with_bucket(Duration::from_secs(600), async |bucket| {
            let client = connect(&bucket);
            let mut objects = Vec::new();
            for (sequence, base) in (0..400).zip(0..) {
                let (object, _) = object_at(sequence, Offset::new(base));
                bucket.overwrite(object.key(), object.put().parts.concat().into());
                let stream = object.reference().stream();
                let length = u64::from(object.reference().object_length);
                objects.push(StreamObject { bucket: client.clone(), stream, sequence, length });
            }
            // At this latency the first pass reads fewer than 200 heads.
            bucket.change_faults(|faults| faults.extra_latency = Duration::from_millis(2500));
            let key =
                |topic| TopicIdPartition { topic_id: Uuid::from_bytes([topic; 16]), partition: PartitionIndex::new(0) };
            let log = |reply| PartitionScan { slices: SliceScan::new(Offset::ZERO, None), status: Ok(()), reply };
            let (lost, found) = oneshot();
            let (idle, unknown) = oneshot();
            let mut scans = PartitionScans::from([(key(1), log(lost)), (key(2), log(idle))]);
            let keys = scans.keys().copied().collect();
            let mut broker = BrokerScan::new(&KeySpace::new("p", "i"), BrokerId::new(1), objects, keys);
            let started_at = now();
            broker.resume(&mut scans, started_at + FIRST_PASS_TIMEOUT).await;
            spawn(TaskPriority::Background, second_pass(vec![broker], scans)).detach();
            assert!(unknown.await.expect("the scan responds").is_err(), "the scan is incomplete");
            assert!(now() - started_at < FIRST_PASS_TIMEOUT + Duration::from_secs(1));
            assert_eq!(found.await.expect("the scan responds").map(|slices| slices.len()), Ok(400));
        });
    }
}
