//! Opens the log directories of a broker, and checks that they fit together.
//!
//! A directory that cannot be read starts out offline, and the broker runs with the others. A configuration mistake,
//! such as a directory that is locked or belongs to another node, stops the start.

use std::collections::BTreeMap;
use std::io;
use std::path::Path;
use std::rc::Rc;
use std::sync::Arc;

use sakia_config::BrokerConfig;
use sakia_controller::server::METADATA_LOG_DIR;
use sakia_io::sync::join::join_all;
use sakia_io::{Signal, fs, random_bytes, wall_clock_ms};
use sakia_log::checkpoint::MetadataCheckpoint;
use sakia_log::future_log::{apply_move_checkpoint, recover_future_logs};
use sakia_log::log_dir::{self, LogDir, PartitionDir};
use sakia_log::{RecoveryInfo, inventory};
use sakia_protocol::ids::{BrokerEpoch, TopicId, TopicIdPartition, Uuid};
use sakia_replica::shard::intact_since;
use sakia_replica::shard::log_dir::{LogDirContents, LogDirOrigin, LogDirState, LogDirs};
use tracing::{error, info, warn};

use super::error::ServerError;
use super::log_dir::{BrokerLogDir, lock};
use super::log_dir_identity::{self, DirIdentity};

/// The number of partition directories that are read at once at startup.
const CONCURRENT_READS_MAX: usize = 64;

pub(super) struct OpenedLogDirs {
    /// The state that is shared with the shards. It includes the directories that could not be opened.
    pub(super) shared: Arc<LogDirs>,
    /// The directories that this process has locked.
    pub(super) locked: Vec<Rc<BrokerLogDir>>,
    /// `cluster.id`, or `None` if every directory is new and the key is not set.
    pub(super) cluster_id: Option<String>,
    pub(super) boot_id: Option<String>,
    /// The broker epoch that shut down cleanly, if every directory in use has its clean shutdown marker (R3).
    pub(super) previous_epoch: Option<BrokerEpoch>,
}

/// Checks the identities of the log directories, locks them and reads their contents. `fatal_error` is raised when the
/// last directory fails later on.
pub(super) async fn open(config: &BrokerConfig, fatal_error: Signal) -> Result<OpenedLogDirs, ServerError> {
    let mut identities = Vec::new();
    for path in &config.log_dirs {
        match log_dir_identity::check(path, config).await {
            identity @ (Ok(_) | Err(ServerError::ReadLogDir { .. })) => identities.push(identity),
            Err(error) => return Err(error),
        }
    }
    let cluster_id = check_identities(config, &identities)?.or_else(|| config.cluster_id.clone());
    let mut locked = Vec::new();
    let states = match read_all(config, identities, &mut locked).await {
        Ok(states) => states,
        Err(error) => {
            restore_clean_shutdown_markers(&locked).await;
            return Err(error);
        }
    };
    let boot_id = locked.iter().find_map(|(_, dir)| dir.boot()).map(|boot| boot.as_str().to_owned());
    let is_in_use = |dir: &LogDirContents| dir.origin == LogDirOrigin::Existing || !dir.partitions.is_empty();
    let in_use = locked.iter().filter(|(index, _)| is_in_use(&states[*index].at_startup));
    let epochs = in_use.map(|(_, dir)| dir.clean_shutdown().and_then(|marker| marker.broker_epoch));
    let previous_epoch = epochs.reduce(|left, right| if left == right { left } else { None }).flatten();
    let shared = LogDirs::new(states, fatal_error);
    let locked = locked.into_iter().map(|(index, dir)| Rc::new(BrokerLogDir::new(dir, index, shared.clone())));
    Ok(OpenedLogDirs { locked: locked.collect(), shared, cluster_id, boot_id, previous_epoch })
}

type Identity = Result<DirIdentity, ServerError>;

/// Checks that the directories are distinct and belong to one cluster, and returns its id.
fn check_identities(config: &BrokerConfig, identities: &[Identity]) -> Result<Option<String>, ServerError> {
    let paths = config.log_dirs.iter().zip(identities);
    let known: Vec<_> = paths
        .filter_map(|(path, identity)| Some((path, identity.as_ref().ok().filter(|found| found.cluster().is_some())?)))
        .collect();
    for (position, (path, identity)) in known.iter().enumerate() {
        for (other_path, other) in &known[..position] {
            let first = (*other_path).clone();
            let second = (*path).clone();
            if identity.directory().is_some_and(|id| other.directory() == Some(id)) {
                return Err(ServerError::DuplicateLogDir { first, second });
            }
            if identity.cluster() != other.cluster() {
                return Err(ServerError::LogDirsOfDifferentClusters { first, second });
            }
        }
    }
    Ok(known.first().and_then(|(_, identity)| identity.cluster().cloned()))
}

/// Returns the state of every directory, and adds those that it locks to `locked`, with their positions.
async fn read_all(
    config: &BrokerConfig,
    identities: Vec<Identity>,
    locked: &mut Vec<(usize, LogDir)>,
) -> Result<Vec<LogDirState>, ServerError> {
    let mut states = Vec::new();
    let mut failures = Vec::new();
    for (index, (path, identity)) in config.log_dirs.iter().zip(identities).enumerate() {
        let contents = match open_one(path, identity, config.log_dirs.len()).await {
            Ok((dir, contents)) => {
                locked.push((index, dir));
                contents
            }
            Err(error @ (ServerError::OpenLogDir { .. } | ServerError::ReadLogDir { .. })) => {
                failures.push(error);
                unreadable_contents()
            }
            Err(error) => return Err(error),
        };
        states.push(LogDirState::with_contents(path.clone(), contents));
    }
    let fatal = if locked.is_empty() { failures.pop() } else { None };
    failures.iter().for_each(log_failure);
    if let Some(error) = fatal {
        return Err(error);
    }
    for index in 0..states.len() {
        if let Err(error) = recover_moves(index, locked, &mut states).await {
            take_offline(index, error, locked, &mut states)?;
        }
    }
    for index in 0..states.len() {
        if let Err(error) = set_aside_superseded_logs(index, &mut states).await {
            take_offline(index, error, locked, &mut states)?;
        }
    }
    check_duplicate_partitions(&states)?;
    Ok(states)
}

fn unreadable_contents() -> LogDirContents {
    LogDirContents { origin: LogDirOrigin::Unreadable, ..LogDirContents::default() }
}

fn log_failure(reason: &ServerError) {
    error!(
        %reason,
        "log directory failed; its partitions are offline until you repair it, or free space on it, and restart the \
         broker. Remove a lost drive from log.dirs"
    );
}

/// Treats a locked directory like one that could not be opened. Returns the error if no other directory is left.
fn take_offline(
    index: usize,
    source: io::Error,
    locked: &mut Vec<(usize, LogDir)>,
    states: &mut [LogDirState],
) -> Result<(), ServerError> {
    let path = states[index].path.clone();
    let error = ServerError::ReadLogDir { path: path.clone(), source };
    if locked.len() == 1 {
        return Err(error);
    }
    log_failure(&error);
    locked.retain(|(position, _)| *position != index);
    states[index] = LogDirState::with_contents(path, unreadable_contents());
    Ok(())
}

/// Completes or cancels the moves to a log directory that the previous process did not finish.
async fn recover_moves(index: usize, locked: &[(usize, LogDir)], states: &mut [LogDirState]) -> io::Result<()> {
    let Some((_, dir)) = locked.iter().find(|(position, _)| *position == index) else { return Ok(()) };
    let has_original = |partition: &PartitionDir, topic_id| {
        let is_found = states.iter().any(|state| state.at_startup.topic_ids.get(partition) == Some(&topic_id));
        (is_found || locked.len() == states.len()).then_some(is_found)
    };
    if recover_future_logs(dir.path(), has_original).await? {
        read_partitions(dir, &mut states[index].at_startup).await?;
    }
    Ok(())
}

async fn open_one(
    path: &Path,
    identity: Identity,
    log_dir_count: usize,
) -> Result<(LogDir, LogDirContents), ServerError> {
    let identity = identity?;
    let dir = lock(path).await?;
    let contents = read_contents(&dir, identity.directory(), log_dir_count).await;
    Ok((dir, contents.map_err(|source| ServerError::ReadLogDir { path: path.to_owned(), source })?))
}

async fn read_contents(dir: &LogDir, directory_id: Option<Uuid>, log_dir_count: usize) -> io::Result<LogDirContents> {
    let path = dir.path();
    let (origin, directory_id) = match directory_id {
        Some(id) => (LogDirOrigin::Existing, id),
        None => (LogDirOrigin::New, Uuid::from_bytes(random_bytes())),
    };
    let metadata_checkpoint = MetadataCheckpoint::read(path).await?;
    let mut contents = LogDirContents { origin, directory_id, metadata_checkpoint, ..LogDirContents::default() };
    contents.total_bytes = fs::disk_space(path).await.ok().map(|space| space.total_bytes).filter(|bytes| *bytes > 0);
    contents.may_be_remounted = origin == LogDirOrigin::Existing && !dir.has_stayed_mounted();
    contents.inventory = inventory::read(path, log_dir_count).await?;
    read_partitions(dir, &mut contents).await?;
    let has_failed = contents.partitions.values().any(|info| info.has_failed);
    let has_kept_writes = (dir.clean_shutdown().is_some() || dir.has_stayed_mounted()) && !has_failed;
    contents.intact_since = intact_since::load(path, has_kept_writes).await?;
    for stray in log_dir::strays(path).await? {
        if let Some(topic_id) = log_dir::read_topic_id(&path.join(&stray.name)).await? {
            contents.strays.entry(topic_id).or_default().push(stray);
        }
    }
    Ok(contents)
}

async fn read_partitions(dir: &LogDir, contents: &mut LogDirContents) -> io::Result<()> {
    let mut partitions = log_dir::partitions(dir.path()).await?;
    // The metadata log of a combined node is named like a partition, but belongs to the controller.
    partitions.retain(|partition| partition.name() != METADATA_LOG_DIR);
    for batch in partitions.chunks(CONCURRENT_READS_MAX) {
        let results = join_all(batch.iter().map(|partition| read_partition(dir, partition))).await;
        for (partition, result) in batch.iter().zip(results) {
            let (topic_id, recovery_info) = result?;
            if let Some(topic_id) = topic_id {
                contents.topic_ids.insert(partition.clone(), topic_id);
            } else if delete_if_unclaimed(&dir.path().join(partition.name())).await? {
                continue;
            }
            contents.partitions.insert(partition.clone(), recovery_info);
        }
    }
    Ok(())
}

/// Deletes a partition directory that holds no log, and returns whether it was one. The inventory then decides whether
/// the log was never created or is lost, as for any missing directory (R3).
async fn delete_if_unclaimed(path: &Path) -> io::Result<bool> {
    if !log_dir::is_unclaimed(path).await? {
        return Ok(false);
    }
    match fs::remove_dir_all(path).await {
        Ok(()) => info!(dir = %path.display(), "deleted an empty partition directory"),
        Err(error) => warn!(dir = %path.display(), %error, "failed to delete an empty partition directory"),
    }
    Ok(true)
}

async fn read_partition(dir: &LogDir, partition: &PartitionDir) -> io::Result<(Option<TopicId>, RecoveryInfo)> {
    let path = dir.path().join(partition.name());
    let topic_id = log_dir::read_topic_id(&path).await?;
    let mut recovery_info = dir.recovery_info(partition);
    apply_move_checkpoint(&path, &mut recovery_info).await?;
    Ok((topic_id, recovery_info))
}

/// Marks as stray the logs that the broker has created again elsewhere while their log directory was missing.
async fn set_aside_superseded_logs(index: usize, states: &mut [LogDirState]) -> io::Result<()> {
    for (name, topic_id) in states[index].at_startup.topic_ids.clone() {
        let key = TopicIdPartition { topic_id, partition: name.partition };
        let mut with_log = states.iter().filter(|state| state.at_startup.topic_ids.get(&name) == Some(&topic_id));
        if !with_log.any(|other| has_newer_log(&other.at_startup, &states[index].at_startup, &key)) {
            continue;
        }
        let LogDirState { path, at_startup, .. } = &mut states[index];
        warn!(
            log_dir = %path.display(), dir = name.name(),
            "marking partition as stray because another log directory has a newer log of it"
        );
        log_dir::mark_stray(path, &name, wall_clock_ms()).await?;
        at_startup.topic_ids.remove(&name);
        at_startup.partitions.remove(&name);
    }
    Ok(())
}

/// Returns whether the log in `dir` is certain to be newer than the one in `other`.
///
/// A later generation is not enough, because the broker may have used the earlier log again while `dir` was missing.
/// `other` must therefore also have seen no metadata since that generation began. This is stricter than
/// [`LogDirs::is_superseded`], because the other log is set aside.
fn has_newer_log(dir: &LogDirContents, other: &LogDirContents, key: &TopicIdPartition) -> bool {
    let (Some(dir_seen), Some(other_seen)) = (dir.metadata_checkpoint, other.metadata_checkpoint) else { return false };
    // Metadata indexes cannot be compared once a controller has been restored from an older copy.
    if other_seen.is_lost || other_seen.incarnation != dir_seen.incarnation {
        return false;
    }
    let generation = dir.inventory.generation(key);
    generation > other.inventory.generation(key) && other_seen.index.get().cast_unsigned() <= generation
}

/// Checks that no partition has a log in two directories. Equal names with different topic ids are no conflict, because
/// one of the topics has been deleted.
fn check_duplicate_partitions(states: &[LogDirState]) -> Result<(), ServerError> {
    let mut owners = BTreeMap::new();
    for state in states {
        for name in state.at_startup.partitions.keys() {
            if let Some(first) = owners.insert((name, state.at_startup.topic_ids.get(name)), &state.path) {
                let second = state.path.clone();
                return Err(ServerError::DuplicatePartition { partition: name.name(), first: first.clone(), second });
            }
        }
    }
    Ok(())
}

/// Puts back the markers that opening the directories removed, so that a rejected start does not count as a crash.
async fn restore_clean_shutdown_markers(locked: &[(usize, LogDir)]) {
    for (_, dir) in locked {
        if let Some(marker) = dir.clean_shutdown()
            && let Err(error) = marker.write(dir.path()).await
        {
            warn!(log_dir = %dir.path().display(), %error, "failed to restore the clean shutdown marker");
        }
    }
}
