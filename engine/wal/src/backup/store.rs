//! Writes backups to every bucket, notices when a bucket lacks some, and deletes old ones.

use std::cell::Cell;
use std::rc::Rc;
use std::sync::Arc;
use std::time::Duration;

use bytes::Bytes;
use sakia_io::{RateLimiter, TaskPriority, mailbox, now, spawn};
use sakia_remote::cost::Purpose;
use sakia_remote::request::{CreateOnly, Put};
use sakia_remote::{ObjectKey, StoreError};
use sakia_replica::cluster::stores::StoreHandle;
use sakia_store::ObjectStore;
use sakia_store::renewal::RenewalTimer;
use sakia_tiered::{TieredStoreFactory, with_retry};
use tracing::debug;

use super::retention::{BackupCleaner, Retention};

/// The number of backups that a shard uploads to one bucket at once. A bucket that has fallen further behind the others
/// misses the next backups.
const UPLOADS_PER_BUCKET_MAX: usize = 16;

/// Limits the repairs of a bucket that passes its checks but keeps rejecting backups, because each repair also writes
/// to the other buckets.
const REPAIR_INTERVAL: Duration = Duration::from_mins(10);
const REPAIR_BURST: u32 = 5;

/// The interval at which everything is backed up again, so that a lifecycle rule does not expire the latest backups. It
/// is longer than that of other objects, because every broker uploads the whole image and failures are repaired.
const RENEWAL_INTERVAL: Duration = Duration::from_hours(6);

/// Creates one client per bucket, in the configured order, on the thread that will use them.
type OpenBuckets = Arc<dyn Fn() -> Vec<Rc<dyn ObjectStore>> + Send + Sync>;

/// Describes how to reach buckets that hold backups: those of the remote WAL, or that of tiered storage.
#[derive(Clone)]
pub struct BackupStoreFactory {
    open: OpenBuckets,
    handles: Vec<StoreHandle>,
    /// The label under which the requests are counted and priced.
    purpose: Purpose,
    prefix: String,
}

impl BackupStoreFactory {
    pub fn for_wal(open: OpenBuckets, handles: Vec<StoreHandle>, prefix: &str) -> Self {
        Self { open, handles, purpose: Purpose::Backup, prefix: prefix.to_owned() }
    }

    pub fn for_tiered_storage(TieredStoreFactory { open, prefix }: TieredStoreFactory, handle: StoreHandle) -> Self {
        Self { open: Arc::new(move || vec![open()]), handles: vec![handle], purpose: Purpose::Tier, prefix }
    }
}

/// A shard's clients for the buckets that hold backups.
pub struct BackupStores {
    buckets: Vec<Rc<BackupBucket>>,
    pub(crate) prefix: String,
    repairs: Cell<u64>,
    renewal: RenewalTimer,
}

struct BackupBucket {
    store: Rc<dyn ObjectStore>,
    handle: StoreHandle,
    uploads: Cell<usize>,
    /// Whether the bucket may lack a backup that no repair has been started for.
    is_incomplete: Cell<bool>,
    repair_limiter: RateLimiter,
    cleaner: BackupCleaner,
}

impl BackupBucket {
    fn is_usable(&self) -> bool {
        self.handle.is_owned() && !self.handle.is_unusable()
    }
}

impl BackupStores {
    pub fn new(factory: &BackupStoreFactory) -> Rc<Self> {
        let buckets = (factory.open)().into_iter().zip(&factory.handles).map(|(store, handle)| {
            let store = store.with_purpose(factory.purpose);
            Rc::new(BackupBucket {
                store,
                handle: handle.clone(),
                uploads: Cell::new(0),
                is_incomplete: Cell::new(false),
                repair_limiter: RateLimiter::with_interval(REPAIR_INTERVAL, REPAIR_BURST),
                cleaner: BackupCleaner::default(),
            })
        });
        Rc::new(Self {
            buckets: buckets.collect(),
            prefix: factory.prefix.clone(),
            repairs: Cell::new(0),
            renewal: RenewalTimer::new(RENEWAL_INTERVAL),
        })
    }

    /// Returns the client for the first bucket, which also holds the plans and seeds of restores.
    pub(crate) fn first(&self) -> &dyn ObjectStore {
        &*self.buckets[0].store
    }

    pub(crate) fn first_handle(&self) -> &StoreHandle {
        &self.buckets[0].handle
    }

    /// Returns whether the first bucket belongs to the cluster and is not known to fail.
    pub(super) fn is_first_usable(&self) -> bool {
        self.buckets[0].is_usable()
    }

    /// Returns whether a bucket belongs to the cluster and is not known to fail. If none does, the store monitor logs
    /// the reason.
    pub(super) fn is_usable(&self) -> bool {
        self.buckets.iter().any(|bucket| bucket.is_usable())
    }

    /// Returns how often a bucket that may lack backups has become usable. A writer polls this number, and backs up
    /// everything again when it has grown. A bucket whose backups are due for renewal counts as lacking them.
    pub(super) fn poll_repairs(&self) -> u64 {
        if self.renewal.is_due() {
            self.renewal.restart(RENEWAL_INTERVAL);
            self.buckets.iter().for_each(|bucket| bucket.is_incomplete.set(true));
        }
        let at = now().as_duration();
        for bucket in &self.buckets {
            if bucket.handle.is_foreign() {
                // The bucket has been emptied or replaced.
                bucket.is_incomplete.set(true);
            } else if bucket.is_usable() && bucket.repair_limiter.is_ready(at) && bucket.is_incomplete.take() {
                bucket.repair_limiter.record(1, at);
                self.repairs.update(|repairs| repairs + 1);
            }
        }
        self.repairs.get()
    }

    /// Uploads a backup to all buckets that belong to the cluster, and returns as soon as one of them has it. Each
    /// bucket then applies `retention` in the background.
    ///
    /// # Errors
    /// The last error, if no bucket accepted the backup.
    pub(super) async fn write(&self, key: ObjectKey, bytes: Bytes, retention: Retention) -> Result<(), StoreError> {
        // Writers that use the same key write the same version, so the PUT need not be conditional.
        let put = Put { key, parts: vec![bytes], create_only: CreateOnly::No };
        let (sender, mut results) = mailbox(self.buckets.len());
        for bucket in &self.buckets {
            if !bucket.handle.is_owned() || bucket.uploads.get() >= UPLOADS_PER_BUCKET_MAX {
                bucket.is_incomplete.set(true);
                continue;
            }
            bucket.uploads.update(|uploads| uploads + 1);
            let bucket = bucket.clone();
            let put = put.clone();
            let retention = retention.clone();
            let sender = sender.clone();
            spawn(TaskPriority::Background, async move {
                let result = with_retry(async || bucket.store.put(put.clone()).await).await;
                if let Err(error) = &result {
                    bucket.handle.report_failure(error);
                    bucket.is_incomplete.set(true);
                }
                bucket.uploads.update(|uploads| uploads - 1);
                let is_stored = result.is_ok();
                // The receiver is gone if another bucket was faster.
                let _ = sender.try_send(result);
                if is_stored && let Err(error) = bucket.cleaner.clean_up(&*bucket.store, put.key, retention).await {
                    debug!(url = bucket.handle.url(), %error, "failed to delete old backups; retrying later");
                }
            })
            .detach();
        }
        drop(sender);
        let mut last_error = StoreError::Transient { reason: "no bucket is ready for another backup".to_owned() };
        while let Some(result) = results.recv().await {
            match result {
                Ok(()) => return Ok(()),
                Err(error) => last_error = error,
            }
        }
        Err(last_error)
    }
}
