//! The remote WAL: its objects, the requests to its buckets, and the partitions that replicate directly instead.

use std::collections::BTreeMap;
use std::time::Duration;

use minijinja::Value;
use sakia_admin::chart::{HistoryChart, Unit};
use sakia_admin::metrics::{BrokerMetrics, ClusterMetrics, Distribution, ratio};
use sakia_protocol::ids::BrokerId;
use sakia_protocol::messages::describe_replicas::{DescribeReplicasRequest, DescribeReplicasResponse};
use sakia_remote::wal::direct_replication::DirectReplicationReason;
use serde::Serialize;

use crate::chart::{self, TimeRange};
use crate::{ListQuery, Page, PageContext, PageError, Pagination, join};

const UNAVAILABLE: &str = "sakia_store_unavailable";
const FOREIGN: &str = "sakia_store_foreign";
const QUEUED_BYTES: &str = "sakia_wal_queued_bytes";
const OBJECTS: &str = "broker:wal_objects";
const OBJECT_BYTES: &str = "broker:wal_object_bytes";
const PUTS: &str = "broker:wal_puts";
const GETS: &str = "broker:wal_gets";
const PUT_SECONDS: &str = "broker:wal_put_seconds";
const GET_SECONDS: &str = "broker:wal_get_seconds";
const HEDGES: &str = "broker:wal_hedges";

/// The requests that failed because of the store or the network. A 4xx status is also the regular response to a search
/// for the end of a stream, and to a conditional PUT.
const FAILURES: [&str; 4] = [
    "broker:wal_puts{status=\"5xx\"}",
    "broker:wal_puts{status=\"no_response\"}",
    "broker:wal_gets{status=\"5xx\"}",
    "broker:wal_gets{status=\"no_response\"}",
];

/// The number of partitions that each broker lists. The others are only counted.
const PARTITIONS_PER_BROKER_MAX: i32 = 25_000;

#[derive(Serialize)]
struct View<'a> {
    range: TimeRange,
    /// Whether no broker that has responded has a WAL bucket.
    is_disabled: bool,
    total: Activity,
    charts: Vec<Value>,
    caveat: Option<String>,
    sizes: Vec<SizeBucket>,
    brokers: Vec<BrokerRow>,
    broker_pagination: Pagination,
    /// `None` if no broker has responded.
    direct: Option<DirectReplication<'a>>,
}

/// The use of the buckets in the time range of the page.
#[derive(Serialize)]
struct Activity {
    upload_rate: Option<f64>,
    mean_object_bytes: Option<f64>,
    put_rate: Option<f64>,
    get_rate: Option<f64>,
    put_p99: Option<f64>,
    get_p99: Option<f64>,
    failures: Option<f64>,
    hedges: Option<f64>,
}

#[derive(Serialize)]
struct BrokerRow {
    id: i32,
    /// The name of each bucket, with `available`, `unavailable` or `foreign`.
    buckets: Vec<(String, &'static str)>,
    queued_bytes: Option<f64>,
    activity: Activity,
}

#[derive(Serialize)]
struct SizeBucket {
    lower: f64,
    /// `None` for the last bucket.
    upper: Option<f64>,
    count: f64,
    share: f64,
}

#[derive(Serialize)]
struct DirectReplication<'a> {
    /// The reasons that occur, from the most to the least severe.
    reasons: Vec<ReasonRow>,
    /// The number of partitions whose reason is unknown, because the lists of the brokers are limited.
    unlisted: usize,
    /// The reason that the parameter selects. Without one, the partitions are those whose reason is a failure.
    selected: Option<&'static str>,
    partitions: Vec<DirectPartition<'a>>,
    pagination: Pagination,
}

#[derive(Serialize)]
struct ReasonRow {
    id: &'static str,
    count: usize,
    is_failure: bool,
    description: &'static str,
    remedy: &'static str,
}

#[derive(PartialEq, Eq, PartialOrd, Ord, Serialize)]
struct DirectPartition<'a> {
    topic: &'a str,
    partition: i32,
    leader: i32,
    reason: &'static str,
}

pub(crate) async fn render(context: &PageContext) -> Result<Page, PageError> {
    context.require_describe_cluster()?;
    let range = TimeRange::parse(context)?;
    let partition_list = ListQuery::parse(context, &["topic"])?;
    let broker_list = ListQuery::parse_prefixed(context, "brokers_", &["id"])?;
    let unknown_reason = || PageError::bad_parameter("reason", "must be a reason for direct replication");
    let selected = context.param("reason").map(|id| DirectReplicationReason::from_id(id).ok_or_else(unknown_reason));
    let selected = selected.transpose()?;
    let request = DescribeReplicasRequest {
        topics: None,
        direct_replication_only: true,
        max_partitions: PARTITIONS_PER_BROKER_MAX,
    };
    let metrics = context.metrics(None, &[UNAVAILABLE, FOREIGN, QUEUED_BYTES], range.length());
    let (metrics, replicas) = join(metrics, context.call_all(&request)).await;
    let window = range.length();
    let rows: Vec<BrokerRow> = metrics.brokers.iter().map(|broker| BrokerRow::new(broker, window)).collect();
    let is_disabled = !rows.is_empty() && rows.iter().all(|row| row.buckets.is_empty());
    let (brokers, broker_pagination) = broker_list.paginate(rows);
    let view = View {
        range,
        is_disabled,
        total: Activity::new(
            |selector| metrics.rate(selector, window),
            |selector| metrics.increase(selector, window),
            |selector| metrics.quantile(selector, 0.99, window),
        ),
        charts: charts(&metrics),
        caveat: metrics.caveat(),
        sizes: size_buckets(&metrics.distribution("broker:wal_object_sizes", window)),
        brokers,
        broker_pagination,
        direct: (!replicas.is_empty()).then(|| DirectReplication::new(&replicas, selected, &partition_list)),
    };
    Ok(Page::new("wal.html", "Remote WAL", view))
}

impl Activity {
    fn new(
        rate: impl Fn(&str) -> Option<f64>,
        increase: impl Fn(&str) -> Option<f64>,
        p99: impl Fn(&str) -> Option<f64>,
    ) -> Self {
        Self {
            upload_rate: rate(OBJECT_BYTES),
            mean_object_bytes: ratio(increase(OBJECT_BYTES), increase(OBJECTS)),
            put_rate: rate(PUTS),
            get_rate: rate(GETS),
            put_p99: p99(PUT_SECONDS),
            get_p99: p99(GET_SECONDS),
            failures: FAILURES.into_iter().map(&increase).sum::<Option<f64>>().map(f64::ceil),
            hedges: increase(HEDGES).map(f64::ceil),
        }
    }
}

impl BrokerRow {
    fn new(broker: &BrokerMetrics, window: Duration) -> Self {
        let is_foreign = |store: &str| broker.family(FOREIGN).any(|it| it.label("store") == store && it.value > 0.0);
        let buckets =
            broker.family(UNAVAILABLE).filter(|sample| sample.label("store").starts_with("wal")).map(|sample| {
                let state = match sample.label("store") {
                    store if is_foreign(store) => "foreign",
                    _ if sample.value > 0.0 => "unavailable",
                    _ => "available",
                };
                (sample.label("store").to_owned(), state)
            });
        let activity = Activity::new(
            |selector| broker.history.rate(selector, window),
            |selector| broker.history.increase(selector, window),
            |selector| broker.quantile(selector, 0.99, window),
        );
        Self { id: broker.id, buckets: buckets.collect(), queued_bytes: broker.sum(QUEUED_BYTES), activity }
    }
}

fn charts(metrics: &ClusterMetrics) -> Vec<Value> {
    let add = |a: Vec<Option<f64>>, b: Vec<Option<f64>>| a.into_iter().zip(b).map(|(a, b)| Some(a? + b?)).collect();
    let failures = FAILURES.into_iter().map(|selector| metrics.rates(selector)).reduce(add).unwrap_or_default();
    let requests = HistoryChart::new("Requests", Unit::PerSecond, metrics)
        .line("PUT", metrics.rates(PUTS))
        .line("GET", metrics.rates(GETS))
        .line("Hedged", metrics.rates(HEDGES))
        .line("Failed", failures);
    let no_uploads = "No object was uploaded in this period.";
    let sizes = HistoryChart::new("Object size", Unit::Bytes, metrics).when_idle(no_uploads);
    let sizes = sizes.line("Mean", metrics.ratios(OBJECT_BYTES, OBJECTS));
    let puts = HistoryChart::latency("PUT latency", metrics, PUT_SECONDS).when_idle(no_uploads);
    let gets = HistoryChart::latency("GET latency", metrics, GET_SECONDS)
        .when_idle("No object was downloaded in this period.");
    chart::draw([puts, gets, requests, sizes])
}

/// Returns the buckets of object sizes, or nothing if no object was uploaded.
fn size_buckets(sizes: &Distribution) -> Vec<SizeBucket> {
    let bucket = |(lower, upper, count): (f64, f64, f64)| {
        let share = ratio(Some(count), Some(sizes.count()))?;
        Some(SizeBucket { lower, upper: upper.is_finite().then_some(upper), count: count.round(), share })
    };
    sizes.buckets().filter_map(bucket).collect()
}

impl<'a> DirectReplication<'a> {
    fn new(
        responses: &'a [(BrokerId, DescribeReplicasResponse)],
        selected: Option<DirectReplicationReason>,
        list: &ListQuery,
    ) -> Self {
        let mut counts: BTreeMap<DirectReplicationReason, usize> = BTreeMap::new();
        let mut listed = Vec::new();
        let mut total = 0;
        for (leader, response) in responses {
            for topic in &response.topics {
                total += usize::try_from(topic.direct_replication_count).unwrap_or(0);
                for partition in &topic.partitions {
                    let reason = partition.direct_replication_reason.as_deref();
                    let Some(reason) = reason.and_then(DirectReplicationReason::from_id) else { continue };
                    *counts.entry(reason).or_default() += 1;
                    let is_selected = selected.map_or(reason.is_failure(), |selected| selected == reason);
                    if is_selected && list.matches(&topic.name) {
                        let partition = partition.partition_index;
                        listed.push(DirectPartition {
                            topic: &topic.name,
                            partition,
                            leader: leader.get(),
                            reason: reason.id(),
                        });
                    }
                }
            }
        }
        listed.sort_unstable_by(|a, b| list.order(a.cmp(b)));
        let (partitions, pagination) = list.paginate(listed);
        let reasons = counts.iter().rev().filter(|(reason, _)| **reason != DirectReplicationReason::InternalTopic);
        let reasons = reasons.map(|(reason, count)| ReasonRow {
            id: reason.id(),
            count: *count,
            is_failure: reason.is_failure(),
            description: reason.description(),
            remedy: reason.remedy(),
        });
        Self {
            reasons: reasons.collect(),
            unlisted: total.saturating_sub(counts.values().sum()),
            selected: selected.map(DirectReplicationReason::id),
            partitions,
            pagination,
        }
    }
}
