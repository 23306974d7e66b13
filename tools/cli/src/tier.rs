//! `sakia tier`: shows (`status`), verifies (`verify`) and repairs (`repair`) tiered storage.
//!
//! All three read `__remote_log_metadata` to learn which remote segments the brokers know, and ask the leaders for
//! their log start offsets. `verify` and `repair` then compare that with the objects in the store (`inspect`).

mod inspect;
mod rebuild;
mod repair;
mod verify;

use std::collections::{BTreeMap, BTreeSet};
use std::rc::Rc;
use std::thread;
use std::time::{Duration, Instant};

use bytes::Bytes;
use clap::Subcommand;
use sakia_admin::format;
use sakia_client::{BrokerAddress, Client, Connector, check};
use sakia_protocol::api::error::ErrorCode;
use sakia_protocol::batch::for_each_record;
use sakia_protocol::epoch_cache::EpochCache;
use sakia_protocol::ids::{Offset, TopicId, TopicIdPartition};
use sakia_protocol::list_offsets::{EARLIEST, EARLIEST_LOCAL};
use sakia_protocol::messages::describe_replicas::{DescribeReplicasRequest, ReplicaSelection};
use sakia_protocol::messages::fetch::FetchRequest;
use sakia_protocol::messages::list_offsets::ListOffsetsRequest;
use sakia_protocol::messages::metadata::{MetadataResponse, MetadataResponsePartition, MetadataResponseTopic};
use sakia_remote::tiered::TIER_METADATA_TOPIC;
use sakia_remote::tiered::event::decode;
use sakia_tiered::{RemoteSegment, SegmentCatalog};
use serde_json::json;

use crate::error::CliError;
use crate::output::{or_none, print, row, table};
use crate::{ConnectionArgs, OutputArgs};

/// How long and how often requests are retried while leaders change or a broker restarts.
const RETRY_TIMEOUT: Duration = Duration::from_secs(30);
const RETRY_DELAY: Duration = Duration::from_millis(500);

const FETCH_BYTES: i32 = 8 << 20;
/// The limit on a decompressed batch of the metadata topic. Real batches are far smaller.
const BATCH_BYTES_MAX: usize = 64 << 20;

const STATUS_EXAMPLES: &str = "\
Examples:
  # Show the offsets and the size of each partition in tiered storage.
  sakia tier status";

#[derive(Subcommand)]
pub enum TierCommand {
    /// List the remote segments of each partition
    #[command(after_help = STATUS_EXAMPLES)]
    Status(ConnectionArgs),
    /// Compare the segment metadata with the object store and the logs, and report every difference
    Verify(verify::VerifyArgs),
    /// Rebuild lost segment metadata, re-upload corrupt remote segments and delete orphaned objects
    Repair(repair::RepairArgs),
}

/// A partition with remote segments.
struct TieredPartition {
    topic: String,
    key: TopicIdPartition,
    index: SegmentCatalog,
    /// The log start offset, or `None` if the partition has no leader.
    start: Option<i64>,
    /// The leader's local log start offset.
    local_start: Option<i64>,
}

/// The metadata of all topics, with the means to connect to the brokers that it lists.
#[derive(Default)]
struct Routing {
    metadata: MetadataResponse,
    connector: Connector,
}

impl Routing {
    fn fetch(connection: &ConnectionArgs) -> Result<Self, CliError> {
        let mut client = connection.connect()?;
        Ok(Self { metadata: client.metadata(None)?, connector: client.connector().clone() })
    }

    fn connect(&self, leader: i32) -> Result<Client, CliError> {
        let broker = self.metadata.brokers.iter().find(|broker| broker.node_id == leader);
        let broker = broker.ok_or_else(|| CliError::failed("a partition currently has no leader"))?;
        Ok(self.connector.connect(&BrokerAddress::of(broker)?)?)
    }
}

/// A snapshot of the cluster's metadata and its tiered partitions.
struct ClusterSnapshot {
    id: String,
    routing: Routing,
    tiers: Vec<TieredPartition>,
    /// The names of deleted topics that still have events in the metadata topic.
    deleted_topics: BTreeMap<TopicId, String>,
}

impl ClusterSnapshot {
    /// Adds a partition and fetches its log start offsets.
    fn add(&mut self, mut tier: TieredPartition) -> Result<(), CliError> {
        (tier.start, tier.local_start) = starts(&self.routing, &tier)?;
        self.tiers.push(tier);
        Ok(())
    }
}

impl TieredPartition {
    fn new(key: TopicIdPartition, topic: String) -> Self {
        Self { topic, key, index: SegmentCatalog::default(), start: None, local_start: None }
    }

    fn segments(&self) -> Vec<&Rc<RemoteSegment>> {
        self.index.readable().collect()
    }

    fn name(&self) -> String {
        format!("{}-{}", self.topic, self.key.partition)
    }

    fn end(&self) -> Option<Offset> {
        self.index.copied_end(&EpochCache::default())
    }
}

pub(crate) fn run(command: TierCommand) -> Result<(), CliError> {
    match command {
        TierCommand::Status(connection) => status(&read(&connection)?.tiers, &connection.output),
        TierCommand::Verify(args) => verify::run(&args),
        TierCommand::Repair(args) => repair::run(&args),
    }
}

/// Reads the remote segment metadata of all existing partitions. Deleted partitions are excluded, because their
/// segments are never marked as deleted if their leaders were down at the time.
fn read(connection: &ConnectionArgs) -> Result<ClusterSnapshot, CliError> {
    // Report a wrong address immediately instead of retrying.
    connection.connect()?;
    with_retries(|| read_once(connection))
}

/// Takes a new snapshot, and keeps the partitions of `before` that were found only in the object store.
fn read_again(connection: &ConnectionArgs, before: &ClusterSnapshot) -> Result<ClusterSnapshot, CliError> {
    let mut latest = read_once(connection)?;
    let known: BTreeSet<TopicIdPartition> = latest.tiers.iter().map(|tier| tier.key).collect();
    for TieredPartition { key, topic, .. } in before.tiers.iter().filter(|tier| tier.index.is_empty()) {
        if !known.contains(key) && name_of(&latest.routing.metadata, key).is_some() {
            latest.add(TieredPartition::new(*key, topic.clone()))?;
        }
    }
    Ok(latest)
}

/// Retries `request` for a limited time, so that one leader change does not discard hours of work.
fn with_retries<T>(mut request: impl FnMut() -> Result<T, CliError>) -> Result<T, CliError> {
    let deadline = Instant::now() + RETRY_TIMEOUT;
    loop {
        match request() {
            Err(CliError::Failed(_)) if Instant::now() < deadline => thread::sleep(RETRY_DELAY),
            response => return response,
        }
    }
}

/// Reads the known segments of all partitions, without asking their leaders for anything.
fn read_catalogs(
    connection: &ConnectionArgs,
) -> Result<(Routing, BTreeMap<TopicIdPartition, TieredPartition>), CliError> {
    let routing = Routing::fetch(connection)?;
    let mut tiers = BTreeMap::new();
    for (partition, leader) in leaders(&routing.metadata, TIER_METADATA_TOPIC) {
        read_events(&mut routing.connect(leader)?, partition, &mut tiers)?;
    }
    Ok((routing, tiers))
}

fn read_once(connection: &ConnectionArgs) -> Result<ClusterSnapshot, CliError> {
    let (routing, tiers) = read_catalogs(connection)?;
    let id = routing.metadata.cluster_id.clone().unwrap_or_default();
    let mut cluster = ClusterSnapshot { id, routing, tiers: Vec::new(), deleted_topics: BTreeMap::new() };
    for tier in tiers.into_values() {
        if name_of(&cluster.routing.metadata, &tier.key).is_none() {
            cluster.deleted_topics.insert(tier.key.topic_id, tier.topic);
        } else if !tier.index.is_empty() {
            cluster.add(tier)?;
        }
    }
    Ok(cluster)
}

/// Looks up a partition and its topic. An event may name a partition that its topic never had.
fn find_partition<'a>(
    metadata: &'a MetadataResponse,
    key: &TopicIdPartition,
) -> Option<(&'a MetadataResponseTopic, &'a MetadataResponsePartition)> {
    let topic = metadata.topics.iter().find(|topic| topic.topic_id == key.topic_id)?;
    let partition = topic.partitions.iter().find(|partition| partition.partition_index == key.partition.get())?;
    Some((topic, partition))
}

fn name_of(metadata: &MetadataResponse, key: &TopicIdPartition) -> Option<String> {
    find_partition(metadata, key)?.0.name.clone()
}

/// Returns the index and the leader of each partition of a topic.
fn leaders(metadata: &MetadataResponse, topic: &str) -> Vec<(i32, i32)> {
    let found = metadata.topics.iter().find(|found| found.name.as_deref() == Some(topic));
    let partitions = found.map(|found| found.partitions.as_slice()).unwrap_or_default();
    partitions.iter().map(|partition| (partition.partition_index, partition.leader_id)).collect()
}

fn read_events(
    leader: &mut Client,
    partition: i32,
    tiers: &mut BTreeMap<TopicIdPartition, TieredPartition>,
) -> Result<(), CliError> {
    // Retention may have deleted the first events.
    let start = offset_for(leader, TIER_METADATA_TOPIC, partition, EARLIEST)?;
    let mut from = start.and_then(Offset::from_wire).unwrap_or(Offset::ZERO);
    loop {
        let request = FetchRequest::for_partition(TIER_METADATA_TOPIC, partition, from.get(), FETCH_BYTES);
        let row = leader.fetch(&request)?.into_partition();
        let row = row.ok_or_else(|| CliError::failed("the leader's response does not include the metadata topic"))?;
        check(row.error_code, "reading the metadata topic", None)?;
        let records = row.records.unwrap_or_default();
        let read = for_each_record(&records, BATCH_BYTES_MAX, |placed| {
            if placed.offset < from {
                return;
            }
            from = placed.offset.next();
            let value = placed.record.value.map(Bytes::copy_from_slice);
            let Some((subject, event)) = value.as_ref().and_then(decode) else { return };
            let tier = tiers.entry(subject.key).or_insert_with(|| TieredPartition::new(subject.key, subject.topic));
            let timestamp = Duration::from_millis(u64::try_from(placed.timestamp_ms).unwrap_or_default());
            tier.index.apply(placed.offset, &event, timestamp);
        });
        read.map_err(|error| CliError::failed(format!("failed to read the metadata topic: {error}")))?;
        if from.get() >= row.high_watermark {
            return Ok(());
        }
        if records.is_empty() {
            // With incomplete metadata, live segments would look like orphans.
            return Err(CliError::failed(format!("the leader currently does not return all of {TIER_METADATA_TOPIC}")));
        }
    }
}

/// Returns the log start offset and the leader's local log start offset, between which all records must be tiered.
/// They are unknown without a leader, and while the leader is restoring records from the remote WAL.
fn starts(routing: &Routing, tier: &TieredPartition) -> Result<(Option<i64>, Option<i64>), CliError> {
    let Some(mut leader) = leader_of(routing, tier)? else { return Ok((None, None)) };
    let selection = ReplicaSelection { name: tier.topic.clone(), partitions: Some(vec![tier.key.partition.get()]) };
    let request = DescribeReplicasRequest { topics: Some(vec![selection]), max_partitions: 1, ..Default::default() };
    if leader.describe_replicas(&request)?.iter().flat_map(|topic| &topic.partitions).any(|it| it.is_backfilling) {
        return Ok((None, None));
    }
    Ok((offset_at(&mut leader, tier, EARLIEST)?, offset_at(&mut leader, tier, EARLIEST_LOCAL)?))
}

/// Connects to the leader of a partition, if it has one.
fn leader_of(routing: &Routing, tier: &TieredPartition) -> Result<Option<Client>, CliError> {
    match find_partition(&routing.metadata, &tier.key) {
        Some((_, partition)) if partition.leader_id >= 0 => routing.connect(partition.leader_id).map(Some),
        _ => Ok(None),
    }
}

/// Sends ListOffsets with one of Kafka's special timestamps.
fn offset_at(leader: &mut Client, tier: &TieredPartition, timestamp: i64) -> Result<Option<i64>, CliError> {
    offset_for(leader, &tier.topic, tier.key.partition.get(), timestamp)
}

fn offset_for(leader: &mut Client, topic: &str, partition: i32, timestamp: i64) -> Result<Option<i64>, CliError> {
    let row = leader.call(&ListOffsetsRequest::for_partition(topic, partition, -1, timestamp))?.into_partition();
    let error = row.as_ref().map_or(ErrorCode::None, |row| ErrorCode::from_wire(row.error_code));
    // The leader has changed, or the topic was deleted.
    if matches!(error, ErrorCode::NotLeaderOrFollower | ErrorCode::UnknownTopicOrPartition) {
        check(error.code(), &format!("{topic}-{partition}"), None)?;
    }
    Ok(row.filter(|row| row.error_code == 0 && row.offset >= 0).map(|row| row.offset))
}

fn bytes_of(tier: &TieredPartition) -> u64 {
    tier.segments().iter().map(|tiered| u64::from(tiered.metadata.length)).sum()
}

fn status(tiers: &[TieredPartition], output: &OutputArgs) -> Result<(), CliError> {
    let value = |tier: &TieredPartition| {
        let segments = tier.segments();
        json!({
            "topic": tier.topic,
            "partition": tier.key.partition.get(),
            "segments": segments.len(),
            "unfinished": tier.index.len() - segments.len(),
            "bytes": bytes_of(tier),
            "first_offset": segments.first().map(|first| first.metadata.base.get()),
            "end_offset": tier.end().map(Offset::get),
            "log_start_offset": tier.start,
            "local_start_offset": tier.local_start,
        })
    };
    print(output.format(), &tiers.iter().map(value).collect(), || {
        if tiers.is_empty() {
            return "tiered storage is empty\n".to_owned();
        }
        let header = ["topic", "partition", "segments", "unfinished", "size", "offsets", "local start"];
        let rows = tiers.iter().map(|tier| {
            let segments = tier.segments();
            let offsets =
                format_ranges(segments.iter().map(|tiered| (tiered.metadata.base.get(), tiered.metadata.next.get())));
            let number = tier.key.partition.get();
            let unfinished = tier.index.len() - segments.len();
            let size = format::bytes(bytes_of(tier) as f64);
            row([&tier.topic, &number, &segments.len(), &unfinished, &size, &offsets, &or_none(tier.local_start)])
        });
        table(&header, rows)
    })
}

/// Merges offset ranges that are sorted by their start, and formats them so that gaps are visible.
fn format_ranges(segments: impl Iterator<Item = (i64, i64)>) -> String {
    let mut joined: Vec<(i64, i64)> = Vec::new();
    for (base, next) in segments {
        match joined.last_mut().filter(|(_, end)| base <= *end) {
            Some((_, end)) => *end = next.max(*end),
            None => joined.push((base, next)),
        }
    }
    joined.iter().map(|(start, end)| format!("{start}..{end}")).collect::<Vec<_>>().join(" ")
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn missing_offsets_appear_as_a_gap() {
        assert_eq!(format_ranges([(0, 5), (5, 9), (6, 8), (20, 30)].into_iter()), "0..9 20..30");
    }
}
