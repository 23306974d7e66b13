//! The reassignments in progress, and how much of the log each new replica has copied.

use sakia_admin::metadata::{PartitionMetadata, TopicMetadata};
use sakia_admin::replicas::{ReplicaRequests, Replicas};
use sakia_protocol::ids::BrokerId;
use sakia_protocol::messages::describe_replicas::ReplicaDescription;
use serde::Serialize;

use crate::{ListQuery, Page, PageContext, PageError, Pagination};

#[derive(Serialize)]
struct View {
    rows: Vec<ReassignmentRow>,
    pagination: Pagination,
}

#[derive(Serialize)]
struct ReassignmentRow {
    topic: String,
    partition: i32,
    original: Vec<i32>,
    target: Vec<i32>,
    removing: Vec<i32>,
    adding: Vec<NewReplica>,
}

#[derive(Serialize)]
struct NewReplica {
    broker: i32,
    is_in_sync: bool,
    /// `None` unless both the leader and the new replica have described the partition.
    progress: Option<Progress>,
}

#[derive(PartialEq, Debug, Serialize)]
struct Progress {
    /// The copied share of the offsets that the replica needs, from 0 to 1.
    fraction: f64,
    remaining_offsets: i64,
    bytes: i64,
    leader_bytes: i64,
}

struct Ongoing<'a> {
    topic: &'a TopicMetadata,
    index: i32,
    partition: &'a PartitionMetadata,
}

pub(crate) async fn render(context: &PageContext) -> Result<Page, PageError> {
    // ListPartitionReassignments needs the same permission.
    context.require_describe_cluster()?;
    let list = ListQuery::parse(context, &["topic"])?;
    if context.metadata().lacks_reassignments {
        return Err(PageError::Unavailable("Try again once the cluster has a controller.".to_owned()));
    }
    let mut all = Vec::new();
    for topic in context.metadata().topics.values().filter(|topic| list.matches(&topic.name)) {
        let moving = (0..).zip(&topic.partitions).filter(|(_, partition)| partition.is_reassigning());
        all.extend(moving.map(|(index, partition)| Ongoing { topic, index, partition }));
    }
    all.sort_by(|a, b| list.order(a.topic.name.cmp(&b.topic.name)));
    let (shown, pagination) = list.paginate(all);
    let mut requests = ReplicaRequests::default();
    for ongoing in &shown {
        requests.add_leader(ongoing.topic, ongoing.index);
        for broker in &ongoing.partition.adding {
            requests.add_replica(ongoing.topic, ongoing.index, *broker);
        }
    }
    let replicas = context.describe_replicas(requests).await;
    let rows = shown.iter().map(|ongoing| row(ongoing, &replicas)).collect();
    Ok(Page::new("reassignments.html", "Reassignments", View { rows, pagination }))
}

fn row(&Ongoing { topic, index, partition }: &Ongoing<'_>, replicas: &Replicas) -> ReassignmentRow {
    let ids = |brokers: &[BrokerId]| -> Vec<i32> { brokers.iter().copied().map(BrokerId::get).collect() };
    let adding = partition.adding.iter().map(|&broker| {
        let logs = replicas.leader(topic, index).zip(replicas.replica(topic, index, broker));
        let progress = logs.map(|(leader, replica)| progress(leader, replica));
        NewReplica { broker: broker.get(), is_in_sync: partition.isr.contains(&broker), progress }
    });
    ReassignmentRow {
        topic: topic.name.clone(),
        partition: index,
        original: ids(&partition.original_replicas()),
        target: ids(&partition.target_replicas()),
        removing: ids(&partition.removing),
        adding: adding.collect(),
    }
}

/// A new replica skips the records that are in tiered storage, so they count neither as copied nor as remaining.
fn progress(leader: &ReplicaDescription, replica: &ReplicaDescription) -> Progress {
    let start = leader.local_log_start_offset.max(replica.local_log_start_offset);
    let needed = (leader.high_watermark - start).max(0);
    let copied = (replica.log_end_offset - start).clamp(0, needed);
    Progress {
        fraction: if needed == 0 { 1.0 } else { copied as f64 / needed as f64 },
        remaining_offsets: needed - copied,
        bytes: replica.local_bytes,
        leader_bytes: leader.local_bytes,
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn log(start: i64, end: i64) -> ReplicaDescription {
        let empty = ReplicaDescription::default();
        ReplicaDescription { local_log_start_offset: start, high_watermark: end, log_end_offset: end, ..empty }
    }

    #[test]
    fn progress_counts_only_the_offsets_that_the_replica_needs() {
        let cases = [
            (log(0, 100), log(0, 25), (0.25, 75)),
            (log(1000, 1100), log(0, 0), (0.0, 100)),
            (log(0, 1100), log(1000, 1050), (0.5, 50)),
            (log(0, 100), log(0, 120), (1.0, 0)),
            (log(0, 0), log(0, 0), (1.0, 0)),
        ];
        for (leader, replica, expected) in cases {
            let progress = progress(&leader, &replica);
            assert_eq!((progress.fraction, progress.remaining_offsets), expected, "{leader:?} {replica:?}");
        }
    }
}
