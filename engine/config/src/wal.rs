//! Settings of the object path. Pure.

use std::time::Duration;

use sakia_remote::cost::Prices;
use sakia_remote::cost::ceiling::CeilingSettings;
use sakia_remote::url::zones;

use super::broker::{bad, limit, missing};
use super::values::{SettingsError, Values};

/// Settings of the object path (KIP-1176).
#[derive(Clone, Debug)]
pub struct WalSettings {
    /// Master switch.
    pub enabled: bool,
    /// Address of the bucket, or of each zone's; empty if not set.
    pub url: String,
    /// Numbers of all buckets, in the order in which this broker would write to them.
    pub write_order: Vec<u8>,
    /// Threads of each bucket's client.
    pub store_threads: usize,
    /// Of a hundred PUTs, so many may be sent twice.
    pub put_hedge_percent: u64,
    /// Of a hundred GETs.
    pub get_hedge_percent: u64,
    /// Length of the window in which an object gathers.
    pub interval: Duration,
    /// Size at which an object is due.
    pub upload_bytes: usize,
    /// PUTs in flight.
    pub puts_in_flight: usize,
    /// Bytes that may wait for the combiner.
    pub queue_bytes: usize,
    /// Age of bytes without an object after which followers get record bytes.
    pub fallback_after: Duration,
    /// Age at which objects are deleted.
    pub retention: Duration,
    /// Where this broker is a read replica: how long it keeps what it copies.
    pub copies_kept: Option<Duration>,
    /// Whether a bucket in one zone may confirm topics of one replica.
    pub allow_zonal: bool,
    /// Whether the bucket may confirm topics that no slow store relieves it of.
    pub allow_untiered: bool,
    /// `remote.wal.object.move.after.ms`.
    pub object_move_after: Option<Duration>,
    /// What may be spent.
    pub ceiling: CeilingSettings,
    /// What is paid.
    pub prices: Prices,
}

impl WalSettings {
    /// The longest that an object is held back to save requests (R12).
    #[must_use]
    pub fn window_max(&self) -> Duration {
        self.fallback_after / 4
    }
}

/// The object path's settings. R12: the window is at most a quarter of the fallback delay.
pub(super) fn read(values: &Values) -> Result<WalSettings, SettingsError> {
    let (url, zone) = (values.text("remote.wal.storage.url"), values.text("broker.rack"));
    let buckets = zones::split(url).map_err(|error| bad("remote.wal.storage.url", url, error.why()))?;
    let settings = WalSettings {
        enabled: values.switch("remote.log.wal.storage.system.enable"),
        url: url.to_owned(),
        write_order: zones::write_order(&buckets, Some(zone).filter(|zone| !zone.is_empty())),
        store_threads: values.len("remote.wal.store.threads"),
        put_hedge_percent: values.size("remote.wal.put.hedge.max.percent"),
        get_hedge_percent: values.size("remote.wal.get.hedge.max.percent"),
        interval: limit(values, "remote.wal.log.manager.combiner.task.interval.ms"),
        upload_bytes: values.len("remote.wal.log.manager.combiner.task.upload.bytes"),
        puts_in_flight: values.len("remote.wal.log.manager.combiner.thread.pool.size"),
        queue_bytes: values.len("remote.wal.log.manager.combiner.queue.size"),
        fallback_after: limit(values, "remote.wal.fallback.after.ms"),
        retention: limit(values, "remote.wal.retention.ms"),
        copies_kept: copies_kept(values)?,
        allow_zonal: values.switch("remote.wal.object.allow.zonal"),
        allow_untiered: values.switch("remote.wal.object.allow.untiered"),
        object_move_after: values.duration("remote.wal.object.move.after.ms"),
        ceiling: ceiling(values),
        prices: prices(values),
    };
    if settings.interval > settings.window_max() {
        let name = "remote.wal.log.manager.combiner.task.interval.ms";
        return Err(bad(name, values.text(name), "must be at most a quarter of remote.wal.fallback.after.ms"));
    }
    if settings.enabled && settings.url.is_empty() {
        return Err(missing("remote.wal.storage.url", "remote.log.wal.storage.system.enable=true needs a bucket"));
    }
    Ok(settings)
}

/// A read replica copies from the bucket, for consumers of its zone.
fn copies_kept(values: &Values) -> Result<Option<Duration>, SettingsError> {
    if !values.switch("remote.wal.read.replica.enable") {
        return Ok(None);
    }
    if !values.switch("remote.log.wal.storage.system.enable") {
        return Err(missing("remote.log.wal.storage.system.enable", "a read replica copies from the bucket"));
    }
    if !values.is_set("broker.rack") {
        return Err(missing("broker.rack", "a read replica serves the consumers of its zone"));
    }
    Ok(Some(limit(values, "remote.wal.read.replica.retention.ms")))
}

/// 0 stands for no ceiling.
fn ceiling(values: &Values) -> CeilingSettings {
    let rate = u32::try_from(values.number("remote.wal.put.rate.max")).expect("the range of this rate fits u32");
    let budget = values.dollars("remote.wal.monthly.budget.usd");
    CeilingSettings { puts_second_max: (rate > 0).then_some(rate), dollars_month_max: (budget > 0.0).then_some(budget) }
}

/// What requests, bytes and their way between zones cost: `remote.wal.price.*`.
#[must_use]
pub fn prices(values: &Values) -> Prices {
    let source = values.text("remote.wal.price.source");
    let is_changed = values.texts().keys().any(|name| name.starts_with("remote.wal.price."));
    let source = match is_changed && !values.is_set("remote.wal.price.source") {
        true => format!("as set here, the others of {source}"),
        false => source.to_owned(),
    };
    Prices {
        source: source.into(),
        puts_1000: values.dollars("remote.wal.price.puts.1000"),
        gets_1000: values.dollars("remote.wal.price.gets.1000"),
        written_gib: values.dollars("remote.wal.price.written.gib"),
        read_gib: values.dollars("remote.wal.price.read.gib"),
        kept_gib_month: values.dollars("remote.wal.price.kept.gib.month"),
        cross_zone_gib: values.dollars("remote.wal.price.cross.zone.gib"),
    }
}

#[cfg(test)]
mod tests {
    use sakia_remote::cost::S3_EXPRESS_ONE_ZONE;

    use super::super::broker::tests::read;
    use super::*;

    #[test]
    fn window_above_a_quarter_of_the_fallback_delay_is_refused() {
        let name = "remote.wal.log.manager.combiner.task.interval.ms";
        assert!(read(&[(name, "251")]).is_err());
        assert!(read(&[(name, "250")]).is_ok());
    }

    #[test]
    fn a_read_replica_needs_a_bucket_and_a_zone() {
        let bucket = [
            ("remote.wal.read.replica.enable", "true"),
            ("remote.log.wal.storage.system.enable", "true"),
            ("remote.wal.storage.url", "s3://bucket/prefix"),
        ];
        assert!(read(&[bucket[0], ("broker.rack", "az3")]).is_err());
        assert!(read(&bucket).is_err());
        let all = [&bucket[..], &[("broker.rack", "az3"), ("remote.wal.read.replica.retention.ms", "5000")]].concat();
        assert_eq!(read(&all).expect("valid").wal.copies_kept, Some(Duration::from_secs(5)));
        assert_eq!(read(&all[1..]).expect("valid").wal.copies_kept, None);
    }

    #[test]
    fn object_path_needs_a_bucket() {
        assert!(read(&[("remote.log.wal.storage.system.enable", "true")]).is_err());
    }

    #[test]
    fn a_broker_writes_to_the_bucket_of_its_rack_and_a_list_that_is_wrong_is_refused() {
        let url = ("remote.wal.storage.url", "az1=s3://one,az2=s3://two");
        let order = |pairs: &[(&str, &str)]| read(pairs).expect("valid").wal.write_order;
        assert_eq!(order(&[url, ("broker.rack", "az2")]), [1, 0]);
        assert_eq!((order(&[url]), order(&[])), (vec![0, 1], vec![0]));
        assert!(read(&[("remote.wal.storage.url", "az1=s3://one,az1=s3://two")]).is_err());
    }

    #[test]
    fn nothing_set_means_no_ceiling_and_the_prices_of_s3_express() {
        let wal = read(&[]).expect("valid").wal;
        assert_eq!((wal.ceiling, wal.prices), (CeilingSettings::default(), S3_EXPRESS_ONE_ZONE));
    }

    #[test]
    fn a_ceiling_and_prices_are_read_and_what_is_no_price_is_refused() {
        let pairs = [
            ("remote.wal.put.rate.max", "20"),
            ("remote.wal.monthly.budget.usd", "99.5"),
            ("remote.wal.price.puts.1000", "0.005"),
        ];
        let wal = read(&pairs).expect("valid").wal;
        assert_eq!(wal.ceiling, CeilingSettings { puts_second_max: Some(20), dollars_month_max: Some(99.5) });
        assert!(wal.prices.source.starts_with("as set here"), "{}", wal.prices.source);
        assert_eq!(wal.prices, Prices { puts_1000: 0.005, source: wal.prices.source.clone(), ..S3_EXPRESS_ONE_ZONE });
        for value in ["-1", "NaN", "inf", "$5", ""] {
            assert!(read(&[("remote.wal.price.read.gib", value)]).is_err(), "{value}");
        }
    }
}
