//! Finds where the copy of a partition ends, and checks that the source still has the log that was copied.
//!
//! Only the last batch is compared. A log changes only by losing its end, so if that batch is the same, all are.

use std::collections::{BTreeMap, BTreeSet};
use std::ops::Range;
use std::thread;
use std::time::Duration;

use sakia_client::{Client, ClientError, ClusterClient, Isolation, TopicPartition, check, partition_name};
use sakia_protocol::batch::{BatchHeader, headers};
use sakia_protocol::list_offsets::{EARLIEST, LATEST};
use sakia_protocol::messages::fetch::{FetchRequest, FetchResponse};
use sakia_protocol::mirror::{Comparison, compare_last_batch};

use crate::Clusters;

/// How long a broker may take to read a batch, which can be in tiered storage.
const READ_WAIT_MS: i32 = 10_000;

/// The reason why a partition is not being copied.
#[derive(Clone, PartialEq, Eq, Debug, thiserror::Error)]
pub(crate) enum CopyError {
    /// Another attempt may succeed.
    #[error("{0}")]
    Failed(String),
    /// The source no longer has the log that was copied.
    #[error("{0}; to copy the topic again, delete it from the target")]
    Diverged(String),
}

impl CopyError {
    pub(crate) fn at_source(error: &ClientError) -> Self {
        // The client's advice names the options of the target.
        let text = error.to_string().replace("--profile or --command-config", "--source-profile or --source-config");
        Self::Failed(format!("source: {text}"))
    }

    pub(crate) fn at_target(error: &ClientError) -> Self {
        Self::Failed(format!("target: {error}"))
    }
}

/// The offsets of a partition in the two clusters, each from the log start offset to the high watermark.
#[derive(Clone, PartialEq, Eq, Debug)]
pub(crate) struct Position {
    pub(crate) source: Range<i64>,
    pub(crate) copy: Range<i64>,
    /// Whether the last batch of the copy was found in the source. It may also have been deleted or compacted.
    pub(crate) is_confirmed: bool,
}

pub(crate) type CopyResults<T> = BTreeMap<TopicPartition, Result<T, CopyError>>;

/// Returns the position of each partition. Both clients must have the metadata of the topics.
pub(crate) fn locate(clusters: &mut Clusters, partitions: &BTreeSet<TopicPartition>) -> CopyResults<Position> {
    // The copy comes first, because another process may extend it beyond an earlier end of the source.
    let copies = log_ranges(&mut clusters.target, partitions, CopyError::at_target);
    let sources = log_ranges(&mut clusters.source, partitions, CopyError::at_source);
    let position = |partition: &TopicPartition| -> Result<Position, CopyError> {
        let position =
            Position { source: sources[partition].clone()?, copy: copies[partition].clone()?, is_confirmed: false };
        if position.source.end < position.copy.end {
            let Position { source, copy, .. } = position;
            let name = partition_name(partition);
            let ends = format!("it ends at offset {}, and the copy at {}", source.end, copy.end);
            return Err(CopyError::Diverged(format!("the source of {name} was truncated or recreated: {ends}")));
        }
        Ok(position)
    };
    let mut positions: CopyResults<Position> = partitions.iter().map(|it| (it.clone(), position(it))).collect();

    let last_offsets = positions.iter().filter_map(|(partition, position)| {
        let Position { source, copy, .. } = position.as_ref().ok()?;
        (copy.end > copy.start.max(source.start)).then(|| (partition.clone(), copy.end - 1))
    });
    let last_offsets = last_offsets.collect();
    let copied = on_each(&mut clusters.target, &last_offsets, read_header, CopyError::at_target);
    let original = on_each(&mut clusters.source, &last_offsets, read_header, CopyError::at_source);
    for ((partition, copied), original) in copied.into_iter().zip(original.into_values()) {
        let compared =
            positions[&partition].clone().and_then(|position| match compare_last_batch(&copied?, &original?) {
                Comparison::Same => Ok(Position { is_confirmed: true, ..position }),
                Comparison::Inconclusive => Ok(position),
                Comparison::Different => Err(CopyError::Diverged(format!(
                    "the source of {} was truncated or recreated: it has another batch at offset {} than the copy",
                    partition_name(&partition),
                    position.copy.end - 1
                ))),
            });
        positions.insert(partition, compared);
    }
    positions
}

fn log_ranges(
    cluster: &mut ClusterClient,
    partitions: &BTreeSet<TopicPartition>,
    convert: fn(&ClientError) -> CopyError,
) -> CopyResults<Range<i64>> {
    let starts = cluster.list_offsets(partitions, EARLIEST, Isolation::ReadUncommitted);
    let ends = cluster.list_offsets(starts.values.keys(), LATEST, Isolation::ReadUncommitted);
    let error = ends.error.or(starts.error);
    let ranges = ends.values.into_iter().map(|(partition, end)| {
        let range = starts.values[&partition]..end;
        (partition, range)
    });
    complete(partitions, ranges.collect(), error.as_ref().map(convert))
}

/// Sends one request for each partition to its leader.
pub(crate) fn on_each<Q: Sync, T: Send>(
    cluster: &mut ClusterClient,
    queries: &BTreeMap<TopicPartition, Q>,
    request: impl Fn(&mut Client, &TopicPartition, &Q) -> Result<T, ClientError> + Sync,
    convert: fn(&ClientError) -> CopyError,
) -> CopyResults<T> {
    let results = cluster.on_leaders(queries, |client, queries| {
        let mut responses = BTreeMap::new();
        for (partition, query) in queries {
            match request(client, partition, query) {
                Err(error) if error.is_connection_failure() => return Err(error),
                result => responses.insert((*partition).clone(), result),
            };
        }
        Ok(responses)
    });
    complete(queries.keys(), results.values, results.error.as_ref().map(convert))
}

/// Runs an operation once, on the leader of a partition.
pub(crate) fn on_leader<T>(
    cluster: &mut ClusterClient,
    partition: &TopicPartition,
    operation: impl FnOnce(&mut Client) -> Result<T, ClientError>,
    convert: fn(&ClientError) -> CopyError,
) -> Result<T, CopyError> {
    let address = cluster.leader(partition).map(|leader| leader.address.clone());
    address.and_then(|address| cluster.on_broker(&address, operation)).map_err(|error| convert(&error))
}

/// Gives the error of an operation to each of its partitions that has no value.
pub(crate) fn complete<'a, T>(
    partitions: impl IntoIterator<Item = &'a TopicPartition>,
    mut values: BTreeMap<TopicPartition, T>,
    error: Option<CopyError>,
) -> CopyResults<T> {
    let error = || error.clone().expect("an operation has an error unless every partition has a value");
    partitions.into_iter().map(|partition| (partition.clone(), values.remove(partition).ok_or_else(error))).collect()
}

/// Sleeps and returns `true` if a quota has made the broker leave out all partitions (KIP-219).
pub(crate) fn wait_if_throttled(response: &FetchResponse) -> bool {
    let is_throttled = response.throttle_time_ms > 0 && response.responses.is_empty();
    if is_throttled {
        thread::sleep(Duration::from_millis(response.throttle_time_ms.unsigned_abs().into()));
    }
    is_throttled
}

/// Returns the header of the batch that contains `offset`, or of the next one if compaction has removed it.
fn read_header(client: &mut Client, partition: &TopicPartition, offset: &i64) -> Result<BatchHeader, ClientError> {
    Ok(read_batches(client, partition, *offset, 1)?[0])
}

/// Returns the headers of at least one batch from `offset` on, which must be below the high watermark.
pub(crate) fn read_batches(
    client: &mut Client,
    partition: &TopicPartition,
    offset: i64,
    bytes_max: i32,
) -> Result<Vec<BatchHeader>, ClientError> {
    let name = partition_name(partition);
    let request = FetchRequest::for_partition(&partition.0, partition.1, offset, bytes_max);
    let request = FetchRequest { max_wait_ms: READ_WAIT_MS, min_bytes: 1, ..request };
    let response = loop {
        let response = client.fetch(&request)?;
        if !wait_if_throttled(&response) {
            break response;
        }
    };
    let data = response.into_partition().unwrap_or_default();
    check(data.error_code, &name, None)?;
    let records = data.records.unwrap_or_default();
    let mut batches = headers(&records);
    let found: Vec<_> = batches.by_ref().map(|batch| batch.header).collect();
    if found.is_empty() {
        return Err(ClientError::InvalidResponse(format!("{name}: cannot read offset {offset}: {}", batches.finish())));
    }
    Ok(found)
}
