//! The `failover` scenario: measures the failure and clean restart of a broker that leads half of 20,000 partitions.
//!
//! A partition counts as available once it has acknowledged a write with `acks=all`.

use std::collections::{BTreeMap, BTreeSet};
use std::time::{Duration, Instant};

use sakia_bench::error::BenchError;
use sakia_client::{BrokerAddress, Connector};
use sakia_protocol::batch::{BatchBuilder, Compression, NewRecord, TimestampSource};
use sakia_protocol::ids::{LeaderEpoch, Offset};
use sakia_protocol::messages::elect_leaders::ElectLeadersRequest;
use sakia_protocol::messages::metadata::MetadataResponsePartition;
use sakia_protocol::messages::produce::{PartitionProduceData, ProduceRequest, TopicProduceData};

use crate::cluster::{Cluster, ClusterSpec, REMOTE_WAL};
use crate::options::Options;
use crate::process::wait_until;
use crate::results::Target::AtMost;

const TOPICS: usize = 20;
const OBJECT_ACK: &[(&str, &str)] = &[("remote.wal.storage.enable", "true"), ("remote.wal.ack", "object")];

/// The shortest time from a crash to the fencing: the default session timeout less one heartbeat interval. The failover
/// is measured from here, so the result is an upper bound.
const EARLIEST_FENCING: Duration = Duration::from_millis(8_500);

/// Partition indexes by topic name.
type Partitions = BTreeMap<String, BTreeSet<i32>>;

pub(crate) fn run(options: &Options) -> Result<(), BenchError> {
    for (mode, configs) in [("ack=replica", REMOTE_WAL), ("ack=object", OBJECT_ACK)] {
        let mut cluster = Cluster::start(&ClusterSpec::sakia(&["remote.wal.object.allow.untiered=true"]), options)?;
        let mut topics = Vec::new();
        for _ in 0..TOPICS {
            topics.push(cluster.create_topic(options.full_or_quick(1_000, 10), configs)?.name);
        }
        let addresses = cluster.bootstrap().addresses;
        let survivor = &addresses[1];
        let led_by = |id: i32| select(survivor, &topics, |partition| partition.leader_id == id);
        let moving = led_by(1)?;
        write_to(&addresses[0], moving.clone())?;
        write_to(survivor, led_by(2)?)?;

        cluster.brokers[0].process.kill();
        let fenced_at = Instant::now() + EARLIEST_FENCING;
        wait_until("the broker is fenced", || {
            Ok(Connector::default().connect(survivor)?.metadata(Some(&[]))?.brokers.len() == 1)
        })?;
        write_to(survivor, moving.clone())?;
        let leaders: usize = moving.values().map(BTreeSet::len).sum();
        AtMost(5.0).print(&format!("{mode}: failover of {leaders} leaders"), fenced_at.elapsed().as_secs_f64(), "s");

        cluster.brokers[0].process.restart()?;
        wait_until_in_sync(survivor, &topics)?;
        cluster.client()?.call(&ElectLeadersRequest::default())?;
        write_to(&addresses[0], moving.clone())?;

        let started = Instant::now();
        cluster.brokers[0].process.stop()?;
        let stopped_after = started.elapsed();
        cluster.brokers[0].process.restart()?;
        write_to(survivor, moving)?;
        wait_until_in_sync(survivor, &topics)?;
        let seconds = started.elapsed().as_secs_f64();
        AtMost(10.0).print(&format!("{mode}: clean restart until all are in sync"), seconds, "s");
        println!("{mode}: the shutdown took {stopped_after:.1?} of that");
    }
    Ok(())
}

/// Waits until one response of the broker at `address` shows all replicas in sync.
///
/// Polling the metadata of all topics would take CPU time from the brokers, so this first waits for each topic in turn.
fn wait_until_in_sync(address: &BrokerAddress, topics: &[String]) -> Result<(), BenchError> {
    let is_degraded = |partition: &MetadataResponsePartition| partition.isr_nodes.len() < 2;
    for polled in topics.chunks(1).chain([topics]) {
        wait_until("all replicas are in sync", || Ok(select(address, polled, is_degraded)?.is_empty()))?;
    }
    Ok(())
}

/// Returns the partitions that satisfy `predicate` according to the broker at `address`.
fn select(
    address: &BrokerAddress,
    topics: &[String],
    predicate: impl Fn(&MetadataResponsePartition) -> bool,
) -> Result<Partitions, BenchError> {
    let mut selected = Partitions::new();
    for topic in Connector::default().connect(address)?.metadata(Some(topics))?.topics {
        let matching = topic.partitions.iter().filter(|partition| predicate(partition));
        let indexes: BTreeSet<i32> = matching.map(|partition| partition.partition_index).collect();
        if !indexes.is_empty() {
            selected.insert(topic.name.unwrap_or_default(), indexes);
        }
    }
    Ok(selected)
}

/// Retries until the broker at `address` has acknowledged one record in each of the `pending` partitions.
fn write_to(address: &BrokerAddress, mut pending: Partitions) -> Result<(), BenchError> {
    let mut batch = BatchBuilder::new(Compression::None);
    batch.push(NewRecord { timestamp_ms: -1, value: Some(b"record"), ..NewRecord::default() });
    let records = Some(batch.build().place(Offset::ZERO, LeaderEpoch::ZERO, TimestampSource::FromRecords).to_bytes());
    let mut client = Connector::default().connect(address)?;
    wait_until("all partitions have acknowledged a write", || {
        let entry = |&index: &i32| PartitionProduceData { index, records: records.clone() };
        let topic_data = pending.iter().map(|(name, indexes)| TopicProduceData {
            name: name.clone(),
            partition_data: indexes.iter().map(entry).collect(),
            ..Default::default()
        });
        let request =
            ProduceRequest { acks: -1, timeout_ms: 5_000, topic_data: topic_data.collect(), ..Default::default() };
        for topic in client.call_with_topic_names(&request)?.responses {
            let indexes = pending.entry(topic.name).or_default();
            for result in topic.partition_responses.iter().filter(|result| result.error_code == 0) {
                indexes.remove(&result.index);
            }
        }
        pending.retain(|_, indexes| !indexes.is_empty());
        Ok(pending.is_empty())
    })
}
