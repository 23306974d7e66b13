//! Commits the changes of one admin request in few log entries.
//!
//! An entry is small enough that applying it delays neither Raft nor the shards of a broker.

use std::collections::BTreeMap;

use sakia_io::maybe_yield;

use super::ApiError;
use crate::command::TopicBatch;
use crate::{Command, Controller};

/// A batch takes no further request entry once it has this many, or has reached one of the next two limits.
const BATCH_ENTRIES_MAX: usize = 250;
/// Counts all partitions of the affected topics, because brokers revisit each of them.
const BATCH_PARTITIONS_SOFT_MAX: usize = 2_500;
const BATCH_CONFIG_BYTES_SOFT_MAX: usize = 256 << 10;

/// Calls `plan` for each entry of a request, commits the commands that it returns, and passes the outcomes to `finish`
/// in request order. An entry without a command succeeds as it is.
///
/// The entries must concern distinct resources, because `plan` may not see the changes of earlier ones.
pub(super) async fn commit_in_batches<Entry, Plan>(
    controller: &Controller,
    entries: Vec<Entry>,
    mut plan: impl FnMut(&Entry) -> Result<(Option<Command>, Plan), ApiError>,
    mut finish: impl FnMut(Entry, Result<Plan, ApiError>),
) {
    let mut entries = entries.into_iter();
    while entries.len() > 0 {
        commit_next_batch(controller, &mut entries, &mut plan, &mut finish).await;
    }
}

/// Like [`commit_in_batches`], but takes only as many entries as fit into one batch.
pub(super) async fn commit_next_batch<Entry, Plan>(
    controller: &Controller,
    entries: &mut impl Iterator<Item = Entry>,
    plan: &mut impl FnMut(&Entry) -> Result<(Option<Command>, Plan), ApiError>,
    finish: &mut impl FnMut(Entry, Result<Plan, ApiError>),
) {
    let mut batch = PendingBatch::default();
    let mut planned = Vec::new();
    while planned.len() < BATCH_ENTRIES_MAX
        && !batch.is_full()
        && let Some(entry) = entries.next()
    {
        maybe_yield().await;
        let outcome = plan(&entry).map(|(command, plan)| {
            if let Some(command) = command {
                batch.push(controller, planned.len(), command);
            }
            plan
        });
        planned.push((entry, outcome));
    }
    let mut errors = batch.commit(controller).await;
    for (position, (entry, outcome)) in planned.into_iter().enumerate() {
        maybe_yield().await;
        finish(entry, errors.remove(&position).map_or(outcome, Err));
    }
}

/// Commands that have not been proposed yet, each with the position of its request entry.
#[derive(Default)]
struct PendingBatch {
    topics: Vec<(usize, Command)>,
    /// A command for anything but a topic. It needs a log entry of its own, and ends the batch.
    other: Option<(usize, Command)>,
    partitions: usize,
    config_bytes: usize,
}

impl PendingBatch {
    fn is_full(&self) -> bool {
        self.other.is_some()
            || self.partitions >= BATCH_PARTITIONS_SOFT_MAX
            || self.config_bytes >= BATCH_CONFIG_BYTES_SOFT_MAX
    }

    fn push(&mut self, controller: &Controller, position: usize, command: Command) {
        let Some(topic_id) = command.topic_id() else {
            self.other = Some((position, command));
            return;
        };
        let existing = controller.image().topic(&topic_id).map_or(0, |topic| topic.partitions.len());
        self.partitions += existing + command.new_partition_count();
        let config_bytes: usize = match &command {
            Command::CreateTopic(topic) => topic.configs.iter().map(|(name, value)| name.len() + value.len()).sum(),
            Command::SetConfigs(set) => set.changes.iter().map(|change| change.name.len() + change.value.len()).sum(),
            _ => 0,
        };
        self.config_bytes += config_bytes;
        self.topics.push((position, command));
    }

    /// Returns the errors by position.
    async fn commit(self, controller: &Controller) -> BTreeMap<usize, ApiError> {
        let mut errors = BTreeMap::new();
        if !self.topics.is_empty() {
            let (positions, commands): (Vec<usize>, _) = self.topics.into_iter().unzip();
            match controller.propose(TopicBatch { commands }).await {
                Ok(committed) => {
                    errors
                        .extend(committed.rejected.into_iter().map(|(index, error)| (positions[index], error.into())));
                }
                Err(error) => errors.extend(positions.into_iter().map(|position| (position, error.clone().into()))),
            }
        }
        if let Some((position, command)) = self.other
            && let Err(error) = controller.propose(command).await
        {
            errors.insert(position, error.into());
        }
        errors
    }
}
