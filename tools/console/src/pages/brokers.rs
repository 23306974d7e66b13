//! The list of brokers with their load, and the controller quorum.

use std::cmp::Ordering;

use sakia_admin::health;
use sakia_admin::metrics::{BrokerMetrics, ClusterMetrics, RECENT, ratio};
use sakia_admin::topology::{Broker, Topology, address};
use sakia_protocol::api::error::ErrorCode;
use sakia_protocol::ids::BrokerId;
use sakia_protocol::messages::describe_log_dirs::{DescribeLogDirsRequest, DescribeLogDirsResponse};
use sakia_protocol::messages::describe_quorum::ReplicaState;
use serde::Serialize;

use crate::brokers::CONTROLLER_TIMEOUT;
use crate::list::compare_numbers;
use crate::{Level, ListQuery, Page, PageContext, PageError, Pagination, join};

const BUILD_INFO: &str = "sakia_build_info";
const COLUMNS: [&str; 10] =
    ["id", "-state", "zone", "version", "-replicas", "-leaders", "-in", "-out", "-busy", "-disk"];

#[derive(Serialize)]
struct View {
    brokers: Vec<Row>,
    pagination: Pagination,
    /// Whether the user has Describe on the cluster.
    has_load: bool,
    controllers: Option<Quorum>,
}

#[derive(Serialize)]
struct Row {
    broker: Broker,
    load: Load,
    /// The used fraction of the fullest log directory.
    disk: Option<f64>,
}

/// The release of a broker, and its load in the last [`RECENT`].
#[derive(Default, Serialize)]
pub(super) struct Load {
    version: Option<String>,
    bytes_in: Option<f64>,
    bytes_out: Option<f64>,
    /// The mean fraction of the time for which the shards were busy.
    busy: Option<f64>,
}

impl Load {
    /// Returns the prefixes of the metrics for the load and the status of a broker.
    pub(super) fn prefixes() -> Vec<&'static str> {
        [&[BUILD_INFO], health::METRICS].concat()
    }

    pub(super) fn of(metrics: &BrokerMetrics) -> Self {
        let rate = |selector| metrics.history.rate(selector, RECENT);
        Self {
            version: metrics.label(BUILD_INFO, "version"),
            bytes_in: rate("broker:bytes_in"),
            bytes_out: rate("broker:bytes_out"),
            busy: metrics.busy_ratio(None, RECENT),
        }
    }
}

/// A log directory. Its sizes are those of its file system.
#[derive(Serialize)]
pub(super) struct LogDir {
    path: String,
    is_online: bool,
    total_bytes: Option<u64>,
    usable_bytes: Option<u64>,
    used_ratio: Option<f64>,
}

impl LogDir {
    /// Asks for the directories without their partitions.
    pub(super) fn request() -> DescribeLogDirsRequest {
        DescribeLogDirsRequest { topics: Some(Vec::new()) }
    }

    pub(super) fn all_in(response: &DescribeLogDirsResponse) -> impl Iterator<Item = Self> {
        response.results.iter().map(|dir| {
            let total_bytes = u64::try_from(health::capacity_bytes(dir)).ok();
            let usable_bytes = u64::try_from(dir.usable_bytes).ok();
            let free = ratio(usable_bytes.map(|bytes| bytes as f64), total_bytes.map(|bytes| bytes as f64));
            Self {
                path: dir.log_dir.clone(),
                is_online: dir.error_code == ErrorCode::None.code(),
                total_bytes,
                usable_bytes,
                used_ratio: free.map(|it| 1.0 - it),
            }
        })
    }
}

#[derive(Serialize)]
pub(super) struct Quorum {
    active: i32,
    epoch: i32,
    /// The id and the address of each voter.
    voters: Vec<(i32, String)>,
    #[serde(skip)]
    pub(super) states: Vec<ReplicaState>,
}

impl Quorum {
    /// Asks the active controller, through a broker that has returned its `metrics`. This should be the last request of
    /// a page, because a timeout makes the page skip that broker.
    pub(super) async fn describe(context: &PageContext, metrics: &ClusterMetrics) -> Option<Self> {
        let broker = BrokerId::new(metrics.brokers.first()?.id);
        let mut response = context.call_within(broker, &health::quorum_request(), CONTROLLER_TIMEOUT).await.ok()?;
        let state =
            response.topics.pop()?.partitions.pop().filter(|state| state.error_code == ErrorCode::None.code())?;
        let voter = |voter: &ReplicaState| {
            let mut listeners =
                response.nodes.iter().filter(|it| it.node_id == voter.replica_id).flat_map(|it| &it.listeners);
            (voter.replica_id, listeners.next().map(|it| address(&it.host, it.port)).unwrap_or_default())
        };
        let voters = state.current_voters.iter().map(voter).collect();
        Some(Self { active: state.leader_id, epoch: state.leader_epoch, voters, states: state.current_voters })
    }
}

pub(crate) async fn render(context: &PageContext) -> Result<Page, PageError> {
    let list = ListQuery::parse(context, &COLUMNS)?;
    let mut topology = Topology::new(context.metadata());
    let mut metrics = None;
    let mut log_dirs = Vec::new();
    let mut controllers = None;
    if context.can_describe_cluster() {
        let prefixes = Load::prefixes();
        let request = LogDir::request();
        let (gathered, dirs) = join(context.metrics(None, &prefixes, RECENT), context.call_all(&request)).await;
        topology.apply_metrics(&gathered, context.missing_brokers());
        controllers = Quorum::describe(context, &gathered).await;
        if controllers.is_none() {
            context.notice(Level::Warning, "No controller has described the quorum.");
        }
        metrics = Some(gathered);
        log_dirs = dirs;
    }
    let row = |(id, broker): (BrokerId, Broker)| {
        let dirs = log_dirs.iter().filter(|(owner, _)| *owner == id).flat_map(|(_, dirs)| LogDir::all_in(dirs));
        let load = metrics.as_ref().and_then(|metrics| metrics.broker(id)).map(Load::of).unwrap_or_default();
        Row { broker, load, disk: dirs.filter_map(|dir| dir.used_ratio).reduce(f64::max) }
    };
    let mut rows: Vec<Row> = topology.brokers.into_iter().map(row).collect();
    rows.retain(|Row { broker, .. }| {
        list.matches(&broker.id.to_string())
            || broker.zone.iter().chain([&broker.address]).any(|text| list.matches(text))
    });
    rows.sort_by(|a, b| list.order(compare(list.column(), a, b)));
    let (brokers, pagination) = list.paginate(rows);
    Ok(Page::new("brokers.html", "Brokers", View { brokers, pagination, has_load: metrics.is_some(), controllers }))
}

fn compare(column: &str, a: &Row, b: &Row) -> Ordering {
    match column {
        "state" => a.broker.status.cmp(&b.broker.status),
        "zone" => a.broker.zone.cmp(&b.broker.zone),
        "version" => a.load.version.cmp(&b.load.version),
        "replicas" => a.broker.replicas.cmp(&b.broker.replicas),
        "leaders" => a.broker.leaders.cmp(&b.broker.leaders),
        "in" => compare_numbers(a.load.bytes_in, b.load.bytes_in),
        "out" => compare_numbers(a.load.bytes_out, b.load.bytes_out),
        "busy" => compare_numbers(a.load.busy, b.load.busy),
        "disk" => compare_numbers(a.disk, b.disk),
        _ => a.broker.id.cmp(&b.broker.id),
    }
}
