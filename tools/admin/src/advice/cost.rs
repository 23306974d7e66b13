//! Advice about the bill.
//!
//! The bill is an average since the brokers started, so it still shows a cost after the cause has been removed. The
//! advice therefore also looks at the current settings and at the traffic of the last [`LOAD_PERIOD`].

use sakia_remote::cost::{CostCategory, MONTH_SECONDS};

use super::{Advice, LOAD_PERIOD, Level};
use crate::bill::{Bill, BillLine, ClientCause, Item, NEGLIGIBLE_DOLLARS, Verdict};
use crate::format;
use crate::metrics::ClusterMetrics;

/// The series of the history.
const DOLLARS: &str = "broker:cost_dollars";
const WAL_DOLLARS: &str = "broker:cost_wal_dollars";
const AVOIDED_DOLLARS: &str = "broker:cost_avoided_dollars";
const OBJECTS: &str = "broker:wal_objects";

pub(super) fn advice(metrics: &ClusterMetrics, bill: &Bill) -> Vec<Advice> {
    let clients = bill.lines().into_iter().filter_map(|line| clients(metrics, bill, line));
    loss(metrics, bill).into_iter().chain(clients).collect()
}

/// Projects the recent increase of a series to a month.
fn recent_per_month(metrics: &ClusterMetrics, selector: &str) -> f64 {
    metrics.rate(selector, LOAD_PERIOD).unwrap_or(0.0) * MONTH_SECONDS
}

fn is_losing_now(metrics: &ClusterMetrics) -> bool {
    let [objects, wal, avoided] = [OBJECTS, WAL_DOLLARS, AVOIDED_DOLLARS].map(|name| recent_per_month(metrics, name));
    // Garbage collection goes on for a while after the last upload.
    objects > 0.0 && wal - avoided >= NEGLIGIBLE_DOLLARS
}

fn loss(metrics: &ClusterMetrics, bill: &Bill) -> Option<Advice> {
    let title = "The remote WAL costs more than it saves";
    (bill.verdict == Verdict::Loses && bill.has_nonadaptive_topics && is_losing_now(metrics))
        .then(|| Advice::new(Level::Warning, title, bill.summary(), bill.advice().join(" ")))
}

fn clients(metrics: &ClusterMetrics, bill: &Bill, line: BillLine) -> Option<Advice> {
    let (title, category, cause) = match line.item {
        Item::Producers => ("Producers write across zones", CostCategory::Produce, ClientCause::Produce),
        Item::Consumers => ("Consumers read across zones", CostCategory::Fetch, ClientCause::Fetch),
        _ => return None,
    };
    let remedy = line.remedy?;
    if recent_per_month(metrics, &format!("{DOLLARS}{{cause=\"{}\"}}", category.name())) < NEGLIGIBLE_DOLLARS {
        return None;
    }
    let top = bill.clients().into_iter().find(|client| client.cause == cause && client.is_active)?;
    let evidence = format!(
        "That costs {} per month. The largest part of an active client, {}, is that of {} on the topic {}.",
        format::dollars(line.sakia.per_month),
        format::dollars(top.dollars.per_month),
        format::clip(&top.client_id, 60),
        top.topic,
    );
    Some(Advice::new(Level::Info, title, evidence, remedy))
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::metrics::{BrokerMetrics, History};

    #[test]
    fn loss_needs_attention_only_while_it_continues() {
        let page = r#"sakia_cost_measured_seconds_total 3600
sakia_cost_prices{store="wal",source="list"} 1
sakia_cost_wal_dollars_total 1
sakia_wal_nonadaptive_partitions 1
sakia_wal_objects_total 10000
sakia_wal_replicated_bytes_total{zone="other"} 1000
"#;
        let warns = |objects, wal, avoided| {
            let totals: [(&str, &[f64]); 3] =
                [(OBJECTS, &[0.0, objects]), (WAL_DOLLARS, &[0.0, wal]), (AVOIDED_DOLLARS, &[0.0, avoided])];
            let history = History::of_totals(0, &totals).into();
            let brokers = vec![BrokerMetrics { id: 1, page: page.to_owned(), history }];
            let metrics = ClusterMetrics::new(brokers, Vec::new(), LOAD_PERIOD);
            !advice(&metrics, &metrics.bill().0).is_empty()
        };
        assert!(warns(100.0, 0.01, 0.0));
        assert!(!warns(100.0, 0.01, 0.02), "the objects have grown");
        assert!(!warns(0.0, 0.01, 0.0), "the cluster is idle");
    }
}
