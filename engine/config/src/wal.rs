//! The configuration of the remote WAL (KIP-1176).

use std::time::Duration;

use sakia_remote::cost::Prices;
use sakia_remote::cost::model::UploadSettings;
use sakia_remote::cost::rate_limit::PutRateLimitConfig;
use sakia_remote::limits::{OBJECT_BYTES_MAX, UPLOAD_BYTES};
use sakia_remote::url::zones;

use crate::values::{first_error, invalid, missing};
use crate::{BROKER_KEYS, BrokerConfig, ConfigError, ConfigKey, ConfigValues, HostResources};

/// The upper bound of `remote.wal.log.manager.combiner.thread.pool.size`.
///
/// WAL recovery relies on it: in a sequenced WAL stream, fewer than this many objects follow the first missing one.
pub const PUTS_IN_FLIGHT_MAX: i64 = 64;

/// The number of concurrent uploads at low load, unless a fixed number is configured.
const BASE_PUTS_IN_FLIGHT: usize = 4;

/// The maximum percentage of requests that are sent a second time because they are slow. A steady store uses half.
pub(crate) const HEDGE_PERCENT: u64 = 2;

#[derive(Clone, Debug, Default)]
pub struct WalConfig {
    /// `remote.log.wal.storage.system.enable`.
    pub enabled: bool,
    /// `remote.wal.storage.url`, which names one bucket or one per zone. It is empty if the key is not set.
    pub url: String,
    /// The indexes of all buckets in `url`, in this broker's order of preference for writing.
    pub write_order: Vec<u8>,
    /// The number of threads in the client of each object store.
    pub store_threads: usize,
    /// The timeout of one request to a bucket, including its body.
    pub request_timeout: Duration,
    /// The limits on hedged PUTs and GETs. They have no keys, and only tests change them.
    pub put_hedge_percent: u64,
    pub get_hedge_percent: u64,
    /// How long a WAL object accumulates records before it is uploaded.
    pub upload_interval: Duration,
    /// The size at which a WAL object is uploaded early.
    pub upload_bytes: usize,
    /// The number of concurrent uploads that are allowed at any load.
    pub base_puts_in_flight: usize,
    /// The number of concurrent uploads that are allowed under high load. It is at least `base_puts_in_flight`.
    pub max_puts_in_flight: usize,
    /// The maximum number of bytes that wait to be uploaded.
    pub queue_bytes: usize,
    /// How long records may wait for their upload before followers fall back to direct replication.
    pub fallback_after: Duration,
    /// The age at which WAL objects are deleted.
    pub retention: Duration,
    /// How long this broker retains records as a read replica, or `None` if it is not a read replica.
    pub read_replica_retention: Option<Duration>,
    /// Whether topics with one replica may use `remote.wal.ack=object` on a single-zone store.
    pub allow_zonal: bool,
    /// Whether topics may use `remote.wal.ack=object` without tiered storage.
    pub allow_untiered: bool,
    /// `remote.wal.object.move.after.ms`, or `None` if no partition gets a stand-in.
    pub move_after: Option<Duration>,
    pub put_limit: PutRateLimitConfig,
    /// The prices of the WAL's object store and of cross-zone traffic.
    pub prices: Prices,
}

impl WalConfig {
    /// A partition may fill only half of the queue, so an object must be due well before that.
    pub(crate) fn default_upload_bytes(&self) -> usize {
        UPLOAD_BYTES.min(self.queue_bytes / 4)
    }

    /// Returns the zone of the bucket that holds the sequenced streams of a rack's brokers, if buckets have zones.
    pub fn sequenced_bucket_zone(&self, rack: &str) -> Option<&str> {
        let buckets = zones::split(&self.url).ok()?;
        buckets[usize::from(*zones::sequenced_write_order(&buckets, Some(rack)).first()?)].zone
    }

    /// Returns the longest time that an upload may be delayed to save requests (R12).
    pub fn max_upload_delay(&self) -> Duration {
        self.fallback_after / 4
    }

    /// Reads only the keys that affect uploads and their cost, for tools that do not have a complete broker config.
    ///
    /// # Errors
    /// [`ConfigError`] if the bucket list or the upload interval is invalid.
    pub fn from_values(values: &ConfigValues) -> Result<Self, ConfigError> {
        let is_needed = |key: &&ConfigKey| {
            key.name == "memory.budget.bytes"
                || (key.name.starts_with("remote.wal.") && !key.name.starts_with("remote.wal.read.replica."))
        };
        let keys = BROKER_KEYS.iter().filter(is_needed);
        let (config, errors) = BrokerConfig::from_keys(keys, values, HostResources::REFERENCE);
        validate_upload_interval(&config.wal)?;
        first_error(errors)?;
        Ok(config.wal)
    }

    /// Returns the settings that the cost model needs.
    pub fn upload_settings(&self) -> UploadSettings {
        UploadSettings {
            interval: self.upload_interval,
            upload_bytes: self.upload_bytes,
            delay_max: self.max_upload_delay(),
            put_limit: self.put_limit,
            puts_in_flight: self.base_puts_in_flight..=self.max_puts_in_flight,
            put_hedge_percent: self.put_hedge_percent,
            get_hedge_percent: self.get_hedge_percent,
            retention: self.retention,
        }
    }
}

/// Checks the constraints between remote WAL keys.
pub(crate) fn validate(wal: &WalConfig) -> Result<(), ConfigError> {
    validate_upload_interval(wal)?;
    if wal.enabled && wal.url.is_empty() {
        return Err(missing("remote.wal.storage.url", "remote.log.wal.storage.system.enable=true requires a bucket"));
    }
    Ok(())
}

pub(crate) fn validate_upload_interval(wal: &WalConfig) -> Result<(), ConfigError> {
    if wal.upload_interval > wal.max_upload_delay() {
        let name = "remote.wal.log.manager.combiner.task.interval.ms";
        let value = wal.upload_interval.as_millis();
        return Err(invalid(name, &value.to_string(), "must be at most a quarter of remote.wal.fallback.after.ms"));
    }
    Ok(())
}

pub(crate) fn parse_url(config: &mut BrokerConfig, values: &ConfigValues) -> Result<(), ConfigError> {
    const KEY: &str = "remote.wal.storage.url";
    let url = values.text(KEY);
    let buckets = zones::split(url).map_err(|error| invalid(KEY, url, error.reason()))?;
    config.wal.write_order = zones::write_order(&buckets, config.rack.as_deref());
    config.wal.url = url.to_owned();
    Ok(())
}

/// Sets the range of concurrent uploads. By default, full objects in all of them take no more memory than the queue.
pub(crate) fn parse_puts_in_flight(config: &mut BrokerConfig, values: &ConfigValues) -> Result<(), ConfigError> {
    let fixed = values.get("remote.wal.log.manager.combiner.thread.pool.size").optional_usize();
    let limit = usize::try_from(PUTS_IN_FLIGHT_MAX).expect("the limit is positive");
    let full_objects = config.wal.queue_bytes / OBJECT_BYTES_MAX;
    config.wal.base_puts_in_flight = fixed.unwrap_or(BASE_PUTS_IN_FLIGHT);
    config.wal.max_puts_in_flight = fixed.unwrap_or(full_objects.clamp(BASE_PUTS_IN_FLIGHT, limit));
    Ok(())
}

pub(crate) fn parse_read_replica(config: &mut BrokerConfig, values: &ConfigValues) -> Result<(), ConfigError> {
    if !values.get("remote.wal.read.replica.enable").is_true() {
        return Ok(());
    }
    if config.wal.url.is_empty() {
        return Err(missing("remote.wal.storage.url", "a read replica reads from the remote WAL"));
    }
    if !config.wal.enabled {
        return Err(values.invalid("remote.log.wal.storage.system.enable", "a read replica reads from the remote WAL"));
    }
    if config.rack.is_none() {
        return Err(missing("broker.rack", "a read replica serves the consumers in its zone"));
    }
    config.wal.read_replica_retention = Some(values.get("remote.wal.read.replica.retention.ms").millis());
    Ok(())
}

#[cfg(test)]
mod tests {
    use sakia_remote::cost::S3_EXPRESS_ONE_ZONE;

    use super::*;
    use crate::broker::tests::read;

    #[test]
    fn upload_interval_above_a_quarter_of_the_fallback_delay_is_rejected() {
        let name = "remote.wal.log.manager.combiner.task.interval.ms";
        assert!(read(&[(name, "251")]).is_err());
        assert!(read(&[(name, "250")]).is_ok());
    }

    #[test]
    fn read_replica_requires_a_bucket_and_a_rack() {
        let bucket = [("remote.wal.read.replica.enable", "true"), ("remote.wal.storage.url", "s3://bucket/prefix")];
        assert!(read(&[bucket[0], ("broker.rack", "az3")]).is_err());
        assert!(read(&bucket).is_err());
        let all = [&bucket[..], &[("broker.rack", "az3"), ("remote.wal.read.replica.retention.ms", "5000")]].concat();
        assert_eq!(read(&all).expect("the config is valid").wal.read_replica_retention, Some(Duration::from_secs(5)));
        assert!(read(&[&all[..], &[("remote.log.wal.storage.system.enable", "false")]].concat()).is_err());
        assert_eq!(read(&all[1..]).expect("the config is valid").wal.read_replica_retention, None);
    }

    #[test]
    fn concurrent_uploads_are_bounded_by_memory_unless_their_number_is_fixed() {
        let range = |pair| read(&[pair]).map(|c| (c.wal.base_puts_in_flight, c.wal.max_puts_in_flight)).unwrap();
        assert_eq!(range(("memory.budget.bytes", "134217728")), (4, 4));
        assert_eq!(range(("memory.budget.bytes", "1073741824")), (4, 12));
        assert_eq!(range(("memory.budget.bytes", "68719476736")), (4, 64));
        assert_eq!(range(("remote.wal.log.manager.combiner.thread.pool.size", "20")), (20, 20));
    }

    #[test]
    fn objects_are_due_before_one_partition_has_filled_its_share_of_the_queue() {
        let upload_bytes = |pair| read(&[pair]).unwrap().wal.upload_bytes;
        assert_eq!(upload_bytes(("memory.budget.bytes", "1073741824")), 8 << 20);
        assert_eq!(upload_bytes(("memory.budget.bytes", "167772160")), 4 << 20);
        assert_eq!(upload_bytes(("remote.wal.log.manager.combiner.queue.size", "1048576")), 256 << 10);
    }

    #[test]
    fn url_alone_enables_the_remote_wal_and_each_switch_disables_it() {
        let url = ("remote.wal.storage.url", "s3://bucket/wal");
        let switches = |pairs: &[(&str, &str)]| {
            let BrokerConfig { wal, topic_defaults, .. } = read(pairs).expect("the config is valid");
            [wal.enabled, topic_defaults.remote_wal_enabled, topic_defaults.wal_adaptive]
        };
        assert_eq!(switches(&[url]), [true, true, true]);
        assert_eq!(switches(&[url, ("remote.log.wal.storage.system.enable", "false")]), [false, true, true]);
        assert_eq!(switches(&[url, ("log.remote.wal.storage.enable", "false")]), [true, false, true]);
        assert_eq!(switches(&[url, ("remote.wal.adaptive.enable", "false")]), [true, true, false]);
        // A controller has no URL, and must have the same topic defaults as the brokers.
        assert_eq!(switches(&[]), [false, true, true]);
        assert_eq!(switches(&[(url.0, " ")]), [false, true, true]);
    }

    #[test]
    fn remote_wal_requires_a_bucket() {
        assert!(read(&[("remote.log.wal.storage.system.enable", "true")]).is_err());
    }

    #[test]
    fn broker_prefers_the_bucket_of_its_rack_and_duplicate_zones_are_rejected() {
        let url = ("remote.wal.storage.url", "az1=s3://one,az2=s3://two");
        let order = |pairs: &[(&str, &str)]| read(pairs).expect("the config is valid").wal.write_order;
        assert_eq!(order(&[url, ("broker.rack", "az2")]), [1, 0]);
        assert_eq!((order(&[url]), order(&[])), (vec![0, 1], vec![0]));
        assert!(read(&[("remote.wal.storage.url", "az1=s3://one,az1=s3://two")]).is_err());
    }

    #[test]
    fn defaults_are_no_put_limit_and_s3_express_prices() {
        let wal = read(&[]).expect("the config is valid").wal;
        assert_eq!((wal.put_limit, wal.prices), (PutRateLimitConfig::default(), S3_EXPRESS_ONE_ZONE));
    }

    #[test]
    fn put_limit_and_prices_are_parsed() {
        let pairs = [
            ("remote.wal.put.rate.max", "20"),
            ("remote.wal.monthly.budget.usd", "99.5"),
            ("remote.wal.price.overrides", "puts.1000:0.005"),
        ];
        let wal = read(&pairs).expect("the config is valid").wal;
        assert_eq!(wal.put_limit, PutRateLimitConfig { puts_second_max: Some(20), dollars_month_max: Some(99.5) });
        assert!(wal.prices.source.starts_with("configured prices"), "{}", wal.prices.source);
        assert_eq!(wal.prices, Prices { puts_1000: 0.005, source: wal.prices.source.clone(), ..S3_EXPRESS_ONE_ZONE });
    }
}
