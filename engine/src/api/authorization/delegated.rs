//! The APIs for which this step checks nothing.

use sakia_protocol::codec::Decode;
use sakia_protocol::messages;

/// A request whose permissions are checked elsewhere, or that needs none.
pub(in crate::api) trait Delegated: Decode {}

// As in Kafka, every client may send this request.
impl Delegated for messages::api_versions::ApiVersionsRequest {}

// Brokers share the handlers of these requests with controllers, including the check of each resource.
impl Delegated for messages::alter_configs::AlterConfigsRequest {}
impl Delegated for messages::describe_configs::DescribeConfigsRequest {}
impl Delegated for messages::incremental_alter_configs::IncrementalAlterConfigsRequest {}

// These requests are forwarded with the client's principal, and the controller authorizes them.
impl Delegated for messages::add_raft_voter::AddRaftVoterRequest {}
impl Delegated for messages::alter_client_quotas::AlterClientQuotasRequest {}
impl Delegated for messages::alter_partition_reassignments::AlterPartitionReassignmentsRequest {}
impl Delegated for messages::alter_user_scram_credentials::AlterUserScramCredentialsRequest {}
impl Delegated for messages::create_acls::CreateAclsRequest {}
impl Delegated for messages::create_partitions::CreatePartitionsRequest {}
impl Delegated for messages::create_topics::CreateTopicsRequest {}
impl Delegated for messages::delete_acls::DeleteAclsRequest {}
impl Delegated for messages::delete_topics::DeleteTopicsRequest {}
impl Delegated for messages::describe_quorum::DescribeQuorumRequest {}
impl Delegated for messages::elect_leaders::ElectLeadersRequest {}
impl Delegated for messages::list_partition_reassignments::ListPartitionReassignmentsRequest {}
impl Delegated for messages::remove_raft_voter::RemoveRaftVoterRequest {}
impl Delegated for messages::unregister_broker::UnregisterBrokerRequest {}
impl Delegated for messages::update_features::UpdateFeaturesRequest {}
