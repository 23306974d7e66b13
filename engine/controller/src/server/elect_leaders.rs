//! Handles ElectLeaders and periodic preferred leader elections (`auto.leader.rebalance.enable`).
//!
//! A preferred election asks the current leader to transfer leadership (R15), and the response waits for that transfer.
//! An unclean election chooses any live replica for a partition that has no eligible one. The behavior follows Kafka's
//! `ReplicationControlManager`.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;
use std::time::Duration;

use sakia_io::{Instant, maybe_yield, now, sleep, yield_now};
use sakia_metadata::event::LeaderTransferRequested;
use sakia_metadata::{Event, Image};
use sakia_protocol::api::error::ErrorCode;
use sakia_protocol::ids::{BrokerId, PartitionIndex, TopicIdPartition};
use sakia_protocol::messages::elect_leaders::{
    ElectLeadersRequest, ElectLeadersResponse, PartitionResult, ReplicaElectionResult, TopicPartitions,
};
use tracing::{info, warn};

use super::{AdminContext, ApiError, error_fields, invalid_request};
use crate::command::{ElectLeaders, ElectionType};
use crate::limits::ADMIN_ENTRIES_MAX;
use crate::{CommandError, Controller};

/// The maximum time that a response waits for leadership transfers, regardless of the client's timeout. The transfers
/// continue after the response.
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
    if named.iter().map(|topic| topic.partitions.len()).sum::<usize>() > ADMIN_ENTRIES_MAX {
        // Omit the per-partition results, which would be as large as the request.
        return Ok(ElectLeadersResponse { error_code: ErrorCode::InvalidRequest.code(), ..Default::default() });
    }
    let elections = run_elections(context.controller, body).await?;
    let kind = if body.election_type == 0 { "preferred" } else { "unclean" };
    for TopicElections { topic, partitions } in &elections {
        for (partition, outcome) in partitions {
            maybe_yield().await;
            context.audit_if_unknown(outcome, format_args!("run the {kind} election of {topic}-{partition}"));
        }
        let elected = partitions.iter().filter(|it| it.1.is_ok()).map(|it| it.0);
        let action = format!("ran {kind} elections in topic {topic} for the partitions");
        context.access_control.log_changes(context.request, &action, elected).await;
    }
    Ok(ElectLeadersResponse { replica_election_results: results(elections).await, ..Default::default() })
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
    let is_for_all = body.topic_partitions.is_none();
    let mut elections = match &body.topic_partitions {
        Some(topics) => requested_elections(|| controller.image(), topics).await,
        None => elections_for_all_partitions(controller).await,
    };
    // A partition that is listed twice is elected once, and both entries report the outcome.
    let mut keys = BTreeSet::new();
    for (_, outcome) in elections.iter().flat_map(|topic| &topic.partitions) {
        maybe_yield().await;
        keys.extend(outcome.as_ref().ok().copied());
    }
    let mut transfer = BTreeMap::new();
    let mut errors = BTreeMap::new();
    let mut failure: Option<ErrorCode> = None;
    for (position, keys) in Vec::from_iter(keys).chunks(ELECTIONS_PER_ENTRY_MAX).enumerate() {
        yield_now().await;
        let elected = match failure {
            None => elect(controller, election, keys.to_vec()).await,
            Some(code) => Err(ApiError::from(code)),
        };
        match elected {
            Ok((requested, rejected)) => {
                let image = controller.image();
                for LeaderTransferRequested { key, to, .. } in requested {
                    let from = image.partition(&key).and_then(|record| record.leader);
                    transfer.insert(key, Transfer { key, from, to });
                }
                errors.extend(rejected.iter().map(|(index, error)| (keys[*index], map_unknown_topic_id(error))));
            }
            // The request fails as a whole only if there is nothing to audit.
            Err(error) if position == 0 && !error.is_outcome_unknown => return Err(error),
            Err(error) => {
                failure = Some(error.code);
                errors.extend(keys.iter().map(|key| (*key, error.clone())));
            }
        }
    }
    wait_for_transfers(controller, &transfer, deadline).await;
    for (key, transfer) in &transfer {
        maybe_yield().await;
        errors.extend(check_transferred(&controller.image(), transfer).err().map(|error| (*key, error)));
    }
    for topic in &mut elections {
        maybe_yield().await;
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

/// A requested leadership transfer. It survives a new leader epoch of the same leader.
struct Transfer {
    key: TopicIdPartition,
    from: Option<BrokerId>,
    to: BrokerId,
}

async fn wait_for_transfers(
    controller: &Controller,
    transfer: &BTreeMap<TopicIdPartition, Transfer>,
    deadline: Instant,
) {
    let is_pending = |transfer: &Transfer| {
        transfer.from != Some(transfer.to)
            && controller.image().partition(&transfer.key).is_some_and(|record| record.leader == transfer.from)
    };
    for transfer in transfer.values() {
        maybe_yield().await;
        while is_pending(transfer) && now() < deadline && controller.is_active() {
            controller.wait_for_entry_after(controller.commit_index(), deadline - now()).await;
        }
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
fn check_transferred(image: &Image, transfer: &Transfer) -> Result<(), ApiError> {
    match image.partition(&transfer.key) {
        None => Err(CommandError::UnknownPartition.into()),
        Some(record) if record.leader == Some(transfer.to) => Ok(()),
        Some(record) if record.leader == transfer.from => {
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

async fn requested_elections(image: impl Fn() -> Arc<Image>, topics: &[TopicPartitions]) -> Vec<TopicElections> {
    let mut elections = Vec::with_capacity(topics.len());
    for TopicPartitions { topic, partitions: indexes } in topics {
        maybe_yield().await;
        let mut partitions = Vec::with_capacity(indexes.len());
        for &index in indexes {
            maybe_yield().await;
            partitions.push((index, resolve_partition(&image(), topic, index)));
        }
        elections.push(TopicElections { topic: topic.clone(), partitions });
    }
    elections
}

async fn elections_for_all_partitions(controller: &Controller) -> Vec<TopicElections> {
    let topics: Vec<_> = controller.image().topics_by_name().cloned().collect();
    let mut elections = Vec::with_capacity(topics.len());
    for topic in topics {
        maybe_yield().await;
        let partitions = topic.keys().map(|key| (key.partition.get(), Ok(key))).collect();
        elections.push(TopicElections { topic: topic.name.clone(), partitions });
    }
    elections
}

async fn results(elections: Vec<TopicElections>) -> Vec<ReplicaElectionResult> {
    let partition = |(partition_id, outcome): (i32, Result<_, ApiError>)| {
        let (error_code, error_message) = error_fields(outcome);
        PartitionResult { partition_id, error_code, error_message }
    };
    let mut results = Vec::with_capacity(elections.len());
    for TopicElections { topic, partitions } in elections {
        maybe_yield().await;
        results
            .push(ReplicaElectionResult { topic, partition_result: partitions.into_iter().map(partition).collect() });
    }
    results
}

#[cfg(test)]
mod tests {
    use sakia_io::sim::World;

    use super::*;

    #[test]
    fn topic_name_is_shared_by_all_its_partitions() {
        let requested = TopicPartitions { topic: "x".repeat(32_000), partitions: vec![0; 100] };
        let respond = async move { results(requested_elections(Arc::default, &[requested]).await).await };
        let world = World::new(1);
        let results = world.block_on(&world.machine("controller"), Duration::from_secs(1), respond).unwrap();
        assert_eq!((results.len(), results[0].topic.len(), results[0].partition_result.len()), (1, 32_000, 100));
        let first = &results[0].partition_result[0];
        assert_eq!(first.error_code, ErrorCode::UnknownTopicOrPartition.code());
        assert!(
            first.error_message.as_ref().is_some_and(|error| error.len() < 100),
            "the message must not repeat the topic name"
        );
    }
}
