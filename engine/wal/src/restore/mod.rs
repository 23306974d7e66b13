//! Restores a cluster from its buckets after all of its disks were lost.
//!
//! [`restore`] runs offline, once for each controller. It selects a backup (`backups`), scans the remote WAL
//! (`streams`) and tiered storage, verifies the backups of `compacted` logs, decides what each log will contain
//! (`log_plan`), and builds the metadata image (`image`) and the committed offsets (`offsets`). The result is a `plan`,
//! which it stores in the bucket and installs in the controller's directory. The nodes then start as usual:
//!
//! - A partition with `remote.wal.ack=object` gets WAL epochs that locate its records, and its leader recovers them as
//!   after any other failover (R17).
//! - The leader of any other partition starts its log from a `seed` in the bucket (`leader`).
//!
//! # Invariants
//! - A restore adds objects to the buckets. It deletes or replaces none but the records of their `ownership`.
//! - It writes nothing else until a challenge has found no running owner.
//! - All runs that find the same backups install the same image.
//!
//! See docs/design/backup.md.

mod backups;
mod compacted;
mod error;
mod image;
mod leader;
mod log_plan;
mod offsets;
mod ownership;
mod plan;
mod report;
mod seed;
mod share_state;
mod streams;

use std::path::{Path, PathBuf};
use std::rc::Rc;
use std::sync::Arc;
use std::time::Duration;

use sakia_config::BrokerConfig;
use sakia_controller::restored_image;
use sakia_controller::server::METADATA_LOG_DIR;
use sakia_io::{Resolver, TaskPriority, fs, sleep, spawn};
use sakia_metadata::Image;
use sakia_metadata::image::SecurityProtocol;
use sakia_metrics::Registry;
use sakia_network::node_security::NodeSecurity;
use sakia_network::peer::{PEER_RESPONSE_BYTES_MAX, PeerAddress, PeerConnector};
use sakia_protocol::ids::{BrokerId, Uuid};
use sakia_protocol::messages::metadata::MetadataRequest;
use sakia_store::ObjectStore;

pub use error::RestoreError;
pub use leader::RestoredLeaders;
use ownership::VacantStores;
use plan::Draft;
pub use report::{ClampedOffset, OffsetRange, PartitionReport, RecordSource, RestoreReport, TopicLoss};

/// How long a broker of the backup may take to respond before it counts as down.
const PROBE_TIMEOUT: Duration = Duration::from_secs(3);
const METADATA_VERSION: i16 = 12;

/// A bucket and the prefix of the cluster's keys in it.
#[derive(Clone)]
pub struct BucketLocation {
    pub store: Rc<dyn ObjectStore>,
    pub prefix: String,
}

/// The buckets of the lost cluster.
pub struct RestoreBuckets {
    /// The buckets of `remote.wal.storage.url`, in order.
    pub wal: Vec<BucketLocation>,
    /// The bucket of `remote.log.storage.url`.
    pub tiered: Option<BucketLocation>,
}

/// A broker of the restored cluster.
#[derive(Clone, PartialEq, Eq, PartialOrd, Ord, Debug)]
pub struct NewBroker {
    pub id: BrokerId,
    pub rack: Option<String>,
}

#[derive(Clone)]
pub struct RestoreOptions {
    /// The config of the controller whose directory receives the metadata.
    pub config: Arc<BrokerConfig>,
    /// Selects a cluster if the buckets hold several.
    pub cluster_id: Option<String>,
    /// Selects an incarnation if the buckets hold several with the same cluster ID.
    pub incarnation: Option<Uuid>,
    /// The brokers to assign the partitions to. If it is empty, the partitions keep their replicas.
    pub brokers: Vec<NewBroker>,
    /// Whether to continue although objects are missing from the buckets or are corrupt.
    pub accepts_loss: bool,
    /// Whether the buckets are copies, so that the cluster from which they were taken may be running.
    pub is_rehearsal: bool,
    /// Whether to write nothing.
    pub is_dry_run: bool,
}

#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub enum RestoreOutcome {
    /// The controller's directory has the restored metadata.
    Restored,
    /// Nothing was written, as requested.
    DryRun,
    /// Nothing was written, because objects are lost or corrupt and the operator has not accepted that. A dry run ends
    /// like this too.
    LossNotAccepted,
}

impl RestoreOptions {
    /// Returns the outcome if the restore must end without writing anything.
    fn reason_to_stop(&self, report: &RestoreReport) -> Option<RestoreOutcome> {
        if !self.accepts_loss && report.has_lost_objects() {
            return Some(RestoreOutcome::LossNotAccepted);
        }
        self.is_dry_run.then_some(RestoreOutcome::DryRun)
    }
}

impl RestoreBuckets {
    fn with_backups(&self) -> &[BucketLocation] {
        if self.wal.is_empty() { self.tiered.as_slice() } else { &self.wal }
    }
}

/// Restores the newest backup into a controller's empty directory. It is safe to repeat this after any failure.
///
/// # Errors
/// A [`RestoreError`] that says what the operator can do. The controller's directory is then unchanged.
pub async fn restore(
    buckets: &RestoreBuckets,
    options: &RestoreOptions,
) -> Result<(RestoreOutcome, RestoreReport), RestoreError> {
    let metadata_log = options.config.metadata_log_dir.join(METADATA_LOG_DIR);
    check_empty(&options.config, &metadata_log).await?;
    let source = backups::select(buckets, options).await?;
    ownership::check_tiered_storage(buckets, &source.image).await?;
    let draft = match plan::load(buckets, &source).await? {
        Some(plan) => Draft::stored(plan),
        None => plan::draft(buckets, &source, options).await?,
    };
    draft.plan.check_brokers(&options.brokers, &source)?;
    if let Some(outcome) = options.reason_to_stop(&draft.plan.report) {
        return Ok((outcome, draft.plan.report));
    }
    let stores = VacantStores::await_all(buckets, &source.image.cluster_id).await?;
    if !options.is_rehearsal {
        check_stopped(&source.image, &options.config).await?;
    }
    // Another run may have stored a different plan meanwhile.
    let plan = draft.commit(buckets, &source).await?;
    plan.check_brokers(&options.brokers, &source)?;
    if let Some(outcome) = options.reason_to_stop(&plan.report) {
        return Ok((outcome, plan.report));
    }
    stores.pass_to(&plan.report).await?;
    // The scan may have taken a long time.
    check_empty(&options.config, &metadata_log).await?;
    let installed = restored_image::install(&metadata_log, plan.image.to_vec()).await;
    installed.map_err(|source| RestoreError::Disk { path: metadata_log, source })?;
    Ok((RestoreOutcome::Restored, plan.report))
}

/// Checks that the node's directories contain nothing but the result of an earlier run, or the founding permit of
/// the container image.
async fn check_empty(config: &BrokerConfig, metadata_log: &Path) -> Result<(), RestoreError> {
    for dir in config.log_dirs.iter().map(PathBuf::as_path).chain([config.metadata_log_dir.as_path(), metadata_log]) {
        let entries = match fs::list_dir(dir).await {
            Err(error) if error.kind() == std::io::ErrorKind::NotFound => continue,
            entries => entries.map_err(|source| RestoreError::Disk { path: dir.to_owned(), source })?,
        };
        let is_data = |name: &String| {
            !["lost+found", ".lock", "first-start", METADATA_LOG_DIR].contains(&name.as_str())
                && !name.starts_with(restored_image::FILE)
        };
        if let Some(name) = entries.into_iter().map(|entry| entry.name).find(is_data) {
            return Err(RestoreError::NotEmpty { path: dir.to_owned(), name });
        }
    }
    Ok(())
}

/// Checks that no broker of the backup still serves a cluster with the same ID. Brokers cannot respond to a
/// challenge while they have lost their controllers or the store, or if their release has no ownership log.
///
/// A secured listener is asked with the node's credentials for brokers if it has their protocol, and otherwise with
/// those for controllers, which are the only ones in the config of a controller.
async fn check_stopped(image: &Image, config: &BrokerConfig) -> Result<(), RestoreError> {
    let security = NodeSecurity::load(&config.security, &Registry::new()).await?;
    let plaintext = PeerConnector::default();
    let listeners = image.brokers.values().flat_map(|broker| &broker.listeners);
    let probe = |listener: &sakia_metadata::image::Listener| {
        let address = PeerAddress {
            host: listener.host.clone(),
            port: listener.port,
            client_id: "sakia-restore".to_owned(),
            max_response_bytes: PEER_RESPONSE_BYTES_MAX,
        };
        let connector = match listener.protocol {
            SecurityProtocol::Plaintext => &plaintext,
            protocol if protocol == config.security.inter_broker.protocol() => security.inter_broker(),
            _ => security.controller(),
        };
        let client = connector.client(address, TaskPriority::Background);
        let request = MetadataRequest { topics: Some(Vec::new()), ..MetadataRequest::default() };
        let cluster_id = async move {
            // A slow lookup must not use up the timeout, and make a running broker look stopped.
            Resolver::current().resolve(&client.address().host, client.address().port, sleep).await.ok()?;
            let mut response = client.call(&request, METADATA_VERSION, PROBE_TIMEOUT).await;
            if response.is_err() {
                // Slow handshakes may have outlasted the first request, in which case this one finds a connection.
                response = client.call(&request, METADATA_VERSION, PROBE_TIMEOUT).await;
            }
            response.ok()?.cluster_id
        };
        (format!("{}:{}", listener.host, listener.port), spawn(TaskPriority::Background, cluster_id))
    };
    for (address, cluster_id) in listeners.map(probe).collect::<Vec<_>>() {
        if cluster_id.await.as_ref() == Some(&image.cluster_id) {
            return Err(RestoreError::BrokerRunning { address, cluster_id: image.cluster_id.clone() });
        }
    }
    Ok(())
}
