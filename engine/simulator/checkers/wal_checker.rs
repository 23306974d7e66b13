//! Checks that the remote WAL holds the records acknowledged with `remote.wal.ack=object`. The brokers' disks have the
//! same records, so a missing object would otherwise go unnoticed until a failover needs it.
//!
//! Invariants:
//!
//! - acks=all succeeds only after the records and all earlier objects of their stream are durable, because the next
//!   leader seals the stream at the first missing object (R16, R18).
//! - Objects are kept while they are the only durable copy (R22). At the end of a run, the remote WAL holds every batch
//!   from the log start offset, or from the end of tiered storage, in the leader epoch that wrote it.
//!
//! Each object is read once during the run, and once more at the end.

use std::cell::RefCell;
use std::collections::{BTreeMap, BTreeSet};
use std::ops::Range;
use std::time::Duration;

use bytes::Bytes;
use sakia_io::sim::Machine;
use sakia_io::{now, sleep};
use sakia_protocol::batch::for_each_record;
use sakia_protocol::ids::{Offset, PartitionIndex, TopicIdPartition};
use sakia_protocol::list_offsets::LATEST_TIERED;
use sakia_remote::key::{KeySpace, SEQUENCED_BASE, StreamId};
use sakia_remote::wal::assembler::{CommittedRange, LogAssembler};
use sakia_remote::wal::get::SliceBytes;
use sakia_remote::wal::object_ack::seal::is_seal;
use sakia_store::SimulatedBucket;

use crate::checkers::checks::validate_object;
use crate::checkers::coverage::{self, Check};
use crate::checkers::history::{History, TopicPartition, record_name};
use crate::harness::SECOND;
use crate::harness::client::{ClientError, KafkaClient};
use crate::harness::cluster::{Cluster, LOG_DIR, is_label, key_space};
use crate::harness::stored_log::{Journals, base_offset, dir_name};

const TIMEOUT: Duration = Duration::from_secs(60);

/// Reads each sequenced WAL stream up to its first missing object or seal.
struct StreamReader {
    buckets: Vec<SimulatedBucket>,
    cursors: BTreeMap<StreamId, StreamCursor>,
}

/// The read position in one stream.
struct StreamCursor {
    bucket: SimulatedBucket,
    space: KeySpace,
    /// Sequence numbers of the objects read so far.
    read: Range<u64>,
}

impl StreamReader {
    fn new(cluster: &Cluster) -> Self {
        Self { buckets: cluster.buckets.clone(), cursors: BTreeMap::new() }
    }

    /// Discovers new streams and the oldest object of each. The oldest object can change: uploads complete out of
    /// order, and garbage collection deletes from the front.
    fn discover(&mut self) {
        for bucket in &self.buckets {
            let keys = bucket.keys();
            // No broker has used this bucket yet.
            if !keys.iter().any(is_label) {
                continue;
            }
            let space = key_space(bucket);
            let mut oldest = BTreeMap::new();
            for key in &keys {
                if let Some(id) = space.parse_sequenced_stream(key)
                    && let Some(number) = space.parse_sequenced(id, key)
                {
                    oldest.entry(id).or_insert(number);
                }
            }
            for (id, number) in oldest {
                let begun = || StreamCursor { bucket: bucket.clone(), space: space.clone(), read: number..number };
                let stream = self.cursors.entry(id).or_insert_with(begun);
                if !(stream.read.start..=stream.read.end).contains(&number) {
                    stream.read = number..number;
                }
            }
        }
    }

    /// Returns the slices of the objects added since the last call. A corrupt object contributes none.
    fn read_new_slices(&mut self) -> Vec<SliceBytes> {
        let mut slices = Vec::new();
        for (id, StreamCursor { bucket, space, read }) in &mut self.cursors {
            let at = |number: u64| bucket.object(&space.wal_object(*id, SEQUENCED_BASE + number));
            while let Some(object) = at(read.end).filter(|object| !is_seal(object)) {
                slices.extend(validate_object(&object).unwrap_or_default());
                read.end += 1;
            }
        }
        slices
    }
}

/// Checks the remote WAL at the moment when a producer receives an acknowledgement.
pub struct WalChecker {
    /// Topics that use `remote.wal.ack=object` for the whole run.
    topics: BTreeSet<String>,
    /// Topics whose closed segments are tiered or deleted during the run, after which their objects are deleted.
    trimmed_topics: BTreeSet<String>,
    disks: Vec<Machine>,
    tier: SimulatedBucket,
    streams: RefCell<StreamReader>,
    /// Values by partition index and offset. Each value names its producer, so the key does not need the topic.
    values_by_offset: RefCell<BTreeMap<(i32, i64), Vec<Bytes>>>,
}

impl WalChecker {
    pub fn new(cluster: &Cluster, topics: BTreeSet<String>, trimmed_topics: BTreeSet<String>) -> Self {
        let streams = RefCell::new(StreamReader::new(cluster));
        Self {
            topics,
            trimmed_topics,
            disks: cluster.replica_disks(),
            tier: cluster.tier.clone(),
            streams,
            values_by_offset: RefCell::default(),
        }
    }

    /// Asserts that the remote WAL holds `values`, which were just acknowledged with acks=all.
    pub fn on_ack(&self, tp: &TopicPartition, base: i64, values: &[Bytes]) {
        if !self.topics.contains(&tp.0) {
            return;
        }
        coverage::on_check(Check::AckInWal);
        assert!(
            self.has_batch(tp, base, values) || self.may_be_trimmed(tp, base) || self.is_tiered(tp, base, values),
            "{tp:?} at offset {base} ({:?}) was acknowledged while missing from the remote WAL, at {:?}",
            values.first().map(|value| record_name(value)),
            now().as_duration()
        );
    }

    /// Returns whether a broker has closed the segment with `offset`, and may have tiered or deleted it.
    fn may_be_trimmed(&self, tp: &TopicPartition, offset: i64) -> bool {
        let has_later_segment = |machine: &Machine| {
            let journals = Journals::read(machine, LOG_DIR);
            journals.log(&dir_name(tp)).is_some_and(|log| log.segments.iter().any(|name| base_offset(name) > offset))
        };
        self.trimmed_topics.contains(&tp.0) && self.disks.iter().any(has_later_segment)
    }

    /// Returns whether tiered storage holds `values` at the offsets from `base`. A retry can be acknowledged after its
    /// object has been collected, and before the next segment has a file.
    fn is_tiered(&self, tp: &TopicPartition, base: i64, values: &[Bytes]) -> bool {
        let mut missing: Vec<_> = (base..).zip(values).collect();
        for object in self.tier.keys().iter().filter_map(|key| self.tier.object(key)) {
            // Only the parts of segments consist of batches.
            let _ = for_each_record(&object, 64 << 20, |placed| {
                let found = (placed.offset.get(), placed.record.value);
                missing.retain(|(offset, value)| (*offset, Some(&value[..])) != found);
            });
        }
        self.trimmed_topics.contains(&tp.0) && missing.is_empty()
    }

    /// Returns whether the remote WAL holds `values` at the offsets from `base`.
    pub fn has_batch(&self, tp: &TopicPartition, base: i64, values: &[Bytes]) -> bool {
        self.contains(tp.1, base, values) || {
            self.streams.borrow_mut().discover();
            self.contains(tp.1, base, values)
        }
    }

    fn contains(&self, partition: i32, base: i64, values: &[Bytes]) -> bool {
        let mut stored = self.values_by_offset.borrow_mut();
        let slices = self.streams.borrow_mut().read_new_slices();
        for SliceBytes { header, bytes } in slices {
            let read = for_each_record(&bytes, 64 << 20, |placed| {
                let value = placed.record.value.map_or_else(Bytes::new, Bytes::copy_from_slice);
                stored.entry((header.key.partition.get(), placed.offset.get())).or_default().push(value);
            });
            read.expect("slice was already validated");
        }
        let mut offsets = (base..).zip(values);
        offsets.all(|(offset, value)| stored.get(&(partition, offset)).is_some_and(|found| found.contains(value)))
    }
}

/// Asserts that the remote WAL holds the committed log of each partition that uses `remote.wal.ack=object`. Retries for
/// a while, because older records may still be uploading after a recent config change.
pub fn check(cluster: &Cluster, history: &History, partitions: &[TopicPartition]) {
    let mut gap = find_gap(cluster, history, partitions);
    for _ in 0..TIMEOUT.as_secs() {
        if gap.is_none() {
            return;
        }
        cluster.world.run_for(SECOND);
        gap = find_gap(cluster, history, partitions);
    }
    assert_eq!(gap, None, "committed records are missing from the remote WAL");
}

/// Returns a range of committed offsets that is missing from the remote WAL.
fn find_gap(
    cluster: &Cluster,
    history: &History,
    partitions: &[TopicPartition],
) -> Option<(TopicPartition, Range<Offset>)> {
    let kafka = KafkaClient::new("bucket", &cluster.hosts());
    let targets = partitions.to_vec();
    let request = async move {
        let mut logs = Vec::new();
        for tp in targets {
            let expected = loop {
                let _ = kafka.refresh(&[&tp.0]).await;
                match expected_log(&kafka, &tp).await {
                    Ok(expected) => break expected,
                    Err(_) => sleep(Duration::from_millis(50)).await,
                }
            };
            logs.extend(expected.map(|(key, committed)| (tp, key, committed)));
        }
        logs
    };
    let logs = cluster.world.block_on(&cluster.client_machine, TIMEOUT, request).expect("leaders should respond");
    let mut streams = StreamReader::new(cluster);
    streams.discover();
    let mut slices: BTreeMap<TopicIdPartition, Vec<SliceBytes>> = BTreeMap::new();
    for slice in streams.read_new_slices() {
        slices.entry(slice.header.key).or_default().push(slice);
    }
    logs.into_iter().find_map(|(tp, key, committed)| {
        let gap = first_gap(history, &tp, committed, slices.remove(&key).unwrap_or_default())?;
        Some((tp, gap))
    })
}

/// Returns the first part of `committed` that `slices` do not cover.
fn first_gap(
    history: &History,
    tp: &TopicPartition,
    committed: CommittedRange,
    mut slices: Vec<SliceBytes>,
) -> Option<Range<Offset>> {
    coverage::on_check(Check::LogInWal);
    // Records that were uploaded again after a period of replica acks may be sliced differently. Of the slices with the
    // same base offset, the longest is kept.
    slices.sort_by_key(|slice| slice.header.next);
    let mut next = committed.start.get();
    let end = committed.high_watermark.get();
    let mut log = LogAssembler::new(committed);
    slices.into_iter().for_each(|slice| log.offer(slice));
    while let Some(records) = log.next_batches() {
        next = history.on_fetch(tp, "remote WAL reader", next, end, &records);
    }
    log.skip_gap()
}

/// Returns the part of the log that the remote WAL must hold, or `None` if the topic uses replica acks.
async fn expected_log(
    kafka: &KafkaClient,
    (topic, partition): &TopicPartition,
) -> Result<Option<(TopicIdPartition, CommittedRange)>, ClientError> {
    if kafka.topic_config(topic, "remote.wal.ack").await?.as_deref() != Some("object") {
        return Ok(None);
    }
    let index = usize::try_from(*partition).expect("index is not negative");
    let mut committed = kafka.committed_log(topic, index).await?;
    let in_tier = Offset::new(kafka.offset(topic, index, LATEST_TIERED).await? + 1);
    committed.start = committed.start.max(in_tier);
    let (topic_id, _) = kafka.partition(topic, index).await?;
    Ok(Some((TopicIdPartition { topic_id, partition: PartitionIndex::new(*partition) }, committed)))
}
