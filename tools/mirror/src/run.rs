//! The threads of `sakia mirror run`. Each has its own connections, so a broker that hangs delays only its users.
//!
//! | Thread | Work |
//! | --- | --- |
//! | `topics` | Copies topics and configs, and assigns the partitions to the copiers |
//! | `copier` | Copies the batches of some partitions that have the same leader in the source |
//! | `heartbeats` | Reports the progress to the target's leaders, and lasting failures to the user |
//! | `log-starts`, `offsets`, `acls` | Copy log start offsets, committed offsets and ACLs |
//! | `late-writes` | Reports records that the source has received after a promotion |
//!
//! The threads run until the process exits, which is safe at any moment.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::atomic::{AtomicUsize, Ordering};
use std::sync::mpsc::{self, Receiver};
use std::sync::{Arc, Mutex, PoisonError};
use std::thread::{self, JoinHandle};
use std::time::Duration;
use std::{panic, slice};

use sakia_client::{Bootstrap, ClientError, ClusterClient, PartitionOffsets, topic_names};
use sakia_protocol::messages::mirror_heartbeat::MirrorReport;

use crate::acls::AclSync;
use crate::copier::{Assignment, Copier};
use crate::late_writes::{LateWriteDetector, LateWrites};
use crate::offsets::OffsetSync;
use crate::position::CopyError;
use crate::progress::{PartitionProgress, SharedState};
use crate::target::LeaderState;
use crate::topics::{self, MirroredTopic};
use crate::{
    Clusters, MirrorError, NamePattern, Share, TopicOptions, TopicSelection, connect_to_source, connect_to_target,
    target,
};

const HEARTBEAT_INTERVAL: Duration = Duration::from_secs(1);

/// The delay before the next pass over the topics if some have just been created.
const NEW_TOPIC_DELAY: Duration = Duration::from_millis(200);

/// The number of lines that may wait to be shown.
const MESSAGES_MAX: usize = 10_000;

/// What is copied, and between which clusters.
#[derive(Clone, Debug)]
pub struct MirrorScope {
    pub source: Bootstrap,
    pub target: Bootstrap,
    /// The options with which the commands in findings select the target.
    pub target_options: Vec<String>,
    pub topics: TopicSelection,
    pub topic_options: TopicOptions,
    /// The groups whose committed offsets are copied.
    pub groups: NamePattern,
    pub copies_acls: bool,
}

#[derive(Clone, Debug)]
pub struct MirrorConfig {
    pub scope: MirrorScope,
    pub share: Share,
    /// The number of copiers for each broker of the source. Each holds up to about 32 MiB.
    pub copiers_per_broker: u32,
    /// The time between two passes over everything but the records.
    pub sync_interval: Duration,
}

/// The progress of one process.
#[derive(Clone, Copy, Default, Debug)]
pub struct MirrorSummary {
    pub partitions: usize,
    pub failing_partitions: usize,
    /// The number of offsets in the copies.
    pub copied_offsets: u64,
    /// The number of offsets that remain to be copied, as far as it is known.
    pub lag: u64,
    /// The size of the batches that this process has copied.
    pub copied_bytes: usize,
}

/// A running mirror.
pub struct Mirror {
    context: Arc<MirrorContext>,
    messages: Receiver<String>,
    threads: Vec<JoinHandle<()>>,
}

struct MirrorContext {
    config: MirrorConfig,
    shared: SharedState,
    copied_bytes: AtomicUsize,
}

impl Mirror {
    /// Starts the threads.
    ///
    /// # Errors
    /// Fails if a cluster is unreachable, or if the target is not Sakia or does not allow this user to mirror. Later
    /// failures are retried forever.
    pub fn start(config: MirrorConfig) -> Result<Self, MirrorError> {
        let mut target = target::connect_checked(&config.scope.target, Duration::ZERO)?;
        target.on_any_broker(|client| target::heartbeat(client, &[]))?;
        let source =
            connect_to_source(&config.scope.source, Duration::ZERO).and_then(|mut source| source.refresh(Some(&[])));
        let source = source.map_err(|error| CopyError::at_source(&error))?;
        let own = target.refresh(Some(&[]))?;
        if source.cluster_id == own.cluster_id && source.brokers.iter().any(|broker| own.brokers.contains(broker)) {
            return Err(MirrorError::Failed("the source and the target are the same cluster".to_owned()));
        }
        let (sender, messages) = mpsc::sync_channel(MESSAGES_MAX);
        let context =
            Arc::new(MirrorContext { config, shared: SharedState::new(sender), copied_bytes: AtomicUsize::new(0) });
        let mut threads = vec![
            spawn("topics", &context, run_topic_loop),
            spawn("heartbeats", &context, |context| run_heartbeat_loop(context)),
            spawn("log-starts", &context, |context| context.run_sync_loop(|it| copy_log_starts(it, &context.shared))),
            spawn("offsets", &context, |context| {
                let mut sync = OffsetSync::default();
                context.run_sync_loop(|it| {
                    sync.run(it, &context.config.scope.groups, &context.shared.trusted_ends()).problems
                });
            }),
            spawn("late-writes", &context, |context| {
                let mut late_writes = LateWriteDetector::default();
                context.run_sync_loop(|it| describe_late_writes(late_writes.find(it, &context.config.scope.topics)));
            }),
        ];
        if context.config.scope.copies_acls {
            threads.push(spawn("acls", &context, |context| {
                let mut sync = AclSync::default();
                let describe = |error| format!("failed to copy ACLs: {error}");
                context.run_sync_loop(|it| sync.run(it, &context.shared).err().map(describe).into_iter().collect());
            }));
        }
        Ok(Self { context, messages, threads })
    }

    /// Returns the lines for the user since the last call.
    ///
    /// # Panics
    /// Panics if one of the mirror's threads has.
    pub fn take_messages(&mut self) -> Vec<String> {
        self.threads.extract_if(.., |thread| thread.is_finished()).for_each(join);
        self.messages.try_iter().collect()
    }

    pub fn summary(&self) -> MirrorSummary {
        let copied_bytes = self.context.copied_bytes.load(Ordering::Relaxed);
        let mut summary = MirrorSummary { copied_bytes, ..MirrorSummary::default() };
        for progress in self.context.shared.partitions().values() {
            summary.partitions += 1;
            summary.failing_partitions += usize::from(progress.lasting_failure().is_some());
            if let Some((source, copy)) = progress.source.as_ref().zip(progress.copy.as_ref()) {
                let position = copy.end.max(source.start);
                summary.copied_offsets += (position - source.start).unsigned_abs();
                summary.lag += (source.end - position).max(0).unsigned_abs();
            }
        }
        summary
    }
}

impl MirrorContext {
    /// Returns the clients in `slot`, and connects them first if necessary.
    fn connect<'a>(&self, slot: &'a mut Option<Clusters>) -> Result<&'a mut Clusters, CopyError> {
        if let Some(clusters) = slot {
            return Ok(clusters);
        }
        let source =
            connect_to_source(&self.config.scope.source, Duration::ZERO).map_err(|it| CopyError::at_source(&it))?;
        let target =
            connect_to_target(&self.config.scope.target, Duration::ZERO).map_err(|it| CopyError::at_target(&it))?;
        Ok(slot.insert(Clusters { source, target }))
    }

    /// Repeats a pass that returns its problems.
    fn run_sync_loop(&self, mut pass: impl FnMut(&mut Clusters) -> BTreeSet<String>) {
        let mut clusters = None;
        let mut problems = ProblemLog::default();
        loop {
            thread::sleep(self.config.sync_interval);
            // The thread for the topics reports clusters that are unreachable.
            let current = self.connect(&mut clusters).map(&mut pass).unwrap_or_default();
            problems.report_lasting(current, &self.shared);
        }
    }
}

/// Shows each problem of a repeated pass once, for as long as it lasts.
#[derive(Default)]
struct ProblemLog {
    previous: BTreeSet<String>,
    shown: BTreeSet<String>,
}

impl ProblemLog {
    fn report(&mut self, current: BTreeSet<String>, shared: &SharedState) {
        current.difference(&self.shown).for_each(|problem| shared.log(format!("warning: {problem}")));
        self.shown = current;
    }

    /// Like [`Self::report`], but ignores a problem that the previous pass did not have, such as a leader change.
    fn report_lasting(&mut self, current: BTreeSet<String>, shared: &SharedState) {
        self.report(current.intersection(&self.previous).cloned().collect(), shared);
        self.previous = current;
    }
}

fn spawn(
    name: &str,
    context: &Arc<MirrorContext>,
    work: impl FnOnce(&Arc<MirrorContext>) + Send + 'static,
) -> JoinHandle<()> {
    let context = context.clone();
    thread::Builder::new().name(name.to_owned()).spawn(move || work(&context)).expect("failed to start a thread")
}

fn join(thread: JoinHandle<()>) {
    thread.join().unwrap_or_else(|cause| panic::resume_unwind(cause));
}

/// The ID of a broker of the source, and the number of one of its copiers.
type CopierId = (i32, u32);

/// The assignment that a copier has not taken yet. A copier ends when it has the only reference to its inbox.
type Inbox = Arc<Mutex<Option<Assignment>>>;

fn run_topic_loop(context: &Arc<MirrorContext>) {
    let MirrorContext { config, shared, .. } = &**context;
    let mut clusters = None;
    let mut problems = ProblemLog::default();
    let mut inboxes: BTreeMap<CopierId, Inbox> = BTreeMap::new();
    let mut copiers = Vec::new();
    let mut skipped = BTreeSet::new();
    let mut had_changed = false;
    loop {
        let synced = context
            .connect(&mut clusters)
            .and_then(|it| topics::sync(it, &config.scope.topics, &config.scope.topic_options, shared));
        let has_changed = synced.as_ref().is_ok_and(|sync| sync.has_changed);
        match synced {
            Ok(sync) => {
                problems.report(sync.problems, shared);
                let newly_skipped = sync.skipped.difference(&skipped);
                newly_skipped.for_each(|name| {
                    shared.log(format!("skipping {name}, which was promoted or created in the target"))
                });
                skipped = sync.skipped;
                let assignments = assign(context, sync.topics);
                inboxes.retain(|id, _| assignments.contains_key(id));
                for (id, assignment) in assignments {
                    let inbox = inboxes.entry(id).or_insert_with(|| {
                        let inbox = Inbox::default();
                        let own = inbox.clone();
                        copiers.push(spawn("copier", context, move |context| run_copy_loop(context, &own)));
                        inbox
                    });
                    *inbox.lock().unwrap_or_else(PoisonError::into_inner) = Some(assignment);
                }
            }
            // The copiers continue with what they have.
            Err(error) => {
                let problem = format!("failed to compare the topics: {error}");
                problems.report(problems.shown.iter().chain(slice::from_ref(&problem)).cloned().collect(), shared);
            }
        }
        copiers.extract_if(.., |thread| thread.is_finished()).for_each(join);
        // A topic that this user can create but not describe would otherwise be attempted without pause.
        had_changed = has_changed && !had_changed;
        thread::sleep(if had_changed { NEW_TOPIC_DELAY } else { config.sync_interval });
    }
}

/// Replaces the set of partitions in the shared state, and divides those without an error among the copiers.
fn assign(context: &MirrorContext, topics: BTreeMap<String, MirroredTopic>) -> BTreeMap<CopierId, Assignment> {
    let MirrorConfig { share, copiers_per_broker, .. } = context.config;
    let mut assignments: BTreeMap<CopierId, Assignment> = BTreeMap::new();
    let mut partitions = context.shared.partitions();
    let mut previous = std::mem::take(&mut *partitions);
    for (name, MirroredTopic { ids, leaders, error }) in topics {
        for (index, leader) in leaders {
            let partition = (name.clone(), index);
            if !share.contains(&partition) {
                continue;
            }
            let known = previous.remove(&partition).filter(|progress| progress.ids == ids);
            let mut progress = known.unwrap_or_else(|| PartitionProgress::new(ids));
            if let Some(error) = &error {
                progress.fail(error.clone());
            } else {
                let copier = (leader, share.subdivide(&partition, copiers_per_broker));
                assignments.entry(copier).or_default().insert(partition.clone(), ids);
            }
            partitions.insert(partition, progress);
        }
    }
    assignments
}

fn run_copy_loop(context: &MirrorContext, inbox: &Inbox) {
    let mut clusters = None;
    let mut copier = Copier::new(&context.shared);
    while Arc::strong_count(inbox) > 1 {
        let assignment = inbox.lock().unwrap_or_else(PoisonError::into_inner).take();
        if let Some(assignment) = assignment {
            copier.assign(assignment);
        }
        match context.connect(&mut clusters) {
            Ok(clusters) => {
                context.copied_bytes.fetch_add(copier.run_round(clusters), Ordering::Relaxed);
            }
            Err(error) => {
                copier.fail_all(&error);
                thread::sleep(HEARTBEAT_INTERVAL);
            }
        }
    }
}

/// Needs only the target, so that it learns of a source that is unreachable.
fn run_heartbeat_loop(context: &MirrorContext) {
    let mut client = None;
    let mut problems = ProblemLog::default();
    loop {
        thread::sleep(HEARTBEAT_INTERVAL);
        let report = |((topic, index), progress): (&(String, i32), &PartitionProgress)| {
            let report = MirrorReport {
                topic_id: progress.ids.target,
                partition_index: *index,
                source_end_offset: progress.source.as_ref().map_or(-1, |source| source.end),
                error_message: progress.lasting_failure().map(ToString::to_string),
            };
            ((topic.clone(), *index), report)
        };
        let reports: BTreeMap<_, _> = context.shared.partitions().iter().map(report).collect();
        problems.report(reports.values().filter_map(|report| report.error_message.clone()).collect(), &context.shared);
        client = client.or_else(|| connect_to_target(&context.config.scope.target, Duration::ZERO).ok());
        let Some(client) = &mut client else { continue };
        let results = client.on_leaders(&reports, target::heartbeat);
        // Nothing may be copied to a topic that has been promoted, even before the next pass over the topics.
        context.shared.partitions().retain(|partition, _| results.values.get(partition) != Some(&LeaderState::Fenced));
        // A leader that misses heartbeats shows that itself.
        if results.error.is_some() {
            let _ = client.refresh(Some(&topic_names(reports.keys())));
        }
    }
}

fn describe_late_writes(LateWrites { partitions, error }: LateWrites) -> BTreeSet<String> {
    let describe = |name| format!("{name} is not mirrored, and its last records are only in the source");
    let error = error.map(|error| format!("failed to look for writes to promoted topics: {error}"));
    partitions.into_iter().map(describe).chain(error).collect()
}

/// Deletes the records from the copies that their sources have deleted. Returns the problems.
fn copy_log_starts(clusters: &mut Clusters, shared: &SharedState) -> BTreeSet<String> {
    let partitions = shared.partitions().clone();
    let starts = partitions.iter().filter_map(|(partition, progress)| {
        let (source, copy) = progress.trusted_ranges()?;
        let start = source.start.min(copy.end);
        (start > copy.start).then(|| (partition.clone(), start))
    });
    let (starts, error) = delete_records(&mut clusters.target, &starts.collect());
    for (partition, start) in starts {
        shared.update(&partition, partitions[&partition].ids, |it| {
            it.copy = it.copy.as_ref().map(|copy| start..copy.end)
        });
    }
    error.map(|error| format!("failed to delete records from the target: {error}")).into_iter().collect()
}

fn delete_records(target: &mut ClusterClient, starts: &PartitionOffsets) -> (PartitionOffsets, Option<ClientError>) {
    if starts.is_empty() {
        return (PartitionOffsets::new(), None);
    }
    let refreshed = target.refresh(Some(&topic_names(starts.keys())));
    let results = target.delete_records(starts);
    (results.values, results.error.or(refreshed.err()))
}
