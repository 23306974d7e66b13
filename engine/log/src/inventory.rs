//! The inventory of a broker's logs, which tells a log that is missing from one that was never created (R3).
//!
//! A broker can crash after it was assigned a replica and before it has created the log. Such a replica has
//! acknowledged nothing and may start empty, whereas a partition has to wait for a log that has disappeared.
//!
//! Every log directory lists the logs of the whole broker, as empty files `sakia-inventory/<topic id>-<partition>`.
//! The files are not synced. An entry matters only if its log is missing, and the next start adds it again otherwise.

use std::collections::BTreeSet;
use std::io;
use std::path::{Path, PathBuf};

use sakia_io::{File, OpenOptions, fs};
use sakia_protocol::ids::{PartitionIndex, TopicIdPartition, Uuid};

use crate::maintenance::remove_if_exists;

const DIR: &str = "sakia-inventory";

/// Returns the entries in a log directory, or `None` if it has no inventory.
///
/// # Errors
/// Returns an I/O error if the inventory exists but cannot be read.
pub async fn read(log_dir: &Path) -> io::Result<Option<BTreeSet<TopicIdPartition>>> {
    match fs::list_dir(&log_dir.join(DIR)).await {
        Ok(entries) => Ok(Some(entries.iter().filter_map(|entry| parse(&entry.name)).collect())),
        Err(error) if error.kind() == io::ErrorKind::NotFound => Ok(None),
        Err(error) => Err(error),
    }
}

/// Makes `logs` the entries in a log directory, and creates the inventory if necessary.
///
/// # Errors
/// Returns an I/O error if a file system operation fails.
pub async fn replace(log_dir: &Path, logs: &BTreeSet<TopicIdPartition>) -> io::Result<()> {
    fs::create_dir_all(&log_dir.join(DIR)).await?;
    let listed = read(log_dir).await?.unwrap_or_default();
    for key in logs.difference(&listed) {
        add(log_dir, *key).await?;
    }
    for key in listed.difference(logs) {
        remove(log_dir, *key).await?;
    }
    Ok(())
}

/// Adds an entry unless it exists.
///
/// # Errors
/// Returns an I/O error if the file cannot be created.
pub async fn add(log_dir: &Path, key: TopicIdPartition) -> io::Result<()> {
    File::open(&path(log_dir, key), OpenOptions { create: true, direct: false, write: true }).await.map(drop)
}

/// Removes an entry if it exists.
///
/// # Errors
/// Returns an I/O error if the file cannot be removed.
pub async fn remove(log_dir: &Path, key: TopicIdPartition) -> io::Result<()> {
    remove_if_exists(&path(log_dir, key)).await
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
    use super::*;

    #[test]
    fn entry_is_named_after_topic_id_and_partition() {
        let name = "AAECAwQFBgcICQoLDA0-Dw-12";
        assert_eq!(path("/data".as_ref(), parse(name).unwrap()), Path::new("/data/sakia-inventory").join(name));
        for other in ["orders-12", "AAECAwQFBgcICQoLDA0-Dw", "AAECAwQFBgcICQoLDA0-Dw--1"] {
            assert_eq!(parse(other), None, "{other}");
        }
    }
}
