//! Changes of dynamic broker configs and cluster defaults, as requests and as faults of the random scenarios.

use std::rc::Rc;
use std::time::Duration;

use sakia_io::sim::Random;
use sakia_metadata::impairment::MAINTENANCE_MODE;
use sakia_protocol::api::error::ErrorCode;
use sakia_protocol::messages::incremental_alter_configs::{
    AlterConfigsResource, AlterableConfig, IncrementalAlterConfigsRequest,
};

use crate::harness::client::{ClientError, KafkaClient, REQUEST_TIMEOUT};
use crate::harness::scenario::{RUN_DURATION, Scenario, Step};

/// Separates the random stream of the config changes from that of the rest of the scenario.
const STREAM: u64 = 0x636f_6e66_6967;

const MIN_INSYNC: &str = "min.insync.replicas";

/// The keys that the scenarios change, with their values. No value weakens a guarantee that the checkers rely on.
const KEYS: &[(&str, &[&str])] = &[
    ("remote.wal.log.manager.combiner.task.interval.ms", &["1", "3", "30", "100"]),
    ("remote.wal.log.manager.combiner.task.upload.bytes", &["4096", "1048576"]),
    ("remote.wal.put.rate.max", &["0", "20"]),
    ("remote.wal.price.overrides", &["puts.1000:0,gets.1000:0", "puts.1000:0.00001,gets.1000:0", "puts.1000:1"]),
    ("remote.wal.adaptive.enable", &["true", "false"]),
    ("remote.wal.adaptive.priority", &["cost", "throughput"]),
    ("remote.wal.compression.type", &["lz4", "zstd"]),
    ("log.remote.wal.storage.enable", &["true", "false"]),
    ("num.replica.fetchers", &["2", "3"]),
    ("log.index.interval.bytes", &["0", "1000"]),
    ("log.flush.interval.messages", &["1", "50"]),
    ("log.cleaner.backoff.ms", &["10", "300"]),
    ("log.cleaner.dedupe.buffer.size", &["480", "65536"]),
    ("log.cleaner.io.max.bytes.per.second", &["1000000"]),
    ("remote.log.manager.copier.thread.pool.size", &["1", "100"]),
    ("remote.log.index.file.cache.total.size.bytes", &["1", "1000000"]),
];

/// Rolling lets the cleaner compact the coordinators' topics, so the checkers must expect that or not read them.
const ROLL_KEY: (&str, &[&str]) = ("log.roll.ms", &["500", "3600000"]);

/// A change of one key.
#[derive(Clone, Copy, Debug)]
pub struct ConfigChange {
    /// The ID of the broker that receives the request.
    pub via: i32,
    /// Whether the change applies only to that broker, rather than to the cluster default.
    pub is_per_broker: bool,
    pub name: &'static str,
    /// The new value, or `None` to delete the key.
    pub value: Option<&'static str>,
}

impl ConfigChange {
    /// Returns the change that sets a cluster default through broker 1.
    pub fn cluster_default(name: &'static str, value: &'static str) -> Self {
        Self { via: 1, is_per_broker: false, name, value: Some(value) }
    }

    /// Returns the change that begins or ends the maintenance mode of a broker.
    pub fn maintenance(broker: i32, is_enabled: bool) -> Self {
        Self { via: broker, is_per_broker: true, name: MAINTENANCE_MODE, value: is_enabled.then_some("true") }
    }

    /// Sends the change once.
    pub async fn send(self, kafka: &KafkaClient) -> Result<ErrorCode, ClientError> {
        let name = self.name.to_owned();
        let value = self.value.map(str::to_owned);
        let configs = vec![AlterableConfig { name, config_operation: i8::from(value.is_none()), value }];
        let resource_name = if self.is_per_broker { self.via.to_string() } else { String::new() };
        let resources = vec![AlterConfigsResource { resource_type: 4, resource_name, configs }];
        let request = IncrementalAlterConfigsRequest { resources, validate_only: false };
        kafka.refresh(&[]).await?;
        let response = kafka.peer(self.via)?.call(&request, 1, REQUEST_TIMEOUT).await?;
        Ok(ErrorCode::from_wire(response.responses[0].error_code))
    }

    /// Sends the change once, amid faults that may prevent it.
    pub async fn attempt(self, kafka: Rc<KafkaClient>) {
        if let Ok(code) = self.send(&kafka).await {
            assert!(!matches!(code, ErrorCode::InvalidRequest | ErrorCode::InvalidConfig), "{self:?}: {code:?}");
        }
    }
}

impl Scenario {
    /// Adds changes of broker configs to half of the seeds.
    pub fn with_random_config_changes(mut self, seed: u64) -> Self {
        let random = &mut Random::seeded(seed ^ STREAM);
        if random.ratio(1, 2) {
            return self;
        }
        // A power loss needs a minimum of 2, and planned transfers need a minimum of 1.
        let is_minimum_free = !self.is_planned && self.spec.configs.iter().all(|(name, _)| *name != MIN_INSYNC);
        let may_roll = !self.internal_topics.is_empty() || (!self.commits && self.transactions.is_empty());
        let keys: Vec<_> = KEYS.iter().copied().chain(may_roll.then_some(ROLL_KEY)).collect();
        for _ in 0..random.within(2..12) {
            let via = i32::try_from(random.index(self.spec.brokers) + 1).expect("value fits the target type");
            let change = if is_minimum_free && random.ratio(1, 4) {
                ConfigChange { via, ..ConfigChange::cluster_default(MIN_INSYNC, random.pick::<&str>(&["1", "2"])) }
            } else {
                let (name, values) = *random.pick(&keys);
                let value = Some(*random.pick(values)).filter(|_| random.ratio(5, 6));
                ConfigChange { via, is_per_broker: random.ratio(1, 2), name, value }
            };
            self.steps.push((random.duration(&(Duration::ZERO..RUN_DURATION)), Step::AlterBrokerConfig(change)));
        }
        if !self.is_planned && random.ratio(1, 3) {
            let broker = i32::try_from(random.index(self.spec.brokers) + 1).expect("there are few brokers");
            // If the second change comes first, the broker stays in maintenance mode.
            for is_enabled in [true, false] {
                let at = random.duration(&(Duration::ZERO..RUN_DURATION));
                self.steps.push((at, Step::AlterBrokerConfig(ConfigChange::maintenance(broker, is_enabled))));
            }
        }
        self.steps.sort_by_key(|(at, _)| *at);
        self
    }
}
