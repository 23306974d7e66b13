//! Turns the arguments, the broker config and the cluster into the targets to test. Unusable arguments are rejected
//! here, before any measurement starts.

use std::path::{Path, PathBuf};

use sakia_config::BrokerConfig;
use sakia_remote::url::zones;

use super::cluster::Cluster;
use super::network::NetworkTarget;
use super::prediction::Scenario;
use super::{SelftestArgs, bucket};
use crate::error::CliError;
use crate::host;
use crate::properties;

/// The required keys of a broker. They stand in for a config file, with the cluster's settings for the prediction.
const MINIMAL_CONFIG: [(&str, &str); 6] = [
    ("process.roles", "broker"),
    ("node.id", "1"),
    ("listeners", "PLAINTEXT://127.0.0.1:9092"),
    ("controller.listener.names", "CONTROLLER"),
    ("controller.quorum.voters", "2@127.0.0.1:9093"),
    ("log.dirs", "."),
];

/// What to test, and what to predict.
pub(super) struct Plan {
    pub(super) cluster: Option<Cluster>,
    pub(super) dirs: Vec<PathBuf>,
    pub(super) network: Vec<NetworkTarget>,
    /// The WAL buckets, starting with the one to which this broker would write.
    pub(super) wal_urls: Vec<String>,
    pub(super) scenario: Scenario,
}

impl Plan {
    pub(super) fn new(args: &SelftestArgs) -> Result<Self, CliError> {
        let has_cluster = args.connection.is_given() || args.fault_test.faults;
        let cluster = if has_cluster { Some(Cluster::inspect(args)?) } else { None };
        let mut texts = if let Some(file) = &args.config {
            properties::read(Some(file), &[])?
        } else {
            let required = MINIMAL_CONFIG.map(|(key, value)| (key.to_owned(), value.to_owned()));
            cluster.iter().flat_map(|cluster| cluster.prediction_settings.clone()).chain(required).collect()
        };
        properties::add_overrides(&mut texts, &args.overrides)?;
        let (mut config, _) = BrokerConfig::for_host(host::detect(), &texts).map_err(CliError::invalid)?;
        let zone = config.rack.as_deref();
        let mut wal_urls = bucket_urls(args.bucket.as_deref().unwrap_or(&config.wal.url), zone)?;
        wal_urls.iter().try_for_each(|url| bucket::open_client(url, 1).map(drop))?;
        let has_target = !wal_urls.is_empty() || !args.peers.is_empty() || has_cluster;
        let dirs = if args.dirs.is_empty() && (args.config.is_some() || !has_target) {
            config.log_dirs.iter().map(|dir| nearest_existing(dir)).collect()
        } else {
            args.dirs.clone()
        };
        dirs.iter().try_for_each(|dir| check_dir(dir))?;

        let mut network = cluster.as_ref().map_or(Ok(Vec::new()), Cluster::network_targets)?;
        network.extend(args.peers.iter().cloned().map(NetworkTarget::Peer));
        if let Some(urls) = cluster.as_ref().and_then(|cluster| cluster.wal_url.as_deref())
            && wal_urls.is_empty()
        {
            wal_urls = bucket_urls(urls, zone)?;
        }

        if !dirs.is_empty() || !wal_urls.is_empty() || has_cluster {
            crate::io_driver::select(&config)?;
        }
        config.wal.prices = config.wal_prices_for(wal_urls.first().map_or("", String::as_str));
        let default_followers = u32::try_from(config.default_replication_factor - 1).unwrap_or(1).max(1);
        Ok(Self {
            cluster,
            dirs,
            network,
            wal_urls,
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
