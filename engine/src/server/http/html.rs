//! Renders the status page as a self-contained HTML document. This module performs no I/O.
//!
//! The page loads no external resources, and all topic and rack names are HTML-escaped.

use std::fmt::Write as _;

use sakia_config::ProcessRole;
use sakia_controller::Leadership;
use sakia_metadata::image::BrokerState;
use sakia_protocol::ids::BrokerId;

use super::page::{ClusterCounts, PartitionRow, RemoteWalMode, StatusPage};

/// Name prefixes of the metric families that the page repeats from `/metrics`.
const METRIC_PREFIXES: &[&str] = &[
    "kafka_server_brokertopicmetrics_",
    "kafka_server_remote_wal_put_requests_total",
    "kafka_server_remote_wal_fetch_bytes_total",
    "kafka_server_replicamanager_",
    "kafka_server_socket_server_metrics_connection_count",
    "sakia_",
];

/// Maximum number of series on the page. The rest are only available from `/metrics`.
const SERIES_MAX: usize = 300;

const STYLE: &str = "body{font:14px/1.5 system-ui,sans-serif;margin:2rem auto;max-width:70rem;padding:0 1rem;color:#222}\
h1{font-size:1.5rem}h2{font-size:1.1rem;margin-top:2rem}table{border-collapse:collapse;width:100%}\
th,td{text-align:left;padding:.2rem .8rem .2rem 0;border-bottom:1px solid #ddd}th{color:#666;font-weight:500}\
.bad{color:#b00020;font-weight:600}.number{text-align:right;font-variant-numeric:tabular-nums}code{font-size:.9em}";

/// Renders `page` together with the key series from `metrics`, a scrape in the Prometheus text format.
pub(super) fn render(page: &StatusPage, metrics: &str) -> String {
    let mut out = String::with_capacity(16 << 10);
    let role = match page.process.role {
        ProcessRole::Broker => "broker",
        ProcessRole::Controller => "controller",
    };
    let title = format!("Sakia {role} {}", page.process.id);
    let _ = write!(
        out,
        "<!doctype html><html lang=\"en\"><head><meta charset=\"utf-8\"><meta name=\"viewport\" \
         content=\"width=device-width\"><title>{title}</title><style>{STYLE}</style></head><body><h1>{title}</h1>"
    );
    write_summary(&mut out, page, metrics);
    write_brokers(&mut out, page);
    write_partitions(&mut out, page);
    write_metrics(&mut out, metrics);
    out.push_str("<p><a href=\"/metrics\">/metrics</a></p></body></html>\n");
    out
}

fn write_summary(out: &mut String, page: &StatusPage, metrics: &str) {
    let rack = page.process.rack.as_deref().unwrap_or("none");
    let _ = write!(out, "<p>Rack <b>{}</b>", escape(rack));
    if !page.cluster_id.is_empty() {
        let _ = write!(out, " · cluster <code>{}</code>", escape(&page.cluster_id));
    }
    if let Some(index) = page.metadata_index {
        let _ = write!(out, " · metadata up to index {index}");
    }
    if page.process.role == ProcessRole::Broker {
        let _ = write!(out, " · {}", remote_wal_status(page, metrics));
    }
    if let Some(Leadership { leader, term, active }) = page.leadership {
        let _ = match (active, leader) {
            (Some(epoch), _) => write!(out, " · active controller in epoch {epoch}, term {term}"),
            (None, Some(leader)) => write!(out, " · controller {leader} is the leader in term {term}"),
            (None, None) => write!(out, " · <span class=\"bad\">no controller leader</span>, term {term}"),
        };
    }
    out.push_str("</p>");
}

fn remote_wal_status(page: &StatusPage, metrics: &str) -> String {
    if page.process.remote_wal == RemoteWalMode::Disabled {
        return "remote WAL disabled: followers use direct replication".to_owned();
    }
    match metric_value(metrics, "sakia_wal_fallback_partitions") {
        Some("0") | None => "remote WAL enabled: followers read from the object store".to_owned(),
        Some(number) => format!("<span class=\"bad\">remote WAL: {number} partitions use direct replication</span>"),
    }
}

fn metric_value<'a>(metrics: &'a str, name: &str) -> Option<&'a str> {
    metrics.lines().find_map(|line| line.strip_prefix(name)?.strip_prefix(' '))
}

fn write_brokers(out: &mut String, page: &StatusPage) {
    if page.brokers.is_empty() {
        return;
    }
    out.push_str("<h2>Brokers</h2><table><tr><th>id<th>address<th>rack<th>epoch<th>state</tr>");
    for broker in &page.brokers {
        let (class, state) = match broker.state {
            BrokerState::Active => ("", "active"),
            BrokerState::Fenced => (" class=\"bad\"", "fenced"),
            BrokerState::ShuttingDown => ("", "shutting down"),
        };
        let replica_note = if broker.is_read_replica { ", read replica" } else { "" };
        let rack = broker.rack.as_deref().unwrap_or("–");
        let (address, rack) = (escape(&broker.address), escape(rack));
        let _ = write!(
            out,
            "<tr><td>{}<td>{address}<td>{rack}<td>{}<td{class}>{state}{replica_note}</tr>",
            broker.id, broker.epoch
        );
    }
    out.push_str("</table>");
}

fn write_partitions(out: &mut String, page: &StatusPage) {
    let ClusterCounts { topics, partitions, offline, under_replicated } = page.counts;
    if partitions == 0 {
        return;
    }
    let _ = write!(out, "<h2>Partitions</h2><p>{topics} topics, {partitions} partitions, ");
    if page.process.role == ProcessRole::Broker {
        let leader_count = page.partitions.iter().filter(|row| row.leader == Some(page.process.id)).count();
        let _ = write!(out, "leader for {leader_count}, ");
    }
    let class = |number| if number == 0 { "" } else { " class=\"bad\"" };
    let _ = write!(
        out,
        "<span{}>{offline} offline</span>, <span{}>{under_replicated} under-replicated</span></p>",
        class(offline),
        class(under_replicated)
    );
    out.push_str("<table><tr><th>topic<th>partition<th>leader<th>leader epoch<th>replicas<th>ISR</tr>");
    for row in &page.partitions {
        write_partition(out, row);
    }
    out.push_str("</table>");
    if page.omitted_partitions > 0 {
        let _ = write!(out, "<p>and {} more</p>", page.omitted_partitions);
    }
}

fn write_partition(out: &mut String, row: &PartitionRow) {
    let leader = row.leader.map_or_else(|| "<span class=\"bad\">none</span>".to_owned(), |id| id.to_string());
    let class = if row.is_under_replicated { " class=\"bad\"" } else { "" };
    let _ = write!(
        out,
        "<tr><td>{}<td>{}<td>{leader}<td>{}<td>{}<td{class}>{}</tr>",
        escape(&row.topic),
        row.partition,
        row.leader_epoch,
        join_ids(&row.replicas),
        join_ids(&row.isr)
    );
}

fn join_ids(brokers: &[BrokerId]) -> String {
    brokers.iter().map(BrokerId::to_string).collect::<Vec<_>>().join(", ")
}

fn write_metrics(out: &mut String, metrics: &str) {
    let is_selected = |line: &&str| {
        METRIC_PREFIXES.iter().any(|prefix| line.starts_with(prefix))
            && !line.split(['{', ' ']).next().unwrap_or("").ends_with("_bucket")
    };
    out.push_str("<h2>Metrics</h2><table>");
    for line in metrics.lines().filter(is_selected).take(SERIES_MAX) {
        if let Some((name, value)) = line.rsplit_once(' ') {
            let _ = write!(out, "<tr><td><code>{}</code><td class=\"number\">{}</tr>", escape(name), escape(value));
        }
    }
    out.push_str("</table>");
}

fn escape(text: &str) -> String {
    let mut out = String::with_capacity(text.len());
    for c in text.chars() {
        match c {
            '&' => out.push_str("&amp;"),
            '<' => out.push_str("&lt;"),
            '>' => out.push_str("&gt;"),
            '"' => out.push_str("&quot;"),
            '\'' => out.push_str("&#39;"),
            c => out.push(c),
        }
    }
    out
}

#[cfg(test)]
mod tests {
    use sakia_protocol::ids::{BrokerEpoch, ControllerEpoch, LeaderEpoch};

    use super::super::page::{BrokerRow, ProcessInfo};
    use super::*;

    fn page() -> StatusPage {
        let id = BrokerId::new(1);
        StatusPage {
            process: ProcessInfo {
                id,
                role: ProcessRole::Broker,
                rack: Some("az1".to_owned()),
                remote_wal: RemoteWalMode::Enabled,
            },
            leadership: None,
            cluster_id: "abc".to_owned(),
            metadata_index: Some(7),
            brokers: vec![BrokerRow {
                id,
                address: "127.0.0.1:9092".to_owned(),
                epoch: BrokerEpoch::new(4711),
                rack: Some("<az1>".to_owned()),
                state: BrokerState::Fenced,
                is_read_replica: false,
            }],
            counts: ClusterCounts { topics: 1, partitions: 6, offline: 2, under_replicated: 3 },
            partitions: vec![PartitionRow {
                topic: "t".to_owned(),
                partition: 3,
                leader: None,
                leader_epoch: LeaderEpoch::new(4),
                replicas: vec![id, BrokerId::new(2)],
                isr: vec![id],
                is_under_replicated: true,
            }],
            omitted_partitions: 5,
        }
    }

    #[test]
    fn problems_are_highlighted() {
        let text = render(&page(), "sakia_wal_fallback_partitions 2\n");
        for part in [
            "fenced",
            "<span class=\"bad\">none</span>",
            "\"bad\">3 under-replicated",
            "2 partitions use",
            "and 5 more",
        ] {
            assert!(text.contains(part), "{part} is missing in {text}");
        }
    }

    #[test]
    fn controller_page_shows_cluster_and_quorum_leadership() {
        let mut page = page();
        page.process.role = ProcessRole::Controller;
        let text = render(&page, "");
        for part in ["Sakia controller 1", "index 7", "<td>4711<td", "1 topics, 6 partitions", "\"bad\">2 offline"] {
            assert!(text.contains(part), "{part} is missing in {text}");
        }
        assert!(!text.contains("leader for") && !text.contains("remote WAL"));
        let leader = Some(BrokerId::new(4));
        let active = Some(ControllerEpoch::new(9));
        for (leadership, part) in [
            (Leadership { leader, term: 5, active }, "active controller in epoch 9, term 5"),
            (Leadership { leader, term: 5, active: None }, "controller 4 is the leader in term 5"),
            (Leadership { leader: None, term: 5, active: None }, "\"bad\">no controller leader"),
        ] {
            let text = render(&StatusPage { leadership: Some(leadership), ..page.clone() }, "");
            assert!(text.contains(part), "{part} is missing in {text}");
        }
    }

    #[test]
    fn read_replica_is_labeled() {
        let mut page = page();
        assert!(!render(&page, "").contains("read replica"));
        page.brokers[0].state = BrokerState::Active;
        page.brokers[0].is_read_replica = true;
        assert!(render(&page, "").contains("active, read replica"));
    }

    #[test]
    fn names_are_escaped() {
        let text = render(&page(), "sakia_x{topic=\"<b>\"} 1\n");
        assert!(text.contains("&lt;az1&gt;") && text.contains("&lt;b&gt;"));
        assert!(!text.contains("<az1>") && !text.contains("<b>}"));
    }

    #[test]
    fn histogram_buckets_are_omitted() {
        let text = render(&page(), "sakia_wait_bucket{le=\"1\"} 3\nsakia_wait_count 3\nprocess_other 1\n");
        assert!(text.contains("sakia_wait_count") && !text.contains("sakia_wait_bucket"));
        assert!(!text.contains("process_other"));
    }
}
