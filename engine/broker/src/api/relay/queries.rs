//! Forwards the entries of ListOffsets, OffsetForLeaderEpoch, DeleteRecords and DescribeProducers to their leaders.
//!
//! The request is handled locally first. The entries that fail with `NOT_LEADER_OR_FOLLOWER` are then sent to their
//! leaders, whose results replace them. An entry keeps that error if its leader cannot be reached. So does one
//! that repeats a partition, because a small request could otherwise make the leader return any amount of data.

use std::collections::{BTreeMap, BTreeSet};
use std::rc::Rc;

use sakia_network::connection::{LocalFuture, Request, Response};
use sakia_protocol::api::error::ErrorCode;
use sakia_protocol::ids::BrokerId;
use sakia_protocol::messages::delete_records::{DeleteRecordsPartitionResult, DeleteRecordsRequest};
use sakia_protocol::messages::describe_producers::{DescribeProducersRequest, PartitionResponse};
use sakia_protocol::messages::list_offsets::{ListOffsetsPartitionResponse, ListOffsetsRequest};
use sakia_protocol::messages::offset_for_leader_epoch::{EpochEndOffset, OffsetForLeaderEpochRequest};
use sakia_protocol::topic_ref::TopicRef;
use sakia_remote::cost::ZoneRelation;
use sakia_replica::pacing::pace;

use super::{decode_response, is_enabled_for, outgoing};
use crate::api::authorization::{Rule, try_serve};
use crate::api::list_offsets::CONSUMER_REPLICA_ID;
use crate::api::{ApiContext, ConnectionState, resolve_partition, resolve_topic};

/// The partition indexes of each topic.
type PartitionSet = BTreeMap<String, BTreeSet<i32>>;

/// A request that a client sends to the leaders of its partitions.
pub(in crate::api) trait LeaderQuery: Rule + Clone {
    /// A partition's entry in the response.
    type Entry;

    /// Returns whether the sender wants the result of the leader, rather than that of this replica.
    fn is_for_leader(&self) -> bool;

    fn topics(&self) -> impl Iterator<Item = &str>;

    /// Returns the request for the first entries of some of its partitions.
    fn select(&self, partitions: PartitionSet) -> Self;

    /// Returns the topic, the partition index and the error code of each entry, and the entry itself.
    fn entries(response: &mut Self::Response) -> impl Iterator<Item = (&str, i32, i16, &mut Self::Entry)>;
}

/// Implements [`LeaderQuery`], given the names that a request and its response have for the same things.
macro_rules! leader_queries {
    ($($request:ident {
        is_for_leader: $is_for_leader:expr,
        topic: $name:ident,
        request: $partitions:ident => $index:expr,
        response: $entry:ident => $entry_index:ident,
    })*) => {$(
        impl LeaderQuery for $request {
            type Entry = $entry;

            fn is_for_leader(&self) -> bool {
                Some(self).is_some_and($is_for_leader)
            }

            fn topics(&self) -> impl Iterator<Item = &str> {
                self.topics.iter().map(|topic| topic.$name.as_str())
            }

            fn select(&self, mut partitions: PartitionSet) -> Self {
                let mut selected = self.clone();
                selected.topics.retain_mut(|topic| {
                    let Some(indexes) = partitions.get_mut(&topic.$name) else { return false };
                    topic.$partitions.retain(|entry| Some(entry).map($index).is_some_and(|it| indexes.remove(&it)));
                    !topic.$partitions.is_empty()
                });
                selected
            }

            fn entries(response: &mut Self::Response) -> impl Iterator<Item = (&str, i32, i16, &mut $entry)> {
                response.topics.iter_mut().flat_map(|topic| {
                    let name = topic.$name.as_str();
                    topic.partitions.iter_mut().map(move |entry| (name, entry.$entry_index, entry.error_code, entry))
                })
            }
        }
    )*};
}

leader_queries! {
    ListOffsetsRequest {
        is_for_leader: |request| request.replica_id == CONSUMER_REPLICA_ID,
        topic: name,
        request: partitions => |entry| entry.partition_index,
        response: ListOffsetsPartitionResponse => partition_index,
    }
    OffsetForLeaderEpochRequest {
        is_for_leader: |request| request.replica_id < 0,
        topic: topic,
        request: partitions => |entry| entry.partition,
        response: EpochEndOffset => partition,
    }
    DeleteRecordsRequest {
        is_for_leader: |_| true,
        topic: name,
        request: partitions => |entry| entry.partition_index,
        response: DeleteRecordsPartitionResult => partition_index,
    }
    DescribeProducersRequest {
        is_for_leader: |_| true,
        topic: name,
        request: partition_indexes => |index| *index,
        response: PartitionResponse => partition_index,
    }
}

/// Like [`try_serve`], and forwards to the leaders the entries for which this broker is the client's relay.
pub(in crate::api) fn serve_at_leaders<Q: LeaderQuery>(
    context: Rc<ApiContext>,
    request: Request,
    state: &ConnectionState,
    handler: impl AsyncFnOnce(&ApiContext, &Request, Q) -> Result<Q::Response, Response> + 'static,
) -> LocalFuture<Response> {
    let is_in_zone = context.zones.resolve(&state.zone, &request, "").relation == ZoneRelation::Same;
    try_serve(context, request, async move |context: &ApiContext, request: &Request, body: Q| {
        let is_relayed = is_in_zone && body.is_for_leader() && has_relayed_topic(context, &body).await;
        let copy = is_relayed.then(|| body.clone());
        let mut response = handler(context, request, body).await?;
        if let Some(body) = copy {
            Box::pin(forward_to_leaders(context, request, &body, &mut response)).await;
        }
        Ok(response)
    })
}

async fn has_relayed_topic(context: &ApiContext, body: &impl LeaderQuery) -> bool {
    for (position, name) in body.topics().enumerate() {
        pace(position).await;
        if is_enabled_for(context, TopicRef::Name(name)) {
            return true;
        }
    }
    false
}

async fn forward_to_leaders<Q: LeaderQuery>(
    context: &ApiContext,
    request: &Request,
    body: &Q,
    response: &mut Q::Response,
) {
    let mut by_leader: BTreeMap<BrokerId, PartitionSet> = BTreeMap::new();
    let mut rejected: BTreeMap<(String, i32), &mut Q::Entry> = BTreeMap::new();
    for (position, (name, index, code, entry)) in Q::entries(response).enumerate() {
        pace(position).await;
        if code == ErrorCode::NotLeaderOrFollower.code()
            && let Some(leader) = remote_leader(context, name, index)
        {
            by_leader.entry(leader).or_default().entry(name.to_owned()).or_default().insert(index);
            rejected.entry((name.to_owned(), index)).or_insert(entry);
        }
    }
    let mut sent = Vec::new();
    for (leader, partitions) in by_leader {
        let entries = partitions.values().map(|indexes| 1 + indexes.len()).sum();
        if let Some(part) = outgoing(request, context.relay.stamp(), &body.select(partitions), entries)
            && let Some(session) = context.relay.session(leader).await
        {
            sent.push(session.send(part).await);
        }
    }
    for sent in sent {
        let frame = request.wait_for(sent).await.and_then(|response| response.frame);
        let Some(mut result) = frame.and_then(|it| decode_response::<Q>(&it, request.api_version)) else { continue };
        for (position, (name, index, _, entry)) in Q::entries(&mut result).enumerate() {
            pace(position).await;
            if let Some(local) = rejected.remove(&(name.to_owned(), index)) {
                std::mem::swap(local, entry);
            }
        }
    }
}

fn remote_leader(context: &ApiContext, name: &str, index: i32) -> Option<BrokerId> {
    let topic = resolve_topic(context, TopicRef::Name(name)).ok().filter(|it| context.relay.is_enabled_for(it))?;
    context.relay.remote_leader(&resolve_partition(&topic, index).ok()?)
}
