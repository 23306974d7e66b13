//! Metrics of the coordinators.

use sakia_coordinator::group::classic::State;
use sakia_coordinator::group::{GroupCounts, GroupState};
use sakia_metrics::{Aggregation, Counter, Description, Gauges, Registry};

use crate::metrics::{summed_over_shards, to_gauge_value};

/// Numbers of groups, committed offsets and transactions. Each shard sets its own part.
pub struct CoordinatorMetrics {
    /// Classic groups by state: `Empty`, `PreparingRebalance`, `CompletingRebalance` and `Stable`.
    in_state: [Gauges; 4],
    groups: Gauges,
    by_protocol: Gauges,
    consumer_groups: Gauges,
    consumer_rebalances: Counter,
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
                    "Classic groups without members.",
                ),
                gauges(
                    "kafka_coordinator_group_groupmetadatamanager_numgroupspreparingrebalance",
                    "kafka.coordinator.group:type=GroupMetadataManager,name=NumGroupsPreparingRebalance",
                    "Classic groups waiting for their members to join.",
                ),
                gauges(
                    "kafka_coordinator_group_groupmetadatamanager_numgroupscompletingrebalance",
                    "kafka.coordinator.group:type=GroupMetadataManager,name=NumGroupsCompletingRebalance",
                    "Classic groups waiting for the group leader's assignment.",
                ),
                gauges(
                    "kafka_coordinator_group_groupmetadatamanager_numgroupsstable",
                    "kafka.coordinator.group:type=GroupMetadataManager,name=NumGroupsStable",
                    "Classic groups whose members all have an assignment.",
                ),
            ],
            groups: gauges(
                "kafka_coordinator_group_groupmetadatamanager_numgroups",
                "kafka.coordinator.group:type=GroupMetadataManager,name=NumGroups",
                "Classic groups coordinated by this broker.",
            ),
            by_protocol: registry.gauges(
                Description::new(
                    "kafka_server_group_coordinator_metrics_group_count",
                    "Groups coordinated by this broker, by protocol: `classic` or `consumer`.",
                )
                .kafka("kafka.server:type=group-coordinator-metrics,name=group-count")
                .labels(&["protocol"]),
            ),
            consumer_groups: registry.gauges(
                Description::new(
                    "kafka_server_group_coordinator_metrics_consumer_group_count",
                    "Consumer groups (KIP-848) by state: `empty`, `assigning`, `reconciling` or `stable`.",
                )
                .kafka("kafka.server:type=group-coordinator-metrics,name=consumer-group-count")
                .labels(&["state"]),
            ),
            consumer_rebalances: registry
                .counters(
                    Description::new(
                        "kafka_server_group_coordinator_metrics_consumer_group_rebalance_total",
                        "Group epochs that consumer groups (KIP-848) have started.",
                    )
                    .kafka("kafka.server:type=group-coordinator-metrics,name=consumer-group-rebalance-count"),
                )
                .with(&[]),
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

    /// The gauges with labels are shared by all shards, so each shard adds the change since its `previous` counts.
    pub(super) fn publish_groups(&self, shard: &str, counts: &GroupCounts, previous: &GroupCounts, rebalances: u64) {
        let count = |counts: &GroupCounts, state| to_gauge_value(counts.by_state.get(&state).copied().unwrap_or(0));
        let classic = State::ALL.map(|state| count(counts, GroupState::Classic(state)));
        for (gauges, count) in self.in_state.iter().zip(classic) {
            gauges.with(&[shard]).set(count);
        }
        self.groups.with(&[shard]).set(classic.iter().sum());
        self.offsets.with(&[shard]).set(to_gauge_value(counts.offsets));
        for state in GroupState::all() {
            let change = count(counts, state) - count(previous, state);
            self.by_protocol.with(&[state.group_type()]).add(change);
            if let GroupState::Consumer(_) = state {
                self.consumer_groups.with(&[&state.name().to_ascii_lowercase()]).add(change);
            }
        }
        self.consumer_rebalances.add(rebalances);
    }
}
