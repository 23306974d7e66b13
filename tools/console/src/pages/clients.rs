//! The busiest clients, from the gauges that the shards of all brokers publish.

use std::collections::BTreeMap;
use std::time::Duration;

use sakia_metrics::{NONE, OTHER};
use serde::Serialize;

use crate::{ListQuery, Page, PageContext, PageError, Pagination};

const BYTES_IN: &str = "sakia_client_produced_bytes_per_second";
const BYTES_OUT: &str = "sakia_client_consumed_bytes_per_second";
const RECORDS_IN: &str = "sakia_client_produced_records_per_second";

#[derive(Serialize)]
struct View {
    rows: Vec<Row>,
    pagination: Pagination,
}

#[derive(Default, Serialize)]
struct Row {
    principal: String,
    /// `None` if the client sends none.
    client_id: Option<String>,
    host: String,
    /// Whether the row is the sum of the clients without gauges of their own.
    is_remainder: bool,
    bytes_in: f64,
    bytes_out: f64,
    records_in: f64,
}

pub(crate) async fn render(context: &PageContext) -> Result<Page, PageError> {
    context.require_describe_cluster()?;
    let list = ListQuery::parse(context, &["-in", "-out", "-records_in", "client", "principal"])?;
    let metrics = context.metrics(None, &[BYTES_IN, BYTES_OUT, RECORDS_IN], Duration::ZERO).await;
    let mut clients = BTreeMap::new();
    for sample in metrics.samples() {
        let names = ["principal", "client_id", "host"].map(|label| sample.label(label).to_owned());
        if !names.iter().any(|name| list.matches(name)) {
            continue;
        }
        let row = clients.entry(names).or_insert_with_key(|[principal, client_id, host]| Row {
            principal: principal.clone(),
            client_id: (client_id != NONE).then(|| client_id.clone()),
            host: host.clone(),
            is_remainder: host == OTHER,
            ..Row::default()
        });
        match sample.family {
            BYTES_IN => row.bytes_in += sample.value,
            BYTES_OUT => row.bytes_out += sample.value,
            RECORDS_IN => row.records_in += sample.value,
            _ => {}
        }
    }
    let mut rows: Vec<Row> = clients.into_values().collect();
    rows.sort_by(|a, b| {
        let by_rate = |rate: fn(&Row) -> f64| rate(a).total_cmp(&rate(b));
        list.order(match list.column() {
            "client" => a.client_id.cmp(&b.client_id),
            "principal" => a.principal.cmp(&b.principal),
            "out" => by_rate(|row| row.bytes_out),
            "records_in" => by_rate(|row| row.records_in),
            _ => by_rate(|row| row.bytes_in).then(by_rate(|row| row.bytes_out)),
        })
    });
    let (rows, pagination) = list.paginate(rows);
    Ok(Page::new("clients.html", "Clients", View { rows, pagination }))
}
