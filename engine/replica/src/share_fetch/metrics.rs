//! Metrics of the delivery to share groups.

use sakia_metrics::{Counter, Counters, Gauge, LimitGauge, Registry, declare_metrics, metric};

declare_metrics! {
    /// The delivery of records from this broker to the members of share groups.
    #[derive(Clone)]
    pub struct ShareMetrics {
        /// Members of share groups that fetch from this broker.
        pub(super) sessions: Gauge = metric("kafka_server_sharesessioncache_sharesessionscount")
            .kafka("kafka.server:type=ShareSessionCache,name=ShareSessionsCount"),
        /// Offsets that members have acquired, in their `first` delivery or a `repeated` one.
        pub(super) deliveries: Counters = metric("sakia_share_deliveries_total").labels(&["attempt"]),
        /// Records that were written to a dead-letter queue.
        pub(super) dead_letters: Counter = metric("sakia_share_dead_letters_total"),
        /// Records that were given up although their group's dead-letter queue did not accept them.
        pub(super) skipped_dead_letters: Counter = metric("sakia_share_dead_letters_skipped_total"),
        pub(super) session_limit: LimitGauge =>
            |registry: &Registry| registry.limits().gauge("group.share.max.share.sessions"),
    }
}
