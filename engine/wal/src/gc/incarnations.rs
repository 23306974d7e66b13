//! Renews the labels of the incarnations that this cluster uses, and warns about the others under its prefix (R23).
//!
//! A controller that is restored from an old backup or formatted again starts a new incarnation, and every other
//! cluster has its own. A broker cannot tell whether anyone still needs their objects, which may be the only copy of a
//! cluster that awaits its restore. It therefore never deletes them. An operator does, with `sakia store delete`.
//!
//! That command refuses to delete an incarnation with a recent label. Every broker periodically rewrites the label of
//! each incarnation that it may need: WAL epochs may refer to it, or a log directory may hold newer data that awaits an
//! operator's decision.

use std::collections::BTreeSet;
use std::rc::Rc;
use std::time::Duration;

use sakia_io::{now, sleep};
use sakia_protocol::ids::Uuid;
use sakia_remote::key::normalize_prefix;
use sakia_remote::request::StoreError;
use sakia_store::label::{LabelError, create_or_verify, renew};
use sakia_store::pages::list_dirs;
use tracing::{debug, warn};

use crate::combiner::bucket::Bucket;
use crate::combiner::context::CombinerContext;
use crate::messages::RemoteWalMessage;

/// The interval between passes, unless `remote.wal.retention.ms` is shorter.
const PASS_INTERVAL: Duration = Duration::from_hours(1);

/// The interval at which the task checks whether the broker has registered and has verified its buckets.
const REGISTRATION_POLL_INTERVAL: Duration = Duration::from_millis(200);

/// The interval at which the task checks whether the bucket has lost its ownership marker.
const OWNERSHIP_POLL_INTERVAL: Duration = Duration::from_secs(1);

/// The incarnations whose objects this cluster may read.
struct LiveIncarnations {
    current: Uuid,
    /// Includes `current`.
    all: BTreeSet<Uuid>,
}

/// Renews the labels of the live incarnations in one bucket, once it is known to belong to the cluster.
pub(super) async fn run(context: Rc<CombinerContext>, bucket: Rc<Bucket>) {
    let mut has_searched = false;
    loop {
        let live = if bucket.handle.is_owned() { live_incarnations(&context).await } else { None };
        let Some(live) = live else {
            sleep(REGISTRATION_POLL_INTERVAL).await;
            continue;
        };
        let mut result = renew_labels(&context, &bucket, &live).await;
        if result.is_ok() && !has_searched {
            result = warn_about_others(&context, &bucket, &live).await.map_err(LabelError::Store);
            has_searched = result.is_ok();
        }
        if let Err(error) = result {
            debug!(url = bucket.handle.url(), %error, "failed to renew the labels of a WAL bucket; retrying later");
        }
        // A bucket that has been emptied needs its label again as soon as an operator has claimed it.
        let next_pass_at = now() + PASS_INTERVAL.min(context.config.wal.retention);
        while bucket.handle.is_owned() && now() < next_pass_at {
            sleep(OWNERSHIP_POLL_INTERVAL.min(next_pass_at - now())).await;
        }
    }
}

/// Returns `None` if the broker is not registered yet or is shutting down.
async fn live_incarnations(context: &CombinerContext) -> Option<LiveIncarnations> {
    let current = context.registration()?.incarnation;
    let mut all = context.shards[0].request(|reply| RemoteWalMessage::ReferencedIncarnations { reply }).await?;
    all.extend(context.registration()?.previous_incarnation);
    all.insert(current);
    Some(LiveIncarnations { current, all })
}

async fn renew_labels(context: &CombinerContext, bucket: &Bucket, live: &LiveIncarnations) -> Result<(), LabelError> {
    let store = &*bucket.gc_store;
    for incarnation in &live.all {
        let space = context.space_of(*incarnation);
        match renew(store, &space, bucket.index).await {
            Err(LabelError::Unlabeled { .. }) if *incarnation == live.current => {
                create_or_verify(store, &space, bucket.index).await?;
            }
            // An incarnation without a label has never written to this bucket.
            Ok(()) | Err(LabelError::Unlabeled { .. }) => {}
            Err(error) => return Err(error),
        }
    }
    Ok(())
}

async fn warn_about_others(
    context: &CombinerContext,
    bucket: &Bucket,
    live: &LiveIncarnations,
) -> Result<(), StoreError> {
    let mut others = list_dirs(&*bucket.gc_store, &normalize_prefix(&context.prefix)).await?;
    others.retain(|name| Uuid::parse(name).is_some_and(|id| !live.all.contains(&id)));
    if !others.is_empty() {
        warn!(
            url = bucket.handle.url(), directories = ?others,
            "the WAL prefix also holds objects of other clusters or earlier incarnations, which brokers never delete. \
             That is expected after a restore, whose source must be kept. Otherwise check remote.wal.storage.url, or \
             see `sakia store list` and `sakia store delete`"
        );
    }
    Ok(())
}
