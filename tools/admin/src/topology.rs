//! Summarizes the metadata: the brokers, and the counts of partitions.

use std::collections::{BTreeMap, BTreeSet};

use sakia_config::ZoneRanges;
use sakia_config::internal_topics::is_internal;
use sakia_protocol::ids::BrokerId;
use serde::Serialize;

use crate::health::{BROKER_STATE, Health, IMPAIRED, PartitionHealth, STATE_RUNNING, Severity, affects_health};
use crate::metadata::{BrokerMetadata, ClusterMetadata};
use crate::metrics::{BrokerMetrics, ClusterMetrics};

/// The cluster as its metadata describes it.
pub struct Topology {
    pub brokers: BTreeMap<BrokerId, Broker>,
    pub counts: Counts,
}

/// The numbers of topics and partitions. As in Kafka, a partition below its minimum ISR is also under-replicated.
///
/// Internal topics count only towards the problems and the reassignments.
#[derive(Clone, Copy, Default, Serialize)]
pub struct Counts {
    pub topics: usize,
    pub partitions: usize,
    pub offline: usize,
    pub under_min_isr: usize,
    pub under_replicated: usize,
    pub reassigning: usize,
}

#[derive(Clone, Serialize)]
pub struct Broker {
    pub id: i32,
    pub zone: Option<String>,
    pub address: String,
    pub status: BrokerStatus,
    pub is_read_replica: bool,
    pub is_in_maintenance: bool,
    /// The problems of an impaired broker.
    pub impairments: Option<String>,
    /// This count and the next one exclude internal topics.
    pub replicas: usize,
    pub leaders: usize,
}

/// The state of a broker. The variants are ordered by increasing severity.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Debug, Serialize)]
#[serde(rename_all = "snake_case")]
pub enum BrokerStatus {
    Active,
    ShuttingDown,
    Impaired,
    /// The broker did not respond to a request, but the controller has not fenced it.
    Unresponsive,
    Fenced,
}

impl Topology {
    pub fn new(metadata: &ClusterMetadata) -> Self {
        let mut brokers: BTreeMap<_, _> = metadata.brokers.iter().map(|(id, it)| (*id, Broker::new(*id, it))).collect();
        let mut counts = Counts::default();
        for topic in metadata.topics.values() {
            let min_isr = topic.min_isr();
            let is_relevant = affects_health(&topic.name);
            let is_counted = !is_internal(&topic.name);
            if is_counted {
                counts.topics += 1;
                counts.partitions += topic.partitions.len();
            }
            for partition in &topic.partitions {
                let health =
                    if is_relevant { PartitionHealth::of(partition, min_isr) } else { PartitionHealth::Healthy };
                counts.offline += usize::from(health == PartitionHealth::Offline);
                counts.under_min_isr += usize::from(health == PartitionHealth::UnderMinIsr);
                counts.under_replicated +=
                    usize::from(matches!(health, PartitionHealth::UnderReplicated | PartitionHealth::UnderMinIsr));
                counts.reassigning += usize::from(partition.is_reassigning());
                for replica in partition.replicas.iter().filter(|_| is_counted) {
                    if let Some(broker) = brokers.get_mut(replica) {
                        broker.replicas += 1;
                        broker.leaders += usize::from(partition.leader == Some(*replica));
                    }
                }
            }
        }
        Self { brokers, counts }
    }

    /// Adds what the families in [`crate::health::METRICS`] say about each broker. One that has not returned them is
    /// unresponsive if it is `missing`. A slow disk can delay other requests on a broker that is running.
    pub fn apply_metrics(&mut self, metrics: &ClusterMetrics, missing: Vec<BrokerId>) {
        for (id, broker) in &mut self.brokers {
            match metrics.broker(*id) {
                Some(metrics) => broker.apply_metrics(metrics),
                None if missing.contains(id) => broker.status = broker.status.max(BrokerStatus::Unresponsive),
                None => {}
            }
        }
    }

    /// Returns the number of brokers that are neither fenced nor unresponsive.
    pub fn available_brokers(&self) -> usize {
        self.brokers.values().filter(|broker| broker.status < BrokerStatus::Unresponsive).count()
    }
}

impl Broker {
    fn new(id: BrokerId, broker: &BrokerMetadata) -> Self {
        let status = if broker.is_fenced {
            BrokerStatus::Fenced
        } else if broker.is_unresponsive {
            BrokerStatus::Unresponsive
        } else {
            BrokerStatus::Active
        };
        Self {
            id: id.get(),
            zone: broker.rack.clone(),
            address: address(&broker.host, broker.port),
            status,
            is_read_replica: broker.is_read_replica(),
            is_in_maintenance: broker.is_in_maintenance(),
            impairments: None,
            replicas: 0,
            leaders: 0,
        }
    }

    fn apply_metrics(&mut self, metrics: &BrokerMetrics) {
        if metrics.sum(IMPAIRED) > Some(0.0) {
            let mut health = Health::default();
            health.check_metrics(self.id, &metrics.page);
            let problems = health.findings.iter().filter(|finding| finding.check.severity > Severity::Healthy);
            self.impairments = Some(problems.map(|finding| finding.check.message).collect::<Vec<_>>().join(". "));
            self.status = BrokerStatus::Impaired;
        } else if metrics.sum(BROKER_STATE) > Some(STATE_RUNNING) {
            self.status = BrokerStatus::ShuttingDown;
        }
    }
}

/// The zone of each broker that can lead partitions.
pub struct LeaderZones<'a>(pub BTreeMap<i32, &'a str>);

impl LeaderZones<'_> {
    /// Names a topic with the zones that lead none of its partitions, as in `orders (az3)`, if there are any. Producers
    /// in those zones cannot keep their records there (KIP-1123). `leaders` has the leader of each partition, or -1.
    ///
    /// Internal topics have no such producers, and a topic with one partition has it for the sake of ordering.
    pub fn missing_in(&self, topic: &str, leaders: impl ExactSizeIterator<Item = i32>) -> Option<String> {
        if is_internal(topic) || leaders.len() < 2 {
            return None;
        }
        let mut missing: BTreeSet<&str> = self.0.values().copied().collect();
        for leader in leaders {
            // An offline partition is a failure, and a leader without a zone could be in any.
            missing.remove(self.0.get(&leader)?);
        }
        (!missing.is_empty()).then(|| format!("{topic} ({})", Vec::from_iter(missing).join(", ")))
    }
}

/// Returns the zones that appear in `lists` but not in `racks`. Each list is one broker's value of [`ZoneRanges::KEY`].
pub fn zones_without_broker<'a>(
    lists: impl Iterator<Item = &'a str>,
    racks: impl Iterator<Item = &'a str>,
) -> Vec<String> {
    let ranges = lists.filter_map(|list| ZoneRanges::parse(list).ok());
    let mut zones: BTreeSet<String> = ranges.flat_map(ZoneRanges::into_zones).collect();
    for rack in racks {
        zones.remove(rack);
    }
    zones.into_iter().collect()
}

/// Formats a host and a port, with brackets around an IPv6 address.
pub fn address(host: &str, port: u16) -> String {
    if host.contains(':') { format!("[{host}]:{port}") } else { format!("{host}:{port}") }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn mapped_zone_that_no_broker_has_is_named_once() {
        let lists = ["10.0.1.0/24 = az1, 10.0.2.0/24=us-east-1a,", "10.0.2.0/24=us-east-1a", ""];
        assert_eq!(zones_without_broker(lists.into_iter(), ["az1", "az2"].into_iter()), ["us-east-1a"]);
    }

    #[test]
    fn zone_without_a_leader_is_named_only_if_more_leaders_would_help() {
        let zones = LeaderZones([(1, "a"), (2, "a"), (3, "b"), (4, "c")].into());
        let missing = |topic, leaders: &[i32]| zones.missing_in(topic, leaders.iter().copied());
        assert_eq!(missing("orders", &[1, 2]).unwrap(), "orders (b, c)");
        assert_eq!(missing("orders", &[2, 3, 4]), None);
        assert_eq!(missing("orders", &[1]), None);
        assert_eq!(missing("orders", &[1, 9]), None);
        assert_eq!(missing("__consumer_offsets", &[1, 2]), None);
    }
}
