//! Deletes the backups that later ones have superseded. It runs only after an upload, so an idle broker sends nothing.

use std::cell::{Cell, RefCell};
use std::collections::{BTreeMap, BTreeSet};
use std::rc::Rc;
use std::time::Duration;

use sakia_io::{Instant, now};
use sakia_protocol::ids::PartitionIndex;
use sakia_remote::limits::DELETE_KEYS_MAX;
use sakia_remote::{ObjectKey, StoreError};
use sakia_store::ObjectStore;
use sakia_store::pages::list_all;

use super::format::{BackupObject, OffsetsBackup, OffsetsVersions};

/// The number of metadata backups that a bucket keeps.
const RETAINED_IMAGES: usize = 10;

/// The number of backups of each partition of a coordinator topic that a bucket keeps.
const RETAINED_OFFSETS: usize = 3;

/// The minimum interval between searches for the offsets backups of other writers and of uploads that seemed to fail.
const SCAN_INTERVAL: Duration = Duration::from_hours(1);

/// Describes a new backup. `prefix` is the key prefix of all backups of its kind.
#[derive(Clone)]
pub(super) enum Retention {
    Metadata { prefix: String },
    Offsets { prefix: String, versions: OffsetsVersions },
}

/// Deletes old backups from one bucket.
#[derive(Default)]
pub(super) struct BackupCleaner {
    /// The cleaners of the kinds of offsets, by key prefix.
    offsets: RefCell<BTreeMap<String, Rc<OffsetsCleaner>>>,
}

/// Deletes the old backups of one kind of offsets.
#[derive(Default)]
struct OffsetsCleaner {
    /// The offsets backups that are known to have reached the bucket, and are not known to be superseded.
    offsets: RefCell<BTreeMap<ObjectKey, OffsetsVersions>>,
    /// The offsets backups that cannot be decoded. They are left alone, because nothing shows that they are superseded.
    undecodable: RefCell<BTreeSet<ObjectKey>>,
    scanned_at: Cell<Option<Instant>>,
}

impl BackupCleaner {
    /// Deletes what is no longer needed now that the bucket has the backup `key`.
    pub(super) async fn clean_up(
        &self,
        store: &dyn ObjectStore,
        key: ObjectKey,
        retention: Retention,
    ) -> Result<(), StoreError> {
        match retention {
            Retention::Metadata { prefix } => {
                let listed = list_all(store, &prefix).await?;
                let surplus = listed.len().saturating_sub(RETAINED_IMAGES);
                delete(store, listed.into_iter().take(surplus).map(|object| object.key).collect()).await
            }
            Retention::Offsets { prefix, versions } => {
                let cleaner = self.offsets.borrow_mut().entry(prefix.clone()).or_default().clone();
                cleaner.offsets.borrow_mut().insert(key, versions);
                delete(store, cleaner.take_superseded()).await?;
                if cleaner.scanned_at.get().is_none_or(|scanned_at| now() - scanned_at >= SCAN_INTERVAL) {
                    cleaner.scanned_at.set(Some(now()));
                    cleaner.scan(store, &prefix).await?;
                }
                Ok(())
            }
        }
    }
}

impl OffsetsCleaner {
    /// Reads the offsets backups that this broker does not know. It deletes the superseded ones as it goes, so a broker
    /// that may not delete stops early and does not download a growing number of backups.
    async fn scan(&self, store: &dyn ObjectStore, prefix: &str) -> Result<(), StoreError> {
        let mut unknown = list_all(store, prefix).await?;
        let is_known =
            |key: &ObjectKey| self.offsets.borrow().contains_key(key) || self.undecodable.borrow().contains(key);
        unknown.retain(|object| object.length > 0 && !is_known(&object.key));
        for object in unknown {
            let bytes = match store.get(&object.key, 0..object.length).await {
                Err(StoreError::NotFound) => continue,
                bytes => bytes?,
            };
            let decode = move || OffsetsBackup::decode(&bytes).map(|backup| backup.versions());
            if let Ok(versions) = sakia_io::blocking(decode).await {
                self.offsets.borrow_mut().insert(object.key, versions);
                delete(store, self.take_superseded()).await?;
            } else {
                self.undecodable.borrow_mut().insert(object.key);
            }
        }
        Ok(())
    }

    /// Forgets the superseded offsets backups and returns their keys. If their deletion fails, a scan finds them again.
    fn take_superseded(&self) -> Vec<ObjectKey> {
        let mut backups = self.offsets.borrow_mut();
        let needed = needed_backups(&backups);
        backups.extract_if(.., |key, _| !needed.contains(key)).map(|(key, _)| key).collect()
    }
}

/// Returns the backups that are among the newest [`RETAINED_OFFSETS`] of any partition.
///
/// `backups` may be incomplete or outdated. The newest backups in the bucket are also the newest in any set that
/// contains them, so no writer ever deletes them.
fn needed_backups(backups: &BTreeMap<ObjectKey, OffsetsVersions>) -> BTreeSet<ObjectKey> {
    let mut by_partition: BTreeMap<PartitionIndex, BTreeSet<_>> = BTreeMap::new();
    for (key, versions) in backups {
        for (partition, version) in versions {
            by_partition.entry(*partition).or_default().insert((version, key));
        }
    }
    let newest = by_partition.values().flat_map(|backups| backups.iter().rev().take(RETAINED_OFFSETS));
    newest.map(|(_, key)| (*key).clone()).collect()
}

pub(super) async fn delete(store: &dyn ObjectStore, keys: Vec<ObjectKey>) -> Result<(), StoreError> {
    for keys in keys.chunks(DELETE_KEYS_MAX) {
        store.delete(keys.to_vec()).await?;
    }
    Ok(())
}

#[cfg(test)]
mod tests {
    use sakia_io::sim::World;
    use sakia_io::sleep;
    use sakia_protocol::ids::{LeaderEpoch, Offset};
    use sakia_remote::cost::Verb;
    use sakia_store::SimulatedBucket;

    use super::*;
    use crate::backup::format::{OffsetsVersion, PartitionOffsets};

    /// Uploads a backup of `partitions` in one leader epoch as the writer that owns `cleaner`.
    async fn write(bucket: &SimulatedBucket, cleaner: &BackupCleaner, key: &str, partitions: &[i32], epoch: i32) {
        let version = OffsetsVersion { epoch: LeaderEpoch::new(epoch), end: Offset::new(1) };
        let offsets = PartitionOffsets { version, records: Vec::new() };
        let partitions = partitions.iter().map(|index| (PartitionIndex::new(*index), offsets.clone())).collect();
        let backup = OffsetsBackup { partitions };
        let retention = Retention::Offsets { prefix: key[..2].to_owned(), versions: backup.versions() };
        bucket.overwrite(&ObjectKey::new(key), backup.encode());
        cleaner.clean_up(&bucket.client("one"), ObjectKey::new(key), retention).await.unwrap();
    }

    fn keys(bucket: &SimulatedBucket) -> String {
        bucket.keys().iter().map(ObjectKey::as_str).collect::<Vec<_>>().join(" ")
    }

    #[test]
    fn backup_is_kept_until_all_of_its_partitions_have_enough_later_ones() {
        let world = World::new(1);
        let bucket = SimulatedBucket::new(1);
        let test = async move {
            let [deposed, successor] = [BackupCleaner::default(), BackupCleaner::default()];
            bucket.overwrite(&ObjectKey::new("i/corrupt"), "corrupt".into());
            write(&bucket, &deposed, "i/z1", &[0, 1], 1).await;
            for key in ["i/z2", "i/z3", "i/z4", "i/z5"] {
                write(&bucket, &deposed, key, &[0], 1).await;
            }
            assert_eq!(keys(&bucket), "i/corrupt i/z1 i/z3 i/z4 i/z5", "only z1 has partition 1");
            assert_eq!(bucket.ledger().attempts(Verb::List), 1, "a writer knows its own backups");

            for key in ["i/a1", "i/a2", "i/a3"] {
                write(&bucket, &successor, key, &[0, 1], 2).await;
            }
            assert_eq!(keys(&bucket), "i/a1 i/a2 i/a3 i/corrupt");

            write(&bucket, &deposed, "i/z6", &[0, 1], 1).await;
            sleep(SCAN_INTERVAL).await;
            let gets = bucket.ledger().attempts(Verb::Get);
            write(&bucket, &deposed, "i/z7", &[0, 1], 1).await;
            assert_eq!(keys(&bucket), "i/a1 i/a2 i/a3 i/corrupt", "a deposed writer's backups are older");
            assert_eq!(bucket.ledger().attempts(Verb::Get) - gets, 3, "the corrupt object is not read again");
        };
        world.block_on(&world.machine("one"), 2 * SCAN_INTERVAL, test).expect("the test finishes in time");
    }
}
