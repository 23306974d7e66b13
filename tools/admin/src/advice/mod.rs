//! Finds settings that cost throughput, money or durability, and names the fix for each.
//!
//! Failures are not advice: [`crate::health`] reports them. Each submodule holds rules that are functions
//! of the brokers' metrics, of the bill or of the metadata.

mod brokers;
mod cost;
mod producers;
mod topology;

use std::time::Duration;

use serde::Serialize;

use crate::bill::{Bill, NEGLIGIBLE_DOLLARS};
use crate::metadata::ClusterMetadata;
use crate::metrics::ClusterMetrics;

/// The period over which the load of a shard is judged, and therefore the history that the advice needs.
pub const LOAD_PERIOD: Duration = Duration::from_mins(1);

/// How urgently something needs the attention of the user.
#[derive(Clone, Copy, PartialEq, Eq, Debug, Serialize)]
#[serde(rename_all = "lowercase")]
pub enum Level {
    Info,
    Warning,
    Error,
}

#[derive(Debug, Serialize)]
pub struct Advice {
    level: Level,
    /// What is wrong, as a heading.
    title: String,
    /// The measurements or settings that show it.
    evidence: String,
    /// What to change.
    fix: String,
    /// Settings or a command to copy.
    snippet: Option<String>,
}

impl Advice {
    fn new(level: Level, title: impl Into<String>, evidence: impl Into<String>, fix: impl Into<String>) -> Self {
        Self { level, title: title.into(), evidence: evidence.into(), fix: fix.into(), snippet: None }
    }

    fn with_snippet(self, snippet: impl Into<String>) -> Self {
        Self { snippet: Some(snippet.into()), ..self }
    }
}

/// Returns the prefixes of the metrics that [`find`] needs.
pub fn metric_prefixes() -> Vec<&'static str> {
    [&[producers::PREFIX], brokers::PREFIXES].concat()
}

/// Returns the advice with the warnings first. Without the metrics and the bill, which should include its clients,
/// that is only the advice about the visible topics.
pub fn find(metadata: &ClusterMetadata, measured: Option<(&ClusterMetrics, &Bill)>, now_ms: i64) -> Vec<Advice> {
    let mut advice = Vec::new();
    if let Some((metrics, bill)) = measured {
        // A starved leader or follower makes every producer look as if its requests in flight held it back. It may also
        // be too slow to return its metrics.
        let is_unfenced = |id| metadata.brokers.get(id).is_some_and(|broker| !broker.is_fenced);
        let starvation = brokers::starvation(metrics);
        let may_be_starved = starvation.is_some() || metrics.missing.iter().any(is_unfenced);
        advice.extend(starvation);
        let samples = metrics.samples().filter(|sample| !(may_be_starved && sample.family == producers::LIMITED));
        advice.extend(producers::advice(samples, &bill.clients()));
        advice.extend(cost::advice(metrics, bill));
        advice.extend(brokers::advice(metrics, now_ms));
        advice.extend(topology::cluster_advice(metadata));
        if bill.wal.per_month >= NEGLIGIBLE_DOLLARS {
            advice.extend(topology::high_fan_out(metadata));
        }
    }
    advice.extend(topology::topic_advice(metadata));
    advice.sort_by_key(|advice| advice.level == Level::Info);
    advice
}

#[cfg(test)]
mod tests {
    use sakia_protocol::ids::BrokerId;

    use super::*;
    use crate::metadata::BrokerMetadata;
    use crate::metrics::BrokerMetrics;

    /// Returns the advice about two producers on broker 1, given the state and the metrics of broker 2.
    fn titles(is_fenced: bool, page: Option<&str>) -> Vec<String> {
        let leader = "sakia_producer_connections 1\nsakia_producer_limited_connections 1\n\
                      sakia_producer_connections{client_id=\"tiny\"} 1\n\
                      sakia_producer_requests_per_second{client_id=\"tiny\"} 3000";
        let id = BrokerId::new(2);
        let broker = BrokerMetadata { is_fenced, ..BrokerMetadata::default() };
        let metadata = ClusterMetadata { brokers: [(id, broker)].into(), ..ClusterMetadata::default() };
        let pages = (1..).zip([leader].into_iter().chain(page));
        let brokers = pages.map(|(id, page)| BrokerMetrics { id, page: page.to_owned(), history: Default::default() });
        let missing = if page.is_some() { Vec::new() } else { vec![id] };
        let metrics = ClusterMetrics::new(brokers.collect(), missing, Duration::ZERO);
        let advice = find(&metadata, Some((&metrics, &metrics.bill().0)), 0);
        advice.into_iter().map(|advice| advice.title).collect()
    }

    #[test]
    fn producer_is_not_blamed_while_a_broker_is_starved_or_too_slow_to_respond() {
        let is_blamed = |titles: &[String]| titles.iter().any(|title| title.contains("is limited by"));
        assert!(is_blamed(&titles(false, Some("sakia_shard_starved 0"))));
        assert!(is_blamed(&titles(true, None)));
        assert_eq!(titles(false, None).iter().filter(|title| title.contains("tiny batches")).count(), 1);
        assert!(!is_blamed(&titles(false, None)));
        let starved = titles(false, Some("sakia_shard_starved 1"));
        assert!(!is_blamed(&starved) && starved[0] == "Brokers are starved of CPU time", "{starved:?}");
    }
}
