//! Parses the parameters of an S3 URL that request server-side encryption. Their values are those of the AWS CLI.
//!
//! | parameter | meaning |
//! | --- | --- |
//! | `sse` | `AES256` for SSE-S3, or `aws:kms` for SSE-KMS. Without it, the bucket's default applies. |
//! | `sse-kms-key-id` | The ID, alias or ARN of the KMS key. The default is the key that AWS manages. |
//! | `sse-bucket-key-enabled` | Whether S3 uses a bucket key, which avoids one KMS request for each object. |

use super::{Parameters, UrlError, invalid};

pub(super) const SSE: &str = "sse";
pub(super) const KEY_ID: &str = "sse-kms-key-id";
pub(super) const BUCKET_KEY: &str = "sse-bucket-key-enabled";

/// The server-side encryption that each write requests.
#[derive(Clone, PartialEq, Eq, Debug)]
pub enum Encryption {
    /// SSE-S3, with keys that the store manages.
    S3,
    /// SSE-KMS.
    Kms {
        /// The KMS key, or `None` for the key that AWS manages.
        key_id: Option<String>,
        /// Whether to use a bucket key, or `None` for the bucket's default.
        bucket_key: Option<bool>,
    },
}

impl Encryption {
    /// Returns the value of the `x-amz-server-side-encryption` header.
    pub fn algorithm(&self) -> &'static str {
        match self {
            Self::S3 => "AES256",
            Self::Kms { .. } => "aws:kms",
        }
    }

    pub(super) fn parse(parameters: &Parameters) -> Result<Option<Self>, UrlError> {
        let key_id = parameters.value(KEY_ID);
        let bucket_key = parameters.boolean(BUCKET_KEY)?;
        if key_id.is_some_and(|id| !id.chars().all(|c| c.is_ascii_alphanumeric() || ":/_-.".contains(c))) {
            return Err(invalid(format!("{KEY_ID} must be the ID, alias or ARN of a KMS key")));
        }
        match parameters.value(SSE) {
            Some("aws:kms") => Ok(Some(Self::Kms { key_id: key_id.map(str::to_owned), bucket_key })),
            Some("AES256") | None if key_id.is_some() || bucket_key.is_some() => {
                Err(invalid(format!("{KEY_ID} and {BUCKET_KEY} require {SSE}=aws:kms")))
            }
            Some("AES256") => Ok(Some(Self::S3)),
            None => Ok(None),
            Some(value) => Err(invalid(format!("{SSE} is {value:?}, must be AES256 or aws:kms"))),
        }
    }
}

/// Rejects the encryption parameters in the query string of a store other than S3.
pub(super) fn reject_parameters(query: &str) -> Result<(), UrlError> {
    let mut names = query.split('&').filter_map(|pair| pair.split('=').next());
    match names.find(|name| [SSE, KEY_ID, BUCKET_KEY].contains(name)) {
        Some(name) => Err(invalid(format!(
            "{name} applies only to s3:// URLs; configure encryption on the bucket, storage account or volume instead"
        ))),
        None => Ok(()),
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::url::StorageUrl;

    #[test]
    fn parameters_are_parsed() {
        let key = "arn:aws:kms:eu-west-1:111122223333:key/1234abcd";
        for (query, expected) in [
            ("region=a".to_owned(), None),
            ("sse=AES256".to_owned(), Some(Encryption::S3)),
            ("sse=aws%3Akms".to_owned(), Some(Encryption::Kms { key_id: None, bucket_key: None })),
            (
                format!("sse=aws:kms&sse-kms-key-id={key}&sse-bucket-key-enabled=true"),
                Some(Encryption::Kms { key_id: Some(key.to_owned()), bucket_key: Some(true) }),
            ),
        ] {
            let Ok(StorageUrl::S3(url)) = StorageUrl::parse(&format!("s3://bucket?{query}")) else { panic!("{query}") };
            assert_eq!(url.encryption, expected);
        }
    }

    #[test]
    fn setting_that_cannot_apply_is_rejected() {
        for (url, expected) in [
            ("s3://bucket?sse=kms", "AES256 or aws:kms"),
            ("s3://bucket?sse-kms-key-id=k", "require sse=aws:kms"),
            ("s3://bucket?sse=AES256&sse-bucket-key-enabled=true", "require sse=aws:kms"),
            ("s3://bucket?sse=aws:kms&sse-kms-key-id=a%0Ab", "ARN"),
            ("gs://bucket?sse=AES256", "only to s3://"),
            ("az://account/container?sse-kms-key-id=k", "only to s3://"),
            ("file:///dir?sse=AES256", "only to s3://"),
        ] {
            let error = StorageUrl::parse(url).expect_err(url).to_string();
            assert!(error.contains(expected), "{url}: {error}");
        }
    }
}
