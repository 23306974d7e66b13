//! The configuration of tiered storage (KIP-405).

use std::time::Duration;

use sakia_remote::cost::Prices;
use sakia_remote::url::zones;

use crate::values::{invalid, missing};
use crate::{BrokerConfig, ConfigError, ConfigValues, ProcessRole};

/// The upper bound of `remote.log.manager.copier.thread.pool.size`.
pub const CONCURRENT_COPIES_MAX: usize = 100;

#[derive(Clone, Debug, Default)]
pub struct TieredStorageConfig {
    /// `remote.log.storage.system.enable`.
    pub enabled: bool,
    /// `remote.log.storage.url`. It is empty if the key is not set.
    pub url: String,
    /// The timeout of one request to the object store, including its body.
    pub request_timeout: Duration,
    /// How often leaders check for segments to copy and for expired remote segments.
    pub task_interval: Duration,
    /// The maximum number of segments that the broker copies concurrently.
    pub max_concurrent_copies: usize,
    pub copy_quota: QuotaConfig,
    /// The quota for reading remote segments on behalf of clients.
    pub fetch_quota: QuotaConfig,
    /// The maximum time that a fetch request waits for a remote read.
    pub max_fetch_wait: Duration,
    /// The disk space for cached remote indexes, which all shards share.
    pub index_cache_bytes: u64,
    pub metadata_partitions: usize,
    /// The replication factor of `__remote_log_metadata`.
    pub metadata_replicas: usize,
    /// The retention time of `__remote_log_metadata`. `None` means unlimited.
    pub metadata_retention: Option<Duration>,
    /// Whether the cost of reads is attributed to clients (KIP-1267).
    pub cost_attribution_enabled: bool,
    /// The maximum number of combinations of principal, client ID and topic that have their own series.
    pub max_client_sensors: usize,
    /// The timeout for looking up an offset by timestamp.
    pub list_offsets_timeout: Duration,
    pub prices: Prices,
}

/// A byte rate quota (KIP-956).
#[derive(Clone, Copy, PartialEq, Eq, Debug, Default)]
pub struct QuotaConfig {
    /// The limit for all shards together. It is at least 1.
    pub bytes_per_second: u64,
    /// The period over which the rate is averaged. Unused quota does not carry over beyond it.
    pub window: Duration,
}

/// Checks the constraints between tiered storage keys and other keys.
pub(crate) fn validate(config: &BrokerConfig) -> Result<(), ConfigError> {
    const KEY: &str = "remote.log.storage.url";
    let tiered = &config.tiered_storage;
    if !tiered.enabled {
        return Ok(());
    }
    if config.has_role(ProcessRole::Broker) && tiered.url.is_empty() {
        return Err(missing(KEY, "remote.log.storage.system.enable=true requires an object store"));
    }
    let location = |url: &str| url.split('?').next().unwrap_or_default().trim_end_matches('/').to_owned();
    let tiered_location = location(&tiered.url);
    let is_under = |bucket: &str| {
        tiered_location.strip_prefix(&location(bucket)).is_some_and(|rest| rest.is_empty() || rest.starts_with('/'))
    };
    let wal_buckets = zones::split(&config.wal.url).unwrap_or_default();
    // Both URLs can be empty on a controller.
    if wal_buckets.iter().any(|bucket| !bucket.url.is_empty() && is_under(bucket.url)) {
        let expected = "must not be under remote.wal.storage.url, where WAL garbage collection deletes objects; use \
                        another prefix";
        return Err(invalid(KEY, &tiered.url, expected));
    }
    Ok(())
}

pub(crate) fn parse_copy_quota_window(config: &mut BrokerConfig, values: &ConfigValues) -> Result<(), ConfigError> {
    config.tiered_storage.copy_quota.window = quota_window(values, "copy");
    Ok(())
}

pub(crate) fn parse_fetch_quota_window(config: &mut BrokerConfig, values: &ConfigValues) -> Result<(), ConfigError> {
    config.tiered_storage.fetch_quota.window = quota_window(values, "fetch");
    Ok(())
}

/// Returns the total length of all windows of the `copy` or `fetch` quota.
fn quota_window(values: &ConfigValues, quota: &str) -> Duration {
    let get = |suffix: &str| values.get(&format!("remote.log.manager.{quota}.quota.window.{suffix}")).u64();
    Duration::from_secs(get("num") * get("size.seconds"))
}

pub(crate) fn parse_cost_attribution(config: &mut BrokerConfig, values: &ConfigValues) -> Result<(), ConfigError> {
    let names = ["remote.log.metrics.cost.attribution.enabled", "remote.log.metrics.client.id.enabled"];
    config.tiered_storage.cost_attribution_enabled = names.iter().any(|name| values.get(name).is_true());
    Ok(())
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::broker::tests::read;
    use crate::topic::LocalRetention;

    #[test]
    fn tiered_storage_requires_a_store() {
        let on = ("remote.log.storage.system.enable", "true");
        assert!(read(&[on]).is_err());
        assert!(read(&[on, ("remote.log.storage.url", "s3://cold/tier")]).is_ok());
    }

    #[test]
    fn either_key_enables_cost_attribution() {
        let is_enabled =
            |more: &[(&str, &str)]| read(more).expect("the config is valid").tiered_storage.cost_attribution_enabled;
        assert!(!is_enabled(&[]));
        for name in ["remote.log.metrics.cost.attribution.enabled", "remote.log.metrics.client.id.enabled"] {
            assert!(is_enabled(&[(name, "true")]), "{name}");
        }
    }

    #[test]
    fn broker_local_retention_is_the_topic_default() {
        let local = |more: &[(&str, &str)]| {
            let defaults = read(more).unwrap().topic_defaults;
            (defaults.local_retention, defaults.local_retention_bytes)
        };
        let age = "log.local.retention.ms";
        let bytes = "log.local.retention.bytes";
        assert_eq!(local(&[]), (LocalRetention::SameAsTotal, LocalRetention::SameAsTotal));
        assert_eq!(
            local(&[(age, "2000")]),
            (LocalRetention::Limit(Some(Duration::from_secs(2))), LocalRetention::SameAsTotal)
        );
        assert_eq!(local(&[(bytes, "50")]), (LocalRetention::SameAsTotal, LocalRetention::Limit(Some(50))));
        assert_eq!(local(&[(bytes, "-1")]), (LocalRetention::SameAsTotal, LocalRetention::Limit(None)));
        assert!(read(&[(age, "-3")]).is_err() && read(&[(bytes, "-3")]).is_err());
    }

    #[test]
    fn remote_list_offsets_always_has_a_timeout() {
        let name = "remote.list.offsets.request.timeout.ms";
        assert_eq!(read(&[]).unwrap().tiered_storage.list_offsets_timeout, Duration::from_secs(30));
        assert_eq!(read(&[(name, "250")]).unwrap().tiered_storage.list_offsets_timeout, Duration::from_millis(250));
        assert!(read(&[(name, "0")]).is_err());
    }

    #[test]
    fn controller_enables_tiered_storage_without_a_url() {
        let controller = [
            ("process.roles", "controller"),
            ("node.id", "3"),
            ("listeners", "CONTROLLER://127.0.0.1:9093"),
            ("remote.log.storage.system.enable", "true"),
        ];
        assert!(read(&controller).expect("the config is valid").topic_defaults.tiered_storage_available);
    }

    #[test]
    fn quota_is_averaged_over_all_windows() {
        let name = |rest: &str| format!("remote.log.manager.copy.{rest}");
        let rate = name("max.bytes.per.second");
        let size = name("quota.window.size.seconds");
        let config = read(&[(&rate, "1000"), (&size, "2")]).expect("both values are in range");
        let expected = QuotaConfig { bytes_per_second: 1000, window: Duration::from_secs(22) };
        assert_eq!(config.tiered_storage.copy_quota, expected);
        assert_eq!(config.tiered_storage.fetch_quota.window, Duration::from_secs(11));
        assert!(read(&[(&rate, "0")]).is_err());
    }

    #[test]
    fn tiered_storage_under_the_wal_prefix_is_rejected() {
        let within = |wal: &str, tier: &str| {
            let on = ("remote.log.storage.system.enable", "true");
            read(&[on, ("remote.wal.storage.url", wal), ("remote.log.storage.url", tier)]).is_err()
        };
        assert!(within("s3://one/wal?region=x", "s3://one/wal/tier"));
        assert!(within("s3://one", "s3://one/tier"));
        assert!(!within("s3://one/wal", "s3://one/wal-tier"));
        assert!(!within("s3://one/wal", "s3://two/wal"));
    }
}
