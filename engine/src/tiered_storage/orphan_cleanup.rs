//! Segments of deleted topics that nobody deleted, since whoever led them was gone.
//!
//! Path: one broker of the cluster lists the slow store, topic by topic: one request for each that exists.
//! Invariant: what nothing but the store may hold stays for as long as folders do that the cluster has forgotten: a controller may have been
//! restored from an old copy, and a person may want to see what was lost.

use std::rc::Rc;

use sakia_io::sleep;
use sakia_remote::store::pages::{delete_all, is_older};
use sakia_remote::{ObjectKey, StoreError};
use tracing::{debug, warn};

use super::metadata_topic::ShardTier;
use crate::replica_manager::ReplicaManager;
use crate::tiered_storage::limits::TIER_SWEEP_EVERY;

impl ReplicaManager {
    /// Looks for topics that are gone, for ever.
    pub(crate) async fn sweep_tier(self: Rc<Self>) {
        let Some(tier) = self.tier.as_ref().filter(|_| self.id.index() == 0) else { return };
        self.wait_for_cluster().await;
        loop {
            sleep(self.settings.tier.interval * 4).await;
            // The image is known, and this broker is the first of those that serve.
            let sweeps = self.with_image(|image| image.active_brokers().min() == Some(self.settings.node_id));
            if !sweeps {
                continue;
            }
            match self.delete_gone_topics(tier).await {
                Ok(()) => sleep(TIER_SWEEP_EVERY).await,
                Err(why) => debug!("the slow store could not be looked through, trying again: {why}"),
            }
        }
    }

    async fn delete_gone_topics(&self, tier: &ShardTier) -> Result<(), StoreError> {
        let space = tier.reads.space();
        let mut after: Option<ObjectKey> = None;
        loop {
            let page = tier.store.list(space.root(), after.as_ref()).await?;
            let Some(first) = page.objects.first() else { return Ok(()) };
            let Some(topic_id) = space.topic_of(&first.key) else {
                // Somebody else's: its whole folder is stepped over.
                let name = first.key.as_str();
                let folder = name[space.root().len()..].find('/').map(|end| &name[..space.root().len() + end]);
                after = Some(folder.map_or_else(|| first.key.clone(), |folder| ObjectKey::past(&format!("{folder}/"))));
                continue;
            };
            let prefix = space.topic_prefix(topic_id);
            if self.with_image(|image| image.topic(&topic_id).is_none())
                && is_older(&*tier.store, &prefix, tier.forgotten_ms(&prefix).await?).await?
            {
                warn!(topic = %topic_id, "segments of a topic that nobody has known for a week are deleted from the slow store");
                delete_all(&*tier.store, &prefix).await?;
            }
            after = Some(ObjectKey::past(&prefix));
        }
    }
}
