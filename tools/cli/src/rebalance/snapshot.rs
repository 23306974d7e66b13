//! Reads what the planner needs to know about a cluster.

use std::collections::{BTreeMap, BTreeSet};

use sakia_admin::metadata::REMOTE_WAL;
use sakia_admin::planner::watch::{Immovable, Replica};
use sakia_admin::planner::{Broker, Cluster, Partition, Role};
use sakia_client::{BrokerAddress, Client, ClientError, OngoingReassignment, TopicConfigs, TopicPartition};
use sakia_config::UNCLEAN_ELECTION;
use sakia_config::internal_topics::{WAL_METADATA_TOPIC, is_internal};
use sakia_metadata::image::{TIERED, WAL_ACK};
use sakia_metadata::leader_ranking::PREFERRED_LEADER_RACKS;
use sakia_protocol::messages::describe_log_dirs::DescribeLogDirsResult;
use sakia_protocol::messages::metadata::MetadataResponseTopic;

use super::session::Session;
use super::throttle::THROTTLED_REPLICAS;
use crate::broker::{BrokerDescription, BrokerState};

const SEGMENT_BYTES: &str = "segment.bytes";

/// A cluster at one time.
#[derive(Default)]
pub(super) struct Snapshot {
    /// The cluster as it will be when the reassignments in progress have completed. The WAL metadata topic is left out,
    /// because the controller moves its partitions by itself (R24).
    pub cluster: Cluster,
    pub states: BTreeMap<i32, BrokerState>,
    /// The reassignments in progress, by the position of their partition in `cluster`.
    pub ongoing: BTreeMap<usize, OngoingReassignment>,
    /// The partitions whose reassignment could not complete or could lose records.
    pub immovable: BTreeMap<usize, Immovable>,
    /// The `segment.bytes` of the tiered partitions.
    pub tiered_segment_bytes: BTreeMap<usize, u64>,
    /// The replicas in `cluster` that are on running brokers, and are not in the ISR or are offline.
    pub out_of_sync: BTreeSet<Replica>,
    pub offline: BTreeSet<Replica>,
    /// The topics that have throttled replicas, with the values of [`THROTTLED_REPLICAS`].
    pub throttled_topics: BTreeMap<String, [String; 2]>,
    /// The log directories of the running brokers.
    pub log_dirs: BTreeMap<i32, Vec<DescribeLogDirsResult>>,
}

#[derive(Default)]
struct BrokerReports {
    brokers: BTreeMap<i32, (Option<String>, BrokerState)>,
    log_dirs: BTreeMap<i32, Vec<DescribeLogDirsResult>>,
    /// The size of the largest replica of each partition.
    sizes: BTreeMap<TopicPartition, u64>,
    /// Whether any broker has a remote WAL. Without one, the configs of the topics have no effect.
    has_remote_wal: bool,
}

impl Snapshot {
    /// Reads the cluster. The broker `leaving` is to be drained or, if there is none, all unregistered brokers are.
    pub(super) fn read(session: &mut Session, leaving: Option<i32>) -> Result<Self, ClientError> {
        Self::read_with(session, leaving, |_, error| Err(error))
    }

    /// Like [`Self::read`], but `on_error` may supply the state of an unfenced broker that could not be read.
    pub(super) fn read_with(
        session: &mut Session,
        leaving: Option<i32>,
        on_error: impl Fn(i32, ClientError) -> Result<BrokerState, ClientError>,
    ) -> Result<Self, ClientError> {
        // Any broker can list the others, which the session needs if that one cannot reach the controller.
        let brokers =
            session.run(|client| client.metadata(Some(&[]))?.brokers.iter().map(BrokerAddress::of).collect())?;
        session.set_brokers(brokers);
        let (snapshot, reports) = session.run(|client| {
            let reports = read_brokers(client, &on_error)?;
            let ongoing = client.list_partition_reassignments()?;
            let mut topics = client.metadata(None)?.topics;
            topics.retain(|topic| topic.name.as_deref().is_some_and(|name| name != WAL_METADATA_TOPIC));
            topics.sort_by(|one, other| one.name.cmp(&other.name));
            let mut keys = vec![PREFERRED_LEADER_RACKS, REMOTE_WAL, WAL_ACK, UNCLEAN_ELECTION, TIERED, SEGMENT_BYTES];
            keys.extend(THROTTLED_REPLICAS);
            let names: Vec<&str> = topics.iter().filter_map(|topic| topic.name.as_deref()).collect();
            let configs = client.configs_of_topics(&names, Some(&keys))?;
            Ok((Self::new(&reports, &topics, &configs, ongoing, leaving), reports))
        })?;
        Ok(Self { log_dirs: reports.log_dirs, ..snapshot })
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
                snapshot.throttled_topics.insert(name.clone(), THROTTLED_REPLICAS.map(|key| config(key).to_owned()));
            }
            let is_true = |key: &str| config(key).eq_ignore_ascii_case("true");
            let has_object_ack = config(WAL_ACK) == "object";
            for partition in &topic.partitions {
                let at = snapshot.cluster.partitions.len();
                let key = (name.clone(), partition.partition_index);
                // Metadata lists the read replicas after the assigned replicas.
                let mut replicas = partition.replica_nodes.clone();
                replicas.retain(|id| state(*id) != BrokerState::ReadReplica);
                // Without a leader, a new replica can get the records only from the object store.
                let mut is_pinned = partition.leader_id < 0 && !has_object_ack;
                let in_sync_count = replicas.iter().filter(|id| partition.isr_nodes.contains(id)).count();
                if is_pinned {
                    snapshot.immovable.insert(at, Immovable::NoLeader);
                } else if !has_object_ack && is_true(UNCLEAN_ELECTION) && in_sync_count < 2 {
                    snapshot.immovable.insert(at, Immovable::UncleanElection);
                }
                if is_true(TIERED)
                    && let Ok(bytes) = config(SEGMENT_BYTES).parse()
                {
                    snapshot.tiered_segment_bytes.insert(at, bytes);
                }
                if let Some(ongoing) = ongoing.remove(&key) {
                    ids.extend(&ongoing.replicas);
                    replicas = ongoing.replicas.iter().copied().filter(|id| !ongoing.removing.contains(id)).collect();
                    let is_awaited = |id: &i32| is_down(id) && role(*id) == Role::Keep;
                    // A stand-in is being removed, and waits for any of the assigned replicas.
                    is_pinned |= ongoing.adding.iter().any(is_awaited) || replicas.iter().all(is_awaited);
                    snapshot.ongoing.insert(at, ongoing);
                }
                let running = replicas.iter().filter(|id| !is_down(id)).map(|&id| (at, id));
                snapshot.out_of_sync.extend(running.clone().filter(|(_, id)| !partition.isr_nodes.contains(id)));
                snapshot.offline.extend(running.filter(|(_, id)| partition.offline_replicas.contains(id)));
                ids.extend(&replicas);
                snapshot.cluster.partitions.push(Partition {
                    replicas,
                    bytes: reports.sizes.get(&key).copied().unwrap_or(0),
                    leader_racks: config(PREFERRED_LEADER_RACKS).to_owned(),
                    uses_remote_wal: reports.has_remote_wal
                        && (has_object_ack || is_true(REMOTE_WAL))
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

    /// Returns the topic and the index of the partition at this position.
    pub(super) fn key(&self, partition: usize) -> TopicPartition {
        let partition = &self.cluster.partitions[partition];
        (partition.topic.clone(), partition.index)
    }

    /// Returns whether the brokers have the same states, and the partitions the same replicas and reassignments. Topics
    /// that were created or deleted in between do not count, because that may never stop.
    pub(super) fn has_same_assignment(&self, other: &Self) -> bool {
        let others: BTreeMap<_, _> =
            other.cluster.partitions.iter().map(|it| ((&it.topic, it.index), &it.replicas)).collect();
        let is_same =
            |it: &Partition| others.get(&(&it.topic, it.index)).is_none_or(|replicas| **replicas == it.replicas);
        self.states == other.states
            && self.ongoing.values().eq(other.ongoing.values())
            && self.cluster.partitions.iter().all(is_same)
    }

    /// Returns the replicas that the partition at this position has now.
    pub(super) fn current_replicas(&self, partition: usize) -> &[i32] {
        self.ongoing.get(&partition).map_or(&self.cluster.partitions[partition].replicas, |ongoing| &ongoing.replicas)
    }
}

fn read_brokers(
    client: &mut Client,
    on_error: impl Fn(i32, ClientError) -> Result<BrokerState, ClientError>,
) -> Result<BrokerReports, ClientError> {
    let mut reports = BrokerReports::default();
    for broker in client.describe_cluster()?.brokers {
        let mut state = BrokerState::Fenced;
        if !broker.is_fenced {
            let address = BrokerAddress::advertised(broker.broker_id, &broker.host, broker.port)?;
            let id = broker.broker_id;
            let status = match client.connect_to(&address).and_then(|mut it| BrokerDescription::read(id, &mut it)) {
                Ok(status) => status,
                Err(error) => {
                    reports.brokers.insert(id, (broker.rack, on_error(id, error)?));
                    continue;
                }
            };
            state = status.state;
            reports.has_remote_wal |= status.has_remote_wal;
            for (partition, size) in status.sizes.into_iter().filter(|_| state != BrokerState::ReadReplica) {
                let largest = reports.sizes.entry(partition).or_default();
                *largest = size.max(*largest);
            }
            reports.log_dirs.insert(broker.broker_id, status.log_dirs);
        }
        reports.brokers.insert(broker.broker_id, (broker.rack, state));
    }
    Ok(reports)
}

#[cfg(test)]
pub(super) mod tests {
    use sakia_protocol::messages::metadata::MetadataResponsePartition;

    use super::*;

    /// Returns a snapshot of one partition of a topic with these configs. Brokers 1 and 2 are active, and 3 is fenced.
    pub(in crate::rebalance) fn snapshot_of(
        partition: MetadataResponsePartition,
        configs: &[(&str, &str)],
    ) -> Snapshot {
        let states = [BrokerState::Active, BrokerState::Active, BrokerState::Fenced];
        let reports = BrokerReports { brokers: (1..).zip(states.map(|it| (None, it))).collect(), ..Default::default() };
        let topic =
            MetadataResponseTopic { name: Some("t".to_owned()), partitions: vec![partition], ..Default::default() };
        let configs = configs.iter().map(|&(key, value)| (key.to_owned(), value.to_owned())).collect();
        Snapshot::new(&reports, &[topic], &BTreeMap::from([("t".to_owned(), configs)]), Vec::new(), None)
    }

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
    fn new_topic_does_not_change_the_assignment_but_a_new_replica_does() {
        let before = snapshot(1, "replica", Some(2), None);
        let mut after = snapshot(1, "replica", Some(2), None);
        after.cluster.partitions.insert(0, Partition { topic: "new".to_owned(), ..Partition::default() });
        after.ongoing = after.ongoing.into_values().map(|ongoing| (1, ongoing)).collect();
        assert!(before.has_same_assignment(&after) && after.has_same_assignment(&before));
        after.cluster.partitions[1].replicas.push(3);
        assert!(!before.has_same_assignment(&after));
    }

    #[test]
    fn partition_is_pinned_if_its_reassignment_could_not_complete() {
        let is_pinned =
            |leader, ack, adding, leaving| snapshot(leader, ack, adding, leaving).cluster.partitions[0].is_pinned;
        assert!(is_pinned(-1, "replica", None, None) && !is_pinned(-1, "object", None, None));
        assert!(is_pinned(1, "replica", Some(3), None) && !is_pinned(1, "replica", Some(3), Some(3)));
    }
}
