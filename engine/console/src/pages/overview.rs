//! The overview: the health of the cluster, what the remote WAL saves, the traffic and the brokers of each zone.
//!
//! A user without Describe on the cluster gets the part that needs no metrics.

use std::collections::BTreeMap;
use std::time::Duration;

use sakia_remote::cost::bill::METRIC_PREFIXES;
use serde::Serialize;

use crate::advice::{self, Advice};
use crate::chart::{Chart, ChartView, TimeRange, Unit};
use crate::cluster_metrics::ClusterMetrics;
use crate::health::{ControllerContact, Health, LeaderReports};
use crate::topology::{Broker, BrokerStatus, Counts, Topology};
use crate::{Page, PageContext, PageError};

const HEARTBEAT_FAILING: &str = "sakia_broker_heartbeat_failing";
const LATE_TRANSACTIONS: &str = "kafka_server_replicamanager_partitionswithlatetransactionscount";
const TIERED_LOG_GAPS: &str = "sakia_tier_partitions_with_gaps";

/// The series of [`traffic_charts`].
pub(super) const TRAFFIC_PREFIXES: [&str; 3] = ["broker:bytes_", "broker:records_in", "broker:produce_seconds"];

/// The period whose saving is projected to a month.
const SAVING_WINDOW: Duration = Duration::from_mins(5);
const SECONDS_PER_MONTH: f64 = 30.0 * 86_400.0;

/// The number of brokers that the overview lists. Those with problems come first.
const BROKERS_MAX: usize = 60;

#[derive(Serialize)]
struct View {
    health: Health,
    advice: Vec<Advice>,
    counts: Counts,
    broker_count: usize,
    available_brokers: usize,
    zones: Vec<Zone>,
    unlisted_brokers: usize,
    range: TimeRange,
    /// `None` if the user may not read metrics.
    measured: Option<Measured>,
}

#[derive(Serialize)]
struct Zone {
    name: Option<String>,
    brokers: Vec<Broker>,
}

#[derive(Serialize)]
struct Measured {
    /// `None` if no broker has responded.
    saving: Option<Saving>,
    charts: Vec<ChartView>,
    caveat: Option<String>,
}

/// The comparison with cross-zone replication. Amounts are in dollars, and negative for a loss.
#[derive(Serialize)]
struct Saving {
    title: String,
    summary: String,
    so_far: Option<f64>,
    /// At the rate of the last [`SAVING_WINDOW`].
    per_month: Option<f64>,
    is_partial: bool,
}

pub(crate) async fn render(context: &PageContext) -> Result<Page, PageError> {
    let range = TimeRange::parse(context)?;
    let mut topology = Topology::read(context)?;
    let is_leaderless = context.leadership().is_some_and(|leadership| leadership.leader.is_none());
    let mut controller = ControllerContact { is_leaderless, ..ControllerContact::default() };
    let mut measured = None;
    let mut reports = LeaderReports::default();
    if context.can_describe_cluster() {
        let health = [HEARTBEAT_FAILING, LATE_TRANSACTIONS, TIERED_LOG_GAPS];
        let cost = ["broker:cost_avoided_dollars", "broker:cost_wal_dollars"];
        let prefixes = [&health[..], &cost, &TRAFFIC_PREFIXES, METRIC_PREFIXES].concat();
        let metrics = ClusterMetrics::gather(context, &prefixes, range.length()).await;
        topology.mark_unresponsive(context);
        for broker in &metrics.brokers {
            reports.late_transactions += broker.sum(LATE_TRANSACTIONS).unwrap_or(0.0);
            reports.tiered_log_gaps += broker.sum(TIERED_LOG_GAPS).unwrap_or(0.0);
            match broker.sum(HEARTBEAT_FAILING) {
                Some(failing) if failing > 0.0 => controller.disconnected.push(broker.id),
                _ => controller.connected += 1,
            }
        }
        let (saving, charts) = (saving(&metrics), traffic_charts(&metrics));
        measured = Some(Measured { saving, charts, caveat: metrics.caveat() });
    }
    let view = View {
        health: Health::assess(&topology, &controller, &reports),
        advice: advice::gather(context).await?,
        counts: topology.counts,
        broker_count: topology.brokers.len(),
        available_brokers: topology.brokers.values().filter(|it| it.status < BrokerStatus::Unresponsive).count(),
        unlisted_brokers: topology.brokers.len().saturating_sub(BROKERS_MAX),
        zones: zones(topology),
        range,
        measured,
    };
    Ok(Page::new("overview.html", "Overview", view))
}

/// Returns the charts of the clients' traffic.
pub(super) fn traffic_charts(metrics: &ClusterMetrics) -> Vec<ChartView> {
    let bytes = Chart::new("Throughput", Unit::BytesPerSecond, metrics)
        .line("In", metrics.rates("broker:bytes_in"))
        .line("Out", metrics.rates("broker:bytes_out"));
    let records = Chart::new("Records", Unit::PerSecond, metrics).line("Produced", metrics.rates("broker:records_in"));
    [bytes, Chart::latency("Produce latency", metrics, "broker:produce_seconds"), records].map(Chart::draw).into()
}

fn saving(metrics: &ClusterMetrics) -> Option<Saving> {
    metrics.brokers.first()?;
    let bill = metrics.bill();
    let so_far = bill.saving().map(|amount| amount.so_far);
    let rate = |selector| metrics.rate(selector, SAVING_WINDOW);
    let rates = rate("broker:cost_avoided_dollars").zip(rate("broker:cost_wal_dollars"));
    Some(Saving {
        title: bill.verdict.title().to_owned(),
        summary: bill.summary(),
        so_far,
        per_month: so_far.and(rates).map(|(avoided, paid)| (avoided - paid) * SECONDS_PER_MONTH),
        is_partial: !metrics.missing.is_empty(),
    })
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
