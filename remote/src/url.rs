//! Parses object store URLs such as `remote.wal.storage.url`.
//!
//! The scheme selects the store: `s3`, `gs`, `az` or `file`. Values may be percent-encoded. Parsing is strict, so that
//! a typo cannot silently select a different bucket. The [`zones`] module parses lists of several buckets.

mod az;
mod encryption;
mod file;
mod gs;
mod s3;
pub mod zones;

pub use az::AzUrl;
pub use encryption::Encryption;
pub use file::FileUrl;
pub use gs::GsUrl;
pub use s3::S3Url;

#[derive(Clone, PartialEq, Eq, Debug)]
pub enum StorageUrl {
    /// Amazon S3 or an S3-compatible service.
    S3(S3Url),
    /// A Google Cloud Storage bucket.
    Gs(GsUrl),
    /// An Azure Blob Storage container.
    Az(AzUrl),
    /// A directory on a volume that all brokers share.
    File(FileUrl),
}

#[derive(Debug, Clone, PartialEq, Eq, thiserror::Error)]
#[error("remote.wal.storage.url: {reason}")]
pub struct UrlError {
    reason: String,
}

impl UrlError {
    /// Returns the error message without the name of the config key.
    pub fn reason(&self) -> &str {
        &self.reason
    }
}

impl StorageUrl {
    /// # Errors
    /// Fails if the scheme is not `s3`, `gs`, `az` or `file`, the URL contains credentials, or its location or a
    /// parameter is invalid for the scheme.
    pub fn parse(text: &str) -> Result<Self, UrlError> {
        let (scheme, rest) = text.split_once("://").unwrap_or((text, ""));
        let (path, query) = text.split_once('?').unwrap_or((text, ""));
        if scheme != "file" && (query.contains('@') || path.split_once('@').is_some_and(|(user, _)| has_password(user)))
        {
            // The URL appears in log messages, and this message must not repeat it.
            return Err(invalid("the URL must not contain credentials; pass them in the environment".to_owned()));
        }
        if scheme != "s3" {
            encryption::reject_parameters(query)?;
        }
        match scheme {
            "s3" => S3Url::parse(rest).map(Self::S3),
            "gs" => GsUrl::parse(rest).map(Self::Gs),
            "az" => AzUrl::parse(rest).map(Self::Az),
            "file" => FileUrl::parse(rest).map(Self::File),
            _ => Err(invalid(format!(
                "{path:?} must begin with s3://, gs://, az:// or file://, as in s3://bucket/prefix?region=eu-west-1"
            ))),
        }
    }

    /// Returns whether the bucket is confined to one availability zone and can be lost with it. This applies to S3
    /// Express and to all file stores.
    pub fn is_zonal(&self) -> bool {
        match self {
            Self::S3(url) => url.is_directory_bucket(),
            Self::Gs(_) | Self::Az(_) => false,
            Self::File(_) => true,
        }
    }

    /// Returns the key prefix without leading or trailing slashes. It may be empty.
    pub fn prefix(&self) -> &str {
        match self {
            Self::S3(url) => &url.prefix,
            Self::Gs(url) => &url.prefix,
            Self::Az(url) => &url.prefix,
            Self::File(_) => "",
        }
    }
}

/// Returns whether the text before an `@` has the form `scheme://user:password`.
fn has_password(text: &str) -> bool {
    text.split_once("://").map_or(text, |(_, rest)| rest).split('/').next().is_some_and(|user| user.contains(':'))
}

fn invalid(reason: String) -> UrlError {
    UrlError { reason }
}

/// Splits the text after the scheme into the bucket, the prefix and the query string.
fn split(rest: &str) -> Result<(String, String, &str), UrlError> {
    let (path, query) = rest.split_once('?').unwrap_or((rest, ""));
    let (bucket, prefix) = path.split_once('/').unwrap_or((path, ""));
    Ok((decode(bucket)?, decode(prefix)?.trim_matches('/').to_owned(), query))
}

/// Validates a bucket, account or container name. `punctuation` lists the characters allowed besides lower-case letters
/// and digits.
fn check_name(component: &str, name: &str, punctuation: &[char]) -> Result<(), UrlError> {
    if !(3..=63).contains(&name.len()) {
        return Err(invalid(format!("{component} name {name:?} must have 3 to 63 characters")));
    }
    let plain = |c: char| c.is_ascii_lowercase() || c.is_ascii_digit();
    if !name.chars().all(|c| plain(c) || punctuation.contains(&c)) || !name.starts_with(plain) || !name.ends_with(plain)
    {
        let punctuation: String = punctuation.iter().map(|character| format!(", '{character}'")).collect();
        return Err(invalid(format!(
            "{component} name {name:?} may contain only lower-case letters, digits{punctuation}, and must begin and end \
                 with a letter or digit"
        )));
    }
    Ok(())
}

fn check_endpoint(endpoint: &str) -> Result<String, UrlError> {
    let host = endpoint.strip_prefix("http://").or_else(|| endpoint.strip_prefix("https://"));
    match host.map(|host| host.trim_end_matches('/')) {
        Some(host) if !host.is_empty() && !host.contains(['/', ' ', '?', '#']) => {
            Ok(endpoint.trim_end_matches('/').to_owned())
        }
        _ => Err(invalid(format!("endpoint {endpoint:?} must be http://host:port or https://host:port"))),
    }
}

/// The decoded query parameters, each of which appears at most once.
struct Parameters(Vec<(&'static str, String)>);

impl Parameters {
    fn read(query: &str, known: &[&'static str]) -> Result<Self, UrlError> {
        let mut read = Self(Vec::new());
        for pair in query.split('&').filter(|pair| !pair.is_empty()) {
            let (name, value) = pair.split_once('=').ok_or_else(|| invalid(format!("{pair:?} has no value")))?;
            let Some(known) = known.iter().find(|known| **known == name) else {
                let known = known.join(", ");
                return Err(invalid(format!("unknown parameter {name:?}; supported parameters are {known}")));
            };
            if read.0.iter().any(|(earlier, _)| earlier == known) {
                return Err(invalid(format!("{name} is specified twice")));
            }
            if value.is_empty() {
                return Err(invalid(format!("{name} is empty")));
            }
            read.0.push((known, decode(value)?));
        }
        Ok(read)
    }

    fn value(&self, name: &str) -> Option<&str> {
        self.0.iter().find(|(known, _)| *known == name).map(|(_, value)| value.as_str())
    }

    fn boolean(&self, name: &str) -> Result<Option<bool>, UrlError> {
        let to_error = |value| invalid(format!("{name} is {value:?}, must be true or false"));
        self.value(name).map(|value| value.parse().map_err(|_| to_error(value))).transpose()
    }
}

fn decode(text: &str) -> Result<String, UrlError> {
    let bytes =
        percent_decode(text).ok_or_else(|| invalid(format!("{text:?} has a '%' without two hexadecimal digits")))?;
    String::from_utf8(bytes).map_err(|_| invalid(format!("{text:?} is not UTF-8")))
}

/// Replaces each `%XX` with its byte. Returns `None` if a `%` is not followed by two hexadecimal digits.
pub fn percent_decode(text: &str) -> Option<Vec<u8>> {
    let mut bytes = Vec::with_capacity(text.len());
    let mut rest = text.bytes();
    while let Some(byte) = rest.next() {
        if byte != b'%' {
            bytes.push(byte);
            continue;
        }
        let mut digit = || u8::try_from(char::from(rest.next()?).to_digit(16)?).ok();
        bytes.push(digit()? * 16 + digit()?);
    }
    Some(bytes)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn credentials_are_rejected_without_being_repeated() {
        for url in ["s3://key:se/cret@bucket/p", "s3://bucket/p?endpoint=http://key:secret@host", "x://key:secret@b"] {
            let error = StorageUrl::parse(url).unwrap_err().to_string();
            assert!(error.contains("credentials") && !error.contains("cret"), "{error}");
        }
        assert!(StorageUrl::parse("s3://bucket/team@example/a:b").is_ok());
    }
}
