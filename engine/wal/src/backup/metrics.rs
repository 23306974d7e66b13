//! Metrics of backups.

use sakia_io::{Instant, now};
use sakia_metrics::{Aggregation, Counter, Counters, Gauge, Gauges, Unit, declare_metrics, metric};
use sakia_replica::metrics::to_gauge_value;

declare_metrics! {
    pub struct BackupMetrics {
        /// Time since the latest backup of the `metadata`, the `offsets`, the progress of `shares` or the compacted
        /// `logs` became outdated, or 0 if it is current. A restore would lose the changes of this period.
        age: Gauges = metric("sakia_backup_age_seconds")
            .labels(&["kind", "shard"])
            .aggregation(Aggregation::Max)
            .unit(Unit::Thousandth),
        /// Backups that no bucket accepted.
        failures: Counters = metric("sakia_backup_failures_total").labels(&["kind"]),
    }
}

impl BackupMetrics {
    pub(super) fn age_of(&self, kind: &str, shard: usize) -> AgeGauge {
        AgeGauge(self.age.with(&[kind, &shard.to_string()]))
    }

    pub(super) fn failures_of(&self, kind: &str) -> Counter {
        self.failures.with(&[kind])
    }
}

pub(super) struct AgeGauge(Gauge);

impl AgeGauge {
    /// Publishes the age, given the time of the oldest change that is not in a backup.
    pub(super) fn publish(&self, outdated_since: Option<Instant>) {
        let age_ms = outdated_since.map_or(0, |since| (now() - since).as_millis());
        self.0.set(to_gauge_value(age_ms));
    }
}
