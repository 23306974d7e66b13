//! Reads what the planner needs to know about a cluster.

use std::collections::{BTreeMap, BTreeSet};

use sakia_admin::metadata::REMOTE_WAL;
use sakia_admin::planner::{Broker, Cluster, Partition, Role};
use sakia_client::{BrokerAddress, Client, ClientError, OngoingReassignment, TopicConfigs, TopicPartition};
use sakia_config::internal_topics::{WAL_METADATA_TOPIC, is_internal};
use sakia_metadata::image::WAL_ACK;
use sakia_metadata::leader_ranking::PREFERRED_LEADER_RACKS;
use sakia_protocol::messages::metadata::MetadataResponseTopic;

use super::session::Session;
use super::throttle::THROTTLED_REPLICAS;
use crate::broker::{BrokerDescription, BrokerState};

/// A cluster at one time.
#[derive(Default)]
pub(super) struct Snapshot {
    /// The cluster as it will be when the reassignments in progress have completed. The WAL metadata topic is left out,
    /// because the controller moves its partitions by itself (R24).
    pub cluster: Cluster,
    pub states: BTreeMap<i32, BrokerState>,
    /// The reassignments in progress, by the position of their partition in `cluster`.
    pub ongoing: BTreeMap<usize, OngoingReassignment>,
    /// The topics that have throttled replicas.
    pub throttled_topics: BTreeSet<String>,
}

#[derive(Default)]
struct BrokerReports {
    brokers: BTreeMap<i32, (Option<String>, BrokerState)>,
    addresses: Vec<BrokerAddress>,
    /// The size of the largest replica of each partition.
    sizes: BTreeMap<TopicPartition, u64>,
    /// Whether any broker has a remote WAL. Without one, the configs of the topics have no effect.
    has_remote_wal: bool,
}

impl Snapshot {
    /// Reads the cluster. The broker `leaving` is to be drained or, if there is none, all unregistered brokers are.
    pub(super) fn read(session: &mut Session, leaving: Option<i32>) -> Result<Self, ClientError> {
        let (snapshot, addresses) = session.run(|client| {
            let reports = read_brokers(client)?;
            let ongoing = client.list_partition_reassignments()?;
            let mut topics = client.metadata(None)?.topics;
            topics.retain(|topic| topic.name.as_deref().is_some_and(|name| name != WAL_METADATA_TOPIC));
            topics.sort_by(|one, other| one.name.cmp(&other.name));
            let keys = [PREFERRED_LEADER_RACKS, REMOTE_WAL, WAL_ACK, THROTTLED_REPLICAS[0], THROTTLED_REPLICAS[1]];
            let names: Vec<&str> = topics.iter().filter_map(|topic| topic.name.as_deref()).collect();
            let configs = client.configs_of_topics(&names, Some(&keys))?;
            Ok((Self::new(&reports, &topics, &configs, ongoing, leaving), reports.addresses))
        })?;
        session.add_addresses(addresses.into_iter());
        Ok(snapshot)
    }

    fn new(
        reports: &BrokerReports,
        topics: &[MetadataResponseTopic],
        configs: &TopicConfigs,
        ongoing: Vec<OngoingReassignment>,
        leaving: Option<i32>,
    ) -> Self {
        let mut ongoing: BTreeMap<_, _> =
            ongoing.into_iter().map(|it| ((it.topic.clone(), it.partition), it)).collect();
        let state = |id: i32| reports.brokers.get(&id).map_or(BrokerState::Unregistered, |(_, state)| *state);
        let role = |id: i32| match state(id) {
            _ if leaving == Some(id) => Role::Drain,
            BrokerState::Active => Role::Target,
            BrokerState::Unregistered if leaving.is_none() => Role::Drain,
            _ => Role::Keep,
        };
        let is_down = |id: &i32| matches!(state(*id), BrokerState::Fenced | BrokerState::Unregistered);
        let mut snapshot = Self::default();
        let mut ids = BTreeSet::from_iter(reports.brokers.keys().copied());
        for topic in topics {
            let Some((name, configs)) = topic.name.as_ref().and_then(|name| configs.get_key_value(name)) else {
                continue;
            };
            let config = |key: &str| configs.get(key).map_or("", |value| value.trim());
            if THROTTLED_REPLICAS.iter().any(|key| !config(key).is_empty()) {
                snapshot.throttled_topics.insert(name.clone());
            }
            let has_object_ack = config(WAL_ACK) == "object";
            for partition in &topic.partitions {
                let key = (name.clone(), partition.partition_index);
                // Metadata lists the read replicas after the assigned replicas.
                let mut replicas = partition.replica_nodes.clone();
                replicas.retain(|id| state(*id) != BrokerState::ReadReplica);
                // Without a leader, a new replica can get the records only from the object store.
                let mut is_pinned = partition.leader_id < 0 && !has_object_ack;
                if let Some(ongoing) = ongoing.remove(&key) {
                    ids.extend(&ongoing.replicas);
                    replicas = ongoing.replicas.iter().copied().filter(|id| !ongoing.removing.contains(id)).collect();
                    let is_awaited = |id: &i32| is_down(id) && role(*id) == Role::Keep;
                    // A stand-in is being removed, and waits for any of the assigned replicas.
                    is_pinned |= ongoing.adding.iter().any(is_awaited) || replicas.iter().all(is_awaited);
                    snapshot.ongoing.insert(snapshot.cluster.partitions.len(), ongoing);
                }
                ids.extend(&replicas);
                snapshot.cluster.partitions.push(Partition {
                    replicas,
                    bytes: reports.sizes.get(&key).copied().unwrap_or(0),
                    leader_racks: config(PREFERRED_LEADER_RACKS).to_owned(),
                    uses_remote_wal: reports.has_remote_wal
                        && (has_object_ack || config(REMOTE_WAL).eq_ignore_ascii_case("true"))
                        && !is_internal(name),
                    is_pinned,
                    topic: key.0,
                    index: key.1,
                });
            }
        }
        for id in ids {
            let rack = reports.brokers.get(&id).and_then(|(rack, _)| rack.clone());
            snapshot.cluster.brokers.push(Broker { id, rack, role: role(id) });
            snapshot.states.insert(id, state(id));
        }
        snapshot
    }

    /// Returns the partitions that have a replica on the broker, including one that a reassignment is removing.
    pub(super) fn partitions_on(&self, broker: i32) -> Vec<&Partition> {
        let partitions = self.cluster.partitions.iter().enumerate();
        partitions.filter(|(at, _)| self.current_replicas(*at).contains(&broker)).map(|(_, it)| it).collect()
    }

    /// Returns the replicas that the partition at this position has now.
    pub(super) fn current_replicas(&self, partition: usize) -> &[i32] {
        self.ongoing.get(&partition).map_or(&self.cluster.partitions[partition].replicas, |ongoing| &ongoing.replicas)
    }
}

fn read_brokers(client: &mut Client) -> Result<BrokerReports, ClientError> {
    let mut reports = BrokerReports::default();
    for broker in client.describe_cluster()?.brokers {
        let mut state = BrokerState::Fenced;
        if !broker.is_fenced {
            let address = BrokerAddress::advertised(broker.broker_id, &broker.host, broker.port)?;
            let status = BrokerDescription::read(broker.broker_id, &mut client.connect_to(&address)?)?;
            state = status.state;
            reports.has_remote_wal |= status.has_remote_wal;
            for (partition, size) in status.sizes.into_iter().filter(|_| state != BrokerState::ReadReplica) {
                let largest = reports.sizes.entry(partition).or_default();
                *largest = size.max(*largest);
            }
            reports.addresses.push(address);
        }
        reports.brokers.insert(broker.broker_id, (broker.rack, state));
    }
    Ok(reports)
}

#[cfg(test)]
mod tests {
    use sakia_protocol::messages::metadata::MetadataResponsePartition;

    use super::*;

    /// Returns a snapshot of one partition. Brokers 1 and 2 are active, 3 is fenced and 4 is a read replica.
    fn snapshot(leader_id: i32, ack: &str, adding: Option<i32>, leaving: Option<i32>) -> Snapshot {
        let states = [BrokerState::Active, BrokerState::Active, BrokerState::Fenced, BrokerState::ReadReplica];
        let reports = BrokerReports { brokers: (1..).zip(states.map(|it| (None, it))).collect(), ..Default::default() };
        let partition = MetadataResponsePartition { leader_id, replica_nodes: vec![1, 9, 4], ..Default::default() };
        let topic =
            MetadataResponseTopic { name: Some("t".to_owned()), partitions: vec![partition], ..Default::default() };
        let configs = BTreeMap::from([("t".to_owned(), BTreeMap::from([(WAL_ACK.to_owned(), ack.to_owned())]))]);
        let ongoing = adding.map(|id| OngoingReassignment {
            topic: "t".to_owned(),
            partition: 0,
            replicas: vec![id, 1, 9],
            adding: vec![id],
            removing: vec![9],
        });
        Snapshot::new(&reports, &[topic], &configs, Vec::from_iter(ongoing), leaving)
    }

    #[test]
    fn only_active_brokers_are_targets_and_read_replicas_hold_nothing() {
        let roles =
            |leaving| Vec::from_iter(snapshot(1, "replica", None, leaving).cluster.brokers.iter().map(|it| it.role));
        assert_eq!(roles(None), [Role::Target, Role::Target, Role::Keep, Role::Keep, Role::Drain]);
        assert_eq!(roles(Some(1)), [Role::Drain, Role::Target, Role::Keep, Role::Keep, Role::Keep]);
        assert_eq!(snapshot(1, "replica", None, None).cluster.partitions[0].replicas, [1, 9]);
    }

    #[test]
    fn reassignment_in_progress_is_planned_as_done_but_still_occupies_the_old_broker() {
        let snapshot = snapshot(1, "replica", Some(2), Some(9));
        assert_eq!(snapshot.cluster.partitions[0].replicas, [2, 1]);
        assert_eq!(snapshot.partitions_on(9).len(), 1);
    }

    #[test]
    fn partition_is_pinned_if_its_reassignment_could_not_complete() {
        let is_pinned =
            |leader, ack, adding, leaving| snapshot(leader, ack, adding, leaving).cluster.partitions[0].is_pinned;
        assert!(is_pinned(-1, "replica", None, None) && !is_pinned(-1, "object", None, None));
        assert!(is_pinned(1, "replica", Some(3), None) && !is_pinned(1, "replica", Some(3), Some(3)));
    }
}
