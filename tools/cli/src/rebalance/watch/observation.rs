//! Turns what the brokers report into the input of the watcher.

use std::collections::BTreeMap;

use sakia_admin::health::capacity_bytes;
use sakia_admin::planner::Role;
use sakia_admin::planner::watch::{LogDir, Observation, Throughput, TopicSample};
use sakia_client::{BrokerAddress, Client, ClientError};
use sakia_metadata::impairment::MAINTENANCE_MODE;
use sakia_protocol::api::error::ErrorCode;
use sakia_protocol::messages::describe_replicas::DescribeReplicasRequest;

use crate::broker::BrokerState;
use crate::rebalance::snapshot::Snapshot;

/// A tiered partition usually has only its active segment and the one that is being uploaded left to copy.
const UNTIERED_SEGMENTS: u64 = 2;

pub(super) fn observe(snapshot: &Snapshot, throughput: &Throughput) -> Observation {
    let brokers_in = |states: &[BrokerState]| {
        snapshot.states.iter().filter(|(_, state)| states.contains(state)).map(|(id, _)| *id).collect()
    };
    let mut observed = Observation {
        cluster: snapshot.cluster.clone(),
        down: brokers_in(&[BrokerState::Fenced, BrokerState::Unregistered]),
        unregistered: brokers_in(&[BrokerState::Unregistered]),
        unresponsive: brokers_in(&[BrokerState::Unresponsive]),
        in_maintenance: brokers_in(&[BrokerState::Maintenance]),
        immovable: snapshot.immovable.clone(),
        out_of_sync: snapshot.out_of_sync.clone(),
        offline: snapshot.offline.clone(),
        reassigning: snapshot.ongoing.iter().map(|(at, ongoing)| (*at, ongoing.adding.clone())).collect(),
        rates: throughput.smoothed(&snapshot.cluster.partitions),
        ..Observation::default()
    };
    let is_read_replica = |id: i32| snapshot.states[&id] == BrokerState::ReadReplica;
    observed.cluster.brokers.retain(|broker| !is_read_replica(broker.id));
    for broker in observed.cluster.brokers.iter_mut().filter(|broker| broker.role == Role::Drain) {
        broker.role = Role::Keep;
    }
    for (&at, segment_bytes) in &snapshot.tiered_segment_bytes {
        observed.untiered_bytes_max.insert(at, segment_bytes.saturating_mul(UNTIERED_SEGMENTS));
    }

    let partitions = snapshot.cluster.partitions.iter().enumerate();
    let positions: BTreeMap<_, _> = partitions.map(|(at, it)| ((&it.topic, it.index), at)).collect();
    for (&broker, dirs) in snapshot.log_dirs.iter().filter(|(id, _)| !is_read_replica(**id)) {
        for dir in dirs.iter().filter(|dir| dir.error_code == ErrorCode::None.code()) {
            let mut replicas = Vec::new();
            for (topic, replica) in dir.topics.iter().flat_map(|it| it.partitions.iter().map(|one| (&it.name, one))) {
                let Some(&at) = positions.get(&(topic, replica.partition_index)) else { continue };
                if replica.is_future_key {
                    observed.changing_log_dir.insert((at, broker));
                } else {
                    replicas.push((at, u64::try_from(replica.partition_size).unwrap_or(0)));
                }
            }
            observed.log_dirs.push(LogDir {
                broker,
                path: dir.log_dir.clone(),
                total_bytes: u64::try_from(capacity_bytes(dir)).unwrap_or(0),
                free_bytes: u64::try_from(dir.usable_bytes).unwrap_or(0),
                is_cordoned: dir.is_cordoned,
                replicas,
            });
        }
    }
    observed
}

/// Asks the connected broker whether another one is in maintenance mode.
pub(super) fn is_in_maintenance(client: &mut Client, broker: i32) -> Result<bool, ClientError> {
    match client.broker_configs(broker, &[MAINTENANCE_MODE]) {
        Ok(configs) => Ok(configs.get(MAINTENANCE_MODE).is_some_and(|value| value == "true")),
        // Kafka has no such mode, and describes only the connected broker.
        Err(error) if error.code() == Some(ErrorCode::InvalidRequest) => Ok(false),
        Err(error) => Err(error),
    }
}

/// Asks every running broker for its produce rates and its offsets.
pub(super) fn sample_topics(client: &mut Client) -> Result<BTreeMap<String, TopicSample>, ClientError> {
    let request = DescribeReplicasRequest { topics: None, direct_replication_only: false, max_partitions: i32::MAX };
    let mut samples = BTreeMap::<String, TopicSample>::new();
    for broker in client.metadata(Some(&[]))?.brokers {
        for topic in client.connect_to(&BrokerAddress::of(&broker)?)?.describe_replicas(&request)? {
            let sample = samples.entry(topic.name).or_default();
            sample.bytes_in_rate += topic.bytes_in_rate;
            for replica in topic.partitions {
                let end_offset = sample.end_offsets.entry(replica.partition_index).or_default();
                *end_offset = replica.log_end_offset.max(*end_offset);
            }
        }
    }
    Ok(samples)
}

#[cfg(test)]
mod tests {
    use sakia_admin::planner::watch::Immovable;
    use sakia_config::UNCLEAN_ELECTION;
    use sakia_metadata::image::{TIERED, WAL_ACK};
    use sakia_protocol::messages::metadata::MetadataResponsePartition;

    use super::*;
    use crate::rebalance::snapshot::tests::snapshot_of;

    /// Observes a partition on brokers 1 to 3, of which the last is fenced.
    fn observe_partition(isr: &[i32], offline: &[i32], configs: &[(&str, &str)]) -> Observation {
        let partition = MetadataResponsePartition {
            leader_id: isr.first().copied().unwrap_or(-1),
            replica_nodes: vec![1, 2, 3],
            isr_nodes: isr.to_vec(),
            offline_replicas: offline.to_vec(),
            ..Default::default()
        };
        observe(&snapshot_of(partition, configs), &Throughput::default())
    }

    #[test]
    fn partition_is_immovable_if_a_move_could_lose_its_only_complete_copy() {
        let cause = |isr: &[i32], configs: &[_]| observe_partition(isr, &[], configs).immovable.get(&0).copied();
        let unclean = (UNCLEAN_ELECTION, "true");
        assert_eq!(cause(&[], &[]), Some(Immovable::NoLeader));
        assert_eq!(cause(&[1], &[unclean]), Some(Immovable::UncleanElection));
        assert_eq!(cause(&[1], &[]), None);
        assert_eq!(cause(&[1, 2], &[unclean]), None);
        assert_eq!(cause(&[], &[unclean, (WAL_ACK, "object")]), None);
    }

    #[test]
    fn only_replicas_on_running_brokers_count_as_offline_or_out_of_sync() {
        let observed = observe_partition(&[1], &[2, 3], &[]);
        assert_eq!((observed.offline, observed.out_of_sync), ([(0, 2)].into(), [(0, 2)].into()));
    }

    #[test]
    fn only_tiered_partitions_have_a_bound_on_what_is_copied() {
        let bounds =
            |tiered| observe_partition(&[1], &[], &[(TIERED, tiered), ("segment.bytes", "7")]).untiered_bytes_max;
        assert_eq!((bounds("true"), bounds("false")), ([(0, 14)].into(), BTreeMap::new()));
    }
}
