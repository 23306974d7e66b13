//! Metrics of backups.

use sakia_io::{Instant, now};
use sakia_metrics::{Aggregation, Counter, Counters, Gauge, Gauges, Unit, declare_metrics, metric};
use sakia_replica::metrics::to_gauge_value;

declare_metrics! {
    pub struct BackupMetrics {
        /// Time since the latest backup of the `metadata` or the `offsets` became outdated, or 0 if it is current. A
        /// restore would lose the changes of this period.
        age: Gauges = metric("sakia_backup_age_seconds")
            .labels(&["kind", "shard"])
            .aggregation(Aggregation::Max)
            .unit(Unit::Thousandth),
        /// Backups that no bucket accepted.
        failures: Counters = metric("sakia_backup_failures_total").labels(&["kind"]),
    }
}

impl BackupMetrics {
    pub(super) fn for_writer(&self, kind: &str, shard: usize) -> WriterMetrics {
        WriterMetrics { age_ms: self.age.with(&[kind, &shard.to_string()]), failures: self.failures.with(&[kind]) }
    }
}

pub(super) struct WriterMetrics {
    age_ms: Gauge,
    pub(super) failures: Counter,
}

impl WriterMetrics {
    /// Publishes the age, given the time of the oldest change that is not in a backup.
    pub(super) fn publish_age(&self, outdated_since: Option<Instant>) {
        let age_ms = outdated_since.map_or(0, |since| (now() - since).as_millis());
        self.age_ms.set(to_gauge_value(age_ms));
    }
}
