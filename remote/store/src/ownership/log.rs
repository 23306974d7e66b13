//! Reads and extends the ownership log of a store, and finds out through it whether the owner is running.
//!
//! Records are create-only, so each generation has one writer. That writer then deletes the earlier records, which lets
//! the owner see with one GET that its record is still the latest. A slow writer can create a generation again that was
//! deleted, so a record counts only once a listing has shown it to be the latest. See docs/design/ownership.md.

use std::rc::Rc;
use std::time::Duration;

use sakia_io::{now, sleep};
use sakia_protocol::binary::DecodeError;
use sakia_remote::key::{ObjectKey, normalize_prefix};
use sakia_remote::limits::DELETE_KEYS_MAX;
use sakia_remote::owner::record::{Owner, OwnershipRecord, log_dir};
use sakia_remote::request::{CreateOnly, ListedObject, Put, StoreError};

use super::exists;
use crate::ObjectStore;
use crate::corruption::CorruptionCheck;
use crate::pages::list_all;

/// The interval at which the owner checks its record. A broker deletes objects only for this long after a check.
pub const CHECK_INTERVAL: Duration = Duration::from_secs(5);

/// How long the owner has to respond to a challenge. Half of it is left for a slow store or a failover.
pub const CHALLENGE_TIMEOUT: Duration = CHECK_INTERVAL.saturating_mul(2);

/// The interval at which a challenger looks for a response.
const RESPONSE_POLL_INTERVAL: Duration = Duration::from_millis(500);

/// The ownership log of one cluster ID in one store. Each method can be repeated after an error.
pub struct OwnershipLog {
    store: Rc<dyn ObjectStore>,
    dir: String,
}

/// The record that was the latest when the log was read.
#[derive(Clone, PartialEq, Eq, Debug)]
pub struct LatestRecord {
    pub record: OwnershipRecord,
    generation: u64,
    /// The keys of earlier records that still exist.
    superseded: Vec<ObjectKey>,
}

#[derive(Clone, PartialEq, Eq, Debug)]
pub enum ChallengeOutcome {
    /// The owner has not responded, so the challenger may append to this record.
    Vacant(LatestRecord),
    /// The owner or another challenger has appended a record.
    Superseded,
}

impl OwnershipLog {
    /// `name` is that of the store within its cluster, such as `wal0`.
    pub fn new(store: Rc<dyn ObjectStore>, prefix: &str, cluster_id: &str, name: &str) -> Self {
        Self { store, dir: format!("{}{}", normalize_prefix(prefix), log_dir(cluster_id, name)) }
    }

    /// Returns the latest record, or `None` if the log is empty. The owner of a corrupt record is [`Owner::Unknown`].
    ///
    /// # Errors
    /// The store's error, or [`StoreError::Rejected`] if a later release has written the record.
    pub async fn read(&self) -> Result<Option<LatestRecord>, StoreError> {
        let with_generation = |object: ListedObject| {
            let generation: u64 = object.key.as_str().strip_prefix(&self.dir)?.parse().ok()?;
            (self.key(generation) == object.key).then_some((generation, object))
        };
        let mut records: Vec<_> =
            list_all(&*self.store, &self.dir).await?.into_iter().filter_map(with_generation).collect();
        let Some((generation, object)) = records.pop() else { return Ok(None) };
        let superseded = records.into_iter().map(|(_, object)| object.key).collect();
        Ok(Some(LatestRecord { record: self.download(&object).await?, generation, superseded }))
    }

    async fn download(&self, object: &ListedObject) -> Result<OwnershipRecord, StoreError> {
        let mut corruption = CorruptionCheck::default();
        loop {
            let bytes = match self.store.get(&object.key, 0..object.length).await {
                Err(StoreError::NotFound) => {
                    return Err(StoreError::Transient { reason: format!("{} was replaced meanwhile", object.key) });
                }
                result => result?,
            };
            match OwnershipRecord::decode(&bytes) {
                Ok(record) => return Ok(record),
                Err(error @ DecodeError::UnknownVersion(..)) => {
                    return Err(StoreError::Rejected { reason: format!("{}: {error}", object.key) });
                }
                Err(_) if corruption.confirm(&bytes)? => return Ok(OwnershipRecord::new(Owner::Unknown)),
                Err(_) => {}
            }
        }
    }

    /// Returns whether a record still exists, and has therefore been neither challenged nor replaced.
    ///
    /// # Errors
    /// The store's error.
    pub async fn is_current(&self, latest: &LatestRecord) -> Result<bool, StoreError> {
        exists(&*self.store, &self.key(latest.generation)).await
    }

    /// Appends `record` unless another one already follows `previous`. Returns the latest record afterwards, which
    /// shows who has won.
    ///
    /// # Errors
    /// The store's error. The record may have been appended.
    pub async fn append(
        &self,
        previous: Option<&LatestRecord>,
        record: OwnershipRecord,
    ) -> Result<LatestRecord, StoreError> {
        let key = self.key(previous.map_or(0, |previous| previous.generation.saturating_add(1)));
        let put = |create_only| self.store.put(Put { key: key.clone(), parts: vec![record.encode()], create_only });
        match put(CreateOnly::Yes).await {
            Ok(()) | Err(StoreError::AlreadyExists) => {}
            // Tiered storage does not require conditional writes. Only simultaneous writers need them here.
            Err(StoreError::Rejected { .. }) => put(CreateOnly::No).await?,
            Err(error) => return Err(error),
        }
        let missing = || StoreError::Transient { reason: format!("{key} was written, but is not listed") };
        let mut latest = self.read().await?.ok_or_else(missing)?;
        match self.delete_superseded(&mut latest).await {
            // A cluster that may not delete objects can still use the store.
            Ok(()) | Err(StoreError::Rejected { .. }) => Ok(latest),
            Err(error) => Err(error),
        }
    }

    async fn delete_superseded(&self, latest: &mut LatestRecord) -> Result<(), StoreError> {
        for keys in latest.superseded.chunks(DELETE_KEYS_MAX) {
            self.store.delete(keys.to_vec()).await?;
        }
        latest.superseded.clear();
        Ok(())
    }

    /// Asks the owner in `latest` to show that it is running, and gives it [`CHALLENGE_TIMEOUT`] for that.
    ///
    /// # Errors
    /// The store's error. The client must be allowed to delete, because that is how the owner learns of the challenge.
    pub async fn challenge(&self, mut latest: LatestRecord) -> Result<ChallengeOutcome, StoreError> {
        let challenge = OwnershipRecord { is_challenged: true, ..latest.record };
        if latest.record != challenge {
            latest = self.append(Some(&latest), challenge).await?;
        }
        if latest.record != challenge {
            return Ok(ChallengeOutcome::Superseded);
        }
        self.delete_superseded(&mut latest).await?;
        // The time in which the store is slow or fails does not count, because the owner may be waiting for it too.
        let mut waited = Duration::ZERO;
        let mut reached_at = now();
        while waited < CHALLENGE_TIMEOUT {
            sleep(RESPONSE_POLL_INTERVAL).await;
            match self.is_current(&latest).await {
                Ok(false) => return Ok(ChallengeOutcome::Superseded),
                Ok(true) => {
                    waited += RESPONSE_POLL_INTERVAL;
                    reached_at = now();
                }
                Err(error) if now() - reached_at >= CHECK_INTERVAL / 2 => return Err(error),
                Err(_) => {}
            }
        }
        Ok(ChallengeOutcome::Vacant(latest))
    }

    /// Returns the latest record once it is certain that no running cluster owns the store, or `None` if one does.
    ///
    /// # Errors
    /// The store's error.
    pub async fn wait_until_vacant(&self, latest: LatestRecord) -> Result<Option<LatestRecord>, StoreError> {
        if let Owner::Successor(_) | Owner::Restore(_) = latest.record.owner {
            return Ok(Some(latest));
        }
        Ok(match self.challenge(latest).await? {
            ChallengeOutcome::Vacant(latest) => Some(latest),
            ChallengeOutcome::Superseded => None,
        })
    }

    /// Passes a [vacant](Self::wait_until_vacant) store to `owner`. Returns `false` if another owner has taken it first.
    ///
    /// # Errors
    /// The store's error.
    pub async fn pass_to(&self, vacant: &LatestRecord, owner: Owner) -> Result<bool, StoreError> {
        let record = OwnershipRecord::new(owner);
        Ok(vacant.record == record || self.append(Some(vacant), record).await?.record == record)
    }

    fn key(&self, generation: u64) -> ObjectKey {
        ObjectKey::new(&format!("{}{generation:020}", self.dir))
    }
}

#[cfg(test)]
mod tests {
    use bytes::Bytes;
    use sakia_io::sim::World;
    use sakia_io::{TaskPriority, spawn};
    use sakia_protocol::ids::Uuid;
    use sakia_remote::owner::record::RestoreOwner;

    use super::*;
    use crate::SimulatedBucket;

    fn record(number: u8) -> OwnershipRecord {
        let id = Uuid::from_bytes([number; 16]);
        OwnershipRecord::new(Owner::Restore(RestoreOwner { restore_id: id, source_incarnation: id }))
    }

    fn with_log(test: impl AsyncFnOnce(SimulatedBucket, Rc<OwnershipLog>) + 'static) {
        let world = World::new(1);
        let testing = async move {
            let bucket = SimulatedBucket::new(1);
            let log = OwnershipLog::new(Rc::new(bucket.client("one")), "p", "cluster", "wal0");
            test(bucket, Rc::new(log)).await;
        };
        world.block_on(&world.machine("one"), Duration::from_mins(5), testing).unwrap();
    }

    #[test]
    fn stale_writer_loses_even_if_its_generation_was_deleted() {
        with_log(async |bucket, log| {
            let first = log.append(None, record(1)).await.unwrap();
            let second = log.append(Some(&first), record(2)).await.unwrap();
            assert_eq!(log.append(Some(&first), record(9)).await.unwrap(), second);
            let third = log.append(Some(&second), record(3)).await.unwrap();
            assert_eq!(log.append(Some(&first), record(9)).await.unwrap(), third);
            assert_eq!([log.is_current(&second).await, log.is_current(&third).await], [Ok(false), Ok(true)]);
            assert_eq!(bucket.keys(), [ObjectKey::new("p/owners/cluster/wal0/00000000000000000002")]);
        });
    }

    #[test]
    fn challenge_succeeds_only_if_the_owner_stays_silent() {
        with_log(async |_, log| {
            let owned = log.append(None, record(1)).await.unwrap();
            let owner = log.clone();
            let _responding = spawn(TaskPriority::Foreground, async move {
                sleep(CHECK_INTERVAL).await;
                owner.append(owner.read().await.unwrap().as_ref(), record(1)).await.unwrap();
            });
            assert_eq!(log.challenge(owned).await, Ok(ChallengeOutcome::Superseded));
            let started_at = now();
            let outcome = log.challenge(log.read().await.unwrap().unwrap()).await;
            assert!(matches!(outcome, Ok(ChallengeOutcome::Vacant(_))) && now() - started_at >= CHALLENGE_TIMEOUT);
        });
    }

    #[test]
    fn owner_of_a_corrupt_record_is_unknown() {
        with_log(async |bucket, log| {
            log.append(None, record(1)).await.unwrap();
            bucket.overwrite(&bucket.keys()[0], Bytes::from_static(b"no record"));
            assert_eq!(log.read().await.unwrap().unwrap().record.owner, Owner::Unknown);
        });
    }
}
