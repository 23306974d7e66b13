//! Turns the arguments and the broker config into the targets to measure. Unusable arguments are rejected here, before
//! any measurement starts.

use std::path::{Path, PathBuf};

use sakia_client::BrokerAddress;
use sakia_config::BrokerConfig;
use sakia_remote::url::zones;

use super::SelftestArgs;
use super::bucket::BucketTarget;
use super::network::NetworkTarget;
use super::prediction::Scenario;
use crate::error::CliError;
use crate::host;
use crate::properties::{self, Properties};

/// The required keys of a broker. They stand in for a config file, so that all other keys have their defaults.
const MINIMAL_CONFIG: [(&str, &str); 6] = [
    ("process.roles", "broker"),
    ("node.id", "1"),
    ("listeners", "PLAINTEXT://127.0.0.1:9092"),
    ("controller.listener.names", "CONTROLLER"),
    ("controller.quorum.voters", "2@127.0.0.1:9093"),
    ("log.dirs", "."),
];

/// What to measure, and what to predict.
pub(super) struct Plan {
    pub(super) dirs: Vec<PathBuf>,
    pub(super) network: Vec<NetworkTarget>,
    /// The buckets, starting with the one to which this broker would write.
    pub(super) buckets: Vec<BucketTarget>,
    pub(super) scenario: Scenario,
}

impl Plan {
    pub(super) fn new(args: &SelftestArgs) -> Result<Self, CliError> {
        let plan = Self::without_network(args)?;
        Ok(Self { network: network_targets(args)?, ..plan })
    }

    pub(super) fn without_network(args: &SelftestArgs) -> Result<Self, CliError> {
        let mut texts = match &args.config {
            Some(file) => properties::read(Some(file), &[])?,
            None => Properties::from(MINIMAL_CONFIG.map(|(key, value)| (key.to_owned(), value.to_owned()))),
        };
        properties::add_overrides(&mut texts, &args.overrides)?;
        let (mut config, _) = BrokerConfig::for_host(host::detect(), &texts).map_err(CliError::invalid)?;
        let urls = bucket_urls(args.bucket.as_deref().unwrap_or(&config.wal.url), config.rack.as_deref())?;
        let has_target = !urls.is_empty() || !args.peers.is_empty() || args.cluster.is_given();
        let dirs = if args.dirs.is_empty() && (args.config.is_some() || !has_target) {
            config.log_dirs.iter().map(|dir| nearest_existing(dir)).collect()
        } else {
            args.dirs.clone()
        };
        dirs.iter().try_for_each(|dir| check_dir(dir))?;
        if !dirs.is_empty() || !urls.is_empty() {
            crate::io_driver::select(&config)?;
        }
        config.wal.prices = config.wal_prices_for(urls.first().map_or("", String::as_str));
        let buckets = urls.iter().map(|url| BucketTarget::open(url, config.wal.store_threads));
        let default_followers = u32::try_from(config.default_replication_factor - 1).unwrap_or(1).max(1);
        Ok(Self {
            dirs,
            buckets: buckets.collect::<Result<_, _>>()?,
            network: Vec::new(),
            scenario: Scenario {
                rate: args.rate,
                followers: args.followers.unwrap_or(default_followers),
                wal: config.wal,
            },
        })
    }
}

/// Splits a value of `remote.wal.storage.url` into URLs, in the order in which a broker in `zone` prefers them.
fn bucket_urls(text: &str, zone: Option<&str>) -> Result<Vec<String>, CliError> {
    if text.is_empty() {
        return Ok(Vec::new());
    }
    let buckets = zones::split(text).map_err(|error| CliError::invalid(error.reason()))?;
    let order = zones::write_order(&buckets, zone).into_iter();
    Ok(order.map(|index| buckets[usize::from(index)].url.to_owned()).collect())
}

/// Returns the directory whose file system would hold `dir`. The command does not create a log directory, because it
/// may run as another user than the broker.
fn nearest_existing(dir: &Path) -> PathBuf {
    let dir = std::path::absolute(dir).unwrap_or_else(|_| dir.to_owned());
    // A directory that cannot be examined is kept, so that the error names it.
    dir.ancestors().find(|ancestor| ancestor.try_exists().unwrap_or(true)).unwrap_or(&dir).to_owned()
}

fn check_dir(dir: &Path) -> Result<(), CliError> {
    // The trailing `.` makes the call fail for a file too.
    let unusable = |error| CliError::invalid(format!("cannot use the directory {}: {error}", dir.display()));
    dir.join(".").metadata().map(drop).map_err(unusable)
}

fn network_targets(args: &SelftestArgs) -> Result<Vec<NetworkTarget>, CliError> {
    let mut targets = Vec::new();
    if args.cluster.is_given() {
        let bootstrap = args.cluster.bootstrap(&[])?;
        let connector = bootstrap.connector.with_default_client_id("sakia-selftest");
        let mut brokers = bootstrap.connect()?.metadata(Some(&[]))?.brokers;
        brokers.sort_unstable_by_key(|broker| broker.node_id);
        for broker in &brokers {
            let address = BrokerAddress::of(broker)?;
            targets.push(NetworkTarget::Broker { node_id: broker.node_id, address, connector: connector.clone() });
        }
    }
    targets.extend(args.peers.iter().cloned().map(NetworkTarget::Peer));
    Ok(targets)
}

/// Returns the config of a broker that sets only the required keys and `overrides`.
#[cfg(test)]
pub(super) fn test_config(overrides: &[(&str, &str)]) -> BrokerConfig {
    let texts = MINIMAL_CONFIG.iter().chain(overrides).map(|(key, value)| ((*key).to_owned(), (*value).to_owned()));
    BrokerConfig::for_host(sakia_config::HostResources::REFERENCE, &texts.collect()).unwrap().0
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn bucket_of_the_own_zone_comes_first() {
        assert_eq!(bucket_urls("az1=s3://one,az2=s3://two", Some("az2")).unwrap(), ["s3://two", "s3://one"]);
        assert!(bucket_urls("", None).unwrap().is_empty());
    }

    #[test]
    fn missing_log_directory_is_measured_in_its_nearest_ancestor() {
        let temp = std::env::temp_dir();
        assert_eq!(nearest_existing(&temp.join("sakia-selftest-missing/logs")), temp);
    }

    #[test]
    fn prices_follow_the_bucket_unless_they_are_configured() {
        let put_price = |overrides: &[(&str, &str)], url: &str| test_config(overrides).wal_prices_for(url).puts_1000;
        assert_eq!(put_price(&[], "s3://wal/p?region=eu-west-1"), 0.005);
        assert_eq!(put_price(&[], "s3://wal--use1-az4--x-s3/p?region=us-east-1"), 0.00113);
        assert_eq!(put_price(&[("remote.wal.price.overrides", "puts.1000:0.25")], "s3://wal/p?region=eu-west-1"), 0.25);
    }
}
