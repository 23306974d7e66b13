//! The list prices of the supported object stores, and the choice among them by the URL of a store.
//!
//! Each list is that of one region and records its source and date. docs/COST.md has the same table.

use std::borrow::Cow;

use super::Prices;
use crate::url::StorageUrl;

pub const S3_EXPRESS_ONE_ZONE: Prices = Prices {
    list: "s3-express",
    source: Cow::Borrowed("S3 Express One Zone us-east-1, aws.amazon.com/s3/pricing, 2025-04"),
    puts_1000: 0.00113,
    gets_1000: 0.00003,
    written_gib: 0.0032,
    read_gib: 0.0006,
    storage_gib_month: 0.11,
    cross_zone_gib: 0.02,
};

pub const S3_STANDARD: Prices = Prices {
    list: "s3",
    source: Cow::Borrowed("S3 Standard us-east-1, aws.amazon.com/s3/pricing, 2025-04"),
    puts_1000: 0.005,
    gets_1000: 0.0004,
    written_gib: 0.0,
    read_gib: 0.0,
    storage_gib_month: 0.023,
    cross_zone_gib: 0.02,
};

/// Google charges only the sender for cross-zone traffic.
const GCS_STANDARD: Prices = Prices {
    list: "gcs",
    source: Cow::Borrowed("Google Cloud Storage Standard us-east1, cloud.google.com/storage/pricing, 2026"),
    puts_1000: 0.005,
    gets_1000: 0.0004,
    written_gib: 0.0,
    read_gib: 0.0,
    storage_gib_month: 0.02,
    cross_zone_gib: 0.01,
};

/// Azure stopped charging for cross-zone traffic in May 2024. The prices were not checked against Azure's price list,
/// and that of reads is only a sample from its documentation.
const AZURE_HOT: Prices = Prices {
    list: "azure",
    source: Cow::Borrowed("Azure Blob Storage Hot LRS East US 2, unverified estimates, 2026-10"),
    puts_1000: 0.005,
    gets_1000: 0.00044,
    written_gib: 0.0,
    read_gib: 0.0,
    storage_gib_month: 0.0184,
    cross_zone_gib: 0.0,
};

/// A volume is paid for by capacity, at a price that its path does not reveal.
const UNPRICED: Prices = Prices {
    list: "none",
    source: Cow::Borrowed("no list prices for the store; cross-zone traffic as on AWS us-east-1, 2025-04"),
    puts_1000: 0.0,
    gets_1000: 0.0,
    written_gib: 0.0,
    read_gib: 0.0,
    storage_gib_month: 0.0,
    cross_zone_gib: 0.02,
};

/// The names that [`named`] accepts.
pub const NAMES: [&str; 5] = ["s3-express", "s3", "gcs", "azure", "none"];

/// Returns the price list with one of the [`NAMES`].
pub fn named(name: &str) -> Option<Prices> {
    let lists = [S3_EXPRESS_ONE_ZONE, S3_STANDARD, GCS_STANDARD, AZURE_HOT, UNPRICED];
    lists.into_iter().find(|prices| prices.list == name)
}

/// Returns the list prices of the store at `url`.
///
/// An S3-compatible service other than those of AWS and Google gets the prices of S3 Standard, and the source says that
/// this is an assumption.
pub fn for_url(url: &StorageUrl) -> Prices {
    match url {
        StorageUrl::S3(url) if url.is_directory_bucket() => S3_EXPRESS_ONE_ZONE,
        StorageUrl::S3(url) => match url.endpoint.as_deref() {
            None => S3_STANDARD,
            Some(endpoint) if is_in_domain(endpoint, "amazonaws.com") => S3_STANDARD,
            Some(endpoint) if is_in_domain(endpoint, "googleapis.com") => GCS_STANDARD,
            Some(_) => {
                let source = format!("assumed for an unknown S3-compatible store: {}", S3_STANDARD.source);
                Prices { source: source.into(), ..S3_STANDARD }
            }
        },
        StorageUrl::Gs(_) => GCS_STANDARD,
        StorageUrl::Az(_) => AZURE_HOT,
        StorageUrl::File(_) => UNPRICED,
    }
}

/// `endpoint` has the form `scheme://host[:port]`.
fn is_in_domain(endpoint: &str, domain: &str) -> bool {
    let host = endpoint.rsplit('/').next().and_then(|address| address.split(':').next()).unwrap_or_default();
    host.to_ascii_lowercase().strip_suffix(domain).is_some_and(|subdomain| subdomain.ends_with('.'))
}

#[cfg(test)]
mod tests {
    use super::*;

    fn prices(url: &str) -> Prices {
        for_url(&StorageUrl::parse(url).unwrap())
    }

    #[test]
    fn prices_follow_the_type_of_the_store() {
        for (url, name) in [
            ("s3://wal--use1-az4--x-s3/p", "s3-express"),
            ("s3://wal/p?region=eu-west-1", "s3"),
            ("s3://wal/p?endpoint=https://bucket.vpce-1.s3.eu-west-1.vpce.amazonaws.com:443", "s3"),
            ("s3://wal/p?endpoint=https://storage.googleapis.com", "gcs"),
            ("gs://wal/p", "gcs"),
            ("az://account/wal/p", "azure"),
            ("file:///mnt/wal", "none"),
        ] {
            assert_eq!(Some(prices(url)), named(name), "{url}");
        }
    }

    #[test]
    fn prices_of_an_unknown_endpoint_are_marked_as_an_assumption() {
        for endpoint in ["http://minio:9000", "https://notamazonaws.com", "https://amazonaws.com.example.org"] {
            let prices = prices(&format!("s3://wal/p?endpoint={endpoint}"));
            assert!(prices.source.starts_with("assumed"), "{endpoint}");
            assert_eq!(Prices { source: S3_STANDARD.source, ..prices }, S3_STANDARD);
        }
    }
}
