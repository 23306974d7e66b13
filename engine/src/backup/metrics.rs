//! Metrics of backups.

use sakia_io::{Instant, now};
use sakia_metrics::{Aggregation, Counter, Counters, Description, Gauge, Gauges, Registry, Unit};

/// The age and the failures of a broker's backups, by kind.
pub(crate) struct BackupMetrics {
    age: Gauges,
    failures: Counters,
}

impl BackupMetrics {
    /// Registers the metrics.
    pub(crate) fn new(registry: &Registry) -> Self {
        let age = Description::new(
            "sakia_backup_age_seconds",
            "Time since the latest backup of the `metadata` or the `offsets` became outdated, or 0 if it is current. \
             A restore would lose the changes of this period.",
        );
        let failures = Description::new("sakia_backup_failures_total", "Backups that no bucket accepted.");
        Self {
            age: registry.gauges(age.labels(&["kind", "shard"]).aggregation(Aggregation::Max).unit(Unit::Thousandth)),
            failures: registry.counters(failures.labels(&["kind"])),
        }
    }

    pub(super) fn for_writer(&self, kind: &str, shard: usize) -> WriterMetrics {
        WriterMetrics { age_ms: self.age.with(&[kind, &shard.to_string()]), failures: self.failures.with(&[kind]) }
    }
}

/// The series of one writer.
pub(super) struct WriterMetrics {
    age_ms: Gauge,
    pub(super) failures: Counter,
}

impl WriterMetrics {
    /// Publishes the age, given the time of the oldest change that is not in a backup.
    pub(super) fn publish_age(&self, outdated_since: Option<Instant>) {
        let age_ms = outdated_since.map_or(0, |since| (now() - since).as_millis());
        self.age_ms.set(i64::try_from(age_ms).unwrap_or(i64::MAX));
    }
}
