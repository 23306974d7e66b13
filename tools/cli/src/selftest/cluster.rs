//! The running cluster under test: its brokers, its buckets and its health.

use std::time::Duration;

use sakia_admin::format::quantity;
use sakia_admin::health::Severity;
use sakia_client::{Bootstrap, BrokerAddress, metrics};
use serde_json::json;

use super::SelftestArgs;
use super::network::NetworkTarget;
use super::report::{Outcome, Status};
use crate::cluster::health;
use crate::cluster::survey::Survey;
use crate::error::CliError;
use crate::properties::Properties;

/// The time after which a node counts as unresponsive.
pub(super) const REQUEST_TIMEOUT: Duration = Duration::from_secs(5);

/// The keys that the prediction reads. Defaults that depend on memory follow this machine, not the brokers'.
const PREDICTION_KEYS: [&str; 11] = [
    "default.replication.factor",
    "remote.wal.fallback.after.ms",
    "remote.wal.log.manager.combiner.queue.size",
    "remote.wal.log.manager.combiner.task.interval.ms",
    "remote.wal.log.manager.combiner.task.upload.bytes",
    "remote.wal.log.manager.combiner.thread.pool.size",
    "remote.wal.monthly.budget.usd",
    "remote.wal.price.list",
    "remote.wal.price.overrides",
    "remote.wal.put.rate.max",
    "remote.wal.retention.ms",
];

pub(super) struct Cluster {
    pub(super) survey: Survey,
    /// This includes all brokers, because a fault may hit the bootstrap servers.
    pub(super) bootstrap: Bootstrap,
    /// The number of unfenced brokers.
    pub(super) brokers: usize,
    pub(super) has_remote_wal: bool,
    pub(super) has_tiered_storage: bool,
    /// The URLs are `None` if they are unset, replaced by `--bucket`, or hidden because they contain credentials.
    pub(super) wal_url: Option<String>,
    pub(super) tier_url: Option<String>,
    pub(super) prediction_settings: Properties,
}

impl Cluster {
    pub(super) fn inspect(args: &SelftestArgs) -> Result<Self, CliError> {
        const WAL: &str = "remote.log.wal.storage.system.enable";
        const WAL_URL: &str = "remote.wal.storage.url";
        const TIER: &str = "remote.log.storage.system.enable";
        const TIER_URL: &str = "remote.log.storage.url";
        let mut bootstrap = args.connection.bootstrap()?.clone();
        let survey = Survey::start(&bootstrap, REQUEST_TIMEOUT)?;
        let keys = [&[WAL, WAL_URL, TIER, TIER_URL][..], &PREDICTION_KEYS].concat();
        let results = survey.on_each_broker(|id, client| client.broker_configs(id, &keys));
        let brokers = results.len();
        let configs = results.into_iter().map(|(_, configs)| configs).reduce(Result::or);
        let configs =
            configs.ok_or_else(|| CliError::failed("all brokers are fenced; see `sakia cluster health`"))??;
        let is_enabled = |key| configs.get(key).is_some_and(|value| value == "true");
        let is_tested = |switch| is_enabled(switch) && args.bucket.is_none();
        let url = |switch, key| configs.get(key).filter(|url| is_tested(switch) && !url.is_empty()).cloned();
        let addresses = survey.brokers.iter().flat_map(|it| BrokerAddress::advertised(it.broker_id, &it.host, it.port));
        bootstrap.addresses.extend(addresses);
        Ok(Self {
            survey,
            bootstrap,
            brokers,
            has_remote_wal: is_enabled(WAL),
            has_tiered_storage: is_enabled(TIER),
            wal_url: url(WAL, WAL_URL),
            tier_url: url(TIER, TIER_URL),
            prediction_settings: configs
                .into_iter()
                .filter(|(key, _)| PREDICTION_KEYS.contains(&key.as_str()))
                .collect(),
        })
    }

    /// Returns the unfenced brokers.
    pub(super) fn network_targets(&self) -> Result<Vec<NetworkTarget>, CliError> {
        let connector = self.bootstrap.connector.with_default_client_id("sakia-selftest");
        let mut targets = Vec::new();
        for broker in self.survey.brokers.iter().filter(|broker| !broker.is_fenced) {
            let address = BrokerAddress::advertised(broker.broker_id, &broker.host, broker.port)?;
            targets.push(NetworkTarget::Broker { node_id: broker.broker_id, address, connector: connector.clone() });
        }
        Ok(targets)
    }

    pub(super) fn check_health(&self) -> Result<Outcome, CliError> {
        let health = health::check(&self.survey);
        let pages = self.survey.on_responding_broker(|client| metrics::collect(client, Some(&["sakia_build_info"])))?;
        let mut text = health.to_text() + "\n";
        let mut brokers = Vec::new();
        for broker in &pages.brokers {
            let version = metrics::version_in(&broker.page).unwrap_or_default();
            let zone = broker.rack.as_deref().unwrap_or("none");
            text += &format!("broker {}: version {version}, zone {zone}\n", broker.id);
            brokers.push(json!({ "id": broker.id, "version": version, "rack": broker.rack }));
        }
        let severity = health.health.status;
        Ok(Outcome {
            status: if severity == Severity::Healthy { Status::Passed } else { Status::Failed },
            summary: format!("{}, {}", severity.name(), quantity(self.survey.brokers.len(), "broker")),
            text,
            details: json!({ "health": health, "brokers": brokers }),
        })
    }
}
