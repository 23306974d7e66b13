//! Settings of tiered storage. Pure.

use std::time::Duration;

use sakia_remote::cost::Prices;
use sakia_remote::url::zones;

use super::broker::{bad, limit, missing};
use super::values::{SettingsError, Values};

/// Settings of the slow store and what goes there (KIP-405).
#[derive(Clone, Debug)]
pub struct TierSettings {
    /// Master switch.
    pub enabled: bool,
    /// Address of the slow store; empty if not set.
    pub url: String,
    /// How long one request to it may take with its whole body.
    pub request_timeout: Duration,
    /// How often closed segments are looked for, and old ones deleted.
    pub interval: Duration,
    /// Segments that are copied at once.
    pub copies_max: usize,
    /// How much is copied there.
    pub copy_quota: QuotaSettings,
    /// How much is read from there for clients.
    pub fetch_quota: QuotaSettings,
    /// Longest wait of a fetch for records from there.
    pub fetch_wait_max: Duration,
    /// Disk space for contents of tiered segments, all shards together.
    pub index_cache_bytes: u64,
    /// Partitions of `__remote_log_metadata`.
    pub metadata_partitions: usize,
    /// Replicas of `__remote_log_metadata`.
    pub metadata_replicas: usize,
    /// How long events stay there; `None`: for ever.
    pub metadata_retention: Option<Duration>,
    /// Pairs of client and topic that are charged apart; `None`: nobody is.
    pub clients_max: Option<usize>,
    /// Longest search for the record of a time.
    pub search_max: Duration,
    /// What the slow store costs.
    pub prices: Prices,
}

pub(super) fn read(values: &Values) -> Result<TierSettings, SettingsError> {
    let settings = TierSettings {
        enabled: values.switch("remote.log.storage.system.enable"),
        url: values.text("remote.log.storage.url").to_owned(),
        request_timeout: limit(values, "remote.log.storage.request.timeout.ms"),
        interval: limit(values, "remote.log.manager.task.interval.ms"),
        copies_max: values.len("remote.log.manager.copier.thread.pool.size"),
        copy_quota: quota(values, "copy"),
        fetch_quota: quota(values, "fetch"),
        fetch_wait_max: limit(values, "remote.fetch.max.wait.ms"),
        index_cache_bytes: values.size("remote.log.index.file.cache.total.size.bytes"),
        metadata_partitions: values.len("remote.log.metadata.topic.num.partitions"),
        metadata_replicas: values.len("remote.log.metadata.topic.replication.factor"),
        metadata_retention: values.duration("remote.log.metadata.topic.retention.ms"),
        clients_max: ["remote.log.metrics.cost.attribution.enabled", "remote.log.metrics.client.id.enabled"]
            .iter()
            .any(|name| values.switch(name))
            .then(|| values.len("remote.log.metrics.max.client.sensors")),
        search_max: limit(values, "remote.list.offsets.request.timeout.ms"),
        prices: Prices {
            source: values.text("remote.log.price.source").to_owned().into(),
            puts_1000: values.dollars("remote.log.price.puts.1000"),
            gets_1000: values.dollars("remote.log.price.gets.1000"),
            written_gib: 0.0,
            read_gib: values.dollars("remote.log.price.read.gib"),
            kept_gib_month: values.dollars("remote.log.price.kept.gib.month"),
            cross_zone_gib: 0.0,
        },
    };
    let is_broker = values.list("process.roles").any(|role| role == "broker");
    if settings.enabled && is_broker && settings.url.is_empty() {
        return Err(missing("remote.log.storage.url", "remote.log.storage.system.enable=true needs a slow store"));
    }
    let place = |url: &str| url.split('?').next().unwrap_or_default().trim_end_matches('/').to_owned();
    let wal = zones::split(values.text("remote.wal.storage.url")).unwrap_or_default();
    let is_within = |bucket: &str| {
        place(&settings.url).strip_prefix(&place(bucket)).is_some_and(|rest| rest.is_empty() || rest.starts_with('/'))
    };
    // Controllers may name neither.
    if settings.enabled && wal.iter().any(|bucket| !bucket.url.is_empty() && is_within(bucket.url)) {
        let expected =
            "must not lie within remote.wal.storage.url: what others leave there is deleted. Name another prefix";
        return Err(bad("remote.log.storage.url", &settings.url, expected));
    }
    Ok(settings)
}

fn quota(values: &Values, of: &str) -> QuotaSettings {
    let name = |rest: &str| format!("remote.log.manager.{of}.{rest}");
    let windows = values.size(&name("quota.window.num")) * values.size(&name("quota.window.size.seconds"));
    QuotaSettings { bytes_per_second: values.size(&name("max.bytes.per.second")), window: Duration::from_secs(windows) }
}

/// Settings of a quota.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub struct QuotaSettings {
    /// Bytes per second, all shards together; at least 1.
    pub bytes_per_second: u64,
    /// The time over which the average is taken: what was not used in it is lost.
    pub window: Duration,
}

#[cfg(test)]
mod tests {
    use super::super::broker::tests::read;
    use super::super::topic::Local;
    use super::*;

    #[test]
    fn tiered_storage_needs_a_store() {
        let on = ("remote.log.storage.system.enable", "true");
        assert!(read(&[on]).is_err());
        assert!(read(&[on, ("remote.log.storage.url", "s3://cold/tier")]).is_ok());
    }

    #[test]
    fn clients_are_told_apart_by_either_name_of_the_switch() {
        let clients_max = |more: &[(&str, &str)]| read(more).expect("these are settings").tier.clients_max;
        assert_eq!(clients_max(&[]), None);
        for name in ["remote.log.metrics.cost.attribution.enabled", "remote.log.metrics.client.id.enabled"] {
            assert_eq!(clients_max(&[(name, "true")]), Some(1000), "{name}");
        }
    }

    #[test]
    fn each_price_of_the_slow_store_has_its_setting() {
        let given = [
            ("remote.log.price.source", "an offer"),
            ("remote.log.price.puts.1000", "0.5"),
            ("remote.log.price.gets.1000", "0.25"),
            ("remote.log.price.read.gib", "0.09"),
            ("remote.log.price.kept.gib.month", "0.01"),
        ];
        let dollars = |prices: &Prices| [prices.puts_1000, prices.gets_1000, prices.read_gib, prices.kept_gib_month];
        assert_eq!(dollars(&read(&[]).unwrap().tier.prices), [0.005, 0.0004, 0.0, 0.023]);
        let prices = read(&given).unwrap().tier.prices;
        assert_eq!(dollars(&prices), [0.5, 0.25, 0.09, 0.01]);
        assert_eq!(prices.source, "an offer");
        assert!(read(&[("remote.log.price.read.gib", "-1")]).is_err());
    }

    #[test]
    fn local_retention_of_a_broker_is_the_default_of_its_topics() {
        let local = |more: &[(&str, &str)]| {
            let defaults = read(more).unwrap().topic_defaults;
            (defaults.local_retention, defaults.local_retention_bytes)
        };
        let (age, bytes) = ("log.local.retention.ms", "log.local.retention.bytes");
        assert_eq!(local(&[]), (Local::AsWhole, Local::AsWhole));
        assert_eq!(local(&[(age, "2000")]), (Local::Own(Some(Duration::from_secs(2))), Local::AsWhole));
        assert_eq!(local(&[(bytes, "50")]), (Local::AsWhole, Local::Own(Some(50))));
        assert_eq!(local(&[(bytes, "-1")]), (Local::AsWhole, Local::Own(None)));
        assert!(read(&[(age, "-3")]).is_err() && read(&[(bytes, "-3")]).is_err());
    }

    #[test]
    fn a_search_of_the_slow_store_always_has_a_limit() {
        let name = "remote.list.offsets.request.timeout.ms";
        assert_eq!(read(&[]).unwrap().tier.search_max, Duration::from_secs(30));
        assert_eq!(read(&[(name, "250")]).unwrap().tier.search_max, Duration::from_millis(250));
        assert!(read(&[(name, "0")]).is_err());
    }

    #[test]
    fn a_controller_needs_the_switch_alone() {
        let controller = [
            ("process.roles", "controller"),
            ("node.id", "3"),
            ("listeners", "CONTROLLER://127.0.0.1:9093"),
            ("remote.log.storage.system.enable", "true"),
        ];
        assert!(read(&controller).expect("valid").topic_defaults.has_tier);
    }

    #[test]
    fn a_quota_is_an_average_over_all_its_windows() {
        let name = |rest: &str| format!("remote.log.manager.copy.{rest}");
        let (rate, size) = (name("max.bytes.per.second"), name("quota.window.size.seconds"));
        let settings = read(&[(&rate, "1000"), (&size, "2")]).expect("both are in their ranges");
        let expected = QuotaSettings { bytes_per_second: 1000, window: Duration::from_secs(22) };
        assert_eq!(settings.tier.copy_quota, expected);
        assert_eq!(settings.tier.fetch_quota.window, Duration::from_secs(11));
        assert!(read(&[(&rate, "0")]).is_err());
    }

    #[test]
    fn segments_do_not_lie_where_combined_objects_are_swept() {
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
