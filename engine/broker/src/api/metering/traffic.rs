//! Counts the traffic with producers and consumers by zone, and attributes the part that crosses zones to clients.
//!
//! The totals count whole frames, as a cloud provider does. The series of single clients count record batches, which
//! belong to a topic.
//!
//! Shards publish in the same order every time, so if a full table evicted its least recently used key for each new
//! one, no key would last until its next update. A new key is instead counted in `__other__` until idle keys expire.

use std::cell::RefCell;
use std::collections::BTreeMap;
use std::rc::Rc;
use std::sync::Arc;
use std::time::Duration;

use sakia_io::{Instant, now};
use sakia_metrics::{Counter, Counters, Gauge, GaugeGuard, Gauges, LocalCounter, OTHER, declare_metrics, metric};
use sakia_network::connection::{Request, Response};
use sakia_protocol::header::LENGTH_BYTES;
use sakia_protocol::produce_view::ProduceView;
use sakia_protocol::topic_ref::TopicRef;
use sakia_remote::cost::{CostCategory, ZoneRelation};
use sakia_replica::metrics::client_series::{ClientFamilies, ClientSeriesTable, labels, per_client};
use sakia_replica::metrics::cost::cross_zone_bytes;
use sakia_replica::metrics::to_gauge_value;
use sakia_replica::pacing::pace;
use sakia_replica::replica_manager::ReplicaManager;
use usize_cast::FromUsize;

use super::pending::{CountsOwner, PendingCounts};
use crate::api::find_topic;
use crate::api::metrics::ApiMetrics;

/// The `cause` of bytes that were replicated directly because the bucket would have throttled their producer.
const DIRECT: &str = "direct";

/// How long a client counts as active after its last bytes.
const ACTIVE_PERIOD: Duration = Duration::from_mins(1);

declare_metrics! {
    pub(in crate::api) struct TrafficFamilies {
        /// Bytes of `produce` and consumer `fetch` requests and their responses. The client is in the `same` zone as
        /// this broker, in an `other` one, or its zone is `unknown`, which includes zones without a broker.
        bytes: Counters = metric("sakia_client_bytes_total").labels(&["cause", "zone"]),
        /// Bytes of record batches that a client in another zone has sent (`produce`) or received (`fetch`). The cause
        /// `direct` counts, once, what a client in any zone has produced while its partitions were replicated directly
        /// because the bucket would have throttled it.
        cross_zone_bytes: Counters = per_client("sakia_client_cross_zone_bytes_total")
            .labels(&["principal", "client_id", "topic", "cause"]),
        /// Positive if the same series of `sakia_client_cross_zone_bytes_total` has had traffic in the last minute.
        active: Gauges = per_client("sakia_client_cross_zone_active")
            .labels(&["principal", "client_id", "topic", "cause"]),
        /// The `batch.size` with which the bucket would not throttle a client that has `direct` bytes, or 0 if each of
        /// its batches has a single record.
        recommended_batch_bytes: Gauges = per_client("sakia_client_recommended_batch_bytes"),
    }
}

impl TrafficFamilies {
    fn add_to_other(&self, cause: &str, bytes: u64) {
        self.cross_zone_bytes.with(&[OTHER, OTHER, OTHER, cause]).add(bytes);
    }
}

/// The series of one client, topic and cause.
pub(in crate::api) struct CauseSeries {
    bytes: Counter,
    active: Gauge,
    active_until: Instant,
}

impl ClientFamilies for TrafficFamilies {
    /// The series of each cause that has occurred.
    type Series = BTreeMap<&'static str, CauseSeries>;

    fn create(&self, _labels: [&str; 3]) -> Self::Series {
        BTreeMap::new()
    }

    fn fold_into_other(&self, labels @ [principal, client_id, topic]: [&str; 3], series: Self::Series) {
        self.recommended_batch_bytes.remove(&labels);
        // `Counters::retire` would also replace the cause, which the bill needs.
        for (cause, CauseSeries { bytes, .. }) in series {
            self.active.remove(&[principal, client_id, topic, cause]);
            self.cross_zone_bytes.remove(&[principal, client_id, topic, cause]);
            self.add_to_other(cause, bytes.value());
        }
    }
}

/// One shard's totals of the frames of one API.
pub(super) struct FrameCounters {
    /// In the order of `ZoneRelation::ALL`.
    by_zone: [LocalCounter; 3],
    cross_zone: LocalCounter,
}

impl FrameCounters {
    fn new(metrics: &ApiMetrics, cause: CostCategory) -> Self {
        let bytes = &metrics.client_traffic.families().bytes;
        Self {
            by_zone: ZoneRelation::ALL.map(|zone| bytes.with(&[cause.name(), zone.name()]).local()),
            cross_zone: cross_zone_bytes(&metrics.registry, cause).local(),
        }
    }

    /// Counts a request, which must still have its frame.
    pub(super) fn record_request(&self, zone: ZoneRelation, request: &Request) {
        self.add(zone, LENGTH_BYTES + request.frame.len());
    }

    pub(super) fn record_response(&self, zone: ZoneRelation, response: &Response) {
        self.add(zone, response.length());
    }

    fn add(&self, zone: ZoneRelation, bytes: usize) {
        self.by_zone[zone as usize].add(u64::from_usize(bytes));
        if zone == ZoneRelation::Other {
            self.cross_zone.add(u64::from_usize(bytes));
        }
    }
}

/// The unpublished counts of one connection for one topic.
#[derive(Default)]
struct TrafficCounts {
    produced: u64,
    fetched: u64,
    direct: u64,
    recommended_batch_bytes: u64,
}

impl TrafficCounts {
    /// Returns the causes that have any bytes.
    fn causes(&self) -> impl Iterator<Item = (&'static str, u64)> {
        let causes = [
            (CostCategory::Produce.name(), self.produced),
            (CostCategory::Fetch.name(), self.fetched),
            (DIRECT, self.direct),
        ];
        causes.into_iter().filter(|(_, bytes)| *bytes > 0)
    }

    /// Adds the counts to the series of their owner, or else to `__other__`. Returns `false` if the table was full.
    fn publish(
        &self,
        owner: &CountsOwner,
        table: &ClientSeriesTable<TrafficFamilies>,
        max_keys: usize,
        time: Instant,
    ) -> bool {
        let families = table.families();
        let add_to_other = || self.causes().for_each(|(cause, bytes)| families.add_to_other(cause, bytes));
        let CountsOwner::Client(key) = owner else {
            add_to_other();
            return true;
        };
        let labels @ [principal, client_id, topic] = labels(key);
        let is_admitted = table.update_if_admitted(key, max_keys, |series| {
            for (cause, bytes) in self.causes() {
                let labels = [principal, client_id, topic, cause];
                let series = series.entry(cause).or_insert_with(|| CauseSeries {
                    bytes: families.cross_zone_bytes.with(&labels),
                    active: families.active.with(&labels),
                    active_until: time,
                });
                series.bytes.add(bytes);
                series.active.set(1);
                series.active_until = time + ACTIVE_PERIOD;
            }
            if self.direct > 0 {
                families.recommended_batch_bytes.with(&labels).set(to_gauge_value(self.recommended_batch_bytes));
            }
        });
        if !is_admitted {
            add_to_other();
        }
        is_admitted
    }
}

/// Counts the traffic of one shard's clients.
pub(super) struct ClientTraffic {
    pub(super) produce: FrameCounters,
    pub(super) fetch: FrameCounters,
    replicas: Rc<ReplicaManager>,
    table: Arc<ClientSeriesTable<TrafficFamilies>>,
    pending: PendingCounts<TrafficCounts>,
    /// The causes for which this shard keeps `__other__` active because a limit was reached, and until when.
    active_overflows: RefCell<BTreeMap<&'static str, (GaugeGuard, Instant)>>,
}

impl ClientTraffic {
    pub(super) fn new(replicas: Rc<ReplicaManager>, metrics: &ApiMetrics) -> Self {
        Self {
            produce: FrameCounters::new(metrics, CostCategory::Produce),
            fetch: FrameCounters::new(metrics, CostCategory::Fetch),
            replicas,
            table: metrics.client_traffic.clone(),
            pending: PendingCounts::default(),
            active_overflows: RefCell::default(),
        }
    }

    /// Counts the frame of a produce request, and attributes its batches if they have crossed zones.
    pub(super) async fn record_produce(&self, zone: ZoneRelation, request: &Request, view: &ProduceView) {
        self.produce.record_request(zone, request);
        if zone != ZoneRelation::Other {
            return;
        }
        for (position, (topic, bytes)) in topic_bytes(view).enumerate() {
            pace(position).await;
            self.attribute(request, topic, bytes, |counts| &mut counts.produced);
        }
    }

    /// Attributes the batches of a fetch response if they cross zones.
    pub(super) fn record_fetched(&self, request: &Request, topic: TopicRef<'_>, bytes: usize) {
        self.attribute(request, topic, bytes, |counts| &mut counts.fetched);
    }

    /// Attributes the batches of a producer that the bucket would throttle. `recommended_batch_bytes` is the
    /// `batch.size` that would avoid this, if there is one.
    pub(super) async fn record_direct(
        &self,
        request: &Request,
        view: &ProduceView,
        recommended_batch_bytes: Option<u32>,
    ) {
        for (position, (topic, bytes)) in topic_bytes(view).enumerate() {
            pace(position).await;
            self.attribute(request, topic, bytes, |counts| {
                counts.recommended_batch_bytes = recommended_batch_bytes.unwrap_or(0).into();
                &mut counts.direct
            });
        }
    }

    /// Adds `bytes` to the count that `select` returns, unless the topic does not exist.
    fn attribute(
        &self,
        request: &Request,
        topic: TopicRef<'_>,
        bytes: usize,
        select: impl FnOnce(&mut TrafficCounts) -> &mut u64,
    ) {
        if bytes == 0 {
            return;
        }
        let Ok(topic) = self.replicas.with_image(|image| find_topic(image, topic).map(|topic| topic.id)) else {
            return;
        };
        self.pending.update(request, topic, |counts| *select(counts) += u64::from_usize(bytes));
    }

    /// Adds the collected counts to the series of their clients, and evicts the idle series if the table is full.
    pub(super) async fn publish(&self) {
        let max_keys = self.replicas.config.tiered_storage.max_client_sensors;
        let mut is_table_full = false;
        let publish = |owner, counts: TrafficCounts| {
            let is_admitted = counts.publish(&owner, &self.table, max_keys, now());
            is_table_full |= !is_admitted;
            if !is_admitted || matches!(owner, CountsOwner::Overflow) {
                for (cause, _) in counts.causes() {
                    let active = GaugeGuard::new(&self.table.families().active.with(&[OTHER, OTHER, OTHER, cause]));
                    self.active_overflows.borrow_mut().insert(cause, (active, now() + ACTIVE_PERIOD));
                }
            }
        };
        self.pending.drain(self.replicas.metadata(), publish).await;
        let time = now();
        mark_inactive(&self.table, time);
        self.active_overflows.borrow_mut().retain(|_, (_, active_until)| *active_until > time);
        if is_table_full {
            self.table.remove_if(|_, series| series.values().all(|cause| cause.active_until <= time));
        }
    }

    pub(super) fn remove_topics(&self, is_deleted: impl Fn(&str) -> bool) {
        self.table.remove_topics(is_deleted);
    }
}

fn mark_inactive(table: &ClientSeriesTable<TrafficFamilies>, time: Instant) {
    table.for_each(|causes| {
        causes.values().filter(|series| series.active_until <= time).for_each(|series| series.active.set(0));
    });
}

/// Returns each topic of a produce request with the size of its batches.
fn topic_bytes(view: &ProduceView) -> impl Iterator<Item = (TopicRef<'_>, usize)> {
    view.topics().map(|topic| (topic.topic(), topic.partitions().map(|entry| entry.records_bytes().len()).sum()))
}

#[cfg(test)]
mod tests {
    use sakia_metrics::Registry;

    use super::*;

    fn owner(principal: &str, client_id: &str, topic: &str) -> CountsOwner {
        CountsOwner::Client([principal, client_id, topic].map(Box::from))
    }

    #[test]
    fn each_cause_is_active_until_it_has_paused_or_is_evicted() {
        let registry = Registry::new();
        let table = ClientSeriesTable::new(TrafficFamilies::new(&registry));
        let active_after = |seconds, produced, direct| {
            let time = Instant::from_duration(Duration::from_secs(seconds));
            TrafficCounts { produced, direct, ..Default::default() }.publish(&owner("", "", "orders"), &table, 1, time);
            mark_inactive(&table, time);
            let mut page = String::new();
            registry.render(&mut page);
            page.lines()
                .filter(|line| line.starts_with("sakia_client_cross_zone_active") && line.ends_with(" 1"))
                .count()
        };
        let steps = [(0, 1, 1), (59, 1, 0), (60, 0, 0), (119, 0, 0), (120, 0, 1)];
        let active = steps.map(|(seconds, produced, direct)| active_after(seconds, produced, direct));
        assert_eq!(active, [2, 2, 1, 0, 1]);
        table.remove_topics(|_| true);
        assert_eq!(active_after(121, 0, 0), 0);
    }

    #[test]
    fn evicted_client_keeps_its_causes_in_other_and_loses_its_recommendation() {
        let registry = Registry::new();
        let table = ClientSeriesTable::new(TrafficFamilies::new(&registry));
        let publish = |client_id: &str, topic: Option<&str>, produced, direct| {
            let owner = topic.map_or(CountsOwner::DeletedTopic, |topic| owner("User:a", client_id, topic));
            let counts = TrafficCounts { produced, direct, recommended_batch_bytes: 65_536, fetched: 0 };
            counts.publish(&owner, &table, 1, Instant::from_duration(Duration::ZERO));
            let mut page = String::new();
            registry.render(&mut page);
            let page = page.replace('"', "").replace(OTHER, "*");
            page.lines()
                .filter(|line| !line.starts_with('#') && !line.contains("_active"))
                .collect::<Vec<_>>()
                .join("\n")
        };
        publish("first", Some("orders"), 1, 20);
        assert_eq!(
            publish("first", Some("orders"), 2, 0),
            "sakia_client_cross_zone_bytes_total{principal=User:a,client_id=first,topic=orders,cause=direct} 20\n\
             sakia_client_cross_zone_bytes_total{principal=User:a,client_id=first,topic=orders,cause=produce} 3\n\
             sakia_client_recommended_batch_bytes{principal=User:a,client_id=first,topic=orders} 65536"
        );
        publish("first", None, 4, 0);
        table.remove_if(|_, _| true);
        assert_eq!(
            publish("second", Some("orders"), 5, 0),
            "sakia_client_cross_zone_bytes_total{principal=User:a,client_id=second,topic=orders,cause=produce} 5\n\
             sakia_client_cross_zone_bytes_total{principal=*,client_id=*,topic=*,cause=direct} 20\n\
             sakia_client_cross_zone_bytes_total{principal=*,client_id=*,topic=*,cause=produce} 7"
        );
    }

    #[test]
    fn full_table_keeps_its_active_keys_once_principals_have_equal_shares() {
        let table = ClientSeriesTable::new(TrafficFamilies::new(&Registry::new()));
        let admitted = |principal: &str| {
            let publish = |client_id: &&str| {
                let counts = TrafficCounts { produced: 1, ..Default::default() };
                counts.publish(
                    &owner(principal, client_id, "orders"),
                    &table,
                    5,
                    Instant::from_duration(Duration::ZERO),
                )
            };
            ["1", "2", "3", "4", "5", "6"].into_iter().filter(publish).collect::<String>()
        };
        assert_eq!(["a", "a"].map(admitted), ["12345", "12345"]);
        assert_eq!(["b", "a", "b", "a"].map(admitted), ["12", "345", "12", "345"]);
    }
}
