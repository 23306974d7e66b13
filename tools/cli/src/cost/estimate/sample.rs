//! Observes a cluster with Metadata, ListOffsets, ListGroups, OffsetFetch and Fetch requests.
//!
//! The rate of a partition is the growth of its end offset, multiplied by the bytes per offset in a few of its topic's
//! batches. The size of the log is not used, because retention and compaction shrink it at the same time.

use std::cmp::Reverse;
use std::collections::BTreeMap;
use std::time::{Duration, Instant};

use bytes::Bytes;
use sakia_admin::format::quantity;
use sakia_client::{
    Client, ClientError, ClusterClient, Isolation, PartitionOffsets, TopicPartition, check, partition_name,
};
use sakia_protocol::batch::{DECOMPRESSED_BYTES_MAX, for_each_record, scan};
use sakia_protocol::list_offsets::LATEST;
use sakia_protocol::messages::fetch::{FetchPartition, FetchRequest, FetchTopic};
use sakia_protocol::messages::metadata::MetadataResponse;

use crate::connection::ConnectionArgs;
use crate::error::CliError;
use crate::group::for_each_broker;
use crate::progress::{Progress, Unit};

const RETRY_TIMEOUT: Duration = Duration::from_secs(10);

/// The most partitions of one topic whose batches are fetched.
const TOPIC_PARTITIONS_MAX: usize = 4;

/// The most partitions of the whole cluster whose batches are fetched.
const PARTITIONS_MAX: usize = 1024;

/// The most bytes that are fetched from one partition. A larger first batch is returned whole (KIP-74).
const SAMPLED_BYTES_MAX: i32 = 1 << 20;

/// What was observed of a cluster.
#[derive(Default)]
pub(super) struct ClusterSample {
    pub seconds: f64,
    /// The rack of each broker, by its ID.
    pub racks: BTreeMap<i32, Option<String>>,
    /// The topics that received records. Internal topics are omitted.
    pub topics: BTreeMap<String, TopicSample>,
    /// A sentence for each thing that could not be observed.
    pub warnings: Vec<String>,
}

#[derive(Default)]
pub(super) struct TopicSample {
    pub partitions: Vec<PartitionSample>,
    /// The number of groups whose committed offsets for the topic advanced.
    pub consumer_groups: u32,
}

#[derive(Default)]
pub(super) struct PartitionSample {
    pub index: i32,
    pub leader: i32,
    /// The IDs of the brokers with a replica, including the leader.
    pub replicas: Vec<i32>,
    pub offsets_per_second: f64,
    /// It is empty unless the partition was read.
    pub batches: BatchSample,
}

/// A summary of consecutive batches of one partition.
#[derive(Default, Debug)]
pub(super) struct BatchSample {
    /// Transaction markers count for `bytes` and `offsets`, but not as batches.
    pub batches: u32,
    pub bytes: f64,
    pub offsets: f64,
    pub has_keys: bool,
    /// The batches of each idempotent producer, by its ID.
    pub producers: BTreeMap<i64, ProducerSample>,
}

#[derive(Default, Debug)]
pub(super) struct ProducerSample {
    pub bytes: f64,
    pub largest_batch_bytes: f64,
}

impl BatchSample {
    /// Summarizes the records of a Fetch response, up to the first batch that is truncated or invalid.
    pub fn of(records: &[u8]) -> Self {
        let mut sample = Self::default();
        for batch in scan(records) {
            let bytes = batch.bytes.len() as f64;
            sample.bytes += bytes;
            sample.offsets += (batch.header.next_offset().get() - batch.header.base_offset.get()) as f64;
            if batch.header.attributes.is_control() {
                continue;
            }
            sample.batches += 1;
            if let Some(producer) = batch.header.producer {
                let producer = sample.producers.entry(producer.id.get()).or_default();
                producer.bytes += bytes;
                producer.largest_batch_bytes = producer.largest_batch_bytes.max(bytes);
            }
            if !sample.has_keys {
                // A batch whose records cannot be decoded still counts for the rate.
                let _ = for_each_record(batch.bytes, DECOMPRESSED_BYTES_MAX, |placed| {
                    sample.has_keys |= placed.record.key.is_some();
                });
            }
        }
        sample
    }
}

/// Observes the cluster for `duration`. It fails only if no partition can be observed.
pub(super) fn observe(connection: &ConnectionArgs, duration: Duration) -> Result<ClusterSample, CliError> {
    let mut cluster = ClusterClient::connect(connection.bootstrap()?, RETRY_TIMEOUT)?;
    let metadata = cluster.refresh(None)?;
    let mut partitions = assignments(&metadata);
    let racks: BTreeMap<_, _> = metadata.brokers.into_iter().map(|broker| (broker.node_id, broker.rack)).collect();
    let mut warnings = Vec::new();
    if partitions.is_empty() {
        warnings.push("The cluster has no topic that this user may describe.".to_owned());
    }
    if partitions.values().flat_map(|partition| &partition.replicas).any(|id| !racks.contains_key(id)) {
        warnings.push("A broker is down. The bill omits its replicas, and its zone if that has no other.".to_owned());
    }

    let groups_before = committed_offsets(connection, &mut warnings);
    let (started, before) = end_offsets(&mut cluster, &partitions, &mut warnings)?;
    Progress::wait(connection.output.format(), "observing", duration.as_secs());
    let (ended, after) = end_offsets(&mut cluster, &partitions, &mut warnings)?;
    let seconds = (ended - started).as_secs_f64();

    let growth = |partition: &TopicPartition| Some(after.get(partition)? - before.get(partition)?);
    let mut active: Vec<_> = before.keys().filter(|partition| growth(partition) > Some(0)).collect();
    active.sort_by_key(|partition| (&partition.0, Reverse(growth(partition))));
    // Each topic's busiest partition comes before any topic's second one.
    let by_topic = active.chunk_by(|one, other| one.0 == other.0);
    let mut ranked: Vec<_> = by_topic.flat_map(|topic| topic.iter().take(TOPIC_PARTITIONS_MAX).enumerate()).collect();
    ranked.sort_by_key(|(rank, partition)| (*rank, Reverse(growth(partition))));
    ranked.truncate(PARTITIONS_MAX);
    let starts: PartitionOffsets = ranked.into_iter().map(|(_, &key)| (key.clone(), before[key])).collect();
    let progress = Progress::new(connection.output.format(), "reading batches", Unit::Items, None);
    let mut batches = cluster.on_leaders(&starts, |client, queries| {
        let mut samples = BTreeMap::new();
        for &(partition, offset) in queries {
            samples.insert(partition.clone(), fetch(client, partition, *offset)?.map(|bytes| BatchSample::of(&bytes)));
            progress.advance(1);
        }
        Ok(samples)
    });
    warnings.extend(batches.error.map(|error| format!("Some batches could not be read: {error}")));

    let mut topics = BTreeMap::<String, TopicSample>::new();
    for key in active {
        let Some(mut partition) = partitions.remove(key) else { continue };
        partition.offsets_per_second = growth(key).unwrap_or(0) as f64 / seconds;
        partition.batches = batches.values.remove(key).unwrap_or_default();
        topics.entry(key.0.clone()).or_default().partitions.push(partition);
    }
    for (group, offsets) in committed_offsets(connection, &mut warnings) {
        // A group that was not seen at first counts only if it has read a new record.
        let earlier = |partition| groups_before.get(&group).and_then(|of| of.get(partition)).or(before.get(partition));
        let advanced = offsets.iter().filter(|(partition, offset)| earlier(*partition) < Some(*offset));
        for name in sakia_client::topic_names(advanced.map(|(partition, _)| partition)) {
            topics.entry(name).and_modify(|topic| topic.consumer_groups += 1);
        }
    }
    warnings.sort();
    warnings.dedup();
    Ok(ClusterSample { seconds, racks, topics, warnings })
}

fn assignments(metadata: &MetadataResponse) -> BTreeMap<TopicPartition, PartitionSample> {
    let mut partitions = BTreeMap::new();
    for topic in &metadata.topics {
        // Other products have internal topics of their own, and do not mark all of them.
        let Some(name) = topic.name.as_ref().filter(|name| !name.starts_with("__")) else { continue };
        for partition in &topic.partitions {
            let index = partition.partition_index;
            let replicas = partition.replica_nodes.clone();
            let sample = PartitionSample { index, leader: partition.leader_id, replicas, ..PartitionSample::default() };
            partitions.insert((name.clone(), index), sample);
        }
    }
    partitions
}

/// Returns the end offsets of the partitions that have a leader, and when they were requested.
fn end_offsets(
    cluster: &mut ClusterClient,
    partitions: &BTreeMap<TopicPartition, PartitionSample>,
    warnings: &mut Vec<String>,
) -> Result<(Instant, PartitionOffsets), CliError> {
    let online = partitions.iter().filter(|(_, partition)| partition.leader >= 0).map(|(key, _)| key);
    // Only failed partitions are retried, so the others are read at the beginning of the call.
    let requested_at = Instant::now();
    let offsets = cluster.list_offsets(online, LATEST, Isolation::ReadUncommitted);
    let missing = partitions.len() - offsets.values.len();
    match offsets.error {
        Some(error) if offsets.values.is_empty() => return Err(error.into()),
        _ if missing == 0 => {}
        error => {
            let reason = error.map_or_else(|| "there is no leader".to_owned(), |error| error.to_string());
            warnings.push(format!("The bill omits {}: {reason}", quantity(missing, "partition")));
        }
    }
    Ok((requested_at, offsets.values))
}

/// Returns the committed offsets of each group that can be read.
fn committed_offsets(connection: &ConnectionArgs, warnings: &mut Vec<String>) -> BTreeMap<String, PartitionOffsets> {
    let mut groups = BTreeMap::new();
    let mut first_error = None;
    let listed = for_each_broker(connection, |client, _, listed| {
        for group in listed {
            match client.committed_offsets(&group.group_id) {
                Ok(offsets) => drop(groups.insert(group.group_id, offsets)),
                Err(error) if error.code().is_some() => drop(first_error.get_or_insert(CliError::from(error))),
                Err(error) => return Err(error),
            }
        }
        Ok(())
    });
    let error = listed.err().or(first_error);
    warnings.extend(error.map(|error| format!("Some consumer groups are not counted: {error}")));
    groups
}

/// Reads one partition per request, because a broker returns an oversized batch only for the first one. The outer error
/// is that of the connection, and the inner one that of the partition.
fn fetch(
    client: &mut Client,
    partition: &TopicPartition,
    fetch_offset: i64,
) -> Result<Result<Bytes, ClientError>, ClientError> {
    let query = FetchPartition {
        partition: partition.1,
        fetch_offset,
        partition_max_bytes: SAMPLED_BYTES_MAX,
        ..Default::default()
    };
    let topic = FetchTopic { topic: partition.0.clone(), partitions: vec![query], ..Default::default() };
    let request = FetchRequest { max_bytes: SAMPLED_BYTES_MAX, topics: vec![topic], ..Default::default() };
    let response = client.fetch(&request)?;
    let name = partition_name(partition);
    check(response.error_code, &name, None)?;
    let Some(data) = response.responses.into_iter().flat_map(|topic| topic.partitions).next() else {
        let reason = format!("{name}: a fetch quota throttles this client, so the rates may be far off");
        return Ok(Err(ClientError::InvalidResponse(reason)));
    };
    Ok(check(data.error_code, &name, None).map(|()| data.records.unwrap_or_default()))
}
