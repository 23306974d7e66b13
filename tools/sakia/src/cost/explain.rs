//! `sakia cost explain`: prints the [`Bill`] of running brokers.

use std::thread;
use std::time::Duration;

use clap::Args;
use sakia_admin::bill::{Amount, Bill, PricesInUse, TOPIC_METRIC_PREFIXES, TopicCost};
use sakia_admin::format;
use sakia_client::metrics::ClusterMetrics;
use sakia_remote::cost::GIB;
use serde_json::{Value, json};

use super::readings::{Readings, SourceArgs};
use crate::error::CliError;
use crate::output::{print, printable, row, table_with_numbers};
use crate::progress::{Progress, Unit};

#[derive(Args)]
pub(crate) struct ExplainArgs {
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
    let prefixes = if args.topics { TOPIC_METRIC_PREFIXES } else { &[] };
    let mut readings = args.source.read(prefixes)?;
    if let Some(seconds) = args.seconds {
        let progress = Progress::new(format, "measuring", Unit::Items, Some(seconds));
        for _ in 0..seconds {
            thread::sleep(Duration::from_secs(1));
            progress.advance(1);
        }
        readings = args.source.read(prefixes)?.since(&readings).require_any()?;
    }
    let bill = Bill::new(&readings.usages());
    let mut topics = args.topics.then(|| bill.topics());
    topics.iter_mut().for_each(|topics| topics.sort_by(|one, other| other.wal.per_month.total_cmp(&one.wal.per_month)));
    let mut value = to_json(&bill, &readings);
    if let Some(topics) = &topics {
        value["topics"] = json!(topics);
    }
    print(format, &value, || to_text(&bill, &readings, topics.as_deref()))?;
    readings.outcome()
}

/// Returns the JSON of `sakia cost explain` for metrics that have already been collected.
pub(crate) fn bill_json(metrics: &ClusterMetrics) -> Result<Value, CliError> {
    let readings = Readings::of(metrics).require_any()?;
    Ok(to_json(&Bill::new(&readings.usages()), &readings))
}

fn to_json(bill: &Bill, readings: &Readings) -> Value {
    let prices = |list: &PricesInUse| {
        let items = list.store.items().iter().map(|item| (item.name(), list.prices.get(*item)));
        let dollars: Value = items.collect();
        json!({ "store": list.store.name(), "source": list.prices.source, "brokers": list.brokers, "dollars": dollars })
    };
    let mut value = json!(bill.report());
    value["prices"] = bill.prices.iter().map(prices).collect();
    readings.describe_in(&mut value);
    value
}

fn to_text(bill: &Bill, readings: &Readings, topics: Option<&[TopicCost]>) -> String {
    let bullets = |lines: Vec<String>| lines.iter().map(|line| format!("  - {line}\n")).collect::<String>();
    let verdict =
        format!("{}{}\n{}", readings.warning(), bill.summary(), bullets([bill.advice(), bill.notes()].concat()));
    let mut sections = vec![verdict, comparison(bill, readings.is_partial()), causes(bill)];
    sections.extend(topics.map(topic_table));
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

fn dollars_row(name: &str, amount: Option<Amount>) -> Vec<String> {
    let cell = |dollars: Option<f64>| dollars.map_or_else(|| "unknown".to_owned(), format::dollars);
    row([&name, &cell(amount.map(|amount| amount.so_far)), &cell(amount.map(|amount| amount.per_month))])
}

fn comparison(bill: &Bill, is_partial: bool) -> String {
    let mut rows = vec![
        dollars_row("as it runs", Some(bill.total)),
        dollars_row("without the remote WAL", bill.total_without_wal()),
    ];
    rows.extend(bill.saving().map(|saving| dollars_row("saving", Some(saving))));
    table_with_numbers(&[if is_partial { "total (partial)" } else { "total" }, "so far", "per month"], 1..3, rows)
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

fn topic_table(topics: &[TopicCost]) -> String {
    let rows = topics.iter().map(|topic| {
        let saving = topic.saving.map(|saving| format::dollars(saving.per_month));
        row([
            &topic.topic,
            &format!("{:.3}", topic.uploaded_bytes.so_far / GIB),
            &format::dollars(topic.wal.per_month),
            &saving.unwrap_or_else(|| "unknown".to_owned()),
        ])
    });
    table_with_numbers(&["topic", "GiB uploaded", "WAL cost per month", "saving per month"], 1..4, rows)
        + "Topics share WAL objects, so the cost is apportioned by uploaded bytes.\n"
}
