//! Finds the metrics endpoints of Sakia's brokers, and parses their pages in the Prometheus text format.
//!
//! ```text
//! name{label="value",other="a \"quoted\" one"} 12.5
//! ```

use std::borrow::Cow;
use std::net::IpAddr;

use sakia_protocol::messages::describe_configs::DescribeConfigsResourceResult;

use crate::scraper::HTTP_TIMEOUT;
use crate::{BrokerAddress, Client, ClientError};

/// The HTTP listener uses TLS if one of these broker configs is set.
const HTTPS_KEYS: [&str; 2] = ["http.ssl.keystore.location", "http.ssl.keystore.key"];

/// The source of a config that has its default value.
const DEFAULT_CONFIG_SOURCE: i8 = 5;

/// A broker config that only Sakia has.
const SAKIA_KEY: &str = "shards";

const UNRESPONSIVE: &str =
    "it does not respond at its advertised address, so it is down or unreachable from this machine";

/// By default, a broker serves its metrics only on the loopback interface.
const UNREACHABLE: &str =
    "its metrics cannot be reached from this machine; check its http.host and http.port, or use --metrics";

/// What [`discover`] found out about a Sakia cluster.
#[derive(Clone, PartialEq, Eq, Debug, Default)]
pub struct SakiaCluster {
    /// The version of the first broker whose metrics could be read.
    pub version: Option<String>,
    /// The id and the metrics URL of each broker whose metrics could be read from this machine, ordered by id.
    pub endpoints: Vec<(i32, String)>,
    /// The id of each other broker, with the cause and the remedy.
    pub unreadable: Vec<(i32, String)>,
}

/// One sample of a scrape.
#[derive(Clone, PartialEq, Debug)]
pub struct Sample<'a> {
    /// The metric name.
    pub family: &'a str,
    /// The label names and values, in their original order.
    pub labels: Vec<(&'a str, Cow<'a, str>)>,
    /// The value of the sample.
    pub value: f64,
}

impl Sample<'_> {
    /// Returns the value of a label, or an empty string if the label is absent.
    pub fn label(&self, name: &str) -> &str {
        self.labels.iter().find(|(label, _)| *label == name).map_or("", |(_, value)| value)
    }
}

/// Finds out whether the cluster is Sakia, and where its brokers serve their metrics. Returns `None` if it is not,
/// or if the client may not read the brokers' configs.
///
/// The function asks each broker for its `http.host` and `http.port` with DescribeConfigs, and scrapes it once.
///
/// # Errors
/// Fails if the Metadata request on `client` fails. Brokers that cannot be reached are skipped.
pub fn discover(client: &mut Client) -> Result<Option<SakiaCluster>, ClientError> {
    let mut brokers = client.metadata(Some(&[]))?.brokers;
    brokers.sort_unstable_by_key(|broker| broker.node_id);
    let (mut cluster, mut is_sakia) = (SakiaCluster::default(), false);
    let connector = client.connector();
    for broker in &brokers {
        let configs = BrokerAddress::of(broker).and_then(|address| {
            let keys = [SAKIA_KEY, "http.host", "http.port", HTTPS_KEYS[0], HTTPS_KEYS[1]];
            connector.connect_with_timeout(&address, HTTP_TIMEOUT)?.describe_broker_configs(broker.node_id, &keys)
        });
        let Ok(configs) = configs else {
            cluster.unreadable.push((broker.node_id, UNRESPONSIVE.to_owned()));
            continue;
        };
        let value = |key: &str| configs.iter().find(|config| config.name == key)?.value.as_deref();
        if value(SAKIA_KEY).is_none() {
            return Ok(None);
        }
        is_sakia = true;
        let scheme = if configs.iter().any(enables_https) { "https" } else { "http" };
        let url = value("http.host")
            .zip(value("http.port"))
            .and_then(|(host, port)| url_of(scheme, &broker.host, host, port));
        match url.map(|url| (connector.scraper().scrape(&url), url)) {
            Some((Ok(page), url)) => {
                cluster.version = cluster.version.or_else(|| version_in(&page));
                cluster.endpoints.push((broker.node_id, url));
            }
            Some((Err(ClientError::Scrape { source, .. }), _)) if source.get_ref().is_none() => {
                cluster.unreadable.push((broker.node_id, UNREACHABLE.to_owned()));
            }
            Some((Err(error), _)) => cluster.unreadable.push((broker.node_id, error.to_string())),
            None => cluster.unreadable.push((broker.node_id, UNREACHABLE.to_owned())),
        }
    }
    Ok(is_sakia.then_some(cluster))
}

/// The value of a sensitive config is hidden, so only its source shows whether it is set.
fn enables_https(config: &DescribeConfigsResourceResult) -> bool {
    HTTPS_KEYS.contains(&config.name.as_str())
        && config.config_source != DEFAULT_CONFIG_SOURCE
        && config.value.as_deref() != Some("")
}

/// Returns the metrics URL of a broker from its advertised host and its configs, or `None` if it serves no metrics.
fn url_of(scheme: &str, advertised_host: &str, http_host: &str, http_port: &str) -> Option<String> {
    let port = http_port.trim().parse().ok().filter(|port| *port != 0)?;
    // The loopback address of a remote broker would lead to some other process on this machine.
    let is_relative = |ip: IpAddr| ip.is_unspecified() || ip.is_loopback();
    let host = match http_host.trim() {
        "" | "localhost" => advertised_host,
        host if host.parse().is_ok_and(is_relative) => advertised_host,
        host => host,
    };
    Some(format!("{scheme}://{}/metrics", BrokerAddress::new(host, port)))
}

/// Returns the version of the Sakia process that served a metrics page.
pub fn version_in(page: &str) -> Option<String> {
    samples(page).find(|sample| sample.family == "sakia_build_info").map(|sample| sample.label("version").to_owned())
}

/// Returns the samples of a scrape. Comments and malformed lines are skipped.
pub fn samples(page: &str) -> impl Iterator<Item = Sample<'_>> {
    page.lines().filter(|line| !line.starts_with('#')).filter_map(sample)
}

fn sample(line: &str) -> Option<Sample<'_>> {
    let end = line.find(['{', ' '])?;
    let (family, mut rest) = line.split_at(end);
    let mut labels = Vec::new();
    if let Some(mut inside) = rest.strip_prefix('{') {
        while !inside.starts_with('}') {
            let (name, quoted) = inside.split_once("=\"")?;
            let end = closing_quote(quoted)?;
            labels.push((name.trim_start_matches(','), unescaped(&quoted[..end])));
            inside = &quoted[end + 1..];
        }
        rest = &inside[1..];
    }
    // The value may be followed by a timestamp.
    let value = rest.split_whitespace().next()?.parse().ok()?;
    Some(Sample { family, labels, value })
}

fn closing_quote(text: &str) -> Option<usize> {
    let mut escapes = false;
    text.bytes().position(|byte| {
        let closes = byte == b'"' && !escapes;
        escapes = byte == b'\\' && !escapes;
        closes
    })
}

fn unescaped(text: &str) -> Cow<'_, str> {
    if !text.contains('\\') {
        return Cow::Borrowed(text);
    }
    let (mut plain, mut rest) = (String::with_capacity(text.len()), text.chars());
    while let Some(character) = rest.next() {
        plain.push(match character {
            '\\' => match rest.next() {
                Some('n') => '\n',
                other => other.unwrap_or('\\'),
            },
            character => character,
        });
    }
    Cow::Owned(plain)
}

#[cfg(test)]
mod tests {
    use std::io::{Read, Write};
    use std::net::TcpListener;

    use sakia_protocol::api::ApiKey;
    use sakia_protocol::messages::describe_configs::{DescribeConfigsResponse, DescribeConfigsResult};

    use super::*;
    use crate::test_broker::TestBroker;

    fn discover_with(configs: &[(&str, &str)]) -> Option<SakiaCluster> {
        let entry = |(name, value): &(&str, &str)| DescribeConfigsResourceResult {
            name: (*name).to_owned(),
            value: Some((*value).to_owned()),
            ..Default::default()
        };
        let results =
            vec![DescribeConfigsResult { configs: configs.iter().map(entry).collect(), ..Default::default() }];
        let broker = TestBroker::start();
        broker.expect(ApiKey::Metadata, broker.metadata());
        broker.expect(ApiKey::DescribeConfigs, DescribeConfigsResponse { results, ..Default::default() });
        discover(&mut broker.connect()).unwrap()
    }

    #[test]
    fn discovery_finds_the_endpoint_and_version_of_sakia_only() {
        let http = TcpListener::bind("127.0.0.1:0").unwrap();
        let port = http.local_addr().unwrap().port().to_string();
        std::thread::spawn(move || {
            let (mut peer, _) = http.accept().unwrap();
            assert!(peer.read(&mut [0; 512]).unwrap() > 0);
            peer.write_all(b"HTTP/1.1 200 OK\r\n\r\nsakia_build_info{version=\"1.2.3\"} 1\n").unwrap();
        });
        let sakia = |port| discover_with(&[("shards", "2"), ("http.host", "0.0.0.0"), ("http.port", port)]).unwrap();
        let cluster = sakia(&port);
        assert_eq!(cluster.endpoints, [(TestBroker::ID, format!("http://127.0.0.1:{port}/metrics"))]);
        assert_eq!(cluster.version.as_deref(), Some("1.2.3"));
        let unreadable = vec![(TestBroker::ID, UNREACHABLE.to_owned())];
        assert_eq!(sakia("0"), SakiaCluster { unreadable, ..Default::default() });
        assert_eq!(discover_with(&[]), None);
    }

    #[test]
    fn url_never_names_the_loopback_address_of_a_remote_broker() {
        assert_eq!(url_of("http", "b1", "127.0.0.1", "9644").unwrap(), "http://b1:9644/metrics");
        assert_eq!(url_of("http", "fd00::1", "::", "9644").unwrap(), "http://[fd00::1]:9644/metrics");
        assert_eq!(url_of("http", "b1", "10.0.0.7", "9644").unwrap(), "http://10.0.0.7:9644/metrics");
    }

    #[test]
    fn label_values_are_unescaped() {
        let page = "# HELP a text{b=\"c\"} 1\n\
            plain 2\n\
            a_total{client_id=\"a\\\"b\\\\\",topic=\"x} 1\\ny\"} 1.5e3 1700000000\n\
            broken{client_id=\"a 7\n";
        let found: Vec<_> = samples(page).collect();
        assert_eq!(found.len(), 2);
        assert_eq!((found[0].family, found[0].value), ("plain", 2.0));
        assert_eq!((found[1].label("client_id"), found[1].label("topic")), ("a\"b\\", "x} 1\ny"));
        assert_eq!((found[1].value, found[1].label("none")), (1500.0, ""));
    }
}
