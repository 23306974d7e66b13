//! Completes the reads of a consumer that takes this broker for the leader, if the local replica cannot serve them.
//!
//! A consumer with `client.rack` is sent to the leader as its preferred read replica (KIP-392). The leader is asked
//! first, because a consumer accepts `OFFSET_OUT_OF_RANGE` only from its supposed leader, and would otherwise be
//! redirected forever. Any other consumer may ignore a redirect, so it gets the leader's records through the relay.

use std::collections::BTreeMap;
use std::time::Duration;

use sakia_io::now;
use sakia_network::connection::Request;
use sakia_protocol::api::error::ErrorCode;
use sakia_protocol::fetch_response::AbortedTransaction;
use sakia_protocol::fetch_view::Isolation;
use sakia_protocol::ids::{BrokerId, LeaderEpoch, Offset, ProducerId};
use sakia_protocol::messages::fetch::{FetchPartition, FetchRequest, FetchTopic, PartitionData};
use sakia_protocol::topic_ref::TopicRef;
use sakia_replica::fetch_session::ResponsePartition;
use sakia_replica::pacing::pace;
use sakia_replica::partition::messages::{
    ConsumerFetchParams, ConsumerReadResult, FetchPartitionData, PartitionRead, ReadStatus,
};
use sakia_wal::relay::OutgoingRequest;

use super::{is_enabled_for, outgoing, receive, send};
use crate::api::ApiContext;
use crate::api::fetch::FetchLimits;

/// The version of the fetches that a relay sends. It identifies topics by ID.
const FETCH_VERSION: i16 = 15;

/// The most records that a relay fetches from one leader at a time.
const FETCH_BYTES_MAX: usize = 1 << 20;

/// How long a leader waits for records. The consumer's other partitions are not watched meanwhile.
const FETCH_WAIT_MAX: Duration = Duration::from_millis(100);

/// Replaces the results that only the leader can give.
pub(in crate::api) async fn complete_reads(
    context: &ApiContext,
    request: &Request,
    params: &ConsumerFetchParams,
    reads: &[PartitionRead],
    results: &mut [ConsumerReadResult],
    limits: FetchLimits,
) {
    let local_bytes: usize = results.iter().map(|result| result.data.record_bytes()).sum();
    let mut unserved: BTreeMap<usize, &mut ConsumerReadResult> =
        results.iter_mut().filter(|it| needs_leader(&it.data)).map(|it| (it.data.request_index, it)).collect();
    if unserved.is_empty() {
        return;
    }
    let mut by_leader: BTreeMap<BrokerId, Vec<&PartitionRead>> = BTreeMap::new();
    for (position, read) in reads.iter().filter(|read| unserved.contains_key(&read.request_index)).enumerate() {
        pace(position).await;
        if is_enabled_for(context, TopicRef::Id(read.key.topic_id))
            && let Some(leader) = context.relay.remote_leader(&read.key)
        {
            by_leader.entry(leader).or_default().push(read);
        }
    }
    let needs_records = !params.has_client_rack;
    let share = limits.bytes_max.saturating_sub(local_bytes) / by_leader.len().max(1);
    // With a limit of zero, the leader only checks the offset. With any other, it returns at least one batch.
    let share = if needs_records { share.clamp((local_bytes == 0).into(), FETCH_BYTES_MAX) } else { 0 };
    let wait =
        if needs_records && local_bytes == 0 { FETCH_WAIT_MAX.min(limits.deadline - now()) } else { Duration::ZERO };
    let mut sent = Vec::new();
    for (leader, reads) in &by_leader {
        let fetch =
            outgoing(request, &fetch_request(reads, params.isolation, share, wait), FETCH_VERSION, 2 * reads.len());
        let fetch = fetch.map(|fetch| OutgoingRequest { handler_bytes: fetch.handler_bytes + share, ..fetch });
        sent.push(send(context, *leader, fetch).await);
    }
    for ((leader, reads), sent) in by_leader.into_iter().zip(sent) {
        let response = request.wait_for(receive::<FetchRequest>(sent, FETCH_VERSION)).await;
        let topics = response.into_iter().flat_map(|response| response.responses);
        let mut entries: BTreeMap<_, _> = topics
            .flat_map(|topic| topic.partitions.into_iter().map(move |it| ((topic.topic_id, it.partition_index), it)))
            .collect();
        for (position, read) in reads.into_iter().enumerate() {
            pace(position).await;
            let mut data = match entries.remove(&(read.key.topic_id, read.key.partition.get())) {
                Some(entry) => from_leader(read.request_index, entry),
                None => FetchPartitionData::error(read.request_index, ErrorCode::NotLeaderOrFollower),
            };
            if !needs_records {
                data.preferred_replica = (data.error.is_none() && data.diverging_epoch.is_none()).then_some(leader);
            }
            let result = unserved.get_mut(&read.request_index).expect("only unserved reads are relayed");
            **result = ConsumerReadResult::new(data, ReadStatus::RespondNow);
        }
    }
}

/// Returns whether a follower or a broker without a replica has redirected or rejected the consumer. A
/// follower's log may lag, so only the leader can decide that an offset is out of range.
fn needs_leader(data: &FetchPartitionData) -> bool {
    data.preferred_replica.is_some()
        || matches!(
            data.error,
            ErrorCode::NotLeaderOrFollower
                | ErrorCode::OffsetNotAvailable
                | ErrorCode::OffsetOutOfRange
                | ErrorCode::KafkaStorageError
        )
}

fn fetch_request(reads: &[&PartitionRead], isolation: Isolation, bytes_max: usize, wait: Duration) -> FetchRequest {
    let to_wire = |bytes: usize| i32::try_from(bytes).unwrap_or(i32::MAX);
    let partition = |read: &&PartitionRead| FetchPartition {
        partition: read.key.partition.get(),
        current_leader_epoch: LeaderEpoch::to_wire(read.current_leader_epoch),
        fetch_offset: read.fetch_offset,
        last_fetched_epoch: LeaderEpoch::to_wire(read.last_fetched_epoch),
        partition_max_bytes: to_wire(read.bytes_max),
        ..FetchPartition::default()
    };
    let topics = reads.chunk_by(|one, next| one.key.topic_id == next.key.topic_id).map(|reads| FetchTopic {
        topic_id: reads[0].key.topic_id,
        partitions: reads.iter().map(partition).collect(),
        ..FetchTopic::default()
    });
    FetchRequest {
        max_wait_ms: i32::try_from(wait.as_millis()).unwrap_or(i32::MAX),
        min_bytes: 1,
        max_bytes: to_wire(bytes_max),
        isolation_level: (isolation == Isolation::ReadCommitted).into(),
        topics: topics.collect(),
        ..FetchRequest::default()
    }
}

fn from_leader(request_index: usize, entry: PartitionData) -> FetchPartitionData {
    let aborted = entry.aborted_transactions.into_iter().flatten().filter_map(|txn| {
        let producer_id = ProducerId::from_wire(txn.producer_id)?;
        Some(AbortedTransaction { producer_id, first_offset: Offset::from_wire(txn.first_offset)? })
    });
    let diverging = entry.diverging_epoch;
    FetchPartitionData {
        high_watermark: Offset::from_wire(entry.high_watermark),
        last_stable_offset: Offset::from_wire(entry.last_stable_offset),
        log_start_offset: Offset::from_wire(entry.log_start_offset),
        diverging_epoch: LeaderEpoch::from_wire(diverging.epoch).zip(Offset::from_wire(diverging.end_offset)),
        records: entry.records.into_iter().filter(|records| !records.is_empty()).collect(),
        aborted_transactions: aborted.collect(),
        ..FetchPartitionData::error(request_index, ErrorCode::from_wire(entry.error_code))
    }
}

/// Removes the hints of KIP-951 for topics that use relays. They name the true leader, which may be in another zone,
/// and the client finds its relay in the next Metadata response instead.
pub(in crate::api) fn remove_leader_hints(context: &ApiContext, partitions: &mut [ResponsePartition]) {
    for entry in partitions.iter_mut().filter(|entry| entry.data.current_leader.is_some()) {
        if is_enabled_for(context, entry.topic.as_topic_ref()) {
            entry.data.current_leader = None;
        }
    }
}
