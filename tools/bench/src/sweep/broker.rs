//! Runs the processes of one trial: brokers of which the first is also the controller, and possibly the bundled bucket.
//!
//! All are the current executable. They are killed when the trial ends, because their data is deleted anyway.

use std::net::{Ipv4Addr, TcpStream};
use std::path::PathBuf;
use std::process::Command;
use std::thread;

use sakia_client::{Bootstrap, BrokerAddress, Scraper};
use sakia_config::CpuList;
use sakia_remote::limits::ATTEMPT_TIMEOUT;

use super::scratch::{ScratchDirs, ScratchPrefix};
use super::{Properties, SweepArgs};
use crate::error::BenchError;
use crate::local::{self, Process, free_ports};

/// The largest number of brokers in a trial.
pub(super) const BROKERS_MAX: usize = 3;

/// The store to which the brokers upload.
pub(super) enum Bucket {
    None,
    /// Each trial runs `sakia bucket`, with its objects in the first log directory.
    Bundled,
    External(ScratchPrefix),
}

impl Bucket {
    pub(super) fn open(args: &SweepArgs) -> Result<Self, BenchError> {
        match &args.bucket {
            _ if args.uses_bundled_bucket() => Ok(Self::Bundled),
            Some(url) => ScratchPrefix::open(url).map(Self::External),
            None => Ok(Self::None),
        }
    }

    /// Deletes the objects that trials have left in an external bucket.
    pub(super) fn empty(&self) -> Result<(), BenchError> {
        let Self::External(scratch) = self else { return Ok(()) };
        let context = format!("failed to delete the objects below {}", scratch.url);
        scratch.delete_objects().map_err(|error| BenchError::with_context(context, error))
    }

    /// Like [`Self::empty`], but first waits for the PUTs of the last broker, which a store can complete after the
    /// broker has been killed.
    pub(super) fn close(self) -> Result<(), BenchError> {
        if let Self::External(_) = self {
            thread::sleep(ATTEMPT_TIMEOUT);
        }
        self.empty()
    }
}

/// Returns the config with which the broker `id` joins a cluster on the loopback interface. The first one founds it.
pub(super) fn identity(id: usize, protocol: &str, port: u16, controller_port: u16) -> Properties {
    let controller = if id == 1 { format!(",CONTROLLER://127.0.0.1:{controller_port}") } else { String::new() };
    let pairs = [
        ("process.roles", if id == 1 { "broker,controller" } else { "broker" }),
        ("node.id", &id.to_string()),
        ("listeners", &format!("{protocol}://127.0.0.1:{port}{controller}")),
        ("listener.security.protocol.map", &format!("{protocol}:{protocol},CONTROLLER:PLAINTEXT")),
        ("inter.broker.listener.name", protocol),
        ("controller.listener.names", "CONTROLLER"),
        ("controller.quorum.voters", &format!("1@127.0.0.1:{controller_port}")),
        ("controller.quorum.founding.enable", if id == 1 { "true" } else { "false" }),
        ("offsets.topic.replication.factor", "1"),
        ("group.initial.rebalance.delay.ms", "0"),
    ];
    pairs.into_iter().map(|(key, value)| (key.to_owned(), value.to_owned())).collect()
}

/// What a [`LocalCluster`] runs, and where.
pub(super) struct ClusterSpec<'a> {
    /// At most [`BROKERS_MAX`].
    pub(super) brokers: usize,
    /// Whether the clients and the followers use TLS.
    pub(super) has_tls: bool,
    pub(super) properties: Properties,
    pub(super) bucket: &'a Bucket,
    pub(super) log_dirs: &'a [PathBuf],
    /// The CPUs that all brokers share.
    pub(super) broker_cpus: CpuList,
    pub(super) generator_cpus: &'a CpuList,
    /// The environment variables that must not reach the brokers.
    pub(super) config_variables: &'a [String],
}

/// The processes and directories of a trial. The fields are dropped in order, so the directories go last.
pub(super) struct LocalCluster {
    pub(super) brokers: Vec<Process>,
    pub(super) bucket: Option<Process>,
    pub(super) bootstrap: Bootstrap,
    dirs: ScratchDirs,
}

impl LocalCluster {
    /// Starts the processes and waits until the brokers are ready. `pause` is called between two checks, and ends the
    /// wait by failing. Afterwards, the calling thread and the threads that it starts run on the CPUs of the generator.
    pub(super) fn start(
        spec: &ClusterSpec<'_>,
        pause: &mut dyn FnMut() -> Result<(), BenchError>,
    ) -> Result<Self, BenchError> {
        let dirs = ScratchDirs::create(spec.log_dirs)?;
        let mut cluster = Self { brokers: Vec::new(), bucket: None, bootstrap: Bootstrap::default(), dirs };
        let [controller_port, bucket_port, ports @ ..] = free_ports::<{ 2 + 2 * BROKERS_MAX }>()?;
        let ports = &ports.as_chunks::<2>().0[..spec.brokers];
        let mut shared = spec.properties.clone();
        if spec.has_tls {
            let (properties, connector) = local::create_certificate(&cluster.dirs.paths()[0])?;
            shared.extend(properties);
            cluster.bootstrap.connector = connector;
        }
        let url = match spec.bucket {
            Bucket::None => None,
            Bucket::External(scratch) => Some(scratch.trial_url()),
            Bucket::Bundled => Some(cluster.start_bucket(bucket_port, spec.generator_cpus, pause)?),
        };
        if let Some(url) = url {
            shared.insert("remote.wal.storage.url".to_owned(), url);
            let switches = [("object.allow.untiered", true), ("object.allow.zonal", true), ("adaptive.enable", false)];
            shared.extend(switches.map(|(key, value)| (format!("remote.wal.{key}"), value.to_string())));
        }
        for (id, &[port, http_port]) in (1..).zip(ports) {
            let log_dirs = cluster.dirs.paths().iter().map(|dir| format!("{}/data-{id}", dir.display()));
            let mut properties = shared.clone();
            properties.extend(identity(id, if spec.has_tls { "SSL" } else { "PLAINTEXT" }, port, controller_port));
            properties.insert("log.dirs".to_owned(), Vec::from_iter(log_dirs).join(","));
            properties.insert("http.port".to_owned(), http_port.to_string());
            let mut server = sakia("server")?;
            for (key, value) in properties {
                server.arg("--override").arg(format!("{key}={value}"));
            }
            for variable in spec.config_variables {
                server.env_remove(variable);
            }
            if cluster.bucket.is_some() {
                local::use_bundled_bucket(&mut server, local::BUCKET_SECRET_KEY);
            }
            cluster.brokers.push(cluster.spawn(&format!("broker {id}"), server, &spec.broker_cpus)?);
            cluster.bootstrap.addresses.push(BrokerAddress::new("127.0.0.1", port));
        }
        move_to(spec.generator_cpus)?;
        for (address, [_, http_port]) in cluster.bootstrap.addresses.clone().iter().zip(ports) {
            while Scraper::default().scrape(&format!("http://127.0.0.1:{http_port}/ready")).is_err()
                || !local::knows_brokers(&cluster.bootstrap.connector, address, spec.brokers)
            {
                cluster.check_running()?;
                pause()?;
            }
        }
        Ok(cluster)
    }

    /// Starts the bundled bucket, and returns the storage URL.
    fn start_bucket(
        &mut self,
        port: u16,
        cpus: &CpuList,
        pause: &mut dyn FnMut() -> Result<(), BenchError>,
    ) -> Result<String, BenchError> {
        let mut command = sakia("bucket")?;
        command.arg("--data").arg(self.dirs.join("bucket")).args(["--port", &port.to_string()]);
        command.args(["--profile", "s3-express"]);
        self.bucket = Some(self.spawn("the bucket", command, cpus)?);
        // A broker that cannot reach its bucket waits for seconds before it tries again.
        while TcpStream::connect((Ipv4Addr::LOCALHOST, port)).is_err() {
            self.check_running()?;
            pause()?;
        }
        Ok(format!("s3://sakia-wal/sweep?endpoint=http://127.0.0.1:{port}&region=us-east-1&path-style=true"))
    }

    fn spawn(&self, name: &str, command: Command, cpus: &CpuList) -> Result<Process, BenchError> {
        let stdout = self.dirs.keep_alive().map_err(|error| BenchError::with_context(name, error))?;
        move_to(cpus)?;
        Process::start(name, command, &self.dirs.join(format!("{name}.log")), Some(stdout))
    }

    /// Fails if one of the processes has exited.
    pub(super) fn check_running(&mut self) -> Result<(), BenchError> {
        self.bucket.iter_mut().chain(&mut self.brokers).try_for_each(Process::check_running)
    }
}

fn sakia(subcommand: &str) -> Result<Command, BenchError> {
    let program =
        std::env::current_exe().map_err(|error| BenchError::with_context("failed to find this executable", error))?;
    Ok(local::sakia_command(&program, subcommand))
}

/// Restricts the calling thread, and the threads and processes that it starts from now on, to `cpus`.
fn move_to(cpus: &CpuList) -> Result<(), BenchError> {
    sakia_io::set_thread_cpus(cpus)
        .map_err(|error| BenchError::with_context(format!("failed to move to the CPUs {cpus}"), error))
}
