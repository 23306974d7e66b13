//! `sakia topic list` and `describe`: show the replicas of partitions, and the offsets and sizes that leaders report.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::mpsc;
use std::time::Duration;

use clap::Args;
use sakia_admin::format;
use sakia_client::{
    Client, ClientError, ClusterClient, Isolation, PartitionResponses, TopicPartition, check, group_by_topic,
};
use sakia_config::internal_topics::is_internal;
use sakia_protocol::api::ApiKey;
use sakia_protocol::list_offsets::{EARLIEST, LATEST};
use sakia_protocol::messages::describe_log_dirs::DescribableLogDirTopic;
use sakia_protocol::messages::describe_replicas::{DescribeReplicasRequest, ReplicaSelection};
use sakia_protocol::messages::describe_topic_partitions::{DescribeTopicPartitionsRequest, TopicRequest};
use sakia_protocol::messages::metadata::{MetadataResponsePartition, MetadataResponseTopic};
use serde_json::{Value, json};

use crate::ConnectionArgs;
use crate::error::CliError;
use crate::internal::InternalArgs;
use crate::output::{self, or_none, print, row, table, table_with_numbers};

pub(super) const EXAMPLES: &str = "\
Examples:
  # Show the leaders, offsets and sizes of a topic's partitions.
  sakia topic describe orders

  # Show the replicas of all topics, without waiting for their leaders.
  sakia topic describe --internal --metadata-only";

/// How long a leader may take before its partitions are shown without offsets and sizes.
const REQUEST_TIMEOUT: Duration = Duration::from_secs(5);

#[derive(Args)]
pub struct DescribeArgs {
    /// Topic names [default: all topics that are not internal]
    names: Vec<String>,
    #[command(flatten)]
    internal: InternalArgs,
    /// Do not ask the leaders for offsets and sizes
    #[arg(long)]
    metadata_only: bool,
    #[command(flatten)]
    connection: ConnectionArgs,
}

/// The size of the leader's replica on disk and in tiered storage. `None` means unknown.
#[derive(Clone, Copy, Default)]
struct LogSize {
    local_bytes: Option<u64>,
    tiered_bytes: Option<u64>,
}

/// What a leader reports about a partition.
#[derive(Clone, Copy)]
struct LogState {
    start_offset: i64,
    end_offset: i64,
    size: LogSize,
}

type LogStates = BTreeMap<TopicPartition, LogState>;

pub(super) fn run(args: &DescribeArgs) -> Result<(), CliError> {
    let cluster = ClusterClient::connect(args.connection.bootstrap()?, Duration::ZERO)?;
    let mut cluster = cluster.with_request_timeout(REQUEST_TIMEOUT);
    let names = (!args.names.is_empty()).then_some(args.names.as_slice());
    let mut topics = cluster.refresh(names)?.topics;
    let mut errors = Vec::new();
    topics.retain(|topic| {
        if let Err(error) = check(topic.error_code, &format!("topic {}", name(topic)), None) {
            errors.push(error.into());
            return false;
        }
        names.is_some() || args.internal.shows(name(topic))
    });
    if topics.is_empty() && !errors.is_empty() {
        return CliError::combine(&errors);
    }
    let is_stale = cluster.on_any_broker(|client| {
        read_assignments(client, &mut topics)?;
        Ok(client.try_describe_cluster()?.is_some_and(|cluster| cluster.is_heartbeat_failing))
    })?;
    if is_stale {
        eprintln!("warning: the broker reaches no controller, so leaders and in-sync replicas may be out of date");
    }
    let states = (!args.metadata_only).then(|| fetch_states(&mut cluster, &topics));
    let value: Value = topics.iter().map(|topic| to_json(topic, states.as_ref())).collect();
    print(args.connection.output.format(), &value, || to_text(&topics, states.as_ref()))?;
    CliError::combine(&errors)
}

pub(super) fn list(internal: InternalArgs, connection: &ConnectionArgs) -> Result<(), CliError> {
    let mut client = connection.connect()?;
    let mut topics = client.metadata(None)?.topics;
    topics.retain(|topic| internal.shows(name(topic)));
    read_assignments(&mut client, &mut topics)?;
    // A partition has more replicas while it is being reassigned.
    let factor = |topic: &MetadataResponseTopic| topic.partitions.iter().map(|it| it.replica_nodes.len()).min();
    let values = topics.iter().map(|topic| {
        json!({ "topic": topic.name, "partitions": topic.partitions.len(), "replication_factor": factor(topic) })
    });
    print(connection.output.format(), &values.collect(), || {
        let rows = topics.iter().map(|topic| row([&name(topic), &topic.partitions.len(), &or_none(factor(topic))]));
        table_with_numbers(&["topic", "partitions", "replicas"], 1..3, rows)
    })
}

fn name(topic: &MetadataResponseTopic) -> &str {
    topic.name.as_deref().unwrap_or_default()
}

fn key(topic: &MetadataResponseTopic, partition: &MetadataResponsePartition) -> TopicPartition {
    (name(topic).to_owned(), partition.partition_index)
}

/// Updates the partitions with DescribeTopicPartitions, because Metadata lists read replicas as if they were assigned.
/// It also sorts the topics and their partitions. A broker without that API has no read replicas.
fn read_assignments(client: &mut Client, topics: &mut [MetadataResponseTopic]) -> Result<(), ClientError> {
    topics.sort_unstable_by(|a, b| a.name.cmp(&b.name));
    topics.iter_mut().for_each(|topic| topic.partitions.sort_unstable_by_key(|partition| partition.partition_index));
    if topics.is_empty() || client.versions().highest(ApiKey::DescribeTopicPartitions).is_none() {
        return Ok(());
    }
    let names = topics.iter().map(|topic| TopicRequest { name: name(topic).to_owned() }).collect();
    let mut request = DescribeTopicPartitionsRequest { topics: names, ..Default::default() };
    loop {
        let response = client.call(&request)?;
        for described in response.topics {
            let Ok(index) = topics.binary_search_by(|topic| topic.name.cmp(&described.name)) else { continue };
            let partitions = &mut topics[index].partitions;
            for new in described.partitions {
                if let Ok(index) = partitions.binary_search_by_key(&new.partition_index, |old| old.partition_index) {
                    let old = &mut partitions[index];
                    old.leader_id = new.leader_id;
                    old.leader_epoch = new.leader_epoch;
                    old.replica_nodes = new.replica_nodes;
                    old.isr_nodes = new.isr_nodes;
                }
            }
        }
        request.cursor = response.next_cursor;
        if request.cursor.is_none() {
            return Ok(());
        }
    }
}

/// Asks all leaders once, and warns about everything that they do not report.
fn fetch_states(cluster: &mut ClusterClient, topics: &[MetadataResponseTopic]) -> LogStates {
    let partitions = topics.iter().flat_map(|topic| topic.partitions.iter().map(move |row| (key(topic, row), ())));
    let queries: BTreeMap<TopicPartition, ()> = partitions.collect();
    let (warn, warnings) = mpsc::channel();
    let results = cluster.on_leaders(&queries, |client, queries| {
        let partitions = || queries.iter().map(|(partition, _)| *partition);
        let starts = client.partition_offsets(partitions(), EARLIEST, Isolation::ReadUncommitted)?;
        let mut ends = client.partition_offsets(partitions(), LATEST, Isolation::ReadUncommitted)?;
        let sizes = fetch_sizes(client, queries, &warn).unwrap_or_else(|error| {
            let _ = warn.send(format!("some sizes are unknown: {error}"));
            BTreeMap::new()
        });
        let mut states = PartitionResponses::new();
        for (partition, start) in starts {
            let Some(end) = ends.remove(&partition) else { continue };
            let size = sizes.get(&partition).copied().unwrap_or_default();
            let state =
                start.and_then(|start_offset| end.map(|end_offset| LogState { start_offset, end_offset, size }));
            states.insert(partition, state);
        }
        Ok(states)
    });
    let unavailable = results.error.map(|error| format!("some offsets and sizes are unknown: {error}"));
    for warning in warnings.try_iter().chain(unavailable).collect::<BTreeSet<String>>() {
        eprintln!("warning: {warning}");
    }
    results.values
}

/// Asks one broker for the sizes of its replicas, with DescribeLogDirs if it is not a Sakia broker.
fn fetch_sizes(
    client: &mut Client,
    queries: &[(&TopicPartition, &())],
    warn: &mpsc::Sender<String>,
) -> Result<BTreeMap<TopicPartition, LogSize>, ClientError> {
    let by_topic = || group_by_topic(queries.iter().copied(), |index, _: &()| index);
    let topics = by_topic().map(|(name, partitions)| ReplicaSelection { name, partitions: Some(partitions) });
    let request =
        DescribeReplicasRequest { topics: Some(topics.collect()), max_partitions: i32::MAX, ..Default::default() };
    let mut sizes = BTreeMap::new();
    match client.describe_replicas(&request) {
        Err(ClientError::Unsupported { address, .. }) => *client = client.connect_to(&address)?,
        result => {
            for topic in result? {
                for row in &topic.partitions {
                    let [local_bytes, tiered_bytes] =
                        [row.local_bytes, row.tiered_bytes].map(|size| u64::try_from(size).ok());
                    sizes.insert((topic.name.clone(), row.partition_index), LogSize { local_bytes, tiered_bytes });
                }
            }
            if sizes.len() < queries.len() || sizes.values().any(|size| size.tiered_bytes.is_none()) {
                let _ = warn.send("some sizes are unknown, because their leaders have not loaded them yet".to_owned());
            }
            return Ok(sizes);
        }
    }
    let _ = warn.send("tiered sizes are unknown, because Apache Kafka does not report them".to_owned());
    let topics = by_topic().map(|(topic, partitions)| DescribableLogDirTopic { topic, partitions });
    for topic in client.describe_log_dirs(Some(topics.collect()))?.into_iter().flat_map(|log_dir| log_dir.topics) {
        for row in topic.partitions.iter().filter(|row| !row.is_future_key) {
            let size = LogSize { local_bytes: u64::try_from(row.partition_size).ok(), tiered_bytes: None };
            sizes.insert((topic.name.clone(), row.partition_index), size);
        }
    }
    Ok(sizes)
}

fn to_json(topic: &MetadataResponseTopic, states: Option<&LogStates>) -> Value {
    let partitions = topic.partitions.iter().map(|partition| {
        let mut value = json!({
            "partition": partition.partition_index,
            "leader": (partition.leader_id >= 0).then_some(partition.leader_id),
            "leader_epoch": partition.leader_epoch,
            "replicas": partition.replica_nodes,
            "isr": partition.isr_nodes,
        });
        if let Some(state) = states.map(|states| states.get(&key(topic, partition))) {
            value["start_offset"] = json!(state.map(|state| state.start_offset));
            value["end_offset"] = json!(state.map(|state| state.end_offset));
            value["local_bytes"] = json!(state.and_then(|state| state.size.local_bytes));
            value["tiered_bytes"] = json!(state.and_then(|state| state.size.tiered_bytes));
        }
        value
    });
    json!({
        "topic": topic.name,
        "topic_id": topic.topic_id.to_string(),
        "internal": is_internal(name(topic)),
        "partitions": partitions.collect::<Vec<_>>(),
    })
}

fn to_text(topics: &[MetadataResponseTopic], states: Option<&LogStates>) -> String {
    let mut header = vec!["topic", "partition", "leader", "epoch", "replicas", "in sync"];
    if states.is_some() {
        header.extend(["start offset", "end offset", "local size", "tiered size"]);
    }
    let mut rows = Vec::new();
    for topic in topics {
        for partition in &topic.partitions {
            let leader = if partition.leader_id < 0 { "none".to_owned() } else { partition.leader_id.to_string() };
            let replicas = output::list(&partition.replica_nodes);
            let isr = output::list(&partition.isr_nodes);
            let mut cells =
                row([&name(topic), &partition.partition_index, &leader, &partition.leader_epoch, &replicas, &isr]);
            if let Some(state) = states.map(|states| states.get(&key(topic, partition))) {
                let size = state.map(|state| state.size).unwrap_or_default();
                cells.extend([state.map(|state| state.start_offset), state.map(|state| state.end_offset)].map(or_none));
                let format_size = |bytes: Option<u64>| or_none(bytes.map(|bytes| format::bytes(bytes as f64)));
                cells.extend([size.local_bytes, size.tiered_bytes].map(format_size));
            }
            rows.push(cells);
        }
    }
    table(&header, rows)
}
