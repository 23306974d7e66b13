//! The inventory of a broker's logs, which tells a log that is missing from one that was never created (R3).
//!
//! A broker can crash after it was assigned a replica and before it has created the log. Such a replica has
//! acknowledged nothing and may start empty, whereas a partition has to wait for a log that has disappeared.
//!
//! Every log directory lists the logs of the whole broker, as empty files `sakia-inventory/<topic id>-<partition>`.
//! The inventory is synced at startup. Later entries are not: one matters only if its log is missing, and the next start
//! adds it again otherwise.
//!
//! A directory that was offline misses the logs that were created in the others meanwhile. The file `log-dirs.<count>`
//! therefore makes an inventory invalid once a directory has been removed from `log.dirs`.

use std::collections::BTreeSet;
use std::io;
use std::path::{Path, PathBuf};

use sakia_io::{File, OpenOptions, fs};
use sakia_protocol::ids::{PartitionIndex, TopicIdPartition, Uuid};

use crate::maintenance::remove_if_exists;
use crate::recovery::create_dir_durably;

const DIR: &str = "sakia-inventory";

/// Returns the entries in a log directory, or `None` unless they were written for `log_dir_count` log directories.
///
/// # Errors
/// Returns an I/O error if the inventory exists but cannot be read.
pub async fn read(log_dir: &Path, log_dir_count: usize) -> io::Result<Option<BTreeSet<TopicIdPartition>>> {
    let entries = match fs::list_dir(&log_dir.join(DIR)).await {
        Err(error) if error.kind() == io::ErrorKind::NotFound => return Ok(None),
        entries => entries?,
    };
    if entries.iter().all(|entry| entry.name != count_file(log_dir_count)) {
        return Ok(None);
    }
    Ok(Some(entries.iter().filter_map(|entry| parse(&entry.name)).collect()))
}

/// Durably makes `logs` the entries in one of `log_dir_count` log directories, and creates the inventory if necessary.
///
/// # Errors
/// Returns an I/O error if a file system operation fails.
pub async fn replace(log_dir: &Path, log_dir_count: usize, logs: &BTreeSet<TopicIdPartition>) -> io::Result<()> {
    let dir = log_dir.join(DIR);
    let count_file = count_file(log_dir_count);
    create_dir_durably(&dir).await?;
    let mut unlisted = logs.clone();
    for entry in fs::list_dir(&dir).await? {
        let is_current = parse(&entry.name).is_some_and(|key| unlisted.remove(&key));
        if !is_current && entry.name != count_file {
            remove_if_exists(&dir.join(&entry.name)).await?;
        }
    }
    for key in unlisted {
        add(log_dir, key).await?;
    }
    create(&dir.join(count_file)).await?;
    fs::sync_dir(&dir).await
}

/// Adds an entry unless it exists.
///
/// # Errors
/// Returns an I/O error if the file cannot be created.
pub async fn add(log_dir: &Path, key: TopicIdPartition) -> io::Result<()> {
    create(&path(log_dir, key)).await
}

/// Removes an entry if it exists.
///
/// # Errors
/// Returns an I/O error if the file cannot be removed.
pub async fn remove(log_dir: &Path, key: TopicIdPartition) -> io::Result<()> {
    remove_if_exists(&path(log_dir, key)).await
}

async fn create(path: &Path) -> io::Result<()> {
    File::open(path, OpenOptions { create: true, direct: false, write: true }).await.map(drop)
}

fn count_file(log_dir_count: usize) -> String {
    format!("log-dirs.{log_dir_count}")
}

fn path(log_dir: &Path, key: TopicIdPartition) -> PathBuf {
    log_dir.join(DIR).join(format!("{}-{}", key.topic_id, key.partition))
}

fn parse(name: &str) -> Option<TopicIdPartition> {
    let (topic_id, partition) = name.rsplit_once('-')?;
    let partition = PartitionIndex::from_wire(partition.parse().ok()?)?;
    Some(TopicIdPartition { topic_id: Uuid::parse(topic_id)?, partition })
}

#[cfg(test)]
mod tests {
    use std::time::Duration;

    use sakia_io::sim::{Crash, World};

    use super::*;

    #[test]
    fn inventory_is_valid_only_for_the_same_number_of_log_dirs() {
        let world = World::new(1);
        let test = async {
            let log_dir = Path::new("/data");
            let logs = |partition| BTreeSet::from([parse(&format!("AAECAwQFBgcICQoLDA0-Dw-{partition}")).unwrap()]);
            replace(log_dir, 2, &logs(0)).await.unwrap();
            assert_eq!(read(log_dir, 2).await.unwrap(), Some(logs(0)));
            assert_eq!(read(log_dir, 1).await.unwrap(), None);
            replace(log_dir, 1, &logs(1)).await.unwrap();
            assert_eq!(read(log_dir, 1).await.unwrap(), Some(logs(1)));
            assert_eq!(read(log_dir, 2).await.unwrap(), None);
        };
        world.block_on(&world.machine("broker"), Duration::from_secs(60), test).unwrap();
    }

    #[test]
    fn inventory_survives_a_power_loss() {
        for seed in 1..=20 {
            let world = World::new(seed);
            let (machine, log_dir) = (world.machine("broker"), Path::new("/data"));
            let write = async {
                create_dir_durably(log_dir).await.unwrap();
                replace(log_dir, 1, &BTreeSet::new()).await.unwrap();
            };
            world.block_on(&machine, Duration::from_secs(60), write).unwrap();
            machine.crash(Crash::PowerLoss);
            machine.power_on();
            let found = world.block_on(&machine, Duration::from_secs(60), read(log_dir, 1)).unwrap();
            assert_eq!(found.unwrap(), Some(BTreeSet::new()), "seed {seed}");
        }
    }

    #[test]
    fn entry_is_named_after_topic_id_and_partition() {
        let name = "AAECAwQFBgcICQoLDA0-Dw-12";
        assert_eq!(path("/data".as_ref(), parse(name).unwrap()), Path::new("/data/sakia-inventory").join(name));
        for other in ["orders-12", "AAECAwQFBgcICQoLDA0-Dw", "AAECAwQFBgcICQoLDA0-Dw--1"] {
            assert_eq!(parse(other), None, "{other}");
        }
    }
}
