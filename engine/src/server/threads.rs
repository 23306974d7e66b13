//! Starts and stops a broker's shard threads and its combiner thread.

use std::future::Future;
use std::net::SocketAddr;
use std::pin::Pin;
use std::sync::atomic::{AtomicI64, AtomicU64};
use std::sync::{Arc, Mutex, PoisonError};

use sakia_config::BrokerConfig;
use sakia_io::sync::select::{Either, either};
use sakia_io::{
    OneshotSender, Receiver, Sender, ShardHandle, ShardMain, ShardSpec, Signal, Spawner, oneshot, sleep, timeout,
};
use sakia_network::connection::ListenerInfo;
use sakia_network::connection_quotas::ConnectionQuotas;
use sakia_network::peer::PeerConnector;
use sakia_network::request_memory::RequestMemory;
use sakia_security::quota::QuotaManager;
use tracing::{info, warn};

use super::error::ServerError;
use super::log_dir::merge_checkpoint;
use super::mailboxes::{Mailboxes, ShardMessage};
use super::{ShutdownProgress, StoreFactory, shard};
use crate::backup::BackupStoreFactory;
use crate::cluster::stores::StoreHandle;
use crate::placement::ShardId;
use crate::remote_wal::combiner;
use crate::remote_wal::combiner::CombinerArgs;
use crate::remote_wal::messages::CombinerMessage;
use crate::replica_manager::messages::ShardCheckpoint;
use crate::server::SHUTDOWN_TIMEOUT;
use crate::server::metrics::BrokerMetrics;
use crate::server::shard::ShardStart;
use crate::shard::ReplicationQuotas;
use crate::shard::bucket_state::BucketState;
use crate::shard::log_dir::LogDirs;
use crate::tiered_storage::TieredStorageResources;

/// The handles of all threads other than the control thread.
pub(super) type ThreadHandles = Arc<Mutex<Vec<ShardHandle>>>;

/// Starts threads with the state that all of them share.
pub(super) struct Threads<'a> {
    pub(super) spawner: &'a dyn Spawner,
    pub(super) config: &'a Arc<BrokerConfig>,
    pub(super) mailboxes: &'a Mailboxes,
    pub(super) metrics: Arc<BrokerMetrics>,
    pub(super) bucket: BucketState,
    pub(super) failure: &'a Signal,
    pub(super) handles: &'a ThreadHandles,
}

/// The state that only the shards need.
pub(super) struct ShardResources {
    pub(super) log_dirs: Arc<LogDirs>,
    pub(super) checkpoint: Vec<Sender<OneshotSender<()>>>,
    pub(super) listen: Vec<(SocketAddr, ListenerInfo)>,
    pub(super) inter_broker: PeerConnector,
    pub(super) applied_metadata_indexes: Arc<[Arc<AtomicI64>]>,
    pub(super) tier: Option<TieredStorageResources>,
    pub(super) backup: Option<BackupStoreFactory>,
}

/// The state that only the combiner needs.
pub(super) struct CombinerResources {
    pub(super) store: StoreFactory,
    pub(super) buckets: Vec<StoreHandle>,
    pub(super) prefix: String,
    pub(super) metadata_index: Arc<AtomicI64>,
}

impl Threads<'_> {
    /// Starts the shards, and the combiner if the remote WAL is enabled. After an error, the caller must [`halt`] the
    /// threads that did start.
    pub(super) fn start(
        &self,
        shards: Vec<Receiver<ShardMessage>>,
        resources: &ShardResources,
        combiner: Receiver<CombinerMessage>,
        bucket: Option<CombinerResources>,
    ) -> Result<(), ServerError> {
        let next_connection_id = Arc::new(AtomicU64::new(1));
        let quotas = QuotaManager::new(self.config.quota_window, self.metrics.api.quotas.clone());
        let connection_quotas = ConnectionQuotas::new(Arc::new(quotas));
        let request_memory = RequestMemory::new(self.config.memory.request_bytes);
        let replication_quotas = ReplicationQuotas::default();
        for (number, inbox) in shards.into_iter().enumerate() {
            let start = ShardStart {
                id: ShardId::new(number),
                config: self.config.clone(),
                inbox,
                mailboxes: self.mailboxes.clone(),
                metrics: self.metrics.clone(),
                log_dirs: resources.log_dirs.clone(),
                checkpoint: resources.checkpoint.clone(),
                listen: resources.listen.clone(),
                inter_broker: resources.inter_broker.clone(),
                applied_metadata_index: resources.applied_metadata_indexes[number].clone(),
                failure: self.failure.clone(),
                bucket: self.bucket.clone(),
                replication_quotas: replication_quotas.clone(),
                next_connection_id: next_connection_id.clone(),
                connection_quotas: connection_quotas.clone(),
                request_memory: request_memory.for_shard(),
                tier: resources.tier.clone(),
                backup: resources.backup.clone(),
            };
            let cpu = self.config.shard_cpus.of_shard(number);
            let spec = ShardSpec { name: format!("shard-{number}"), cpu };
            self.spawn(spec, Box::new(move || Box::pin(shard::run(start))))?;
        }
        let Some(bucket) = bucket else { return Ok(()) };
        self.start_combiner(combiner, bucket)
    }

    /// Starts the combiner. Object stores are not `Send`, so they are created on its thread.
    fn start_combiner(&self, inbox: Receiver<CombinerMessage>, bucket: CombinerResources) -> Result<(), ServerError> {
        let CombinerResources { store, buckets, prefix, metadata_index } = bucket;
        let start = CombinerArgs {
            config: self.config.clone(),
            inbox,
            shards: self.mailboxes.to_shards(ShardMessage::RemoteWal),
            control: self.mailboxes.control.clone(),
            metrics: self.metrics.remote_wal.clone(),
            metadata_index,
            prefix,
            buckets,
            bucket_state: self.bucket.clone(),
        };
        let spec = ShardSpec { name: "combiner".to_owned(), cpu: self.config.combiner_cpu };
        let main = Box::new(move || -> Pin<Box<dyn Future<Output = ()>>> {
            Box::pin(async move { combiner::run(start, store()).await })
        });
        self.spawn(spec, main)
    }

    fn spawn(&self, spec: ShardSpec, main: ShardMain) -> Result<(), ServerError> {
        let name = spec.name.clone();
        let handle = self.spawner.start(spec, main).map_err(|source| ServerError::SpawnThread { name, source })?;
        self.handles.lock().unwrap_or_else(PoisonError::into_inner).push(handle);
        Ok(())
    }
}

/// Stops all shards in parallel and returns their final checkpoint entries for each of the log directories.
///
/// Waits for as long as the shards keep closing logs, which they count in `progress`. Returns `None` if a shard hangs.
/// The next start then recovers the logs.
pub(super) async fn stop_shards(
    mailboxes: &Mailboxes,
    log_dirs: &LogDirs,
    progress: &ShutdownProgress,
) -> Option<Vec<ShardCheckpoint>> {
    let mut responses = Vec::new();
    let mut merged = vec![ShardCheckpoint { entries: Vec::new(), is_complete: true }; log_dirs.all().len()];
    let stopping = async {
        for shard in mailboxes.shards.iter() {
            let (reply, response) = oneshot();
            shard.send(ShardMessage::Stop { progress: progress.clone(), reply }).await.ok()?;
            responses.push(response);
        }
        for response in responses {
            merged.iter_mut().zip(response.await?).for_each(|(merged, more)| merge_checkpoint(merged, more));
        }
        Some(())
    };
    let stalled = async {
        loop {
            let closed_logs = progress.closed_logs();
            sleep(SHUTDOWN_TIMEOUT).await;
            if progress.closed_logs() == closed_logs {
                return;
            }
            info!(closed_logs = progress.closed_logs(), "still closing logs");
        }
    };
    if !matches!(either(stopping, stalled).await, Either::Left(Some(()))) {
        warn!("timed out waiting for a shard to stop");
        return None;
    }
    Some(merged)
}

/// Stops the combiner after its requests in flight have finished.
pub(super) async fn stop_combiner(mailboxes: &Mailboxes) {
    let Some(combiner) = &mailboxes.combiner else { return };
    let (reply, response) = oneshot();
    let stopping = timeout(SHUTDOWN_TIMEOUT, async {
        let _ = combiner.send(CombinerMessage::Stop { reply }).await;
        response.await
    });
    if stopping.await.is_err() {
        warn!("timed out waiting for the combiner to finish its uploads");
    }
}

/// Stops all threads immediately after a fatal error, so that nothing more is acknowledged (R6).
pub(super) async fn halt(mailboxes: &Mailboxes) {
    for shard in mailboxes.shards.iter() {
        // A shard that has stopped reading its mailbox ends with the process.
        let _ = timeout(SHUTDOWN_TIMEOUT, shard.send(ShardMessage::Halt)).await;
    }
    if let Some(combiner) = &mailboxes.combiner {
        let (reply, _) = oneshot();
        let _ = timeout(SHUTDOWN_TIMEOUT, combiner.send(CombinerMessage::Stop { reply })).await;
    }
}
