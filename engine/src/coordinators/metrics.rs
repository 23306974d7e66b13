//! Metrics of the coordinators.

use sakia_metrics::{Aggregation, Description, Gauges, Registry};

use crate::metrics::{summed_over_shards, to_gauge_value};

/// Numbers of groups, committed offsets and transactions. Each shard sets its own part.
pub struct CoordinatorMetrics {
    /// Groups by state: `Empty`, `PreparingRebalance`, `CompletingRebalance` and `Stable`.
    in_state: [Gauges; 4],
    groups: Gauges,
    offsets: Gauges,
    transactional_ids: Gauges,
    open_transactions: Gauges,
}

impl CoordinatorMetrics {
    /// Registers the metrics.
    #[must_use]
    pub fn new(registry: &Registry) -> Self {
        let gauges = |name, kafka, help| registry.gauges(summed_over_shards(name, kafka, help));
        let own_gauges =
            |name, help| registry.gauges(Description::new(name, help).labels(&["shard"]).aggregation(Aggregation::Sum));
        Self {
            in_state: [
                gauges(
                    "kafka_coordinator_group_groupmetadatamanager_numgroupsempty",
                    "kafka.coordinator.group:type=GroupMetadataManager,name=NumGroupsEmpty",
                    "Groups without members.",
                ),
                gauges(
                    "kafka_coordinator_group_groupmetadatamanager_numgroupspreparingrebalance",
                    "kafka.coordinator.group:type=GroupMetadataManager,name=NumGroupsPreparingRebalance",
                    "Groups waiting for their members to join.",
                ),
                gauges(
                    "kafka_coordinator_group_groupmetadatamanager_numgroupscompletingrebalance",
                    "kafka.coordinator.group:type=GroupMetadataManager,name=NumGroupsCompletingRebalance",
                    "Groups waiting for the group leader's assignment.",
                ),
                gauges(
                    "kafka_coordinator_group_groupmetadatamanager_numgroupsstable",
                    "kafka.coordinator.group:type=GroupMetadataManager,name=NumGroupsStable",
                    "Groups whose members all have an assignment.",
                ),
            ],
            groups: gauges(
                "kafka_coordinator_group_groupmetadatamanager_numgroups",
                "kafka.coordinator.group:type=GroupMetadataManager,name=NumGroups",
                "Groups coordinated by this broker.",
            ),
            offsets: gauges(
                "kafka_coordinator_group_groupmetadatamanager_numoffsets",
                "kafka.coordinator.group:type=GroupMetadataManager,name=NumOffsets",
                "Committed offsets of the groups coordinated by this broker.",
            ),
            transactional_ids: own_gauges("sakia_transactional_ids", "Transactional IDs coordinated by this broker."),
            open_transactions: own_gauges(
                "sakia_open_transactions",
                "Transactions coordinated by this broker that have begun and are not complete.",
            ),
        }
    }

    pub(super) fn publish_transactions(&self, shard: &str, ids: usize, open: usize) {
        self.transactional_ids.with(&[shard]).set(to_gauge_value(ids));
        self.open_transactions.with(&[shard]).set(to_gauge_value(open));
    }

    pub(super) fn publish(&self, shard: &str, groups_by_state: [usize; 4], offsets: usize) {
        for (gauges, count) in self.in_state.iter().zip(groups_by_state) {
            gauges.with(&[shard]).set(to_gauge_value(count));
        }
        self.groups.with(&[shard]).set(to_gauge_value(groups_by_state.iter().sum()));
        self.offsets.with(&[shard]).set(to_gauge_value(offsets));
    }
}
