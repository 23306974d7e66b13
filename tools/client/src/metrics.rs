//! Collects the metrics of Sakia's brokers through their Kafka listeners, with the DescribeMetrics request.

use std::fmt;
use std::thread;
use std::time::Duration;

pub use sakia_metrics::{Sample, samples};
use sakia_protocol::api::ApiKey;
use sakia_protocol::api::error::ErrorCode;
use sakia_protocol::messages::describe_cluster::DescribeClusterBroker;
use sakia_protocol::messages::describe_metrics::{DescribeMetricsRequest, DescribeMetricsResponse};

use crate::{BrokerAddress, Client, ClientError, Connector, check};

/// The gauge that changes when a broker restarts, and its counters start again from zero.
pub const START_TIME: &str = "process_start_time_seconds";

/// How long [`collect`] waits for a connection to a broker, and for each of its responses.
const COLLECT_TIMEOUT: Duration = Duration::from_secs(10);

/// The metrics of all registered brokers. Each broker is in one of the two lists, which are ordered by id.
#[derive(Debug, Default)]
pub struct ClusterMetrics {
    pub brokers: Vec<BrokerMetrics>,
    pub missing: Vec<MissingBroker>,
}

#[derive(Clone, Debug)]
pub struct BrokerMetrics {
    pub id: i32,
    /// The advertised address from which the metrics were read.
    pub address: BrokerAddress,
    /// The broker's `broker.rack`.
    pub rack: Option<String>,
    /// The broker's wall clock time when it read the metrics, in milliseconds since the Unix epoch.
    pub timestamp_ms: i64,
    /// The metrics in the Prometheus text format. Topics that the user may not describe are merged into `__other__`.
    pub page: String,
}

/// A registered broker whose metrics could not be read.
#[derive(Debug)]
pub struct MissingBroker {
    pub id: i32,
    pub reason: MissingReason,
}

impl fmt::Display for MissingBroker {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "broker {} is missing: {}", self.id, self.reason)
    }
}

#[derive(Debug, thiserror::Error)]
pub enum MissingReason {
    /// The controller has fenced the broker, so it was not asked.
    #[error("it is fenced, which means that it is down or still starting")]
    Fenced,
    /// The broker closed the connection when it received the request.
    #[error("it does not support DescribeMetrics, so it is not a Sakia broker")]
    Unsupported,
    #[error("reading its metrics needs the Describe permission on the cluster")]
    Denied,
    /// The broker is unreachable, or the request failed in another way.
    #[error(transparent)]
    Failed(ClientError),
}

impl From<ClientError> for MissingReason {
    fn from(error: ClientError) -> Self {
        match error {
            ClientError::Unsupported { api: ApiKey::DescribeMetrics, .. } => Self::Unsupported,
            ClientError::Rejected { code: ErrorCode::ClusterAuthorizationFailed, .. } => Self::Denied,
            error => Self::Failed(error),
        }
    }
}

/// The place from which a tool reads the metrics of one broker repeatedly.
#[derive(Clone, Debug)]
pub enum MetricsSource {
    /// The Kafka listener of a broker.
    Broker(BrokerAddress),
    Url(String),
}

impl MetricsSource {
    /// Connects and returns a page that contains at least the families whose names begin with one of `name_prefixes`.
    ///
    /// # Errors
    /// Fails like [`describe_metrics`] or [`Scraper::scrape`](crate::Scraper::scrape).
    pub fn read(&self, connector: &Connector, name_prefixes: &[&str]) -> Result<String, ClientError> {
        match self {
            Self::Broker(address) => {
                describe_metrics(&mut connector.connect_with_timeout(address, COLLECT_TIMEOUT)?, Some(name_prefixes))
            }
            Self::Url(url) => connector.scraper().scrape(url),
        }
    }
}

impl fmt::Display for MetricsSource {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self {
            Self::Broker(address) => write!(f, "{address}"),
            Self::Url(url) => f.write_str(url),
        }
    }
}

/// Returns a broker's metrics in the Prometheus text format: the families whose names begin with one of
/// `name_prefixes`, or all of them.
///
/// # Errors
/// [`ClientError::Unsupported`] if the broker closes the connection, as Apache Kafka does, and
/// [`ClientError::Rejected`] if the user lacks Describe on the cluster or the metrics exceed the size limit.
pub fn describe_metrics(client: &mut Client, name_prefixes: Option<&[&str]>) -> Result<String, ClientError> {
    Ok(page_of(&request_metrics(client, name_prefixes)?))
}

fn request_metrics(
    client: &mut Client,
    name_prefixes: Option<&[&str]>,
) -> Result<DescribeMetricsResponse, ClientError> {
    let name_prefixes = name_prefixes.map(|prefixes| prefixes.iter().map(|prefix| (*prefix).to_owned()).collect());
    let request = DescribeMetricsRequest { name_prefixes };
    let response = client.call_with_version(&request, 0)?;
    let is_too_large = response.error_code == ErrorCode::MessageTooLarge.code();
    let hint = "they exceed the size limit of a response; read them from the broker's HTTP port";
    check(response.error_code, "metrics", is_too_large.then_some(hint))?;
    Ok(response)
}

fn page_of(response: &DescribeMetricsResponse) -> String {
    String::from_utf8_lossy(&response.page).into_owned()
}

/// Reads the metrics of all brokers of the cluster concurrently. `name_prefixes` selects families as in
/// [`describe_metrics`].
///
/// # Errors
/// Fails only if the DescribeCluster request on `client` fails.
pub fn collect(client: &mut Client, name_prefixes: Option<&[&str]>) -> Result<ClusterMetrics, ClientError> {
    let mut cluster = client.describe_cluster()?;
    cluster.brokers.sort_unstable_by_key(|broker| broker.broker_id);
    let connector = client.connector();
    let mut metrics = ClusterMetrics::default();
    thread::scope(|scope| {
        let mut threads = Vec::new();
        for broker in &cluster.brokers {
            threads.push((broker.broker_id, scope.spawn(move || read_broker(connector, broker, name_prefixes))));
        }
        for (id, thread) in threads {
            match thread.join().expect("reading metrics does not panic") {
                Ok(broker) => metrics.brokers.push(broker),
                Err(reason) => metrics.missing.push(MissingBroker { id, reason }),
            }
        }
    });
    Ok(metrics)
}

fn read_broker(
    connector: &Connector,
    broker: &DescribeClusterBroker,
    name_prefixes: Option<&[&str]>,
) -> Result<BrokerMetrics, MissingReason> {
    if broker.is_fenced {
        return Err(MissingReason::Fenced);
    }
    let address = BrokerAddress::advertised(broker.broker_id, &broker.host, broker.port)?;
    let response = request_metrics(&mut connector.connect_with_timeout(&address, COLLECT_TIMEOUT)?, name_prefixes)?;
    let rack = broker.rack.clone();
    let page = page_of(&response);
    Ok(BrokerMetrics { id: broker.broker_id, address, rack, timestamp_ms: response.timestamp_ms, page })
}

/// Returns the version of the Sakia process that served a metrics page.
pub fn version_in(page: &str) -> Option<String> {
    samples(page).find(|sample| sample.family == "sakia_build_info").map(|sample| sample.label("version").to_owned())
}

#[cfg(test)]
mod tests {
    use std::net::TcpListener;

    use sakia_protocol::messages::describe_cluster::DescribeClusterResponse;

    use super::*;
    use crate::test_broker::TestBroker;

    #[test]
    fn each_broker_has_its_metrics_or_a_reason() {
        let [bootstrap, healthy, denying] = [(); 3].map(|()| TestBroker::start());
        let closed_port = TcpListener::bind("127.0.0.1:0").unwrap().local_addr().unwrap().port().into();
        let port_of = |broker: &TestBroker| broker.metadata().brokers[0].port;
        let brokers = [(4, closed_port), (3, port_of(&denying)), (2, closed_port), (1, port_of(&healthy))];
        let brokers = brokers.map(|(broker_id, port)| DescribeClusterBroker {
            broker_id,
            host: "127.0.0.1".to_owned(),
            port,
            rack: None,
            is_fenced: broker_id == 2,
        });
        let cluster = DescribeClusterResponse { brokers: brokers.into(), ..Default::default() };
        bootstrap.expect(ApiKey::DescribeCluster, cluster);
        let page = "sakia_build_info{version=\"1.2.3\"} 1\n".into();
        healthy.expect(ApiKey::DescribeMetrics, DescribeMetricsResponse { page, ..Default::default() });
        let error_code = ErrorCode::ClusterAuthorizationFailed.code();
        denying.expect(ApiKey::DescribeMetrics, DescribeMetricsResponse { error_code, ..Default::default() });

        let ClusterMetrics { brokers, missing } = collect(&mut bootstrap.connect(), None).unwrap();
        assert_eq!((brokers.len(), brokers[0].id), (1, 1));
        assert_eq!(version_in(&brokers[0].page).as_deref(), Some("1.2.3"));
        let reasons: Vec<_> = missing.iter().map(|broker| (broker.id, &broker.reason)).collect();
        assert!(
            matches!(
                reasons[..],
                [(2, MissingReason::Fenced), (3, MissingReason::Denied), (4, MissingReason::Failed(_))]
            ),
            "{reasons:?}"
        );
    }
}
