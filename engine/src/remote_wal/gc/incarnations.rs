//! Deletes the objects that other incarnations of the cluster have left under its prefix (R23).
//!
//! A controller that is restored from an old backup or formatted again starts a new incarnation. The previous
//! incarnation's objects may still be needed: WAL epochs may refer to them, or a broker's log directory may hold newer
//! data that awaits an operator's decision. Every broker therefore periodically rewrites the label of each incarnation
//! that it may need. A different cluster that uses the same prefix by mistake renews its own labels in the same way.
//!
//! The elected collector deletes the objects of other incarnations, measuring all ages by the store's clock:
//! - Objects of plain streams are never the only copy. They are deleted one day after the newest of them was written.
//! - Objects of sequenced streams may be the only copy. They are deleted one week after the label was last renewed.

use std::collections::BTreeSet;
use std::rc::Rc;
use std::time::Duration;

use sakia_io::{oneshot, sleep};
use sakia_protocol::ids::Uuid;
use sakia_remote::ObjectKey;
use sakia_remote::key::{KeySpace, normalize_prefix};
use sakia_remote::request::StoreError;
use sakia_store::ObjectStore;
use sakia_store::label::{LabelError, create_or_verify, modified_ms, renew};
use sakia_store::pages::{Pages, delete_all, is_older_than};
use tracing::{debug, info};

use super::WalGc;
use crate::remote_wal::combiner::bucket::Bucket;
use crate::remote_wal::combiner::context::CombinerContext;
use crate::remote_wal::messages::RemoteWalMessage;

/// How long objects that may be the only copy of their records are kept after their label was last renewed. Stray
/// partition directories are kept equally long, so that an operator can inspect what was lost.
const ORPHAN_RETENTION: Duration = Duration::from_hours(7 * 24);

/// How long the plain streams of another incarnation are kept after their newest object was written.
const PLAIN_STREAM_RETENTION: Duration = Duration::from_hours(24);

/// The interval between passes, unless `remote.wal.retention.ms` is shorter.
const PASS_INTERVAL: Duration = Duration::from_hours(1);

/// The interval at which the task checks whether the broker has registered.
const REGISTRATION_POLL_INTERVAL: Duration = Duration::from_millis(200);

/// The incarnations whose objects this cluster may read.
struct LiveIncarnations {
    current: Uuid,
    /// Includes `current`.
    all: BTreeSet<Uuid>,
}

/// Periodically renews the labels of live incarnations and deletes the expired objects of other incarnations.
pub(super) async fn run(gc: Rc<WalGc>) {
    let context = &gc.context;
    let interval = PASS_INTERVAL.min(context.config.wal.retention);
    // The first pass deletes nothing. After a long outage the brokers return one by one, and each needs time to renew
    // the labels that it depends on.
    let mut may_delete = false;
    loop {
        let Some(live) = live_incarnations(context).await else {
            sleep(REGISTRATION_POLL_INTERVAL).await;
            continue;
        };
        for bucket in &context.buckets {
            let mut result = renew_labels(context, bucket, &live).await;
            if result.is_ok() && may_delete && gc.is_elected_collector(&context.space_of(live.current)) {
                result = collect_other_incarnations(context, bucket, &live).await.map_err(LabelError::Store);
            }
            if let Err(error) = result {
                debug!(bucket = bucket.index, %error, "failed to clean up earlier incarnations; retrying later");
            }
        }
        may_delete = true;
        sleep(interval).await;
    }
}

/// Returns `None` if the broker is not registered yet or is shutting down.
async fn live_incarnations(context: &CombinerContext) -> Option<LiveIncarnations> {
    let current = context.registration()?.incarnation;
    let (reply, response) = oneshot();
    context.shards[0].send(RemoteWalMessage::ReferencedIncarnations { reply }).await.ok()?;
    let mut all = response.await?;
    all.extend(context.registration()?.previous_incarnation);
    all.insert(current);
    Some(LiveIncarnations { current, all })
}

async fn renew_labels(context: &CombinerContext, bucket: &Bucket, live: &LiveIncarnations) -> Result<(), LabelError> {
    let store = &*bucket.gc_store;
    create_or_verify(store, &context.space_of(live.current), bucket.index).await?;
    for incarnation in &live.all {
        match renew(store, &context.space_of(*incarnation), bucket.index).await {
            // An incarnation without a label has never written to this bucket.
            Ok(()) | Err(LabelError::Unlabeled { .. }) => {}
            Err(error) => return Err(error),
        }
    }
    Ok(())
}

/// Deletes the expired objects of all other incarnations in one bucket. The labels must have just been renewed.
async fn collect_other_incarnations(
    context: &CombinerContext,
    bucket: &Bucket,
    live: &LiveIncarnations,
) -> Result<(), StoreError> {
    let store = &*bucket.gc_store;
    let others = list_other_incarnations(store, &normalize_prefix(&context.prefix), live.current).await?;
    if others.is_empty() {
        return Ok(());
    }
    // The modification time of the renewed label is the store's current time.
    let Some(now_ms) = modified_ms(store, &context.space_of(live.current)).await? else { return Ok(()) };
    for incarnation in others {
        let space = context.space_of(incarnation);
        let mut objects = delete_plain_streams(store, &space, now_ms).await?;
        if !live.all.contains(&incarnation) {
            objects += delete_sequenced_streams(store, &space, now_ms).await?;
        }
        if objects > 0 {
            info!(bucket = bucket.index, %incarnation, objects, "deleted WAL objects of an earlier incarnation");
        }
    }
    Ok(())
}

/// Returns the incarnations other than `current` that have objects below `root`. Keys that do not start with an
/// incarnation ID are ignored.
async fn list_other_incarnations(
    store: &dyn ObjectStore,
    root: &str,
    current: Uuid,
) -> Result<BTreeSet<Uuid>, StoreError> {
    let dir = |key: &ObjectKey| Some(key.as_str().strip_prefix(root)?.split_once('/')?.0.to_owned());
    let incarnation =
        |key: &ObjectKey| dir(key).and_then(|name| Uuid::parse(&name).filter(|id| id.to_string() == name));
    let mut others = BTreeSet::new();
    let mut pages = Pages::new(store, root);
    while let Some(page) = pages.next().await? {
        others.extend(page.iter().filter_map(|object| incarnation(&object.key)).filter(|id| *id != current));
        // Skip the rest of the last incarnation, which may have thousands of pages.
        if let Some(name) = page.last().and_then(|last| dir(&last.key)) {
            pages.skip_to(ObjectKey::after_prefix(&format!("{root}{name}/")));
        }
    }
    Ok(others)
}

/// Deletes an incarnation's plain streams if they have expired. Returns the number of deleted objects.
async fn delete_plain_streams(store: &dyn ObjectStore, space: &KeySpace, now_ms: i64) -> Result<usize, StoreError> {
    let prefix = space.wal_prefix();
    if !is_older_than(store, &prefix, cutoff_ms(now_ms, PLAIN_STREAM_RETENTION)).await? {
        return Ok(0);
    }
    delete_all(store, &prefix).await
}

/// Deletes an incarnation's sequenced streams and its label if both have expired. Returns the number of deleted
/// objects.
async fn delete_sequenced_streams(store: &dyn ObjectStore, space: &KeySpace, now_ms: i64) -> Result<usize, StoreError> {
    let (streams, label, cutoff) =
        (space.sequenced_root(), space.label().to_string(), cutoff_ms(now_ms, ORPHAN_RETENTION));
    // The label is checked last, because a broker that returns in the meantime renews it.
    if !is_older_than(store, &streams, cutoff).await? || !is_older_than(store, &label, cutoff).await? {
        return Ok(0);
    }
    Ok(delete_all(store, &streams).await? + delete_all(store, &label).await?)
}

fn cutoff_ms(now_ms: i64, retention: Duration) -> i64 {
    now_ms - i64::try_from(retention.as_millis()).expect("the retention is a few days")
}
