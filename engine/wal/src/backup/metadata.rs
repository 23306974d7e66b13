//! Backs up the metadata image from shard 0 of each broker.
//!
//! The active broker with the lowest ID backs up each change. Every other broker waits for one interval, and writes a
//! backup only if the bucket still has none that contains the change. A leader can also request a backup, which is then
//! written without delay. A broker that finds a bucket incomplete writes the image again.

use std::cell::{Cell, RefCell};
use std::rc::Rc;
use std::time::Duration;

use sakia_io::sync::notify::Notify;
use sakia_io::{Instant, LogRateLimiter, OneshotSender, RateLimiter, Sender, TaskPriority, now, sleep, spawn, timeout};
use sakia_metadata::Image;
use sakia_metrics::Counter;
use sakia_protocol::ids::MetadataIndex;
use sakia_remote::StoreError;
use sakia_replica::replica_manager::ReplicaManager;
use tracing::warn;

use super::format::{BackupObject, MetadataBackup};
use super::metrics::AgeGauge;
use super::retention::Retention;
use super::{BackupKeySpace, BackupMetrics, BackupStores, CHECK_INTERVAL};

/// The number of backups that may follow each other without the configured interval.
const BURST: u32 = 20;

/// How long a broker looks for another broker's backup before it writes its own.
const LOOKUP_TIMEOUT: Duration = Duration::from_secs(1);

/// How often a request checks whether shard 0 has caught up with the shard that sent it.
const POLL_INTERVAL: Duration = Duration::from_millis(2);

/// A request for a backup that contains the metadata up to `index`.
pub struct BackupRequest {
    index: MetadataIndex,
    reply: OneshotSender<Result<(), StoreError>>,
}

/// Lets any shard request a backup of the metadata.
pub struct MetadataBackupClient(pub Sender<BackupRequest>);

impl MetadataBackupClient {
    /// Waits until a bucket has a backup of the metadata at `index` or later. Returns `None` if the broker is stopping.
    pub(crate) async fn wait_for_backup(&self, index: MetadataIndex) -> Option<Result<(), StoreError>> {
        self.0.request(|reply| BackupRequest { index, reply }).await
    }
}

/// Writes a broker's backups of the metadata image.
pub struct MetadataBackupWriter {
    replicas: Rc<ReplicaManager>,
    stores: Rc<BackupStores>,
    interval: Duration,
    age: AgeGauge,
    failures: Counter,
    /// The requests for the next attempt, which responds to all of them. Each led partition waits for at most one.
    requests: RefCell<Vec<BackupRequest>>,
    requested: Notify,
    /// The index up to which the bucket is known to have the metadata.
    backed_up: Cell<Option<MetadataIndex>>,
    /// The index and the time at which this broker noticed the oldest change that may not be in a backup.
    outdated: Cell<Option<(MetadataIndex, Instant)>>,
    failure_log: LogRateLimiter,
}

impl MetadataBackupWriter {
    /// Creates the writer and spawns its tasks, which run until the shard stops.
    pub fn start(
        replicas: Rc<ReplicaManager>,
        stores: Rc<BackupStores>,
        interval: Duration,
        metrics: &BackupMetrics,
    ) -> Rc<Self> {
        let writer = Rc::new(Self {
            age: metrics.age_of("metadata", replicas.id.index()),
            failures: metrics.failures_of("metadata"),
            replicas,
            stores,
            interval,
            requests: RefCell::default(),
            requested: Notify::default(),
            backed_up: Cell::default(),
            outdated: Cell::default(),
            failure_log: LogRateLimiter::default(),
        });
        spawn(TaskPriority::Background, writer.clone().run_change_detection()).detach();
        spawn(TaskPriority::Background, writer.clone().run_writer()).detach();
        writer
    }

    pub fn handle(&self, request: BackupRequest) {
        self.requests.borrow_mut().push(request);
        self.requested.notify();
    }

    /// Notices changes and publishes the age. This is a separate task, because an upload can be stuck for a long time.
    async fn run_change_detection(self: Rc<Self>) {
        self.replicas.metadata().wait_until_loaded().await;
        let mut previous = Image::default();
        loop {
            if self.outdated.get().is_none() && self.index() != previous.index {
                let current = self.replicas.with_image(Image::clone);
                if has_changed(previous, &current) && self.backed_up.get() < Some(current.index) {
                    self.outdated.set(Some((current.index, now())));
                    self.requested.notify();
                }
                previous = current;
            }
            self.age.publish(self.outdated.get().map(|(_, since)| since));
            sleep(CHECK_INTERVAL.min(self.interval)).await;
        }
    }

    async fn run_writer(self: Rc<Self>) {
        let limiter = RateLimiter::with_interval(self.interval, BURST);
        let mut repairs = 0;
        self.replicas.metadata().wait_until_loaded().await;
        loop {
            let _ = timeout(CHECK_INTERVAL.min(self.interval), self.requested.wait()).await;
            let requests = self.requests.take();
            let may_write = limiter.is_ready(now().as_duration()) && self.stores.is_usable();
            let due = if may_write { self.due_change() } else { None };
            if due.is_some() {
                limiter.record(1, now().as_duration());
            }
            let latest_repairs = self.stores.poll_repairs();
            let is_repair = std::mem::replace(&mut repairs, latest_repairs) != latest_repairs;
            let repaired = is_repair.then(|| self.index());
            let indexes = requests.iter().map(|request| request.index).chain(due).chain(repaired);
            let Some(index) = indexes.max() else { continue };
            let result = self.back_up(index, is_repair).await;
            if let Err(error) = &result {
                self.failures.increment();
                if let Some(failures) = self.failure_log.record(1, now().as_duration()) {
                    let prefix = BackupKeySpace::common_prefix(&self.stores.prefix);
                    warn!(failures, prefix, %error, "failed to back up the cluster metadata; retrying");
                }
            }
            for request in requests {
                // The receiver is gone if the leadership has ended.
                let _ = request.reply.send(result.clone());
            }
        }
    }

    /// Returns the index of the change that this broker should back up now, if there is one.
    fn due_change(&self) -> Option<MetadataIndex> {
        let (index, since) = self.outdated.get()?;
        let is_first =
            self.replicas.with_image(|image| image.active_brokers().min() == Some(self.replicas.config.node_id));
        (is_first || now() - since > self.interval + 2 * CHECK_INTERVAL).then_some(index)
    }

    /// Makes sure that a bucket has the metadata at `index` or later. A repair does not rely on earlier backups.
    async fn back_up(&self, index: MetadataIndex, is_repair: bool) -> Result<(), StoreError> {
        if !is_repair && self.backed_up.get() >= Some(index) {
            return Ok(());
        }
        while self.index() < index {
            sleep(POLL_INTERVAL).await;
        }
        let space = self.replicas.with_image(|image| BackupKeySpace::of(&self.stores.prefix, image));
        let newest = if is_repair { None } else { self.newest_backup(&space).await };
        let backed_up = match newest.filter(|newest| *newest >= index) {
            Some(newest) => newest,
            None => self.write_backup(&space).await?,
        };
        self.backed_up.set(Some(backed_up));
        self.outdated.set(self.outdated.get().filter(|(changed, _)| *changed > backed_up));
        Ok(())
    }

    /// Returns the index of the newest backup in the first bucket, or `None` if it has none or does not respond.
    async fn newest_backup(&self, space: &BackupKeySpace) -> Option<MetadataIndex> {
        let listing = timeout(LOOKUP_TIMEOUT, self.stores.first().list(&space.metadata_prefix(), None)).await;
        listing.ok()?.ok()?.objects.iter().filter_map(|object| space.parse_metadata(&object.key)).max()
    }

    /// Backs up the current image and returns its index.
    async fn write_backup(&self, space: &BackupKeySpace) -> Result<MetadataIndex, StoreError> {
        let wal = &self.replicas.config.wal;
        let wal_buckets = u8::try_from(if wal.enabled { wal.write_order.len() } else { 0 });
        let wal_buckets = wal_buckets.expect("bucket numbers are below BUCKETS_MAX");
        let mut image = self.replicas.with_image(Image::clone);
        sakia_config::remove_secret_configs(&mut image);
        let index = image.index;
        let bytes = sakia_io::blocking(move || MetadataBackup { wal_buckets, image }.encode()).await;
        let retention = Retention::Metadata { prefix: space.metadata_prefix() };
        self.stores.write(space.metadata(index), bytes, retention).await.map(|()| index)
    }

    fn index(&self) -> MetadataIndex {
        self.replicas.with_image(|image| image.index)
    }
}

/// Returns whether the images differ in anything but the stream floors, which move every few seconds under load and
/// which a restore does not need.
fn has_changed(mut previous: Image, current: &Image) -> bool {
    previous.index = current.index;
    previous.stream_floors.clone_from(&current.stream_floors);
    previous != *current
}
