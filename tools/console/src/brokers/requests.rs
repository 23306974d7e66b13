//! The requests that the console may send. None of them changes anything.

use sakia_protocol::api::Request;
use sakia_protocol::messages;

/// A read-only request, with the version in which the console sends it.
pub(crate) trait ConsoleRequest: Request {
    const VERSION: i16;
}

macro_rules! console_requests {
    ($($module:ident::$name:ident = $version:literal,)+) => {
        $(impl ConsoleRequest for messages::$module::$name {
            const VERSION: i16 = $version;
        })+
    };
}

console_requests! {
    consumer_group_describe::ConsumerGroupDescribeRequest = 0,
    describe_acls::DescribeAclsRequest = 3,
    describe_client_quotas::DescribeClientQuotasRequest = 1,
    describe_cluster::DescribeClusterRequest = 2,
    describe_configs::DescribeConfigsRequest = 4,
    describe_groups::DescribeGroupsRequest = 5,
    describe_lag::DescribeLagRequest = 0,
    describe_log_dirs::DescribeLogDirsRequest = 4,
    describe_metrics::DescribeMetricsRequest = 0,
    describe_quorum::DescribeQuorumRequest = 2,
    describe_replicas::DescribeReplicasRequest = 0,
    describe_share_group_offsets::DescribeShareGroupOffsetsRequest = 1,
    describe_transactions::DescribeTransactionsRequest = 0,
    describe_user_scram_credentials::DescribeUserScramCredentialsRequest = 0,
    // In a later version, the leader could redirect the console to a replica in the zone of its user.
    fetch::FetchRequest = 10,
    list_groups::ListGroupsRequest = 5,
    list_offsets::ListOffsetsRequest = 7,
    list_partition_reassignments::ListPartitionReassignmentsRequest = 0,
    list_transactions::ListTransactionsRequest = 1,
    metadata::MetadataRequest = 12,
    offset_fetch::OffsetFetchRequest = 8,
    sasl_handshake::SaslHandshakeRequest = 1,
    share_group_describe::ShareGroupDescribeRequest = 1,
    streams_group_describe::StreamsGroupDescribeRequest = 1,
}
