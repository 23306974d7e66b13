//! What earlier incarnations of the cluster left in its buckets, and others under the same prefix that are over (R23).
//!
//! Path: every hour the labels of all incarnations that somebody here may still need are written again → one broker looks for others, and
//! deletes what lies beside a label that nobody has written for long.
//!
//! A controller that was restored from an old copy, or set up anew, begins an incarnation and does not know what lies in the one before
//! it. Its runs may; so may a folder that has seen more than the controller, and keeps what it holds for a person to decide. Another cluster that
//! uses this prefix by mistake renews its own labels.
//! Invariant: objects that replicas confirm are never the only copy, so they go a day after the newest of them; what may be, goes a week after
//! anybody has renewed its label, as folders do that the cluster does not know. Both by the bucket's clock.

use std::collections::BTreeSet;
use std::rc::Rc;
use std::time::Duration;

use sakia_io::{oneshot, sleep};
use sakia_protocol::ids::Uuid;
use sakia_remote::ObjectKey;
use sakia_remote::garbage::cleaner;
use sakia_remote::key::{KeySpace, root_of};
use sakia_remote::store::label::{Disagreement, agree, renew, written_ms};
use sakia_remote::store::pages::{Pages, delete_all, is_older};
use sakia_remote::store::{ObjectStore, StoreError};
use tracing::{debug, info};

use crate::remote_wal::combiner::Combiner;
use crate::remote_wal::combiner::bucket::Bucket;
use crate::remote_wal::messages::RemoteWalMessage;
use crate::remote_wal::object_ack::recovery::INITIAL_RETRY_BACKOFF as OPENING_RETRY;

/// How long objects that alone may hold something stay after the label beside them was renewed for the last time: as folders that the
/// cluster does not know, so that a person may see what was lost.
pub const FORGOTTEN_KEPT: Duration = Duration::from_hours(7 * 24);

/// How long objects that replicas confirm stay after the newest one of an incarnation that nobody here needs.
const LEFT_OBJECTS_KEPT: Duration = Duration::from_hours(24);

/// How often brokers renew the labels of incarnations that they may need, and look for others. At `remote.wal.retention.ms` if that is
/// less.
const INCARNATIONS_EVERY: Duration = Duration::from_hours(1);

/// Whether incarnations are looked for that nobody needs.
#[derive(Clone, Copy, PartialEq, Eq)]
enum Looks {
    Wait,
    Now,
}

/// What somebody here may still ask for in another incarnation.
#[derive(Clone, Copy, PartialEq, Eq)]
enum Need {
    Nothing,
    /// What may be the only copy.
    Gapless,
}

impl Combiner {
    /// Looks after incarnations, for ever.
    pub(crate) async fn tend_incarnations(self: Rc<Self>) {
        let every = INCARNATIONS_EVERY.min(self.settings.wal.retention);
        // A cluster that stood still for long comes back broker by broker: each of them may need something.
        let mut looks = Looks::Wait;
        loop {
            let Some((own, needed)) = self.needed_incarnations().await else {
                sleep(OPENING_RETRY).await;
                continue;
            };
            for bucket in &self.buckets {
                if let Err(why) = self.tend_in(bucket, own, &needed, looks).await {
                    debug!(bucket = bucket.number, "what earlier incarnations left stays, trying again later: {why}");
                }
            }
            looks = Looks::Now;
            sleep(every).await;
        }
    }

    /// The present incarnation, and all whose objects somebody here may ask for. `None` before this broker is registered.
    async fn needed_incarnations(&self) -> Option<(Uuid, BTreeSet<Uuid>)> {
        let own = self.incarnation.get()?;
        let (reply, answer) = oneshot();
        self.shards[0].send(RemoteWalMessage::Incarnations { reply }).await.ok()?;
        let mut needed = answer.await?;
        needed.extend(self.remembered.get());
        needed.insert(own);
        Some((own, needed))
    }

    async fn tend_in(&self, bucket: &Bucket, own: Uuid, needed: &BTreeSet<Uuid>, looks: Looks) -> Result<(), String> {
        let (store, own_space) = (&*bucket.sweep, self.space_of(own));
        agree(store, &own_space, bucket.number).await.map_err(|why| why.to_string())?;
        for incarnation in needed {
            match renew(store, &self.space_of(*incarnation), bucket.number).await {
                // It has nothing here.
                Ok(()) | Err(Disagreement::Unwritten { .. }) => {}
                Err(why) => return Err(why.to_string()),
            }
        }
        if looks == Looks::Wait || cleaner(&own_space, &self.active.borrow()) != Some(self.settings.node_id) {
            return Ok(());
        }
        let others = others_in(store, &root_of(&self.prefix), own).await.map_err(|error| error.to_string())?;
        if others.is_empty() {
            return Ok(());
        }
        // It was written just now.
        let written = written_ms(store, &own_space).await.map_err(|error| error.to_string())?;
        let Some(now_ms) = written else { return Ok(()) };
        for other in others {
            let need = if needed.contains(&other) { Need::Gapless } else { Need::Nothing };
            let cleaned = clean(store, &self.space_of(other), need, now_ms).await;
            if cleaned.map_err(|error| error.to_string())? > 0 {
                info!(bucket = bucket.number, incarnation = %other, "deleted what nobody needs of an earlier incarnation");
            }
        }
        Ok(())
    }
}

/// Incarnations that have something in a bucket, but for the present one. What is no incarnation is passed over.
async fn others_in(store: &dyn ObjectStore, root: &str, own: Uuid) -> Result<BTreeSet<Uuid>, StoreError> {
    let folder = |key: &ObjectKey| Some(key.as_str().strip_prefix(root)?.split_once('/')?.0.to_owned());
    let incarnation =
        |key: &ObjectKey| folder(key).and_then(|name| Uuid::parse(&name).filter(|id| id.to_string() == name));
    let mut others = BTreeSet::new();
    let mut pages = Pages::new(store, root);
    while let Some(page) = pages.next().await? {
        let found = page.iter().filter_map(|object| incarnation(&object.key));
        others.extend(found.filter(|found| *found != own));
        // There may be thousands of pages of one.
        if let Some(name) = page.last().and_then(|last| folder(&last.key)) {
            pages.skip_to(ObjectKey::past(&format!("{root}{name}/")));
        }
    }
    Ok(others)
}

/// Deletes what is over of another incarnation. Gives how many objects.
async fn clean(store: &dyn ObjectStore, other: &KeySpace, need: Need, now_ms: i64) -> Result<usize, StoreError> {
    let (wal, gapless, label) = (other.wal_prefix(), other.gapless_root(), other.label().to_string());
    let before = |kept: Duration| now_ms - i64::try_from(kept.as_millis()).expect("some days");
    let mut deleted = 0;
    if is_older(store, &wal, before(LEFT_OBJECTS_KEPT)).await? {
        deleted += delete_all(store, &wal).await?;
    }
    // The label is looked at last: it is renewed by whoever comes back.
    if need == Need::Nothing
        && is_older(store, &gapless, before(FORGOTTEN_KEPT)).await?
        && is_older(store, &label, before(FORGOTTEN_KEPT)).await?
    {
        deleted += delete_all(store, &gapless).await? + delete_all(store, &label).await?;
    }
    Ok(deleted)
}
