//! Handles ElectLeaders and periodic preferred leader elections (`auto.leader.rebalance.enable`).
//!
//! A preferred election asks the current leader to transfer leadership (R15), and the response waits for that transfer.
//! An unclean election chooses any live replica for a partition that has no eligible one. The behavior follows Kafka's
//! `ReplicationControlManager`.

use std::collections::BTreeMap;
use std::rc::Rc;
use std::time::Duration;

use sakia_io::{Moment, now, sleep};
use sakia_metadata::event::LeaderWanted;
use sakia_metadata::{Event, Image};
use sakia_protocol::api::error::ErrorCode;
use sakia_protocol::ids::{PartitionIndex, PartitionKey};
use sakia_protocol::messages::elect_leaders::{
    ElectLeadersRequest, ElectLeadersResponse, PartitionResult, ReplicaElectionResult, TopicPartitions,
};
use tracing::{info, warn};

use super::{ApiError, ControllerApi, invalid_request, refusal, unproposed};
use crate::CommandError;
use crate::command::{ElectLeaders, Election};
use crate::limits::CLUSTER_PARTITIONS_MAX;

/// The maximum time that a response waits for leadership transfers, regardless of the client's timeout.
const ELECTION_ANSWER_MAX: Duration = Duration::from_secs(15);

/// The delay between batches of automatic elections, which gives producers time to find the new leaders.
const ELECTIONS_PAUSE: Duration = Duration::from_secs(1);

/// The maximum number of elections in one metadata log entry. All events of an entry must fit in the buffer from which
/// brokers fetch them.
pub(super) const ELECTIONS_PER_ENTRY_MAX: usize = 1_000;
const _: () = assert!(ELECTIONS_PER_ENTRY_MAX < crate::limits::RECENT_EVENTS_MAX);

/// One partition of a request and the outcome of its election.
struct Row {
    /// Shared by all partitions of a topic, because a request can combine a long name with very many partitions.
    topic: Rc<str>,
    partition: i32,
    outcome: Result<PartitionKey, ApiError>,
}

impl ControllerApi {
    pub(super) async fn elect_leaders(&self, body: ElectLeadersRequest) -> ElectLeadersResponse {
        let named = body.topic_partitions.as_deref().unwrap_or_default();
        if named.iter().map(|topic| topic.partitions.len()).sum::<usize>() > CLUSTER_PARTITIONS_MAX {
            // Omit the per-partition results, which would be as large as the request.
            let error_code = ErrorCode::InvalidRequest.code();
            return ElectLeadersResponse { error_code, ..Default::default() };
        }
        match self.elected(&body).await {
            Ok(rows) => ElectLeadersResponse { replica_election_results: results(rows), ..Default::default() },
            Err(refusal) => {
                // Version 0 has no top-level error code, so each partition reports the error too.
                let rows = rows_of(named, |_, _| Err(refusal.clone()));
                let (error_code, replica_election_results) = (refusal.code.code(), results(rows));
                ElectLeadersResponse { error_code, replica_election_results, ..Default::default() }
            }
        }
    }

    async fn elected(&self, body: &ElectLeadersRequest) -> Result<Vec<Row>, ApiError> {
        let election = match body.election_type {
            0 => Election::Preferred,
            1 => Election::Unclean,
            other => return Err(invalid_request(&format!("unknown election type {other}"))),
        };
        self.activation().await.map_err(|error| unproposed(&error))?;
        let limit = Duration::from_millis(u64::try_from(body.timeout_ms).unwrap_or(0));
        // Respond before the broker that forwarded the request times out.
        let deadline = now() + (limit / 2).min(ELECTION_ANSWER_MAX);
        let image = self.controller.image();
        let is_for_all = body.topic_partitions.is_none();
        let mut rows = match &body.topic_partitions {
            Some(topics) => rows_of(topics, |topic, partition| find(&image, topic, partition)),
            None => every_partition(&image),
        };
        let mut wanted: BTreeMap<PartitionKey, LeaderWanted> = BTreeMap::new();
        let mut named: Vec<&mut Row> = rows.iter_mut().filter(|row| row.outcome.is_ok()).collect();
        for rows in named.chunks_mut(ELECTIONS_PER_ENTRY_MAX) {
            let keys = rows.iter().filter_map(|row| row.outcome.as_ref().ok().copied()).collect();
            let (asked, refused) = self.elect(election, keys).await?;
            wanted.extend(asked.into_iter().map(|asked| (asked.key, asked)));
            for (place, error) in refused {
                rows[place].outcome = Err(in_names(&error));
            }
        }
        self.wait_until_handed_over(&wanted, deadline).await;
        let image = self.controller.image();
        for row in &mut rows {
            let asked = row.outcome.as_ref().ok().and_then(|key| wanted.get(key));
            if let Some(Err(refusal)) = asked.map(|wanted| check(&image, wanted)) {
                row.outcome = Err(refusal);
            }
        }
        let is_needless = |row: &Row| matches!(&row.outcome, Err(why) if why.code == ErrorCode::ElectionNotNeeded);
        rows.retain(|row| !(is_for_all && is_needless(row)));
        Ok(rows)
    }

    /// Proposes elections. Returns the requested leadership transfers and the rejected partitions by index.
    async fn elect(
        &self,
        election: Election,
        partitions: Vec<PartitionKey>,
    ) -> Result<(Vec<LeaderWanted>, Vec<(usize, CommandError)>), ApiError> {
        let command = ElectLeaders { election, partitions }.into();
        let decision = self.decision(&command).map_err(|error| refusal(&error))?;
        if decision.events.is_empty() {
            return Ok((Vec::new(), decision.refused));
        }
        let committed = self.controller.propose(command).await.map_err(|error| unproposed(&error))?;
        let wanted = committed.events.into_iter().filter_map(|event| match event {
            Event::LeaderWanted(wanted) => Some(wanted),
            _ => None,
        });
        Ok((wanted.collect(), committed.refused))
    }

    async fn wait_until_handed_over(&self, wanted: &BTreeMap<PartitionKey, LeaderWanted>, deadline: Moment) {
        loop {
            let image = self.controller.image();
            let leads_on = |wanted: &LeaderWanted| {
                image.partition(&wanted.key).is_some_and(|record| record.leader_epoch == wanted.leader_epoch)
            };
            let left = deadline - now();
            if left.is_zero() || !wanted.values().any(leads_on) || !self.controller.is_active() {
                return;
            }
            self.controller.wait_past(image.index, left).await;
        }
    }

    /// Runs preferred leader elections at the given interval while this controller is active.
    pub(super) async fn balance_leaders(self: Rc<Self>, interval: Duration) {
        loop {
            sleep(interval).await;
            if !self.controller.is_active() {
                continue;
            }
            let partitions = led_by_others(&self.controller.image());
            for partitions in partitions.chunks(ELECTIONS_PER_ENTRY_MAX) {
                match self.elect(Election::Preferred, partitions.to_vec()).await {
                    Ok((wanted, _)) => info!(partitions = wanted.len(), "started preferred leader elections"),
                    Err(why) => warn!(code = why.code.name(), "failed to start preferred leader elections"),
                }
                sleep(ELECTIONS_PAUSE).await;
            }
        }
    }
}

/// Returns the partitions whose preferred replica is eligible to lead but is not the leader.
fn led_by_others(image: &Image) -> Vec<PartitionKey> {
    let could_lead = |id| image.brokers.get(&id).is_some_and(|broker| broker.is_active());
    let others = image.partitions().filter(|(_, record)| {
        let preferred = record.replicas.first().copied();
        record.leader.is_some()
            && record.leader != preferred
            && preferred.is_some_and(|preferred| record.in_isr(preferred) && could_lead(preferred))
    });
    others.map(|(key, _)| key).collect()
}

/// Reports a concurrently deleted topic as an unknown partition, because the client identified it by name.
fn in_names(error: &CommandError) -> ApiError {
    match error {
        CommandError::UnknownTopicId { .. } => refusal(&CommandError::UnknownPartition),
        error => refusal(error),
    }
}

/// Checks that the requested leadership transfer has completed.
fn check(image: &Image, wanted: &LeaderWanted) -> Result<(), ApiError> {
    match image.partition(&wanted.key) {
        None => Err(refusal(&CommandError::UnknownPartition)),
        Some(record) if record.leader == Some(wanted.to) => Ok(()),
        Some(record) if record.leader_epoch == wanted.leader_epoch => {
            let why = "timed out waiting for the current leader to transfer leadership";
            Err(ApiError::with_message(ErrorCode::RequestTimedOut, why))
        }
        Some(_) => Err(refusal(&CommandError::PreferredLeaderNotAvailable)),
    }
}

fn find(image: &Image, topic: &str, partition: i32) -> Result<PartitionKey, ApiError> {
    let key = image.topic_named(topic).zip(PartitionIndex::from_wire(partition));
    let key = key.map(|(topic, partition)| PartitionKey { topic_id: topic.id, partition });
    let key = key.filter(|key| image.partition(key).is_some());
    key.ok_or_else(|| refusal(&CommandError::UnknownPartition))
}

fn rows_of(topics: &[TopicPartitions], outcome: impl Fn(&str, i32) -> Result<PartitionKey, ApiError>) -> Vec<Row> {
    let mut rows = Vec::new();
    for TopicPartitions { topic, partitions } in topics {
        let name: Rc<str> = topic.as_str().into();
        let row =
            |partition: &i32| Row { topic: name.clone(), partition: *partition, outcome: outcome(topic, *partition) };
        rows.extend(partitions.iter().map(row));
    }
    rows
}

fn every_partition(image: &Image) -> Vec<Row> {
    let mut rows = Vec::new();
    for topic in image.topics_by_name() {
        let name: Rc<str> = topic.name.as_str().into();
        rows.extend(topic.keys().map(|key| Row {
            topic: name.clone(),
            partition: key.partition.get(),
            outcome: Ok(key),
        }));
    }
    rows
}

fn results(rows: Vec<Row>) -> Vec<ReplicaElectionResult> {
    let mut results: Vec<ReplicaElectionResult> = Vec::new();
    for Row { topic, partition, outcome } in rows {
        let (code, error_message) = outcome.map_or_else(|why| (why.code, why.message), |_| (ErrorCode::None, None));
        let result = PartitionResult { partition_id: partition, error_code: code.code(), error_message };
        match results.last_mut().filter(|last| *last.topic == *topic) {
            Some(last) => last.partition_result.push(result),
            None => results.push(ReplicaElectionResult { topic: topic.to_string(), partition_result: vec![result] }),
        }
    }
    results
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn topic_name_is_shared_by_all_its_partitions() {
        let asked = TopicPartitions { topic: "x".repeat(32_000), partitions: vec![0; 100] };
        let rows = rows_of(&[asked], |topic, partition| find(&Image::default(), topic, partition));
        assert_eq!(Rc::strong_count(&rows[0].topic), 100);
        let results = results(rows);
        assert_eq!((results.len(), results[0].topic.len(), results[0].partition_result.len()), (1, 32_000, 100));
        let of_one = &results[0].partition_result[0];
        assert_eq!(of_one.error_code, ErrorCode::UnknownTopicOrPartition.code());
        assert!(
            of_one.error_message.as_ref().is_some_and(|why| why.len() < 100),
            "the message must not repeat the topic name"
        );
    }
}
