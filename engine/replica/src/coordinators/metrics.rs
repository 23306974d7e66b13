//! Metrics of the coordinators.

use sakia_coordinator::group::classic::State;
use sakia_coordinator::group::metadata::GroupType;
use sakia_coordinator::group::{GroupCounts, GroupLimitGauges, GroupState};
use sakia_metrics::{Counter, Gauges, LimitGauge, Registry, declare_metrics, metric};

use crate::metrics::{summed_over_shards, to_gauge_value};

declare_metrics! {
    /// Numbers of groups, committed offsets and transactions. Each shard sets its own part.
    pub struct CoordinatorMetrics {
        /// Classic groups without members.
        empty: Gauges = summed_over_shards("kafka_coordinator_group_groupmetadatamanager_numgroupsempty")
            .kafka("kafka.coordinator.group:type=GroupMetadataManager,name=NumGroupsEmpty"),
        /// Classic groups waiting for their members to join.
        preparing: Gauges =
            summed_over_shards("kafka_coordinator_group_groupmetadatamanager_numgroupspreparingrebalance")
                .kafka("kafka.coordinator.group:type=GroupMetadataManager,name=NumGroupsPreparingRebalance"),
        /// Classic groups waiting for the group leader's assignment.
        completing: Gauges =
            summed_over_shards("kafka_coordinator_group_groupmetadatamanager_numgroupscompletingrebalance")
                .kafka("kafka.coordinator.group:type=GroupMetadataManager,name=NumGroupsCompletingRebalance"),
        /// Classic groups whose members all have an assignment.
        stable: Gauges = summed_over_shards("kafka_coordinator_group_groupmetadatamanager_numgroupsstable")
            .kafka("kafka.coordinator.group:type=GroupMetadataManager,name=NumGroupsStable"),
        /// Classic groups coordinated by this broker.
        groups: Gauges = summed_over_shards("kafka_coordinator_group_groupmetadatamanager_numgroups")
            .kafka("kafka.coordinator.group:type=GroupMetadataManager,name=NumGroups"),
        /// Groups coordinated by this broker, by protocol, such as `classic` or `consumer`.
        by_protocol: Gauges = metric("kafka_server_group_coordinator_metrics_group_count")
            .labels(&["protocol"])
            .kafka("kafka.server:type=group-coordinator-metrics,name=group-count"),
        /// Consumer groups (KIP-848) by state: `empty`, `assigning`, `reconciling` or `stable`.
        consumer_groups: Gauges = metric("kafka_server_group_coordinator_metrics_consumer_group_count")
            .labels(&["state"])
            .kafka("kafka.server:type=group-coordinator-metrics,name=consumer-group-count"),
        /// Share groups (KIP-932) by state: `empty` or `stable`.
        share_groups: Gauges = metric("kafka_server_group_coordinator_metrics_share_group_count")
            .labels(&["state"])
            .kafka("kafka.server:type=group-coordinator-metrics,name=share-group-count"),
        /// Streams groups (KIP-1071) by state: `empty`, `notready`, `assigning`, `reconciling` or `stable`.
        streams_groups: Gauges = metric("kafka_server_group_coordinator_metrics_streams_group_count")
            .labels(&["state"])
            .kafka("kafka.server:type=group-coordinator-metrics,name=streams-group-count"),
        pub(super) rebalances: RebalanceCounters,
        /// Committed offsets of the groups coordinated by this broker.
        offsets: Gauges = summed_over_shards("kafka_coordinator_group_groupmetadatamanager_numoffsets")
            .kafka("kafka.coordinator.group:type=GroupMetadataManager,name=NumOffsets"),
        /// Transactional IDs coordinated by this broker.
        transactional_ids: Gauges = summed_over_shards("sakia_transactional_ids"),
        /// Transactions coordinated by this broker that have begun and are not complete.
        open_transactions: Gauges = summed_over_shards("sakia_open_transactions"),
        pub(super) group_limits: GroupLimitGauges => group_limit_gauges,
        pub(super) commit_timeout: LimitGauge =>
            |registry: &Registry| registry.limits().gauge("offsets.commit.timeout.ms"),
    }
}

declare_metrics! {
    /// Rebalances of the groups whose assignments the coordinator computes.
    #[derive(Clone)]
    pub struct RebalanceCounters {
        /// Group epochs that consumer groups (KIP-848) have started.
        consumer: Counter = metric("kafka_server_group_coordinator_metrics_consumer_group_rebalance_total")
            .kafka("kafka.server:type=group-coordinator-metrics,name=consumer-group-rebalance-count"),
        /// Group epochs that share groups have started.
        share: Counter = metric("kafka_server_group_coordinator_metrics_share_group_rebalance_total")
            .kafka("kafka.server:type=group-coordinator-metrics,name=share-group-rebalance-count"),
        /// Group epochs that streams groups have started.
        streams: Counter = metric("kafka_server_group_coordinator_metrics_streams_group_rebalance_total")
            .kafka("kafka.server:type=group-coordinator-metrics,name=streams-group-rebalance-count"),
    }
}

impl RebalanceCounters {
    pub(super) fn of(&self, group_type: GroupType) -> &Counter {
        match group_type {
            GroupType::Consumer => &self.consumer,
            GroupType::Share => &self.share,
            GroupType::Streams => &self.streams,
        }
    }
}

fn group_limit_gauges(registry: &Registry) -> GroupLimitGauges {
    let limits = registry.limits();
    GroupLimitGauges {
        classic_group_size: limits.gauge("group.max.size"),
        consumer_group_size: limits.gauge("group.consumer.max.size"),
        share_group_size: limits.gauge("group.share.max.size"),
        streams_group_size: limits.gauge("group.streams.max.size"),
        offset_metadata_bytes: limits.gauge("offset.metadata.max.bytes"),
    }
}

impl CoordinatorMetrics {
    pub(super) fn publish_transactions(&self, shard: &str, ids: usize, open: usize) {
        self.transactional_ids.with(&[shard]).set(to_gauge_value(ids));
        self.open_transactions.with(&[shard]).set(to_gauge_value(open));
    }

    /// The gauges with labels are shared by all shards, so each shard adds the change since its `previous` counts.
    pub(super) fn publish_groups(&self, shard: &str, counts: &GroupCounts, previous: &GroupCounts) {
        let count = |counts: &GroupCounts, state| to_gauge_value(counts.by_state.get(&state).copied().unwrap_or(0));
        let classic = State::ALL.map(|state| count(counts, GroupState::Classic(state)));
        for (gauges, count) in [&self.empty, &self.preparing, &self.completing, &self.stable].into_iter().zip(classic) {
            gauges.with(&[shard]).set(count);
        }
        self.groups.with(&[shard]).set(classic.iter().sum());
        self.offsets.with(&[shard]).set(to_gauge_value(counts.offsets));
        for state in GroupState::all() {
            let change = count(counts, state) - count(previous, state);
            self.by_protocol.with(&[state.group_type()]).add(change);
            let by_state = match state {
                GroupState::Modern(GroupType::Consumer, _) => &self.consumer_groups,
                GroupState::Modern(GroupType::Share, _) => &self.share_groups,
                GroupState::Modern(GroupType::Streams, _) => &self.streams_groups,
                _ => continue,
            };
            by_state.with(&[&state.name().to_ascii_lowercase()]).add(change);
        }
    }
}
