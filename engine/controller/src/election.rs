//! Partition leader election and ISR maintenance, following Kafka's rules with eligible leader replicas (KIP-966).
//!
//! `apply` reports what happened to a partition, and this module computes the partition's next state. The behaviour
//! matches Kafka's `PartitionChangeBuilder`. This module performs no I/O.
//!
//! # Invariants
//! - The leader is an ISR member, and is an active broker when it is elected.
//! - The leader epoch increases with every change of leader, and the partition epoch with every change.
//! - Among equally eligible replicas, the one with the least handicap is elected.
//! - The ISR and the ELR are disjoint, and contain no offline replica.
//! - In replica mode, a replica that has lost its log leads only after an unclean election or a restore.

use sakia_config::internal_topics::WAL_METADATA_TOPIC;
use sakia_config::{MIN_INSYNC_REPLICAS, UNCLEAN_ELECTION};
use sakia_metadata::image::{
    BrokerState, Image, IsrMember, LeaderRecovery, PartitionImage, TopicImage, WalAck, WalEpoch,
};
use sakia_metadata::leader_ranking::LeaderRanking;
use sakia_protocol::ids::{BrokerEpoch, BrokerId, MetadataIndex, Uuid};

use crate::apply::{reassignments, takeovers};

/// A view of the brokers that includes the change made by the entry being applied.
#[derive(Clone)]
pub(crate) struct Brokers<'a> {
    image: &'a Image,
    changed: Option<(BrokerId, Option<(BrokerEpoch, BrokerState)>)>,
}

impl<'a> Brokers<'a> {
    pub(crate) const fn current(image: &'a Image) -> Self {
        Self { image, changed: None }
    }

    pub(crate) const fn with(image: &'a Image, broker: BrokerId, epoch: BrokerEpoch, state: BrokerState) -> Self {
        Self { image, changed: Some((broker, Some((epoch, state)))) }
    }

    pub(crate) const fn without(image: &'a Image, broker: BrokerId) -> Self {
        Self { image, changed: Some((broker, None)) }
    }

    fn get(&self, broker: BrokerId) -> Option<(BrokerEpoch, BrokerState)> {
        match self.changed {
            Some((changed, state)) if changed == broker => state,
            _ => self.image.brokers.get(&broker).map(|found| (found.epoch, found.state)),
        }
    }

    /// Returns whether the process that opened `wal_epoch` is unfenced, in which case it keeps the partition (R15).
    fn is_owner_unfenced(&self, wal_epoch: &WalEpoch) -> bool {
        let found = self.get(wal_epoch.broker);
        found.is_some_and(|(epoch, state)| epoch <= wal_epoch.stream_epoch && state != BrokerState::Fenced)
    }

    /// Returns the broker as an ISR member if it is active and can therefore be elected.
    pub(crate) fn candidate(&self, broker: BrokerId) -> Option<IsrMember> {
        match self.get(broker) {
            Some((broker_epoch, BrokerState::Active)) => Some(IsrMember { broker, broker_epoch }),
            _ => None,
        }
    }

    /// Like [`Self::candidate`], but also requires that the broker's replica of `partition` is not offline.
    pub(crate) fn candidate_for(&self, partition: &PartitionImage, broker: BrokerId) -> Option<IsrMember> {
        if partition.offline_replicas.contains(&broker) { None } else { self.candidate(broker) }
    }
}

#[derive(Clone, Copy)]
pub(crate) struct ElectionConfig<'a> {
    pub(crate) ranking: LeaderRanking<'a>,
    pub(crate) min_insync: usize,
    /// Whether a replica that may be missing acknowledged records can be elected.
    pub(crate) allows_unclean: bool,
    pub(crate) is_tiered: bool,
}

impl<'a> ElectionConfig<'a> {
    /// Resolves each value from the topic override, then the dynamic cluster default, then Kafka's default.
    pub(crate) fn of(image: &'a Image, topic: &'a TopicImage) -> Self {
        let min_insync =
            image.topic_config(topic, MIN_INSYNC_REPLICAS).and_then(|text| text.trim().parse().ok()).unwrap_or(1);
        let allowed =
            image.topic_config(topic, UNCLEAN_ELECTION).is_some_and(|text| text.trim().eq_ignore_ascii_case("true"));
        // Nothing depends on the records of the WAL metadata topic, so it never waits for a missing log (R24).
        let allows_unclean = allowed || topic.name == WAL_METADATA_TOPIC;
        let ranking = LeaderRanking::new(image, &topic.configs);
        Self { ranking, min_insync, allows_unclean, is_tiered: topic.is_tiered() }
    }
}

/// Returns whether the configuration key affects elections or ELR membership.
pub(crate) fn affects_elections(config: &str) -> bool {
    config == MIN_INSYNC_REPLICAS || config == UNCLEAN_ELECTION
}

pub(crate) enum PartitionTrigger {
    /// The set of active brokers changed. `without` is removed from the ISR unless it is the last member.
    BrokersChanged {
        without: Option<BrokerId>,
    },
    /// A broker restarted and may have lost records. It leaves the ISR and the ELR even as the last member (R3).
    UncleanRestart {
        broker: BrokerId,
    },
    /// Like an unclean restart, but the replica's log is missing. It may return with one of `log_dirs` (R3).
    LogLost {
        broker: BrokerId,
        log_dirs: Vec<Uuid>,
    },
    /// The last known leader has registered with an awaited log directory. If its log is still missing, the broker
    /// reports that before it is unfenced.
    LogDirReturned {
        broker: BrokerId,
    },
    /// A replica's log directory has failed, and its latest writes may be lost. It leaves the ISR and the ELR even as
    /// the last member, and is not elected again in this broker epoch (R6).
    ReplicaOffline {
        broker: BrokerId,
    },
    /// A broker restarted, and nothing suggests that it has lost records. If it is the last ISR member, it stays in the
    /// ISR with its new broker epoch.
    CleanRestart {
        member: IsrMember,
        has_crashed: bool,
    },
    /// The leader proposed this ISR, which has already been validated.
    AlterIsr {
        isr: Vec<IsrMember>,
        recovery: LeaderRecovery,
    },
    /// Leadership moves to this broker, which the caller has verified to be an active ISR member. The leader epoch
    /// ends even if that is the leader itself.
    TransferLeader {
        to: BrokerId,
        /// Whether the leader vouches that `to` needs no other replica's log (R33).
        may_remove_followers: bool,
    },
    /// This active broker becomes the leader and the only ISR member, and recovers the log from the remote WAL (R32).
    TakeOver {
        to: BrokerId,
    },
    /// The log entry at `index` requests these replicas, which have already been validated.
    Reassign {
        target: Vec<BrokerId>,
        index: MetadataIndex,
    },
    ConfigChanged,
}

/// Returns the partition's state after `trigger`, or `None` if it does not change.
pub(crate) fn next_partition_state(
    before: &PartitionImage,
    trigger: PartitionTrigger,
    brokers: &Brokers<'_>,
    rules: ElectionConfig,
) -> Option<PartitionImage> {
    let mut after = before.clone();
    let mut target = None;
    let mut unclean_broker = None;
    let mut lost_log = None;
    // Even an unchanged ISR bumps the partition epoch, to invalidate the leader's earlier proposals (R11).
    let is_isr_proposal = matches!(trigger, PartitionTrigger::AlterIsr { .. });
    let may_remove_followers = matches!(trigger, PartitionTrigger::TransferLeader { may_remove_followers: true, .. });
    match trigger {
        PartitionTrigger::BrokersChanged { without } => {
            after.isr.retain(|member| Some(member.broker) != without);
            if after.isr.is_empty() {
                after.isr.clone_from(&before.isr);
            }
        }
        PartitionTrigger::UncleanRestart { broker } => {
            after.isr.retain(|member| member.broker != broker);
            after.offline_replicas.retain(|offline| *offline != broker);
            unclean_broker = Some(broker);
        }
        PartitionTrigger::LogLost { broker, log_dirs } => {
            after.isr.retain(|member| member.broker != broker);
            after.offline_replicas.retain(|offline| *offline != broker);
            unclean_broker = Some(broker);
            if !after.wiped_replicas.contains(&broker) {
                after.wiped_replicas.push(broker);
                lost_log = Some((broker, log_dirs));
            }
        }
        PartitionTrigger::LogDirReturned { broker } => {
            after.offline_replicas.retain(|offline| *offline != broker);
            after.wiped_replicas.retain(|wiped| *wiped != broker);
            after.awaited_log_dirs.clear();
        }
        PartitionTrigger::ReplicaOffline { broker } => {
            after.isr.retain(|member| member.broker != broker);
            unclean_broker = Some(broker);
            if !after.offline_replicas.contains(&broker) {
                after.offline_replicas.push(broker);
            }
        }
        PartitionTrigger::CleanRestart { member, has_crashed } => {
            if has_crashed && !after.crashed_replicas.contains(&member.broker) {
                after.crashed_replicas.push(member.broker);
            }
            after.isr.retain(|other| other.broker != member.broker);
            if after.isr.is_empty() && before.in_isr(member.broker) {
                after.isr.push(member);
            }
        }
        PartitionTrigger::AlterIsr { isr, recovery } => {
            after.isr = isr;
            // A zone's relay is its first ISR member. New members go last, so that the relays stay the same.
            let rank = |member: &IsrMember| before.isr.iter().position(|other| other.broker == member.broker);
            after.isr.sort_by_key(|member| rank(member).unwrap_or(usize::MAX));
            after.recovery = recovery;
        }
        PartitionTrigger::TransferLeader { to, .. } => target = Some(to),
        PartitionTrigger::TakeOver { to } => {
            takeovers::add_stand_in(&mut after, to);
            after.isr = brokers.candidate(to).into_iter().collect();
            target = Some(to);
        }
        PartitionTrigger::Reassign { target, index } => reassignments::set_target(&mut after, target, index),
        PartitionTrigger::ConfigChanged => {}
    }
    after.elr = next_elr(before, &after.isr, unclean_broker, rules);
    let was_last_eligible =
        |broker: &BrokerId| before.is_eligible(*broker) && after.isr.is_empty() && after.elr.is_empty();
    let last_known = unclean_broker.filter(was_last_eligible).or(before.leader).or(before.last_known_leader);
    elect(before, &mut after, target, last_known, brokers, rules);
    after.last_known_leader = if after.leader.is_none() { last_known } else { None };
    update_restart_state(&mut after, lost_log, rules);
    // In object mode, an ISR member may have no records at all, and the bucket may have lost some (R33).
    let relies_on_bucket = after.wal_ack == WalAck::Object && !after.wal_epochs.is_empty();
    reassignments::complete_if_ready(&mut after, may_remove_followers || !relies_on_bucket);
    if after == *before && !is_isr_proposal && target.is_none() {
        return None;
    }
    if after.leader != before.leader || target.is_some() {
        after.leader_epoch = before.leader_epoch.next();
    }
    // A removed replica deletes its log, so its earlier fetches must not count if it is added again (R27).
    let is_replica_removed = before.replicas.iter().any(|broker| !after.replicas.contains(broker));
    if is_replica_removed {
        after.leader_epoch = before.leader_epoch.next();
    }
    after.partition_epoch = before.partition_epoch.next();
    check_invariants(&after);
    Some(after)
}

/// Updates what the partition remembers about the restarts of its replicas, after an election. `lost_log` names a
/// replica that has just lost its log, and the log directories that may have it.
fn update_restart_state(after: &mut PartitionImage, lost_log: Option<(BrokerId, Vec<Uuid>)>, rules: ElectionConfig) {
    let wiped = std::mem::take(&mut after.wiped_replicas).into_iter();
    after.wiped_replicas = wiped.filter(|broker| !after.in_isr(*broker)).collect();
    let crashed = std::mem::take(&mut after.crashed_replicas).into_iter();
    let is_replicating = |broker: BrokerId| after.leader.is_some() && after.in_isr(broker);
    after.crashed_replicas = crashed.filter(|broker| after.is_eligible(*broker) && !is_replicating(*broker)).collect();
    if after.leader.is_some() {
        after.awaited_log_dirs.clear();
    } else if let Some((broker, log_dirs)) = lost_log {
        let was_last_eligible = after.last_known_leader == Some(broker) && after.isr.is_empty() && after.elr.is_empty();
        if was_last_eligible && after.wal_ack == WalAck::Replica && !rules.allows_unclean {
            after.awaited_log_dirs = log_dirs;
        }
    }
}

/// Returns the state of a new partition, in which all active replicas are in sync and the best ranked of them leads,
/// unless it cannot acknowledge writes and another one can.
pub(crate) fn initial_partition_state(
    replicas: &[BrokerId],
    wal_ack: WalAck,
    ranking: LeaderRanking<'_>,
    brokers: &Brokers<'_>,
) -> Option<PartitionImage> {
    let isr: Vec<IsrMember> = replicas.iter().filter_map(|&broker| brokers.candidate(broker)).collect();
    let leader = isr
        .iter()
        .map(|member| member.broker)
        .min_by_key(|broker| (brokers.image.handicap(*broker, wal_ack, false), ranking.rank(*broker)))?;
    Some(PartitionImage { isr, leader: Some(leader), wal_ack, ..PartitionImage::new(replicas.to_vec()) })
}

/// Computes the ELR. The high watermark does not advance while the ISR is smaller than `min.insync.replicas`, so
/// replicas that leave the ISR during that time stay eligible.
fn next_elr(
    before: &PartitionImage,
    isr: &[IsrMember],
    unclean_broker: Option<BrokerId>,
    rules: ElectionConfig,
) -> Vec<BrokerId> {
    if isr.len() >= rules.min_insync {
        return Vec::new();
    }
    let in_isr = |broker: &BrokerId| isr.iter().any(|member| member.broker == *broker);
    let stays_eligible =
        |broker: &BrokerId| before.is_eligible(*broker) && !in_isr(broker) && unclean_broker != Some(*broker);
    before.replicas.iter().copied().filter(stays_eligible).collect()
}

/// Chooses the leader of `after`, preferring `target` among the ISR members, and `last_known` if there is no eligible
/// replica.
fn elect(
    before: &PartitionImage,
    after: &mut PartitionImage,
    target: Option<BrokerId>,
    last_known: Option<BrokerId>,
    brokers: &Brokers<'_>,
    rules: ElectionConfig,
) {
    if before.unsealed_wal_epoch().is_some_and(|wal_epoch| brokers.is_owner_unfenced(wal_epoch)) {
        return;
    }
    let ranked = rules.ranking.order(&after.replicas);
    let outranked = outranked_replicas(after, brokers, rules);
    let in_sync = |broker: &BrokerId| {
        after.in_isr(*broker) && brokers.candidate(*broker).is_some() && !outranked.contains(broker)
    };
    let stays = target.or(before.leader).filter(in_sync);
    let handicap = |broker: &BrokerId| brokers.image.handicap(*broker, before.wal_ack, rules.is_tiered);
    if let Some(leader) = stays.or_else(|| ranked.iter().copied().filter(in_sync).min_by_key(handicap)) {
        after.leader = Some(leader);
        return;
    }
    let offline = after.offline_replicas.clone();
    let live = |broker: &BrokerId| if offline.contains(broker) { None } else { brokers.candidate(*broker) };
    if before.wal_ack == WalAck::Object {
        let rank = |member: &IsrMember| (handicap(&member.broker), after.wiped_replicas.contains(&member.broker));
        let member = ranked.iter().filter_map(live).min_by_key(rank);
        after.leader = member.map(|member| member.broker);
        if let Some(member) = member {
            after.isr = vec![member];
            after.elr.clear();
        }
        return;
    }
    let in_elr = |broker: &&BrokerId| after.elr.contains(broker) && !outranked.contains(broker);
    if let Some(member) = ranked.iter().filter(in_elr).filter_map(live).min_by_key(|member| handicap(&member.broker)) {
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

/// Returns the replicas that must not lead, because they have crashed and another eligible replica has not (R3).
///
/// A crash loses nothing unless the storage has dropped writes, which a broker cannot always detect. The partition
/// therefore waits for the other replica, even if its broker is down.
fn outranked_replicas(after: &PartitionImage, brokers: &Brokers<'_>, rules: ElectionConfig) -> Vec<BrokerId> {
    let may_be_complete = |broker: &BrokerId| {
        after.is_eligible(*broker) && !after.crashed_replicas.contains(broker) && brokers.get(*broker).is_some()
    };
    let may_wait = after.wal_ack == WalAck::Replica && !rules.allows_unclean;
    if may_wait && after.replicas.iter().any(may_be_complete) { after.crashed_replicas.clone() } else { Vec::new() }
}

/// Chooses a leader that may be missing acknowledged records (R3, R20).
///
/// If the ISR and the ELR are empty, the last known leader is elected, as in Kafka. If its log is missing, the
/// partition waits for that log, because no other is known to have all acknowledged records. An unclean election ends
/// the wait, and prefers a replica that has a log.
fn unclean_leader(
    after: &PartitionImage,
    last_known: Option<BrokerId>,
    brokers: &Brokers<'_>,
    rules: ElectionConfig,
) -> Option<IsrMember> {
    let live = |broker: &BrokerId| brokers.candidate_for(after, *broker);
    let is_intact = |broker: &&BrokerId| !after.wiped_replicas.contains(broker);
    let intact = || after.replicas.iter().filter(is_intact).find_map(live);
    // The log of the last known leader is certainly missing, whereas that of another wiped replica may have returned.
    let any = || after.replicas.iter().filter_map(live).min_by_key(|member| Some(member.broker) == last_known);
    let has_no_eligible_replica = after.isr.is_empty() && after.elr.is_empty();
    let chosen = match last_known {
        _ if !has_no_eligible_replica => None,
        Some(known) if is_intact(&&known) => live(&known),
        Some(_) => None,
        // The partition was restored, and has had no leader since.
        None => any(),
    };
    if rules.allows_unclean { chosen.or_else(intact).or_else(any) } else { chosen }
}

/// Returns whether the leader of `after` was elected although it may be missing acknowledged records.
pub(crate) fn is_unclean(before: &PartitionImage, after: &PartitionImage) -> bool {
    if after.wal_ack == WalAck::Object {
        // Any replica can recover from the object store, so only a forced recovery that skips objects is unclean.
        return (before.recovery, after.recovery) == (LeaderRecovery::Recovered, LeaderRecovery::Recovering);
    }
    after.leader.is_some_and(|leader| after.leader != before.leader && !before.is_eligible(leader))
}

fn check_invariants(partition: &PartitionImage) {
    assert!(partition.leader.is_none_or(|leader| partition.in_isr(leader)), "the leader must be in the ISR");
    assert!(!partition.elr.iter().any(|broker| partition.in_isr(*broker)), "the ISR and the ELR must be disjoint");
    let is_eligible = |broker: &BrokerId| partition.is_eligible(*broker);
    assert!(!partition.offline_replicas.iter().any(is_eligible), "an offline replica must not be eligible");
    let is_replica = |member: &IsrMember| partition.replicas.contains(&member.broker);
    assert!(partition.isr.iter().all(is_replica), "every ISR member must be a replica");
}
