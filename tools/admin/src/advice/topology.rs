//! Advice about racks, replicas and leaders, from the metadata.

use std::collections::{BTreeMap, BTreeSet};

use sakia_config::ZoneRanges;
use sakia_config::internal_topics::is_internal;
use sakia_metadata::replica_sets::FanOut;
use sakia_protocol::ids::BrokerId;

use super::{Advice, Level};
use crate::format;
use crate::health::checks;
use crate::metadata::{ClusterMetadata, PartitionMetadata, TopicMetadata};
use crate::topology::{LeaderZones, zones_without_broker};

/// An imbalance of fewer partitions than this is not worth a change.
const IMBALANCE_MIN: usize = 10;

/// A fan-out gets advice above this multiple of the lowest one. The planner always removes such an excess if it can.
const FAN_OUT_RATIO_MAX: f64 = 1.5;

/// Why a topic can lose records that were acknowledged with `acks=all`.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Debug)]
enum Exposure {
    OneReplica,
    OneZone,
    MinIsrOfOne,
}

/// The rack of each broker that can host replicas.
type Racks<'a> = BTreeMap<BrokerId, Option<&'a str>>;

fn racks(metadata: &ClusterMetadata) -> Racks<'_> {
    let hosts = metadata.brokers.iter().filter(|(_, broker)| !broker.is_read_replica());
    hosts.map(|(id, broker)| (*id, broker.rack.as_deref())).collect()
}

/// Returns the advice about the durability and the leaders of the topics.
pub(super) fn topic_advice(metadata: &ClusterMetadata) -> Vec<Advice> {
    let racks = racks(metadata);
    let has_zones = racks.values().flatten().collect::<BTreeSet<_>>().len() > 1;
    let exposure_of = |topic: &TopicMetadata| {
        let min_isr = topic.min_isr();
        let replicas = topic.partitions.iter().map(|partition| &partition.replicas[..]);
        replicas.filter_map(|replicas| exposure(replicas, &racks, has_zones, min_isr)).min()
    };
    let mut exposed = BTreeMap::<Exposure, Vec<String>>::new();
    // In object mode, the bucket has every acknowledged record. Without its configs, a topic's mode is unknown.
    for topic in metadata.topics.values().filter(|topic| !is_internal(&topic.name) && !topic.has_object_ack()) {
        if let Some(exposure) = exposure_of(topic).filter(|_| !topic.configs.is_empty()) {
            exposed.entry(exposure).or_default().push(topic.name.clone());
        }
    }
    let exposed = exposed.iter().map(|(exposure, topics)| exposure.advice(topics));
    exposed.chain(zones_without_leader(metadata, &racks)).collect()
}

fn zones_without_leader(metadata: &ClusterMetadata, racks: &Racks<'_>) -> Option<Advice> {
    let active =
        racks.iter().filter(|(id, _)| !metadata.brokers[*id].is_fenced && !metadata.brokers[*id].is_in_maintenance());
    let zones = LeaderZones(active.filter_map(|(id, rack)| Some((id.get(), (*rack)?))).collect());
    let missing = |topic: &TopicMetadata| {
        let leaders = topic.partitions.iter().map(|partition| partition.leader.map_or(-1, BrokerId::get));
        zones.missing_in(&topic.name, leaders)
    };
    let topics: Vec<String> = metadata.topics.values().filter_map(|topic| missing(topic)).collect();
    (!topics.is_empty()).then(|| {
        let evidence = format!(
            "Producers in such a zone write across zones, even with partitioner.rack.aware=true. This affects {}.",
            format::list(&topics)
        );
        Advice::new(Level::Info, "Topics have no leader in some zones", evidence, checks::ZONES_WITHOUT_LEADER.fix)
    })
}

/// Returns the most severe exposure of a partition that the cluster has the brokers to avoid.
fn exposure(replicas: &[BrokerId], racks: &Racks<'_>, has_zones: bool, min_isr: usize) -> Option<Exposure> {
    let rack = |id| racks.get(id).copied().flatten();
    match replicas {
        [_] => (racks.len() > 1).then_some(Exposure::OneReplica),
        [first, others @ ..] if has_zones && others.iter().all(|id| rack(id).is_some() && rack(id) == rack(first)) => {
            Some(Exposure::OneZone)
        }
        _ => (replicas.len() >= 3 && min_isr == 1).then_some(Exposure::MinIsrOfOne),
    }
}

impl Exposure {
    fn advice(self, topics: &[String]) -> Advice {
        let evidence = |consequence| format!("{consequence} This affects {}.", format::list(topics));
        match self {
            Self::OneReplica => Advice::new(
                Level::Warning,
                "Topics have only one replica",
                evidence("A partition is offline while its broker is down, and is lost with that broker's disk."),
                "Add replicas with `sakia topic alter -r`, or set remote.wal.ack=object to keep the records in the \
                 bucket. Raise default.replication.factor for new topics.",
            ),
            Self::OneZone => Advice::new(
                Level::Warning,
                "Partitions have all replicas in one zone",
                evidence("An outage of that zone takes them offline."),
                "Rebalance the cluster, which spreads the replicas of each partition over the zones.",
            )
            .with_snippet("sakia cluster rebalance"),
            Self::MinIsrOfOne => Advice::new(
                Level::Info,
                "Topics accept acks=all with one in-sync replica",
                evidence("If the followers fall behind, acknowledged records exist only on the leader."),
                "Require two in-sync replicas. With three replicas, writes still continue while one broker is down.",
            )
            .with_snippet(match &topics[0] {
                // The command would read such a name as an option.
                name if name.starts_with('-') => format!("sakia topic alter --set min.insync.replicas=2 -- {name}"),
                name => format!("sakia topic alter {name} --set min.insync.replicas=2"),
            }),
        }
    }
}

/// Returns the advice about the brokers' racks and the balance of replicas and leaders.
pub(super) fn cluster_advice(metadata: &ClusterMetadata) -> Vec<Advice> {
    let racks = racks(metadata);
    let mut replicas: BTreeMap<BrokerId, usize> = racks.keys().map(|id| (*id, 0)).collect();
    for id in metadata.partitions().flat_map(|partition| &partition.replicas) {
        replicas.entry(*id).and_modify(|count| *count += 1);
    }
    // A fenced broker cannot take replicas, and a reassignment may already be correcting the imbalance.
    replicas.retain(|id, _| !metadata.brokers[id].is_fenced);
    let is_settled =
        !metadata.lacks_reassignments && metadata.partitions().all(|partition| !partition.is_reassigning());
    let displaced = metadata.partitions().filter(|partition| has_displaced_leader(partition)).count();
    let uneven = if is_settled { uneven_replicas(&replicas) } else { None };
    [missing_racks(&racks), unknown_client_zones(metadata), uneven, displaced_leaders(displaced)]
        .into_iter()
        .flatten()
        .collect()
}

/// Reports that many more brokers download each leader's WAL objects than the replication factor requires.
pub(super) fn high_fan_out(metadata: &ClusterMetadata) -> Option<Advice> {
    let topics = metadata.topics.values().filter(|topic| topic.uses_remote_wal());
    let replicas: Vec<_> = topics.flat_map(|topic| &topic.partitions).map(PartitionMetadata::target_replicas).collect();
    fan_out_advice(FanOut::of(replicas.iter().map(Vec::as_slice))?)
}

fn fan_out_advice(FanOut { mean, lowest }: FanOut) -> Option<Advice> {
    (mean > lowest * FAN_OUT_RATIO_MAX).then(|| {
        let evidence = format!(
            "On average, {mean:.1} brokers follow each leader and download its WAL objects. The replication factor \
             requires {lowest:.1}."
        );
        let fix = "Rebalance the cluster, which gives the partitions of a leader the same followers. The command shows \
                   its plan first. The lowest fan-out also needs the same number of brokers in each zone.";
        Advice::new(Level::Info, "Leaders have more follower brokers than they need", evidence, fix)
            .with_snippet("sakia cluster rebalance")
    })
}

/// Reports the zones to which clients are mapped, but in which no broker runs.
fn unknown_client_zones(metadata: &ClusterMetadata) -> Option<Advice> {
    let lists = metadata.brokers.values().filter_map(|broker| broker.configs.get(ZoneRanges::KEY).map(String::as_str));
    let zones = zones_without_broker(lists, metadata.brokers.values().filter_map(|broker| broker.rack.as_deref()));
    (!zones.is_empty()).then(|| {
        let check = checks::ZONES_WITHOUT_BROKER;
        let evidence = format!("{}: {}.", check.message, format::list(&zones));
        Advice::new(Level::Info, "Clients are mapped to zones without a broker", evidence, check.fix)
    })
}

fn missing_racks(racks: &Racks<'_>) -> Option<Advice> {
    let missing: Vec<_> =
        racks.iter().filter(|(_, rack)| rack.is_none()).map(|(id, _)| format!("broker {id}")).collect();
    if racks.len() < 2 || missing.is_empty() {
        return None;
    }
    let evidence = format!(
        "The setting broker.rack is missing on {}. Without it, replicas are not spread over zones, and the saving of \
         the remote WAL is unknown.",
        format::list(&missing),
    );
    let fix = "Set it to the availability zone of each broker, and restart the brokers one at a time.";
    Some(Advice::new(Level::Warning, "Brokers have no zone", evidence, fix).with_snippet("broker.rack=use1-az4"))
}

fn uneven_replicas(replicas: &BTreeMap<BrokerId, usize>) -> Option<Advice> {
    let (emptiest, &fewest) = replicas.iter().min_by_key(|(_, count)| **count)?;
    let (fullest, &most) = replicas.iter().max_by_key(|(_, count)| **count)?;
    (most >= fewest + IMBALANCE_MIN && most > 3 * fewest).then(|| {
        let evidence = format!("Broker {fullest} has {most} replicas, and broker {emptiest} has {fewest}.");
        let fix = "New brokers receive no existing partitions by themselves. Rebalance the cluster, unless you are \
                   about to remove that broker. The command shows its plan first.";
        Advice::new(Level::Info, "Replicas are spread unevenly", evidence, fix).with_snippet("sakia cluster rebalance")
    })
}

/// Returns whether the preferred leader could lead the partition but does not.
fn has_displaced_leader(partition: &PartitionMetadata) -> bool {
    partition.replicas.first().is_some_and(|id| partition.leader != Some(*id) && partition.isr.contains(id))
}

fn displaced_leaders(count: usize) -> Option<Advice> {
    (count >= IMBALANCE_MIN).then(|| {
        let evidence =
            format!("The preferred replica of {count} partitions is in sync, but another broker leads them.");
        let fix = "Elect the preferred leaders now. By default, the controller does so within five minutes.";
        Advice::new(Level::Info, "Leaders are spread unevenly", evidence, fix).with_snippet("sakia cluster elect")
    })
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::metadata::tests::{cluster, partition, topic};

    fn racks_of(names: &[Option<&'static str>]) -> Racks<'static> {
        (1..).map(BrokerId::new).zip(names.iter().copied()).collect()
    }

    #[test]
    fn exposure_is_reported_only_if_the_cluster_can_avoid_it() {
        let of = |replicas: &[i32], names: &[_], has_zones, min_isr| {
            let replicas: Vec<_> = replicas.iter().copied().map(BrokerId::new).collect();
            exposure(&replicas, &racks_of(names), has_zones, min_isr)
        };
        let zones = [Some("a"), Some("a"), Some("b")];
        assert_eq!(of(&[1], &zones, true, 1), Some(Exposure::OneReplica));
        assert_eq!(of(&[1], &zones[..1], false, 1), None);
        assert_eq!(of(&[1, 2], &zones, true, 1), Some(Exposure::OneZone));
        assert_eq!(of(&[1, 2], &zones[..2], false, 1), None);
        assert_eq!(of(&[1, 3], &zones, true, 1), None);
        assert_eq!(of(&[1, 2, 3], &zones, true, 1), Some(Exposure::MinIsrOfOne));
        assert_eq!(of(&[1, 2, 3], &zones, true, 2), None);
    }

    #[test]
    fn topic_name_never_becomes_an_option_of_a_command() {
        let snippet = Exposure::MinIsrOfOne.advice(&["-bevil.test".to_owned()]).snippet.unwrap();
        assert!(snippet.ends_with(" -- -bevil.test"), "{snippet}");
    }

    #[test]
    fn missing_rack_matters_only_with_several_brokers() {
        assert!(missing_racks(&racks_of(&[None])).is_none());
        assert!(missing_racks(&racks_of(&[Some("a"), Some("b")])).is_none());
        assert!(missing_racks(&racks_of(&[Some("a"), None])).unwrap().evidence.contains("missing on broker 2."));
    }

    #[test]
    fn fan_out_gets_advice_only_well_above_what_the_replication_factor_requires() {
        let advice = |partitions: &[&[i32]]| FanOut::of(partitions.iter().copied()).and_then(fan_out_advice);
        assert!(advice(&[&[1], &[2]]).is_none());
        assert!(advice(&[&[1, 2, 3], &[1, 3, 2], &[1, 4], &[2]]).is_none());
        let scattered = advice(&[&[1, 2, 3], &[1, 5, 6], &[4, 2, 3], &[4, 5, 6], &[2]]).unwrap();
        assert!(scattered.evidence.contains("4.0 brokers") && scattered.evidence.ends_with("requires 2.0."));
        assert_eq!(scattered.snippet.unwrap(), "sakia cluster rebalance");
    }

    #[test]
    fn fan_out_counts_only_the_topics_that_use_the_remote_wal() {
        for (name, key, value, expected) in [
            ("orders", "remote.wal.storage.enable", "true", true),
            ("__consumer_offsets", "remote.wal.storage.enable", "true", false),
            ("orders", "remote.wal.storage.enable", "false", false),
            ("orders", "remote.wal.ack", "object", true),
        ] {
            let scattered = topic(vec![partition(&[1, 2], &[]), partition(&[1, 3], &[])]);
            let configs = [(key.to_owned(), value.to_owned())].into();
            let metadata = cluster(TopicMetadata { name: name.to_owned(), configs, ..scattered });
            assert_eq!(high_fan_out(&metadata).is_some(), expected, "{name}, {key}={value}");
        }
    }

    #[test]
    fn small_imbalance_gets_no_advice() {
        let is_uneven = |counts: [usize; 2]| uneven_replicas(&(1..).map(BrokerId::new).zip(counts).collect()).is_some();
        assert!(is_uneven([50, 0]));
        assert!(!is_uneven([5, 0]));
        assert!(!is_uneven([500, 250]));
    }
}
