//! The state of one object store that its checker shares with the threads that use the store.

use std::sync::{Arc, Mutex, MutexGuard, PoisonError};

use sakia_remote::StoreError;
use sakia_remote::bucket_settings::BucketSettings;

/// What the latest check has found.
#[derive(Clone, Copy, Default, PartialEq, Eq, Debug)]
pub(super) struct StoreStatus {
    pub(super) ownership: Ownership,
    /// Whether requests fail or hang.
    pub(super) is_failing: bool,
    pub(super) settings: BucketSettings,
}

/// Whether the location at this broker's URL is the one that the cluster uses.
#[derive(Clone, Copy, Default, PartialEq, Eq, Debug)]
pub(super) enum Ownership {
    #[default]
    Unknown,
    Owned,
    Foreign,
}

/// A handle to the state of one store. Clones share the state. It is not used on the path of successful requests.
#[derive(Clone)]
pub struct StoreHandle {
    url: Arc<str>,
    state: Arc<Mutex<State>>,
}

#[derive(Default)]
struct State {
    status: StoreStatus,
    /// The latest failure since the last check.
    failure: Option<StoreError>,
    /// Whether the broker's sequenced WAL stream is in this bucket.
    has_sequenced_stream: bool,
}

impl StoreHandle {
    pub(super) fn new(url: &str) -> Self {
        Self { url: Arc::from(url), state: Arc::default() }
    }

    /// Returns the handle of a store that belongs to the cluster and that nothing checks.
    #[cfg(any(test, feature = "sim"))]
    pub fn owned() -> Self {
        let handle = Self::new("s3://test");
        handle.update(|status| status.ownership = Ownership::Owned);
        handle
    }

    /// Returns the configured URL, which contains no credentials.
    pub fn url(&self) -> &str {
        &self.url
    }

    /// Returns whether the store is known to belong to the cluster. Nothing may be written to it otherwise.
    pub fn is_owned(&self) -> bool {
        self.status().ownership == Ownership::Owned
    }

    /// Returns whether the store is known not to belong to the cluster.
    pub fn is_foreign(&self) -> bool {
        self.status().ownership == Ownership::Foreign
    }

    /// Returns whether the store is unavailable or not the cluster's, which the checker logs.
    pub fn is_unusable(&self) -> bool {
        let status = self.status();
        status.is_failing || status.ownership == Ownership::Foreign
    }

    /// Returns the bucket's settings, which are read at startup and then every hour.
    pub fn settings(&self) -> BucketSettings {
        self.status().settings
    }

    /// Reports a failed request. The checker examines the store and logs the cause, so the caller need not.
    pub fn report_failure(&self, error: &StoreError) {
        self.lock().failure = Some(error.clone());
    }

    /// Records whether the broker's sequenced WAL stream is in this bucket.
    pub fn set_has_sequenced_stream(&self, has_sequenced_stream: bool) {
        self.lock().has_sequenced_stream = has_sequenced_stream;
    }

    pub(super) fn has_sequenced_stream(&self) -> bool {
        self.lock().has_sequenced_stream
    }

    pub(super) fn take_failure(&self) -> Option<StoreError> {
        self.lock().failure.take()
    }

    pub(super) fn status(&self) -> StoreStatus {
        self.lock().status
    }

    pub(super) fn update(&self, update: impl FnOnce(&mut StoreStatus)) {
        update(&mut self.lock().status);
    }

    fn lock(&self) -> MutexGuard<'_, State> {
        self.state.lock().unwrap_or_else(PoisonError::into_inner)
    }
}
