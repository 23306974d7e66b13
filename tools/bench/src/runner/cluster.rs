//! Inspects the cluster under test, and creates and deletes the benchmark's topics.

use std::path::PathBuf;
use std::time::Duration;

use sakia_client::{Bootstrap, BrokerAddress, Client, ClusterClient, NewTopic, check, metrics};
use sakia_protocol::messages::metadata::MetadataResponseBroker;

use super::{CLEANUP_FAILED, local_broker, machine};
use crate::error::BenchError;
use crate::result::ClusterInfo;
use crate::workload::{ByteLimit, TopicSpec};

const LEADER_TIMEOUT: Duration = Duration::from_secs(60);
const REPLICATION_FACTOR_MAX: u16 = 3;

/// [`ByteLimit::Auto`] is the free space divided by this.
pub(crate) const FREE_SPACE_DIVISOR: u64 = 5;
/// The value of [`ByteLimit::Auto`] if no broker reports its free space, which requires Kafka 3.3 (KIP-827).
const FALLBACK_BYTE_LIMIT: u64 = 10_000_000_000;

/// A broker config that only Sakia has. Asking for metrics instead would make Apache Kafka log an error.
const SAKIA_KEY: &str = "shards";

/// Returns the value of `key` on the first broker that describes its configs.
fn broker_config(client: &Client, brokers: &[MetadataResponseBroker], key: &str) -> Option<String> {
    let configs = |broker: &MetadataResponseBroker| {
        client.connect_to(&BrokerAddress::of(broker).ok()?).ok()?.broker_configs(broker.node_id, &[key]).ok()
    };
    brokers.iter().find_map(configs)?.remove(key)
}

fn find_processes(client: &Client, brokers: &[BrokerAddress]) -> Option<Vec<u32>> {
    let find = |address: &BrokerAddress| {
        let dirs = client.connect_to(address).ok()?.describe_log_dirs(Some(Vec::new())).ok()?;
        local_broker::find(address, &Vec::from_iter(dirs.into_iter().map(|dir| PathBuf::from(dir.log_dir))))
    };
    let mut ids: Vec<u32> = brokers.iter().map(find).collect::<Option<_>>()?;
    // One process can run several brokers.
    ids.sort_unstable();
    ids.dedup();
    Some(ids)
}

/// A connection to the cluster under test.
pub(crate) struct Cluster {
    client: Client,
    /// The bootstrap servers, followed by all brokers, so that topics can be deleted after some brokers have failed.
    pub(super) bootstrap: Bootstrap,
    brokers: Vec<MetadataResponseBroker>,
    pub(super) info: ClusterInfo,
    /// The brokers whose metrics can be read, and the others. It is `None` if the cluster is not Sakia.
    pub(super) sakia: Option<metrics::ClusterMetrics>,
    /// The process IDs of another product's brokers, if all of them run on this machine.
    pub(super) processes: Option<Vec<u32>>,
}

impl Cluster {
    pub(crate) fn connect(bootstrap: &Bootstrap) -> Result<Self, BenchError> {
        let mut client = bootstrap.connect()?;
        let metadata = client.metadata(Some(&[]))?;
        let sakia = if broker_config(&client, &metadata.brokers, SAKIA_KEY).is_some() {
            Some(metrics::collect(&mut client, Some(&["sakia_build_info", machine::METRICS_PREFIX]))?)
        } else {
            None
        };
        let advertised = metadata.brokers.iter().map(BrokerAddress::of).collect::<Result<Vec<_>, _>>()?;
        let processes = if sakia.is_none() { find_processes(&client, &advertised) } else { None };
        let machines = match &sakia {
            Some(sakia) => sakia.brokers.iter().filter_map(|broker| machine::from_metrics(&broker.page)).collect(),
            None => processes.iter().flatten().filter_map(|id| local_broker::machine_of(*id)).collect(),
        };
        let info = ClusterInfo {
            product: if sakia.is_some() { "Sakia" } else { "unknown" }.to_owned(),
            version: sakia.as_ref().and_then(|sakia| metrics::version_in(&sakia.brokers.first()?.page)),
            cluster_id: metadata.cluster_id,
            brokers: metadata.brokers.len(),
            machines,
        };
        let mut bootstrap = bootstrap.clone();
        bootstrap.addresses.extend(advertised);
        Ok(Self { client, bootstrap, brokers: metadata.brokers, info, sakia, processes })
    }

    /// Fills in the settings of new topics that depend on the cluster.
    pub(crate) fn complete(&self, spec: &mut TopicSpec) -> Result<(), BenchError> {
        if !spec.names.is_empty() {
            return Ok(());
        }
        let brokers = u16::try_from(self.brokers.len()).unwrap_or(u16::MAX);
        let replicas = *spec.replication_factor.get_or_insert(brokers.clamp(1, REPLICATION_FACTOR_MAX));
        if replicas > brokers {
            let reason = format!("--replication-factor is {replicas}, but the cluster has only {brokers} brokers");
            return Err(BenchError::Invalid(reason));
        }
        Ok(())
    }

    /// Returns the number of bytes that a run may produce.
    pub(crate) fn byte_limit(&self, limit: ByteLimit) -> u64 {
        match limit {
            ByteLimit::Auto => self.least_free_bytes().map_or(FALLBACK_BYTE_LIMIT, |free| free / FREE_SPACE_DIVISOR),
            ByteLimit::Bytes(bytes) => bytes,
            ByteLimit::Unlimited => u64::MAX,
        }
    }

    fn least_free_bytes(&self) -> Option<u64> {
        let clients = self.brokers.iter().filter_map(|it| self.client.connect_to(&BrokerAddress::of(it).ok()?).ok());
        let dirs = clients.filter_map(|mut client| client.describe_log_dirs(Some(Vec::new())).ok());
        // A broker reports -1 if it does not know the free space.
        dirs.flatten().filter_map(|dir| u64::try_from(dir.usable_bytes).ok()).min()
    }

    /// Checks that the named topics exist, or creates topics, and waits until their leaders serve them.
    pub(crate) fn open_topics(&mut self, spec: &TopicSpec) -> Result<Topics, BenchError> {
        let mut topics = Topics { names: spec.names.clone(), created: Vec::new(), bootstrap: self.bootstrap.clone() };
        if spec.names.is_empty() {
            let run = fastrand::u32(..);
            for index in 0..spec.count {
                let topic = NewTopic {
                    name: format!("sakia-bench-{run:08x}-{index}"),
                    partitions: Some(i32::try_from(spec.partitions).unwrap_or(i32::MAX)),
                    replication_factor: spec.replication_factor.map(|count| i16::try_from(count).unwrap_or(i16::MAX)),
                    configs: spec.configs.clone().into_iter().collect(),
                };
                self.client.create_topic(&topic)?;
                topics.created.push(topic.name);
            }
            topics.names.clone_from(&topics.created);
        } else {
            for topic in self.client.metadata(Some(&spec.names))?.topics {
                check(topic.error_code, &format!("topic {}", topic.name.unwrap_or_default()), None)?;
            }
        }
        ClusterClient::connect(&self.bootstrap, Duration::ZERO)?.wait_for_leaders(&topics.names, LEADER_TIMEOUT)?;
        Ok(topics)
    }
}

/// The topics of a run. Those that the run created are deleted when this is dropped.
pub(crate) struct Topics {
    pub(crate) names: Vec<String>,
    created: Vec<String>,
    bootstrap: Bootstrap,
}

impl Topics {
    /// Deletes the created topics. The error is a warning for the user.
    pub(super) fn delete(&mut self) -> Result<(), String> {
        let created = std::mem::take(&mut self.created);
        if created.is_empty() {
            return Ok(());
        }
        self.bootstrap.connect().and_then(|mut client| client.delete_topics(&created)).map_err(|error| {
            let names = created.join(" ");
            let servers = Vec::from_iter(self.bootstrap.addresses.iter().map(ToString::to_string)).join(",");
            format!("{CLEANUP_FAILED} the benchmark's topics ({error}). Run `sakia topic delete -b {servers} {names}`.")
        })
    }
}

impl Drop for Topics {
    fn drop(&mut self) {
        if let Err(warning) = self.delete() {
            eprintln!("{warning}");
        }
    }
}
