//! Learns the settings of a bucket from the responses to PUTs, which needs no further request or permission.

use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};

use hyper::HeaderMap;
use sakia_remote::bucket_settings::{BucketSettings, KeepsDeleted};

/// What successful PUTs have shown. Clones share their state.
#[derive(Clone, Default)]
pub(super) struct ObservedSettings {
    is_versioned: Arc<AtomicBool>,
    has_expiry_rule: Arc<AtomicBool>,
}

impl ObservedSettings {
    pub(super) fn observe(&self, headers: &HeaderMap) {
        let header = |name: &str| headers.get(name).and_then(|value| value.to_str().ok());
        // While versioning is suspended, new objects have the version `null`, and a delete removes them.
        let is_versioned = header("x-amz-version-id").is_some_and(|id| !["", "null"].contains(&id));
        // A directory bucket does not reveal its rules, and may send `NotImplemented` instead.
        let has_expiry_rule = header("x-amz-expiration").is_some_and(|value| value.contains("expiry-date"));
        self.is_versioned.store(is_versioned, Ordering::Relaxed);
        self.has_expiry_rule.fetch_or(has_expiry_rule, Ordering::Relaxed);
    }

    /// Reports an expiry rule if any PUT since the last call has shown one, because a rule may spare the last object.
    pub(super) fn get(&self) -> BucketSettings {
        BucketSettings {
            keeps_deleted: self.is_versioned.load(Ordering::Relaxed).then_some(KeepsDeleted::Versioning),
            has_expiry_rule: self.has_expiry_rule.swap(false, Ordering::Relaxed),
        }
    }
}
