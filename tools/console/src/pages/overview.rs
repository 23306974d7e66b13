//! The overview: the health of the cluster, what the remote WAL saves, the traffic and the brokers of each zone.
//!
//! A user without Describe on the cluster gets the part that needs no metrics.

use std::collections::BTreeMap;

use minijinja::Value;
use sakia_admin::advice::Advice;
use sakia_admin::bill::BillReport;
use sakia_admin::chart::{HistoryChart, Unit};
use sakia_admin::health::{self, Finding, Health, Severity, checks};
use sakia_admin::metrics::ClusterMetrics;
use sakia_admin::topology::{Broker, Counts, Topology};
use serde::Serialize;

use super::brokers::{LogDir, Quorum};
use super::{advice, cost};
use crate::chart::{self, TimeRange};
use crate::{Page, PageContext, PageError, format, join};

/// The number of brokers that the overview lists. Those with problems come first.
const BROKERS_MAX: usize = 60;

#[derive(Serialize)]
struct View {
    status: Severity,
    problems: Vec<Problem>,
    advice: Vec<Advice>,
    counts: Counts,
    /// Whether the counts of partitions with problems may lack some, because the metadata may not show a failure yet.
    is_stale: bool,
    broker_count: usize,
    available_brokers: usize,
    zones: Vec<Zone>,
    unlisted_brokers: usize,
    range: TimeRange,
    /// `None` if the user may not read metrics.
    measured: Option<Measured>,
}

#[derive(Serialize)]
struct Problem {
    check: checks::Check,
    affected: String,
    /// The page that has the details.
    page: &'static str,
}

#[derive(Serialize)]
struct Zone {
    name: Option<String>,
    brokers: Vec<Broker>,
}

#[derive(Serialize)]
struct Measured {
    bill: BillReport,
    /// Whether the bill lacks a broker.
    is_partial: bool,
    charts: Vec<Value>,
    caveat: Option<String>,
}

pub(crate) async fn render(context: &PageContext) -> Result<Page, PageError> {
    let range = TimeRange::parse(context)?;
    let mut topology = Topology::new(context.metadata());
    let mut metrics = None;
    let mut health = Health::default();
    if context.can_describe_cluster() {
        let request = LogDir::request();
        let (gathered, log_dirs) =
            join(context.metrics(None, health::METRICS, range.length()), context.call_all(&request)).await;
        for id in context.missing_brokers().into_iter().filter(|id| gathered.broker(*id).is_some()) {
            health.add(checks::UNCHECKED, format!("log directories of broker {id}"));
        }
        topology.apply_metrics(&gathered, context.missing_brokers());
        for (id, response) in log_dirs {
            health.check_log_dirs(id.get(), &response.results);
        }
        metrics = Some(gathered);
    }
    health.check_metadata(context.metadata(), &topology);
    for broker in metrics.iter().flat_map(|metrics| &metrics.brokers) {
        health.check_metrics(broker.id, &broker.page);
    }
    let bill = cost::read_bill(context).await;
    let advice = advice::gather(context, bill.as_ref().map(|(bill, _)| bill)).await;
    if let Some(metrics) = metrics.as_ref().filter(|it| !it.brokers.is_empty() && !health.has(checks::NO_CONTROLLER)) {
        match Quorum::describe(context, metrics).await {
            Some(quorum) => health.check_voters(&quorum.states, health::VOTER_LAG_MAX),
            None => health.add(checks::UNCHECKED, "the controller quorum".to_owned()),
        }
    }
    let measured = metrics.zip(bill).map(|(metrics, (bill, is_partial))| Measured {
        bill: bill.report(),
        is_partial,
        charts: chart::draw(traffic_charts(&metrics)),
        caveat: metrics.caveat(),
    });
    let view = View {
        status: health.status,
        // The notes are covered by the advice and by the pages of brokers.
        problems: health.findings.iter().filter(|it| it.check.severity > Severity::Healthy).map(problem).collect(),
        advice,
        counts: topology.counts,
        is_stale: health.has(checks::NO_CONTROLLER)
            || health.has(checks::NO_BROKER)
            || context.metadata().brokers.values().any(|broker| broker.is_unresponsive),
        broker_count: topology.brokers.len(),
        available_brokers: topology.available_brokers(),
        unlisted_brokers: topology.brokers.len().saturating_sub(BROKERS_MAX),
        zones: zones(topology),
        range,
        measured,
    };
    Ok(Page::new("overview.html", "Overview", view))
}

fn problem(Finding { check, affected }: &Finding) -> Problem {
    let page = match check.id {
        "offline_partitions"
        | "under_min_isr_partitions"
        | "under_replicated_partitions"
        | "unresponsive_partitions" => "/topics?unhealthy=1&internal=1",
        "tiered_log_gaps" | "expiring_tiered_storage" => "/topics",
        "hanging_transactions" => "/transactions",
        "unavailable_stores"
        | "foreign_stores"
        | "lost_wal_objects"
        | "blocked_backfills"
        | "single_zone_acknowledgement" => "/wal",
        _ => "/brokers",
    };
    Problem { check: *check, affected: format::list(affected), page }
}

pub(super) fn traffic_charts(metrics: &ClusterMetrics) -> Vec<HistoryChart> {
    let bytes = HistoryChart::new("Throughput", Unit::BytesPerSecond, metrics)
        .line("In", metrics.rates("broker:bytes_in"))
        .line("Out", metrics.rates("broker:bytes_out"));
    let records =
        HistoryChart::new("Records", Unit::PerSecond, metrics).line("Produced", metrics.rates("broker:records_in"));
    vec![bytes, HistoryChart::latency("Produce latency", metrics, "broker:produce_seconds"), records]
}

fn zones(topology: Topology) -> Vec<Zone> {
    let mut brokers: Vec<Broker> = topology.brokers.into_values().collect();
    brokers.sort_by_key(|broker| std::cmp::Reverse(broker.status));
    brokers.truncate(BROKERS_MAX);
    brokers.sort_by_key(|broker| broker.id);
    let mut zones: BTreeMap<Option<String>, Vec<Broker>> = BTreeMap::new();
    for broker in brokers {
        zones.entry(broker.zone.clone()).or_default().push(broker);
    }
    zones.into_iter().map(|(name, brokers)| Zone { name, brokers }).collect()
}
