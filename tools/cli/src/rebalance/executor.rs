//! Carries out a plan in batches, and reports the progress on standard error.
//!
//! All state is in the cluster. If the command is interrupted, the batch in progress completes by itself, and the next
//! run waits for it and plans the rest again.

use std::collections::{BTreeMap, BTreeSet};
use std::thread;
use std::time::{Duration, Instant};

use sakia_admin::format;
use sakia_admin::planner::Move;
use sakia_client::{ClientError, NewReassignment};
use serde::Serialize;

use super::session::{Session, ignore_deleted};
use super::snapshot::Snapshot;
use super::throttle;
use crate::error::CliError;
use crate::output::{OutputFormat, list};
use crate::progress::{Progress, Unit};

/// The maximum number of partitions that copy data at once.
const BATCH_PARTITIONS_MAX: usize = 100;

/// A batch ends with the partition at which its new replicas reach this size. Until a partition's move completes, its
/// old and new replicas both occupy disk space.
const BATCH_BYTES_SOFT_MAX: u64 = 32 << 30;

const POLL_INTERVAL: Duration = Duration::from_millis(200);

/// The interval between progress messages while a batch is running, if there is no progress bar.
const PROGRESS_INTERVAL: Duration = Duration::from_secs(10);

/// How long a broker may take to show a completed reassignment in its metadata.
const METADATA_TIMEOUT: Duration = Duration::from_secs(10);

/// The reassignment of one partition.
#[derive(Clone, PartialEq, Eq, Debug, Serialize)]
pub(super) struct Task {
    pub topic: String,
    pub partition: i32,
    /// The brokers that have the partition's records.
    #[serde(rename = "from")]
    pub sources: Vec<i32>,
    /// The brokers that need them.
    #[serde(skip)]
    pub adding: Vec<i32>,
    /// The replicas in the end.
    #[serde(rename = "to")]
    pub replicas: Vec<i32>,
    /// The total size of the new replicas.
    pub bytes: u64,
    /// Whether the cluster is already performing this reassignment.
    #[serde(rename = "in_progress")]
    pub is_started: bool,
}

/// Returns the tasks for `moves` and for the reassignments in progress, which come first.
pub(super) fn tasks(snapshot: &Snapshot, moves: &[Move]) -> Vec<Task> {
    let partitions = &snapshot.cluster.partitions;
    let ongoing = snapshot.ongoing.keys().filter(|at| !partitions[**at].is_pinned);
    let mut targets: BTreeMap<usize, &Vec<i32>> = ongoing.map(|&at| (at, &partitions[at].replicas)).collect();
    targets.extend(moves.iter().map(|planned| (planned.partition, &planned.replicas)));
    let mut targets = Vec::from_iter(targets);
    targets.sort_by_key(|(at, _)| !snapshot.ongoing.contains_key(at));
    let task = |(at, replicas): (usize, &Vec<i32>)| {
        let partition = &partitions[at];
        let mut sources = snapshot.current_replicas(at).to_vec();
        sources.retain(|id| snapshot.ongoing.get(&at).is_none_or(|ongoing| !ongoing.adding.contains(id)));
        let adding: Vec<i32> = replicas.iter().copied().filter(|id| !sources.contains(id)).collect();
        Task {
            topic: partition.topic.clone(),
            partition: partition.index,
            bytes: adding.iter().map(|_| partition.bytes).sum(),
            is_started: *replicas == partition.replicas,
            replicas: replicas.clone(),
            sources,
            adding,
        }
    };
    targets.into_iter().map(task).collect()
}

/// Runs the tasks. With a `rate`, all throttles are removed in the end, including those of an interrupted run.
pub(super) fn execute(
    session: &mut Session,
    snapshot: &Snapshot,
    tasks: &[Task],
    rate: Option<u64>,
    format: OutputFormat,
) -> Result<(), CliError> {
    if rate.is_some() && !tasks.is_empty() {
        throttle::set_rate(session, rate)?;
    }
    let mut progress = TaskProgress { tasks, done: 0, bar: Progress::new(format, "reassigning", Unit::Items, None) };
    for batch in batches(tasks) {
        if rate.is_some() {
            throttle::add_replicas(session, batch)?;
        }
        start(session, batch)?;
        wait_for_batch(session, batch, &progress)?;
        if rate.is_some() {
            throttle::remove_replicas(session, batch.iter().map(|task| task.topic.as_str()))?;
        }
        progress.done += batch.len();
        progress.bar.suspend(|| eprintln!("{}", progress.describe(&[])));
    }
    drop(progress);
    if rate.is_some() {
        throttle::remove_replicas(session, snapshot.throttled_topics.keys().map(String::as_str))?;
        throttle::set_rate(session, None)?;
    } else if let Some(topic) = snapshot.throttled_topics.keys().next() {
        eprintln!("topic {topic} still has throttled replicas; a run with --throttle removes all throttles in the end");
    }
    check_replicas(session, tasks)
}

/// Splits the tasks into batches. Tasks that copy no data or have already started do not count towards the limits.
fn batches(tasks: &[Task]) -> impl Iterator<Item = &[Task]> {
    let mut partitions = 0;
    let mut bytes = 0;
    tasks.split_inclusive(move |task| {
        if !task.adding.is_empty() && !task.is_started {
            partitions += 1;
            bytes += task.bytes;
        }
        let is_full = partitions >= BATCH_PARTITIONS_MAX || bytes >= BATCH_BYTES_SOFT_MAX;
        if is_full {
            partitions = 0;
            bytes = 0;
        }
        is_full
    })
}

fn start(session: &mut Session, batch: &[Task]) -> Result<(), ClientError> {
    let request = |task: &Task| NewReassignment {
        topic: task.topic.clone(),
        partition: task.partition,
        replicas: Some(task.replicas.clone()),
    };
    let requests: Vec<_> = batch.iter().filter(|task| !task.is_started).map(request).collect();
    session.run(|client| client.alter_partition_reassignments(&requests)?.into_iter().try_for_each(ignore_deleted))
}

fn wait_for_batch(session: &mut Session, batch: &[Task], progress: &TaskProgress<'_>) -> Result<(), ClientError> {
    let mut reported_at = Instant::now();
    loop {
        let ongoing = session.run(|client| client.list_partition_reassignments())?;
        let ongoing: BTreeSet<_> = ongoing.iter().map(|it| (&it.topic, it.partition)).collect();
        let (pending, done): (Vec<_>, Vec<_>) =
            batch.iter().partition(|task| ongoing.contains(&(&task.topic, task.partition)));
        let Some(Task { topic, partition, adding, .. }) = pending.first() else { return Ok(()) };
        let waiting = format!("waiting for {topic}-{partition} on broker {}", list(adding));
        progress.bar.set_items(progress.done + done.len(), progress.tasks.len());
        progress.bar.set_message(&waiting);
        if !progress.bar.is_visible() && reported_at.elapsed() >= PROGRESS_INTERVAL {
            reported_at = Instant::now();
            eprintln!("{}; {waiting}", progress.describe(&done));
        }
        thread::sleep(POLL_INTERVAL);
    }
}

/// Checks that the partitions have their new replicas. A cancelled reassignment ends like a completed one.
fn check_replicas(session: &mut Session, tasks: &[Task]) -> Result<(), CliError> {
    let deadline = Instant::now() + METADATA_TIMEOUT;
    loop {
        let metadata = session.run(|client| client.metadata(None))?;
        let mut replicas = BTreeMap::new();
        for topic in &metadata.topics {
            let name = topic.name.as_deref().unwrap_or_default();
            replicas.extend(topic.partitions.iter().map(|it| ((name, it.partition_index), &it.replica_nodes)));
        }
        // Read replicas may follow the assigned ones, but the brokers that the partition has left must not.
        let differs = |task: &&Task| {
            let Some(found) = replicas.get(&(task.topic.as_str(), task.partition)) else { return false };
            let Some(rest) = found.strip_prefix(task.replicas.as_slice()) else { return true };
            rest.iter().any(|id| task.sources.contains(id))
        };
        let Some(Task { topic, partition, .. }) = tasks.iter().find(differs) else { return Ok(()) };
        if Instant::now() >= deadline {
            return Err(CliError::failed(format!(
                "the reassignment of {topic}-{partition} was cancelled or replaced; run this command again to continue"
            )));
        }
        thread::sleep(POLL_INTERVAL);
    }
}

struct TaskProgress<'a> {
    tasks: &'a [Task],
    /// The number of tasks in the completed batches.
    done: usize,
    bar: Progress,
}

impl TaskProgress<'_> {
    /// Describes the completed batches together with the completed tasks of the current one.
    fn describe(&self, current: &[&Task]) -> String {
        let done = self.tasks[..self.done].iter().chain(current.iter().copied());
        let moved = format::bytes(done.map(|task| task.bytes).sum::<u64>() as f64);
        let total = format::bytes(self.tasks.iter().map(|task| task.bytes).sum::<u64>() as f64);
        format!("reassigned {} of {} partitions ({moved} of {total})", self.done + current.len(), self.tasks.len())
    }
}

#[cfg(test)]
mod tests {
    use sakia_client::OngoingReassignment;

    use super::super::planner::Partition;
    use super::*;

    fn snapshot(sizes: &[u64]) -> Snapshot {
        let mut snapshot = Snapshot::default();
        let partition = |(index, &bytes)| Partition { index, bytes, replicas: vec![1, 2], ..Partition::default() };
        snapshot.cluster.partitions = (0..).zip(sizes).map(partition).collect();
        snapshot
    }

    #[test]
    fn batches_are_bounded_by_the_partitions_and_bytes_that_they_copy() {
        let lengths = |sizes: &[u64], replicas: &[i32]| {
            let moves =
                Vec::from_iter((0..sizes.len()).map(|partition| Move { partition, replicas: replicas.to_vec() }));
            Vec::from_iter(batches(&tasks(&snapshot(sizes), &moves)).map(<[Task]>::len))
        };
        assert_eq!(lengths(&[0; 250], &[1, 3]), [100, 100, 50]);
        assert_eq!(lengths(&[100 << 30, 10 << 30, 10 << 30, 1], &[4, 3]), [1, 2, 1]);
        assert_eq!(lengths(&[100 << 30; 250], &[2, 1]), [250]);
    }

    #[test]
    fn reassignments_in_progress_come_first_and_are_started_again_only_if_the_plan_changes_them() {
        let mut snapshot = snapshot(&[5; 3]);
        for partition in [1, 2] {
            let replicas = vec![1, 2, 7];
            let adding = vec![2];
            let removing = vec![7];
            let ongoing = OngoingReassignment { topic: String::new(), partition, replicas, adding, removing };
            snapshot.ongoing.insert(usize::try_from(partition).unwrap(), ongoing);
        }
        let tasks = tasks(&snapshot, &[0, 2].map(|partition| Move { partition, replicas: vec![1, 3] }));
        let summary = Vec::from_iter(tasks.into_iter().map(|it| (it.partition, it.is_started, it.sources, it.adding)));
        assert_eq!(
            summary,
            [(1, true, vec![1, 7], vec![2]), (2, false, vec![1, 7], vec![3]), (0, false, vec![1, 2], vec![3])]
        );
    }
}
