//! An object store that keeps objects as files on a shared or multi-attach volume.
//!
//! Each blocking file system call runs on its own thread, and the caller stops waiting for it after the attempt
//! timeout.
//!
//! The file system enforces create-only writes atomically for all machines that mount the volume. Readers see either a
//! whole object or none, and a successful PUT survives a power loss of the writing machine. A PUT costs one file write
//! and sync, one `link` call and one directory sync.

mod failure;
mod volume;
mod walk;

use std::io;
use std::ops::Range;
use std::path::PathBuf;
use std::sync::Arc;
use std::time::Duration;

use bytes::Bytes;
use sakia_remote::cost::{StatusClass, StoreMetrics, Verb};
use sakia_remote::key::ObjectKey;
use sakia_remote::limits::{ATTEMPT_TIMEOUT, CONCURRENT_FILE_CALLS_MAX};
use sakia_remote::request::{Listing, Put, StoreError};
use sakia_remote::url::FileUrl;
use tokio::sync::Semaphore;
use tokio::time::{Instant, timeout_at};
use usize_cast::FromUsize;

use self::volume::Volume;
use super::threads::{Client, ThreadedStore};

#[derive(Clone, Debug)]
pub struct FileStoreConfig {
    /// The root directory. All brokers must use the same directory on the same volume.
    pub dir: PathBuf,
    /// The number of store threads (`remote.wal.store.threads`), at least 1.
    pub threads: usize,
    /// The prefix of the names of the store threads.
    pub thread_name: String,
    /// The timeout for one attempt. If the volume hangs for longer, the outcome is reported as unknown.
    pub attempt_timeout: Duration,
}

impl FileStoreConfig {
    /// Returns the defaults: one thread and a 4 s attempt timeout.
    pub fn new(url: FileUrl) -> Self {
        Self { dir: url.dir, threads: 1, thread_name: "store".to_owned(), attempt_timeout: ATTEMPT_TIMEOUT }
    }
}

/// Checks the root directory and starts the store threads.
///
/// # Errors
/// If the root does not exist, is not a directory or is not writable. The message includes advice for the operator.
pub fn open(config: &FileStoreConfig) -> io::Result<ThreadedStore> {
    let volume = Arc::new(Volume::open(&config.dir)?);
    ThreadedStore::start(&config.thread_name, config.threads, |metrics| {
        Ok(FileClient {
            volume: Arc::clone(&volume),
            calls: Arc::new(Semaphore::new(CONCURRENT_FILE_CALLS_MAX)),
            attempt_timeout: config.attempt_timeout,
            metrics,
        })
    })
}

/// The client of one store thread. All clients share the [`Volume`].
#[derive(Clone)]
struct FileClient {
    volume: Arc<Volume>,
    calls: Arc<Semaphore>,
    attempt_timeout: Duration,
    metrics: StoreMetrics,
}

impl FileClient {
    /// Runs one blocking call. A call that times out keeps running and holds its permit until it returns.
    async fn attempt<T: Send + 'static>(
        &self,
        verb: Verb,
        call: impl FnOnce(&Volume) -> Result<T, StoreError> + Send + 'static,
    ) -> Result<T, StoreError> {
        let deadline = Instant::now() + self.attempt_timeout;
        let Ok(permit) = timeout_at(deadline, Arc::clone(&self.calls).acquire_owned()).await else {
            // The call never started, so it is not counted as an attempt.
            let dir = self.volume.dir().display();
            let reason = format!(
                "{CONCURRENT_FILE_CALLS_MAX} file system calls are blocked on {dir}; check that the volume is responsive"
            );
            return Err(StoreError::Transient { reason });
        };
        let permit = permit.expect("the semaphore is never closed");
        let volume = Arc::clone(&self.volume);
        let call = tokio::task::spawn_blocking(move || {
            let outcome = call(&volume);
            drop(permit);
            outcome
        });
        let Ok(outcome) = timeout_at(deadline, call).await else {
            self.metrics.record_attempt(verb, StatusClass::NoResponse);
            return Err(StoreError::timeout(self.attempt_timeout));
        };
        let outcome = outcome.unwrap_or_else(|panic| std::panic::resume_unwind(panic.into_panic()));
        self.metrics.record_attempt(verb, StatusClass::of_outcome(&outcome));
        outcome
    }
}

impl Client for FileClient {
    fn with_metrics(&self, metrics: StoreMetrics) -> Self {
        Self { metrics, ..self.clone() }
    }

    async fn put(&self, put: Put) -> Result<(), StoreError> {
        self.metrics.record_sent(put.length());
        self.attempt(Verb::Put, move |volume| volume.put(&put)).await
    }

    async fn get(&self, key: ObjectKey, range: Range<u64>) -> Result<Bytes, StoreError> {
        let bytes = self.attempt(Verb::Get, move |volume| volume.get(&key, range)).await?;
        self.metrics.record_received(u64::from_usize(bytes.len()));
        Ok(bytes)
    }

    async fn delete(&self, keys: Vec<ObjectKey>) -> Result<(), StoreError> {
        self.attempt(Verb::Delete, move |volume| volume.delete(&keys)).await
    }

    async fn list(&self, prefix: String, after: Option<ObjectKey>) -> Result<Listing, StoreError> {
        self.attempt(Verb::List, move |volume| volume.list(&prefix, after.as_ref())).await
    }
}

#[cfg(test)]
mod tests;
