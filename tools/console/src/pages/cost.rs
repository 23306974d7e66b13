//! The cost of the cluster: the comparison with Apache Kafka, and the cost by cause, topic, client and principal.
//!
//! The figures come from the same [`Bill`] as those of `sakia cost explain`.

use std::time::Duration;

use minijinja::Value;
use sakia_admin::bill::readers::{self, ReadUsage, TieredReads};
use sakia_admin::bill::{
    Attribution, Bill, BillReport, BrokerUsage, CLIENT_METRIC_PREFIXES, Charges, ClientCost, METRIC_PREFIXES,
    OwnerCost, PricesInUse, TOPIC_METRIC_PREFIXES, TopicCost,
};
use sakia_admin::chart::{HistoryChart, Unit};
use sakia_admin::metrics::ClusterMetrics;
use sakia_io::blocking;
use sakia_metrics::{OTHER, samples};
use sakia_remote::cost::PriceItem;
use serde::Serialize;

use crate::chart::{self, TimeRange};
use crate::{Level, ListQuery, Page, PageContext, PageError, Pagination};

const AVOIDED: &str = "broker:cost_avoided_dollars";
const WAL: &str = "broker:cost_wal_dollars";
const TOTAL: &str = "broker:cost_dollars";

const HOUR_SECONDS: f64 = 3600.0;

/// The breakdown that the page shows. Each requests only the series that it needs.
#[derive(Clone, Copy, PartialEq, Eq, Serialize)]
#[serde(rename_all = "snake_case")]
enum Tab {
    Causes,
    /// The whole bill by client and topic.
    Owners,
    /// Cross-zone traffic by client.
    Zones,
    Topics,
    Clients,
    Principals,
    /// Reads from tiered storage by topic.
    Reads,
}

impl Tab {
    fn parse(context: &PageContext) -> Result<Self, PageError> {
        match context.param("tab") {
            None | Some("causes") => Ok(Self::Causes),
            Some("owners") => Ok(Self::Owners),
            Some("zones") => Ok(Self::Zones),
            Some("topics") => Ok(Self::Topics),
            Some("clients") => Ok(Self::Clients),
            Some("principals") => Ok(Self::Principals),
            Some("reads") => Ok(Self::Reads),
            Some(_) => Err(PageError::bad_parameter(
                "tab",
                "must be causes, owners, zones, topics, clients, principals or reads",
            )),
        }
    }

    fn metric_prefixes(self) -> &'static [&'static str] {
        match self {
            Self::Causes | Self::Zones => &[],
            Self::Owners | Self::Topics => TOPIC_METRIC_PREFIXES,
            Self::Clients | Self::Principals | Self::Reads => readers::METRIC_PREFIXES,
        }
    }
}

#[derive(Serialize)]
struct View<'a> {
    tab: Tab,
    range: TimeRange,
    bill: BillReport,
    /// Whether the bill lacks a broker.
    is_partial: bool,
    charts: Vec<Value>,
    caveat: Option<String>,
    /// The description and the cost of each client.
    clients: Vec<(String, ClientCost)>,
    owners: Vec<OwnerCost>,
    topics: Vec<TopicCost>,
    /// The part of the bill that belongs to no topic, and the whole of it.
    without_topic: Charges,
    total: Charges,
    /// The name of the row for the topics that the user may not describe, or that exceed the limit on series.
    other_topics: &'static str,
    /// The principal, the client ID and the topic, of which the tab leaves some empty, with their reads.
    readers: Vec<([&'a str; 3], ReadUsage)>,
    /// Why `readers` is incomplete or empty.
    gap: Option<String>,
    /// Whether any broker attributes reads to clients.
    has_attribution: bool,
    pagination: Pagination,
    price_items: [&'static str; PriceItem::ALL.len()],
    prices: Vec<PriceRow>,
}

#[derive(Serialize)]
struct PriceRow {
    store: &'static str,
    source: String,
    brokers: usize,
    /// In the order of `price_items`, with `None` for a price that does not apply.
    dollars: [Option<String>; PriceItem::ALL.len()],
}

/// What the blocking pool derives from the brokers' pages, which can have a series for every topic and client.
struct Parsed {
    bill: Bill,
    clients: Vec<ClientCost>,
    owners: Vec<OwnerCost>,
    topics: Vec<TopicCost>,
    reads: TieredReads,
    unmeasured: Vec<i32>,
}

pub(crate) async fn render(context: &PageContext) -> Result<Page, PageError> {
    context.require_describe_cluster()?;
    let tab = Tab::parse(context)?;
    let range = TimeRange::parse(context)?;
    let columns: &[&str] = match tab {
        Tab::Owners => &["-cost", "name"],
        Tab::Zones => &["-cost", "name", "-bytes"],
        Tab::Topics => &["-cost", "name", "-bytes", "-saving"],
        _ => &["-cost", "name", "-bytes", "-requests"],
    };
    let list = ListQuery::parse(context, columns)?;
    let prefixes = [METRIC_PREFIXES, CLIENT_METRIC_PREFIXES, tab.metric_prefixes()].concat();
    let mut metrics = context.metrics(None, &prefixes, range.length()).await;
    let pages: Vec<_> =
        metrics.brokers.iter_mut().map(|broker| (broker.id, std::mem::take(&mut broker.page))).collect();
    let Parsed { bill, clients, owners, topics, reads, unmeasured } = blocking(move || parse(&pages)).await;
    for id in &unmeasured {
        context.notice(Level::Warning, format!("Broker {id} has not reported its costs yet."));
    }
    let (clients, client_pagination) = list.paginate(select_clients(clients, &list));
    let without_topic = bill.charges_beyond(topics.iter().map(|topic| topic.charges).sum());
    let (owners, owner_pagination) = list.paginate(select_owners(owners, &list));
    let (topics, topic_pagination) = list.paginate(select_topics(topics, &list));
    let (readers, reader_pagination) = list.paginate(select_readers(&reads, tab, &list));
    let view = View {
        tab,
        range,
        bill: bill.report(),
        is_partial: !(metrics.missing.is_empty() && unmeasured.is_empty()),
        charts: if tab == Tab::Causes { charts(&metrics, &bill) } else { Vec::new() },
        caveat: metrics.caveat(),
        clients: clients.into_iter().map(|client| (client.description(), client)).collect(),
        owners,
        topics,
        without_topic,
        total: bill.charges_beyond(Charges::default()),
        other_topics: OTHER,
        readers,
        gap: reads.gap(),
        has_attribution: reads.attributing_brokers > 0,
        pagination: match tab {
            Tab::Owners => owner_pagination,
            Tab::Zones => client_pagination,
            Tab::Topics => topic_pagination,
            _ => reader_pagination,
        },
        price_items: PriceItem::ALL.map(PriceItem::title),
        prices: bill.prices.iter().map(price_row).collect(),
    };
    Ok(Page::new("cost.html", "Cost", view))
}

/// Returns the bill with its clients and whether it lacks a broker, or `None` if the user may not read metrics.
pub(super) async fn read_bill(context: &PageContext) -> Option<(Bill, bool)> {
    if !context.can_describe_cluster() {
        return None;
    }
    let metrics = context.metrics(None, &[METRIC_PREFIXES, CLIENT_METRIC_PREFIXES].concat(), Duration::ZERO).await;
    Some(blocking(move || metrics.bill()).await)
}

fn parse(pages: &[(i32, String)]) -> Parsed {
    let mut usages = Vec::new();
    let mut reads = TieredReads::default();
    let mut unmeasured = Vec::new();
    for (id, page) in pages {
        let usage = BrokerUsage::parse(page);
        if usage.is_measured() {
            reads.add_broker(&id.to_string(), &usage, samples(page));
            usages.push(usage);
        } else {
            unmeasured.push(*id);
        }
    }
    let bill = Bill::new(&usages);
    let attribution = Attribution::new(&bill);
    Parsed {
        clients: bill.clients(),
        owners: attribution.owners(),
        topics: attribution.topics(),
        bill,
        reads,
        unmeasured,
    }
}

/// Draws the rates per hour, so that they cannot be mistaken for the monthly amounts of the bill.
fn charts(metrics: &ClusterMetrics, bill: &Bill) -> Vec<Value> {
    let hourly = |selector: &str| -> Vec<Option<f64>> {
        metrics.rates(selector).into_iter().map(|rate| Some(rate? * HOUR_SECONDS)).collect()
    };
    let mut replication =
        HistoryChart::new("Replication, per hour", Unit::Dollars, metrics).line("Remote WAL", hourly(WAL));
    if bill.kafka_total().is_some() {
        replication = replication.line("Cross-zone traffic avoided", hourly(AVOIDED));
    }
    let total = HistoryChart::new("All causes, per hour", Unit::Dollars, metrics).line("Total", hourly(TOTAL));
    chart::draw([replication, total])
}

fn select_clients(mut clients: Vec<ClientCost>, list: &ListQuery) -> Vec<ClientCost> {
    fn names(client: &ClientCost) -> [&str; 3] {
        [&client.principal, &client.client_id, &client.topic]
    }
    clients.retain(|client| names(client).iter().any(|name| list.matches(name)));
    clients.sort_by(|a, b| {
        list.order(match list.column() {
            "name" => names(a).cmp(&names(b)),
            "bytes" => a.bytes.so_far.total_cmp(&b.bytes.so_far),
            _ => a.dollars.per_month.total_cmp(&b.dollars.per_month),
        })
    });
    clients
}

fn select_owners(mut owners: Vec<OwnerCost>, list: &ListQuery) -> Vec<OwnerCost> {
    fn names(owner: &OwnerCost) -> [&str; 3] {
        [&owner.principal, &owner.client_id, &owner.topic].map(|name| name.as_deref().unwrap_or_default())
    }
    owners.retain(|owner| names(owner).iter().any(|name| list.matches(name)));
    owners.sort_by(|a, b| {
        list.order(match list.column() {
            "name" => names(a).cmp(&names(b)),
            _ => a.charges.total.per_month.total_cmp(&b.charges.total.per_month),
        })
    });
    owners
}

/// `topics` must be ordered by name.
fn select_topics(mut topics: Vec<TopicCost>, list: &ListQuery) -> Vec<TopicCost> {
    topics.retain(|topic| list.matches(&topic.topic));
    let saving = |topic: &TopicCost| topic.avoided - topic.charges.wal;
    topics.sort_by(|a, b| {
        list.order(match list.column() {
            "name" => a.topic.cmp(&b.topic),
            "bytes" => a.uploaded_bytes.so_far.total_cmp(&b.uploaded_bytes.so_far),
            "saving" => saving(a).per_month.total_cmp(&saving(b).per_month),
            _ => a.charges.total.per_month.total_cmp(&b.charges.total.per_month),
        })
    });
    topics
}

fn select_readers<'a>(reads: &'a TieredReads, tab: Tab, list: &ListQuery) -> Vec<([&'a str; 3], ReadUsage)> {
    let mut sums = reads.sum_by(|[principal, client, topic]| match tab {
        Tab::Principals => [principal, "", ""],
        Tab::Reads => ["", "", topic],
        _ => [principal, client, topic],
    });
    sums.retain(|(names, _)| names.iter().any(|name| list.matches(name)));
    sums.sort_by(|(a_names, a), (b_names, b)| {
        list.order(match list.column() {
            "name" => a_names.cmp(b_names),
            "bytes" => a.bytes.total_cmp(&b.bytes),
            "requests" => a.requests.total_cmp(&b.requests),
            _ => a.dollars.total_cmp(&b.dollars),
        })
    });
    sums
}

fn price_row(list: &PricesInUse) -> PriceRow {
    // A price is shown with all of its digits.
    let price = |item: PriceItem| list.store.items().contains(&item).then(|| format!("${}", list.prices.get(item)));
    PriceRow {
        store: list.store.title(),
        source: list.prices.source.to_string(),
        brokers: list.brokers,
        dollars: PriceItem::ALL.map(price),
    }
}

#[cfg(test)]
mod tests {
    use sakia_admin::bill::Amount;
    use sakia_admin::metrics::{BrokerMetrics, History};

    use super::*;
    use crate::templates::{self, Frame};

    #[test]
    fn every_tab_shows_its_part_of_the_bill() {
        let context = PageContext::for_query("");
        let range = TimeRange::parse(&context).unwrap();
        let list = ListQuery::parse(&context, &["-cost"]).unwrap();
        let page = "sakia_cost_measured_seconds_total 10\nsakia_cost_dollars_total{cause=\"tier_read\"} 2\n\
            sakia_cost_dollars_total{cause=\"fetch\"} 2\n\
            sakia_wal_publish_age_seconds_sum 1.7\nsakia_wal_publish_age_seconds_count 100\n\
            sakia_client_cross_zone_bytes_total{client_id=\"billing\",cause=\"fetch\"} 3072\n";
        let bill = Bill::new(&[BrokerUsage::parse(page)]);
        let mut history = History::default();
        history.record(-9_000, page);
        history.record(0, page);
        let brokers = vec![BrokerMetrics { id: 1, page: String::new(), history: history.into() }];
        let metrics = ClusterMetrics::new(brokers, Vec::new(), range.length());
        let amount = Amount { so_far: 2048.0, per_month: 7.0 };
        let topic = TopicCost {
            topic: OTHER.to_owned(),
            uploaded_bytes: amount,
            charges: Charges { wal: amount, ..Charges::default() },
            avoided: amount,
            saving: Some(amount),
        };
        let cases: [(Tab, &[&str]); 5] = [
            (Tab::Causes, &["$518,400.00", "50%", "<polyline", "headline neutral", "$1,036,800.00", "about 17 ms"]),
            (Tab::Owners, &["billing", "The cluster, and deleted topics", "$1,036,800.00"]),
            (Tab::Zones, &["billing", "3 KiB", "read across zones (ended)"]),
            (Tab::Topics, &["Other topics", "2 KiB", "$7.00"]),
            (Tab::Clients, &["audit", "$3.00"]),
        ];
        for (tab, expected) in cases {
            let view = View {
                tab,
                range,
                bill: bill.report(),
                is_partial: false,
                charts: charts(&metrics, &bill),
                caveat: None,
                clients: bill.clients().into_iter().map(|client| (client.description(), client)).collect(),
                owners: Attribution::new(&bill).owners(),
                topics: vec![topic.clone()],
                without_topic: Charges::default(),
                total: bill.charges_beyond(Charges::default()),
                other_topics: OTHER,
                readers: vec![(["User:a", "audit", "orders"], ReadUsage { dollars: 3.0, ..ReadUsage::default() })],
                gap: None,
                has_attribution: true,
                pagination: list.paginate(vec![()]).1,
                price_items: PriceItem::ALL.map(PriceItem::title),
                prices: Vec::new(),
            };
            let html = templates::render("cost.html", &Frame::default(), Value::from_serialize(view)).unwrap();
            assert!(expected.iter().all(|text| html.contains(text)), "{expected:?} in {html}");
        }
    }
}
