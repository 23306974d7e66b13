//! The metrics of the write path.

use sakia_metrics::{Counter, Histogram, LATENCY_MICROS, Unit, declare_metrics, metric};

declare_metrics! {
    /// The metrics of a broker's journals and segment writes. Each is updated once per write, not once per batch.
    #[derive(Clone)]
    pub struct LogMetrics {
        /// Group commits. Each writes the new batches of a shard's partitions to the journal.
        pub(crate) journal_writes: Counter = metric("sakia_journal_writes_total"),
        /// Bytes written to the journals.
        pub(crate) journal_bytes: Counter = metric("sakia_journal_bytes_total"),
        /// Group commits that found the journal full and waited for segment writes instead. If this grows steadily, the
        /// disk is saturated or `log.journal.bytes` is too small for the number of active partitions.
        pub(crate) journal_full: Counter = metric("sakia_journal_full_total"),
        /// Direct I/O writes to segments.
        pub(crate) segment_writes: Counter = metric("sakia_segment_writes_total"),
        /// Bytes written to segments, in whole blocks.
        pub(crate) segment_bytes: Counter = metric("sakia_segment_bytes_total"),
        /// Time to sync a segment or the journal, in milliseconds. Segments are synced when they roll, and the journal
        /// as `flush.messages` and `flush.ms` require.
        pub(crate) sync_micros: Histogram = metric("kafka_log_logflushstats_logflushrateandtimems")
            .unit(Unit::Thousandth)
            .quantiles(LATENCY_MICROS)
            .kafka("kafka.log:type=LogFlushStats,name=LogFlushRateAndTimeMs"),
    }
}
