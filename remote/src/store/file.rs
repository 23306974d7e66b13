//! A shared or multi-attach volume as the bucket: objects are files, behind store threads.
//!
//! Path: [`open`] → store threads → here, where each blocking call runs on a thread of its own and is given up after the limit of
//! an attempt → [`volume`] (what is done on the file system), [`walk`] (listings), [`failure`] (Pure: what an error means).
//! Invariant: create-only is decided by the file system, at one moment and for every machine that has it mounted; an object is
//! seen whole or not at all, and a put that was answered outlives a power loss of the machine that wrote it.
//! Cost of a put: a file written and synced, one `link`, one sync of its folder.

mod failure;
mod volume;
mod walk;

use std::io;
use std::ops::Range;
use std::path::PathBuf;
use std::sync::Arc;
use std::time::Duration;

use bytes::Bytes;
use tokio::sync::Semaphore;
use tokio::time::{Instant, timeout_at};

use self::volume::Volume;
use super::threads::{Client, ThreadedStore};
use super::{Listing, Put, StatusClass, StoreCounters, StoreError, Verb};
use crate::key::ObjectKey;
use crate::limits::{ATTEMPT_TIMEOUT, FILE_CALLS_MAX};
use crate::url::FileUrl;

/// How to use a folder as a bucket.
#[derive(Clone, Debug)]
pub struct FileSettings {
    /// The folder; every broker names the same one, on the same volume.
    pub folder: PathBuf,
    /// `remote.wal.store.threads`, at least 1.
    pub threads: usize,
    /// For one attempt. A volume that hangs is an unknown outcome after it.
    pub attempt_timeout: Duration,
}

impl FileSettings {
    /// One thread, 4 s per attempt.
    #[must_use]
    pub fn new(url: FileUrl) -> Self {
        Self { folder: url.folder, threads: 1, attempt_timeout: ATTEMPT_TIMEOUT }
    }
}

/// Looks at the folder and starts the store threads.
///
/// # Errors
/// The folder is not there, is no folder, or may not be written; the text says what to do.
pub fn open(settings: &FileSettings) -> io::Result<ThreadedStore> {
    let volume = Arc::new(Volume::open(&settings.folder)?);
    ThreadedStore::start(settings.threads, |counters| {
        Ok(FileClient {
            volume: Arc::clone(&volume),
            calls: Arc::new(Semaphore::new(FILE_CALLS_MAX)),
            attempt_timeout: settings.attempt_timeout,
            counters,
        })
    })
}

/// Belongs to one store thread; the volume is shared.
#[derive(Clone)]
struct FileClient {
    volume: Arc<Volume>,
    calls: Arc<Semaphore>,
    attempt_timeout: Duration,
    counters: StoreCounters,
}

impl FileClient {
    /// One blocking call. After its limit it goes on by itself and holds its slot until it ends.
    async fn attempt<T: Send + 'static>(
        &self,
        verb: Verb,
        call: impl FnOnce(&Volume) -> Result<T, StoreError> + Send + 'static,
    ) -> Result<T, StoreError> {
        let limit = Instant::now() + self.attempt_timeout;
        let Ok(slot) = timeout_at(limit, Arc::clone(&self.calls).acquire_owned()).await else {
            // Nothing was begun: no attempt is counted.
            let folder = self.volume.folder().display();
            let why = format!("{FILE_CALLS_MAX} calls hang on the volume of {folder}: see that it answers");
            return Err(StoreError::Retry { why });
        };
        let slot = slot.expect("the semaphore is never closed");
        let volume = Arc::clone(&self.volume);
        let call = tokio::task::spawn_blocking(move || {
            let outcome = call(&volume);
            drop(slot);
            outcome
        });
        let Ok(outcome) = timeout_at(limit, call).await else {
            self.counters.attempt(verb, StatusClass::Unanswered);
            return Err(StoreError::late(self.attempt_timeout));
        };
        let outcome = outcome.unwrap_or_else(|panic| std::panic::resume_unwind(panic.into_panic()));
        self.counters.attempt(verb, StatusClass::of_outcome(&outcome));
        outcome
    }
}

impl Client for FileClient {
    fn counting(&self, counters: StoreCounters) -> Self {
        Self { counters, ..self.clone() }
    }

    async fn put(&self, put: Put) -> Result<(), StoreError> {
        self.counters.sent(put.length());
        self.attempt(Verb::Put, move |volume| volume.put(&put)).await
    }

    async fn get(&self, key: ObjectKey, range: Range<u64>) -> Result<Bytes, StoreError> {
        let bytes = self.attempt(Verb::Get, move |volume| volume.get(&key, range)).await?;
        self.counters.received(u64::try_from(bytes.len()).expect("usize fits u64"));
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
