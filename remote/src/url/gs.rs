//! Parses URLs of the form `gs://bucket/prefix?endpoint=http://127.0.0.1:4443`.
//!
//! The optional `endpoint` supports emulators and private gateways.

use super::{Parameters, UrlError, check_endpoint, check_name, split};

/// The location of a Google Cloud Storage bucket.
#[derive(Clone, PartialEq, Eq, Debug)]
pub struct GsUrl {
    pub bucket: String,
    /// The key prefix without leading or trailing slashes. It may be empty.
    pub prefix: String,
    /// The base URL of the service, or `None` for Google's public endpoint.
    pub endpoint: Option<String>,
}

impl GsUrl {
    /// Parses the text after `gs://`.
    pub(super) fn parse(rest: &str) -> Result<Self, UrlError> {
        let (bucket, prefix, query) = split(rest)?;
        check_name("bucket", &bucket, &['-', '_', '.'])?;
        let parameters = Parameters::read(query, &["endpoint"])?;
        let endpoint = parameters.value("endpoint").map(check_endpoint).transpose()?;
        Ok(Self { bucket, prefix, endpoint })
    }

    /// Returns the base URL to which requests are sent.
    pub fn service(&self) -> &str {
        self.endpoint.as_deref().unwrap_or("https://storage.googleapis.com")
    }
}

#[cfg(test)]
mod tests {
    use crate::url::StorageUrl;

    #[test]
    fn parses_url_with_and_without_endpoint() {
        for (text, bucket, prefix, service) in [
            ("gs://my_bucket", "my_bucket", "", "https://storage.googleapis.com"),
            ("gs://b.example.org/some/prefix?endpoint=http://h:1", "b.example.org", "some/prefix", "http://h:1"),
        ] {
            let read = StorageUrl::parse(text);
            let Ok(StorageUrl::Gs(url)) = &read else { panic!("{text}: {read:?}") };
            assert_eq!((url.bucket.as_str(), url.prefix.as_str(), url.service()), (bucket, prefix, service));
        }
    }

    #[test]
    fn errors_describe_the_problem() {
        for (text, part) in [("gs://B", "3 to 63"), ("gs://bucket?region=x", "region"), ("gs://Bucket", "lower-case")] {
            let error = StorageUrl::parse(text).expect_err(text).to_string();
            assert!(error.contains(part), "{text}: {error}");
        }
    }
}
