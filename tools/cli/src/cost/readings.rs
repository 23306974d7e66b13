//! Reads the cost metrics of all brokers, and keeps track of those that are missing.

use clap::Args;
use sakia_admin::bill::{BrokerUsage, METRIC_PREFIXES};
use sakia_client::metrics::{ClusterMetrics, collect};
use serde_json::{Value, json};

use crate::ConnectionArgs;
use crate::error::CliError;
use crate::output::printable;

/// The exit code of a report that was printed, but lacks some of the cost.
const PARTIAL_EXIT_CODE: u8 = 3;

/// Selects the brokers of a report.
#[derive(Args)]
pub(super) struct SourceArgs {
    /// Read only this metrics URL instead of asking all brokers on their Kafka ports; may be repeated
    #[arg(long, value_name = "URL")]
    metrics: Vec<String>,
    #[command(flatten)]
    pub(super) connection: ConnectionArgs,
}

pub(super) struct Reading {
    /// The id of the broker, or its metrics URL.
    pub(super) name: String,
    pub(super) page: String,
    pub(super) usage: BrokerUsage,
}

/// One reading of each broker, or the reason why there is none.
#[derive(Default)]
pub(super) struct Readings {
    pub(super) brokers: Vec<Reading>,
    /// The name of each missing broker, and the reason.
    missing: Vec<(String, String)>,
    /// Whether the user has chosen the brokers, so that the cluster may have others.
    is_selection: bool,
}

impl SourceArgs {
    /// Reads the families of the bill and those that begin with one of `more_prefixes`.
    ///
    /// # Errors
    /// Fails if no broker could be read.
    pub(super) fn read(&self, more_prefixes: &[&str]) -> Result<Readings, CliError> {
        if self.metrics.is_empty() {
            let prefixes = [METRIC_PREFIXES, more_prefixes].concat();
            return Readings::of(&collect(&mut self.connection.connect()?, Some(prefixes.as_slice()))?).require_any();
        }
        let connector = self.connection.metrics_connector(&self.metrics)?;
        let mut readings = Readings { is_selection: true, ..Readings::default() };
        for url in self.metrics.iter().collect::<std::collections::BTreeSet<_>>() {
            match connector.scraper().scrape(url) {
                Ok(page) => readings.add(url.clone(), page),
                Err(error) => readings.missing.push((url.clone(), error.to_string())),
            }
        }
        readings.require_any()
    }
}

impl Readings {
    pub(super) fn of(cluster: &ClusterMetrics) -> Self {
        let missing = cluster.missing.iter().map(|broker| (broker.id.to_string(), broker.reason.to_string()));
        let mut readings = Self { missing: missing.collect(), ..Self::default() };
        cluster.brokers.iter().for_each(|broker| readings.add(broker.id.to_string(), broker.page.clone()));
        readings
    }

    fn add(&mut self, name: String, page: String) {
        let usage = BrokerUsage::parse(&page);
        if usage.is_measured() {
            self.brokers.push(Reading { name, page, usage });
        } else {
            let reason = "it has no cost metrics, so it is not a broker or has just started";
            self.missing.push((name, reason.to_owned()));
        }
    }

    /// Fails with the reasons if all brokers are missing.
    pub(super) fn require_any(self) -> Result<Self, CliError> {
        if self.brokers.is_empty() {
            let reasons: Vec<String> = self.missing_lines().collect();
            return Err(CliError::failed(format!("no broker has reported its costs: {}", reasons.join("; "))));
        }
        Ok(self)
    }

    /// Reduces the usage to the period since `earlier`. A broker that did not run all the time becomes a missing one.
    pub(super) fn since(mut self, earlier: &Self) -> Self {
        for reading in std::mem::take(&mut self.brokers) {
            let before = earlier.brokers.iter().find(|before| before.name == reading.name);
            match before.and_then(|before| reading.usage.since(&before.usage)) {
                Some(usage) => self.brokers.push(Reading { usage, ..reading }),
                None => self.missing.push((reading.name, "it started during the measurement".to_owned())),
            }
        }
        self
    }

    pub(super) fn usages(&self) -> Vec<BrokerUsage> {
        self.brokers.iter().map(|reading| reading.usage.clone()).collect()
    }

    pub(super) fn is_partial(&self) -> bool {
        !self.missing.is_empty()
    }

    fn missing_lines(&self) -> impl Iterator<Item = String> {
        self.missing.iter().map(|(name, reason)| printable(&format!("broker {name} is missing: {reason}")))
    }

    /// Returns the lines that precede a report which does not cover the whole cluster.
    pub(super) fn warning(&self) -> String {
        let mut text: String = self.missing_lines().map(|line| format!("PARTIAL: {line}\n")).collect();
        if self.is_selection {
            text.push_str("Only the brokers that were given with --metrics are included.\n");
        }
        if text.is_empty() { text } else { text + "\n" }
    }

    /// Adds the brokers that a report covers to its JSON object. `partial` is null if that is unknown.
    pub(super) fn describe_in(&self, report: &mut Value) {
        report["brokers"] = self.brokers.iter().map(|reading| reading.name.as_str()).collect();
        report["missing_brokers"] =
            self.missing.iter().map(|(name, reason)| json!({ "broker": name, "reason": reason })).collect();
        report["partial"] = json!((self.is_partial() || !self.is_selection).then_some(self.is_partial()));
    }

    /// Returns the outcome of a command that has printed its report.
    pub(super) fn outcome(&self) -> Result<(), CliError> {
        let missing = self.missing.len();
        let all = missing + self.brokers.len();
        if missing == 0 { Ok(()) } else { Err(partial(format!("the totals lack {missing} of {all} brokers"))) }
    }
}

/// Returns the error for a report that lacks some of the cost.
pub(super) fn partial(reason: String) -> CliError {
    CliError::Verdict { reason, exit_code: PARTIAL_EXIT_CODE }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn readings(uptimes: &[(&str, u32)]) -> Readings {
        let mut readings = Readings::default();
        for (name, seconds) in uptimes {
            readings.add((*name).to_owned(), format!("sakia_cost_measured_seconds_total {seconds}\n"));
        }
        readings
    }

    #[test]
    fn broker_that_restarts_or_joins_during_a_measurement_makes_the_report_partial() {
        let later = readings(&[("1", 60), ("2", 3), ("3", 5), ("4", 0)]).since(&readings(&[("1", 50), ("2", 50)]));
        let mut report = json!({});
        later.describe_in(&mut report);
        assert_eq!((&report["brokers"], &report["partial"]), (&json!(["1"]), &json!(true)));
        assert_eq!(later.warning().matches("PARTIAL: broker").count(), 3);
        assert_eq!(later.outcome().unwrap_err().exit_code(), PARTIAL_EXIT_CODE);
        assert!(readings(&[("1", 0)]).require_any().is_err() && readings(&[("1", 1)]).outcome().is_ok());
    }
}
