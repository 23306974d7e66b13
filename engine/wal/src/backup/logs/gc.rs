//! Deletes the backups of topics that were deleted or are no longer compacted.
//!
//! No leader is left to do that, so shard 0 of the active broker with the lowest ID does. It lists the backups once
//! after it has started, and then only if a topic has been deleted or a config has changed.

use std::cell::Cell;
use std::collections::BTreeSet;
use std::rc::Rc;
use std::sync::Arc;
use std::time::Duration;

use sakia_io::{TaskPriority, sleep, spawn};
use sakia_protocol::ids::TopicId;
use sakia_remote::request::ListedObject;
use sakia_remote::{ObjectKey, StoreError};
use sakia_replica::replica_manager::{ReplicaListener, ReplicaManager};
use sakia_store::pages::Pages;
use tracing::warn;

use crate::backup::retention::delete;
use crate::backup::{BackupKeySpace, BackupStores};

/// The time between two checks, as a multiple of `backup.interval.ms`.
const INTERVALS_PER_CHECK: u32 = 20;

pub struct LogBackupCollector {
    replicas: Rc<ReplicaManager>,
    stores: Rc<BackupStores>,
    /// Whether the bucket may have backups that no topic needs.
    is_due: Cell<bool>,
}

impl LogBackupCollector {
    /// Creates the collector, registers it with the replica manager, and spawns its task, which runs until the shard
    /// stops.
    pub fn start(replicas: Rc<ReplicaManager>, stores: Rc<BackupStores>, interval: Duration) {
        let collector = Rc::new(Self { replicas, stores, is_due: Cell::new(true) });
        collector.replicas.add_listener(&collector);
        spawn(TaskPriority::Background, collector.run(interval)).detach();
    }

    async fn run(self: Rc<Self>, interval: Duration) {
        let node_id = self.replicas.config.node_id;
        loop {
            sleep(interval * INTERVALS_PER_CHECK).await;
            let is_first = self.replicas.with_image(|image| image.active_brokers().min()) == Some(node_id);
            if is_first
                && self.stores.is_first_usable()
                && self.is_due.take()
                && let Err(error) = self.collect().await
            {
                self.is_due.set(true);
                warn!(%error, "failed to delete the backups of deleted topics; retrying later");
            }
        }
    }

    async fn collect(&self) -> Result<(), StoreError> {
        let space = self.replicas.with_image(|image| BackupKeySpace::of(&self.stores.prefix, image));
        let prefix = space.logs_prefix();
        let mut pages = Pages::new(self.stores.first(), &prefix);
        while let Some(page) = pages.next().await? {
            let last = page.last().and_then(|last| space.parse_log_part(&last.key));
            if let Some((key, _)) = last.filter(|(key, _)| self.is_compacted(key.topic_id)) {
                pages.skip_to(ObjectKey::after_prefix(&format!("{prefix}{}/", key.topic_id)));
            }
            // A chain that began at a later index belongs to a topic or a config that this broker does not know yet.
            let index = self.replicas.with_image(|image| image.index);
            let is_obsolete = |object: &ListedObject| {
                let part = space.parse_log_part(&object.key);
                part.is_some_and(|(key, name)| name.chain.index <= index && !self.is_compacted(key.topic_id))
            };
            let obsolete = page.into_iter().filter(is_obsolete).map(|object| object.key).collect();
            delete(self.stores.first(), obsolete).await?;
        }
        Ok(())
    }

    fn is_compacted(&self, id: TopicId) -> bool {
        let topic = self.replicas.with_image(|image| image.topic(&id).cloned());
        topic.is_some_and(|topic| self.replicas.metadata().topic_config(&topic).is_compacted())
    }
}

impl ReplicaListener for LogBackupCollector {
    fn on_topics_deleted(self: Rc<Self>, _topics: Arc<BTreeSet<String>>) {
        self.is_due.set(true);
    }

    fn on_topic_configs_changed(self: Rc<Self>) {
        self.is_due.set(true);
    }
}
