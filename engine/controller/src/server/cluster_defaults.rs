//! Writes the active controller's defaults for elections to the metadata log.
//!
//! Elections are computed when a command is applied, so every controller must find the same values in the log.
//! `server.properties` is their only source. A key is absent until it first differs from Kafka's default.

use std::rc::Rc;
use std::time::Duration;

use sakia_config::{MIN_INSYNC_REPLICAS, UNCLEAN_ELECTION};
use sakia_io::sleep;
use sakia_metadata::image::ConfigResource;
use tracing::info;

use super::ControllerApi;
use crate::ProposeError;
use crate::command::{ConfigChange, ConfigOperation, SetConfigs};

/// The delay after a failed attempt to publish the defaults.
const RETRY_DELAY: Duration = Duration::from_secs(1);

/// The maximum interval between two checks while the metadata log is idle.
const IDLE_CHECK_INTERVAL: Duration = Duration::from_secs(60);

impl ControllerApi {
    /// Publishes the defaults whenever this controller becomes active, so that a restart suffices to change them.
    pub(super) async fn run_cluster_defaults_loop(self: Rc<Self>) {
        loop {
            self.controller.wait_active().await;
            let index = self.controller.commit_index();
            match self.publish_cluster_defaults().await {
                Ok(()) => self.controller.wait_for_entry_after(index, IDLE_CHECK_INTERVAL).await,
                Err(_) => sleep(RETRY_DELAY).await,
            }
        }
    }

    /// Publishes the defaults that differ from those in the log. Broker registration waits for this, so that they are
    /// in the log before the first topic.
    pub(super) async fn publish_cluster_defaults(&self) -> Result<(), ProposeError> {
        let image = self.controller.image();
        let published = image.configs.get(&ConfigResource::Cluster);
        let mut changes = Vec::new();
        for (name, value, default) in [
            (MIN_INSYNC_REPLICAS, self.config.topic_defaults.min_insync_replicas.to_string(), "1"),
            (UNCLEAN_ELECTION, self.config.unclean_election_enabled.to_string(), "false"),
        ] {
            if published.and_then(|configs| configs.get(name)).map_or(default, String::as_str) != value {
                info!(name, value, "setting a cluster default");
                changes.push(ConfigChange { name: name.to_owned(), operation: ConfigOperation::Set, value });
            }
        }
        if changes.is_empty() {
            return Ok(());
        }
        // The image is copied on write, so it must not be held while the entry is applied.
        drop(image);
        self.controller.propose(SetConfigs { resource: ConfigResource::Cluster, changes }).await.map(drop)
    }
}
