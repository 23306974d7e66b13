//! The rules of the requests that concern the cluster resource.

use sakia_metadata::acl::AclOperation::{Alter, ClusterAction, Describe, DescribeConfigs};
use sakia_metadata::acl::CLUSTER_NAME;
use sakia_metadata::acl::ResourceType::Cluster;
use sakia_protocol::messages::alter_replica_log_dirs::{
    AlterReplicaLogDirPartitionResult, AlterReplicaLogDirTopicResult, AlterReplicaLogDirsRequest,
    AlterReplicaLogDirsResponse,
};
use sakia_protocol::messages::describe_acls::{DescribeAclsRequest, DescribeAclsResponse};
use sakia_protocol::messages::describe_client_quotas::{DescribeClientQuotasRequest, DescribeClientQuotasResponse};
use sakia_protocol::messages::describe_cluster::{DescribeClusterRequest, DescribeClusterResponse};
use sakia_protocol::messages::describe_controllers::{DescribeControllersRequest, DescribeControllersResponse};
use sakia_protocol::messages::describe_log_dirs::{DescribeLogDirsRequest, DescribeLogDirsResponse};
use sakia_protocol::messages::describe_metrics::{DescribeMetricsRequest, DescribeMetricsResponse};
use sakia_protocol::messages::describe_placement::{DescribePlacementRequest, DescribePlacementResponse};
use sakia_protocol::messages::describe_user_scram_credentials::{
    DescribeUserScramCredentialsRequest, DescribeUserScramCredentialsResponse, DescribeUserScramCredentialsResult,
};
use sakia_protocol::messages::list_config_resources::{ListConfigResourcesRequest, ListConfigResourcesResponse};
use sakia_protocol::messages::mirror_append::{MirrorAppendRequest, MirrorAppendResponse};
use sakia_protocol::messages::mirror_heartbeat::{MirrorHeartbeatRequest, MirrorHeartbeatResponse};
use sakia_protocol::messages::move_partition::{MovePartitionRequest, MovePartitionResponse};
use sakia_protocol::messages::relay::{RelayRequest, RelayResponse};

use super::{AdminChange, Rule, RuleContext, denial_code, describe_change};

/// Implements [`Rule`] for requests that need one permission on the cluster and are denied with a top-level error code.
macro_rules! cluster_rules {
    ($($request:ident, $response:ident: $operation:ident;)*) => {$(
        impl Rule for $request {
            type Denied = ();

            fn authorize(&mut self, access: &RuleContext<'_>) -> Result<(), $response> {
                access
                    .require($operation, Cluster, CLUSTER_NAME)
                    .map_err(|error_code| $response { error_code, ..Default::default() })
            }
        }
    )*};
}

cluster_rules! {
    DescribeClientQuotasRequest, DescribeClientQuotasResponse: DescribeConfigs;
    DescribeLogDirsRequest, DescribeLogDirsResponse: Describe;
    // The handler hides the topics without the Describe permission, because rewriting a page would stall the shard.
    DescribeMetricsRequest, DescribeMetricsResponse: Describe;
    DescribePlacementRequest, DescribePlacementResponse: ClusterAction;
    ListConfigResourcesRequest, ListConfigResourcesResponse: DescribeConfigs;
    // Write on the topic would not do, because its producers have that. Alter also allows ACLs and markers.
    MirrorAppendRequest, MirrorAppendResponse: Alter;
    MirrorHeartbeatRequest, MirrorHeartbeatResponse: Alter;
    // The sender acts as any client that it names. Each request inside is authorized again, for that client.
    RelayRequest, RelayResponse: ClusterAction;
}

impl Rule for DescribeControllersRequest {
    type Denied = ();

    /// Requires the permissions for both metrics and configs, because the response has both.
    fn authorize(&mut self, access: &RuleContext<'_>) -> Result<(), DescribeControllersResponse> {
        [Describe, DescribeConfigs]
            .into_iter()
            .try_for_each(|operation| access.require(operation, Cluster, CLUSTER_NAME))
            .map_err(|error_code| DescribeControllersResponse { error_code, ..Default::default() })
    }
}

impl Rule for DescribeClusterRequest {
    type Denied = ();

    /// Every client may list the brokers.
    fn authorize(&mut self, _access: &RuleContext<'_>) -> Result<(), DescribeClusterResponse> {
        Ok(())
    }

    fn complete((): (), response: &mut DescribeClusterResponse, access: &RuleContext<'_>) {
        access.restrict_operations(&mut response.cluster_authorized_operations, Cluster, CLUSTER_NAME);
    }
}

impl Rule for AlterReplicaLogDirsRequest {
    type Denied = ();

    fn authorize(&mut self, access: &RuleContext<'_>) -> Result<(), AlterReplicaLogDirsResponse> {
        if access.authorize_cluster(Alter) {
            return Ok(());
        }
        let error_code = denial_code(Cluster);
        let partition = |partition_index| AlterReplicaLogDirPartitionResult { partition_index, error_code };
        let results = self.dirs.drain(..).flat_map(|dir| dir.topics).map(|topic| AlterReplicaLogDirTopicResult {
            topic_name: topic.name,
            partitions: topic.partitions.into_iter().map(partition).collect(),
        });
        Err(AlterReplicaLogDirsResponse { throttle_time_ms: 0, results: results.collect() })
    }

    fn admin_change(&self) -> Option<AdminChange> {
        let mut moves = Vec::new();
        for dir in &self.dirs {
            moves.extend(dir.topics.iter().map(|topic| format!("{} {:?}", topic.name, topic.partitions)));
            moves.push(format!("to {}", dir.path));
        }
        describe_change("requested the move of the replicas", moves.into_iter())
    }
}

impl Rule for DescribeAclsRequest {
    type Denied = ();

    fn authorize(&mut self, access: &RuleContext<'_>) -> Result<(), DescribeAclsResponse> {
        access.require(Describe, Cluster, CLUSTER_NAME).map_err(|error_code| DescribeAclsResponse {
            error_code,
            error_message: Some("The request needs the Describe permission on the cluster.".to_owned()),
            ..Default::default()
        })
    }
}

impl Rule for DescribeUserScramCredentialsRequest {
    type Denied = ();

    fn authorize(&mut self, access: &RuleContext<'_>) -> Result<(), DescribeUserScramCredentialsResponse> {
        access.require(Describe, Cluster, CLUSTER_NAME).map_err(|error_code| {
            let entry = DescribeUserScramCredentialsResult { error_code, error_message: None, ..Default::default() };
            let results = vec![entry; self.users.as_ref().map_or(0, Vec::len)];
            DescribeUserScramCredentialsResponse { throttle_time_ms: 0, error_code, error_message: None, results }
        })
    }
}

impl Rule for MovePartitionRequest {
    type Denied = ();

    fn authorize(&mut self, access: &RuleContext<'_>) -> Result<(), MovePartitionResponse> {
        access
            .require(ClusterAction, Cluster, CLUSTER_NAME)
            .map_err(|error_code| MovePartitionResponse { error_code, ..Default::default() })
    }

    fn admin_change(&self) -> Option<AdminChange> {
        let resource = format!("{}-{} to shard {}", self.topic, self.partition_index, self.shard);
        describe_change("requested the move of", std::iter::once(resource))
    }
}
