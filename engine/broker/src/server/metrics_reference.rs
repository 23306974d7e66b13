//! Generates `docs/METRICS.md` from the registered metric families.

use std::fmt::Write as _;

use sakia_controller::server as controller;
use sakia_metrics::{FamilyInfo, Registry};
use sakia_network::metrics::SecurityMetrics;

use super::limit_monitor::LimitMetrics;
use super::metrics::BrokerMetrics;

const INTRODUCTION: &str = "\
# Metrics

This page is generated from the code by `cargo xtask docs`, and a test fails if it is out of date. Every
process serves its metrics at `/metrics` on `http.port`.

If Apache Kafka has the same metric, the table lists its JMX object name. The metric then has the name
that the usual Prometheus JMX exporter rules produce, with lowercase labels (`lowercaseOutputLabelNames`).

Summaries cover the last five minutes across all shards. The error of a quantile is at most one eighth
of the width of its histogram bucket, and usually a few percent of its value. A scrape never resets a
metric. Gauges have one value per broker, as in Kafka. A gauge with the `shard` label has one value per
shard: sum the counts and average the ratios.

## Community dashboards

Sakia has [its own dashboards](INSTALL.md#monitor-a-cluster). These dashboards for Kafka also work. Their
queries, as of August 2026, have run in Prometheus, but have not been displayed in Grafana.

- **Strimzi's `strimzi-kafka.json`**, from `examples/metrics/grafana-dashboards`. The JVM panels stay empty,
  as do those for memory, CPU and disk space, which query Kubernetes for Strimzi's pods. The log size is per
  topic unless `metrics.partitions.enable` is set.
- **Strimzi's `strimzi-kraft.json`**, from the same directory, shows the controllers' state, leader, epoch,
  offsets and commit latency. The same panels stay empty, and Sakia has no metrics for the vote and the rates.
- **Grafana's `kafka-overview-dashboard.json`**, from `kafka-observ-lib` in `grafana/jsonnet-libs`. Sakia has
  no metrics for the JVM, ZooKeeper, load average, message conversions and request queue time.

They select series by labels that you must add to the scrape job. Grafana's needs only the first:

```yaml
relabel_configs:
  - {target_label: kafka_cluster, replacement: sakia}
  - {target_label: namespace, replacement: kafka}
  - {target_label: container, replacement: kafka}
  - {target_label: strimzi_io_cluster, replacement: sakia}
  - {target_label: strimzi_io_name, replacement: sakia-kafka}
  - {target_label: kubernetes_pod_name, source_labels: [__address__], replacement: sakia-$1}
```

Dashboards that expect `persec` in the names of counters **show no throughput**. These include Strimzi's
variant for its metrics reporter, Grafana's `kafka-mixin`, and Confluent's `jmx-monitoring-stacks`.
";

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
    let mut page = String::from(INTRODUCTION);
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
