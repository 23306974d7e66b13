//! Ends the mirroring of topics, and makes them writable.
//!
//! A promotion first waits until nothing is missing. It then sets `mirror.state=promoting`, which fences every mirror,
//! aborts the open transactions, and removes the mirror's configs. An interrupted promotion can be run again.

use std::collections::{BTreeMap, BTreeSet};
use std::thread;
use std::time::{Duration, Instant};

use sakia_client::{
    Bootstrap, Client, ClientError, ClusterClient, Isolation, PartitionOffsets, PartitionResponses, TopicPartition,
    partition_name, transactions,
};
use sakia_config::{MIRROR_SOURCE, MIRROR_STATE, MirrorState};
use sakia_protocol::list_offsets::LATEST;
use sakia_protocol::messages::mirror_heartbeat::MirrorReport;

use crate::check::{check_promotion, check_protected};
use crate::offsets::{CopiedGroups, OffsetSync};
use crate::position::{CopyError, Position, locate};
use crate::retention::{is_loss_by_default, protective_configs};
use crate::target::{
    LeaderState, TargetTopic, TargetTopics, describe_topics, partitions_of, retry_unless, selected_topics,
    source_identity,
};
use crate::topics::{CLEANUP_POLICY, ClusterConfigs, Configs};
use crate::{Clusters, Finding, MirrorError, NamePattern, RETRY_TIMEOUT, TopicSelection, fence, target};

/// How long the source must have received no records, as a sign that its producers have stopped.
const QUIET_PERIOD: Duration = Duration::from_secs(2);

const POLL_INTERVAL: Duration = Duration::from_millis(500);

/// What keeps the copies from being complete.
#[derive(Default, Debug)]
pub struct Readiness {
    /// One line for each partition or topic that lacks something.
    pub missing: BTreeSet<String>,
    /// The number of offsets that remain to be copied.
    pub lag: u64,
    /// The selected topics of the source that had no copy when the promotion began.
    pub left_out: BTreeSet<String>,
    /// The selected topics of the source that the target has without mirroring them.
    pub unmirrored: BTreeSet<String>,
    /// The lines of `missing` that waiting cannot resolve, such as those for a truncated or deleted source.
    permanent: BTreeSet<String>,
    /// The partitions whose copies are the same logs as their sources.
    positions: BTreeMap<TopicPartition, Position>,
}

impl Readiness {
    fn add_permanent(&mut self, line: String) {
        self.missing.insert(line.clone());
        self.permanent.insert(line);
    }

    fn source_ends(&self) -> Vec<i64> {
        self.positions.values().map(|position| position.source.end).collect()
    }
}

/// The promotion of some topics.
pub struct Promotion {
    target: Bootstrap,
    /// The options with which the commands in findings select the target.
    target_options: Vec<String>,
    client: ClusterClient,
    selection: TopicSelection,
    topics: TargetTopics,
    /// The clients for the steps that involve the source, from [`Self::connect`] on.
    clusters: Option<Clusters>,
    /// The topics that this promotion has fenced in the source.
    source_fences: BTreeSet<String>,
    /// The topics that a forced promotion protects from the target's defaults, as found at any of its steps.
    protected: BTreeSet<String>,
}

impl Promotion {
    /// Finds the selected topics that are mirrored or being promoted. It changes nothing.
    ///
    /// # Errors
    /// Fails if the target is unreachable, or does not have a topic that was selected by name.
    pub fn new(
        target: &Bootstrap,
        target_options: Vec<String>,
        selection: TopicSelection,
    ) -> Result<Self, MirrorError> {
        let mut client = target::connect_checked(target, RETRY_TIMEOUT)?;
        let topics = target::mirrored_topics(&mut client, &selection)?;
        Ok(Self {
            target: target.clone(),
            target_options,
            client,
            selection,
            topics,
            clusters: None,
            source_fences: BTreeSet::new(),
            protected: BTreeSet::new(),
        })
    }

    pub fn topics(&self) -> Vec<String> {
        self.topics.keys().cloned().collect()
    }

    /// Connects to the source. Without it, nothing is compared and no offsets are copied.
    ///
    /// # Errors
    /// Fails if the source or the target cannot be connected to. The promotion is then unchanged.
    pub fn connect(&mut self, source: &Bootstrap) -> Result<(), MirrorError> {
        self.clusters = Some(Clusters::connect(source, &self.target, RETRY_TIMEOUT)?);
        Ok(())
    }

    /// Returns the differences between the clusters that would lose records, widen access or lock clients out.
    ///
    /// A promotion that `is_forced` goes ahead with topics that the source no longer has, and with those that a default
    /// of the target would shorten. The configs with which [`Self::finish`] will keep their records are added, unless
    /// that finding is `accepted`.
    pub fn risks(&mut self, is_forced: bool, accepted: &[String]) -> Vec<Finding> {
        let topics = self.topics();
        let mut findings = self
            .clusters
            .as_mut()
            .map_or_else(Vec::new, |clusters| check_promotion(clusters, topics, &self.target_options));
        if is_forced {
            let topics = self.topics_without_source();
            self.protected.extend(topics);
            let losses =
                findings.iter().filter(|finding| is_loss_by_default(finding) && !accepted.contains(&finding.id));
            self.protected.extend(losses.flat_map(|finding| finding.items.clone()));
            findings.splice(..0, check_protected(&mut self.client, &self.protected, &self.target_options));
        }
        findings
    }

    /// Returns the topics that the source has deleted or recreated, or whose configs it does not describe.
    fn topics_without_source(&mut self) -> Vec<String> {
        let Some(Clusters { source, .. }) = &mut self.clusters else { return self.topics() };
        let Ok(metadata) = source.refresh(None) else { return self.topics() };
        let sources = selected_topics(&metadata, &self.selection);
        let names = Vec::from_iter(self.topics.keys().map(String::as_str));
        let Ok(configs) = ClusterConfigs::describe(source, &names, &[CLEANUP_POLICY]) else { return self.topics() };
        let is_lost = |name: &str, copy: &TargetTopic| {
            configs.of(name).is_none()
                || sources.get(name).is_none_or(|source| source_identity(&metadata, source) != copy.source)
        };
        self.topics.iter().filter(|(name, copy)| is_lost(name, copy)).map(|(name, _)| name.clone()).collect()
    }

    /// Denies all writes to the topics in the source.
    ///
    /// # Errors
    /// Fails if the source has no authorizer, or does not let this user change its ACLs. Some topics may be fenced.
    pub fn fence_source(&mut self) -> Result<(), MirrorError> {
        let topics = self.topics();
        let Some(Clusters { source, .. }) = &mut self.clusters else { return Ok(()) };
        self.source_fences = fence::unfenced_topics(source, topics)?;
        Ok(fence::create(source, &self.source_fences).map_err(|error| CopyError::at_source(&error))?)
    }

    /// Undoes [`Self::fence_source`], except for the topics whose promotion an earlier attempt has begun.
    ///
    /// # Errors
    /// Fails if the source does not delete the ACLs.
    pub fn unfence_source(&mut self) -> Result<(), MirrorError> {
        let Some(Clusters { source, .. }) = &mut self.clusters else { return Ok(()) };
        self.source_fences.retain(|name| self.topics[name].state == MirrorState::Mirroring);
        Ok(fence::delete(source, &self.source_fences).map_err(|error| CopyError::at_source(&error))?)
    }

    /// Waits until the copies are complete and the source is quiet, or until `timeout`. It changes nothing.
    ///
    /// The wait ends as soon as a copy can never be complete. A promotion that `is_forced` goes ahead in that case, so
    /// it still waits for the other records.
    pub fn wait_until_copied(
        &mut self,
        timeout: Duration,
        is_forced: bool,
        mut on_progress: impl FnMut(&Readiness),
    ) -> Readiness {
        if self.clusters.is_none() {
            return Readiness::default();
        }
        let mut last_change = (Vec::new(), Instant::now());
        let mut deadline = None;
        loop {
            let checked_at = Instant::now();
            let mut readiness = self.check(&[MirrorState::Mirroring]);
            if last_change.0 != readiness.source_ends() {
                last_change = (readiness.source_ends(), Instant::now());
            }
            let is_quiet = checked_at >= last_change.1 + QUIET_PERIOD;
            let is_caught_up = readiness.missing == readiness.permanent;
            if (is_quiet && is_caught_up) || (!is_forced && !readiness.permanent.is_empty()) {
                return readiness;
            }
            // The time counts from the end of the first check, which can be slow.
            if checked_at >= *deadline.get_or_insert(Instant::now() + timeout.max(2 * QUIET_PERIOD)) {
                readiness.missing.extend((!is_quiet).then(|| "the source is still receiving records".to_owned()));
                return readiness;
            }
            on_progress(&readiness);
            // Producers are waiting, so the last check begins as soon as the quiet period ends.
            let until_quiet = (last_change.1 + QUIET_PERIOD).saturating_duration_since(Instant::now());
            thread::sleep(if is_caught_up { until_quiet } else { POLL_INTERVAL });
        }
    }

    /// Compares the topics that were found in one of these states with their sources.
    fn check(&mut self, states: &[MirrorState]) -> Readiness {
        let mut readiness = Readiness::default();
        if let Err(error) = self.add_missing(states, &mut readiness) {
            readiness.missing.insert(error.to_string());
        }
        readiness
    }

    fn add_missing(&mut self, states: &[MirrorState], readiness: &mut Readiness) -> Result<(), CopyError> {
        let Some(clusters) = &mut self.clusters else { return Ok(()) };
        let targets = describe_topics(&mut clusters.target, &self.selection).map_err(|it| CopyError::at_target(&it))?;
        // The mirror may have added partitions.
        for (name, current) in &targets {
            if let Some(topic) = self.topics.get_mut(name).filter(|topic| topic.id == current.id) {
                topic.partition_count = current.partition_count;
            }
        }
        let metadata = clusters.source.refresh(None).map_err(|error| CopyError::at_source(&error))?;
        let sources = selected_topics(&metadata, &self.selection);
        let others = sources.keys().filter(|name| !self.topics.contains_key(**name)).map(|name| (*name).to_owned());
        (readiness.unmirrored, readiness.left_out) =
            others.partition(|name| targets.get(name).is_some_and(|topic| topic.state == MirrorState::None));
        if self.selection.pattern.is_some() {
            for name in readiness.left_out.clone() {
                readiness.add_permanent(format!("{name} matches, but has no copy"));
            }
        }
        let mut partitions = BTreeSet::new();
        for (name, copy) in self.topics.iter().filter(|(_, topic)| states.contains(&topic.state)) {
            let Some(source) = sources.get(name.as_str()).filter(|it| source_identity(&metadata, it) == copy.source)
            else {
                readiness.add_permanent(explain_missing_source(name, &copy.source, metadata.cluster_id.as_deref()));
                continue;
            };
            let count = source.partitions.len();
            if count > copy.partition_count {
                readiness.missing.insert(format!("{name} has only {} of {count} partitions", copy.partition_count));
            }
            partitions.extend(partitions_of([(name, copy)]).into_iter().take(count));
        }
        // This comes before the comparison, which then sees the markers of every commit that has completed.
        readiness.missing.extend(unfinished_commits(&mut clusters.source, &partitions));
        for (partition, position) in locate(clusters, &partitions) {
            match position {
                Ok(position) => {
                    let Position { source, copy, .. } = &position;
                    if copy.end < source.end {
                        readiness.lag += (source.end - copy.end.max(source.start)).unsigned_abs();
                        let name = partition_name(&partition);
                        readiness.missing.insert(format!("{name} lacks offsets {} to {}", copy.end, source.end - 1));
                    }
                    if copy.start > source.start {
                        let name = partition_name(&partition);
                        let offsets = format!("{} to {}", source.start, copy.start - 1);
                        readiness.add_permanent(format!("the target has deleted offsets {offsets} of {name}"));
                    }
                    readiness.positions.insert(partition, position);
                }
                // An earlier attempt may have appended markers that the source does not have.
                Err(CopyError::Diverged(_)) if self.topics[&partition.0].state == MirrorState::Promoting => {}
                Err(error @ CopyError::Diverged(_)) => readiness.add_permanent(error.to_string()),
                Err(error) => {
                    readiness.missing.insert(error.to_string());
                }
            }
        }
        Ok(())
    }

    /// Copies the log start offsets and the committed offsets for the last time.
    ///
    /// # Errors
    /// Fails if any of them cannot be copied. The topics are still being mirrored then.
    pub fn copy_offsets(&mut self, readiness: &Readiness, groups: &NamePattern) -> Result<CopiedGroups, MirrorError> {
        let Some(clusters) = &mut self.clusters else { return Ok(CopiedGroups::default()) };
        let positions = || readiness.positions.iter();
        let ends: PartitionOffsets = positions().map(|(partition, it)| (partition.clone(), it.copy.end)).collect();
        let mut copied = OffsetSync::for_promotion().run(clusters, groups, &ends);
        let behind = positions().filter(|(_, it)| it.source.start > it.copy.start);
        let starts = behind.map(|(partition, it)| (partition.clone(), it.source.start.min(it.copy.end))).collect();
        clusters.target.delete_records(&starts).complete()?;
        match copied.problems.pop_first() {
            Some(problem) => Err(MirrorError::Failed(problem)),
            None => Ok(copied),
        }
    }

    /// Fences the mirrors, and returns what the source has received since it was last checked.
    ///
    /// # Errors
    /// Fails if the state of a topic cannot be changed, or if a leader has not confirmed the fence by the retry
    /// timeout. Some topics may then already be fenced.
    pub fn fence(&mut self) -> Result<BTreeSet<String>, MirrorError> {
        let promoting = BTreeMap::from([(MIRROR_STATE.to_owned(), Some(MirrorState::Promoting.name().to_owned()))]);
        let mirrored = self.topics.iter().filter(|(_, topic)| topic.state == MirrorState::Mirroring);
        let names = Vec::from_iter(mirrored.map(|(name, _)| name.as_str()));
        self.client.with_retries(|it| it.on_any_broker(|client| client.alter_topic_configs(&names, &promoting)))?;
        let report = |partition: TopicPartition| {
            let report = MirrorReport {
                topic_id: self.topics[&partition.0].id,
                partition_index: partition.1,
                ..Default::default()
            };
            (partition, report)
        };
        let reports = partitions_of(&self.topics).into_iter().map(report).collect();
        let fenced = self.client.on_leaders(&reports, |client, reports| {
            let responses = target::heartbeat(client, reports)?.into_iter().map(|(partition, state)| {
                let fenced = state.and_then(|state| {
                    retry_unless(state == LeaderState::Fenced, &partition, "the leader still accepts mirrored batches")
                });
                (partition, fenced)
            });
            Ok(responses.collect())
        });
        fenced.complete()?;
        Ok(self.check(&[MirrorState::Mirroring, MirrorState::Promoting]).missing)
    }

    /// Aborts the open transactions, and makes the topics writable. Returns the number of markers that it has written.
    ///
    /// # Errors
    /// Fails if the target cannot describe the topics, abort a transaction or change a topic's config. Some topics may
    /// then be writable already, but only if all open transactions have been aborted.
    pub fn finish(mut self) -> Result<usize, MirrorError> {
        // If another promotion has finished meanwhile, the open transactions belong to the topic's new producers.
        let current = self.client.with_retries(|client| describe_topics(client, &self.selection))?;
        self.topics.retain(|name, topic| {
            current.get(name).is_none_or(|current| current.id == topic.id && current.state != MirrorState::None)
        });
        let queries = partitions_of(&self.topics).into_iter().map(|partition| (partition, ())).collect();
        let aborted = self.client.on_leaders(&queries, abort_transactions).complete()?.into_values().sum();
        let mut protective = protective_configs(&mut self.client, &self.protected)?;
        let mut topics_by_configs: BTreeMap<Configs, Vec<&str>> = BTreeMap::new();
        for name in self.topics.keys() {
            topics_by_configs.entry(protective.remove(name).unwrap_or_default()).or_default().push(name);
        }
        // Retention begins when the mirror's configs are removed, so the same change must protect the records.
        for (configs, names) in topics_by_configs {
            let removals = [MIRROR_STATE, MIRROR_SOURCE].map(|key| (key.to_owned(), None));
            let changes = configs.into_iter().map(|(key, value)| (key, Some(value))).chain(removals).collect();
            self.client.with_retries(|it| it.on_any_broker(|client| client.alter_topic_configs(&names, &changes)))?;
        }
        Ok(aborted)
    }
}

/// Says why the source's metadata lacks the topic that has this value of `mirror.source`.
fn explain_missing_source(topic: &str, identity: &str, cluster_id: Option<&str>) -> String {
    let expected = identity.rsplit_once('/').map_or(identity, |(cluster_id, _)| cluster_id);
    match cluster_id.unwrap_or_default() {
        actual if actual == expected => {
            format!("the source has deleted or recreated {topic}, or this user may not describe it")
        }
        actual => format!("{topic} was copied from the cluster {expected}, but the source is {actual}"),
    }
}

/// Returns a line for each partition that has an open transaction which is, or may be, already committed.
///
/// A coordinator acknowledges a commit before it writes the markers, so such a transaction must not be aborted.
fn unfinished_commits(source: &mut ClusterClient, partitions: &BTreeSet<TopicPartition>) -> Vec<String> {
    let stable = source.list_offsets(partitions, LATEST, Isolation::ReadCommitted).values;
    let ends = source.list_offsets(stable.keys(), LATEST, Isolation::ReadUncommitted).values;
    let is_stable = |partition: &TopicPartition| ends.get(partition).is_some_and(|end| stable[partition] == *end);
    if partitions.iter().all(is_stable) {
        return Vec::new();
    }
    let results = match source.on_each_broker(|_, client| committing_partitions(client)) {
        Ok(results) => results.into_values().collect(),
        Err(error) => vec![Err(error)],
    };
    let mut lines = Vec::new();
    for result in results {
        match result {
            Ok(committing) => {
                let open =
                    committing.iter().filter(|partition| partitions.contains(partition) && !is_stable(partition));
                lines.extend(
                    open.map(partition_name).map(|name| {
                        format!("the source has not written the marker of a committed transaction to {name}")
                    }),
                );
            }
            Err(error) => lines.push(format!("open transactions may be committed: {}", CopyError::at_source(&error))),
        }
    }
    lines
}

/// Returns the partitions to which the connected coordinator still has to write a commit marker. This fails before
/// Kafka 3.0, where a promotion therefore waits for all open transactions.
fn committing_partitions(client: &mut Client) -> Result<Vec<TopicPartition>, ClientError> {
    const PREPARE_COMMIT: &str = "PrepareCommit";
    let listed = transactions::list(client, &[PREPARE_COMMIT])?;
    let mut partitions = Vec::new();
    for transaction in listed {
        if transaction.transaction_state == PREPARE_COMMIT {
            for topic in transaction.topics {
                partitions.extend(topic.partitions.into_iter().map(|index| (topic.topic.clone(), index)));
            }
        }
    }
    Ok(partitions)
}

/// Returns the number of markers for each partition, which the connected broker must lead.
fn abort_transactions(
    client: &mut Client,
    queries: &[(&TopicPartition, &())],
) -> Result<PartitionResponses<usize>, ClientError> {
    let partitions = || queries.iter().map(|(partition, ())| *partition);
    let mut results = PartitionResponses::new();
    for (partition, open) in transactions::open_in(client, partitions())? {
        let aborted = open.and_then(|open| {
            if !open.is_empty() {
                transactions::write_abort_markers(client, &partition, &open)?;
            }
            Ok(open.len())
        });
        match aborted {
            Err(error) if error.is_connection_failure() => return Err(error),
            aborted => results.insert(partition, aborted),
        };
    }
    // An earlier marker, of the source or of an attempt that timed out, could still be lost with this leader.
    // The last stable offset passes a transaction only once its marker is committed.
    let stable = client.partition_offsets(partitions(), LATEST, Isolation::ReadCommitted)?;
    let leaders = target::describe_leaders(client, queries)?;
    let confirm = |(partition, aborted): (TopicPartition, Result<usize, ClientError>)| {
        let end = leaders.get(&partition).and_then(|leader| Some(leader.as_ref().ok()?.log_end_offset));
        let is_committed = matches!(stable.get(&partition), Some(Ok(stable)) if end == Some(*stable));
        let confirmed = retry_unless(is_committed, &partition, target::END_NOT_COMMITTED);
        (partition, aborted.and_then(|markers| confirmed.map(|()| markers)))
    };
    Ok(results.into_iter().map(confirm).collect())
}
