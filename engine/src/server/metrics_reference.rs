//! Generates `docs/METRICS.md` from the registered metric families.

use std::fmt::Write as _;

use sakia_controller::server as controller;
use sakia_metrics::{FamilyInfo, Registry};
use sakia_network::metrics::SecurityMetrics;

use super::limit_monitor::LimitMetrics;
use super::metrics::BrokerMetrics;

/// Returns the page as Markdown. `register_process_metrics` registers the metrics of the surrounding program.
pub fn markdown(register_process_metrics: impl FnOnce(&Registry)) -> String {
    let families = |register: &dyn Fn(&Registry)| {
        let registry = Registry::new();
        register(&registry);
        registry.describe()
    };
    let broker = families(&|registry| drop(BrokerMetrics::new(registry)));
    let controller = families(&controller::register_metrics);
    let process = Registry::new();
    register_process_metrics(&process);
    drop(SecurityMetrics::new(&process));
    drop(LimitMetrics::new(&process));
    let mut page = String::from(
        "# Metrics\n\n\
         This page is generated from the code by `cargo xtask docs`, and a test fails if it is out of date. Every\n\
         process serves its metrics at `/metrics` on `http.port`.\n\n\
         If Apache Kafka has the same metric, the table lists its JMX object name. The metric then has the name\n\
         that the usual Prometheus JMX exporter rules produce, with lowercase labels\n\
         (`lowercaseOutputLabelNames`). Dashboards and alerts that use these names work, such as Strimzi's and\n\
         Grafana's. Confluent's use different names. Panels for the JVM, ZooKeeper, message conversions, request\n\
         queue time, and the votes, rates and channel of Kafka's controllers remain empty. Per-partition panels\n\
         require `metrics.partitions.enable`.\n\n\
         Summaries cover the last five minutes across all shards. The error of a quantile is at most one eighth\n\
         of the width of its histogram bucket, and usually a few percent of its value. A scrape never resets a\n\
         metric. Gauges have one value per broker, as in Kafka. A gauge with the `shard` label has one value per\n\
         shard: sum the counts and average the ratios.\n",
    );
    let parts = [("Broker", broker), ("Controller", controller), ("Process", process.describe())];
    for (title, families) in parts {
        let _ = write!(
            page,
            "\n## {title}\n\n| Name | Type | Labels | Description | Kafka MBean |\n| --- | --- | --- | --- | --- |\n"
        );
        for FamilyInfo { name, kind, labels, help, kafka } in families {
            let labels = labels.iter().map(|label| format!("`{label}`")).collect::<Vec<_>>().join(" ");
            let kafka = kafka.map_or_else(|| "–".to_owned(), |object| format!("`{object}`"));
            let _ = writeln!(page, "| `{name}` | {kind} | {labels} | {help} | {kafka} |");
        }
    }
    page
}
