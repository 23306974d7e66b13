//! Extracts the error codes from each response type for the request error metrics.

use sakia_network::connection::RequestStats;

pub(super) trait ErrorCodes {
    fn record_errors(&self, stats: &RequestStats);
}

impl ErrorCodes for i16 {
    fn record_errors(&self, stats: &RequestStats) {
        stats.record_error(*self);
    }
}

impl<T: ErrorCodes> ErrorCodes for Vec<T> {
    fn record_errors(&self, stats: &RequestStats) {
        self.iter().for_each(|entry| entry.record_errors(stats));
    }
}

macro_rules! errors {
    ($($module:ident { $($name:ident: $($field:ident)+;)+ })*) => {
        $($(
            impl ErrorCodes for sakia_protocol::messages::$module::$name {
                fn record_errors(&self, stats: &RequestStats) {
                    $(ErrorCodes::record_errors(&self.$field, stats);)+
                }
            }
        )+)*
    };
}

errors! {
    add_offsets_to_txn { AddOffsetsToTxnResponse: error_code; }
    add_partitions_to_txn {
        AddPartitionsToTxnResponse: error_code results_by_transaction results_by_topic_v3_and_below;
        AddPartitionsToTxnResult: topic_results;
        AddPartitionsToTxnTopicResult: results_by_partition;
        AddPartitionsToTxnPartitionResult: partition_error_code;
    }
    add_raft_voter { AddRaftVoterResponse: error_code; }
    alter_client_quotas { AlterClientQuotasResponse: entries; QuotaAlterationResult: error_code; }
    alter_configs { AlterConfigsResponse: responses; AlterConfigsResourceResponse: error_code; }
    alter_partition_reassignments {
        AlterPartitionReassignmentsResponse: error_code responses;
        ReassignableTopicResponse: partitions;
        ReassignablePartitionResponse: error_code;
    }
    alter_replica_log_dirs {
        AlterReplicaLogDirsResponse: results;
        AlterReplicaLogDirTopicResult: partitions;
        AlterReplicaLogDirPartitionResult: error_code;
    }
    alter_user_scram_credentials {
        AlterUserScramCredentialsResponse: results;
        AlterUserScramCredentialsResult: error_code;
    }
    api_versions { ApiVersionsResponse: error_code; }
    consumer_group_describe { ConsumerGroupDescribeResponse: groups; DescribedGroup: error_code; }
    consumer_group_heartbeat { ConsumerGroupHeartbeatResponse: error_code; }
    create_acls { CreateAclsResponse: results; AclCreationResult: error_code; }
    create_partitions { CreatePartitionsResponse: results; CreatePartitionsTopicResult: error_code; }
    create_topics { CreateTopicsResponse: topics; CreatableTopicResult: error_code; }
    delete_acls { DeleteAclsResponse: filter_results; DeleteAclsFilterResult: error_code; }
    delete_groups { DeleteGroupsResponse: results; DeletableGroupResult: error_code; }
    delete_records {
        DeleteRecordsResponse: topics;
        DeleteRecordsTopicResult: partitions;
        DeleteRecordsPartitionResult: error_code;
    }
    delete_topics { DeleteTopicsResponse: responses; DeletableTopicResult: error_code; }
    describe_acls { DescribeAclsResponse: error_code; }
    describe_client_quotas { DescribeClientQuotasResponse: error_code; }
    describe_cluster { DescribeClusterResponse: error_code; }
    describe_groups { DescribeGroupsResponse: groups; DescribedGroup: error_code; }
    describe_controllers { DescribeControllersResponse: error_code; }
    describe_lag { DescribeLagResponse: error_code; }
    describe_log_dirs { DescribeLogDirsResponse: error_code results; DescribeLogDirsResult: error_code; }
    describe_metrics { DescribeMetricsResponse: error_code; }
    describe_producers { DescribeProducersResponse: topics; TopicResponse: partitions; PartitionResponse: error_code; }
    describe_quorum { DescribeQuorumResponse: error_code; }
    describe_replicas { DescribeReplicasResponse: error_code topics; TopicReplicas: error_code; }
    describe_topic_partitions {
        DescribeTopicPartitionsResponse: topics;
        DescribeTopicPartitionsResponseTopic: error_code partitions;
        DescribeTopicPartitionsResponsePartition: error_code;
    }
    describe_transactions { DescribeTransactionsResponse: transaction_states; TransactionState: error_code; }
    describe_user_scram_credentials {
        DescribeUserScramCredentialsResponse: error_code results;
        DescribeUserScramCredentialsResult: error_code;
    }
    elect_leaders {
        ElectLeadersResponse: error_code replica_election_results;
        ReplicaElectionResult: partition_result;
        PartitionResult: error_code;
    }
    end_txn { EndTxnResponse: error_code; }
    find_coordinator { FindCoordinatorResponse: error_code coordinators; Coordinator: error_code; }
    heartbeat { HeartbeatResponse: error_code; }
    incremental_alter_configs {
        IncrementalAlterConfigsResponse: responses;
        AlterConfigsResourceResponse: error_code;
    }
    describe_placement { DescribePlacementResponse: error_code; }
    init_producer_id { InitProducerIdResponse: error_code; }
    mirror_append { MirrorAppendResponse: error_code partitions; MirrorAppendResult: error_code; }
    mirror_heartbeat { MirrorHeartbeatResponse: error_code partition_error_codes; }
    move_partition { MovePartitionResponse: error_code; }
    join_group { JoinGroupResponse: error_code; }
    leave_group { LeaveGroupResponse: error_code members; MemberResponse: error_code; }
    list_config_resources { ListConfigResourcesResponse: error_code; }
    list_groups { ListGroupsResponse: error_code; }
    list_offsets {
        ListOffsetsResponse: topics;
        ListOffsetsTopicResponse: partitions;
        ListOffsetsPartitionResponse: error_code;
    }
    list_partition_reassignments { ListPartitionReassignmentsResponse: error_code; }
    list_transactions { ListTransactionsResponse: error_code; }
    metadata {
        MetadataResponse: error_code topics;
        MetadataResponseTopic: error_code partitions;
        MetadataResponsePartition: error_code;
    }
    offset_commit {
        OffsetCommitResponse: topics;
        OffsetCommitResponseTopic: partitions;
        OffsetCommitResponsePartition: error_code;
    }
    offset_delete {
        OffsetDeleteResponse: error_code topics;
        OffsetDeleteResponseTopic: partitions;
        OffsetDeleteResponsePartition: error_code;
    }
    offset_fetch {
        OffsetFetchResponse: error_code topics groups;
        OffsetFetchResponseTopic: partitions;
        OffsetFetchResponsePartition: error_code;
        OffsetFetchResponseGroup: error_code topics;
        OffsetFetchResponseTopics: partitions;
        OffsetFetchResponsePartitions: error_code;
    }
    offset_for_leader_epoch {
        OffsetForLeaderEpochResponse: topics;
        OffsetForLeaderTopicResult: partitions;
        EpochEndOffset: error_code;
    }
    produce {
        ProduceResponse: responses;
        TopicProduceResponse: partition_responses;
        PartitionProduceResponse: error_code;
    }
    remove_raft_voter { RemoveRaftVoterResponse: error_code; }
    relay { RelayResponse: error_code; }
    initialize_share_group_state {
        InitializeShareGroupStateResponse: results;
        TopicResult: partitions;
        PartitionResult: error_code;
    }
    read_share_group_state { ReadShareGroupStateResponse: results; TopicResult: partitions; PartitionResult: error_code; }
    write_share_group_state { WriteShareGroupStateResponse: results; TopicResult: partitions; PartitionResult: error_code; }
    delete_share_group_state {
        DeleteShareGroupStateResponse: results;
        TopicResult: partitions;
        PartitionResult: error_code;
    }
    read_share_group_state_summary {
        ReadShareGroupStateSummaryResponse: results;
        TopicResult: partitions;
        PartitionResult: error_code;
    }
    alter_share_group_offsets {
        AlterShareGroupOffsetsResponse: error_code responses;
        TopicResult: partitions;
        PartitionResult: error_code;
    }
    delete_share_group_offsets { DeleteShareGroupOffsetsResponse: error_code responses; TopicResult: error_code; }
    describe_share_group_offsets {
        DescribeShareGroupOffsetsResponse: groups;
        DescribedGroup: error_code topics;
        DescribedTopic: partitions;
        DescribedPartition: error_code;
    }
    share_acknowledge {
        ShareAcknowledgeResponse: error_code responses;
        ShareAcknowledgeTopicResponse: partitions;
        PartitionData: error_code;
    }
    share_fetch {
        ShareFetchResponse: error_code responses;
        ShareFetchableTopicResponse: partitions;
        PartitionData: error_code;
    }
    share_group_describe { ShareGroupDescribeResponse: groups; DescribedGroup: error_code; }
    share_group_heartbeat { ShareGroupHeartbeatResponse: error_code; }
    streams_group_describe { StreamsGroupDescribeResponse: groups; DescribedGroup: error_code; }
    streams_group_heartbeat { StreamsGroupHeartbeatResponse: error_code; }
    sync_group { SyncGroupResponse: error_code; }
    txn_offset_commit {
        TxnOffsetCommitResponse: topics;
        TxnOffsetCommitResponseTopic: partitions;
        TxnOffsetCommitResponsePartition: error_code;
    }
    unregister_broker { UnregisterBrokerResponse: error_code; }
    update_features { UpdateFeaturesResponse: error_code; }
    write_txn_markers {
        WriteTxnMarkersResponse: markers;
        WritableTxnMarkerResult: topics;
        WritableTxnMarkerTopicResult: partitions;
        WritableTxnMarkerPartitionResult: error_code;
    }
}
