//! Evaluates the commands for many topics in one log entry.
//!
//! Every command is evaluated against the image before the entry, which therefore need not be copied. Commands for
//! distinct topics depend on each other only through their names and the limit on partitions, which are checked here.

use std::collections::BTreeSet;

use sakia_metadata::cluster_limit::ClusterLimit;
use sakia_metadata::event::Event;
use sakia_metadata::image::{Image, metric_name};
use sakia_protocol::ids::{MetadataIndex, TopicId};

use super::topics::NAME_COLLISION;
use super::{Decision, check_limit, evaluate};
use crate::command::{Command, TopicBatch};
use crate::error::CommandError;

pub(super) fn decide(image: &Image, index: MetadataIndex, batch: &TopicBatch) -> Decision {
    let mut accepted = AcceptedCommands::default();
    let mut decision = Decision::default();
    for (position, command) in batch.commands.iter().enumerate() {
        match accepted.add(image, index, command) {
            Ok(events) => decision.events.extend(events),
            Err(error) => decision.rejected.push((position, error)),
        }
    }
    decision
}

/// What the earlier commands of a batch have claimed.
#[derive(Default)]
struct AcceptedCommands {
    topics: BTreeSet<TopicId>,
    new_metric_names: BTreeSet<String>,
    new_partitions: usize,
}

impl AcceptedCommands {
    fn add(&mut self, image: &Image, index: MetadataIndex, command: &Command) -> Result<Vec<Event>, CommandError> {
        let Some(topic_id) = command.topic_id().filter(|topic_id| !self.topics.contains(topic_id)) else {
            return Err(CommandError::InvalidRequest { reason: "the commands of a batch must name distinct topics" });
        };
        let events = evaluate(image, index, command)?.events;
        let new_partitions = self.new_partitions + command.new_partition_count();
        if new_partitions > self.new_partitions {
            check_limit(image, ClusterLimit::Partitions, image.partition_count() + new_partitions)?;
        }
        if let Command::CreateTopic(topic) = command
            && !self.new_metric_names.insert(metric_name(&topic.name))
        {
            return Err(NAME_COLLISION);
        }
        self.topics.insert(topic_id);
        self.new_partitions = new_partitions;
        Ok(events)
    }
}
