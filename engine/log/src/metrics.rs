//! The metrics of the write path.

use sakia_metrics::{Counter, Description, Histogram, LATENCY_MICROS, Registry, Unit};

/// The metrics of a broker's journals and segment writes. Each is updated once per write, not once per batch.
#[derive(Clone)]
pub struct LogMetrics {
    pub(crate) journal_writes: Counter,
    pub(crate) journal_bytes: Counter,
    pub(crate) journal_full: Counter,
    pub(crate) segment_writes: Counter,
    pub(crate) segment_bytes: Counter,
    pub(crate) sync_micros: Histogram,
}

impl LogMetrics {
    /// Registers the metrics.
    #[must_use]
    pub fn new(registry: &Registry) -> Self {
        let counter = |name, help| registry.counters(Description::new(name, help)).with(&[]);
        let syncs = Description::new(
            "kafka_log_logflushstats_logflushrateandtimems",
            "Time to sync a segment or the journal, in milliseconds. Segments are synced when they roll, and the \
             journal as `flush.messages` and `flush.ms` require.",
        );
        let syncs = syncs.unit(Unit::Thousandth).kafka("kafka.log:type=LogFlushStats,name=LogFlushRateAndTimeMs");
        Self {
            journal_writes: counter(
                "sakia_journal_writes_total",
                "Group commits. Each writes the new batches of a shard's partitions to the journal.",
            ),
            journal_bytes: counter("sakia_journal_bytes_total", "Bytes written to the journals."),
            journal_full: counter(
                "sakia_journal_full_total",
                "Group commits that found the journal full and waited for segment writes instead. If this grows \
                 steadily, the disk is saturated or `log.journal.bytes` is too small.",
            ),
            segment_writes: counter("sakia_segment_writes_total", "Direct I/O writes to segments."),
            segment_bytes: counter("sakia_segment_bytes_total", "Bytes written to segments, in whole blocks."),
            sync_micros: registry.quantiles(syncs, LATENCY_MICROS).with(&[]),
        }
    }
}
