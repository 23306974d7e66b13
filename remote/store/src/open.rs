//! Opens object stores from their URLs and the process environment.

use std::io;
use std::time::Duration;

use sakia_remote::url::{StorageUrl, UrlError, zones};

use super::cloud::CloudConfig;
use super::file::FileStoreConfig;
use super::s3::{S3Config, S3Credentials};
use super::{ThreadedStore, cloud, file, s3};

/// An open store with the properties derived from its URL.
pub struct OpenedStore {
    pub store: ThreadedStore,
    /// The URL as it was given, for messages.
    pub url: String,
    /// The key prefix from the URL.
    pub prefix: String,
    /// Whether the bucket is confined to one availability zone.
    pub is_zonal: bool,
}

/// A configuration error that prevents a store from being opened.
#[derive(Debug, thiserror::Error)]
pub enum OpenError {
    #[error(transparent)]
    Url(#[from] UrlError),
    /// The buckets have different key prefixes. Keys are built from a single prefix for all buckets.
    #[error("remote.wal.storage.url: all buckets must use the same key prefix")]
    PrefixMismatch,
    /// The variable with this name requests encryption from other S3 clients, and would have no effect.
    #[error(
        "{0} is not supported; unset it, and request encryption with `sse=AES256`, or `sse=aws:kms` and \
         `sse-kms-key-id`, in the URL"
    )]
    EncryptionVariable(String),
    /// The directory of a file store, or the configuration of the provider's client, is unusable.
    #[error(transparent)]
    Store(#[from] io::Error),
}

/// Opens the store at `url` with `threads` store threads whose names start with `thread_name`. `variables` contains the
/// process environment.
///
/// No request is sent to the store yet, but the directory of a file store is checked.
///
/// # Errors
/// [`OpenError::Url`] if the URL is invalid, [`OpenError::EncryptionVariable`] if a variable requests encryption from
/// an S3 store, or [`OpenError::Store`] if the store cannot be initialized.
pub fn open(
    url: &str,
    thread_name: String,
    threads: usize,
    attempt_timeout: Duration,
    variables: Vec<(String, String)>,
) -> Result<OpenedStore, OpenError> {
    let text = url.to_owned();
    let url = StorageUrl::parse(url)?;
    let prefix = url.prefix().to_owned();
    let is_zonal = url.is_zonal();
    let cloud_config =
        |thread_name, variables| CloudConfig { threads, thread_name, attempt_timeout, ..CloudConfig::new(variables) };
    let store = match url {
        StorageUrl::S3(url) => {
            if let Some((name, _)) = variables.iter().find(|(name, value)| requests_encryption(name, value)) {
                return Err(OpenError::EncryptionVariable(name.clone()));
            }
            let variable = |name: &str| variables.iter().find(|(set, _)| set == name).map(|(_, value)| value.clone());
            let credentials = S3Credentials::from_environment(variable);
            s3::open(&S3Config { threads, thread_name, attempt_timeout, ..S3Config::new(url, credentials) })
        }
        StorageUrl::Gs(url) => cloud::open_gs(&url, &cloud_config(thread_name, variables)),
        StorageUrl::Az(url) => cloud::open_az(&url, &cloud_config(thread_name, variables)),
        StorageUrl::File(url) => {
            file::open(&FileStoreConfig { threads, thread_name, attempt_timeout, ..FileStoreConfig::new(url) })
        }
    };
    Ok(OpenedStore { store: store?, url: text, prefix, is_zonal })
}

/// Returns whether a variable is one like `AWS_SERVER_SIDE_ENCRYPTION` or `AWS_SSE_KMS_KEY_ID`, and is turned on.
fn requests_encryption(name: &str, value: &str) -> bool {
    let Some(setting) = name.strip_prefix("AWS_S3_").or_else(|| name.strip_prefix("AWS_")) else { return false };
    let is_off = ["", "0", "no", "false", "none", "off", "disabled"].iter().any(|off| value.eq_ignore_ascii_case(off));
    !is_off && ["SSE", "SERVER_SIDE_ENCRYPTION", "ENCRYPTION"].iter().any(|prefix| setting.starts_with(prefix))
}

/// Opens all buckets listed in `remote.wal.storage.url`, in index order. The stores share their request counters.
///
/// # Errors
/// [`OpenError::PrefixMismatch`] if the key prefixes differ, or any error of [`open`].
pub fn open_all(
    urls: &str,
    threads: usize,
    attempt_timeout: Duration,
    variables: &[(String, String)],
) -> Result<Vec<OpenedStore>, OpenError> {
    let mut all: Vec<OpenedStore> = Vec::new();
    for bucket in zones::split(urls)? {
        let mut opened =
            open(bucket.url, format!("store-wal{}", all.len()), threads, attempt_timeout, variables.to_vec())?;
        if let Some(first) = all.first() {
            if first.prefix != opened.prefix {
                return Err(OpenError::PrefixMismatch);
            }
            opened.store = opened.store.share_metrics_with(&first.store);
        }
        all.push(opened);
    }
    Ok(all)
}
