//! `sakia cost explain`: prints the [`Bill`] of running brokers.

use clap::Args;
use sakia_admin::bill::{
    Amount, Attribution, Bill, CLIENT_METRIC_PREFIXES, OwnerCost, PricesInUse, TOPIC_METRIC_PREFIXES, TopicCost,
    Verdict,
};
use sakia_admin::format;
use sakia_client::metrics::ClusterMetrics;
use sakia_remote::cost::GIB;
use serde_json::{Value, json};

use super::owners::{owner_table, topic_table};
use super::readings::{Readings, SourceArgs};
use crate::error::CliError;
use crate::output::{print, printable, row, table_with_numbers};
use crate::progress::Progress;

/// The number of owners and of clients that the report names. `sakia cost clients` lists all of them.
const CLIENTS_MAX: usize = 10;

#[derive(Args)]
pub struct ExplainArgs {
    /// Measure the load of the next SECONDS [default: use the average since each broker started]
    #[arg(long, value_parser = clap::value_parser!(u64).range(1..=86_400))]
    seconds: Option<u64>,
    /// Also show the cost and the saving of each topic, apportioned by bytes
    #[arg(long)]
    topics: bool,
    #[command(flatten)]
    source: SourceArgs,
}

pub(super) fn run(args: &ExplainArgs) -> Result<(), CliError> {
    let format = args.source.connection.output.format();
    let prefixes = [CLIENT_METRIC_PREFIXES, TOPIC_METRIC_PREFIXES].concat();
    let mut readings = args.source.read(&prefixes)?;
    if let Some(seconds) = args.seconds {
        Progress::wait(format, "measuring", seconds);
        readings = args.source.read(&prefixes)?.since(&readings).require_any()?;
    }
    let bill = Bill::new(&readings.usages());
    let attribution = Attribution::new(&bill);
    let mut topics = args.topics.then(|| attribution.topics());
    topics.iter_mut().for_each(|topics| {
        topics.sort_by(|one, other| other.charges.total.per_month.total_cmp(&one.charges.total.per_month))
    });
    let owners = attribution.owners();
    let mut value = to_json(&bill, &owners, &readings);
    if let Some(topics) = &topics {
        value["topics"] = json!(topics);
        value["without_topic"] = json!(bill.charges_beyond(topics.iter().map(|topic| topic.charges).sum()));
    }
    print(format, &value, || to_text(&bill, &owners, &readings, topics.as_deref()))?;
    readings.outcome()
}

/// Returns the JSON of `sakia cost explain` for metrics that have already been collected.
pub(crate) fn bill_json(metrics: &ClusterMetrics) -> Result<Value, CliError> {
    let readings = Readings::of(metrics).require_any()?;
    let bill = Bill::new(&readings.usages());
    Ok(to_json(&bill, &Attribution::new(&bill).owners(), &readings))
}

fn to_json(bill: &Bill, owners: &[OwnerCost], readings: &Readings) -> Value {
    let prices = |list: &PricesInUse| {
        let items = list.store.items().iter().map(|item| (item.name(), list.prices.get(*item)));
        let dollars: Value = items.collect();
        json!({ "store": list.store.name(), "source": list.prices.source, "brokers": list.brokers, "dollars": dollars })
    };
    let mut value = json!(bill.report());
    value["clients"] = bill.clients().iter().take(CLIENTS_MAX).map(|client| json!(client)).collect();
    value["owners"] = json!(owners);
    value["prices"] = bill.prices.iter().map(prices).collect();
    readings.describe_in(&mut value);
    value
}

fn to_text(bill: &Bill, owners: &[OwnerCost], readings: &Readings, topics: Option<&[TopicCost]>) -> String {
    let bullets: String =
        [bill.advice(), bill.notes()].concat().iter().map(|line| format::wrap("  - ", line)).collect();
    let latency = bill.latency_summary().map(|summary| format::wrap("", &summary)).unwrap_or_default();
    let mut sections = vec![readings.warning() + &format::wrap("", &bill.summary()) + &latency + &bullets];
    if bill.verdict != Verdict::TooLittleTraffic {
        sections.push(comparison(bill, readings.is_partial()));
        sections.extend(remedies(bill));
        sections.push(owner_table(bill, owners, CLIENTS_MAX));
        sections.extend(top_clients(bill));
    }
    sections.push(causes(bill));
    sections.extend(topics.map(|topics| topic_table(bill, topics)));
    let [shortest, longest] =
        [bill.seconds.shortest, bill.seconds.longest].map(|seconds| format::duration_seconds(seconds.round()));
    let period = if shortest == longest { longest } else { format!("{shortest} to {longest}") };
    let mut footer = format!("Measured for {period}. A month is 720 hours at each broker's average rate.\n");
    for list in &bill.prices {
        footer.push_str(&format!("{} prices: {}\n", list.store.title(), printable(&list.prices.source)));
    }
    sections.push(footer);
    sections.join("\n")
}

fn comparison(bill: &Bill, is_partial: bool) -> String {
    let cells = |title: &str, sakia: Amount, kafka: Option<Amount>| {
        let kafka = kafka.map_or_else(|| "unknown".to_owned(), |kafka| format::dollars(kafka.per_month));
        row([&title, &format::dollars(sakia.per_month), &kafka])
    };
    let lines = bill.lines().into_iter().map(|line| cells(line.title, line.sakia, line.kafka));
    let total = cells(if is_partial { "Total (partial)" } else { "Total" }, bill.total, bill.kafka_total());
    table_with_numbers(&["per month", "Sakia", "Apache Kafka"], 1..3, lines.chain([total]))
        + "Kafka is assumed to have the same clients, tiered storage and backups, and to replicate directly.\n"
}

fn remedies(bill: &Bill) -> Option<String> {
    let remedies = bill.lines().into_iter().filter_map(|line| Some(format!("{}: {}", line.title, line.remedy?)));
    let text: String = remedies.map(|remedy| format::wrap("  - ", &remedy)).collect();
    (!text.is_empty()).then(|| format!("To lower the bill:\n{text}"))
}

fn top_clients(bill: &Bill) -> Option<String> {
    let clients = bill.clients();
    let rows = clients.iter().take(CLIENTS_MAX).map(|client| {
        let dollars = format::dollars(client.dollars.per_month);
        row([&client.principal, &client.client_id, &client.topic, &dollars, &client.description()])
    });
    let more = if clients.len() > CLIENTS_MAX { "`sakia cost clients` lists all clients.\n" } else { "" };
    (!clients.is_empty())
        .then(|| table_with_numbers(&["principal", "client", "topic", "per month", "cause"], 3..4, rows) + more)
}

fn causes(bill: &Bill) -> String {
    let header = ["cause", "requests", "GiB", "so far", "per month", "paid", "description"];
    let causes = bill.causes();
    let rows = causes.iter().map(|cause| {
        let paid = |is_caused_by_wal| if is_caused_by_wal { "for the WAL" } else { "either way" };
        row([
            &cause.name,
            &format!("{:.0}", cause.requests.so_far),
            &format!("{:.3}", cause.bytes.so_far / GIB),
            &format::dollars(cause.dollars.so_far),
            &format::dollars(cause.dollars.per_month),
            &cause.caused_by_wal.map_or("", paid),
            &cause.description.unwrap_or_default(),
        ])
    });
    table_with_numbers(&header, 1..5, rows)
}
