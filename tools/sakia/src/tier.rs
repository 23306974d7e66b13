//! `sakia tier`: shows (`status`), verifies (`verify`) and repairs (`repair`) tiered storage.
//!
//! All three read `__remote_log_metadata` to learn which remote segments the brokers know, and ask the leaders for
//! their log start offsets. `verify` and `repair` then compare that with the objects in the store (`inspect`).

mod look;
mod repair;
mod verify;

use std::collections::{BTreeMap, BTreeSet};
use std::rc::Rc;
use std::thread;
use std::time::{Duration, Instant, SystemTime, UNIX_EPOCH};

use bytes::Bytes;
use clap::{Args, Subcommand};
use sakia_engine::tiered_storage::{TierIndex, Tiered};
use sakia_protocol::api::error::ErrorCode;
use sakia_protocol::batch::for_each_record;
use sakia_protocol::epoch_cache::EpochCache;
use sakia_protocol::ids::{Offset, PartitionKey, TopicId};
use sakia_protocol::list_offsets::{EARLIEST, EARLIEST_LOCAL};
use sakia_protocol::messages::fetch::{FetchPartition, FetchRequest, FetchTopic};
use sakia_protocol::messages::list_offsets::{ListOffsetsPartition, ListOffsetsRequest, ListOffsetsTopic};
use sakia_protocol::messages::metadata::{MetadataResponse, MetadataResponsePartition, MetadataResponseTopic};
use sakia_remote::tiered::TIER_METADATA_TOPIC;
use sakia_remote::tiered::event::decode;
use serde_json::{Value, json};

use crate::client::{Client, address_of, check};
use crate::failure::Failure;
use crate::output::{or_none, print, row, table};
use crate::{Asking, Shown};

/// How long and how often requests are retried while leaders change or a broker restarts.
const ASK_WITHIN: Duration = Duration::from_secs(30);
const ASK_AGAIN: Duration = Duration::from_millis(500);

const FETCH_BYTES: i32 = 8 << 20;
/// The limit on a decompressed batch of the metadata topic. Real batches are far smaller.
const BATCH_BYTES_MAX: usize = 64 << 20;

/// Subcommands of `sakia tier`.
#[derive(Subcommand)]
pub(crate) enum TierCommand {
    /// List the remote segments of each partition
    Status(StatusArguments),
    /// Compare the segment metadata with the object store and the logs, and report every difference
    Verify(verify::VerifyArguments),
    /// Re-upload corrupt remote segments and delete orphaned objects
    Repair(repair::RepairArguments),
}

/// Arguments of `sakia tier status`.
#[derive(Args)]
pub(crate) struct StatusArguments {
    #[command(flatten)]
    asking: Asking,
}

/// A partition with remote segments.
struct Tier {
    topic: String,
    key: PartitionKey,
    index: TierIndex,
    /// The log start offset, or `None` if the partition has no leader.
    start: Option<i64>,
    /// The leader's local log start offset.
    local_start: Option<i64>,
}

/// A snapshot of the cluster's metadata and its tiered partitions.
struct Cluster {
    id: String,
    metadata: MetadataResponse,
    tiers: Vec<Tier>,
    /// The names of deleted topics that still have events in the metadata topic.
    gone: BTreeMap<TopicId, String>,
}

impl Cluster {
    /// Adds a partition and fetches its log start offsets.
    fn add(&mut self, mut tier: Tier) -> Result<(), Failure> {
        (tier.start, tier.local_start) = starts(&self.metadata, &tier)?;
        self.tiers.push(tier);
        Ok(())
    }
}

impl Tier {
    /// Creates a partition without known segments or offsets.
    fn new(key: PartitionKey, topic: String) -> Self {
        Self { topic, key, index: TierIndex::default(), start: None, local_start: None }
    }

    fn segments(&self) -> Vec<&Rc<Tiered>> {
        self.index.readable().collect()
    }

    fn name(&self) -> String {
        format!("{}-{}", self.topic, self.key.partition)
    }

    fn end(&self) -> Option<Offset> {
        self.index.copied_end(&EpochCache::default())
    }
}

pub(crate) fn run(command: TierCommand) -> Result<(), Failure> {
    match command {
        TierCommand::Status(StatusArguments { asking }) => status(&read(&asking)?.tiers, &asking.shown),
        TierCommand::Verify(arguments) => verify::run(&arguments),
        TierCommand::Repair(arguments) => repair::run(&arguments),
    }
}

/// Reads the remote segment metadata of all existing partitions. Deleted partitions are excluded, because their
/// segments are never marked as deleted if their leaders were down at the time.
fn read(asking: &Asking) -> Result<Cluster, Failure> {
    // Report a wrong address immediately instead of retrying.
    asking.connect()?;
    until_led(|| read_once(asking))
}

/// Takes a new snapshot, and keeps the partitions of `before` that were found only in the object store.
fn read_again(asking: &Asking, before: &Cluster) -> Result<Cluster, Failure> {
    let mut latest = read_once(asking)?;
    let known: BTreeSet<PartitionKey> = latest.tiers.iter().map(|tier| tier.key).collect();
    for Tier { key, topic, .. } in before.tiers.iter().filter(|tier| tier.index.is_empty()) {
        if !known.contains(key) && name_of(&latest.metadata, key).is_some() {
            latest.add(Tier::new(*key, topic.clone()))?;
        }
    }
    Ok(latest)
}

/// Retries `request` for a limited time, so that one leader change does not discard hours of work.
fn until_led<T>(mut ask: impl FnMut() -> Result<T, Failure>) -> Result<T, Failure> {
    let deadline = Instant::now() + ASK_WITHIN;
    loop {
        match ask() {
            Err(Failure::Failed(_)) if Instant::now() < deadline => thread::sleep(ASK_AGAIN),
            answer => return answer,
        }
    }
}

fn read_once(asking: &Asking) -> Result<Cluster, Failure> {
    let metadata = asking.connect()?.metadata(None)?;
    let mut tiers: BTreeMap<PartitionKey, Tier> = BTreeMap::new();
    for (partition, leader) in leaders(&metadata, TIER_METADATA_TOPIC) {
        let mut leader = connect(&metadata, leader)?;
        read_events(&mut leader, partition, &mut tiers)?;
    }
    let is_there = |tier: &Tier| name_of(&metadata, &tier.key).is_some();
    let (there, gone): (Vec<Tier>, Vec<Tier>) = tiers.into_values().partition(is_there);
    let gone = gone.into_iter().map(|tier| (tier.key.topic_id, tier.topic)).collect();
    let id = metadata.cluster_id.clone().unwrap_or_default();
    let mut cluster = Cluster { id, metadata, tiers: Vec::new(), gone };
    for tier in there.into_iter().filter(|tier| !tier.index.is_empty()) {
        cluster.add(tier)?;
    }
    Ok(cluster)
}

/// Looks up a partition and its topic. An event may name a partition that its topic never had.
fn row_of<'a>(
    metadata: &'a MetadataResponse,
    key: &PartitionKey,
) -> Option<(&'a MetadataResponseTopic, &'a MetadataResponsePartition)> {
    let topic = metadata.topics.iter().find(|topic| topic.topic_id == key.topic_id)?;
    let partition = topic.partitions.iter().find(|partition| partition.partition_index == key.partition.get())?;
    Some((topic, partition))
}

fn name_of(metadata: &MetadataResponse, key: &PartitionKey) -> Option<String> {
    row_of(metadata, key)?.0.name.clone()
}

/// Returns the index and the leader of each partition of a topic.
fn leaders(metadata: &MetadataResponse, topic: &str) -> Vec<(i32, i32)> {
    let found = metadata.topics.iter().find(|found| found.name.as_deref() == Some(topic));
    let partitions = found.map(|found| found.partitions.as_slice()).unwrap_or_default();
    partitions.iter().map(|partition| (partition.partition_index, partition.leader_id)).collect()
}

fn connect(metadata: &MetadataResponse, leader: i32) -> Result<Client, Failure> {
    let broker = metadata.brokers.iter().find(|broker| broker.node_id == leader);
    Client::connect(&address_of(broker.ok_or_else(|| Failure::failed("a partition currently has no leader"))?)?)
}

fn read_events(leader: &mut Client, partition: i32, tiers: &mut BTreeMap<PartitionKey, Tier>) -> Result<(), Failure> {
    // Retention may have deleted the first events.
    let start = offset_for(leader, TIER_METADATA_TOPIC, partition, EARLIEST)?;
    let mut from = start.and_then(Offset::from_wire).unwrap_or(Offset::ZERO);
    loop {
        let row = FetchPartition {
            partition,
            current_leader_epoch: -1,
            fetch_offset: from.get(),
            last_fetched_epoch: -1,
            log_start_offset: -1,
            partition_max_bytes: FETCH_BYTES,
            ..FetchPartition::default()
        };
        let topic =
            FetchTopic { topic: TIER_METADATA_TOPIC.to_owned(), partitions: vec![row], ..FetchTopic::default() };
        let request = FetchRequest {
            replica_id: -1,
            max_bytes: FETCH_BYTES,
            session_epoch: -1,
            topics: vec![topic],
            ..FetchRequest::default()
        };
        let answer = leader.ask_by_name(&request)?;
        check(answer.error_code, "reading the metadata topic", None)?;
        let row = answer.responses.into_iter().flat_map(|topic| topic.partitions).next();
        let row = row.ok_or_else(|| Failure::failed("the leader's response does not include the metadata topic"))?;
        check(row.error_code, "reading the metadata topic", None)?;
        let records = row.records.unwrap_or_default();
        let read = for_each_record(&records, BATCH_BYTES_MAX, |placed| {
            if placed.offset < from {
                return;
            }
            from = placed.offset.next();
            let value = placed.record.value.map(Bytes::copy_from_slice);
            let Some((subject, event)) = value.as_ref().and_then(decode) else { return };
            let tier = tiers.entry(subject.key).or_insert_with(|| Tier::new(subject.key, subject.topic));
            let told = Duration::from_millis(u64::try_from(placed.timestamp_ms).unwrap_or_default());
            tier.index.take(placed.offset, &event, told);
        });
        read.map_err(|error| Failure::failed(format!("failed to read the metadata topic: {error}")))?;
        if from.get() >= row.high_watermark {
            return Ok(());
        }
        if records.is_empty() {
            // With incomplete metadata, live segments would look like orphans.
            return Err(Failure::failed(format!("the leader currently does not return all of {TIER_METADATA_TOPIC}")));
        }
    }
}

/// Returns the log start offset and the leader's local log start offset.
fn starts(metadata: &MetadataResponse, tier: &Tier) -> Result<(Option<i64>, Option<i64>), Failure> {
    let Some(mut leader) = leader_of(metadata, tier)? else { return Ok((None, None)) };
    Ok((offset_at(&mut leader, tier, EARLIEST)?, offset_at(&mut leader, tier, EARLIEST_LOCAL)?))
}

/// Connects to the leader of a partition, if it has one.
fn leader_of(metadata: &MetadataResponse, tier: &Tier) -> Result<Option<Client>, Failure> {
    let leader = row_of(metadata, &tier.key).map(|(_, partition)| partition.leader_id).filter(|leader| *leader >= 0);
    leader.map(|leader| connect(metadata, leader)).transpose()
}

/// Sends ListOffsets with one of Kafka's special timestamps.
fn offset_at(leader: &mut Client, tier: &Tier, timestamp: i64) -> Result<Option<i64>, Failure> {
    offset_for(leader, &tier.topic, tier.key.partition.get(), timestamp)
}

fn offset_for(leader: &mut Client, topic: &str, partition: i32, timestamp: i64) -> Result<Option<i64>, Failure> {
    let row = ListOffsetsPartition { partition_index: partition, current_leader_epoch: -1, timestamp };
    let topics = vec![ListOffsetsTopic { name: topic.to_owned(), partitions: vec![row] }];
    let answer = leader.ask(&ListOffsetsRequest { replica_id: -1, topics, ..ListOffsetsRequest::default() })?;
    let row = answer.topics.into_iter().flat_map(|topic| topic.partitions).next();
    let error = row.as_ref().map_or(ErrorCode::None, |row| ErrorCode::from_wire(row.error_code));
    // The leader has changed, or the topic was deleted.
    if matches!(error, ErrorCode::NotLeaderOrFollower | ErrorCode::UnknownTopicOrPartition) {
        check(error.code(), &format!("{topic}-{partition}"), None)?;
    }
    Ok(row.filter(|row| row.error_code == 0 && row.offset >= 0).map(|row| row.offset))
}

fn since_1970() -> Duration {
    SystemTime::now().duration_since(UNIX_EPOCH).unwrap_or_default()
}

fn bytes_of(tier: &Tier) -> u64 {
    tier.segments().iter().map(|tiered| u64::from(tiered.segment.length)).sum()
}

fn status(tiers: &[Tier], shown: &Shown) -> Result<(), Failure> {
    let value = |tier: &Tier| {
        let segments = tier.segments();
        json!({
            "topic": tier.topic,
            "partition": tier.key.partition.get(),
            "segments": segments.len(),
            "unfinished": tier.index.len() - segments.len(),
            "bytes": bytes_of(tier),
            "first_offset": segments.first().map(|first| first.segment.base.get()),
            "end_offset": tier.end().map(Offset::get),
            "log_start_offset": tier.start,
            "local_start_offset": tier.local_start,
        })
    };
    let values: Vec<Value> = tiers.iter().map(value).collect();
    print(shown.form(), &Value::Array(values), || {
        if tiers.is_empty() {
            return "tiered storage is empty\n".to_owned();
        }
        let titles: [&dyn ToString; 7] =
            [&"topic", &"partition", &"segments", &"unfinished", &"MiB", &"offsets", &"local start"];
        let mut rows = vec![row(titles)];
        rows.extend(tiers.iter().map(|tier| {
            let segments = tier.segments();
            let offsets =
                stretches(segments.iter().map(|tiered| (tiered.segment.base.get(), tiered.segment.next.get())));
            let (number, unfinished) = (tier.key.partition.get(), tier.index.len() - segments.len());
            let mib = format!("{}.{}", bytes_of(tier) >> 20, ((bytes_of(tier) * 10) >> 20) % 10);
            row([&tier.topic, &number, &segments.len(), &unfinished, &mib, &offsets, &or_none(tier.local_start)])
        }));
        table(&rows)
    })
}

/// Merges offset ranges that are sorted by their start, and formats them so that gaps are visible.
fn stretches(segments: impl Iterator<Item = (i64, i64)>) -> String {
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
        assert_eq!(stretches([(0, 5), (5, 9), (6, 8), (20, 30)].into_iter()), "0..9 20..30");
    }
}
