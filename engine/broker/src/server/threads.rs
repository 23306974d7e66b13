//! Starts and stops a broker's shard threads and its combiner thread.

use std::sync::{Arc, Mutex, PoisonError};

use sakia_io::sync::select::{Either, either};
use sakia_io::{ShardHandle, ShardMain, ShardSpec, Spawner, oneshot, sleep, timeout};
use sakia_replica::replica_manager::messages::ShardCheckpoint;
use sakia_replica::shard::log_dir::LogDirs;
use sakia_wal::combiner;
use sakia_wal::combiner::CombinerArgs;
use sakia_wal::messages::CombinerMessage;
use tracing::{info, warn};

use super::error::ServerError;
use super::log_dir::merge_checkpoint;
use super::mailboxes::{Mailboxes, ShardMessage};
use super::{ShutdownProgress, StoreFactory, shard};
use crate::server::SHUTDOWN_TIMEOUT;
use crate::server::shard::ShardStart;

/// The handles of all threads other than the control thread.
pub(super) type ThreadHandles = Arc<Mutex<Vec<ShardHandle>>>;

/// Starts the shards, and the combiner if the remote WAL is enabled. After an error, the caller must [`halt`] the
/// threads that did start.
pub(super) fn start_all(
    spawner: &dyn Spawner,
    handles: &ThreadHandles,
    shards: Vec<ShardStart>,
    combiner: Option<(CombinerArgs, StoreFactory)>,
) -> Result<(), ServerError> {
    for shard in shards {
        let number = shard.id.index();
        let spec = ShardSpec { name: format!("shard-{number}"), cpu: shard.config.shard_cpus.of_shard(number) };
        start(spawner, handles, spec, Box::new(move || Box::pin(shard::run(shard))))?;
    }
    let Some((args, open_stores)) = combiner else { return Ok(()) };
    let spec = ShardSpec { name: "combiner".to_owned(), cpu: args.config.combiner_cpu };
    // Object stores are not `Send`, so they are created on the combiner's thread.
    start(spawner, handles, spec, Box::new(move || Box::pin(async move { combiner::run(args, open_stores()).await })))
}

pub(super) fn start(
    spawner: &dyn Spawner,
    handles: &ThreadHandles,
    spec: ShardSpec,
    main: ShardMain,
) -> Result<(), ServerError> {
    let name = spec.name.clone();
    let handle = spawner.start(spec, main).map_err(|source| ServerError::SpawnThread { name, source })?;
    handles.lock().unwrap_or_else(PoisonError::into_inner).push(handle);
    Ok(())
}

/// Stops all shards in parallel and returns their final checkpoint entries for each of the log directories.
///
/// As in Kafka, this waits for as long as the disks need. Returns `None` if a shard has ended without closing its logs.
/// The next start then recovers them.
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
    let reporting = async {
        loop {
            sleep(SHUTDOWN_TIMEOUT).await;
            info!(closed_logs = progress.closed_logs(), "still closing logs");
        }
    };
    if !matches!(either(stopping, reporting).await, Either::<_, ()>::Left(Some(()))) {
        warn!("a shard has stopped without closing its logs");
        return None;
    }
    Some(merged)
}

/// Stops the combiner after its requests in flight have finished.
pub(super) async fn stop_combiner(mailboxes: &Mailboxes) {
    let Some(combiner) = &mailboxes.combiner else { return };
    if timeout(SHUTDOWN_TIMEOUT, combiner.request(|reply| CombinerMessage::Stop { reply })).await.is_err() {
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
