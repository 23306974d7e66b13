//! Opens object stores from their URLs and the process environment.

use std::io;
use std::time::Duration;

use sakia_remote::limits::ATTEMPT_TIMEOUT;
use sakia_remote::url::{StorageUrl, UrlError, zones};

use super::cloud::CloudSettings;
use super::file::FileSettings;
use super::s3::{S3Credentials, S3Settings};
use super::{ThreadedStore, cloud, file, s3};

/// An open store with the properties derived from its URL.
pub struct Opened {
    /// The client for the bucket.
    pub store: ThreadedStore,
    /// The key prefix from the URL.
    pub prefix: String,
    /// Whether the bucket is confined to one availability zone.
    pub is_zonal: bool,
}

/// A configuration error that prevents a store from being opened.
#[derive(Debug, thiserror::Error)]
pub enum OpenError {
    /// The URL is invalid.
    #[error(transparent)]
    Url(#[from] UrlError),
    /// The buckets have different key prefixes. Keys are built from a single prefix for all buckets.
    #[error("remote.wal.storage.url: all buckets must use the same key prefix")]
    Prefixes,
    /// The directory of a file store, or the credential configuration, is unusable.
    #[error(transparent)]
    Store(#[from] io::Error),
}

/// Opens the store at `url` with `threads` store threads. `variables` contains the process environment.
///
/// No request is sent yet, but the directory of a file store is checked.
///
/// # Errors
/// [`OpenError::Url`] if the URL is invalid, or [`OpenError::Store`] if the store cannot be initialized.
pub fn open(
    url: &str,
    threads: usize,
    attempt_timeout: Duration,
    variables: Vec<(String, String)>,
) -> Result<Opened, OpenError> {
    let url = StorageUrl::parse(url)?;
    let (prefix, is_zonal) = (url.prefix().to_owned(), url.is_zonal());
    let of_cloud = |variables| CloudSettings { threads, attempt_timeout, ..CloudSettings::new(variables) };
    let store = match url {
        StorageUrl::S3(url) => {
            let variable = |name: &str| variables.iter().find(|(set, _)| set == name).map(|(_, value)| value.clone());
            let credentials = S3Credentials::from_environment(variable);
            s3::open(&S3Settings { threads, attempt_timeout, ..S3Settings::new(url, credentials) })
        }
        StorageUrl::Gs(url) => cloud::open_gs(&url, &of_cloud(variables)),
        StorageUrl::Az(url) => cloud::open_az(&url, &of_cloud(variables)),
        StorageUrl::File(url) => file::open(&FileSettings { threads, attempt_timeout, ..FileSettings::new(url) }),
    };
    Ok(Opened { store: store?, prefix, is_zonal })
}

/// Opens all buckets listed in `remote.wal.storage.url`, in index order. The stores share their request counters.
///
/// # Errors
/// [`OpenError::PrefixMismatch`] if the key prefixes differ, or any error of [`open`].
pub fn open_all(urls: &str, threads: usize, variables: &[(String, String)]) -> Result<Vec<Opened>, OpenError> {
    let mut all: Vec<Opened> = Vec::new();
    for bucket in zones::split(urls)? {
        let mut opened = open(bucket.url, threads, ATTEMPT_TIMEOUT, variables.to_vec())?;
        if let Some(first) = all.first() {
            if first.prefix != opened.prefix {
                return Err(OpenError::Prefixes);
            }
            opened.store = opened.store.counting_with(&first.store);
        }
        all.push(opened);
    }
    Ok(all)
}
