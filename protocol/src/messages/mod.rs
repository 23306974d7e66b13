//! Request and response types, one module per API. Generated from `schema/` by `sakia-codegen`; do not edit.
//!
//! Fields use Kafka's names. A field that does not exist in a version is omitted when encoding and gets its
//! default value when decoding. A field that is nullable in any version is an `Option` that defaults to
//! `None`.

pub mod add_offsets_to_txn;
pub mod add_partitions_to_txn;
pub mod add_raft_voter;
pub mod allocate_producer_ids;
pub mod alter_client_quotas;
pub mod alter_configs;
pub mod alter_partition;
pub mod alter_partition_reassignments;
pub mod alter_replica_log_dirs;
pub mod alter_user_scram_credentials;
pub mod api_versions;
pub mod broker_heartbeat;
pub mod broker_registration;
pub mod console_envelope;
pub mod consumer_group_describe;
pub mod consumer_group_heartbeat;
pub mod create_acls;
pub mod create_partitions;
pub mod create_topics;
pub mod delete_acls;
pub mod delete_groups;
pub mod delete_records;
pub mod delete_topics;
pub mod describe_acls;
pub mod describe_client_quotas;
pub mod describe_cluster;
pub mod describe_configs;
pub mod describe_groups;
pub mod describe_log_dirs;
pub mod describe_metrics;
pub mod describe_placement;
pub mod describe_producers;
pub mod describe_quorum;
pub mod describe_replicas;
pub mod describe_topic_partitions;
pub mod describe_transactions;
pub mod describe_user_scram_credentials;
pub mod elect_leaders;
pub mod end_txn;
pub mod envelope;
pub mod fetch;
pub mod find_coordinator;
pub mod heartbeat;
pub mod incremental_alter_configs;
pub mod init_producer_id;
pub mod join_group;
pub mod leave_group;
pub mod list_config_resources;
pub mod list_groups;
pub mod list_offsets;
pub mod list_partition_reassignments;
pub mod list_transactions;
pub mod metadata;
pub mod metadata_stream;
pub mod move_partition;
pub mod offset_commit;
pub mod offset_delete;
pub mod offset_fetch;
pub mod offset_for_leader_epoch;
pub mod open_wal_epoch;
pub mod produce;
pub mod relay;
pub mod remove_raft_voter;
pub mod sasl_authenticate;
pub mod sasl_handshake;
pub mod stream_floor;
pub mod sync_group;
pub mod txn_offset_commit;
pub mod unregister_broker;
pub mod update_features;
pub mod write_txn_markers;

/// Invokes the macro `$visit` with a list of all generated APIs. Each entry has the API key, module,
/// version range, first flexible version, request type and response type.
#[macro_export]
macro_rules! for_each_api {
    ($visit:ident) => {
        $visit! {
            Produce produce 3..=13, 9, ProduceRequest ProduceResponse;
            Fetch fetch 4..=18, 12, FetchRequest FetchResponse;
            ListOffsets list_offsets 1..=11, 6, ListOffsetsRequest ListOffsetsResponse;
            Metadata metadata 0..=13, 9, MetadataRequest MetadataResponse;
            OffsetCommit offset_commit 2..=10, 8, OffsetCommitRequest OffsetCommitResponse;
            OffsetFetch offset_fetch 1..=10, 6, OffsetFetchRequest OffsetFetchResponse;
            FindCoordinator find_coordinator 0..=6, 3, FindCoordinatorRequest FindCoordinatorResponse;
            JoinGroup join_group 0..=9, 6, JoinGroupRequest JoinGroupResponse;
            Heartbeat heartbeat 0..=4, 4, HeartbeatRequest HeartbeatResponse;
            LeaveGroup leave_group 0..=5, 4, LeaveGroupRequest LeaveGroupResponse;
            SyncGroup sync_group 0..=5, 4, SyncGroupRequest SyncGroupResponse;
            DescribeGroups describe_groups 0..=6, 5, DescribeGroupsRequest DescribeGroupsResponse;
            ListGroups list_groups 0..=5, 3, ListGroupsRequest ListGroupsResponse;
            SaslHandshake sasl_handshake 0..=1, 32767, SaslHandshakeRequest SaslHandshakeResponse;
            ApiVersions api_versions 0..=5, 3, ApiVersionsRequest ApiVersionsResponse;
            CreateTopics create_topics 2..=7, 5, CreateTopicsRequest CreateTopicsResponse;
            DeleteTopics delete_topics 1..=6, 4, DeleteTopicsRequest DeleteTopicsResponse;
            DeleteRecords delete_records 0..=2, 2, DeleteRecordsRequest DeleteRecordsResponse;
            InitProducerId init_producer_id 0..=5, 2, InitProducerIdRequest InitProducerIdResponse;
            OffsetForLeaderEpoch offset_for_leader_epoch 2..=4, 4, OffsetForLeaderEpochRequest OffsetForLeaderEpochResponse;
            AddPartitionsToTxn add_partitions_to_txn 0..=5, 3, AddPartitionsToTxnRequest AddPartitionsToTxnResponse;
            AddOffsetsToTxn add_offsets_to_txn 0..=4, 3, AddOffsetsToTxnRequest AddOffsetsToTxnResponse;
            EndTxn end_txn 0..=5, 3, EndTxnRequest EndTxnResponse;
            WriteTxnMarkers write_txn_markers 1..=2, 1, WriteTxnMarkersRequest WriteTxnMarkersResponse;
            TxnOffsetCommit txn_offset_commit 0..=6, 3, TxnOffsetCommitRequest TxnOffsetCommitResponse;
            DescribeAcls describe_acls 1..=3, 2, DescribeAclsRequest DescribeAclsResponse;
            CreateAcls create_acls 1..=3, 2, CreateAclsRequest CreateAclsResponse;
            DeleteAcls delete_acls 1..=3, 2, DeleteAclsRequest DeleteAclsResponse;
            DescribeConfigs describe_configs 1..=4, 4, DescribeConfigsRequest DescribeConfigsResponse;
            AlterConfigs alter_configs 0..=2, 2, AlterConfigsRequest AlterConfigsResponse;
            AlterReplicaLogDirs alter_replica_log_dirs 1..=2, 2, AlterReplicaLogDirsRequest AlterReplicaLogDirsResponse;
            DescribeLogDirs describe_log_dirs 1..=5, 2, DescribeLogDirsRequest DescribeLogDirsResponse;
            SaslAuthenticate sasl_authenticate 0..=2, 2, SaslAuthenticateRequest SaslAuthenticateResponse;
            CreatePartitions create_partitions 0..=3, 2, CreatePartitionsRequest CreatePartitionsResponse;
            DeleteGroups delete_groups 0..=3, 2, DeleteGroupsRequest DeleteGroupsResponse;
            ElectLeaders elect_leaders 0..=2, 2, ElectLeadersRequest ElectLeadersResponse;
            IncrementalAlterConfigs incremental_alter_configs 0..=1, 1, IncrementalAlterConfigsRequest IncrementalAlterConfigsResponse;
            AlterPartitionReassignments alter_partition_reassignments 0..=1, 0, AlterPartitionReassignmentsRequest AlterPartitionReassignmentsResponse;
            ListPartitionReassignments list_partition_reassignments 0..=0, 0, ListPartitionReassignmentsRequest ListPartitionReassignmentsResponse;
            OffsetDelete offset_delete 0..=0, 32767, OffsetDeleteRequest OffsetDeleteResponse;
            DescribeClientQuotas describe_client_quotas 0..=1, 1, DescribeClientQuotasRequest DescribeClientQuotasResponse;
            AlterClientQuotas alter_client_quotas 0..=1, 1, AlterClientQuotasRequest AlterClientQuotasResponse;
            DescribeUserScramCredentials describe_user_scram_credentials 0..=0, 0, DescribeUserScramCredentialsRequest DescribeUserScramCredentialsResponse;
            AlterUserScramCredentials alter_user_scram_credentials 0..=0, 0, AlterUserScramCredentialsRequest AlterUserScramCredentialsResponse;
            DescribeQuorum describe_quorum 0..=2, 0, DescribeQuorumRequest DescribeQuorumResponse;
            AlterPartition alter_partition 2..=3, 0, AlterPartitionRequest AlterPartitionResponse;
            UpdateFeatures update_features 0..=2, 0, UpdateFeaturesRequest UpdateFeaturesResponse;
            Envelope envelope 0..=0, 0, EnvelopeRequest EnvelopeResponse;
            DescribeCluster describe_cluster 0..=2, 0, DescribeClusterRequest DescribeClusterResponse;
            DescribeProducers describe_producers 0..=0, 0, DescribeProducersRequest DescribeProducersResponse;
            BrokerRegistration broker_registration 0..=4, 0, BrokerRegistrationRequest BrokerRegistrationResponse;
            BrokerHeartbeat broker_heartbeat 0..=1, 0, BrokerHeartbeatRequest BrokerHeartbeatResponse;
            UnregisterBroker unregister_broker 0..=0, 0, UnregisterBrokerRequest UnregisterBrokerResponse;
            DescribeTransactions describe_transactions 0..=0, 0, DescribeTransactionsRequest DescribeTransactionsResponse;
            ListTransactions list_transactions 0..=2, 0, ListTransactionsRequest ListTransactionsResponse;
            AllocateProducerIds allocate_producer_ids 0..=0, 0, AllocateProducerIdsRequest AllocateProducerIdsResponse;
            ConsumerGroupHeartbeat consumer_group_heartbeat 0..=1, 0, ConsumerGroupHeartbeatRequest ConsumerGroupHeartbeatResponse;
            ConsumerGroupDescribe consumer_group_describe 0..=1, 0, ConsumerGroupDescribeRequest ConsumerGroupDescribeResponse;
            ListConfigResources list_config_resources 0..=1, 0, ListConfigResourcesRequest ListConfigResourcesResponse;
            DescribeTopicPartitions describe_topic_partitions 0..=0, 0, DescribeTopicPartitionsRequest DescribeTopicPartitionsResponse;
            AddRaftVoter add_raft_voter 0..=1, 0, AddRaftVoterRequest AddRaftVoterResponse;
            RemoveRaftVoter remove_raft_voter 0..=0, 0, RemoveRaftVoterRequest RemoveRaftVoterResponse;
            MetadataStream metadata_stream 0..=0, 0, MetadataStreamRequest MetadataStreamResponse;
            OpenWalEpoch open_wal_epoch 0..=0, 0, OpenWalEpochRequest OpenWalEpochResponse;
            StreamFloor stream_floor 0..=0, 0, StreamFloorRequest StreamFloorResponse;
            DescribePlacement describe_placement 0..=0, 0, DescribePlacementRequest DescribePlacementResponse;
            MovePartition move_partition 0..=0, 0, MovePartitionRequest MovePartitionResponse;
            DescribeMetrics describe_metrics 0..=0, 0, DescribeMetricsRequest DescribeMetricsResponse;
            DescribeReplicas describe_replicas 0..=0, 0, DescribeReplicasRequest DescribeReplicasResponse;
            ConsoleEnvelope console_envelope 0..=0, 0, ConsoleEnvelopeRequest ConsoleEnvelopeResponse;
            Relay relay 0..=0, 0, RelayRequest RelayResponse;
        }
    };
}
