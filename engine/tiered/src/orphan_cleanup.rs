//! Deletes objects that no metadata refers to.
//!
//! Each leader scans its partition for objects of unknown segments, which appear when an upload completes after its
//! segment was deleted. One broker of the cluster scans for topics that were deleted while their leaders were down.
//!
//! Invariant: an orphaned object is kept for [`ORPHAN_RETENTION`]. It may be the only copy of its records if the
//! metadata topic lost data or the controller was restored from a backup, and an operator needs time to recover it.
//!
//! Invariant: the topics of another cluster are never deleted, even if it has the same cluster ID. See
//! [`sakia_store::ownership::exclusive_since_ms`].

use std::rc::Rc;
use std::time::Duration;

use sakia_io::{now, sleep};
use sakia_remote::request::ListedObject;
use sakia_remote::{ObjectKey, StoreError};
use sakia_store::ObjectStore;
use sakia_store::ownership::exclusive_since_ms;
use sakia_store::pages::{Pages, clock_ms, delete_all, is_older_than};
use tracing::{debug, info, warn};

use crate::TieredStorage;
use crate::error::TieringError;
use crate::leader_task::LeaderTask;

/// The minimum age of an orphaned object before it is deleted. Stray log directories are kept for as long.
pub const ORPHAN_RETENTION: Duration = Duration::from_hours(7 * 24);

/// The interval between scans, which is long because listings cost money. The first scan runs soon after an election.
const SCAN_INTERVAL: Duration = Duration::from_hours(24);

/// Deletes the partition's old objects that belong to no known segment, if a scan is due.
pub(crate) async fn delete_orphaned_objects(task: &LeaderTask) -> Result<(), TieringError> {
    let LeaderTask { service, state, generation } = task;
    if state.last_orphan_scan.get().is_some_and(|(scanned, at)| scanned == *generation && now() - at < SCAN_INTERVAL) {
        return Ok(());
    }
    let key = state.key();
    let topic = state.topic();
    let space = service.key_space();
    if state.first_missing_offset().is_some() {
        // An unknown object may be all that is left of the missing records.
        state.last_orphan_scan.set(Some((*generation, now())));
        return Ok(());
    }
    let prefix = space.partition_prefix(&key);
    let mut pages = Pages::new(&*service.store, &prefix);
    let is_orphan = |object: &ListedObject| {
        space.segment_of(&key, &object.key).is_some_and(|id| !state.catalog.borrow().contains(id))
    };
    while let Some(mut page) = pages.next().await? {
        task.check_leader()?;
        if !page.iter().any(is_orphan) {
            continue;
        }
        let cutoff_ms = orphan_cutoff_ms(&*service.store, &prefix).await?;
        task.check_leader()?;
        page.retain(|object| object.modified_ms < cutoff_ms && is_orphan(object));
        let orphans: Vec<ObjectKey> = page.into_iter().map(|object| object.key).collect();
        if !orphans.is_empty() {
            info!(topic, objects = orphans.len(), "deleting orphaned objects from tiered storage");
            service.store.delete(orphans).await?;
        }
    }
    state.last_orphan_scan.set(Some((*generation, now())));
    Ok(())
}

/// Periodically deletes the objects of unknown topics, while this broker is the active broker with the lowest ID.
pub(crate) async fn run_topic_cleanup_loop(service: Rc<TieredStorage>) {
    let replicas = &service.replicas;
    replicas.metadata().wait_until_loaded().await;
    loop {
        sleep(replicas.config.tiered_storage.task_interval * 4).await;
        let is_collector = replicas.with_image(|image| image.active_brokers().min() == Some(replicas.config.node_id));
        if !is_collector || !service.handle.is_owned() {
            continue;
        }
        match delete_unknown_topics(&service).await {
            Ok(()) => sleep(SCAN_INTERVAL).await,
            Err(error) => debug!(%error, "failed to scan tiered storage for deleted topics; will retry"),
        }
    }
}

/// Lists the store with one request per topic, and deletes the topics that the metadata image does not contain.
async fn delete_unknown_topics(service: &TieredStorage) -> Result<(), StoreError> {
    let store = &*service.store;
    let space = service.key_space();
    let cluster_id = service.replicas.with_image(|image| image.cluster_id.clone());
    let since_ms = exclusive_since_ms(store, &service.prefix, &cluster_id).await?;
    let mut after: Option<ObjectKey> = None;
    let mut foreign_topics: usize = 0;
    loop {
        let page = store.list(space.root(), after.as_ref()).await?;
        let Some(first) = page.objects.first() else { break };
        let Some(topic_id) = space.topic_of(&first.key) else {
            // Sakia did not write this object, so the scan skips its whole directory.
            let name = first.key.as_str();
            let dir = name[space.root().len()..].find('/').map(|end| &name[..space.root().len() + end]);
            after = Some(dir.map_or_else(|| first.key.clone(), |dir| ObjectKey::after_prefix(&format!("{dir}/"))));
            continue;
        };
        let prefix = space.topic_prefix(topic_id);
        let is_unknown = service.replicas.with_image(|image| image.topic(&topic_id).is_none());
        if is_unknown && since_ms.is_none_or(|since_ms| first.modified_ms < since_ms) {
            foreign_topics += 1;
        } else if is_unknown && is_older_than(store, &prefix, orphan_cutoff_ms(store, &prefix).await?).await? {
            warn!(topic = %topic_id, "deleting remote segments of an unknown topic that are older than 7 days");
            delete_all(store, &prefix).await?;
        }
        after = Some(ObjectKey::after_prefix(&prefix));
    }
    if foreign_topics > 0 {
        warn!(
            url = service.handle.url(),
            topics = foreign_topics,
            "tiered storage holds unknown topics that may belong to another cluster with the same cluster ID, so \
             brokers do not delete them. `sakia tier verify` lists them, and `sakia store delete` deletes them"
        );
    }
    Ok(())
}

/// Returns the modification time before which an orphaned object may be deleted.
///
/// The time comes from the store, because a broker clock that is a week ahead would defeat [`ORPHAN_RETENTION`].
/// Reading it writes a temporary object under `prefix`, which no other task may be scanning.
async fn orphan_cutoff_ms(store: &dyn ObjectStore, prefix: &str) -> Result<i64, StoreError> {
    let now_ms = clock_ms(store, ObjectKey::new(&format!("{prefix}now"))).await?;
    Ok(now_ms - i64::try_from(ORPHAN_RETENTION.as_millis()).expect("a week in milliseconds fits in i64"))
}
