//! Handles ElectLeaders and periodic preferred leader elections (`auto.leader.rebalance.enable`).
//!
//! A preferred election asks the current leader to transfer leadership (R15), and the response waits for that transfer.
//! An unclean election chooses any live replica for a partition that has no eligible one. The behavior follows Kafka's
//! `ReplicationControlManager`.

use std::collections::{BTreeMap, BTreeSet};
use std::time::Duration;

use sakia_io::{Instant, now, sleep};
use sakia_metadata::event::LeaderTransferRequested;
use sakia_metadata::{Event, Image};
use sakia_protocol::api::error::ErrorCode;
use sakia_protocol::ids::{PartitionIndex, TopicIdPartition};
use sakia_protocol::messages::elect_leaders::{
    ElectLeadersRequest, ElectLeadersResponse, PartitionResult, ReplicaElectionResult, TopicPartitions,
};
use tracing::{info, warn};

use super::{AdminContext, ApiError, error_fields, invalid_request};
use crate::command::{ElectLeaders, ElectionType};
use crate::limits::CLUSTER_PARTITIONS_MAX;
use crate::{CommandError, Controller};

/// The maximum time that a response waits for leadership transfers, regardless of the client's timeout.
const ELECTION_WAIT_MAX: Duration = Duration::from_secs(15);

/// The delay between batches of automatic elections, which gives producers time to find the new leaders.
const REBALANCE_BATCH_DELAY: Duration = Duration::from_secs(1);

/// The maximum number of elections in one metadata log entry. All events of an entry must fit in the buffer from which
/// brokers fetch them.
pub(super) const ELECTIONS_PER_ENTRY_MAX: usize = 1_000;
const _: () = assert!(ELECTIONS_PER_ENTRY_MAX < crate::limits::RECENT_EVENTS_MAX);

/// One topic entry of a request, and the outcome of the election of each of its partitions.
struct TopicElections {
    topic: String,
    partitions: Vec<(i32, Result<TopicIdPartition, ApiError>)>,
}

pub(super) async fn handle(
    context: &AdminContext<'_>,
    body: &ElectLeadersRequest,
) -> Result<ElectLeadersResponse, ApiError> {
    let named = body.topic_partitions.as_deref().unwrap_or_default();
    if named.iter().map(|topic| topic.partitions.len()).sum::<usize>() > CLUSTER_PARTITIONS_MAX {
        // Omit the per-partition results, which would be as large as the request.
        return Ok(ElectLeadersResponse { error_code: ErrorCode::InvalidRequest.code(), ..Default::default() });
    }
    let elections = run_elections(context.controller, body).await?;
    let kind = if body.election_type == 0 { "preferred" } else { "unclean" };
    for TopicElections { topic, partitions } in &elections {
        let elected: Vec<_> = partitions.iter().filter(|it| it.1.is_ok()).map(|it| it.0).collect();
        if !elected.is_empty() {
            context.audit(format_args!("ran {kind} elections in topic {topic} for {elected:?}"));
        }
    }
    Ok(ElectLeadersResponse { replica_election_results: results(elections), ..Default::default() })
}

async fn run_elections(controller: &Controller, body: &ElectLeadersRequest) -> Result<Vec<TopicElections>, ApiError> {
    let election = match body.election_type {
        0 => ElectionType::Preferred,
        1 => ElectionType::Unclean,
        other => return Err(invalid_request(format!("unknown election type {other}"))),
    };
    controller.ensure_active().await?;
    let limit = Duration::from_millis(u64::try_from(body.timeout_ms).unwrap_or(0));
    // Respond before the broker that forwarded the request times out.
    let deadline = now() + (limit / 2).min(ELECTION_WAIT_MAX);
    let image = controller.image();
    let is_for_all = body.topic_partitions.is_none();
    let mut elections = match &body.topic_partitions {
        Some(topics) => requested_elections(&image, topics),
        None => elections_for_all_partitions(&image),
    };
    // A partition that is listed twice is elected once, and both entries report the outcome.
    let outcomes = elections.iter().flat_map(|topic| &topic.partitions);
    let keys: BTreeSet<_> = outcomes.filter_map(|(_, outcome)| outcome.as_ref().ok().copied()).collect();
    let mut transfer = BTreeMap::new();
    let mut errors = BTreeMap::new();
    for keys in Vec::from_iter(keys).chunks(ELECTIONS_PER_ENTRY_MAX) {
        let (requested, rejected) = elect(controller, election, keys.to_vec()).await?;
        transfer.extend(requested.into_iter().map(|requested| (requested.key, requested)));
        errors.extend(rejected.iter().map(|(index, error)| (keys[*index], map_unknown_topic_id(error))));
    }
    wait_for_transfers(controller, &transfer, deadline).await;
    let image = controller.image();
    let failed = transfer.iter().filter_map(|(key, transfer)| Some((*key, check_transferred(&image, transfer).err()?)));
    errors.extend(failed);
    for topic in &mut elections {
        topic.partitions.retain_mut(|(_, outcome)| {
            let Some(error) = outcome.as_ref().ok().and_then(|key| errors.get(key)) else { return true };
            *outcome = Err(error.clone());
            !(is_for_all && error.code == ErrorCode::ElectionNotNeeded)
        });
    }
    Ok(elections)
}

/// Proposes elections. Returns the requested leadership transfers and the rejected partitions by index.
async fn elect(
    controller: &Controller,
    election: ElectionType,
    partitions: Vec<TopicIdPartition>,
) -> Result<(Vec<LeaderTransferRequested>, Vec<(usize, CommandError)>), ApiError> {
    let command = ElectLeaders { election, partitions }.into();
    let decision = controller.dry_run(&command)?;
    if decision.events.is_empty() {
        return Ok((Vec::new(), decision.rejected));
    }
    let committed = controller.propose(command).await?;
    let transfer = committed.events.into_iter().filter_map(|event| match event {
        Event::LeaderTransferRequested(transfer) => Some(transfer),
        _ => None,
    });
    Ok((transfer.collect(), committed.rejected))
}

async fn wait_for_transfers(
    controller: &Controller,
    transfer: &BTreeMap<TopicIdPartition, LeaderTransferRequested>,
    deadline: Instant,
) {
    loop {
        let image = controller.image();
        let is_pending = |transfer: &LeaderTransferRequested| {
            image.partition(&transfer.key).is_some_and(|record| record.leader_epoch == transfer.leader_epoch)
        };
        let remaining = deadline - now();
        if remaining.is_zero() || !transfer.values().any(is_pending) || !controller.is_active() {
            return;
        }
        controller.wait_for_entry_after(image.index, remaining).await;
    }
}

/// Runs preferred leader elections at the given interval while this controller is active.
pub(super) async fn run_rebalance_loop(controller: Controller, interval: Duration) {
    loop {
        sleep(interval).await;
        if !controller.is_active() {
            continue;
        }
        let partitions = imbalanced_partitions(&controller.image());
        for partitions in partitions.chunks(ELECTIONS_PER_ENTRY_MAX) {
            match elect(&controller, ElectionType::Preferred, partitions.to_vec()).await {
                Ok((transfer, _)) => info!(partitions = transfer.len(), "started preferred leader elections"),
                Err(error) => warn!(code = error.code.name(), "failed to start preferred leader elections"),
            }
            sleep(REBALANCE_BATCH_DELAY).await;
        }
    }
}

/// Returns the partitions whose preferred replica is eligible to lead but is not the leader.
fn imbalanced_partitions(image: &Image) -> Vec<TopicIdPartition> {
    let could_lead = |id| image.brokers.get(&id).is_some_and(|broker| broker.is_active());
    let partitions = image.topics().flat_map(|topic| {
        topic.keys().zip(&topic.partitions).filter(|(_, record)| {
            let preferred = image.preferred_leader(topic, record);
            record.leader.is_some()
                && record.leader != preferred
                && preferred.is_some_and(|preferred| record.in_isr(preferred) && could_lead(preferred))
        })
    });
    partitions.map(|(key, _)| key).collect()
}

/// Reports a concurrently deleted topic as an unknown partition, because the client identified it by name.
pub(super) fn map_unknown_topic_id(error: &CommandError) -> ApiError {
    match error {
        CommandError::UnknownTopicId { .. } => CommandError::UnknownPartition.into(),
        error => error.clone().into(),
    }
}

/// Checks that the requested leadership transfer has completed.
fn check_transferred(image: &Image, transfer: &LeaderTransferRequested) -> Result<(), ApiError> {
    match image.partition(&transfer.key) {
        None => Err(CommandError::UnknownPartition.into()),
        Some(record) if record.leader == Some(transfer.to) => Ok(()),
        Some(record) if record.leader_epoch == transfer.leader_epoch => {
            let error = "timed out waiting for the current leader to transfer leadership";
            Err(ApiError::with_message(ErrorCode::RequestTimedOut, error))
        }
        Some(_) => Err(CommandError::PreferredLeaderNotAvailable.into()),
    }
}

fn resolve_partition(image: &Image, topic: &str, partition: i32) -> Result<TopicIdPartition, ApiError> {
    let key = image.topic_named(topic).zip(PartitionIndex::from_wire(partition));
    let key = key.map(|(topic, partition)| TopicIdPartition { topic_id: topic.id, partition });
    let key = key.filter(|key| image.partition(key).is_some());
    key.ok_or_else(|| CommandError::UnknownPartition.into())
}

fn requested_elections(image: &Image, topics: &[TopicPartitions]) -> Vec<TopicElections> {
    let entry = |TopicPartitions { topic, partitions }: &TopicPartitions| TopicElections {
        topic: topic.clone(),
        partitions: partitions.iter().map(|&index| (index, resolve_partition(image, topic, index))).collect(),
    };
    topics.iter().map(entry).collect()
}

fn elections_for_all_partitions(image: &Image) -> Vec<TopicElections> {
    let entries = image.topics_by_name().map(|topic| TopicElections {
        topic: topic.name.clone(),
        partitions: topic.keys().map(|key| (key.partition.get(), Ok(key))).collect(),
    });
    entries.collect()
}

fn results(elections: Vec<TopicElections>) -> Vec<ReplicaElectionResult> {
    let partition = |(partition_id, outcome): (i32, Result<_, ApiError>)| {
        let (error_code, error_message) = error_fields(outcome);
        PartitionResult { partition_id, error_code, error_message }
    };
    let topic = |TopicElections { topic, partitions }| ReplicaElectionResult {
        topic,
        partition_result: partitions.into_iter().map(partition).collect(),
    };
    elections.into_iter().map(topic).collect()
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn topic_name_is_shared_by_all_its_partitions() {
        let requested = TopicPartitions { topic: "x".repeat(32_000), partitions: vec![0; 100] };
        let elections = requested_elections(&Image::default(), &[requested]);
        let results = results(elections);
        assert_eq!((results.len(), results[0].topic.len(), results[0].partition_result.len()), (1, 32_000, 100));
        let first = &results[0].partition_result[0];
        assert_eq!(first.error_code, ErrorCode::UnknownTopicOrPartition.code());
        assert!(
            first.error_message.as_ref().is_some_and(|error| error.len() < 100),
            "the message must not repeat the topic name"
        );
    }
}
