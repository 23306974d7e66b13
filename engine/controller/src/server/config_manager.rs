//! Follows the controller's dynamic config, and writes its limits and its defaults for elections to the metadata log.
//!
//! These are used when a command is applied, so every controller must find the same values in the log. A key is absent
//! until it first differs from its default.
//!
//! - `min.insync.replicas` is copied from `server.properties` only while it is absent, as Kafka does with eligible
//!   leader replicas. It then overrides the file on every node, so leaders and controllers agree. While it is absent,
//!   elections assume 1, which is safe whatever the leaders use.
//! - `unclean.leader.election.enable` and each `ClusterLimit` always follow the active controller's effective value. An
//!   operator's cluster default is one of its sources, and is stored under another name.

use std::rc::Rc;
use std::sync::Arc;
use std::time::Duration;

use sakia_config::{
    BrokerConfig, DynamicBrokerConfig, MIN_INSYNC_REPLICAS, ProcessRole, SkippedValue, TopicConfig, UNCLEAN_ELECTION,
};
use sakia_io::sleep;
use sakia_io::sync::local_mutex::{LocalMutex, LocalMutexGuard};
use sakia_metadata::cluster_limit::ClusterLimit;
use sakia_metadata::image::{ConfigResource, Configs};
use sakia_network::node_security::NodeSecurity;
use sakia_protocol::ids::BrokerId;
use tracing::{info, warn};

use super::ConfigRepository;
use crate::command::{ConfigChange, ConfigOperation, SetConfigs};
use crate::migration::convert_configs;
use crate::{Controller, ProposeError};

/// The delay after a failed attempt to publish the defaults.
const RETRY_DELAY: Duration = Duration::from_secs(1);

/// The maximum interval between two checks while the metadata log is idle.
const IDLE_CHECK_INTERVAL: Duration = Duration::from_secs(60);

/// How often a controller with TLS checks whether its keystores or truststores have been set dynamically.
const STORE_CHECK_INTERVAL: Duration = Duration::from_secs(1);

/// The config of this controller, and the lock that serializes its changes to the configs of the cluster.
pub(super) struct ConfigManager {
    controller: Controller,
    at_startup: Arc<BrokerConfig>,
    /// Read this through [`Self::current`], which updates it.
    dynamic: DynamicBrokerConfig,
    change_lock: LocalMutex,
}

impl ConfigManager {
    pub(super) fn new(controller: Controller, at_startup: Arc<BrokerConfig>) -> Self {
        let dynamic = DynamicBrokerConfig::new(at_startup.clone());
        Self { controller, at_startup, dynamic, change_lock: LocalMutex::default() }
    }

    /// Returns the config without dynamic values.
    pub(super) fn at_startup(&self) -> &BrokerConfig {
        &self.at_startup
    }

    /// Returns the guard to hold from the validation of a config change until the change has been applied.
    pub(super) async fn lock(&self) -> LocalMutexGuard<'_> {
        self.change_lock.lock().await
    }

    /// Returns this controller's config with the dynamic values of its current image.
    pub(super) fn current(&self) -> Arc<BrokerConfig> {
        let skipped = self.dynamic.update(&self.controller.image()).unwrap_or_default();
        for SkippedValue { scope, name, error } in skipped {
            info!(?scope, name, %error, "this controller does not use a dynamic config");
        }
        self.dynamic.snapshot()
    }

    /// Passes dynamic keystores and truststores to the listeners. On a combined node, the broker does that.
    pub(super) async fn run_store_config_loop(self: Rc<Self>, security: NodeSecurity) {
        let has_tls = self.at_startup.security.listeners.values().any(|listener| listener.tls.is_some());
        if !has_tls || self.at_startup.has_role(ProcessRole::Broker) {
            return;
        }
        loop {
            security.reconfigure(&self.current().security);
            sleep(STORE_CHECK_INTERVAL).await;
        }
    }

    /// Publishes the defaults whenever this controller is active and they differ from those in the log.
    pub(super) async fn run_cluster_defaults_loop(self: Rc<Self>) {
        self.controller.wait_active().await;
        self.warn_if_min_insync_is_overridden();
        loop {
            self.controller.wait_active().await;
            let index = self.controller.commit_index();
            match self.convert_early_configs().await.and(self.publish_cluster_defaults().await) {
                Ok(()) => self.controller.wait_for_entry_after(index, IDLE_CHECK_INTERVAL).await,
                Err(_) => sleep(RETRY_DELAY).await,
            }
        }
    }

    async fn convert_early_configs(&self) -> Result<(), ProposeError> {
        if convert_configs(&self.controller.image()).is_empty() {
            return Ok(());
        }
        let _guard = self.lock().await;
        let commands = convert_configs(&self.controller.image());
        for command in commands {
            info!(resource = ?command.resource, "converting the dynamic prices of an early build");
            self.controller.propose_if_valid(command).await?;
        }
        Ok(())
    }

    /// Publishes the defaults that differ from those in the log. Broker registration waits for this, so that they are
    /// in the log before the first topic.
    pub(super) async fn publish_cluster_defaults(&self) -> Result<(), ProposeError> {
        if self.unpublished_defaults().is_empty() {
            return Ok(());
        }
        // An operator's change may be in flight, and must not be overwritten.
        let _guard = self.lock().await;
        let changes = self.unpublished_defaults();
        if changes.is_empty() {
            return Ok(());
        }
        for ConfigChange { name, value, .. } in &changes {
            info!(name, value, "setting a default for all controllers");
        }
        self.controller.propose(SetConfigs { resource: ConfigResource::Cluster, changes }).await.map(drop)
    }

    fn unpublished_defaults(&self) -> Vec<ConfigChange> {
        let config = self.current();
        let image = self.controller.image();
        let published = |name: &str| image.configs.get(&ConfigResource::Cluster)?.get(name).map(String::as_str);
        let min_insync = self.at_startup.topic_defaults.min_insync_replicas.to_string();
        let unclean = config.unclean_election_enabled.to_string();
        let changes = [
            (published(MIN_INSYNC_REPLICAS).is_none() && min_insync != "1")
                .then_some((MIN_INSYNC_REPLICAS, min_insync)),
            (published(UNCLEAN_ELECTION).unwrap_or("false") != unclean).then_some((UNCLEAN_ELECTION, unclean)),
        ];
        let set =
            |(name, value): (&str, _)| ConfigChange { name: name.to_owned(), operation: ConfigOperation::Set, value };
        let limits = ClusterLimit::ALL.into_iter().zip(config.cluster_limits);
        let limits = limits.filter(|(limit, value)| limit.value(&image) != *value);
        let limits = limits.map(|(limit, value)| (limit.key(), value.to_string()));
        changes.into_iter().flatten().chain(limits).map(set).collect()
    }

    fn warn_if_min_insync_is_overridden(&self) {
        let in_file = self.at_startup.topic_defaults.min_insync_replicas;
        let cluster_default = self.current().topic_defaults.min_insync_replicas;
        if in_file != cluster_default && self.at_startup.properties.contains_key(MIN_INSYNC_REPLICAS) {
            warn!(
                in_file,
                cluster_default,
                "the cluster default overrides min.insync.replicas in server.properties; change it with `sakia config \
                 alter --cluster`"
            );
        }
    }
}

impl ConfigRepository for ConfigManager {
    fn topic(&self, name: &str) -> Option<(Configs, Rc<TopicConfig>)> {
        let overrides = self.controller.image().topic_named(name)?.configs.clone();
        let (effective, _) = self.dynamic.current().topic_defaults.with_committed_overrides(&overrides);
        Some((overrides, Rc::new(effective)))
    }

    fn group(&self, group_id: &str) -> Option<Configs> {
        self.controller.image().group_configs(group_id).cloned()
    }

    fn is_in_maintenance(&self, broker: BrokerId) -> bool {
        self.controller.image().is_in_maintenance(broker)
    }
}
