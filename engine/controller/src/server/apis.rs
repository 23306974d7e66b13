//! The table of the APIs that the controller listener serves. Each entry declares who may use the API.

use std::future::ready;
use std::pin::Pin;

use sakia_metadata::acl::AclOperation::{self, Alter, AlterConfigs, ClusterAction, Describe, DescribeConfigs};
use sakia_network::connection::{Request, Response};
use sakia_protocol::api::ApiKey;
use sakia_protocol::api::error::ErrorCode;
use sakia_protocol::messages::{
    add_raft_voter, allocate_producer_ids, alter_client_quotas, alter_configs, alter_partition,
    alter_partition_reassignments, alter_user_scram_credentials, broker_heartbeat, broker_registration, create_acls,
    create_partitions, create_topics, delete_acls, delete_topics, describe_acls, describe_client_quotas,
    describe_cluster, describe_configs, describe_controllers, describe_quorum, describe_user_scram_credentials,
    elect_leaders, envelope, incremental_alter_configs, list_partition_reassignments, metadata_stream, open_wal_epoch,
    remove_raft_voter, stream_floor, unregister_broker, update_features,
};

use super::ErrorResponse;
use super::dispatch::reject;
use super::peers::reject_raft_message;

/// The client requests that brokers forward to the controller. Only these may be in an Envelope.
pub const FORWARDED_APIS: &[ApiKey] = &[
    ApiKey::CreateTopics,
    ApiKey::DeleteTopics,
    ApiKey::CreatePartitions,
    ApiKey::DescribeQuorum,
    ApiKey::AddRaftVoter,
    ApiKey::RemoveRaftVoter,
    ApiKey::UpdateFeatures,
    ApiKey::ElectLeaders,
    ApiKey::AlterPartitionReassignments,
    ApiKey::ListPartitionReassignments,
    ApiKey::AlterConfigs,
    ApiKey::IncrementalAlterConfigs,
    ApiKey::UnregisterBroker,
    ApiKey::CreateAcls,
    ApiKey::DeleteAcls,
    ApiKey::AlterUserScramCredentials,
    ApiKey::AlterClientQuotas,
];

/// The requests that the controller listener serves. The rules are those of Kafka's controller.
pub(super) const APIS: &[Api] = &[
    open(ApiKey::ApiVersions, 0, 5),
    open(ApiKey::SaslHandshake, 0, 1),
    open(ApiKey::SaslAuthenticate, 0, 2),
    per_entry::<create_topics::CreateTopicsRequest>(2, 7),
    per_entry::<delete_topics::DeleteTopicsRequest>(1, 6),
    per_entry::<create_partitions::CreatePartitionsRequest>(0, 3),
    per_entry::<describe_configs::DescribeConfigsRequest>(1, 4),
    per_entry::<alter_configs::AlterConfigsRequest>(0, 2),
    per_entry::<incremental_alter_configs::IncrementalAlterConfigsRequest>(0, 1),
    cluster::<elect_leaders::ElectLeadersRequest>(0, 2, Alter),
    cluster::<alter_partition_reassignments::AlterPartitionReassignmentsRequest>(0, 1, Alter),
    cluster::<list_partition_reassignments::ListPartitionReassignmentsRequest>(0, 0, Describe),
    cluster::<describe_quorum::DescribeQuorumRequest>(0, 2, Describe),
    cluster::<describe_cluster::DescribeClusterRequest>(0, 2, Alter),
    cluster::<add_raft_voter::AddRaftVoterRequest>(0, 1, Alter),
    cluster::<remove_raft_voter::RemoveRaftVoterRequest>(0, 0, Alter),
    cluster::<update_features::UpdateFeaturesRequest>(0, 2, Alter),
    cluster::<unregister_broker::UnregisterBrokerRequest>(0, 0, Alter),
    cluster::<describe_acls::DescribeAclsRequest>(1, 3, Describe),
    cluster::<create_acls::CreateAclsRequest>(1, 3, Alter),
    cluster::<delete_acls::DeleteAclsRequest>(1, 3, Alter),
    cluster::<describe_user_scram_credentials::DescribeUserScramCredentialsRequest>(0, 0, Describe),
    cluster::<alter_user_scram_credentials::AlterUserScramCredentialsRequest>(0, 0, Alter),
    cluster::<describe_client_quotas::DescribeClientQuotasRequest>(0, 1, DescribeConfigs),
    cluster::<alter_client_quotas::AlterClientQuotasRequest>(0, 1, AlterConfigs),
    cluster::<envelope::EnvelopeRequest>(0, 0, ClusterAction),
    cluster::<alter_partition::AlterPartitionRequest>(2, 3, ClusterAction),
    cluster::<broker_registration::BrokerRegistrationRequest>(0, 4, ClusterAction),
    cluster::<broker_heartbeat::BrokerHeartbeatRequest>(0, 1, ClusterAction),
    cluster::<allocate_producer_ids::AllocateProducerIdsRequest>(0, 0, ClusterAction),
    cluster::<metadata_stream::MetadataStreamRequest>(0, 0, ClusterAction),
    cluster::<open_wal_epoch::OpenWalEpochRequest>(0, 0, ClusterAction),
    cluster::<stream_floor::StreamFloorRequest>(0, 0, ClusterAction),
    cluster::<describe_controllers::DescribeControllersRequest>(0, 0, ClusterAction),
    raft(ApiKey::RaftAppendEntries),
    raft(ApiKey::RaftVote),
    raft(ApiKey::RaftPreVote),
    raft(ApiKey::RaftInstallSnapshot),
    raft(ApiKey::RaftTransferLeader),
    raft(ApiKey::RaftAnnounce),
];

pub(super) struct Api {
    pub(super) key: ApiKey,
    pub(super) min_version: i16,
    pub(super) max_version: i16,
    pub(super) rule: Rule,
}

/// Responds to a request with an error instead of handling it.
pub(super) type Reject = for<'a> fn(&'a Request, ErrorCode, &'static str) -> Rejection<'a>;

pub(super) type Rejection<'a> = Pin<Box<dyn Future<Output = Response> + 'a>>;

/// Who may use an API.
#[derive(Clone, Copy)]
pub(super) enum Rule {
    /// Every peer may use the API, even before the controller has loaded its metadata.
    Open,
    /// The peer needs this operation on the cluster.
    Cluster(AclOperation, Reject),
    /// The handler authorizes each topic or config resource, because the result depends on the entry.
    PerEntry(Reject),
}

impl Api {
    /// Returns the entry for the key and version of `request`.
    pub(super) fn of(request: &Request) -> Option<&'static Self> {
        let has_version = |api: &Self| (api.min_version..=api.max_version).contains(&request.api_version);
        APIS.iter().find(|api| api.key == request.api_key && has_version(api))
    }
}

/// Returns the operation on the cluster that an API needs, or `None` if it has another rule.
pub fn required_cluster_operation(key: ApiKey) -> Option<AclOperation> {
    match APIS.iter().find(|api| api.key == key)?.rule {
        Rule::Cluster(operation, _) => Some(operation),
        Rule::Open | Rule::PerEntry(_) => None,
    }
}

/// Returns whether an admin API can change the metadata.
pub(super) fn is_alteration(key: ApiKey) -> bool {
    FORWARDED_APIS.contains(&key) && !matches!(key, ApiKey::DescribeQuorum | ApiKey::ListPartitionReassignments)
}

const fn open(key: ApiKey, min_version: i16, max_version: i16) -> Api {
    Api { key, min_version, max_version, rule: Rule::Open }
}

const fn cluster<R: ErrorResponse>(min_version: i16, max_version: i16, operation: AclOperation) -> Api {
    Api { key: R::KEY, min_version, max_version, rule: Rule::Cluster(operation, reject::<R>) }
}

const fn per_entry<R: ErrorResponse>(min_version: i16, max_version: i16) -> Api {
    Api { key: R::KEY, min_version, max_version, rule: Rule::PerEntry(reject::<R>) }
}

const fn raft(key: ApiKey) -> Api {
    let reject: Reject = |request, error, message| Box::pin(ready(reject_raft_message(request, error, message)));
    Api { key, min_version: 0, max_version: 0, rule: Rule::Cluster(ClusterAction, reject) }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn private_apis_need_cluster_action_and_cannot_be_forwarded() {
        for api in APIS.iter().filter(|api| api.key.is_private() || api.key == ApiKey::Envelope) {
            assert!(matches!(api.rule, Rule::Cluster(ClusterAction, _)), "{:?}", api.key);
            assert!(!FORWARDED_APIS.contains(&api.key), "{:?}", api.key);
        }
    }

    #[test]
    fn forwarded_apis_are_served_and_authorized() {
        for key in FORWARDED_APIS {
            assert!(APIS.iter().any(|api| api.key == *key && !matches!(api.rule, Rule::Open)), "{key:?}");
        }
    }
}
