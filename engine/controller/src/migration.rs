//! Migrates a metadata log that an *early build* of level 1 has written (docs/design/formats.md).
//!
//! Early builds encode commands as this one does, but start no leader epoch when a relay changes. Under the current
//! rules, the later commands of such a leader look stale, so a replay would drop changes of ISRs and leaders. A log does
//! not name its rules. [`EarlyReplay`] therefore keeps a second image under the early rules, up to the first activation
//! by a build that has this module, and then chooses between the two. The choice depends only on the log, so all
//! controllers agree.
//!
//! This module performs no I/O.

use std::collections::BTreeSet;
use std::sync::Arc;

use sakia_metadata::event::{Event, PartitionChanged};
use sakia_metadata::image::{ConfigResource, Configs, Image, PartitionImage, WalAck};
use sakia_protocol::ids::{ControllerEpoch, LeaderEpoch, MetadataIndex, Offset, PartitionEpoch};

use crate::apply::{Decision, check_controller_epoch, decide_without_relays};
use crate::command::{Command, ConfigChange, ConfigOperation, Proposal, SetConfigs};
use crate::error::CommandError;

/// The controller epoch in the proposal of an activation, which no build evaluates. Builds without this module write
/// their real epoch there, so this value marks the end of the entries that may follow the early rules.
pub(crate) const ACTIVATION: ControllerEpoch = ControllerEpoch::new(i32::MAX);

/// Like [`ACTIVATION`], from a controller whose snapshot shows that an early build wrote the preceding entries.
const ACTIVATION_AFTER_EARLY_LOG: ControllerEpoch = ControllerEpoch::new(i32::MAX - 1);

/// The image that the entries so far yield under the early rules.
pub(crate) struct EarlyReplay {
    image: Image,
    evidence: Evidence,
}

/// What suggests that an early build wrote the log.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
enum Evidence {
    None,
    /// The current rules reject something that the early ones accept. In a current log, that is a request which a new
    /// leader epoch has overtaken. Its retry then carries that epoch, and refutes the early rules.
    StaleCommand,
    /// A snapshot has the early layout, which no current build writes.
    Snapshot,
}

/// The state of an [`EarlyReplay`] after a command.
pub(crate) enum ReplayStep {
    Undecided(Box<EarlyReplay>),
    /// The image under the current rules is right.
    Current,
    /// This image replaces the one under the current rules.
    Migrated(Arc<Image>),
}

impl EarlyReplay {
    /// Begins at the start of a log.
    pub(crate) fn from_start() -> Box<Self> {
        Box::new(Self { image: Image::default(), evidence: Evidence::None })
    }

    /// Begins at the image of a snapshot, if `encoded` is its early layout.
    pub(crate) fn from_snapshot(image: &Image, encoded: &[u8]) -> Option<Box<Self>> {
        // Equal images have identical encodings in the same layout.
        (image.encode() != encoded).then(|| Box::new(Self { image: image.clone(), evidence: Evidence::Snapshot }))
    }

    /// Returns the controller epoch with which this controller proposes its activation.
    pub(crate) fn activation_epoch(&self) -> ControllerEpoch {
        if self.evidence == Evidence::Snapshot { ACTIVATION_AFTER_EARLY_LOG } else { ACTIVATION }
    }

    /// Applies a proposal, for which the current rules have yielded `result` and then the image `current`.
    pub(crate) fn apply(
        mut self: Box<Self>,
        index: MetadataIndex,
        proposal: &Proposal,
        result: &Result<Decision, CommandError>,
        current: &Image,
    ) -> ReplayStep {
        let early = check_controller_epoch(&self.image, proposal)
            .and_then(|()| decide_without_relays(&self.image, index, &proposal.command));
        if let (Ok(early), Ok(decision)) = (&early, result) {
            let rejected: BTreeSet<usize> = decision.rejected.iter().map(|(item, _)| *item).collect();
            // An item gets this error for an epoch that does not exist yet, which no leader can have seen.
            let is_refutation = |(item, error): &(usize, CommandError)| {
                *error == CommandError::NotController && !rejected.contains(item)
            };
            if self.evidence < Evidence::Snapshot && early.rejected.iter().any(is_refutation) {
                return ReplayStep::Current;
            }
            if early.rejected.len() < rejected.len() {
                self.evidence = self.evidence.max(Evidence::StaleCommand);
            }
        }
        for event in early.iter().flat_map(|decision| &decision.events) {
            self.image.apply(index, event);
        }
        match (&proposal.command, proposal.controller_epoch) {
            (Command::ActivateController(_), ACTIVATION_AFTER_EARLY_LOG) => self.evidence = Evidence::Snapshot,
            (Command::ActivateController(_), ACTIVATION) => {}
            _ => return ReplayStep::Undecided(self),
        }
        if self.would_replace(current) {
            ReplayStep::Migrated(self.finish(index, current))
        } else {
            ReplayStep::Current
        }
    }

    /// Returns whether the entries so far call for the early rules, so that `current` must not go into a snapshot.
    pub(crate) fn would_replace(&self, current: &Image) -> bool {
        match self.evidence {
            Evidence::None => false,
            Evidence::StaleCommand => {
                let early = || self.image.partitions().map(|(_, partition)| partition);
                let current = || current.partitions().map(|(_, partition)| partition);
                // Brokers have seen the early epochs, even if the rejected commands have cancelled each other out.
                let is_ahead = |(early, current): (&PartitionImage, &PartitionImage)| {
                    early.leader_epoch > current.leader_epoch || early.partition_epoch > current.partition_epoch
                };
                early().map(without_relay_effects).ne(current().map(without_relay_effects))
                    || early().zip(current()).any(is_ahead)
            }
            Evidence::Snapshot => true,
        }
    }

    fn finish(self, index: MetadataIndex, current: &Image) -> Arc<Image> {
        let mut image = self.image.clone();
        for (key, early) in self.image.partitions() {
            let mut partition = early.clone();
            // The order now chooses the relays. It must not depend on the snapshot at which a controller has begun.
            partition.isr.sort_by_key(|member| member.broker);
            if self.evidence == Evidence::StaleCommand
                && let Some(other) = current.partition(&key)
            {
                // A current log may have ended just before the retry, and brokers must never see an epoch fall.
                partition.leader_epoch = early.leader_epoch.max(other.leader_epoch);
                partition.partition_epoch = early.partition_epoch.max(other.partition_epoch);
            }
            image.apply(index, &Event::PartitionChanged(PartitionChanged { key, partition }));
        }
        image.voters.clone_from(&current.voters);
        Arc::new(image)
    }
}

/// Clears the fields in which the two sets of rules differ even if they accept the same commands.
fn without_relay_effects(partition: &PartitionImage) -> PartitionImage {
    let mut partition =
        PartitionImage { leader_epoch: LeaderEpoch::ZERO, partition_epoch: PartitionEpoch::ZERO, ..partition.clone() };
    partition.isr.sort_by_key(|member| member.broker);
    if partition.wal_ack == WalAck::Replica {
        partition.wal_epochs.clear();
        partition.log_start = Offset::ZERO;
    }
    partition
}

/// The prefixes of the keys in which early builds stored one price each. `<prefix>overrides` now lists them all.
const PRICE_PREFIXES: [&str; 2] = ["remote.wal.price.", "remote.log.price."];
const PRICE_ITEMS: [&str; 6] =
    ["puts.1000", "gets.1000", "written.gib", "read.gib", "storage.gib.month", "cross.zone.gib"];

/// Returns the commands that convert the dynamic configs of early builds, which must be proposed in this order.
pub(crate) fn convert_configs(image: &Image) -> Vec<SetConfigs> {
    let defaults = image.configs.get(&ConfigResource::Cluster);
    // The cluster's defaults come last, because the commands for brokers are derived from them.
    let resources = image.configs.iter().rev().filter(|(resource, _)| !matches!(resource, ConfigResource::Group(_)));
    let commands = resources.map(|(resource, configs)| SetConfigs {
        resource: resource.clone(),
        changes: PRICE_PREFIXES.iter().flat_map(|prefix| convert_prices(prefix, configs, defaults)).collect(),
    });
    commands.filter(|command| !command.changes.is_empty()).collect()
}

fn convert_prices(prefix: &str, configs: &Configs, defaults: Option<&Configs>) -> Vec<ConfigChange> {
    let key = |item: &str| format!("{prefix}{item}");
    let price = |configs: &Configs, item: &str| configs.get(&key(item)).map(|dollars| dollars.trim().to_owned());
    let early_keys = PRICE_ITEMS.into_iter().chain(["source"]).map(key).filter(|name| configs.contains_key(name));
    let delete = |name| ConfigChange { name, operation: ConfigOperation::Delete, value: String::new() };
    let mut changes: Vec<ConfigChange> = early_keys.map(delete).collect();
    if PRICE_ITEMS.iter().any(|item| price(configs, item).is_some()) && !configs.contains_key(&key("overrides")) {
        // A broker's list hides that of the cluster, so it has to repeat the prices that the broker has inherited.
        let pair = |item: &&str| {
            let dollars = price(configs, item).or_else(|| price(defaults?, item))?;
            (!dollars.is_empty()).then(|| format!("{item}:{dollars}"))
        };
        let value = PRICE_ITEMS.iter().filter_map(pair).collect::<Vec<_>>().join(",");
        changes.push(ConfigChange { name: key("overrides"), operation: ConfigOperation::Set, value });
    }
    changes
}
