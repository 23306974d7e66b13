//! Handles a follower's Fetch request. The response carries references to WAL objects if the remote WAL is available,
//! and record bytes otherwise.
//!
//! The handler applies the request to the connection's fetch session and sends the reads to the owning shards, which
//! update the follower's state and decide what to send (R9-R11). It then gathers the object references and watermark
//! updates of all partitions into Sakia's private tagged field of the response.
//!
//! A fetch is delayed until a partition has data, a high watermark update has been pending for 5 ms, the maximum wait
//! expires, or the follower's next fetch arrives with newer log end offsets.

use std::collections::BTreeMap;
use std::rc::Rc;
use std::time::Duration;

use sakia_io::sync::select::{Either, either};
use sakia_io::{Moment, Signal, now, sleep_until};
use sakia_network::connection::{Request, Response};
use sakia_protocol::api::error::ErrorCode;
use sakia_protocol::fetch_view::{FetchReplica, FetchView};
use sakia_protocol::ids::{Offset, PartitionIndex, PartitionKey};
use sakia_protocol::topic_ref::TopicRef;
use sakia_remote::wal::fetch_tags::{ReplyMode, RowState, WalRequest, WalResponse, WalTagError};
use sakia_remote::{ObjectReference, ReferencedObject};
use sakia_replication::fetch_table::{FetchRow, FetchTable, TableError};
use sakia_replication::read_ahead::{Reach, Through};

use super::ApiContext;
use super::fetch::{Fetching, FetchingTopic, read_on_shards, write};
use crate::partition::messages::{FetchPartitionData, PartitionRead, ReplicaReadResult, ReplicaReader, Waiting};
use crate::replica_manager::messages::{ReplicaFetchRequest, ReplicaMessage};

/// How long a fetch is delayed when there is nothing to send but a new high watermark (R9).
const HIGH_WATERMARK_WAKE: Duration = Duration::from_millis(5);

/// Why a follower's fetch request is invalid. The connection is closed.
#[derive(Debug, thiserror::Error)]
enum InvalidReplicaFetch {
    #[error("the remote WAL field is missing")]
    MissingWalField,
    #[error(transparent)]
    InvalidWalField(#[from] WalTagError),
    #[error("a partition entry has no topic id, or has a negative partition index or fetch offset")]
    InvalidPartitionEntry,
    #[error(transparent)]
    Session(#[from] TableError),
}

pub(super) async fn answer(
    context: Rc<ApiContext>,
    request: Request,
    state: &super::ConnectionState,
    view: &FetchView,
    replica: FetchReplica,
    mut fetching: Fetching,
) -> Response {
    let mut table = state.take();
    let wanted = match wanted(view, &mut table) {
        Ok(wanted) => wanted,
        Err(error) => return Response::Close(format!("invalid Fetch request from replica {}: {error}", replica.id)),
    };
    fetching.reads = reads(&table, fetching.bytes_max);
    let reader = ReplicaReader {
        broker: replica.id,
        broker_epoch: replica.epoch,
        place: wanted.place,
        wants: wanted.wants,
        through: Through::default(),
    };
    let results = wait_for_rows(&context, &request, &fetching, &mut table, reader).await;
    let records: usize = results.iter().map(|result| result.data.record_bytes()).sum();
    let (results, private) = tell(&mut table, &fetching.reads, results);
    fetching.topics = topics(&table, &results);
    state.replace(table);
    let response = write(&context, &request, &fetching, results, Some(&private.encode()));
    if let Response::Pieces(pieces) = &response {
        let whole: usize = pieces.iter().map(bytes::Bytes::len).sum();
        let control = u64::try_from(whole.saturating_sub(records)).unwrap_or(0);
        context.metrics.replication_control_bytes_out.add(control);
        if context.replicas.metadata().is_in_other_zone(replica.id) {
            let asked = u64::try_from(request.frame.len()).unwrap_or(0);
            context.metrics.cost.control_bytes.add(asked + control);
            context.metrics.cost.record_bytes.add(u64::try_from(records).unwrap_or(0));
        }
    }
    response
}

/// Applies the request's per-partition state to the fetch session and returns the decoded remote WAL field. A request
/// that lists partitions starts a new session.
fn wanted(view: &FetchView, table: &mut FetchTable) -> Result<WalRequest, InvalidReplicaFetch> {
    let field = view.private_field().ok_or(InvalidReplicaFetch::MissingWalField)?;
    let wanted = WalRequest::decode(&field)?;
    if view.partition_count() > 0 {
        *table = FetchTable::begin(rows(view).ok_or(InvalidReplicaFetch::InvalidPartitionEntry)?, wanted.place.number);
    }
    table.take(wanted.place.number, &wanted.changes)?;
    Ok(wanted)
}

/// Converts the request's standard partition entries to the initial entries of a session. Returns `None` if one of them
/// is invalid for a follower.
fn rows(view: &FetchView) -> Option<Vec<FetchRow>> {
    let mut rows = Vec::with_capacity(view.partition_count());
    for topic in view.topics() {
        let TopicRef::Id(topic_id) = topic.topic else { return None };
        for row in topic.partitions {
            let key = PartitionKey { topic_id, partition: PartitionIndex::from_wire(row.index)? };
            let state =
                RowState { last_epoch: row.last_fetched_epoch, log_start: row.log_start_offset, ..RowState::default() };
            rows.push(FetchRow::new(key, row.current_leader_epoch, Offset::from_wire(row.fetch_offset)?, state));
        }
    }
    Some(rows)
}

/// Returns a read for each partition of the session that is not paused.
fn reads(table: &FetchTable, bytes_max: usize) -> Vec<PartitionRead> {
    let rows = table.rows().iter().enumerate().filter(|(_, followed)| !followed.state.rests);
    rows.map(|(index, followed)| PartitionRead {
        row: index,
        key: followed.key,
        offset: followed.end.get(),
        current_leader_epoch: followed.leader_epoch,
        last_fetched_epoch: followed.state.last_epoch,
        log_start: followed.state.log_start,
        bytes_max,
        bytes_until: followed.state.bytes_until,
    })
    .collect()
}

async fn wait_for_rows(
    context: &ApiContext,
    request: &Request,
    fetching: &Fetching,
    table: &mut FetchTable,
    replica: ReplicaReader,
) -> Vec<ReplicaReadResult> {
    let mut deadline = fetching.deadline;
    loop {
        let through = table.ahead.through();
        let waiter = Signal::new();
        let last = now() >= deadline || request.successor.is_raised();
        let parked = (!last).then(|| Waiting { session: request.session, signal: waiter.clone() });
        let results: Vec<ReplicaReadResult> =
            read_on_shards(context, &fetching.reads, fetching.bytes_max, |reads, bytes_max, reply| {
                let (replica, waiter) = (ReplicaReader { through, ..replica.clone() }, parked.clone());
                ReplicaMessage::ReplicaFetch(ReplicaFetchRequest { reads, bytes_max, replica, waiter, reply })
            })
            .await;
        let reach = table.ahead.look(results.iter().filter_map(|result| result.first_missing_object));
        if results.iter().any(ReplicaReadResult::must_respond_now) {
            return results;
        }
        if reach == Reach::Further {
            continue;
        }
        if last {
            return results;
        }
        let has_news = |ReplicaReadResult { data, .. }: &ReplicaReadResult| {
            let offsets = data.high_watermark.zip(data.log_start_offset);
            offsets.is_some_and(|(high_watermark, log_start)| table.lacks(data.row, high_watermark, log_start))
        };
        if results.iter().any(has_news) {
            deadline = deadline.min(now() + HIGH_WATERMARK_WAKE);
        }
        let again = results.iter().filter_map(|result| result.retry_at).min().map(Moment::from_duration);
        let until = again.map_or(deadline, |again| again.min(deadline)).max(now());
        let woken = either(sleep_until(until), either(waiter.wait(), request.successor.wait()));
        match request.wait_for(woken).await {
            // The follower's next fetch has arrived and will read again. These results are still current, because any
            // change would have woken this fetch.
            Either::Right(Either::Right(())) => return results,
            Either::Left(()) | Either::Right(Either::Left(())) => {}
        }
    }
}

/// Splits the results into standard partition entries and the private tagged field, which carries object references and
/// watermark updates.
///
/// A read without a result, because its shard is stopping, gets `NOT_LEADER_OR_FOLLOWER`.
fn tell(
    table: &mut FetchTable,
    reads: &[PartitionRead],
    mut results: Vec<ReplicaReadResult>,
) -> (Vec<FetchPartitionData>, WalResponse) {
    results.sort_unstable_by_key(|result| result.data.row);
    let mut private = WalResponse {
        mode: ReplyMode::References,
        objects: objects(&results),
        named: Default::default(),
        news: Vec::new(),
    };
    table.ahead.named(&private.objects);
    let mut results = results.into_iter().peekable();
    let mut left = Vec::new();
    for read in reads {
        let result = results.next_if(|result| result.data.row == read.row);
        let result =
            result.unwrap_or_else(|| FetchPartitionData::error(read.row, ErrorCode::NotLeaderOrFollower).into());
        if !result.references.is_empty() {
            private.named.push(u32::try_from(read.row).expect("a request's partition count fits in u32"));
        }
        // Send no watermarks to a follower whose log has diverged, because the leader's high watermark does not apply
        // to that log.
        if let (Some(high_watermark), Some(log_start), None) =
            (result.data.high_watermark, result.data.log_start_offset, result.data.diverging_epoch)
        {
            private.news.extend(table.tell(read.row, high_watermark, log_start));
        }
        if !result.data.records.is_empty() {
            private.mode = ReplyMode::Fallback;
        }
        if result.needs_partition_entry() {
            left.push(result.data);
        }
    }
    (left, private)
}

/// Groups the partition entries of the response by topic.
fn topics(table: &FetchTable, results: &[FetchPartitionData]) -> Vec<FetchingTopic> {
    let mut topics: Vec<FetchingTopic> = Vec::new();
    for result in results {
        let PartitionKey { topic_id, partition } = table.rows()[result.row].key;
        let row = (result.row, partition.get());
        match topics.last_mut().filter(|topic| topic.id == topic_id) {
            Some(topic) => topic.rows.push(row),
            None => topics.push(FetchingTopic { name: String::new(), id: topic_id, rows: vec![row] }),
        }
    }
    topics
}

/// Returns each referenced WAL object once, in stream order, with the end position of the last slice that the follower
/// needs from it.
fn objects(results: &[ReplicaReadResult]) -> Vec<ReferencedObject> {
    let mut ends: BTreeMap<ObjectReference, u32> = BTreeMap::new();
    for slice in results.iter().flat_map(|result| &result.references) {
        let end = ends.entry(slice.object).or_default();
        *end = slice.end.max(*end);
    }
    ends.into_iter().map(|(object, get_end)| ReferencedObject { object, get_end, excluded: Vec::new() }).collect()
}
