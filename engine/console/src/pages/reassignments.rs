//! The reassignments in progress, and how much of the log each new replica has copied.

use std::sync::Arc;

use sakia_admin::replicas::{ReplicaRequests, Replicas};
use sakia_metadata::image::{PartitionImage, Reassignment, TopicImage};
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
    topic: &'a TopicImage,
    index: i32,
    partition: &'a PartitionImage,
    reassignment: &'a Reassignment,
}

pub(crate) async fn render(context: &PageContext) -> Result<Page, PageError> {
    // ListPartitionReassignments needs the same permission.
    context.require_describe_cluster()?;
    let list = ListQuery::parse(context, &["topic"])?;
    let topics: Vec<Arc<TopicImage>> = context.with_image(|image| {
        let is_shown = |topic: &&Arc<TopicImage>| {
            topic.partitions.iter().any(|partition| partition.reassignment.is_some())
                && list.matches(&topic.name)
                && context.can_describe_topic(&topic.name)
        };
        image.topics_by_name().filter(is_shown).cloned().collect()
    })?;
    let mut all = Vec::new();
    for topic in &topics {
        all.extend((0..).zip(&topic.partitions).filter_map(|(index, partition)| {
            Some(Ongoing { topic, index, partition, reassignment: partition.reassignment.as_deref()? })
        }));
    }
    all.sort_by(|a, b| list.order(a.topic.name.cmp(&b.topic.name)));
    let (shown, pagination) = list.paginate(all);
    let mut requests = ReplicaRequests::default();
    for ongoing in &shown {
        requests.add_leader(ongoing.topic, ongoing.index);
        for broker in &ongoing.reassignment.adding {
            requests.add_replica(ongoing.topic, ongoing.index, *broker);
        }
    }
    let replicas = context.describe_replicas(requests).await;
    let rows = shown.iter().map(|ongoing| row(ongoing, &replicas)).collect();
    Ok(Page::new("reassignments.html", "Reassignments", View { rows, pagination }))
}

fn row(&Ongoing { topic, index, partition, reassignment }: &Ongoing<'_>, replicas: &Replicas) -> ReassignmentRow {
    let ids = |brokers: &[BrokerId]| -> Vec<i32> { brokers.iter().copied().map(BrokerId::get).collect() };
    let target = partition.replicas.iter().filter(|broker| !reassignment.removing.contains(broker));
    let adding = reassignment.adding.iter().map(|&broker| {
        let logs = replicas.leader(topic, index).zip(replicas.replica(topic, index, broker));
        let progress = logs.map(|(leader, replica)| progress(leader, replica));
        NewReplica { broker: broker.get(), is_in_sync: partition.in_isr(broker), progress }
    });
    ReassignmentRow {
        topic: topic.name.clone(),
        partition: index,
        original: ids(&reassignment.original),
        target: target.copied().map(BrokerId::get).collect(),
        removing: ids(&reassignment.removing),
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
