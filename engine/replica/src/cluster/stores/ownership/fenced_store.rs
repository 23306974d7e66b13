//! The client through which a broker uses a store. It changes the store only while this history owns it.

use std::ops::Range;
use std::rc::Rc;
use std::time::Duration;

use bytes::Bytes;
use sakia_io::{sleep, timeout};
use sakia_remote::bucket_settings::BucketSettings;
use sakia_remote::cost::{Purpose, StoreMetrics};
use sakia_remote::request::{Listing, Put};
use sakia_remote::{ObjectKey, StoreError};
use sakia_store::{ObjectStore, StoreFuture};

use crate::cluster::stores::StoreHandle;

/// The interval at which a request looks for the verdict that it awaits.
const POLL_INTERVAL: Duration = Duration::from_millis(10);

/// How long a request waits for a verdict. This covers a challenge, or a check of a very slow store.
const VERDICT_TIMEOUT: Duration = Duration::from_secs(30);

pub struct FencedStore {
    inner: Rc<dyn ObjectStore>,
    handle: StoreHandle,
}

impl FencedStore {
    pub fn wrap(inner: Rc<dyn ObjectStore>, handle: &StoreHandle) -> Rc<dyn ObjectStore> {
        Rc::new(Self { inner, handle: handle.clone() })
    }

    /// Sends a request as soon as `is_permitted` holds, and fails it if that does not happen.
    fn send_if(
        &self,
        is_permitted: fn(&StoreHandle) -> bool,
        send: impl FnOnce(&dyn ObjectStore) -> StoreFuture<()> + 'static,
    ) -> StoreFuture<()> {
        if is_permitted(&self.handle) {
            return send(&*self.inner);
        }
        let inner = self.inner.clone();
        let handle = self.handle.clone();
        Box::pin(async move {
            let verdict = async {
                loop {
                    sleep(POLL_INTERVAL).await;
                    let is_permitted = is_permitted(&handle);
                    if is_permitted || handle.is_unusable() {
                        return is_permitted;
                    }
                }
            };
            if !timeout(VERDICT_TIMEOUT, verdict).await.unwrap_or(false) {
                return Err(StoreError::Transient { reason: "this cluster is not known to own the store".to_owned() });
            }
            send(&*inner).await
        })
    }
}

impl ObjectStore for FencedStore {
    fn put(&self, put: Put) -> StoreFuture<()> {
        self.send_if(StoreHandle::may_write, |store| store.put(put))
    }

    fn get(&self, key: &ObjectKey, range: Range<u64>) -> StoreFuture<Bytes> {
        self.inner.get(key, range)
    }

    fn delete(&self, keys: Vec<ObjectKey>) -> StoreFuture<()> {
        self.send_if(StoreHandle::try_confirm_ownership, |store| store.delete(keys))
    }

    fn list(&self, prefix: &str, after: Option<&ObjectKey>) -> StoreFuture<Listing> {
        self.inner.list(prefix, after)
    }

    fn settings(&self) -> StoreFuture<BucketSettings> {
        self.inner.settings()
    }

    fn with_purpose(&self, purpose: Purpose) -> Rc<dyn ObjectStore> {
        Self::wrap(self.inner.with_purpose(purpose), &self.handle)
    }

    fn metrics(&self) -> StoreMetrics {
        self.inner.metrics()
    }
}
