//! Parses a list of per-zone buckets, such as `az1=s3://wal-az1/prefix,az2=s3://wal-az2/prefix`.
//!
//! A bucket's position in the list, counted from 0, is its index throughout the cluster (R13), so new buckets must be
//! added at the end. A single URL without a zone configures one bucket for all zones. Within a list, a comma in a URL
//! must be encoded as `%2C`.

use super::{UrlError, invalid};
use crate::limits::BUCKETS_MAX;

/// One entry of the bucket list.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub struct ZonedUrl<'a> {
    /// The zone whose brokers prefer this bucket, or `None` if it is the only bucket.
    pub zone: Option<&'a str>,
    /// The unparsed URL, to be passed to [`super::StorageUrl::parse`].
    pub url: &'a str,
}

/// Splits the config value into its buckets, in index order.
///
/// # Errors
/// [`UrlError`] if a list entry has no zone, a zone or a bucket appears twice, or there are too many buckets.
pub fn split(text: &str) -> Result<Vec<ZonedUrl<'_>>, UrlError> {
    if !text.split_once("://").is_some_and(|(before, _)| before.contains('=')) {
        return Ok(vec![ZonedUrl { zone: None, url: text }]);
    }
    let mut buckets: Vec<ZonedUrl<'_>> = Vec::new();
    for entry in text.split(',').map(str::trim) {
        let parts = entry.split_once('=').filter(|(zone, url)| !zone.contains("://") && url.contains("://"));
        let Some((zone, url)) = parts.filter(|(zone, _)| !zone.is_empty()) else {
            return Err(invalid(format!("{entry:?} must be a zone=url pair, as in az1=s3://bucket/prefix")));
        };
        if buckets.iter().any(|bucket| bucket.zone == Some(zone)) {
            return Err(invalid(format!("zone {zone} is specified twice")));
        }
        if let Some(other) = buckets.iter().find(|bucket| bucket.url == url) {
            let other = other.zone.unwrap_or("another zone");
            return Err(invalid(format!(
                "zones {other} and {zone} use the same bucket; to share one bucket, specify a single URL \
                     without a zone"
            )));
        }
        buckets.push(ZonedUrl { zone: Some(zone), url });
    }
    if buckets.len() > BUCKETS_MAX {
        let count = buckets.len();
        return Err(invalid(format!("{count} buckets are configured, but at most {BUCKETS_MAX} are supported")));
    }
    Ok(buckets)
}

/// Returns the bucket indexes in the order in which a broker in `zone` tries them for uploads, starting with its own
/// zone.
pub fn write_order(buckets: &[ZonedUrl<'_>], zone: Option<&str>) -> Vec<u8> {
    let (own, others): (Vec<_>, Vec<_>) = (0..).zip(buckets).partition(|(_, bucket)| bucket.zone == zone);
    own.into_iter().chain(others).map(|(number, _)| number).collect()
}

/// Like [`write_order`], for uploads that acknowledge writes. These start with the next zone and end with the broker's
/// own, so that its disk and its bucket are not lost together (R31).
pub fn sequenced_write_order(buckets: &[ZonedUrl<'_>], zone: Option<&str>) -> Vec<u8> {
    let mut order: Vec<u8> = (0..).take(buckets.len()).collect();
    if let Some(own) = buckets.iter().position(|bucket| bucket.zone == zone) {
        order.rotate_left(own + 1);
    }
    order
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn single_url_is_not_split() {
        for url in ["s3://bucket/a,b?region=x", "file:///mnt/a=b,c", "nonsense"] {
            assert_eq!(split(url), Ok(vec![ZonedUrl { zone: None, url }]));
            assert_eq!(write_order(&split(url).expect("read"), Some("az1")), [0]);
        }
    }

    #[test]
    fn broker_prefers_bucket_of_its_own_zone() {
        let text = "az1=s3://one/p?region=x, az2=s3://two/p,az3=s3://three/p";
        let buckets = split(text).expect("read");
        assert_eq!(buckets[0], ZonedUrl { zone: Some("az1"), url: "s3://one/p?region=x" });
        assert_eq!(write_order(&buckets, Some("az2")), [1, 0, 2]);
        assert_eq!(write_order(&buckets, Some("az9")), [0, 1, 2]);
        assert_eq!(write_order(&buckets, None), [0, 1, 2]);
    }

    #[test]
    fn acknowledging_uploads_prefer_the_next_zone() {
        let buckets = split("az1=s3://one,az2=s3://two,az3=s3://three").expect("read");
        let orders = [Some("az1"), Some("az2"), Some("az3"), None].map(|zone| sequenced_write_order(&buckets, zone));
        assert_eq!(orders, [[1, 2, 0], [2, 0, 1], [0, 1, 2], [0, 1, 2]]);
    }

    #[test]
    fn errors_describe_the_problem() {
        let many: Vec<String> = (0..=BUCKETS_MAX).map(|number| format!("z{number}=s3://bucket{number}")).collect();
        let cases = [
            ("az1=s3://one,s3://two?region=x", "\"s3://two?region=x\" must be"),
            ("az1=s3://one,", "must be"),
            ("=s3://one", "must be"),
            ("az1=s3://one,az1=s3://two", "twice"),
            ("az1=s3://one,az2=s3://one", "the same bucket"),
            (&many.join(","), "at most 16"),
        ];
        for (text, part) in cases {
            let error = split(text).expect_err(text).to_string();
            assert!(error.contains(part), "{text}: {error}");
        }
    }
}
