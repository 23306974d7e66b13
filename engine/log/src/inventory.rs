//! The inventory of a broker's logs, which tells a log that is missing from one that was never created (R3).
//!
//! A broker can crash after it was assigned a replica and before it has created the log. Such a replica has
//! acknowledged nothing and may start empty, whereas a partition has to wait for a log that has disappeared.
//!
//! Every log directory lists the logs of the whole broker, as empty files `sakia-inventory/<topic id>-<partition>`.
//!
//! A directory that was offline misses the logs that were created in the others meanwhile. The file `log-dirs.<count>`
//! therefore makes an inventory invalid once a directory has been removed from `log.dirs`.
//!
//! A log that replaces a missing one has a later *generation*, which the file `<topic id>-<partition>.<generation>`
//! records. If the missing log returns, the other directories thus show that it is superseded. A generation is the
//! metadata index at which the log was put in use, so it can be compared with a directory's `metadata-seen`.

use std::collections::{BTreeMap, BTreeSet};
use std::io;
use std::path::Path;

use sakia_io::{File, OpenOptions, fs};
use sakia_protocol::ids::{PartitionIndex, TopicIdPartition, Uuid};

use crate::files::{create_dir_durably, remove_if_exists};

const DIR: &str = "sakia-inventory";

/// What one log directory knows about the logs in all directories of its broker.
#[derive(Clone, Default, PartialEq, Eq, Debug)]
pub struct Inventory {
    /// The logs that the broker should have, or `None` if the directory has no valid list.
    pub logs: Option<BTreeSet<TopicIdPartition>>,
    /// The latest generation of each log that has replaced another.
    pub generations: BTreeMap<TopicIdPartition, u64>,
}

impl Inventory {
    /// Returns whether the list is valid and does not have the log.
    pub fn rules_out(&self, key: &TopicIdPartition) -> bool {
        self.logs.as_ref().is_some_and(|logs| !logs.contains(key))
    }

    /// Returns the latest generation of a log, which is 0 unless it has replaced another.
    pub fn generation(&self, key: &TopicIdPartition) -> u64 {
        self.generations.get(key).copied().unwrap_or(0)
    }
}

/// Reads the inventory of one of `log_dir_count` log directories.
///
/// # Errors
/// Returns an I/O error if the inventory exists but cannot be listed.
pub async fn read(log_dir: &Path, log_dir_count: usize) -> io::Result<Inventory> {
    let entries = match fs::list_dir(&log_dir.join(DIR)).await {
        Err(error) if error.kind() == io::ErrorKind::NotFound => return Ok(Inventory::default()),
        entries => entries?,
    };
    let names = || entries.iter().map(|entry| entry.name.as_str());
    let count_file = count_file(log_dir_count);
    let logs = names().any(|name| name == count_file).then(|| names().filter_map(parse).collect());
    let mut generations = BTreeMap::new();
    for (key, generation) in names().filter_map(parse_generation) {
        let latest = generations.entry(key).or_default();
        *latest = generation.max(*latest);
    }
    Ok(Inventory { logs, generations })
}

/// Durably replaces the inventory of one of `log_dir_count` log directories.
///
/// # Errors
/// Returns an I/O error if the disk fails or is full. The inventory may then have both old and new entries.
pub async fn replace(log_dir: &Path, log_dir_count: usize, inventory: &Inventory) -> io::Result<()> {
    let dir = log_dir.join(DIR);
    create_dir_durably(&dir).await?;
    let existing: BTreeSet<String> = fs::list_dir(&dir).await?.into_iter().map(|entry| entry.name).collect();
    let logs = inventory.logs.iter().flatten().map(|key| log_file(*key));
    let generations = inventory.generations.iter().map(|(key, generation)| generation_file(*key, *generation));
    let mut names: BTreeSet<String> = logs.chain(generations).collect();
    for name in names.difference(&existing) {
        create(&dir.join(name)).await?;
    }
    // The list becomes valid only once it is complete.
    fs::sync_dir(&dir).await?;
    if inventory.logs.is_some() {
        create(&dir.join(count_file(log_dir_count))).await?;
        names.insert(count_file(log_dir_count));
    }
    for name in existing.difference(&names) {
        remove_if_exists(&dir.join(name)).await?;
    }
    fs::sync_dir(&dir).await
}

/// Adds a log of this generation to the inventory of one of `log_dir_count` log directories.
///
/// # Errors
/// Returns an I/O error if the entry cannot be created or synced.
pub async fn add(log_dir: &Path, log_dir_count: usize, key: TopicIdPartition, generation: u64) -> io::Result<()> {
    let dir = log_dir.join(DIR);
    create(&dir.join(log_file(key))).await?;
    if generation > 0 {
        create(&dir.join(generation_file(key, generation))).await?;
    } else if log_dir_count == 1 {
        // A sole directory that goes missing takes its inventory with it.
        return Ok(());
    }
    fs::sync_dir(&dir).await
}

/// Removes an entry if it exists.
///
/// # Errors
/// Returns an I/O error if the entry exists but cannot be removed.
pub async fn remove(log_dir: &Path, key: TopicIdPartition) -> io::Result<()> {
    remove_if_exists(&log_dir.join(DIR).join(log_file(key))).await
}

async fn create(path: &Path) -> io::Result<()> {
    File::open(path, OpenOptions { create: true, direct: false, write: true }).await.map(drop)
}

fn count_file(log_dir_count: usize) -> String {
    format!("log-dirs.{log_dir_count}")
}

fn log_file(key: TopicIdPartition) -> String {
    format!("{}-{}", key.topic_id, key.partition)
}

fn generation_file(key: TopicIdPartition, generation: u64) -> String {
    format!("{}.{generation}", log_file(key))
}

fn parse_generation(name: &str) -> Option<(TopicIdPartition, u64)> {
    let (log, generation) = name.rsplit_once('.')?;
    Some((parse(log)?, generation.parse().ok()?))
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

    const TIMEOUT: Duration = Duration::from_secs(60);

    fn key(partition: i32) -> TopicIdPartition {
        parse(&format!("AAECAwQFBgcICQoLDA0-Dw-{partition}")).unwrap()
    }

    fn with_log(partition: i32, generation: u64) -> Inventory {
        Inventory { logs: Some([key(partition)].into()), generations: [(key(partition), generation)].into() }
    }

    #[test]
    fn list_is_valid_only_for_the_same_number_of_log_dirs() {
        let world = World::new(1);
        let test = async {
            let log_dir = Path::new("/data");
            replace(log_dir, 2, &with_log(0, 1)).await.unwrap();
            assert_eq!(read(log_dir, 2).await.unwrap(), with_log(0, 1));
            assert_eq!(read(log_dir, 1).await.unwrap(), Inventory { logs: None, ..with_log(0, 1) });
            replace(log_dir, 1, &with_log(1, 2)).await.unwrap();
            assert_eq!(read(log_dir, 1).await.unwrap(), with_log(1, 2));
            assert_eq!(read(log_dir, 2).await.unwrap().logs, None);
        };
        world.block_on(&world.machine("broker"), TIMEOUT, test).unwrap();
    }

    #[test]
    fn inventory_survives_a_power_loss() {
        for seed in 1..=20 {
            let world = World::new(seed);
            let machine = world.machine("broker");
            let log_dir = Path::new("/data");
            let write = async {
                create_dir_durably(log_dir).await.unwrap();
                let empty = Inventory { logs: Some(BTreeSet::new()), ..Inventory::default() };
                replace(log_dir, 2, &empty).await.unwrap();
                add(log_dir, 2, key(0), 9).await.unwrap();
                add(log_dir, 2, key(0), 10).await.unwrap();
            };
            world.block_on(&machine, TIMEOUT, write).unwrap();
            machine.crash(Crash::PowerLoss);
            machine.power_on();
            let found = world.block_on(&machine, TIMEOUT, read(log_dir, 2)).unwrap();
            assert_eq!(found.unwrap(), with_log(0, 10), "seed {seed}");
        }
    }

    #[test]
    fn entry_is_named_after_topic_id_and_partition() {
        assert_eq!(generation_file(key(12), 3), "AAECAwQFBgcICQoLDA0-Dw-12.3");
        for other in ["orders-12", "AAECAwQFBgcICQoLDA0-Dw", "AAECAwQFBgcICQoLDA0-Dw--1", "AAECAwQFBgcICQoLDA0-Dw-1.3"]
        {
            assert_eq!(parse(other), None, "{other}");
        }
    }
}
