//! Parses URLs of the form `s3://bucket/prefix?endpoint=http://127.0.0.1:9000&region=us-east-1`.
//!
//! | parameter | default | meaning |
//! | --- | --- | --- |
//! | `endpoint` | that of the AWS configuration, or of the region | The base URL of the service. |
//! | `region` | that of the AWS configuration | The region of the bucket. |
//! | `path-style` | `true` only with an endpoint | Whether the bucket is in the path instead of the host name. |
//! | `checksum` | `none` | `crc32c` makes the store verify each upload. |
//! | `sign-payload` | `false` | Whether the request signature covers the body. |
//!
//! Objects contain their own checksums, so the last two options are only needed for stores that require them. The
//! parameters of server-side encryption are in `encryption`.

use super::encryption::{BUCKET_KEY, Encryption, KEY_ID, SSE};
use super::{Parameters, UrlError, check_endpoint, check_name, invalid, split};

/// The location of a bucket in Amazon S3 or an S3-compatible service.
#[derive(Clone, PartialEq, Eq, Debug)]
pub struct S3Url {
    pub bucket: String,
    /// The key prefix without leading or trailing slashes. It may be empty.
    pub prefix: String,
    /// The base URL of the service. This and the next two fields are `None` if the URL leaves them to the client.
    pub endpoint: Option<String>,
    pub region: Option<String>,
    /// Whether requests go to `host/bucket/key` instead of `bucket.host/key`.
    pub is_path_style: Option<bool>,
    /// Whether each PUT includes a CRC-32C of its body.
    pub sends_checksum: bool,
    /// Whether the request signature covers the body.
    pub signs_payload: bool,
    /// The server-side encryption of each PUT, or `None` for the bucket's default.
    pub encryption: Option<Encryption>,
}

impl S3Url {
    /// Returns whether the bucket name denotes an S3 Express One Zone directory bucket.
    pub fn is_directory_bucket(&self) -> bool {
        self.bucket.ends_with("--x-s3")
    }

    /// Parses the text after `s3://`.
    pub(super) fn parse(rest: &str) -> Result<Self, UrlError> {
        let (bucket, prefix, query) = split(rest)?;
        check_name("bucket", &bucket, &['-', '.'])?;
        let known = ["endpoint", "region", "path-style", "checksum", "sign-payload", SSE, KEY_ID, BUCKET_KEY];
        let parameters = Parameters::read(query, &known)?;
        let endpoint = parameters.value("endpoint").map(check_endpoint).transpose()?;
        let is_path_style = parameters.boolean("path-style")?;
        let sends_checksum = match parameters.value("checksum") {
            None | Some("none") => false,
            Some("crc32c") => true,
            Some(value) => return Err(invalid(format!("checksum is {value:?}, must be none or crc32c"))),
        };
        let signs_payload = parameters.boolean("sign-payload")?.unwrap_or(false);
        let encryption = Encryption::parse(&parameters)?;
        check_directory(&bucket, encryption.as_ref())?;
        let region = parameters.value("region").map(ToOwned::to_owned);
        Ok(Self { bucket, prefix, endpoint, region, is_path_style, sends_checksum, signs_payload, encryption })
    }
}

/// Checks that the name of an S3 Express bucket includes its zone, from which the endpoint is derived, and that such a
/// bucket can accept PUTs with `encryption`.
fn check_directory(bucket: &str, encryption: Option<&Encryption>) -> Result<(), UrlError> {
    let Some(named) = bucket.strip_suffix("--x-s3") else { return Ok(()) };
    if let Some(Encryption::Kms { key_id, bucket_key }) = encryption {
        if *bucket_key == Some(false) {
            return Err(invalid(format!("S3 Express always uses a bucket key; remove {BUCKET_KEY}")));
        }
        if key_id.as_ref().is_some_and(|id| id.contains("alias/")) {
            return Err(invalid(format!("S3 Express accepts no alias; set {KEY_ID} to the ARN of the bucket's key")));
        }
    }
    match named.rsplit_once("--") {
        Some((name, zone)) if !name.is_empty() && !zone.is_empty() => Ok(()),
        _ => Err(invalid(format!("S3 Express bucket {bucket} must include its zone, as in name--use1-az4--x-s3"))),
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::url::StorageUrl;

    fn parse(text: &str) -> Result<S3Url, UrlError> {
        StorageUrl::parse(text).map(|url| match url {
            StorageUrl::S3(url) => url,
            other => panic!("{text}: {other:?}"),
        })
    }

    #[test]
    fn parses_url_with_all_parameters() {
        let text = "s3://sakia-wal/some/prefix/?endpoint=http://127.0.0.1:9000&region=eu-west-1&path-style=true\
                    &checksum=crc32c&sign-payload=true";
        let url = parse(text).expect("valid");
        assert_eq!((url.bucket.as_str(), url.prefix.as_str()), ("sakia-wal", "some/prefix"));
        assert_eq!(url.endpoint.as_deref(), Some("http://127.0.0.1:9000"));
        assert_eq!((url.region.as_deref(), url.is_path_style), (Some("eu-west-1"), Some(true)));
        assert!(url.sends_checksum && url.signs_payload);
    }

    #[test]
    fn url_without_parameters_leaves_the_location_open() {
        let url = parse("s3://my-bucket").expect("valid");
        assert_eq!((url.endpoint, url.region, url.is_path_style, url.prefix.as_str()), (None, None, None, ""));
        let encoded = parse("s3://my-bucket?endpoint=http%3A%2F%2Fh%3A1").expect("valid");
        assert_eq!(encoded.endpoint.as_deref(), Some("http://h:1"));
    }

    #[test]
    fn errors_describe_the_problem() {
        let cases = [
            ("https://bucket", "s3://"),
            ("s3://ab", "3 to 63"),
            ("s3://My_Bucket", "lower-case"),
            ("s3://name--x-s3", "must include its zone"),
            ("s3://name--use1-az4--x-s3?sse=aws:kms&sse-bucket-key-enabled=false", "always uses a bucket key"),
            ("s3://name--use1-az4--x-s3?sse=aws:kms&sse-kms-key-id=alias/wal", "accepts no alias"),
            ("s3://bucket?regoin=x", "regoin"),
            ("s3://bucket?region", "no value"),
            ("s3://bucket?region=", "empty"),
            ("s3://bucket?region=a&region=b", "twice"),
            ("s3://bucket?endpoint=localhost:9000", "http://host:port"),
            ("s3://bucket?endpoint=http://", "http://host:port"),
            ("s3://bucket?path-style=yes", "true or false"),
            ("s3://bucket?checksum=md5", "none or crc32c"),
            ("s3://bucket/%zz", "hexadecimal"),
        ];
        for (text, part) in cases {
            let error = parse(text).expect_err(text).to_string();
            assert!(error.contains(part), "{text}: {error}");
            assert!(error.starts_with("remote.wal.storage.url: "), "{error}");
        }
    }
}
