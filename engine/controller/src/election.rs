//! Partition leader election and ISR maintenance, following Kafka's rules with eligible leader replicas (KIP-966).
//!
//! `apply` reports what happened to a partition, and this module computes the partition's next state. The behaviour
//! matches Kafka's `PartitionChangeBuilder`. This module performs no I/O.
//!
//! # Invariants
//! - The leader is an ISR member, and is an active broker when it is elected.
//! - The leader epoch increases with every change of leader, and the partition epoch with every change.
//! - The ISR and the ELR are disjoint.

use std::collections::BTreeMap;

use sakia_metadata::image::{
    BrokerImage, Image, IsrMember, LeaderRecovery, PartitionImage, Run, Standing, TopicImage, WalAck,
};
use sakia_protocol::ids::{BrokerEpoch, BrokerId, Offset};
use sakia_protocol::planted::{Planted, is_planted};

const MIN_INSYNC: &str = "min.insync.replicas";
const UNCLEAN: &str = "unclean.leader.election.enable";

/// A view of the brokers that includes the change made by the entry being applied.
#[derive(Clone)]
pub(crate) struct Brokers<'a> {
    image: &'a BTreeMap<BrokerId, BrokerImage>,
    changed: Option<(BrokerId, Option<(BrokerEpoch, Standing)>)>,
}

impl<'a> Brokers<'a> {
    pub(crate) const fn now(image: &'a Image) -> Self {
        Self { image: &image.brokers, changed: None }
    }

    pub(crate) const fn with(image: &'a Image, broker: BrokerId, epoch: BrokerEpoch, standing: Standing) -> Self {
        Self { image: &image.brokers, changed: Some((broker, Some((epoch, standing)))) }
    }

    pub(crate) const fn without(image: &'a Image, broker: BrokerId) -> Self {
        Self { image: &image.brokers, changed: Some((broker, None)) }
    }

    fn look_up(&self, broker: BrokerId) -> Option<(BrokerEpoch, Standing)> {
        match self.changed {
            Some((changed, state)) if changed == broker => state,
            _ => self.image.get(&broker).map(|found| (found.epoch, found.standing)),
        }
    }

    /// Returns whether the process that opened `wal_epoch` is unfenced, in which case it keeps the partition (R15).
    fn holds(&self, run: &Run) -> bool {
        let found = self.look_up(run.broker);
        found.is_some_and(|(epoch, standing)| epoch == run.broker_epoch && standing != Standing::Fenced)
    }

    /// Returns the broker as an ISR member if it is active and can therefore be elected.
    pub(crate) fn candidate(&self, broker: BrokerId) -> Option<IsrMember> {
        match self.look_up(broker) {
            Some((broker_epoch, Standing::Active)) => Some(IsrMember { broker, broker_epoch }),
            _ => None,
        }
    }
}

/// The topic configuration that affects elections.
#[derive(Clone, Copy)]
pub(crate) struct Rules {
    pub(crate) min_insync: usize,
    pub(crate) unclean: Unclean,
}

/// Whether a replica that may be missing acknowledged records can be elected.
#[derive(Clone, Copy, PartialEq, Eq)]
pub(crate) enum Unclean {
    Refused,
    Allowed,
}

impl Rules {
    /// Resolves each value from the topic override, then the dynamic cluster default, then Kafka's default.
    pub(crate) fn of(image: &Image, topic: &TopicImage) -> Self {
        let min_insync = image.topic_config(topic, MIN_INSYNC).and_then(|text| text.trim().parse().ok()).unwrap_or(1);
        let allowed = image.topic_config(topic, UNCLEAN).is_some_and(|text| text.trim().eq_ignore_ascii_case("true"));
        let unclean = if allowed { Unclean::Allowed } else { Unclean::Refused };
        Self { min_insync, unclean }
    }
}

/// Returns whether the configuration key affects ELR membership.
pub(crate) fn decides_eligibility(config: &str) -> bool {
    config == MIN_INSYNC
}

/// The state of a restarted broker's log directories.
#[derive(Clone, Copy, PartialEq, Eq)]
pub(crate) enum Folders {
    /// All previous log directories are present.
    Known,
    /// At least one log directory was replaced, and its data is lost.
    New,
}

/// The cause of a partition update.
pub(crate) enum Happening {
    /// The set of active brokers changed. `without` is removed from the ISR unless it is the last member.
    Brokers { without: Option<BrokerId> },
    /// A broker restarted and may have lost records. It leaves the ISR and the ELR even as the last member (R3).
    UncleanReturn { broker: BrokerId, folders: Folders },
    /// A broker restarted cleanly. If it is the last ISR member, it stays in the ISR with its new broker epoch.
    CleanReturn { member: IsrMember },
    /// The leader proposed this ISR, which has already been validated.
    Isr { isr: Vec<IsrMember>, recovery: LeaderRecovery },
    /// Leadership moves to this broker, which the caller has verified to be an active ISR member.
    Move { to: BrokerId },
    /// The topic's configuration changed.
    Settings,
}

/// The brokers that take precedence in an election.
#[derive(Clone, Copy)]
struct Claims {
    /// The broker to prefer among the ISR members.
    wanted: Option<BrokerId>,
    /// The broker to prefer when the ISR and the ELR are empty.
    last_known: Option<BrokerId>,
}

/// Returns the partition's state after `trigger`, or `None` if it does not change.
pub(crate) fn settle(
    before: &PartitionImage,
    happening: Happening,
    brokers: &Brokers<'_>,
    rules: Rules,
) -> Option<PartitionImage> {
    let mut after = before.clone();
    let mut wanted = None;
    let mut gone = None;
    // Even an unchanged ISR bumps the partition epoch, to invalidate the leader's earlier proposals (R11).
    let confirms = matches!(happening, Happening::Isr { .. });
    match happening {
        Happening::Brokers { without } => {
            after.isr.retain(|member| Some(member.broker) != without);
            if after.isr.is_empty() {
                after.isr.clone_from(&before.isr);
            }
        }
        Happening::UncleanReturn { broker, folders } => {
            after.isr.retain(|member| member.broker != broker);
            gone = Some(broker);
            if folders == Folders::New && !after.emptied.contains(&broker) {
                after.emptied.push(broker);
            }
        }
        Happening::CleanReturn { member } => {
            after.isr.retain(|other| other.broker != member.broker);
            if after.isr.is_empty() && before.in_isr(member.broker) {
                after.isr.push(member);
            }
        }
        Happening::Isr { isr, recovery } => {
            after.isr = isr;
            after.recovery = recovery;
        }
        Happening::Move { to } => wanted = Some(to),
        Happening::Settings => {}
    }
    after.elr = next_elr(before, &after.isr, gone, rules);
    let last_known = last_known_leader(before, &after, gone);
    elect(before, &mut after, Claims { wanted, last_known }, brokers, rules);
    after.last_known_leader = last_known.filter(|_| after.leader.is_none());
    let isr = &after.isr;
    after.emptied.retain(|broker| isr.iter().all(|member| member.broker != *broker));
    if after == *before && !confirms {
        return None;
    }
    if after.leader != before.leader && !returns_in_its_epoch(before, &after) {
        after.leader_epoch = before.leader_epoch.next();
    }
    after.partition_epoch = before.partition_epoch.next();
    check(&after);
    Some(after)
}

/// A mistake for tests of the simulator, else never (Rule: R2).
fn returns_in_its_epoch(before: &PartitionImage, after: &PartitionImage) -> bool {
    let last = before.leader.or(before.last_known_leader);
    is_planted(Planted::EpochReused) && after.leader.is_none_or(|leader| Some(leader) == last)
}

/// Returns the state of a new partition, in which all active replicas are in sync and the first of them leads.
pub(crate) fn first_record(replicas: &[BrokerId], wal_ack: WalAck, brokers: &Brokers<'_>) -> Option<PartitionImage> {
    let isr: Vec<IsrMember> = replicas.iter().filter_map(|&broker| brokers.candidate(broker)).collect();
    let leader = isr.first()?.broker;
    Some(PartitionImage {
        replicas: replicas.to_vec(),
        isr,
        elr: Vec::new(),
        last_known_leader: None,
        leader: Some(leader),
        leader_epoch: sakia_protocol::ids::LeaderEpoch::ZERO,
        partition_epoch: sakia_protocol::ids::PartitionEpoch::ZERO,
        recovery: LeaderRecovery::Recovered,
        emptied: Vec::new(),
        runs: Vec::new(),
        wal_ack,
        log_start: Offset::ZERO,
    })
}

/// Computes the ELR. The high watermark does not advance while the ISR is smaller than `min.insync.replicas`, so
/// replicas that leave the ISR during that time stay eligible.
fn next_elr(before: &PartitionImage, isr: &[IsrMember], gone: Option<BrokerId>, rules: Rules) -> Vec<BrokerId> {
    if isr.len() >= rules.min_insync {
        return Vec::new();
    }
    let in_isr = |broker: &BrokerId| isr.iter().any(|member| member.broker == *broker);
    let replicas = before.replicas.iter().copied();
    replicas.filter(|broker| before.is_eligible(*broker) && !in_isr(broker) && gone != Some(*broker)).collect()
}

fn elect(before: &PartitionImage, after: &mut PartitionImage, claims: Claims, brokers: &Brokers<'_>, rules: Rules) {
    let Claims { wanted, last_known } = claims;
    if before.binding_run().is_some_and(|run| brokers.holds(run)) {
        return;
    }
    let in_sync = |broker: &BrokerId| after.in_isr(*broker) && brokers.candidate(*broker).is_some();
    let stays = wanted.or(before.leader).filter(in_sync);
    if let Some(leader) = stays.or_else(|| after.replicas.iter().copied().find(in_sync)) {
        after.leader = Some(leader);
        return;
    }
    let live = |broker: &BrokerId| brokers.candidate(*broker);
    if before.wal_ack == WalAck::Object {
        let full = after.replicas.iter().filter(|broker| !after.emptied.contains(broker)).find_map(live);
        let member = full.or_else(|| after.replicas.iter().find_map(live));
        after.leader = member.map(|member| member.broker);
        if let Some(member) = member {
            after.isr = vec![member];
            after.elr.clear();
        }
        return;
    }
    if let Some(member) = after.replicas.iter().filter(|broker| after.elr.contains(broker)).find_map(live) {
        // The last ISR member is unavailable, but it has every record that the new leader has, so it moves to the ELR.
        let last = std::mem::replace(&mut after.isr, vec![member]);
        let eligible = |broker: &BrokerId| after.elr.contains(broker) || last.iter().any(|old| old.broker == *broker);
        let replicas = after.replicas.iter().copied();
        let rest = replicas.filter(|broker| eligible(broker) && *broker != member.broker).collect();
        after.elr = if after.isr.len() < rules.min_insync { rest } else { Vec::new() };
        after.leader = Some(member.broker);
        return;
    }
    match unclean_leader(after, last_known, brokers, rules) {
        Some(member) => {
            after.isr = vec![member];
            after.elr.clear();
            after.leader = Some(member.broker);
            after.recovery = LeaderRecovery::Recovering;
        }
        None => after.leader = None,
    }
}

/// Chooses a leader that may be missing acknowledged records (R3, R20).
///
/// If the ISR and the ELR are empty, the last known leader is elected, as in Kafka. If that broker was wiped, any
/// intact replica has more data, so an active one is elected and a registered one is waited for. A wiped replica is
/// elected only if no intact replica remains.
fn unclean_leader(
    after: &PartitionImage,
    last_known: Option<BrokerId>,
    brokers: &Brokers<'_>,
    rules: Rules,
) -> Option<IsrMember> {
    let live = |broker: &BrokerId| brokers.candidate(*broker);
    let holds = |broker: &&BrokerId| !after.emptied.contains(broker);
    let full = || after.replicas.iter().filter(holds).find_map(live);
    let any = || after.replicas.iter().find_map(live);
    let nobody_eligible = after.isr.is_empty() && after.elr.is_empty();
    let chosen = match last_known.filter(|_| nobody_eligible) {
        None => None,
        Some(known) if holds(&&known) => live(&known),
        Some(known) => full().or_else(|| {
            let is_expected = after.replicas.iter().filter(holds).any(|broker| brokers.look_up(*broker).is_some());
            if is_expected { None } else { live(&known).or_else(any) }
        }),
    };
    chosen.or_else(|| full().or_else(any).filter(|_| rules.unclean == Unclean::Allowed))
}

/// Returns whether the leader of `after` was elected although it may be missing acknowledged records.
pub(crate) fn is_unclean(before: &PartitionImage, after: &PartitionImage) -> bool {
    if after.wal_ack == WalAck::Object {
        // Any replica can recover from the object store, so only a forced recovery that skips objects is unclean.
        return (before.recovery, after.recovery) == (LeaderRecovery::Recovered, LeaderRecovery::Recovering);
    }
    after.leader.is_some_and(|leader| after.leader != before.leader && !before.is_eligible(leader))
}

/// Returns the last eligible replica or the last leader, to be recorded if `after` has no leader.
fn last_known_leader(before: &PartitionImage, after: &PartitionImage, gone: Option<BrokerId>) -> Option<BrokerId> {
    let last_eligible =
        gone.filter(|&broker| before.is_eligible(broker) && after.isr.is_empty() && after.elr.is_empty());
    last_eligible.or(before.leader).or(before.last_known_leader)
}

fn check(partition: &PartitionImage) {
    assert!(partition.leader.is_none_or(|leader| partition.in_isr(leader)), "the leader must be in the ISR");
    assert!(!partition.elr.iter().any(|broker| partition.in_isr(*broker)), "the ISR and the ELR must be disjoint");
    let replicas = &partition.replicas;
    assert!(partition.isr.iter().all(|member| replicas.contains(&member.broker)), "every ISR member must be a replica");
}
