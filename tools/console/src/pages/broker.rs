//! One broker: its traffic, the load of each shard, its log directories and the configs that it overrides.

use minijinja::Value;
use sakia_admin::chart::{HistoryChart, Unit};
use sakia_admin::metrics::{BrokerMetrics, ClusterMetrics, RECENT, SHARD_PREFIX, START_TIME, ShardSamples};
use sakia_admin::topology::{Broker, Topology};
use sakia_io::wall_clock_ms;
use sakia_metadata::acl::AclOperation;
use sakia_protocol::ids::BrokerId;
use sakia_protocol::messages::describe_configs::{
    DescribeConfigsRequest, DescribeConfigsResource, DescribeConfigsResourceResult,
};
use serde::Serialize;

use super::brokers::{Load, LogDir};
use super::overview::traffic_charts;
use crate::chart::{self, TimeRange};
use crate::{ListQuery, Page, PageContext, PageError, Pagination, join};

const IO_DRIVER: &str = "sakia_io_driver";

#[derive(Serialize)]
struct View {
    broker: Broker,
    range: TimeRange,
    can_describe_cluster: bool,
    /// `None` if the broker has not responded, or was not asked.
    details: Option<Details>,
    log_dirs: Vec<LogDir>,
    can_describe_configs: bool,
    /// `None` if the broker has not responded, or was not asked.
    configs: Option<(Vec<Config>, Pagination)>,
}

#[derive(Serialize)]
struct Details {
    load: Load,
    uptime_seconds: Option<f64>,
    io_driver: Option<String>,
    charts: Vec<Value>,
    shards: Vec<Shard>,
    shard_pagination: Pagination,
}

/// The gauges of a shard, and its load in the last [`RECENT`].
#[derive(Serialize)]
struct Shard {
    id: usize,
    /// The CPU to which the shard is pinned, if any.
    cpu: Option<f64>,
    busy: Option<f64>,
    replicas: Option<f64>,
    leaders: Option<f64>,
    connections: Option<f64>,
    received: Option<f64>,
    sent: Option<f64>,
    memory_bytes: Option<f64>,
}

#[derive(Serialize)]
struct Config {
    name: String,
    /// `None` if the value is secret.
    value: Option<String>,
    source: &'static str,
}

pub(crate) async fn render(context: &PageContext) -> Result<Page, PageError> {
    let id = context.required("id")?.parse().ok().and_then(BrokerId::from_wire);
    let id = id.ok_or_else(|| PageError::bad_parameter("id", "must be the id of a broker"))?;
    let range = TimeRange::parse(context)?;
    let shard_list = ListQuery::parse_prefixed(context, "shards_", &["shard", "-busy"])?;
    let config_list = ListQuery::parse_prefixed(context, "configs_", &["name"])?.with_page_size(100);
    let mut topology = Topology::new(context.metadata());
    let not_found = || PageError::NotFound(format!("No broker with the id {id} is registered."));
    if !topology.brokers.contains_key(&id) {
        return Err(not_found());
    }
    let can_describe_cluster = context.can_describe_cluster();
    let can_describe_configs = context.metadata().permissions.allow(AclOperation::DescribeConfigs);
    let mut details = None;
    let mut log_dirs = Vec::new();
    if can_describe_cluster {
        let prefixes = [vec![START_TIME, IO_DRIVER, SHARD_PREFIX], Load::prefixes()].concat();
        let gathering = context.metrics(Some(id), &prefixes, range.length());
        let (gathered, dirs) = join(gathering, context.call_each(vec![(id, LogDir::request())])).await;
        details = gathered.broker(id).map(|broker| describe(&gathered, broker, &shard_list));
        topology.apply_metrics(&gathered, context.missing_brokers());
        log_dirs = dirs.iter().flat_map(|(_, response)| LogDir::all_in(response)).collect();
    }
    let configs = if can_describe_configs { overridden_configs(context, id).await } else { None };
    let configs = configs.map(|configs| config_list.paginate(configs));
    let broker = topology.brokers.remove(&id).ok_or_else(not_found)?;
    let view = View { broker, range, can_describe_cluster, details, log_dirs, can_describe_configs, configs };
    Ok(Page::new("broker.html", format!("Broker {id}"), view))
}

fn describe(metrics: &ClusterMetrics, broker: &BrokerMetrics, list: &ListQuery) -> Details {
    let mut shards = shards(broker);
    let mut charts = traffic_charts(metrics);
    charts.push(busy_chart(metrics, &shards));
    shards.sort_by(|a, b| match list.column() {
        "busy" => list.order(a.busy.unwrap_or(-1.0).total_cmp(&b.busy.unwrap_or(-1.0))),
        _ => list.order(a.id.cmp(&b.id)),
    });
    let (shards, shard_pagination) = list.paginate(shards);
    Details {
        load: Load::of(broker),
        uptime_seconds: broker.sum(START_TIME).map(|start| (wall_clock_ms() as f64 / 1e3 - start).max(0.0)),
        io_driver: broker.family(IO_DRIVER).find(|it| it.value > 0.0).map(|it| it.label("driver").to_owned()),
        charts: chart::draw(charts),
        shards,
        shard_pagination,
    }
}

/// One saturated shard limits its partitions however idle the others are, so the chart shows the busiest one.
fn busy_chart(metrics: &ClusterMetrics, shards: &[Shard]) -> HistoryChart {
    let mean = metrics.busy_ratios(None);
    let mut busiest = mean.clone();
    for shard in shards {
        for (highest, value) in busiest.iter_mut().zip(metrics.busy_ratios(Some(shard.id))) {
            *highest = highest.zip(value).map(|(highest, value)| highest.max(value)).or(*highest);
        }
    }
    HistoryChart::new("Shard busy time", Unit::Percent, metrics).line("Mean", mean).line("Busiest", busiest)
}

fn shards(broker: &BrokerMetrics) -> Vec<Shard> {
    let rate = |selector: &str| broker.history.rate(selector, RECENT);
    let shard = |(id, samples): (usize, ShardSamples<'_>)| Shard {
        id,
        cpu: if samples.gauge("pinned") > Some(0.0) { samples.gauge("cpu") } else { None },
        busy: broker.busy_ratio(Some(id), RECENT),
        replicas: samples.gauge("partitions"),
        leaders: samples.gauge("leaders"),
        connections: samples.gauge("connections"),
        received: rate(&format!("shard:received_bytes{{shard=\"{id}\"}}")),
        sent: rate(&format!("shard:sent_bytes{{shard=\"{id}\"}}")),
        memory_bytes: samples.gauge("memory_bytes"),
    };
    ShardSamples::by_shard(&broker.page).into_iter().map(shard).collect()
}

/// Returns the configs that do not have their default value, ordered by name, or `None` if the request fails.
async fn overridden_configs(context: &PageContext, id: BrokerId) -> Option<Vec<Config>> {
    let resource = DescribeConfigsResource {
        resource_type: sakia_config::ResourceType::Broker.to_wire(),
        resource_name: id.to_string(),
        configuration_keys: None,
    };
    let request = DescribeConfigsRequest { resources: vec![resource], ..Default::default() };
    let (_, mut response) = context.call_each(vec![(id, request)]).await.pop()?;
    let result = response.results.pop().filter(|result| result.error_code == 0)?;
    let config = |config: DescribeConfigsResourceResult| {
        let source = match config.config_source {
            2 => "Dynamic, this broker",
            3 => "Dynamic, all brokers",
            4 => "Static",
            _ => return None,
        };
        let value = (!config.is_sensitive).then(|| config.value.unwrap_or_default());
        Some(Config { name: config.name, value, source })
    };
    let mut configs: Vec<Config> = result.configs.into_iter().filter_map(config).collect();
    configs.sort_by(|a, b| a.name.cmp(&b.name));
    Some(configs)
}
