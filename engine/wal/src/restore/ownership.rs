//! Takes the stores away from the lost cluster, unless that turns out to be running. See docs/design/ownership.md.

use sakia_io::sync::join::join_all;
use sakia_metadata::Image;
use sakia_metadata::store_claim::StoreId;
use sakia_protocol::ids::Uuid;
use sakia_remote::owner::record::{Owner, RestoreOwner};
use sakia_remote::owner::{marker_key, marker_name};
use sakia_store::ownership::exists;
use sakia_store::ownership::log::{LatestRecord, OwnershipLog};
use sakia_tiered::with_retry;

use super::{BucketLocation, RestoreBuckets, RestoreError, RestoreReport};

/// The ownership logs of a cluster that no running cluster watches. A store without a log has no entry.
pub(super) struct VacantStores(Vec<(StoreId, OwnershipLog, LatestRecord)>);

/// Checks that the tiered storage is the one that the lost cluster has claimed.
///
/// A missing or mistyped URL looks like a store without segments, and later runs would adopt the plan with its empty
/// logs. Even a cluster without tiered topics keeps the backups of compacted topics there.
pub(super) async fn check_tiered_storage(buckets: &RestoreBuckets, image: &Image) -> Result<(), RestoreError> {
    let Some(claim) = image.stores.get(&StoreId::Tiered) else { return Ok(()) };
    let marker = marker_name(&image.cluster_id, claim.incarnation, &StoreId::Tiered.name(), claim.broker_epoch);
    if let Some(BucketLocation { store, prefix }) = &buckets.tiered {
        let key = marker_key(prefix, &marker);
        if with_retry(async || exists(&**store, &key).await).await.map_err(RestoreError::store(&key))? {
            return Ok(());
        }
    }
    Err(RestoreError::ForeignTieredStorage { marker, claimed_url: claim.url.clone() })
}

/// Returns the incarnation that has last owned the first store with backups, if its ownership log names one.
pub(super) async fn last_owner(buckets: &RestoreBuckets, cluster_id: &str) -> Result<Option<Uuid>, RestoreError> {
    let Some((id, log)) = logs(buckets, cluster_id).next() else { return Ok(None) };
    let latest = with_retry(async || log.read().await).await.map_err(RestoreError::store(id))?;
    Ok(latest.and_then(|latest| latest.record.owner.incarnation()))
}

fn logs(buckets: &RestoreBuckets, cluster_id: &str) -> impl Iterator<Item = (StoreId, OwnershipLog)> {
    let wal = (0..).map(StoreId::Wal).zip(&buckets.wal);
    let stores = wal.chain(buckets.tiered.iter().map(|tiered| (StoreId::Tiered, tiered)));
    stores
        .map(move |(id, bucket)| (id, OwnershipLog::new(bucket.store.clone(), &bucket.prefix, cluster_id, &id.name())))
}

impl VacantStores {
    /// Challenges the owners of all stores at once.
    ///
    /// # Errors
    /// [`RestoreError::ClusterRunning`] if one of them responds.
    pub(super) async fn await_all(buckets: &RestoreBuckets, cluster_id: &str) -> Result<Self, RestoreError> {
        let challenges = logs(buckets, cluster_id).map(async |(id, log)| {
            let read = with_retry(async || log.read().await).await.map_err(RestoreError::store(id))?;
            let Some(latest) = read else { return Ok(None) };
            let vacant = with_retry(async || log.wait_until_vacant(latest.clone()).await).await;
            let vacant = vacant.map_err(RestoreError::store(id))?.ok_or(RestoreError::ClusterRunning(id))?;
            Ok(Some((id, log, vacant)))
        });
        let vacant: Result<Vec<_>, RestoreError> = join_all(challenges).await.into_iter().collect();
        Ok(Self(vacant?.into_iter().flatten().collect()))
    }

    /// Makes the cluster that starts from a restore the only one that may use the stores.
    pub(super) async fn pass_to(&self, report: &RestoreReport) -> Result<(), RestoreError> {
        let owner =
            Owner::Restore(RestoreOwner { restore_id: report.restore_id, source_incarnation: report.incarnation });
        for (id, log, vacant) in &self.0 {
            if !with_retry(async || log.pass_to(vacant, owner).await).await.map_err(RestoreError::store(id))? {
                return Err(RestoreError::ClusterRunning(*id));
            }
        }
        Ok(())
    }
}
