//! The brokers, topics and partitions of a cluster, as Kafka's admin APIs describe them to one user.
//!
//! [`ClusterMetadata::new`] reads the responses to DescribeCluster and Metadata. The configs and the reassignments are
//! optional, because they need further permissions. Without them, brokers and topics count as having the defaults.

use std::collections::BTreeMap;
use std::sync::Arc;

use sakia_config::internal_topics::is_internal;
use sakia_config::{MIN_INSYNC_REPLICAS, MIRROR_SOURCE, MIRROR_STATE, ResourceType, ZoneRanges};
use sakia_metadata::acl::AclOperation;
use sakia_metadata::image::{Configs, TIERED, WAL_ACK, WalAck};
use sakia_metadata::impairment::MAINTENANCE_MODE;
use sakia_protocol::ids::{BrokerId, TopicId};
use sakia_protocol::messages::describe_cluster::{DescribeClusterRequest, DescribeClusterResponse};
use sakia_protocol::messages::describe_configs::{
    DescribeConfigsRequest, DescribeConfigsResource, DescribeConfigsResponse, DescribeConfigsResult,
};
use sakia_protocol::messages::list_partition_reassignments::ListPartitionReassignmentsResponse;
use sakia_protocol::messages::metadata::{MetadataRequest, MetadataResponse, MetadataResponsePartition};

use crate::health::effective_min_isr;

/// The broker config that makes a broker a read replica.
pub const READ_REPLICA: &str = "remote.wal.read.replica.enable";
/// The topic config that replicates a topic through the remote WAL.
pub const REMOTE_WAL: &str = "remote.wal.storage.enable";

const BROKER_CONFIGS: [&str; 3] = [READ_REPLICA, MAINTENANCE_MODE, ZoneRanges::KEY];
const TOPIC_CONFIGS: [&str; 6] = [MIN_INSYNC_REPLICAS, WAL_ACK, REMOTE_WAL, TIERED, MIRROR_STATE, MIRROR_SOURCE];

/// The number of topics in one DescribeConfigs request, which is below every broker's limit on elements.
const TOPICS_PER_REQUEST: usize = 1_000;

/// The operations that a user may perform on a resource (KIP-430).
#[derive(Clone, Copy, Default)]
pub struct Permissions(i32);

impl Permissions {
    pub fn allow(self, operation: AclOperation) -> bool {
        self.0 & (1 << operation as i32) != 0
    }
}

#[derive(Clone, Default)]
pub struct ClusterMetadata {
    pub cluster_id: String,
    /// All registered brokers, including the fenced ones.
    pub brokers: BTreeMap<BrokerId, BrokerMetadata>,
    /// The topics that the user may describe, by name.
    pub topics: BTreeMap<String, Arc<TopicMetadata>>,
    pub permissions: Permissions,
    /// Whether the controller has failed to list the reassignments in progress.
    pub lacks_reassignments: bool,
    /// Whether none of the responding brokers reaches an active controller. Leaders and ISRs then do not change.
    pub lacks_controller: bool,
}

#[derive(Clone, Default)]
pub struct BrokerMetadata {
    pub host: String,
    pub port: u16,
    pub rack: Option<String>,
    pub is_fenced: bool,
    /// Whether the broker does not respond although it is not fenced.
    pub is_unresponsive: bool,
    /// The effective values of a few keys.
    pub configs: Configs,
}

#[derive(Clone, Default)]
pub struct TopicMetadata {
    pub id: TopicId,
    pub name: String,
    /// The effective values of a few keys, or none if the user lacks DescribeConfigs.
    pub configs: Configs,
    /// The partitions, in index order.
    pub partitions: Vec<PartitionMetadata>,
    pub permissions: Permissions,
}

#[derive(Clone, Default)]
pub struct PartitionMetadata {
    pub leader: Option<BrokerId>,
    /// The assigned replicas, with the preferred leader first. They include `adding` and `removing`.
    pub replicas: Vec<BrokerId>,
    pub isr: Vec<BrokerId>,
    pub adding: Vec<BrokerId>,
    pub removing: Vec<BrokerId>,
    /// Whether the ISR has a broker that does not respond.
    pub has_unresponsive_replica: bool,
}

impl ClusterMetadata {
    pub fn cluster_request() -> DescribeClusterRequest {
        DescribeClusterRequest {
            include_cluster_authorized_operations: true,
            include_fenced_brokers: true,
            ..Default::default()
        }
    }

    pub fn topics_request() -> MetadataRequest {
        MetadataRequest {
            topics: None,
            allow_auto_topic_creation: false,
            include_topic_authorized_operations: true,
            ..Default::default()
        }
    }

    /// Reads the responses to [`Self::cluster_request`] and [`Self::topics_request`].
    pub fn new(cluster: DescribeClusterResponse, metadata: MetadataResponse) -> Self {
        let brokers = cluster.brokers.into_iter().filter_map(|broker| {
            let described = BrokerMetadata {
                host: broker.host,
                port: broker.port.try_into().ok()?,
                rack: broker.rack,
                is_fenced: broker.is_fenced,
                ..BrokerMetadata::default()
            };
            Some((BrokerId::from_wire(broker.broker_id)?, described))
        });
        let topics = metadata.topics.into_iter().filter_map(|mut topic| {
            let name = topic.name?;
            topic.partitions.sort_by_key(|partition| partition.partition_index);
            let described = TopicMetadata {
                id: topic.topic_id,
                name: name.clone(),
                configs: Configs::new(),
                partitions: topic.partitions.iter().map(PartitionMetadata::new).collect(),
                permissions: Permissions(topic.topic_authorized_operations),
            };
            Some((name, Arc::new(described)))
        });
        Self {
            cluster_id: cluster.cluster_id,
            brokers: brokers.collect(),
            topics: topics.collect(),
            permissions: Permissions(cluster.cluster_authorized_operations),
            ..Self::default()
        }
    }

    /// Adds the brokers' own responses to [`Self::cluster_request`], which needs no permission. The metadata alone
    /// shows no failure that happens while no controller is active.
    pub fn add_probes(&mut self, responses: &BTreeMap<BrokerId, DescribeClusterResponse>) {
        self.lacks_controller = !responses.is_empty() && responses.values().all(|it| it.is_heartbeat_failing);
        for (id, broker) in &mut self.brokers {
            broker.is_unresponsive = !broker.is_fenced && !responses.contains_key(id);
        }
        if self.brokers.values().any(|broker| broker.is_unresponsive) {
            let is_unresponsive = |id| self.brokers.get(&id).is_some_and(|broker| broker.is_unresponsive);
            for partition in self.topics.values_mut().flat_map(|topic| &mut Arc::make_mut(topic).partitions) {
                partition.has_unresponsive_replica = partition.isr.iter().copied().any(is_unresponsive);
            }
        }
    }

    /// Returns the request for the configs of each broker, which only that broker can serve.
    pub fn broker_config_requests(&self) -> Vec<(BrokerId, DescribeConfigsRequest)> {
        if !self.permissions.allow(AclOperation::DescribeConfigs) {
            return Vec::new();
        }
        let request = |id: &BrokerId| (*id, config_request(ResourceType::Broker, &[id.to_string()], &BROKER_CONFIGS));
        self.brokers.keys().map(request).collect()
    }

    /// Without a response, the broker keeps the configs that it had in the `earlier` metadata.
    pub fn add_broker_configs(&mut self, id: BrokerId, response: Option<DescribeConfigsResponse>, earlier: &Self) {
        let Some(broker) = self.brokers.get_mut(&id) else { return };
        broker.configs = match response {
            Some(response) => response.results.into_iter().flat_map(configs_of).collect(),
            None => earlier.brokers.get(&id).map(|broker| broker.configs.clone()).unwrap_or_default(),
        };
        // Metadata lists a read replica as a member of the ISR, but it does not count for acks=all.
        if broker.is_read_replica() {
            for partition in self.topics.values_mut().flat_map(|topic| &mut Arc::make_mut(topic).partitions) {
                partition.replicas.retain(|replica| *replica != id);
                partition.isr.retain(|replica| *replica != id);
            }
        }
    }

    pub fn topic_config_requests(&self) -> Vec<DescribeConfigsRequest> {
        let allowed = self.topics.values().filter(|topic| topic.permissions.allow(AclOperation::DescribeConfigs));
        let names: Vec<String> = allowed.map(|topic| topic.name.clone()).collect();
        names
            .chunks(TOPICS_PER_REQUEST)
            .map(|names| config_request(ResourceType::Topic, names, &TOPIC_CONFIGS))
            .collect()
    }

    pub fn add_topic_configs(&mut self, response: DescribeConfigsResponse) {
        for result in response.results {
            if let Some(topic) = self.topics.get_mut(&result.resource_name) {
                Arc::make_mut(topic).configs = configs_of(result);
            }
        }
    }

    /// Returns whether it is worth asking the controller. A reassignment completes once all replicas are in sync.
    pub fn may_have_reassignments(&self) -> bool {
        self.permissions.allow(AclOperation::Describe) && self.partitions().any(|it| it.isr.len() < it.replicas.len())
    }

    pub fn add_reassignments(&mut self, response: ListPartitionReassignmentsResponse) {
        for entry in response.topics {
            let Some(topic) = self.topics.get_mut(&entry.name).map(Arc::make_mut) else { continue };
            for ongoing in entry.partitions {
                let index = usize::try_from(ongoing.partition_index).ok();
                let Some(partition) = index.and_then(|index| topic.partitions.get_mut(index)) else { continue };
                partition.adding = broker_ids(&ongoing.adding_replicas);
                partition.removing = broker_ids(&ongoing.removing_replicas);
            }
        }
    }

    pub fn partitions(&self) -> impl Iterator<Item = &PartitionMetadata> {
        self.topics.values().flat_map(|topic| &topic.partitions)
    }
}

impl BrokerMetadata {
    pub fn is_read_replica(&self) -> bool {
        is_true(&self.configs, READ_REPLICA)
    }

    pub fn is_in_maintenance(&self) -> bool {
        is_true(&self.configs, MAINTENANCE_MODE)
    }
}

impl TopicMetadata {
    /// Looks up a partition by its index on the wire.
    pub fn partition(&self, index: i32) -> Option<&PartitionMetadata> {
        self.partitions.get(usize::try_from(index).ok()?)
    }

    pub fn is_tiered(&self) -> bool {
        is_true(&self.configs, TIERED)
    }

    pub fn has_object_ack(&self) -> bool {
        WalAck::from_configs(&self.configs) == WalAck::Object
    }

    pub fn uses_remote_wal(&self) -> bool {
        !is_internal(&self.name) && (is_true(&self.configs, REMOTE_WAL) || self.has_object_ack())
    }

    /// Returns the size of the ISR that `acks=all` needs, which is 0 if it does not wait for replicas.
    pub fn min_isr(&self) -> usize {
        let configured = self.configs.get(MIN_INSYNC_REPLICAS).map(String::as_str);
        if self.has_object_ack() { 0 } else { effective_min_isr(&self.name, configured) }
    }
}

impl PartitionMetadata {
    fn new(partition: &MetadataResponsePartition) -> Self {
        Self {
            leader: BrokerId::from_wire(partition.leader_id),
            replicas: broker_ids(&partition.replica_nodes),
            isr: broker_ids(&partition.isr_nodes),
            ..Self::default()
        }
    }

    pub fn is_reassigning(&self) -> bool {
        !(self.adding.is_empty() && self.removing.is_empty())
    }

    /// Returns the replicas before the reassignment in progress, if there is one.
    pub fn original_replicas(&self) -> Vec<BrokerId> {
        self.replicas.iter().copied().filter(|id| !self.adding.contains(id)).collect()
    }

    /// Returns the replicas after the reassignment in progress, if there is one.
    pub fn target_replicas(&self) -> Vec<BrokerId> {
        self.replicas.iter().copied().filter(|id| !self.removing.contains(id)).collect()
    }
}

fn config_request(resource_type: ResourceType, names: &[String], keys: &[&str]) -> DescribeConfigsRequest {
    let resource = |name: &String| DescribeConfigsResource {
        resource_type: resource_type.to_wire(),
        resource_name: name.clone(),
        configuration_keys: Some(keys.iter().map(|key| (*key).to_owned()).collect()),
    };
    DescribeConfigsRequest { resources: names.iter().map(resource).collect(), ..Default::default() }
}

fn configs_of(result: DescribeConfigsResult) -> Configs {
    result.configs.into_iter().filter_map(|config| Some((config.name, config.value?))).collect()
}

fn is_true(configs: &Configs, key: &str) -> bool {
    configs.get(key).is_some_and(|value| value.trim().eq_ignore_ascii_case("true"))
}

fn broker_ids(ids: &[i32]) -> Vec<BrokerId> {
    ids.iter().copied().filter_map(BrokerId::from_wire).collect()
}

#[cfg(test)]
pub(crate) mod tests {
    use sakia_protocol::messages::describe_configs::DescribeConfigsResourceResult;

    use super::*;

    /// Returns a partition that the first member of `isr` leads.
    pub fn partition(replicas: &[i32], isr: &[i32]) -> PartitionMetadata {
        let isr = broker_ids(isr);
        PartitionMetadata { leader: isr.first().copied(), replicas: broker_ids(replicas), isr, ..Default::default() }
    }

    pub fn topic(partitions: Vec<PartitionMetadata>) -> TopicMetadata {
        TopicMetadata { name: "orders".to_owned(), partitions, ..Default::default() }
    }

    pub fn cluster(topic: TopicMetadata) -> ClusterMetadata {
        ClusterMetadata { topics: [(topic.name.clone(), Arc::new(topic))].into(), ..Default::default() }
    }

    #[test]
    fn read_replica_is_not_a_replica_of_any_partition() {
        let id = BrokerId::new(9);
        let mut metadata = cluster(topic(vec![partition(&[1, 2, 9], &[1, 9])]));
        metadata.brokers.insert(id, BrokerMetadata::default());
        let name = READ_REPLICA.to_owned();
        let configs = vec![DescribeConfigsResourceResult { name, value: Some("true".into()), ..Default::default() }];
        let results = vec![DescribeConfigsResult { configs, ..Default::default() }];
        metadata.add_broker_configs(
            id,
            Some(DescribeConfigsResponse { results, ..Default::default() }),
            &ClusterMetadata::default(),
        );
        let partition = metadata.partitions().next().unwrap();
        assert_eq!((&partition.replicas, &partition.isr), (&broker_ids(&[1, 2]), &broker_ids(&[1])));
    }
}
