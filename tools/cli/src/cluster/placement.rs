//! `sakia cluster partitions` and `sakia cluster move-partition`: show and change where a broker keeps a partition.

use std::cmp::Reverse;
use std::collections::BTreeMap;
use std::thread;
use std::time::{Duration, Instant};

use clap::{ArgGroup, Args};
use sakia_admin::format;
use sakia_client::{BrokerAddress, Client, ClientError, TopicPartition, check};
use sakia_protocol::api::error::ErrorCode;
use sakia_protocol::messages::alter_replica_log_dirs::{
    AlterReplicaLogDir, AlterReplicaLogDirTopic, AlterReplicaLogDirsRequest,
};
use sakia_protocol::messages::describe_placement::{DescribePlacementRequest, PlacedPartition};
use sakia_protocol::messages::metadata::MetadataResponse;
use sakia_protocol::messages::move_partition::MovePartitionRequest;
use serde::Serialize;
use serde_json::json;

use crate::ConnectionArgs;
use crate::error::CliError;
use crate::internal::InternalArgs;
use crate::output::{print, row, table};

/// The time over which the loads are measured.
const INTERVAL: Duration = Duration::from_secs(1);

const PARTITIONS_EXAMPLES: &str = "\
The load is the bytes appended and read per second, plus 1 KiB for each batch and each read.

Examples:
  # Find the busiest partitions of a broker.
  sakia cluster partitions --broker 1
  # Show where the partitions of a topic are.
  sakia cluster partitions orders";

const MOVE_EXAMPLES: &str = "\
Examples:
  # Move the leader of orders-3 to its broker's shard 1.
  sakia cluster move-partition orders 3 --to-shard 1
  # Move its replica on broker 2 to another drive.
  sakia cluster move-partition orders 3 --broker 2 --to-log-dir /mnt/b";

#[derive(Args)]
#[command(after_help = PARTITIONS_EXAMPLES)]
pub struct PartitionsArgs {
    /// Show only this topic, which may be an internal one
    topic: Option<String>,
    /// Show only this broker
    #[arg(long, value_name = "ID")]
    broker: Option<i32>,
    #[command(flatten)]
    internal: InternalArgs,
    #[command(flatten)]
    connection: ConnectionArgs,
}

#[derive(Args)]
#[command(after_help = MOVE_EXAMPLES, group(ArgGroup::new("to").required(true).args(["to_shard", "to_log_dir"])))]
pub struct MoveArgs {
    /// Topic name
    topic: String,
    /// Partition number
    partition: i32,
    /// Shard to move the partition to, numbered from 0
    #[arg(long, value_name = "SHARD")]
    to_shard: Option<i32>,
    /// Entry of the broker's log.dirs to move the partition to, in the background
    #[arg(long, value_name = "DIR")]
    to_log_dir: Option<String>,
    /// Broker whose replica to move [default: the partition's leader]
    #[arg(long, value_name = "ID")]
    broker: Option<i32>,
    #[command(flatten)]
    connection: ConnectionArgs,
}

#[derive(Serialize)]
struct ReplicaReport {
    broker: i32,
    shard: i32,
    topic: String,
    partition: i32,
    leader: bool,
    /// The bytes that were appended and read per second, plus 1 KiB for each batch and read.
    load_bytes_per_second: u64,
}

/// The replicas of one broker at one time, by topic and partition.
struct Snapshot {
    at: Instant,
    replicas: BTreeMap<(String, i32), PlacedPartition>,
}

/// A broker whose replicas are not in the report.
#[derive(Serialize)]
struct MissingBroker {
    broker: i32,
    error: String,
}

/// Shows the replicas of the brokers that respond. Fails only if none does.
pub(super) fn list(args: &PartitionsArgs) -> Result<(), CliError> {
    let topic = args.topic.as_deref();
    let mut bootstrap = args.connection.connect()?;
    if let Some(topic) = topic {
        topic_metadata(&mut bootstrap, topic)?;
    }
    let mut brokers = Vec::new();
    let mut missing = Vec::new();
    for (broker, address) in find_brokers(&mut bootstrap, args.broker)? {
        match connect_to_sakia(&bootstrap, broker, &address)
            .and_then(|mut client| Ok((snapshot(&mut client, topic)?, client)))
        {
            Ok((before, client)) => brokers.push((broker, client, before)),
            Err(error) => missing.push(MissingBroker { broker, error: error.to_string() }),
        }
    }
    if args.broker.is_none() {
        let fenced = bootstrap.describe_cluster()?.brokers.into_iter().filter(|broker| broker.is_fenced);
        missing.extend(fenced.map(|found| MissingBroker { broker: found.broker_id, error: super::FENCED.to_owned() }));
    }
    thread::sleep(INTERVAL);
    let mut reports = Vec::new();
    let mut has_response = false;
    for (broker, mut client, before) in brokers {
        let after = match snapshot(&mut client, topic) {
            Ok(after) => after,
            Err(error) => {
                missing.push(MissingBroker { broker, error: error.to_string() });
                continue;
            }
        };
        has_response = true;
        let millis = u64::try_from((after.at - before.at).as_millis()).unwrap_or(u64::MAX).max(1);
        for (key, replica) in after.replicas {
            let work = before.replicas.get(&key).map_or(0, |earlier| replica.work.saturating_sub(earlier.work));
            reports.push(ReplicaReport {
                broker,
                shard: replica.shard,
                topic: replica.topic,
                partition: replica.partition_index,
                leader: replica.is_leader,
                load_bytes_per_second: u64::try_from(work).unwrap_or(0).saturating_mul(1000) / millis,
            });
        }
    }
    missing.sort_by_key(|missing| missing.broker);
    missing.dedup_by_key(|missing| missing.broker);
    let causes: Vec<_> = missing.iter().map(|it| format!("broker {} is missing: {}", it.broker, it.error)).collect();
    if !has_response {
        return Err(CliError::failed(causes.join("; ")));
    }
    for cause in causes {
        eprintln!("{cause}");
    }
    reports.retain(|report| args.topic.is_some() || args.internal.shows(&report.topic));
    reports.sort_by_key(|report| (report.broker, report.shard, Reverse(report.load_bytes_per_second)));
    print(args.connection.output.format(), &json!({ "partitions": reports, "missing_brokers": missing }), || {
        let rows = reports.iter().map(|report| {
            let role = if report.leader { "leader" } else { "follower" };
            let load = format::byte_rate(report.load_bytes_per_second as f64);
            row([&report.broker, &report.shard, &report.topic, &report.partition, &role, &load])
        });
        table(&["broker", "shard", "topic", "partition", "role", "load"], rows)
    })
}

pub(super) fn move_partition(args: &MoveArgs) -> Result<(), CliError> {
    let MoveArgs { topic, partition, .. } = args;
    let mut client = args.connection.connect()?;
    let broker = match args.broker {
        Some(broker) => broker,
        None => find_leader(&mut client, topic, *partition)?,
    };
    let (_, address) = find_brokers(&mut client, Some(broker))?.remove(0);
    let Some(shard) = &args.to_shard else { return move_to_log_dir(args, broker, &mut client.connect_to(&address)?) };
    let request = MovePartitionRequest { topic: topic.clone(), partition_index: *partition, shard: *shard };
    let response = connect_to_sakia(&client, broker, &address)?.call_with_version(&request, 0)?;
    let replica = format!("{topic}-{partition} on broker {broker}");
    check(response.error_code, &replica, response.error_message.as_deref())?;
    let pause = Duration::from_micros(response.pause_micros.unsigned_abs());
    let pause_ms = pause.as_secs_f64() * 1000.0;
    let value =
        json!({ "broker": broker, "topic": topic, "partition": partition, "shard": shard, "pause_ms": pause_ms });
    print(args.connection.output.format(), &value, || match pause {
        Duration::ZERO => format!("{replica} is already on shard {shard}\n"),
        _ => format!("moved {replica} to shard {shard}; writes paused for {pause_ms:.1} ms\n"),
    })
}

fn move_to_log_dir(args: &MoveArgs, broker: i32, client: &mut Client) -> Result<(), CliError> {
    let MoveArgs { topic, partition, .. } = args;
    let path = args.to_log_dir.clone().unwrap_or_default();
    alter_log_dir(client, broker, &(topic.clone(), *partition), &path)?;
    let value = json!({ "broker": broker, "topic": topic, "partition": partition, "log_dir": path });
    print(args.connection.output.format(), &value, || {
        format!("{topic}-{partition} on broker {broker} is moving to {path}\n")
    })
}

/// Has the connected broker start to move its replica to another of its log directories.
pub(crate) fn alter_log_dir(
    client: &mut Client,
    broker: i32,
    (topic, partition): &TopicPartition,
    path: &str,
) -> Result<(), ClientError> {
    let topics = vec![AlterReplicaLogDirTopic { name: topic.clone(), partitions: vec![*partition] }];
    let request = AlterReplicaLogDirsRequest { dirs: vec![AlterReplicaLogDir { path: path.to_owned(), topics }] };
    let replica = format!("{topic}-{partition} on broker {broker}");
    for result in client.call(&request)?.results.iter().flat_map(|topic| &topic.partitions) {
        let is_unknown = result.error_code == ErrorCode::LogDirNotFound.code();
        check(result.error_code, &replica, is_unknown.then_some("the directory is not in that broker's log.dirs"))?;
    }
    Ok(())
}

/// Returns the active brokers in the order of their ids, or only the one with id `only`.
fn find_brokers(client: &mut Client, only: Option<i32>) -> Result<Vec<(i32, BrokerAddress)>, CliError> {
    let mut brokers = client.metadata(Some(&[]))?.brokers;
    brokers.retain(|broker| only.is_none_or(|id| id == broker.node_id));
    brokers.sort_unstable_by_key(|broker| broker.node_id);
    if let Some(id) = only
        && brokers.is_empty()
    {
        return Err(CliError::failed(format!("broker {id} is not active; `sakia broker list` shows the brokers")));
    }
    brokers.iter().map(|broker| Ok((broker.node_id, BrokerAddress::of(broker)?))).collect()
}

/// Returns the metadata of a topic, or an error if the topic does not exist.
fn topic_metadata(client: &mut Client, topic: &str) -> Result<MetadataResponse, CliError> {
    let metadata = client.metadata(Some(&[topic.to_owned()]))?;
    metadata.topics.iter().try_for_each(|found| check(found.error_code, &format!("topic {topic}"), None))?;
    Ok(metadata)
}

fn find_leader(client: &mut Client, topic: &str, partition: i32) -> Result<i32, CliError> {
    let metadata = topic_metadata(client, topic)?;
    let mut partitions = metadata.topics.iter().flat_map(|found| &found.partitions);
    match partitions.find(|found| found.partition_index == partition).map(|found| found.leader_id) {
        None => Err(CliError::failed(format!("topic {topic} has no partition {partition}"))),
        Some(..0) => {
            Err(CliError::failed(format!("{topic}-{partition} has no leader; choose a replica with --broker")))
        }
        Some(leader) => Ok(leader),
    }
}

/// Another kind of broker would close the connection on Sakia's own requests, without saying why.
fn connect_to_sakia(bootstrap: &Client, id: i32, address: &BrokerAddress) -> Result<Client, CliError> {
    let mut client = bootstrap.connect_to(address)?;
    if client.broker_configs(id, &["shards"])?.is_empty() {
        return Err(CliError::failed(format!("broker {id} has no shards, because it is not a Sakia broker")));
    }
    Ok(client)
}

fn snapshot(client: &mut Client, topic: Option<&str>) -> Result<Snapshot, CliError> {
    let response = client.call_with_version(&DescribePlacementRequest { topic: topic.map(str::to_owned) }, 0)?;
    check(response.error_code, &format!("topic {}", topic.unwrap_or_default()), None)?;
    let replicas = response.partitions.into_iter().map(|found| ((found.topic.clone(), found.partition_index), found));
    Ok(Snapshot { at: Instant::now(), replicas: replicas.collect() })
}
