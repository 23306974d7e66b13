//! A Sakia or Apache Kafka cluster on loopback: a controller, up to three brokers and, for Sakia, an optional bucket.
//!
//! Both products get the same topology and the same configs. Every topic has a replica on every broker.

mod kafka;
mod topic;

use std::net::{Ipv4Addr, TcpStream};
use std::path::{Path, PathBuf};
use std::process::Command;
use std::time::{Duration, Instant};
use std::{slice, thread};

use sakia_bench::error::BenchError;
use sakia_bench::local::{self, KEYSTORE_FILE, Process, TRUSTSTORE_FILE, free_ports};
use sakia_client::{Bootstrap, BrokerAddress, Client, Connector};

use self::kafka::KafkaJars;
pub(crate) use self::topic::Topic;
use crate::cpu::{self, CpuSets};
use crate::options::Options;
use crate::process::{TempDir, check_interrupt, start_on, sync, wait_until, write_file};

/// The topic configs that select the remote WAL. Topics without them use direct replication.
pub(crate) const REMOTE_WAL: &[(&str, &str)] = &[("remote.wal.storage.enable", "true")];

/// The broker config for long or fast loads through the remote WAL, because the bucket keeps its objects in memory.
pub(crate) const SHORT_WAL_RETENTION: &str = "remote.wal.retention.ms=10000";

/// The broker config that lets a consumer group begin to read within the warm-up of a workload.
pub(crate) const NO_REBALANCE_DELAY: &str = "group.initial.rebalance.delay.ms=0";

const CONTROLLER_ID: usize = 0;
/// The brokers count as idle if they use at most `IDLE_CORES` during one `IDLE_INTERVAL`.
const IDLE_CORES: f64 = 0.1;
const IDLE_INTERVAL: Duration = Duration::from_millis(200);
const IDLE_ATTEMPTS: usize = 25;
const COORDINATOR_LOAD_TIMEOUT: Duration = Duration::from_secs(60);

#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub(crate) enum Product {
    Sakia,
    Kafka,
}

impl Product {
    pub(crate) fn name(self) -> &'static str {
        match self {
            Self::Sakia => "Sakia",
            Self::Kafka => "Apache Kafka",
        }
    }
}

#[derive(Clone)]
pub(crate) struct ClusterSpec {
    pub(crate) product: Product,
    /// The binary of Sakia's nodes, if it is not the one under test. That one still runs the bucket.
    pub(crate) node_binary: Option<PathBuf>,
    pub(crate) brokers: usize,
    /// The CPUs to use, if the broker is to have one to itself.
    pub(crate) pinning: Option<CpuSets>,
    /// The option of `sakia bucket` that selects its latency. `None` starts no bucket.
    pub(crate) bucket_option: Option<String>,
    /// Whether clients, brokers and the bucket use TLS. The controller never does.
    pub(crate) has_tls: bool,
    /// Additional lines of every node's `server.properties`.
    pub(crate) configs: Vec<String>,
}

impl ClusterSpec {
    /// Describes two Sakia brokers in different zones, and a bucket that imitates S3 Express One Zone.
    pub(crate) fn sakia(configs: &[&str]) -> Self {
        Self {
            product: Product::Sakia,
            node_binary: None,
            brokers: 2,
            pinning: None,
            bucket_option: Some("--profile=s3-express".to_owned()),
            has_tls: false,
            configs: configs.iter().map(|&line| line.to_owned()).collect(),
        }
    }

    /// Describes brokers of either product that replicate directly.
    pub(crate) fn without_bucket(product: Product, brokers: usize, configs: &[&str]) -> Self {
        Self { product, brokers, bucket_option: None, ..Self::sakia(configs) }
    }

    /// Describes the cluster of the production workload: three brokers with TLS. Only Sakia gets a bucket.
    pub(crate) fn production(product: Product, configs: &[&str]) -> Self {
        let configs = [configs, &[NO_REBALANCE_DELAY]].concat();
        let spec = match product {
            Product::Sakia => Self::sakia(&[&configs[..], &[SHORT_WAL_RETENTION]].concat()),
            Product::Kafka => Self::without_bucket(product, 3, &configs),
        };
        Self { brokers: 3, has_tls: true, ..spec }
    }

    /// Describes one broker that has a CPU to itself.
    pub(crate) fn pinned(product: Product, has_tls: bool, configs: &[&str], cpus: &CpuSets) -> Self {
        Self { has_tls, pinning: Some(cpus.clone()), ..Self::without_bucket(product, 1, configs) }
    }
}

/// A running broker. Its ID is its index in [`Cluster::brokers`] plus one.
pub(crate) struct Broker {
    pub(crate) process: Process,
    address: BrokerAddress,
    /// The URL of the metrics. Only Sakia serves it.
    pub(crate) metrics_url: String,
    log_dir: PathBuf,
}

/// A running cluster. Dropping it kills the processes and then deletes the directories, in the order of the fields.
pub(crate) struct Cluster {
    pub(crate) product: Product,
    /// The version of Apache Kafka. Sakia reports its own.
    pub(crate) kafka_version: Option<String>,
    pub(crate) brokers: Vec<Broker>,
    connector: Connector,
    /// The bucket and the controller.
    services: Vec<Process>,
    bucket_dir: Option<TempDir>,
    dir: TempDir,
}

impl Cluster {
    /// Starts an empty cluster, and waits until every broker knows all the others.
    pub(crate) fn start(spec: &ClusterSpec, options: &Options) -> Result<Self, BenchError> {
        let jars = match spec.product {
            Product::Kafka => Some(KafkaJars::find_or_download(options.libs())?),
            Product::Sakia => None,
        };
        let [bucket_port, ports @ ..] = free_ports::<9>()?;
        let dir = TempDir::create_in(&options.data())?;
        let (tls, connector) = if spec.has_tls { local::create_certificate(dir.path())? } else { Default::default() };
        let protocol = if spec.has_tls { "SSL" } else { "PLAINTEXT" };
        let mut cluster = Self {
            product: spec.product,
            kafka_version: jars.as_ref().map(|jars| jars.version.clone()),
            brokers: Vec::new(),
            connector,
            services: Vec::new(),
            bucket_dir: None,
            dir,
        };
        let (broker_cpus, other_cpus) = match spec.pinning.clone() {
            Some(cpus) => (cpus.broker, cpus.others),
            None => CpuSets::detect().map(|cpus| (cpus.all.clone(), cpus.all))?,
        };
        if let Some(profile) = &spec.bucket_option {
            cluster.start_bucket(options, bucket_port, profile, spec.has_tls, &other_cpus)?;
        }
        let node_binary = spec.node_binary.clone().unwrap_or_else(|| options.sakia());
        for id in CONTROLLER_ID..=spec.brokers {
            let port = ports[2 * id];
            let http_port = ports[2 * id + 1];
            let name = if id == CONTROLLER_ID { "controller".to_owned() } else { format!("broker-{id}") };
            let log_dir = cluster.dir().join(&name);
            let mut properties = node_properties(id, protocol, port, ports[0], &log_dir);
            if id != CONTROLLER_ID {
                properties += &format!(
                    "listener.security.protocol.map={protocol}:{protocol},CONTROLLER:PLAINTEXT\n\
                     inter.broker.listener.name={protocol}\n"
                );
                properties.extend(tls.iter().map(|(key, value)| format!("{key}={value}\n")));
            }
            // Unlike `--new-cluster`, the key is also known to the binary of a reference commit.
            if id == CONTROLLER_ID && jars.is_none() {
                properties += "controller.quorum.founding.enable=true\n";
            }
            properties += &match spec.product {
                Product::Sakia => sakia_properties(spec, http_port, bucket_port),
                Product::Kafka => kafka::CONFIGS.to_owned(),
            };
            let file = log_dir.with_extension("properties");
            write_file(&file, properties + &spec.configs.join("\n"))?;
            let mut command = match &jars {
                Some(jars) => jars.prepare_node(&file)?,
                None => sakia_command(&node_binary, "server", &["--config", &file.to_string_lossy()])?,
            };
            if spec.has_tls {
                command.env("AWS_CA_BUNDLE", cluster.dir().join(TRUSTSTORE_FILE));
            }
            let cpus = if id == CONTROLLER_ID { &other_cpus } else { &broker_cpus };
            let process = start_on(&command, cpus, &log_dir.with_extension("log"))?;
            if id == CONTROLLER_ID {
                cluster.services.push(process);
            } else {
                let address = BrokerAddress::new("127.0.0.1", port);
                let metrics_url = format!("http://127.0.0.1:{http_port}/metrics");
                cluster.brokers.push(Broker { process, address, metrics_url, log_dir });
            }
        }
        wait_until("the brokers have registered", || {
            cluster.check_running()?;
            let knows_all = |broker: &Broker| local::knows_brokers(&cluster.connector, &broker.address, spec.brokers);
            Ok(cluster.brokers.iter().all(knows_all))
        })?;
        Ok(cluster)
    }

    /// Starts a bucket that keeps its objects in memory, because a real one does not share a disk with the brokers.
    fn start_bucket(
        &mut self,
        options: &Options,
        port: u16,
        profile: &str,
        has_tls: bool,
        cpus: &str,
    ) -> Result<(), BenchError> {
        let data = self.bucket_dir.insert(TempDir::create_in(Path::new("/dev/shm"))?).path();
        let port_text = port.to_string();
        let mut command = sakia_command(&options.sakia(), "bucket", &["--port", &port_text, profile])?;
        command.arg("--data").arg(data);
        if has_tls {
            command.arg("--keystore").arg(self.dir().join(KEYSTORE_FILE));
        }
        self.services.push(start_on(&command, cpus, &self.dir().join("bucket.log"))?);
        wait_until("the bucket listens", || {
            self.check_running()?;
            Ok(TcpStream::connect((Ipv4Addr::LOCALHOST, port)).is_ok())
        })
    }

    /// Returns a directory on the brokers' disk that is deleted with the cluster.
    pub(crate) fn dir(&self) -> &Path {
        self.dir.path()
    }

    pub(crate) fn bootstrap(&self) -> Bootstrap {
        let addresses = self.brokers.iter().map(|broker| broker.address.clone()).collect();
        Bootstrap { addresses, connector: self.connector.clone() }
    }

    pub(crate) fn client(&self) -> Result<Client, BenchError> {
        Ok(self.bootstrap().connect()?)
    }

    /// Waits until the only broker is the coordinator of a group, and returns how much longer `is_loaded` took to hold.
    pub(crate) fn wait_for_coordinator(
        &self,
        group: &str,
        is_loaded: impl Fn(&mut Client) -> bool,
    ) -> Result<Duration, BenchError> {
        let started = Instant::now();
        let mut elected = None;
        while started.elapsed() < COORDINATOR_LOAD_TIMEOUT {
            check_interrupt()?;
            if let Ok(mut client) = self.client()
                && client.find_coordinator(group).is_ok()
            {
                let elected = elected.get_or_insert_with(Instant::now);
                if is_loaded(&mut client) {
                    return Ok(elected.elapsed());
                }
            }
            thread::sleep(Duration::from_millis(5));
        }
        Err(BenchError::new("timed out waiting until the coordinator is loaded"))
    }

    /// Returns the CPU seconds that all brokers have used since they started.
    fn broker_cpu_seconds(&self) -> f64 {
        self.brokers.iter().map(|broker| cpu::process_seconds(broker.process.id())).sum()
    }

    /// Fails with the end of its log if a process has exited.
    pub(crate) fn check_running(&mut self) -> Result<(), BenchError> {
        let brokers = self.brokers.iter_mut().map(|broker| &mut broker.process);
        self.services.iter_mut().chain(brokers).try_for_each(Process::check_running)
    }

    /// Waits like [`Self::settle_all`], for this cluster alone.
    pub(crate) fn settle(&self) -> Result<(), BenchError> {
        Self::settle_all(slice::from_ref(self))
    }

    /// Waits for up to five seconds until the brokers of all `clusters` have finished their background work, and writes
    /// back all dirty pages, so that neither affects the next measurement.
    pub(crate) fn settle_all(clusters: &[Self]) -> Result<(), BenchError> {
        let cpu_seconds = || clusters.iter().map(Self::broker_cpu_seconds).sum::<f64>();
        for _ in 0..IDLE_ATTEMPTS {
            check_interrupt()?;
            let before = cpu_seconds();
            thread::sleep(IDLE_INTERVAL);
            if cpu_seconds() - before <= IDLE_CORES * IDLE_INTERVAL.as_secs_f64() {
                break;
            }
        }
        sync()
    }
}

/// Returns the configs that mean the same in both products.
fn node_properties(id: usize, protocol: &str, port: u16, controller_port: u16, log_dir: &Path) -> String {
    let (role, listener) = if id == CONTROLLER_ID { ("controller", "CONTROLLER") } else { ("broker", protocol) };
    format!(
        "process.roles={role}\n\
         node.id={id}\n\
         broker.rack=az{id}\n\
         listeners={listener}://127.0.0.1:{port}\n\
         controller.listener.names=CONTROLLER\n\
         controller.quorum.voters={CONTROLLER_ID}@127.0.0.1:{controller_port}\n\
         log.dirs={}\n\
         auto.create.topics.enable=false\n",
        log_dir.display()
    )
}

fn sakia_properties(spec: &ClusterSpec, http_port: u16, bucket_port: u16) -> String {
    // The default budget grows with the machine's memory, and its caches would then serve reads that should miss.
    let mut properties = format!("http.port={http_port}\nmemory.budget.bytes={}\n", 4_u64 << 30);
    // The brokers share the machine, so they would pin their shards to the same CPUs.
    properties += "shard.cpus=none\n";
    if spec.bucket_option.is_some() {
        let scheme = if spec.has_tls { "https" } else { "http" };
        let query = format!("endpoint={scheme}://127.0.0.1:{bucket_port}&region=us-east-1&path-style=true");
        // Each scenario measures one path: only topics with `REMOTE_WAL` use the bucket, and they do so at any load.
        properties += &format!(
            "log.remote.wal.storage.enable=false\n\
             remote.wal.adaptive.enable=false\n\
             remote.wal.storage.url=s3://sakia-wal/wal?{query}\n\
             remote.wal.price.list=s3-express\n\
             remote.log.storage.url=s3://sakia-wal/tier?{query}\n\
             remote.log.metadata.topic.replication.factor={}\n",
            spec.brokers
        );
    }
    properties
}

/// Returns a command that runs the `sakia` binary at `path` with the bucket's credentials.
fn sakia_command(path: &Path, subcommand: &str, args: &[&str]) -> Result<Command, BenchError> {
    let binary = path.canonicalize().map_err(|error| {
        BenchError::invalid(format!("{}: {error}; run `cargo build --release` or pass --sakia", path.display()))
    })?;
    let mut command = local::sakia_command(&binary, subcommand);
    local::use_bundled_bucket(command.args(args), local::BUCKET_SECRET_KEY);
    Ok(command)
}
