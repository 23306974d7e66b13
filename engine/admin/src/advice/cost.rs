//! Advice about the bill.
//!
//! The bill is an average since the brokers started, so it still shows a cost after the cause has been removed. The
//! advice therefore also looks at the current settings and at the traffic of the last [`LOAD_PERIOD`].

use sakia_remote::cost::{CostCategory, MONTH_SECONDS};

use super::{Advice, LOAD_PERIOD, Level};
use crate::bill::{Bill, BillLine, ClientCause, Item, NEGLIGIBLE_DOLLARS, Verdict};
use crate::format;
use crate::metrics::ClusterMetrics;

/// The series of the history that have the dollars and the cross-zone bytes of each cause.
const DOLLARS: &str = "broker:cost_dollars";
const BYTES: &str = "broker:cross_zone_bytes";

pub(super) const PREFIXES: &[&str] = &[DOLLARS, BYTES];

pub(super) fn advice(metrics: &ClusterMetrics, bill: &Bill) -> Vec<Advice> {
    let clients = bill.lines().into_iter().filter_map(|line| clients(metrics, bill, line));
    loss(bill).into_iter().chain(clients).collect()
}

/// Returns the record bytes per second that leaders have recently sent to other zones.
pub(super) fn direct_byte_rate(metrics: &ClusterMetrics) -> f64 {
    recent_rate(metrics, BYTES, CostCategory::Records)
}

fn recent_rate(metrics: &ClusterMetrics, series: &str, cause: CostCategory) -> f64 {
    metrics.rate(&format!("{series}{{cause=\"{}\"}}", cause.name()), LOAD_PERIOD).unwrap_or(0.0)
}

fn loss(bill: &Bill) -> Option<Advice> {
    let title = "The remote WAL costs more than it saves";
    (bill.verdict == Verdict::Loses && bill.has_nonadaptive_topics)
        .then(|| Advice::new(Level::Warning, title, bill.summary(), bill.advice().join(" ")))
}

fn clients(metrics: &ClusterMetrics, bill: &Bill, line: BillLine) -> Option<Advice> {
    let (title, category, cause) = match line.item {
        Item::Producers => ("Producers write across zones", CostCategory::Produce, ClientCause::Produce),
        Item::Consumers => ("Consumers read across zones", CostCategory::Fetch, ClientCause::Fetch),
        _ => return None,
    };
    let remedy = line.remedy?;
    if recent_rate(metrics, DOLLARS, category) * MONTH_SECONDS < NEGLIGIBLE_DOLLARS {
        return None;
    }
    let mut evidence = format!("That costs {} per month.", format::dollars(line.sakia.per_month));
    if let Some(top) = bill.clients().iter().find(|client| client.cause == cause) {
        evidence += &format!(
            " The largest part, {}, is that of {} on the topic {}.",
            format::dollars(top.dollars.per_month),
            format::clip(&top.client_id, 60),
            top.topic,
        );
    }
    Some(Advice::new(Level::Info, title, evidence, remedy))
}
