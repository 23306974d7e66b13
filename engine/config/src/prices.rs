//! Determines the prices of the remote WAL and of tiered storage.
//!
//! A price is the first of: its own key, the list that `*.price.list` names, and the list prices of the store's type.

use sakia_remote::cost::{PricedStore, Prices, S3_EXPRESS_ONE_ZONE, S3_STANDARD, price_list};
use sakia_remote::url::{StorageUrl, zones};

use crate::BrokerConfig;

/// The values of `remote.wal.price.list` and `remote.log.price.list`.
pub(crate) const PRICE_LISTS: &[&str] = {
    const NAMES: [&str; 5] = price_list::NAMES;
    &["auto", NAMES[0], NAMES[1], NAMES[2], NAMES[3], NAMES[4]]
};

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
        let value = |name: &str| self.value(&format!("{prefix}.{name}")).filter(|value| !value.is_empty());
        let mut prices = value("list").and_then(price_list::named).unwrap_or(of_store);
        let mut is_changed = false;
        for &item in store.items() {
            if let Some(dollars) = value(item.name()).and_then(|text| text.parse().ok()) {
                prices.set(item, dollars);
                is_changed = true;
            }
        }
        if let Some(source) = value("source") {
            prices.source = source.to_owned().into();
        } else if is_changed {
            prices.source = format!("configured prices, with defaults from {}", prices.source).into();
        }
        prices
    }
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
        let prices = read(&[url, list, ("remote.wal.price.read.gib", "0")]).unwrap().wal.prices;
        assert!(prices.source.starts_with("configured prices, with defaults from S3 Express"), "{}", prices.source);
        assert_eq!(prices, Prices { read_gib: 0.0, source: prices.source.clone(), ..S3_EXPRESS_ONE_ZONE });
    }
}
