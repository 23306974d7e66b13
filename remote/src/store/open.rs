//! Any bucket by its address, for programs: from `remote.wal.storage.url` and the environment to a store, or to those of all zones.

use std::io;
use std::time::Duration;

use super::ThreadedStore;
use super::cloud::{self, CloudSettings};
use super::file::{self, FileSettings};
use super::s3::{self, S3Credentials, S3Settings};
use crate::limits::ATTEMPT_TIMEOUT;
use crate::url::{StorageUrl, UrlError, zones};

/// A store, and where its objects lie.
pub struct Opened {
    /// The store.
    pub store: ThreadedStore,
    /// What all names in it begin with.
    pub prefix: String,
    /// All of it lies in one zone.
    pub is_zonal: bool,
}

/// Why there is no store: something to be set right by whoever starts the program.
#[derive(Debug, thiserror::Error)]
pub enum OpenError {
    /// The address is not understood.
    #[error(transparent)]
    Url(#[from] UrlError),
    /// Names are made from one prefix, whatever bucket they are in.
    #[error("remote.wal.storage.url: names must begin with the same prefix in all buckets")]
    Prefixes,
    /// A folder cannot be used, or credentials that the environment names.
    #[error(transparent)]
    Store(#[from] io::Error),
}

/// Opens a bucket with so many threads, and so much time for a request with its whole body; `variables` are those of the environment.
/// Nothing is sent yet; of a folder it is seen whether it can be used.
///
/// # Errors
/// See [`OpenError`].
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

/// Opens each bucket that `remote.wal.storage.url` names, in the order of their numbers. Their requests are counted together.
///
/// # Errors
/// See [`OpenError`].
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
