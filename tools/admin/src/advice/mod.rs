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
        advice.extend(producers::advice(metrics.samples(), &bill.clients()));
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
