//! The state of one object store that its checker shares with the threads that use the store.

use std::sync::{Arc, Mutex, MutexGuard, PoisonError};

use sakia_io::{Instant, now};
use sakia_remote::StoreError;
use sakia_remote::bucket_settings::BucketSettings;
use sakia_store::ownership::log::CHECK_INTERVAL;

/// What the latest check has found.
#[derive(Clone, Copy, Default, PartialEq, Eq, Debug)]
pub(super) struct StoreStatus {
    /// Whether the location at this broker's URL is the one that the cluster has claimed.
    pub(super) location: Ownership,
    /// Whether the store's ownership log names this history of the cluster.
    pub(super) history: Ownership,
    /// Whether requests fail or hang.
    pub(super) is_failing: bool,
    /// Whether the last check of the ownership log has failed.
    pub(super) is_log_failing: bool,
    pub(super) settings: BucketSettings,
}

impl StoreStatus {
    pub(super) fn is_foreign(&self) -> bool {
        self.location == Ownership::Foreign || self.history == Ownership::Foreign
    }

    /// A broker that owns the store can write to it even while it cannot read the ownership log.
    pub(super) fn is_unavailable(&self) -> bool {
        self.is_failing || (self.is_log_failing && self.history == Ownership::Unknown)
    }
}

#[derive(Clone, Copy, Default, PartialEq, Eq, Debug)]
pub(super) enum Ownership {
    #[default]
    Unknown,
    Owned,
    Foreign,
}

/// A handle to the state of one store. Clones share the state. It is not used on the path of reads.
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
    /// When a check last found this history in the ownership log.
    confirmed_at: Option<Instant>,
    /// Whether a deletion waits for another such check.
    is_confirmation_awaited: bool,
}

impl StoreHandle {
    pub(super) fn new(url: &str) -> Self {
        Self { url: Arc::from(url), state: Arc::default() }
    }

    /// Returns the handle of a store that belongs to the cluster and that nothing checks.
    #[cfg(any(test, feature = "sim"))]
    pub fn owned() -> Self {
        let handle = Self::new("s3://test");
        handle.update(|status| {
            status.location = Ownership::Owned;
            status.history = Ownership::Owned;
        });
        handle
    }

    /// Returns the configured URL, which contains no credentials.
    pub fn url(&self) -> &str {
        &self.url
    }

    /// Returns whether the store is known to belong to the cluster. Nothing may be written to it otherwise.
    pub fn is_owned(&self) -> bool {
        let status = self.status();
        status.location == Ownership::Owned && status.history == Ownership::Owned
    }

    /// Returns whether the store is known not to belong to the cluster.
    pub fn is_foreign(&self) -> bool {
        self.status().is_foreign()
    }

    /// Returns whether the store is unavailable or not the cluster's, which the checker logs.
    pub fn is_unusable(&self) -> bool {
        let status = self.status();
        status.is_unavailable() || status.is_foreign()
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

    pub(super) fn may_write(&self) -> bool {
        self.status().history == Ownership::Owned
    }

    /// Returns whether the ownership was confirmed so recently that no other history can have taken the store. If not, this
    /// requests another check.
    pub(super) fn try_confirm_ownership(&self) -> bool {
        let mut state = self.lock();
        let is_recent = state.confirmed_at.is_some_and(|at| now() - at < CHECK_INTERVAL);
        state.is_confirmation_awaited |= !is_recent;
        is_recent && state.status.history == Ownership::Owned
    }

    pub(super) fn is_confirmation_awaited(&self) -> bool {
        self.lock().is_confirmation_awaited
    }

    /// Records that a check has just found this history in the ownership log.
    pub(super) fn confirm_ownership(&self) {
        let mut state = self.lock();
        state.status.history = Ownership::Owned;
        state.confirmed_at = Some(now());
        state.is_confirmation_awaited = false;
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
