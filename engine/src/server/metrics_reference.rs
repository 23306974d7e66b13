//! Generates `docs/METRICS.md` from the registered metric families.

use std::fmt::Write as _;

use sakia_controller::server as controller;
use sakia_metrics::{Described, Registry};

use super::metrics::BrokerMetrics;

/// Returns the page as Markdown. `register_process_metrics` registers the metrics of the surrounding program.
#[must_use]
pub fn markdown(register_process_metrics: impl FnOnce(&Registry)) -> String {
    let families = |register: &dyn Fn(&Registry)| {
        let registry = Registry::new();
        register(&registry);
        registry.describe()
    };
    let broker = families(&|registry| drop(BrokerMetrics::new(registry)));
    let controller = families(&controller::register_gauges);
    let process = Registry::new();
    register_process_metrics(&process);
    let mut page = String::from(
        "# Metrics\n\nPrinted from the code by `cargo xtask docs`; a test fails when this page differs. Every process shows its own at \
         `/metrics` (`http.port`).\n\nWhere Apache Kafka has the same, its JMX object stands beside it, and the name is the one that the usual rules \
         of the Prometheus JMX exporter give it, with labels in lower case (`lowercaseOutputLabelNames`). So boards and alarms that ask for these \
         names work, such as Strimzi's and Grafana's; Confluent's ask for others. Panels stay empty that show a JVM, ZooKeeper, converted messages, \
         time in a queue of requests, or votes, rates and the channel of Kafka's controllers; those of single partitions need \
         `metrics.partitions.enable`.\n\nSummaries show the last five minutes of all \
         shards together; a quantile is off by at most an eighth of the width of its histogram's bucket, mostly by a few percent of its \
         value. Nothing is ever reset by a scrape. Gauges have one value for a broker, as in Kafka; where one has the label `shard`, each shard \
         has its own: add numbers up, and take the average of ratios.\n",
    );
    let parts = [("Broker", broker), ("Controller", controller), ("Process", process.describe())];
    for (title, families) in parts {
        let _ = write!(
            page,
            "\n## {title}\n\n| name | kind | labels | says | in Kafka |\n| --- | --- | --- | --- | --- |\n"
        );
        for Described { name, kind, labels, help, kafka } in families {
            let labels = labels.iter().map(|label| format!("`{label}`")).collect::<Vec<_>>().join(" ");
            let kafka = kafka.map_or_else(|| "–".to_owned(), |object| format!("`{object}`"));
            let _ = writeln!(page, "| `{name}` | {kind} | {labels} | {help} | {kafka} |");
        }
    }
    page
}
