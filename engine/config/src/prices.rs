//! Determines the prices of the remote WAL and of tiered storage.
//!
//! A price comes from `*.price.overrides`, or else from the list that `*.price.list` names, which by default is that of
//! the store's type.

use sakia_remote::cost::{PriceItem, PricedStore, Prices, S3_EXPRESS_ONE_ZONE, S3_STANDARD, price_list};
use sakia_remote::url::{StorageUrl, zones};

use crate::BrokerConfig;

/// The values of `remote.wal.price.list` and `remote.log.price.list`.
pub(crate) const PRICE_LISTS: &[&str] = {
    const NAMES: [&str; 5] = price_list::NAMES;
    &["auto", NAMES[0], NAMES[1], NAMES[2], NAMES[3], NAMES[4]]
};

/// The highest price of an item. It is far above any real one, and keeps the counters of cost from saturating.
pub(crate) const DOLLARS_MAX: f64 = 100.0;

impl BrokerConfig {
    /// Returns the prices that the remote WAL has if `buckets` is the value of `remote.wal.storage.url`.
    ///
    /// The bucket to which this broker prefers to write determines the list prices. Without a bucket, they are those of
    /// S3 Express One Zone.
    pub fn wal_prices_for(&self, buckets: &str) -> Prices {
        let buckets = zones::split(buckets).unwrap_or_default();
        let preferred = zones::write_order(&buckets, self.value("broker.rack")).first().copied();
        let url = preferred.map_or("", |index| buckets[usize::from(index)].url);
        self.resolve_prices("remote.wal.price", PricedStore::Wal, list_prices(url).unwrap_or(S3_EXPRESS_ONE_ZONE))
    }

    fn resolve_prices(&self, prefix: &str, store: PricedStore, of_store: Prices) -> Prices {
        let value = |name: &str| self.value(&format!("{prefix}.{name}"));
        let mut prices = value("list").and_then(price_list::named).unwrap_or(of_store);
        let overrides = value("overrides").and_then(|text| parse_overrides(store, text)).unwrap_or_default();
        if !overrides.is_empty() {
            prices.source = format!("configured prices, with defaults from {}", prices.source).into();
        }
        for (item, dollars) in overrides {
            prices.set(item, dollars);
        }
        prices
    }
}

/// Parses a list of `item:dollars` pairs. Returns `None` if `store` has no such item, or an amount is not a price.
pub(crate) fn parse_overrides(store: PricedStore, text: &str) -> Option<Vec<(PriceItem, f64)>> {
    let parse_pair = |pair: &str| {
        let (name, dollars) = pair.split_once(':')?;
        let item = store.items().iter().find(|item| item.name() == name.trim())?;
        let dollars: f64 = dollars.trim().parse().ok()?;
        (0.0..=DOLLARS_MAX).contains(&dollars).then_some((*item, dollars))
    };
    text.split(',').filter(|pair| !pair.trim().is_empty()).map(parse_pair).collect()
}

/// Lists the items of a store for a message or a page.
pub(crate) fn item_names(store: PricedStore) -> String {
    let names: Vec<String> = store.items().iter().map(|item| format!("`{}`", item.name())).collect();
    names.join(", ")
}

/// Returns `None` if the URL is empty or invalid. An invalid URL is reported when the store is opened.
fn list_prices(url: &str) -> Option<Prices> {
    StorageUrl::parse(url).ok().map(|url| price_list::for_url(&url))
}

/// Sets both price lists from the raw values of the config, so the order of the keys does not matter.
pub(crate) fn update(config: &mut BrokerConfig) {
    let url = |key: &str| config.value(key).unwrap_or_default();
    let wal = config.wal_prices_for(url("remote.wal.storage.url"));
    let tiered = list_prices(url("remote.log.storage.url")).unwrap_or(S3_STANDARD);
    config.tiered_storage.prices = config.resolve_prices("remote.log.price", PricedStore::Tiered, tiered);
    config.wal.prices = wal;
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::broker::tests::read;

    const WAL_URL: &str = "remote.wal.storage.url";

    #[test]
    fn each_store_has_the_list_prices_of_its_own_type() {
        let config = read(&[(WAL_URL, "s3://wal/p"), ("remote.log.storage.url", "gs://cold/p")]).unwrap();
        assert_eq!((config.wal.prices, Some(config.tiered_storage.prices)), (S3_STANDARD, price_list::named("gcs")));
    }

    #[test]
    fn bucket_of_the_own_zone_determines_the_prices() {
        let url = (WAL_URL, "az1=s3://wal--use1-az4--x-s3/p,az2=s3://wal/p");
        let prices = |rack| read(&[url, ("broker.rack", rack)]).unwrap().wal.prices;
        assert_eq!([prices("az1"), prices("az2")], [S3_EXPRESS_ONE_ZONE, S3_STANDARD]);
    }

    #[test]
    fn named_list_overrides_the_store_and_a_price_overrides_the_list() {
        let url = (WAL_URL, "s3://wal/p");
        let list = ("remote.wal.price.list", "s3-express");
        assert_eq!(read(&[url, list]).unwrap().wal.prices, S3_EXPRESS_ONE_ZONE);
        let prices = read(&[url, list, ("remote.wal.price.overrides", "read.gib:0")]).unwrap().wal.prices;
        assert!(prices.source.starts_with("configured prices, with defaults from S3 Express"), "{}", prices.source);
        assert_eq!(prices, Prices { read_gib: 0.0, source: prices.source.clone(), ..S3_EXPRESS_ONE_ZONE });
    }

    #[test]
    fn tiered_storage_has_its_own_overrides() {
        let overrides = ("remote.log.price.overrides", "puts.1000:0.5, storage.gib.month : 0.01,");
        let config = read(&[overrides]).unwrap();
        let prices = config.tiered_storage.prices;
        assert_eq!(
            prices,
            Prices { puts_1000: 0.5, storage_gib_month: 0.01, source: prices.source.clone(), ..S3_STANDARD }
        );
        assert_eq!(config.wal.prices, S3_EXPRESS_ONE_ZONE);
    }

    #[test]
    fn invalid_override_is_rejected_with_the_valid_items() {
        let amounts = ["-1", "1e308", "NaN", "inf", "$5", "", "0,5"].map(|dollars| format!("read.gib:{dollars}"));
        for value in amounts.iter().map(String::as_str).chain(["read.gib=1", "put.1000:1", "cross.zone.gib:1"]) {
            let message = read(&[("remote.log.price.overrides", value)]).unwrap_err().to_string();
            assert!(message.ends_with("`read.gib`, `storage.gib.month`"), "{message}");
        }
    }
}
